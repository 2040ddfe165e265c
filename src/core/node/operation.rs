//! The operations on PostgreSQL as data: what is to be done, and with what. `node/operations` carries them out.

use crate::cluster::{
    DataMove, Endpoint, Epoch, Failure, Fork, Incarnation, Lsn, MemberName, Promise, Revision, Settings,
    StandbyCluster, SyncProof, Timeline, Upgrade, WalEnd, waits_for_standbys,
};
use crate::decide::sync::BLOCKING_NAMES;
use crate::node::slots::{CopySettings, LogicalSlots, MissingSlots, SlotWork};
use crate::node::{ForkProof, SlotOwners};
use crate::postgres::{ClusterHistory, DataDir, Probe, Proof, Remaining, Tablespace, Upstream, WalOnDisk};
use crate::procedure::upgrade::duty::{TargetDuty, TargetOutcome};
use serde::Serialize;
use std::sync::Arc;

/// The dynamic configuration that comes with data from which a cluster may be bootstrapped; JSON text.
#[derive(Clone, Debug, PartialEq)]
pub enum FirstConfig {
    /// This cluster has saved it beside its data.
    Own(String),
    /// It is that of a server which is adopted, or of a backup.
    Imported(String),
}

/// The configuration that PostgreSQL should have.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredConfig {
    /// Dynamic configuration.
    pub settings: Arc<Settings>,
    /// The members that `pg_hba.conf` must admit.
    pub members: Vec<crate::cluster::MemberHosts>,
    /// The server to stream from.
    pub upstream: Option<Upstream>,
    /// `synchronous_standby_names`; `None` in asynchronous mode.
    pub names: Option<String>,
    /// The slots of the standbys that may be elected: no logical replication may be ahead of them. `None` without such standbys.
    pub counted_slots: Option<String>,
    /// The cluster that a standby leader follows.
    pub standby_cluster: Option<Box<StandbyCluster>>,
    /// The settings for a standby's copies of logical slots.
    pub slot_copies: CopySettings,
    /// Whether there is no primary to stream from: frequent attempts would only fill the logs of both servers.
    pub is_primary_gone: bool,
    /// Whether a new primary accepts no clients until a standby streams from it.
    pub is_awaited: bool,
    /// What `restore_command` may fetch.
    pub restore: crate::postgres::RestoreGate,
    /// Whether clients may only read, because another server is about to take over.
    pub closes: bool,
    /// Whether logins wait, because this restarted primary may have rows that no standby has.
    pub holds_logins: bool,
    /// What the server publishes for other clusters.
    pub cluster: Option<Box<crate::cluster::ClusterInfo>>,
}

impl DesiredConfig {
    /// Whether commits do not wait for standbys under this configuration.
    pub fn is_nameless(&self) -> bool {
        self.names.as_ref().is_none_or(String::is_empty)
    }

    /// Whether a standby may be promoted before this configuration is in force. Until then it acknowledges no commit, sends nothing to
    /// a logical consumer, and publishes the same to other clusters.
    pub fn may_follow_promotion(&self, standby: &Probe) -> bool {
        let found = &standby.in_force;
        let published = self
            .cluster
            .as_ref()
            .and_then(|info| serde_json::to_string(info).ok());
        found.names == BLOCKING_NAMES
            && waits_for_standbys(&found.commits)
            && standby.logical_slots.is_empty()
            && found.cluster == published
    }
}

/// The server to copy from, and what may be removed for the copy.
#[derive(Clone, Debug)]
pub struct Source {
    /// Address of the server. `None`: there is none, and only a method that works without it can be used.
    pub at: Option<Endpoint>,
    /// Its tablespaces.
    pub spaces: Vec<Tablespace>,
    /// The system identifier that the copy must have.
    pub system_id: Option<u64>,
    /// How many copies were made since this node last streamed: the methods that made them are skipped.
    pub made: usize,
    /// The methods to use, by name; empty: the configured ones.
    pub methods: Vec<String>,
    /// Whether an operator or a setting allows removing the old data first if there is no room for both.
    pub may_remove: bool,
    /// Whether a restore from the repository may overwrite the old data.
    pub reuses_old: bool,
    /// Whether the old data is never removed: it has commits that the source lacks, or the source is another database cluster.
    pub keeps_old: bool,
    /// A replication slot to create on the server if it is missing.
    pub slot: Option<String>,
    /// The cluster's timeline, if the backup repository is tried before the server.
    pub repository: Option<Timeline>,
}

