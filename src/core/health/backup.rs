//! Is there a recent backup, and has a restore been tested?

use super::{Evidence, size};
use crate::cluster::{
    Code, Condition, Failure, ProcedureOutcome, Recovered, RepositoryStatus, RestorePhase, Severity, State,
    Work, is_in_future, utc,
};
use serde::{Deserialize, Serialize};

/// With less free space, a repository counts as full: the size of a WAL segment by default, bytes.
const FULL: u64 = 16 << 20;

/// The state of the backups; with two repositories, the times are those of the first one that is used. Times are milliseconds since 1970;
/// what is unknown or does not exist is `None`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupHealth {
    /// The last backup and the recoverable window, for display.
    pub summary: String,
    /// The last successful restore test, for display.
    pub test_summary: String,
    /// Until `matriarch backup resume`: what a cluster that was created from a backup has recovered, for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Whether the repository could be read; otherwise the absence of a time means nothing.
    #[serde(default)]
    pub is_read: bool,
    /// When the newest usable backup ended.
    pub last_backup_ms: Option<u64>,
    /// The earliest time from which the archive leads to the present.
    pub recoverable_from_ms: Option<u64>,
    /// When a restore test last succeeded.
    pub tested_ms: Option<u64>,
    /// How long its restore and recovery took, milliseconds.
    pub test_duration_ms: Option<u64>,
}

/// What the primary has read from the repositories.
fn statuses<'a>(evidence: &Evidence<'a>) -> Vec<&'a RepositoryStatus> {
    if evidence.facts.state.primacy.is_standby() {
        return Vec::new();
    }
    let all = evidence
        .leader()
        .into_iter()
        .flat_map(|report| report.monitoring.repositories());
    all.map(|status| &**status).collect()
}

/// Begins a text about one of two repositories.
fn prefix(evidence: &Evidence<'_>, status: &RepositoryStatus) -> String {
    if statuses(evidence).len() > 1 || evidence.facts.settings.postgresql.shared.detached_repo.is_some() {
        format!("{}: ", status.repo)
    } else {
        String::new()
    }
}

pub(super) fn check(evidence: &Evidence<'_>, found: &mut Vec<Condition>) {
    let state = &evidence.facts.state;
    for (_, restore) in state.restores() {
        let what = match restore.phase {
            RestorePhase::Ready => format!("there is a restored copy on {}", restore.member),
            RestorePhase::Serving => "the restore can still be rolled back".to_owned(),
            _ => continue,
        };
        found.push(Condition::new(
            Code::RestoreUnfinished,
            format!("{what}, so backups do not expire"),
        ));
    }
    if evidence.facts.settings.is_detached() {
        let text = "no WAL is archived and no backup is taken, because this cluster was detached from its upstream cluster. Hint: run \
            `matriarch backup resume` once it has an archive of its own, or has been rebuilt as a standby cluster";
        return found.push(Condition::new(Code::BackupSuspended, text));
    }
    let settings = &evidence.facts.settings;
    let all = statuses(evidence);
    if let Some(status) = all.iter().find(|status| settings.suspends(&status.repository)) {
        let workers = if settings.isolated {
            ", no background worker runs,"
        } else {
            ""
        };
        let text = format!(
            "no WAL is archived{workers} and no backup is taken, because this cluster was created from {}",
            status.repository
        );
        return found.push(Condition::new(Code::BackupSuspended, text));
    }
    if settings.isolated {
        let text = "no background worker runs, because this cluster was created from a backup. Hint: if it is the production \
            cluster, run `matriarch backup resume`";
        found.push(Condition {
            severity: Severity::Warning,
            ..Condition::new(Code::BackupSuspended, text)
        });
    }
    if let Some(repo) = settings.postgresql.shared.detached_repo
        && !all.is_empty()
    {
        let text = if all.iter().any(|status| status.repo == repo) {
            format!(
                "backup_detached has no effect, because {repo} is the only repository. Hint: remove the setting"
            )
        } else {
            format!("{repo} is detached, and receives neither WAL nor backups")
        };
        found.push(Condition::new(Code::RepositoryDetached, text));
    }
    for status in &all {
        let mut own = Vec::new();
        for (name, report) in &evidence.reports {
            let mut theirs = report.monitoring.repositories();
            let error = theirs
                .find(|it| it.repo == status.repo)
                .and_then(|it| it.error.as_ref());
            own.extend(error.map(|why| {
                Condition::new(Code::RepositoryUnusable, why)
                    .critical_if(evidence.is_leader(report))
                    .on(name)
            }));
        }
        check_contents(state, status, &mut own);
        let is_full = status.space.is_some_and(|space| space.free < FULL);
        if let Some(space) = status.space.filter(|space| space.free < space.needed) {
            let text = format!(
                "{} has {} free, but the next full backup and a reserve for WAL take {}",
                status.repository,
                size(space.free),
                size(space.needed)
            );
            own.push(Condition::new(Code::RepositorySpaceLow, text).critical_if(is_full));
        }
        // The archiver knows only that its command fails.
        let cause = match &status.error {
            _ if is_full => Some(format!("{} is full; see repository-space-low", status.repository)),
            Some(_) if all.len() > 1 => Some(format!(
                "WAL is retained for {}, which is unusable; to continue without it, run `matriarch edit-config -s backup_detached={}`",
                status.repo,
                status.repo.number()
            )),
            _ => None,
        };
        if let Some((failing, cause)) = found
            .iter_mut()
            .find(|it| it.code == Code::ArchiveFailing)
            .zip(cause)
        {
            failing.hint = cause;
        }
        found.extend(own.into_iter().map(|condition| Condition {
            message: prefix(evidence, status) + &condition.message,
            hint: match prefix(evidence, status).as_str() {
                "" => condition.hint,
                _ => condition.hint.replace(
                    "`matriarch backup ",
                    &format!("`matriarch backup --repo {} ", status.repo.number()),
                ),
            },
            ..condition
        }));
    }
}

