//! Replaces a primary that renews its lease, but cannot do its work (`docs/design.md`, section 4).
//!
//! ```text
//!   it fails a self-test for the limit, a successor has passed it throughout, and the cooldown is over
//!     '--> only its client link is down: a switchover
//!     '--> otherwise a failover, as if an operator had requested it
//!            '--> the primary stops by itself: the rules for an ended epoch
//!            '--> it is overruled: the rules for a silent primary, which need nothing from it
//! ```
//!
//! **Safety.** Nothing here changes the primary. An overruled primary only gets no further lease, and may be fenced; neither is ever
//! unsafe.

use super::candidate::{candidates, is_doubtful, rank};
use super::capabilities;
use super::fence;
use super::rules::{Verdict, propose};
use super::switchover;
use super::view::{View, last_lsn};
use crate::cluster::{
    Act, Activity, FAILED_MS, Refusal, Report, Switchover, SwitchoverUnderWay, Test, refusal,
};

/// How long a failover waits for a primary that shows no problem to stop by itself, milliseconds.
const STEP_DOWN_MS: u64 = 15_000;
/// How long the switchover from a primary without its client link may take before a failover replaces it, milliseconds.
const SWITCHOVER_MS: u64 = 2_000;
/// The cooldown after a replacement that has left the primary in place, milliseconds.
const RETRY_MS: u64 = 15_000;

/// A test that the primary has failed for its limit.
struct Impairment {
    test: Test,
    detail: String,
}

/// The rule `primary-impaired`.
pub(super) fn replace(view: &View<'_>) -> Option<Verdict> {
    let (holder, epoch) = view.state.primacy.held()?;
    let Some(found) = impairment(view) else {
        return replace_unusable(view);
    };
    let to = successor(view, found.test).ok()?.member().clone();
    let reason = format!("primary {holder} is impaired: {}; replacing it", found.detail);
    let switchover = Switchover {
        failover: !needs_switchover(view, found.test),
        from: Some(holder.clone()),
        under_way: Some(SwitchoverUnderWay { epoch, to }),
        impairment: Some(kind(found.test)),
        ..Switchover::default()
    };
    propose(Act::RequestSwitchover(switchover), reason)
}

/// Switches over from a primary on which a database cannot be used. It may have been promoted because it had the most WAL.
fn replace_unusable(view: &View<'_>) -> Option<Verdict> {
    let primary = &view.holding()?.report;
    let (database, why) = primary
        .monitoring
        .collations()
        .filter(|it| it.is_lasting)?
        .unusable
        .first_key_value()?;
    let is_enabled = view.settings.primary_hang_timeout_ms > 0 && !view.state.pause.is_on();
    if !is_enabled || !primary.serves || view.state.switchover.is_some() {
        return None;
    }
    let mut running = view.state.running();
    if !running.all(|it| Activity::Switchover.may_overlap(Activity::of(&it.work))) {
        return None;
    }
    check_cooldown(view, Test::Other).ok()?;
    let to = candidates(view).into_iter().find_map(|candidate| {
        if !capabilities::has_usable_databases(&view.fresh(&candidate.name)?.report) {
            return None;
        }
        switchover::choose_candidate(view, Some(&candidate.name)).ok()
    })?;
    let reason = format!(
        "database {database} cannot be used on primary {}: {why}; replacing it",
        primary.member()
    );
    switchover::request(view, to, Some(Test::Other), reason)
}

/// Why an impaired primary is not replaced.
pub(super) fn why_kept(view: &View<'_>) -> Option<String> {
    let Some(found) = impairment(view) else {
        let error = view.holding()?.report.failure(&[Test::DataDisk], u64::MAX)?;
        return Some(format!(
            "{}; it steps down when a standby can take over",
            error.detail
        ));
    };
    let why = successor(view, found.test).err()?;
    Some(format!("{}; it is not replaced, because {why}", found.detail))
}

fn impairment(view: &View<'_>) -> Option<Impairment> {
    view.state.system_id?;
    let primary = &view.holding()?.report;
    let tests = &primary.self_tests;
    let failure = |test: Test| tests.failure(&[test], test.limit_ms(view.settings));
    let client_link = failure(Test::ClientLink);
    // The primary steps down by itself for a definite error.
    let hung_disk = failure(Test::DataDisk).filter(|problem| !problem.is_error);
    let own = hung_disk.or_else(|| Test::OF_THE_SERVER.into_iter().find_map(failure));
    // A lost client link confirms what the standbys find.
    let link_ms = client_link.map_or(Test::ReplicationLink.limit_ms(view.settings), |_| FAILED_MS);
    if own.is_none() && is_cut_off(view, link_ms) {
        return Some(Impairment {
            test: Test::ReplicationLink,
            detail: "its standbys reach each other, but not its PostgreSQL".to_owned(),
        });
    }
    let problem = match own {
        Some(problem) => problem,
        None if tests.has_primary_vip => client_link?,
        None => return None,
    };
    Some(Impairment {
        test: problem.test,
        detail: problem.detail.clone(),
    })
}

