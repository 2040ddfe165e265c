//! Which further failure would the cluster survive?

use super::{Evidence, list, running, server, size};
use crate::cluster::{
    Code, Condition, Fitness, FlowState, LASTING_MS, MemberName, Pause, Report, Severity, Test, Topic,
};
use crate::decide::lease::{ORDINARY_DELAY_MS, ttl_for, ttl_for_distance};
use crate::decide::redo;
use crate::decide::slots::is_promotable;
use crate::decide::sync::may_acknowledge;
use crate::decide::tolerance::outage_without;
use std::collections::BTreeMap;

/// For each reachable member, why its loss would cause an outage, or `None`.
pub(super) type Outages = BTreeMap<MemberName, Option<String>>;

pub(super) fn check(evidence: &Evidence<'_>, found: &mut Vec<Condition>) {
    let facts = evidence.facts;
    let state = &evidence.facts.state;
    for name in state
        .members
        .keys()
        .filter(|name| !evidence.reports.contains_key(name))
    {
        let last = facts.members.iter().find(|aged| aged.report.member() == name);
        let text = match last.map(|aged| aged.age_ms + evidence.now.since(facts.members_at)) {
            Some(age_ms) => format!("unreachable for {}", duration(age_ms / 1_000)),
            None => "unreachable".to_owned(),
        };
        found.push(Condition::new(Code::MemberUnreachable, text).on(name));
    }
    let voters = evidence
        .reports
        .values()
        .filter(|report| facts.raft.voter_ids.contains(&report.info.raft_id));
    for voter in voters {
        let cut_off = evidence.reports.values().filter(|from| is_link_down(from, voter));
        let names = list(cut_off.map(|report| report.member()));
        if !names.is_empty() {
            let text = format!(
                "it has reported recently, but its Raft port {} cannot be reached from {names}",
                voter.info.raft_addr
            );
            found.push(Condition::new(Code::RaftLinkDown, text).on(voter.member()));
        }
    }
    if state.pause.is_on() {
        found.push(Condition::new(
            Code::Paused,
            "the cluster is paused, so there is no automatic failover",
        ));
    }
    if let (Pause::Ending { .. }, Some((primary, _))) = (state.pause, state.primacy.last()) {
        let text = format!(
            "there is no automatic failover until primary {primary} has confirmed the end of the pause. Hint: start its daemon; if its \
             machine is lost, run `matriarch failover`"
        );
        found.push(Condition::new(Code::Paused, text));
    }
    // Distance is no fault. The measurements vary, and the lease follows the longest.
    let round_trip_ms = facts
        .members
        .iter()
        .map(|aged| aged.report.round_trip_ms())
        .max()
        .unwrap_or(0);
    let mut usual_ms = facts.settings.ttl_ms.max(ttl_for_distance(round_trip_ms * 5 / 4));
    // Neither is the lack of real-time priority, which `matriarch check` and the log point out.
    if facts
        .members
        .iter()
        .any(|aged| aged.report.late_ms == ORDINARY_DELAY_MS)
    {
        usual_ms = usual_ms.max(ttl_for(ORDINARY_DELAY_MS));
    }
    if state.ttl_ms > usual_ms {
        let text = format!(
            "members were overloaded or responded slowly, so the lease was extended to {} s, and a failover \
             may take that long",
            std::time::Duration::from_millis(state.ttl_ms).as_secs_f32()
        );
        found.push(Condition::new(Code::LeaseExtended, text));
    }
}

/// Predicts the loss of each member. There is no prediction while one of its assumptions is known to be false.
pub(super) fn predict(evidence: &Evidence<'_>, found: &mut Vec<Condition>) -> Outages {
    let state = &evidence.facts.state;
    if !evidence.is_current || found.iter().any(prevents_prediction) {
        return Outages::new();
    }
    let outages: Outages = evidence
        .reports
        .keys()
        .map(|name| ((*name).clone(), outage(evidence, &[name])))
        .collect();
    let mut by_reason: BTreeMap<&String, Vec<&str>> = BTreeMap::new();
    for (name, why) in outages
        .iter()
        .filter_map(|(name, why)| Some((name, why.as_ref()?)))
    {
        by_reason.entry(why).or_default().push(name.as_str());
    }
    // A single node promises no failover, a pause has its own condition, and a drain is the operator's choice.
    let is_drained = state
        .members
        .keys()
        .any(|name| super::drained::is_excused(evidence, name));
    if state.members.len() > 1 && !state.pause.is_unbounded() && !is_drained {
        found.extend(by_reason.into_iter().map(|(why, names)| {
            Condition::new(
                Code::NoFailureTolerance,
                format!("the loss of {} would cause an outage: {why}", names.join(" or ")),
            )
        }));
    }
    outages
}

