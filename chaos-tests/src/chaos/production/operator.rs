//! An operator who runs `matriarch` commands while faults happen. A command may be refused or interrupted; it may never lose data.

use super::Error;
use super::node_files::SCOPE;
use crate::chaos::netns::Netns;
use crate::chaos::network::Network;
use crate::chaos::rng::Rng;
use crate::cluster::TestCluster;
use crate::node::{Node, matriarch_binary};
use crate::rest::RestApi;
use matriarch_base::clock::boot_ns;
use matriarch_core::cluster::RestoreMode;
use matriarch_core::procedure::status::{Procedures, RunState};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio::task::JoinHandle;

/// After this many seconds the operator interrupts a command.
const DEADLINE_S: &str = "30";
/// How long the cluster is left paused.
const PAUSED: Duration = Duration::from_secs(2);

/// A kind of command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// `switchover` to a standby.
    Switchover,
    /// `failover` to a standby, without accepting data loss.
    Failover,
    /// `restart` of any member.
    Restart,
    /// `restart --rolling`.
    RollingRestart,
    /// `reinit` of a standby.
    Reinit,
    /// `edit-config` of a server parameter.
    EditConfig,
    /// `reload` of all members.
    Reload,
    /// `pause`, and `resume` two seconds later.
    Pause,
    /// `backup now`.
    Backup,
    /// `backup verify`.
    RestoreTest,
    /// `restore --side-copy`, and `restore finish`.
    SideCopy,
    /// `restore --no-cutover`, and `restore finish`.
    Restore,
}

impl Action {
    /// The kinds that need a `backup` section.
    pub const WITH_BACKUPS: &'static [Self] =
        &[Self::Backup, Self::RestoreTest, Self::SideCopy, Self::Restore];

    /// All other kinds.
    pub const ALL: &'static [Self] = &[
        Self::Switchover,
        Self::Failover,
        Self::Restart,
        Self::RollingRestart,
        Self::Reinit,
        Self::EditConfig,
        Self::Reload,
        Self::Pause,
    ];

    /// Its name for `--only` and `--except`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Switchover => "operator-switchover",
            Self::Failover => "operator-failover",
            Self::Restart => "operator-restart",
            Self::RollingRestart => "operator-rolling-restart",
            Self::Reinit => "operator-reinit",
            Self::EditConfig => "operator-edit-config",
            Self::Reload => "operator-reload",
            Self::Pause => "operator-pause",
            Self::Backup => "operator-backup",
            Self::RestoreTest => "operator-restore-test",
            Self::SideCopy => "operator-side-copy",
            Self::Restore => "operator-restore",
        }
    }

    fn command(self, standby: &str, any: &str, pick: u64) -> String {
        match self {
            Self::Switchover => format!("switchover {SCOPE} --candidate {standby} --force"),
            Self::Failover => format!("failover {SCOPE} --candidate {standby} --force"),
            Self::Restart => format!("restart {SCOPE} {any} --force"),
            Self::RollingRestart => format!("restart {SCOPE} --rolling --force"),
            Self::Reinit => format!("reinit {SCOPE} {standby} --force"),
            Self::EditConfig => format!(
                "edit-config {SCOPE} --pg work_mem={}kB --force",
                1024 + pick % 4096
            ),
            Self::Reload => format!("reload {SCOPE} --force"),
            Self::Pause => format!("pause {SCOPE}"),
            Self::Backup => "backup now".to_owned(),
            Self::RestoreTest => "backup verify".to_owned(),
            Self::SideCopy => "restore --to latest --side-copy".to_owned(),
            Self::Restore => "restore --to latest --no-cutover".to_owned(),
        }
    }
}

/// The copy of a node's file that the command line reads. It is outside the node's directory, so that a command is not taken
/// for one of the node's processes.
pub(super) fn node_file(node: &Node) -> PathBuf {
    node.dir.with_extension("ctl.yml")
}

/// The command line in one node's network namespace.
#[derive(Clone)]
pub struct Terminal {
    name: String,
    rest: RestApi,
    netns: Arc<Netns>,
    file: PathBuf,
}

impl Terminal {
    /// One for each node of a cluster whose first node is at port `first_port` of the switch.
    pub fn on_each_node(cluster: &TestCluster, network: &Network, first_port: usize) -> Vec<Self> {
        let terminal = |(index, node): (usize, &Node)| Self {
            name: node.name.clone(),
            rest: node.rest.clone(),
            netns: network.node(first_port + index),
            file: node_file(node),
        };
        cluster.data_nodes().iter().enumerate().map(terminal).collect()
    }

    /// Runs `matriarch` with these space-separated arguments, and returns its standard output.
    pub async fn run(&self, command: &str) -> Result<String, Error> {
        let terminal = self.clone();
        let words = command.to_owned();
        let finished = tokio::task::spawn_blocking(move || {
            let mut process = std::process::Command::new("timeout");
            process
                .arg(DEADLINE_S)
                .arg(matriarch_binary())
                .arg("-c")
                .arg(&terminal.file)
                .args(words.split(' '))
                .stdin(std::process::Stdio::null())
                .stdout(std::process::Stdio::piped())
                .stderr(std::process::Stdio::piped());
            terminal.netns.spawn(process)?.wait_with_output()
        });
        let output = finished.await.expect("the command's thread does not panic")?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if output.status.success() {
            return Ok(stdout.into_owned());
        }
        let last = stderr.lines().last().or(stdout.lines().last());
        Err(Error::Program {
            program: format!("matriarch {command}"),
            output: last.map_or_else(|| output.status.to_string(), str::to_owned),
        })
    }
}

