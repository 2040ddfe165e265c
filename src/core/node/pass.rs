//! One pass over the parts, which follows every event. [`Core::pass`] states the order.

use super::action::{Action, Unfit};
use super::next::Step;
use super::observation::Observation;
use super::operation::{Kind, Operation, Slot};
use super::planned_stop::{self, Purpose};
use super::restarts::Subject;
use super::role::LocalRole;
use super::settings_check::{Expected, Finding};
use super::{Core, pause, target};
use crate::cluster::{Epoch, Moment};
use crate::decide::duty::{Duty, Process};
use crate::decide::lease;
use crate::guard::Exit;

/// Time that a stopping daemon gives the leader to learn that its epoch has ended, ms.
const FAREWELL_MS: u64 = 1_000;

impl Core {
    /// Each stage uses the results of the earlier ones. Fails if this node must not take part.
    pub(super) fn pass(&mut self, observed: &Observation) -> Result<(), Unfit> {
        // 1. What is true now. A guard that hangs is handled even if the daemon is about to end.
        let has_deadline = self.role.epoch().is_some() && self.policy(observed).may_intervene;
        let renews = self.pulse.update(observed, has_deadline, &mut self.out);
        if let Some(why) = &observed.group.fatal
            && !self.is_withdrawing(observed)
        {
            return Err(Unfit::Raft(why.clone()));
        }
        self.observe_machine(observed);
        self.observe_cluster(observed)?;
        self.observe_replay(observed);
        self.observe_end(observed);
        self.observe_wal(observed)?;
        self.observe_server(observed);
        self.observe_modes(observed);

        // 2. The duty.
        (self.duty_rule, self.duty) = self.decide_duty(observed);

        // 3. What depends on the duty. An operation that it no longer requires ends before others begin.
        self.follow_duty(observed);
        self.advance_restarts(observed);
        if !matches!(self.duty, Duty::Fence(_)) {
            self.abort_stale(observed);
        }
        self.advance_planned_stop(observed);

        // 4. The operations toward the duty.
        self.begin_operations(observed);

        // 5. The report, which includes those.
        self.publish(observed, renews);
        self.exit_when_down(observed);
        Ok(())
    }

    /// Records crashes, the free space of the disk, and what the target instance of an upgrade is for.
    fn observe_machine(&mut self, observed: &Observation) {
        if let Some(section) = &observed.config.postgresql {
            let guard = &observed.guard;
            let now = observed.now;
            // After its deadline the guard stops a primary, and a dying guard takes PostgreSQL with it.
            let has_expired = self.role.epoch().is_some() && now >= lease::stop_at(observed.lease.until);
            let is_expected =
                self.operations.stops() || has_expired || guard.last_exit == Some(Exit::GuardDied);
            if self
                .readiness
                .saw(guard.postmaster, is_expected, &observed.last_exit(), now)
            {
                self.out.call_back(self.callbacks.ended());
                self.out.push(Action::LogPortOwner);
            }
            if let Some(need) = self.readiness.update(&section.data_dir, now) {
                self.out.push(Action::CheckDisk(need));
            }
        }
        self.target.observe(observed, &mut self.operations, &mut self.out);
    }

    /// Records the agreed state and the leader's answer.
    fn observe_cluster(&mut self, observed: &Observation) -> Result<(), Unfit> {
        self.may_take_part(observed)?;
        let Observation { answer, state, .. } = observed;
        // An older release then refuses the Raft directory before it changes anything.
        if let Some(level) = state.raised_level {
            self.out
                .record(|ledger| ledger.version = ledger.version.max(level.into()));
        }
        if self.ledger().is_adopted && self.process(observed) == Process::Down && self.operations.is_idle() {
            self.out.record(|ledger| ledger.is_adopted = false);
        }
        if !self.is_caught_up && answer.at > Moment(0) && state.revision >= answer.revision {
            self.is_caught_up = true;
            self.copy.give_up_earlier_epoch(observed, &mut self.out);
            if self.ledger().is_new {
                // The ledger was lost, so it is unknown which epochs were used here.
                self.out.record(|ledger| {
                    ledger.used = state.epoch;
                    ledger.is_new = false;
                });
            }
        }
        if let Some(primary) = self.primary.update(observed) {
            self.out.push(Action::CheckReachability(primary));
        }
        self.failsafe.expire(observed.now, &mut self.out);
        Ok(())
    }

