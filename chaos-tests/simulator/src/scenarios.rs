//! Scenarios: sequences of faults, each run by itself or against a mutation.

use super::disks::{self, DiskFault};
use super::domains::lose_site;
use super::faults::{Fault, FaultTarget};
use super::mutation::Mutation;
use super::net::NetworkQuality;
use super::procedure::Case;
use super::random::SeededRng;
use matriarch_core::cluster::SyncMode;

/// The sequence of faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Random faults at random times.
    Mix,
    /// The primary is cut off and its daemon hangs.
    CutAndHung,
    /// The leader receives no messages, then dies while the primary is cut off.
    LeaderDeaf,
    /// The leader dies together with the link to the primary.
    LeaderLost,
    /// Leadership is transferred a moment before the primary is cut off.
    HandOverAndCut,
    /// Responses arrive late, then not at all.
    LateAnswers,
    /// The primary leads, and is cut off.
    LeadsAndServes,
    /// A longer `ttl` is lowered while the primary is cut off.
    TtlLowered,
    /// The postmaster of the primary dies repeatedly.
    PostmasterDies,
    /// The same together with its daemon.
    BothDie,
    /// A new holder learns of its epoch late.
    LateHolder,
    /// The standbys are dropped, and the primary dies during that change.
    NarrowAndDie,
    /// The primary's `synchronous_standby_names` is cleared externally while no WAL reaches the standbys, and it dies.
    NamesTaken,
    /// Nothing reaches the standbys, and the primary dies.
    LagAndDie,
    /// A standby that promised crashes.
    PromiseAndCrash,
    /// One standby is behind when the primary dies.
    OneBehind,
    /// A standby that has not replayed what it has is restarted, then the primary dies.
    RestartedStandby,
    /// A promoted node loses power before it can report its promotion.
    PromotedAndGone,
    /// The primary is restarted with unacknowledged commits, and dies.
    RestartAndDie,
    /// The primary comes back with records that its successor lacks.
    TailLost,
    /// All nodes lose power, and the primary returns with an old disk.
    OldDisk,
    /// The same, and the disk is from an earlier epoch.
    OldDiskAndEpoch,
    /// The same, and the only standby that is ahead of it returns late.
    OldDiskUnseen,
    /// A standby's unreplayed WAL is damaged, and the primary is lost.
    DamagedAndDie,
    /// A switchover to a standby whose unreplayed WAL is damaged, before or after it is read.
    DamagedSwitch,
    /// An operator requests a switchover, and nothing else happens.
    SwitchCalm,
    /// The same, and the candidate has not received all WAL.
    SwitchBehind,
    /// The same, with random faults.
    SwitchMix,
    /// A pause in which the primary ends, and its end.
    PauseAndDie,
    /// A pause with random faults, network partitions included, and its end.
    PauseMix,
    /// Scheduled switchovers, and nothing else happens.
    ScheduledCalm,
    /// An operator requests a failover to a standby that lacks WAL, without accepting data loss.
    FailoverBehind,
    /// The same, but data loss is accepted.
    FailoverLossy,
    /// Both standbys are tagged `nofailover`, and the primary dies.
    TagAndDie,
    /// A standby is removed and readmitted, and nothing else happens.
    TakenOut,
    /// All kinds of operators' requests, with random faults.
    OrdersMix,
    /// Major upgrades, in which a process or a machine fails at a chosen step.
    UpgradeStep,
    /// The same, with random faults.
    UpgradeMix,
    /// Queries block replay on both standbys when the primary dies, in strict mode.
    ReadersAndDie,
    /// A WAL receiver is stuck when the primary dies.
    ReceiverAndDie,
    /// Two data nodes and a witness: a switchover's candidate dies as it is promoted.
    CandidateDies,
    /// A standby cluster loses its leader as it is promoted.
    SitePromoted,
    /// The same while the other members lack the last WAL of the demoted site.
    SiteBehind,
    /// Either, with random faults.
    SiteMix,
    /// A procedure that is disturbed in one phase.
    Procedure(Case),
    /// Any such case, with further faults in half of the runs.
    ProcedureMix,
    /// Five nodes at three sites, of which one is lost; writes must resume.
    DomainLost,
    /// The same, with random faults.
    DomainMix,
    /// One member fails partly; the primary is replaced if, and only if, it must be.
    Impaired,
    /// Several do, with random faults.
    ImpairedMix,
}

