//! What this node knows of a primary on another node: since when it serves, and whether it still does while its daemon is
//! silent.
//!
//! A daemon that restarts is silent for a moment while PostgreSQL continues under its guard; fencing it would end every
//! session for nothing. So this node connects to the primary's PostgreSQL, and if that is refused, to its daemon. A machine
//! that is cut off or without power does not answer. One whose processes are dead refuses the connection, which takes a
//! millisecond. Safety does not depend on the result: an answer lets the leader wait for the lease to expire, a refusal
//! lets it begin sooner (`decide/fence.rs`).

use super::observation::Observation;
use crate::cluster::{Endpoint, Epoch, Moment, Origin, Reachability};

/// Age after which the primary's report is late, ms: 1.5 default intervals.
const LATE_MS: u64 = 300;
/// Time for which a result is valid, ms.
const HOLDS_MS: u64 = 400;
/// Time without a primary after which standbys reconnect less often, ms. Most failovers take less, and this change of
/// settings must not delay them.
const ALONE_MS: u64 = 3_000;

/// Time after a promotion in which the waiting clients usually resume, ms.
const RESUME_MS: u64 = 300;

/// Addresses of the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Primary {
    /// Its PostgreSQL.
    pub postgres: Endpoint,
    /// Raft id of its daemon.
    pub id: u64,
}

/// The primary as this node knows it.
#[derive(Debug)]
pub(super) struct PrimaryWatch {
    /// When a primary on another node was last known to serve, or a new epoch was agreed on.
    served_at: Moment,
    /// The current epoch, and when this node learned of it.
    epoch_since: (Epoch, Moment),
    /// Since when a promotion has been in progress.
    unconfirmed_since: Option<Moment>,
    /// When a promotion with synchronous standbys was last seen in progress.
    promoting_at: Option<Moment>,
    /// The last result: the primary, its reachability, and when it was checked.
    found: Option<(Primary, Reachability, Moment)>,
    /// When the primary's newest report will be late, if that matters.
    late_at: Option<Moment>,
    /// Whether a connection attempt has not ended yet.
    reaching: bool,
    /// When the leader last requested a report.
    requested_at: Option<Moment>,
    reachability: Option<(Epoch, Reachability)>,
}

impl PrimaryWatch {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            served_at: now,
            epoch_since: (Epoch(0), Moment(0)),
            unconfirmed_since: None,
            promoting_at: None,
            found: None,
            late_at: None,
            reaching: false,
            requested_at: None,
            reachability: None,
        }
    }

    /// The valid result for the present epoch.
    pub(super) fn reachability(&self) -> Option<(Epoch, Reachability)> {
        self.reachability
    }

    /// Since when this node knows the current epoch.
    pub(super) fn epoch_since(&self) -> Moment {
        self.epoch_since.1
    }

    /// When the primary's newest report will be late, if that matters.
    pub(super) fn late_at(&self) -> Option<Moment> {
        self.late_at
    }

    /// How long the current promotion has been in progress, ms.
    pub(super) fn unconfirmed_ms(&self, now: Moment) -> u64 {
        self.unconfirmed_since.map_or(0, |since| now.since(since))
    }

    /// Whether clients are waiting for a new primary and its first synchronous standby. Work that would compete with them is deferred.
    pub(super) fn is_awaited(&self, now: Moment) -> bool {
        self.promoting_at.is_some_and(|at| now.since(at) < RESUME_MS)
    }

    /// Whether there has been no primary to stream from for a while.
    pub(super) fn is_gone(&self, now: Moment) -> bool {
        now.since(self.served_at) > ALONE_MS
    }

    /// Records that the leader requests a report.
    pub(super) fn report_requested(&mut self, now: Moment) {
        self.requested_at = Some(now);
    }

    fn is_report_requested(&self, now: Moment) -> bool {
        self.requested_at.is_some_and(|at| now.since(at) < HOLDS_MS)
    }

    /// Applies the result of a connection attempt.
    pub(super) fn reached(&mut self, primary: Primary, found: Reachability, now: Moment) {
        self.reaching = false;
        self.found = Some((primary, found, now));
    }

    /// Records what is agreed and reported; returns the primary to connect to, if that is due.
    pub(super) fn update(&mut self, observed: &Observation) -> Option<Primary> {
        let now = observed.now;
        if self.epoch_since.0 != observed.state.epoch {
            self.epoch_since = (observed.state.epoch, now);
            self.served_at = now;
        }
        if observed.primary_endpoint(false).is_some() {
            self.served_at = now;
        }
        if self.unconfirmed_since.is_some() || !observed.state.is_confirmed() {
            let is_promotion = matches!(observed.state.primacy.origin(), Some((Origin::Promotion, _)));
            self.promoting_at = (is_promotion && observed.state.sync.is_on()).then_some(now);
        }
        self.unconfirmed_since = if observed.state.is_confirmed() {
            None
        } else {
            Some(self.unconfirmed_since.unwrap_or(now))
        };
        self.reachability = None;
        self.late_at = None;
        let (primary, epoch, age_ms) = self.fenced_early(observed)?;
        if age_ms < LATE_MS && !self.is_report_requested(now) {
            self.late_at = Some(now.plus(LATE_MS - age_ms));
            return None;
        }
        // A result older than the primary's newest report is stale.
        let holds = |at: Moment| now.since(at) < HOLDS_MS.min(age_ms);
        let known = self.found.as_ref();
        let known = known.filter(|(of, _, at)| *of == primary && holds(*at));
        self.reachability = known.map(|(_, found, _)| (epoch, *found));
        let is_due = |at: Moment| now.since(at) > HOLDS_MS / 2 || self.requested_at > Some(at);
        if self.reaching || known.is_some_and(|(_, _, at)| !is_due(*at)) {
            return None;
        }
        self.reaching = true;
        Some(primary)
    }

    /// The primary, if it would be fenced before its lease expires; with its epoch and the age of its newest report in ms.
    fn fenced_early(&self, observed: &Observation) -> Option<(Primary, Epoch, u64)> {
        let (holder, epoch) = observed.state.primacy.held()?;
        if !observed.state.sync.is_on() || observed.is_holder() || observed.holder.has_ended {
            return None;
        }
        let info = &observed.state.member(holder)?.info;
        let primary = Primary {
            postgres: info.postgres.clone()?,
            id: info.raft_id,
        };
        let is_requested = self.is_report_requested(observed.now);
        // The primary's reports arrive here too, unless this member has no port or the two nodes cannot reach each other. A
        // leader that requests a report may have no report from the primary: then only its own knowledge counts.
        let relayed_ms = match observed.holder_report() {
            Some((_, age_ms, _)) => age_ms,
            None if is_requested => LATE_MS,
            None => return None,
        };
        let age_ms = match observed.holder.silence_ms {
            Some(direct_ms) if !is_requested => direct_ms.min(relayed_ms),
            _ => relayed_ms,
        };
        Some((primary, epoch, age_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leaders_status_request_keeps_the_primary_watch_active_for_a_limited_time() {
        let mut watch = PrimaryWatch::new(Moment(0));
        assert!(!watch.is_report_requested(Moment(1_000)));
        watch.report_requested(Moment(1_000));
        assert!(watch.is_report_requested(Moment(1_000 + HOLDS_MS - 1)));
        assert!(!watch.is_report_requested(Moment(1_000 + HOLDS_MS)));
    }
}
