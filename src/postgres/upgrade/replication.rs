//! A copy that follows the primary by logical replication, in both directions.

use super::freeze::PUBLICATIONS;
use super::{Database, LONG, NAME, QUIET, SHORT, in_each};
use crate::server::log_line::LogLine;
use crate::sql::IS_OURS;
use crate::sql::conninfo::quoted;
use crate::sql::session::{parse_lsn, with_timeout};
use crate::{PostgresError, Session};
use matriarch_base::clock;
use matriarch_core::cluster::{Incarnation, Lsn, MemberName};
use postgres_protocol::escape::escape_literal;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

/// Names of the slots, for LIKE.
const SLOTS: &str = "slot_name LIKE 'matriarch\\_upgrade\\_%'";

/// How many sequences one transaction locks.
const SEQUENCES: usize = 1_000;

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
        self.session
            .run_sql(database, what, &format!("{QUIET}; {sql}"), SHORT)
            .await
    }

    /// Creates a logical slot in every database. Returns the position from which all of them can stream: a copy that has replayed up
    /// to there, and no further, misses nothing and repeats nothing.
    pub async fn create_upgrade_slots(&self, databases: &[Database]) -> Result<Lsn, PostgresError> {
        let what = "create a logical replication slot for the upgrade";
        let created = in_each(databases, |(oid, name)| async move {
            let sql =
                format!("SELECT lsn FROM pg_create_logical_replication_slot('{NAME}_{oid}', 'pgoutput')");
            parse_lsn(
                what,
                &self
                    .session
                    .run_sql(Some(name), what, &sql, LONG)
                    .await?
                    .concat()
                    .concat(),
            )
        });
        Ok(created.await?.into_iter().max().unwrap_or_default())
    }

    /// The number of slots from which a copy follows, or can: a slot that has lost its WAL is of no use.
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
        // From version 16 on, each table's owner writes, so that its functions gain no privileges. The option keeps the superuser.
        const OWNER: &str = concat!(
            "SELECT ', run_as_owner = true' WHERE current_setting('server_version_num')::int >= 160000 AND ",
            include_str!("needs_superuser.sql")
        );
        for (oid, name) in databases {
            // An attempt that was interrupted has come this far; a new subscription would forget what it has applied.
            let runs = format!("{} AND subenabled", subscription());
            if !self.rows(Some(name), what, &runs).await?.is_empty() {
                continue;
            }
            self.unsubscribe(name).await?;
            let owner = self.rows(Some(name), what, OWNER).await?.concat().concat();
            let copies = from == Begin::WithCopy;
            let target = escape_literal(&format!("{conninfo} dbname={}", quoted(name)));
            let create = format!(
                "CREATE SUBSCRIPTION {NAME} CONNECTION {target} PUBLICATION {PUBLICATIONS} \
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
        let keyword = if on { "ENABLE" } else { "DISABLE" };
        let sql = format!("{QUIET}; ALTER SUBSCRIPTION {NAME} {keyword}");
        let what = "pause or resume logical replication";
        self.session.run_in_each(databases, what, &sql, SHORT).await
    }

    async fn unsubscribe(&self, database: &str) -> Result<(), PostgresError> {
        // Not in one transaction, and without contacting the other server, which may be gone.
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

    /// Writes a new row in every database, and waits until it has arrived on `target`. Returns the databases in which it has not.
    pub async fn send_heartbeat(
        &self,
        target: &Self,
        databases: &[Database],
        token: u64,
        timeout: Duration,
    ) -> Result<Vec<Database>, PostgresError> {
        let write = format!(
            "SET LOCAL synchronous_commit = local; DELETE FROM {NAME}.heartbeat; INSERT INTO {NAME}.heartbeat VALUES ('heartbeat {token}')"
        );
        self.session
            .run_in_each(databases, "write a heartbeat", &write, SHORT)
            .await?;
        // It is read afterwards whether or not everything is confirmed.
        let _ = self.await_copy(timeout).await;
        let read = &format!("SELECT FROM {NAME}.heartbeat WHERE token = 'heartbeat {token}'");
        let found = in_each(databases, |(_, name)| {
            target.rows(Some(name), "read the heartbeat", read)
        })
        .await?;
        Ok(databases
            .iter()
            .zip(found)
            .filter(|(_, rows)| rows.is_empty())
            .map(|(database, _)| database.clone())
            .collect())
    }

    /// Uses up transaction IDs, `most` at most, until this server has passed all that `other` has completed. A server that applies
    /// changes uses none for subtransactions and aborted transactions, and applications rely on `pg_current_xact_id()` to increase.
    pub async fn pass_transaction_ids(&self, other: &Self, most: u32) -> Result<(), PostgresError> {
        let what = "advance the transaction ID";
        let next = other
            .rows(None, what, "SELECT pg_snapshot_xmax(pg_current_snapshot())")
            .await?
            .concat()
            .concat();
        let sql = format!(
            "DO $d$ BEGIN FOR n IN 1..{} LOOP EXIT WHEN pg_current_xact_id() >= {}::xid8; ROLLBACK; END \
             LOOP; ROLLBACK; END $d$",
            most.min(i32::MAX.cast_unsigned()),
            escape_literal(&next)
        );
        self.session.run_long_sql(None, what, &sql).await.map(drop)
    }

    /// The sum of the positions that the subscribers of these databases have confirmed; only a change is meaningful.
    pub async fn confirmed_sum(&self, databases: &[Database]) -> Result<u64, PostgresError> {
        let sql =
            format!("SELECT confirmed_flush_lsn - '0/0', database FROM pg_replication_slots WHERE {SLOTS}");
        Ok(self
            .numbers_of(databases, &sql)
            .await?
            .into_iter()
            .fold(0, u64::wrapping_add))
    }

    /// Runs a query for numbers with the names of their databases, and returns those of `databases`.
    async fn numbers_of<T: std::str::FromStr>(
        &self,
        databases: &[Database],
        sql: &str,
    ) -> Result<Vec<T>, PostgresError> {
        let mut rows = self.rows(None, "read the progress of replication", sql).await?;
        rows.retain(|row| databases.iter().any(|(_, name)| Some(name) == row.last()));
        Ok(rows.iter().filter_map(|row| row.first()?.parse().ok()).collect())
    }

    /// The [work](crate::stall::work_done) of the processes that send or apply the upgrade's changes of these databases.
    pub async fn work_done(&self, databases: &[Database]) -> Result<u64, PostgresError> {
        let sql = format!(
            "SELECT pid, datname FROM pg_stat_activity WHERE pid IN (SELECT active_pid FROM pg_replication_slots WHERE {SLOTS} \
             UNION SELECT pid FROM pg_stat_subscription WHERE subname LIKE '{NAME}%')"
        );
        let pids = self.numbers_of(databases, &sql).await?;
        Ok(pids.into_iter().map(crate::stall::work_done).sum())
    }

    /// Ends every session but our own.
    pub async fn end_clients(&self) -> Result<u64, PostgresError> {
        let sql = format!(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE backend_type IN ('client backend', 'autovacuum worker') \
             AND NOT {IS_OURS}"
        );
        let rows = self.rows(None, "terminate client sessions", &sql).await?;
        Ok(rows
            .first()
            .and_then(|row| row.first()?.parse().ok())
            .unwrap_or(0))
    }

    /// Waits until the copy has confirmed all that the local server has written by now; returns that position.
    pub async fn await_copy(&self, timeout: Duration) -> Result<Lsn, PostgresError> {
        let work = async {
            let live = self.session.connections.connect().await?.client;
            let begun = clock::now();
            // An asynchronous commit may not be written yet: one that is flushed now brings it along.
            let flush =
                "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'matriarch', '')";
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
                tokio::time::sleep(Duration::from_millis(
                    (clock::now().since(begun) / 50).clamp(2, 100),
                ))
                .await;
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
                "SELECT count(DISTINCT application_name) >= {count} FROM pg_stat_replication WHERE state = 'streaming' \
                 AND flush_lsn >= '{end}' AND application_name = ANY (ARRAY[{names}]::text[])"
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
        let found = in_each(databases, |(_, name)| async move {
            Ok((name.clone(), self.sequences_in(name).await?))
        });
        Ok(found.await?.into_iter().collect())
    }

    async fn sequences_in(&self, database: &str) -> Result<Sequences, PostgresError> {
        let what = "read the sequence values";
        let mut all = Sequences::new();
        let whole = |row: Vec<String>| <[String; 3]>::try_from(row).ok();
        loop {
            let sql = format!(
                "SELECT oid::regclass, pg_sequence_last_value(oid), 't' FROM (SELECT oid FROM pg_class WHERE relkind = 'S' \
                 AND relpersistence <> 't' ORDER BY oid OFFSET {} LIMIT {SEQUENCES}) s",
                all.len()
            );
            let rows = self.rows(Some(database), what, &sql).await?;
            let is_last = rows.len() < SEQUENCES;
            let (known, fresh): (Sequences, Sequences) = rows
                .into_iter()
                .filter_map(whole)
                .partition(|[_, value, _]| !value.is_empty());
            all.extend(known);
            // Only the sequence itself has a value that was set but not yet used. The planner's time grows with the square of a union's
            // length, so each is a statement.
            let each = |[name, ..]: &[String; 3]| {
                format!(
                    "SELECT {}, last_value, is_called FROM {name}",
                    escape_literal(name)
                )
            };
            if !fresh.is_empty() {
                let sql = fresh.iter().map(each).collect::<Vec<_>>().join("; ");
                all.extend(
                    self.rows(Some(database), what, &sql)
                        .await?
                        .into_iter()
                        .filter_map(whole),
                );
            }
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Sets sequences to where they stand on another server. Only those that differ: each costs the next checkpoint a file.
    pub async fn set_sequences(
        &self,
        all: &PositionsByDatabase,
        present: &PositionsByDatabase,
    ) -> Result<(), PostgresError> {
        let mut steps = Vec::new();
        for (database, sequences) in all {
            let known: HashSet<&[String; 3]> = present.get(database).into_iter().flatten().collect();
            let differing = sequences.iter().filter(|sequence| !known.contains(*sequence));
            let values: Vec<String> = differing
                .map(|[name, value, called]| format!("({}, {value}, '{called}')", escape_literal(name)))
                .collect();
            let set = |part: &[String]| {
                format!(
                    "SELECT count(setval(name::regclass, value::bigint, called::bool)) FROM (VALUES {}) AS s (name, value, called)",
                    part.join(", ")
                )
            };
            steps.extend(values.chunks(SEQUENCES).map(|part| (database, set(part))));
        }
        in_each(&steps, |(database, sql)| {
            self.rows(Some(database), "set the sequence values", sql)
        })
        .await
        .map(drop)
    }
}

/// A message in the log of a target instance, which begins with [`WorkerError::PREFIX`].
struct TargetLine<'a> {
    /// Milliseconds since 1970.
    at_ms: u64,
    pid: u32,
    /// The SQLSTATE.
    code: &'a str,
    is_of_worker: bool,
    label: &'a str,
    text: &'a str,
}

impl<'a> TargetLine<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let LogLine { prefix, label, text } = LogLine::parse(line.trim_end())?;
        let mut fields = prefix.splitn(4, ' ');
        Some(Self {
            at_ms: fields.next()?.replace('.', "").parse().ok()?,
            pid: fields.next()?.trim_matches(['[', ']']).parse().ok()?,
            code: fields.next()?,
            is_of_worker: fields.next()?.starts_with("logical replication"),
            label,
            text,
        })
    }
}

/// An error of a logical replication worker, which PostgreSQL reports only in its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerError {
    /// PostgreSQL's message, with the table if it names one.
    pub message: String,
    /// Whether the same change will fail again.
    pub is_permanent: bool,
}

