//! The Raft leader's newest answer to this node's reports.

use crate::cluster::{AgedReport, LeaderStatus, LeaseStatus, Moment, Revision};
use std::sync::Arc;

/// The Raft leader's newest answer.
#[derive(Clone, Debug, Default)]
pub struct LeaderAnswer {
    /// When its request was sent. The answer may have been delayed; its information about other members is at least as new as this.
    pub at: Moment,
    /// Wall time of its arrival, seconds since 1970.
    pub at_s: u64,
    /// The leader's newest verdict.
    pub leader_status: Option<LeaderStatus>,
    /// The revision that the leader had applied.
    pub revision: Revision,
    /// The newest report of every member.
    pub digest: Arc<Vec<AgedReport>>,
    /// The address of another live node with this node's name.
    pub duplicate_of: Option<String>,
    /// The primary's epoch, and until when no other node becomes primary without the primary's own notice or a fence.
    pub writer_lease: LeaseStatus,
}

impl LeaderAnswer {
    /// Whether the node loop should process `next` at once.
    fn differs(&self, next: &Self) -> bool {
        let others = || self.digest.iter().zip(next.digest.iter());
        self.revision != next.revision
            || self.duplicate_of != next.duplicate_of
            || self.writer_lease.epoch != next.writer_lease.epoch
            || self.digest.len() != next.digest.len()
            || others().any(|(old, new)| old.report.differs(&new.report))
    }

    /// Replaces the answer by a newer one; returns whether the node loop should process it at once. A delayed answer may
    /// arrive after a newer one, and is ignored then.
    pub fn take_in(&mut self, next: Self) -> bool {
        if next.at < self.at {
            return false;
        }
        let is_news = self.differs(&next);
        *self = next;
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_superseded_leader_response_is_ignored() {
        let answer = |at, revision| LeaderAnswer {
            at: Moment(at),
            revision: Revision(revision),
            ..LeaderAnswer::default()
        };
        let mut known = answer(10, 4);
        assert!(known.take_in(answer(20, 5)));
        assert!(!known.take_in(answer(15, 4)), "it lay for a heartbeat");
        assert_eq!((known.at, known.revision), (Moment(20), Revision(5)));
        assert!(!known.take_in(answer(30, 5)), "only newer");
        assert_eq!(known.at, Moment(30));
    }
}
