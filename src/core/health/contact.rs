//! The conditions of a node that the Raft leader does not answer.

use crate::cluster::{Code, Condition, Facts, KnownRule, Moment};

pub(super) fn check(facts: &Facts, now: Moment, found: &mut Vec<Condition>) {
    found.push(lost_contact(facts, now).unwrap_or_else(|| no_contact(facts)));
    // The only verdicts that a node reaches by itself.
    let own = facts.leader_status.iter().filter(|leader_status| {
        matches!(
            leader_status.known_rule(),
            Some(KnownRule::NoGroup | KnownRule::GroupConflict)
        )
    });
    found.extend(own.map(|leader_status| {
        Condition::new(
            Code::NoPrimary,
            format!("no node is primary: {}", leader_status.reason),
        )
    }));
}

/// The condition of a node that has had no answer for longer than a lease; `None` until then.
pub fn lost_contact(facts: &Facts, now: Moment) -> Option<Condition> {
    if facts.is_fresh(now) || now.since(facts.begun) < Facts::patience_ms(&facts.settings) {
        return None;
    }
    let voters = facts.raft.voter_ids.len();
    let unreachable = &facts.raft.silent_voters;
    let reachable = voters.saturating_sub(unreachable.len());
    let missing = (voters / 2 + 1).saturating_sub(reachable);
    // A node without a vote learns of the other members only through the leader.
    if missing == 0 || !facts.raft.voter_ids.contains(&facts.raft.id) {
        return (facts.last_seen > Moment(0)).then(|| no_contact(facts));
    }
    let effect = if facts.state.pause.is_on() || facts.settings.failsafe_mode {
        "no failover or configuration change is possible"
    } else {
        "no node can accept writes"
    };
    Some(Condition::new(
        Code::NoMajority,
        format!(
            "only {reachable} of {voters} voters can be reached from {}, so {effect}. Hint: start \
             {missing} of {}, or repair the network",
            facts.me,
            unreachable.join(", ")
        ),
    ))
}

fn no_contact(facts: &Facts) -> Condition {
    let text = format!(
        "{} has no contact with the Raft leader, so the state of the other members is unknown",
        facts.me
    );
    Condition::new(Code::NoLeaderContact, text)
}
