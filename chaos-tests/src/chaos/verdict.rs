//! The oracle: compares the clients' history with the final state.
//!
//! In a synchronous mode an acknowledged write exists exactly once afterwards, whatever happened. In async mode a failover may lose the
//! newest ones: they are counted, their span in the WAL is bounded, and each timeline is checked separately. Two documented limits
//! are counted instead of being violations: what a node answers just after a freeze of both daemon and guard, which only a watchdog
//! prevents, and reads of a commit at the moment at which its session is killed.

use crate::chaos::fault::{Fault, InjectedFault};
use crate::chaos::final_state::FinalState;
use crate::chaos::history::{Call, History, ListTxn, OperationOutcome, RegisterOp, Step};
use crate::chaos::load_bank::TOTAL_BALANCE;
use crate::chaos::serial::{self, Orders};
use crate::chaos::testbed::seconds;
use crate::chaos::{losses, registers};
use crate::writer::Outcome;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// An acknowledgement that was on its way when its server died may reach a busy client this late.
const LATE_NS: u64 = 250_000_000;
/// How long a thawed node may acknowledge commits before its guard reads the clock.
const THAW_NS: u64 = 1_000_000_000;
/// A node without a majority must refuse writes that are sent this long after the ttl.
const SLACK_NS: u64 = 300_000_000;

/// How commits are acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// By the primary alone.
    Async,
    /// `synchronous_mode: on`.
    On,
    /// `synchronous_mode: quorum`.
    Quorum,
}

impl Mode {
    /// Parses the name that the node file and the command line use.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "async" | "off" => Some(Self::Async),
            "on" => Some(Self::On),
            "quorum" => Some(Self::Quorum),
            _ => None,
        }
    }

    /// `synchronous_mode`, where it must be set.
    pub fn setting(self) -> Option<&'static str> {
        match self {
            Self::Async => None,
            Self::On => Some("on"),
            Self::Quorum => Some("quorum"),
        }
    }
}

/// A fault that happened, with the moment in which it was undone.
#[derive(Clone, Debug)]
pub struct UndoneFault {
    /// The fault.
    pub injected: InjectedFault,
    /// When undoing began.
    pub until: u64,
    /// When it was undone.
    pub over: u64,
}

/// The result of the checks.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Violated guarantees.
    pub violations: Vec<String>,
    /// Known limits that were seen.
    pub known_limits: Vec<String>,
    /// Statistics for the report.
    pub counts: Vec<(String, String)>,
}

impl Verdict {
    pub(crate) fn add_violations(&mut self, promise: &str, found: &[String]) {
        let (shown, rest) = found.split_at(found.len().min(3));
        if !shown.is_empty() {
            let more = match rest.len() {
                0 => String::new(),
                count => format!(" (and {count} more)"),
            };
            self.violations
                .push(format!("{promise}: {}{more}", shown.join("; ")));
        }
    }

    pub(crate) fn count(&mut self, what: &str, value: impl ToString) {
        self.counts.push((what.into(), value.to_string()));
    }

    /// Checks that the cluster recovered in time after the last fault, and that writes succeed.
    pub fn health(&mut self, took_s: Option<f64>, flows: bool, within_s: u64) {
        match took_s {
            Some(took) => self.count("healthy after the last fault, s", format!("{took:.1}")),
            None => self
                .violations
                .push(format!("not healthy {within_s} s after the last fault")),
        }
        if !flows {
            self.violations
                .push("no writes succeed after the last fault".into());
        }
    }

    /// Checks that a daemon exited only if a fault took its disk, its store or its membership. `over` is when the last one was undone.
    pub fn daemon_exits(&mut self, ends: &[(u64, usize, String)], faults: &[UndoneFault], over: u64) {
        for (at, node, why) in ends {
            let is_excused = faults.iter().any(|healed| {
                let takes_disk = matches!(
                    healed.injected.fault,
                    Fault::DiskFull
                        | Fault::DiskDead
                        | Fault::PowerOne
                        | Fault::PowerTwo
                        | Fault::PowerAll
                        | Fault::RaftTruncated
                        | Fault::RaftFlipped
                        | Fault::SyncDaemon
                );
                let is_out = healed.injected.fault == Fault::KillInMembership
                    && why.contains("was removed from the cluster");
                let lacks_disk = takes_disk
                    && *at + 1_000_000_000 >= healed.injected.since
                    && *at <= healed.over.min(over) + 5_000_000_000;
                healed.injected.nodes.contains(node) && (is_out || lacks_disk)
            });
            let text = format!("the daemon of node{} ended by itself: {why}", node + 1);
            if is_excused {
                self.known_limits.push(text);
            } else {
                self.violations.push(text);
            }
        }
    }
}

