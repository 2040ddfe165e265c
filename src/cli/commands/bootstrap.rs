//! `bootstrap`: creates the database cluster although a node is missing, or although every Raft directory is lost.
//!
//! Nodes normally wait for every node that their files name: a missing one may hold the data, or may still belong to the
//! group. Only a person can rule that out, so the command asks for the cluster's name as confirmation.

use crate::api::bodies::{BootstrapBody, RequestBody};
use crate::api::responses::ExplainDocument;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Force the bootstrap when a node is missing or all Raft data directories are lost.
#[derive(Args, Debug)]
pub struct Bootstrap {
    /// Name of the cluster
    cluster: Option<String>,
    /// Do not wait for this node (name or address); any data on it is ignored
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl Bootstrap {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let name = cluster.name().to_owned();
        let explained: ExplainDocument = cluster.get("/explain").await?.parse("an explanation")?;
        if let Some(id) = explained.system_id {
            return Err(refused!(
                "cannot bootstrap cluster {name}: it is already initialized with system identifier {id}"
            ));
        }
        let leader_status = explained.leader_status.unwrap_or_default();
        let reason = match leader_status.reason.as_str() {
            "" => "the nodes are still discovering each other. Hint: retry in a few seconds",
            reason => reason,
        };
        console.say(&format!("Cluster {name}: {reason}"))?;
        let creates_group = leader_status.is_without_group();
        if self.without.is_empty() && !creates_group {
            return Ok(CommandStatus::Refused);
        }
        if !self.force {
            if creates_group {
                console.say(
                    "This creates a new Raft group. Any node that still has the Raft data directory of the old group is \
                     excluded, and data that exists only on that node is lost.",
                )?;
            }
            if !self.without.is_empty() {
                console.say(&format!(
                    "The bootstrap will not wait for {}. Any data that exists only there is lost.",
                    self.without.join(" and ")
                ))?;
            }
            let typed = console.ask(&format!("Type the cluster name to confirm ({name})"), Some(""))?;
            if typed != name {
                return Err(refused!("The cluster name does not match; nothing was changed."));
            }
        }
        let body = BootstrapBody {
            without: self.without,
        }
        .to_json();
        let request = ApiRequest::change(Method::POST, "/bootstrap", Some(&body)).within(REQUEST_TIMEOUT);
        let reply = cluster.send_any(None, &request).await?;
        let succeeded = matches!(reply.status, 200 | 202);
        let word = if succeeded { "Success" } else { "Failed" };
        console.say(&format!("{word}: {}", reply.text))?;
        Ok(CommandStatus::from_success(succeeded))
    }
}
