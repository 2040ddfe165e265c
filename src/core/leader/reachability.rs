//! A leader that does not receive the primary's reports asks the other voters, and transfers leadership to one that
//! does.
//!
//! Two of three nodes may lose their connection while both reach the third, for example by a bad cable or a firewall rule. If
//! these two are the leader and the primary, no lease is renewed, and the primary would be replaced although the third node
//! reaches both. Raft does not help, because its leader has a majority.
//!
//! ```text
//! leader -- HeardOf(primary)? --> voters     every 100 ms, as soon as a report is late
//!        <-- 120 ms old --
//! ```
//!
//! A voter reaches the primary if its newest report stays fresh for longer than one report does: then further reports arrived
//! there, and none here. The last report of a dead primary grows old there too, and the first report of a restarted daemon also
//! reaches the leader within that time. Leadership is transferred once half of the time has passed for which the primary still
//! serves, not for a lost packet, because a new leader restarts every wait from its own election.

use crate::cluster::Moment;
use crate::decide::view::SilentHolder;
use std::collections::{BTreeMap, BTreeSet};

/// Interval between rounds of questions.
const ASK_EVERY_MS: u64 = 100;
/// An answer that takes longer is useless, ms.
pub const ANSWER_MS: u64 = 300;

/// A voter's answer to the leader's question about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterAnswer {
    /// The voter's Raft id.
    pub voter: u64,
    /// When it was asked.
    pub asked_at: Moment,
    /// Age of its newest report from the member, ms.
    pub age_ms: Option<u64>,
    /// When the answer arrived.
    pub at: Moment,
}

/// The voters asked since the primary is missed, and their answers.
#[derive(Debug, Default)]
pub(super) struct ReachabilityCheck {
    asked_at: Moment,
    /// Voters whose answer is missing.
    awaited: BTreeSet<u64>,
    /// Voters that had a fresh report of the primary in every answer so far: time of the first and the last answer.
    reaching: BTreeMap<u64, (Moment, Moment)>,
    /// Largest age of a fresh report, ms.
    max_age_ms: u64,
}

impl ReachabilityCheck {
    /// Applies a voter's answer; one to an earlier question is too late.
    pub(super) fn answered(&mut self, answer: VoterAnswer) {
        let VoterAnswer { voter, at, .. } = answer;
        if answer.asked_at != self.asked_at || !self.awaited.remove(&voter) {
            return;
        }
        if answer.age_ms.is_some_and(|age_ms| age_ms <= self.max_age_ms) {
            self.reaching.entry(voter).or_insert((at, at)).1 = at;
        } else {
            self.reaching.remove(&voter);
        }
    }

    /// The voters to ask now; `voters` could lead.
    pub(super) fn due(&mut self, voters: &[u64], silent_holder: &SilentHolder, now: Moment) -> Vec<u64> {
        let asked_ms = now.since(self.asked_at);
        let is_over = self.awaited.is_empty() && asked_ms >= ASK_EVERY_MS;
        if !is_over && asked_ms < ANSWER_MS {
            return Vec::new();
        }
        // A missing answer proves nothing.
        for silent in std::mem::take(&mut self.awaited) {
            self.reaching.remove(&silent);
        }
        self.reaching.retain(|voter, _| voters.contains(voter));
        self.asked_at = now;
        self.awaited.extend(voters);
        self.max_age_ms = silent_holder.max_report_age_ms;
        voters.to_vec()
    }

    /// The voter that should lead.
    pub(super) fn successor(&self, silent_holder: &SilentHolder) -> Option<u64> {
        if !silent_holder.is_overdue {
            return None;
        }
        self.reaching
            .iter()
            .find(|(_, (first, last))| last.since(*first) > silent_holder.max_report_age_ms)
            .map(|(voter, _)| *voter)
    }
}

#[cfg(test)]
#[path = "reachability_test.rs"]
mod tests;
