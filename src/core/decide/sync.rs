//! The synchronous set: which standbys acknowledge commits, and when a change of the set is complete.
//!
//! **Invariant.** Every set of copies that can have acknowledged a commit shares a copy with every set that may elect
//! a primary. The code below only computes what the set *should* be. The invariant rests on the order of the steps
//! (`cluster/sync.rs`), which is the same for every change, wider or narrower:
//!
//! ```text
//! 1  Resync(new)    replicated     an election must meet old *and* new
//! 2  names          PostgreSQL     the primary writes new into synchronous_standby_names and reloads
//! 3  proof          primary        no backend waits by the old names any more, walsenders of dropped members are gone,
//!                                  and a record written after that is flushed by `count` members of new
//! 4  Settle         replicated     an election must meet new only
//! ```
//!
//! If a change is interrupted, the replicated list still holds every quorum that PostgreSQL can be using: before step
//! 2 an older one, between 2 and 4 either. The tests check every prefix of every change against a brute-force model.
//! No change follows a `Fence`, which ends the epoch that a proof must name.
//!
//! If the primary's settings were changed externally, it may have acknowledged commits alone. That is first recorded as a quorum of
//! the primary only, which every election must meet. Then `synchronous_standby_names` is corrected, and the standbys count again
//! after the proof (`unreplicated-commits`). The same happens if another server streams under a standby's name; that standby is left
//! out for as long as the primary reports it.
//!
//! A standby that is gone is dropped after `synchronous_standby_timeout`; until then commits may wait for it. One that
//! announces its stop is dropped at once. Without any standby the primary acknowledges alone, unless `synchronous_mode_strict` is set: then
//! no commit is acknowledged. The last standbys are kept while the primary itself is the suspect (`impaired.rs`).

use super::capabilities::Capabilities;
use super::impaired;
use super::rules::{Verdict, healthy_epoch, propose};
use super::sites;
use super::view::{ReceivedReport, View, last_lsn, streams};
use crate::cluster::{
    Act, Incarnation, LASTING_MS, Lsn, Member, MemberName, PostgresReport, Quorum, Settings, Sync, SyncMode,
    Tags, Test,
};
use std::cmp::Reverse;

/// A value of `synchronous_standby_names` that blocks all commits, because no member can have this name.
pub const BLOCKING_NAMES: &str = "\"(nobody)\"";

/// Patroni's name for the same, which monitoring looks for, while `synchronous_mode_strict` waits for a standby.
const STRICT: &str = "__patroni_strict_sync_replica_placeholder__";

/// Round trips until a standby streams over a new connection with TLS and a password, and until the primary has reported that.
const CONNECT_TRIPS: u64 = 16;
/// Round trips for which a stream may stall because a packet was lost twice.
const STALL_TRIPS: u64 = 6;

/// The value of `synchronous_standby_names` for a quorum.
pub fn names(quorum: &Quorum, mode: SyncMode) -> String {
    if quorum.is_blocked() {
        return BLOCKING_NAMES.to_owned();
    }
    if quorum.count == 0 {
        return String::new();
    }
    let list: Vec<String> = quorum.members.keys().map(quoted).collect();
    let some = mode == SyncMode::Quorum || (quorum.count as usize) < list.len();
    match (some, list.as_slice()) {
        (true, _) => format!("ANY {} ({})", quorum.count, list.join(",")),
        (false, [one]) => one.clone(),
        (false, _) => format!("{} ({})", quorum.count, list.join(",")),
    }
}

/// The value that the primary writes. With `synchronous_mode_strict` it blocks commits instead of acknowledging them
/// alone.
pub fn written(quorum: &Quorum, settings: &Settings) -> String {
    let waits = settings.synchronous_mode != SyncMode::Off && settings.synchronous_mode_strict;
    if waits && (quorum.count == 0 || quorum.is_blocked()) {
        return strict(settings.synchronous_mode);
    }
    names(quorum, settings.synchronous_mode)
}

