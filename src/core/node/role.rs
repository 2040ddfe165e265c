//! This node's role in an epoch, and what it remembers only while it has that role.
//!
//! An epoch has one postmaster and is used once, so nothing that is known of a primary carries over to the next one.

use super::planned_stop::PlannedStop;
use crate::cluster::{Epoch, Moment};

/// Time after which the end of a killed server counts as stuck in the kernel, ms.
const STUCK_MS: u64 = 5_000;

/// Whether a postmaster on this node is, or is becoming, a primary.
#[derive(Debug)]
pub(super) struct LocalRole(State);

#[derive(Debug)]
enum State {
    /// PostgreSQL is down, is a standby, or was adopted and has no epoch yet.
    NotPrimary {
        /// Whether the WAL left from its last time as primary has been offered to the archive.
        has_archived_remaining: bool,
    },
    /// From the use of an epoch until no process of it is left.
    Primary(PrimaryState),
}

/// The progress of a primary in its epoch.
#[derive(Debug, Default)]
struct PrimaryState {
    epoch: Epoch,
    /// Whether the postmaster was verified to be primary.
    is_verified: bool,
    /// Whether a checkpoint has completed since the promotion.
    is_checkpointed: bool,
    /// Whether the first proof has succeeded, so that clients can be admitted.
    has_barrier: bool,
    planned_stop: PlannedStop,
    /// When the postmaster crashed, or its processes were first killed.
    killed_at: Option<Moment>,
}

impl LocalRole {
    /// The role that begins now: primary of this epoch, or not primary.
    pub(super) fn new(epoch: Option<Epoch>) -> Self {
        Self(match epoch {
            Some(epoch) => State::Primary(PrimaryState {
                epoch,
                ..PrimaryState::default()
            }),
            None => State::NotPrimary {
                has_archived_remaining: false,
            },
        })
    }

    /// The state of the primary, verified or not.
    fn primary(&self) -> Option<&PrimaryState> {
        match &self.0 {
            State::Primary(primary) => Some(primary),
            State::NotPrimary { .. } => None,
        }
    }

    fn primary_mut(&mut self) -> Option<&mut PrimaryState> {
        match &mut self.0 {
            State::Primary(primary) => Some(primary),
            State::NotPrimary { .. } => None,
        }
    }

    /// The state to which the result of an operation in this epoch applies; `None` once that epoch has ended.
    fn in_epoch(&mut self, epoch: Epoch) -> Option<&mut PrimaryState> {
        self.primary_mut().filter(|primary| primary.epoch == epoch)
    }

    /// The epoch of the postmaster that is, or is becoming, a primary.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.primary().map(|primary| primary.epoch)
    }

    /// The same, once it was verified to be primary.
    pub(super) fn verified_epoch(&self) -> Option<Epoch> {
        self.primary()
            .filter(|primary| primary.is_verified)
            .map(|primary| primary.epoch)
    }

    pub(super) fn is_verified_primary(&self) -> bool {
        self.primary().is_some_and(|primary| primary.is_verified)
    }

    pub(super) fn is_checkpointed(&self) -> bool {
        self.primary().is_some_and(|primary| primary.is_checkpointed)
    }

    pub(super) fn has_barrier(&self) -> bool {
        self.primary().is_some_and(|primary| primary.has_barrier)
    }

    /// Records that the postmaster is primary in this epoch.
    pub(super) fn verified(&mut self, epoch: Epoch, is_checkpointed: bool) {
        if let Some(primary) = self.in_epoch(epoch) {
            primary.is_verified = true;
            primary.is_checkpointed = is_checkpointed;
        }
    }

    pub(super) fn checkpointed(&mut self) {
        if let Some(primary) = self.primary_mut() {
            primary.is_checkpointed = true;
        }
    }

    /// Records a proof in this epoch; returns whether it is the first.
    pub(super) fn proved(&mut self, epoch: Epoch) -> bool {
        self.in_epoch(epoch)
            .is_some_and(|primary| !std::mem::replace(&mut primary.has_barrier, true))
    }

    /// Whether this is no primary, and WAL from its last time as one may not have been offered to the archive.
    pub(super) fn may_have_unarchived_wal(&self) -> bool {
        matches!(
            self.0,
            State::NotPrimary {
                has_archived_remaining: false
            }
        )
    }

    pub(super) fn archived_remaining(&mut self) {
        if let State::NotPrimary {
            has_archived_remaining,
        } = &mut self.0
        {
            *has_archived_remaining = true;
        }
    }

    /// The planned stop of a primary.
    pub(super) fn planned_stop(&self) -> Option<&PlannedStop> {
        Some(&self.primary()?.planned_stop)
    }

    pub(super) fn planned_stop_mut(&mut self) -> Option<&mut PlannedStop> {
        Some(&mut self.primary_mut()?.planned_stop)
    }

    /// Whether the planned stop of the primary may begin.
    pub(super) fn may_stop(&self) -> bool {
        self.planned_stop().is_some_and(PlannedStop::may_begin)
    }

    /// Makes the next planned stop write a checkpoint of its own.
    pub(super) fn forget_prepared_stop(&mut self) {
        if let Some(stop) = self.planned_stop_mut() {
            stop.forget_prepared();
        }
    }

    /// Records that a primary has crashed or is being killed.
    pub(super) fn killed(&mut self, now: Moment) {
        if let Some(primary) = self.primary_mut() {
            primary.killed_at.get_or_insert(now);
        }
    }

    /// Whether the epoch does not end although its server was killed: on a disk that does not respond, the server's processes
    /// cannot exit, and the daemon's own operations do not finish.
    pub(super) fn is_end_stuck(&self, now: Moment) -> bool {
        let killed_at = self.primary().and_then(|primary| primary.killed_at);
        killed_at.is_some_and(|at| now.since(at) > STUCK_MS)
    }
}
