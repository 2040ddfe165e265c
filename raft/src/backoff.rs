//! Exponential backoff.

use std::time::Duration;

/// A delay that doubles with every consecutive failure, from `min` up to `max`.
pub(crate) struct Backoff {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    /// Returns the delay after this many consecutive failures; `min` after the first.
    pub(crate) fn delay(&self, failures: u32) -> Duration {
        let factor = 2u32.saturating_pow(failures.saturating_sub(1));
        self.min.saturating_mul(factor).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum() {
        let backoff = Backoff {
            min: Duration::from_millis(25),
            max: Duration::from_millis(300),
        };
        let delays = [1, 2, 3, 4, 5, u32::MAX].map(|failures| backoff.delay(failures).as_millis());
        assert_eq!(delays, [25, 50, 100, 200, 300, 300]);
    }
}
