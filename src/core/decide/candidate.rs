//! Promotion candidates: who may be promoted, in which order, and why each other member may not.
//!
//! Order: furthest WAL position, then members that pass their self-tests and have failed no capability,
//! then those whose daemon can log in to PostgreSQL, then those that have the logical
//! slots, then those at the preferred site, then `failover_priority`, least replay lag and name.
//! A tag never outweighs an acknowledged byte (Patroni's users rely on that too).

use super::archive::last_free_disk;
use super::capabilities::{self, Effect};
use super::rules::healthy_epoch;
use super::sites;
use super::view::{ReceivedReport, View, last_lsn, streams};
use crate::cluster::{Capability, FAILED_MS, Fitness, Lsn, MemberName, Refusal, Test, WalEnd, refusal};
use std::cmp::Reverse;

/// A member that may be promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its name.
    pub name: MemberName,
    /// End of its WAL: received or replayed, whichever is further.
    pub last_lsn: Lsn,
    /// It has streamed from a primary since its last start. Otherwise its data may be days old.
    pub has_streamed: bool,
}

/// Why a member may not be promoted automatically; `None` if it may.
pub fn why_not(view: &View<'_>, name: &MemberName) -> Option<String> {
    why_unfit(view, name).or_else(|| last_free_disk(view, name))
}

/// Why a member may not be the candidate of a switchover; `None` if it may.
pub(super) fn why_not_for_switchover(view: &View<'_>, name: &MemberName) -> Option<String> {
    check(view, name, Checks::ButLag)
        .err()
        .map(|refusal| refusal.message)
}

fn why_unfit(view: &View<'_>, name: &MemberName) -> Option<String> {
    check(view, name, Checks::All)
        .err()
        .map(|refusal| refusal.message)
}

/// The member that would be promoted but for [`last_free_disk`], with that reason.
pub(super) fn withheld(view: &View<'_>) -> Option<String> {
    let mut fit = view
        .state
        .members
        .keys()
        .filter(|name| why_unfit(view, name).is_none());
    fit.find_map(|name| {
        Some(format!(
            "{name} is not promoted automatically: {}",
            last_free_disk(view, name)?
        ))
    })
}

/// Checks a member that an operator named. It may be unfit, outside the synchronous set and far behind; the caller
/// checks what must not be lost.
pub fn named(view: &View<'_>, name: &MemberName) -> Result<Candidate, Refusal> {
    check(view, name, Checks::Essential)
}

/// Whether a member that cannot be promoted now may soon be: it reports, its configuration and the agreed state allow
/// it, and its server only has to start, connect or catch up, as after a restart of the primary. An unfit member that
/// streams becomes fit as soon as it has caught up.
pub fn is_nearly_ready(view: &View<'_>, name: &MemberName) -> bool {
    let is_fit = view
        .state
        .member(name)
        .is_some_and(|member| member.fitness == Fitness::Fit);
    let streams =
        |received: &ReceivedReport| healthy_epoch(view).is_some_and(|epoch| streams(&received.report, epoch));
    check_eligibility(view, name, Checks::Essential).is_ok_and(|received| is_fit || streams(received))
}

/// Which checks a candidate must pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checks {
    /// All of them: automatic failover.
    All,
    /// All but that of its present lag: a switchover waits until it has caught up.
    ButLag,
    /// Only those without which a promotion cannot work: an operator named it.
    Essential,
}

/// The members that may be promoted, best first.
pub fn candidates(view: &View<'_>) -> Vec<Candidate> {
    passing(view, Checks::All)
}

/// The same for a switchover.
pub(super) fn switchover_candidates(view: &View<'_>) -> Vec<Candidate> {
    passing(view, Checks::ButLag)
}

fn passing(view: &View<'_>, checks: Checks) -> Vec<Candidate> {
    let names = view.state.members.keys();
    let mut found: Vec<Candidate> = names
        .filter(|name| last_free_disk(view, name).is_none())
        .filter_map(|name| check(view, name, checks).ok())
        .collect();
    found.sort_by_key(|candidate| rank(view, &candidate.name, candidate.last_lsn));
    found
}

