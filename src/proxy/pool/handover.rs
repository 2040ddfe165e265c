//! The two halves of a change of connection: the state of one session is read back, and that of the next is restored.

use super::objects::Objects;
use super::{Claim, PoolKey, Scheduler, Server, Slot, Vacated, shared};
use crate::cluster::{Endpoint, Epoch};
use crate::config::MoveSessions;
use crate::proxy::error_response::Refusal;
use crate::proxy::messages::{PoolOptions, Routes};
use crate::proxy::moving::{self, LOGIN_TIMEOUT, LoginAttempt, MovingSession};
use crate::proxy::relay::read_more;
use crate::proxy::server::route_changed;
use crate::proxy::session::{
    At, BackendState, Effects, Examined, Fixed, Login, LoginError, Scope, SessionState, encode, fatal_error,
    required_scope, shared_options,
};
use crate::proxy::state::{ProxyState, SessionSignal};
use crate::proxy::stream::Stream;
use crate::proxy::superuser::{Profile, Scan, ScanError};
use matriarch_raft::{Awaited, Latest};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

/// The first and the longest pause before a server that did not accept a connection is tried again.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(640));

/// How long a closed connection counts while its backend is still running a query.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Closes a connection, and keeps what counts it until its backend has reacted. `is_idle`: no request of a client is incomplete.
pub(super) fn close(mut stream: Stream, is_idle: bool, counted: impl Send + 'static) {
    tokio::spawn(timeout(EXIT_TIMEOUT, async move {
        let _counted = counted;
        if is_idle {
            stream.send(&encode(b'X', &[])).await?;
        }
        stream.shutdown().await?;
        read_more(&mut stream, &mut Vec::new()).await
    }));
}

/// The digest in a [`PoolKey`].
pub(super) fn login_digest(startup: &[u8], is_encrypted: bool, profile: Profile) -> [u8; 32] {
    let profile = [profile.password, profile.settings, profile.tuning, profile.role];
    Sha256::digest(
        [
            profile.as_flattened(),
            &[u8::from(is_encrypted)],
            &shared_options(startup),
        ]
        .concat(),
    )
    .into()
}

/// The pool of a session at one server.
pub(super) struct Membership {
    pub(super) key: PoolKey,
    pub(super) server: Arc<Server>,
    pub(super) objects: Arc<Objects>,
    pub(super) scan: Scan,
}

impl Membership {
    pub(super) fn new(proxy: &ProxyState, endpoint: &Endpoint, key: PoolKey, database: &str) -> Arc<Self> {
        Arc::new(Self {
            key,
            server: shared(&proxy.pools.servers, endpoint.clone()),
            objects: shared(&proxy.pools.databases, (endpoint.clone(), database.to_owned())),
            scan: Scan {
                server: endpoint.clone(),
                epoch: key.0.unwrap_or_else(|| proxy.routes.latest().epoch),
                database: database.to_owned(),
                is_old_primary: false,
            },
        })
    }

    async fn effects(
        &self,
        proxy: &ProxyState,
        options: PoolOptions,
        is_old_primary: bool,
    ) -> Result<Arc<Effects>, ScanError> {
        if let Some(effects) = self.objects.recent(self.scan.epoch, 1) {
            return Ok(effects);
        }
        let scan = Scan {
            is_old_primary,
            ..self.scan.clone()
        };
        Box::pin(self.objects.effects(proxy, &scan, options.pins_unknown_code)).await
    }
}

/// What was found out about a session that is to give up its connection.
pub(super) enum Finding {
    /// Nothing can have changed its tracked state.
    AsTracked(SessionState),
    /// The server has listed its state.
    Listed(Examined),
    /// Its database has an object whose effect cannot be read back.
    Hidden,
    /// The server has not answered.
    Unknown,
}

/// The reading back of a session's state.
pub(super) struct Inspection {
    pub(super) pool: Arc<Membership>,
    pub(super) options: PoolOptions,
    pub(super) suspected: Option<Scope>,
    /// The primary is about to stop.
    pub(super) is_urgent: bool,
    pub(super) stream: Stream,
    /// The connection was lost or has not answered in time, and cannot be used again.
    pub(super) has_failed: bool,
    /// Messages for the client that have arrived meanwhile.
    pub(super) passed: Vec<u8>,
}

