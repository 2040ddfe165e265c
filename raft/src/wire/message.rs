//! The messages of the peer port: handshake, requests and responses.

use serde::{Deserialize, Serialize};

use crate::status::Conflict;
use crate::types::GroupIdentity;
use crate::wire::envelope::Sealed;
use crate::wire::stored::{EntryBytes, LogIdBytes, SnapshotHead, VoteBytes};

/// The oldest and newest protocol version this program supports; a rolling upgrade raises the upper one first. Version
/// 3 is the first that always uses TLS and proves the password without revealing anything about it. Older versions are
/// refused, because an attacker in the middle could otherwise choose them.
pub(crate) const PROTOCOL: (u16, u16) = (3, 3);

/// The purpose of a connection. Each has its own connections, so that none waits for another. Append variants, never
/// insert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Lane {
    /// Appends without entries.
    Heartbeat,
    /// Entries, votes and leadership transfers.
    Append,
    /// Pieces of a snapshot.
    Snapshot,
    /// Messages outside the log.
    Message,
    /// Regular reports: they wait for no other message.
    Report,
    /// Requests for the formation state, which members of other groups may send too.
    Survey,
}

impl Lane {
    /// Returns the size limit of a frame after the handshake, in bytes.
    pub(crate) fn frame_limit(self) -> usize {
        match self {
            Lane::Heartbeat | Lane::Survey => 64 << 10,
            Lane::Append | Lane::Message | Lane::Report => 16 << 20,
            Lane::Snapshot => 64 << 20,
        }
    }
}

/// The sequence numbers that a member sends to another one; see `sequence`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Numbers {
    /// The sender's number.
    pub(crate) own: u64,
    /// The highest number that the sender has had from the receiver.
    pub(crate) yours: u64,
}

/// The caller's first frame. Nothing in it is trusted before the proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) protocol: (u16, u16),
    pub(crate) cluster: String,
    pub(crate) name: String,
    pub(crate) addr: String,
    /// 0 until the node has one.
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) generation: u64,
    /// The foundation of the caller's group, if it has one.
    pub(crate) foundation: GroupIdentity,
    pub(crate) numbers: Numbers,
    /// The id the caller wants to reach; 0 for any node at that address.
    pub(crate) to: u64,
    pub(crate) lane: Lane,
    pub(crate) nonce: [u8; 32],
    /// The caller's SPAKE2 shares, one for each pair of its own and the other side's passwords.
    pub(crate) shares: Vec<Vec<u8>>,
}

/// The server's answer to `Hello`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) protocol: u16,
    pub(crate) cluster: String,
    pub(crate) name: String,
    pub(crate) id: u64,
    /// The foundation of the server's group, if it has one.
    pub(crate) foundation: GroupIdentity,
    pub(crate) nonce: [u8; 32],
    /// The server's SPAKE2 shares, one for each of the caller's.
    pub(crate) shares: Vec<Vec<u8>>,
}

/// The caller's proof that it knows a password: one MAC for each key exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proof {
    pub(crate) macs: Vec<[u8; 32]>,
}

/// The server's proof, and whether it accepts the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) mac: [u8; 32],
    pub(crate) accepted: Acceptance,
}

/// Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Acceptance {
    Yes,
    /// The requested id does not (or no longer) exist at this address.
    OtherId,
    /// The caller's id was replaced by a newer one with the same address.
    Replaced,
    /// This node has not started Raft yet.
    NotReady,
    /// Caller and server belong to different groups.
    Foreign,
    /// Accepted, but the server remembers this sequence number of the caller, which has sent a lower one. The caller
    /// closes the connection unless it has reached that number meanwhile.
    Behind(u64),
}

/// An AppendEntries request; a heartbeat if it has no entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendBytes {
    pub(crate) vote: VoteBytes,
    pub(crate) previous: Option<LogIdBytes>,
    pub(crate) entries: Vec<EntryBytes>,
    pub(crate) commit: Option<LogIdBytes>,
    /// The checksum of the entry `previous` (`fork`); `None` in a heartbeat, and if that entry is purged.
    pub(crate) previous_checksum: Option<u32>,
}

