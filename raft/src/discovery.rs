//! Decides what an empty node does, given its partners' formation states. A pure function; `form` explains why it is
//! safe.

use std::collections::BTreeMap;

use crate::group_conflict::groups;
use crate::types::GroupIdentity;
use crate::wire::message::{FormationState, GroupState};
use crate::wire::stored::FormationBytes;

/// What an empty node knows about itself.
pub(crate) struct EmptyNode {
    pub(crate) addr: String,
    /// All founders including this node, sorted.
    pub(crate) founders: Vec<String>,
    pub(crate) claim: u64,
    /// Its proposal for the identity of a new group.
    pub(crate) origin: u64,
    pub(crate) may_form: bool,
}

/// The decision after one round of requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Form the group, or continue its formation, under the founder's id.
    Form(FormationBytes, GroupIdentity),
    /// Ask for admission, first at this address.
    Join { leader: String },
    /// A majority is present; give the other founders time to appear.
    AwaitFounders,
    /// Too few partners answer, or this node may only join.
    Wait,
    /// A partner's answer forbids forming a group; the reason.
    Object(String),
}

impl EmptyNode {
    /// Returns the decision. `may_wait` is true while a present majority still waits for the other founders.
    pub(crate) fn decide(&self, answers: &BTreeMap<String, FormationState>, may_wait: bool) -> Outcome {
        if let Some(outcome) = self.follow_members(answers) {
            return outcome;
        }
        if !self.may_form {
            return Outcome::Wait;
        }
        if let Some(why) = answers
            .iter()
            .find_map(|(addr, state)| self.objection(addr, state))
        {
            return Outcome::Object(why);
        }
        let present = answers.len() + 1;
        if present == self.founders.len() {
            return Outcome::Form(self.formation(answers), self.foundation(answers));
        }
        match (present * 2 > self.founders.len(), may_wait) {
            (true, true) => Outcome::AwaitFounders,
            (true, false) => Outcome::Form(self.formation(answers), self.foundation(answers)),
            (false, _) => Outcome::Wait,
        }
    }

    /// If a partner is a member of a group, enters that group: as a founder if the partner saw this very store,
    /// otherwise as a new node.
    fn follow_members(&self, answers: &BTreeMap<String, FormationState>) -> Option<Outcome> {
        let is_current = |group: &GroupState| {
            !groups(answers).any(|(_, other)| other.foundation.supersedes(group.foundation))
        };
        let current = || groups(answers).filter(|(_, group)| is_current(group));
        // A group with something to lose comes first, then one with a leader.
        let rank = |group: &GroupState| (!group.vacant, group.active);
        let (at, best) = current().max_by_key(|(_, group)| rank(group))?;
        let tie =
            current().find(|(_, other)| other.foundation != best.foundation && rank(other) == rank(best));
        if let Some((other, _)) = tie
            && !best.vacant
        {
            return Some(Outcome::Object(format!(
                "{other} and {at} belong to different Raft groups"
            )));
        }
        let mut hint: Option<(&String, &Option<String>)> = None;
        for (addr, state) in answers {
            let FormationState::Member {
                leader,
                founders,
                seen,
                group,
            } = state
            else {
                continue;
            };
            if !is_current(group) || (group.foundation != best.foundation && rank(group) < rank(best)) {
                continue;
            }
            if self.may_form && *founders == self.founders && self.recorded_claim(seen) == Some(self.claim) {
                return Some(Outcome::Form(self.formation(answers), group.foundation));
            }
            if hint.is_none_or(|(_, known)| known.is_none()) {
                hint = Some((addr, leader));
            }
        }
        hint.map(|(addr, leader)| Outcome::Join {
            leader: leader.as_ref().unwrap_or(addr).clone(),
        })
    }

    /// Returns the claim that a partner remembers for this node's address.
    fn recorded_claim(&self, claims: &[(String, u64)]) -> Option<u64> {
        claims
            .iter()
            .find(|(addr, _)| *addr == self.addr)
            .map(|(_, claim)| *claim)
    }

