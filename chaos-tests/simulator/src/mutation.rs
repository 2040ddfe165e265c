//! Protections of the design, each of which a run can leave out: a checker that cannot fail proves nothing.

use super::world::World;
use matriarch_core::cluster::{Act, Moment, Quorum, State, Timeline};
use matriarch_core::decide::rules::Verdict;
use matriarch_core::leader::reports::Evaluation;

/// What is left out. It bends the model around the judgement, or what goes into and comes out of it; the product has
/// no switch for any of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Nothing.
    No,
    /// A new leader does not wait for the leases of the leaders before it.
    NoWaitByANewLeader,
    /// A new leader's wait counts from when it noticed the old leader missing.
    WaitFromNoticing,
    /// Leases are answered without asking a quorum.
    AnswerUnconfirmed,
    /// The deadline counts from the answer's receipt.
    DeadlineFromReceipt,
    /// The wait is shortened by the time that Raft's voters stick to a leader.
    WaitLessVoteLease,
    /// An epoch is used again after it was ended.
    EpochReused,
    /// A lowered ttl counts for waits at once.
    TtlUnsettled,
    /// The guard acts one and a half seconds after the deadline.
    GuardLate,
    /// There is no guard.
    GuardMissing,
    /// A lease is granted for whatever epoch was asked for.
    AnyEpochLeased,
    /// PostgreSQL's names change before the set is agreed.
    NamesBeforeRecord,
    /// A change of the set counts as proved at once.
    SettleUnproved,
    /// A primary whose names were emptied does not say so.
    AloneUnsaid,
    /// A promise is lost with the daemon's crash.
    PromiseForgotten,
    /// One standby's promise is enough.
    OneHeard,
    /// The position that PostgreSQL says is promised, not the end of the last whole record on disk.
    SaidPosition,
    /// An epoch is said to be ended while backends of it are left.
    OrphansLeft,
    /// Timelines are not reserved: a promotion takes the next number that the server knows.
    TimelineUnreserved,
    /// The gate opens without a barrier.
    BarrierSkipped,
    /// Data that went its own way is followed with, not rewound.
    RewindSkipped,
    /// A stopped primary's WAL is not compared with the standbys'.
    PrimaryWalTrusted,
    /// A standby that could not be compared with the primary is not recorded.
    AbsentStandbyUnmarked,
    /// A daemon begins an epoch that was agreed before it started.
    EarlierEpochBegun,
    /// A promise does not say that the WAL is damaged.
    DamageUnreported,
    /// The fork of a promotion is not compared with the position that its election requires.
    ForkUnchecked,
    /// A switchover's candidate is promoted whatever it has received.
    CandidateUnchecked,
    /// A node starts and copies in a pause as it would without.
    HandsOn,
    /// The leader takes time for proof also in a pause.
    PauseTimed,
    /// A failover by hand may lose what was acknowledged although nobody said so.
    LossUnasked,
    /// The leader takes the time of whatever is scheduled for come.
    TimeIgnored,
    /// The leader does not hear of the tag `nofailover`.
    TagUnheard,
    /// Whoever was taken out goes on.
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
}

impl Mutation {
    /// All of them.
    pub const ALL: [Self; 45] = [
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
    ];
}

/// The first promise that is heard is taken for proof.
pub fn hear_one(world: &World, n: usize, state: &State, judgement: &mut Evaluation, now: Moment) {
    let Some(epoch) = state
        .primacy
        .fencing()
        .filter(|_| judgement.rule == "await-standbys")
    else {
        return;
    };
    let Some(daemon) = &world.nodes[n].daemon else {
        return;
    };
    let digest = daemon.member_reports.digest(now);
    let holder = state.primacy.last().map(|(holder, _)| holder.clone());
    let Some(seen) = digest.iter().find(|seen| {
        seen.report.promise.is_some_and(|promise| promise.epoch == epoch)
            && Some(seen.report.member()) != holder.as_ref()
    }) else {
        return;
    };
    let member = seen.report.member().clone();
    let copy = seen.report.info.incarnation;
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
    judgement.verdict = Verdict::Propose(act, "one was heard".to_owned());
}

/// The holder has ended its epoch for a candidate: nothing else is asked.
pub fn promote_anyway(state: &State, ended: bool, judgement: &mut Evaluation) {
    let begun = state.switchover.as_ref().and_then(|asked| asked.of(state.epoch));
    if let Some(begun) = begun.filter(|_| ended) {
        let act = Act::Promote {
            member: begun.to.clone(),
            epoch: state.epoch.next(),
            timeline: Timeline(state.reserved.0 + 1),
            min_wal: None,
        };
        judgement.rule = "switchover";
        judgement.verdict = Verdict::Propose(act, "it was asked for".to_owned());
    }
}
