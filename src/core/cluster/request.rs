//! Operators' requests to the cluster or to one node, and their results.
//!
//! A request is forwarded at most once: to the Raft leader, which checks it against the agreed state and proposes the
//! change, or to the one member that it is for. Nothing here is replicated.

use super::ids::{Epoch, Incarnation, MemberName, Revision};
use super::procedure::TargetPrimary;
use super::wal::Lsn;
use serde::{Deserialize, Serialize};

/// A request to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// Changes the dynamic configuration.
    Configure {
        /// A JSON object as text.
        config: String,
        /// Replaces the configuration instead of merging into it.
        whole: bool,
        /// Only if the configuration matches one of these entity tags (`If-Match`); `None` matches any.
        if_match: Option<String>,
        /// The daemon has sealed it for root or its own user. No other request changes the seal, or what that covers.
        #[serde(default)]
        is_sealed: bool,
    },
    /// Moves primacy to another member, now or at a scheduled time.
    Switchover(SwitchoverRequest),
    /// Cancels the scheduled switchover.
    CancelSwitchover,
    /// Removes a member from the cluster.
    Remove {
        /// Its name.
        member: String,
        /// Also if the cluster could not survive another failure afterwards.
        force: bool,
        /// Only check the request, and describe its effect on the votes.
        #[serde(default)]
        dry_run: bool,
    },
    /// Allows a removed member to join again.
    Add {
        /// Its name.
        member: String,
    },
    /// Changes nothing: a linearizable read of the current revision, whichever node receives it.
    #[serde(rename = "Look")]
    ReadRevision,
    /// Bootstraps the database cluster although these members have not reported.
    Bootstrap {
        /// Their names or addresses.
        without: Vec<String>,
    },
    /// Promotes a standby cluster, or changes its relation to another one.
    Site(SiteRequest),
    /// Begins, continues or ends a major upgrade.
    Upgrade(UpgradeRequest),
    /// Takes a backup, or begins or ends a restore.
    Backup(super::backup::BackupRequest),
    /// Confirms that the cluster from whose repository this one was created is gone.
    ResumeBackups,
    /// Starts a rolling restart.
    RollingRestart {
        /// The members to restart; empty for all that hold data.
        members: Vec<String>,
        /// The conditions and the timeout, as in [`NodeRequest::Restart`].
        request: String,
    },
    /// Cancels the procedure with this id.
    CancelProcedure(Revision),
    /// Drains a member, or tells how far that is.
    Drain(DrainRequest),
    /// Ends the drain of a member, or tells why it is not redundant yet.
    Undrain {
        /// Its name.
        member: String,
        /// As in [`DrainRequest`].
        is_follow_up: bool,
    },
}

/// A request to drain a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRequest {
    /// Its name.
    pub member: String,
    /// For how long after the beginning of the drain its long transactions are awaited, milliseconds.
    pub grace_ms: u64,
    /// The run of its daemon, if that asks because it stops.
    pub until_restart_of: Option<u64>,
    /// The request was accepted before, and only asks for the progress. It must not undo what another client has done since.
    pub is_follow_up: bool,
}

impl DrainRequest {
    /// For how long a client repeats the request after its last progress, whatever the answer, milliseconds. The drain itself moves the
    /// Raft leader, and a busy member can seem unreachable.
    pub const PATIENCE_MS: u64 = 10_000;
}

/// A request that concerns another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteRequest {
    /// Promotes this cluster with the other one's token.
    Promote(super::SiteToken),
    /// Promotes it in place of a cluster that an operator has declared lost.
    TakeOver,
    /// Promotes it as an independent cluster; the other one keeps its primary.
    Detach,
    /// Issues the token of a demotion that could not identify its recipient.
    Issue(super::ClusterId),
    /// Gives up a token for good, and issues one for its sender.
    Decline(super::SiteToken),
    /// Stops polling a cluster.
    Forget(super::ClusterId),
}

/// A request of an operator or a node that concerns a major upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeRequest {
    /// Starts an upgrade.
    Start {
        /// The new major version.
        to: u32,
        /// TCP port of the target instances; `None` for the one after the primary's.
        port: Option<u16>,
        /// Upgrades the data where it is, while the primary is stopped.
        in_place: bool,
        /// The names of the losses and risks that the operator accepts.
        consents: Option<Vec<String>>,
    },
    /// Has the target instances take over.
    Cutover {
        /// Whether they are expected to have the old version.
        rollback: bool,
        /// The tables whose rows may differ between the versions.
        #[serde(default)]
        accepted_tables: Vec<String>,
    },
    /// Ends the upgrade with the version that clients use.
    Finish,
    /// From the primary: its target instance of this generation is complete.
    PrimaryReady(TargetPrimary, Revision),
    /// From a standby: its target instance is a standby of the primary's.
    StandbyReady {
        /// The node.
        member: MemberName,
        /// Its copy of the data.
        copy: Incarnation,
        /// The copy that it follows.
        of: Incarnation,
    },
    /// From the primary: it has stopped, and its target instance has all commits.
    Complete {
        /// Its epoch.
        epoch: Epoch,
        /// How many of the target's standbys have them, too.
        standbys: u32,
    },
    /// From the primary: the cutover in this epoch has failed, for this reason.
    Abandon(Epoch, String),
}