    /// Records how far the running server has come.
    fn observe_replay(&mut self, observed: &Observation) {
        let situation = self.situation(observed);
        self.replication
            .review_promise(self.copy.observe_restore(&situation));
        self.copy.observe_replay(&situation, &self.tests, &mut self.out);
        self.postmaster.update(observed);
        self.replay_rate
            .update(observed.probe().map(AsRef::as_ref), observed.probed.at);
        let may_copy = situation.policy.may_intervene && self.retries.may(Kind::CopySlots, observed.now);
        self.slots.update(observed, may_copy);
        let state = &observed.state;
        let is_in_epoch =
            [self.copy.streamed_in(observed), situation.verified_epoch].contains(&Some(state.epoch));
        if is_in_epoch && state.is_confirmed() && state.timeline().is_some() {
            self.out.record(|ledger| ledger.reached = state.timeline());
            // Clients that wait for a promotion go first.
            if situation.is_idle && !self.primary.is_awaited(observed.now) {
                self.postmaster.mark_lineage(observed, &mut self.out);
            }
        }
    }

    /// Records how a postmaster would end, and that it has.
    fn observe_end(&mut self, observed: &Observation) {
        let process = self.process(observed);
        let has_leftovers = process == Process::Ending && observed.guard.connected;
        self.server.note_leftovers(has_leftovers, observed.now);
        if observed.guard.connected && observed.guard.postmaster.is_none() && self.is_end_unasked() {
            self.role.killed(observed.now);
        }
        if process == Process::Down
            && self.operations.is_idle()
            && let Some(epoch) = self.role.epoch()
        {
            let why = self.server.why_ended(epoch, observed);
            self.copy.forget_end(observed.now);
            self.out.push(Action::Disarm);
            self.end_epoch(epoch, why);
        }
    }

    /// Records that no postmaster is, or will become, primary in this epoch.
    pub(super) fn end_epoch(&mut self, epoch: Epoch, why: String) {
        self.role = LocalRole::new(None);
        self.server.end_running(epoch, why);
    }

    /// Compares the data with the cluster's. Whether its server has ended is known by now.
    fn observe_wal(&mut self, observed: &Observation) -> Result<(), Unfit> {
        let situation = self.situation(observed);
        self.copy
            .observe_primary(&situation, self.restarts.is_in_progress());
        self.replication
            .review_promise(self.copy.handle_shortfall(&situation, &mut self.out));
        // It may have a new incarnation now.
        let situation = self.situation(observed);
        self.replication
            .review_promise(self.copy.compare_wal(&situation, &self.duty, &mut self.out));
        if let Some(why) = self.why_foreign(observed) {
            return Err(Unfit::Misplaced(why));
        }
        let agreed = observed.state.system_id;
        if agreed.is_some() && self.copy.system_id() == agreed {
            self.out.record(|ledger| ledger.system_id = agreed);
        }
        Ok(())
    }

    /// Tests the server, tells the operator's callbacks its role, and checks its settings.
    fn observe_server(&mut self, observed: &Observation) {
        self.tests.run(
            observed,
            self.readiness.tablespaces(),
            self.copy.standstill(),
            &mut self.out,
        );
        let has_epoch = self.role.epoch().is_some();
        let leads = self.role.is_verified_primary() || observed.is_standby_leader();
        let due = self.callbacks.update(self.process(observed), has_epoch, leads);
        self.out.call_back(due);
        self.compare_settings(observed);
    }

