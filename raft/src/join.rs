//! Membership management on the leader. It admits new nodes as learners, replaces the former id of an address by the
//! new one once that has caught up, and otherwise keeps the number of voters odd and at most five.
//!
//! Three voters survive the loss of one, five the loss of two; more only add cost. So a fourth member stays a learner,
//! and with the fifth both become voters in one change. A learner that has caught up replaces a removed voter. An even
//! number of founders stays until another node joins. A change uses joint consensus, unless every majority of the old
//! voters intersects every majority of the new ones; if the leader fails half-way, its successor completes the change.
//! Where all voters have sites, `placement` chooses them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::{ChangeMembers, Instant, ServerState};
use tokio::time::{sleep, timeout};

use crate::node::Node;
use crate::placement::{self, Candidate};
use crate::types::{Member, Raft, StoredMembership, metrics, node_id};
use crate::wire::message::JoinAnswer;
use matriarch_watch::Awaited;

/// Time limit for committing a membership entry, which needs a quorum.
const COMMIT: Duration = Duration::from_secs(3);
/// Interval between two checks of the membership.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of entries by which a learner may be behind to become a voter.
const MAX_LAG: u64 = 64;
/// Maximum time since the last answer of a learner that becomes a voter.
const MAX_ACK_AGE: Duration = Duration::from_secs(1);
/// Maximum number of voters; more would only slow down every decision.
const MAX_VOTERS: usize = 5;

/// Admits `addr` with the given incarnation as a learner, or names the leader to ask. Repeated requests are harmless:
/// the caller's incarnation is durable, so it always asks for the same id.
pub(crate) async fn admit(node: &Arc<Node>, addr: &str, incarnation: u64) -> JoinAnswer {
    let later = |why: &str| JoinAnswer::Later { why: why.to_owned() };
    let Some(raft) = node.raft.get() else {
        return later("the contacted node has not joined a Raft group yet");
    };
    let metrics = metrics(raft);
    if metrics.state != ServerState::Leader {
        let leader = metrics
            .current_leader
            .and_then(|id| metrics.membership_config.get_node(&id).cloned());
        return JoinAnswer::Elsewhere {
            leader: leader.map(|m| m.addr),
        };
    }
    let id = node_id(&node.settings.cluster, addr, incarnation);
    if incarnation == 0 {
        return later("the join request uses a Raft id that is reserved for the initial members");
    }
    if let Some(member) = metrics.committed_membership_config.get_node(&id) {
        return JoinAnswer::Admitted {
            generation: member.generation,
            foundation: node.place.identity().foundation,
        };
    }
    // Greater than all earlier generations, because each admission is a log entry.
    let generation = metrics.last_log_index.unwrap_or(0) + 1;
    let member = Member {
        addr: addr.to_owned(),
        incarnation,
        generation,
    };
    match timeout(COMMIT, raft.add_learner(id, member, false)).await {
        Ok(Ok(_)) => {
            tracing::info!(addr, id, "admitted a node to the Raft group");
            JoinAnswer::Admitted {
                generation,
                foundation: node.place.identity().foundation,
            }
        }
        Ok(Err(e)) => later(&e.to_string()),
        Err(_) => later("timed out waiting for a quorum to acknowledge the membership change"),
    }
}

