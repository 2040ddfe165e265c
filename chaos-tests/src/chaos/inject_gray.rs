//! Partial failures, and the controls that must not change the primary.
//!
//! Each runs alone on a healthy cluster, and lasts until its expected effects were seen. A client that opens a new session for every
//! commit, at the virtual IP if there is one, tells whether the primary was replaced and how long writes paused.

use crate::addresses::POSTGRES_PORT;
use crate::chaos::Error;
use crate::chaos::availability::{Client, NS, STANDBY_BOUND_S, await_proven, connect};
use crate::chaos::fault::{Fault, InjectedFault};
use crate::chaos::network::{Direction, PacketLoss, Port};
use crate::chaos::production::VIRTUAL_IP;
use crate::chaos::testbed::{NODES, Testbed, seconds};
use crate::processes;
use matriarch_base::clock::boot_ns;
use matriarch_core::cluster::Code;
use matriarch_core::config::VipRole;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;

/// During a large sync, the kernel's throttle can complete nothing for a long time. From this many seconds on, which is
/// `primary_hang_timeout` less the error of both measurements, the disk is not slow but hangs, and the primary may be replaced.
const HANG_S: u64 = 9;
/// The clients of a connection storm.
const STORM: usize = 12;
/// The name of the cut in the switch; there is only one at a time.
const CUT: &str = "gray";

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Impairment {
    FreezeDisk,
    LimitDisk,
    SaturateDisk,
    LosePackets(u8),
    BlockPostgres(PacketLoss),
    DownClientLink,
    MuteClientLink,
    StopPostmaster,
    RemoveSharedMemory,
    StopProxy,
    UseAllConnections,
    Storm,
    LockCatalogs,
}

/// Which nodes it happens to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Primary,
    RaftLeader,
    /// The node that has the virtual IP.
    Holder,
    /// Either standby.
    Standby,
    Any,
    All,
}

impl Target {
    fn nodes(self, testbed: &Testbed, (primary, leader): (usize, usize), pick: u64) -> Vec<usize> {
        let pick = usize::try_from(pick % 6).unwrap();
        match self {
            Self::Primary => vec![primary],
            Self::RaftLeader => vec![leader],
            Self::Holder => vec![testbed.network.holder(VIRTUAL_IP).unwrap_or(primary)],
            Self::Standby => vec![(primary + 1 + pick % 2) % NODES],
            Self::Any => vec![pick % NODES],
            Self::All => (0..NODES).collect(),
        }
    }
}

/// An effect that must be seen while the fault lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// A new session commits on another server.
    Replacement,
    Condition(Code),
    LeadershipMoves,
    /// Another node has the virtual IP.
    AddressMoves,
    NoReaders,
    /// The stopped or broken process is gone, and its successor works.
    Restart,
}

