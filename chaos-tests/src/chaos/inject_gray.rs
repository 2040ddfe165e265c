//! Partial failures, and the controls that must not change the primary.
//!
//! Each runs alone on a healthy cluster, and lasts until its expected effects were seen. A client that opens a new session for every
//! commit, at the virtual IP if there is one, tells whether the primary was replaced and how long writes paused.

use crate::addresses::POSTGRES_PORT;
use crate::chaos::Error;
use crate::chaos::fault::{Fault, InjectedFault};
use crate::chaos::network::{Direction, PacketLoss, Port};
use crate::chaos::production::{VIRTUAL_IP, poll};
use crate::chaos::testbed::{NODES, Testbed, seconds};
use crate::processes;
use matriarch_base::clock::boot_ns;
use matriarch_core::cluster::Code;
use matriarch_core::health::Health;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_postgres::{NoTls, SimpleQueryMessage};

const NS: u64 = 1_000_000_000;
/// Limit for a healthy cluster before a fault, and for a commit after it.
const PATIENCE: Duration = Duration::from_secs(120);
/// The name of the cut in the switch; there is only one at a time.
const CUT: &str = "gray";

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    FreezeDisk,
    LimitDisk,
    LosePackets(u8),
    BlockPostgres,
    DownClientLink,
    StopPostmaster,
    RemoveSharedMemory,
    StopProxy,
}

/// Which nodes it happens to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Primary,
    RaftLeader,
    /// Either standby.
    Standby,
    All,
}

/// An effect that must be seen while the fault lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// A new session commits on another server.
    Replacement,
    Condition(Code),
    LeadershipMoves,
    NoReaders,
    /// The stopped or broken process is gone, and its successor works.
    Restart,
}

/// A fault: the harm, its target, its least duration, and its effects, each with its bound. Times are in seconds. Without
/// [`Effect::Replacement`], the primary's server must keep running.
struct Case(Harm, Target, u64, &'static [(Effect, u64)]);

fn case(fault: Fault, is_synchronous: bool) -> Option<Case> {
    use Effect::{Condition, LeadershipMoves, NoReaders, Replacement, Restart};
    use Harm::{
        BlockPostgres, DownClientLink, FreezeDisk, LimitDisk, LosePackets, RemoveSharedMemory,
        StopPostmaster, StopProxy,
    };
    use Target::{All, Primary, RaftLeader, Standby};
    Some(match fault {
        Fault::HungDisk => Case(FreezeDisk, Primary, 0, &[(Replacement, 15)]),
        Fault::HungPostmaster => Case(StopPostmaster, Primary, 0, &[(Replacement, 15)]),
        Fault::NoSharedMemory => Case(RemoveSharedMemory, Primary, 0, &[(Replacement, 15)]),
        Fault::ClientLink => Case(DownClientLink, Primary, 0, &[(Replacement, 8)]),
        Fault::BlockedPort if is_synchronous => Case(BlockPostgres, Primary, 0, &[(Replacement, 30)]),
        Fault::BlockedPort => Case(
            BlockPostgres,
            Primary,
            15,
            &[(Condition(Code::ReplicationLinkDown), 30)],
        ),
        Fault::SlowDisk => Case(LimitDisk, Primary, 15, &[(Condition(Code::DiskSlow), 15)]),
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
        Fault::HungProxy => Case(StopProxy, Standby, 0, &[(Restart, 15)]),
        Fault::BriefDiskHang => Case(FreezeDisk, Primary, 6, &[]),
        Fault::AllDisksHang => Case(FreezeDisk, All, 15, &[]),
        Fault::BriefClientLink => Case(DownClientLink, Primary, 2, &[]),
        Fault::AllClientLinks => Case(DownClientLink, All, 8, &[]),
        Fault::LightLoss => Case(LosePackets(10), All, 15, &[]),
        _ => return None,
    })
}

/// Whether this file injects the fault.
pub fn is_gray(fault: Fault) -> bool {
    case(fault, true).is_some()
}

/// Injects one of these faults, and undoes it. A missing or late effect is a violation.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let is_synchronous = testbed.cluster.options.synchronous_mode.is_some();
    let Case(harm, target, least_s, effects) = case(fault, is_synchronous).ok_or("not a partial failure")?;
    let (primary, leader) = await_proven(testbed).await?;
    let nodes = match target {
        Target::Primary => vec![primary],
        Target::RaftLeader => vec![leader],
        Target::Standby => vec![testbed.cluster.others(primary)[usize::from(pick % 2 == 1)]],
        Target::All => (0..NODES).collect(),
    };
    let client = Client::start(testbed);
    let server = client.await_commit(0).await?;
    let mut injected = InjectedFault::new(fault, nodes.clone(), String::new(), Vec::new());
    let harmed = Harmed::new(testbed, harm, &nodes)?;
    let (since, mut awaited, mut notes, mut violations) =
        (boot_ns(), effects.to_vec(), Vec::new(), Vec::new());
    while !awaited.is_empty() || boot_ns() < since + least_s * NS {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for (effect, bound_s) in std::mem::take(&mut awaited) {
            let is_seen = match effect {
                Effect::Replacement => client.commits().iter().any(|(_, other)| *other != server),
                _ => harmed.shows(effect, primary).await,
            };
            let took = boot_ns() - since;
            if is_seen {
                notes.push(format!("{effect:?} after {:.1} s", seconds(took)));
            } else if took > testbed.slack * bound_s * NS {
                violations.push(format!("no {effect:?} within {} s", testbed.slack * bound_s));
            } else {
                awaited.push((effect, bound_s));
            }
        }
    }
    drop(harmed);
    let last = client.await_commit(boot_ns()).await?;
    if last != server && effects.iter().all(|(effect, _)| *effect != Effect::Replacement) {
        violations.push("the primary was replaced needlessly".to_owned());
    }
    let commits = client.commits();
    let pause = commits
        .windows(2)
        .map(|pair| pair[1].0 - pair[0].0)
        .max()
        .unwrap_or(0);
    notes.push(format!("new sessions paused for {:.1} s", seconds(pause)));
    injected.witness = format!("{harm:?} on {nodes:?}: {}", notes.join(", "));
    testbed.violations.extend(
        violations
            .into_iter()
            .map(|violation| format!("{}: {violation}", fault.name())),
    );
    Ok(injected)
}

