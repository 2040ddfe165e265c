//! The proxy's own superuser connections: one per server, shared by all sessions.
//!
//! They follow the superuser's `sslmode`; with `prefer`, libpq's default, the proxy retries without TLS if pg_hba.conf rejects
//! the encrypted connection. A server that has not proven its identity gets no password that others could use (`auth_filter`).
//!
//! No server answers for another: a standby may not have replayed the revocation of a role, or the creation of a function.

use super::access_rules::RulesFile;
use super::auth_filter::{AuthFilter, AuthFilterTls};
use super::messages::ProxyRole;
use super::server;
use super::session::{Effects, LoginError, Stored, Verifier};
use super::startup::Startup;
use super::state::{ProxyState, lock};
use super::stream::is_local;
use matriarch_base::clock;
use matriarch_base::sql::{
    DETOUR, DISABLE_TIMEOUTS, EXTENSION_SLOTS, IGNORE_DATABASE_SETTINGS, NO_CONVERSION, Rights,
    SCAN_APPLICATION, is_closed_or_missing,
};
use matriarch_base::tls::client::{Verification, client_config};
use matriarch_core::cluster::{Endpoint, Epoch, Moment};
use matriarch_core::config::MoveSessions;
use matriarch_watch::{Awaited, Latest};
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, NoTls, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The time limit for connecting, and for a query.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a server has refused the superuser, in milliseconds: every log-in waits for this attempt. After other failures
/// the pause is as long as the attempt took.
const RETRY_REFUSED_MS: u64 = 5_000;

const SYSTEM_IDENTIFIER: &str = "SELECT system_identifier FROM pg_catalog.pg_control_system()";
const ROLE: &str = include_str!("role.sql");
const RULES: &str = include_str!("hba.sql");
/// The role's query is run for every login.
const FOR_LOGINS: &str = "SET plan_cache_mode = force_generic_plan";
/// The custom parameters in the configuration files, as objects that set them. Servers may differ in these too. The daemon's own,
/// `$1` among them, are left out: a session must not carry them along, and reading any back prolongs a switchover.
const PLACEHOLDERS: &str = "SELECT 'parameter ' || name, 'SET ' || name FROM pg_file_settings WHERE strpos(name, '.') > 0 \
    AND name NOT LIKE 'matriarch.%' AND name <> $1 AND lower(name COLLATE \"C\") NOT IN (SELECT lower(name COLLATE \"C\") \
    FROM pg_catalog.pg_show_all_settings())";
const OBJECTS: &str = include_str!("objects.sql");
/// A database with this many objects to read is not judged.
const MAX_OBJECTS: u16 = 20_000;
/// How long the result of a scan is used, in milliseconds; enough for all sessions that are moved together.
const SCAN_VALID_MS: u64 = 5_000;
/// How long the connection of a scan stays open if sessions have to be examined again. A switchover waits for it.
const SCAN_LINGER: Duration = Duration::from_millis(50);
/// The number of databases for which a switchover is prepared; each takes a connection at both servers.
const PREPARED_DATABASES: usize = 4;
/// How long the connection for an expected scan is kept.
const PREPARATION_LIFETIME: Duration = Duration::from_secs(30);
/// The interval at which a scan asks whether its server has been promoted.
const PROMOTION_POLL: Duration = Duration::from_millis(5);
/// How long a connection to [`DETOUR`] is used, ms.
const DETOUR_MS: u64 = 1_000;
/// The `application_name` of the other connections.
pub(super) const APPLICATION: &str = "matriarch proxy";

/// What a server stores about a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RoleRecord {
    /// The stored form of the role's password.
    pub(crate) stored: Stored,
    /// Whether the role is a superuser; `None` if it does not exist.
    pub(crate) is_superuser: Option<bool>,
    /// The role itself, and those that it is a member of.
    pub(crate) groups: Vec<String>,
    /// A digest of its defaults from `ALTER ROLE` and `ALTER DATABASE`.
    pub(crate) defaults: Vec<u8>,
    /// When the server last read its configuration files.
    pub(crate) loaded_at: SystemTime,
}

