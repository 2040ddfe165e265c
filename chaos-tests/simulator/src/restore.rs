//! Restores of the whole cluster: the repository, the copies, and the cutover.
//!
//! Which job a node has, when it moves its data and what the leader agrees on is decided by the product. The repository is modelled as
//! the WAL of each timeline as far as its primary has archived it on request, and a copy as a prefix of that WAL.

use super::daemon;
use super::events::{Event, Message};
use super::faults::FaultTarget;
use super::mutation::Mutation;
use super::operations::{POLL, again, press, stop_cleanly};
use super::postgres::{Pg, Proc};
use super::world::World;
use super::{operator, oracle};
use matriarch_core::cluster::{
    BackupRequest, DataMove, Epoch, Failure, Lsn, MemberProgress, RecoveryTarget, Restore, RestoreMode,
    RestorePhase, RestorePlan, RestoredCopy, State,
};
use matriarch_core::node::{OperationResult, Slot};
use matriarch_core::procedure::backup;
use matriarch_core::procedure::backup::duty::{CopySpec, Job};
use std::collections::BTreeMap;

/// The longest duration of a job, milliseconds. A failover fits into it.
const JOB_MS: u64 = 900;

/// The repository, and what the oracle remembers of restores.
#[derive(Default)]
pub struct Repository {
    timelines: BTreeMap<u32, Pg>,
    /// The records that clients knew of before the cutover, which a rollback must bring back.
    before: Vec<u64>,
    /// The next job that would have been completed fails.
    pub fails_next_job: bool,
}

/// A node's job for a restore.
pub struct RunningJob {
    job: Job,
    /// The run of the daemon that began it.
    run: u64,
    /// When it ends at the earliest.
    due: u64,
    pub progress: MemberProgress,
}

/// The operator's next request, in the restore that the script has started.
pub fn operate(world: &mut World, own: Option<&Restore>, mode: RestoreMode, rolls_back: bool) {
    let next = match own {
        None => {
            let log = &world.nodes[FaultTarget::Primary.node(world)].pg.log;
            let Some(record) = log.get(log.len() / 2) else {
                return;
            };
            BackupRequest::Restore(RestorePlan::new(mode, RecoveryTarget::Lsn(Lsn(record.end))), None)
        }
        Some(restore) => match (
            &restore.phase,
            restore.attempt.and_then(|attempt| attempt.reserved),
        ) {
            (RestorePhase::Ready, Some(timeline)) => BackupRequest::Cutover(timeline),
            (RestorePhase::Serving, _) if rolls_back => BackupRequest::Rollback,
            (RestorePhase::Serving, _) => BackupRequest::Finish(None),
            _ => return,
        },
    };
    request(world, &next);
}

pub fn request(world: &mut World, backup_request: &BackupRequest) {
    operator::request(world, |view| backup::request(view, backup_request));
}

/// Starts and ends the node's jobs. As in the daemon, a job is void when the required job changes or the daemon ends, and an error is
/// final.
pub fn work(world: &mut World, n: usize) {
    let state = world.nodes[n].state.clone();
    let Some((run, jobs)) = world
        .daemon(n)
        .map(|daemon| (daemon.run, daemon.core.jobs(&state)))
    else {
        return;
    };
    let mut before = std::mem::take(&mut world.nodes[n].jobs);
    for (id, (job, _)) in jobs {
        let known = before
            .remove(&id)
            .filter(|known| known.job == job && known.run == run);
        let mut running = known.unwrap_or_else(|| RunningJob {
            job,
            run,
            due: world.now + world.rng.ms(0, JOB_MS),
            progress: MemberProgress::default(),
        });
        if world.now >= running.due && !running.progress.is_done && running.progress.error.is_none() {
            running.progress = complete(world, n, &running.job);
        }
        world.nodes[n].jobs.insert(id, running);
    }
}

fn complete(world: &mut World, n: usize, job: &Job) -> MemberProgress {
    let mut progress = MemberProgress::default();
    if std::mem::take(&mut world.repository.fails_next_job) {
        world.log(|| format!("the job of {n} fails: {job:?}"));
        progress.error = Some(Failure::Transient("the repository is unreachable".to_owned()));
        return progress;
    }
    match job {
        Job::Archive(..) => progress.position = Some(archive(world, n)),
        Job::Copy(spec) => progress.copy = copy(world, n, spec),
        _ => {}
    }
    progress.is_done = progress.copy.is_some() || !matches!(job, Job::Copy(_));
    progress
}

fn archive(world: &mut World, n: usize) -> Lsn {
    let mut pg = world.nodes[n].pg.clone();
    pg.log.truncate(pg.flushed);
    let end = pg.end();
    world.repository.timelines.insert(end.timeline.0, pg);
    end.lsn
}

