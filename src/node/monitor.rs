//! The task that takes a node's measurements for the health model. The node loop never waits for it, and a result that is too old is
//! not reported.

use super::disk;
use super::operations::blocking;
use super::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::{
    Collations, Endpoint, Facts, Failure, Lsn, Measurements, MemberName, Moment, PostgresState,
    ServerMeasurements, SetAside, Settings, waits_for_standbys,
};
use matriarch_core::config::{Config, PostgresConfig, overridden_settings};
use matriarch_core::decide::slots::is_promotable;
use matriarch_core::node::Observation;
use matriarch_postgres::{
    self as postgres, ConfigurationFiles, DataDirs, Postgres, PostgresError, Probe, SideDir,
};
use matriarch_watch::{Awaited, Latest};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The pause between two rounds of each kind of measurement.
const PAUSE: Duration = Duration::from_secs(2);
/// The age after which measurements are not reported, ms.
const VALID_MS: u64 = 10_000;
/// The interval of reading the configuration files and of testing replication logins, if nothing is known to have changed, ms.
const SLOW_MS: u64 = 30_000;
/// The interval of reading the collations, ms: at least the first, and the second for each database.
const COLLATIONS_MS: (u64, u64) = (60_000, 3_000);
/// The interval of repeating a check that has failed, ms. Each attempt adds a line to a server's log.
const RETRY_MS: u64 = 6_000;

/// What the measurements need from the node loop.
#[derive(Clone)]
struct Input {
    config: Arc<Config>,
    settings: Arc<Settings>,
    /// In a standby cluster: the local PostgreSQL, running or not.
    standby: Option<Postgres>,
    /// The running server.
    server: Option<(PostgresOps, Arc<Probe>)>,
    /// Its postmaster; a change begins all measurements again.
    postmaster: Option<i32>,
    /// The processes of Matriarch, by name.
    processes: [(&'static str, Option<i32>); 3],
    /// The running members that this one may have to stream from.
    peers: Vec<(MemberName, Endpoint)>,
    /// What a standby leader has received, while the upstream server has more.
    behind_upstream: Option<Lsn>,
    /// The other member that has the virtual IP, and that address.
    vip_holder: Option<(MemberName, IpAddr)>,
}

#[derive(Clone, Default)]
struct Output {
    measurements: Arc<Measurements>,
    postmaster: Option<i32>,
    at: Moment,
    /// See [`postgres::Activity`].
    generation: String,
}

/// The handle of the task; dropping it ends the task.
pub(super) struct Monitor {
    input: watch::Sender<Option<Input>>,
    output: watch::Receiver<Output>,
    _task: OwnedTask,
}

impl Monitor {
    pub(super) fn start(runtime: &Handle) -> Self {
        let (input, inputs) = watch::channel(None);
        let (publish, output) = watch::channel(Output::default());
        Self {
            input,
            output,
            _task: runtime.spawn(run(inputs, publish)).into(),
        }
    }

    /// Passes on what the node loop has observed.
    pub(super) fn show(&self, ops: Option<&PostgresOps>, proxy: Option<i32>, seen: &Observation) {
        let probe = seen
            .probe()
            .filter(|probe| probe.system_id.is_some() && probe.system_id == seen.state.system_id);
        let postmaster = probe.and(seen.guard.postmaster);
        let others = seen.answer.digest.iter().filter(|aged| {
            aged.age_ms < Facts::evidence_ms(&seen.settings) && *aged.report.member() != seen.config.name
        });
        let vip_holder = others.clone().find_map(|aged| {
            let (address, is_there) = aged.report.monitoring.vip?;
            is_there.then(|| (aged.report.member().clone(), address))
        });
        let peers = others.filter_map(|aged| {
            let member = seen.state.member(aged.report.member())?;
            let is_source = is_promotable(member) || seen.state.primacy.holder() == Some(&member.info.name);
            let runs = aged.report.postgres.as_ref()?.state == PostgresState::Running;
            (is_source && runs && !seen.config.tags.nostream)
                .then_some((member.info.name.clone(), member.info.postgres.clone()?))
        });
        let next = Input {
            config: seen.config.clone(),
            settings: seen.settings.clone(),
            standby: ops
                .filter(|_| seen.state.primacy.is_standby())
                .map(|ops| ops.postgres.clone()),
            server: ops.cloned().zip(probe.cloned()),
            postmaster,
            processes: [
                ("daemon", std::process::id().try_into().ok()),
                ("guard", ops.and_then(|ops| ops.guard.pid())),
                ("proxy", proxy),
            ],
            peers: peers.collect(),
            vip_holder,
            behind_upstream: probe
                .filter(|probe| probe.is_streaming())
                .and_then(|probe| probe.received.max(probe.replayed))
                .filter(|received| {
                    seen.remote
                        .as_ref()
                        .is_some_and(|remote| remote.end.lsn > *received)
                }),
        };
        self.input.send_if_modified(|input| {
            input
                .replace(next)
                .is_none_or(|before| before.postmaster != postmaster)
        });
    }

    /// A text that changes when the server reloads its configuration.
    pub(super) fn generation(&self) -> String {
        self.output.latest().generation
    }

    /// The measurements, unless they are too old or of another postmaster.
    pub(super) fn latest(&self, postmaster: Option<i32>, now: Moment) -> Option<Arc<Measurements>> {
        let output = self.output.latest();
        let is_this = output.postmaster.is_none() || output.postmaster == postmaster;
        (is_this && output.at > Moment(0) && now.since(output.at) < VALID_MS).then_some(output.measurements)
    }
}

async fn run(mut inputs: watch::Receiver<Option<Input>>, output: watch::Sender<Output>) {
    loop {
        let postmaster = inputs.latest_and_update().and_then(|input| input.postmaster);
        output.send_replace(Output {
            postmaster,
            ..Output::default()
        });
        let task = Task {
            inputs: inputs.clone(),
            output: &output,
        };
        tokio::select! {
            _ = async { tokio::join!(task.measure(), task.test_logins(), task.read_collations(), task.list_side_dirs(), task.test_vip()) } => {}
            changed = inputs.changed() => if changed.is_err() { return },
        }
    }
}

/// The measurements of one postmaster. Each method runs until it is dropped.
struct Task<'a> {
    inputs: watch::Receiver<Option<Input>>,
    output: &'a watch::Sender<Output>,
}

impl Task<'_> {
    fn publish(&self, change: impl FnOnce(&mut Measurements)) {
        self.output
            .send_modify(|output| change(Arc::make_mut(&mut output.measurements)));
    }

