//! The demo's daemons as child processes, with every process that they start.

use super::screen::print_error;
use super::setup::{DemoNode, Workspace};
use crate::cli::{CliError, refused};
use matriarch_base::proc::Process;
use matriarch_base::{clock, sys};
use matriarch_core::cluster::Moment;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::OpenOptions;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Delay before a dead daemon is restarted, as systemd would.
const RESTART_AFTER_MS: u64 = 3_000;
/// Time that daemons get to stop their PostgreSQL after SIGTERM.
const END_DEADLINE_MS: u64 = 15_000;
/// Time within which the remaining processes must die of SIGKILL; those that do not are reported.
const KILL_DEADLINE_MS: u64 = 5_000;

/// One daemon of the demo.
pub(super) struct DaemonProcess {
    pub(super) node: DemoNode,
    child: Option<Child>,
    died_at: Option<Moment>,
}

/// Process ids of one node that the user may want to kill.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Pids {
    pub(crate) daemon: Option<i32>,
    pub(super) guard: Option<i32>,
    pub(super) proxy: Option<i32>,
    pub(crate) postmaster: Option<i32>,
}

impl Pids {
    /// Whether all of them run.
    pub(super) fn is_complete(self) -> bool {
        self.daemon.is_some() && self.guard.is_some() && self.proxy.is_some() && self.postmaster.is_some()
    }
}

/// All daemons of the demo.
pub(super) struct Daemons {
    pub(super) processes: Vec<DaemonProcess>,
    dir: PathBuf,
}

impl Daemons {
    /// Starts one daemon per node.
    pub(crate) fn start(workspace: &Workspace) -> Result<Self, CliError> {
        let mut daemons = Self {
            processes: workspace.nodes.iter().map(DaemonProcess::new).collect(),
            dir: workspace.dir.clone(),
        };
        let started = daemons.processes.iter_mut().try_for_each(DaemonProcess::start);
        if let Err(error) = started {
            daemons.kill_rest();
            return Err(error);
        }
        Ok(daemons)
    }

    /// Restarts dead daemons after their delay and returns what happened. Before the cluster has formed, a dead daemon is an
    /// error: it would die again.
    pub(super) fn restart_dead(&mut self, has_formed: bool) -> Result<Vec<String>, CliError> {
        let mut events = Vec::new();
        for process in &mut self.processes {
            if let Some(how) = process.reap() {
                if !has_formed {
                    let words = process.log_tail();
                    return Err(refused!("{} did not start ({how}):\n{words}", process.node.name));
                }
                events.push(format!(
                    "the daemon of {} exited ({how}); restarting it in 3 s",
                    process.node.name
                ));
            }
            if process
                .died_at
                .is_some_and(|at| clock::now().since(at) >= RESTART_AFTER_MS)
            {
                process.start()?;
                events.push(format!("the daemon of {} was restarted", process.node.name));
            }
        }
        Ok(events)
    }

    /// The last lines of every log.
    pub(super) fn log_tail(&self) -> String {
        self.processes
            .iter()
            .map(|process| format!("{}:\n{}\n", process.node.name, process.log_tail()))
            .collect()
    }

    /// Stops every daemon, and kills what is left after the deadline.
    pub(crate) async fn end(&mut self) {
        for pid in self.processes.iter().filter_map(DaemonProcess::daemon_pid) {
            // A daemon stopped with SIGSTOP handles SIGTERM only after SIGCONT.
            send(pid, Signal::SIGTERM);
            send(pid, Signal::SIGCONT);
        }
        let begun = clock::now();
        while self
            .processes
            .iter_mut()
            .any(|process| process.reap().is_none() && process.child.is_some())
        {
            if clock::now().since(begun) > END_DEADLINE_MS {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.kill_rest();
    }

    /// Kills the demo's remaining processes repeatedly: the guard of a killed daemon may start others.
    fn kill_rest(&mut self) {
        let begun = clock::now();
        loop {
            let left = processes_of(&self.dir);
            if left.is_empty() {
                break;
            }
            if clock::now().since(begun) > KILL_DEADLINE_MS {
                print_error(&format!("could not terminate the processes with IDs {left:?}"));
                break;
            }
            left.iter().for_each(|pid| send(*pid, Signal::SIGKILL));
            std::thread::sleep(Duration::from_millis(5));
        }
        for process in &mut self.processes {
            process.reap();
        }
    }
}

impl DaemonProcess {
    fn new(node: &DemoNode) -> Self {
        Self {
            node: node.clone(),
            child: None,
            died_at: None,
        }
    }

    fn start(&mut self) -> Result<(), CliError> {
        let refused =
            |error: std::io::Error| refused!("could not start the daemon of {}: {error}", self.node.name);
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.node.log())
            .map_err(refused)?;
        let mut command = Command::new(std::env::current_exe().map_err(refused)?);
        sys::die_with_parent(&mut command, Signal::SIGTERM);
        let child = command
            .arg("run")
            .arg(self.node.node_file())
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(refused)?)
            .stderr(log)
            // Its own process group: Ctrl-C reaches only the demo, which then stops the daemons in order.
            .process_group(0)
            .spawn()
            .map_err(refused)?;
        self.child = Some(child);
        self.died_at = None;
        Ok(())
    }

    /// The exit status of the daemon, returned once after it ended.
    fn reap(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        self.died_at = Some(clock::now());
        Some(status.to_string())
    }

    fn daemon_pid(&self) -> Option<i32> {
        self.child
            .as_ref()
            .and_then(|child| i32::try_from(child.id()).ok())
    }

    /// Process ids of this node's running daemon, guard, proxy and postmaster.
    pub(super) fn pids(&self) -> Pids {
        let all = processes_of(&self.node.dir);
        let helper = |name: &str| {
            all.iter().copied().find(|pid| {
                Process::of(*pid)
                    .arguments()
                    .get(1)
                    .is_some_and(|argument| argument == name)
            })
        };
        Pids {
            daemon: self.daemon_pid(),
            guard: helper("guard"),
            proxy: helper("proxy"),
            postmaster: postmaster(&self.node.data_dir()),
        }
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read(self.node.log()).unwrap_or_default();
        let text = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = text.lines().collect();
        let end = lines.get(lines.len().saturating_sub(5)..).unwrap_or_default();
        end.iter().map(|line| format!("  {line}\n")).collect()
    }
}

/// The postmaster named in `postmaster.pid`, if it runs.
fn postmaster(data_dir: &Path) -> Option<i32> {
    let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    let pid = text.lines().next()?.trim().parse().ok()?;
    let cwd = Process::of(pid).cwd().ok()?;
    (cwd == data_dir).then_some(pid)
}

/// Every process of the demo that works in `dir` or has a path below it in its arguments. The user's shells and pagers
/// there are left out.
fn processes_of(dir: &Path) -> Vec<i32> {
    let inside = format!("{}/", dir.display());
    Process::all()
        .filter(is_ours)
        .filter(|process| {
            process.cwd().is_ok_and(|cwd| cwd.starts_with(dir))
                || process
                    .arguments()
                    .iter()
                    .any(|argument| argument.contains(&inside))
        })
        .map(|process| process.id())
        .collect()
}

/// Whether the process is Matriarch, PostgreSQL, or one of its tools.
fn is_ours(process: &Process) -> bool {
    let Ok(program) = process.exe() else {
        return false;
    };
    let name = program
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    std::env::current_exe().is_ok_and(|me| me == program)
        || ["postgres", "initdb"].contains(&name)
        || name.starts_with("pg_")
}

/// Sends a signal; a process that has already ended is no error.
fn send(pid: i32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid), signal);
}
