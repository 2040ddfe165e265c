//! Chooses what this node begins now towards its duty, and what it gives up. What is remembered of a step is `begin.rs`.

use super::Core;
use super::data::DataDirStatus;
use super::observation::Observation;
use super::operation::Kind;
use super::operation::{Before, DesiredConfig, Operation, Slot, Source, Stop, VersionChange};
use super::replication::{owed, wanted};
use crate::cluster::{AgedReport, Endpoint, Epoch, Incarnation, Origin, Role, Timeline};
use crate::decide::duty::{Data, Duty, Process};
use crate::decide::sync::may_acknowledge;
use crate::postgres::Remaining;
use crate::procedure::upgrade::standbys_needed;

/// Time for a fast shutdown of PostgreSQL when the daemon stops, seconds.
const LEAVE_S: u64 = 60;
/// Time without an answer after which a server handles signals, whatever else it does, ms.
const MUTE_MS: u64 = 1_000;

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

/// What to begin now: at most one operation in each slot.
pub(super) fn next(core: &Core, seen: &Observation) -> Vec<Step> {
    let begin = |operation| vec![Step::Begin(operation)];
    if !seen.has_postgres() {
        return Vec::new();
    }
    let fences = matches!(core.under_way.main(), Some(Operation::Fence(_)));
    if let Duty::Fence(why) = &core.duty {
        return if fences {
            Vec::new()
        } else {
            begin(Operation::Fence(why.clone()))
        };
    }
    if !core.under_way.is_idle() {
        return Vec::new();
    }
    if core.server.has_leftovers(seen.now) {
        return begin(Operation::Fence(
            "processes of an ended PostgreSQL are left".to_owned(),
        ));
    }
    if core.is_leaving() && core.process(seen) != Process::Down {
        return if core.hosts_guest(seen) {
            Vec::new()
        } else {
            begin(Operation::Stop(leave(core, seen)))
        };
    }
    if core.is_stopped_by_others(seen) {
        return begin(Operation::Stop(Stop::Begun));
    }
    // Also while the daemon stops: the end of the WAL is part of a primary's last report.
    if let Some(look) = look(core, seen) {
        return begin(look);
    }
    if core.is_leaving() || is_held_back(core, seen) {
        return Vec::new();
    }
    match restart(core, seen) {
        Some(operation) if operation.slot() == Slot::Main => begin(operation),
        checkpoint => {
            let mut steps: Vec<Step> = checkpoint.into_iter().map(Step::Begin).collect();
            steps.extend(towards_duty(core, seen));
            steps
        }
    }
}

fn leave(core: &Core, seen: &Observation) -> Stop {
    let bound = core
        .server
        .running
        .and_then(|_| seen.settings.primary_stop_bound_s());
    Stop::Leaving {
        patience_s: bound.unwrap_or(LEAVE_S),
    }
}

/// Aborts an operation whose duty has ended, or whose server someone else is stopping.
pub(super) fn drop_stale(core: &mut Core, seen: &Observation) {
    if is_proof_stale(core, seen) {
        core.abort(Slot::Proof);
    }
    // A stop that was called off needs a checkpoint of its own when it is asked for again.
    if !matches!(core.duty, Duty::StepDown(_) | Duty::ChangeVersion(_)) && core.requests.again.is_none() {
        core.server.prepared = None;
        core.abort(Slot::Checkpoint);
    }
    let Some(operation) = core.under_way.main().filter(|running| running.may_abort()) else {
        return;
    };
    let stale = match (operation, &core.duty) {
        (_, _) if core.is_leaving() => true,
        (running, _) if running.epoch().is_some() => core.server.running != running.epoch(),
        // The operations above notice that themselves, and clean up.
        (_, _) if core.is_stopped_by_others(seen) => true,
        (Operation::Clone { .. }, duty) => !matches!(duty, Duty::Clone(..)),
        // No election and no commit waits for the archive.
        (Operation::ArchiveRemaining(_), duty) => {
            !matches!(duty, Duty::Follow(_) | Duty::Clone(..) | Duty::Wait(_))
                || commits_wait_for_me(seen)
                || super::pause::leaves_alone(core, seen)
                || core.process(seen) != Process::Down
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
            "{} is given up: the duty is now {:?}",
            operation.kind(),
            core.duty
        );
        if matches!(operation, Operation::Clone { .. } | Operation::Rewind { .. }) {
            // What the operation has left behind is judged by the ledger, not by earlier inspections.
            core.data = DataDirStatus::default();
        }
        core.actions.info(line);
        core.abort(Slot::Main);
    }
}

