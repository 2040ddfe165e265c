//! The processes of the data directory: the postmaster, its children and every other PostgreSQL process there.

use super::launch::{Inherited, Launched, launch};
use super::sweep::{ProcessFilter, ProcessScanner};
use super::wire::{Launch, Refusal};
use matriarch_base::sys::{self, FileId, Reaped};
use matriarch_core::cluster::Moment;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::signal::{Signal, kill};
use nix::sys::time::TimeSpec;
use nix::unistd::Pid;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time between two rounds of a sweep, in milliseconds.
pub(super) const ROUND_MS: u64 = 5;
/// The longest such time, in milliseconds; well within the margin between SIGKILL and the deadline.
const LONGEST_ROUND_MS: u64 = 50;
/// A round is repeated one millisecond later for each of so many processes that it has found. The guard has real-time priority, and its
/// scans would otherwise take a whole CPU from the processes that are exiting.
const PROCESSES_PER_MS: u64 = 2;
/// The longest time between two rounds, in milliseconds, once two complete rounds have sent SIGKILL: the second found what was forked
/// during the first. Later rounds only find programs that the killed processes had started, and the end of the last child begins one.
const LONGEST_KILLED_MS: u64 = 250;
/// See [`ProcessGroup::has_many_orphans`]. A process takes a few milliseconds of CPU time to exit.
const MANY_ORPHANS: usize = 40;
/// How long PostgreSQL's logging collector may write the last messages after the postmaster's end, in milliseconds.
const LOGGER_GRACE_MS: u64 = 100;

/// A sweep in progress: every process gets SIGQUIT, and SIGKILL from `kill_from` on, until none is left.
#[derive(Clone, Copy, Debug)]
struct Sweep {
    kill_from: Moment,
    spare_logger_until: Moment,
    next_scan: Moment,
    /// The most processes that a round has found.
    found: usize,
    /// The number of complete rounds that have sent SIGKILL.
    kills: u32,
}

impl Sweep {
    /// When to scan again after a round that has signalled so many processes. A stronger signal is never postponed.
    fn next_round(self, now: Moment, found: usize) -> Moment {
        let found = u64::try_from(found).unwrap_or(0);
        let pause_ms = match self.kills {
            0 | 1 => (found / PROCESSES_PER_MS).clamp(ROUND_MS, LONGEST_ROUND_MS),
            _ => found.clamp(ROUND_MS, LONGEST_KILLED_MS),
        };
        [self.kill_from, self.spare_logger_until]
            .into_iter()
            .filter(|at| *at > now)
            .fold(now.plus(pause_ms), Moment::min)
    }
}

/// All processes of the data directory.
#[derive(Debug)]
pub(super) struct ProcessGroup {
    scanner: ProcessScanner,
    filter: ProcessFilter,
    data_dir: Option<PathBuf>,
    /// The lock on the data directory itself, which prevents two guards from managing it.
    dir_lock: Option<Flock<File>>,
    sweep: Option<Sweep>,
    /// The postmaster: a child of this guard that is not reaped yet, or an adopted one that has not ended.
    pub(super) postmaster: Option<i32>,
    /// The adopted postmaster. It is not a child; the process that started it reaps it.
    adopted: Option<OwnedFd>,
    /// The postmaster was seen to be exiting, and is not reaped yet.
    is_exiting: bool,
    pub(super) exits: u64,
    pub(super) last_exit: Option<i32>,
    /// The last scan found no process.
    pub(super) clean: bool,
    /// The guard does not control PostgreSQL: processes found after its end may belong to another program.
    pub(super) released: bool,
}

impl ProcessGroup {
    /// Creates the group for a data directory, which may be set later.
    pub(super) fn new(data_dir: Option<PathBuf>) -> io::Result<Self> {
        let mut processes = Self {
            scanner: ProcessScanner::new()?,
            filter: ProcessFilter::default(),
            data_dir,
            dir_lock: None,
            sweep: None,
            postmaster: None,
            adopted: None,
            is_exiting: false,
            exits: 0,
            last_exit: None,
            clean: true,
            released: false,
        };
        processes.refresh_clean();
        Ok(processes)
    }

