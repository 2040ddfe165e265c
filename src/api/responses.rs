//! The documents that the API writes and the CLI reads.
//!
//! The order of the fields is that of the keys. The CLI may be of another version than the daemon: an unknown key is ignored, and
//! words such as `origin` are strings, so that a new one is no error. A key that every supported version sends, and on which a command
//! bases a decision, is required, even if its value can be null. A key that is added later must be an `Option` that means unknown.

use matriarch_core::cluster::{KnownRule, MemberName, Timeline};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::ops::Not;

/// `GET /cluster`, with Patroni's keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterDocument {
    /// The members with data and a fresh report.
    pub(crate) members: Vec<ClusterMember>,
    /// Not in Patroni.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unreachable: Vec<ClusterMember>,
    /// Why this document may be out of date. Not in Patroni.
    #[serde(rename = "trouble", skip_serializing_if = "Option::is_none")]
    pub(crate) stale_reason: Option<String>,
    /// As in [`ExplainDocument`]. Not in Patroni.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Value>,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) pause: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) drained: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scheduled_switchover: Option<Value>,
    pub(crate) scope: String,
}

impl ClusterDocument {
    /// The members, including the unreachable ones.
    pub(crate) fn with_unreachable(&self) -> impl Iterator<Item = &ClusterMember> {
        self.members.iter().chain(&self.unreachable)
    }
}

/// A member in `GET /cluster`. Patroni leaves out the addresses that it does not know.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterMember {
    pub(crate) name: String,
    /// `leader`, `standby_leader`, `sync_standby`, `quorum_standby` or `replica`.
    pub(crate) role: String,
    pub(crate) state: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) site: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) api_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    /// Patroni publishes `postgresql.proxy_address` under this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) proxy_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeline: Option<Timeline>,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) pending_restart: bool,
    /// The old and the new value of each parameter.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub(crate) pending_restart_reason: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scheduled_restart: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tags: Option<Value>,
    /// The keys that are only displayed: the WAL positions of a standby, or for how long an unreachable member has been silent.
    #[serde(flatten)]
    pub(crate) details: Map<String, Value>,
}

impl ClusterMember {
    pub(crate) fn tag(&self, key: &str) -> Option<&Value> {
        self.tags.as_ref()?.get(key)
    }
}

/// The part of `GET /patroni` on which commands base a decision. The API composes that document of several objects, so a test
/// keeps the two in step.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct NodeStatus {
    pub(crate) state: String,
    #[serde(default)]
    pub(crate) pause: bool,
    pub(crate) database_system_identifier: Option<String>,
}

/// Whether `POST /reinitialize` was refused only because the member is busy, which `force` overrides.
///
/// This reads a message because Patroni answers every refusal with 503: its text, which Matriarch repeats, is the only difference.
pub(crate) fn is_busy_refusal(text: &str) -> bool {
    text.ends_with("already in progress")
}

/// `GET /explain`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExplainDocument {
    pub(crate) scope: String,
    /// The responding node.
    pub(crate) name: MemberName,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) system_id: Option<String>,
    pub(crate) epoch: u64,
    /// Of the replicated state applied on this node.
    pub(crate) revision: u64,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) primary: Option<PrimaryStatus>,
    pub(crate) lease: LeaseStatus,
    /// The length of a lease.
    pub(crate) ttl_ms: u64,
    /// `ttl`; leases are longer while members respond slowly.
    #[serde(default)]
    pub(crate) configured_ttl_ms: u64,
    /// The longest lease that may still be valid.
    pub(crate) wait_ttl_ms: u64,
    /// Time since the Raft leader last responded to this node.
    pub(crate) leader_contact_ms: u64,
    pub(crate) raft: RaftSummary,
    /// `None` if commits do not wait for standbys and never did.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) sync: Option<SyncStatus>,
    #[serde(rename = "standing", deserialize_with = "Option::deserialize")]
    pub(crate) leader_status: Option<RuleInForce>,
    pub(crate) members: Vec<MemberStatus>,
    /// The newest last.
    pub(crate) events: Vec<EventEntry>,
    /// One record for each change of primary, the newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) changes: Vec<ChangeEntry>,
    /// How many recorded changes are not in that list.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) omitted_changes: usize,
    /// One line for each running procedure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) procedures: Vec<String>,
    /// Why this document may be out of date: no majority, or no leader.
    #[serde(rename = "trouble", skip_serializing_if = "Option::is_none")]
    pub(crate) stale_reason: Option<String>,
    /// As in `GET /status`. Untyped, so that a client can skip one with a code that it does not know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Value>,
}

impl ExplainDocument {
    pub(crate) fn member(&self, name: &str) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.name.as_str() == name)
    }
}

/// The agreed primary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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
pub(crate) struct RuleInForce {
    pub(crate) rule: String,
    pub(crate) reason: String,
}

impl RuleInForce {
    /// Whether the responding node has found no Raft group. It reaches this verdict by itself.
    pub(crate) fn is_without_group(&self) -> bool {
        self.rule == KnownRule::NoGroup.name()
    }
}

/// A member: the agreed state, the leader's verdict and its last report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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
pub(crate) struct MembersDocument {
    pub(crate) scope: String,
    pub(crate) members: Vec<RaftMember>,
    pub(crate) removed: Vec<MemberName>,
}

/// A member of the Raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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

fn is_zero(count: &usize) -> bool {
    *count == 0
}

#[cfg(test)]
mod tests {
    use super::super::documents::{cluster_document, starting_document, status_document};
    use super::super::explain_document;
    use super::super::fixtures::{NOW, facts};
    use super::*;
    use serde::de::DeserializeOwned;

    /// Checks that the document is readable, but not without any one of these keys of the object at `pointer`.
    fn requires<T: DeserializeOwned>(text: &str, pointer: &str, keys: &[&str]) {
        let whole: Value = serde_json::from_str(text).unwrap();
        T::deserialize(&whole).unwrap();
        for key in keys {
            let mut document = whole.clone();
            let object = document.pointer_mut(pointer).unwrap().as_object_mut().unwrap();
            object.remove(*key).unwrap();
            assert!(T::deserialize(&document).is_err(), "{pointer}/{key}");
        }
    }

    #[test]
    fn a_missing_key_is_not_an_empty_value() {
        let cluster = cluster_document(&facts(1), NOW);
        requires::<ClusterDocument>(&cluster, "", &["members", "scope"]);
        requires::<ClusterDocument>(&cluster, "/members/0", &["name", "role", "state"]);
        let explained = explain_document(&facts(1), NOW);
        let keys = ["system_id", "epoch", "primary", "sync", "standing", "members"];
        requires::<ExplainDocument>(&explained, "", &keys);
        requires::<ExplainDocument>(&explained, "/members/0", &["name", "api_url", "witness"]);
    }

    #[test]
    fn the_status_of_a_node_is_readable() {
        let read = |text: &str| serde_json::from_str::<NodeStatus>(text).unwrap();
        let running = read(&status_document(&facts(0), NOW));
        assert_eq!((running.state.as_str(), running.pause), ("running", false));
        assert!(running.database_system_identifier.is_some());
        assert_eq!(read(&starting_document("demo", "node0")).state, "starting");
    }
}