impl Inspection {
    pub(super) async fn run(&mut self, proxy: &ProxyState, mut session: SessionState) -> Finding {
        let pool = self.pool.clone();
        let effects = pool.effects(proxy, self.options, self.is_urgent);
        // A server that is about to stop may be gone when the scan has ended.
        let is_early = self.is_urgent && pool.objects.recent(pool.scan.epoch, 1).is_none();
        let early = async {
            if is_early {
                Some(self.examine(&session, Scope::All).await)
            } else {
                None
            }
        };
        let (early, Ok(effects)) = tokio::join!(early, effects) else {
            return Finding::Unknown;
        };
        let has_new_names = effects.add_names_to(&mut session);
        match (required_scope(self.suspected, &effects), early) {
            _ if effects.is_hidden() => Finding::Hidden,
            (_, Some(found)) if !has_new_names => found,
            (Some(scope), _) => self.examine(&session, scope).await,
            (None, _) => Finding::AsTracked(session),
        }
    }

    async fn examine(&mut self, session: &SessionState, scope: Scope) -> Finding {
        if self.has_failed {
            return Finding::Unknown;
        }
        let Some(mut found) = Box::pin(moving::examine(&mut self.stream, session, scope)).await else {
            self.has_failed = true;
            return Finding::Unknown;
        };
        self.passed.append(&mut found.passed);
        if found.is_refused {
            Finding::Unknown
        } else {
            Finding::Listed(found)
        }
    }
}

/// Why a session got no connection.
pub(super) enum Unserved {
    Refused(Refusal),
    Login(LoginError),
}

impl Unserved {
    pub(super) fn to_message(&self) -> Vec<u8> {
        match self {
            Self::Refused(refusal) => refusal.to_message(),
            Self::Login(why) => fatal_error(
                "57P01",
                "terminating connection because the session could not be restored on a server connection",
                Some(&format!("The query was not executed: {why}.")),
                Some("Reconnect to the database."),
            ),
        }
    }
}

/// A connection that has the session's settings.
pub(super) type Acquired = (Slot, Stream, BackendState);

/// The wait for a connection.
pub(super) struct Acquisition {
    pub(super) pool: Arc<Membership>,
    pub(super) options: PoolOptions,
    pub(super) session: MovingSession,
    /// The last connection was lost before the session's state could be read back.
    pub(super) is_unverified: bool,
    pub(super) claim: Claim,
    pub(super) signal: Arc<SessionSignal>,
}

impl Acquisition {
    pub(super) async fn run(&mut self, proxy: &Arc<ProxyState>) -> Result<Acquired, Unserved> {
        let limit = Duration::from_millis(self.options.wait_ms);
        let attempts = async {
            let mut pause = RETRY.0;
            loop {
                self.route(proxy).await?;
                let pool = self.pool.clone();
                let epoch = pool.key.0;
                let acquired = tokio::select! {
                    biased;
                    acquired = self.attempt(proxy) => acquired?,
                    () = route_changed(&proxy.routes, &pool.scan.server, epoch), if epoch.is_some() => continue,
                };
                match acquired {
                    Some(acquired) if epoch.is_none_or(|epoch| proxy.is_open(epoch)) => return Ok(acquired),
                    _ => drop(timeout(pause, proxy.routes.subscribe().changed()).await),
                }
                pause = (2 * pause).min(RETRY.1);
            }
        };
        timeout(limit, attempts)
            .await
            .unwrap_or(Err(Unserved::Refused(Refusal::PoolTimeout)))
    }

    /// Follows the primary. A reader stays with its server, because another one may be behind what it has read.
    async fn route(&mut self, proxy: &ProxyState) -> Result<(), Unserved> {
        let mut routes = proxy.routes.latest();
        let (epoch, digest) = self.pool.key;
        if epoch.is_some() && routes.rw.is_none() {
            let (hold, mut news) = (
                Duration::from_millis(proxy.options.latest().hold_ms),
                proxy.routes.subscribe(),
            );
            let _ = timeout(
                hold,
                news.when(|routes: &Arc<Routes>| routes.rw.is_some() || routes.is_isolated),
            )
            .await;
            routes = proxy.routes.latest();
        }
        match (epoch, &routes.rw) {
            _ if self.pool.scan.epoch < routes.restored => Err(Unserved::Refused(Refusal::Deposed)),
            (None, _) => Ok(()),
            (Some(_), None) => Err(Unserved::Refused(Refusal::NoPrimary)),
            (Some(epoch), Some(primary)) if epoch == routes.epoch && *primary == self.pool.scan.server => {
                Ok(())
            }
            _ if proxy.options.latest().move_sessions == MoveSessions::Never => {
                Err(Unserved::Login(LoginError::Fixed(Fixed::Disabled)))
            }
            (Some(_), Some(primary)) => {
                self.pool = Membership::new(
                    proxy,
                    primary,
                    (Some(routes.epoch), digest),
                    &self.pool.scan.database,
                );
                Ok(())
            }
        }
    }

