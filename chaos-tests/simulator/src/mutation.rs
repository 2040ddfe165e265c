//! Protections of the design, each of which a run can disable: a checker that cannot fail proves nothing.

use super::world::World;
use matriarch_core::cluster::{Act, Moment, Quorum, State, Timeline};
use matriarch_core::decide::rules::{RuleKind, Verdict};
use matriarch_core::leader::reports::Evaluation;

/// The disabled protection. A mutation changes the model, or the inputs and outputs of the decision code; the product has no
/// switch for any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Nothing.
    No,
    /// A new leader does not wait for the leases of the leaders before it.
    NoWaitByANewLeader,
    /// A new leader's wait counts from when it noticed the old leader missing.
    WaitFromNoticing,
    /// Leases are granted without confirmation by a quorum.
    AnswerUnconfirmed,
    /// The deadline counts from the response's receipt.
    DeadlineFromReceipt,
    /// The wait is shortened by the time for which Raft's voters refuse to elect another leader.
    WaitLessVoteLease,
    /// An epoch is used again after it was ended.
    EpochReused,
    /// A lowered ttl counts for waits at once.
    TtlUnsettled,
    /// The guard acts one and a half seconds after the deadline.
    GuardLate,
    /// There is no guard.
    GuardMissing,
    /// A lease is granted for any requested epoch.
    AnyEpochLeased,
    /// `synchronous_standby_names` changes before the set is agreed.
    NamesBeforeRecord,
    /// A change of the set counts as proved at once.
    SettleUnproved,
    /// A primary whose `synchronous_standby_names` was cleared does not report that.
    AloneUnsaid,
    /// A promise is lost with the daemon's crash.
    PromiseForgotten,
    /// One standby's promise is enough.
    OneHeard,
    /// The position that PostgreSQL reports is promised, not the end of the last whole record on disk.
    SaidPosition,
    /// An epoch is reported as ended while some of its backends still run.
    OrphansLeft,
    /// Timelines are not reserved: a promotion takes the next number that the server knows.
    TimelineUnreserved,
    /// The gate opens without a barrier.
    BarrierSkipped,
    /// Diverged data follows the primary without a rewind.
    RewindSkipped,
    /// A stopped primary's WAL is not compared with the standbys'.
    PrimaryWalTrusted,
    /// A standby that could not be compared with the primary is not recorded.
    AbsentStandbyUnmarked,
    /// A daemon begins an epoch that was agreed before it started.
    EarlierEpochBegun,
    /// A promise does not report that the WAL is damaged.
    DamageUnreported,
    /// The fork of a promotion is not compared with the position that its election requires.
    ForkUnchecked,
    /// A switchover's candidate is promoted whatever it has received.
    CandidateUnchecked,
    /// A node starts and clones its server as if there were no pause.
    HandsOn,
    /// The leader relies on lease expiry during a pause, too.
    PauseTimed,
    /// A manual failover may lose acknowledged commits without the operator's consent.
    LossUnasked,
    /// The leader treats every scheduled time as reached.
    TimeIgnored,
    /// The leader does not receive the tag `nofailover`.
    TagUnheard,
    /// A removed member keeps running.
    LeaverStays,
    /// A new primary does not archive the segments that the former one left.
    ArchiveNotInherited,
    /// Members remove WAL that is not archived yet.
    ArchiveUnretained,
    /// A new primary does not archive the history files of earlier and skipped timelines.
    ArchiveWithoutHistories,
    /// A target instance takes over without the last rows.
    TargetBehind,
    /// It takes over before its standbys have them.
    TargetAlone,
    /// The cutover of a restore is agreed before the last WAL is archived.
    RestoreUnarchived,
    /// A promotion waits for queries that conflict with recovery.
    PromotionAwaitsReaders,
    /// So does the standby that the new primary's commits wait for.
    FollowerAwaitsReaders,
    /// A promise waits for a WAL receiver that does not exit.
    ReceiverAwaited,
    /// A switchover's candidate is elected without the former primary in its synchronous set.
    ElectedAlone,
    /// A standby at the primary's site acknowledges commits.
    SitesIgnored,
    /// A standby cluster is promoted without a quorum, which follows later.
    SiteWithoutQuorum,
    /// Elections ignore where the other site's primary stopped.
    InheritedWalIgnored,
    /// A data directory does not record the lineage of its timeline.
    LineageUnrecorded,
}

