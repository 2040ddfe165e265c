//! The replicated state: decisions only; no clock reading, no observation, nothing that can be derived.

use super::backup::BackupRecord;
use super::history::{Event, Lineage, Promotion, SwitchoverCause};
use super::ids::{Epoch, MemberName, Revision};
use super::member::Member;
use super::pause::Pause;
use super::primacy::Primacy;
use super::procedure::{Procedure, Upgrade, UpgradePhase, Work};
use super::remote::{ClusterId, ClusterInfo, Handover};
use super::switchover::Switchover;
use super::sync::Sync;
use super::wal::{Timeline, WalEnd};
use super::wal_check::WalCheck;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The state that all members agree on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// Number of commands that have changed the state.
    pub revision: Revision,
    /// Database system identifier, once the database cluster exists.
    pub system_id: Option<u64>,
    /// All members that have joined.
    pub members: BTreeMap<MemberName, Member>,
    /// Which member is primary.
    pub primacy: Primacy,
    /// The highest epoch ever assigned.
    pub epoch: Epoch,
    /// The timeline on which the database cluster was created.
    pub first: Option<Timeline>,
    /// The highest timeline ever reserved for this database cluster.
    pub reserved: Timeline,
    /// The end of a whole WAL record that the elected member must replay before it becomes primary. Set by every election, and
    /// kept until a promotion is confirmed.
    pub min_wal: Option<WalEnd>,
    /// The members whose WAL is not known to be part of the cluster's history.
    pub wal_checks: BTreeMap<MemberName, WalCheck>,
    /// The standbys that sort differently from the primary, each with one such collation. Only an operator promotes them.
    pub collation_mismatches: BTreeMap<MemberName, String>,
    /// WAL that no quorum vouches for and that every later primary must have all the same: up to where the other site's primary
    /// stopped, where this cluster's own primary stopped for a demotion, or what the first member elected with a quorum had.
    /// Only an operator's consent elects a member with less.
    pub inherited_wal: Option<WalEnd>,
    /// The timelines that this cluster's promotions began, oldest first.
    pub timelines: Vec<Promotion>,
    /// Timelines that a standby cluster gave up when it was rebuilt; data on them is cloned.
    pub abandoned: BTreeSet<Timeline>,
    /// Changes of primacy, oldest first, at most [`State::EVENTS`].
    pub events: Vec<Event>,
    /// Dynamic configuration as JSON text, as it was entered; empty before the bootstrap.
    pub config: String,
    /// Lease length, milliseconds.
    pub ttl_ms: u64,
    /// The longest lease that may still be running, milliseconds; waits use this one.
    pub wait_ttl_ms: u64,
    /// Which standbys acknowledge commits, and which copies an election must reach.
    pub sync: Sync,
    /// The scheduled switchover, or the switchover or failover under way.
    pub switchover: Option<Switchover>,
    /// Maintenance mode.
    pub pause: Pause,
    /// Members that an operator removed, with their Raft ids at that time. Only an operator can admit them again.
    pub removed: BTreeMap<MemberName, u64>,
    /// Raft ids of all members that were ever removed. None is used again, because such a node may have lost its Raft
    /// state. A node that was down during its removal must join under a new id.
    pub retired: BTreeSet<u64>,
    /// Names that an operator allowed to join, for nodes that only a certificate vouches for.
    pub invited: BTreeSet<MemberName>,
    /// The running procedures and the last [`State::ENDED_PROCEDURES`] that have ended, in the order of their last change.
    pub procedures: Vec<Procedure>,
    /// System identifiers that this cluster had before major upgrades, its own or its upstream's: such data is its own, and out of date.
    pub superseded: BTreeSet<u64>,
    /// What is known about the backups besides the contents of their repository.
    pub backups: BackupRecord,
    /// The same for the second repository.
    pub second_backups: BackupRecord,
    /// The epoch that began with the last cutover or rollback of a major upgrade; zero if there was none.
    pub version_changed: Epoch,
    /// This cluster's ID, and its right to have a primary.
    pub handover: Handover,
    /// The clusters that have followed this one or that it has followed, at most [`State::REMOTE_CLUSTERS`].
    pub remote_clusters: BTreeMap<ClusterId, ClusterInfo>,
    /// Every later timeline began with an election that kept all acknowledged commits. `None` without synchronous replication.
    pub lossless_since: Option<Timeline>,
    /// When the replacement of an impaired primary last began, milliseconds since 1970. It only limits their rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impaired_at_ms: Option<u64>,
    /// The same for each kind of fault. It only lifts that limit, so an older release may drop it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub impaired_by: BTreeMap<super::Test, u64>,
    /// The timeline at that time. If it is still the current one, that replacement has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impaired_timeline: Option<Timeline>,
    /// The id of the last switchover or failover and why it was canceled, if it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canceled_switchover: Option<(Revision, String)>,
    /// Why `switchover` was requested, for the history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub switchover_cause: Option<SwitchoverCause>,
    /// The highest [level](super::level) of any log entry so far, if that is above the first. It excludes older releases for good.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raised_level: Option<u16>,
}

