//! Ends the session that has filled the server's shared lock table.
//!
//! Any role can do that, with advisory locks. PostgreSQL then refuses every login and every statement that reads a shared catalog, so the
//! daemon could neither measure nor promote the server, and a standby would exit at the next lock that it replays.

use super::connections::Connection;
use crate::Connections;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;
use tokio_postgres::error::SqlState;

/// A transaction that fills the table by accident fails, and has released its locks after this time. So has a terminated session.
const RELEASE: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Takes a lock in that table.
const TAKE_LOCK: &str = "SELECT FROM pg_catalog.pg_database LIMIT 0";
/// The client with the most locks, if it has more than its share. This takes no lock in that table.
const LARGEST_HOLDER: &str = "SELECT pid, count(*) FROM pg_catalog.pg_lock_status() JOIN pg_catalog.pg_stat_get_activity(NULL) USING (pid) \
    WHERE backend_type = 'client backend' GROUP BY pid HAVING count(*) > pg_catalog.current_setting('max_locks_per_transaction')::int \
    ORDER BY 2 DESC LIMIT 1";

/// Whether a statement has failed because the table is full. A lack of private memory has the same SQLSTATE.
pub(super) fn is_full(why: &tokio_postgres::Error) -> bool {
    why.as_db_error()
        .is_some_and(|why| *why.code() == SqlState::OUT_OF_MEMORY && why.message() == "out of shared memory")
}

impl Connections {
    /// Terminates the client with the most locks if the table stays full. Returns whether there may be room now.
    pub(super) async fn free_lock_table(&self) -> bool {
        let Some(spare) = self.any_spare() else {
            return false;
        };
        matches!(tokio::time::timeout(TIMEOUT, free(&spare)).await, Ok(Ok(true)))
    }
}

async fn free(connection: &Connection) -> Result<bool, tokio_postgres::Error> {
    tokio::time::sleep(RELEASE).await;
    match connection.batch_execute(TAKE_LOCK).await {
        Err(why) if is_full(&why) => {}
        taken => return taken.map(|()| true),
    }
    let Some(row) = connection.query_opt(LARGEST_HOLDER, &[]).await? else {
        return Ok(false);
    };
    let (pid, locks): (i32, i64) = (row.try_get(0)?, row.try_get(1)?);
    // `pg_terminate_backend` reads a shared catalog.
    if kill(Pid::from_raw(pid), Signal::SIGTERM).is_ok() {
        tracing::warn!(
            "terminated process {pid}: its {locks} locks fill the shared lock table, so that no client can log in. \
             Hint: if the application needs them, raise max_locks_per_transaction"
        );
    }
    tokio::time::sleep(RELEASE).await;
    Ok(true)
}
