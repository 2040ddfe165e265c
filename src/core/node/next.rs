//! Chooses what this node begins now towards its duty, and what it gives up. `begin.rs` tells the parts.

use super::Core;
use super::copy::Unusable;
use super::observation::Observation;
use super::operation::{Before, Cutover, DesiredConfig, Kind, Operation, Slot, Standby, Stop, VersionChange};
use super::planned_stop::must_end_queries;
use super::replication::{due_sync_proof, wanted};
use super::restarts::Phase;
use super::upstream::Upstream;
use crate::cluster::{AgedReport, DataMove, Endpoint, Epoch, Origin, Quorum, Role, Timeline};
use crate::decide::duty::{Duty, Process};
use crate::decide::sync::may_acknowledge;
use crate::postgres::{Remaining, ServerStatus};
use crate::procedure::upgrade::standbys_needed;

/// Time for a fast shutdown of PostgreSQL when the daemon stops, seconds.
const LEAVE_S: u64 = 60;
/// The same for a primary whose standby waits to take over.
const HAND_OVER_S: u64 = 10;
/// Time without an answer after which a server handles signals, whatever else it does, ms.
const MUTE_MS: u64 = 1_000;

/// Time after an election for which the start of a standby may be deferred, ms.
const DEFER_START_MS: u64 = 1_000;

/// Something to begin now.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few short-lived values per pass")]
pub(super) enum Step {
    /// An operation on PostgreSQL.
    Begin(Operation),
    /// The data directory must be inspected again: an operation on it was interrupted.
    Inspect,
    /// The data is of no use, for this reason; a copy replaces it.
    GiveUp(Unusable),
    /// The server is not in the state for which this epoch was granted: the epoch is used up, and the leader decides again.
    AbandonEpoch(Epoch),
    /// This epoch has ended here: its PostgreSQL does not run.
    End(Epoch),
    /// An adopted standby follows this cluster from now on.
    TakeOwnership,
    /// Nothing can be done, for this reason.
    Blocked(String),
}

impl Core {
    /// What to begin now: at most one operation in each slot.
    pub(super) fn next_steps(&self, observed: &Observation) -> Vec<Step> {
        let begin = |operation| vec![Step::Begin(operation)];
        if !observed.has_postgres() {
            return Vec::new();
        }
        let fences = match self.operations.main() {
            Some(Operation::Cutover {
                cutover: Cutover::Restore(_),
                ..
            }) => self.process(observed) == Process::Down,
            other => matches!(other, Some(Operation::Fence(_))),
        };
        if let Duty::Fence(why) = &self.duty {
            return if fences {
                Vec::new()
            } else {
                begin(Operation::Fence(why.clone()))
            };
        }
        if !self.operations.is_idle() {
            return Vec::new();
        }
        if self.server.has_leftovers(observed.now) {
            return begin(Operation::Fence(
                "processes of a terminated PostgreSQL server are still running".to_owned(),
            ));
        }
        if self.shutdown.is_stopping() && self.process(observed) != Process::Down {
            return if self.policy(observed).is_adopted {
                Vec::new()
            } else {
                begin(Operation::Stop(self.final_stop(observed)))
            };
        }
        if self.is_stopped_by_others(observed) {
            return begin(Operation::Stop(Stop::Begun));
        }
        if let Duty::MoveData(step) = self.duty {
            // The old copy must have stopped acknowledging commits before the new one gets its identity.
            if matches!(step, DataMove::Lend(_))
                && let Some(stop) = self.stop_first(observed, None)
            {
                return vec![stop];
            }
            let is_due = self.retries.may(Kind::Exchange, observed.now) && !self.shutdown.is_stopping();
            return if is_due {
                begin(Operation::MoveData(step))
            } else {
                Vec::new()
            };
        }
        // Also while the daemon stops: the end of the WAL is part of a primary's last report.
        let may_be_exchanged = self.target.may_exchange(self.copy.system_id(), observed);
        if let Some(read) = self.copy.next_read(&self.situation(observed), may_be_exchanged) {
            return begin(read);
        }
        if self.shutdown.is_stopping() || self.is_held_back(observed) {
            return Vec::new();
        }
        match self.next_restart_step(observed) {
            Some(operation) if operation.slot() == Slot::Main => begin(operation),
            checkpoint => {
                let mut steps: Vec<Step> = checkpoint.into_iter().map(Step::Begin).collect();
                steps.extend(self.towards_duty(observed));
                steps
            }
        }
    }

