//! The system calls of this module that have no safe form: those that prepare a child process, and end it.

use matriarch_base::sys::die_with_parent;
use nix::sys::signal::Signal;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use tokio::process::{Child, Command};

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
            let file = libc::open(
                c"/proc/self/oom_score_adj".as_ptr(),
                libc::O_WRONLY | libc::O_CLOEXEC,
            );
            libc::write(file, c"1000".as_ptr().cast(), 4);
            Ok(())
        });
    }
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
        let child = command.spawn()?;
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