    async fn measure(&self) {
        let mut memory = ServerMemory::default();
        while let Some(input) = self.inputs.latest() {
            let (config, processes) = (input.config.clone(), input.processes);
            let inspect = move || {
                Ok((
                    disk::usage(&directories(&config))?,
                    outdated(processes).map_err(Failure::transient)?,
                ))
            };
            let host: Result<_, Failure> = tokio::task::spawn_blocking(inspect)
                .await
                .unwrap_or_else(|why| Err(Failure::transient(why)));
            let installed = match input.standby.clone() {
                Some(postgres) => tokio::task::spawn_blocking(move || postgres.installed_majors())
                    .await
                    .ok(),
                None => None,
            };
            let server = match (&input.server, &input.config.postgresql) {
                (Some((ops, probe)), Some(section)) => {
                    Some(memory.measure(ops, probe, section, &input).await)
                }
                _ => None,
            };
            let server_error = server
                .as_ref()
                .and_then(|server| server.as_ref().err().map(ToString::to_string));
            let networks = tokio::task::spawn_blocking(networks).await.unwrap_or_default();
            self.publish(|all| {
                all.networks = Some(networks);
                all.error = server_error.or(host.as_ref().err().map(ToString::to_string));
                env!("CARGO_PKG_VERSION").clone_into(&mut all.version);
                (all.volumes, all.outdated) = host.unwrap_or_default();
                all.installed_majors = installed;
                all.server = server.and_then(Result::ok);
                all.shared_settings = shared_settings(&input.config);
                all.shared_settings.extend(memory.files.settings.clone());
            });
            self.output.send_modify(|output| {
                (output.at, output.generation) = (clock::now(), memory.generation.clone())
            });
            sleep(PAUSE).await;
        }
    }

