//! The relation between clusters that hold the same database, of which only one may have a primary (`docs/design.md`, "Two clusters").

use super::ids::Epoch;
use super::member::Endpoint;
use super::site_token::SiteToken;
use super::state::State;
use super::wal::{Timeline, WalEnd};
use super::{Refusal, refusal};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use std::sync::Arc;

/// Distinguishes clusters, which may have the same name and system identifier. Written as eight hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterId(pub u32);

impl ClusterId {
    /// Derives an ID from a number that is specific to the cluster, and the time in milliseconds.
    pub fn derive(seed: u64, at_ms: u64) -> Self {
        /// 2^64 divided by the golden ratio, as in multiplicative hashing.
        const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
        let hash = (seed.wrapping_mul(FACTOR) ^ at_ms).wrapping_mul(FACTOR);
        Self(u32::try_from(hash >> 32).unwrap_or_default())
    }
}

impl Display for ClusterId {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for ClusterId {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        match u32::from_str_radix(text, 16) {
            Ok(id) if text.len() == 8 => Ok(Self(id)),
            _ => Err(refusal!(
                Invalid,
                "invalid cluster ID {text:?}. Hint: `matriarch site list` shows the IDs"
            )),
        }
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ClusterId {
    type Error = Refusal;

    fn try_from(text: String) -> Result<Self, Refusal> {
        text.parse()
    }
}

/// The role of a whole cluster. Within one generation it changes only in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterRole {
    /// It may have a primary.
    #[default]
    Primary,
    /// It is a standby cluster whose WAL ends with what it has written itself.
    Demoted,
    /// It is a standby cluster whose WAL comes from another cluster.
    Standby,
}

/// This cluster's part of the relation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    /// This cluster.
    pub id: ClusterId,
    /// Its role.
    pub role: ClusterRole,
    /// Increases whenever the right to have a primary passes to or from this cluster.
    pub generation: u64,
    /// The token that it has issued, until it follows the recipient or is promoted.
    pub token: Option<SiteToken>,
}

/// What every server of a cluster publishes in the parameter [`Self::PARAMETER`], as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterInfo {
    /// Its ID.
    pub id: ClusterId,
    /// Its `scope`.
    pub name: String,
    /// Its role.
    pub role: ClusterRole,
    /// See [`Handover::generation`].
    pub generation: u64,
    /// See [`State::lossless_since`].
    pub lossless_since: Option<Timeline>,
    /// The PostgreSQL servers of its members.
    pub servers: Vec<Endpoint>,
}

impl ClusterInfo {
    /// A replication connection can read it, so two clusters need no other access to each other.
    pub const PARAMETER: &str = "matriarch.cluster";

    /// Never decreases in one cluster. A member that is cut off may still publish a lower one.
    pub fn version(&self) -> (u64, ClusterRole) {
        (self.generation, self.role)
    }

    /// The `host` and `port` of a `standby_cluster` section that follows it. Servers with another port than the first are left out.
    pub fn address(&self) -> Option<Endpoint> {
        let port = self.servers.first()?.port;
        let hosts: Vec<&str> = self
            .servers
            .iter()
            .filter(|server| server.port == port)
            .map(|server| server.host.as_str())
            .collect();
        Some(Endpoint {
            host: hosts.join(","),
            port,
        })
    }
}

impl Display for ClusterInfo {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {} (ID {})", self.name, self.id)
    }
}

/// The result of the last poll of other clusters, on the primary or the standby leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// The epoch in which the poll began.
    pub epoch: Epoch,
    /// The answers of recorded clusters.
    pub known: Vec<ClusterInfo>,
    /// The answers of the clusters that stream from this one, or of the one that it follows.
    pub connected: Vec<ClusterInfo>,
    /// Recorded clusters at all of whose addresses other clusters answer.
    pub replaced: Vec<ClusterId>,
    /// Recorded clusters that did not answer, with the error.
    pub unreachable: BTreeMap<ClusterId, String>,
    /// Standby leaders of unrecorded clusters that did not answer, with the error.
    pub unidentified: Vec<(Endpoint, String)>,
}

impl Survey {
    /// All answers.
    pub fn answers(&self) -> impl Iterator<Item = &ClusterInfo> {
        self.known.iter().chain(&self.connected)
    }
}

/// Whether pg_rewind can use a server as its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewindSource {
    /// It is no primary of a Matriarch cluster, or refuses the login.
    #[default]
    Unusable,
    /// It has not completed a checkpoint on its timeline.
    NotYet,
    /// It can.
    Ready,
}

/// The server that a standby leader follows, as it last answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamReport {
    /// Its address.
    pub endpoint: Endpoint,
    /// Its database system identifier.
    pub system_id: u64,
    /// It accepts writes.
    pub is_primary: bool,
    /// It answered the last poll.
    pub is_reachable: bool,
    /// The time since the poll that it last answered began, milliseconds.
    pub age_ms: u64,
    /// The end of its WAL.
    pub end: WalEnd,
    /// Whether pg_rewind can use it.
    pub rewind: RewindSource,
}

/// A member's finding that this cluster must not have a primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demotion {
    /// The generation and the dynamic configuration to which it applies.
    pub of: (u64, String),
    /// That configuration with `standby_cluster`.
    pub config: String,
    /// Why, for people.
    pub reason: String,
}

/// The part of a report that concerns other clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteReport {
    /// Primary: the servers of the standby leaders that stream from it.
    pub followers: Vec<Endpoint>,
    /// Its last poll.
    pub survey: Arc<Survey>,
    /// Standby leader: the server that it follows.
    pub upstream: Option<UpstreamReport>,
    /// The demotion that it requires.
    pub demotion: Option<Demotion>,
}

impl State {
    /// The most clusters that are recorded.
    pub const REMOTE_CLUSTERS: usize = 16;

    /// What this cluster publishes.
    pub fn cluster_info(&self, name: &str) -> ClusterInfo {
        ClusterInfo {
            id: self.handover.id,
            name: name.to_owned(),
            role: self.handover.role,
            generation: self.handover.generation,
            lossless_since: self.lossless_since,
            servers: self
                .members
                .values()
                .filter_map(|member| member.info.postgres.clone())
                .collect(),
        }
    }

    /// A cluster that was promoted after this one, among the recorded ones and `answers`. The IDs break a tie.
    pub fn successor<'a>(&'a self, answers: &'a [ClusterInfo]) -> Option<&'a ClusterInfo> {
        let own = (self.handover.generation, self.handover.id);
        let newest = self.remote_clusters.values().map(|known| {
            let is_newer =
                |answer: &&ClusterInfo| answer.id == known.id && answer.version() >= known.version();
            answers.iter().find(is_newer).unwrap_or(known)
        });
        newest
            .filter(|other| other.role == ClusterRole::Primary && (other.generation, other.id) > own)
            .max_by_key(|other| other.generation)
    }

    /// A generation above all that this cluster knows of.
    pub fn next_generation(&self) -> u64 {
        let known = self.remote_clusters.values().map(|other| other.generation);
        known.fold(self.handover.generation, u64::max).saturating_add(1)
    }

    /// A cluster's name and ID, for a message.
    pub fn describe_cluster(&self, id: ClusterId) -> String {
        self.remote_clusters
            .get(&id)
            .map_or_else(|| format!("the cluster with ID {id}"), ToString::to_string)
    }
}