impl Scenario {
    const TOLD: [Self; 35] = [
        Self::CutAndHung,
        Self::LeaderDeaf,
        Self::LeaderLost,
        Self::HandOverAndCut,
        Self::LateAnswers,
        Self::LeadsAndServes,
        Self::TtlLowered,
        Self::PostmasterDies,
        Self::BothDie,
        Self::LateHolder,
        Self::NarrowAndDie,
        Self::LagAndDie,
        Self::PromiseAndCrash,
        Self::OneBehind,
        Self::RestartedStandby,
        Self::PromotedAndGone,
        Self::RestartAndDie,
        Self::TailLost,
        Self::OldDisk,
        Self::OldDiskAndEpoch,
        Self::OldDiskUnseen,
        Self::DamagedAndDie,
        Self::DamagedSwitch,
        Self::SwitchCalm,
        Self::SwitchBehind,
        Self::SwitchMix,
        Self::PauseAndDie,
        Self::PauseMix,
        Self::ScheduledCalm,
        Self::FailoverBehind,
        Self::FailoverLossy,
        Self::TagAndDie,
        Self::TakenOut,
        Self::OrdersMix,
        Self::NamesTaken,
    ];

    /// Those that no seed chooses from the list above.
    const OTHERS: [Self; 14] = [
        Self::Impaired,
        Self::ImpairedMix,
        Self::DomainLost,
        Self::DomainMix,
        Self::ProcedureMix,
        Self::Mix,
        Self::UpgradeStep,
        Self::UpgradeMix,
        Self::ReadersAndDie,
        Self::ReceiverAndDie,
        Self::CandidateDies,
        Self::SitePromoted,
        Self::SiteBehind,
        Self::SiteMix,
    ];

    /// The scenario with this name.
    pub fn named(name: &str) -> Option<Self> {
        let all = Self::TOLD.into_iter().chain(Self::OTHERS);
        all.into_iter()
            .find(|scenario| format!("{scenario:?}").eq_ignore_ascii_case(name))
    }

