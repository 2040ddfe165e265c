//! Runs one node: collects an observation, has the core decide, and carries out its actions in order.
//!
//! A step never waits for PostgreSQL, so a hanging server cannot cost the lease. It waits for the ledger, on which the
//! actions after it rest; the lease is renewed meanwhile.

use super::archive::ArchiveTask;
use super::backup::BackupTask;
use super::callbacks::Callbacks;
use super::facts::{self, ExtraFacts};
use super::gap::Gap;
use super::held_lease::HeldLease;
use super::ledger::{self, Ledger, LedgerError};
use super::monitor::Monitor;
use super::operations::{self, Successors};
use super::postgres_ops::PostgresOps;
use super::remote::RemotePoller;
use super::requests;
use super::{disk, last_seen, probe, reachability, self_tests};
use crate::certificates::Certificates;
use crate::leader::MemberReports;
use crate::leader::node_requests::PendingRequest;
use crate::notify::PgbouncerStates;
use crate::renewal::Renewal;
use crate::vip::{Hold, VipLease};
use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::{
    self, ClientAccess, Code, Condition, Facts, Failure, Moment, Monitoring, NodeRequest, PostgresState,
    ProxyStatus, Report, Settings, State, VipStatus,
};
use matriarch_core::config::{Config, Effective, VipRole};
use matriarch_core::decide::remote::RemoteServer;
use matriarch_core::node::{
    Action, Core, Event, GroupObservation, HolderObservation, LastSeen, LeaderAnswer, Observation, Operation,
    OperationResult, Probed, ServerObservation, Slot, Unfit,
};
use matriarch_guard::{GuardState, Signal, WatchdogState};
use matriarch_postgres::Postgres;
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use nix::unistd::Pid;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::Level;

/// For how long after its announcement a crash counts as that of a drill, ms.
const DRILL_MS: u64 = 10_000;
/// Interval at which the lease is renewed while the ledger is being written.
const WRITING: Duration = Duration::from_millis(100);
/// Longest time for which the lease is renewed while the ledger is being written, ms.
const WRITE_MS: u64 = 10_000;
/// Capacity of the queue of results from tasks beside the loop; there are fewer kinds of them.
const RESULTS: usize = 16;
/// Time within which the reports show a restarted server.
const SHOWN: Duration = Duration::from_secs(2);

/// Why the node loop ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The ledger cannot be read or written.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// This node must not take part.
    #[error(transparent)]
    Unfit(#[from] Unfit),
}

/// What follows the regular end of the node loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoopExit {
    /// The daemon exits.
    Stop,
    /// The daemon is started again from the installed binary.
    Restart,
}

/// Inputs and outputs of the node loop.
pub struct NodeParts {
    /// The node file.
    pub config: Arc<Config>,
    /// Reads the node file again on request.
    pub renewal: Arc<Renewal>,
    /// Operations on the local PostgreSQL; `None` for a witness.
    pub ops: Option<PostgresOps>,
    /// Facts that must survive a restart of the daemon, and their file.
    pub ledger: (Ledger, ledger::LedgerRecord),
    /// Random number that identifies this run of the daemon.
    pub run: u64,
    /// The Raft group.
    pub group: Group,
    /// Reports that this node has received from the members directly.
    pub member_reports: Arc<MemberReports>,
    /// This node's lease as primary.
    pub held_lease: Arc<HeldLease>,
    /// The replicated state.
    pub state: watch::Receiver<Arc<State>>,
    /// The dynamic configuration of the replicated state.
    pub settings: watch::Receiver<Arc<Settings>>,
    /// The Raft leader's newest answer.
    pub answer: watch::Receiver<LeaderAnswer>,
    /// Incremented when the leader requests a report at once.
    pub poke: watch::Receiver<u64>,
    /// This node's newest report.
    pub report: watch::Sender<Arc<Report>>,
    /// Incremented when the report must be sent at once.
    pub urgent: watch::Sender<u64>,
    /// Requests of operators to this node.
    pub requests: mpsc::Receiver<PendingRequest>,
    /// Status of the built-in proxy, if there is one.
    pub proxy: watch::Receiver<Option<ProxyStatus>>,
    /// Whether the proxy runs and listens.
    pub proxy_lives: watch::Receiver<bool>,
    /// Set if the machine has restarted without stopping the daemon.
    pub reset: Option<matriarch_core::cluster::MachineReset>,
    /// The process ID of the proxy.
    pub proxy_pid: watch::Receiver<Option<i32>>,
    /// The instances of `notify.pgbouncer`.
    pub pgbouncer: watch::Receiver<PgbouncerStates>,
    /// Whether the virtual IP address is on this machine.
    pub hold: watch::Receiver<Hold>,
    /// This node's lease of the proxies' virtual IP address.
    pub vip_lease: Arc<VipLease>,
    /// Expiry of the certificates that this node reads.
    pub certificates: watch::Receiver<Arc<Certificates>>,
    /// This node's view of the cluster, for the REST API and the proxy.
    pub facts: watch::Sender<Option<Arc<Facts>>>,
}

