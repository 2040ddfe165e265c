//! Restarts of PostgreSQL, that an operator has requested: at once, scheduled, or in a rolling restart.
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

use super::action::Action;
use super::observation::Observation;
use super::operation::Operation;
use super::outputs::Outputs;
use super::server::Server;
use super::situation::Situation;
use crate::cluster::{
    Epoch, Failure, MemberProgress, Moment, PostgresReport, RequestResult, ResultCode, Revision,
};
use crate::decide::duty::Process;
use crate::procedure::overlap::{Activity, admit};
use crate::procedure::restart_request::Request;
use crate::procedure::rolling_restart;

/// Time allowed for everything before the start, ms. The client gets an error if the restart takes longer than this and the
/// time allowed for the start together.
const BEFORE_START_MS: u64 = 290_000;

/// The restarts that are requested.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    current: Option<Restart>,
    scheduled: Option<Scheduled>,
    /// The last rolling restart that has restarted this member, and how far that is.
    rolling: Option<(Revision, MemberProgress)>,
    /// The revision at which that restart was requested.
    rolling_since: Revision,
    /// Whether the daemon stops in order to be started from the installed binary.
    replaces_binary: bool,
}

/// A restart in progress.
#[derive(Debug)]
struct Restart {
    /// The number under which the request is answered; a scheduled one is not.
    ticket: Option<u64>,
    timeout_s: Option<u64>,
    until: Moment,
    phase: Phase,
}

/// How far a restart is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Nothing is stopped yet.
    Requested,
    /// There was nothing to stop, because a pause had left a standby down.
    StartsStandby,
    /// [`Operation::RestartStandby`] has begun.
    RestartsStandby,
    /// The primary of this epoch is stopped, or is being stopped.
    EndsEpoch(Epoch),
}

/// A scheduled restart.
#[derive(Debug)]
struct Scheduled {
    request: Request,
    /// Start time of the server that is meant: another one is not restarted.
    started: Option<String>,
}

/// The server that would be restarted.
pub(super) struct Subject<'a> {
    pub(super) situation: &'a Situation<'a>,
    pub(super) server: &'a Server,
    /// Its last report.
    pub(super) reported: Option<&'a PostgresReport>,
    /// The running operation that must not be disturbed.
    pub(super) blocking: Option<&'static str>,
}

impl Subject<'_> {
    /// The epoch that is agreed for this node and has ended here.
    fn ended_epoch(&self) -> Option<Epoch> {
        let observed = self.situation.observed;
        let (_, epoch) = observed.state.primacy.held()?;
        (observed.is_holder() && self.server.has_ended(epoch)).then_some(epoch)
    }

    /// Whether it would stay down, which happens only during a pause.
    fn stays_down(&self) -> bool {
        let awaits_no_epoch = !self.situation.observed.is_holder() || self.ended_epoch().is_some();
        !self.situation.policy.may_intervene && awaits_no_epoch
    }
}

impl Restarts {
    /// How far the restart in progress is.
    pub(super) fn phase(&self) -> Option<Phase> {
        self.current.as_ref().map(|restart| restart.phase)
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.current.is_some()
    }

    /// The epoch that ends only for a restart on this node.
    pub(super) fn restarts_after(&self) -> Option<Epoch> {
        match self.phase()? {
            Phase::EndsEpoch(epoch) => Some(epoch),
            _ => None,
        }
    }

    /// Time allowed for the requested start, seconds.
    pub(super) fn timeout_s(&self) -> Option<u64> {
        self.current.as_ref()?.timeout_s
    }

    /// This member's part in the last rolling restart.
    pub(super) fn rolling_progress(&self) -> Option<(Revision, MemberProgress)> {
        self.rolling.clone()
    }

    pub(super) fn replaces_binary(&self) -> bool {
        self.replaces_binary
    }

    /// Schedules a restart, or answers why there is none. `None`: it has begun, and is answered later.
    pub(super) fn request(
        &mut self,
        request: &str,
        ticket: u64,
        subject: &Subject<'_>,
        out: &mut Outputs,
    ) -> Option<RequestResult> {
        let observed = subject.situation.observed;
        let request = match Request::read(request, observed.wall_ms) {
            Ok(request) => request,
            Err(refusal) => return Some(refusal.into()),
        };
        if request.when.is_some() {
            return Some(self.schedule(request, observed, out));
        }
        if let Err(conflict) = admit(&observed.state, Activity::Restart, None) {
            return Some(conflict.into());
        }
        if let Some(why) = self.obstacle(&request, subject) {
            return Some(RequestResult::text(ResultCode::Unavailable, why));
        }
        self.begin(request.timeout_s, Some(ticket), subject, out);
        None
    }

