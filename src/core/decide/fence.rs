//! Failover by proof instead of by time: fence an epoch, learn where each member's WAL ends, elect the furthest.
//!
//! Used only where commits wait for standbys. The proof, for the agreed quorums (`cluster/sync.rs`):
//!
//! 1. A commit acknowledged in an epoch below `e'` was flushed by the primary and by `count` members of one agreed
//!    quorum: `synchronous_standby_names` on the primary always matches a quorum in the list.
//! 2. A copy that promised `e'` never again acknowledges anything of an older epoch: the promise is on disk before
//!    its stream is ended, the stream is seen to be gone before the end of the WAL is read, and after a crash the
//!    copy follows nothing older. A primary promises only when no process of its epoch is left.
//! 3. The copies that promised share a copy with every set that could have acknowledged. So no further commit of an
//!    older epoch is acknowledged, and every acknowledged one is on a copy that reported.
//! 4. The WALs are prefixes of one another up to forks that this cluster agreed on. So the furthest WAL (by timeline,
//!    then by the end of the last whole record) contains every acknowledged commit. It is elected, and the election
//!    names its copy. A shorter WAL is enough if the copies no longer than it already share a copy with every such
//!    set: the rest was acknowledged to no client.
//! 5. The new primary accepts clients only after a record of its own was flushed by the new quorum. Until that is
//!    proved the old quorums stay in the list, and a further election must meet them as well.
//!
//! No clock, lease or watchdog is part of the proof. The old primary may be paused, cut off or arbitrarily slow; its guard ends it when its
//! lease expires. Until then it can answer reads, so the election waits for that, unless it is known to have stopped or `fence_after` is
//! set.
//!
//! A committed fence is never undone: if the last primary returns before another is proven, it starts again in a new epoch. So the fence of
//! a silent primary begins only when that stops itself anyway. It begins at once if a failover overrules the primary (`impaired.rs`), if
//! its node refuses the connections of a majority, or while the many processes of a crashed server exit.

use super::archive::last_free_disk;
use super::candidate::{Candidate, named, rank, with_losses, withheld};
use super::capabilities::{self, Effect};
use super::redo;
use super::rules::{Verdict, next_timeline, prefers_restart, promote, propose, wait};
use super::sites;
use super::switchover;
use super::sync;
use super::view::{ReceivedReport, View};
use crate::cluster::{
    Act, Epoch, EpochClaim, FAILED_MS, Fitness, Incarnation, Member, MemberName, Moment, PostgresReport,
    PostgresState, Promise, Reachability, State, Test, WalEnd,
};

/// How long to wait for the proof before a returned last primary is started again.
const PROOF_WAIT_MS: u64 = 300;
/// How long the promise of a reachable member at the preferred site is awaited. On busy machines every promise is slow.
const PREFERRED_SITE_WAIT_MS: u64 = 2_000;
/// If the last primary has much WAL to replay, the proof may take this many times the estimated replay time (a busy
/// machine slows both), at most `REDO_WAIT_MAX_MS`.
const REDO_WAIT_FACTOR: u64 = 4;
const REDO_WAIT_MAX_MS: u64 = 5_000;

/// A copy of the data that promised, and where its WAL ends.
struct PromisedCopy<'a> {
    member: &'a Member,
    received: &'a ReceivedReport,
    end: WalEnd,
    /// How far it may have acknowledged commits: beyond `end` if its WAL is damaged.
    flushed: WalEnd,
}

pub(super) fn fence(view: &View<'_>) -> Option<Verdict> {
    let (name, epoch) = unavailable_holder(view)?;
    if !may_begin(view) {
        return None;
    }
    let why = match view.ended() {
        Some((_, None, why)) if is_sooner(view) && switchover::preferred(view).is_some() => {
            format!("{name} stopped ({why}) and has not yet reported its final WAL position")
        }
        Some((_, _, why)) if is_sooner(view) => {
            format!("{name} stopped ({why}) and needs a long crash recovery")
        }
        Some((_, _, why)) => format!("{name} stopped ({why}) and cannot be restarted"),
        None if is_slow_to_exit(view) => {
            format!("primary {name} has crashed, and its processes are still exiting")
        }
        None if refuses_connections(view, name, epoch) => format!("primary {name} refuses all connections"),
        None => format!("primary {name} {}", view.why_lost()),
    };
    // While a promotion is unconfirmed the former primary stays down; the fence makes it start as a standby.
    let could_start = |member: &Member| {
        member.info.name != *name
            && !view.state.is_confirmed()
            && may_lead(view, member).is_some_and(is_readable)
    };
    let mut members = view.state.members.values();
    let can_elect =
        is_provable(view) && members.any(|member| could_lead(view, member) || could_start(member));
    if !can_elect {
        return None;
    }
    let next = view.state.epoch.next();
    propose(
        Act::Fence { epoch: next },
        format!("{why}; disconnecting its standbys before the failover (epoch {epoch})"),
    )
}

