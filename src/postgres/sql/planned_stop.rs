//! Finds and ends what would prolong the pause of a planned stop: long transactions, and WAL senders that the shutdown would wait for.
//! Also finds the tables that a switchover empties, and ends the sessions of a lost machine.

use super::measure::{TIMEOUT, as_bytes, json};
use super::session::{STATEMENT_TIMEOUT, refused, with_timeout};
use super::{IS_OURS, values};
use crate::{PostgresError, Session};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, MemberName, permanent};
use std::time::Duration;

/// The sessions of clients whose transaction began more than `$1` ms ago. One that only waits for the standbys has committed.
const LONG_TRANSACTIONS: &str = "FROM pg_catalog.pg_stat_get_activity(NULL) WHERE backend_type = 'client backend' \
    AND pid <> pg_catalog.pg_backend_pid() AND wait_event IS DISTINCT FROM 'SyncRep' \
    AND xact_start < pg_catalog.clock_timestamp() - $1::bigint * interval '1 ms'";
/// A transaction of this age is awaited while the primary serves, ms. A younger one can still end while the others are held.
const AWAITED_MS: u64 = 300;
/// How long a terminated session may take to end, ms.
const EXIT_MS: u64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Logical senders, and with a next primary `$1`, the others that have much left to send.
const UNNEEDED_SENDERS: &str = "SELECT active_pid FROM pg_catalog.pg_get_replication_slots() WHERE slot_type = 'logical' AND active \
    UNION SELECT pid FROM pg_catalog.pg_stat_get_activity(NULL) JOIN pg_catalog.pg_stat_get_wal_senders() USING (pid) \
    WHERE CASE WHEN lower(application_name COLLATE \"C\") <> lower($1::text COLLATE \"C\") \
    THEN pg_catalog.pg_current_wal_lsn() - flush_lsn > 64 << 20 END";
/// A stop does not wait longer for that list.
const SENDERS_TIMEOUT: Duration = Duration::from_millis(200);

/// The first ten of the relations whose contents a standby lacks, and their number. A sequence of an unlogged table is not named.
const UNLOGGED: &str = r#"
SELECT json_build_array(coalesce((array_agg(name ORDER BY name COLLATE "C"))[:10], '{}'), count(*))
FROM (SELECT format('%I.%I', nspname, relname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relpersistence = 'u' AND NOT pg_is_in_recovery() AND (relkind = 'r' OR relkind = 'S' AND NOT EXISTS (
    SELECT FROM pg_depend JOIN pg_class owner ON owner.oid = refobjid
    WHERE (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid) AND owner.relpersistence = 'u'))) AS unlogged (name)"#;

impl Session {
    /// The first few unlogged tables and sequences of a database, and the number of all.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn unlogged_tables(&self, database: &str) -> Result<(Vec<String>, usize), PostgresError> {
        let what = "list its unlogged tables";
        let work = async {
            let live = self.connections.connect_to(database).await?;
            let messages = live.simple_query(&as_bytes(UNLOGGED)).await;
            json(what, &messages.map_err(refused(what))?)
        };
        with_timeout(&format!("the statement to {what}"), TIMEOUT, work).await
    }

    /// Waits until no client is in a long transaction, for `grace_ms` at most.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn await_long_transactions(&self, grace_ms: u64) -> Result<(), PostgresError> {
        let deadline = clock::now().plus(grace_ms);
        while clock::now() < deadline && !self.long_transactions("pid", AWAITED_MS).await?.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Terminates the client sessions from these addresses, and returns their number. A commit that waits for a standby is left to end
    /// first, because it would become visible; and a rewind can survive an outage. With `stuck_for`, only those that hold a lock and have waited for their
    /// client for that long.
    ///
    /// # Errors
    /// The server does not respond.
    pub async fn end_sessions_from(
        &self,
        addresses: &[std::net::IpAddr],
        rewind_role: &str,
        stuck_for: Option<std::time::Duration>,
    ) -> Result<usize, PostgresError> {
        const END: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_get_activity(NULL) \
            WHERE backend_type = 'client backend' AND client_addr = ANY($1) AND wait_event IS DISTINCT FROM 'SyncRep' \
            AND pg_catalog.pg_get_userbyid(usesysid)::text <> $2 \
            AND ($3::float8 IS NULL OR wait_event_type = 'Client' AND state_change < pg_catalog.now() - $3 * interval '1 s' \
            AND pid IN (SELECT pid FROM pg_catalog.pg_lock_status()))";
        let connecting = self.connections.spare_or_new();
        let what = "terminate the sessions of a lost member";
        Ok(super::connections::query(
            connecting,
            super::measure::TIMEOUT,
            what,
            END,
            &[
                &addresses,
                &rewind_role,
                &stuck_for.map(|time| time.as_secs_f64()),
            ],
        )
        .await?
        .len())
    }

    /// Terminates the sessions whose transaction has been open for longer than `grace_ms`, logs each, and waits until they have ended.
    ///
    /// # Errors
    /// A permanent one if a session does not end: a shutdown would wait for it while no client is served.
    pub async fn end_long_transactions(&self, grace_ms: u64) -> Result<(), Failure> {
        let column = "pid, pg_catalog.pg_terminate_backend(pid)";
        let mut left = self.long_transactions(column, grace_ms.max(AWAITED_MS)).await?;
        for pid in &left {
            tracing::warn!(
                "terminated process {pid}: its transaction did not end within switchover_grace, and a stop of the primary is planned"
            );
        }
        let deadline = clock::now().plus(EXIT_MS);
        while let Some(pid) = left.first() {
            if clock::now() >= deadline {
                return Err(permanent!(
                    "process {pid} on the primary has not exited {} s after it was terminated, and would delay the shutdown. \
                     Hint: look it up in pg_stat_activity, and try again when it has ended",
                    EXIT_MS / 1_000
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let open = self.long_transactions("pid", AWAITED_MS).await?;
            left.retain(|pid| open.contains(pid));
        }
        Ok(())
    }

    async fn long_transactions(&self, columns: &str, ms: u64) -> Result<Vec<i32>, PostgresError> {
        let sql = format!("SELECT {columns} {LONG_TRANSACTIONS} AND NOT {IS_OURS}");
        let work = async {
            self.connections
                .rows("list the long transactions", &sql, &[&ms.cast_signed()])
                .await
        };
        let rows = with_timeout("listing the long transactions", STATEMENT_TIMEOUT, work).await?;
        values::column("list the long transactions", &rows)
    }

    /// The process ids of the WAL senders that a shutdown need not wait for; none if the server does not answer at once. `next` is the
    /// next primary, from which the other standbys can fetch what they lack.
    ///
    /// PostgreSQL waits until a logical consumer has confirmed all WAL, which some never do. Its slot keeps what it has not confirmed.
    pub async fn unneeded_senders(&self, next: Option<&MemberName>) -> Vec<i32> {
        let next = next.map(MemberName::as_str);
        let work = async {
            self.connections
                .rows("list the WAL senders", UNNEEDED_SENDERS, &[&next])
                .await
        };
        let rows = with_timeout("listing the WAL senders", SENDERS_TIMEOUT, work).await;
        rows.iter()
            .flatten()
            .filter_map(|row| row.try_get(0).ok())
            .collect()
    }
}