    fn final_stop(&self, observed: &Observation) -> Stop {
        let bound = self
            .role
            .epoch()
            .and_then(|_| observed.settings.primary_stop_bound_s());
        let has_standby = self.shutdown.has_standby();
        Stop::Leaving {
            patience_s: bound.unwrap_or(if has_standby { HAND_OVER_S } else { LEAVE_S }),
            has_standby,
        }
    }

    /// Whether someone else is stopping PostgreSQL: a person, an init system or a distribution's tool.
    fn is_stopped_by_others(&self, observed: &Observation) -> bool {
        let status = observed
            .guard
            .postmaster
            .and(observed.current_probe())
            .and_then(|probed| probed.status);
        status == Some(ServerStatus::Stopping)
            && !self.operations.stops()
            && self.policy(observed).may_intervene
    }

    /// Whether to abort the main operation: its duty has ended, or someone else is stopping its server.
    pub(super) fn is_stale(&self, operation: &Operation, observed: &Observation) -> bool {
        match (operation, &self.duty) {
            (running, _) if !running.may_abort() => false,
            (_, _) if self.shutdown.is_stopping() => true,
            (running, _) if running.epoch().is_some() => self.role.epoch() != running.epoch(),
            // The operations above notice that themselves, and clean up.
            (_, _) if self.is_stopped_by_others(observed) => true,
            (Operation::Clone { .. }, duty) => !matches!(duty, Duty::Clone(..)),
            // No election and no commit waits for the archive.
            (Operation::ArchiveRemaining(_), duty) => {
                !matches!(duty, Duty::Follow(_) | Duty::Clone(..) | Duty::Wait(_))
                    || commits_wait_for_me(observed)
                    || !self.policy(observed).may_change_data
                    || self.process(observed) != Process::Down
            }
            // While this operation has the server down, the end of its WAL is unknown and the duty is `Wait`.
            (Operation::RestartStandby { .. } | Operation::CopySlots { .. }, duty) => !matches!(
                duty,
                Duty::Follow(_) | Duty::StandbyWithoutUpstream | Duty::Wait(_)
            ),
            (Operation::SyncStandbySlots(_) | Operation::Unblock { .. }, duty) => {
                !matches!(duty, Duty::Follow(_))
            }
            (Operation::Rewind { .. }, duty) => !matches!(duty, Duty::Rewind(..) | Duty::Clone(..)),
            _ => false,
        }
    }

    /// Whether a start is postponed because it would only fail, and fill the disk or damage the data.
    fn is_held_back(&self, observed: &Observation) -> bool {
        // An operator who requests a new copy knows what is wrong with the old one.
        let asked = self.copy.is_reinit_requested() && matches!(self.duty, Duty::Clone(..));
        self.duty.uses_data()
            && !asked
            && self.process(observed) == Process::Down
            && (!self.readiness.is_known(observed.now) || self.readiness.stuck(observed.now).is_some())
    }

    /// The next operation of a restart that an operator has requested.
    fn next_restart_step(&self, observed: &Observation) -> Option<Operation> {
        if self.restarts.phase()? != Phase::Requested {
            return None;
        }
        match (&self.duty, self.process(observed)) {
            (Duty::Serve(epoch), _) if self.role.verified_epoch() == Some(*epoch) => {
                if self.role.may_stop() {
                    return Some(Operation::Stop(Stop::Restart(*epoch)));
                }
                self.checkpoint_before(observed, *epoch, Before::Restart)
            }
            (Duty::Follow(_) | Duty::StandbyWithoutUpstream, Process::Up(Some(Role::Replica))) => {
                let wanted = self.configuration(observed, observed.upstream_endpoint().as_ref());
                let timeout_s = self
                    .restarts
                    .timeout_s()
                    .unwrap_or(wanted.settings.primary_start_timeout_s);
                Some(Operation::RestartStandby {
                    wanted,
                    timeout_s,
                    missing: self.slots.missing(observed),
                })
            }
            _ => None,
        }
    }

