//! `GET /explain`: the current state, the rule behind it, and why each member may or may not be promoted.
//!
//! Not in Patroni; made for `matriarch explain` and for people. `responses.rs` describes the keys.

use super::documents::{conditions, iso_time, stale_reason};
use super::explain_sync;
use super::responses::{
    ChangeEntry, EventEntry, ExplainDocument, LeaseStatus, MemberStatus, PrimaryStatus, RaftSummary,
    RuleInForce,
};
use super::view::View;
use super::wire::dumps;
use matriarch_core::cluster::{
    EpochClaim, Event, Facts, Fitness, Member, MemberName, Moment, Origin, Primacy, Procedure, Report,
};
use matriarch_core::{health, procedure};

/// Number of events shown, the newest ones.
const EVENTS: usize = 20;

/// The document of `GET /explain`.
pub fn explain_document(facts: &Facts, now: Moment) -> String {
    let state = &facts.state;
    let raft = &facts.raft;
    let view = View { facts, now };
    let held = facts.has_lease(now);
    let members = state
        .members
        .iter()
        .map(|(name, member)| member_status(&view, name, member))
        .collect();
    let skipped = state.events.len().saturating_sub(EVENTS);
    let all_changes = Vec::from_iter(state.events.iter().filter(|event| event.change.is_some()));
    let is_planned = |event: &&Event| event.change.as_ref().is_some_and(|it| it.is_planned);
    let changes = notable(&all_changes, EVENTS / 2, is_planned);
    let changes = Vec::from_iter(changes.filter_map(|event| change(facts, event)));
    dumps(&ExplainDocument {
        scope: facts.scope.clone(),
        name: facts.me.clone(),
        system_id: state.system_id.map(|id| id.to_string()),
        epoch: state.epoch.0,
        revision: state.revision.0,
        primary: primary(&state.primacy),
        lease: LeaseStatus {
            held,
            remaining_ms: if held { facts.lease.until.since(now) } else { 0 },
            gate_open: held && facts.gate_open,
        },
        ttl_ms: state.ttl_ms,
        configured_ttl_ms: facts.settings.ttl_ms,
        wait_ttl_ms: state.wait_ttl_ms,
        leader_contact_ms: now.since(facts.last_seen),
        raft: RaftSummary {
            id: raft.id,
            leader: raft.leader.clone(),
            leading: raft.leading,
            term: raft.term,
            last_log: raft.last_log,
            applied: raft.applied,
            voters: raft.voters.clone(),
        },
        sync: explain_sync::sync(&view),
        leader_status: facts.leader_status.as_ref().map(|s| RuleInForce {
            rule: s.rule.clone(),
            reason: s.reason.clone(),
        }),
        members,
        events: state.events.iter().skip(skipped).map(event).collect(),
        omitted_changes: all_changes.len() - changes.len(),
        changes,
        procedures: state.running().map(procedure_line).collect(),
        stale_reason: stale_reason(facts, now),
        conditions: conditions(&health::assess(facts, now)),
    })
}

/// The newest `count` changes, and the newest `count` unplanned ones, which planned ones would hide; oldest first, like `all`.
pub(crate) fn notable<T>(
    all: &[T],
    count: usize,
    is_planned: impl Fn(&T) -> bool,
) -> impl DoubleEndedIterator<Item = &T> {
    let mut unplanned = 0;
    let newest = all.iter().rev().enumerate().filter(|(at, one)| {
        unplanned += usize::from(!is_planned(one));
        *at < count || (!is_planned(one) && unplanned <= count)
    });
    Vec::from_iter(newest.map(|(_, one)| one)).into_iter().rev()
}

fn procedure_line(running: &Procedure) -> String {
    let kind = procedure::kind(&running.work);
    format!("{kind} {}: {}", running.id, procedure::describe(running))
}

fn primary(primacy: &Primacy) -> Option<PrimaryStatus> {
    let Primacy::Held {
        member,
        origin,
        timeline,
        ..
    } = primacy
    else {
        return None;
    };
    let origin = match origin {
        Origin::Bootstrap => "bootstrap",
        Origin::Promotion => "promotion",
        Origin::Restart => "restart",
        Origin::Standby => "standby",
    };
    Some(PrimaryStatus {
        name: member.clone(),
        origin: origin.to_owned(),
        timeline: *timeline,
    })
}

