//! PostgreSQL is told to stop by somebody else than its daemon: a person, an init system, a distribution's tool.

use crate::{Clients, RETURN_S};
use matriarch_chaos::{Options, TestCluster, processes};
use nix::sys::signal::Signal;

/// SIGTERM: nobody new is let in, and whoever is there may stay for ever, the daemon's own session too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_recovers_from_an_external_smart_shutdown() {
    let cluster = TestCluster::grown(3, Options::calm()).await;
    let (old, _) = cluster.await_leader_elsewhere(20).await;
    let crowd = Clients::gather(&cluster).await;
    for node in [old, cluster.others(old)[0]] {
        let before = cluster.nodes[node].postgres.postmaster_pid().unwrap();
        let (_idle, connection) = cluster.nodes[node]
            .postgres
            .client_config()
            .connect(tokio_postgres::NoTls)
            .await
            .unwrap();
        tokio::spawn(connection);
        processes::send(before, Signal::SIGTERM);
        cluster
            .until("the end of the old server", RETURN_S, async || {
                !processes::is_alive(before)
            })
            .await;
        crowd.await_flow(&cluster).await;
        cluster.await_whole(RETURN_S).await;
    }
    crowd.judge(&cluster).await.0.demand_nothing_lost();
}
