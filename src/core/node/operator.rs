//! Receives operators' requests to this node, and carries out a restart of PostgreSQL, at once or scheduled.

use super::action::Action;
use super::observation::Observation;
use super::operation::Operation;
use super::requests::PendingRestart;
use super::{Core, Shutdown};
use crate::cluster::{Epoch, Failure, MemberProgress, NodeRequest, RequestResult, ResultCode, Revision};
use crate::decide::duty::Process;
use crate::procedure::overlap::{Activity, admit};
use crate::procedure::restart_request::Request;
use crate::procedure::rolling_restart;

impl Core {
    /// Starts what is requested, or answers at once why not.
    pub(super) fn take_request(&mut self, order: &NodeRequest, ticket: u64, seen: &Observation) {
        let done = match order {
            NodeRequest::Restart { request } => match self.ask_restart(request, ticket, seen) {
                Some(done) => done,
                None => return,
            },
            NodeRequest::CancelRestart => self.requests.cancel(),
            NodeRequest::Reinitialize { force, from_leader } => self.reinitialize(*force, *from_leader, seen),
            NodeRequest::KeepPrimary {
                primary,
                epoch,
                ttl_ms,
                position,
            } => self
                .pledge(primary, (*epoch, *position), *ttl_ms, seen)
                .unwrap_or_else(RequestResult::from),
            // These concern the node file and the configuration only.
            NodeRequest::ValidateConfig { .. }
            | NodeRequest::Reload
            | NodeRequest::CheckUpgrade { .. }
            | NodeRequest::ReadDifference { .. }
            | NodeRequest::ListBackups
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
    fn ask_restart(&mut self, request: &str, ticket: u64, seen: &Observation) -> Option<RequestResult> {
        let request = match Request::read(request, seen.wall_ms) {
            Ok(request) => request,
            Err(refusal) => return Some(refusal.into()),
        };
        if request.when.is_some() {
            let shown = request.shown.clone();
            let started = started(seen).cloned();
            let done = self.requests.schedule(request, started, seen.settings.paused);
            if done.status == ResultCode::Accepted {
                self.actions
                    .info(format!("a restart of PostgreSQL is scheduled: {shown}"));
            }
            return Some(done);
        }
        if let Err(conflict) = admit(&seen.state, Activity::Restart, None) {
            return Some(conflict.into());
        }
        if let Some(why) = self.why_no_restart(&request, seen) {
            return Some(RequestResult::text(ResultCode::Unavailable, why));
        }
        self.begin_restart(request.timeout_s, Some(ticket), seen);
        None
    }

    fn why_no_restart(&self, request: &Request, seen: &Observation) -> Option<String> {
        let postgres = self.told.report.postgres.as_ref();
        if !postgres.is_some_and(|postgres| request.fits(postgres)) {
            return Some("restart conditions are not satisfied".to_owned());
        }
        if let Some(action) = self.blocking_operation() {
            return Some(format!("{action} already in progress"));
        }
        match self.process(seen) {
            Process::Up(Some(_)) => None,
            Process::Down if self.rests_in_pause(seen) => None,
            _ => Some("postgres is still starting".to_owned()),
        }
    }

    /// Whether PostgreSQL is down and stays so, which happens only during a pause.
    fn rests_in_pause(&self, seen: &Observation) -> bool {
        seen.state.pause.is_on() && (!seen.is_holder() || self.epoch_over(seen).is_some())
    }

    /// The epoch that is agreed for this node and has ended here.
    fn epoch_over(&self, seen: &Observation) -> Option<Epoch> {
        let (_, epoch) = seen.state.primacy.held()?;
        (seen.is_holder() && self.server.has_ended(epoch)).then_some(epoch)
    }

    /// The running operation that must not be disturbed.
    pub(super) fn blocking_operation(&self) -> Option<&'static str> {
        if self.requests.again.is_some() {
            return Some("restart");
        }
        match self.under_way.main()? {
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

    fn begin_restart(&mut self, timeout_s: Option<u64>, ticket: Option<u64>, seen: &Observation) {
        self.actions
            .info("restart of PostgreSQL requested by an operator");
        self.role.forget_prepared_stop();
        self.callbacks.expect_stop(true);
        // A primary that a pause has left down starts in its next epoch, as after any other stop.
        let down = self.process(seen) == Process::Down;
        let start_s = timeout_s.unwrap_or(seen.settings.primary_start_timeout_s);
        let mut again = PendingRestart::new(ticket, timeout_s, start_s, seen.now);
        again.ending = self.epoch_over(seen).filter(|_| down);
        again.only_start = down && again.ending.is_none();
        if again.only_start {
            self.finish_in_pause();
        }
        self.requests.again = Some(again);
    }

    /// Answers a completed restart, and starts one that is due: by a schedule, or in a rolling restart.
    pub(super) fn watch_restarts(&mut self, seen: &Observation) {
        if let Some(again) = &self.requests.again {
            let ending = again.ending;
            let served = self.role.is_verified_primary() && self.is_serving() && self.gate_is_open(seen);
            let back = ending.is_some_and(|ending| self.role.verified_epoch() > Some(ending));
            let lost = ending.is_some() && !seen.is_holder();
            let failed = ending.is_some_and(|ending| self.server.has_ended(ending.next()));
            let dropped =
                again.begun && !matches!(self.under_way.main(), Some(Operation::RestartStandby { .. }));
            let started = again.only_start && matches!(self.process(seen), Process::Up(Some(_)));
            if started || back && served {
                self.end_restart(None);
            } else if lost || failed || dropped || seen.now >= again.until {
                let why = self.server.trouble.clone();
                self.end_restart(Some(why.unwrap_or_default()));
            }
        }
        if let Some(duty) = rolling_duty(seen)
            && self.caught_up
            && self.requests.rolling_since != duty.since
            && self.why_no_restart(&Request::default(), seen).is_none()
        {
            self.requests.rolling_since = duty.since;
            self.requests.rolling = Some((duty.id, MemberProgress::default()));
            match duty.replace_binary {
                true => self.actions.push(Action::CheckBinary),
                false => self.begin_restart(duty.timeout_s, None, seen),
            }
        }
        let window_ms = seen.settings.loop_wait_s.saturating_mul(1_500);
        let Some((request, why_not)) = self.requests.due(seen.wall_ms, started(seen), window_ms) else {
            return;
        };
        let paused = seen.settings.paused.then_some("the cluster is paused");
        let conflict = || {
            admit(&seen.state, Activity::Restart, None)
                .err()
                .map(|conflict| conflict.message)
        };
        let why_not = why_not.or(paused).map(str::to_owned).or_else(conflict);
        match why_not.or_else(|| self.why_no_restart(&request, seen)) {
            Some(why) => self
                .actions
                .warn(format!("the scheduled restart is canceled: {why}")),
            None => self.begin_restart(request.timeout_s, None, seen),
        }
    }

    /// Begins the restart of the daemon if the installed binary can run, and the rolling restart still requires it.
    pub(super) fn binary_checked(&mut self, result: Result<(), Failure>, seen: &Observation) {
        let is_due = !self.is_leaving()
            && rolling_duty(seen).is_some_and(|duty| duty.since == self.requests.rolling_since);
        match (result, &mut self.requests.rolling) {
            (Err(why), Some((_, progress))) => {
                self.actions.error(why.to_string());
                (progress.is_done, progress.error) = (true, Some(why));
            }
            (Ok(()), _) if is_due => {
                self.actions
                    .info("restarting the daemon with the new Matriarch binary; stopping PostgreSQL first");
                self.requests.replaces_binary = true;
                self.shutdown = Some(Shutdown::default());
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
        let Some(again) = self.requests.again.take() else {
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
            (progress.is_done, progress.error) = (true, (!runs).then(|| Failure::permanent(&done.text)));
        }
        self.actions.info(done.text.clone());
        if let Some(ticket) = again.ticket {
            self.actions.push(Action::Answer { ticket, done, runs });
        }
    }
}

fn rolling_duty(seen: &Observation) -> Option<rolling_restart::RestartDuty> {
    rolling_restart::duty(&seen.state, &seen.config.name, started(seen)?)
}

/// When the running server was started.
fn started(seen: &Observation) -> Option<&String> {
    seen.probe().map(|probe| &probe.start_time)
}
