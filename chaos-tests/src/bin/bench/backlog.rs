//! A bulk load that outruns the standbys' replay, with and without flow control.

use super::pauses::{self, HEAL_S, RW};
use super::{Arguments, seconds};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Node, TestCluster};
use std::fmt::Write;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const BULK: &str = "INSERT INTO bulk(v) SELECT repeat('x', 1000) FROM generate_series(1, 100000)";
/// A load ends early if less disk space is left, bytes.
const RESERVE: u64 = 8 << 30;

/// The results of one load.
struct Load {
    seconds: f64,
    /// MB of WAL per second that the primary wrote and the best standby replayed, in the second half.
    written: f64,
    replayed: f64,
    /// The longest failover time that `status` predicted, seconds.
    expected: f64,
    /// The 99th percentile of a small transaction, ms.
    latency: f64,
}

/// The WAL that the primary has written, and that its best standby has replayed; MB.
async fn positions(primary: &Node) -> [f64; 2] {
    let query = "SELECT (pg_current_wal_lsn() - '0/0') / 1e6 || ' ' || (max(replay_lsn) - '0/0') / 1e6 FROM pg_stat_replication";
    let text = primary.postgres.sql(query).await.expect("the primary runs");
    <[&str; 2]>::from(text.split_once(' ').unwrap()).map(|number| number.parse().unwrap())
}

async fn watch(cluster: &TestCluster, primary: usize, limit_s: u64) -> Load {
    let node = &cluster.nodes[primary];
    let small = pauses::connect(&[node.ip], POSTGRES_PORT)
        .await
        .expect("the primary runs");
    let has_space = || {
        let disk = nix::sys::statvfs::statvfs(&node.dir).unwrap();
        disk.blocks_available() * disk.fragment_size() > RESERVE
    };
    let begun = boot_ns();
    let (mut samples, mut latencies, mut expected) = (Vec::new(), Vec::new(), 0.0);
    while (boot_ns() - begun) / 1_000_000_000 < limit_s && has_space() {
        for _ in 0..50 {
            let sent = boot_ns();
            small
                .batch_execute("INSERT INTO bulk(v) VALUES ('small')")
                .await
                .expect("a commit");
            latencies.push(boot_ns() - sent);
            sleep(pauses::POLL).await;
        }
        let status: serde_json::Value =
            serde_json::from_str(&cluster.get_latest(primary, "/status").await).unwrap();
        let predicted = status["failover_ms"].as_f64().unwrap_or(0.0) / 1e3;
        expected = predicted.max(expected);
        let (at, [written, replayed]) = (seconds(boot_ns() - begun), positions(node).await);
        eprintln!(
            "{at:.0} s: backlog {:.0} MB, expected {predicted:.1} s, {}",
            written - replayed,
            status["flow_control"]
        );
        samples.push([at, written, replayed]);
    }
    latencies.sort_unstable();
    let last = samples[samples.len() - 1];
    let middle = samples.iter().find(|[at, ..]| 2.0 * at >= last[0]).unwrap();
    let rate = |index: usize| (last[index] - middle[index]) / (last[0] - middle[0]);
    Load {
        seconds: last[0],
        written: rate(1),
        replayed: rate(2),
        expected,
        latency: seconds(latencies[latencies.len() * 99 / 100]) * 1e3,
    }
}

/// Returns a row of the table.
async fn trial(limit_s: u64, event: &str, load_s: u64) -> String {
    let options = pauses::options("quorum").with(&format!("maximum_failover_time: {limit_s}"));
    let mut cluster = TestCluster::new(3, options);
    cluster.edit_files(|text| text.replace("shared_buffers: 16MB", "shared_buffers: 128MB"));
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(HEAL_S).await;
    let (primary, _) = cluster.await_separate_raft_leader(HEAL_S).await;
    let [old, new, other] = [0, 1, 2].map(|step| &cluster.nodes[(primary + step) % 3]);
    cluster.sql("CREATE TABLE probe (); CREATE TABLE bulk (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), v text)").await;
    let mut writers = JoinSet::new();
    for _ in 0..2 {
        let client = pauses::connect(&[old.ip], POSTGRES_PORT)
            .await
            .expect("the primary runs");
        writers.spawn(async move { while client.batch_execute(BULK).await.is_ok() {} });
    }
    let load = watch(&cluster, primary, load_s).await;
    let begun = boot_ns();
    let happening = async {
        match event {
            "switchover" => drop(
                old.command(&format!("switchover --force --candidate {}", new.name))
                    .await,
            ),
            "crash" => {
                old.postgres.kill_postmaster();
                sleep(Duration::from_secs(1)).await;
            }
            _ => {}
        }
    };
    let (pause, _) = pauses::pause(&[other.ip], RW, happening).await;
    format!(
        "| {limit_s} | {:.0} | {:.0} | {:.0} | {:.1} | {:.0} | {event} | {:.0} | {pause:.2} |",
        load.seconds,
        load.written,
        load.replayed,
        load.expected,
        load.latency,
        seconds(boot_ns() - begun)
    )
}

/// Measures the events whose name contains `--only`, and returns the table.
pub(crate) async fn measure(arguments: &Arguments) -> String {
    let mut text = "| maximum_failover_time | load, s | written, MB/s | replayed, MB/s | longest expected failover, s | \
        99th percentile, ms | event | its duration, s | write pause, s |\n|---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    for (limit_s, event) in [(30, "switchover"), (30, "crash"), (0, "none")] {
        if event.contains(&arguments.only) {
            let _ = writeln!(text, "{}", trial(limit_s, event, arguments.load_seconds).await);
        }
    }
    text
}
