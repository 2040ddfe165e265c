//! What a member must be able to do after the next restart, failover or rejoin, and the evidence that members report for it.
//! [`crate::decide::capabilities`] derives the verdicts.

use super::ids::{MemberName, Moment};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Something that the next change will require of a member. Among failures with the same effect, a later one is more serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Capability {
    /// Record a vote.
    Vote,
    /// Start its daemon.
    StartDaemon,
    /// Start its PostgreSQL server.
    StartServer,
    /// Archive WAL as the primary does.
    Archive,
    /// Be the source of the other members' streams, rewinds and clones.
    BeSource,
    /// Serve clients as the primary does.
    Serve,
}

impl Capability {
    /// All, in the order in which they are shown.
    pub const ALL: [Self; 6] = [
        Self::StartDaemon,
        Self::StartServer,
        Self::Serve,
        Self::BeSource,
        Self::Archive,
        Self::Vote,
    ];

    /// Its name in a table.
    pub fn title(self) -> &'static str {
        match self {
            Self::Vote => "Vote",
            Self::StartDaemon => "Start daemon",
            Self::StartServer => "Start server",
            Self::Archive => "Archive",
            Self::BeSource => "Be source",
            Self::Serve => "Serve",
        }
    }
}

/// What the evidence shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Assessment {
    /// Every rehearsal has succeeded.
    Passed,
    /// One has failed.
    Failed,
    /// None has failed, but a result is missing.
    Unknown,
}

/// One capability of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The capability.
    pub capability: Capability,
    /// Whether the member has it.
    pub result: Assessment,
    /// How long ago the oldest of its rehearsals began, milliseconds; `None` if one is missing.
    pub age_ms: Option<u64>,
    /// What was observed in each failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

/// When the rehearsals began whose results a member reports, on the clock of [`Report::sent_at`](super::Report::sent_at).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RehearsalTimes {
    /// The start of its daemon.
    pub daemon: Option<Moment>,
    /// The start of its server.
    pub server: Option<Moment>,
    /// Reading its server's configuration files.
    pub files: Option<Moment>,
    /// Opening its databases.
    pub databases: Option<Moment>,
    /// Its connections to the other servers.
    pub connections: Option<Moment>,
    /// The last scrub that its running server has completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pages: Option<Moment>,
}

/// What a member's connections to the other servers have shown, besides the errors of its replication logins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerErrors {
    /// The servers whose error is that they did not respond. The cause may be the network.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unanswered: BTreeSet<MemberName>,
    /// The errors of the statements that pg_rewind would run.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rewind: BTreeMap<MemberName, String>,
    /// The errors of its proxy's own login.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub proxy: BTreeMap<MemberName, String>,
}

/// What is known about the pages of a member's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubStatus {
    /// When all pages were last verified, milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_ms: Option<u64>,
    /// Whether a scrub runs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_running: bool,
    /// Why there can be none, or why the last one did not finish.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// Damage that was observed twice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The error with which its server has repeatedly failed to make a base backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_error: Option<String>,
}
