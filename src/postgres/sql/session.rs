//! The SQL session with the local server: one connection is kept and replaced when it fails, and every statement has a
//! timeout.

use super::connections::OpenConnection;
use super::spare_connections::Purpose;
use super::values;
use crate::{Connections, Postgres, PostgresError, Probe, Slots, stall};
use matriarch_core::cluster::{Lsn, MemberName};
use matriarch_core::text::shortened;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

/// Timeout of a probe; a server that needs longer is unhealthy.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a short statement.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a checkpoint, which writes all dirty buffers.
pub(super) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);

/// Timeout of the wait for a standby to stream, and the interval between two checks.
const STREAM_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout of the wait until the server has reloaded its configuration, which takes about a millisecond, and the interval
/// between two checks.
const RELOAD_TIMEOUT: Duration = Duration::from_millis(500);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How long a statement waits for the kept connection; about as long as opening another one takes on a busy machine.
const KEPT_WAIT: Duration = Duration::from_millis(30);

/// A SQL session with the local server as its superuser.
#[derive(Clone)]
pub struct Session {
    /// Its connections.
    pub connections: Arc<Connections>,
    /// The connection that is used again.
    kept: Arc<Mutex<Option<OpenConnection>>>,
}

impl Session {
    /// Creates a session that connects when it is first used.
    pub fn new(postgres: &Postgres) -> Self {
        Self {
            connections: Arc::new(Connections::new(postgres)),
            kept: Arc::default(),
        }
    }

    /// Creates a session for work that clients wait for: its statements share a connection for each database, with the server's caches
    /// and with whatever they SET. While it exists, these databases cannot be dropped.
    pub fn reusing(postgres: &Postgres) -> Self {
        let mut connections = Connections::new(postgres);
        connections.reused = Some(std::sync::Mutex::default());
        Self {
            connections: Arc::new(connections),
            kept: Arc::default(),
        }
    }

    /// The replication slots.
    pub fn slots(&self) -> Slots {
        Slots {
            connections: self.connections.clone(),
        }
    }

    /// Reads the state of the server.
    pub async fn probe(&self) -> Result<Probe, PostgresError> {
        self.probe_within(PROBE_TIMEOUT).await
    }

    /// Reads the state of the server for an operation that fails without it, and so waits longer on a busy machine.
    pub async fn probe_patiently(&self) -> Result<Probe, PostgresError> {
        self.probe_within(Duration::from_secs(5)).await
    }

