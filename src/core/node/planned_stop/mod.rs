//! Does everything slow before a planned stop of the primary, while it still serves (`docs/design.md`, "Planned stops").
//!
//! ```text
//!   checkpoint --> the standbys catch up --> long transactions end, short checkpoints --> they are still close --> prepared
//!                        '--> they do not: a switchover is canceled                         '--> that took long: again
//! ```
//!
//! This only saves time. Which member may be promoted is decided after the stop, as always.

mod catch_up;
mod pgbouncer;

pub(super) use catch_up::must_end_queries;

use super::action::Action;
use super::observation::Observation;
use super::operation::Before;
use super::outputs::Outputs;
use crate::cluster::{Epoch, FAILED_MS, MemberName, Moment, PreparationReport, Revision, SelfTests, Test};
use crate::decide::duty::Duty;
use crate::text::Message;
use catch_up::CatchUp;
use pgbouncer::PreparedStop;

/// The last checkpoint is outdated after this time, ms. It is repeated at most so often.
const OUTDATED_MS: u64 = 1_000;
const REPEATS: u32 = 2;
/// How long a stop that cannot be canceled waits besides `switchover_grace`, and in total; ms. The total and PostgreSQL's shutdown fit into
/// `TimeoutStopSec` of the systemd unit.
const LIMIT_MS: u64 = 25_000;
const MAXIMUM_MS: u64 = 50_000;

/// What the primary is going to stop for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The switchover with this id, to this member.
    Switchover(Revision, MemberName),
    Cutover,
    /// The daemon stops.
    Shutdown,
}

/// What a primary has done toward a planned stop in its epoch.
#[derive(Debug, Default)]
pub(super) struct PlannedStop {
    preparation: Option<Preparation>,
    /// Set once the last checkpoint before a stop is written.
    prepared: Option<PreparedStop>,
}

/// The preparation of one stop.
#[derive(Debug)]
struct Preparation {
    purpose: Purpose,
    begun: Moment,
    phase: Phase,
    /// How often the last checkpoints have been written.
    rounds: u32,
}

#[derive(Debug)]
enum Phase {
    /// Writes most of the buffers, and WAL whose arrival shows that a standby works.
    FirstCheckpoint,
    CatchUp(CatchUp),
    /// Long transactions end, and checkpoints are written until one is short.
    LastCheckpoints,
    Done,
    Failed(String),
}

impl Purpose {
    /// The stop that waits for its preparation, while the primary of this epoch serves. A failover does not, and neither does a primary
    /// that cannot do its work.
    pub(super) fn of(
        duty: &Duty,
        epoch: Epoch,
        is_shutting_down: bool,
        tests: &SelfTests,
        observed: &Observation,
    ) -> Option<Self> {
        let has_no_clients = tests.has_primary_vip && tests.failure(&[Test::ClientLink], FAILED_MS).is_some();
        let lacks_collations = observed
            .monitoring
            .collations()
            .is_some_and(|it| !it.unusable.is_empty());
        if tests.failure(&Test::OF_A_PRIMARY, FAILED_MS).is_some() || has_no_clients || lacks_collations {
            return None;
        }
        match duty {
            Duty::Serve(_) if is_shutting_down => Some(Self::Shutdown),
            Duty::StepDown(_) => {
                let asked = observed
                    .state
                    .switchover
                    .as_ref()
                    .filter(|asked| !asked.failover)?;
                Some(Self::Switchover(asked.asked, asked.of(epoch)?.to.clone()))
            }
            Duty::Cutover(_) => Some(Self::Cutover),
            _ => None,
        }
    }
}

impl PlannedStop {
    /// Whether its last checkpoint is written.
    pub(super) fn is_prepared(&self) -> bool {
        self.prepared.is_some()
    }

    /// Whether the stop may begin.
    pub(super) fn may_begin(&self) -> bool {
        self.prepared.as_ref().is_some_and(PreparedStop::may_begin)
    }

    /// The id under which the pause of PgBouncer is requested.
    pub(super) fn pause_request(&self) -> Option<Revision> {
        self.prepared.as_ref()?.pause_request()
    }

    pub(super) fn forget_prepared(&mut self) {
        self.prepared = None;
    }

    /// Awaits the pause of PgBouncer, and abandons a preparation for another purpose. Returns whether it has abandoned one.
    pub(super) fn review(
        &mut self,
        purpose: Option<&Purpose>,
        is_serving: bool,
        observed: &Observation,
        out: &mut Outputs,
    ) -> bool {
        if let Some(prepared) = &mut self.prepared {
            prepared.update(is_serving, observed, out);
        }
        let abandoned = self
            .preparation
            .take_if(|running| Some(&running.purpose) != purpose);
        if abandoned.is_some() && purpose.is_some() {
            self.forget_prepared();
        }
        abandoned.is_some()
    }

