//! Reads `/proc`: the processes of this machine, its memory and its mounts.
//!
//! Every call blocks for some microseconds, and reads only the file that it needs. A process may exit at any moment, and its files may be
//! hidden from other users. Names and titles are arbitrary bytes; what is not UTF-8 in them is replaced.
//!
//! The guard has a reader of its own, which allocates nothing. `resolver`, which `raft/` uses too, reads the tables of TCP sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The unit of the times in a [`Stat`].
pub const TICKS_PER_SECOND: u64 = 100;
/// The file that [`mount_points`] reads.
pub const MOUNTS: &str = "/proc/self/mountinfo";

/// A process or a thread, which need not exist.
#[derive(Clone, Debug)]
pub struct Process {
    id: i32,
    dir: PathBuf,
}

/// The fields of `/proc/PID/stat` that are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// As in `ps`.
    pub state: char,
    /// The process id of its parent.
    pub parent: i32,
    /// Its CPU time, in user and kernel mode.
    pub cpu_ticks: u64,
    /// That of its children that have exited. For a thread, these are the children of the whole process.
    pub children_cpu_ticks: u64,
    /// The time from the boot to its start.
    pub start_ticks: u64,
}

/// Two are equal only if the process has not run in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scheduling {
    /// As in `ps`.
    pub state: char,
    /// Voluntary and involuntary ones.
    pub context_switches: u64,
}

impl Process {
    /// The process with this id.
    pub fn of(pid: i32) -> Self {
        Self {
            id: pid,
            dir: format!("/proc/{pid}").into(),
        }
    }

    /// All visible processes; none if they cannot be listed.
    pub fn all() -> impl Iterator<Item = Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| Self::listed_as(&entry))
    }

    /// The calling thread, whose counters exclude the other threads.
    pub fn current_thread() -> Self {
        let id = nix::unistd::gettid().as_raw();
        Self {
            id,
            dir: format!("/proc/self/task/{id}").into(),
        }
    }

    /// The threads of the calling process.
    pub fn own_threads() -> io::Result<Vec<Self>> {
        let mut threads = Vec::new();
        for entry in fs::read_dir("/proc/self/task")? {
            threads.extend(Self::listed_as(&entry?));
        }
        Ok(threads)
    }

    fn listed_as(entry: &fs::DirEntry) -> Option<Self> {
        Some(Self {
            id: entry.file_name().to_str()?.parse().ok()?,
            dir: entry.path(),
        })
    }

    /// Its process or thread id.
    pub fn id(&self) -> i32 {
        self.id
    }

    /// Whether it is visible, even as a zombie.
    pub fn exists(&self) -> bool {
        self.dir.exists()
    }

    /// The name of the program or thread, of which the kernel keeps 15 bytes.
    pub fn name(&self) -> Option<String> {
        Some(self.read("comm").ok()?.trim_end_matches('\n').to_owned())
    }

    /// Its command line with the zero bytes, or the title with which it has overwritten that.
    pub fn title(&self) -> Option<String> {
        self.read("cmdline").ok()
    }

    /// The program and those of its arguments that are not empty; none if they cannot be read.
    pub fn arguments(&self) -> Vec<String> {
        let title = self.title().unwrap_or_default();
        let words = title.split('\0').filter(|word| !word.is_empty());
        words.map(str::to_owned).collect()
    }

    /// The children of its main thread; none on a kernel that does not list them.
    pub fn children(&self) -> Vec<Self> {
        let list = self
            .read(&format!("task/{}/children", self.id))
            .unwrap_or_default();
        let pids = list.split_whitespace().filter_map(|pid| pid.parse().ok());
        pids.map(Self::of).collect()
    }

    /// The path of its binary, followed by ` (deleted)` if that was removed or replaced.
    pub fn exe(&self) -> io::Result<PathBuf> {
        self.dir.join("exe").read_link()
    }

    /// The path of its working directory, as the process sees it.
    pub fn cwd(&self) -> io::Result<PathBuf> {
        self.cwd_link().read_link()
    }

    /// A link to its working directory, which also leads into another mount namespace.
    pub fn cwd_link(&self) -> PathBuf {
        self.dir.join("cwd")
    }

    /// The same for its root directory.
    pub fn root_link(&self) -> PathBuf {
        self.dir.join("root")
    }

    /// A link to the file that is its standard error, even if that has no name any more.
    pub fn stderr_link(&self) -> PathBuf {
        self.dir.join("fd/2")
    }

    /// A link to the first mapping of a file with this name.
    pub fn mapping_link(&self, file: &Path) -> Option<PathBuf> {
        self.links("map_files")
            .find(|link| link.read_link().is_ok_and(|target| target == file))
    }

    /// The inodes of the sockets that it has open.
    pub fn sockets(&self) -> impl Iterator<Item = u64> {
        self.links("fd").filter_map(|link| {
            let target = link.read_link().ok()?;
            let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
            inode.parse().ok()
        })
    }

    /// The list of its mappings, with the paths of their files; `None` if it has exited.
    pub fn maps(&self) -> io::Result<Option<String>> {
        match self.read("maps") {
            Ok(maps) => Ok(Some(maps)),
            Err(why) if matches!(why.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(None),
            Err(why) => Err(why),
        }
    }

    /// The file that [`Self::maps`] reads.
    pub fn maps_file(&self) -> PathBuf {
        self.dir.join("maps")
    }

    /// Its state, parent and times.
    pub fn stat(&self) -> io::Result<Stat> {
        parse_stat(&self.read("stat")?).ok_or_else(|| ErrorKind::InvalidData.into())
    }

    /// Its state and how often it has run.
    pub fn scheduling(&self) -> Option<Scheduling> {
        let status = self.read("status").ok()?;
        Some(Scheduling {
            state: field(&status, "State:")?.chars().next()?,
            context_switches: number(&status, "voluntary_ctxt_switches:")?
                + number(&status, "nonvoluntary_ctxt_switches:")?,
        })
    }

    /// How long it has run or waited for a CPU; `None` if the kernel does not count that.
    pub fn busy_ms(&self) -> Option<u64> {
        let text = self.read("schedstat").ok()?;
        let ns = text.split(' ').take(2).map(|field| field.parse::<u64>().ok());
        let ms = ns.sum::<Option<u64>>()? / 1_000_000;
        (ms > 0).then_some(ms)
    }

    /// Its I/O counters by their names in proc_pid_io(5); empty if they cannot be read.
    pub fn io_counters(&self) -> BTreeMap<String, u64> {
        let text = self.read("io").unwrap_or_default();
        let counter = |line: &str| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_owned(), value.trim().parse().ok()?))
        };
        text.lines().filter_map(counter).collect()
    }

    fn read(&self, file: &str) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.dir.join(file))?).into_owned())
    }

    fn links(&self, dir: &str) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.dir.join(dir)).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    }
}

