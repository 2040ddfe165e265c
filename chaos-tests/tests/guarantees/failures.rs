//! The guarantees under failures.

use crate::{WAIT_S, audit, await_redundancy, start};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::{Clients, TestCluster};
use std::time::Duration;

/// Longer than a failover by an expired lease. An action that must not happen is awaited for this long.
const QUIET: Duration = Duration::from_secs(6);

const SUSPEND: &str = "edit-config -s synchronous_mode_strict_suspended=true";

async fn assert_no_promotion(cluster: &TestCluster, standbys: &[usize]) {
    tokio::time::sleep(QUIET).await;
    for standby in standbys {
        let node = &cluster.nodes[*standby];
        let ask = async || node.postgres.sql("SELECT pg_is_in_recovery()").await.ok();
        let answer = cluster.find("a response of the standby", WAIT_S, ask).await;
        assert_eq!(answer, "t", "{} was promoted", node.name);
    }
}

/// P2, P5 and P11.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes_of_the_primary_lose_nothing_and_the_cluster_becomes_healthy_again() {
    let mut cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[await_redundancy(&cluster).await]
        .postgres
        .kill_postmaster();
    clients.await_writes(&cluster).await;

    let old = await_redundancy(&cluster).await;
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(WAIT_S, |node| node != old).await;
    let names = cluster.nodes[new]
        .postgres
        .sql("SHOW synchronous_standby_names")
        .await;
    assert!(
        names.as_ref().is_ok_and(|names| names.starts_with("ANY 1")),
        "the new primary has no quorum: {names:?}"
    );
    clients.await_writes(&cluster).await;
    let is_reported = async || cluster.nodes[new].try_command("status").await.0 != 0;
    cluster
        .until("status reports the lost member", WAIT_S, is_reported)
        .await;

    cluster.nodes[old].start();
    audit(&cluster, clients).await;
    let is_healthy = async || {
        cluster.nodes[old]
            .rest
            .conditions()
            .await
            .is_some_and(|all| all.is_empty())
    };
    cluster
        .until("no condition is reported", 2 * WAIT_S, is_healthy)
        .await;
}

/// P1 and P6.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_whose_daemon_hangs_is_fenced_and_does_not_resume_its_epoch() {
    let cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    let old = await_redundancy(&cluster).await;
    cluster.nodes[old].freeze_daemon();
    let promoted = async || {
        for standby in cluster.others(old) {
            if cluster.nodes[standby].rest.is_primary().await {
                return true;
            }
        }
        false
    };
    cluster.until("another primary", WAIT_S, promoted).await;
    let is_stopped = async || cluster.nodes[old].postgres.processes().is_empty();
    assert!(
        cluster.holds_within(WAIT_S / 3, is_stopped).await,
        "the former primary runs without a lease"
    );
    cluster.nodes[old].thaw_daemon();
    audit(&cluster, clients).await;
}

/// P2 and P3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_lacks_acknowledged_commits_is_not_promoted() {
    let mut cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    let old = await_redundancy(&cluster).await;
    let lagging = cluster.others(old)[0];
    let receiver = cluster.nodes[lagging].postgres.freeze_receiver();
    clients.await_writes(&cluster).await;
    cluster.nodes[old].kill_all();
    cluster.nodes[lagging].postgres.discard_receiver(receiver);
    clients.await_writes(&cluster).await;
    cluster.nodes[old].start();

    // Without any standby, nothing is acknowledged until an operator suspends strict mode.
    let old = await_redundancy(&cluster).await;
    cluster.sql("ALTER ROLE replicator NOLOGIN").await;
    for standby in cluster.others(old) {
        cluster.await_streaming(standby, WAIT_S).await;
    }
    cluster
        .sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
        .await;
    let is_blocked = async || cluster.nodes[old].try_command("status").await.1.contains(SUSPEND);
    cluster.until("status names the remedy", WAIT_S, is_blocked).await;
    let blocked = boot_ns();
    tokio::time::sleep(QUIET / 3).await;
    assert_eq!(clients.writer.acked_since(blocked), 0);
    cluster.nodes[old].command(&format!("{SUSPEND} --force")).await;
    clients.await_writes(&cluster).await;
    cluster.nodes[old].kill_all();
    assert_no_promotion(&cluster, &cluster.others(old)).await;
    cluster.nodes[old].start();
    cluster
        .sql("SET synchronous_commit = local; ALTER ROLE replicator LOGIN")
        .await;
    audit(&cluster, clients).await;
    let is_strict = async || !cluster.get_latest(old, "/config").await.contains("suspended");
    cluster
        .assert_eventually("the suspension ends", WAIT_S, is_strict)
        .await;
}

