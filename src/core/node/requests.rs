//! Restarts of PostgreSQL, requested by an operator.
//!
//! ```text
//!  replica: fast shutdown -> start -> it accepts connections
//!  primary: CHECKPOINT while serving -> fast shutdown -> EpochClaim::Ended, Report::again -> the leader grants the next epoch
//!           -> start -> the gate opens
//! ```
//!
//! An epoch has one postmaster: a restarted primary belongs to a new epoch, and between the two no process of it is left.
//! Its lease continues while it stops, as in a switchover. If it does not come back, the usual rules choose another
//! primary.

use crate::cluster::{Epoch, MemberProgress, Moment, RequestResult, ResultCode, Revision};
use crate::procedure::restart_request::Request;

/// Time allowed for everything before the start, ms. The client gets an error if the restart takes longer than this and the
/// time allowed for the start together.
const BEFORE_START_MS: u64 = 290_000;

/// Pending requests of operators.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) restart: Option<PendingRestart>,
    scheduled: Option<Scheduled>,
    /// The last rolling restart that has restarted this member, and how far that is.
    pub(super) rolling: Option<(Revision, MemberProgress)>,
    /// The revision at which that restart was requested.
    pub(super) rolling_since: Revision,
    /// Whether the daemon stops in order to be started from the installed binary.
    pub(super) replaces_binary: bool,
    /// Whether a request must end with a running standby, even during a pause.
    pub(super) finishing: bool,
}

/// A restart in progress.
#[derive(Debug)]
pub(super) struct PendingRestart {
    /// The number under which the request is answered; a scheduled one is not.
    pub(super) ticket: Option<u64>,
    pub(super) timeout_s: Option<u64>,
    pub(super) until: Moment,
    /// The epoch that the restart ends, once its postmaster is being stopped.
    pub(super) ending: Option<Epoch>,
    /// Whether the operation on a standby has started.
    pub(super) begun: bool,
    /// Whether there was nothing to stop, because a pause had left a standby down.
    pub(super) only_start: bool,
}

impl PendingRestart {
    /// A restart that begins now; `start_s`: time allowed for the start.
    pub(super) fn new(ticket: Option<u64>, timeout_s: Option<u64>, start_s: u64, now: Moment) -> Self {
        let timeout_ms = start_s.saturating_mul(1_000).saturating_add(BEFORE_START_MS);
        Self {
            ticket,
            timeout_s,
            until: now.plus(timeout_ms),
            ending: None,
            begun: false,
            only_start: false,
        }
    }
}

/// A scheduled restart.
#[derive(Debug)]
struct Scheduled {
    request: Request,
    /// Start time of the server that is meant: another one is not restarted.
    started: Option<String>,
}

impl Requests {
    /// The epoch that ends only for a restart on this node.
    pub(super) fn restarts_after(&self) -> Option<Epoch> {
        self.restart.as_ref()?.ending
    }

    /// Time allowed for the requested start, seconds.
    pub(super) fn timeout_s(&self) -> Option<u64> {
        self.restart.as_ref()?.timeout_s
    }

    /// Schedules a restart of the server that was started at `started`.
    pub(super) fn schedule(
        &mut self,
        request: Request,
        started: Option<String>,
        paused: bool,
    ) -> RequestResult {
        if paused {
            return RequestResult::text(ResultCode::Failed, "Can't schedule restart in the paused state");
        }
        if self.scheduled.is_some() {
            return RequestResult::text(ResultCode::Conflict, "Another restart is already scheduled");
        }
        self.scheduled = Some(Scheduled { request, started });
        RequestResult::text(ResultCode::Accepted, "Restart scheduled")
    }

    /// Cancels the scheduled restart.
    pub(super) fn cancel(&mut self) -> RequestResult {
        match self.scheduled.take() {
            Some(_) => RequestResult::text(ResultCode::Done, "scheduled restart deleted"),
            None => RequestResult::text(ResultCode::NotFound, "no restarts are scheduled"),
        }
    }

    /// The scheduled restart, for display.
    pub(super) fn scheduled(&self) -> Option<String> {
        let scheduled = self.scheduled.as_ref()?;
        Some(scheduled.request.shown.clone())
    }

    /// Takes the scheduled restart when it is due, or why it is forgotten. `started`: when the present server was started;
    /// `window_ms`: how late it may begin.
    pub(super) fn due(
        &mut self,
        wall_ms: u64,
        started: Option<&String>,
        window_ms: u64,
    ) -> Option<(Request, Option<&'static str>)> {
        let scheduled = self.scheduled.as_ref()?;
        let due = scheduled.request.when.as_ref().map_or(0, |when| when.ms);
        let meant = scheduled.started.as_ref();
        let another = started.is_some() && meant.is_some() && started != meant;
        if wall_ms < due && !another {
            return None;
        }
        let why_not = if another {
            Some("PostgreSQL was restarted meanwhile")
        } else if wall_ms > due.saturating_add(window_ms) {
            Some("the scheduled time has passed")
        } else {
            None
        };
        Some((self.scheduled.take()?.request, why_not))
    }
}