/// An open connection and its prepared query for roles.
#[derive(Clone)]
struct Connection {
    client: Arc<Client>,
    role: Statement,
    /// When it is replaced, if it is to [`DETOUR`].
    expires_at: Option<Moment>,
}

impl Connection {
    fn is_usable(&self) -> bool {
        !self.client.is_closed() && self.expires_at.is_none_or(|at| clock::now() < at)
    }

    async fn open(own_role: &ProxyRole, server: &Endpoint, system: Option<u64>) -> Result<Self, Failure> {
        let connecting = async {
            let (client, expires_at) =
                match connect(own_role, server, &own_role.database, APPLICATION, system).await {
                    Err(Failure::NoDatabase) => {
                        let client = Box::pin(connect(own_role, server, DETOUR, APPLICATION, system)).await?;
                        (client, Some(clock::now().plus(DETOUR_MS)))
                    }
                    usual => (usual?, None),
                };
            client
                .batch_execute(&format!("{NO_CONVERSION}; {FOR_LOGINS}"))
                .await?;
            let role = client.prepare(ROLE).await?;
            Ok(Self {
                client: Arc::new(client),
                role,
                expires_at,
            })
        };
        tokio::time::timeout(TIMEOUT, connecting)
            .await
            .unwrap_or(Err(Failure::Network))
    }
}

/// Logs in at this server as the proxy does, on a new connection.
///
/// # Errors
/// The proxy could not read the roles and rules there, and would refuse the server's clients.
pub async fn check_login(role: &ProxyRole, server: &Endpoint) -> Result<(), Failure> {
    Connection::open(role, server, None).await.map(drop)
}

/// The state of the connection to one server.
#[derive(Default)]
enum State {
    #[default]
    None,
    Open(Connection),
    /// The last attempt failed; the next one is made at this time or later.
    Closed(Moment),
    /// The same after the server has rejected the login.
    Rejected(Moment),
}

/// A scan of the objects of one database.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Scan {
    pub(crate) server: Endpoint,
    pub(crate) epoch: Epoch,
    pub(crate) database: String,
    /// Whether the server is the primary that sessions leave.
    pub(crate) is_old_primary: bool,
}

/// When a scan began, and its result.
type ScanResult = (Moment, Arc<OnceCell<Arc<Effects>>>);

/// The superuser connections, by server. Waiting for one server does not delay queries to another.
#[derive(Default)]
pub(crate) struct SuperuserConnections {
    servers: Mutex<HashMap<Endpoint, Arc<tokio::sync::Mutex<State>>>>,
    scans: Mutex<HashMap<Scan, ScanResult>>,
    /// The scans that will follow a switchover which is being prepared, with their connections once these are open.
    expected: Mutex<HashMap<(Endpoint, String), Option<Client>>>,
}

impl SuperuserConnections {
    /// The connection to this server.
    pub(crate) async fn to(&self, proxy: &ProxyState, server: &Endpoint) -> Option<Arc<Client>> {
        Some(self.connection(proxy, server).await?.client)
    }

    /// Whether this server has rejected the last login.
    pub(crate) async fn is_rejected(&self, server: &Endpoint) -> bool {
        matches!(*self.state(server).lock().await, State::Rejected(_))
    }

    /// Reads a role from this server.
    pub(crate) async fn role(
        &self,
        proxy: &ProxyState,
        server: &Endpoint,
        startup: &Startup,
    ) -> Option<RoleRecord> {
        let connection = self.connection(proxy, server).await?;
        let parameters: [&(dyn ToSql + Sync); 2] = [&startup.user, &startup.database];
        let query = connection.client.query_one(&connection.role, &parameters);
        let row = match tokio::time::timeout(TIMEOUT, query).await {
            Ok(Ok(row)) => row,
            Ok(Err(error)) if error.code() != Some(&SqlState::INSUFFICIENT_PRIVILEGE) => return None,
            // The connection hangs, or its role is no longer a superuser. The next one uses the current options.
            _ => {
                self.forget(server, &connection).await;
                return None;
            }
        };
        let groups: Vec<&[u8]> = row.try_get(2).ok()?;
        Some(RoleRecord {
            stored: row
                .try_get::<_, Option<&str>>(0)
                .ok()?
                .map_or(Stored::Nothing, stored),
            is_superuser: row.try_get(1).ok()?,
            groups: Vec::from_iter(
                groups
                    .iter()
                    .map(|name| String::from_utf8_lossy(name).into_owned()),
            ),
            defaults: row.try_get(3).ok()?,
            loaded_at: row.try_get(4).ok()?,
        })
    }

