//! State shared by all sessions of a proxy: options, routes, lease, counters, cancel keys and the session registry.

use super::commit_proof::ProofService;
use super::logins::Logins;
use super::messages::{Lease, ProxyOptions, Routes};
use super::session::{BackendKey, Userlist};
use super::superuser::SuperuserConnections;
use super::tls::Tls;
use futures_util::task::AtomicWaker;
use matriarch_base::clock;
use matriarch_core::cluster::{Endpoint, Epoch, Moment, ProxyStatus, UNMOVED};
use matriarch_watch::Latest;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Locks a mutex. A panic aborts the process, so none is poisoned.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A counter that is updated without locks.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: usize) {
        self.0
            .fetch_add(u64::try_from(amount).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Adds one and subtracts it again when the guard is dropped.
    pub(crate) fn hold(&self) -> CounterGuard<'_> {
        self.add(1);
        CounterGuard(self)
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Subtracts one from its counter when dropped.
#[derive(Debug)]
pub(crate) struct CounterGuard<'a>(&'a Counter);

impl Drop for CounterGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The counters of one thread. No other thread writes them, except `accepted`, which the first thread counts for all.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Counters {
    pub(crate) rw: Counter,
    pub(crate) ro: Counter,
    pub(crate) waiting: Counter,
    pub(crate) handshakes: Counter,
    pub(crate) accepted: Counter,
    pub(crate) led: Counter,
    pub(crate) garbage: Counter,
    pub(crate) crowded: Counter,
    pub(crate) rejected: Counter,
    pub(crate) unserved: Counter,
    pub(crate) cut: Counter,
    pub(crate) cancels: Counter,
    pub(crate) moved: Counter,
    /// Sessions that were not moved, by reason, in the order of [`UNMOVED`].
    unmoved: [Counter; UNMOVED.len()],
    pub(crate) bytes_in: Counter,
    pub(crate) bytes_out: Counter,
    /// Open connections of this thread, in any phase.
    pub(crate) connections: Counter,
}

impl Counters {
    /// The number of open connections of this thread.
    pub(crate) fn connections(&self) -> u64 {
        self.connections.get()
    }

    /// Counts a session that was not moved to the next primary, by the reason's name in [`UNMOVED`].
    pub(crate) fn unmoved(&self, reason: &str) {
        let place = UNMOVED.iter().position(|known| *known == reason);
        if let Some(count) = place.and_then(|place| self.unmoved.get(place)) {
            count.add(1);
        }
    }
}

/// Counts live entries per key; dropping the guard removes one.
#[derive(Debug)]
pub(crate) struct KeyedCounter<K>(Mutex<HashMap<K, usize>>);

impl<K> Default for KeyedCounter<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq + Clone> KeyedCounter<K> {
    fn lock(&self) -> MutexGuard<'_, HashMap<K, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds one entry, or returns `None` if there are `most` already; zero means no limit.
    pub(crate) fn acquire(self: &Arc<Self>, key: K, most: usize) -> Option<KeyedCounterGuard<K>> {
        let mut all = self.lock();
        let there = all.entry(key.clone()).or_default();
        if most > 0 && *there >= most {
            return None;
        }
        *there += 1;
        drop(all);
        Some(KeyedCounterGuard {
            counter: self.clone(),
            key,
        })
    }

    /// The number of live entries of this key.
    pub(crate) fn count(&self, key: &K) -> usize {
        self.lock().get(key).copied().unwrap_or_default()
    }
}

/// Removes one entry of its key when dropped.
#[derive(Debug)]
pub(crate) struct KeyedCounterGuard<K: Hash + Eq + Clone> {
    counter: Arc<KeyedCounter<K>>,
    key: K,
}

impl<K: Hash + Eq + Clone> Drop for KeyedCounterGuard<K> {
    fn drop(&mut self) {
        let mut all = self.counter.lock();
        if let Some(there) = all.get_mut(&self.key) {
            *there -= 1;
            if *there == 0 {
                all.remove(&self.key);
            }
        }
    }
}

/// Wakes a session from other tasks and threads.
#[derive(Debug, Default)]
pub(crate) struct SessionSignal {
    notified: AtomicBool,
    /// The session waits for a newer lease.
    pub(crate) wants_lease: AtomicBool,
    /// The session sends nothing more to its primary, other than to read its state back; or it is a reader.
    pub(crate) is_drained: AtomicBool,
    /// Zero unless a request is unanswered; then 1, and one more for each [tick](ProxyState::tick) without any traffic.
    pub(crate) waiting: AtomicU8,
    /// A cancel request is about to be sent to the session's server, or has been.
    cancelled: AtomicBool,
    /// The virtual IP has vanished from this machine.
    lost_address: AtomicBool,
    /// The session's backend.
    backend: Mutex<Option<Backend>>,
    waker: AtomicWaker,
}

impl SessionSignal {
    /// Makes the session check routes and lease again.
    fn notify(&self) {
        self.notified.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// The backend to which a cancel request goes.
    pub(crate) fn backend(&self) -> Option<Backend> {
        lock(&self.backend).clone()
    }

    /// Records that a cancel request is about to be sent to the session's server.
    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::SeqCst);
        self.notify();
    }

    /// Whether a cancel request was sent since the last call.
    pub(crate) fn was_cancelled(&self) -> bool {
        self.cancelled.swap(false, Ordering::SeqCst)
    }

    /// Whether the virtual IP has vanished since the last call.
    pub(crate) fn has_lost_address(&self) -> bool {
        self.lost_address.swap(false, Ordering::SeqCst)
    }

    /// Whether the session was notified since the last call. The next notification wakes this task.
    pub(crate) fn was_notified(&self, waker: &std::task::Waker) -> bool {
        self.waker.register(waker);
        self.notified.load(Ordering::Acquire) && self.notified.swap(false, Ordering::AcqRel)
    }
}