    /// The names of all scenarios.
    pub fn names() -> String {
        let all = Self::OTHERS.into_iter().chain(Self::TOLD);
        all.map(|scenario| format!("{scenario:?}"))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// The scenario that exposes a mutation, and the mode in which it runs.
    pub fn against(mutation: Mutation, dice: &mut SeededRng) -> (Self, SyncMode) {
        let sync = SyncMode::Quorum;
        let off = SyncMode::Off;
        match mutation {
            Mutation::No => {
                let scenario = if dice.chance(55) {
                    Self::Mix
                } else {
                    Self::TOLD[dice.below(Self::TOLD.len())]
                };
                let mode = [SyncMode::Off, SyncMode::On, SyncMode::Quorum, SyncMode::Quorum][dice.below(4)];
                (scenario, mode)
            }
            Mutation::ArchiveNotInherited | Mutation::ArchiveUnretained => (Self::OneBehind, sync),
            Mutation::ArchiveWithoutHistories => (Self::PromotedAndGone, off),
            Mutation::NoWaitByANewLeader => (Self::LeaderLost, off),
            Mutation::WaitFromNoticing => (Self::LeaderDeaf, off),
            Mutation::AnswerUnconfirmed => (Self::LeadsAndServes, off),
            Mutation::DeadlineFromReceipt => (Self::LateAnswers, off),
            Mutation::WaitLessVoteLease => (Self::HandOverAndCut, off),
            Mutation::EpochReused => (Self::BothDie, off),
            Mutation::TtlUnsettled => (Self::TtlLowered, off),
            Mutation::GuardLate | Mutation::GuardMissing => (Self::CutAndHung, off),
            Mutation::AnyEpochLeased => (Self::LateHolder, off),
            Mutation::NamesBeforeRecord => (Self::NarrowAndDie, sync),
            Mutation::AloneUnsaid => (Self::NamesTaken, sync),
            Mutation::SettleUnproved => (Self::LagAndDie, sync),
            Mutation::PromiseForgotten => (Self::PromiseAndCrash, sync),
            Mutation::OneHeard => (Self::OneBehind, sync),
            Mutation::SaidPosition => (Self::RestartedStandby, sync),
            Mutation::OrphansLeft => (Self::PostmasterDies, off),
            Mutation::TimelineUnreserved => (Self::PromotedAndGone, off),
            Mutation::BarrierSkipped => (Self::RestartAndDie, sync),
            Mutation::RewindSkipped => (Self::TailLost, off),
            Mutation::PrimaryWalTrusted => (Self::OldDisk, sync),
            Mutation::EarlierEpochBegun => (Self::OldDiskAndEpoch, sync),
            Mutation::AbsentStandbyUnmarked => (Self::OldDiskUnseen, sync),
            Mutation::DamageUnreported => (Self::DamagedAndDie, sync),
            Mutation::ForkUnchecked => (Self::DamagedSwitch, sync),
            Mutation::CandidateUnchecked => (Self::SwitchBehind, off),
            Mutation::HandsOn => (Self::PauseAndDie, off),
            Mutation::PauseTimed => (Self::PauseMix, off),
            Mutation::LossUnasked => (Self::FailoverBehind, sync),
            Mutation::TimeIgnored => (Self::ScheduledCalm, off),
            Mutation::TagUnheard => (Self::TagAndDie, off),
            Mutation::TargetBehind | Mutation::TargetAlone => (Self::UpgradeStep, sync),
            Mutation::RestoreUnarchived => {
                let script = super::Script::Restore(matriarch_core::cluster::RestoreMode::Cluster, true);
                (Self::Procedure(super::Case { script, at: None }), sync)
            }
            Mutation::PromotionAwaitsReaders => (Self::ReadersAndDie, off),
            Mutation::FollowerAwaitsReaders => (Self::ReadersAndDie, sync),
            Mutation::ReceiverAwaited => (Self::ReceiverAndDie, sync),
            Mutation::SitesIgnored => (Self::DomainLost, sync),
            Mutation::ElectedAlone => (Self::CandidateDies, sync),
            Mutation::SiteWithoutQuorum => (Self::SitePromoted, sync),
            Mutation::InheritedWalIgnored => (Self::SiteBehind, [off, sync][dice.below(2)]),
            Mutation::LeaverStays => (Self::TakenOut, sync),
        }
    }

    /// The faults and when they happen, milliseconds.
    pub fn told(self, mode: SyncMode, dice: &mut SeededRng) -> Vec<(u64, Fault)> {
        use Fault as F;
        use FaultTarget::{Leader, Primary, Third};
        let t = dice.between(7_500, 8_500);
        let long = 9_000;
        match self {
            Self::Mix => mix(mode, dice),
            Self::Impaired => super::impairments::single(mode, dice),
            Self::ImpairedMix => {
                let count = dice.between(0, 5);
                let others = (0..count)
                    .map(|_| (dice.between(3_000, 17_000), any(mode, dice)))
                    .collect();
                [
                    others,
                    super::impairments::several(dice),
                    vec![(dice.between(3_000, 16_000), order(dice))],
                ]
                .concat()
            }
            Self::DomainLost => [lose_site(t, long, dice), vec![(t + 6_000, F::Settled)]].concat(),
            Self::DomainMix => [
                lose_site(dice.between(3_000, 14_000), dice.between(200, 6_000), dice),
                mix(mode, dice),
            ]
            .concat(),
            Self::Procedure(case) => vec![(3_000, F::Procedure(case))],
            Self::ProcedureMix => {
                let faults = if dice.chance(50) {
                    mix(mode, dice)
                } else {
                    Vec::new()
                };
                [faults, vec![(3_000, F::Procedure(Case::random(dice)))]].concat()
            }
            Self::UpgradeStep => super::upgrade::scenario(dice),
            Self::UpgradeMix => {
                let mut faults = [super::upgrade::scenario(dice), mix(mode, dice)].concat();
                faults.push((dice.between(3_000, 16_000), order(dice)));
                faults
            }
            Self::ReadersAndDie => vec![
                (t, F::LongQueries),
                (t, F::CrashNode(Primary, long)),
                (t + 5_000, F::Settled),
            ],
            Self::ReceiverAndDie => vec![
                (t, F::StuckReceiver(Third)),
                (t, F::CrashNode(Primary, long)),
                (t + 5_000, F::Settled),
            ],
            Self::CandidateDies => vec![
                (t, F::CrashOnPromotion),
                (t, F::Switchover(None)),
                (t + 5_000, F::Settled),
            ],
            Self::SitePromoted | Self::SiteBehind => super::site::scenario(t, self == Self::SiteBehind, dice),
            Self::SiteMix => {
                let (at, behind) = (dice.between(3_000, 14_000), dice.chance(30));
                [super::site::scenario(at, behind, dice), mix(mode, dice)].concat()
            }
            Self::CutAndHung => vec![(t, F::Isolate(Primary, long)), (t, F::PauseDaemon(Primary, long))],
            Self::LeaderDeaf => {
                let then = t + dice.between(1_300, 1_800);
                vec![
                    (t, F::Cut(Leader, Third, false, then - t)),
                    (then, F::CrashDaemon(Leader, 60)),
                    (then, F::Isolate(Primary, long)),
                    (then, F::PauseDaemon(Primary, long)),
                ]
            }
            Self::LeaderLost => vec![
                (t, F::CrashDaemon(Leader, dice.between(50, 400))),
                (t, F::Isolate(Primary, long)),
                (t, F::PauseDaemon(Primary, long)),
            ],
            Self::HandOverAndCut => vec![
                (t, F::HandOver(Third)),
                (t + dice.between(2, 6), F::Isolate(Primary, long)),
                (t + 6, F::PauseDaemon(Primary, long)),
            ],
            Self::LateAnswers => {
                let slow = NetworkQuality {
                    slow: 100,
                    slow_ms: 240,
                    ..NetworkQuality::default()
                };
                vec![
                    (t, F::NetworkQuality(slow, true)),
                    (t + 2_000 + dice.between(0, 300), F::Isolate(Primary, long)),
                    (t + 2_400, F::PauseDaemon(Primary, long)),
                ]
            }
            Self::LeadsAndServes => vec![
                (t, F::HandOver(Primary)),
                // It transfers leadership at its next evaluation.
                (t + dice.between(8, 100), F::Isolate(Primary, long)),
            ],
            Self::TtlLowered => vec![
                (t - 3_000, F::Ttl(6_000)),
                (t, F::Isolate(Primary, long)),
                (t, F::PauseDaemon(Primary, long)),
                (t + dice.between(50, 900), F::Ttl(2_000)),
            ],
            Self::PostmasterDies => vec![
                (t, F::KillPostmaster(Primary)),
                (t + 4_000, F::KillPostmaster(Primary)),
                (t + 8_000, F::KillPostmaster(Primary)),
            ],
            Self::BothDie => (0..3)
                .flat_map(|n| {
                    let dies = t + n * 4_000;
                    [
                        (dies, F::KillPostmaster(Primary)),
                        (dies, F::CrashDaemon(Primary, 60)),
                    ]
                })
                .collect(),
            Self::LateHolder => vec![
                (t, F::StarveAll(1_500)),
                (t + 200, F::PauseOnEpoch),
                (t + 300, F::KillPostmaster(Primary)),
            ],
            Self::NarrowAndDie => {
                // Two standbys that stall together are dropped after 4 s.
                let t = dice.between(4_000, 6_000);
                let dies = t + dice.between(4_300, 5_500);
                vec![
                    (t, F::StarveAll(12_000)),
                    (dies, F::CrashNode(Primary, long)),
                    (dies + 1, F::CrashDaemon(Leader, 60)),
                    (t + 5_550, F::Feed),
                ]
            }
            Self::NamesTaken => vec![
                (t, F::StarveAll(1_500)),
                (t + 1, F::TakeNames(Primary)),
                (t + dice.between(450, 700), F::CrashNode(Primary, long)),
            ],
            Self::LagAndDie => {
                let t = dice.between(2_500, 5_000);
                vec![
                    (t, F::StarveAll(3_000)),
                    (t + dice.between(300, 900), F::CrashNode(Primary, long)),
                    (t + 950, F::Feed),
                ]
            }
            Self::PromiseAndCrash => vec![
                (t, F::Starve(Third, 3_000)),
                (t + 350, F::CrashOnPromise),
                (t + 400, F::Mute(Primary)),
                (t + 400, F::PauseDaemon(Primary, long)),
            ],
            Self::OneBehind => vec![
                (t, F::Starve(Third, 2_000)),
                (t + dice.between(300, 900), F::CrashNode(Primary, long)),
            ],
            Self::RestartedStandby => vec![
                (t - 1_500, F::SlowReplay(Leader, true)),
                (t, F::Starve(Third, 3_000)),
                (t + 300, F::KillPostmaster(Leader)),
                (t + 301, F::StarveAll(2_000)),
                (t + 900, F::CrashNode(Primary, long)),
            ],
            Self::PromotedAndGone => vec![(t, F::CrashOnPromotion), (t, F::CrashNode(Primary, 1_000))],
            Self::RestartAndDie => vec![
                (t, F::StarveAll(6_000)),
                (t + 200, F::KillPostmaster(Primary)),
                (t + dice.between(450, 750), F::CrashNode(Primary, long)),
                (t + 760, F::Feed),
            ],
            Self::TailLost => vec![(t, F::StarveAll(400)), (t + 300, F::CrashNode(Primary, 5_000))],
            Self::OldDisk | Self::OldDiskAndEpoch => disks::old_disk(t, self != Self::OldDisk, dice),
            Self::OldDiskUnseen => disks::old_disk_unseen(t),
            Self::DamagedAndDie => {
                disks::damaged(t, DiskFault::Damage(Third), F::CrashNode(Primary, 5_000), dice)
            }
            Self::DamagedSwitch => {
                let damage = [DiskFault::Damage(Third), DiskFault::DamageLate(Third)][dice.below(2)];
                disks::damaged(t, damage, F::Switchover(Some(Third)), dice)
            }
            Self::SwitchCalm => vec![
                (t - 3_000, F::Switchover(None)),
                (t + 3_000, F::Settled),
                (t + 3_500, F::Switchover(Some(Third))),
                (t + 9_500, F::Settled),
            ],
            Self::SwitchBehind => vec![
                (t, F::Starve(Third, dice.between(2_000, 9_000))),
                (t + dice.between(20, 300), F::Switchover(Some(Third))),
            ],
            Self::SwitchMix => {
                let mut faults = mix(mode, dice);
                let asked = dice.between(3_000, 14_000);
                faults.push((asked, F::Switchover(dice.chance(60).then(|| anybody(dice)))));
                for _ in 0..dice.between(1, 4) {
                    faults.push((asked + dice.between(0, 1_200), any(mode, dice)));
                }
                faults
            }
            Self::PauseAndDie => vec![
                (t - 2_000, F::Pause(dice.between(5_000, 8_000))),
                (
                    t,
                    [F::KillPostmaster(Primary), F::CrashNode(Primary, 1_000)][dice.below(2)],
                ),
                (t + 500, F::KillPostmaster(Third)),
            ],
            Self::PauseMix => {
                let ms = dice.between(1_000, 9_000);
                let mut faults = vec![
                    (t - 2_000, F::Pause(ms)),
                    (t, F::Isolate(Primary, dice.between(3_000, 8_000))),
                ];
                if dice.chance(50) {
                    faults.push((
                        t - 2_000 + dice.between(0, ms),
                        F::Switchover(Some(anybody(dice))),
                    ));
                }
                for _ in 0..dice.below(4) {
                    faults.push((t + dice.between(0, 6_000), any(mode, dice)));
                }
                faults
            }
            Self::ScheduledCalm => vec![
                (t - 4_000, F::Schedule(None, 1_500)),
                (t + 3_500, F::Settled),
                (t + 3_600, F::Schedule(Some(Third), 1_000)),
                (t + 9_500, F::Settled),
            ],
            Self::FailoverBehind => vec![
                (t, F::Starve(Third, dice.between(2_000, 9_000))),
                (t + dice.between(20, 300), F::Failover(Third)),
            ],
            Self::FailoverLossy => vec![
                (t, F::Starve(Third, dice.between(2_000, 9_000))),
                (t + dice.between(20, 4_000), F::FailoverLossy(Third)),
                (t + dice.between(20, 3_000), any(mode, dice)),
            ],
            Self::TagAndDie => vec![
                (900, F::Tag(Leader, true)),
                (900, F::Tag(Third, true)),
                (dice.between(13_000, 14_000), F::CrashNode(Primary, 3_000)),
            ],
            Self::TakenOut => vec![
                (t - 4_000, F::TakeOut(Third, 4_000)),
                (t - 500, F::Left),
                (t + 8_500, F::Joined),
                (t + 8_500, F::Settled),
            ],
            Self::OrdersMix => {
                let mut faults = mix(mode, dice);
                for _ in 0..dice.between(1, 6) {
                    faults.push((dice.between(1_000, 16_000), order(dice)));
                }
                if dice.chance(20) {
                    faults.extend(given_up(dice));
                }
                // Faults while it is in progress.
                let asked = dice.between(3_000, 14_000);
                faults.push((asked, order(dice)));
                for _ in 0..dice.between(1, 4) {
                    faults.push((asked + dice.between(0, 1_200), any(mode, dice)));
                }
                faults
            }
        }
    }
}

fn order(dice: &mut SeededRng) -> Fault {
    let who = anybody(dice);
    let ms = dice.between(50, 5_000);
    match dice.below(14) {
        0 | 1 => Fault::Schedule(dice.chance(60).then_some(who), ms),
        2 => Fault::Unscheduled,
        3 | 4 => Fault::FailoverLossy(who),
        5 => Fault::Failover(who),
        6 => Fault::Tag(who, dice.chance(70)),
        7 | 8 => Fault::TakeOut(who, ms),
        9 => Fault::AcceptLoss(who),
        10 | 11 => Fault::Restart(who),
        12 => Fault::Reinitialize(who),
        _ => Fault::Pause(ms),
    }
}

fn mix(mode: SyncMode, dice: &mut SeededRng) -> Vec<(u64, Fault)> {
    let mut faults = Vec::new();
    if dice.chance(40) {
        let weather = NetworkQuality {
            loss: dice.between(0, 12),
            twice: dice.between(0, 10),
            slow: dice.between(0, 30),
            slow_ms: dice.between(1, 400),
        };
        faults.push((
            dice.between(0, 5_000),
            Fault::NetworkQuality(weather, dice.chance(40)),
        ));
    }
    for _ in 0..dice.between(2, 9) {
        let at = dice.between(500, 17_000);
        faults.push((at, any(mode, dice)));
    }
    // Failures are often correlated: add a few while a failover is in progress.
    if dice.chance(60) {
        let at = dice.between(4_000, 14_000);
        let first = [
            Fault::CrashNode(FaultTarget::Primary, 3_000),
            Fault::Isolate(FaultTarget::Primary, 3_000),
            Fault::KillPostmaster(FaultTarget::Primary),
        ];
        faults.push((at, first[dice.below(3)]));
        for _ in 0..dice.between(1, 5) {
            faults.push((at + dice.between(0, 1_500), any(mode, dice)));
        }
    }
    faults
}

/// The primary's machine is lost, often in a pause, and an operator accepts data loss.
fn given_up(dice: &mut SeededRng) -> Vec<(u64, Fault)> {
    let at = dice.between(4_000, 14_000);
    let mut faults = vec![
        (
            at,
            Fault::CrashNode(FaultTarget::Primary, dice.between(1_500, 6_000)),
        ),
        (at + dice.between(100, 1_500), Fault::AcceptLoss(anybody(dice))),
    ];
    if dice.chance(60) {
        let before = at - dice.between(1, 1_500);
        faults.push((before, Fault::Pause(dice.between(1_000, 6_000))));
    }
    faults
}

pub fn anybody(dice: &mut SeededRng) -> FaultTarget {
    [
        FaultTarget::Primary,
        FaultTarget::Primary,
        FaultTarget::Leader,
        FaultTarget::Third,
        FaultTarget::Node(0),
        FaultTarget::Node(1),
        FaultTarget::Node(2),
    ][dice.below(7)]
}

fn any(mode: SyncMode, dice: &mut SeededRng) -> Fault {
    let who = anybody(dice);
    let ms = if dice.chance(50) {
        dice.between(20, 900)
    } else {
        dice.between(900, 6_000)
    };
    match dice.below(27) {
        23 | 24 => Fault::Switchover(dice.chance(60).then(|| anybody(dice))),
        25 => Fault::Failover(who),
        26 => Fault::Pause(ms),
        20 => Fault::CrashOnPromise,
        21 => Fault::CrashOnPromotion,
        22 => Fault::PauseOnEpoch,
        0 | 1 => Fault::Isolate(who, ms),
        2 => Fault::Cut(who, anybody(dice), false, ms),
        3 => Fault::Cut(who, anybody(dice), true, ms),
        4 | 5 => Fault::CrashNode(who, ms),
        6 | 7 => Fault::CrashDaemon(who, ms),
        8 => Fault::CrashGuard(who),
        9 | 10 => Fault::KillPostmaster(who),
        11 | 12 => Fault::PauseDaemon(who, ms),
        // Without synchronous standbys a stalled machine needs its watchdog, which acts like a power failure.
        13 if mode != SyncMode::Off => Fault::PauseNode(who, ms),
        13 => Fault::CrashNode(who, ms),
        14 => Fault::SlowReplay(who, true),
        15 => Fault::SlowPromotion(who, true),
        16 => Fault::Starve(who, ms),
        17 => Fault::StarveAll(ms),
        18 => Fault::Ttl(dice.between(1_700, 5_000)),
        _ => Fault::HandOver(who),
    }
}
