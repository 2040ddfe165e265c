//! What a soak run adds to a run of the production profile: its three phases, Raft log traffic, a restore, and a record of resources.
//!
//! | third of the run | faults | purpose |
//! |---|---|---|
//! | first | those that leave Matriarch's processes running | a leak shows only in a process that lives long |
//! | second | all | |
//! | third | all, a third as often | a major upgrade needs all nodes for a while |
//!
//! The operator runs backups, restore tests and restores without a cutover throughout. A cutover gives up commits, which the checker
//! would report, so it follows the audit.

use crate::chaos::Error;
use crate::chaos::fault::Fault;
use crate::chaos::production::server::Server;
use crate::chaos::production::{DATABASES, poll};
use crate::chaos::rng::Rng;
use crate::chaos::schedule::{self, Entry};
use crate::chaos::testbed::{Testbed, seconds};
use crate::chaos::verdict::Verdict;
use crate::cluster::TestCluster;
use crate::processes;
use matriarch_base::clock::boot_ns;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The beginnings of the names of the faults that end none of Matriarch's processes.
const SPARING: &str = "kill-postmaster kill-backend stop-daemon stop-guard stop-postmaster freeze- cut- isolate- one-way- half-open ring \
    lossy slow-link delay switchover clock-";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which each node changes the dynamic configuration.
const CHANGE_INTERVAL: Duration = Duration::from_millis(200);
/// The changes are made only in every other period of this length, because `edit-config` refuses to overwrite a concurrent one.
const CHANGE_PERIOD_NS: u64 = 30_000_000_000;
/// From this length on, in seconds, a run must pass three Raft snapshots.
const LONG_RUN_S: f64 = 3_600.0;
const WAIT_LIMIT: Duration = Duration::from_secs(600);

/// What is measured on each node, and the limit above which it counts as a leak.
const MEASURES: [(&str, f64); 4] = [
    ("private memory of daemon, guard and proxy, MiB", 100.0),
    ("their file descriptors", 500.0),
    ("Raft directory, MiB", 200.0),
    ("node's disk, MiB", 2_500.0),
];

/// The faults of the three phases.
pub fn schedule(seed: u64, length_ms: u64, kinds: &[Fault]) -> Vec<Entry> {
    let is_sparing = |fault: &Fault| SPARING.split(' ').any(|start| fault.name().starts_with(start));
    let sparing: Vec<Fault> = kinds.iter().copied().filter(is_sparing).collect();
    let third = length_ms / 3;
    let phase = |(number, (kinds, stretch)): (u64, (&[Fault], u64))| {
        let entries = schedule::generate(seed + number, third / stretch, kinds).into_iter();
        entries.map(move |entry| Entry {
            at_ms: number * third + entry.at_ms * stretch,
            ..entry
        })
    };
    (0..)
        .zip([(&sparing[..], 1), (kinds, 1), (kinds, 3)])
        .flat_map(phase)
        .collect()
}

/// The resources of one node at one time.
#[derive(Clone, Debug)]
pub struct Sample {
    at: u64,
    node: usize,
    /// In the order of [`MEASURES`].
    values: [f64; 4],
    /// The checksums of its Raft snapshot files.
    snapshots: Vec<Vec<u8>>,
}

