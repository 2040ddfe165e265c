//! `restart`: restarts PostgreSQL on members, now or at a scheduled time.

use crate::cli::args::members::{MemberSelection, confirm_members};
use crate::cli::args::program_name::CommandStatus;
use crate::cli::args::role::Role;
use crate::cli::args::schedule;
use crate::cli::args::target::Target;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::document::{array, text};
use crate::cli::error::CliError;
use crate::cli::output::console::Console;
use crate::clock;
use crate::rest_client::{ApiRequest, ApiResponse, RequestError};
use axum::http::Method;
use clap::Args;
use serde_json::{Map, Value};
use std::time::Duration;

/// Timeout for one member: a restart includes crash recovery, which may take long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// Time that a member gets to stream again after its restart, ms: it may have much to replay.
const STREAMS_MS: u64 = 600_000;
/// How long a refused switchover is requested again, ms: a restarted standby needs time to verify its logical slots.
const CANDIDATE_MS: u64 = 45_000;
/// Interval of checks whether it does.
const POLL: Duration = Duration::from_millis(200);

/// Restart PostgreSQL on members.
#[derive(Args, Debug)]
pub struct Restart {
    /// Name of the cluster
    #[arg(required_unless_present = "rolling")]
    cluster: Option<String>,
    /// Names of members; all of them when left out
    member: Vec<String>,
    /// Only members of this role
    #[arg(short, long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// Only one of them, any
    #[arg(long)]
    any: bool,
    /// When, such as 2030-01-31T22:15 (local time) or with a zone; `now` is at once
    #[arg(long, value_name = "TIME")]
    scheduled: Option<String>,
    /// Only where PostgreSQL is older than this
    #[arg(long, value_name = "X.Y")]
    pg_version: Option<String>,
    /// Only where a setting waits for a restart
    #[arg(long)]
    pending: bool,
    /// Replicas first, then a switchover, then the former primary: clients behind the proxy notice one switchover
    #[arg(long, conflicts_with_all = ["scheduled", "any"])]
    rolling: bool,
    /// How long a restart may take until another member takes over, such as 30s
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Ask nothing
    #[arg(long)]
    force: bool,
}

