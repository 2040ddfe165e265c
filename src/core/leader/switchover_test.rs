//! Every refusal of a switchover or failover, in Patroni's order and wording, in healthy and damaged clusters.

use super::*;
use crate::decide::script::Scenario;

const FUTURE: &str = "2099-01-01T00:00+00";

fn request(failover: bool, leader: &str, candidate: &str, at: &str, loss: bool) -> SwitchoverRequest {
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    SwitchoverRequest {
        failover,
        leader: some(leader),
        candidate: some(candidate),
        scheduled_at: some(at),
        accept_data_loss: loss,
    }
}

fn answer(scenario: &Scenario, request: &SwitchoverRequest) -> String {
    let decision = ask(&scenario.view(), request, crate::cluster::Moment(0));
    match decision.unwrap_or_else(|refusal| Decision::Answer(refusal.into())) {
        Decision::Answer(done) if done.status.is_temporary() => {
            format!("{} {}, in a moment perhaps", done.http_status(), done.text)
        }
        Decision::Answer(done) => format!("{} {}", done.http_status(), done.text),
        Decision::Propose(act, _, reason, done) => match *act {
            Act::RequestSwitchover(switchover) => match switchover.under_way {
                Some(begun) => format!("{} to {}: {reason}", done.http_status(), begun.to),
                None => format!("{} {}: {reason}", done.http_status(), done.text),
            },
            other => format!("{other:?}"),
        },
    }
}

fn scenario_with(lines: &[&str]) -> Scenario {
    let mut scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
    for line in lines {
        assert!(scenario.apply_line(line).is_none(), "{line}");
    }
    scenario
}

fn switchover(scenario: &Scenario, leader: &str, candidate: &str, at: &str) -> String {
    answer(scenario, &request(false, leader, candidate, at, false))
}

fn failover(scenario: &Scenario, candidate: &str, loss: bool) -> String {
    answer(scenario, &request(true, "", candidate, "", loss))
}

#[test]
fn a_switchover_is_checked_in_patronis_order() {
    let scenario = scenario_with(&[]);
    for (leader, candidate, at, answer) in [
        (
            "",
            "b",
            "",
            "400 Switchover could be performed only from a specific leader",
        ),
        ("a", "a", "", "400 Switchover target and source are the same"),
        (
            "a",
            "",
            "2020-01-01T00:00+00",
            "422 Cannot schedule switchover in the past",
        ),
        (
            "a",
            "",
            "2099-01-01T00:00",
            "400 Timezone information is mandatory for the scheduled switchover",
        ),
        ("b", "", "", "412 leader name does not match"),
        ("a", "z", "", "412 candidate does not exists"),
        (
            "a",
            "b",
            "",
            "202 to b: an operator requested a switchover from a to b",
        ),
        (
            "a",
            "",
            "",
            "202 to b: an operator requested a switchover from a to the best candidate",
        ),
        (
            "a",
            "",
            FUTURE,
            "202 Switchover scheduled: an operator requested a switchover from a to the best candidate, scheduled for \
             2099-01-01T00:00:00+00:00",
        ),
        ("a", "z", FUTURE, "412 candidate does not exists"),
    ] {
        assert_eq!(switchover(&scenario, leader, candidate, at), answer);
    }
    let busy = scenario_with(&["a: at=0/6000000"]);
    for candidate in ["b", ""] {
        assert_eq!(
            switchover(&busy, "a", candidate, ""),
            switchover(&scenario_with(&[]), "a", candidate, "")
        );
    }
    let lagging = scenario_with(&["b: nofailover", "c: age=60000"]);
    let none_good = "412 switchover is not possible: no good candidates have been found";
    for candidate in ["", "b", "c"] {
        assert_eq!(switchover(&lagging, "a", candidate, ""), none_good);
    }
    let silent = scenario_with(&["a: age=60000"]);
    assert_eq!(
        switchover(&silent, "a", "b", ""),
        "412 leader name does not match, in a moment perhaps"
    );
    let alone = Scenario::healthy_cluster(&["a"]);
    assert_eq!(
        switchover(&alone, "a", "", ""),
        "412 switchover is not possible: cluster does not have members except leader"
    );
}

/// After a restart of the primary its standbys reconnect a moment later, and are one segment behind until then.
#[test]
fn a_candidate_that_only_reconnects_is_awaited() {
    let none_good = "412 switchover is not possible: no good candidates have been found";
    let perhaps = format!("{none_good}, in a moment perhaps");
    for line in ["b: cut", "b: streamed=none", "b: starting=", "b: nowhere="] {
        let scenario = scenario_with(&[line, "c: nofailover"]);
        for candidate in ["", "b"] {
            assert_eq!(switchover(&scenario, "a", candidate, ""), perhaps, "{line}");
        }
        assert_eq!(switchover(&scenario, "a", "c", ""), none_good);
    }
    let unfit = scenario_with(&["b: unfit=\"it has not followed yet\"", "c: nofailover"]);
    assert_eq!(switchover(&unfit, "a", "b", ""), perhaps, "it streams");
    for line in [
        "b: unfit=\"it was away\" cut",
        "b: unpromotable=\"its disk is full\"",
    ] {
        assert_eq!(
            switchover(&scenario_with(&[line]), "a", "b", ""),
            none_good,
            "{line}"
        );
    }
    // Without a named candidate a streaming standby is chosen, even if another has more WAL.
    let scenario = scenario_with(&["b: cut= received=0/6000000"]);
    assert!(switchover(&scenario, "a", "", "").starts_with("202 to c"));
    let cut = scenario_with(&["b: cut"]);
    let answer = failover(&cut, "b", false);
    assert!(
        answer.contains("it is not streaming") && answer.contains("in a moment"),
        "{answer}"
    );
    assert!(failover(&cut, "b", true).starts_with("202 to b"));
}

