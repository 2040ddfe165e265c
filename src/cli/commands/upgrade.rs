//! `upgrade check|start|status|cutover|rollback|finish`: starts and watches the steps of a major upgrade.

use super::procedure::{conclude, fetch, run, show};
use crate::api::bodies::{RequestBody, UpgradeBody};
use crate::cli::args::program_name::CommandStatus;
use crate::cli::args::target::Target;
use crate::cli::cluster::Cluster;
use crate::cli::error::CliError;
use crate::cli::output::console::Console;
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::{Args, Subcommand};
use matriarch_core::procedure::status::{ProcedureStatus, RunState};
use matriarch_core::procedure::upgrade::differences::is_accepted;
use matriarch_core::procedure::upgrade::responses::{Check, Comparison};
use matriarch_core::text::one_line;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// Timeout of a request: comparing all rows takes long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Upgrade PostgreSQL to another major version, with a cutover of a few seconds and an optional rollback.
#[derive(Args, Debug)]
pub struct UpgradeCommand {
    #[command(subcommand)]
    what: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Rehearse an upgrade with the real schema, and report what prevents it; changes nothing
    Check {
        /// Target major version
        #[arg(long, value_name = "VERSION")]
        to: u32,
        /// Check for an in-place upgrade
        #[arg(long)]
        in_place: bool,
    },
    /// Create a target instance of the new version on every node, replicating from the current version
    Start {
        /// Target major version
        #[arg(long, value_name = "VERSION")]
        to: u32,
        /// TCP port of the target instances (default: the primary's port plus 1)
        #[arg(long)]
        port: Option<u16>,
        /// Do not wait until the target instances are ready
        #[arg(long)]
        no_wait: bool,
        /// Upgrade in place: stop the primary, upgrade with hard links, and restart; no rollback is possible
        #[arg(long, conflicts_with = "port")]
        in_place: bool,
        /// Accept a loss or risk that `upgrade check` has listed, by its name; --force does not imply this
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        accept: Vec<String>,
        /// Do not ask for confirmation
        #[arg(long)]
        force: bool,
    },
    /// Show the progress
    Status {
        /// Also compare all rows of both versions
        #[arg(long)]
        verify: bool,
    },
    /// Cut over to the new version; clients are paused for a few seconds
    #[command(alias = "switch")]
    Cutover(Step),
    /// Roll back to the old version, keeping all rows written since the cutover
    #[command(alias = "back")]
    Rollback(Step),
    /// Remove the target instances: before the cutover this cancels the upgrade, afterwards it ends the option of a rollback
    Finish {
        /// Do not ask for confirmation
        #[arg(long)]
        force: bool,
    },
}

/// The options of a cutover or rollback.
#[derive(Args, Debug)]
struct Step {
    /// Compare all rows first
    #[arg(long)]
    verify: bool,
    /// Proceed although this table differs between the versions; changes that the target instance lacks are lost
    #[arg(long, value_name = "[[DATABASE.]SCHEMA.]TABLE")]
    accept_difference: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl UpgradeCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        let confirm = |force: bool, question: &str, console: &mut Console<'_>| {
            if force || console.confirm(question)? {
                Ok(())
            } else {
                Err(CliError::Aborted)
            }
        };
        let rollback = matches!(self.what, Action::Rollback(_));
        match self.what {
            Action::Check { to, in_place } => check(&cluster, to, in_place, None, console).await,
            Action::Start {
                to,
                port,
                no_wait,
                in_place,
                accept,
                force,
            } => {
                if check(&cluster, to, in_place, Some(&accept), console).await? != CommandStatus::Success {
                    return Ok(CommandStatus::Refused);
                }
                confirm(
                    force || !in_place,
                    "Stop the primary and upgrade it in place now? There is no rollback; make sure that you have a backup.",
                    console,
                )?;
                let body = UpgradeBody::Start {
                    to,
                    port,
                    in_place,
                    accept,
                }
                .to_json();
                let status = run(
                    &mut cluster,
                    (Method::POST, "/upgrade", &body),
                    |_| no_wait,
                    console,
                )
                .await?;
                let result = conclude(&status, RunState::Succeeded, console)?;
                show_next_step(&status, console).map(|()| result)
            }
            Action::Status { verify } => {
                let status = newest(&mut cluster).await?;
                if status.as_ref().is_none_or(ProcedureStatus::has_ended) {
                    console.say("No upgrade is in progress.")?;
                }
                if let Some(status) = &status {
                    show(status, console)?;
                    show_next_step(status, console)?;
                }
                Ok(CommandStatus::from_success(
                    !verify || compare(&cluster, &[], console).await?,
                ))
            }
            Action::Cutover(step) | Action::Rollback(step) => {
                let force = step.force;
                if step.verify && !compare(&cluster, &step.accept_difference, console).await? {
                    return Ok(CommandStatus::Refused);
                }
                confirm(
                    force,
                    &format!(
                        "Cut over to the {} version? Sessions that do not use the built-in proxy are terminated.",
                        if rollback { "old" } else { "new" }
                    ),
                    console,
                )?;
                cut_over(&mut cluster, rollback, &step.accept_difference, console).await
            }
            Action::Finish { force } => {
                let upgrade = newest(&mut cluster)
                    .await?
                    .filter(|status| !status.has_ended())
                    .and_then(|status| status.upgrade);
                let upgrade =
                    upgrade.ok_or_else(|| CliError::Refused("no upgrade is in progress".to_owned()))?;
                let (question, wanted) = if upgrade.serving > upgrade.target {
                    (
                        "Stop the old version? A rollback is then impossible.",
                        RunState::Succeeded,
                    )
                } else {
                    (
                        "Cancel the upgrade, and stay with the version that clients use?",
                        RunState::Canceled,
                    )
                };
                confirm(force, question, console)?;
                let status = run(
                    &mut cluster,
                    (Method::POST, "/upgrade", &UpgradeBody::Finish.to_json()),
                    |_| false,
                    console,
                )
                .await?;
                if status.state == RunState::Succeeded && upgrade.port.is_some() {
                    console.say("The old data is kept for a day beside each data directory, with the suffix .retired.")?;
                }
                let result = conclude(&status, wanted, console)?;
                if result == CommandStatus::Success {
                    restore_workers(&mut cluster, console).await?;
                }
                Ok(result)
            }
        }
    }
}

