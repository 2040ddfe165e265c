//! Ledger records, state changes and log messages at the start of an operation.
//!
//! Invariant: a postmaster is started or promoted as primary only after (1) the ledger has recorded the epoch as used and
//! (2) the guard has received the lease's deadline, in this order; and never twice in the same epoch. Every operation that
//! leaves unusable data if interrupted is in the ledger before it begins.

use super::Core;
use super::action::Action;
use super::data::{DataCopy, DataDirStatus};
use super::next::Step;
use super::observation::Observation;
use super::operation::Kind;
use super::operation::{Cutover, DesiredConfig, Operation, Running, Slot, Stop};
use super::role::LocalRole;
use super::server::StopCause;
use super::slots::SlotWork;
use crate::cluster::{Epoch, Incarnation, Origin};
use crate::decide::duty::Data;
use crate::node::ledger::DataOperation;

/// Interval of checks why a standby's replay is paused, ms; an operator may have paused it.
const RAISE_EVERY_MS: u64 = 5_000;
/// Shortest interval between two attempts to unblock a standby, ms.
const UNBLOCK_EVERY_MS: u64 = 100;

impl Core {
    /// Takes a step.
    pub(super) fn take_step(&mut self, step: Step, observed: &Observation) {
        match step {
            Step::Begin(Operation::StartStandby(..)) if self.copy.cannot_catch_up() => {
                self.data.data = Data::Broken(
                    "PostgreSQL has repeatedly exited while it replayed the WAL archive".to_owned(),
                );
            }
            Step::Begin(operation) => self.begin(operation, observed),
            Step::Inspect => self.data = DataDirStatus::default(),
            Step::RequireReinit(why) => {
                self.retries.forget_rewind();
                self.data.data = Data::Broken(why);
            }
            Step::AbandonEpoch(epoch) => {
                self.record(|ledger| ledger.used = epoch);
                self.begin_epoch(epoch);
                self.server.stopping(StopCause::NotElected(epoch));
                self.record_running(
                    Operation::Fence("it is not running as the elected primary".to_owned()),
                    observed,
                );
            }
            Step::End(epoch) => self.server.end(epoch, "PostgreSQL is not running"),
            Step::TakeOwnership => self.record(|ledger| ledger.is_adopted = false),
            Step::Blocked(why) => self.server.set_problem(why),
        }
    }

