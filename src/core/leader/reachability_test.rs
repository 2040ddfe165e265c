use super::*;
use crate::decide::script::Scenario;

fn silent_holder(is_overdue: bool) -> SilentHolder {
    SilentHolder {
        holder: "a".into(),
        max_report_age_ms: 300,
        is_overdue,
    }
}

#[test]
fn a_primary_is_unreachable_from_a_late_report_until_its_lease_expires() {
    let mut scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
    let observed = |scenario: &Scenario| scenario.view().silent_holder();
    scenario.apply_line("time: +299");
    assert_eq!(observed(&scenario), None);
    scenario.apply_line("time: +1");
    assert_eq!(observed(&scenario), Some(silent_holder(false)));
    // It stops PostgreSQL 0.5 s before the end of its lease of 2 s.
    scenario.apply_line("time: +449");
    assert_eq!(observed(&scenario), Some(silent_holder(false)));
    scenario.apply_line("time: +1");
    assert_eq!(observed(&scenario), Some(silent_holder(true)));
    scenario.apply_line("receive: a");
    assert_eq!(observed(&scenario), None);
    scenario.apply_line("time: +3000");
    assert_eq!(
        observed(&scenario),
        None,
        "nobody's lead renews a lease that is over"
    );
    // A new leader will receive reports soon.
    scenario.apply_line("time: granted=10 leads=299");
    assert_eq!(observed(&scenario), None);
    scenario.apply_line("time: leads=300");
    assert_eq!(observed(&scenario), Some(silent_holder(true)));
}

fn answer_at(at: Moment, age_ms: Option<u64>) -> VoterAnswer {
    let voter = 7;
    let asked_at = at;
    VoterAnswer {
        voter,
        asked_at,
        age_ms,
        at,
    }
}

/// The successor after these answers: when voter 7 was asked, and the age of its newest report; a lost answer is `None`
/// twice.
fn successor(answers: &[(u64, Option<Option<u64>>)]) -> Option<u64> {
    let mut check = ReachabilityCheck::default();
    for (at, answer) in answers {
        let now = Moment(10_000 + at);
        assert_eq!(check.due(&[7], &silent_holder(true), now), [7], "{at}");
        if let Some(age_ms) = answer {
            check.answered(answer_at(now, *age_ms));
        }
    }
    assert_eq!(
        check.successor(&silent_holder(false)),
        None,
        "not before half of the time"
    );
    check.successor(&silent_holder(true))
}

#[test]
fn a_voter_reaches_the_primary_only_if_its_reports_stay_fresh() {
    let steady: Vec<_> = (0..5).map(|n| (n * 100, Some(Some(100 * (n % 2))))).collect();
    assert_eq!(successor(&steady[..4]), None);
    assert_eq!(successor(&steady), Some(7));
    // The last report of a dead primary arrived there a little later.
    let last: Vec<_> = (0..8).map(|n| (n * 100, Some(Some(40 + n * 100)))).collect();
    for count in 0..last.len() {
        assert_eq!(successor(&last[..count]), None, "{count}");
    }
    // One that has no report, or does not answer, proves nothing.
    let none = [
        (0, Some(Some(0))),
        (100, Some(None)),
        (200, Some(Some(0))),
        (500, Some(Some(0))),
    ];
    assert_eq!(successor(&none), None);
    let lost = [
        (0, Some(Some(0))),
        (100, None),
        (400, Some(Some(0))),
        (700, Some(Some(0))),
    ];
    assert_eq!(successor(&lost), None);
}

#[test]
fn a_response_to_an_earlier_request_is_ignored() {
    let mut check = ReachabilityCheck::default();
    let first = Moment(10_000);
    check.due(&[7], &silent_holder(true), first);
    check.answered(answer_at(first, Some(0)));
    let second = first.plus(ANSWER_MS + 1);
    check.due(&[7], &silent_holder(true), second);
    let late = VoterAnswer {
        at: second,
        ..answer_at(first, Some(0))
    };
    check.answered(late);
    assert_eq!(check.successor(&silent_holder(true)), None);
}

#[test]
fn no_voter_is_queried_again_before_its_response_or_the_deadline() {
    let mut check = ReachabilityCheck::default();
    let mut due = |at| check.due(&[3, 5], &silent_holder(false), Moment(at));
    assert_eq!(due(10_000), [3, 5]);
    assert!(due(10_000 + ANSWER_MS - 1).is_empty());
    assert_eq!(due(10_000 + ANSWER_MS), [3, 5]);
}
