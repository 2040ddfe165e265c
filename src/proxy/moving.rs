//! Moves an idle session to the next primary: waits for it, connects, logs in and restores the session's state.
//!
//! In a switchover the proxy first asks the old server for the session's state and restores that. After a failover the old server
//! is gone, so only sessions whose state is completely known are moved ([`super::session`]). The same stricter rule applies
//! whenever the old server has not answered, for whatever reason.
//!
//! Sessions whose client waits for an answer come first. If the next primary is known in advance, they log in while that server is
//! still a standby; if anything goes wrong with that, the log-in is repeated after the promotion. The other sessions follow after
//! the promotion, one at a time, and do not time out while they wait for their turn.

use super::authentication::Identity;
use super::error_response;
use super::messages::{Lease, Routes};
use super::server::{self, ServerConnection};
use super::session::{
    At, BackendState, Credentials, Examination, Examined, Fixed, Login, LoginError, Scope, SessionState, Step,
};
use super::state::ProxyState;
use super::stream::Stream;
use super::superuser::{Profile, Scan};
use crate::cluster::{Endpoint, Epoch, Moment};
use matriarch_raft::{Awaited, Latest};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};

/// How often the lease is checked. A primary that steps down says so at once, or its lease is not renewed.
const LEASE_CHECK: Duration = Duration::from_millis(1_500);
/// If the lease ends this much later than before, the primary must have been running for a while after the session was lost.
const RENEWED_MS: u64 = 1_000;
/// The pause between two attempts at a primary that is not ready yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit of one log-in.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest wait for a turn to log in. With a distant server, the round trips take longer than the CPU time that turns save.
const TURN_TIMEOUT: Duration = Duration::from_millis(750);

/// The limit of concurrent log-ins, also after that wait. On a saturated server, more would time out and be repeated.
const MAX_LOGINS: usize = 24;
/// The longest wait for one of them to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long sessions without a request leave a new primary to those with one.
const IDLE_DELAY: Duration = Duration::from_millis(250);

/// Limits concurrent log-ins at a new primary to the number of CPUs. All at once, they would all end as late as the last one, and
/// delay the scan of the database on which each of them depends.
pub(crate) struct LoginTurns {
    waiting_clients: Semaphore,
    idle_clients: Semaphore,
    all_clients: Semaphore,
}

impl Default for LoginTurns {
    fn default() -> Self {
        Self {
            waiting_clients: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
            idle_clients: Semaphore::new(1),
            all_clients: Semaphore::new(MAX_LOGINS),
        }
    }
}

/// Waits until the session's client has sent a request.
async fn requested(demand: &watch::Receiver<bool>) {
    let _ = demand.clone().when(|has_request| *has_request).await;
}

/// Why a session needs another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MoveCause {
    /// The gate of its primary is shut; the connection is still open.
    GateShut,
    /// A new epoch has begun.
    Deposed,
    /// Its server ended it with an error: the server is shutting down, or somebody terminated this session.
    ServerClosed,
    /// The connection to its server was lost.
    Lost,
}

/// The session that is moved.
pub(crate) struct MovingSession {
    /// What its client relies on.
    pub(crate) state: SessionState,
    /// What it needs to log in at another server.
    pub(crate) identity: Arc<Identity>,
    /// Whether the proxy encrypts the connection to the client.
    pub(crate) is_encrypted: bool,
}

/// The connection that it leaves.
pub(crate) struct OldConnection {
    pub(crate) cause: MoveCause,
    /// The epoch of the old primary.
    pub(crate) epoch: Epoch,
    /// The address of the old server.
    pub(crate) endpoint: Endpoint,
    /// The connection itself, while the old server can still be queried.
    pub(crate) stream: Option<Stream>,
    /// Why the session cannot be moved unless the old server lists its state.
    pub(crate) unless_examined: Option<Fixed>,
    /// Messages for the client that the old server has sent meanwhile.
    pub(crate) passed: Vec<u8>,
    /// Whether the client has sent a request meanwhile.
    pub(crate) demand: watch::Receiver<bool>,
}