/// A fault: the impairment, its target, its minimum duration, and its effects, each with its bound. Times are in seconds. Without
/// [`Effect::Replacement`], the primary's server must keep running.
struct Case(Impairment, Target, u64, &'static [(Effect, u64)]);

fn case(fault: Fault, is_synchronous: bool, vip_role: VipRole) -> Option<Case> {
    use Effect::{Condition, LeadershipMoves, NoReaders, Replacement, Restart};
    use Impairment::{
        BlockPostgres, DownClientLink, FreezeDisk, LimitDisk, LockCatalogs, LosePackets, RemoveSharedMemory,
        StopPostmaster, StopProxy, Storm, UseAllConnections,
    };
    use Target::{All, Any, Holder, Primary, RaftLeader, Standby};
    let blocked = |loss| {
        if is_synchronous {
            Case(BlockPostgres(loss), Primary, 0, &[(Replacement, 30)])
        } else {
            Case(
                BlockPostgres(loss),
                Primary,
                15,
                &[(Condition(Code::ReplicationLinkDown), 30)],
            )
        }
    };
    let unreachable: &[_] = match vip_role {
        VipRole::Primary => &[(Replacement, 8)],
        VipRole::Proxy => &[(Effect::AddressMoves, 8)],
    };
    Some(match fault {
        Fault::HungDisk => Case(FreezeDisk, Primary, 0, &[(Replacement, 15)]),
        Fault::HungPostmaster => Case(StopPostmaster, Primary, 0, &[(Replacement, 15)]),
        Fault::NoSharedMemory => Case(RemoveSharedMemory, Primary, 0, &[(Replacement, 15)]),
        Fault::ClientLink => Case(DownClientLink, Holder, 0, unreachable),
        Fault::SilentClientLink => Case(Impairment::MuteClientLink, Holder, 0, unreachable),
        Fault::BlockedPort => blocked(PacketLoss::All),
        Fault::WrongMtu => blocked(PacketLoss::LargerThan(600)),
        Fault::SlowDisk => Case(LimitDisk, Primary, 15, &[(Condition(Code::DiskSlow), 15)]),
        Fault::BusyDisk => Case(
            Impairment::SaturateDisk,
            Primary,
            18,
            &[(Condition(Code::DiskSlow), 15)],
        ),
        Fault::LossyLeader => Case(LosePackets(30), RaftLeader, 15, &[(LeadershipMoves, 15)]),
        Fault::LossyStandby => Case(LosePackets(30), Standby, 10, &[]),
        Fault::HungLeaderDisk => Case(FreezeDisk, RaftLeader, 15, &[(LeadershipMoves, 15)]),
        Fault::HungStandbyDisk => Case(
            FreezeDisk,
            Standby,
            15,
            &[(NoReaders, 10), (Condition(Code::DiskFailing), 10)],
        ),
        Fault::HungStandbyPostmaster => Case(StopPostmaster, Standby, 0, &[(NoReaders, 15), (Restart, 25)]),
        Fault::StandbyClientLink => Case(
            DownClientLink,
            Standby,
            6,
            &[(Condition(Code::ClientLinkDown), 8)],
        ),
        Fault::HungProxy => Case(StopProxy, Any, 0, &[(Restart, 15)]),
        Fault::BriefDiskHang => Case(FreezeDisk, Primary, 6, &[]),
        Fault::AllDisksHang => Case(FreezeDisk, All, 15, &[]),
        Fault::BriefClientLink => Case(DownClientLink, Holder, 2, &[]),
        Fault::AllClientLinks => Case(DownClientLink, All, 8, &[]),
        Fault::LightLoss => Case(LosePackets(10), All, 15, &[]),
        Fault::SlowStandbyDisk => Case(LimitDisk, Standby, 15, &[]),
        Fault::NoStandbySharedMemory => {
            Case(RemoveSharedMemory, Standby, 0, &[(NoReaders, 15), (Restart, 25)])
        }
        Fault::NoConnectionSlots => Case(UseAllConnections, Primary, 18, &[]),
        Fault::ConnectionStorm => Case(Storm, Primary, 18, &[]),
        Fault::CatalogLock => Case(LockCatalogs, Primary, 18, &[]),
        _ => return None,
    })
}

/// Whether this file injects the fault.
pub fn is_gray(fault: Fault) -> bool {
    case(fault, true, VipRole::Primary).is_some()
}

/// Injects one of these faults, and undoes it. A missing or late effect is a violation.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let is_synchronous = testbed.cluster.options.synchronous_mode.is_some();
    let Case(impairment, target, least_s, effects) =
        case(fault, is_synchronous, testbed.cluster.options.vip_role).ok_or("not a partial failure")?;
    let (primary, leader) = await_proven(testbed).await?;
    let nodes = target.nodes(testbed, (primary, leader), pick);
    let client = Client::start(Client::targets(testbed));
    let server = client.await_commit(0).await?;
    let mut injected = InjectedFault::new(fault, nodes.clone(), String::new(), Vec::new());
    let is_throttled = target == Target::Primary && matches!(impairment, Impairment::LimitDisk);
    let mut device = is_throttled
        .then(|| DeviceProgress::of(&testbed.cluster.nodes[primary].data_dir()))
        .transpose()?;
    let active = ActiveImpairment::new(testbed, impairment, &nodes).await?;
    let since = boot_ns();
    let mut awaited = effects.to_vec();
    let mut notes = Vec::new();
    let mut violations = BTreeSet::new();
    let keeps_quorum = target == Target::Primary
        && matches!(
            impairment,
            Impairment::FreezeDisk | Impairment::LimitDisk | Impairment::SaturateDisk
        );
    let mut must_stay = effects.iter().all(|(effect, _)| *effect != Effect::Replacement);
    while !awaited.is_empty() || boot_ns() < since + least_s * NS {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if let Some(watched) = &mut device
            && watched.standstill()? >= HANG_S * NS
        {
            notes.push(format!(
                "the device completed no write for {HANG_S} s, which is a hang"
            ));
            (device, must_stay) = (None, false);
            awaited.clear();
        }
        if keeps_quorum
            && must_stay
            && active
                .shows(Effect::Condition(Code::CommitsNotReplicated), leader)
                .await
        {
            violations.insert("the synchronous standbys were dropped".to_owned());
        }
        for (effect, bound_s) in std::mem::take(&mut awaited) {
            let is_seen = match effect {
                Effect::Replacement => client.servers() > 1,
                _ => active.shows(effect, primary).await,
            };
            let took = boot_ns() - since;
            if is_seen {
                notes.push(format!("{effect:?} after {:.1} s", seconds(took)));
            } else if took > testbed.slack * bound_s * NS {
                violations.insert(format!("no {effect:?} within {} s", testbed.slack * bound_s));
            } else {
                awaited.push((effect, bound_s));
            }
        }
    }
    drop(active);
    let bound_s = (!nodes.contains(&primary)).then_some(testbed.slack * STANDBY_BOUND_S);
    violations.extend(client.check(must_stay.then_some(&server), bound_s).await);
    notes.push(format!(
        "new sessions paused for {:.1} s",
        seconds(client.longest_pause())
    ));
    if client.servers() > 1 {
        notes.extend(
            recorded_pause_ms(testbed)
                .await
                .map(|ms| format!("{ms} ms were recorded")),
        );
    }
    injected.evidence = format!("{impairment:?} on {nodes:?}: {}", notes.join(", "));
    testbed.violations.extend(
        violations
            .iter()
            .map(|violation| format!("{}: {violation}", fault.name())),
    );
    Ok(injected)
}

