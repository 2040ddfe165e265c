//! Starts the daemon's components in order, runs them, and stops them in reverse.
//!
//! 1. The node file is valid. The Raft directory is created, and PostgreSQL's programs, version and ownership are checked;
//!    nothing else has been changed yet.
//! 2. The REST API opens: a port in use is the most common mistake, and nothing has been started that it could harm.
//! 3. The ledger and the guard: a PostgreSQL that already runs here is found before anything else communicates.
//! 4. The Raft group: from here on peers may send requests, so `MemberReports` and `PeerService` exist before it.
//! 5. The loops: leader, reporter, node. systemd is notified when the REST API is open; forming a group may take as
//!    long as the other nodes need.
//!
//! On shutdown under systemd, the member is drained. In any case the proxies' virtual IP is handed over first. Then the node loop ends, which stops PostgreSQL and lets the leader know. Then
//! Raft leadership is transferred, the group closes its store, and the guard exits if no PostgreSQL runs. The REST API closes last, so that
//! a load balancer gets a refusal instead of no answer.

mod boots;
mod drain;
#[cfg(test)]
mod releases_test;
mod reload;
mod systemd;
mod trial;

use crate::api::{self, Access, ApiControl, ApiError, ApiOptions, Identity, Operator};
use crate::certificates::{CertificateWatch, Changes};
use crate::leader::{self, ClusterRequests, ForwardedRequests, MemberReports, PeerService};
use crate::log::Logging;
use crate::node::group_conflict::log_conflicts;
use crate::node::guard_settings::GuardSettings;
use crate::node::held_lease::HeldLease;
use crate::node::lateness::Lateness;
use crate::node::ledger::{self, Ledger, LedgerError};
use crate::node::machine::Replica;
use crate::node::reporter::Reporter;
use crate::node::{Driver, LoopExit, NodeError, NodeParts, PostgresOps, failsafe, stuck_sessions};
use crate::notify;
use crate::proxy_control::ProxySupervisor;
use crate::renewal::Renewal;
use crate::vip::{self, VipLease};
use matriarch_base::clock;
use matriarch_base::sys;
use matriarch_core::cluster::{Facts, MemberHosts, Report, Settings, State};
use matriarch_core::config::{Config, PostgresConfig, RaftConfig};
use matriarch_core::node::{LeaderAnswer, Unfit};
use matriarch_guard::{Guard, GuardError, GuardOptions, Signal};
use matriarch_postgres::{Postgres, PostgresError, only_root_can_change};
use matriarch_raft::{Group, StartError, TlsFiles};
use matriarch_watch::{Awaited, Latest};
use reload::Reload;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

pub(crate) use systemd::throttle_restart;
pub(crate) use trial::trial_start;

/// Time that the REST API gets to finish open responses.
const CLOSE_DEADLINE: Duration = Duration::from_secs(2);
/// How long a daemon that stops waits for a promotion that is under way.
const SUCCESSOR_DEADLINE: Duration = Duration::from_secs(1);
/// How long a primary may run while its guard does not answer a starting daemon. With systemd's restart delay, this ends before the
/// default lease does.
const GUARD_SILENCE: Duration = Duration::from_millis(800);
/// Time that the proxy gets to end its sessions and exit.
const PROXY_DEADLINE: Duration = Duration::from_secs(8);

/// Lists of the virtual IP's clients that can wait to be recorded.
const VIP_LISTS: usize = 16;

/// Why the daemon did not start, or ended by itself: one sentence each.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The Raft directory cannot be used.
    #[error("raft.data_dir: {path}: {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// PostgreSQL's programs or its data directory cannot be used.
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    /// The REST API cannot start.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The guard failed.
    #[error(transparent)]
    Guard(#[from] GuardError),
    /// The ledger cannot be read or written.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// The Raft group cannot start.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// The node loop ended by itself.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The daemon has to be started again, to run a new binary or to rejoin the Raft group.
    #[error("the daemon must be restarted")]
    Restart,
    /// A thread on which the lease depends has ended.
    #[error("a thread required for lease renewal exited: {0}")]
    Thread(tokio::task::JoinError),
    /// The path of this program is unknown.
    #[error("could not locate the matriarch binary: {0}")]
    Binary(std::io::Error),
    /// Signals cannot be received.
    #[error("could not install signal handlers: {0}")]
    Signals(std::io::Error),
}