    /// Reaps the children that have ended. The end of the postmaster begins a sweep at once: an orphaned backend may
    /// continue to work, commit and answer its client for seconds.
    pub(super) fn reap(&mut self, now: Moment) {
        if self.adopted.as_ref().is_some_and(has_ended) {
            self.adopted = None;
            self.postmaster_ended(None, now);
        }
        loop {
            match sys::reap() {
                Reaped::Child(pid, status) if Some(pid) == self.postmaster => {
                    self.postmaster_ended(Some(status), now);
                }
                Reaped::Child(..) => {}
                Reaped::AllRun => {
                    self.filter.own_children = true;
                    return;
                }
                Reaped::NoneLeft => {
                    self.filter.own_children = false;
                    return;
                }
            }
        }
    }

    /// Begins the sweep if the postmaster is exiting. A large server takes long to exit, and longer if it has to share the CPUs with the
    /// backends that notice it; they also exit sooner if they are killed.
    pub(super) fn anticipate_exit(&mut self, now: Moment) {
        let is_watched = !self.released && self.adopted.is_none() && self.sweep.is_none();
        if is_watched && self.postmaster.is_some_and(|pid| self.scanner.is_exiting(pid)) {
            self.is_exiting = true;
            self.begin_sweep(now, now.plus(LOGGER_GRACE_MS));
        }
    }

    fn postmaster_ended(&mut self, status: Option<i32>, now: Moment) {
        self.postmaster = None;
        self.is_exiting = false;
        self.exits += 1;
        self.last_exit = status;
        if !self.released {
            self.begin_sweep(now, now.plus(LOGGER_GRACE_MS));
        }
    }

    /// Adopts a postmaster that another program started in this directory.
    pub(super) fn adopt(&mut self, pid: i32, dir: &Path) -> Result<(), Refusal> {
        if let Some(pid) = self.postmaster {
            return Err(Refusal::Running(pid));
        }
        if self.sweep.is_some() {
            return Err(Refusal::Busy);
        }
        self.lock_data_dir(Some(dir))?;
        // The process is opened before it is checked, so that the checked process is the adopted one.
        let process = sys::open_process(pid)
            .map_err(|error| Refusal::Failed(format!("could not open process {pid}: {error}")))?;
        if !self.scanner.would_match(pid, &self.filter) || has_ended(&process) {
            let why = format!(
                "process {pid} is not a PostgreSQL process of data directory {}",
                dir.display()
            );
            return Err(Refusal::Failed(why));
        }
        self.adopted = Some(process);
        self.postmaster = Some(pid);
        self.clean = false;
        Ok(())
    }