    fn obstacle(&self, request: &Request, subject: &Subject<'_>) -> Option<String> {
        if !subject.reported.is_some_and(|postgres| request.fits(postgres)) {
            return Some("restart conditions are not satisfied".to_owned());
        }
        if let Some(why) = self.why_busy(subject.blocking) {
            return Some(why);
        }
        if let Some(why) = subject.situation.observed.monitoring.start_error() {
            return Some(format!(
                "PostgreSQL is left running, because it could not be started again: {why}"
            ));
        }
        match subject.situation.process {
            Process::Up(Some(_)) => None,
            Process::Down if subject.stays_down() => None,
            _ => Some("postgres is still starting".to_owned()),
        }
    }

    /// Why another request must wait: for a restart, or for the `blocking` operation.
    pub(super) fn why_busy(&self, blocking: Option<&'static str>) -> Option<String> {
        let action = if self.is_in_progress() {
            "restart"
        } else {
            blocking?
        };
        Some(format!("{action} already in progress"))
    }

    fn begin(
        &mut self,
        timeout_s: Option<u64>,
        ticket: Option<u64>,
        subject: &Subject<'_>,
        out: &mut Outputs,
    ) {
        let observed = subject.situation.observed;
        out.info("restart of PostgreSQL requested by an operator");
        let phase = match subject.ended_epoch() {
            _ if !subject.situation.is_down() => Phase::Requested,
            // A primary that a pause has left down starts in its next epoch, as after any other stop.
            Some(epoch) => Phase::EndsEpoch(epoch),
            None => Phase::StartsStandby,
        };
        let start_s = timeout_s.unwrap_or(observed.settings.primary_start_timeout_s);
        let timeout_ms = start_s.saturating_mul(1_000).saturating_add(BEFORE_START_MS);
        self.current = Some(Restart {
            ticket,
            timeout_s,
            until: observed.now.plus(timeout_ms),
            phase,
        });
    }

    /// Records that the restart in progress, if there is one, has come so far.
    pub(super) fn advance(&mut self, phase: Phase) {
        if let Some(restart) = &mut self.current {
            restart.phase = phase;
        }
    }

    /// Answers a restart that is over. `running` is the main operation, and `serves` whether this is a primary that admits clients.
    pub(super) fn review(
        &mut self,
        subject: &Subject<'_>,
        running: Option<&Operation>,
        serves: bool,
        out: &mut Outputs,
    ) {
        let Some(restart) = &self.current else { return };
        let situation = subject.situation;
        let (has_succeeded, has_failed) = match restart.phase {
            Phase::Requested => (false, false),
            Phase::StartsStandby => (matches!(situation.process, Process::Up(Some(_))), false),
            // The operation's own result would have ended it.
            Phase::RestartsStandby => (false, !matches!(running, Some(Operation::RestartStandby { .. }))),
            Phase::EndsEpoch(ended) => (
                situation.verified_epoch > Some(ended) && serves,
                !situation.observed.is_holder() || subject.server.has_ended(ended.next()),
            ),
        };
        if has_succeeded {
            self.succeeded(out);
        } else if has_failed || situation.observed.now >= restart.until {
            self.failed(subject.server.problem().as_deref(), out);
        }
    }

    /// Begins a restart that is due in a rolling restart or by its schedule. Returns whether it has.
    pub(super) fn begin_due(&mut self, subject: &Subject<'_>, out: &mut Outputs) -> bool {
        let was_in_progress = self.is_in_progress();
        self.begin_rolling(subject, out);
        self.begin_scheduled(subject, out);
        self.is_in_progress() && !was_in_progress
    }

    fn begin_rolling(&mut self, subject: &Subject<'_>, out: &mut Outputs) {
        if let Some(duty) = rolling_duty(subject.situation.observed)
            && subject.situation.is_caught_up
            && self.rolling_since != duty.since
            && self.obstacle(&Request::default(), subject).is_none()
        {
            self.rolling_since = duty.since;
            self.rolling = Some((duty.id, MemberProgress::default()));
            if duty.replace_binary {
                out.push(Action::CheckBinary);
            } else {
                self.begin(duty.timeout_s, None, subject, out);
            }
        }
    }