/// A running operation; dropping it aborts it.
struct Job {
    progress: watch::Receiver<Option<String>>,
    task: OwnedTask<OperationResult>,
}

/// Waits for the operation's result; never returns without one.
async fn finished(job: &mut Option<Job>) -> OperationResult {
    let done = match job {
        Some(job) => (&mut job.task).await,
        None => std::future::pending().await,
    };
    *job = None;
    done.unwrap_or_else(|why| OperationResult::Failed(Failure::transient(why)))
}

/// Waits until an operation has ended.
async fn ended([main, proof, checkpoint, auxiliary]: &mut [Option<Job>; 4]) -> Event {
    tokio::select! {
        done = finished(main) => Event::Finished(Slot::Main, done),
        done = finished(proof) => Event::Finished(Slot::Proof, done),
        done = finished(checkpoint) => Event::Finished(Slot::Checkpoint, done),
        done = finished(auxiliary) => Event::Finished(Slot::Auxiliary, done),
    }
}

/// What the loop receives; each receiver notifies of changes.
struct Inputs {
    guard: watch::Receiver<GuardState>,
    probed: watch::Receiver<Probed>,
    renewal: watch::Receiver<Arc<Config>>,
    remote: watch::Receiver<Option<Arc<RemoteServer>>>,
    survey: watch::Receiver<Arc<matriarch_core::cluster::Survey>>,
    /// Results of tasks beside the loop.
    results: mpsc::Receiver<Event>,
}

/// The node loop.
pub struct Driver {
    parts: NodeParts,
    inputs: Inputs,
    results: mpsc::Sender<Event>,
    postmaster: watch::Sender<Option<i32>>,
    last_seen: watch::Sender<LastSeen>,
    /// PostgreSQL's binaries with the node file in force, for the tasks beside the loop.
    postgres: watch::Sender<Option<Postgres>>,
    jobs: [Option<Job>; 4],
    /// The last scan for [`Action::Kill`], which is repeated for as long as the guard hangs.
    sweep: Option<JoinHandle<()>>,
    callbacks: Callbacks,
    archive: ArchiveTask,
    monitor: Monitor,
    backups: BackupTask,
    /// Requests that are not answered yet.
    tickets: BTreeMap<u64, oneshot::Sender<cluster::RequestResult>>,
    /// PostgreSQL's settings on this node, and the dynamic configuration from which they follow.
    effective: (Arc<Settings>, Arc<Effective>),
    /// The epoch whose crash `matriarch drill` has announced, and until when that holds.
    drill: Option<(cluster::Epoch, cluster::Moment)>,
    gap: Gap,
    /// When this daemon started to listen to the others.
    begun: Moment,
    /// Runtime for everything that the loop starts: the loop has its own thread to itself.
    workers: Handle,
}

/// How a step continues after one of its actions.
enum Outcome {
    Next,
    /// The rest of the step is dropped, and this event is handled instead.
    Dropped(Event),
    Exit,
}

