//! `switchover`, and what `failover` shares with it; prompts for what the arguments do not say.

use crate::api::bodies::RequestBody;
use crate::cli::args::schedule;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::output::console::{Console, Spinner, local_time};
use crate::cli::output::member_table::titled;
use crate::cli::{CliError, CommandStatus, Format, Target, refused};
use crate::rest_client::{ApiRequest, ApiResponse};
use axum::http::Method;
use clap::Args;
use matriarch_core::cluster::{ResultCode, SwitchoverRequest};
use matriarch_core::procedure::status::Procedures;
use std::convert::Infallible;
use std::time::Duration;

/// Longer than a node takes to give up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Longer than the primary takes to read the tables and functions of its databases.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Which of the two commands runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Planned change of a working primary.
    Switchover,
    /// Promotion of a chosen member, whatever state the primary is in.
    Failover,
}

impl Kind {
    fn word(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
        }
    }
}

/// Switch over to a replica.
#[derive(Args, Debug)]
pub struct Switchover {
    /// Name of the cluster
    pub(super) cluster: Option<String>,
    /// Member to demote (default: the current leader)
    #[arg(long, visible_alias = "primary", alias = "master", value_name = "NAME")]
    pub(super) leader: Option<String>,
    /// Member to promote (default: the best replica)
    #[arg(long, value_name = "NAME")]
    pub(super) candidate: Option<String>,
    /// Scheduled time, such as 2030-01-31T22:15 (local time unless an offset is given), or `now`
    #[arg(long, value_name = "TIME")]
    pub(super) scheduled: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) force: bool,
    #[arg(skip = Kind::Switchover)]
    pub(super) kind: Kind,
    /// `failover --accept-data-loss`: acknowledged commits may be lost.
    #[arg(skip)]
    pub(super) accept_loss: bool,
}

impl Switchover {
    /// Checks and confirms the options, sends the request, and prints the result.
    pub(crate) async fn execute(
        mut self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        // As in Patroni 3.
        if self.leader.is_some() && cluster.leader().is_some() {
            self.kind = Kind::Switchover;
        }
        console.say("Current cluster topology")?;
        console.print(&cluster.table(Format::Pretty))?;
        let mut request = self.request(&cluster, console)?;
        if self.kind == Kind::Switchover {
            warn_of_losses(&cluster, console).await;
        } else {
            // A failover does not wait for an answer of the primary.
            console.note("warning: a failover empties all unlogged tables");
        }
        if !self.force {
            self.confirm(&mut request, &cluster, console)?;
        }
        let mut reply = self.send(&cluster, &request, console).await?;
        if risks_loss(&reply) && !request.accept_data_loss && !self.force {
            console.say(&reply.text)?;
            if !console.confirm("Are you sure you want to accept that loss?")? {
                return Err(self.aborted());
            }
            request.accept_data_loss = true;
            reply = self.send(&cluster, &request, console).await?;
        }
        if reply.outcome == Some(ResultCode::Unknown) {
            return Err(CliError::Unknown(format!(
                "{}. Hint: `matriarch list` shows the primary",
                reply.text
            )));
        }
        if !matches!(reply.status, 200 | 202) {
            let word = titled(self.kind.word());
            console.say(&format!(
                "{word} failed, details: {}, {}",
                reply.status, reply.text
            ))?;
            if risks_loss(&reply) {
                console.note("note: use `failover --accept-data-loss` to accept the loss");
            } else if reply.text.ends_with("no good candidates have been found") {
                console.note(
                    "note: `matriarch status` and `matriarch explain` show why a member cannot be promoted",
                );
            }
            return Ok(CommandStatus::Refused);
        }
        console.say(&format!("{} {}", local_time(5), reply.text))?;
        cluster.refresh().await?;
        console.print(&cluster.table(Format::Pretty))?;
        Ok(CommandStatus::Success)
    }

    async fn send(
        &self,
        cluster: &Cluster,
        request: &SwitchoverRequest,
        console: &mut Console<'_>,
    ) -> Result<ApiResponse, CliError> {
        // Without a leader the candidate answers best.
        let candidate = request.candidate.as_deref();
        let to = candidate.and_then(|name| cluster.members().into_iter().find(|m| m.name == name));
        let first = cluster.leader().or(to);
        let path = format!("/{}", self.kind.word());
        let body = request.to_json();
        let api_request = ApiRequest::change(Method::POST, &path, Some(&body)).within(REQUEST_TIMEOUT);
        let spinner = console.spinner(&format!("waiting for the {}", self.kind.word()));
        tokio::select! {
            reply = cluster.send_any(first.as_ref(), &api_request) => reply,
            never = Box::pin(show_preparation(cluster, &spinner, console)) => match never {},
        }
    }

    fn aborted(&self) -> CliError {
        refused!("Aborted {}", self.kind.word())
    }

