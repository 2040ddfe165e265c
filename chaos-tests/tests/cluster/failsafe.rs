//! Failsafe mode: the only voter is a witness, and it is down.

use crate::{Clients, FAILOVER_S, MIN_WRITES, RETURN_S};
use matriarch_chaos::Options;
use matriarch_chaos::{TestCluster, Writer};
use std::time::Duration;

/// Three times the lease: without the members' promises no row would be written any more.
const LONG: Duration = Duration::from_secs(18);

#[tokio::test]
async fn failsafe_mode_keeps_the_primary_while_no_voter_is_reachable() {
    let options = Options {
        witness: Some(2),
        only_witness_votes: true,
        ..Options::long_lease().with("failsafe_mode: true")
    };
    let cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
    let standby = 1 - primary;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[2].freeze_daemon();
    tokio::time::sleep(LONG).await;
    clients.await_writes(&cluster).await;
    let active = cluster.nodes[primary]
        .rest
        .patroni("/failsafe_mode_is_active")
        .await;
    assert_eq!(active.as_deref(), Some("true"));
    // A member that cannot promise might take over as soon as a voter is back: the primary stops.
    cluster.nodes[standby].freeze_daemon();
    stops(&cluster, primary, &clients.writer).await;
    // All nodes are back: the same primary continues, or a standby that has all its WAL.
    cluster.nodes[standby].thaw_daemon();
    cluster.nodes[2].thaw_daemon();
    clients.await_writes(&cluster).await;
    cluster.await_converged(RETURN_S).await;
    let (verdict, _) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
}

/// Waits until the primary has stopped and no other node accepts writes.
async fn stops(cluster: &TestCluster, primary: usize, writer: &Writer) {
    cluster
        .until("the primary stops", FAILOVER_S, async || {
            cluster.nodes[primary].postgres.sql("SELECT 1").await.is_err()
        })
        .await;
    let since = matriarch_base::clock::boot_ns();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(writer.acked_since(since) < MIN_WRITES, "a node accepts writes");
}