/// The kernel's identifier of this boot.
pub fn boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// The size of memory and swap, in bytes.
pub fn total_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    Some((number(&text, "MemTotal:")? + number(&text, "SwapTotal:").unwrap_or(0)) << 10)
}

/// The memory that can be allocated without swapping, in bytes.
pub fn available_memory() -> Option<u64> {
    Some(number(&fs::read_to_string("/proc/meminfo").ok()?, "MemAvailable:")? << 10)
}

/// The id of the mount on which an open file lies.
pub fn mount_id(file: BorrowedFd<'_>) -> Option<u64> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    number(&info, "mnt_id:")
}

/// The present mount points.
pub fn mount_points() -> io::Result<BTreeSet<PathBuf>> {
    Ok(parse_mount_points(&fs::read(MOUNTS)?))
}

/// The first word after `name` on the line that begins with it.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()
}

fn number(text: &str, name: &str) -> Option<u64> {
    field(text, name)?.parse().ok()
}

fn parse_stat(text: &str) -> Option<Stat> {
    // The second field is the program's name in parentheses, which may contain any character.
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    // By their numbers in proc_pid_stat(5).
    let field = |number: usize| fields.get(number - 3);
    let ticks = |number| field(number)?.parse::<u64>().ok();
    Some(Stat {
        state: field(3)?.chars().next()?,
        parent: field(4)?.parse().ok()?,
        cpu_ticks: ticks(14)? + ticks(15)?,
        children_cpu_ticks: ticks(16)? + ticks(17)?,
        start_ticks: ticks(22)?,
    })
}

/// Parses the fifth field of each line of mountinfo, in which white space and backslashes are escaped as `\ooo`.
fn parse_mount_points(mountinfo: &[u8]) -> BTreeSet<PathBuf> {
    let unescape = |field: &[u8]| {
        let mut parts = field.split(|byte| *byte == b'\\');
        let mut path = parts.next()?.to_vec();
        for part in parts {
            let (octal, rest) = part.split_at_checked(3)?;
            path.push(u8::from_str_radix(str::from_utf8(octal).ok()?, 8).ok()?);
            path.extend(rest);
        }
        Some(PathBuf::from(OsString::from_vec(path)))
    };
    let lines = mountinfo.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| unescape(line.split(|byte| *byte == b' ').nth(4)?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_imitate_the_fields_of_stat() {
        let text = "7 (a) Z 1 (b) S 6 7 7 0 -1 4194304 90 0 0 0 10 20 300 400 20 0 1 0 5000 8 9\n";
        let expected = Stat {
            state: 'S',
            parent: 6,
            cpu_ticks: 30,
            children_cpu_ticks: 700,
            start_ticks: 5000,
        };
        assert_eq!(parse_stat(text), Some(expected));
        assert_eq!(parse_stat("7 (a) S 6"), None);
    }

    #[test]
    fn a_field_is_found_by_the_start_of_its_line() {
        let text = "nonvoluntary_ctxt_switches:\t2\nvoluntary_ctxt_switches:\t1\nMemTotal:   8 kB\n";
        assert_eq!(number(text, "voluntary_ctxt_switches:"), Some(1));
        assert_eq!(number(text, "MemTotal:"), Some(8));
        assert_eq!(number(text, "SwapTotal:"), None);
    }

    #[test]
    fn mount_points_are_unescaped() {
        let text = b"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n36 22 8:17 / /srv/pg\\040data rw shared:1 - xfs /dev/sdb1 rw\n";
        assert_eq!(
            parse_mount_points(text),
            ["/", "/srv/pg data"].map(PathBuf::from).into()
        );
    }

    #[test]
    fn this_process_is_found() {
        let own = Process::of(std::process::id().cast_signed());
        assert!(Process::all().any(|process| process.id() == own.id()));
        assert_eq!(own.exe().unwrap(), std::env::current_exe().unwrap());
        assert_eq!(own.stat().unwrap().parent, nix::unistd::getppid().as_raw());
        assert_eq!(Process::current_thread().scheduling().unwrap().state, 'R');
    }

    #[test]
    fn a_missing_process_is_told_from_an_unreadable_one() {
        let missing = Process::of(i32::MAX);
        assert!(!missing.exists() && missing.children().is_empty());
        assert_eq!(missing.exe().unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(missing.maps().unwrap(), None);
    }
}
