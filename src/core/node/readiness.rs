//! Decides whether this node is fit to run PostgreSQL, by crashes and the space of its disk. Hangs are found by `self_tests.rs`.
//!
//! ```text
//!   postmaster ends unexpectedly -> counted: after 3 within a minute no promotion and no start for a while
//!   postmaster gone, operation failed --> disk checked with a write --> unusable: nothing is started, checked every 5 s
//!   postmaster runs --------------> free space checked every 2 s --> full: no promotion; a primary steps down
//! ```
//!
//! A primary on a full disk often keeps running: it refuses single rows for as long as its last WAL segment lasts. So it
//! ends its epoch itself, but only if the leader reports that another member may be promoted. An unfit node reports the
//! reason and recovers by itself. The disk is checked beside the loop, one check at a time: a disk that does not answer
//! blocks one thread, and counts as unusable.

use super::outputs::Outputs;
use crate::backoff::Backoff;
use crate::cluster::{Failure, Moment, transient};
use crate::decide::backoff::PromotionBackoff;
use crate::postgres::Tablespace;
use std::collections::VecDeque;
use std::path::Path;

/// Unexpected ends of PostgreSQL within [`WINDOW_MS`] that make the node unfit.
const ENDS: usize = 3;
const WINDOW_MS: u64 = 60_000;
/// Time without promotion and without start after that many ends, and after each further one. It stays short, because the cause
/// may pass, and this node may be the only one with all data.
const CRASH_BACKOFF: Backoff = Backoff::new(5_000, 20_000);
/// Interval of disk checks while PostgreSQL runs, and while the disk is unusable, ms.
const CHECK_INTERVAL_MS: u64 = 2_000;
const RECHECK_MS: u64 = 5_000;
/// Time that the report of an ended epoch and the next start wait for the disk check, ms: the disk may first have to
/// write what was pending at a crash.
const CHECK_WAIT_MS: u64 = 1_000;
/// Time after which an unanswered disk check makes the disk unusable, ms.
const HUNG_MS: u64 = 10_000;
/// Consecutive checks that must find the disk full before a running primary steps down: one may be a short peak.
const CONFIRMING_CHECKS: u32 = 2;

/// What PostgreSQL needs the disk for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskUse {
    /// To keep running.
    KeepRunning,
    /// To start.
    Start,
    /// To start after the disk was found unusable.
    Rejoin,
}

/// The result of a disk check.
#[derive(Clone, Debug, Default)]
pub struct DiskCheck {
    /// Why PostgreSQL cannot use the disk.
    pub fault: Option<String>,
    /// The disk of pg_wal is full, and much of it is WAL that waits for `archive_command`.
    pub is_full_of_wal: bool,
    /// The tablespaces found.
    pub tablespaces: Vec<Tablespace>,
}

/// Whether PostgreSQL may be started and promoted.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// Time without promotion after a failed one.
    promotion_backoff: PromotionBackoff,
    tablespaces: Vec<Tablespace>,
    is_full_of_wal: bool,
    postmaster: Option<i32>,
    /// Whether this node is stopping the postmaster, so that its end is expected.
    ours: bool,
    ends: VecDeque<Moment>,
    /// How the last unexpected end is described.
    last_end: String,
    /// Result of the last disk check; `None` until the disk is checked after PostgreSQL went down.
    disk: Option<Result<(), Failure>>,
    /// Consecutive checks that found the disk unusable.
    failed_checks: u32,
    next: Moment,
    /// Since when the running disk check has not answered.
    checking: Option<Moment>,
    /// The data was moved while that check was running.
    has_overlapped: bool,
}

impl Readiness {
    /// Records which postmaster runs, whether this node is stopping it, and how the last one ended; returns whether one has
    /// just ended unexpectedly.
    pub(super) fn saw(&mut self, postmaster: Option<i32>, ours: bool, exit: &str, now: Moment) -> bool {
        self.ours |= ours;
        if self.postmaster == postmaster {
            return false;
        }
        let by_itself = self.postmaster.is_some() && !self.ours;
        if self.postmaster.is_some() {
            if by_itself {
                self.ends.push_back(now);
                exit.clone_into(&mut self.last_end);
            }
            self.doubt(now);
        }
        if postmaster.is_some() {
            self.next = now.plus(CHECK_INTERVAL_MS);
            self.failed_checks = 0;
        }
        self.postmaster = postmaster;
        self.ours = ours && postmaster.is_some();
        by_itself
    }

