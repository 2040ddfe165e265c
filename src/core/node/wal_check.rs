//! This node's part in the comparison of WAL (`decide/wal_check.rs`): it reports where its WAL ends, obeys the recorded status of
//! its copy, and notices a standby that cannot replay the primary's WAL.

use super::Core;
use super::action::Action;
use super::observation::Observation;
use super::operation::{Kind, Operation, Stop};
use super::standby_stall::STUCK_MS;
use crate::cluster::{Fork, Lineage, Lsn, Moment, WalEnd, WalStatus};
use crate::decide::duty::{Data, Duty, Process};
use crate::decide::view;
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
    pub(super) saw_primary: bool,
    /// The last position of this node as primary, near which the end of its WAL is looked for.
    pub(super) last_location: Option<Lsn>,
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

impl Core {
    /// Called when the daemon has caught up with the leader. If an epoch was assigned to this node before, the decision rested on
    /// WAL that this daemon has not seen, and an old ledger does not show that the epoch was used. So the leader decides again.
    pub(super) fn give_up_earlier_epoch(&mut self, observed: &Observation) {
        let state = &observed.state;
        let is_same_data = state.system_id.is_some() && self.wal.started_with == state.system_id;
        if let Some((_, epoch)) = state.primacy.last()
            && observed.was_primary()
            && is_same_data
            && state.is_confirmed()
            && !state.primacy.is_standby()
        {
            self.record(|ledger| ledger.used = ledger.used.max(epoch));
        }
    }

    /// Gives up data that this node has found on a timeline of another bootstrap or recovery. If the cluster's history has a timeline of the
    /// same ID, neither the history files nor pg_rewind may show a difference.
    pub(super) fn check_lineage(&mut self, observed: &Observation) {
        let state = &observed.state;
        let is_unverified = self.ledger.found_data && self.ledger.reached.is_none() && !self.copy.was_offered;
        let is_comparable =
            self.caught_up && self.data.system_id() == state.system_id && !observed.was_primary();
        if let Some(own) = self.data.lineage
            && state.lineage(own.timeline).is_some_and(|agreed| agreed != own)
            && is_unverified
            && is_comparable
            && self.wal_status(observed).is_none()
        {
            let timeline = own.timeline;
            self.copy.is_kept = true;
            self.data.data = Data::Broken(if own == Lineage::unknown(timeline) {
                format!("its matriarch.json is damaged, so the origin of its timeline {timeline} is unknown")
            } else {
                format!("its timeline {timeline} is from another bootstrap or recovery of this cluster")
            });
        }
    }

    /// Has the data directory record the agreed timeline, which it has reached. Clients that wait for a promotion go first.
    pub(super) fn mark_lineage(&mut self, observed: &Observation) {
        let state = &observed.state;
        if let Some(lineage) = state.timeline().and_then(|timeline| state.lineage(timeline))
            && self.operations.is_idle()
            && !self.primary.is_awaited(observed.now)
            && self.postmaster.marked.replace(lineage) != Some(lineage)
        {
            self.actions.push(Action::MarkLineage(lineage));
        }
    }

    /// Records the recorded status of this copy, and the progress of its replay.
    pub(super) fn watch_wal(&mut self, observed: &Observation) {
        let is_down = self.process(observed) == Process::Down;
        let was_away =
            self.data.unavailable.is_some() || matches!(self.data.data, Data::Absent | Data::Broken(_));
        if self.role.is_verified_primary() && !is_down {
            self.wal.saw_primary = true;
        } else if is_down && (was_away || observed.state.pause.is_on() && self.requests.restart.is_none()) {
            self.wal.saw_primary = false;
        }
        if !self.caught_up || self.data.system_id() != observed.state.system_id {
            return;
        }
        self.handle_shortfall(observed);
        let probe = observed.probe().filter(|probe| probe.in_recovery && !is_down);
        let replayed = probe.and_then(|probe| probe.replayed);
        let own = match probe.and_then(|probe| probe.timeline).zip(replayed) {
            Some((timeline, lsn)) => Some(WalEnd { timeline, lsn }),
            None => self.wal_end(observed),
        };
        let is_reconnected = matches!(self.wal_status(observed), Some(WalStatus::Reconnected(_)));
        let (since, had) = self.wal.reconnected.unwrap_or((observed.now, None));
        let newer = probe.filter(|_| observed.probed.at > since);
        let on_disk = self.wal_end(observed).map(|end| end.lsn);
        let had = had.or(newer.and_then(|probe| probe.received.max(replayed).max(on_disk)));
        self.wal.reconnected = is_reconnected.then_some((since, had));
        // A copy on a foreign timeline of the same number is replaced like any other.
        let is_ahead = self.wal.is_ahead(own, observed) && !matches!(self.duty, Duty::Clone(..));
        let diverged = match self.wal_status(observed) {
            Some(WalStatus::Lost { reached, .. }) => return self.withdraw_lost(reached, observed),
            Some(WalStatus::Diverged(_)) => true,
            // After a restart it would replay the primary's WAL over pages of its own, and notice nothing.
            Some(WalStatus::Reconnected(_)) if is_down => true,
            Some(WalStatus::Reconnected(_)) => is_ahead || self.is_stalled(observed) && !is_held_up(observed),
            Some(WalStatus::Unchecked(_)) | None => is_ahead,
        };
        if diverged && !self.copy.is_diverged && !self.runs_adopted(observed) {
            self.copy.is_diverged = true;
            if is_reconnected && is_down {
                self.actions.warn("PostgreSQL stopped before its WAL was verified against the primary's, so the data directory \
                 is treated as diverged");
            }
            self.actions
                .error(format!("this data directory has diverged: {DIVERGED}"));
        }
        if self.copy.is_diverged {
            self.replication.void_promise();
        }
    }

