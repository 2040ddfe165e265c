//! Chooses what this node begins now towards its duty, and what it gives up. What is remembered of a step is `begin.rs`.

use super::Core;
use super::data::DataDirStatus;
use super::ledger::DataOperation;
use super::observation::Observation;
use super::operation::{
    Before, Cutover, DesiredConfig, Kind, Operation, Slot, Source, Standby, Stop, VersionChange,
};
use super::preparation::must_end_queries;
use super::replication::{due_sync_proof, wanted};
use super::role::LocalRole;
use super::upstream::Upstream;
use crate::cluster::{
    AgedReport, DataMove, Endpoint, Epoch, Incarnation, Origin, Quorum, RewindSource, Role, Timeline,
};
use crate::decide::duty::{Data, Duty, Process};
use crate::decide::sync::may_acknowledge;
use crate::postgres::Remaining;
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
    RequireReinit(String),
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
            return if self.runs_adopted(observed) {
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
            if let Some(stop) = self
                .stop_first(observed, None)
                .filter(|_| matches!(step, DataMove::Lend(_)))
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
        if let Some(inspection) = self.next_inspection(observed) {
            return begin(inspection);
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

    /// Aborts an operation whose duty has ended, or whose server someone else is stopping.
    pub(super) fn drop_stale(&mut self, observed: &Observation) {
        if self.is_proof_stale(observed) {
            self.abort(Slot::Proof);
        }
        // Commits may be waiting for a change of the synchronous set. The checkpoint is requested again afterward.
        if let Some(Operation::MaintainPrimary { checkpoint: true, .. }) = self.operations.main()
            && self.is_set_change_due(observed)
        {
            self.abort(Slot::Main);
            self.slots.forget();
        }
        // A stop that was called off needs a checkpoint of its own when it is asked for again.
        let is_planned =
            matches!(self.duty, Duty::StepDown(_) | Duty::Cutover(_)) || self.shutdown.is_preparing();
        if !is_planned && self.requests.restart.is_none() {
            self.role.forget_prepared_stop();
            self.abort(Slot::Checkpoint);
        }
        let Some(operation) = self.operations.main().filter(|running| running.may_abort()) else {
            return;
        };
        let stale = match (operation, &self.duty) {
            (_, _) if self.shutdown.is_stopping() => true,
            (running, _) if running.epoch().is_some() => self.role.epoch() != running.epoch(),
            // The operations above notice that themselves, and clean up.
            (_, _) if self.is_stopped_by_others(observed) => true,
            (Operation::Clone { .. }, duty) => !matches!(duty, Duty::Clone(..)),
            // No election and no commit waits for the archive.
            (Operation::ArchiveRemaining(_), duty) => {
                !matches!(duty, Duty::Follow(_) | Duty::Clone(..) | Duty::Wait(_))
                    || commits_wait_for_me(observed)
                    || self.leaves_alone(observed)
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
        };
        if stale {
            let line = format!(
                "canceling operation {}: it is no longer required",
                operation.kind()
            );
            if matches!(operation, Operation::Clone { .. } | Operation::Rewind { .. }) {
                // What the operation has left behind is determined from the ledger, not from earlier inspections.
                self.data = DataDirStatus::default();
            }
            self.actions.info(line);
            self.abort(Slot::Main);
        }
    }

    /// Reads missing information.
    fn next_inspection(&self, observed: &Observation) -> Option<Operation> {
        let data = &self.data;
        if data.data == Data::Unknown && self.retries.may(Kind::Inspect, observed.now) {
            let founding = observed.state.system_id.is_none();
            return Some(Operation::Inspect { founding });
        }
        let unread = matches!(data.data, Data::Present { end: None, .. }) && !self.may_exchange(observed);
        let reads = unread
            && self.process(observed) == Process::Down
            && self.retries.may(Kind::ReadEnd, observed.now);
        let of_stopped = reads.then_some(Operation::ReadEnd {
            near: self.wal.last_location,
            received: self.known_flush().map(|flushed| flushed.lsn),
            timeline: data.timeline,
        });
        of_stopped.or_else(|| self.read_received_wal(observed))
    }

    /// Whether a start is postponed because it would only fail, and fill the disk or damage the data.
    fn is_held_back(&self, observed: &Observation) -> bool {
        let starts = matches!(
            self.duty,
            Duty::Follow(_) | Duty::StandbyWithoutUpstream | Duty::Rewind(..) | Duty::Clone(..)
        );
        // An operator who requests a new copy knows what is wrong with the old one.
        let asked = self.reinit.is_pending && matches!(self.duty, Duty::Clone(..));
        starts
            && !asked
            && self.process(observed) == Process::Down
            && (!self.health.is_known(observed.now) || self.health.stuck(observed.now).is_some())
    }

    /// The next operation of a restart that an operator has requested.
    fn next_restart_step(&self, observed: &Observation) -> Option<Operation> {
        let restart = self
            .requests
            .restart
            .as_ref()
            .filter(|restart| !restart.only_start)?;
        match (&self.duty, self.process(observed)) {
            (Duty::Serve(epoch), _)
                if restart.ending.is_none() && self.role.verified_epoch() == Some(*epoch) =>
            {
                if self.may_stop() {
                    return Some(Operation::Stop(Stop::Restart(*epoch)));
                }
                self.checkpoint_before(observed, *epoch, Before::Restart)
            }
            (Duty::Follow(_) | Duty::StandbyWithoutUpstream, Process::Up(Some(Role::Replica)))
                if !restart.begun =>
            {
                let wanted = self.configuration(observed, observed.upstream_endpoint().as_ref());
                let timeout_s = restart
                    .timeout_s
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
        let is_due = self.role.prepared_stop().is_none()
            && self.operations.checkpoint.is_none()
            && self.retries.may(Kind::Checkpoint, observed.now);
        let (before, grace_ms) = self.due_checkpoint(before, observed).filter(|_| is_due)?;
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
            restore: self.restore_gate(observed),
            slot_copies: self.slots.settings(observed),
            is_awaited: !observed.is_holder() && self.primary.is_awaited(observed.now),
            ..wanted(observed, upstream, &self.ledger, alone)
        }
    }

    fn towards_duty(&self, observed: &Observation) -> Vec<Step> {
        let interrupted = self.ledger.doing.is_some();
        match &self.duty {
            Duty::Wait(_) if self.divergence().is_some() => self.disconnect(observed).into_iter().collect(),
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
            Duty::Follow(_) if self.ledger.is_adopted => vec![Step::TakeOwnership],
            Duty::Follow(_) => {
                let next = self.follow(observed).or_else(|| self.arm_standby(observed));
                next.map(Step::Begin).into_iter().collect()
            }
            Duty::StandbyWithoutUpstream => self
                .start_without_upstream(observed)
                .map(Step::Begin)
                .into_iter()
                .collect(),
            Duty::Rewind(_, why) => self.rewind(observed, why).into_iter().collect(),
            Duty::Clone(_, why) => self.clone_data(observed, why).into_iter().collect(),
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
        let own_timeline = self.postmaster.timeline(observed).max(self.data.timeline);
        Step::Begin(
            match (origin, up || is_unopened, timeline.zip(observed.state.timeline())) {
                (Origin::Promotion, true, Some((target, current))) => Operation::Promote {
                    epoch,
                    wanted,
                    timelines: (own_timeline.map_or(current, |own| own.min(current)), target),
                    min_lsn: observed.state.min_wal.map(|min| min.lsn),
                    slots: self.slots.needed(observed, true).keep,
                    copies: Box::new(super::slots::at_promotion(observed, &self.ledger)),
                    standby: match (is_unopened, self.postmaster.is_armed) {
                        (true, _) => Standby::Stopped,
                        (false, true) => Standby::Armed,
                        (false, false) => Standby::Unarmed,
                    },
                },
                (Origin::Bootstrap, true, _) => Operation::Stop(Stop::Standby { why: None }),
                (Origin::Bootstrap, false, _) if self.runs_adopted(observed) => {
                    Operation::Adopt { epoch, wanted }
                }
                (Origin::Bootstrap, false, _) if matches!(self.data.data, Data::Broken(_)) => {
                    Operation::Clear
                }
                (Origin::Bootstrap, false, _) => Operation::Bootstrap {
                    epoch,
                    wanted,
                    create: !matches!(self.data.data, Data::Present { .. }),
                    others: observed.newest_timeline(),
                    promotes_from: self
                        .data
                        .system_id()
                        .and(own_timeline)
                        .filter(|_| self.adopts_standby(observed)),
                },
                (Origin::Restart, false, _) if !matches!(self.data.data, Data::Broken(_)) => {
                    Operation::Restart {
                        epoch,
                        wanted: DesiredConfig {
                            holds_logins: !wanted.is_nameless(),
                            ..wanted
                        },
                        end: self.data.end,
                        timeout_s: self.requests.timeout_s(),
                    }
                }
                _ => return Step::AbandonEpoch(epoch),
            },
        )
    }

    /// Takes over a postmaster in its epoch after a restart of the daemon, which does not know how far the promotion had come.
    fn resume(&self, observed: &Observation, epoch: Epoch) -> Option<Operation> {
        let reserved = observed.state.primacy.origin().and_then(|(_, timeline)| timeline);
        let found = observed.probe().map(|probe| probe.timeline);
        let why = match (self.process(observed), found) {
            _ if self.ledger.doing.is_some() => "its bootstrap was interrupted".to_owned(),
            (Process::Up(Some(Role::Primary)), Some(found)) if reserved.is_none() || found == reserved => {
                let timeline = reserved;
                return Some(Operation::Resume { epoch, timeline });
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
        let work = self.slots.due_on_primary(observed, &self.ledger, !checkpoint);
        let is_urgent = work.as_ref().is_some_and(|work| self.slots.has_newcomer(work));
        let is_due =
            is_urgent || (checkpoint || work.is_some()) && self.retries.may(Kind::Maintain, observed.now);
        let maintenance = is_due.then(|| Operation::MaintainPrimary {
            checkpoint,
            work: work.map(Box::new),
        });
        proof.into_iter().chain(maintenance).map(Step::Begin).collect()
    }

    /// The pending proof, if it may begin now.
    fn due_proof(&self, observed: &Observation, epoch: Epoch) -> Option<Operation> {
        let may_begin = self.operations.proof.is_none() && self.retries.may(Kind::Prove, observed.now);
        may_begin.then(|| {
            self.replication
                .pending_proof(observed, epoch, self.role.has_barrier())
        })?
    }

    /// Whether the primary has to write `synchronous_standby_names`, or to prove it.
    fn is_set_change_due(&self, observed: &Observation) -> bool {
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
    fn is_proof_stale(&self, observed: &Observation) -> bool {
        match self.operations.proof.as_ref().map(|running| &running.operation) {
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
        if !self.may_stop() && self.role.verified_epoch() == Some(epoch) {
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
        if !self.may_stop() {
            return self.serve_and_prepare(observed, epoch, Before::Cutover(cutover));
        }
        let is_due = self.retries.may(Kind::Cutover, observed.now);
        Vec::from_iter(is_due.then_some(Step::Begin(Operation::Cutover { cutover, wanted })))
    }

    fn exchange(&self, observed: &Observation) -> Vec<Step> {
        let upgrade = observed.state.upgrade();
        let since = upgrade
            .filter(|_| self.retries.may(Kind::Exchange, observed.now))
            .map(|upgrade| upgrade.generation);
        since
            .map(|since| Step::Begin(Operation::Exchange(since)))
            .into_iter()
            .collect()
    }

    fn promise(&self, observed: &Observation, epoch: Epoch) -> Option<Step> {
        // Only a session could verify that the stream of a running server has ended for good.
        if self.process(observed) == Process::Up(None) {
            return self.stop_first(observed, None);
        }
        let running = matches!(self.process(observed), Process::Up(_));
        let near = self.data.end.map(|end| end.lsn).filter(|_| !running);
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
        if let Some(stop) = self
            .fetch_wal_again(observed)
            .or_else(|| self.restart_stalled(observed))
        {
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
            Process::Down if self.retries.may(Kind::Start, observed.now) => self
                .archive_remaining(observed)
                .or(Some(Operation::StartStandby(wanted, self.end_at_fork(observed)))),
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
                if self.needs_new_binaries(observed) && self.retries.may(Kind::Raise, observed.now) =>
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
                if is_replay_paused(observed) && self.retries.may(Kind::Raise, observed.now) =>
            {
                Some(Operation::RestartForParameters(wanted))
            }
            Process::Up(Some(Role::Replica)) => self.slots.restart(observed, wanted).or_else(|| {
                let work = self
                    .slots
                    .due_on_standby(observed, &self.ledger, &self.failsafe)?;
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
        let is_due = !self.postmaster.is_armed
            && !probe.in_force.names.is_empty()
            && self.replication.written().is_some_and(|it| !it.is_nameless())
            && self.operations.proof.is_none()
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
        let was_primary = self.ledger.used > Epoch(0) && self.ledger.doing.is_none();
        let has_remaining = matches!(
            self.role,
            LocalRole::NotPrimary {
                has_archived_remaining: false
            }
        );
        let is_due = archives && was_primary && has_remaining && !commits_wait_for_me(observed);
        let (_, before) = observed.primary_oldest().filter(|_| is_due)?;
        Some(Operation::ArchiveRemaining(Remaining {
            system_id: observed.state.system_id?,
            timeline: self.ledger.reached?,
            before,
        }))
    }

    /// Starts a standby without a primary: it shows how far its WAL reaches, and streams as soon as there is a primary.
    fn start_without_upstream(&self, observed: &Observation) -> Option<Operation> {
        let starts = self.process(observed) == Process::Down && self.retries.may(Kind::Start, observed.now);
        starts.then(|| {
            let wanted = self.configuration(observed, observed.upstream_endpoint().as_ref());
            Operation::StartStandby(wanted, self.end_at_fork(observed))
        })
    }

    /// Stops a running server cleanly. Then the end of its WAL is read from disk, and the duty is decided again.
    fn stop_first(&self, observed: &Observation, why: Option<String>) -> Option<Step> {
        let runs = self.process(observed) != Process::Down;
        runs.then_some(Step::Begin(Operation::Stop(Stop::Standby { why })))
    }

    fn rewind(&self, observed: &Observation, why: &str) -> Option<Step> {
        if let Some(stop) = self.stop_first(observed, None) {
            return Some(stop);
        }
        // Without a link, pg_rewind would fail, and the data would be replaced by a clone.
        if !self.retries.may(Kind::Rewind, observed.now) || self.tests.lacks_link(observed) {
            return None;
        }
        let effective = &observed.effective;
        let (from, has_source) = match super::rebuild::rewind_source(observed) {
            _ if !observed.state.primacy.is_standby() => (observed.primary_endpoint(true), true),
            None | Some((_, RewindSource::Unusable)) => (None, false),
            Some((endpoint, source)) => ((source == RewindSource::Ready).then_some(endpoint), true),
        };
        let cannot = !effective.use_pg_rewind || !has_source;
        if effective.remove_on_diverged_timelines == Some(true) || cannot {
            return Some(Step::RequireReinit(why.to_owned()));
        }
        if self.retries.has_rewound_in_vain(self.data.end) {
            // Data that briefly ran as a standby has the diverged records in its WAL only, not in its data files: pg_rewind then
            // finds nothing to do, and PostgreSQL would replay them again.
            return Some(Step::RequireReinit(format!(
                "pg_rewind reported that no rewind is required, but {why}"
            )));
        }
        let copy = self.new_copy(observed);
        let why = why.to_owned();
        let from = from?;
        Some(Step::Begin(Operation::Rewind {
            from,
            copy,
            history: self.cluster_history(observed),
            why,
        }))
    }

    fn clone_data(&self, observed: &Observation, why: &str) -> Option<Step> {
        if let Some(stop) = self.stop_first(observed, None) {
            return Some(stop);
        }
        if !self.retries.may(Kind::Clone, observed.now) {
            return None;
        }
        if let Some(archive) = self.archive_remaining(observed) {
            return Some(Step::Begin(archive));
        }
        let methods = observed
            .followed_cluster()
            .map(|followed| followed.replica_methods.clone());
        let asked = &self.reinit;
        let removes = observed.effective.remove_on_diverged_timelines;
        let diverged = self.data.data != Data::Absent && !asked.is_pending;
        let has_failed_rewind = diverged && self.ledger.doing == Some(DataOperation::Rewind);
        if has_failed_rewind && observed.effective.remove_on_rewind_failure == Some(false) {
            return Some(Step::Blocked(format!(
                "remove_data_directory_on_rewind_failure is false, so the data is kept until you run `matriarch reinit`: {why}"
            )));
        }
        if diverged && removes == Some(false) {
            return Some(Step::Blocked(format!(
                "{why}, and remove_data_directory_on_diverged_timelines is false"
            )));
        }
        let Some(primary) = observed.primary_endpoint(false) else {
            return self.clone_without_primary(observed, methods.unwrap_or_default(), why);
        };
        let sources = if asked.from_leader || observed.is_standby_leader() {
            vec![primary]
        } else {
            observed.clone_sources(primary)
        };
        let at = self.retries.next_source(&sources)?.clone();
        let system_id = self.expected_system_id(observed);
        let keeps_old = system_id != observed.state.system_id || asked.keeps_old || self.copy.is_kept;
        let rebuilds = asked.rebuilds && observed.settings.postgresql.use_slots;
        let from = Source {
            spaces: observed.tablespaces_of(&at),
            at: Some(at),
            system_id,
            made: self.retries.copies(),
            // Another method may overwrite the old data, or restore a backup of it.
            methods: if keeps_old {
                vec!["basebackup".to_owned()]
            } else {
                methods.unwrap_or_default()
            },
            keeps_old,
            slot: observed
                .followed_cluster()
                .filter(|_| rebuilds)
                .and_then(|followed| followed.slot.clone()),
            may_remove: asked.is_pending || removes == Some(true),
            repository: observed
                .state
                .timeline()
                .filter(|_| !asked.from_leader && observed.has_backup()),
        };
        let (copy, why): (Incarnation, String) = (self.new_copy(observed), why.to_owned());
        Some(Step::Begin(Operation::Clone {
            from,
            copy,
            history: self.cluster_history(observed),
            why,
        }))
    }

    /// Fills an empty data directory from a backup while there is no primary, by a method that needs none (`no_leader`).
    fn clone_without_primary(&self, observed: &Observation, methods: Vec<String>, why: &str) -> Option<Step> {
        let expects_no_primary = self.primary.is_gone(observed.now) || observed.follows_archive();
        let is_due = self.data.data == Data::Absent && expects_no_primary && observed.restores_alone();
        let from = Source {
            at: None,
            spaces: Vec::new(),
            system_id: observed.state.system_id,
            made: self.retries.copies(),
            methods,
            may_remove: false,
            keeps_old: false,
            slot: None,
            repository: None,
        };
        is_due.then(|| {
            let copy = self.new_copy(observed);
            let why = why.to_owned();
            Step::Begin(Operation::Clone {
                from,
                copy,
                history: self.cluster_history(observed),
                why,
            })
        })
    }
}

/// Whether the server has not answered yet, but has passed its first steps, in which a signal would end it.
fn is_mute(observed: &Observation) -> bool {
    let is_this = observed.probed.postmaster == observed.guard.postmaster;
    let since = observed.probed.failing_since;
    is_this && since.is_some_and(|since| observed.now.since(since) > MUTE_MS)
}

/// Whether this standby cannot begin to stream, which only its startup process can arrange: that waits for the old WAL receiver
/// to exit, or for a query. Queries go first unless commits may be waiting for this standby, or a planned stop of the primary is.
fn is_blocked(observed: &Observation) -> bool {
    observed.probe().is_some_and(|probe| {
        probe.wal_receiver.as_deref() == Some("stopping")
            || probe.replay_conflict
                && (!probe.is_streaming() && may_be_synchronous(observed) || must_end_queries(observed))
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
