//! What can be recovered from a catalog, and what may expire.

use super::catalog::{BackupInfo, Catalog};
use super::schedule::{Attempts, DAMAGE_REASON, Situation, TEST_REASON, due, retention};
use super::stanza::evaluate;
use crate::cluster::{
    Backup, BackupRequest, Failure, Lsn, Moment, Procedure, RecoveryTarget, Repo, RepositoryStatus, Revision,
    State, TestedBackup, Timeline, WalFile, Work,
};
use crate::config::{BackupConfig, Retention};

const SEGMENT: u64 = 16 << 20;

/// A backup within one segment, taken after as many seconds.
fn backup(label: &str, timeline: u32, segment: u64) -> BackupInfo {
    BackupInfo {
        label: label.to_owned(),
        kind: if label.ends_with('F') { "full" } else { "incr" }.to_owned(),
        stop_ms: segment * 1_000,
        timeline: Timeline(timeline),
        wal: Lsn(segment * SEGMENT + 40)..Lsn(segment * SEGMENT + 400),
        tablespaces: Some([].into()),
        ..BackupInfo::default()
    }
}

/// Timeline 2 begins in segment 5; the former primary has gone on to segment 6 and taken a backup there.
fn catalog(missing: u64) -> Catalog {
    let mut catalog = Catalog {
        backups: vec![backup("aF", 1, 1), backup("bI", 1, 4), backup("lostI", 1, 6)],
        segment: SEGMENT,
        timeline: Timeline(2),
        histories: [Timeline(2)].into(),
        ancestors: vec![(Timeline(1), Lsn(5 * SEGMENT + 100))],
        ..Catalog::default()
    };
    let segments = (1..=6).map(|at| (1, at)).chain((5..=8).map(|at| (2, at)));
    for (timeline, at) in segments.filter(|(_, at)| *at != missing) {
        catalog
            .add_file(&(WalFile::Segment(Timeline(timeline), Lsn(at * SEGMENT)).name(SEGMENT) + "-0a.zst"));
    }
    catalog
}

#[test]
fn a_backup_is_chosen_only_if_the_archive_leads_from_it_to_the_target() {
    let chosen = |missing, target| {
        catalog(missing)
            .choose(&target)
            .map_or_else(|why| why.to_string(), |backup| backup.label.clone())
    };
    let lsn = |segment| RecoveryTarget::Lsn(Lsn(segment * SEGMENT));
    assert_eq!(chosen(0, lsn(8)), "bI");
    assert_eq!(chosen(0, lsn(4)), "aF");
    assert_eq!(chosen(0, RecoveryTarget::Time(3_999_999)), "aF");
    assert!(chosen(0, lsn(1)).contains("before the end of the oldest"));
    assert!(chosen(0, lsn(9)).contains("after the end of the archived WAL"));
    assert!(chosen(2, lsn(3)).contains("000000010000000000000002 is missing"));
    assert!(chosen(5, lsn(8)).contains("000000020000000000000005 is missing"));
}

#[test]
fn a_backup_that_is_dated_before_its_predecessor_is_not_chosen_for_a_time() {
    let mut catalog = catalog(0);
    catalog.backups[0].start_ms = 50_000;
    catalog.backups[0].stop_ms = 60_000;
    let chosen = |target| catalog.choose(&target).ok().map(|backup| backup.label.as_str());
    assert_eq!(chosen(RecoveryTarget::Time(70_000_000)), Some("aF"));
    let refusal = catalog.choose(&RecoveryTarget::Time(10_000_000)).unwrap_err();
    assert!(refusal.to_string().contains("a clock was wrong"), "{refusal}");
    assert_eq!(chosen(RecoveryTarget::Latest), Some("bI"));
}

#[test]
fn a_gap_that_separates_an_older_backup_is_reported_unless_it_is_intended() {
    let first = Some(Timeline(1));
    assert_eq!(catalog(0).earlier_gap(first), None);
    assert_eq!(catalog(7).earlier_gap(first), None);
    for missing in 1..=3 {
        let name = format!("00000001000000000000000{missing}");
        assert_eq!(catalog(missing).earlier_gap(first), Some(name));
    }
    let mut foreign = catalog(2);
    foreign.backups[0].tablespaces = None;
    assert_eq!(foreign.earlier_gap(first), None);
    let mut created = catalog(5);
    created.backups.push(backup("cI", 2, 7));
    assert!(created.earlier_gap(first).is_some());
    assert_eq!(created.earlier_gap(Some(Timeline(2))), None);
}

#[test]
fn a_gap_after_the_newest_backup_is_reported() {
    let gap = |missing, archived| catalog(missing).gap(Lsn(archived * SEGMENT));
    assert_eq!(gap(2, 9), None);
    assert_eq!(gap(7, 9).as_deref(), Some("000000020000000000000007"));
    assert_eq!(gap(0, 10).as_deref(), Some("000000020000000000000009"));
    let mut without_history = catalog(0);
    without_history.histories.clear();
    assert_eq!(without_history.gap(Lsn(0)).as_deref(), Some("00000002.history"));
}