    /// The checkpoint before a stop, unless it is written or being written.
    fn checkpoint_before(&self, observed: &Observation, epoch: Epoch, before: Before) -> Option<Operation> {
        if self.operations.at(Slot::Checkpoint).is_some() || !self.retries.may(Kind::Checkpoint, observed.now)
        {
            return None;
        }
        let (before, grace_ms) = self.role.planned_stop()?.due_checkpoint(before, observed)?;
        Some(Operation::Prepare {
            epoch,
            before,
            grace_ms,
        })
    }

    fn configuration(&self, observed: &Observation, upstream: Option<&Endpoint>) -> DesiredConfig {
        let alone = self.primary.is_gone(observed.now);
        // Only a restart begins to hold logins. A restarted daemon leaves them as they are until its own barrier.
        let written = self.replication.written();
        let are_held = written.map_or(observed.holds_logins(), |written| written.holds_logins);
        DesiredConfig {
            holds_logins: are_held && self.role.epoch().is_some() && !self.is_replicated(observed),
            restore: self.copy.restore_gate(observed),
            slot_copies: self.slots.settings(observed),
            is_awaited: !observed.is_holder() && self.primary.is_awaited(observed.now),
            ..wanted(observed, upstream, self.ledger(), alone)
        }
    }

    fn towards_duty(&self, observed: &Observation) -> Vec<Step> {
        let interrupted = self.ledger().doing.is_some();
        match &self.duty {
            Duty::Wait(_) if self.copy.is_diverged() => self.disconnect(observed).into_iter().collect(),
            Duty::Wait(_) | Duty::AwaitLease(_) | Duty::Fence(_) | Duty::MoveData(_) => Vec::new(),
            Duty::End(epoch) => vec![Step::End(*epoch)],
            Duty::BecomePrimary {
                epoch,
                origin,
                timeline,
            } => vec![self.become_primary(observed, *epoch, *origin, *timeline)],
            Duty::Serve(epoch) if self.shutdown.is_preparing() => {
                self.serve_and_prepare(observed, *epoch, Before::Restart)
            }
            Duty::Serve(epoch) => self.serve(observed, *epoch),
            Duty::StepDown(epoch) => self.switch_over(observed, *epoch),
            Duty::Cutover(epoch) => self.cut_over(observed, *epoch),
            Duty::Exchange => self.exchange(observed),
            Duty::Demote(_) => vec![Step::Begin(Operation::Stop(Stop::Demoted))],
            Duty::Withdraw(why) => self.stop_first(observed, Some(why.clone())).into_iter().collect(),
            Duty::Promise(epoch) => self.promise(observed, *epoch).into_iter().collect(),
            // After an interrupted operation the data is inspected before anything starts.
            Duty::Follow(_) | Duty::StandbyWithoutUpstream if interrupted => vec![Step::Inspect],
            Duty::Follow(_) if self.ledger().is_adopted => vec![Step::TakeOwnership],
            Duty::Follow(_) => {
                self.unless_given_up(self.follow(observed).or_else(|| self.arm_standby(observed)))
            }
            Duty::StandbyWithoutUpstream => self.unless_given_up(self.start_without_upstream(observed)),
            Duty::Rewind(_, why) => {
                let rewind = || self.copy.next_rewind(&self.situation(observed), why);
                self.stop_first(observed, None)
                    .or_else(rewind)
                    .into_iter()
                    .collect()
            }
            Duty::Clone(_, why) => self.clone_data(observed, why).into_iter().collect(),
        }
    }

    /// Begins an operation of a standby, but starts none on data that is of no use.
    fn unless_given_up(&self, next: Option<Operation>) -> Vec<Step> {
        match (next, self.copy.why_not_to_start()) {
            (Some(Operation::StartStandby(..)), Some(why)) => vec![Step::GiveUp(why)],
            (next, _) => next.map(Step::Begin).into_iter().collect(),
        }
    }

