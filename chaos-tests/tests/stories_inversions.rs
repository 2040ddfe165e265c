//! Every protection left out once: a promise must break within a few stories, and none in the same ones with it.

use matriarch_chaos::stories::{self, Bend};

/// The first seed that breaks a promise must come within this many.
fn within(bend: Bend) -> u64 {
    match bend {
        // About one story in twenty, one in ten, and one in sixty.
        Bend::DeadlineFromReceipt | Bend::WaitLessVoteLease | Bend::SettleUnproved => 150,
        _ => 30,
    }
}

/// `promises` are those that may be the ones to break.
fn breaks(bend: Bend, promises: &[&str]) {
    let runs = within(bend);
    let mut found = None;
    for seed in 1..=runs {
        let kept = stories::run_protected(seed, bend);
        assert_eq!(
            kept.broken, None,
            "{bend:?}, seed {seed}, with the protection in its place"
        );
        if let Some(broken) = stories::run(seed, bend, false).broken {
            found = Some((seed, broken));
            break;
        }
    }
    assert!(found.is_some(), "{bend:?} broke no promise in {runs} stories");
    let (seed, broken) = found.unwrap_or_default();
    println!("{bend:?}: seed {seed}: {broken}");
    assert!(
        promises.iter().any(|promise| broken.starts_with(promise)),
        "{bend:?}, seed {seed} broke another promise than it should: {broken}"
    );
}

#[test]
fn lease_no_wait_by_a_new_leader() {
    breaks(Bend::NoWaitByANewLeader, &["P1"]);
}

#[test]
fn lease_wait_counted_from_noticing_the_leader_missing() {
    breaks(Bend::WaitFromNoticing, &["P1"]);
}

#[test]
fn lease_answered_without_a_quorum() {
    breaks(Bend::AnswerUnconfirmed, &["P1", "P4"]);
}

#[test]
fn lease_deadline_counted_from_receipt() {
    breaks(Bend::DeadlineFromReceipt, &["P1", "P4"]);
}

#[test]
fn lease_wait_shortened_by_rafts_vote_lease() {
    breaks(Bend::WaitLessVoteLease, &["P1"]);
}

#[test]
fn lease_epoch_used_again_after_a_stop() {
    breaks(Bend::EpochReused, &["P6"]);
}

#[test]
fn lease_ttl_lowered_without_settling() {
    breaks(Bend::TtlUnsettled, &["P1"]);
}

#[test]
fn guard_late_or_missing() {
    breaks(Bend::GuardLate, &["P1", "P4"]);
    breaks(Bend::GuardMissing, &["P1", "P4"]);
}

#[test]
fn lease_for_any_epoch() {
    breaks(Bend::AnyEpochLeased, &["P1"]);
}

#[test]
fn sync_names_before_the_record() {
    breaks(Bend::NamesBeforeRecord, &["P1/P2", "P2"]);
}

#[test]
fn sync_settled_without_proof() {
    breaks(Bend::SettleUnproved, &["P1/P2", "P2"]);
}

#[test]
fn fence_promise_lost_in_a_crash() {
    breaks(Bend::PromiseForgotten, &["P1/P2", "P2"]);
}

#[test]
fn fence_one_standby_heard() {
    breaks(Bend::OneHeard, &["P1/P2", "P2"]);
}

#[test]
fn fence_position_as_postgresql_says_it() {
    breaks(Bend::SaidPosition, &["P1/P2", "P2"]);
}

#[test]
fn emptied_names_unsaid() {
    breaks(Bend::AloneUnsaid, &["P2"]);
}

#[test]
fn archive_left_incomplete() {
    breaks(Bend::ArchiveNotInherited, &["P9"]);
    breaks(Bend::ArchiveUnretained, &["P9"]);
    breaks(Bend::ArchiveWithoutHistories, &["P9"]);
}

#[test]
fn orphans_left() {
    breaks(Bend::OrphansLeft, &["P1", "P2"]);
}

#[test]
fn timelines_unreserved() {
    breaks(Bend::TimelineUnreserved, &["P6"]);
}

#[test]
fn gate_without_barrier() {
    breaks(Bend::BarrierSkipped, &["P2"]);
}

#[test]
fn switchover_to_a_candidate_that_lacks_the_end() {
    breaks(Bend::CandidateUnchecked, &["P2"]);
}

#[test]
fn old_disk_of_the_primary_trusted() {
    breaks(Bend::PrimaryWalTrusted, &["P2", "P3"]);
}

#[test]
fn old_ledger_begins_an_earlier_epoch() {
    breaks(Bend::EarlierEpochBegun, &["P6"]);
}

#[test]
fn absent_standby_follows_without_a_comparison() {
    breaks(Bend::AbsentStandbyUnmarked, &["P3"]);
}

#[test]
fn damaged_wal_not_reported_in_a_promise() {
    breaks(Bend::DamageUnreported, &["P2"]);
}

#[test]
fn fork_of_a_promotion_unchecked() {
    breaks(Bend::ForkUnchecked, &["P2"]);
}

#[test]
fn pause_hands_on() {
    breaks(Bend::HandsOn, &["P7"]);
}

#[test]
fn pause_ended_by_time() {
    breaks(Bend::PauseTimed, &["P1", "P7"]);
}

#[test]
fn tail_followed_instead_of_rewound() {
    breaks(Bend::RewindSkipped, &["P3", "P5"]);
}

#[test]
fn failover_that_loses_what_nobody_gave_up() {
    breaks(Bend::LossUnasked, &["P2"]);
}

#[test]
fn scheduled_switchover_before_its_time() {
    breaks(Bend::TimeIgnored, &["P5"]);
}

#[test]
fn tag_nofailover_unheard() {
    breaks(Bend::TagUnheard, &["P3"]);
}

#[test]
fn taken_out_and_still_running() {
    breaks(Bend::LeaverStays, &["P3"]);
}

#[test]
fn upgrade_without_the_last_rows() {
    breaks(Bend::SecondBehind, &["P2"]);
}

#[test]
fn upgrade_before_the_standbys_have_them() {
    breaks(Bend::SecondAlone, &["P2"]);
}

#[test]
fn failover_waits_for_readers() {
    breaks(Bend::PromotionAwaitsReaders, &["P5"]);
    breaks(Bend::FollowerAwaitsReaders, &["P5"]);
}

#[test]
fn promise_waits_for_a_stuck_receiver() {
    breaks(Bend::ReceiverAwaited, &["P5"]);
}

#[test]
fn switchover_candidate_elected_alone() {
    breaks(Bend::ElectedAlone, &["P5"]);
}

#[test]
fn standby_cluster_promoted_without_a_quorum() {
    breaks(Bend::SiteWithoutQuorum, &["P1/P2", "P2"]);
}

#[test]
fn standby_cluster_promoted_without_the_wal_of_its_token() {
    breaks(Bend::InheritedWalIgnored, &["P2"]);
}
