//! `make bench-restore`: a side copy beside a plain pgBackRest restore, the write pause of a cutover, the daemon's memory, and a
//! failover while the repository hangs.

use super::switchover::fill;
use super::{seconds, spread};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::node::{Node, matriarch_binary};
use matriarch_chaos::s3::{self, S3Server};
use matriarch_chaos::{Options, TestCluster, Writer, plain, writer};
use std::time::Duration;

const HEAL_S: u64 = 600;

/// Runs a command until it is admitted and has succeeded, and returns how long its last run took, seconds.
async fn command(cluster: &TestCluster, words: &[&str]) -> f64 {
    let run = async || {
        let started = boot_ns();
        let output = tokio::process::Command::new(matriarch_binary())
            .arg("-c")
            .arg(cluster.nodes[0].file())
            .args(words)
            .output()
            .await;
        output
            .expect("the command runs")
            .status
            .success()
            .then(|| seconds(boot_ns() - started))
    };
    cluster.find(&words.join(" "), HEAL_S, run).await
}

async fn start(cluster: &mut TestCluster) -> usize {
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(HEAL_S).await;
    writer::prepare(cluster).await;
    command(cluster, &["status"]).await;
    primary
}

/// The most private memory that any daemon has now, MiB.
fn memory(cluster: &TestCluster) -> f64 {
    let of = |node: &Node| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.daemon_pid())).ok()?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"))?
            .split_whitespace()
            .next()?
            .parse::<f64>()
            .ok()
    };
    cluster.nodes.iter().filter_map(of).fold(0.0, f64::max) / 1024.0
}

/// The longest time without an acknowledged commit while `event` happens, seconds.
async fn pause(cluster: &mut TestCluster, event: impl AsyncFnOnce(&mut TestCluster)) -> f64 {
    let client = Writer::start_paced(cluster, Duration::from_millis(2));
    client.await_writes(cluster, 100, HEAL_S).await;
    event(cluster).await;
    client.await_writes(cluster, 100, HEAL_S).await;
    let ends: Vec<u64> = client
        .stop()
        .await
        .iter()
        .filter(|write| write.is_acked())
        .map(|write| write.ended)
        .collect();
    seconds(ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0))
}

/// The time from `reinit` until the member streams again, after 1 % of the rows have changed since the backup.
pub(crate) async fn measure_clones(trials: usize, scale: u32) -> String {
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    cluster.use_repository(None);
    let primary = start(&mut cluster).await;
    fill(&cluster, primary, &scale.to_string()).await;
    cluster.await_converged(HEAL_S).await;
    command(&cluster, &["backup", "now", "--full"]).await;
    let client = super::pauses::connect(
        &[cluster.nodes[primary].ip],
        matriarch_chaos::addresses::POSTGRES_PORT,
    )
    .await;
    let change = format!("UPDATE pgbench_accounts SET abalance = 1 WHERE aid <= {scale}000");
    client.unwrap().batch_execute(&change).await.expect("the update");
    let standby = cluster.others(primary)[0];
    let scope = cluster.patroni_field(standby, "/patroni/scope").await;
    let mut text = "| method | until the member streams, s |\n|---|---|\n".to_owned();
    for (method, option) in [("delta restore", None), ("pg_basebackup", Some("--from-leader"))] {
        let mut times = Vec::new();
        for _ in 0..trials {
            cluster.await_converged(HEAL_S).await;
            let words = [
                "reinit",
                &scope,
                &cluster.nodes[standby].name,
                "--force",
                "--wait",
            ];
            let begun = boot_ns();
            command(&cluster, &Vec::from_iter(words.into_iter().chain(option))).await;
            cluster.await_streaming(standby, HEAL_S).await;
            times.push(seconds(boot_ns() - begun));
        }
        text += &format!("| {method} | {} |\n", spread(&times));
    }
    text
}

