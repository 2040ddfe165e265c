//! An auxiliary PostgreSQL instance: a data directory beside the member's own, with its own guard and port, that serves no clients.
//!
//! It only acts. Whether it is created, started or removed is decided by the procedure that uses it, such as `procedure::upgrade`.

use super::local_settings::setup;
use super::operations::{blocking, demote};
use super::postgres_ops::PostgresOps;
use matriarch_core::cluster::{Failure, Moment, Settings, Shared, SyncMode, transient};
use matriarch_core::config::{self, Config, PostgresConfig};
use matriarch_core::node::DesiredConfig;
use matriarch_guard::{Guard, GuardOptions};
use matriarch_postgres::{
    DataDirs, InstanceKind, OperatorFiles, Postgres, Progress, Purpose, Session, SideDir, SkippedChange,
    UpgradeData, Upstream, WorkerError, stall,
};
use matriarch_watch::Latest;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Time that it gets for a clean stop.
const STOP: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// The settings in its configuration file until it takes over. They also apply if it is started manually.
const OWN_SETTINGS: [(&str, &str); 5] = [
    ("huge_pages", "off"),
    ("max_sync_workers_per_subscription", "1"),
    ("shared_buffers", "128MB"),
    ("archive_mode", "off"),
    ("wal_writer_delay", "10ms"),
];
/// What it needs while it runs, in addition to its isolation. Replication workers must not convert text, whatever the files or the
/// environment set.
const RUNNING_SETTINGS: [(&str, &str); 4] = [
    ("client_encoding", "SQL_ASCII"),
    ("wal_retrieve_retry_interval", "500ms"),
    ("log_line_prefix", WorkerError::PREFIX),
    ("log_connections", "off"),
];
/// Worker processes beyond one for each replication slot, of which every database has one.
const SPARE_WORKERS: u32 = 4;

/// An auxiliary instance that exists.
pub struct Auxiliary {
    /// Its binaries, files and connections.
    pub ops: PostgresOps,
    /// During a cutover: see [`sessions`](Self::sessions).
    sessions: Option<(Session, Session)>,
    /// When a heartbeat last arrived in all of its databases.
    pub(super) heartbeat_at: Option<Moment>,
    /// The progress of logical replication while it is behind.
    pub(super) catch_up: stall::RestartingTracker,
}

/// A data directory beside the node's own, and how a server in it is configured.
pub(super) struct Place {
    pub(super) config: Arc<Config>,
    pub(super) section: Arc<PostgresConfig>,
    pub(super) dirs: SideDir,
}

impl Place {
    /// The place for this purpose, for these binaries. Its guard keeps its files in `folder`.
    pub(super) fn beside(
        config: &Config,
        section: &PostgresConfig,
        purpose: Purpose,
        folder: PathBuf,
        port: u16,
        bin_dir: PathBuf,
    ) -> Self {
        let dirs = DataDirs::new(&section.data_dir, &config.scope, config.name.as_str()).place(purpose);
        let data_dir = dirs.path().to_owned();
        let mut own = config.clone();
        own.raft.data_dir = folder;
        let mut section = section.clone();
        section.pg_hba = Some(hba_rules(&section));
        section.pg_ident = None;
        section.backup = None;
        section.config_dir.clone_from(&data_dir);
        section.data_dir = data_dir;
        section.custom_conf = Some(OperatorFiles::DIGEST.into());
        section.bin_dir = Some(bin_dir);
        section.listen.port = port;
        section.connect.port = port;
        section.own.basebackup.clear();
        section.recovery_conf.clear();
        section.own.callbacks.clear();
        section.own.pre_promote = None;
        section.own.before_stop = None;
        section
            .parameters
            .retain(|name, _| !OperatorFiles::is_for_one_server(name));
        for (name, value) in OWN_SETTINGS {
            section.parameters.insert(name.to_owned(), value.to_owned());
        }
        own.postgresql = Some(section.clone());
        Self {
            config: Arc::new(own),
            section: Arc::new(section),
            dirs,
        }
    }

