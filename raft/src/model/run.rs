//! One simulation run: a group forms, suffers random faults, is repaired, and has to be complete again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use crate::group::Group;
use crate::model::net::LinkConditions;
use crate::model::world::{Mutation, World};
use crate::types::Runtime;

/// Time limit for all nodes to catch up after the last fault.
const WHOLE_AGAIN: Duration = Duration::from_secs(6);
/// Number of faults in a run.
const FAULTS: usize = 12;

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) broken: Option<String>,
    pub(crate) trace: Vec<String>,
    pub(crate) acknowledged: usize,
    pub(crate) leaderships: usize,
    pub(crate) healed_in: Duration,
    pub(crate) lasted: Duration,
}

/// Performs the run of a seed. Every fourth run has five voters, the others three.
pub(crate) fn run(seed: u64, mutation: Mutation) -> Outcome {
    run_with(seed, mutation, play)
}

/// Like [`run`], with another script.
pub(crate) fn run_with(seed: u64, mutation: Mutation, play: impl AsyncFnOnce(&Arc<World>)) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(Runtime::scope(seed, async move {
        let begun = tokio::time::Instant::now();
        let world = World::new(seed, if seed % 4 == 3 { 5 } else { 3 }, mutation);
        play(&world).await;
        let mut checker = world.checker();
        Outcome {
            broken: checker.broken.take(),
            trace: std::mem::take(&mut checker.trace),
            acknowledged: checker.acknowledged.len(),
            leaderships: checker.held.len(),
            healed_in: checker.healed_in.unwrap_or_default(),
            lasted: begun.elapsed(),
        }
    }))
}

async fn play(world: &Arc<World>) {
    for site in 0..world.count() {
        let pause = world.rng().within(0, 200);
        sleep(Duration::from_millis(pause)).await;
        world.start(site);
    }
    if !world.whole(WHOLE_AGAIN).await {
        return;
    }
    for site in 0..world.count() {
        tokio::spawn(world.clone().client(site));
        tokio::spawn(world.clone().reader(site));
    }
    let replaced = world.rng().chance(300);
    for fault in 0..FAULTS {
        inject_fault(world).await;
        let pause = world.rng().within(50, 1200);
        sleep(Duration::from_millis(pause)).await;
        if replaced && fault == FAULTS / 2 && !replace(world).await {
            return;
        }
        if world.checker().broken.is_some() {
            return;
        }
    }
    repair(world);
    if world.whole(WHOLE_AGAIN).await {
        world.end();
        // The slowest proposal is answered by then.
        sleep(Duration::from_secs(6)).await;
        world.checker().at_the_end();
    }
}

fn repair(world: &Arc<World>) {
    world.checker().note("everything is repaired");
    *world.conditions() = LinkConditions::fair(world.count());
    for site in 0..world.count() {
        if world.living(site).is_none() {
            world.start(site);
        }
    }
}

/// A complete group loses one disk. The node has to return under another id and become a voter.
async fn replace(world: &Arc<World>) -> bool {
    repair(world);
    if !world.whole(WHOLE_AGAIN).await {
        return false;
    }
    let site = world.rng().below(world.count() as u64) as usize;
    world.wipe(site);
    world.start(site);
    for _ in 0..1000 {
        sleep(Duration::from_millis(20)).await;
        let voters = world.voters();
        let id = world.id_of(site);
        if id != 0 && voters.values().any(|voter| *voter == id) && voters.len() == world.count() {
            return true;
        }
    }
    world
        .checker()
        .fail("liveness: a node that lost its disk is no voter after 20 s".to_owned());
    false
}

fn any(world: &World) -> usize {
    world.rng().below(world.count() as u64) as usize
}

fn set_cut(world: &World, from: usize, to: usize) {
    world.checker().note(&format!("cut from node{from} to node{to}"));
    world.conditions().cut[from][to] = true;
}

async fn inject_fault(world: &Arc<World>) {
    let count = world.count();
    let what = match (world.mutation, world.rng().below(19)) {
        // The mutation only shows if a new leader is elected while the old one may still believe that it leads.
        (Mutation::NotConfirmed, any) => 10 + any % 2 * 4,
        (_, any) => any,
    };
    match what {
        0 | 1 => world.crash(any(world)),
        2 => match world.leader() {
            Some(site) => world.crash(site),
            None => world.crash(any(world)),
        },
        3 => (0..count).for_each(|site| world.crash(site)),
        4..=6 => {
            for site in 0..count {
                if world.living(site).is_none() && world.rng().chance(800) {
                    world.start(site);
                }
            }
        }
        7 => isolate(world, world.leader().unwrap_or_else(|| any(world))),
        8 => {
            let site = any(world);
            let out = world.rng().chance(500);
            for other in (0..count).filter(|other| *other != site) {
                if out {
                    set_cut(world, site, other);
                } else {
                    set_cut(world, other, site);
                }
            }
        }
        9 => {
            let sides: Vec<bool> = (0..count).map(|_| world.rng().chance(500)).collect();
            let pairs = (0..count).flat_map(|a| (0..count).map(move |b| (a, b)));
            for (a, b) in pairs.filter(|(a, b)| sides[*a] != sides[*b]) {
                set_cut(world, a, b);
            }
        }
        10 | 11 => {
            world.checker().note("the cuts are repaired");
            world.conditions().cut = LinkConditions::fair(count).cut;
        }
        12 => {
            let (lost, doubled, slow) = {
                let mut rng = world.rng();
                (rng.below(300), rng.below(300), rng.within(1, 150))
            };
            world.checker().note(&format!(
                "network: {lost} lost, {doubled} doubled, up to {slow} ms"
            ));
            let mut conditions = world.conditions();
            conditions.lost = lost;
            conditions.doubled = doubled;
            conditions.slow = slow;
        }
        13 => {
            world.checker().note("the next voter dies");
            world.trap.store(true, Ordering::SeqCst);
            match world.leader() {
                Some(site) if world.rng().chance(700) => world.crash(site),
                _ => {}
            }
        }
        15 | 16 => {
            let duration = Duration::from_millis(world.rng().within(20, 1500));
            for site in 0..count {
                if world.rng().chance(600) {
                    world.stall(site, duration);
                }
            }
        }
        14 => hand_over_and_cut(world).await,
        _ => hand_over_or_restart(world).await,
    }
}

fn isolate(world: &World, alone: usize) {
    for other in (0..world.count()).filter(|other| *other != alone) {
        set_cut(world, alone, other);
        set_cut(world, other, alone);
    }
}

/// Transfers the leadership and isolates the old leader before it learns of the election. The transfer bypasses the
/// time for which voters refuse other candidates.
async fn hand_over_and_cut(world: &Arc<World>) {
    let Some(site) = world.leader() else {
        return;
    };
    let Some(node) = world.living(site) else {
        return;
    };
    let to = world.id_of(any(world));
    world
        .checker()
        .note(&format!("node{site} hands over and is cut off"));
    tokio::spawn(async move { Group { node }.hand_over(to).await });
    let pause = world.rng().within(1, 8);
    sleep(Duration::from_millis(pause)).await;
    isolate(world, site);
}

async fn hand_over_or_restart(world: &Arc<World>) {
    let Some(site) = world.leader() else {
        return;
    };
    if world.rng().chance(500) {
        world.stop(site).await;
        return world.start(site);
    }
    let to = world.id_of(any(world));
    if let Some(node) = world.living(site) {
        let handed = Group { node }.hand_over(to).await;
        world
            .checker()
            .note(&format!("node{site} hands over: {}", handed.is_ok()));
    }
}
