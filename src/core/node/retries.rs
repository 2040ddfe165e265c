//! What earlier attempts have shown, and when an operation may be tried again.

use super::operation::{Kind, Operation};
use crate::backoff::Backoff;
use crate::cluster::{Failure, Moment, WalEnd};
use std::collections::BTreeMap;

/// Pause before a failed operation is repeated, ms.
const RETRY_MS: u64 = 1_000;
/// Pause before a copy that failed (it may not fit on the disk) is tried again. It doubles, because copies are a burden on their source.
const COPY_RETRY: Backoff = Backoff::new(RETRY_MS, 60_000);
/// The pause instead, once so many copies have failed and the last failure is permanent: other sources have been tried by then.
/// `matriarch reinit` ends it.
const PERMANENT_RETRY_MS: u64 = 600_000;
const PERMANENT_AFTER: u32 = 3;
/// Pause before an unavailable data directory is inspected again.
const INSPECT_RETRY: Backoff = Backoff::new(RETRY_MS, 5_000);
/// Pause before work that nothing waits for is repeated, ms.
const BACKGROUND_RETRY_MS: u64 = 10_000;
/// Pause before logical slots are copied again, ms: it takes a restart of the standby.
const COPY_SLOTS_RETRY_MS: u64 = 60_000;

/// The record of earlier attempts.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// Earliest time of the next attempt, by kind of operation.
    at: BTreeMap<Kind, Moment>,
    failed_reads: u32,
    /// Consecutive failures to copy or rewind the data.
    failed_copies: u32,
    copies: usize,
    /// Clones that have failed or completed since this node last streamed, or since an operator asked for one.
    clones: u32,
    /// End of the WAL before the last rewind.
    rewound: Option<WalEnd>,
}

impl Retries {
    /// Whether this may be tried now.
    pub(super) fn may(&self, what: Kind, now: Moment) -> bool {
        self.at.get(&what).is_none_or(|at| now >= *at)
    }

    pub(super) fn postpone(&mut self, what: Kind, until: Moment) {
        self.at.insert(what, until);
    }

    /// Lets the next attempt begin at once.
    pub(super) fn allow(&mut self, what: Kind) {
        self.at.remove(&what);
    }

    /// Records a failure, and postpones the next attempt.
    pub(super) fn failed(&mut self, operation: &Operation, failure: &Failure, now: Moment) {
        let pause_ms = match operation {
            Operation::Clone { .. } | Operation::Rewind { .. } => self.copy_failed(failure),
            Operation::SyncStandbySlots(_)
            | Operation::ArmStandby(_)
            | Operation::MaintainPrimary {
                checkpoint: false, ..
            } => BACKGROUND_RETRY_MS,
            Operation::CopySlots { .. } => COPY_SLOTS_RETRY_MS,
            Operation::ReadEnd { .. } => return self.read_failed(now),
            _ => RETRY_MS,
        };
        if matches!(operation, Operation::Clone { .. }) {
            self.clones = self.clones.saturating_add(1);
        }
        self.postpone(operation.kind(), now.plus(pause_ms));
    }

    /// Returns the pause, ms.
    fn copy_failed(&mut self, failure: &Failure) -> u64 {
        if failure.is_permanent() && self.failed_copies >= PERMANENT_AFTER {
            return PERMANENT_RETRY_MS;
        }
        let pause_ms = COPY_RETRY.pause_ms(self.failed_copies);
        self.failed_copies = self.failed_copies.saturating_add(1);
        pause_ms
    }

    /// Records that the data directory is unavailable.
    pub(super) fn inspection_failed(&mut self, now: Moment) {
        self.postpone(Kind::Inspect, now.plus(INSPECT_RETRY.pause_ms(self.failed_reads)));
        self.failed_reads = self.failed_reads.saturating_add(1);
    }

    /// Records that the end of the WAL was not found.
    pub(super) fn read_failed(&mut self, now: Moment) {
        self.postpone(Kind::ReadEnd, now.plus(RETRY_MS));
        self.failed_reads = self.failed_reads.saturating_add(1);
    }

    pub(super) fn read_succeeded(&mut self) {
        self.failed_reads = 0;
    }

    /// Consecutive failures to inspect the data or to read the end of its WAL.
    pub(super) fn failed_reads(&self) -> u32 {
        self.failed_reads
    }

    /// Records a complete clone. One that follows another is postponed too, because clones that never stream also burden their source.
    pub(super) fn cloned(&mut self, now: Moment) {
        self.failed_copies = 0;
        self.copies += 1;
        if self.clones > 0 {
            self.postpone(Kind::Clone, now.plus(COPY_RETRY.pause_ms(self.clones)));
        }
        self.clones = self.clones.saturating_add(1);
    }

    /// Clones that have completed since this node last streamed from a primary.
    pub(super) fn copies(&self) -> usize {
        self.copies
    }

    /// The source of the next clone. What has failed with one may succeed with the next.
    pub(super) fn next_source<'a, T>(&self, sources: &'a [T]) -> Option<&'a T> {
        sources.get((self.clones as usize).checked_rem(sources.len())?)
    }

    /// Lets the next clone begin at once, with the first source.
    pub(super) fn forget_clones(&mut self) {
        self.clones = 0;
        self.allow(Kind::Clone);
    }

    /// Records that this node streams from the primary.
    pub(super) fn streams(&mut self) {
        self.copies = 0;
        self.forget_clones();
    }

    /// Records the beginning of a rewind of WAL that has this end.
    pub(super) fn rewinding(&mut self, end: Option<WalEnd>) {
        self.rewound = end;
    }

    pub(super) fn forget_rewind(&mut self) {
        self.rewound = None;
    }

    /// Whether the last rewind has left the end of the WAL where it was.
    pub(super) fn has_rewound_in_vain(&self, end: Option<WalEnd>) -> bool {
        end.is_some() && self.rewound == end
    }
}
