//! Measures how long clients could not write before this node served: from when the former primary last served them, until the gate is open
//! here and the virtual IP, if there is one, has a holder.

use matriarch_core::cluster::{AgedReport, Epoch, Facts, Moment, Report, Test, TestProblem};

/// The report of a member that has the virtual IP counts for this long, ms. That of a lost one is older when the next primary serves.
const HOLDER_MS: u64 = 1_000;

/// Records which node serves when. Both ends are measured on this node's clock, so no clocks are compared. The beginning
/// is known to within one report of the former primary, so a gap is never understated by more than `report_interval`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gap {
    /// The newest epoch that was served, when last, and for how many milliseconds its primary had been hanging then.
    served: Option<(Epoch, Moment, u64)>,
    /// The epoch in which this node opened its gate, and the gap before it, ms.
    pub(super) measured: Option<(Epoch, u64)>,
}

impl Gap {
    /// Updates the measurement; returns the gap before the epoch in which this node serves, ms.
    pub(super) fn observe(&mut self, facts: &Facts, now: Moment) -> Option<u64> {
        let mine = facts.lease.epoch;
        if facts.gate_open && facts.has_lease(now) {
            if let Some((before, at, hung_ms)) = self.served
                && before < mine
            {
                if !has_address(facts) {
                    return None;
                }
                self.measured = Some((mine, now.since(at) + hung_ms));
                log_change(facts, mine, now.since(at) + hung_ms);
            }
            self.served = Some((mine, now, hung_ms(&facts.report, 0, facts)));
        } else {
            // The standbys stop testing a primary that is being fenced, although it may still report an open gate.
            let is_fenced = |epoch| {
                self.served
                    .is_some_and(|(known, ..)| known == epoch && epoch < facts.state.epoch)
            };
            self.served = self
                .served
                .max(served_by_others(facts).filter(|(epoch, ..)| !is_fenced(*epoch)));
        }
        let (holder, epoch) = facts.state.primacy.held()?;
        let (measured, gap_ms) = self.measured?;
        (*holder == facts.me && epoch == measured).then_some(gap_ms)
    }
}

/// Writes the whole record of a change of primary to the new primary's log.
fn log_change(facts: &Facts, epoch: Epoch, pause_ms: u64) -> Option<()> {
    let mut event = facts.state.change_of(epoch)?.clone();
    let change = event.change.as_mut()?;
    change.pause_ms = Some(pause_ms);
    if change.is_planned && !change.may_lose_commits {
        tracing::info!("{}", event.describe_change()?);
    } else {
        tracing::warn!("{}", event.describe_change()?);
    }
    Some(())
}

/// Whether the virtual IP is on a running member, or there is none.
fn has_address(facts: &Facts) -> bool {
    let recent = facts.members.iter().filter(|aged| aged.age_ms < HOLDER_MS);
    let mut addresses = recent.filter_map(|aged| aged.report.monitoring.vip).peekable();
    addresses.peek().is_none() || addresses.any(|(_, is_here)| is_here)
}

/// For how long a primary has not passed a self-test without which clients cannot commit, although its gate may be open, at the time of its
/// report.
fn hung_ms(primary: &Report, age_ms: u64, facts: &Facts) -> u64 {
    let lasted_ms = |problem: &TestProblem| problem.failed_ms + problem.unnoticed_ms;
    let blocks = |problem: &&TestProblem| match problem.test {
        Test::Query | Test::DataDisk => !primary.self_tests.still_commits,
        Test::Login => true,
        Test::ClientLink => primary.monitoring.vip.is_some_and(|(_, is_here)| is_here),
        Test::RaftDisk | Test::ReplicationLink | Test::Other => false,
    };
    let own = primary.problems().filter(blocks).map(lasted_ms);
    // Commits wait while none of its synchronous standbys reaches it.
    let cut_off_ms = |standby: &AgedReport| {
        let is_its_link = |it: &&TestProblem| {
            it.test == Test::ReplicationLink && it.peer.as_ref() == Some(primary.member())
        };
        let problem = standby.report.problems().find(is_its_link);
        problem.map_or(0, |problem| {
            (lasted_ms(problem) + standby.age_ms).saturating_sub(age_ms)
        })
    };
    let is_synchronous = |aged: &&AgedReport| {
        facts
            .state
            .sync
            .quorums
            .iter()
            .any(|quorum| quorum.members.contains_key(aged.report.member()))
    };
    let standbys = facts.members.iter().filter(is_synchronous);
    own.chain(standbys.map(cut_off_ms).min()).max().unwrap_or(0)
}

