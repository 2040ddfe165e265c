//! When a member verifies the checksums of its pages, and when its data counts as damaged (`docs/design.md`, section 10).
//!
//! ```text
//!  intact --a scrub fails, or checksum_failures rises--> suspect --the next scrub fails in the same file--> damaged
//!     ^-------------------- a scrub finds nothing, or the data is replaced ---------------------------------'
//! ```

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The pause after a scrub that did not finish, milliseconds.
const RETRY_MS: u64 = 3_600_000;
/// How many damaged files are named.
const MAX_NAMED: usize = 5;

/// How a scrub has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubOutcome {
    /// All pages were read, and match their checksums.
    Intact,
    /// These files have invalid pages, are missing, or cannot be read.
    Failed(BTreeSet<String>),
    /// It shows nothing about the data, for this reason.
    Interrupted(String),
    /// The same, because the server has failed to make a base backup. A clone would fail too.
    Refused(String),
}

/// What a member remembers about one copy of the data, across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubRecord {
    /// Identifies the copy. A clone changes it, and a rewind does not.
    pub copy: String,
    /// When the interval until the next scrub began, milliseconds since 1970.
    since_ms: u64,
    /// When the last complete scrub ended, milliseconds since 1970.
    pub finished_ms: Option<u64>,
    /// When the last scrub was interrupted, milliseconds since 1970, and why.
    pub interrupted: Option<(u64, String)>,
    /// The files of a first observation of damage; empty if it names none.
    suspect: Option<BTreeSet<String>>,
    /// Damage that was observed twice.
    pub damage: Option<String>,
    /// The oldest transaction from which on the commit log is required.
    pub oldest_xid: Option<u32>,
    /// The damage is of a kind that no later scrub would find again.
    is_lasting: bool,
    /// How many scrubs in a row the server has refused.
    refusals: u8,
    /// The last value of the server's `checksum_failures`.
    failures: u64,
}

impl ScrubRecord {
    /// The record of a new copy, whose first scrub is due `head_start_ms` before a whole interval has passed.
    pub fn new(copy: String, now_ms: u64, head_start_ms: u64) -> Self {
        Self {
            copy,
            since_ms: now_ms.saturating_sub(head_start_ms),
            ..Self::default()
        }
    }

    /// Has the data verified as soon as possible.
    pub fn doubt(&mut self) {
        self.suspect.get_or_insert_default();
    }

    /// Whether an observation of damage awaits its confirmation.
    pub fn is_suspect(&self) -> bool {
        self.suspect.is_some()
    }

    /// Whether the last scrub has failed in a way that a second one must confirm.
    pub fn is_unconfirmed(&self) -> bool {
        (self.is_suspect() && self.interrupted.is_none()) || self.refusals == 1
    }

    /// Why no member could be cloned from this copy.
    pub fn copy_error(&self) -> Option<String> {
        let (_, why) = self.interrupted.as_ref()?;
        (self.refusals > 1).then(|| why.clone())
    }

    /// Applies the loss of a file of the commit log. The server creates it again with zeros, so only a new copy ends that damage.
    pub fn lost(&mut self, file: &str) {
        self.damage = Some(format!(
            "{file} was missing or too short, so committed rows may be invisible"
        ));
        self.is_lasting = true;
    }

    /// Whether a scrub begins without a request. A time in the future counts like one in the past, so that a wrong clock postpones nothing.
    pub fn is_due(&self, now_ms: u64, interval_ms: u64) -> bool {
        let has_passed = |at_ms: u64, ms| at_ms.abs_diff(now_ms) >= ms;
        let may_retry = self
            .interrupted
            .as_ref()
            .is_none_or(|(at_ms, _)| has_passed(*at_ms, RETRY_MS));
        let is_scheduled = interval_ms > 0 && has_passed(self.since_ms, interval_ms);
        may_retry && (self.is_suspect() || self.refusals > 0 || is_scheduled)
    }

    /// Applies the server's count of pages that have failed their checksum. Without a scrub, only a second rise can confirm the first.
    pub fn counted(&mut self, failures: u64, can_scrub: bool) {
        let has_risen = failures > std::mem::replace(&mut self.failures, failures);
        if !has_risen || self.damage.is_some() {
            return;
        }
        if self.is_suspect() && !can_scrub {
            self.suspect = None;
            self.damage = Some("checksum_failures in pg_stat_database has risen twice".to_owned());
        } else {
            self.doubt();
        }
    }

