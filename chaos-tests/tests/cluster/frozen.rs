//! A machine is frozen for longer than the lease. When it thaws, the guard races with the clients' commits.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::freezer::Freezer;
use matriarch_chaos::{Node, TestCluster, Writer, writer};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_postgres::NoTls;

/// The number of clients without a timeout. Each has a commit in progress when the machine freezes.
const WRITERS: i32 = 8;
/// On a busy machine a client may read a response this late; without the fence, responses would never stop.
const LATE_NS: u64 = 1_000_000_000;

/// Commits on one node until the connection breaks, and returns the time of each acknowledgement.
async fn writer_without_timeout(node: &Node, number: i32) -> JoinHandle<Vec<u64>> {
    let (client, connection) = node
        .postgres
        .client_config()
        .connect(NoTls)
        .await
        .expect("a patient client");
    tokio::spawn(connection);
    tokio::spawn(async move {
        let mut answers = Vec::new();
        let mut row = 0_i64;
        while client
            .execute(
                "INSERT INTO writer_rows VALUES ($1, $2)",
                &[&(100 + number), &row],
            )
            .await
            .is_ok()
        {
            answers.push(boot_ns());
            row += 1;
        }
        answers
    })
}

/// Freezes the primary's daemon, guard and PostgreSQL until another node accepts writes, and thaws them. Returns the old primary's
/// later acknowledgements, in microseconds after the thaw.
async fn freeze_once(cluster: &TestCluster) -> Option<Vec<u64>> {
    let (old, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    writer::prepare(cluster).await;
    let writers = Writer::start(cluster);
    writers.await_writes(cluster, 30, 20).await;
    let mut clients = Vec::new();
    for number in 0..WRITERS {
        clients.push(writer_without_timeout(&cluster.nodes[old], number).await);
    }
    writers.await_writes(cluster, 30, 20).await;
    let freezer = Freezer::for_node(&cluster.nodes[old].dir)?;
    freezer.freeze();
    let frozen = boot_ns();
    writers.await_writes(cluster, 30, FAILOVER_S).await;
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    let thawed = freezer.thaw();
    let mut late = Vec::new();
    for client in clients {
        let answers = tokio::time::timeout(Duration::from_secs(RETURN_S), client)
            .await
            .expect("the old primary's connections end")
            .expect("a client's task ends");
        assert!(
            answers
                .iter()
                .all(|answer| *answer < frozen + LATE_NS || *answer > thawed),
            "it was not frozen"
        );
        late.extend(
            answers
                .iter()
                .filter(|answer| **answer > thawed)
                .map(|answer| (answer - thawed) / 1_000),
        );
    }
    late.sort_unstable();
    writers.stop().await;
    cluster.await_streaming(old, RETURN_S).await;
    Some(late)
}

/// Nothing is guaranteed without a watchdog. In practice only the commits in progress are acknowledged, and none once the guard has
/// run. `FREEZES=20` for a measurement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_thawed_after_lease_expiry_stops_postgresql_immediately() {
    let freezes = std::env::var("FREEZES").ok().and_then(|text| text.parse().ok());
    let cluster = TestCluster::start_default().await;
    let mut thaws = Vec::new();
    for _ in 0..freezes.unwrap_or(1) {
        let Some(late) = freeze_once(&cluster).await else {
            matriarch_chaos::skipped!("no control group can be frozen here");
            return;
        };
        println!("acknowledged after the thaw: {} at {late:?} us", late.len());
        thaws.push(late);
    }
    let with = thaws.iter().filter(|late| !late.is_empty()).count();
    let latest = thaws.iter().flatten().max();
    println!(
        "{with} of {} thaws let an acknowledgement out, the latest {latest:?} us after the thaw",
        thaws.len()
    );
    assert!(
        latest.is_none_or(|latest| *latest < LATE_NS / 1_000),
        "PostgreSQL went on for {latest:?} us"
    );
}