    /// Compares the newest probe with the written and the agreed settings.
    fn compare_settings(&mut self, observed: &Observation) {
        self.settings_check.update(observed);
        if self.operations.main().is_some_and(Operation::configures) {
            return;
        }
        let Some(probe) = self.settings_check.probe(observed) else {
            return;
        };
        let promise = self.replication.promise().map(|promise| promise.epoch);
        let expected = Expected {
            is_primary: self.role.is_verified_primary(),
            was_reloaded: self.copy.last_seen().predates_reload(&probe),
            may_intervene: self.policy(observed).may_intervene,
            has_promised: promise.is_some() && promise == observed.state.primacy.fencing(),
            config: self.replication.loaded(),
        };
        for finding in self.settings_check.compare(observed, &probe, expected) {
            match finding {
                Finding::Unreplicated(why) => {
                    self.out.warn(format!(
                        "{why}: commits may have been acknowledged without standbys, so only this node may be \
                         primary for now"
                    ));
                    self.operations.abort(Slot::Proof, &mut self.out);
                    self.replication.forget_written();
                }
                Finding::PromiseVoid => {
                    self.out.warn(
                        "primary_conninfo was changed externally while an epoch is being fenced; stopping replication again",
                    );
                    self.replication.void_promise();
                }
                Finding::Changed(names) => {
                    self.out.warn(format!(
                        "external change of {names} detected; restoring the configured values. Hint: \
                         use `matriarch edit-config` to change a setting"
                    ));
                    self.replication.forget_written();
                }
                Finding::NeedsOperator(why) => self.out.warn(why),
            }
        }
    }

    /// Follows a pause, an operator's request for new data, and the roles of other clusters.
    fn observe_modes(&mut self, observed: &Observation) {
        if !observed.state.pause.is_on() || self.copy.streamed_in(observed).is_some() {
            self.completes_request = false;
        }
        let situation = self.situation(observed);
        if let Some(action) = pause::deadline_change(&situation) {
            self.out.push(action);
        }
        self.copy.review_replacement(&situation, &mut self.out);
        self.other_clusters.observe(&situation, &mut self.out);
    }

    /// Tells the parts the new duty.
    fn follow_duty(&mut self, observed: &Observation) {
        let situation = self.situation(observed);
        if !self.operations.stops() {
            let has_verified_settings =
                self.role.is_verified_primary() && !self.settings_check.awaits_record(observed);
            self.copy
                .record_seen(&situation, has_verified_settings, &mut self.out);
        }
        self.copy
            .follow_duty(&situation, self.operations.main(), &self.duty);
        if self.why_to_restart(observed).is_some() {
            self.server.restart_in_place_after(self.role.epoch());
        }
    }

    /// Answers a completed restart, and begins one that is due.
    fn advance_restarts(&mut self, observed: &Observation) {
        let serves = self.gate_is_open(observed);
        let subject = Subject {
            situation: &self.situation(observed),
            server: &self.server,
            reported: self.publisher.report().postgres.as_ref(),
            blocking: self.blocking_operation(),
        };
        self.restarts
            .review(&subject, self.operations.main(), serves, &mut self.out);
        if self.restarts.begin_due(&subject, &mut self.out) {
            self.restart_begun();
        }
    }

    /// Aborts the operations that the duty no longer requires.
    fn abort_stale(&mut self, observed: &Observation) {
        if self.is_proof_stale(observed) {
            self.operations.abort(Slot::Proof, &mut self.out);
        }
        // Commits may be waiting for a change of the synchronous set. The checkpoint is requested again afterward.
        if let Some(Operation::MaintainPrimary { checkpoint: true, .. }) = self.operations.main()
            && self.is_set_change_due(observed)
        {
            self.operations.abort(Slot::Main, &mut self.out);
            self.slots.forget();
        }
        // A stop that was called off needs a checkpoint of its own when it is asked for again.
        let is_planned =
            matches!(self.duty, Duty::StepDown(_) | Duty::Cutover(_)) || self.shutdown.is_preparing();
        if !is_planned && !self.restarts.is_in_progress() {
            self.role.forget_prepared_stop();
            self.operations.abort(Slot::Checkpoint, &mut self.out);
        }
        let Some(operation) = self
            .operations
            .main()
            .filter(|running| self.is_stale(running, observed))
        else {
            return;
        };
        self.out.info(format!(
            "canceling operation {}: it is no longer required",
            operation.kind()
        ));
        if matches!(operation, Operation::Clone { .. } | Operation::Rewind { .. }) {
            // What the operation has left behind is determined from the ledger, not from earlier inspections.
            self.copy.forget_directory();
        }
        self.operations.abort(Slot::Main, &mut self.out);
    }