    fn become_primary(
        &self,
        observed: &Observation,
        epoch: Epoch,
        origin: Origin,
        timeline: Option<Timeline>,
    ) -> Step {
        let wanted = self.configuration(observed, None);
        let up = self.process(observed) == Process::Up(Some(Role::Replica));
        let is_unopened = origin == Origin::Promotion && self.is_unopened(observed);
        if is_unopened && let Some(stop) = self.stop_first(observed, None) {
            return stop;
        }
        // The last primary may have been lost before this standby reached its timeline, whose number must be skipped too.
        let own_timeline = self.copy.newest_timeline(observed);
        Step::Begin(
            match (origin, up || is_unopened, timeline.zip(observed.state.timeline())) {
                (Origin::Promotion, true, Some((target, current))) => Operation::Promote {
                    epoch,
                    wanted,
                    timelines: (own_timeline.map_or(current, |own| own.min(current)), target),
                    min_lsn: observed.state.min_wal.map(|min| min.lsn),
                    slots: self.slots.needed(observed, true).keep,
                    copies: Box::new(self.slots.at_promotion(observed, self.ledger())),
                    standby: match (is_unopened, self.postmaster.is_armed()) {
                        (true, _) => Standby::Stopped,
                        (false, true) => Standby::Armed,
                        (false, false) => Standby::Unarmed,
                    },
                },
                (Origin::Bootstrap, true, _) => Operation::Stop(Stop::Standby { why: None }),
                (Origin::Bootstrap, false, _) if self.policy(observed).is_adopted => {
                    Operation::Adopt { epoch, wanted }
                }
                (Origin::Bootstrap, false, _) if self.copy.directory().is_given_up() => Operation::Clear,
                (Origin::Bootstrap, false, _) => Operation::Bootstrap {
                    epoch,
                    wanted,
                    create: self.copy.system_id().is_none(),
                    others: observed.newest_timeline(),
                    promotes_from: if self.adopts_standby(observed) {
                        own_timeline
                    } else {
                        None
                    },
                },
                (Origin::Restart, false, _) if !self.copy.directory().is_given_up() => Operation::Restart {
                    epoch,
                    wanted: DesiredConfig {
                        holds_logins: !wanted.is_nameless(),
                        ..wanted
                    },
                    end: self.copy.facts().end,
                    timeout_s: self.restarts.timeout_s(),
                },
                _ => return Step::AbandonEpoch(epoch),
            },
        )
    }

    /// Takes over a postmaster in its epoch after a restart of the daemon, which does not know how far the promotion had come.
    fn resume(&self, observed: &Observation, epoch: Epoch) -> Option<Operation> {
        let reserved = observed.state.primacy.origin().and_then(|(_, timeline)| timeline);
        let found = observed.probe().map(|probe| probe.timeline);
        let why = match (self.process(observed), found) {
            _ if self.ledger().doing.is_some() => "its bootstrap was interrupted".to_owned(),
            (Process::Up(Some(Role::Primary)), Some(found)) if reserved.is_none() || found == reserved => {
                let timeline = reserved;
                return Some(Operation::ContinuePrimary { epoch, timeline });
            }
            (Process::Up(Some(Role::Primary)), Some(found)) => {
                let number = |timeline: Option<Timeline>| timeline.unwrap_or_default();
                format!(
                    "it is on timeline {} instead of {}",
                    number(found),
                    number(reserved)
                )
            }
            (Process::Up(Some(_)), _) => "its promotion was interrupted".to_owned(),
            _ => return None,
        };
        Some(Operation::Fence(why))
    }

    fn serve(&self, observed: &Observation, epoch: Epoch) -> Vec<Step> {
        if self.role.verified_epoch() != Some(epoch) {
            return self
                .resume(observed, epoch)
                .map(Step::Begin)
                .into_iter()
                .collect();
        }
        if self.settings_check.awaits_record(observed) {
            return Vec::new();
        }
        let wanted = self.configuration(observed, None);
        if self.replication.is_outdated(&wanted) {
            let answers = true;
            let is_due = self.retries.may(Kind::Configure, observed.now);
            let configure = is_due.then_some(Step::Begin(Operation::Configure { wanted, answers }));
            return configure.into_iter().collect();
        }
        let proof = self.due_proof(observed, epoch);
        let checkpoint = !self.role.is_checkpointed();
        if checkpoint && self.primary.is_awaited(observed.now) {
            return proof.into_iter().map(Step::Begin).collect();
        }
        let work = self.slots.due_on_primary(observed, self.ledger(), !checkpoint);
        let is_urgent = work.as_ref().is_some_and(|work| self.slots.has_newcomer(work));
        let is_due = (checkpoint || work.is_some()) && self.retries.may(Kind::Maintain, observed.now);
        let maintenance = (is_urgent || is_due).then(|| Operation::MaintainPrimary {
            checkpoint,
            work: work.map(Box::new),
        });
        proof.into_iter().chain(maintenance).map(Step::Begin).collect()
    }