    fn request(&self, cluster: &Cluster, console: &mut Console<'_>) -> Result<SwitchoverRequest, CliError> {
        let scope = cluster.name();
        let present = cluster.leader();
        let leader = match (self.kind, &present) {
            (Kind::Failover, _) => None,
            (Kind::Switchover, None) => return Err(refused!("This cluster has no leader")),
            (Kind::Switchover, Some(present)) => {
                let named = match &self.leader {
                    Some(name) => name.clone(),
                    None if self.force => present.name.clone(),
                    None => console.ask("Primary", Some(&present.name))?,
                };
                if named != present.name {
                    return Err(refused!("Member {named} is not the leader of cluster {scope}"));
                }
                Some(named)
            }
        };
        let names = candidates(cluster);
        if names.is_empty() {
            return Err(refused!("No candidates found to {} to", self.kind.word()));
        }
        let candidate = self.candidate(&names, console)?;
        match &candidate {
            None if self.kind == Kind::Failover => {
                return Err(refused!(
                    "Failover could be performed only to a specific candidate"
                ));
            }
            Some(name) if present.as_ref().is_some_and(|present| present.name == *name) => {
                return Err(refused!("Member {name} is already the leader of cluster {scope}"));
            }
            Some(name) if !names.contains(name) => {
                return Err(refused!(
                    "Member {name} does not exist in cluster {scope} or is tagged as nofailover"
                ));
            }
            _ => {}
        }
        let prompts = self.kind == Kind::Switchover && !self.force;
        let at = schedule::given_or_asked(self.scheduled.as_deref(), "switchover", prompts, console)?;
        if at.is_some() && cluster.is_paused() {
            return Err(refused!("Can't schedule switchover in the paused state"));
        }
        Ok(SwitchoverRequest {
            leader,
            candidate,
            failover: self.kind == Kind::Failover,
            scheduled_at: at,
            accept_data_loss: self.accept_loss,
        })
    }

    fn candidate(&self, names: &[String], console: &mut Console<'_>) -> Result<Option<String>, CliError> {
        let named = match &self.candidate {
            Some(name) => name.clone(),
            None if self.force => return Ok(None),
            None => {
                let quoted: Vec<String> = names.iter().map(|name| format!("'{name}'")).collect();
                console.ask(&format!("Candidate [{}]", quoted.join(", ")), Some(""))?
            }
        };
        Ok(Some(named).filter(|name| !name.is_empty()))
    }

    fn confirm(
        &self,
        request: &mut SwitchoverRequest,
        cluster: &Cluster,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let word = self.kind.word();
        let scope = cluster.name();
        let require_yes = |question: String, console: &mut Console<'_>| match console.confirm(&question) {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.aborted()),
            Err(error) => Err(error),
        };
        let members = cluster.members();
        let chosen = members
            .iter()
            .find(|m| Some(m.name.as_str()) == request.candidate.as_deref());
        let is_synchronous = members.iter().any(Member::is_synchronous);
        if let Some(chosen) = chosen
            && self.kind == Kind::Failover
            && is_synchronous
            && !chosen.is_synchronous()
        {
            let question = format!(
                "{} is asynchronous and may lack acknowledged commits. Are you sure you want to failover to it?",
                chosen.name
            );
            require_yes(question, console)?;
            request.accept_data_loss = true;
        }
        let demoting = cluster.leader().map_or_else(String::new, |leader| {
            format!(", demoting current leader {}", leader.name)
        });
        let what = match &request.scheduled_at {
            Some(at) => format!("schedule {word} of cluster {scope} at {at}{demoting}"),
            None => format!("{word} cluster {scope}{demoting}"),
        };
        require_yes(format!("Are you sure you want to {what}?"), console)
    }
}

/// Shows what a switchover that takes long is waiting for, and how to cancel it.
async fn show_preparation(cluster: &Cluster, spinner: &Spinner, console: &mut Console<'_>) -> Infallible {
    let mut shown = None;
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let read = async {
            let document = cluster.get_from(&cluster.leader()?, "/procedures").await.ok()?;
            let all: Procedures = serde_json::from_value(document).ok()?;
            let status = all
                .procedures
                .into_iter()
                .find(|status| status.kind == "switchover")?;
            Some((status.id, status.waits_for?))
        };
        let Some((id, step)) = read.await.filter(|(_, step)| shown.as_ref() != Some(step)) else {
            continue;
        };
        spinner.suspend(|| {
            if shown.is_none() {
                console.note(&format!(
                    "The primary still serves. The switchover continues if this command is interrupted; \
                     `matriarch procedure cancel {id}` cancels it."
                ));
            }
            console.note(&format!("Progress: {step}"));
        });
        shown = Some(step);
    }
}

/// Names what a switchover would lose: the rows of unlogged tables, and the sessions that the proxies cannot move.
pub(super) async fn warn_of_losses(cluster: &Cluster, console: &mut Console<'_>) {
    let Some(primary) = cluster.leader() else {
        return;
    };
    let spinner = console.spinner("checking what a switchover would lose");
    let request = ApiRequest::change(Method::POST, "/check-session-moves", None).within(CHECK_TIMEOUT);
    let reply = cluster.send(&primary, &request).await;
    drop(spinner);
    let lines = match reply {
        Ok(reply) if reply.status == 200 => reply.text,
        // The request itself is refused next, with the reason.
        Ok(reply) if matches!(reply.status, 401 | 403) => return,
        failed => format!(
            "could not check for unlogged tables, which a switchover empties: {}",
            failed.map_or_else(|why| why.to_string(), |reply| reply.text)
        ),
    };
    for line in lines.lines() {
        console.note(&format!("warning: {line}"));
    }
}

/// Whether the request was refused because it could lose commits.
fn risks_loss(reply: &ApiResponse) -> bool {
    matches!(
        reply.outcome,
        Some(ResultCode::DataLoss | ResultCode::NotCaughtUp)
    )
}

fn candidates(cluster: &Cluster) -> Vec<String> {
    let mut names: Vec<String> = cluster
        .members()
        .into_iter()
        .filter(|member| !member.leads() && !member.nofailover)
        .map(|member| member.name)
        .collect();
    names.sort();
    names
}
