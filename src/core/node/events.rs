//! Passes events and operators' requests to the parts that they concern.

use super::Core;
use super::action::{Action, Event};
use super::failsafe::FailsafeRequest;
use super::observation::Observation;
use super::operation::{Operation, Slot};
use super::restarts::{Phase, Subject};
use crate::cluster::{NodeRequest, RequestResult, ResultCode};
use crate::decide::view;

impl Core {
    pub(super) fn handle_event(&mut self, event: Event, observed: &Observation) {
        let now = observed.now;
        match event {
            Event::Observe => {}
            Event::ReportRequested => {
                self.publisher.report_requested(now);
                self.primary.report_requested(now);
            }
            Event::Finished(slot, done) => {
                if let Some(operation) = self.operations.take(slot) {
                    self.finish(&operation, done, observed);
                }
            }
            Event::ArmFailed(epoch) => {
                self.operations.take(Slot::Main);
                self.replication.forget_written();
                self.end_epoch(epoch, "the guard did not accept the lease deadline".to_owned());
            }
            Event::DiskChecked(check) => self.readiness.disk_checked(check, now, &mut self.out),
            Event::Checked(check, result) => self.tests.checked(&check, result, now),
            Event::BinaryChecked(result) => {
                let is_stopping = self.shutdown.is_stopping();
                if self
                    .restarts
                    .binary_checked(result, is_stopping, observed, &mut self.out)
                {
                    self.shutdown.stop();
                }
            }
            Event::Reached(primary, found) => self.primary.reached(primary, found, now),
            Event::ConfigurationSaved => self.server.saved(),
            Event::Reread => self.replication.require_reload(),
            Event::Request(request, ticket) => {
                if let Some(done) = self.handle_request(&request, ticket, observed) {
                    self.out.push(Action::Answer {
                        ticket,
                        done,
                        runs: false,
                    });
                }
            }
            Event::Stop => self.shut_down(observed),
        }
    }

    fn shut_down(&mut self, observed: &Observation) {
        if observed.state.pause.is_on() {
            self.out
                .info("shutting down; PostgreSQL is left as it is because the cluster is paused");
            self.out.push(Action::Release);
            return self.out.push(Action::Exit(Ok(())));
        }
        self.out.info("shutting down; stopping PostgreSQL first");
        let is_followed = |epoch| observed.others().any(|other| view::streams(other, epoch));
        if self.role.verified_epoch().is_some_and(is_followed) && !self.restarts.is_in_progress() {
            self.shutdown.prepare(observed.now);
        } else {
            self.shutdown.stop();
        }
    }

    /// Returns the answer, unless it follows later.
    fn handle_request(
        &mut self,
        request: &NodeRequest,
        ticket: u64,
        observed: &Observation,
    ) -> Option<RequestResult> {
        let situation = self.situation(observed);
        match request {
            NodeRequest::Restart { request } => {
                let subject = Subject {
                    situation: &situation,
                    server: &self.server,
                    reported: self.publisher.report().postgres.as_ref(),
                    blocking: self.blocking_operation(),
                };
                let answer = self.restarts.request(request, ticket, &subject, &mut self.out);
                if answer.is_none() {
                    self.restart_begun();
                }
                answer
            }
            NodeRequest::CancelRestart => Some(self.restarts.cancel_scheduled()),
            NodeRequest::Reinitialize { force, from_leader } => {
                Some(self.reinitialize(*force, *from_leader, observed))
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
                let answer = self.failsafe.give(request, &situation, &mut self.out);
                Some(answer.unwrap_or_else(RequestResult::from))
            }
            // These concern the node file and the configuration only.
            NodeRequest::ValidateConfig { .. }
            | NodeRequest::Reload
            | NodeRequest::AnnounceCrash
            | NodeRequest::Rehearse { .. }
            | NodeRequest::CheckUpgrade { .. }
            | NodeRequest::ReadDifference { .. }
            | NodeRequest::ListBackups
            | NodeRequest::ListBackupsIn(_)
            | NodeRequest::CheckSessionMoves
            | NodeRequest::FindLosses { .. }
            | NodeRequest::CompareVersions => Some(RequestResult::text(
                ResultCode::Failed,
                "internal error: this request is not handled by the node loop",
            )),
        }
    }

    pub(super) fn restart_begun(&mut self) {
        self.role.forget_prepared_stop();
        self.callbacks.expect_stop(true);
        if self.restarts.phase() == Some(Phase::StartsStandby) {
            self.complete_in_pause();
        }
    }

    /// Replaces the data of a replica by a new copy.
    fn reinitialize(&mut self, force: bool, from_leader: bool, observed: &Observation) -> RequestResult {
        if let Some(why) = self.copy.why_no_reinit(observed) {
            return RequestResult::text(ResultCode::Unavailable, why);
        }
        if !force && let Some(why) = self.restarts.why_busy(self.blocking_operation()) {
            return RequestResult::text(ResultCode::Unavailable, why);
        }
        self.out.info("reinitialization requested by an operator");
        if self.operations.main().is_some_and(Operation::may_abort) {
            self.operations.abort(Slot::Main, &mut self.out);
        }
        self.restarts
            .failed(Some("reinitialization was requested"), &mut self.out);
        self.copy.request_reinit(from_leader, &self.situation(observed));
        RequestResult::text(ResultCode::Done, "reinitialize started")
    }

    /// Patroni's word for the running operation, if a request must not disturb it.
    pub(super) fn blocking_operation(&self) -> Option<&'static str> {
        match self.operations.main()? {
            Operation::Clone { .. } if self.copy.is_reinit_requested() => Some("reinitialize"),
            Operation::Clone { .. } | Operation::Bootstrap { .. } | Operation::Adopt { .. } => {
                Some("bootstrap")
            }
            Operation::Rewind { .. } => Some("pg_rewind"),
            Operation::Promote { .. } => Some("promote"),
            Operation::Restart { .. } => Some("restart"),
            _ => None,
        }
    }

    /// Lets an operator's request continue, even during a pause, until this node streams from the primary.
    pub(super) fn complete_in_pause(&mut self) {
        self.completes_request = true;
        self.copy.forget_stream();
    }
}