/// Where a session continues.
pub(crate) enum MoveOutcome {
    /// At another server.
    Moved(Box<Moved>),
    /// At the old server: its gate is open again, or the session has state that cannot be restored elsewhere.
    Stay(Box<RetainedSession>),
}

/// A session that continues at the old server.
pub(crate) struct RetainedSession {
    pub(crate) stream: Stream,
    /// Messages for the client that the server sent meanwhile.
    pub(crate) passed: Vec<u8>,
    /// Why the session cannot be moved, if so; examining it again is useless.
    pub(crate) fixed: Option<Fixed>,
}

/// The connection at which a session continues.
pub(crate) struct Moved {
    pub(crate) server: ServerConnection,
    /// What it has: everything that the client relies on.
    pub(crate) state: BackendState,
}

/// Why a session could not be moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MoveError {
    /// Its primary keeps running and has terminated the session.
    Terminated,
    /// No primary became available in time.
    Timeout,
    /// The new primary refused the log-in, or differs from the old one.
    Refused,
    /// The session has state that cannot be restored.
    Fixed(Fixed),
}

/// Moves a session to the next primary.
pub(crate) async fn move_session(
    proxy: Arc<ProxyState>,
    mut session: MovingSession,
    mut old: OldConnection,
) -> Result<MoveOutcome, MoveError> {
    let hold = Duration::from_millis(proxy.options.latest().hold_ms);
    let (demand, mut routes) = (old.demand.clone(), proxy.routes.subscribe());
    let moving = async {
        let first = async {
            if !has_to_move(&proxy, &session, &old).await {
                return Err(MoveError::Terminated);
            }
            find_primary(&proxy, &mut session, &mut old, false).await
        };
        if let Some(outcome) = tokio::time::timeout(hold, first)
            .await
            .unwrap_or(Err(MoveError::Timeout))?
        {
            return Ok(outcome);
        }
        let turn = async {
            tokio::time::sleep(IDLE_DELAY).await;
            proxy.login_turns.idle_clients.acquire().await.ok()
        };
        let _turn = tokio::select! {
            turn = turn => turn,
            () = requested(&demand) => None,
        };
        // The time in this queue does not count as a wait for a primary.
        let _login = tokio::time::timeout(QUEUE_TIMEOUT, proxy.login_turns.all_clients.acquire()).await;
        let second = tokio::time::timeout(hold, find_primary(&proxy, &mut session, &mut old, true)).await;
        second.unwrap_or(Ok(None))?.ok_or(MoveError::Timeout)
    };
    let isolated = async {
        requested(&demand).await;
        routes.when(|routes| routes.is_isolated).await
    };
    tokio::select! {
        outcome = moving => outcome,
        _ = isolated => Err(MoveError::Timeout),
    }
}

/// Waits until it is clear whether the old primary keeps running; `false` if it does and has terminated this session. A session
/// whose connection was merely lost may return to the same primary.
async fn has_to_move(proxy: &ProxyState, session: &MovingSession, old: &OldConnection) -> bool {
    let OldConnection { cause, epoch, .. } = *old;
    if matches!(cause, MoveCause::GateShut | MoveCause::Deposed) {
        return true;
    }
    if cause == MoveCause::ServerClosed && proxy.is_open(epoch) {
        // A pooler accepts clients even while its server is down.
        let routes = proxy.routes.latest();
        let server = routes.primary().unwrap_or(&old.endpoint);
        if accepts_logins(proxy, server, session).await {
            return false;
        }
    }
    let before = proxy.lease();
    let mut routes = proxy.routes.subscribe();
    // The same primary may come back after a pause.
    let is_another = |routes: &Arc<Routes>| routes.epoch != epoch || routes.rw.is_none();
    loop {
        match tokio::time::timeout(LEASE_CHECK, routes.when(is_another)).await {
            Ok(known) => return known.is_ok(),
            Err(_) if has_renewed_lease(before, proxy.lease(), epoch) => return cause == MoveCause::Lost,
            Err(_) => {}
        }
    }
}

