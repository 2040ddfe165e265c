//! What `demote-cluster` and `promote-cluster` have in common: a question, a change of the whole cluster, and the wait for its leader.

use super::{procedure, strict};
use crate::cli::output::console::{Console, local_time};
use crate::cli::{CliError, Cluster, CommandStatus, Format, refused};
use axum::http::Method;
use matriarch_core::procedure::site_switch::status::SiteStatus;
use matriarch_core::procedure::status::RunState;
use serde_json::Value;

/// A change of what a whole cluster is.
pub(super) struct Change {
    pub(super) words: Words,
    /// Role of the leader afterwards.
    pub(crate) role: &'static str,
    pub(crate) method: Method,
    pub(crate) path: &'static str,
}

/// How messages name a change.
pub(super) struct Words {
    verb: &'static str,
    noun: &'static str,
    participle: &'static str,
}

pub(super) const DEMOTION: Words = Words {
    verb: "demote",
    noun: "demotion",
    participle: "demoted",
};
pub(super) const PROMOTION: Words = Words {
    verb: "promote",
    noun: "promotion",
    participle: "promoted",
};

/// Warns before a demotion if the next primary cluster would not report a gap in the WAL archive.
pub(super) async fn warn_of_gap(cluster: &mut Cluster, console: &mut Console<'_>) -> Result<(), CliError> {
    let status: SiteStatus = cluster.get("/site").await?.parse("the status of the site")?;
    if status.archive_incomplete {
        console.note(
            "warning: the WAL archive of this cluster is incomplete, and the other cluster may not notice. Hint: take a base backup \
             there after its promotion",
        );
    }
    Ok(())
}

impl Change {
    pub(crate) fn confirm(
        &self,
        cluster: &Cluster,
        force: bool,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let Words { verb, noun, .. } = self.words;
        let name = cluster.name();
        let leader = cluster
            .leader()
            .ok_or_else(|| refused!("Cluster has no leader, {noun} is not possible"))?;
        if leader.role == self.role {
            return Err(refused!("Cluster is already in the required state"));
        }
        console.say("Current cluster topology")?;
        console.print(&cluster.table(Format::default()))?;
        let question = format!("Are you sure you want to {verb} {name} cluster?");
        if !force && !console.confirm(&question)? {
            return Err(refused!("Aborted cluster {noun}"));
        }
        Ok(())
    }

    /// Starts the site switch, and watches it.
    pub(super) async fn carry_out(
        &self,
        cluster: &mut Cluster,
        body: &Value,
        suspends_strict: bool,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let request = (self.method.clone(), self.path, body);
        let status = if suspends_strict {
            strict::run_suspending(cluster, request, |_| true, console).await?
        } else {
            procedure::run(cluster, request, |_| false, console).await?
        };
        if status.state == RunState::Succeeded {
            console.say(&format!(
                "{} cluster is successfully {}",
                local_time(0),
                self.words.participle
            ))?;
            if cluster.refresh().await.is_ok() {
                console.print(&cluster.table(Format::default()))?;
            }
        }
        procedure::conclude(&status, RunState::Succeeded, console)
    }
}