pub(super) fn unprovable(view: &View<'_>) -> Option<Verdict> {
    let (name, _) = unavailable_holder(view)?;
    if !may_begin(view) {
        return None;
    }
    if let Some(why) = withheld(view)
        && is_provable(view)
    {
        return wait(format!("primary {name} is unavailable; {why}"));
    }
    let missing = missing(view, |name, copy| running_copy(view, name, copy));
    wait(format!(
        "failover is blocked: primary {name} is unavailable, and acknowledged commits could be lost. Hint: make one more of these \
            members available: {missing}"
    ))
}

/// The holder of primacy, if commits wait for standbys and it is unreachable or has ended its epoch.
pub(super) fn unavailable_holder<'a>(view: &'a View<'_>) -> Option<(&'a MemberName, Epoch)> {
    if !view.state.sync.is_on() {
        return None;
    }
    let held = view.state.primacy.held()?;
    let is_silent = view.fresh(held.0).is_none() || is_silent(view, held.0) || view.is_overruled();
    let is_unavailable = is_silent || has_lost_contact(view) || refuses_connections(view, held.0, held.1);
    (view.ended().is_some() || is_unavailable || is_slow_to_exit(view)).then_some(held)
}

/// How long the holder must be silent before it may be fenced, milliseconds.
pub(super) fn limit_ms(view: &View<'_>) -> u64 {
    match view.settings.fence_after_ms {
        0 => view.silence_ms(),
        ms => view.scale_with_ttl(ms.max(2 * view.settings.report_interval_ms)),
    }
}

fn is_silent(view: &View<'_>, name: &MemberName) -> bool {
    let received_at = view.reports.get(name).map_or(Moment(0), |received| received.at);
    view.now
        .since(received_at.max(view.lead_since).max(view.held_since))
        >= limit_ms(view)
}

/// The holder reports, but for longer than any lease not as the holder: it does not receive the agreed state.
fn has_lost_contact(view: &View<'_>) -> bool {
    view.holding().is_none() && view.now >= view.failover_at()
}

fn may_begin(view: &View<'_>) -> bool {
    let Some((name, epoch)) = view.state.primacy.held() else {
        return false;
    };
    // Nothing would stop a primary without a deadline from serving reads and keeping the virtual IP, so only an operator replaces it.
    let is_requested = view
        .state
        .switchover
        .as_ref()
        .is_some_and(|it| it.under_way.is_some());
    if view.state.pause.is_unbounded() && view.ended().is_none() && !is_requested {
        return false;
    }
    let has_had_its_time = view.settings.fence_after_ms > 0 || view.now >= view.holder_stops_at();
    let is_gone = is_silent(view, name) && is_unreachable(view, name, epoch) && has_had_its_time;
    let patient_until = if view.state.pause.is_on() {
        view.failover_at()
    } else {
        view.leases_expire_at()
    };
    is_stopped(view) || is_gone || view.is_overruled() || view.now >= patient_until
}

/// Whether the holder's server has ended, has crashed, or is gone with its daemon.
pub(super) fn is_stopped(view: &View<'_>) -> bool {
    let held = view.state.primacy.held();
    let refuses = held.is_some_and(|(name, epoch)| refuses_connections(view, name, epoch));
    view.ended().is_some() || refuses || is_slow_to_exit(view)
}

/// Whether a primary may be fenced before its lease expires: commits wait for standbys, and the cluster is not paused.
pub fn may_fence_early(state: &State) -> bool {
    state.sync.is_on() && !state.pause.is_on()
}

/// How long the fenced primary may still answer reads, milliseconds. Its promise shows that none of its processes is left.
fn lease_left_ms(view: &View<'_>, holder: &MemberName, epoch: Epoch) -> u64 {
    let has_ended = |received: &ReceivedReport| {
        let last = view.state.primacy.last().map(|(_, last)| last);
        matches!(received.report.epoch_claim, EpochClaim::Ended { epoch, .. } if Some(epoch) == last)
    };
    if promise(view, holder, epoch).is_some() || view.reports.get(holder).is_some_and(has_ended) {
        return 0;
    }
    view.former_lease_expires_at().map_or(0, |at| at.since(view.now))
}

