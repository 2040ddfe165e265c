//! A copy that follows the primary by logical replication, in both directions.

use super::{Database, LONG, NAME, SHORT};
use crate::cluster::{Incarnation, Lsn, MemberName};
use crate::postgres::sql::conninfo::quoted;
use crate::postgres::sql::session::{parse_lsn, with_timeout};
use crate::postgres::{PostgresError, Session};
use postgres_protocol::escape::escape_literal;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

/// Refuses lasting changes of the schema: logical replication does not carry them over. Temporary objects pass, and so do our own
/// statements. The function must not look as if it left something in a session, or proxies could not take clients along
/// (`proxy/objects.sql`).
const REFUSE: &str = concat!(include_str!("schema.sql"), include_str!("refuse.sql"));
/// Takes back what [`REFUSE`] did.
const ALLOW: &str = concat!(include_str!("schema.sql"), include_str!("allow.sql"));
/// Names of the slots, for LIKE.
const SLOTS: &str = "slot_name LIKE 'matriarch\\_upgrade\\_%'";

/// The purpose of a statement, for error messages.
const POSITION: &str = "read the current WAL position";

/// The positions of sequences: qualified name, last value, and whether that was given out.
type Sequences = Vec<[String; 3]>;
/// The positions of the sequences of each database.
type PositionsByDatabase = BTreeMap<String, Sequences>;

/// Where a subscription begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// At this position of the other server's log.
    At(Lsn),
    /// Where its slot stands.
    AtSlot,
    /// With a copy of every row.
    WithCopy,
}

/// A server's part in the logical replication of an upgrade.
pub struct Replication {
    session: Session,
}

impl Session {
    /// Its part in the logical replication of an upgrade.
    pub fn replication(&self) -> Replication {
        Replication {
            session: self.clone(),
        }
    }
}

impl Replication {
    /// Runs statements that do not wait for others; see [`Session::run_sql`].
    async fn rows(
        &self,
        database: Option<&str>,
        what: &'static str,
        sql: &str,
    ) -> Result<Vec<Vec<String>>, PostgresError> {
        self.session.run_sql(database, what, sql, SHORT).await
    }

    /// Prepares the databases of the primary for a copy that follows by logical replication.
    pub async fn publish(&self, databases: &[Database]) -> Result<(), PostgresError> {
        // `is_published` looks at the last one only, which is therefore the first to begin and the last to end.
        for (_, name) in databases.iter().rev() {
            self.session
                .run_sql(
                    Some(name),
                    "prepare a database for the upgrade",
                    REFUSE,
                    3 * SHORT,
                )
                .await?;
        }
        Ok(())
    }

    /// Whether an upgrade has left something in the database that this daemon uses; then it has in the others, too.
    pub async fn is_published(&self) -> Result<bool, PostgresError> {
        let sql = format!("SELECT FROM pg_publication WHERE pubname = '{NAME}'");
        let rows = self.rows(None, "list the publications", &sql).await?;
        Ok(!rows.is_empty())
    }

    /// Ends the publication, and allows changes of the schema again.
    pub async fn unpublish(&self) -> Result<(), PostgresError> {
        self.drop_upgrade_slots().await?;
        let databases = self.session.contents().databases().await?;
        let what = "remove the upgrade objects from a database";
        self.session.run_in_each(&databases, what, ALLOW, 3 * SHORT).await
    }

    /// Creates a logical slot in every database. Returns the position from which all of them can stream: a copy that has replayed up
    /// to there, and no further, misses nothing and repeats nothing.
    pub async fn create_upgrade_slots(&self, databases: &[Database]) -> Result<Lsn, PostgresError> {
        let what = "create a logical replication slot for the upgrade";
        let mut end = Lsn(0);
        for (oid, name) in databases {
            let sql =
                format!("SELECT lsn FROM pg_create_logical_replication_slot('{NAME}_{oid}', 'pgoutput')");
            let rows = self.session.run_sql(Some(name), what, &sql, LONG).await?;
            let lsn = rows.first().and_then(|row| row.first());
            end = end.max(parse_lsn(what, lsn.map_or("", String::as_str))?);
        }
        Ok(end)
    }

