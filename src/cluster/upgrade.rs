//! A major upgrade: every node has a second server of another version, and the two may change places.
//!
//! `docs/design.md`, section 8, says in which order and why that is safe.

use super::ids::{Incarnation, MemberName, Revision};
use super::wal::Timeline;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The supported major versions of PostgreSQL.
pub const MAJORS: std::ops::RangeInclusive<u32> = 13..=18;

/// The second server that follows the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondLeader {
    /// The member on whose node it runs.
    pub member: MemberName,
    /// Its system identifier.
    pub system_id: u64,
    /// Its timeline.
    pub timeline: Timeline,
    /// Its copy of the data.
    pub copy: Incarnation,
}

/// An upgrade under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The revision at which the second servers were last asked for: what was made for an earlier one is void.
    pub since: Revision,
    /// Major version of the servers that clients use.
    pub from: u32,
    /// Major version of the second servers.
    pub to: u32,
    /// TCP port of the second servers; [`Self::NO_PORT`] in place, where they never run.
    pub port: u16,
    /// The second server that follows the primary, once it does.
    pub leader: Option<SecondLeader>,
    /// The other members whose second server follows that one, with their copies of the data.
    pub ready: BTreeMap<MemberName, Incarnation>,
    /// An operator wants the servers to change places.
    pub switching: bool,
    /// The second servers served clients before: they are the way back.
    pub is_back: bool,
    /// Why the servers have not changed places when an operator wanted it.
    pub trouble: Option<String>,
}

impl Upgrade {
    /// The port of an upgrade in place.
    pub const NO_PORT: u16 = 0;

    /// Whether the second data directories share their tables with the first ones, and are made while the primary is stopped.
    pub fn is_in_place(&self) -> bool {
        self.port == Self::NO_PORT
    }

    /// The second servers that take over from the present ones: those that served before.
    pub(super) fn reversed(&self, since: Revision) -> Self {
        Self {
            since,
            from: self.to,
            to: self.from,
            port: self.port,
            leader: None,
            ready: BTreeMap::new(),
            switching: false,
            is_back: !self.is_back,
            trouble: None,
        }
    }
}

/// What a node's second server does, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecondStatus {
    /// The present step.
    pub activity: String,
    /// Beside the primary: bytes of its log that the second server has not confirmed.
    pub lag: Option<u64>,
    /// Why the last attempt failed.
    pub trouble: Option<String>,
}