    /// Returns why a partner's answer forbids forming a group.
    fn objection(&self, addr: &str, state: &FormationState) -> Option<String> {
        match state {
            FormationState::Empty { founders, .. } | FormationState::Formed { founders, .. }
                if *founders != self.founders =>
            {
                Some(format!(
                    "{addr} is configured with the voters {founders:?}, but this node with {:?}. Hint: check raft.partner_addrs",
                    self.founders
                ))
            }
            FormationState::Formed { seen, .. }
                if self.recorded_claim(seen).is_some_and(|claim| claim != self.claim) =>
            {
                Some(format!(
                    "{addr} formed a group with an earlier Raft store of this node; waiting to join it"
                ))
            }
            FormationState::Joiner => Some(format!(
                "{addr} was previously a member of a Raft group and can only join an existing one"
            )),
            FormationState::Empty { .. } | FormationState::Formed { .. } | FormationState::Member { .. } => {
                None
            }
        }
    }

    /// Returns the foundation of a partner that has formed already, otherwise the proposal of the lowest address.
    fn foundation(&self, answers: &BTreeMap<String, FormationState>) -> GroupIdentity {
        let mut lowest = (&self.addr, self.origin);
        for (addr, state) in answers {
            match state {
                FormationState::Formed { foundation, .. } => return *foundation,
                FormationState::Empty { origin, .. } => lowest = lowest.min((addr, *origin)),
                FormationState::Member { .. } | FormationState::Joiner => {}
            }
        }
        GroupIdentity::new(lowest.1)
    }

