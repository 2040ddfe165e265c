//! What a node remembers of its server across restarts, to notice what has happened to it in between (`docs/design.md`, section 7).
//!
//! Unlike the ledger, the record is written in the background. It may therefore be behind, but is never ahead.

use super::Core;
use super::action::Action;
use super::observation::Observation;
use crate::cluster::{Incarnation, Moment, Timeline, WalEnd};
use crate::decide::duty::{Data, Duty};
use crate::postgres::{Probe, WalOnDisk};
use serde::{Deserialize, Serialize};

/// The shortest interval between two writes for a position that advances, ms.
const WRITE_EVERY_MS: u64 = 1_000;

/// The server as this node last saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastSeen {
    /// The copy of the data to which the other fields apply.
    pub incarnation: Option<Incarnation>,
    /// Its system identifier.
    pub system_id: Option<u64>,
    /// The furthest position that it has flushed, which may lie inside a record.
    pub flushed: Option<WalEnd>,
    /// Whether it wrote that position as a primary.
    pub was_primary: bool,
    /// The newest timeline of a primary that it was told to follow while it was on an earlier one.
    pub follows: Option<Timeline>,
    /// A primary's [`Probe::start_time`], and the [`Probe::loaded_us`] up to which its settings were verified.
    pub verified: Option<(String, i64)>,
}

impl LastSeen {
    /// The name of its file in the Raft directory.
    pub const FILE: &str = "last-seen.json";

    /// Whether this server has reloaded its settings since they were verified; false without a record of it.
    pub(super) fn predates_reload(&self, probe: &Probe) -> bool {
        self.verified
            .as_ref()
            .is_some_and(|(started, loaded_us)| *started == probe.start_time && probe.loaded_us > *loaded_us)
    }
}

/// The record, and when it was last written.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) seen: LastSeen,
    written: LastSeen,
    written_at: Moment,
}

impl Core {
    /// Takes over what an earlier run of the daemon has recorded; before the first step.
    pub fn recall(&mut self, seen: LastSeen) {
        self.recorder.written = seen.clone();
        self.recorder.seen = seen;
    }

    /// The record, if it is about the present copy.
    fn last_seen(&self) -> Option<&LastSeen> {
        let subject = (self.ledger.incarnation, self.data.system_id());
        Some(&self.recorder.seen).filter(|seen| (seen.incarnation, seen.system_id) == subject)
    }

    /// The furthest position that the present copy is known to have flushed.
    pub(super) fn known_flush(&self) -> Option<WalEnd> {
        self.last_seen()?.flushed
    }

    /// The newest timeline that this copy may have reached by replication. A standby can stop before the ledger has recorded it.
    pub(super) fn reached(&self) -> Option<Timeline> {
        let follows = self
            .last_seen()
            .and_then(|seen| seen.follows)
            .filter(|_| self.data.standby);
        self.ledger
            .reached
            .map(|reached| reached.max(follows.unwrap_or(reached)))
    }

    /// Updates the record from the duty and the newest probe.
    pub(super) fn record_seen(&mut self, observed: &Observation) {
        let subject = (self.ledger.incarnation, self.data.system_id());
        if subject.0.is_none()
            || subject.1.is_none()
            || self.ledger.doing.is_some()
            || self.operations.stops()
        {
            return;
        }
        let is_verified = self.role.is_verified_primary() && !self.settings_check.awaits_record(observed);
        let own = self.postmaster.timeline(observed).max(self.data.timeline);
        let Recorder {
            seen,
            written,
            written_at,
        } = &mut self.recorder;
        if (seen.incarnation, seen.system_id) != subject {
            *seen = LastSeen::default();
            (seen.incarnation, seen.system_id) = subject;
        }
        let agreed = observed.state.primacy.origin().and_then(|(_, timeline)| timeline);
        if matches!(self.duty, Duty::Follow(_)) && own < agreed {
            seen.follows = agreed;
        }
        if let Some(probe) = observed.probe().filter(|probe| probe.system_id == subject.1) {
            let lsn = probe.location.or(probe.received.max(probe.replayed));
            let flushed = probe
                .timeline
                .zip(lsn)
                .map(|(timeline, lsn)| WalEnd { timeline, lsn });
            if flushed > seen.flushed && probe.in_force.fsync {
                seen.flushed = flushed;
                seen.was_primary = !probe.in_recovery;
            }
            let is_known = seen
                .verified
                .as_ref()
                .is_some_and(|(started, _)| *started == probe.start_time);
            if is_verified && (!is_known || seen.predates_reload(probe)) {
                seen.verified = Some((probe.start_time.clone(), probe.loaded_us));
            }
        }
        // A reload or a change of timeline that is not recorded would later count as an external one.
        let is_due = (&seen.verified, seen.follows) != (&written.verified, written.follows)
            || observed.now.since(*written_at) >= WRITE_EVERY_MS;
        if is_due && seen != written {
            written.clone_from(seen);
            *written_at = observed.now;
            self.actions.push(Action::RecordSeen(seen.clone()));
        }
    }

    /// Compares the WAL of the stopped server with the record; `left` was checked for whole records before [`Self::known_flush`].
    pub(super) fn check_known_flush(&mut self, left: WalOnDisk) {
        let is_short = |flushed: &WalEnd| flushed.timeline >= left.end.timeline && flushed.lsn > left.end.lsn;
        let Some(flushed) = self.known_flush().filter(|it| left.is_damaged && is_short(it)) else {
            return;
        };
        self.data.shortfall = Some((left.end, flushed));
    }

    /// Handles a copy that has less WAL than it had flushed. A standby's becomes a new incarnation, of which no acknowledgement is expected,
    /// and fetches the WAL again. A primary's may have pages that are newer than its WAL, so it is given up.
    pub(super) fn handle_shortfall(&mut self, observed: &Observation) {
        let Some((end, flushed)) = self.data.shortfall.take() else {
            return;
        };
        let why = format!(
            "it has lost WAL: the WAL ends at {} on timeline {}, but previously reached {} on timeline {}",
            end.lsn, end.timeline, flushed.lsn, flushed.timeline
        );
        if !self.recorder.seen.was_primary {
            self.actions.warn(format!(
                "this standby does not count toward a failover until it has caught up, because {why}"
            ));
            let copy = self.new_copy(observed);
            self.replication.void_promise();
            self.record(|ledger| {
                ledger.incarnation = Some(copy);
                ledger.found_data = true;
            });
        } else if self.wal_status(observed).is_none() && self.divergence().is_none() {
            self.actions.error(format!(
                "cannot start PostgreSQL on this data directory: {why}. Hint: check whether an old snapshot was restored or the disk is \
                 damaged; see docs/runbook.md#a-member-has-diverged-or-lost-wal"
            ));
            self.data.set_end(None, observed.now);
            self.data.data = Data::Broken(why);
            self.replication.void_promise();
        }
    }
}