    pub(super) fn postgres(&self) -> Result<Postgres, Failure> {
        let setup = setup(&self.config, &self.section, &Shared::default());
        Postgres::new(setup).map_err(Failure::from)
    }

    /// Whether it has a control file.
    pub(super) fn has_data(&self) -> Result<bool, Failure> {
        let path = self.section.data_dir.join("global/pg_control");
        path.try_exists()
            .map_err(|why| transient!("{}: {why}", path.display()))
    }

    /// Removes its data directory, and ends a server that still runs in it.
    pub(super) async fn remove_data(&self) -> Result<(), Failure> {
        let data = UpgradeData::of(&self.postgres()?);
        let dirs = self.dirs.clone();
        Ok(
            stall::watch_blocking("remove a data directory of the upgrade", move || {
                data.remove_data(&dirs)
            })
            .await?,
        )
    }

    /// Attaches its guard, which may watch a running server already.
    pub(super) async fn attach(&self) -> Result<Auxiliary, Failure> {
        let dir = self.config.raft.data_dir.clone();
        make_folder(&dir)?;
        let exe = matriarch_base::helper::installed_binary()
            .map_err(Failure::transient)?
            .to_owned();
        let options = GuardOptions {
            dir,
            data_dir: Some(self.section.data_dir.clone()),
            exe,
        };
        let guard = Guard::attach(options).await?;
        let mut ops = PostgresOps::new(self.config.clone(), self.section.clone(), guard)?;
        ops.commit_hold = None;
        Ok(Auxiliary {
            ops,
            sessions: None,
            heartbeat_at: None,
            catch_up: stall::RestartingTracker::default(),
        })
    }
}

/// Creates the folder for the daemon's user only.
pub(super) fn make_folder(dir: &Path) -> Result<(), Failure> {
    use std::os::unix::fs::DirBuilderExt;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|why| transient!("{}: {why}", dir.display()))
}

/// Who may log in to an auxiliary instance: the daemon, and replication.
fn hba_rules(section: &PostgresConfig) -> Vec<String> {
    let name = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
    let superuser = &section.auth.superuser;
    let method = match superuser.password {
        Some(_) => "md5",
        None => "peer",
    };
    let superuser = name(&superuser.username);
    let replication = name(&section.auth.replication.username);
    vec![
        format!("local all {superuser} {method}"),
        format!("host all {superuser} samehost md5"),
        format!("host replication {replication} all md5"),
    ]
}

/// The dynamic configuration of an auxiliary instance: nothing waits for its standbys, and it has no slots of the member's own.
pub(super) fn settings(settings: &Settings) -> Arc<Settings> {
    let mut own = settings.clone();
    own.synchronous_mode = SyncMode::Off;
    own.standby_cluster = None;
    own.slots.clear();
    own.postgresql.recovery_conf.clear();
    own.postgresql
        .parameters
        .retain(|name, _| !OperatorFiles::is_for_one_server(name));
    let workers = own
        .postgresql
        .parameters
        .entry("max_worker_processes".to_owned())
        .or_default();
    // A standby does not start with fewer than its data has seen.
    *workers = workers
        .parse()
        .unwrap_or(0)
        .max(replication_workers(settings) + SPARE_WORKERS)
        .to_string();
    Arc::new(own)
}

fn replication_workers(settings: &Settings) -> u32 {
    let slots = settings.postgresql.parameters.get("max_replication_slots");
    slots.and_then(|slots| slots.parse().ok()).unwrap_or(10) + SPARE_WORKERS
}

impl Auxiliary {
    fn wanted(settings: Arc<Settings>, upstream: Option<Upstream>) -> DesiredConfig {
        DesiredConfig {
            settings,
            members: Vec::new(),
            upstream,
            names: Some(String::new()),
            counted_slots: None,
            standby_cluster: None,
            slot_copies: matriarch_core::node::CopySettings {
                synchronizes: Some(false),
                ..Default::default()
            },
            is_primary_gone: false,
            is_awaited: false,
            restore: matriarch_postgres::RestoreGate::Closed,
            closes: false,
            holds_logins: false,
            cluster: None,
        }
    }

