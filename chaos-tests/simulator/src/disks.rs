//! Disks that lose WAL: a snapshot of the primary is restored, or a standby's unreplayed WAL is damaged.
//!
//! A snapshot holds the data and the ledger. Damage is found by any process that reads the WAL, and a restart cuts the WAL off
//! there, as PostgreSQL then fetches the rest again.

use super::events::Event;
use super::faults::{Fault, FaultTarget};
use super::mutation::Mutation;
use super::postgres::{Pg, Proc};
use super::random::SeededRng;
use super::world::World;
use super::{machine, operator};
use matriarch_core::cluster::{NodeRequest, Report, WalStatus};
use matriarch_core::node::ledger::LedgerRecord;

/// What happens to a disk.
#[derive(Clone, Copy, Debug)]
pub enum DiskFault {
    /// A snapshot of the primary's disk is taken.
    Snapshot,
    /// All machines lose power, and the snapshot is restored if its node is still the primary. The machine named here stays off
    /// for nine seconds.
    Restore(Option<FaultTarget>),
    /// The first record that a standby has not replayed is damaged.
    Damage(FaultTarget),
    /// The same, but only replay finds it: it happens after the WAL was read.
    DamageLate(FaultTarget),
}

/// The first record that cannot be replayed.
#[derive(Clone, Copy, Debug)]
pub struct Damage {
    /// The number of valid records before it.
    pub valid: usize,
    /// Whether reading the WAL finds it.
    pub is_visible: bool,
}

/// A node's data and ledger at an earlier time.
pub struct Snapshot(usize, Pg, LedgerRecord);

pub fn inject(world: &mut World, fault: DiskFault) {
    match fault {
        DiskFault::Snapshot => {
            let n = FaultTarget::Primary.node(world);
            let mut pg = world.nodes[n].pg.clone();
            pg.crash(true, &mut world.rng);
            pg.proc = Proc::Down;
            world.snapshot = Some(Snapshot(n, pg, world.nodes[n].ledger.clone()));
        }
        DiskFault::Restore(late) => restore(world, late),
        DiskFault::Damage(who) | DiskFault::DamageLate(who) => {
            let n = who.node(world);
            let pg = &mut world.nodes[n].pg;
            if pg.proc == Proc::Standby && pg.replayed < pg.flushed {
                let valid = pg.replayed;
                let is_visible = matches!(fault, DiskFault::Damage(_));
                pg.damage = Some(Damage { valid, is_visible });
            }
        }
    }
}

fn restore(world: &mut World, late: Option<FaultTarget>) {
    let primary = FaultTarget::Primary.node(world);
    let late = late.map(|who| who.node(world));
    let is_primary = |snapshot: &Snapshot| snapshot.0 == primary && world.nodes[primary].gate.is_some();
    let snapshot = world.snapshot.take().filter(is_primary);
    for n in 0..world.nodes.len() {
        machine::crash(world, n);
        let ms = if late == Some(n) { 9_000 } else { 100 };
        world.soon(ms, ms + 1_500, Event::BootNode(n));
    }
    let Some(Snapshot(n, pg, mut ledger)) = snapshot else {
        return;
    };
    if world.mutation == Mutation::EarlierEpochBegun {
        // The daemon then takes the data for that of a major upgrade, which has never run in the agreed epoch.
        ledger.system_id = None;
    }
    if late.is_some() {
        // No reachable copy may show the loss. What the late one has must survive until an operator gives it up.
        world.oracle.excuse_all_but(&pg.log);
    }
    world.nodes[n].pg = pg;
    world.nodes[n].ledger = ledger;
}

/// Once everything is healed, an operator reinitializes a member that is kept as diverged.
pub fn reinitialize_diverged(world: &mut World, n: usize) {
    let node = &world.nodes[n];
    let status = node.state.wal_status(&node.name, node.ledger.incarnation);
    if world.healed && matches!(status, Some(WalStatus::Diverged(_))) {
        let force = false;
        let from_leader = false;
        operator::request_of_node(
            world,
            FaultTarget::Node(n),
            NodeRequest::Reinitialize { force, from_leader },
        );
    }
}

/// Removes from a report the data on which the disabled protection relies.
pub fn mutate_report(mutation: Mutation, report: &mut Report) {
    match (mutation, &mut report.postgres, &mut report.promise) {
        // `AnyEpochLeased`: otherwise the leader waits for the former primary to start, and the second election never happens.
        (Mutation::PrimaryWalTrusted | Mutation::AnyEpochLeased, Some(postgres), _) => {
            // A primary that was found stopped is not started without the end of its WAL.
            postgres.wal_end = None;
            postgres.found_stopped = false;
        }
        (Mutation::AbsentStandbyUnmarked, Some(postgres), _) => postgres.found_stopped = false,
        (Mutation::DamageUnreported, _, Some(promise)) => promise.damaged_until = None,
        _ => {}
    }
}

/// The primary returns with an old disk; with `restarts` it was restarted in place after the snapshot.
pub fn old_disk(t: u64, restarts: bool, rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    let mut faults = vec![
        (t - rng.between(2_500, 3_500), Fault::Disk(DiskFault::Snapshot)),
        (t + 1_000, Fault::Disk(DiskFault::Restore(None))),
    ];
    faults.extend(restarts.then_some((t - 2_000, Fault::Restart(FaultTarget::Primary))));
    faults
}

/// The same, but the only standby that is ahead of it returns late.
pub fn old_disk_unseen(t: u64) -> Vec<(u64, Fault)> {
    vec![
        (t - 3_000, Fault::Starve(FaultTarget::Third, 2_500)),
        (t - 2_900, Fault::Disk(DiskFault::Snapshot)),
        (
            t - 2_600,
            Fault::Disk(DiskFault::Restore(Some(FaultTarget::Leader))),
        ),
    ]
}

/// A standby's WAL is damaged, and the other one may be behind. Then a switchover to it begins, or the primary is lost.
pub fn damaged(t: u64, damage: DiskFault, then: Fault, rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    let mut faults = vec![
        (t - 1_000, Fault::SlowReplay(FaultTarget::Third, true)),
        (t - 100, Fault::Disk(damage)),
        (t, then),
    ];
    faults.extend(
        rng.chance(50)
            .then_some((t - 400, Fault::Starve(FaultTarget::Leader, 1_500))),
    );
    faults
}