/// The current lease. Every session reads it for every answer, so it is lock-free.
#[derive(Debug, Default)]
struct AtomicLease {
    epoch: AtomicU64,
    until: AtomicU64,
}

/// The server and the real key of a backend, looked up by the key that its client was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) server: Endpoint,
    pub(crate) key: BackendKey,
    /// Whether the session's connection to the server is encrypted.
    pub(crate) is_encrypted: bool,
}

/// State shared by all sessions.
#[derive(Default)]
pub(crate) struct ProxyState {
    pub(crate) options: watch::Sender<Arc<ProxyOptions>>,
    pub(crate) routes: watch::Sender<Arc<Routes>>,
    /// Set when the proxy shuts down: `Some(false)` ends idle sessions, `Some(true)` ends all.
    pub(crate) stopping: watch::Sender<Option<bool>>,
    pub(crate) clients: Arc<KeyedCounter<IpAddr>>,
    pub(crate) loads: Arc<KeyedCounter<Endpoint>>,
    /// Checks on the primary whether commits are replicated.
    pub(crate) commit_proofs: ProofService,
    /// Passwords from `proxy.auth_file`, used to log sessions in at the next primary.
    pub(crate) users: watch::Sender<Arc<Userlist>>,
    /// The messages for the operator that have not been sent.
    pub(crate) notes: Mutex<Vec<String>>,
    /// The recent ones, and when each was sent.
    noted: Mutex<HashMap<String, Moment>>,
    /// The TLS configuration towards clients and servers.
    pub(crate) tls: watch::Sender<Arc<Tls>>,
    /// The proxy's own connections to the servers.
    pub(crate) superuser: SuperuserConnections,
    /// Log-ins in progress.
    pub(crate) logins: Arc<Logins>,
    /// The log-ins of sessions that are moved.
    pub(crate) login_turns: super::moving::LoginTurns,
    /// What a primary that is about to stop should wait for: logins, and sessions whose state is being read.
    pub(crate) awaited: Counter,
    /// The rules by which clients are admitted.
    pub(crate) access: super::admission::AccessRules,
    counters: Vec<Arc<Counters>>,
    lease: AtomicLease,
    /// The epoch whose primary has an open gate; zero if there is none.
    gate: AtomicU64,
    keys: Mutex<HashMap<BackendKey, Arc<SessionSignal>>>,
    signals: Mutex<HashMap<u64, Arc<SessionSignal>>>,
    next: AtomicU64,
    /// When the last message of the daemon arrived.
    daemon_contact_at: AtomicU64,
}

