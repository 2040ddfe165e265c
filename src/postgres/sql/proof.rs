//! Proves on the primary that its synchronous standbys have all WAL that any former synchronous standby acknowledged.

use super::connections::Connection;
use super::session::{CHECKPOINT_TIMEOUT, is_wraparound_stop, parse_lsn, refused, with_timeout};
use super::values;
use crate::{Connections, PostgresError, Proof, Session};
use matriarch_base::clock;
use matriarch_core::cluster::{Lsn, Moment};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::Arc;
use std::time::Duration;

/// The shortest and the longest interval between two polls, in milliseconds.
const POLL_MS: (u64, u64) = (2, 50);
/// Timeout of one read.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of one attempt; a standby that is disconnected may need several attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

impl Session {
    /// Carries out the proof on a connection of its own, in these steps:
    ///
    /// 1. Wait until a backend that was forked after the postmaster read the new names shows them: every process has then
    ///    been signalled. If no login is possible, an older backend shows the names, and a backend forked afterwards rejects
    ///    the login.
    /// 2. After a start without names, backends wait for standbys only once the checkpointer has noticed the change; a
    ///    checkpoint requested afterwards is begun by a checkpointer that has.
    /// 3. Terminate the WAL senders of names that are no longer synchronous and wait until they are gone: they might still
    ///    use the names that they had read, and new ones cannot.
    /// 4. Write a record and wait until `count` of the members have flushed it, and with it all WAL that was acknowledged
    ///    before.
    ///
    /// The proof polls the positions instead of committing synchronously: a cancelled commit leaves a backend that waits for
    /// ever.
    pub async fn prove(&self, proof: &Proof) -> Result<(), PostgresError> {
        let ahead = self.connections.ahead().take();
        let (what, timeout) = if proof.first && proof.count > 0 {
            (
                "waiting for a checkpoint and for the synchronous standbys",
                CHECKPOINT_TIMEOUT,
            )
        } else {
            (
                "waiting for confirmation from the synchronous standbys",
                ATTEMPT_TIMEOUT,
            )
        };
        with_timeout(what, timeout, attempt(proof, &self.connections, ahead)).await
    }

    /// Carries out step 2 on a standby that has loaded a nonempty `synchronous_standby_names`.
    pub async fn arm(&self) -> Result<(), PostgresError> {
        let work = async {
            let live = self.connections.connect().await?.client;
            if read_names(&live).await?.is_empty() {
                return Err(PostgresError::Misconfigured(
                    "synchronous_standby_names is empty".to_owned(),
                ));
            }
            live.run("perform a restartpoint", "CHECKPOINT").await
        };
        with_timeout("the restartpoint", CHECKPOINT_TIMEOUT, work).await
    }

    /// Carries out step 1 of the next proof in advance, after a reload. The proof repeats it if it is for other names.
    pub async fn prepare_proof(&self) -> Result<(), PostgresError> {
        let work = async {
            let live = self.connections.connect_new().await?.client;
            let names = read_names(&live).await?;
            // This fills the caches of the backend.
            count_flushed(&live, &[], Lsn::default()).await?;
            *self.connections.ahead() = Some((names, live)).filter(|(_, live)| !live.is_detour);
            Ok(())
        };
        with_timeout("connecting to the server", QUERY_TIMEOUT, work).await
    }

    /// Whether a standby has loaded an empty `primary_conninfo` and has no WAL receiver process, not even one that is still
    /// connecting, which `pg_stat_wal_receiver` does not show.
    pub async fn receives_nothing(&self) -> Result<bool, PostgresError> {
        const SQL: &str = "SELECT WHERE pg_catalog.current_setting('primary_conninfo') = '' AND NOT EXISTS (SELECT FROM \
             pg_catalog.pg_stat_get_activity(NULL) WHERE backend_type = 'walreceiver')";
        let work = self.connections.rows("query the WAL receiver", SQL, &[]);
        Ok(!with_timeout("querying the WAL receiver", QUERY_TIMEOUT, work)
            .await?
            .is_empty())
    }
}

async fn attempt(
    proof: &Proof,
    connections: &Connections,
    mut ahead: Option<(String, Arc<Connection>)>,
) -> Result<(), PostgresError> {
    let begun = clock::now();
    let live = loop {
        if let Some((names, live)) = ahead.take()
            && names == proof.names
            && read_names(&live).await.is_ok_and(|now| now == names)
        {
            break live;
        }
        let live = connections.connect().await?;
        let names = read_names(&live.client).await?;
        if names == proof.names && (!live.is_spare || is_answered(connections).await) {
            break live.client;
        }
        pause(begun).await;
    };
    continue_senders(&live, &proof.dropped).await?;
    if proof.count == 0 {
        return Ok(());
    }
    if proof.first {
        live.run("perform a checkpoint", "CHECKPOINT").await?;
    }
    end_streams(&live, &proof.dropped).await?;
    let mark = write_barrier(&live).await?;
    while count_flushed(&live, &proof.members, mark).await? < i64::from(proof.count) {
        pause(begun).await;
    }
    Ok(())
}

