//! The table of rules as a golden file, scenarios in `testdata/plan`, and properties that hold in every scenario.

use super::super::golden::{run_all, testdata};
use super::super::random::{any_script, apply_act, run_script};
use super::super::script::Scenario;
use super::*;
use crate::cluster::{EpochClaim, Fitness, Outcome, Pause};
use matriarch_testing::recorded;
use proptest::prelude::*;
use std::fmt::Write;

#[test]
fn the_rule_table_matches_the_recorded_one() {
    let mut text = String::new();
    for rule in RULES {
        writeln!(text, "{:<22} {}", rule.name, rule.description).unwrap();
    }
    recorded(&testdata("rules.txt"), &text);
}

#[test]
fn recorded_scenarios_match_and_cover_every_rule() {
    let fired = run_all("plan");
    let silent: Vec<_> = RULES
        .iter()
        .map(|rule| rule.name)
        .chain(["no-candidate"])
        .filter(|name| !fired.contains(name))
        .collect();
    assert!(silent.is_empty(), "no situation for {silent:?}");
}

/// The holder reported that the current epoch has ended.
fn holder_ended(scenario: &Scenario) -> bool {
    let Some((name, held)) = scenario.state.primacy.held() else {
        return false;
    };
    matches!(scenario.heard[name].report.epoch_claim, EpochClaim::Ended { epoch, .. } if epoch == held)
}

/// Computed independently of the code under test: no lease can be running any more.
fn leases_are_over(scenario: &Scenario) -> bool {
    // A pause removes the deadline; then only an operator's `accept_loss` stands for its end.
    let consent = scenario
        .state
        .switchover
        .as_ref()
        .is_some_and(|switchover| switchover.accept_loss);
    if scenario.state.pause != Pause::Off && !consent {
        return false;
    }
    let from = [
        Some(scenario.lead_since),
        Some(scenario.held_since),
        scenario.last_grant,
    ];
    let from = from.into_iter().flatten().max().unwrap();
    let ttl = scenario.state.wait_ttl_ms;
    scenario.now.0 >= from.0 + ttl + ttl / 100 + 100
}

/// `catches_up`: the primary will wait for it first.
fn may_be_promoted(scenario: &Scenario, name: &MemberName, catches_up: bool) -> Result<(), TestCaseError> {
    let member = &scenario.state.members[name];
    let received = &scenario.heard[name];
    let silence = (3 * scenario.settings.report_interval_ms).max(600);
    // A candidate that an operator named need be neither fit nor close, if it has all WAL of the last primary.
    let switchover = scenario
        .state
        .switchover
        .as_ref()
        .and_then(|switchover| switchover.under_way.as_ref());
    // A switchover of another epoch is over.
    let its_epoch = scenario.state.primacy.last().map(|(_, epoch)| epoch);
    let named = switchover.is_some_and(|begun| begun.to == *name && Some(begun.epoch) == its_epoch);
    prop_assert!(named || member.fitness == Fitness::Fit);
    prop_assert!(!member.is_witness());
    prop_assert!(!member.info.tags.nofailover && member.info.tags.failover_priority > 0);
    prop_assert!(scenario.now.0 - received.at.0 <= silence, "silent");
    prop_assert_eq!(&received.report.unpromotable, &None);
    prop_assert_eq!(received.report.info.incarnation, member.info.incarnation);
    let postgres = received.report.postgres.as_ref().unwrap();
    prop_assert_eq!(postgres.role, Role::Replica);
    prop_assert_eq!(postgres.state, PostgresState::Running);
    prop_assert_eq!(postgres.timeline, scenario.state.timeline());
    let last_lsn = postgres.received.max(postgres.replayed).unwrap();
    if let Some((holder, held)) = scenario.state.primacy.held() {
        prop_assert!(holder != name || !scenario.state.is_confirmed());
        let last = &scenario.heard[holder].report;
        let known = last.postgres.as_ref().and_then(|postgres| postgres.location);
        let near = |at: u64| at <= last_lsn.0 + scenario.settings.maximum_lag_on_failover;
        prop_assert!(named || catches_up || known.is_none_or(|at| near(at.0)));
        if let EpochClaim::Ended {
            epoch,
            end: Some(end),
            ..
        } = last.epoch_claim
            && epoch == held
        {
            let consent = scenario
                .state
                .switchover
                .as_ref()
                .is_some_and(|switchover| switchover.failover);
            prop_assert!((named && consent) || near(end.lsn.0));
            // No switchover begins before the promotion of its epoch is confirmed.
            let switches = named && !consent && scenario.state.is_confirmed();
            // A primary that stays unreachable for `primary_start_timeout` is lost, whatever it had stopped for.
            let unreachable_ms = scenario.now.0 - scenario.heard[holder].at.0;
            let switches = switches && unreachable_ms < scenario.settings.primary_start_timeout_s * 1_000;
            prop_assert!(!switches || end.lsn <= last_lsn, "a switchover loses nothing");
        }
    }
    Ok(())
}

