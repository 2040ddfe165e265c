//! The schedule of faults, derived from the seed before the run starts.

use crate::chaos::fault::Fault;
use crate::chaos::rng::Rng;

/// The time before the first fault, in milliseconds.
const WARM_UP_MS: u64 = 4_000;

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// When, in milliseconds after the load has started.
    pub at_ms: u64,
    /// The kind of fault.
    pub fault: Fault,
    /// How long until it is undone.
    pub hold_ms: u64,
    /// Selects among the fault's targets and variants.
    pub pick: u64,
}

/// Generates a schedule of this length. Every kind occurs once before any is repeated.
pub fn generate(seed: u64, length_ms: u64, kinds: &[Fault]) -> Vec<Entry> {
    let mut rng = Rng::new(seed);
    let mut entries = Vec::new();
    let mut at_ms = WARM_UP_MS;
    let mut remaining: Vec<Fault> = Vec::new();
    while at_ms < length_ms && !kinds.is_empty() {
        if remaining.is_empty() {
            remaining = kinds.to_vec();
            for i in (1..remaining.len()).rev() {
                let other = rng.below(u64::try_from(i + 1).unwrap());
                remaining.swap(i, usize::try_from(other).unwrap());
            }
        }
        let Some(fault) = remaining.pop() else { break };
        // Short ones end before a lease does, long ones after it.
        let hold_ms = if rng.one_in(4) {
            rng.between(100, 1_500)
        } else {
            rng.between(2_500, 9_000)
        };
        entries.push(Entry {
            at_ms,
            fault,
            hold_ms,
            pick: rng.next_u64(),
        });
        // One in four overlaps the previous one.
        at_ms += if rng.one_in(4) {
            hold_ms / 2
        } else {
            hold_ms + rng.between(500, 7_000)
        };
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_deterministic_and_uses_every_fault_before_repeating_one() {
        let first = generate(7, 900_000, Fault::ALL);
        assert_eq!(first, generate(7, 900_000, Fault::ALL));
        assert_ne!(first, generate(8, 900_000, Fault::ALL));
        let mut remaining: Vec<Fault> = first
            .iter()
            .take(Fault::ALL.len())
            .map(|entry| entry.fault)
            .collect();
        remaining.sort_unstable();
        assert_eq!(remaining, Fault::ALL);
        assert!(generate(7, 900_000, &[]).is_empty());
    }

    #[test]
    fn every_fault_is_found_by_its_name() {
        for fault in Fault::ALL {
            assert_eq!(Fault::from_name(fault.name()), Some(*fault));
        }
        assert_eq!(Fault::from_name("no-such"), None);
    }
}