/// Checks a run. `ttl_ms` is the length of a lease.
pub fn check(
    history: &History,
    final_state: &FinalState,
    faults: &[UndoneFault],
    mode: Mode,
    ttl_ms: u64,
) -> Verdict {
    let mut verdict = Verdict::default();
    let history = &without_reads_in_doubt(history, final_state, &mut verdict);
    let acknowledged = history.acknowledged();
    verdict.count("acknowledged commits", acknowledged.len());
    verdict.count("transactions on lists", history.lists.len());
    verdict.count("operations on registers", history.registers.len());
    verdict.count("transfers", history.transfers.len());
    verdict.count("sums read", history.totals.len());
    verdict.count("lists read on standbys", history.standby_reads.len());
    verdict.count("numbered rows sent", history.rows.len());
    if acknowledged.is_empty() {
        verdict
            .violations
            .push("nothing was acknowledged: nothing was shown".into());
    }
    one_writer(&acknowledged, faults, mode, &mut verdict);
    without_majority(&acknowledged, faults, ttl_ms, &mut verdict);
    losses::check(history, final_state, mode, ttl_ms, &mut verdict);
    money(history, final_state, &mut verdict);
    lists(history, final_state, &acknowledged, mode, faults, &mut verdict);
    verdict
}

/// Removes and counts the reads of commits that were never acknowledged and were then discarded, where section 6 of `docs/design.md`
/// allows them: at the moment at which the writer's session ended.
fn without_reads_in_doubt(history: &History, final_state: &FinalState, verdict: &mut Verdict) -> History {
    let appends = history.lists.iter().flat_map(|txn| {
        txn.steps.iter().filter_map(|step| match step {
            Step::Append(_, value) => Some((*value, &txn.call)),
            Step::Read(..) => None,
        })
    });
    let sets = history
        .registers
        .iter()
        .filter_map(|op| Some((op.wrote?, &op.call)));
    let in_doubt: HashMap<i64, &Call> = appends
        .chain(sets)
        .filter(|(_, call)| call.outcome == OperationOutcome::Unknown)
        .collect();
    let is_allowed = |read: &Call, value: i64| {
        in_doubt
            .get(&value)
            .is_some_and(|write| read.node == write.node && read.begin.abs_diff(write.end) < LATE_NS)
    };
    let known: HashSet<i64> = final_state.lists.values().flatten().copied().collect();
    let is_discarded = registers::discarded(&history.registers, final_state);
    let mut kept = history.clone();
    kept.lists.retain(|txn| {
        let read = txn.steps.iter().flat_map(|step| match step {
            Step::Read(_, seen) => seen.as_slice(),
            Step::Append(..) => &[],
        });
        let mut lost = read.filter(|value| !known.contains(value)).peekable();
        txn.writes() || lost.peek().is_none() || !lost.all(|value| is_allowed(&txn.call, *value))
    });
    kept.registers.retain(|op| {
        op.wrote.is_some()
            || !is_discarded(op)
            || !op.observed.is_some_and(|(value, _)| is_allowed(&op.call, value))
    });
    let count = history.lists.len() - kept.lists.len() + history.registers.len() - kept.registers.len();
    if count > 0 {
        verdict.known_limits.push(format!(
            "{count} reads saw a commit that was never acknowledged and was then discarded"
        ));
    }
    kept
}

/// Whether a call has ended just after its whole node was thawed, before the guard may have read the clock.
fn ends_in_a_thaw(call: &Call, faults: &[UndoneFault]) -> bool {
    faults.iter().any(|healed| {
        matches!(healed.injected.fault, Fault::FreezeNode | Fault::FreezePrimary)
            && healed.injected.nodes.contains(&call.node)
            && (healed.until..=healed.over + THAW_NS).contains(&call.end)
    })
}