/// Real-time priority of the threads on which the lease depends; the guard's is higher.
pub const PRIORITY: i32 = 1;
/// Factor for Raft's timings if its thread has no real-time priority and competes with every other process.
const PATIENCE: u64 = 4;
/// Names of the threads that write the log, which get real-time priority because a failover takes several commits. They
/// get it only after their start, during which sled's threads wait for one another without yielding the processor.
const WRITERS: [&str; 2] = ["storage-", "sled-io-"];

/// The threads on which the lease depends; with real-time priority they run before all other processes.
#[derive(Clone)]
pub struct Threads {
    /// For agreement with the other nodes, decisions and leases; never waits for the disk or PostgreSQL.
    pub speaker: Handle,
    /// For the node loop, which must pass for the lease to be renewed. Long operations run elsewhere.
    pub keeper: Handle,
    /// Whether these threads have real-time priority.
    pub real_time: bool,
}

/// Runs until SIGTERM or SIGINT, or until this node must not continue.
pub async fn run(config: Config, journal: Logging, threads: Threads) -> Result<(), DaemonError> {
    let config = Arc::new(config);
    binary()?;
    let dir = config.raft.data_dir.clone();
    Ledger::refuse_downgrade(&dir)?;
    prepare(&dir).map_err(|source| DaemonError::Directory {
        path: dir.clone(),
        source,
    })?;
    if let Some(section) = &config.postgresql {
        // The data directory determines the binaries. After a failure, every inspection of the data tries again.
        if let Err(why) = crate::node::resume_exchange(&config) {
            tracing::error!("{why}");
        }
        let postgres = PostgresOps::check(&config, section)?;
        postgres.self_test().await?;
        // A member keeps its vote, and waits until its data directory can be used.
        if Ledger::open(&dir)?.1.is_newcomer() {
            postgres.data().check_owner()?;
        }
    }
    let certificates = Changes::since_now(&config);
    let (facts, facts_rx) = watch::channel(None);
    let (close, closed) = oneshot::channel::<()>();
    let operator = Operator::default();
    let door = api::serve(api_options(&config), facts_rx, operator.clone(), async {
        let _ = closed.await;
    })
    .await?;
    let (file, mut ledger) = open_ledger(&dir)?;
    let guard = attach_guard(&config, (&file, &mut ledger)).await?;
    let ops = match (&config.postgresql, &guard) {
        (Some(section), Some(guard)) => Some(PostgresOps::new(
            config.clone(),
            Arc::new(section.clone()),
            guard.clone(),
        )?),
        _ => None,
    };
    if let Some(ops) = &ops {
        ops.warn_about_binaries();
    }
    let controls = Controls {
        renewal: Arc::new(Renewal::new(config.clone(), std::env::vars().collect())),
        operator,
        rest: door.control(),
        journal,
        threads,
        certificates,
    };
    let outcome = live(config, (file, ledger), ops, guard.clone(), facts, controls).await;
    // The guard exits only if no PostgreSQL runs; if this node had to give up beside a running one, it stays with it.
    if let Some(guard) = guard
        && let Err(why) = guard.quit().await
    {
        tracing::info!("the guard process keeps running after the daemon exits: {why}");
    }
    let _ = close.send(());
    let _ = tokio::time::timeout(CLOSE_DEADLINE, door.closed()).await;
    outcome
}

/// Access to the running daemon for requests and reloads.
struct Controls {
    renewal: Arc<Renewal>,
    operator: Operator,
    rest: ApiControl,
    journal: Logging,
    threads: Threads,
    certificates: Changes,
}