fn is_allowed(scenario: &Scenario, act: &Act) -> Result<(), TestCaseError> {
    let next = Epoch(scenario.state.epoch.0 + 1);
    let held = scenario.state.primacy.held();
    let may_move = held.is_none() || holder_ended(scenario) || leases_are_over(scenario);
    match act {
        Act::Promote {
            member,
            epoch,
            timeline,
            ..
        } => {
            prop_assert!(may_move, "a lease may be running");
            prop_assert_eq!(*epoch, next);
            prop_assert!(*timeline > scenario.state.reserved);
            may_be_promoted(scenario, member, false)?;
        }
        Act::Restart { member, epoch } => {
            prop_assert!(
                holder_ended(scenario),
                "only its own word lets a primary start again"
            );
            prop_assert_eq!(held.map(|(name, _)| name), Some(member));
            prop_assert_eq!(*epoch, next);
            prop_assert!(scenario.state.is_confirmed());
        }
        Act::Fence { epoch } => {
            prop_assert!(scenario.state.sync.is_on() && held.is_some());
            prop_assert_eq!(*epoch, next);
        }
        Act::Elect { member, epoch, .. } => {
            let is_configured = scenario.settings.synchronous_mode != crate::cluster::SyncMode::Off;
            prop_assert!(scenario.state.sync.is_on() || is_configured);
            prop_assert!(may_move, "nobody said that the last epoch is over");
            prop_assert_eq!(*epoch, next);
            prop_assert!(scenario.state.members[member].info.tags.nofailover.eq(&false));
        }
        Act::AddQuorum { .. } | Act::SettleQuorum { .. } => prop_assert!(held.is_some()),
        Act::Bootstrap { member, epoch, .. } => {
            prop_assert!(may_move, "a lease may be running");
            prop_assert_eq!(scenario.state.system_id, None);
            prop_assert_eq!(*epoch, next);
            prop_assert!(!scenario.state.members[member].is_witness());
        }
        Act::SetFitness {
            member,
            fitness: Fitness::Unfit(_),
        } => prop_assert_ne!(held.map(|(name, _)| name), Some(member)),
        Act::TtlSettled { ttl_ms } => prop_assert_eq!(*ttl_ms, scenario.state.ttl_ms),
        Act::SetTtl { ttl_ms } => prop_assert!(*ttl_ms >= scenario.settings.ttl_ms),
        Act::Forget { member } => prop_assert!(scenario.state.is_removed(member), "only people ask for that"),
        Act::Configure { .. }
        | Act::RequestSwitchover(_)
        | Act::RemoveMember { .. }
        | Act::Readmit { .. }
        | Act::Invite { .. }
        | Act::SetCollationMismatch { .. }
        | Act::Procedure { .. }
        | Act::RecordBackups(_)
        | Act::ReserveTimeline(_)
        | Act::Restore { .. }
        | Act::ChangeVersion { .. } => {
            prop_assert!(false, "only people ask for that")
        }
        Act::LeadStandbyCluster { .. }
        | Act::Followed(_)
        | Act::Rebuilt { .. }
        | Act::AdoptUpstream { .. }
        | Act::IssueToken(_)
        | Act::RecordCluster(_)
        | Act::ForgetCluster(_)
        | Act::PromoteCluster { .. } => {
            prop_assert!(false, "no configuration says that this is a standby cluster")
        }
        Act::BeginSwitchover { epoch, to } => {
            prop_assert_eq!(held.map(|(_, epoch)| epoch), Some(*epoch));
            may_be_promoted(scenario, to, true)?;
        }
        Act::Resumed { since } => prop_assert_eq!(scenario.state.pause, Pause::Ending { since: *since }),
        Act::CancelSwitchover { .. } => prop_assert!(scenario.state.switchover.is_some()),
        Act::CheckWal { .. }
        | Act::SetFitness { .. }
        | Act::Register(_)
        | Act::Initialized { .. }
        | Act::Promoted(_) => {}
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4096, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_scenario_produces_an_invalid_proposal(script in any_script()) {
        let mut scenario = run_script(&script);
        // An applied proposal must change something, or the leader would repeat it indefinitely.
        for _ in 0..12 {
            let (rule, verdict) = plan(&scenario.view());
            let Verdict::Propose(act, _) = verdict else { return Ok(()) };
            is_allowed(&scenario, &act)?;
            let before = scenario.state.revision;
let epoch = scenario.state.epoch;
            let outcome = apply_act(&mut scenario, rule, act.clone());
            prop_assert_eq!(outcome, Outcome::Applied(before.next()), "{:?}", act);
            if scenario.state.epoch != epoch {
                scenario.held_since = scenario.now;
                scenario.last_grant = None;
            }
        }
        prop_assert!(false, "it does not come to rest");
    }
}
