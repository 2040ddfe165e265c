//! What each operation does to a modelled server and its data, stage by stage.

use super::daemon::conninfo;
use super::events::Event;
use super::mutation::Mutation;
use super::node::{Job, place_of};
use super::postgres::Proc;
use super::world::World;
use super::{daemon, faults, restore, server, site, streams, upgrade};
use matriarch_core::cluster::{Epoch, Failure, Lsn, Promise, Timeline, WalEnd};
use matriarch_core::decide::rules::FOREIGN_TIMELINES;
use matriarch_core::node::{Cutover, DesiredConfig, Operation, OperationResult, Slot, Stop};
use matriarch_core::postgres::{Control, DataDir, Proof, WalOnDisk};
use std::collections::BTreeMap;

/// How long a stop waits for streaming standbys: shorter than in the product, so that runs cover what follows.
const TIMEOUT: u64 = 3_000_000;
/// Interval at which an operation polls for its completion.
pub const POLL: u64 = 8_000;

pub fn again(world: &mut World, n: usize, id: u64, us: u64, stage: u8) {
    if let Some(run) = world.daemon(n).map(|daemon| daemon.run) {
        world.after(us, Event::Job(n, run, id, stage));
    }
}

/// Advances an operation.
pub fn work(world: &mut World, n: usize, id: u64, stage: u8) {
    let Some(job) = world.nodes[n].job(id).cloned() else {
        return;
    };
    if let Some(why) = &job.failed {
        return clean_up(world, n, &job, why.clone());
    }
    match &job.operation {
        Operation::Inspect { .. } => inspect(world, n),
        Operation::ReadEnd { .. } => read_end(world, n),
        Operation::Restart { epoch, wanted, .. } => restart(world, n, id, *epoch, wanted, stage),
        Operation::Bootstrap { create: true, .. } => {
            world.break_promise(format!("P2: {n} creates an empty database cluster"));
        }
        Operation::Bootstrap {
            epoch,
            wanted,
            others,
            promotes_from,
            ..
        } => {
            if stage == 0
                && let Some(own) = *promotes_from
            {
                let target = own.max(others.unwrap_or(own)).0 + FOREIGN_TIMELINES + 1;
                let record = world.fresh();
                world.nodes[n].pg.begin_timeline(record, target, *epoch);
            }
            restart(world, n, id, *epoch, wanted, stage);
        }
        Operation::Promote { .. }
            if stage == 0 && world.nodes[n].pg.readable_end() < world.nodes[n].pg.end() =>
        {
            fail(world, n, id, "its WAL is damaged");
        }
        Operation::Promote {
            epoch,
            wanted,
            timelines: (_, target),
            ..
        } => promote(world, n, id, *epoch, *target, wanted, stage),
        Operation::ContinuePrimary { epoch, timeline } => {
            let fork = timeline.and_then(|timeline| world.nodes[n].pg.fork(timeline));
            daemon::finish(world, n, Slot::Main, OperationResult::Promoted(*epoch, fork));
        }
        // As if the archive were unreachable: what only this member has must then be reported as a gap.
        Operation::ArchiveRemaining(_) => daemon::finish(world, n, Slot::Main, OperationResult::Succeeded),
        Operation::StartStandby(wanted, _) => {
            write_conf(world, n, wanted);
            server::start_postmaster(world, n, None);
            daemon::finish(world, n, Slot::Main, OperationResult::Started { raised: false });
        }
        Operation::Configure { wanted, .. } => {
            write_conf(world, n, wanted);
            daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
        }
        Operation::Promise { epoch, wanted, .. } => promise(world, n, id, *epoch, wanted, stage),
        Operation::Unblock { readers } => {
            unblock(
                world,
                n,
                *readers && world.mutation != Mutation::FollowerAwaitsReaders,
            );
            daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
        }
        Operation::Prove { proof, .. } => prove(world, n, &job, proof, stage),
        Operation::RestartStandby { wanted, .. } => start_again(world, n, id, wanted, stage),
        Operation::Stop(Stop::Switchover { .. } | Stop::Restart(_) | Stop::Demoted | Stop::Begun)
            if world.nodes[n].pg.proc == Proc::Primary =>
        {
            stop_cleanly(world, n, id);
        }
        Operation::Fence(_) | Operation::Stop(_) => stop(world, n, id, stage),
        Operation::Clone { from, .. } => match &from.at {
            Some(at) if at.host == site::HOST => cloned_from_site(world, n),
            Some(at) if from.system_id == Some(world.nodes[place_of(&at.host)].pg.system.0) => {
                cloned(world, n, place_of(&at.host))
            }
            _ => daemon::finish(
                world,
                n,
                Slot::Main,
                OperationResult::Failed(Failure::transient("there is nothing of this cluster to copy")),
            ),
        },
        Operation::Rewind { from, .. } => rewound(world, n, place_of(&from.host)),
        Operation::Cutover {
            cutover: Cutover::Upgrade(change),
            ..
        } => upgrade::change_version(world, n, id, change, stage),
        Operation::Cutover {
            cutover: Cutover::Restore(epoch),
            ..
        } => restore::stop(world, n, id, *epoch, stage),
        Operation::MoveData(step) => restore::move_data(world, n, id, *step),
        Operation::Target(work) => upgrade::work(world, n, id, work),
        Operation::Exchange(since) => upgrade::exchange(world, n, id, *since, stage),
        Operation::MaintainPrimary { .. }
        | Operation::Clear
        | Operation::ArmStandby(_)
        | Operation::SyncStandbySlots(_)
        | Operation::CopySlots { .. }
        | Operation::RestartForParameters(_)
        | Operation::Prepare { .. }
        | Operation::Adopt { .. } => {
            daemon::finish(world, n, job.operation.slot(), OperationResult::Succeeded)
        }
    }
}

