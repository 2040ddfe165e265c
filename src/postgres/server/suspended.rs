//! Child processes of a postmaster that a signal or a debugger has suspended.

use super::title::Kind;
use matriarch_base::proc::Process;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fmt;

/// The processes that a server needs in order to write, log or shut down.
const ESSENTIAL: [Kind; 6] = [
    Kind::Checkpointer,
    Kind::WalWriter,
    Kind::BackgroundWriter,
    Kind::AutovacuumLauncher,
    Kind::Logger,
    Kind::IoWorker,
];

/// A suspended process. Two are equal only if the process has not run in between.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SuspendedProcess {
    pid: i32,
    kind: Kind,
    /// Only its debugger can resume it.
    is_traced: bool,
    context_switches: u64,
}

impl SuspendedProcess {
    /// The suspended children of this postmaster; blocking. Empty if it is suspended itself, which the self-tests detect.
    pub fn below(postmaster: i32) -> Vec<Self> {
        let postmaster = Process::of(postmaster);
        if is_suspended(&postmaster) {
            return Vec::new();
        }
        let describe = |child: Process| {
            let scheduling = child.scheduling()?;
            Some(Self {
                pid: child.id(),
                kind: Kind::of(&child.title()?).unwrap_or(Kind::Other),
                is_traced: scheduling.state == 't',
                context_switches: scheduling.context_switches,
            })
        };
        postmaster
            .children()
            .into_iter()
            .filter(is_suspended)
            .filter_map(describe)
            .collect()
    }

    /// Whether the server cannot work without it.
    pub fn is_essential(&self) -> bool {
        ESSENTIAL.contains(&self.kind)
    }

    /// Whether it is the process that replays WAL.
    pub fn is_startup(&self) -> bool {
        self.kind == Kind::Startup
    }

    /// Resumes it, unless it is a session, which an operator may have suspended on purpose. Returns whether the signal was sent.
    pub fn resume(&self) -> bool {
        let is_background = !matches!(self.kind, Kind::Session | Kind::Other);
        is_background && !self.is_traced && kill(Pid::from_raw(self.pid), Signal::SIGCONT).is_ok()
    }
}

impl fmt::Display for SuspendedProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = if self.is_traced {
            ", held by a debugger"
        } else {
            ""
        };
        write!(f, "{} (PID {}{cause})", self.kind.name(), self.pid)
    }
}

fn is_suspended(process: &Process) -> bool {
    process.stat().is_ok_and(|stat| matches!(stat.state, 'T' | 't'))
}