impl ProxyState {
    /// Creates the state with one set of counters per thread.
    pub(crate) fn new(threads: usize) -> Self {
        Self {
            counters: (0..threads).map(|_| Arc::default()).collect(),
            ..Self::default()
        }
    }

    /// The counters, one set per thread.
    pub(crate) fn counters(&self) -> &[Arc<Counters>] {
        &self.counters
    }

    /// The sum of all threads' counters.
    pub(crate) fn status(&self) -> ProxyStatus {
        let sum =
            |of: fn(&Counters) -> &Counter| self.counters.iter().map(|counters| of(counters).get()).sum();
        let mut unmoved = [0; UNMOVED.len()];
        for counters in &self.counters {
            let all = unmoved.iter_mut().zip(&counters.unmoved);
            all.for_each(|(sum, count)| *sum += count.get());
        }
        ProxyStatus {
            rw: sum(|counters| &counters.rw),
            ro: sum(|counters| &counters.ro),
            waiting: sum(|counters| &counters.waiting),
            handshakes: sum(|counters| &counters.handshakes),
            accepted: sum(|counters| &counters.accepted),
            led: sum(|counters| &counters.led),
            garbage: sum(|counters| &counters.garbage),
            crowded: sum(|counters| &counters.crowded),
            rejected: sum(|counters| &counters.rejected),
            unserved: sum(|counters| &counters.unserved),
            cut: sum(|counters| &counters.cut),
            cancels: sum(|counters| &counters.cancels),
            moved: sum(|counters| &counters.moved),
            unmoved,
            reaches_primary: self
                .routes
                .latest()
                .rw
                .as_ref()
                .and_then(|primary| self.access.is_readable(primary)),
            conditions: self.access.conditions(),
            bytes_in: sum(|counters| &counters.bytes_in),
            bytes_out: sum(|counters| &counters.bytes_out),
        }
    }

    /// Replaces the routes, unless their epoch is older than the current one.
    pub(crate) fn set_routes(&self, routes: Routes) {
        let changed = self.routes.send_if_modified(|known| {
            let news = routes.epoch >= known.epoch && **known != routes;
            if news {
                let open = routes.rw.is_some();
                self.gate
                    .store(if open { routes.epoch.0 } else { 0 }, Ordering::SeqCst);
                *known = Arc::new(routes);
            }
            news
        });
        if changed {
            self.notify(|_| true);
        }
    }

    /// Records that the daemon sent a message.
    pub(crate) fn note_daemon_message(&self) {
        self.daemon_contact_at.store(clock::now().0, Ordering::Relaxed);
    }

    /// The time since the last message of the daemon, in milliseconds.
    pub(crate) fn daemon_silent_ms(&self) -> u64 {
        clock::now().since(Moment(self.daemon_contact_at.load(Ordering::Relaxed)))
    }

    /// Reports a message to the operator, unless it was reported recently or too many others were.
    pub(crate) fn note_once(&self, note: String) {
        self.note_within(note, 100);
    }

    /// The same for a message that any client can cause. These leave room for the others.
    pub(crate) fn note_refusal(&self, note: String) {
        self.note_within(note, 50);
    }

    fn note_within(&self, note: String, limit: usize) {
        const INTERVAL_MS: u64 = 600_000;
        let mut noted = lock(&self.noted);
        let now = clock::now();
        noted.retain(|_, at| now.since(*at) < INTERVAL_MS);
        if noted.len() < limit && !noted.contains_key(&note) {
            noted.insert(note.clone(), now);
            lock(&self.notes).push(note);
        }
    }

