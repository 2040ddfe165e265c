//! What this node remembers of its postmaster: the epochs in which it was primary, and how the last one ended.

use super::operation::{Operation, RunningOperations, Stop};
use super::pgbouncer::PauseRequest;
use crate::cluster::{Epoch, Moment, PostgresState};

/// Time after which processes left by a stopped PostgreSQL are killed, ms.
const LEFTOVERS_MS: u64 = 500;
/// Time after which the end of a killed server counts as stuck in the kernel, ms.
const STUCK_MS: u64 = 5_000;

/// The local PostgreSQL as this node has run it.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// Epoch of the postmaster that is, or is becoming, a primary.
    pub(super) running: Option<Epoch>,
    /// Epoch in which the postmaster was verified to be primary.
    pub(super) promoted_in: Option<Epoch>,
    /// Epoch in which a checkpoint has completed since the promotion.
    pub(super) checkpointed: Option<Epoch>,
    /// The epoch whose last checkpoint is written, so that PostgreSQL can be stopped.
    pub(super) prepared: Option<Epoch>,
    /// The pause of PgBouncer that precedes that stop.
    pub(super) pause_request: Option<PauseRequest>,
    /// An epoch after which this server starts again instead of a failover. It hung, or is stopped for a cutover: if that fails, only this
    /// server has the logical slots.
    pub(super) restarts_in_place: Option<Epoch>,
    /// The newest epoch that ended on this node, and why.
    pub(super) ended: Option<(Epoch, String)>,
    /// How the last postmaster ended, or would end now.
    pub(super) ending: PostmasterEnd,
    /// Since when processes of a stopped PostgreSQL have been left.
    pub(super) ending_since: Option<Moment>,
    /// When the postmaster of the running epoch crashed, or its processes were first killed.
    pub(super) killed_at: Option<Moment>,
    /// Whether the WAL left from its last time as primary has been offered to the archive.
    pub(super) has_archived_remaining: bool,
    /// The present problem, for people.
    pub(super) trouble: Option<String>,
    /// A postmaster, and the dynamic configuration last saved beside its data.
    pub(super) saved: Option<(i32, String)>,
    /// Whether it is being saved. Only one attempt runs at a time, so that the newest version is written last.
    pub(super) saving: bool,
}

impl Server {
    /// Whether the postmaster is a verified primary.
    pub(super) fn is_primary(&self) -> bool {
        self.promoted_in.is_some() && self.promoted_in == self.running
    }

    /// Whether the postmaster is a verified primary that this node is not stopping.
    pub(super) fn is_end_unasked(&self) -> bool {
        self.is_primary() && self.ending == PostmasterEnd::Unasked
    }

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

    /// Records the beginning of an epoch in which this node becomes primary.
    pub(super) fn begin(&mut self, epoch: Epoch) {
        self.running = Some(epoch);
        (self.has_archived_remaining, self.killed_at) = (false, None);
        (self.promoted_in, self.trouble, self.ended) = (None, None, None);
    }

    /// Whether the running epoch does not end although its server was killed: on a disk that does not respond, the server's processes
    /// cannot exit, and the daemon's own operations do not finish.
    pub(super) fn is_end_stuck(&self, now: Moment) -> bool {
        self.killed_at.is_some_and(|at| now.since(at) > STUCK_MS)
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
    pub(super) fn now(under_way: &RunningOperations) -> Self {
        let is_external = matches!(under_way.main(), Some(Operation::Stop(Stop::Begun)));
        if under_way.stops() && !is_external {
            Self::Asked
        } else {
            Self::Unasked
        }
    }

    /// Patroni's word for a server that ended so.
    pub(super) fn word(self, paused: bool) -> PostgresState {
        match self {
            // During a pause operators stop servers by hand.
            Self::Unasked if !paused => PostgresState::Crashed,
            _ => PostgresState::Stopped,
        }
    }
}
