//! One node's daemon, modelled on `src/node/driver.rs`: collects observations, steps the core, and carries out its actions.

use super::events::Event;
use super::mutation::Mutation;
use super::node::{Daemon, GuardSlot, Job, Node, place_of};
use super::postgres::Proc;
use super::world::World;
use super::{guard, machine, membership, operator, oracle, reports};
use matriarch_core::cluster::{
    Epoch, EpochClaim, Measurements, Monitoring, Pause, PostgresState, Reachability, Report, Role, VipStatus,
    WalSender,
};
use matriarch_core::guard::GuardState;
use matriarch_core::node::{
    self as core, Action, GroupObservation, HolderObservation, Observation, Operation, Primary, Probed,
    ServerObservation, Slot, Stop,
};
use matriarch_core::postgres::{InForce, Probe, ServerStatus};
use std::collections::VecDeque;
use std::sync::Arc;

/// The database cluster with which every run begins.
pub const SYSTEM: u64 = 77;

/// One iteration of the node loop.
pub fn pass(world: &mut World, n: usize, tick: bool) {
    let Some(daemon) = world.daemon(n) else { return };
    let run = daemon.run;
    if !tick {
        daemon.pass_due = false;
    }
    if world.nodes[n].guard.is_none() && !world.nodes[n].witness {
        world.soon(20, 150, Event::GuardBorn(n));
    }
    let state = world.nodes[n].state.clone();
    membership::rejoin_cluster(world, n, &state);
    if tick {
        super::disks::reinitialize_diverged(world, n);
        super::archive::round(world, n, run);
    }
    step(world, n, core::Event::Observe);
    let now = world.moment(n);
    if tick && let Some(daemon) = world.daemon(n) {
        let rest_ms = daemon.core.rest_ms(daemon.lease.observation(), now);
        world.after(rest_ms * 1_000, Event::Pass(n, run, true));
    }
}

/// Steps the core, and carries out its actions.
pub fn step(world: &mut World, n: usize, event: core::Event) {
    let mut events = VecDeque::from([event]);
    while let Some(event) = events.pop_front() {
        super::restore::work(world, n);
        let observation = observe(world, n);
        let Some(daemon) = world.daemon(n) else { return };
        let actions = daemon.core.step(event, &observation);
        trace_duty(world, n);
        for action in actions {
            if let Action::Arm(epoch) = action
                && !arm(world, n, epoch)
            {
                events.push_back(core::Event::ArmFailed(epoch));
                break;
            }
            events.extend(execute(world, n, action));
        }
    }
}

fn trace_duty(world: &mut World, n: usize) {
    if !world.trace {
        return;
    }
    let Some(daemon) = world.daemon(n) else { return };
    let duty = format!("{:?}", daemon.core.duty());
    if daemon.last_duty != duty {
        daemon.last_duty.clone_from(&duty);
        world.log(|| format!("{n}: duty {duty}"));
    }
}

fn observe(world: &World, n: usize) -> Observation {
    let node = &world.nodes[n];
    let now = world.moment(n);
    let mut state = node.state.clone();
    if world.mutation == Mutation::HandsOn {
        Arc::make_mut(&mut state).pause = Pause::Off;
    }
    let daemon = node.daemon.as_deref();
    let holder = state.primacy.holder().zip(daemon);
    let holder = holder.map(|(holder, daemon)| HolderObservation {
        silence_ms: daemon.member_reports.silence_ms(holder, now),
        has_ended: daemon.member_reports.has_ended(holder),
    });
    let gone = state.is_removed(&node.name) && state.member(&node.name).is_none();
    let expelled = gone && world.mutation != Mutation::LeaverStays;
    Observation {
        now,
        wall_ms: world.now / 1_000,
        remote: None,
        survey: super::site::survey(&state),
        config: node.config.clone(),
        settings: node.settings.clone(),
        effective: node.effective.clone(),
        answer: daemon.map(|daemon| daemon.answer.clone()).unwrap_or_default(),
        group: GroupObservation {
            id: node.raft_id(),
            expelled: expelled.then(|| "it was taken out".to_owned()),
            fatal: None,
        },
        holder: holder.unwrap_or_default(),
        guard: guard_state(node),
        // It ticks at least every 100 ms.
        heartbeat: node.guard.map_or(0, |_| world.now / 100_000),
        probed: daemon.map(|daemon| daemon.probed.clone()).unwrap_or_default(),
        server: ServerObservation {
            conninfo: daemon.map(|daemon| daemon.conninfo.clone()).unwrap_or_default(),
            archive: world.archive.report(n),
            backups: Vec::from_iter(node.jobs.iter().map(|(id, job)| (*id, job.progress.clone()))),
            ..ServerObservation::default()
        },
        lease: daemon
            .map(|daemon| daemon.lease.observation())
            .unwrap_or_default(),
        progress: None,
        vip: VipStatus::No,
        monitoring: Monitoring {
            round_trips_ms: super::domains::round_trips_ms(world, n),
            measurements: Some(Arc::new(Measurements {
                outdated: Vec::from_iter(node.is_outdated.then(|| "guard".to_owned())),
                ..Measurements::default()
            })),
            repository: Some(Arc::default()),
            ..Monitoring::default()
        },
        state,
    }
}

