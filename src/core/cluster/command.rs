//! Commands that enter the Raft log. Each names the revision and the rule on which it was decided.

use super::history::Promotion;
use super::ids::{Epoch, Incarnation, MemberName, Revision};
use super::member::{Fitness, MemberInfo};
use super::procedure::Procedure;
use super::remote::{ClusterId, ClusterInfo, Handover};
use super::switchover::Switchover;
use super::sync::Quorum;
use super::wal::{Timeline, WalEnd};
use super::wal_check::WalCheck;
use serde::{Deserialize, Serialize};

/// Identifies one leadership: a Raft leader in one term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// Raft term.
    pub term: u64,
    /// The leader's Raft id.
    pub node: u64,
}

/// One decision, as it enters the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The revision on which the decision was made; the command is `Stale` if the state has changed since. `None`
    /// accepts any revision; leaders always name one.
    pub expected: Option<Revision>,
    /// The vote under which the proposer led when it decided. The command is `Stale` if its log entry was written
    /// under another vote, because another leader may have granted leases in between.
    pub vote: Vote,
    /// Name of the rule that decided it.
    pub rule: String,
    /// The reason, for people.
    pub reason: String,
    /// Wall clock of the proposer, milliseconds since 1970; for people, and for [`super::State::impaired_at_ms`].
    pub at_ms: u64,
    /// The write pauses that members have measured and that the history lacks, for people; see [`super::Monitoring::write_pause`]. They
    /// are not worth a command of their own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub write_pauses: Vec<(Epoch, u64)>,
    /// Whether the primary, when it was last measured, could acknowledge commits that its standbys or its disk lacked; for people.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_weak_commits: bool,
    /// Whether `matriarch drill` has killed the primary; for people.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drill: bool,
    /// The change.
    pub act: Act,
}

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Act {
    /// A member joins, or changes its own description.
    Register(MemberInfo),
    /// `member` may create the database cluster in `epoch`, with this dynamic configuration.
    Bootstrap {
        /// The member that creates it.
        member: MemberName,
        /// Its epoch.
        epoch: Epoch,
        /// Dynamic configuration as JSON text.
        config: String,
        /// Its `ttl`, milliseconds.
        ttl_ms: u64,
    },
    /// The database cluster exists; only `ChangeVersion` and `AdoptUpstream` change its system identifier.
    Initialized {
        /// The member that created it.
        member: MemberName,
        /// The epoch in which it was created.
        epoch: Epoch,
        /// Database system identifier.
        system_id: u64,
        /// Its timeline.
        timeline: Timeline,
    },
    /// `member` becomes primary in `epoch` by promotion to the reserved `timeline`. The synchronous modes use `Elect` instead.
    Promote {
        /// The new primary.
        member: MemberName,
        /// The new epoch.
        epoch: Epoch,
        /// The timeline that it must reach.
        timeline: Timeline,
        /// The position that its replay must reach; see [`super::State::min_wal`].
        min_wal: Option<WalEnd>,
    },
    /// The last holder starts PostgreSQL again as primary in a new epoch, on the same timeline.
    Restart {
        /// The primary.
        member: MemberName,
        /// The new epoch.
        epoch: Epoch,
    },
    /// The primary of an epoch has reached its timeline.
    Promoted(Promotion),
    /// Records the result of comparing a member's WAL with the others'.
    CheckWal {
        /// The member.
        member: MemberName,
        /// The result; `None` if nothing speaks against its WAL.
        check: Option<WalCheck>,
    },
    /// A member gained or lost its fitness for promotion.
    #[serde(rename = "Judge")]
    SetFitness {
        /// The member.
        member: MemberName,
        /// Its new fitness.
        fitness: Fitness,
    },
    /// Records whether a standby sorts differently from the primary.
    SetCollationMismatch {
        /// The member.
        member: MemberName,
        /// A collation that differs; `None` if none does any more.
        collation: Option<String>,
    },
    /// Replaces the dynamic configuration.
    Configure {
        /// The complete new configuration as JSON text.
        config: String,
        /// Its `ttl`, milliseconds.
        ttl_ms: u64,
        /// Its `pause`.
        paused: bool,
    },
    /// Every lease granted under an older, longer ttl has expired.
    TtlSettled {
        /// The current ttl, milliseconds.
        ttl_ms: u64,
    },
    /// Removes a member from the state.
    Forget {
        /// The member.
        member: MemberName,
    },
    /// Ends the current epoch for good: its lease is not renewed, and every copy of the data promises not to stream
    /// from an epoch below the new one.
    Fence {
        /// The new epoch.
        epoch: Epoch,
    },
    /// `member` becomes primary by promotion where commits wait for standbys. Like `Promote`, but based on the proof
    /// of the copies that reported, and with the quorum that acknowledges commits from then on.
    Elect {
        /// The new primary.
        member: MemberName,
        /// Its copy of the data.
        copy: Option<Incarnation>,
        /// The new epoch.
        epoch: Epoch,
        /// The timeline that it must reach.
        timeline: Timeline,
        /// The position that its replay must reach; see [`super::State::min_wal`].
        min_wal: Option<WalEnd>,
        /// The quorum that acknowledges its commits.
        quorum: Quorum,
    },
    /// From now on elections must meet this quorum too, and the primary may then use it. `None` turns synchronous
    /// replication off.
    #[serde(rename = "Resync")]
    AddQuorum {
        /// The new quorum.
        quorum: Option<Quorum>,
    },
    /// The primary has proved that the newest quorum has everything that any older one acknowledged.
    #[serde(rename = "Settle")]
    SettleQuorum {
        /// The primary's epoch.
        epoch: Epoch,
        /// The number of the change that was proved.
        serial: u64,
    },
    /// Records an operator's switchover or failover, which may begin at once. It replaces a scheduled one; a failover
    /// also replaces one under way.
    #[serde(rename = "Ask")]
    RequestSwitchover(Switchover),
    /// The scheduled switchover begins.
    #[serde(rename = "Begin")]
    BeginSwitchover {
        /// The epoch that ends.
        epoch: Epoch,
        /// The member to promote.
        to: MemberName,
    },
    /// Cancels a switchover, scheduled or under way.
    #[serde(rename = "CallOff")]
    CancelSwitchover {
        /// The revision that recorded it.
        asked: Revision,
    },
    /// The pause is over: the primary has a deadline again, or its epoch has ended.
    Resumed {
        /// The revision at which the pause was switched off.
        since: Revision,
    },
    /// An operator removes a member: it joins no new quorum, and is forgotten once no commit waits for it.
    #[serde(rename = "Dismiss")]
    RemoveMember {
        /// The member.
        member: MemberName,
    },
    /// An operator allows a removed member to join again.
    Readmit {
        /// The member.
        member: MemberName,
    },
    /// Changes the lease length because members run late, or no longer do. The configuration stays as it is.
    SetTtl {
        /// New length, milliseconds.
        ttl_ms: u64,
    },
    /// An operator allows a node to join that only a certificate vouches for.
    Invite {
        /// Its name.
        member: MemberName,
    },
    /// `member` leads the standby cluster in `epoch`: it follows the primary of another cluster.
    #[serde(rename = "Lead")]
    LeadStandbyCluster {
        /// The standby leader.
        member: MemberName,
        /// The new epoch.
        epoch: Epoch,
        /// At a demotion: the end of the WAL that this cluster has written. No later standby leader may have less.
        #[serde(default)]
        end: Option<WalEnd>,
    },
    /// Like `Configure`, with a configuration that ends the standby cluster.
    PromoteCluster {
        /// The complete new configuration as JSON text; `ttl` and `pause` are unchanged.
        config: String,
        /// Where the primary of the other cluster stopped; `None` if an operator has given it up.
        end: Option<WalEnd>,
        /// This cluster's new role and generation. With another ID, it forgets all other clusters.
        handover: Handover,
        /// The highest timeline that the other cluster is assumed to have reached.
        reserved: Timeline,
    },
    /// Records a token that this cluster issues.
    IssueToken(super::SiteToken),
    /// Records what another cluster publishes.
    RecordCluster(ClusterInfo),
    /// Removes the record of another cluster.
    ForgetCluster(ClusterId),
    /// The cluster that is followed went on to another timeline.
    Followed(Promotion),
    /// A standby cluster was rebuilt from a primary on an older timeline: its own later timelines are abandoned.
    Rebuilt {
        /// The timeline of the other cluster's primary.
        timeline: Timeline,
    },
    /// Starts, advances or ends a procedure.
    Procedure {
        /// Its new record.
        record: Box<Procedure>,
        /// A change that takes effect in the same step, or not at all.
        with: Option<Box<Act>>,
    },
    /// Replaces the record of the backups.
    RecordBackups(super::backup::BackupRecord),
    /// Reserves a timeline for a restored copy.
    ReserveTimeline(Timeline),
    /// The cutover of a restore: a member becomes primary with a restored copy, which has already reached its timeline.
    Restore {
        /// The member, its epoch and its timeline.
        promotion: Promotion,
        /// The quorum that acknowledges its commits; `None` where commits wait for no standby.
        quorum: Option<Quorum>,
    },
    /// The cutover of an upgrade: the primary continues in `epoch` with the data of its target instance.
    ChangeVersion {
        /// The new epoch.
        epoch: Epoch,
        /// The quorum that acknowledges its commits; `None` where commits wait for no standby.
        quorum: Option<Quorum>,
    },
    /// The standby leader was rebuilt from another database cluster, which is this cluster's from `epoch` on.
    AdoptUpstream {
        /// The new epoch of the same standby leader.
        epoch: Epoch,
        /// The system identifier of its new copy.
        system_id: u64,
        /// The timeline of that copy.
        timeline: Timeline,
    },
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Applied; the state now has this revision.
    Applied(Revision),
    /// The state had changed since the decision, so nothing was changed. Carries the current revision.
    Stale(Revision),
    /// The command contradicts the state, so nothing was changed. Carries the reason.
    Refused(String),
}
