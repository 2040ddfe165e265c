//! Streaming replication: connections that stay open after a link is cut, records that arrive in pieces, feedback that is late.

use super::events::Event;
use super::postgres::Proc;
use super::server;
use super::world::World;

/// `wal_retrieve_retry_interval`, microseconds.
const RETRY: u64 = 100_000;
/// TCP retransmits at about this interval on a cut link.
const RESEND: u64 = 100_000;
/// `wal_receiver_timeout` and `wal_sender_timeout` in the simulation.
const TIMEOUT: u64 = 3_000_000;

/// One walsender and its walreceiver. Each end may be open without the other.
#[derive(Clone, Debug)]
pub struct Stream {
    pub from: usize,
    pub to: usize,
    /// The standby's `application_name` is its plain name.
    pub plain: bool,
    pub sent: usize,
    /// What the primary knows to be flushed.
    pub flushed: usize,
    pub sender_open: bool,
    pub receiver_open: bool,
    /// Messages arrive in the order in which they were sent.
    last_arrival: u64,
    last_feedback: u64,
    stalled_since: Option<u64>,
}

/// A standby without a stream tries to get one.
pub fn connect(world: &mut World, n: usize, pm: u64) {
    let pg = &world.nodes[n].pg;
    if pg.pm != pm || pg.proc != Proc::Standby || pg.receiver.is_some() {
        return;
    }
    let Some((from, plain)) = pg.upstream else { return };
    let upstream = &world.nodes[from];
    let serves = matches!(upstream.pg.proc, Proc::Primary | Proc::Standby)
        && upstream.up
        && upstream.delays.machine_until <= world.now;
    if from == n
        || !serves
        || upstream.pg.system != pg.system
        || !world.net.connects(n, from)
        || !world.net.feeds(from, n)
        || world.nodes[n].delays.reader
        || !upstream.pg.lets_stream(pg.end())
        || upstream.pg.timeline().0 < pg.target()
    {
        world.after(RETRY, Event::Connect(n, pm));
        return;
    }
    let same = pg.log.len() <= upstream.pg.log.len() && upstream.pg.log[..pg.log.len()] == pg.log[..];
    if !same {
        world.break_promise(format!("P3: {n} streams from {from} over another past"));
        return;
    }
    let id = world.fresh();
    let at = world.nodes[n].pg.log.len();
    world.streams.insert(
        id,
        Stream {
            from,
            to: n,
            plain,
            sent: at,
            flushed: 0,
            sender_open: true,
            receiver_open: true,
            last_arrival: world.now,
            last_feedback: world.now,
            stalled_since: None,
        },
    );
    let histories = world.nodes[from].pg.histories.clone();
    let pg = &mut world.nodes[n].pg;
    pg.histories.extend(histories);
    pg.receiver = Some(id);
    pg.received_since_start = true;
    pg.torn = 0;
    let flushed = pg.flushed;
    send_feedback(world, id, flushed);
    pump(world, from);
}

/// Sends all flushed WAL to every streaming standby.
pub fn pump(world: &mut World, n: usize) {
    let upto = world.nodes[n].pg.flushed;
    let open: Vec<u64> = world
        .streams
        .iter()
        .filter(|(_, stream)| stream.from == n && stream.sender_open && stream.sent < upto)
        .map(|(id, _)| *id)
        .collect();
    for id in open {
        let latency = world.net.latency(&mut world.rng);
        let now = world.now;
        let Some(stream) = world.streams.get_mut(&id) else {
            continue;
        };
        stream.sent = upto;
        stream.last_arrival = stream
            .last_arrival
            .max(now + latency + world.net.distance_us(stream.from, stream.to));
        let us = stream.last_arrival - now;
        world.after(us, Event::Wal(id, upto));
    }
}

pub fn wal(world: &mut World, id: u64, upto: usize) {
    let Some(stream) = world.streams.get(&id).cloned() else {
        return;
    };
    let from = stream.from;
    let to = stream.to;
    if !stream.receiver_open || world.nodes[to].pg.receiver != Some(id) {
        return;
    }
    if !world.net.feeds(from, to) || (!stream.sender_open && !world.net.connects(from, to)) {
        stalled(world, id, Event::Wal(id, upto));
        return;
    }
    if let Some(stream) = world.streams.get_mut(&id) {
        stream.stalled_since = None;
    }
    let have = world.nodes[to].pg.log.len();
    let source = &world.nodes[from].pg.log;
    if have >= upto || source.len() < upto || source[have - 1] != world.nodes[to].pg.log[have - 1] {
        return;
    }
    // Sometimes only a piece of the last record arrives first.
    let torn = world.rng.chance(20);
    let whole = if torn { upto - 1 } else { upto };
    let records = world.nodes[from].pg.log[have..whole.max(have)].to_vec();
    let pg = &mut world.nodes[to].pg;
    pg.log.extend(records);
    pg.torn = if torn { 30 } else { 0 };
    if whole > have {
        let us = world.rng.between(300, 4_000);
        world.after(us, Event::Flushed(id, whole));
    }
    if torn {
        let us = world.rng.ms(0, 30);
        world.after(us, Event::Wal(id, upto));
    }
}

