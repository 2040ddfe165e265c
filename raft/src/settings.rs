//! The settings of a Raft member.

use std::path::PathBuf;

/// The settings for `Group::start`, which validates them.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Name of the cluster. Peers of other clusters are refused.
    pub cluster: String,
    /// This member's name, sent in the handshake. It must be a name in the member's certificate.
    pub name: String,
    /// `host:port` at which the partners reach this node. Empty: this node has no peer port.
    pub self_addr: String,
    /// `host:port` to listen on, if it differs from `self_addr`.
    pub bind_addr: Option<String>,
    /// `host:port` of every other founder. A node that joins a group later needs only one of its members.
    pub partners: Vec<String>,
    /// Directory of the Raft store.
    pub data_dir: PathBuf,
    /// The shared password; the old and the new one while it is being changed.
    pub passwords: Vec<String>,
    /// Certificate files for mutual TLS.
    pub tls: Option<TlsFiles>,
    /// Interval between a leader's heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// Minimum of the random election timeout, in milliseconds.
    pub election_min_ms: u64,
    /// Maximum of the random election timeout, in milliseconds. A follower starts that timeout when its leader has been
    /// unreachable for this long.
    pub election_max_ms: u64,
    /// Whether a node with an empty store may form a new group. If false, it only joins an existing one.
    pub may_form: bool,
}

impl Settings {
    /// How long a heartbeat counts, in milliseconds: its receiver votes for no other node, and its sender believes that it leads.
    /// That ends one heartbeat before the earliest election.
    pub(crate) fn leader_lease_ms(&self) -> u64 {
        self.election_max_ms + self.election_min_ms - self.heartbeat_ms
    }

    /// The longest round trip at which a voter sustains a leader, in milliseconds. Two consecutive heartbeats must be answered within
    /// the leader's lease; the first is up to one interval old, and each may be lost once.
    pub(crate) fn round_trip_limit_ms(&self) -> u64 {
        (self.leader_lease_ms() - 3 * self.heartbeat_ms) / 2
    }
}

/// PEM files of mutual TLS.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// This node's certificate chain.
    pub certfile: PathBuf,
    /// Its private key.
    pub keyfile: PathBuf,
    /// Certificates of the CA that signs all peer certificates.
    pub cafile: PathBuf,
    /// List of revoked certificates.
    pub crlfile: Option<PathBuf>,
}
