//! Exponential backoff: the pause before another attempt doubles with each failure, up to a limit.

/// The bounds of a pause that doubles. The caller counts the failures, and knows when to start over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The pause after the first failure, ms.
    pub first_ms: u64,
    /// The longest pause, ms.
    pub max_ms: u64,
}

impl Backoff {
    /// A pause of `first_ms` that doubles up to `max_ms`.
    pub const fn new(first_ms: u64, max_ms: u64) -> Self {
        Self { first_ms, max_ms }
    }

    /// The pause after a failure that so many others have preceded, ms.
    pub fn pause_ms(self, earlier_failures: u32) -> u64 {
        let factor = 2_u64.saturating_pow(earlier_failures);
        self.first_ms.saturating_mul(factor).min(self.max_ms)
    }

    /// The pause that follows one of `previous_ms`, ms; zero starts over.
    pub fn next_ms(self, previous_ms: u64) -> u64 {
        previous_ms.saturating_mul(2).max(self.first_ms).min(self.max_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_the_limit_and_never_overflows() {
        let backoff = Backoff::new(1_000, 5_000);
        let mut previous_ms = 0;
        for (failures, expected_ms) in (0..).zip([1_000, 2_000, 4_000, 5_000, 5_000]) {
            assert_eq!(backoff.pause_ms(failures), expected_ms);
            assert_eq!(backoff.next_ms(previous_ms), expected_ms);
            previous_ms = expected_ms;
        }
        assert_eq!(backoff.pause_ms(u32::MAX), 5_000);
        assert_eq!(backoff.next_ms(u64::MAX), 5_000);
    }
}
