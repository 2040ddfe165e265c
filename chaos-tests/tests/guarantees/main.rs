//! Each guarantee (P1 to P13 and P15 in `docs/design.md`) and each procedure once, on the files of `matriarch init`. This is part of
//! `make test`.
//!
//! Only addresses, paths and passwords are changed in those files; the timings are the ones that users get. Operators' actions go
//! through the command line, and must succeed at the first attempt. Variants belong in `tests/cluster`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "test code: an expectation that fails ends the test with its message"
)]

mod failures;
mod procedures;

use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Clients, Node, STARTUP_S, TestCluster, generated, plain};

/// Ten times what a failover and the return of the failed node take.
const WAIT_S: u64 = 90;

/// Starts a cluster that `init` has configured with these options.
async fn start(count: usize, options: &str) -> TestCluster {
    let mut cluster = generated::cluster(count, options, |_| {}).await;
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(STARTUP_S).await;
    cluster
}

/// Waits until all standbys are in the settled quorum, and returns the primary.
async fn await_redundancy(cluster: &TestCluster) -> usize {
    let is_redundant = async || {
        let primary = cluster.await_converged(WAIT_S).await;
        let sql =
            "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'";
        let standbys = cluster.nodes[primary].postgres.sql(sql).await.ok()?;
        (standbys == (cluster.nodes.len() - 1).to_string() && cluster.is_converged().await).then_some(primary)
    };
    cluster
        .find("all standbys are synchronous", WAIT_S, is_redundant)
        .await
}

/// Checks that nothing acknowledged is lost, that two servers never accepted writes at once, and that all copies are equal.
async fn audit(cluster: &TestCluster, clients: Clients) {
    clients.await_writes(cluster).await;
    clients.verify(cluster).await.0.assert_nothing_lost();
    compare_copies(cluster).await;
}

/// Compares the members with pg_dump, and checks their indexes with amcheck.
async fn compare_copies(cluster: &TestCluster) {
    const AMCHECK: &str = "SELECT count(bt_index_check(indexrelid, true)) FROM pg_index";
    cluster.sql("CREATE EXTENSION IF NOT EXISTS amcheck").await;
    let primary = cluster.await_converged(WAIT_S).await;
    let expected = dump(&cluster.nodes[primary].ip.to_string(), POSTGRES_PORT);
    for standby in cluster.others(primary) {
        cluster.await_streaming(standby, WAIT_S).await;
        let node = &cluster.nodes[standby];
        assert!(
            dump(&node.ip.to_string(), POSTGRES_PORT) == expected,
            "{} differs from the primary",
            node.name
        );
        node.postgres.sql(AMCHECK).await.unwrap();
    }
}

/// The lines of a dump, without its random key.
fn dump(host: &str, port: u16) -> Vec<String> {
    let text = plain::run(
        "pg_dump",
        &[&format!(
            "host={host} port={port} user=postgres password={PASSWORD}"
        )],
    );
    text.lines()
        .filter(|line| !line.contains("restrict "))
        .map(str::to_owned)
        .collect()
}