    /// The pending proof, if it may begin now.
    fn due_proof(&self, observed: &Observation, epoch: Epoch) -> Option<Operation> {
        let may_begin =
            self.operations.at(Slot::Proof).is_none() && self.retries.may(Kind::Prove, observed.now);
        may_begin.then(|| {
            self.replication
                .pending_proof(observed, epoch, self.role.has_barrier())
        })?
    }

    /// Whether the primary has to write `synchronous_standby_names`, or to prove it.
    pub(super) fn is_set_change_due(&self, observed: &Observation) -> bool {
        let written = self.replication.written();
        written.is_none_or(|written| written.names != self.configuration(observed, None).names)
            || self
                .role
                .verified_epoch()
                .is_some_and(|epoch| self.due_proof(observed, epoch).is_some())
    }

    /// Serves while the checkpoint before a stop is written.
    fn serve_and_prepare(&self, observed: &Observation, epoch: Epoch, before: Before) -> Vec<Step> {
        let checkpoint = self.checkpoint_before(observed, epoch, before).map(Step::Begin);
        checkpoint
            .into_iter()
            .chain(self.serve(observed, epoch))
            .collect()
    }

    /// Whether the running proof is not the one that is due.
    pub(super) fn is_proof_stale(&self, observed: &Observation) -> bool {
        match self.operations.at(Slot::Proof) {
            Some(Operation::Prove { synced, .. }) => {
                !self.is_serving() || due_sync_proof(&observed.state, synced.epoch) != *synced
            }
            Some(Operation::ArmStandby(postmaster)) => {
                self.role.epoch().is_some()
                    || self.operations.stops()
                    || observed.guard.postmaster != Some(*postmaster)
                    || self.replication.written().is_some_and(DesiredConfig::is_nameless)
            }
            _ => false,
        }
    }

    /// Serves until the checkpoint is written, then stops PostgreSQL for the next primary.
    fn switch_over(&self, observed: &Observation, epoch: Epoch) -> Vec<Step> {
        let asked = observed.state.switchover.as_ref();
        let Some((asked, begun)) = asked.and_then(|asked| Some((asked, asked.of(epoch)?))) else {
            return Vec::new();
        };
        // A primary that has not completed its start has nothing to write.
        if !self.role.may_stop() && self.role.verified_epoch() == Some(epoch) {
            return self.serve_and_prepare(observed, epoch, Before::Switchover(begun.to.clone()));
        }
        vec![Step::Begin(Operation::Stop(Stop::Switchover {
            word: asked.word(),
            to: begun.to.clone(),
        }))]
    }

    /// Serves until the cutover is prepared, then stops for it.
    fn cut_over(&self, observed: &Observation, epoch: Epoch) -> Vec<Step> {
        let wanted = self.configuration(observed, None);
        let cutover = match observed.state.upgrade_in_cutover() {
            Some(upgrade) => Cutover::Upgrade(VersionChange {
                epoch,
                upgrade: Box::new(upgrade.clone()),
                settings: wanted.settings.clone(),
                slots: self.slots.needed(observed, true).keep,
                standbys: standbys_needed(&observed.state, &wanted.settings),
            }),
            None => Cutover::Restore(epoch),
        };
        if !self.role.may_stop() {
            return self.serve_and_prepare(observed, epoch, Before::Cutover(cutover));
        }
        let is_due = self.retries.may(Kind::Cutover, observed.now);
        Vec::from_iter(is_due.then_some(Step::Begin(Operation::Cutover { cutover, wanted })))
    }

    fn exchange(&self, observed: &Observation) -> Vec<Step> {
        match observed.state.upgrade() {
            Some(upgrade) if self.retries.may(Kind::Exchange, observed.now) => {
                vec![Step::Begin(Operation::Exchange(upgrade.generation))]
            }
            _ => Vec::new(),
        }
    }

