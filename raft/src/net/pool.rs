//! Connection pools, one for each peer and lane, and the requests sent over them.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::backoff::Backoff;
use crate::machine::Peer;
use crate::net::auth::{self, Credentials, Refusal};
use crate::net::round_trip::RoundTrips;
use crate::net::socket::Frames;
use crate::net::throttle::Throttle;
use crate::sequence::Sequence;
use crate::types::Identity;
use crate::wire::envelope::{open, seal};
use crate::wire::message::{Lane, Request, Response};
use matriarch_watch::Latest;

/// Shortest and longest backoff after a failed connection attempt.
const BACKOFF: Backoff = Backoff {
    min: Duration::from_millis(25),
    max: Duration::from_millis(300),
};
/// Time limit for a complete handshake.
pub(crate) const HANDSHAKE: Duration = Duration::from_secs(2);
/// TCP_USER_TIMEOUT (tcp(7)) of connections for reports and of others, in milliseconds: a connection is closed if the
/// peer's kernel acknowledges nothing for so long. Otherwise data for a crashed machine would be retransmitted for
/// minutes after its return.
const USER_TIMEOUT_MS: (u32, u32) = (1_000, 5_000);
/// Interval at which an unanswered TCP connection request is repeated. The kernel would wait a second, which a lease does not outlast.
const CONNECT_AGAIN: Duration = Duration::from_millis(80);
/// Maximum number of concurrent connection attempts per lane and peer.
const DIALS: usize = 2;
/// Maximum number of idle connections per lane and peer.
const IDLE: usize = 8;
/// Number of idle connections that are kept for reports while one is in use.
const SPARES: usize = 3;
/// Age at which an unused connection gets a successor, well before the peer closes it.
const RENEW: Duration = Duration::from_secs(30);

/// The error of a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer did not receive the request.
    #[error("{0}")]
    NotSent(String),
    /// The peer may have processed the request.
    #[error("{0}")]
    Lost(String),
}

/// Called for every peer that has authenticated.
pub(crate) type Introduce = Arc<dyn Fn(Peer) + Send + Sync>;

/// Called when an authenticated peer reports that this node is excluded from the group.
pub(crate) type OnExclusion = Arc<dyn Fn(Exclusion) + Send + Sync>;

/// Why a node is excluded from its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Exclusion {
    /// It was removed; the peer's message.
    Removed(String),
    /// Its group was given up in a recovery; the address of a member of the recovered group.
    GivenUp { at: String },
    /// Its store was restored from an older copy; the address of the peer that remembers a later state.
    Reverted { at: String },
    /// The leader at this address has another entry at this index than was committed here.
    Forked { at: String, index: u64 },
    /// Its group is vacant; the address of a member of the group that continues instead.
    Vacant { at: String },
    /// Its address was changed from this one, and the group works without it.
    Moved { from: String },
    /// An operator's recovery is waiting for its store.
    Recovering,
}

impl Exclusion {
    /// Returns what the refusal of the peer at `addr` proves about this node's membership.
    fn proved_by(refusal: &Refusal, addr: &str) -> Option<Exclusion> {
        let at = addr.to_owned();
        match refusal {
            Refusal::Foreign { mine, theirs } if theirs.supersedes(*mine) => Some(Exclusion::GivenUp { at }),
            // A later store at this address has been admitted, so this one is an old copy.
            Refusal::Replaced => Some(Exclusion::Reverted { at }),
            _ => None,
        }
    }
}

/// Opens connections; shared by all pools.
pub(crate) struct Dialer {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) identity: Arc<RwLock<Identity>>,
    pub(crate) sequence: Arc<Sequence>,
    pub(crate) connect: Duration,
    pub(crate) introduce: Introduce,
    pub(crate) on_exclusion: OnExclusion,
    pub(crate) throttle: Throttle,
    /// Members whose peer port refused the last connection.
    pub(crate) refusing: watch::Sender<BTreeSet<u64>>,
    /// The simulated network that replaces connections.
    #[cfg(test)]
    pub(crate) wire: std::sync::OnceLock<crate::model::net::Wire>,
}

