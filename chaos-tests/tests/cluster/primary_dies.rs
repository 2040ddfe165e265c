//! The primary's PostgreSQL dies, alone or with its whole node.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, TestCluster, oracle, processes, writer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_postmaster_is_killed_and_no_acknowledged_row_is_lost() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let since = matriarch_base::clock::boot_ns();
    cluster.nodes[old].postgres.kill_postmaster();
    clients.await_writes(&cluster).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    let gap = oracle::gap_s(&writes, since);
    eprintln!("writes stalled for {gap:.2} s");
    assert!(gap < 10.0, "writes stalled for {gap:.2} s");
    cluster.await_converged(RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_primary_with_many_sessions_is_fenced_while_they_exit() {
    let options = || Options {
        max_connections: 200,
        ..Options::synchronous("quorum")
    };
    // If the sessions are gone before the leader hears of them, it rightly needs no fence.
    for _ in 0..4 {
        if is_fenced_after_a_crash(options()).await {
            return;
        }
    }
    panic!("the leader always waited for the sessions to exit");
}

async fn is_fenced_after_a_crash(options: Options) -> bool {
    let cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let server = &cluster.nodes[old].postgres;
    let mut sessions = Vec::new();
    for _ in 0..150 {
        sessions.push(
            server
                .client_config()
                .connect(tokio_postgres::NoTls)
                .await
                .unwrap(),
        );
    }
    let clients = Clients::start(&cluster).await;
    // Stopped backends do not exit by themselves before the guard has counted them.
    let find = "SELECT string_agg(pid::text, ' ') FROM pg_stat_activity WHERE backend_type = 'client backend' AND query = ''";
    for pid in server.sql(find).await.unwrap().split(' ') {
        processes::send(pid.parse().unwrap(), nix::sys::signal::Signal::SIGSTOP);
    }
    server.kill_postmaster();
    clients.await_writes(&cluster).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
    cluster.await_converged(RETURN_S).await;
    let is_fenced = |node: &matriarch_chaos::Node| node.log().contains("its processes are still exiting");
    cluster.nodes.iter().any(is_fenced)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_that_is_busy_when_its_postmaster_dies_blocks_nothing() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let old = cluster.await_primary(20, |_| true).await;
    let config = cluster.nodes[old].postgres.client_config();
    let busy = tokio::spawn(async move {
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        // PL/pgSQL that never waits never notices that the postmaster is gone.
        client
            .batch_execute("DO $$ BEGIN LOOP PERFORM 1; END LOOP; END $$")
            .await
    });
    let find =
        "SELECT coalesce(max(pid), 0) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'DO %'";
    cluster
        .until("a busy backend", 20, async || {
            cluster.nodes[old]
                .postgres
                .sql(find)
                .await
                .is_ok_and(|pid| pid != "0")
        })
        .await;
    let backend: i32 = cluster.nodes[old]
        .postgres
        .sql(find)
        .await
        .unwrap()
        .parse()
        .unwrap();
    assert!(processes::is_alive(backend));
    let clients = Clients::start(&cluster).await;
    cluster.nodes[old].postgres.kill_postmaster();
    clients.await_writes(&cluster).await;
    cluster
        .until("the orphan's end", 20, async || !processes::is_alive(backend))
        .await;
    assert!(
        busy.await.unwrap().is_err(),
        "the busy session survived its postmaster"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
    cluster.await_converged(RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_postmaster_is_killed_when_no_standby_has_every_row_and_restarts_in_place() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let old = cluster.await_primary(20, |_| true).await;
    let receivers: Vec<(usize, i32)> = cluster
        .others(old)
        .into_iter()
        .map(|i| (i, cluster.nodes[i].postgres.freeze_receiver()))
        .collect();
    // Rows from here on are on the primary alone.
    let clients = Clients::start(&cluster).await;
    let before = cluster.nodes[old].postgres.postmaster_pid();
    cluster.nodes[old].postgres.kill_postmaster();
    clients.await_writes(&cluster).await;
    for (node, pid) in receivers {
        cluster.nodes[node].postgres.discard_receiver(pid);
    }
    let now = cluster.await_primary(FAILOVER_S, |_| true).await;
    assert_eq!(now, old, "a standby that lacked rows was promoted");
    assert_ne!(
        cluster.nodes[old].postgres.postmaster_pid(),
        before,
        "the same postmaster cannot live"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
    cluster.await_converged(RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_whole_node_is_killed_another_takes_over_and_the_third_follows_without_a_restart() {
    let mut cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let mut started = Vec::new();
    for node in &cluster.nodes {
        started.push(
            node.postgres
                .sql("SELECT pg_postmaster_start_time()")
                .await
                .unwrap(),
        );
    }
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    let third = cluster.others(old).into_iter().find(|i| *i != new).unwrap();
    cluster.await_streaming(third, RETURN_S).await;
    let after = cluster.nodes[third]
        .postgres
        .sql("SELECT pg_postmaster_start_time()")
        .await
        .unwrap();
    assert_eq!(
        after, started[third],
        "the replica was restarted to follow the new primary"
    );
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_each_of_repeated_primary_failures() {
    let mut cluster = TestCluster::start(3, Options::default()).await;
    let clients = Clients::start(&cluster).await;
    for _ in 0..3 {
        let old = cluster.await_converged(RETURN_S).await;
        cluster.nodes[old].kill_all();
        clients.await_writes(&cluster).await;
        let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
        let signal = cluster.nodes[new].data_dir().join("standby.signal");
        cluster
            .until("standby.signal on the primary", FAILOVER_S, async || {
                signal.exists()
            })
            .await;
        cluster.nodes[old].start();
    }
    cluster.await_converged(RETURN_S).await;
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_crashes_three_times_is_replaced_although_it_has_more_wal() {
    let cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    writer::prepare(&cluster).await;
    for node in cluster.others(old) {
        cluster.await_streaming(node, 20).await;
        cluster.nodes[node].postgres.cut_stream().await;
    }
    let row = "INSERT INTO writer_rows VALUES (-1, 1)";
    cluster.nodes[old].postgres.sql(row).await.unwrap();
    for _ in 0..2 {
        let before = cluster.nodes[old].postgres.postmaster_pid().unwrap();
        cluster.nodes[old].postgres.kill_postmaster();
        // Only it has the row: twice that is reason enough to start it again.
        cluster
            .until("the same primary again", FAILOVER_S, async || {
                let now = cluster.nodes[old].postgres.postmaster_pid();
                now.is_some_and(|pid| pid != before) && cluster.nodes[old].rest.is_primary().await
            })
            .await;
    }
    cluster.nodes[old].postgres.kill_postmaster();
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    let kept = cluster.nodes[new]
        .postgres
        .sql("SELECT count(*) FROM writer_rows")
        .await
        .unwrap();
    assert_eq!(
        kept, "0",
        "the standby had the row: the primary was replaced for another reason"
    );
    cluster
        .until("the reason is reported", 20, async || {
            let cluster = cluster.nodes[new].rest.get("/cluster").await;
            cluster.is_some_and(|(_, text)| text.contains("exited unexpectedly 3 times within a minute"))
        })
        .await;
    // Its restart is delayed at first.
    cluster.await_streaming(old, 2 * RETURN_S).await;
}
