//! Ledger records, state changes and log messages at the end of an operation.

use super::Core;
use super::action::{Action, Unfit};
use super::data::DataDirStatus;
use super::observation::Observation;
use super::operation::{Operation, OperationResult};
use super::role::LocalRole;
use super::slots::SlotWork;
use crate::cluster::{Epoch, Failure, Fork};
use crate::decide::duty::Data;
use crate::postgres::WalOnDisk;

/// Shortest time without promotion after `pre_promote` has refused one, ms.
const DECLINED_MS: u64 = 10_000;
/// Attempts to read the WAL after which [`NO_WAL`] is reported.
const NO_WAL_AFTER: u32 = 2;
const NO_WAL: &str = "pg_wal holds no valid WAL record, so PostgreSQL is not started. Hint: restore pg_wal, or run `matriarch reinit \
                      CLUSTER MEMBER` while another member is primary";

impl Core {
    /// Applies the result of an operation.
    pub(super) fn finish(&mut self, operation: &Operation, done: OperationResult, observed: &Observation) {
        match operation {
            Operation::Target(work) => return self.finish_target(&work.duty, done, observed),
            Operation::MoveData(_) => {
                self.health.data_moved(observed.now);
                self.data = DataDirStatus::default();
            }
            Operation::Exchange(_) => {
                // Even a failed exchange may have renamed the directories.
                self.target.exchanged(observed.now);
                self.health.data_moved(observed.now);
                self.data = DataDirStatus::default();
                self.actions.push(Action::FindBinaries);
            }
            _ => {}
        }
        if operation.configures() {
            self.settings_check.written(observed.now);
        }
        match done {
            OperationResult::Inspected(found, founding) => {
                self.data.inspected(found, founding, &self.ledger);
                if let Some(why) = self.data.foreign.clone() {
                    // No reinitialization replaces files that are not ours. Data of another version may need other binaries.
                    self.reinit.is_pending = false;
                    self.actions.push(Action::FindBinaries);
                    return self.on_unavailable(why, observed);
                }
                if self.data.unavailable.take().is_some() {
                    self.server.clear_problem();
                    self.retries.read_succeeded();
                }
                if self
                    .ledger
                    .exchanging
                    .is_some_and(|(system_id, _)| self.data.system_id() == Some(system_id))
                {
                    self.on_exchanged();
                }
                self.mark_for_reinit();
                // Data that was found after an adoption or with a new Raft directory counts as a fresh copy: what it acknowledged is
                // unknown, so it counts only once it has followed the primary.
                if matches!(self.data.data, Data::Present { .. }) && self.ledger.incarnation.is_none() {
                    let copy = self.new_copy(observed);
                    self.record(|ledger| {
                        ledger.incarnation = Some(copy);
                        ledger.found_data = true;
                    });
                }
            }
            OperationResult::End(left, fork) => self.on_end_read(left, fork, observed),
            // In a pause an operator may be working on the directory.
            OperationResult::DataGone if observed.state.pause.is_on() => {
                self.on_end_read(None, self.data.fork, observed)
            }
            OperationResult::DataGone => self.data = DataDirStatus::default(),
            OperationResult::Promoted(epoch, fork) => self.on_promoted(operation, epoch, fork, observed),
            OperationResult::Declined(epoch, why) => self.on_declined(epoch, why, observed),
            OperationResult::NotPromoted(epoch, why) => {
                self.actions
                    .error(format!("could not become primary (epoch {epoch}): {why}"));
                self.health.doubt(observed.now);
                if !matches!(operation, Operation::Promote { .. }) {
                    let due = self.callbacks.failed_start();
                    self.actions.call_back(due);
                }
                self.server
                    .set_problem(format!("could not become primary: {why}"));
                let why = format!("it could not become primary: {why}");
                self.health.promotion_backoff.failed(why, observed.now);
                self.data.data = Data::Unknown;
                // Its WAL may be damaged: it is read again from the checkpoint, and compared with every standby's.
                self.wal.last_location = None;
                self.wal.saw_primary = false;
            }
            OperationResult::Promised(promise) => {
                self.replication.promised(promise, self.ledger.promised);
            }
            OperationResult::Started { raised } => {
                self.server.clear_problem();
                let written = self.replication.written();
                self.postmaster.is_armed =
                    observed.guard.postmaster.is_some() && written.is_some_and(|it| !it.is_nameless());
                // Only a reload tells the server that its file has other values.
                if raised {
                    self.replication.require_reload();
                }
                if matches!(operation, Operation::RestartStandby { .. }) {
                    self.end_restart(None);
                }
            }
            OperationResult::SlotsMaintained(logical) => {
                for problem in self.slots.found(*logical) {
                    self.actions.warn(problem);
                }
                self.on_success(operation, observed);
            }
            OperationResult::RestoredBackup => {
                let timeline = observed.state.timeline();
                let is_current =
                    matches!(operation, Operation::Clone { from, .. } if from.repository == timeline);
                self.copy.catches_up_in = is_current.then_some(observed.state.epoch);
                self.on_success(operation, observed);
            }
            OperationResult::Succeeded | OperationResult::Target(_) => self.on_success(operation, observed),
            OperationResult::Failed(why) if matches!(operation, Operation::Inspect { .. }) => {
                self.health.doubt(observed.now);
                self.on_unavailable(why.to_string(), observed);
            }
            OperationResult::Failed(why) => self.on_failure(operation, &why, observed),
        }
    }

