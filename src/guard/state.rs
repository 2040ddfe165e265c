//! Types of the guard's interface: what the daemon can request, the guard's state and the errors.

use crate::cluster::{Epoch, Moment};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The command that starts a postmaster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartSpec {
    /// The `postgres` program.
    pub program: PathBuf,
    /// Its arguments, without the program's name.
    pub args: Vec<String>,
    /// Variables that are added to the daemon's environment.
    pub env: Vec<(String, String)>,
    /// The data directory, which is also its working directory.
    pub data_dir: PathBuf,
    /// The user and group ids it runs as; `None` keeps the daemon's.
    pub user: Option<(u32, u32)>,
    /// The epoch in which it starts as primary; refused unless the deadline of that epoch is armed. `None` for a standby.
    pub epoch: Option<Epoch>,
}

/// The program that notifies the peers of a fence when the daemon does not. Its arguments are `command`, the epoch, a
/// position near the end of the WAL, and `args`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Messenger {
    /// The program.
    pub program: PathBuf,
    /// Its first argument.
    pub command: String,
    /// Its last arguments.
    pub args: Vec<String>,
    /// Variables that are added to the guard's environment.
    pub env: Vec<(String, String)>,
    /// Its working directory.
    pub dir: PathBuf,
}

/// The watchdog device, which resets the machine unless it is fed, and its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogOrder {
    /// The path of the device.
    pub device: PathBuf,
    /// The interface of the device.
    pub driver: WatchdogDriver,
    /// If true, no primary starts without an armed watchdog.
    pub required: bool,
    /// The duration of a lease in milliseconds.
    pub ttl_ms: u64,
    /// The seconds by which the device's timeout is shorter than `ttl`; -1 makes it half of `ttl`.
    pub safety_margin_s: i64,
}

/// The interface of a watchdog device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchdogDriver {
    /// The kernel's interface, `linux/watchdog.h`.
    #[default]
    Kernel,
    /// The text protocol that Patroni's tests read from a pipe: `Ctimeout=N`, `1`, `V`.
    Testing,
}

/// The state of the watchdog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchdogState {
    /// It is not in use.
    #[default]
    Off,
    /// It resets the machine when it is not fed within its timeout.
    Armed {
        /// Its timeout in seconds.
        timeout_s: u32,
    },
    /// It cannot be used.
    Unusable(WatchdogFault),
}

/// Why a watchdog cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum WatchdogFault {
    /// The device cannot be opened; the errno.
    #[error("the device could not be opened: {}", describe(*.0))]
    Open(i32),
    /// The device is no watchdog; the errno.
    #[error("the device is not a watchdog: {}", describe(*.0))]
    NoWatchdog(i32),
    /// The device has a fixed timeout that does not fit the lease.
    #[error(
        "the device has a fixed timeout of {timeout_s} s, which is incompatible with a ttl of {ttl_ms} ms"
    )]
    Timeout {
        /// The device's timeout in seconds.
        timeout_s: u32,
        /// The duration of the lease in milliseconds.
        ttl_ms: u64,
    },
    /// The lease, of this many milliseconds, is too short for a timeout in whole seconds.
    #[error("a ttl of {0} ms is too short for the minimum watchdog timeout of 1 s")]
    TtlTooShort(u64),
    /// Writing to the device failed; the errno.
    #[error("a keepalive could not be sent: {}", describe(*.0))]
    Feed(i32),
}

fn describe(errno: i32) -> &'static str {
    nix::errno::Errno::from_raw(errno).desc()
}

/// The last known state of the guard, and whether it is connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuardState {
    /// Whether a guard is connected. If not, the other fields show the last known state.
    pub connected: bool,
    /// The process id of the postmaster that runs under the guard.
    pub postmaster: Option<i32>,
    /// The number of postmasters that have exited; it never decreases, even when the guard is replaced.
    pub exits: u64,
    /// How the last postmaster ended.
    pub last_exit: Option<Exit>,
    /// No process of the data directory is left. Without a postmaster this is checked every second, and when a daemon connects.
    pub clean: bool,
    /// The postmaster has left so many processes that their exit takes longer than fencing its epoch.
    pub has_many_orphans: bool,
    /// A fence is in progress.
    pub fencing: bool,
    /// The last epoch whose fence is complete, with every process reaped.
    pub fenced: Option<Epoch>,
    /// The epoch and deadline that the guard has accepted. Extensions send no event, so the deadline may be outdated.
    pub armed: Option<(Epoch, Moment)>,
    /// The state of the watchdog.
    pub watchdog: WatchdogState,
}

/// Why a request to the guard failed, grouped by what the caller can do about it.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// Nothing was done. The background task is reconnecting: retry after the next change of state.
    #[error("not connected to the guard")]
    Absent,
    /// The request may or may not have been carried out: check the state after the reconnection.
    #[error("lost the connection to the guard before it responded")]
    Lost,
    /// The request may or may not have been carried out, and the guard does not answer.
    #[error(
        "the guard did not respond to `{what}` within {ms} ms. Hint: if it stays unresponsive, kill it with SIGKILL; this also stops PostgreSQL on this node"
    )]
    TimedOut {
        /// The request.
        what: &'static str,
        /// Its timeout in milliseconds.
        ms: u64,
    },
    /// The guard refused the request; nothing was done.
    #[error("the guard rejected the request: {0}")]
    Refused(String),
    /// The epoch is over on this node: its fence has begun.
    #[error("cannot renew the primary lease (epoch {0}): fencing has already begun")]
    Fenced(Epoch),
    /// The deadline does not fit into the lease page, which is a bug of the caller.
    #[error("lease expiry time {0} ms is out of range for the boot-time clock")]
    Deadline(u64),
    /// No guard can be started or used: an operator must intervene.
    #[error("{0}")]
    Unusable(String),
}

/// How a postmaster has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It exited with this code.
    Code(i32),
    /// It was killed by this signal.
    Signal(i32),
    /// It ended with its guard.
    GuardDied,
}

impl Exit {
    /// Interprets a status of `waitpid`.
    pub(super) fn from_wait_status(status: i32) -> Self {
        match libc::WIFSIGNALED(status) {
            true => Self::Signal(libc::WTERMSIG(status)),
            false => Self::Code(libc::WEXITSTATUS(status)),
        }
    }
}

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => match nix::sys::signal::Signal::try_from(signal) {
                Ok(name) => write!(f, "killed by signal {signal} ({name})"),
                Err(_) => write!(f, "killed by signal {signal}"),
            },
            Self::GuardDied => f.write_str("its guard died"),
        }
    }
}