    /// Treats data that ends before `reached` like missing data: it is not started, promises nothing, and is replaced once
    /// another member is primary.
    fn withdraw_lost(&mut self, reached: WalEnd, observed: &Observation) {
        let lost = self.wal_end(observed).filter(|end| *end < reached);
        if let Some(end) = lost.filter(|_| self.operations.is_idle()) {
            let why = format!(
                "it has lost WAL: the WAL ends at {} on timeline {}, but previously reached {} on \
                 timeline {}",
                end.lsn, end.timeline, reached.lsn, reached.timeline
            );
            self.actions.error(format!(
                "cannot start PostgreSQL on this data directory: {why}. Hint: check whether an old \
                 snapshot was restored or the disk is damaged"
            ));
            self.data.data = Data::Broken(why);
            self.replication.void_promise();
        }
    }

    /// Leaves a diverged copy as it is. A running server is not stopped: the WAL with which it would recover may have been
    /// overwritten.
    pub(super) fn keep_diverged(&self, agreed: &Duty) -> Option<Duty> {
        let why = self.divergence()?;
        (uses_data(agreed) || matches!(agreed, Duty::Promise(_))).then_some(Duty::Wait(why))
    }

    /// Leaves a stopped copy as it is until the leader has compared its WAL.
    pub(super) fn await_wal_check(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let is_unchecked = matches!(self.wal_status(observed), Some(WalStatus::Unchecked(_)));
        // Data from before a major upgrade cannot be compared.
        let is_comparable = self.data.system_id() == observed.state.system_id;
        let is_down = self.process(observed) == Process::Down;
        let why =
            "not starting PostgreSQL until the Raft leader has checked this member's WAL for divergence";
        (is_unchecked && is_comparable && uses_data(agreed) && is_down && self.wal_end(observed).is_some())
            .then(|| Duty::Wait(why.to_owned()))
    }

    /// Why this copy is kept for an operator, if it is.
    pub(super) fn divergence(&self) -> Option<String> {
        (self.copy.is_diverged && self.data.system_id().is_some()).then(|| DIVERGED.to_owned())
    }

    /// The end of the last whole record on disk, if it was read and no WAL was received or written since.
    pub(super) fn wal_end(&self, observed: &Observation) -> Option<WalEnd> {
        let Data::Present { end, .. } = self.data.data else {
            return None;
        };
        match self.process(observed) {
            _ if self.role.epoch().is_some() => None,
            Process::Down => end,
            Process::Ending => None,
            // A primary's own WAL is not trusted while a server runs on it.
            Process::Up(_) if observed.was_primary() && observed.state.is_confirmed() => None,
            Process::Up(_) => {
                let (end, received) = self.data.last_read?;
                let now = observed
                    .probe()
                    .and_then(|probe| probe.received.max(probe.replayed));
                (now <= received.max(Some(end.lsn))).then_some(end)
            }
        }
    }

    /// Whether this reconnected standby has replayed WAL that it received from the present primary.
    pub(super) fn continues_replay(&self, observed: &Observation) -> bool {
        let had = self.wal.reconnected.and_then(|(_, had)| had);
        had.is_some() && observed.probe().is_some_and(|probe| probe.replayed > had)
    }

    /// Whether the end of the WAL is about to be known.
    pub(super) fn is_reading_wal(&self, observed: &Observation) -> bool {
        match self.data.data {
            Data::Unknown => self.data.unavailable.is_none(),
            Data::Present { end: None, .. } => {
                self.process(observed) == Process::Down && self.retries.failed_reads() == 0
            }
            _ => false,
        }
    }

