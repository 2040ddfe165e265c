//! The child processes of a postmaster.

use super::title::Kind;
use crate::{Postgres, Postmaster};
use std::collections::BTreeMap;
use std::fs;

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
        let inherited = title(postmaster);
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

pub(super) fn title(pid: i32) -> Option<String> {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The process ids and titles of the children; blocking, some microseconds for each. Empty on a kernel that does not list
/// children.
pub(crate) fn children(postmaster: i32) -> BTreeMap<i32, String> {
    let pids = child_ids(postmaster).into_iter();
    pids.filter_map(|pid| Some((pid, title(pid)?))).collect()
}

/// The [`children`] of one kind.
pub(crate) fn children_of_kind(postmaster: i32, kind: Kind) -> BTreeMap<i32, String> {
    let mut all = children(postmaster);
    all.retain(|_, title| Kind::of(title) == Some(kind));
    all
}

pub(crate) fn child_ids(pid: i32) -> Vec<i32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

/// The children of any postmaster that runs or ran in this data directory, whose path must be canonical; blocking.
pub(crate) fn working_in(dir: &std::path::Path) -> impl Iterator<Item = i32> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(move |pid| {
            fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == dir)
                && title(*pid).is_some_and(|title| Kind::of(&title).is_some())
        })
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

/// The fields of `/proc/PID/stat` from the process state on; empty if the process does not exist.
pub(crate) fn stat(pid: impl std::fmt::Display) -> Vec<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The program's name is in parentheses and may contain any character; the fields after the last one are regular.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    fields.split_whitespace().map(str::to_owned).collect()
}

/// The state of a process, as in `ps`, and the number of its context switches; `None` if that cannot be read.
pub(crate) fn scheduling(pid: i32) -> Option<(char, u64)> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| {
        status
            .lines()
            .find_map(|line| Some(line.strip_prefix(name)?.trim()))
    };
    let count = |name| field(name)?.parse::<u64>().ok();
    Some((
        field("State:")?.chars().next()?,
        count("voluntary_ctxt_switches:")? + count("nonvoluntary_ctxt_switches:")?,
    ))
}
