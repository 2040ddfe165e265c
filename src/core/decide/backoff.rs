//! Backoff after a failed promotion: the node is passed over for a while, so that another one is promoted. The time
//! is short at first, because this node may be the only one that has all commits, and the cause may be gone soon.

use crate::backoff::Backoff;
use crate::cluster::Moment;

/// The time without promotion after consecutive failures.
const BACKOFF: Backoff = Backoff::new(1_000, 60_000);

/// Whether this node is passed over for promotion, and why.
#[derive(Clone, Debug, Default)]
pub struct PromotionBackoff {
    why: String,
    until: Moment,
    failures: u32,
}

impl PromotionBackoff {
    /// Records a failed promotion.
    pub fn failed(&mut self, why: String, now: Moment) {
        self.until = now.plus(BACKOFF.pause_ms(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.why = why;
    }

    /// Records that the operator's `pre_promote` script refused; no promotion before `until`.
    pub fn declined(&mut self, why: String, until: Moment) {
        self.until = self.until.max(until);
        self.why = why;
    }

    /// Resets the backoff after a successful promotion.
    pub fn succeeded(&mut self) {
        *self = Self::default();
    }

    /// The reason while the backoff lasts.
    pub fn why(&self, now: Moment) -> Option<&str> {
        (now < self.until).then_some(self.why.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_with_each_consecutive_failure_up_to_a_minute() {
        let mut backoff = PromotionBackoff::default();
        let start = Moment(1_000_000);
        assert_eq!(backoff.why(start), None);
        for expected in [1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000] {
            backoff.failed("it broke".to_owned(), start);
            assert_eq!(backoff.why(start.plus(expected - 1)), Some("it broke"));
            assert_eq!(backoff.why(start.plus(expected)), None);
        }
        backoff.succeeded();
        backoff.failed("again".to_owned(), start);
        assert_eq!(backoff.why(start.plus(1_000)), None);
    }
}