#[test]
fn a_failover_needs_a_candidate_and_confirmation_of_possible_data_loss() {
    let scenario = scenario_with(&[]);
    assert_eq!(
        failover(&scenario, "", false),
        "400 Failover could be performed only to a specific candidate"
    );
    let scheduled = request(true, "", "b", FUTURE, false);
    assert_eq!(answer(&scenario, &scheduled), "400 Failover can't be scheduled");
    let from_leader = request(true, "a", "c", "", false);
    assert_eq!(
        answer(&scenario, &from_leader),
        "202 to c: an operator requested a switchover from a to c"
    );
    assert_eq!(
        failover(&scenario, "c", false),
        "202 to c: an operator requested a failover from the current primary to c"
    );
    // By the rules no other member can be promoted; by name one can.
    let unfit = scenario_with(&["a: age=60000", "b: unfit=\"it was away\"", "c: nofailover"]);
    assert!(failover(&unfit, "b", false).starts_with("202 to b"));
    assert_eq!(
        failover(&unfit, "c", false),
        "412 failover is not possible: no good candidates have been found"
    );
}

#[test]
fn only_one_switchover_can_be_pending_at_a_time() {
    let mut scenario = scenario_with(&[]);
    let Ok(Decision::Propose(act, ..)) = ask(
        &scenario.view(),
        &request(false, "a", "b", "", false),
        crate::cluster::Moment(0),
    ) else {
        panic!("it was refused");
    };
    let Act::RequestSwitchover(requested) = *act else {
        panic!("it asks for something else")
    };
    assert!(
        matches!(cancel(&scenario.state), Err(refusal) if refusal.status == crate::cluster::ResultCode::NotFound)
    );
    scenario.state.switchover = Some(requested.clone());
    assert_eq!(
        switchover(&scenario, "a", "c", ""),
        "409 a switchover is already in progress"
    );
    assert!(
        matches!(cancel(&scenario.state), Err(refusal) if refusal.status == crate::cluster::ResultCode::NotFound)
    );
    scenario.state.switchover = Some(Switchover {
        under_way: None,
        ..requested
    });
    assert!(switchover(&scenario, "a", "c", "").starts_with("202 to c"));
    assert!(
        matches!(cancel(&scenario.state), Ok(Decision::Propose(_, _, _, done)) if done.http_status() == 200)
    );
}

#[test]
fn in_a_pause() {
    let scenario = scenario_with(&["cluster: pause=on"]);
    for (candidate, at, answer) in [
        ("b", FUTURE, "400 Can't schedule switchover in the paused state"),
        (
            "",
            "",
            "400 Switchover is possible only to a specific candidate in a paused state",
        ),
        (
            "b",
            "",
            "202 to b: an operator requested a switchover from a to b",
        ),
    ] {
        assert_eq!(switchover(&scenario, "a", candidate, at), answer);
    }
    let silent = scenario_with(&["cluster: pause=on", "a: age=60000"]);
    let refusal = failover(&silent, "b", false);
    assert!(
        refusal.starts_with("412 ") && refusal.contains("accept_data_loss"),
        "{refusal}"
    );
    assert!(failover(&silent, "b", true).starts_with("202 to b"));
}

#[test]
fn a_switchover_never_loses_a_logical_slot() {
    let refusal = "412 switchover is not possible: b has no usable copy of the replication slot cdc yet.";
    let scenario = scenario_with(&[
        "b: priority=2 lacks-slot=cdc",
        "c: received=0/4FFFF00 replayed=0/4FFFF00",
    ]);
    assert!(switchover(&scenario, "a", "b", "").starts_with(refusal));
    assert!(switchover(&scenario, "a", "", "").starts_with("202 to c"));
    assert!(failover(&scenario, "b", false).starts_with("202 to b"));
    let scenario = scenario_with(&["b: lacks-slot=cdc", "c: lacks-slot=cdc"]);
    assert!(switchover(&scenario, "a", "", "").starts_with(refusal));
}

#[test]
fn only_a_failover_goes_to_a_standby_that_clients_might_not_reach() {
    let scenario = scenario_with(&["b: vip=primary misses-vip=a", "c: vip=primary"]);
    let refusal = switchover(&scenario, "a", "b", "");
    assert!(refusal.contains("clients might not reach b"), "{refusal}");
    for answer in [
        switchover(&scenario, "a", "c", ""),
        failover(&scenario, "b", false),
    ] {
        assert!(answer.starts_with("20"), "{answer}");
    }
}
