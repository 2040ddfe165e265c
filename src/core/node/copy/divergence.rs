//! This node's part in the comparison of WAL (`decide/wal_check.rs`): it reports where its WAL ends, obeys the recorded status of
//! its copy, and notices a standby that cannot replay the primary's WAL.

use super::directory::{LostWal, Unusable};
use super::escalation::is_held_up;
use super::{DataCopy, Relation, ReportedEnd};
use crate::cluster::{Fork, Lineage, Lsn, Moment, WalEnd, WalStatus};
use crate::decide::duty::{Duty, Process};
use crate::decide::view;
use crate::node::observation::Observation;
use crate::node::operation::Operation;
use crate::node::outputs::Outputs;
use crate::node::situation::Situation;
use crate::postgres::ClusterHistory;

/// A standby is ahead of the primary if this many of the primary's reports, over this time on the primary's clock, show less
/// WAL. A single report may have been delayed.
const AHEAD_REPORTS: u32 = 5;
const AHEAD_MS: u64 = 3_000;
/// Oldest sample of the primary's position that counts, ms.
const SAMPLE_MS: u64 = 1_000;

const DIVERGED: &str = "it has WAL that the primary lacks on the same timeline, so it may hold the only copy of some commits; \
                        it does not follow the primary. Hint: save those rows, then run `matriarch reinit CLUSTER MEMBER`";

/// What this daemon has observed of the local WAL.
#[derive(Debug, Default)]
pub(super) struct WalWatch {
    /// The system identifier in the ledger when the daemon started.
    started_with: Option<u64>,
    /// Whether the last primary on this node ran under this daemon, and nothing has touched its data since.
    saw_primary: bool,
    /// The last position of this node as primary, near which the end of its WAL is looked for.
    last_location: Option<Lsn>,
    /// While this copy is recorded as reconnected: since when, and how much WAL it had at the first probe after that.
    reconnected: Option<(Moment, Option<Lsn>)>,
    ahead: Option<Ahead>,
}

/// Consecutive reports of the primary that show less WAL than this copy has.
#[derive(Clone, Copy, Debug)]
struct Ahead {
    own: Lsn,
    /// When the first and the last were sent, on the primary's clock.
    first: Moment,
    last: Moment,
    reports: u32,
}

impl WalWatch {
    /// Starts with the system identifier in the ledger.
    pub(super) fn new(started_with: Option<u64>) -> Self {
        Self {
            started_with,
            ..Self::default()
        }
    }

    /// Records the position of a primary on this node.
    pub(super) fn note_location(&mut self, observed: &Observation) {
        if let Some(probe) = observed.guard.postmaster.and(observed.probe())
            && !probe.in_recovery
        {
            self.last_location = probe.location.or(self.last_location);
        }
    }

    pub(super) fn last_location(&self) -> Option<Lsn> {
        self.last_location
    }

    pub(super) fn forget_location(&mut self) {
        self.last_location = None;
    }

    /// Records that the data may have changed since a primary last ran on it.
    pub(super) fn forget_primary(&mut self) {
        self.saw_primary = false;
    }

    /// Records the primary's newest report; returns whether `own` is certainly beyond the end of its WAL.
    fn is_ahead(&mut self, own: Option<WalEnd>, observed: &Observation) -> bool {
        let before = self.ahead.take();
        self.ahead = observed.holder_report().and_then(|(primary, _, epoch)| {
            let own = own
                .filter(|own| Some(own.timeline) == observed.state.timeline())?
                .lsn;
            let postgres = primary.report.postgres.as_ref()?;
            let last = primary.report.sent_at;
            let counts = view::runs_as_primary(&primary.report, epoch) && observed.state.is_confirmed();
            if !counts || postgres.probe_age_ms > SAMPLE_MS || postgres.location? >= own {
                return None;
            }
            let before = before.filter(|before| before.own == own && before.last <= last);
            Some(Ahead {
                own,
                first: before.map_or(last, |before| before.first),
                last,
                reports: before.map_or(1, |before| before.reports + u32::from(before.last < last)),
            })
        });
        self.ahead
            .is_some_and(|ahead| ahead.reports >= AHEAD_REPORTS && ahead.last.since(ahead.first) >= AHEAD_MS)
    }
}

