//! `failover`: promotes a chosen replica, even if there is no working primary.

use super::switchover::{Kind, Switchover};
use crate::cli::{CliError, CommandStatus, Console, Target};
use clap::Args;

/// Fail over to a replica, even if there is no healthy primary.
#[derive(Args, Debug)]
pub struct Failover {
    /// Name of the cluster
    cluster: Option<String>,
    /// Member to demote; while there is a leader, this performs a switchover
    #[arg(long, aliases = ["primary", "master"], value_name = "NAME", conflicts_with = "accept_data_loss")]
    leader: Option<String>,
    /// Member to promote
    #[arg(long, value_name = "NAME")]
    candidate: Option<String>,
    /// Fail over even if acknowledged commits may be lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl Failover {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let command = Switchover {
            cluster: self.cluster,
            kind: Kind::Failover,
            leader: self.leader,
            candidate: self.candidate,
            scheduled: None,
            accept_loss: self.accept_data_loss,
            force: self.force,
        };
        command.execute(target, console).await
    }
}
