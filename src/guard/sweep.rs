//! Finds and signals every process of the data directory, without allocating and without any file system but `/proc`.

use matriarch_base::sys::{self, FileId};
use nix::fcntl::{OFlag, openat};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek, read};
use std::ffi::{CStr, CString};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const BUFFER_BYTES: usize = 32 * 1024;

/// The criteria for processes that belong to the data directory.
#[derive(Debug, Default)]
pub(super) struct ProcessFilter {
    /// The data directory and, if it was replaced, the previous one.
    pub(super) dirs: [Option<FileId>; 2],
    /// The `postgres` executable that was started last.
    pub(super) program: Option<FileId>,
    /// The guard has children. They belong to PostgreSQL, whatever their name and working directory.
    pub(super) own_children: bool,
    /// PostgreSQL's logging collector is not signalled: it exits when it has written the last messages.
    pub(super) spare_logger: bool,
}

/// The open `/proc` directory with a buffer for its entries.
#[derive(Debug)]
pub(super) struct ProcessScanner {
    proc: OwnedFd,
    buffer: Box<[u8; BUFFER_BYTES]>,
    own_pid: i32,
}

impl ProcessScanner {
    /// Opens `/proc`.
    pub(super) fn new() -> io::Result<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let proc = nix::fcntl::open(c"/proc", flags, Mode::empty())?;
        Ok(Self {
            proc,
            buffer: Box::new([0; BUFFER_BYTES]),
            own_pid: nix::unistd::getpid().as_raw(),
        })
    }

    /// Reads the children of a process into the buffer for [`Self::signal_listed`]; returns the length in bytes.
    ///
    /// When a machine wakes up after its deadline, a client's commit may be a millisecond away, and scanning all processes
    /// takes longer. The scan finds the processes that this list misses; a kernel without the file lists none.
    pub(super) fn list_children(&mut self, of: i32) -> usize {
        let mut path = [0; 64];
        let mut rest = path.as_mut_slice();
        if write!(rest, "{of}/task/{of}/children").is_err() {
            return 0;
        }
        let file = CStr::from_bytes_until_nul(&path).ok().and_then(|path| {
            openat(
                &self.proc,
                path,
                OFlag::O_RDONLY | OFlag::O_CLOEXEC,
                Mode::empty(),
            )
            .ok()
        });
        file.and_then(|file| read(&file, self.buffer.as_mut_slice()).ok())
            .unwrap_or(0)
    }

    /// Signals the listed processes that are still children of `of`, or were until it ended and are now this guard's.
    pub(super) fn signal_listed(&mut self, length: usize, of: i32, signal: Signal) {
        let listed = self.buffer.get_mut(..length).unwrap_or_default();
        for name in listed.split_inclusive_mut(|byte| *byte == b' ') {
            let Some((end, digits)) = name.split_last_mut() else {
                continue;
            };
            let Some(pid) = number(digits) else { continue };
            *end = 0;
            if let Ok(name) = CStr::from_bytes_until_nul(name)
                && let Some(process) = Process::open(self.proc.as_fd(), name, pid)
                && process
                    .parent()
                    .is_some_and(|parent| parent == of || parent == self.own_pid)
            {
                let _ = sys::signal_process(process.dir.as_fd(), pid, signal);
            }
        }
    }

    /// Whether the kernel has begun to end this process. It runs no code of its own any more.
    pub(super) fn is_exiting(&self, pid: i32) -> bool {
        let mut path = [0; 16];
        if write!(path.as_mut_slice(), "{pid}").is_err() {
            return false;
        }
        let name = CStr::from_bytes_until_nul(&path).ok();
        let process = name.and_then(|name| Process::open(self.proc.as_fd(), name, pid));
        process
            .and_then(|process| process.flags())
            .is_some_and(|flags| flags & libc::PF_EXITING != 0)
    }

    /// Whether a scan would find this process.
    pub(super) fn would_match(&self, pid: i32, filter: &ProcessFilter) -> bool {
        let name = CString::new(pid.to_string()).unwrap_or_default();
        Process::open(self.proc.as_fd(), &name, pid)
            .is_some_and(|process| process.is_match(filter, self.own_pid))
    }

    /// Signals all matching processes, or only counts them. The count includes a logging collector that is not signalled.
    pub(super) fn scan(&mut self, filter: &ProcessFilter, signal: Option<Signal>) -> io::Result<usize> {
        let mut found = 0;
        lseek(&self.proc, 0, Whence::SeekSet)?;
        loop {
            let length = sys::directory_entries(self.proc.as_fd(), self.buffer.as_mut_slice())?;
            if length == 0 {
                return Ok(found);
            }
            let mut rest = self.buffer.get(..length).unwrap_or_default();
            while let Some((name, next)) = first_entry(rest) {
                rest = next;
                if let Some(pid) = number(name.to_bytes()).filter(|pid| *pid != self.own_pid)
                    && let Some(process) = Process::open(self.proc.as_fd(), name, pid)
                    && process.is_match(filter, self.own_pid)
                {
                    found += 1;
                    process.send_signal(filter, signal);
                }
            }
        }
    }
}