    /// Reads the state of the server with this timeout. Other statements do not wait long for the result.
    pub async fn probe_within(&self, timeout: Duration) -> Result<Probe, PostgresError> {
        let work = async {
            let mut kept = self.borrow().await;
            let (live, answer) = loop {
                let mut live = self.take(&mut kept).await?;
                let client = live.client.clone();
                *self
                    .connections
                    .probed
                    .lock()
                    .unwrap_or_else(std::sync::PoisonError::into_inner) = Arc::downgrade(&client);
                if let Some(answer) =
                    Box::pin(self.connections.unless_obstructed(&client, live.probe())).await
                {
                    break (live, answer);
                }
            };
            // Recovery may end during the query, just when clients would have to wait for a new connection.
            let is_race =
                |why: &tokio_postgres::Error| why.code() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE);
            *kept = answer.as_ref().err().is_none_or(is_race).then_some(live);
            answer.map_err(refused("probe the server"))
        };
        with_timeout("probing the local PostgreSQL server", timeout, work).await
    }

    /// Promotes the standby, without waiting until recovery has ended.
    pub async fn promote(&self) -> Result<(), PostgresError> {
        self.execute("promote", "SELECT pg_catalog.pg_promote(false)")
            .await
    }

    /// Makes a promoted server write past the last segment boundary before `received`, the end of an incomplete record. A standby
    /// with that fragment asks for the new timeline from that boundary on, and is refused until it exists.
    pub async fn skip_incomplete_record(&self, received: Lsn) -> Result<(), PostgresError> {
        const SWITCH: &str = "SELECT pg_catalog.pg_logical_emit_message(false, 'matriarch', 'promotion'), pg_catalog.pg_switch_wal() \
             FROM pg_catalog.pg_control_init() WHERE pg_catalog.pg_current_wal_flush_lsn() - '0/0' <= \
             pg_catalog.div(greatest($1::int8, pg_catalog.pg_last_wal_receive_lsn() - '0/0'), \
             bytes_per_wal_segment) * bytes_per_wal_segment";
        let work = async {
            while !self
                .connections
                .rows("switch the WAL segment", SWITCH, &[&received.0.cast_signed()])
                .await?
                .is_empty()
            {}
            Ok(())
        };
        with_timeout("switching WAL segments", 6 * STATEMENT_TIMEOUT, work).await
    }

    /// Begins a new WAL segment if more than 1 MB of the current one is used. After a promotion, standbys fetch the current segment
    /// from its beginning, on the old and on the new timeline, before they can acknowledge a commit.
    pub async fn leave_used_segment(&self) -> Result<(), PostgresError> {
        const SWITCH: &str = "SELECT pg_catalog.pg_switch_wal() \
             FROM pg_catalog.pg_walfile_name_offset(pg_catalog.pg_current_wal_insert_lsn()) WHERE file_offset > 1 << 20";
        self.connections
            .rows("switch the WAL segment", SWITCH, &[])
            .await
            .map(drop)
    }

    /// Reloads the server's configuration and waits briefly until this session has seen the new load time: a later probe then shows
    /// the settings that were written, unless somebody else changed them or the files contain an error.
    pub async fn reload(&self) -> Result<(), PostgresError> {
        self.try_reload().await.map(drop)
    }

    /// Like [`Self::reload`], for settings on which safety depends.
    ///
    /// # Errors
    /// Also if the server has not loaded its files.
    pub async fn reload_verified(&self) -> Result<(), PostgresError> {
        let work = async {
            while !self.try_reload().await? {
                if let Ok(Some(error)) = self.configuration_error().await {
                    return Err(PostgresError::Misconfigured(error));
                }
            }
            Ok(())
        };
        with_timeout("reloading the server configuration", STATEMENT_TIMEOUT, work).await
    }

    /// Describes the error because of which the server would load none of its configuration files.
    pub async fn configuration_error(&self) -> Result<Option<String>, PostgresError> {
        const ERROR: &str = "SELECT concat('PostgreSQL cannot load its configuration: ', sourcefile || ':' || sourceline || ': ', error) \
             FROM pg_catalog.pg_file_settings WHERE error IS NOT NULL AND NOT EXISTS (SELECT FROM pg_catalog.pg_file_settings \
             WHERE applied) ORDER BY seqno LIMIT 1";
        let what = "check the configuration files";
        let rows = self.connections.rows(what, ERROR, &[]).await?;
        Ok(values::texts(what, &rows)?.pop())
    }

    /// Returns whether the load time has changed.
    async fn try_reload(&self) -> Result<bool, PostgresError> {
        const AT: &str = "SELECT pg_catalog.pg_conf_load_time()::text";
        let what = "reload the server configuration";
        let work = async {
            let mut kept = self.borrow().await;
            let mut live = self.take(&mut kept).await?;
            // The server may have closed the kept connection unnoticed; then a new one is used.
            let before = match live.text(AT).await {
                Err(why) if why.is_closed() => {
                    live = self.connections.connect().await?;
                    live.text(AT).await
                }
                answer => answer,
            };
            let before = before.map_err(refused(what))?;
            live.client
                .run(what, "SELECT pg_catalog.pg_reload_conf()")
                .await?;
            // The load time never changes if the files contain an error.
            let load_time_changed = async {
                while live.text(AT).await.ok()? == before {
                    tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
                }
                Some(())
            };
            let changed = tokio::time::timeout(RELOAD_TIMEOUT, load_time_changed).await;
            *kept = Some(live);
            Ok(changed == Ok(Some(())))
        };
        with_timeout(what, STATEMENT_TIMEOUT, work).await
    }

    /// Performs a checkpoint on a separate connection, so that probes can continue. It may take as long as it makes progress.
    pub async fn checkpoint(&self) -> Result<(), PostgresError> {
        const WHAT: &str = "perform a checkpoint";
        const CHECKPOINTER: &str =
            "SELECT min(pid) FROM pg_catalog.pg_stat_get_activity(NULL) WHERE backend_type = 'checkpointer'";
        let connect = async {
            let live = self.connections.connect_for(Purpose::Long).await?;
            let pid: Option<i32> = live.client.value(WHAT, CHECKPOINTER, &[]).await?;
            Ok((live, pid))
        };
        let (live, pid) = with_timeout("the checkpoint", CHECKPOINT_TIMEOUT, connect).await?;
        let work = live.client.run(WHAT, "CHECKPOINT");
        stall::watch(WHAT, || pid.map_or(0, stall::work_done), work).await
    }

    /// Waits until this member streams from the local server, for one second at most.
    pub async fn await_stream(&self, member: &MemberName) -> Result<(), PostgresError> {
        const STREAMS: &str = r#"SELECT FROM pg_catalog.pg_stat_replication
            WHERE lower(application_name COLLATE "C") = lower($1::text COLLATE "C") AND state = 'streaming'"#;
        let work = async {
            let what = "list the WAL senders";
            let name = member.as_str();
            while self.connections.rows(what, STREAMS, &[&name]).await?.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        with_timeout(
            "waiting for the next primary to start streaming",
            STREAM_TIMEOUT,
            work,
        )
        .await
    }

    /// The `archive_command` in force; empty if `archive_library` replaces it.
    pub async fn archive_command(&self) -> Result<String, PostgresError> {
        const COMMAND: &str = "SELECT pg_catalog.current_setting('archive_command') \
            WHERE coalesce(pg_catalog.current_setting('archive_library', true), '') = ''";
        let what = "read archive_command";
        let rows = self.connections.rows(what, COMMAND, &[]).await?;
        Ok(values::texts(what, &rows)?.pop().unwrap_or_default())
    }

    /// The values of these numeric parameters; those that the server does not know are left out.
    pub async fn numbers(&self, names: &[&str]) -> Result<BTreeMap<String, u64>, PostgresError> {
        const VALUES: &str =
            "SELECT name, setting FROM pg_catalog.pg_show_all_settings() WHERE name = ANY($1::text[])";
        let rows = self
            .connections
            .rows("read the server parameters", VALUES, &[&names])
            .await?;
        let pair = |row: &Row| {
            Some((
                row.try_get(0).ok()?,
                row.try_get::<_, &str>(1).ok()?.parse().ok()?,
            ))
        };
        Ok(rows.iter().filter_map(pair).collect())
    }

    async fn execute(&self, what: &'static str, sql: &str) -> Result<(), PostgresError> {
        let work = async {
            let mut kept = self.borrow().await;
            // The server may have closed the kept connection unnoticed; then a new one is used.
            if let Some(live) = kept
                .take()
                .filter(|live| self.connections.is_usable(&live.client))
            {
                match live.client.batch_execute(sql).await {
                    Err(why) if why.is_closed() => {}
                    answer => {
                        *kept = Some(live);
                        return answer.map_err(refused(what));
                    }
                }
            }
            let live = self.connections.connect().await?;
            live.client.run(what, sql).await?;
            *kept = Some(live);
            Ok(())
        };
        with_timeout(what, STATEMENT_TIMEOUT, work).await
    }

    /// The place of the kept connection. If a statement keeps it for long, an empty place that nothing else uses.
    async fn borrow(&self) -> OwnedMutexGuard<Option<OpenConnection>> {
        match tokio::time::timeout(KEPT_WAIT, self.kept.clone().lock_owned()).await {
            Ok(kept) => kept,
            Err(_) => Arc::new(Mutex::new(None)).lock_owned().await,
        }
    }

    /// Takes the kept connection or opens a new one. The caller puts it back only after success: a connection that failed,
    /// or whose user was cancelled, is dropped.
    async fn take(&self, kept: &mut Option<OpenConnection>) -> Result<OpenConnection, PostgresError> {
        match kept.take() {
            Some(live) if self.connections.is_usable(&live.client) => Ok(live),
            _ => self.connections.connect().await,
        }
    }
}