#[test]
fn the_tested_backup_and_the_backups_of_others_do_not_expire() {
    let mut all = ["aF", "bI", "cF", "dF", "eF"].map(|label| backup(label, 1, 1));
    let kept = |all: &[BackupInfo], count: Option<u32>, tested| {
        retention(all, count.map(Retention::Count), tested, 0).ok()
    };
    assert_eq!(kept(&all, None, Some(Some("eF"))), Some(2));
    assert_eq!(kept(&all, Some(1), Some(Some("cF"))), Some(3));
    assert_eq!(kept(&all, None, Some(Some("bI"))), Some(4));
    assert_eq!(kept(&all, Some(1), Some(None)), None);
    assert_eq!(kept(&all, Some(1), None), Some(1));
    all[0].tablespaces = None;
    assert_eq!(kept(&all, None, Some(Some("eF"))), None);
    assert_eq!(kept(&all, Some(3), Some(Some("eF"))), Some(3));
    all[4].is_damaged = true;
    assert_eq!(kept(&all, Some(1), Some(Some("eF"))), None);
    assert_eq!(kept(&all, Some(1), None), Some(2));
}

#[test]
fn retention_by_time_keeps_what_a_recovery_to_that_time_needs() {
    const DAY_S: u64 = 86_400;
    let kept = |days: &[u64], tested| {
        let all = ["aF", "bF", "cI", "dF"]
            .iter()
            .zip(days)
            .map(|(label, day)| backup(label, 1, day * DAY_S));
        retention(
            &Vec::from_iter(all),
            Some(Retention::Days(7)),
            tested,
            30 * DAY_S * 1_000,
        )
        .unwrap()
    };
    assert_eq!(kept(&[1, 10, 20, 29], None), 2);
    assert_eq!(kept(&[1, 10, 20, 22], None), 1);
    assert_eq!(kept(&[24, 25, 26, 27], None), 3);
    assert_eq!(kept(&[1, 25, 26, 2], None), 3, "the last one is misdated");
    assert_eq!(kept(&[1, 10, 20, 22], Some(Some("aF"))), 3);
}

#[test]
fn the_schedule_follows_local_time() {
    const DAY_MS: u64 = 86_400_000;
    let config = BackupConfig {
        start_ms: 7_200_000,
        interval_ms: DAY_MS,
        full_interval_ms: 7 * DAY_MS,
        ..BackupConfig::default()
    };
    let ms = |time: &str| {
        time.parse::<jiff::Timestamp>()
            .unwrap()
            .as_millisecond()
            .cast_unsigned()
    };
    let mut catalog = catalog(0);
    catalog.backups.pop();
    // A Friday.
    catalog
        .backups
        .iter_mut()
        .for_each(|backup| backup.start_ms = ms("2026-03-06T02:00:05+01"));
    let reason = |time, has_gap| {
        let now = Situation {
            wall_ms: ms(time),
            utc_offset_ms: 3_600_000,
            has_gap,
            ..Situation::default()
        };
        due(&catalog, &config, &State::default(), &now).map(|(_, reason)| reason)
    };
    assert_eq!(reason("2026-03-07T01:59+01", false), None);
    assert_eq!(
        reason("2026-03-07T01:59+01", true),
        Some("the WAL archive has a gap")
    );
    assert_eq!(
        reason("2026-03-07T02:00+01", false),
        Some("a backup is scheduled")
    );
    assert_eq!(
        reason("2026-03-08T02:00+01", false),
        Some("a full backup is scheduled")
    );
}

#[test]
fn a_date_in_the_future_does_not_suspend_the_schedule() {
    const DAY_MS: u64 = 86_400_000;
    const TODAY: u64 = 1_000;
    let config = BackupConfig {
        interval_ms: DAY_MS,
        full_interval_ms: 7 * DAY_MS,
        test_interval_ms: DAY_MS,
        ..BackupConfig::default()
    };
    // The arguments are days after today.
    let request = |backups: &[u64], tested: u64| {
        let mut catalog = catalog(0);
        let mut state = State::default();
        catalog.backups.truncate(backups.len());
        for (backup, days) in catalog.backups.iter_mut().zip(backups) {
            backup.start_ms = (TODAY + days) * DAY_MS;
        }
        state.backups.tested = Some(TestedBackup {
            label: "aF".to_owned(),
            at_ms: (TODAY + tested) * DAY_MS,
            duration_ms: 0,
        });
        let now = Situation {
            wall_ms: TODAY * DAY_MS,
            ..Situation::default()
        };
        due(&catalog, &config, &state, &now).map(|(request, _)| request)
    };
    let backup = |is_full| Some(BackupRequest::backup(is_full, Some(Repo::First)));
    assert_eq!(request(&[0, 1], 1), None);
    assert_eq!(request(&[0, 365], 0), backup(true));
    assert_eq!(request(&[3], 0), backup(false));
    assert_eq!(request(&[3, 0], 0), None);
    assert_eq!(request(&[365, 0], 0), backup(true));
    assert_eq!(
        request(&[0, 0], 365),
        Some(BackupRequest::test(None, Some(Repo::First)))
    );
}