/// Whether a primary with this `synchronous_standby_names` acknowledges only what one of its agreed quorums has.
pub fn is_agreed(found: &str, sync: &Sync, primary: &MemberName) -> bool {
    let mut own = sync.quorums.iter().filter(|quorum| quorum.primary == *primary);
    let is_one = |quorum: &Quorum| {
        let modes = [SyncMode::On, SyncMode::Quorum];
        modes.iter().any(|mode| names(quorum, *mode) == found)
    };
    let is_blocked = found == BLOCKING_NAMES
        || [SyncMode::On, SyncMode::Quorum]
            .into_iter()
            .any(|mode| strict(mode) == found);
    is_blocked || own.any(is_one)
}

fn strict(mode: SyncMode) -> String {
    match mode {
        SyncMode::Quorum => format!("ANY 1 ({STRICT})"),
        SyncMode::Off | SyncMode::On => STRICT.to_owned(),
    }
}

fn quoted(name: &MemberName) -> String {
    format!("\"{}\"", name.as_str().replace('"', "\"\""))
}

/// Records that the primary acknowledged commits alone after its settings were changed externally.
pub(super) fn alone(view: &View<'_>) -> Option<Verdict> {
    let (holder, _) = view.state.primacy.held()?;
    // Its last report stays true if it has been silent since.
    let why = view.reports.get(holder)?.report.alone.as_ref()?;
    let only = Quorum::only(holder.clone(), Some(view.state.member(holder)?.info.incarnation?));
    let recorded = !view.state.sync.is_on() || view.state.sync.quorums.contains(&only);
    if recorded {
        return None;
    }
    let reason = format!("{holder} may have acknowledged commits without its standbys: {why}");
    propose(Act::AddQuorum { quorum: Some(only) }, reason)
}

/// The primary proved the newest change.
pub(super) fn settled(view: &View<'_>) -> Option<Verdict> {
    let (name, epoch) = view.state.primacy.held()?;
    let synced = view.fresh(name)?.report.synced?;
    let serial = view.state.sync.serial;
    let proved = synced.epoch == epoch && synced.serial == serial && !view.state.sync.is_settled();
    if !proved {
        return None;
    }
    let members = view.state.sync.current().map(describe).unwrap_or_default();
    propose(
        Act::SettleQuorum { epoch, serial },
        format!("{name} confirmed the synchronous set: {members}"),
    )
}

/// Changes the set if it is not what it should be.
pub(super) fn changed(view: &View<'_>) -> Option<Verdict> {
    healthy_epoch(view)?;
    // A primary that is being demoted keeps its quorum: if it is lost first, the standby leader must have all its commits.
    if view.settings.standby_cluster.is_some() {
        return None;
    }
    let sync = &view.state.sync;
    if view.settings.synchronous_mode == SyncMode::Off {
        return sync.is_on().then(|| {
            Verdict::Propose(
                Act::AddQuorum { quorum: None },
                "synchronous_mode is off".to_owned(),
            )
        });
    }
    let wanted = wanted(view)?;
    if sync.current() == Some(&wanted) {
        return None;
    }
    let reason = describe(&wanted) + weakening(view, &wanted);
    propose(Act::AddQuorum { quorum: Some(wanted) }, reason)
}

/// Whether the set is about to be changed.
pub(super) fn is_changing(view: &View<'_>) -> bool {
    changed(view).is_some()
}

