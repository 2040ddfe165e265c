//! Switchovers while pgbench runs through the proxies: how long its clients stall, and which errors they get.
//!
//! Each node's proxy gets a share of the connections. Each switchover yields three numbers: the longest time without any completed
//! transaction; the longest single transaction, compared with that of the preceding seconds because it includes waits for row locks;
//! and the number of aborted clients.

use super::{seconds, spread, spread_counts};
use matriarch_base::clock::{boot_ns, wall_ms};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Options, TestCluster, plain};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

const RW: u16 = 15_000;
/// How long pgbench runs at most, seconds.
const RUN_S: u64 = 900;
/// How long pgbench runs before the request, and after it.
const SETTLE: Duration = Duration::from_secs(4);
/// The baseline period before the request.
const WARM_US: u64 = 2_500_000;
/// A cluster that does not heal within this time ends the measurement.
const HEAL_S: u64 = 60;
/// `pgbench -s`.
const SCALE: &str = "10";

/// What one kind of load noticed.
#[derive(Default)]
pub(super) struct Row {
    pub(super) pauses_s: Vec<f64>,
    pub(super) longest_s: Vec<f64>,
    pub(super) before_s: Vec<f64>,
    pub(super) requests_s: Vec<f64>,
    pub(super) errors: Vec<usize>,
    pub(super) moved: Vec<usize>,
    /// Transactions that pgbench has completed.
    pub(super) completed: usize,
}

/// Measures each protocol of pgbench in turn; the table for the README, with the command that makes it.
pub(crate) async fn measure(trials: usize, clients: usize, mode: &str) -> String {
    let cluster = TestCluster::start(3, options(mode)).await;
    let primary = cluster.await_converged(HEAL_S).await;
    fill(&cluster, primary, SCALE).await;
    let mut text = format!(
        "`bench --switchover --trials {trials} --clients {clients} --mode {mode}` (pgbench TPC-B, scale {SCALE}, a third of the \
         connections through each node's proxy, SCRAM); median (min-max)\n\n\
         | pgbench | no transaction completed, s | longest transaction, s | the same in the seconds before | the order, s | clients \
         sent away | sessions moved |\n|---|---|---|---|---|---|---|\n"
    );
    for protocol in ["simple", "prepared"] {
        let mut row = Row::default();
        for trial in 1..=trials {
            one(&cluster, protocol, clients, &mut row).await;
            eprintln!(
                "{protocol} {trial}/{trials}: pause {:.3} s, longest {:.3} s (before {:.3} s), request {:.3} s, {} aborted, {} moved",
                row.pauses_s.last().unwrap(),
                row.longest_s.last().unwrap(),
                row.before_s.last().unwrap(),
                row.requests_s.last().unwrap(),
                row.errors.last().unwrap(),
                row.moved.last().unwrap(),
            );
        }
        text.push_str(&format!(
            "| -M {protocol} | {} | {} | {} | {} | {} | {} |\n",
            spread(&row.pauses_s),
            spread(&row.longest_s),
            spread(&row.before_s),
            spread(&row.requests_s),
            spread_counts(&row.errors),
            spread_counts(&row.moved)
        ));
    }
    text
}

pub(super) fn options(mode: &str) -> Options {
    Options {
        sections: format!("proxy:\n  listen: '{{ip}}'\n  rw: {RW}\n  ro: 15001\n"),
        synchronous_mode: match mode {
            "on" => Some("on"),
            "quorum" => Some("quorum"),
            _ => None,
        },
        max_connections: 300,
        ..Options::default()
    }
}

