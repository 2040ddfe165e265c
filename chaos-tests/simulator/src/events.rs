//! The events, and their dispatch to the modules that handle them.

use super::faults::Fault;
use super::raft;
use super::world::World;
use super::{clients, daemon, faults, guard, leader, machine, operations, reports, server, streams};
use matriarch_core::cluster::{
    Command, MemberName, Moment, NodeRequest, Reachability, Report, ReportResponse, Revision, UpgradeRequest,
};
use matriarch_core::node::{self as core, Primary};
use std::rc::Rc;

/// Interval at which a Raft voter checks its timers.
const RAFT_TICK: u64 = 20_000;

/// A message between daemons.
#[derive(Clone, Debug)]
pub enum Message {
    Raft(raft::RaftMessage),
    Report(Box<Report>, u64),
    Reply(Option<Box<ReportResponse>>, u64),
    Poke,
    Upgrade(UpgradeRequest),
    Restore(matriarch_core::cluster::BackupRequest),
    Forward(Rc<Command>),
    /// The leader asks, at this time, how old the newest report of this member is.
    HeardOf(MemberName, Moment),
    Heard(Moment, Option<u64>),
}

/// An event of the simulation.
#[derive(Clone, Debug)]
pub enum Event {
    Deliver(usize, usize, Message),
    RaftTick(usize, u64),
    Pass(usize, u64, bool),
    Probe(usize, u64, bool),
    Report(usize, u64, usize),
    Lead(usize, u64, bool),
    Propose(usize, u64, Rc<Command>),
    Job(usize, u64, u64, u8),
    Reached(usize, u64, Primary, Reachability),
    Requested(usize, u64, NodeRequest),
    /// A write of a self-test completes.
    Checked(usize, u64, core::Check),
    /// New `synchronous_standby_names` take effect late.
    Names(usize, String),
    GuardTick(usize, u64),
    GuardBorn(usize),
    Started(usize, u64),
    Promoted(usize, u64, u32),
    Kill(usize, u64),
    Reaped(usize, u64),
    Orphan(usize, u64),
    Flush(usize, u64, usize),
    Connect(usize, u64),
    Wal(u64, usize),
    Flushed(u64, usize),
    Feedback(u64, usize, u64),
    CloseSender(u64),
    CloseReceiver(u64),
    Client(usize),
    GiveUp(usize, u64),
    Fault(Fault),
    BootNode(usize),
    BootDaemon(usize),
    /// The other site advances.
    Site,
    /// The next request of an operator's script that began at this revision.
    Operate(super::procedure::Script, Revision),
    Heal,
}

/// The process whose stall delays an event.
enum Owner {
    Daemon(usize),
    Machine(usize),
    Nobody,
}

/// Until when a stall delays this event.
pub fn held_up(world: &World, event: &Event) -> Option<u64> {
    let until = match owner(world, event) {
        Owner::Daemon(n) => world.nodes[n]
            .delays
            .machine_until
            .max(world.nodes[n].delays.daemon_until),
        Owner::Machine(n) => world.nodes[n].delays.machine_until,
        Owner::Nobody => 0,
    };
    let writer = match event {
        Event::Job(n, ..)
        | Event::Started(n, _)
        | Event::Promoted(n, ..)
        | Event::Reaped(n, _)
        | Event::Flush(n, ..) => Some(*n),
        Event::Flushed(stream, _) => world.streams.get(stream).map(|stream| stream.to),
        _ => None,
    };
    let until = until.max(writer.map_or(0, |n| world.nodes[n].delays.disk_until));
    (until > world.now).then_some(until)
}

fn owner(world: &World, event: &Event) -> Owner {
    let end = |stream: &u64, up: bool| {
        world.streams.get(stream).map_or(Owner::Nobody, |stream| {
            Owner::Machine(if up { stream.from } else { stream.to })
        })
    };
    match event {
        Event::Deliver(_, n, _)
        | Event::RaftTick(n, _)
        | Event::Pass(n, ..)
        | Event::Probe(n, ..)
        | Event::Report(n, ..)
        | Event::Lead(n, ..)
        | Event::Propose(n, ..)
        | Event::Job(n, ..)
        | Event::Reached(n, ..)
        | Event::Checked(n, ..)
        | Event::Requested(n, ..) => Owner::Daemon(*n),
        Event::GuardTick(n, _)
        | Event::GuardBorn(n)
        | Event::Started(n, _)
        | Event::Promoted(n, ..)
        | Event::Kill(n, _)
        | Event::Reaped(n, _)
        | Event::Orphan(n, _)
        | Event::Flush(n, ..)
        | Event::Names(n, _)
        | Event::Connect(n, _) => Owner::Machine(*n),
        Event::Wal(stream, _) | Event::Flushed(stream, _) | Event::CloseReceiver(stream) => {
            end(stream, false)
        }
        Event::Feedback(stream, ..) | Event::CloseSender(stream) => end(stream, true),
        _ => Owner::Nobody,
    }
}

