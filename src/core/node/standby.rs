//! What this node remembers of its running standby: its stream, the timelines it has seen, and whether its WAL is doubted.

use super::data::DataDirStatus;
use super::observation::Observation;
use super::stall::{DOUBT_MS, Stall};
use crate::cluster::{Epoch, Lsn, Promotion, Timeline, WalEnd};
use crate::decide::duty::Data;

/// The local PostgreSQL as a standby.
#[derive(Debug, Default)]
pub(super) struct Standby {
    /// A standby's postmaster, and the epoch whose primary it has streamed from.
    pub(super) streamed_in: Option<(i32, Epoch)>,
    /// How long it has made no progress.
    pub(super) stall: Stall,
    /// The postmaster and the epoch in which it has turned to the archive, until it streams again.
    pub(super) needs_archive: Option<(Option<i32>, Epoch)>,
    /// A postmaster, and the newest timeline it was seen on.
    timeline_seen: Option<(i32, Timeline)>,
    /// The last position of this node as primary, near which the end of its WAL is looked for.
    pub(super) last_location: Option<Lsn>,
}

impl Standby {
    /// The newest timeline on which this postmaster was seen.
    pub(super) fn timeline(&self, postmaster: Option<i32>) -> Option<Timeline> {
        let (of, timeline) = self.timeline_seen?;
        (Some(of) == postmaster).then_some(timeline)
    }

    /// The epoch whose primary this postmaster has streamed from.
    pub(super) fn streamed_in(&self, postmaster: Option<i32>) -> Option<Epoch> {
        let (of, epoch) = self.streamed_in?;
        (Some(of) == postmaster).then_some(epoch)
    }

    /// Takes in the newest probe.
    pub(super) fn look(&mut self, seen: &Observation, data: &mut DataDirStatus) {
        let (Some(pid), Some(probe)) = (seen.guard.postmaster, seen.probe()) else {
            return;
        };
        if let Some(timeline) = probe.timeline.max(self.timeline(Some(pid))) {
            self.timeline_seen = Some((pid, timeline));
            // The beginning of the timeline proves a promotion, even if the promoted node can no longer report it.
            let known = data.fork.map(|fork| fork.timeline);
            let read = seen.probed.fork.filter(|fork| fork.timeline == timeline);
            if known < Some(timeline) || read.is_some() && known == Some(timeline) {
                data.fork = read;
            }
        }
        if !probe.in_recovery {
            self.last_location = probe.location.or(self.last_location);
            return;
        }
        let (state, now) = (&seen.state, seen.now);
        // A standby that has replayed beyond a fork requests its old timeline again and again, and is shown as streaming during each
        // round trip.
        let is_past =
            |next: &Promotion| Some(next.parent) == probe.timeline && Some(next.switch) < probe.replayed;
        let is_beyond_fork = probe.timeline < state.timeline() && state.timelines.iter().any(is_past);
        let streaming = probe.is_streaming() && !is_beyond_fork;
        let well = seen.primary_endpoint(false).is_some();
        if streaming && well && state.is_confirmed() && probe.timeline == state.timeline() {
            self.streamed_in = Some((pid, state.epoch));
        }
        if streaming || !well {
            if let Data::Present { end, .. } = &mut data.data {
                *end = None;
            }
            return;
        }
        let is_replaced = self
            .timeline(Some(pid))
            .is_some_and(|timeline| state.predates_restore(timeline));
        if (is_replaced || self.stall.served_ms(now) > DOUBT_MS)
            && let (Some((_, timeline)), Some(lsn)) = (self.timeline_seen, probe.replayed)
        {
            data.set_end(Some(WalEnd { timeline, lsn }), now);
        }
    }
}
