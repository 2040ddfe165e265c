//! PostgreSQL's processes: they start, are promoted, accept writes, die and leave orphans.

use super::events::Event;
use super::mutation::Mutation;
use super::postgres::{Names, Proc, Wait};
use super::world::World;
use super::{clients, daemon, faults, oracle, streams};
use matriarch_core::cluster::Epoch;

/// Starts the postmaster: as a primary of `epoch`, or as a standby.
pub fn start_postmaster(world: &mut World, n: usize, epoch: Option<Epoch>) -> u64 {
    let pm = world.fresh();
    let pg = &mut world.nodes[n].pg;
    pg.pm = pm;
    pg.proc = Proc::Starting;
    pg.epoch = epoch;
    pg.receiver = None;
    pg.stopping = None;
    pg.received_since_start = false;
    world.soon(20, 250, Event::Started(n, pm));
    pm
}

pub fn started(world: &mut World, n: usize, pm: u64) {
    let slow = world.nodes[n].delays.replay;
    let pg = &mut world.nodes[n].pg;
    if pg.pm != pm || pg.proc != Proc::Starting {
        return;
    }
    pg.is_standby = pg.epoch.is_none();
    match pg.epoch {
        Some(epoch) => {
            pg.proc = Proc::Primary;
            pg.upstream = None;
            pg.base = pg.log.len();
            pg.replayed = pg.log.len();
            oracle::writable(world, n, epoch);
        }
        None => {
            pg.proc = Proc::Standby;
            if !slow {
                pg.replayed = pg.log.len();
            }
            world.soon(0, 50, Event::Connect(n, pm));
        }
    }
    world.wake(n);
    daemon::probe_now(world, n);
}

pub fn promoted(world: &mut World, n: usize, pm: u64, target: u32) {
    if world.nodes[n].delays.reader {
        return world.after(100_000, Event::Promoted(n, pm, target));
    }
    let id = world.fresh();
    let reserved = world.mutation != Mutation::TimelineUnreserved;
    let pg = &mut world.nodes[n].pg;
    let (true, Proc::Standby, Some(epoch)) = (pg.pm == pm, pg.proc, pg.epoch) else {
        return;
    };
    pg.drop_damaged();
    let parent = pg.timeline().0;
    let known = pg.histories.keys().copied().max().unwrap_or(1).max(parent);
    let timeline = if reserved {
        target.max(known + 1)
    } else {
        known + 1
    };
    let switch = pg.begin_timeline(id, timeline, epoch);
    pg.base = pg.flushed;
    pg.proc = Proc::Primary;
    pg.upstream = None;
    world.log(|| format!("{n}: promoted to timeline {timeline} at {switch:X} in epoch {epoch}"));
    oracle::timeline_begins(world, n, timeline, epoch);
    faults::trigger_on_promotion(world, n);
    streams::close_all(world, n);
    oracle::writable(world, n, epoch);
    world.wake(n);
    daemon::probe_now(world, n);
}

/// The postmaster ends at once; its backends may outlive it for a moment.
pub fn kill_postmaster(world: &mut World, n: usize, pm: u64, alone: bool) {
    if world.nodes[n].pg.pm != pm || !world.nodes[n].pg.is_up() {
        return;
    }
    world.log(|| format!("{n}: postmaster of epoch {:?} dies", world.nodes[n].pg.epoch));
    let was_primary = world.nodes[n].pg.proc == Proc::Primary;
    let pg = &mut world.nodes[n].pg;
    pg.proc = Proc::Ending;
    pg.waits.clear();
    world.nodes[n].gate = None;
    streams::close_all(world, n);
    if alone && was_primary {
        world.soon(0, 1_300, Event::Orphan(n, pm));
    }
    if world.nodes[n].guard.is_some() {
        let us = if world.mutation == Mutation::OrphansLeft {
            1_000
        } else {
            world.rng.ms(3, 60)
        };
        world.after(us, Event::Reaped(n, pm));
    }
    world.wake(n);
}

