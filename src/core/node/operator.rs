//! Receives operators' requests to this node, and carries out a restart of PostgreSQL, at once or scheduled.

use super::Core;
use super::action::Action;
use super::failsafe::FailsafeRequest;
use super::observation::Observation;
use super::operation::Operation;
use super::requests::PendingRestart;
use crate::cluster::{Epoch, Failure, MemberProgress, NodeRequest, RequestResult, ResultCode, Revision};
use crate::decide::duty::Process;
use crate::procedure::overlap::{Activity, admit};
use crate::procedure::restart_request::Request;
use crate::procedure::rolling_restart;

impl Core {
    /// Starts what is requested, or answers at once why not.
    pub(super) fn take_request(&mut self, request: &NodeRequest, ticket: u64, observed: &Observation) {
        let done = match request {
            NodeRequest::Restart { request } => match self.ask_restart(request, ticket, observed) {
                Some(done) => done,
                None => return,
            },
            NodeRequest::CancelRestart => self.requests.cancel(),
            NodeRequest::Reinitialize { force, from_leader } => {
                self.reinitialize(*force, *from_leader, observed)
            }
            NodeRequest::KeepPrimary {
                primary,
                epoch,
                ttl_ms,
                position,
            } => {
                let request = FailsafeRequest {
                    primary,
                    epoch: *epoch,
                    position: *position,
                    ttl_ms: *ttl_ms,
                };
                self.give_failsafe_promise(request, observed)
                    .unwrap_or_else(RequestResult::from)
            }
            // These concern the node file and the configuration only.
            NodeRequest::ValidateConfig { .. }
            | NodeRequest::Reload
            | NodeRequest::CheckUpgrade { .. }
            | NodeRequest::ReadDifference { .. }
            | NodeRequest::ListBackups
            | NodeRequest::ListBackupsIn(_)
            | NodeRequest::CheckSessionMoves
            | NodeRequest::FindLosses { .. }
            | NodeRequest::CompareVersions => RequestResult::text(
                ResultCode::Failed,
                "internal error: this request is not handled by the node loop",
            ),
        };
        self.actions.push(Action::Answer {
            ticket,
            done,
            runs: false,
        });
    }

    /// Restarts PostgreSQL at once, which is answered later, or schedules it, or answers why not.
    fn ask_restart(&mut self, request: &str, ticket: u64, observed: &Observation) -> Option<RequestResult> {
        let request = match Request::read(request, observed.wall_ms) {
            Ok(request) => request,
            Err(refusal) => return Some(refusal.into()),
        };
        if request.when.is_some() {
            let shown = request.shown.clone();
            let started = started(observed).cloned();
            let done = self.requests.schedule(request, started, observed.settings.paused);
            if done.status == ResultCode::Accepted {
                self.actions
                    .info(format!("a restart of PostgreSQL is scheduled: {shown}"));
            }
            return Some(done);
        }
        if let Err(conflict) = admit(&observed.state, Activity::Restart, None) {
            return Some(conflict.into());
        }
        if let Some(why) = self.why_no_restart(&request, observed) {
            return Some(RequestResult::text(ResultCode::Unavailable, why));
        }
        self.begin_restart(request.timeout_s, Some(ticket), observed);
        None
    }

    fn why_no_restart(&self, request: &Request, observed: &Observation) -> Option<String> {
        let postgres = self.published.report.postgres.as_ref();
        if !postgres.is_some_and(|postgres| request.fits(postgres)) {
            return Some("restart conditions are not satisfied".to_owned());
        }
        if let Some(action) = self.blocking_operation() {
            return Some(format!("{action} already in progress"));
        }
        if let Some(why) = observed.monitoring.start_error() {
            return Some(format!(
                "PostgreSQL is left running, because it could not be started again: {why}"
            ));
        }
        match self.process(observed) {
            Process::Up(Some(_)) => None,
            Process::Down if self.rests_in_pause(observed) => None,
            _ => Some("postgres is still starting".to_owned()),
        }
    }

    /// Whether PostgreSQL is down and stays so, which happens only during a pause.
    fn rests_in_pause(&self, observed: &Observation) -> bool {
        observed.state.pause.is_on() && (!observed.is_holder() || self.epoch_over(observed).is_some())
    }

    /// The epoch that is agreed for this node and has ended here.
    fn epoch_over(&self, observed: &Observation) -> Option<Epoch> {
        let (_, epoch) = observed.state.primacy.held()?;
        (observed.is_holder() && self.server.has_ended(epoch)).then_some(epoch)
    }

