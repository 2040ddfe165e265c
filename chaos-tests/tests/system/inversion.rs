//! Clusters without Matriarch, in which the oracle must detect the violations that Matriarch prevents.

use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Options, PinnedWriter, TestCluster, Writer, oracle, plain, processes, writer};

/// An unmanaged primary and standby, in the directories of two nodes.
async fn unmanaged_pair() -> TestCluster {
    let cluster = TestCluster::new(2, Options::default());
    let primary = &cluster.nodes[0];
    let standby = &cluster.nodes[1];
    plain::initdb(&primary.data_dir());
    let hba = "local all all trust\nhost all all 127.0.0.0/8 trust\nhost replication all 127.0.0.0/8 trust\n";
    std::fs::write(primary.data_dir().join("pg_hba.conf"), hba).unwrap();
    plain::start(&primary.data_dir(), &options(&cluster, 0));
    let source = format!("host={} port={POSTGRES_PORT} user=postgres", primary.ip);
    let target = standby.data_dir().display().to_string();
    plain::run(
        "pg_basebackup",
        &["-D", &target, "-d", &source, "-R", "-c", "fast", "-X", "stream"],
    );
    plain::start(&standby.data_dir(), &options(&cluster, 1));
    writer::prepare_on(&cluster.nodes[0]).await.unwrap();
    cluster
        .until("the table on the standby", 20, async || {
            standby
                .postgres
                .sql("SELECT count(*) FROM writer_rows")
                .await
                .is_ok()
        })
        .await;
    cluster
}

fn options(cluster: &TestCluster, node: usize) -> String {
    let node = &cluster.nodes[node];
    let sockets = node.dir.join("socket");
    format!(
        "-c listen_addresses={} -p {POSTGRES_PORT} -c unix_socket_directories={} -c shared_buffers=16MB",
        node.ip,
        sockets.display()
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoting_a_standby_while_the_primary_runs_is_detected_as_split_brain() {
    let cluster = unmanaged_pair().await;
    let pinned = PinnedWriter::start_all(&cluster);
    cluster
        .until("rows on the old primary", 20, async || {
            pinned[0].last_ack().is_some()
        })
        .await;
    assert!(pinned[1].last_ack().is_none(), "a standby acknowledged a row");
    plain::promote(&cluster.nodes[1].data_dir());
    cluster
        .until("rows on the new primary", 20, async || {
            pinned[1].last_ack().is_some()
        })
        .await;
    let since = pinned[1].last_ack().unwrap();
    cluster
        .until("more rows on the old primary", 20, async || {
            pinned[0].last_ack().is_some_and(|at| at > since + 500_000_000)
        })
        .await;
    let writes = PinnedWriter::stop_all(pinned).await;
    let verdict = oracle::verify(&cluster, 1, &writes).await;
    assert!(
        !verdict.overlaps.is_empty(),
        "the oracle saw nothing: {verdict:?}"
    );
    assert!(!verdict.lost.is_empty(), "the oracle missed the lost rows");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_and_duplicate_rows_are_detected() {
    let cluster = unmanaged_pair().await;
    let client = Writer::start(&cluster);
    client.await_writes(&cluster, 50, 20).await;
    let writes = client.stop().await;
    oracle::verify(&cluster, 0, &writes).await.assert_nothing_lost();
    let corrupt = "DELETE FROM writer_rows WHERE seq = 10; INSERT INTO writer_rows VALUES (0, 20)";
    cluster.nodes[0].postgres.sql(corrupt).await.unwrap();
    let verdict = oracle::verify(&cluster, 0, &writes).await;
    assert_eq!((verdict.lost.len(), verdict.holes.len()), (1, 1));
    assert_eq!(verdict.repeated, vec![(0, 20)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn injected_faults_affect_their_targets() {
    let mut cluster = unmanaged_pair().await;
    let receiver = cluster.nodes[1].postgres.freeze_receiver();
    cluster.nodes[0]
        .postgres
        .sql("INSERT INTO writer_rows SELECT 7, n FROM generate_series(1, 100) AS n")
        .await
        .unwrap();
    let postmaster = cluster.nodes[0].postgres.postmaster_pid().unwrap();
    cluster.nodes[0].postgres.kill_postmaster();
    assert!(!processes::is_alive(postmaster));
    cluster
        .until("the end of its children", 20, async || {
            cluster.nodes[0].postgres.processes().is_empty()
        })
        .await;
    cluster.nodes[1].postgres.discard_receiver(receiver);
    cluster
        .until("the receiver's end", 20, async || !processes::is_alive(receiver))
        .await;
    let arrived = cluster.nodes[1]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer = 7")
        .await
        .unwrap();
    assert_eq!(
        arrived, "0",
        "rows written while the receiver was frozen have arrived"
    );
    cluster.nodes[1].kill_all();
    assert!(processes::of(&cluster.nodes[1].dir).is_empty());
}
