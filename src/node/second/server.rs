//! The second server itself: its place, its settings, its guard.

use super::super::core::DesiredConfig;
use super::super::local_settings::setup;
use super::super::operations::stop_server;
use super::super::postgres_ops::PostgresOps;
use super::folder;
use crate::cluster::{Moment, Settings, Shared, SyncMode};
use crate::config::{self, Config, PostgresConfig};
use crate::guard::{Guard, GuardOptions};
use crate::postgres::{OperatorFiles, Postgres, Session, Upstream};
use matriarch_raft::Latest;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Suffix of its data directory.
pub(super) const SECOND: &str = ".second";
/// Suffix of the copy that pg_upgrade begins with.
pub(super) const COPY: &str = ".upgrading";
/// Time that it gets for a clean stop.
const STOP: Duration = Duration::from_secs(60);
/// Time that it gets until it accepts connections.
const START: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(10);
/// It shares the machine with the first server, and has that one's settings only once it takes over. Workers and slots are for as many
/// databases as there may be.
const OWN_SETTINGS: [(&str, &str); 8] = [
    ("huge_pages", "off"),
    ("max_sync_workers_per_subscription", "1"),
    ("shared_buffers", "128MB"),
    ("archive_mode", "off"),
    ("wal_writer_delay", "10ms"),
    ("max_logical_replication_workers", "64"),
    ("max_replication_slots", "80"),
    // Its jobs run on the first server already.
    ("cron.launch_active_jobs", "off"),
];

/// Its `max_worker_processes`, unless the first server has more: a standby does not start with fewer than its data has seen.
const WORKERS: u32 = 80;

/// A second server that exists.
pub struct SecondServer {
    /// Its programs, files and connections.
    pub ops: PostgresOps,
    /// Since when it has had no stream although it needs one.
    pub(super) dry_since: Option<Moment>,
    /// While the servers are to change places: see [`sessions`](Self::sessions).
    sessions: Option<(Session, Session)>,
}

/// A data directory beside the node's own, and how a server in it is configured.
pub(super) struct Place {
    pub(super) config: Arc<Config>,
    pub(super) section: Arc<PostgresConfig>,
}

impl Place {
    /// The directory with this suffix beside the node's data.
    pub(super) fn data_dir(section: &PostgresConfig, suffix: &str) -> PathBuf {
        let real = std::fs::canonicalize(&section.data_dir)
            .unwrap_or_else(|_| section.data_dir.components().collect());
        let mut data_dir = real.into_os_string();
        data_dir.push(suffix);
        data_dir.into()
    }

    /// The place with this suffix, for programs of this version.
    pub(super) fn beside(
        config: &Config,
        section: &PostgresConfig,
        suffix: &str,
        port: u16,
        programs: PathBuf,
    ) -> Self {
        let data_dir = Self::data_dir(section, suffix);
        let mut own = config.clone();
        own.raft.data_dir = folder(&config.raft.data_dir);
        let mut section = section.clone();
        section.pg_hba = Some(admitted(&section));
        section.pg_ident = None;
        section.config_dir.clone_from(&data_dir);
        section.data_dir = data_dir;
        section.custom_conf = Some(OperatorFiles::DIGEST.into());
        section.bin_dir = Some(programs);
        section.listen.port = port;
        section.connect.port = port;
        section.own.basebackup.clear();
        section.recovery_conf.clear();
        section.own.callbacks.clear();
        (section.own.pre_promote, section.own.before_stop) = (None, None);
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
        }
    }

    pub(super) fn postgres(&self) -> Result<Postgres, String> {
        let setup = setup(&self.config, &self.section, &Shared::default());
        Postgres::new(setup).map_err(|why| why.to_string())
    }

    /// Attaches its guard, which may watch a running server already.
    pub(super) async fn attach(&self) -> Result<SecondServer, String> {
        let dir = self.config.raft.data_dir.clone();
        make_folder(&dir)?;
        let exe = std::env::current_exe().map_err(|why| why.to_string())?;
        let options = GuardOptions {
            dir,
            data_dir: Some(self.section.data_dir.clone()),
            exe,
        };
        let guard = Guard::attach(options).await.map_err(|why| why.to_string())?;
        let ops = PostgresOps::new(self.config.clone(), self.section.clone(), guard);
        let mut ops = ops.map_err(|why| why.to_string())?;
        let mut fixed: Vec<(&str, &str)> = OWN_SETTINGS.into();
        if ops.postgres.version().major >= 18 {
            fixed.push(("max_active_replication_origins", "80"));
        }
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        ops.fixed = fixed.into_iter().map(owned).collect();
        Ok(SecondServer {
            ops,
            dry_since: None,
            sessions: None,
        })
    }
}

