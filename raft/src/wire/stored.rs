//! The stored forms of Raft's values, and their conversion from and to openraft's types.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::types::{
    Command, Entry, GroupIdentity, LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote,
};
use crate::wire::envelope::Sealed;

/// A log id: leader and index of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdBytes {
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) index: u64,
}

impl From<&LogId> for LogIdBytes {
    fn from(id: &LogId) -> Self {
        LogIdBytes {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogIdBytes> for LogId {
    fn from(id: LogIdBytes) -> Self {
        LogId {
            leader_id: LeaderId {
                term: id.term,
                node_id: id.node,
            },
            index: id.index,
        }
    }
}

/// A vote for a candidate, and whether a quorum granted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteBytes {
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) committed: bool,
}

impl From<&Vote> for VoteBytes {
    fn from(vote: &Vote) -> Self {
        VoteBytes {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<VoteBytes> for Vote {
    fn from(vote: VoteBytes) -> Self {
        let leader_id = LeaderId {
            term: vote.term,
            node_id: vote.node,
        };
        Vote {
            leader_id,
            committed: vote.committed,
        }
    }
}

/// A member in a membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberBytes {
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) incarnation: u64,
    pub(crate) generation: u64,
}

/// Voters (two sets during a change) and all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipBytes {
    pub(crate) voters: Vec<Vec<u64>>,
    pub(crate) members: Vec<MemberBytes>,
}

impl From<&Membership> for MembershipBytes {
    fn from(membership: &Membership) -> Self {
        let member = |(id, m): (&u64, &Member)| MemberBytes {
            id: *id,
            addr: m.addr.clone(),
            incarnation: m.incarnation,
            generation: m.generation,
        };
        MembershipBytes {
            voters: membership
                .get_joint_config()
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect(),
            members: membership.nodes().map(member).collect(),
        }
    }
}

impl TryFrom<MembershipBytes> for Membership {
    type Error = std::io::Error;

    fn try_from(bytes: MembershipBytes) -> Result<Self, Self::Error> {
        let voters: Vec<BTreeSet<u64>> = bytes
            .voters
            .into_iter()
            .map(|set| set.into_iter().collect())
            .collect();
        let member = |m: MemberBytes| {
            (
                m.id,
                Member {
                    addr: m.addr,
                    incarnation: m.incarnation,
                    generation: m.generation,
                },
            )
        };
        let members: BTreeMap<u64, Member> = bytes.members.into_iter().map(member).collect();
        let invalid = |why: String| {
            std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                format!("invalid Raft membership: {why}"),
            )
        };
        if voters.iter().any(BTreeSet::is_empty) {
            return Err(invalid("a set of voters is empty".to_owned()));
        }
        Membership::new(voters, members).map_err(|e| invalid(e.to_string()))
    }
}

/// The content of an entry. Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PayloadBytes {
    Blank,
    Command(Vec<u8>),
    Membership(MembershipBytes),
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryBytes {
    pub(crate) id: LogIdBytes,
    pub(crate) payload: PayloadBytes,
}

impl From<&Entry> for EntryBytes {
    fn from(entry: &Entry) -> Self {
        let payload = match &entry.payload {
            EntryPayload::Blank => PayloadBytes::Blank,
            EntryPayload::Normal(command) => PayloadBytes::Command(command.0.clone()),
            EntryPayload::Membership(membership) => PayloadBytes::Membership(membership.into()),
        };
        EntryBytes {
            id: (&entry.log_id).into(),
            payload,
        }
    }
}

impl EntryBytes {
    /// Converts it to openraft's entry. (`TryFrom` would conflict with the standard library's implementation, as the
    /// entry type is generic.)
    pub(crate) fn into_entry(self) -> std::io::Result<Entry> {
        let payload = match self.payload {
            PayloadBytes::Blank => EntryPayload::Blank,
            PayloadBytes::Command(command) => EntryPayload::Normal(Command(command)),
            PayloadBytes::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(Entry {
            log_id: self.id.into(),
            payload,
        })
    }
}

/// The description of a snapshot: its last entry and membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) last: Option<LogIdBytes>,
    pub(crate) membership_at: Option<LogIdBytes>,
    pub(crate) membership: MembershipBytes,
}

impl From<&SnapshotMeta> for SnapshotHead {
    fn from(meta: &SnapshotMeta) -> Self {
        SnapshotHead {
            last: meta.last_log_id.as_ref().map(Into::into),
            membership_at: meta.last_membership.log_id().as_ref().map(Into::into),
            membership: meta.last_membership.membership().into(),
        }
    }
}

impl TryFrom<SnapshotHead> for SnapshotMeta {
    type Error = std::io::Error;

    fn try_from(head: SnapshotHead) -> Result<Self, Self::Error> {
        let at = head.membership_at.map(Into::into);
        Ok(SnapshotMeta {
            last_log_id: head.last.map(Into::into),
            last_membership: StoredMembership::new(at, head.membership.try_into()?),
        })
    }
}

/// The identity of this node, stored before it first takes part under that id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeBytes {
    pub(crate) addr: String,
    pub(crate) incarnation: u64,
    pub(crate) generation: u64,
    /// The identity of its group.
    pub(crate) foundation: GroupIdentity,
    /// False: the incarnation was generated, but no leader has admitted the node yet.
    pub(crate) admitted: bool,
}

/// The founding set to which this node agreed, stored before openraft first starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormationBytes {
    /// Addresses of all founders, sorted.
    pub(crate) founders: Vec<String>,
    /// Address and claim (the incarnation for joining) of the partners whose stores were empty when this node formed
    /// the group.
    pub(crate) seen: Vec<(String, u64)>,
}

/// The sequence number of this store, and the highest one received from each peer, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SequenceBytes {
    pub(crate) own: u64,
    pub(crate) peers: BTreeMap<u64, u64>,
}

impl Sealed for LogIdBytes {
    const KIND: u8 = 1;
}
impl Sealed for VoteBytes {
    const KIND: u8 = 2;
}
impl Sealed for EntryBytes {
    const KIND: u8 = 3;
}
impl Sealed for SnapshotHead {
    const KIND: u8 = 4;
}
impl Sealed for NodeBytes {
    const KIND: u8 = 5;
    const VERSION: u8 = 2;
}
impl Sealed for FormationBytes {
    const KIND: u8 = 6;
}
impl Sealed for SequenceBytes {
    const KIND: u8 = 7;
}
