//! The warning shown while the Raft leader does not answer this node: its view of the other members is old, and without a
//! majority of the voters nobody can write.

use crate::cluster::{Facts, Moment};

/// The warning, if there is one.
pub(super) fn trouble(facts: &Facts, now: Moment) -> Option<String> {
    let patience_ms = Facts::patience_ms(&facts.settings);
    if facts.is_fresh(now) || now.since(facts.begun) < patience_ms {
        return None;
    }
    let is_voter = facts.raft.voter_ids.contains(&facts.raft.id);
    let (voters, silent) = (facts.raft.voter_ids.len(), &facts.raft.silent_voters);
    let here = voters.saturating_sub(silent.len());
    let wanted = voters / 2 + 1;
    if is_voter && here < wanted {
        return Some(no_majority(facts, here, wanted - here));
    }
    // A node without a vote hears of the other members only through the leader.
    let had_contact = facts.last_seen > Moment(0);
    had_contact.then(|| {
        format!(
            "Raft's leader does not answer {}: what it says of the others may be old",
            facts.me
        )
    })
}

/// The silent voters may be down, or only unreachable from this node.
fn no_majority(facts: &Facts, here: usize, missing: usize) -> String {
    let (voters, silent) = (facts.raft.voter_ids.len(), &facts.raft.silent_voters);
    let are = if here == 1 { "is" } else { "are" };
    let what = if facts.state.pause.is_on() {
        "nobody can take over, and no setting can be changed"
    } else {
        "nobody can write"
    };
    let start = match missing {
        1 => listed(silent, "or"),
        all if all == silent.len() => listed(silent, "and"),
        some => format!("{some} of {}", listed(silent, "and")),
    };
    format!(
        "{here} of {voters} voters {are} here: {what}; start {start} (if they run, {} does not reach them)",
        facts.me
    )
}

/// `a, b or c`.
fn listed(names: &[String], word: &str) -> String {
    match names {
        [] => String::new(),
        [one] => one.clone(),
        [others @ .., last] => format!("{} {word} {last}", others.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{NOW, facts};
    use super::*;
    use crate::cluster::Pause;
    use std::sync::Arc;

    /// The warning on node0 after a minute without the leader, with `voters` voters of which `silent` do not answer.
    fn warning_with(voters: u64, silent: &[&str], change: impl FnOnce(&mut Facts)) -> Option<String> {
        let mut facts = facts(0);
        facts.last_seen = Moment(NOW.0 - 60_000);
        facts.raft.id = 0;
        facts.raft.voter_ids = (0..voters).collect();
        facts.raft.silent_voters = silent.iter().map(|name| (*name).to_owned()).collect();
        change(&mut facts);
        trouble(&facts, NOW)
    }

    #[test]
    fn the_warning_names_unreachable_voters_and_the_consequence() {
        let same = |_: &mut Facts| ();
        let reach = "(if they run, node0 does not reach them)";
        for (voters, silent, expected) in [
            (
                3,
                &["node1", "node2"][..],
                "1 of 3 voters is here: nobody can write; start node1 or node2",
            ),
            (
                5,
                &["node1", "node2", "node3"],
                "2 of 5 voters are here: nobody can write; start node1, node2 or node3",
            ),
            (
                5,
                &["node1", "node2", "node3", "node4"],
                "1 of 5 voters is here: nobody can write; start 2 of node1, node2, node3 and node4",
            ),
            (
                2,
                &["node1"],
                "1 of 2 voters is here: nobody can write; start node1",
            ),
        ] {
            assert_eq!(
                warning_with(voters, silent, same),
                Some(format!("{expected} {reach}"))
            );
        }
        let leaderless = "Raft's leader does not answer node0: what it says of the others may be old";
        assert_eq!(warning_with(3, &["node1"], same).as_deref(), Some(leaderless));
        // Without a vote, a node hears only the leader.
        let no_voter = |facts: &mut Facts| facts.raft.id = 99;
        assert_eq!(
            warning_with(3, &["node1", "node2"], no_voter).as_deref(),
            Some(leaderless)
        );
        let paused = warning_with(3, &["node1", "node2"], |facts| {
            Arc::make_mut(&mut facts.state).pause = Pause::On;
        });
        assert!(paused.unwrap().contains("nobody can take over"));
    }

    #[test]
    fn no_warning_while_the_leader_responds_or_just_after_startup() {
        let silent = &["node1", "node2"];
        assert_eq!(warning_with(3, silent, |facts| facts.last_seen = NOW), None);
        assert_eq!(
            warning_with(3, silent, |facts| facts.begun = Moment(NOW.0 - 500)),
            None
        );
    }
}