impl Dialer {
    /// Records whether a peer's port refuses connections.
    fn note_refusal(&self, to: u64, refuses: bool) {
        self.refusing.send_if_modified(|refusing| {
            if refuses {
                refusing.insert(to)
            } else {
                refusing.remove(&to)
            }
        });
    }

    /// Returns this node's identity for a handshake with the id `to`.
    fn identity_for(&self, to: u64) -> Identity {
        Identity {
            numbers: self.sequence.numbers_for(to),
            ..*self.identity.read().unwrap_or_else(PoisonError::into_inner)
        }
    }

    pub(crate) async fn dial(&self, addr: &str, to: u64, lane: Lane) -> Result<Frames, String> {
        let called = timeout(self.connect, connect_repeatedly(addr)).await;
        let refuses = matches!(&called, Ok(Err(e)) if e.kind() == ErrorKind::ConnectionRefused);
        self.note_refusal(to, refuses);
        let tcp = called
            .map_err(|_| format!("could not connect to {addr}: timed out after {:?}", self.connect))?
            .map_err(|e| format!("could not connect to {addr}: {e}"))?;
        tcp.set_nodelay(true).map_err(|e| e.to_string())?;
        let user_timeout_ms = match lane {
            Lane::Report => USER_TIMEOUT_MS.0,
            _ => USER_TIMEOUT_MS.1,
        };
        setsockopt(&tcp, sockopt::TcpUserTimeout, &user_timeout_ms).map_err(|e| e.to_string())?;
        let me = self.identity_for(to);
        let outcome = timeout(HANDSHAKE, auth::call(&self.credentials, me, tcp, to, lane, addr)).await;
        match outcome {
            // The number may have advanced during the handshake, so it is compared again.
            Ok(Ok((_, greeting))) if self.sequence.check(greeting.remembered) => {
                (self.on_exclusion)(Exclusion::Reverted { at: addr.to_owned() });
                Err("this node's Raft store was restored from an older copy".to_owned())
            }
            Ok(Ok((frames, greeting))) => {
                (self.introduce)(Peer {
                    id: greeting.id,
                    name: greeting.name,
                    addr: addr.to_owned(),
                });
                Ok(frames)
            }
            Ok(Err(refusal)) => {
                if let Some(exclusion) = Exclusion::proved_by(&refusal, addr) {
                    (self.on_exclusion)(exclusion);
                }
                if refusal.is_routine() {
                    tracing::debug!(peer = addr, "peer handshake failed: {refusal}");
                } else if let Some(suppressed) = self.throttle.admit(&format!("{addr} {refusal}")) {
                    tracing::warn!(peer = addr, suppressed, "peer handshake failed: {refusal}");
                }
                Err(format!("{addr}: {refusal}"))
            }
            Err(_) => Err(format!(
                "{addr} did not complete the handshake within {HANDSHAKE:?}"
            )),
        }
    }
}

/// Connects with another socket after each [`CONNECT_AGAIN`], and returns the first result. The caller sets the deadline.
async fn connect_repeatedly(addr: &str) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    loop {
        let addr = addr.to_owned();
        attempts.spawn(async move { matriarch_resolver::connect_to(&addr).await });
        if let Ok(Some(result)) = timeout(CONNECT_AGAIN, attempts.join_next()).await {
            return result?;
        }
    }
}

/// The connections to one peer on one lane.
pub(crate) struct Pool {
    dialer: Arc<Dialer>,
    addr: String,
    to: u64,
    lane: Lane,
    state: Mutex<State>,
    freed: Notify,
}

#[derive(Default)]
struct State {
    idle: Vec<Frames>,
    dialing: usize,
    /// Copies of repeated requests that are on their way.
    copies: usize,
    failures: u32,
    not_before: Option<Instant>,
    last_error: String,
    connected_at: Option<Instant>,
}

