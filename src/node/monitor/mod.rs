//! Takes a node's measurements for the health model. Each file has one [periodic check](super::periodic).

mod archiving;
mod collations;
mod commit_hold;
mod daemon_start;
mod flow_control;
mod installation;
mod logins;
mod orphans;
mod repairs;
mod resources;
mod rotation;
mod scrub;
mod side_dirs;
mod subscriptions;
mod suspended;
mod vip;

pub use daemon_start::TRIAL_UNKNOWN;

use super::periodic::{Change, Periodic};
use super::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{
    Archiving, Endpoint, Facts, Lsn, Measurements, MemberName, Moment, PostgresState, RehearsalTimes,
    RotationStage, Settings, State, Topic,
};
use matriarch_core::config::Config;
use matriarch_core::decide::flow_control::Replay;
use matriarch_core::decide::slots::is_promotable;
use matriarch_core::node::Observation;
use matriarch_postgres::{Postgres, Probe};
use std::sync::Arc;
use tokio::runtime::Handle;

/// The usual pause between two attempts of a check, ms.
const PAUSE_MS: u64 = 2_000;
/// The interval of expensive measurements, if nothing is known to have changed, ms.
const SLOW_MS: u64 = 30_000;
/// The same for those that start processes. A new defect is then reported within a minute.
const THOROUGH_MS: u64 = 40_000;
/// The interval of repeating one that has failed, ms. Each attempt adds a line to a server's log.
const RETRY_MS: u64 = 6_000;

/// The checks; dropping this ends them.
pub(super) struct Monitor {
    resources: Periodic<resources::Resources>,
    logins: Periodic<logins::PeerLogins>,
    daemon_start: Periodic<daemon_start::DaemonStart>,
    repairs: Periodic<repairs::Repairs>,
    rotation: Periodic<rotation::Rotation>,
    scrubs: Periodic<scrub::Scrubs>,
    collations: Periodic<collations::CollationOrders>,
    installation: Periodic<installation::InstalledServer>,
    hold_library: Periodic<commit_hold::HoldLibrary>,
    hold_coverage: Periodic<commit_hold::HoldCoverage>,
    brakes: Periodic<flow_control::Brakes>,
    orphans: Periodic<orphans::Orphans>,
    side_dirs: Periodic<side_dirs::SideDirs>,
    subscriptions: Periodic<subscriptions::Subscriptions>,
    stalled: Periodic<subscriptions::StalledSubscriptions>,
    suspended: Periodic<suspended::SuspendedProcesses>,
    vip: Periodic<vip::VipReachability>,
    requests: Requests,
    combined: Option<Arc<Measurements>>,
}

/// When an operator last asked for the rehearsals, and for a scrub.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Requests {
    rehearsals: Option<Moment>,
    scrub: Option<Moment>,
}

impl Monitor {
    pub(super) fn start(runtime: &Handle) -> Self {
        Self {
            resources: Periodic::start(runtime, Default::default()),
            logins: Periodic::start(runtime, Default::default()),
            collations: Periodic::start(runtime, Default::default()),
            installation: Periodic::start(runtime, Default::default()),
            hold_library: Periodic::start(runtime, Default::default()),
            hold_coverage: Periodic::start(runtime, Default::default()),
            brakes: Periodic::start(runtime, Default::default()),
            orphans: Periodic::start(runtime, orphans::Orphans),
            side_dirs: Periodic::start(runtime, Default::default()),
            subscriptions: Periodic::start(runtime, Default::default()),
            stalled: Periodic::start(runtime, Default::default()),
            suspended: Periodic::start(runtime, Default::default()),
            vip: Periodic::start(runtime, Default::default()),
            daemon_start: Periodic::start(runtime, daemon_start::DaemonStart::new()),
            repairs: Periodic::start(runtime, Default::default()),
            rotation: Periodic::start(runtime, Default::default()),
            scrubs: Periodic::start(runtime, Default::default()),
            requests: Requests::default(),
            combined: None,
        }
    }

