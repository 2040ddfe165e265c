//! Which members serve writers, as far as this node can tell others.

use crate::cluster::{Endpoint, EpochClaim, Facts, MemberName, Moment, Revision};
use crate::vip;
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
    /// The switchover, or manual failover, that is under way, identified by the revision that recorded it.
    pub(super) switchover: Option<Revision>,
}

impl WriterStatus {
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
                    .any(|seen| {
                        let report = &seen.report;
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
        let begun = state
            .switchover
            .as_ref()
            .filter(|asked| asked.under_way.is_some());
        status.switchover = begun.filter(|_| is_fresh).map(|asked| asked.asked);
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::{NOW, facts, name};
    use crate::cluster::{Epoch, Primacy, Report, Switchover, SwitchoverUnderWay};
    use std::sync::Arc;

    fn shown(facts: &Facts, now: Moment) -> String {
        let status = WriterStatus::of(facts, now);
        let not_serving: Vec<&str> = status.not_serving.iter().map(|name| name.0.as_str()).collect();
        let serving = status.serving.map(|serving| serving.member.0);
        let switchover = if status.switchover.is_some() {
            ", moving"
        } else {
            ""
        };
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
        // The lease has ended, and nothing was heard from the group for as long.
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
    fn a_switchover_counts_once_it_has_begun() {
        let mut facts = facts(0);
        let state = Arc::make_mut(&mut facts.state);
        state.switchover = Some(Switchover {
            failover: false,
            from: None,
            to: None,
            at: None,
            accept_loss: false,
            under_way: None,
            asked: Revision(9),
        });
        assert_eq!(shown(&facts, NOW), "node0 serves; shut: node1 node2");
        let state = Arc::make_mut(&mut facts.state);
        state.switchover.as_mut().unwrap().under_way = Some(SwitchoverUnderWay {
            epoch: Epoch(1),
            to: name(1),
        });
        assert_eq!(shown(&facts, NOW), "node0 serves; shut: node1 node2, moving");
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