impl State {
    /// Why the last switchover or failover was canceled, if it was.
    pub fn why_switchover_canceled(&self) -> Option<&str> {
        let (_, reason) = self.canceled_switchover.as_ref()?;
        Some(
            reason
                .split_once(" was canceled: ")
                .map_or(reason, |(_, why)| why),
        )
    }

    /// Number of events that are kept.
    pub const EVENTS: usize = 1000;
    /// Number of ended procedures that are kept.
    pub const ENDED_PROCEDURES: usize = 20;

    /// The procedures that have not ended.
    pub fn running(&self) -> impl Iterator<Item = &Procedure> {
        self.procedures
            .iter()
            .filter(|procedure| procedure.outcome.is_none())
    }

    /// The major upgrade that has target instances: one that is running and has not begun its cleanup.
    pub fn upgrade(&self) -> Option<&Upgrade> {
        self.running().find_map(|procedure| match &procedure.work {
            Work::Upgrade(upgrade) if !matches!(upgrade.phase, UpgradePhase::CleanUp(_)) => Some(upgrade),
            _ => None,
        })
    }

    /// The upgrade whose cutover ends the current epoch.
    pub fn upgrade_in_cutover(&self) -> Option<&Upgrade> {
        self.upgrade()
            .filter(|upgrade| upgrade.phase == UpgradePhase::Cutover(self.epoch))
    }

    /// The member whose name differs from this one in case only: `synchronous_standby_names` ignores case.
    pub fn namesake(&self, name: &MemberName) -> Option<&MemberName> {
        let is_namesake = |other: &&MemberName| *other != name && other.0.eq_ignore_ascii_case(&name.0);
        self.members.keys().find(is_namesake)
    }

    /// Whether this member is being removed, or was.
    pub fn is_removed(&self, name: &MemberName) -> bool {
        self.removed.contains_key(name)
    }

    /// Whether a node of this name is, was or may become a member; `None` while the cluster has no members.
    pub fn knows(&self, name: &MemberName) -> Option<bool> {
        let knows = self.members.contains_key(name) || self.invited.contains(name) || self.is_removed(name);
        (!self.members.is_empty()).then_some(knows)
    }

    /// Whether this Raft id was removed and belongs to no member any more.
    pub fn is_retired(&self, raft_id: u64) -> bool {
        let is_its = |member: &Member| member.info.raft_id == raft_id;
        self.retired.contains(&raft_id) && !self.members.values().any(is_its)
    }

    /// Whether this system identifier was this cluster's until a major upgrade, or the rebuild of a standby cluster.
    pub fn is_superseded(&self, system_id: u64) -> bool {
        self.system_id != Some(system_id) && self.superseded.contains(&system_id)
    }

    /// The member of this name.
    pub fn member(&self, name: &MemberName) -> Option<&Member> {
        self.members.get(name)
    }

    /// The site of the member of this name, if it has one.
    pub fn site(&self, name: &MemberName) -> Option<&str> {
        self.member(name)?.info.site.as_deref()
    }

    /// Whether two members are known to be at different sites.
    pub fn are_apart(&self, one: &MemberName, other: &MemberName) -> bool {
        self.site(one)
            .zip(self.site(other))
            .is_some_and(|(one, other)| one != other)
    }

    /// The cluster's current timeline: the last one that a primary is known to have reached.
    pub fn timeline(&self) -> Option<Timeline> {
        self.timelines.last().map(|p| p.timeline).or(self.first)
    }

    /// Tells a timeline of this history from one with the same ID that another bootstrap or recovery of this cluster has begun.
    pub fn lineage(&self, timeline: Timeline) -> Option<Lineage> {
        let promotion = self.timelines.iter().find(|it| it.timeline == timeline);
        let first = (self.first == Some(timeline)).then_some(self.handover.id.0.into());
        let id = promotion.map(|it| it.at_ms.wrapping_add(it.epoch.0)).or(first)?;
        Some(Lineage { timeline, id })
    }

    /// The history entry for the unconfirmed promotion, if `fork` begins the timeline that was reserved for it and is not
    /// [short](Self::is_short).
    pub fn unconfirmed_promotion(&self, fork: super::Fork) -> Option<Promotion> {
        let (member, epoch) = self.primacy.last()?;
        let is_reserved = self.primacy.origin() == Some((super::Origin::Promotion, Some(fork.timeline)));
        // A fence may have been committed since.
        let why = self.events.iter().rev().find(|event| event.epoch == epoch);
        (is_reserved && !self.is_confirmed() && !self.is_short(fork)).then(|| Promotion {
            timeline: fork.timeline,
            parent: fork.parent,
            switch: fork.switch,
            member: member.clone(),
            incarnation: self.member(member).and_then(|member| member.info.incarnation),
            epoch,
            rule: why.map(|event| event.rule.clone()).unwrap_or_default(),
            at_ms: why.map(|event| event.at_ms).unwrap_or_default(),
        })
    }

    /// Whether the holder of primacy is known to have reached its assigned timeline.
    pub fn is_confirmed(&self) -> bool {
        match self.primacy.origin() {
            None => false,
            Some((_, timeline)) => timeline.is_some() && timeline == self.timeline(),
        }
    }
}
