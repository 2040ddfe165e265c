//! The checker on histories known to be wrong, and against trying every order on thousands of small random ones.

use super::*;
use crate::chaos::history::Call;
use crate::chaos::rng::Rng;

fn txn(begin: u64, end: u64, outcome: OperationOutcome, steps: Vec<Step>) -> ListTxn {
    let call = Call {
        client: 0,
        node: 0,
        begin,
        end,
        outcome,
        timeline: 1,
        lsn: 0,
    };
    ListTxn { call, steps }
}

fn append(key: i64, value: i64) -> Step {
    Step::Append(key, value)
}

fn read(key: i64, seen: &[i64]) -> Step {
    Step::Read(key, seen.to_vec())
}

fn orders(lists: &[(i64, &[i64])]) -> Orders {
    lists.iter().map(|(key, list)| (*key, list.to_vec())).collect()
}

fn wrong(txns: &[ListTxn], lists: &[(i64, &[i64])]) -> Vec<String> {
    check(&txns.iter().collect::<Vec<_>>(), &orders(lists), true)
}

#[test]
fn a_serial_history_has_no_violations() {
    let txns = [
        txn(0, 1, OperationOutcome::Ok, vec![append(1, 10), append(2, 20)]),
        txn(
            2,
            3,
            OperationOutcome::Ok,
            vec![read(1, &[10]), append(1, 11), read(1, &[10, 11])],
        ),
        txn(2, 9, OperationOutcome::Unknown, vec![append(2, 21)]),
        txn(
            4,
            5,
            OperationOutcome::Ok,
            vec![read(2, &[20]), read(1, &[10, 11])],
        ),
    ];
    assert_eq!(
        wrong(&txns, &[(1, &[10, 11]), (2, &[20, 21])]),
        Vec::<String>::new()
    );
    assert_eq!(wrong(&txns, &[(1, &[10, 11]), (2, &[20])]), Vec::<String>::new());
}

#[test]
fn write_skew_is_detected_as_a_cycle() {
    let txns = [
        txn(0, 9, OperationOutcome::Ok, vec![read(1, &[]), append(2, 20)]),
        txn(0, 9, OperationOutcome::Ok, vec![read(2, &[]), append(1, 10)]),
    ];
    assert_eq!(wrong(&txns, &[(1, &[10]), (2, &[20])]).len(), 1);
}

#[test]
fn a_lost_update_is_detected_as_a_cycle() {
    let txns = [
        txn(0, 9, OperationOutcome::Ok, vec![read(1, &[]), append(1, 10)]),
        txn(0, 9, OperationOutcome::Ok, vec![read(1, &[]), append(1, 11)]),
    ];
    assert_eq!(wrong(&txns, &[(1, &[10, 11])]).len(), 1);
}

#[test]
fn a_stale_read_is_detected_as_a_cycle_with_a_real_time_edge() {
    let txns = [
        txn(0, 1, OperationOutcome::Ok, vec![append(1, 10)]),
        txn(2, 3, OperationOutcome::Ok, vec![read(1, &[])]),
    ];
    let found = wrong(&txns, &[(1, &[10])]);
    assert_eq!(found.len(), 1);
    assert!(found[0].contains("Time"), "{found:?}");
}

#[test]
fn reading_part_of_a_transaction_is_detected_as_a_cycle() {
    let txns = [
        txn(0, 9, OperationOutcome::Ok, vec![append(1, 10), append(2, 20)]),
        txn(0, 9, OperationOutcome::Ok, vec![read(1, &[10]), read(2, &[])]),
    ];
    assert_eq!(wrong(&txns, &[(1, &[10]), (2, &[20])]).len(), 1);
}

#[test]
fn unwritten_aborted_and_duplicate_values_are_detected() {
    let txns = [txn(0, 1, OperationOutcome::Failed, vec![append(1, 10)])];
    assert_eq!(wrong(&txns, &[(1, &[10])]).len(), 1);
    assert_eq!(wrong(&txns, &[(1, &[11])]).len(), 1);
    let txns = [txn(0, 1, OperationOutcome::Ok, vec![append(1, 10)])];
    assert_eq!(wrong(&txns, &[(1, &[10, 10])]).len(), 1);
    let half = [txn(
        0,
        1,
        OperationOutcome::Unknown,
        vec![append(1, 10), append(2, 20)],
    )];
    assert!(!wrong(&half, &[(1, &[10]), (2, &[])]).is_empty());
}