/// Writes a record, and returns a position that is not before its end.
async fn write_barrier(live: &Connection) -> Result<Lsn, PostgresError> {
    const WHAT: &str = "write a WAL record";
    const COMMITTED: &str = "SET synchronous_commit = local; \
        SELECT pg_catalog.pg_logical_emit_message(true, 'matriarch', 'synchronous standbys')";
    const FLUSHED: &str = "SELECT pg_catalog.pg_current_wal_flush_lsn()::text";
    // It needs no transaction ID, but no commit flushes it: the standbys receive it only after a round of the WAL writer.
    const UNCOMMITTED: &str =
        "SELECT pg_catalog.pg_logical_emit_message(false, 'matriarch', 'synchronous standbys')::text";
    let position = match live.batch_execute(COMMITTED).await {
        Ok(()) => FLUSHED,
        Err(why) if is_wraparound_stop(&why) => UNCOMMITTED,
        Err(why) => return Err(refused(WHAT)(why)),
    };
    parse_lsn(WHAT, &live.value::<String>(WHAT, position, &[]).await?)
}

/// Sleeps for a twentieth of the time since `begun`, so that backing off prolongs a wait by 5 % at most.
async fn pause(begun: Moment) {
    let ms = (clock::now().since(begun) / 20).clamp(POLL_MS.0, POLL_MS.1);
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

async fn read_names(live: &Connection) -> Result<String, PostgresError> {
    const NAMES: &str = "SELECT pg_catalog.current_setting('synchronous_standby_names')";
    live.value("read synchronous_standby_names", NAMES, &[]).await
}

/// How many of these standbys are streaming and have flushed WAL up to `mark`.
async fn count_flushed(live: &Connection, members: &[String], mark: Lsn) -> Result<i64, PostgresError> {
    const HAVE: &str = r#"SELECT count(DISTINCT name)
        FROM pg_catalog.pg_stat_get_activity(NULL) JOIN pg_catalog.pg_stat_get_wal_senders() sender USING (pid),
          lower(application_name COLLATE "C") AS name
        WHERE name = ANY($1) AND sender.state = 'streaming' AND flush_lsn >= $2::text::pg_lsn"#;
    let members = folded(members);
    live.value(
        "read the WAL positions of the standbys",
        HAVE,
        &[&members, &mark.to_string()],
    )
    .await
}

/// Names as PostgreSQL compares them in `synchronous_standby_names`.
fn folded(names: &[String]) -> Vec<String> {
    names.iter().map(|name| name.to_ascii_lowercase()).collect()
}

/// Whether a new backend answers, even by rejecting the login.
async fn is_answered(connections: &Connections) -> bool {
    matches!(
        connections.log_in().await,
        Ok(_) | Err(PostgresError::LogIn { .. })
    )
}

/// Sends SIGCONT to the WAL senders of these standbys. A suspended one neither exits nor times out, and keeps its slot forever.
async fn continue_senders(live: &Connection, names: &[String]) -> Result<(), PostgresError> {
    const SQL: &str = "SELECT ARRAY(SELECT pid FROM pg_catalog.pg_stat_get_activity(NULL) \
         WHERE backend_type = 'walsender' AND lower(application_name COLLATE \"C\") = ANY($1))";
    if names.is_empty() {
        return Ok(());
    }
    let names = folded(names);
    for pid in live
        .value::<Vec<i32>>("list the WAL senders", SQL, &[&names])
        .await?
    {
        // It may have exited in the meantime.
        let _ = kill(Pid::from_raw(pid), Signal::SIGCONT);
    }
    Ok(())
}

async fn end_streams(live: &Connection, names: &[String]) -> Result<(), PostgresError> {
    if names.is_empty() {
        return Ok(());
    }
    const END: &str = "SELECT pid, pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_get_activity(NULL) \
         JOIN pg_catalog.pg_stat_get_wal_senders() USING (pid) WHERE lower(application_name COLLATE \"C\") = ANY($1)";
    const LEFT: &str = "SELECT count(*) FROM pg_catalog.pg_stat_get_activity(NULL) WHERE pid = ANY($1)";
    let names = folded(names);
    let rows = live
        .query(END, &[&names])
        .await
        .map_err(refused("terminate a WAL sender"))?;
    let pids: Vec<i32> = values::column("terminate a WAL sender", &rows)?;
    let begun = clock::now();
    while live.value::<i64>("list the WAL senders", LEFT, &[&pids]).await? != 0 {
        pause(begun).await;
    }
    Ok(())
}
