//! Ledger records, state changes and log messages at the start of an operation.
//!
//! Invariant: a postmaster is started or promoted as primary only after (1) the ledger has recorded the epoch as used and
//! (2) the guard has received the lease's deadline, in this order; and never twice in the same epoch. Every operation that
//! leaves unusable data if interrupted is in the ledger before it begins.

use super::Core;
use super::action::Action;
use super::next::Step;
use super::observation::Observation;
use super::operation::{Cutover, DesiredConfig, Kind, Operation, Slot, Stop};
use super::restarts::Phase;
use super::role::LocalRole;
use super::server::StopCause;
use super::slots::SlotWork;
use crate::cluster::{DataMove, Epoch, Origin};
use crate::node::ledger::DataOperation;

/// Shortest interval between two restarts of a standby that nobody has requested, or checks whether one is needed, ms.
const REMEDIAL_RESTART_MS: u64 = 5_000;
/// Shortest interval between two attempts to unblock a standby, ms.
const UNBLOCK_EVERY_MS: u64 = 100;

impl Core {
    /// Takes a step.
    pub(super) fn take_step(&mut self, step: Step, observed: &Observation) {
        match step {
            Step::Begin(operation) => self.begin(operation, observed),
            Step::Inspect => self.copy.forget_directory(),
            Step::GiveUp(why) => self.copy.give_up(why),
            Step::AbandonEpoch(epoch) => {
                self.out.record(|ledger| ledger.used = epoch);
                self.begin_epoch(epoch);
                self.server.stopping(StopCause::NotElected(epoch));
                let fence = Operation::Fence("it is not running as the elected primary".to_owned());
                self.operations.begin(fence, observed.now, &mut self.out);
            }
            Step::End(epoch) => self.server.end(epoch, "PostgreSQL is not running"),
            Step::TakeOwnership => self.out.record(|ledger| ledger.is_adopted = false),
            Step::Blocked(why) => self.server.set_problem(why),
        }
    }

