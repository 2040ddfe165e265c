//! Sites are failure domains within one cluster. They only influence choices that are safe anyway: the synchronous set, the winner
//! among equal candidates, and the Raft leader (`docs/design.md`, section 5).

use super::rules::{Verdict, healthy_epoch};
use super::switchover::{self, choose_candidate};
use super::sync::may_acknowledge;
use super::view::{ReceivedReport, View};
use crate::cluster::{
    CrossSite, Member, MemberName, Quorum, Refusal, Report, Settings, State, Test, VipStatus, Work, refusal,
};
use std::collections::{BTreeMap, BTreeSet};

/// The cost of a Raft leader that would be lost together with the primary, or with standbys, in milliseconds of distance.
const WITH_PRIMARY_MS: u64 = 10_000;
const WITH_STANDBYS_MS: u64 = 75;
/// The additional cost of one that would be lost together with the proxies' virtual IP.
const WITH_VIP_MS: u64 = 50;
/// That of a drained one.
const DRAINED_MS: u64 = 50_000;
/// The cost of a voter that cannot do a leader's work, which outweighs all others.
pub(crate) const IMPAIRED_MS: u64 = 100_000;
/// A voter renews leases unreliably if it has answered this many more of the primary's reports late than three times as many as the best.
const LATE_RESPONSES: u32 = 3;
/// The last four reports. If the leader has missed them all, the default lease is about to expire, and earlier ones no longer matter.
const RECENT: u32 = 0b1111;
/// How long a Raft leader's disk may hang, milliseconds. By then the other voters have noticed if theirs began to hang at the same time.
const HUNG_DISK_MS: u64 = 3_000;

/// Whether every commit that this quorum acknowledges is also at another site than its primary's.
pub fn crosses(state: &State, quorum: &Quorum) -> bool {
    let local = quorum
        .members
        .keys()
        .filter(|name| !state.are_apart(&quorum.primary, name));
    local.count() < quorum.count as usize
}

/// Whether `synchronous_cross_site` leaves this member out of the synchronous set for being at the primary's site. It can be elected all
/// the same.
pub fn is_local_standby(state: &State, settings: &Settings, name: &MemberName) -> bool {
    let is_local = state
        .primacy
        .last()
        .is_some_and(|(primary, _)| !state.are_apart(primary, name));
    settings.crosses_sites() && is_local && state.member(name).is_some_and(may_acknowledge)
}

/// Whether this member is at the site that should have the next primary.
pub(super) fn is_preferred(view: &View<'_>, name: &MemberName) -> bool {
    let last = || view.state.site(view.state.primacy.last()?.0);
    let preferred = view.settings.preferred_site.as_deref().or_else(last);
    preferred.is_some() && preferred == view.state.site(name)
}

/// The rule that returns the primary to `preferred_site`. Each attempt starts the period again.
pub(super) fn failback(view: &View<'_>) -> Option<Verdict> {
    let state = view.state;
    let period_ms = view.settings.failback_after_ms;
    if period_ms == 0 {
        return None;
    }
    let site = view.settings.preferred_site.as_ref()?;
    let primary = healthy_epoch(view).and(view.holding())?;
    let is_idle = state.switchover.is_none()
        && !state.pause.is_on()
        && state
            .running()
            .all(|procedure| matches!(procedure.work, Work::Backup(_)));
    if !is_idle
        || !primary.report.serves
        || !state.sync.is_settled()
        || is_preferred(view, primary.report.member())
    {
        return None;
    }
    let since = view.held_since.max(view.switchover_since);
    let is_stable = |name: &&MemberName| {
        view.fresh(name)
            .is_some_and(|received| view.now.since(received.steady_since.max(since)) >= period_ms)
    };
    let stable = state
        .members
        .keys()
        .filter(|name| is_preferred(view, name))
        .filter(|name| super::candidate::misses_vip(view, name) != Some(true))
        .filter(is_stable);
    let ready = stable.filter_map(|name| choose_candidate(view, Some(name)).ok());
    let to = ready.min_by_key(|name| super::candidate::preference(view, name))?;
    let reason = format!(
        "{to} at the preferred site {site} has been streaming for {} s; switching over to it",
        period_ms / 1_000
    );
    switchover::request(view, to, None, reason)
}

/// How unsuitable each voter is as the Raft leader, in milliseconds, by Raft id. Only those are listed that are impaired, or reach
/// every voter that the primary reaches.
pub fn leader_costs(view: &View<'_>) -> BTreeMap<u64, u64> {
    let Some(primary) = view.holding().map(|received| &received.report) else {
        return BTreeMap::new();
    };
    let reached = &primary.monitoring.round_trips_ms;
    let least_late = reached.keys().map(|id| late(primary, *id)).min().unwrap_or(0);
    let cost = |received: &ReceivedReport| {
        let info = &received.report.info;
        let own = &received.report.monitoring.round_trips_ms;
        let is_late = late(primary, info.raft_id) >= LATE_RESPONSES + 3 * least_late;
        // A transfer to a daemon that stops leaves the group without a leader until an election.
        if is_late || has_failed_disk(&received.report) || received.report.is_stopping {
            return Some((info.raft_id, IMPAIRED_MS));
        }
        if !reached
            .keys()
            .all(|id| *id == info.raft_id || own.contains_key(id))
        {
            return None;
        }
        let has_data = |member: &Member| member.info.site == info.site && !member.is_witness();
        let risk_ms = match &info.site {
            None => WITH_STANDBYS_MS,
            site if *site == primary.info.site => WITH_PRIMARY_MS,
            _ if view.state.members.values().any(has_data) => WITH_STANDBYS_MS,
            _ => 0,
        };
        let vip_ms = WITH_VIP_MS * u64::from(received.report.vip_status == VipStatus::Holding);
        let drained_ms = DRAINED_MS * u64::from(view.settings.drained.contains_key(&info.name));
        Some((
            info.raft_id,
            reached.get(&info.raft_id)? + risk_ms + vip_ms + drained_ms,
        ))
    };
    view.state
        .members
        .keys()
        .filter_map(|name| view.fresh(name))
        .filter_map(cost)
        .collect()
}