/// Changes the membership step by step until each address occurs once and the right learners are voters. Each step
/// depends only on the current membership.
pub(crate) async fn reconcile(node: Arc<Node>) {
    let mut status = node.status.subscribe();
    loop {
        // Sleeps while this node does not lead.
        if status.when(|s| s.lead.is_some()).await.is_err() {
            return;
        }
        if let Some(raft) = node.raft.get() {
            let membership = metrics(raft).membership_config;
            let step = next_step(&membership, |id, member| {
                is_caught_up(raft, id) && node.inbox.admits(&node.peer(id, member)).is_ok()
            });
            let (step, retain) = match (&step, by_site(&node, raft, *raft.node_id(), None)) {
                (None | Some(ChangeMembers::AddVoterIds(_)), Some(voters)) => {
                    let differs = voters != membership.voter_ids().collect();
                    (differs.then_some(ChangeMembers::ReplaceAllVoters(voters)), true)
                }
                // A voter that an interrupted change was demoting stays a learner; a replaced one is removed by the next step.
                _ => (step, membership.get_joint_config().len() > 1),
            };
            if let Some(step) = step {
                match timeout(COMMIT, raft.change_membership(step, retain)).await {
                    Ok(Ok(_)) => {
                        let now = metrics(raft).membership_config;
                        let voters: Vec<String> = now
                            .voter_ids()
                            .filter_map(|id| Some(now.get_node(&id)?.addr.clone()))
                            .collect();
                        tracing::info!(
                            "changed the Raft membership; the voters are {}",
                            voters.join(", ")
                        );
                    }
                    Ok(Err(e)) => tracing::debug!("could not change the Raft membership: {e}"),
                    Err(_) => {
                        tracing::debug!("timed out waiting for a quorum to acknowledge the membership change")
                    }
                }
            }
        }
        sleep(RECONCILE_INTERVAL).await;
    }
}

/// Returns the voters that the leader `by` should have, apart from `without`; `None` unless all the present ones have sites.
fn by_site(node: &Node, raft: &Raft, by: u64, without: Option<u64>) -> Option<BTreeSet<u64>> {
    let membership = metrics(raft).membership_config;
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let candidate = |id: u64| {
        Some(Candidate {
            id,
            site: node.inbox.site(id)?,
            votes: voters.contains(&id),
            is_alive: id == *raft.node_id() || is_caught_up(raft, id),
        })
    };
    let staying = voters.iter().copied().filter(|id| Some(*id) != without);
    let mut all: Vec<Candidate> = staying.map(candidate).collect::<Option<_>>()?;
    all.sort_by_key(|voter| voter.id != by);
    all.extend(
        spare(&membership, &voters, |id, _| is_caught_up(raft, id))
            .into_iter()
            .filter_map(candidate),
    );
    // With two sites, one has a majority anyway, and it must not follow the leader.
    let sites: BTreeSet<&String> = all.iter().map(|candidate| &candidate.site).collect();
    (sites.len() > 2).then(|| placement::voters(&all))
}

fn is_caught_up(raft: &Raft, id: u64) -> bool {
    let metrics = metrics(raft);
    let matched = metrics
        .replication
        .as_ref()
        .and_then(|r| r.get(&id).cloned())
        .flatten();
    let last_ack = metrics
        .heartbeat
        .as_ref()
        .and_then(|h| h.get(&id).copied())
        .flatten();
    matched.is_some_and(|at| at.index + MAX_LAG >= metrics.last_log_index.unwrap_or(0))
        && last_ack.is_some_and(|at| at.elapsed() < MAX_ACK_AGE)
}