    /// Requests a disk check after a failure that the disk may have caused.
    pub(super) fn doubt(&mut self, now: Moment) {
        if self.disk == Some(Ok(())) {
            self.disk = None;
        }
        self.next = now;
    }

    /// Records that the data directory and its tablespaces were moved. A check in the meantime may have found only some of them, so a fault
    /// is checked again at once.
    pub(super) fn data_moved(&mut self, now: Moment) {
        self.has_overlapped = self.checking.is_some();
        if matches!(self.disk, Some(Err(_))) {
            self.next = now;
        }
    }

    /// The disk check that begins now, if one is due. `dir` is named if the last one does not answer.
    pub(super) fn update(&mut self, dir: &Path, now: Moment) -> Option<DiskUse> {
        while self.ends.front().is_some_and(|at| now.since(*at) > WINDOW_MS) {
            self.ends.pop_front();
        }
        if let Some(since) = self.checking {
            if now.since(since) > HUNG_MS {
                self.disk = Some(Err(transient!(
                    "the file system of {} is not responding",
                    dir.display()
                )));
            }
            return None;
        }
        if now < self.next {
            return None;
        }
        self.checking = Some(now);
        Some(match (self.postmaster, &self.disk) {
            (Some(_), _) => DiskUse::KeepRunning,
            (None, Some(Err(_))) => DiskUse::Rejoin,
            (None, _) => DiskUse::Start,
        })
    }

    /// Applies the result of a disk check, and logs a change.
    pub(super) fn disk_checked(&mut self, check: DiskCheck, now: Moment, out: &mut Outputs) {
        self.tablespaces = check.tablespaces;
        self.is_full_of_wal = check.is_full_of_wal;
        let found = check
            .fault
            .as_ref()
            .map_or(Ok(()), |why| Err(Failure::transient(why)));
        if self.checked(found, now) {
            match check.fault {
                Some(why) => out.warn(why),
                None => out.info("the disk is usable again"),
            }
        }
    }

    /// The tablespaces found by the last check.
    pub(super) fn tablespaces(&self) -> &[Tablespace] {
        &self.tablespaces
    }

    /// Whether the last check found the disk full of WAL that is not archived.
    pub(super) fn is_full_of_wal(&self) -> bool {
        self.is_full_of_wal
    }

    pub(super) fn promotion_failed(&mut self, why: String, now: Moment) {
        self.promotion_backoff.failed(why, now);
    }

    pub(super) fn promotion_declined(&mut self, why: String, until: Moment) {
        self.promotion_backoff.declined(why, until);
    }

    pub(super) fn promotion_succeeded(&mut self) {
        self.promotion_backoff.succeeded();
    }

    /// Why this node may not be promoted.
    pub(super) fn why_unpromotable(&self, now: Moment) -> Option<String> {
        self.stuck(now)
            .or_else(|| self.promotion_backoff.why(now).map(str::to_owned))
    }

    /// Returns whether the result is news.
    fn checked(&mut self, found: Result<(), Failure>, now: Moment) -> bool {
        self.checking = None;
        let is_news = match &found {
            Err(_) => self.disk.as_ref() != Some(&found),
            Ok(()) => matches!(self.disk, Some(Err(_))),
        };
        self.failed_checks = if found.is_err() { self.failed_checks + 1 } else { 0 };
        let pause = if std::mem::take(&mut self.has_overlapped) {
            0
        } else if self.postmaster.is_some() {
            CHECK_INTERVAL_MS
        } else {
            RECHECK_MS
        };
        self.next = if found.is_ok() && self.postmaster.is_none() {
            // No further check until PostgreSQL starts or something fails.
            Moment(u64::MAX)
        } else {
            now.plus(pause)
        };
        self.disk = Some(found);
        is_news
    }