/// An addition to the reason for a quorum that does not meet `synchronous_cross_site`; empty otherwise.
pub(super) fn weakening(view: &View<'_>, quorum: &Quorum) -> &'static str {
    if view.settings.crosses_sites() && !sites::crosses(view.state, quorum) {
        "; no standby at another site is available, so commits are acknowledged at one site only"
    } else {
        ""
    }
}

fn describe(quorum: &Quorum) -> String {
    let members: Vec<&str> = quorum.members.keys().map(MemberName::as_str).collect();
    match (quorum.is_blocked(), quorum.count) {
        (true, _) => {
            "no synchronous standby is available; commits are blocked by synchronous_mode_strict".to_owned()
        }
        (_, 0) => format!("{} commits without a synchronous standby", quorum.primary),
        (_, count) => format!("commits wait for {count} of {}", members.join(", ")),
    }
}

/// The quorum that should acknowledge while the current primary serves; `None` keeps the current one.
fn wanted(view: &View<'_>) -> Option<Quorum> {
    let (holder, epoch) = view.state.primacy.held()?;
    let copy = Some(view.state.member(holder)?.info.incarnation?);
    let settings = view.settings;
    if view
        .reports
        .get(holder)
        .is_some_and(|received| received.report.alone.is_some())
    {
        return Some(Quorum::only(holder.clone(), copy));
    }
    let allowed = settings
        .synchronous_standby_timeout_ms
        .saturating_sub(settings.report_interval_ms);
    // A standby that was just added has yet to connect under the new name.
    let floor = view.lead_since.max(view.held_since).max(view.sync_since);
    // Only the primary reports that a stream advances. While the primary is silent, the missing progress is not the
    // standbys' fault.
    let sampled_at = view
        .reports
        .get(holder)
        .map_or(view.now, ReceivedReport::sampled_at);
    let lag = lag_of(view, holder);
    let impostors = view
        .reports
        .get(holder)
        .map(|received| &received.report.impostors);
    // If several members stop, so may the whole cluster, whose next start should not depend on the primary alone.
    let stopping = view.reports.values().filter(|it| it.report.is_stopping).count();
    let is_eligible = |member: &Member, received: &ReceivedReport, counts: bool| {
        if received.report.is_stopping && stopping == 1 {
            return false;
        }
        let name = &member.info.name;
        let trip_ms = received.report.round_trip_ms();
        let floor = floor.plus(CONNECT_TRIPS * trip_ms);
        let allowed = allowed + STALL_TRIPS * trip_ms;
        let now = view.fresh(name).is_some() && streams(&received.report, epoch);
        let lately = sampled_at.since(received.streamed_at.max(floor)) < allowed.max(1);
        // A stalled stream looks healthy to the standby, which would otherwise be removed and added repeatedly.
        let advances = sampled_at.since(received.streamed_at) < allowed.max(1);
        let is_close = settings
            .maximum_lag_on_syncnode
            .is_none_or(|limit| lag(received) <= limit);
        is_close
            && !impostors.is_some_and(|names| names.contains(name))
            && if counts {
                lately
            } else {
                now && advances && member.fitness == crate::cluster::Fitness::Fit
            }
    };
    let is_sound = |received: &ReceivedReport| received.report.failure(&Test::OF_DISKS, LASTING_MS).is_none();
    let sound = choose_quorum(view, holder, copy, |member, received, counts| {
        is_sound(received) && is_eligible(member, received, counts)
    });
    if !sound.members.is_empty() {
        return Some(sound);
    }
    let quorum = choose_quorum(view, holder, copy, is_eligible);
    // The standbys that stream under this primary, and are about to be dropped for having stalled.
    let current = view
        .state
        .sync
        .current()
        .filter(|current| current.primary == *holder && quorum.members.is_empty());
    let is_stalled = |name: &&MemberName| {
        view.state.member(name).is_some_and(may_acknowledge)
            && !view.state.is_removed(name)
            && !impostors.is_some_and(|names| names.contains(name))
    };
    let stalled = current
        .iter()
        .flat_map(|current| current.members.keys())
        .filter(is_stalled);
    let streamed_at = stalled
        .filter_map(|name| Some(view.fresh(name)?.streamed_at.max(floor)))
        .max();
    let is_kept = streamed_at
        .is_some_and(|at| impaired::is_suspect(view, sampled_at.since(at).saturating_sub(allowed)));
    (!is_kept).then_some(quorum)
}

/// A standby's position for commits that wait for it: replayed with `synchronous_commit = remote_apply`, else
/// received.
fn position(postgres: &PostgresReport, settings: &Settings) -> Option<Lsn> {
    let wanted = settings.postgresql.parameters.get("synchronous_commit");
    if wanted.is_some_and(|wanted| wanted == "remote_apply") {
        postgres.replayed
    } else {
        last_lsn(postgres)
    }
}

/// Bytes behind the furthest standby, or behind the primary if there is only one standby, as in Patroni. With
/// `synchronous_cross_site`, behind the furthest one at another site: a local one is always ahead.
fn lag_of<'a>(view: &'a View<'_>, holder: &'a MemberName) -> impl Fn(&ReceivedReport) -> u64 + 'a {
    let reaches: Vec<Lsn> = view
        .reports
        .iter()
        .filter(|(name, _)| *name != holder)
        .filter(|(name, _)| !view.settings.crosses_sites() || view.state.are_apart(holder, name))
        .filter_map(|(name, _)| view.fresh(name))
        .filter_map(|received| position(received.report.postgres.as_ref()?, view.settings))
        .collect();
    let furthest = if reaches.len() > 1 || view.settings.crosses_sites() {
        reaches.into_iter().max()
    } else {
        view.primary_position()
    };
    move |received| {
        let postgres = received.report.postgres.as_ref();
        let own = postgres.and_then(|postgres| position(postgres, view.settings));
        let own = own.unwrap_or_default();
        furthest.map_or(0, |furthest| own.behind(furthest))
    }
}