pub(super) async fn fill(cluster: &TestCluster, primary: usize, scale: &str) {
    let node = &cluster.nodes[primary];
    let output = Command::new(plain::bin_dir().join("pgbench"))
        .args(["-i", "-q", "-I", "dtGvp", "-s", scale, "-U", "postgres", "-h"])
        .arg(node.ip.to_string())
        .args([
            "-p",
            &matriarch_chaos::addresses::POSTGRES_PORT.to_string(),
            "postgres",
        ])
        .env("PGPASSWORD", PASSWORD)
        .output()
        .await
        .expect("pgbench runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// pgbench through one node's proxy.
struct Load {
    child: Child,
    log: PathBuf,
}

/// Completed transactions as (completion, duration) in microseconds of the wall clock, and the number of aborted clients.
type Done = (Vec<(u64, u64)>, usize);

impl Load {
    fn start(cluster: &TestCluster, node: usize, protocol: &str, clients: usize, dir: &Path) -> Self {
        let log = dir.join(format!("load{node}"));
        let child = Command::new(plain::bin_dir().join("pgbench"))
            .args(["-n", "-U", "postgres", "-M", protocol, "-T", &RUN_S.to_string()])
            .args(["-c", &clients.to_string(), "-p", &RW.to_string(), "-h"])
            .arg(cluster.nodes[node].ip.to_string())
            .args(["--log", "--log-prefix"])
            .arg(&log)
            .arg("postgres")
            .env("PGPASSWORD", PASSWORD)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("pgbench starts");
        Self { child, log }
    }

    async fn done(self) -> Done {
        let pid = self.child.id().expect("pgbench still runs");
        let output = self.child.wait_with_output().await.expect("pgbench ends");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let aborted: Vec<&str> = stderr.lines().filter(|line| line.contains("aborted")).collect();
        for line in stderr.lines().take(6) {
            eprintln!("  {line}");
        }
        let text = std::fs::read_to_string(format!("{}.{pid}", self.log.display())).expect("pgbench's log");
        let done = text.lines().filter_map(|line| {
            let fields: Vec<u64> = line.split(' ').filter_map(|field| field.parse().ok()).collect();
            Some((fields.get(4)? * 1_000_000 + fields.get(5)?, *fields.get(2)?))
        });
        (done.collect(), aborted.len())
    }
}

async fn one(cluster: &TestCluster, protocol: &str, clients: usize, row: &mut Row) {
    let old = cluster.await_converged(HEAL_S).await;
    let to = cluster.others(old)[0];
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[old].name, cluster.nodes[to].name
    );
    let request = async || {
        let answer = cluster.nodes[old]
            .rest
            .request("POST", "/switchover", &body)
            .await;
        assert_eq!(answer.0, 200, "{answer:?}");
    };
    under_load(cluster, protocol, clients, row, request).await;
}

/// Runs a request while pgbench runs through the proxies, and records the effect on its clients.
pub(super) async fn under_load(
    cluster: &TestCluster,
    protocol: &str,
    clients: usize,
    row: &mut Row,
    request: impl AsyncFnOnce(),
) {
    let dir = tempfile::tempdir().expect("a directory for logs");
    let nodes = cluster.nodes.len();
    let loads: Vec<Load> = (0..nodes)
        .map(|node| Load::start(cluster, node, protocol, (clients + node) / nodes, dir.path()))
        .collect();
    tokio::time::sleep(SETTLE).await;
    let moved = moved(cluster).await;
    let requested = wall_ms() * 1_000;
    let started = boot_ns();
    request().await;
    let left_s = RUN_S as f64 - SETTLE.as_secs_f64() - seconds(boot_ns() - started);
    assert!(
        left_s > 0.0,
        "the load has ended before the request, so it has not seen the pause"
    );
    row.requests_s.push(seconds(boot_ns() - started));
    tokio::time::sleep(SETTLE).await;
    for pid in loads.iter().filter_map(|load| load.child.id()) {
        // The signal of its own timer: it ends its transactions, and writes its log.
        matriarch_chaos::processes::send(pid.cast_signed(), nix::sys::signal::Signal::SIGALRM);
    }
    let mut all = Vec::new();
    let mut aborted = 0;
    for load in loads {
        let (done, errors) = load.done().await;
        all.extend(done);
        aborted += errors;
    }
    row.errors.push(aborted);
    row.moved.push(self::moved(cluster).await.saturating_sub(moved));
    row.completed += all.len();
    all.sort_unstable();
    let longest =
        |done: &mut dyn Iterator<Item = &(u64, u64)>| done.map(|(_, took)| *took).max().unwrap_or(0);
    let since = |at: &u64| all.partition_point(|(done, _)| done < at);
    let warm = since(&(requested - WARM_US));
    let split = since(&requested);
    row.before_s.push(micros(longest(&mut all[warm..split].iter())));
    row.longest_s.push(micros(longest(&mut all[split..].iter())));
    let pause = all[split.saturating_sub(1)..]
        .windows(2)
        .map(|pair| pair[1].0 - pair[0].0);
    row.pauses_s
        .push(micros(pause.max().expect("transactions after the switchover")));
}

/// The number of sessions that all proxies have moved so far.
async fn moved(cluster: &TestCluster) -> usize {
    let mut sum = 0;
    for node in &cluster.nodes {
        let (_, text) = node.rest.get("/metrics").await.expect("metrics");
        let lines = text
            .lines()
            .filter(|line| line.starts_with("matriarch_proxy_moved_total"));
        sum += lines
            .filter_map(|line| line.rsplit_once(' ')?.1.parse::<usize>().ok())
            .sum::<usize>();
    }
    sum
}

fn micros(us: u64) -> f64 {
    seconds(us * 1_000)
}
