//! The watchdog is fed while the lease is valid, is disarmed when no process is left, and resets a node whose daemon and guard hang.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::watchdog_device::WatchdogDevice;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, processes};

/// Half of a lease is left for the device to be late in: it is a thread that a busy machine may let wait.
const REQUIRED: &str =
    "watchdog:\n  mode: required\n  device: '{dir}/watchdog'\n  driver: testing\n  safety_margin: -1\n";

/// A cluster in which these nodes have a watchdog; all of them need one.
async fn start_cluster(with: &[usize]) -> (TestCluster, Vec<WatchdogDevice>) {
    let mut cluster = TestCluster::new(
        3,
        Options {
            sections: REQUIRED.to_owned(),
            ..Options::long_lease()
        },
    );
    let devices = with
        .iter()
        .map(|node| WatchdogDevice::open(&cluster.nodes[*node].dir))
        .collect();
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(STARTUP_S).await;
    (cluster, devices)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_primary_pings_the_watchdog_and_it_is_disarmed_after_the_fence() {
    let (cluster, devices) = start_cluster(&[0, 1, 2]).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let armed = |node: usize| devices[node].activity().timeout_ns.is_some();
    cluster
        .until("the primary's device alone is armed", 20, async || {
            (0..3).all(|node| armed(node) == (node == old))
        })
        .await;
    let before = devices[old].activity().disarmed.len();
    cluster.nodes[old].freeze_daemon();
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    clients.await_writes(&cluster).await;
    cluster
        .until("all reaped, so disarmed", 20, async || {
            let seen = devices[old].activity();
            (seen.timeout_ns, seen.disarmed.len()) == (None, before + 1)
        })
        .await;
    let seen = devices[old].activity();
    assert!(seen.resets.is_empty(), "a fence that works resets nothing");
    cluster
        .until("the next primary's device is armed", 20, async || armed(new))
        .await;
    cluster.nodes[old].thaw_daemon();
    cluster.await_streaming(old, RETURN_S).await;
    clients.verify(&cluster).await.0.assert_consistent();
    assert!(devices.iter().all(|device| device.activity().resets.is_empty()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_watchdog_resets_a_node_with_stalled_daemon_and_guard_before_failover() {
    let (mut cluster, devices) = start_cluster(&[0, 1, 2]).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let guard = cluster.nodes[old].guard_pid().expect("a guard runs");
    // PostgreSQL keeps running, and no process can stop it: without the device two nodes would accept writes.
    cluster.nodes[old].freeze_daemon();
    processes::freeze(guard);
    // The old primary accepts writes until the reset, so only those on another primary count.
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    clients.await_writes(&cluster).await;
    let seen = devices[old].activity();
    assert_eq!(seen.resets.len(), 1, "{seen:?}");
    assert!(processes::of(&cluster.nodes[old].dir).is_empty());
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_consistent();
    let first = writes
        .iter()
        .filter(|write| write.node != old && write.is_acked())
        .map(|write| write.ended)
        .min()
        .expect("another node has acknowledged");
    let ahead_ms = first.saturating_sub(seen.resets[0]) / 1_000_000;
    println!("reset {ahead_ms} ms before another node's first acknowledgement");
    assert!(seen.resets[0] < first);
    // The reset killed the daemon, which is reaped only now.
    cluster.nodes[old].reap();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_required_watchdog_is_not_promoted_and_reports_why() {
    let (cluster, _devices) = start_cluster(&[1, 2]).await;
    let primary = cluster.await_primary(20, |_| true).await;
    assert_ne!(primary, 0, "it has no watchdog");
    cluster
        .until("the reason in explain", 20, async || {
            let explain = cluster.nodes[primary].rest.get("/explain").await;
            explain.is_some_and(|(_, text)| {
                text.contains("is required, but it cannot be used: No such file or directory")
            })
        })
        .await;
}
