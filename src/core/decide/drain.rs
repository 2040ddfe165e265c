//! Drains a member, so that its machine can be turned off (`docs/design.md`, section 4).
//!
//! ```text
//!   a request, admitted only if the cluster can spare the member --> `drained` in the dynamic configuration
//!       --> the member is avoided, and gives up the primary, the virtual IP, readers and Raft leadership
//!       --> `undrain`, or the next start of a daemon that has drained its own member
//! ```
//!
//! **Safety.** A drain only changes preferences. The primary moves by an ordinary switchover, and the member is elected if no other can be.

use super::capabilities::{Capabilities, Effect};
use super::rules::{Verdict, healthy_epoch, propose};
use super::sites::is_local_standby;
use super::switchover::{self, choose_candidate};
use super::sync::may_acknowledge;
use super::tolerance::outage_without;
use super::view::{View, is_healthy};
use crate::cluster::{
    Act, Activity, Drain, Fitness, Member, MemberName, Refusal, Report, SyncMode, VipStatus, refusal,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// The key of the dynamic configuration.
pub const KEY: &str = "drained";
/// The pause after a change of primary during a drain, or after a canceled switchover, before the next attempt, ms.
const RETRY_MS: u64 = 30_000;
/// A transaction that has run for this long is awaited, ms.
const LONG_TRANSACTION_MS: u64 = 1_000;

/// The Raft group, by Raft id.
#[derive(Clone, Debug)]
pub struct Voters {
    /// The leader.
    pub leader: u64,
    /// All voters.
    pub all: Vec<u64>,
}

/// The change of the dynamic configuration after which these members are drained.
pub fn record(view: &View<'_>, drained: &BTreeMap<MemberName, Drain>) -> Option<Act> {
    let mut keys: Map<String, Value> = serde_json::from_str(&view.state.config).ok()?;
    if drained.is_empty() {
        keys.shift_remove(KEY);
    } else {
        keys.insert(KEY.to_owned(), json!(drained));
    }
    Some(Act::Configure {
        config: Value::Object(keys).to_string(),
        ttl_ms: view.settings.ttl_ms,
        paused: view.settings.paused,
    })
}

/// Checks that the cluster keeps working without this member and those that are drained already, with a standby if it has any to spare.
///
/// # Errors
/// `NotYet` if that may change without an operator, as when another member returns from its drain.
pub fn check_spare(view: &View<'_>, name: &MemberName, voters: &Voters) -> Result<(), Refusal> {
    let state = view.state;
    let drained = &view.settings.drained;
    let report = |name: &MemberName| Some(&view.fresh(name)?.report);
    let others = || {
        state
            .members
            .values()
            .filter(|it| it.info.name != *name && !state.is_removed(&it.info.name))
    };
    let staying = || others().filter(|it| !drained.contains_key(&it.info.name));
    let working = || staying().filter_map(|it| report(&it.info.name));
    let votes = working()
        .filter(|it| voters.all.contains(&it.info.raft_id))
        .count();
    let copies = working()
        .filter(|it| it.postgres.is_some() && keeps_up(view, it))
        .count();
    let why = if 2 * votes <= voters.all.len() {
        Some("the remaining voters would not be a majority".to_owned())
    } else if copies < others().filter(|it| !it.is_witness()).count().clamp(1, 2) {
        Some("no standby would be left".to_owned())
    } else {
        let reports = state
            .members
            .keys()
            .filter_map(|name| Some((name, report(name)?)));
        let lost = Vec::from_iter(drained.keys().chain([name]));
        outage_without(&lost, state, view.settings, &reports.collect())
    };
    let Some(why) = why else { return Ok(()) };
    let text = format!("the cluster cannot spare {name}: {why}");
    let names = || others().map(|it| &it.info.name);
    let is_behind =
        |name: &&MemberName| report(name).is_some_and(|it| it.postgres.is_some() && !keeps_up(view, it));
    if let Some(other) = lost_member(view, name) {
        Err(refusal!(NotPossible, "{text}, because {other} is unreachable"))
    } else if let Some(other) = names().find(|other| drained.contains_key(other)) {
        Err(refusal!(NotYet, "{text}, because {other} is drained"))
    } else if let Some(other) = names().find(is_behind) {
        Err(refusal!(
            NotYet,
            "{text}, because {other} is not running or not streaming"
        ))
    } else if names().any(|other| why_not_redundant(view, other).is_some()) {
        Err(refusal!(NotYet, "{text}"))
    } else {
        Err(refusal!(NotPossible, "{text}"))
    }
}

/// Whether it is healthy, and as a standby also gets the primary's commits. One that has stalled still shows that it streams.
fn keeps_up(view: &View<'_>, report: &Report) -> bool {
    let (state, name) = (view.state, report.member());
    let is_unfit = |member: &Member| may_acknowledge(member) && matches!(member.fitness, Fitness::Unfit(_));
    let lags = state.primacy.holder() != Some(name)
        && (is_left_out(view, report) || state.member(name).is_some_and(is_unfit));
    is_healthy(view, report) && !lags
}

/// Another member that is unreachable, and not drained.
pub fn lost_member<'a>(view: &View<'a>, name: &MemberName) -> Option<&'a MemberName> {
    let is_expected =
        |other: &MemberName| !view.settings.drained.contains_key(other) && !view.state.is_removed(other);
    let mut members = view.state.members.keys();
    members.find(|other| *other != name && is_expected(other) && view.fresh(other).is_none())
}