    fn promise(&self, observed: &Observation, epoch: Epoch) -> Option<Step> {
        // Only a session could verify that the stream of a running server has ended for good.
        if self.process(observed) == Process::Up(None) {
            return self.stop_first(observed, None);
        }
        let running = matches!(self.process(observed), Process::Up(_));
        let near = if running {
            None
        } else {
            self.copy.facts().end.map(|end| end.lsn)
        };
        self.retries.may(Kind::Promise, observed.now).then(|| {
            Step::Begin(Operation::Promise {
                epoch,
                wanted: self.configuration(observed, None),
                running,
                near,
            })
        })
    }

    fn follow(&self, observed: &Observation) -> Option<Operation> {
        let situation = self.situation(observed);
        if let Some(stop) = self.copy.remedial_stop(&situation) {
            return Some(stop);
        }
        let upstream = observed.upstream_endpoint();
        // A standby leader runs even if the node file permits none of its hosts.
        if upstream.is_none() && !matches!(observed.upstream(), Upstream::Remote | Upstream::Archive) {
            return None;
        }
        let wanted = self.configuration(observed, upstream.as_ref());
        let is_other = self.replication.written() != Some(&wanted);
        match self.process(observed) {
            Process::Down if self.defers_start(observed) => None,
            Process::Down if self.retries.may(Kind::Start, observed.now) => {
                self.archive_remaining(observed).or(Some(Operation::StartStandby(
                    wanted,
                    self.copy.end_at_fork(&situation),
                )))
            }
            Process::Up(Some(Role::Replica))
                if self.replication.is_outdated(&wanted)
                    && self.retries.may(Kind::Configure, observed.now) =>
            {
                let answers = true;
                Some(Operation::Configure { wanted, answers })
            }
            // A standby that is not consistent yet accepts no connections, and may need WAL of this primary to become so.
            Process::Up(None)
                if is_other && is_mute(observed) && self.retries.may(Kind::Configure, observed.now) =>
            {
                let answers = false;
                Some(Operation::Configure { wanted, answers })
            }
            Process::Up(Some(Role::Replica))
                if self.copy.needs_new_binaries(&situation)
                    && self.retries.may(Kind::RemedialRestart, observed.now) =>
            {
                let timeout_s = observed.effective.pg_ctl_timeout_s;
                Some(Operation::RestartStandby {
                    wanted,
                    timeout_s,
                    missing: self.slots.missing(observed),
                })
            }
            Process::Up(Some(Role::Replica)) if is_blocked(observed) => {
                let readers = may_be_synchronous(observed) || must_end_queries(observed);
                self.retries
                    .may(Kind::Unblock, observed.now)
                    .then_some(Operation::Unblock { readers })
            }
            Process::Up(Some(Role::Replica))
                if is_replay_paused(observed)
                    && situation.policy.may_intervene
                    && self.retries.may(Kind::RemedialRestart, observed.now) =>
            {
                Some(Operation::RestartForParameters(wanted))
            }
            Process::Up(Some(Role::Replica)) => self.slots.restart(observed, wanted).or_else(|| {
                let work = self
                    .slots
                    .due_on_standby(observed, self.ledger(), &self.failsafe)?;
                self.retries
                    .may(Kind::SyncSlots, observed.now)
                    .then(|| Operation::SyncStandbySlots(Box::new(work)))
            }),
            _ => None,
        }
    }

    /// Arms a standby in the background, so that its promotion need not.
    fn arm_standby(&self, observed: &Observation) -> Option<Operation> {
        let probe = self.settings_check.probe(observed)?;
        let is_due = !self.postmaster.is_armed()
            && !probe.in_force.names.is_empty()
            && self.replication.written().is_some_and(|it| !it.is_nameless())
            && self.operations.at(Slot::Proof).is_none()
            && self.retries.may(Kind::Restartpoint, observed.now);
        is_due.then_some(Operation::ArmStandby(observed.guard.postmaster?))
    }

    /// Whether clients are waiting for a new primary to prove other standbys. This one would only compete with those.
    fn defers_start(&self, observed: &Observation) -> bool {
        let is_needed =
            |quorum: &Quorum| quorum.members.is_empty() || quorum.members.contains_key(&observed.config.name);
        self.primary.is_awaited(observed.now)
            && !observed.state.sync.current().is_some_and(is_needed)
            && observed.now.since(self.primary.epoch_since()) < DEFER_START_MS
    }