    /// The number of slots from which a copy follows, or can: a slot that has lost its log is of no use.
    pub async fn upgrade_slots(&self) -> Result<usize, PostgresError> {
        let sql =
            format!("SELECT FROM pg_replication_slots WHERE {SLOTS} AND wal_status IS DISTINCT FROM 'lost'");
        Ok(self.rows(None, "list the replication slots", &sql).await?.len())
    }

    /// Drops the slots of a copy that follows no more.
    pub async fn drop_upgrade_slots(&self) -> Result<(), PostgresError> {
        self.drop_slots(SLOTS).await
    }

    /// Drops the slots with which the server of this system identifier was copying tables when it was interrupted.
    pub async fn drop_copy_slots(&self, system_id: u64) -> Result<(), PostgresError> {
        self.drop_slots(&format!("slot_name ~ '^pg_[0-9]+_sync_[0-9]+_{system_id}$'"))
            .await
    }

    async fn drop_slots(&self, which: &str) -> Result<(), PostgresError> {
        let end = format!(
            "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active AND {which}"
        );
        let remove =
            format!("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE {which}");
        let what = "drop the replication slots of the upgrade";
        self.rows(None, what, &end).await?;
        let mut attempts = 0;
        loop {
            match self.rows(None, what, &remove).await {
                // A stream that was ended holds its slot for a moment.
                Err(_) if attempts < 20 => tokio::time::sleep(Duration::from_millis(100)).await,
                done => return done.map(drop),
            }
            attempts += 1;
        }
    }

