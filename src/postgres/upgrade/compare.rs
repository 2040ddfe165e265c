//! Compares the rows of the primary with those of its target instance, while clients write.
//!
//! A table is first summed up on both servers as it is. Where the sums differ, rows may only have been on their way: writers of that one
//! table wait until the target instance has caught up and both have taken a snapshot, and go on while the snapshots are read.

use super::{Contents, Database, LONG, QUIET};
use crate::sql::connections::Connection;
use crate::sql::session::{refused, with_timeout};
use crate::{PostgresError, SkippedChange, stall};
use futures_util::SinkExt;
use matriarch_core::procedure::upgrade::differences::{Finding, Findings};
use postgres_protocol::escape::escape_literal;
use std::sync::Arc;
use std::time::Duration;

const TABLES: &str = "SELECT format('%I.%I', schemaname, tablename) FROM pg_publication_tables \
     WHERE pubname = 'matriarch_upgrade' AND schemaname NOT IN ('information_schema', 'matriarch_upgrade') ORDER BY 1";
/// Both servers read values the same way. The backend takes part in a parallel scan, so that its progress is visible.
const SETTINGS: &str = "SET array_nulls = on; SET xmloption = content; SET max_parallel_workers_per_gather = 2; \
    SET parallel_leader_participation = on";
/// Longest time for which the writers of a table wait for the target instance.
const HELD: Duration = Duration::from_secs(1);
/// Time that the target instance gets to catch up before that.
const CATCH_UP: Duration = Duration::from_secs(60);
/// How often it is tried to find a table at rest.
const ATTEMPTS: usize = 10;

impl Contents {
    /// Compares published tables of this primary with the target instance's. `is_wanted` selects them by their names, as
    /// `DATABASE.SCHEMA.TABLE`. Returns their number, and those that differ or could not be compared.
    pub async fn compare(
        &self,
        second: &Self,
        mut is_wanted: impl FnMut(&str) -> bool,
    ) -> Result<(usize, Findings), PostgresError> {
        let mut count = 0;
        let mut found = Findings::new();
        let known = second.databases().await?;
        for (_, database) in self.databases().await? {
            // A newer database prevents the cutover.
            if !known.iter().any(|(_, name)| *name == database) {
                continue;
            }
            let both = [self.reader(&database).await?, second.reader(&database).await?];
            for table in self.column(&database, "list the tables", TABLES).await? {
                let name = format!("{database}.{table}");
                if !is_wanted(&name) {
                    continue;
                }
                count += 1;
                if is_same(&both, &table).await? {
                    continue;
                }
                match self.snapshots(second, &database, &table).await {
                    Ok(both) if is_same(&both, &table).await? => None,
                    Ok(_) => found.insert(name, Finding::Differs),
                    Err(why) => found.insert(name, Finding::Unknown(why.to_string())),
                };
            }
        }
        Ok((count, found))
    }

    /// The published tables that a change which this target instance has skipped may concern, as `DATABASE.SCHEMA.TABLE`. The log does
    /// not name the database; if the worker has exited, those of all databases count. `primary` has the publications.
    pub async fn tables_of(
        &self,
        skipped: &SkippedChange,
        primary: &Self,
    ) -> Result<Vec<String>, PostgresError> {
        let what = "find the table of a skipped change";
        let worker = format!(
            "SELECT datname FROM pg_stat_activity WHERE pid = {} AND backend_type ~ '^logical'",
            skipped.pid
        );
        let own = self
            .session
            .run_sql(None, what, &worker, super::SHORT)
            .await?
            .concat();
        let name = escape_literal(&skipped.table);
        let sql = TABLES.replace(
            "ORDER BY",
            &format!("AND {name} IN (tablename, schemaname || '.' || tablename) ORDER BY"),
        );
        let mut all = Vec::new();
        for (_, database) in primary.databases().await? {
            if own.is_empty() || own.contains(&database) {
                let tables = primary.column(&database, what, &sql).await?;
                all.extend(tables.iter().map(|table| format!("{database}.{table}")));
            }
        }
        Ok(all)
    }

    /// Fails if a table of template1, which is not replicated, has other rows on the target instance.
    pub async fn require_same_template(&self, second: &Self) -> Result<(), PostgresError> {
        let sql = format!("SELECT name FROM ({}) t", super::freeze::TABLES);
        for table in self.column("template1", "list the tables", &sql).await? {
            if !is_same(
                &[self.reader("template1").await?, second.reader("template1").await?],
                &table,
            )
            .await?
            {
                return Err(PostgresError::Misconfigured(format!(
                    "the rows of {table} in database template1 differ between the versions, because \
                     that database is not replicated. Hint: undo the change, or repeat it on the target \
                     instance"
                )));
            }
        }
        Ok(())
    }

    /// The tables that are not published, by their databases.
    pub async fn unpublished(&self, databases: &[Database]) -> Result<Vec<(String, String)>, PostgresError> {
        let sql = format!("SELECT name FROM ({}) t WHERE is_copied", super::freeze::TABLES);
        let mut all = Vec::new();
        for (_, database) in databases {
            let tables = self
                .session
                .run_sql(Some(database), "list the tables", &sql, LONG)
                .await?
                .concat();
            all.extend(tables.into_iter().map(|table| (database.clone(), table)));
        }
        Ok(all)
    }

