//! `reload`: members read their node files again.

use super::restart::answered;
use crate::cli::args::members::{MemberSelection, confirm_members};
use crate::cli::args::program_name::ProgramName;
use crate::cli::args::role::Role;
use crate::cli::document::number;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target};
use crate::rest_client::{ApiRequest, REQUEST_TIMEOUT};
use axum::http::Method;
use clap::Args;
use matriarch_core::cluster::ResultCode;

/// Default of `loop_wait`, seconds.
pub(super) const LOOP_WAIT_S: u64 = 10;

/// Reload the configuration files of members.
#[derive(Args, Debug)]
pub struct Reload {
    /// Name of the cluster; may be omitted if the configuration file has it
    cluster: Option<String>,
    /// Names of members (default: all)
    member: Vec<String>,
    /// Select only members with this role
    #[arg(short, long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl Reload {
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
            action: "reload",
            force: self.force,
        };
        let members = selection.resolve(&cluster, console)?;
        confirm_members(console, self.force, "reload", &members, "")?;
        let wait_s = loop_wait_s(&mut cluster).await;
        // The member tests a start with the new settings first.
        let request = ApiRequest::change(Method::POST, "/reload", None).within(REQUEST_TIMEOUT * 5);
        let mut result = CommandStatus::Success;
        for member in &members {
            let name = &member.name;
            let reply = match answered("reload", name, cluster.send(member, &request).await, console)? {
                Ok(reply) => reply,
                Err(status) => {
                    result = result.max(status);
                    continue;
                }
            };
            let text = &reply.text;
            let is_invalid = reply.outcome == Some(ResultCode::NotReloaded);
            console.say(&match reply.status {
                _ if is_invalid => format!("Failed: reload for member {name}, {text}"),
                200 => format!("No changes to apply on member {name}"),
                202 => format!(
                    "Reload request received for member {name} and will be processed within {wait_s} seconds"
                ),
                status => format!("Failed: reload for member {name}, status code={status}, ({text})"),
            })?;
            result = result.max(CommandStatus::from_success(reply.status < 300 && !is_invalid));
        }
        if self.member.is_empty() && self.role.is_none() && console.program == ProgramName::Matriarch {
            let others = cluster.all_members().await.unwrap_or_default();
            for other in others
                .iter()
                .filter(|other| members.iter().all(|member| member.name != other.name))
            {
                console.note(&format!(
                    "note: {} was not reloaded, because it is a witness or unreachable. Hint: run `systemctl reload matriarch` there",
                    other.name
                ));
            }
        }
        Ok(result)
    }
}

/// `loop_wait` of the cluster's settings, seconds.
pub(super) async fn loop_wait_s(cluster: &mut Cluster) -> u64 {
    let settings = cluster.get("/config").await.map(|answer| answer.document);
    match settings.map(|settings| number(&settings, "loop_wait")) {
        Ok(seconds) if seconds > 0 => seconds,
        _ => LOOP_WAIT_S,
    }
}