/// The order of candidates in every election, least first; `end` is where the member's WAL ends.
pub(super) fn rank<E: Ord>(view: &View<'_>, name: &MemberName, end: E) -> impl Ord + use<E> {
    let postgres = view
        .fresh(name)
        .and_then(|received| received.report.postgres.as_ref());
    // Only a preference: roles are replicated, so usually all members are locked out, and one must become primary.
    let locked_out = postgres.is_some_and(|postgres| postgres.locked_out || postgres.is_unopened);
    let replayed = postgres.and_then(|postgres| postgres.replayed);
    (
        Reverse(end),
        (doubts(view, name), locked_out),
        preference(view, name),
        Reverse(replayed),
        name.clone(),
    )
}

/// Orders members by what speaks against them as primary, least first.
pub(super) fn doubts(view: &View<'_>, name: &MemberName) -> (bool, Option<(Effect, Capability)>) {
    (is_doubtful(view, name), capabilities::rank(view, name))
}

/// Whether clients might not reach this member as primary. If it cannot reach the virtual IP, that counts only in favor of another standby
/// at its site that would take the address and reports no such failure.
pub(crate) fn is_doubtful(view: &View<'_>, name: &MemberName) -> bool {
    let state = view.state;
    let is_better = |other: &MemberName| {
        state.primacy.last().is_none_or(|(primary, _)| primary != other)
            && !state.are_apart(name, other)
            && misses_vip(view, other) == Some(false)
    };
    let fails = |received: &ReceivedReport| {
        received
            .report
            .failure(&[Test::Login, Test::ClientLink], FAILED_MS)
            .is_some()
    };
    view.fresh(name).is_some_and(fails)
        || (misses_vip(view, name) == Some(true) && state.members.keys().any(is_better))
}

/// Whether this member reports that it no longer reaches the virtual IP, possibly because of its own link;
/// `None` if it would not take that address as primary.
pub(super) fn misses_vip(view: &View<'_>, name: &MemberName) -> Option<bool> {
    let report = &view.fresh(name)?.report;
    (report.self_tests.has_primary_vip && report.postgres.is_some()).then(|| {
        report
            .monitoring
            .vip_failure()
            .is_some_and(|it| !it.is_holders_fault)
    })
}

/// Orders members whose WAL is equally long, least first: by the logical slots that they lack, their site, and `failover_priority`.
pub(super) fn preference(view: &View<'_>, name: &MemberName) -> (usize, bool, Reverse<i64>) {
    let lacking = view
        .fresh(name)
        .map_or(0, |received| received.report.lacking_slots.len());
    let priority = view
        .state
        .member(name)
        .map_or(0, |member| member.info.tags.failover_priority);
    (lacking, !sites::is_preferred(view, name), Reverse(priority))
}

/// The reason for a member's promotion, with what subscribers lose by it.
pub(super) fn with_losses(view: &View<'_>, name: &MemberName, reason: String) -> String {
    let lacking = view
        .fresh(name)
        .map(|received| received.report.lacking_slots.join(", "));
    match lacking.unwrap_or_default().as_str() {
        "" => reason,
        slots => format!(
            "{reason}; {name} lacks the logical replication slots {slots}: their consumers must be resynchronized"
        ),
    }
}

fn check(view: &View<'_>, name: &MemberName, checks: Checks) -> Result<Candidate, Refusal> {
    let received = check_eligibility(view, name, checks)?;
    let found = check_standby(view, received)?;
    let postgres = received.report.postgres.as_ref();
    if checks == Checks::ButLag && postgres.is_some_and(|postgres| postgres.is_unopened) {
        return Err(refusal!("it does not accept connections yet"));
    }
    if checks == Checks::All {
        check_lag(view, &found)?;
    }
    if checks != Checks::Essential {
        check_inherited(view, &found)?;
    }
    Ok(found)
}