/// Returns the next membership change, if one is needed.
fn next_step(
    membership: &StoredMembership,
    caught_up: impl Fn(u64, &Member) -> bool,
) -> Option<ChangeMembers<u64, Member>> {
    let voters: BTreeSet<u64> = membership.get_joint_config().last().cloned().unwrap_or_default();
    // An earlier leader failed during a change: complete it.
    if membership.get_joint_config().len() > 1 {
        return Some(ChangeMembers::ReplaceAllVoters(voters));
    }
    let older_than = |member: &Member| -> BTreeSet<u64> {
        let older = |m: &Member| m.addr == member.addr && m.generation < member.generation;
        membership
            .nodes()
            .filter(|(_, m)| older(m))
            .map(|(id, _)| *id)
            .collect()
    };
    let replaced = membership
        .nodes()
        .filter(|(id, _)| voters.contains(id))
        .flat_map(|(_, voter)| older_than(voter));
    let replaced: BTreeSet<u64> = replaced.filter(|id| !voters.contains(id)).collect();
    if !replaced.is_empty() {
        return Some(ChangeMembers::RemoveNodes(replaced));
    }
    let learners = || membership.nodes().filter(|(id, _)| !voters.contains(id));
    // Newest first: of two learners with the same address only the newest can be alive.
    let mut newest: Vec<_> = learners().collect();
    newest.sort_by_key(|(_, m)| std::cmp::Reverse(m.generation));
    for (id, member) in newest {
        let older = older_than(member);
        let dead_learners: BTreeSet<u64> = older.difference(&voters).copied().collect();
        if !dead_learners.is_empty() {
            return Some(ChangeMembers::RemoveNodes(dead_learners));
        }
        if !older.is_disjoint(&voters) && caught_up(*id, member) {
            let mut voters: BTreeSet<u64> = voters.difference(&older).copied().collect();
            voters.insert(*id);
            return Some(ChangeMembers::ReplaceAllVoters(voters));
        }
    }
    let spare = spare(membership, &voters, caught_up);
    let more = promotions(voters.len(), spare.len());
    (more > 0).then(|| ChangeMembers::AddVoterIds(spare.into_iter().take(more).collect()))
}

/// Returns the caught-up learners that replace no voter, the longest admitted first.
fn spare(
    membership: &StoredMembership,
    voters: &BTreeSet<u64>,
    caught_up: impl Fn(u64, &Member) -> bool,
) -> Vec<u64> {
    let replaces = |member: &Member| {
        let mut others = membership.nodes().filter(|(id, _)| voters.contains(id));
        others.any(|(_, voter)| voter.addr == member.addr)
    };
    let mut spare: Vec<_> = membership
        .nodes()
        .filter(|(id, member)| !voters.contains(id) && !replaces(member) && caught_up(**id, member))
        .collect();
    spare.sort_by_key(|(_, member)| member.generation);
    spare.into_iter().map(|(id, _)| *id).collect()
}

/// Returns how many learners to promote for the greatest possible odd number of voters.
fn promotions(voters: usize, spare: usize) -> usize {
    let all = (voters + spare).min(MAX_VOTERS);
    let odd = if all.is_multiple_of(2) {
        all.saturating_sub(1)
    } else {
        all
    };
    odd.saturating_sub(voters)
}

/// Returns the voters after the removal of `id`. If their number would be even, a learner is promoted; if there is none
/// and more than two voters remain, one more voter is demoted: one that is behind, otherwise the newest.
fn voters_without(
    membership: &StoredMembership,
    me: u64,
    id: u64,
    caught_up: impl Fn(u64, &Member) -> bool,
) -> BTreeSet<u64> {
    let before: BTreeSet<u64> = membership.voter_ids().collect();
    let mut voters = before.clone();
    voters.remove(&id);
    let other = |found: &u64| *found != id;
    let spare = spare(membership, &before, &caught_up).into_iter().find(other);
    match spare {
        Some(spare) if voters.len().is_multiple_of(2) => {
            voters.insert(spare);
        }
        None if voters.len() > 2 && voters.len().is_multiple_of(2) => {
            let newest = membership
                .nodes()
                .filter(|(voter, _)| voters.contains(voter) && **voter != me)
                .max_by_key(|(voter, member)| (!caught_up(**voter, member), member.generation, **voter))
                .map(|(voter, _)| *voter);
            if let Some(newest) = newest {
                voters.remove(&newest);
            }
        }
        _ => {}
    }
    voters
}

/// Returns the voters that would result if the leader `by` removed `id` now.
pub(crate) fn voters_after_removal(node: &Node, raft: &Raft, by: u64, id: u64) -> BTreeSet<u64> {
    let membership = metrics(raft).membership_config;
    if membership.voter_ids().any(|voter| voter == id) {
        by_site(node, raft, by, Some(id))
            .unwrap_or_else(|| voters_without(&membership, by, id, |id, _| is_caught_up(raft, id)))
    } else {
        membership.voter_ids().collect()
    }
}

