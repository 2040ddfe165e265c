//! PostgreSQL is stopped externally: by an operator, an init system or a distribution's tool.

use crate::{Clients, RETURN_S};
use matriarch_chaos::{Options, TestCluster, processes};
use nix::sys::signal::Signal;

/// Requests a smart shutdown while a session is open, so that only the daemon can complete it, and waits for the end.
async fn stop_externally(cluster: &TestCluster, node: usize) {
    let postmaster = cluster.nodes[node].postgres.postmaster_pid().unwrap();
    let _idle = crate::promotion::session(&cluster.nodes[node], "SELECT").await;
    processes::send(postmaster, Signal::SIGTERM);
    let has_exited = async || !processes::is_alive(postmaster);
    cluster
        .until("the end of the old server", RETURN_S, has_exited)
        .await;
}

/// SIGTERM: new connections are refused, and existing ones may stay indefinitely, including the daemon's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_recovers_from_an_external_smart_shutdown() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    for node in [old, cluster.others(old)[0]] {
        stop_externally(&cluster, node).await;
        clients.await_writes(&cluster).await;
        cluster.await_converged(RETURN_S).await;
    }
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// The outcome must not depend on whether the daemon sees the shutdown in progress, as it does on a busy machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_patronis_ttl_a_primary_that_is_stopped_externally_restarts_in_place() {
    let options = Options {
        ttl: 30.0,
        ..Options::default()
    };
    let cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    stop_externally(&cluster, old).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, old);
    assert_eq!(cluster.patroni_field(old, "/timeline").await, "1");
}