/// Keeps the addresses of the members' host names known, until the result is dropped.
fn resolve_members(config: &Config, state: watch::Receiver<Arc<State>>) -> tokio::task::JoinSet<()> {
    let file = config.raft.data_dir.join(matriarch_resolver::FILE);
    matriarch_resolver::load(&file);
    let partners = config.raft.partner_addrs.clone();
    let partners = Vec::from_iter(
        partners
            .iter()
            .map(|address| matriarch_resolver::host_of(address).to_owned()),
    );
    let hosts = move || {
        let state = state.latest();
        let mut hosts = partners.clone();
        for info in state.members.values().map(|member| &member.info) {
            hosts.extend(MemberHosts::from(info).hosts);
            let url = info.api_url.parse::<axum::http::Uri>().ok();
            hosts.extend(url.and_then(|url| Some(url.host()?.trim_matches(['[', ']']).to_owned())));
        }
        // The state is empty until the Raft store is open.
        if state.members.is_empty() {
            hosts.extend(matriarch_resolver::all().keys().cloned());
        }
        hosts
    };
    let mut task = tokio::task::JoinSet::new();
    task.spawn(matriarch_resolver::refresh(hosts, Some(file)));
    task
}

/// Creates the Raft directory for the daemon's user only: it holds the log, the guard's socket and the ledger.
fn prepare(dir: &std::path::Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    std::fs::create_dir_all(dir)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))?;
    if let Err(why) = matriarch_raft::Reserve::of(dir).create() {
        tracing::warn!(
            "raft.data_dir: could not reserve disk space: {why}; this node stops if that disk fills up"
        );
    }
    if nix::unistd::geteuid().is_root() && !only_root_can_change(&dir.join("ledger")) {
        tracing::warn!(
            "raft.data_dir: the daemon runs as root, but another user can replace its files. Hint: make root the owner of {} and \
             all of its parent directories",
            dir.display()
        );
    }
    Ok(())
}

/// Opens the ledger. It is kept beside the Raft store, and is out of date if that is.
fn open_ledger(dir: &std::path::Path) -> Result<(Ledger, ledger::LedgerRecord), DaemonError> {
    let (file, mut facts) = Ledger::open(dir)?;
    file.take_demotion(&mut facts)?;
    let is_rejoining = matriarch_raft::is_rejoining(dir).map_err(|source| DaemonError::Directory {
        path: dir.to_owned(),
        source,
    })?;
    if is_rejoining {
        facts.invalidate();
        file.write(&facts)?;
    }
    Ok((file, facts))
}

fn binary() -> Result<PathBuf, DaemonError> {
    Ok(matriarch_base::helper::installed_binary()
        .map_err(DaemonError::Binary)?
        .to_owned())
}

async fn attach_guard(
    config: &Config,
    (file, ledger): (&Ledger, &mut ledger::LedgerRecord),
) -> Result<Option<Guard>, DaemonError> {
    let Some(section) = &config.postgresql else {
        return Ok(None);
    };
    let options = GuardOptions {
        dir: config.raft.data_dir.clone(),
        data_dir: Some(section.data_dir.clone()),
        exe: binary()?,
    };
    let mut attaching = std::pin::pin!(Guard::attach(options));
    let guard = match tokio::time::timeout(GUARD_SILENCE, &mut attaching).await {
        Ok(attached) => attached,
        // A server that has not been adopted yet holds no lease.
        Err(_) if ledger.is_newcomer() => attaching.await,
        Err(_) => {
            let postgres = PostgresOps::check(config, section)?;
            let _ = tokio::task::spawn_blocking(move || kill_unguarded(&postgres)).await;
            attaching.await
        }
    }?;
    // A running PostgreSQL is adopted if this node never belonged to a cluster; otherwise a guard that died has left it, and
    // it is stopped.
    let state = guard.watch().latest();
    if state.postmaster.is_none() && !state.clean {
        if ledger.is_newcomer() {
            if let Err(why) = adopt(config, section, &guard, (file, ledger)).await {
                let _ = guard.quit().await;
                return Err(why);
            }
        } else if PostgresOps::check(config, section).is_ok_and(|postgres| postgres.conf().is_patronis()) {
            let _ = guard.quit().await;
            return Err(DaemonError::Node(NodeError::Unfit(Unfit::Misplaced(format!(
                "postgresql.data_dir: Patroni manages the server that is running in {}, but this node has been a member before. Hint: to \
                 migrate again, complete \"Rolling back to Patroni\" in docs/from-patroni.md first",
                section.data_dir.display()
            )))));
        } else {
            tracing::warn!("PostgreSQL processes are running without a guard; killing them");
            guard.kill_all().await?;
        }
    }
    Ok(Some(guard))
}