/// Restarts the standbys if they still have the `max_worker_processes` of their target instances, and nothing else is pending.
async fn restore_workers(cluster: &mut Cluster, console: &mut Console<'_>) -> Result<(), CliError> {
    cluster.refresh().await?;
    let members = cluster.listed_members().iter();
    let pending = BTreeSet::from_iter(members.flat_map(|member| member.pending_restart_reason.keys()));
    if !pending.into_iter().eq(["max_worker_processes"]) {
        return Ok(());
    }
    console
        .say("Restarting the standbys, which still have the higher max_worker_processes of the upgrade.")?;
    if !matches!(
        super::restart::apply_pending(cluster, console).await,
        Ok(CommandStatus::Success)
    ) {
        console.say("The upgrade has ended, but that restart was not completed. Hint: run `matriarch restart --rolling --pending`")?;
    }
    Ok(())
}

/// The running or the most recent upgrade.
async fn newest(cluster: &mut Cluster) -> Result<Option<ProcedureStatus>, CliError> {
    Ok(fetch(cluster)
        .await?
        .procedures
        .into_iter()
        .rfind(|status| status.upgrade.is_some()))
}

fn show_next_step(status: &ProcedureStatus, console: &mut Console<'_>) -> Result<(), CliError> {
    if status.state != RunState::Waiting {
        return Ok(());
    }
    let tables = Vec::from_iter(
        status
            .members
            .values()
            .flatten()
            .flat_map(|it| it.differences.clone()),
    );
    match &status.upgrade {
        None => Ok(()),
        Some(_) if !tables.is_empty() => console.say(&format!(
            "Blocked: the rows of these tables may differ between the versions: {}. Hint: see docs/reference/upgrades.md#differences",
            one_line(&tables.join(", "))
        )),
        Some(upgrade) if upgrade.serving > upgrade.target => console.say("Ready: `matriarch upgrade rollback` returns to the old \
         version, `matriarch upgrade finish` ends the upgrade. Schema changes are blocked until the upgrade ends."),
        Some(_) => console.say("Ready: `matriarch upgrade cutover` switches to the new version, pausing clients for about a \
         second, or longer with many databases. Schema changes are blocked \
         until the upgrade ends."),
    }
}

/// Requests a cutover or rollback, and waits until it is completed or abandoned.
async fn cut_over(
    cluster: &mut Cluster,
    rollback: bool,
    accepted: &[String],
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    let accept_difference = accepted.to_vec();
    let body = if rollback {
        UpgradeBody::Rollback { accept_difference }
    } else {
        UpgradeBody::Cutover { accept_difference }
    };
    let body = body.to_json();
    let is_over =
        |status: &ProcedureStatus| status.upgrade.as_ref().is_none_or(|upgrade| !upgrade.in_cutover);
    let status = run(cluster, (Method::POST, "/upgrade", &body), is_over, console).await?;
    let Some(upgrade) = &status.upgrade else {
        return Ok(CommandStatus::Unknown);
    };
    let serving = upgrade.serving;
    let has_moved = rollback != (upgrade.serving > upgrade.target);
    match (has_moved, &upgrade.error) {
        (true, None) => console.say(&format!("Clients use PostgreSQL {serving} now.\n\
            Hint: unless the node files have a backup section, take a full backup now (pgBackRest: run stanza-upgrade first)."))?,
        (true, Some(why)) => {
            return Err(CliError::Unknown(format!(
                "the change to PostgreSQL {serving} is committed, but no primary accepts writes: {why}. Hint: see `matriarch explain`"
            )));
        }
        (false, why) => console.say(&format!(
            "Failed: clients still use PostgreSQL {serving}: {}",
            why.as_ref().unwrap_or(&status.description)
        ))?,
    }
    Ok(CommandStatus::from_success(has_moved))
}

