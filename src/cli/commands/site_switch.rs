//! What `demote-cluster` and `promote-cluster` have in common: a question, a change of the whole cluster, and the wait for its leader.

use crate::cli::cluster::Cluster;
use crate::cli::document::{array, text};
use crate::cli::error::CliError;
use crate::cli::output::console::{Console, local_time};
use crate::cli::output::rows::Format;
use crate::clock;
use crate::rest_client::ApiRequest;
use axum::http::Method;
use serde_json::Value;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than a change of the settings takes to commit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a primary may take to stop and start again as a standby, or a standby leader to be promoted.
const CHANGE_TIMEOUT_MS: u64 = 600_000;

/// A change of what a whole cluster is.
pub(super) struct Change {
    /// `demot` or `promot`.
    pub(super) verb: &'static str,
    /// Role of the leader afterwards.
    pub(crate) role: &'static str,
    pub(crate) method: Method,
    pub(crate) path: &'static str,
}

impl Change {
    pub(crate) fn confirm(
        &self,
        cluster: &Cluster,
        force: bool,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let (verb, name) = (self.verb, cluster.name());
        let leader = cluster
            .leader()
            .ok_or_else(|| CliError::Refused(format!("Cluster has no leader, {verb}ion is not possible")))?;
        if leader.role == self.role {
            return Err(CliError::Refused(
                "Cluster is already in the required state".to_owned(),
            ));
        }
        console.say("Current cluster topology")?;
        console.print(&cluster.table(Format::default()))?;
        let question = format!("Are you sure you want to {verb}e {name} cluster?");
        if !force && !console.confirm(&question)? {
            return Err(CliError::Refused(format!("Aborted cluster {verb}ion")));
        }
        Ok(())
    }

    /// Sends the change and waits until the leader has its new role.
    pub(super) async fn carry_out(
        &self,
        cluster: &mut Cluster,
        body: &Value,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let request = ApiRequest {
            method: self.method.clone(),
            path: self.path,
            body: Some(body),
            request_timeout: REQUEST_TIMEOUT,
            if_match: None,
        };
        let verb = self.verb;
        let reply = cluster.send_any(None, &request).await?;
        if reply.status != 200 {
            return Err(CliError::Refused(format!(
                "Failed to {verb}e {} cluster: status code={}, ({})",
                cluster.name(),
                reply.status,
                reply.text
            )));
        }
        let begun = clock::now();
        while !self.is_done(cluster) {
            if clock::now().since(begun) > CHANGE_TIMEOUT_MS {
                return Err(CliError::Refused(format!(
                    "the change is agreed, and after {} minutes no running {} is there; `explain` says what it waits for",
                    CHANGE_TIMEOUT_MS / 60_000,
                    self.role
                )));
            }
            sleep(POLL_INTERVAL).await;
            // While its leader changes, a node may be without an answer.
            let _ = cluster.refresh().await;
        }
        console.say(&format!("{} cluster is successfully {verb}ed", local_time(0)))?;
        console.print(&cluster.table(Format::default()))
    }

    fn is_done(&self, cluster: &Cluster) -> bool {
        let members = array(cluster.document(), "members");
        members.iter().any(|member| {
            let runs = matches!(
                text(member, "state"),
                "running" | "streaming" | "in archive recovery"
            );
            text(member, "role") == self.role && runs
        })
    }
}