    /// Connects to the virtual IP while another member has it. Any response counts, also a refusal. A node that has never had one may have
    /// no route to that network, and reports nothing.
    async fn test_vip(&self) {
        const CONFIRMING_FAILURES: u32 = 3;
        let (mut has_worked, mut tested, mut failures) = (false, None, 0);
        while let Some(Input {
            config, vip_holder, ..
        }) = self.inputs.latest()
        {
            if vip_holder != tested {
                (tested, failures) = (vip_holder, 0);
            }
            // PostgreSQL would start a process for each connection.
            let port = config
                .restapi
                .listen
                .rsplit(':')
                .next()
                .and_then(|port| port.parse::<u16>().ok());
            if let Some(((_, address), port)) = tested.as_ref().zip(port) {
                let has_responded = match timeout(PAUSE / 2, TcpStream::connect((*address, port))).await {
                    Ok(Ok(_)) => true,
                    Ok(Err(why)) => why.kind() == ErrorKind::ConnectionRefused,
                    Err(_) => false,
                };
                has_worked |= has_responded;
                failures = if has_responded { 0 } else { failures + 1 };
            }
            let blamed = tested
                .clone()
                .filter(|_| has_worked && failures >= CONFIRMING_FAILURES);
            self.publish(|all| all.vip_unreachable_on = blamed.map(|(holder, _)| holder));
            sleep(PAUSE).await;
        }
    }

    /// Lists the side directories. Measuring them reads every file's size, so that is repeated less often.
    async fn list_side_dirs(&self) {
        let (mut measured, mut due) = (Vec::new(), Moment(0));
        while let Some(Input { config, .. }) = self.inputs.latest() {
            match blocking(move || side_dirs(&config)).await {
                Ok(found) => {
                    let paths: Vec<_> = found.iter().map(|dir| dir.path().to_owned()).collect();
                    if paths != measured || clock::now() >= due {
                        let described = blocking(move || Ok(found.iter().map(describe).collect())).await;
                        self.publish(|all| all.set_aside = described.unwrap_or_default());
                        (measured, due) = (paths, clock::now().plus(SLOW_MS));
                    }
                }
                Err(why) => tracing::debug!("could not list the data that is set aside: {why}"),
            }
            sleep(2 * PAUSE).await;
        }
    }

    /// Tests a replication connection to each peer. A failure is reported once it is confirmed.
    async fn test_logins(&self) {
        let (mut tested, mut due, mut failed) = (None, Moment(0), LoginFailures::default());
        loop {
            sleep(PAUSE).await;
            let Some(Input {
                server: Some((ops, _)),
                peers,
                settings,
                ..
            }) = self.inputs.latest()
            else {
                return;
            };
            let situation = Some((self.output.latest().generation, peers.clone()));
            if situation == tested && clock::now() < due {
                continue;
            }
            let (begun, mut errors) = (clock::now(), BTreeMap::new());
            for (name, endpoint) in peers {
                if let Err(why) = Box::pin(ops.postgres.check_replication_login(&endpoint)).await {
                    errors.insert(name, why.to_string().replace("psql failed: psql: error: ", ""));
                }
            }
            let is_confirmed = failed.confirm(errors.keys(), begun, Facts::evidence_ms(&settings));
            if is_confirmed {
                self.publish(|all| all.replication_errors = Some(errors.clone()));
            }
            due = clock::now().plus(if errors.is_empty() { SLOW_MS } else { RETRY_MS });
            tested = situation.filter(|_| is_confirmed);
        }
    }

    async fn read_collations(&self) {
        let (mut read, mut due) = (Vec::new(), Moment(0));
        loop {
            sleep(PAUSE).await;
            let Some(Input {
                server: Some((ops, probe)),
                ..
            }) = self.inputs.latest()
            else {
                return;
            };
            // `measure` reports a server that does not answer.
            let Ok(databases) = ops.session.database_names().await else {
                continue;
            };
            if databases == read && clock::now() < due {
                continue;
            }
            let mut found = Collations::default();
            for database in &databases {
                if let Err(why) = ops
                    .session
                    .add_collations(database, probe.server_version / 10_000, &mut found)
                    .await
                {
                    found.error.get_or_insert(format!(
                        "could not check the collations of database {database}: {why}"
                    ));
                }
            }
            let least_ms = if found.error.is_some() {
                RETRY_MS
            } else {
                COLLATIONS_MS.0
            };
            due = clock::now().plus(least_ms.max(COLLATIONS_MS.1 * databases.len() as u64));
            read = databases;
            self.publish(|all| all.collations = Some(found));
        }
    }
}

