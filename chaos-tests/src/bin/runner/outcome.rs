//! Classifies the result of a test. Only a recognized delay or outage may be retried: any other failure may be a violated guarantee.

use matriarch_chaos::cluster::{TIMED_OUT, TWO_PRIMARIES};

/// Part of the first line of a panic, of the test or of a daemon whose log it prints.
pub(crate) const PANIC: &str = " panicked at ";
/// The exit code of a test program in which a test has panicked.
const PANICKED: i32 = 101;
/// Errors of a request that got no result, as `unwrap` prints them: an expired timeout, a server that is shutting down or
/// starting, and a closed port.
const NO_RESULT: [&str; 4] = [
    "Elapsed(())",
    "SqlState(E57P01)",
    "SqlState(E57P03)",
    "kind: ConnectionRefused",
];
/// The tests in which a delay violates a guarantee too.
const GUARANTEES: &str = "guarantees/";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    /// It has not failed, but could not run all its checks here.
    Skipped,
    /// It is slow, and no time was left for it.
    NotRun,
    /// A wait has expired or a request got no result, and nothing else has gone wrong.
    Unavailable,
    /// It passed after repeating a failed attempt (`retried!`), or on its second run after it was `Unavailable`.
    Flaky,
    Failed,
}

impl Outcome {
    /// `code` is `None` if the process was killed.
    pub(crate) fn of(id: &str, code: Option<i32>, output: &str) -> Self {
        let is_outage = |panic: &str| {
            let message = panic.lines().nth(1).unwrap_or_default();
            let has_no_result = message.starts_with("called `Result::unwrap()`")
                && NO_RESULT.iter().any(|error| message.contains(error));
            !id.starts_with(GUARANTEES) && (message.starts_with(TIMED_OUT) || has_no_result)
        };
        let has_passed = output.contains("test result: ok. 1 passed");
        let has_retried = retries(output).next().is_some();
        match code {
            Some(0) if has_retried && id.starts_with(GUARANTEES) => Self::Failed,
            Some(0) if has_passed && has_retried => Self::Flaky,
            Some(0) if has_passed && skips(output).next().is_some() => Self::Skipped,
            Some(0) if has_passed => Self::Passed,
            _ if output.contains(TWO_PRIMARIES) => Self::Failed,
            Some(PANICKED) if output.contains(PANIC) && output.split(PANIC).skip(1).all(is_outage) => {
                Self::Unavailable
            }
            _ => Self::Failed,
        }
    }

    pub(crate) fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Unavailable)
    }

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Passed => "ok",
            Self::Skipped => "skipped",
            Self::NotRun => "NOT-RUN",
            Self::Unavailable => "NO ANSWER",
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

/// What the test has reported with `retried!`.
pub(crate) fn retries(output: &str) -> impl Iterator<Item = &str> {
    output
        .lines()
        .filter_map(|line| Some(line.split_once("RETRIED ")?.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_beside_two_primaries_is_not_retried() {
        let output = format!("thread 'a' panicked at a.rs:1:1:\n{TIMED_OUT} 9 s waiting for: a primary\n");
        let outcome = |output: &str| Outcome::of("cluster/a", Some(PANICKED), output);
        assert_eq!(outcome(&output), Outcome::Unavailable);
        assert_eq!(
            outcome(&format!("{TWO_PRIMARIES}: a and b\n{output}")),
            Outcome::Failed
        );
    }

    #[test]
    fn a_test_that_passes_after_a_retry_is_flaky_and_keeps_its_skips() {
        let reported = "test a ... RETRIED no leader\nSKIPPED a: no root\n";
        let passed = format!("{reported}test result: ok. 1 passed");
        assert_eq!(Outcome::of("cluster/a", Some(0), &passed), Outcome::Flaky);
        assert_eq!(retries(&passed).collect::<Vec<_>>(), ["no leader"]);
        assert_eq!(skips(&passed).collect::<Vec<_>>(), ["a: no root"]);
        assert_eq!(Outcome::of("guarantees/a", Some(0), &passed), Outcome::Failed);
        let failed = format!("{reported}thread 'a' panicked at a.rs:1:1:\n3 acknowledged rows lost\n");
        assert_eq!(Outcome::of("cluster/a", Some(101), &failed), Outcome::Failed);
    }

    #[test]
    fn only_an_outage_without_any_other_failure_may_be_retried() {
        let panic = |message: &str| format!("thread 'a' panicked at a.rs:1:1:\n{message}\n");
        let timeout = panic(&format!("{TIMED_OUT} 9 s: a primary"));
        assert_eq!(Outcome::of("guarantees/a", Some(101), &timeout), Outcome::Failed);
        let error = |code| {
            panic(&format!(
                "called `Result::unwrap()` on an `Err` value: SqlState({code})"
            ))
        };
        for (code, output, expected) in [
            (Some(101), error("E57P01"), Outcome::Unavailable),
            (Some(101), error("E42P01"), Outcome::Failed),
            (
                Some(101),
                panic("assertion failed: SqlState(E57P01)"),
                Outcome::Failed,
            ),
            (Some(0), "test result: ok. 1 passed".to_owned(), Outcome::Passed),
            (Some(0), "test result: ok. 0 passed".to_owned(), Outcome::Failed),
            (Some(101), timeout.clone(), Outcome::Unavailable),
            (Some(101), panic("3 acknowledged rows lost"), Outcome::Failed),
            (
                Some(101),
                timeout.clone() + &panic("a daemon has crashed"),
                Outcome::Failed,
            ),
            (Some(101), String::new(), Outcome::Failed),
            (None, timeout, Outcome::Failed),
        ] {
            assert_eq!(
                Outcome::of("cluster/a", code, &output),
                expected,
                "{code:?}: {output}"
            );
        }
    }
}
