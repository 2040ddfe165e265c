//! What an upgrade keeps in every database: event triggers that refuse schema changes, publications, replica identities for tables
//! without a key, and a table for heartbeats.
//!
//! The triggers and their function are members of the built-in extension plpgsql, which pg_dump does not dump. So a dump restores a
//! database that is not frozen, and pg_upgrade leaves them out: they are created on the target instance again. A publication cannot be a
//! member. It lists its tables, because one for all tables would make UPDATE fail on new keyless tables of a restored dump.

use super::{Contents, Database, LONG, NAME, QUIET, SHORT, schema};
use crate::sql::session::{refused, with_timeout};
use crate::{PostgresError, Session};
use matriarch_base::clock;
use postgres_protocol::escape::escape_literal;
use std::time::Duration;
use tokio_postgres::error::SqlState;

/// Refuses lasting changes of the schema, which logical replication does not replicate. The function must not look as if it left
/// something in a session, or proxies could not move clients (`proxy/objects.sql`).
const FREEZE: &str = include_str!("freeze.sql");
/// Adds the triggers and their function to plpgsql, or drops them from it.
const MEMBERSHIP: &str = include_str!("membership.sql");
/// The publication of the replicated tables, and that of the tables that are copied at a cutover.
pub(super) const PUBLICATIONS: &str = "matriarch_upgrade, matriarch_upgrade_copied";
pub(super) const TABLES: &str = include_str!("tables.sql");
/// The replica identities before the upgrade: a JSON object by the OIDs of the tables, which pg_upgrade preserves.
const IDENTITIES: &str =
    "coalesce(obj_description(to_regproc('matriarch_upgrade.refuse'), 'pg_proc'), '{}')::jsonb";
/// The tables that would refuse UPDATE and DELETE once published. Minor releases before August 2022 also check partitioned tables.
const UNIDENTIFIED: &str = "NOT is_copied AND (relreplident = 'n' OR relreplident <> 'f' AND NOT has_key) \
     AND (relkind = 'r' OR current_setting('server_version_num')::int < 150000)";
/// Clients queue behind a lock request, so it is short. Autovacuum yields after `deadlock_timeout`.
const SHORT_LOCK: &str = "SET lock_timeout = '50ms'; SET deadlock_timeout = '20ms'";
/// Pause between two attempts to lock a table.
const LOCK_PAUSE: Duration = Duration::from_secs(1);
/// How long the attempts go on at the start and at the end of an upgrade, ms. The cleanup is repeated.
const LOCK_TIMEOUT_MS: (u64, u64) = (600_000, 10_000);

/// The objects of an upgrade in the databases of a server.
pub struct Freeze {
    session: Session,
}

impl Session {
    /// The objects of an upgrade in its databases.
    pub fn freeze(&self) -> Freeze {
        Freeze {
            session: self.clone(),
        }
    }
}

impl Freeze {
    /// Freezes the schemas, records them, and publishes the tables. `waits` receives the name of a table that cannot be locked yet.
    pub async fn begin(
        &self,
        databases: &[Database],
        waits: &(dyn Fn(&str) + Sync),
    ) -> Result<(), PostgresError> {
        let record = format!(
            "DO $d$ BEGIN EXECUTE format('COMMENT ON FUNCTION {NAME}.refuse IS %L', (SELECT coalesce(jsonb_object_agg(oid, relreplident), \
             '{{}}') FROM ({TABLES}) t WHERE {UNIDENTIFIED}) || {IDENTITIES}); END $d$"
        );
        let identify = format!(
            "SELECT name, format('ALTER TABLE %s REPLICA IDENTITY %s', name, CASE WHEN has_key THEN 'DEFAULT' ELSE 'FULL' END) \
             FROM ({TABLES}) t WHERE {UNIDENTIFIED}"
        );
        // A subscriber can truncate a table only together with those that refer to it, even if their rows are not replicated.
        let publish = format!(
            "DROP PUBLICATION IF EXISTS {PUBLICATIONS}; CREATE PUBLICATION {NAME} FOR TABLE {NAME}.heartbeat; \
             CREATE PUBLICATION {NAME}_copied WITH (publish = 'truncate')"
        );
        let add = format!(
            "SELECT name, format('ALTER PUBLICATION %I ADD TABLE ONLY %s', pubname, name) FROM pg_publication p, ({TABLES}) t \
             WHERE pubname = CASE WHEN is_copied THEN '{NAME}_copied' ELSE '{NAME}' END AND relkind = 'r' \
             AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE (prpubid, prrelid) = (p.oid, t.oid))"
        );
        // `is_begun` looks at the last one only, which is therefore the first to begin and the last to end.
        for (_, name) in databases.iter().rev() {
            self.change(name, &format!("{FREEZE}; {record}")).await?;
            self.alter_tables(name, &identify, LOCK_TIMEOUT_MS.0, waits)
                .await?;
            self.change(name, &publish).await?;
            self.alter_tables(name, &add, LOCK_TIMEOUT_MS.0, waits).await?;
            self.change(name, &schema::record()).await?;
        }
        Ok(())
    }