/// Kills PostgreSQL unless it is known to be a standby; blocking. A guard that does not answer may not enforce the lease either.
fn kill_unguarded(postgres: &Postgres) {
    if postgres.data().control().is_ok_and(|control| control.standby) {
        return;
    }
    // The second scan finds a process that was forked during the first.
    let kill = || matriarch_guard::signal_all(postgres.data_dir().to_owned(), Signal::SIGKILL);
    match kill().and_then(|found| kill().map(|_| found)) {
        Ok(0) => {}
        Ok(_) => {
            tracing::error!("the guard process did not respond at startup; the daemon killed PostgreSQL")
        }
        Err(why) => tracing::error!(
            "the guard process is unresponsive, and PostgreSQL may still accept writes: {why}. Hint: stop PostgreSQL manually"
        ),
    }
}

/// Adopts the PostgreSQL that runs in the data directory, without a restart. The ledger records that first: a restarted
/// daemon must not treat it as a server that has no right to run.
async fn adopt(
    config: &Config,
    section: &PostgresConfig,
    guard: &Guard,
    (file, ledger): (&Ledger, &mut ledger::LedgerRecord),
) -> Result<(), DaemonError> {
    let pid = PostgresOps::check(config, section)?.postmaster().adoptable()?;
    ledger.is_adopted = true;
    file.write(ledger)?;
    let dir = section.data_dir.display();
    guard.adopt(pid, section.data_dir.clone()).await.map_err(|why| {
        DaemonError::Node(NodeError::Unfit(Unfit::Misplaced(format!(
            "postgresql.data_dir: could not take over the PostgreSQL server running in {dir}: {why}. Hint: stop it first"
        ))))
    })?;
    tracing::info!("taking over the PostgreSQL server running in {dir} (postmaster {pid}) without a restart");
    Ok(())
}

pub(crate) fn api_options(config: &Config) -> ApiOptions {
    let rest = &config.restapi;
    let tls = rest.tls.clone();
    let mut headers: Vec<(String, String)> = rest.http_extra_headers.clone().into_iter().collect();
    if tls.is_some() {
        headers.extend(rest.https_extra_headers.clone());
    }
    ApiOptions {
        identity: Identity {
            name: config.name.as_str().to_owned(),
            scope: config.scope.clone(),
        },
        listen: rest.listen.clone(),
        data_dir: Some(config.raft.data_dir.clone()),
        tls,
        access: Access::new(rest),
        extra_headers: headers,
        server_tokens: Some(rest.server_tokens.clone()),
    }
}

/// The shared secrets by which peers authenticate each other.
pub(crate) fn passwords(raft: &RaftConfig) -> Vec<String> {
    raft.passwords
        .iter()
        .map(|secret| secret.reveal().to_owned())
        .collect()
}

/// Settings of this node's Raft group.
pub(crate) fn raft_settings(config: &Config, may_form: bool, real_time: bool) -> matriarch_raft::Settings {
    let raft = &config.raft;
    // Elections never end if their timeouts are shorter than a thread waits for the processor. Configured timings are kept:
    // the operator has measured them.
    let patience = match (real_time, raft.has_default_timing()) {
        (false, true) => PATIENCE,
        _ => 1,
    };
    let tls = match (&raft.certfile, &raft.keyfile, &raft.cafile) {
        (Some(certfile), Some(keyfile), Some(cafile)) => Some(TlsFiles {
            certfile: certfile.clone(),
            keyfile: keyfile.clone(),
            cafile: cafile.clone(),
            crlfile: raft.crlfile.clone(),
        }),
        _ => None,
    };
    matriarch_raft::Settings {
        cluster: config.scope.clone(),
        name: config.name.as_str().to_owned(),
        self_addr: raft.self_addr.clone(),
        bind_addr: raft.bind_addr.clone(),
        partners: raft.partner_addrs.clone(),
        data_dir: raft.data_dir.clone(),
        passwords: passwords(raft),
        tls,
        heartbeat_ms: patience * raft.heartbeat_interval_ms,
        election_min_ms: patience * raft.election_min_ms,
        election_max_ms: patience * raft.election_max_ms,
        may_form,
    }
}