impl DataCopy {
    /// Called when the daemon has caught up with the leader. If an epoch was assigned to this node before, the decision rested on
    /// WAL that this daemon has not seen, and an old ledger does not show that the epoch was used. So the leader decides again.
    pub(crate) fn give_up_earlier_epoch(&self, observed: &Observation, out: &mut Outputs) {
        let state = &observed.state;
        let is_same_data = state.system_id.is_some() && self.wal.started_with == state.system_id;
        if let Some((_, epoch)) = state.primacy.last()
            && observed.was_primary()
            && is_same_data
            && state.is_confirmed()
            && observed.site_policy().has_primary
        {
            out.record(|ledger| ledger.used = ledger.used.max(epoch));
        }
    }

    /// Gives up data that this node has found on a timeline of another bootstrap or recovery. If the cluster's history has a timeline of
    /// the same ID, neither the history files nor pg_rewind may show a difference.
    pub(super) fn check_lineage(&mut self, situation: &Situation<'_>) {
        let Situation { observed, ledger, .. } = situation;
        let state = &observed.state;
        let is_unverified =
            ledger.found_data && ledger.reached.is_none() && self.relation != Relation::Following;
        let is_comparable =
            situation.is_caught_up && self.system_id() == state.system_id && !observed.was_primary();
        if let Some(own) = self.facts().lineage
            && state.lineage(own.timeline).is_some_and(|agreed| agreed != own)
            && is_unverified
            && is_comparable
            && situation.wal_status().is_none()
        {
            self.replacement.keep_uncompared();
            self.directory.give_up(if own == Lineage::unknown(own.timeline) {
                Unusable::UnknownLineage(own.timeline)
            } else {
                Unusable::OtherLineage(own.timeline)
            });
        }
    }

    /// Records whether the data is still as this daemon's last primary has left it. `is_restarting`: an operator's restart is in progress.
    pub(crate) fn observe_primary(&mut self, situation: &Situation<'_>, is_restarting: bool) {
        if !situation.is_down() {
            self.wal.saw_primary |= situation.verified_epoch.is_some();
            return;
        }
        let may_be_touched = !situation.policy.may_intervene && !is_restarting;
        if may_be_touched || self.directory.why_unusable().is_some() {
            self.wal.forget_primary();
        }
    }

    /// Whether the last primary on this node ran under this daemon, and nothing has touched its data since.
    pub(crate) fn is_left_by_own_primary(&self) -> bool {
        self.wal.saw_primary
    }

    /// Whether the agreed state is current, and is about the database cluster of this copy.
    pub(super) fn is_comparable(&self, situation: &Situation<'_>) -> bool {
        situation.is_caught_up && self.system_id() == situation.observed.state.system_id
    }