    /// The data stays unknown: nothing is started or replaced, the node keeps its vote, and the inspection is repeated.
    fn on_unavailable(&mut self, why: String, observed: &Observation) {
        let why = format!("the data directory is unavailable: {why}");
        if self.data.unavailable.as_ref() != Some(&why) {
            self.actions.warn(why.clone());
        }
        self.retries.inspection_failed(observed.now);
        self.server.set_problem(why.clone());
        self.data.unavailable = Some(why);
    }

    /// The data is that of the other major version now: the copy that the agreed quorum counts on.
    fn on_exchanged(&mut self) {
        self.record(|ledger| {
            let (system_id, copy) = ledger.exchanging.take().unzip();
            ledger.system_id = system_id;
            ledger.incarnation = copy;
            ledger.reached = None;
            ledger.found_data = false;
            ledger.slots.clear();
        });
    }

    fn on_end_read(&mut self, left: Option<WalOnDisk>, fork: Option<Fork>, observed: &Observation) {
        let failed_reads = self.retries.failed_reads();
        if left.is_some() {
            self.retries.read_succeeded();
            if failed_reads > NO_WAL_AFTER {
                self.server.clear_problem();
            }
        } else {
            if failed_reads >= NO_WAL_AFTER {
                self.server.set_problem(NO_WAL);
            }
            if failed_reads == NO_WAL_AFTER {
                self.actions.error(NO_WAL);
            }
            self.retries.read_failed(observed.now);
        }
        self.data.set_end(left.map(|left| left.end), observed.now);
        let received = observed.probe().and_then(|probe| probe.received);
        self.data.last_read =
            left.map(|left| (left.end, received.filter(|_| observed.guard.postmaster.is_some())));
        self.data.is_damaged = left.is_some_and(|left| left.is_damaged);
        self.data.redo = left.map(|left| left.redo);
        self.data.fork = fork;
        if let Some(left) = left.filter(|_| observed.guard.postmaster.is_none()) {
            self.check_known_flush(left);
        }
    }

    fn on_promoted(
        &mut self,
        operation: &Operation,
        epoch: Epoch,
        fork: Option<Fork>,
        observed: &Observation,
    ) {
        self.data.fork = fork;
        if let Some(min) = observed.state.min_wal
            && fork.is_none_or(|fork| observed.state.is_short(fork))
        {
            let at = fork.map_or("an unknown position".to_owned(), |fork| fork.switch.to_string());
            let why = format!(
                "its recovery ended at {at}, but it must replay WAL up to {} to become primary",
                min.lsn
            );
            self.health.promotion_backoff.failed(why.clone(), observed.now);
            return self.begin(Operation::Fence(why), observed);
        }
        if let Some(primary) = self.role.in_epoch(epoch) {
            primary.is_verified = true;
            // Only a promotion, which may have preceded a restart of the daemon, defers the first checkpoint.
            primary.is_checkpointed =
                !matches!(operation, Operation::Promote { .. } | Operation::Resume { .. });
        }
        if matches!(operation, Operation::Resume { .. }) {
            self.record(|ledger| ledger.is_adopted = false);
            self.settings_check.taken_over();
            self.actions.info(format!(
                "primary (epoch {epoch}): continuing after a restart of the daemon"
            ));
            return;
        }
        self.health.promotion_backoff.succeeded();
        if matches!(operation, Operation::Bootstrap { .. } | Operation::Adopt { .. }) {
            self.data.data = Data::Unknown;
            let copy = self.ledger.incarnation.unwrap_or_else(|| self.new_copy(observed));
            self.record(|ledger| {
                ledger.doing = None;
                ledger.is_adopted = false;
                ledger.incarnation = Some(copy);
            });
        }
        // The probe must see the new role now, not after its interval: clients wait for it.
        self.actions.push(Action::Probe);
        if matches!(operation, Operation::Promote { .. }) {
            // Log monitors that were written for Patroni match this line.
            self.actions
                .info("promoted self to leader by acquiring session lock");
        }
        self.actions
            .info(format!("primary (epoch {epoch}): accepting writes"));
    }