fn change(facts: &Facts, event: &Event) -> Option<ChangeEntry> {
    let mut change = event.change.clone()?;
    change.cause = without_values(&change.cause);
    let mut reports = facts.members.iter().map(|aged| &aged.report);
    let reset = reports
        .find(|it| *it.member() == change.from)
        .and_then(|it| it.monitoring.reset);
    if let Some(reset) = reset.filter(|it| it.change(&change.from, &facts.state) == Some(event)) {
        change.cause += &format!("; the machine of {} {}", change.from, reset.describe());
    }
    // It enters the replicated state only with the next command.
    let mut measured = facts
        .members
        .iter()
        .filter_map(|aged| aged.report.monitoring.write_pause);
    change.pause_ms = change
        .pause_ms
        .or_else(|| Some(measured.find(|(epoch, _)| *epoch == event.epoch)?.1));
    Some(ChangeEntry {
        at: iso_time(event.at_ms),
        epoch: event.epoch.0,
        title: event.title()?,
        to: event.member.clone(),
        change,
    })
}

/// Version 0.9.0 records the values of a change after a colon, and masks only some secrets in them.
fn without_values(reason: &str) -> String {
    let old = reason.split_once(" the dynamic configuration: ");
    old.map_or(reason.to_owned(), |(start, _)| {
        format!("{start} the dynamic configuration")
    })
}

fn event(event: &Event) -> EventEntry {
    EventEntry {
        revision: event.revision,
        epoch: event.epoch.0,
        member: event.member.clone(),
        rule: event.rule.clone(),
        reason: without_values(&event.reason),
        at: iso_time(event.at_ms),
    }
}

fn member_status(view: &View<'_>, name: &MemberName, member: &Member) -> MemberStatus {
    let endpoint = member.info.postgres.as_ref();
    // The leader's verdict on who may be promoted holds only while there is a leader that could promote.
    let leader_status = if view.facts.is_fresh(view.now) {
        view.facts.leader_status.as_ref()
    } else {
        None
    };
    let verdict = leader_status.and_then(|s| s.candidates.iter().find(|(candidate, _)| candidate == name));
    let (report, age_ms) = view.report(name).unzip();
    let postgres = report.and_then(|report| report.postgres.as_ref());
    let lsn = postgres.and_then(|postgres| postgres.location.or(postgres.received.max(postgres.replayed)));
    MemberStatus {
        name: name.clone(),
        witness: member.is_witness(),
        api_url: member.info.api_url.clone(),
        raft_addr: member.info.raft_addr.clone(),
        host: endpoint.map(|endpoint| endpoint.host.clone()),
        port: endpoint.map(|endpoint| endpoint.port),
        fit: member.fitness == Fitness::Fit,
        unfit_reason: match &member.fitness {
            Fitness::Unfit(reason) => Some(reason.clone()),
            _ => None,
        },
        may_promote: verdict.map(|(_, why_not)| why_not.is_none()),
        why_not: verdict.and_then(|(_, why_not)| why_not.clone()),
        present: view.fresh_report(name).is_some(),
        seen_ms: age_ms,
        state: postgres.map(|postgres| postgres.state.word().to_owned()),
        role: postgres.map(|postgres| postgres.role.word().to_owned()),
        timeline: postgres.and_then(|postgres| postgres.timeline),
        lsn: lsn.map(|lsn| lsn.to_string()),
        activity: report.and_then(|report| report.activity.clone()),
        duty_rule: report.and_then(|report| report.duty_rule.clone()),
        tenure: report.and_then(tenure),
    }
}

fn tenure(report: &Report) -> Option<String> {
    match &report.epoch_claim {
        EpochClaim::None => None,
        EpochClaim::Holding { epoch } => Some(format!("is the primary (epoch {epoch})")),
        EpochClaim::Ended { epoch, why, .. } => {
            Some(format!("has stopped as primary (epoch {epoch}): {why}"))
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn planned_changes_do_not_hide_unplanned_ones() {
        for (all, shown) in [("pFp", "Fp"), ("FGHpqr", "GHqr"), ("FpGH", "GH"), ("", "")] {
            let found = String::from_iter(super::notable(&Vec::from_iter(all.chars()), 2, |it| {
                it.is_lowercase()
            }));
            assert_eq!(found, shown);
        }
    }
}