/// What a drained member has yet to give up. Its transactions are awaited until `grace_ms` after the drain began.
pub fn remaining(view: &View<'_>, name: &MemberName, voters: &Voters, grace_ms: u64) -> Option<String> {
    let state = view.state;
    let Some(primary) = view
        .holding()
        .map(|received| &received.report)
        .filter(|it| is_healthy(view, it))
    else {
        return Some("waiting for a primary".to_owned());
    };
    if primary.member() == name {
        return Some(match (&state.switchover, next_primary(view)) {
            (Some(asked), _) if asked.under_way.is_some() => "switching over".to_owned(),
            (_, Err(why)) => format!("it is still the primary: {why}"),
            (_, Ok(to)) => format!("switching over to {to}"),
        });
    }
    let member = state.member(name)?;
    let is_needed = state
        .sync
        .current()
        .is_some_and(|quorum| quorum.members.contains_key(name));
    if !state.sync.is_settled() || (is_needed && super::sync::is_changing(view)) {
        return Some("changing the synchronous set".to_owned());
    }
    // A drained member stays in a quorum together with every other one that keeps up.
    let is_alone = is_needed
        && state
            .sync
            .current()
            .is_some_and(|quorum| quorum.members.len() == 1);
    let could_help = |other: &Member| {
        let other_name = &other.info.name;
        ![name, primary.member()].contains(&other_name)
            && may_acknowledge(other)
            && !is_local_standby(state, view.settings, other_name)
            && view
                .fresh(other_name)
                .is_some_and(|it| !it.report.monitoring.delays_replay())
    };
    if is_alone
        && view.settings.synchronous_mode == SyncMode::Quorum
        && state.members.values().any(could_help)
    {
        return Some("waiting until another standby acknowledges commits".to_owned());
    }
    let report = &view.fresh(name)?.report;
    let holds_vip = |report: &Report| report.monitoring.vip.is_some_and(|(_, is_here)| is_here);
    if holds_vip(report) || report.vip_status == VipStatus::Holding {
        return Some("handing over the virtual IP".to_owned());
    }
    if voters.leader == member.info.raft_id {
        return Some("transferring Raft leadership".to_owned());
    }
    let measured = report.monitoring.measurements.as_ref();
    let has_long_transaction = match measured.and_then(|it| it.server.as_ref()) {
        Some(server) => server.oldest_transaction_ms >= LONG_TRANSACTION_MS,
        // It may have one.
        None => report.postgres.as_ref().is_some_and(|it| it.is_standby()),
    };
    let drained_ms = view
        .wall_ms
        .saturating_sub(view.settings.drained.get(name)?.since_ms);
    let is_awaited = has_long_transaction && drained_ms < grace_ms;
    is_awaited.then(|| "waiting for its long transactions".to_owned())
}

