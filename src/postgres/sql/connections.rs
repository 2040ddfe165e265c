//! Connections to the local server, each opened over the first route that works.

use super::own_database::Obstruction;
use super::probe::{self, Loaded};
use super::routes::{ConnectError, Route, routes};
use super::session::{STATEMENT_TIMEOUT, refused, with_timeout};
use super::spare_connections::{Purpose, SpareConnections};
use super::startup::Encoding;
use crate::{Postgres, PostgresError, Probe};
use matriarch_base::task::OwnedTask;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::Duration;
use tokio_postgres::types::{FromSqlOwned, ToSql};
use tokio_postgres::{Client, Row, Statement};

/// So many connections are always reused; more only while a third of `max_connections` is left for clients.
const ALWAYS_REUSED: usize = 8;
const HAS_ROOM: &str = "SELECT count(*) * 3 <= current_setting('max_connections')::int * 2 FROM pg_stat_get_activity(NULL) \
    WHERE backend_type = 'client backend'";
/// Time in which the server notices that connections were closed.
const CLOSED_WITHIN: Duration = Duration::from_millis(50);

/// Open connections by their database; the usual one has an empty name.
type Reused = BTreeMap<String, Arc<Connection>>;

/// The parameters of a statement.
pub(crate) type Parameters<'a> = [&'a (dyn ToSql + Sync)];

/// The connections to the local server as its superuser.
pub struct Connections {
    /// The data directory of the server, which identifies it.
    pub(super) data_dir: PathBuf,
    /// The routes to the server, the preferred one first.
    pub(super) routes: RwLock<Vec<Route>>,
    pub(super) spares: Mutex<SpareConnections>,
    /// The connection of the last [`Self::rows`], unless a statement is using it.
    idle: Mutex<Option<Arc<Connection>>>,
    /// The connection for the next proof, and the `synchronous_standby_names` with which its backend started.
    ahead: Mutex<Option<(String, Arc<Connection>)>>,
    /// `None` unless all statements share a connection for each database.
    pub(super) reused: Option<Mutex<Reused>>,
    /// The connection of the last probe.
    pub(super) probed: Mutex<Weak<Connection>>,
    /// What kept sessions out of the usual database when it was last examined.
    pub(super) obstruction: Mutex<Option<Obstruction>>,
}

impl Connections {
    pub(crate) fn new(postgres: &Postgres) -> Self {
        Self {
            data_dir: postgres.data_dir().to_owned(),
            routes: RwLock::new(routes(postgres.setup(), postgres.owner())),
            spares: Mutex::default(),
            idle: Mutex::default(),
            ahead: Mutex::default(),
            reused: None,
            probed: Mutex::default(),
            obstruction: Mutex::default(),
        }
    }

    /// Uses the settings of `postgres` for new connections; open ones are kept.
    pub fn renew(&self, postgres: &Postgres) {
        *self.routes.write().unwrap_or_else(PoisonError::into_inner) =
            routes(postgres.setup(), postgres.owner());
    }

    /// The name of the usual database.
    pub(crate) fn database(&self) -> String {
        let routes = self.routes.read().unwrap_or_else(PoisonError::into_inner);
        routes
            .first()
            .map(|route| route.database.clone())
            .unwrap_or_default()
    }

    pub(super) fn ahead(&self) -> MutexGuard<'_, Option<(String, Arc<Connection>)>> {
        self.ahead.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A connection for short statements: a new one, or a spare one if the server rejects logins.
    pub(crate) async fn connect(&self) -> Result<OpenConnection, PostgresError> {
        self.connect_for(Purpose::Short).await
    }

    /// Runs one short statement, and returns its rows. It must leave no state in the session and be safe to repeat.
    ///
    /// The connection is kept for the next such statement, because a failover needs a dozen and starting a backend takes longer than any
    /// of them. It is never used by two statements at once, and is closed after an error or a timeout.
    pub(crate) async fn rows(
        &self,
        what: &'static str,
        sql: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>, PostgresError> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let work = async {
            let mut kept = idle().take().filter(|connection| self.is_usable(connection));
            loop {
                let (connection, is_new, is_shared) = match kept.take() {
                    Some(connection) => (connection, false, false),
                    None => self.connect().await.map(|new| (new.client, true, new.is_spare))?,
                };
                let query = connection.query(sql, parameters);
                let Some(answer) = Box::pin(self.unless_obstructed(&connection, query)).await else {
                    continue;
                };
                match answer {
                    Ok(rows) => {
                        *idle() = Some(connection).filter(|it| !is_shared && !it.is_detour);
                        return Ok(rows);
                    }
                    // The server may have closed the kept connection unnoticed.
                    Err(why)
                        if !is_new
                            && why
                                .as_db_error()
                                .is_none_or(|why| why.code().code().starts_with("57P")) => {}
                    Err(why) => return Err(refused(what)(why)),
                }
            }
        };
        with_timeout(&format!("the statement to {what}"), STATEMENT_TIMEOUT, work).await
    }