fn arm(world: &mut World, n: usize, epoch: Epoch) -> bool {
    let Node { daemon, guard, .. } = &mut world.nodes[n];
    let armed = daemon
        .as_mut()
        .is_some_and(|daemon| daemon.lease.enforce(epoch, &mut GuardSlot(guard)));
    guard::wake(world, n);
    armed
}

/// Carries out an action; returns its immediate result.
fn execute(world: &mut World, n: usize, action: Action) -> Option<core::Event> {
    let now = world.moment(n);
    let Node {
        daemon: Some(daemon),
        guard,
        ledger,
        ..
    } = &mut world.nodes[n]
    else {
        return None;
    };
    match action {
        Action::Record(facts) => {
            *ledger = facts;
            if world.mutation == Mutation::EpochReused {
                // Without a system identifier the daemon does not give up an epoch that was agreed before its start.
                ledger.used = Epoch(1);
                ledger.system_id = None;
            }
        }
        Action::Disarm => daemon.lease.stand_down(&mut GuardSlot(guard)),
        Action::SuspendDeadline(epoch) => {
            daemon.lease.loosen(epoch, now, &mut GuardSlot(guard));
            guard::wake(world, n);
        }
        Action::ResumeDeadline(epoch) => daemon.lease.tighten(epoch, now, &mut GuardSlot(guard)),
        Action::Begin(operation) => {
            if let Operation::Target(work) = &operation
                && let Some(outcome) = super::upgrade::at_once(world, n, &work.duty)
            {
                return Some(core::Event::Finished(
                    Slot::Auxiliary,
                    core::OperationResult::Target(outcome),
                ));
            }
            begin_operation(world, n, operation);
        }
        Action::Abort(slot) => daemon.jobs.retain(|job| job.operation.slot() != slot),
        Action::Publish {
            report,
            urgent,
            renews,
        } => publish(world, n, *report, urgent, renews),
        Action::MarkLineage(lineage) => {
            world.nodes[n].pg.lineage = (world.mutation != Mutation::LineageUnrecorded).then_some(lineage);
        }
        Action::Probe => probe_now(world, n),
        Action::Log(_, line) => world.log(|| format!("{n}: {line}")),
        Action::CheckDisk(_) => return Some(core::Event::DiskChecked(core::DiskCheck::default())),
        Action::Check(check) => return super::impairments::attempt(world, n, check),
        Action::CheckBinary => return Some(core::Event::BinaryChecked(Ok(()))),
        Action::SaveConfiguration(_) => return Some(core::Event::ConfigurationSaved),
        Action::CheckReachability(primary) => reach(world, n, primary),
        Action::Kill { .. } => {
            let pm = world.nodes[n].pg.pm;
            world.soon(0, 2, Event::Kill(n, pm));
        }
        Action::Exit(outcome) => {
            world.log(|| format!("{n}: its daemon ends: {outcome:?}"));
            world.nodes[n].is_outdated = false;
            machine::crash_daemon(world, n);
            world.soon(900, 1_100, Event::BootDaemon(n));
        }
        Action::Arm(_)
        | Action::RecordSeen(_)
        | Action::Callback(..)
        | Action::Answer { .. }
        | Action::LogPortOwner
        | Action::FindBinaries
        | Action::StopTarget
        | Action::Release => {}
    }
    None
}

