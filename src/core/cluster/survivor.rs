//! Recovery with one surviving member: it becomes primary in a new epoch, and nothing waits for the other members.

use super::history::Event;
use super::ids::MemberName;
use super::member::{Fitness, Tags};
use super::pause::Pause;
use super::primacy::{Origin, Primacy};
use super::report::Fork;
use super::state::State;
use super::wal::Timeline;
use super::wal_check::WalStatus;
use super::{KnownRule, Refusal, RestorePhase, refusal};

/// Timeline IDs that a recovery skips, because the other members may have used them without archiving them yet. Each member skips a
/// different multiple, in case another survivor was recovered first. The members' data does not depend on this: see [`State::lineage`].
const SKIPPED_TIMELINES: u32 = 10;

/// What the survivor's data directory holds.
#[derive(Clone, Debug)]
pub enum SurvivorData {
    /// A witness has none.
    Witness,
    /// Nothing that can be started, for this reason.
    Unusable(String),
    /// Data whose replay `recovery_min_apply_delay` holds back.
    Delayed,
    /// A database cluster.
    Present {
        /// Its system identifier.
        system_id: u64,
        /// The timeline on which its WAL ends.
        timeline: Timeline,
        /// Where that timeline began, from its history file.
        fork: Option<Fork>,
        /// The highest timeline in the WAL archive.
        archived: Timeline,
    },
}