    /// Ends the stream of a diverged standby, which must neither receive nor acknowledge the primary's WAL.
    fn disconnect(&self, observed: &Observation) -> Option<Step> {
        let wanted = self.configuration(observed, None);
        let answers = true;
        let is_due = self.process(observed) == Process::Up(Some(Role::Replica))
            && self.replication.is_outdated(&wanted)
            && self.retries.may(Kind::Configure, observed.now);
        is_due.then_some(Step::Begin(Operation::Configure { wanted, answers }))
    }

    /// A former primary may hold the only copy of unarchived WAL, which a clone or its first restartpoint as a standby would remove.
    /// So it first archives what is older than the primary's own WAL; the primary archives the rest.
    fn archive_remaining(&self, observed: &Observation) -> Option<Operation> {
        let archives = observed.holder_report()?.0.report.archive.is_some();
        let was_primary = self.ledger().used > Epoch(0) && self.ledger().doing.is_none();
        if !archives || !was_primary || !self.role.may_have_unarchived_wal() || commits_wait_for_me(observed)
        {
            return None;
        }
        let (_, before) = observed.primary_oldest()?;
        Some(Operation::ArchiveRemaining(Remaining {
            system_id: observed.state.system_id?,
            timeline: self.ledger().reached?,
            before,
        }))
    }

    /// Starts a standby without a primary: it shows how far its WAL reaches, and streams as soon as there is a primary.
    fn start_without_upstream(&self, observed: &Observation) -> Option<Operation> {
        let starts = self.process(observed) == Process::Down && self.retries.may(Kind::Start, observed.now);
        starts.then(|| {
            let wanted = self.configuration(observed, observed.upstream_endpoint().as_ref());
            Operation::StartStandby(wanted, self.copy.end_at_fork(&self.situation(observed)))
        })
    }

    /// Stops a running server cleanly. Then the end of its WAL is read from disk, and the duty is decided again.
    fn stop_first(&self, observed: &Observation, why: Option<String>) -> Option<Step> {
        let runs = self.process(observed) != Process::Down;
        runs.then_some(Step::Begin(Operation::Stop(Stop::Standby { why })))
    }

    fn clone_data(&self, observed: &Observation, why: &str) -> Option<Step> {
        if let Some(stop) = self.stop_first(observed, None) {
            return Some(stop);
        }
        if !self.copy.may_clone(observed.now) {
            return None;
        }
        if let Some(archive) = self.archive_remaining(observed) {
            return Some(Step::Begin(archive));
        }
        self.copy
            .next_clone(&self.situation(observed), self.primary.is_gone(observed.now), why)
    }
}

/// Whether the server has not answered yet, but has passed its first steps, in which a signal would end it.
fn is_mute(observed: &Observation) -> bool {
    let since = observed.current_probe().and_then(|probed| probed.failing_since);
    since.is_some_and(|since| observed.now.since(since) > MUTE_MS)
}

/// Whether this standby cannot begin to stream, which only its startup process can arrange: that waits for the old WAL receiver
/// to exit, or for a query. Queries go first unless commits may be waiting for this standby, or a planned stop of the primary is.
fn is_blocked(observed: &Observation) -> bool {
    observed.probe().is_some_and(|probe| {
        let commits_may_wait = !probe.is_streaming() && may_be_synchronous(observed);
        let is_query_in_the_way = probe.replay_conflict && (commits_may_wait || must_end_queries(observed));
        probe.wal_receiver.as_deref() == Some("stopping") || is_query_in_the_way
    })
}

fn may_be_synchronous(observed: &Observation) -> bool {
    let member = observed.state.member(&observed.config.name);
    observed.state.sync.is_on() && !observed.follows_archive() && member.is_some_and(may_acknowledge)
}

fn is_replay_paused(observed: &Observation) -> bool {
    observed.probe().is_some_and(|probe| probe.replay_paused)
}

/// Whether the primary cannot commit until this member streams. A standby that fails is soon removed from the quorum.
fn commits_wait_for_me(observed: &Observation) -> bool {
    let acknowledges = |other: &AgedReport| {
        let report = &other.report;
        report.member() != &observed.config.name
            && observed
                .state
                .sync
                .acknowledges(report.member(), report.info.incarnation)
    };
    observed.settings.synchronous_mode_strict
        && observed.state.sync.is_on()
        && !observed.answer.digest.iter().any(acknowledges)
}
