//! Moves an idle session to the next primary: waits for it, connects, logs in and restores the session's state.
//!
//! In a planned change of primary, the proxy first asks the old server for the session's state. Without that answer, as after a
//! crash, the session is terminated.
//!
//! Sessions whose client waits for an answer come first. If the next primary is known in advance, they log in while that server is
//! still a standby; if anything goes wrong with that, the log-in is repeated after the promotion. The other sessions follow after
//! the promotion, one at a time, and do not time out while they wait for their turn.

use super::admission::{Admission, Evidence};
use super::authentication::Identity;
use super::error_response::Refusal;
use super::messages::Routes;
use super::relay;
use super::server::{self, ServerConnection};
use super::session::{
    At, BackendState, Credentials, Examination, Examined, Fixed, Login, LoginError, SessionState, Step,
};
use super::state::ProxyState;
use super::stream::Stream;
use super::superuser::Scan;
use futures_util::FutureExt;
use matriarch_core::cluster::{Endpoint, Epoch};
use matriarch_watch::{Awaited, Latest};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};

/// The pause between two attempts at a primary that is not ready yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How much of the notifications for a held session is read, in bytes.
const PASSED_BYTES: usize = 32 << 10;
/// The time limit of one log-in.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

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

/// The session that is moved.
pub(crate) struct MovingSession {
    /// What its client relies on.
    pub(crate) state: SessionState,
    /// What it needs to log in at another server.
    pub(crate) identity: Arc<Identity>,
}

/// The connection that it leaves.
pub(crate) struct OldConnection {
    /// The epoch of the old primary.
    pub(crate) epoch: Epoch,
    /// The address of the old server.
    pub(crate) endpoint: Endpoint,
    pub(crate) stream: Stream,
    /// Messages for the client that the old server has sent meanwhile.
    pub(crate) passed: Vec<u8>,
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
    /// No primary became available in time.
    Timeout,
    /// The new primary refused the log-in, or differs from the old one.
    Refused,
    /// The session has state that cannot be restored.
    Fixed(Fixed),
}

