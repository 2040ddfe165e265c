//! When the operations on the target instance of a major upgrade run. Which one is due is decided by `procedure::upgrade::duty`.
//!
//! A duty is decided only from an inspection that is newer than the last change of the target and of its purpose. Every failure
//! doubles the pause before the next attempt.

use super::observation::Observation;
use super::operation::{Before, Cutover, Operation, OperationResult, Slot, TargetWork};
use super::outputs::Outputs;
use super::running::RunningOperations;
use super::situation::Situation;
use crate::backoff::Backoff;
use crate::cluster::{Failure, MemberProgress, Moment, Revision, permanent, transient};
use crate::procedure::upgrade::duty::{Local, Purpose, TargetDuty, TargetObservation, TargetOutcome, duty};
use crate::procedure::upgrade::running;
use std::mem::{Discriminant, discriminant};

/// Interval of the checks of a target instance, ms.
const CHECK_MS: u64 = 1_000;
/// Interval of a standby's restartpoints during a cutover, ms.
const CHECKPOINT_MS: u64 = 100;
/// How long the machine is left to the instance that has just taken over, ms. Slots keep what the other one misses.
const REST_MS: u64 = 1_500;
/// Pause after a failure.
const RETRY: Backoff = Backoff::new(2_000, 32_000);
/// The same if the failure is permanent, or the next attempt copies the data.
const SLOW_RETRY: Backoff = Backoff::new(20_000, 320_000);
/// After so many failed copies of the primary, an error counts as permanent.
const BUILDS: u32 = 3;
/// The same for the collection of statistics, of which each attempt may have stalled for a long time.
const ANALYSES: u32 = 3;
/// The same for any other operation. The pauses between that many attempts add up to a quarter of an hour.
const ATTEMPTS: u32 = 32;
/// How long a standby's target may be without a stream until it is cloned again, ms: the WAL that it needs may be gone.
const NO_STREAM_MS: u64 = 120_000;
/// Interval of the checks whether retired data has been kept for long enough, ms.
const RETIRED_MS: u64 = 600_000;

/// What is known about this node's target instance.
#[derive(Debug, Default)]
pub(super) struct TargetStatus {
    purpose: Purpose,
    /// The last inspection, unless the data may have been replaced since.
    found: Option<TargetObservation>,
    /// Whether nothing has changed since that inspection.
    is_current: bool,
    /// Earliest time of the next operation.
    due: Moment,
    /// Failures since it last replicated.
    failures: u32,
    /// The kind of the last operation if it has failed, and how many times in a row.
    failing: Option<(Discriminant<TargetDuty>, u32)>,
    /// From when on it counts as unable to continue from its position.
    stranded_at: Option<Moment>,
    progress: MemberProgress,
    /// Whether the member's own server has not run since the exchange. Until it does, its guard counts every process in the former data
    /// directory as its own.
    awaits_start: bool,
}

impl TargetStatus {
    /// Whether its data has this system identifier; `None` if that is unknown.
    pub(super) fn has_data_of(&self, system_id: u64) -> Option<bool> {
        let data = self.found.as_ref()?.data.as_ref().ok()?;
        let has = data.is_some_and(|(found, _)| found == system_id);
        (has || self.is_current).then_some(has)
    }

    /// Forgets the inspection after the data directories were exchanged, or may have been.
    pub(super) fn exchanged(&mut self, now: Moment) {
        self.found = None;
        self.is_current = false;
        self.due = now.plus(REST_MS);
        self.awaits_start = true;
    }

    /// Makes an error permanent if the operation keeps failing.
    fn count_failure(&mut self, duty: &TargetDuty, why: Failure) -> Failure {
        let same = self.failing.filter(|(kind, _)| *kind == discriminant(duty));
        let count = same.map_or(1, |(_, count)| count.saturating_add(1));
        self.failing = Some((discriminant(duty), count));
        let limit = match duty {
            TargetDuty::Build => BUILDS,
            TargetDuty::Analyze => ANALYSES,
            _ => ATTEMPTS,
        };
        match why {
            Failure::Transient(why) if count >= limit => permanent!("{why} ({limit} attempts)"),
            why => why,
        }
    }

