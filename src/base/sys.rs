//! The crate's only unsafe code: system calls that have no safe wrapper, each with its proof.

use crate::proc::Process;
use nix::errno::{Errno, ErrnoSentinel};
use nix::sys::signal::Signal;
use std::ffi::CStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

/// How many words a [`SharedPage`] has.
pub const PAGE_WORDS: usize = 16;
const PAGE_BYTES: usize = 4096;

/// One page of memory that two processes see, as a row of atomic words.
#[derive(Debug)]
pub struct SharedPage(NonNull<[AtomicU64; PAGE_WORDS]>);

// SAFETY: the page is only reached through atomics, from any thread, and stays mapped until drop.
unsafe impl Send for SharedPage {}
// SAFETY: as above; atomics need no exclusive access.
unsafe impl Sync for SharedPage {}

impl SharedPage {
    /// Maps the first page of `memory`, which must be sealed against shrinking or owned by the caller.
    pub fn map(memory: BorrowedFd<'_>) -> io::Result<Self> {
        let size = nix::sys::stat::fstat(memory)?.st_size;
        if usize::try_from(size).unwrap_or(0) < PAGE_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the shared memory page is too small",
            ));
        }
        // SAFETY: a new mapping chosen by the kernel overlaps nothing; the size was checked just now.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                PAGE_BYTES,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED | libc::MAP_POPULATE,
                memory.as_raw_fd(),
                0,
            )
        };
        match NonNull::new(address) {
            Some(at) if address != libc::MAP_FAILED => Ok(Self(at.cast())),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// The words.
    pub fn words(&self) -> &[AtomicU64; PAGE_WORDS] {
        // SAFETY: mapped until drop, page-aligned, large enough, and every bit pattern is an AtomicU64.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for SharedPage {
    fn drop(&mut self) {
        // SAFETY: exactly the mapping made in `map`; no reference outlives `self`.
        unsafe { libc::munmap(self.0.as_ptr().cast(), PAGE_BYTES) };
    }
}

/// Receives bytes and at most one descriptor, without waiting longer than the socket does.
pub fn receive_with_fd(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
    let mut space = nix::cmsg_space!([RawFd; 1]);
    let mut parts = [io::IoSliceMut::new(bytes)];
    let message = recvmsg::<()>(
        socket.as_raw_fd(),
        &mut parts,
        Some(&mut space),
        MsgFlags::MSG_CMSG_CLOEXEC,
    )?;
    let mut received = None;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            for fd in fds {
                // SAFETY: the kernel has just installed this descriptor for us; it has no other owner.
                received = Some(unsafe { OwnedFd::from_raw_fd(fd) });
            }
        }
    }
    Ok((message.bytes, received))
}

/// Which side of [`fork`] this is.
#[derive(Debug)]
pub enum Fork {
    /// The new process.
    Child,
    /// The old process, and the new one's pid.
    Parent(i32),
}

/// The result of a system call that returns -1 and sets `errno` on failure.
fn checked(code: impl ErrnoSentinel + PartialEq) -> io::Result<()> {
    Ok(Errno::result(code).map(drop)?)
}

fn require_single_thread() -> io::Result<()> {
    match Process::own_threads()?.len() {
        1 => Ok(()),
        _ => Err(io::Error::other("cannot fork a multithreaded process")),
    }
}

/// Forks a process that has one thread only; refused otherwise.
pub fn fork_single_threaded() -> io::Result<Fork> {
    require_single_thread()?;
    // SAFETY: with one thread no lock can be held by a thread that does not exist in the child.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(pid)),
    }
}

/// Forks a process that is no child of this one but of this one's parent: this process need not reap it. For a
/// process with one thread only, as [`fork_single_threaded`]; the child does nothing but execute.
pub fn fork_sibling() -> io::Result<Fork> {
    require_single_thread()?;
    let flags = libc::c_long::from(libc::CLONE_PARENT | libc::SIGCHLD);
    // SAFETY: without CLONE_VM and with no stack given this is fork(2), the memory is copied; with one thread no lock
    // can be held by a thread that does not exist in the child.
    match unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(i32::try_from(pid).unwrap_or_default())),
    }
}

mod watchdog_calls {
    nix::ioctl_read!(set_options, b'W', 4, libc::c_int);
    nix::ioctl_readwrite!(set_timeout, b'W', 6, libc::c_int);
    nix::ioctl_read!(get_timeout, b'W', 7, libc::c_int);
}

