//! The state of the group as seen by one node.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::machine::Peer;

/// The state of the group as seen by this node, published in a watch channel. Receivers are notified of every change
/// except one of `quorum_ack_age_ms`, which is updated in place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This node's Raft id; 0 until it is known.
    pub id: u64,
    /// Whether this node belongs to the committed membership of a group. On a member without a peer port: whether it
    /// has received the group's state.
    pub joined: bool,
    /// This node's leadership, the value that `Machine::apply` receives for its entries. It is `Some` only while this
    /// node leads, has applied its own first entry of this vote, and the last acknowledgement of a quorum is younger
    /// than the leader's lease. Every election produces a new, greater value.
    pub lead: Option<Lead>,
    /// The current leader, if known.
    pub leader: Option<Peer>,
    /// Voters of the newest known membership.
    pub voters: Vec<Peer>,
    /// A change of the voters is in progress: decisions may need a majority of the old and one of the new voters.
    pub changing: bool,
    /// Those of `voters` that only belong to the new set of such a change; their votes do not count on their own until
    /// it is complete. Always empty on a member without a peer port.
    pub coming: BTreeSet<u64>,
    /// Learners: members that receive the log and have no vote.
    pub learners: Vec<Peer>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last entry in this node's log.
    pub last_log: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Why this node has permanently stopped taking part.
    pub fatal: Option<String>,
    /// Why the group excludes this node, as reported by a peer: it was removed and may be admitted again, or it belongs
    /// to a group that was given up in a recovery.
    pub expelled: Option<String>,
    /// Why this node has not found its group yet, for the operator.
    pub waiting: Option<String>,
    /// A problem that only an operator can solve. A node that is waiting for admission shows that of the group.
    pub conflict: Option<Conflict>,
    /// On the leader: age of the last acknowledgement of a quorum when this value was computed, in milliseconds.
    pub quorum_ack_age_ms: Option<u64>,
    /// On the leader: for each other voter, whether it is alive and has (nearly) the complete log.
    pub peers_level: Vec<(u64, bool)>,
}

/// The addresses of a group's members are used by nodes that do not belong to it. All fields are peer addresses.
// Sent to peers: append variants, never insert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Conflict {
    /// So many voters have lost their stores that no quorum is possible. `recover` may be called for the survivor
    /// while it runs.
    MajorityLost {
        /// A member that still has its store.
        survivor: String,
        /// The voters that have not.
        replaced: Vec<String>,
        /// Whether one of those has data from a group (`Settings::may_form` is false there).
        with_data: bool,
    },
    /// There are two groups, and neither is vacant.
    OtherGroup {
        /// A member of this group.
        ours: String,
        /// A member of the other one.
        theirs: String,
    },
}

/// One leadership: the Raft term and the leader's id (openraft allows several leaders in a term).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lead {
    /// The Raft term.
    pub term: u64,
    /// The leader's Raft id.
    pub node: u64,
}