/// Whether nothing runs on the holder's node: since its last report, every reporting member was refused by both its
/// PostgreSQL and its daemon, no member streams from it, and these members are a majority. So neither the restart of
/// one of the two nor a firewall between some members is mistaken for it.
fn refuses_connections(view: &View<'_>, holder: &MemberName, epoch: Epoch) -> bool {
    let others = view.state.members.keys().filter(|name| *name != holder);
    let reports: Vec<&ReceivedReport> = others.filter_map(|name| view.fresh(name)).collect();
    let last_report_at = view.reports.get(holder).map_or(Moment(0), |received| received.at);
    let is_refused = |received: &&ReceivedReport| {
        let postgres = received.report.postgres.as_ref();
        let streams = postgres.is_some_and(|postgres| postgres.is_streaming());
        let refused = received.report.primary_node == Some((epoch, Reachability::Refuses));
        refused && !streams && received.at > last_report_at
    };
    may_fence_early(view.state) && 2 * reports.len() > view.partners.len() && reports.iter().all(is_refused)
}

/// Whether two members have failed to connect to the holder's PostgreSQL since its last report, and none has succeeded. One alone may
/// have a bad link itself. And if only the holder's daemon is silent, that may restart within the lease without the loss of a session.
fn is_unreachable(view: &View<'_>, holder: &MemberName, epoch: Epoch) -> bool {
    let last_report_at = view.reports.get(holder).map_or(Moment(0), |received| received.at);
    let others = || view.state.members.keys().filter(|name| *name != holder);
    let found = |received: &ReceivedReport| {
        received
            .report
            .primary_node
            .filter(|(of, _)| *of == epoch)
            .map(|(_, found)| found)
    };
    let reports = || others().filter_map(|name| view.fresh(name));
    let witnesses = reports().filter(|received| received.at > last_report_at && found(received).is_some());
    reports().all(|received| found(received) != Some(Reachability::Answers))
        && witnesses.count() >= others().count().min(2)
}

/// Whether the copies that can promise now are enough for the proof.
pub(super) fn is_provable(view: &View<'_>) -> bool {
    view.state
        .sync
        .met_by(|name, copy| running_copy(view, name, copy))
}

/// Whether a standby would accept writes clearly sooner than the last primary, which is down and has much WAL to
/// replay, and the others can prove without it what was acknowledged.
pub(super) fn is_sooner(view: &View<'_>) -> bool {
    redo::restart_ms(view)
        .is_some_and(|restart_ms| can_replace(view, |ms| redo::is_clearly_sooner(ms, restart_ms)))
}

/// Whether the holder's postmaster has crashed, and a standby can take over before the end of the epoch would be reported. Where a
/// crashed primary is preferably restarted, or a logical slot would be lost without the end of its WAL, that report is awaited.
fn is_slow_to_exit(view: &View<'_>) -> bool {
    let mut reports = view.state.members.keys().filter_map(|name| view.fresh(name));
    let postgres = view
        .holding()
        .and_then(|received| received.report.postgres.as_ref());
    postgres.is_some_and(|postgres| postgres.has_many_orphans)
        && may_fence_early(view.state)
        && !prefers_restart(view)
        && !reports.any(|received| received.report.has_exposed_slots)
        && can_replace(view, |ms| ms <= redo::RESTART_MS)
}

/// Whether the others can prove without the last primary what was acknowledged, and one of them would be promoted soon enough, by
/// its replay time in milliseconds.
fn can_replace(view: &View<'_>, is_soon: impl Fn(u64) -> bool) -> bool {
    let Some((last, _)) = view.state.primacy.last() else {
        return false;
    };
    let proves = |name: &MemberName, copy| name != last && running_copy(view, name, copy);
    let would_lead = |member: &&Member| member.info.name != *last && could_lead(view, member);
    let mut candidates = view.state.members.values().filter(would_lead);
    let is_ready = |received: &ReceivedReport| is_soon(redo::promotion_ms(received));
    view.state.sync.is_on()
        && view.state.sync.met_by(proves)
        && candidates.any(|candidate| view.fresh(&candidate.info.name).is_some_and(is_ready))
}