    fn formation(&self, answers: &BTreeMap<String, FormationState>) -> FormationBytes {
        let claim = |(addr, state): (&String, &FormationState)| match state {
            FormationState::Empty { claim, .. } => Some((addr.clone(), *claim)),
            _ => None,
        };
        FormationBytes {
            founders: self.founders.clone(),
            seen: answers.iter().filter_map(claim).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn founders() -> Vec<String> {
        ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec()
    }

    fn seeker() -> EmptyNode {
        EmptyNode {
            addr: "a:1".to_owned(),
            founders: founders(),
            claim: 7,
            origin: 70,
            may_form: true,
        }
    }

    fn empty(claim: u64) -> FormationState {
        FormationState::Empty {
            founders: founders(),
            claim,
            origin: 10 * claim,
        }
    }

    fn formed(claim: u64) -> FormationState {
        FormationState::Formed {
            founders: founders(),
            seen: vec![("a:1".to_owned(), claim)],
            foundation: GroupIdentity::new(5),
        }
    }

    fn member(claim: u64) -> FormationState {
        member_of(claim, GroupState::default())
    }

    fn member_of(claim: u64, group: GroupState) -> FormationState {
        let seen = vec![("a:1".to_owned(), claim)];
        FormationState::Member {
            leader: Some("c:1".to_owned()),
            founders: founders(),
            seen,
            group,
        }
    }

    fn decide(answers: &[(&str, FormationState)], may_wait: bool) -> Outcome {
        let answers = answers
            .iter()
            .map(|(addr, state)| ((*addr).to_owned(), state.clone()))
            .collect();
        seeker().decide(&answers, may_wait)
    }

    fn forms(outcome: &Outcome) -> bool {
        matches!(outcome, Outcome::Form(..))
    }

    #[test]
    fn all_initial_voters_present_bootstrap_at_once_and_record_each_others_claims() {
        let Outcome::Form(formation, _) = decide(&[("b:1", empty(8)), ("c:1", empty(9))], true) else {
            panic!("does not form");
        };
        assert_eq!(formation.seen, [("b:1".to_owned(), 8), ("c:1".to_owned(), 9)]);
    }

    #[test]
    fn a_majority_waits_for_the_remaining_voters_and_then_bootstraps() {
        assert_eq!(decide(&[("b:1", empty(8))], true), Outcome::AwaitFounders);
        assert!(forms(&decide(&[("b:1", empty(8))], false)));
    }

    #[test]
    fn initial_voters_agree_on_the_group_identity() {
        let origin = |seeker: EmptyNode, answers: [(&str, FormationState); 2]| {
            let answers = answers.map(|(addr, state)| (addr.to_owned(), state));
            match seeker.decide(&answers.into(), true) {
                Outcome::Form(_, foundation) => foundation.origin,
                other => panic!("{other:?}"),
            }
        };
        let last = EmptyNode {
            addr: "c:1".to_owned(),
            origin: 1,
            ..seeker()
        };
        assert_eq!(origin(seeker(), [("b:1", empty(2)), ("c:1", empty(9))]), 70);
        assert_eq!(origin(last, [("a:1", empty(7)), ("b:1", empty(2))]), 70);
        assert_eq!(origin(seeker(), [("b:1", empty(2)), ("c:1", formed(7))]), 5);
    }

    #[test]
    fn of_two_groups_the_one_with_data_is_joined_and_a_tie_is_left_to_an_operator() {
        let of = |origin, claim, vacant, active| {
            let foundation = GroupIdentity::new(origin);
            member_of(
                claim,
                GroupState {
                    foundation,
                    vacant,
                    active,
                    conflict: None,
                },
            )
        };
        let outcome = decide(
            &[("b:1", of(1, 7, true, true)), ("c:1", of(2, 1, false, false))],
            false,
        );
        std::assert_matches!(outcome, Outcome::Join { .. });
        let outcome = decide(
            &[("b:1", of(1, 1, false, true)), ("c:1", of(2, 1, false, true))],
            false,
        );
        std::assert_matches!(outcome, Outcome::Object(_));
    }

    #[test]
    fn a_minority_never_bootstraps() {
        assert_eq!(decide(&[], false), Outcome::Wait);
    }

    #[test]
    fn a_wiped_initial_voter_waits_for_the_group_it_bootstrapped() {
        std::assert_matches!(
            decide(&[("b:1", formed(1)), ("c:1", empty(9))], false),
            Outcome::Object(_)
        );
        assert!(
            forms(&decide(&[("b:1", formed(7)), ("c:1", empty(9))], false)),
            "the same store may go on"
        );
    }

    #[test]
    fn a_wiped_initial_voter_joins_and_a_slow_one_remains_an_initial_voter() {
        let there = Outcome::Join {
            leader: "c:1".to_owned(),
        };
        assert_eq!(decide(&[("b:1", member(1)), ("c:1", empty(9))], false), there);
        assert!(forms(&decide(&[("b:1", member(7)), ("c:1", member(7))], true)));
        let unseen = FormationState::Member {
            leader: None,
            founders: founders(),
            seen: Vec::new(),
            group: GroupState::default(),
        };
        assert_eq!(
            decide(&[("b:1", unseen)], false),
            Outcome::Join {
                leader: "b:1".to_owned()
            }
        );
    }

    #[test]
    fn a_different_voter_list_or_a_former_member_prevents_bootstrap() {
        let other = FormationState::Empty {
            founders: vec!["a:1".to_owned(), "b:1".to_owned()],
            claim: 8,
            origin: 80,
        };
        let Outcome::Object(why) = decide(&[("b:1", other), ("c:1", empty(9))], false) else {
            panic!("does not object");
        };
        assert!(
            why.contains(r#"["a:1", "b:1"]"#) && why.contains(r#"["a:1", "b:1", "c:1"]"#),
            "{why}"
        );
        std::assert_matches!(
            decide(&[("b:1", FormationState::Joiner), ("c:1", empty(9))], false),
            Outcome::Object(_)
        );
    }

    #[test]
    fn a_join_only_node_never_bootstraps() {
        let answers = [("b:1".to_owned(), empty(8)), ("c:1".to_owned(), member(7))];
        let joiner = EmptyNode {
            may_form: false,
            ..seeker()
        };
        assert_eq!(
            joiner.decide(&answers.clone().into(), false),
            Outcome::Join {
                leader: "c:1".to_owned()
            }
        );
        let [empty, _] = answers;
        assert_eq!(joiner.decide(&[empty].into(), false), Outcome::Wait);
    }
}
