//! Tries an upgrade before anything depends on it: the schema in a scratch instance, a start with the real settings, and the
//! expressions that are computed for replicated rows.

use super::{Contents, LONG, QUIET, Schemas, UpgradeData, rows_of};
use crate::run::Program;
use crate::server::shared_memory;
use crate::sql::connections::Connection;
use crate::sql::session::{refused, with_timeout};
use crate::{Postgres, PostgresError, files};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use postgres_protocol::escape::escape_literal;
use std::path::PathBuf;
use tokio::sync::Notify;
use tokio_postgres::error::SqlState;

/// Overrides what roles and databases set, for PostgreSQL's programs.
pub(super) const PGOPTIONS: &str = "-c role=none -c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 \
     -c default_transaction_read_only=off -c local_preload_libraries=";
/// A private server is unreachable, archives nothing, waits for no standby, and leaves the huge pages to the server that clients use.
/// Versions before 17.6 refuse a limit for slots.
const PRIVATE: [&str; 10] = [
    "listen_addresses=",
    "port=5432",
    "external_pid_file=",
    "archive_mode=off",
    "synchronous_standby_names=",
    "huge_pages=off",
    "max_slot_wal_keep_size=-1",
    "logging_collector=off",
    "log_destination=stderr",
    "lc_messages=C",
];
/// Runs a query as the function's owner with the search path of a replication worker, and undoes its effects. Returns the error if a
/// name is not found.
const TRY: &str = "CREATE FUNCTION pg_temp.try(query text) RETURNS text LANGUAGE plpgsql SECURITY DEFINER SET search_path = '' AS $f$ \
     BEGIN EXECUTE query; RAISE EXCEPTION 'undo'; \
     EXCEPTION WHEN undefined_function OR undefined_table OR undefined_object THEN RETURN SQLERRM; WHEN OTHERS THEN RETURN NULL; END $f$";

/// A running server in binary upgrade mode, which only this daemon can reach and in which no background worker runs.
pub struct PrivateServer {
    socket_dir: PathBuf,
    superuser: String,
}

impl PrivateServer {
    async fn connect(&self, database: &str) -> Result<Connection, PostgresError> {
        let mut config = tokio_postgres::Config::new();
        config
            .host_path(&self.socket_dir)
            .user(&self.superuser)
            .dbname(database)
            .options(PGOPTIONS);
        config
            .connect(tokio_postgres::NoTls)
            .await
            .map(Connection::spawn)
            .map_err(refused("connect"))
    }

    /// Runs statements on a new connection, and returns the rows as text.
    pub(super) async fn rows(&self, database: &str, sql: &str) -> Result<Vec<Vec<String>>, PostgresError> {
        let messages = self.connect(database).await?.simple_query(sql).await;
        Ok(rows_of(&messages.map_err(refused("read the schema"))?))
    }

