//! A copy of the database that is restored from the repository, and its server.
//!
//! Its server is a [private instance](crate::private), and reads none of the restored configuration files.

use super::repository::{Repository, read_error};
use crate::conf::syntax;
use crate::conf::write::origins;
use crate::datadir::control;
use crate::datadir::restore_dir::{COMPLETE, CopyDir};
use crate::private::server::{Ending, PORT, PrivateServer};
use crate::server::log_line::{LAST_COMMIT, LogLine};
use crate::sql::session::{error_message, refused};
use crate::sql::values;
use crate::{InstanceKind, PostgresError, files, stall};
use matriarch_base::sql::DETOUR;
use matriarch_core::cluster::{
    CopyId, CopyKind, Failure, Fork, RestoreAttempt, RestoreMode, RestorePlan, RestoredCopy, Revision,
    permanent, transient,
};
use matriarch_core::procedure::backup::duty::CopySpec;
use matriarch_core::procedure::backup::outage::classify;
use matriarch_core::text::shell_word;
use matriarch_watch::Latest;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// The cluster's parameters that every copy has.
const INHERITED: [&str; 4] = [
    "shared_preload_libraries",
    "password_encryption",
    "max_replication_slots",
    "max_active_replication_origins",
];
/// Those that are written to the WAL. A copy that goes into production has them too, because standbys and pg_rewind will read its WAL.
const LOGGED: [&str; 6] = [
    "max_connections",
    "max_prepared_transactions",
    "max_locks_per_transaction",
    "wal_level",
    "wal_log_hints",
    "track_commit_timestamp",
];
const SETTINGS: [(&str, &str); 7] = [
    ("hot_standby", "off"),
    ("max_wal_senders", "0"),
    ("autovacuum", "off"),
    ("max_connections", "20"),
    ("max_wal_size", "512MB"),
    ("temp_file_limit", "1GB"),
    ("recovery_target_action", "promote"),
];
/// The time in which a server exits after one of its processes has crashed.
const CRASH_REPORT: std::time::Duration = std::time::Duration::from_secs(10);
const CHECK_INDEXES: &str = "SELECT bt_index_check(c.oid) FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
    JOIN pg_am a ON a.oid = c.relam \
    WHERE a.amname = 'btree' AND c.relkind = 'i' AND c.relpersistence = 'p' AND i.indisvalid AND i.indisready";
/// amcheck reads tables since PostgreSQL 14.
const CHECK_TABLES: &str = "SELECT format('table %s, block %s: %s', c.oid::regclass, v.blkno, v.msg) \
    FROM (SELECT oid FROM pg_class WHERE relkind IN ('r', 'm', 't') AND relpersistence = 'p' \
    AND relam = 2 OFFSET 0) c, verify_heapam(c.oid, true, true) v LIMIT 1";

/// A publisher does not send changes again that were confirmed after the recovery target, so a subscription would skip them without an
/// error. Unlike ALTER SUBSCRIPTION, this covers all databases and fires no event trigger.
pub(crate) const DISABLE_SUBSCRIPTIONS: &str =
    "UPDATE pg_catalog.pg_subscription SET subenabled = false WHERE subenabled RETURNING subname::text";

/// The copy of one restore.
#[derive(Clone)]
pub struct BackupCopy {
    repository: Repository,
    dir: CopyDir,
    server: PrivateServer,
    /// Set once the server only waits for an operator.
    is_idle: Arc<AtomicBool>,
}

/// What the server of a copy has logged.
#[derive(Clone, Default)]
struct ServerLog {
    last_commit: Option<String>,
    /// The first error of `restore_command`, which PostgreSQL takes for the end of the archive.
    archive_error: Option<String>,
    /// The location of a tablespace whose creation could not be replayed.
    tablespace: Option<PathBuf>,
}

impl Repository {
    /// The copy of this name; it need not exist.
    pub fn copy(&self, id: CopyId, plan: &RestorePlan) -> BackupCopy {
        let is_for_production = plan.mode.replaces_data();
        let dir = if is_for_production {
            CopyDir::for_production(&self.postgres, id)
        } else {
            CopyDir::within(&self.postgres, self.config.copy_dir.as_deref(), id)
        };
        BackupCopy {
            repository: if is_for_production {
                self.clone().urgent()
            } else {
                self.clone()
            },
            server: PrivateServer {
                postgres: self.postgres.clone(),
                kind: InstanceKind::RestoredCopy {
                    has_port: plan.port.is_some(),
                    is_for_production,
                },
                data_dir: dir.data(),
                socket_dir: self.socket_dir(id.0),
                port: plan.port.unwrap_or(PORT),
            },
            dir,
            is_idle: Arc::default(),
        }
    }

