//! Decides what a member does about nodes that have its partners' addresses and do not belong to its group. Pure
//! functions.
//!
//! Groups with different foundations never exchange Raft messages, so nothing here is needed for Raft's safety. It
//! decides which group continues:
//!
//! | this group | the other nodes | result |
//! |---|---|---|
//! | any | were recovered from this group | this node was given up, and stops |
//! | vacant | have a group that is not vacant | this node leaves its group and joins theirs |
//! | vacant | have a vacant group with a leader | the same, unless this one has a leader and the greater foundation |
//! | not vacant | have a group that is not vacant | both report a conflict; an operator chooses |
//! | not vacant | have no group or a vacant one, and replace a majority of the voters | it reports that it needs a recovery |
//!
//! A group is *vacant* while it manages nothing that could be lost (`Inbox::is_vacant`).

use std::collections::{BTreeMap, BTreeSet};

use crate::net::pool::Exclusion;
use crate::status::Conflict;
use crate::wire::message::{FormationState, GroupState};

/// The answers of other nodes, by address.
pub(crate) type Answers = BTreeMap<String, FormationState>;

/// What follows from the answers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// This node leaves its group.
    Excluded(Exclusion),
    /// An operator has to act.
    Conflict(Conflict),
}

/// Returns the groups of those that answered as members.
pub(crate) fn groups(answers: &Answers) -> impl Iterator<Item = (&String, &GroupState)> {
    answers.iter().filter_map(|(addr, state)| match state {
        FormationState::Member { group, .. } => Some((addr, group)),
        _ => None,
    })
}

/// Returns the members of other groups, except of those that were given up in favor of this one.
fn rivals<'a>(
    mine: &'a GroupState,
    answers: &'a Answers,
) -> impl Iterator<Item = (&'a String, &'a GroupState)> {
    groups(answers).filter(|(_, theirs)| {
        theirs.foundation != mine.foundation && !mine.foundation.supersedes(theirs.foundation)
    })
}

fn given_up(mine: &GroupState, answers: &Answers) -> Option<Finding> {
    let (at, _) = groups(answers).find(|(_, theirs)| theirs.foundation.supersedes(mine.foundation))?;
    Some(Finding::Excluded(Exclusion::GivenUp { at: at.clone() }))
}

fn other_group(ours: &str, theirs: &str) -> Finding {
    Finding::Conflict(Conflict::OtherGroup {
        ours: ours.to_owned(),
        theirs: theirs.to_owned(),
    })
}

/// Decides for the running member at `addr`. `voters` are the addresses of its group's voters.
pub(crate) fn detect(
    addr: &str,
    mine: &GroupState,
    voters: &BTreeSet<String>,
    answers: &Answers,
) -> Option<Finding> {
    if let Some(finding) = given_up(mine, answers) {
        return Some(finding);
    }
    if mine.vacant {
        let wins = |theirs: &GroupState| {
            !theirs.vacant || (theirs.active && (!mine.active || theirs.foundation > mine.foundation))
        };
        let (at, _) = rivals(mine, answers).find(|(_, theirs)| wins(theirs))?;
        return Some(Finding::Excluded(Exclusion::Vacant { at: at.clone() }));
    }
    if let Some((at, _)) = rivals(mine, answers).find(|(_, theirs)| !theirs.vacant) {
        return Some(other_group(addr, at));
    }
    let is_replaced = |voter: &&String| match answers.get(*voter) {
        Some(FormationState::Empty { .. } | FormationState::Joiner) => true,
        Some(FormationState::Member { group, .. }) => group.foundation != mine.foundation,
        Some(FormationState::Formed { foundation, .. }) => *foundation != mine.foundation,
        None => false,
    };
    let replaced: Vec<String> = voters.iter().filter(is_replaced).cloned().collect();
    let is_lost = !mine.active && !replaced.is_empty() && replaced.len() * 2 >= voters.len();
    is_lost.then(|| {
        Finding::Conflict(Conflict::MajorityLost {
            survivor: addr.to_owned(),
            replaced,
            with_data: answers.values().any(|state| *state == FormationState::Joiner),
        })
    })
}

