//! The resource usage of an idle cluster.

use crate::heartbeats::Heartbeats;
use matriarch_chaos::{Options, TestCluster, node::Node, processes};
use std::time::Duration;

/// Time for the cluster to become idle after its bootstrap.
const SETTLE: Duration = Duration::from_secs(5);

/// Memory and CPU time for each process of each node, and how far the Raft log has grown.
pub(crate) async fn measure(ttl: f64, seconds: u64) -> String {
    let cluster = TestCluster::start(
        3,
        Options {
            ttl,
            ..Options::default()
        },
    )
    .await;
    tokio::time::sleep(SETTLE).await;
    let position = cluster
        .sql("CHECKPOINT; SELECT pg_current_wal_insert_lsn()")
        .await;
    let before: Vec<Sample> = sample(&cluster).await;
    let beats = Heartbeats::begin();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let floor = beats.and_then(Heartbeats::end);
    let after: Vec<Sample> = sample(&cluster).await;
    let mut text = format!(
        "`make bench-idle` ({seconds} s, ttl {ttl} s)\n\n\
         | node | daemon resident / anonymous, MiB | daemon CPU, % of one core | guard resident / anonymous, MiB | \
         guard CPU, % | PostgreSQL CPU, % | Raft log entries appended |\n|---|---|---|---|---|---|---|\n"
    );
    for (node, (then, now)) in cluster.nodes.iter().zip(before.iter().zip(&after)) {
        let percent = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e7 / seconds as f64;
        let mib = |kib: u64| kib as f64 / 1024.0;
        let entries = match (then.log_index, now.log_index) {
            (Some(from), Some(to)) => (to - from).to_string(),
            _ => "not shown".to_owned(),
        };
        text.push_str(&format!(
            "| {}{} | {:.1} / {:.1} | {:.2} | {:.1} / {:.1} | {:.2} | {:.2} | {entries} |\n",
            node.name,
            now.roles,
            mib(now.daemon.resident_kib),
            mib(now.daemon.anonymous_kib),
            percent(then.daemon.cpu_ns, now.daemon.cpu_ns),
            mib(now.guard.resident_kib),
            mib(now.guard.anonymous_kib),
            percent(then.guard.cpu_ns, now.guard.cpu_ns),
            percent(then.postgres_ns, now.postgres_ns),
        ));
    }
    let written = cluster
        .sql(&format!("SELECT pg_current_wal_insert_lsn() - '{position}'"))
        .await;
    text.push_str(&format!("\nWAL written: {written} bytes. PostgreSQL itself writes one record of 56 bytes after a checkpoint.\n"));
    let percent = |ns: u64| ns as f64 / 1e7 / seconds as f64;
    match floor {
        Ok(floor) => text.push_str(&format!(
            "\nThe floor, in the same {seconds} s: a bare thread that sends two heartbeats every 50 ms and reads their answers, \
             {:.2} %; one that answers them, {:.2} %.\n",
            percent(floor.leader_ns),
            percent(floor.follower_ns)
        )),
        Err(why) => text.push_str(&format!("\nThe floor could not be measured: {why}\n")),
    }
    text
}

struct Sample {
    daemon: processes::Usage,
    guard: processes::Usage,
    postgres_ns: u64,
    log_index: Option<u64>,
    roles: String,
}

async fn sample(cluster: &TestCluster) -> Vec<Sample> {
    let primary = cluster.primary().await;
    let leader = cluster.raft_leader().await;
    let mut samples = Vec::new();
    for (i, node) in cluster.nodes.iter().enumerate() {
        let mut roles = String::new();
        if primary == Some(i) {
            roles.push_str(", primary");
        }
        if leader == Some(i) {
            roles.push_str(", Raft leader");
        }
        samples.push(sample_node(node, roles).await);
    }
    samples
}

async fn sample_node(node: &Node, roles: String) -> Sample {
    let postgres = node.postgres.processes();
    Sample {
        daemon: processes::usage(node.daemon_pid()),
        guard: node.guard_pid().map(processes::usage).unwrap_or_default(),
        postgres_ns: postgres
            .iter()
            .map(|process| processes::usage(process.pid).cpu_ns)
            .sum(),
        log_index: node
            .rest
            .explain("/raft/last_log")
            .await
            .and_then(|text| text.parse().ok()),
        roles,
    }
}