async fn live(
    config: Arc<Config>,
    ledger: (Ledger, ledger::LedgerRecord),
    ops: Option<PostgresOps>,
    guard: Option<Guard>,
    facts: watch::Sender<Option<Arc<Facts>>>,
    controls: Controls,
) -> Result<(), DaemonError> {
    let exe = binary()?;
    let (state, state_rx) = watch::channel(Arc::new(State::default()));
    let (settings, settings_rx) = watch::channel(Arc::new(Settings::default()));
    let (poke, poked) = watch::channel(0);
    let (answer, answer_rx) = watch::channel(LeaderAnswer::default());
    let (urgent, urgent_rx) = watch::channel(0);
    let member_reports = Arc::new(MemberReports::default());
    let (tally, proxy) = watch::channel(None);
    let (lives, proxy_lives) = watch::channel(false);
    let (hold, hold_rx) = watch::channel(vip::Hold::default());
    let vip_lease = Arc::new(VipLease::default());
    let (vip_clients, received) = mpsc::channel(VIP_LISTS);
    let peer_service = Arc::new(PeerService::new(
        member_reports.clone(),
        state_rx.clone(),
        settings_rx.clone(),
        poke.clone(),
        vip_clients,
    ));
    // Data that once belonged to a group never forms another one, even if the Raft directory is empty.
    let may_form = ops.as_ref().is_none_or(|ops| !ops.postgres.data().has_marker());
    let section = config.postgresql.as_ref();
    let protected = crate::node::ProtectedSettings::open(&config);
    let replica = Box::new(Replica::new(state, settings, protected.clone()));
    let Threads {
        speaker,
        keeper: node,
        real_time,
    } = controls.threads;
    let _resolver = resolve_members(&config, state_rx.clone());
    let joining = Group::start(
        raft_settings(&config, may_form, real_time),
        replica,
        peer_service.clone(),
    );
    let group = speaker.spawn(joining).await.map_err(DaemonError::Thread)??;
    if real_time {
        drop(sys::real_time_threads(&WRITERS, PRIORITY));
    } else {
        tracing::warn!("{}", sys::NO_REAL_TIME);
    }
    let cluster_requests = ClusterRequests {
        group: group.clone(),
        reports: member_reports.clone(),
        state: state_rx.clone(),
        settings: settings_rx.clone(),
    };
    let own_requests = cluster_requests.clone();
    let (node_requests, asked) = crate::leader::node_requests::channel();
    peer_service.open(
        group.clone(),
        cluster_requests.clone(),
        ForwardedRequests::new(node_requests.clone()),
    );
    if let Some(ops) = &ops {
        ops.target.open(cluster_requests.clone());
    }
    controls.operator.open(cluster_requests, node_requests, protected);
    let held_lease = Arc::new(HeldLease::new(guard, clock::now()));
    let renewal = controls.renewal;
    let doors = Reload {
        rest: controls.rest,
        group: group.clone(),
        journal: controls.journal,
    };
    let first = Report::first(crate::node::info(&config, group.id(), &ledger.1));
    let (report, report_rx) = watch::channel(Arc::new(first));
    let gate = peer_service.gate();
    let reporter = Reporter {
        group: group.clone(),
        peer_service,
        report: report_rx,
        urgent: urgent_rx,
        gate: gate.clone(),
        settings: settings_rx.clone(),
        held_lease: held_lease.clone(),
        vip_lease: vip_lease.clone(),
        lateness: Arc::new(Lateness::new(real_time)),
        answer: Arc::new(answer),
    };
    let (shut, is_shut) = watch::channel(false);
    let address = config.vip.clone().map(|vip| {
        let role = vip.role;
        let held_lease = held_lease.clone();
        let changes = vip_lease.changes();
        let vip_lease = vip_lease.clone();
        let until = move || match role {
            vip::VipRole::Primary => held_lease.observe().until,
            vip::VipRole::Proxy => vip_lease.until(),
        };
        tokio::spawn(vip::keep(
            vip,
            (until, changes),
            facts.subscribe(),
            is_shut.clone(),
            hold,
        ))
    });
    let (other_holder, other_holder_rx) = watch::channel(());
    let (leaving, leaving_rx) = watch::channel(None);
    let clients = config.vip.as_ref().map(|vip| vip::Clients {
        address: vip.address,
        me: config.name.clone(),
        dir: config.raft.data_dir.clone(),
        group: group.clone(),
        state: state_rx.clone(),
        hold: hold_rx.clone(),
        received,
        other_holder,
    });
    let at_proxy = config.vip.as_ref().filter(|vip| vip.role == vip::VipRole::Proxy);
    let mut handover = at_proxy.map(|vip| vip::Handover {
        address: vip.address,
        lease: vip_lease.clone(),
        hold: hold_rx.clone(),
        facts: facts.subscribe(),
        group: group.clone(),
        urgent: urgent.clone(),
        leaving,
        other_holder: other_holder_rx,
    });
    let stuck = ops
        .as_ref()
        .zip(section)
        .map(|(ops, section)| stuck_sessions::reset_after_fence(section.listen.clone(), ops.guard.watch()));
    let (notify_tasks, pgbouncer) = notify::start(
        &renewal.watch(),
        ops.as_ref().map(|ops| &ops.postgres),
        &facts.subscribe(),
        &is_shut,
    );
    let (certificates, certificates_rx) = watch::channel(Arc::default());
    let certificates = CertificateWatch {
        changes: controls.certificates,
        renewal: renewal.clone(),
        postgres: ops.as_ref().map(|ops| ops.postgres.clone()),
        publish: certificates,
    };
    let failsafe = failsafe::run(facts.subscribe(), held_lease.clone(), renewal.clone());
    let (end_proxy, proxy_ends) = watch::channel(false);
    let (pid, proxy_pid) = watch::channel(None);
    let keeper = ProxySupervisor {
        dir: config.raft.data_dir.clone(),
        exe: exe.clone(),
        pid,
        config: renewal.watch(),
        facts: facts.subscribe(),
        postgres: ops.as_ref().map(|ops| ops.postgres.clone()),
        certificates: certificates_rx.clone(),
        gate,
        tally,
        lives,
        leaving: leaving_rx,
        stop: proxy_ends,
    };
    let keeper = tokio::spawn(keeper.run());
    let conflicts = log_conflicts(group.status(), config.clone());
    let me = config.name.clone();
    let charge = ops.as_ref().map(|ops| GuardSettings {
        guard: ops.guard.clone(),
        config: renewal.watch(),
        exe,
        group: group.clone(),
        report: reporter.report.clone(),
        settings: settings_rx.clone(),
    });
    let known = facts.subscribe();
    let this_run = boots::Run::begin(&config.raft.data_dir, &ledger.1);
    let parts = NodeParts {
        config,
        renewal: renewal.clone(),
        ops,
        ledger,
        run: crate::node::random_run(),
        reset: this_run.reset(),
        group: group.clone(),
        member_reports: member_reports.clone(),
        held_lease,
        state: state_rx.clone(),
        settings: settings_rx.clone(),
        answer: answer_rx,
        poke: poked,
        report,
        urgent,
        requests: asked,
        proxy,
        proxy_lives,
        proxy_pid,
        pgbouncer,
        hold: hold_rx,
        vip_lease,
        certificates: certificates_rx,
        facts,
    };
    let driver = Driver::new(parts);
    let mut tasks = vec![
        speaker.spawn(leader::watch_state(member_reports.clone(), state_rx.clone())),
        speaker.spawn(leader::watch_lead(member_reports.clone(), group.status())),
        speaker.spawn(leader::run(
            me,
            group.clone(),
            member_reports,
            state_rx.clone(),
            settings_rx,
            poke,
        )),
        speaker.spawn(leader::see_off(group.clone(), state_rx.clone())),
        tokio::spawn(systemd::feed(reporter.held_lease.clone())),
        speaker.spawn(reporter.run()),
        tokio::spawn(doors.follow(renewal.watch())),
        tokio::spawn(certificates.run()),
        tokio::spawn(failsafe),
        tokio::spawn(conflicts),
    ];
    tasks.extend(charge.map(|charge| tokio::spawn(charge.run())));
    tasks.extend(clients.map(|clients| tokio::spawn(clients.run())));
    tasks.extend(stuck.map(tokio::spawn));
    let (signaled, is_signaled) = oneshot::channel();
    let signals = tokio::spawn(await_signals(signaled, renewal)?);
    systemd::ready();
    let (stop, stopped) = oneshot::channel();
    let mut running = node.spawn(driver.run(stopped));
    let drained = async {
        let _ = is_signaled.await;
        if systemd::is_manager() {
            drain::before_stop(&own_requests, known.latest()).await;
        }
    };
    let follow_drains = async {
        if let Some(handover) = &mut handover {
            handover.follow_drains().await;
        }
        std::future::pending::<std::convert::Infallible>().await
    };
    let outcome = tokio::select! {
        outcome = &mut running => outcome,
        never = follow_drains => match never {},
        () = drained => {
            if let Some(handover) = &mut handover {
                handover.leave_if_replaceable().await;
            }
            let _ = stop.send(());
            running.await
        }
    };
    if let Some(mut handover) = handover {
        handover.leave().await;
    }
    let restarts = group.wants_restart() || matches!(outcome, Ok(Ok(LoopExit::Restart)));
    if !restarts {
        systemd::stopping();
        signals.abort();
    }
    let _ = shut.send(true);
    let closing = async {
        for task in address.into_iter().chain(notify_tasks) {
            let _ = task.await;
        }
    };
    let paused = state_rx.latest().pause.is_on();
    // This node's vote may be needed until its successor is promoted.
    let mut state = state_rx.clone();
    let is_settled = |state: &Arc<State>| state.is_confirmed() || state.primacy.holder().is_none();
    let _ = tokio::join!(
        tokio::time::timeout(SUCCESSOR_DEADLINE, state.when(is_settled)),
        tokio::time::timeout(CLOSE_DEADLINE, closing),
        dismiss(keeper, end_proxy, paused)
    );
    leave_lead(&group).await;
    for task in tasks {
        task.abort();
    }
    group.close().await;
    if restarts {
        // A request to stop takes precedence.
        return if signals.is_finished() {
            Ok(())
        } else {
            Err(DaemonError::Restart)
        };
    }
    outcome.map_err(DaemonError::Thread)??;
    Ok(())
}

