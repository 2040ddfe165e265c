//! Recovery with one surviving member: it becomes primary in a new epoch, and nothing waits for the other members.

use super::history::Event;
use super::ids::MemberName;
use super::member::Fitness;
use super::pause::Pause;
use super::primacy::{Origin, Primacy};
use super::report::Fork;
use super::state::State;
use super::wal::Timeline;
use super::wal_check::WalStatus;
use super::{Refusal, refusal};

/// Name of the rule in the history.
const RULE: &str = "recovered";

impl State {
    /// Why acknowledged commits may be missing on this survivor, according to the agreed state.
    pub fn lost_with_others(&self, me: &MemberName) -> Option<String> {
        let member = self.member(me)?;
        let copy = member.info.incarnation;
        member.info.postgres.as_ref()?;
        match self.wal_status(me, copy) {
            Some(WalStatus::Lost { reached, .. }) => {
                return Some(format!(
                    "{me} has lost WAL that it had written, up to {}",
                    reached.lsn
                ));
            }
            Some(WalStatus::Diverged(_)) => {
                return Some(format!(
                    "the WAL of {me} has diverged from that of the last primary"
                ));
            }
            _ => {}
        }
        if self.sync.is_on() && !self.sync.met_by(|name, of| name == me && of == copy) {
            return Some(format!(
                "replication was synchronous, and {me} may not have all acknowledged commits"
            ));
        }
        let holds = self.primacy.last().is_some_and(|(holder, _)| holder == me);
        match &member.fitness {
            _ if holds || self.sync.is_on() => None,
            Fitness::Fit => None,
            Fitness::Unfit(why) => Some(format!("{me} was not eligible for promotion: {why}")),
        }
    }

    /// Makes the history end with `timeline`, on which the survivor's WAL ends; `fork` is from its history file. The majority may have
    /// been lost between a promotion and its confirmation, and no member can become primary on a timeline other than the last.
    ///
    /// # Errors
    /// The timeline is neither the last one nor that of an unconfirmed promotion.
    pub fn confirm_timeline(
        &mut self,
        me: &MemberName,
        timeline: Timeline,
        fork: Option<Fork>,
    ) -> Result<(), Refusal> {
        let Some(last) = self
            .timeline()
            .filter(|last| *last != timeline && !self.primacy.is_standby())
        else {
            return Ok(());
        };
        let promotion = fork
            .and_then(|fork| self.unconfirmed_promotion(fork))
            .filter(|promotion| promotion.member == *me || promotion.parent == last)
            .ok_or_else(|| {
                refusal!(
                    "the WAL of {me} ends on timeline {timeline}, but the cluster was on timeline {last}"
                )
            })?;
        self.timelines.push(promotion);
        Ok(())
    }

    /// Whether `me` is the last primary and has reached its timeline, so that it needs no promotion.
    pub fn is_confirmed_primary(&self, me: &MemberName) -> bool {
        self.primacy.last().is_some_and(|(holder, _)| holder == me) && self.is_confirmed()
    }