    /// The current lease.
    pub(crate) fn lease(&self) -> Lease {
        loop {
            let epoch = Epoch(self.lease.epoch.load(Ordering::Acquire));
            if let Some(until) = self.deadline(epoch) {
                return Lease { epoch, until };
            }
        }
    }

    /// Applies what other proxies report while the daemon is silent. Their lease replaces ours only if it is of another epoch or
    /// ends later, or if ours has no end (a pause).
    pub(crate) fn merge_from_peers(&self, routes: Routes, lease: Lease) {
        let known = self.lease();
        if known.epoch != lease.epoch || known.until < lease.until || known.until == Moment(u64::MAX) {
            self.set_lease(lease);
        }
        self.set_routes(routes);
    }

    /// Replaces the lease, unless its epoch is older than the current one.
    pub(crate) fn set_lease(&self, lease: Lease) {
        let known = self.lease.epoch.load(Ordering::Acquire);
        if lease.epoch.0 < known {
            return;
        }
        if lease.epoch.0 > known {
            // A thread that reads the new epoch reads this or the new deadline, never the old one.
            self.lease.until.store(0, Ordering::SeqCst);
            self.lease.epoch.store(lease.epoch.0, Ordering::SeqCst);
        }
        self.lease.until.store(lease.until.0, Ordering::SeqCst);
        self.notify(|signal| signal.wants_lease.load(Ordering::SeqCst));
    }

    /// Whether the lease of this epoch is valid now.
    pub(crate) fn has_lease(&self, epoch: Epoch) -> bool {
        self.deadline(epoch).is_some_and(|until| clock::now() < until)
    }

    /// The deadline of this epoch's lease, if it is the current epoch. The epoch is read before and after the deadline, because
    /// it may change in between.
    fn deadline(&self, epoch: Epoch) -> Option<Moment> {
        let is_current = || self.lease.epoch.load(Ordering::SeqCst) == epoch.0;
        let until = is_current().then(|| Moment(self.lease.until.load(Ordering::SeqCst)))?;
        is_current().then_some(until)
    }

    /// Starts the shutdown; `at_once` also ends sessions that are busy.
    pub(crate) fn stop(&self, at_once: bool) {
        self.stopping.send_replace(Some(at_once));
        self.notify(|_| true);
    }

    /// Lets the sessions notice that their address is leaving, again and again while new ones are spared.
    pub(crate) async fn leave(self: Arc<Self>) {
        const EVERY_MS: u64 = 20;
        for _ in 0..super::departure::DEPARTURE_MS / EVERY_MS {
            self.notify(|_| true);
            tokio::time::sleep(std::time::Duration::from_millis(EVERY_MS)).await;
        }
    }

    /// Tells the present sessions that the virtual IP has vanished.
    pub(crate) fn lose_address(&self) {
        for signal in lock(&self.signals).values() {
            signal.lost_address.store(true, Ordering::SeqCst);
            signal.notify();
        }
    }

    /// Lets the sessions that have waited for their server for several calls check whether an answer can still arrive.
    pub(crate) fn tick(&self) {
        const TICKS: u8 = 3;
        let count = |ticks: u8| (ticks > 0).then(|| ticks.saturating_add(1));
        self.notify(|signal| {
            let before = signal
                .waiting
                .try_update(Ordering::Relaxed, Ordering::Relaxed, count);
            before.is_ok_and(|ticks| ticks >= TICKS)
        });
    }

    fn notify(&self, whose: impl Fn(&SessionSignal) -> bool) {
        let signals = self.signals.lock().unwrap_or_else(PoisonError::into_inner);
        signals
            .values()
            .filter(|signal| whose(signal))
            .for_each(|signal| signal.notify());
    }

    /// Whether no session needs the primary any longer.
    pub(crate) fn is_drained(&self) -> bool {
        let is_drained = |signal: &Arc<SessionSignal>| signal.is_drained.load(Ordering::Acquire);
        lock(&self.signals).values().all(is_drained) && self.awaited.get() == 0
    }

