//! Finds the processes of a directory in `/proc`, signals them, and verifies the effect.

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a signal may take to show its effect: a process in the middle of a disk write ends late.
const SIGNAL_DEADLINE: Duration = Duration::from_secs(10);

/// A live process.
#[derive(Clone, Debug)]
pub struct Process {
    /// Its id.
    pub pid: i32,
    /// Its parent's id.
    pub parent: i32,
    /// Its arguments; PostgreSQL writes its title here.
    pub args: Vec<String>,
    /// Its working directory, where it may be read.
    pub cwd: Option<PathBuf>,
}

impl Process {
    fn read(pid: i32) -> Option<Self> {
        let (_, parent) = state_and_parent(pid)?;
        let thread = living_thread(pid)?;
        let cmdline = std::fs::read(thread.join("cmdline")).ok()?;
        let args = cmdline
            .split(|byte| *byte == 0)
            .filter(|arg| !arg.is_empty())
            .map(|arg| String::from_utf8_lossy(arg).into_owned())
            .collect();
        let cwd = std::fs::read_link(thread.join("cwd")).ok();
        Some(Self {
            pid,
            parent,
            args,
            cwd,
        })
    }

    /// Whether it works in `dir` or below, or names something there in its arguments.
    fn belongs_to(&self, dir: &Path) -> bool {
        let inside = format!("{}/", dir.display());
        let itself = dir.display().to_string();
        self.cwd.as_ref().is_some_and(|cwd| cwd.starts_with(dir))
            || self
                .args
                .iter()
                .any(|arg| arg.contains(&inside) || arg.ends_with(&itself))
    }

    /// The program's name without its directory.
    pub fn program(&self) -> &str {
        self.args
            .first()
            .map_or("", |arg| arg.rsplit('/').next().unwrap_or(""))
    }

    /// Arguments as one line.
    pub fn title(&self) -> String {
        self.args.join(" ")
    }
}

/// Every process of a directory: the daemon (its node file), the guard (its Raft directory), PostgreSQL (works in the
/// data directory), and the tools they run. This process is never one of them.
pub fn of(dir: &Path) -> Vec<Process> {
    let me = i32::try_from(std::process::id()).unwrap();
    // `/proc` shows working directories with symbolic links resolved.
    let resolved = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let entries = std::fs::read_dir("/proc").expect("/proc can be listed");
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| *pid != me)
        .filter_map(Process::read)
        .filter(|process| process.belongs_to(dir) || process.belongs_to(&resolved))
        .collect()
}

/// Whether a process of this id lives (a zombie does not).
pub fn is_alive(pid: i32) -> bool {
    living_thread(pid).is_some()
}

/// The `/proc` directory of a live thread of the process. The main thread may exit long before the last one, which holds the process's
/// locks and ports until then.
fn living_thread(pid: i32) -> Option<PathBuf> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let mut threads = threads.filter_map(|thread| Some(thread.ok()?.path()));
    threads.find(|thread| stat(thread).is_some_and(|(state, _)| !matches!(state, 'Z' | 'X')))
}

/// Sends SIGKILL, and waits until the process is dead. Panics if it was not alive, because the fault would have had no effect.
pub fn kill_now(pid: i32) {
    assert!(is_alive(pid), "process {pid} was to be killed and is not alive");
    send(pid, Signal::SIGKILL);
    wait_for(pid, "die of SIGKILL", || !is_alive(pid));
}

/// Sends SIGSTOP, and waits until the process is stopped.
pub fn freeze(pid: i32) {
    send(pid, Signal::SIGSTOP);
    wait_for(pid, "stop", || {
        state_and_parent(pid).is_some_and(|(state, _)| state == 'T')
    });
}

/// Freezes those of a list that have not ended since it was read, and returns them. Panics if none is left.
pub fn freeze_all(pids: impl IntoIterator<Item = i32>) -> Vec<i32> {
    let stops = |pid: &i32| {
        send(*pid, Signal::SIGSTOP);
        await_stopped(*pid)
    };
    let frozen: Vec<i32> = pids.into_iter().filter(stops).collect();
    assert!(!frozen.is_empty(), "no process was left to be frozen");
    frozen
}

/// Waits until a process that was sent SIGKILL is dead.
pub fn wait_dead(pid: i32) {
    wait_for(pid, "die of SIGKILL", || !is_alive(pid));
}

/// Waits until a process that was sent SIGSTOP is stopped; false if it has died instead.
pub fn await_stopped(pid: i32) -> bool {
    wait_for(pid, "stop", || {
        !is_alive(pid) || state_and_parent(pid).is_some_and(|(state, _)| state == 'T')
    });
    is_alive(pid)
}

/// Sends SIGCONT, and waits until the process runs again.
pub fn thaw(pid: i32) {
    send(pid, Signal::SIGCONT);
    wait_for(pid, "run again", || {
        state_and_parent(pid).is_none_or(|(state, _)| state != 'T')
    });
}

/// Kills every process of a directory as one crash: all are stopped first, so that none can react to the death of another. Returns
/// their number.
pub fn kill_all_of(dir: &Path) -> usize {
    let mut killed = 0;
    // A process may have been forked while the list was read, so repeat until none is left.
    loop {
        let found = of(dir);
        if found.is_empty() {
            return killed;
        }
        killed += found.len();
        for process in &found {
            send(process.pid, Signal::SIGSTOP);
        }
        for process in &found {
            send(process.pid, Signal::SIGKILL);
        }
        for process in &found {
            wait_for(process.pid, "die of SIGKILL", || !is_alive(process.pid));
        }
    }
}

/// Sends a signal; a process that has just gone is no error.
pub fn send(pid: i32, signal: Signal) {
    match kill(Pid::from_raw(pid), signal) {
        Ok(()) | Err(Errno::ESRCH) => {}
        Err(error) => panic!("{signal} to process {pid}: {error}"),
    }
}

fn wait_for(pid: i32, what: &str, done: impl Fn() -> bool) {
    let end = matriarch_base::clock::boot_ns() + u64::try_from(SIGNAL_DEADLINE.as_nanos()).unwrap();
    while !done() {
        assert!(
            matriarch_base::clock::boot_ns() < end,
            "process {pid} did not {what}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn state_and_parent(pid: i32) -> Option<(char, i32)> {
    stat(Path::new(&format!("/proc/{pid}")))
}

fn stat(of: &Path) -> Option<(char, i32)> {
    let stat = std::fs::read_to_string(of.join("stat")).ok()?;
    // The command name is in parentheses and may contain anything; the fields after it are regular.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

/// Memory and CPU time of one process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Resident memory in KiB.
    pub resident_kib: u64,
    /// Resident memory that belongs to no file, in KiB.
    pub anonymous_kib: u64,
    /// CPU time of all threads so far, in nanoseconds.
    pub cpu_ns: u64,
}

/// What a process uses, zero when it is gone.
pub fn usage(pid: i32) -> Usage {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = |key: &str| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
            .unwrap_or(0)
    };
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let cpu_ns = threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("schedstat")).ok())
        .filter_map(|text| text.split_whitespace().next()?.parse::<u64>().ok())
        .sum();
    Usage {
        resident_kib: kib("VmRSS:"),
        anonymous_kib: kib("RssAnon:"),
        cpu_ns,
    }
}
