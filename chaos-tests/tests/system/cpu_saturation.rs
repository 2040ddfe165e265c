//! CPU saturation causes no failover. No other test runs meanwhile. `make bench-calm` runs for minutes, with more processes and with
//! busy queries.

use matriarch_chaos::cpu_load::{self, CpuLoad, Load};
use matriarch_chaos::{Options, TestCluster, Writer, writer};
use std::time::Duration;

/// Without real-time threads the lease was lost within seven seconds.
const LOADED: Duration = Duration::from_secs(12);
const WAIT_LIMIT_S: u64 = 120;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_keeps_its_lease_under_forty_busy_processes() {
    if !matriarch_base::sys::permits_real_time() {
        matriarch_chaos::skipped!("real-time priority is not permitted here");
        return;
    }
    cpu_load::pin_to_one_cpu();
    let options = Options {
        synchronous_mode: Some("quorum"),
        services: true,
        ..Options::default()
    };
    let cluster = TestCluster::start(3, options).await;
    writer::prepare(&cluster).await;
    let (primary, _) = cluster.await_separate_raft_leader(WAIT_LIMIT_S).await;
    let epoch = cluster.patroni_field(primary, "/matriarch/epoch").await;
    let pid = cluster.nodes[primary].postgres.postmaster_pid();
    let background_load = CpuLoad::start(Load::Processes(40), &cluster, primary).await;
    let client = Writer::start(&cluster);
    tokio::time::sleep(LOADED).await;
    client.await_writes(&cluster, 3, WAIT_LIMIT_S).await;
    drop(background_load);
    assert_eq!(
        cluster.patroni_field(primary, "/matriarch/epoch").await,
        epoch,
        "the primary changed"
    );
    assert_eq!(
        cluster.nodes[primary].postgres.postmaster_pid(),
        pid,
        "PostgreSQL was stopped"
    );
    assert_eq!(client.connections(), 1, "the client was thrown out");
    client.stop().await;
}
