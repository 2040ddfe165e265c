//! Interrupted clones and rewinds: their leftovers must never be started, and never block the node.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, processes, writer};
use nix::sys::signal::Signal;

async fn freeze_program(cluster: &TestCluster, node: usize, program: &str) -> i32 {
    freeze_matching(cluster, node, program, |process| process.program() == program).await
}

/// Looks for a process of a node without pause, since it may live for a moment only, and freezes it.
pub(crate) async fn freeze_matching(
    cluster: &TestCluster,
    node: usize,
    what: &str,
    is_it: impl Fn(&processes::Process) -> bool,
) -> i32 {
    let deadline = matriarch_base::clock::boot_ns() + 60_000_000_000;
    loop {
        let found = processes::of(&cluster.nodes[node].dir)
            .into_iter()
            .find(|process| is_it(process));
        if let Some(process) = found {
            processes::send(process.pid, Signal::SIGSTOP);
            if processes::await_stopped(process.pid) {
                return process.pid;
            }
        }
        assert!(
            matriarch_base::clock::boot_ns() < deadline,
            "no {what} was seen\n{}",
            cluster.diagnostics().await
        );
        tokio::task::yield_now().await;
    }
}

/// A cluster of two of three nodes with enough rows that a copy takes some seconds; the third has never run.
async fn two_of_three() -> (TestCluster, usize) {
    let options = Options {
        postgresql: "  basebackup:\n  - max-rate: '10M'\n".to_owned(),
        ..Options::default()
    };
    let mut cluster = TestCluster::new(3, options);
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.bootstrap_without(2).await;
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    cluster.await_streaming(1 - primary, STARTUP_S).await;
    writer::prepare(&cluster).await;
    cluster.nodes[primary]
        .postgres
        .sql("INSERT INTO writer_rows SELECT 9, n FROM generate_series(1, 400000) AS n")
        .await
        .unwrap();
    // A standby that lags by more than `maximum_lag_on_failover` is not promoted.
    cluster.await_streaming(1 - primary, STARTUP_S).await;
    (cluster, primary)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_killed_during_its_base_backup_starts_over() {
    let (mut cluster, _) = two_of_three().await;
    for _ in 0..3 {
        cluster.nodes[2].start();
        freeze_program(&cluster, 2, "pg_basebackup").await;
        cluster.nodes[2].kill_all();
        assert!(cluster.nodes[2].postgres.processes().is_empty());
    }
    cluster.nodes[2].start();
    cluster.await_streaming(2, RETURN_S).await;
    let rows = cluster.nodes[2]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer = 9")
        .await
        .unwrap();
    assert_eq!(rows, "400000");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_base_backup_orphaned_by_a_killed_daemon_does_not_disturb_the_next_one() {
    let (mut cluster, _) = two_of_three().await;
    cluster.nodes[2].start();
    let tool = freeze_program(&cluster, 2, "pg_basebackup").await;
    cluster.nodes[2].kill_daemon();
    cluster.nodes[2].start();
    // The old one wakes up beside the new daemon's, if that has not ended it already.
    cluster
        .until("the next copy", 30, async || {
            let is_another = |p: &processes::Process| p.program() == "pg_basebackup" && p.pid != tool;
            !processes::is_alive(tool) || processes::of(&cluster.nodes[2].dir).iter().any(is_another)
        })
        .await;
    if processes::is_alive(tool) {
        processes::thaw(tool);
    }
    cluster.await_streaming(2, RETURN_S).await;
    let rows = cluster.nodes[2]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer = 9")
        .await
        .unwrap();
    assert_eq!(rows, "400000");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_of_a_base_backup_dies_and_the_node_finds_another() {
    let (mut cluster, primary) = two_of_three().await;
    cluster.nodes[2].start();
    let tool = freeze_program(&cluster, 2, "pg_basebackup").await;
    // The newcomer must be a voter: until then the primary is one of the two that are a majority.
    cluster
        .until("the newcomer among the voters", 20, async || {
            let voters = cluster.nodes[1 - primary].rest.voters().await;
            voters.is_some_and(|all| all.contains_key("node3"))
        })
        .await;
    cluster.nodes[primary].kill_all();
    if processes::is_alive(tool) {
        processes::thaw(tool);
    }
    cluster.await_primary(FAILOVER_S, |i| i == 1 - primary).await;
    cluster.await_streaming(2, RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_killed_during_pg_rewind_still_becomes_a_consistent_replica() {
    // The leader may or may not know of the rows that only the lost primary has.
    let options = Options::default().with("maximum_lag_on_failover: 1073741824");
    let mut cluster = TestCluster::start(3, options).await;
    let old = cluster.await_primary(20, |_| true).await;
    writer::prepare(&cluster).await;
    for node in cluster.others(old) {
        cluster.nodes[node].postgres.cut_stream().await;
    }
    cluster.nodes[old]
        .postgres
        .sql("INSERT INTO writer_rows SELECT -1, n FROM generate_series(1, 400000) AS n")
        .await
        .unwrap();
    cluster.nodes[old].kill_all();
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    cluster.nodes[old].start();
    freeze_program(&cluster, old, "pg_rewind").await;
    cluster.nodes[old].kill_all();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
    let diverged_rows = cluster.nodes[old]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer = -1")
        .await
        .unwrap();
    assert_eq!(diverged_rows, "0", "rows of the dead timeline are still there");
    cluster.nodes[old]
        .postgres
        .sql("SELECT count(*) FROM pg_class")
        .await
        .expect("the replica reads its catalogue");
}