/// Runs `work` with a deadline.
pub(crate) async fn with_timeout<T>(
    what: &str,
    deadline: Duration,
    work: impl Future<Output = Result<T, PostgresError>>,
) -> Result<T, PostgresError> {
    match tokio::time::timeout(deadline, work).await {
        Ok(result) => result,
        Err(_) => Err(PostgresError::Late {
            what: what.to_owned(),
            seconds: deadline.as_secs(),
        }),
    }
}

/// SQLSTATE classes and codes of errors that depend on the schema or the data, not on the moment (PostgreSQL manual, appendix A).
const PERMANENT: [&str; 12] = [
    "0A", "22", "23", "2B", "P0", "42501", "42601", "42809", "42883", "42P01", "42P17", "58P01",
];

pub(super) fn is_permanent(code: &SqlState) -> bool {
    PERMANENT.iter().any(|class| code.code().starts_with(class))
}

/// Returns a closure for `map_err` on SQL statements.
pub(crate) fn refused(what: &'static str) -> impl FnOnce(tokio_postgres::Error) -> PostgresError {
    move |why| PostgresError::Refused {
        what,
        why: error_message(&why),
        is_permanent: why.code().is_some_and(is_permanent),
    }
}

/// Whether a statement that needs a transaction ID has failed because the server assigns none, to prevent wraparound.
pub(crate) fn is_wraparound_stop(why: &tokio_postgres::Error) -> bool {
    why.code() == Some(&SqlState::PROGRAM_LIMIT_EXCEEDED)
}

/// Parses a WAL position that the server returned for the statement `what`.
pub(crate) fn parse_lsn(
    what: &'static str,
    text: &str,
) -> Result<matriarch_core::cluster::Lsn, PostgresError> {
    text.parse().map_err(|_| PostgresError::Refused {
        what,
        why: format!("invalid WAL position \"{text}\""),
        is_permanent: false,
    })
}

/// How many bytes of a server's message are kept. It may quote a value of any length, and may go into a report.
pub(super) const MAX_MESSAGE: usize = 2_000;

/// The server's message if there is one; never the statement, which may hold a password.
pub(crate) fn error_message(why: &tokio_postgres::Error) -> String {
    use std::error::Error;
    match (why.as_db_error(), why.source()) {
        (Some(db), _) => format!(
            "{} ({})",
            shortened(db.message().to_owned(), MAX_MESSAGE),
            db.code().code()
        ),
        (None, Some(source)) => source.to_string(),
        (None, None) => why.to_string(),
    }
}
