//! The few facts that must survive a restart of the daemon, which stores them outside the data directory.

use crate::cluster::{Epoch, Incarnation, Lsn, Timeline};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Content of the ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerRecord {
    /// The format of the Raft directory: the lowest [level](crate::cluster::level) at which a release can use it.
    pub version: u32,
    /// The highest epoch in which a primary was, or may have been, started or promoted here.
    pub used: Epoch,
    /// The fencing promise: this node never streams from a primary of an older epoch again.
    #[serde(default)]
    pub promised: Epoch,
    /// Identifies this copy of the data.
    pub incarnation: Option<Incarnation>,
    /// Whether that incarnation was given to data that was already there, and not by a clone or a rewind.
    #[serde(default)]
    pub found_data: bool,
    /// System identifier of the database cluster that the data belongs to.
    pub system_id: Option<u64>,
    /// The newest timeline that this copy reached as an agreed primary, or as a standby of one.
    #[serde(default)]
    pub reached: Option<Timeline>,
    /// Whether the running PostgreSQL is an adopted one that this cluster has not changed yet.
    #[serde(default, rename = "guest")]
    pub is_adopted: bool,
    /// Permanent replication slots that exist, or existed, on the local server.
    #[serde(default)]
    pub slots: BTreeSet<String>,
    /// The longest time for which this node may still have promised not to take over (failsafe mode), ms.
    #[serde(default, rename = "pledged_ms")]
    pub failsafe_promise_ms: u64,
    /// How far the primary of an epoch had written when this node gave such a promise.
    #[serde(default, rename = "kept")]
    pub failsafe_position: Option<(Epoch, Lsn)>,
    /// While the data is exchanged with that of another major version: that one's system identifier and copy.
    #[serde(default)]
    pub exchanging: Option<(u64, Incarnation)>,
    /// Whether this standby leader is, or was, cloned to rebuild its cluster, which has not yet agreed on the new timeline.
    #[serde(default)]
    pub rebuilds: bool,
    /// The system identifier of that clone, while the cluster has agreed on another one.
    #[serde(default)]
    pub upstream_id: Option<u64>,
    /// Whether the data that this clone replaces is kept.
    #[serde(default)]
    pub keeps_old: bool,
    /// The last known generation of the cluster.
    #[serde(default)]
    pub generation: u64,
    /// The change of the dynamic configuration by which an operator has demoted that generation, as JSON text, until it is committed.
    #[serde(default)]
    pub demotion: Option<String>,
    /// The unfinished operation.
    pub doing: Option<DataOperation>,
    /// Whether there was no ledger, and this node has not learned the agreed epoch since: it may have used every epoch up to
    /// that one.
    #[serde(default)]
    pub is_new: bool,
}

impl LedgerRecord {
    /// Whether this node has never belonged to a cluster, as far as the ledger knows.
    pub fn is_newcomer(&self) -> bool {
        let used = (self.used, self.promised) != (Epoch(0), Epoch(0));
        !used && self.system_id.is_none() && self.doing.is_none()
    }

    /// Discards what a ledger restored from an older copy cannot know: which epochs were used, and what the data has
    /// acknowledged. The data gets a new incarnation when it is next inspected.
    pub fn invalidate(&mut self) {
        self.incarnation = None;
        self.reached = None;
        self.is_new = true;
    }

    /// Records that the data is that of the other major version now: the copy that the agreed quorum counts on.
    pub(super) fn complete_exchange(&mut self) {
        (self.system_id, self.incarnation) = self.exchanging.take().unzip();
        self.reached = None;
        self.found_data = false;
        self.slots.clear();
    }
}

/// An operation on the data directory that leaves unusable data if interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataOperation {
    /// Creating the database cluster.
    Bootstrap,
    /// Copying it from another member.
    Clone,
    /// Rewinding it.
    Rewind,
}
