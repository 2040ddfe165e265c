//! Would the loss of a site be survived? Are the members close enough to each other?

use super::failover::{Outages, outage};
use super::{Evidence, list};
use crate::cluster::{Code, Condition, MemberName, Report};
use crate::decide::lease::ttl_for_distance;
use crate::decide::sites::crosses;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One site.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SiteHealth {
    /// Its name.
    pub name: String,
    /// Its members.
    pub members: Vec<MemberName>,
    /// How many of them vote.
    pub voters: usize,
    /// Whether the cluster would accept writes without it and without an operator; `None` if that is not known.
    pub loss_is_survived: Option<bool>,
    /// Why it would not.
    pub outage: Option<String>,
    /// Whether acknowledged commits may exist only here.
    pub may_lose_commits: bool,
}

/// The sites, by name. `outages` is empty while nothing can be predicted.
pub(super) fn predict(evidence: &Evidence<'_>, outages: &Outages, is_in_doubt: bool) -> Vec<SiteHealth> {
    let state = &evidence.facts.state;
    let voters = &evidence.facts.raft.voter_ids;
    let mut sites: BTreeMap<&str, Vec<&MemberName>> = BTreeMap::new();
    for (site, name) in state
        .members
        .keys()
        .filter_map(|name| Some((state.site(name)?, name)))
    {
        sites.entry(site).or_default().push(name);
    }
    let describe = |(site, members): (&str, Vec<&MemberName>)| {
        let outage = (!outages.is_empty())
            .then(|| outage(evidence, &members))
            .filter(|outage| outage.is_some() || !is_in_doubt);
        let may_lose_commits = if state.sync.is_on() {
            !state.sync.met_by(|name, _| !members.contains(&name))
        } else {
            !state.primacy.is_standby()
                && state
                    .primacy
                    .last()
                    .is_some_and(|(primary, _)| members.contains(&primary))
        };
        SiteHealth {
            name: site.to_owned(),
            voters: members
                .iter()
                .filter_map(|name| state.member(name))
                .filter(|member| voters.contains(&member.info.raft_id))
                .count(),
            members: members.into_iter().cloned().collect(),
            loss_is_survived: outage.as_ref().map(Option::is_none),
            outage: outage.flatten(),
            may_lose_commits,
        }
    };
    sites.into_iter().map(describe).collect()
}

/// The round-trip time between two members, milliseconds; it is measured only if one of them votes.
pub(super) fn round_trip_ms(one: &Report, other: &Report) -> Option<u64> {
    let measured = |from: &Report, to: &Report| from.monitoring.round_trips_ms.get(&to.info.raft_id).copied();
    measured(one, other).or_else(|| measured(other, one))
}

pub(super) fn check(evidence: &Evidence<'_>, found: &mut Vec<Condition>) {
    let state = &evidence.facts.state;
    let settings = &evidence.facts.settings;
    let without: Vec<_> = state
        .members
        .keys()
        .filter(|name| state.site(name).is_none())
        .collect();
    if !without.is_empty() && without.len() < state.members.len() {
        let text = format!(
            "some members have a site, but not {}. Hint: set site in every node file, and reload",
            list(without)
        );
        found.push(Condition::new(Code::ConfigurationMismatch, text));
    }
    if settings.crosses_sites() && state.sync.quorums.iter().any(|quorum| !crosses(state, quorum)) {
        found.push(Condition::new(
            Code::CommitsAtOneSite,
            "acknowledged commits exist only at the primary's site, because no standby at another site is ready",
        ));
    }
    let Some(leader) = evidence.leader() else { return };
    for report in evidence.reports.values() {
        let Some(&ms) = leader.monitoring.round_trips_ms.get(&report.info.raft_id) else {
            continue;
        };
        let why = match report.monitoring.round_trip_limit_ms {
            Some(limit) if ms > limit => format!("the Raft timings allow {limit} ms"),
            _ if ttl_for_distance(ms) > settings.ttl_ms.max(settings.maximum_ttl_ms) => {
                format!(
                    "that requires a ttl of {} ms. Hint: raise maximum_ttl",
                    ttl_for_distance(ms)
                )
            }
            _ => continue,
        };
        let text = format!(
            "this voter may not sustain the lease: the round trip to {} takes {ms} ms, and {why}",
            leader.member()
        );
        found.push(Condition::new(Code::VoterTooDistant, text).on(report.member()));
    }
}
