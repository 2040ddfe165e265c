//! Limits the log-ins in progress: each uses a backend of its server, so no client may occupy many by staying silent.
//!
//! Logged-in sessions are not counted, since an application has hundreds. If all slots are taken, a client waits for one, because
//! a log-in takes milliseconds; the next slot goes to the address with the fewest. A client that has not answered its server for
//! too long loses its slot if another one needs it. Clients on this machine have slots of their own, for operators and health
//! checks.

use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;

/// The interval for checking whether a slot can be taken away.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The log-ins in progress of one proxy.
#[derive(Default)]
pub(crate) struct Logins(Mutex<LoginQueue>);

#[derive(Default)]
struct LoginQueue {
    next: u64,
    slots: BTreeMap<u64, LoginSlot>,
    /// Clients that wait for a slot: by whether they are local, then in order of arrival.
    waiting: BTreeMap<(bool, u64), Waiting>,
}

/// Where a client comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Origin {
    from: IpAddr,
    is_local: bool,
}

struct LoginSlot {
    origin: Origin,
    /// While the server waits for the client's answer: from when on another client can take the slot.
    due: Option<Moment>,
    /// Dropped when another client needs the slot.
    _eviction: oneshot::Sender<()>,
}

struct Waiting {
    origin: Origin,
    most: usize,
    /// Its place in the queue: `LoginQueue::next` at its arrival, or when a log-in from its address last lost its slot.
    turn: u64,
    granted: oneshot::Sender<Login>,
}

/// A log-in slot, released when dropped.
pub(crate) struct Login {
    logins: Arc<Logins>,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl LoginQueue {
    fn count(&self, is_one: impl Fn(&Origin) -> bool) -> usize {
        self.slots.values().filter(|slot| is_one(&slot.origin)).count()
    }

    /// The next client to get a slot, if one is free or can be taken away: the first to arrive from the address with the fewest
    /// slots. An address whose client has lost a slot goes to the end of the queue.
    fn pick(&mut self, is_local: bool, now: Moment) -> Option<Waiting> {
        let group = (is_local, 0)..=(is_local, u64::MAX);
        let most = self.waiting.range(group.clone()).next()?.1.most;
        if self.count(|origin| origin.is_local == is_local) >= most {
            let is_evictable = |slot: &LoginSlot| {
                let is_late = slot.due.is_some_and(|due| now >= due);
                is_late && slot.origin.is_local == is_local
            };
            let oldest = self.slots.iter().find(|(_, slot)| is_evictable(slot));
            let oldest = oldest.map(|(number, _)| *number)?;
            let silent = self.slots.remove(&oldest)?.origin;
            for one in self.waiting.values_mut().filter(|one| one.origin == silent) {
                one.turn = self.next + 1;
            }
        }
        let next = self
            .waiting
            .range(group)
            .min_by_key(|(_, one)| (self.count(|origin| *origin == one.origin), one.turn));
        let number = *next?.0;
        self.waiting.remove(&number)
    }
}

impl Logins {
    fn lock(&self) -> MutexGuard<'_, LoginQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for one of `most` slots.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        from: IpAddr,
        is_local: bool,
        most: usize,
    ) -> Option<Login> {
        let (granted, mut grant) = oneshot::channel();
        let number = {
            let mut queue = self.lock();
            queue.next += 1;
            let number = (is_local, queue.next);
            let waiting = Waiting {
                origin: Origin { from, is_local },
                most: most.max(1),
                turn: queue.next,
                granted,
            };
            queue.waiting.insert(number, waiting);
            number
        };
        let _guard = QueueGuard { logins: self, number };
        loop {
            self.grant_slots(clock::now());
            if let Ok(granted) = tokio::time::timeout(CHECK_INTERVAL, &mut grant).await {
                return granted.ok();
            }
        }
    }

    /// Assigns all available slots.
    fn grant_slots(self: &Arc<Self>, now: Moment) {
        loop {
            let mut queue = self.lock();
            let Some(next) = queue.pick(true, now).or_else(|| queue.pick(false, now)) else {
                return;
            };
            let (eviction, evicted) = oneshot::channel();
            queue.next += 1;
            let number = queue.next;
            let slot = LoginSlot {
                origin: next.origin,
                due: None,
                _eviction: eviction,
            };
            queue.slots.insert(number, slot);
            drop(queue);
            // If the client has gone meanwhile, the slot is released at once.
            let _ = next.granted.send(Login {
                logins: self.clone(),
                number,
                evicted,
            });
        }
    }
}

/// Removes a client from the queue when it stops waiting.
struct QueueGuard<'a> {
    logins: &'a Logins,
    number: (bool, u64),
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.logins.lock().waiting.remove(&self.number);
    }
}

impl Login {
    /// Lets another client take the slot after this many milliseconds; `None` while it is the server's turn.
    pub(crate) fn evict_after(&self, patience_ms: Option<u64>) {
        if let Some(slot) = self.logins.lock().slots.get_mut(&self.number) {
            slot.due = patience_ms.map(|ms| clock::now().plus(ms));
        }
    }

    /// Waits until the slot is given to another client.
    pub(crate) async fn evicted(&mut self) {
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        self.logins.lock().slots.remove(&self.number);
        self.logins.grant_slots(clock::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const ANSWER_MS: u64 = 1_000;

    #[tokio::test]
    async fn an_unresponsive_login_is_evicted_for_a_waiting_client() {
        let logins = Arc::new(Logins::default());
        let at = |last: u8| IpAddr::from([192, 0, 2, last]);
        let acquire = |from, is_local| logins.acquire(from, is_local, 3);
        let mut there: Vec<Login> = Vec::new();
        for _ in 0..3 {
            there.push(acquire(at(1), false).await.unwrap());
        }
        assert!(
            acquire(at(9), true).await.is_some(),
            "this machine has places of its own"
        );
        let mut same = Box::pin(acquire(at(1), false));
        let mut other = Box::pin(acquire(at(2), false));
        assert!((&mut same).now_or_never().is_none() && (&mut other).now_or_never().is_none());
        there.pop();
        let other = (&mut other).now_or_never().expect("it has the fewest").unwrap();
        assert!((&mut same).now_or_never().is_none());
        // The client has been asked and stays silent.
        there[0].evict_after(Some(ANSWER_MS));
        let before = clock::now();
        assert!(same.await.is_some());
        assert!(clock::now().since(before) >= ANSWER_MS - 100);
        assert!(there[0].evicted().now_or_never().is_some());
        assert!(there[1].evicted().now_or_never().is_none());
        drop(other);
    }

    #[tokio::test]
    async fn an_address_whose_login_was_evicted_goes_to_the_end_of_the_queue() {
        let logins = Arc::new(Logins::default());
        let acquire = |last: u8| Box::pin(logins.acquire(IpAddr::from([192, 0, 2, last]), false, 1));
        let silent = acquire(1).await.unwrap();
        silent.evict_after(Some(ANSWER_MS));
        let mut same = acquire(1);
        let mut other = acquire(2);
        assert!((&mut same).now_or_never().is_none() && (&mut other).now_or_never().is_none());
        logins.grant_slots(clock::now().plus(ANSWER_MS));
        assert!(other.now_or_never().is_some());
    }
}
