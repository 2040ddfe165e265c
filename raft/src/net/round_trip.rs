//! The measured round-trip times to the other members.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The round trip is the shortest of this many samples: a lost packet or a busy peer is not distance.
const SAMPLES: usize = 5;
/// Samples before a round trip is published.
const CERTAIN: usize = 3;
/// The most round trips that one request takes: three until a quorum has confirmed a leader for it, and two for a retransmission.
const PER_REQUEST: u32 = 5;
/// Upper limit of the round trip that deadlines allow for.
const LONGEST: Duration = Duration::from_millis(500);

/// The last samples of each peer, newest first; `None` is a missing response.
type Samples = BTreeMap<u64, VecDeque<Option<Duration>>>;

#[derive(Default)]
pub(crate) struct RoundTrips(Mutex<Samples>);

impl RoundTrips {
    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records one sample for every member; other peers are forgotten.
    pub(crate) fn record(&self, round: &BTreeMap<u64, Option<Duration>>) {
        let mut all = self.samples();
        all.retain(|id, _| round.contains_key(id));
        for (id, sample) in round {
            let samples = all.entry(*id).or_default();
            samples.push_front(*sample);
            samples.truncate(SAMPLES);
        }
    }

    /// The round trip to each peer that has recently responded.
    pub(crate) fn known(&self) -> BTreeMap<u64, Duration> {
        let all = self.samples();
        let certain = all
            .iter()
            .filter(|(_, samples)| samples.iter().flatten().count() >= CERTAIN);
        certain
            .filter_map(|(id, samples)| Some((*id, *samples.iter().flatten().min()?)))
            .collect()
    }

    /// The best estimate for the most distant peer.
    pub(crate) fn longest(&self) -> Duration {
        let all = self.samples();
        // A new peer counts at once, but not the first late response of one that returns.
        let is_usable = |samples: &&VecDeque<Option<Duration>>| {
            !samples.contains(&None) || samples.iter().flatten().count() >= CERTAIN
        };
        let each = all
            .values()
            .filter(is_usable)
            .filter_map(|samples| samples.iter().flatten().min().copied());
        each.max().unwrap_or_default().min(LONGEST)
    }

    /// What is added to a deadline that was chosen for a local network.
    pub(crate) fn allowance(&self) -> Duration {
        PER_REQUEST * self.longest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_ignores_outliers_and_expires() {
        let trips = RoundTrips::default();
        let known = [Some(900), Some(30), Some(400), None, None, None].map(|ms| {
            trips.record(&[(1, ms.map(Duration::from_millis))].into());
            trips.known().get(&1).map(Duration::as_millis)
        });
        assert_eq!(known, [None, None, Some(30), Some(30), Some(30), None]);
    }
}