    /// Replaces the rows of these tables by those that `primary` has.
    pub async fn adopt_rows(&self, primary: &Self, tables: &[(String, String)]) -> Result<(), PostgresError> {
        const WHAT: &str = "copy a table without a usable key";
        for part in tables.chunk_by(|one, other| one.0 == other.0) {
            let Some((database, _)) = part.first() else {
                continue;
            };
            let (from, to) = tokio::try_join!(primary.reader(database), self.reader(database))?;
            let work = async {
                to.batch_execute(&format!("BEGIN; {QUIET}")).await?;
                for (_, table) in part {
                    to.batch_execute(&format!("DELETE FROM ONLY {table}")).await?;
                    copy_rows(&from, table, &to, table).await?;
                }
                to.batch_execute("COMMIT").await
            };
            with_timeout("copying the tables without a usable key", CATCH_UP, async {
                work.await.map_err(refused(WHAT))
            })
            .await
            .map_err(|why| why.in_database(database))?;
        }
        Ok(())
    }

    /// Gives a materialized view the rows that it has on `primary`. A refresh would compute other rows: they depend on its time, on the
    /// settings of its session, and on the order of refreshes.
    ///
    /// PostgreSQL accepts rows only for a table, so the view is one within this transaction.
    pub(super) async fn adopt_view(
        &self,
        primary: &Self,
        database: &str,
        view: &str,
        is_populated: bool,
    ) -> Result<(), PostgresError> {
        let both = [primary.reader(database).await?, self.reader(database).await?];
        // A view that is not populated cannot be read.
        if is_populated && is_same(&both, view).await.unwrap_or(false) {
            return Ok(());
        }
        let [from, to] = &both;
        let set_kind = |kind| {
            format!(
                "UPDATE pg_class SET relkind = '{kind}', relispopulated = true WHERE oid = {}::regclass",
                escape_literal(view)
            )
        };
        let work = async {
            to.batch_execute(&format!(
                "BEGIN; {QUIET}; REFRESH MATERIALIZED VIEW {view} WITH NO DATA"
            ))
            .await?;
            if is_populated {
                to.batch_execute(&set_kind('r')).await?;
                copy_rows(from, &format!("(TABLE {view})"), to, view).await?;
                to.batch_execute(&set_kind('m')).await?;
            }
            to.batch_execute("COMMIT").await
        };
        stall::watch_backends("copy its rows", &[from, to], async {
            work.await.map_err(refused("copy its rows"))
        })
        .await
    }

    pub(super) async fn reader(&self, database: &str) -> Result<Arc<Connection>, PostgresError> {
        let work = async {
            let reader = self.session.connections.connect_to(database).await?;
            reader.run("prepare the comparison", SETTINGS).await?;
            Ok(reader)
        };
        with_timeout("connecting for the comparison", super::SHORT, work).await
    }

    /// A connection to each server whose snapshots have the same commits to this table.
    async fn snapshots(
        &self,
        second: &Self,
        database: &str,
        table: &str,
    ) -> Result<[Arc<Connection>; 2], PostgresError> {
        let replication = self.session.replication();
        let lock = format!("BEGIN; SET LOCAL lock_timeout = '300ms'; LOCK TABLE ONLY {table} IN SHARE MODE");
        let mut attempts = 1;
        loop {
            replication.await_copy(CATCH_UP).await?;
            let both = [self.reader(database).await?, second.reader(database).await?];
            let holder = self.reader(database).await?;
            // The lock ends with its connection.
            let work = async {
                let holder = holder;
                holder.run("lock a table against writes", &lock).await?;
                replication.await_copy(HELD).await?;
                for reader in &both {
                    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT";
                    reader.run("take a snapshot", begin).await?;
                }
                holder.run("release a table lock", "ROLLBACK").await
            };
            match with_timeout("taking matching snapshots of a table", HELD, work).await {
                Err(_) if attempts < ATTEMPTS => tokio::time::sleep(HELD).await,
                taken => return taken.map(|()| both),
            }
            attempts += 1;
        }
    }
}

/// Copies the rows of a table or a query into a table of another server.
async fn copy_rows(
    from: &Connection,
    source: &str,
    to: &Connection,
    table: &str,
) -> Result<(), tokio_postgres::Error> {
    // Both databases have the same encoding, and this one converts nothing.
    let rows = from
        .copy_out(&format!("COPY {source} TO STDOUT (ENCODING 'SQL_ASCII')"))
        .await?;
    let mut sink = std::pin::pin!(
        to.copy_in(&format!("COPY {table} FROM STDIN (ENCODING 'SQL_ASCII')"))
            .await?
    );
    sink.send_all(&mut std::pin::pin!(rows)).await?;
    sink.finish().await.map(drop)
}

async fn is_same([first, second]: &[Arc<Connection>; 2], table: &str) -> Result<bool, PostgresError> {
    let sql = format!(
        "SELECT count(*) || ' ' || coalesce(sum(hashtextextended(ROW(r.*)::text COLLATE \"C\", 0)), 0) FROM ONLY {table} r"
    );
    let work = async {
        let what = "compute a table checksum";
        let (first, second) = tokio::try_join!(
            first.value::<String>(what, &sql, &[]),
            second.value::<String>(what, &sql, &[])
        )?;
        Ok(first == second)
    };
    stall::watch_backends("compute a table checksum", &[first, second], work).await
}