/// Reads missing information.
fn look(core: &Core, seen: &Observation) -> Option<Operation> {
    let data = &core.data;
    if data.data == Data::Unknown && core.retries.may(Kind::Inspect, seen.now) {
        let founding = seen.state.system_id.is_none();
        return Some(Operation::Inspect { founding });
    }
    let unread = matches!(data.data, Data::Present { end: None, .. }) && core.duty != Duty::Exchange;
    let reads = unread && core.process(seen) == Process::Down && core.retries.may(Kind::ReadEnd, seen.now);
    let of_stopped = reads.then_some(Operation::ReadEnd {
        near: core.standby.last_location,
        received: None,
        timeline: data.timeline,
    });
    of_stopped.or_else(|| core.read_received_wal(seen))
}

/// Whether a start is postponed because it would only fail, and fill the disk or damage the data.
fn is_held_back(core: &Core, seen: &Observation) -> bool {
    let starts = matches!(
        core.duty,
        Duty::Follow(_) | Duty::StandbyWithoutUpstream | Duty::Rewind(..) | Duty::Clone(..)
    );
    // An operator who requests a new copy knows what is wrong with the old one.
    let asked = core.requests.fresh_copy && matches!(core.duty, Duty::Clone(..));
    starts
        && !asked
        && core.process(seen) == Process::Down
        && (!core.health.is_known(seen.now) || core.health.stuck(seen.now).is_some())
}

/// The next operation of a restart that an operator has requested.
fn restart(core: &Core, seen: &Observation) -> Option<Operation> {
    let again = core.requests.again.as_ref().filter(|again| !again.only_start)?;
    match (&core.duty, core.process(seen)) {
        (Duty::Serve(epoch), _) if again.ending.is_none() && core.server.promoted_in == Some(*epoch) => {
            if core.server.prepared == Some(*epoch) {
                return Some(Operation::Stop(Stop::Restart(*epoch)));
            }
            checkpoint(core, seen, *epoch, Before::Restart)
        }
        (Duty::Follow(_) | Duty::StandbyWithoutUpstream, Process::Up(Some(Role::Replica)))
            if !again.begun =>
        {
            let wanted = configuration(core, seen, seen.upstream().as_ref());
            let timeout_s = again.timeout_s.unwrap_or(wanted.settings.primary_start_timeout_s);
            Some(Operation::RestartStandby { wanted, timeout_s })
        }
        _ => None,
    }
}

/// The checkpoint before a stop, unless it is being written.
fn checkpoint(core: &Core, seen: &Observation, epoch: Epoch, before: Before) -> Option<Operation> {
    let is_due = core.under_way.checkpoint.is_none() && core.retries.may(Kind::Checkpoint, seen.now);
    is_due.then_some(Operation::Prepare { epoch, before })
}

fn configuration(core: &Core, seen: &Observation, upstream: Option<&Endpoint>) -> DesiredConfig {
    let alone = core.primary.is_gone(seen.now);
    DesiredConfig {
        restore: core.restore_gate(seen),
        ..wanted(seen, upstream, &core.ledger, alone)
    }
}

fn towards_duty(core: &Core, seen: &Observation) -> Vec<Step> {
    let interrupted = core.ledger.doing.is_some();
    match &core.duty {
        Duty::Wait(_) if core.divergence().is_some() => disconnect(core, seen).into_iter().collect(),
        Duty::Wait(_) | Duty::AwaitLease(_) | Duty::Fence(_) => Vec::new(),
        Duty::End(epoch) => vec![Step::End(*epoch)],
        Duty::BecomePrimary {
            epoch,
            origin,
            timeline,
        } => vec![become_primary(core, seen, *epoch, *origin, *timeline)],
        Duty::Serve(epoch) => serve(core, seen, *epoch),
        Duty::StepDown(epoch) => hand_over(core, seen, *epoch),
        Duty::ChangeVersion(epoch) => change_version(core, seen, *epoch),
        Duty::Exchange => exchange(core, seen),
        Duty::Demote(_) => vec![Step::Begin(Operation::Stop(Stop::Demoted))],
        Duty::Withdraw(why) => stop_first(core, seen, Some(why.clone())).into_iter().collect(),
        Duty::Promise(epoch) => promise(core, seen, *epoch).into_iter().collect(),
        // After an interrupted operation the data is inspected before anything starts.
        Duty::Follow(_) | Duty::StandbyWithoutUpstream if interrupted => vec![Step::Inspect],
        Duty::Follow(_) if core.ledger.guest => vec![Step::TakeOwnership],
        Duty::Follow(_) => follow(core, seen).map(Step::Begin).into_iter().collect(),
        Duty::StandbyWithoutUpstream => stand(core, seen).map(Step::Begin).into_iter().collect(),
        Duty::Rewind(_, why) => rewind(core, seen, why).into_iter().collect(),
        Duty::Clone(_, why) => copy(core, seen, why).into_iter().collect(),
    }
}