impl Driver {
    /// Takes over a running PostgreSQL: the guard knows the postmaster, its epoch and its deadline. Must be called on the
    /// runtime that runs the loop's tasks; the loop itself may run on another.
    pub fn new(parts: NodeParts) -> Self {
        let (_never, probed) = watch::channel(Probed::default());
        let (postmaster, _) = watch::channel(None);
        let (_never, quiet) = watch::channel(GuardState::default());
        let guard = parts.ops.as_ref().map_or(quiet, |ops| ops.guard.watch());
        let (sender, results) = mpsc::channel(RESULTS);
        let postgres = watch::Sender::new(parts.ops.as_ref().map(|ops| ops.postgres.clone()));
        let (chosen, remote) = watch::channel(None);
        let (surveyed, survey) = watch::channel(Arc::default());
        let poller = RemotePoller {
            postgres: postgres.subscribe(),
            config: parts.renewal.watch(),
            state: parts.state.clone(),
            settings: parts.settings.clone(),
            report: parts.report.subscribe(),
            chosen,
            survey: surveyed,
        };
        tokio::spawn(poller.run());
        let dir = &parts.config.raft.data_dir;
        let (last_seen, records) = watch::channel(last_seen::read(dir));
        tokio::spawn(last_seen::write(dir.clone(), records));
        Self {
            inputs: Inputs {
                guard,
                probed,
                renewal: parts.renewal.watch(),
                remote,
                survey,
                results,
            },
            postgres,
            results: sender,
            postmaster,
            last_seen,
            jobs: Default::default(),
            sweep: None,
            callbacks: Callbacks::default(),
            archive: ArchiveTask::start(&Handle::current(), &parts.config.raft.data_dir),
            monitor: Monitor::start(&Handle::current()),
            backups: BackupTask::start(&Handle::current()),
            tickets: BTreeMap::new(),
            effective: (Arc::default(), Arc::default()),
            drill: None,
            gap: Gap::default(),
            begun: clock::now(),
            workers: Handle::current(),
            parts,
        }
    }

