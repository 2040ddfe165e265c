//! Major upgrades: the data of the target instances, the cutover, and an operator who takes every step that is offered.
//!
//! Which step is accepted, what a node does with its target instance and when it exchanges its data is decided by the product. A target
//! instance is modelled as its WAL alone: logical replication and pg_upgrade both give it the primary's records, at positions of its own.

use super::events::{Event, Message};
use super::faults::{Fault, FaultTarget};
use super::mutation::Mutation;
use super::node::place;
use super::operations::{POLL, again, press, stop_cleanly};
use super::postgres::{Pg, Proc};
use super::random::SeededRng;
use super::world::World;
use super::{daemon, operator};
use matriarch_core::cluster::{Failure, Incarnation, Revision, TargetPrimary, Upgrade, UpgradeRequest};
use matriarch_core::node::{OperationResult, Slot, TargetWork, VersionChange};
use matriarch_core::procedure::upgrade::duty::{
    Disposal, Stage, TargetDuty, TargetObservation, TargetOutcome, TargetRecord,
};
use matriarch_core::procedure::upgrade::why_not_ready;
use std::collections::HashSet;

/// The target instance of a node; it is on disk.
#[derive(Clone, Debug)]
pub struct Target {
    pub pg: Pg,
    record: TargetRecord,
    /// The timeline of the local primary on which its slots are valid.
    slots_on: Option<u32>,
}

/// A step of an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Made,
    Copied,
    Closing,
    Stopped,
    Proposed,
    Exchanging,
    Exchanged,
}

/// The fault at such a step, given the node that has reached it and a time in milliseconds.
pub type StepFault = fn(FaultTarget, u64) -> Fault;

const STEPS: [Step; 7] = [
    Step::Made,
    Step::Copied,
    Step::Closing,
    Step::Stopped,
    Step::Proposed,
    Step::Exchanging,
    Step::Exchanged,
];
const STEP_FAULTS: [StepFault; 9] = [
    Fault::CrashNode,
    Fault::CrashDaemon,
    Fault::PauseDaemon,
    Fault::Isolate,
    |who, _| Fault::CrashGuard(who),
    |who, _| Fault::KillPostmaster(who),
    |_, ms| Fault::CrashNode(FaultTarget::Primary, ms),
    |_, ms| Fault::CrashNode(FaultTarget::Leader, ms),
    |_, ms| Fault::CrashNode(FaultTarget::Third, ms),
];

/// Upgrades from the third second on, and three faults that wait for their steps.
pub fn scenario(rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    let mut faults = vec![(3_000, Fault::Upgrade([0, 30, 100][rng.below(3)]))];
    for at in [2_900, 7_000, 12_000] {
        faults.push((
            at,
            Fault::AtStep(
                STEPS[rng.below(STEPS.len())],
                STEP_FAULTS[rng.below(STEP_FAULTS.len())],
            ),
        ));
    }
    faults
}

fn reach(world: &mut World, n: usize, step: Step) {
    world.log(|| format!("{n}: upgrade: {step:?}"));
    if let Some((_, step_fault)) = world.net.traps.upgrade.take_if(|(at, _)| *at == step) {
        let ms = [60, 700, 4_000][world.rng.below(3)];
        world.after(1, Event::Fault(step_fault(FaultTarget::Node(n), ms)));
    }
}

/// The operator's next step.
pub fn operate(world: &mut World, in_place: u64) {
    let to = world.nodes[FaultTarget::Primary.node(world)].pg.system.1 + 1;
    let step = match world.agreed().upgrade().cloned() {
        Some(_) if world.rng.chance(8) => UpgradeRequest::Finish,
        Some(upgrade) => UpgradeRequest::Cutover {
            accepted_tables: Vec::new(),
            rollback: upgrade.is_cut_over(),
        },
        None => UpgradeRequest::Start {
            consents: None,
            to,
            port: None,
            in_place: world.rng.chance(in_place),
        },
    };
    operator::upgrade(world, &step);
    world.soon(50, 900, Event::Fault(Fault::Upgrade(in_place)));
}

fn ask(world: &mut World, n: usize, step: UpgradeRequest) {
    world.send(n, FaultTarget::Leader.node(world), Message::Upgrade(step));
}