/// Splits the first name off raw directory entries. An entry has an inode (8 bytes), offset (8), length (2), type (1) and a
/// name with NUL.
fn first_entry(entries: &[u8]) -> Option<(&CStr, &[u8])> {
    let length = usize::from(u16::from_le_bytes(*entries.get(16..)?.first_chunk::<2>()?));
    let name = CStr::from_bytes_until_nul(entries.get(19..length)?).ok()?;
    Some((name, entries.get(length..)?))
}

fn number(digits: &[u8]) -> Option<i32> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// A process, identified by its open `/proc` directory, so that the process that is checked is the one that is signalled.
struct Process {
    dir: OwnedFd,
    pid: i32,
}

impl Process {
    fn open(proc: BorrowedFd<'_>, name: &CStr, pid: i32) -> Option<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        openat(proc, name, flags, Mode::empty())
            .ok()
            .map(|dir| Self { dir, pid })
    }

    fn is_match(&self, filter: &ProcessFilter, own_pid: i32) -> bool {
        (filter.own_children && self.parent() == Some(own_pid))
            || filter
                .dirs
                .iter()
                .flatten()
                .any(|dir| self.works_in(dir) && self.is_postgres(filter, dir))
    }

    fn send_signal(&self, filter: &ProcessFilter, signal: Option<Signal>) {
        let Some(signal) = signal else { return };
        if !(filter.spare_logger && self.is_logger()) {
            // If the process is gone, it needs no signal; the next scan shows whether it is.
            let _ = sys::signal_process(self.dir.as_fd(), self.pid, signal);
        }
    }

    /// Whether its working directory is this one. An exiting process has none any more, nor any connection.
    fn works_in(&self, dir: &FileId) -> bool {
        self.link(c"cwd", dir).is_some_and(|cwd| cwd.same(dir))
    }

    /// Whether it is PostgreSQL, by its executable or its name; an operator's shell in the directory is not.
    fn is_postgres(&self, filter: &ProcessFilter, dir: &FileId) -> bool {
        let mut buffer = [0; 32];
        let name = self.text(c"comm", &mut buffer);
        name.starts_with(b"postgres")
            || name.starts_with(b"postmaster")
            || filter
                .program
                .is_some_and(|program| self.link(c"exe", dir).is_some_and(|exe| exe.same(&program)))
    }