    /// Sessions with the member's own instance and with this one that stay open until the cutover is complete or abandoned. A login and
    /// cold caches take longer than any of the statements for which clients wait.
    pub(super) fn sessions(&mut self, main: &Postgres) -> (Session, Session) {
        let open = || (Session::reusing(main), Session::reusing(&self.ops.postgres));
        self.sessions.get_or_insert_with(open).clone()
    }

    /// Closes these sessions.
    pub(super) fn close_sessions(&mut self) {
        self.sessions = None;
    }

    /// The last error of one of its logical replication workers since this time, in milliseconds since 1970.
    pub(super) fn worker_error(&self, since_ms: u64) -> Option<WorkerError> {
        WorkerError::last(&self.ops.start_error.lines(), since_ms)
    }

    /// Whether its postmaster runs.
    pub(super) fn runs(&self) -> bool {
        self.ops.guard.watch().latest().postmaster.is_some()
    }

    /// Starts it, and waits until it accepts connections.
    pub(super) async fn start(
        &self,
        given: &Settings,
        standby: bool,
        upstream: Option<Upstream>,
    ) -> Result<(), Failure> {
        let settings = settings(given);
        let wanted = Self::wanted(settings.clone(), upstream);
        self.ops.configure(&wanted).await?;
        let data = self.ops.postgres.data();
        blocking(move || data.set_standby_signal(standby)).await?;
        let fixed = InstanceKind::UpgradeTarget
            .isolation(self.ops.postgres.version().major)
            .chain(OWN_SETTINGS)
            .chain(RUNNING_SETTINGS)
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let workers = (
            "max_logical_replication_workers".to_owned(),
            replication_workers(given).to_string(),
        );
        let mut ops = self.ops.clone();
        let level = SkippedChange::log_level(self.ops.postgres.version().major);
        ops.fixed = fixed
            .chain([workers, ("log_min_messages".to_owned(), level.to_owned())])
            .collect();
        ops.start(&settings, None).await?;
        self.await_role(standby).await
    }

    /// Waits until it answers as a standby, or as a server that accepts writes.
    pub(super) async fn await_role(&self, standby: bool) -> Result<(), Failure> {
        let up = async {
            loop {
                if self
                    .ops
                    .session
                    .probe()
                    .await
                    .is_ok_and(|probe| probe.in_recovery == standby)
                {
                    return Ok(());
                }
                if !self.runs() {
                    let message = self.ops.why_not_started();
                    return Err(transient!(
                        "the upgrade's target instance exited: {}",
                        message.as_deref().unwrap_or("see its server log")
                    ));
                }
                tokio::time::sleep(POLL).await;
            }
        };
        let recovery = || {
            self.ops
                .guard
                .watch()
                .latest()
                .postmaster
                .map_or(0, Progress::work_done)
        };
        stall::watch("start the upgrade's target instance", recovery, Box::pin(up)).await
    }

    /// Stops it cleanly.
    pub(super) async fn stop(&self) -> Result<(), Failure> {
        if self.runs() {
            demote::finish_stop(&self.ops, STOP).await?;
        }
        Ok(())
    }

    /// Stops it, and ends its guard, which holds its directory.
    pub(super) async fn leave(self) -> Result<(), Failure> {
        self.stop().await?;
        let guard = self.ops.guard.clone();
        drop(self);
        if guard.clone().quit().await.is_err() {
            // A server that the guard has not started, such as that of an interrupted pg_upgrade.
            guard.kill_all().await?;
            guard.quit().await?;
        }
        Ok(())
    }

    /// Its parameters under this configuration, for binaries that start it themselves.
    pub(super) fn parameters(place: &Place, given: &Settings, major: u32) -> config::Effective {
        config::effective(&place.section, &place.config.scope, &settings(given), major)
    }
}