impl WorkerError {
    /// The `log_line_prefix` that [`last`](Self::last) reads.
    pub const PREFIX: &str = "%n [%p] %e %b ";

    /// The last one in these lines of a log since this time, in milliseconds since 1970. Details are left out: they contain rows.
    pub fn last(lines: &[String], since_ms: u64) -> Option<Self> {
        const PERMANENT: [&str; 14] = [
            "0A", "21", "22", "23", "2B", "2F", "38", "39", "3F", "42", "54", "55000", "58P01", "P0",
        ];
        let mut error = None;
        let mut table = None;
        for line in lines {
            // The context continues on lines without a prefix.
            let relation = line
                .split_once("during message type")
                .and_then(|(_, rest)| rest.split_once("target relation \""));
            table = relation.and_then(|(_, rest)| rest.split('"').next()).or(table);
            if let Some(line) = TargetLine::parse(line)
                && line.is_of_worker
                && line.label == "ERROR"
                && line.at_ms >= since_ms
            {
                error = Some((line.code, line.text));
                table = None;
            }
        }
        let (code, message) = error?;
        Some(Self {
            message: format!(
                "{}{message} ({code})",
                table.map(|name| format!("table {name}: ")).unwrap_or_default()
            ),
            is_permanent: PERMANENT.iter().any(|class| code.starts_with(class)),
        })
    }
}