fn prevents_prediction(condition: &Condition) -> bool {
    condition.code == Code::NoPrimary
        || (condition.code.topic() == Topic::Failover && condition.severity == Severity::Critical)
}

/// A condition whose effect on a failover the rules cannot predict. A loss that they expect to be survived is then unknown.
pub(super) fn doubt<'a>(evidence: &Evidence<'_>, found: &'a [Condition]) -> Option<&'a Condition> {
    let state = &evidence.facts.state;
    found.iter().find(|condition| {
        let member = condition.member.as_ref().and_then(|name| state.member(name));
        let is_successor =
            member.is_some_and(|it| is_promotable(it) && state.primacy.holder() != Some(&it.info.name));
        match condition.code {
            Code::NotMeasured => matches!(evidence.topic(condition), Topic::All | Topic::Failover),
            Code::DiskSpaceLow => condition.severity == Severity::Critical,
            code => prevents_prediction(condition) || (code.is_unpredictable() && is_successor),
        }
    })
}

/// How long a failover would take once the failure is detected, in milliseconds and for display; `None` without a successor. Any of them
/// may be promoted, or be needed for the first commit, so the slowest counts.
pub(super) fn predict_time(
    evidence: &Evidence<'_>,
    found: &mut Vec<Condition>,
) -> Option<(Option<u64>, String)> {
    /// The election and the promotion.
    const PROMOTION_MS: u64 = 300;
    /// From this time on, or without a rate from this backlog in bytes, it is reported.
    const SLOW_MS: u64 = 5_000;
    const LARGE: u64 = 256 << 20;
    let state = &evidence.facts.state;
    if evidence.leader().is_none() || state.primacy.is_standby() {
        return None;
    }
    let successors = evidence
        .standbys()
        .filter(|(report, _)| !super::drained::is_excused(evidence, report.member()))
        .filter(|(report, _)| state.member(report.member()).is_some_and(is_promotable));
    let backlogs =
        successors.filter_map(|(report, postgres)| Some((report.member(), redo::backlog(postgres)?)));
    let (name, (bytes, ms)) = backlogs.max_by_key(|(_, (bytes, ms))| (ms.unwrap_or(u64::MAX), *bytes))?;
    let cause = format!("{name} has {} of WAL to replay", size(bytes));
    let remedy = flow_control(evidence).map_or_else(String::new, |state| format!("; {}", state.text()));
    let total_ms = ms.map(|ms| ms.saturating_add(PROMOTION_MS));
    let time = total_ms.map(|ms| match ms {
        0..10_000 => format!("about {}.{} s", ms / 1_000, ms % 1_000 / 100),
        _ => format!("about {}", duration(ms / 1_000)),
    });
    if total_ms.map_or(bytes >= LARGE, |ms| ms >= SLOW_MS) {
        let effect = match &time {
            Some(time) => format!("so a failover could take {time}"),
            None => "which could delay a failover; its replay rate has not been measured".to_owned(),
        };
        let text = format!("it has {} of WAL to replay, {effect}{remedy}", size(bytes));
        found.push(Condition::new(Code::FailoverSlow, text).on(name));
    }
    let text = match time {
        None => format!("unknown: {cause}, and its replay rate has not been measured"),
        Some(time) if ms < Some(PROMOTION_MS) => format!("{time} after the failure is detected"),
        Some(time) => format!("{time} after the failure is detected: {cause}"),
    };
    Some((total_ms, text + &remedy))
}

pub(super) fn flow_control(evidence: &Evidence<'_>) -> Option<FlowState> {
    evidence.leader()?.monitoring.measurements.as_ref()?.flow_control
}