    /// The running operation that must not be disturbed.
    pub(super) fn blocking_operation(&self) -> Option<&'static str> {
        if self.requests.restart.is_some() {
            return Some("restart");
        }
        match self.operations.main()? {
            Operation::Clone { .. } if self.reinit.is_pending => Some("reinitialize"),
            Operation::Clone { .. } | Operation::Bootstrap { .. } | Operation::Adopt { .. } => {
                Some("bootstrap")
            }
            Operation::Rewind { .. } => Some("pg_rewind"),
            Operation::Promote { .. } => Some("promote"),
            Operation::Restart { .. } => Some("restart"),
            _ => None,
        }
    }

    fn begin_restart(&mut self, timeout_s: Option<u64>, ticket: Option<u64>, observed: &Observation) {
        self.actions
            .info("restart of PostgreSQL requested by an operator");
        self.role.forget_prepared_stop();
        self.callbacks.expect_stop(true);
        // A primary that a pause has left down starts in its next epoch, as after any other stop.
        let down = self.process(observed) == Process::Down;
        let start_s = timeout_s.unwrap_or(observed.settings.primary_start_timeout_s);
        let mut restart = PendingRestart::new(ticket, timeout_s, start_s, observed.now);
        restart.ending = self.epoch_over(observed).filter(|_| down);
        restart.only_start = down && restart.ending.is_none();
        if restart.only_start {
            self.finish_in_pause();
        }
        self.requests.restart = Some(restart);
    }

    /// Answers a completed restart, and starts one that is due: by a schedule, or in a rolling restart.
    pub(super) fn watch_restarts(&mut self, observed: &Observation) {
        if let Some(restart) = &self.requests.restart {
            let ending = restart.ending;
            let served = self.role.is_verified_primary() && self.is_serving() && self.gate_is_open(observed);
            let back = ending.is_some_and(|ending| self.role.verified_epoch() > Some(ending));
            let lost = ending.is_some() && !observed.is_holder();
            let failed = ending.is_some_and(|ending| self.server.has_ended(ending.next()));
            let dropped =
                restart.begun && !matches!(self.operations.main(), Some(Operation::RestartStandby { .. }));
            let started = restart.only_start && matches!(self.process(observed), Process::Up(Some(_)));
            if started || back && served {
                self.end_restart(None);
            } else if lost || failed || dropped || observed.now >= restart.until {
                let why = self.server.problem();
                self.end_restart(Some(why.unwrap_or_default()));
            }
        }
        if let Some(duty) = rolling_duty(observed)
            && self.caught_up
            && self.requests.rolling_since != duty.since
            && self.why_no_restart(&Request::default(), observed).is_none()
        {
            self.requests.rolling_since = duty.since;
            self.requests.rolling = Some((duty.id, MemberProgress::default()));
            if duty.replace_binary {
                self.actions.push(Action::CheckBinary);
            } else {
                self.begin_restart(duty.timeout_s, None, observed);
            }
        }
        let window_ms = observed.settings.loop_wait_s.saturating_mul(1_500);
        let Some((request, why_not)) = self.requests.due(observed.wall_ms, started(observed), window_ms)
        else {
            return;
        };
        let paused = observed.settings.paused.then_some("the cluster is paused");
        let conflict = || {
            admit(&observed.state, Activity::Restart, None)
                .err()
                .map(|conflict| conflict.message)
        };
        let why_not = why_not.or(paused).map(str::to_owned).or_else(conflict);
        match why_not.or_else(|| self.why_no_restart(&request, observed)) {
            Some(why) => self
                .actions
                .warn(format!("the scheduled restart is canceled: {why}")),
            None => self.begin_restart(request.timeout_s, None, observed),
        }
    }

    /// Begins the restart of the daemon if the installed binary can run, and the rolling restart still requires it.
    pub(super) fn binary_checked(&mut self, result: Result<(), Failure>, observed: &Observation) {
        let is_due = !self.shutdown.is_stopping()
            && rolling_duty(observed).is_some_and(|duty| duty.since == self.requests.rolling_since);
        match (result, &mut self.requests.rolling) {
            (Err(why), Some((_, progress))) => {
                self.actions.error(why.to_string());
                progress.is_done = true;
                progress.error = Some(why);
            }
            (Ok(()), _) if is_due => {
                self.actions
                    .info("restarting the daemon with the new Matriarch binary; stopping PostgreSQL first");
                self.requests.replaces_binary = true;
                self.shutdown.stop();
            }
            // If the duty returns, the check is repeated.
            _ => self.requests.rolling_since = Revision(0),
        }
    }

    /// Whether the daemon is to be started again from the installed binary when the node loop has ended.
    pub fn replaces_binary(&self) -> bool {
        self.requests.replaces_binary
    }

    /// Answers the restart in progress, which has failed if there is an `error`. Success is reported only when every node can know that the server runs, because the
    /// client will list the members next.
    pub(super) fn end_restart(&mut self, error: Option<String>) {
        let Some(restart) = self.requests.restart.take() else {
            return;
        };
        let runs = error.is_none();
        let done = match error {
            None => RequestResult::text(ResultCode::Done, "restarted successfully"),
            Some(why) if why.is_empty() => RequestResult::text(ResultCode::RestartFailed, "restart failed"),
            Some(why) => RequestResult::text(ResultCode::RestartFailed, format!("restart failed: {why}")),
        };
        if let Some((_, progress)) = self
            .requests
            .rolling
            .as_mut()
            .filter(|(_, progress)| !progress.is_done)
        {
            progress.is_done = true;
            progress.error = (!runs).then(|| Failure::permanent(&done.text));
        }
        self.actions.info(done.text.clone());
        if let Some(ticket) = restart.ticket {
            self.actions.push(Action::Answer { ticket, done, runs });
        }
    }
}

fn rolling_duty(observed: &Observation) -> Option<rolling_restart::RestartDuty> {
    rolling_restart::duty(&observed.state, &observed.config.name, started(observed)?)
}

/// When the running server was started.
fn started(observed: &Observation) -> Option<&String> {
    observed.probe().map(|probe| &probe.start_time)
}
