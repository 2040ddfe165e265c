//! `matriarch demo` starts, recovers from faults, and leaves nothing behind after Ctrl-C.

use matriarch_base::sys::permits_real_time;
use matriarch_chaos::addresses::Addresses;
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{processes, rest};
use nix::sys::signal::Signal;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

/// REST port of the demo's first node.
const FIRST_REST: u16 = 8008;
/// The polling interval.
const POLL: Duration = Duration::from_millis(100);

/// A running demo whose plain lines are read. Dropping it ends what is left, also when the test fails.
struct Demo {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    seen: Vec<String>,
    /// How many lines had been seen when something was last done to it.
    before: usize,
    dir: Option<PathBuf>,
}

impl Demo {
    fn start(address: Ipv4Addr) -> Self {
        let mut child = Command::new(matriarch_binary())
            .args(["demo", "--address", &address.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the demo starts");
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self {
            child,
            lines,
            seen: Vec::new(),
            before: 0,
            dir: None,
        }
    }

    /// Waits until the cluster has formed, and returns the demo's directory.
    async fn await_running(&mut self) -> PathBuf {
        let start = self.line("Starting three nodes in ", 30).await;
        let dir = PathBuf::from(start.split_whitespace().nth(4).unwrap());
        self.dir = Some(dir.clone());
        self.line("three-node cluster is running", 180).await;
        dir
    }

    /// Ignores the output so far in later waits.
    async fn forget(&mut self) {
        let at_hand = async { while self.read().await.is_some() {} };
        let _ = tokio::time::timeout(POLL, at_hand).await;
        self.before = self.seen.len();
    }

    /// Waits for a line that contains `wanted`, anywhere since the last `forget`, and returns it. Concurrent events are printed in any
    /// order.
    async fn line(&mut self, wanted: &str, deadline_s: u64) -> String {
        if let Some(line) = self.seen[self.before..].iter().find(|line| line.contains(wanted)) {
            return line.clone();
        }
        let search = async {
            while let Some(line) = self.read().await {
                if line.contains(wanted) {
                    return Some(line);
                }
            }
            None
        };
        let found = tokio::time::timeout(Duration::from_secs(deadline_s), search).await;
        found.ok().flatten().unwrap_or_else(|| {
            panic!(
                "no line {wanted:?} within {deadline_s} s:\n{}",
                self.seen.join("\n")
            )
        })
    }

    async fn read(&mut self) -> Option<String> {
        let line = self.lines.next_line().await.unwrap()?;
        self.seen.push(line.clone());
        Some(line)
    }

    fn pid(&self) -> i32 {
        i32::try_from(self.child.id().expect("the demo runs")).unwrap()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.child.start_kill();
        if let Some(dir) = &self.dir {
            processes::kill_all_of(dir);
            let _ = std::fs::remove_dir_all(dir);
        }
    }
}

/// The number behind `kill -9`.
fn victim(line: &str) -> i32 {
    line.split_whitespace()
        .nth(2)
        .and_then(|word| word.parse().ok())
        .unwrap_or_else(|| panic!("no pid in {line:?}"))
}

/// Waits until one node is primary and both others stream; returns the primary.
async fn await_converged(ip: Ipv4Addr) -> u16 {
    let probe = async || {
        let mut primary = None;
        let mut streaming = 0;
        for node in 0..3 {
            if matches!(rest::get(ip, FIRST_REST + node, "/primary").await, Some((200, _))) {
                primary = Some(node);
            }
            let status = rest::get(ip, FIRST_REST + node, "/patroni").await;
            streaming += usize::from(
                status.is_some_and(|(_, body)| body.contains("\"replication_state\": \"streaming\"")),
            );
        }
        if streaming == 2 { primary } else { None }
    };
    let wait = async {
        loop {
            if let Some(primary) = probe().await {
                return primary;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait)
        .await
        .expect("the demo's nodes have converged")
}

async fn await_no_processes(dir: &Path) {
    let gone = async {
        while !processes::of(dir).is_empty() {
            tokio::time::sleep(POLL).await;
        }
    };
    let gone = tokio::time::timeout(Duration::from_secs(60), gone).await;
    assert!(gone.is_ok(), "processes remain: {:?}", processes::of(dir));
}

/// Runs a command line of the demo, and returns its output. A failure is retried, which makes the test flaky.
async fn repeat(line: &str) -> String {
    until_success(line, |why| matriarch_chaos::retried!("{line}: {why}")).await
}

/// Runs a command line until it succeeds, and returns its output.
async fn until_success(line: &str, on_failure: impl Fn(&str)) -> String {
    let work = async {
        loop {
            let output = tokio::process::Command::new("sh")
                .args(["-c", line])
                .output()
                .await
                .unwrap();
            if output.status.success() {
                return String::from_utf8(output.stdout).unwrap();
            }
            on_failure(&String::from_utf8_lossy(&[output.stderr, output.stdout].concat()));
            tokio::time::sleep(10 * POLL).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(180), work)
        .await
        .expect(line)
}

/// Follows the lines that the demo prints.
async fn drop_a_table_and_get_it_back(demo: &mut Demo) {
    demo.before = 0;
    if !matriarch_postgres::has_pgbackrest() {
        demo.line("no pgBackRest", 1).await;
        return;
    }
    let psql = format!(
        "{}/{}",
        matriarch_chaos::plain::bin_dir().display(),
        demo.line("psql \"", 1).await.trim()
    );
    let find = demo.line("restore find", 1).await;
    // `status` succeeds once the cluster is healthy and has a backup.
    until_success(&find.replace("restore find", "status"), |_| {}).await;
    for statement in ["CREATE TABLE", "DROP TABLE"] {
        repeat(&format!(
            "{psql} -c '{}'",
            demo.line(statement, 1).await.split_once(": ").unwrap().1
        ))
        .await;
    }
    let found = repeat(&find).await;
    // The table's name cannot always be read from the WAL.
    let target = found
        .lines()
        .find(|line| line.contains("DROP TABLE"))
        .expect(&found)
        .rsplit('|')
        .nth(1)
        .unwrap();
    repeat(&find.replace("find", &format!("--to {target} --force"))).await;
    assert_eq!(
        repeat(&format!("{psql} -XAtc 'SELECT count(*) FROM orders'")).await,
        "1000\n"
    );
    let list = find.replace("restore find", "list");
    until_success(&format!("{list} | grep -q streaming"), |_| {}).await;
    repeat(&find.replace("find", "finish --force")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_bootstraps_recovers_from_a_failure_and_cleans_up() {
    let addresses = Addresses::take(1);
    let mut demo = Demo::start(addresses.ip(0));
    let dir = demo.await_running().await;

    let kill = demo.line("# the primary's PostgreSQL", 60).await;
    demo.forget().await;
    processes::kill_now(victim(&kill));
    demo.line("writes were interrupted for", 60).await;

    let primary = await_converged(addresses.ip(0)).await;
    let is_daemon = |process: &processes::Process| process.args.get(1).is_some_and(|word| word == "run");
    let node = dir.join(format!("node{}", primary + 1));
    let daemon = processes::of(&node)
        .into_iter()
        .find(is_daemon)
        .expect("the primary has a daemon");
    demo.forget().await;
    // Only with real-time priority does the lease expire before the demo restarts a killed daemon.
    if !permits_real_time() {
        processes::freeze(daemon.pid);
        demo.line("writes were interrupted for", 60).await;
    }
    processes::kill_now(daemon.pid);
    demo.line("writes were interrupted for", 60).await;
    demo.line("was restarted", 60).await;
    await_converged(addresses.ip(0)).await;

    drop_a_table_and_get_it_back(&mut demo).await;

    processes::send(demo.pid(), Signal::SIGINT);
    demo.line("Stopped all processes and removed", 60).await;
    let status = tokio::time::timeout(Duration::from_secs(30), demo.child.wait())
        .await
        .unwrap()
        .unwrap();
    assert!(status.success(), "{status}");
    assert!(!dir.exists(), "{} is still there", dir.display());
    await_no_processes(&dir).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_demo_leaves_no_node_running() {
    let addresses = Addresses::take(1);
    let mut demo = Demo::start(addresses.ip(0));
    let dir = demo.await_running().await;
    processes::send(demo.pid(), Signal::SIGKILL);
    await_no_processes(&dir).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_in_use_is_reported_and_nothing_is_started() {
    let addresses = Addresses::take(1);
    let _taken = std::net::TcpListener::bind((addresses.ip(0), 5533)).unwrap();
    let output = Command::new(matriarch_binary())
        .args(["demo", "--address", &addresses.ip(0).to_string()])
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(30), output)
        .await
        .expect("it ends by itself")
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("5533"), "{error}");
}