/// After how many seconds without food a watchdog device resets the machine.
pub fn watchdog_timeout(device: BorrowedFd<'_>) -> nix::Result<u32> {
    let mut seconds = 0;
    // SAFETY: WDIOC_GETTIMEOUT writes one int, for which there is room.
    unsafe { watchdog_calls::get_timeout(device.as_raw_fd(), &mut seconds) }?;
    u32::try_from(seconds).map_err(|_| Errno::EINVAL)
}

/// Sets that; answers what the device made of it.
pub fn set_watchdog_timeout(device: BorrowedFd<'_>, seconds: u32) -> nix::Result<u32> {
    let mut seconds = i32::try_from(seconds).map_err(|_| Errno::EINVAL)?;
    // SAFETY: WDIOC_SETTIMEOUT reads and writes one int.
    unsafe { watchdog_calls::set_timeout(device.as_raw_fd(), &mut seconds) }?;
    u32::try_from(seconds).map_err(|_| Errno::EINVAL)
}

/// Stops the timer of a watchdog device. `EBUSY` means that it cannot be stopped (`nowayout`).
pub fn stop_watchdog(device: BorrowedFd<'_>) -> nix::Result<()> {
    /// `WDIOS_DISABLECARD`.
    const DISABLE: libc::c_int = 1;
    let mut options = DISABLE;
    // SAFETY: WDIOC_SETOPTIONS reads one int.
    unsafe { watchdog_calls::set_options(device.as_raw_fd(), &mut options) }.map(drop)
}

/// Ends this process at once: no destructor, no buffer.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: never returns and touches no memory of ours.
    unsafe { libc::_exit(code) }
}

/// What [`reap`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaped {
    /// This child has ended and is reaped; the status is `waitpid`'s.
    Child(i32, i32),
    /// There are children, none has ended.
    AllRun,
    /// There is no child.
    NoneLeft,
}

/// Reaps one ended child, without waiting.
pub fn reap() -> Reaped {
    let mut status = 0;
    // SAFETY: `status` is a valid place for an int for the length of the call.
    match unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG | libc::__WALL) } {
        0 => Reaped::AllRun,
        pid if pid > 0 => Reaped::Child(pid, status),
        _ => Reaped::NoneLeft,
    }
}

/// Gives every signal its default action and empties the mask, as a program expects to be started.
pub fn default_signals() {
    for signal in 1..=64 {
        // SAFETY: SIG_DFL installs no code of ours; numbers that may not be changed are refused.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    // SAFETY: an all-zero sigset_t is the empty set on Linux; sigprocmask only reads it.
    unsafe {
        let empty = MaybeUninit::<libc::sigset_t>::zeroed().assume_init();
        libc::sigprocmask(libc::SIG_SETMASK, &empty, std::ptr::null_mut());
    }
}

/// Closes every descriptor from `first` on; nothing may own them (for the first line of a program).
pub fn close_from(first: u32) {
    descriptors_from(first, 0);
}

/// Has every descriptor from `first` on closed by the next exec.
pub fn close_on_exec_from(first: u32) {
    descriptors_from(first, libc::CLOSE_RANGE_CLOEXEC);
}

fn descriptors_from(first: u32, flags: u32) {
    // SAFETY: takes numbers only. What happens to owned descriptors is the callers' documented contract.
    let done = unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, flags) };
    if done == 0 {
        return;
    }
    for fd in first.cast_signed()..1024 {
        // SAFETY: as above; a kernel without close_range gets the usual range.
        unsafe {
            if flags == 0 {
                libc::close(fd);
            } else {
                libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
        }
    }
}

/// Which file a path leads to, and whose it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// Device, as major and minor.
    pub device: (u32, u32),
    /// Inode.
    pub inode: u64,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

impl FileId {
    /// The same file, regardless of its owner.
    pub fn same(&self, other: &Self) -> bool {
        self.device == other.device && self.inode == other.inode
    }
}

