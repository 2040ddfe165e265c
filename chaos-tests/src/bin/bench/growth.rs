//! How a switchover and a crash grow with the size and the load of the database, beside plain PostgreSQL and pg_rewind run by a script.
//!
//! For each axis and event it measures the write pause of a client with short transactions, the time until two standbys stream again, and
//! the time until other clients have 90% of their former throughput.

use super::chart::{self, Measured, Row};
use super::pauses::{self, HEAL_S, RW};
use super::{Arguments, seconds, spread, switchover};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Node, TestCluster, plain, processes};
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::sleep;

const SECOND_NS: u64 = 1_000_000_000;
/// The period of the former throughput, and how long its return is awaited; seconds.
const BASELINE_S: u64 = 4;
const RECOVERY_S: u64 = 40;
/// About 140 bytes of WAL for each row.
const BULK: &str = "INSERT INTO bulk SELECT g, repeat('x', 80) FROM generate_series(1, 6500000) g";
/// It reads the changes, and confirms each only with its own position.
const CONSUMER: &str = "import sys, psycopg2, psycopg2.extras as e
c = psycopg2.connect(sys.argv[1], connection_factory=e.LogicalReplicationConnection).cursor()
c.execute('CREATE_REPLICATION_SLOT consumer TEMPORARY LOGICAL test_decoding')
c.start_replication(slot_name='consumer')
c.consume_stream(lambda m: m.cursor.send_feedback(flush_lsn=m.data_start))";

#[derive(Clone, Copy, PartialEq)]
enum Axis {
    Backlog,
    BulkLoad,
    Consumer,
    StalledCandidate,
    Tables,
    Databases,
    Large,
    ColdStandby,
}

/// The axes of a group share a cluster.
const GROUPS: [&[(&str, Axis)]; 4] = [
    &[
        ("900 MB of replay backlog", Axis::Backlog),
        ("bulk load", Axis::BulkLoad),
        ("logical consumer", Axis::Consumer),
        ("stalled candidate", Axis::StalledCandidate),
    ],
    &[("20,000 tables", Axis::Tables)],
    &[("100 databases", Axis::Databases)],
    &[
        ("10 GB of data", Axis::Large),
        ("cold standby", Axis::ColdStandby),
    ],
];

/// The trials of one event, in seconds.
#[derive(Default)]
struct Times {
    pause: Vec<f64>,
    redundancy: Vec<f64>,
    throughput: Vec<f64>,
    /// What `status` had predicted for a crash.
    expected: Vec<f64>,
}

/// Clients that reconnect at once, and the times of their commits.
struct Clients {
    commits: Arc<Mutex<Vec<u64>>>,
    _tasks: JoinSet<()>,
}

impl Clients {
    fn start(count: usize, (hosts, port): (&[Ipv4Addr], u16), sql: &str, rest: Duration) -> Self {
        let commits = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = JoinSet::new();
        for _ in 0..count {
            let (commits, hosts, sql) = (commits.clone(), hosts.to_vec(), sql.to_owned());
            tasks.spawn(async move {
                loop {
                    let client = pauses::connect(&hosts, port).await;
                    while let Some(client) = client.as_ref().filter(|client| !client.is_closed()) {
                        let is_done = client.batch_execute(&sql).await.is_ok();
                        commits.lock().unwrap().extend(is_done.then(boot_ns));
                        if !is_done || !rest.is_zero() {
                            sleep(pauses::POLL).await;
                        }
                    }
                    sleep(pauses::POLL).await;
                }
            });
        }
        Self {
            commits,
            _tasks: tasks,
        }
    }

    fn count(&self, from: u64, to: u64) -> u64 {
        let commits = self.commits.lock().unwrap();
        commits.iter().filter(|at| (from..to).contains(at)).count() as u64
    }

    /// The longest time without a commit that ended after `since`: its beginning and its end.
    fn gap(&self, since: u64) -> (u64, u64) {
        let commits = self.commits.lock().unwrap();
        let gaps = commits.windows(2).map(|pair| (pair[0], pair[1]));
        let later = gaps.filter(|(_, end)| *end > since);
        later.max_by_key(|(begin, end)| end - begin).expect("commits")
    }
}

/// Limits the reads of a server to 3,000 per second, until it is dropped.
struct Throttle(PathBuf);

