//! What this node remembers of one postmaster: its stream, the timelines that it has shown, and whether its WAL is doubted.

use super::data::DataDirStatus;
use super::observation::Observation;
use super::standby_stall::{DOUBT_MS, Stall};
use crate::cluster::{Epoch, Lineage, Promotion, Timeline, WalEnd};
use crate::decide::duty::Data;

/// The postmaster that runs, or ran last. It is replaced as a whole when another one is seen.
#[derive(Debug, Default)]
pub(super) struct Postmaster {
    pid: Option<i32>,
    /// The newest timeline on which it was seen.
    timeline: Option<Timeline>,
    /// The epoch whose primary it has streamed from.
    streamed_in: Option<Epoch>,
    /// The epoch in which it has turned to the archive, until it streams again.
    pub(super) needs_archive_in: Option<Epoch>,
    /// Whether its checkpointer is known to have read a nonempty `synchronous_standby_names`. Commits wait for no standby before that.
    pub(super) is_armed: bool,
    /// The timeline last recorded in its data directory.
    pub(super) marked: Option<Lineage>,
    /// The dynamic configuration last saved beside its data.
    pub(super) saved_config: Option<String>,
}

impl Postmaster {
    /// Starts afresh if another postmaster runs. Without a connection to its guard, the same one may be missing for a moment.
    pub(super) fn identify(&mut self, observed: &Observation) {
        let pid = observed.guard.postmaster;
        if pid.is_some() && pid != self.pid {
            *self = Self {
                pid,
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

    /// Makes [`Self::streamed_in`] wait for a new probe that shows a stream.
    pub(super) fn forget_stream(&mut self) {
        self.streamed_in = None;
    }

    /// Records the newest probe.
    pub(super) fn update(&mut self, observed: &Observation, stall: &Stall, data: &mut DataDirStatus) {
        if observed.guard.postmaster.is_some() {
            data.is_unopened = observed.unopened().is_some();
        }
        let Some(probe) = observed.guard.postmaster.and(observed.wal_probe()) else {
            return;
        };
        // An unopened standby does not show its replay, which follows what it has received.
        let replayed = probe.replayed.or(probe.received);
        self.timeline = self.timeline.max(probe.timeline);
        data.standby = probe.in_recovery;
        self.is_armed &= !probe.in_force.names.is_empty();
        if let Some(timeline) = self.timeline {
            // The beginning of the timeline proves a promotion, even if the promoted node can no longer report it.
            let known = data.fork.map(|fork| fork.timeline);
            let read = observed.probed.fork.filter(|fork| fork.timeline == timeline);
            if known < Some(timeline) || read.is_some() && known == Some(timeline) {
                data.fork = read;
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
        let streaming = probe.is_streaming() && !is_beyond_fork;
        let well = observed.primary_endpoint(false).is_some();
        if streaming && well && state.is_confirmed() && probe.timeline == state.timeline() {
            self.streamed_in = Some(state.epoch);
        }
        if streaming || !well {
            if let Data::Present { end, .. } = &mut data.data {
                *end = None;
            }
            return;
        }
        let is_replaced = self
            .timeline
            .is_some_and(|timeline| state.predates_restore(timeline));
        if (is_replaced || stall.served_ms(now) > DOUBT_MS)
            && let (Some(timeline), Some(lsn)) = (self.timeline, replayed)
        {
            data.set_end(Some(WalEnd { timeline, lsn }), now);
        }
    }
}