/// The last primary could start again, but the missing promises are still worth waiting for.
fn should_await_promises(view: &View<'_>) -> bool {
    let waited = view.now.since(view.held_since.max(view.lead_since));
    let wait_ms = redo::restart_ms(view).map_or(0, |ms| (REDO_WAIT_FACTOR * ms).min(REDO_WAIT_MAX_MS));
    if waited < wait_ms && is_sooner(view) {
        return true;
    }
    // A restart would cancel a switchover for which the clients have already been disconnected.
    let is_requested =
        switchover::preferred(view).is_some() && waited < view.with_distance(switchover::CANDIDATE_WAIT_MS);
    // An impaired primary is likely to be impaired again, and could then not be replaced before the cooldown has ended.
    let is_impaired = view
        .state
        .switchover
        .as_ref()
        .is_some_and(|switchover| switchover.failover && switchover.to.is_none())
        && waited < REDO_WAIT_MAX_MS;
    (is_requested || is_impaired) && can_replace(view, |_| true)
}

/// The members of which one more must report to know what was acknowledged; `None` if enough report.
pub(super) fn missing_members(view: &View<'_>) -> Option<String> {
    (!is_provable(view)).then(|| missing(view, |name, copy| running_copy(view, name, copy)))
}

fn running_copy(view: &View<'_>, name: &MemberName, copy: Option<Incarnation>) -> bool {
    let received = view
        .fresh(name)
        .filter(|received| copy.is_some() && received.report.info.incarnation == copy);
    // A promise is written to the Raft directory, and changes files in the data directory.
    let can_write = |received: &ReceivedReport| received.report.failure(&Test::OF_DISKS, FAILED_MS).is_none();
    received.is_some_and(|received| can_write(received) && (is_standby(received) || is_readable(received)))
}

/// Its server is down, and the end of its WAL can be read from disk.
fn is_readable(received: &ReceivedReport) -> bool {
    let down = |state| matches!(state, PostgresState::Stopped | PostgresState::Crashed);
    let postgres = received.report.postgres.as_ref();
    postgres.is_some_and(|p| p.system_id.is_some() && down(p.state))
}

pub(super) fn is_standby(received: &ReceivedReport) -> bool {
    let postgres = received.report.postgres.as_ref();
    postgres.is_some_and(PostgresReport::is_standby)
}

pub(super) fn could_lead(view: &View<'_>, member: &Member) -> bool {
    may_lead(view, member).is_some_and(is_standby)
}

/// The report of a member that may be elected once it runs as a standby.
fn may_lead<'a>(view: &'a View<'_>, member: &Member) -> Option<&'a ReceivedReport> {
    let tags = &member.info.tags;
    let name = &member.info.name;
    let may = !member.is_witness()
        && !view.state.is_removed(name)
        && tags.allow_promotion()
        && last_free_disk(view, name).is_none();
    let least = if switchover::preferred(view) == Some(name) {
        Effect::Exclude
    } else {
        Effect::RequireOperator
    };
    if !may || !has_agreed_history(view, member) || capabilities::worst(view, name, least).is_some() {
        return None;
    }
    view.fresh(name)
}

/// Whether the member's WAL can be compared with that of the others by its end. A copy outside the quorums proves nothing about
/// acknowledged commits; it must be a fit standby that runs on the agreed timeline.
fn has_agreed_history(view: &View<'_>, member: &Member) -> bool {
    let name = &member.info.name;
    let copy = member.info.incarnation;
    if is_in_a_quorum(view, name, copy) {
        return true;
    }
    sites::is_local_standby(view.state, view.settings, name)
        && member.fitness == Fitness::Fit
        && view.state.wal_status(name, copy).is_none()
        && super::wal_check::shared_end(view, member, WalEnd::default()).is_some()
        && named(view, name).is_ok()
}

/// A member at the preferred site whose promise is about to arrive.
fn awaited_at_preferred_site<'a>(view: &'a View<'_>, epoch: Epoch) -> Option<&'a MemberName> {
    if view.now.since(view.held_since) >= view.with_distance(PREFERRED_SITE_WAIT_MS) {
        return None;
    }
    let is_on_time = |name| {
        view.fresh(name)
            .is_some_and(|received| view.now.since(received.at) < view.max_report_age_ms())
    };
    let able = view
        .state
        .members
        .values()
        .filter(|member| could_lead(view, member));
    able.map(|member| &member.info.name).find(|name| {
        sites::is_preferred(view, name) && is_on_time(*name) && promise(view, name, epoch).is_none()
    })
}

