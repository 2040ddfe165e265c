//! Every protection left out once: a promise must break within a few runs, and none in the same ones with it.

use matriarch_chaos::simulator::{self, Mutation};

/// The first seed that breaks a promise must come within this many.
fn within(mutation: Mutation) -> u64 {
    match mutation {
        // About one run in twenty, one in ten, and one in sixty.
        Mutation::DeadlineFromReceipt | Mutation::WaitLessVoteLease | Mutation::SettleUnproved => 150,
        _ => 30,
    }
}

/// `promises` are those that may be the ones to break.
fn breaks(mutation: Mutation, promises: &[&str]) {
    let runs = within(mutation);
    let mut found = None;
    for seed in 1..=runs {
        let kept = simulator::run_protected(seed, mutation);
        assert_eq!(
            kept.broken, None,
            "{mutation:?}, seed {seed}, with the protection in its place"
        );
        if let Some(broken) = simulator::run(seed, mutation, false).broken {
            found = Some((seed, broken));
            break;
        }
    }
    assert!(found.is_some(), "{mutation:?} broke no promise in {runs} runs");
    let (seed, broken) = found.unwrap_or_default();
    println!("{mutation:?}: seed {seed}: {broken}");
    assert!(
        promises.iter().any(|promise| broken.starts_with(promise)),
        "{mutation:?}, seed {seed} broke another promise than it should: {broken}"
    );
}

#[test]
fn lease_no_wait_by_a_new_leader() {
    breaks(Mutation::NoWaitByANewLeader, &["P1"]);
}

#[test]
fn lease_wait_counted_from_noticing_the_leader_missing() {
    breaks(Mutation::WaitFromNoticing, &["P1"]);
}

#[test]
fn lease_answered_without_a_quorum() {
    breaks(Mutation::AnswerUnconfirmed, &["P1", "P4"]);
}

#[test]
fn lease_deadline_counted_from_receipt() {
    breaks(Mutation::DeadlineFromReceipt, &["P1", "P4"]);
}

#[test]
fn lease_wait_shortened_by_rafts_vote_lease() {
    breaks(Mutation::WaitLessVoteLease, &["P1"]);
}

#[test]
fn lease_epoch_used_again_after_a_stop() {
    breaks(Mutation::EpochReused, &["P6"]);
}

#[test]
fn lease_ttl_lowered_without_settling() {
    breaks(Mutation::TtlUnsettled, &["P1"]);
}

#[test]
fn guard_late_or_missing() {
    breaks(Mutation::GuardLate, &["P1", "P4"]);
    breaks(Mutation::GuardMissing, &["P1", "P4"]);
}

#[test]
fn lease_for_any_epoch() {
    breaks(Mutation::AnyEpochLeased, &["P1"]);
}

#[test]
fn sync_standby_names_changed_before_the_set_is_committed() {
    breaks(Mutation::NamesBeforeRecord, &["P1/P2", "P2"]);
}

#[test]
fn sync_settled_without_proof() {
    breaks(Mutation::SettleUnproved, &["P1/P2", "P2"]);
}

#[test]
fn fence_promise_lost_in_a_crash() {
    breaks(Mutation::PromiseForgotten, &["P1/P2", "P2"]);
}

#[test]
fn fence_with_the_promise_of_only_one_standby() {
    breaks(Mutation::OneHeard, &["P1/P2", "P2"]);
}

#[test]
fn fence_uses_the_reported_position_instead_of_the_wal_end_on_disk() {
    breaks(Mutation::SaidPosition, &["P1/P2", "P2"]);
}

#[test]
fn emptied_names_not_reported() {
    breaks(Mutation::AloneUnsaid, &["P2"]);
}

#[test]
fn archive_left_incomplete() {
    breaks(Mutation::ArchiveNotInherited, &["P9"]);
    breaks(Mutation::ArchiveUnretained, &["P9"]);
    breaks(Mutation::ArchiveWithoutHistories, &["P9"]);
}

#[test]
fn orphans_left() {
    breaks(Mutation::OrphansLeft, &["P1", "P2"]);
}

#[test]
fn timelines_unreserved() {
    breaks(Mutation::TimelineUnreserved, &["P6"]);
}

#[test]
fn gate_without_barrier() {
    breaks(Mutation::BarrierSkipped, &["P2"]);
}

#[test]
fn switchover_to_a_candidate_that_has_not_received_all_wal() {
    breaks(Mutation::CandidateUnchecked, &["P2"]);
}

#[test]
fn old_disk_of_the_primary_trusted() {
    breaks(Mutation::PrimaryWalTrusted, &["P2", "P3"]);
}

#[test]
fn old_ledger_starts_an_earlier_epoch() {
    breaks(Mutation::EarlierEpochBegun, &["P6"]);
}

#[test]
fn absent_standby_follows_without_a_comparison() {
    breaks(Mutation::AbsentStandbyUnmarked, &["P3"]);
}

#[test]
fn damaged_wal_not_reported_in_a_promise() {
    breaks(Mutation::DamageUnreported, &["P2"]);
}

#[test]
fn fork_of_a_promotion_unchecked() {
    breaks(Mutation::ForkUnchecked, &["P2"]);
}

#[test]
fn pause_hands_on() {
    breaks(Mutation::HandsOn, &["P7"]);
}

#[test]
fn lease_expiry_trusted_while_paused() {
    breaks(Mutation::PauseTimed, &["P1", "P7"]);
}

#[test]
fn diverged_node_follows_without_a_rewind() {
    breaks(Mutation::RewindSkipped, &["P3", "P5"]);
}

#[test]
fn manual_failover_loses_commits_without_confirmation() {
    breaks(Mutation::LossUnasked, &["P2"]);
}

#[test]
fn scheduled_switchover_before_its_time() {
    breaks(Mutation::TimeIgnored, &["P5"]);
}

#[test]
fn tag_nofailover_not_reported() {
    breaks(Mutation::TagUnheard, &["P3"]);
}

#[test]
fn removed_member_keeps_running() {
    breaks(Mutation::LeaverStays, &["P3"]);
}

#[test]
fn upgrade_without_the_last_rows() {
    breaks(Mutation::TargetBehind, &["P2"]);
}

#[test]
fn upgrade_cutover_before_the_standbys_have_the_last_rows() {
    breaks(Mutation::TargetAlone, &["P2"]);
}

#[test]
fn failover_waits_for_readers() {
    breaks(Mutation::PromotionAwaitsReaders, &["P5"]);
    breaks(Mutation::FollowerAwaitsReaders, &["P5"]);
}

#[test]
fn promise_waits_for_a_stuck_receiver() {
    breaks(Mutation::ReceiverAwaited, &["P5"]);
}

#[test]
fn switchover_candidate_elected_alone() {
    breaks(Mutation::ElectedAlone, &["P5"]);
}

#[test]
fn standby_cluster_promoted_without_a_quorum() {
    breaks(Mutation::SiteWithoutQuorum, &["P1/P2", "P2"]);
}

#[test]
fn standby_cluster_promoted_without_the_wal_of_its_token() {
    breaks(Mutation::InheritedWalIgnored, &["P2"]);
}

#[test]
fn restore_before_the_last_wal_is_archived() {
    breaks(Mutation::RestoreUnarchived, &["P12"]);
}

#[test]
fn a_standby_at_the_same_site_acknowledges() {
    breaks(Mutation::SitesIgnored, &["P5"]);
}