fn late_bits(primary: &Report, voter: u64) -> u32 {
    primary.late_responses.get(&voter).copied().unwrap_or(0)
}

fn late(primary: &Report, voter: u64) -> u32 {
    late_bits(primary, voter).count_ones()
}

fn has_failed_disk(voter: &Report) -> bool {
    voter.failure(&[Test::RaftDisk], HUNG_DISK_MS).is_some()
}

/// The voter that takes the leadership from `leader`, if that cannot do a leader's work. `reports` are the recent ones. Every follower
/// decides this for itself, because a leader with a lossy link could not transfer leadership in time.
pub fn leader_successor(state: &State, reports: &[&Report], leader: u64, voters: &[u64]) -> Option<u64> {
    let of = |id: u64| reports.iter().copied().find(|report| report.info.raft_id == id);
    let holder = state.member(state.primacy.holder()?)?.info.raft_id;
    let primary = of(holder)?;
    let can_vote = |report: &Report| report.problems().all(|problem| problem.test != Test::RaftDisk);
    let others = voters
        .iter()
        .copied()
        .filter(|id| *id != leader && of(*id).is_some_and(can_vote));
    // No lease is renewed during an election that cannot end.
    if 2 * others.clone().count() <= voters.len() {
        return None;
    }
    let has_lost_disk = of(leader).is_some_and(has_failed_disk);
    // Only a failed disk needs a proven replacement. A daemon that has just started has proven nothing, and the lease would not wait.
    let is_fit = |report: &Report| !has_lost_disk || report.passes(Test::RaftDisk);
    // It skips the pre-vote, so a voter that can only receive would depose one leader after the other.
    let can_win = |report: &Report| {
        let reached = others
            .clone()
            .filter(|id| !report.is_unanswered_by(*id, RECENT.count_ones()));
        is_fit(report) && 2 * reached.count() > voters.len()
    };
    let able = others.clone().filter(|id| of(*id).is_some_and(can_win));
    // The primary's own node is never late, even if its link is the bad one.
    let best = able.min_by_key(|id| (*id == holder, late(primary, *id), *id))?;
    let is_urgent = late_bits(primary, leader) & RECENT == RECENT && late_bits(primary, best) & RECENT == 0;
    let is_late =
        best != holder && (is_urgent || late(primary, leader) >= LATE_RESPONSES + 3 * late(primary, best));
    (is_late || has_lost_disk).then_some(best)
}

/// Checks that these members, apart from `without`, can meet `synchronous_cross_site`.
///
/// # Errors
/// One has no site, or all that may acknowledge commits are at the same one.
pub fn check_layout(state: &State, without: Option<&MemberName>) -> Result<(), Refusal> {
    let mut sites = BTreeSet::new();
    for (name, member) in &state.members {
        if Some(name) != without && !state.is_removed(name) && may_acknowledge(member) {
            sites.insert(state.site(name).ok_or_else(|| {
                refusal!(
                    Unsuitable,
                    "synchronous_cross_site: member {name} has no site. Hint: set site in its node file, and reload it"
                )
            })?);
        }
    }
    if sites.len() < 2 {
        return Err(refusal!(
            Unsuitable,
            "synchronous_cross_site: members at two sites must be able to acknowledge commits. \
             Hint: add a member at another site, without the tags nosync and nofailover"
        ));
    }
    Ok(())
}

/// Checks a change of the dynamic configuration against the members.
///
/// # Errors
/// It sets a policy that they cannot meet, or names a site that has no data.
pub fn check_settings(state: &State, old: &Settings, new: &Settings) -> Result<(), Refusal> {
    let is_new = old.synchronous_cross_site == CrossSite::Any && new.synchronous_cross_site != CrossSite::Any;
    if is_new || (new.always_crosses_sites() && !old.always_crosses_sites()) {
        check_layout(state, None)?;
    }
    let is_there = |member: &Member| member.info.site == new.preferred_site && !member.is_witness();
    match &new.preferred_site {
        Some(site) if new.preferred_site != old.preferred_site && !state.members.values().any(is_there) => {
            Err(refusal!(
                Unsuitable,
                "preferred_site: no member with data is at site {site}. Hint: `matriarch status` lists the sites"
            ))
        }
        _ => Ok(()),
    }
}