    fn begin_scheduled(&mut self, subject: &Subject<'_>, out: &mut Outputs) {
        let observed = subject.situation.observed;
        let window_ms = observed.settings.loop_wait_s.saturating_mul(1_500);
        let Some((request, why_not)) = self.due(observed.wall_ms, started(observed), window_ms) else {
            return;
        };
        let paused = observed.settings.paused.then_some("the cluster is paused");
        let conflict = || {
            admit(&observed.state, Activity::Restart, None)
                .err()
                .map(|conflict| conflict.message)
        };
        let why_not = why_not.or(paused).map(str::to_owned).or_else(conflict);
        match why_not.or_else(|| self.obstacle(&request, subject)) {
            Some(why) => out.warn(format!("the scheduled restart is canceled: {why}")),
            None => self.begin(request.timeout_s, None, subject, out),
        }
    }

    /// Applies the check of the installed binary. Returns whether the daemon is to stop for it: it can run, and the rolling restart still
    /// requires it.
    pub(super) fn binary_checked(
        &mut self,
        result: Result<(), Failure>,
        is_stopping: bool,
        observed: &Observation,
        out: &mut Outputs,
    ) -> bool {
        let is_due =
            !is_stopping && rolling_duty(observed).is_some_and(|duty| duty.since == self.rolling_since);
        match (result, &mut self.rolling) {
            (Err(why), Some((_, progress))) => {
                out.error(why.to_string());
                progress.is_done = true;
                progress.error = Some(why);
            }
            (Ok(()), _) if is_due => {
                out.info("restarting the daemon with the new Matriarch binary; stopping PostgreSQL first");
                self.replaces_binary = true;
                return true;
            }
            // If the duty returns, the check is repeated.
            _ => self.rolling_since = Revision(0),
        }
        false
    }

    /// Answers the restart in progress, once every node can know that the server runs: the client will list the members next.
    pub(super) fn succeeded(&mut self, out: &mut Outputs) {
        self.end(
            RequestResult::text(ResultCode::Done, "restarted successfully"),
            out,
        );
    }

    /// Answers the restart in progress with an error.
    pub(super) fn failed(&mut self, why: Option<&str>, out: &mut Outputs) {
        let text = why.map_or("restart failed".to_owned(), |why| {
            format!("restart failed: {why}")
        });
        self.end(RequestResult::text(ResultCode::RestartFailed, text), out);
    }

    fn end(&mut self, done: RequestResult, out: &mut Outputs) {
        let Some(restart) = self.current.take() else {
            return;
        };
        let runs = done.status == ResultCode::Done;
        if let Some((_, progress)) = &mut self.rolling
            && !progress.is_done
        {
            progress.is_done = true;
            progress.error = (!runs).then(|| Failure::permanent(&done.text));
        }
        out.info(done.text.clone());
        if let Some(ticket) = restart.ticket {
            out.push(Action::Answer { ticket, done, runs });
        }
    }

    /// Schedules a restart of the running server.
    fn schedule(&mut self, request: Request, observed: &Observation, out: &mut Outputs) -> RequestResult {
        if observed.settings.paused {
            return RequestResult::text(ResultCode::Failed, "Can't schedule restart in the paused state");
        }
        if self.scheduled.is_some() {
            return RequestResult::text(ResultCode::Conflict, "Another restart is already scheduled");
        }
        out.info(format!("a restart of PostgreSQL is scheduled: {}", request.shown));
        let started = started(observed).cloned();
        self.scheduled = Some(Scheduled { request, started });
        RequestResult::text(ResultCode::Accepted, "Restart scheduled")
    }

    /// Cancels the scheduled restart.
    pub(super) fn cancel_scheduled(&mut self) -> RequestResult {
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
    fn due(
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

fn rolling_duty(observed: &Observation) -> Option<rolling_restart::RestartDuty> {
    rolling_restart::duty(&observed.state, &observed.config.name, started(observed)?)
}

/// When the running server was started.
fn started(observed: &Observation) -> Option<&String> {
    observed.probe().map(|probe| &probe.start_time)
}