fn entries(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

#[allow(clippy::cast_precision_loss, reason = "for a chart")]
fn sample(node: usize, dir: &Path) -> Sample {
    fn size(path: PathBuf) -> u64 {
        path.symlink_metadata().map_or(0, |file| file.len()) + entries(path).map(size).sum::<u64>()
    }
    let is_ours = |process: &processes::Process| {
        process.program() == "matriarch"
            && process
                .args
                .get(1)
                .is_some_and(|word| ["run", "guard", "proxy"].contains(&&**word))
    };
    let pids: Vec<i32> = processes::of(dir)
        .into_iter()
        .filter(is_ours)
        .map(|process| process.pid)
        .collect();
    let memory: u64 = pids
        .iter()
        .map(|pid| processes::usage(*pid).anonymous_kib << 10)
        .sum();
    let descriptors = pids
        .iter()
        .flat_map(|pid| entries(format!("/proc/{pid}/fd")))
        .count();
    // The fault `disk-full` fills the disk with a file beside these.
    let used = entries(dir).filter(|path| path.is_dir()).map(size).sum();
    let [memory, raft, used] =
        [memory, size(dir.join("raft")), used].map(|bytes| bytes as f64 / f64::from(1 << 20));
    let snapshots = entries(dir.join("raft/snapshots"))
        .filter_map(|path| Some(std::fs::read(path).ok()?.get(6..10)?.to_vec()));
    Sample {
        at: boot_ns(),
        node,
        values: [memory, descriptors as f64, raft, used],
        snapshots: snapshots.collect(),
    }
}

/// The background work of a soak run.
pub struct Soak {
    tasks: JoinSet<()>,
    samples: mpsc::UnboundedReceiver<Sample>,
}

impl Soak {
    /// Starts to measure, and to fill the Raft log with harmless changes.
    pub fn start(cluster: &TestCluster) -> Self {
        let (mut tasks, (sender, samples)) = (JoinSet::new(), mpsc::unbounded_channel());
        for (index, node) in cluster.nodes.iter().enumerate() {
            let sender = sender.clone();
            let dir = node.dir.clone();
            let rest = node.rest.clone();
            tasks.spawn(async move {
                loop {
                    let dir = dir.clone();
                    let found = tokio::task::spawn_blocking(move || sample(index, &dir)).await;
                    let _ = sender.send(found.expect("the measurement does not panic"));
                    tokio::time::sleep(SAMPLE_INTERVAL).await;
                }
            });
            tasks.spawn(async move {
                loop {
                    let change = format!(
                        r#"{{"maximum_lag_on_failover": {}}}"#,
                        (1 << 20) + boot_ns() % 9_973
                    );
                    if (boot_ns() / CHANGE_PERIOD_NS).is_multiple_of(2) {
                        let _ = rest.send("PATCH", "/config", &change).await;
                    }
                    tokio::time::sleep(CHANGE_INTERVAL).await;
                }
            });
        }
        Self { tasks, samples }
    }

    /// Stops, and returns the samples.
    pub async fn stop(mut self) -> Vec<Sample> {
        self.tasks.shutdown().await;
        std::iter::from_fn(|| self.samples.try_recv().ok()).collect()
    }
}

/// Adds the peaks of the resources and the number of Raft snapshots to the verdict.
pub fn check(samples: &[Sample], length_s: f64, verdict: &mut Verdict) {
    for (index, (name, limit)) in MEASURES.into_iter().enumerate() {
        let peak = samples
            .iter()
            .map(|sample| sample.values[index])
            .fold(0.0, f64::max);
        verdict.count(&format!("peak: {name}"), format!("{peak:.0}"));
        if peak == 0.0 || peak > limit {
            verdict
                .violations
                .push(format!("{name}: the peak is {peak:.0}, and the limit {limit}"));
        }
    }
    let of_node = |node| {
        let files = samples
            .iter()
            .filter(|sample| sample.node == node)
            .flat_map(|sample| &sample.snapshots);
        BTreeSet::from_iter(files).len()
    };
    let fewest = samples
        .iter()
        .map(|sample| sample.node)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(of_node)
        .min();
    verdict.count("Raft snapshots on the node with the fewest", fewest.unwrap_or(0));
    if length_s >= LONG_RUN_S && fewest < Some(3) {
        verdict
            .violations
            .push("a node has passed fewer than three Raft snapshots".to_owned());
    }
}

/// Restores the whole cluster and rolls that back, killing a node in each cutover. Each must lead to exactly the expected rows.
pub async fn restore_and_roll_back(testbed: &mut Testbed, seed: u64) -> Result<(), Error> {
    let production = testbed
        .production
        .as_ref()
        .ok_or("a restore needs the production profile")?;
    let members = production.members.clone();
    let terminals = production.terminals.clone();
    let mut rng = Rng::new(seed);
    let primary = &members[production.primary().await?];
    let at_target = digest(primary).await?;
    terminals[0]
        .run("restore --to latest --no-cutover")
        .await
        .map_err(|why| eprintln!("{why}"))
        .ok();
    poll("the copy", WAIT_LIMIT, async || {
        Ok(terminals[0]
            .run("restore status")
            .await?
            .contains("restore cutover")
            .then_some(()))
    })
    .await?;
    primary
        .query(DATABASES[1], "INSERT INTO writer_rows VALUES (-2, 0)")
        .await?;
    let before_cutover = digest(primary).await?;
    for (command, expected) in [
        ("restore cutover --force", at_target),
        ("restore rollback --force", before_cutover),
    ] {
        let victim = usize::try_from(rng.below(3)).unwrap();
        let delay = Duration::from_millis(rng.between(0, 2_000));
        let kill = async {
            tokio::time::sleep(delay).await;
            testbed.cluster.nodes[victim].kill_all();
            testbed.supervise();
        };
        let (outcome, ()) = tokio::join!(terminals[(victim + 1) % 3].run(command), kill);
        eprintln!(
            "{command}, with node{} killed after {delay:?}: {:?}",
            victim + 1,
            outcome.as_ref().map(drop).map_err(ToString::to_string)
        );
        // A command that has reported success is not repeated.
        let mut is_done = outcome.is_ok();
        poll(&format!("the rows after {command}"), WAIT_LIMIT, async || {
            testbed.await_health(60).await?;
            for member in &members {
                if digest(member).await? != expected {
                    is_done = is_done || terminals[0].run(command).await.is_ok();
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

/// Identifies the rows of the table `check` in every database.
async fn digest(server: &Server) -> Result<Vec<String>, Error> {
    let mut all = Vec::new();
    for database in DATABASES.into_iter().chain(["postgres"]) {
        let sql = "SELECT count(*) || ' ' || sum(hashtext(writer || ':' || seq)::int8) FROM writer_rows";
        all.extend(server.query(database, sql).await?);
    }
    Ok(all)
}

/// An SVG chart of the write pauses and the resources. `acknowledged` has the times of all commits, in order.
pub fn chart(samples: &[Sample], acknowledged: &[u64], (started, ended): (u64, u64)) -> String {
    const COLORS: [&str; 3] = ["#0072b2", "#d55e00", "#009e73"];
    let left = 50.0;
    let width = 830.0;
    let height = 90.0;
    let step = 130.0;
    let minutes = seconds(ended - started) / 60.0;
    let x = |at: u64| left + seconds(at.saturating_sub(started)) / 60.0 / minutes * width;
    let pauses = acknowledged
        .windows(2)
        .map(|pair| (pair[0], seconds(pair[1] - pair[0])));
    let spikes = pauses
        .filter(|(_, pause)| *pause >= 0.2)
        .flat_map(|(at, pause)| [(at, 0.0), (at, pause), (at, 0.0)]);
    let mut panels = vec![(
        "time without an acknowledged commit, s",
        vec![("#444", Vec::from_iter(spikes))],
    )];
    panels.extend(MEASURES.iter().enumerate().map(|(index, (name, _))| {
        let of = |node| {
            samples
                .iter()
                .filter(move |sample| sample.node == node)
                .map(|sample| (sample.at, sample.values[index]))
        };
        (
            *name,
            COLORS
                .into_iter()
                .enumerate()
                .map(|(node, color)| (color, of(node).collect()))
                .collect(),
        )
    }));
    let mut svg = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 900 680' font-family='sans-serif' font-size='12'>\n\
         <rect width='900' height='680' fill='white'/>\n",
    );
    for (top, (name, lines)) in (0..).map(|row| 25.0 + f64::from(row) * step).zip(panels) {
        let peak = lines
            .iter()
            .flat_map(|(_, points)| points)
            .map(|(_, value)| value.ceil())
            .fold(1.0, f64::max);
        let bottom = top + height;
        let label = left - 6.0;
        let _ = writeln!(
            svg,
            "<text x='{left}' y='{}' font-weight='bold'>{name}</text><g text-anchor='end'><text x='{label}' y='{}'>{peak}</text><text \
             x='{label}' y='{bottom}'>0</text></g><rect x='{left}' y='{top}' width='{width}' height='{height}' fill='none' stroke='#ccc'/>",
            top - 7.0,
            top + 10.0
        );
        for (color, points) in lines {
            let points: String = points
                .iter()
                .map(|(at, value)| format!("{:.1},{:.0} ", x(*at), bottom - value / peak * height))
                .collect();
            let _ = writeln!(svg, "<polyline fill='none' stroke='{color}' points='{points}'/>");
        }
    }
    for part in [0.0, 1.0 / 3.0, 2.0 / 3.0, 1.0] {
        let _ = writeln!(
            svg,
            "<text x='{:.0}' y='652' text-anchor='middle'>{:.0} min</text>",
            left + part * width - 3.0,
            part * minutes
        );
    }
    for (node, color) in (1..).zip(COLORS) {
        let _ = writeln!(
            svg,
            "<text x='{}' y='672' fill='{color}'>node{node}</text>",
            330 + 60 * node
        );
    }
    svg + "</svg>\n"
}