    /// Reads this server's pg_hba.conf.
    pub(super) async fn rules(&self, proxy: &ProxyState, server: &Endpoint) -> Option<RulesFile> {
        let client = self.connection(proxy, server).await?.client;
        let file_errors = [SqlState::UNDEFINED_FILE, SqlState::INSUFFICIENT_PRIVILEGE];
        let row = match tokio::time::timeout(TIMEOUT, client.query_typed(RULES, &[]))
            .await
            .ok()?
        {
            Ok(mut rows) => rows.pop()?,
            Err(error) => return file_errors.contains(error.code()?).then(RulesFile::default),
        };
        let json: Option<&[u8]> = row.try_get(0).ok()?;
        Some(RulesFile {
            rules: json.map(super::hba::parse).transpose().ok()?,
            is_edited: row.try_get(1).ok()?,
        })
    }

    /// What the objects of a database can leave in a session. Sessions that are moved together share one scan.
    pub(crate) async fn effects(&self, proxy: &ProxyState, scan: &Scan) -> Result<Arc<Effects>, ScanError> {
        let cell = {
            let mut all = lock(&self.scans);
            let now = clock::now();
            all.retain(|_, (begun, _)| now.since(*begun) < SCAN_VALID_MS);
            let (_, cell) = all.entry(scan.clone()).or_insert_with(|| (now, Arc::default()));
            cell.clone()
        };
        let scanning =
            cell.get_or_try_init(
                async || match self::scan(proxy, scan, !scan.is_old_primary).await {
                    // The query is expensive, so a failure is a result too.
                    Err(ScanError::Failed) => Ok(Arc::new(unread_effects())),
                    scanned => scanned.map(Arc::new),
                },
            );
        scanning.await.cloned()
    }

    /// Removes a failed connection, unless it has already been replaced.
    async fn forget(&self, server: &Endpoint, failed: &Connection) {
        let state = self.state(server);
        let mut state = state.lock().await;
        if matches!(&*state, State::Open(known) if Arc::ptr_eq(&known.client, &failed.client)) {
            *state = State::None;
        }
    }

    fn state(&self, server: &Endpoint) -> Arc<tokio::sync::Mutex<State>> {
        lock(&self.servers).entry(server.clone()).or_default().clone()
    }

    async fn connection(&self, proxy: &ProxyState, server: &Endpoint) -> Option<Connection> {
        let state = self.state(server);
        let mut state = state.lock().await;
        match &*state {
            State::Open(connection) if connection.is_usable() => return Some(connection.clone()),
            State::Closed(until) | State::Rejected(until) if clock::now() < *until => return None,
            _ => {}
        }
        let own_role = proxy.options.latest().own_role.clone()?;
        let system = proxy.routes.latest().system_id;
        let begun = clock::now();
        *state = match Connection::open(&own_role, server, system).await {
            Ok(connection) => State::Open(connection),
            Err(Failure::Refused(_)) => State::Rejected(begun.plus(RETRY_REFUSED_MS)),
            Err(Failure::Network | Failure::NoDatabase) => {
                State::Closed(clock::now().plus(clock::now().since(begun)))
            }
        };
        match &*state {
            State::Open(connection) => Some(connection.clone()),
            _ => None,
        }
    }
}