/// Looks a file up from what the kernel has in memory: never waits for a file server.
pub fn file_id(dir: BorrowedFd<'_>, path: &CStr) -> io::Result<FileId> {
    let mut answer = MaybeUninit::<libc::statx>::zeroed();
    // SAFETY: `path` ends with a NUL and `answer` is a valid statx for the length of the call.
    let code = unsafe {
        libc::statx(
            dir.as_raw_fd(),
            path.as_ptr(),
            libc::AT_STATX_DONT_SYNC,
            libc::STATX_INO | libc::STATX_UID | libc::STATX_GID,
            answer.as_mut_ptr(),
        )
    };
    checked(code)?;
    // SAFETY: statx is plain numbers, zeroed before and filled in by the kernel.
    let found = unsafe { answer.assume_init() };
    Ok(FileId {
        device: (found.stx_dev_major, found.stx_dev_minor),
        inode: found.stx_ino,
        uid: found.stx_uid,
        gid: found.stx_gid,
    })
}

/// Reads raw directory entries into `buffer`; zero bytes is the end.
pub fn directory_entries(dir: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the kernel writes at most `buffer.len()` bytes into `buffer`.
    let read = unsafe {
        libc::syscall(
            libc::SYS_getdents64,
            dir.as_raw_fd(),
            buffer.as_mut_ptr(),
            buffer.len(),
        )
    };
    usize::try_from(read).map_err(|_| io::Error::last_os_error())
}

/// Signals the process whose `/proc/PID` directory is open: a reused pid can never be hit. A kernel that cannot
/// do that (before 5.1) gets the pid.
pub fn signal_process(process: BorrowedFd<'_>, pid: i32, signal: Signal) -> io::Result<()> {
    // SAFETY: takes numbers and a null siginfo only.
    let code = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            process.as_raw_fd(),
            signal as i32,
            std::ptr::null::<libc::siginfo_t>(),
            0,
        )
    };
    match io::Error::last_os_error() {
        _ if code == 0 => Ok(()),
        error if error.raw_os_error() == Some(libc::ENOSYS) => {
            Ok(nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal)?)
        }
        error => Err(error),
    }
}

/// Opens a process by its number: the descriptor stays with this very process, and turns readable when it ends.
pub fn open_process(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: takes numbers; a descriptor that is returned is new and has no other owner.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    let fd = i32::try_from(fd).ok().filter(|fd| *fd >= 0);
    let fd = fd.ok_or_else(io::Error::last_os_error)?;
    // SAFETY: see above.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Does `act` as another effective user, on this thread alone: a unix socket tells its server who connects. `None`: we have no
/// right to.
pub fn as_effective_user<T>(uid: u32, act: impl FnOnce() -> T) -> Option<T> {
    const SAME: libc::uid_t = libc::uid_t::MAX;
    // The library's function would change every thread; the system call changes this one.
    // SAFETY: takes numbers and changes only this thread's identity, whose real and saved user stay.
    let become_user = |uid: u32| unsafe { libc::syscall(libc::SYS_setresuid, SAME, uid, SAME) == 0 };
    let before = nix::unistd::geteuid().as_raw();
    if !become_user(uid) {
        return None;
    }
    let result = act();
    if !become_user(before) {
        // The saved user may always be returned to; a thread that remains another user must not continue.
        exit_now(1);
    }
    Some(result)
}

/// Looks at files and processes as this user for the time of `act`; root's way to see what only they may.
pub fn as_file_user<T>(uid: u32, gid: u32, act: impl FnOnce() -> T) -> T {
    // SAFETY: both calls take and return numbers; they change only this thread's file system identity.
    let old = unsafe { (libc::setfsgid(gid), libc::setfsuid(uid)) };
    let result = act();
    // SAFETY: as above, back to the former identity.
    unsafe {
        libc::setfsuid(old.1.cast_unsigned());
        libc::setfsgid(old.0.cast_unsigned());
    }
    result
}

/// Limits the freed memory that glibc keeps. Call it before threads are started.
///
/// By default there are up to eight arenas per core, and each keeps the gaps that its threads have left. Large blocks, such as sled's
/// buffers, get their own mappings only until the first is freed.
pub fn limit_fragmentation() {
    // SAFETY: takes numbers only. The threshold is glibc's initial one; setting it disables the adjustment.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
        libc::mallopt(libc::M_ARENA_MAX, 4);
    }
}

/// Keeps what is mapped now in memory from its first use on.
pub fn lock_memory() -> io::Result<()> {
    // SAFETY: takes flags only.
    let code = unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT) };
    checked(code)
}

/// Runs this thread before every ordinary process; what it starts is ordinary again. Of several such threads a higher
/// `priority` runs first, equal ones take turns. Needs CAP_SYS_NICE or a limit that permits it (RLIMIT_RTPRIO).
pub fn real_time(priority: i32) -> io::Result<()> {
    real_time_thread(0, priority)
}

