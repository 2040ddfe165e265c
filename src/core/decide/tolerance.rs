//! Predicts what the loss of members would lead to, by running the rules on a copy of the state in which they have stopped reporting.
//!
//! The other members are assumed to do their duty: a standby promises when it is fenced, and keeps the WAL that it has reported.

use super::capabilities::{Baseline, Capabilities, Effect};
use super::drain::is_left_out;
use super::rules::{Verdict, plan};
use super::view::{ReceivedReport, View, last_lsn};
use crate::cluster::apply::apply;
use crate::cluster::{Command, MemberName, Moment, Promise, Quorum, Report, Settings, State, Vote, WalEnd};
use std::collections::BTreeMap;

/// The time at which the member is lost.
const LOST_AT: Moment = Moment(1 << 40);
/// Upper bound of the decisions that one loss causes.
const MAX_STEPS: usize = 32;

/// Why the cluster would stop accepting writes without `lost`; `None` if it would go on. `reports` are those of the reachable
/// members. A Raft majority is assumed.
pub fn outage_without(
    lost: &[&MemberName],
    state: &State,
    settings: &Settings,
    reports: &BTreeMap<&MemberName, &Report>,
) -> Option<String> {
    let primary = state.primacy.holder().and_then(|name| reports.get(name)).copied();
    let before = state;
    let mut state = State {
        switchover: None,
        events: Vec::new(),
        ..state.clone()
    };
    // Every lease has expired, and every wait for the lost member has ended.
    let now = LOST_AT.plus(2 * state.wait_ttl_ms + settings.synchronous_standby_timeout_ms + 60_000);
    let received = |(name, report): (&&MemberName, &&Report)| {
        let at = if lost.contains(name) { LOST_AT } else { now };
        let report = (*report).clone();
        (
            (*name).clone(),
            ReceivedReport {
                report,
                at,
                followed_at: at,
                streamed_at: at,
                steady_since: now,
                ended_at: None,
                last_measured: None,
            },
        )
    };
    let mut latest: BTreeMap<_, _> = reports.iter().map(received).collect();
    let epoch = state.epoch;
    for step in 0..MAX_STEPS {
        let view = View {
            now,
            state: &state,
            settings,
            reports: &latest,
            lead_since: LOST_AT,
            last_grant: Some(LOST_AT),
            held_since: LOST_AT,
            former_lease_from: None,
            ttl_since: LOST_AT,
            late_at: now,
            sync_since: LOST_AT,
            switchover_since: now,
            wall_ms: 0,
            partners: &[],
        };
        // A standby that the quorum leaves out although it is wanted does not keep up, and would not after the loss either.
        if step == 0 && state.sync.is_settled() {
            let stalled = reports.values().filter(|report| is_left_out(&view, report));
            for name in Vec::from_iter(stalled.map(|report| report.member())) {
                latest.remove(name);
            }
            continue;
        }
        let (act, reason) = match plan(&view).1 {
            Verdict::Propose(act, reason) => (act, reason),
            Verdict::Wait(_)
                if state
                    .primacy
                    .holder()
                    .is_some_and(|holder| !lost.contains(&holder)) =>
            {
                break;
            }
            Verdict::Wait(_) if state.pause.is_on() => {
                return Some("automatic failover is paused".to_owned());
            }
            Verdict::Wait(_) => return Some("no standby could be promoted automatically".to_owned()),
        };
        let vote = Vote { term: 0, node: 0 };
        apply(
            &mut state,
            &Command {
                expected: None,
                vote,
                rule: String::new(),
                reason,
                write_pauses: Vec::new(),
                had_weak_commits: false,
                is_drill: false,
                at_ms: 0,
                act,
            },
            vote,
        );
        match state.primacy.fencing() {
            Some(fence) => latest.values_mut().for_each(|latest| {
                latest.report.promise = wal_end(&latest.report).map(|end| Promise::new(fence, end));
            }),
            None if state.epoch != epoch => break,
            None => {}
        }
    }
    if state.primacy.holder().is_none_or(|holder| lost.contains(&holder)) {
        return Some("no standby could be promoted automatically".to_owned());
    }
    let next = state
        .primacy
        .holder()
        .filter(|name| primary.is_some_and(|it| it.member() != *name));
    let remaining = reports
        .values()
        .copied()
        .filter(|report| !lost.contains(&report.member()));
    let capabilities = Capabilities::new(before, settings, primary.and_then(Baseline::of), remaining);
    let defect = next.and_then(|name| capabilities.worst(reports.get(name)?, Effect::Avoid));
    if let Some((name, defect)) = next.zip(defect) {
        return Some(format!("{name} would be promoted, but {}", defect.text));
    }
    // A standby follows a new primary only after it has replayed the WAL of the former one.
    let is_held = |it: &&Report| {
        it.monitoring.delays_replay() || it.postgres.as_ref().is_some_and(|it| it.replay_paused)
    };
    let follows = |name: &&MemberName| !reports.get(name).is_some_and(is_held);
    let is_late = |quorum: &Quorum| quorum.members.keys().filter(follows).count() < quorum.count as usize;
    let is_blocked = state.sync.current().is_some_and(|quorum| {
        quorum.is_blocked() || (next.is_some() && settings.synchronous_mode_strict && is_late(quorum))
    });
    is_blocked.then(|| "commits would wait for a standby, because synchronous_mode_strict is on".to_owned())
}

/// The end of a running standby's WAL.
fn wal_end(report: &Report) -> Option<WalEnd> {
    let postgres = report.postgres.as_ref()?;
    if !postgres.is_standby() {
        return None;
    }
    Some(WalEnd {
        timeline: postgres.timeline?,
        lsn: last_lsn(postgres)?,
    })
}