/// If a switchover is being prepared, does for this database what clients would otherwise wait for: scans the old primary,
/// and connects to the next. An object that is created afterwards is found by the scan of the new primary, which alone permits a move.
pub(crate) fn prepare_switchover(proxy: &Arc<ProxyState>, database: &str) -> Option<()> {
    let routes = proxy.routes.latest();
    let options = proxy.options.latest();
    let key = (routes.next.clone()?, database.to_owned());
    let old = Scan {
        server: routes.rw.clone()?,
        epoch: routes.epoch,
        database: key.1.clone(),
        is_old_primary: true,
    };
    if options.move_sessions == MoveSessions::Never {
        return None;
    }
    let own_role = options.own_role.clone()?;
    let mut expected = lock(&proxy.superuser.expected);
    if expected.len() >= PREPARED_DATABASES || expected.contains_key(&key) {
        return None;
    }
    expected.insert(key.clone(), None);
    let proxy = proxy.clone();
    tokio::spawn(async move {
        let shared = &proxy.superuser;
        let mut news = proxy.routes.subscribe();
        let scan_old = async {
            // Custom parameters are read back while the connection of a scan delays the shutdown, so that scan is repeated.
            if let Ok(effects) = scan(&proxy, &old, false).await
                && !effects.sets_custom_parameters()
            {
                lock(&shared.scans)
                    .entry(old)
                    .or_insert((clock::now(), Arc::new(Arc::new(effects).into())));
            }
        };
        let connect_next = async {
            if let Ok(client) = connect(&own_role, &key.0, &key.1, APPLICATION, routes.system_id).await {
                // This fills the caches of the backend.
                read_effects(&client).await;
                lock(&shared.expected).insert(key.clone(), Some(client));
            }
        };
        let is_over = news.when(|routes| routes.rw.is_some() && routes.next.as_ref() != Some(&key.0));
        let work = async { tokio::join!(scan_old, connect_next, is_over) };
        let _ = tokio::time::timeout(PREPARATION_LIFETIME, Box::pin(work)).await;
        lock(&shared.expected).remove(&key);
    });
    Some(())
}

/// Why the objects of a database were not read.
pub(crate) enum ScanError {
    /// The server did not accept the connection.
    Unreachable,
    /// The server rejected the login.
    Rejected,
    /// The query has failed or timed out, or there are too many objects.
    Failed,
}

impl From<ScanError> for Option<LoginError> {
    /// `None` if a session should wait for another attempt.
    fn from(error: ScanError) -> Self {
        matches!(error, ScanError::Rejected).then_some(LoginError::ProxyRejected)
    }
}

/// The effects of objects that could not be read.
fn unread_effects() -> Effects {
    let mut unknown = Effects::default();
    unknown.add("an object that could not be read in time", None);
    unknown
}

/// Reads what the objects of a database can leave in a session. `awaits_promotion`: the server may still be a standby.
async fn scan(proxy: &ProxyState, scan: &Scan, awaits_promotion: bool) -> Result<Effects, ScanError> {
    let own_role = proxy
        .options
        .latest()
        .own_role
        .clone()
        .ok_or(ScanError::Unreachable)?;
    let system = proxy.routes.latest().system_id;

    let key = (scan.server.clone(), scan.database.clone());
    let prepared = lock(&proxy.superuser.expected)
        .get_mut(&key)
        .and_then(Option::take);
    let connecting = async {
        match prepared.filter(|client| awaits_promotion && !client.is_closed()) {
            Some(client) => Ok(client),
            None => connect(&own_role, &scan.server, &scan.database, SCAN_APPLICATION, system).await,
        }
    };
    let client = match tokio::time::timeout(TIMEOUT, connecting).await {
        Ok(Ok(client)) => client,
        Ok(Err(Failure::Refused(_))) => return Err(ScanError::Rejected),
        Ok(Err(Failure::Network | Failure::NoDatabase)) | Err(_) => return Err(ScanError::Unreachable),
    };
    let early = if awaits_promotion {
        tokio::time::timeout(TIMEOUT, read_during_promotion(&client)).await
    } else {
        Ok(None)
    };
    let read = match early.map_err(|_| ScanError::Unreachable)? {
        Some(effects) => Ok(Some(effects)),
        None => tokio::time::timeout(2 * TIMEOUT, read_effects(&client)).await,
    };
    let failure = if client.is_closed() {
        ScanError::Unreachable
    } else {
        ScanError::Failed
    };
    let effects = read.ok().flatten().ok_or(failure)?;
    if scan.is_old_primary && effects.sets_custom_parameters() {
        tokio::spawn(async move {
            tokio::time::sleep(SCAN_LINGER).await;
            drop(client);
        });
    }
    Ok(effects)
}

