//! A full or read-only disk: another node takes over, and the node rejoins by itself once it can write again.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, TestCluster, disk};
use matriarch_core::cluster::{Code, Condition};

/// The guarantee: within this time another node accepts writes.
const FAILOVER_LIMIT_S: f64 = 30.0;
/// Space for a database cluster, its WAL and one copy of it.
const DISK_MIB: u64 = 512;

async fn with_disks(mode: Option<&'static str>) -> Option<TestCluster> {
    if let Some(why) = disk::unavailable() {
        matriarch_chaos::skipped!("{why}");
        return None;
    }
    let options = Options {
        disk_mib: Some(DISK_MIB),
        ..mode.map_or_else(Options::default, Options::synchronous)
    };
    Some(TestCluster::start(3, options).await)
}

async fn disk_condition(cluster: &TestCluster, node: usize, observer: usize) -> Option<String> {
    let conditions = cluster.nodes[observer].rest.conditions().await?;
    let is_its = |condition: &Condition| {
        let is_disk_condition = matches!(condition.code, Code::PostgresDown | Code::NotPromotable);
        is_disk_condition
            && condition
                .member
                .as_ref()
                .is_some_and(|name| name.0 == cluster.nodes[node].name)
    };
    conditions
        .into_iter()
        .find(is_its)
        .map(|condition| condition.to_string())
}