/// The result of an operation that takes no time, and that every node runs even without an upgrade.
pub fn at_once(world: &World, n: usize, duty: &TargetDuty) -> Option<TargetOutcome> {
    let target = world.nodes[n].target.as_ref();
    match duty {
        TargetDuty::Inspect => Some(TargetOutcome::Found(TargetObservation {
            exists: target.is_some(),
            data: Ok(target.map(|target| (target.pg.system.0, target.pg.timeline()))),
            record: Ok(target.map(|target| target.record)),
        })),
        TargetDuty::CleanUp { disposal: None, .. } => Some(TargetOutcome::Done),
        _ => None,
    }
}

/// Carries out an operation on the target instance.
pub fn work(world: &mut World, n: usize, id: u64, work: &TargetWork) {
    let outcome = match (&work.duty, &work.upgrade) {
        (
            TargetDuty::CleanUp {
                disposal: Some(Disposal::Keep(why)),
                ..
            },
            _,
        ) => return daemon::finish(world, n, Slot::Auxiliary, OperationResult::Failed(why.clone())),
        (TargetDuty::CleanUp { .. } | TargetDuty::Discard | TargetDuty::Retire, _) => {
            discard(world, n);
            TargetOutcome::Done
        }
        (TargetDuty::Build | TargetDuty::Refill, Some(upgrade)) => {
            build(world, n, upgrade);
            TargetOutcome::Done
        }
        (TargetDuty::RecordExchange, Some(upgrade)) => {
            let copy = Incarnation(1_000 + world.fresh());
            if let Some(Target { record, .. }) = &mut world.nodes[n].target {
                *record = TargetRecord {
                    generation: upgrade.generation,
                    stage: Stage::Exchanged,
                    copy,
                    of: None,
                    ..*record
                };
            }
            TargetOutcome::Done
        }
        (TargetDuty::Replicate(_), _) if !has_slots(world, n) => TargetOutcome::Stranded,
        (TargetDuty::Replicate(_), Some(upgrade)) => {
            apply_rows(world, n);
            announce(world, n, upgrade);
            TargetOutcome::Follows(Some(0))
        }
        (TargetDuty::Clone(source, _) | TargetDuty::Link(source), Some(upgrade)) => {
            discard(world, n);
            if !follow(world, n, upgrade, source) {
                return again(world, n, id, 10 * POLL, 0);
            }
            TargetOutcome::Done
        }
        (TargetDuty::Follow(source, _), Some(upgrade)) if !follow(world, n, upgrade, source) => {
            TargetOutcome::Waits
        }
        (TargetDuty::Follow(..) | TargetDuty::Announce, Some(upgrade)) => {
            announce(world, n, upgrade);
            TargetOutcome::Follows(None)
        }
        _ => TargetOutcome::Done,
    };
    daemon::finish(world, n, Slot::Auxiliary, OperationResult::Target(outcome));
}

/// P3: a node's only copy of the agreed data is never removed.
fn discard(world: &mut World, n: usize) {
    let agreed = world.agreed().system_id;
    let node = &mut world.nodes[n];
    let has_agreed = |pg: &Pg| Some(pg.system.0) == agreed;
    let is_counted = |target: &Target| has_agreed(&target.pg) && node.state.system_id == agreed;
    if node.target.take().as_ref().is_some_and(is_counted) && !has_agreed(&node.pg) {
        world.break_promise(format!("P3: {n} removes its only copy of the current data"));
    }
}

fn has_slots(world: &World, n: usize) -> bool {
    let node = &world.nodes[n];
    node.target
        .as_ref()
        .is_some_and(|target| target.slots_on == Some(node.pg.timeline().0))
}

fn record(world: &mut World, generation: Revision, of: Option<Incarnation>) -> TargetRecord {
    TargetRecord {
        generation,
        stage: Stage::Follows,
        copy: Incarnation(1_000 + world.fresh()),
        leads: of.is_none(),
        of,
    }
}

