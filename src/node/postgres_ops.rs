//! Operations on the local PostgreSQL, with this node's configuration applied.

use super::local_settings::{LocalSettings, setup};
use super::operations::blocking;
use super::operations::upgrade::TargetHandle;
use super::scripts::Scripts;
use super::settings_filter::{Scope, SettingsFilter};
use super::start_error::StartErrorCapture;
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Settings, Shared, transient};
use matriarch_core::config::{self, Config, Effective, PostgresConfig, SYNCHRONIZES_SLOTS};
use matriarch_core::decide::sync;
use matriarch_core::node::DesiredConfig;
use matriarch_guard::{Guard, StartSpec, WatchdogState};
use matriarch_postgres::{
    self as postgres, CommitHold, LibraryTrial, Postgres, ServerConf, Session, Streams, Trial, UpgradeData,
};
use matriarch_watch::{Awaited, Latest};
use nix::unistd::{AccessFlags, access};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for the guard to accept a deadline; it usually takes 1 ms.
const ENFORCED_WITHIN: Duration = Duration::from_millis(500);

/// Interval of checks whether a standby or a client delays a shutdown.
const SHUTDOWN_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Access to the local PostgreSQL.
#[derive(Clone)]
pub struct PostgresOps {
    /// Its binaries and files.
    pub postgres: Postgres,
    /// Its SQL connections.
    pub session: Session,
    /// The guard of its processes.
    pub guard: Guard,
    /// The library for its sessions; `None` in an auxiliary instance.
    pub(super) commit_hold: Option<CommitHold>,
    pub(super) settings: LocalSettings,
    /// Keeps settings from it with which it would not start.
    pub(super) filter: SettingsFilter,
    pub(super) start_error: StartErrorCapture,
    /// `primary_conninfo` as it was written last.
    conninfo: watch::Sender<String>,
    /// The target instance of a major upgrade.
    pub target: TargetHandle,
    /// Settings of an auxiliary instance that nothing overrides, not even ALTER SYSTEM.
    pub fixed: Arc<[(String, String)]>,
}

impl PostgresOps {
    /// Checks binaries, version and ownership; changes nothing.
    pub fn check(config: &Config, section: &PostgresConfig) -> Result<Postgres, postgres::PostgresError> {
        Postgres::new(setup(config, section, &Shared::default()))
    }

    /// Checks the same again. `guard` starts, signals and watches the processes.
    pub fn new(
        config: Arc<Config>,
        section: Arc<PostgresConfig>,
        guard: Guard,
    ) -> Result<Self, postgres::PostgresError> {
        let settings = LocalSettings {
            config,
            section,
            shared: Shared::default(),
        };
        let postgres = Postgres::new(settings.setup())?;
        let session = Session::new(&postgres);
        let start_error = StartErrorCapture::default();
        start_error.resume(postgres.postmaster(), &guard);
        let old_data = postgres.old_data();
        tokio::task::spawn_blocking(move || {
            if let Err(why) = old_data.finish_removals() {
                tracing::warn!("could not remove old data: {why}");
            }
        });
        Ok(Self {
            start_error,
            commit_hold: Some(CommitHold::new(&postgres, &settings.config.raft.data_dir)),
            filter: SettingsFilter::new(
                postgres.clone(),
                guard.clone(),
                settings.config.raft.data_dir.clone(),
            ),
            postgres,
            session,
            guard,
            settings,
            conninfo: watch::channel(String::new()).0,
            target: TargetHandle::default(),
            fixed: Arc::default(),
        })
    }

    /// The same access under a node file that was read again.
    pub fn renewed(&self, config: Arc<Config>) -> Self {
        let mut renewed = self.clone();
        renewed.apply(self.settings.reread(config));
        if UpgradeData::of(&renewed.postgres).bin_dir() != UpgradeData::of(&self.postgres).bin_dir() {
            renewed.warn_about_binaries();
        }
        renewed
    }

    /// Warns if the node file names the binaries of a former version.
    pub fn warn_about_binaries(&self) {
        let configured = &self.settings.section.bin_dir;
        let used = UpgradeData::of(&self.postgres).bin_dir();
        if let Some(configured) = configured.as_ref().filter(|configured| **configured != used) {
            tracing::warn!(
                "postgresql.bin_dir: the binaries in {} do not match the version of the data directory; \
                 using {} instead. Hint: update postgresql.bin_dir",
                configured.display(),
                used.display()
            );
        }
    }

