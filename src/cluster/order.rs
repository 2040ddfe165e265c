//! Operators' orders to the cluster or to one node, and their results.
//!
//! An order is forwarded at most once: to the Raft leader, which checks it against the agreed state and proposes the
//! change, or to the one member that it is for. Nothing here is replicated.

use super::ids::{Epoch, Incarnation, MemberName, Revision};
use super::wal::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// An order to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Changes the dynamic configuration.
    Configure {
        /// A JSON object as text.
        config: String,
        /// Replaces the configuration instead of merging into it.
        whole: bool,
        /// Only if the configuration matches one of these entity tags (`If-Match`); `None` matches any.
        if_match: Option<String>,
    },
    /// Moves primacy to another member, now or at a scheduled time.
    Handover(SwitchoverOrder),
    /// Cancels the scheduled switchover.
    CancelHandover,
    /// Removes a member from the cluster.
    Remove {
        /// Its name.
        member: String,
        /// Also if the cluster could not survive another failure afterwards.
        force: bool,
    },
    /// Allows a removed member to join again.
    Add {
        /// Its name.
        member: String,
    },
    /// Changes nothing: a linearizable read of the current revision, whichever node receives it.
    Look,
    /// Bootstraps the database cluster although these members have not reported.
    Bootstrap {
        /// Their names or addresses.
        without: Vec<String>,
    },
    /// Ends a standby cluster: it gets a primary.
    PromoteCluster {
        /// Where the other cluster's primary stopped, as its `demote-cluster` printed it; `None`: the operator knows that there is
        /// none.
        token: Option<String>,
    },
    /// Begins, continues or ends a major upgrade.
    Upgrade(UpgradeOrder),
}

/// A step of a major upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeOrder {
    /// An operator wants second servers of another major version.
    Start {
        /// The version.
        to: u32,
        /// Their TCP port; `None`: the one after the primary's.
        port: Option<u16>,
    },
    /// An operator wants the servers to change places.
    Switch {
        /// Only if the second servers are the way back, or only if they are not.
        back: bool,
    },
    /// An operator wants the second servers to go.
    Finish,
    /// The primary's second server follows it.
    Ready {
        /// The node.
        member: MemberName,
        /// The revision at which it was asked for.
        since: Revision,
        /// Its copy of the data.
        copy: Incarnation,
        /// Its system identifier and timeline.
        leads: (u64, Timeline),
    },
    /// The primary has stopped, and its second server has everything.
    Complete {
        /// The primary.
        member: MemberName,
        /// Its epoch.
        epoch: Epoch,
        /// How many of the second servers that are ready have everything, too.
        standbys: u32,
    },
    /// The servers cannot change places.
    Failed {
        /// The primary.
        member: MemberName,
        /// The revision at which the second servers were asked for.
        since: Revision,
        /// Why.
        why: String,
    },
    /// An operator wants the data upgraded where it is, while the primary is stopped.
    InPlace {
        /// The version.
        to: u32,
    },
    /// A node's second server is a standby of the primary's.
    Follows {
        /// The node.
        member: MemberName,
        /// Its copy of the data.
        copy: Incarnation,
        /// The copy that it follows.
        of: Incarnation,
    },
}

/// An order to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeOrder {
    /// Reports whether this node could work with a changed dynamic configuration.
    Vet {
        /// A JSON object as text.
        config: String,
        /// Replaces the configuration instead of merging into it.
        whole: bool,
    },
    /// Reads the configuration file again.
    Reload,
    /// Restarts PostgreSQL, at once or at a scheduled time, if the request's conditions hold.
    Restart {
        /// The request, a JSON object as text.
        request: String,
    },
    /// Cancels the scheduled restart.
    CancelRestart,
    /// Replaces the data directory with a new copy.
    Reinitialize {
        /// Cancels a running operation first.
        force: bool,
        /// Copies from the primary instead of a replica.
        from_leader: bool,
    },
    /// Promises a primary that no voter answers not to take over from it (failsafe mode).
    KeepPrimary {
        /// The primary.
        primary: String,
        /// Its epoch.
        epoch: Epoch,
        /// For how long, milliseconds.
        ttl_ms: u64,
        /// The end of its WAL.
        position: Lsn,
    },
    /// Says what stands in the way of an upgrade on this node.
    VetUpgrade {
        /// The major version.
        to: u32,
    },
    /// Compares the rows of this primary with those of its second server.
    CompareVersions,
    /// Says what stands in the way of an upgrade in place on this node.
    VetInPlace {
        /// The major version.
        to: u32,
    },
    /// Sends a piece of what an upgrade in place has changed, in base64.
    ReadDifference {
        /// The upgraded copy of the data.
        copy: Incarnation,
        /// Where the piece begins, bytes.
        offset: u64,
    },
}

/// An order forwarded to the member that it is for. It may take longer than a message, so its outcome is polled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedOrder {
    /// Random number that identifies this order.
    pub ticket: u64,
    /// The member has certainly not received this order before.
    pub begins: bool,
    /// The order.
    pub order: NodeOrder,
}

/// A request for a switchover or failover, not checked yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwitchoverOrder {
    /// Requested by `POST /failover`, not `POST /switchover`.
    pub failover: bool,
    /// The current primary.
    pub leader: Option<String>,
    /// The new primary.
    pub candidate: Option<String>,
    /// Scheduled time, ISO 8601 with a time zone; `None` begins at once.
    pub scheduled_at: Option<String>,
    /// Acknowledged commits may be lost.
    pub accept_data_loss: bool,
}

/// How an order has ended, by what its sender does next. The REST API translates it to Patroni's status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderStatus {
    /// It was carried out.
    Done,
    /// It is scheduled or under way.
    Accepted,
    /// The request is malformed: correct it.
    Invalid,
    /// A value cannot be used: correct it.
    Unsuitable,
    /// What it names does not exist.
    NotFound,
    /// Another change is in its way: look at that one first.
    Conflict,
    /// The state of the cluster does not allow it.
    NotPossible,
    /// It must be sent to the member itself.
    WrongNode,
    /// This node has tried, and failed.
    Failed,
    /// Another server did not answer as required.
    PeerFailed,
    /// It was not carried out, and may succeed later.
    Unavailable,
    /// It may or may not have been carried out: check before repeating it.
    #[serde(other)]
    Unknown,
}

impl OrderStatus {
    /// The outcome in one word, for the log.
    pub fn word(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Accepted => "accepted",
            Self::Failed | Self::PeerFailed | Self::Unavailable => "failed",
            Self::Unknown => "unknown",
            _ => "refused",
        }
    }
}

/// The result of an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderResponse {
    /// How it has ended.
    pub status: OrderStatus,
    /// One sentence for people, or a JSON document.
    pub text: String,
    /// `text` is JSON.
    pub json: bool,
    /// The revision that contains the change; a node that has applied it shows the change.
    pub revision: Revision,
}

impl OrderResponse {
    /// A result with a sentence.
    pub fn text(status: OrderStatus, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
            json: false,
            revision: Revision(0),
        }
    }

    /// A result with a JSON document.
    pub fn json(status: OrderStatus, text: impl Into<String>) -> Self {
        Self {
            json: true,
            ..Self::text(status, text)
        }
    }

    /// The same result with this revision.
    pub fn at(self, revision: Revision) -> Self {
        Self { revision, ..self }
    }
}
