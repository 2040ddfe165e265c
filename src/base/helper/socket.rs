//! A unix socket in a Raft data directory, through which a daemon finds its helper processes and a command finds its daemon, and
//! a lock that allows one process to listen there.

use crate::sys::{self, FileId};
use nix::fcntl::{Flock, FlockArg, OFlag};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::sys::stat::Mode;
use std::borrow::Cow;
use std::ffi::{CStr, OsStr};
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// The names of a socket and its lock file in the Raft data directory.
#[derive(Clone, Debug)]
pub struct Names {
    /// The name of the socket.
    pub socket: Cow<'static, CStr>,
    /// The name of the lock file, which only one process can lock.
    pub lock: &'static str,
}

impl Names {
    /// The socket's name as a path.
    pub fn socket(&self) -> &Path {
        Path::new(OsStr::from_bytes(self.socket.to_bytes()))
    }
}

/// A listening socket with its lock.
#[derive(Debug)]
pub struct ControlSocket {
    dir: OwnedFd,
    listener: UnixListener,
    id: FileId,
    names: Names,
    _lock: Flock<File>,
}

impl ControlSocket {
    /// Takes the lock and listens. Fails with `WouldBlock` if another process holds the lock.
    pub fn open(dir: &Path, names: Names) -> io::Result<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let dir = nix::fcntl::open(dir, flags, Mode::empty())?;
        let here = proc_path(dir.as_fd());
        let lock = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(here.join(names.lock))?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock)
            .map_err(|(_, errno)| io::Error::from(errno))?;
        let path = here.join(names.socket());
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // The umask would be that of all threads. No other user can enter the directory meanwhile.
        let listener = UnixListener::bind(&path)?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        let id = sys::file_id(dir.as_fd(), &names.socket)?;
        Ok(Self {
            dir,
            listener,
            id,
            names,
            _lock: lock,
        })
    }

    /// Accepts the next waiting connection, if any. Only root and this process's own user may connect.
    pub fn accept(&self) -> Option<UnixStream> {
        let (stream, _) = self.listener.accept().ok()?;
        stream.set_nonblocking(true).ok()?;
        is_ours(getsockopt(&stream, PeerCredentials).ok()?.uid()).then_some(stream)
    }

    /// A second handle to the listening socket, for asynchronous use.
    pub fn listener(&self) -> io::Result<UnixListener> {
        self.listener.try_clone()
    }

    /// Whether the socket's path still leads to this socket.
    pub fn is_linked(&self) -> bool {
        sys::file_id(self.dir.as_fd(), &self.names.socket).is_ok_and(|found| found.same(&self.id))
    }

    /// Removes the socket's file if it is still this socket's.
    pub fn close(&self) {
        if self.is_linked() {
            let _ = std::fs::remove_file(proc_path(self.dir.as_fd()).join(self.names.socket()));
        }
    }
}

impl AsFd for ControlSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

/// Whether a peer's user id is root's or this process's own.
pub fn is_ours(uid: u32) -> bool {
    uid == 0 || uid == nix::unistd::geteuid().as_raw()
}

/// A short path to an open directory: the path of a socket is limited to 107 bytes, and that of a data directory may be
/// longer.
pub fn proc_path(dir: BorrowedFd<'_>) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}