/// P3: the former primary has WAL that the cluster has abandoned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_primary_rejoins_without_its_unreplicated_rows() {
    let mut cluster = start(3, "").await;
    cluster.sql("CREATE TABLE t (n int PRIMARY KEY)").await;
    let old = await_redundancy(&cluster).await;
    let standbys = cluster.others(old);
    let receivers: Vec<_> = standbys
        .iter()
        .map(|standby| cluster.nodes[*standby].postgres.freeze_receiver())
        .collect();
    cluster
        .sql("SET synchronous_commit = local; INSERT INTO t VALUES (1)")
        .await;
    cluster.nodes[old].kill_all();
    for (standby, receiver) in standbys.iter().zip(receivers) {
        cluster.nodes[*standby].postgres.discard_receiver(receiver);
    }
    cluster.sql("INSERT INTO t VALUES (2)").await;
    cluster.nodes[old].start();
    crate::compare_copies(&cluster).await;
}

/// P4 and P11.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_no_write_is_accepted() {
    let mut cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    let primary = await_redundancy(&cluster).await;
    // Their servers keep acknowledging commits, so only the lease can stop the primary.
    for standby in cluster.others(primary) {
        cluster.nodes[standby].kill_daemon();
    }
    let node = &cluster.nodes[primary];
    let is_read_only = async || node.postgres.sql("SELECT pg_is_in_recovery()").await.as_deref() != Ok("f");
    assert!(
        cluster.holds_within(WAIT_S / 3, is_read_only).await,
        "the primary runs without a lease"
    );
    let stopped = boot_ns();
    assert_no_promotion(&cluster, &cluster.others(primary)).await;
    let is_harmless = async || {
        node.postgres.postmaster_pid().is_none()
            || node.postgres.sql("SELECT pg_is_in_recovery()").await.as_deref() == Ok("t")
    };
    cluster
        .assert_eventually("the former primary is down or a standby", WAIT_S, is_harmless)
        .await;
    assert_eq!(clients.writer.acked_since(stopped), 0);
    assert!(!node.rest.is_primary().await);
    assert_ne!(node.try_command("status").await.0, 0);
    for standby in cluster.others(primary) {
        cluster.nodes[standby].start();
    }
    audit(&cluster, clients).await;
}

/// P7 and P8.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_invalid_input_nor_a_crash_in_a_pause_changes_the_cluster() {
    let cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    let node = &cluster.nodes[0];
    let before = node.command("show-config").await;
    for (change, key) in [
        ("-s ttl=soon", "ttl"),
        ("-p work_mem=much", "work_mem"),
        ("-p shared_preload_libraries=missing", "missing"),
    ] {
        let (code, output) = node
            .try_command(&format!("edit-config --force --quiet {change}"))
            .await;
        assert!(code != 0 && output.contains(key), "{change}: {output}");
    }
    let command = r#"{"postgresql": {"parameters": {"archive_command": "/bin/sh"}}}"#;
    let (status, text) = node.rest.request("PATCH", "/config", command).await;
    assert!(status == 422 && text.contains("archive_command"), "{text}");
    assert_eq!(node.command("show-config").await, before);

    node.command("pause --wait").await;
    let primary = await_redundancy(&cluster).await;
    cluster.nodes[primary].postgres.kill_postmaster();
    assert_no_promotion(&cluster, &cluster.others(primary)).await;
    assert_eq!(cluster.nodes[primary].postgres.postmaster_pid(), None);
    node.command("resume").await;
    audit(&cluster, clients).await;
}

/// P13.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_wait_for_another_site() {
    let cluster = start(3, "--site a=node1,node2 --site b=node3").await;
    if cluster.await_converged(WAIT_S).await == 2 {
        cluster.switch_over(2, 0).await;
    }
    cluster.await_converged(WAIT_S).await;
    let sql = "SELECT string_agg(application_name, ',') FROM pg_stat_replication WHERE sync_state <> 'async'";
    let is_remote = async || cluster.sql(sql).await == "node3";
    assert!(
        cluster.holds_within(WAIT_S, is_remote).await,
        "commits wait for {}",
        cluster.sql(sql).await
    );
}
