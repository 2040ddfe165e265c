//! Publishes `Status`. It is recomputed when openraft's metrics or this crate's own state change, and when the last
//! acknowledgement of a quorum gets too old.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::{RecvError, WatchReceiver};
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use openraft::{Instant, ServerState};
use tokio::time::{sleep, timeout};

use crate::machine::Peer;
use crate::node::Node;
use crate::status::{Lead, Status};
use crate::types::{Raft, TypeConfig, metrics};
use matriarch_watch::Awaited;

/// Interval at which a leader processes acknowledgements, which arrive with every heartbeat and only change an age. The
/// loss of the quorum is not detected later for it: a timer checks when the newest known acknowledgement gets too old.
const ACK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of entries by which a caught-up voter may be behind.
const MAX_LAG: u64 = 16;

/// Runs until the node is closed.
pub(crate) async fn observe(node: Arc<Node>) {
    while node.raft.get().is_none() {
        publish(
            &node,
            Status {
                id: node.place.identity().id,
                fatal: node.place.fatal.get().cloned(),
                expelled: node.place.expelled.get(),
                waiting: node.search.waiting(),
                conflict: node.place.conflict(),
                ..Status::default()
            },
        );
        node.place.changed.notified().await;
    }
    let Some(raft) = node.raft.get() else {
        return;
    };
    let mut changes = raft.metrics();
    let mut leadership = raft.server_metrics();
    let mut members = BTreeSet::new();
    loop {
        // Copied, because openraft's core waits while a borrow is held.
        let first: RaftServerMetrics<TypeConfig> = leadership.borrow_and_update().clone();
        let now: RaftMetrics<TypeConfig> = changes.borrow_and_update().clone();
        close_former_members(&node, &now, &mut members);
        let status = status(&node, &now);
        let wake = wake_in(&node, &status);
        // openraft publishes the leadership metrics before the complete ones.
        let behind = (&first.state, &first.vote, &first.membership_config)
            != (&now.state, &now.vote, &now.membership_config);
        let pace = if status.lead.is_some() && !behind {
            ACK_INTERVAL
        } else {
            Duration::ZERO
        };
        publish(&node, status);
        node.raft_changed.notify_one();
        tokio::select! {
            biased;
            // On a follower these metrics change with every heartbeat.
            changed = leadership.changed(), if !pace.is_zero() => if changed.is_err() {
                return stopped(&node, raft);
            },
            changed = async {
                if !pace.is_zero() {
                    sleep(pace).await;
                    return changes.changed().await;
                }
                // On a follower most changes are heartbeats without news; on a leader each one is an acknowledgement.
                loop {
                    changes.changed().await?;
                    if now.state == ServerState::Leader || changes_status(&now, &changes.borrow_watched()) {
                        return Ok::<_, RecvError>(());
                    }
                }
            } => if changed.is_err() {
                return stopped(&node, raft);
            },
            () = node.place.changed.notified() => {}
            () = sleep(wake) => {}
        }
    }
}

/// Returns whether a change of the metrics changes the `Status` of a follower.
fn changes_status(old: &RaftMetrics<TypeConfig>, new: &RaftMetrics<TypeConfig>) -> bool {
    let shown = |metrics: &RaftMetrics<TypeConfig>| {
        (
            metrics.state,
            metrics.current_term,
            metrics.current_leader,
            metrics.last_log_index,
            metrics.last_applied,
            metrics.running_state.is_ok(),
        )
    };
    shown(old) != shown(new)
        || old.vote != new.vote
        || old.membership_config != new.membership_config
        || old.committed_membership_config != new.committed_membership_config
}

/// Publishes that openraft's core has stopped.
fn stopped(node: &Node, raft: &Raft) {
    let why = metrics(raft)
        .running_state
        .err()
        .map_or("Raft has stopped".to_owned(), |e| e.to_string());
    let _ = node.place.fatal.set(why.clone());
    node.status.send_modify(|status| {
        status.lead = None;
        status.leader = None;
        status.fatal.get_or_insert(why);
    });
}

/// Closes idle connections to ids that left the membership.
fn close_former_members(node: &Node, metrics: &RaftMetrics<TypeConfig>, known: &mut BTreeSet<u64>) {
    let members: BTreeSet<u64> = metrics.membership_config.nodes().map(|(id, _)| *id).collect();
    if members != *known {
        node.pools.keep_only(|_, id| id == 0 || members.contains(&id));
        *known = members;
    }
}

/// Returns when to recompute the status without an event: on a leader, when the last acknowledgement gets too old.
fn wake_in(node: &Node, status: &Status) -> Duration {
    let max = node.settings.leader_lease_ms();
    match (status.lead, status.quorum_ack_age_ms) {
        (Some(_), Some(age)) => Duration::from_millis(max.saturating_sub(age).max(1)),
        _ => Duration::from_secs(3600),
    }
}

/// Publishes a status. Receivers are only notified if more than `quorum_ack_age_ms` changed.
fn publish(node: &Node, new: Status) {
    node.status.send_if_modified(|old| {
        let same = Status {
            quorum_ack_age_ms: old.quorum_ack_age_ms,
            ..new.clone()
        } == *old;
        if !same && (old.lead, &old.leader) != (new.lead, &new.leader) {
            let leader = new.leader.as_ref().map(|l| l.addr.as_str());
            tracing::info!(
                leader,
                leading = new.lead.is_some(),
                term = new.term,
                "Raft leadership changed"
            );
        }
        *old = new;
        !same
    });
}

