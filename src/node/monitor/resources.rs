//! Measures the node's machine and its running server.

use super::archiving::Situation;
use super::{Input, PAUSE_MS, SLOW_MS};
use crate::node::disk;
use crate::node::periodic::{Change, Check};
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{
    Archiving, Failure, Measurements, Moment, ServerMeasurements, UnmanagedParameters, transient,
    waits_for_standbys,
};
use matriarch_core::config::{Config, PostgresConfig, overridden_settings};
use matriarch_postgres::{self as postgres, ConfigurationFiles, PostgresError, Probe};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What is kept between two measurements of a server.
#[derive(Default)]
pub(super) struct Resources {
    commits: Waits,
    replay: Waits,
    upstream: Waits,
    archive: Waits,
    generation: String,
    files: ConfigurationFiles,
    configuration_error: Option<String>,
    files_read_at: Option<Moment>,
    archiving: Option<(Situation, Archiving)>,
}

impl Check for Resources {
    type Input = Input;
    /// The measurements, and the generation of [`postgres::Activity`].
    type Value = (Measurements, String);
    const SUBJECT: &str = "the machine and the server";
    const DEADLINE_MS: u64 = 8_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Input::change_of_server(before, now)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let shared = input.clone();
        let measured = tokio::task::spawn_blocking(move || measure_machine(&shared)).await;
        let mut all = measured.map_err(Failure::transient)?;
        if let (Some((ops, probe)), Some(section)) = (&input.server, &input.config.postgresql) {
            let measured = async {
                let activity = ops.session.activity().await;
                all.is_lock_table_full = matches!(activity, Err(PostgresError::LockTableFull { .. }));
                let (server, generation) = self.measure_server(activity?, probe, input);
                let server = all.server.insert(server);
                self.add_configuration(server, generation, (ops, probe), section, input)
                    .await
            };
            match measured.await {
                Ok(()) => all.rehearsed.files = self.files_read_at,
                Err(why) => all.error = Some(why.to_string()),
            }
        }
        all.shared_settings.extend(self.files.settings.clone());
        Ok((all, self.generation.clone()))
    }
}

impl Resources {
    /// The values that change at any time, and the generation of [`postgres::Activity`].
    fn measure_server(
        &mut self,
        activity: postgres::Activity,
        probe: &Probe,
        input: &Input,
    ) -> (ServerMeasurements, String) {
        let now = clock::now();
        let mut server = activity.server;
        let in_force = &probe.in_force;
        server.commit_wait_ms = self.commits.longest_ms(activity.commit_waits, now);
        server.replay_stalled_ms = self.replay.longest_ms(activity.replay_waits, now);
        let behind = input.behind_upstream.iter().map(ToString::to_string).collect();
        server.upstream_stalled_ms = self.upstream.longest_ms(behind, now);
        if let Some(archiver) = &mut server.archiver {
            archiver.stalled_ms = self.archive.longest_ms(activity.archive_waits, now);
        }
        if !waits_for_standbys(&in_force.commits) {
            server
                .weak_commits
                .insert(0, format!("the whole server ({})", in_force.commits));
        }
        let off = [
            ("fsync", in_force.fsync),
            ("full_page_writes", in_force.full_pages),
        ]
        .into_iter()
        .filter(|(_, is_on)| !is_on);
        server.unsafe_writes = off.map(|(name, _)| name.to_owned()).collect();
        (server, activity.generation)
    }

