//! Tries an upgrade before anything depends on it: the schema in a scratch instance, a start with the real settings, and the
//! expressions that are computed for replicated rows.

use super::{Contents, LONG, QUIET, Schemas, UpgradeData, rows_of};
use crate::private::server::{Ending, PORT, PrivateServer};
use crate::run::Program;
use crate::sql::session::{refused, with_timeout};
use crate::sql::startup::Encoding;
use crate::sql::values;
use crate::{InstanceKind, Postgres, PostgresError, files};
use matriarch_base::sql::Rights;
use postgres_protocol::escape::escape_literal;
use tokio_postgres::error::SqlState;

/// Before version 17.6, binary upgrade mode refuses a limit for slots.
pub(super) const NO_SLOT_LIMIT: &str = "--max_slot_wal_keep_size=-1";
/// Runs a query as the function's owner with the search path of a replication worker, and undoes its effects. Returns the error if a
/// name is not found.
const TRY: &str = "CREATE FUNCTION pg_temp.try(query text) RETURNS text LANGUAGE plpgsql SECURITY DEFINER SET search_path = '' AS $f$ \
     BEGIN EXECUTE query; RAISE EXCEPTION 'undo'; \
     EXCEPTION WHEN undefined_function OR undefined_table OR undefined_object THEN RETURN SQLERRM; WHEN OTHERS THEN RETURN NULL; END $f$";

impl PrivateServer {
    /// Runs statements on a new connection, and returns the rows as text.
    pub(super) async fn rows(&self, database: &str, sql: &str) -> Result<Vec<Vec<String>>, PostgresError> {
        let what = "read the schema";
        let live = self.connect_in(database.as_bytes(), Encoding::Utf8).await?;
        rows_of(what, &live.simple_query(sql).await.map_err(refused(what))?)
    }

    /// Creates its logical replication slots again, at the present end of its WAL.
    async fn renew_slots(&self) -> Result<(), PostgresError> {
        const SQL: &str = "SELECT textsend(database), format('SELECT pg_drop_replication_slot(%L); \
            SELECT pg_create_logical_replication_slot(%1$L, %L, \
             false, %L, %L)', slot_name, plugin, two_phase, failover) FROM pg_replication_slots WHERE slot_type = 'logical'";
        let what = "carry over the logical replication slots";
        let rows = self.connect("template1").await?.query(SQL, &[]).await;
        let slots: Vec<(Vec<u8>, String)> = values::each(what, &rows.map_err(refused(what))?, |row| {
            Ok((row.try_get(0)?, row.try_get(1)?))
        })?;
        for (database, statements) in slots {
            self.connect(database).await?.run(what, &statements).await?;
        }
        Ok(())
    }
}

impl UpgradeData {
    /// Starts the stopped server with its configuration files, and stops it again. `is_new`: pg_upgrade has just made its data.
    ///
    /// # Errors
    /// It does not start; the error has its message.
    pub async fn try_start(&self, is_new: bool) -> Result<(), PostgresError> {
        let slots = files::names(&self.postgres.data_dir().join("pg_replslot"))?.unwrap_or_default();
        let renews = is_new && !slots.is_empty();
        let work = |server: PrivateServer| async move {
            if renews {
                server.renew_slots().await
            } else {
                Ok(())
            }
        };
        match self.run_privately(InstanceKind::UpgradeTrial, &[], work).await {
            // With strict overcommit there may be no room for both; the other server stops before this one serves.
            Err(PostgresError::Program { why, .. })
                if why.contains("could not map anonymous shared memory") =>
            {
                self.run_privately(InstanceKind::UpgradeTrial, &["--shared_buffers=128MB"], work)
                    .await
            }
            done => done,
        }
    }

    /// Starts the stopped server to read the objects of its databases.
    pub async fn schemas(&self) -> Result<Schemas, PostgresError> {
        let read = |server: PrivateServer| async move { server.schemas().await };
        self.run_privately(InstanceKind::UpgradeCopy, &["--fsync=off"], read)
            .await
    }