    /// Applies the recorded status of this copy, and compares its replay with the primary's WAL.
    pub(crate) fn compare_wal(
        &mut self,
        situation: &Situation<'_>,
        duty: &Duty,
        out: &mut Outputs,
    ) -> ReportedEnd {
        if !self.is_comparable(situation) {
            return ReportedEnd::Holds;
        }
        let observed = situation.observed;
        let is_down = situation.is_down();
        let status = situation.wal_status();
        let on_disk = self.wal_end(situation);
        let probe = observed.probe().filter(|probe| probe.in_recovery && !is_down);
        let replayed = probe.and_then(|probe| probe.replayed);
        let own = match probe.and_then(|probe| probe.timeline).zip(replayed) {
            Some((timeline, lsn)) => Some(WalEnd { timeline, lsn }),
            None => on_disk,
        };
        let is_reconnected = matches!(status, Some(WalStatus::Reconnected(_)));
        let (since, mut had) = self.wal.reconnected.unwrap_or((observed.now, None));
        if let Some(probe) = probe
            && had.is_none()
            && observed.probed.at > since
        {
            had = probe.received.max(replayed).max(on_disk.map(|end| end.lsn));
        }
        self.wal.reconnected = is_reconnected.then_some((since, had));
        // A copy on a foreign timeline of the same number is replaced like any other.
        let is_ahead = self.wal.is_ahead(own, observed) && !matches!(duty, Duty::Clone(..));
        let has_diverged = match status {
            Some(WalStatus::Lost { reached, .. }) => return self.withdraw_lost(reached, situation, out),
            Some(WalStatus::Diverged(_)) => true,
            // After a restart it would replay the primary's WAL over pages of its own, and notice nothing.
            Some(WalStatus::Reconnected(_)) if is_down => true,
            Some(WalStatus::Reconnected(_)) => {
                is_ahead || (self.is_replay_stuck(observed) && !is_held_up(observed))
            }
            Some(WalStatus::Unchecked(_)) | None => is_ahead,
        };
        if has_diverged && self.relation != Relation::Diverged && !situation.policy.is_adopted {
            self.relation = Relation::Diverged;
            if is_reconnected && is_down {
                out.warn(
                    "PostgreSQL stopped before its WAL was verified against the primary's, so the data directory \
                     is treated as diverged",
                );
            }
            out.error(format!("this data directory has diverged: {DIVERGED}"));
        }
        match self.relation {
            Relation::Diverged => ReportedEnd::Void,
            _ => ReportedEnd::Holds,
        }
    }

    /// Treats data that ends before `reached` like missing data: it is not started, promises nothing, and is replaced once
    /// another member is primary.
    fn withdraw_lost(
        &mut self,
        reached: WalEnd,
        situation: &Situation<'_>,
        out: &mut Outputs,
    ) -> ReportedEnd {
        let lost = match self.wal_end(situation) {
            Some(end) if end < reached && situation.is_idle => LostWal { end, reached },
            _ => return ReportedEnd::Holds,
        };
        out.error(format!(
            "cannot start PostgreSQL on this data directory: {lost}. Hint: check whether an old \
             snapshot was restored or the disk is damaged"
        ));
        self.directory.give_up(Unusable::LostWal(lost));
        ReportedEnd::Void
    }

    /// Leaves a diverged copy as it is. A running server is not stopped: the WAL with which it would recover may have been
    /// overwritten.
    pub(crate) fn keep_diverged(&self, agreed: &Duty) -> Option<Duty> {
        let why = self.divergence()?;
        (agreed.uses_data() || matches!(agreed, Duty::Promise(_))).then_some(Duty::Wait(why))
    }

    /// Leaves a stopped copy as it is until the leader has compared its WAL.
    pub(crate) fn await_wal_check(&self, situation: &Situation<'_>, agreed: &Duty) -> Option<Duty> {
        let is_unchecked = matches!(situation.wal_status(), Some(WalStatus::Unchecked(_)));
        let has_end = situation.is_down() && self.wal_end(situation).is_some();
        let why =
            "not starting PostgreSQL until the Raft leader has checked this member's WAL for divergence";
        // Data from before a major upgrade cannot be compared.
        (is_unchecked && self.is_comparable(situation) && agreed.uses_data() && has_end)
            .then(|| Duty::Wait(why.to_owned()))
    }

    /// Whether it is kept for an operator.
    pub(crate) fn is_diverged(&self) -> bool {
        self.relation == Relation::Diverged && self.system_id().is_some()
    }

    /// Why it is.
    pub(crate) fn divergence(&self) -> Option<String> {
        self.is_diverged().then(|| DIVERGED.to_owned())
    }

