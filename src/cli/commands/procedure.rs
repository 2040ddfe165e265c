//! `procedure list|watch|cancel`, and the progress display of every command that starts a procedure.
//!
//! The cluster carries a procedure out; this program only reads its status. So it can be interrupted, and attached again by the id.

use crate::cli::args::program_name::CommandStatus;
use crate::cli::args::target::Target;
use crate::cli::cluster::Cluster;
use crate::cli::error::CliError;
use crate::cli::output::console::Console;
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::{Args, Subcommand};
use matriarch_base::clock;
use matriarch_core::cluster::{MemberProgress, ResultCode, Revision};
use matriarch_core::procedure::status::{ProcedureStatus, Procedures, RunState};
use matriarch_core::text::one_line;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Longer than a request takes to be checked and committed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);
/// How long a watcher waits while no node answers, or while a member fails in a phase without a deadline, ms.
const PATIENCE_MS: u64 = 120_000;

/// List, watch and cancel rolling restarts, upgrades, backups and other procedures.
#[derive(Args, Debug)]
pub struct ProcedureCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the running and the most recent procedures
    List {
        /// Print the JSON response of GET /procedures
        #[arg(long)]
        json: bool,
    },
    /// Show the progress of a procedure until it ends or waits for an operator
    Watch {
        /// Procedure ID (default: the newest running procedure, otherwise the newest one)
        id: Option<u64>,
    },
    /// Cancel a procedure, and wait for its cleanup
    Cancel {
        /// Procedure ID
        id: u64,
        /// Do not ask for confirmation
        #[arg(long)]
        force: bool,
    },
}

impl ProcedureCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        let all = fetch(&mut cluster).await?;
        let find = |id: Option<u64>| {
            let matching = all
                .procedures
                .iter()
                .filter(|status| id.is_none_or(|id| status.id.0 == id));
            let missing = || {
                CliError::Refused(
                    "no such procedure. Hint: `matriarch procedure list` shows the IDs".to_owned(),
                )
            };
            matching
                .max_by_key(|status| (status.state == RunState::Running, !status.has_ended(), status.id))
                .ok_or_else(missing)
        };
        match self.action {
            Action::List { json: true } => {
                console.say(&serde_json::to_string_pretty(&all).unwrap_or_default())?
            }
            Action::List { .. } if all.procedures.is_empty() => {
                console.say("No procedures have been run.")?
            }
            Action::List { .. } => all
                .procedures
                .iter()
                .try_for_each(|status| show(status, console))?,
            Action::Watch { id } => {
                let status = watch(&mut cluster, (find(id)?.id, all.revision), |_| false, console).await?;
                let result = conclude(&status, RunState::Succeeded, console)?;
                // A procedure whose cutover was abandoned waits for an operator again.
                return Ok(if status.setback().is_some() {
                    CommandStatus::Refused
                } else {
                    result
                });
            }
            Action::Cancel { id, force } => {
                let status = find(Some(id))?;
                show(status, console)?;
                let warning = if status.can_undo {
                    ""
                } else {
                    " Completed steps are not undone, and a restart, switchover, demotion or promotion that has begun continues."
                };
                if !force
                    && !status.has_ended()
                    && !console.confirm(&format!("Cancel procedure {id}?{warning}"))?
                {
                    return Err(CliError::Aborted);
                }
                let Some(step) =
                    request(&cluster, Method::DELETE, &format!("/procedures/{id}"), None).await?
                else {
                    console.say("Canceled.")?;
                    return Ok(CommandStatus::Success);
                };
                let status = watch(&mut cluster, step, |_| false, console).await?;
                return conclude(&status, RunState::Canceled, console);
            }
        }
        Ok(CommandStatus::Success)
    }
}

/// Reads the procedures from a node that is in contact with the Raft leader.
pub(super) async fn fetch(cluster: &mut Cluster) -> Result<Procedures, CliError> {
    cluster.get("/procedures").await?.parse("a list of procedures")
}