    /// Replaces the shared settings.
    pub fn set_shared_settings(&mut self, shared: &Shared) {
        if self.settings.shared != *shared {
            self.apply(LocalSettings {
                shared: shared.clone(),
                ..self.settings.clone()
            });
        }
    }

    fn apply(&mut self, settings: LocalSettings) {
        self.postgres = self.postgres.renewed(settings.setup());
        self.session.connections.renew(&self.postgres);
        self.commit_hold = self.commit_hold.take().map(|hold| hold.renewed(&self.postgres));
        let dir = &settings.config.raft.data_dir;
        self.filter = self.filter.renewed(self.postgres.clone(), dir.clone());
        self.settings = settings;
    }

    /// Merges the settings that apply on this node.
    pub fn effective(&self, settings: &Settings) -> Effective {
        self.settings.effective(settings, self.postgres.version().major)
    }

    /// See [`SettingsFilter::try_restart`].
    pub(super) async fn try_restart(
        &self,
        settings: &Settings,
    ) -> Result<Result<Vec<String>, Failure>, Failure> {
        let own = self.settings.section.parameters.clone();
        self.filter.try_restart(self.effective(settings), own).await
    }

    /// The first backup repository that is not detached.
    pub(super) fn repository(&self) -> Result<postgres::Repository, Failure> {
        let config = self
            .settings
            .section
            .backup
            .as_ref()
            .ok_or_else(|| transient!("backups are not configured on this node"))?;
        Ok(postgres::Repository::new(&self.postgres, config, self.settings.shared.detached_repo).urgent())
    }