fn begin_operation(world: &mut World, n: usize, operation: Operation) {
    let (low, high) = match &operation {
        Operation::Inspect { .. } | Operation::ContinuePrimary { .. } | Operation::SyncStandbySlots(_) => {
            (1, 5)
        }
        Operation::ReadEnd { .. } => (8, 60),
        Operation::Promise { .. } => (3, 15),
        Operation::MaintainPrimary { .. } => (50, 400),
        Operation::Fence(_) => (0, 2),
        Operation::Clone { .. } => (200, 2_000),
        Operation::Rewind { .. } => (100, 900),
        Operation::Target(work) if work.duty.replaces_data() => (20, 300),
        Operation::StartStandby(..) | Operation::Configure { .. } | Operation::Prove { .. } => (4, 30),
        Operation::Stop(_) | Operation::Prepare { .. } => (5, 60),
        _ => (1, 8),
    };
    check_begun_in_pause(world, n, &operation);
    if matches!(operation, Operation::Clone { .. }) {
        world.nodes[n].pg.present = false;
    }
    world.log(|| format!("{n}: begins {}", operation.kind()));
    let id = world.fresh();
    let slot = operation.slot();
    let Some(daemon) = world.daemon(n) else { return };
    let run = daemon.run;
    daemon.jobs.retain(|job| job.operation.slot() != slot);
    daemon.jobs.push(Job {
        id,
        operation,
        record: None,
        failed: None,
    });
    world.soon(low, high, Event::Job(n, run, id, 0));
}

fn check_begun_in_pause(world: &mut World, n: usize, operation: &Operation) {
    match operation {
        Operation::Stop(Stop::Switchover { .. } | Stop::Demoted) => excuse(world, n),
        Operation::StartStandby(..) => operator::check_not_paused(world, n, "starts PostgreSQL"),
        Operation::Stop(Stop::Standby { why: None }) => {
            operator::check_not_paused(world, n, "stops a standby")
        }
        Operation::Rewind { .. } => operator::check_not_paused(world, n, "rewinds"),
        Operation::Clone { .. } if world.nodes[n].pg.present => {
            operator::check_not_paused(world, n, "copies over data")
        }
        _ => {}
    }
}

/// An operator has requested this node's next operation.
pub fn excuse(world: &mut World, n: usize) {
    world.nodes[n].excused = Some(world.nodes[n].pg.pm);
}

fn publish(world: &mut World, n: usize, mut report: Report, urgent: bool, renews: bool) {
    super::disks::mutate_report(world.mutation, &mut report);
    let now = world.moment(n);
    let skipped = world.mutation == Mutation::BarrierSkipped;
    let node = &mut world.nodes[n];
    let Some(daemon) = &mut node.daemon else { return };
    if renews {
        daemon.loop_at = now;
    }
    let serves = report.serves || (skipped && is_primary(&report));
    let gate = match report.epoch_claim {
        EpochClaim::Holding { epoch } if serves && node.pg.proc == Proc::Primary => Some(epoch),
        _ => None,
    };
    let streams = report.postgres.as_ref().is_some_and(|p| p.streamed_in.is_some());
    let is_over = |of: &mut u64| streams && *of != node.pg.pm;
    node.excused.take_if(is_over);
    let has_changed = node.gate != gate;
    node.gate = gate;
    daemon.report = report;
    if has_changed && let Some(epoch) = gate {
        oracle::gate_opens(world, n, epoch);
    }
    if urgent {
        reports::send_at_once(world, n);
    }
}

