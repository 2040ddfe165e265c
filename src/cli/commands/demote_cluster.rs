//! `demote-cluster`: a whole cluster follows another one. It prints the token that `promote-cluster` asks for at the other site, so
//! that there are never two primaries.

use super::site_switch::Change;
use crate::api::object;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use axum::http::Method;
use clap::Args;
use serde_json::json;

/// Demote a cluster to a standby cluster.
#[derive(Args, Debug)]
pub struct DemoteCluster {
    /// Name of the cluster
    cluster: Option<String>,
    /// Host of the upstream cluster's primary, or a comma-separated list of hosts to try
    #[arg(long)]
    host: Option<String>,
    /// Port of the upstream cluster's primary
    #[arg(long)]
    port: Option<u16>,
    /// Command that fetches the other cluster's WAL from an archive
    #[arg(long)]
    restore_command: Option<String>,
    /// Replication slot to use on the other cluster's primary
    #[arg(long)]
    primary_slot_name: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl DemoteCluster {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        if self.host.is_none() && self.port.is_none() && self.restore_command.is_none() {
            return Err(refused!(
                "At least --host, --port or --restore-command should be specified"
            ));
        }
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let section = object([json!({
            "host": self.host,
            "port": self.port,
            "restore_command": self.restore_command,
            "primary_slot_name": self.primary_slot_name,
        })]);
        let body = json!({"standby_cluster": section});
        let change = Change {
            verb: "demot",
            role: "standby_leader",
            method: Method::PATCH,
            path: "/config",
        };
        change.confirm(&cluster, self.force, console)?;
        change.carry_out(&mut cluster, &body, console).await
    }
}
