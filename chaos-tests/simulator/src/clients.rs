//! Clients: one writes wherever the gate is open, and one is pinned to each node.

use super::events::Event;
use super::server;
use super::world::World;

/// A client without a response by then does not know whether its write was committed.
const TIMEOUT: u64 = 1_000_000;

/// One client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Client {
    pub pinned: Option<usize>,
    serial: u64,
    waiting: bool,
}

pub fn add(world: &mut World) {
    let pinned = (0..world.nodes.len())
        .filter(|n| !world.nodes[*n].witness)
        .map(Some);
    for pinned in std::iter::once(None).chain(pinned.collect::<Vec<_>>()) {
        let client = world.clients.len();
        world.clients.push(Client {
            pinned,
            ..Client::default()
        });
        world.soon(0, 500, Event::Client(client));
    }
}

pub fn next_write(world: &mut World, client: usize) {
    if world.clients[client].waiting {
        return;
    }
    let target = world.clients[client].pinned.or_else(|| open_gate(world));
    let serial = world.clients[client].serial + 1;
    world.clients[client].serial = serial;
    let there = target.filter(|n| world.nodes[*n].up && world.nodes[*n].delays.machine_until <= world.now);
    if there.is_some_and(|n| server::write(world, n, Some((client, serial)))) {
        world.clients[client].waiting = true;
        world.after(TIMEOUT, Event::GiveUp(client, serial));
    } else {
        world.soon(20, 60, Event::Client(client));
    }
}

fn open_gate(world: &mut World) -> Option<usize> {
    let open: Vec<usize> = (0..world.nodes.len())
        .filter(|n| world.nodes[*n].gate.is_some())
        .collect();
    let chosen = world.rng.below(open.len());
    open.get(chosen).copied()
}

pub fn answered(world: &mut World, client: usize, serial: u64, n: usize) {
    let writer = &mut world.clients[client];
    if writer.serial != serial || !writer.waiting {
        return;
    }
    writer.waiting = false;
    if writer.pinned.is_none() && world.nodes[n].gate.is_some() {
        world.oracle.gate_answer_at = world.now;
    }
    world.soon(20, 60, Event::Client(client));
}

pub fn give_up(world: &mut World, client: usize, serial: u64) {
    let writer = &mut world.clients[client];
    if writer.serial == serial && writer.waiting {
        writer.waiting = false;
        world.after(1_000, Event::Client(client));
    }
}
