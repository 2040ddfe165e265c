//! A backup, requested by an operator or by the primary's [`schedule`] (`docs/design.md`, "Backups and restores").
//!
//! ```text
//!   backup --> expire --> succeeded
//! ```
//!
//! Both phases belong to the member that is primary, so a failover repeats them. Nothing expires while a restore runs, and no restore
//! starts while backups expire.

pub mod catalog;
pub mod duty;
pub mod outage;
pub mod schedule;
pub mod stanza;
#[cfg(test)]
mod tests;

use super::{Evidence, Limit, Phase, Proposal, Step, Waiting};
use crate::cluster::ProcedureOutcome::{Canceled, Failed, Succeeded, Unverified};
use crate::cluster::{
    Act, Backup, BackupRecord, BackupRequest, Refusal, Repo, Report, State, Work, refusal, transient,
};
use crate::decide::view::View;

pub(super) fn phase(backup: &Backup) -> Phase {
    match backup.label {
        None => Phase {
            name: "backup",
            can_undo: true,
            limit: Limit::Progress,
        },
        Some(_) => Phase {
            name: "expire",
            can_undo: false,
            limit: Limit::Progress,
        },
    }
}

pub(super) fn describe(backup: &Backup) -> String {
    let place = place(backup.repo);
    match (&backup.label, backup.is_full) {
        (Some(label), _) if label.is_empty() => format!("expiring old backups{place}"),
        (Some(label), _) => format!("backup {label}{place} is complete; expiring old backups"),
        (None, true) => format!("taking a full backup{place}"),
        (None, false) => format!("taking a backup{place}"),
    }
}

/// Names a repository in a sentence, unless it is the usual one.
pub(super) fn place(repo: Repo) -> String {
    if repo == Repo::First {
        String::new()
    } else {
        format!(" in {repo}")
    }
}

/// Decides on a request of an operator or of the schedule.
///
/// # Errors
/// The same kind of procedure is running, or there is no primary with a repository.
pub fn request(view: &View<'_>, request: &BackupRequest) -> Result<Proposal, Refusal> {
    match request {
        BackupRequest::Backup {
            is_full,
            repo,
            only_expires,
        } => {
            let backup = Backup {
                is_full: *is_full,
                label: only_expires.then(String::new),
                repo: choose_repo(view, *repo)?,
            };
            start(view, backup)
        }
        BackupRequest::Restore(plan, member) => super::restore::start(view, plan, member.as_ref()),
        _ => super::restore::request(view, request),
    }
}

/// The repository that a request names, or else the first one in which the primary has found a usable backup.
pub(super) fn choose_repo(view: &View<'_>, named: Option<Repo>) -> Result<Repo, Refusal> {
    let all = primary(view)?.monitoring.repositories();
    let all = all.filter(|status| named.is_none_or(|repo| repo == status.repo));
    // The primary's report can be older than the setting.
    let is_detached = |repo| view.settings.postgresql.shared.detached_repo == Some(repo);
    let best = all.min_by_key(|status| {
        (
            is_detached(status.repo),
            status.error.is_some(),
            status.last.is_none(),
        )
    });
    best.map(|status| status.repo).ok_or_else(|| {
        refusal!(
            "{} is detached or not configured. Hint: see `matriarch status`",
            named.unwrap_or_default()
        )
    })
}

fn start(view: &View<'_>, backup: Backup) -> Result<Proposal, Refusal> {
    let needs_backups =
        |other: &&crate::cluster::Procedure| matches!(other.work, Work::Restore(_) | Work::Upgrade(_));
    if backup.label.is_some()
        && let Some(other) = view.state.running().find(needs_backups)
    {
        return Err(super::overlap::conflict(other));
    }
    if let Some(other) = view
        .state
        .running()
        .find(|other| matches!(other.work, Work::Backup(_)))
    {
        return Err(super::overlap::conflict(other));
    }
    Ok(super::start(Work::Backup(backup), None, view.state, view.wall_ms))
}