impl Pool {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request and returns the response. Dropping the future closes the connection.
    pub(crate) async fn call(
        self: &Arc<Self>,
        request: &Request,
        deadline: Duration,
    ) -> Result<Response, CallError> {
        if self.dialer.sequence.is_reverted() {
            return Err(CallError::NotSent(
                "this node's Raft store was restored from an older copy".to_owned(),
            ));
        }
        let bytes = self.sealed(request)?;
        #[cfg(test)]
        if let Some(wire) = self.dialer.wire.get() {
            let me = self.dialer.identity_for(self.to);
            let hello = auth::hello(&self.dialer.credentials, me, self.to, self.lane, [0; 32]);
            return wire.carry(&self.addr, hello, bytes, deadline).await;
        }
        let until = Instant::now() + deadline;
        let mut frames = self.connected(until).await?;
        if self.lane == Lane::Report {
            self.keep_spares();
        }
        // Connecting takes four round trips. Without time for a fifth, every attempt would close the connection that it has opened.
        if Instant::now() + deadline / 4 > until {
            self.put_back(frames);
            return Err(CallError::NotSent(format!(
                "the connection to {} was established too late",
                self.addr
            )));
        }
        let lost = |why: String| CallError::Lost(format!("{}: {why}", self.addr));
        let Ok(answer) = timeout_at(until, frames.exchange(&bytes)).await else {
            return Err(lost(format!("no response within {deadline:?}")));
        };
        let answer = answer.map_err(|e| lost(e.to_string()))?;
        let response = open(&answer).map_err(|e| lost(e.to_string()))?;
        self.put_back(frames);
        if let Response::Removed(why) = &response {
            (self.dialer.on_exclusion)(Exclusion::Removed(why.clone()));
        }
        Ok(response)
    }

    /// Like [`Pool::call`], but sends another copy on another connection after each `interval`, with at most `most` on their way, and
    /// returns the first response. So a lost packet costs one interval, and not a TCP retransmission. The other copies complete in the
    /// background, which keeps their connections.
    pub(crate) async fn call_repeatedly(
        self: &Arc<Self>,
        request: &Request,
        deadline: Duration,
        (interval, most): (Duration, usize),
    ) -> Result<Response, CallError> {
        let (results, mut arrived) = mpsc::unbounded_channel();
        let until = Instant::now() + deadline;
        let mut awaited = 0;
        while Instant::now() < until {
            if self.state().copies < most.min(IDLE) {
                self.state().copies += 1;
                awaited += 1;
                let pool = self.clone();
                let request = request.clone();
                let results = results.clone();
                tokio::spawn(async move {
                    let result = pool.call(&request, deadline).await;
                    pool.state().copies -= 1;
                    // Another copy may have been faster.
                    let _ = results.send(result);
                });
            }
            tokio::select! {
                biased;
                Some(result) = arrived.recv() => {
                    awaited -= 1;
                    if result.is_ok() || awaited == 0 {
                        return result;
                    }
                    // A refused connection fails at once.
                    sleep(BACKOFF.min).await;
                }
                () = sleep(interval) => {}
            }
        }
        Err(CallError::Lost(format!(
            "{}: no response within {deadline:?}",
            self.addr
        )))
    }

    /// Like [`Pool::call`], with the time that it took once there was a connection.
    pub(crate) async fn timed_call(
        self: &Arc<Self>,
        request: &Request,
        deadline: Duration,
    ) -> Result<(Response, Duration), CallError> {
        self.put_back(self.connected(Instant::now() + deadline).await?);
        let began = Instant::now();
        Ok((self.call(request, deadline).await?, began.elapsed()))
    }

    fn sealed(&self, request: &Request) -> Result<Vec<u8>, CallError> {
        let bytes = seal(request).map_err(|e| CallError::NotSent(e.to_string()))?;
        if bytes.len() > self.lane.frame_limit() {
            Err(CallError::NotSent(format!(
                "a request of {} bytes exceeds the frame size limit",
                bytes.len()
            )))
        } else {
            Ok(bytes)
        }
    }

