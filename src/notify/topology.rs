//! Which members serve writers, as far as this node can tell others.

use crate::vip;
use matriarch_core::cluster::{Endpoint, EpochClaim, Facts, MemberName, Moment, Revision};
use std::collections::BTreeSet;

/// A primary whose gate is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServingPrimary {
    pub(super) member: MemberName,
    /// The address of its PostgreSQL.
    pub(super) at: Option<Endpoint>,
}

/// The members by whether they serve writers. A member that is in neither field is changing, or its state is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WriterStatus {
    /// The member that accepts writers.
    pub(super) serving: Option<ServingPrimary>,
    /// Members that certainly do not accept writers.
    pub(super) not_serving: BTreeSet<MemberName>,
    /// The request to pause PgBouncer.
    pub(super) pause: Option<Revision>,
    /// The agreed system identifier, which changes with the major version.
    pub(super) system_id: Option<u64>,
}

impl WriterStatus {
    /// The member that accepts writers and is not about to stop.
    pub(super) fn open_primary(&self) -> Option<&ServingPrimary> {
        if self.pause.is_some() {
            return None;
        }
        self.serving.as_ref()
    }

    pub(super) fn of(facts: &Facts, now: Moment) -> Self {
        let mut status = Self::default();
        let state = &facts.state;
        let is_fresh = facts.is_fresh(now);
        let holder = state.primacy.held();
        for (name, member) in &state.members {
            let Some(at) = &member.info.postgres else { continue };
            let holds = holder.filter(|(holder, _)| *holder == name);
            let serves = match (*name == facts.me, holds) {
                (true, _) => Some(vip::is_serving(facts, now)),
                (false, _) if !is_fresh => None,
                (false, None) => Some(false),
                // This node may learn late that the primary has closed its gate, so only an open gate counts.
                (false, Some((_, epoch))) => facts
                    .members
                    .iter()
                    .any(|aged| {
                        let report = &aged.report;
                        *report.member() == *name
                            && report.serves
                            && report.epoch_claim == EpochClaim::Holding { epoch }
                    })
                    .then_some(true),
            };
            match serves {
                Some(true) => {
                    status.serving = Some(ServingPrimary {
                        member: name.clone(),
                        at: Some(at.clone()),
                    });
                }
                Some(false) => {
                    status.not_serving.insert(name.clone());
                }
                None => {}
            }
        }
        if is_fresh {
            status.pause = pause_request(facts);
        }
        status.system_id = state.system_id;
        status
    }
}

/// The primary's request.
fn pause_request(facts: &Facts) -> Option<Revision> {
    let (primary, _) = facts.state.primacy.last()?;
    let mut reports = facts.members.iter().map(|aged| &aged.report);
    reports.find(|report| report.member() == primary)?.pause_request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::{NOW, facts, name};
    use matriarch_core::cluster::{Epoch, Primacy, Report};
    use std::sync::Arc;

    fn shown(facts: &Facts, now: Moment) -> String {
        let status = WriterStatus::of(facts, now);
        let not_serving: Vec<&str> = status.not_serving.iter().map(|name| name.0.as_str()).collect();
        let serving = status.serving.map(|serving| serving.member.0);
        let switchover = if status.pause.is_some() { ", moving" } else { "" };
        format!(
            "{} serves; shut: {}{switchover}",
            serving.as_deref().unwrap_or("nobody"),
            not_serving.join(" ")
        )
    }

    fn report(facts: &mut Facts, node: usize, change: impl FnOnce(&mut Report)) {
        change(&mut Arc::make_mut(&mut facts.members)[node].report);
    }

    #[test]
    fn the_primary_uses_its_own_state_and_the_cluster_state_for_other_members() {
        let mut facts = facts(0);
        assert_eq!(shown(&facts, NOW), "node0 serves; shut: node1 node2");
        // The lease has ended, and nothing was received from the group for as long.
        assert_eq!(shown(&facts, NOW.plus(20_000)), "nobody serves; shut: node0");
        facts.gate_open = false;
        assert_eq!(shown(&facts, NOW), "nobody serves; shut: node0 node1 node2");
    }

    #[test]
    fn another_primarys_report_is_trusted_only_for_the_current_epoch() {
        let mut facts = facts(1);
        assert_eq!(shown(&facts, NOW), "node0 serves; shut: node1 node2");
        report(&mut facts, 0, |report| {
            report.epoch_claim = EpochClaim::Holding { epoch: Epoch(0) }
        });
        assert_eq!(shown(&facts, NOW), "nobody serves; shut: node1 node2");
        assert_eq!(shown(&facts, NOW.plus(20_000)), "nobody serves; shut: node1");
        report(&mut facts, 0, |report| {
            report.epoch_claim = EpochClaim::Holding { epoch: Epoch(1) };
            report.serves = false;
        });
        assert_eq!(shown(&facts, NOW), "nobody serves; shut: node1 node2");
    }

    #[test]
    fn only_the_primary_requests_a_pause() {
        let mut facts = facts(0);
        report(&mut facts, 1, |report| report.pause_request = Some(Revision(9)));
        assert_eq!(WriterStatus::of(&facts, NOW).pause, None);
        report(&mut facts, 0, |report| report.pause_request = Some(Revision(11)));
        assert_eq!(WriterStatus::of(&facts, NOW).pause, Some(Revision(11)));
    }

    #[test]
    fn no_member_gets_traffic_while_an_epoch_is_being_fenced() {
        let mut facts = facts(2);
        let state = Arc::make_mut(&mut facts.state);
        let Some((origin, timeline)) = state.primacy.origin() else {
            panic!("the fixture has a primary");
        };
        state.primacy = Primacy::Fencing {
            member: name(0),
            last: Epoch(1),
            epoch: Epoch(2),
            origin,
            timeline,
        };
        assert_eq!(shown(&facts, NOW), "nobody serves; shut: node0 node1 node2");
    }
}