/// The write pause in the record of the last change of primary.
async fn recorded_pause_ms(testbed: &Testbed) -> Option<u64> {
    let primary = testbed.cluster.primary().await?;
    let explained = testbed.cluster.nodes[primary].rest.get_json("/explain").await?;
    explained["changes"].as_array()?.last()?["pause_ms"].as_u64()
}

/// Watches the kernel's count of the sectors that a block device has written.
struct DeviceProgress {
    counters: String,
    sectors: String,
    changed_at: u64,
}

impl DeviceProgress {
    fn of(dir: &std::path::Path) -> Result<Self, Error> {
        let device = std::os::unix::fs::MetadataExt::dev(&dir.metadata()?);
        let (major, minor) = (nix::sys::stat::major(device), nix::sys::stat::minor(device));
        Ok(Self {
            counters: format!("/sys/dev/block/{major}:{minor}/stat"),
            sectors: String::new(),
            changed_at: 0,
        })
    }

    /// For how long the count has not changed, nanoseconds.
    fn standstill(&mut self) -> Result<u64, Error> {
        let text = std::fs::read_to_string(&self.counters)?;
        let sectors = text
            .split_whitespace()
            .nth(6)
            .ok_or("no count of written sectors")?;
        if self.sectors != sectors {
            (self.sectors, self.changed_at) = (sectors.to_owned(), boot_ns());
        }
        Ok(boot_ns() - self.changed_at)
    }
}

/// Applies the impairment of a fault for as long as `wait` runs, and expects nothing. The nodes may run another product.
pub async fn apply_during(
    fault: Fault,
    testbed: &Testbed,
    (primary, leader): (usize, usize),
    wait: impl Future<Output = ()>,
) -> Result<(), Error> {
    let Case(impairment, target, ..) =
        case(fault, true, testbed.cluster.options.vip_role).ok_or("not a partial failure")?;
    let nodes = target.nodes(testbed, (primary, leader), 0);
    let _harmed = ActiveImpairment::new(testbed, impairment, &nodes).await?;
    wait.await;
    Ok(())
}

