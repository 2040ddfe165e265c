//! The system calls of this module that have no safe form: those that a child process makes before it runs its program.

use tokio::process::Command;

/// Makes the kernel kill the child when the thread that spawned it ends.
///
/// Tokio's worker threads live as long as the runtime, so in effect the child dies with the daemon. Never spawn such a child
/// from `spawn_blocking`, whose threads end when idle.
#[allow(unsafe_code, reason = "Command::pre_exec")]
pub(super) fn die_with_parent(command: &mut Command) {
    let die =
        || nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL).map_err(std::io::Error::from);
    // SAFETY: between fork and exec the closure makes exactly one system call (prctl), which is async-signal-safe; it
    // allocates nothing, takes no lock and touches no memory of the parent. The conversion of its error wraps a number.
    unsafe {
        command.pre_exec(die);
    }
}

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
