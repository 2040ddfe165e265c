//! When an operation may be tried again.

use super::operation::{Kind, Operation};
use crate::backoff::Backoff;
use crate::cluster::Moment;
use std::collections::BTreeMap;

/// Pause before a failed operation is repeated, ms.
const RETRY_MS: u64 = 1_000;
/// Pause before an unavailable data directory is inspected again.
const INSPECT_RETRY: Backoff = Backoff::new(RETRY_MS, 5_000);
/// Pause before work that nothing waits for is repeated, ms.
const BACKGROUND_RETRY_MS: u64 = 10_000;
/// Pause before logical slots are copied again, ms: it takes a restart of the standby.
const COPY_SLOTS_RETRY_MS: u64 = 60_000;

/// The earliest time of the next attempt, by kind of operation.
#[derive(Debug, Default)]
pub(super) struct Retries {
    at: BTreeMap<Kind, Moment>,
    failed_reads: u32,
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
    pub(super) fn failed(&mut self, operation: &Operation, now: Moment) {
        let pause_ms = match operation {
            Operation::SyncStandbySlots(_)
            | Operation::ArmStandby(_)
            | Operation::MaintainPrimary {
                checkpoint: false, ..
            } => BACKGROUND_RETRY_MS,
            Operation::CopySlots { .. } => COPY_SLOTS_RETRY_MS,
            _ => RETRY_MS,
        };
        self.postpone(operation.kind(), now.plus(pause_ms));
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
}
