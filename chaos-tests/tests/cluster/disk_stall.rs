//! Disks that complete no write for longer than the lease.

use crate::{Clients, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, disk};
use std::time::Duration;

/// Three times the default `ttl`.
const STALL: Duration = Duration::from_secs(6);

/// Nodes that write the same WAL tend to stall together. The standbys are then dropped from the quorum, which is a write to the Raft log
/// on the same disks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_disks_do_not_cost_the_primary_its_lease() {
    if let Some(why) = disk::unavailable() {
        matriarch_chaos::skipped!("{why}");
        return;
    }
    let options = Options {
        disk_mib: Some(512),
        ..Options::synchronous("quorum")
    };
    let mut cluster = TestCluster::new(3, options);
    cluster.edit_files(|text| text.replace("/raft\n", "/disk/raft\n"));
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_whole(RETURN_S).await;
    let (primary, leader) = cluster.await_leader_elsewhere(20).await;
    let follower = 3 - primary - leader;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    let clients = Clients::gather(&cluster).await;
    for stalled in [
        vec![leader, follower],
        vec![primary, follower],
        vec![primary, leader, follower],
    ] {
        let stalls: Vec<_> = stalled.iter().map(|node| cluster.disks[*node].stall()).collect();
        let change = format!(r#"{{"retry_timeout": {}}}"#, 10 + stalled.len());
        let write = cluster.nodes[leader].rest.send("PATCH", "/config", &change);
        let _ = tokio::join!(write, tokio::time::sleep(STALL));
        drop(stalls);
        clients.await_flow(&cluster).await;
        assert_eq!(cluster.await_whole(RETURN_S).await, primary, "{stalled:?}");
        let running = cluster.nodes[primary].postgres.postmaster_pid();
        assert_eq!(running, postmaster, "{stalled:?}");
    }
    clients.judge(&cluster).await.0.demand_nothing_lost();
}
