//! The operations that are in progress, one in each slot.

use super::action::Action;
use super::operation::{Operation, Slot};
use super::outputs::Outputs;
use crate::cluster::Moment;

/// The running operations, and when each began.
#[derive(Debug, Default)]
pub(super) struct RunningOperations(Vec<(Operation, Moment)>);

impl RunningOperations {
    /// Begins an operation, in place of the one in its slot.
    pub(super) fn begin(&mut self, operation: Operation, now: Moment, out: &mut Outputs) {
        out.push(Action::Begin(operation.clone()));
        self.take(operation.slot());
        self.0.push((operation, now));
    }

    /// Empties a slot whose operation has ended.
    pub(super) fn take(&mut self, slot: Slot) -> Option<Operation> {
        let index = self.0.iter().position(|(running, _)| running.slot() == slot)?;
        Some(self.0.remove(index).0)
    }

    pub(super) fn abort(&mut self, slot: Slot, out: &mut Outputs) {
        if self.take(slot).is_some() {
            out.push(Action::Abort(slot));
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Operation> {
        self.0.iter().map(|(running, _)| running)
    }

    pub(super) fn at(&self, slot: Slot) -> Option<&Operation> {
        self.all().find(|running| running.slot() == slot)
    }

    /// The operation in the main slot.
    pub(super) fn main(&self) -> Option<&Operation> {
        self.at(Slot::Main)
    }

    /// Since when the end of the WAL is being read.
    pub(super) fn reading_end_since(&self) -> Option<Moment> {
        let is_read = |(running, _): &&(Operation, Moment)| matches!(running, Operation::ReadEnd { .. });
        self.0.iter().find(is_read).map(|(_, since)| *since)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.main().is_none()
    }

    /// Whether the postmaster that runs now is being stopped by this node.
    pub(super) fn stops(&self) -> bool {
        self.main().is_some_and(Operation::stops)
    }
}