/// The data directories that this node keeps besides its own; blocking.
fn side_dirs(config: &Config) -> Result<Vec<SideDir>, PostgresError> {
    let Some(section) = &config.postgresql else {
        return Ok(Vec::new());
    };
    let copy_dir = section
        .backup
        .as_ref()
        .and_then(|backup| backup.copy_dir.as_deref());
    DataDirs::new(&section.data_dir, &config.scope, config.name.as_str()).list(copy_dir)
}

/// Measures a side directory; blocking.
fn describe(dir: &SideDir) -> SetAside {
    let parts = dir.parts().ok();
    let paths = || {
        [dir.path()]
            .into_iter()
            .chain(parts.iter().flatten().map(|part| part.as_path()))
    };
    SetAside {
        paths: paths().map(|path| path.display().to_string()).collect(),
        bytes: parts.as_ref().and_then(|_| paths().map(disk::size_of).sum()),
        description: dir.purpose().description().to_owned(),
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

/// For each peer, the time since which replication logins have failed.
#[derive(Default)]
struct LoginFailures(BTreeMap<MemberName, Moment>);

impl LoginFailures {
    /// Records the failures of a test, and returns whether all have lasted for `evidence_ms`. A shorter one may be that of a peer that has
    /// died, and whose last report still says that it runs.
    fn confirm<'a>(
        &mut self,
        failed: impl Iterator<Item = &'a MemberName>,
        now: Moment,
        evidence_ms: u64,
    ) -> bool {
        let since = |name: &MemberName| (name.clone(), self.0.get(name).copied().unwrap_or(now));
        self.0 = failed.map(since).collect();
        self.0.values().all(|since| now.since(*since) >= evidence_ms)
    }
}

/// What is kept between two measurements of a server.
#[derive(Default)]
struct ServerMemory {
    commits: Waits,
    replay: Waits,
    upstream: Waits,
    archive: Waits,
    generation: String,
    files: ConfigurationFiles,
    configuration_error: Option<String>,
    files_due: Moment,
}

impl ServerMemory {
    async fn measure(
        &mut self,
        ops: &PostgresOps,
        probe: &Probe,
        section: &PostgresConfig,
        input: &Input,
    ) -> Result<ServerMeasurements, PostgresError> {
        let activity = ops.session.activity().await?;
        let now = clock::now();
        if activity.generation != self.generation
            || now >= self.files_due
            || self.configuration_error.is_some()
        {
            self.configuration_error = ops.session.configuration_error().await?;
            self.files = ops.session.configuration_files().await?;
            (self.generation, self.files_due) = (activity.generation, now.plus(SLOW_MS));
        }
        let (mut server, in_force) = (activity.server, &probe.in_force);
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
        Ok(ServerMeasurements {
            unsafe_writes: off.map(|(name, _)| name.to_owned()).collect(),
            is_read_only: server.is_read_only || self.files.is_read_only,
            hba_digest: self.files.hba_digest.clone(),
            hba_error: self.files.hba_error.clone(),
            configuration_error: self.configuration_error.clone(),
            overridden: overridden_settings(section, &input.settings, &self.files.altered)
                .take(5)
                .collect(),
            ..server
        })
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
    let backup = config
        .postgresql
        .as_ref()
        .and_then(|section| Some(section.backup.as_ref()?.identity()));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_failure_is_confirmed_only_after_the_report_of_a_dead_peer_has_expired() {
        let (mut failures, peer) = (LoginFailures::default(), [crate::api::fixtures::name(1)]);
        let mut confirm = |failed: &[MemberName], ms| failures.confirm(failed.iter(), Moment(ms), 3_000);
        assert!(!confirm(&peer, 10_000));
        assert!(!confirm(&peer, 12_000));
        assert!(confirm(&peer, 14_000));
        assert!(confirm(&[], 20_000));
        assert!(!confirm(&peer, 50_000));
    }
}