    /// Drops the inactive slots that a target instance has kept from its time as the serving instance. They would retain WAL forever.
    pub async fn drop_idle_slots(&self) -> Result<(), PostgresError> {
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots s WHERE NOT active AND NOT temporary AND NOT {SLOTS} \
             AND coalesce(to_jsonb(s)->>'synced', 'false') = 'false'"
        );
        self.rows(None, "drop inactive replication slots", &sql)
            .await
            .map(drop)
    }

    /// Completes the present WAL segment.
    pub async fn finish_segment(&self) -> Result<(), PostgresError> {
        const SQL: &str = "SELECT pg_logical_emit_message(false, 'matriarch', ''); SELECT pg_switch_wal()";
        self.rows(None, "switch to a new WAL segment", SQL)
            .await
            .map(drop)
    }

    /// Has this server follow another one by logical replication. `conninfo` connects to the other, without a database.
    pub async fn subscribe(
        &self,
        databases: &[Database],
        conninfo: &str,
        from: Begin,
    ) -> Result<(), PostgresError> {
        let what = "set up logical replication";
        // Without it the tables' owners write, whom row-level security may refuse that.
        const OWNER: &str = "SELECT CASE WHEN current_setting('server_version_num')::int >= 160000 THEN ', run_as_owner = true' END";
        let owner = self.rows(None, what, OWNER).await?.concat().concat();
        for (oid, name) in databases {
            // An attempt that was interrupted has come this far; a new subscription would forget what it has applied.
            let runs = format!("{} AND subenabled", subscription());
            if !self.rows(Some(name), what, &runs).await?.is_empty() {
                continue;
            }
            self.unsubscribe(name).await?;
            let copies = from == Begin::WithCopy;
            let target = escape_literal(&format!("{conninfo} dbname={}", quoted(name)));
            let create = format!(
                "CREATE SUBSCRIPTION {NAME} CONNECTION {target} PUBLICATION {NAME} \
                 WITH (create_slot = false, slot_name = '{NAME}_{oid}', copy_data = {copies}, enabled = false{owner})"
            );
            self.rows(Some(name), what, &create).await?;
            let begin = match from {
                Begin::AtSlot | Begin::WithCopy => String::new(),
                Begin::At(from) => format!(
                    "SELECT pg_replication_origin_advance('pg_' || oid, '{from}') FROM pg_subscription \
                     WHERE subname = '{NAME}' AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()); "
                ),
            };
            let enable = format!("{begin}ALTER SUBSCRIPTION {NAME} ENABLE");
            self.rows(Some(name), what, &enable).await?;
        }
        Ok(())
    }

    /// How many databases have a subscription, and in how many it is enabled.
    pub async fn subscriptions(&self) -> Result<(usize, usize), PostgresError> {
        let sql = format!("SELECT subenabled FROM pg_subscription WHERE subname = '{NAME}'");
        let rows = self.rows(None, "list the subscriptions", &sql).await?;
        let enabled = rows.iter().flatten().filter(|enabled| *enabled == "t");
        Ok((rows.len(), enabled.count()))
    }

    /// How many tables have been copied, and how many the subscriptions have.
    pub async fn copied_tables(&self, databases: &[Database]) -> Result<(usize, usize), PostgresError> {
        const SQL: &str = "SELECT srsubstate FROM pg_subscription_rel";
        let mut states = Vec::new();
        for (_, name) in databases {
            states.extend(
                self.session
                    .contents()
                    .column(name, "read the table synchronization state", SQL)
                    .await?,
            );
        }
        Ok((states.iter().filter(|state| *state == "r").count(), states.len()))
    }

    /// Has the subscriptions rest, or go on from where they were.
    pub async fn enable_subscriptions(&self, databases: &[Database], on: bool) -> Result<(), PostgresError> {
        let word = if on { "ENABLE" } else { "DISABLE" };
        let sql = format!("ALTER SUBSCRIPTION {NAME} {word}");
        let what = "pause or resume logical replication";
        self.session.run_in_each(databases, what, &sql, SHORT).await
    }

    async fn unsubscribe(&self, database: &str) -> Result<(), PostgresError> {
        // Not in one transaction, and without a word to the other server, which may be gone.
        let what = "stop logical replication";
        let exists = subscription();
        if self.rows(Some(database), what, &exists).await?.is_empty() {
            return Ok(());
        }
        for step in ["DISABLE", "SET (slot_name = NONE)"] {
            let sql = format!("ALTER SUBSCRIPTION {NAME} {step}");
            self.rows(Some(database), what, &sql).await?;
        }
        self.rows(Some(database), what, &format!("DROP SUBSCRIPTION {NAME}"))
            .await
            .map(drop)
    }

    /// Ends all subscriptions of the upgrade.
    pub async fn unsubscribe_all(&self) -> Result<(), PostgresError> {
        for (_, name) in self.session.contents().databases().await? {
            self.unsubscribe(&name).await?;
        }
        Ok(())
    }

    /// How many bytes of the local server's WAL the copy that follows by logical replication has not confirmed; `None` without one.
    pub async fn upgrade_lag(&self) -> Result<Option<u64>, PostgresError> {
        let sql = format!(
            "SELECT max(pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn))::bigint FROM pg_replication_slots \
             WHERE {SLOTS} HAVING bool_and(active)"
        );
        let rows = self
            .rows(None, "read the logical replication progress", &sql)
            .await?;
        let lag = rows.first().and_then(|row| row.first()?.parse::<i64>().ok());
        Ok(lag.map(|lag| u64::try_from(lag).unwrap_or(0)))
    }

    /// Ends every session but our own.
    pub async fn end_clients(&self) -> Result<u64, PostgresError> {
        const SQL: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
             WHERE backend_type IN ('client backend', 'autovacuum worker') AND application_name NOT LIKE 'matriarch%'";
        let rows = self.rows(None, "terminate client sessions", SQL).await?;
        Ok(rows
            .first()
            .and_then(|row| row.first()?.parse().ok())
            .unwrap_or(0))
    }

    /// Waits until the copy has confirmed all that the local server has written by now; returns that position.
    pub async fn await_copy(&self, timeout: Duration) -> Result<Lsn, PostgresError> {
        let work = async {
            let live = self.session.connections.connect().await?.client;
            // An asynchronous commit may not be written yet: one that is flushed now brings it along.
            let flush = "SET synchronous_commit = local; SET default_transaction_read_only = off; \
                         SELECT pg_logical_emit_message(true, 'matriarch', '')";
            live.run("flush WAL", flush).await?;
            let end: String = live
                .value(POSITION, "SELECT pg_current_wal_lsn()::text", &[])
                .await?;
            let sql = format!(
                "SELECT coalesce(bool_and(active AND confirmed_flush_lsn >= '{end}'), false) FROM pg_replication_slots \
                 WHERE {SLOTS}"
            );
            while !live
                .value::<bool>("read the logical replication progress", &sql, &[])
                .await?
            {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            parse_lsn(POSITION, &end)
        };
        with_timeout(
            "waiting for the subscriber to confirm the last changes",
            timeout,
            work,
        )
        .await
    }

    /// Waits until so many of these standbys have flushed all that the local server has written by now.
    pub async fn await_standbys(
        &self,
        count: u32,
        of: &BTreeMap<MemberName, Incarnation>,
        timeout: Duration,
    ) -> Result<(), PostgresError> {
        let names = of
            .keys()
            .map(|name| escape_literal(name.as_str()))
            .collect::<Vec<_>>()
            .join(", ");
        let work = async {
            let live = self.session.connections.connect().await?.client;
            let end: String = live
                .value(POSITION, "SELECT pg_current_wal_flush_lsn()::text", &[])
                .await?;
            let sql = format!(
                "SELECT count(DISTINCT application_name) >= {count} FROM pg_stat_replication WHERE state = 'streaming' AND flush_lsn >= '{end}' \
                 AND application_name = ANY (ARRAY[{names}]::text[])"
            );
            while !live
                .value::<bool>("read the WAL positions of the standbys", &sql, &[])
                .await?
            {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok(())
        };
        with_timeout("waiting for the standbys of the target instance", timeout, work).await
    }

    /// Where the sequences of these databases stand.
    pub async fn sequences(&self, databases: &[Database]) -> Result<PositionsByDatabase, PostgresError> {
        // What was set and not given out yet only the sequence itself says.
        const SQL: &str =
            "SELECT format('%I.%I', schemaname, sequencename), last_value, 't' FROM pg_sequences";
        let what = "read the sequence values";
        let mut found = BTreeMap::new();
        for (_, name) in databases {
            let rows = self.rows(Some(name), what, SQL).await?;
            let whole = |row: Vec<String>| <[String; 3]>::try_from(row).ok();
            let (mut known, fresh): (Sequences, Sequences) = rows
                .into_iter()
                .filter_map(whole)
                .partition(|[_, value, _]| !value.is_empty());
            // The planner's time grows with the square of a union's length, so each is a statement.
            for part in fresh.chunks(500) {
                let each = |[name, ..]: &[String; 3]| {
                    format!(
                        "SELECT {}, last_value, is_called FROM {name}",
                        escape_literal(name)
                    )
                };
                let sql = part.iter().map(each).collect::<Vec<_>>().join("; ");
                let rows = self.rows(Some(name), what, &sql).await?;
                known.extend(rows.into_iter().filter_map(whole));
            }
            found.insert(name.clone(), known);
        }
        Ok(found)
    }

    /// Sets sequences to where they stand on another server. Only those that differ: each costs the next checkpoint a file.
    pub async fn set_sequences(
        &self,
        all: &PositionsByDatabase,
        present: &PositionsByDatabase,
    ) -> Result<(), PostgresError> {
        for (database, sequences) in all {
            let known: HashSet<&[String; 3]> = present.get(database).into_iter().flatten().collect();
            let differs = |sequence: &&[String; 3]| !known.contains(*sequence);
            let differing: Vec<&[String; 3]> = sequences.iter().filter(differs).collect();
            if differing.is_empty() {
                continue;
            }
            let values = differing
                .iter()
                .map(|[name, value, called]| format!("({}, {value}, '{called}')", escape_literal(name)));
            let values = values.collect::<Vec<_>>().join(", ");
            let sql = format!(
                "SELECT count(setval(name::regclass, value::bigint, called::bool)) FROM (VALUES {values}) AS s (name, value, called)"
            );
            self.rows(Some(database), "set the sequence values", &sql).await?;
        }
        Ok(())
    }
}

/// A query for the subscription of the present database.
fn subscription() -> String {
    format!(
        "SELECT FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
         WHERE d.datname = current_database() AND s.subname = '{NAME}'"
    )
}