impl Throttle {
    fn new(node: &Node) -> std::io::Result<Self> {
        let device = node.data_dir().metadata()?.dev();
        let device = format!(
            "{}:{}",
            nix::sys::stat::major(device),
            nix::sys::stat::minor(device)
        );
        let (root, file, limit) = if std::path::Path::new("/sys/fs/cgroup/blkio").exists() {
            ("/sys/fs/cgroup/blkio", "blkio.throttle.read_iops_device", "3000")
        } else {
            ("/sys/fs/cgroup", "io.max", "riops=3000")
        };
        let group = Self(PathBuf::from(format!(
            "{root}/matriarch-bench-{}",
            std::process::id()
        )));
        std::fs::create_dir(&group.0)?;
        std::fs::write(group.0.join(file), format!("{device} {limit}"))?;
        for process in node.postgres.processes() {
            let _ = std::fs::write(group.0.join("cgroup.procs"), process.pid.to_string());
        }
        let evict =
            "sync -f \"$0\"; find \"$0\" -type f -exec dd if={} iflag=nocache count=0 status=none ';'";
        std::process::Command::new("sh")
            .args(["-c", evict])
            .arg(node.data_dir().join("base"))
            .status()?;
        Ok(group)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // Its processes may fork or exit meanwhile.
        for _ in 0..100 {
            let members = std::fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
            for pid in members.lines() {
                let _ = std::fs::write(self.0.with_file_name("cgroup.procs"), pid);
            }
            if std::fs::remove_dir(&self.0).is_ok() || !self.0.exists() {
                return;
            }
            std::thread::sleep(pauses::POLL);
        }
    }
}

/// What is special about an axis in one trial; it ends when this is dropped.
#[derive(Default)]
struct Situation {
    sessions: JoinSet<()>,
    _consumer: Option<Child>,
    _throttle: Option<Throttle>,
}

impl Situation {
    async fn begin(axis: Axis, [old, new, other]: [&Node; 3]) -> Self {
        let mut situation = Self::default();
        match axis {
            Axis::Backlog => {
                // This lets the standbys measure their replay, as any earlier load would.
                run(
                    old,
                    &format!("TRUNCATE bulk; {}", BULK.replace("6500000", "2000000")),
                )
                .await;
                await_replay(old).await;
                for standby in [new, other] {
                    situation.repeat(standby, "SELECT pg_sleep(900) FROM held").await;
                }
                sleep(Duration::from_secs(1)).await;
                run(old, &format!("BEGIN; LOCK held; COMMIT; {BULK}")).await;
            }
            Axis::BulkLoad => {
                run(old, "TRUNCATE bulk").await;
                situation.repeat(old, BULK).await;
            }
            Axis::Consumer => {
                let mut python = Command::new("/usr/bin/python3");
                python.args(["-c", CONSUMER, &(pauses::conninfo(old) + " dbname=postgres")]);
                situation._consumer = Some(
                    python
                        .stderr(Stdio::null())
                        .kill_on_drop(true)
                        .spawn()
                        .expect("Python"),
                );
                await_sql(
                    old,
                    "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = 'consumer' AND active",
                )
                .await;
            }
            Axis::ColdStandby => {
                situation._throttle = Some(Throttle::new(new).expect("the cold standby requires root"))
            }
            Axis::StalledCandidate | Axis::Tables | Axis::Databases | Axis::Large => {}
        }
        situation
    }

    /// Runs a statement again and again, until it fails.
    async fn repeat(&mut self, node: &Node, sql: &'static str) {
        let client = pauses::connect(&[node.ip], POSTGRES_PORT)
            .await
            .expect("the server runs");
        self.sessions
            .spawn(async move { while client.batch_execute(sql).await.is_ok() {} });
    }
}

async fn run(node: &Node, sql: &str) {
    let client = pauses::connect(&[node.ip], POSTGRES_PORT)
        .await
        .expect("the server runs");
    client.batch_execute(sql).await.expect(sql);
}