    /// Whether the disk was checked since PostgreSQL went down, or does not answer in time; the report of an ended epoch
    /// includes the result.
    pub(super) fn is_known(&self, now: Moment) -> bool {
        let late = |since| now.since(since) > CHECK_WAIT_MS;
        self.disk.is_some() || self.checking.is_some_and(late)
    }

    /// Why this node may neither start PostgreSQL nor be promoted.
    pub(super) fn stuck(&self, now: Moment) -> Option<String> {
        if let Some(Err(why)) = &self.disk {
            return Some(why.to_string());
        }
        let last = self.ends.back()?;
        let further = self.ends.len().checked_sub(ENDS)?;
        let backoff_ms = CRASH_BACKOFF.pause_ms(u32::try_from(further).unwrap_or(u32::MAX));
        (now.since(*last) < backoff_ms).then(|| {
            format!(
                "PostgreSQL exited unexpectedly {} times within a minute (the last time, it {})",
                self.ends.len(),
                self.last_end
            )
        })
    }

    /// Why a running primary should step down: its disk is unusable, and that is no short peak.
    pub(super) fn lasting_fault(&self) -> Option<&Failure> {
        let why = self.disk.as_ref()?.as_ref().err()?;
        (self.failed_checks >= CONFIRMING_CHECKS).then_some(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment(1_000_000 + ms)
    }

    fn run_once(readiness: &mut Readiness, pid: i32, ours: bool, ms: u64) {
        readiness.saw(Some(pid), false, "", at(ms));
        readiness.saw(Some(pid), ours, "", at(ms + 10));
        readiness.saw(None, false, "was killed by signal 6", at(ms + 20));
        readiness.update(Path::new("/srv/pg"), at(ms + 20));
        readiness.checked(Ok(()), at(ms + 30));
    }

    #[test]
    fn a_fault_found_while_the_data_is_moved_is_checked_again_at_once() {
        let missing = || Err(transient!("a tablespace is missing"));
        for check_ends_first in [true, false] {
            let mut readiness = Readiness::default();
            readiness.update(Path::new("/"), at(0));
            if check_ends_first {
                readiness.checked(missing(), at(10));
                readiness.data_moved(at(20));
            } else {
                readiness.data_moved(at(10));
                readiness.checked(missing(), at(20));
            }
            assert_eq!(readiness.update(Path::new("/"), at(20)), Some(DiskUse::Rejoin));
            readiness.checked(missing(), at(30));
            assert_eq!(readiness.update(Path::new("/"), at(40)), None);
        }
    }

    #[test]
    fn three_crashes_within_a_minute_make_the_node_ineligible() {
        let mut readiness = Readiness::default();
        run_once(&mut readiness, 1, false, 0);
        run_once(&mut readiness, 2, false, 1_000);
        assert_eq!(readiness.stuck(at(2_000)), None);
        run_once(&mut readiness, 3, false, 2_000);
        let why = readiness.stuck(at(2_100)).unwrap();
        assert_eq!(
            why,
            "PostgreSQL exited unexpectedly 3 times within a minute (the last time, it was killed by signal 6)"
        );
        assert_eq!(
            readiness.stuck(at(2_000 + CRASH_BACKOFF.first_ms + 100)),
            None,
            "it is tried again"
        );
        for (pid, ms, backoff_ms) in [
            (4, 40_000, 2 * CRASH_BACKOFF.first_ms),
            (5, 50_000, CRASH_BACKOFF.max_ms),
            (6, 51_000, CRASH_BACKOFF.max_ms),
        ] {
            run_once(&mut readiness, pid, false, ms);
            // `run_once` ends it a moment later.
            assert!(
                readiness.stuck(at(ms + backoff_ms - 1)).is_some(),
                "and spared longer"
            );
            assert_eq!(readiness.stuck(at(ms + backoff_ms + 100)), None);
        }
        run_once(&mut readiness, 7, false, 150_000);
        assert_eq!(readiness.stuck(at(150_100)), None, "old ends are forgotten");
    }

    #[test]
    fn requested_stops_do_not_count_as_crashes() {
        let mut readiness = Readiness::default();
        for pid in 1..9 {
            run_once(&mut readiness, pid, true, u64::try_from(pid).unwrap() * 1_000);
        }
        assert_eq!(readiness.stuck(at(9_000)), None);
        run_once(&mut readiness, 9, false, 9_000);
        assert_eq!(
            readiness.ends.len(),
            1,
            "what was said of one postmaster is not said of the next"
        );
    }

    #[test]
    fn the_disk_check_is_repeated_and_awaited_after_postgresql_exits() {
        let mut readiness = Readiness::default();
        assert_eq!(
            readiness.update(Path::new("/srv/pg"), at(0)),
            Some(DiskUse::Start)
        );
        assert!(!readiness.is_known(at(CHECK_WAIT_MS)));
        assert!(
            readiness.is_known(at(CHECK_WAIT_MS + 1)),
            "nothing waits for it any longer"
        );
        readiness.checked(Ok(()), at(10));
        assert!(readiness.is_known(at(10)) && readiness.stuck(at(10)).is_none());
        assert_eq!(
            readiness.update(Path::new("/srv/pg"), at(500_000)),
            None,
            "no checks without end"
        );
        readiness.saw(Some(1), false, "", at(600_000));
        assert_eq!(
            readiness.update(Path::new("/srv/pg"), at(600_000 + CHECK_INTERVAL_MS)),
            Some(DiskUse::KeepRunning)
        );
        readiness.checked(Ok(()), at(603_000));
        readiness.saw(None, false, "", at(603_010));
        assert!(!readiness.is_known(at(603_010)));
        assert_eq!(
            readiness.update(Path::new("/srv/pg"), at(603_010)),
            Some(DiskUse::Start)
        );
    }

    #[test]
    fn an_unusable_disk_is_rechecked_until_it_is_usable() {
        let mut readiness = Readiness::default();
        assert!(readiness.checked(Err(transient!("the disk is full")), at(0)));
        assert_eq!(readiness.stuck(at(0)).as_deref(), Some("the disk is full"));
        assert_eq!(readiness.update(Path::new("/"), at(RECHECK_MS - 1)), None);
        readiness.doubt(at(100));
        assert_eq!(
            readiness.stuck(at(100)).as_deref(),
            Some("the disk is full"),
            "bad news stay until better"
        );
        assert_eq!(readiness.update(Path::new("/"), at(100)), Some(DiskUse::Rejoin));
        assert!(readiness.checked(Ok(()), at(200)));
        assert_eq!(readiness.stuck(at(200)), None);
    }

    #[test]
    fn a_disk_that_does_not_answer_is_unusable_until_it_does() {
        let mut readiness = Readiness::default();
        assert_eq!(
            readiness.update(Path::new("/srv/pg"), at(0)),
            Some(DiskUse::Start)
        );
        assert_eq!(readiness.update(Path::new("/srv/pg"), at(HUNG_MS)), None);
        assert_eq!(readiness.stuck(at(HUNG_MS)), None);
        assert_eq!(readiness.update(Path::new("/srv/pg"), at(HUNG_MS + 1)), None);
        assert_eq!(
            readiness.stuck(at(HUNG_MS + 1)).as_deref(),
            Some("the file system of /srv/pg is not responding")
        );
        readiness.checked(Ok(()), at(20_000));
        assert_eq!(readiness.stuck(at(20_000)), None);
    }

    #[test]
    fn a_primary_steps_down_only_if_the_disk_stays_full() {
        let mut readiness = Readiness::default();
        readiness.saw(Some(1), false, "", at(0));
        readiness.checked(Err(transient!("the disk is full")), at(0));
        assert_eq!(readiness.lasting_fault(), None);
        readiness.checked(Err(transient!("the disk is full")), at(CHECK_INTERVAL_MS));
        assert!(readiness.lasting_fault().is_some());
    }
}