/// Never two nodes that acknowledge at once, never two on one timeline.
fn one_writer(acknowledged: &[Call], faults: &[UndoneFault], mode: Mode, verdict: &mut Verdict) {
    let was_waking = |call: &Call| mode == Mode::Async && ends_in_a_thaw(call, faults);
    let (tolerated, violating): (Vec<_>, Vec<_>) = overlaps(acknowledged)
        .into_iter()
        .partition(|(call, _)| was_waking(call));
    if !tolerated.is_empty() {
        verdict.known_limits.push(format!(
            "{} commits were acknowledged by a node in the moment in which it woke from a freeze (no watchdog here)",
            tolerated.len()
        ));
    }
    let violating: Vec<String> = violating
        .iter()
        .map(|(call, other)| format!("{call:?} beside {other:?}"))
        .collect();
    verdict.add_violations("two nodes acknowledged at once", &violating);
    let timelines: BTreeSet<i32> = acknowledged.iter().map(|call| call.timeline).collect();
    verdict.count("timelines that took writes", timelines.len());
}

/// Acknowledged on an older timeline after the first acknowledgement on a newer one, or on another's timeline.
pub fn overlaps(acknowledged: &[Call]) -> Vec<(Call, Call)> {
    let mut firsts: BTreeMap<i32, &Call> = BTreeMap::new();
    for call in acknowledged {
        let first = firsts.entry(call.timeline).or_insert(call);
        if call.end < first.end {
            *first = call;
        }
    }
    let mut found = Vec::new();
    for call in acknowledged {
        let younger = firsts.range(call.timeline + 1..).map(|(_, first)| *first);
        if let Some(first) = younger.min_by_key(|first| first.end)
            && (call.begin > first.end || call.end > first.end + LATE_NS)
        {
            found.push((call.clone(), first.clone()));
        }
        if let Some(first) = firsts.get(&call.timeline)
            && first.node != call.node
        {
            found.push((call.clone(), (*first).clone()));
        }
    }
    found
}

/// Checks that no node accepted a write that was sent more than a ttl after it lost its majority.
fn without_majority(acknowledged: &[Call], faults: &[UndoneFault], ttl_ms: u64, verdict: &mut Verdict) {
    let mut found = Vec::new();
    for healed in faults {
        let deadline = healed.injected.since + ttl_ms * 1_000_000 + SLACK_NS;
        for call in acknowledged {
            if healed.injected.without_majority.contains(&call.node)
                && call.begin > deadline
                && call.end < healed.until
            {
                let late = seconds(call.begin - healed.injected.since);
                found.push(format!(
                    "{} since {late:.1} s: {call:?}",
                    healed.injected.fault.name()
                ));
            }
        }
    }
    verdict.add_violations("acknowledged without a majority", &found);
}

fn money(history: &History, final_state: &FinalState, verdict: &mut Verdict) {
    let wrong: Vec<String> = history
        .totals
        .iter()
        .filter(|total| total.sum != TOTAL_BALANCE)
        .map(|total| format!("{total:?}"))
        .collect();
    verdict.add_violations("money was made or lost", &wrong);
    if final_state.money != TOTAL_BALANCE || final_state.wrong_balances != 0 {
        verdict.violations.push(format!(
            "money was made or lost: {} in the end, {} accounts differ from the ledger",
            final_state.money, final_state.wrong_balances
        ));
    }
}

