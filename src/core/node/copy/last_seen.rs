//! What a node remembers of its server across restarts, to notice what has happened to it in between (`docs/design.md`, section 7).
//!
//! Unlike the ledger, the record is written in the background. It may therefore be behind, but is never ahead.

use super::directory::Unusable;
use super::{DataCopy, ReportedEnd};
use crate::cluster::{Incarnation, Moment, Timeline, WalEnd};
use crate::node::action::Action;
use crate::node::ledger::LedgerRecord;
use crate::node::outputs::Outputs;
use crate::node::situation::Situation;
use crate::postgres::Probe;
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
    pub(crate) fn predates_reload(&self, probe: &Probe) -> bool {
        self.verified
            .as_ref()
            .is_some_and(|(started, loaded_us)| *started == probe.start_time && probe.loaded_us > *loaded_us)
    }

    /// Records a probe of the copy. `has_verified_settings`: it is a primary whose settings were compared with the agreed ones.
    fn update(&mut self, probe: &Probe, has_verified_settings: bool) {
        let lsn = probe.location.or(probe.received.max(probe.replayed));
        let flushed = probe
            .timeline
            .zip(lsn)
            .map(|(timeline, lsn)| WalEnd { timeline, lsn });
        if flushed > self.flushed && probe.in_force.fsync {
            self.flushed = flushed;
            self.was_primary = !probe.in_recovery;
        }
        let is_known = self
            .verified
            .as_ref()
            .is_some_and(|(started, _)| *started == probe.start_time);
        if has_verified_settings && (!is_known || self.predates_reload(probe)) {
            self.verified = Some((probe.start_time.clone(), probe.loaded_us));
        }
    }
}

/// The record, and when it was last written.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    seen: LastSeen,
    written: LastSeen,
    written_at: Moment,
}

impl Recorder {
    fn write_if_due(&mut self, now: Moment, out: &mut Outputs) {
        let Self { seen, written, .. } = self;
        // A reload or a change of timeline that is not recorded would later count as an external one.
        let is_urgent = (&seen.verified, seen.follows) != (&written.verified, written.follows);
        let is_due = is_urgent || now.since(self.written_at) >= WRITE_EVERY_MS;
        if is_due && seen != written {
            written.clone_from(seen);
            out.push(Action::RecordSeen(seen.clone()));
            self.written_at = now;
        }
    }
}

impl DataCopy {
    /// Takes over what an earlier run of the daemon has recorded.
    pub(crate) fn recall(&mut self, seen: LastSeen) {
        self.recorder.written = seen.clone();
        self.recorder.seen = seen;
    }

    /// The record, whichever copy it is about.
    pub(crate) fn last_seen(&self) -> &LastSeen {
        &self.recorder.seen
    }

    /// The record, if it is about this copy.
    fn own_record(&self, ledger: &LedgerRecord) -> Option<&LastSeen> {
        let seen = self.last_seen();
        (seen.incarnation == ledger.incarnation && seen.system_id == self.system_id()).then_some(seen)
    }

    /// The furthest position that this copy is known to have flushed.
    pub(super) fn known_flush(&self, ledger: &LedgerRecord) -> Option<WalEnd> {
        self.own_record(ledger)?.flushed
    }

    /// The newest timeline that this copy may have reached by replication. A standby can stop before the ledger has recorded it.
    pub(crate) fn reached(&self, ledger: &LedgerRecord) -> Option<Timeline> {
        let reached = ledger.reached?;
        match self.own_record(ledger).and_then(|seen| seen.follows) {
            Some(follows) if self.facts().is_standby => Some(reached.max(follows)),
            _ => Some(reached),
        }
    }

    /// Updates the record from the duty and the newest probe. See [`LastSeen::update`].
    pub(crate) fn record_seen(
        &mut self,
        situation: &Situation<'_>,
        has_verified_settings: bool,
        out: &mut Outputs,
    ) {
        let Situation { observed, ledger, .. } = situation;
        let system_id = self.system_id();
        if ledger.incarnation.is_none() || system_id.is_none() || ledger.doing.is_some() {
            return;
        }
        if self.own_record(ledger).is_none() {
            self.recorder.seen = LastSeen {
                incarnation: ledger.incarnation,
                system_id,
                ..LastSeen::default()
            };
        }
        let agreed = observed.state.primacy.origin().and_then(|(_, timeline)| timeline);
        if situation.is_following && self.newest_timeline(observed) < agreed {
            self.recorder.seen.follows = agreed;
        }
        if let Some(probe) = observed.probe().filter(|probe| probe.system_id == system_id) {
            self.recorder.seen.update(probe, has_verified_settings);
        }
        self.recorder.write_if_due(observed.now, out);
    }

    /// Handles a copy that has less WAL than it had flushed. A standby's becomes a new incarnation, of which no acknowledgement is
    /// expected, and fetches the WAL again. A primary's may have pages that are newer than its WAL, so it is given up.
    pub(crate) fn handle_shortfall(&mut self, situation: &Situation<'_>, out: &mut Outputs) -> ReportedEnd {
        if !self.is_comparable(situation) {
            return ReportedEnd::Holds;
        }
        let Some(lost) = self.directory.take_shortfall() else {
            return ReportedEnd::Holds;
        };
        let now = situation.observed.now;
        if !self.last_seen().was_primary {
            out.warn(format!(
                "this standby does not count toward a failover until it has caught up, because {lost}"
            ));
            self.record_as_found(now, out);
            return ReportedEnd::Void;
        }
        if situation.wal_status().is_some() || self.is_diverged() {
            return ReportedEnd::Holds;
        }
        out.error(format!(
            "cannot start PostgreSQL on this data directory: {lost}. Hint: check whether an old snapshot was restored or the disk is \
             damaged; see docs/runbook.md#a-member-has-diverged-or-lost-wal"
        ));
        self.forget_end(now);
        self.directory.give_up(Unusable::LostWal(lost));
        ReportedEnd::Void
    }
}
