//! A standby was down for longer than its primary retains WAL.

use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster};
use std::os::unix::fs::MetadataExt;

/// Tells one copy of a node's data from another.
pub(crate) fn inode(node: &Node) -> u64 {
    std::fs::metadata(node.data_dir().join("PG_VERSION"))
        .unwrap()
        .ino()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_whose_wal_was_removed_is_reinitialized_and_logs_the_reason() {
    let options = Options {
        use_slots: false,
        ..Options::low_wal_retention()
    };
    let mut cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let absent = cluster.others(primary)[0];
    cluster.nodes[absent].kill_all();
    let before = inode(&cluster.nodes[absent]);
    cluster.fill_wal(primary, 8).await;
    for _ in 0..2 {
        cluster.nodes[primary].postgres.sql("CHECKPOINT").await.unwrap();
    }
    cluster.nodes[absent].start();
    cluster.await_streaming(absent, STARTUP_S).await;
    assert_ne!(
        inode(&cluster.nodes[absent]),
        before,
        "the primary had kept its log after all"
    );
    assert!(
        cluster.nodes[absent]
            .log()
            .contains("this standby cannot continue replication: it needs WAL from")
    );
    let rows = cluster.nodes[absent]
        .postgres
        .sql("SELECT count(*) FROM filler")
        .await
        .unwrap();
    assert_eq!(rows, "8");
}
