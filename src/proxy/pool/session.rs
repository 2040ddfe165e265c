//! The relay's part in pooling: when a session releases its connection, is pinned to it, or waits for another.

use super::handover::{
    Acquired, Acquisition, Finding, Inspection, Membership, Unserved, close, login_digest,
};
use super::scheduler::Scheduler;
use super::{Claim, Release, Slot, Vacated};
use crate::clock;
use crate::cluster::Moment;
use crate::proxy::error_response::Refusal;
use crate::proxy::messages::PoolOptions;
use crate::proxy::moving::MovingSession;
use crate::proxy::relay::{Relay, Suspension};
use crate::proxy::server::identity;
use crate::proxy::session::{
    Cancellation, Fixed, LoginError, SessionState, canceled_while_waiting, fatal_error,
};
use crate::proxy::session_end::{End, NotMovedReason};
use crate::proxy::stream::Stream;
use matriarch_raft::Latest;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

/// A pinned session that was active is examined again after a quarter of the time for which it has been pinned, at most this, ms.
const RECHECK_MS: u64 = 1_000;
/// How long a session beyond the limit of pinned connections may keep a connection that others need, ms.
const EXCESS_PIN_MS: u64 = 5_000;
/// A client whose last request followed the previous response within this time is given as long for its next one, ms.
const PROMPT_MS: u64 = 2;
/// How often it may keep others waiting in this way before it has to queue again.
const EXTRA_TURNS: u8 = 3;

/// The pooling state of one session.
pub(crate) struct PooledSession {
    pool: Arc<Membership>,
    /// The last ones, if pooling has been turned off since.
    options: PoolOptions,
    claim: Claim,
    attachment: Attachment,
    /// The scheduler takes the session for idle.
    is_offered: bool,
    pin: Option<PinState>,
    burst: Burst,
}

/// Lets a client that sends transactions in quick succession run a few of them before the connection is reset.
#[derive(Default)]
struct Burst {
    idle_since: Option<Moment>,
    is_prompt: bool,
    turns: u8,
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Burst {
    fn note_request(&mut self) {
        if let Some(since) = self.idle_since.take() {
            (self.is_prompt, self.timer) = (clock::now().since(since) <= PROMPT_MS, None);
        }
    }

    /// Whether another request is expected soon enough to wait for it.
    fn continues(&mut self, context: &mut Context<'_>) -> bool {
        let is_recent = self
            .idle_since
            .is_some_and(|since| clock::now().since(since) <= PROMPT_MS);
        if self.timer.is_none() && self.is_prompt && is_recent && self.turns < EXTRA_TURNS {
            self.turns += 1;
            self.timer = Some(Box::pin(tokio::time::sleep(Duration::from_millis(PROMPT_MS))));
        }
        self.timer
            .as_mut()
            .is_some_and(|timer| timer.as_mut().poll(context).is_pending())
    }
}

enum Attachment {
    /// The connection on which the client logs in. It counts as a log-in in progress.
    Login,
    /// The same after the log-in, if the pool has no room for it.
    Surplus,
    Attached(Slot),
    /// No connection: what the next one needs, and whether that is unverified.
    Detached(Box<SessionState>, bool),
}

struct PinState {
    since: Moment,
    /// When the session is examined again; `None` until it has sent another request.
    recheck: Option<(Moment, Pin<Box<tokio::time::Sleep>>)>,
}

impl PinState {
    fn schedule(&mut self, least_ms: u64) {
        self.recheck.get_or_insert_with(|| {
            let delay = (clock::now().since(self.since) / 4).clamp(least_ms, RECHECK_MS);
            (
                clock::now().plus(delay),
                Box::pin(tokio::time::sleep(Duration::from_millis(delay))),
            )
        });
    }

