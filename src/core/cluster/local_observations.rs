//! Local observations of a node (guard, proxy, certificates, last interruption), for its own API and metrics only.

use super::ids::Epoch;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// A certificate file that this node uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateStatus {
    /// The configuration key that names it, such as `raft.certfile`.
    pub key: String,
    /// The file.
    pub file: PathBuf,
    /// When the certificate expires, seconds since 1970.
    pub ends_s: i64,
}

/// State of the watchdog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchdogStatus {
    /// Not in use.
    #[default]
    Off,
    /// Resets the machine unless the guard keeps feeding it.
    Armed,
    /// Cannot be used.
    Failed,
}

/// The guard: the small process between the daemon and PostgreSQL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GuardStatus {
    /// The daemon is connected to it; otherwise the other fields are the last known values.
    pub connected: bool,
    /// Number of postmasters that have exited under it.
    pub exits: u64,
    /// How many of those were not asked to shut down.
    pub failures: u64,
    /// The newest epoch that it fenced because the lease was not renewed.
    pub fenced: Option<Epoch>,
    /// The watchdog that it feeds.
    pub watchdog: WatchdogStatus,
    /// A watchdog is required but not available, so this node may not be primary.
    pub barred: bool,
}

/// Why a session could not be moved to the next primary, as the metrics name the reasons.
pub const UNMOVED: [&str; 14] = [
    "not_followed",
    "busy",
    "unreadable",
    "functions",
    "listens",
    "temporary",
    "locks",
    "cursor",
    "settings",
    "statements",
    "too_much",
    "no_server",
    "refused",
    "disabled",
];

/// Counters of the built-in proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyStatus {
    /// Current read-write sessions.
    pub rw: u64,
    /// Current read-only sessions.
    pub ro: u64,
    /// New connections that currently wait for a server.
    pub waiting: u64,
    /// Connections that have not sent a startup packet yet.
    pub handshakes: u64,
    /// Accepted connections.
    pub accepted: u64,
    /// Sessions that were connected to a server.
    pub led: u64,
    /// Malformed or incomplete startup packets.
    pub garbage: u64,
    /// Clients rejected because of a limit.
    pub crowded: u64,
    /// Clients rejected because no server was available in time.
    pub unserved: u64,
    /// Sessions ended because their primary was replaced.
    pub cut: u64,
    /// Cancel requests.
    pub cancels: u64,
    /// Sessions moved to the next primary.
    pub moved: u64,
    /// Sessions that could not be moved and ended, by reason in the order of [`UNMOVED`].
    pub unmoved: [u64; UNMOVED.len()],
    /// Bytes received from clients.
    pub bytes_in: u64,
    /// Bytes sent to clients.
    pub bytes_out: u64,
    /// Clients rejected by pg_hba.conf or `proxy.access`.
    pub rejected: u64,
    /// Whether it can admit clients to the primary; `None` without a primary, and during the first seconds of a failure.
    pub reaches_primary: Option<bool>,
    /// Its problems.
    pub conditions: Vec<super::Condition>,
}

/// Observations of this node that are not sent to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalObservations {
    /// Its guard; `None` for a witness.
    pub guard: Option<GuardStatus>,
    /// Milliseconds from when the former primary was last seen serving until this node accepted clients. Only while this
    /// node is the primary, and only if it observed both.
    pub gap_ms: Option<u64>,
    /// Its proxy; `None` if there is none or it does not run.
    pub proxy: Option<ProxyStatus>,
}