    /// Reads the WAL of a running standby: if it has received more than the stopped primary has, or its replay is stalled.
    pub(super) fn read_received_wal(&self, observed: &Observation) -> Option<Operation> {
        let probe = observed.probe().filter(|probe| probe.received > probe.replayed)?;
        let primary = observed
            .holder_report()
            .and_then(|(primary, ..)| primary.report.postgres.as_ref()?.wal_end);
        let is_beyond =
            primary.is_some_and(|end| probe.received > Some(end.lsn) && observed.state.is_confirmed());
        let is_due = matches!(self.duty, Duty::Follow(_))
            && self.process(observed) != Process::Down
            && !observed.is_holder()
            && (is_beyond || self.is_stalled(observed))
            && self.wal_end(observed).is_none()
            && self.retries.may(Kind::ReadEnd, observed.now);
        is_due.then_some(Operation::ReadEnd {
            near: probe.replayed,
            received: probe.received,
            timeline: self.data.timeline,
        })
    }

    /// Restarts a standby that cannot replay what it has received: PostgreSQL fetches such WAL again only after a restart.
    pub(super) fn fetch_wal_again(&self, observed: &Observation) -> Option<Operation> {
        if self.wal_status(observed).is_some()
            || observed.state.pause.is_on()
            || self.is_still_damaged(observed)
        {
            return None;
        }
        let replayed = observed.probe()?.replayed?;
        let why = if self.cannot_replay(observed) {
            format!("the WAL that it received after {replayed} is damaged and will be fetched again")
        } else if self.awaits_abandoned_record(observed) {
            format!(
                "it waits for the rest of the WAL record at {replayed}, which the primary's timeline lacks"
            )
        } else {
            return None;
        };
        Some(Operation::Stop(Stop::Standby { why: Some(why) }))
    }

    /// The end of this copy's last whole record, if the cluster's history leaves its timeline there.
    pub(super) fn end_at_fork(&self, observed: &Observation) -> Option<WalEnd> {
        let end = self.wal_end(observed)?;
        let forks = self.cluster_history(observed).forks;
        let is_left = |fork: &Fork| fork.parent == end.timeline && fork.switch == end.lsn;
        forks.iter().any(is_left).then_some(end)
    }

    /// Whether it has replayed up to a fork, and is stalled because an incomplete record reaches from there beyond the primary's WAL.
    fn awaits_abandoned_record(&self, observed: &Observation) -> bool {
        let (Some(probe), Some((written, _))) = (observed.probe(), observed.primary_position(observed.now))
        else {
            return false;
        };
        self.is_stalled(observed)
            && probe.received > Some(written)
            && self
                .end_at_fork(observed)
                .is_some_and(|end| Some(end.lsn) == probe.replayed)
    }

    /// What tells the WAL that only this copy has from the cluster's.
    pub(super) fn cluster_history(&self, observed: &Observation) -> ClusterHistory {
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
            diverged_at: match self.wal_status(observed) {
                Some(
                    WalStatus::Diverged(Some(end)) | WalStatus::Unchecked(end) | WalStatus::Reconnected(end),
                ) => Some(end.lsn),
                _ => None,
            },
        }
    }

    /// The recorded status of this copy.
    pub(super) fn wal_status(&self, observed: &Observation) -> Option<WalStatus> {
        let name = &observed.config.name;
        let ledger = &self.ledger;
        // The new incarnation of data that was found may not be registered yet.
        let inherited = observed
            .state
            .wal_checks
            .get(name)
            .filter(|check| ledger.found_data && check.protects_data());
        let own = observed.state.wal_status(name, ledger.incarnation);
        own.or(inherited.map(|check| check.status))
    }

    /// Whether the standby neither streams nor replays what it has received.
    fn is_stalled(&self, observed: &Observation) -> bool {
        let waits = observed
            .probe()
            .is_some_and(|probe| !probe.is_streaming() && probe.received > probe.replayed);
        waits && self.stall.served_ms(observed.now) >= STUCK_MS
    }

    /// Whether it is stalled because the next record is damaged, and not by an incomplete one, a pause, a delay or a query.
    pub(super) fn cannot_replay(&self, observed: &Observation) -> bool {
        let readable = self
            .wal_end(observed)
            .zip(observed.probe().and_then(|probe| probe.replayed));
        self.is_stalled(observed)
            && self.data.is_damaged
            && readable.is_some_and(|(end, replayed)| end.lsn <= replayed)
    }
}

/// Whether this duty runs a standby on the data, or replaces the data.
fn uses_data(duty: &Duty) -> bool {
    matches!(
        duty,
        Duty::Follow(_) | Duty::StandbyWithoutUpstream | Duty::Rewind(..) | Duty::Clone(..)
    )
}

/// Whether replay waits because of a pause, a delay or a query.
pub(super) fn is_held_up(observed: &Observation) -> bool {
    observed.effective.delays_replay()
        || observed
            .probe()
            .is_some_and(|probe| probe.replay_paused || probe.replay_conflict)
}