    fn is_due(&mut self, context: &mut Context<'_>) -> bool {
        self.recheck
            .as_mut()
            .is_some_and(|(at, timer)| clock::now() >= *at || timer.as_mut().poll(context).is_ready())
    }
}

/// The result of a [`Suspension::Pool`].
pub(crate) struct PoolStep(Box<Step>);

#[expect(clippy::large_enum_variant, reason = "it is always boxed")]
enum Step {
    Inspected(Inspection, Finding),
    Acquired(Acquisition, Result<Acquired, Unserved>),
}

impl PooledSession {
    /// Adds a session that is logging in to its pool. `startup` is empty if it cannot be read.
    pub(crate) fn new(relay: &Relay, options: PoolOptions, startup: &[u8]) -> Box<Self> {
        let profile = relay.client.identity.as_ref().map(|identity| identity.profile);
        let key = (
            relay.server.epoch,
            login_digest(
                startup,
                relay.client.stream.is_encrypted(),
                profile.unwrap_or_default(),
            ),
        );
        let (_, database) = identity(startup).unwrap_or_default();
        Box::new(Self {
            pool: Membership::new(&relay.proxy, &relay.server.endpoint, key, database),
            options,
            claim: Claim {
                thread: Arc::as_ptr(&relay.counters).addr(),
                can_log_in: true,
            },
            attachment: Attachment::Login,
            is_offered: false,
            pin: None,
            burst: Burst::default(),
        })
    }

    /// Records that the session has created or changed an object of its database.
    pub(crate) fn note_definition(&self) {
        self.pool.objects.invalidate();
    }

    /// Records that a request is sent to the server.
    pub(crate) fn note_request(&mut self) {
        self.burst.note_request();
        if let (true, Attachment::Attached(slot)) = (std::mem::take(&mut self.is_offered), &self.attachment) {
            slot.with(Scheduler::withdraw);
        }
        if let Some(pin) = &mut self.pin {
            pin.schedule(0);
        }
    }
}

impl Relay {
    /// Whether the session is pooled and has no connection.
    pub(crate) fn is_detached(&self) -> bool {
        self.pooled
            .as_ref()
            .is_some_and(|pooled| matches!(pooled.attachment, Attachment::Detached(..)))
    }

    /// Whether the session is pooled, and no pool counts its connection yet. Only its log-in may use that.
    pub(crate) fn awaits_admission(&self) -> bool {
        self.tracker.is_some()
            && self
                .pooled
                .as_ref()
                .is_some_and(|pooled| matches!(pooled.attachment, Attachment::Login | Attachment::Surplus))
    }

    /// Whether further requests have to wait until the pipeline is empty: otherwise the session would never give up its connection.
    pub(crate) fn holds_pipeline_back(&self) -> bool {
        let pooled = self.pooled.as_ref().filter(|pooled| pooled.pin.is_none());
        let (Some(Attachment::Attached(slot)), Some(tracker)) =
            (pooled.map(|pooled| &pooled.attachment), &self.tracker)
        else {
            return false;
        };
        tracker.can_end_pipeline()
            && (self.is_gate_shut() || slot.with(|scheduler, _| scheduler.is_contended()))
    }

    fn is_gate_shut(&self) -> bool {
        self.server.epoch.is_some_and(|epoch| !self.proxy.is_open(epoch))
    }

