//! Starts a helper process, and connects to a running one.

use super::may_inherit;
use super::socket::{Names, is_ours, proc_path};
use crate::sys::{self, Fork};
use nix::fcntl::OFlag;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// The exit code of a helper process if another one of its kind already runs for that directory.
const ANOTHER_LIVES: u8 = 3;

/// How long a helper process may take to say that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Forks a process that is detached from its parent and terminal, in a session of its own, and runs `prepare` and then `serve` there.
///
/// The calling process returns as soon as `prepare` has ended, with an exit code for [`spawn`]. `WouldBlock` from `prepare` means
/// that another helper process holds the lock; any other error is passed to `report`.
pub fn run_detached<T>(
    prepare: impl FnOnce() -> io::Result<T>,
    serve: impl FnOnce(T) -> ExitCode,
    report: impl Fn(io::Error),
) -> ExitCode {
    let detach = || -> io::Result<ExitCode> {
        let (answer, ready) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        if let Fork::Parent(_) = sys::fork_single_threaded()? {
            drop(ready);
            let mut code = [1];
            nix::unistd::read(&answer, &mut code)?;
            return Ok(u8::from_ne_bytes(code).into());
        }
        drop(answer);
        nix::unistd::setsid()?;
        let prepared = prepare().map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => ANOTHER_LIVES,
            _ => {
                report(error);
                1
            }
        });
        let _ = nix::unistd::write(&ready, &[*prepared.as_ref().err().unwrap_or(&0)]);
        drop(ready);
        Ok(prepared.map_or_else(ExitCode::from, serve))
    };
    detach().map_err(&report).unwrap_or(ExitCode::FAILURE)
}

/// Connects to a running helper process; fails if it belongs to another user.
pub async fn connect(dir: &Path, names: Names) -> io::Result<UnixStream> {
    let stream = connect_unchecked(dir, &names).await?;
    if !is_ours(stream.peer_cred()?.uid()) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the process belongs to another user",
        ));
    }
    Ok(stream)
}

/// Connects to a socket in a Raft data directory, whichever process listens on it.
pub async fn connect_unchecked(dir: &Path, names: &Names) -> io::Result<UnixStream> {
    // The path goes through an open directory, because that of a socket is limited to 107 bytes.
    let dir = std::fs::File::open(dir)?;
    UnixStream::connect(proc_path(dir.as_fd()).join(names.socket())).await
}

/// Why a helper process did not start.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    /// The machine may be overloaded; a retry may succeed.
    #[error("the {0} was started, but was not ready within {limit} s", limit = READY_TIMEOUT.as_secs())]
    Timeout(String),
    /// The binary is not executable.
    #[error("could not execute {} as {what}: {source}", exe.display())]
    Exec {
        /// The binary.
        exe: PathBuf,
        /// Its subcommand.
        what: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// It has reported an error.
    #[error("the {0} did not start ({1}). Hint: see its standard error for the reason")]
    Failed(String, ExitStatus),
}

/// Starts a helper process, which detaches itself. Returns false if another one already runs.
pub async fn spawn(exe: &Path, arguments: &[&OsStr]) -> Result<bool, SpawnError> {
    let what = arguments.first().unwrap_or(&OsStr::new("")).display().to_string();
    // A daemon without a guard can neither start nor stop PostgreSQL, so a missing binary must not keep it from getting one.
    let program = if exe.exists() {
        exe
    } else {
        Path::new("/proc/self/exe")
    };
    let mut command = tokio::process::Command::new(program);
    command
        .arg0(exe)
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    for (name, _) in std::env::vars_os().filter(|(name, _)| !may_inherit(name.as_bytes())) {
        command.env_remove(name);
    }
    crate::sys::hand_down_capabilities(command.as_std_mut());
    let Ok(status) = timeout(READY_TIMEOUT, command.status()).await else {
        return Err(SpawnError::Timeout(what));
    };
    match status.map(|status| (status.code(), status)) {
        Ok((Some(0), _)) => Ok(true),
        Ok((Some(code), _)) if code == i32::from(ANOTHER_LIVES) => Ok(false),
        Ok((_, status)) => Err(SpawnError::Failed(what, status)),
        Err(source) => Err(SpawnError::Exec {
            exe: exe.to_owned(),
            what,
            source,
        }),
    }
}
