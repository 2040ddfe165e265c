//! What this node remembers of its running standby: its stream, the timelines it has seen, and whether its WAL is doubted.

use super::data::DataDirStatus;
use super::observation::Observation;
use crate::cluster::{Epoch, Lsn, Moment, Promotion, Timeline, WalEnd};
use crate::decide::duty::Data;
use crate::postgres::Probe;

/// Time without a stream, although the primary serves, after which a standby's WAL is doubted, ms.
const DOUBT_MS: u64 = 3_000;
/// Time without stream and replay after which a standby may be waiting for removed WAL, ms.
const STILL_MS: u64 = 5_000;

/// The local PostgreSQL as a standby.
#[derive(Debug, Default)]
pub(super) struct Standby {
    /// A standby's postmaster, and the epoch whose primary it has streamed from.
    pub(super) streamed_in: Option<(i32, Epoch)>,
    /// Whether it needs WAL from the archive.
    pub(super) archive: super::restore::ArchiveNeed,
    /// A postmaster, and the newest timeline it was seen on.
    timeline_seen: Option<(i32, Timeline)>,
    /// Since when the standby has not been streaming although its primary serves.
    adrift_since: Option<Moment>,
    /// Replay's position, and since when it has not advanced.
    still: Option<(Lsn, Moment)>,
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

    /// Takes in the newest probe. Returns why the standby can never stream again, if it cannot.
    pub(super) fn look(&mut self, seen: &Observation, data: &mut DataDirStatus) -> Option<String> {
        let (Some(pid), Some(probe)) = (seen.guard.postmaster, seen.probe()) else {
            self.adrift_since = None;
            return None;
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
            return None;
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
            self.adrift_since = None;
            if let Data::Present { end, .. } = &mut data.data {
                *end = None;
            }
            return None;
        }
        let since = *self.adrift_since.get_or_insert(now);
        if matches!(data.data, Data::Present { .. })
            && let Some(why) = self.is_stranded(seen, probe)
        {
            data.data = Data::Broken(why.clone());
            return Some(why);
        }
        let is_replaced = self
            .timeline(Some(pid))
            .is_some_and(|timeline| state.predates_restore(timeline));
        if (is_replaced || now.since(since) > DOUBT_MS)
            && let (Some((_, timeline)), Some(lsn)) = (self.timeline_seen, probe.replayed)
        {
            data.set_end(Some(WalEnd { timeline, lsn }), now);
        }
        None
    }

    /// Why this standby, which does not stream from a healthy primary, waits for ever: the primary has removed WAL that it
    /// needs. A removed segment never comes back, so an outdated report only makes the standby wait longer.
    fn is_stranded(&mut self, seen: &Observation, probe: &Probe) -> Option<String> {
        let replayed = probe.replayed?;
        let since = match self.still {
            Some((at, since)) if at == replayed => since,
            _ => {
                self.still = Some((replayed, seen.now));
                seen.now
            }
        };
        // A standby with delayed replay would seem to need WAL that it already has.
        let delays = seen.effective.recovery.contains_key("recovery_min_apply_delay");
        let is_still = seen.now.since(since) >= STILL_MS;
        if probe.restores || probe.replay_paused || probe.wal_receiver.is_some() || !is_still || delays {
            return None;
        }
        let (holder, oldest) = seen.primary_oldest()?;
        let has = probe.received.unwrap_or_default().max(replayed);
        // It requests the whole segment in which it continues, and `oldest` is the beginning of a segment.
        (has < oldest)
            .then(|| format!("it needs WAL from {has}, but the oldest WAL on {holder} is at {oldest}"))
    }
}
