//! An operator who runs a major upgrade during faults, and alternates between cutover and rollback whenever one is offered.
//!
//! In the production profile the operator follows docs/how-to/major-upgrade.md once instead: start, switch, a new backup, finish.

use crate::chaos::Error;
use crate::chaos::history::History;
use crate::chaos::production::Production;
use crate::chaos::production::archive::Archive;
use crate::chaos::production::server::Server;
use crate::node::{FORGOT_TARGET, matriarch_binary};
use crate::writer::Outcome;
use crate::{Options, TestCluster, plain};
use matriarch_base::clock::boot_ns;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// A client's stamp is the timeline plus this many times the major version.
const TIMELINES: i32 = 1_000_000;
/// After this time the operator asks another node for the status. Other commands get six times as long.
const WAIT_LIMIT: Duration = Duration::from_secs(10);
/// How long the operator may take to finish once the faults have ended.
const COMPLETION: Duration = Duration::from_secs(240);
/// The parameter that makes clients add the major version to their stamps.
pub const VERSIONS: &str = "writer.versions: 1000000";

/// The options of a cluster that can be upgraded, and checked afterwards.
pub fn options(mut options: Options) -> Options {
    options.shared_parameters.extend(["wal_level: logical", VERSIONS]);
    options.upgradable()
}

/// The running operator.
pub struct Upgrader {
    task: JoinHandle<()>,
    /// When a version was asked to take over, and which.
    requests: mpsc::UnboundedReceiver<(u64, u32)>,
    is_once: bool,
}

/// The backup that the new version needs.
struct NewBackup {
    /// `None` if Matriarch takes the backups.
    archive: Option<Archive>,
    /// The members, each with its node's directory.
    members: Vec<(Server, PathBuf)>,
}

impl NewBackup {
    /// Tries to take it from a primary of version `to`; returns whether that succeeded.
    async fn take(&self, to: u32) -> bool {
        let condition =
            format!("NOT pg_is_in_recovery() AND current_setting('server_version_num')::int / 10000 = {to}");
        for (server, dir) in &self.members {
            if matches!(server.holds("postgres", &condition).await, Ok(true)) {
                let (Some(archive), dir) = (self.archive.clone(), dir.clone()) else {
                    return true;
                };
                let work = move || archive.upgrade_stanza(&dir).and_then(|()| archive.back_up(&dir));
                let taken = tokio::task::spawn_blocking(work)
                    .await
                    .expect("the backup does not panic");
                eprintln!("backup of {} on version {to}: {taken:?}", server.name);
                return taken.is_ok();
            }
        }
        false
    }
}

impl Upgrader {
    /// Begins an upgrade to this version after `delay`.
    pub fn start(cluster: &TestCluster, production: Option<&Production>, to: u32, delay: Duration) -> Self {
        let dirs = cluster.nodes.iter().map(|node| node.dir.clone());
        let backup = production.map(|production| NewBackup {
            archive: (!cluster.options.takes_backups).then(|| production.archive.clone()),
            members: production.members.iter().cloned().zip(dirs).collect(),
        });
        let files: Vec<PathBuf> = cluster.nodes.iter().map(crate::Node::file).collect();
        let (from, (sender, requests)) = (plain::major(), mpsc::unbounded_channel());
        let _ = sender.send((0, from));
        let task = tokio::spawn(async move {
            let mut is_backed_up = false;
            let mut last_line = String::new();
            tokio::time::sleep(delay).await;
            for file in files.iter().cycle() {
                tokio::time::sleep(Duration::from_millis(500)).await;
                if !is_backed_up && let Some(backup) = &backup {
                    is_backed_up = backup.take(to).await;
                }
                let status = run_command(file, "status").await;
                let (words, next) = match status {
                    _ if is_backed_up && status.contains("No upgrade") => return,
                    _ if is_backed_up => ("finish --force".to_owned(), to),
                    _ if status.contains("No upgrade") => (format!("start --to {to} --no-wait"), from),
                    _ if status.contains("Ready: `matriarch upgrade cutover") => {
                        ("cutover --force".to_owned(), to)
                    }
                    _ if backup.is_none() && status.contains("Ready: `matriarch upgrade rollback") => {
                        ("rollback --force".to_owned(), from)
                    }
                    _ => continue,
                };
                let _ = sender.send((boot_ns(), next));
                let answer = run_command(file, &words).await;
                for dir in files.iter().filter_map(|file| file.parent()) {
                    remove_forgotten_target(dir, &answer);
                }
                let line = format!(
                    "upgrade {words}: {}",
                    answer.lines().last().unwrap_or("no answer")
                );
                if line != last_line {
                    eprintln!("{line}");
                }
                last_line = line;
            }
        });
        Self {
            task,
            requests,
            is_once: production.is_some(),
        }
    }