impl Restart {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let selection = MemberSelection {
            names: &self.member,
            role: self.role,
            default_role: Role::Any,
            takes_standby_leader: false,
            action: "restart",
            empty_selects_all: true,
            force: self.force,
        };
        let mut members = selection.resolve(&cluster, console)?;
        if self.pending {
            members.retain(|member| member.pending_restart);
            if members.is_empty() {
                console.note("note: no setting waits for a restart on any of them");
                return Ok(CommandStatus::Success);
            }
        }
        let at = self.scheduled_at(console)?;
        let when = at.as_ref().map_or_else(String::new, |at| format!(" at {at}"));
        confirm_members(console, self.force, "restart", &members, &when)?;
        if self.any {
            members = any_one(members);
        }
        let version = match &self.pg_version {
            Some(version) => version.clone(),
            None if self.force || self.rolling => String::new(),
            None => console.ask(
                "Restart only where PostgreSQL is older than (e.g. 15.4)",
                Some(""),
            )?,
        };
        if at.is_some() && cluster.is_paused() {
            return Err(CliError::Refused(
                "Can't schedule restart in the paused state".to_owned(),
            ));
        }
        let body = Value::Object(self.body(at, &version));
        // Replicas first: if one does not come back with the new settings, the primary is not restarted.
        members.sort_by_key(Member::leads);
        let mut well = true;
        let mut left = members.iter();
        while let Some(member) = left.next() {
            let stays = !self.rolling || self.hand_over(&mut cluster, member, console).await?;
            let mut outcome = match stays {
                true => self.restart(&cluster, member, &body, console).await?,
                false => Outcome::Failed,
            };
            if self.rolling && outcome == Outcome::Accepted && !streams(&mut cluster, &member.name).await {
                console.say(&format!("Failed: {} does not stream again", member.name))?;
                outcome = Outcome::Failed;
            }
            well &= outcome == Outcome::Accepted;
            let names: Vec<&str> = left.clone().map(|member| member.name.as_str()).collect();
            if outcome == Outcome::Failed && !names.is_empty() {
                let (names, away) = (names.join(", "), &member.name);
                console.say(&format!(
                    "Not restarted: {names}, because {away} did not come back as it should"
                ))?;
                break;
            }
        }
        Ok(CommandStatus::from_success(well))
    }

    fn scheduled_at(&self, console: &mut Console<'_>) -> Result<Option<String>, CliError> {
        match &self.scheduled {
            Some(text) => schedule::parse(text),
            None if self.force || self.rolling => Ok(None),
            None => {
                let question = format!(
                    "When should the restart take place (e.g. {})",
                    schedule::example()
                );
                schedule::parse(&console.ask(&question, Some("now"))?)
            }
        }
    }

    fn body(&self, at: Option<String>, version: &str) -> Map<String, Value> {
        let mut body = Map::new();
        if self.pending {
            body.insert("restart_pending".to_owned(), true.into());
        }
        if !version.is_empty() {
            body.insert("postgres_version".to_owned(), version.into());
        }
        if let Some(at) = at {
            body.insert("schedule".to_owned(), at.into());
        }
        if let Some(timeout) = &self.timeout {
            body.insert("timeout".to_owned(), timeout.as_str().into());
        }
        body
    }

    /// Has the primary hand over before it is restarted. A member that does not lead has nothing to hand over.
    async fn hand_over(
        &self,
        cluster: &mut Cluster,
        member: &Member,
        console: &mut Console<'_>,
    ) -> Result<bool, CliError> {
        cluster.refresh().await?;
        let leads = cluster.leader().is_some_and(|leader| leader.name == member.name);
        if !leads || cluster.members().len() < 2 {
            return Ok(true);
        }
        let body = serde_json::json!({"leader": member.name});
        let request = ApiRequest {
            method: Method::POST,
            body: Some(&body),
            request_timeout: REQUEST_TIMEOUT,
            ..ApiRequest::get("/switchover")
        };
        let reply = {
            let _spinner = console.spinner("waiting for the switchover");
            let begun = clock::now();
            loop {
                let reply = cluster.send_any(Some(member), &request).await?;
                if reply.status != 412 || clock::now().since(begun) >= CANDIDATE_MS {
                    break reply;
                }
                tokio::time::sleep(5 * POLL).await;
            }
        };
        let done = reply.status == 200;
        let word = if done { "Success" } else { "Failed" };
        console.say(&format!(
            "{word}: switchover from {}: {}",
            member.name, reply.text
        ))?;
        Ok(done && streams(cluster, &member.name).await)
    }

    /// Restarts one member and prints the result. The next member is asked only after that.
    async fn restart(
        &self,
        cluster: &Cluster,
        member: &Member,
        body: &Value,
        console: &mut Console<'_>,
    ) -> Result<Outcome, CliError> {
        let request = |method, body| ApiRequest {
            method,
            path: "/restart",
            body,
            request_timeout: REQUEST_TIMEOUT,
            if_match: None,
        };
        if self.force && body.get("schedule").is_some() && member.scheduled_restart {
            // Replaces a scheduled restart; that there is none any more is no error.
            let _ = cluster.send(member, &request(Method::DELETE, None)).await;
        }
        let reply = {
            let _spinner = console.spinner(&format!("restarting {}", member.name));
            cluster.send(member, &request(Method::POST, Some(body))).await
        };
        let name = &member.name;
        let (line, outcome) = match reply {
            Ok(ApiResponse { status: 200, .. }) => {
                (format!("Success: restart on member {name}"), Outcome::Accepted)
            }
            Ok(ApiResponse { status: 202, .. }) => (
                format!("Success: restart scheduled on member {name}"),
                Outcome::Accepted,
            ),
            Ok(ApiResponse { status: 409, .. }) => (
                format!("Failed: another restart is already scheduled on member {name}"),
                Outcome::Refused,
            ),
            Ok(ApiResponse { status, text, .. }) => (
                format!("Failed: restart for member {name}, status code={status}, ({text})"),
                if text.starts_with("restart failed") {
                    Outcome::Failed
                } else {
                    Outcome::Refused
                },
            ),
            Err(error) => (unanswered("restart", name, error), Outcome::Failed),
        };
        console.say(&line)?;
        Ok(outcome)
    }
}

/// Waits until this member leads, or streams from the primary again.
async fn streams(cluster: &mut Cluster, name: &str) -> bool {
    let begun = clock::now();
    while clock::now().since(begun) < STREAMS_MS {
        if cluster.refresh().await.is_ok() {
            let mut members = array(cluster.document(), "members").iter();
            let member = members.find(|member| text(member, "name") == name);
            let state = |member| (text(member, "role"), text(member, "state"));
            if matches!(
                member.map(state),
                Some(("leader", "running") | (_, "streaming" | "in archive recovery"))
            ) {
                return true;
            }
        }
        tokio::time::sleep(POLL).await;
    }
    false
}

/// Result of one restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// PostgreSQL runs again, or its restart is scheduled.
    Accepted,
    /// The member refused and restarted nothing.
    Refused,
    /// PostgreSQL did not come back, or not with its settings, or the result is unknown.
    Failed,
}

/// The line for a member that did not respond.
pub(super) fn unanswered(action: &str, name: &str, error: RequestError) -> String {
    format!(
        "Failed: {action} for member {name}, no answer ({})",
        error.reason()
    )
}

/// One member, chosen at random.
fn any_one(mut members: Vec<Member>) -> Vec<Member> {
    let chance = getrandom::u32().unwrap_or(0);
    let at = usize::try_from(chance).unwrap_or(0) % members.len().max(1);
    if at < members.len() {
        members.swap(0, at);
    }
    members.truncate(1);
    members
}
