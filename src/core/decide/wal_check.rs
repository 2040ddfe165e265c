//! Checks that the WAL on which a decision relies exists (design.md section 7).
//!
//! The other rules assume that a stopped primary has all WAL that it wrote, and that a standby can replay all WAL that it received.
//! A restored snapshot or a damaged file breaks these assumptions, so they are verified here:
//!
//! ```text
//!  another copy is ahead of the stopped primary ------------------> Lost: it counts like a member without data
//!  a copy cannot be compared in time --> Unchecked --+- not ahead -> no status
//!                                                    +- ahead -----> Diverged: kept for an operator
//!                                                    '- streams ---> Reconnected: its replay decides
//! ```
//!
//! Only ends of whole records are compared. A primary sends only flushed WAL, so no standby has a whole record that an intact
//! primary lacks; a receive position, however, may lie inside a record that the primary never completed.

use super::rejoin::{OwnWal, foreign_reason};
use super::rules::{Verdict, propose, wait};
use super::slots::is_promotable;
use super::switchover;
use super::view::{ReceivedReport, View, last_lsn, restores};
use crate::cluster::{
    Act, EpochClaim, Fitness, Lsn, Member, MemberName, PostgresReport, Promise, Report, WalCheck, WalEnd,
    WalStatus,
};

/// How long to wait for an unreachable standby before the WAL of a primary that was found stopped is trusted, ms.
const UNREACHABLE_WAIT_MS: u64 = 5_000;
/// How long to wait for a reachable member to read its WAL or to start, ms.
const READ_WAIT_MS: u64 = 30_000;
/// The same if the primary's daemon saw it stop: its disk was not exchanged, and clients are waiting.
const SHORT_READ_WAIT_MS: u64 = 1_000;

/// The position that the replay of `name` must reach before it is promoted: the furthest known end of a whole record that
/// it claims to have.
pub(super) fn min_wal(view: &View<'_>, name: &MemberName) -> Option<WalEnd> {
    let report = &view.reports.get(name)?.report;
    let postgres = report.postgres.as_ref()?;
    let timeline = view.state.timeline()?;
    let on_timeline = |lsn| WalEnd { timeline, lsn };
    let promised = current_promise(view, report).map(|promise| promise.end);
    let claimed = promised.or(last_lsn(postgres).map(on_timeline))?;
    let holder_end = view.ended().and_then(|(_, end, _)| end);
    let replayed = postgres.replayed.map(on_timeline);
    let known = [
        promised,
        holder_end,
        replayed,
        view.state.min_wal,
        view.state.inherited_wal,
    ];
    known.into_iter().flatten().filter(|end| *end <= claimed).max()
}

/// The end of the WAL that a promise offers to an election. A timeline that forked too early counts for nothing.
pub(super) fn usable_end(view: &View<'_>, promise: &Promise) -> WalEnd {
    match promise.fork.filter(|fork| view.state.is_short(*fork)) {
        Some(fork) => WalEnd {
            timeline: fork.parent,
            lsn: fork.switch,
        },
        None => promise.end,
    }
}

/// The rule `lost-wal`: the stopped primary lacks WAL that it is known to have written.
pub(super) fn lost(view: &View<'_>) -> Option<Verdict> {
    let holder = confirmed_primary(view)?;
    let name = &holder.info.name;
    let end = final_end(view, view.fresh(name)?)?;
    if let Some(WalStatus::Lost { reached, .. }) = status(view, holder) {
        if end < reached {
            return None;
        }
        return record(
            holder,
            None,
            format!(
                "{name} no longer lacks WAL: it has WAL up to {} again",
                reached.lsn
            ),
        );
    }
    let timeline = view.state.timeline()?;
    let (reached, proof) = if end.timeline < timeline {
        let lsn = view.state.timelines.last().map_or(Lsn(0), |last| last.switch);
        let proof = format!("it was primary on timeline {timeline}");
        (WalEnd { timeline, lsn }, proof)
    } else {
        let ends = standbys(view, name).filter_map(|member| Some((shared_end(view, member, end)?, member)));
        let (reached, member) = ends.max_by_key(|(reached, _)| *reached)?;
        (
            reached,
            format!("{} has received WAL up to {}", member.info.name, reached.lsn),
        )
    };
    if reached <= end {
        return None;
    }
    let reason = format!(
        "{name} has lost WAL: it ends at {} on timeline {}, but {proof}",
        end.lsn, end.timeline
    );
    record(holder, Some(WalStatus::Lost { end, reached }), reason)
}