    /// A connection to any database, which converts text to UTF-8.
    pub async fn connect_to(&self, database: &str) -> Result<Arc<Connection>, PostgresError> {
        self.reuse(database, || async {
            let connected = self.log_in_to(database.as_bytes(), Encoding::Utf8).await;
            connected
                .map(Arc::new)
                .map_err(|(at, failure)| PostgresError::LogIn {
                    at,
                    why: format!("database {database}: {}", failure.why),
                })
        })
        .await
    }

    /// The open connection to this database if connections are reused, else a new one.
    pub(super) async fn reuse<F: Future<Output = Result<Arc<Connection>, PostgresError>>>(
        &self,
        database: &str,
        open: impl Fn() -> F,
    ) -> Result<Arc<Connection>, PostgresError> {
        let reused = || {
            Some(
                self.reused
                    .as_ref()?
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner),
            )
        };
        let known = reused().and_then(|all| all.get(database).cloned());
        if let Some(known) = known.filter(|known| !known.is_closed() && !known.is_detour) {
            return Ok(known);
        }
        let new = match open().await {
            // The server may have no room for more.
            Err(PostgresError::LogIn { .. })
                if reused().is_some_and(|mut all| !std::mem::take(&mut *all).is_empty()) =>
            {
                tokio::time::sleep(CLOSED_WITHIN).await;
                open().await
            }
            new => new,
        }?;
        let is_few = reused().is_none_or(|all| all.len() < ALWAYS_REUSED);
        if (is_few || new.value("count the connections", HAS_ROOM, &[]).await?)
            && let Some(mut all) = reused()
        {
            all.insert(database.to_owned(), new.clone());
        }
        Ok(new)
    }

    /// A new connection to any database. The error is that of a route which has reached the server, if there is one, with its address.
    pub(super) async fn log_in_to(
        &self,
        database: &[u8],
        encoding: Encoding,
    ) -> Result<Connection, (String, ConnectError)> {
        let routes = self.routes.read().unwrap_or_else(PoisonError::into_inner).clone();
        let mut failures = Vec::new();
        for route in &routes {
            match Box::pin(route.connect(&self.data_dir, database, encoding)).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => failures.push((route.at(), failure)),
            }
        }
        let telling = failures
            .into_iter()
            .max_by_key(|(_, failure)| (failure.is_server_error(), failure.code.is_some()));
        Err(telling.unwrap_or_else(|| {
            (
                String::new(),
                "the server has no listen address or socket".to_owned().into(),
            )
        }))
    }

    /// Connects to the usual database over this route.
    pub(super) async fn connect_over(&self, route: &Route) -> Result<Connection, ConnectError> {
        Box::pin(self.with_free_lock_table(|| Box::pin(self.log_in_or_detour(route)))).await
    }

    /// Opens a new connection over the first route that works: pg_hba.conf may reject one route and accept the next, and the
    /// socket may have moved since the node file was last read.
    pub(crate) async fn connect_new(&self) -> Result<OpenConnection, PostgresError> {
        let mut failed: Option<(u8, PostgresError)> = None;
        let routes = self.routes.read().unwrap_or_else(PoisonError::into_inner).clone();
        for route in &routes {
            let (at, failure) = match self.connect_over(route).await {
                Ok(connection) => return Ok(OpenConnection::new(Arc::new(connection), false)),
                Err(failure) => (route.at(), failure),
            };
            let why = failure.why;
            // The most informative error wins: another server at the address, then a rejected login, then no server at all.
            let (weight, error) = match failure.code {
                // The server is starting or stopping (class 57) and reports that on every route.
                Some(code) if code.code().starts_with("57") => {
                    return Err(PostgresError::Unreachable { at, why });
                }
                Some(_) => (1, PostgresError::LogIn { at, why }),
                None => (
                    2 * u8::from(failure.other_server),
                    PostgresError::Unreachable { at, why },
                ),
            };
            if failed.as_ref().is_none_or(|(known, _)| weight >= *known) {
                failed = Some((weight, error));
            }
        }
        Err(failed.map(|(_, why)| why).unwrap_or_else(|| {
            PostgresError::Misconfigured(
                "postgresql.listen: the server has no listen address or socket".to_owned(),
            )
        }))
    }
}