async fn await_sql(node: &Node, condition: &str) {
    let holds = async {
        while node.postgres.sql(condition).await.as_deref() != Ok("t") {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(HEAL_S), holds)
        .await
        .expect(condition);
}

const REDUNDANT: &str = "SELECT count(*) = 2 FROM pg_stat_replication WHERE state = 'streaming' AND pg_current_wal_lsn() - \
    replay_lsn < 2e7";

async fn await_replay(primary: &Node) {
    await_sql(
        primary,
        &REDUNDANT.replace("2e7", "1e6 AND application_name <> ''"),
    )
    .await;
}

/// What an operator's script would do, with the same preparation and the same syncs.
async fn by_script(cluster: &TestCluster, [old, new, other]: [&Node; 3], kills: bool) {
    const END: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid() \
        AND (query LIKE '%pg_sleep%' OR query LIKE '%INTO bulk%' OR backend_type = 'walsender' AND datname IS NOT NULL)";
    let standbys = [
        pauses::connect(&[new.ip], POSTGRES_PORT).await,
        pauses::connect(&[other.ip], POSTGRES_PORT).await,
    ]
    .map(|client| client.expect("the standbys run"));
    for standby in &standbys {
        standby.batch_execute(END).await.expect("the standby runs");
    }
    if !kills {
        run(old, END).await;
        await_replay(old).await;
        run(old, "CHECKPOINT").await;
    }
    pauses::follow(other, new);
    pauses::follow(new, other);
    pauses::by_script(old, &standbys, kills).await;
    let has_exited = async || old.postgres.processes().is_empty();
    cluster.until("the old primary's exit", HEAL_S, has_exited).await;
    if kills {
        await_sql(new, "SELECT NOT pg_is_in_recovery()").await;
        run(new, "CHECKPOINT").await;
        pauses::remove_lock(old);
        let data = old.data_dir().display().to_string();
        block_in_place(|| {
            plain::run(
                "pg_rewind",
                &["-D", &data, "--source-server", &pauses::conninfo(new)],
            )
        });
    }
    block_in_place(|| pauses::start_plain(old, new));
}

/// One cluster, with its daemons or, for the floor, without.
struct Subject {
    cluster: TestCluster,
    primary: usize,
    is_floor: bool,
    scale: u32,
    /// The most private memory that a daemon had, kB.
    memory_kb: u64,
}

impl Subject {
    async fn new(axis: Axis, mode: &str) -> Self {
        let mut options = pauses::options(mode);
        options.parameters = vec!["max_standby_streaming_delay: -1"];
        options.shared_parameters.push("wal_level: logical");
        let mut cluster = TestCluster::new(3, options);
        cluster.edit_files(|text| text.replace("shared_buffers: 16MB", "shared_buffers: 512MB"));
        cluster.nodes.iter_mut().for_each(Node::start);
        let primary = cluster.await_converged(HEAL_S).await;
        let node = &cluster.nodes[primary];
        run(
            node,
            "CREATE TABLE probe (); CREATE TABLE held AS SELECT 1 AS n; CREATE TABLE bulk (n int, t text)",
        )
        .await;
        let scale = if matches!(axis, Axis::Large | Axis::ColdStandby) {
            683
        } else {
            5
        };
        switchover::fill(&cluster, primary, &scale.to_string()).await;
        for n in 0..100 {
            if axis == Axis::Tables {
                let create = |m| format!("CREATE TABLE t{n}_{m} (id int PRIMARY KEY, t text);");
                run(node, &(0..200).map(create).collect::<String>()).await;
            } else if axis == Axis::Databases {
                run(node, &format!("CREATE DATABASE d{n}")).await;
            }
        }
        await_replay(node).await;
        for node in [primary].into_iter().chain(cluster.others(primary)) {
            run(&cluster.nodes[node], "CHECKPOINT").await;
        }
        Self {
            cluster,
            primary,
            is_floor: false,
            scale,
            memory_kb: 0,
        }
    }

    async fn trial(&mut self, axis: Axis, kills: bool, times: &mut Times) {
        if !self.is_floor {
            self.cluster.await_converged(HEAL_S).await;
            self.primary = self.cluster.await_separate_raft_leader(HEAL_S).await.0;
        }
        let cluster = &self.cluster;
        let nodes @ [old, new, other] = [0, 1, 2].map(|step| &cluster.nodes[(self.primary + step) % 3]);
        await_replay(old).await;
        let _situation = Situation::begin(axis, nodes).await;
        let path: (&[_], _) = if self.is_floor {
            (&[old.ip, new.ip], POSTGRES_PORT)
        } else {
            (&[other.ip], RW)
        };
        let update = format!(
            "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = (SELECT (random() * {}00000)::int)",
            self.scale
        );
        let writer = Clients::start(1, path, "INSERT INTO probe DEFAULT VALUES", pauses::POLL);
        let load = Clients::start(2, path, &update, Duration::ZERO);
        sleep(Duration::from_secs(BASELINE_S + 1)).await;
        if kills && !self.is_floor {
            let status: serde_json::Value =
                serde_json::from_str(&cluster.get_latest(self.primary, "/status").await).unwrap();
            times
                .expected
                .extend(status["failover_ms"].as_f64().map(|ms| ms / 1e3));
        }
        let begun = boot_ns();
        let request = format!("switchover --force --candidate {}", new.name);
        match (self.is_floor, kills) {
            (true, _) => by_script(cluster, nodes, kills).await,
            (false, true) => {
                old.postgres.kill_postmaster();
                sleep(Duration::from_millis(300)).await;
            }
            (false, false) if axis == Axis::StalledCandidate => {
                let frozen = new.postgres.freeze_receiver();
                eprintln!("{}", old.try_command(&request).await.1);
                processes::thaw(frozen);
            }
            (false, false) => drop(old.command(&request).await),
        }
        let find_primary = async || {
            for (index, node) in cluster.nodes.iter().enumerate() {
                if node.postgres.sql(REDUNDANT).await.as_deref() == Ok("t") {
                    return Some(index);
                }
            }
            None
        };
        self.primary = cluster.find("two standbys", HEAL_S, find_primary).await;
        let redundant = boot_ns();
        cluster
            .until("a commit", HEAL_S, async || writer.count(redundant, u64::MAX) > 0)
            .await;
        let (stopped, resumed) = writer.gap(begun);
        let wanted = load.count(begun - BASELINE_S * SECOND_NS, begun) * 9 / 10 / BASELINE_S;
        let mut from = resumed;
        while from < resumed + RECOVERY_S * SECOND_NS {
            sleep(Duration::from_nanos((from + SECOND_NS).saturating_sub(boot_ns()))).await;
            if load.count(from, from + SECOND_NS) >= wanted {
                break;
            }
            from += SECOND_NS / 10;
        }
        let since = if kills { begun } else { stopped };
        times.pause.push(seconds(resumed - stopped));
        times.redundancy.push(seconds(redundant.saturating_sub(since)));
        times.throughput.push(seconds(from - since));
        if !self.is_floor {
            self.memory_kb = cluster
                .nodes
                .iter()
                .map(private_kb)
                .fold(self.memory_kb, u64::max);
        }
    }
}

fn field_kb(file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(file).expect(file);
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    value.expect(name)
}

fn private_kb(node: &Node) -> u64 {
    field_kb(&format!("/proc/{}/status", node.daemon_pid()), "RssAnon:")
}

/// Measures the axes whose name contains one of the comma-separated words of `--only`, and returns the table.
pub(crate) async fn measure(arguments: &Arguments) -> String {
    /// The memory that is left for the three copies of the large database, kB.
    const LEFT_KB: u64 = 8 << 20;
    let mut text = format!(
        "Seconds, synchronous_mode quorum, {} trials; median (min-max)\n\n| axis | event | write pause | floor | expected | redundancy | \
         floor | 90% throughput | floor |\n|---|---|---|---|---|---|---|---|---|\n",
        arguments.trials
    );
    let mut rows = Vec::new();
    let mut memory_kb = 0;
    for group in GROUPS {
        let is_selected =
            |(name, _): &&(&str, Axis)| arguments.only.split(',').any(|word| name.contains(word));
        let axes: Vec<_> = group.iter().filter(is_selected).copied().collect();
        let Some((_, first)) = axes.first() else { continue };
        let mut subject = Subject::new(*first, "quorum").await;
        let spare_kb = field_kb("/proc/meminfo", "MemAvailable:").saturating_sub(LEFT_KB);
        let _ballast = (subject.scale > 5)
            .then(|| std::hint::black_box(vec![1_u8; usize::try_from(spare_kb << 10).unwrap()]));
        let mut all: Vec<[[Times; 2]; 2]> = axes.iter().map(|_| Default::default()).collect();
        for is_floor in [false, true] {
            if is_floor {
                subject.primary = pauses::leave_daemons(&mut subject.cluster).await;
                subject.is_floor = true;
            }
            for ((name, axis), times) in axes.iter().zip(&mut all) {
                for kills in [false, true] {
                    let is_skipped = match axis {
                        Axis::StalledCandidate => kills || is_floor,
                        Axis::ColdStandby => kills,
                        _ => false,
                    };
                    if is_skipped {
                        continue;
                    }
                    let times = &mut times[usize::from(kills)][usize::from(is_floor)];
                    for _ in 0..arguments.trials {
                        subject.trial(*axis, kills, times).await;
                        eprintln!(
                            "{name}, crash: {kills}, floor: {is_floor}: pause {:.2?}, redundancy {:.2?}, expected {:.2?}",
                            times.pause, times.redundancy, times.expected
                        );
                    }
                }
            }
        }
        memory_kb = memory_kb.max(subject.memory_kb);
        for ((name, _), events) in axes.iter().zip(all) {
            let mut row = Row::new(name);
            for ((event, [ours, floor]), bar) in ["switchover", "crash"]
                .into_iter()
                .zip(events)
                .zip(&mut row.loads)
            {
                let cells = [
                    &ours.pause,
                    &floor.pause,
                    &ours.expected,
                    &ours.redundancy,
                    &floor.redundancy,
                    &ours.throughput,
                    &floor.throughput,
                ];
                if !ours.pause.is_empty() {
                    let _ = writeln!(
                        text,
                        "| {name} | {event} | {} |",
                        cells.map(|cell| spread(cell)).join(" | ")
                    );
                }
                *bar = Measured {
                    pauses: ours.pause,
                    floor: floor.pause,
                };
            }
            rows.push(row);
        }
    }
    if let Some(path) = &arguments.chart {
        std::fs::write(path, chart::draw(&rows, ["switchover", "crash"])).expect("the chart is written");
    }
    text + &format!(
        "\nThe most private memory of a daemon was {} MiB.",
        memory_kb >> 10
    )
}