/// The rule `compare-wal`: records what has become known about a standby's WAL.
pub(super) fn compare(view: &View<'_>) -> Option<Verdict> {
    view.state.members.values().find_map(|member| {
        let name = &member.info.name;
        let before = status(view, member);
        let postgres = view.fresh(name).and_then(|received| own_postgres(view, received));
        let after = match before {
            // The right disk was put back after the failover. The rule `lost-wal` does this for the primary.
            Some(WalStatus::Lost { reached, .. }) => {
                let is_primary = confirmed_primary(view).is_some_and(|primary| primary.info.name == *name);
                let end = postgres
                    .and(view.fresh(name))
                    .and_then(|received| whole_end(view, &received.report))?;
                (!is_primary && end >= reached).then_some(None)?
            }
            Some(WalStatus::Diverged(_)) => return None,
            _ if postgres.is_some_and(|postgres| postgres.diverged) => {
                Some(WalStatus::Diverged(match before {
                    Some(WalStatus::Unchecked(end) | WalStatus::Reconnected(end)) => Some(end),
                    _ => None,
                }))
            }
            Some(WalStatus::Unchecked(end)) => compare_unchecked(view, name, end),
            Some(WalStatus::Reconnected(end)) if replays_primary(postgres?, end) => None,
            _ => return None,
        };
        if after == before {
            return None;
        }
        let reason = match after {
            Some(WalStatus::Diverged(_)) => {
                format!("{name} has WAL that the primary lacks; its data is kept")
            }
            Some(_) => format!("{name} connected to the primary before its WAL was compared"),
            None => format!("the WAL of {name} is consistent with the primary's"),
        };
        record(member, after, reason)
    })
}

/// The new status of a copy that was not compared with the primary's WAL, which ended at `end`.
fn compare_unchecked(view: &View<'_>, name: &MemberName, end: WalEnd) -> Option<WalStatus> {
    let received = view
        .fresh(name)
        .filter(|received| own_postgres(view, received).is_some());
    let own = received.and_then(|received| whole_end(view, &received.report));
    let is_ahead = own.is_some_and(|own| own.timeline == end.timeline && own.lsn > end.lsn);
    let is_final = received
        .is_some_and(|received| is_current(view, received) && !is_unread(view, &received.report, Some(end)));
    if own.is_some() && !is_ahead && is_final {
        None
    } else if has_connected(view, name) {
        Some(WalStatus::Reconnected(end))
    } else if is_ahead {
        Some(WalStatus::Diverged(Some(end)))
    } else {
        Some(WalStatus::Unchecked(end))
    }
}

/// Whether a member's PostgreSQL may have received WAL that the running primary has written.
fn has_connected(view: &View<'_>, name: &MemberName) -> bool {
    let primary = view
        .holding()
        .and_then(|received| received.report.postgres.as_ref());
    let is_its = |sender: &str| {
        let suffix = sender.strip_prefix(name.as_str());
        suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(" ("))
    };
    let receives = |received: &ReceivedReport| {
        let postgres = received.report.postgres.as_ref();
        restores(&received.report) || postgres.is_some_and(PostgresReport::is_streaming)
    };
    primary.is_some_and(|primary| {
        primary.senders.iter().any(|sender| is_its(&sender.name)) || view.fresh(name).is_some_and(receives)
    })
}