/// Whether a server that ended a session accepts new ones: then it terminated only this session. A server that shuts down refuses
/// connections before it ends the first session.
async fn accepts_logins(proxy: &ProxyState, endpoint: &Endpoint, session: &MovingSession) -> bool {
    let asked = async {
        let mut stream = server::connect_tls(proxy, endpoint, session.is_encrypted).await?;
        stream.send(session.state.startup()).await?;
        let mut answer = vec![0; 1 << 10];
        let length = stream.read(&mut answer).await?;
        answer.truncate(length);
        std::io::Result::Ok(answer)
    };
    let answer = tokio::time::timeout(LEASE_CHECK, asked).await;
    matches!(answer, Ok(Ok(answer)) if !answer.is_empty() && error_response::sqlstate(&answer) != Some(b"57P03"))
}

/// Whether the primary of this epoch was granted a lease well after `before` was read.
fn has_renewed_lease(before: Lease, now: Lease, epoch: Epoch) -> bool {
    let since = if before.epoch == epoch {
        before.until
    } else {
        Moment(0)
    };
    let renewed = now.until == Moment(u64::MAX) || now.until.since(since) >= RENEWED_MS;
    now.epoch == epoch && renewed
}

/// `None` if there is a primary, but the session has not logged in there, and it is not its turn.
async fn find_primary(
    proxy: &Arc<ProxyState>,
    session: &mut MovingSession,
    old: &mut OldConnection,
    has_turn: bool,
) -> Result<Option<MoveOutcome>, MoveError> {
    let mut routes = proxy.routes.subscribe();
    let mut early: Option<PreparedSession> = None;
    // Do not log in a second time at a server that is silent only for a moment.
    let mut tried = Some(&old.endpoint)
        .filter(|_| old.cause == MoveCause::GateShut)
        .cloned();
    loop {
        let now = routes.latest_and_update();
        if old.epoch < now.restored {
            return Err(MoveError::Refused);
        }
        let Some(primary) = now.rw.clone() else {
            let Some(next) = now.next.clone().filter(|next| tried.as_ref() != Some(next)) else {
                if let Some(early) = early
                    .as_ref()
                    .filter(|early| now.epoch > old.epoch && now.next.as_ref() == Some(&early.endpoint))
                {
                    // The scan then runs while the new primary waits for its standbys; its result is kept.
                    let elsewhere = routes.when(|routes| routes.epoch != now.epoch);
                    tokio::select! {
                        _ = is_allowed(proxy, &early.endpoint, now.epoch, &session.state) => {}
                        _ = elsewhere => {}
                    }
                    if routes.latest_and_update() != now {
                        continue;
                    }
                }
                routes.changed().await.map_err(|_| MoveError::Timeout)?;
                continue;
            };
            tried = Some(next.clone());
            old.read_back(proxy, &mut session.state).await;
            if old.unless_examined.is_none() {
                tokio::select! {
                    biased;
                    _ = routes.when(|routes| routes.rw.is_some() || routes.next.as_ref() != Some(&next)) => continue,
                    () = requested(&old.demand) => {}
                }
                early = prepare(proxy, &mut routes, &next, session).await;
            } else if let Some(stayed) = old.stay(old.unless_examined) {
                return Ok(Some(stayed));
            }
            continue;
        };
        if old.cause == MoveCause::GateShut
            && now.epoch == old.epoch
            && let Some(stayed) = old.stay(None)
        {
            return Ok(Some(stayed));
        }
        if let Some(why) = old.unless_examined {
            return Err(MoveError::Fixed(why));
        }
        if !has_turn && early.as_ref().is_none_or(|early| early.endpoint != primary) {
            old.stream = None;
            return Ok(None);
        }
        let prepared = early.take().filter(|prepared| prepared.endpoint == primary);
        let was_there = prepared.is_some();
        let attempt = continue_at(proxy, &now, &primary, prepared, session);
        match tokio::time::timeout(LOGIN_TIMEOUT, attempt).await {
            Ok(Ok(moved)) => return Ok(Some(MoveOutcome::Moved(Box::new(moved)))),
            Ok(Err(Some(LoginError::Fixed(why)))) => return Err(MoveError::Fixed(why)),
            // The early log-in may have failed only because it was early: try again at once.
            _ if was_there => {}
            Ok(Err(Some(why))) if !why.is_retryable() => {
                note(proxy, &session.state, &why);
                return Err(MoveError::Refused);
            }
            _ => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Makes one attempt at the new primary, where the session may be logged in already. `Err(None)` if it could not
/// be reached.
async fn continue_at(
    proxy: &Arc<ProxyState>,
    now: &Routes,
    primary: &Endpoint,
    prepared: Option<PreparedSession>,
    session: &MovingSession,
) -> Result<Moved, Option<LoginError>> {
    let at = now.behind.as_ref().map_or(At::Primary, |_| At::AnyRole);
    let _turn = match prepared {
        Some(_) => None,
        None => tokio::time::timeout(TURN_TIMEOUT, proxy.login_turns.waiting_clients.acquire())
            .await
            .ok(),
    };
    let login_attempt = async {
        match prepared {
            Some(prepared) => prepared.activate().await,
            None => log_in(proxy, primary, at, session).await,
        }
    };
    let allowed = is_allowed(proxy, now.primary().unwrap_or(primary), now.epoch, &session.state);
    let (logged_in, allowed) = tokio::join!(login_attempt, allowed);
    allowed?;
    let (stream, state) = logged_in?;
    let server = ServerConnection {
        stream,
        endpoint: primary.clone(),
        epoch: Some(now.epoch),
        load: proxy.loads.acquire(primary.clone(), 0).ok_or(None)?,
    };
    Ok(Moved { server, state })
}

impl OldConnection {
    /// Reads the session's state back from the old server, including the custom parameters that objects of its database set.
    /// Most databases have none, so the session is examined while their names are read, and again only if necessary.
    async fn read_back(&mut self, proxy: &ProxyState, session: &mut SessionState) {
        let Some((_, database)) = server::identity(session.startup()).filter(|_| self.stream.is_some())
        else {
            return;
        };
        let _reading = proxy.reading_back.hold();
        let scan = Scan {
            server: self.endpoint.clone(),
            epoch: self.epoch,
            database: database.to_owned(),
            is_old_primary: true,
        };
        let mut routes = proxy.routes.subscribe();
        let effects = async {
            tokio::select! {
                biased;
                _ = routes.when(|routes| routes.epoch != scan.epoch || routes.rw.is_some()) => None,
                effects = proxy.superuser.effects(proxy, &scan) => effects.ok(),
            }
        };
        let ((), effects) = tokio::join!(self.correct(session), effects);
        if self.unless_examined.is_none() && effects.is_some_and(|effects| effects.add_names_to(session)) {
            self.unless_examined = Some(Fixed::Implicit);
            self.correct(session).await;
        }
    }

    /// Corrects what is known about the session by what the old server lists.
    async fn correct(&mut self, session: &mut SessionState) {
        let scope = self.unless_examined.map_or(Scope::All, |_| Scope::Required);
        if let Some(mut stream) = self.stream.take()
            && let Some(found) = examine(&mut stream, session, scope).await
        {
            self.stream = Some(stream);
            self.passed.extend_from_slice(&found.passed);
            if !found.is_refused {
                self.unless_examined = session.correct(found).err();
            }
        }
    }

    /// Continues the session here, if the connection is still there.
    fn stay(&mut self, fixed: Option<Fixed>) -> Option<MoveOutcome> {
        let stream = self.stream.take()?;
        Some(MoveOutcome::Stay(Box::new(RetainedSession {
            stream,
            passed: std::mem::take(&mut self.passed),
            fixed,
        })))
    }
}

/// Asks a server for the session's state. `None` if it does not answer in time: the connection cannot be used again,
/// since an answer may be incomplete.
pub(super) async fn examine(stream: &mut Stream, session: &SessionState, scope: Scope) -> Option<Examined> {
    let (mut examination, question) = Examination::new(session, scope);
    let asked = async {
        stream.send(&question).await.ok()?;
        let mut buffer = vec![0; 4 << 10];
        loop {
            let got = stream.read(&mut buffer).await.ok().filter(|got| *got > 0)?;
            if let Some(found) = examination.feed(buffer.get(..got)?).ok()? {
                return Some(found);
            }
        }
    };
    tokio::time::timeout(LOGIN_TIMEOUT, asked).await.ok().flatten()
}

/// Checks that no object of the database can have left state in the session that is not restored.
async fn is_allowed(
    proxy: &ProxyState,
    primary: &Endpoint,
    epoch: Epoch,
    session: &SessionState,
) -> Result<(), Option<LoginError>> {
    let (_, database) = server::identity(session.startup()).ok_or(None)?;
    let scan = Scan {
        server: primary.clone(),
        epoch,
        database: database.to_owned(),
        is_old_primary: false,
    };
    let effects = proxy.superuser.effects(proxy, &scan).await?;
    effects.allow(session).map_err(|why| {
        let object = effects.object().escape_debug();
        proxy.note_once(format!(
            "sessions in database \"{database}\" could not be moved to the new primary: {object} can change session state"
        ));
        Some(LoginError::Fixed(why))
    })
}

fn note(proxy: &ProxyState, session: &SessionState, why: &LoginError) {
    let user = session.user().unwrap_or_default();
    proxy.note_once(format!(
        "could not move a session of user {user} to the new primary: {why}"
    ));
}

type LoggedIn = (Stream, BackendState);

/// A log-in in progress.
pub(super) struct LoginAttempt {
    pub(super) stream: Stream,
    pub(super) login: Login,
}

/// A session that is logged in at a standby and waits for its promotion.
struct PreparedSession {
    endpoint: Endpoint,
    login_attempt: LoginAttempt,
}

/// Logs in at the standby that is about to be promoted; `None` if that fails or the routes change meanwhile.
async fn prepare(
    proxy: &Arc<ProxyState>,
    routes: &mut watch::Receiver<Arc<Routes>>,
    next: &Endpoint,
    session: &MovingSession,
) -> Option<PreparedSession> {
    let attempt = async {
        let mut login_attempt = LoginAttempt::begin(proxy, next, At::Standby, session).await?;
        login_attempt.drive().await?;
        has_same_settings(proxy, next, session).await?;
        Ok::<_, Option<LoginError>>(login_attempt)
    };
    let elsewhere = routes.when(|routes| routes.rw.as_ref().or(routes.next.as_ref()) != Some(next));
    tokio::select! {
        logged_in = tokio::time::timeout(LOGIN_TIMEOUT, attempt) => Some(PreparedSession {
            endpoint: next.clone(),
            login_attempt: logged_in.ok()?.ok()?,
        }),
        _ = elsewhere => None,
    }
}

impl PreparedSession {
    /// Completes the log-in once the cluster reports the promotion. The server itself has to confirm that it is the primary.
    async fn activate(mut self) -> Result<LoggedIn, Option<LoginError>> {
        let sync = self.login_attempt.login.arrive();
        self.login_attempt.stream.send(&sync).await.map_err(|_| None)?;
        self.login_attempt.finish().await
    }
}

/// Makes one attempt; `Err(None)` if the server could not be reached.
async fn log_in(
    proxy: &Arc<ProxyState>,
    endpoint: &Endpoint,
    at: At,
    session: &MovingSession,
) -> Result<LoggedIn, Option<LoginError>> {
    let login_attempt = LoginAttempt::begin(proxy, endpoint, at, session).await?;
    let logged_in = login_attempt.finish().await?;
    has_same_settings(proxy, endpoint, session).await?;
    Ok(logged_in)
}

/// Checks that the new session got the same role settings as the old one. Runs after the log-in, because the settings may change
/// at any time.
async fn has_same_settings(
    proxy: &ProxyState,
    endpoint: &Endpoint,
    session: &MovingSession,
) -> Result<(), Option<LoginError>> {
    let (now, then) = (
        session.profile_at(proxy, endpoint).await?,
        session.identity.profile,
    );
    if (now.settings, now.tuning) != (then.settings, then.tuning) {
        return Err(Some(LoginError::OtherDefaults));
    }
    Ok(())
}

impl MovingSession {
    /// What a log-in at this server gets now; `Err(None)` if that cannot be read yet.
    pub(super) async fn profile_at(
        &self,
        proxy: &ProxyState,
        endpoint: &Endpoint,
    ) -> Result<Profile, Option<LoginError>> {
        let (user, database) = server::identity(self.state.startup()).ok_or(None)?;
        match proxy.superuser.role(proxy, endpoint, user, database).await {
            Some(role) => Ok(role.profile),
            None => Err(proxy
                .superuser
                .is_rejected(endpoint)
                .await
                .then_some(LoginError::ProxyRejected)),
        }
    }
}

impl LoginAttempt {
    pub(super) async fn begin(
        proxy: &Arc<ProxyState>,
        endpoint: &Endpoint,
        at: At,
        session: &MovingSession,
    ) -> Result<Self, Option<LoginError>> {
        // The superuser's connection is needed after the log-in; open it at the same time.
        let (stream, _) = tokio::join!(
            server::connect_tls(proxy, endpoint, session.is_encrypted),
            proxy.superuser.to(proxy, endpoint)
        );
        let mut stream = stream.map_err(|_| None)?;
        let user = session.state.user().unwrap_or_default();
        let credentials = match proxy.users.latest().of(user) {
            Credentials::None => session.identity.credentials.clone(),
            known => known,
        };
        let (mut login, first) = Login::new(session.state.clone(), credentials, at);
        if !proxy.tls.latest().servers.trusts(&stream) {
            login = login.untrusted();
        }
        stream.send(&first).await.map_err(|_| None)?;
        Ok(Self { stream, login })
    }

    /// Runs the log-in to its end; `None` if the session now waits at a standby.
    async fn drive(&mut self) -> Result<Option<BackendState>, Option<LoginError>> {
        let mut heard = Vec::new();
        loop {
            if heard.is_empty() {
                heard.reserve(8 << 10);
                if self.stream.read_buf(&mut heard).await.map_err(|_| None)? == 0 {
                    return Err(None);
                }
            }
            let step = self.login.feed(&heard)?;
            heard.clear();
            match step {
                Step::More => {}
                Step::Send(bytes) => heard = self.send(&bytes).await.map_err(|_| None)?,
                Step::AwaitingPromotion => return Ok(None),
                Step::Done(state) => return Ok(Some(state)),
            }
        }
    }

    /// Sends all bytes and reads what the server answers meanwhile: the server may not read on before that.
    async fn send(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let mut heard = Vec::new();
        let mut saying = pin!(async {
            writer.write_all(bytes).await?;
            writer.flush().await
        });
        loop {
            tokio::select! {
                biased;
                said = &mut saying => return said.map(|()| heard),
                got = reader.read_buf(&mut heard) => if got? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                },
            }
        }
    }

    /// Sends the first request on a connection that is already open, and runs the rest; `None` after any error.
    pub(super) async fn resume(&mut self, request: &[u8]) -> Option<BackendState> {
        self.stream.send(request).await.ok()?;
        self.drive().await.ok()?
    }

    pub(super) async fn finish(mut self) -> Result<LoggedIn, Option<LoginError>> {
        let state = self.drive().await?.ok_or(None)?;
        Ok((self.stream, state))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_counts_as_running_if_its_lease_was_renewed_since() {
        let lease = |epoch, until| Lease {
            epoch: Epoch(epoch),
            until: Moment(until),
        };
        let known = lease(3, 5_000);
        assert!(!has_renewed_lease(known, known, Epoch(3)));
        // This lease may have been requested before the session was lost.
        assert!(!has_renewed_lease(known, lease(3, 5_900), Epoch(3)));
        assert!(has_renewed_lease(known, lease(3, 6_000), Epoch(3)));
        assert!(has_renewed_lease(known, lease(3, u64::MAX), Epoch(3)), "a pause");
        assert!(
            !has_renewed_lease(known, lease(4, 9_000), Epoch(3)),
            "another primary's"
        );
    }
}