    fn socket_dir(&self, id: Revision) -> PathBuf {
        self.config.dir.join(format!("copy-{id}"))
    }

    /// Removes the copies for which this holds. Their servers must have been stopped.
    pub async fn remove_copies(
        &self,
        is_obsolete: impl Fn(CopyId) -> bool + Send + 'static,
    ) -> Result<(), PostgresError> {
        let this = self.clone();
        files::run_blocking(move || {
            let mut all = CopyDir::all(&this.postgres, this.config.copy_dir.as_deref())?
                .into_iter()
                .filter(|(id, _)| is_obsolete(*id));
            all.try_for_each(|(id, dir)| {
                files::remove_tree(&this.socket_dir(id.0)).and_then(|()| dir.remove())
            })
        })
        .await
    }
}

impl BackupCopy {
    fn data_dir(&self) -> PathBuf {
        self.dir.data()
    }

    /// Works on its directory, on a thread that may block.
    pub async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CopyDir) -> Result<T, PostgresError> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let dir = self.dir.clone();
        stall::watch_blocking("access the directory of the copy", move || work(&dir)).await
    }

    /// Restores the files of a backup. Files that the directory already has are compared by checksum, and reused.
    pub async fn restore(&self, label: &str, mode: RestoreMode) -> Result<(), Failure> {
        let spaces = if mode.replaces_data() {
            Some(self.repository.tablespaces(label).await?)
        } else {
            None
        };
        let prepare = move |dir: &CopyDir| {
            dir.open()?;
            let layout = spaces.map(|spaces| dir.layout(&spaces)).transpose()?;
            let is_delta = dir.has_data()?;
            if !is_delta {
                files::remove_tree(&dir.data())?;
                layout
                    .iter()
                    .flatten()
                    .try_for_each(|part| files::remove_tree(&part.place))?;
            }
            dir.create().map(|()| (layout, is_delta))
        };
        let (layout, is_delta) = self.on_disk(prepare).await?;
        let inside = layout.is_none().then(|| {
            format!(
                "--tablespace-map-all={}",
                self.dir.path().join("tablespaces").display()
            )
        });
        let options = inside.into_iter().chain(is_delta.then(|| "--delta".to_owned()));
        self.repository
            .restore(
                label,
                &self.data_dir(),
                &layout.unwrap_or_default(),
                options.collect(),
            )
            .await
    }

    /// Configures the recovery of its files. `parameters` are the cluster's.
    pub async fn configure(
        &self,
        spec: &CopySpec,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let plan = &spec.plan;
        let attempt = spec.attempt;
        // The file isolates it too, in case it is started manually.
        let isolation = self.server.kind.isolation(self.server.postgres.version().major);
        let mut settings: BTreeMap<_, _> = isolation
            .chain(SETTINGS)
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let on = |is_on| if is_on { "on" } else { "off" }.to_owned();
        let is_kept = plan.mode != RestoreMode::Test;
        let variable = [
            (
                "unix_socket_directories",
                format!("\"{}\"", self.server.socket_dir.display()),
            ),
            ("port", self.server.port.to_string()),
            (
                "hba_file",
                self.dir.path().join("pg_hba.conf").display().to_string(),
            ),
            ("default_transaction_read_only", on(is_kept)),
            ("fsync", on(is_kept)),
            // Without a command, the WAL of its own timeline is kept until it can be archived in production.
            ("archive_mode", on(plan.mode.replaces_data())),
        ];
        settings.extend(variable.map(|(name, value)| (name.to_owned(), value)));
        settings.extend(
            self.repository
                .recovery(&plan.target, attempt.source, Some(&self.data_dir())),
        );
        let logged: &[&str] = if plan.mode.replaces_data() { &LOGGED } else { &[] };
        let inherited = INHERITED
            .iter()
            .chain(logged)
            .filter_map(|name| parameters.get_key_value(*name));
        settings.extend(inherited.map(|(name, value)| (name.clone(), value.clone())));
        Ok(self.on_disk(move |dir| configure(dir, settings, attempt)).await?)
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
        self.run_server(unreached, work, Ending::Kill).await
    }

    /// The `work` of a server that runs until an operator ends the restore.
    pub async fn idle<T>(&self) -> T {
        self.is_idle.store(true, Ordering::Relaxed);
        std::future::pending().await
    }

    async fn run_server<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        unreached: Failure,
        work: impl FnOnce(Option<String>) -> F,
        ending: Ending,
    ) -> Result<T, Failure> {
        let socket_dir = self.server.socket_dir.clone();
        self.on_disk(move |dir| {
            dir.end_server()?;
            files::remove_tree(&socket_dir)?;
            files::make_private_dir(&socket_dir, dir.postgres.owner())
        })
        .await?;
        let log = watch::Sender::new(ServerLog::default());
        let program = self.server.program().idle_while(self.is_idle.clone());
        let program = if self.repository.is_background {
            program.in_background()
        } else {
            program
        };
        let read = |line: &str| log.send_modify(|log| log.read(line));
        let client = Box::pin(async { work(log.latest().last_commit).await });
        let exit = match self.server.run(program, read, client, ending).await? {
            Ok(result) => return result,
            Err(exit) => exit,
        };
        let log = log.latest();
        if exit.was_ready {
            let text = format!("the server of the copy has exited unexpectedly: {}", exit.why);
            return Err(if exit.was_interrupted {
                Failure::Transient(text)
            } else {
                classify(text)
            });
        }
        if let Some(place) = log.tablespace {
            self.on_disk(move |dir| dir.undo_tablespace(&place)).await?;
        }
        let why = exit.why;
        Err(
            if why.contains("recovery ended before configured recovery target") {
                log.archive_error.map_or(unreached, |error| {
                    self.repository
                        .failure("could not read WAL from the archive", &error)
                })
            } else if why.contains("could not create symbolic link")
                || (why.contains("\" does not exist") && why.starts_with("directory"))
            {
                transient!(
                    "a tablespace was created between the backup and the target. Hint: choose a target \
                     before that, or a time or LSN after the next backup"
                )
            } else if why.contains("maximum number of prepared transactions") {
                transient!(
                    "the WAL has more prepared transactions than the copy allows. Hint: raise \
                     max_prepared_transactions with `matriarch edit-config`, and repeat the command"
                )
            } else if exit.was_interrupted {
                transient!("the server of the copy has exited: {why}")
            } else {
                classify(format!("the recovery of the copy failed: {why}"))
            },
        )
    }

    /// Completes the recovery of the running copy, and returns where it has ended.
    ///
    /// # Errors
    /// It is not on the reserved timeline.
    pub async fn settle(&self, spec: &CopySpec) -> Result<Fork, Failure> {
        let read = |dir: &CopyDir| {
            let timeline = control::read(dir.postgres.binaries(), &dir.data())?.timeline;
            dir.postgres
                .wal()
                .settle_history(&dir.data().join("pg_wal"), timeline)
        };
        let fork = self
            .on_disk(read)
            .await?
            .ok_or_else(|| transient!("the copy has not begun a timeline"))?;
        if let Some(reserved) = spec
            .attempt
            .reserved
            .filter(|reserved| *reserved != fork.timeline)
        {
            return Err(permanent!(
                "the archive has a timeline {reserved} of another server. Hint: repeat the command, and \
                 set archive_mode=off on servers restored from backups"
            ));
        }
        // After a rollback they are still waiting for their transaction manager.
        if spec.id.1 == CopyKind::Restored {
            self.roll_back_prepared().await?;
        }
        if spec.plan.mode.replaces_data() {
            self.disable_subscriptions().await?;
        }
        if spec.plan.port.is_some() {
            self.set_passwords().await?;
        }
        Ok(fork)
    }

    async fn disable_subscriptions(&self) -> Result<(), PostgresError> {
        let live = self.server.connect(DETOUR).await?;
        let what = "disable the subscriptions of the copy";
        let disabled = live.query(DISABLE_SUBSCRIPTIONS, &[]).await;
        for name in values::texts(what, &disabled.map_err(refused(what))?)? {
            tracing::warn!(
                "subscription {name} is disabled in the restored data, because it could skip changes. Hint: resynchronize it, or \
                 run ALTER SUBSCRIPTION ... ENABLE"
            );
        }
        Ok(())
    }

    async fn set_passwords(&self) -> Result<(), PostgresError> {
        const IS_CLOSED: &str =
            "SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1::text::name AND NOT datallowconn)";
        let postgres = &self.repository.postgres;
        let database = &postgres.setup().database;
        let detour = self.server.connect(DETOUR).await?;
        if detour
            .value("reopen the database", IS_CLOSED, &[database])
            .await?
        {
            detour.reopen(database).await?;
        }
        postgres
            .create_roles_on(&self.server.connect(database).await?, true)
            .await
    }

    /// Gives the cluster's own roles their current passwords, and shuts the copy down cleanly.
    pub async fn seal(&self) -> Result<(), Failure> {
        let work = |_| async { Ok(self.set_passwords().await?) };
        self.run_server(transient!("the copy is incomplete"), work, Ending::Shutdown)
            .await?;
        let control = self
            .on_disk(|dir| control::read(dir.postgres.binaries(), &dir.data()))
            .await?;
        if control.state == "shut down" {
            Ok(())
        } else {
            Err(transient!(
                "the copy did not shut down cleanly; its state is \"{}\"",
                control.state
            ))
        }
    }

    /// The options with which PostgreSQL's client programs connect.
    pub fn connection(&self) -> String {
        format!(
            "-h {} -p {} -U {}",
            shell_word(self.server.socket_dir.display()),
            self.server.port,
            shell_word(&self.repository.postgres.setup().superuser.username)
        )
    }

    /// Records that recovery is complete, so that the copy survives a restart of the daemon.
    pub async fn keep(&self, description: &RestoredCopy) -> Result<(), PostgresError> {
        let text = serde_json::to_string(description).unwrap_or_default();
        self.on_disk(move |dir| files::replace(&dir.path().join(COMPLETE), &text, dir.postgres.owner()))
            .await
    }

    /// What [`keep`](Self::keep) has recorded, if it is the result of this attempt.
    pub async fn kept(&self, attempt: RestoreAttempt) -> Result<Option<RestoredCopy>, PostgresError> {
        let hint = "end this restore with `matriarch restore finish`, and start another";
        let found: Option<RestoredCopy> = self
            .on_disk(|dir| super::read_record(&dir.path().join(COMPLETE), hint))
            .await?;
        Ok(found.filter(|copy| {
            attempt
                .reserved
                .is_none_or(|reserved| reserved == copy.fork.timeline)
        }))
    }

    /// Nothing can commit them any more, and their locks would block readers. One in a closed database stays, as in any recovery.
    async fn roll_back_prepared(&self) -> Result<(), PostgresError> {
        const WHAT: &str = "roll back the prepared transactions of the copy";
        let first = self.server.connect(DETOUR).await?;
        let list = "SELECT textsend(database), textsend(gid), datallowconn FROM pg_prepared_xacts JOIN pg_database ON datname = database";
        let rows = first.query(list, &[]).await.map_err(refused(WHAT))?;
        let prepared: Vec<(Vec<u8>, Vec<u8>, bool)> = values::each(WHAT, &rows, |row| {
            Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?))
        })?;
        for (database, gid, is_open) in prepared {
            if !is_open {
                let [database, gid] = [&database, &gid].map(|name| String::from_utf8_lossy(name));
                tracing::warn!(
                    "prepared transaction {gid} remains in the restored data, because database {database} accepts no connections. \
                     Hint: allow them, and run ROLLBACK PREPARED"
                );
                continue;
            }
            // It is in the encoding of its database.
            let escaped: String = gid.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            let statement = format!("ROLLBACK PREPARED E'{escaped}'");
            self.server.connect(database).await?.run(WHAT, &statement).await?;
        }
        Ok(())
    }

    /// Checks the tables and B-tree indexes of every database with amcheck. It changes the copy, which is then only fit to be removed.
    pub async fn check(&self) -> Result<(), Failure> {
        let list = async {
            let first = self.server.connect(DETOUR).await?;
            // A prepared transaction may have locked a row.
            let open = "UPDATE pg_database SET datallowconn = true \
                WHERE oid IN (SELECT oid FROM pg_database WHERE NOT datallowconn FOR UPDATE SKIP LOCKED)";
            first.run("open the databases of the copy", open).await?;
            self.roll_back_prepared().await?;
            let list = "SELECT array_agg(textsend(datname)) FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
            first
                .value::<Vec<Vec<u8>>>("list the databases of the copy", list, &[])
                .await
        };
        for name in list.await.map_err(|why| classify(why.to_string()))? {
            let database = String::from_utf8_lossy(&name);
            let failed = |why: String| {
                let text = format!("the check of database {database} failed: {why}");
                // The name of a database is no evidence of an outage.
                match classify(why) {
                    Failure::Transient(_) => Failure::Transient(text),
                    Failure::Permanent(_) => Failure::Permanent(text),
                }
            };
            let client = self
                .server
                .connect(&name)
                .await
                .map_err(|why| failed(why.to_string()))?;
            let install =
                "DROP EXTENSION IF EXISTS amcheck CASCADE; CREATE EXTENSION amcheck SCHEMA pg_catalog";
            client
                .run("install amcheck", install)
                .await
                .map_err(|why| match why.to_string() {
                    why if why.contains("is not available") || why.contains("extension control file") => {
                        transient!("{why}. Hint: install PostgreSQL's contrib modules")
                    }
                    why => failed(why),
                })?;
            let check = async {
                client.batch_execute(CHECK_INDEXES).await?;
                if self.repository.postgres.version().major < 14 {
                    return Ok(None);
                }
                let row = client.query_opt(CHECK_TABLES, &[]).await?;
                row.map(|row| values::text(&row, 0)).transpose()
            };
            let damage = match check.await {
                Ok(damage) => damage,
                Err(why) if why.code().is_some_and(|code| code.code().starts_with("XX")) => {
                    Some(error_message(&why))
                }
                Err(why) => {
                    // After a crash, the server's own message says why.
                    if why.as_db_error().is_none() {
                        tokio::time::sleep(CRASH_REPORT).await;
                    }
                    return Err(failed(error_message(&why)));
                }
            };
            if let Some(damage) = damage {
                return Err(permanent!("database {database} is damaged: {damage}"));
            }
        }
        Ok(())
    }
}

