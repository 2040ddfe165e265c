//! The child processes of a postmaster.

use super::title::Kind;
use crate::{Postgres, Postmaster};
use matriarch_base::proc::Process;
use std::collections::BTreeMap;

impl Postgres {
    /// The process ids and titles of this server's processes of one kind; empty if no postmaster is known to run.
    pub(crate) fn server_processes(&self, kind: Kind) -> BTreeMap<i32, String> {
        let postmaster = self.postmaster().running().ok().flatten();
        postmaster
            .map(|pid| children_of_kind(pid, kind))
            .unwrap_or_default()
    }
}

impl Postmaster {
    /// Wakes the processes of a server that is shutting down; blocking. A background worker such as pg_partman's can miss the request to
    /// exit, and would sleep until its next job.
    pub fn wake_children(&self, postmaster: i32) {
        // The logger would rotate its file. For all others the signal only ends a wait.
        for (pid, title) in children(postmaster) {
            if Kind::of(&title).is_some_and(|kind| kind != Kind::Logger) {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGUSR1);
            }
        }
    }

    /// Terminates the backends of a server that is shutting down whose clients have sent no startup packet since the previous call;
    /// blocking. `waiting` holds their process ids between calls. Before PostgreSQL 18, a connection that is opened during a shutdown
    /// delays it by up to `authentication_timeout`.
    pub fn end_stalled_logins(&self, postmaster: i32, waiting: &mut Vec<i32>) {
        // A backend keeps the postmaster's title until it has read that packet.
        let inherited = Process::of(postmaster).title();
        let before = std::mem::take(waiting);
        for (pid, title) in children(postmaster) {
            if Some(title) != inherited {
                continue;
            }
            if before.contains(&pid) {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGTERM);
            }
            waiting.push(pid);
        }
    }
}

/// The process ids and titles of the children; blocking, some microseconds for each. Empty on a kernel that does not list
/// children.
pub(crate) fn children(postmaster: i32) -> BTreeMap<i32, String> {
    let all = Process::of(postmaster).children().into_iter();
    all.filter_map(|child| Some((child.id(), child.title()?)))
        .collect()
}

/// The [`children`] of one kind.
pub(crate) fn children_of_kind(postmaster: i32, kind: Kind) -> BTreeMap<i32, String> {
    let mut all = children(postmaster);
    all.retain(|_, title| Kind::of(title) == Some(kind));
    all
}

/// The children of any postmaster that runs or ran in this data directory, whose path must be canonical; blocking.
pub(crate) fn working_in(dir: &std::path::Path) -> impl Iterator<Item = i32> {
    Process::all()
        .filter(move |process| {
            process.cwd().is_ok_and(|cwd| cwd == dir)
                && process.title().is_some_and(|title| Kind::of(&title).is_some())
        })
        .map(|process| process.id())
}

/// Kills the processes that a server in this data directory has left, and returns whether there were any; blocking. A backend that
/// is busy does not notice that its postmaster is gone.
pub(crate) fn kill_orphans(data_dir: &std::path::Path) -> bool {
    let Ok(dir) = data_dir.canonicalize() else {
        return false;
    };
    working_in(&dir)
        .filter(|pid| {
            // Each leads a process group, which includes a running `restore_command`.
            [-pid, *pid].into_iter().any(|pid| {
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).is_ok()
            })
        })
        .count()
        > 0
}
