//! `flush`: cancels scheduled restarts or a scheduled switchover.

use super::restart::answered;
use crate::cli::args::members::{MemberSelection, confirm_members};
use crate::cli::args::role::Role;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target};
use crate::rest_client::{ApiRequest, ApiResponse};
use axum::http::Method;
use clap::Args;

/// Cancel a scheduled restart or switchover.
#[derive(Args, Debug)]
#[command(override_usage = usage("matriarch"))]
pub struct Flush {
    /// Cluster name, optional member names, and what to cancel: `restart` or `switchover`
    #[arg(required = true, num_args = 1.., value_name = "[CLUSTER] [MEMBER]... TARGET")]
    words: Vec<String>,
    /// Select only members with this role
    #[arg(short, long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// Written by hand, because clap cannot express that the last word selects the target.
pub(crate) fn usage(program: &str) -> String {
    format!("{program} flush [OPTIONS] [CLUSTER] [MEMBER]... <restart|switchover>")
}

impl Flush {
    pub(crate) async fn execute(
        mut self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let last = self.words.pop().unwrap_or_default();
        if !matches!(last.as_str(), "restart" | "switchover") {
            return Err(CliError::Usage(format!(
                "invalid target '{last}': the last argument must be restart or switchover"
            )));
        }
        let mut names = self.words.into_iter();
        let name = names.next();
        let mut members: Vec<String> = names.collect();
        let cluster = Cluster::find_with_members(target, name.as_deref(), &mut members, console).await?;
        if last == "switchover" {
            return switchover(&cluster, console).await;
        }
        let selection = MemberSelection {
            names: &members,
            role: self.role,
            replicas_by_name: false,
            action: "flush",
            force: self.force,
        };
        let members = selection.resolve(&cluster, console)?;
        if members.iter().any(|member| !member.scheduled_restart) {
            cluster.require_current()?;
        }
        confirm_members(console, self.force, "flush scheduled restarts of", &members, "")?;
        let mut result = CommandStatus::Success;
        for member in &members {
            let name = &member.name;
            let action = "flush scheduled restart";
            if !member.scheduled_restart {
                console.say(&format!("No scheduled restart for member {name}"))?;
                continue;
            }
            match answered(
                action,
                name,
                cluster.send(member, &delete("/restart")).await,
                console,
            )? {
                Ok(ApiResponse {
                    status: status @ 400..,
                    text,
                    ..
                }) => {
                    console.say(&format!(
                        "Failed: {action} for member {name}, status code={status}, ({text})"
                    ))?;
                    result = result.max(CommandStatus::Refused);
                }
                Ok(_) => console.say(&format!("Success: {action} for member {name}"))?,
                Err(status) => result = result.max(status),
            }
        }
        Ok(result)
    }
}

async fn switchover(cluster: &Cluster, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
    if !cluster.plans_switchover() {
        cluster.require_current()?;
        console.say("No pending scheduled switchover")?;
        return Ok(CommandStatus::Success);
    }
    let ApiResponse { status, text, .. } = cluster.send_any(None, &delete("/switchover")).await?;
    let line = match status {
        200 => format!("Success: {text}"),
        404 => format!("Failed: {text}"),
        _ => format!("Failed: flush switchover, status code={status}, ({text})"),
    };
    console.say(&line)?;
    Ok(CommandStatus::from_success(status == 200))
}

fn delete(path: &str) -> ApiRequest<'_> {
    ApiRequest::change(Method::DELETE, path, None)
}
