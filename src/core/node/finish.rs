//! Ledger records, state changes and log messages at the end of an operation.

use super::Core;
use super::action::{Action, Unfit};
use super::ledger::LedgerRecord;
use super::observation::Observation;
use super::operation::{Operation, OperationResult};
use super::slots::SlotWork;
use crate::cluster::{Epoch, Failure, Fork};

/// Shortest time without promotion after `pre_promote` has refused one, ms.
const DECLINED_MS: u64 = 10_000;

impl Core {
    /// Applies the result of an operation.
    pub(super) fn finish(&mut self, operation: &Operation, done: OperationResult, observed: &Observation) {
        match operation {
            Operation::Target(work) => {
                return self.target.finished(&work.duty, done, observed, &mut self.out);
            }
            Operation::MoveData(_) => {
                self.readiness.data_moved(observed.now);
                self.copy.forget_directory();
            }
            Operation::Exchange(_) => {
                // Even a failed exchange may have renamed the directories.
                self.target.exchanged(observed.now);
                self.readiness.data_moved(observed.now);
                self.copy.forget_directory();
                self.out.push(Action::FindBinaries);
            }
            _ => {}
        }
        if operation.configures() {
            self.settings_check.written(observed.now);
        }
        match done {
            OperationResult::Inspected(found, founding) => {
                self.server
                    .update_problem(self.copy.inspected(found, founding, observed.now, &mut self.out));
            }
            OperationResult::End(left, fork) => {
                self.server
                    .update_problem(self.copy.end_read(left, fork, observed, &mut self.out));
            }
            // An operator may be working on the directory.
            OperationResult::DataGone if !self.policy(observed).may_intervene => {
                let fork = self.copy.facts().fork;
                self.server
                    .update_problem(self.copy.end_read(None, fork, observed, &mut self.out));
            }
            OperationResult::DataGone => self.copy.forget_directory(),
            OperationResult::Promoted(epoch, fork) => self.on_promoted(operation, epoch, fork, observed),
            OperationResult::Declined(epoch, why) => self.on_declined(epoch, why, observed),
            OperationResult::NotPromoted(epoch, why) => {
                self.on_not_promoted(operation, epoch, &why, observed)
            }
            OperationResult::Promised(promise) => {
                self.replication.promised(promise, self.ledger().promised);
            }
            OperationResult::Started { raised } => {
                self.server.clear_problem();
                let written = self.replication.written();
                self.postmaster.set_armed(
                    observed.guard.postmaster.is_some() && written.is_some_and(|it| !it.is_nameless()),
                );
                // Only a reload tells the server that its file has other values.
                if raised {
                    self.replication.require_reload();
                }
                if matches!(operation, Operation::RestartStandby { .. }) {
                    self.restarts.succeeded(&mut self.out);
                }
            }
            OperationResult::SlotsMaintained(logical) => {
                for problem in self.slots.found(*logical) {
                    self.out.warn(problem);
                }
                self.on_success(operation, observed);
            }
            OperationResult::RestoredBackup => self.on_cloned(operation, true, observed),
            OperationResult::Succeeded | OperationResult::Target(_) => self.on_success(operation, observed),
            OperationResult::Failed(why) if matches!(operation, Operation::Inspect { .. }) => {
                self.readiness.doubt(observed.now);
                self.server.update_problem(self.copy.inspection_failed(
                    &why.to_string(),
                    observed.now,
                    &mut self.out,
                ));
            }
            OperationResult::Failed(why) => self.on_failure(operation, &why, observed),
        }
    }

    /// `is_backup`: the copy was restored from the repository.
    fn on_cloned(&mut self, operation: &Operation, is_backup: bool, observed: &Observation) {
        let Operation::Clone { from, .. } = operation else {
            return;
        };
        if self.copy.is_reinit_requested() {
            self.complete_in_pause();
        }
        self.copy.cloned(from, is_backup, observed, &mut self.out);
        self.server.clear_problem();
    }

    fn on_not_promoted(&mut self, operation: &Operation, epoch: Epoch, why: &str, observed: &Observation) {
        self.out
            .error(format!("could not become primary (epoch {epoch}): {why}"));
        if !matches!(operation, Operation::Promote { .. }) {
            self.out.call_back(self.callbacks.failed_start());
        }
        self.server
            .set_problem(format!("could not become primary: {why}"));
        self.readiness.doubt(observed.now);
        self.readiness
            .promotion_failed(format!("it could not become primary: {why}"), observed.now);
        self.copy.promotion_failed();
    }

    fn on_promoted(
        &mut self,
        operation: &Operation,
        epoch: Epoch,
        fork: Option<Fork>,
        observed: &Observation,
    ) {
        self.copy.promoted(fork);
        if let Some(min) = observed.state.min_wal
            && fork.is_none_or(|fork| observed.state.is_short(fork))
        {
            let at = fork.map_or("an unknown position".to_owned(), |fork| fork.switch.to_string());
            let why = format!(
                "its recovery ended at {at}, but it must replay WAL up to {} to become primary",
                min.lsn
            );
            self.readiness.promotion_failed(why.clone(), observed.now);
            return self.begin(Operation::Fence(why), observed);
        }
        // Only a promotion, which may have preceded a restart of the daemon, defers the first checkpoint.
        let is_checkpointed = !matches!(
            operation,
            Operation::Promote { .. } | Operation::ContinuePrimary { .. }
        );
        self.role.verified(epoch, is_checkpointed);
        if matches!(operation, Operation::ContinuePrimary { .. }) {
            self.out.record(|ledger| ledger.is_adopted = false);
            self.settings_check.taken_over();
            self.out.info(format!(
                "primary (epoch {epoch}): continuing after a restart of the daemon"
            ));
            return;
        }
        self.readiness.promotion_succeeded();
        if matches!(operation, Operation::Bootstrap { .. } | Operation::Adopt { .. }) {
            self.copy.bootstrapped(observed.now, &mut self.out);
        }
        // The probe must see the new role now, not after its interval: clients wait for it.
        self.out.push(Action::Probe);
        if matches!(operation, Operation::Promote { .. }) {
            // Log monitors that were written for Patroni match this line.
            self.out.info("promoted self to leader by acquiring session lock");
        }
        self.out
            .info(format!("primary (epoch {epoch}): accepting writes"));
    }