    /// Applies the end of a scrub.
    pub fn scrubbed(&mut self, outcome: ScrubOutcome, now_ms: u64) {
        let files = match outcome {
            ScrubOutcome::Interrupted(why) => {
                self.refusals = 0;
                self.interrupted = Some((now_ms, why));
                return;
            }
            ScrubOutcome::Refused(why) => {
                self.refusals = self.refusals.saturating_add(1);
                self.interrupted = Some((now_ms, why));
                return;
            }
            ScrubOutcome::Intact => None,
            ScrubOutcome::Failed(files) => Some(files),
        };
        (self.interrupted, self.refusals) = (None, 0);
        let before = self.suspect.take();
        match files {
            _ if self.is_lasting => {}
            None => self.damage = None,
            Some(files)
                if self.damage.is_some()
                    || before.is_some_and(|it| it.is_empty() || !it.is_disjoint(&files)) =>
            {
                self.damage = Some(describe(&files));
            }
            Some(files) => {
                self.suspect = Some(files);
                return;
            }
        }
        self.since_ms = now_ms;
        self.finished_ms = Some(now_ms);
    }
}

fn describe(files: &BTreeSet<String>) -> String {
    let named = Vec::from_iter(files.iter().take(MAX_NAMED).map(String::as_str)).join(", ");
    let more = if files.len() > MAX_NAMED {
        " and others"
    } else {
        ""
    };
    if files.is_empty() {
        "pages do not match their checksums".to_owned()
    } else {
        format!("pages are invalid, missing or unreadable in {named}{more}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: u64 = 7 * 86_400_000;

    /// Applies scrubs (`ok`, `cut`, `error`, or the name of a damaged file), counts and `lost`, and returns the state after each.
    fn states(events: &str, can_scrub: bool) -> String {
        let mut record = ScrubRecord::new("a".to_owned(), WEEK, 0);
        let state = |event: &str| {
            match (event, event.parse()) {
                (_, Ok(count)) => record.counted(count, can_scrub),
                ("ok", _) => record.scrubbed(ScrubOutcome::Intact, WEEK),
                ("error", _) => record.scrubbed(ScrubOutcome::Refused("ERROR".to_owned()), WEEK),
                ("lost", _) => record.lost("pg_xact/0000"),
                ("cut", _) => record.scrubbed(ScrubOutcome::Interrupted("promoted".to_owned()), WEEK),
                (file, _) => record.scrubbed(ScrubOutcome::Failed([file.to_owned()].into()), WEEK),
            }
            match (&record.damage, record.is_due(WEEK, WEEK)) {
                (Some(_), _) => "damaged",
                _ if record.copy_error().is_some() => "no-source",
                (None, true) => "due",
                (None, false) => "-",
            }
        };
        Vec::from_iter(events.split(' ').map(state)).join(" ")
    }

    #[test]
    fn damage_counts_when_it_is_observed_twice_and_until_a_scrub_finds_none() {
        for (events, expected) in [
            ("a a cut b ok", "due damaged damaged damaged -"),
            ("a ok a", "due - due"),
            ("a b b", "due due damaged"),
            ("a cut a", "due - damaged"),
            ("lost ok", "damaged damaged"),
            ("error cut error error ok", "- - - no-source -"),
            ("0 1 2 a", "- due due damaged"),
            ("3 ok 3 0 1", "due - - - due"),
        ] {
            assert_eq!(states(events, true), expected, "{events}");
        }
        assert_eq!(states("1 1 0 1 0", false), "due due due damaged damaged");
    }

    #[test]
    fn a_scrub_is_due_after_its_interval_even_if_the_clock_was_wrong() {
        let mut record = ScrubRecord::new("a".to_owned(), 9 * WEEK, 1);
        assert!(!record.is_due(10 * WEEK - 2, WEEK) && record.is_due(10 * WEEK - 1, WEEK));
        assert!(record.is_due(WEEK, WEEK) && !record.is_due(99 * WEEK, 0));
        record.scrubbed(ScrubOutcome::Interrupted("no WAL sender".to_owned()), 10 * WEEK);
        assert!(!record.is_due(10 * WEEK + RETRY_MS - 1, WEEK) && record.is_due(10 * WEEK + RETRY_MS, WEEK));
    }
}