/// Sends a request. Returns the id of the procedure that it has started or changed, and the revision that shows that.
async fn request(
    cluster: &Cluster,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<Option<(Revision, Revision)>, CliError> {
    let reply = cluster
        .send_any(
            None,
            &ApiRequest::change(method, path, body).within(REQUEST_TIMEOUT),
        )
        .await?;
    match (reply.status, reply.outcome) {
        (200 | 202, _) => Ok(reply.procedure),
        (_, Some(ResultCode::Unknown)) => Err(CliError::Unknown(format!(
            "{}. Hint: see `matriarch procedure list`",
            reply.text
        ))),
        _ => Err(CliError::Refused(reply.text)),
    }
}

/// Starts or continues a procedure, and watches it until it ends, waits for an operator, or `is_enough`.
pub(super) async fn run(
    cluster: &mut Cluster,
    request: (Method, &str, &Value),
    is_enough: impl Fn(&ProcedureStatus) -> bool,
    console: &mut Console<'_>,
) -> Result<ProcedureStatus, CliError> {
    let step = start(cluster, request, console).await?;
    watch(cluster, step, is_enough, console).await
}

/// Starts or continues a procedure. Returns its id, and the revision that shows that.
pub(super) async fn start(
    cluster: &Cluster,
    (method, path, body): (Method, &str, &Value),
    console: &mut Console<'_>,
) -> Result<(Revision, Revision), CliError> {
    let step = request(cluster, method, path, Some(body)).await?;
    let step @ (id, _) = step.ok_or_else(|| {
        CliError::Unknown(
            "the request was accepted, but started no procedure. Hint: see `matriarch procedure list`"
                .to_owned(),
        )
    })?;
    console.say(&format!("Procedure {id} continues if this command is interrupted; reattach with `matriarch procedure watch {id}`."))?;
    Ok(step)
}

/// Shows the progress of a procedure. A status from before `revision` is ignored: its node has not applied the request yet.
pub(super) async fn watch(
    cluster: &mut Cluster,
    (id, mut revision): (Revision, Revision),
    is_enough: impl Fn(&ProcedureStatus) -> bool,
    console: &mut Console<'_>,
) -> Result<ProcedureStatus, CliError> {
    let spinner = console.spinner("");
    let mut printed = BTreeMap::new();
    let mut progress_at = clock::now();
    loop {
        let obstacle = match fetch(cluster).await {
            Err(error) => Some(error.to_string()),
            Ok(all) if all.revision < revision => {
                Some("the responding node has not applied the request yet".to_owned())
            }
            Ok(all) => {
                revision = all.revision;
                let status = all.procedures.into_iter().find(|status| status.id == id);
                let status = status.ok_or_else(|| {
                    CliError::Unknown(format!(
                        "procedure {id} is no longer listed; a switchover is listed only until it ends. Hint: `matriarch history` \
                         shows its outcome"
                    ))
                })?;
                if status.state != RunState::Running || is_enough(&status) {
                    return Ok(status);
                }
                // A daemon that has just been restarted has no reports yet.
                let is_informed = status.members.len() < 2 || status.members.values().any(Option::is_some);
                let mut lines = vec![("Progress".to_owned(), status.description.clone())];
                if is_informed {
                    for (name, progress) in &status.members {
                        lines.push((format!("  {name}"), one_line(&step(progress.as_ref()))));
                    }
                }
                for (subject, line) in lines {
                    if !line.is_empty()
                        && printed.insert(subject.clone(), line.clone()).as_ref() != Some(&line)
                    {
                        spinner.suspend(|| console.say(&format!("{subject}: {line}")))?;
                    }
                }
                let detail = status
                    .members
                    .values()
                    .flatten()
                    .find_map(|progress| progress.detail.as_ref());
                spinner.show(detail.or(status.waits_for.as_ref()).unwrap_or(&status.phase));
                failing_member(&status)
            }
        };
        match obstacle {
            None => progress_at = clock::now(),
            Some(why) if clock::now().since(progress_at) >= PATIENCE_MS => {
                return Err(CliError::Unknown(format!(
                    "no progress for {} s ({why}). The procedure was not canceled. Hint: attach with `matriarch procedure watch {id}`",
                    PATIENCE_MS / 1_000
                )));
            }
            Some(_) => {}
        }
        tokio::time::sleep(POLL).await;
    }
}

/// A member that keeps a phase without a deadline from ending, and its step.
fn failing_member(status: &ProcedureStatus) -> Option<String> {
    if status.deadline_s.is_some() {
        return None;
    }
    // A backup or a restore ends by itself if a member that it needs stays unreachable.
    let is_backup_or_restore = status.restore.is_some() || status.kind == "backup";
    let needs_all = !is_backup_or_restore || status.phase == "exchange";
    let (name, progress) = status.members.iter().find(|(_, progress)| match progress {
        Some(progress) => progress.error.is_some(),
        None => needs_all,
    })?;
    Some(format!("{name}: {}", step(progress.as_ref())))
}

/// A member's current step, or why its last attempt failed.
fn step(progress: Option<&MemberProgress>) -> String {
    match progress {
        None => "unreachable".to_owned(),
        Some(MemberProgress {
            error: Some(error), ..
        }) => format!("error: {error}"),
        Some(progress) => progress.activity.clone(),
    }
}

/// Prints the status of a procedure and of its members.
pub(super) fn show(status: &ProcedureStatus, console: &mut Console<'_>) -> Result<(), CliError> {
    let phase = if status.has_ended() {
        String::new()
    } else {
        format!(" in phase {}", status.phase)
    };
    let state = format!("{:?}", status.state).to_lowercase();
    console.say(&format!(
        "Procedure {} ({}), {state}{phase}: {}",
        status.id, status.kind, status.description
    ))?;
    for (name, progress) in &status.members {
        let known = progress.as_ref();
        let lag = known
            .and_then(|progress| progress.lag)
            .map(|lag| format!("{lag} bytes behind"));
        let detail = known
            .and_then(|progress| progress.detail.clone())
            .or(lag)
            .map(|detail| format!(" ({detail})"));
        let line = step(known) + &detail.unwrap_or_default();
        if !line.is_empty() {
            console.say(&format!("  {name}: {}", one_line(&line)))?;
        }
    }

    for (label, text) in [
        ("Waiting", status.waits_for.as_ref()),
        ("Last attempt", status.setback()),
    ] {
        text.map_or(Ok(()), |text| {
            console.say(&format!("  {label}: {}", one_line(text)))
        })?;
    }
    Ok(())
}

/// Prints how a watched procedure stands. It is a success if it waits for an operator, or has ended as `wanted`.
pub(super) fn conclude(
    status: &ProcedureStatus,
    wanted: RunState,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    let (word, result) = match status.state {
        RunState::Running => ("In progress", CommandStatus::Success),
        RunState::Waiting => ("Waiting", CommandStatus::Success),
        RunState::Succeeded => ("Success", CommandStatus::from_success(wanted == status.state)),
        RunState::Canceled => ("Canceled", CommandStatus::from_success(wanted == status.state)),
        RunState::Failed => ("Failed", CommandStatus::Refused),
        RunState::Unverified => ("Not verified", CommandStatus::Unknown),
    };
    console.say(&format!("{word}: {}", status.description))?;
    if let Some(why) = status.setback() {
        console.say(&format!("The last attempt did not complete: {}", one_line(why)))?;
    }
    if let Some(token) = &status.token {
        console.say(&format!(
            "At the other site: matriarch promote-cluster --token {token}"
        ))?;
    }
    Ok(result)
}