fn copy(world: &mut World, n: usize, spec: &CopySpec) -> Option<RestoredCopy> {
    let name = spec.id.to_string();
    let reserved = spec.attempt.reserved?;
    let id = world.fresh();
    let node = &mut world.nodes[n];
    if spec.plan.mode == RestoreMode::InPlace && node.pg.present {
        return None;
    }
    if node
        .copies
        .get(&name)
        .is_none_or(|copy| copy.timeline() != reserved)
    {
        let mut pg = world.repository.timelines.get(&spec.attempt.source.0)?.clone();
        if let RecoveryTarget::Lsn(target) = spec.plan.target {
            pg.log.retain(|record| record.end <= target.0);
        }
        let parent = pg.timeline().0;
        pg.histories.retain(|timeline, _| *timeline <= parent);
        pg.histories.insert(reserved.0, (parent, pg.end().lsn.0));
        pg.write(id, reserved.0, 96, node.state.epoch);
        node.copies.insert(name.clone(), pg);
    }
    let fork = node.copies[&name].fork(reserved)?;
    Some(RestoredCopy {
        backup: String::new(),
        fork,
        last_commit: None,
        duration_ms: 0,
        connection: String::new(),
    })
}

/// The primary stops, archives its WAL, and has the cluster agree on the cutover.
pub fn stop(world: &mut World, n: usize, id: u64, epoch: Epoch, stage: u8) {
    const MAX_POLLS: u8 = 100;
    let node = &world.nodes[n];
    let leader = FaultTarget::Leader.node(world);
    let next = match (stage, node.pg.proc) {
        (0 | 1, Proc::Primary) => {
            if stage == 0 {
                // A shutdown ends even if the daemon that began it dies.
                world.after(4_000_000, Event::Kill(n, node.pg.pm));
            }
            return stop_cleanly(world, n, id);
        }
        (1, Proc::Ending) => {
            press(world, n);
            1
        }
        (1, Proc::Down) if node.pg.stopping.is_some() => {
            let end = node.pg.end();
            if world.mutation != Mutation::RestoreUnarchived {
                archive(world, n);
            }
            world.send(n, leader, Message::Restore(BackupRequest::Complete(epoch, end)));
            2
        }
        (2.., _) if node.state.epoch > epoch => {
            return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
        }
        (2..MAX_POLLS, _) => stage + 1,
        _ => {
            let why = format!("it has failed at stage {stage}");
            world.send(
                n,
                leader,
                Message::Restore(BackupRequest::Abandon(epoch, why.clone())),
            );
            return daemon::finish(
                world,
                n,
                Slot::Main,
                OperationResult::Failed(Failure::Transient(why)),
            );
        }
    };
    again(world, n, id, POLL, next);
}

/// Moves the data in two steps, so that a fault can come between them.
pub fn move_data(world: &mut World, n: usize, id: u64, step: DataMove) {
    let node = &mut world.nodes[n];
    let incoming = match step {
        DataMove::Lend(_) => None,
        DataMove::Install { copy, .. } if node.copies.contains_key(&copy.to_string()) => {
            Some(copy.to_string())
        }
        DataMove::Install { .. } => return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded),
    };
    if node.pg.proc != Proc::Down {
        press(world, n);
    } else if std::mem::take(&mut node.pg.present) {
        daemon::excuse(world, n);
    } else if let Some(copy) = incoming.and_then(|name| node.copies.remove(&name)) {
        node.pg.flushed = copy.log.len();
        node.pg.replayed = copy.log.len();
        node.pg.log = copy.log;
        node.pg.histories = copy.histories;
        node.pg.present = true;
        node.pg.damage = None;
    } else {
        return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
    }
    again(world, n, id, POLL, 0);
}

/// P12: a cutover gives up only what the repository has, and a rollback brings back all that clients knew before the restore.
pub fn check_agreed(world: &mut World, before: &State, state: &State) {
    let Some((restored, (_, restore))) = state
        .last_restore()
        .filter(|last| Some(*last) != before.last_restore())
        .zip(state.restores().next())
    else {
        return;
    };
    let known = world.oracle.known();
    let has_all = |pg: Option<&Pg>, ids: &[u64]| {
        pg.is_some_and(|pg| ids.iter().all(|id| pg.log.iter().any(|record| record.id == *id)))
    };
    let n = super::node::place(state, &restored.member);
    let copy = world.nodes[n]
        .copies
        .values()
        .find(|copy| copy.timeline() == restored.timeline)
        .cloned();
    if !has_all(
        before
            .timeline()
            .and_then(|timeline| world.repository.timelines.get(&timeline.0)),
        &known,
    ) {
        world.break_promise("P12: a cutover gives up commits that the repository does not have".to_owned());
    }
    if !has_all(
        copy.as_ref(),
        if restore.is_rollback {
            &world.repository.before
        } else {
            &[]
        },
    ) {
        world.break_promise(format!(
            "P12: the copy on {n} is missing, or lacks commits from before the restore"
        ));
    }
    world.repository.before = known;
    world
        .oracle
        .excuse_all_but(&copy.map(|copy| copy.log).unwrap_or_default());
    oracle::timeline_begins(world, n, restored.timeline.0, restored.epoch);
}