/// Writes the configuration, which a running server reads at once.
fn write_conf(world: &mut World, n: usize, wanted: &DesiredConfig) {
    let upstream = wanted
        .upstream
        .as_ref()
        .filter(|upstream| upstream.host != site::HOST)
        .map(|upstream| (place_of(&upstream.host), upstream.alias.is_none()));
    world.nodes[n].pg.follows_site = wanted.upstream.is_some() && upstream.is_none();
    if let Some(daemon) = world.daemon(n) {
        daemon.conninfo = conninfo(upstream);
    }
    let names = wanted.names.clone().unwrap_or_default();
    world.nodes[n].pg.written_names.clone_from(&names);
    if world.mutation == Mutation::SettleUnproved && world.nodes[n].pg.proc == Proc::Primary {
        world.soon(2_000, 4_000, Event::Names(n, names));
    } else {
        server::take_names(world, n, &names);
    }
    if world.nodes[n].pg.proc != Proc::Primary {
        streams::repoint(world, n, upstream);
    }
}

/// Ends a stuck WAL receiver; with `readers` also the queries that block replay.
fn unblock(world: &mut World, n: usize, readers: bool) {
    let delays = &mut world.nodes[n].delays;
    delays.receiver &= world.mutation == Mutation::ReceiverAwaited;
    delays.reader &= !readers;
}

fn inspect(world: &mut World, n: usize) {
    let pg = &world.nodes[n].pg;
    let found = if pg.present {
        DataDir::Present(Control {
            next_xid: 3,
            recovery_timeline: Timeline(0),
            consistent_at: None,
            system_id: pg.system.0,
            timeline: pg.timeline(),
            state: String::new(),
            standby: pg.is_standby,
            lineage: pg.lineage,
            checkpoint: Lsn(0),
            redo: Lsn(0),
            segment: 1 << 24,
            wal_log_hints: true,
            checksums: true,
            at_least: BTreeMap::new(),
        })
    } else {
        DataDir::Absent
    };
    let saved = world
        .saved_config
        .clone()
        .map(matriarch_core::node::FirstConfig::Own);
    daemon::finish(world, n, Slot::Main, OperationResult::Inspected(found, saved));
}

fn read_end(world: &mut World, n: usize) {
    let pg = &world.nodes[n].pg;
    let end = pg.readable_end();
    let fork = pg.fork(pg.timeline());
    // Every other server has to replay all of its WAL.
    let redo = if pg.pm.is_multiple_of(2) { Lsn(0) } else { end.lsn };
    let is_damaged = end < world.nodes[n].pg.end();
    daemon::finish(
        world,
        n,
        Slot::Main,
        OperationResult::End(
            Some(WalOnDisk {
                end,
                redo,
                is_damaged,
            }),
            fork,
        ),
    );
}