/// Whether some order of the transactions explains everything, by trying all.
fn explained(txns: &[&ListTxn], orders: &Orders) -> bool {
    let known: HashSet<i64> = orders.values().flatten().copied().collect();
    let part: Vec<&ListTxn> = txns
        .iter()
        .copied()
        .filter(|txn| takes_part(txn, &known))
        .collect();
    extend(&part, &mut vec![false; part.len()], &mut BTreeMap::new(), orders)
}

fn extend(part: &[&ListTxn], used: &mut [bool], lists: &mut Orders, orders: &Orders) -> bool {
    if used.iter().all(|used| *used) {
        return orders
            .iter()
            .all(|(key, order)| lists.get(key).map_or(order.is_empty(), |list| list == order));
    }
    for i in 0..part.len() {
        let must_wait = |j: usize| {
            j != i
                && !used[j]
                && part[j].call.outcome == OperationOutcome::Ok
                && part[j].call.end < part[i].call.begin
        };
        if used[i] || (0..part.len()).any(must_wait) {
            continue;
        }
        let mut after = lists.clone();
        let is_possible = part[i].steps.iter().all(|step| match step {
            Step::Append(key, value) => {
                after.entry(*key).or_default().push(*value);
                true
            }
            Step::Read(key, seen) => after.get(key).map_or(seen.is_empty(), |list| list == seen),
        });
        used[i] = true;
        let found = is_possible && extend(part, used, &mut after, orders);
        used[i] = false;
        if found {
            return true;
        }
    }
    false
}

/// A random history: transactions run one after the other, then reads and times are disturbed.
fn random(rng: &mut Rng) -> (Vec<ListTxn>, Orders) {
    let mut lists: Orders = [(1, Vec::new()), (2, Vec::new())].into();
    let mut value = 0;
    let mut txns = Vec::new();
    for i in 0..rng.between(2, 6) {
        let mut steps = Vec::new();
        let mut after = lists.clone();
        for _ in 0..rng.between(1, 3) {
            let key = i64::try_from(rng.between(1, 2)).unwrap();
            if rng.one_in(2) {
                value += 1;
                after.get_mut(&key).unwrap().push(value);
                steps.push(append(key, value));
            } else {
                let mut seen = after[&key].clone();
                if rng.one_in(8) {
                    seen.pop();
                }
                steps.push(read(key, &seen));
            }
        }
        let outcome = if rng.one_in(5) {
            OperationOutcome::Unknown
        } else {
            OperationOutcome::Ok
        };
        if outcome == OperationOutcome::Ok || rng.one_in(2) {
            lists = after;
        }
        let begin = (10 * i).saturating_sub(rng.below(25));
        txns.push(txn(begin, 10 * i + 5 + rng.below(25), outcome, steps));
    }
    if rng.one_in(4) {
        let list = lists.get_mut(&1).unwrap();
        let length = list.len();
        if length > 1 {
            list.swap(length - 1, length - 2);
        }
    }
    if rng.one_in(4) {
        let a = txns[0].call.clone();
        let b = txns[1].call.clone();
        txns[0].call.begin = b.begin;
        txns[0].call.end = b.end;
        txns[1].call.begin = a.begin;
        txns[1].call.end = a.end;
    }
    (txns, lists)
}

#[test]
fn the_checker_agrees_with_a_brute_force_search_of_all_orders() {
    let mut rng = Rng::new(7);
    let mut right = 0;
    let mut bad = 0;
    for round in 0..20_000 {
        let (txns, lists) = random(&mut rng);
        let all: Vec<&ListTxn> = txns.iter().collect();
        let found = check(&all, &lists, true);
        let is_right = explained(&all, &lists);
        assert_eq!(
            found.is_empty(),
            is_right,
            "round {round}: {found:?}\n{txns:#?}\n{lists:?}"
        );
        if is_right {
            right += 1;
        } else {
            bad += 1;
        }
    }
    assert!(
        right > 2_000 && bad > 2_000,
        "{right} right and {bad} wrong histories"
    );
}
