//! What a step produces: its actions in order, and the ledger, whose changes are actions too.

use super::action::Action;
use super::callbacks::Callback;
use super::ledger::LedgerRecord;
use std::sync::Arc;
use tracing::Level;

/// The only thing that all parts can change.
#[derive(Debug)]
pub(super) struct Outputs {
    ledger: Arc<LedgerRecord>,
    actions: Vec<Action>,
}

impl Outputs {
    pub(super) fn new(ledger: LedgerRecord) -> Self {
        Self {
            ledger: Arc::new(ledger),
            actions: Vec::new(),
        }
    }

    /// The facts that survive a restart.
    pub(super) fn ledger(&self) -> &Arc<LedgerRecord> {
        &self.ledger
    }

    /// Changes the ledger; what follows in this step happens only once that is on disk.
    pub(super) fn record(&mut self, change: impl FnOnce(&mut LedgerRecord)) {
        let mut ledger = LedgerRecord::clone(&self.ledger);
        change(&mut ledger);
        if ledger != *self.ledger {
            self.push(Action::Record(ledger.clone()));
            self.ledger = Arc::new(ledger);
        }
    }

    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(super) fn info(&mut self, line: impl Into<String>) {
        self.push(Action::Log(Level::INFO, line.into()));
    }

    pub(super) fn warn(&mut self, line: impl Into<String>) {
        self.push(Action::Log(Level::WARN, line.into()));
    }

    pub(super) fn error(&mut self, line: impl Into<String>) {
        self.push(Action::Log(Level::ERROR, line.into()));
    }

    pub(super) fn call_back(&mut self, due: Option<Callback>) {
        if let Some((action, role)) = due {
            self.push(Action::Callback(action, role));
        }
    }

    /// Ends the step.
    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }
}