    /// The adopted postmaster; the descriptor becomes readable when it ends.
    pub(super) fn adopted(&self) -> Option<BorrowedFd<'_>> {
        self.adopted.as_ref().map(AsFd::as_fd)
    }

    /// Signals the postmaster, never another process that reuses its process id.
    fn signal_postmaster(&self, pid: i32, signal: Signal) -> io::Result<()> {
        match &self.adopted {
            Some(process) => sys::signal_process(process.as_fd(), pid, signal),
            None => Ok(kill(Pid::from_raw(pid), signal)?),
        }
    }

    /// Ignores a child whose exec failed and restores the exit counters; a sweep removes it, reaped or not.
    pub(super) fn forget_child(&mut self, pid: i32, exits: u64, last_exit: Option<i32>, now: Moment) {
        self.postmaster = self.postmaster.filter(|postmaster| *postmaster != pid);
        self.exits = exits;
        self.last_exit = last_exit;
        self.end_all(now);
    }

    /// Whether no process of PostgreSQL is left.
    pub(super) fn idle(&self) -> bool {
        self.clean && self.postmaster.is_none() && self.sweep.is_none() && !self.filter.own_children
    }

    /// Sends SIGQUIT to all processes now and SIGKILL from `kill_from` on. A sweep in progress keeps its earlier SIGKILL.
    pub(super) fn end_all(&mut self, kill_from: Moment) {
        self.begin_sweep(kill_from, Moment(0));
    }

    fn begin_sweep(&mut self, kill_from: Moment, spare_logger_until: Moment) {
        self.clean = false;
        let new = Sweep {
            kill_from,
            spare_logger_until,
            next_scan: Moment(0),
            found: 0,
            kills: 0,
        };
        let merged = self.sweep.map_or(new, |old| Sweep {
            kill_from: old.kill_from.min(new.kill_from),
            spare_logger_until: old.spare_logger_until.min(new.spare_logger_until),
            next_scan: if new.kill_from < old.kill_from {
                new.next_scan
            } else {
                old.next_scan
            },
            ..old
        });
        self.sweep = Some(merged);
    }

    /// Whether the postmaster has exited or is exiting, and the sweep in progress has found many processes.
    pub(super) fn has_many_orphans(&self) -> bool {
        (self.postmaster.is_none() || self.is_exiting)
            && self.sweep.is_some_and(|sweep| sweep.found >= MANY_ORPHANS)
    }

    /// Whether a sweep is in progress.
    pub(super) fn sweeping(&self) -> bool {
        self.sweep.is_some()
    }

    /// Runs one round of the sweep; returns true when it has just ended with no process left. This is the fence: it cannot
    /// fail and allocates nothing.
    pub(super) fn sweep(&mut self, now: Moment) -> bool {
        let Some(sweep) = &mut self.sweep else {
            return false;
        };
        let childless = self.postmaster.is_none() && !self.filter.own_children;
        if now < sweep.next_scan && !childless {
            // The end of every child wakes the guard; a scan each time would delay the end of the others.
            return false;
        }
        let mut sweep = *sweep;
        let signal = if now >= sweep.kill_from {
            Signal::SIGKILL
        } else {
            Signal::SIGQUIT
        };
        if let Some(pid) = self.postmaster {
            // The postmaster comes first, so that it starts no new processes.
            let children = self.scanner.list_children(pid);
            let _ = self.signal_postmaster(pid, signal);
            self.scanner.signal_listed(children, pid, signal);
        }
        self.filter.spare_logger = now < sweep.spare_logger_until;
        let found = self.scanner.scan(&self.filter, Some(signal));
        let count = found.as_ref().map_or(0, |found| *found);
        sweep.kills = sweep
            .kills
            .saturating_add((signal == Signal::SIGKILL && found.is_ok()).into());
        sweep.next_scan = sweep.next_round(now, count);
        sweep.found = sweep.found.max(count);
        self.sweep = Some(sweep);
        self.reap(now);
        let none = matches!(found, Ok(0)) && self.postmaster.is_none() && !self.filter.own_children;
        // A second scan finds a process that was forked behind the reader's position during the first.
        if none && matches!(self.scanner.scan(&self.filter, Some(signal)), Ok(0)) {
            self.sweep = None;
            self.clean = true;
            return true;
        }
        false
    }

    /// Checks whether any process runs in the data directory. This may wait for the directory's file system, so it is not
    /// part of the fence and only runs without a postmaster.
    pub(super) fn refresh_clean(&mut self) {
        if self.postmaster.is_some() || self.sweep.is_some() {
            return;
        }
        if let Some(place) = self.data_dir.as_deref().and_then(locate) {
            self.set_data_dir(place);
        }
        self.clean = matches!(self.scanner.scan(&self.filter, None), Ok(0));
    }

    fn set_data_dir(&mut self, place: FileId) {
        let [current, former] = &mut self.filter.dirs;
        if !current.is_some_and(|known| known.same(&place)) {
            *former = current.replace(place);
        }
    }

    /// Locks a data directory, by default the known one, against other guards.
    pub(super) fn lock_data_dir(&mut self, dir: Option<&Path>) -> Result<(), Refusal> {
        let Some(dir) = dir.map(Path::to_owned).or_else(|| self.data_dir.clone()) else {
            return Ok(());
        };
        let (Some(place), Ok(file)) = (locate(&dir), File::open(&dir)) else {
            return Ok(());
        };
        let held = self.dir_lock.is_some()
            && self
                .filter
                .dirs
                .first()
                .is_some_and(|known| known.is_some_and(|known| known.same(&place)));
        if !held {
            self.dir_lock = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => Some(lock),
                Err((_, nix::errno::Errno::EWOULDBLOCK)) => {
                    return Err(Refusal::Locked(dir.display().to_string()));
                }
                // Some network file systems cannot lock directories; then only the lock on the Raft directory protects it.
                Err(_) => None,
            };
        }
        self.set_data_dir(place);
        self.data_dir = Some(dir);
        Ok(())
    }

    /// Unlocks the data directory; call it when nothing runs there.
    pub(super) fn release(&mut self) {
        self.dir_lock = None;
    }

    /// Starts a postmaster in a data directory without other processes.
    pub(super) fn start(&mut self, plan: &Launch, inherited: &Inherited) -> Result<Launched, Refusal> {
        self.filter.program = locate(&plan.spec.program);
        let program = plan.spec.program.display();
        let failed = |error| Refusal::Failed(format!("could not start {program}: {error}"));
        let launched = launch(plan, inherited).map_err(failed)?;
        self.postmaster = Some(launched.pid);
        self.is_exiting = false;
        self.adopted = None;
        self.filter.own_children = true;
        self.clean = false;
        // No process is left in a former directory, and another guard may use it: the two servers of a major upgrade change places.
        let [_, former] = &mut self.filter.dirs;
        *former = None;
        Ok(launched)
    }

    /// Sends a signal to the postmaster.
    pub(super) fn signal(&self, signal: i32) -> Result<(), Refusal> {
        let signal = Signal::try_from(signal)
            .map_err(|_| Refusal::Failed(format!("invalid signal number {signal}")))?;
        let pid = self.postmaster.ok_or(Refusal::NotRunning)?;
        self.signal_postmaster(pid, signal)
            .map_err(|error| Refusal::Failed(error.to_string()))
    }
}