/// An impairment that is undone when this is dropped, also in a panic.
struct ActiveImpairment<'a> {
    testbed: &'a Testbed,
    impairment: Impairment,
    nodes: &'a [usize],
    /// The process that was stopped or broken.
    pid: Option<i32>,
    /// The sessions that cause it.
    sessions: Vec<tokio_postgres::Client>,
    tasks: JoinSet<()>,
}

impl<'a> ActiveImpairment<'a> {
    async fn new(testbed: &'a Testbed, impairment: Impairment, nodes: &'a [usize]) -> Result<Self, Error> {
        let mut active = Self {
            testbed,
            impairment,
            nodes,
            pid: None,
            sessions: Vec::new(),
            tasks: JoinSet::new(),
        };
        active.pid = active.process();
        active.set(true)?;
        let address = testbed.cluster.nodes[nodes[0]].ip;
        match impairment {
            Impairment::UseAllConnections => loop {
                match connect(address, &mut active.tasks).await {
                    Ok(session) => active.sessions.push(session),
                    Err(why) if why.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) => break,
                    Err(why) => return Err(why.to_string().into()),
                }
            },
            Impairment::Storm => {
                active.tasks = JoinSet::from_iter((0..STORM).map(|_| async move {
                    loop {
                        let _ = connect(address, &mut JoinSet::new()).await;
                    }
                }))
            }
            // The server runs the program, so that its limit applies.
            Impairment::SaturateDisk => {
                let session = connect(address, &mut active.tasks)
                    .await
                    .map_err(|why| why.to_string())?;
                let sql = "COPY (SELECT WHERE false) TO PROGRAM 'dd if=/dev/zero of=pgsql_tmp.busy bs=1M count=128 conv=fsync \
                    status=none; rm pgsql_tmp.busy'";
                active
                    .tasks
                    .spawn(async move { drop(session.batch_execute(sql).await) });
            }
            // An idle primary sends no large packet.
            Impairment::BlockPostgres(PacketLoss::LargerThan(_)) => {
                let session = connect(address, &mut active.tasks)
                    .await
                    .map_err(|why| why.to_string())?;
                let sql = "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'chaos', repeat('x', 4000))";
                session.batch_execute(sql).await.map_err(|why| why.to_string())?;
            }
            Impairment::LockCatalogs => {
                let session = connect(address, &mut active.tasks)
                    .await
                    .map_err(|why| why.to_string())?;
                let sql = "BEGIN; SET LOCAL lock_timeout = '10s'; LOCK pg_authid, pg_database";
                session.batch_execute(sql).await.map_err(|why| why.to_string())?;
                active.sessions.push(session);
            }
            _ => {}
        }
        Ok(active)
    }

    fn process(&self) -> Option<i32> {
        let node = &self.testbed.cluster.nodes[self.nodes[0]];
        match self.impairment {
            Impairment::StopProxy => node.proxy_pid(),
            _ => node.postgres.postmaster_pid(),
        }
    }

    fn set(&self, is_on: bool) -> Result<(), Error> {
        let testbed = self.testbed;
        let pid = || self.pid.ok_or("the process does not run");
        let each = |apply: &dyn Fn(usize) -> Result<(), Error>| {
            // Every node is attempted, so that no disk stays frozen.
            let results: Vec<_> = self.nodes.iter().map(|node| apply(*node)).collect();
            results.into_iter().collect::<Result<(), Error>>()
        };
        let pairs = (0..NODES)
            .flat_map(|from| (0..NODES).map(move |to| (from, to)))
            .filter(|(from, to)| from != to);
        let direction = |(from, to)| Direction::one(Port::Node(from), Port::Node(to));
        match self.impairment {
            Impairment::FreezeDisk => each(&|node| testbed.disk(node)?.set_frozen(is_on)),
            Impairment::LimitDisk | Impairment::SaturateDisk => each(&|node| {
                // During a large sync, the kernel's throttle completes nothing for the time of about 20 requests. At 2 IOPS,
                // that is a disk that hangs for `primary_hang_timeout`.
                let is_busy = matches!(self.impairment, Impairment::SaturateDisk);
                let iops = if is_busy { 4 } else { 2 };
                testbed
                    .disk(node)?
                    .limit_iops(&*testbed.freezer(node)?, is_on.then_some(iops))
            }),
            Impairment::DownClientLink => each(&|node| testbed.network.set_client_link(node, !is_on)),
            Impairment::MuteClientLink => each(&|node| testbed.network.set_client_traffic(node, !is_on)),
            Impairment::LosePackets(_) | Impairment::BlockPostgres(_) if !is_on => testbed.network.heal(CUT),
            Impairment::LosePackets(percent) => {
                let hit = pairs.filter(|(from, to)| self.nodes.contains(from) || self.nodes.contains(to));
                let directions = hit.map(|pair| Direction {
                    loss: PacketLoss::Percent(percent),
                    ..direction(pair)
                });
                testbed.network.cut(CUT, &directions.collect::<Vec<_>>())
            }
            Impairment::BlockPostgres(loss) => {
                let hit = pairs.filter(|(from, _)| self.nodes.contains(from));
                let directions = hit.map(|pair| Direction {
                    source_port: Some(POSTGRES_PORT),
                    loss,
                    ..direction(pair)
                });
                testbed.network.cut(CUT, &directions.collect::<Vec<_>>())
            }
            Impairment::StopPostmaster | Impairment::StopProxy if is_on => {
                pid().map(processes::freeze).map_err(Into::into)
            }
            Impairment::StopPostmaster | Impairment::StopProxy => {
                pid().map(processes::thaw).map_err(Into::into)
            }
            // Before version 15, only parallel queries need them.
            Impairment::RemoveSharedMemory if is_on && crate::plain::major() < 15 => {
                Err("this version starts sessions without shared memory files".into())
            }
            Impairment::RemoveSharedMemory if is_on => {
                // The nodes share /dev/shm, so only the files that this server has mapped are removed.
                let server = testbed.cluster.nodes[self.nodes[0]].postgres.processes();
                let maps = server
                    .iter()
                    .map(|process| std::fs::read_to_string(format!("/proc/{}/maps", process.pid)));
                let maps: String = maps.flatten().collect();
                let files = maps
                    .split_whitespace()
                    .filter(|word| word.starts_with("/dev/shm/PostgreSQL."));
                match files.filter(|file| std::fs::remove_file(file).is_ok()).count() {
                    0 => Err("the server has no files in /dev/shm".into()),
                    _ => Ok(()),
                }
            }
            Impairment::RemoveSharedMemory
            | Impairment::UseAllConnections
            | Impairment::Storm
            | Impairment::LockCatalogs => Ok(()),
        }
    }

    async fn shows(&self, effect: Effect, observer: usize) -> bool {
        let cluster = &self.testbed.cluster;
        let index = self.nodes[0];
        let node = &cluster.nodes[index];
        let conditions = async || cluster.nodes[observer].rest.conditions().await;
        match effect {
            Effect::Condition(code) => conditions()
                .await
                .is_some_and(|all| all.iter().any(|condition| condition.code == code)),
            Effect::LeadershipMoves => cluster.raft_leader().await.is_some_and(|leader| leader != index),
            Effect::AddressMoves => self
                .testbed
                .network
                .holder(VIRTUAL_IP)
                .is_some_and(|holder| holder != index),
            Effect::NoReaders => matches!(node.rest.get("/replica").await, Some((503, _))),
            Effect::Restart => {
                let is_down = |code| {
                    matches!(
                        code,
                        Code::ProxyDown | Code::PostgresDown | Code::ConnectionsFailing
                    )
                };
                self.process().is_some_and(|pid| Some(pid) != self.pid)
                    && conditions()
                        .await
                        .is_some_and(|all| !all.iter().any(|condition| is_down(condition.code)))
            }
            Effect::Replacement => false,
        }
    }
}

impl Drop for ActiveImpairment<'_> {
    fn drop(&mut self) {
        if let Err(why) = self.set(false) {
            eprintln!("could not undo {:?}: {why}", self.impairment);
        }
    }
}