/// Why the cluster could not rely on this member in place of another one.
pub fn why_not_redundant(view: &View<'_>, name: &MemberName) -> Option<String> {
    let state = view.state;
    let member = state.member(name)?;
    let Some(report) = view.fresh(name).map(|received| &received.report) else {
        return Some("it is unreachable".to_owned());
    };
    if member.is_witness() {
        return None;
    }
    if !is_healthy(view, report) {
        let activity = report
            .activity
            .as_ref()
            .map_or_else(String::new, |it| format!(" ({it})"));
        return Some(format!("it is not running or not streaming{activity}"));
    }
    if state.primacy.holder() == Some(name) || !may_acknowledge(member) || member.info.tags.nostream {
        return None;
    }
    if let Fitness::Unfit(why) = &member.fitness {
        return Some(why.clone());
    }
    if let Some(defect) = Capabilities::of(view).worst(report, Effect::Avoid) {
        return Some(defect.text);
    }
    (is_left_out(view, report) || !state.sync.is_settled())
        .then(|| "it is not a synchronous standby yet".to_owned())
}

/// Whether the synchronous set lacks this member, although it would have it if it kept up.
pub(super) fn is_left_out(view: &View<'_>, report: &Report) -> bool {
    should_acknowledge(view, report)
        && !view
            .state
            .sync
            .acknowledges(report.member(), report.info.incarnation)
}

/// Whether this member belongs in the synchronous set whenever it streams.
pub fn should_acknowledge(view: &View<'_>, report: &Report) -> bool {
    let (state, name) = (view.state, report.member());
    view.settings.synchronous_mode == SyncMode::Quorum
        && state.sync.is_on()
        && Some(name) != state.primacy.holder()
        && state.member(name).is_some_and(may_acknowledge)
        && !Capabilities::of(view).is_avoided(report)
        && !report.monitoring.delays_replay()
        && !is_local_standby(state, view.settings, name)
}

/// The member to which a drained primary switches over now.
fn next_primary(view: &View<'_>) -> Result<MemberName, Refusal> {
    let state = view.state;
    if state.pause.is_on() {
        return Err(refusal!("the cluster is paused"));
    }
    let mut running = state.running();
    if state.switchover.is_some()
        || !running.all(|it| Activity::Switchover.may_overlap(Activity::of(&it.work)))
    {
        return Err(refusal!(
            "a switchover is scheduled, or a procedure is in progress"
        ));
    }
    let drain = state
        .primacy
        .holder()
        .and_then(|name| view.settings.drained.get(name));
    let has_changed = state
        .events
        .last()
        .zip(drain)
        .is_some_and(|(event, drain)| event.at_ms > drain.since_ms);
    let calm_ms = view.now.since(view.switchover_since.max(view.held_since));
    match state.why_switchover_canceled() {
        Some(why) if calm_ms < RETRY_MS => Err(refusal!("the last switchover was canceled: {why}")),
        None if has_changed && calm_ms < RETRY_MS => Err(refusal!("the primary has only just changed")),
        _ if !state.sync.is_settled() => Err(refusal!("the synchronous set is being changed")),
        _ => choose_candidate(view, None).map_err(|not_ready| refusal!("{}", not_ready.why)),
    }
}

/// The rule `drain-primary`.
pub(super) fn move_primary(view: &View<'_>) -> Option<Verdict> {
    let primary = &healthy_epoch(view).and(view.holding())?.report;
    if !view.settings.drained.contains_key(primary.member()) || !is_healthy(view, primary) {
        return None;
    }
    let to = next_primary(view).ok()?;
    let reason = format!("primary {} is drained; switching over to {to}", primary.member());
    switchover::request(view, to, None, reason)
}

/// The rule `drain-ended`.
pub(super) fn end(view: &View<'_>) -> Option<Verdict> {
    healthy_epoch(view)?;
    let (name, why) = view.settings.drained.iter().find_map(|(name, drain)| {
        let run = view
            .fresh(name)
            .map(|received| Drain::run_name(received.report.run));
        match (&drain.until_restart_of, run) {
            _ if view.state.member(name).is_none() => Some((name, "it is no longer a member")),
            (Some(stopped), Some(run)) if *stopped != run => Some((name, "its daemon has started again")),
            _ => None,
        }
    })?;
    let mut drained = view.settings.drained.clone();
    drained.remove(name);
    propose(
        record(view, &drained)?,
        format!("{name} is no longer drained: {why}"),
    )
}