    /// Runs until asked to stop (then PostgreSQL is stopped first) or until this node must not continue.
    pub async fn run(mut self, mut stop: oneshot::Receiver<()>) -> Result<LoopExit, NodeError> {
        self.begin_probes();
        let guard = self.inputs.guard.latest();
        let armed = guard.postmaster.and(guard.armed);
        if let Some((epoch, until)) = armed {
            self.parts.held_lease.resume(epoch, until, clock::now());
            tracing::info!("taking over the running PostgreSQL, which is the primary (epoch {epoch})");
        }
        let running = armed.map(|(epoch, _)| epoch);
        let observed = self.observe();
        let mut core = Core::new(self.parts.run, self.parts.ledger.1.clone(), running, &observed);
        core.recall(self.last_seen.subscribe().latest());
        let mut event = Event::Observe;
        let mut is_stopping = false;
        while !self.step(&mut core, event).await? {
            let rest_ms = core.rest_ms(self.parts.held_lease.observe(), clock::now());
            event = tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(rest_ms)) => Event::Observe,
                Ok(()) = self.inputs.guard.changed() => Event::Observe,
                Ok(()) = self.inputs.probed.changed() => Event::Observe,
                Ok(()) = self.inputs.remote.changed() => Event::Observe,
                Ok(()) = self.inputs.survey.changed() => Event::Observe,
                Ok(()) = self.parts.state.changed() => Event::Observe,
                Ok(()) = self.parts.answer.changed() => Event::Observe,
                Ok(()) = self.parts.pgbouncer.changed() => Event::Observe,
                Ok(()) = self.parts.poke.changed() => Event::ReportRequested,
                Ok(()) = self.inputs.renewal.changed() => self.renew(),
                Some(event) = self.inputs.results.recv() => event,
                Some(pending) = self.parts.requests.recv() => self.handle_request(pending),
                event = ended(&mut self.jobs) => event,
                _ = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    Event::Stop
                }
            };
        }
        self.callbacks.finish().await;
        Ok(if core.replaces_binary() {
            LoopExit::Restart
        } else {
            LoopExit::Stop
        })
    }

    /// Starts the probes of the local PostgreSQL, on this thread: clients wait for their answers. They end with the loop.
    fn begin_probes(&mut self) {
        let Some(ops) = &self.parts.ops else { return };
        let (publish, probed) = watch::channel(Probed::default());
        self.workers
            .spawn(probe::free_memory_late(probed.clone(), ops.guard.watch()));
        self.inputs.probed = probed;
        tokio::spawn(probe::run(
            ops.postgres.clone(),
            ops.session.clone(),
            self.postmaster.subscribe(),
            self.parts.poke.clone(),
            self.parts.settings.clone(),
            Arc::new(publish),
        ));
    }

    fn job(&mut self, slot: Slot) -> &mut Option<Job> {
        let [main, proof, checkpoint, auxiliary] = &mut self.jobs;
        match slot {
            Slot::Main => main,
            Slot::Proof => proof,
            Slot::Checkpoint => checkpoint,
            Slot::Auxiliary => auxiliary,
        }
    }

    /// Has the core take a step, and carries out its actions; returns whether the loop must end.
    async fn step(&mut self, core: &mut Core, event: Event) -> Result<bool, NodeError> {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let observed = self.observe();
            for action in core.step(event, &observed) {
                match self.execute(action, &observed).await? {
                    Outcome::Next => {}
                    Outcome::Dropped(event) => {
                        events.push_back(event);
                        break;
                    }
                    Outcome::Exit => return Ok(true),
                }
            }
            let report = self.parts.report.subscribe().latest();
            let jobs = core.jobs(&observed.state);
            self.backups.update(
                self.parts.ops.as_ref(),
                &observed,
                &report,
                self.monitor.generation(),
                jobs,
            );
        }
        Ok(false)
    }

    /// Uses a node file that was read again; a running operation keeps the old one.
    fn renew(&mut self) -> Event {
        let config = self.inputs.renewal.latest_and_update();
        self.monitor.rehearse(false, clock::now());
        if let Some(ops) = &mut self.parts.ops {
            *ops = ops.renewed(config.clone());
            self.postgres.send_replace(Some(ops.postgres.clone()));
            // Checks at once whether the login of the superuser works.
            let session = ops.session.clone();
            self.workers
                .spawn(async move { session.connections.renew_spares().await });
        }
        self.parts.config = config;
        self.effective = (Arc::default(), Arc::default());
        Event::Reread
    }

    fn handle_request(
        &mut self,
        PendingRequest {
            order: request,
            answer,
        }: PendingRequest,
    ) -> Event {
        let observed = self.observe();
        let ops = self.parts.ops.clone();
        let renewal = self.parts.renewal.clone();
        match request {
            NodeRequest::ValidateConfig { config, whole } => {
                // The client may have disconnected, here and below.
                let work = async move { answer.send(requests::validate(observed, ops, config, whole).await) };
                self.workers.spawn(work);
                Event::Observe
            }
            NodeRequest::CheckUpgrade { .. }
            | NodeRequest::CompareVersions
            | NodeRequest::ReadDifference { .. } => {
                let work = async move {
                    answer.send(operations::upgrade::answer(&observed.settings, ops, request).await)
                };
                self.workers.spawn(work);
                Event::Observe
            }
            NodeRequest::ListBackups | NodeRequest::ListBackupsIn(_) | NodeRequest::FindLosses { .. } => {
                let list = self.backups.answer(request);
                self.workers.spawn(async move { answer.send(list.await) });
                Event::Observe
            }
            NodeRequest::CheckSessionMoves => {
                self.workers
                    .spawn(async move { answer.send(requests::check_switchover(observed, ops).await) });
                Event::Observe
            }
            NodeRequest::AnnounceCrash => {
                self.drill = Some((observed.state.epoch, observed.now.plus(DRILL_MS)));
                let _ = answer.send(cluster::RequestResult::text(
                    cluster::ResultCode::Done,
                    "crash announced",
                ));
                Event::Observe
            }
            NodeRequest::Rehearse { scrub } => {
                self.monitor.rehearse(scrub, observed.now);
                let _ = answer.send(cluster::RequestResult::text(
                    cluster::ResultCode::Accepted,
                    "rehearsal scheduled",
                ));
                Event::Observe
            }
            NodeRequest::Reload => {
                // The next start would fail too if the file is refused.
                self.monitor.rehearse(false, observed.now);
                let work = async move { answer.send(requests::reload(observed, ops, renewal).await) };
                self.workers.spawn(work);
                Event::Observe
            }
            request => {
                let last = self.tickets.last_key_value();
                let ticket = last.map_or(0, |(ticket, _)| ticket + 1);
                self.tickets.insert(ticket, answer);
                Event::Request(request, ticket)
            }
        }
    }

    /// Collects the current observation.
    fn observe(&mut self) -> Observation {
        let parts = &mut self.parts;
        let now = clock::now();
        let guard = self.inputs.guard.latest_and_update();
        // The settings are published before the state that they belong to.
        let state = parts.state.latest_and_update();
        let settings = parts.settings.latest();
        if !Arc::ptr_eq(&settings, &self.effective.0)
            && let Some(ops) = &mut parts.ops
        {
            ops.set_shared_settings(&settings.postgresql.shared);
            self.effective = (settings.clone(), Arc::new(ops.effective(&settings)));
        }
        self.postmaster
            .send_if_modified(|pid| std::mem::replace(pid, guard.postmaster) != guard.postmaster);
        let holder = state.primacy.holder();
        let holder = holder.map(|holder| HolderObservation {
            silence_ms: parts.member_reports.silence_ms(holder, now),
            has_ended: parts.member_reports.has_ended(holder),
        });
        let status = parts.group.status();
        let status = status.latest();
        let ops = parts.ops.as_ref();
        let archive = self.archive.status();
        let conflict = status
            .conflict
            .as_ref()
            .map(|it| super::group_conflict::describe(it, &parts.config));
        let mut conditions = conditions(parts, &guard);
        conditions.extend(
            archive
                .warnings
                .iter()
                .map(|text| Condition::new(Code::ArchiveIncomplete, text)),
        );
        conditions.extend(conflict.map(|text| Condition::new(Code::RaftGroupConflict, text)));
        let problem = ops.and_then(|ops| ops.session.connections.database_problem());
        conditions.extend(problem.map(|text| Condition::new(Code::DatabaseUnusable, text)));
        let mut repositories = self.backups.statuses(&parts.config).into_iter();
        let monitoring = Monitoring {
            conditions,
            round_trips_ms: parts.group.round_trips_ms(),
            round_trip_limit_ms: Some(parts.group.round_trip_limit_ms()),
            write_pause: self.gap.measured,
            drill: self
                .drill
                .filter(|(_, until)| clock::now() < *until)
                .map(|(epoch, _)| epoch),
            reset: parts.reset,
            measurements: None,
            access: ops.map(|_| ClientAccess {
                read_only_port: parts.config.read_only_port(),
                pooled_port: parts
                    .config
                    .notify
                    .generated_pgbouncer()
                    .map(|pgbouncer| pgbouncer.port),
                tls: parts.certificates.latest().client_tls(),
            }),
            proxy_reaches_primary: parts.proxy.latest().and_then(|proxy| proxy.reaches_primary),
            pgbouncer: parts.pgbouncer.latest().summary(),
            repository: repositories.next(),
            other_repository: repositories.next(),
            vip: parts
                .config
                .vip
                .as_ref()
                .map(|vip| (vip.address, parts.hold.latest() == Hold::Here)),
        };
        let running = self.jobs[0].as_ref();
        let mut observed = Observation {
            now,
            wall_ms: clock::wall_ms(),
            config: parts.config.clone(),
            settings,
            effective: self.effective.1.clone(),
            answer: parts.answer.latest_and_update(),
            group: GroupObservation {
                id: status.id,
                expelled: status.expelled,
                fatal: status.fatal,
            },
            holder: holder.unwrap_or_default(),
            heartbeat: ops.map_or(0, |ops| ops.guard.heartbeat()),
            guard,
            probed: self.inputs.probed.latest_and_update(),
            server: ops
                .map(|ops| ServerObservation {
                    backups: self.backups.progress(&state, &parts.config),
                    ..observe_server(ops, archive.report)
                })
                .unwrap_or_default(),
            lease: parts.held_lease.observe(),
            remote: self.inputs.remote.latest_and_update(),
            survey: self.inputs.survey.latest_and_update(),
            progress: running.and_then(|job| job.progress.latest()),
            vip: vip_status(parts, now),
            monitoring,
            state,
        };
        observed.monitoring.measurements = self.monitor.update(ops, parts.proxy_pid.latest(), &observed);
        observed
    }

    async fn execute(&mut self, action: Action, observed: &Observation) -> Result<Outcome, NodeError> {
        let lease = &self.parts.held_lease;
        match action {
            Action::Record(facts) => self.record(facts).await?,
            Action::RecordSeen(record) => drop(self.last_seen.send_replace(record)),
            Action::Arm(epoch) if !lease.enforce(epoch) => {
                return Ok(Outcome::Dropped(Event::ArmFailed(epoch)));
            }
            Action::Arm(_) => {}
            Action::Disarm => lease.stand_down(),
            Action::SuspendDeadline(epoch) => lease.loosen(epoch, observed.now),
            Action::ResumeDeadline(epoch) => lease.tighten(epoch, observed.now),
            Action::Begin(operation) => self.begin(operation),
            Action::Abort(slot) => *self.job(slot) = None,
            // Other data may need other binaries.
            Action::FindBinaries => drop(self.renew()),
            Action::Publish {
                report,
                urgent,
                renews,
            } => self.publish(Arc::new(*report), urgent, renews, observed),
            Action::Probe => self.postmaster.send_modify(|_| ()),
            Action::Log(Level::ERROR, line) => tracing::error!("{line}"),
            Action::Log(Level::WARN, line) => tracing::warn!("{line}"),
            Action::Log(_, line) => tracing::info!("{line}"),
            Action::Answer { ticket, done, runs } => self.answer(ticket, done, runs),
            Action::Release => self.release().await,
            Action::StopTarget => operations::upgrade::stop(self.parts.ops.as_ref()).await,
            Action::Exit(outcome) => return outcome.map(|()| Outcome::Exit).map_err(NodeError::from),
            Action::Kill { pid, hard } => {
                let signal = if hard { Signal::SIGKILL } else { Signal::SIGQUIT };
                // The process may have ended, or the guard may have recovered: neither is an error.
                let _ = pid.map(|pid| nix::sys::signal::kill(Pid::from_raw(pid), signal));
                // A postmaster that is dead or stopped passes no signal on, and a busy backend could still commit.
                if let Some(ops) = &self.parts.ops
                    && self.sweep.as_ref().is_none_or(JoinHandle::is_finished)
                {
                    let dir = ops.postgres.data_dir().to_owned();
                    self.sweep = Some(tokio::task::spawn_blocking(move || {
                        if let Err(why) = matriarch_guard::signal_all(dir, signal) {
                            tracing::error!(
                                "could not stop the processes of PostgreSQL, which may still accept \
                                 writes: {why}"
                            );
                        }
                    }));
                }
            }
            other => self.execute_in_background(other),
        }
        Ok(Outcome::Next)
    }

    /// Executes an action that the loop does not wait for.
    fn execute_in_background(&mut self, action: Action) {
        // The loop may have ended before the result is there.
        let results = self.results.clone();
        if let Action::CheckReachability(primary) = action {
            let group = self.parts.group.clone();
            self.workers.spawn(async move {
                let found = reachability::reach(&primary, &group).await;
                let _ = results.send(Event::Reached(primary, found)).await;
            });
            return;
        }
        if let Action::Check(check) = action {
            let config = self.parts.config.clone();
            let session = self.parts.ops.as_ref().map(|ops| ops.session.clone());
            self.workers
                .spawn(self_tests::run(check, config, session, results));
            return;
        }
        let Some(ops) = self.parts.ops.clone() else { return };
        match action {
            Action::Callback(action, role) => self.callbacks.run(&self.workers, &ops, action, role),
            Action::CheckDisk(need) => {
                let data_dir = ops.postgres.setup().data_dir.clone();
                self.workers.spawn_blocking(move || {
                    let _ = results.blocking_send(Event::DiskChecked(disk::check(&data_dir, need)));
                    ops.discarded_wal().expire();
                });
            }
            Action::SaveConfiguration(text) => {
                self.workers.spawn_blocking(move || {
                    ops.filter.record_running();
                    if let Err(why) = ops.postgres.data().save_configuration(&text) {
                        tracing::warn!(
                            "could not save the dynamic configuration in the data directory: {why}"
                        );
                    }
                    let _ = results.blocking_send(Event::ConfigurationSaved);
                });
            }
            Action::MarkLineage(lineage) => {
                self.workers.spawn_blocking(move || {
                    if let Err(why) = ops.postgres.data().mark_lineage(lineage) {
                        tracing::warn!("could not record the timeline in the data directory: {why}");
                    }
                });
            }
            Action::CheckBinary => {
                let config = self.parts.config.clone();
                self.workers.spawn(async move {
                    let _ = results
                        .send(Event::BinaryChecked(requests::check_binary(&config).await))
                        .await;
                });
            }
            Action::LogPortOwner => {
                // A server that cannot listen exits at once, and its log does not name the program.
                self.workers.spawn_blocking(move || {
                    if let Some(why) = ops.postgres.postmaster().address_conflict() {
                        tracing::error!("{why}");
                    }
                });
            }
            _ => {}
        }
    }

    /// Writes the ledger. The lease is renewed meanwhile, as long as the guard is alive and the disk does not hang forever.
    async fn record(&mut self, facts: ledger::LedgerRecord) -> Result<(), LedgerError> {
        let ledger = self.parts.ledger.0.clone();
        let mut writing = tokio::task::spawn_blocking(move || ledger.write(&facts));
        let begun = clock::now();
        let heartbeat = || self.parts.ops.as_ref().map_or(0, |ops| ops.guard.heartbeat());
        let mut ticks = heartbeat();
        loop {
            tokio::select! {
                written = &mut writing => return written.unwrap_or_else(|why| Err(LedgerError::Lost(why.to_string()))),
                () = tokio::time::sleep(WRITING) => {}
            }
            let now = clock::now();
            let heartbeat = heartbeat();
            if now.since(begun) < WRITE_MS && std::mem::replace(&mut ticks, heartbeat) != heartbeat {
                self.parts.held_lease.passed(now);
            }
        }
    }

    fn begin(&mut self, operation: Operation) {
        let Some(ops) = self.parts.ops.clone() else { return };
        let successors = Successors {
            me: self.parts.config.name.clone(),
            answer: self.parts.answer.clone(),
        };
        let (sender, progress) = watch::channel(None);
        let slot = operation.slot();
        let task = self
            .workers
            .spawn(operations::run(operation, ops, successors, sender));
        *self.job(slot) = Some(Job {
            progress,
            task: task.into(),
        });
    }

    fn publish(&mut self, report: Arc<Report>, urgent: bool, renews: bool, observed: &Observation) {
        let parts = &self.parts;
        if renews {
            parts.held_lease.passed(observed.now);
        }
        parts.report.send_replace(report.clone());
        self.archive.update(parts.ops.as_ref(), observed, &report);
        if urgent {
            parts.urgent.send_modify(|count| *count = count.wrapping_add(1));
        }
        let status = parts.group.status();
        let extra = ExtraFacts {
            raft: &status.latest(),
            member_reports: &parts.member_reports,
            begun: self.begun,
            proxy: parts.proxy.latest(),
            certificates: &parts.certificates.latest(),
        };
        let facts = facts::facts(observed, report, &extra, &mut self.gap);
        parts.facts.send_replace(Some(Arc::new(facts)));
    }

    /// Answers a request; with `runs` only when every node can know that the server runs.
    fn answer(&mut self, ticket: u64, done: cluster::RequestResult, runs: bool) {
        let Some(answer) = self.tickets.remove(&ticket) else {
            return;
        };
        let mut report = self.parts.report.subscribe();
        let report_interval = Duration::from_millis(self.parts.settings.latest().report_interval_ms);
        self.workers.spawn(async move {
            if runs {
                let runs = |report: &Arc<Report>| {
                    let postgres = report.postgres.as_ref();
                    postgres.is_some_and(|postgres| postgres.state == PostgresState::Running)
                };
                let _ = tokio::time::timeout(SHOWN, report.when(runs)).await;
                tokio::time::sleep(report_interval).await;
            }
            // The client may have disconnected.
            let _ = answer.send(done);
        });
    }

    /// Ends the guard's supervision when the daemon stops during a pause. PostgreSQL keeps running, and anyone may stop and
    /// start it until a daemon returns.
    async fn release(&self) {
        if let Some(ops) = &self.parts.ops
            && let Err(why) = ops.guard.release().await
        {
            tracing::warn!("could not release PostgreSQL from supervision by the guard: {why}");
        }
    }
}

