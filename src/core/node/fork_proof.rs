//! Whether the consumer of a logical slot can have passed the position at which a promotion forks. Such a consumer would skip the new
//! primary's changes up to its own position, so a promotion keeps a copy only with proof that it cannot have.

use crate::cluster::{
    Epoch, EpochClaim, Event, Lsn, MemberName, Report, Role, State, Timeline, WalEnd, slot_name,
};
use crate::postgres::SlotNote;
use std::collections::{BTreeMap, BTreeSet};

/// What is known about a promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForkProof {
    /// The timeline that it leaves.
    pub timeline: Timeline,
    /// The elected member has all WAL that any primary has written.
    pub has_all_wal: bool,
    /// Every election since that timeline began has met the recorded quorums.
    pub is_lossless: bool,
    /// The slots whose consumers were seen beyond the elected member's WAL, whatever their notes say.
    pub passed: BTreeSet<String>,
}

/// How far the consumers of the primary's slots have come. A note is only as new as the last connection to the primary's PostgreSQL, and
/// a consumer can be released after that; its reports may still arrive.
#[derive(Debug, Default)]
pub(super) struct Consumers(BTreeMap<String, WalEnd>);

impl Consumers {
    /// Records a report of the primary. One without slots may be that of a stopped server, and changes nothing.
    pub(super) fn update(&mut self, report: &Report) {
        let timeline = report.postgres.as_ref().and_then(|postgres| postgres.timeline);
        let (Some(timeline), false) = (timeline, report.slot_positions.is_empty()) else {
            return;
        };
        self.0.retain(|name, _| report.slot_positions.contains_key(name));
        for (name, &lsn) in &report.slot_positions {
            // A consumer that reconnects is shown at an earlier position.
            let seen = WalEnd { timeline, lsn };
            let furthest = self.0.entry(name.clone()).or_insert(seen);
            *furthest = seen.max(*furthest);
        }
    }

    /// The slots whose consumers have passed this position of this timeline.
    pub(super) fn beyond(&self, timeline: Timeline, end: Lsn) -> BTreeSet<String> {
        let passed = self
            .0
            .iter()
            .filter(|(_, at)| at.timeline == timeline && at.lsn > end);
        passed.map(|(name, _)| name.clone()).collect()
    }
}

impl ForkProof {
    /// The proof for the elected member.
    pub(super) fn of(state: &State, me: &MemberName, reports: &[&Report]) -> Self {
        let timeline = state.timeline().unwrap_or_default();
        Self {
            timeline,
            has_all_wal: has_all_wal(state, me, reports),
            is_lossless: state.lossless_since.is_some_and(|since| since <= timeline),
            passed: BTreeSet::new(),
        }
    }

    /// Why a copy with this name and note cannot be kept; `None` if it can.
    pub fn objection(&self, name: &str, note: Option<SlotNote>) -> Option<&'static str> {
        let Some(note) = note.filter(|note| note.is_current(self.timeline)) else {
            return Some("the former primary is not known to have had it");
        };
        let was_held = self.is_lossless && note.is_held() && !self.passed.contains(name);
        if self.has_all_wal || was_held {
            return None;
        }
        Some("its consumer may have received changes that this server lacks")
    }
}

fn has_all_wal(state: &State, me: &MemberName, reports: &[&Report]) -> bool {
    let elections = state.unconfirmed_elections();
    let Some((first, change)) = elections
        .first()
        .and_then(|first| Some((first, first.change.as_ref()?)))
    else {
        return false;
    };
    let former = &change.from;
    // A report from before a member's epoch was over says nothing about that epoch.
    let final_report = |name: &MemberName, successor: &Event| {
        let report = reports.iter().find(|report| report.member() == name)?;
        let has_ended =
            matches!(report.epoch_claim, EpochClaim::Ended { epoch, .. } if epoch.next() == successor.epoch);
        let is_later = report.revision.0 >= successor.revision;
        (has_ended || is_later).then_some(*report)
    };
    let has_written_nothing = |(elected, successor): (&&Event, &&Event)| {
        let Some(name) = elected.member.as_ref().filter(|name| *name != me) else {
            return true;
        };
        let timeline = final_report(name, successor).and_then(|report| timeline_after(report, elected.epoch));
        timeline.is_some() && timeline == state.timeline()
    };
    let was_verified = first.has_all_wal() && (first.member.as_ref() == Some(me) || former == me);
    let former_end = final_report(former, first).and_then(|report| report.postgres.as_ref()?.wal_end);
    let reaches_end = former_end.is_some() && former_end == state.min_wal;
    let mut successions = elections.iter().zip(elections.iter().skip(1));
    (was_verified || reaches_end)
        && successions.all(has_written_nothing)
        && !elections.iter().any(|event| event.is_recovery())
}

/// The timeline of a member that was elected in `epoch`, once that epoch is over: where its WAL ends, or what it replays.
fn timeline_after(report: &Report, epoch: Epoch) -> Option<Timeline> {
    let postgres = report.postgres.as_ref()?;
    let promised = report.promise.filter(|promise| promise.epoch > epoch);
    let end = promised.map(|promise| promise.end).or(postgres.wal_end);
    let is_standby = postgres.role == Role::Replica && postgres.replayed.is_some();
    let replaying = if is_standby { postgres.timeline } else { None };
    end.map(|end| end.timeline).max(replaying)
}

