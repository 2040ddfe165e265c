//! Decides when a standby may use its `restore_command`: only while streaming cannot give it the WAL that it needs. Otherwise a
//! hanging archive would keep it from following a new primary, and from being promoted.

use super::Core;
use super::observation::Observation;
use crate::cluster::{Epoch, Lsn, Moment};
use crate::postgres::RestoreGate;

/// Time without stream and replay after which a standby turns to the archive, ms: if its source has removed the WAL or may have,
/// and if it does not stream from a serving primary for another reason.
const STALLED_MS: (u64, u64) = (2_000, 15_000);

/// Whether the running standby needs the archive.
#[derive(Debug, Default)]
pub(super) struct ArchiveNeed {
    /// The postmaster and the epoch to which the rest refers.
    of: (Option<i32>, Epoch),
    /// The replay position, and since when it has not advanced.
    stalled: Option<(Option<Lsn>, Moment)>,
    is_needed: bool,
}

impl ArchiveNeed {
    /// Takes in the newest probe. `redo`: where a standby that accepts no connections yet began its recovery.
    pub(super) fn look(&mut self, seen: &Observation, redo: Option<Lsn>) {
        let (of, probe) = ((seen.guard.postmaster, seen.state.epoch), seen.probe());
        if of != self.of
            || of.0.is_none()
            || probe.is_some_and(|probe| probe.is_streaming() || !probe.in_recovery || !probe.restores)
        {
            *self = Self {
                of,
                ..Self::default()
            };
            return;
        }
        let replayed = probe.and_then(|probe| probe.replayed);
        self.stalled.take_if(|(at, _)| *at != replayed);
        let (_, since) = *self.stalled.get_or_insert((replayed, seen.now));
        let has = probe.map_or(redo, |probe| probe.received.max(replayed));
        let is_removed = seen
            .primary_oldest()
            .is_some_and(|(_, oldest)| has < Some(oldest));
        // The primary's oldest WAL says nothing about a standby that is the source.
        let streams_from_standby = seen.source().is_some() || seen.state.primacy.is_standby();
        let limit_ms = if is_removed || streams_from_standby {
            STALLED_MS.0
        } else if seen.primary_endpoint(false).is_some() {
            STALLED_MS.1
        } else {
            return;
        };
        self.is_needed |= seen.now.since(since) >= limit_ms;
    }
}

impl Core {
    /// What the local server may fetch from the archive now.
    pub(super) fn restore_gate(&self, seen: &Observation) -> RestoreGate {
        let is_restored_alone = self.retries.copies > 0 && seen.restores_alone();
        let is_needed = self.standby.archive.is_needed
            || seen.has_no_upstream()
            || is_restored_alone
            || self.restore.is_rewound
            || self.restore.catches_up_in.is_some();
        // With the other cluster's history file, a demoted primary would skip its own WAL after the fork, but keep the pages.
        let replayed = seen.probe().and_then(|probe| probe.replayed);
        let replays_own = !self.requests.rebuilds
            && self.retries.copies == 0
            && replayed < seen.state.inherited_wal.map(|end| end.lsn);
        match seen.state.timeline() {
            _ if !is_needed || seen.state.primacy.fencing().is_some() => RestoreGate::Closed,
            Some(timeline) if seen.elsewhere().is_some() && replays_own => RestoreGate::UpTo(timeline),
            _ if seen.elsewhere().is_some() => RestoreGate::Open,
            _ if seen.is_holder() => RestoreGate::Closed,
            timeline => timeline.map_or(RestoreGate::Open, RestoreGate::UpTo),
        }
    }
}