    /// Stops issuing commands. A single upgrade is completed first; fails if it cannot be.
    pub async fn stop(&mut self) -> Result<(), Error> {
        let is_late = self.is_once && tokio::time::timeout(COMPLETION, &mut self.task).await.is_err();
        self.task.abort();
        if is_late {
            return Err(format!(
                "the upgrade was not complete {} s after the last fault",
                COMPLETION.as_secs()
            )
            .into());
        }
        Ok(())
    }

    /// Numbers the timelines so that they grow across changes of the version, as the checker expects. Returns how often the version
    /// that acknowledged commits has changed.
    pub fn renumber(mut self, history: &mut History) -> usize {
        let mut turns: Vec<(u64, u32)> = std::iter::from_fn(|| self.requests.try_recv().ok()).collect();
        turns.dedup_by_key(|(_, version)| *version);
        let lists = history.lists.iter_mut().map(|txn| &mut txn.call);
        let calls = lists
            .chain(history.registers.iter_mut().map(|op| &mut op.call))
            .chain(history.transfers.iter_mut().map(|op| &mut op.call));
        let rows = history.rows.iter_mut().filter_map(|row| match &mut row.outcome {
            Outcome::Acked { timeline } => Some((row.ended, timeline)),
            _ => None,
        });
        for (at, timeline) in calls.map(|call| (call.end, &mut call.timeline)).chain(rows) {
            let turn = turns
                .iter()
                .rposition(|(since, version)| *since <= at && *version as i32 == *timeline / TIMELINES);
            if let Some(turn) = turn {
                *timeline = turn as i32 * TIMELINES + *timeline % TIMELINES;
            }
        }
        let served: BTreeSet<i32> = history
            .acknowledged()
            .iter()
            .map(|call| call.timeline / TIMELINES)
            .collect();
        served.len().saturating_sub(1)
    }
}

/// Follows docs/how-to/major-upgrade.md if `answer` refuses a target instance that the node in `dir` forgot with its Raft directory.
/// Any other leftover stays, so that it fails the run.
fn remove_forgotten_target(dir: &Path, answer: &str) {
    let target = dir.join("data.second");
    if answer.contains(&format!("{} already exists", target.display()))
        && dir.join(FORGOT_TARGET).exists()
        && std::fs::remove_dir_all(&target).is_ok()
    {
        let _ = std::fs::remove_file(dir.join(FORGOT_TARGET));
        eprintln!("removed the incomplete target instance {}", target.display());
    }
}

async fn run_command(file: &Path, words: &str) -> String {
    let mut command = Command::new(matriarch_binary());
    command
        .arg("-c")
        .arg(file)
        .arg("upgrade")
        .args(words.split(' '))
        .kill_on_drop(true);
    let timeout = if words == "status" {
        WAIT_LIMIT
    } else {
        6 * WAIT_LIMIT
    };
    match tokio::time::timeout(timeout, command.output()).await {
        Ok(Ok(output)) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        _ => String::new(),
    }
}
