//! `GET /explain`: the current state, the rule behind it, and why each member may or may not be promoted.
//!
//! Not in Patroni; made for `matriarch explain` and for people:
//!
//! ```text
//! scope, name, system_id            names; system_id is a string or null
//! epoch, revision                   of the replicated state applied on this node
//! primary                           {name, origin, timeline} or null
//! lease                             {held, remaining_ms, gate_open} of the answering node
//! ttl_ms, wait_ttl_ms               lease length; the longest lease that may still run
//! configured_ttl_ms                 `ttl`; leases are longer while members run late
//! leader_contact_ms                 since the Raft leader last answered this node
//! raft                              {id, leader, leading, term, last_log, applied, voters}
//! sync                              who acknowledges commits, whom an election needs (`explain_sync.rs`); or null
//! standing                          {rule, reason}: the leader's newest verdict, or null
//! trouble?                          why this document may be out of date: no majority, no leader
//! members[]                         name, witness, api_url, raft_addr, host?, port?, fit, unfit_reason?,
//!                                   may_promote (true, false, or null if unknown), why_not?,
//!                                   present (as in /cluster), seen_ms?, state?, role?, timeline?, lsn?, activity?, tenure?,
//!                                   duty_rule? (an exception to what is agreed)
//! conditions?                       as in `GET /status`
//! events[]                          newest last: {revision, epoch, member, rule, reason, at}
//! ```

use super::documents::{conditions, entries, iso_time, list, object, trouble};
use super::explain_sync;
use super::view::View;
use super::wire::dumps;
use matriarch_core::cluster::{
    EpochClaim, Event, Facts, Fitness, Member, MemberName, Moment, Origin, Primacy, Procedure, Report,
};
use matriarch_core::procedure;
use serde_json::{Value, json};

/// Number of events shown, the newest ones.
const EVENTS: usize = 20;

/// The document of `GET /explain`.
pub fn explain_document(facts: &Facts, now: Moment) -> String {
    let (state, raft, view) = (&facts.state, &facts.raft, View { facts, now });
    let held = facts.has_lease(now);
    let members: Vec<Value> = state
        .members
        .iter()
        .map(|(name, member)| member_document(&view, name, member))
        .collect();
    let skipped = state.events.len().saturating_sub(EVENTS);
    let document = json!({
        "scope": facts.scope,
        "name": facts.me.as_str(),
        "system_id": state.system_id.map(|id| id.to_string()),
        "epoch": state.epoch.0,
        "revision": state.revision.0,
        "primary": primary(&state.primacy),
        "lease": {
            "held": held,
            "remaining_ms": if held { facts.lease.until.since(now) } else { 0 },
            "gate_open": held && facts.gate_open,
        },
        "ttl_ms": state.ttl_ms,
        "configured_ttl_ms": facts.settings.ttl_ms,
        "wait_ttl_ms": state.wait_ttl_ms,
        "leader_contact_ms": now.since(facts.last_seen),
        "raft": {
            "id": raft.id,
            "leader": raft.leader.as_ref().map(MemberName::as_str),
            "leading": raft.leading,
            "term": raft.term,
            "last_log": raft.last_log,
            "applied": raft.applied,
            "voters": raft.voters,
        },
        "sync": explain_sync::sync(&view),
        "standing": facts.standing.as_ref().map(|s| json!({"rule": s.rule, "reason": s.reason})),
        "members": members,
        "events": state.events.iter().skip(skipped).map(event).collect::<Vec<_>>(),
    });
    let line = |running: &Procedure| {
        let (kind, description) = (procedure::kind(&running.work), procedure::describe(running));
        format!("{kind} {}: {description}", running.id)
    };
    let optional = object([json!({
        "procedures": list(state.running().map(line)),
        "trouble": trouble(facts, now),
    "conditions": conditions(&matriarch_core::health::assess(facts, now)),
    })]);
    dumps(&entries([document, optional]).collect::<Value>())
}

fn primary(primacy: &Primacy) -> Option<Value> {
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
    Some(json!({"name": member.as_str(), "origin": origin, "timeline": timeline.map(|t| t.0)}))
}

fn event(event: &Event) -> Value {
    // Version 0.9.0 records the values of a change after a colon, and masks only some secrets in them.
    let old = event.reason.split_once(" the dynamic configuration: ");
    let reason = old.map_or(event.reason.clone(), |(start, _)| {
        format!("{start} the dynamic configuration")
    });
    json!({
        "revision": event.revision,
        "epoch": event.epoch.0,
        "member": event.member.as_ref().map(MemberName::as_str),
        "rule": event.rule,
        "reason": reason,
        "at": iso_time(event.at_ms),
    })
}

fn member_document(view: &View<'_>, name: &MemberName, member: &Member) -> Value {
    let endpoint = member.info.postgres.as_ref();
    let agreed = object([json!({
        "name": name.as_str(),
        "witness": member.is_witness(),
        "api_url": member.info.api_url,
        "raft_addr": member.info.raft_addr,
        "host": endpoint.map(|endpoint| &endpoint.host),
        "port": endpoint.map(|endpoint| endpoint.port),
        "fit": member.fitness == Fitness::Fit,
        "unfit_reason": if let Fitness::Unfit(reason) = &member.fitness { Some(reason) } else { None },
    })]);
    // The leader's verdict on who may be promoted holds only while there is a leader that could promote.
    let standing = view
        .facts
        .standing
        .as_ref()
        .filter(|_| view.facts.is_fresh(view.now));
    let verdict = standing.and_then(|s| s.candidates.iter().find(|(candidate, _)| candidate == name));
    let may_promote = json!({"may_promote": verdict.map(|(_, why_not)| why_not.is_none())});
    let seen = json!({
        "why_not": verdict.map(|(_, why_not)| why_not),
        "present": view.fresh_report(name).is_some(),
    });
    let report = view.report(name).map(report_document).unwrap_or_default();
    entries([agreed, may_promote, object([seen, report])]).collect()
}

fn report_document((report, age_ms): (&Report, u64)) -> Value {
    let postgres = report.postgres.as_ref();
    let lsn = postgres.and_then(|postgres| postgres.location.or(postgres.received.max(postgres.replayed)));
    json!({
        "seen_ms": age_ms,
        "state": postgres.map(|postgres| postgres.state.word()),
        "role": postgres.map(|postgres| postgres.role.word()),
        "timeline": postgres.and_then(|postgres| postgres.timeline),
        "lsn": lsn.map(|lsn| lsn.to_string()),
        "activity": report.activity,
    "duty_rule": report.duty_rule,
        "tenure": match &report.epoch_claim {
            EpochClaim::None => None,
            EpochClaim::Holding { epoch } => Some(format!("is the primary (epoch {epoch})")),
            EpochClaim::Ended { epoch, why, .. } => Some(format!("has stopped as primary (epoch {epoch}): {why}")),
        },
    })
}
