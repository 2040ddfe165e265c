//! Relays the bytes of one session in both directions, in one task.
//!
//! Bytes are read into a buffer shared by all sessions of a thread, inspected there and written directly to the other side. Only
//! what the other side does not accept at once is kept in the session, and until that is written nothing more is read from its
//! source. A slow reader thus slows down its own server, and costs at most one buffer.
//!
//! A session is suspended in two cases. A completion that may not be on any standby is held back until one has it. While the gate of
//! its primary is shut, the requests of an idle session are held back, and in a planned change it is moved to the next primary. If the
//! session cannot be moved, the client gets one error: its request may have been committed (40003), or certainly was not (57P01).
//!
//! A read that does not fill the buffer has emptied the socket, so a query costs two waits, two reads and two writes.

use super::authentication::Identity;
use super::departure::Departure;
use super::moving::{self, MoveError, MoveOutcome, Moved, MovingSession, OldConnection};
use super::server::ServerConnection;
use super::session::{Fixed, Forward, Insertion, SessionTracker, with_insertions};
use super::session_end::End;
use super::state::{Counters, ProxyState, Registration};
use super::stream::Stream;
use super::superuser;
use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use matriarch_core::config::MoveSessions;
use matriarch_watch::Latest;
use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// The size of one read, in bytes; also the most that a session keeps per direction.
const BUFFER: usize = 32 << 10;

/// The size of one read while a connection begins, in bytes.
const STARTUP_BUFFER: usize = 2 << 10;

/// After so many retransmissions, which take 13 s on a local network, a server counts as unreachable. The kernel would try for 15 minutes.
/// `TCP_USER_TIMEOUT` is not used, because it also ends a session whose server does not read while it waits for a lock.
const LOST_PACKETS: u8 = 6;
/// The same for a server that is [suspect](ServerConnection::is_suspect); they take 3 s.
const LOST_PACKETS_OF_SUSPECT: u8 = 4;

thread_local! {
    pub(super) static SHARED: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER].into_boxed_slice());
}

/// What a suspended session waits for.
pub(crate) enum Suspension {
    /// Whether the commit is replicated; these bytes are held back until then.
    Proof(Pin<Box<dyn Future<Output = bool> + Send>>, Vec<u8>),
    /// A move to another server. The sender notifies the move of a request.
    Move(Moving, watch::Sender<bool>),
}

type Moving = Pin<Box<dyn Future<Output = Result<MoveOutcome, MoveError>> + Send>>;

/// The connection to the client, which stays the same when the session moves to another server.
pub(crate) struct ClientConnection {
    pub(crate) stream: Stream,
    /// What the session needs to log in at another server.
    pub(crate) identity: Option<Arc<Identity>>,
    /// Set once the client has closed its sending side but still reads; `true` when the server has been notified.
    pub(crate) finished: Option<bool>,
}

/// A session that is connected to a server.
pub(crate) struct Relay {
    pub(crate) client: ClientConnection,
    pub(crate) server: ServerConnection,
    pub(crate) tracker: Box<SessionTracker>,
    pub(crate) to_client: Vec<u8>,
    pub(crate) to_server: Vec<u8>,
    /// Bytes of the client that wait for the end of a move. The tracker has not seen them.
    pub(crate) inbox: Vec<u8>,
    pub(crate) proxy: Arc<ProxyState>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) registration: Registration,
    /// Until it ends, the client has received whole messages only, although the server may have sent more.
    pub(crate) suspension: Option<Suspension>,
    /// Nothing of `to_client` has been sent yet, so the client is still at a message boundary.
    pub(crate) withheld: bool,
    /// Why moving the session failed, if it was tried.
    pub(crate) move_error: Option<MoveError>,
    /// Why the session cannot be moved, if its examination has shown that since the gate was shut.
    pub(crate) fixed: Option<Fixed>,
    /// When the login ended.
    pub(crate) began: Moment,
    pub(crate) departure: Departure,
    /// Its server was [suspect](ServerConnection::is_suspect) at the last change of routes.
    pub(crate) is_suspect: bool,
}