    /// Restores the roles and the schemas of a running server into this empty database cluster of the same version, as pg_upgrade would.
    pub async fn copy_schema(&self, from: &Postgres) -> Result<(), PostgresError> {
        let binaries = self.postgres.binaries();
        let file = &self.postgres.data_dir().join("pgsql_tmp.sql");
        let dump = Program::long("pg_dumpall")
            .waiting_up_to(LONG)
            .args([
                "--binary-upgrade",
                "--schema-only",
                "--no-role-passwords",
                "--no-tablespaces",
                "--no-subscriptions",
            ])
            .args([
                "--quote-all-identifiers",
                "--no-sync",
                "--no-password",
                "--lock-wait-timeout=60000",
            ])
            .args([
                "--dbname",
                &Self::of(from).local_conninfo(),
                "--database",
                &from.setup().database,
            ])
            .arg("--file")
            .arg(file);
        binaries.run(dump).await?;
        let options = &Rights::Superuser.options(Some(self.postgres.version().major));
        let restore = |server: PrivateServer| async move {
            let psql = Program::long("psql").working_through(&server.data_dir)
                .args([
                    "--no-psqlrc",
                    "--quiet",
                    "--set=ON_ERROR_STOP=on",
                    "--set=VERBOSITY=terse",
                    "--output=/dev/null",
                    "--dbname=template1",
                ])
                .args(["--username", &server.postgres.setup().superuser.username, "--host"])
                .arg(&server.socket_dir)
                .arg("--file")
                .arg(file)
                // The dump has the frozen IDs of the real cluster, and pg_upgrade compares them with this control file.
                .arg("--command=UPDATE pg_catalog.pg_database d SET datfrozenxid = t.datfrozenxid, datminmxid = t.datminmxid \
                      FROM pg_catalog.pg_database t WHERE t.datname = 'template0'");
            binaries
                .run(psql.env("PGOPTIONS", format!("{options} -c client_min_messages=error")))
                .await
        };
        self.run_privately(InstanceKind::UpgradeCopy, &["--fsync=off"], restore)
            .await
    }

    /// Starts the server in binary upgrade mode with these further options, does `work`, and shuts the server down.
    pub(super) async fn run_privately<T, F: Future<Output = Result<T, PostgresError>>>(
        &self,
        kind: InstanceKind,
        options: &[&str],
        work: impl FnOnce(PrivateServer) -> F,
    ) -> Result<T, PostgresError> {
        let scratch = files::Temporary::new();
        let rules = scratch.0.join("pg_hba.conf");
        files::make_private_dir(&scratch.0, self.postgres.owner())?;
        files::create(&rules, "local all all trust\n", self.postgres.owner())?;
        let server = PrivateServer {
            postgres: self.postgres.clone(),
            kind,
            data_dir: self.postgres.data_dir().to_owned(),
            socket_dir: scratch.0.clone(),
            port: PORT,
        };
        let program = server
            .program()
            .args(["-b", NO_SLOT_LIMIT])
            .arg(format!("--hba-file={}", rules.display()))
            .args(options);
        let ended = server
            .run(program, |_| (), Box::pin(work(server.clone())), Ending::Shutdown)
            .await?;
        ended.map_err(|exit| Program::failed("postgres", exit.why))?
    }
}

impl Contents {
    /// The indexes, constraints and generated columns of a database on the primary that cannot be computed without a search path, each
    /// with PostgreSQL's message; with `views`, also the materialized views. Only a few rows are tested, and nothing is changed.
    pub(super) async fn depend_on_search_path(
        &self,
        database: &str,
        views: bool,
    ) -> Result<Vec<String>, PostgresError> {
        let what = "try the expressions of the schema";
        let sql = include_str!("expressions.sql").replace("{views}", &views.to_string());
        let trials = self.session.run_sql(Some(database), what, &sql, LONG).await?;
        let work = async {
            let live = self.session.connections.connect_to(database).await?;
            let mut found = Vec::new();
            live.run(what, "SET statement_timeout = '2s'").await?;
            for [object, owner, query] in trials
                .into_iter()
                .filter_map(|row| <[String; 3]>::try_from(row).ok())
            {
                live.run(
                    what,
                    &format!("BEGIN; {QUIET}; {TRY}; ALTER FUNCTION pg_temp.try OWNER TO {owner}"),
                )
                .await?;
                match live
                    .query_one(&format!("SELECT pg_temp.try({})", escape_literal(&query)), &[])
                    .await
                {
                    Err(why) if why.code() == Some(&SqlState::QUERY_CANCELED) => {}
                    row => {
                        let why = row.and_then(|row| values::optional_text(&row, 0));
                        found.extend(why.map_err(refused(what))?.map(|why| format!("{object} ({why})")));
                    }
                }
                live.run(what, "ROLLBACK").await?;
            }
            Ok(found)
        };
        with_timeout("trying the expressions of the schema", LONG, work).await
    }
}