/// Builds the primary's target instance, or refills it on a new timeline.
fn build(world: &mut World, n: usize, upgrade: &Upgrade) {
    let record = record(world, upgrade.generation, None);
    let fresh = world.fresh();
    let node = &mut world.nodes[n];
    if !upgrade.is_cut_over() {
        node.target = None;
    }
    let pg = match node.target.take() {
        None => {
            let mut pg = Pg {
                system: (1_000 + fresh, upgrade.target),
                ..Pg::new()
            };
            pg.log[0].timeline = matriarch_core::procedure::upgrade::first_timeline(&node.state).0;
            pg
        }
        Some(Target { mut pg, .. }) => {
            let timeline = pg.target().max(upgrade.reserved.0) + 1;
            pg.histories.insert(timeline, (pg.timeline().0, pg.end().lsn.0));
            pg.write(fresh, timeline, 96, node.state.epoch);
            pg
        }
    };
    node.target = Some(Target {
        pg,
        record,
        slots_on: Some(node.pg.timeline().0),
    });
    reach(world, n, Step::Made);
}

fn announce(world: &mut World, n: usize, upgrade: &Upgrade) {
    let Some(Target { pg, record, .. }) = &world.nodes[n].target else {
        return;
    };
    let member = world.nodes[n].name.clone();
    let copy = record.copy;
    if upgrade.standbys.get(&member) == Some(&copy)
        || upgrade
            .primary
            .as_ref()
            .is_some_and(|primary| primary.copy == copy)
    {
        return;
    }
    let step = match record.of {
        Some(of) => UpgradeRequest::StandbyReady { member, copy, of },
        None => UpgradeRequest::PrimaryReady(
            TargetPrimary {
                member,
                system_id: pg.system.0,
                timeline: pg.timeline(),
                copy,
            },
            record.generation,
        ),
    };
    ask(world, n, step);
}

/// The target instance gets what the main instance has flushed.
fn apply_rows(world: &mut World, n: usize) {
    let node = &mut world.nodes[n];
    let Some(Target { pg, .. }) = &mut node.target else {
        return;
    };
    let known: HashSet<u64> = pg.log.iter().map(|record| record.id).collect();
    for record in node.pg.log[..node.pg.flushed]
        .iter()
        .filter(|record| !known.contains(&record.id))
    {
        pg.write(record.id, pg.timeline().0, 200, record.epoch);
    }
    pg.flushed = pg.log.len();
    pg.replayed = pg.log.len();
}

/// The target instance of `from`, if it is this copy and `n` reaches it.
fn source(world: &World, n: usize, from: usize, copy: Incarnation) -> Option<Pg> {
    let reaches = n != from
        && world.nodes[n].up
        && world.nodes[from].up
        && world.net.connects(n, from)
        && !world.net.starved[n];
    world.nodes[from]
        .target
        .as_ref()
        .filter(|target| reaches && target.record.copy == copy)
        .map(|target| target.pg.clone())
}

/// Copies the WAL of the primary's target instance; returns whether that was reachable.
fn follow(world: &mut World, n: usize, upgrade: &Upgrade, primary: &TargetPrimary) -> bool {
    let from = place(&world.nodes[n].state, &primary.member);
    let has_tables = !upgrade.is_in_place()
        || (world.nodes[n].pg.present && world.nodes[n].pg.log == world.nodes[from].pg.log);
    if !has_tables {
        return false;
    }
    let Some(pg) = source(world, n, from, primary.copy) else {
        return false;
    };
    let old = world.nodes[n].target.take();
    if old.as_ref().is_some_and(|old| !pg.log.starts_with(&old.pg.log)) {
        world.break_promise(format!(
            "P3: the target instance of {n} follows with diverged WAL"
        ));
    }
    let known = old
        .map(|old| old.record)
        .filter(|record| record.of == Some(primary.copy));
    let record = known.unwrap_or_else(|| {
        reach(world, n, Step::Copied);
        record(world, upgrade.generation, Some(primary.copy))
    });
    world.nodes[n].target = Some(Target {
        pg,
        record,
        slots_on: None,
    });
    true
}