/// The quorum once `winner` is primary, chosen among the running standbys with a known copy that can follow it.
pub(super) fn after(view: &View<'_>, winner: &MemberName, copy: Option<Incarnation>) -> Quorum {
    let promise = view
        .reports
        .get(winner)
        .and_then(|received| received.report.promise);
    let fenced = promise.filter(|promise| Some(promise.epoch) == view.state.primacy.fencing());
    let limit = fenced.map(|promise| promise.end.lsn);
    let is_eligible = |member: &Member, received: &ReceivedReport, _| {
        let running = super::fence::is_standby(received);
        // A standby ahead of the winner must be rewound first and is then another copy.
        let own = received.report.postgres.as_ref().and_then(last_lsn);
        let settled = limit.is_none_or(|limit| own.is_some_and(|own| own <= limit));
        // The rest of a lost site fell silent with its primary, but does not count as unreachable yet.
        let is_late = view.settings.crosses_sites()
            && view.now.since(received.at) > view.with_distance(view.max_report_age_ms());
        running && settled && !is_late && view.fresh(&member.info.name).is_some()
    };
    if view.settings.synchronous_mode == SyncMode::Off {
        return Quorum::only(winner.clone(), copy);
    }
    let quorum = choose_quorum(view, winner, copy, is_eligible);
    let is_too_small =
        quorum.members.is_empty() || (view.settings.crosses_sites() && !sites::crosses(view.state, &quorum));
    match stopped_for(view, winner) {
        Some(former) if is_too_small => choose_quorum(view, winner, copy, |member, received, counts| {
            member.info.name == *former || is_eligible(member, received, counts)
        }),
        _ => quorum,
    }
}

/// The primary that stopped for a switchover and can follow `winner` without a rewind. Where no other standby runs, it is the
/// winner's synchronous standby: a winner that could acknowledge alone could never be replaced, even if it was lost before its
/// promotion. If the former primary does not come back, [`changed`] drops it like any standby.
fn stopped_for<'a>(view: &'a View<'_>, winner: &MemberName) -> Option<&'a MemberName> {
    super::switchover::preferred(view)?;
    let (latest, end, _) = view.ended()?;
    let received = last_lsn(view.fresh(winner)?.report.postgres.as_ref()?)?;
    let former = latest.report.member();
    (view.fresh(former).is_some() && end?.lsn <= received).then_some(former)
}

