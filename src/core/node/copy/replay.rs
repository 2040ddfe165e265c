//! The replay of one postmaster: its stream, the timelines that it has shown, and whether its WAL is doubted.

use super::directory::Directory;
use super::escalation::DOUBT_MS;
use super::standstill::Standstill;
use crate::cluster::{Epoch, Promotion, Timeline, WalEnd};
use crate::node::observation::Observation;

/// The replay of the postmaster that runs, or ran last. It is replaced as a whole when another one is seen.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pid: Option<i32>,
    /// The newest timeline on which it was seen.
    timeline: Option<Timeline>,
    /// The epoch whose primary it has streamed from.
    streamed_in: Option<Epoch>,
    /// The epoch in which it has turned to the archive, until it streams again.
    needs_archive_in: Option<Epoch>,
}

impl Replay {
    /// Starts afresh if another postmaster runs.
    pub(super) fn identify(&mut self, observed: &Observation) {
        if let Some(pid) = observed.postmaster_after(self.pid) {
            *self = Self {
                pid: Some(pid),
                ..Self::default()
            };
        }
    }

    /// The newest timeline on which the running postmaster was seen.
    pub(super) fn timeline(&self, observed: &Observation) -> Option<Timeline> {
        observed.guard.postmaster.and(self.timeline)
    }

    /// The epoch whose primary the running postmaster has streamed from.
    pub(super) fn streamed_in(&self, observed: &Observation) -> Option<Epoch> {
        observed.guard.postmaster.and(self.streamed_in)
    }

    pub(super) fn forget_stream(&mut self) {
        self.streamed_in = None;
    }

    /// Whether it has turned to the archive.
    pub(super) fn needs_archive(&self) -> bool {
        self.needs_archive_in.is_some()
    }

    /// Turns a standby to the archive if that `is_due`, until it streams again or the epoch ends.
    pub(super) fn choose_source(&mut self, is_due: bool, observed: &Observation) {
        let epoch = observed.state.epoch;
        let has_no_use_for_it = observed.guard.postmaster.is_none()
            || observed
                .probe()
                .is_some_and(|probe| probe.is_streaming() || !probe.in_recovery || !probe.restores);
        let is_needed = is_due || self.needs_archive_in == Some(epoch);
        self.needs_archive_in = (is_needed && !has_no_use_for_it).then_some(epoch);
    }

    /// Records the newest probe.
    pub(super) fn update(
        &mut self,
        observed: &Observation,
        standstill: &Standstill,
        directory: &mut Directory,
    ) {
        directory.observe_server(observed);
        let Some(probe) = observed.guard.postmaster.and(observed.wal_probe()) else {
            return;
        };
        // An unopened standby does not show its replay, which follows what it has received.
        let replayed = probe.replayed.or(probe.received);
        self.timeline = self.timeline.max(probe.timeline);
        if let Some(timeline) = self.timeline {
            // The beginning of the timeline proves a promotion, even if the promoted node can no longer report it.
            let known = directory.facts().fork.map(|fork| fork.timeline);
            let read = observed.probed.fork.filter(|fork| fork.timeline == timeline);
            if known < Some(timeline) || (read.is_some() && known == Some(timeline)) {
                directory.set_fork(read);
            }
        }
        if !probe.in_recovery {
            return;
        }
        let state = &observed.state;
        let now = observed.now;
        // A standby that has replayed beyond a fork requests its old timeline again and again, and is shown as streaming during each
        // round trip.
        let is_past = |next: &Promotion| Some(next.parent) == probe.timeline && Some(next.switch) < replayed;
        let is_beyond_fork = probe.timeline < state.timeline() && state.timelines.iter().any(is_past);
        let is_streaming = probe.is_streaming() && !is_beyond_fork;
        let has_primary = observed.primary_endpoint(false).is_some();
        if is_streaming && has_primary && state.is_confirmed() && probe.timeline == state.timeline() {
            self.streamed_in = Some(state.epoch);
        }
        if is_streaming || !has_primary {
            return directory.set_end_current(false);
        }
        let is_replaced = self
            .timeline
            .is_some_and(|timeline| state.predates_restore(timeline));
        if (is_replaced || standstill.served_ms(now) > DOUBT_MS)
            && let (Some(timeline), Some(lsn)) = (self.timeline, replayed)
        {
            directory.set_end(Some(WalEnd { timeline, lsn }), now);
        }
    }
}