    /// Takes the next step of a pooled session, if there is one; returns whether there was.
    pub(crate) fn advance_pool(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let (is_shut, is_quiet) = (self.is_gate_shut(), self.is_quiet());
        let Some(pooled) = self.pooled.as_mut().filter(|_| self.suspension.is_none()) else {
            return Ok(false);
        };
        self.fixed = self.fixed.filter(|_| is_shut);
        let Some(tracker) = self.tracker.as_mut().filter(|tracker| !tracker.is_lost()) else {
            let why = self.tracker.as_ref().map_or(Fixed::NotFollowed, |_| Fixed::Lost);
            return if pooled.pin.as_mut().is_some_and(|pin| !pin.is_due(context)) {
                Ok(false)
            } else {
                self.pin(why).map(|()| true)
            };
        };
        let slot = match &pooled.attachment {
            Attachment::Detached(..) => return self.acquire(),
            Attachment::Login if tracker.is_ready() => {
                pooled.attachment = Attachment::Surplus;
                self.join(None);
                return Ok(true);
            }
            Attachment::Login => return Ok(false),
            Attachment::Surplus => None,
            Attachment::Attached(slot) => Some(slot),
        };
        if !is_quiet || slot.is_some() && !self.inbox.is_empty() || !tracker.is_releasable() {
            return Ok(false);
        }
        if !is_shut || self.fixed.is_some() {
            if pooled.pin.as_mut().is_some_and(|pin| !pin.is_due(context)) {
                return Ok(false);
            }
            pooled.is_offered = true;
            pooled.burst.idle_since.get_or_insert_with(clock::now);
            if slot.is_some_and(|slot| !slot.with(Scheduler::offer)) && !pooled.options.always_releases {
                pooled.pin = None;
                return Ok(false);
            }
            if pooled.pin.is_none() && !pooled.options.always_releases && pooled.burst.continues(context) {
                return Ok(false);
            }
        }
        let session = match tracker.movable_if_examined() {
            Ok(session) => session,
            Err(why) => return self.pin(why).map(|()| true),
        };
        pooled.options = self.proxy.options.latest().pool.unwrap_or(pooled.options);
        let mut inspection = Inspection {
            pool: pooled.pool.clone(),
            options: pooled.options,
            suspected: tracker.suspected_scope(),
            is_urgent: is_shut,
            stream: std::mem::replace(&mut self.server.stream, Stream::Lent),
            has_failed: false,
            passed: Vec::new(),
        };
        let proxy = self.proxy.clone();
        self.suspension = Some(Suspension::Pool(Box::pin(async move {
            let finding = inspection.run(&proxy, session).await;
            PoolStep(Box::new(Step::Inspected(inspection, finding)))
        })));
        Ok(true)
    }

    /// Counts the connection of the log-in, if there is room for it; returns whether there was.
    fn join(&mut self, pin: Option<&'static str>) -> bool {
        let Some(pooled) = &mut self.pooled else {
            return false;
        };
        let Some(slot) = pooled
            .pool
            .server
            .claim(&pooled.options, &self.registration.signal, |scheduler| {
                scheduler.join(pooled.pool.key, pin)
            })
        else {
            return false;
        };
        slot.server
            .with(None, |state| state.logins.extend(self.client.login.take()));
        pooled.attachment = Attachment::Attached(slot);
        true
    }

    /// Begins the wait for a connection if the client has sent a request.
    fn acquire(&mut self) -> Result<bool, End> {
        let (Some(pooled), Some(identity), Some(kind)) =
            (&mut self.pooled, &self.client.identity, self.inbox.first())
        else {
            return Ok(false);
        };
        let (Attachment::Detached(state, is_unverified), false) = (&pooled.attachment, *kind == b'X') else {
            return Err(End::Closed);
        };
        pooled.options = self.proxy.options.latest().pool.unwrap_or(pooled.options);
        pooled.burst.note_request();
        pooled.burst.turns = 0;
        let mut acquisition = Acquisition {
            pool: pooled.pool.clone(),
            options: pooled.options,
            session: MovingSession {
                state: SessionState::clone(state),
                identity: identity.clone(),
                is_encrypted: self.client.stream.is_encrypted(),
            },
            is_unverified: *is_unverified,
            claim: pooled.claim,
            signal: self.registration.signal.clone(),
        };
        let proxy = self.proxy.clone();
        self.suspension = Some(Suspension::Pool(Box::pin(async move {
            let acquired = acquisition.run(&proxy).await;
            PoolStep(Box::new(Step::Acquired(acquisition, acquired)))
        })));
        Ok(true)
    }

    /// Cancels the request that waits for a connection, if there is one.
    pub(crate) fn cancel_waiting(&mut self) -> Result<(), End> {
        match canceled_while_waiting(&self.inbox) {
            Cancellation::Ignored => return Ok(()),
            // The connection that is being examined still has the statements.
            Cancellation::Answered(_, closed) if !closed.is_empty() && !self.is_detached() => return Ok(()),
            Cancellation::Answered(response, closed) => {
                if let Some(tracker) = &mut self.tracker {
                    closed.iter().for_each(|name| tracker.close_statement(name));
                }
                self.to_client.extend(response);
            }
            Cancellation::Impossible => return Err(self.dismiss(Refusal::CanceledWaiting.to_message())),
        }
        self.inbox = Vec::new();
        if self.is_detached() {
            self.suspension = None;
        }
        Ok(())
    }

