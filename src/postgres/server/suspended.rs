//! Child processes of a postmaster that a signal or a debugger has suspended.

use super::processes::{child_ids, scheduling, stat, title};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fmt;

/// The processes that a server needs in order to write, log or shut down, by their titles.
const ESSENTIAL: [&str; 6] = [
    "checkpointer",
    "walwriter",
    "background writer",
    "autovacuum launcher",
    "logger",
    "io worker",
];
/// Its other background processes. The title of a session is not shown, because it names a user and a database.
const OTHERS: [&str; 7] = [
    "logical replication",
    "startup",
    "archiver",
    "walsender",
    "walreceiver",
    "autovacuum worker",
    "stats collector",
];
const SESSION: &str = "backend";

/// A suspended process. Two are equal only if the process has not run in between.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SuspendedProcess {
    pid: i32,
    kind: &'static str,
    /// Only its debugger can resume it.
    is_traced: bool,
    context_switches: u64,
}

impl SuspendedProcess {
    /// The suspended children of this postmaster; blocking. Empty if it is suspended itself, which the self-tests detect.
    pub fn below(postmaster: i32) -> Vec<Self> {
        if is_suspended(postmaster) {
            return Vec::new();
        }
        let describe = |pid| {
            let (state, context_switches) = scheduling(pid)?;
            Some(Self {
                pid,
                kind: kind(&title(pid)?),
                is_traced: state == 't',
                context_switches,
            })
        };
        child_ids(postmaster)
            .into_iter()
            .filter(|pid| is_suspended(*pid))
            .filter_map(describe)
            .collect()
    }

    /// Whether the server cannot work without it.
    pub fn is_essential(&self) -> bool {
        ESSENTIAL.contains(&self.kind)
    }

    /// Whether it is the process that replays WAL.
    pub fn is_startup(&self) -> bool {
        self.kind == "startup"
    }

    /// Resumes it, unless it is a session, which an operator may have suspended on purpose. Returns whether the signal was sent.
    pub fn resume(&self) -> bool {
        self.kind != SESSION && !self.is_traced && kill(Pid::from_raw(self.pid), Signal::SIGCONT).is_ok()
    }
}

impl fmt::Display for SuspendedProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = if self.is_traced {
            ", held by a debugger"
        } else {
            ""
        };
        write!(f, "{} (PID {}{cause})", self.kind, self.pid)
    }
}

fn is_suspended(pid: i32) -> bool {
    matches!(stat(pid).first().map(String::as_str), Some("T" | "t"))
}

/// The kind of a process, from a title such as `postgres: CLUSTER_NAME: checkpointer`.
fn kind(title: &str) -> &'static str {
    let own = title.rsplit(": ").next().unwrap_or_default();
    // A session's title begins with its user, whose name may be that of a kind, and continues with its client's address.
    let has_client = own.contains(['(', '[']);
    let mut kinds = ESSENTIAL.into_iter().chain(OTHERS);
    kinds
        .find(|kind| own.starts_with(kind) && has_client == (*kind == "walsender"))
        .unwrap_or(SESSION)
}

#[cfg(test)]
mod tests {
    use super::kind;

    #[test]
    fn a_session_is_not_mistaken_for_a_background_process() {
        assert_eq!(kind("postgres: checkpointer \0"), "checkpointer");
        assert_eq!(kind("postgres: logger: io worker 2\0"), "io worker");
        assert_eq!(
            kind("postgres: main: walsender replicator ::1(4711) streaming 0/3000148"),
            "walsender"
        );
        assert_eq!(kind("postgres: main: logger shop [local] idle\0"), "backend");
    }
}
