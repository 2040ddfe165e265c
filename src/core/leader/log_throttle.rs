//! Chooses which verdicts are logged: the rules are evaluated many times a second, and two verdicts may alternate
//! while reports arrive.

use crate::cluster::Moment;
use std::collections::VecDeque;

/// A line is not repeated within this time.
const MEMORY_MS: u64 = 2_000;

/// A line that needs an operator's attention is repeated at this interval.
const REMINDER_MS: u64 = 60_000;

/// The lines logged recently.
#[derive(Debug, Default)]
pub(super) struct LogThrottle {
    reminded: Moment,
    current: String,
    lately: VecDeque<(Moment, String)>,
}

impl LogThrottle {
    /// Like `should_log`, but the line is repeated every minute because an operator may have to act.
    pub(super) fn should_remind(&mut self, line: &str, now: Moment) -> bool {
        let due = self.should_log(line, now) || now.since(self.reminded) >= REMINDER_MS;
        if due {
            self.reminded = now;
        }
        due
    }

    /// Whether to log this line, which describes the current state.
    pub(super) fn should_log(&mut self, line: &str, now: Moment) -> bool {
        if line == self.current {
            return false;
        }
        line.clone_into(&mut self.current);
        while self
            .lately
            .front()
            .is_some_and(|(at, _)| now.since(*at) > MEMORY_MS)
        {
            self.lately.pop_front();
        }
        if self.lately.iter().any(|(_, logged)| logged == line) {
            return false;
        }
        self.lately.push_back((now, line.to_owned()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_messages_are_logged_once_and_alternating_ones_are_throttled() {
        let mut throttle = LogThrottle::default();
        let mut lines = |entries: &[(&str, u64)]| -> Vec<bool> {
            let each = entries
                .iter()
                .map(|(line, at)| throttle.should_log(line, Moment(*at)));
            each.collect()
        };
        let turns = [
            ("a", 0),
            ("a", 9_000),
            ("b", 9_010),
            ("a", 9_020),
            ("b", 9_030),
            ("c", 9_040),
        ];
        assert_eq!(lines(&turns), [true, false, true, true, false, true]);
        assert_eq!(
            lines(&[("b", 11_100), ("a", 11_110), ("b", 11_120)]),
            [true, true, false]
        );
        let mut throttle = LogThrottle::default();
        let due = [1_000, 60_999, 61_000, 61_050].map(|at| throttle.should_remind("a", Moment(at)));
        assert_eq!(due, [true, false, true, false], "a person is reminded");
    }
}
