//! Transaction pooling (docs/design.md, "Pooling"; docs/pooling.md).
//!
//! ```text
//!  scheduler   which session holds a connection (pure)
//!  mod         the schedulers of all servers, shared by the threads; a session's `Slot` in one
//!  session     the relay's part: when a session releases its connection, is pinned, or needs one
//!  handover    the I/O: reading a session's state back, and restoring it on another connection
//!  objects     what the objects of a database can leave in a session
//! ```

mod handover;
mod objects;
mod scheduler;
mod session;

pub(crate) use session::{PoolStep, PooledSession};

use super::messages::PoolOptions;
use super::session::BackendState;
use super::state::{Counter, SessionSignal, lock};
use super::stream::Stream;
use crate::cluster::{Endpoint, PoolStatus};
use objects::Objects;
use scheduler::{Claim, Limits, PoolKey, Release, Scheduler, Ticket};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

/// The pools of all servers.
#[derive(Default)]
pub(crate) struct Pools {
    servers: Mutex<HashMap<Endpoint, Weak<Server>>>,
    databases: Mutex<HashMap<(Endpoint, String), Weak<Objects>>>,
    /// Scans use a connection each, so one runs at a time.
    scanning: tokio::sync::Mutex<()>,
    assigned: Counter,
    opened: Counter,
    pins: Counter,
    timeouts: Counter,
    terminated: Counter,
}

/// The value for a key, which exists while a session uses it.
fn shared<K: Eq + std::hash::Hash, V: Default>(all: &Mutex<HashMap<K, Weak<V>>>, key: K) -> Arc<V> {
    let mut all = lock(all);
    all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let value = Arc::default();
        all.retain(|_, value| value.strong_count() > 0);
        all.insert(key, Arc::downgrade(&value));
        value
    })
}

impl Pools {
    /// The sums over all servers.
    pub(crate) fn status(&self, options: &PoolOptions) -> PoolStatus {
        let mut status = PoolStatus {
            limit: u64::try_from(options.server_connections).unwrap_or_default(),
            assigned: self.assigned.get(),
            opened: self.opened.get(),
            pins: self.pins.get(),
            timeouts: self.timeouts.get(),
            terminated: self.terminated.get(),
            ..PoolStatus::default()
        };
        for server in lock(&self.servers).values().filter_map(Weak::upgrade) {
            lock(&server.0).scheduler.report(&mut status);
        }
        status
    }
}

/// A connection on its way from one session to the next. It has not been reset.
struct Vacated {
    stream: Stream,
    state: BackendState,
    thread: usize,
}

#[derive(Default)]
struct ServerState {
    scheduler: Scheduler,
    signals: BTreeMap<Ticket, Arc<SessionSignal>>,
    passed: BTreeMap<Ticket, Box<Vacated>>,
    /// The log-in slots that still count the connections beyond the limit.
    logins: Vec<super::logins::Login>,
}

/// The pools of one server.
#[derive(Default)]
struct Server(Mutex<ServerState>);

impl Server {
    /// Makes a change on behalf of the claim `own`, and wakes the other sessions that it concerns.
    fn with<T>(&self, own: Option<Ticket>, change: impl FnOnce(&mut ServerState) -> T) -> T {
        let mut guard = lock(&self.0);
        let state = &mut *guard;
        let result = change(state);
        state.logins.truncate(state.scheduler.excess());
        let others = state
            .scheduler
            .woken
            .drain(..)
            .filter(|ticket| Some(*ticket) != own);
        let woken: Vec<_> = others
            .filter_map(|ticket| state.signals.get(&ticket).cloned())
            .collect();
        drop(guard);
        woken.iter().for_each(|signal| signal.wake());
        result
    }

    /// Makes a claim under the current limits.
    fn claim(
        self: &Arc<Self>,
        options: &PoolOptions,
        signal: &Arc<SessionSignal>,
        claim: impl FnOnce(&mut Scheduler) -> Option<Ticket>,
    ) -> Option<Slot> {
        let ticket = self.with(None, |state| {
            state.scheduler.limits = Limits {
                pool: options.size,
                total: options.server_connections,
                pinned: options.pinned_connections,
            };
            let ticket = claim(&mut state.scheduler)?;
            state.signals.insert(ticket, signal.clone());
            Some(ticket)
        })?;
        Some(Slot {
            server: self.clone(),
            ticket,
        })
    }
}

/// A session's place in a queue, or its right to one connection. Dropping it gives that up.
struct Slot {
    server: Arc<Server>,
    ticket: Ticket,
}

impl Slot {
    fn with<T>(&self, change: impl FnOnce(&mut Scheduler, Ticket) -> T) -> T {
        self.server.with(Some(self.ticket), |state| {
            change(&mut state.scheduler, self.ticket)
        })
    }

    /// Waits for a connection, or for the right to open one. The session's signal wakes the task.
    async fn granted(&self) -> Option<Box<Vacated>> {
        std::future::poll_fn(|_| {
            let mut state = lock(&self.server.0);
            match state.scheduler.is_waiting(self.ticket) {
                true => Poll::Pending,
                false => Poll::Ready(state.passed.remove(&self.ticket)),
            }
        })
        .await
    }

    /// Offers the connection to the next session; `vacate` is called if there is one.
    fn release(&self, thread: usize, vacate: impl FnOnce() -> Box<Vacated>) -> Release {
        self.server.with(Some(self.ticket), |state| {
            let release = state.scheduler.release(self.ticket, thread);
            if let Release::Pass(next) = release {
                state.passed.insert(next, vacate());
            }
            release
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.server.with(None, |state| {
            state.scheduler.leave(self.ticket);
            state.signals.remove(&self.ticket);
            state.passed.remove(&self.ticket)
        });
    }
}