fn become_primary(
    core: &Core,
    seen: &Observation,
    epoch: Epoch,
    origin: Origin,
    timeline: Option<Timeline>,
) -> Step {
    let wanted = configuration(core, seen, None);
    let up = core.process(seen) == Process::Up(Some(Role::Replica));
    // The last primary may have been lost before this standby reached its timeline, whose number must be skipped too.
    let own_timeline = core
        .standby
        .timeline(seen.guard.postmaster)
        .max(core.data.timeline);
    Step::Begin(match (origin, up, timeline.zip(seen.state.timeline())) {
        (Origin::Promotion, true, Some((target, current))) => Operation::Promote {
            epoch,
            wanted,
            timelines: (own_timeline.map_or(current, |own| own.min(current)), target),
            min_lsn: seen.state.min_wal.map(|min| min.lsn),
            slots: core.slots.needed(seen, true).keep,
            incomplete: core.slots.incomplete(seen),
        },
        (Origin::Bootstrap, false, _) if core.hosts_guest(seen) => Operation::Adopt { epoch, wanted },
        (Origin::Bootstrap, false, _) if matches!(core.data.data, Data::Broken(_)) => Operation::Clear,
        (Origin::Bootstrap, false, _) => Operation::Bootstrap {
            epoch,
            wanted,
            create: !matches!(core.data.data, Data::Present { .. }),
            others: seen.newest_timeline(),
        },
        (Origin::Restart, false, _) => Operation::Restart {
            epoch,
            wanted,
            end: core.data.end,
            timeout_s: core.requests.timeout_s(),
        },
        _ => return Step::AbandonEpoch(epoch),
    })
}