/// What is lost where [`permits_real_time`] is false, and what to do.
pub const NO_REAL_TIME: &str = "real-time priority is not permitted, so leases are extended beyond ttl, up to maximum_ttl, to \
 avoid losing them under CPU load. Hint: for fast failover, grant the daemon CAP_SYS_NICE or set LimitRTPRIO=2 in its systemd unit";

/// Whether a thread of this process may run before ordinary processes.
pub fn permits_real_time() -> bool {
    let tried = std::thread::spawn(|| real_time(1).is_ok());
    tried.join().unwrap_or(false)
}

/// The same for the thread with this number, 0 for the calling one.
fn real_time_thread(thread: libc::pid_t, priority: i32) -> io::Result<()> {
    // SAFETY: a zeroed sched_param is valid, and the kernel only reads it.
    let code = unsafe {
        let mut param = MaybeUninit::<libc::sched_param>::zeroed().assume_init();
        param.sched_priority = priority;
        libc::sched_setscheduler(thread, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &param)
    };
    checked(code)
}

/// Runs every thread of this process whose name begins so before ordinary processes. For threads of libraries, which offer no
/// other way; names longer than the kernel keeps (15 bytes) are cut.
pub fn real_time_threads(names: &[&str], priority: i32) -> io::Result<()> {
    for thread in Process::own_threads()? {
        // It may have ended since it was listed.
        let name = thread.name().unwrap_or_default();
        if names.iter().any(|begin| name.starts_with(begin)) {
            real_time_thread(thread.id(), priority)?;
        }
    }
    Ok(())
}

/// Frees a System V shared memory segment that no process uses, if its number still is the one with this key. Returns how it began.
pub fn free_shared_memory<const HEAD: usize>(key: i32, id: i32) -> Option<[u8; HEAD]> {
    let mut head = [0_u8; HEAD];
    // SAFETY: a zeroed shmid_ds is valid, and the kernel fills it in. The segment is read where it is mapped, as far as it is
    // long; the other calls take numbers, and the address that was given.
    unsafe {
        let mut found = MaybeUninit::<libc::shmid_ds>::zeroed().assume_init();
        let known = libc::shmctl(id, libc::IPC_STAT, &mut found) == 0;
        if !known || found.shm_perm.__key != key || found.shm_nattch > 0 || found.shm_segsz < HEAD {
            return None;
        }
        let segment = libc::shmat(id, std::ptr::null(), libc::SHM_RDONLY);
        if segment.addr() != usize::MAX {
            segment
                .cast::<u8>()
                .copy_to_nonoverlapping(head.as_mut_ptr(), HEAD);
            libc::shmdt(segment);
        }
        libc::shmctl(id, libc::IPC_RMID, std::ptr::null_mut());
    }
    Some(head)
}

/// Lets others run first; how much is the kernel's scale from 0 to 19.
pub fn be_nice(by: i32) {
    // SAFETY: takes a number. Its result is not needed.
    unsafe { libc::nice(by) };
}

/// Lets this thread run before ordinary ones, as `nice -n -10` does; what it forks, threads too, begins as an ordinary one.
pub fn hurry() -> io::Result<()> {
    const NICE: libc::c_int = -10;
    // SAFETY: a zeroed sched_param is valid, and the kernel only reads it; the other calls take and give numbers.
    let code = unsafe {
        let param = MaybeUninit::<libc::sched_param>::zeroed().assume_init();
        if libc::getpriority(libc::PRIO_PROCESS, 0) <= NICE {
            return Ok(());
        }
        // First, so that nothing ordinary is ever started with it.
        match libc::sched_setscheduler(0, libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK, &param) {
            0 => libc::setpriority(libc::PRIO_PROCESS, 0, NICE),
            failed => failed,
        }
    };
    checked(code)
}

/// Gives this session as much of the processors as `nice -n -10` gives a process: where the kernel groups processes by
/// session (sched(7), autogroup), `nice` counts within one group only, and each of PostgreSQL's backends is a group of its
/// own. Only for the leader of a session: the priority of a calling shell must not be raised.
pub fn favour_session() -> io::Result<()> {
    if nix::unistd::getsid(None)? != nix::unistd::getpid() {
        return Ok(());
    }
    std::fs::write("/proc/self/autogroup", "-10")
}