/// Whether this copy is in a quorum, as a standby or as the primary.
fn is_in_a_quorum(view: &View<'_>, name: &MemberName, copy: Option<Incarnation>) -> bool {
    let wrote = |quorum: &crate::cluster::Quorum| quorum.primary == *name && quorum.copy == copy;
    view.state.sync.counts(name, copy) || view.state.sync.quorums.iter().any(wrote)
}

fn missing(view: &View<'_>, received: impl Fn(&MemberName, Option<Incarnation>) -> bool) -> String {
    let unmet = view
        .state
        .sync
        .quorums
        .iter()
        .find(|quorum| !quorum.met_by(&received));
    let names = unmet.map(|quorum| quorum.lacks(&received)).unwrap_or_default();
    let names: Vec<&str> = names.iter().map(MemberName::as_str).collect();
    if names.is_empty() {
        "any member that can be promoted".to_owned()
    } else {
        names.join(", ")
    }
}

/// What a member promised for the epoch being fenced, if it still holds the agreed copy. An earlier promise of a
/// member that is gone would be as true, but its copy cannot be elected, and any set that meets the quorums is
/// enough.
fn promise<'a>(view: &'a View<'_>, name: &MemberName, epoch: Epoch) -> Option<(&'a ReceivedReport, Promise)> {
    let received = view.fresh(name)?;
    let same = received.report.info.incarnation == view.state.member(name)?.info.incarnation;
    let promise = received
        .report
        .promise
        .filter(|promise| promise.epoch == epoch && same)?;
    Some((received, promise))
}

fn promised(view: &View<'_>, name: &MemberName, copy: Option<Incarnation>, epoch: Epoch) -> bool {
    promise(view, name, epoch)
        .is_some_and(|(received, _)| copy.is_some() && received.report.info.incarnation == copy)
}

pub(super) fn proven(view: &View<'_>) -> Option<Verdict> {
    let epoch = view.state.primacy.fencing()?;
    let (holder, _) = view.state.primacy.last()?;
    let mut candidates: Vec<PromisedCopy<'_>> = view
        .state
        .members
        .values()
        .filter(|member| has_agreed_history(view, member))
        .filter_map(|member| {
            let (received, promise) = promise(view, &member.info.name, epoch)?;
            let end = super::wal_check::usable_end(view, &promise);
            let lsn = promise.damaged_until.unwrap_or(end.lsn);
            Some(PromisedCopy {
                member,
                received,
                end,
                flushed: WalEnd { lsn, ..end },
            })
        })
        .collect();
    candidates.sort_by_key(|candidate| rank(view, &candidate.member.info.name, candidate.end));
    let first = candidates
        .iter()
        .find(|candidate| has_all_commits(view, &candidates, candidate))?;
    let able = |candidate: &&PromisedCopy<'_>| {
        could_lead(view, candidate.member) && has_all_commits(view, &candidates, candidate)
    };
    let preferred = switchover::preferred(view);
    let best = candidates.iter().filter(able);
    // Each of them has every acknowledged commit, so a defect outweighs more WAL.
    let order = |name: &MemberName| (Some(name) != preferred, capabilities::rank(view, name));
    if let Some(best) = best.min_by_key(|candidate| order(&candidate.member.info.name)) {
        let name = &best.member.info.name;
        if let Some(awaited) = awaited_at_preferred_site(view, epoch)
            && !sites::is_preferred(view, name)
        {
            return wait(format!(
                "waiting for the WAL position of {awaited}, which is at the preferred site"
            ));
        }
        if lease_left_ms(view, holder, epoch) > 0 {
            return wait(format!(
                "{name} has all acknowledged commits, and is promoted when the lease of {holder} has expired"
            ));
        }
        let reason = format!(
            "{name} has all acknowledged commits, with WAL up to {}",
            best.end.lsn
        );
        let candidate = Candidate {
            name: name.clone(),
            last_lsn: best.end.lsn,
            has_streamed: true,
        };
        return promote(view, &candidate, reason);
    }
    let owner = |candidate: &&PromisedCopy<'_>| {
        candidate.member.info.name == *holder && has_all_commits(view, &candidates, candidate)
    };
    if candidates
        .iter()
        .find(owner)
        .is_some_and(|candidate| can_restart(view, candidate.received))
    {
        if should_await_promises(view) {
            return wait(format!(
                "{holder} has all commits, but a standby should take over; waiting for the standbys to stop streaming from it"
            ));
        }
        let reason = "no other member that has all acknowledged commits can be promoted".to_owned();
        return restart(view, holder, reason);
    }
    let name = &first.member.info.name;
    wait(
        withheld(view)
            .unwrap_or_else(|| format!("{name} has all acknowledged commits but cannot be promoted now")),
    )
}