/// Signals every PostgreSQL process of a data directory once, for a daemon whose guard hangs; blocking.
pub fn signal_all(data_dir: PathBuf, signal: Signal) -> io::Result<usize> {
    let mut group = ProcessGroup::new(Some(data_dir))?;
    group.scanner.scan(&group.filter, Some(signal))
}

/// Whether a process has ended. Runs during the fence, so it allocates nothing and never waits.
fn has_ended(process: &OwnedFd) -> bool {
    let mut end = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
    ppoll(&mut end, Some(TimeSpec::from(Duration::ZERO)), None) == Ok(1)
}

fn locate(path: &Path) -> Option<FileId> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    let root = File::open("/").ok()?;
    sys::file_id(root.as_fd(), &path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_processes_are_scanned_less_often_but_killed_on_time() {
        let sweep = Sweep {
            kill_from: Moment(150),
            spare_logger_until: Moment(0),
            next_scan: Moment(0),
            found: 0,
            kills: 1,
        };
        let next = |now, found| sweep.next_round(Moment(now), found).0;
        assert_eq!([next(0, 3), next(0, 40), next(0, 5_000)], [5, 20, 50]);
        assert_eq!([next(140, 5_000), next(150, 5_000)], [150, 200]);
        let killed = |found| Sweep { kills: 2, ..sweep }.next_round(Moment(200), found).0;
        assert_eq!([killed(3), killed(200), killed(5_000)], [205, 400, 450]);
    }
}
