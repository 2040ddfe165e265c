//! Tracks which commits a replication proof covers. One proof runs at a time and covers every commit before it.
//!
//! A proof compares a WAL position of the primary with those of its standbys. WAL is sequential: a standby that has flushed the
//! position has everything that was committed before. A proof may therefore only begin after the answer to the commit was
//! received, which is when [`Proofs::want`] has to be called.

/// Identifies a commit that waits for a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// A proof in progress.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch(u64);

/// What is known about a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// No proof has covered it yet.
    Pending,
    /// It is replicated.
    Proved,
    /// It will never be known, because another server is the primary now.
    Failed,
}

/// The proofs of one primary in one epoch.
#[derive(Debug)]
pub struct Proofs {
    /// The number of the next proof.
    next: u64,
    /// Whether a commit waits for the next proof.
    wanted: bool,
    under_way: bool,
    /// The number of the last successful proof.
    proved: u64,
    abandoned: bool,
}

impl Default for Proofs {
    fn default() -> Self {
        Self {
            next: 1,
            wanted: false,
            under_way: false,
            proved: 0,
            abandoned: false,
        }
    }
}

impl Proofs {
    /// Requests a proof for a commit whose answer has been received.
    pub fn want(&mut self) -> Ticket {
        self.wanted = true;
        Ticket(self.next)
    }

    /// Starts a proof, if one is requested and none is in progress.
    pub fn begin(&mut self) -> Option<Batch> {
        if !self.wanted || self.under_way || self.abandoned {
            return None;
        }
        let batch = Batch(self.next);
        self.next += 1;
        self.wanted = false;
        self.under_way = true;
        Some(batch)
    }

    /// Records that the proof succeeded.
    pub fn proved(&mut self, batch: Batch) {
        self.under_way = false;
        self.proved = self.proved.max(batch.0);
    }

    /// Records that the proof failed. The next one may cover the same commits.
    pub fn failed(&mut self, _batch: Batch) {
        self.under_way = false;
        self.wanted = true;
    }

    /// Ends all proofs, because the primary or the epoch has changed.
    pub fn abandon(&mut self) {
        self.abandoned = true;
    }

    /// What is known about a commit.
    pub fn state(&self, ticket: Ticket) -> Answer {
        if ticket.0 <= self.proved {
            Answer::Proved
        } else if self.abandoned {
            Answer::Failed
        } else {
            Answer::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_covers_only_requests_made_before_it_started() {
        let mut proofs = Proofs::default();
        assert_eq!(proofs.begin(), None);
        let a = proofs.want();
        let b = proofs.want();
        let first = proofs.begin().unwrap();
        let late = proofs.want();
        assert_eq!(proofs.begin(), None, "one at a time");
        proofs.proved(first);
        assert_eq!(
            [a, b, late].map(|t| proofs.state(t)),
            [Answer::Proved, Answer::Proved, Answer::Pending]
        );
        let second = proofs.begin().unwrap();
        proofs.failed(second);
        assert_eq!(proofs.state(late), Answer::Pending);
        let third = proofs.begin().unwrap();
        proofs.proved(third);
        assert_eq!(proofs.state(late), Answer::Proved);
        assert_eq!(proofs.begin(), None);
    }

    #[test]
    fn nothing_is_proved_once_there_is_another_primary() {
        let mut proofs = Proofs::default();
        let early = proofs.want();
        let batch = proofs.begin().unwrap();
        proofs.proved(batch);
        let late = proofs.want();
        proofs.abandon();
        assert_eq!(proofs.begin(), None);
        assert_eq!(
            [early, late].map(|t| proofs.state(t)),
            [Answer::Proved, Answer::Failed]
        );
    }
}
