//! Rules that record facts: new members, the created database cluster, completed promotions, the lease length.

use super::lease;
use super::rules::{Verdict, propose};
use super::view::{ReceivedReport, View};
use crate::cluster::{Act, Epoch, MemberName, Origin, PostgresState, Primacy, Role};

/// Members must run in time for this long before leases become shorter.
const CALM_MS: u64 = 60_000;

pub(super) fn register(view: &View<'_>) -> Option<Verdict> {
    let received = view.reports.values().find(|received| {
        let info = &received.report.info;
        view.fresh(&info.name).is_some()
            && !view.state.is_removed(&info.name)
            && !view.state.is_retired(info.raft_id)
            && view.state.member(&info.name).is_none_or(|m| m.info != *info)
            // Its node reports the error and exits.
            && view.state.name_conflict(&info.name, view.settings).is_none()
            && !exchanges_data(view, received)
    })?;
    let info = received.report.info.clone();
    let reason = format!("{} at {}", info.name, info.raft_addr);
    propose(Act::Register(info), reason)
}

/// Whether a member has yet to exchange its data for that of its target instance, after a major upgrade: the agreed copy is that one.
fn exchanges_data(view: &View<'_>, received: &ReceivedReport) -> bool {
    let found = received
        .report
        .postgres
        .as_ref()
        .map(|postgres| postgres.system_id);
    let is_other = match found {
        Some(Some(found)) => view.state.is_superseded(found),
        // It has not inspected its data yet.
        Some(None) => view.state.upgrade().is_some(),
        None => false,
    };
    is_other && view.state.member(received.report.member()).is_some()
}

/// The member is forgotten only after the rule `sync-set` has replaced every quorum that counts its copy.
pub(super) fn remove_member(view: &View<'_>) -> Option<Verdict> {
    let counts = |name: &MemberName| {
        let mut quorums = view.state.sync.quorums.iter();
        quorums.any(|quorum| quorum.primary == *name || quorum.members.contains_key(name))
    };
    let mut leaving = view.state.removed.keys();
    let name = leaving.find(|name| view.state.member(name).is_some() && !counts(name))?;
    let act = Act::Forget { member: name.clone() };
    propose(act, format!("{name} was removed by an operator"))
}

pub(super) fn settle_ttl(view: &View<'_>) -> Option<Verdict> {
    let ttl = view.state.ttl_ms;
    let wait = view.state.wait_ttl_ms;
    let since = view.ttl_since.max(view.lead_since);
    if wait <= ttl || view.now < lease::move_at(since, None, wait) {
        return None;
    }
    propose(
        Act::TtlSettled { ttl_ms: ttl },
        format!("all leases of {wait} ms have expired; the ttl is {ttl} ms"),
    )
}

/// Lengthens leases before one is lost.
pub(super) fn lengthen_ttl(view: &View<'_>) -> Option<Verdict> {
    let ttl_ms = view.state.ttl_ms;
    let wanted = view.required_ttl_ms();
    if view.state.epoch <= Epoch(0) || ttl_ms >= wanted {
        return None;
    }
    let why = match view.round_trip_ms() {
        ms if lease::ttl_for_distance(ms) >= wanted => format!("the round trip to a voter takes {ms} ms"),
        _ => "members report scheduling delays".to_owned(),
    };
    let reason = format!("{why}; increasing the ttl from {ttl_ms} ms to {wanted} ms");
    propose(Act::SetTtl { ttl_ms: wanted }, reason)
}

/// Halves the lease length at most: too long costs a longer failover, too short a needless one.
pub(super) fn shorten_ttl(view: &View<'_>) -> Option<Verdict> {
    let ttl_ms = view.state.ttl_ms;
    let wanted = view.required_ttl_ms();
    let calm_since = view.late_at.max(view.ttl_since).max(view.lead_since);
    let is_calm = view.now.since(calm_since) >= CALM_MS;
    if wanted >= ttl_ms || !is_calm {
        return None;
    }
    let ttl_ms = wanted.max(ttl_ms / 2);
    let reason = format!(
        "no scheduling delays for {} s; decreasing the ttl to {ttl_ms} ms",
        CALM_MS / 1_000
    );
    propose(Act::SetTtl { ttl_ms }, reason)
}

pub(super) fn initialized(view: &View<'_>) -> Option<Verdict> {
    let Primacy::Held {
        member,
        epoch,
        origin: Origin::Bootstrap | Origin::Standby,
        timeline: None,
    } = &view.state.primacy
    else {
        return None;
    };
    let received = view.holding()?;
    let postgres = received.report.postgres.as_ref()?;
    if !view.leads(&received.report, *epoch) {
        return None;
    }
    let system_id = postgres.system_id?;
    let timeline = postgres.timeline?;
    let verb = if view.state.primacy.is_standby() {
        "follows"
    } else {
        "created"
    };
    let reason = format!("{member} {verb} database cluster {system_id}");
    propose(
        Act::Initialized {
            member: member.clone(),
            epoch: *epoch,
            system_id,
            timeline,
        },
        reason,
    )
}

/// Applies also to a primary that has since died: commits on its timeline may have been acknowledged. The timeline
/// was reserved for one member and epoch, so any member on it proves that the promotion completed.
pub(super) fn promoted(view: &View<'_>) -> Option<Verdict> {
    let proven = view.reports.values().filter_map(|received| {
        let report = &view.fresh(received.report.member())?.report;
        let postgres = report.postgres.as_ref()?;
        let promotion = view.state.unconfirmed_promotion(postgres.fork?)?;
        let still_standby = postgres.role == Role::Replica && postgres.state == PostgresState::Running;
        let proves = if *report.member() == promotion.member {
            !still_standby
        } else {
            Some(promotion.parent) == view.state.timeline()
        };
        proves.then_some(promotion)
    });
    let promotion = proven.min_by_key(|promotion| promotion.switch)?;
    let reason = format!("timeline {} begins at {}", promotion.timeline, promotion.switch);
    propose(Act::Promoted(promotion), reason)
}
