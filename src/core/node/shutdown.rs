//! The shutdown of the daemon.
//!
//! ```text
//!   running --(a primary with a streaming standby)--> preparing --> stopping PostgreSQL --> exit
//!      '-------------------------------------------------------------^
//! ```

use crate::cluster::Moment;

/// How far the shutdown is.
#[derive(Debug, Default)]
pub(super) struct Shutdown(Phase);

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Running,
    /// The primary still serves, since this time (`planned_stop`).
    Preparing(Moment),
    Stopping {
        /// Whether a standby streamed from this primary, so that clients wait for the end of its shutdown.
        has_standby: bool,
        /// Since when PostgreSQL is down.
        down_since: Option<Moment>,
    },
}

impl Shutdown {
    /// Begins the preparation, unless the shutdown has already begun.
    pub(super) fn prepare(&mut self, now: Moment) {
        if matches!(self.0, Phase::Running) {
            self.0 = Phase::Preparing(now);
        }
    }

    /// Proceeds to the stop of PostgreSQL.
    pub(super) fn stop(&mut self) {
        if !self.is_stopping() {
            self.0 = Phase::Stopping {
                has_standby: self.is_preparing(),
                down_since: None,
            };
        }
    }

    /// When the running preparation began.
    pub(super) fn preparing_since(&self) -> Option<Moment> {
        match self.0 {
            Phase::Preparing(since) => Some(since),
            Phase::Running | Phase::Stopping { .. } => None,
        }
    }

    pub(super) fn is_preparing(&self) -> bool {
        self.preparing_since().is_some()
    }

    /// Whether PostgreSQL is to be stopped, and nothing else begun.
    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.0, Phase::Stopping { .. })
    }

    /// Whether this is the shutdown of a primary from which a standby can take over.
    pub(super) fn has_standby(&self) -> bool {
        match self.0 {
            Phase::Running => false,
            Phase::Preparing(_) => true,
            Phase::Stopping { has_standby, .. } => has_standby,
        }
    }

    /// Records that PostgreSQL is down. Returns for how many milliseconds it has been, if it was to be stopped.
    pub(super) fn note_down(&mut self, now: Moment) -> Option<u64> {
        match &mut self.0 {
            Phase::Stopping { down_since, .. } => Some(now.since(*down_since.get_or_insert(now))),
            Phase::Running | Phase::Preparing(_) => None,
        }
    }
}