/// Waits until `observer` reports this condition of the node's disk.
async fn await_disk_condition(cluster: &TestCluster, node: usize, observer: usize, expected: &str) {
    let what = format!("{} reports that its disk {expected}", cluster.nodes[node].name);
    cluster
        .until(&what, 60, async || {
            disk_condition(cluster, node, observer)
                .await
                .is_some_and(|why| why.contains(expected))
        })
        .await;
    let why_not = async || {
        let explain = cluster.nodes[observer].rest.get_json("/explain").await?;
        let mut members = explain["members"].as_array()?.iter();
        let member = members.find(|member| member["name"] == cluster.nodes[node].name.as_str())?;
        Some(member["why_not"].as_str()?.to_owned())
    };
    cluster
        .until(&what, 60, async || {
            why_not().await.is_some_and(|why| why.contains(expected))
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_with_a_full_disk_fails_over_and_rejoins_when_space_is_freed() {
    a_full_disk_of_the_primary(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_with_a_full_disk_fails_over_in_quorum_mode() {
    a_full_disk_of_the_primary(Some("quorum")).await;
}

async fn a_full_disk_of_the_primary(mode: Option<&'static str>) {
    let Some(cluster) = with_disks(mode).await else {
        return;
    };
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    // Start with a whole WAL segment ahead: at its end PostgreSQL would panic, with rows that no standby has.
    cluster.nodes[old]
        .postgres
        .sql("SELECT pg_switch_wal()")
        .await
        .unwrap();
    clients.await_writes(&cluster).await;
    let since = matriarch_base::clock::boot_ns();
    cluster.disks[old].fill();
    let new = cluster.await_primary(30, |i| i != old).await;
    clients.await_writes(&cluster).await;
    await_disk_condition(&cluster, old, new, "is full").await;
    let pids = cluster.nodes[old].postgres.postmaster_pid();
    let data = cluster.nodes[old].data_dir();
    assert_eq!(pids, None, "PostgreSQL was started on a full disk");
    assert!(data.join("global/pg_control").is_file(), "the data is as it was");
    cluster.disks[old].free();
    cluster.await_streaming(old, RETURN_S).await;
    cluster
        .until("the disk condition is cleared", 20, async || {
            disk_condition(&cluster, old, new).await.is_none()
        })
        .await;
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    let gap = matriarch_chaos::oracle::gap_s(&writes, since);
    eprintln!("writes stalled for {gap:.2} s");
    assert!(gap < FAILOVER_LIMIT_S, "writes stalled for {gap:.2} s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_panics_on_a_full_disk_is_not_restarted_in_a_loop() {
    let Some(cluster) = with_disks(None).await else {
        return;
    };
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let piece = "SELECT pg_logical_emit_message(false, 'writer_rows', repeat('a', 700000))";
    // Write to the end of the last existing segment: PostgreSQL must need the next one before the node steps down for lack of space.
    let at_the_end = "SELECT NOT EXISTS (SELECT FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$' \
         AND name > pg_walfile_name(pg_current_wal_insert_lsn())) \
         AND 16777216 - mod(pg_current_wal_insert_lsn() - '0/0', 16777216) < 1500000";
    cluster
        .until("the end of the last log file", 60, async || {
            let reached = cluster.nodes[old].postgres.sql(at_the_end).await;
            if reached.as_deref() != Ok("t") {
                let _ = cluster.nodes[old].postgres.sql(piece).await;
            }
            reached.as_deref() == Ok("t")
        })
        .await;
    for standby in cluster.others(old) {
        cluster.await_streaming(standby, 20).await;
    }
    cluster.disks[old].fill();
    // The next WAL segment cannot be created, so PostgreSQL panics. Write in small steps, so that the standbys keep up.
    for _ in 0..100 {
        if cluster.nodes[old].postgres.sql(piece).await.is_err() {
            break;
        }
    }
    cluster
        .until("a panic in the log", 10, async || {
            let log = cluster.nodes[old].log();
            log.contains("PANIC:") && log.contains("No space left on device")
        })
        .await;
    let new = cluster.await_primary(30, |i| i != old).await;
    await_disk_condition(&cluster, old, new, "is full").await;
    // The other standby has the beginning of the last record too, and must follow although the new primary writes little.
    cluster.nodes[new]
        .postgres
        .sql("CREATE TABLE promoted ()")
        .await
        .unwrap();
    cluster
        .until("the other standby's replay", 60, async || {
            cluster.nodes[3 - old - new]
                .postgres
                .sql("TABLE promoted")
                .await
                .is_ok()
        })
        .await;
    let clients = Clients::start(&cluster).await;
    cluster.disks[old].free();
    cluster.await_streaming(old, RETURN_S).await;
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_became_read_only_keeps_its_node_out_until_it_is_writable() {
    let Some(cluster) = with_disks(None).await else {
        return;
    };
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    // The remount requires that no file is open for writing, which holds between a crash and the restart.
    cluster.nodes[old].freeze_daemon();
    cluster
        .until("PostgreSQL ended by its guard", 20, async || {
            cluster.nodes[old].postgres.processes().is_empty()
        })
        .await;
    cluster.disks[old].set_read_only(true);
    cluster.nodes[old].thaw_daemon();
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    await_disk_condition(&cluster, old, new, "is read-only").await;
    cluster.disks[old].set_read_only(false);
    cluster.await_streaming(old, RETURN_S).await;
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_with_a_full_disk_affects_no_client_and_rejoins_when_space_is_freed() {
    let Some(cluster) = with_disks(None).await else {
        return;
    };
    let (primary, _) = cluster.await_separate_raft_leader(20).await;
    let standby = cluster.others(primary)[0];
    let clients = Clients::start(&cluster).await;
    // Without space for another WAL segment, only its WAL receiver would exit. So it gets one, and fails to extend a table.
    cluster.sql(crate::SWITCH_SEGMENT).await;
    cluster.sql("CREATE TABLE filler (n int)").await;
    let postgres = &cluster.nodes[standby].postgres;
    let has_table = async || postgres.sql("TABLE filler").await.is_ok();
    cluster.until("the table", RETURN_S, has_table).await;
    cluster.disks[standby].fill();
    cluster
        .sql("INSERT INTO filler SELECT generate_series(1, 50000)")
        .await;
    let has_ended = async || postgres.postmaster_pid().is_none();
    cluster.until("the standby's end", 30, has_ended).await;
    await_disk_condition(&cluster, standby, primary, "is full").await;
    clients.await_writes(&cluster).await;
    cluster.disks[standby].free();
    cluster.await_streaming(standby, RETURN_S).await;
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        primary,
        "the primary moved"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_without_free_inodes_counts_as_full() {
    let Some(cluster) = with_disks(Some("quorum")).await else {
        return;
    };
    let old = cluster.await_converged(RETURN_S).await;
    let observer = cluster.others(old)[0];
    let filler = cluster.nodes[old].data_dir().with_file_name("filler");
    disk::use_up_inodes(&filler);
    cluster.await_primary(60, |i| i != old).await;
    await_disk_condition(&cluster, old, observer, "inodes left").await;
    std::fs::remove_dir_all(filler).unwrap();
    cluster.await_converged(RETURN_S).await;
}
