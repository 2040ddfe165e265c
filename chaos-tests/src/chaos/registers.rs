//! Checks registers: each version has one value, and a later operation never sees an earlier version.

use crate::chaos::final_state::FinalState;
use crate::chaos::history::{OperationOutcome, RegisterOp};
use std::collections::{BTreeMap, HashMap};

/// Returns the violations. Where commits may be lost, each timeline is checked separately.
pub fn check(ops: &[&RegisterOp], each_timeline: bool) -> Vec<String> {
    let mut groups: BTreeMap<(i64, i32), Vec<&RegisterOp>> = BTreeMap::new();
    for op in ops
        .iter()
        .filter(|op| op.call.outcome == OperationOutcome::Ok && op.observed.is_some())
    {
        let timeline = if each_timeline { op.call.timeline } else { 0 };
        groups.entry((op.key, timeline)).or_default().push(op);
    }
    groups
        .iter()
        .flat_map(|((key, timeline), group)| check_one(*key, *timeline, group))
        .collect()
}

/// Returns a test for whether the value that an operation saw was discarded in a change of primary.
pub fn discarded<'a>(ops: &[RegisterOp], last: &'a FinalState) -> impl Fn(&RegisterOp) -> bool + use<'a> {
    // For each key and version: the highest timeline on which it was seen, and its value there.
    let mut newest: HashMap<(i64, i64), (i32, i64)> = HashMap::new();
    for (op, (value, version)) in ops.iter().filter_map(|op| Some((op, op.observed?))) {
        let seen = (op.call.timeline, value);
        let entry = newest.entry((op.key, version)).or_insert(seen);
        *entry = seen.max(*entry);
    }
    move |op| {
        op.observed.is_some_and(|(value, version)| {
            let (timeline, kept) = newest[&(op.key, version)];
            let last_version = last.registers.get(&op.key).map_or(0, |(_, version)| *version);
            version > last_version || (timeline > op.call.timeline && kept != value)
        })
    }
}

fn check_one(key: i64, timeline: i32, group: &[&RegisterOp]) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut firsts: BTreeMap<i64, &RegisterOp> = BTreeMap::new();
    for (op, (_, version)) in group.iter().filter_map(|op| Some((*op, op.observed?))) {
        let first = *firsts.entry(version).or_insert(op);
        if first.observed != op.observed {
            let writer = group
                .iter()
                .find(|other| other.observed == first.observed && other.wrote.is_some());
            wrong.push(format!(
                "register {key} (timeline {timeline}): version {version} has two values: {first:?} and {op:?}; \
                 the first was acknowledged to {writer:?}"
            ));
        }
    }
    let version = |op: &RegisterOp| op.observed.map_or(0, |(_, version)| version);
    let mut by_end: Vec<&RegisterOp> = group.to_vec();
    by_end.sort_by_key(|op| op.call.end);
    let mut by_begin: Vec<&RegisterOp> = group.to_vec();
    by_begin.sort_by_key(|op| op.call.begin);
    let mut over = by_end.iter().peekable();
    let mut newest: Option<&RegisterOp> = None;
    for op in by_begin {
        while let Some(ended) = over.next_if(|ended| ended.call.end < op.call.begin) {
            if newest.is_none_or(|newest| version(ended) > version(newest)) {
                newest = Some(ended);
            }
        }
        let floor = newest.map_or(-1, version);
        let is_new = version(op) > floor || (op.wrote.is_none() && version(op) == floor);
        if !is_new {
            wrong.push(format!(
                "register {key} (timeline {timeline}): {op:?} came after {newest:?}"
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::history::Call;

    fn op(begin: u64, end: u64, timeline: i32, wrote: Option<i64>, observed: (i64, i64)) -> RegisterOp {
        let call = Call {
            client: 0,
            node: 0,
            begin,
            end,
            outcome: OperationOutcome::Ok,
            timeline,
            lsn: 0,
        };
        RegisterOp {
            call,
            key: 1,
            wrote,
            observed: Some(observed),
        }
    }

    fn wrong(ops: &[RegisterOp], each_timeline: bool) -> usize {
        check(&ops.iter().collect::<Vec<_>>(), each_timeline).len()
    }

    #[test]
    fn ordered_register_values_pass_and_a_stale_read_is_a_violation() {
        let first = op(0, 1, 1, Some(10), (10, 1));
        let second = op(2, 3, 1, Some(20), (20, 2));
        assert_eq!(
            wrong(
                &[first.clone(), second.clone(), op(2, 3, 1, None, (10, 1))],
                false
            ),
            0
        );
        assert_eq!(
            wrong(
                &[first.clone(), second.clone(), op(4, 5, 1, None, (10, 1))],
                false
            ),
            1
        );
        // Another timeline may have lost the newest version, but is then checked separately.
        let late = op(4, 5, 2, None, (10, 1));
        assert_eq!(wrong(&[first.clone(), second.clone(), late.clone()], true), 0);
        assert_eq!(wrong(&[first, second, late], false), 1);
    }

    #[test]
    fn one_version_with_two_values_and_one_version_written_twice_are_found() {
        let first = op(0, 1, 1, Some(10), (10, 1));
        assert_eq!(wrong(&[first.clone(), op(0, 2, 1, None, (11, 1))], false), 1);
        assert_eq!(wrong(&[first, op(2, 3, 1, Some(12), (12, 1))], false), 2);
    }
}