impl Future for Relay {
    type Output = End;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<End> {
        let relay = self.get_mut();
        if relay.registration.signal.was_notified(context.waker())
            && let Some(end) = relay.check_signal()
        {
            return Poll::Ready(end);
        }
        loop {
            if let Poll::Ready(Err(end)) = relay.poll_suspension(context) {
                return Poll::Ready(end);
            }
            // The server comes first: if it is gone, nothing more is read from the client.
            let down = relay.forward_to_client(context);
            if let Poll::Ready(Err(end)) = down {
                return Poll::Ready(end);
            }
            match (down, relay.forward_to_server(context)) {
                (_, Poll::Ready(Err(end))) => return Poll::Ready(end),
                (Poll::Pending, Poll::Pending)
                    if relay.departure.ends_when_idle() && relay.is_quiet() && relay.tracker.is_idle() =>
                {
                    return Poll::Ready(End::Stopping);
                }
                (Poll::Pending, Poll::Pending) => {
                    let is_drained = relay.is_drained();
                    let signal = &relay.registration.signal;
                    signal.is_drained.store(is_drained, Ordering::Release);
                    signal
                        .waiting
                        .store(relay.has_pending_request().into(), Ordering::Relaxed);
                    return Poll::Pending;
                }
                _ => {}
            }
        }
    }
}

impl Relay {
    /// Takes over what was read before: the server's first answer and the client's bytes since.
    pub(crate) fn begin(&mut self, mut answer: Vec<u8>, inbox: Vec<u8>) -> Result<(), End> {
        self.counters.bytes_out.add(answer.len());
        self.counters.bytes_in.add(inbox.len());
        let insertions = self.track_client(&inbox)?;
        let forward = self.track_server(&mut answer).ok_or(End::ProtocolViolation)?;
        answer.truncate(forward.length);
        self.withheld = !answer.is_empty();
        self.to_client = answer;
        self.to_server = with_insertions(&inbox, &insertions);
        Ok(())
    }

    /// Passes the client's bytes to the tracker.
    fn track_client(&mut self, bytes: &[u8]) -> Result<Vec<Insertion>, End> {
        self.note_delivery();
        if !bytes.is_empty() {
            self.departure.note_request();
        }
        self.tracker.frontend(bytes).map_err(|_| End::ProtocolViolation)
    }

    fn note_delivery(&mut self) {
        if self.to_client.is_empty() && self.client.stream.is_flushed() {
            self.tracker.answers_delivered();
        }
    }

    /// Whether a switchover need not wait for this session, other than for an examination that has begun.
    fn is_drained(&self) -> bool {
        self.server.epoch.is_none_or(|epoch| {
            matches!(self.suspension, Some(Suspension::Move(..)))
                || !self.proxy.is_open(epoch) && self.movable().is_err_and(|why| why != Fixed::Busy)
        })
    }

    /// Reacts to a change of routes, lease or shutdown state.
    fn check_signal(&mut self) -> Option<End> {
        if self.registration.signal.was_cancelled() {
            self.tracker.cancel_sent();
        }
        if self.has_terminated() && self.server.is_deposed(&self.proxy) {
            return Some(End::Closed);
        }
        if self.registration.signal.has_lost_address() && self.depends_on_virtual_ip() {
            return Some(End::Stopping);
        }
        let leaving = self.proxy.options.latest().leaving;
        let is_leaving = leaving.is_some() && leaving == self.client.stream.local_address();
        if self.departure.update(is_leaving, self.began, clock::now()) {
            return Some(End::Stopping);
        }
        let stopping = self.proxy.stopping.latest();
        match self.suspension {
            Some(Suspension::Move(..)) => return stopping.map(|_| End::Stopping),
            Some(Suspension::Proof(..)) => {
                return (self.server.is_deposed(&self.proxy) || stopping == Some(true))
                    .then_some(End::InDoubt);
            }
            None => {}
        }
        if self.server.is_deposed(&self.proxy) {
            return Some(End::Deposed);
        }
        if self.server.is_promoted(&self.proxy) {
            return Some(End::Promoted);
        }
        if self.server.is_suspect(&self.proxy) != self.is_suspect {
            self.is_suspect = !self.is_suspect;
            self.server.stream.set_keepalives(self.is_suspect);
        }
        if self.has_pending_request() {
            // No answer would be forwarded, and the client's keepalives reach only this proxy.
            if self.server.epoch.is_some() && self.proxy.routes.latest().is_isolated {
                return Some(End::Deposed);
            }
            let limit = if self.is_suspect {
                LOST_PACKETS_OF_SUSPECT
            } else {
                LOST_PACKETS
            };
            if self.server.stream.unanswered_packets() >= limit {
                return Some(self.end_of_server());
            }
        }
        if let Some(identity) = self.client.identity.as_ref()
            && self.server.epoch.is_some()
            && self.tracker.is_ready()
        {
            superuser::prepare_switchover(&self.proxy, &identity.startup.database);
        }
        let idle = self.tracker.is_idle();
        match stopping {
            Some(true) => Some(End::Stopping),
            Some(false) if idle && self.to_client.is_empty() => Some(End::Stopping),
            _ => None,
        }
    }

