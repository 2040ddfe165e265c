//! Chooses the holder of the proxies' virtual IP address: the current holder as long as its proxy works, then the
//! able member whose loss would cost the least.
//!
//! The address has a lease like the primary role, but its holder is not replicated. A new leader waits until any earlier grant
//! has expired, unless the holder itself reports that it has the address, which it does only while its last grant lasts. So at most
//! one node has it, and a change of leader does not move it.

use super::lease;
use super::view::ReceivedReport;
use crate::cluster::{
    AgedReport, Facts, MemberName, Moment, Monitoring, PgbouncerStatus, Report, Settings, Test, VipStatus,
};
use std::collections::BTreeMap;

/// A member that has not reported for this long is not chosen.
const SILENT_MS: u64 = 1_000;
/// The kernel removes an address with a coarse clock, so it may outlive a dead daemon by this much.
const KERNEL_SLACK_MS: u64 = 500;

/// The reports of the other members that could take the address.
pub fn successors<'a>(
    me: &MemberName,
    members: &'a [AgedReport],
) -> impl Iterator<Item = &'a Report> + Clone {
    let able = members.iter().filter(move |AgedReport { report, age_ms }| {
        report.member() != me && *age_ms < SILENT_MS && report.vip_status != VipStatus::No
    });
    able.map(|aged| &aged.report)
}

/// Whether a member leaves the address to another one that shows that it serves clients better: its proxy reaches the primary, or else
/// its PgBouncer works. If no other does, the address stays, and still serves whom it can.
pub fn yields(
    reaches_primary: Option<bool>,
    pgbouncer: Option<PgbouncerStatus>,
    me: &MemberName,
    members: &[AgedReport],
) -> bool {
    let is_up = |status: Option<PgbouncerStatus>| status?.is_up;
    let is_better = |other: &Monitoring| match (reaches_primary, other.proxy_reaches_primary) {
        (Some(own), Some(other)) if own != other => other,
        _ => is_up(pgbouncer) == Some(false) && is_up(other.pgbouncer) == Some(true),
    };
    successors(me, members).any(|report| is_better(&report.monitoring))
}

/// Whether a member leaves the address to another one because it fails a self-test: clients cannot reach it, or its proxy cannot learn of
/// a new primary.
pub fn is_impaired(own: &Report, members: &[AgedReport], settings: &Settings) -> bool {
    let others = successors(own.member(), members);
    let gives_way = |test: Test| {
        own.gives_way(&[test], test.limit_ms(settings), others.clone())
            .is_some()
    };
    gives_way(Test::ClientLink) || gives_way(Test::RaftDisk)
}

/// Whether a member leaves the address to the others because it is drained. A primary switches over first, which no session notices.
pub fn is_drained(facts: &Facts) -> bool {
    let is_primary = facts
        .state
        .primacy
        .last()
        .is_some_and(|(primary, _)| *primary == facts.me);
    facts.settings.drained.contains_key(&facts.me)
        && !is_primary
        && successors(&facts.me, &facts.members).next().is_some()
}

/// Whether a member could take the address, and none has it. A new leader would begin the wait for the former holder again.
pub fn is_vacant(reports: &BTreeMap<MemberName, ReceivedReport>, now: Moment) -> bool {
    let has = |status| {
        reports
            .values()
            .any(|it| now.since(it.at) < SILENT_MS && it.report.vip_status == status)
    };
    has(VipStatus::Eligible) && !has(VipStatus::Holding)
}

/// The leader's last grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipGrant {
    /// The holder.
    pub to: MemberName,
    /// When it was granted.
    pub at: Moment,
}

