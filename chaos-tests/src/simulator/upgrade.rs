//! Major upgrades: the second servers' data, the change of places, and an operator who takes every step that is offered.
//!
//! Which step is accepted, what a node owes its second server and when it exchanges its data is the product's judgement. A second
//! server is modelled as its log alone: logical replication and pg_upgrade both give it the primary's records, at positions of its own.

use super::events::{Event, Message};
use super::faults::{Fault, Who};
use super::mutation::Mutation;
use super::node::place;
use super::operations::{POLL, again, press, stop_cleanly};
use super::postgres::{Pg, Proc};
use super::random::Dice;
use super::world::World;
use super::{daemon, operator};
use matriarch::cluster::{Incarnation, Revision, Upgrade, UpgradeOrder};
use matriarch::decide::upgrade::{SecondDuty, second_duty, why_not_ready};
use matriarch::node::core::{OperationResult, Slot, VersionChange};
use std::collections::HashSet;

/// The second server of a node; it is on disk.
#[derive(Clone, Debug)]
pub struct Second {
    pub pg: Pg,
    since: Revision,
    copy: Incarnation,
    /// The timeline of the local primary on which its slots are good, if it follows that.
    leads: Option<u32>,
    /// The copy that it is a standby of.
    of: Option<Incarnation>,
}

/// A moment in an upgrade.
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

/// What happens at such a moment, given the node that has come to it and a time in milliseconds.
pub type Harm = fn(Who, u64) -> Fault;

const STEPS: [Step; 7] = [
    Step::Made,
    Step::Copied,
    Step::Closing,
    Step::Stopped,
    Step::Proposed,
    Step::Exchanging,
    Step::Exchanged,
];
const HARMS: [Harm; 9] = [
    Fault::CrashNode,
    Fault::CrashDaemon,
    Fault::PauseDaemon,
    Fault::Isolate,
    |who, _| Fault::CrashGuard(who),
    |who, _| Fault::KillPostmaster(who),
    |_, ms| Fault::CrashNode(Who::Primary, ms),
    |_, ms| Fault::CrashNode(Who::Leader, ms),
    |_, ms| Fault::CrashNode(Who::Third, ms),
];

/// Upgrades from the third second on, and three faults that wait for their steps.
pub fn scenario(dice: &mut Dice) -> Vec<(u64, Fault)> {
    let mut faults = vec![(3_000, Fault::Upgrade([0, 30, 100][dice.below(3)]))];
    for at in [2_900, 7_000, 12_000] {
        faults.push((
            at,
            Fault::AtStep(STEPS[dice.below(STEPS.len())], HARMS[dice.below(HARMS.len())]),
        ));
    }
    faults
}

fn reach(world: &mut World, n: usize, step: Step) {
    world.say(|| format!("{n}: upgrade: {step:?}"));
    if let Some((_, harm)) = world.net.traps.upgrade.take_if(|(at, _)| *at == step) {
        let ms = [60, 700, 4_000][world.dice.below(3)];
        world.after(1, Event::Fault(harm(Who::Node(n), ms)));
    }
}

/// The operator's next step.
pub fn operate(world: &mut World, in_place: u64) {
    let to = world.nodes[Who::Primary.node(world)].pg.system.1 + 1;
    let step = match world.agreed().upgrade.clone() {
        Some(_) if world.dice.chance(8) => UpgradeOrder::Finish,
        Some(upgrade) if !upgrade.is_in_place() => UpgradeOrder::Switch {
            back: upgrade.is_back,
        },
        _ if world.dice.chance(in_place) => UpgradeOrder::InPlace { to },
        _ => UpgradeOrder::Start { to, port: None },
    };
    operator::upgrade(world, &step);
    world.soon(50, 900, Event::Fault(Fault::Upgrade(in_place)));
}

/// P5: an upgrade in place has ended or failed, any other is ready unless the primary's node has lost the way back.
pub fn is_well(world: &World) -> bool {
    let state = world.agreed();
    state
        .upgrade
        .as_ref()
        .is_none_or(|upgrade| match upgrade.is_in_place() {
            _ if upgrade.switching => false,
            true => !upgrade.is_back,
            false => {
                why_not_ready(upgrade, state).is_none()
                    || upgrade.is_back && world.nodes[Who::Primary.node(world)].second.is_none()
            }
        })
}