    /// Whether the client came through the virtual IP, or may be a local pooler that has a transaction open for such a client.
    fn depends_on_virtual_ip(&self) -> bool {
        let client = &self.client.stream;
        client.local_address() == self.proxy.options.latest().virtual_ip
            || client.is_local() && !self.tracker.is_idle()
    }

    /// Whether the client has all responses that have arrived.
    fn is_quiet(&self) -> bool {
        self.to_client.is_empty() && self.client.stream.is_flushed() && self.suspension.is_none()
    }

    /// Whether the client has sent Terminate or closed its sending side.
    pub(super) fn has_terminated(&self) -> bool {
        self.client.finished.is_some() || self.tracker.has_terminated()
    }

    /// Continues the session if what it waits for has happened.
    fn poll_suspension(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        match &mut self.suspension {
            None => return Poll::Pending,
            Some(Suspension::Proof(proof, kept)) => {
                if !std::task::ready!(proof.as_mut().poll(context)) {
                    return Poll::Ready(Err(End::InDoubt));
                }
                self.to_client.append(kept);
                self.tracker.commit_confirmed();
            }
            Some(Suspension::Move(moving, _)) => match std::task::ready!(moving.as_mut().poll(context)) {
                Ok(MoveOutcome::Moved(moved)) => self.switch_server(*moved),
                Ok(MoveOutcome::Stay(stayed)) => {
                    self.server.stream = stayed.stream;
                    self.fixed = stayed.fixed;
                    let mut passed = stayed.passed;
                    if self.track_server(&mut passed).is_none() {
                        return Poll::Ready(Err(End::ProtocolViolation));
                    }
                    self.withheld = !passed.is_empty();
                    self.to_client = passed;
                }
                Err(move_error) => {
                    self.move_error = Some(move_error);
                    return Poll::Ready(Err(End::Deposed));
                }
            },
        }
        self.suspension = None;
        // Changes since the suspension began are not signalled again.
        match self.check_signal() {
            Some(end) => Poll::Ready(Err(end)),
            None => Poll::Ready(Ok(())),
        }
    }

    /// What is known of the session's state, unless it cannot be moved.
    pub(super) fn movable(&self) -> Result<MovingSession, Fixed> {
        if self.proxy.options.latest().move_sessions == MoveSessions::Never {
            return Err(Fixed::Disabled);
        }
        Ok(MovingSession {
            identity: self.client.identity.clone().ok_or(Fixed::NotFollowed)?,
            state: self.fixed.map_or_else(|| self.tracker.movable(), Err)?,
        })
    }

    /// While the primary's gate is shut, holds new requests back for the next primary, if the session can be moved.
    fn wait_if_gate_shut(&mut self) -> bool {
        let Some(epoch) = self.server.epoch.filter(|epoch| !self.proxy.is_open(*epoch)) else {
            self.fixed = None;
            return false;
        };
        if !self.is_quiet() || self.has_terminated() {
            return false;
        }
        let Ok(session) = self.movable() else {
            return false;
        };
        let (has_request, demand) = watch::channel(!self.inbox.is_empty());
        let old = OldConnection {
            epoch,
            endpoint: self.server.endpoint.clone(),
            stream: std::mem::replace(&mut self.server.stream, Stream::Taken),
            passed: Vec::new(),
        };
        let moving = moving::move_session(self.proxy.clone(), session, old, demand);
        self.suspension = Some(Suspension::Move(Box::pin(moving), has_request));
        true
    }

    fn switch_server(&mut self, moved: Moved) {
        self.server = moved.server;
        self.counters.moved.add(1);
        self.to_client.extend(self.tracker.landed(moved.state));
        self.note_keys();
    }

    /// Directs the client's cancel requests to the current backend.
    fn note_keys(&mut self) {
        if let Some(keys) = self.tracker.keys() {
            self.registration
                .note_keys(&self.server.endpoint, self.server.stream.is_encrypted(), keys);
        }
    }