/// Reports a delayed standby that commits would wait for.
pub(super) fn check_delay(evidence: &Evidence<'_>, report: &Report, found: &mut Vec<Condition>) {
    let facts = evidence.facts;
    let is_needed = facts.settings.synchronous_mode_strict
        && facts.state.sync.is_on()
        && facts.state.member(report.member()).is_some_and(may_acknowledge);
    if is_needed && server(report).is_some_and(|it| it.delays_replay) {
        let text = "recovery_min_apply_delay is set there, so after a change of primary, commits could wait for that long";
        found.push(Condition::new(Code::CannotServe, text));
    }
}

/// Why the loss of these members together would cause an outage.
pub(super) fn outage(evidence: &Evidence<'_>, lost: &[&MemberName]) -> Option<String> {
    let facts = evidence.facts;
    let votes = |report: &&&Report| {
        report.failure(&[Test::RaftDisk], LASTING_MS).is_none()
            && !lost.contains(&report.member())
            && facts.raft.voter_ids.contains(&report.info.raft_id)
    };
    if 2 * evidence.reports.values().filter(votes).count() <= facts.raft.voter_ids.len() {
        return Some("the remaining voters would not be a majority".to_owned());
    }
    let voters = evidence.reports.values().filter(votes);
    let can_lead = |leader: &&Report| {
        let linked = voters
            .clone()
            .filter(|other| !is_link_down(leader, other) && !is_link_down(other, leader));
        2 * linked.count() > facts.raft.voter_ids.len()
    };
    if !voters.clone().any(can_lead) {
        return Some("the remaining voters cannot reach each other".to_owned());
    }
    outage_without(lost, &facts.state, &facts.settings, &evidence.reports)
}

/// Whether a member has had no response at all from this voter's peer port for several seconds.
fn is_link_down(from: &Report, to: &Report) -> bool {
    const REPORTS: u32 = 24;
    let voter = to.info.raft_id;
    from.is_unanswered_by(voter, REPORTS) && !from.monitoring.round_trips_ms.contains_key(&voter)
}

pub(super) fn check_member(evidence: &Evidence<'_>, report: &Report, found: &mut Vec<Condition>) {
    let Some(postgres) = &report.postgres else { return };
    let mut add = |code, text: String| found.push(Condition::new(code, text));
    if running(report).is_none() {
        let why = report.unpromotable.as_ref().or(report.activity.as_ref());
        let mut why = why.map_or_else(String::new, |why| format!(": {why}"));
        if postgres.is_unopened {
            why.push_str(
                "; it counts as a standby, but takes no readers. Hint: end the oldest writing or prepared transactions on the primary, \
                 because one with more than 64 subtransactions keeps a standby from accepting connections",
            );
        }
        return add(
            Code::PostgresDown,
            format!("PostgreSQL is not available ({}){why}", postgres.state.word()),
        );
    }
    let member = evidence.facts.state.member(report.member());
    let unfit = member
        .filter(|member| is_promotable(member))
        .and_then(|member| match &member.fitness {
            Fitness::Unfit(why) if evidence.is_current && !evidence.is_leader(report) => Some(why),
            _ => None,
        });
    match report.unpromotable.as_ref().or(unfit) {
        Some(why) if evidence.is_leader(report) => add(
            Code::NotPromotable,
            format!("could not be started as primary again: {why}"),
        ),
        Some(why) => add(Code::NotPromotable, format!("cannot be promoted: {why}")),
        None => {}
    }
}

pub(super) fn summary(outages: &Outages, doubt: Option<&Condition>) -> String {
    let fatal: Vec<_> = outages
        .iter()
        .filter(|(_, why)| why.is_some())
        .map(|(name, _)| name)
        .collect();
    if !fatal.is_empty() {
        return format!("would be unavailable after a failure of: {}", list(fatal));
    }
    match doubt {
        Some(condition) => format!(
            "cannot be relied on until {} is resolved",
            condition.code.as_str()
        ),
        None => "remains available if any one member fails".to_owned(),
    }
}

/// A duration in its largest fitting unit.
pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}