    /// Begins an operation.
    pub(super) fn begin(&mut self, operation: Operation, observed: &Observation) {
        let now = observed.now;
        if super::target::uses_target(&operation) {
            self.target.release(&mut self.operations, &mut self.out);
        }
        match &operation {
            Operation::Inspect { .. }
            | Operation::ReadEnd { .. }
            | Operation::ContinuePrimary { .. }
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
                    self.out
                        .record(|ledger| ledger.doing = Some(DataOperation::Bootstrap));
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
                self.out.push(Action::Disarm);
                self.replication.configure_standby(wanted.clone());
            }
            Operation::Configure { wanted, answers } => {
                if wanted.is_nameless() {
                    self.postmaster.set_armed(false);
                }
                self.replication.configure(wanted.clone(), *answers);
            }
            Operation::RestartStandby { wanted, .. } => {
                self.replication.configure_standby(wanted.clone());
                if self.restarts.is_in_progress() {
                    self.restarts.advance(Phase::RestartsStandby);
                } else {
                    self.out
                        .warn("restarting the standby: its binaries were replaced, and it does not stream");
                    self.callbacks.expect_stop(true);
                    self.retries
                        .postpone(Kind::RemedialRestart, now.plus(REMEDIAL_RESTART_MS));
                }
            }
            Operation::RestartForParameters(_) => self
                .retries
                .postpone(Kind::RemedialRestart, now.plus(REMEDIAL_RESTART_MS)),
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
                self.out.info(format!(
                    "restarting the standby {word} the logical replication slots {}",
                    names.join(", ")
                ));
                self.callbacks.expect_stop(true);
                self.replication.configure_standby((**wanted).clone());
            }
            Operation::Promise { epoch, .. } => {
                if self.ledger().promised < *epoch {
                    self.replication.void_promise();
                    self.out.record(|ledger| ledger.promised = *epoch);
                }
                // The operation changes PostgreSQL's settings whether or not it succeeds.
                self.replication.forget_written();
            }
            Operation::Prepare { epoch, grace_ms, .. } => {
                if grace_ms.is_none()
                    && let Some(asked) = &observed.state.switchover
                    && let Some(begun) = asked.of(*epoch)
                {
                    let word = asked.word();
                    self.out
                        .info(format!("starting {word} to {}: writing a checkpoint", begun.to));
                }
            }
            Operation::Fence(why) => {
                self.out.warn(format!("stopping PostgreSQL immediately: {why}"));
                self.callbacks.expect_stop(false);
                self.role.killed(now);
                self.server.stopping(StopCause::Fence(why.clone()));
            }
            Operation::Stop(stop) => self.begin_stop(stop),
            Operation::Clone { from, why, .. } => {
                let place = from
                    .at
                    .as_ref()
                    .map_or("a backup".to_owned(), ToString::to_string);
                let place = if from.repository.is_some() {
                    format!("the backup repository or {place}")
                } else {
                    place
                };
                self.out.info(format!("copying the data from {place}: {why}"));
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
                self.out.info(message);
                self.server.stopping(cause);
                // If the cutover is abandoned, a failover would void the target instance or the copy.
                self.server.restart_in_place_after(self.role.epoch());
                self.operations.abort(Slot::Proof, &mut self.out);
                self.callbacks.expect_stop(false);
                // The operation changes PostgreSQL's settings whether or not it succeeds.
                self.replication.forget_written();
            }
            Operation::MoveData(step) => self.begin_move(*step),
            Operation::Exchange(_) => {
                let copy = observed
                    .state
                    .member(&observed.config.name)
                    .and_then(|member| member.info.incarnation);
                self.out
                    .record(|ledger| ledger.exchanging = observed.state.system_id.zip(copy));
                self.complete_in_pause();
                self.out.info(
                    "upgrade cutover: swapping the data directory with that of the other major version",
                );
                self.callbacks.expect_stop(false);
                self.replication.forget_written();
            }
            Operation::Rewind { why, .. } => self.out.info(format!("rewinding: {why}")),
        }
        self.replication
            .review_promise(self.copy.begun(&operation, now, &mut self.out));
        self.operations.begin(operation, now, &mut self.out);
    }

    /// A permanent slot is in the ledger before it exists, so that it is dropped once it is permanent no longer.
    fn begin_slots(&mut self, work: &SlotWork, observed: &Observation) {
        self.out
            .record(|ledger| ledger.slots.extend(work.permanent.keys().cloned()));
        self.slots.begun(work, observed);
    }

    fn begin_epoch(&mut self, epoch: Epoch) {
        self.role = LocalRole::new(Some(epoch));
        self.server.begin_epoch();
    }

    /// Begins an epoch as primary: first the ledger, then the guard's deadline, then PostgreSQL.
    fn use_epoch(&mut self, epoch: Epoch, origin: Origin, wanted: &DesiredConfig) {
        self.out.record(|ledger| ledger.used = epoch);
        self.out.push(Action::Arm(epoch));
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
        self.out.info(format!("becoming {how} (epoch {epoch})"));
    }

    fn begin_move(&mut self, step: DataMove) {
        self.callbacks.expect_stop(false);
        self.replication.forget_written();
        match step {
            DataMove::Install { timeline, .. } => self.out.info(format!(
                "restore cutover: replacing the data with the copy on timeline {timeline}"
            )),
            DataMove::Lend(_) if self.ledger().doing.is_none() => {
                self.out
                    .warn("the standby's data directory is used for a restore in place");
            }
            DataMove::Lend(_) => {}
        }
    }

    fn begin_stop(&mut self, stop: &Stop) {
        match stop {
            Stop::Standby { why } => {
                if let Some(why) = why {
                    self.out.warn(format!("stopping the standby: {why}"));
                    self.server.stopping(StopCause::Standby(why.clone()));
                }
                self.callbacks.expect_stop(false);
            }
            Stop::Leaving { .. } => {
                self.server.stopping(StopCause::Daemon);
                self.callbacks.expect_stop(false);
            }
            Stop::Switchover { word, to, .. } => {
                self.out
                    .info(format!("stopping PostgreSQL for the {word} to {to}"));
                self.server.stopping(StopCause::Switchover(word, to.clone()));
                self.operations.abort(Slot::Proof, &mut self.out);
                self.complete_in_pause();
                self.callbacks.expect_stop(false);
            }
            Stop::Restart(epoch) => {
                self.out.info("stopping PostgreSQL for the restart");
                self.server.stopping(StopCause::Restart);
                self.operations.abort(Slot::Proof, &mut self.out);
                self.restarts.advance(Phase::EndsEpoch(*epoch));
            }
            Stop::Demoted => {
                self.out
                    .info("stopping PostgreSQL: this cluster is being demoted to a standby cluster");
                self.server.stopping(StopCause::Demotion);
                self.operations.abort(Slot::Proof, &mut self.out);
                self.complete_in_pause();
                self.callbacks.expect_stop(false);
            }
            Stop::Begun => {
                self.out.warn(
                    "PostgreSQL received an external shutdown request and is rejecting connections; \
                     completing the shutdown",
                );
                self.server.stopping(StopCause::External);
                self.operations.abort(Slot::Proof, &mut self.out);
            }
        }
    }
}