    /// Begins an operation.
    pub(super) fn begin(&mut self, operation: Operation, observed: &Observation) {
        let now = observed.now;
        if super::target::uses_target(&operation) {
            self.release_target();
        }
        self.stall.begun(&operation, now);
        match &operation {
            Operation::Inspect { .. }
            | Operation::ReadEnd { .. }
            | Operation::Resume { .. }
            | Operation::Clear
            | Operation::Target(_)
            | Operation::ArmStandby(_)
            | Operation::Prove { .. } => {}
            Operation::Bootstrap {
                epoch,
                wanted,
                create,
                ..
            } => {
                if *create {
                    self.record(|ledger| ledger.doing = Some(DataOperation::Bootstrap));
                }
                self.use_epoch(*epoch, Origin::Bootstrap, wanted);
            }
            Operation::Adopt { epoch, wanted } => {
                self.use_epoch(*epoch, Origin::Bootstrap, wanted);
                self.replication.adopted();
            }
            Operation::Restart { epoch, wanted, .. } => self.use_epoch(*epoch, Origin::Restart, wanted),
            Operation::Promote { epoch, wanted, .. } => self.use_epoch(*epoch, Origin::Promotion, wanted),
            Operation::ArchiveRemaining(_) => {}
            Operation::StartStandby(wanted, _) => {
                self.copy.starts = self.copy.starts.saturating_add(1);
                self.actions.push(Action::Disarm);
                self.replication.configure_standby(wanted.clone());
            }
            Operation::Configure { wanted, answers } => {
                self.postmaster.is_armed &= !wanted.is_nameless();
                self.replication.configure(wanted.clone(), *answers);
            }
            Operation::RestartStandby { wanted, .. } => {
                self.replication.configure_standby(wanted.clone());
                if let Some(restart) = &mut self.requests.restart {
                    restart.begun = true;
                } else {
                    self.actions
                        .warn("restarting the standby: its binaries were replaced, and it does not stream");
                    self.callbacks.expect_stop(true);
                    self.retries.postpone(Kind::Raise, now.plus(RAISE_EVERY_MS));
                }
            }
            Operation::RestartForParameters(_) => {
                self.retries.postpone(Kind::Raise, now.plus(RAISE_EVERY_MS))
            }
            Operation::Unblock { .. } => self.retries.postpone(Kind::Unblock, now.plus(UNBLOCK_EVERY_MS)),
            Operation::MaintainPrimary { work, .. } => {
                if let Some(work) = work {
                    self.begin_slots(work, observed);
                }
            }
            Operation::SyncStandbySlots(work) => self.begin_slots(work, observed),
            Operation::CopySlots {
                wanted,
                missing,
                stranded,
            } => {
                self.slots.restarts(observed.now);
                let (word, names) = match missing {
                    Some(missing) => ("to copy", [&missing.names[..], &missing.to_synchronize].concat()),
                    None => ("to remove", stranded.clone()),
                };
                self.actions.info(format!(
                    "restarting the standby {word} the logical replication slots {}",
                    names.join(", ")
                ));
                self.callbacks.expect_stop(true);
                self.replication.configure_standby((**wanted).clone());
            }
            Operation::Promise { epoch, .. } => {
                if self.ledger.promised < *epoch {
                    self.replication.void_promise();
                    self.record(|ledger| ledger.promised = *epoch);
                }
                // The operation changes PostgreSQL's settings whether or not it succeeds.
                self.replication.forget_written();
            }
            Operation::Prepare { epoch, grace_ms, .. } => {
                let asked = observed.state.switchover.as_ref().filter(|_| grace_ms.is_none());
                if let Some((word, begun)) = asked.and_then(|asked| Some((asked.word(), asked.of(*epoch)?))) {
                    self.actions
                        .info(format!("starting {word} to {}: writing a checkpoint", begun.to));
                }
            }
            Operation::Fence(why) => {
                if self.ledger.doing.is_some() {
                    self.data = DataDirStatus::default();
                }
                self.actions
                    .warn(format!("stopping PostgreSQL immediately: {why}"));
                self.callbacks.expect_stop(false);
                self.role.killed(now);
                self.server.stopping(StopCause::Fence(why.clone()));
            }
            Operation::Stop(stop) => self.begin_stop(stop, observed),
            Operation::Clone { from, copy, why, .. } => {
                let place = from
                    .at
                    .as_ref()
                    .map_or("a backup".to_owned(), ToString::to_string);
                let place = if from.repository.is_some() {
                    format!("the backup repository or {place}")
                } else {
                    place
                };
                self.actions.info(format!("copying the data from {place}: {why}"));
                self.replace_data(DataOperation::Clone, *copy);
            }
            Operation::Cutover { cutover, .. } => {
                let (message, cause) = match cutover {
                    Cutover::Upgrade(_) => (
                        "starting the cutover to the other major version; clients must wait",
                        StopCause::Upgrade,
                    ),
                    Cutover::Restore(_) => (
                        "stopping PostgreSQL for the cutover of a restore",
                        StopCause::Restore,
                    ),
                };
                self.actions.info(message);
                self.server.stopping(cause);
                // If the cutover is abandoned, a failover would void the target instance or the copy.
                self.server.restart_in_place_after(self.role.epoch());
                self.abort(Slot::Proof);
                self.callbacks.expect_stop(false);
                // The operation changes PostgreSQL's settings whether or not it succeeds.
                self.replication.forget_written();
            }
            Operation::MoveData(step) => self.begin_move(*step, observed),
            Operation::Exchange(_) => {
                let copy = observed
                    .state
                    .member(&observed.config.name)
                    .and_then(|member| member.info.incarnation);
                self.record(|ledger| ledger.exchanging = observed.state.system_id.zip(copy));
                self.finish_in_pause();
                self.actions.info(
                    "upgrade cutover: swapping the data directory with that of the other major version",
                );
                self.callbacks.expect_stop(false);
                self.replication.forget_written();
            }
            Operation::Rewind { copy, why, .. } => {
                self.actions.info(format!("rewinding: {why}"));
                self.replace_data(DataOperation::Rewind, *copy);
                self.retries.rewinding(self.data.end);
            }
        }
        self.record_running(operation, observed);
    }