/// The member that may hold the address now. `lead_since` is when this leader began to lead.
///
/// A new holder is not the leader, whose loss would add an election to the wait. It is the primary if possible, which saves clients a hop.
pub fn vip_holder<'a>(
    reports: &'a BTreeMap<MemberName, ReceivedReport>,
    granted: Option<&'a VipGrant>,
    (leader, lead_since): (u64, Moment),
    wait_ttl_ms: u64,
    now: Moment,
) -> Option<&'a MemberName> {
    let is_over =
        |from: Option<Moment>| now >= lease::move_at(lead_since, from, wait_ttl_ms).plus(KERNEL_SLACK_MS);
    let fresh = || {
        reports
            .iter()
            .filter(|(_, received)| now.since(received.at) < SILENT_MS)
    };
    let holds_address = || fresh().find(|(_, received)| received.report.vip_status == VipStatus::Holding);
    let free = match granted {
        Some(granted) => {
            let reported = reports
                .get(&granted.to)
                .filter(|received| received.at > granted.at);
            let gave_up = reported.is_some_and(|received| received.report.vip_status == VipStatus::No);
            if !gave_up && !is_over(Some(granted.at)) {
                return Some(&granted.to);
            }
            true
        }
        None => match holds_address() {
            Some((name, _)) => return Some(name),
            None => is_over(None),
        },
    };
    fresh()
        .filter(|(_, received)| free && received.report.vip_status != VipStatus::No)
        .min_by_key(|(_, received)| (received.report.info.raft_id == leader, !received.report.serves))
        .map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: u64 = 2_000;
    /// When a lease granted at zero has certainly expired.
    const OVER: u64 = 2_620;

    fn reports(reported: &[(&str, VipStatus, u64)]) -> BTreeMap<MemberName, ReceivedReport> {
        let one = |(name, vip_status, at): &(&str, VipStatus, u64)| {
            let mut report = Report::first(crate::decide::script_words::member_info(name, 1));
            report.vip_status = *vip_status;
            let received = ReceivedReport {
                report,
                at: Moment(*at),
                followed_at: Moment(0),
                streamed_at: Moment(0),
                steady_since: Moment(0),
                ended_at: None,
                last_measured: None,
            };
            ((*name).into(), received)
        };
        reported.iter().map(one).collect()
    }

    fn who(reported: &[(&str, VipStatus, u64)], granted: Option<(&str, u64)>, now: u64) -> Option<String> {
        let granted = granted.map(|(to, at)| VipGrant {
            to: to.into(),
            at: Moment(at),
        });
        let reports = reports(reported);
        vip_holder(&reports, granted.as_ref(), (0, Moment(0)), TTL, Moment(now)).map(ToString::to_string)
    }

    #[test]
    fn a_member_that_cannot_reach_the_primary_yields_only_to_one_that_can() {
        let answers = [None, Some(false), Some(true)];
        for (own, other) in answers
            .into_iter()
            .flat_map(|own| answers.map(|other| (own, other)))
        {
            let mut report = Report {
                vip_status: VipStatus::Eligible,
                ..Report::default()
            };
            report.monitoring.proxy_reaches_primary = other;
            let found = yields(own, None, &"a".into(), &[AgedReport { report, age_ms: 0 }]);
            assert_eq!(
                found,
                own == Some(false) && other == Some(true),
                "{own:?}, {other:?}"
            );
        }
    }

    #[test]
    fn a_member_whose_pgbouncer_is_down_yields_only_to_one_that_can_serve() {
        let status = |is_up| {
            Some(PgbouncerStatus {
                answered: None,
                is_up,
            })
        };
        let yields = |own, other, vip_status, age_ms| {
            let mut report = crate::cluster::Report {
                vip_status,
                ..Default::default()
            };
            report.monitoring.pgbouncer = status(other);
            yields(None, status(own), &"a".into(), &[AgedReport { report, age_ms }])
        };
        let up = Some(true);
        let down = Some(false);
        assert!(yields(down, up, VipStatus::Eligible, 0));
        assert!(yields(down, up, VipStatus::Holding, 0));
        assert!(!yields(down, up, VipStatus::No, 0));
        assert!(!yields(down, up, VipStatus::Eligible, SILENT_MS));
        for (own, other) in [(up, up), (None, up), (down, down), (down, None)] {
            assert!(!yields(own, other, VipStatus::Eligible, 0));
        }
    }

    #[test]
    fn the_first_eligible_node_gets_the_virtual_ip_after_earlier_leases_expire() {
        use VipStatus::{Eligible, No};
        let reported = |at| [("a", No, at), ("b", Eligible, at), ("c", Eligible, at)];
        assert_eq!(
            who(&reported(OVER - 1), None, OVER - 1),
            None,
            "a leader that has only begun"
        );
        assert_eq!(who(&reported(OVER), None, OVER).as_deref(), Some("b"));
        assert_eq!(
            who(&reported(OVER), None, OVER + 1_000),
            None,
            "heard of too long ago"
        );
    }

    #[test]
    fn a_new_holder_is_not_the_leader_and_otherwise_the_primary() {
        let chosen = |names: &[&str], primary: &str| {
            let mut all = reports(&Vec::from_iter(
                names.iter().map(|name| (*name, VipStatus::Eligible, OVER)),
            ));
            for (id, (name, received)) in (1..).zip(&mut all) {
                received.report.info.raft_id = id;
                received.report.serves = name.as_str() == primary;
            }
            vip_holder(&all, None, (1, Moment(0)), TTL, Moment(OVER))
                .unwrap()
                .to_string()
        };
        assert_eq!(chosen(&["a", "b", "c"], "c"), "c");
        assert_eq!(chosen(&["a", "b", "c"], "a"), "b");
        assert_eq!(chosen(&["a"], "c"), "a");
    }

    #[test]
    fn the_address_of_a_silent_holder_is_vacant() {
        let all = reports(&[
            ("a", VipStatus::Holding, 0),
            ("b", VipStatus::Eligible, SILENT_MS - 1),
        ]);
        assert!(!is_vacant(&all, Moment(SILENT_MS - 1)) && is_vacant(&all, Moment(SILENT_MS)));
        assert!(!is_vacant(&reports(&[("a", VipStatus::No, 0)]), Moment(0)));
    }

    #[test]
    fn the_holder_keeps_the_virtual_ip_under_a_new_leader() {
        use VipStatus::{Eligible, Holding};
        let reported = [("a", Eligible, 10), ("c", Holding, 10)];
        assert_eq!(who(&reported, None, 20).as_deref(), Some("c"));
    }

    #[test]
    fn the_virtual_ip_moves_when_its_holder_releases_it_or_is_unreachable() {
        use VipStatus::{Eligible, Holding, No};
        let at = 5_000;
        let others = |vip_status, received_at| [("a", Eligible, at + OVER), ("b", vip_status, received_at)];
        let granted = Some(("b", at));
        assert_eq!(
            who(&others(Holding, at), granted, at + OVER - 1).as_deref(),
            Some("b")
        );
        assert_eq!(
            who(&others(Holding, at), granted, at + OVER).as_deref(),
            Some("a")
        );
        let gave_up = [("a", Eligible, at + 9), ("b", No, at + 9)];
        assert_eq!(who(&gave_up, granted, at + 10).as_deref(), Some("a"));
        let before = [("a", Eligible, at + 9), ("b", No, at)];
        assert_eq!(
            who(&before, granted, at + 10).as_deref(),
            Some("b"),
            "said before the grant"
        );
    }
}