/// Removes a member permanently.
pub(crate) async fn remove(node: &Node, raft: &Raft, id: u64) -> Result<(), String> {
    let membership = metrics(raft).membership_config;
    if membership.voter_ids().any(|voter| voter == id) {
        let voters = voters_after_removal(node, raft, *raft.node_id(), id);
        // A demoted voter stays a learner.
        change(raft, ChangeMembers::ReplaceAllVoters(voters), true).await?;
    }
    change(raft, ChangeMembers::RemoveNodes(BTreeSet::from([id])), false).await
}

async fn change(raft: &Raft, change: ChangeMembers<u64, Member>, retain: bool) -> Result<(), String> {
    match timeout(COMMIT, raft.change_membership(change, retain)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(e)) => Err(e.to_string()),
        Err(_) => Err("timed out waiting for a quorum to acknowledge the membership change".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn membership(voters: &[u64], learners: &[u64]) -> StoredMembership {
        let member = |id: &u64| {
            let addr = format!("n{id}:1");
            (
                *id,
                Member {
                    addr,
                    incarnation: *id,
                    generation: *id,
                },
            )
        };
        let nodes: BTreeMap<u64, Member> = voters.iter().chain(learners).map(member).collect();
        let voters = vec![voters.iter().copied().collect()];
        StoredMembership::new(None, crate::types::Membership::new(voters, nodes).unwrap())
    }

    fn step(voters: &[u64], learners: &[u64], caught_up: &[u64]) -> Option<ChangeMembers<u64, Member>> {
        next_step(&membership(voters, learners), |id, _| caught_up.contains(&id))
    }

    #[test]
    fn a_fourth_node_votes_only_with_a_fifth_and_a_sixth_never_votes() {
        assert_eq!(step(&[1, 2, 3], &[4], &[4]), None);
        assert_eq!(step(&[1, 2, 3], &[4, 5], &[4]), None);
        let both = ChangeMembers::AddVoterIds([4, 5].into());
        assert_eq!(step(&[1, 2, 3], &[4, 5], &[5, 4]), Some(both));
        assert_eq!(step(&[1, 2, 3, 4, 5], &[6, 7], &[6, 7]), None);
    }

    #[test]
    fn a_learner_is_promoted_to_make_the_voter_count_odd() {
        let it = |id| Some(ChangeMembers::AddVoterIds([id].into()));
        assert_eq!(step(&[1, 2], &[3, 4], &[3, 4]), it(3));
        assert_eq!(step(&[1, 2, 3, 4], &[5], &[5]), it(5));
        assert_eq!(step(&[1, 2, 3, 4], &[], &[]), None, "founders keep their votes");
        assert_eq!(step(&[1], &[2], &[2]), None);
    }

    #[test]
    fn removing_a_member_keeps_the_voter_count_odd() {
        let without = |voters: &[u64], learners: &[u64], caught_up: &[u64], id| -> Vec<u64> {
            let caught_up = |id: u64, _: &Member| caught_up.contains(&id);
            voters_without(&membership(voters, learners), 1, id, caught_up)
                .into_iter()
                .collect()
        };
        assert_eq!(without(&[1, 2, 3], &[4], &[4, 2], 3), [1, 2, 4]);
        assert_eq!(
            without(&[1, 2, 3], &[4], &[2], 3),
            [1, 2],
            "a learner that is down does not help"
        );
        assert_eq!(
            without(&[1, 2, 3, 4, 5], &[], &[2, 3, 4], 5),
            [1, 2, 3],
            "the newest steps back"
        );
        assert_eq!(
            without(&[1, 2, 3, 4, 5], &[], &[3, 4], 5),
            [1, 3, 4],
            "or who is down"
        );
        assert_eq!(without(&[1, 2, 3], &[], &[2], 3), [1, 2]);
    }
}