/// Creates the folder for the daemon's user only.
pub(super) fn make_folder(dir: &Path) -> Result<(), String> {
    use std::os::unix::fs::DirBuilderExt;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|why| format!("{}: {why}", dir.display()))
}

/// Who may log in to a second server: the daemon, and replication.
fn admitted(section: &PostgresConfig) -> Vec<String> {
    let name = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
    let superuser = &section.auth.superuser;
    let way = match superuser.password {
        Some(_) => "md5",
        None => "peer",
    };
    let (superuser, replication) = (
        name(&superuser.username),
        name(&section.auth.replication.username),
    );
    vec![
        format!("local all {superuser} {way}"),
        format!("host all {superuser} samehost md5"),
        format!("host replication {replication} all md5"),
    ]
}

/// The dynamic configuration of a second server: nothing waits for its standbys, and it has no slots of the first one.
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
    *workers = workers.parse().unwrap_or(0).max(WORKERS).to_string();
    Arc::new(own)
}

impl SecondServer {
    fn wanted(settings: Arc<Settings>, upstream: Option<Upstream>) -> DesiredConfig {
        DesiredConfig {
            settings,
            upstream,
            names: Some(String::new()),
            counted_slots: None,
            elsewhere: None,
            slot_sync: Some(false),
            in_vain: false,
            restore: crate::postgres::RestoreGate::Closed,
            closes: false,
        }
    }

    /// Sessions with the first server and with this one that stay open until they have changed places, or that is given up. A log-in and
    /// cold caches take longer than any of the statements for which clients wait.
    pub(in crate::node) fn sessions(&mut self, first: &Postgres) -> (Session, Session) {
        let open = || (Session::reusing(first), Session::reusing(&self.ops.postgres));
        self.sessions.get_or_insert_with(open).clone()
    }

    /// Closes these sessions.
    pub(in crate::node) fn close_sessions(&mut self) {
        self.sessions = None;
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
    ) -> Result<(), String> {
        let settings = settings(given);
        let wanted = Self::wanted(settings.clone(), upstream);
        self.ops.configure(&wanted).await?;
        let data = self.ops.postgres.data();
        super::blocking(move || data.set_standby_signal(standby)).await?;
        self.ops.start(&settings, None).await?;
        self.await_role(standby).await
    }

    /// Waits until it answers as a standby, or as a server that accepts writes.
    pub(super) async fn await_role(&self, standby: bool) -> Result<(), String> {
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
                    let words = self.ops.why_not_started();
                    return Err(words.unwrap_or_else(|| "the second server ended; see its log".to_owned()));
                }
                tokio::time::sleep(POLL).await;
            }
        };
        let waited = tokio::time::timeout(START, up).await;
        waited.unwrap_or_else(|_| Err("the second server does not answer".to_owned()))
    }

    /// Stops it cleanly.
    pub(in crate::node) async fn stop(&self) -> Result<(), String> {
        if self.runs() {
            stop_server(&self.ops, STOP).await?;
        }
        Ok(())
    }

    /// Stops it, and ends its guard, which holds its directory.
    pub(in crate::node) async fn leave(self) -> Result<(), String> {
        self.stop().await?;
        let guard = self.ops.guard.clone();
        drop(self);
        guard.quit().await.map_err(|why| why.to_string())
    }

    /// Its parameters under this configuration, for programs that start it themselves.
    pub(super) fn parameters(place: &Place, given: &Settings, major: u32) -> config::Effective {
        config::effective(&place.section, &place.config.scope, &settings(given), major)
    }
}
