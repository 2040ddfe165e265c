//! A simulated network that loses, delays, duplicates and reorders messages, and can be cut in one direction.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::machine::Peer;
use crate::model::rng::SeededRng;
use crate::model::world::World;
use crate::net::pool::CallError;
use crate::serve::Session;
use crate::wire::envelope::open;
use crate::wire::message::{Acceptance, Hello, Lane, Request, Response};

/// The condition of the links between the sites.
pub(crate) struct LinkConditions {
    /// `cut[from][to]`
    pub(crate) cut: Vec<Vec<bool>>,
    /// Number of messages in 1000 that are lost.
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    /// Longest delay in milliseconds.
    pub(crate) slow: u64,
}

impl LinkConditions {
    pub(crate) fn fair(sites: usize) -> LinkConditions {
        LinkConditions {
            cut: vec![vec![false; sites]; sites],
            lost: 0,
            doubled: 0,
            slow: 2,
        }
    }

    /// Returns the delay of each copy of a message, in milliseconds; empty if the message is lost.
    fn delays(&self, rng: &mut SeededRng, from: usize, to: usize) -> Vec<u64> {
        if self.cut[from][to] || rng.chance(self.lost) {
            return Vec::new();
        }
        let mut delays = vec![rng.within(0, self.slow)];
        if rng.chance(self.doubled) {
            delays.push(rng.within(0, 20 * self.slow));
        }
        delays
    }
}

/// A node's connection to the simulated network, until its next crash.
pub(crate) struct Wire {
    pub(crate) world: Arc<World>,
    pub(crate) site: usize,
    pub(crate) life: u64,
}

type Reply = oneshot::Sender<Result<Response, CallError>>;

fn not_sent(why: &str) -> CallError {
    CallError::NotSent(why.to_owned())
}

impl Wire {
    /// Sends a request and returns the response, like `Pool::call`.
    pub(crate) async fn carry(
        &self,
        addr: &str,
        hello: Hello,
        bytes: Vec<u8>,
        deadline: Duration,
    ) -> Result<Response, CallError> {
        let until = Instant::now() + deadline;
        let to = self.world.site_at(addr);
        let delays = match self.world.node(self.site, self.life) {
            Some(_) => self
                .world
                .conditions()
                .delays(&mut self.world.rng(), self.site, to),
            None => Vec::new(),
        };
        let (reply, answer) = oneshot::channel();
        let mut reply = Some(reply);
        // Raft's requests may be duplicated; a proposal over a connection cannot be.
        let copies = match hello.lane {
            Lane::Message | Lane::Report => 1,
            _ => delays.len(),
        };
        for delay in delays.into_iter().take(copies) {
            let world = self.world.clone();
            let from = self.site;
            let hello = hello.clone();
            let bytes = bytes.clone();
            let reply = reply.take();
            tokio::spawn(async move {
                sleep(Duration::from_millis(delay)).await;
                arrive(&world, from, to, hello, &bytes, reply);
            });
        }
        drop(reply);
        match timeout_at(until, answer).await {
            Ok(Ok(answer)) => answer,
            _ => {
                sleep_until(until).await;
                Err(CallError::Lost(format!("no answer within {deadline:?}")))
            }
        }
    }
}

fn arrive(world: &Arc<World>, from: usize, to: usize, hello: Hello, bytes: &[u8], reply: Option<Reply>) {
    if world.conditions().cut[from][to] {
        return;
    }
    let Some(node) = world.living(to) else {
        return go_back(world, to, from, reply, Err(not_sent("no node listens there")));
    };
    if node.accept(&hello) != Acceptance::Yes {
        return go_back(world, to, from, reply, Err(not_sent("refused")));
    }
    let peer = Peer {
        id: hello.id,
        name: hello.name,
        addr: hello.addr,
    };
    node.place.introduce(peer.clone());
    let request: Request = open(bytes).unwrap();
    let world = world.clone();
    let served = node.clone();
    node.spawn(async move {
        let response = Session::new(peer, hello.lane).serve(&served, request).await;
        go_back(&world, to, from, reply, Ok(response));
    });
}

fn go_back(
    world: &Arc<World>,
    from: usize,
    to: usize,
    reply: Option<Reply>,
    answer: Result<Response, CallError>,
) {
    let delay = world
        .conditions()
        .delays(&mut world.rng(), from, to)
        .first()
        .copied();
    let (Some(delay), Some(reply)) = (delay, reply) else {
        return;
    };
    tokio::spawn(async move {
        sleep(Duration::from_millis(delay)).await;
        let _ = reply.send(answer);
    });
}
