//! Chooses the voters of a group whose members have sites, so that the loss of one site leaves a majority if that is possible.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A voter, or a learner that has caught up.
pub(crate) struct Candidate {
    pub(crate) id: u64,
    pub(crate) site: String,
    pub(crate) votes: bool,
    pub(crate) is_alive: bool,
}

/// Returns the best voters; the present ones unless others are better. The first candidate is the leader, and keeps its vote.
///
/// A vote is taken away only if all the remaining voters are alive.
pub(crate) fn voters(candidates: &[Candidate]) -> BTreeSet<u64> {
    let mut ordered: Vec<&Candidate> = candidates.iter().collect();
    ordered.sort_by_key(|candidate| (!candidate.is_alive, !candidate.votes));
    // One of each site, then a second one of each, and so on.
    let mut taken: BTreeMap<&str, usize> = BTreeMap::new();
    let mut turns: Vec<(usize, &Candidate)> = Vec::new();
    for candidate in ordered {
        turns.push((
            *taken
                .entry(&candidate.site)
                .and_modify(|turn| *turn += 1)
                .or_default(),
            candidate,
        ));
    }
    turns.sort_by_key(|(turn, _)| *turn);
    let ordered: Vec<&Candidate> = turns.into_iter().map(|(_, candidate)| candidate).collect();

    let present: Vec<&Candidate> = candidates.iter().filter(|candidate| candidate.votes).collect();
    let is_safe = |set: &&[&Candidate]| {
        set.iter().all(|voter| voter.is_alive)
            || set.iter().filter(|voter| voter.votes).count() == present.len()
    };
    let others = [ordered.get(..5), ordered.get(..3)]
        .into_iter()
        .flatten()
        .filter(is_safe);
    let best = [present.as_slice()]
        .into_iter()
        .chain(others)
        .min_by_key(|set| rank(set));
    best.unwrap_or_default().iter().map(|voter| voter.id).collect()
}

/// Orders sets of voters, best first: those that survive the loss of any site, then by their size, then by how evenly they are spread.
fn rank(voters: &[&Candidate]) -> (bool, Reverse<usize>, usize) {
    let beside = |one: &&Candidate| voters.iter().filter(|other| other.site == one.site).count();
    (
        voters.iter().any(|voter| 2 * beside(voter) >= voters.len()),
        Reverse(voters.len()),
        voters.iter().map(beside).sum(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_site_gets_a_majority_if_that_can_be_avoided() {
        // The letter is the site, `+` marks a learner and `!` a member that is down.
        for (members, expected) in [
            ("a1 a2 b1 b2 w", "a1 a2 b1 b2 w"),
            ("a1 a2 b1 w", "a1 b1 w"),
            ("a2 a1 b1 w", "a2 b1 w"),
            ("w a1! a2 b1", "w a2 b1"),
            ("a1 a2 b1 w!", "a1 a2 b1 w!"),
            ("a1 a2 b1 w+", "a1 b1 w+"),
            ("a1 b1 w a2+ a3+", "a1 b1 w"),
            ("a1 b1 w! a2+ a3+ b2+", "a1 b1 w! a2+ b2+"),
            ("a1 a2 a3 b1 w", "a1 b1 w"),
            ("a1 a2 a3 a4+ a5+", "a1 a2 a3 a4+ a5+"),
            ("a1 b1 a2+", "a1 b1 a2+"),
        ] {
            let names = || (0..).zip(members.split(' '));
            let candidate = |(id, name): (u64, &str)| Candidate {
                id,
                site: name[..1].to_owned(),
                votes: !name.ends_with('+'),
                is_alive: !name.ends_with('!'),
            };
            let chosen = voters(&names().map(candidate).collect::<Vec<_>>());
            let chosen: Vec<&str> = names()
                .filter(|(id, _)| chosen.contains(id))
                .map(|(_, name)| name)
                .collect();
            assert_eq!(chosen.join(" "), expected, "{members}");
        }
    }
}