    /// Forwards from client to server, with one read at most.
    fn forward_to_server(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if !self.to_server.is_empty() || !self.server.stream.is_flushed() {
            let flushed = flush(&mut self.server.stream, &mut self.to_server, context);
            return flushed.map_err(|_| self.end_of_server());
        }
        if matches!(self.suspension, Some(Suspension::Move(..))) {
            return self.fill_inbox(context);
        }
        if let Some(is_forwarded) = &mut self.client.finished {
            if !*is_forwarded {
                // If the shutdown fails the server is gone; what it has sent is still read to the end.
                let _ = ready!(Pin::new(&mut self.server.stream).poll_shutdown(context));
                *is_forwarded = true;
            }
            return Poll::Pending;
        }
        if self.wait_if_gate_shut() {
            return Poll::Ready(Ok(()));
        }
        if !self.inbox.is_empty() {
            let inbox = std::mem::take(&mut self.inbox);
            self.to_server = with_insertions(&inbox, &self.track_client(&inbox)?);
            return Poll::Ready(Ok(()));
        }
        SHARED.with_borrow_mut(|shared| {
            let bytes = read(&mut self.client.stream, shared, context);
            let bytes = match bytes {
                Poll::Ready(Ok(bytes)) => bytes,
                Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Closed)),
                Poll::Pending => return Poll::Pending,
            };
            if bytes.is_empty() {
                // The client may have closed only its sending side and still wait for an answer.
                if !self.tracker.is_ready() || !self.tracker.has_pending_request() {
                    return Poll::Ready(Err(End::Closed));
                }
                self.client.finished = Some(false);
                return Poll::Ready(Ok(()));
            }
            self.counters.bytes_in.add(bytes.len());
            let insertions = match self.track_client(bytes) {
                Ok(insertions) => insertions,
                Err(end) => return Poll::Ready(Err(end)),
            };
            let passed = if insertions.is_empty() {
                write_or_keep(&mut self.server.stream, bytes, &mut self.to_server, context)
            } else {
                let bytes = with_insertions(bytes, &insertions);
                write_or_keep(&mut self.server.stream, &bytes, &mut self.to_server, context)
            };
            passed.map_err(|_| self.end_of_server())
        })
    }

    /// Reads requests that cannot be forwarded yet.
    fn fill_inbox(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if self.inbox.len() >= BUFFER {
            return Poll::Pending;
        }
        SHARED.with_borrow_mut(|shared| {
            let bytes = ready!(read(&mut self.client.stream, shared, context));
            // The end of the stream is read again after the move.
            let is_deferred = self.inbox.first().is_some_and(|kind| *kind != b'X');
            if is_deferred && bytes.as_ref().is_ok_and(|bytes| bytes.is_empty()) {
                return Poll::Pending;
            }
            let bytes = bytes.ok().filter(|bytes| !bytes.is_empty()).ok_or(End::Closed)?;
            self.counters.bytes_in.add(bytes.len());
            self.inbox.extend_from_slice(bytes);
            if let Some(Suspension::Move(.., has_request)) = &self.suspension {
                has_request.send_replace(true);
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Forwards from server to client, with one read at most. An answer is forwarded only if the server held a valid lease when
    /// it had arrived.
    fn forward_to_client(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if !self.client.stream.is_flushed() {
            return flush(&mut self.client.stream, &mut Vec::new(), context);
        }
        if !self.to_client.is_empty() {
            if !self.may_forward() {
                return Poll::Pending;
            }
            self.registration
                .signal
                .wants_lease
                .store(false, Ordering::Relaxed);
            self.withheld = false;
            return flush(&mut self.client.stream, &mut self.to_client, context);
        }
        if self.suspension.is_some() {
            return Poll::Pending;
        }
        SHARED.with_borrow_mut(|shared| {
            let bytes = match read(&mut self.server.stream, shared, context) {
                Poll::Ready(Ok(bytes)) if !bytes.is_empty() => bytes,
                Poll::Ready(_) => return Poll::Ready(Err(self.end_of_server())),
                Poll::Pending => return Poll::Pending,
            };
            self.counters.bytes_out.add(bytes.len());
            let whole = self.tracker.is_at_boundary();
            let Some(forward) = self.track_server(bytes) else {
                return Poll::Ready(Err(End::ProtocolViolation));
            };
            let bytes = bytes.get(..forward.length).unwrap_or_default();
            let bytes = self.hold_back(forward, bytes);
            if self.may_forward() {
                return write_or_keep(&mut self.client.stream, bytes, &mut self.to_client, context);
            }
            self.to_client.extend_from_slice(bytes);
            self.withheld = whole;
            // Poll the suspension at once, so that it can wake this task.
            if self.suspension.is_some() {
                return Poll::Ready(Ok(()));
            }
            Poll::Pending
        })
    }

    /// The part of an answer that may be forwarded now. Suspends the session if the rest has to wait.
    fn hold_back<'a>(&mut self, forward: Forward, bytes: &'a [u8]) -> &'a [u8] {
        let Some((now, kept)) = bytes.split_at_checked(forward.now) else {
            return bytes;
        };
        if forward.held
            && let Some(epoch) = self.server.epoch
        {
            self.suspension = Some(Suspension::Proof(
                self.proxy.commit_proofs.proof(&self.server.endpoint, epoch),
                kept.to_vec(),
            ));
            return now;
        }
        if forward.held {
            // Readers do not wait for standbys.
            self.tracker.commit_confirmed();
        }
        bytes
    }

    fn track_server(&mut self, bytes: &mut [u8]) -> Option<Forward> {
        self.note_delivery();
        let was_ready = self.tracker.is_ready();
        let forward = self.tracker.backend(bytes).ok()?;
        if !was_ready && self.tracker.is_ready() {
            self.note_keys();
        }
        Some(forward)
    }

    /// Whether bytes that have arrived may be forwarded: their primary must have been the only one. Readers have no such
    /// guarantee.
    fn may_forward(&self) -> bool {
        let Some(epoch) = self.server.epoch else {
            return true;
        };
        if self.proxy.has_lease(epoch) {
            return true;
        }
        // Register first, then check again: a lease that arrives in between is seen by one of the two.
        self.registration.signal.wants_lease.store(true, Ordering::SeqCst);
        self.proxy.has_lease(epoch)
    }
}

/// Reads once; empty at the end of the stream.
fn read<'a>(
    from: &mut Stream,
    shared: &'a mut [u8],
    context: &mut Context<'_>,
) -> Poll<io::Result<&'a mut [u8]>> {
    let mut buffer = ReadBuf::new(shared);
    ready!(Pin::new(from).poll_read(context, &mut buffer))?;
    let length = buffer.filled().len();
    Poll::Ready(Ok(shared.get_mut(..length).unwrap_or_default()))
}