/// Whether a standby has replayed the primary's WAL on top of its own, or has left the timeline of `end`. That it streams proves
/// nothing: it may not have noticed that its old connection is gone.
fn replays_primary(postgres: &PostgresReport, end: WalEnd) -> bool {
    postgres.continues_replay || postgres.timeline > Some(end.timeline)
}

/// Holds back a restart or a promotion until the comparisons that it depends on are done; passes any other verdict.
pub(super) fn verified(view: &View<'_>, verdict: Verdict) -> Verdict {
    let Verdict::Propose(act @ (Act::Restart { .. } | Act::Promote { .. } | Act::Elect { .. }), _) = &verdict
    else {
        return verdict;
    };
    await_withdrawal(view)
        .or_else(|| await_comparison(view, matches!(act, Act::Restart { .. })))
        .or_else(|| await_furthest(view, act))
        .unwrap_or(verdict)
}

/// A copy that is recorded as lost or diverged withdraws its promise and reports that it cannot be promoted. No rule may rely
/// on its earlier report.
fn await_withdrawal(view: &View<'_>) -> Option<Verdict> {
    let member = view.state.members.values().find(|member| {
        let is_excluded = matches!(
            status(view, member),
            Some(WalStatus::Lost { .. } | WalStatus::Diverged(_))
        );
        let takes_part = |received: &ReceivedReport| {
            let report = &received.report;
            // A copy that was given up, or is not inspected yet, offers nothing, and may report no reason.
            let offers_data = report
                .postgres
                .as_ref()
                .is_some_and(|postgres| postgres.system_id.is_some());
            (offers_data && report.unpromotable.is_none()) || report.promise.is_some()
        };
        is_excluded && view.fresh(&member.info.name).is_some_and(takes_part)
    })?;
    wait(format!(
        "waiting for {}, whose WAL is lost or has diverged, to confirm that it cannot be promoted",
        member.info.name
    ))
}

/// Waits for the standbys' ends of WAL before the primary's own is trusted, and records those that do not arrive.
fn await_comparison(view: &View<'_>, is_restart: bool) -> Option<Verdict> {
    let holder = &confirmed_primary(view)?.info.name;
    let received = view.reports.get(holder)?;
    let postgres = received.report.postgres.as_ref()?;
    let is_cold = postgres.found_stopped && has_ended(view, received);
    let end = final_end(view, received);
    let is_needed = is_restart || (is_cold && !is_proven_without(view, holder));
    if !is_needed {
        return None;
    }
    let waited = view
        .now
        .since(view.lead_since.max(received.ended_at.unwrap_or(view.held_since)));
    let read_wait_ms = if is_cold { READ_WAIT_MS } else { SHORT_READ_WAIT_MS };
    let has_end = |received: &ReceivedReport| whole_end(view, &received.report).is_some();
    let is_comparable =
        standbys(view, holder).any(|member| view.fresh(&member.info.name).is_some_and(has_end));
    if is_restart && is_cold && postgres.reading_wal && waited < read_wait_ms {
        return wait(format!("waiting for {holder} to read the end of its WAL"));
    }
    if is_restart && is_cold && end.is_none() && is_comparable {
        return wait(format!(
            "{holder} has not been able to read its WAL, and is not started. Hint: restore its pg_wal, or fail over to a standby"
        ));
    }
    standbys(view, holder).find_map(|member| {
        let name = &member.info.name;
        if matches!(
            status(view, member),
            Some(WalStatus::Unchecked(_) | WalStatus::Diverged(_))
        ) {
            return None;
        }
        let wait_ms = match view.fresh(name) {
            Some(received) if is_unread(view, &received.report, end) => read_wait_ms,
            Some(received) if has_end(received) && is_current(view, received) => return None,
            // It is unreachable, or cannot read its WAL.
            _ if is_cold && member.fitness == Fitness::Fit => UNREACHABLE_WAIT_MS,
            _ if is_cold => 0,
            _ => return None,
        };
        if waited < wait_ms {
            return wait(format!(
                "waiting for {name} to report the end of its WAL, to compare it with that of {holder}"
            ));
        }
        if !is_cold {
            return None;
        }
        let end = end?;
        let reason = format!(
            "{name} has not reported the end of its WAL; that of {holder} ends at {}",
            end.lsn
        );
        record(member, Some(WalStatus::Unchecked(end)), reason)
    })
}

