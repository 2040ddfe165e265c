//! What the node core observes of the guard.

use crate::cluster::{Epoch, Moment};
use serde::{Deserialize, Serialize};

/// The last known state of the guard, and whether it is connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuardState {
    /// Whether a guard is connected. If not, the other fields show the last known state.
    pub connected: bool,
    /// The process id of the postmaster that runs under the guard.
    pub postmaster: Option<i32>,
    /// The number of postmasters that have exited; it never decreases, even when the guard is replaced.
    pub exits: u64,
    /// How many of those this daemon has seen exit without having asked for a shutdown.
    pub failures: u64,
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

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => match SIGNALS.iter().zip(1..).find(|(_, number)| *number == signal) {
                Some((name, _)) => write!(f, "was killed by signal {signal} (SIG{name})"),
                None => write!(f, "was killed by signal {signal}"),
            },
            Self::GuardDied => f.write_str("ended because its guard process died"),
        }
    }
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

/// The signals from 1 on, as Linux numbers them on x86, ARM, POWER, RISC-V and s390 (signal(7)).
const SIGNALS: [&str; 15] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE",
    "ALRM", "TERM",
];

fn describe(errno: i32) -> String {
    let text = std::io::Error::from_raw_os_error(errno).to_string();
    text.replace(&format!(" (os error {errno})"), "")
}