    /// Begins, advances and ends the preparation of a planned stop. A shutdown proceeds when that is over.
    fn advance_planned_stop(&mut self, observed: &Observation) {
        let is_serving = self.is_serving();
        let purpose = match self.role.verified_epoch() {
            Some(epoch) if is_serving => Purpose::of(
                &self.duty,
                epoch,
                self.shutdown.is_preparing(),
                self.tests.results(),
                observed,
            ),
            _ => None,
        };
        if let Some(stop) = self.role.planned_stop_mut() {
            if stop.review(purpose.as_ref(), is_serving, observed, &mut self.out) {
                self.operations.abort(Slot::Checkpoint, &mut self.out);
            }
            if let Some(purpose) = &purpose
                && self.operations.at(Slot::Checkpoint).is_none()
            {
                stop.begin(purpose, observed.now);
            }
            stop.advance(observed, &mut self.out);
        }
        let Some(since) = self.shutdown.preparing_since() else {
            return;
        };
        let is_over = match purpose {
            Some(Purpose::Shutdown) => self.role.may_stop(),
            // It takes the place of that preparation, but not of its limit.
            Some(Purpose::Switchover(..)) => false,
            Some(Purpose::Cutover) | None => true,
        };
        if is_over || observed.now.since(since) > planned_stop::limit_ms(observed) {
            self.operations.abort(Slot::Checkpoint, &mut self.out);
            self.shutdown.stop();
        }
    }

    fn begin_operations(&mut self, observed: &Observation) {
        let mut steps = self.next_steps(observed);
        if let [Step::TakeOwnership] = steps[..] {
            self.take_step(Step::TakeOwnership, observed);
            steps = self.next_steps(observed);
        }
        for step in steps {
            self.take_step(step, observed);
        }
        let is_target_in_use =
            self.operations.at(Slot::Auxiliary).is_some() || self.operations.all().any(target::uses_target);
        let is_ready = observed.has_postgres()
            && self.is_caught_up
            && !self.shutdown.is_stopping()
            && !self.copy.directory().needs_inspection();
        if is_target_in_use || !is_ready {
            return;
        }
        let serves = self.publisher.report().serves;
        let situation = self.situation(observed);
        if let Some(operation) = self
            .target
            .next(&situation, self.copy.system_id(), serves, &mut self.out)
        {
            self.begin(operation, observed);
        }
    }

    fn publish(&mut self, observed: &Observation, renews: bool) {
        let situation = self.situation(observed);
        self.publisher
            .log(&situation, self.status_line(observed), &mut self.out);
        let is_ours = situation.is_caught_up && !situation.policy.is_adopted;
        let is_at_rest = situation.is_idle && matches!(situation.process, Process::Up(Some(_)));
        if is_ours
            && is_at_rest
            && !self.server.is_saving()
            && self.postmaster.save_configuration(observed, &mut self.out)
        {
            self.server.save();
        }
        if observed.guard.postmaster.is_some() {
            self.server.runs(&self.operations);
        }
        let report = self.report(observed);
        if report.offer.is_some() {
            self.copy.verified();
        }
        self.publisher.publish(report, renews, observed, &mut self.out);
    }

    /// Ends a stopping daemon once PostgreSQL is down, and the leader has had time to learn so.
    fn exit_when_down(&mut self, observed: &Observation) {
        // An adopted PostgreSQL that this cluster has not changed keeps running.
        let is_down = self.process(observed) == Process::Down || self.policy(observed).is_adopted;
        let may_exit = if !observed.has_postgres() {
            self.shutdown.is_stopping()
        } else if is_down && self.operations.is_idle() {
            let down_ms = self.shutdown.note_down(observed.now);
            down_ms.is_some_and(|ms| !observed.is_holder() || ms > FAREWELL_MS)
        } else {
            false
        };
        if !may_exit {
            return;
        }
        if observed.state.upgrade().is_some() && self.target.release(&mut self.operations, &mut self.out) {
            self.out.push(Action::StopTarget);
        }
        self.out.push(Action::Exit(Ok(())));
    }
}
