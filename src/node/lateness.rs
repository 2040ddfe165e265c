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
    /// By voter.
    responses: Mutex<BTreeMap<u64, Responses>>,
}

#[derive(Default)]
struct Responses {
    /// A bit for each of the last 32 reports whose response was late.
    late: u32,
    has_been_timely: bool,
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

    /// Records whether a voter has responded to a report in time. The first timely response erases the earlier ones: when daemons start
    /// together, these only show which was ready first.
    pub fn note_response(&self, voter: u64, is_late: bool) {
        let mut responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        let of_voter = responses.entry(voter).or_default();
        of_voter.late = of_voter.late << 1 | u32::from(is_late);
        if !is_late && !std::mem::replace(&mut of_voter.has_been_timely, true) {
            of_voter.late = 0;
        }
    }

    /// See [`Report::late_responses`](matriarch_core::cluster::Report::late_responses).
    pub fn late_responses(&self) -> BTreeMap<u64, u32> {
        let responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        let late = responses.iter().map(|(voter, of_voter)| (*voter, of_voter.late));
        late.filter(|(_, bits)| *bits != 0).collect()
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
    fn a_voter_is_not_blamed_for_the_time_before_it_was_ready() {
        let lateness = Lateness::new(true);
        let note = |responses: &[bool]| {
            for is_late in responses {
                lateness.note_response(7, *is_late);
            }
            lateness.late_responses().get(&7).copied()
        };
        assert_eq!(note(&[true, true, true]), Some(0b111));
        assert_eq!(note(&[false]), None);
        assert_eq!(note(&[true, true, false]), Some(0b110));
    }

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