    /// The target of a link in the `/proc` directory. Root without CAP_SYS_PTRACE may not read it for another user's
    /// process; then it is read as the owner of the data directory, as whom PostgreSQL must run.
    fn link(&self, name: &CStr, dir: &FileId) -> Option<FileId> {
        match sys::file_id(self.dir.as_fd(), name) {
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
                sys::as_file_user(dir.uid, dir.gid, || sys::file_id(self.dir.as_fd(), name)).ok()
            }
            other => other.ok(),
        }
    }

    /// The parent of the process; `None` for a zombie, which needs `waitpid` and no signal.
    fn parent(&self) -> Option<i32> {
        let mut buffer = [0; 512];
        let mut fields = self.status(&mut buffer)?;
        let state = fields.next()?;
        let parent = number(fields.next()?)?;
        (state != b"Z" && state != b"X").then_some(parent)
    }

    /// The kernel's flags word.
    fn flags(&self) -> Option<i32> {
        let mut buffer = [0; 512];
        let flags = self.status(&mut buffer)?.nth(6)?;
        std::str::from_utf8(flags)
            .ok()?
            .parse()
            .ok()
            .map(u32::cast_signed)
    }

    /// The fields of proc_pid_stat(5) from the state on.
    fn status<'b>(&self, buffer: &'b mut [u8]) -> Option<impl Iterator<Item = &'b [u8]> + use<'b>> {
        let stat = self.text(c"stat", buffer);
        let after_name = stat.iter().rposition(|byte| *byte == b')')?;
        Some(stat.get(after_name + 1..)?.split(|byte| *byte == b' ').skip(1))
    }

    fn is_logger(&self) -> bool {
        let mut buffer = [0; 256];
        let title = self.text(c"cmdline", &mut buffer);
        let end = title
            .iter()
            .rposition(|byte| !matches!(byte, 0 | b' '))
            .map_or(0, |last| last + 1);
        let title = title.get(..end).unwrap_or_default();
        title.starts_with(b"postgres: ") && title.ends_with(b"logger")
    }

    fn text<'b>(&self, name: &CStr, buffer: &'b mut [u8]) -> &'b [u8] {
        let length = openat(&self.dir, name, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
            .and_then(|file| read(&file, buffer))
            .unwrap_or(0);
        buffer.get(..length).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command};

    fn place(path: &std::path::Path) -> FileId {
        use std::os::unix::ffi::OsStrExt;
        let name = std::ffi::CString::new(path.as_os_str().as_bytes()).unwrap();
        sys::file_id(std::fs::File::open("/").unwrap().as_fd(), &name).unwrap()
    }

    /// Runs `sleep` under another name in a directory.
    fn sleeper(dir: &std::path::Path, name: &str) -> Child {
        let program = dir.join(name);
        std::fs::copy("/bin/sleep", &program).unwrap();
        Command::new(&program).arg("60").current_dir(dir).spawn().unwrap()
    }

    #[test]
    fn postgres_in_the_directory_is_found_and_an_operators_program_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let mut scanner = ProcessScanner::new().unwrap();
        let filter = ProcessFilter {
            dirs: [Some(place(dir.path())), None],
            ..ProcessFilter::default()
        };
        assert_eq!(scanner.scan(&filter, None).unwrap(), 0);

        let mut operator = sleeper(dir.path(), "sleep");
        let mut other_cluster = sleeper(other.path(), "postgres");
        let mut orphan = sleeper(dir.path(), "postgres");
        assert_eq!(scanner.scan(&filter, Some(Signal::SIGKILL)).unwrap(), 1);
        assert!(!orphan.wait().unwrap().success());
        assert_eq!(scanner.scan(&filter, None).unwrap(), 0);
        for innocent in [&mut operator, &mut other_cluster] {
            assert!(innocent.try_wait().unwrap().is_none());
            innocent.kill().unwrap();
            innocent.wait().unwrap();
        }
    }

    #[test]
    fn a_process_is_exiting_only_after_it_was_killed() {
        let scanner = ProcessScanner::new().unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
        assert!(!scanner.is_exiting(pid));
        child.kill().unwrap();
        assert!((0..10_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            scanner.is_exiting(pid)
        }));
        child.wait().unwrap();
    }

    #[test]
    fn only_child_processes_are_signaled() {
        let dir = tempfile::tempdir().unwrap();
        let mut scanner = ProcessScanner::new().unwrap();
        let mut child = sleeper(dir.path(), "child");
        let list = format!("{} ", child.id());
        scanner.buffer[..list.len()].copy_from_slice(list.as_bytes());
        scanner.signal_listed(list.len(), 1, Signal::SIGCONT);
        assert!(child.try_wait().unwrap().is_none());
        scanner.buffer[..list.len()].copy_from_slice(list.as_bytes());
        scanner.signal_listed(list.len(), scanner.own_pid, Signal::SIGKILL);
        assert!(!child.wait().unwrap().success());
        assert_eq!(scanner.list_children(0), 0, "no such process");
        // A shell whose child is listed, killed and waited for.
        let mut shell = Command::new("sh")
            .args(["-c", "sleep 60 & wait"])
            .spawn()
            .unwrap();
        let pid = i32::try_from(shell.id()).unwrap();
        let length = loop {
            match scanner.list_children(pid) {
                0 => std::thread::yield_now(),
                length => break length,
            }
        };
        scanner.signal_listed(length, pid, Signal::SIGKILL);
        shell.wait().unwrap();
    }

    #[test]
    fn a_renamed_postgres_is_recognized_by_its_executable() {
        let dir = tempfile::tempdir().unwrap();
        let mut renamed = sleeper(dir.path(), "pg15");
        let mut scanner = ProcessScanner::new().unwrap();
        let mut filter = ProcessFilter {
            dirs: [Some(place(dir.path())), None],
            ..ProcessFilter::default()
        };
        assert_eq!(scanner.scan(&filter, None).unwrap(), 0);
        filter.program = Some(place(&dir.path().join("pg15")));
        assert_eq!(scanner.scan(&filter, Some(Signal::SIGKILL)).unwrap(), 1);
        renamed.wait().unwrap();
    }
}