/// Waits until the standbys are redundant and all members have passed their self-tests; returns the primary and the Raft leader.
async fn await_proven(testbed: &Testbed) -> Result<(usize, usize), Error> {
    poll(
        "members that have passed their self-tests",
        PATIENCE,
        async || {
            let primary = super::inject_data::await_redundancy(testbed).await?;
            let status = testbed.cluster.nodes[primary].rest.get("/status").await;
            let health = status.and_then(|(_, text)| serde_json::from_str::<Health>(&text).ok());
            let is_proven = health.is_some_and(|health| {
                let passes = |tests: &matriarch_core::cluster::SelfTests| tests.unproven.is_empty();
                // An earlier release reports none.
                health.members.iter().all(|member| {
                    member.loss_is_survived == Some(true) && member.self_tests.as_ref().is_none_or(passes)
                })
            });
            let leader = testbed.cluster.raft_leader().await;
            Ok(leader
                .filter(|leader| is_proven && *leader != primary)
                .map(|leader| (primary, leader)))
        },
    )
    .await
}

/// A harm that is undone when this is dropped, also in a panic.
struct Harmed<'a> {
    testbed: &'a Testbed,
    harm: Harm,
    nodes: &'a [usize],
    /// The process that was stopped or broken.
    pid: Option<i32>,
}

impl<'a> Harmed<'a> {
    fn new(testbed: &'a Testbed, harm: Harm, nodes: &'a [usize]) -> Result<Self, Error> {
        let mut harmed = Self {
            testbed,
            harm,
            nodes,
            pid: None,
        };
        harmed.pid = harmed.process();
        harmed.set(true)?;
        Ok(harmed)
    }

