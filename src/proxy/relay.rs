//! Relays the bytes of one session in both directions, in one task.
//!
//! Bytes are read into a buffer shared by all sessions of a thread, inspected there and written directly to the other side. Only
//! what the other side does not accept at once is kept in the session, and until that is written nothing more is read from its
//! source. A slow reader thus slows down its own server, and costs at most one buffer.
//!
//! Apart from pooling, a session is suspended in two cases.
//! A completion that may not be on any standby is held back until one has it. An idle
//! session whose primary stops or fails is moved to the next one; until then its client's requests are held back. If the
//! session cannot be moved, the client gets one error: its request may have been committed (40003), or certainly was not (57P01).
//!
//! A read that does not fill the buffer has emptied the socket, so a query costs two waits, two reads and two writes.

use super::authentication::Identity;
use super::error_response;
use super::logins::Login;
use super::moving::{self, MoveCause, MoveError, MoveOutcome, Moved, MovingSession, OldConnection};
use super::pool::{PoolStep, PooledSession};
use super::server::ServerConnection;
use super::session::{
    Fixed, Forward, Insertion, SessionState, SessionTracker, first_message, with_insertions,
};
use super::session_end::End;
use super::state::{Counters, ProxyState, Registration};
use super::stream::Stream;
use super::superuser;
use crate::config::MoveSessions;
use matriarch_raft::Latest;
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

/// SQLSTATEs of a server that shuts down or terminates the session, and of a pooler that has lost its server.
const SERVER_CLOSED: [&[u8]; 3] = [b"57P01", b"57P02", b"08P01"];

thread_local! {
    pub(super) static SHARED: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER].into_boxed_slice());
}

/// What a suspended session waits for.
pub(crate) enum Suspension {
    /// Whether the commit is replicated; these bytes are held back until then.
    Proof(Pin<Box<dyn Future<Output = bool> + Send>>, Vec<u8>),
    /// A move to another server. The bytes are the old server's final error; the sender tells the move of a request.
    Move(Moving, Vec<u8>, watch::Sender<bool>),
    /// The state of a pooled session is being read back, or it waits for a connection.
    Pool(Pin<Box<dyn Future<Output = PoolStep> + Send>>),
}

type Moving = Pin<Box<dyn Future<Output = Result<MoveOutcome, MoveError>> + Send>>;

/// The connection to the client, which stays the same when the session moves to another server.
pub(crate) struct ClientConnection {
    pub(crate) stream: Stream,
    /// What the session needs to log in at another server.
    pub(crate) identity: Option<Arc<Identity>>,
    /// The log-in slot, until the log-in is complete.
    pub(crate) login: Option<Login>,
    /// Set once the client has closed its sending side but still reads; `true` when the server has been told.
    pub(crate) finished: Option<bool>,
}

