//! Checks for lost, duplicated and unexpected writes, and for values that were read and then lost.

use crate::chaos::final_state::FinalState;
use crate::chaos::history::{Call, History, OperationOutcome, Step};
use crate::chaos::registers;
use crate::chaos::verdict::{Mode, Verdict, row_outcomes};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The default of `maximum_lag_on_failover`.
const MAXIMUM_LAG: i64 = 1 << 20;

/// Runs all checks of this module.
pub fn check(history: &History, final_state: &FinalState, mode: Mode, ttl_ms: u64, verdict: &mut Verdict) {
    let known: HashSet<i64> = final_state.lists.values().flatten().copied().collect();
    let lost = lost_calls(history, final_state, &known);
    let rows_lost = rows(history, final_state, mode, verdict);
    let acknowledged_lost = lost.len() + rows_lost;
    verdict.count("acknowledged writes lost", acknowledged_lost);
    if mode == Mode::Async {
        bound(history, &lost, &known, ttl_ms, verdict);
    } else {
        let found: Vec<String> = lost.iter().map(|call| format!("{call:?}")).collect();
        verdict.add_violations("an acknowledged write is lost", &found);
    }
    let wrong: Vec<String> = final_state
        .ledger
        .iter()
        .filter(|(_, count)| **count > 1)
        .map(|(id, count)| format!("transfer {id} is there {count} times"))
        .collect();
    verdict.add_violations("a write was repeated", &wrong);
    let failed: Vec<String> = history
        .transfers
        .iter()
        .filter(|transfer| {
            transfer.call.outcome == OperationOutcome::Failed && final_state.ledger.contains_key(&transfer.id)
        })
        .map(|transfer| format!("{transfer:?}"))
        .collect();
    verdict.add_violations("a write that failed is there", &failed);
    vanished(history, final_state, &known, mode, verdict);
}

/// Acknowledged transactions whose effect is gone.
fn lost_calls(history: &History, final_state: &FinalState, known: &HashSet<i64>) -> Vec<Call> {
    let lists = history.lists.iter().filter(|txn| {
        let is_gone = |step: &Step| matches!(step, Step::Append(_, value) if !known.contains(value));
        txn.call.outcome == OperationOutcome::Ok && txn.steps.iter().any(is_gone)
    });
    let transfers = history.transfers.iter().filter(|transfer| {
        transfer.call.outcome == OperationOutcome::Ok && !final_state.ledger.contains_key(&transfer.id)
    });
    let is_discarded = registers::discarded(&history.registers, final_state);
    let registers = history
        .registers
        .iter()
        .filter(|op| op.call.outcome == OperationOutcome::Ok && op.wrote.is_some() && is_discarded(op));
    lists
        .map(|txn| &txn.call)
        .chain(transfers.map(|transfer| &transfer.call))
        .chain(registers.map(|op| &op.call))
        .cloned()
        .collect()
}

/// Numbered rows; returns how many acknowledged ones are gone.
fn rows(history: &History, final_state: &FinalState, mode: Mode, verdict: &mut Verdict) -> usize {
    let outcomes = row_outcomes(history);
    let found: Vec<String> = final_state
        .rows
        .iter()
        .filter(|(_, count)| **count > 1)
        .map(|(row, count)| format!("row {row:?} is there {count} times"))
        .collect();
    verdict.add_violations("a write was repeated", &found);
    let found: Vec<String> = final_state
        .rows
        .keys()
        .filter(|row| outcomes.get(row) == Some(&OperationOutcome::Failed))
        .map(|row| format!("row {row:?}"))
        .collect();
    verdict.add_violations("a write that failed is there", &found);
    let checked = crate::oracle::check_rows(&final_state.rows, &history.rows);
    let found: Vec<String> = checked.holes.iter().map(|row| format!("{row:?}")).collect();
    verdict.add_violations("an acknowledged row is missing in the middle", &found);
    if mode != Mode::Async {
        let found: Vec<String> = checked.lost.iter().map(|row| format!("{row:?}")).collect();
        verdict.add_violations("an acknowledged row is lost", &found);
    }
    checked.lost.len()
}