/// Whatever this process executes from now on gets none of its capabilities (capabilities(7), ambient): PostgreSQL runs programs for
/// every superuser of the database, and callbacks are other people's scripts.
pub fn keep_capabilities() {
    // SAFETY: prctl with these arguments reads no memory. Without ambient capabilities there is nothing to clear.
    unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) };
}

/// Hands them down to a program of ours: the guard needs real-time priority, and a daemon that restarts itself needs all.
pub fn hand_down_capabilities(command: &mut std::process::Command) {
    use std::os::unix::process::CommandExt;
    let raise = || {
        raise_ambient_capabilities();
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes system calls only.
    unsafe { command.pre_exec(raise) };
}

/// Makes the kernel send `signal` to the child when the thread that spawned it ends.
///
/// Tokio's worker threads live as long as the runtime, so in effect the child dies with this process. Never spawn such a child
/// from `spawn_blocking`, whose threads end when idle.
pub fn die_with_parent(command: &mut std::process::Command, signal: Signal) {
    use std::os::unix::process::CommandExt;
    let die = move || nix::sys::prctl::set_pdeathsig(signal).map_err(io::Error::from);
    // SAFETY: between fork and exec the closure makes exactly one system call (prctl), which is async-signal-safe; it
    // allocates nothing, takes no lock and touches no memory of the parent. The conversion of its error wraps a number.
    unsafe { command.pre_exec(die) };
}

/// Makes this process keep its capabilities when it executes a program; for a child between fork and exec.
pub fn raise_ambient_capabilities() {
    /// More than there are; the kernel refuses what it does not know, and what this process has not got.
    const ALL: libc::c_ulong = 64;
    for capability in 0..ALL {
        // SAFETY: prctl with these arguments reads no memory; it is async-signal-safe, allocates nothing and takes no lock.
        unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE, capability, 0, 0) };
    }
}

/// Permanently removes the capabilities that only the daemon and the guard need from the calling thread, and from the threads that it
/// starts afterwards. `CAP_NET_BIND_SERVICE` stays, for ports below 1024.
pub fn drop_daemon_capabilities() -> io::Result<()> {
    /// `CAP_NET_ADMIN`, `CAP_NET_RAW`, `CAP_IPC_LOCK` and `CAP_SYS_NICE`; `CAP_CHECKPOINT_RESTORE`.
    const DROPPED: [u32; 2] = [1 << 12 | 1 << 13 | 1 << 14 | 1 << 23, 1 << (40 - 32)];
    let mut sets = capabilities()?;
    let mut header = CAPABILITY_HEADER;
    for (half, dropped) in sets.iter_mut().zip(DROPPED) {
        *half = half.map(|set| set & !dropped);
    }
    // SAFETY: both arrays have the layout that capset(2) specifies for this version, and outlive the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })?;
    Ok(())
}

/// `_LINUX_CAPABILITY_VERSION_3`, and 0 for the calling thread.
const CAPABILITY_HEADER: [u32; 2] = [0x2008_0522, 0];

/// The effective, permitted and inheritable sets of the calling thread, for capabilities 0 to 31 and 32 to 63.
fn capabilities() -> io::Result<[[u32; 3]; 2]> {
    let mut header = CAPABILITY_HEADER;
    let mut sets = [[0_u32; 3]; 2];
    // SAFETY: both arrays have the layout that capget(2) specifies for this version, and outlive the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    Ok(sets)
}

/// Whether the calling thread has `CAP_NET_ADMIN`.
pub fn may_configure_network() -> io::Result<bool> {
    let [[effective, ..], _] = capabilities()?;
    Ok(effective & 1 << 12 != 0)
}

/// The addresses of this host with their prefix lengths, each with the name of its interface.
pub fn local_networks() -> io::Result<Vec<(String, ipnet::IpNet)>> {
    let ip = |address: nix::sys::socket::SockaddrStorage| -> Option<std::net::IpAddr> {
        let v4 = address.as_sockaddr_in().map(|address| address.ip().into());
        v4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))
    };
    let networks = nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
        let network = ipnet::IpNet::with_netmask(ip(entry.address?)?, ip(entry.netmask?)?).ok()?;
        Some((entry.interface_name, network))
    });
    Ok(networks.collect())
}

