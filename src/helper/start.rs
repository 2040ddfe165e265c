//! Starts a helper process, and connects to a running one.

use super::may_inherit;
use super::socket::{Names, is_ours, proc_path};
use crate::sys::{self, Fork};
use nix::fcntl::OFlag;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// The exit code of a helper process if another one of its kind already runs for that directory.
pub(crate) const ANOTHER_LIVES: u8 = 3;

/// How long a helper process may take to say that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Which of the two processes continues after [`detach`].
pub(crate) enum Side {
    /// The process that was started; it exits with this code.
    Starter(u8),
    /// The process that stays; it writes its exit code once to this pipe, or zero when it is ready.
    Stayer(OwnedFd),
}

/// Forks a process that is detached from its parent and terminal, in a session of its own.
pub(crate) fn detach() -> io::Result<Side> {
    let (answer, ready) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    match sys::fork_single_threaded()? {
        Fork::Child => {
            nix::unistd::setsid()?;
            Ok(Side::Stayer(ready))
        }
        Fork::Parent(_) => {
            drop(ready);
            let mut code = [1];
            nix::unistd::read(&answer, &mut code)?;
            let [code] = code;
            Ok(Side::Starter(code))
        }
    }
}

/// Connects to a running helper process; fails if it belongs to another user.
pub(crate) async fn connect(dir: &Path, names: Names) -> io::Result<UnixStream> {
    let stream = connect_unchecked(dir, &names).await?;
    if !is_ours(stream.peer_cred()?.uid()) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "it is another user's process",
        ));
    }
    Ok(stream)
}

/// Connects to a socket in a Raft data directory, whoever listens on it.
pub(crate) async fn connect_unchecked(dir: &Path, names: &Names) -> io::Result<UnixStream> {
    // The path goes through an open directory, because that of a socket is limited to 107 bytes.
    let dir = std::fs::File::open(dir)?;
    UnixStream::connect(proc_path(dir.as_fd()).join(names.socket())).await
}

/// Starts a helper process, which detaches itself. Returns false if another one already runs.
pub(crate) async fn spawn(exe: &Path, arguments: &[&OsStr]) -> Result<bool, String> {
    let what = arguments.first().unwrap_or(&OsStr::new("")).display();
    let mut command = tokio::process::Command::new(exe);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    for (name, _) in std::env::vars_os().filter(|(name, _)| !may_inherit(name.as_bytes())) {
        command.env_remove(name);
    }
    crate::sys::hand_down_capabilities(command.as_std_mut());
    let status = timeout(READY_TIMEOUT, command.status())
        .await
        .map_err(|_| {
            let limit_s = READY_TIMEOUT.as_secs();
            format!("the {what} was started, but did not say within {limit_s} s that it is ready")
        })?
        .map_err(|error| format!("{} could not be executed as {what}: {error}", exe.display()))?;
    match status.code() {
        Some(0) => Ok(true),
        Some(code) if code == i32::from(ANOTHER_LIVES) => Ok(false),
        _ => Err(format!(
            "the {what} did not start ({status}); its reason stands on standard error"
        )),
    }
}