/// Sets of members' slots, each of which suffices to hold a consumer back: every election meets the quorum that it stands for.
pub(super) fn sufficient_slots(state: &State) -> Vec<BTreeSet<String>> {
    let Some(primary) = state.primacy.holder() else {
        return Vec::new();
    };
    let own = state
        .sync
        .quorums
        .iter()
        .filter(|quorum| quorum.primary == *primary);
    own.map(|quorum| {
        let members = if quorum.is_blocked() {
            state.sync.electable_besides(primary)
        } else {
            quorum.members.keys().collect()
        };
        members.iter().map(|name| slot_name(name.as_str())).collect()
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Lsn, PostgresReport, PrimaryChange, Revision, WalEnd};

    const END: WalEnd = WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(500),
    };

    /// The state after `a` was primary, and these rules have then given these members an epoch each.
    fn after(changes: &[(&str, &str)]) -> State {
        let mut state = State {
            first: Some(Timeline(1)),
            min_wal: Some(END),
            ..State::default()
        };
        let mut from = "a";
        for (number, (rule, member)) in (2..).zip(changes) {
            state.events.push(Event {
                revision: 10 * number,
                epoch: Epoch(number),
                member: Some((*member).into()),
                rule: (*rule).to_owned(),
                reason: String::new(),
                at_ms: 0,
                change: Some(PrimaryChange {
                    from: from.into(),
                    ..PrimaryChange::default()
                }),
            });
            from = member;
        }
        state
    }

    fn report(name: &str, revision: u64, postgres: PostgresReport) -> Report {
        let mut report = Report {
            revision: Revision(revision),
            postgres: Some(postgres),
            ..Report::default()
        };
        report.info.name = name.into();
        report
    }

    #[test]
    fn all_wal_is_proven_by_the_election_or_by_the_stopped_primary() {
        let has_all = |changes: &[(&str, &str)], reports: &[&Report]| {
            has_all_wal(&after(changes), &changes.last().unwrap().1.into(), reports)
        };
        assert!(has_all(&[("switchover", "b")], &[]));
        assert!(has_all(
            &[("restart-in-place", "a"), ("promote-caught-up", "b")],
            &[]
        ));
        assert!(!has_all(&[("promote-after-fence", "b")], &[]));
        // A canceled switchover restarts the primary.
        assert!(!has_all(
            &[("switchover", "a"), ("promote-after-lease", "b")],
            &[]
        ));
        assert!(has_all(
            &[("switchover", "b"), ("promote-best-standby", "b")],
            &[]
        ));
        assert!(!has_all(&[("switchover", "b"), ("recovered", "b")], &[]));

        let stopped = |revision, lsn| {
            let postgres = PostgresReport {
                wal_end: Some(WalEnd { lsn: Lsn(lsn), ..END }),
                ..PostgresReport::default()
            };
            report("a", revision, postgres)
        };
        let failover = [("manual-failover", "b")];
        assert!(has_all(&failover, &[&stopped(20, 500)]));
        for doubtful in [stopped(19, 500), stopped(20, 501), stopped(20, 499)] {
            assert!(!has_all(&failover, &[&doubtful]));
        }

        let standby = |revision, timeline| {
            let postgres = PostgresReport {
                role: Role::Replica,
                replayed: Some(END.lsn),
                timeline: Some(Timeline(timeline)),
                ..PostgresReport::default()
            };
            report("b", revision, postgres)
        };
        let undone = [("switchover", "b"), ("promote-after-fence", "a")];
        assert!(has_all(&undone, &[&standby(30, 1)]));
        assert!(!has_all(&undone, &[]));
        let mut interrupted = stopped(30, 500);
        interrupted.info.name = "b".into();
        assert!(has_all(&undone, &[&interrupted]));
        assert!(!has_all(&undone, &[&standby(20, 1)]));
        assert!(!has_all(&undone, &[&standby(30, 2)]));
    }

    #[test]
    fn a_copy_is_kept_only_with_a_current_note_and_a_proof() {
        let keeps = |note: &str, has_all_wal, is_lossless| {
            let proof = ForkProof {
                timeline: Timeline(2),
                has_all_wal,
                is_lossless,
                passed: BTreeSet::new(),
            };
            proof.objection("s", SlotNote::parse(note)).is_none()
        };
        assert!(keeps("2 free", true, false) && keeps("2 held", false, true));
        assert!(!keeps("2 free", false, true) && !keeps("2 held", false, false));
        for note in ["1 held", "lost", ""] {
            assert!(!keeps(note, true, true), "{note}");
        }
    }

    #[test]
    fn a_consumer_that_was_seen_beyond_the_fork_was_not_held() {
        let mut consumers = Consumers::default();
        let postgres = PostgresReport {
            timeline: Some(Timeline(2)),
            ..PostgresReport::default()
        };
        let mut report = report("a", 1, postgres);
        // The consumer of `released` reconnects, and then the server stops.
        for positions in [
            &[("held", 90), ("released", 150)][..],
            &[("held", 100), ("released", 50)],
            &[],
        ] {
            report.slot_positions = positions
                .iter()
                .map(|(name, lsn)| (name.to_string(), Lsn(*lsn)))
                .collect();
            consumers.update(&report);
        }
        let keeps = |name, timeline| {
            let proof = ForkProof {
                timeline,
                has_all_wal: false,
                is_lossless: true,
                passed: consumers.beyond(timeline, Lsn(100)),
            };
            proof.objection(name, SlotNote::parse("3 held")).is_none()
        };
        assert!(keeps("held", Timeline(2)) && !keeps("released", Timeline(2)));
        assert!(keeps("released", Timeline(3)));
    }
}