/// The conditions of the backups and the WAL in one repository.
fn check_contents(state: &State, status: &RepositoryStatus, found: &mut Vec<Condition>) {
    let record = state.backups_in(status.repo);
    let mut add = |code, text: String| found.push(Condition::new(code, text));
    let last = state.procedures.iter().rev().find_map(|procedure| {
        let is_own = matches!(&procedure.work, Work::Backup(it) if it.repo == status.repo && it.label.as_deref() != Some(""));
        if is_own { procedure.outcome.as_ref() } else { None }
    });
    if let Some((newest, others)) = status.damaged.split_last() {
        let more =
            (!others.is_empty()).then(|| format!(" and {} other backups or WAL segments", others.len()));
        let kind = if newest.contains('-') {
            "backup"
        } else {
            "WAL segment"
        };
        add(
            Code::BackupDamaged,
            format!(
                "the repository has damaged or missing files, so some earlier times cannot be recovered: {kind} {newest}{}",
                more.unwrap_or_default()
            ),
        );
    }
    if let Some((segment, from_ms)) = status.earlier_gap.as_ref().zip(status.recoverable_from_ms) {
        add(
            Code::RecoveryWindowShortened,
            format!(
                "WAL segment {segment} is missing from the archive, so some times before {} cannot be recovered, although \
                 older backups are kept",
                utc(from_ms)
            ),
        );
    }
    if let Some(ProcedureOutcome::Failed(why) | ProcedureOutcome::Unverified(why)) = last {
        add(Code::BackupFailed, why.clone());
    }
    match &record.test_failure {
        Some(Failure::Permanent(why)) => add(
            Code::RestoreTestFailed,
            format!("the last restore test failed: {why}"),
        ),
        Some(Failure::Transient(why)) => add(
            Code::RestoreNotTested,
            format!("the backups are not tested: {why}"),
        ),
        None => {}
    }
    if status.error.is_some() {
        return;
    }
    let Some(now_ms) = status.read_ms else {
        return found.push(Condition::new(
            Code::NotMeasured,
            "the backup repository has not been read yet",
        ));
    };
    // One period may pass before the next run begins, and that run needs time too.
    let is_overdue = |at_ms: u64, interval_ms: u64| {
        (interval_ms > 0 && now_ms.saturating_sub(at_ms) > 2 * interval_ms)
            || is_in_future(at_ms, now_ms, interval_ms)
    };
    let dated = |what: &str, at_ms: u64| {
        if at_ms > now_ms {
            format!(
                "the last {what} is dated {}, which is in the future. Hint: check the clocks of all \
                 nodes; see Clocks in docs/reference/backups.md",
                utc(at_ms)
            )
        } else {
            format!("the last {what} is from {}", utc(at_ms))
        }
    };
    match (&status.last, &record.tested) {
        (None, _) => {
            return add(
                Code::BackupMissing,
                "the repository has no backup from which this cluster can be recovered".to_owned(),
            );
        }
        (Some((_, at_ms)), _) if is_overdue(*at_ms, status.interval_ms) => {
            add(Code::BackupMissing, dated("backup", *at_ms))
        }
        _ if record.test_failure.is_some() || status.test_interval_ms == 0 => {}
        (_, None) => add(
            Code::RestoreNotTested,
            "no restore has been tested yet".to_owned(),
        ),
        (_, Some(tested)) if is_overdue(tested.at_ms, status.test_interval_ms) => {
            add(Code::RestoreNotTested, dated("restore test", tested.at_ms))
        }
        _ => {}
    }
    if let Some(segment) = &status.gap {
        add(
            Code::ArchiveIncomplete,
            format!(
                "the WAL archive has a gap: {segment} is {}, so later commits cannot be recovered. \
                 Hint: run `matriarch backup now`",
                if status.damaged.contains(segment) {
                    "damaged"
                } else {
                    "missing"
                }
            ),
        );
    }
}