    /// Does the same on a copy of `primary` that pg_upgrade has made.
    pub async fn begin_like(&self, primary: &Self, databases: &[Database]) -> Result<(), PostgresError> {
        self.begin(databases, &|_| ()).await?;
        for (_, name) in databases {
            let sql = format!("SELECT {IDENTITIES}");
            let identities = primary
                .contents()
                .column(name, "read the replica identities", &sql)
                .await?
                .concat();
            self.change(
                name,
                &format!(
                    "COMMENT ON FUNCTION {NAME}.refuse IS {}",
                    escape_literal(&identities)
                ),
            )
            .await?;
        }
        Ok(())
    }

    /// Whether an upgrade has left something in the database that this daemon uses; if not, it has left nothing in the others.
    pub async fn is_begun(&self) -> Result<bool, PostgresError> {
        let sql = format!(
            "SELECT FROM pg_namespace WHERE nspname = '{NAME}' AND EXISTS (SELECT FROM pg_roles r WHERE r.oid = nspowner AND rolsuper)"
        );
        Ok(!self
            .session
            .run_sql(None, "list the schemas", &sql, SHORT)
            .await?
            .is_empty())
    }

    /// Removes the objects. A database that fails does not keep the others frozen.
    pub async fn end(&self) -> Result<(), PostgresError> {
        let thaw = format!(
            "DROP PUBLICATION IF EXISTS {PUBLICATIONS}; DROP EVENT TRIGGER IF EXISTS {NAME}_start, \
             {NAME}_ddl, {NAME}_drop"
        );
        let restore = format!(
            "SELECT c.oid::regclass, format('ALTER TABLE %s REPLICA IDENTITY %s', c.oid::regclass, CASE was WHEN 'd' \
             THEN 'DEFAULT' ELSE 'NOTHING' END) FROM jsonb_each_text({IDENTITIES}) AS i (id, was) JOIN pg_class c ON c.oid = id::oid \
             WHERE relreplident <> 'i' AND relreplident::text <> replace(was, 'i', 'n')"
        );
        let databases = self.contents().databases().await?;
        let mut failure = None;
        for (_, name) in &databases {
            failure = failure.or(self.change(name, &thaw).await.err());
        }
        let closed = "SELECT datname FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'";
        if let Some(name) = self
            .session
            .run_sql(None, "list the databases", closed, SHORT)
            .await?
            .concat()
            .first()
        {
            return Err(PostgresError::Misconfigured(format!(
                "the schema of database {name} is still frozen, because it accepts no connections. \
                 Hint: run ALTER DATABASE ... ALLOW_CONNECTIONS true"
            )));
        }
        failure.map_or(Ok(()), Err)?;
        for (_, name) in &databases {
            self.alter_tables(name, &restore, LOCK_TIMEOUT_MS.1, &|_| ())
                .await?;
            self.change(name, &format!("DROP SCHEMA IF EXISTS {NAME} CASCADE"))
                .await?;
        }
        Ok(())
    }

    fn contents(&self) -> Contents {
        self.session.contents()
    }

    /// Changes the objects in one transaction.
    async fn change(&self, database: &str, sql: &str) -> Result<(), PostgresError> {
        let [leave, join] = ["DROP", "ADD"].map(|verb| MEMBERSHIP.replace("{verb}", verb));
        let sql = format!("{QUIET}; {leave}; {sql}; {join}");
        let done = self
            .session
            .run_sql(Some(database), "change the upgrade's objects", &sql, LONG)
            .await;
        done.map(drop).map_err(|why| why.in_database(database))
    }

    /// Runs the statements that `pending` lists with the names of their tables, until it lists none.
    async fn alter_tables(
        &self,
        database: &str,
        pending: &str,
        timeout_ms: u64,
        waits: &(dyn Fn(&str) + Sync),
    ) -> Result<(), PostgresError> {
        let what = "alter a table for the upgrade";
        let until = clock::now().plus(timeout_ms);
        loop {
            let steps = self.session.run_sql(Some(database), what, pending, LONG).await?;
            if steps.is_empty() {
                return Ok(());
            }
            let attempt = async {
                let live = self.session.connections.connect_to(database).await?;
                let mut busy = None;
                live.run(what, SHORT_LOCK).await?;
                for [table, step] in steps
                    .into_iter()
                    .filter_map(|row| <[String; 2]>::try_from(row).ok())
                {
                    match live.batch_execute(&format!("{QUIET}; {step}")).await {
                        Err(why)
                            if [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED]
                                .iter()
                                .any(|code| why.code() == Some(code)) =>
                        {
                            busy = Some(table)
                        }
                        done => done.map_err(refused(what))?,
                    }
                }
                Ok(busy)
            };
            let Some(table) = with_timeout("altering tables for the upgrade", LONG, attempt).await? else {
                return Ok(());
            };
            let what = format!("waiting for the transactions that use {table} in database {database}");
            if clock::now() > until {
                return Err(PostgresError::Late {
                    what,
                    seconds: timeout_ms / 1_000,
                });
            }
            waits(&what);
            tokio::time::sleep(LOCK_PAUSE).await;
        }
    }
}