fn ask(world: &mut World, n: usize, step: UpgradeOrder) {
    world.send(n, Who::Leader.node(world), Message::Upgrade(step));
}

/// One look of the task that keeps the second server.
pub fn keep(world: &mut World, n: usize) {
    let node = &mut world.nodes[n];
    let state = node.state.clone();
    let has_agreed = |pg: &Pg| pg.present && Some(pg.system.0) == state.system_id;
    if node.witness
        || node.second.as_ref().is_some_and(|second| has_agreed(&second.pg)) && !has_agreed(&node.pg)
    {
        return;
    }
    node.second
        .take_if(|second| Some(second.since) != state.upgrade.as_ref().map(|upgrade| upgrade.since));
    let Some(upgrade) = &state.upgrade else { return };
    match second_duty(upgrade, &state, &node.name, node.gate.is_some()) {
        SecondDuty::Wait | SecondDuty::Vouch | SecondDuty::WriteOut => {}
        SecondDuty::Discard => node.second = None,
        SecondDuty::Conclude => ask(world, n, UpgradeOrder::Finish),
        SecondDuty::Lead => lead(world, n, upgrade),
        SecondDuty::Follow | SecondDuty::Link => follow(world, n, upgrade),
    }
}

fn lead(world: &mut World, n: usize, upgrade: &Upgrade) {
    let (fresh, node) = (world.fresh(), &mut world.nodes[n]);
    let leads = Some(node.pg.timeline().0);
    if node
        .second
        .as_ref()
        .is_none_or(|second| second.leads != leads || second.since != upgrade.since)
    {
        let pg = match (node.second.take(), upgrade.is_back) {
            (_, false) => Pg {
                system: (1_000 + fresh, upgrade.to),
                ..Pg::new()
            },
            (None, true) => return,
            (Some(Second { mut pg, .. }), true) => {
                let timeline = pg.target() + 1;
                pg.histories.insert(timeline, (pg.timeline().0, pg.end().lsn.0));
                pg.write(fresh, timeline, 96, node.state.epoch);
                pg
            }
        };
        node.second = Some(Second {
            pg,
            since: upgrade.since,
            copy: Incarnation(1_000 + fresh),
            leads,
            of: None,
        });
        reach(world, n, Step::Made);
    }
    apply_rows(world, n);
    let (member, second) = (
        world.nodes[n].name.clone(),
        world.nodes[n].second.as_ref().expect("it was made"),
    );
    if upgrade
        .leader
        .as_ref()
        .is_none_or(|leader| leader.copy != second.copy)
    {
        let leads = (second.pg.system.0, second.pg.timeline());
        ask(
            world,
            n,
            UpgradeOrder::Ready {
                member,
                since: upgrade.since,
                copy: second.copy,
                leads,
            },
        );
    }
}

/// The second server gets what the first one has flushed.
fn apply_rows(world: &mut World, n: usize) {
    let node = &mut world.nodes[n];
    let Some(Second { pg, .. }) = &mut node.second else {
        return;
    };
    let known: HashSet<u64> = pg.log.iter().map(|record| record.id).collect();
    for record in node.pg.log[..node.pg.flushed]
        .iter()
        .filter(|record| !known.contains(&record.id))
    {
        pg.write(record.id, pg.timeline().0, 200, record.epoch);
    }
    (pg.flushed, pg.replayed) = (pg.log.len(), pg.log.len());
}

/// The second server of `from`, if it is this copy and `n` reaches it.
fn source(world: &World, n: usize, from: usize, copy: Incarnation) -> Option<Pg> {
    let reaches = n != from
        && world.nodes[n].up
        && world.nodes[from].up
        && world.net.connects(n, from)
        && !world.net.starved[n];
    world.nodes[from]
        .second
        .as_ref()
        .filter(|second| reaches && second.copy == copy)
        .map(|second| second.pg.clone())
}