/// In asynchronous mode, waits for a reachable member that has more WAL on disk than the candidate and is still starting.
fn await_furthest(view: &View<'_>, act: &Act) -> Option<Verdict> {
    let (Act::Promote { member: winner, .. } | Act::Elect { member: winner, .. }) = act else {
        return None;
    };
    if view.state.sync.is_on() {
        return None;
    }
    let ended_at = view.ended().and_then(|(received, ..)| received.ended_at);
    let since = ended_at.map_or(view.leases_expire_at(), |at| at.max(view.lead_since));
    if view.now.since(since) >= READ_WAIT_MS || switchover::preferred(view).is_some() {
        return None;
    }
    let postgres = view.fresh(winner)?.report.postgres.as_ref()?;
    let offered = last_lsn(postgres).max(postgres.wal_end.map(|end| end.lsn))?;
    let primary = confirmed_primary(view).map(|primary| &primary.info.name);
    let (name, end) = standbys(view, winner).find_map(|member| {
        let name = &member.info.name;
        let received = view
            .fresh(name)
            .filter(|received| received.report.unpromotable.is_none())?;
        let end = own_postgres(view, received)?.wal_end?;
        let may = Some(name) != primary && is_promotable(member) && member.fitness == Fitness::Fit;
        (may && Some(end.timeline) == view.state.timeline() && end.lsn > offered).then_some((name, end))
    })?;
    wait(format!(
        "waiting for {name} to start, because it has more WAL (up to {}) than {winner} (up to {offered})",
        end.lsn
    ))
}

/// Whether the promises of the standbys alone prove what was acknowledged.
fn is_proven_without(view: &View<'_>, holder: &MemberName) -> bool {
    let has_promised = |received: &ReceivedReport, copy| {
        received.report.info.incarnation == copy && current_promise(view, &received.report).is_some()
    };
    let sync = &view.state.sync;
    sync.is_on()
        && sync.met_by(|name, copy| {
            name != holder
                && view
                    .fresh(name)
                    .is_some_and(|received| has_promised(received, copy))
        })
}

/// The last holder, if it has been a primary on the current timeline.
fn confirmed_primary<'a>(view: &View<'a>) -> Option<&'a Member> {
    let state = view.state;
    if !state.is_confirmed() || state.primacy.is_standby() {
        return None;
    }
    let (name, _) = state.primacy.last()?;
    state.member(name)
}

fn has_ended(view: &View<'_>, holder: &ReceivedReport) -> bool {
    let last = view.state.primacy.last().map(|(_, epoch)| epoch);
    matches!(holder.report.epoch_claim, EpochClaim::Ended { epoch, .. } if Some(epoch) == last)
}

/// Where the last holder's WAL ends, if its epoch has ended. Any other report may be from before its start in that epoch.
fn final_end(view: &View<'_>, holder: &ReceivedReport) -> Option<WalEnd> {
    let read = own_postgres(view, holder)?.wal_end;
    let is_claimed = matches!(holder.report.epoch_claim, EpochClaim::Ended { end, .. } if end == read);
    if is_claimed && has_ended(view, holder) {
        read
    } else {
        None
    }
}

/// The members that hold data, except one.
fn standbys<'a>(view: &'a View<'_>, except: &'a MemberName) -> impl Iterator<Item = &'a Member> {
    let members = view.state.members.values();
    members.filter(move |member| member.info.name != *except && member.info.incarnation.is_some())
}