/// An `UPDATE` or `DELETE` whose row a replication worker did not find. PostgreSQL only logs that, and continues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SkippedChange {
    /// The worker's process ID.
    pub pid: u32,
    /// The name of the table, without quotes; from version 18 on with its schema.
    pub table: String,
}

impl SkippedChange {
    /// The `log_min_messages` with which this major version logs them.
    pub fn log_level(major: u32) -> &'static str {
        if major < 18 { "debug1" } else { "warning" }
    }

    /// The one that a message in the target instance's log reports; its lines are joined without PostgreSQL's tabs.
    pub fn parse(message: &str) -> Option<Self> {
        let line = TargetLine::parse(message).filter(|line| line.is_of_worker)?;
        let message = line.text;
        let lacks_row = message.ends_with("_missing") || message.ends_with("_deleted");
        let is_skip = message.starts_with("logical replication did not find row")
            || (message.starts_with("conflict detected") && lacks_row);
        if !is_skip {
            return None;
        }
        let (table, _) = message.split_once('"')?.1.rsplit_once('"')?;
        Some(Self {
            pid: line.pid,
            table: table.to_owned(),
        })
    }

    /// Whether a line is in the log only because of the [`log_level`](Self::log_level).
    pub fn is_by_product(line: &str) -> bool {
        TargetLine::parse(line).is_some_and(|line| line.label == "DEBUG")
    }
}

