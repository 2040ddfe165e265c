//! What `demote-cluster` and `promote-cluster` have in common: a question, a change of the whole cluster, and the wait for its leader.

use super::procedure;
use crate::cli::output::console::{Console, local_time};
use crate::cli::{CliError, Cluster, CommandStatus, Format, refused};
use axum::http::Method;
use matriarch_core::procedure::status::RunState;
use serde_json::Value;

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
        let verb = self.verb;
        let name = cluster.name();
        let leader = cluster
            .leader()
            .ok_or_else(|| refused!("Cluster has no leader, {verb}ion is not possible"))?;
        if leader.role == self.role {
            return Err(refused!("Cluster is already in the required state"));
        }
        console.say("Current cluster topology")?;
        console.print(&cluster.table(Format::default()))?;
        let question = format!("Are you sure you want to {verb}e {name} cluster?");
        if !force && !console.confirm(&question)? {
            return Err(refused!("Aborted cluster {verb}ion"));
        }
        Ok(())
    }

    /// Starts the site switch, and watches it.
    pub(super) async fn carry_out(
        &self,
        cluster: &mut Cluster,
        body: &Value,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let status = procedure::run(
            cluster,
            (self.method.clone(), self.path, body),
            |_| false,
            console,
        )
        .await?;
        if status.state == RunState::Succeeded {
            console.say(&format!(
                "{} cluster is successfully {}ed",
                local_time(0),
                self.verb
            ))?;
            if cluster.refresh().await.is_ok() {
                console.print(&cluster.table(Format::default()))?;
            }
        }
        procedure::conclude(&status, RunState::Succeeded, console)
    }
}
