//! Ends the session that has filled the server's shared lock table.
//!
//! Any role can do that, with advisory locks. PostgreSQL then refuses every login and every statement that reads a shared catalog, so the
//! daemon could neither measure nor promote the server, and a standby would exit at the next lock that it replays.

use super::connections::Connection;
use super::identity;
use super::routes::ConnectError;
use crate::Connections;
use crate::server::processes::children_of_kind;
use crate::server::title::Kind;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio_postgres::error::SqlState;

/// A transaction that fills the table by accident fails, and has released its locks after this time. So has a terminated session.
const RELEASE: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_millis(10);
/// The file of PostgreSQL's source that reports the error. Unlike the message, it is never translated.
const SOURCE: &str = "lock.c";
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
        .is_some_and(|why| *why.code() == SqlState::OUT_OF_MEMORY && why.file() == Some(SOURCE))
}

impl Connections {
    /// Terminates the client with the most locks if the table stays full. Returns whether there may be room now.
    pub(super) async fn free_lock_table(&self) -> bool {
        match self.any_open() {
            Some(open) => matches!(tokio::time::timeout(TIMEOUT, free(&open)).await, Ok(Ok(true))),
            None => false,
        }
    }

    /// Logs in, after freeing the table if it is full. Without a session, nothing tells the clients apart, so all are terminated: the
    /// server would otherwise be replaced, which ends them too.
    pub(super) async fn with_free_lock_table<F: Future<Output = Result<Connection, ConnectError>>>(
        &self,
        log_in: impl Fn() -> F,
    ) -> Result<Connection, ConnectError> {
        let is_refused = |answer: &Result<Connection, ConnectError>| {
            answer.as_ref().is_err_and(|failure| failure.is_lock_table_full)
        };
        let first = log_in().await;
        if !is_refused(&first) {
            return first;
        }
        if self.any_open().is_some() {
            return if Box::pin(self.free_lock_table()).await {
                log_in().await
            } else {
                first
            };
        }
        tokio::time::sleep(RELEASE).await;
        let second = log_in().await;
        if !is_refused(&second) || self.any_open().is_some() {
            return second;
        }
        let postmaster = identity::postmaster(&self.data_dir).await;
        let sessions = postmaster
            .map(|pid| children_of_kind(pid, Kind::Session))
            .unwrap_or_default();
        let ended = sessions
            .into_keys()
            .filter(|pid| kill(Pid::from_raw(*pid), Signal::SIGTERM).is_ok())
            .count();
        if ended == 0 {
            return second;
        }
        tracing::warn!(
            "terminated all {ended} client sessions: the shared lock table is full, and the daemon has no session to find out why"
        );
        // The same client may be about to fill it again.
        for _ in 0..RELEASE.as_millis() / RETRY.as_millis() {
            tokio::time::sleep(RETRY).await;
            let next = log_in().await;
            if !is_refused(&next) {
                return next;
            }
        }
        second
    }

    /// A spare connection that is open, or else that of the probes.
    fn any_open(&self) -> Option<Arc<Connection>> {
        let probed = self
            .probed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .upgrade();
        self.any_spare().or(probed.filter(|it| !it.is_closed()))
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