/// Takes over a postmaster in its epoch after a restart of the daemon, which does not know how far the promotion had come.
fn resume(core: &Core, seen: &Observation, epoch: Epoch) -> Option<Operation> {
    let reserved = seen.state.primacy.origin().and_then(|(_, timeline)| timeline);
    let found = seen.probe().map(|probe| probe.timeline);
    let why = match (core.process(seen), found) {
        _ if core.ledger.doing.is_some() => "its creation was interrupted".to_owned(),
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

fn serve(core: &Core, seen: &Observation, epoch: Epoch) -> Vec<Step> {
    if core.server.promoted_in != Some(epoch) {
        return resume(core, seen, epoch).map(Step::Begin).into_iter().collect();
    }
    if core.read_back.awaits_record(seen) {
        return Vec::new();
    }
    let wanted = configuration(core, seen, None);
    if core.replication.is_outdated(&wanted) {
        let answers = true;
        let is_due = core.retries.may(Kind::Configure, seen.now);
        let configure = is_due.then_some(Step::Begin(Operation::Configure { wanted, answers }));
        return configure.into_iter().collect();
    }
    let proves = core.under_way.proof.is_none() && core.retries.may(Kind::Prove, seen.now);
    let proof = proves.then(|| core.replication.owed_proof(seen, epoch)).flatten();
    let checkpoint = core.server.checkpointed != Some(epoch);
    let work = core.slots.due_on_primary(seen, &core.ledger, !checkpoint);
    let is_urgent = work.as_ref().is_some_and(|work| core.slots.has_newcomer(work));
    let is_due = is_urgent || (checkpoint || work.is_some()) && core.retries.may(Kind::Maintain, seen.now);
    let chores = is_due.then(|| Operation::MaintainPrimary {
        checkpoint,
        work: work.map(Box::new),
    });
    proof.into_iter().chain(chores).map(Step::Begin).collect()
}

/// Whether the running proof is not the one that is owed.
fn is_proof_stale(core: &Core, seen: &Observation) -> bool {
    let running = core.under_way.proof.as_ref();
    let synced = running.and_then(|running| match running.operation {
        Operation::Prove { synced, .. } => Some(synced),
        _ => None,
    });
    synced.is_some_and(|synced| !core.is_serving() || owed(&seen.state, synced.epoch) != synced)
}

/// Serves until the checkpoint is written, then stops PostgreSQL for the next primary.
fn hand_over(core: &Core, seen: &Observation, epoch: Epoch) -> Vec<Step> {
    let asked = seen.state.handover.as_ref();
    let Some((asked, begun)) = asked.and_then(|asked| Some((asked, asked.of(epoch)?))) else {
        return Vec::new();
    };
    // A primary that has not completed its start has nothing to write.
    if core.server.prepared != Some(epoch) && core.server.promoted_in == Some(epoch) {
        let checkpoint = checkpoint(
            core,
            seen,
            epoch,
            Before::Handover(asked.word(), begun.to.clone()),
        );
        let mut steps: Vec<Step> = checkpoint.into_iter().map(Step::Begin).collect();
        steps.extend(serve(core, seen, epoch));
        return steps;
    }
    vec![Step::Begin(Operation::Stop(Stop::Switchover {
        word: asked.word(),
        to: begun.to.clone(),
        drains: seen.config.proxy.is_some(),
    }))]
}

/// Serves until both servers have written a checkpoint, then has the second one take over.
fn change_version(core: &Core, seen: &Observation, epoch: Epoch) -> Vec<Step> {
    let Some(upgrade) = seen.state.cutover() else {
        return Vec::new();
    };
    let wanted = configuration(core, seen, None);
    let settings = &wanted.settings;
    let change = VersionChange {
        epoch,
        upgrade: Box::new(upgrade.clone()),
        settings: settings.clone(),
        slots: core.slots.needed(seen, true).keep,
        standbys: standbys_needed(&seen.state, settings),
    };
    if core.server.prepared != Some(epoch) {
        let checkpoint = checkpoint(core, seen, epoch, Before::ChangeVersion(change));
        let mut steps: Vec<Step> = checkpoint.into_iter().map(Step::Begin).collect();
        steps.extend(serve(core, seen, epoch));
        return steps;
    }
    let is_due = core.retries.may(Kind::ChangeVersion, seen.now);
    is_due
        .then_some(Step::Begin(Operation::ChangeVersion { change, wanted }))
        .into_iter()
        .collect()
}

fn exchange(core: &Core, seen: &Observation) -> Vec<Step> {
    let upgrade = seen.state.upgrade();
    let since = upgrade
        .filter(|_| core.retries.may(Kind::Exchange, seen.now))
        .map(|upgrade| upgrade.generation);
    since
        .map(|since| Step::Begin(Operation::Exchange(since)))
        .into_iter()
        .collect()
}

fn promise(core: &Core, seen: &Observation, epoch: Epoch) -> Option<Step> {
    let running = matches!(core.process(seen), Process::Up(_));
    let near = core.data.end.map(|end| end.lsn).filter(|_| !running);
    core.retries.may(Kind::Promise, seen.now).then(|| {
        Step::Begin(Operation::Promise {
            epoch,
            wanted: configuration(core, seen, None),
            running,
            near,
        })
    })
}

fn follow(core: &Core, seen: &Observation) -> Option<Operation> {
    if let Some(stop) = core.fetch_wal_again(seen) {
        return Some(stop);
    }
    let upstream = seen.upstream();
    if upstream.is_none() && !seen.has_no_upstream() {
        return None;
    }
    let wanted = configuration(core, seen, upstream.as_ref());
    let is_other = core.replication.configured.as_ref() != Some(&wanted);
    match core.process(seen) {
        Process::Down if core.retries.may(Kind::Start, seen.now) => {
            archive_remaining(core, seen).or(Some(Operation::StartStandby(wanted)))
        }
        Process::Up(Some(Role::Replica))
            if core.replication.is_outdated(&wanted) && core.retries.may(Kind::Configure, seen.now) =>
        {
            let answers = true;
            Some(Operation::Configure { wanted, answers })
        }
        // A standby that is not consistent yet accepts no connections, and may need WAL of this primary to become so.
        Process::Up(None) if is_other && is_mute(seen) && core.retries.may(Kind::Configure, seen.now) => {
            let answers = false;
            Some(Operation::Configure { wanted, answers })
        }
        Process::Up(Some(Role::Replica)) if is_blocked(seen) => {
            let readers = may_be_synchronous(seen);
            core.retries
                .may(Kind::Unblock, seen.now)
                .then_some(Operation::Unblock { readers })
        }
        Process::Up(Some(Role::Replica))
            if is_replay_paused(seen) && core.retries.may(Kind::Raise, seen.now) =>
        {
            Some(Operation::RestartForParameters(wanted))
        }
        Process::Up(Some(Role::Replica)) => {
            let restart = core
                .slots
                .restart(seen, wanted)
                .filter(|_| core.retries.may(Kind::CopySlots, seen.now));
            restart.or_else(|| {
                let work = core
                    .slots
                    .due_on_standby(seen, &core.ledger, &core.replication.pledge)?;
                core.retries
                    .may(Kind::SyncSlots, seen.now)
                    .then(|| Operation::SyncStandbySlots(Box::new(work)))
            })
        }
        _ => None,
    }
}

/// Whether the server has not answered yet, but has passed its first steps, in which a signal would end it.
fn is_mute(seen: &Observation) -> bool {
    let is_this = seen.probed.postmaster == seen.guard.postmaster;
    let since = seen.probed.failing_since;
    is_this && since.is_some_and(|since| seen.now.since(since) > MUTE_MS)
}

/// Whether this standby cannot begin to stream, which only its startup process can arrange: that waits for the old WAL receiver
/// to exit, or for a query. Queries go first unless commits may be waiting for this standby.
fn is_blocked(seen: &Observation) -> bool {
    seen.probe().is_some_and(|probe| {
        probe.wal_receiver.as_deref() == Some("stopping")
            || probe.replay_conflict && !probe.is_streaming() && may_be_synchronous(seen)
    })
}

fn may_be_synchronous(seen: &Observation) -> bool {
    let member = seen.state.member(&seen.config.name);
    seen.state.sync.is_on() && !seen.has_no_upstream() && member.is_some_and(may_acknowledge)
}

fn is_replay_paused(seen: &Observation) -> bool {
    seen.probe().is_some_and(|probe| probe.replay_paused)
}

/// Ends the stream of a diverged standby, which must neither receive nor acknowledge the primary's WAL.
fn disconnect(core: &Core, seen: &Observation) -> Option<Step> {
    let (wanted, answers) = (configuration(core, seen, None), true);
    let is_due = core.process(seen) == Process::Up(Some(Role::Replica))
        && core.replication.is_outdated(&wanted)
        && core.retries.may(Kind::Configure, seen.now);
    is_due.then_some(Step::Begin(Operation::Configure { wanted, answers }))
}

/// A former primary may hold the only copy of unarchived WAL, which a clone or its first restartpoint as a standby would remove.
/// So it first archives what is older than the primary's own WAL; the primary archives the rest.
fn archive_remaining(core: &Core, seen: &Observation) -> Option<Operation> {
    let archives = seen.holder_report()?.0.report.archive.is_some();
    let was_primary = core.ledger.used > Epoch(0) && core.ledger.doing.is_none();
    let is_due = archives && was_primary && !core.server.has_archived_remaining && !commits_wait_for_me(seen);
    let (_, before) = seen.primary_oldest().filter(|_| is_due)?;
    Some(Operation::ArchiveRemaining(Remaining {
        system_id: seen.state.system_id?,
        timeline: core.ledger.reached?,
        before,
    }))
}

/// Whether the primary cannot commit until this member streams. A standby that fails is soon removed from the quorum.
fn commits_wait_for_me(seen: &Observation) -> bool {
    let acknowledges = |other: &AgedReport| {
        let report = &other.report;
        report.member() != &seen.config.name
            && seen
                .state
                .sync
                .acknowledges(report.member(), report.info.incarnation)
    };
    seen.settings.synchronous_mode_strict
        && seen.state.sync.is_on()
        && !seen.answer.digest.iter().any(acknowledges)
}

/// Starts a standby without a primary: it shows how far its WAL reaches, and streams as soon as there is a primary.
fn stand(core: &Core, seen: &Observation) -> Option<Operation> {
    let starts = core.process(seen) == Process::Down && core.retries.may(Kind::Start, seen.now);
    starts.then(|| Operation::StartStandby(configuration(core, seen, seen.upstream().as_ref())))
}

/// Stops a running server cleanly. Then the end of its WAL is read from disk, and the duty is decided again.
fn stop_first(core: &Core, seen: &Observation, why: Option<String>) -> Option<Step> {
    let runs = core.process(seen) != Process::Down;
    runs.then_some(Step::Begin(Operation::Stop(Stop::Standby { why })))
}

fn rewind(core: &Core, seen: &Observation, why: &str) -> Option<Step> {
    if let Some(stop) = stop_first(core, seen, None) {
        return Some(stop);
    }
    if !core.retries.may(Kind::Rewind, seen.now) {
        return None;
    }
    let effective = &seen.effective;
    // pg_rewind needs a primary, which a standby cluster has not.
    let cannot = !effective.use_pg_rewind || seen.state.primacy.is_standby();
    if effective.remove_on_diverged_timelines == Some(true) || cannot {
        return Some(Step::RequireReinit(why.to_owned()));
    }
    if core.retries.rewound.is_some() && core.retries.rewound == core.data.end {
        // Data that briefly ran as a standby has the diverged records in its WAL only, not in its data files: pg_rewind then
        // finds nothing to do, and PostgreSQL would replay them again.
        return Some(Step::RequireReinit(format!(
            "pg_rewind found nothing to do, but {why}"
        )));
    }
    let (copy, why) = (core.new_copy(seen), why.to_owned());
    let from = seen.primary_endpoint(true)?;
    Some(Step::Begin(Operation::Rewind {
        from,
        copy,
        history: core.cluster_history(seen),
        why,
    }))
}

fn copy(core: &Core, seen: &Observation, why: &str) -> Option<Step> {
    if let Some(stop) = stop_first(core, seen, None) {
        return Some(stop);
    }
    if !core.retries.may(Kind::Clone, seen.now) {
        return None;
    }
    if let Some(archive) = archive_remaining(core, seen) {
        return Some(Step::Begin(archive));
    }
    let methods = seen
        .elsewhere()
        .map(|elsewhere| elsewhere.replica_methods.clone());
    let (asked, removes) = (&core.requests, seen.effective.remove_on_diverged_timelines);
    let diverged = core.data.data != Data::Absent && !asked.fresh_copy;
    if diverged && removes == Some(false) {
        return Some(Step::Blocked(format!(
            "{why}, and remove_data_directory_on_diverged_timelines is false"
        )));
    }
    let Some(primary) = seen.primary_endpoint(false) else {
        return restore(core, seen, methods.unwrap_or_default(), why);
    };
    let sources = match asked.from_leader || seen.elsewhere().is_some() {
        true => vec![primary],
        false => seen.clone_sources(primary),
    };
    // What failed with one source may succeed with the next.
    let at = sources.get(core.retries.clones as usize % sources.len())?.clone();
    let from = Source {
        spaces: seen.tablespaces_of(&at),
        at: Some(at),
        system_id: seen.state.system_id,
        made: core.retries.copies,
        methods: methods.unwrap_or_default(),
        may_remove: asked.fresh_copy || removes == Some(true),
    };
    let (copy, why): (Incarnation, String) = (core.new_copy(seen), why.to_owned());
    Some(Step::Begin(Operation::Clone {
        from,
        copy,
        history: core.cluster_history(seen),
        why,
    }))
}

/// Fills an empty data directory from a backup while there is no primary, by a method that needs none (`no_leader`).
fn restore(core: &Core, seen: &Observation, methods: Vec<String>, why: &str) -> Option<Step> {
    let awaits_nobody = core.primary.is_gone(seen.now) || seen.has_no_upstream();
    let is_due = core.data.data == Data::Absent && awaits_nobody && seen.restores_alone();
    let from = Source {
        at: None,
        spaces: Vec::new(),
        system_id: seen.state.system_id,
        made: core.retries.copies,
        methods,
        may_remove: false,
    };
    is_due.then(|| {
        let (copy, why) = (core.new_copy(seen), why.to_owned());
        Step::Begin(Operation::Clone {
            from,
            copy,
            history: core.cluster_history(seen),
            why,
        })
    })
}
