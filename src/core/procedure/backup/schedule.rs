//! What is due, and what may expire. Both follow from the contents of the repository, so a new primary continues without any
//! transferred state.

use super::catalog::{BackupInfo, Catalog};
use crate::cluster::{BackupRequest, RestoreMode, State, Work, is_in_future};
use crate::config::BackupConfig;
use std::collections::BTreeSet;

/// The reason of a scheduled restore test.
pub const TEST_REASON: &str = "a restore test is scheduled";
/// Full backups that are kept by default.
const RETENTION_FULL: usize = 2;
/// From the Thursday on which 1970 began to a Sunday, on which weekly intervals begin, ms.
const SUNDAY_MS: i64 = 3 * 86_400_000;

/// What the primary knows besides the catalog.
#[derive(Clone, Debug, Default)]
pub struct Situation {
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
    if state
        .running()
        .any(|procedure| matches!(procedure.work, Work::Backup(_)))
    {
        return None;
    }
    let backup = |is_full, reason| Some((BackupRequest::Backup { is_full }, reason));
    let Some(newest) = catalog.usable().next_back() else {
        return backup(true, "there is no usable backup").filter(|_| config.interval_ms > 0);
    };
    if config.interval_ms > 0 {
        let full = catalog.backups.iter().rfind(|backup| backup.is_full());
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
    let record = &state.backups;
    let tested_ms = record
        .tested
        .as_ref()
        .filter(|_| record.test_failure.is_none())
        .map_or(0, |tested| tested.at_ms);
    let is_due = is_old(tested_ms, config.test_interval_ms)
        && state
            .restores()
            .all(|(_, other)| other.plan.mode != RestoreMode::Test);
    is_due.then(|| (BackupRequest::test(None), TEST_REASON))
}

/// How many full backups to keep, with what depends on them; `None` if nothing expires. `backups` is the whole stanza, oldest first.
///
/// `tested` is `None` without regular tests. With them, only backups that are older than the last tested one expire.
pub fn retention(
    backups: &[BackupInfo],
    configured: Option<u32>,
    tested: Option<Option<&str>>,
) -> Option<usize> {
    let wanted = match configured {
        Some(count) => count as usize,
        // The stanza has a history of its own, with a retention that is not known here.
        None if backups.iter().any(|backup| backup.tablespaces.is_none()) => return None,
        None => RETENTION_FULL,
    };
    let fulls = |backups: &[BackupInfo]| backups.iter().filter(|backup| backup.is_full()).count();
    let keep = match tested {
        None => wanted,
        Some(label) => {
            let at = backups
                .iter()
                .position(|backup| Some(backup.label.as_str()) == label)?;
            wanted.max(fulls(backups.get(at + 1..)?) + 1)
        }
    };
    (keep < fulls(backups)).then_some(keep)
}
