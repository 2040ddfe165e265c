//! Measures how late this node's real-time threads run, and how often each voter responds late. The cluster chooses the duration of leases
//! from the former, and the Raft leader from the latter.

use matriarch_core::cluster::Moment;
use matriarch_core::decide::lease::ORDINARY_DELAY_MS;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};

/// Period that is taken into account, ms.
const WINDOW_MS: u64 = 10_000;
/// Delays that must occur in that period to count. A single stall (a snapshot of the machine, a migration) says nothing
/// about the next seconds; repeated ones do.
const TIMES: usize = 3;
/// Longest normal delay, ms: timers are exact to a few milliseconds, and what waits for a heartbeat is up to half an
/// interval late.
const USUAL_MS: u64 = 60;

/// Recent delays.
pub struct Lateness {
    min_ms: u64,
    samples: Mutex<VecDeque<(Moment, u64)>>,
    /// By voter, a bit for each of the last 32 reports whose response was late.
    responses: Mutex<BTreeMap<u64, u32>>,
}

impl Lateness {
    /// `real_time`: whether the threads have real-time priority.
    pub fn new(real_time: bool) -> Self {
        Self {
            min_ms: if real_time { 0 } else { ORDINARY_DELAY_MS },
            samples: Mutex::default(),
            responses: Mutex::default(),
        }
    }

    /// Records that something ran `late_ms` after it was due.
    pub fn note(&self, late_ms: u64, now: Moment) {
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        while samples.front().is_some_and(|(at, _)| now.since(*at) > WINDOW_MS) {
            samples.pop_front();
        }
        if late_ms > USUAL_MS {
            samples.push_back((now, late_ms));
        }
    }

    /// Records whether a voter has responded to a report in time.
    pub fn note_response(&self, voter: u64, is_late: bool) {
        let mut responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        match responses.get(&voter).map_or(0, |bits| bits << 1) | u32::from(is_late) {
            0 => responses.remove(&voter),
            bits => responses.insert(voter, bits),
        };
    }

    /// See [`Report::late_responses`](matriarch_core::cluster::Report::late_responses).
    pub fn late_responses(&self) -> BTreeMap<u64, u32> {
        self.responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// The delay to expect, ms: one that was reached three times within ten seconds.
    pub fn ms(&self, now: Moment) -> u64 {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = samples.iter().filter(|(at, _)| now.since(*at) <= WINDOW_MS);
        let mut delays: Vec<u64> = recent.map(|(_, late_ms)| *late_ms).collect();
        delays.sort_unstable_by(|a, b| b.cmp(a));
        delays.get(TIMES - 1).copied().unwrap_or(0).max(self.min_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_counts_after_three_recent_occurrences() {
        let lateness = Lateness::new(true);
        let at = |ms: u64| Moment(100_000 + ms);
        lateness.note(3_000, at(0));
        lateness.note(5, at(200));
        lateness.note(200, at(400));
        assert_eq!(
            lateness.ms(at(400)),
            0,
            "a machine that was moved once is in time again"
        );
        lateness.note(300, at(900));
        assert_eq!(lateness.ms(at(900)), 200);
        assert_eq!(lateness.ms(at(10_001)), 0, "the first is forgotten");
        assert_eq!(Lateness::new(false).ms(at(0)), ORDINARY_DELAY_MS);
    }
}