fn request(body: &Value) -> ApiRequest<'_> {
    ApiRequest::change(Method::POST, "/upgrade", Some(body)).within(REQUEST_TIMEOUT)
}

/// Sentences, each with the members that say it.
type Findings = Vec<(String, Vec<String>)>;

fn add_findings(findings: &mut Findings, lines: impl IntoIterator<Item = String>, member: &str) {
    for line in lines {
        match findings.iter_mut().find(|(known, _)| *known == line) {
            Some((_, members)) => members.push(member.to_owned()),
            None => findings.push((line, vec![member.to_owned()])),
        }
    }
}

/// Prints every node's objections to an upgrade. `accepted` has the operator's consents, if it is about to start.
async fn check(
    cluster: &Cluster,
    to: u32,
    in_place: bool,
    accepted: Option<&[String]>,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    let body = UpgradeBody::Check { to, in_place }.to_json();
    let mut seconds = None;
    let [mut blocks, mut consents, mut notes]: [Findings; 3] = Default::default();
    let mut names = BTreeSet::new();
    for member in cluster.members() {
        let response = {
            let _spinner = console.spinner(&format!("checking {}", member.name));
            cluster.send(&member, &request(&body)).await
        };
        let found = match response {
            Ok(reply) if reply.status == 200 => serde_json::from_str(&reply.text)
                .unwrap_or_else(|error| Check::blocked(format!("invalid response: {error}"))),
            Ok(reply) => Check::blocked(reply.text),
            Err(error) => Check::blocked(format!("member is unreachable: {error}")),
        };
        seconds = seconds.max(found.seconds);
        let named = found
            .consents
            .iter()
            .map(|it| format!("[{}] {}", it.name, it.text));
        add_findings(&mut consents, named, &member.name);
        add_findings(&mut blocks, found.blocks, &member.name);
        add_findings(&mut notes, found.notes, &member.name);
        names.extend(found.consents.into_iter().map(|it| it.name));
    }
    for (word, list) in [("note", &notes), ("consent", &consents), ("error", &blocks)] {
        for (line, members) in list {
            console.say(&format!("{word}: {}: {}", members.join(", "), one_line(line)))?;
        }
    }
    let lacks_consent = names
        .iter()
        .any(|name| !accepted.unwrap_or_default().contains(name));
    if blocks.is_empty() && lacks_consent {
        console.say(&format!(
            "The upgrade to PostgreSQL {to} requires your consent. Hint: resolve the items above, or run `matriarch upgrade start` \
             with --accept {}",
            Vec::from_iter(names).join(",")
        ))?;
    } else if blocks.is_empty() {
        console.say(&format!(
            "No obstacle to an upgrade to PostgreSQL {to} was found."
        ))?;
    }
    if blocks.is_empty()
        && let Some(seconds) = seconds
    {
        console.say(&format!(
            "Estimated write downtime: {seconds} s, based on the number of databases and tables; the standbys accept read-only \
             queries for all but the last second.\n\
             A failure leaves the old version intact until the new data directory replaces the old one (phase \"exchange\"). \
             After that, the old version can be restored only from a backup."
        ))?;
    }
    Ok(CommandStatus::from_success(
        blocks.is_empty() && !(lacks_consent && accepted.is_some()),
    ))
}

/// Compares all rows of both versions; returns whether they are the same, apart from the `accepted` tables.
async fn compare(
    cluster: &Cluster,
    accepted: &[String],
    console: &mut Console<'_>,
) -> Result<bool, CliError> {
    let Some(primary) = cluster.leader() else {
        return Err(CliError::Refused("This cluster has no leader".to_owned()));
    };
    let body = UpgradeBody::Compare.to_json();
    let reply = {
        let _spinner = console.spinner("comparing all rows");
        cluster.send(&primary, &request(&body)).await
    };
    let reply = reply.map_err(|error| CliError::Refused(error.to_string()))?;
    let (
        200,
        Ok(Comparison {
            tables,
            differ,
            names,
        }),
    ) = (reply.status, serde_json::from_str(&reply.text))
    else {
        console.say(&format!("Failed: {}", one_line(&reply.text)))?;
        return Ok(false);
    };
    let differ = Vec::from_iter(differ.iter().map(|line| one_line(line)));
    if differ.is_empty() {
        console.say(&format!(
            "All {tables} tables have the same rows in both versions."
        ))?;
        return Ok(true);
    }
    console.say(&format!(
        "Tables that differ or could not be compared:\n {}",
        differ.join("\n ")
    ))?;
    Ok(!names.is_empty() && names.iter().all(|name| is_accepted(name, accepted, names.iter())))
}
