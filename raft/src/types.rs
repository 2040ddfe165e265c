//! The types with which openraft is instantiated, and the computation of a node's id.

// The macro uses openraft's re-export of its tokio runtime, which is deprecated.
#![allow(deprecated)]

use std::fmt;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftMetrics;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::store::machine::StateMachine;
use crate::wire::message::Numbers;

#[cfg(not(test))]
type Runtime = openraft::TokioRuntime;
#[cfg(test)]
pub(crate) use crate::model::runtime::Runtime;

openraft::declare_raft_types!(
    /// openraft's type parameters.
    pub(crate) TypeConfig: D = Command, R = Answer, Node = Member, AsyncRuntime = Runtime
);

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
pub(crate) type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Entry = <TypeConfig as openraft::RaftTypeConfig>::Entry;
pub(crate) type Membership = openraft::Membership<u64, Member>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, Vec<u8>>;

/// An opaque command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Command(pub(crate) Vec<u8>);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The state machine's answer to a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answer(pub(crate) Vec<u8>);

/// A node's data in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// `host:port` of its peer port.
    pub(crate) addr: String,
    /// 0 for a founder, random for a node that joined. The node's id is computed from it.
    pub(crate) incarnation: u64,
    /// Log index at which the node was admitted. Of two ids with the same address the one with the greater generation
    /// is valid.
    pub(crate) generation: u64,
}

/// A node's identity in its group. The id is 0 until it is known; a restarted node reads its foundation from the store
/// before that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) generation: u64,
    pub(crate) foundation: GroupIdentity,
    /// The sequence numbers for one handshake; set by the dialer.
    pub(crate) numbers: Numbers,
}

/// The identity of a group. The default value stands for no group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct GroupIdentity {
    /// Random, generated when the group is formed; never 0.
    pub(crate) origin: u64,
    /// Number of recoveries since then (`recover`).
    pub(crate) recoveries: u32,
    /// Random; distinguishes two recoveries of the same group.
    pub(crate) salt: u32,
}

impl GroupIdentity {
    /// Returns the foundation of a new group.
    pub(crate) fn new(origin: u64) -> GroupIdentity {
        GroupIdentity {
            origin,
            ..GroupIdentity::default()
        }
    }

    /// Returns whether it identifies a group.
    pub(crate) fn is_known(self) -> bool {
        self.origin != 0
    }

    /// Returns whether an operator gave up `other` in favor of this group.
    pub(crate) fn supersedes(self, other: GroupIdentity) -> bool {
        self.origin == other.origin && self.recoveries > other.recoveries
    }
}

impl fmt::Display for GroupIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}.{:x}", self.origin, self.recoveries, self.salt)
    }
}

/// Computes the id of the node at `addr` with the given incarnation. Never 0, which means "unknown".
pub(crate) fn node_id(cluster: &str, addr: &str, incarnation: u64) -> u64 {
    let mut hash = Sha256::new();
    for part in [cluster.as_bytes(), addr.as_bytes(), &incarnation.to_le_bytes()] {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    let digest = hash.finalize();
    let mut first = [0u8; 8];
    first
        .iter_mut()
        .zip(digest.iter())
        .for_each(|(to, from)| *to = *from);
    u64::from_le_bytes(first).max(1)
}

/// Returns a copy of openraft's metrics. A longer borrow would block openraft's core.
pub(crate) fn metrics(raft: &Raft) -> RaftMetrics<TypeConfig> {
    raft.metrics().borrow_watched().clone()
}

/// Returns random bytes from the operating system.
pub(crate) fn random<const N: usize>() -> std::io::Result<[u8; N]> {
    let mut bytes = [0u8; N];
    getrandom::fill(&mut bytes)
        .map_err(|e| std::io::Error::other(format!("could not generate random bytes: {e}")))?;
    Ok(bytes)
}