fn stalled(world: &mut World, id: u64, again: Event) {
    let now = world.now;
    let Some(stream) = world.streams.get_mut(&id) else {
        return;
    };
    let since = *stream.stalled_since.get_or_insert(now);
    if now - since > TIMEOUT {
        close_receiver(world, id);
    } else {
        world.after(RESEND, again);
    }
}

pub fn flushed(world: &mut World, id: u64, upto: usize) {
    let Some(stream) = world.streams.get(&id) else {
        return;
    };
    let to = stream.to;
    let slow = world.nodes[to].delays.replay;
    let pg = &mut world.nodes[to].pg;
    if pg.receiver != Some(id) || pg.log.len() < upto {
        return;
    }
    pg.flushed = pg.flushed.max(upto);
    if !slow {
        pg.replay();
    }
    send_feedback(world, id, upto);
    pump(world, to);
}

fn send_feedback(world: &mut World, id: u64, upto: usize) {
    let latency = world.net.latency(&mut world.rng);
    let now = world.now;
    let Some(stream) = world.streams.get_mut(&id) else {
        return;
    };
    stream.last_feedback = stream
        .last_feedback
        .max(now + latency + world.net.distance_us(stream.from, stream.to));
    let us = stream.last_feedback - now;
    world.after(us, Event::Feedback(id, upto, now));
}

pub fn feedback(world: &mut World, id: u64, upto: usize, since: u64) {
    let Some(stream) = world.streams.get_mut(&id) else {
        return;
    };
    if !stream.sender_open {
        return;
    }
    let from = stream.from;
    let to = stream.to;
    if !world.net.passes(to, from) {
        if world.now - since < TIMEOUT {
            world.after(RESEND, Event::Feedback(id, upto, since));
        } else {
            close_sender(world, id);
        }
        return;
    }
    stream.flushed = stream.flushed.max(upto);
    server::release(world, from);
}

/// All streams that begin or end in this server end with it; the other side notices now or much later.
pub fn close_all(world: &mut World, n: usize) {
    let of: Vec<(u64, usize)> = world
        .streams
        .iter()
        .filter(|(_, stream)| stream.from == n || stream.to == n)
        .map(|(id, stream)| (*id, stream.from))
        .collect();
    for (id, from) in of {
        if from == n {
            close_sender(world, id);
        } else {
            close_receiver(world, id);
        }
    }
}

pub fn close_sender(world: &mut World, id: u64) {
    let Some(stream) = world.streams.get_mut(&id) else {
        return;
    };
    if !std::mem::replace(&mut stream.sender_open, false) {
        return;
    }
    let stream = stream.clone();
    if stream.receiver_open {
        // Messages that were sent earlier arrive first.
        let us = close_delay_us(world, &stream).max((stream.last_arrival + 1).saturating_sub(world.now));
        world.after(us, Event::CloseReceiver(id));
    } else {
        world.streams.remove(&id);
    }
}

/// What was received is flushed as the receiver ends, and replayed; no feedback is sent.
pub fn close_receiver(world: &mut World, id: u64) {
    let standby = world.streams.get(&id).map(|stream| &world.nodes[stream.to]);
    if standby.is_some_and(|node| node.delays.receiver && node.pg.proc == Proc::Standby) {
        return world.after(RESEND, Event::CloseReceiver(id));
    }
    let Some(stream) = world.streams.get_mut(&id) else {
        return;
    };
    if !std::mem::replace(&mut stream.receiver_open, false) {
        return;
    }
    let stream = stream.clone();
    let slow = world.nodes[stream.to].delays.replay;
    let pg = &mut world.nodes[stream.to].pg;
    if pg.receiver == Some(id) {
        pg.receiver = None;
        if pg.proc == Proc::Standby {
            pg.flushed = pg.log.len();
            if !slow {
                pg.replay();
            }
        }
        let pm = pg.pm;
        world.after(RETRY, Event::Connect(stream.to, pm));
    }
    if stream.sender_open {
        let us = close_delay_us(world, &stream);
        world.after(us, Event::CloseSender(id));
    } else {
        world.streams.remove(&id);
    }
}

fn close_delay_us(world: &mut World, stream: &Stream) -> u64 {
    if world.net.connects(stream.from, stream.to) {
        world.net.latency(&mut world.rng)
    } else {
        world.rng.between(TIMEOUT / 3, TIMEOUT)
    }
}

/// The standby's configuration names another upstream: the WAL receiver restarts.
pub fn repoint(world: &mut World, n: usize, upstream: Option<(usize, bool)>) {
    let pg = &mut world.nodes[n].pg;
    if pg.upstream == upstream {
        return;
    }
    pg.upstream = upstream;
    let pm = pg.pm;
    match pg.receiver {
        Some(id) => close_receiver(world, id),
        None => world.after(RETRY / 10, Event::Connect(n, pm)),
    }
}