    /// Adds what depends on the configuration files. After an error, that remains unknown.
    async fn add_configuration(
        &mut self,
        server: &mut ServerMeasurements,
        generation: String,
        (ops, probe): (&PostgresOps, &Probe),
        section: &PostgresConfig,
        input: &Input,
    ) -> Result<(), Failure> {
        let now = clock::now();
        if generation != self.generation
            || input.is_due(self.files_read_at, SLOW_MS)
            || self.configuration_error.is_some()
        {
            self.configuration_error = ops.session.configuration_error().await?;
            self.files = ops.session.configuration_files().await?;
            self.generation = generation;
            self.files_read_at = Some(now);
            self.archiving = None;
        }
        let configured = ops.effective(&input.settings).parameters;
        server.parameters = Some(UnmanagedParameters::new(
            &self.files.included,
            &configured,
            &self.files.altered,
            &self.files.visible,
        ));
        server.preloaded = Some(self.files.preloaded.clone());
        server.is_read_only |= self.files.is_read_only;
        server.hba_digest.clone_from(&self.files.hba_digest);
        server.hba_error.clone_from(&self.files.hba_error);
        server.configuration_error.clone_from(&self.configuration_error);
        server.overridden = overridden_settings(section, &input.settings, &self.files.altered)
            .take(5)
            .collect();
        let situation = Situation {
            raft_dir: input.config.raft.data_dir.clone(),
            data_dir: section.data_dir.clone(),
            configured,
            actual: self.files.archive.clone(),
            of_primary: input.archiving,
            is_primary: !probe.in_recovery,
        };
        if self
            .archiving
            .as_ref()
            .is_none_or(|(before, _)| *before != situation)
        {
            let assessed =
                tokio::task::spawn_blocking(move || situation.assess().map(|state| (situation, state)));
            let assessed = assessed.await.map_err(Failure::transient)?;
            self.archiving =
                Some(assessed.map_err(|why| transient!("could not check whether it archives WAL: {why}"))?);
        }
        server.archiving = self.archiving.as_ref().map(|(_, state)| *state);
        Ok(())
    }
}

/// When each of the current waits was first seen. PostgreSQL does not record when a wait began.
#[derive(Default)]
struct Waits(BTreeMap<String, Moment>);

impl Waits {
    fn longest_ms(&mut self, current: Vec<String>, now: Moment) -> u64 {
        let since = |wait: String| {
            let at = self.0.get(&wait).copied().unwrap_or(now);
            (wait, at)
        };
        self.0 = current.into_iter().map(since).collect();
        self.0.values().map(|at| now.since(*at)).max().unwrap_or(0)
    }
}

/// The measurements that need no server; blocking.
fn measure_machine(input: &Input) -> Measurements {
    let inspected = disk::usage(&directories(&input.config))
        .and_then(|volumes| Ok((volumes, outdated(input.processes).map_err(Failure::transient)?)));
    let error = inspected.as_ref().err().map(ToString::to_string);
    let ([volumes, inodes], outdated) = inspected.unwrap_or_default();
    Measurements {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        volumes,
        inodes,
        outdated,
        error,
        installed_majors: match &input.postgres {
            Some(postgres) if input.is_standby_cluster => Some(postgres.installed_majors()),
            _ => None,
        },
        networks: Some(networks()),
        shared_settings: shared_settings(&input.config),
        ..Measurements::default()
    }
}

/// See [`Measurements::networks`]. A host of containers has hundreds of link-local addresses.
fn networks() -> Vec<String> {
    let all = matriarch_base::sys::local_networks()
        .into_iter()
        .flatten()
        .map(|(_, network)| network);
    all.filter(|network| !matches!(network, ipnet::IpNet::V6(v6) if v6.addr().is_unicast_link_local()))
        .map(|network| network.to_string())
        .collect()
}

/// The names of the processes that do not run the installed binary; blocking.
fn outdated(processes: [(&str, Option<i32>); 3]) -> std::io::Result<Vec<String>> {
    let mut names = Vec::new();
    for (name, pid) in processes {
        if pid.map_or(Ok(false), matriarch_base::helper::is_outdated)? {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// The parts of the node file that clients would lose or find changed after a failover, if the members differ in them.
fn shared_settings(config: &Config) -> BTreeMap<String, String> {
    let vip = config.vip.as_ref().map(|vip| vip.address.to_string());
    let proxy = config.proxy.as_ref().map(|_| "set".to_owned());
    let backup = config.postgresql.as_ref().and_then(|section| {
        let backup = section.backup.as_ref()?;
        Some(Vec::from_iter(backup.repos().map(|repo| backup.identity(repo))).join(" and "))
    });
    [
        ("vip.address", vip),
        ("proxy", proxy),
        ("backup.repository", backup),
    ]
    .into_iter()
    .map(|(key, value)| (key.to_owned(), value.unwrap_or_else(|| "not set".to_owned())))
    .collect()
}

/// The directories that this node writes to.
fn directories(config: &Config) -> Vec<std::path::PathBuf> {
    let data = config.postgresql.iter().flat_map(|section| {
        let tablespaces = postgres::tablespaces(&section.data_dir)
            .into_iter()
            .map(|(_, location)| location.into());
        [section.data_dir.clone(), section.data_dir.join("pg_wal")]
            .into_iter()
            .chain(tablespaces)
    });
    data.chain([config.raft.data_dir.clone()]).collect()
}
