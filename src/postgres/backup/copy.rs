//! A copy of the database that is restored from the repository, and its server.
//!
//! The copy has one directory, which includes its tablespaces and its WAL. Its server is a child process of the daemon and reads none
//! of the restored configuration files, so it does not archive, replicate, run background workers or listen on the network.

use super::repository::{LONG, Repository, read_error};
use crate::cluster::{
    Failure, RecoveryTarget, RestoreMode, RestoredCopy, Revision, Timeline, permanent, transient,
};
use crate::postgres::conf::syntax;
use crate::postgres::run::Program;
use crate::postgres::sql::connections::Connection;
use crate::postgres::sql::session::{refused, words};
use crate::postgres::{Control, Postgres, PostgresError, files, free_memory_below};
use matriarch_raft::Awaited;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// Only names the socket, which is in a directory of its own.
const PORT: u16 = 5432;
/// The file that describes a side copy whose recovery is complete.
const COMPLETE: &str = "complete.json";
const SETTINGS: [(&str, &str); 13] = [
    ("listen_addresses", ""),
    ("hot_standby", "off"),
    ("archive_mode", "off"),
    ("autovacuum", "off"),
    ("max_worker_processes", "0"),
    ("max_connections", "20"),
    ("shared_buffers", "128MB"),
    ("huge_pages", "off"),
    ("max_wal_size", "512MB"),
    ("temp_file_limit", "1GB"),
    ("lc_messages", "C"),
    ("recovery_target_action", "promote"),
    ("restart_after_crash", "off"),
];
/// Overrides what roles and databases set. As a replica, the session fires no event triggers.
const SESSION: &str = "-c role=none -c statement_timeout=0 -c lock_timeout=0 -c default_transaction_read_only=off -c session_replication_role=replica -c search_path=pg_catalog";
const CHECK_INDEXES: &str = "SELECT bt_index_check(c.oid) FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_am a ON a.oid = c.relam \
    WHERE a.amname = 'btree' AND c.relkind = 'i' AND c.relpersistence = 'p' AND i.indisvalid AND i.indisready";
/// amcheck reads tables since PostgreSQL 14.
const CHECK_TABLES: &str = "SELECT format('table %s, block %s: %s', c.oid::regclass, v.blkno, v.msg) \
    FROM (SELECT oid FROM pg_class WHERE relkind IN ('r', 'm', 't') AND relpersistence = 'p' AND relam = 2 OFFSET 0) c, verify_heapam(c.oid, true, true) v LIMIT 1";

/// The copy of one restore.
#[derive(Clone)]
pub struct BackupCopy {
    repository: Repository,
    dir: PathBuf,
    socket_dir: PathBuf,
}

/// What the server of a copy has logged.
#[derive(Clone, Default)]
struct ServerLog {
    is_ready: bool,
    last_commit: Option<String>,
    error: Option<String>,
    /// The first error of `restore_command`, which PostgreSQL takes for the end of the archive.
    archive_error: Option<String>,
}

impl Repository {
    /// The copy of the restore with this id; it need not exist.
    pub fn copy(&self, id: Revision) -> BackupCopy {
        let (parent, prefix) = self.place_of_copies();
        BackupCopy {
            repository: self.clone(),
            dir: parent.join(format!("{prefix}{id}")),
            socket_dir: self.config.dir.join(format!("copy-{id}")),
        }
    }

    /// The ids of the copies on disk.
    pub async fn copies(&self) -> Result<Vec<Revision>, PostgresError> {
        let (parent, prefix) = self.place_of_copies();
        let names = files::run_blocking(move || files::names(&parent))
            .await?
            .unwrap_or_default();
        Ok(names
            .iter()
            .filter_map(|name| name.strip_prefix(&prefix)?.parse().ok())
            .map(Revision)
            .collect())
    }