/// Holds a session whose primary has shut its gate, and moves it if there is another primary. `demand` indicates whether the client has
/// sent a request meanwhile.
pub(crate) async fn move_session(
    proxy: Arc<ProxyState>,
    mut session: MovingSession,
    mut old: OldConnection,
    demand: watch::Receiver<bool>,
) -> Result<MoveOutcome, MoveError> {
    let hold = Duration::from_millis(proxy.options.latest().hold_ms);
    let mut routes = proxy.routes.subscribe();
    let moving = async {
        let first = async {
            match old.await_examination(&proxy, &mut session).await? {
                Some(stayed) => Ok(Some(stayed)),
                None => find_primary(&proxy, &session, &mut old, &demand, false).await,
            }
        };
        if let Some(outcome) = tokio::time::timeout(hold, first)
            .await
            .unwrap_or(Err(MoveError::Timeout))?
        {
            return Ok(outcome);
        }
        old.stream = Stream::Taken;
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
        let second =
            tokio::time::timeout(hold, find_primary(&proxy, &session, &mut old, &demand, true)).await;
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

/// `None` if there is a primary, but the session has not logged in there, and it is not its turn.
async fn find_primary(
    proxy: &Arc<ProxyState>,
    session: &MovingSession,
    old: &mut OldConnection,
    demand: &watch::Receiver<bool>,
    has_turn: bool,
) -> Result<Option<MoveOutcome>, MoveError> {
    let mut routes = proxy.routes.subscribe();
    let mut early: Option<PreparedSession> = None;
    let mut tried = old.endpoint.clone();
    loop {
        let now = routes.latest_and_update();
        if old.epoch < now.last_loss {
            return Err(MoveError::Refused);
        }
        let Some(primary) = now.rw.clone() else {
            let Some(next) = now.next.clone().filter(|next| tried != *next) else {
                if let Some(early) = early
                    .as_ref()
                    .filter(|early| now.epoch > old.epoch && now.next.as_ref() == Some(&early.endpoint))
                {
                    // The scan then runs while the new primary waits for its standbys; its result is kept.
                    let rerouted = routes.when(|routes| routes.epoch != now.epoch);
                    tokio::select! {
                        _ = is_allowed(proxy, &early.endpoint, now.epoch, session) => {}
                        _ = rerouted => {}
                    }
                    if routes.latest_and_update() != now {
                        continue;
                    }
                }
                routes.changed().await.map_err(|_| MoveError::Timeout)?;
                continue;
            };
            tried = next.clone();
            tokio::select! {
                biased;
                _ = routes.when(|routes| routes.rw.is_some() || routes.next.as_ref() != Some(&next)) => continue,
                () = requested(demand) => {}
            }
            early = prepare(proxy, &mut routes, &next, session).await;
            continue;
        };
        // The change was canceled. An abandoned cutover may have terminated the backend by then.
        if !has_turn && now.epoch == old.epoch && old.read().now_or_never().is_none() {
            return Ok(Some(old.stay(None)));
        }
        if !has_turn && early.as_ref().is_none_or(|early| early.endpoint != primary) {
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
    let _turn = match prepared {
        Some(_) => None,
        None => tokio::time::timeout(TURN_TIMEOUT, proxy.login_turns.waiting_clients.acquire())
            .await
            .ok(),
    };
    let login_attempt = async {
        match prepared {
            Some(prepared) => prepared.activate().await,
            None => log_in(proxy, primary, session).await,
        }
    };
    let allowed = is_allowed(proxy, primary, now.epoch, session);
    let (logged_in, allowed) = tokio::join!(login_attempt, allowed);
    allowed?;
    let (stream, state) = logged_in?;
    let server = ServerConnection {
        stream,
        endpoint: primary.clone(),
        epoch: Some(now.epoch),
        _load: proxy.loads.acquire(primary.clone(), 0).ok_or(None)?,
    };
    Ok(Moved { server, state })
}

impl OldConnection {
    /// Waits until the change of primary is known to be planned, and reads the session's state. `Some` if the session stays here.
    async fn await_examination(
        &mut self,
        proxy: &ProxyState,
        session: &mut MovingSession,
    ) -> Result<Option<MoveOutcome>, MoveError> {
        const LOST: MoveError = MoveError::Fixed(Fixed::NotExamined);
        let epoch = self.epoch;
        let endpoint = self.endpoint.clone();
        let mut routes = proxy.routes.subscribe();
        let is_decided = |routes: &Arc<Routes>| {
            routes.epoch != epoch || routes.rw.is_some() || routes.is_leaving(&endpoint)
        };
        let now = loop {
            tokio::select! {
                biased;
                now = routes.when(is_decided) => break now.map_err(|_| LOST)?,
                read = self.read(), if self.passed.len() < PASSED_BYTES => read.map_err(|_| LOST)?,
            }
        };
        if now.epoch != epoch {
            return Err(LOST);
        }
        if now.rw.is_some() || !self.passed.is_empty() {
            return Ok(Some(self.stay(Some(Fixed::NotExamined))));
        }
        let examined = tokio::select! {
            biased;
            examined = self.read_back(proxy, session) => examined,
            _ = routes.when(|routes| routes.epoch != epoch) => None,
        };
        Ok(examined.ok_or(LOST)?.err().map(|why| self.stay(Some(why))))
    }

    /// Waits for something that the server sends unasked.
    async fn read(&mut self) -> io::Result<()> {
        relay::read_more(&mut self.stream, &mut self.passed).await
    }

    /// Reads the session's state, including the custom parameters that objects of its database set; `None` if the connection is lost.
    /// Most databases have none, so the session is examined while their names are read, and again only if necessary.
    async fn read_back(
        &mut self,
        proxy: &ProxyState,
        session: &mut MovingSession,
    ) -> Option<Result<(), Fixed>> {
        let _reading = proxy.awaited.hold();
        let scan = Scan {
            server: self.endpoint.clone(),
            epoch: self.epoch,
            database: session.identity.startup.database.clone(),
            is_old_primary: true,
        };
        let session = &mut session.state;
        let mut routes = proxy.routes.subscribe();
        let effects = async {
            tokio::select! {
                biased;
                _ = routes.when(|routes| routes.epoch != scan.epoch || routes.rw.is_some()) => None,
                effects = proxy.superuser.effects(proxy, &scan) => effects.ok(),
            }
        };
        match tokio::join!(self.correct(session), effects) {
            (Some(Ok(())), Some(effects)) if effects.add_names_to(session) => self.correct(session).await,
            (examined, _) => examined,
        }
    }

    /// Completes what is known about the session by what the old server lists.
    async fn correct(&mut self, session: &mut SessionState) -> Option<Result<(), Fixed>> {
        let found = examine(&mut self.stream, session).await?;
        self.passed.extend_from_slice(&found.passed);
        Some(session.correct(found))
    }

    /// Continues the session here.
    fn stay(&mut self, fixed: Option<Fixed>) -> MoveOutcome {
        MoveOutcome::Stay(Box::new(RetainedSession {
            stream: std::mem::replace(&mut self.stream, Stream::Taken),
            passed: std::mem::take(&mut self.passed),
            fixed,
        }))
    }
}

/// Asks a server for the session's state. `None` if it does not answer in time: the connection cannot be used again,
/// since an answer may be incomplete.
async fn examine(stream: &mut Stream, session: &SessionState) -> Option<Examined> {
    let (mut examination, question) = Examination::new(session);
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
    session: &MovingSession,
) -> Result<(), Option<LoginError>> {
    let database = &session.identity.startup.database;
    let scan = Scan {
        server: primary.clone(),
        epoch,
        database: database.to_owned(),
        is_old_primary: false,
    };
    let effects = proxy.superuser.effects(proxy, &scan).await?;
    effects.allow(&session.state).map_err(|why| {
        let first = effects.obstacles().first();
            let object = first.map_or("a custom parameter that the old server did not have", String::as_str).escape_debug();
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
struct LoginAttempt {
    stream: Stream,
    login: Login,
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
        verify(proxy, next, &login_attempt.stream, session).await?;
        Ok::<_, Option<LoginError>>(login_attempt)
    };
    let rerouted = routes.when(|routes| routes.rw.as_ref().or(routes.next.as_ref()) != Some(next));
    tokio::select! {
        logged_in = tokio::time::timeout(LOGIN_TIMEOUT, attempt) => Some(PreparedSession {
            endpoint: next.clone(),
            login_attempt: logged_in.ok()?.ok()?,
        }),
        _ = rerouted => None,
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
    session: &MovingSession,
) -> Result<LoggedIn, Option<LoginError>> {
    let login_attempt = LoginAttempt::begin(proxy, endpoint, At::Primary, session).await?;
    let logged_in = login_attempt.finish().await?;
    verify(proxy, endpoint, &logged_in.0, session).await?;
    Ok(logged_in)
}

/// Checks that this server admits the client too, and that the new session got the same role settings as the old one. Runs after the
/// login, because the settings may change at any time. `Err(None)` if that cannot be read yet.
async fn verify(
    proxy: &ProxyState,
    endpoint: &Endpoint,
    stream: &Stream,
    session: &MovingSession,
) -> Result<(), Option<LoginError>> {
    let Identity {
        origin,
        startup,
        demand,
        defaults,
        ..
    } = &*session.identity;
    let evidence = Evidence::read(proxy, endpoint, startup).await;
    let admission = Admission::decide(proxy, &evidence, (*origin, startup), stream).await;
    match (
        admission.and_then(|it| it.verify(proxy, Some(*demand))),
        evidence.role,
    ) {
        (Err(Refusal::RulesUnknown), _) | (_, None) => Err(proxy
            .superuser
            .is_rejected(endpoint)
            .await
            .then_some(LoginError::ProxyRejected)),
        (Err(_), _) => Err(Some(LoginError::NotAdmitted)),
        (Ok(()), Some(role)) if role.defaults != *defaults => Err(Some(LoginError::OtherDefaults)),
        (Ok(()), Some(_)) => Ok(()),
    }
}

impl LoginAttempt {
    async fn begin(
        proxy: &Arc<ProxyState>,
        endpoint: &Endpoint,
        at: At,
        session: &MovingSession,
    ) -> Result<Self, Option<LoginError>> {
        // The superuser's connection is needed after the log-in; open it at the same time.
        let (stream, _) = tokio::join!(
            server::connect_tls(proxy, endpoint, session.identity.origin.is_encrypted),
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
        let mut received = Vec::new();
        loop {
            if received.is_empty() {
                received.reserve(8 << 10);
                if self.stream.read_buf(&mut received).await.map_err(|_| None)? == 0 {
                    return Err(None);
                }
            }
            let step = self.login.feed(&received)?;
            received.clear();
            match step {
                Step::More => {}
                Step::Send(bytes) => received = self.send(&bytes).await.map_err(|_| None)?,
                Step::AwaitingPromotion => return Ok(None),
                Step::Done(state) => return Ok(Some(state)),
            }
        }
    }

    /// Sends all bytes and reads what the server answers meanwhile: the server may not read on before that.
    async fn send(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let mut received = Vec::new();
        let mut writing = pin!(async {
            writer.write_all(bytes).await?;
            writer.flush().await
        });
        loop {
            tokio::select! {
                biased;
                written = &mut writing => return written.map(|()| received),
                got = reader.read_buf(&mut received) => if got? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                },
            }
        }
    }

    async fn finish(mut self) -> Result<LoggedIn, Option<LoginError>> {
        let state = self.drive().await?.ok_or(None)?;
        Ok((self.stream, state))
    }
}
