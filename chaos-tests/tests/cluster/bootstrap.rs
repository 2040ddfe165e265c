//! Empty nodes become one cluster, whatever the order in which they are started.

use crate::{Clients, FAILOVER_S};
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{Options, STARTUP_S, TestCluster};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// Starts the nodes in this order with this pause, and checks that they are one cluster with one primary.
async fn bootstrap_in_order(order: [usize; 3], pause: Duration) {
    let mut cluster = TestCluster::new(3, Options::default());
    for node in order {
        cluster.nodes[node].start();
        tokio::time::sleep(pause).await;
    }
    let primary = cluster.await_converged(STARTUP_S).await;
    assert_one_cluster(&cluster, primary).await;
}

/// Exactly one PostgreSQL accepts writes, and all are copies of one database.
async fn assert_one_cluster(cluster: &TestCluster, primary: usize) {
    let mut identifiers = Vec::new();
    for (i, node) in cluster.nodes.iter().enumerate() {
        let in_recovery = node.postgres.sql("SELECT pg_is_in_recovery()").await.unwrap();
        assert_eq!(
            in_recovery == "f",
            i == primary,
            "{} in recovery: {in_recovery}",
            node.name
        );
        identifiers.push(
            node.postgres
                .sql("SELECT system_identifier FROM pg_control_system()")
                .await
                .unwrap(),
        );
    }
    identifiers.dedup();
    assert_eq!(identifiers.len(), 1, "different databases: {identifiers:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_empty_nodes_started_at_once_bootstrap_one_primary() {
    bootstrap_in_order([0, 1, 2], Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_empty_nodes_started_in_reverse_with_delays_bootstrap_one_primary() {
    bootstrap_in_order([2, 1, 0], Duration::from_millis(1500)).await;
}

/// Runs a command on a node with this standard input. Returns whether it succeeded, and its output.
async fn matriarch(cluster: &TestCluster, node: usize, words: &[&str], typed: &str) -> (bool, String) {
    let mut command = tokio::process::Command::new(matriarch_binary());
    command.arg("-c").arg(cluster.nodes[node].file()).args(words);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // It may have exited without prompting.
    let _ = child.stdin.take().unwrap().write_all(typed.as_bytes()).await;
    let output = child.wait_with_output().await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_cannot_bootstrap_and_two_of_three_need_operator_confirmation() {
    let mut cluster = TestCluster::new(3, Options::default());
    cluster.nodes[1].start();
    // Long enough for a node to do something wrong: three leases.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(
        cluster.nodes[1].postgres.postmaster_pid().is_none(),
        "a minority has started PostgreSQL"
    );
    assert!(
        !cluster.nodes[1].data_dir().join("PG_VERSION").exists(),
        "a minority has made a database"
    );
    cluster.nodes[2].start();
    let (ip, port) = cluster.nodes[0].peer_addr();
    let absent = format!("{ip}:{port}");
    let without = format!("bootstrap --without {absent}");
    cluster
        .until("`list` shows the missing node", STARTUP_S, async || {
            matriarch(&cluster, 2, &["list"], "").await.1.contains(&without)
        })
        .await;
    let words = ["bootstrap", "--without", &absent];
    let (done, text) = matriarch(&cluster, 2, &words, "another\n").await;
    assert!(!done && text.contains("cluster name does not match"), "{text}");
    for node in [1, 2] {
        let created = cluster.nodes[node].data_dir().join("PG_VERSION").exists();
        assert!(!created, "a database was made although the third may have one");
    }
    let scope = cluster.nodes[2].rest.patroni("/patroni/scope").await.unwrap();
    let (done, text) = matriarch(&cluster, 2, &words, &format!("{scope}\n")).await;
    assert!(done, "{text}");
    let first = cluster.await_primary(STARTUP_S, |_| true).await;
    cluster.nodes[0].start();
    let primary = cluster.await_converged(STARTUP_S).await;
    assert_eq!(primary, first, "the newcomer moved the primary");
    assert_one_cluster(&cluster, primary).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_clone_and_stream_and_every_row_reaches_them() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    clients.await_writes(&cluster).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    for replica in cluster.others(primary) {
        cluster.await_streaming(replica, 20).await;
        matriarch_chaos::oracle::verify(&cluster, replica, &writes)
            .await
            .assert_nothing_lost();
    }
    cluster
        .until("each replica streams from a slot of its own", 20, async || {
            let slots = "SELECT count(*) FROM pg_replication_slots WHERE active";
            cluster.nodes[primary].postgres.sql(slots).await.as_deref() == Ok("2")
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_holds_no_data_and_its_vote_allows_a_failover() {
    let options = Options {
        witness: Some(2),
        ..Options::default()
    };
    let mut cluster = TestCluster::start(3, options).await;
    let old = cluster.await_primary(20, |_| true).await;
    assert!(
        cluster.nodes[2].postgres.processes().is_empty(),
        "a witness runs PostgreSQL"
    );
    let clients = Clients::start(&cluster).await;
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert_ne!(new, 2, "a witness became primary");
    clients.verify(&cluster).await.0.assert_consistent();
    cluster.nodes[2].terminate();
    cluster.nodes[2].await_exit().await;
}
