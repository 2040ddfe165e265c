//! Random overlapping faults: there are never two writers, and all nodes recover in the end.

use crate::{Clients, RETURN_S};
use matriarch_chaos::{Options, TestCluster, processes};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Faults of one storm (`STORM_FAULTS`).
const FAULTS: usize = 12;
/// Longest pause between two faults: long enough for a failover, short enough to hit one under way
/// (`STORM_PAUSE_MS`).
const PAUSE_MS: u64 = 3_000;

/// A small generator (xorshift): the same seed makes the same storm, as far as the machine allows.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// The active fault of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
enum InjectedFault {
    None,
    NoDaemon,
    FrozenDaemon,
    Dead,
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

/// Undoes what was done to a node.
fn undo(cluster: &mut TestCluster, node: usize, injected: &mut InjectedFault) {
    match injected {
        InjectedFault::None => {}
        InjectedFault::NoDaemon | InjectedFault::Dead => cluster.nodes[node].start(),
        InjectedFault::FrozenDaemon => cluster.nodes[node].thaw_daemon(),
    }
    *injected = InjectedFault::None;
}

/// Injects a fault into a healthy node. A process that has just exited is skipped.
fn inject(cluster: &mut TestCluster, node: usize, kind: u64, injected: &mut InjectedFault) -> &'static str {
    let victim = &mut cluster.nodes[node];
    let target = match kind {
        0 => victim.postgres.postmaster_pid(),
        1 => victim.guard_pid(),
        _ => None,
    };
    if let Some(pid) = target {
        processes::send(pid, Signal::SIGKILL);
        processes::wait_dead(pid);
        return if kind == 0 {
            "postmaster killed"
        } else {
            "guard killed"
        };
    }
    match kind {
        2 => {
            victim.kill_daemon();
            *injected = InjectedFault::NoDaemon;
            "daemon killed"
        }
        3 => {
            victim.freeze_daemon();
            *injected = InjectedFault::FrozenDaemon;
            "daemon frozen"
        }
        _ => {
            victim.kill_all();
            *injected = InjectedFault::Dead;
            "node killed"
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_never_cause_two_writers_and_all_nodes_recover() {
    let seed = number("STORM_SEED", matriarch_base::clock::boot_ns() | 1);
    let faults = number("STORM_FAULTS", u64::try_from(FAULTS).unwrap());
    let pause_ms = number("STORM_PAUSE_MS", PAUSE_MS);
    let mut rng = Rng(seed);
    let synchronous_mode = match std::env::var("STORM_MODE").as_deref() {
        Ok("on") => Some("on"),
        Ok("quorum") => Some("quorum"),
        _ => None,
    };
    let options = synchronous_mode.map_or_else(Options::default, Options::synchronous);
    let mut cluster = TestCluster::start(3, options).await;
    let clients = Clients::start(&cluster).await;
    let mut states = [InjectedFault::None; 3];
    eprintln!("the storm of seed {seed}, {}", cluster.dir().display());
    for fault in 0..faults {
        let node = usize::try_from(rng.below(3)).unwrap();
        let kind = rng.below(5);
        let what = if states[node] == InjectedFault::None {
            inject(&mut cluster, node, kind, &mut states[node])
        } else {
            undo(&mut cluster, node, &mut states[node]);
            "mended"
        };
        eprintln!("{fault}: {}: {what}", cluster.nodes[node].name);
        tokio::time::sleep(Duration::from_millis(rng.below(pause_ms))).await;
        for node in &mut cluster.nodes {
            let ended = node.exit();
            assert!(ended.is_none(), "seed {seed}: {} gave up: {ended:?}", node.name);
        }
    }
    for (node, injected) in states.iter_mut().enumerate() {
        undo(&mut cluster, node, injected);
    }
    cluster.await_converged(2 * RETURN_S).await;
    clients.await_writes(&cluster).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    eprintln!(
        "{} rows acknowledged by the writer, {} lost in {} faults",
        writes.len(),
        verdict.lost.len(),
        faults
    );
    verdict.assert_consistent();
    if synchronous_mode.is_some() {
        verdict.assert_nothing_lost();
    }
}