    /// Continues after a [`Suspension::Pool`].
    pub(crate) fn complete_pool_step(&mut self, step: PoolStep) -> Result<(), End> {
        match *step.0 {
            Step::Inspected(inspection, finding) => self.inspected(inspection, finding),
            Step::Acquired(acquisition, acquired) => acquired
                .and_then(|acquired| self.attach(acquisition, acquired))
                .map_err(|why| {
                    match why {
                        Unserved::Refused(Refusal::PoolTimeout) => self.proxy.pools.timeouts.add(1),
                        _ => self.proxy.pools.terminated.add(1),
                    }
                    if let Unserved::Login(why) = &why {
                        self.proxy.note_once(format!(
                            "terminated a pooled session that could not be restored: {}",
                            why.to_string().replace(char::is_control, " ")
                        ));
                    }
                    self.dismiss(why.to_message())
                }),
        }
    }

    fn attach(&mut self, acquisition: Acquisition, (slot, stream, state): Acquired) -> Result<(), Unserved> {
        let (Some(pooled), Some(tracker)) = (&mut self.pooled, &mut self.tracker) else {
            return Err(Unserved::Login(LoginError::Fixed(Fixed::NotFollowed)));
        };
        if (&self.server.endpoint, self.server.epoch)
            != (&acquisition.pool.scan.server, acquisition.pool.key.0)
        {
            self.counters.moved.add(1);
            (self.server.endpoint, self.server.epoch) =
                (acquisition.pool.scan.server.clone(), acquisition.pool.key.0);
            if let Some(load) = self.proxy.loads.acquire(self.server.endpoint.clone(), 0) {
                self.server.load = load;
            }
        }
        (pooled.pool, pooled.claim, pooled.attachment) =
            (acquisition.pool, acquisition.claim, Attachment::Attached(slot));
        self.server.stream = stream;
        self.to_client.extend(tracker.landed(state));
        self.note_keys();
        self.proxy.pools.assigned.add(1);
        Ok(())
    }

    fn inspected(&mut self, inspection: Inspection, finding: Finding) -> Result<(), End> {
        let Inspection {
            stream,
            mut passed,
            is_urgent,
            has_failed,
            ..
        } = inspection;
        self.server.stream = stream;
        let Some(tracker) = self.tracker.as_mut().filter(|_| !has_failed) else {
            if self.detach_unverified() {
                return Ok(());
            }
            self.proxy.pools.terminated.add(1);
            return Err(self.dismiss(fatal_error(
                "57P01",
                "terminating connection because its server connection was lost or did not respond",
                Some("The session was idle, and its state could not be read from the server."),
                Some("Reconnect to the database."),
            )));
        };
        let verdict = match finding {
            Finding::AsTracked(session) => Ok(session),
            Finding::Listed(found) => tracker.correct(found),
            Finding::Hidden => Err(Fixed::Implicit),
            Finding::Unknown if is_urgent && self.detach_unverified() => return Ok(()),
            Finding::Unknown => Err(Fixed::Busy),
        };
        match verdict {
            // The next connection reports a changed configuration again.
            Ok(session) => self.release(session, passed.is_empty()),
            Err(why) => {
                self.track_server(&mut passed).ok_or(End::ProtocolViolation)?;
                self.to_client.extend(passed);
                self.pin(why)?;
            }
        }
        Ok(())
    }

    /// Gives up the connection, unless no other session needs it.
    fn release(&mut self, session: SessionState, is_reusable: bool) {
        // A cancel request that was addressed to this backend may still be on its way.
        let is_reusable = !self.registration.signal.leave_backend() && is_reusable && !self.is_gate_shut();
        let (Some(pooled), Some(tracker)) = (&mut self.pooled, &self.tracker) else {
            return;
        };
        (pooled.pin, pooled.is_offered) = (None, false);
        let thread = pooled.claim.thread;
        let vacate = || {
            Box::new(Vacated {
                stream: std::mem::replace(&mut self.server.stream, Stream::Lent),
                state: tracker.vacated(),
                thread,
            })
        };
        let release = match &pooled.attachment {
            Attachment::Attached(slot) if is_reusable => slot.release(thread, vacate),
            _ => Release::Close,
        };
        match release {
            Release::Keep if !pooled.options.always_releases => self.note_keys(),
            _ => self.leave(Attachment::Detached(Box::new(session), false)),
        }
    }