/// A command that was run. Times are nanoseconds of the boot-time clock.
#[derive(Clone, Debug)]
pub struct Executed {
    /// Its kind.
    pub action: Action,
    /// When it started.
    pub begin: u64,
    /// When it returned; for a pause, when the cluster was resumed.
    pub end: u64,
    /// Whether it reported success.
    pub succeeded: bool,
}

/// The running operator.
pub struct Operator {
    turn: Arc<Mutex<()>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Executed>>,
}

impl Operator {
    /// Runs one command every 4 to 14 s, each kind once before any is repeated. With `log_since`, each is printed with the
    /// seconds since that time.
    pub fn start(terminals: Vec<Terminal>, actions: Vec<Action>, seed: u64, log_since: Option<u64>) -> Self {
        let turn = Arc::new(Mutex::new(()));
        let (stop, mut stopped) = oneshot::channel();
        let own_turn = Arc::clone(&turn);
        let task = tokio::spawn(async move {
            let mut rng = Rng::new(!seed);
            let mut remaining = Vec::new();
            let mut executed = Vec::new();
            while !actions.is_empty() {
                tokio::select! {
                    biased;
                    _ = &mut stopped => break,
                    () = tokio::time::sleep(Duration::from_millis(rng.between(4_000, 14_000))) => {}
                }
                if remaining.is_empty() {
                    remaining.clone_from(&actions);
                }
                let action =
                    remaining.swap_remove(usize::try_from(rng.below(remaining.len() as u64)).unwrap());
                let _turn = own_turn.lock().await;
                let begin = boot_ns();
                let outcome = execute(action, &terminals, Rng::new(rng.next_u64())).await;
                let end = boot_ns();
                if let Some(since) = log_since {
                    let [begin, end] = [begin, end].map(|at| crate::chaos::testbed::seconds(at - since));
                    let text = outcome.as_ref().map_or_else(ToString::to_string, Clone::clone);
                    eprintln!("{end:7.2} s  {} (since {begin:.2} s): {text}", action.name());
                }
                executed.push(Executed {
                    action,
                    begin,
                    end,
                    succeeded: outcome.is_ok(),
                });
            }
            executed
        });
        Self { turn, stop, task }
    }

    /// Waits for the current command; no other one starts until the guard is dropped.
    pub async fn suspend(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// Waits for the current command, and returns all that were run.
    pub async fn stop(self) -> Vec<Executed> {
        // Without any kind of command, the task has ended already.
        let _ = self.stop.send(());
        self.task.await.expect("the operator's task does not panic")
    }
}

/// Runs a command on a random node, and returns its text if it succeeded.
async fn execute(action: Action, terminals: &[Terminal], mut rng: Rng) -> Result<String, Error> {
    let mut standbys = Vec::new();
    for terminal in terminals {
        if !terminal.rest.is_primary().await {
            standbys.push(terminal);
        }
    }
    let any = rng.pick(terminals);
    let standby = if standbys.is_empty() {
        any
    } else {
        *rng.pick(&standbys)
    };
    let command = action.command(&standby.name, &any.name, rng.next_u64());
    let outcome = rng.pick(terminals).run(&command).await;
    if action == Action::Pause {
        // A pause that reported a failure may have taken effect too.
        tokio::time::sleep(PAUSED).await;
        resume(terminals).await?;
    }
    if matches!(action, Action::SideCopy | Action::Restore) {
        finish_restore(terminals).await?;
    }
    outcome.map(|_| command)
}

/// Deletes the copy of a restore, which may exist although its command has failed.
async fn finish_restore(terminals: &[Terminal]) -> Result<(), Error> {
    for terminal in terminals.iter().cycle().take(60) {
        let _ = terminal.run("restore finish --force").await;
        if let Some((200, list)) = terminal.rest.get_latest("/procedures").await
            && let Ok(Procedures { procedures, .. }) = serde_json::from_str(&list)
            && !procedures.iter().any(|one| {
                one.restore
                    .as_ref()
                    .is_some_and(|restore| restore.mode != RestoreMode::Test)
                    && matches!(one.state, RunState::Running | RunState::Waiting)
            })
        {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Err("a restore could not be finished".into())
}

/// Resumes the cluster. Faults may prevent it for a while.
async fn resume(terminals: &[Terminal]) -> Result<(), Error> {
    for terminal in terminals.iter().cycle().take(60) {
        match terminal.run(&format!("resume {SCOPE}")).await {
            Err(error) if !error.to_string().contains("Cluster is not paused") => {}
            _ => return Ok(()),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    terminals[0].run(&format!("resume {SCOPE}")).await.map(drop)
}