fn restart(world: &mut World, n: usize, id: u64, epoch: Epoch, wanted: &DesiredConfig, stage: u8) {
    match world.nodes[n].pg.proc {
        Proc::Down if stage == 0 => {
            write_conf(world, n, wanted);
            server::start_postmaster(world, n, Some(epoch));
            again(world, n, id, POLL, 1);
        }
        Proc::Primary => daemon::finish(world, n, Slot::Main, OperationResult::Promoted(epoch, None)),
        Proc::Starting => again(world, n, id, POLL, 1),
        _ => fail(world, n, id, "it did not start"),
    }
}

fn promote(
    world: &mut World,
    n: usize,
    id: u64,
    epoch: Epoch,
    target: Timeline,
    wanted: &DesiredConfig,
    stage: u8,
) {
    if stage == 0 {
        unblock(world, n, world.mutation != Mutation::PromotionAwaitsReaders);
        write_conf(world, n, wanted);
        let slow = world.nodes[n].delays.promotion;
        let pg = &mut world.nodes[n].pg;
        pg.epoch = Some(epoch);
        // From the request on, it fetches no more WAL.
        pg.upstream = None;
        let pm = pg.pm;
        let (low, high) = if slow { (800, 4_000) } else { (20, 200) };
        world.soon(low, high, Event::Promoted(n, pm, target.0));
        again(world, n, id, POLL, 1);
        return;
    }
    let pg = &world.nodes[n].pg;
    match pg.proc {
        Proc::Primary if pg.timeline() == target || world.mutation == Mutation::TimelineUnreserved => {
            let fork = pg.fork(pg.timeline());
            daemon::finish(world, n, Slot::Main, OperationResult::Promoted(epoch, fork));
        }
        Proc::Standby => again(world, n, id, POLL, 1),
        _ => fail(world, n, id, "it was not promoted"),
    }
}

/// The server did not become primary: whatever was started is stopped first.
fn fail(world: &mut World, n: usize, id: u64, why: &str) {
    if let Some(job) = world.nodes[n].job(id) {
        job.failed = Some(why.to_owned());
    }
    again(world, n, id, 1_000, 0);
}

fn clean_up(world: &mut World, n: usize, job: &Job, why: String) {
    if world.nodes[n].pg.proc == Proc::Down {
        let epoch = job.operation.epoch().unwrap_or_default();
        daemon::finish(world, n, Slot::Main, OperationResult::NotPromoted(epoch, why));
    } else {
        press(world, n);
        again(world, n, job.id, POLL, 0);
    }
}

/// Kills the remaining processes of a server.
pub fn press(world: &mut World, n: usize) {
    let pm = world.nodes[n].pg.pm;
    match world.nodes[n].pg.proc {
        Proc::Down => {}
        Proc::Ending if world.nodes[n].guard.is_some() => world.soon(5, 30, Event::Reaped(n, pm)),
        _ => world.soon(0, 10, Event::Kill(n, pm)),
    }
}

/// Clients are disconnected, and every streaming standby receives all WAL, including the shutdown record.
pub fn stop_cleanly(world: &mut World, n: usize, id: u64) {
    let record = world.fresh();
    let now = world.now;
    let pg = &mut world.nodes[n].pg;
    let pm = pg.pm;
    if pg.stopping.is_none() {
        pg.stopping = Some(now);
        pg.waits.clear();
        let timeline = pg.timeline().0;
        let epoch = pg.epoch.unwrap_or_default();
        pg.flushed = pg.write(record, timeline, 104, epoch);
        streams::pump(world, n);
    }
    let pg = &world.nodes[n].pg;
    let since = pg.stopping.unwrap_or(now);
    let all = pg.log.len();
    let mut open = world
        .streams
        .values()
        .filter(|stream| stream.from == n && stream.sender_open);
    if open.all(|stream| stream.flushed >= all) || now > since + TIMEOUT {
        world.soon(1, 10, Event::Kill(n, pm));
    }
    again(world, n, id, POLL, 1);
}

