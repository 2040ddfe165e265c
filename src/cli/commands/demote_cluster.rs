//! `demote-cluster`: a whole cluster follows another one. It prints the token that `promote-cluster` asks for at the other site, so
//! that there are never two primaries.

use super::site_switch::{Change, warn_of_gap};
use crate::api::object;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::node::ledger::Ledger;
use axum::http::Method;
use clap::Args;
use matriarch_core::config;
use serde_json::json;
use std::time::Duration;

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
    /// Record the demotion on this node only, while its daemon is stopped; repeat on every node before starting the cluster
    #[arg(long)]
    offline: bool,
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
        let section = object([json!({
            "host": self.host,
            "port": self.port,
            "restore_command": self.restore_command,
            "primary_slot_name": self.primary_slot_name,
        })]);
        let body = json!({"standby_cluster": section});
        if self.offline {
            return self.at_next_start(&body.to_string(), target, console).await;
        }
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let change = Change {
            words: super::site_switch::DEMOTION,
            role: "standby_leader",
            method: Method::PATCH,
            path: "/config",
        };
        warn_of_gap(&mut cluster, console).await?;
        change.confirm(&cluster, self.force, console)?;
        change.carry_out(&mut cluster, &body, false, console).await
    }

    async fn at_next_start(
        &self,
        change: &str,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let config = config::load(&target.node_file(), &std::env::vars().collect())?.config;
        let scope = &config.scope;
        let name = &config.name;
        let dir = &config.raft.data_dir;
        if let Some(wanted) = self.cluster.as_ref().filter(|wanted| *wanted != scope) {
            return Err(refused!("this node belongs to cluster {scope}, not {wanted}"));
        }
        let settings = config::settings(change)?;
        if settings.standby_cluster.is_none() {
            return Err(refused!("--host and --restore-command must not be empty"));
        }
        if listens(&config.restapi.connect_address).await {
            return Err(refused!(
                "the daemon of {name} is running. Hint: stop it first, or omit --offline"
            ));
        }
        if let Some(server) = config
            .postgresql
            .as_ref()
            .map(|section| section.connect.to_string())
            && listens(&server).await
        {
            return Err(refused!("PostgreSQL is running at {server}. Hint: stop it first"));
        }
        let (ledger, facts) = Ledger::open(dir).map_err(|why| refused!("{why}"))?;
        if facts.is_new {
            return Err(CliError::file(
                dir,
                "this node has not joined a cluster. Hint: for a new cluster, set bootstrap.dcs.standby_cluster",
            ));
        }
        // Not an error: the demotion prevents a second primary even if this cluster cannot follow yet.
        if let Some(why) = config.unlisted_upstream(&settings) {
            console.note(&format!("warning: {why}"));
        }
        if !self.force && !console.confirm(&format!("Demote cluster {scope} when {name} starts?"))? {
            return Err(CliError::Aborted);
        }
        ledger
            .request_demotion(&facts, change)
            .map_err(|why| refused!("{why}"))?;
        console.say(&format!(
            "{name} will not become primary, and will demote cluster {scope} when it starts. Repeat this command on all other nodes \
             before starting their daemons; a node on which it was not run might become primary."
        ))?;
        Ok(CommandStatus::Success)
    }
}

async fn listens(address: &str) -> bool {
    let connecting = tokio::net::TcpStream::connect(address);
    matches!(
        tokio::time::timeout(Duration::from_secs(3), connecting).await,
        Ok(Ok(_))
    )
}
