//! `switchover`: planned change of the primary.

use super::primary_change::{Kind, SwitchoverCommand};
use crate::cli::args::program_name::CommandStatus;
use crate::cli::args::target::Target;
use crate::cli::cluster::Cluster;
use crate::cli::error::CliError;
use crate::cli::output::console::Console;
use clap::Args;

/// Switch over to a replica.
#[derive(Args, Debug)]
pub struct Switchover {
    /// Name of the cluster
    cluster: Option<String>,
    /// Who hands over; the present leader when left out
    #[arg(long, visible_alias = "primary", value_name = "NAME")]
    leader: Option<String>,
    /// Who takes over; the best replica when left out
    #[arg(long, value_name = "NAME")]
    candidate: Option<String>,
    /// When, such as 2030-01-31T22:15 (local time) or with a zone; `now` is at once
    #[arg(long, value_name = "TIME")]
    scheduled: Option<String>,
    /// Ask nothing
    #[arg(long)]
    force: bool,
}

impl Switchover {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let command = SwitchoverCommand {
            kind: Kind::Switchover,
            leader: self.leader,
            candidate: self.candidate,
            scheduled: self.scheduled,
            accept_loss: false,
            force: self.force,
        };
        command.execute(cluster, console).await
    }
}
