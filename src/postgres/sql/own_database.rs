//! Keeps the daemon working while its own database is obstructed (`docs/design.md`, "What applications write").
//!
//! The owner of that database can close or rename it, and can lock its catalogs with `VACUUM FULL`. A standby holds or awaits the same
//! locks, also after the primary is gone. The daemon then takes a detour: it works in `template1`, and keeps no connection there, because
//! that would make `CREATE DATABASE` fail. On a primary it also ends the obstruction if it can, because that keeps clients and pg_rewind
//! out.

use super::connections::Connection;
use super::routes::{ConnectError, Route};
use super::startup::Encoding;
use crate::{Connections, PostgresError};
use matriarch_base::sql::{DETOUR, is_closed_or_missing};
use postgres_protocol::escape::escape_identifier;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

/// The cause of a statement or login that takes this long is looked up.
const SLOW: Duration = Duration::from_millis(300);

/// The database `$1`: whether a lock keeps sessions from using it, whether it is open, and whether this is a primary.
/// It cancels the statements that have waited for such a lock for a second. A lock on the database itself is held only to wait for the
/// daemon's sessions to end. No session needs `pg_largeobject`, which can take hours to rewrite.
const EXAMINE: &str = "
WITH own AS (SELECT oid, datname, datallowconn, NOT pg_is_in_recovery() AS is_primary FROM pg_database WHERE datname = $1::text::name),
locks AS (
  SELECT pid, is_primary AND (NOT granted OR locktype = 'object') AS is_waiting FROM pg_lock_status(), own
  WHERE mode = 'AccessExclusiveLock' AND (classid = 'pg_database'::regclass AND objid = own.oid
    OR database = own.oid AND relation < 16384 AND relation NOT IN ('pg_largeobject'::regclass, 'pg_largeobject_loid_pn_index'::regclass)))
SELECT EXISTS (SELECT FROM locks), datallowconn, is_primary,
  ARRAY(SELECT pid FROM locks JOIN pg_stat_get_activity(NULL) USING (pid)
    WHERE CASE WHEN is_waiting AND query_start < now() - interval '1 s' THEN pg_cancel_backend(pid) END)
FROM own";

/// Why no session can work in the daemon's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstruction {
    Locked,
    Closed,
    Missing,
}

impl Connection {
    /// Makes a database accept connections. That fails at once if another transaction is changing it.
    pub(crate) async fn reopen(&self, database: &str) -> Result<(), PostgresError> {
        let sql = format!(
            "SET LOCAL synchronous_commit = local; SET LOCAL lock_timeout = 100; ALTER DATABASE {} ALLOW_CONNECTIONS true",
            escape_identifier(database)
        );
        self.run("reopen the database", &sql).await?;
        tracing::warn!("reopened database {database}, which Matriarch needs (postgresql.database)");
        Ok(())
    }
}

impl Connections {
    fn obstruction(&self) -> MutexGuard<'_, Option<Obstruction>> {
        self.obstruction.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What an operator must do to make the daemon's database usable, if anything.
    pub fn database_problem(&self) -> Option<String> {
        let obstruction = (*self.obstruction())?;
        let (state, hint) = match obstruction {
            Obstruction::Locked => return None,
            Obstruction::Closed => (
                "accepts no connections",
                "on the primary, end the open or prepared transaction that has altered it",
            ),
            Obstruction::Missing => (
                "does not exist",
                "if it was renamed, rename it back; otherwise create it, or correct that key",
            ),
        };
        let name = self.database();
        Some(format!(
            "database {name} (postgresql.database) {state}, so backups, pg_rewind and PgBouncer fail. Hint: {hint}"
        ))
    }

    /// Whether a connection that was kept may be used.
    pub(super) fn is_usable(&self, connection: &Connection) -> bool {
        !connection.is_closed() && !connection.is_detour && self.obstruction().is_none()
    }

    /// Runs a short statement. Gives it up if it is slow and the daemon's database is obstructed; a new connection then takes the detour.
    pub(super) async fn unless_obstructed<T>(
        &self,
        connection: &Connection,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let find_obstruction = async {
            tokio::time::sleep(SLOW).await;
            let routes = self.routes.read().unwrap_or_else(PoisonError::into_inner).clone();
            for route in &routes {
                match self.detour(route).await {
                    Ok(Some(_)) => return true,
                    Ok(None) => break,
                    Err(_) => {}
                }
            }
            false
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            true = Box::pin(find_obstruction), if !connection.is_detour => None,
        }
    }

    /// Logs in to the daemon's database over this route, or to the detour while that is obstructed.
    pub(super) async fn log_in_or_detour(&self, route: &Route) -> Result<Connection, ConnectError> {
        let detour = async || Box::pin(self.detour(route)).await.ok().flatten();
        if self.obstruction().is_some() {
            match detour().await {
                Some(connection) => return Ok(connection),
                None => *self.obstruction() = None,
            }
        }
        let late_detour = async {
            tokio::time::sleep(SLOW).await;
            detour().await
        };
        let usual = Box::pin(route.connect(&self.data_dir, route.database.as_bytes(), Encoding::Bytes));
        let answer = tokio::select! {
            biased;
            answer = usual => answer,
            Some(connection) = late_detour => Ok(connection),
        };
        match answer {
            Err(closed)
                if closed
                    .code
                    .as_ref()
                    .is_some_and(|code| is_closed_or_missing(code.code())) =>
            {
                detour().await.ok_or(closed)
            }
            answer => answer,
        }
    }

    /// A connection to `template1`, if the daemon's database is obstructed.
    async fn detour(&self, route: &Route) -> Result<Option<Connection>, ConnectError> {
        let mut connection =
            Box::pin(route.connect(&self.data_dir, DETOUR.as_bytes(), Encoding::Bytes)).await?;
        let name = &route.database;
        let found = examine(&connection, name).await?;
        let before = std::mem::replace(&mut *self.obstruction(), found);
        if before.is_none() && found.is_some() {
            tracing::info!("database {name} is locked, closed or missing; using {DETOUR} meanwhile");
        }
        connection.is_detour = true;
        Ok(found.map(|_| connection))
    }
}

/// Finds what obstructs a database, and begins to end that on a primary.
async fn examine(connection: &Connection, name: &str) -> Result<Option<Obstruction>, tokio_postgres::Error> {
    let Some(row) = connection.query_opt(EXAMINE, &[&name]).await? else {
        return Ok(Some(Obstruction::Missing));
    };
    let (is_locked, is_open, is_primary): (bool, bool, bool) =
        (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
    for pid in row.try_get::<_, Vec<i32>>(3)? {
        tracing::warn!(
            "canceled the statement of process {pid}: its wait for a lock keeps all sessions out of database {name}"
        );
    }
    if is_open {
        return Ok(is_locked.then_some(Obstruction::Locked));
    }
    let is_reopened = is_primary && connection.reopen(name).await.is_ok();
    // The caller has been refused, and still needs this connection.
    Ok(Some(if is_reopened {
        Obstruction::Locked
    } else {
        Obstruction::Closed
    }))
}
