//! Disks that complete no write for longer than the lease.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, disk};
use std::time::Duration;

/// Three times the default `ttl`.
const STALL: Duration = Duration::from_secs(6);

pub(crate) async fn with_disks(options: Options) -> Option<TestCluster> {
    if let Some(why) = disk::unavailable() {
        matriarch_chaos::skipped!("{why}");
        return None;
    }
    let disk_mib = Some(512);
    Some(TestCluster::new(3, Options { disk_mib, ..options }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_primary_whose_processes_cannot_exit_is_replaced() {
    for options in [Options::synchronous("quorum"), Options::default()] {
        let Some(mut cluster) = with_disks(options).await else {
            return;
        };
        cluster.nodes.iter_mut().for_each(Node::start);
        let old = cluster.await_converged(RETURN_S).await;
        let server = &cluster.nodes[old].postgres;
        let clients = Clients::start(&cluster).await;
        let stall = cluster.disks[old].stall();
        let writing = "SELECT bool_or(wait_event ILIKE 'walwrite') FROM pg_stat_activity";
        let is_stuck = async || server.sql(writing).await.as_deref() == Ok("t");
        cluster.until("a blocked write", RETURN_S, is_stuck).await;
        server.kill_postmaster();
        cluster.await_primary(FAILOVER_S, |node| node != old).await;
        clients.await_writes(&cluster).await;
        drop(stall);
        cluster.await_streaming(old, RETURN_S).await;
        clients.verify(&cluster).await.0.assert_consistent();
    }
}

/// Nodes that write the same WAL tend to stall together. The standbys are then dropped from the quorum, which is a write to the Raft log
/// on the same disks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_disks_do_not_cost_the_primary_its_lease() {
    let Some(mut cluster) = with_disks(Options::synchronous("quorum")).await else {
        return;
    };
    cluster.edit_files(|text| text.replace("/raft\n", "/disk/raft\n"));
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(RETURN_S).await;
    let (primary, leader) = cluster.await_separate_raft_leader(20).await;
    let follower = 3 - primary - leader;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    let clients = Clients::start(&cluster).await;
    for stalled in [
        vec![leader, follower],
        vec![primary, follower],
        vec![primary, leader, follower],
    ] {
        let stalls: Vec<_> = stalled.iter().map(|node| cluster.disks[*node].stall()).collect();
        let change = format!(
            r#"{{"retry_timeout": {}}}"#,
            10 + stalled.iter().map(|node| 1 << node).sum::<u32>()
        );
        let write = cluster.nodes[leader].rest.send("PATCH", "/config", &change);
        let _ = tokio::join!(write, tokio::time::sleep(STALL));
        drop(stalls);
        clients.await_writes(&cluster).await;
        assert_eq!(cluster.await_converged(RETURN_S).await, primary, "{stalled:?}");
        let running = cluster.nodes[primary].postgres.postmaster_pid();
        assert_eq!(running, postmaster, "{stalled:?}");
    }
    clients.verify(&cluster).await.0.assert_nothing_lost();
}