fn stop(world: &mut World, n: usize, id: u64, stage: u8) {
    if world.nodes[n].pg.proc == Proc::Down {
        return daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
    }
    if stage == 0 || world.nodes[n].pg.proc == Proc::Ending {
        press(world, n);
    }
    again(world, n, id, POLL, 1);
}

fn start_again(world: &mut World, n: usize, id: u64, wanted: &DesiredConfig, stage: u8) {
    match (stage, world.nodes[n].pg.proc) {
        (0, Proc::Down) => {
            write_conf(world, n, wanted);
            server::start_postmaster(world, n, None);
            again(world, n, id, POLL, 1);
        }
        (0, _) => {
            press(world, n);
            again(world, n, id, POLL, 0);
        }
        (_, Proc::Standby) => {
            daemon::finish(world, n, Slot::Main, OperationResult::Started { raised: false })
        }
        (_, Proc::Starting) => again(world, n, id, POLL, 1),
        _ => daemon::finish(
            world,
            n,
            Slot::Main,
            OperationResult::Failed(Failure::transient("it ended again")),
        ),
    }
}

fn source_serves(world: &World, n: usize, source: usize) -> bool {
    let proc = world.nodes[source].pg.proc;
    let leads = proc == Proc::Primary || (proc == Proc::Standby && world.agreed().primacy.is_standby());
    leads && world.net.connects(n, source)
}

/// Follows the primary with diverged data, without a rewind.
fn follow_as_it_is(world: &mut World, n: usize, source: usize) {
    let pg = &mut world.nodes[n].pg;
    pg.present = true;
    pg.upstream = Some((source, true));
    server::start_postmaster(world, n, None);
    daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
}

/// Whether the data can be copied from the source; if not, the operation has ended otherwise.
fn may_copy(world: &mut World, n: usize, source: usize) -> bool {
    if world.mutation == Mutation::RewindSkipped {
        follow_as_it_is(world, n, source);
        return false;
    }
    let serves = source_serves(world, n, source);
    if !serves {
        let why = "its source is gone".to_owned();
        daemon::finish(
            world,
            n,
            Slot::Main,
            OperationResult::Failed(Failure::Transient(why)),
        );
    }
    serves
}

fn cloned(world: &mut World, n: usize, source: usize) {
    // Unlike pg_rewind, a base backup also works with a standby.
    let is_standby = world.nodes[source].pg.proc == Proc::Standby && world.net.connects(n, source);
    let from_standby = is_standby && world.mutation != Mutation::RewindSkipped;
    if !from_standby && !may_copy(world, n, source) {
        return;
    }
    let from = &world.nodes[source].pg;
    let log = from.log[..from.flushed].to_vec();
    let histories = from.histories.clone();
    let (system, lineage) = (from.system, from.lineage);
    let pg = &mut world.nodes[n].pg;
    (pg.system, pg.lineage, pg.is_standby) = (system, lineage, true);
    pg.flushed = log.len();
    pg.replayed = log.len();
    pg.log = log;
    pg.histories = histories;
    pg.present = true;
    daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
}

fn cloned_from_site(world: &mut World, n: usize) {
    let Some(site) = world.site.as_ref().filter(|site| site.is_reachable()) else {
        return daemon::finish(
            world,
            n,
            Slot::Main,
            OperationResult::Failed(Failure::transient("its source is gone")),
        );
    };
    let pg = &mut world.nodes[n].pg;
    pg.log = site.pg.log.clone();
    pg.histories = site.pg.histories.clone();
    pg.present = true;
    pg.flushed = pg.log.len();
    pg.replayed = pg.log.len();
    daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
}

fn rewound(world: &mut World, n: usize, source: usize) {
    if !may_copy(world, n, source) {
        return;
    }
    let from = &world.nodes[source].pg;
    if from.system != world.nodes[n].pg.system {
        return daemon::finish(
            world,
            n,
            Slot::Main,
            OperationResult::Failed(Failure::transient("they are of different systems")),
        );
    }
    if let Some(point) = from.rewind_point(&world.nodes[n].pg) {
        let own = world.nodes[n].pg.log.iter().filter(|record| record.end <= point);
        let theirs = from.log[..from.flushed]
            .iter()
            .filter(|record| record.end > point);
        let log: Vec<_> = own.chain(theirs).copied().collect();
        let histories = from.histories.clone();
        let lineage = from.lineage;
        let pg = &mut world.nodes[n].pg;
        (pg.lineage, pg.is_standby) = (lineage, true);
        pg.flushed = log.len();
        pg.replayed = log.len();
        pg.log = log;
        pg.histories = histories;
    }
    daemon::finish(world, n, Slot::Main, OperationResult::Succeeded);
}

