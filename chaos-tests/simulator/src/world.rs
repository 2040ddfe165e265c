//! The state of one run, and its event loop.
//!
//! Each event is handled by the module that owns its subject (`events` has the dispatch table).

use super::clients::Client;
use super::events::{self, Event, Message};
use super::mutation::Mutation;
use super::net::Net;
use super::node::{Clock, Daemon, Node};
use super::oracle::Oracle;
use super::raft;
use super::random::SeededRng;
use super::streams::Stream;
use matriarch_core::cluster::{Moment, State, SyncMode};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

/// One entry of the queue.
struct Due(u64, u64, Event);

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}
impl Eq for Due {}
impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

/// The complete simulated state.
pub struct World {
    /// Microseconds since the run began.
    pub now: u64,
    queue: BinaryHeap<Reverse<Due>>,
    serial: u64,
    pub rng: SeededRng,
    pub mutation: Mutation,
    pub mode: SyncMode,
    pub nodes: Vec<Node>,
    pub net: Net,
    pub streams: BTreeMap<u64, Stream>,
    pub clients: Vec<Client>,
    pub oracle: Oracle,
    pub snapshot: Option<super::disks::Snapshot>,
    pub archive: super::archive::Archive,
    /// The other site, if this is a standby cluster at the start.
    pub site: Option<super::site::Site>,
    pub procedures: super::procedure::Watch,
    pub repository: super::restore::Repository,
    /// The configuration in the data directories, once a disaster has left no other.
    pub saved_config: Option<String>,
    pub healed: bool,
    pub trace: bool,
    pub events: u64,
}

impl World {
    pub fn new(
        rng: SeededRng,
        mutation: Mutation,
        mode: SyncMode,
        nodes: usize,
        witnesses: usize,
        trace: bool,
    ) -> Self {
        let mut rng = rng;
        let clock = |rng: &mut SeededRng| Clock {
            since: 0,
            offset_us: rng.ms(1_000, 1_000_000_000),
            ppm: rng.between(0, 10_000) as i64 - 5_000,
        };
        let made = (0..nodes)
            .map(|me| Node::new(me, nodes, me >= nodes - witnesses, clock(&mut rng)))
            .collect();
        Self {
            now: 0,
            queue: BinaryHeap::new(),
            serial: 0,
            rng,
            mutation,
            mode,
            nodes: made,
            net: Net::new(nodes),
            streams: BTreeMap::new(),
            clients: Vec::new(),
            oracle: Oracle::new(nodes),
            snapshot: None,
            archive: Default::default(),
            site: None,
            procedures: Default::default(),
            repository: Default::default(),
            saved_config: None,
            healed: false,
            trace,
            events: 0,
        }
    }

    pub fn log(&self, what: impl FnOnce() -> String) {
        if self.trace {
            eprintln!("{:>10.4} {}", self.now as f64 / 1e6, what());
        }
    }

    /// A new unique number.
    pub fn fresh(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub fn after(&mut self, us: u64, event: Event) {
        let serial = self.fresh();
        self.queue.push(Reverse(Due(self.now + us, serial, event)));
    }

    /// Between `low` and `high` milliseconds from now.
    pub fn soon(&mut self, low: u64, high: u64, event: Event) {
        let us = self.rng.ms(low, high);
        self.after(us, event);
    }

    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let raft = matches!(message, Message::Raft(_));
        if self.net.raft_deaf[to] && raft {
            return;
        }
        for us in self.net.travel(from, to, raft, &mut self.rng) {
            self.after(us, Event::Deliver(from, to, message.clone()));
        }
    }

    pub fn send_raft(&mut self, from: usize, messages: Vec<(usize, raft::RaftMessage)>) {
        for (to, message) in messages {
            self.send(from, to, Message::Raft(message));
        }
    }

    /// Discards the messages that are under way, which the handshake of another Raft group would refuse.
    pub fn drop_messages(&mut self) {
        self.queue
            .retain(|Reverse(Due(.., event))| !matches!(event, Event::Deliver(..)));
    }

    /// Processes events until `end` or until `done`; false if a guarantee was violated.
    pub fn run_until(&mut self, end: u64, mut done: impl FnMut(&Self) -> bool) -> bool {
        while self.oracle.broken.is_none() {
            let Some(Reverse(Due(at, _, event))) = self.queue.pop() else {
                return true;
            };
            if at > end {
                let serial = self.fresh();
                self.queue.push(Reverse(Due(at, serial, event)));
                self.now = end;
                return true;
            }
            self.now = at;
            if let Some(until) = events::held_up(self, &event) {
                self.after(until - self.now, event);
                continue;
            }
            self.events += 1;
            events::dispatch(self, event);
            if done(self) {
                return self.oracle.broken.is_none();
            }
        }
        false
    }

    pub fn moment(&self, n: usize) -> Moment {
        self.nodes[n].clock.at(self.now)
    }

    pub fn daemon(&mut self, n: usize) -> Option<&mut Daemon> {
        self.nodes[n].daemon.as_deref_mut()
    }

    /// Wakes the node loop of `n`.
    pub fn wake(&mut self, n: usize) {
        let Some(daemon) = self.daemon(n) else { return };
        if !std::mem::replace(&mut daemon.pass_due, true) {
            let run = daemon.run;
            self.after(200, Event::Pass(n, run, false));
        }
    }

    /// The Raft addresses in the node files, as far as the bootstrap needs them.
    pub fn partners(&self, state: &State) -> Vec<String> {
        if state.system_id.is_some() {
            return Vec::new();
        }
        self.nodes
            .iter()
            .map(|node| node.config.raft.self_addr.clone())
            .collect()
    }

    /// The newest agreed state that any node has applied.
    pub fn agreed(&self) -> &Arc<State> {
        let newest = self
            .nodes
            .iter()
            .map(|node| &node.state)
            .max_by_key(|state| state.revision);
        newest.unwrap_or(&self.nodes[0].state)
    }

    pub fn break_promise(&mut self, what: String) {
        self.log(|| format!("BROKEN {what}"));
        self.oracle.broken.get_or_insert(what);
    }
}