/// Whether the daemon that the event was meant for still runs.
fn alive(world: &World, n: usize, run: u64) -> bool {
    world.nodes[n]
        .daemon
        .as_ref()
        .is_some_and(|daemon| daemon.run == run)
}

/// Handles an event.
pub fn dispatch(world: &mut World, event: Event) {
    match event {
        Event::Deliver(from, to, message) if world.nodes[to].daemon.is_some() => {
            deliver(world, from, to, message);
        }
        Event::Deliver(..) => {}
        Event::RaftTick(n, run) if alive(world, n, run) => {
            let out = world.nodes[n].raft.tick(world.now, &mut world.rng);
            world.send_raft(n, out);
            leader::after_raft(world, n);
            world.after(RAFT_TICK, Event::RaftTick(n, run));
        }
        Event::Pass(n, run, tick) if alive(world, n, run) => daemon::pass(world, n, tick),
        Event::Probe(n, run, tick) if alive(world, n, run) => daemon::probe(world, n, tick),
        Event::Report(n, run, to) if alive(world, n, run) => reports::send(world, n, to),
        Event::Lead(n, run, tick) if alive(world, n, run) => leader::lead(world, n, tick),
        Event::Propose(n, run, command) if alive(world, n, run) => leader::propose(world, n, command),
        Event::Job(n, run, id, stage) if alive(world, n, run) => operations::work(world, n, id, stage),
        Event::Reached(n, run, primary, found) if alive(world, n, run) => {
            daemon::step(world, n, core::Event::Reached(primary, found));
        }
        Event::Checked(n, run, check) if alive(world, n, run) => {
            daemon::step(world, n, core::Event::Checked(check, core::CheckResult::Passed));
        }
        Event::Requested(n, run, request) if alive(world, n, run) => {
            daemon::excuse(world, n);
            daemon::step(world, n, core::Event::Request(request, 0));
        }
        Event::Names(n, names) => server::take_names(world, n, &names),
        Event::RaftTick(..)
        | Event::Pass(..)
        | Event::Probe(..)
        | Event::Report(..)
        | Event::Lead(..)
        | Event::Propose(..)
        | Event::Job(..)
        | Event::Reached(..)
        | Event::Checked(..)
        | Event::Requested(..) => {}
        Event::GuardTick(n, run) => guard::tick(world, n, run),
        Event::GuardBorn(n) => guard::born(world, n),
        Event::Started(n, pm) => server::started(world, n, pm),
        Event::Promoted(n, pm, target) => server::promoted(world, n, pm, target),
        Event::Kill(n, pm) => server::kill_postmaster(world, n, pm, false),
        Event::Reaped(n, pm) => server::reaped(world, n, pm),
        Event::Orphan(n, pm) => server::orphan(world, n, pm),
        Event::Flush(n, pm, upto) => server::flush(world, n, pm, upto),
        Event::Connect(n, pm) => streams::connect(world, n, pm),
        Event::Wal(stream, upto) => streams::wal(world, stream, upto),
        Event::Flushed(stream, upto) => streams::flushed(world, stream, upto),
        Event::Feedback(stream, upto, since) => streams::feedback(world, stream, upto, since),
        Event::CloseSender(stream) => streams::close_sender(world, stream),
        Event::CloseReceiver(stream) => streams::close_receiver(world, stream),
        Event::Client(client) => clients::next_write(world, client),
        Event::GiveUp(client, serial) => clients::give_up(world, client, serial),
        Event::Fault(fault) => faults::inject(world, fault),
        Event::BootNode(n) => machine::boot(world, n),
        Event::BootDaemon(n) => machine::boot_daemon(world, n),
        Event::Site => super::site::tick(world),
        Event::Operate(script, since) => super::procedure::operate(world, script, since),
        Event::Heal => faults::heal(world),
    }
}

fn deliver(world: &mut World, from: usize, to: usize, message: Message) {
    match message {
        Message::Raft(raft_message) => {
            let out = world.nodes[to]
                .raft
                .receive(from, raft_message, world.now, &mut world.rng);
            world.send_raft(to, out);
            leader::after_raft(world, to);
        }
        Message::Report(report, serial) => reports::receive(world, from, to, *report, serial),
        Message::Reply(answer, serial) => reports::replied(world, from, to, answer, serial),
        Message::Restore(step) => super::restore::request(world, &step),
        Message::Upgrade(step) => super::operator::upgrade(world, &step),
        Message::Poke => leader::on_report_request(world, to),
        Message::HeardOf(member, asked_at) => {
            leader::on_reachability_query(world, from, to, &member, asked_at)
        }
        Message::Heard(asked_at, age_ms) => {
            leader::on_reachability_response(world, from, to, asked_at, age_ms)
        }
        Message::Forward(command) => {
            if let Some((_, _, out)) = world.nodes[to].raft.propose(command, world.now) {
                world.send_raft(to, out);
                leader::after_raft(world, to);
            }
        }
    }
}