/// The report of a primary that accepts writes and may write to a repository.
pub(super) fn primary<'a>(view: &'a View<'_>) -> Result<&'a Report, Refusal> {
    if view.settings.standby_cluster.is_some() {
        return Err(refusal!(
            "this is a standby cluster. Hint: use the upstream cluster for backups and restores"
        ));
    }
    let primary = view
        .holding()
        .map(|received| &received.report)
        .filter(|report| report.serves);
    let primary =
        primary.ok_or_else(|| refusal!(NotYet, "the cluster has no primary that accepts writes"))?;
    require_repository(primary)?;
    if view.settings.is_detached() {
        return Err(refusal!(
            "this cluster was detached from its upstream cluster, and does not write to a repository. Hint: see \
             docs/runbook.md#backup-suspended"
        ));
    }
    let is_used = |name: &&String| {
        primary
            .monitoring
            .repositories()
            .any(|status| status.repository == **name)
    };
    match view.settings.backup_suspended.as_ref().filter(is_used) {
        Some(name) => Err(refusal!(
            "this cluster was created from {name}, and does not write to it. Hint: if its data is \
             correct and the original cluster is gone, run `matriarch backup resume`"
        )),
        None => Ok(primary),
    }
}

pub(super) fn require_repository(report: &Report) -> Result<(), Refusal> {
    match &report.monitoring.repository {
        Some(_) => Ok(()),
        None => Err(refusal!(
            "backups are not configured on {}. Hint: set backup.repository in every node file, and run \
             `matriarch reload`",
            report.member()
        )),
    }
}

pub(super) fn advance(backup: &Backup, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let state = evidence.view.state;
    let primary = evidence.primary()?;
    let progress = evidence.progress(primary.member());
    let progress = progress.filter(|progress| progress.is_done || progress.error.is_some());
    let progress = progress.ok_or_else(|| Waiting(String::new()))?;
    Ok(match (&backup.label, &progress.error) {
        (None, Some(why)) => Step::End(Failed(format!("the backup{} failed: {why}", place(backup.repo)))),
        (None, None) => {
            let record = after_backup(state, primary, backup.repo);
            let label = progress.detail.clone().unwrap_or_default();
            Step::Continue(
                Work::Backup(Backup {
                    label: Some(label),
                    ..backup.clone()
                }),
                Some(Act::RecordBackups(record)),
            )
        }
        (Some(_), Some(why)) => expire(backup, &why.to_string()),
        (Some(label), None) if label.is_empty() => {
            Step::End(Succeeded(progress.detail.clone().unwrap_or_default()))
        }
        (Some(label), None) => Step::End(Succeeded(format!(
            "backup {label}{} is complete",
            place(backup.repo)
        ))),
    })
}

/// Ends it after an error or a cancellation.
pub(super) fn expire(backup: &Backup, why: &str) -> Step {
    Step::End(match &backup.label {
        None => Canceled(format!("no backup was taken: {why}")),
        Some(label) if label.is_empty() => Failed(format!("old backups were not expired: {why}")),
        Some(label) => Unverified(format!(
            "backup {label} is complete, but old backups were not expired: {why}"
        )),
    })
}

/// A test proves nothing about another repository, or about the data after a major upgrade.
fn after_backup(state: &State, primary: &Report, repo: Repo) -> BackupRecord {
    let status = primary
        .monitoring
        .repositories()
        .find(|status| status.repo == repo);
    let repository = status.map(|status| status.repository.clone());
    let before = state.backups_in(repo);
    let mut record = if repository == before.repository {
        before
    } else {
        BackupRecord {
            repo,
            repository,
            ..BackupRecord::default()
        }
    };
    if std::mem::replace(&mut record.system_id, state.system_id)
        .is_some_and(|before| Some(before) != state.system_id)
    {
        record.test_failure = Some(transient!("no backup of this major version has been tested yet"));
    }
    record
}