/// In async mode what is lost spans at most the permitted lag and what one ttl can write.
fn bound(history: &History, lost: &[Call], known: &HashSet<i64>, ttl_ms: u64, verdict: &mut Verdict) {
    let mut by_timeline: BTreeMap<i32, Vec<&Call>> = BTreeMap::new();
    for call in lost.iter().filter(|call| call.lsn > 0) {
        by_timeline.entry(call.timeline).or_default().push(call);
    }
    let mut found = Vec::new();
    let mut longest = 0;
    for (timeline, calls) in by_timeline {
        let all = || {
            history
                .lists
                .iter()
                .filter(move |txn| txn.call.timeline == timeline)
        };
        let low = calls.iter().map(|call| call.lsn).min().unwrap_or(0);
        let high = calls.iter().map(|call| call.lsn).max().unwrap_or(0);
        let last = all().map(|txn| txn.call.end).max().unwrap_or(0);
        let recent = last.saturating_sub((ttl_ms + 1_500) * 1_000_000);
        let written = all()
            .filter(|txn| txn.call.end >= recent && txn.call.lsn > 0)
            .map(|txn| txn.call.lsn);
        let in_a_ttl = written.clone().max().unwrap_or(0) - written.min().unwrap_or(0);
        let newest_kept = all()
            .filter(|txn| {
                let is_there = |step: &Step| matches!(step, Step::Append(_, value) if known.contains(value));
                txn.call.outcome == OperationOutcome::Ok && txn.steps.iter().any(is_there)
            })
            .max_by_key(|txn| txn.call.begin);
        if let Some(kept) = newest_kept
            && let Some(gone) = calls.iter().find(|call| call.end < kept.call.begin)
        {
            found.push(format!(
                "timeline {timeline}: {gone:?} is lost, the later {kept:?} is not"
            ));
        }
        longest = longest.max(high - low);
        if high - low > MAXIMUM_LAG + in_a_ttl {
            found.push(format!(
                "timeline {timeline}: {} bytes, {in_a_ttl} were written in the last ttl",
                high - low
            ));
        }
    }
    verdict.count("longest lost span of WAL, bytes", longest);
    verdict.add_violations("more was lost than the lag limit allows", &found);
}

/// Checks that every value that was read is in the final list, at the same position. In asynchronous mode it may be lost with its
/// write. In a synchronous mode an unacknowledged value that a standby showed may be lost: PostgreSQL sends WAL to every standby before
/// the synchronous ones have confirmed it, and a standby shows what it has replayed.
fn vanished(
    history: &History,
    final_state: &FinalState,
    known: &HashSet<i64>,
    mode: Mode,
    verdict: &mut Verdict,
) {
    let empty = Vec::new();
    let outcomes: HashMap<i64, OperationOutcome> = history
        .lists
        .iter()
        .flat_map(|txn| {
            txn.steps.iter().filter_map(|step| match step {
                Step::Append(_, value) => Some((*value, txn.call.outcome)),
                Step::Read(..) => None,
            })
        })
        .collect();
    let on_primary = history
        .lists
        .iter()
        .filter(|txn| txn.call.outcome == OperationOutcome::Ok)
        .flat_map(|txn| {
            txn.steps.iter().filter_map(move |step| match step {
                Step::Read(key, seen) => Some((&txn.call, *key, seen)),
                Step::Append(..) => None,
            })
        });
    let on_standbys = history
        .standby_reads
        .iter()
        .flat_map(|read| read.lists.iter().map(move |(key, seen)| (&read.call, *key, seen)));
    let mut wrong = Vec::new();
    let mut gone = HashSet::new();
    for (call, key, seen) in on_primary.chain(on_standbys) {
        let last = final_state.lists.get(&key).unwrap_or(&empty);
        let same = seen.iter().zip(last).take_while(|(a, b)| a == b).count();
        for value in &seen[same..] {
            match outcomes.get(value) {
                Some(OperationOutcome::Failed) => {
                    wrong.push(format!("{value} of a failed transaction, by {call:?}"))
                }
                None => wrong.push(format!("{value}, which no client wrote, by {call:?}")),
                _ if known.contains(value) => {
                    wrong.push(format!("{value} elsewhere in list {key}, by {call:?}"));
                }
                Some(outcome)
                    if mode != Mode::Async && (*outcome == OperationOutcome::Ok || call.timeline != 0) =>
                {
                    wrong.push(format!("{value} of list {key}, which is gone, by {call:?}"));
                }
                _ => {
                    gone.insert(*value);
                }
            }
        }
    }
    verdict.count("values read and lost later", gone.len());
    verdict.add_violations("what was read is gone or was never there", &wrong);
}