    fn fail(&mut self, why: Failure, is_expensive: bool, now: Moment) {
        let backoff = if is_expensive || why.is_permanent() {
            SLOW_RETRY
        } else {
            RETRY
        };
        self.due = now.plus(backoff.pause_ms(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.is_current = false;
        self.progress = MemberProgress {
            error: Some(why),
            ..MemberProgress::default()
        };
    }

    fn succeed(&mut self, duty: &TargetDuty, outcome: TargetOutcome, now: Moment) {
        let rest_ms = match (outcome, duty) {
            (TargetOutcome::Found(found), _) => {
                self.found = Some(found);
                self.is_current = true;
                return;
            }
            (TargetOutcome::Stranded, _) => {
                self.fail(
                    transient!(
                        "replication to the upgrade's target instance cannot continue; rebuilding that \
                         instance"
                    ),
                    true,
                    now,
                );
                self.stranded_at = Some(now);
                if self.failures == 1 {
                    self.due = now;
                }
                return;
            }
            (TargetOutcome::Follows(lag), _) => {
                self.failures = 0;
                self.stranded_at = None;
                self.due = now.plus(CHECK_MS);
                self.progress = MemberProgress {
                    lag,
                    is_done: true,
                    ..MemberProgress::default()
                };
                return;
            }
            (_, TargetDuty::Checkpoint) => Some(CHECKPOINT_MS),
            (TargetOutcome::Waits, _) | (_, TargetDuty::Stop | TargetDuty::Announce) => Some(CHECK_MS),
            (_, TargetDuty::CleanUp { unfreeze: None, .. }) if self.purpose.is_primary() => {
                self.is_current = false;
                Some(CHECK_MS)
            }
            (outcome, TargetDuty::CleanUp { .. } | TargetDuty::Analyze) => {
                self.due = if outcome == TargetOutcome::Retains {
                    now.plus(RETIRED_MS)
                } else {
                    Moment(u64::MAX)
                };
                self.is_current = false;
                self.progress = MemberProgress {
                    is_done: true,
                    ..MemberProgress::default()
                };
                return;
            }
            _ => None,
        };
        self.is_current &= rest_ms.is_some();
        self.due = now.plus(rest_ms.unwrap_or(0));
        self.progress = MemberProgress::default();
    }

    /// Starts afresh when the purpose of the target instance has changed. A cleanup is completed first.
    pub(super) fn observe(
        &mut self,
        observed: &Observation,
        operations: &mut RunningOperations,
        out: &mut Outputs,
    ) {
        self.awaits_start &= observed.guard.postmaster.is_none();
        let purpose = Purpose::of(&observed.state, &observed.config.name);
        if purpose != self.purpose && self.release(operations, out) {
            *self = Self {
                purpose,
                found: self.found.take(),
                awaits_start: self.awaits_start,
                ..Self::default()
            };
        }
    }

    /// Whether the member's own data, which has this system identifier, is superseded, and the target instance may have the agreed data.
    pub(super) fn may_exchange(&self, system_id: Option<u64>, observed: &Observation) -> bool {
        let is_superseded = system_id.is_some_and(|found| observed.state.is_superseded(found));
        let has_agreed = observed
            .state
            .system_id
            .and_then(|agreed| self.has_data_of(agreed));
        is_superseded && observed.state.upgrade().is_some() && has_agreed != Some(false)
    }

    /// Aborts the running operation on the target instance, unless that is a cleanup. Returns whether none runs now.
    pub(super) fn release(&mut self, operations: &mut RunningOperations, out: &mut Outputs) -> bool {
        if let Some(Operation::Target(work)) = operations.at(Slot::Auxiliary)
            && matches!(work.duty, TargetDuty::CleanUp { .. })
        {
            return false;
        }
        operations.abort(Slot::Auxiliary, out);
        self.is_current = false;
        true
    }

    /// The operation on the target instance that begins now. `system_id` is that of the member's own data, and `serves` whether that
    /// accepts clients.
    pub(super) fn next(
        &mut self,
        situation: &Situation<'_>,
        system_id: Option<u64>,
        serves: bool,
        out: &mut Outputs,
    ) -> Option<Operation> {
        let observed = situation.observed;
        if observed.now < self.due {
            return None;
        }
        let decided = match &self.found {
            Some(target) if self.is_current => {
                let local = Local {
                    me: &observed.config.name,
                    serves,
                    system_id,
                    target,
                    is_stranded: self.stranded_at.is_some_and(|at| observed.now >= at),
                };
                duty(&observed.state, &local)
            }
            _ => Ok(Some(TargetDuty::Inspect)),
        };
        let duty = match decided {
            Ok(Some(TargetDuty::Follow(..))) if self.awaits_start => return None,
            // The target is laid out like the member's own data, which is moved aside while it is cloned.
            Ok(Some(TargetDuty::Clone(..) | TargetDuty::Link(_)))
                if situation.ledger.doing.is_some() || system_id.is_none() =>
            {
                return None;
            }
            Ok(duty) => duty?,
            Err(why) => {
                self.failed(why, false, observed.now, out);
                return None;
            }
        };
        if duty.replaces_data() {
            self.found = None;
            self.stranded_at = None;
            self.progress = MemberProgress::default();
        } else if duty == TargetDuty::Stop {
            self.stranded_at = None;
        } else if matches!(duty, TargetDuty::Follow(..)) {
            self.stranded_at.get_or_insert(observed.now.plus(NO_STREAM_MS));
        }
        let upgrade = observed.state.upgrade().cloned();
        let settings = observed.settings.clone();
        let primary = observed
            .state
            .primacy
            .holder()
            .and_then(|name| observed.state.member(name)?.info.postgres.as_ref());
        Some(Operation::Target(Box::new(TargetWork {
            spaces: primary.map(|at| observed.tablespaces_of(at)).unwrap_or_default(),
            duty,
            upgrade,
            settings,
        })))
    }

    /// Applies the result of an operation on the target instance.
    pub(super) fn finished(
        &mut self,
        duty: &TargetDuty,
        done: OperationResult,
        observed: &Observation,
        out: &mut Outputs,
    ) {
        match done {
            OperationResult::Target(outcome) => {
                // An inspection precedes every repetition.
                if *duty != TargetDuty::Inspect {
                    self.failing = None;
                }
                self.succeed(duty, outcome, observed.now);
            }
            OperationResult::Failed(why) => {
                let why = self.count_failure(duty, why);
                self.failed(why, duty.replaces_data(), observed.now, out);
            }
            _ => {}
        }
    }

    fn failed(&mut self, why: Failure, is_expensive: bool, now: Moment, out: &mut Outputs) {
        if self.progress.error.as_ref() != Some(&why) {
            out.warn(format!("target instance: {why}"));
        }
        self.fail(why, is_expensive, now);
    }

    /// This node's part in the running upgrade, with the id of that procedure.
    pub(super) fn report(&self, observed: &Observation) -> Option<(Revision, MemberProgress)> {
        if !observed.has_postgres() {
            return None;
        }
        let (procedure, _) = running(&observed.state)?;
        let is_current = self.purpose == Purpose::of(&observed.state, &observed.config.name);
        let progress = if is_current {
            self.progress.clone()
        } else {
            MemberProgress::default()
        };
        let (activity, detail) = observed.server.target_activity.clone();
        Some((
            procedure.id,
            MemberProgress {
                activity,
                detail,
                differences: if is_current && self.purpose.is_primary() {
                    observed.server.target_differences.clone()
                } else {
                    Vec::new()
                },
                ..progress
            },
        ))
    }
}

/// Whether an operation on the member's own instance needs the target instance, too.
pub(super) fn uses_target(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Cutover {
            cutover: Cutover::Upgrade(_),
            ..
        } | Operation::Exchange(_)
            | Operation::Rewind { .. }
            | Operation::Prepare {
                before: Before::Cutover(Cutover::Upgrade(_)),
                ..
            }
    )
}