    /// Begins the preparation, unless it has begun or is over.
    pub(super) fn begin(&mut self, purpose: &Purpose, now: Moment) {
        if !self.is_prepared() {
            self.preparation.get_or_insert_with(|| Preparation {
                purpose: purpose.clone(),
                begun: now,
                phase: Phase::FirstCheckpoint,
                rounds: 0,
            });
        }
    }

    /// Ends the wait for the standbys when it has a result.
    pub(super) fn advance(&mut self, observed: &Observation, out: &mut Outputs) {
        let Some(running) = &mut self.preparation else {
            return;
        };
        running.await_standbys(observed, out);
        if matches!(running.phase, Phase::Done) {
            self.prepared.get_or_insert_with(|| PreparedStop::new(observed));
        }
    }

    /// The next checkpoint before a stop for `before`, and the grace of long transactions in ms; `None` while the standbys are awaited.
    pub(super) fn due_checkpoint(
        &self,
        before: Before,
        observed: &Observation,
    ) -> Option<(Before, Option<u64>)> {
        match self.preparation.as_ref().map(|running| &running.phase) {
            _ if self.is_prepared() => None,
            None => Some((before, None)),
            Some(Phase::FirstCheckpoint) => Some((Before::CatchUp, None)),
            Some(Phase::LastCheckpoints) => Some((before, Some(observed.settings.switchover_grace_ms))),
            Some(_) => None,
        }
    }

    /// Continues after an [`Operation::Prepare`](super::Operation::Prepare) has succeeded.
    pub(super) fn checkpointed(&mut self, before: &Before, observed: &Observation, out: &mut Outputs) {
        match (&mut self.preparation, before) {
            (Some(running), Before::Cutover(_)) => running.phase = Phase::Done,
            (Some(running), _) => {
                running.rounds += u32::from(*before != Before::CatchUp);
                running.phase = Phase::CatchUp(CatchUp::new(observed.now));
                return out.push(Action::Probe);
            }
            (None, _) => {}
        }
        self.prepared = Some(PreparedStop::new(observed));
    }

    /// Ends the preparation, because repeating its operation would not help. Returns whether there was one.
    pub(super) fn give_up(&mut self, why: String) -> bool {
        let Some(running) = &mut self.preparation else {
            return false;
        };
        match running.purpose {
            Purpose::Switchover(..) => running.phase = Phase::Failed(why),
            Purpose::Shutdown => running.phase = Phase::Done,
            // The operation has abandoned it.
            Purpose::Cutover => {}
        }
        true
    }

    /// The state of the preparation.
    pub(super) fn report(&self, observed: &Observation) -> Option<PreparationReport> {
        let running = self.preparation.as_ref()?;
        let mut report = PreparationReport::default();
        if let Purpose::Switchover(id, _) = running.purpose {
            report.switchover = Some(id);
        }
        report.step = match &running.phase {
            Phase::FirstCheckpoint => "writing a checkpoint".to_owned(),
            Phase::CatchUp(wait) => {
                report.ends_queries_on = wait.overdue(observed);
                wait.describe(observed)
            }
            Phase::LastCheckpoints => format!(
                "waiting up to {} s for long transactions, and writing a checkpoint",
                observed.settings.switchover_grace_ms.div_ceil(1_000)
            ),
            Phase::Done => return None,
            Phase::Failed(why) => {
                report.has_failed = true;
                why.clone()
            }
        };
        Some(report)
    }
}

impl Preparation {
    fn await_standbys(&mut self, observed: &Observation, out: &mut Outputs) {
        let Phase::CatchUp(wait) = &mut self.phase else {
            return;
        };
        let is_switchover = matches!(self.purpose, Purpose::Switchover(..));
        let result = if !is_switchover && observed.now.since(self.begun) >= limit_ms(observed) {
            Some(Err(Message::new(format!("still {}", wait.describe(observed)))))
        } else {
            wait.update(&self.purpose, observed)
        };
        let may_repeat = wait.ms(observed.now) > OUTDATED_MS && self.rounds <= REPEATS;
        self.phase = match result {
            None => return,
            Some(Ok(())) if self.rounds == 0 || may_repeat => Phase::LastCheckpoints,
            Some(Ok(())) => Phase::Done,
            Some(Err(why)) if is_switchover => Phase::Failed(why.to_string()),
            Some(Err(why)) => {
                out.warn(format!(
                    "proceeding with the planned stop, although its preparation is incomplete: {}",
                    why.text
                ));
                match self.purpose {
                    Purpose::Cutover => Phase::LastCheckpoints,
                    _ => Phase::Done,
                }
            }
        };
    }
}

/// How long a stop that cannot be canceled is prepared at most.
pub(super) fn limit_ms(observed: &Observation) -> u64 {
    observed
        .settings
        .switchover_grace_ms
        .saturating_add(LIMIT_MS)
        .min(MAXIMUM_MS)
}
