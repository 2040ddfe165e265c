//! `reinit`: replicas delete their data and copy it again.

use super::restart::answered;
use crate::api::bodies::{ReinitBody, RequestBody};
use crate::api::responses::{ExplainDocument, NodeStatus, is_busy_refusal};
use crate::cli::args::members::{MemberSelection, confirm_members};
use crate::cli::cluster::{Cluster, Member};
use crate::cli::{CliError, CommandStatus, Console, Target, refused};
use crate::rest_client::{ApiRequest, REQUEST_TIMEOUT};
use axum::http::Method;
use clap::Args;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between two checks of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A member's states while it copies the data and replays its WAL. A server that cannot start leaves them.
const COPYING: &str = "creating replica";
const WORKING: [&str; 2] = [COPYING, "starting"];

/// Number of checks after which a member that neither copies nor runs counts as failed.
const IDLE_POLLS: u32 = 5;

/// Reinitialize replicas, or rebuild a standby cluster by naming its leader.
#[derive(Args, Debug)]
pub struct Reinit {
    /// Name of the cluster; may be omitted if the configuration file has it
    cluster: Option<String>,
    /// Names of members
    member: Vec<String>,
    /// Do not ask for confirmation, and cancel any operation in progress on the member
    #[arg(long)]
    force: bool,
    /// Wait until reinitialization is complete
    #[arg(long)]
    wait: bool,
    /// Clone from the leader, not from a replica
    #[arg(long)]
    from_leader: bool,
}

impl Reinit {
    pub(crate) async fn execute(
        mut self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster =
            Cluster::find_with_members(target, self.cluster.as_deref(), &mut self.member, console).await?;
        let selection = MemberSelection {
            names: &self.member,
            role: None,
            replicas_by_name: true,
            action: "reinitialize",
            force: self.force,
        };
        let members = selection.resolve(&cluster, console)?;
        let is_kept = |member: &Member| member.is_synchronous() && !members.contains(member);
        let takes_last = members.iter().any(Member::is_synchronous) && !cluster.members().iter().any(is_kept);
        if takes_last && super::strict::is_cluster_strict(&mut cluster).await? {
            console.note(
                "warning: synchronous_mode_strict is on, so writes wait until another standby streams, which may take as long as \
                 the clone. Hint: meanwhile, `matriarch edit-config -s synchronous_mode_strict_suspended=true` lets the primary \
                 commit alone",
            );
        }
        match members.iter().find(|member| member.leads()) {
            Some(leader) => self.confirm_rebuild(&cluster, leader, console)?,
            None => confirm_members(console, self.force, "reinitialize", &members, "")?,
        }
        let mut begun = Vec::new();
        let mut result = CommandStatus::Success;
        for member in &members {
            match self.begin(&cluster, member, console).await? {
                CommandStatus::Success => begun.push(member.clone()),
                status => result = result.max(status),
            }
        }
        if self.wait {
            result = result.max(CommandStatus::from_success(wait(&cluster, begun, console).await?));
        }
        Ok(result)
    }

    /// Describes what reinitializing a standby leader does to the other members, and asks for confirmation.
    fn confirm_rebuild(
        &self,
        cluster: &Cluster,
        leader: &Member,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let name = &leader.name;
        console.note(&format!(
            "note: {name} is the standby leader. It is cloned from the upstream cluster; afterwards every member that cannot follow \
             it is rewound or cloned. Transactions that the upstream cluster does not have are discarded. If this cluster has \
             diverged, or has another system identifier as after an upgrade, only {name} keeps its old data, in DATA_DIR.kept-N."
        ));
        let question = format!(
            "Are you sure you want to rebuild all members of standby cluster {} from its upstream cluster?",
            cluster.name()
        );
        if self.force || console.confirm(&question)? {
            Ok(())
        } else {
            Err(refused!("Aborted reinitialize"))
        }
    }

    /// Requests a new copy from one member; if it is busy, the user may have that operation stopped.
    async fn begin(
        &self,
        cluster: &Cluster,
        member: &Member,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let name = &member.name;
        let mut force = self.force;
        loop {
            let body = ReinitBody {
                force,
                from_leader: self.from_leader,
            }
            .to_json();
            let request =
                ApiRequest::change(Method::POST, "/reinitialize", Some(&body)).within(REQUEST_TIMEOUT * 5);
            let reply = match answered(
                "reinitialize",
                name,
                cluster.send(member, &request).await,
                console,
            )? {
                Ok(reply) => reply,
                Err(status) => return Ok(status),
            };
            if reply.status < 400 {
                console.say(&format!("Success: reinitialize for member {name}"))?;
                return Ok(CommandStatus::Success);
            }
            console.say(&format!(
                "Failed: reinitialize for member {name}, status code={}, ({})",
                reply.status, reply.text
            ))?;
            let is_busy = is_busy_refusal(&reply.text);
            if force || !is_busy || !console.confirm("Do you want to cancel it and reinitialize anyway?")? {
                return Ok(CommandStatus::Refused);
            }
            force = true;
        }
    }
}

/// Waits until every copy is complete, without a timeout; the user may interrupt it.
async fn wait(cluster: &Cluster, begun: Vec<Member>, console: &mut Console<'_>) -> Result<bool, CliError> {
    let mut waiting: Vec<(Member, u32)> = begun.into_iter().map(|member| (member, 0)).collect();
    let mut printed = usize::MAX;
    let mut succeeded = true;
    let spinner = console.spinner(COPYING);
    while !waiting.is_empty() {
        if waiting.len() != printed {
            let names: Vec<&str> = waiting.iter().map(|(member, _)| member.name.as_str()).collect();
            let line = format!("Waiting for reinitialize to complete on: {}", names.join(", "));
            spinner.suspend(|| console.say(&line))?;
            printed = waiting.len();
        }
        sleep(POLL_INTERVAL).await;
        let mut left = Vec::new();
        for (member, idle) in waiting {
            let state = cluster.get_from(&member, "/patroni").await.map(|document| {
                serde_json::from_value(document)
                    .map_or_else(|_| "unknown".to_owned(), |status: NodeStatus| status.state)
            });
            match state.as_deref() {
                Ok("running") => {
                    let line = format!("Reinitialize is completed on: {}", member.name);
                    spinner.suspend(|| console.say(&line))?;
                }
                Ok(state) if !WORKING.contains(&state) && idle + 1 >= IDLE_POLLS => {
                    let line = format!(
                        "Failed: reinitialize for member {}, current state: {state}",
                        member.name
                    );
                    spinner.suspend(|| console.say(&line))?;
                    succeeded = false;
                }
                Ok(state) if !WORKING.contains(&state) => left.push((member, idle + 1)),
                Ok(state) => {
                    if console.is_terminal
                        && let Some(activity) = activity(cluster, &member).await
                    {
                        spinner.show(&format!("{}: {activity}", member.name));
                    }
                    left.push((member, if state == COPYING { 0 } else { idle }));
                }
                // Unreachable for a moment.
                Err(_) => left.push((member, 0)),
            }
        }
        waiting = left;
    }
    Ok(succeeded)
}

/// The node's description of the copy's progress.
async fn activity(cluster: &Cluster, member: &Member) -> Option<String> {
    let document = cluster.get_from(member, "/explain").await.ok()?;
    let explained: ExplainDocument = serde_json::from_value(document).ok()?;
    let own = explained.member(&member.name)?;
    own.activity.clone().filter(|activity| !activity.is_empty())
}