/// A query for the subscription of the present database.
fn subscription() -> String {
    format!(
        "SELECT FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
         WHERE d.datname = current_database() AND s.subname = '{NAME}'"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_change_is_found_in_the_log_of_every_version() {
        let table = |message| {
            SkippedChange::parse(&format!("1.000 [7] 00000 logical replication worker {message}"))
                .map(|it| it.table)
        };
        for (message, expected) in [
            (
                "DEBUG:  logical replication did not find row for update in replication target relation \"t\"",
                Some("t"),
            ),
            (
                "DEBUG:  logical replication did not find row to be deleted in replication target relation \"t\"",
                Some("t"),
            ),
            (
                "LOG:  conflict detected on relation \"public.t\": conflict=update_missing",
                Some("public.t"),
            ),
            (
                "LOG:  conflict detected on relation \"public.a\nb\": conflict=update_missing\n",
                Some("public.a\nb"),
            ),
            (
                "LOG:  conflict detected on relation \"public.t\": conflict=update_origin_differs",
                None,
            ),
        ] {
            assert_eq!(table(message).as_deref(), expected, "{message}");
        }
    }

    #[test]
    fn the_last_recent_error_of_a_replication_worker_is_found() {
        let lines = [
            "1.000 [7] 08006 logical replication apply worker ERROR:  could not connect",
            "2.000 [8] 23505 logical replication apply worker ERROR:  duplicate key",
            "2.000 [8] 23505 logical replication apply worker DETAIL:  Key (id)=(x ERROR:  secret) already exists.",
            "\tprocessing remote data during message type \"INSERT\" for replication target relation \"public.t\" in transaction 5",
            "3.000 [9] 42601 client backend ERROR:  syntax error",
        ].map(str::to_owned);
        let error = WorkerError::last(&lines, 1_500).unwrap();
        assert_eq!(
            (error.message.as_str(), error.is_permanent),
            ("table public.t: duplicate key (23505)", true)
        );
        assert!(!WorkerError::last(&lines[..1], 0).unwrap().is_permanent);
        assert_eq!(WorkerError::last(&lines, 2_500), None);
    }
}
