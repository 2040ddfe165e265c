//! What is due, and what may expire. Both follow from the contents of the repository, so a new primary continues without any
//! transferred state.

use super::catalog::{BackupInfo, Catalog};
use crate::backoff::Backoff;
use crate::cluster::{
    BackupRequest, Failure, Moment, Repo, RestoreMode, State, Timeline, Work, is_in_future, transient,
};
use crate::config::{BackupConfig, Retention};
use std::collections::{BTreeMap, BTreeSet};

/// The reason of a scheduled restore test.
pub const TEST_REASON: &str = "a restore test is scheduled";
/// The reason of a backup that replaces a damaged one.
pub const DAMAGE_REASON: &str = "the last backup is damaged";
/// The first and the longest wait before a request that has not had its effect is repeated, ms.
const REPEAT: Backoff = Backoff::new(60_000, 6 * 3_600_000);
/// Full backups that are kept by default.
const RETENTION_FULL: usize = 2;
/// From the Thursday on which 1970 began to a Sunday, on which weekly intervals begin, ms.
const SUNDAY_MS: i64 = 3 * 86_400_000;

/// What the primary knows besides the catalog.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// The repository of the catalog.
    pub repo: Repo,
    /// Milliseconds since 1970.
    pub wall_ms: u64,
    /// The offset of the local time zone, milliseconds.
    pub utc_offset_ms: i64,
    /// Whether the archive has a gap after the newest usable backup.
    pub has_gap: bool,
    /// The OIDs of the tablespaces.
    pub tablespaces: BTreeSet<u32>,
}

/// The request that is due, with its reason.
pub fn due(
    catalog: &Catalog,
    config: &BackupConfig,
    state: &State,
    now: &Situation,
) -> Option<(BackupRequest, &'static str)> {
    // Whether something that was last done at this time belongs to an earlier period, or may do so.
    let is_old = |at_ms: u64, interval_ms: u64| {
        let anchor = config.start_ms.cast_signed() + SUNDAY_MS - now.utc_offset_ms;
        let period = |ms: u64| (ms.cast_signed() - anchor).checked_div_euclid(interval_ms.cast_signed());
        period(at_ms) < period(now.wall_ms) || is_in_future(at_ms, now.wall_ms, interval_ms)
    };
    if is_backing_up(state) {
        return None;
    }
    let backup = |is_full, reason| Some((BackupRequest::backup(is_full, Some(now.repo)), reason));
    let Some(newest) = catalog.usable().next_back() else {
        if config.interval_ms == 0 {
            return None;
        }
        return backup(true, "there is no usable backup");
    };
    if config.interval_ms > 0 {
        let full = catalog.backups.iter().rfind(|backup| backup.is_full());
        if catalog.backups.last().is_some_and(|last| last.is_damaged) {
            return backup(true, DAMAGE_REASON);
        }
        if now.has_gap {
            return backup(false, "the WAL archive has a gap");
        }
        if full.is_none_or(|full| is_old(full.start_ms, config.full_interval_ms)) {
            return backup(true, "a full backup is scheduled");
        }
        if newest
            .tablespaces
            .as_ref()
            .is_some_and(|had| !had.is_superset(&now.tablespaces))
        {
            return backup(false, "a tablespace was created");
        }
        if state.predates_restore(newest.timeline) {
            return backup(false, "the cluster was restored");
        }
        if Some(newest.timeline) < state.first {
            return backup(false, "the newest backup is older than the cluster");
        }
        // A plain `pgbackrest restore` chooses the last backup, such as one that a replaced cluster has taken.
        if catalog
            .backups
            .last()
            .is_some_and(|last| last.label != newest.label && last.timeline < catalog.timeline)
        {
            return backup(false, "the last backup does not lead to the current timeline");
        }
        // pgBackRest accepts only a label that sorts after the last one, which begins with the date of its full backup.
        if is_in_future(newest.start_ms, now.wall_ms, config.interval_ms) {
            return backup(!newest.is_full(), "the last backup is dated in the future");
        }
        if is_old(newest.start_ms, config.interval_ms) {
            return backup(false, "a backup is scheduled");
        }
    }
    let record = state.backups_in(now.repo);
    let tested_ms = match &record.tested {
        Some(tested) if record.test_failure.is_none() => tested.at_ms,
        _ => 0,
    };
    let is_due = is_old(tested_ms, config.test_interval_ms) && !is_testing(state);
    is_due.then(|| (BackupRequest::test(None, Some(now.repo)), TEST_REASON))
}

fn is_backing_up(state: &State) -> bool {
    state
        .running()
        .any(|procedure| matches!(procedure.work, Work::Backup(_)))
}

