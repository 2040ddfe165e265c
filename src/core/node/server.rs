//! What this node remembers of PostgreSQL beyond one postmaster: how the last one ended, and the present problem.

use super::operation::{Operation, RunningOperations, Stop};
use crate::cluster::{Epoch, Moment, PostgresState};

/// Time after which processes left by a stopped PostgreSQL are killed, ms.
const LEFTOVERS_MS: u64 = 500;

/// The local PostgreSQL as this node has run it.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// An epoch after which this server starts again instead of a failover. It hung, or is stopped for a cutover: if that fails, only this
    /// server has the logical slots.
    pub(super) restarts_in_place: Option<Epoch>,
    /// The newest epoch that ended on this node, and why.
    pub(super) ended: Option<(Epoch, String)>,
    /// How the last postmaster ended, or would end now.
    pub(super) ending: PostmasterEnd,
    /// Since when processes of a stopped PostgreSQL have been left.
    pub(super) ending_since: Option<Moment>,
    /// The present problem, for people.
    pub(super) trouble: Option<String>,
    /// Whether the dynamic configuration is being saved. Only one attempt runs at a time, so that the newest version is written last.
    pub(super) saving: bool,
}

impl Server {
    /// Whether this epoch, or a later one, has ended here.
    pub(super) fn has_ended(&self, epoch: Epoch) -> bool {
        self.ended.as_ref().is_some_and(|(ended, _)| *ended >= epoch)
    }

    /// Records that an epoch has ended, unless a later one has.
    pub(super) fn end(&mut self, epoch: Epoch, why: &str) {
        if !self.has_ended(epoch) {
            self.ended = Some((epoch, why.to_owned()));
        }
    }

    /// Whether processes of a stopped PostgreSQL are left for too long. A guard ends those of its own postmaster within
    /// milliseconds; those of a guard that died remain.
    pub(super) fn has_leftovers(&self, now: Moment) -> bool {
        self.ending_since
            .is_some_and(|since| now.since(since) > LEFTOVERS_MS)
    }
}

/// How the last postmaster ended, as far as this run of the daemon has seen one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PostmasterEnd {
    /// No end was seen.
    #[default]
    Unseen,
    /// This node stopped it.
    Asked,
    /// It crashed, or someone else stopped it.
    Unasked,
}

impl PostmasterEnd {
    /// How the postmaster would end now.
    pub(super) fn now(operations: &RunningOperations) -> Self {
        let is_external = matches!(operations.main(), Some(Operation::Stop(Stop::Begun)));
        if operations.stops() && !is_external {
            Self::Asked
        } else {
            Self::Unasked
        }
    }

    /// Patroni's state for a server that exited this way.
    pub(super) fn word(self, paused: bool) -> PostgresState {
        match self {
            // During a pause operators stop servers by hand.
            Self::Unasked if !paused => PostgresState::Crashed,
            _ => PostgresState::Stopped,
        }
    }
}