/// Waits until the server is a primary or the connection is closed. Reads the objects meanwhile, and returns the result if the server has
/// replayed nothing since.
async fn read_during_promotion(client: &Client) -> Option<Effects> {
    let mut early = None;
    while !client.is_closed() {
        match Recovery::of(client).await {
            Some(now) if now.has_ended => return early.filter(|(at, _)| *at == now.replayed)?.1,
            Some(now) if now.is_caught_up && early.is_none() => {
                early = Some((now.replayed, read_effects(client).await));
            }
            _ => tokio::time::sleep(PROMOTION_POLL).await,
        }
    }
    None
}

/// Reads and judges the objects of the connection's database; `None` if that fails or there are too many.
pub async fn read_effects(client: &Client) -> Option<Effects> {
    let mut rows = client.query(OBJECTS, &[&i64::from(MAX_OBJECTS)]).await.ok()?;
    match client
        .query_typed(PLACEHOLDERS, &[(&EXTENSION_SLOTS, Type::TEXT)])
        .await
    {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {}
        parameters => rows.extend(parameters.ok()?),
    }
    if rows.len() >= usize::from(MAX_OBJECTS) {
        return None;
    }
    let mut effects = Effects::default();
    for row in &rows {
        let [object, definition] = [0, 1].map(|column| row.try_get::<_, Option<&str>>(column).ok());
        effects.add(
            object?.unwrap_or("a dropped object"),
            definition?.map(str::as_bytes),
        );
    }
    Some(effects)
}

fn stored(text: &str) -> Stored {
    match (Verifier::parse(text), text.strip_prefix("md5")) {
        (Some(verifier), _) => Stored::Scram(verifier),
        (None, Some(hash)) => Stored::Md5(hash.to_owned()),
        (None, None) => Stored::Nothing,
    }
}

/// Why connecting failed.
pub enum Failure {
    /// The server refuses the role, or another server answers at its address. Retrying soon is useless.
    Refused(String),
    /// The database accepts no connections, or does not exist.
    NoDatabase,
    /// The server may answer soon.
    Network,
}

impl Failure {
    fn refused(why: impl ToString) -> Self {
        Self::Refused(why.to_string())
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(cause) = std::error::Error::source(&error) else {
            return Self::Network;
        };
        match (
            error.as_db_error(),
            cause.downcast_ref::<io::Error>().map(io::Error::kind),
        ) {
            // `invalid_authorization_specification`: rejected by pg_hba.conf, or a wrong password.
            (Some(error), _) if error.code().code().starts_with("28") => Self::refused(error.message()),
            (Some(error), _) if is_closed_or_missing(error.code().code()) => Self::NoDatabase,
            // The role may not set the session's parameters.
            (Some(error), _) if *error.code() == SqlState::INSUFFICIENT_PRIVILEGE => {
                Self::refused("the role is not a superuser")
            }
            // `AuthFilter` has rejected the request, the certificate is not trusted, or a password or TLS is missing.
            (None, None | Some(io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData)) => {
                Self::refused(cause)
            }
            _ => Self::Network,
        }
    }
}

/// The state of a server's recovery.
struct Recovery {
    has_ended: bool,
    /// The end of the replayed WAL; it does not change after a promotion.
    replayed: Option<String>,
    /// All received WAL has been replayed.
    is_caught_up: bool,
}