fn follow(world: &mut World, n: usize, upgrade: &Upgrade) {
    let Some(leader) = &upgrade.leader else { return };
    let from = place(&world.nodes[n].state, &leader.member);
    let has_tables = !upgrade.is_in_place()
        || world.nodes[n].pg.present && world.nodes[n].pg.log == world.nodes[from].pg.log;
    let Some(pg) = source(world, n, from, leader.copy).filter(|_| has_tables) else {
        return;
    };
    let known = world.nodes[n]
        .second
        .take()
        .filter(|second| second.of == Some(leader.copy));
    let copy = known.map(|second| second.copy).unwrap_or_else(|| {
        reach(world, n, Step::Copied);
        Incarnation(1_000 + world.fresh())
    });
    world.nodes[n].second = Some(Second {
        pg,
        since: upgrade.since,
        copy,
        leads: None,
        of: Some(leader.copy),
    });
    let member = world.nodes[n].name.clone();
    if upgrade.ready.get(&member) != Some(&copy) {
        ask(
            world,
            n,
            UpgradeOrder::Follows {
                member,
                copy,
                of: leader.copy,
            },
        );
    }
}

/// The last rows reach the second server, and no more of its standbys than must have them. Returns whether they did.
fn confirm(world: &mut World, n: usize, change: &VersionChange) -> bool {
    let (node, leader) = (&world.nodes[n], change.upgrade.leader.as_ref());
    let follows = node
        .second
        .as_ref()
        .filter(|second| second.leads == Some(node.pg.timeline().0));
    let Some(copy) = follows
        .map(|second| second.copy)
        .filter(|copy| leader.is_some_and(|leader| leader.copy == *copy))
    else {
        return false;
    };
    if world.mutation != Mutation::SecondBehind {
        apply_rows(world, n);
    }
    let mut missing = if world.mutation == Mutation::SecondAlone {
        0
    } else {
        change.standbys
    };
    for other in 0..world.nodes.len() {
        if let Some(pg) = source(world, other, n, copy).filter(|_| missing > 0)
            && change.upgrade.ready.contains_key(&world.nodes[other].name)
            && let Some(second) = world.nodes[other]
                .second
                .as_mut()
                .filter(|second| second.of == Some(copy))
        {
            second.pg = pg;
            missing -= 1;
        }
    }
    missing == 0
}

/// The primary stops, and has the cluster agree that its second server goes on.
pub fn change_version(world: &mut World, n: usize, id: u64, change: &VersionChange, stage: u8) {
    const COMPLETE: u8 = 100;
    let node = &world.nodes[n];
    let (member, state, upgrade) = (node.name.clone(), node.state.clone(), &change.upgrade);
    let is_ready = state
        .upgrade
        .as_ref()
        .is_some_and(|now| why_not_ready(now, &state).is_none());
    let is_agreed = node
        .second
        .as_ref()
        .is_some_and(|second| Some(second.pg.system.0) == state.system_id);
    let is_clean = node.pg.stopping.is_some();
    let next = match (stage, node.pg.proc) {
        (0 | 1, Proc::Primary) => {
            if stage == 0 {
                reach(world, n, Step::Closing);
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
                world.dice.ms(10, if upgrade.is_in_place() { 3_000 } else { 200 }),
                2,
            ))
        }
        (0 | 1, _) => None,
        (2, _) if upgrade.is_in_place() => {
            lead(world, n, upgrade);
            Some((POLL, 3))
        }
        (2, _) => confirm(world, n, change).then_some((POLL, COMPLETE)),
        (3..COMPLETE, _) => Some((POLL, if is_ready { COMPLETE } else { stage + 1 })),
        (COMPLETE, _) => {
            ask(
                world,
                n,
                UpgradeOrder::Complete {
                    member: member.clone(),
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
    ask(
        world,
        n,
        UpgradeOrder::Failed {
            member,
            since: upgrade.since,
            why: why.clone(),
        },
    );
    daemon::finish(world, n, Slot::Main, OperationResult::Failed(why));
}

/// The two data directories change places; the node learns of it a moment later.
pub fn exchange(world: &mut World, n: usize, id: u64, since: Revision, stage: u8) {
    let (fresh, node) = (world.fresh(), &mut world.nodes[n]);
    let next = match (stage, &mut node.second) {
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
                OperationResult::Failed("there is no second server".to_owned()),
            );
        }
        (1, Some(second)) => {
            std::mem::swap(&mut node.pg, &mut second.pg);
            (second.since, second.copy, second.of) = (since, Incarnation(1_000 + fresh), None);
            second.leads = second.leads.map(|_| node.pg.timeline().0);
            daemon::excuse(world, n);
            reach(world, n, Step::Exchanged);
            2
        }
        _ => return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded),
    };
    again(world, n, id, POLL, next);
}