/// The name that the reverse lookup of an address returns; `None` if it has none. Blocking.
///
/// # Errors
/// The resolver has failed, so the name is unknown.
pub fn host_name(address: std::net::IpAddr) -> io::Result<Option<String>> {
    use nix::sys::socket::{SockaddrLike, SockaddrStorage};
    let address = SockaddrStorage::from(std::net::SocketAddr::new(address, 0));
    let mut name = [0_u8; libc::NI_MAXHOST as usize];
    // SAFETY: both buffers have the lengths that are passed with them, and no service name is requested.
    let code = unsafe {
        libc::getnameinfo(
            address.as_ptr(),
            address.len(),
            name.as_mut_ptr().cast(),
            libc::NI_MAXHOST,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    match (code, std::ffi::CStr::from_bytes_until_nul(&name)) {
        (0, Ok(name)) => Ok(Some(name.to_string_lossy().into_owned())),
        (libc::EAI_NONAME, _) => Ok(None),
        _ => Err(io::Error::other(format!("getnameinfo returned {code}"))),
    }
}

/// A user's identity for file access.
#[derive(Debug)]
pub struct FileUser {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// All groups.
    pub groups: Vec<u32>,
}

/// While this exists, the thread accesses files as another user.
#[derive(Debug)]
pub struct FileUserHeld {
    before: FileUser,
    /// It is about this thread.
    _here: std::marker::PhantomData<*const ()>,
}

impl FileUser {
    /// A user with all its groups. Without `gid`, the primary group is that of its account, or `nogroup` if it has none.
    pub fn new(uid: u32, gid: Option<u32>) -> Self {
        use nix::unistd::{Gid, User, getgrouplist};
        const NOGROUP: u32 = 65_534;
        let user = User::from_uid(uid.into()).ok().flatten();
        let gid = gid
            .or(user.as_ref().map(|user| user.gid.as_raw()))
            .unwrap_or(NOGROUP);
        let groups =
            user.and_then(|user| getgrouplist(&std::ffi::CString::new(user.name).ok()?, gid.into()).ok());
        let groups = groups.map_or(vec![gid], |groups| groups.into_iter().map(Gid::as_raw).collect());
        Self { uid, gid, groups }
    }

    /// This thread touches files as this user until the answer is dropped (credentials(7), filesystem user ID).
    pub fn hold(&self) -> FileUserHeld {
        let groups = nix::unistd::getgroups().unwrap_or_default();
        let groups = groups.into_iter().map(nix::unistd::Gid::as_raw).collect();
        // The user last on the way there, and first on the way back.
        set_groups(&self.groups);
        let gid = nix::unistd::setfsgid(self.gid.into()).as_raw();
        let uid = nix::unistd::setfsuid(self.uid.into()).as_raw();
        FileUserHeld {
            before: Self { uid, gid, groups },
            _here: std::marker::PhantomData,
        }
    }
}

impl Drop for FileUserHeld {
    fn drop(&mut self) {
        nix::unistd::setfsuid(self.before.uid.into());
        nix::unistd::setfsgid(self.before.gid.into());
        set_groups(&self.before.groups);
    }
}

/// For this thread alone: the C library's function would change all of them.
fn set_groups(groups: &[u32]) {
    // SAFETY: the kernel reads so many numbers of four bytes from the pointer, and writes nothing.
    unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) };
}

/// Sends one whole Ethernet frame through the interface with this number. Needs CAP_NET_RAW.
pub fn send_frame(interface: u32, frame: &[u8]) -> io::Result<()> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
    let index = i32::try_from(interface).map_err(|_| io::ErrorKind::InvalidInput)?;
    // SAFETY: a zeroed sockaddr_ll is valid; the kernel reads it and the frame for the lengths given, and writes neither.
    let sent = unsafe {
        let mut to = MaybeUninit::<libc::sockaddr_ll>::zeroed().assume_init();
        to.sll_family = libc::AF_PACKET as libc::sa_family_t;
        to.sll_ifindex = index;
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const to).cast(),
            size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    checked(sent)
}

/// How many retransmissions or probes in a row the peer of a TCP socket has not acknowledged; zero if that cannot be read.
pub fn unanswered_packets(socket: BorrowedFd<'_>) -> u8 {
    // The first four fields of `struct tcp_info`.
    let mut info = [0_u8; 4];
    let mut length = 4;
    // SAFETY: the kernel writes at most `length` bytes to `info`.
    unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        );
    }
    let [_state, _congestion, retransmissions, probes] = info;
    retransmissions.max(probes)
}
