//! Detects servers that stream from this primary under a member's name, such as a clone of a standby that was started by
//! hand.
//!
//! PostgreSQL identifies a synchronous standby only by `application_name`, so such a server acknowledges commits that the
//! member does not have. Addresses prove nothing behind NAT or on a shared host. A name is suspect if
//!
//! - two WAL senders have it;
//! - one has it although the member does not count and streams as `name (new)`;
//! - its WAL sender has a new client address, and the member has not reported since; or
//! - its WAL sender has confirmed a position that the member, by its own later report, has not reached.
//!
//! A false alarm is safe: the member is only left out of the synchronous set for a while.

use crate::cluster::{AgedReport, Lsn, MemberName, Moment, PostgresState, State, WalSender};
use crate::node::answer::LeaderAnswer;
use std::collections::{BTreeMap, BTreeSet};

/// How long a name stays suspect after the last evidence, ms. A WAL receiver that was disconnected returns within five
/// seconds by default.
const SUSPECT_MS: u64 = 10_000;
/// How much later than a confirmation a member's report must be to contradict it, ms. Covers the report's time in transit.
const MARGIN_MS: u64 = 2_000;

/// The suspect names, and the evidence that is being collected.
#[derive(Debug, Default)]
pub(super) struct Impostors {
    /// By name: when the last evidence was seen.
    suspects: BTreeMap<MemberName, Moment>,
    /// By name: a position confirmed under that name that the member has yet to report, and when it was first seen.
    confirmed: BTreeMap<MemberName, (Lsn, Moment)>,
    /// By name: the last client address of its WAL sender; and when that changed, until the member has reported again.
    addresses: BTreeMap<MemberName, (Option<String>, Option<Moment>)>,
}

impl Impostors {
    /// The members under whose names another server streams.
    pub(super) fn names(&self) -> BTreeSet<MemberName> {
        self.suspects.keys().cloned().collect()
    }

    /// Examines the primary's WAL senders as of `now`. Returns the names that have become suspect.
    pub(super) fn examine(
        &mut self,
        senders: &[WalSender],
        state: &State,
        answer: &LeaderAnswer,
        now: Moment,
    ) -> Vec<MemberName> {
        self.suspects.retain(|_, at| now.since(*at) < SUSPECT_MS);
        self.confirmed.retain(|name, _| state.member(name).is_some());
        self.addresses.retain(|name, _| state.member(name).is_some());
        let flushed_by = |name: &str| -> Vec<(Lsn, &WalSender)> {
            let named = |sender: &&WalSender| sender.application_name.eq_ignore_ascii_case(name);
            senders
                .iter()
                .filter(named)
                .filter_map(|sender| Some((sender.flushed?, sender)))
                .collect()
        };
        let mut found = Vec::new();
        for (name, member) in &state.members {
            let is_suspect = match flushed_by(name.as_str()).as_slice() {
                [] => {
                    self.confirmed.remove(name);
                    false
                }
                [(flushed, sender)] => {
                    let has_moved = self.has_moved(name, sender, answer, now);
                    let counts = state.sync.counts(name, member.info.incarnation);
                    let has_other_name = !counts && !flushed_by(&name.uncounted()).is_empty();
                    self.is_contradicted(name, *flushed, answer, now) || has_other_name || has_moved
                }
                _ => true,
            };
            if is_suspect && self.suspects.insert(name.clone(), now).is_none() {
                found.push(name.clone());
            }
        }
        found
    }

    /// Whether the stream comes from another address than before, while the member is silent and cannot contradict it.
    fn has_moved(
        &mut self,
        name: &MemberName,
        sender: &WalSender,
        answer: &LeaderAnswer,
        now: Moment,
    ) -> bool {
        let first = || (sender.client_addr.clone(), None);
        let (address, changed_at) = self.addresses.entry(name.clone()).or_insert_with(first);
        if *address != sender.client_addr {
            *address = sender.client_addr.clone();
            *changed_at = Some(now);
        }
        let report = answer.digest.iter().find(|aged| aged.report.member() == name);
        changed_at.take_if(|at| report.is_some_and(|aged| answer.at.since(*at) > aged.age_ms));
        changed_at.is_some_and(|at| now.since(at) > MARGIN_MS)
    }

    /// Whether the member's own report lacks WAL that was confirmed under its name well before.
    fn is_contradicted(
        &mut self,
        name: &MemberName,
        flushed: Lsn,
        answer: &LeaderAnswer,
        now: Moment,
    ) -> bool {
        let (position, since) = self.confirmed.entry(name.clone()).or_insert((flushed, now));
        // A standby that has restarted confirms a lower position at first.
        *position = flushed.min(*position);
        let report = answer.digest.iter().find(|aged| aged.report.member() == name);
        let Some((reached, age_ms)) = report.and_then(reported_position) else {
            return false;
        };
        if reached >= *position {
            *position = flushed;
            *since = now;
            return false;
        }
        answer.at.since(*since) > age_ms.saturating_add(MARGIN_MS)
    }
}

