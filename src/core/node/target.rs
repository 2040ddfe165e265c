//! When the operations on the target instance of a major upgrade run. Which one is due is decided by `procedure::upgrade::duty`.
//!
//! A duty is decided only from an inspection that is newer than the last change of the target and of its purpose. Every failure
//! doubles the pause before the next attempt.

use super::Core;
use super::observation::Observation;
use super::operation::{Before, Cutover, Operation, OperationResult, Slot, TargetWork};
use crate::backoff::Backoff;
use crate::cluster::{Failure, MemberProgress, Moment, Revision, permanent, transient};
use crate::decide::duty::Data;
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
}

impl Core {
    /// Starts afresh when the purpose of the target instance has changed. A cleanup is completed first.
    pub(super) fn watch_target(&mut self, observed: &Observation) {
        self.target.awaits_start &= observed.guard.postmaster.is_none();
        let purpose = Purpose::of(&observed.state, &observed.config.name);
        if purpose != self.target.purpose && self.release_target() {
            self.target = TargetStatus {
                purpose,
                found: self.target.found.take(),
                awaits_start: self.target.awaits_start,
                ..TargetStatus::default()
            };
        }
    }

    /// Whether the member's own data is superseded, and the target instance may have the agreed data.
    pub(super) fn may_exchange(&self, observed: &Observation) -> bool {
        let is_superseded = self
            .data
            .system_id()
            .is_some_and(|found| observed.state.is_superseded(found));
        let has_agreed = observed
            .state
            .system_id
            .and_then(|agreed| self.target.has_data_of(agreed));
        is_superseded && observed.state.upgrade().is_some() && has_agreed != Some(false)
    }

    /// Aborts the running operation on the target instance, unless that is a cleanup. Returns whether none runs now.
    pub(super) fn release_target(&mut self) -> bool {
        let running = self
            .operations
            .auxiliary
            .as_ref()
            .map(|running| &running.operation);
        if matches!(running, Some(Operation::Target(work)) if matches!(work.duty, TargetDuty::CleanUp { .. }))
        {
            return false;
        }
        self.abort(Slot::Auxiliary);
        self.target.is_current = false;
        true
    }

    /// The operation on the target instance that begins now.
    pub(super) fn next_on_target(&mut self, observed: &Observation) -> Option<Operation> {
        let mut operations = self
            .operations
            .main
            .iter()
            .chain(&self.operations.checkpoint)
            .map(|running| &running.operation);
        let is_used = self.operations.auxiliary.is_some() || operations.any(uses_target);
        let is_ready = observed.has_postgres()
            && self.caught_up
            && !self.shutdown.is_stopping()
            && self.data.data != Data::Unknown;
        if is_used || !is_ready || observed.now < self.target.due {
            return None;
        }
        let status = &mut self.target;
        let decided = match status.found.as_ref().filter(|_| status.is_current) {
            None => Ok(Some(TargetDuty::Inspect)),
            Some(target) => {
                let local = Local {
                    me: &observed.config.name,
                    serves: self.published.report.serves,
                    system_id: self.data.system_id(),
                    target,
                    is_stranded: status.stranded_at.is_some_and(|at| observed.now >= at),
                };
                duty(&observed.state, &local)
            }
        };
        let duty = match decided {
            Ok(Some(TargetDuty::Follow(..))) if status.awaits_start => return None,
            // The target is laid out like the member's own data, which is moved aside while it is cloned.
            Ok(Some(TargetDuty::Clone(..) | TargetDuty::Link(_)))
                if self.ledger.doing.is_some() || self.data.system_id().is_none() =>
            {
                return None;
            }
            Ok(duty) => duty?,
            Err(why) => {
                self.target_failed(why, false, observed);
                return None;
            }
        };
        if duty.replaces_data() {
            status.found = None;
            status.stranded_at = None;
            status.progress = MemberProgress::default();
        } else if duty == TargetDuty::Stop {
            status.stranded_at = None;
        } else if matches!(duty, TargetDuty::Follow(..)) {
            status.stranded_at.get_or_insert(observed.now.plus(NO_STREAM_MS));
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
    pub(super) fn finish_target(&mut self, duty: &TargetDuty, done: OperationResult, observed: &Observation) {
        match done {
            OperationResult::Target(outcome) => {
                // An inspection precedes every repetition.
                self.target.failing.take_if(|_| *duty != TargetDuty::Inspect);
                self.target.succeed(duty, outcome, observed.now);
            }
            OperationResult::Failed(why) => {
                let why = self.target.count_failure(duty, why);
                self.target_failed(why, duty.replaces_data(), observed);
            }
            _ => {}
        }
    }

    fn target_failed(&mut self, why: Failure, is_expensive: bool, observed: &Observation) {
        if self.target.progress.error.as_ref() != Some(&why) {
            self.actions.warn(format!("target instance: {why}"));
        }
        self.target.fail(why, is_expensive, observed.now);
    }

    /// This node's part in the running upgrade, with the id of that procedure.
    pub(super) fn upgrade_progress(&self, observed: &Observation) -> Option<(Revision, MemberProgress)> {
        let (procedure, _) = running(&observed.state).filter(|_| observed.has_postgres())?;
        let is_current = self.target.purpose == Purpose::of(&observed.state, &observed.config.name);
        let progress = if is_current {
            self.target.progress.clone()
        } else {
            MemberProgress::default()
        };
        let (activity, detail) = observed.server.target_activity.clone();
        Some((
            procedure.id,
            MemberProgress {
                activity,
                detail,
                differences: if is_current && self.target.purpose.is_primary() {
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