/// Why and how PostgreSQL is stopped cleanly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// A standby stops before its data is rewound or replaced, or because this node is no member (`why`).
    Standby {
        /// Why it is stopped permanently.
        why: Option<String>,
    },
    /// The daemon stops.
    Leaving {
        /// Time for a fast shutdown, seconds.
        patience_s: u64,
        /// Whether a standby is waiting to take over.
        has_standby: bool,
    },
    /// Another member becomes primary.
    Switchover {
        /// `switchover` or `failover`.
        word: &'static str,
        /// The next primary.
        to: MemberName,
    },
    /// An operator requested a restart of the primary of this epoch.
    Restart(Epoch),
    /// Another process has begun to stop it.
    Begun,
    /// The primary stops to follow the primary of another cluster.
    Demoted,
}

/// What a primary is stopped for.
#[derive(Clone, Debug, PartialEq)]
pub enum Before {
    /// A restart, or the shutdown of the daemon.
    Restart,
    /// Any planned stop, for which the standbys must catch up next.
    CatchUp,
    /// A switchover or failover to this member.
    Switchover(MemberName),
    /// Other data replaces its own.
    Cutover(Cutover),
}

/// What replaces the primary's data.
#[derive(Clone, Debug, PartialEq)]
pub enum Cutover {
    /// The target instance of an upgrade or of its rollback.
    Upgrade(VersionChange),
    /// The copy of a restore, which ends this epoch.
    Restore(Epoch),
}

/// How the target instance takes over from the primary.
#[derive(Clone, Debug, PartialEq)]
pub struct VersionChange {
    /// The primary's epoch.
    pub epoch: Epoch,
    /// The upgrade, as it is agreed.
    pub upgrade: Box<Upgrade>,
    /// Dynamic configuration.
    pub settings: Arc<Settings>,
    /// Members that need a replication slot.
    pub slots: Vec<MemberName>,
    /// How many standbys must have everything that the target instance has.
    pub standbys: u32,
}

/// An operation on the target instance of a major upgrade.
#[derive(Clone, Debug)]
pub struct TargetWork {
    /// What is to be done.
    pub duty: TargetDuty,
    /// The upgrade, unless its cleanup has begun.
    pub upgrade: Option<Upgrade>,
    /// Dynamic configuration.
    pub settings: Arc<Settings>,
    /// The tablespaces of the primary.
    pub spaces: Vec<Tablespace>,
}

/// The server of a standby that is to be promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standby {
    /// It runs, and its commits would wait for standbys at once.
    Armed,
    /// It runs, and needs [`Operation::ArmStandby`] first.
    Unarmed,
    /// It was stopped because it accepted no connections.
    Stopped,
}

