//! Measures how long the cluster had no primary before this node served: from the former primary's last sign of life to
//! the opening of the gate here.

use matriarch_core::cluster::{Epoch, Facts, Moment, Report, Test, TestProblem};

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
                self.measured = Some((mine, now.since(at) + hung_ms));
                log_change(facts, mine, now.since(at) + hung_ms);
            }
            self.served = Some((mine, now, hung_ms(&facts.report)));
        } else {
            self.served = self.served.max(served_by_others(facts));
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

/// For how long a primary has been unable to commit, although its gate may be open.
fn hung_ms(report: &Report) -> u64 {
    let still_commits = report.self_tests.still_commits;
    let blocks =
        |problem: &&TestProblem| matches!(problem.test, Test::Query | Test::DataDisk) && !still_commits;
    report
        .problems()
        .filter(blocks)
        .map(|problem| problem.failed_ms)
        .max()
        .unwrap_or(0)
}

/// The newest epoch that another node reports to serve, and when it did.
fn served_by_others(facts: &Facts) -> Option<(Epoch, Moment, u64)> {
    let others = facts
        .members
        .iter()
        .filter(|aged| *aged.report.member() != facts.me);
    let serving = others.filter_map(|aged| {
        let at = Moment(facts.members_at.0.saturating_sub(aged.age_ms));
        Some((aged.report.gate()?, at, hung_ms(&aged.report)))
    });
    serving.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::{NOW, facts};
    use matriarch_core::cluster::{LeaseStatus, Origin, Primacy, Timeline};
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

    #[test]
    fn the_gap_includes_the_time_for_which_the_old_primary_hung() {
        let mut hanging = facts(1);
        let problem = TestProblem {
            test: Test::DataDisk,
            peer: None,
            detail: String::new(),
            for_ms: 10_000,
            failed_ms: 10_000,
            is_error: false,
        };
        let members = Arc::make_mut(&mut hanging.members);
        members[0].report.self_tests.problems.push(problem);
        let mut gap = Gap::default();
        gap.observe(&hanging, NOW);
        assert_eq!(gap.observe(&taken_over(NOW), NOW), Some(10_150));
    }

    #[test]
    fn the_gap_is_unknown_if_no_previous_primary_was_seen() {
        let mut gap = Gap::default();
        assert_eq!(gap.observe(&taken_over(NOW), NOW), None);
    }
}
