//! Which members' replication slots a node keeps: the primary for its standbys, a standby for those that would stream
//! from it after its promotion.
//!
//! A slot retains WAL until its member has received it. The slot of a member that has been silent for `ttl` plus
//! `member_slots_ttl` is dropped, or it would fill the disk. When the member returns, the slot is created again; if WAL that it
//! needs is gone by then, it is reinitialized. Silence counts only while this node reaches the leader. Slots in use are never
//! dropped, and none is dropped while the cluster is paused.

use crate::cluster::{Lsn, Member, MemberName, Moment, PostgresReport, Report, Settings, State, Timeline};
use std::collections::BTreeMap;

/// A leader's answer older than this counts as no answer.
const ANSWER_MAX_AGE_MS: u64 = 5_000;

/// When each member last reported, as far as this node knows.
#[derive(Clone, Debug, Default)]
pub struct LastHeard(BTreeMap<MemberName, Moment>);

impl LastHeard {
    /// Records the ages of the members' reports from the leader's answer to a report sent at `answered_at`. A new
    /// member counts as present.
    pub fn look<'a>(
        &mut self,
        state: &State,
        ages: impl Iterator<Item = (&'a MemberName, u64)>,
        answered_at: Moment,
        now: Moment,
    ) {
        self.0.retain(|name, _| state.members.contains_key(name));
        if now.since(answered_at) > ANSWER_MAX_AGE_MS {
            self.0.clear();
        } else {
            for (name, age_ms) in ages.filter(|(name, _)| state.members.contains_key(*name)) {
                let at = Moment(answered_at.0.saturating_sub(age_ms));
                let known = self.0.entry(name.clone()).or_insert(at);
                *known = at.max(*known);
            }
        }
        for name in state.members.keys() {
            self.0.entry(name.clone()).or_insert(now);
        }
    }

    fn is_gone(&self, name: &MemberName, settings: &Settings, now: Moment) -> bool {
        let patience_ms = settings.ttl_ms.saturating_add(settings.member_slots_ttl_ms);
        self.0.get(name).is_some_and(|at| now.since(*at) > patience_ms)
    }
}

/// Which members' slots a node keeps and drops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    /// Members whose slots exist or are created.
    pub keep: Vec<MemberName>,
    /// Members whose slots are dropped once they are inactive.
    pub drop: Vec<MemberName>,
}

/// Whether a member may become primary, so that others would stream from it.
pub fn is_promotable(member: &Member) -> bool {
    let tags = &member.info.tags;
    tags.allow_promotion() && !tags.nostream
}

/// The slots of this node, as primary or as standby.
pub fn slots(
    me: &MemberName,
    is_primary: bool,
    state: &State,
    settings: &Settings,
    last_heard: &LastHeard,
    now: Moment,
) -> Slots {
    let use_slots = settings.postgresql.use_slots;
    let has_slots = use_slots && (is_primary || state.member(me).is_some_and(is_promotable));
    // Any member that streams from this standby needs a slot here in any case.
    let is_fed = |member: &Member| use_slots && member.info.tags.replicatefrom.as_ref() == Some(me);
    let others = state
        .members
        .values()
        .filter(|member| member.info.name != *me && !member.is_witness());
    let mut slots = Slots::default();
    for member in others {
        let name = member.info.name.clone();
        let needs = (has_slots || is_fed(member)) && !member.info.tags.nostream;
        if needs && !last_heard.is_gone(&name, settings, now) {
            slots.keep.push(name);
        } else {
            slots.drop.push(name);
        }
    }
    if !is_primary {
        // On a primary another step also ends the connections of removed members; a standby only drops their slots.
        let gone = state.removed.keys().filter(|name| state.member(name).is_none());
        slots.drop.extend(gone.cloned());
    }
    if state.pause.is_on() {
        slots.drop.clear();
    }
    slots
}

/// The WAL position on disk of each of these members on the same timeline. Slots that they do not use here are advanced to it,
/// because the member needs nothing older.
pub fn reached<'a>(
    keep: &[MemberName],
    timeline: Option<Timeline>,
    reports: impl Iterator<Item = &'a Report>,
) -> Vec<(MemberName, Lsn)> {
    let on_disk = |postgres: &PostgresReport| postgres.location.or(postgres.received).or(postgres.replayed);
    let place = |report: &'a Report| {
        let postgres = report.postgres.as_ref()?;
        let comparable =
            timeline.is_some() && postgres.timeline == timeline && keep.contains(report.member());
        comparable.then(|| Some((report.member().clone(), on_disk(postgres)?)))?
    };
    reports.filter_map(place).collect()
}

#[cfg(test)]
mod tests {
    use super::super::golden::run_all;
    use super::super::script::Scenario;
    use super::*;

    #[test]
    fn situations() {
        run_all("slots");
    }

    #[test]
    fn member_downtime_counts_only_while_the_leader_is_reachable() {
        let scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
        let name = |text: &str| MemberName::from(text);
        let mut settings = scenario.settings.clone();
        settings.member_slots_ttl_ms = 60_000;
        let mut last_heard = LastHeard::default();
        let mut dropped = |ages: &[(&str, u64)], answered_at: u64, now: u64| {
            let ages: Vec<(MemberName, u64)> = ages.iter().map(|(who, age)| (name(who), *age)).collect();
            let ages = ages.iter().map(|(who, age)| (who, *age));
            last_heard.look(&scenario.state, ages, Moment(answered_at), Moment(now));
            let slots = slots(
                &name("a"),
                true,
                &scenario.state,
                &settings,
                &last_heard,
                Moment(now),
            );
            slots.drop
        };
        const START: u64 = 10_000_000;
        assert_eq!(dropped(&[("b", 0), ("c", 0)], START, START), []);
        // The new leader has no report from c; the known time is kept.
        assert_eq!(dropped(&[("b", 0)], START + 62_000, START + 62_000), []);
        assert_eq!(dropped(&[("b", 0)], START + 62_001, START + 62_001), [name("c")]);
        // This node reached no leader for an hour, which says nothing about the members.
        assert_eq!(dropped(&[("b", 0)], START + 62_001, START + 3_600_000), []);
        let back = START + 3_600_001;
        assert_eq!(dropped(&[("b", 0)], back, back), []);
        assert_eq!(dropped(&[("b", 0)], back + 62_000, back + 62_000), [name("c")]);
        // The leader's record of b is older than this node's.
        assert_eq!(
            dropped(&[("b", 70_000), ("c", 100)], back + 62_000, back + 62_000),
            []
        );
        let mut restarted = LastHeard::default();
        let b = name("b");
        restarted.look(
            &scenario.state,
            [(&b, 70_000)].into_iter(),
            Moment(START),
            Moment(START),
        );
        assert!(restarted.is_gone(&b, &settings, Moment(START)));
    }
}