/// The problems of the certificates, the settings and the helper processes.
fn conditions(parts: &NodeParts, guard: &GuardState) -> Vec<Condition> {
    let certificates = parts.certificates.latest();
    let mut found: Vec<_> = certificates
        .warnings
        .iter()
        .map(|text| Condition::new(Code::CertificateExpiring, text))
        .collect();
    // This names the file before a trial start has failed twice.
    let unusable = certificates.unusable.iter();
    found.extend(unusable.map(|text| Condition::new(Code::CannotStart, text)));
    found.extend(
        parts
            .proxy
            .latest()
            .into_iter()
            .flat_map(|proxy| proxy.conditions),
    );
    let is_explained = found.iter().any(|it| it.code == Code::ProxyDown);
    if parts.config.proxy.is_some() && !parts.proxy_lives.latest() && !is_explained {
        found.push(
            Condition::new(Code::ProxyDown, "its proxy is not running or not responding")
                .critical_if(parts.hold.latest() == Hold::Here),
        );
    }
    found.extend(
        parts
            .pgbouncer
            .latest()
            .conditions(parts.hold.latest() == Hold::Here),
    );
    let Some(ops) = &parts.ops else { return found };
    found.extend(
        ops.filter
            .rejections
            .latest()
            .iter()
            .map(|text| Condition::new(Code::SettingRejected, text)),
    );
    if !guard.connected {
        found.push(Condition::new(
            Code::GuardDown,
            "its guard process is not running",
        ));
    }
    if let WatchdogState::Unusable(why) = &guard.watchdog {
        found.push(Condition::new(
            Code::WatchdogFailed,
            format!("the watchdog cannot be used: {why}"),
        ));
    }
    found
}