impl Recovery {
    async fn of(client: &Client) -> Option<Self> {
        const SQL: &str = "SELECT NOT pg_is_in_recovery(), pg_last_wal_replay_lsn()::text, \
            (pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn()) IS TRUE";
        let rows = tokio::time::timeout(TIMEOUT, client.query_typed(SQL, &[])).await;
        let row = rows.ok()?.ok()?.pop()?;
        Some(Self {
            has_ended: row.try_get(0).ok()?,
            replayed: row.try_get(1).ok()?,
            is_caught_up: row.try_get(2).ok()?,
        })
    }
}

async fn connect(
    own_role: &ProxyRole,
    server: &Endpoint,
    database: &str,
    application: &str,
    system: Option<u64>,
) -> Result<Client, Failure> {
    let mut config = Config::new();
    config
        .user(&own_role.username)
        .dbname(database)
        .application_name(application)
        .options(format!(
            "{} -c statement_timeout={}",
            Rights::Superuser.options(None),
            TIMEOUT.as_millis()
        ));
    if let Some(password) = &own_role.password {
        config.password(password);
    }
    let client = connect_tcp(own_role, config, server).await?;
    let found: i64 = client.query_one(SYSTEM_IDENTIFIER, &[]).await?.try_get(0)?;
    // Another server at that address could claim anything.
    if system.is_some_and(|system| system != found.cast_unsigned()) {
        return Err(Failure::refused("the server belongs to another cluster"));
    }
    client
        .batch_execute(&format!("{DISABLE_TIMEOUTS}; {IGNORE_DATABASE_SETTINGS}"))
        .await?;
    Ok(client)
}

async fn connect_tcp(own_role: &ProxyRole, mut config: Config, server: &Endpoint) -> Result<Client, Failure> {
    let sslmode = own_role.sslmode.as_deref().unwrap_or("prefer");
    let verification = match sslmode {
        "verify-ca" => Verification::Signed,
        "verify-full" => Verification::Named,
        _ => Verification::Anybody,
    };
    let is_proven = verification != Verification::Anybody;
    let tls = client_config(verification, own_role.sslrootcert.as_deref(), None).map_err(Failure::refused)?;
    let mut tls = MakeRustlsConnect::new(tls);
    // Whether to use TLS, for each attempt.
    let attempts: &[bool] = match sslmode {
        "disable" => &[false],
        "allow" => &[false, true],
        "prefer" => &[true, false],
        _ => &[true],
    };
    let mut failures = Vec::new();
    for encrypted in attempts {
        let stream = server::connect(server).await.map_err(|_| Failure::Network)?;
        let is_here = is_local(&stream);
        let connected = if *encrypted {
            let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, &server.host);
            let tls = AuthFilterTls {
                tls: tls.map_err(Failure::refused)?,
                trusted: is_proven || is_here,
            };
            spawn_connection(config.ssl_mode(SslMode::Require).connect_raw(stream, tls).await)
        } else {
            let stream = AuthFilter::new(stream, is_here);
            spawn_connection(config.ssl_mode(SslMode::Disable).connect_raw(stream, NoTls).await)
        };
        match connected {
            Ok(client) => return Ok(client),
            Err(error) => failures.push(Failure::from(error)),
        }
    }
    // pg_hba.conf often rejects one kind of encryption, which must not hide why the other failed.
    let reasons = failures.into_iter().map(|failure| match failure {
        Failure::Refused(why) => Ok(why),
        other => Err(other),
    });
    let mut reasons = reasons.collect::<Result<Vec<_>, _>>()?;
    reasons.dedup();
    Err(Failure::Refused(reasons.join("; then ")))
}

/// Spawns the task that drives a connection and returns its client, which notices when the connection ends.
fn spawn_connection<C>(
    connected: Result<(Client, C), tokio_postgres::Error>,
) -> Result<Client, tokio_postgres::Error>
where
    C: Future<Output = Result<(), tokio_postgres::Error>> + Send + 'static,
{
    let (client, connection) = connected?;
    tokio::spawn(async move { drop(connection.await) });
    Ok(client)
}