/// Connects, runs one statement and returns its rows, all within `timeout`. `what` is the purpose of the statement, as a verb phrase.
pub(crate) async fn query(
    connecting: impl Future<Output = Result<impl Borrow<Connection>, PostgresError>>,
    timeout: Duration,
    what: &'static str,
    sql: &str,
    parameters: &Parameters<'_>,
) -> Result<Vec<Row>, PostgresError> {
    let work = async {
        let live = connecting.await?;
        live.borrow().query(sql, parameters).await.map_err(refused(what))
    };
    with_timeout(&format!("the statement to {what}"), timeout, work).await
}

/// A client and the task that serves its connection; closed when dropped.
pub struct Connection {
    client: Client,
    /// It is to `template1` instead of the usual database, and must not be kept.
    pub(super) is_detour: bool,
    _task: OwnedTask,
}

impl Connection {
    /// Spawns the task that serves a new connection. The client reports the end of the connection to its user.
    pub(crate) fn spawn((client, connection): (Client, impl Future + Send + 'static)) -> Self {
        let task = tokio::spawn(async move { drop(connection.await) });
        Self {
            client,
            is_detour: false,
            _task: task.into(),
        }
    }

    /// Runs statements that take no parameters.
    pub(crate) async fn run(&self, what: &'static str, sql: &str) -> Result<(), PostgresError> {
        self.batch_execute(sql).await.map_err(refused(what))
    }

    /// Runs statements that contain the verifier of a password, in one transaction. They appear neither in `pg_stat_activity` nor, if they
    /// fail, in the server's log; the settings of the session keep them out of everything else.
    pub(crate) async fn run_secret(&self, what: &'static str, sql: &str) -> Result<(), PostgresError> {
        const BEGIN: &str = "BEGIN; SET LOCAL track_activities = off; SET LOCAL log_min_messages = panic";
        self.run(what, BEGIN).await?;
        let done = self.run(what, sql).await;
        // After an error, this rolls back.
        done.and(self.run(what, "COMMIT").await)
    }

    /// The value that a query of one row and one column returns.
    pub(crate) async fn value<T: FromSqlOwned>(
        &self,
        what: &'static str,
        sql: &str,
        parameters: &Parameters<'_>,
    ) -> Result<T, PostgresError> {
        let row = self.query_one(sql, parameters).await;
        row.and_then(|row| row.try_get(0)).map_err(refused(what))
    }
}

impl std::ops::Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

pub(crate) struct OpenConnection {
    pub(crate) client: Arc<Connection>,
    /// It is a spare connection, which others may use at the same time.
    pub(super) is_spare: bool,
    /// The statement of the probe, and the system identifier.
    prepared: Option<(Statement, i64)>,
    /// The settings that only a reload changes, with the time when the server loaded its configuration.
    loaded: Option<(String, Loaded)>,
    /// [`Probe::committed`] of the last probe.
    committed: Option<i64>,
}

impl OpenConnection {
    fn new(client: Arc<Connection>, is_spare: bool) -> Self {
        Self {
            client,
            is_spare,
            prepared: None,
            loaded: None,
            committed: None,
        }
    }

    /// Wraps a spare connection.
    pub(super) fn spare(client: Arc<Connection>) -> Self {
        Self::new(client, true)
    }

    /// Probes the server. Reading the view of settings takes ten times as long as the rest, and its result changes only with
    /// a reload.
    pub(crate) async fn probe(&mut self) -> Result<Probe, tokio_postgres::Error> {
        let (statement, system_id) = match self.prepared.take() {
            Some(prepared) => prepared,
            None => (
                self.client.prepare(probe::SQL).await?,
                self.client
                    .query_typed_one(probe::SYSTEM_ID, &[])
                    .await?
                    .try_get(0)?,
            ),
        };
        let row = self.client.query_one(&statement, &[&self.committed]).await?;
        self.prepared = Some((statement, system_id));
        let at: String = row.try_get("loaded")?;
        let loaded = match self.loaded.take().filter(|(of, _)| *of == at) {
            Some((_, loaded)) => loaded,
            None => probe::loaded(&self.client.query_one(probe::LOADED, &[]).await?)?,
        };
        self.loaded = Some((at, loaded.clone()));
        probe::read(&row, loaded, system_id).inspect(|probe| self.committed = probe.committed)
    }

    /// The answer to a query for one text.
    pub(crate) async fn text(&self, sql: &str) -> Result<String, tokio_postgres::Error> {
        self.client.query_one(sql, &[]).await?.try_get(0)
    }
}