fn observe_server(ops: &PostgresOps, archive: Option<cluster::ArchiveReport>) -> ServerObservation {
    ServerObservation {
        archive,
        why_not_started: ops.why_not_started(),
        refuses_login: ops.session.connections.refused(),
        conninfo: ops.conninfo(),
        addresses: matriarch_resolver::all(),
        barred: ops.watchdog_error(false),
        unwatched: ops.watchdog_lost(),
        target_activity: ops.target.activity(),
        target_differences: ops.target.differences(),
        backups: Vec::new(),
    }
}

/// Status of the virtual IP address, if it belongs to the proxies.
fn vip_status(parts: &NodeParts, now: Moment) -> VipStatus {
    let vip = parts.config.vip.as_ref();
    if vip.is_none_or(|vip| vip.role != VipRole::Proxy) {
        return VipStatus::No;
    }
    let proxy_runs = parts.proxy_lives.latest();
    let hold = parts.hold.latest();
    let yields = matriarch_core::decide::vip::yields(
        parts.proxy.latest().and_then(|proxy| proxy.reaches_primary),
        parts.pgbouncer.latest().summary(),
        &parts.config.name,
        &parts.answer.latest().digest,
    );
    let own = parts.report.subscribe().latest();
    let members = parts.answer.latest().digest;
    let is_impaired = matriarch_core::decide::vip::is_impaired(&own, &members, &parts.settings.latest());
    parts
        .vip_lease
        .update(proxy_runs && !yields && !is_impaired, hold, now)
}
