//! What the cluster has agreed on about a member: its description, and whether it may be promoted.

use super::ids::{Incarnation, MemberName};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Where a PostgreSQL or a proxy accepts connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    /// Host name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// A member's `tags:`, with Patroni's meaning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tags {
    /// Never promote this member.
    pub nofailover: bool,
    /// At equal WAL positions the member with the higher number is promoted; zero or less means `nofailover`.
    pub failover_priority: i64,
    /// `/replica` answers 503.
    pub noloadbalance: bool,
    /// Preferred source for base backups.
    pub clonefrom: bool,
    /// Never a synchronous standby.
    pub nosync: bool,
    /// Members with higher numbers become synchronous standbys first; zero or less means `nosync`.
    pub sync_priority: i64,
    /// Never streams; recovers from the archive only.
    pub nostream: bool,
    /// The member that this one streams from instead of the primary.
    pub replicatefrom: Option<MemberName>,
    /// The effective tags as the JSON object that the API shows, in the order of the file.
    pub shown: String,
}

impl Tags {
    /// Whether the member may be promoted: as in Patroni, a `failover_priority` below 1 means `nofailover`.
    pub fn allow_promotion(&self) -> bool {
        !self.nofailover && self.failover_priority > 0
    }
}

impl Default for Tags {
    fn default() -> Self {
        Self {
            nofailover: false,
            failover_priority: 1,
            noloadbalance: false,
            clonefrom: false,
            nosync: false,
            sync_priority: 1,
            nostream: false,
            replicatefrom: None,
            shown: "{}".to_owned(),
        }
    }
}

/// Whether a member may be promoted; replicated, so that it survives a restart of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fitness {
    /// It followed the primary when it last reported.
    Fit,
    /// It must not be promoted, for this reason.
    Unfit(String),
}

/// A member's description of itself, registered when it joins and whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Unique name.
    pub name: MemberName,
    /// Its id in the Raft group; a new one after its Raft directory was lost.
    pub raft_id: u64,
    /// Its peer address, `host:port`.
    pub raft_addr: String,
    /// Its REST address with scheme and the path `/patroni`, as peers and load balancers use it.
    pub api_url: String,
    /// Where its PostgreSQL listens; `None` for a witness.
    pub postgres: Option<Endpoint>,
    /// Its failure domain, such as a data center.
    pub site: Option<String>,
    /// Its tags.
    pub tags: Tags,
    /// The copy of the data that it holds; `None` before the first.
    pub incarnation: Option<Incarnation>,
    /// Whether that incarnation was given to data that was already there, and not by a clone or a rewind.
    #[serde(default)]
    pub found_data: bool,
    /// The highest [level](super::level) that its version understands.
    pub level: u16,
    /// Where a connection pooler beside its PostgreSQL accepts clients; `None` without one.
    pub pooler: Option<Box<Endpoint>>,
}

/// The addresses from which a member connects to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberHosts {
    /// Its name.
    pub name: MemberName,
    /// The hosts of its PostgreSQL and its peer port.
    pub hosts: Vec<String>,
    /// The last known addresses of those that are names.
    pub addresses: Vec<std::net::IpAddr>,
    /// Whether it runs PostgreSQL.
    pub has_data: bool,
}

impl From<&MemberInfo> for MemberHosts {
    fn from(info: &MemberInfo) -> Self {
        let peer = info
            .raft_addr
            .rsplit_once(':')
            .map(|(host, _)| host.trim_matches(['[', ']']));
        let server = info.postgres.as_ref().map(|endpoint| endpoint.host.as_str());
        Self {
            name: info.name.clone(),
            hosts: server
                .into_iter()
                .chain(peer.filter(|peer| Some(*peer) != server))
                .map(str::to_owned)
                .collect(),
            addresses: Vec::new(),
            has_data: server.is_some(),
        }
    }
}

/// A member in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its description of itself.
    pub info: MemberInfo,
    /// Whether it may be promoted.
    pub fitness: Fitness,
}

impl Member {
    /// Whether it is a witness, which votes but holds no data.
    pub fn is_witness(&self) -> bool {
        self.info.postgres.is_none()
    }
}