/// A session that is connected to a server.
pub(crate) struct Relay {
    pub(crate) client: ClientConnection,
    pub(crate) server: ServerConnection,
    /// `None` if client and server encrypt the session between themselves.
    pub(crate) tracker: Option<Box<SessionTracker>>,
    pub(crate) to_client: Vec<u8>,
    pub(crate) to_server: Vec<u8>,
    /// Bytes of the client that wait for a connection or for a prepared statement. The tracker has not seen them.
    pub(crate) inbox: Vec<u8>,
    /// `None` unless `proxy.pool_mode` was `transaction` when the client connected.
    pub(crate) pooled: Option<Box<PooledSession>>,
    pub(crate) proxy: Arc<ProxyState>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) registration: Registration,
    /// Until it ends, the client has received whole messages only, although the server may have sent more.
    pub(crate) suspension: Option<Suspension>,
    /// The server has told the client that the session is over.
    pub(crate) dismissed: bool,
    /// Nothing of `to_client` has been sent yet, so the client is still at a message boundary.
    pub(crate) withheld: bool,
    /// Why moving the session failed, if it was tried.
    pub(crate) move_error: Option<MoveError>,
    /// Why the session cannot be moved, if its examination has shown that since the gate was shut.
    pub(crate) fixed: Option<Fixed>,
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
        if let Some(login) = &mut relay.client.login
            && login.poll_evicted(context).is_ready()
        {
            return Poll::Ready(End::Closed);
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
                (Poll::Pending, Poll::Pending) => {
                    let is_moving = matches!(relay.suspension, Some(Suspension::Move(..)));
                    let is_drained = is_moving || relay.is_detached() || relay.server.epoch.is_none();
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
    pub(crate) fn begin(&mut self, mut answer: Vec<u8>, mut inbox: Vec<u8>) -> Result<(), End> {
        self.counters.bytes_out.add(answer.len());
        self.counters.bytes_in.add(inbox.len());
        if self.awaits_admission() {
            self.inbox = std::mem::take(&mut inbox);
        }
        let insertions = self.track_client(&inbox)?;
        let forward = self.track_server(&mut answer).ok_or(End::ProtocolViolation)?;
        answer.truncate(forward.length);
        self.withheld = !answer.is_empty();
        (self.to_client, self.to_server) = (answer, with_insertions(&inbox, &insertions));
        Ok(())
    }

    /// Passes the client's bytes to the tracker.
    fn track_client(&mut self, bytes: &[u8]) -> Result<Vec<Insertion>, End> {
        match &mut self.tracker {
            Some(tracker) => tracker.frontend(bytes).map_err(|_| End::ProtocolViolation),
            None => Ok(Vec::new()),
        }
    }

    /// Reacts to a change of routes, lease or shutdown state.
    fn check_signal(&mut self) -> Option<End> {
        let was_cancelled = self.registration.signal.was_cancelled();
        let is_between = self.is_detached() || matches!(self.suspension, Some(Suspension::Pool(_)));
        if was_cancelled
            && is_between
            && let Err(end) = self.cancel_waiting()
        {
            return Some(end);
        }
        if self.is_detached() {
            let ends = |at_once: &bool| *at_once || self.inbox.is_empty();
            return self.proxy.stopping.latest().filter(ends).map(|_| End::Stopping);
        }
        if was_cancelled && let Some(tracker) = &mut self.tracker {
            tracker.cancel_sent();
        }
        if self.has_terminated() && self.server.is_deposed(&self.proxy) {
            return Some(End::Closed);
        }
        let stopping = self.proxy.stopping.latest();
        match self.suspension {
            Some(Suspension::Move(..)) => return stopping.map(|_| End::Stopping),
            Some(Suspension::Proof(..)) => {
                return (self.server.is_deposed(&self.proxy) || stopping == Some(true))
                    .then_some(End::InDoubt);
            }
            Some(Suspension::Pool(_)) if self.server.is_deposed(&self.proxy) => self.suspension = None,
            Some(Suspension::Pool(_)) | None => {}
        }
        if self.server.is_deposed(&self.proxy) {
            return (!self.start_move(MoveCause::Deposed, &[])).then_some(End::Deposed);
        }
        if self.has_pending_request() {
            // No answer would be forwarded, and the client's keepalives reach only this proxy.
            if self.server.epoch.is_some() && self.proxy.routes.latest().is_isolated {
                return Some(End::Deposed);
            }
            if self.server.stream.unanswered_packets() >= LOST_PACKETS {
                return Some(self.end_of_server());
            }
        }
        if self.pooled.is_none()
            && self.server.epoch.is_some()
            && let Some(tracker) = self.tracker.as_ref().filter(|tracker| tracker.is_ready())
        {
            superuser::prepare_switchover(&self.proxy, tracker.startup());
        }
        let idle = self.tracker.as_ref().is_some_and(|tracker| tracker.is_idle());
        match stopping {
            Some(true) => Some(End::Stopping),
            Some(false) if idle && self.to_client.is_empty() => Some(End::Stopping),
            _ => None,
        }
    }

    /// Whether the client has sent Terminate or closed its sending side.
    pub(super) fn has_terminated(&self) -> bool {
        self.client.finished.is_some()
            || self
                .tracker
                .as_ref()
                .is_some_and(|tracker| tracker.has_terminated())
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
                if let Some(tracker) = &mut self.tracker {
                    tracker.commit_confirmed();
                }
            }
            Some(Suspension::Pool(step)) => {
                let step = ready!(step.as_mut().poll(context));
                self.complete_pool_step(step)?;
            }
            Some(Suspension::Move(moving, words, _)) => {
                match std::task::ready!(moving.as_mut().poll(context)) {
                    Ok(MoveOutcome::Moved(moved)) => self.switch_server(*moved),
                    Ok(MoveOutcome::Stay(stayed)) => {
                        (self.server.stream, self.fixed) = (stayed.stream, stayed.fixed);
                        let mut passed = stayed.passed;
                        if self.track_server(&mut passed).is_none() {
                            return Poll::Ready(Err(End::ProtocolViolation));
                        }
                        self.to_client = passed;
                    }
                    Err(move_error) => {
                        self.move_error = Some(move_error);
                        let is_terminated = move_error == MoveError::Terminated && !words.is_empty();
                        let end = if is_terminated {
                            End::Terminated
                        } else {
                            End::Deposed
                        };
                        return Poll::Ready(Err(end));
                    }
                }
            }
        }
        self.suspension = None;
        // Changes since the suspension began are not signalled again.
        match self.check_signal() {
            Some(end) => Poll::Ready(Err(end)),
            None if self.suspension.is_some() => self.poll_suspension(context),
            None => Poll::Ready(Ok(())),
        }
    }

    /// The session's state, if it may be moved although its server cannot be asked.
    pub(super) fn movable(&self, tracker: &SessionTracker) -> Result<SessionState, Fixed> {
        match (self.fixed, self.proxy.options.latest().move_sessions) {
            (Some(why), _) => Err(why),
            (None, MoveSessions::Always) => tracker.movable(),
            (None, MoveSessions::Switchover) => tracker.movable().and(Err(Fixed::Disabled)),
            (None, MoveSessions::Never) => Err(Fixed::Disabled),
        }
    }

    /// Whether the session goes on, and no bytes are on their way through the proxy.
    pub(super) fn is_quiet(&self) -> bool {
        self.to_client.is_empty()
            && self.to_server.is_empty()
            && self.client.stream.is_flushed()
            && !self.dismissed
            && !self.has_terminated()
    }

    /// Starts moving the session to another server, if that is possible. `words` is the old server's final error.
    fn start_move(&mut self, cause: MoveCause, words: &[u8]) -> bool {
        let (Some(epoch), Some(tracker), Some(identity)) =
            (self.server.epoch, &self.tracker, &self.client.identity)
        else {
            return false;
        };
        if self.suspension.is_some() || !self.is_quiet() {
            return false;
        }
        if self.pooled.is_some() {
            return self.detach_unverified();
        }
        let may_examine =
            cause == MoveCause::GateShut && self.proxy.options.latest().move_sessions != MoveSessions::Never;
        let (state, unless_examined) = match self.movable(tracker) {
            Ok(state) => (state, None),
            Err(why) if may_examine => match tracker.movable_if_examined() {
                Ok(state) => (state, Some(why)),
                Err(_) => return false,
            },
            Err(_) => return false,
        };
        let session = MovingSession {
            state,
            identity: identity.clone(),
            is_encrypted: self.client.stream.is_encrypted(),
        };
        let stream = &mut self.server.stream;
        let (has_request, demand) = watch::channel(!self.inbox.is_empty());
        let old = OldConnection {
            cause,
            epoch,
            endpoint: self.server.endpoint.clone(),
            stream: (cause == MoveCause::GateShut).then(|| std::mem::replace(stream, Stream::Lent)),
            unless_examined,
            demand,
            passed: Vec::new(),
        };
        let moving = moving::move_session(self.proxy.clone(), session, old);
        self.suspension = Some(Suspension::Move(Box::pin(moving), words.to_vec(), has_request));
        true
    }

    fn switch_server(&mut self, moved: Moved) {
        self.server = moved.server;
        self.counters.moved.add(1);
        if let Some(tracker) = &mut self.tracker {
            self.to_client.extend(tracker.landed(moved.state));
        }
        self.note_keys();
    }

    /// Directs the client's cancel requests to the current backend.
    pub(super) fn note_keys(&mut self) {
        if let Some(keys) = self.tracker.as_ref().and_then(|tracker| tracker.keys()) {
            self.registration.note_keys(&self.server.endpoint, keys);
        }
    }

    /// While the primary's gate is shut, holds new requests back for the next primary, if the session can be moved.
    fn wait_if_gate_shut(&mut self) -> bool {
        let epoch = self.server.epoch;
        let shut = epoch.is_some_and(|epoch| !self.proxy.is_open(epoch));
        self.fixed = self.fixed.filter(|_| shut);
        shut && self.fixed.is_none() && self.start_move(MoveCause::GateShut, &[])
    }

    /// Forwards from client to server, with one read at most.
    fn forward_to_server(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if !self.to_server.is_empty() || !self.server.stream.is_flushed() {
            let flushed = flush(&mut self.server.stream, &mut self.to_server, context);
            return flushed.map_err(|_| self.end_of_server());
        }
        if self.pooled.is_some() && self.advance_pool(context)? {
            return Poll::Ready(Ok(()));
        }
        let is_suspended = matches!(self.suspension, Some(Suspension::Move(..) | Suspension::Pool(_)));
        if !is_suspended
            && self.awaits_admission()
            && let Some((b'p', body)) = first_message(&self.inbox)
        {
            let answer: Vec<u8> = self.inbox.drain(..5 + body.len()).collect();
            self.client
                .login
                .iter()
                .for_each(|login| login.set_waiting_for_client(false));
            self.to_server = answer;
            return Poll::Ready(Ok(()));
        }
        if is_suspended || self.is_detached() || self.awaits_admission() {
            return self.fill_inbox(context);
        }
        if let Some(told) = &mut self.client.finished {
            if !*told {
                // If the shutdown fails the server is gone; what it has sent is still read to the end.
                let _ = ready!(Pin::new(&mut self.server.stream).poll_shutdown(context));
                *told = true;
            }
            return Poll::Pending;
        }
        if self.pooled.is_none() && self.wait_if_gate_shut() {
            return Poll::Ready(Ok(()));
        }
        if let Some(tracker) = self.tracker.as_mut().filter(|_| !self.inbox.is_empty()) {
            if self.suspension.is_some() {
                return Poll::Pending;
            }
            self.pooled.iter_mut().for_each(|pooled| pooled.note_request());
            tracker
                .forward(&mut self.inbox, &mut self.to_server, &mut self.to_client)
                .map_err(|_| End::ProtocolViolation)?;
            return if self.to_server.is_empty() {
                self.fill_inbox(context)
            } else {
                Poll::Ready(Ok(()))
            };
        }
        if self.holds_pipeline_back() {
            return Poll::Pending;
        }
        SHARED.with_borrow_mut(|shared| {
            let bytes = read(&mut self.client.stream, shared, context);
            let bytes = match bytes {
                Poll::Ready(Ok(bytes)) => bytes,
                Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Closed)),
                Poll::Pending => return Poll::Pending,
            };
            if matches!(bytes, [] | [b'X', 0, 0, 0, 4]) && self.release_at_end() {
                return Poll::Ready(Err(End::Closed));
            }
            if bytes.is_empty() {
                // The client may have closed only its sending side and still wait for an answer.
                if !self.awaits_answer() {
                    return Poll::Ready(Err(End::Closed));
                }
                self.client.finished = Some(false);
                return Poll::Ready(Ok(()));
            }
            self.counters.bytes_in.add(bytes.len());
            if let Some(pooled) = &mut self.pooled {
                pooled.note_request();
                if self
                    .tracker
                    .as_ref()
                    .is_some_and(|tracker| tracker.has_absent_statements())
                {
                    self.inbox.extend_from_slice(bytes);
                    return Poll::Ready(Ok(()));
                }
            }
            // An incomplete message is not an answer yet.
            if let Some(login) = &self.client.login
                && error_response::is_whole(bytes)
            {
                login.set_waiting_for_client(false);
            }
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

    /// Reads requests that cannot be forwarded yet. Those of a pooled client that disconnects meanwhile are not executed.
    fn fill_inbox(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if self.inbox.len() >= BUFFER {
            return Poll::Pending;
        }
        SHARED.with_borrow_mut(|shared| {
            let bytes = ready!(read(&mut self.client.stream, shared, context));
            // The end of the stream is read again after the move, or after the connection has been passed on.
            let is_deferred = match self.pooled {
                Some(_) => self.suspension.is_some() && !self.is_detached(),
                None => self.inbox.first().is_some_and(|kind| *kind != b'X'),
            };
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
                Poll::Ready(_) if self.start_move(MoveCause::Lost, &[]) => return Poll::Ready(Ok(())),
                Poll::Ready(_) => return Poll::Ready(Err(self.end_of_server())),
                Poll::Pending => return Poll::Pending,
            };
            self.counters.bytes_out.add(bytes.len());
            let whole = self
                .tracker
                .as_ref()
                .is_some_and(|tracker| tracker.is_at_boundary());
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
                self.proxy.commit_proofs.proof(epoch),
                kept.to_vec(),
            ));
            return now;
        }
        if let Some(tracker) = self.tracker.as_mut().filter(|_| forward.held) {
            // Readers do not wait for standbys.
            tracker.commit_confirmed();
        }
        self.dismissed |= forward.final_error;
        let leaves = forward.final_error
            && error_response::sqlstate(kept).is_some_and(|state| SERVER_CLOSED.contains(&state));
        if leaves && now.is_empty() {
            self.dismissed = false;
            if self.start_move(MoveCause::ServerClosed, kept) {
                return now;
            }
            self.dismissed = true;
        }
        bytes
    }

    /// Whether a client that has closed its sending side still expects an answer. Always true for sessions whose TLS passes
    /// through, which cannot be read.
    fn awaits_answer(&self) -> bool {
        let tracker = self.tracker.as_ref();
        tracker.is_none_or(|tracker| tracker.is_ready() && tracker.has_pending_request())
    }

    pub(super) fn track_server(&mut self, bytes: &mut [u8]) -> Option<Forward> {
        let Some(tracker) = &mut self.tracker else {
            return Some(Forward {
                length: bytes.len(),
                now: bytes.len(),
                held: false,
                final_error: false,
            });
        };
        let was_ready = tracker.is_ready();
        let forward = tracker.backend(bytes).ok()?;
        if let Some(pooled) = &self.pooled
            && tracker.take_definitions()
        {
            pooled.note_definition();
        }
        match &self.client.login {
            // The slot counts the connection until its pool does.
            Some(login) if tracker.is_ready() && self.pooled.is_some() => login.set_waiting_for_client(false),
            Some(_) if tracker.is_ready() => self.client.login = None,
            Some(login) if error_response::asks(bytes) => login.set_waiting_for_client(true),
            _ => {}
        }
        if !was_ready && tracker.is_ready() {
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
        if self.proxy.has_lease(epoch) || self.is_detached() {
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