/// Ends the proxy with the daemon. During a pause PostgreSQL keeps running, and so do the proxy and its clients.
async fn dismiss(keeper: JoinHandle<()>, end: watch::Sender<bool>, paused: bool) {
    if paused {
        keeper.abort();
    } else {
        end.send_replace(true);
        if tokio::time::timeout(PROXY_DEADLINE, keeper).await.is_err() {
            tracing::warn!("timed out waiting for the proxy to stop");
        }
    }
}

/// Transfers Raft leadership before this node leaves, so that the others need not wait for a missing heartbeat.
async fn leave_lead(group: &Group) {
    let status = group.status().latest();
    let successor = status
        .peers_level
        .iter()
        .find(|(id, level)| *level && *id != status.id);
    if let (Some(_), Some((successor, _))) = (status.lead, successor) {
        let _ = tokio::time::timeout(Duration::from_secs(1), group.hand_over(*successor)).await;
    }
}

fn await_signals(
    stop: oneshot::Sender<()>,
    renewal: Arc<Renewal>,
) -> Result<impl Future<Output = ()> + Send + 'static, DaemonError> {
    let mut term = signal(SignalKind::terminate()).map_err(DaemonError::Signals)?;
    let mut int = signal(SignalKind::interrupt()).map_err(DaemonError::Signals)?;
    let mut hup = signal(SignalKind::hangup()).map_err(DaemonError::Signals)?;
    Ok(async move {
        loop {
            tokio::select! {
                _ = term.recv() => break,
                _ = int.recv() => break,
                _ = hup.recv() => {
                    systemd::reloading();
                    renewal.renew();
                    systemd::ready();
                }
            }
        }
        let _ = stop.send(());
    })
}