    /// Has the rehearsals repeated at once.
    pub(super) fn rehearse(&mut self, scrub: bool, now: Moment) {
        self.requests.rehearsals = Some(now);
        if scrub {
            self.requests.scrub = Some(now);
        }
    }

    /// Passes on what the node loop has observed, and returns the measurements, unless there are no recent ones of this postmaster.
    pub(super) fn update(
        &mut self,
        ops: Option<&PostgresOps>,
        proxy: Option<i32>,
        observed: &Observation,
    ) -> Option<Arc<Measurements>> {
        let input = Some(Arc::new(Input::new(
            ops,
            proxy,
            (self.generation(), self.requests),
            observed,
        )));
        let changed = [
            self.resources.update(input.clone(), observed.now),
            self.logins.update(input.clone(), observed.now),
            self.collations.update(input.clone(), observed.now),
            self.installation.update(input.clone(), observed.now),
            self.hold_library.update(input.clone(), observed.now),
            self.hold_coverage.update(input.clone(), observed.now),
            self.brakes.update(input.clone(), observed.now),
            self.orphans.update(input.clone(), observed.now),
            self.side_dirs.update(input.clone(), observed.now),
            self.subscriptions.update(input.clone(), observed.now),
            self.stalled.update(input.clone(), observed.now),
            self.suspended.update(input.clone(), observed.now),
            self.daemon_start.update(input.clone(), observed.now),
            self.repairs.update(input.clone(), observed.now),
            self.rotation.update(input.clone(), observed.now),
            self.scrubs.update(input.clone(), observed.now),
            self.vip.update(input, observed.now),
        ];
        if changed.contains(&true) {
            self.combined = self.combine().map(Arc::new);
        }
        self.combined.clone()
    }

    /// A text that changes when the server reloads its configuration.
    pub(super) fn generation(&self) -> String {
        self.resources
            .value()
            .map(|(_, generation)| generation.clone())
            .unwrap_or_default()
    }

    fn combine(&self) -> Option<Measurements> {
        let (mut measured, _) = self.resources.value()?.clone();
        if let Some((server, subscriptions)) = measured.server.as_mut().zip(self.subscriptions.value()) {
            server.weak_commits.extend_from_slice(subscriptions);
        }
        let errors = [
            (self.logins.error(), Topic::Failover),
            (self.daemon_start.error(), Topic::Failover),
            (self.brakes.error(), Topic::Failover),
            (self.scrubs.error(), Topic::Durability),
            (self.collations.error(), Topic::All),
            (self.installation.error(), Topic::All),
            (self.hold_library.error(), Topic::Durability),
            (self.hold_coverage.error(), Topic::Durability),
            (self.side_dirs.error(), Topic::Resources),
            (self.subscriptions.error(), Topic::Durability),
            (self.stalled.error(), Topic::Durability),
            (self.suspended.error(), Topic::All),
            (self.vip.error(), Topic::All),
        ];
        let errors = errors
            .into_iter()
            .filter_map(|(error, topic)| Some((error?.to_string(), topic)));
        let own = measured.error.take().map(|error| (error, Topic::All));
        let first = own
            .into_iter()
            .chain(errors)
            .reduce(|(error, topic), (_, other)| (error, if topic == other { topic } else { Topic::All }));
        let (error, topic) = first.unzip();
        let connections = self.logins.value().cloned().flatten();
        let (databases, collations) = self.collations.value().cloned().flatten().unzip();
        let (server, installation) = self.installation.value().cloned().flatten().unzip();
        let (daemon, obstacles) = self.daemon_start.value().cloned().unzip();
        let obstacles = obstacles.unwrap_or_default();
        let (pages, scrub) = self.scrubs.value().cloned().flatten().unzip();
        let rehearsed = RehearsalTimes {
            pages: pages.flatten(),
            daemon,
            server,
            databases,
            connections: connections.as_ref().map(|it| it.began_at),
            ..measured.rehearsed
        };
        let (replication_errors, peer_errors) = connections.map(|it| (it.streams, it.others)).unzip();
        let vip = self.vip.value().cloned().unwrap_or_default();
        Some(Measurements {
            error,
            error_topic: topic.filter(|topic| *topic != Topic::All),
            replication_errors,
            peer_errors: peer_errors.unwrap_or_default(),
            collations,
            installation,
            daemon_error: obstacles.error,
            is_file_changed: obstacles.is_file_changed,
            pending_keys: obstacles.pending_keys,
            rehearsed,
            scrub,
            rotation: self.rotation.value().cloned().flatten(),
            flow_control: self.brakes.value().copied().flatten(),
            hold_error: self.hold_library.value().cloned().flatten(),
            uncovered: self.hold_coverage.value().cloned().flatten(),
            set_aside: self.side_dirs.value().cloned().unwrap_or_default(),
            stalled_subscriptions: self.stalled.value().cloned().unwrap_or_default(),
            suspended: self.suspended.value().cloned().unwrap_or_default(),
            vip_failure: vip.failure,
            has_never_reached_vip: vip.has_never_reached,
            ..measured
        })
    }
}

