//! Classifies the result of a test. Only a recognized timeout may be retried: any other failure may be a violated guarantee.

use matriarch_chaos::cluster::TIMED_OUT;

/// Part of the first line of a panic, of the test or of a daemon whose log it prints.
pub(crate) const PANIC: &str = " panicked at ";
/// The exit code of a test program in which a test has panicked.
const PANICKED: i32 = 101;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    /// It has not failed, but could not run all its checks here.
    Skipped,
    /// A wait for an event has expired, and nothing else has gone wrong.
    TimedOut,
    /// It has timed out, and passed on its second run.
    Flaky,
    Failed,
}

impl Outcome {
    /// `code` is `None` if the process was killed.
    pub(crate) fn of(code: Option<i32>, output: &str) -> Self {
        let is_timeout = |panic: &str| {
            panic
                .lines()
                .nth(1)
                .is_some_and(|message| message.starts_with(TIMED_OUT))
        };
        let has_passed = output.contains("test result: ok. 1 passed");
        match code {
            Some(0) if has_passed && skips(output).next().is_some() => Self::Skipped,
            Some(0) if has_passed => Self::Passed,
            Some(PANICKED) if output.contains(PANIC) && output.split(PANIC).skip(1).all(is_timeout) => {
                Self::TimedOut
            }
            _ => Self::Failed,
        }
    }

    pub(crate) fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::TimedOut)
    }

    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Passed => "ok",
            Self::Skipped => "skipped",
            Self::TimedOut => "TIMED OUT",
            Self::Flaky => "FLAKY",
            Self::Failed => "FAILED",
        }
    }
}

/// What the test has reported with `skipped!`.
pub(crate) fn skips(output: &str) -> impl Iterator<Item = &str> {
    output
        .lines()
        .filter_map(|line| Some(line.split_once("SKIPPED ")?.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timeout_without_any_other_failure_may_be_retried() {
        let panic = |message: &str| format!("thread 'a' panicked at a.rs:1:1:\n{message}\n");
        let timeout = panic(&format!("{TIMED_OUT} 9 s: a primary"));
        for (code, output, expected) in [
            (Some(0), "test result: ok. 1 passed".to_owned(), Outcome::Passed),
            (Some(0), "test result: ok. 0 passed".to_owned(), Outcome::Failed),
            (Some(101), timeout.clone(), Outcome::TimedOut),
            (Some(101), panic("3 acknowledged rows lost"), Outcome::Failed),
            (
                Some(101),
                timeout.clone() + &panic("a daemon has crashed"),
                Outcome::Failed,
            ),
            (Some(101), String::new(), Outcome::Failed),
            (None, timeout, Outcome::Failed),
        ] {
            assert_eq!(Outcome::of(code, &output), expected, "{code:?}: {output}");
        }
    }
}