/// An operation on PostgreSQL. It continues while the duty asks for the same, and is aborted otherwise.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Inspect the data directory; with `founding` also the configuration for a cluster bootstrapped from it.
    Inspect {
        /// Whether no database cluster is agreed on yet.
        founding: bool,
    },
    /// Read the end of a stopped server's WAL.
    ReadEnd {
        /// A position near it.
        near: Option<Lsn>,
        /// How much a running standby has received, or a stopped server had flushed.
        received: Option<Lsn>,
        /// The newest timeline known in the data directory.
        timeline: Option<Timeline>,
    },
    /// Move the remains of an interrupted creation aside.
    Clear,
    /// Create the database cluster, or use the existing one, and serve as primary in this epoch.
    Bootstrap {
        /// The epoch.
        epoch: Epoch,
        /// Its configuration.
        wanted: DesiredConfig,
        /// Whether there is no data yet.
        create: bool,
        /// The newest timeline of any other member's data: a restored backup must come to a later one.
        others: Option<Timeline>,
        /// If the data is a standby's: the timeline on which its WAL ends.
        promotes_from: Option<Timeline>,
    },
    /// Make an adopted primary the first primary of this cluster.
    Adopt {
        /// The epoch.
        epoch: Epoch,
        /// Its configuration.
        wanted: DesiredConfig,
    },
    /// Start the stopped primary again, in this epoch.
    Restart {
        /// The epoch.
        epoch: Epoch,
        /// Its configuration.
        wanted: DesiredConfig,
        /// The end of its WAL, which crash recovery must reach.
        end: Option<WalEnd>,
        /// Time allowed for the start if an operator chose one, seconds.
        timeout_s: Option<u64>,
    },
    /// Promote the running standby.
    Promote {
        /// The epoch.
        epoch: Epoch,
        /// Its configuration.
        wanted: DesiredConfig,
        /// The timeline before the promotion, and the one that it must reach.
        timelines: (Timeline, Timeline),
        /// The position that its replay must reach.
        min_lsn: Option<Lsn>,
        /// Members that need a replication slot.
        slots: Vec<MemberName>,
        /// What decides which copies of logical replication slots are kept.
        copies: Box<(SlotOwners, ForkProof)>,
        /// The state in which its server is.
        standby: Standby,
    },
    /// Make sure that commits on this postmaster would wait for standbys from the moment of its promotion.
    ArmStandby(i32),
    /// Continue with a primary that ran on while the daemon was restarted.
    ContinuePrimary {
        /// Its epoch.
        epoch: Epoch,
        /// Its agreed timeline.
        timeline: Option<Timeline>,
    },
    /// Archive these of the segments that a stopped former primary has queued.
    ArchiveRemaining(Remaining),
    /// Start as a standby. The position is the end of its WAL, if the agreed history leaves its timeline there.
    StartStandby(DesiredConfig, Option<WalEnd>),
    /// Write changed settings, such as the primary to stream from, and reload them.
    Configure {
        /// The configuration.
        wanted: DesiredConfig,
        /// Whether the server accepts connections.
        answers: bool,
    },
    /// Maintain the replication slots of a serving primary, and write its first checkpoint.
    MaintainPrimary {
        /// Whether the checkpoint is still to be written.
        checkpoint: bool,
        /// The slots, if their maintenance is due.
        work: Option<Box<SlotWork>>,
    },
    /// Maintain the replication slots that a standby keeps.
    SyncStandbySlots(Box<SlotWork>),
    /// Restart a standby, and copy logical replication slots from the primary meanwhile.
    CopySlots {
        /// The configuration.
        wanted: Box<DesiredConfig>,
        /// The slots to copy, and the primary that has them.
        missing: Option<MissingSlots>,
        /// The slots to remove.
        stranded: Vec<String>,
    },
    /// Fulfil the fencing promise of this epoch: end the stream, and read the end of the WAL.
    Promise {
        /// The epoch.
        epoch: Epoch,
        /// Its configuration, without a server to stream from.
        wanted: DesiredConfig,
        /// Whether PostgreSQL runs.
        running: bool,
        /// The end of a stopped server's WAL, as far as it is known.
        near: Option<Lsn>,
    },
    /// End what keeps a standby from following the primary: a WAL receiver that does not exit, and conflicting queries.
    Unblock {
        /// Whether sessions that conflict with recovery are terminated.
        readers: bool,
    },
    /// Prove that the synchronous standbys have received all WAL.
    Prove {
        /// The change that is proved.
        synced: SyncProof,
        /// How.
        proof: Proof,
        /// It omits a checkpoint that the change requires, so it only opens the gate, and a complete proof follows.
        is_barrier_only: bool,
    },
    /// Restart a standby at an operator's request.
    RestartStandby {
        /// Its configuration.
        wanted: DesiredConfig,
        /// Time allowed for the start, seconds.
        timeout_s: u64,
        /// The logical slots to copy meanwhile.
        missing: Option<MissingSlots>,
    },
    /// Check whether a standby's replay is paused because a setting is lower than the primary's, and if so restart it.
    RestartForParameters(DesiredConfig),
    /// Prepare the stop of the primary of this epoch while it serves: a checkpoint, and whatever else a cutover needs.
    Prepare {
        /// The epoch.
        epoch: Epoch,
        /// What it is stopped for.
        before: Before,
        /// How long the open transactions are awaited before the long ones are terminated, ms; `None` leaves them to the stop.
        grace_ms: Option<u64>,
    },
    /// Stop at once, for this reason.
    Fence(String),
    /// Stop cleanly.
    Stop(Stop),
    /// Replace the data by a copy of another server's.
    Clone {
        /// The other server.
        from: Source,
        /// Identifies the new copy.
        copy: Incarnation,
        /// Tells which WAL is discarded.
        history: ClusterHistory,
        /// Why it is needed.
        why: String,
    },
    /// Rewind the data to the point where it diverged from the primary's.
    Rewind {
        /// The primary.
        from: Endpoint,
        /// Identifies the data afterwards.
        copy: Incarnation,
        /// Tells which WAL is discarded.
        history: ClusterHistory,
        /// Why it is needed.
        why: String,
    },
    /// Stop the primary, and have the cluster agree that other data replaces its own.
    Cutover {
        /// Which data.
        cutover: Cutover,
        /// The primary's configuration.
        wanted: DesiredConfig,
    },
    /// Exchange the data directories of the two instances, in this generation of the upgrade.
    Exchange(Revision),
    /// Move data into or out of the data directory for a restore.
    MoveData(DataMove),
    /// Work on the target instance only.
    Target(Box<TargetWork>),
}