/// Whether the copies whose WAL is no longer than this one's share a copy with every set that could have acknowledged. Then its
/// WAL contains every acknowledged commit. It must also reach what an election before it required: the copy that was elected then
/// may have lost WAL since. And no quorum covers the inherited WAL.
fn has_all_commits(view: &View<'_>, candidates: &[PromisedCopy<'_>], candidate: &PromisedCopy<'_>) -> bool {
    view.state.min_wal.max(view.state.inherited_wal) <= Some(candidate.end)
        && view.state.sync.met_by(|name, copy| {
            let same = |other: &&PromisedCopy<'_>| {
                other.member.info.name == *name && copy.is_some() && other.member.info.incarnation == copy
            };
            candidates
                .iter()
                .find(same)
                .is_some_and(|other| other.flushed <= candidate.end)
        })
}

/// Proposes an election together with the quorum that acknowledges afterwards.
pub(super) fn elect(view: &View<'_>, name: &MemberName, reason: String) -> Option<Verdict> {
    let copy = view.state.member(name)?.info.incarnation;
    let quorum = sync::after(view, name, copy);
    let reason = reason + sync::weakening(view, &quorum);
    let act = Act::Elect {
        member: name.clone(),
        copy,
        epoch: view.state.epoch.next(),
        timeline: next_timeline(view),
        min_wal: super::wal_check::min_wal(view, name),
        quorum,
    };
    propose(act, with_losses(view, name, reason))
}

/// Starts the last primary again if the proof takes too long: its disk has every acknowledged commit.
pub(super) fn holder_returned(view: &View<'_>) -> Option<Verdict> {
    view.state.primacy.fencing()?;
    let (holder, _) = view.state.primacy.last()?;
    let received = view.fresh(holder)?;
    let waited = view.now.since(view.held_since.max(view.lead_since)) >= view.with_distance(PROOF_WAIT_MS);
    if !waited || !can_restart(view, received) || should_await_promises(view) {
        return None;
    }
    restart(
        view,
        holder,
        format!("former primary {holder} is reachable, and too few standbys are available for a failover"),
    )
}

fn can_restart(view: &View<'_>, received: &ReceivedReport) -> bool {
    let confirmed = view.state.is_confirmed();
    let last = view.state.primacy.last();
    let ended = matches!(received.report.epoch_claim, EpochClaim::Ended { epoch, .. } if last.is_some_and(|(_, held)| held == epoch));
    // A holder that never began its epoch has promised not to.
    let promised = received.report.promise.map(|promise| promise.epoch);
    let over = ended || (promised.is_some() && promised == view.state.primacy.fencing());
    let there = view.fresh(received.report.member()).is_some() && received.report.unpromotable.is_none();
    confirmed && over && there
}

fn restart(view: &View<'_>, name: &MemberName, reason: String) -> Option<Verdict> {
    let act = Act::Restart {
        member: name.clone(),
        epoch: view.state.epoch.next(),
    };
    propose(act, reason)
}

pub(super) fn await_standbys(view: &View<'_>) -> Option<Verdict> {
    let epoch = view.state.primacy.fencing()?;
    let has = |name| promise(view, name, epoch).map(|(_, promise)| promise.end);
    let furthest = view.state.members.keys().filter_map(has).max();
    if let Some(required) = view
        .state
        .inherited_wal
        .filter(|required| furthest.is_some_and(|end| end < *required))
    {
        let (holder, _) = view.state.primacy.last()?;
        return wait(format!(
            "failover is blocked: no reachable member has the WAL up to {}. Hint: start {holder}",
            required.lsn
        ));
    }
    let is_intact = |name: &MemberName| {
        promise(view, name, epoch).is_none_or(|(_, promise)| promise.damaged_until.is_none())
    };
    let missing = missing(view, |name, copy| {
        promised(view, name, copy, epoch) && is_intact(name)
    });
    wait(format!(
        "failover (epoch {epoch}) is waiting for one more of these members to stop streaming and report its WAL position: {missing}"
    ))
}