    /// Registers a new session.
    pub(crate) fn register(self: &Arc<Self>) -> Registration {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let signal = Arc::new(SessionSignal::default());
        // The session first checks what happened before it was registered.
        signal.notified.store(true, Ordering::Release);
        let mut signals = self.signals.lock().unwrap_or_else(PoisonError::into_inner);
        signals.insert(id, signal.clone());
        drop(signals);
        Registration {
            proxy: self.clone(),
            id,
            signal,
            key: None,
        }
    }

    /// Whether the gate of this epoch's primary is open.
    pub(crate) fn is_open(&self, epoch: Epoch) -> bool {
        self.gate.load(Ordering::Relaxed) == epoch.0
    }

    /// The session whose client was given this key.
    pub(crate) fn session(&self, key: &BackendKey) -> Option<Arc<SessionSignal>> {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        keys.get(key).cloned()
    }
}

/// The entry of a session in [`ProxyState`]; dropping it removes the session.
pub(crate) struct Registration {
    proxy: Arc<ProxyState>,
    id: u64,
    pub(crate) signal: Arc<SessionSignal>,
    key: Option<BackendKey>,
}

impl Registration {
    /// Records the cancel key that the client was given, and the backend's own key, for which it stands.
    pub(crate) fn note_keys(
        &mut self,
        server: &Endpoint,
        is_encrypted: bool,
        (issued, key): (&BackendKey, &BackendKey),
    ) {
        let backend = Backend {
            server: server.clone(),
            key: key.clone(),
            is_encrypted,
        };
        *lock(&self.signal.backend) = Some(backend);
        if self.key.is_none() {
            lock(&self.proxy.keys).insert(issued.clone(), self.signal.clone());
            self.key = Some(issued.clone());
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut signals = self.proxy.signals.lock().unwrap_or_else(PoisonError::into_inner);
        signals.remove(&self.id);
        if let Some(key) = &self.key {
            let mut keys = self.proxy.keys.lock().unwrap_or_else(PoisonError::into_inner);
            keys.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_watch::Latest;

    #[test]
    fn a_lease_applies_only_to_its_epoch_and_an_older_one_is_ignored() {
        let proxy = ProxyState::new(1);
        let lease = |epoch, until| Lease {
            epoch: Epoch(epoch),
            until,
        };
        assert!(!proxy.has_lease(Epoch(1)));
        proxy.set_lease(lease(2, clock::now().plus(60_000)));
        assert!(proxy.has_lease(Epoch(2)) && !proxy.has_lease(Epoch(1)));
        proxy.set_lease(lease(1, clock::now().plus(60_000)));
        assert!(proxy.has_lease(Epoch(2)));
        proxy.set_lease(lease(3, Moment(0)));
        assert!(!proxy.has_lease(Epoch(2)) && !proxy.has_lease(Epoch(3)));
    }

    #[test]
    fn clients_are_counted_per_key_until_released() {
        let clients: Arc<KeyedCounter<u8>> = Arc::default();
        let first = clients.acquire(1, 2).unwrap();
        let second = clients.acquire(1, 2);
        assert!(second.is_some() && clients.acquire(1, 2).is_none());
        assert!(clients.acquire(2, 2).is_some(), "another one has its own count");
        drop(first);
        assert_eq!((clients.count(&1), clients.count(&2)), (1, 0));
    }

    #[test]
    fn routes_of_an_older_epoch_change_nothing() {
        let proxy = Arc::new(ProxyState::new(1));
        let routes = |epoch| Routes {
            epoch: Epoch(epoch),
            ..Routes::default()
        };
        let registration = proxy.register();
        let waker = std::task::Waker::noop();
        assert!(registration.signal.was_notified(waker) && !registration.signal.was_notified(waker));
        proxy.set_routes(routes(2));
        assert!(registration.signal.was_notified(waker) && !registration.signal.was_notified(waker));
        proxy.set_routes(routes(1));
        assert!(!registration.signal.was_notified(waker));
        assert_eq!(proxy.routes.latest().epoch, Epoch(2));
    }
}
