//! Tests that the oracle detects a violation of each guarantee.

use super::*;
use crate::chaos::history::{StandbyRead, Total, Transfer};

fn call(node: usize, begin_ms: u64, end_ms: u64, outcome: OperationOutcome, timeline: i32, lsn: i64) -> Call {
    Call {
        client: 1,
        node,
        begin: begin_ms * 1_000_000,
        end: end_ms * 1_000_000,
        outcome,
        timeline,
        lsn,
    }
}

fn append(call: Call, key: i64, value: i64) -> ListTxn {
    ListTxn {
        call,
        steps: vec![Step::Append(key, value)],
    }
}

fn final_state(list: &[i64]) -> FinalState {
    FinalState {
        lists: [(1, list.to_vec())].into(),
        money: TOTAL_BALANCE,
        ..FinalState::default()
    }
}

fn violations(
    history: &History,
    final_state: &FinalState,
    faults: &[UndoneFault],
    mode: Mode,
) -> Vec<String> {
    check(history, final_state, faults, mode, 2_000).violations
}

fn two_writes() -> History {
    History {
        lists: vec![
            append(call(0, 0, 1, OperationOutcome::Ok, 1, 100), 1, 10),
            append(call(0, 2, 3, OperationOutcome::Ok, 1, 200), 1, 11),
        ],
        ..History::default()
    }
}

#[test]
fn a_history_without_loss_passes_in_every_mode() {
    for mode in [Mode::Async, Mode::On, Mode::Quorum] {
        assert_eq!(
            violations(&two_writes(), &final_state(&[10, 11]), &[], mode),
            Vec::<String>::new()
        );
    }
}

#[test]
fn losing_the_last_commits_is_a_violation_only_in_synchronous_modes() {
    assert_eq!(
        violations(&two_writes(), &final_state(&[10]), &[], Mode::Async),
        Vec::<String>::new()
    );
    assert!(!violations(&two_writes(), &final_state(&[10]), &[], Mode::Quorum).is_empty());
}

#[test]
fn a_gap_or_a_loss_beyond_the_lag_limit_is_a_violation_in_async_mode() {
    assert!(!violations(&two_writes(), &final_state(&[11]), &[], Mode::Async).is_empty());
    let mut far = two_writes();
    far.lists[0].call.lsn = 100;
    far.lists[1].call.lsn = 100 + (2 << 20);
    far.lists[1].call.begin += 60_000_000_000;
    far.lists[1].call.end += 60_000_000_000;
    assert!(!violations(&far, &final_state(&[]), &[], Mode::Async).is_empty());
}

#[test]
fn two_writers_are_a_violation_unless_the_old_one_just_thawed_in_async_mode() {
    let mut history = two_writes();
    history
        .lists
        .push(append(call(1, 3_000, 3_001, OperationOutcome::Ok, 3, 150), 1, 12));
    history
        .lists
        .push(append(call(0, 9_001, 9_002, OperationOutcome::Ok, 1, 300), 1, 13));
    let state = final_state(&[10, 12]);
    assert!(
        violations(&history, &state, &[], Mode::Async)
            .iter()
            .any(|what| what.contains("two nodes"))
    );
    let injected = InjectedFault {
        since: 1_000_000_000,
        ..InjectedFault::new(Fault::FreezePrimary, vec![0], String::new(), Vec::new())
    };
    let frozen = [UndoneFault {
        injected,
        until: 9_000_000_000,
        over: 9_001_000_000,
    }];
    assert!(
        !violations(&history, &state, &frozen, Mode::Async)
            .iter()
            .any(|what| what.contains("two nodes"))
    );
    assert!(
        violations(&history, &state, &frozen, Mode::Quorum)
            .iter()
            .any(|what| what.contains("two nodes"))
    );
}

#[test]
fn an_acknowledgement_without_a_majority_is_a_violation() {
    let mut history = two_writes();
    history
        .lists
        .push(append(call(0, 5_000, 5_001, OperationOutcome::Ok, 1, 300), 1, 12));
    let injected = InjectedFault {
        since: 1_000_000_000,
        without_majority: vec![0],
        ..InjectedFault::new(Fault::CutPrimary, vec![0], String::new(), Vec::new())
    };
    let cut = [UndoneFault {
        injected,
        until: 9_000_000_000,
        over: 9_001_000_000,
    }];
    let found = violations(&history, &final_state(&[10, 11, 12]), &cut, Mode::Async);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("without a majority"));
}

#[test]
fn a_wrong_total_balance_and_a_duplicate_transfer_are_violations() {
    let mut history = two_writes();
    history.totals.push(Total {
        call: call(1, 0, 1, OperationOutcome::Ok, 0, 0),
        sum: TOTAL_BALANCE + 1,
        on_standby: true,
    });
    history.transfers.push(Transfer {
        call: call(0, 0, 1, OperationOutcome::Ok, 1, 100),
        id: 5,
    });
    let mut state = final_state(&[10, 11]);
    state.ledger.insert(5, 2);
    let found = violations(&history, &state, &[], Mode::Async);
    assert_eq!(found.len(), 2, "{found:?}");
}

#[test]
fn losing_a_value_that_was_read_is_a_violation_in_synchronous_modes() {
    let mut history = two_writes();
    history.lists[1].call.outcome = OperationOutcome::Unknown;
    history.lists.push(ListTxn {
        call: call(1, 4, 5, OperationOutcome::Ok, 1, 0),
        steps: vec![Step::Read(1, vec![10, 11])],
    });
    assert_eq!(
        violations(&history, &final_state(&[10]), &[], Mode::Async),
        Vec::<String>::new()
    );
    assert!(!violations(&history, &final_state(&[10]), &[], Mode::On).is_empty());
}

