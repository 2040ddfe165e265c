//! The daemon dies or hangs while its PostgreSQL is healthy, and the guard enforces the lease.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, TestCluster, processes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guard_stops_postgresql_before_failover_when_the_daemon_is_killed() {
    let mut cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[old].postgres.postmaster_pid().unwrap();
    cluster.nodes[old].kill_daemon();
    clients.await_writes(&cluster).await;
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert!(!processes::is_alive(postmaster), "the guard let PostgreSQL live");
    assert!(
        cluster.nodes[old].postgres.processes().is_empty(),
        "PostgreSQL left orphans"
    );
    clients.verify(&cluster).await.0.assert_consistent();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_restart_within_the_lease_does_not_affect_clients() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let (primary, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    let guard = cluster.nodes[primary].guard_pid();
    for _ in 0..3 {
        cluster.nodes[primary].kill_daemon();
        cluster.nodes[primary].start();
        cluster
            .until("the daemon back", 20, async || {
                cluster.nodes[primary].rest.is_primary().await
            })
            .await;
        clients.await_writes(&cluster).await;
    }
    assert_eq!(
        cluster.nodes[primary].postgres.postmaster_pid(),
        postmaster,
        "PostgreSQL was restarted"
    );
    assert_eq!(
        cluster.nodes[primary].guard_pid(),
        guard,
        "the guard was restarted"
    );
    assert_eq!(clients.writer.connections(), 1, "the client noticed");
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        primary,
        "the primary moved"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_daemon_is_failed_over_and_rejoins_when_it_resumes() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let since = matriarch_base::clock::boot_ns();
    cluster.nodes[old].freeze_daemon();
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert!(
        cluster.nodes[old].postgres.processes().is_empty(),
        "the guard left PostgreSQL alive"
    );
    clients.await_writes(&cluster).await;
    cluster.nodes[old].thaw_daemon();
    cluster.await_streaming(old, RETURN_S).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_consistent();
    let moved = writes
        .iter()
        .filter(|write| write.node != old && write.is_acked())
        .map(|write| write.ended)
        .min();
    let after_s = moved
        .expect("another node has acknowledged")
        .saturating_sub(since) as f64
        / 1e9;
    // It may have been renewed a while before, and ends a margin early: half of it was surely left.
    assert!(
        after_s > cluster.options.ttl / 2.0,
        "another node wrote after {after_s:.2} s: the lease was not waited for"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guard_is_killed_and_postgresql_does_not_outlive_it() {
    let cluster = TestCluster::start_default().await;
    let old = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[old].postgres.postmaster_pid().unwrap();
    // A running daemon would stop PostgreSQL itself.
    cluster.nodes[old].freeze_daemon();
    cluster.nodes[old].kill_guard();
    cluster
        .until("the end of the postmaster", 20, async || {
            !processes::is_alive(postmaster)
        })
        .await;
    cluster.nodes[old].thaw_daemon();
    clients.await_writes(&cluster).await;
    cluster.await_converged(RETURN_S).await;
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replicas_daemon_is_killed_and_its_readers_notice_nothing() {
    // It may be the one that leads the Raft group: another is elected long before the primary's lease ends.
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let replica = cluster.others(primary)[0];
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[replica].postgres.postmaster_pid();
    cluster.nodes[replica].kill_daemon();
    // A standby has no deadline: far beyond the lease its PostgreSQL still runs.
    tokio::time::sleep(std::time::Duration::from_secs_f64(cluster.options.ttl + 1.0)).await;
    assert_eq!(
        cluster.nodes[replica].postgres.postmaster_pid(),
        postmaster,
        "a standby was fenced"
    );
    cluster.nodes[replica].start();
    cluster.await_streaming(replica, RETURN_S).await;
    assert_eq!(
        cluster.nodes[replica].postgres.postmaster_pid(),
        postmaster,
        "a standby was restarted"
    );
    assert_eq!(clients.writer.connections(), 1, "the writing client noticed");
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn daemon_shutdown_stops_postgresql_and_leaves_no_processes() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let old = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[old].terminate();
    clients.await_writes(&cluster).await;
    let status = cluster.nodes[old].await_exit().await;
    assert!(status.success(), "after SIGTERM the daemon exited with {status}");
    cluster
        .until("nothing of it remains", 20, async || {
            processes::of(&cluster.nodes[old].dir).is_empty()
        })
        .await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_daemon_stops_postgresql_itself_when_the_guard_is_stalled() {
    let cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let guard = cluster.nodes[old].guard_pid().expect("a guard runs");
    // A stopped postmaster passes no signal on, and this backend does not notice its death.
    let (busy, connection) = cluster.nodes[old]
        .postgres
        .client_config()
        .connect(tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    tokio::spawn(async move {
        busy.batch_execute("DO $$ BEGIN LOOP PERFORM 1; END LOOP; END $$")
            .await
    });
    let is_busy = "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'DO %'";
    let postgres = &cluster.nodes[old].postgres;
    cluster
        .until("a busy backend", 20, async || {
            postgres.sql(is_busy).await.as_deref() == Ok("1")
        })
        .await;
    processes::freeze(postgres.postmaster_pid().unwrap());
    processes::freeze(guard);
    cluster
        .until("the end of PostgreSQL", 20, async || {
            cluster.nodes[old].postgres.processes().is_empty()
        })
        .await;
    clients.await_writes(&cluster).await;
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert!(
        cluster.nodes[old]
            .log()
            .contains("the guard process is unresponsive")
    );
    processes::thaw(guard);
    cluster.await_streaming(old, RETURN_S).await;
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starting_daemon_kills_a_primary_whose_guard_is_frozen_and_spares_a_standby() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(RETURN_S).await;
    for node in [cluster.others(primary)[0], primary] {
        let guard = cluster.nodes[node].guard_pid().expect("a guard runs");
        processes::freeze(guard);
        cluster.nodes[node].kill_daemon();
        cluster.nodes[node].start();
        cluster.nodes[node].await_exit().await;
        assert_eq!(
            cluster.nodes[node].postgres.processes().is_empty(),
            node == primary
        );
        processes::thaw(guard);
        cluster.nodes[node].start();
        cluster.await_streaming(node, RETURN_S).await;
    }
}
