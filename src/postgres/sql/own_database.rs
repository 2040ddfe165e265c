//! Keeps the daemon working while its own database is obstructed (`docs/design.md`, "What applications write").
//!
//! The owner of that database can close it, and can lock its catalogs with `VACUUM FULL`. A standby holds or awaits the same locks, also
//! after the primary is gone. The daemon then takes a detour: it works in `template1`, and keeps no connection there, because that would
//! make `CREATE DATABASE` fail. On a primary it also ends the obstruction, which keeps the proxies and pg_rewind out.

use super::connections::Connection;
use super::routes::{ConnectError, Route};
use super::startup::Encoding;
use crate::Connections;
use std::sync::PoisonError;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio_postgres::error::SqlState;

const DETOUR: &[u8] = b"template1";
/// The cause of a statement or login that takes this long is looked up.
const SLOW: Duration = Duration::from_millis(300);

/// The database `$1`: whether a lock keeps sessions from using it, whether it is closed, and the statement that reopens it on a primary.
/// It cancels the statements that have waited for such a lock for a second. A lock on the database itself is held only to wait for the
/// daemon's sessions to end. No session needs `pg_largeobject`, which can take hours to rewrite.
const EXAMINE: &str = "
WITH own AS (SELECT oid, datname, datallowconn, NOT pg_is_in_recovery() AS is_primary FROM pg_database WHERE datname = $1::text::name),
locks AS (
  SELECT pid, is_primary AND (NOT granted OR locktype = 'object') AS is_waiting FROM pg_lock_status(), own
  WHERE mode = 'AccessExclusiveLock' AND (classid = 'pg_database'::regclass AND objid = own.oid
    OR database = own.oid AND relation < 16384 AND relation NOT IN ('pg_largeobject'::regclass, 'pg_largeobject_loid_pn_index'::regclass)))
SELECT EXISTS (SELECT FROM locks) OR NOT datallowconn,
  CASE WHEN is_primary AND NOT datallowconn THEN format('ALTER DATABASE %I ALLOW_CONNECTIONS true', datname) END,
  ARRAY(SELECT pid FROM locks JOIN pg_stat_get_activity(NULL) USING (pid)
    WHERE CASE WHEN is_waiting AND query_start < now() - interval '1 s' THEN pg_cancel_backend(pid) END)
FROM own";

impl Connections {
    /// Whether a connection that was kept may be used.
    pub(super) fn is_usable(&self, connection: &Connection) -> bool {
        !connection.is_closed() && !connection.is_detour && !self.is_obstructed.load(Relaxed)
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
        if self.is_obstructed.load(Relaxed) {
            match detour().await {
                Some(connection) => return Ok(connection),
                None => self.is_obstructed.store(false, Relaxed),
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
            Err(closed) if closed.code == Some(SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE) => {
                detour().await.ok_or(closed)
            }
            answer => answer,
        }
    }

    /// A connection to `template1`, if the daemon's database is obstructed.
    async fn detour(&self, route: &Route) -> Result<Option<Connection>, ConnectError> {
        let mut connection = Box::pin(route.connect(&self.data_dir, DETOUR, Encoding::Bytes)).await?;
        let name = &route.database;
        let row = connection.query_one(EXAMINE, &[name]).await?;
        let (is_obstructed, reopen, canceled): (bool, Option<String>, Vec<i32>) =
            (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
        if !self.is_obstructed.swap(is_obstructed, Relaxed) && is_obstructed {
            tracing::info!("database {name} is locked or closed; using template1 meanwhile");
        }
        for pid in canceled {
            tracing::warn!(
                "canceled the statement of process {pid}: its wait for a lock keeps all sessions out of database {name}"
            );
        }
        if let Some(reopen) = reopen {
            let sql = format!("SET LOCAL synchronous_commit = local; SET LOCAL lock_timeout = 100; {reopen}");
            match connection.run("reopen the database", &sql).await {
                Ok(()) => {
                    tracing::warn!("reopened database {name}, which Matriarch needs (postgresql.database)")
                }
                Err(why) => tracing::debug!("{why}"),
            }
        }
        connection.is_detour = true;
        Ok(is_obstructed.then_some(connection))
    }
}