/// Which operations may run at the same time: one in each slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    /// Everything that changes PostgreSQL's state.
    Main,
    /// The proof of the synchronous standbys: it may wait for standbys that operations in `Main` serve.
    Proof,
    /// The checkpoint before a stop: this node still serves.
    Checkpoint,
    /// Work on an auxiliary instance.
    Auxiliary,
}

impl Operation {
    /// Where it runs.
    pub fn slot(&self) -> Slot {
        match self {
            Self::Prove { .. } | Self::ArmStandby(_) => Slot::Proof,
            Self::Prepare { .. } => Slot::Checkpoint,
            Self::Target(_) => Slot::Auxiliary,
            _ => Slot::Main,
        }
    }

    /// Whether it ends the postmaster.
    pub fn stops(&self) -> bool {
        matches!(
            self,
            Self::Fence(_)
                | Self::Stop(_)
                | Self::RestartStandby { .. }
                | Self::RestartForParameters(_)
                | Self::CopySlots { .. }
                | Self::Cutover { .. }
                | Self::Exchange(_)
                | Self::MoveData(_)
        )
    }

    /// Whether it may be aborted for a more urgent one.
    pub fn may_abort(&self) -> bool {
        !matches!(
            self,
            Self::Fence(_)
                | Self::Stop(_)
                | Self::Inspect { .. }
                | Self::ReadEnd { .. }
                | Self::ContinuePrimary { .. }
                | Self::Cutover { .. }
                | Self::Exchange(_)
                | Self::MoveData(_)
        )
    }

    /// Whether it may change PostgreSQL's settings. No probe is compared with them meanwhile.
    pub fn configures(&self) -> bool {
        !matches!(
            self,
            Self::Inspect { .. }
                | Self::ReadEnd { .. }
                | Self::ContinuePrimary { .. }
                | Self::Clear
                | Self::ArchiveRemaining(_)
                | Self::Prove { .. }
                | Self::ArmStandby(_)
                | Self::MaintainPrimary { .. }
                | Self::SyncStandbySlots(_)
                | Self::Unblock { .. }
                | Self::Prepare { .. }
        )
    }