fn choose_quorum(
    view: &View<'_>,
    primary: &MemberName,
    copy: Option<Incarnation>,
    is_eligible: impl Fn(&Member, &ReceivedReport, bool) -> bool,
) -> Quorum {
    let settings: &Settings = view.settings;
    let current = view.state.sync.current();
    let mut found: Vec<(&Member, Incarnation, bool, Lsn)> = view
        .state
        .members
        .values()
        .filter(|member| member.info.name != *primary && may_acknowledge(member))
        .filter(|member| !view.state.is_removed(&member.info.name))
        .filter_map(|member| {
            let copy = member.info.incarnation?;
            let received = view.reports.get(&member.info.name)?;
            let counts = current.is_some_and(|quorum| quorum.members.get(&member.info.name) == Some(&copy));
            // After a major upgrade a standby's next report names the agreed copy.
            let is_new = view.now.since(view.held_since) < settings.synchronous_standby_timeout_ms;
            let is_exchanged = counts && is_new && view.state.upgrade().is_some();
            let same = received.report.info.incarnation == Some(copy) || is_exchanged;
            let at = received
                .report
                .postgres
                .as_ref()
                .and_then(last_lsn)
                .unwrap_or_default();
            (same && is_eligible(member, received, counts)).then_some((member, copy, counts, at))
        })
        .collect();
    let most = settings.synchronous_node_count.max(1);
    let is_local =
        |member: &Member| settings.crosses_sites() && !view.state.are_apart(primary, &member.info.name);
    found.sort_by_key(|(member, _, counts, at)| {
        let name = member.info.name.clone();
        (
            is_local(member),
            Reverse(member.info.tags.sync_priority),
            Reverse(*counts),
            Reverse(*at),
            name,
        )
    });
    match found.iter().filter(|(member, ..)| !is_local(member)).count() {
        0 if settings.always_crosses_sites() => found.clear(),
        0 => {}
        // Local standbys only fill the set up to the required number, so that a remote one is always needed.
        remote => found.truncate(remote.max(most as usize)),
    }
    let report = |name: &MemberName| Some(&view.reports.get(name)?.report);
    let capabilities = Capabilities::of(view);
    let is_sound =
        |member: &Member| report(&member.info.name).is_some_and(|own| !capabilities.is_avoided(own));
    if found.iter().filter(|(member, ..)| is_sound(member)).count() >= most as usize {
        found.retain(|(member, ..)| is_sound(member));
    }
    if settings.synchronous_mode == SyncMode::On {
        // A standby restarts to copy a logical slot only after another one has taken its place.
        found
            .sort_by_key(|(member, ..)| report(&member.info.name).is_some_and(|own| own.awaits_slot_restart));
        found.truncate(most as usize);
    }
    let members: std::collections::BTreeMap<_, _> = found
        .into_iter()
        .map(|(member, copy, ..)| (member.info.name.clone(), copy))
        .collect();
    let count = most.min(u32::try_from(members.len()).unwrap_or(u32::MAX));
    let count = if settings.synchronous_mode_strict {
        count.max(1)
    } else {
        count
    };
    Quorum {
        primary: primary.clone(),
        copy,
        members,
        count,
    }
}

/// Whether a member may acknowledge commits. One that may never be promoted does not: an election could need its
/// data.
pub fn may_acknowledge(member: &Member) -> bool {
    !member.is_witness() && allows_acknowledging(&member.info.tags)
}

fn allows_acknowledging(tags: &Tags) -> bool {
    !tags.nosync && tags.sync_priority > 0 && tags.allow_promotion()
}

/// Why a member with these tags must not have `recovery_min_apply_delay`, with the remedy; `None` if it may.
pub fn delay_conflict(name: &MemberName, tags: &Tags, settings: &Settings) -> Option<String> {
    let is_strict = settings.synchronous_mode != SyncMode::Off && settings.synchronous_mode_strict;
    (is_strict && allows_acknowledging(tags)).then(|| {
        format!(
            "recovery_min_apply_delay on {name} conflicts with synchronous_mode_strict: after a change of primary, commits could wait \
             for that delay. Hint: set tags.nofailover in the node file of {name}, or remove one of the two settings"
        )
    })
}

#[cfg(test)]
#[path = "sync_test.rs"]
mod tests;