/// Lists and registers: strictly serializable, and what was read stays.
fn lists(
    history: &History,
    final_state: &FinalState,
    acknowledged: &[Call],
    mode: Mode,
    faults: &[UndoneFault],
    verdict: &mut Verdict,
) {
    let firsts = first_of_each_timeline(acknowledged);
    let stale = |call: &Call| {
        let younger = firsts.range(call.timeline + 1..).map(|(_, end)| *end).min();
        call.timeline != 0 && younger.is_some_and(|end| call.end > end) && ends_in_a_thaw(call, faults)
    };
    let kept: Vec<&ListTxn> = history
        .lists
        .iter()
        .filter(|txn| txn.writes() || !stale(&txn.call))
        .collect();
    let registers: Vec<&RegisterOp> = history
        .registers
        .iter()
        .filter(|op| op.wrote.is_some() || !stale(&op.call))
        .collect();
    let tolerated = history.lists.len() - kept.len() + history.registers.len() - registers.len();
    if tolerated > 0 {
        verdict.known_limits.push(format!(
            "{tolerated} reads were answered by a node in the moment in which it woke from a freeze (no watchdog here)"
        ));
    }
    let mut wrong = Vec::new();
    if mode == Mode::Async {
        for (timeline, orders) in orders_by_timeline(history, final_state) {
            let known: HashSet<i64> = orders.values().flatten().copied().collect();
            let on_timeline: Vec<&ListTxn> = history
                .lists
                .iter()
                .filter(|txn| {
                    let is_of_it = txn.call.timeline == timeline;
                    is_of_it || (txn.call.timeline < timeline && is_visible(txn, &known))
                })
                .collect();
            let found = serial::check(&on_timeline, &orders, false);
            wrong.extend(
                found
                    .into_iter()
                    .map(|what| format!("timeline {timeline}: {what}")),
            );
        }
    } else {
        wrong = serial::check(&kept, &final_state.lists, true);
    }
    verdict.add_violations("not strictly serializable", &wrong);
    verdict.add_violations(
        "a register went back",
        &registers::check(&registers, mode == Mode::Async),
    );
}

fn first_of_each_timeline(acknowledged: &[Call]) -> BTreeMap<i32, u64> {
    let mut firsts = BTreeMap::new();
    for call in acknowledged {
        let first = firsts.entry(call.timeline).or_insert(call.end);
        *first = call.end.min(*first);
    }
    firsts
}

fn is_visible(txn: &ListTxn, known: &HashSet<i64>) -> bool {
    txn.steps
        .iter()
        .any(|step| matches!(step, Step::Append(_, value) if known.contains(value)))
}

/// The lists on each timeline: the longest read, extended by the final state where that continues it.
fn orders_by_timeline(history: &History, final_state: &FinalState) -> BTreeMap<i32, Orders> {
    let mut orders_by_timeline: BTreeMap<i32, Orders> = BTreeMap::new();
    for txn in history
        .lists
        .iter()
        .filter(|txn| txn.call.outcome == OperationOutcome::Ok)
    {
        let on_timeline = orders_by_timeline.entry(txn.call.timeline).or_default();
        for step in &txn.steps {
            if let Step::Read(key, seen) = step {
                let longest = on_timeline.entry(*key).or_default();
                if seen.len() > longest.len() {
                    longest.clone_from(seen);
                }
            }
        }
    }
    let appended_on: HashMap<i64, i32> = history
        .lists
        .iter()
        .flat_map(|txn| {
            txn.steps.iter().filter_map(|step| match step {
                Step::Append(_, value) => Some((*value, txn.call.timeline)),
                Step::Read(..) => None,
            })
        })
        .collect();
    for (timeline, on_timeline) in &mut orders_by_timeline {
        for (key, order) in on_timeline {
            let last = final_state.lists.get(key).map_or(&[][..], Vec::as_slice);
            // Values that a later timeline appended do not count.
            let length = last
                .iter()
                .position(|value| {
                    appended_on
                        .get(value)
                        .is_none_or(|appended_on| appended_on > timeline)
                })
                .unwrap_or(last.len());
            if last[..length].starts_with(order) {
                *order = last[..length].to_vec();
            }
        }
    }
    orders_by_timeline
}

/// How often each numbered row was acknowledged, failed, or is unknown.
pub fn row_outcomes(history: &History) -> HashMap<(i32, i64), OperationOutcome> {
    history
        .rows
        .iter()
        .map(|row| {
            let outcome = match row.outcome {
                Outcome::Acked { .. } => OperationOutcome::Ok,
                Outcome::Refused => OperationOutcome::Failed,
                Outcome::Unknown => OperationOutcome::Unknown,
            };
            ((row.writer, row.seq), outcome)
        })
        .collect()
}

#[cfg(test)]
#[path = "verdict_test.rs"]
mod tests;