/// Decides for a member that has not started Raft yet. A node with data does not revive its group while another one
/// is in service: both would accept writes.
pub(crate) fn detect_at_start(addr: &str, mine: &GroupState, answers: &Answers) -> Option<Finding> {
    if let Some(finding) = given_up(mine, answers) {
        return Some(finding);
    }
    let is_in_service = groups(answers).any(|(_, group)| group.foundation == mine.foundation && group.active);
    let (at, _) = rivals(mine, answers).find(|(_, theirs)| theirs.active && !theirs.vacant)?;
    (!mine.vacant && !is_in_service).then(|| other_group(addr, at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::GroupIdentity;

    /// `words`: any of "vacant", "active" and "recovered".
    fn group(origin: u64, words: &str) -> GroupState {
        let recoveries = u32::from(words.contains("recovered"));
        GroupState {
            foundation: GroupIdentity {
                recoveries,
                ..GroupIdentity::new(origin)
            },
            active: words.contains("active"),
            vacant: words.contains("vacant"),
            conflict: None,
        }
    }

    fn member(group: GroupState) -> FormationState {
        FormationState::Member {
            leader: None,
            founders: Vec::new(),
            seen: Vec::new(),
            group,
        }
    }

    fn answers(states: Vec<FormationState>) -> Answers {
        ["b", "c"].map(str::to_owned).into_iter().zip(states).collect()
    }

    fn word(finding: Option<Finding>) -> &'static str {
        match finding {
            None => "nothing",
            Some(Finding::Excluded(Exclusion::GivenUp { .. })) => "given up",
            Some(Finding::Excluded(_)) => "leaves",
            Some(Finding::Conflict(Conflict::OtherGroup { .. })) => "conflict",
            Some(Finding::Conflict(Conflict::MajorityLost { .. })) => "lost",
        }
    }

    fn running(mine: &GroupState, states: Vec<FormationState>) -> &'static str {
        let voters = ["a", "b", "c"].map(str::to_owned).into();
        word(detect("a", mine, &voters, &answers(states)))
    }

    #[test]
    fn only_a_vacant_or_abandoned_group_yields_to_another() {
        for (mine, (origin, theirs), expected) in [
            ("", (5, ""), "nothing"),
            ("active", (5, "recovered"), "given up"),
            ("recovered", (5, "active"), "nothing"),
            ("active", (6, "recovered"), "conflict"),
            ("", (6, "active"), "conflict"),
            ("vacant active", (4, ""), "leaves"),
            ("", (6, "vacant active"), "nothing"),
            ("vacant", (4, "vacant active"), "leaves"),
            ("vacant", (6, "vacant"), "nothing"),
            ("vacant active", (4, "vacant active"), "nothing"),
            ("vacant active", (6, "vacant active"), "leaves"),
        ] {
            let found = running(&group(5, mine), vec![member(group(origin, theirs))]);
            assert_eq!(found, expected, "{mine:?} meets {origin} {theirs:?}");
        }
    }

    #[test]
    fn two_recoveries_of_one_group_are_in_conflict() {
        let mut theirs = group(5, "recovered active");
        theirs.foundation.salt = 1;
        assert_eq!(running(&group(5, "recovered"), vec![member(theirs)]), "conflict");
    }

    #[test]
    fn a_majority_is_lost_only_if_its_replacements_answer() {
        let blank = || member(group(6, "vacant active"));
        assert_eq!(running(&group(5, ""), vec![]), "nothing");
        assert_eq!(running(&group(5, ""), vec![FormationState::Joiner]), "nothing");
        assert_eq!(
            running(&group(5, ""), vec![blank(), FormationState::Joiner]),
            "lost"
        );
    }

    #[test]
    fn a_node_with_data_does_not_start_beside_another_group_in_service() {
        let starting = |mine: &str, states| word(detect_at_start("a", &group(5, mine), &answers(states)));
        let other = |words| member(group(6, words));
        assert_eq!(starting("", vec![other("active")]), "conflict");
        assert_eq!(starting("", vec![other("")]), "nothing");
        assert_eq!(starting("", vec![other("vacant active")]), "nothing");
        assert_eq!(starting("vacant", vec![other("active")]), "nothing");
        let own = member(group(5, "active"));
        assert_eq!(starting("", vec![other("active"), own]), "nothing");
    }
}
