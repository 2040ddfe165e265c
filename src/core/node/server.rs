//! What this node remembers of PostgreSQL beyond one postmaster: how the last one ended, and the present problem.

use super::observation::Observation;
use super::operation::{Operation, Stop};
use super::running::RunningOperations;
use crate::cluster::{Epoch, MemberName, Moment, PostgresState};
use crate::decide::lease;
use crate::guard::Exit;

/// Time after which processes left by a stopped PostgreSQL are killed, ms.
const LEFTOVERS_MS: u64 = 500;

/// The local PostgreSQL as this node has run it.
#[derive(Debug, Default)]
pub(super) struct Server {
    restarts_in_place: Option<Epoch>,
    /// The newest epoch that ended on this node, and why.
    ended: Option<(Epoch, String)>,
    ending: PostmasterEnd,
    /// Since when processes of a stopped PostgreSQL have been left.
    ending_since: Option<Moment>,
    problem: Option<Problem>,
    is_saving: bool,
}

/// Why the server does not do its duty.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{0}")]
    Stopped(StopCause),
    #[error("{0}")]
    Other(String),
}

/// What a result means for the present problem.
#[must_use]
#[derive(Debug)]
pub(super) enum ProblemUpdate {
    Unchanged,
    Set(String),
    Cleared,
}

/// Why the server is stopped. The messages lack their subject.
#[derive(Debug, thiserror::Error)]
pub(super) enum StopCause {
    #[error("was stopped, because it was not running as the elected primary (epoch {0})")]
    NotElected(Epoch),
    #[error("was stopped because {0}")]
    Fence(String),
    #[error("was stopped: {0}")]
    Standby(String),
    #[error("was stopped with its daemon")]
    Daemon,
    /// `switchover` or `failover`, and the next primary.
    #[error("was stopped for the {0} to {1}")]
    Switchover(&'static str, MemberName),
    #[error("was stopped for a requested restart")]
    Restart,
    #[error("was stopped for the upgrade")]
    Upgrade,
    #[error("was stopped for the cutover of a restore")]
    Restore,
    #[error("was stopped to follow the primary of another cluster")]
    Demotion,
    #[error("was stopped by an external shutdown request")]
    External,
}

impl Server {
    /// The present problem, for people.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.as_ref().map(ToString::to_string)
    }

    pub(super) fn set_problem(&mut self, why: impl Into<String>) {
        self.problem = Some(Problem::Other(why.into()));
    }

    pub(super) fn clear_problem(&mut self) {
        self.problem = None;
    }

    pub(super) fn update_problem(&mut self, update: ProblemUpdate) {
        match update {
            ProblemUpdate::Unchanged => {}
            ProblemUpdate::Set(why) => self.set_problem(why),
            ProblemUpdate::Cleared => self.clear_problem(),
        }
    }

    /// Records why a stop begins.
    pub(super) fn stopping(&mut self, cause: StopCause) {
        self.problem = Some(Problem::Stopped(cause));
    }

    /// Records that a postmaster runs beside these operations.
    pub(super) fn runs(&mut self, operations: &RunningOperations) {
        self.ending = PostmasterEnd::now(operations);
    }

    /// How the last postmaster ended, or would end now.
    pub(super) fn ending(&self) -> PostmasterEnd {
        self.ending
    }

    /// Why the primary of this epoch, which has just been found down, has stopped.
    pub(super) fn why_ended(&self, epoch: Epoch, observed: &Observation) -> String {
        let guard = &observed.guard;
        let was_killed = self.ending == PostmasterEnd::Unasked
            && matches!(guard.last_exit, Some(Exit::Signal(_) | Exit::GuardDied));
        let was_fenced = guard.fenced == Some(epoch) && observed.now >= lease::stop_at(observed.lease.until);
        // An operation that fails because the server is dying is not the cause.
        match &self.problem {
            Some(Problem::Stopped(cause)) if !was_killed => format!("PostgreSQL {cause}"),
            Some(Problem::Other(why)) if !was_killed => why.clone(),
            _ if was_fenced => "the guard stopped PostgreSQL because its lease was not renewed".to_owned(),
            _ => format!("PostgreSQL {}", observed.last_exit()),
        }
    }

    /// Asks that this server starts again after this epoch, instead of a failover. It hung, or is stopped for a cutover: if that fails,
    /// only this server has the logical slots.
    pub(super) fn restart_in_place_after(&mut self, epoch: Option<Epoch>) {
        self.restarts_in_place = epoch;
    }

    /// See [`Self::restart_in_place_after`].
    pub(super) fn restarts_after(&self) -> Option<Epoch> {
        self.restarts_in_place
    }

    /// Whether the dynamic configuration is being saved. Only one attempt runs at a time, so that the newest version is written last.
    pub(super) fn is_saving(&self) -> bool {
        self.is_saving
    }

    pub(super) fn save(&mut self) {
        self.is_saving = true;
    }

    pub(super) fn saved(&mut self) {
        self.is_saving = false;
    }

    /// Records that this node begins an epoch.
    pub(super) fn begin_epoch(&mut self) {
        self.problem = None;
        self.ended = None;
    }

    /// Whether an epoch has ended here, and no other has begun.
    pub(super) fn was_primary(&self) -> bool {
        self.ended.is_some()
    }

    /// Why this epoch, or a later one, has ended here.
    pub(super) fn cause_of_end(&self, epoch: Epoch) -> Option<&str> {
        let (_, why) = self.ended.as_ref().filter(|(ended, _)| *ended >= epoch)?;
        Some(why)
    }

    /// Whether this epoch, or a later one, has ended here.
    pub(super) fn has_ended(&self, epoch: Epoch) -> bool {
        self.cause_of_end(epoch).is_some()
    }

    /// Records the end of the epoch that this node has begun.
    pub(super) fn end_running(&mut self, epoch: Epoch, why: String) {
        self.ended = Some((epoch, why));
    }

    /// Records that an epoch has ended, unless a later one has.
    pub(super) fn end(&mut self, epoch: Epoch, why: &str) {
        if !self.has_ended(epoch) {
            self.ended = Some((epoch, why.to_owned()));
        }
    }

    /// Records whether processes of a stopped PostgreSQL are left.
    pub(super) fn note_leftovers(&mut self, are_left: bool, now: Moment) {
        self.ending_since = are_left.then(|| self.ending_since.unwrap_or(now));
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
    fn now(operations: &RunningOperations) -> Self {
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