/// The checks that do not depend on the state of its PostgreSQL.
fn check_eligibility<'a>(
    view: &'a View<'_>,
    name: &MemberName,
    checks: Checks,
) -> Result<&'a ReceivedReport, Refusal> {
    let member = view
        .state
        .member(name)
        .ok_or_else(|| refusal!("it is not a member"))?;
    if member.is_witness() {
        return Err(refusal!("it is a witness and holds no data"));
    }
    if view.state.is_removed(name) {
        return Err(refusal!("it is being removed from the cluster"));
    }
    let tags = &member.info.tags;
    if !tags.allow_promotion() {
        return Err(refusal!("it has the tag nofailover"));
    }
    if view.state.is_confirmed()
        && view
            .state
            .primacy
            .last()
            .is_some_and(|(holder, _)| holder == name)
    {
        return Err(refusal!("it is the primary"));
    }
    if let Fitness::Unfit(why) = &member.fitness
        && checks != Checks::Essential
    {
        return Err(refusal!("{why}"));
    }
    let received = view.fresh(name).ok_or_else(|| refusal!("it is unreachable"))?;
    if received.report.info.incarnation != member.info.incarnation {
        return Err(refusal!("its data directory is new and not registered yet"));
    }
    let least = match checks {
        Checks::All => Effect::RequireOperator,
        Checks::ButLag => Effect::RefuseSwitchover,
        Checks::Essential => Effect::Exclude,
    };
    if let Some(defect) = capabilities::worst(view, name, least) {
        return Err(refusal!("{}", defect.text));
    }
    let counts = !view.state.sync.is_on() || view.state.sync.counts(name, member.info.incarnation);
    if !counts && checks != Checks::Essential && !sites::is_local_standby(view.state, view.settings, name) {
        return Err(refusal!("it is not in the synchronous set"));
    }
    Ok(received)
}

fn check_standby(view: &View<'_>, received: &ReceivedReport) -> Result<Candidate, Refusal> {
    let postgres = received
        .report
        .postgres
        .as_ref()
        .ok_or_else(|| refusal!("it has not reported the state of PostgreSQL"))?;
    if !postgres.is_standby() {
        return Err(refusal!(
            "it is not a running standby (state: {})",
            postgres.state.word()
        ));
    }
    if let Some(found) = view.other_system_id(postgres) {
        return Err(refusal!("its data belongs to database cluster {found}"));
    }
    if postgres.timeline != view.state.timeline() {
        return Err(match (postgres.timeline, view.state.timeline()) {
            (Some(its), Some(ours)) => {
                refusal!("it is on timeline {its}, but the cluster is on timeline {ours}")
            }
            _ => refusal!("its timeline is not known yet"),
        });
    }
    let reached = last_lsn(postgres).ok_or_else(|| refusal!("its WAL position is not known yet"))?;
    let has_streamed = postgres.streamed_in.is_some();
    Ok(Candidate {
        name: received.report.member().clone(),
        last_lsn: reached,
        has_streamed,
    })
}

/// Whether it is within `maximum_lag_on_failover` of the primary's last known position.
pub(super) fn check_lag(view: &View<'_>, candidate: &Candidate) -> Result<(), Refusal> {
    let limit = view.settings.maximum_lag_on_failover;
    let behind = view
        .primary_position()
        .map_or(0, |position| candidate.last_lsn.behind(position));
    if behind > limit {
        return Err(refusal!(
            "it is {behind} bytes behind, more than maximum_lag_on_failover ({limit})"
        ));
    }
    Ok(())
}

/// Whether a candidate, which is on the cluster's timeline, has the [inherited WAL](crate::cluster::State::inherited_wal).
pub(super) fn check_inherited(view: &View<'_>, candidate: &Candidate) -> Result<(), Refusal> {
    let timeline = view.state.timeline().unwrap_or_default();
    let lsn = candidate.last_lsn;
    match view.state.inherited_wal {
        Some(required) if required > (WalEnd { timeline, lsn }) => Err(refusal!(
            "its WAL ends at {lsn}, and the next primary must have the WAL up to {}",
            required.lsn
        )),
        _ => Ok(()),
    }
}