    /// A permanent slot is in the ledger before it exists, so that it is dropped once it is permanent no longer.
    fn begin_slots(&mut self, work: &SlotWork, observed: &Observation) {
        self.record(|ledger| ledger.slots.extend(work.permanent.keys().cloned()));
        self.slots.begun(work, observed);
    }

    fn record_running(&mut self, operation: Operation, observed: &Observation) {
        self.actions.push(Action::Begin(operation.clone()));
        let slot = operation.slot();
        *self.operations.at(slot) = Some(Running {
            operation,
            begun: observed.now,
        });
    }

    fn begin_epoch(&mut self, epoch: Epoch) {
        self.role = LocalRole::new(Some(epoch));
        self.server.begin_epoch();
    }

    /// Begins an epoch as primary: first the ledger, then the guard's deadline, then PostgreSQL.
    fn use_epoch(&mut self, epoch: Epoch, origin: Origin, wanted: &DesiredConfig) {
        self.record(|ledger| ledger.used = epoch);
        self.actions.push(Action::Arm(epoch));
        self.begin_epoch(epoch);
        self.replication.configure_first(wanted.clone());
        // The server's slots may have been dropped while it was a standby, or never created.
        self.slots.forget();
        self.retries.allow(Kind::Maintain);
        let how = match origin {
            Origin::Bootstrap => "the first primary",
            Origin::Promotion => "primary by promotion",
            Origin::Restart => "primary again by restarting PostgreSQL",
            Origin::Standby => "the standby leader",
        };
        self.actions.info(format!("becoming {how} (epoch {epoch})"));
    }

    /// The new copy gets its identity first: what the old one has acknowledged must not be expected of it, even if the
    /// operation is interrupted.
    pub(super) fn replace_data(&mut self, doing: DataOperation, copy: Incarnation) {
        // A clone that fails is repeated.
        self.copy = DataCopy {
            is_kept: self.copy.is_kept,
            ..DataCopy::default()
        };
        self.replication.void_promise();
        let reinit = self.reinit;
        self.record(|ledger| {
            ledger.doing = Some(doing);
            ledger.exchanging = None;
            ledger.incarnation = Some(copy);
            ledger.found_data = false;
            reinit.record(ledger);
        });
    }

    fn begin_stop(&mut self, stop: &Stop, observed: &Observation) {
        match stop {
            Stop::Standby { why } => {
                if let Some(why) = why {
                    self.actions.warn(format!("stopping the standby: {why}"));
                    self.server.stopping(StopCause::Standby(why.clone()));
                }
                self.callbacks.expect_stop(false);
                self.data.set_end(None, observed.now);
            }
            Stop::Leaving { .. } => {
                self.server.stopping(StopCause::Daemon);
                self.callbacks.expect_stop(false);
            }
            Stop::Switchover { word, to, .. } => {
                self.actions
                    .info(format!("stopping PostgreSQL for the {word} to {to}"));
                self.server.stopping(StopCause::Switchover(word, to.clone()));
                self.abort(Slot::Proof);
                self.finish_in_pause();
                self.callbacks.expect_stop(false);
            }
            Stop::Restart(epoch) => {
                self.actions.info("stopping PostgreSQL for the restart");
                self.server.stopping(StopCause::Restart);
                self.abort(Slot::Proof);
                if let Some(restart) = &mut self.requests.restart {
                    restart.ending = Some(*epoch);
                }
            }
            Stop::Demoted => {
                self.actions
                    .info("stopping PostgreSQL: this cluster is being demoted to a standby cluster");
                self.server.stopping(StopCause::Demotion);
                self.abort(Slot::Proof);
                self.finish_in_pause();
                self.callbacks.expect_stop(false);
            }
            Stop::Begun => {
                self.actions.warn(
                    "PostgreSQL received an external shutdown request and is rejecting connections; \
                     completing the shutdown",
                );
                self.server.stopping(StopCause::External);
                self.abort(Slot::Proof);
            }
        }
    }
}