    /// Handles a promotion that was refused, for example by `pre_promote`, before anything was changed: the standby continues as one.
    fn on_declined(&mut self, epoch: Epoch, why: String, observed: &Observation) {
        self.actions.warn(format!("not promoted (epoch {epoch}): {why}"));
        let backoff_ms = observed.settings.ttl_ms.max(DECLINED_MS);
        let until = observed.now.plus(backoff_ms);
        self.health.promotion_backoff.declined(why.clone(), until);
        self.server.set_problem(why.clone());
        self.actions.push(Action::Disarm);
        self.end_epoch(epoch, why);
    }

    fn on_success(&mut self, operation: &Operation, observed: &Observation) {
        match operation {
            Operation::ArchiveRemaining(_) => {
                if let LocalRole::NotPrimary {
                    has_archived_remaining,
                } = &mut self.role
                {
                    *has_archived_remaining = true;
                }
            }
            Operation::MaintainPrimary { work, .. } => {
                if let Some(primary) = self.role.primary_mut() {
                    primary.is_checkpointed = true;
                }
                self.forget_dismissed(work.as_deref());
            }
            Operation::SyncStandbySlots(work) => self.forget_dismissed(Some(work)),
            Operation::Prepare { epoch, before, .. } => self.on_checkpoint(*epoch, before, observed),
            Operation::Configure { .. } => {
                if observed.holds_logins() {
                    self.actions.push(Action::Probe);
                }
                let due = self.callbacks.reloaded();
                self.actions.call_back(due);
            }
            Operation::MoveData(step) => self.on_moved(*step),
            Operation::ArmStandby(postmaster) => {
                self.postmaster.is_armed = observed.guard.postmaster == Some(*postmaster);
            }
            Operation::Stop(_) | Operation::Cutover { .. } => self.data.set_end(None, observed.now),
            Operation::Exchange(_) => {
                self.on_exchanged();
                self.server.clear_problem();
            }
            Operation::Clear => self.data = DataDirStatus::default(),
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
                if let Some(primary) = self.role.in_epoch(synced.epoch)
                    && !primary.has_barrier
                {
                    primary.has_barrier = true;
                    self.actions.info(format!(
                        "primary (epoch {}): synchronous standbys caught up; accepting connections",
                        synced.epoch
                    ));
                }
            }
            Operation::Rewind { .. } | Operation::Clone { .. } => {
                self.copy.is_rewound_after_restore = matches!(operation, Operation::Rewind { .. })
                    && self
                        .data
                        .timeline
                        .is_some_and(|own| observed.state.predates_restore(own));
                // Which timeline this copy reaches is known once it has streamed again.
                self.record(|ledger| {
                    ledger.doing = None;
                    ledger.reached = None;
                });
                self.data = DataDirStatus::default();
                self.server.clear_problem();
                if matches!(operation, Operation::Clone { .. }) {
                    // The copy may be of another major version.
                    self.actions.push(Action::FindBinaries);
                    self.copy.is_kept = false;
                    self.retries.cloned(observed.now);
                    self.reinit.from_leader = false;
                    if std::mem::take(&mut self.reinit.is_pending) {
                        self.finish_in_pause();
                    }
                }
            }
            _ => {}
        }
    }

    fn forget_dismissed(&mut self, work: Option<&SlotWork>) {
        let dismissed = work.map(|work| work.dismissed.clone()).unwrap_or_default();
        let lingering = self.slots.lingering().to_vec();
        self.record(|ledger| {
            ledger
                .slots
                .retain(|name| !dismissed.contains(name) || lingering.contains(name));
        });
    }

    fn on_failure(&mut self, operation: &Operation, failure: &Failure, observed: &Observation) {
        let what = operation.kind();
        let why = failure.to_string();
        self.health.doubt(observed.now);
        self.actions.warn(format!("{what} failed: {why}"));
        self.server.set_problem(format!("{what} failed: {why}"));
        self.retries.failed(operation, failure, observed.now);
        match operation {
            Operation::Resume { .. } => self.begin(Operation::Fence(why), observed),
            Operation::Prepare { .. } if failure.is_permanent() => self.give_up_preparation(why),
            Operation::Stop(_) => self.role.killed(observed.now),
            // Only a person can make room for the database cluster.
            Operation::Clear => self.actions.push(Action::Exit(Err(Unfit::Misplaced(why)))),
            Operation::Rewind { .. } => {
                self.data.data = Data::Broken(format!("pg_rewind failed: {why}"));
            }
            Operation::RestartStandby { .. } => {
                if observed.guard.postmaster.is_some() {
                    // It runs with its former settings, and its report lists which ones were refused.
                    self.server.clear_problem();
                }
                self.end_restart(Some(why));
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