    async fn connected(self: &Arc<Self>, until: Instant) -> Result<Frames, CallError> {
        match timeout_at(until, self.checkout()).await {
            Ok(frames) => frames.map_err(CallError::NotSent),
            Err(_) => Err(CallError::NotSent(format!(
                "the connection to {} is not established yet",
                self.addr
            ))),
        }
    }

    /// Returns whether the peer's port refuses connections. Connects if there is no idle connection.
    pub(crate) async fn is_refused(self: &Arc<Self>) -> bool {
        match self.checkout().await {
            Ok(frames) => {
                self.put_back(frames);
                false
            }
            Err(_) => self.dialer.refusing.latest().contains(&self.to),
        }
    }

    /// Returns whether the peer has not closed all idle connections.
    pub(crate) fn is_open(&self) -> bool {
        self.state().idle.iter().any(Frames::is_reusable)
    }

    /// Opens a connection in the background, unless a recent one is open.
    pub(crate) fn keep_open(self: &Arc<Self>) {
        #[cfg(test)]
        if self.dialer.wire.get().is_some() {
            return;
        }
        let is_open = self.is_open();
        let mut state = self.state();
        let is_recent = state.connected_at.is_some_and(|at| at.elapsed() < RENEW);
        if state.dialing == 0 && !(is_open && is_recent) {
            state.dialing += 1;
            tokio::spawn(self.clone().dial());
        }
    }

    async fn checkout(self: &Arc<Self>) -> Result<Frames, String> {
        loop {
            let freed = self.freed.notified();
            {
                let mut state = self.state();
                while let Some(frames) = state.idle.pop() {
                    if frames.is_reusable() && self.dialer.credentials.is_current(frames.edition) {
                        return Ok(frames);
                    }
                }
                if state.not_before.is_some_and(|at| Instant::now() < at) {
                    return Err(state.last_error.clone());
                }
                if state.dialing < DIALS {
                    state.dialing += 1;
                    tokio::spawn(self.clone().dial());
                }
            }
            freed.await;
        }
    }

    /// Opens another connection if few are idle. One is lost with every late response, and opening it would then need four more round
    /// trips on a link that loses packets.
    fn keep_spares(self: &Arc<Self>) {
        let mut state = self.state();
        if state.idle.len() < SPARES
            && state.dialing == 0
            && state.not_before.is_none_or(|at| Instant::now() >= at)
        {
            state.dialing += 1;
            tokio::spawn(self.clone().dial());
        }
    }

    /// Opens a connection. Runs as a separate task, so that a caller with a short deadline does not cancel it.
    async fn dial(self: Arc<Self>) {
        let began = Instant::now();
        let dialed = self.dialer.dial(&self.addr, self.to, self.lane).await;
        match dialed {
            Ok(frames) => {
                {
                    let mut state = self.state();
                    state.dialing -= 1;
                    state.failures = 0;
                    state.not_before = None;
                    state.connected_at = Some(began);
                }
                self.put_back(frames);
            }
            Err(why) => {
                let mut state = self.state();
                state.dialing -= 1;
                state.failures = state.failures.saturating_add(1);
                let pause = BACKOFF.delay(state.failures);
                state.not_before = Some((began + pause).max(Instant::now() + BACKOFF.min));
                state.last_error = why;
                drop(state);
                self.freed.notify_waiters();
            }
        }
    }

    fn put_back(&self, frames: Frames) {
        let mut state = self.state();
        // The peer closes those that were idle for long.
        state.idle.retain(Frames::is_reusable);
        if state.idle.len() < IDLE {
            state.idle.push(frames);
        }
        drop(state);
        self.freed.notify_one();
    }

    fn reset_backoff(&self) {
        self.dialer.note_refusal(self.to, false);
        let mut state = self.state();
        state.failures = 0;
        state.not_before = None;
    }
}