    /// The operator's scripts.
    pub(super) fn scripts(&self) -> Scripts<'_> {
        Scripts {
            postgres: &self.postgres,
            settings: &self.settings,
        }
    }

    /// Writes PostgreSQL's configuration files.
    pub async fn configure(&self, wanted: &DesiredConfig) -> Result<(), Failure> {
        self.configure_recovery(wanted, None).await
    }

    /// Writes the configuration of a running server, and fails unless the server loads it.
    pub async fn configure_verified(&self, wanted: &DesiredConfig) -> Result<(), Failure> {
        self.configure(wanted).await?;
        Ok(self.session.reload_verified().await?)
    }

    /// Like [`configure`](Self::configure), with recovery parameters for the restore of a backup.
    pub async fn configure_recovery(
        &self,
        wanted: &DesiredConfig,
        recovery: Option<BTreeMap<String, String>>,
    ) -> Result<(), Failure> {
        self.filter.members.send_replace(wanted.members.clone());
        let mut effective = self.filter.accepted(self.effective(&wanted.settings)).await;
        if let Some(standby_cluster) = &wanted.standby_cluster {
            effective.recovery.extend(standby_cluster.recovery.clone());
        }
        if let Some(cluster) = &wanted.cluster {
            let value = serde_json::to_string(cluster).map_err(Failure::permanent)?;
            effective
                .parameters
                .insert(matriarch_core::cluster::ClusterInfo::PARAMETER.to_owned(), value);
        }
        if wanted.is_primary_gone {
            effective.search_seldom();
        }
        if wanted.is_awaited {
            // No recycled file exists for the first segment of a timeline, and clients would wait while it is filled with zeros.
            let zero_fill = effective.parameters.entry("wal_init_zero".to_owned());
            zero_fill.or_insert_with(|| "off".to_owned());
        }
        let major = self.postgres.version().major;
        let copies = wanted.slot_copies;
        if let Some(on) = copies.synchronizes
            && major >= SYNCHRONIZES_SLOTS
        {
            effective.synchronize_slots(on);
        }
        if copies.keeps_catalog_rows {
            effective.keep_catalog_rows();
        }
        let mut default = |name: &str, value: String| {
            effective.parameters.entry(name.to_owned()).or_insert(value);
        };
        if let Some(bytes) = copies.wal_limit {
            default("max_slot_wal_keep_size", format!("{}MB", bytes >> 20));
        }
        if let Some(slots) = &wanted.counted_slots {
            // Without the extension, this is an unused custom parameter.
            default(matriarch_base::sql::EXTENSION_SLOTS, slots.clone());
            if major >= SYNCHRONIZES_SLOTS {
                default("synchronized_standby_slots", slots.clone());
            }
        }
        if wanted.holds_logins {
            let name = "matriarch.hold_logins".to_owned();
            effective.parameters.insert(name, "on".to_owned());
        }
        if wanted.closes {
            if self.postgres.version().major >= 17 {
                // The daemon's own logins must not write either.
                effective
                    .parameters
                    .insert("event_triggers".to_owned(), "off".to_owned());
            }
            // A client that reconnects could override the first, as BEGIN READ WRITE does. A library that does not exist fails its login,
            // and unlike a login delay does not affect background workers, for which the shutdown would wait.
            for (name, value) in [
                ("default_transaction_read_only", "on"),
                ("local_preload_libraries", "major_upgrade_cutover_in_progress"),
                ("autovacuum", "off"),
            ] {
                effective.parameters.insert(name.to_owned(), value.to_owned());
            }
        }
        for name in &effective.dropped {
            tracing::warn!(
                "ignoring parameter {name}, which PostgreSQL {} does not recognize",
                major
            );
        }
        let recovery = match recovery {
            Some(recovery) => recovery,
            None => {
                let gated =
                    self.postgres
                        .gate_restore(effective.recovery, &effective.parameters, wanted.restore);
                gated.await?
            }
        };
        let conf = ServerConf {
            parameters: effective.parameters,
            recovery,
            hba: effective.pg_hba,
            ident: effective.pg_ident,
            upstream: wanted.upstream.clone(),
            names: wanted.names.clone(),
            refused: effective.refused,
            hold_settings: self.commit_hold.as_ref().map(CommitHold::settings_file),
        };
        let upstream = conf.upstream.as_ref();
        let conninfo = upstream.map(|upstream| self.postgres.setup().standby_conninfo(upstream));
        self.conninfo.send_replace(conninfo.unwrap_or_default());
        self.postgres.conf().write(&conf).await?;
        if let Some(hold) = &self.commit_hold
            && let Err(why) = hold.update_settings().await
        {
            tracing::warn!("could not update session_preload_libraries: {why}");
        }
        Ok(())
    }

    /// Like [`configure`](Self::configure), for a new database cluster: `bootstrap.pg_hba` is appended to initdb's file, as
    /// Patroni does.
    pub async fn configure_first(&self, wanted: &DesiredConfig) -> Result<(), Failure> {
        self.configure(wanted).await?;
        let replaced = self.effective(&wanted.settings).pg_hba.is_some();
        if !replaced && !self.settings.config.bootstrap.pg_hba.is_empty() {
            let lines = self.settings.config.bootstrap.pg_hba.clone();
            let trial = Trial {
                hba: Some(lines.clone()),
                ..Trial::default()
            };
            let found = self
                .postgres
                .start_check()
                .objections(&trial, &BTreeMap::new())
                .await;
            if let Some(why) = found.ok().and_then(|found| found.hba) {
                return Err(transient!("bootstrap.pg_hba: {why}"));
            }
            self.postgres.conf().append_hba(&lines)?;
        }
        Ok(())
    }

    /// Starts the postmaster; the signal files determine its role. A standby gets at least the values of its primary, because
    /// it refuses to start with less. Returns whether a value was raised.
    pub async fn start(
        &self,
        settings: &Settings,
        epoch: Option<matriarch_core::cluster::Epoch>,
    ) -> Result<bool, Failure> {
        self.postgres.self_test().await?;
        if let Some(why) = config::version_warning(settings, self.postgres.version().num) {
            tracing::warn!("{why}");
        }
        let postmaster = self.postgres.postmaster();
        self.remove_incomplete_segments().await?;
        let node_files = self.node_files();
        blocking(move || node_files.forget()).await?;
        let mut effective = self.filter.accepted(self.effective(settings)).await;
        self.filter
            .make_run_dirs(&effective, &self.settings.section.parameters)
            .await?;
        let socket_dirs = effective.parameters.get("unix_socket_directories");
        self.remove_stale_locks(socket_dirs.cloned()).await;
        let raised = if epoch.is_none() {
            effective.raise(&self.at_least().await?)
        } else {
            Vec::new()
        };
        for (name, value) in &raised {
            tracing::info!("keeping {name} at {value} until it is lowered on the primary");
        }
        // Its monitor repeats this, and reports a failure.
        let mut preload = None;
        if let Some(hold) = &self.commit_hold {
            match hold.install(LibraryTrial::Start(&effective.parameters)).await {
                Ok(()) => preload = hold.preload(),
                Err(why) => tracing::debug!("could not install the library of the commit hold: {why}"),
            }
        }
        effective.command_line.extend(self.fixed.iter().cloned());
        let mut spec = postmaster.start_spec(&effective.command_line);
        spec.env.extend(preload);
        let spec = self
            .start_error
            .keep(spec, postmaster, &self.guard, !self.fixed.is_empty());
        let spec = StartSpec { epoch, ..spec };
        self.guard.start(spec).await?;
        self.filter.record_start(&effective).await;
        Ok(!raised.is_empty())
    }

    /// Removes stale lock files if the guard sees no process in the data directory. `socket_dirs` is the value of
    /// `unix_socket_directories`, if known. A failure is only logged: PostgreSQL names a lock file that is in its way.
    pub(super) async fn remove_stale_locks(&self, socket_dirs: Option<String>) {
        let postmaster = self.postgres.postmaster();
        postmaster.await_reaped().await;
        let guard = self.guard.watch().latest();
        if guard.postmaster.is_some() || !guard.clean {
            return;
        }
        let remove = move || postmaster.remove_stale_locks(socket_dirs.as_deref());
        if let Ok(Err(why)) = tokio::task::spawn_blocking(remove).await {
            tracing::warn!("could not check for stale lock files: {why}");
        }
    }

    /// PostgreSQL's own message about its failed start.
    pub fn why_not_started(&self) -> Option<String> {
        self.start_error.why()
    }

    /// The copies of WAL that rewinds and reinitializations have discarded.
    pub fn discarded_wal(&self) -> postgres::DiscardedWal {
        postgres::DiscardedWal::new(self.postgres.clone(), self.settings.config.raft.data_dir.clone())
    }

    /// The files of this machine in the data directory.
    pub(super) fn node_files(&self) -> postgres::NodeFiles {
        postgres::NodeFiles::new(self.postgres.clone(), &self.settings.config.raft.data_dir)
    }

    /// Removes incomplete WAL segments that would make a start or a promotion fail; only while no WAL is received.
    pub async fn remove_incomplete_segments(&self) -> Result<(), Failure> {
        let wal = self.postgres.wal();
        blocking(move || wal.remove_incomplete_segments()).await
    }

    /// The lowest values with which a standby starts.
    pub async fn at_least(&self) -> Result<BTreeMap<&'static str, u64>, Failure> {
        let data = self.postgres.data();
        Ok(blocking(move || data.control()).await?.at_least)
    }

    /// Why a running primary must step down where a watchdog is required. A watchdog that is not armed yet, after a restart
    /// of the daemon, is no reason.
    pub fn watchdog_lost(&self) -> Option<String> {
        let state = self.guard.watch().latest().watchdog;
        matches!(state, WatchdogState::Unusable(_))
            .then(|| self.watchdog_error(true))
            .flatten()
    }

    /// Waits until the guard confirms that it enforces the deadline of `epoch`: nothing may be writable before.
    pub async fn enforced(&self, epoch: matriarch_core::cluster::Epoch) -> Result<(), Failure> {
        let mut watch = self.guard.watch();
        let armed = watch.when(|state| state.armed.is_some_and(|(of, _)| of == epoch));
        match tokio::time::timeout(ENFORCED_WITHIN, armed).await {
            Ok(Ok(_)) => self
                .watchdog_error(true)
                .map_or(Ok(()), |why| Err(Failure::Transient(why))),
            _ => Err(transient!(
                "timed out waiting for the guard process to start enforcing the primary's lease"
            )),
        }
    }

    /// Why this node may not be primary where a watchdog is required: the device cannot be used or, after a deadline was set
    /// (`armed`), does not run. Checks permissions only: opening the device would start it.
    pub fn watchdog_error(&self, armed: bool) -> Option<String> {
        let watchdog = &self.settings.config.watchdog;
        if watchdog.mode != config::WatchdogMode::Required {
            return None;
        }
        let state = self.guard.watch().latest();
        let why = match state.watchdog {
            WatchdogState::Unusable(why) => why.to_string(),
            WatchdogState::Armed { .. } => return None,
            WatchdogState::Off if armed => "it is not armed".to_owned(),
            WatchdogState::Off => match access(&watchdog.device, AccessFlags::W_OK) {
                Ok(()) => return None,
                Err(errno) => format!("it cannot be used: {}", errno.desc()),
            },
        };
        Some(format!(
            "watchdog {} is required, but {why}",
            watchdog.device.display()
        ))
    }

    /// Whether every process of the data directory ends within `timeout`.
    pub async fn gone_within(&self, timeout: Duration) -> bool {
        let mut watch = self.guard.watch();
        let gone = watch.when(|state| state.postmaster.is_none() && state.clean);
        tokio::time::timeout(timeout, gone)
            .await
            .is_ok_and(|waited| waited.is_ok())
    }

    /// Like [`gone_within`](Self::gone_within), for a server that is shutting down. Ends streams of standbys that receive
    /// nothing and logins that have stalled, because they would delay it. Once only the archiver is left, it waits for `archiver_ms` at
    /// most.
    ///
    /// # Errors
    /// Describes the limit that was exceeded.
    pub async fn stops_within(
        &self,
        timeout: Duration,
        archiver_ms: u64,
        mut streams: Streams,
    ) -> Result<(), Failure> {
        let deadline = clock::now().plus(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        let mut logins = Vec::new();
        loop {
            let left = Duration::from_millis(deadline.since(clock::now()));
            if self.gone_within(left.min(SHUTDOWN_CHECK_INTERVAL)).await {
                return Ok(());
            }
            if left.is_zero() {
                return Err(transient!(
                    "fast shutdown of PostgreSQL took longer than {} s",
                    timeout.as_secs()
                ));
            }
            if streams.ended_ms(clock::now()) >= archiver_ms {
                return Err(transient!(
                    "PostgreSQL has sent all WAL, and the rest of it is archived after the switchover"
                ));
            }
            let Some(postmaster) = self.guard.watch().latest().postmaster else {
                continue;
            };
            let server = self.postgres.postmaster();
            let unblock = move || {
                server.wake_children(postmaster);
                server.end_stalled_streams(postmaster, &mut streams, clock::now());
                server.end_stalled_logins(postmaster, &mut logins);
                (streams, logins)
            };
            (streams, logins) = tokio::task::spawn_blocking(unblock).await.unwrap_or_default();
        }
    }

    /// Creates the database cluster.
    pub async fn initdb(&self) -> Result<(), Failure> {
        let options = self.settings.config.bootstrap.initdb.clone();
        self.postgres.new_data().initdb(&options).await?;
        Ok(())
    }

    /// Why this PostgreSQL would refuse, or not start with, a node file that was read again; one message each.
    pub(super) async fn refuses_file(&self, file: &Config, settings: &Settings) -> Result<(), Vec<String>> {
        let Some(section) = &file.postgresql else {
            return Ok(());
        };
        let major = self.postgres.version().major;
        let before = self.effective(settings);
        let after = config::effective(section, &file.scope, settings, major);
        let is_new = |(name, value): &(&String, &String)| before.parameters.get(*name) != Some(*value);
        let fresh = after.parameters.iter().filter(is_new);
        let fresh = fresh.map(|(name, value)| (name.clone(), value.clone()));
        let mut refused = self
            .filter
            .refuses(&fresh.collect(), &before, &after, Scope::ThisNode)
            .await;
        let conflict = |file: &Config, effective: &Effective| {
            if !effective.delays_replay() {
                return None;
            }
            sync::delay_conflict(&file.name, &file.tags, settings)
        };
        if conflict(&self.settings.config, &before).is_none() {
            refused.extend(conflict(file, &after));
        }
        if refused.is_empty() { Ok(()) } else { Err(refused) }
    }

    /// `primary_conninfo` as this daemon wrote it last; empty for a server that streams from no other.
    pub fn conninfo(&self) -> String {
        self.conninfo.latest()
    }
}