pub fn reaped(world: &mut World, n: usize, pm: u64) {
    let pg = &mut world.nodes[n].pg;
    if pg.pm != pm || pg.proc != Proc::Ending {
        return;
    }
    pg.crash(false, &mut world.rng);
    pg.proc = Proc::Down;
    let guard = world.nodes[n].guard.as_mut();
    if let Some(guard) = guard
        && let Some(epoch) = guard.fencing.take()
    {
        guard.fenced = Some(epoch);
        guard.armed = None;
    }
    world.wake(n);
}

/// A backend that outlived its postmaster commits and answers its client, if it is still there.
pub fn orphan(world: &mut World, n: usize, pm: u64) {
    let there = world.nodes[n].pg.pm == pm && world.nodes[n].pg.proc == Proc::Ending;
    let pg = &world.nodes[n].pg;
    if pg.names.count > 0 || !(there || (world.mutation == Mutation::OrphansLeft && world.nodes[n].up)) {
        return;
    }
    let id = world.fresh();
    let pg = &mut world.nodes[n].pg;
    // A restarted primary may not have written anything in its epoch yet.
    let last = pg.log.last().map_or(Epoch(0), |record| record.epoch);
    let epoch = if there { pg.epoch.unwrap_or(last) } else { last };
    if there {
        let timeline = pg.timeline().0;
        pg.flushed = pg.write(id, timeline, 120, epoch);
    }
    world.log(|| format!("{n}: an orphan of epoch {epoch} commits"));
    oracle::acknowledged(world, n, id, epoch);
}

/// A client's write reaches the server; returns whether it was accepted.
pub fn write(world: &mut World, n: usize, client: Option<(usize, u64)>) -> bool {
    let node = &world.nodes[n];
    if node.pg.proc != Proc::Primary || node.pg.stopping.is_some() {
        return false;
    }
    let Some(epoch) = node.pg.epoch else {
        return false;
    };
    let id = world.fresh();
    let bytes = world.rng.between(60, 9_000);
    let pg = &mut world.nodes[n].pg;
    let timeline = pg.timeline().0;
    let upto = pg.write(id, timeline, bytes, epoch);
    pg.waits.push(Wait {
        upto,
        id,
        epoch,
        client,
    });
    let pm = pg.pm;
    let us = world.rng.between(300, 3_000);
    world.after(us, Event::Flush(n, pm, upto));
    true
}

pub fn flush(world: &mut World, n: usize, pm: u64, upto: usize) {
    let pg = &mut world.nodes[n].pg;
    if pg.pm != pm || pg.proc != Proc::Primary {
        return;
    }
    pg.flushed = pg.flushed.max(upto);
    streams::pump(world, n);
    release(world, n);
}

/// Acknowledges the commits whose wait is over.
pub fn release(world: &mut World, n: usize) {
    let pg = &world.nodes[n].pg;
    if pg.proc != Proc::Primary {
        return;
    }
    let upto = pg.flushed.min(acknowledged_upto(world, n));
    let (done, waits) = world.nodes[n].pg.waits.iter().partition(|wait| wait.upto <= upto);
    world.nodes[n].pg.waits = waits;
    let done: Vec<Wait> = done;
    for wait in done {
        oracle::acknowledged(world, n, wait.id, wait.epoch);
        if let Some((client, serial)) = wait.client {
            clients::answered(world, client, serial, n);
        }
    }
}

/// How much WAL enough standbys have flushed, by the current `synchronous_standby_names`.
fn acknowledged_upto(world: &World, n: usize) -> usize {
    let names = &world.nodes[n].pg.names;
    if names.count == 0 {
        return usize::MAX;
    }
    let mut flushed: Vec<usize> = world
        .streams
        .values()
        .filter(|stream| stream.from == n && stream.sender_open && stream.plain)
        .filter(|stream| names.members.contains(world.nodes[stream.to].name.as_str()))
        .map(|stream| stream.flushed)
        .collect();
    flushed.sort_unstable_by(|a, b| b.cmp(a));
    flushed.get(names.count - 1).copied().unwrap_or(0)
}

/// A new `synchronous_standby_names` takes effect.
pub fn take_names(world: &mut World, n: usize, names: &str) {
    if world.nodes[n].pg.names.text != names {
        world.log(|| format!("{n}: names are {names}"));
        world.nodes[n].pg.names = Names::parse(names);
        release(world, n);
    }
}