/// Connects to the node of a silent primary.
fn reach(world: &mut World, n: usize, primary: Primary) {
    let other = place_of(&primary.postgres.host);
    let node = &world.nodes[other];
    let is_silent = !world.net.connects(n, other) || world.net.mute[other] || !node.up;
    let (found, us) = if is_silent || node.delays.machine_until > world.now {
        (Reachability::Silent, 150_000)
    } else if node.pg.is_up() {
        (Reachability::Answers, world.net.latency(&mut world.rng))
    } else if node.daemon.is_some() {
        (Reachability::Silent, world.net.latency(&mut world.rng))
    } else {
        (Reachability::Refuses, world.net.latency(&mut world.rng))
    };
    if let Some(run) = world.daemon(n).map(|daemon| daemon.run) {
        world.after(
            us + 2 * world.net.distance_us(n, other),
            Event::Reached(n, run, primary, found),
        );
    }
}

pub fn probe_now(world: &mut World, n: usize) {
    if let Some(run) = world.daemon(n).map(|daemon| daemon.run) {
        world.soon(1, 6, Event::Probe(n, run, false));
    }
}

pub fn probe(world: &mut World, n: usize, tick: bool) {
    let now = world.moment(n);
    let found = answer_to_probe(world, n);
    let node = &world.nodes[n];
    let pm = Some(node.pg.pm as i32);
    let is_up = node.pg.is_up();
    let newest = found.as_ref().and_then(|probe| probe.timeline);
    let fork = newest.and_then(|timeline| node.pg.fork(timeline));
    let Some(daemon) = world.daemon(n) else { return };
    let run = daemon.run;
    let before = std::mem::take(&mut daemon.probed);
    let answers = found.is_some();
    daemon.probed = match found {
        Some(probe) => Probed {
            postmaster: pm,
            probe: Some(Arc::new(probe)),
            fork,
            status: Some(ServerStatus::Ready),
            at: now,
            asked_at: now,
            ..Probed::default()
        },
        None if is_up => Probed {
            asked_at: now,
            ..before.unanswered(pm, Some(ServerStatus::Starting), now)
        },
        None => Probed::default(),
    };
    world.wake(n);
    if tick {
        let us = if answers { 200_000 } else { 40_000 };
        world.after(us, Event::Probe(n, run, true));
    }
}

/// The server's response to a probe; none while it starts.
fn answer_to_probe(world: &World, n: usize) -> Option<Probe> {
    let pg = &world.nodes[n].pg;
    let standby = match pg.proc {
        Proc::Standby => true,
        Proc::Primary => false,
        _ => return None,
    };
    let stream = pg.receiver.and_then(|id| world.streams.get(&id));
    let streaming = standby && stream.is_some_and(|stream| stream.receiver_open);
    let end = pg.lsn(pg.log.len());
    let upstream = match stream {
        Some(stream) if streaming => Some(&world.nodes[stream.from].pg),
        _ => None,
    };
    let followed = upstream.map(|up| up.timeline()).filter(|timeline| {
        let left = pg.histories.get(&timeline.0);
        left.is_none_or(|(_, switch)| end.0 >= *switch)
    });
    let hides = matches!(
        world.mutation,
        Mutation::AloneUnsaid | Mutation::NamesBeforeRecord
    );
    let names = if hides { &pg.written_names } else { &pg.names.text };
    Some(Probe {
        in_recovery: standby,
        timeline: Some(followed.unwrap_or(pg.timeline())),
        location: (!standby).then(|| pg.lsn(pg.flushed)),
        received: (standby && pg.received_since_start)
            .then_some(matriarch_core::cluster::Lsn(end.0 + pg.torn)),
        replayed: standby.then(|| pg.lsn(pg.replayed)),
        awaits_wal: standby && pg.replayed == pg.log.len(),
        replay_conflict: standby && world.nodes[n].delays.reader,
        wal_receiver: (streaming || super::site::streams_to(world, n)).then(|| "streaming".to_owned()),
        start_time: pg.pm.to_string(),
        server_version: pg.system.1 * 10_000,
        system_id: Some(pg.system.0),
        walsenders: if standby { Vec::new() } else { walsenders(world, n) },
        in_force: InForce {
            names: names.clone(),
            commits: "on".to_owned(),
            conninfo: conninfo(if standby { pg.upstream } else { None }),
            restarts: false,
            cluster: None,
            holds_logins: false,
            fsync: true,
            full_pages: true,
        },
        ..Probe::default()
    })
}

