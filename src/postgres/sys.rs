//! The system calls of this module that have no safe form: those that prepare a child process, and end it.

use matriarch_base::sys::die_with_parent;
use nix::fcntl::OFlag;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use std::ffi::{CStr, CString};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use tokio::process::{Child, Command};

const OWN_OOM_SCORE: &CStr = c"/proc/self/oom_score_adj";

/// Gives the child the lowest ordinary CPU and I/O priorities, and makes it the first victim when memory runs out. Errors are ignored.
#[allow(unsafe_code, reason = "Command::pre_exec")]
pub(super) fn lower_priority(command: &mut Command) {
    /// `IOPRIO_WHO_PROCESS`, and level 7 of the best-effort class (`ioprio_set(2)`).
    const IO_PRIORITY: (libc::c_int, libc::c_int) = (1, 2 << 13 | 7);
    // SAFETY: between fork and exec the closure only makes system calls with constant arguments; it allocates nothing and takes no lock.
    unsafe {
        command.pre_exec(|| {
            libc::setpriority(libc::PRIO_PROCESS, 0, 19);
            libc::syscall(libc::SYS_ioprio_set, IO_PRIORITY.0, 0, IO_PRIORITY.1);
            raise_oom_score(OWN_OOM_SCORE, 1000);
            Ok(())
        });
    }
}

/// Raises the OOM score adjustment in this file of `/proc`, unless it is higher already. Errors are ignored. It allocates nothing.
fn raise_oom_score(file: &CStr, score: i32) -> Option<()> {
    let file = nix::fcntl::open(file, OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
    let mut buffer = [0; 16];
    let length = nix::unistd::read(&file, &mut buffer).ok()?;
    let present: i32 = str::from_utf8(buffer.get(..length)?).ok()?.trim().parse().ok()?;
    if present < score {
        // The kernel stops at the first zero byte.
        buffer.fill(0);
        write!(buffer.as_mut_slice(), "{score}").ok()?;
        nix::unistd::write(&file, &buffer).ok()?;
    }
    Some(())
}

/// Starts a child without the daemon's protection from the OOM killer.
#[allow(unsafe_code, reason = "Command::pre_exec")]
fn spawn_unprotected(command: &mut Command) -> io::Result<Child> {
    /// Just above the default, so that the kernel prefers the child even to a daemon that is not protected.
    const SCORE: i32 = 1;
    // SAFETY: between fork and exec the closure only makes system calls; it allocates nothing and takes no lock.
    unsafe {
        command.pre_exec(|| {
            raise_oom_score(OWN_OOM_SCORE, SCORE);
            Ok(())
        });
    }
    let child = command.spawn()?;
    // A child that has changed its user was not allowed to open that file.
    let file = CString::new(format!("/proc/{}/oom_score_adj", child.id().unwrap_or_default()))?;
    raise_oom_score(&file, SCORE);
    Ok(child)
}

/// The process group of a child. The kernel kills all of its processes when this is dropped, or when the daemon dies.
///
/// [`die_with_parent`] does not reach the child's own children. A worker of `pgbackrest restore` that survives continues writing the files
/// of the backup, over those that the next attempt has recovered.
///
/// This holds both ends of a pipe. Closing either one is an I/O event for the other, which is set to send SIGKILL to the group
/// (`F_SETOWN` and `F_SETSIG` in `fcntl(2)`).
pub(super) struct ChildGroup([OwnedFd; 2]);

impl ChildGroup {
    /// Starts a command as the leader of a new process group.
    pub(super) fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        const F_SETSIG: libc::c_int = 10;
        let (reader, writer) = io::pipe()?;
        let group = Self([reader.into(), writer.into()]);
        command.kill_on_drop(true).process_group(0);
        die_with_parent(command.as_std_mut(), Signal::SIGKILL);
        let child = spawn_unprotected(command)?;
        group.set(libc::F_SETOWN, -child.id().unwrap_or_default().cast_signed())?;
        group.set(F_SETSIG, libc::SIGKILL)?;
        group.set(libc::F_SETFL, libc::O_ASYNC)?;
        Ok((child, group))
    }

    /// Leaves the remaining processes running.
    pub(super) fn release(self) -> io::Result<()> {
        self.set(libc::F_SETFL, 0)
    }

    #[allow(unsafe_code, reason = "nix has neither F_SETOWN nor F_SETSIG")]
    fn set(&self, command: libc::c_int, value: libc::c_int) -> io::Result<()> {
        for end in &self.0 {
            // SAFETY: the descriptor is open, and the three commands take an integer and touch no memory.
            nix::errno::Errno::result(unsafe { libc::fcntl(end.as_raw_fd(), command, value) })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oom_killer_prefers_a_child_to_the_daemon() {
        let score = |pid: &str| -> i32 {
            let text = std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap();
            text.trim().parse().unwrap()
        };
        let score_of = |prepare: fn(&mut Command)| {
            let mut command = Command::new("sleep");
            prepare(command.arg("60"));
            let (child, _group) = ChildGroup::spawn(&mut command).unwrap();
            score(&child.id().unwrap().to_string())
        };
        let expected = score("self").max(1);
        assert_eq!(score_of(|_| ()), expected);
        assert_eq!(score_of(lower_priority), 1000);
        if nix::unistd::geteuid().is_root() {
            assert_eq!(score_of(|command| _ = command.uid(65534)), expected);
        }
    }

    #[test]
    fn the_service_survives_the_oom_kill_of_one_process() {
        let unit = include_str!("../../configs/matriarch.service");
        assert!(unit.lines().any(|line| line == "OOMPolicy=continue"));
    }
}