    /// Passes the connection of a client that disconnects to a waiting session, if the reset removes all state that it can have.
    /// Returns whether the session has given it up.
    pub(crate) fn release_at_end(&mut self) -> bool {
        let is_settled = self.is_quiet() && self.suspension.is_none();
        let (Some(pooled), Some(tracker)) = (&self.pooled, &self.tracker) else {
            return false;
        };
        let Membership { objects, scan, .. } = &*pooled.pool;
        if is_settled
            && objects
                .recent(scan.epoch, 2)
                .is_some_and(|effects| !effects.is_hidden())
            && let Ok(session) = tracker.movable_if_examined()
        {
            self.release(session, true);
        }
        self.is_detached()
    }

    /// Continues without a connection that is lost, if the tracked state suffices; returns whether it does.
    pub(crate) fn detach_unverified(&mut self) -> bool {
        let tracker = self
            .tracker
            .as_ref()
            .filter(|tracker| tracker.is_releasable() && self.server.epoch.is_some());
        let Some(Ok(session)) = tracker.map(|tracker| self.movable(tracker)) else {
            return false;
        };
        self.registration.signal.leave_backend();
        self.leave(Attachment::Detached(Box::new(session), true));
        true
    }

    /// Closes the connection of a session that has ended.
    pub(crate) fn leave_pool(&mut self) {
        self.leave(Attachment::Surplus);
    }

    /// Closes the connection unless it was passed on. It counts until its backend has reacted.
    fn leave(&mut self, next: Attachment) {
        let Some(pooled) = &mut self.pooled else { return };
        let is_idle = matches!(next, Attachment::Detached(..));
        (pooled.pin, pooled.is_offered, self.fixed) = (None, false, None);
        let counted = (
            std::mem::replace(&mut pooled.attachment, next),
            self.client.login.take(),
        );
        let stream = std::mem::replace(&mut self.server.stream, Stream::Lent);
        if matches!(stream, Stream::Lent) || self.server.is_deposed(&self.proxy) {
            return;
        }
        if let Attachment::Attached(slot) = &counted.0 {
            slot.with(Scheduler::close);
        }
        close(stream, is_idle, counted);
    }

    /// Keeps the connection for this session. [`Fixed::Busy`] means that its state is unknown for now.
    fn pin(&mut self, why: Fixed) -> Result<(), End> {
        let label = NotMovedReason::Fixed(why).label();
        self.fixed = Some(why).filter(|_| self.is_gate_shut());
        let (fits, has_slot) = match self.pooled.as_ref().map(|pooled| &pooled.attachment) {
            Some(Attachment::Attached(slot)) => {
                (slot.with(|scheduler, ticket| scheduler.pin(ticket, label)), true)
            }
            _ => (self.join(Some(label)), false),
        };
        let Some(pooled) = &mut self.pooled else {
            return Ok(());
        };
        let pin = pooled.pin.get_or_insert_with(|| {
            self.proxy.pools.pins.add(1);
            PinState {
                since: clock::now(),
                recheck: None,
            }
        });
        (pin.recheck, pooled.is_offered) = (None, false);
        if !fits || why == Fixed::Busy {
            pin.schedule(RECHECK_MS / 50);
        }
        if fits || has_slot && (why == Fixed::Busy || clock::now().since(pin.since) < EXCESS_PIN_MS) {
            return Ok(());
        }
        self.proxy.pools.terminated.add(1);
        let database = pooled.pool.scan.database.escape_debug();
        self.proxy.note_once(format!(
            "terminated a session in database \"{database}\" because proxy.max_pinned_connections was reached: {why}"
        ));
        Err(self.dismiss(fatal_error(
            "53300",
            "terminating connection because too many sessions are pinned to a server connection",
            Some(&format!("The session cannot share its server connection: {why}.")),
            Some("Remove the cause of the pinning, connect to PostgreSQL directly, or increase proxy.max_pinned_connections and proxy.max_server_connections."),
        )))
    }
}