    /// Continues with `me` alone. Every lease of an earlier epoch must have expired.
    pub fn survive(&mut self, me: &MemberName, at_ms: u64) {
        self.revision = self.revision.next();
        self.sync.quorums.clear();
        self.sync.serial += 1;
        self.switchover = None;
        (self.min_wal, self.inherited_wal, self.lossless_since) = (None, None, None);
        self.wal_checks.remove(me);
        self.pause = Pause::Off;
        let Some(member) = self.members.get_mut(me) else {
            return;
        };
        // Without data, or before the database cluster exists, there is nothing to be primary of.
        if member.info.incarnation.is_none() || self.system_id.is_none() {
            return;
        }
        member.fitness = Fitness::Fit;
        let kept = self.is_confirmed_primary(me);
        self.epoch = self.epoch.next();
        let (origin, timeline) = match kept {
            _ if self.primacy.is_standby() => (Origin::Standby, self.timeline()),
            true => (Origin::Restart, self.timeline()),
            false => {
                self.reserved = Timeline(self.reserved.0.saturating_add(1));
                (Origin::Promotion, Some(self.reserved))
            }
        };
        self.primacy = Primacy::Held {
            member: me.clone(),
            epoch: self.epoch,
            origin,
            timeline,
        };
        self.events.push(Event {
            revision: self.revision.0,
            epoch: self.epoch,
            member: Some(me.clone()),
            rule: RULE.to_owned(),
            reason: format!("an operator abandoned the other members and recovered the cluster from {me}"),
            at_ms,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Quorum, Revision};
    use crate::decide::script::Scenario;

    #[test]
    fn a_replica_becomes_primary_on_a_new_timeline_and_the_primary_stays_on_its_own() {
        for (name, origin) in [("a", Origin::Restart), ("b", Origin::Promotion)] {
            let before = Scenario::healthy_cluster(&["a", "b", "c"]).state;
            let mut state = before.clone();
            state.survive(&name.into(), 7);
            assert_eq!(state.primacy.held(), Some((&name.into(), before.epoch.next())));
            assert_eq!(state.primacy.origin().map(|(origin, _)| origin), Some(origin));
            assert_eq!(state.revision, Revision(before.revision.0 + 1));
            assert_eq!(state.members.len(), 3, "the others may come back");
        }
    }

    #[test]
    fn the_timeline_of_the_survivors_wal_is_confirmed_or_refused() {
        let mut elected = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        elected.survive(&"b".into(), 7);
        let recover = |state: &State, me: &str, timeline| {
            let (mut state, timeline) = (state.clone(), Timeline(timeline));
            let fork = Fork {
                timeline,
                parent: Timeline(1),
                switch: crate::cluster::Lsn(100),
            };
            state
                .confirm_timeline(&me.into(), timeline, (timeline.0 > 1).then_some(fork))
                .ok()?;
            assert_eq!(state.timeline(), Some(timeline));
            state.survive(&me.into(), 8);
            Some(state)
        };
        for (me, timeline, expected) in [
            ("b", 1, Some((Origin::Promotion, Some(Timeline(3))))),
            ("b", 2, Some((Origin::Restart, Some(Timeline(2))))),
            ("c", 2, Some((Origin::Promotion, Some(Timeline(3))))),
            ("c", 3, None),
        ] {
            let origin = recover(&elected, me, timeline).and_then(|state| state.primacy.origin());
            assert_eq!(origin, expected, "{me} on timeline {timeline}");
        }
        let confirmed = recover(&elected, "b", 2).unwrap();
        assert!(recover(&confirmed, "c", 1).is_none());
    }

    #[test]
    fn a_surviving_primary_with_missing_wal_is_reported_as_data_loss() {
        let mut state = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        let (me, end) = (MemberName::from("a"), crate::cluster::WalEnd::default());
        assert_eq!(state.lost_with_others(&me), None);
        let copy = state.members[&me].info.incarnation.unwrap();
        let status = WalStatus::Lost { end, reached: end };
        state.check_wal(&me, Some(crate::cluster::WalCheck { copy, status }));
        assert!(state.lost_with_others(&me).is_some());
    }

    #[test]
    fn a_survivor_that_does_not_satisfy_the_quorum_is_reported_as_data_loss() {
        let mut state = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        let me = MemberName::from("b");
        assert_eq!(state.lost_with_others(&me), None);
        let copy = |name: &str| state.members[&MemberName::from(name)].info.incarnation;
        let members = ["b", "c"].map(|name| (MemberName::from(name), copy(name).unwrap()));
        let quorum = Quorum {
            primary: "a".into(),
            copy: copy("a"),
            members: members.into_iter().collect(),
            count: 1,
        };
        state.sync.quorums.push(quorum);
        assert!(state.lost_with_others(&me).is_some());
        assert_eq!(
            state.lost_with_others(&"a".into()),
            None,
            "the primary is in every set"
        );
        state.survive(&me, 7);
        assert!(!state.sync.is_on());
    }
}
