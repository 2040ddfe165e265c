//! Finds and ends what blocks a standby's startup process: queries that conflict with recovery, and a WAL receiver that
//! does not exit.
//!
//! A blocked startup process does not read the configuration again, so lowering `max_standby_streaming_delay` would not
//! end a wait that has begun, and a new `primary_conninfo` has no effect until it has ended.

use crate::sql::session::{PROBE_TIMEOUT, with_timeout};
use crate::sql::values;
use crate::{PostgresError, Session};

/// Terminates the sessions that the startup process waits for. PostgreSQL names the holders of a lock only; for the other
/// conflicts these are the sessions that could cause them. `pg_blocking_pids()` does not know the startup process.
const END_READERS: &str = "
WITH activity AS (SELECT * FROM pg_catalog.pg_stat_get_activity(NULL)),
readers AS MATERIALIZED (
  SELECT r.pid FROM activity s, activity r
  WHERE s.backend_type = 'startup' AND r.backend_type = 'client backend' AND r.pid <> pg_catalog.pg_backend_pid() AND CASE
    WHEN s.wait_event_type = 'Lock' THEN r.pid IN (
      SELECT h.pid FROM pg_catalog.pg_locks w JOIN pg_catalog.pg_locks h USING (locktype, database, relation)
      WHERE w.pid = s.pid AND NOT w.granted AND h.granted)
    WHEN r.application_name = pg_catalog.current_setting('application_name') AND pg_catalog.pg_get_userbyid(r.usesysid) = session_user \
    THEN false
    WHEN s.wait_event = 'RecoveryConflictTablespace' THEN r.xact_start IS NOT NULL
    WHEN s.wait_event IN ('RecoveryConflictSnapshot', 'BufferPin', 'BufferCleanup') THEN r.backend_xmin IS NOT NULL
  END)
SELECT pid FROM readers WHERE pg_catalog.pg_terminate_backend(pid)";

/// The WAL receiver, if the startup process waits for its exit or no server is configured to stream from.
const UNWANTED_RECEIVER: &str = "
SELECT pid FROM pg_catalog.pg_stat_get_activity(NULL)
WHERE backend_type = 'walreceiver' AND (pg_catalog.current_setting('primary_conninfo') = ''
  OR EXISTS (SELECT FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'stopping'))";

impl Session {
    /// Terminates the sessions that replay is waiting for now, and returns their process ids. Empty on a primary.
    ///
    /// # Errors
    /// The server does not answer within one second.
    pub async fn end_conflicting_readers(&self) -> Result<Vec<i32>, PostgresError> {
        self.pids("terminate sessions that conflict with recovery", END_READERS)
            .await
    }

    /// The process id of a WAL receiver that should have exited.
    ///
    /// # Errors
    /// The server does not answer within one second.
    pub async fn unwanted_receiver(&self) -> Result<Option<i32>, PostgresError> {
        Ok(self
            .pids("query the WAL receiver", UNWANTED_RECEIVER)
            .await?
            .pop())
    }

    async fn pids(&self, what: &'static str, sql: &str) -> Result<Vec<i32>, PostgresError> {
        let reading = self.connections.rows(what, sql, &[]);
        let rows = with_timeout(&format!("the statement to {what}"), PROBE_TIMEOUT, reading).await?;
        values::column(what, &rows)
    }
}