/// How far a member has received WAL (zero while its server is down), and the age of that information in ms.
fn reported_position(aged: &AgedReport) -> Option<(Lsn, u64)> {
    let postgres = aged.report.postgres.as_ref()?;
    let reached = match postgres.state {
        PostgresState::Running | PostgresState::Starting => postgres.received.max(postgres.replayed)?,
        PostgresState::Stopped | PostgresState::Crashed => Lsn::default(),
        _ => return None,
    };
    Some((reached, aged.age_ms.saturating_add(postgres.probe_age_ms)))
}

/// The primary's warning about a suspect name.
pub(super) fn warning(name: &MemberName) -> String {
    format!(
        "another server streams from the primary under the name of {name}; {name} is not used as a \
         synchronous standby. Hint: find it in pg_stat_replication, and stop it or change \
         application_name in its primary_conninfo"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{PostgresReport, Report};
    use crate::decide::script::Scenario;
    use std::sync::Arc;

    fn sender(name: &str, flushed: u64) -> WalSender {
        WalSender {
            usename: String::new(),
            application_name: name.to_owned(),
            client_addr: None,
            state: "streaming".to_owned(),
            sync_state: String::new(),
            sync_priority: 1,
            flushed: Some(Lsn(flushed)),
            replayed: None,
        }
    }

    /// The suspects at `now`, given the WAL senders and the position in the newest report of b.
    fn suspects(impostors: &mut Impostors, now: u64, senders: &[(&str, u64)], received: u64) -> usize {
        let state = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        let mut report = Report::first(state.members[&MemberName::from("b")].info.clone());
        report.postgres = Some(PostgresReport {
            state: PostgresState::Running,
            received: Some(Lsn(received)),
            ..PostgresReport::default()
        });
        let answer = LeaderAnswer {
            at: Moment(now),
            digest: Arc::new(vec![AgedReport { report, age_ms: 100 }]),
            ..LeaderAnswer::default()
        };
        let senders: Vec<WalSender> = senders
            .iter()
            .map(|(name, flushed)| sender(name, *flushed))
            .collect();
        impostors.examine(&senders, &state, &answer, Moment(now));
        impostors.names().len()
    }

    #[test]
    fn two_streams_of_one_member_are_suspect_until_one_has_been_gone_for_a_while() {
        for other in ["B", "b (new)"] {
            let impostors = &mut Impostors::default();
            assert_eq!(
                suspects(impostors, 0, &[("b", 5), ("c", 5), ("x", 5), ("x", 5)], 5),
                0
            );
            assert_eq!(suspects(impostors, 200, &[("b", 5), (other, 5)], 5), 1);
            assert_eq!(suspects(impostors, 5_000, &[("b", 5)], 5), 1);
            assert_eq!(suspects(impostors, 200 + SUSPECT_MS, &[("b", 5)], 5), 0);
        }
    }

    #[test]
    fn a_stream_from_another_address_is_suspect_while_the_member_is_unreachable() {
        let state = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        let report = Report::first(state.members[&MemberName::from("b")].info.clone());
        let mut impostors = Impostors::default();
        let mut suspects = |now: u64, address: &str, reported_at: u64| {
            let sender = WalSender {
                client_addr: Some(address.to_owned()),
                ..sender("b", 5)
            };
            let report = report.clone();
            let age_ms = now - reported_at;
            let answer = LeaderAnswer {
                at: Moment(now),
                digest: Arc::new(vec![AgedReport { report, age_ms }]),
                ..LeaderAnswer::default()
            };
            impostors.examine(&[sender], &state, &answer, Moment(now));
            impostors.names().len()
        };
        assert_eq!(suspects(0, "10.0.0.2", 0), 0);
        assert_eq!(suspects(5_000, "10.0.0.2", 0), 0, "only its daemon is silent");
        assert_eq!(suspects(6_000, "10.0.0.3", 5_900), 0);
        assert_eq!(
            suspects(9_000, "10.0.0.3", 8_900),
            0,
            "the member has a new address"
        );
        assert_eq!(suspects(10_000, "10.0.0.9", 9_900), 0);
        assert_eq!(suspects(13_000, "10.0.0.9", 9_900), 1);
    }

    #[test]
    fn a_single_stream_is_suspect_if_the_member_never_receives_what_it_confirms() {
        let impostors = &mut Impostors::default();
        for second in 1..10 {
            let lagging = suspects(impostors, second * 1_000, &[("b", second)], second - 1);
            assert_eq!(lagging, 0, "reports are always a little behind");
        }
        assert_eq!(suspects(impostors, 10_000, &[("b", 10)], 8), 0);
        assert_eq!(suspects(impostors, 13_000, &[("b", 13)], 8), 1);
    }
}
