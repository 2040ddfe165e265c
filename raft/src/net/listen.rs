//! The peer port's listener: accepts and authenticates connections and processes their requests one by one.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::machine::Peer;
use crate::net::auth;
use crate::net::pool::HANDSHAKE;
use crate::node::Node;
use crate::serve::Session;
use crate::types::StoredMembership;
use crate::wire::envelope::{open, seal};
use crate::wire::message::Lane;

/// Maximum number of concurrent handshakes. A handshake takes milliseconds; above the limit the oldest is closed, so
/// that idle connections cannot lock out members.
const MAX_HANDSHAKES: usize = 128;
/// Handshakes use CPU time on the thread that renews the lease. Each address may start `PER_ADDRESS` handshakes per
/// second; more only while all addresses together have started at most `PER_SECOND`.
const PER_ADDRESS: usize = 50;
const PER_SECOND: usize = 300;
const SECOND: Duration = Duration::from_secs(1);
/// Maximum number of connections: enough for five lanes of a few members and many concurrent messages.
const CONNECTIONS: usize = 512;
/// Time after which an idle connection is closed; the caller opens another one when needed.
const IDLE: Duration = Duration::from_secs(60);
/// Time limit for reading the body of a frame after its header, and for writing a response.
const FRAME: Duration = Duration::from_secs(10);
/// Pause after `accept` failed, for example because of too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until the task is aborted, which closes all of them.
pub(crate) async fn listen(node: Arc<Node>, listener: TcpListener) {
    let handshakes = Handshakes::default();
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let (tcp, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                if let Some(suppressed) = node.throttle.admit("accept") {
                    tracing::warn!(suppressed, "could not accept a connection on the peer port: {e}");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let has_room = connections.len() < CONNECTIONS;
        let entered = has_room.then(|| handshakes.enter(from.ip(), Instant::now()));
        let Some((number, evicted)) = entered.flatten() else {
            if let Some(suppressed) = node.throttle.admit("too many") {
                tracing::warn!(%from, suppressed, "too many connections on the peer port; closing the new connection");
            }
            continue;
        };
        let node = node.clone();
        let handshakes = handshakes.clone();
        connections.spawn(async move {
            let outcome = tokio::select! {
                outcome = timeout(HANDSHAKE, handshake(&node, tcp)) => outcome,
                _ = evicted => return,
            };
            handshakes.leave(number);
            match outcome {
                Ok(Ok((mut session, mut frames))) => {
                    if serve(&node, &mut session, &mut frames).await {
                        drop(frames);
                        probe(&node, &session.peer).await;
                    }
                }
                Ok(Err(refusal)) if refusal.is_routine() => {
                    tracing::debug!(%from, "refused a connection to the peer port: {refusal}");
                }
                Ok(Err(refusal)) => log_refusal(&node, from.ip(), &refusal.to_string()),
                Err(_) => log_refusal(
                    &node,
                    from.ip(),
                    &format!("handshake timed out after {HANDSHAKE:?}"),
                ),
            }
        });
    }
}

/// The connections in their handshake, and the number of new ones per address in this second.
#[derive(Clone, Default)]
struct Handshakes(Arc<Mutex<HandshakeTable>>);

#[derive(Default)]
struct HandshakeTable {
    next: u64,
    /// By number, oldest first. Dropping the sender closes the connection.
    pending: BTreeMap<u64, (IpAddr, oneshot::Sender<()>)>,
    since: Option<Instant>,
    arrivals: HashMap<IpAddr, usize>,
}

impl Handshakes {
    /// Registers a handshake; `None` if the limits per second are exceeded. If the table is full, the oldest handshake
    /// of the address with the most is closed.
    fn enter(&self, from: IpAddr, now: Instant) -> Option<(u64, oneshot::Receiver<()>)> {
        let from = network(from);
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if table
            .since
            .is_none_or(|since| now.duration_since(since) >= SECOND)
        {
            table.since = Some(now);
            table.arrivals.clear();
        }
        let own = table.arrivals.entry(from).or_default();
        *own += 1;
        let is_much = *own > PER_ADDRESS;
        if is_much && table.arrivals.values().sum::<usize>() > PER_SECOND {
            return None;
        }
        if table.pending.len() >= MAX_HANDSHAKES {
            let mut of: HashMap<IpAddr, usize> = HashMap::new();
            table
                .pending
                .values()
                .for_each(|(from, _)| *of.entry(*from).or_default() += 1);
            let most = of
                .into_iter()
                .max_by_key(|(_, count)| *count)
                .map(|(from, _)| from);
            let oldest = table.pending.iter().find(|(_, (from, _))| Some(*from) == most);
            if let Some(number) = oldest.map(|(number, _)| *number) {
                table.pending.remove(&number);
            }
        }
        let (keep_open, evicted) = oneshot::channel();
        table.next += 1;
        let number = table.next;
        table.pending.insert(number, (from, keep_open));
        Some((number, evicted))
    }

    fn leave(&self, number: u64) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pending
            .remove(&number);
    }
}

/// Returns the address by which the attempts of one client are counted: for IPv6 its /64 network, because the client's
/// owner has all addresses in it.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX))),
        v4 => v4,
    }
}

fn log_refusal(node: &Node, from: IpAddr, why: &str) {
    // Throttled by address, not by reason: the reason may contain text of the caller, who could flood the log with new
    // ones.
    if let Some(suppressed) = node.throttle.admit(&format!("refused {from}")) {
        tracing::warn!(%from, suppressed, "refused a connection to the peer port: {why}");
    }
}

async fn handshake(node: &Arc<Node>, tcp: TcpStream) -> Result<(Session, auth::Frames), auth::Refusal> {
    tcp.set_nodelay(true)?;
    node.credentials.check_user(&tcp).await?;
    let (frames, hello) =
        auth::answer(&node.credentials, node.place.identity(), tcp, |h| node.accept(h)).await?;
    let peer = Peer {
        id: hello.id,
        name: hello.name,
        addr: hello.addr,
    };
    node.place.introduce(peer.clone());
    node.pools.reset_backoff(&peer.addr);
    Ok((Session::new(peer, hello.lane), frames))
}

/// After a member closed a connection, checks whether its port still accepts one; `Group::refusing` shows the result.
async fn probe(node: &Node, peer: &Peer) {
    let is_member = |membership: Arc<StoredMembership>| membership.get_node(&peer.id).is_some();
    if node.membership().is_some_and(is_member) {
        node.pools
            .pool(&peer.addr, peer.id, Lane::Message)
            .is_refused()
            .await;
    }
}

/// Processes the requests of a connection. Returns whether the peer closed it.
async fn serve(node: &Arc<Node>, session: &mut Session, frames: &mut auth::Frames) -> bool {
    loop {
        let head = timeout(IDLE, frames.head()).await;
        let Ok(Ok(Some(length))) = head else {
            return head.is_ok();
        };
        if !node.credentials.is_current(frames.edition) {
            return false;
        }
        let Ok(Ok(body)) = timeout(FRAME, frames.body(length)).await else {
            return true;
        };
        let request = match open(&body) {
            Ok(request) => request,
            Err(e) => {
                if let Some(suppressed) = node.throttle.admit(&format!("request {}", session.peer.addr)) {
                    tracing::warn!(
                        peer = session.peer.addr,
                        suppressed,
                        "could not decode a peer request: {e}"
                    );
                }
                return false;
            }
        };
        let response = session.serve(node, request).await;
        let Ok(bytes) = seal(&response) else {
            return false;
        };
        if !matches!(timeout(FRAME, frames.write(&bytes)).await, Ok(Ok(()))) {
            return true;
        }
    }
}