    fn process(&self) -> Option<i32> {
        let node = &self.testbed.cluster.nodes[self.nodes[0]];
        match self.harm {
            Harm::StopProxy => node.proxy_pid(),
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
        let way = |(from, to)| Direction::one(Port::Node(from), Port::Node(to));
        match self.harm {
            Harm::FreezeDisk => each(&|node| testbed.disk(node)?.set_frozen(is_on)),
            Harm::LimitDisk => each(&|node| {
                testbed
                    .disk(node)?
                    .limit_iops(&*testbed.freezer(node)?, is_on.then_some(2))
            }),
            Harm::DownClientLink => each(&|node| testbed.network.set_client_link(node, !is_on)),
            Harm::LosePackets(_) | Harm::BlockPostgres if !is_on => testbed.network.heal(CUT),
            Harm::LosePackets(percent) => {
                let hit = pairs.filter(|(from, to)| self.nodes.contains(from) || self.nodes.contains(to));
                let ways = hit.map(|pair| Direction {
                    loss: PacketLoss::Percent(percent),
                    ..way(pair)
                });
                testbed.network.cut(CUT, &ways.collect::<Vec<_>>())
            }
            Harm::BlockPostgres => {
                let hit = pairs.filter(|(from, _)| self.nodes.contains(from));
                let ways = hit.map(|pair| Direction {
                    source_port: Some(POSTGRES_PORT),
                    ..way(pair)
                });
                testbed.network.cut(CUT, &ways.collect::<Vec<_>>())
            }
            Harm::StopPostmaster | Harm::StopProxy if is_on => {
                pid().map(processes::freeze).map_err(Into::into)
            }
            Harm::StopPostmaster | Harm::StopProxy => pid().map(processes::thaw).map_err(Into::into),
            Harm::RemoveSharedMemory if is_on => {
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
                    // Before version 15, only parallel queries need them.
                    _ if crate::plain::major() < 15 => {
                        Err("this version starts sessions without shared memory files".into())
                    }
                    0 => Err("the server has no files in /dev/shm".into()),
                    _ => Ok(()),
                }
            }
            Harm::RemoveSharedMemory => Ok(()),
        }
    }

    async fn shows(&self, effect: Effect, primary: usize) -> bool {
        let (cluster, index) = (&self.testbed.cluster, self.nodes[0]);
        let node = &cluster.nodes[index];
        let conditions = async || cluster.nodes[primary].rest.conditions().await;
        match effect {
            Effect::Condition(code) => conditions()
                .await
                .is_some_and(|all| all.iter().any(|condition| condition.code == code)),
            Effect::LeadershipMoves => cluster.raft_leader().await.is_some_and(|leader| leader != index),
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

impl Drop for Harmed<'_> {
    fn drop(&mut self) {
        if let Err(why) = self.set(false) {
            eprintln!("could not undo {:?}: {why}", self.harm);
        }
    }
}

/// Tries five times a second to commit in a new session.
struct Client {
    /// When each commit was acknowledged, and the start time of its server.
    commits: Arc<Mutex<Vec<(u64, String)>>>,
    _task: JoinSet<()>,
}

impl Client {
    fn start(testbed: &Testbed) -> Self {
        let addresses: Vec<Ipv4Addr> = match testbed.production {
            Some(_) => vec![VIRTUAL_IP],
            None => testbed.cluster.nodes.iter().map(|node| node.ip).collect(),
        };
        let commits = Arc::<Mutex<Vec<_>>>::default();
        let shared = Arc::clone(&commits);
        let task = JoinSet::from_iter([async move {
            let mut attempts = JoinSet::new();
            loop {
                for address in addresses.clone() {
                    let commits = Arc::clone(&shared);
                    attempts.spawn(async move {
                        if let Ok(Some(server)) =
                            tokio::time::timeout(Duration::from_secs(3), commit(address)).await
                        {
                            commits.lock().unwrap().push((boot_ns(), server));
                        }
                    });
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
                // Blocked sessions must not use up the server's connections.
                while attempts.len() >= 4 * addresses.len() {
                    attempts.join_next().await;
                }
            }
        }]);
        Self { commits, _task: task }
    }

    fn commits(&self) -> Vec<(u64, String)> {
        self.commits.lock().unwrap().clone()
    }

    /// Waits for a commit after `since`, and returns its server.
    async fn await_commit(&self, since: u64) -> Result<String, Error> {
        poll("a commit", PATIENCE, async || {
            Ok(self
                .commits()
                .pop()
                .filter(|(at, _)| *at > since)
                .map(|(_, server)| server))
        })
        .await
    }
}

/// Commits a WAL record, and returns the start time of the server.
async fn commit(address: Ipv4Addr) -> Option<String> {
    const SQL: &str = "SELECT pg_postmaster_start_time(), pg_logical_emit_message(true, 'chaos', '') WHERE NOT pg_is_in_recovery()";
    let target = format!("host={address} port={POSTGRES_PORT} user=postgres connect_timeout=1");
    let (client, connection) = tokio_postgres::connect(&target, NoTls).await.ok()?;
    let messages = tokio::select! {
        messages = client.simple_query(SQL) => messages.ok()?,
        _ = connection => return None,
    };
    messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    })
}