#[test]
fn a_discarded_register_value_is_excused_only_if_it_was_in_doubt_and_read_as_its_session_ended() {
    let found = |outcome, read_ms| {
        let op = |call, wrote, observed| RegisterOp {
            call,
            key: 0,
            wrote,
            observed,
        };
        let is_acknowledged = outcome == OperationOutcome::Ok;
        let history = History {
            registers: vec![
                op(
                    call(0, 0, 1_000, outcome, 1, 0),
                    Some(7),
                    is_acknowledged.then_some((7, 1)),
                ),
                op(
                    call(0, read_ms, read_ms + 1, OperationOutcome::Ok, 1, 0),
                    None,
                    Some((7, 1)),
                ),
                op(
                    call(1, 9_000, 9_001, OperationOutcome::Ok, 2, 0),
                    Some(8),
                    Some((8, 1)),
                ),
            ],
            ..History::default()
        };
        let mut last = final_state(&[]);
        last.registers.insert(0, (8, 1));
        violations(&history, &last, &[], Mode::Quorum).join("\n")
    };
    assert_eq!(found(OperationOutcome::Unknown, 1_000), "");
    assert!(found(OperationOutcome::Unknown, 5_000).contains("two values"));
    assert!(found(OperationOutcome::Ok, 5_000).contains("an acknowledged write is lost"));
}

#[test]
fn a_stale_read_is_a_violation() {
    let mut history = two_writes();
    history.lists[1].call = call(1, 3_000, 3_001, OperationOutcome::Ok, 2, 200);
    history.lists.push(ListTxn {
        call: call(0, 3_002, 3_003, OperationOutcome::Ok, 1, 100),
        steps: vec![Step::Read(1, vec![10])],
    });
    let end = final_state(&[10, 11]);
    assert!(!violations(&history, &end, &[], Mode::Quorum).is_empty());
}

#[test]
fn losing_a_value_read_on_a_standby_is_a_violation_if_it_was_acknowledged() {
    let mut history = two_writes();
    history.standby_reads.push(StandbyRead {
        call: call(1, 4, 5, OperationOutcome::Ok, 0, 0),
        lists: vec![(1, vec![10, 11])],
    });
    let count = |history: &History| violations(history, &final_state(&[10]), &[], Mode::On).len();
    let blamed = count(&history);
    history.lists[1].call.outcome = OperationOutcome::Unknown;
    assert!(blamed > 0);
    assert_eq!(count(&history), 0);
}

#[test]
fn a_truncated_list_may_diverge_only_on_the_next_timeline() {
    let read = |call: Call, seen: &[i64]| ListTxn {
        call,
        steps: vec![Step::Read(1, seen.to_vec())],
    };
    let mut history = two_writes();
    let mut elsewhere = append(call(1, 3_000, 3_001, OperationOutcome::Ok, 3, 150), 1, 12);
    elsewhere.steps.push(Step::Append(2, 20));
    elsewhere.steps.insert(0, Step::Read(1, vec![10]));
    history
        .lists
        .push(read(call(0, 4, 5, OperationOutcome::Ok, 1, 200), &[10, 11]));
    history
        .lists
        .push(append(call(0, 5, 6, OperationOutcome::Unknown, 1, 210), 2, 19));
    history
        .lists
        .push(read(call(0, 6, 7, OperationOutcome::Ok, 1, 210), &[10, 11]));
    history.lists[4].steps.push(Step::Read(2, Vec::new()));
    history.lists.push(elsewhere);
    let mut state = final_state(&[10, 12]);
    state.lists.insert(2, vec![20]);
    assert_eq!(
        violations(&history, &state, &[], Mode::Async),
        Vec::<String>::new()
    );
    // The same reading on the later timeline would have seen what is lost.
    history.lists[4].call.timeline = 3;
    assert!(!violations(&history, &state, &[], Mode::Async).is_empty());
}

#[test]
fn a_cluster_that_does_not_recover_or_accepts_no_writes_is_a_violation() {
    let found = |took, flows| {
        let mut verdict = Verdict::default();
        verdict.health(took, flows, 60);
        verdict.violations.len()
    };
    assert_eq!(found(Some(1.5), true), 0);
    assert_eq!(found(None, true), 1);
    assert_eq!(found(Some(1.5), false), 1);
}

#[test]
fn an_unexpected_daemon_exit_is_a_violation_unless_its_disk_had_failed() {
    let s = 1_000_000_000;
    let healed = |fault, node| UndoneFault {
        injected: InjectedFault {
            since: 10 * s,
            ..InjectedFault::new(fault, vec![node], String::new(), Vec::new())
        },
        until: 15 * s,
        over: 16 * s,
    };
    let blamed = |at, fault, node| {
        let mut verdict = Verdict::default();
        verdict.daemon_exits(&[(at, 1, "it ended".into())], &[healed(fault, node)], 60 * s);
        verdict.violations.len()
    };
    assert_eq!(blamed(12 * s, Fault::DiskDead, 1), 0);
    assert_eq!(blamed(12 * s, Fault::DiskDead, 2), 1);
    assert_eq!(blamed(12 * s, Fault::CutPrimary, 1), 1);
    assert_eq!(blamed(30 * s, Fault::DiskDead, 1), 1);
}