/// The last rows reach the target instance, and no more of its standbys than must have them. Returns whether they did.
fn confirm(world: &mut World, n: usize, change: &VersionChange) -> bool {
    let agreed = change.upgrade.primary.as_ref().map(|primary| primary.copy);
    let own = world.nodes[n].target.as_ref().map(|target| target.record.copy);
    let copy = match own {
        Some(copy) if own == agreed && has_slots(world, n) => copy,
        _ => return false,
    };
    if world.mutation != Mutation::TargetBehind {
        apply_rows(world, n);
    }
    let mut missing = if world.mutation == Mutation::TargetAlone {
        0
    } else {
        change.standbys
    };
    for other in 0..world.nodes.len() {
        if missing > 0
            && let Some(pg) = source(world, other, n, copy)
            && change.upgrade.standbys.contains_key(&world.nodes[other].name)
            && let Some(target) = world.nodes[other]
                .target
                .as_mut()
                .filter(|target| target.record.of == Some(copy))
        {
            target.pg = pg;
            missing -= 1;
        }
    }
    missing == 0
}

/// The primary stops, and has the cluster agree that its target instance takes over.
pub fn change_version(world: &mut World, n: usize, id: u64, change: &VersionChange, stage: u8) {
    const COMPLETE: u8 = 100;
    let node = &world.nodes[n];
    let state = node.state.clone();
    let upgrade = &change.upgrade;
    let is_ready = state
        .upgrade()
        .is_some_and(|now| why_not_ready(now, &state).is_none());
    let is_agreed = node
        .target
        .as_ref()
        .is_some_and(|target| Some(target.pg.system.0) == state.system_id);
    let is_clean = node.pg.stopping.is_some();
    let next = match (stage, node.pg.proc) {
        (0 | 1, Proc::Primary) => {
            if stage == 0 {
                reach(world, n, Step::Closing);
                // A shutdown ends even if the daemon that began it dies.
                world.after(4_000_000, Event::Kill(n, world.nodes[n].pg.pm));
            }
            return stop_cleanly(world, n, id);
        }
        (1, Proc::Ending) => {
            press(world, n);
            Some((POLL, 1))
        }
        (1, Proc::Down) if is_clean => {
            reach(world, n, Step::Stopped);
            Some((
                world.rng.ms(10, if upgrade.is_in_place() { 3_000 } else { 200 }),
                2,
            ))
        }
        (0 | 1, _) => None,
        (2, _) if upgrade.is_in_place() => {
            build(world, n, upgrade);
            apply_rows(world, n);
            announce(world, n, upgrade);
            Some((POLL, 3))
        }
        (2, _) => confirm(world, n, change).then_some((POLL, COMPLETE)),
        (3..COMPLETE, _) => Some((POLL, if is_ready { COMPLETE } else { stage + 1 })),
        (COMPLETE, _) => {
            ask(
                world,
                n,
                UpgradeRequest::Complete {
                    epoch: change.epoch,
                    standbys: change.standbys,
                },
            );
            reach(world, n, Step::Proposed);
            Some((POLL, stage + 1))
        }
        _ if is_agreed => return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded),
        _ => (stage < 2 * COMPLETE).then_some((POLL, stage + 1)),
    };
    if let Some((us, stage)) = next {
        return again(world, n, id, us, stage);
    }
    let why = format!("it has failed at stage {stage}");
    ask(world, n, UpgradeRequest::Abandon(change.epoch, why.clone()));
    daemon::finish(
        world,
        n,
        Slot::Main,
        OperationResult::Failed(Failure::Transient(why)),
    );
}

/// The two data directories are exchanged; the node learns of it a moment later.
pub fn exchange(world: &mut World, n: usize, id: u64, generation: Revision, stage: u8) {
    let fresh = world.fresh();
    let node = &mut world.nodes[n];
    let next = match (stage, &mut node.target) {
        (0, _) => {
            reach(world, n, Step::Exchanging);
            1
        }
        (1, _) if node.pg.proc != Proc::Down => {
            press(world, n);
            1
        }
        (1, None) => {
            return daemon::finish(
                world,
                n,
                Slot::Main,
                OperationResult::Failed(Failure::transient("there is no target instance")),
            );
        }
        (1, Some(target)) => {
            std::mem::swap(&mut node.pg, &mut target.pg);
            target.record = TargetRecord {
                generation,
                stage: Stage::Exchanged,
                copy: Incarnation(1_000 + fresh),
                of: None,
                ..target.record
            };
            target.slots_on = target.slots_on.map(|_| node.pg.timeline().0);
            daemon::excuse(world, n);
            reach(world, n, Step::Exchanged);
            2
        }
        _ => return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded),
    };
    again(world, n, id, POLL, next);
}