    /// The end of the last whole record on disk, if it was read and no WAL was received or written since.
    pub(crate) fn wal_end(&self, situation: &Situation<'_>) -> Option<WalEnd> {
        let observed = situation.observed;
        if self.system_id().is_none() || situation.epoch.is_some() {
            return None;
        }
        match situation.process {
            Process::Down => self.directory.current_end(),
            Process::Ending => None,
            // A primary's own WAL is not trusted while a server runs on it.
            Process::Up(_) if observed.was_primary() && observed.state.is_confirmed() => None,
            Process::Up(_) => {
                let (end, received) = self.facts().last_read?;
                let now = observed
                    .probe()
                    .and_then(|probe| probe.received.max(probe.replayed));
                (now <= received.max(Some(end.lsn))).then_some(end)
            }
        }
    }

    /// Whether this reconnected standby has replayed WAL that it received from the present primary.
    pub(crate) fn continues_replay(&self, observed: &Observation) -> bool {
        let had = self.wal.reconnected.and_then(|(_, had)| had);
        had.is_some() && observed.probe().is_some_and(|probe| probe.replayed > had)
    }

    /// Whether the end of the WAL is about to be known.
    pub(crate) fn is_reading_wal(&self, situation: &Situation<'_>) -> bool {
        if self.directory.needs_inspection() {
            return self.directory.why_unavailable().is_none();
        }
        self.directory.lacks_end() && situation.is_down() && self.failed_reads() == 0
    }

    /// Reads the WAL of a running standby: if it has received more than the stopped primary has, or its replay is stuck.
    pub(super) fn read_received_wal(&self, situation: &Situation<'_>) -> Option<Operation> {
        let observed = situation.observed;
        let probe = observed.probe().filter(|probe| probe.received > probe.replayed)?;
        let primary = observed
            .holder_report()
            .and_then(|(primary, ..)| primary.report.postgres.as_ref()?.wal_end);
        let is_beyond =
            primary.is_some_and(|end| probe.received > Some(end.lsn) && observed.state.is_confirmed());
        let is_due = situation.is_following
            && !observed.is_holder()
            && (is_beyond || self.is_replay_stuck(observed))
            && self.wal_end(situation).is_none();
        is_due.then_some(Operation::ReadEnd {
            near: probe.replayed,
            received: probe.received,
            timeline: self.facts().timeline,
        })
    }

    /// The end of this copy's last whole record, if the cluster's history leaves its timeline there.
    pub(crate) fn end_at_fork(&self, situation: &Situation<'_>) -> Option<WalEnd> {
        let end = self.wal_end(situation)?;
        let forks = cluster_history(situation).forks;
        let is_left = |fork: &Fork| fork.parent == end.timeline && fork.switch == end.lsn;
        forks.iter().any(is_left).then_some(end)
    }
}

/// What tells the WAL that only this copy has from the cluster's.
pub(super) fn cluster_history(situation: &Situation<'_>) -> ClusterHistory {
    let observed = situation.observed;
    if let Some(upstream) = observed.followed_cluster().and(observed.remote()) {
        let first = upstream
            .history
            .first()
            .map_or(upstream.end.timeline, |(timeline, _)| *timeline);
        return ClusterHistory {
            first: Some(first),
            forks: upstream.forks().collect(),
            diverged_at: None,
        };
    }
    // Timelines that a restore has replaced are no part of it.
    let mut next = observed.state.timeline();
    let ancestors = observed.state.timelines.iter().rev().filter(|promotion| {
        let is_ancestor = next == Some(promotion.timeline);
        next = if is_ancestor { Some(promotion.parent) } else { next };
        is_ancestor
    });
    let ancestors: Vec<_> = ancestors.collect();
    let forks = ancestors.into_iter().rev().map(|promotion| Fork {
        timeline: promotion.timeline,
        parent: promotion.parent,
        switch: promotion.switch,
    });
    ClusterHistory {
        first: observed.state.first,
        forks: forks.collect(),
        diverged_at: match situation.wal_status() {
            Some(
                WalStatus::Diverged(Some(end)) | WalStatus::Unchecked(end) | WalStatus::Reconnected(end),
            ) => Some(end.lsn),
            _ => None,
        },
    }
}
