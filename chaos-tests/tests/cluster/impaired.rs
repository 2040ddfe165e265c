//! Members that run, but cannot do all of their work. `system/gray.rs` has the faults that need a network.

use crate::disk_stall::with_disks;
use crate::health::await_condition;
use crate::wal_gone::inode;
use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, processes};
use matriarch_core::cluster::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_failover_needs_nothing_from_a_primary_whose_disk_hangs() {
    for (options, flags) in [
        (Options::synchronous("quorum"), ""),
        (Options::long_lease(), " --accept-data-loss"),
    ] {
        let Some(mut cluster) = with_disks(options.with("primary_hang_timeout: 0")).await else {
            return;
        };
        cluster.nodes.iter_mut().for_each(Node::start);
        let old = cluster.await_converged(RETURN_S).await;
        let new = cluster.others(old)[0];
        let clients = Clients::start(&cluster).await;
        let stall = cluster.disks[old].stall();
        await_condition(&cluster, new, 2, Code::DiskFailing).await;
        let name = &cluster.nodes[new].name;
        let line = format!("failover --candidate {name} --force{flags}");
        cluster.nodes[new].command(&line).await;
        cluster.await_primary(FAILOVER_S, |node| node == new).await;
        clients.await_writes(&cluster).await;
        drop(stall);
        cluster.await_streaming(old, RETURN_S).await;
        let verdict = clients.verify(&cluster).await.0;
        match cluster.options.synchronous_mode {
            Some(_) => verdict.assert_nothing_lost(),
            None => verdict.assert_consistent(),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_of_an_idle_raft_disk_are_reported_and_end_the_failure_tolerance() {
    let Some(mut cluster) = with_disks(Options::synchronous("quorum")).await else {
        return;
    };
    // Only the Raft directory is on the disk.
    cluster.edit_files(|text| {
        text.replace("/disk/data", "/data")
            .replace("/raft\n", "/disk/raft\n")
    });
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(RETURN_S).await;
    let (primary, leader) = cluster.await_separate_raft_leader(RETURN_S).await;
    cluster.disks[3 - primary - leader].fail();
    let text = await_condition(&cluster, leader, 1, Code::NoFailureTolerance).await;
    assert!(!text.contains("remains available"), "{text}");
    assert_eq!(cluster.primary().await, Some(primary));
}

/// A new name needs a new connection, on which PostgreSQL sends the whole segment again. On a slow link that looks like the next stall.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_its_name_when_it_leaves_and_joins_the_quorum() {
    let cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let standby = &cluster.nodes[cluster.others(primary)[0]];
    let clients = Clients::start(&cluster).await;
    let is_listed = async || {
        cluster
            .sql("SHOW synchronous_standby_names")
            .await
            .contains(&standby.name)
    };
    let logged = standby.log().len();
    let receiver = standby.postgres.freeze_receiver();
    cluster
        .until("its removal", RETURN_S, async || !is_listed().await)
        .await;
    processes::thaw(receiver);
    cluster.until("its return", RETURN_S, is_listed).await;
    let log = standby.log_since(logged);
    assert!(!log.contains("\"primary_conninfo\" changed"), "{log}");
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_missed_two_promotions_within_one_segment_streams_without_a_clone() {
    let mut options = Options::long_lease();
    // With any other command, the daemon completes the first segment of a timeline soon after the promotion.
    options.parameters = vec!["archive_mode: 'on'", "archive_command: '/bin/true'"];
    let mut cluster = TestCluster::start(3, options).await;
    let mut primary = cluster.await_converged(RETURN_S).await;
    let absent = cluster.others(primary)[0];
    let before = inode(&cluster.nodes[absent]);
    // Its daemon keeps its vote, while its server misses the promotions.
    cluster.configure(primary, r#"{"primary_hang_timeout": 0}"#).await;
    let frozen = cluster.nodes[absent].postgres.freeze();
    for _ in 0..2 {
        let next = 3 - primary - absent;
        cluster.await_streaming(next, RETURN_S).await;
        // The fork is then inside a segment, and the former primary follows without a clone, which would begin a new one.
        let end = cluster.sql("CHECKPOINT; SELECT pg_current_wal_flush_lsn()").await;
        let has_all = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        let has_all = async || cluster.nodes[next].postgres.sql(&has_all).await.as_deref() == Ok("t");
        cluster.until("the replay of all WAL", RETURN_S, has_all).await;
        cluster.nodes[primary].kill_all();
        cluster.await_primary(FAILOVER_S, |node| node == next).await;
        cluster.nodes[std::mem::replace(&mut primary, next)].start();
    }
    let partial = "SELECT count(*) FROM pg_ls_waldir() WHERE name LIKE '00000002%.partial'";
    assert_eq!(cluster.sql(partial).await, "1");
    cluster.nodes[absent].kill_all();
    frozen.into_iter().for_each(processes::thaw);
    cluster.nodes[absent].start();
    cluster.await_streaming(absent, RETURN_S).await;
    assert_eq!(inode(&cluster.nodes[absent]), before, "it was cloned");
}

/// `VACUUM FULL` takes these locks, and the standbys replay them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_on_shared_catalogs_stops_no_server() {
    let cluster = TestCluster::start(3, Options::synchronous("quorum").with("primary_hang_timeout: 2")).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let postmasters = || Vec::from_iter(cluster.nodes.iter().map(|node| node.postgres.postmaster_pid()));
    let before = postmasters();
    let config = cluster.nodes[primary].postgres.client_config();
    let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("BEGIN; LOCK pg_authid, pg_database; SELECT pg_sleep(12)")
        .await
        .unwrap();
    assert!(
        cluster.nodes[primary].rest.is_primary().await,
        "{}",
        cluster.diagnostics().await
    );
    client.batch_execute("COMMIT").await.unwrap();
    assert_eq!(
        (cluster.await_converged(RETURN_S).await, postmasters()),
        (primary, before)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_is_replaced_if_only_its_data_volume_hangs_while_its_wal_advances() {
    let Some(mut cluster) = with_disks(Options::synchronous("quorum").with("primary_hang_timeout: 3")).await
    else {
        return;
    };
    cluster.nodes.iter_mut().for_each(Node::start);
    let old = cluster.await_converged(RETURN_S).await;
    let moved = cluster.others(old)[0];
    cluster.nodes[moved].kill_all();
    let (wal, elsewhere) = (
        cluster.nodes[moved].data_dir().join("pg_wal"),
        cluster.nodes[moved].dir.join("wal"),
    );
    assert!(
        std::process::Command::new("mv")
            .args([&wal, &elsewhere])
            .status()
            .unwrap()
            .success()
    );
    std::os::unix::fs::symlink(&elsewhere, &wal).unwrap();
    cluster.nodes[moved].start();
    cluster.await_converged(RETURN_S).await;
    cluster.switch_over(old, moved).await;
    cluster.await_converged(RETURN_S).await;
    let config = cluster.nodes[moved].postgres.client_config();
    let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    tokio::spawn(async move {
        while client
            .batch_execute("SELECT pg_logical_emit_message(true, 'test', ''), pg_sleep(0.1)")
            .await
            .is_ok()
        {}
    });
    let _stall = cluster.disks[moved].stall();
    cluster.await_primary(RETURN_S, |node| node != moved).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_wal_senders_do_not_end_the_redundancy() {
    let cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let clients = Clients::start(&cluster).await;
    let is_complete = "SELECT count(*) = 2 FROM pg_stat_replication WHERE sync_state = 'quorum'";
    cluster
        .until("a quorum of both standbys", RETURN_S, async || {
            cluster.sql(is_complete).await == "t"
        })
        .await;
    cluster.nodes[primary].postgres.freeze_senders();
    clients.await_writes(&cluster).await;
    let verdict = clients.verify(&cluster).await.0;
    for standby in cluster.others(primary) {
        cluster.await_streaming(standby, RETURN_S).await;
    }
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    verdict.assert_nothing_lost();
}

/// Nothing has been sent to the standbys since the disk began to hang, so a failover would lose every commit since then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_asynchronous_primary_stays_while_it_commits_without_its_disk() {
    const COMMIT: &str = "SET synchronous_commit = off; SELECT pg_logical_emit_message(true, 'test', '')";
    let Some(mut cluster) = with_disks(Options::long_lease().with("primary_hang_timeout: 3")).await else {
        return;
    };
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(RETURN_S).await;
    let server = &cluster.nodes[primary].postgres;
    let other = cluster.others(primary)[0];
    server.sql(COMMIT).await.unwrap();
    let _stall = cluster.disks[primary].stall();
    cluster
        .until("the reason why the primary stays", RETURN_S, async || {
            assert!(server.sql(COMMIT).await.is_ok(), "the primary was stopped");
            let explained = cluster.nodes[other].rest.get("/explain").await;
            explained.is_some_and(|(_, text)| text.contains("it still commits"))
        })
        .await;
    // A transaction that is rolled back needs no flush either, and is no reason to stay.
    let (client, connection) = server
        .client_config()
        .connect(tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    tokio::spawn(async move {
        const ROLLBACK: &str = "BEGIN; SELECT pg_current_xact_id(), pg_sleep(0.3); ROLLBACK";
        while client.batch_execute(ROLLBACK).await.is_ok() {}
    });
    cluster.await_primary(RETURN_S, |node| node != primary).await;
}

/// PostgreSQL holds the lock of the control file for as long as it writes that file, or installs a WAL segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_write_of_the_control_file_does_not_hide_that_the_primary_commits() {
    let cluster = TestCluster::start(1, Options::long_lease().with("primary_hang_timeout: 0")).await;
    let node = &cluster.nodes[0];
    cluster.sql("CREATE TABLE visits (); CHECKPOINT").await;
    let control = node.data_dir().join("global/pg_control");
    let stall = async || matriarch_chaos::disk::stall_file(&control).ok();
    let _stall = cluster.find("a lease on the control file", RETURN_S, stall).await;
    let (client, connection) = node
        .postgres
        .client_config()
        .connect(tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    tokio::spawn(async move { client.batch_execute("CHECKPOINT").await });
    let wchan = format!("/proc/{}/wchan", node.postgres.checkpointer_pid());
    let has_lock = async || std::fs::read_to_string(&wchan).unwrap().contains("lease");
    cluster.until("the checkpointer waits", RETURN_S, has_lock).await;

    cluster.sql("INSERT INTO visits SELECT").await;
    let end: u64 = cluster
        .sql("SELECT pg_current_wal_flush_lsn() - '0/0'")
        .await
        .parse()
        .unwrap();
    let is_known = async || {
        let status = node.rest.get_json("/patroni").await;
        status.and_then(|status| status["xlog"]["location"].as_u64()) >= Some(end)
    };
    cluster
        .until("the daemon knows the commit", RETURN_S, is_known)
        .await;
    assert!(has_lock().await, "the daemon has waited for the lock");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_checkpointer_is_reported_and_resumed() {
    let cluster = TestCluster::start(1, Options::long_lease().with("primary_hang_timeout: 0")).await;
    let server = &cluster.nodes[0].postgres;
    let checkpointer = server.checkpointer_pid();
    processes::freeze(checkpointer);
    let text = await_condition(&cluster, 0, 1, Code::ProcessSuspended).await;
    assert!(
        text.contains(&format!("checkpointer (PID {checkpointer})")),
        "{text}"
    );
    cluster.configure(0, r#"{"primary_hang_timeout": 10}"#).await;
    cluster
        .until("a checkpoint", RETURN_S, async || {
            server.sql("CHECKPOINT").await.is_ok()
        })
        .await;
    assert_eq!(
        server.checkpointer_pid(),
        checkpointer,
        "the server was restarted"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_resumes_a_suspended_startup_process() {
    let mut cluster =
        TestCluster::start(3, Options::synchronous("quorum").with("primary_hang_timeout: 0")).await;
    let old = cluster.await_converged(RETURN_S).await;
    for standby in cluster.others(old) {
        let mut all = cluster.nodes[standby].postgres.processes().into_iter();
        processes::freeze(
            all.find(|process| process.title().contains(": startup"))
                .unwrap()
                .pid,
        );
    }
    cluster.sql("CREATE TABLE t AS SELECT 1").await;
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    assert!(cluster.nodes[new].log().contains("sent SIGCONT"));
    assert_eq!(cluster.sql("TABLE t").await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn infrequent_heartbeats_do_not_make_the_raft_leader_seem_impaired() {
    let options = Options {
        ttl: 30.0,
        ..Options::default()
    };
    // A successor must have passed its self-tests for that long.
    let mut cluster = TestCluster::new(3, options.with("primary_hang_timeout: 5"));
    let timings = "\nraft:\n  heartbeat_interval: 1300ms\n  election_min: 4s\n  election_max: 5s\n";
    cluster.edit_files(|text| text.replacen("\nraft:\n", timings, 1));
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(matriarch_chaos::STARTUP_S).await;
    let takeovers = || -> usize {
        let logs = cluster.nodes.iter().map(Node::log);
        logs.map(|log| log.matches("took over the Raft leadership").count())
            .sum()
    };
    // A busy machine can cause a few.
    assert!(
        !cluster.holds_within(25, async || takeovers() > 4).await,
        "{}",
        cluster.diagnostics().await
    );
}