fn status(node: &Node, metrics: &RaftMetrics<TypeConfig>) -> Status {
    let membership = &metrics.membership_config;
    let peer = |id: u64| membership.get_node(&id).map(|member| node.peer(id, member));
    let voters: Vec<Peer> = membership.voter_ids().filter_map(peer).collect();
    let learners: Vec<Peer> = membership
        .membership()
        .non_write_voter_ids()
        .filter_map(peer)
        .collect();
    let fatal = node.place.fatal.get().cloned().or(metrics
        .running_state
        .as_ref()
        .err()
        .map(|e| e.to_string()));
    let leading = metrics.state == ServerState::Leader && fatal.is_none();
    let committed = &metrics.committed_membership_config;
    // A change is complete only when its last entry is committed: until then another leader may have to finish it.
    let sets = voter_sets(committed.get_joint_config(), membership.get_joint_config());
    let alone = voters.len() == 1 && voters.iter().all(|v| v.id == metrics.id);
    let age = if leading {
        quorum_ack_age(metrics, alone)
    } else {
        None
    };
    Status {
        id: metrics.id,
        joined: committed.get_node(&metrics.id).is_some(),
        lead: lead(metrics, age, node.settings.leader_lease_ms()),
        leader: match fatal {
            None => metrics.current_leader.and_then(peer),
            Some(_) => None,
        },
        voters,
        changing: sets.len() > 1,
        coming: sets.windows(2).flat_map(coming).collect(),
        learners,
        term: metrics.current_term,
        last_log: metrics.last_log_index.unwrap_or(0),
        applied: metrics.last_applied.as_ref().map_or(0, |id| id.index),
        fatal,
        expelled: node.place.expelled.get(),
        waiting: None,
        conflict: node.place.conflict(),
        quorum_ack_age_ms: age.map(|age| age.as_millis() as u64),
        peers_level: if leading {
            peers_level(metrics, node.settings.leader_lease_ms())
        } else {
            Vec::new()
        },
    }
}

/// Returns the successive sets of voters, from the committed membership to the effective one. There are several during any change,
/// including one without joint consensus.
fn voter_sets(committed: &[BTreeSet<u64>], effective: &[BTreeSet<u64>]) -> Vec<BTreeSet<u64>> {
    let added = effective.iter().filter(|set| !committed.contains(set));
    committed.iter().chain(added).cloned().collect()
}

/// Returns the voters that are only in the new set of a change.
fn coming(sets: &[BTreeSet<u64>]) -> BTreeSet<u64> {
    match (sets.first(), sets.last()) {
        (Some(old), Some(new)) => new.difference(old).copied().collect(),
        _ => BTreeSet::new(),
    }
}

fn quorum_ack_age(metrics: &RaftMetrics<TypeConfig>, alone: bool) -> Option<Duration> {
    if alone {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.as_ref().map(|at| at.elapsed())
}

/// Returns this node's leadership. openraft reports "leader" long after its quorum is gone, and briefly after a
/// restart, so this also requires a recent acknowledgement and an applied entry of the same vote. The term identifies
/// the leadership, because a node leads a term at most once.
fn lead(metrics: &RaftMetrics<TypeConfig>, age: Option<Duration>, max_ms: u64) -> Option<Lead> {
    let vote = &metrics.vote;
    let elected = vote.committed && vote.leader_id.node_id == metrics.id;
    let applied = metrics
        .last_applied
        .as_ref()
        .is_some_and(|id| id.leader_id == vote.leader_id);
    let fresh = age.is_some_and(|age| age < Duration::from_millis(max_ms));
    (elected && applied && fresh).then_some(Lead {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
    })
}

fn peers_level(metrics: &RaftMetrics<TypeConfig>, max_ms: u64) -> Vec<(u64, bool)> {
    let last = metrics.last_log_index.unwrap_or(0);
    let matched = |id: &u64| {
        metrics
            .replication
            .as_ref()
            .and_then(|r| r.get(id).cloned())
            .flatten()
    };
    let last_ack = |id: &u64| {
        metrics
            .heartbeat
            .as_ref()
            .and_then(|h| h.get(id).copied())
            .flatten()
    };
    let caught_up = |id: u64| {
        let near = matched(&id).is_some_and(|at| at.index + MAX_LAG >= last);
        let alive = last_ack(&id).is_some_and(|at| at.elapsed() < Duration::from_millis(max_ms));
        (id, near && alive)
    };
    metrics
        .membership_config
        .voter_ids()
        .filter(|id| *id != metrics.id)
        .map(caught_up)
        .collect()
}

/// Waits until the status satisfies a condition; returns false after the deadline.
pub(crate) async fn wait(node: &Node, deadline: Duration, until: impl FnMut(&Status) -> bool + Send) -> bool {
    let mut status = node.status.subscribe();
    matches!(timeout(deadline, status.when(until)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_voters_lasts_until_it_is_committed_with_or_without_joint_consensus() {
        let both = [BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
        let (old, new) = both.split_at(1);
        for (committed, effective) in [(old, new), (old, &both), (&both, &both), (&both, new)] {
            assert_eq!(voter_sets(committed, effective), both);
        }
        assert_eq!(voter_sets(new, new), new);
        assert_eq!(voter_sets(&[], new), new, "a new group");
    }

    #[test]
    fn nodes_only_in_the_new_voter_set_are_reported_as_joining() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert_eq!(coming(&[set(&[1, 2, 3])]), set(&[]));
        assert_eq!(
            coming(&[set(&[1, 2, 3]), set(&[1, 2, 4])]),
            set(&[4]),
            "in place of 3"
        );
        assert_eq!(coming(&[set(&[1, 2, 3, 4, 5]), set(&[1, 2, 3])]), set(&[]));
        assert_eq!(coming(&[]), set(&[]));
    }
}
