//! Decides when a standby may use its `restore_command`: only while streaming cannot give it the WAL that it needs. Otherwise a
//! hanging archive would keep it from following a new primary, and from being promoted.

use super::Core;
use super::observation::Observation;
use super::standby_stall::{ARCHIVE_MS, REMOVED_MS};
use crate::postgres::RestoreGate;

impl Core {
    /// Turns a stalled standby to the archive, or back to its stream.
    pub(super) fn watch_archive_need(&mut self, observed: &Observation) {
        let epoch = observed.state.epoch;
        let probe = observed.probe();
        let stall = &self.stall;
        if observed.guard.postmaster.is_none()
            || probe.is_some_and(|probe| probe.is_streaming() || !probe.in_recovery || !probe.restores)
        {
            self.postmaster.needs_archive_in = None;
            return;
        }
        // A standby that accepts no connections yet has begun its recovery at the redo position.
        let has = probe.map_or(self.data.redo, |probe| probe.received.max(probe.replayed));
        let is_removed = observed
            .primary_oldest()
            .is_some_and(|(_, oldest)| has < Some(oldest));
        // The primary's oldest WAL says nothing about a standby that is the source.
        let may_be_removed =
            is_removed || observed.cascade_source().is_some() || observed.state.primacy.is_standby();
        let is_due = may_be_removed && stall.ms(observed.now) >= REMOVED_MS
            || stall.served_ms(observed.now) >= ARCHIVE_MS;
        let is_needed = is_due || self.postmaster.needs_archive_in == Some(epoch);
        self.postmaster.needs_archive_in = is_needed.then_some(epoch);
    }

    /// What the local server may fetch from the archive now.
    pub(super) fn restore_gate(&self, observed: &Observation) -> RestoreGate {
        let is_restored_alone = self.retries.copies() > 0 && observed.restores_alone();
        let is_needed = self.postmaster.needs_archive_in.is_some()
            || observed.follows_archive()
            || is_restored_alone
            || self.copy.needs_archive();
        // With the other cluster's history file, a demoted primary would skip its own WAL after the fork, but keep the pages.
        let replayed = observed.probe().and_then(|probe| probe.replayed);
        let replays_own = !self.reinit.rebuilds
            && self.retries.copies() == 0
            && replayed < observed.state.inherited_wal.map(|end| end.lsn);
        match observed.state.timeline() {
            _ if !is_needed || observed.state.primacy.fencing().is_some() => RestoreGate::Closed,
            Some(timeline) if observed.is_standby_leader() && replays_own => RestoreGate::UpTo(timeline),
            _ if observed.is_standby_leader() => RestoreGate::Open,
            _ if observed.is_holder() => RestoreGate::Closed,
            timeline => timeline.map_or(RestoreGate::Open, RestoreGate::UpTo),
        }
    }
}