/// A request to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Reports whether this node could work with a changed dynamic configuration.
    ValidateConfig {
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
    /// Lists the backups in the first repository that is usable.
    ListBackups,
    /// Lists those in this one.
    ListBackupsIn(super::Repo),
    /// Lists what a switchover would lose: unlogged tables, and the sessions that the proxies cannot move.
    CheckSessionMoves,
    /// Searches the archived WAL for transactions that dropped, truncated or emptied tables.
    FindLosses {
        /// From this time on, microseconds since 1970.
        since_us: i64,
        /// The number of rows from which a `DELETE` counts.
        min_rows: u64,
        /// Up to this time.
        until_us: Option<i64>,
        /// A part of the names of the tables or databases.
        name: Option<String>,
    },
    /// Reports what prevents an upgrade on this node.
    CheckUpgrade {
        /// The new major version.
        to: u32,
        /// Whether it is an upgrade in place.
        in_place: bool,
    },
    /// Repeats the rehearsals of its capabilities now.
    Rehearse {
        /// Also verifies the checksums of all pages.
        scrub: bool,
    },
    /// Tells this primary that `matriarch drill` is about to kill its server, so that the history can say so.
    AnnounceCrash,
    /// Compares the rows of this primary with those of its target instance.
    CompareVersions,
    /// Sends a piece of what an upgrade in place has changed, in base64.
    ReadDifference {
        /// The upgraded copy of the data.
        copy: Incarnation,
        /// Where the piece begins, bytes.
        offset: u64,
    },
}

/// A request forwarded to the member that it is for. It may take longer than a message, so its outcome is polled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedRequest {
    /// Random number that identifies this request.
    pub ticket: u64,
    /// The member has certainly not received this request before.
    pub begins: bool,
    /// The request.
    pub order: NodeRequest,
}

/// A request for a switchover or failover, not checked yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwitchoverRequest {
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

/// How a request has ended, by what its sender does next. The REST API translates it to Patroni's status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ResultCode {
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
    /// The state of the cluster does not allow it yet; it may succeed in a moment.
    NotYet,
    /// It could lose acknowledged commits: repeat it with the operator's consent.
    DataLoss,
    /// The same, but the candidate may catch up in a moment.
    NotCaughtUp,
    /// The node file is invalid and was not reloaded: correct it.
    NotReloaded,
    /// PostgreSQL was stopped, and did not come back as required.
    RestartFailed,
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

impl std::fmt::Display for ResultCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

impl ResultCode {
    /// The HTTP header that carries it, because several share one of Patroni's status codes.
    pub const HEADER: &str = "matriarch-status";

    /// Whether the same request may succeed in a moment.
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::NotYet | Self::NotCaughtUp)
    }

    /// The outcome in one word, for the log.
    pub fn word(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Accepted => "accepted",
            Self::Failed | Self::RestartFailed | Self::PeerFailed | Self::Unavailable => "failed",
            Self::Unknown => "unknown",
            _ => "refused",
        }
    }
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestResult {
    /// How it has ended.
    pub status: ResultCode,
    /// One sentence for people, or a JSON document.
    pub text: String,
    /// `text` is JSON.
    pub json: bool,
    /// The revision that contains the change; a node that has applied it shows the change.
    pub revision: Revision,
    /// The id of the procedure that it has started or changed.
    pub procedure: Option<Revision>,
}

impl RequestResult {
    /// The status code with which Patroni answers in the same case.
    pub fn http_status(&self) -> u16 {
        match self.status {
            ResultCode::Done => 200,
            ResultCode::Accepted | ResultCode::NotReloaded => 202,
            ResultCode::Invalid => 400,
            ResultCode::Unsuitable => 422,
            ResultCode::NotFound => 404,
            ResultCode::Conflict => 409,
            ResultCode::NotPossible | ResultCode::NotYet | ResultCode::DataLoss | ResultCode::NotCaughtUp => {
                412
            }
            ResultCode::WrongNode => 421,
            ResultCode::Failed => 500,
            ResultCode::PeerFailed => 502,
            ResultCode::Unavailable | ResultCode::RestartFailed | ResultCode::Unknown => 503,
        }
    }

    /// A result with a sentence.
    pub fn text(status: ResultCode, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
            json: false,
            revision: Revision(0),
            procedure: None,
        }
    }

    /// A result with a JSON document.
    pub fn json(status: ResultCode, text: impl Into<String>) -> Self {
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