/// Readings of a repository, between which no time passes but the waits.
#[derive(Default)]
struct Readings {
    attempts: Attempts,
    catalog: Catalog,
    state: State,
    now: Moment,
}

impl Readings {
    /// Returns how many minutes the request that is due has waited.
    fn read(&mut self, due: Option<&'static str>) -> u64 {
        let wait_ms = self
            .attempts
            .wait_ms(due, &self.catalog, &self.state, Repo::First, self.now);
        self.now = self.now.plus(wait_ms);
        due.into_iter()
            .for_each(|reason| self.attempts.add(reason, self.now));
        wait_ms / 60_000
    }

    fn add_backup(&mut self) {
        let label = format!("{}F", self.catalog.backups.len());
        self.catalog.backups.push(backup(&label, 1, 1));
    }
}

#[test]
fn only_a_request_that_has_had_no_effect_delays_the_next_one() {
    let due = Some("a backup is scheduled");
    let mut readings = Readings::default();
    let running = Procedure {
        id: Revision(1),
        since: Revision(1),
        started_ms: 0,
        work: Work::Backup(Backup {
            is_full: false,
            label: None,
            repo: Repo::First,
        }),
        outcome: None,
    };
    for minutes in [0, 1, 2, 4] {
        assert_eq!(readings.read(due), minutes);
        readings.state.procedures.push(running.clone());
        readings.read(None);
        readings.state.procedures.clear();
    }
    // Restore tests that fail delay only each other.
    readings.state.backups.test_failure = Some(Failure::permanent("no space"));
    for _ in 0..3 {
        readings.add_backup();
        assert_eq!([(); 3].map(|()| readings.read(Some(TEST_REASON))), [0, 1, 2]);
        assert_eq!(readings.read(due), 0);
    }
}

#[test]
fn replacements_that_are_damaged_too_become_rarer_until_a_test_passes() {
    let mut readings = Readings::default();
    readings.state.backups.test_failure = Some(Failure::permanent("damaged"));
    for minutes in [0, 1, 2, 4] {
        assert_eq!(readings.read(Some(DAMAGE_REASON)), minutes);
        readings.add_backup();
        assert_eq!(readings.read(Some(TEST_REASON)), 0);
    }
    readings.state.backups.test_failure = None;
    readings.read(None);
    assert_eq!(readings.read(Some(DAMAGE_REASON)), 0);
}

#[test]
fn a_backup_beyond_a_fork_does_not_remain_the_last_one() {
    let catalog = catalog(0);
    let config = BackupConfig {
        interval_ms: 86_400_000,
        ..BackupConfig::default()
    };

    let found = due(&catalog, &config, &State::default(), &Situation::default());
    assert_eq!(
        found.map(|(_, reason)| reason),
        Some("the last backup does not lead to the current timeline")
    );
}

#[test]
fn a_stanza_is_used_only_if_it_is_this_clusters_and_the_same_on_every_node() {
    let mut state = State {
        system_id: Some(7),
        superseded: [6].into(),
        ..State::default()
    };
    let primary = RepositoryStatus {
        last: Some(("aF".to_owned(), 5)),
        ..RepositoryStatus::default()
    };
    let verdict = |state: &State, found, primary: Option<_>| match evaluate(
        "r",
        found,
        state,
        primary.is_none(),
        primary,
    ) {
        Ok(verdict) => format!("{verdict:?}"),
        Err(why) => why.to_string(),
    };
    assert_eq!(verdict(&state, None, None), "Create");
    assert_eq!(verdict(&state, Some((6, None)), None), "Upgrade");
    assert_eq!(verdict(&state, Some((7, Some(5))), Some(&primary)), "Use");
    assert!(verdict(&state, Some((8, None)), None).contains("another cluster"));
    assert!(verdict(&state, Some((7, Some(4))), Some(&primary)).contains("but not here"));
    assert!(verdict(&state, None, Some(&primary)).contains("but not here"));
    state.backups.repository = Some("r".to_owned());
    assert!(verdict(&state, None, None).contains("is now empty"));
}

#[test]
fn a_timeline_is_abandoned_if_it_has_wal_beyond_the_fork() {
    let mut catalog = catalog(6);
    assert_eq!(catalog.abandoned(), [Timeline(1)]);
    let segments = |from, to| Lsn(from * SEGMENT)..Lsn(to * SEGMENT);
    assert_eq!(catalog.stretches(), [segments(1, 6), segments(7, 9)]);
    catalog.ancestors = vec![(Timeline(1), Lsn(6 * SEGMENT + 100))];
    assert_eq!(catalog.abandoned(), []);
}