/// The reachable standbys that may acknowledge commits.
fn standbys<'a>(view: &'a View<'_>) -> impl Iterator<Item = &'a Report> {
    let members = view.state.members.values();
    let able = members.filter(|member| {
        super::sync::may_acknowledge(member) && view.state.primacy.holder() != Some(&member.info.name)
    });
    let reports = able.filter_map(|member| view.fresh(&member.info.name));
    reports
        .filter(|received| fence::is_standby(received))
        .map(|received| &received.report)
}

/// Whether two or more standbys reach each other, and none has reached the primary for `ms`.
fn is_cut_off(view: &View<'_>, ms: u64) -> bool {
    let blames_primary = |standby: &Report| {
        let mut links = standby
            .problems()
            .filter(|problem| problem.test == Test::ReplicationLink);
        links.all(|link| link.peer.as_ref() == view.state.primacy.holder())
            && standby.failure(&[Test::ReplicationLink], ms).is_some()
    };
    standbys(view).count() >= 2 && standbys(view).all(blames_primary)
}

/// Whether the primary is stopped cleanly for having failed `test`. That includes checkpoints, which can take minutes, so the synchronous
/// modes do not wait for it.
fn needs_switchover(view: &View<'_>, test: Test) -> bool {
    let is_under_way = view
        .state
        .switchover
        .as_ref()
        .is_some_and(|switchover| switchover.under_way.is_some());
    let is_overdue =
        is_under_way && view.now.since(view.switchover_since) >= view.with_distance(SWITCHOVER_MS);
    test == Test::ClientLink && !(is_overdue && view.state.sync.is_on())
}

/// The kind of fault that a test finds. An overloaded server fails queries and logins alike.
fn kind(test: Test) -> Test {
    if test == Test::Login { Test::Query } else { test }
}

/// The cooldown keeps a fault that follows the role from moving it again and again. It does not apply to a fault of another kind.
fn check_cooldown(view: &View<'_>, kind: Test) -> Result<(), Refusal> {
    let state = view.state;
    let has_failed = state
        .impaired_timeline
        .is_some_and(|then| Some(then) == state.timeline());
    let cooldown_ms = match view.settings.primary_hang_cooldown_ms {
        ms if has_failed => ms.min(RETRY_MS),
        ms => ms,
    };
    // An older release does not record the kind.
    let is_kind_known = state
        .impaired_by
        .values()
        .any(|at| Some(*at) == state.impaired_at_ms);
    let last_ms = if is_kind_known && !has_failed {
        state.impaired_by.get(&kind).copied()
    } else {
        state.impaired_at_ms
    };
    if last_ms.is_some_and(|at| at.abs_diff(view.wall_ms) < cooldown_ms) {
        return Err(refusal!(
            "another replacement began less than {} s ago{}. Hint: run `matriarch failover --candidate NAME`",
            cooldown_ms / 1_000,
            if has_failed {
                ", and failed"
            } else {
                " (primary_hang_cooldown)"
            }
        ));
    }
    Ok(())
}

