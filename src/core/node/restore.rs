//! Decides when a standby may use its `restore_command`: only while streaming cannot give it the WAL that it needs. Otherwise a
//! hanging archive would keep it from following a new primary, and from being promoted.

use super::Core;
use super::observation::Observation;
use super::stall::{ARCHIVE_MS, REMOVED_MS};
use crate::postgres::RestoreGate;

impl Core {
    /// Turns a stalled standby to the archive, or back to its stream.
    pub(super) fn watch_archive_need(&mut self, seen: &Observation) {
        let (epoch, probe, stall) = (seen.state.epoch, seen.probe(), &self.stall);
        if seen.guard.postmaster.is_none()
            || probe.is_some_and(|probe| probe.is_streaming() || !probe.in_recovery || !probe.restores)
        {
            self.postmaster.needs_archive_in = None;
            return;
        }
        // A standby that accepts no connections yet has begun its recovery at the redo position.
        let has = probe.map_or(self.data.redo, |probe| probe.received.max(probe.replayed));
        let is_removed = seen
            .primary_oldest()
            .is_some_and(|(_, oldest)| has < Some(oldest));
        // The primary's oldest WAL says nothing about a standby that is the source.
        let may_be_removed = is_removed || seen.cascade_source().is_some() || seen.state.primacy.is_standby();
        let is_due =
            may_be_removed && stall.ms(seen.now) >= REMOVED_MS || stall.served_ms(seen.now) >= ARCHIVE_MS;
        let is_needed = is_due || self.postmaster.needs_archive_in == Some(epoch);
        self.postmaster.needs_archive_in = is_needed.then_some(epoch);
    }

    /// What the local server may fetch from the archive now.
    pub(super) fn restore_gate(&self, seen: &Observation) -> RestoreGate {
        let is_restored_alone = self.retries.copies > 0 && seen.restores_alone();
        let is_needed = self.postmaster.needs_archive_in.is_some()
            || seen.follows_archive()
            || is_restored_alone
            || self.copy.needs_archive();
        // With the other cluster's history file, a demoted primary would skip its own WAL after the fork, but keep the pages.
        let replayed = seen.probe().and_then(|probe| probe.replayed);
        let replays_own = !self.reinit.rebuilds
            && self.retries.copies == 0
            && replayed < seen.state.inherited_wal.map(|end| end.lsn);
        match seen.state.timeline() {
            _ if !is_needed || seen.state.primacy.fencing().is_some() => RestoreGate::Closed,
            Some(timeline) if seen.is_standby_leader() && replays_own => RestoreGate::UpTo(timeline),
            _ if seen.is_standby_leader() => RestoreGate::Open,
            _ if seen.is_holder() => RestoreGate::Closed,
            timeline => timeline.map_or(RestoreGate::Open, RestoreGate::UpTo),
        }
    }
}