/// `pg_stat_replication`.
fn walsenders(world: &World, n: usize) -> Vec<WalSender> {
    let open = world
        .streams
        .values()
        .filter(|stream| stream.from == n && stream.sender_open);
    open.map(|stream| {
        let name = &world.nodes[stream.to].name;
        WalSender {
            usename: String::new(),
            application_name: if stream.plain {
                name.0.clone()
            } else {
                format!("{name} (new)")
            },
            client_addr: None,
            state: "streaming".to_owned(),
            sync_state: String::new(),
            sync_priority: 0,
            flushed: Some(world.nodes[n].pg.lsn(stream.flushed)),
            replayed: Some(
                world.nodes[n]
                    .pg
                    .lsn(stream.flushed.min(world.nodes[stream.to].pg.replayed)),
            ),
        }
    })
    .collect()
}

/// `primary_conninfo`: the upstream of a standby, and whether it streams under its plain name.
pub fn conninfo(upstream: Option<(usize, bool)>) -> String {
    upstream.map_or_else(String::new, |(from, plain)| format!("host={from} plain={plain}"))
}

/// The guard's state as the daemon knows it.
pub fn guard_state(node: &Node) -> GuardState {
    let Some(guard) = node.guard else {
        return GuardState::default();
    };
    GuardState {
        connected: true,
        postmaster: node.pg.is_up().then_some(node.pg.pm as i32),
        clean: node.pg.proc == Proc::Down,
        // Every other server is a large one.
        has_many_orphans: node.pg.proc == Proc::Ending && node.pg.pm.is_multiple_of(2),
        fencing: guard.fencing.is_some(),
        fenced: guard.fenced,
        armed: guard.armed,
        ..GuardState::default()
    }
}

fn is_primary(report: &Report) -> bool {
    let postgres = report.postgres.as_ref();
    postgres.is_some_and(|p| p.role == Role::Primary && p.state == PostgresState::Running)
}

impl Daemon {
    /// A daemon that starts on this node.
    pub fn new(
        run: u64,
        voters: usize,
        running: Option<Epoch>,
        ledger: &matriarch_core::node::ledger::LedgerRecord,
        observation: &Observation,
    ) -> Self {
        let info = core::info(&observation.config, observation.group.id, ledger);
        Self {
            run,
            core: core::Core::new(run, ledger.clone(), running, observation),
            lead: matriarch_core::leader::Core::default(),
            member_reports: matriarch_core::leader::reports::MemberReports::default(),
            lease: core::lease::Lease::default(),
            answer: core::LeaderAnswer::default(),
            probed: Probed::default(),
            conninfo: String::new(),
            jobs: Vec::new(),
            report: Report::first(info),
            lines: vec![super::node::Line::default(); voters],
            asking: Vec::new(),
            loop_at: observation.now,
            pass_due: false,
            lead_due: false,
            proposing: None,
            last_duty: String::new(),
        }
    }
}

/// Starts the daemon of a node: it takes over the deadline that an earlier one left with the guard.
pub fn new_daemon(world: &mut World, n: usize, run: u64) -> Daemon {
    let observation = observe(world, n);
    let node = &world.nodes[n];
    let voters = world.nodes.len();
    let armed = observation.guard.postmaster.and(observation.guard.armed);
    let running = armed.map(|(epoch, _)| epoch);
    let mut daemon = Daemon::new(run, voters, running, &node.ledger, &observation);
    if let Some((epoch, until)) = armed {
        daemon.lease.resume(epoch, until, observation.now);
    }
    daemon.member_reports.note_state(&node.state, observation.now);
    daemon
}

/// An operation has ended.
pub fn finish(world: &mut World, n: usize, slot: Slot, done: core::OperationResult) {
    if let Some(daemon) = world.daemon(n) {
        daemon.jobs.retain(|job| job.operation.slot() != slot);
        step(world, n, core::Event::Finished(slot, done));
    }
}