    /// `None` if another attempt may succeed.
    async fn attempt(&mut self, proxy: &Arc<ProxyState>) -> Result<Option<Acquired>, Unserved> {
        let pool = self.pool.clone();
        if self.is_unverified {
            let effects = match pool.effects(proxy, self.options, false).await {
                Ok(effects) => effects,
                Err(why) => return Option::from(why).map_or(Ok(None), |why| Err(Unserved::Login(why))),
            };
            effects
                .allow(&self.session.state)
                .map_err(|why| Unserved::Login(LoginError::Fixed(why)))?;
        }
        let Some(slot) = pool.server.claim(&self.options, &self.signal, |scheduler| {
            Some(scheduler.enqueue(pool.key, self.claim))
        }) else {
            return Ok(None);
        };
        if let Some((mut attempt, reset)) = slot.granted().await.and_then(|vacated| self.reuse(*vacated)) {
            match timeout(LOGIN_TIMEOUT, Box::pin(attempt.resume(&reset))).await {
                Ok(Some(state)) => return Ok(Some((slot, attempt.stream, state))),
                Ok(None) => {}
                // The backend may be waiting for a lock, and must count until it has exited.
                Err(_) => {
                    slot.with(Scheduler::close);
                    close(attempt.stream, false, slot);
                    return Ok(None);
                }
            }
        }
        let (routes, endpoint) = (proxy.routes.latest(), &pool.scan.server);
        let why =
            if pool.key.0.is_some() || routes.ro.contains(endpoint) || routes.rw.as_ref() == Some(endpoint) {
                match timeout(LOGIN_TIMEOUT, Box::pin(self.open(proxy))).await {
                    Ok(Ok((stream, state))) => {
                        proxy.pools.opened.add(1);
                        self.claim.can_log_in = true;
                        return Ok(Some((slot, stream, state)));
                    }
                    Ok(Err(Some(why))) => Unserved::Login(why),
                    Ok(Err(None)) | Err(_) => return Ok(None),
                }
            } else {
                Unserved::Refused(Refusal::ReplicaGone)
            };
        // After a change of its password, for example, the session can still use the connections of others.
        let may_share = std::mem::take(&mut self.claim.can_log_in)
            && slot.with(|scheduler, ticket| scheduler.has_others(ticket));
        if may_share || matches!(&why, Unserved::Login(why) if why.is_retryable()) {
            Ok(None)
        } else {
            Err(why)
        }
    }

    /// Opens a connection for the session's pool. `Err(None)` if the server could not be reached, or the session has changed its pool.
    async fn open(&mut self, proxy: &Arc<ProxyState>) -> Result<(Stream, BackendState), Option<LoginError>> {
        let pool = self.pool.clone();
        let endpoint = &pool.scan.server;
        let before = self.session.profile_at(proxy, endpoint).await?;
        // After a change of the password, only a successful log-in admits the session to another pool.
        if before.password == self.session.identity.profile.password {
            self.follow(proxy, before)?;
        }
        let opened = LoginAttempt::begin(proxy, endpoint, at(pool.key.0), &self.session)
            .await?
            .finish()
            .await?;
        let after = self.session.profile_at(proxy, endpoint).await.ok();
        self.follow(proxy, after.filter(|after| *after == before).ok_or(None)?)?;
        Ok(opened)
    }

    /// Checks that a connection with this profile belongs to the session's pool. If not, the session changes to the right pool, unless
    /// its queries could have other results there.
    fn follow(&mut self, proxy: &ProxyState, profile: Profile) -> Result<(), Option<LoginError>> {
        let Membership { key, scan, .. } = &*self.pool;
        let digest = login_digest(self.session.state.startup(), self.session.is_encrypted, profile);
        if digest == key.1 {
            return Ok(());
        }
        if profile.settings != self.session.identity.profile.settings {
            return Err(Some(LoginError::OtherDefaults));
        }
        self.pool = Membership::new(proxy, &scan.server, (key.0, digest), &scan.database);
        Err(None)
    }

    /// Prepares to reset a connection and to restore the session on it; the returned bytes begin that.
    fn reuse(&self, vacated: Vacated) -> Option<(Box<LoginAttempt>, Vec<u8>)> {
        let Vacated {
            mut stream,
            state,
            thread,
        } = vacated;
        if thread != self.claim.thread {
            stream.move_to_this_thread().ok()?;
        }
        let (login, reset) = Login::reuse(self.session.state.clone(), state, at(self.pool.key.0));
        Some((Box::new(LoginAttempt { stream, login }), reset))
    }
}

fn at(epoch: Option<Epoch>) -> At {
    epoch.map_or(At::AnyRole, |_| At::Primary)
}
