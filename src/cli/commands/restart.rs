//! `restart`: restarts PostgreSQL on members, now or at a scheduled time.

use super::procedure;
use super::switchover::warn_of_losses;
use crate::api::bodies::{RequestBody, RollingRestartBody};
use crate::api::object;
use crate::cli::args::members::{MemberSelection, confirm_members};
use crate::cli::args::role::Role;
use crate::cli::args::schedule;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::{CliError, CommandStatus, Console, Target, refused};
use crate::rest_client::{ApiRequest, ApiResponse, RequestError};
use axum::http::Method;
use clap::Args;
use matriarch_core::cluster::ResultCode;
use matriarch_core::procedure::status::RunState;
use serde_json::{Value, json};
use std::time::Duration;

/// Timeout for one member: a restart includes crash recovery, which may take long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// Restart PostgreSQL on members.
#[derive(Args, Debug)]
pub struct Restart {
    /// Name of the cluster; may be omitted if the configuration file has it
    cluster: Option<String>,
    /// Names of members (default: all)
    member: Vec<String>,
    /// Select only members with this role
    #[arg(short, long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// Restart only one of the selected members, chosen at random
    #[arg(long)]
    any: bool,
    /// Scheduled time, such as 2030-01-31T22:15 (local time unless an offset is given), or `now`
    #[arg(long, value_name = "TIME")]
    scheduled: Option<String>,
    /// Restart only members whose PostgreSQL version is older than this
    #[arg(long, value_name = "X.Y")]
    pg_version: Option<String>,
    /// Restart only members with a pending restart
    #[arg(long)]
    pending: bool,
    /// Restart the replicas, switch over, then restart the former primary; proxy clients see only one switchover
    #[arg(long, conflicts_with_all = ["scheduled", "any"])]
    rolling: bool,
    /// Fail over if the restart takes longer than this, such as 30s
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl Restart {
    pub(crate) async fn execute(
        mut self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster =
            Cluster::find_with_members(target, self.cluster.as_deref(), &mut self.member, console).await?;
        let selection = MemberSelection {
            names: &self.member,
            role: self.role,
            replicas_by_name: false,
            action: "restart",
            force: self.force,
        };
        let mut members = selection.resolve(&cluster, console)?;
        // A rolling restart selects the members itself, once they have reloaded their configuration.
        if self.pending && (!self.rolling || self.any) {
            members.retain(|member| member.pending_restart);
            if members.is_empty() {
                console.note("note: no selected member has a pending restart");
                return Ok(CommandStatus::Success);
            }
        }
        let prompts = !self.force && !self.rolling;
        let at = schedule::given_or_asked(self.scheduled.as_deref(), "restart", prompts, console)?;
        let when = at.as_ref().map_or_else(String::new, |at| format!(" at {at}"));
        if self.rolling && members.iter().any(Member::leads) && cluster.members().len() > 1 {
            warn_of_losses(&cluster, console).await;
        }
        confirm_members(console, self.force, "restart", &members, &when)?;
        if self.any {
            members = any_one(members);
        }
        let version = match &self.pg_version {
            Some(version) => version.clone(),
            None if !prompts => String::new(),
            None => console.ask(
                "Restart only if the PostgreSQL version is older than (e.g. 15.4)",
                Some(""),
            )?,
        };
        if at.is_some() && cluster.is_paused() {
            return Err(refused!("Can't schedule restart in the paused state"));
        }
        let body = object([json!({
            "restart_pending": self.pending.then_some(true),
            "postgres_version": (!version.is_empty()).then_some(version),
            "schedule": at,
            "timeout": self.timeout,
        })]);
        if self.rolling {
            let names = members.into_iter().map(|member| member.name).collect();
            let body = RollingRestartBody {
                restart: body,
                members: Some(names),
            }
            .to_json();
            let status = procedure::run(
                &mut cluster,
                (Method::POST, "/rolling-restart", &body),
                |_| false,
                console,
            )
            .await?;
            return procedure::conclude(&status, RunState::Succeeded, console);
        }
        // Replicas first: if one does not come back with the new settings, the primary is not restarted.
        members.sort_by_key(Member::leads);
        let mut result = CommandStatus::Success;
        let mut left = members.iter();
        while let Some(member) = left.next() {
            let (status, may_be_down) = self.restart(&cluster, member, &body, console).await?;
            result = result.max(status);
            let names: Vec<&str> = left.clone().map(|member| member.name.as_str()).collect();
            if may_be_down && !names.is_empty() {
                let names = names.join(", ");
                let away = &member.name;
                console.say(&format!(
                    "Not restarted: {names}, because {away} may not have restarted successfully"
                ))?;
                break;
            }
        }
        Ok(result)
    }

    /// Restarts one member and prints the result. Also returns whether its PostgreSQL may not have come back.
    async fn restart(
        &self,
        cluster: &Cluster,
        member: &Member,
        body: &Value,
        console: &mut Console<'_>,
    ) -> Result<(CommandStatus, bool), CliError> {
        let request = |method, body| ApiRequest::change(method, "/restart", body).within(REQUEST_TIMEOUT);
        if self.force && body.get("schedule").is_some() && member.scheduled_restart {
            // Replaces a scheduled restart; that there is none any more is no error.
            let _ = cluster.send(member, &request(Method::DELETE, None)).await;
        }
        let reply = {
            let _spinner = console.spinner(&format!("restarting {}", member.name));
            cluster.send(member, &request(Method::POST, Some(body))).await
        };
        let name = &member.name;
        let reply = match answered("restart", name, reply, console)? {
            Ok(reply) => reply,
            Err(status) => return Ok((status, true)),
        };
        console.say(&match reply.status {
            200 => format!("Success: restart on member {name}"),
            202 => format!("Success: restart scheduled on member {name}"),
            409 if body.get("schedule").is_some() => {
                format!("Failed: another restart is already scheduled on member {name}")
            }
            status => format!(
                "Failed: restart for member {name}, status code={status}, ({})",
                reply.text
            ),
        })?;
        Ok((
            CommandStatus::from_success(reply.status < 300),
            reply.outcome == Some(ResultCode::RestartFailed),
        ))
    }
}

/// A member's response if it states what has happened; otherwise prints what is known, and returns the status of the command.
pub(super) fn answered(
    action: &str,
    name: &str,
    reply: Result<ApiResponse, RequestError>,
    console: &mut Console<'_>,
) -> Result<Result<ApiResponse, CommandStatus>, CliError> {
    let (word, status, why) = match reply {
        Ok(reply) if reply.outcome != Some(ResultCode::Unknown) => return Ok(Ok(reply)),
        Ok(ApiResponse { text: why, .. }) | Err(RequestError::Unknown(why)) => {
            ("Outcome unknown", CommandStatus::Unknown, why)
        }
        Err(RequestError::NotReached(why)) => ("Failed", CommandStatus::Refused, why),
    };
    console.say(&format!(
        "{word}: {action} for member {name}, no response ({why})"
    ))?;
    Ok(Err(status))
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

/// Restarts the members that have a pending restart, one at a time.
pub(super) async fn apply_pending(
    cluster: &mut Cluster,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    if cluster.members().len() > 1 {
        warn_of_losses(cluster, console).await;
    }
    let body = RollingRestartBody {
        restart: json!({"restart_pending": true}),
        members: None,
    }
    .to_json();
    let status = procedure::run(
        cluster,
        (Method::POST, "/rolling-restart", &body),
        |_| false,
        console,
    )
    .await?;
    procedure::conclude(&status, RunState::Succeeded, console)
}