/// A RequestVote request, also used for pre-votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BallotBytes {
    pub(crate) vote: VoteBytes,
    pub(crate) last: Option<LogIdBytes>,
    pub(crate) transfer: bool,
}

/// A piece of a snapshot. The pieces of a snapshot are sent in order on one connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PieceBytes {
    pub(crate) vote: VoteBytes,
    pub(crate) head: SnapshotHead,
    pub(crate) total: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

/// A peer's request. Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    Append(AppendBytes),
    Vote(BallotBytes),
    PreVote(BallotBytes),
    Transfer {
        from: VoteBytes,
        to: u64,
        last: Option<LogIdBytes>,
    },
    Piece(PieceBytes),
    Standing {
        founders: Vec<String>,
        claim: u64,
    },
    Join {
        addr: String,
        incarnation: u64,
    },
    Propose(Vec<u8>),
    Message(Vec<u8>),
    /// From a member without a peer port: answered when an entry after `applied` is applied or the leader changes,
    /// otherwise after 500 ms.
    Watch {
        applied: u64,
        leader: u64,
    },
    Sequence(Numbers),
}

/// The agreed state, for a member without a peer port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WatchBytes {
    pub(crate) foundation: GroupIdentity,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    /// The leader's id; 0 if there is no leader.
    pub(crate) leader: u64,
    /// (id, member name, address)
    pub(crate) voters: Vec<(u64, String, String)>,
    pub(crate) learners: Vec<(u64, String, String)>,
    /// The machine's complete state, if it differs from the one the member has.
    pub(crate) state: Option<Vec<u8>>,
}

/// The result of an append. Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendAnswer {
    Success,
    Partial(Option<LogIdBytes>),
    Conflict,
    HigherVote(VoteBytes),
}

/// A member's view of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupState {
    pub(crate) foundation: GroupIdentity,
    /// The member leads with a quorum, or has had a message from a leader within the election timeout.
    pub(crate) active: bool,
    /// The group manages nothing that could be lost.
    pub(crate) vacant: bool,
    pub(crate) conflict: Option<Conflict>,
}

/// A node's progress in forming a group. Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FormationState {
    /// The store is empty. `origin` is the node's proposal for the identity of a new group.
    Empty {
        founders: Vec<String>,
        claim: u64,
        origin: u64,
    },
    /// The node agreed to a founding set and has seen no election yet.
    Formed {
        founders: Vec<String>,
        seen: Vec<(String, u64)>,
        foundation: GroupIdentity,
    },
    /// The node has taken part in a group; `founders` and `seen` are empty if it joined later.
    Member {
        leader: Option<String>,
        founders: Vec<String>,
        seen: Vec<(String, u64)>,
        group: GroupState,
    },
    /// The store is empty, but something else shows that a group existed: the node only joins.
    Joiner,
}

/// Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// The node was committed as a learner with this generation.
    Admitted {
        generation: u64,
        foundation: GroupIdentity,
    },
    /// Another node leads.
    Elsewhere { leader: Option<String> },
    /// Not possible now; try again.
    Later { why: String },
}

/// Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProposeAnswer {
    Applied(Vec<u8>),
    /// Not committed.
    NotLeading,
    /// May have been committed.
    Unknown(String),
}

/// The response to a request. Append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    Append(AppendAnswer),
    Vote {
        vote: VoteBytes,
        granted: bool,
        last: Option<LogIdBytes>,
    },
    Transfer {
        accepted: bool,
    },
    Piece {
        vote: VoteBytes,
    },
    Standing(FormationState),
    Join(JoinAnswer),
    Propose(ProposeAnswer),
    Message(Vec<u8>),
    /// The request cannot be processed; the reason.
    Refused(String),
    /// The caller was removed from the group; the reason and what to do.
    Removed(String),
    Watch(WatchBytes),
    /// The sequence numbers were recorded.
    Sequence,
}

impl Sealed for Hello {
    const KIND: u8 = 16;
    const VERSION: u8 = 2;
}
impl Sealed for Welcome {
    const KIND: u8 = 17;
}
impl Sealed for Proof {
    const KIND: u8 = 18;
}
impl Sealed for Verdict {
    const KIND: u8 = 19;
}
impl Sealed for Request {
    const KIND: u8 = 20;
}
impl Sealed for Response {
    const KIND: u8 = 21;
}