fn configure(
    dir: &CopyDir,
    mut settings: BTreeMap<String, String>,
    attempt: RestoreAttempt,
) -> Result<(), PostgresError> {
    let postgres = &dir.postgres;
    let data = dir.data();
    let owner = dir.postgres.owner();
    dir.open()?;
    let control = control::read(postgres.binaries(), &data)?;
    for name in ["max_prepared_transactions", "max_locks_per_transaction"] {
        // The value may have been raised after the backup.
        settings.entry(name.to_owned()).or_insert_with(|| {
            control
                .at_least
                .get(name)
                .copied()
                .unwrap_or(0)
                .max(128)
                .to_string()
        });
    }
    if let Some((name, value)) = origins(&settings.clone(), postgres.version().major) {
        settings
            .entry(name.to_owned())
            .or_insert_with(|| value.to_owned());
    }
    files::replace(&data.join("postgresql.conf"), syntax::lines(&settings), owner)?;
    let superuser = &postgres.setup().superuser.username;
    files::replace(
        &dir.path().join("pg_hba.conf"),
        format!("local all all trust\nhost all \"{superuser}\" samehost md5\n"),
        owner,
    )?;
    for name in ["postgresql.auto.conf", "pg_ident.conf", "recovery.signal"] {
        files::replace(&data.join(name), "", owner)?;
    }
    files::remove_file(&data.join("standby.signal"))?;
    // The consumer of a slot in former data may since have received changes that this recovery gives up.
    files::remove_tree(&data.join("pg_replslot"))?;
    files::make_private_dir(&data.join("pg_replslot"), owner)?;
    postgres.wal().skip_timelines(
        &data.join("pg_wal"),
        attempt.source,
        attempt.reserved.unwrap_or_default(),
    )?;
    // The replay of CREATE TABLESPACE must fail: it would link the copy to the directory that the member's own server uses.
    files::make_dir(&data.join("pg_tblspc"), 0o500, owner)
}

impl ServerLog {
    fn read(&mut self, line: &str) {
        if let Some(time) = LogLine::after(line, "LOG", LAST_COMMIT) {
            self.last_commit = Some(time.to_owned());
        }
        read_error(&mut self.archive_error, line);
        let redo = LogLine::after(line, "CONTEXT", "WAL redo at ").and_then(|rest| rest.split_once(" for "));
        if let Some(record) = redo.and_then(|(_, record)| record.strip_prefix("Tablespace/CREATE: ")) {
            self.tablespace = record.split('"').nth(1).map(PathBuf::from);
        }
    }
}