    /// The epoch in which it makes PostgreSQL the primary.
    pub fn epoch(&self) -> Option<Epoch> {
        match self {
            Self::Bootstrap { epoch, .. }
            | Self::Adopt { epoch, .. }
            | Self::Restart { epoch, .. }
            | Self::Promote { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }

    /// Its kind.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Inspect { .. } => Kind::Inspect,
            Self::ReadEnd { .. } => Kind::ReadEnd,
            Self::Clear => Kind::Clear,
            Self::Bootstrap { .. } | Self::Adopt { .. } => Kind::Bootstrap,
            Self::Restart { .. } | Self::RestartStandby { .. } => Kind::Restart,
            Self::Promote { .. } => Kind::Promote,
            Self::ContinuePrimary { .. } => Kind::Resume,
            Self::ArchiveRemaining(_) => Kind::Archive,
            Self::StartStandby(..) => Kind::Start,
            Self::Configure { .. } => Kind::Configure,
            Self::MaintainPrimary { .. } => Kind::Maintain,
            Self::SyncStandbySlots(_) => Kind::SyncSlots,
            Self::CopySlots { .. } => Kind::CopySlots,
            Self::Promise { .. } => Kind::Promise,
            Self::Unblock { .. } => Kind::Unblock,
            Self::Prove { .. } => Kind::Prove,
            Self::ArmStandby(_) => Kind::Restartpoint,
            Self::RestartForParameters(_) => Kind::RemedialRestart,
            Self::Prepare { .. } => Kind::Checkpoint,
            Self::Fence(_) => Kind::Fence,
            Self::Stop(_) => Kind::Stop,
            Self::Clone { .. } => Kind::Clone,
            Self::Rewind { .. } => Kind::Rewind,
            Self::Cutover { .. } => Kind::Cutover,
            Self::Exchange(_) | Self::MoveData(_) => Kind::Exchange,
            Self::Target(_) => Kind::Target,
        }
    }
}

/// The kinds of [`Operation`], by which retries are postponed. Messages show them in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "each is described at its operation")]
pub enum Kind {
    Inspect,
    ReadEnd,
    Clear,
    Bootstrap,
    Restart,
    Promote,
    Resume,
    Archive,
    Start,
    Configure,
    Maintain,
    SyncSlots,
    CopySlots,
    Promise,
    Unblock,
    Prove,
    Restartpoint,
    RemedialRestart,
    Checkpoint,
    Fence,
    Stop,
    Clone,
    Rewind,
    Cutover,
    Exchange,
    Target,
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// Result of an operation.
#[derive(Clone, Debug)]
pub enum OperationResult {
    /// The data directory was inspected. Existing data may come with a dynamic configuration.
    Inspected(DataDir, Option<FirstConfig>),
    /// The end of the WAL was read, and where its timeline began.
    End(Option<WalOnDisk>, Option<Fork>),
    /// The end of the WAL was not read, because the database cluster has disappeared since it was inspected.
    DataGone,
    /// PostgreSQL is primary in this epoch, on a timeline that began there.
    Promoted(Epoch, Option<Fork>),
    /// PostgreSQL did not become primary; whatever was started has been stopped.
    NotPromoted(Epoch, String),
    /// The operator's script refused the promotion; nothing was changed.
    Declined(Epoch, String),
    /// The fencing promise is fulfilled.
    Promised(Promise),
    /// A standby was started: by `StartStandby`, `RestartStandby`, `RestartForParameters` or `CopySlots`.
    Started {
        /// Whether it runs with higher values than configured; the configured ones take effect at its next start.
        raised: bool,
    },
    /// A clone was made from the backup repository, and lies on the history of the cluster's timeline.
    RestoredBackup,
    /// The replication slots were maintained.
    SlotsMaintained(Box<LogicalSlots>),
    /// An operation on the target instance succeeded.
    Target(TargetOutcome),
    /// An operation without a result succeeded.
    Succeeded,
    /// An operation without a result failed.
    Failed(Failure),
}
