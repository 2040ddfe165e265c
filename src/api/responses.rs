//! The documents that are not Patroni's, as the API writes them and the CLI reads them.
//!
//! The order of the fields is that of the keys. The CLI may be of another version than the daemon: a missing key reads as its
//! default, an unknown one is ignored, and words such as `origin` are strings, so that a new one is no error.

use matriarch_core::cluster::{MemberName, Timeline};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `GET /explain`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExplainDocument {
    pub(crate) scope: String,
    /// The responding node.
    pub(crate) name: MemberName,
    pub(crate) system_id: Option<String>,
    pub(crate) epoch: u64,
    /// Of the replicated state applied on this node.
    pub(crate) revision: u64,
    pub(crate) primary: Option<PrimaryStatus>,
    pub(crate) lease: LeaseStatus,
    /// The length of a lease.
    pub(crate) ttl_ms: u64,
    /// `ttl`; leases are longer while members respond slowly.
    pub(crate) configured_ttl_ms: u64,
    /// The longest lease that may still be valid.
    pub(crate) wait_ttl_ms: u64,
    /// Time since the Raft leader last responded to this node.
    pub(crate) leader_contact_ms: u64,
    pub(crate) raft: RaftSummary,
    /// `None` if commits do not wait for standbys and never did.
    pub(crate) sync: Option<SyncStatus>,
    pub(crate) standing: Option<RuleInForce>,
    pub(crate) members: Vec<MemberStatus>,
    /// The newest last.
    pub(crate) events: Vec<EventEntry>,
    /// One record for each change of primary, the newest last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) changes: Vec<ChangeEntry>,
    /// One line for each running procedure.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) procedures: Vec<String>,
    /// Why this document may be out of date: no majority, or no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trouble: Option<String>,
    /// As in `GET /status`. Untyped, so that a client can skip one with a code that it does not know.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Value>,
}

impl ExplainDocument {
    pub(crate) fn member(&self, name: &str) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.name.as_str() == name)
    }
}

/// The agreed primary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PrimaryStatus {
    pub(crate) name: MemberName,
    /// `bootstrap`, `promotion`, `restart` or `standby`.
    pub(crate) origin: String,
    pub(crate) timeline: Option<Timeline>,
}

/// The lease of the responding node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LeaseStatus {
    pub(crate) held: bool,
    pub(crate) remaining_ms: u64,
    pub(crate) gate_open: bool,
}

/// The published part of the responding node's `RaftStatus`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RaftSummary {
    pub(crate) id: u64,
    pub(crate) leader: Option<MemberName>,
    pub(crate) leading: bool,
    pub(crate) term: u64,
    pub(crate) last_log: u64,
    pub(crate) applied: u64,
    pub(crate) voters: Vec<String>,
}

/// Which members acknowledge commits, and which ones an election needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SyncStatus {
    /// As configured: `off`, `on` or `quorum`.
    pub(crate) mode: String,
    pub(crate) strict: bool,
    /// Whether only the newest quorum counts; if not, the primary still has to prove it.
    pub(crate) settled: bool,
    /// The current one last; an election must meet each of them.
    pub(crate) quorums: Vec<QuorumStatus>,
}

/// The primary and `count` of the members have every acknowledged commit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QuorumStatus {
    pub(crate) primary: MemberName,
    pub(crate) count: usize,
    /// How many members an election must reach without the primary.
    pub(crate) need: usize,
    pub(crate) members: Vec<MemberName>,
    /// Whether the members present now would suffice without the current primary.
    pub(crate) met: bool,
    /// If not met: one more of these is needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) missing: Option<Vec<MemberName>>,
}

/// The Raft leader's newest verdict.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuleInForce {
    pub(crate) rule: String,
    pub(crate) reason: String,
}

/// A member: the agreed state, the leader's verdict and its last report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberStatus {
    pub(crate) name: MemberName,
    pub(crate) witness: bool,
    pub(crate) api_url: String,
    pub(crate) raft_addr: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    pub(crate) fit: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unfit_reason: Option<String>,
    /// `None` if unknown.
    pub(crate) may_promote: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) why_not: Option<String>,
    /// Whether its report is fresh, as for the members of `GET /cluster`.
    pub(crate) present: bool,
    /// The age of the report from which the following fields are taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seen_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) role: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeline: Option<Timeline>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lsn: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) activity: Option<String>,
    /// The rule by which the member deviates from what is agreed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) duty_rule: Option<String>,
    /// Whether it is the primary, or has stopped as primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tenure: Option<String>,
}

/// A change of the replicated state, and the rule that decided it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EventEntry {
    pub(crate) revision: u64,
    pub(crate) epoch: u64,
    /// The primary after the change.
    pub(crate) member: Option<MemberName>,
    pub(crate) rule: String,
    pub(crate) reason: String,
    /// ISO 8601, UTC.
    pub(crate) at: String,
}

/// A failover, a switchover or a restart of the primary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChangeEntry {
    /// ISO 8601, UTC.
    pub(crate) at: String,
    pub(crate) epoch: u64,
    /// Such as `failover from a to b`.
    pub(crate) title: String,
    /// The new primary.
    pub(crate) to: Option<MemberName>,
    #[serde(flatten)]
    pub(crate) change: matriarch_core::cluster::PrimaryChange,
}

/// `GET /members`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MembersDocument {
    pub(crate) scope: String,
    pub(crate) members: Vec<RaftMember>,
    pub(crate) removed: Vec<MemberName>,
}

/// A member of the Raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RaftMember {
    pub(crate) name: MemberName,
    pub(crate) raft_id: String,
    /// Empty without a peer port.
    pub(crate) address: String,
    /// `leader`, `voter`, `learner` or `none`.
    pub(crate) vote: String,
    /// False for a witness.
    pub(crate) data: bool,
    pub(crate) level: u16,
    /// The age of its last report.
    pub(crate) last_heard_ms: Option<u64>,
    pub(crate) leaving: bool,
}
