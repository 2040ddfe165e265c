//! Measures how fast this standby replays WAL while it has any to replay, for the expected failover time.
//!
//! While replay keeps up, the elapsed time shows only how fast the primary writes. The time in which the startup process runs or waits for
//! a CPU is used then. That omits its reads; if they matter, replay falls behind, and the elapsed time counts.

use crate::cluster::{Lsn, Moment};
use crate::postgres::Probe;

/// Less WAL between two probes costs mostly wakeups, bytes.
const LEAST_STEP: u64 = 1 << 20;
/// There is no rate until replay has worked for so long, ms.
const LEAST_MS: u64 = 200;
/// After so much work, the earlier measurements count half, ms.
const HALF_LIFE_MS: u64 = 40_000;

/// The measurements of this run of the daemon.
#[derive(Debug, Default)]
pub(super) struct ReplayRate {
    last: Option<Sample>,
    /// Whether the previous step was large. A single large one may be a switch to the next segment, which is no work.
    was_large: bool,
    bytes: u64,
    ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Moment,
    received: Lsn,
    replayed: Lsn,
    busy_ms: Option<u64>,
}

impl ReplayRate {
    /// Records the probe that was answered `at`.
    pub(super) fn update(&mut self, probe: Option<&Probe>, at: Moment) {
        if self.last.is_some_and(|last| last.at == at) {
            return;
        }
        let is_free = |probe: &&Probe| probe.is_streaming() && !probe.replay_paused && !probe.replay_conflict;
        let sample = probe.filter(is_free).and_then(|probe| {
            Some(Sample {
                at,
                received: probe.received?,
                replayed: probe.replayed?,
                busy_ms: probe.replay_busy_ms,
            })
        });
        let Some((last, now)) = std::mem::replace(&mut self.last, sample).zip(sample) else {
            return;
        };
        let bytes = last.replayed.behind(now.replayed);
        let is_large = bytes >= LEAST_STEP;
        let is_sustained = std::mem::replace(&mut self.was_large, is_large) && is_large;
        let ms = if bytes > 0 && now.replayed < last.received {
            Some(now.at.since(last.at))
        } else if is_sustained && let (Some(before), Some(after)) = (last.busy_ms, now.busy_ms) {
            after.checked_sub(before)
        } else {
            None
        };
        if let Some(ms) = ms {
            self.bytes += bytes;
            self.ms += ms;
        }
        if self.ms > HALF_LIFE_MS {
            self.bytes /= 2;
            self.ms /= 2;
        }
    }

    /// Bytes per second; `None` until it has been measured.
    pub(super) fn get(&self) -> Option<u64> {
        (self.ms >= LEAST_MS).then(|| (self.bytes * 1_000 / self.ms).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rate in MB/s after probes at intervals of a second: MB received and replayed, and the busy time in ms.
    fn rate(is_blocked: bool, probes: &[(u64, u64, u64)]) -> Option<u64> {
        let mut rate = ReplayRate::default();
        for (second, (received, replayed, busy_ms)) in (1..).zip(probes) {
            let probe = Probe {
                in_recovery: true,
                wal_receiver: Some("streaming".to_owned()),
                received: Some(Lsn(received << 20)),
                replayed: Some(Lsn(replayed << 20)),
                replay_busy_ms: Some(*busy_ms),
                replay_conflict: is_blocked,
                ..Probe::default()
            };
            rate.update(Some(&probe), Moment(second * 1_000));
        }
        rate.get().map(|bytes| bytes >> 20)
    }

    #[test]
    fn only_the_time_in_which_replay_works_is_counted() {
        assert_eq!(
            rate(false, &[(0, 0, 0), (50, 50, 250), (100, 100, 500)]),
            Some(200)
        );
        assert_eq!(
            rate(false, &[(900, 0, 0), (900, 30, 100), (900, 60, 200)]),
            Some(30)
        );
        assert_eq!(rate(true, &[(900, 0, 0), (900, 1, 100), (900, 2, 200)]), None);
        let switches = [(0, 0, 0), (16, 16, 200), (16, 16, 200), (32, 32, 400)];
        assert_eq!(rate(false, &switches), None);
    }
}