    /// Handles a promotion that was refused, for example by `pre_promote`, before anything was changed: the standby continues as one.
    fn on_declined(&mut self, epoch: Epoch, why: String, observed: &Observation) {
        self.out.warn(format!("not promoted (epoch {epoch}): {why}"));
        let backoff_ms = observed.settings.ttl_ms.max(DECLINED_MS);
        let until = observed.now.plus(backoff_ms);
        self.readiness.promotion_declined(why.clone(), until);
        self.server.set_problem(why.clone());
        self.out.push(Action::Disarm);
        self.end_epoch(epoch, why);
    }

    fn on_success(&mut self, operation: &Operation, observed: &Observation) {
        match operation {
            Operation::ArchiveRemaining(_) => self.role.archived_remaining(),
            Operation::MaintainPrimary { work, .. } => {
                self.role.checkpointed();
                self.forget_dismissed(work.as_deref());
            }
            Operation::SyncStandbySlots(work) => self.forget_dismissed(Some(work)),
            Operation::Prepare { epoch, before, .. } if self.role.epoch() == Some(*epoch) => {
                if let Some(stop) = self.role.planned_stop_mut() {
                    stop.checkpointed(before, observed, &mut self.out);
                }
            }
            Operation::Configure { .. } => {
                if observed.holds_logins() {
                    self.out.push(Action::Probe);
                }
                let due = self.callbacks.reloaded();
                self.out.call_back(due);
            }
            Operation::MoveData(step) => self.server.update_problem(self.copy.moved(*step, &mut self.out)),
            Operation::ArmStandby(postmaster) => {
                self.postmaster
                    .set_armed(observed.guard.postmaster == Some(*postmaster));
            }
            Operation::Stop(_) | Operation::Cutover { .. } => self.copy.forget_end(observed.now),
            Operation::Exchange(_) => {
                self.out.record(LedgerRecord::complete_exchange);
                self.server.clear_problem();
            }
            Operation::Clear => self.copy.forget_directory(),
            Operation::Prove {
                synced,
                is_barrier_only,
                ..
            } => {
                self.server.clear_problem();
                if !is_barrier_only {
                    self.replication
                        .proved(*synced, &observed.state, self.operations.is_idle());
                }
                if self.role.proved(synced.epoch) {
                    self.out.info(format!(
                        "primary (epoch {}): synchronous standbys caught up; accepting connections",
                        synced.epoch
                    ));
                }
            }
            Operation::Rewind { .. } => {
                self.copy.rewound(observed, &mut self.out);
                self.server.clear_problem();
            }
            Operation::Clone { .. } => self.on_cloned(operation, false, observed),
            _ => {}
        }
    }

    fn forget_dismissed(&mut self, work: Option<&SlotWork>) {
        let dismissed = work.map(|work| work.dismissed.clone()).unwrap_or_default();
        let lingering = self.slots.lingering().to_vec();
        self.out.record(|ledger| {
            ledger
                .slots
                .retain(|name| !dismissed.contains(name) || lingering.contains(name));
        });
    }

    fn on_failure(&mut self, operation: &Operation, failure: &Failure, observed: &Observation) {
        let what = operation.kind();
        let why = failure.to_string();
        self.readiness.doubt(observed.now);
        self.out.warn(format!("{what} failed: {why}"));
        self.server.set_problem(format!("{what} failed: {why}"));
        self.retries.failed(operation, observed.now);
        self.copy.failed(operation, failure, observed.now);
        match operation {
            Operation::ContinuePrimary { .. } => self.begin(Operation::Fence(why), observed),
            Operation::Prepare { .. } if failure.is_permanent() => {
                if self.role.planned_stop_mut().is_some_and(|stop| stop.give_up(why)) {
                    self.server.clear_problem();
                }
            }
            Operation::Stop(_) => self.role.killed(observed.now),
            // Only a person can make room for the database cluster.
            Operation::Clear => self.out.push(Action::Exit(Err(Unfit::Misplaced(why)))),
            Operation::RestartStandby { .. } => {
                if observed.guard.postmaster.is_some() {
                    // It runs with its former settings, and its report lists which ones were refused.
                    self.server.clear_problem();
                }
                self.restarts.failed(Some(&why), &mut self.out);
            }
            Operation::Cutover { .. } if observed.guard.postmaster.is_some() => {
                self.server.restart_in_place_after(None)
            }
            Operation::Configure { .. } => self.replication.forget_written(),
            // It is repeated, at the latest by a promotion.
            Operation::ArmStandby(_) => self.server.clear_problem(),
            Operation::SyncStandbySlots(_) | Operation::MaintainPrimary { .. } => self.slots.forget(),
            _ => {}
        }
    }
}