fn status(view: &View<'_>, member: &Member) -> Option<WalStatus> {
    view.state.wal_status(&member.info.name, member.info.incarnation)
}

fn record(member: &Member, status: Option<WalStatus>, reason: String) -> Option<Verdict> {
    let copy = member.info.incarnation?;
    let act = Act::CheckWal {
        member: member.info.name.clone(),
        check: status.map(|status| WalCheck { copy, status }),
    };
    propose(act, reason)
}

fn current_promise(view: &View<'_>, report: &Report) -> Option<Promise> {
    report
        .promise
        .filter(|promise| Some(promise.epoch) == view.state.primacy.fencing())
}

/// A member's PostgreSQL, if its data is the agreed copy of this database cluster.
fn own_postgres<'a>(view: &View<'_>, received: &'a ReceivedReport) -> Option<&'a PostgresReport> {
    let member = view.state.member(received.report.member())?;
    let postgres = received.report.postgres.as_ref()?;
    let is_agreed = member.info.incarnation == received.report.info.incarnation;
    (is_agreed && postgres.system_id == view.state.system_id).then_some(postgres)
}

/// The furthest end of a whole record that a report shows.
fn whole_end(view: &View<'_>, report: &Report) -> Option<WalEnd> {
    let postgres = report.postgres.as_ref()?;
    let replayed = postgres.timeline.zip(postgres.replayed);
    let replayed = replayed.map(|(timeline, lsn)| WalEnd { timeline, lsn });
    let promised = current_promise(view, report).map(|promise| promise.end);
    postgres.wal_end.max(replayed).max(promised)
}

/// Whether a standby's position was read after the primary's last stop. An older one, as in the first report of a daemon that was
/// frozen, can show that the standby is ahead, but not that it is not.
fn is_current(view: &View<'_>, received: &ReceivedReport) -> bool {
    let postgres = received.report.postgres.as_ref();
    let is_probed = postgres.is_some_and(|postgres| postgres.replayed.is_some());
    let holder = view
        .state
        .primacy
        .last()
        .and_then(|(name, _)| view.reports.get(name));
    let ended_at = holder
        .filter(|holder| has_ended(view, holder))
        .and_then(|holder| holder.ended_at);
    !is_probed || received.sampled_at() >= view.lead_since.max(ended_at.unwrap_or(view.held_since))
}

/// Whether a member may have whole records beyond `end` that its report does not show yet.
fn is_unread(view: &View<'_>, report: &Report, end: Option<WalEnd>) -> bool {
    report.postgres.as_ref().is_some_and(|postgres| {
        let is_beyond =
            |end: WalEnd| postgres.timeline == Some(end.timeline) && postgres.received > Some(end.lsn);
        let is_read = postgres.wal_end.is_some() || current_promise(view, report).is_some();
        !is_read && (postgres.reading_wal || end.is_some_and(is_beyond))
    })
}

/// The end of a standby's WAL, if it can only have come from the primary, whose WAL now ends at `primary`.
pub(super) fn shared_end(view: &View<'_>, member: &Member, primary: WalEnd) -> Option<WalEnd> {
    let received = view.fresh(&member.info.name)?;
    let postgres = own_postgres(view, received)?;
    let end = whole_end(view, &received.report)?;
    let may_differ = match status(view, member) {
        Some(WalStatus::Unchecked(from)) => from < primary,
        Some(WalStatus::Diverged(_) | WalStatus::Lost { .. }) => true,
        Some(WalStatus::Reconnected(_)) | None => postgres.diverged,
    };
    let past = OwnWal {
        me: &member.info.name,
        end,
        fork: postgres.fork,
        primary: None,
        reached: postgres.reached,
    };
    let is_shared = !may_differ && foreign_reason(view.state, &past).is_none();
    (is_shared && Some(end.timeline) == view.state.timeline()).then_some(end)
}