/// `None` unless the primary has a repository.
pub(super) fn summary(evidence: &Evidence<'_>) -> Option<BackupHealth> {
    let all = statuses(evidence);
    let tested = |status: &RepositoryStatus| evidence.facts.state.backups_in(status.repo).tested;
    let window = |status: &RepositoryStatus| match status.gap {
        None => status.recoverable_from_ms,
        Some(_) => None,
    };
    let each = |text: &dyn Fn(&RepositoryStatus) -> String| {
        Vec::from_iter(all.iter().map(|status| prefix(evidence, status) + &text(status))).join(" | ")
    };
    let first = all.first()?;
    let summary = each(&|status| match (&status.last, window(status)) {
        _ if status.read_ms.is_none() || status.error.is_some() => "unknown".to_owned(),
        (None, _) => "none".to_owned(),
        (Some((_, at_ms)), Some(from_ms)) => {
            format!("last: {}; recoverable from {}", utc(*at_ms), utc(from_ms))
        }
        (Some((_, at_ms)), None) => format!("last: {}; the WAL after it has a gap", utc(*at_ms)),
    });
    Some(BackupHealth {
        summary,
        test_summary: each(&|status| {
            tested(status).map_or("none has succeeded".to_owned(), |tested| {
                let seconds = tested.duration_ms.div_ceil(1_000);
                format!("last passed: {}; the restore took {seconds} s", utc(tested.at_ms))
            })
        }),
        origin: first.origin.as_ref().map(describe),
        is_read: first.read_ms.is_some() && first.error.is_none(),
        last_backup_ms: first.last.as_ref().map(|(_, at_ms)| *at_ms),
        recoverable_from_ms: window(first),
        tested_ms: tested(first).map(|tested| tested.at_ms),
        test_duration_ms: tested(first).map(|tested| tested.duration_ms),
    })
}

fn describe(origin: &Recovered) -> String {
    let missing = match origin.missing.as_deref() {
        None => "; the former node files' parameters, such as shared_preload_libraries, are unknown and were not restored".to_owned(),
        Some([]) => String::new(),
        Some(names) => format!("; former parameters that were not restored: {}", names.join(", ")),
    };
    format!(
        "last commit: {}; timeline {} up to LSN {}{missing}",
        origin.last_commit.as_deref().unwrap_or("none after the backup"),
        origin.timeline,
        origin.position
    )
}