/// The member that replaces the primary after it has failed `test`, or why there is none.
fn successor<'a>(view: &'a View<'_>, test: Test) -> Result<&'a Report, Refusal> {
    let state = view.state;
    if view.settings.primary_hang_timeout_ms == 0 {
        return Err(refusal!("primary_hang_timeout is 0"));
    }
    if state.pause.is_on() {
        return Err(refusal!("the cluster is paused"));
    }
    // A failover replaces a switchover that the primary cannot complete.
    let under_way = state
        .switchover
        .as_ref()
        .filter(|switchover| switchover.under_way.is_some());
    if let Some(switchover) =
        under_way.filter(|switchover| switchover.failover || needs_switchover(view, test))
    {
        return Err(refusal!("a {} is already in progress", switchover.word()));
    }
    if under_way.is_none() {
        check_cooldown(view, kind(test))?;
    }
    let is_sound = |report: &&Report| {
        Test::OF_A_PRIMARY.into_iter().all(|test| report.passes(test))
            // It may have noticed a common fault later than the primary.
            && (test == Test::ReplicationLink || report.failure(&[test], 0).is_none())
            && (test != Test::ClientLink || report.passes(test))
    };
    let none = || refusal!("no promotable standby has passed its self-tests");
    if needs_switchover(view, test) || !state.sync.is_on() {
        if test == Test::ReplicationLink {
            return Err(refusal!("commits that no standby has received would be lost"));
        }
        // It could not shut down cleanly, which alone sends all of its WAL.
        if test == Test::DataDisk && view.holding().is_some_and(|primary| !is_stuck(&primary.report)) {
            return Err(refusal!("it still commits, and its last commits could be lost"));
        }
        let is_ready = |report: &&Report| {
            test != Test::ClientLink
                || (!state.is_cutting_over()
                    && switchover::choose_candidate(view, Some(report.member())).is_ok())
        };
        let reports = candidates(view)
            .into_iter()
            .filter_map(|candidate| view.fresh(&candidate.name));
        return reports
            .map(|received| &received.report)
            .filter(is_sound)
            .filter(is_ready)
            // After a switchover, every candidate has all WAL.
            .min_by_key(|report| test == Test::ClientLink && is_doubtful(view, report.member()))
            .ok_or_else(none);
    }
    if !fence::is_provable(view) {
        return Err(refusal!(
            "it may be the only available member with all acknowledged commits"
        ));
    }
    let able = state
        .members
        .values()
        .filter(|member| fence::could_lead(view, member));
    let reports = able.filter_map(|member| Some(&view.fresh(&member.info.name)?.report));
    let order = |report: &&Report| rank(view, report.member(), report.postgres.as_ref().and_then(last_lsn));
    reports.filter(is_sound).min_by_key(order).ok_or_else(none)
}

/// Whether this primary can neither commit nor stop: its disk hangs, and so do its transactions.
pub fn is_stuck(primary: &Report) -> bool {
    !primary.self_tests.still_commits && primary.failure(&[Test::DataDisk], FAILED_MS).is_some()
}

/// Whether a failover no longer waits for the primary to stop by itself. Unless an operator has accepted the loss, that requires the proof
/// of the synchronous modes, or an asynchronous primary that no longer commits.
pub(super) fn is_overruled(view: &View<'_>) -> bool {
    let check = || {
        let switchover = view
            .state
            .switchover
            .as_ref()
            .filter(|switchover| switchover.failover)?;
        let (holder, epoch) = view.state.primacy.held()?;
        // A standby leader is replaced without its help anyway.
        if switchover.of(epoch).is_none() || view.ended().is_some() || view.state.primacy.is_standby() {
            return None;
        }
        let primary = &view.reports.get(holder)?.report;
        let is_hopeless = primary.failure(&Test::OF_A_PRIMARY, FAILED_MS).is_some()
            || (switchover.to.is_none() && primary.failure(&[Test::ClientLink], FAILED_MS).is_some())
            || is_cut_off(view, FAILED_MS)
            || view.now.since(view.switchover_since) >= STEP_DOWN_MS;
        Some(if switchover.accept_loss {
            is_hopeless
        } else if view.state.sync.is_on() {
            is_hopeless && fence::is_provable(view)
        } else {
            is_stuck(primary)
        })
    };
    check().unwrap_or(false)
}

/// Whether the primary is more likely than its standbys to be the reason why all of them have stalled, for `stalled_ms` beyond
/// `synchronous_standby_timeout`. Committing without them would then leave an impaired primary with the only copy.
pub(super) fn is_suspect(view: &View<'_>, stalled_ms: u64) -> bool {
    let Some(primary) = view.holding() else {
        return false;
    };
    let is_sound = |standby: &&Report| {
        standby
            .problems()
            .all(|problem| problem.test == Test::ReplicationLink)
    };
    let sound = || standbys(view).filter(is_sound);
    let is_disk_slow = primary
        .report
        .problems()
        .any(|problem| problem.test == Test::DataDisk);
    let has_link = |standby: &Report| {
        standby.problems().next().is_none() && standby.postgres.as_ref().is_some_and(|it| it.is_streaming())
    };
    // The self-tests need this long to notice.
    let is_early = stalled_ms < FAILED_MS + 1_000 && sound().count() >= 2;
    if is_early || (is_disk_slow && sound().any(has_link)) {
        return true;
    }
    let is_replaceable = successor(view, Test::ReplicationLink).is_ok();
    let is_ending = view
        .state
        .switchover
        .as_ref()
        .is_some_and(|switchover| switchover.failover);
    is_cut_off(view, 0) && (is_replaceable || is_ending)
}