fn is_testing(state: &State) -> bool {
    state
        .restores()
        .any(|(_, restore)| restore.plan.mode == RestoreMode::Test)
}

/// The requests for one repository that have not had their effect yet. Each is repeated after a pause that doubles.
#[derive(Debug, Default)]
pub struct Attempts {
    /// By reason: how often it was requested, and when it may be requested again.
    pending: BTreeMap<&'static str, (u32, Moment)>,
    /// Whether the last restore test had failed.
    has_failed: bool,
    /// The label of the newest backup. A new one is tested without waiting.
    newest: Option<String>,
    /// On a new timeline, nothing waits because it was requested before.
    timeline: Timeline,
}

impl Attempts {
    /// Takes note of a reading of the repository, after which this reason is [`due`]. Returns how long its request must wait, ms.
    pub fn wait_ms(
        &mut self,
        due: Option<&str>,
        catalog: &Catalog,
        state: &State,
        repo: Repo,
        now: Moment,
    ) -> u64 {
        if std::mem::replace(&mut self.timeline, catalog.timeline) != catalog.timeline {
            self.pending.clear();
        }
        // A test that an operator has started is not repeated at once either.
        let has_failed = state.backups_in(repo).test_failure.is_some();
        if !std::mem::replace(&mut self.has_failed, has_failed) && has_failed {
            self.pending
                .entry(TEST_REASON)
                .or_insert((1, now.plus(REPEAT.first_ms)));
        }
        let newest = catalog.backups.last().map(|backup| backup.label.clone());
        if std::mem::replace(&mut self.newest, newest.clone()) != newest {
            self.pending.remove(TEST_REASON);
        }
        self.pending.retain(|reason, _| {
            let is_undecided = match *reason {
                TEST_REASON => has_failed || is_testing(state),
                // Storage that damages every backup must not be filled with their replacements.
                DAMAGE_REASON => has_failed,
                _ => false,
            };
            is_undecided || is_backing_up(state) || due == Some(*reason)
        });
        due.and_then(|reason| self.pending.get(reason))
            .map_or(0, |(_, at)| at.since(now))
    }

    /// Records a request.
    pub fn add(&mut self, reason: &'static str, now: Moment) {
        let (count, at) = self.pending.entry(reason).or_default();
        *at = now.plus(REPEAT.pause_ms(*count));
        *count = count.saturating_add(1);
    }
}

/// How many full backups to keep, with what depends on them. `backups` is the whole stanza, oldest first.
///
/// `tested` is `None` without regular tests. With them, only backups that are older than the last tested one expire.
///
/// # Errors
/// Nothing may expire, for this reason.
pub fn retention(
    backups: &[BackupInfo],
    configured: Option<Retention>,
    tested: Option<Option<&str>>,
    wall_ms: u64,
) -> Result<usize, Failure> {
    let fulls = |backups: &[BackupInfo]| backups.iter().filter(|backup| backup.is_full()).count();
    // The number of full backups from the one on which the backup at this index depends.
    let since = |at: usize| fulls(backups.get(at + 1..).unwrap_or_default()) + 1;
    let wanted = match configured {
        Some(Retention::Count(count)) => count as usize,
        Some(Retention::Days(days)) => {
            let from_ms = wall_ms.saturating_sub(u64::from(days) * 86_400_000);
            // A backup that is dated before its predecessor does not make that one old.
            let old = backups
                .iter()
                .take_while(|backup| backup.stop_ms <= from_ms)
                .count();
            old.checked_sub(1).map_or(fulls(backups), since)
        }
        None if backups.iter().any(|backup| backup.tablespaces.is_none()) => {
            return Err(transient!(
                "the stanza has backups that Matriarch did not take, and no retention is set"
            ));
        }
        None => RETENTION_FULL,
    };
    let needed = match tested {
        None => backups.iter().rposition(|backup| !backup.is_damaged),
        Some(label) => {
            let is_tested = |backup: &BackupInfo| Some(backup.label.as_str()) == label && !backup.is_damaged;
            let at = backups.iter().position(is_tested);
            Some(
                at.ok_or_else(|| transient!("no intact backup in the repository has passed a restore test"))?,
            )
        }
    };
    Ok(wanted.max(needed.map_or(fulls(backups), since)).max(1))
}

/// The space that a repository on a file system of `total` bytes should have free: that of its last full backup, and a reserve for WAL.
pub fn space_needed(backups: &[BackupInfo], total: u64) -> u64 {
    let full = backups.iter().rfind(|backup| backup.is_full());
    full.map_or(0, |full| full.stored) + (total / 10).min(10 << 30)
}