fn promise(world: &mut World, n: usize, id: u64, epoch: Epoch, wanted: &DesiredConfig, stage: u8) {
    let pg = &mut world.nodes[n].pg;
    pg.before_promise = pg.upstream.or(pg.before_promise);
    match stage {
        0 => {
            let us = world.rng.ms(5, 80);
            return again(world, n, id, us, 1);
        }
        1 => {
            unblock(world, n, false);
            write_conf(world, n, wanted);
            let us = world.rng.ms(5, 25);
            return again(world, n, id, us, 2);
        }
        _ => {}
    }
    let pg = &world.nodes[n].pg;
    if pg.receiver.is_some() || !matches!(pg.proc, Proc::Standby | Proc::Down) {
        return daemon::finish(
            world,
            n,
            Slot::Main,
            OperationResult::Failed(Failure::transient("its stream goes on")),
        );
    }
    let end = if world.mutation == Mutation::SaidPosition && pg.proc == Proc::Standby {
        let received = pg.received_since_start.then_some(pg.end().lsn);
        let lsn = received.unwrap_or_default().max(pg.lsn(pg.replayed));
        WalEnd {
            timeline: pg.timeline(),
            lsn,
        }
    } else {
        pg.readable_end()
    };
    let promise = Promise {
        fork: pg.fork(end.timeline),
        damaged_until: (pg.readable_end() < pg.end()).then_some(pg.end().lsn),
        ..Promise::new(epoch, end)
    };
    faults::trigger_on_promise(world, n);
    world.log(|| {
        format!(
            "{n}: promises {epoch}, its log ends at {}@{}",
            end.timeline, end.lsn
        )
    });
    daemon::finish(world, n, Slot::Main, OperationResult::Promised(promise));
}

/// Ends the walsenders of the dropped standbys, writes a record, and waits until enough standbys have it.
fn prove(world: &mut World, n: usize, job: &Job, proof: &Proof, stage: u8) {
    if world.mutation == Mutation::SettleUnproved {
        return daemon::finish(world, n, Slot::Proof, OperationResult::Succeeded);
    }
    let pg = &world.nodes[n].pg;
    if pg.proc != Proc::Primary {
        return daemon::finish(
            world,
            n,
            Slot::Proof,
            OperationResult::Failed(Failure::transient("it is no primary")),
        );
    }
    if pg.names.text != proof.names {
        return again(world, n, job.id, POLL, 0);
    }
    let record = if stage > 0 { job.record } else { None };
    let Some(record) = record else {
        let dropped = |to: usize| proof.dropped.contains(&world.nodes[to].name.0);
        let ended: Vec<u64> = world
            .streams
            .iter()
            .filter(|(_, stream)| stream.from == n && stream.sender_open && stream.plain)
            .filter(|(_, stream)| dropped(stream.to))
            .map(|(id, _)| *id)
            .collect();
        ended.into_iter().for_each(|id| streams::close_sender(world, id));
        server::write(world, n, None);
        let record = world.nodes[n].pg.log.len();
        if let Some(job) = world.nodes[n].job(job.id) {
            job.record = Some(record);
        }
        return again(world, n, job.id, POLL, 1);
    };
    let member = |to: usize| proof.members.contains(&world.nodes[to].name.0);
    let has = world
        .streams
        .values()
        .filter(|stream| stream.from == n && stream.sender_open && stream.plain)
        .filter(|stream| member(stream.to) && stream.flushed >= record);
    if has.count() >= proof.count as usize && world.nodes[n].pg.flushed >= record {
        daemon::finish(world, n, Slot::Proof, OperationResult::Succeeded);
    } else {
        again(world, n, job.id, POLL, 1);
    }
}