    /// The directory of the copies, and the prefix of their names. Several members may share the directory.
    fn place_of_copies(&self) -> (PathBuf, String) {
        let setup = self.postgres.setup();
        let beside = || {
            setup
                .real_data_dir()
                .parent()
                .unwrap_or(Path::new("/"))
                .to_owned()
        };
        let prefix = format!("matriarch-copy.{}.{}.", setup.scope, setup.name).replace('/', "_");
        (self.config.copy_dir.clone().unwrap_or_else(beside), prefix)
    }
}

impl BackupCopy {
    /// Its directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &Postgres) -> Result<T, PostgresError> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let copy = self.clone();
        files::run_blocking(move || work(&copy, &copy.repository.postgres)).await
    }

    /// Removes it. Its server must have been stopped.
    pub async fn remove(&self) -> Result<(), PostgresError> {
        self.blocking(|copy, postgres| {
            files::remove_file(&copy.dir.join(COMPLETE))?;
            if files::try_exists(&copy.data_dir())? {
                files::make_private_dir(&copy.data_dir().join("pg_tblspc"), postgres.owner())?;
                free_memory_below(&copy.dir);
            }
            files::remove_tree(&copy.socket_dir)?;
            files::remove_tree(&copy.dir)
        })
        .await
    }

    /// Restores the files of a backup, and configures their recovery. `libraries` is the cluster's `shared_preload_libraries`.
    pub async fn restore(
        &self,
        label: &str,
        (mode, target, timeline): (RestoreMode, &RecoveryTarget, Timeline),
        libraries: Option<&String>,
    ) -> Result<(), Failure> {
        self.blocking(|copy, postgres| {
            [&copy.dir, &copy.data_dir()]
                .into_iter()
                .try_for_each(|dir| files::make_private_dir(dir, postgres.owner()))
        })
        .await?;
        let paths = [
            ("pg1-path", "data"),
            ("tablespace-map-all", "tablespaces"),
            ("lock-path", "lock"),
            ("spool-path", "spool"),
        ];
        let program = self
            .repository
            .command("restore", LONG)
            .args([format!("--set={label}"), "--type=none".to_owned()]);
        let program =
            program.args(paths.map(|(option, name)| format!("--{option}={}", self.dir.join(name).display())));
        self.repository.run(program, |_| ()).await?;

        let mut settings: BTreeMap<_, _> = SETTINGS
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        let on = |is_on| if is_on { "on" } else { "off" }.to_owned();
        let is_kept = mode == RestoreMode::SideCopy;
        let (kind, value) = match target {
            RecoveryTarget::Time(_) => ("recovery_target_time", target.to_string().replace(" UTC", "+00")),
            RecoveryTarget::Lsn(lsn) => ("recovery_target_lsn", lsn.to_string()),
            RecoveryTarget::Name(name) => ("recovery_target_name", name.clone()),
            RecoveryTarget::Latest => return Err(transient!("the position of the target is unknown")),
        };
        let variable = [
            (kind, value),
            (
                "recovery_target_inclusive",
                on(matches!(target, RecoveryTarget::Time(_))),
            ),
            ("recovery_target_timeline", timeline.to_string()),
            (
                "restore_command",
                self.repository.config.restore_command(Some(&self.data_dir())),
            ),
            (
                "unix_socket_directories",
                format!("\"{}\"", self.socket_dir.display()),
            ),
            ("port", PORT.to_string()),
            ("hba_file", self.dir.join("pg_hba.conf").display().to_string()),
            ("shared_preload_libraries", libraries.cloned().unwrap_or_default()),
            ("default_transaction_read_only", on(is_kept)),
            ("fsync", on(is_kept)),
        ];
        settings.extend(variable.map(|(name, value)| (name.to_owned(), value)));
        Ok(self
            .blocking(move |copy, postgres| copy.configure(postgres, settings))
            .await?)
    }

    fn configure(
        &self,
        postgres: &Postgres,
        mut settings: BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let (data, owner) = (self.data_dir(), postgres.owner());
        let control = Control::read(postgres.programs(), &data)?;
        for name in ["max_prepared_transactions", "max_locks_per_transaction"] {
            // The value may have been raised after the backup.
            settings.insert(
                name.to_owned(),
                control
                    .at_least
                    .get(name)
                    .copied()
                    .unwrap_or(0)
                    .max(128)
                    .to_string(),
            );
        }
        files::replace(&data.join("postgresql.conf"), &syntax::lines(&settings), owner)?;
        files::replace(&self.dir.join("pg_hba.conf"), "local all all trust\n", owner)?;
        for name in ["postgresql.auto.conf", "pg_ident.conf", "recovery.signal"] {
            files::replace(&data.join(name), "", owner)?;
        }
        files::remove_file(&data.join("standby.signal"))?;
        // The replay of CREATE TABLESPACE must fail: it would link the copy to the directory that the member's own server uses.
        files::make_dir(&data.join("pg_tblspc"), 0o500, owner)
    }

    /// Starts the server, and runs `work` with the time of the last replayed commit once recovery has ended. The server is killed when
    /// this returns or is dropped.
    ///
    /// # Errors
    /// Those of `work`, or the server has exited. `unreached` is returned if the WAL has ended before the target.
    pub async fn with_server<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        unreached: Failure,
        work: impl FnOnce(Option<String>) -> F,
    ) -> Result<T, Failure> {
        self.blocking(|copy, postgres| {
            // After a kill, their process IDs may belong to other processes.
            files::remove_tree(&copy.socket_dir)?;
            files::remove_file(&copy.data_dir().join("postmaster.pid"))?;
            files::make_private_dir(&copy.socket_dir, postgres.owner())
        })
        .await?;
        let (log, mut logged) = watch::channel(ServerLog::default());
        let program = Program::new("postgres", 52 * LONG)
            .arg("-D")
            .arg(self.data_dir())
            .in_background();
        let server = self.repository.postgres.programs().watch(
            program,
            |_| (),
            |line| log.send_modify(|log| log.read(line)),
        );
        let client = async {
            let ready = logged.when(|log| log.is_ready).await;
            self.roll_back_prepared().await?;
            let last_commit = ready.ok().and_then(|log| log.last_commit);
            work(last_commit).await
        };
        let outcome = tokio::select! {
            result = client => return result,
            outcome = server => outcome?,
        };
        let is_interrupted = outcome.was_interrupted();
        let log = log.send_replace(ServerLog::default());
        if log.is_ready {
            return Err(transient!("the server of the copy has exited unexpectedly"));
        }
        let why = log.error.unwrap_or(outcome.last_lines);
        Err(
            if why.contains("recovery ended before configured recovery target") {
                log.archive_error.map_or(unreached, |error| {
                    self.repository
                        .failure("could not read WAL from the archive", &error)
                })
            } else if why.contains("could not create symbolic link")
                || why.contains("\" does not exist") && why.starts_with("directory")
            {
                transient!(
                    "a tablespace was created between the backup and the target. Hint: choose a target before that, or a time or LSN after the next backup"
                )
            } else if is_interrupted
                || ["No space left", "memory", "signal", "could not access file"]
                    .iter()
                    .any(|outage| why.contains(outage))
            {
                transient!("the server of the copy has exited: {why}")
            } else {
                permanent!("the recovery of the copy failed: {why}")
            },
        )
    }

    /// The options with which PostgreSQL's client programs connect.
    pub fn connection(&self) -> String {
        format!(
            "-h {} -p {PORT} -U {}",
            self.socket_dir.display(),
            self.repository.postgres.setup().superuser.username
        )
    }

    /// Records that recovery is complete, so that the copy survives a restart of the daemon.
    pub async fn keep(&self, description: &RestoredCopy) -> Result<(), PostgresError> {
        let text = serde_json::to_string(description).unwrap_or_default();
        self.blocking(move |copy, postgres| files::replace(&copy.dir.join(COMPLETE), &text, postgres.owner()))
            .await
    }

    /// What [`keep`](Self::keep) has recorded.
    pub async fn kept(&self) -> Result<Option<RestoredCopy>, PostgresError> {
        let text = self
            .blocking(|copy, _| files::read(&copy.dir.join(COMPLETE)))
            .await?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()))
    }

    async fn connect(&self, database: &str) -> Result<Connection, PostgresError> {
        let mut config = tokio_postgres::Config::new();
        config
            .host_path(&self.socket_dir)
            .port(PORT)
            .user(&self.repository.postgres.setup().superuser.username);
        let has_timeout = self.repository.postgres.version().major >= 17;
        let more = if has_timeout {
            " -c transaction_timeout=0"
        } else {
            ""
        };
        config
            .dbname(database)
            .options(format!("{SESSION}{more}"))
            .connect_timeout(Duration::from_secs(60));
        Ok(Connection::spawn(
            config
                .connect(tokio_postgres::NoTls)
                .await
                .map_err(refused("connect to the copy"))?,
        ))
    }

    /// Nothing can commit them any more, and their locks would block readers.
    async fn roll_back_prepared(&self) -> Result<(), PostgresError> {
        const WHAT: &str = "roll back the prepared transactions of the copy";
        let first = self.connect(&self.repository.postgres.setup().database).await?;
        let list = "SELECT database::text, format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts";
        for row in first.query(list, &[]).await.map_err(refused(WHAT))? {
            self.connect(row.get(0)).await?.run(WHAT, row.get(1)).await?;
        }
        Ok(())
    }

    /// Checks the tables and B-tree indexes of every database with amcheck. It changes the copy, which is then only fit to be removed.
    pub async fn check(&self) -> Result<(), Failure> {
        let first = self.connect(&self.repository.postgres.setup().database).await?;
        first
            .run(
                "open the databases of the copy",
                "UPDATE pg_database SET datallowconn = true",
            )
            .await?;
        let list = "SELECT array_agg(datname::text) FROM pg_database WHERE datconnlimit <> -2";
        for database in first
            .value::<Vec<String>>("list the databases of the copy", list, &[])
            .await?
        {
            let client = self.connect(&database).await?;
            let install =
                "DROP EXTENSION IF EXISTS amcheck CASCADE; CREATE EXTENSION amcheck SCHEMA pg_catalog";
            client
                .run("install amcheck", install)
                .await
                .map_err(|why| transient!("{why}. Hint: install PostgreSQL's contrib modules"))?;
            let judge = |why: tokio_postgres::Error| match why
                .code()
                .is_some_and(|code| code.code().starts_with("XX") || code.code() == "58P01")
            {
                true => permanent!("database {database} is damaged: {}", words(&why)),
                false => transient!("could not check database {database}: {}", words(&why)),
            };
            client.batch_execute(CHECK_INDEXES).await.map_err(judge)?;
            if self.repository.postgres.version().major >= 14
                && let Some(row) = client.query_opt(CHECK_TABLES, &[]).await.map_err(judge)?
            {
                return Err(permanent!(
                    "database {database} is damaged: {}",
                    row.get::<_, &str>(0)
                ));
            }
        }
        Ok(())
    }
}

impl ServerLog {
    fn read(&mut self, line: &str) {
        let after = |marker: &str| line.split_once(marker).map(|(_, rest)| rest.to_owned());
        self.is_ready |= line.ends_with("database system is ready to accept connections");
        self.last_commit = after("last completed transaction was at log time ").or(self.last_commit.take());
        read_error(&mut self.archive_error, line);
        if self.error.is_none() && !self.is_ready && !line.contains("the database system is") {
            self.error = after(" FATAL:  ").or_else(|| after(" PANIC:  "));
        }
    }
}