/// The table for docs/benchmarks.md.
pub(crate) async fn measure(trials: usize, scale: u32) -> String {
    let mut cluster = TestCluster::new(
        3,
        Options {
            synchronous_mode: Some("quorum"),
            ..Options::default()
        },
    );
    cluster.use_repository(None);
    let primary = start(&mut cluster).await;
    command(&cluster, &["backup", "verify"]).await;
    let small_mib = memory(&cluster);
    fill(&cluster, primary, &scale.to_string()).await;
    cluster.await_converged(HEAL_S).await;
    command(&cluster, &["backup", "now", "--full"]).await;
    let size = cluster.nodes[primary]
        .postgres
        .sql("SELECT pg_size_pretty(pg_database_size('postgres'))")
        .await
        .expect("its size");
    let [mut floor, mut copies, mut cutovers, mut rollbacks] = [const { Vec::new() }; 4];
    for _ in 0..trials {
        copies.push(command(&cluster, &["restore", "--to", "latest", "--side-copy"]).await);
        command(&cluster, &["restore", "finish"]).await;
        floor.push(restore_plainly(&cluster));
    }
    for _ in 0..trials {
        command(&cluster, &["restore", "--to", "latest", "--no-cutover"]).await;
        for (word, pauses) in [("cutover", &mut cutovers), ("rollback", &mut rollbacks)] {
            pauses.push(
                pause(&mut cluster, async |cluster| {
                    _ = command(cluster, &["restore", word, "--force"]).await
                })
                .await,
            );
            cluster.await_converged(HEAL_S).await;
        }
        command(&cluster, &["status"]).await;
    }
    let ratios: Vec<f64> = copies
        .iter()
        .zip(&floor)
        .map(|(copy, floor)| copy / floor)
        .collect();
    let rows = [
        (
            "pgBackRest and PostgreSQL alone, until the server accepts connections, s",
            spread(&floor),
        ),
        ("`restore --side-copy`, the whole command, s", spread(&copies)),
        ("ratio", spread(&ratios)),
        ("no commit at the cutover, s", spread(&cutovers)),
        ("no commit at the rollback, s", spread(&rollbacks)),
        (
            "private memory of the largest daemon, with an empty database and at the end, MiB",
            format!("{small_mib:.1}, {:.1}", memory(&cluster)),
        ),
    ];
    drop(cluster);
    let rows = rows
        .into_iter()
        .chain(failovers(trials).await)
        .map(|(what, value)| format!("| {what} | {value} |\n"));
    format!(
        "`bench --restore --trials {trials}` ({size}, quorum mode); median (min-max)\n\n| measurement | result |\n|---|---|\n{}",
        rows.collect::<String>()
    )
}

/// Seconds from the start of `pgbackrest restore` until the server has replayed the archive.
fn restore_plainly(cluster: &TestCluster) -> f64 {
    let dir = cluster.dir().join("plain");
    let started = boot_ns();
    plain::restore(&cluster.nodes[0], &dir, &[]);
    let took = seconds(boot_ns() - started);
    plain::stop(&dir);
    std::fs::remove_dir_all(dir).expect("it is removed");
    took
}

/// The pauses when the primary's node is killed, with an S3 repository that works and with one that does not answer.
async fn failovers(trials: usize) -> Vec<(&'static str, String)> {
    let Some(program) = s3::program() else {
        return Vec::new();
    };
    let mut cluster = TestCluster::new(
        3,
        Options {
            synchronous_mode: Some("quorum"),
            ..Options::default()
        },
    );
    let server = S3Server::start(&program, &cluster).await;
    cluster.use_repository(Some(&server.settings));
    start(&mut cluster).await;
    let mut pauses = [Vec::new(), Vec::new()];
    for hangs in (0..2 * trials).map(|trial| trial % 2 == 1) {
        let (primary, _) = cluster.await_separate_raft_leader(HEAL_S).await;
        server.hang(hangs);
        pauses[usize::from(hangs)]
            .push(pause(&mut cluster, async |cluster| cluster.nodes[primary].kill_all()).await);
        server.hang(false);
        cluster.nodes[primary].start();
        cluster.await_converged(HEAL_S).await;
        command(&cluster, &["status"]).await;
    }
    vec![
        ("failover, the repository works, s", spread(&pauses[0])),
        ("failover, the repository hangs, s", spread(&pauses[1])),
    ]
}