impl Mutation {
    /// All of them.
    pub const ALL: [Self; 46] = [
        Self::NoWaitByANewLeader,
        Self::WaitFromNoticing,
        Self::AnswerUnconfirmed,
        Self::DeadlineFromReceipt,
        Self::WaitLessVoteLease,
        Self::EpochReused,
        Self::TtlUnsettled,
        Self::GuardLate,
        Self::GuardMissing,
        Self::AnyEpochLeased,
        Self::NamesBeforeRecord,
        Self::SettleUnproved,
        Self::AloneUnsaid,
        Self::PromiseForgotten,
        Self::OneHeard,
        Self::SaidPosition,
        Self::OrphansLeft,
        Self::TimelineUnreserved,
        Self::BarrierSkipped,
        Self::RewindSkipped,
        Self::PrimaryWalTrusted,
        Self::AbsentStandbyUnmarked,
        Self::EarlierEpochBegun,
        Self::DamageUnreported,
        Self::ForkUnchecked,
        Self::CandidateUnchecked,
        Self::HandsOn,
        Self::PauseTimed,
        Self::LossUnasked,
        Self::TimeIgnored,
        Self::TagUnheard,
        Self::LeaverStays,
        Self::ArchiveNotInherited,
        Self::ArchiveUnretained,
        Self::ArchiveWithoutHistories,
        Self::TargetBehind,
        Self::TargetAlone,
        Self::RestoreUnarchived,
        Self::PromotionAwaitsReaders,
        Self::FollowerAwaitsReaders,
        Self::ReceiverAwaited,
        Self::ElectedAlone,
        Self::SitesIgnored,
        Self::SiteWithoutQuorum,
        Self::InheritedWalIgnored,
        Self::LineageUnrecorded,
    ];
}

/// Treats the first promise that arrives as sufficient proof.
pub fn accept_first_promise(
    world: &World,
    n: usize,
    state: &State,
    evaluation: &mut Evaluation,
    now: Moment,
) {
    if evaluation.rule != "await-standbys" {
        return;
    }
    let Some(epoch) = state.primacy.fencing() else {
        return;
    };
    let Some(daemon) = &world.nodes[n].daemon else {
        return;
    };
    let digest = daemon.member_reports.digest(now);
    let holder = state.primacy.last().map(|(holder, _)| holder.clone());
    let Some(aged) = digest.iter().find(|aged| {
        aged.report.promise.is_some_and(|promise| promise.epoch == epoch)
            && Some(aged.report.member()) != holder.as_ref()
    }) else {
        return;
    };
    let member = aged.report.member().clone();
    let copy = aged.report.info.incarnation;
    let members = state
        .members
        .values()
        .filter(|other| other.info.name != member && !other.is_witness())
        .filter_map(|other| Some((other.info.name.clone(), other.info.incarnation?)))
        .collect();
    let quorum = Quorum {
        primary: member.clone(),
        copy,
        members,
        count: 1,
    };
    let act = Act::Elect {
        member,
        copy,
        epoch: state.epoch.next(),
        timeline: Timeline(state.reserved.0 + 1),
        min_wal: None,
        quorum,
    };
    evaluation.verdict = Verdict::Propose(act, "one was heard".to_owned());
}

/// Promotes the candidate without further checks once the holder has ended its epoch.
pub fn promote_anyway(state: &State, ended: bool, evaluation: &mut Evaluation) {
    let begun = state
        .switchover
        .as_ref()
        .and_then(|switchover| switchover.of(state.epoch));
    if ended && let Some(begun) = begun {
        let act = Act::Promote {
            member: begun.to.clone(),
            epoch: state.epoch.next(),
            timeline: Timeline(state.reserved.0 + 1),
            min_wal: None,
        };
        evaluation.rule = "switchover";
        evaluation.kind = RuleKind::Planned;
        evaluation.verdict = Verdict::Propose(act, "it was asked for".to_owned());
    }
}