/// The connection pools of a node.
pub(crate) struct Pools {
    dialer: Arc<Dialer>,
    round_trips: RoundTrips,
    pools: Mutex<HashMap<(String, u64, Lane), Arc<Pool>>>,
}

impl Pools {
    pub(crate) fn new(dialer: Dialer) -> Pools {
        Pools {
            dialer: Arc::new(dialer),
            round_trips: RoundTrips::default(),
            pools: Mutex::default(),
        }
    }

    /// Sends all further messages over a simulated network.
    #[cfg(test)]
    pub(crate) fn use_network(&self, wire: crate::model::net::Wire) {
        assert!(self.dialer.wire.set(wire).is_ok());
    }

    fn pools(&self) -> MutexGuard<'_, HashMap<(String, u64, Lane), Arc<Pool>>> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Members whose peer port refused the last connection.
    pub(crate) fn refusing(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.dialer.refusing.subscribe()
    }

    pub(crate) fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    /// Returns the pool of a peer and lane. Opens no connection.
    pub(crate) fn pool(&self, addr: &str, to: u64, lane: Lane) -> Arc<Pool> {
        let make = || Pool {
            dialer: self.dialer.clone(),
            addr: addr.to_owned(),
            to,
            lane,
            state: Mutex::default(),
            freed: Notify::new(),
        };
        self.pools()
            .entry((addr.to_owned(), to, lane))
            .or_insert_with(|| Arc::new(make()))
            .clone()
    }

    /// Ends the backoff of a peer that has connected to this node, because it is reachable.
    pub(crate) fn reset_backoff(&self, addr: &str) {
        for (_, pool) in self.pools().iter().filter(|((a, _, _), _)| a == addr) {
            pool.reset_backoff();
        }
    }

    /// Removes the pools of ids for which `keep` is false.
    pub(crate) fn keep_only(&self, keep: impl Fn(&str, u64) -> bool) {
        self.pools().retain(|(addr, id, _), _| keep(addr, *id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::message::AppendAnswer;
    use tokio::net::{TcpListener, TcpStream};

    /// A new connection for each heartbeat would cost a follower whose disk is slow 20 handshakes a second.
    #[tokio::test]
    async fn a_connection_whose_answer_is_late_is_used_again() {
        let dialer = Dialer {
            credentials: auth::tests::credentials(&["x"], "a", None),
            identity: Arc::default(),
            sequence: Arc::default(),
            connect: Duration::from_secs(1),
            introduce: Arc::new(|_| {}),
            on_exclusion: Arc::new(|_| {}),
            throttle: Throttle::default(),
            refusing: watch::Sender::default(),
            wire: std::sync::OnceLock::new(),
        };
        let pool = Pools::new(dialer).pool("127.0.0.1:1", 0, Lane::Heartbeat);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (called, accepted) = tokio::join!(
            TcpStream::connect(listener.local_addr().unwrap()),
            listener.accept()
        );
        let mut peer = Frames::new(accepted.unwrap().0, 1 << 20, 0);
        pool.put_back(Frames::new(called.unwrap(), 1 << 20, 0));
        let request = Request::Message(Vec::new());
        // openraft gives up before the copies do.
        let heartbeat =
            pool.call_repeatedly(&request, Duration::from_secs(10), (Duration::from_millis(10), 3));
        assert!(timeout(Duration::from_millis(50), heartbeat).await.is_err());
        let response = seal(&Response::Append(AppendAnswer::Success)).unwrap();
        let mut answer = async || {
            peer.read().await.unwrap();
            peer.write(&response).await.unwrap();
        };
        answer().await;
        while pool.state().idle.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // No process listens at the pool's address, so only the old connection can carry this answer.
        let (answered, ()) = tokio::join!(pool.call(&request, Duration::from_secs(10)), answer());
        assert_eq!(answered, Ok(Response::Append(AppendAnswer::Success)));
    }
}