/// Waits for more bytes of a new connection and appends them. The buffer is larger than needed, since a read that does not fill
/// it is known to be the last.
pub(super) async fn read_more(from: &mut Stream, inbox: &mut Vec<u8>) -> io::Result<()> {
    std::future::poll_fn(|context| {
        SHARED.with_borrow_mut(|shared| {
            let shared = shared.get_mut(..STARTUP_BUFFER).unwrap_or_default();
            let bytes = ready!(read(from, shared, context))?;
            if bytes.is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            inbox.extend_from_slice(bytes);
            Poll::Ready(Ok(()))
        })
    })
    .await
}

/// Writes what the other side accepts and keeps the rest.
fn write_or_keep(
    to: &mut Stream,
    bytes: &[u8],
    kept: &mut Vec<u8>,
    context: &mut Context<'_>,
) -> Poll<Result<(), End>> {
    if bytes.is_empty() {
        return Poll::Ready(Ok(()));
    }
    let written = match write(to, bytes, context) {
        Poll::Ready(Ok(written)) => written,
        Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Closed)),
        Poll::Pending => 0,
    };
    kept.extend_from_slice(bytes.get(written..).unwrap_or_default());
    Poll::Ready(Ok(()))
}

/// Writes what was kept, in `kept` or by the TLS layer.
fn flush(to: &mut Stream, kept: &mut Vec<u8>, context: &mut Context<'_>) -> Poll<Result<(), End>> {
    if !to.is_flushed() {
        return Pin::new(to).poll_flush(context).map_err(|_| End::Closed);
    }
    match write(to, kept, context) {
        Poll::Ready(Ok(written)) if written < kept.len() => drop(kept.drain(..written)),
        // Frees the memory too: most sessions never need it again.
        Poll::Ready(Ok(_)) => *kept = Vec::new(),
        Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Closed)),
        Poll::Pending => return Poll::Pending,
    }
    Poll::Ready(Ok(()))
}

fn write(to: &mut Stream, bytes: &[u8], context: &mut Context<'_>) -> Poll<io::Result<usize>> {
    Pin::new(to).poll_write(context, bytes)
}