impl State {
    /// Why acknowledged commits may be missing on this survivor, according to the agreed state.
    fn lost_with_others(&self, me: &MemberName) -> Option<String> {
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

    /// Makes the history end with `timeline`, on which the survivor's WAL ends, because no member can be promoted from any timeline but
    /// the last. The survivor may have missed promotions, or have followed one that was never confirmed.
    fn end_history_at(
        &mut self,
        me: &MemberName,
        timeline: Timeline,
        fork: Option<Fork>,
    ) -> Result<(), Refusal> {
        if self.predates_restore(timeline) && self.restores().any(|(_, restore)| restore.replaced.is_some()) {
            return Err(refusal!(
                "the data of {me} is from before the restore that is in progress"
            ));
        }
        let agreed = self.timelines.iter().position(|agreed| {
            agreed.timeline == timeline
                && fork.is_none_or(|fork| (fork.parent, fork.switch) == (agreed.parent, agreed.switch))
        });
        let unconfirmed = fork
            .and_then(|fork| self.unconfirmed_promotion(fork))
            .filter(|promotion| promotion.member == *me || Some(promotion.parent) == self.timeline());
        match (agreed, unconfirmed) {
            (Some(last), _) => self.timelines.truncate(last + 1),
            (None, Some(promotion)) => self.timelines.push(promotion),
            _ if self.first == Some(timeline) => self.timelines.clear(),
            _ => {
                return Err(refusal!(
                    "timeline {timeline} of {me} is not in the history of this cluster"
                ));
            }
        }
        Ok(())
    }

    /// Whether a committed cutover has yet to move this member's new data into its data directory.
    fn awaits_new_data(&self, me: &MemberName, data: &SurvivorData) -> bool {
        let is_superseded =
            matches!(data, SurvivorData::Present { system_id, .. } if self.is_superseded(*system_id));
        (is_superseded && self.upgrade().is_some())
            || self
                .restores()
                .any(|(_, restore)| restore.member == *me && restore.phase == RestorePhase::Exchange)
    }

    /// How the survivor becomes the leader, with the history adjusted to its data. `None` for a witness, and before the database cluster
    /// exists.
    fn accept_data(&mut self, me: &MemberName, data: &SurvivorData) -> Result<Option<Origin>, Refusal> {
        let Some(ours) = self.system_id else {
            return Ok(None);
        };
        if self.awaits_new_data(me, data) {
            let is_primary =
                self.is_confirmed() && self.primacy.last().is_some_and(|(holder, _)| holder == me);
            return Ok(Some(if is_primary {
                Origin::Restart
            } else {
                Origin::Promotion
            }));
        }
        match data {
            SurvivorData::Witness => Ok(None),
            SurvivorData::Delayed => Err(refusal!(
                "recovery_min_apply_delay would delay the promotion of {me}"
            )),
            SurvivorData::Unusable(why) => Err(refusal!("{me} has no usable data: {why}")),
            SurvivorData::Present { system_id, .. } if *system_id != ours => Err(refusal!(
                "the data of {me} belongs to database cluster {system_id}, not {ours}"
            )),
            _ if self
                .member(me)
                .is_none_or(|member| member.info.incarnation.is_none()) =>
            {
                Err(refusal!("the data of {me} was never registered with the cluster"))
            }
            _ if self.primacy.is_standby() => Ok(Some(Origin::Standby)),
            SurvivorData::Present { timeline, fork, .. } => {
                self.end_history_at(me, *timeline, *fork)?;
                Ok(Some(Origin::Promotion))
            }
        }
    }

    /// The state in which `me` continues alone, and the known reasons to distrust its data. Commits can be lost even if there is none.
    /// Every lease of an earlier epoch must expire before the state takes effect.
    ///
    /// # Errors
    /// The member's data or tags would prevent it from becoming primary.
    pub fn recovered(
        &self,
        me: &MemberName,
        tags: &Tags,
        data: &SurvivorData,
        at_ms: u64,
    ) -> Result<(Self, Vec<String>), Refusal> {
        let mut next = self.clone();
        let origin = next.accept_data(me, data)?;
        if origin == Some(Origin::Promotion) && !tags.allow_promotion() {
            return Err(refusal!(
                "the tags of {me} forbid its promotion (nofailover or failover_priority)"
            ));
        }
        let missed = self.timelines.get(next.timelines.len()).map(|missed| {
            format!(
                "{me} lacks all commits made since {} began timeline {}",
                missed.member, missed.timeline
            )
        });
        let collation = next.collation_mismatches.remove(me).map(|collation| {
            format!(
                "collation {collation} sorts differently on {me}, so the indexes that use it must be rebuilt"
            )
        });
        let unchecked = self
            .awaits_new_data(me, data)
            .then(|| format!("a cutover is replacing the data of {me}, and the new data was not checked"));
        next.revision = next.revision.next();
        next.sync.quorums.clear();
        next.sync.serial += 1;
        next.switchover = None;
        next.min_wal = None;
        next.inherited_wal = None;
        next.lossless_since = None;
        next.wal_checks.remove(me);
        next.pause = Pause::Off;
        if let SurvivorData::Present { archived, .. } = data {
            next.reserved = next.reserved.max(*archived);
        }
        if self.system_id.is_some() && !self.primacy.is_standby() {
            let skipped = self.members.range(..=me).map(|_| SKIPPED_TIMELINES).sum();
            next.reserved = Timeline(next.reserved.0.saturating_add(skipped));
        }
        if let Some(origin) = origin {
            next.elect_survivor(me, origin, at_ms);
        }
        let warnings = [missed.or_else(|| self.lost_with_others(me)), collation, unchecked];
        Ok((next, warnings.into_iter().flatten().collect()))
    }

    fn elect_survivor(&mut self, me: &MemberName, origin: Origin, at_ms: u64) {
        if let Some(member) = self.members.get_mut(me) {
            member.fitness = Fitness::Fit;
        }
        let reason = format!("an operator abandoned the other members and recovered the cluster from {me}");
        let change = self.primacy.last().map(|(from, _)| super::PrimaryChange {
            from: from.clone(),
            cause: reason.clone(),
            // The other members may have elected a primary without this one.
            may_lose_commits: true,
            ..Default::default()
        });
        self.epoch = self.epoch.next();
        let timeline = if origin == Origin::Promotion {
            self.reserved = self.reserved.next();
            Some(self.reserved)
        } else {
            self.timeline()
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
            rule: KnownRule::Recovered.name().to_owned(),
            reason,
            at_ms,
            change,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Lsn, Quorum};
    use crate::decide::script::Scenario;

    fn healthy() -> State {
        let mut state = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        state.system_id = Some(1);
        state
    }

    /// Data on a timeline that forked off the first at `switch`.
    fn on(timeline: u32, switch: u64) -> SurvivorData {
        let timeline = Timeline(timeline);
        let parent = Timeline(1);
        let switch = Lsn(switch);
        let fork = (timeline > parent).then_some(Fork {
            timeline,
            parent,
            switch,
        });
        SurvivorData::Present {
            system_id: 1,
            timeline,
            fork,
            archived: timeline,
        }
    }

    fn recover(state: &State, me: &str, data: &SurvivorData) -> Result<(State, Vec<String>), Refusal> {
        state.recovered(&me.into(), &Tags::default(), data, 7)
    }

    #[test]
    fn the_survivor_is_promoted_from_the_timeline_of_its_wal_or_refused() {
        let healthy = healthy();
        let elected = recover(&healthy, "b", &on(1, 0)).unwrap().0;
        let confirmed = recover(&elected, "b", &on(22, 100)).unwrap().0;
        let mut upgraded = healthy.clone();
        upgraded.system_id = Some(2);
        upgraded.superseded = [1].into();
        let missing = SurvivorData::Unusable("it is empty".to_owned());
        let overtaken = SurvivorData::Present {
            system_id: 1,
            timeline: Timeline(1),
            fork: None,
            archived: Timeline(40),
        };
        for (state, me, data, expected) in [
            (&healthy, "a", on(1, 0), "1 to 12"),
            (&healthy, "b", on(1, 0), "1 to 22"),
            (&healthy, "b", overtaken, "1 to 61"),
            (&elected, "b", on(1, 0), "1 to 43"),
            (&elected, "c", on(22, 100), "22 to 53"),
            (&confirmed, "c", on(22, 100), "22 to 74"),
            (
                &confirmed,
                "c",
                on(1, 0),
                "1 to 74; c lacks all commits made since b began timeline 22",
            ),
            (
                &confirmed,
                "c",
                on(22, 99),
                "timeline 22 of c is not in the history of this cluster",
            ),
            (
                &elected,
                "c",
                on(2, 100),
                "timeline 2 of c is not in the history of this cluster",
            ),
            (&healthy, "a", missing, "a has no usable data: it is empty"),
            (
                &upgraded,
                "b",
                on(1, 0),
                "the data of b belongs to database cluster 1, not 2",
            ),
        ] {
            let outcome = recover(state, me, &data).map(|(next, mut lines)| {
                assert_eq!(next.primacy.held(), Some((&me.into(), state.epoch.next())));
                assert_eq!(
                    next.primacy.origin(),
                    Some((Origin::Promotion, Some(next.reserved)))
                );
                lines.insert(0, format!("{} to {}", next.timeline().unwrap(), next.reserved));
                lines.join("; ")
            });
            assert_eq!(outcome.unwrap_or_else(|refusal| refusal.message), expected);
        }
    }

    #[test]
    fn missing_wal_and_a_different_collation_are_reported_and_do_not_block_the_promotion() {
        let mut state = healthy();
        let me = MemberName::from("a");
        let end = crate::cluster::WalEnd::default();
        let copy = state.members[&me].info.incarnation.unwrap();
        let status = WalStatus::Lost { end, reached: end };
        state.check_wal(&me, Some(crate::cluster::WalCheck { copy, status }));
        state.collation_mismatches.insert(me, "de_DE".to_owned());
        let (next, warnings) = recover(&state, "a", &on(1, 0)).unwrap();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(next.wal_checks.is_empty() && next.collation_mismatches.is_empty());
    }

    #[test]
    fn a_survivor_that_does_not_satisfy_the_quorum_is_reported() {
        let mut state = healthy();
        let copy = |name: &str| state.members[&MemberName::from(name)].info.incarnation;
        let members = ["b", "c"].map(|name| (MemberName::from(name), copy(name).unwrap()));
        let quorum = Quorum {
            primary: "a".into(),
            copy: copy("a"),
            members: members.into_iter().collect(),
            count: 1,
        };
        state.sync.quorums.push(quorum);
        for (me, expected) in [("a", 0), ("b", 1)] {
            let (next, warnings) = recover(&state, me, &on(1, 0)).unwrap();
            assert_eq!((warnings.len(), next.sync.is_on()), (expected, false));
        }
    }
}
