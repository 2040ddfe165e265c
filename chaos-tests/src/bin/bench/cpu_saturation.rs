//! CPU saturation: it must cause no failover by itself, and a lost node must still be replaced.

use super::seconds;
use matriarch_base::clock::boot_ns;
use matriarch_chaos::cpu_load::{self, CpuLoad, Load};
use matriarch_chaos::writer::Write;
use matriarch_chaos::{Options, TestCluster, Writer, writer};
use std::fmt::Write as _;
use std::time::Duration;

const HEAL_S: u64 = 120;

const LOADS: [Load; 4] = [
    Load::Queries(70),
    Load::Queries(300),
    Load::Processes(70),
    Load::Processes(300),
];

/// Returns a row for each load, and the write pause after a node is killed with and without it.
pub(crate) async fn measure(mode: &'static str, ttl: f64, load_seconds: u64, only: &str) -> String {
    cpu_load::pin_to_one_cpu();
    let mut text = format!(
        "`make bench-calm` (one processor, synchronous_mode {mode}, ttl {ttl} s, {load_seconds} s for each load)\n\n\
         | load | changes of primary | longest write gap, s | rows/s | write gap when the primary's node is killed, s |\n\
         |---|---|---|---|---|\n"
    );
    let mut cluster = TestCluster::start(
        3,
        Options {
            ttl,
            synchronous_mode: Some(mode).filter(|mode| *mode != "off"),
            max_connections: 400,
            services: true,
            ..Options::default()
        },
    )
    .await;
    writer::prepare(&cluster).await;
    let client = Writer::start(&cluster);
    let (quiet, _) = killed(&mut cluster, client).await;
    let _ = writeln!(text, "| none | | | | {quiet:.2} |");
    for load in LOADS.into_iter().filter(|load| load.name().contains(only)) {
        let (primary, _) = cluster.await_separate_raft_leader(HEAL_S).await;
        let before = epoch(&cluster, primary).await;
        // The client connects first, because a login under the load can take longer than the whole period.
        let client = Writer::start(&cluster);
        client.await_writes(&cluster, 1, HEAL_S).await;
        let background_load = CpuLoad::start(load, &cluster, primary).await;
        let since = boot_ns();
        tokio::time::sleep(Duration::from_secs(load_seconds)).await;
        let rate = client.acked_since(since) as f64 / load_seconds as f64;
        // Without a commit after the period, a stall at its end would not show as a gap.
        client.await_writes(&cluster, 1, HEAL_S).await;
        let until = boot_ns();
        let now = cluster.await_primary(HEAL_S, |_| true).await;
        let changes = epoch(&cluster, now).await.saturating_sub(before);
        let (gap, mut writes) = killed(&mut cluster, client).await;
        drop(background_load);
        writes.retain(|write| write.ended <= until);
        let row = format!(
            "| {} | {changes} | {:.2} | {rate:.1} | {gap:.2} |",
            load.name(),
            longest_gap_after(&writes, since)
        );
        eprintln!("{row}");
        let _ = writeln!(text, "{row}");
        cluster.await_converged(HEAL_S).await;
    }
    text
}

async fn epoch(cluster: &TestCluster, node: usize) -> u64 {
    let value = cluster.nodes[node].rest.explain("/epoch").await;
    value.and_then(|epoch| epoch.parse().ok()).unwrap_or(0)
}

/// Kills the primary's node with everything on it, and starts it again when writes succeed. Returns the gap and all of the client's
/// writes.
async fn killed(cluster: &mut TestCluster, client: Writer) -> (f64, Vec<Write>) {
    let (primary, _) = cluster.await_separate_raft_leader(HEAL_S).await;
    client.await_writes(cluster, 20, HEAL_S).await;
    cpu_load::move_to_other_cpus(&cluster.nodes[primary]);
    let since = boot_ns();
    cluster.nodes[primary].kill_all();
    client.await_writes(cluster, 5, HEAL_S).await;
    let writes = client.stop().await;
    cluster.nodes[primary].start();
    (longest_gap_after(&writes, since), writes)
}

/// Counted from this moment on: under load a write may have waited long before it.
fn longest_gap_after(writes: &[Write], since: u64) -> f64 {
    let mut acked: Vec<u64> = writes
        .iter()
        .filter(|write| write.is_acked())
        .map(|write| write.ended)
        .collect();
    acked.sort_unstable();
    let gaps = acked
        .windows(2)
        .map(|pair| pair[1].saturating_sub(pair[0].max(since)));
    seconds(gaps.max().unwrap_or(0))
}
