//! The guard: it sleeps until the deadline, and then fences PostgreSQL.

use super::events::Event;
use super::mutation::Mutation;
use super::node::Guard;
use super::world::World;
use matriarch_core::cluster::Moment;

/// The guard begins this long before the deadline.
const QUIT_BEFORE_MS: u64 = 300;
/// How long after the deadline a guard that is late acts.
const LATE_MS: u64 = 1_500;

/// PostgreSQL dies with its guard, and no process cleans up its orphans.
pub fn crash(world: &mut World, n: usize) {
    if world.nodes[n].guard.take().is_none() {
        return;
    }
    world.log(|| format!("{n}: guard dies"));
    let pm = world.nodes[n].pg.pm;
    world.soon(0, 30, Event::Kill(n, pm));
    world.wake(n);
}

pub fn born(world: &mut World, n: usize) {
    if world.nodes[n].up && world.nodes[n].guard.is_none() {
        let run = world.fresh();
        world.nodes[n].guard = Some(Guard {
            run,
            ..Guard::default()
        });
        world.wake(n);
    }
}

/// The guard has a deadline, and sleeps until then.
pub fn wake(world: &mut World, n: usize) {
    let missing = world.mutation == Mutation::GuardMissing;
    let guard = world.nodes[n].guard.as_mut();
    let asleep = guard.filter(|guard| guard.armed.is_some() && !guard.waking && !missing);
    if let Some(guard) = asleep {
        guard.waking = true;
        let run = guard.run;
        sleep(world, n, run);
    }
}

fn sleep(world: &mut World, n: usize, run: u64) {
    let Some((_, until)) = world.nodes[n].guard.and_then(|guard| guard.armed) else {
        return;
    };
    let late = if world.mutation == Mutation::GuardLate {
        LATE_MS
    } else {
        0
    };
    let at = Moment((until.0 + late).saturating_sub(QUIT_BEFORE_MS));
    let when = world.nodes[n].clock.when(at).max(world.now);
    world.after(when - world.now, Event::GuardTick(n, run));
}

pub fn tick(world: &mut World, n: usize, run: u64) {
    let late = if world.mutation == Mutation::GuardLate {
        LATE_MS
    } else {
        0
    };
    let now = world.moment(n);
    let pg = world.nodes[n].pg.pm;
    let up = world.nodes[n].pg.is_up();
    let Some(guard) = world.nodes[n].guard.as_mut().filter(|guard| guard.run == run) else {
        return;
    };
    guard.waking = false;
    let Some((epoch, until)) = guard.armed else { return };
    let until = until.plus(late);
    if now.plus(QUIT_BEFORE_MS + 1) < until {
        guard.waking = true;
        sleep(world, n, run);
        return;
    }
    if !up {
        guard.armed = None;
        guard.fenced = Some(epoch);
        world.wake(n);
        return;
    }
    guard.fencing = Some(epoch);
    world.log(|| format!("{n}: the guard fences epoch {epoch}"));
    let last = world.nodes[n].clock.when(until).max(world.now + 1);
    let us = world.rng.between(0, last - world.now);
    world.after(us, Event::Kill(n, pg));
}