/// What the checks need from the node loop.
struct Input {
    config: Arc<Config>,
    settings: Arc<Settings>,
    state: Arc<State>,
    is_holder: bool,
    /// Whether another member knows that the roles have the passwords of the current rotation.
    has_rotated: bool,
    /// The local PostgreSQL, running or not.
    postgres: Option<Postgres>,
    is_standby_cluster: bool,
    /// The running server.
    server: Option<(PostgresOps, Arc<Probe>)>,
    /// Its postmaster; a change discards the measurements of the server.
    postmaster: Option<i32>,
    /// The postmaster that the guard supervises, even if it does not answer.
    supervised: Option<i32>,
    /// See [`Monitor::generation`].
    generation: String,
    requests: Requests,
    /// This member's position among the members by name, and their number.
    position: (u64, u64),
    is_paused: bool,
    /// Whether a primary is being replaced.
    is_changing_primary: bool,
    /// Whether the primary archives WAL; a standby cluster does not.
    archiving: Option<Archiving>,
    /// The processes of Matriarch, by name.
    processes: [(&'static str, Option<i32>); 3],
    /// The running members that this one may have to stream from.
    peers: Vec<(MemberName, Endpoint)>,
    /// The servers that have the same history as this one, and do not delay their replay.
    copies: Vec<Endpoint>,
    /// The replay of the other members that may be promoted.
    replays: Vec<Replay>,
    /// Whether it prepares a planned stop, as far as the Raft leader knows.
    is_preparing: bool,
    silent: Vec<orphans::Silent>,
    /// What a standby leader has received, while the upstream server has more.
    behind_upstream: Option<Lsn>,
    /// Set while another member has the virtual IP.
    vip: Option<vip::Target>,
    has_vip: bool,
}

impl Input {
    /// The change for a check of the running server that an operator can request.
    fn change_of_server(before: &Self, now: &Self) -> Change {
        match Change::of_subject(before.postmaster, now.postmaster) {
            Change::Irrelevant if before.requests != now.requests => Change::Urgent,
            change => change,
        }
    }

    /// Whether a rehearsal that `last` began at that time is due, after its interval or on request.
    fn is_due(&self, last: Option<Moment>, interval_ms: u64) -> bool {
        last.is_none_or(|at| clock::now().since(at) >= interval_ms || Some(at) < self.requests.rehearsals)
    }

    fn new(
        ops: Option<&PostgresOps>,
        proxy: Option<i32>,
        (generation, requests): (String, Requests),
        observed: &Observation,
    ) -> Self {
        let probe = observed
            .probe()
            .filter(|probe| probe.system_id.is_some() && probe.system_id == observed.state.system_id);
        let postmaster = probe.and(observed.guard.postmaster);
        let others = observed.answer.digest.iter().filter(|aged| {
            aged.age_ms < Facts::evidence_ms(&observed.settings)
                && *aged.report.member() != observed.config.name
        });
        let mut by_age: Vec<_> = others.clone().collect();
        by_age.sort_by_key(|aged| aged.age_ms);
        let vip = vip::Target::among(by_age.iter().map(|aged| &aged.report));
        let state = &observed.state;
        let primary = others
            .clone()
            .find(|aged| Some(aged.report.member()) == state.primacy.holder());
        let archiving = primary.and_then(|aged| aged.report.monitoring.archiving());
        let is_holder = |name: &MemberName| state.primacy.holder() == Some(name);
        let is_in_line = is_holder(&observed.config.name) || probe.is_some_and(|it| it.is_streaming());
        let copies = others.clone().filter_map(|aged| {
            let (name, postgres) = (aged.report.member(), aged.report.postgres.as_ref()?);
            let follows =
                postgres.is_streaming() && !postgres.replay_paused && !aged.report.monitoring.delays_replay();
            let is_copy =
                is_in_line && postgres.state == PostgresState::Running && (is_holder(name) || follows);
            is_copy.then_some(state.member(name)?.info.postgres.clone()?)
        });
        let replays = others.clone().filter_map(|aged| Replay::of(&aged.report, state));
        let is_preparing = observed.answer.digest.iter().any(|aged| {
            *aged.report.member() == observed.config.name
                && aged.report.preparation.as_ref().is_some_and(|it| !it.has_failed)
        });
        let has_rotated = observed
            .settings
            .postgresql
            .rotation
            .as_ref()
            .is_some_and(|rotation| {
                let mut all = others
                    .clone()
                    .filter_map(|aged| aged.report.monitoring.measurements.as_ref()?.rotation.as_ref());
                all.any(|it| it.id == rotation.id() && it.stage >= RotationStage::Altered)
            });
        let peers = others.filter_map(|aged| {
            let member = observed.state.member(aged.report.member())?;
            let is_source = is_promotable(member) || is_holder(&member.info.name);
            let runs = aged.report.postgres.as_ref()?.state == PostgresState::Running;
            (is_source && runs && !observed.config.tags.nostream)
                .then_some((member.info.name.clone(), member.info.postgres.clone()?))
        });
        Self {
            supervised: observed.guard.postmaster,
            generation,
            requests,
            position: (
                state.members.range(..&observed.config.name).count() as u64,
                state.members.len() as u64,
            ),
            is_changing_primary: state.switchover.as_ref().is_some_and(|it| it.under_way.is_some())
                || state.primacy.held().is_none()
                || !state.is_confirmed(),
            archiving: if state.primacy.is_standby() {
                Some(Archiving::Off)
            } else {
                archiving
            },
            is_paused: observed.state.pause.is_on(),
            config: observed.config.clone(),
            settings: observed.settings.clone(),
            state: state.clone(),
            is_holder: is_holder(&observed.config.name),
            has_rotated,
            postgres: ops.map(|ops| ops.postgres.clone()),
            is_standby_cluster: state.primacy.is_standby(),
            server: ops.cloned().zip(probe.cloned()),
            postmaster,
            processes: [
                ("daemon", std::process::id().try_into().ok()),
                ("guard", ops.and_then(|ops| ops.guard.pid())),
                ("proxy", proxy),
            ],
            peers: peers.collect(),
            copies: copies.collect(),
            replays: replays.collect(),
            is_preparing,
            silent: orphans::Silent::all(observed),
            vip,
            has_vip: observed.monitoring.vip.is_some_and(|(_, is_here)| is_here),
            behind_upstream: probe
                .filter(|probe| probe.is_streaming())
                .and_then(|probe| probe.received.max(probe.replayed))
                .filter(|received| {
                    observed
                        .remote
                        .as_ref()
                        .is_some_and(|remote| remote.end.lsn > *received)
                }),
        }
    }
}
