//! Limits the number of connections that have not been answered yet: at the limit, the oldest is closed.
//!
//! A health check is answered within milliseconds, so it is never the oldest; a client that opens sockets and sends nothing, or
//! reads no answer, is. This needs no count per address, and no number of such clients can keep a load balancer out.

use super::stream::ConnectionPhase;
use matriarch_watch::Latest;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Maximum number of unanswered connections.
pub(super) const MAX_CONNECTIONS: usize = 256;

/// The open connections of the API, oldest first.
#[derive(Default)]
pub(super) struct ConnectionLimit {
    open: Mutex<Connections>,
}

#[derive(Default)]
struct Connections {
    next: u64,
    connections: BTreeMap<u64, Arc<watch::Sender<ConnectionPhase>>>,
}

/// A registered connection; dropping it removes the entry.
pub(super) struct Slot {
    limit: Arc<ConnectionLimit>,
    number: u64,
}

impl ConnectionLimit {
    fn open(&self) -> MutexGuard<'_, Connections> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection; at the limit, evicts the oldest unanswered one.
    pub(super) fn register(self: &Arc<Self>, phase: Arc<watch::Sender<ConnectionPhase>>) -> Slot {
        let mut open = self.open();
        let evictable = || {
            let all = open.connections.values();
            all.filter(|phase| phase.latest() == ConnectionPhase::Request)
        };
        if open.connections.len() >= MAX_CONNECTIONS
            && evictable().count() >= MAX_CONNECTIONS
            && let Some(oldest) = evictable().next()
        {
            oldest.send_replace(ConnectionPhase::Evicted);
        }
        open.next += 1;
        let number = open.next;
        open.connections.insert(number, phase);
        drop(open);
        Slot {
            limit: self.clone(),
            number,
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limit.open().connections.remove(&self.number);
    }
}
