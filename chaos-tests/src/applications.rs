//! Runs the programs named `application` in `drivers/`: nine clients of real drivers, with the default TCP settings of this machine.

use crate::chaos::Error;
use crate::chaos::testbed::seconds;
use crate::node_file::PASSWORD;
use matriarch_base::clock::boot_ns;
use matriarch_core::connect::Driver;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::task::JoinSet;

/// Creates their role and table in the database `postgres`.
pub fn setup() -> String {
    format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'; CREATE TABLE visits (); GRANT ALL ON visits TO app")
}

/// Each driver, its name for `matriarch dsn`, and its command.
pub const PROGRAMS: [(Driver, &str, &[&str]); 3] = [
    (Driver::Libpq, "libpq", &["/usr/bin/python3", "application.py"]),
    (
        Driver::Jdbc,
        "jdbc",
        &[
            "java",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            "/usr/share/java/postgresql.jar",
            "Application.java",
        ],
    ),
    (Driver::NodePostgres, "node-postgres", &["node", "application.js"]),
];
/// The clients of each program, and the seconds that their own statement and their pause take.
const KINDS: [(&str, f64); 3] = [("short", 0.02), ("long", 0.32), ("visitor", 0.05)];

/// What one client has printed, and when, by driver and kind.
type Journal = BTreeMap<(&'static str, String), Vec<(u64, String)>>;

/// What one client has noticed.
#[derive(Debug)]
pub struct Experience {
    /// Its driver.
    pub driver: &'static str,
    /// Its kind.
    pub kind: &'static str,
    /// The longest time without a commit, beyond its own statement, s.
    pub pause_s: f64,
    /// Its errors.
    pub errors: Vec<String>,
}

/// The running programs. Dropping this kills them.
pub struct Applications {
    journal: Arc<Mutex<Journal>>,
    _readers: JoinSet<()>,
}

impl Applications {
    /// Starts the programs in `dir`, which has the CA certificate, with one connection string for each of [`PROGRAMS`].
    pub fn start(dir: &Path, strings: &[String]) -> Result<Self, Error> {
        let journal = Arc::<Mutex<Journal>>::default();
        let mut readers = JoinSet::new();
        for ((_, driver, command), string) in PROGRAMS.into_iter().zip(strings) {
            let [program, options @ .., script] = command else {
                continue;
            };
            let mut child = Command::new(program)
                .args(options)
                .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("drivers").join(script))
                .arg(string.trim())
                .current_dir(dir)
                .env("PGPASSWORD", PASSWORD)
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()?;
            let journal = journal.clone();
            readers.spawn(async move {
                let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    let (kind, outcome) = line.split_once(' ').expect("a kind and an outcome");
                    let mut journal = journal.lock().unwrap();
                    journal
                        .entry((driver, kind.to_owned()))
                        .or_default()
                        .push((boot_ns(), outcome.to_owned()));
                }
                let _ = child.wait().await;
            });
        }
        Ok(Self {
            journal,
            _readers: readers,
        })
    }

    /// Waits until every client has committed twice more. Returns whether that has happened within the limit.
    pub async fn all_commit(&self, limit: Duration) -> bool {
        let since = boot_ns();
        let commit = |lines: &&Vec<(u64, String)>| {
            lines
                .iter()
                .filter(|(at, line)| *at > since && line == "ok")
                .count()
                >= 2
        };
        let wait = async {
            while self.journal.lock().unwrap().values().filter(commit).count() < PROGRAMS.len() * KINDS.len()
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(limit, wait).await.is_ok()
    }

    /// What each client has noticed since this time. A client that still waits has paused until now.
    pub fn experiences(&self, since: u64) -> Vec<Experience> {
        let journal = self.journal.lock().unwrap();
        let one = |driver: &'static str, (kind, own_s): (&'static str, f64)| {
            let lines = journal
                .get(&(driver, kind.to_owned()))
                .map_or(&[][..], Vec::as_slice);
            let commits = lines.iter().filter(|(_, line)| line == "ok").map(|(at, _)| *at);
            let commits = Vec::from_iter(commits.chain([boot_ns()]));
            let gaps = commits
                .array_windows()
                .filter(|[_, end]| *end > since)
                .map(|[begin, end]| end - begin);
            let errors = lines.iter().filter(|(at, line)| *at > since && line != "ok");
            Experience {
                driver,
                kind,
                pause_s: (seconds(gaps.max().unwrap_or(0)) - own_s).max(0.0),
                errors: errors.map(|(_, line)| line.clone()).collect(),
            }
        };
        PROGRAMS
            .iter()
            .flat_map(|(_, driver, _)| KINDS.map(|kind| one(driver, kind)))
            .collect()
    }
}

/// The connection strings that `matriarch dsn` prints on this node with these further options.
pub async fn strings(node: &crate::Node, options: &str) -> Vec<String> {
    let mut strings = Vec::new();
    for (_, driver, _) in PROGRAMS {
        strings.push(
            node.command(&format!(
                "dsn --driver {driver} --username app --dbname postgres {options}"
            ))
            .await,
        );
    }
    strings
}
