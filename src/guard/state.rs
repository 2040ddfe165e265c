//! Types of the guard's interface: what the daemon can request, the guard's state and the errors.

use matriarch_core::cluster::{Epoch, Failure};
pub use matriarch_core::guard::{Exit, GuardState, WatchdogFault, WatchdogState};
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
        "the guard did not respond to `{what}` within {ms} ms. \
         Hint: if it stays unresponsive, kill it with SIGKILL; this also stops PostgreSQL on this node"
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

impl From<GuardError> for Failure {
    fn from(error: GuardError) -> Self {
        match error {
            GuardError::Unusable(_) => Self::permanent(error),
            _ => Self::transient(error),
        }
    }
}

/// Interprets a status of `waitpid`.
pub(super) fn exit_of(status: i32) -> Exit {
    if libc::WIFSIGNALED(status) {
        Exit::Signal(libc::WTERMSIG(status))
    } else {
        Exit::Code(libc::WEXITSTATUS(status))
    }
}