/// The newest epoch that another node reports to serve, and when it did.
fn served_by_others(facts: &Facts) -> Option<(Epoch, Moment, u64)> {
    let others = facts
        .members
        .iter()
        .filter(|aged| *aged.report.member() != facts.me);
    let serving = others.filter_map(|aged| {
        let at = Moment(facts.members_at.0.saturating_sub(aged.age_ms));
        Some((aged.report.gate()?, at, hung_ms(&aged.report, aged.age_ms, facts)))
    });
    serving.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::{NOW, facts};
    use matriarch_core::cluster::{Incarnation, LeaseStatus, Origin, Primacy, Quorum, Timeline};
    use std::sync::Arc;

    /// node1 sees node0 serve epoch 1 until 150 ms before `NOW`, then serves epoch 2 itself.
    fn taken_over(at: Moment) -> Facts {
        let mut facts = facts(1);
        Arc::make_mut(&mut facts.state).primacy = Primacy::Held {
            member: facts.me.clone(),
            epoch: Epoch(2),
            origin: Origin::Promotion,
            timeline: Some(Timeline(2)),
        };
        facts.gate_open = true;
        facts.lease = LeaseStatus {
            epoch: Epoch(2),
            until: at.plus(2_000),
        };
        facts
    }

    #[test]
    fn the_gap_lasts_from_the_last_contact_with_the_old_primary_until_the_gate_opens() {
        let mut gap = Gap::default();
        assert_eq!(gap.observe(&facts(1), NOW), None);
        let opened = NOW.plus(1_000);
        assert_eq!(gap.observe(&taken_over(opened), opened), Some(1_150));
        let later = NOW.plus(9_000);
        assert_eq!(gap.observe(&taken_over(later), later), Some(1_150));
        // Another node is primary: this one has no gap to report.
        assert_eq!(gap.observe(&facts(1), later), None);
    }

    /// The gap if these members had failed a test for 10 s when the last reports arrived.
    fn after_failure(test: Test, members: &[usize], edit: impl Fn(&mut [AgedReport])) -> Option<u64> {
        let mut before = facts(1);
        let problem = TestProblem {
            test,
            peer: Some("node0".into()),
            detail: String::new(),
            for_ms: 10_000,
            failed_ms: 9_000,
            unnoticed_ms: 1_000,
            is_error: false,
        };
        let quorum = Quorum {
            primary: "node0".into(),
            copy: None,
            members: ["node1", "node2"]
                .map(|name| (name.into(), Incarnation::default()))
                .into(),
            count: 1,
        };
        Arc::make_mut(&mut before.state).sync.quorums = vec![quorum];
        let reports = Arc::make_mut(&mut before.members);
        for member in members {
            reports[*member].report.self_tests.problems.push(problem.clone());
        }
        edit(reports);
        let mut gap = Gap::default();
        gap.observe(&before, NOW);
        gap.observe(&taken_over(NOW), NOW)
    }

    #[test]
    fn the_gap_includes_the_time_for_which_clients_could_not_use_the_old_primary() {
        let with_vip =
            |all: &mut [AgedReport]| all[0].report.monitoring.vip = Some(([10, 0, 0, 9].into(), true));
        assert_eq!(after_failure(Test::DataDisk, &[0], |_| ()), Some(10_150));
        assert_eq!(after_failure(Test::Login, &[0], |_| ()), Some(10_150));
        assert_eq!(after_failure(Test::ClientLink, &[0], with_vip), Some(10_150));
        assert_eq!(after_failure(Test::ClientLink, &[0], |_| ()), Some(150));
        assert_eq!(
            after_failure(Test::ReplicationLink, &[1, 2], |_| ()),
            Some(10_150)
        );
        assert_eq!(after_failure(Test::ReplicationLink, &[1], |_| ()), Some(150));
        let has_died = |all: &mut [AgedReport]| all[0].age_ms += 10_000;
        assert_eq!(
            after_failure(Test::ReplicationLink, &[1, 2], has_died),
            Some(10_150),
            "the same time is counted twice"
        );
    }

    #[test]
    fn the_gap_lasts_until_the_virtual_ip_has_left_the_lost_machine() {
        let mut gap = Gap::default();
        gap.observe(&facts(1), NOW);
        let mut observe = |at: Moment, holder: usize| {
            let mut facts = taken_over(at);
            let members = Arc::make_mut(&mut facts.members);
            members[0].age_ms = 2_300;
            for (member, aged) in members.iter_mut().enumerate() {
                aged.report.monitoring.vip = Some(([10, 0, 0, 9].into(), member == holder));
            }
            gap.observe(&facts, at)
        };
        assert_eq!(observe(NOW.plus(2_000), 0), None);
        assert_eq!(observe(NOW.plus(2_500), 2), Some(2_650));
    }

    #[test]
    fn the_gap_is_unknown_if_no_previous_primary_was_seen() {
        let mut gap = Gap::default();
        assert_eq!(gap.observe(&taken_over(NOW), NOW), None);
    }
}