    /// Creates its logical replication slots again, at the present end of its WAL.
    async fn renew_slots(&self) -> Result<(), PostgresError> {
        const SQL: &str = "SELECT database::text, format('SELECT pg_drop_replication_slot(%L); SELECT pg_create_logical_replication_slot(%1$L, %L, \
             false, %L, %L)', slot_name, plugin, two_phase, failover) FROM pg_replication_slots WHERE slot_type = 'logical'";
        let what = "carry over the logical replication slots";
        for row in self
            .connect("template1")
            .await?
            .query(SQL, &[])
            .await
            .map_err(refused(what))?
        {
            self.connect(row.get(0)).await?.run(what, row.get(1)).await?;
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
        match self.run_privately(&[], work).await {
            // With strict overcommit there may be no room for both; the other server stops before this one serves.
            Err(PostgresError::Program { why, .. })
                if why.contains("could not map anonymous shared memory") =>
            {
                self.run_privately(&["shared_buffers=128MB"], work).await
            }
            done => done,
        }
    }

    /// Starts the stopped server to read the objects of its databases.
    pub async fn schemas(&self) -> Result<Schemas, PostgresError> {
        let read = |server: PrivateServer| async move { server.schemas().await };
        self.run_privately(&["fsync=off", "shared_buffers=128MB"], read)
            .await
    }

    /// Restores the roles and the schemas of a running server into this empty database cluster of the same version, as pg_upgrade would.
    pub async fn copy_schema(&self, from: &Postgres) -> Result<(), PostgresError> {
        let (programs, file) = (
            self.postgres.programs(),
            &self.postgres.data_dir().join("pgsql_tmp.sql"),
        );
        let dump = Program::new("pg_dumpall", LONG)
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
        programs.run(dump.env("PGOPTIONS", PGOPTIONS)).await?;
        let restore = |server: PrivateServer| async move {
            let psql = Program::new("psql", LONG)
                .args([
                    "--no-psqlrc",
                    "--quiet",
                    "--set=ON_ERROR_STOP=on",
                    "--set=VERBOSITY=terse",
                    "--output=/dev/null",
                    "--dbname=template1",
                ])
                .args(["--username", &server.superuser, "--host"])
                .arg(&server.socket_dir)
                .arg("--file")
                .arg(file)
                // The dump has the frozen IDs of the real cluster, and pg_upgrade compares them with this control file.
                .arg("--command=UPDATE pg_catalog.pg_database d SET datfrozenxid = t.datfrozenxid, datminmxid = t.datminmxid \
                      FROM pg_catalog.pg_database t WHERE t.datname = 'template0'");
            programs
                .run(psql.env("PGOPTIONS", format!("{PGOPTIONS} -c client_min_messages=error")))
                .await
        };
        self.run_privately(&["fsync=off"], restore).await
    }

    /// Starts the server with these further settings, does `work`, and shuts the server down.
    async fn run_privately<T, F: Future<Output = Result<T, PostgresError>>>(
        &self,
        settings: &[&str],
        work: impl FnOnce(PrivateServer) -> F,
    ) -> Result<T, PostgresError> {
        let (postgres, scratch, is_ready) = (&self.postgres, files::Temporary::new(), Notify::new());
        let (dir, rules) = (postgres.data_dir(), scratch.0.join("pg_hba.conf"));
        files::make_private_dir(&scratch.0, postgres.owner())?;
        files::create(&rules, "local all all trust\n", postgres.owner())?;
        // Before version 15, binary upgrade mode does not keep background workers from starting.
        let workers = (postgres.version().major < 15).then_some("max_worker_processes=0");
        let triggers = (postgres.version().major >= 17).then_some("event_triggers=off");
        let program = Program::new("postgres", 2 * LONG)
            .args(["-b", "-D"])
            .arg(dir)
            .arg(format!("--data-directory={}", dir.display()))
            .arg(format!("--unix-socket-directories={}", scratch.0.display()))
            .arg(format!("--hba-file={}", rules.display()))
            .args(
                PRIVATE
                    .iter()
                    .chain(settings)
                    .chain(&workers)
                    .chain(&triggers)
                    .map(|setting| format!("--{setting}")),
            );
        let mut fatal = None;
        let look = |line: &str| {
            fatal = fatal.take().or_else(|| {
                Some(
                    line.split_once("FATAL:  ")
                        .or(line.split_once("PANIC:  "))?
                        .1
                        .to_owned(),
                )
            });
            if line.ends_with("database system is ready to accept connections") {
                is_ready.notify_one();
            }
        };
        let mut outcome = None;
        let client = async {
            is_ready.notified().await;
            let server = PrivateServer {
                socket_dir: scratch.0.clone(),
                superuser: postgres.setup().superuser.username.clone(),
            };
            outcome = Some(with_timeout("the work on a scratch instance", LONG, work(server)).await);
            if let Ok(Some(pid)) = postgres.postmaster().running() {
                let _ = kill(Pid::from_raw(pid), Signal::SIGINT);
            }
            std::future::pending().await
        };
        let exited = tokio::select! {
            exited = postgres.programs().watch(program, |_| (), look) => exited?,
            never = client => never,
        };
        match outcome {
            Some(done) if exited.success => done,
            _ => {
                shared_memory::free(dir);
                Err(Program::failed("postgres", fatal.unwrap_or(exited.last_lines)))
            }
        }
    }
}

impl Contents {
    /// The indexes, constraints and generated columns of a database on the primary that cannot be computed without a search path, each
    /// with PostgreSQL's message; with `views`, also the materialized views. It is judged by a few rows, and nothing is changed.
    pub(super) async fn depend_on_search_path(
        &self,
        database: &str,
        views: bool,
    ) -> Result<Vec<String>, PostgresError> {
        let (what, sql) = (
            "try the expressions of the schema",
            include_str!("expressions.sql").replace("{views}", &views.to_string()),
        );
        let trials = self.session.run_sql(Some(database), what, &sql, LONG).await?;
        let work = async {
            let (live, mut found) = (self.session.connections.connect_to(database).await?, Vec::new());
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
                    row => found.extend(
                        row.map_err(refused(what))?
                            .get::<_, Option<&str>>(0)
                            .map(|why| format!("{object} ({why})")),
                    ),
                }
                live.run(what, "ROLLBACK").await?;
            }
            Ok(found)
        };
        with_timeout("trying the expressions of the schema", LONG, work).await
    }
}
