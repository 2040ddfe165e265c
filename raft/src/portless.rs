//! A member without a peer port. It takes no part in Raft, receives the agreed state from a voter, and sends messages
//! outside the log.
//!
//! Raft's leader connects to every node that receives its log, so a node that does not listen cannot be a learner. Such
//! a member polls one of the voters instead. The voter answers when a later state is agreed, or after 500 ms. The
//! answer contains the machine's complete state, which is small, instead of entries.
//!
//! Why this is safe: the member has no vote and stores nothing that counts as an acknowledgement. A voter only applies
//! committed entries, so every state it sends was agreed. The member accepts only later states of its group, or those of a
//! group that was recovered from it or replaces a vacant one, so it never goes back. Its state may be old, like that of a learner that is
//! behind; decisions that must not rest on an old state (a lease, an operator's request) are made by the leader anyway.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::machine::{Machine, Peer};
use crate::node::Node;
use crate::status::Status;
use crate::types::{Identity, node_id};
use crate::wire::message::{Lane, Request, Response, WatchBytes};
use matriarch_watch::{Awaited, Latest};

/// How long a voter holds a request while nothing changes.
const LONG_POLL: Duration = Duration::from_millis(500);
/// Deadline of a request, including [`LONG_POLL`] and the round trip.
const DEADLINE: Duration = Duration::from_secs(2);
/// Pause between two attempts if a voter does not answer.
const RETRY: Duration = Duration::from_millis(200);

/// Returns the address for the handshake. A member without a port uses a unique text that cannot be dialled.
pub(crate) fn address(self_addr: &str, incarnation: u64) -> String {
    if self_addr.is_empty() {
        format!("portless-{incarnation:016x}")
    } else {
        self_addr.to_owned()
    }
}

/// Runs until the node is closed.
pub(crate) async fn run(node: Arc<Node>, mut machine: Box<dyn Machine>) {
    let addr = address("", node.claim);
    node.in_group.store(true, Ordering::SeqCst);
    node.place.set_identity(Identity {
        id: node_id(&node.settings.cluster, &addr, node.claim),
        incarnation: node.claim,
        ..Identity::default()
    });
    let mut known = WatchBytes::default();
    let mut turn = 0_usize;
    loop {
        let mut targets: Vec<String> = known.voters.iter().map(|(_, _, addr)| addr.clone()).collect();
        targets.extend(
            node.founders
                .iter()
                .filter(|addr| !known.voters.iter().any(|v| v.2 == **addr))
                .cloned(),
        );
        let Some(target) = targets.get(turn.checked_rem(targets.len()).unwrap_or(0)) else {
            return node
                .place
                .set_fatal("no Raft peer address is known. Hint: set raft.partner_addrs".to_owned());
        };
        let pool = node.pools.pool(target, 0, Lane::Message);
        let request = Request::Watch {
            applied: known.applied,
            leader: known.leader,
        };
        match pool.call(&request, DEADLINE).await {
            Ok(Response::Watch(update)) if !may_follow(&node, &known, &update) => {
                if let Some(suppressed) = node.throttle.admit(target) {
                    tracing::warn!(
                        suppressed,
                        "{target} belongs to Raft group {}, this node follows {}. Hint: if that group no longer \
                         exists, restart this node",
                        update.foundation,
                        known.foundation
                    );
                }
            }
            Ok(Response::Watch(update)) => {
                if let Err(why) = apply_update(&node, machine.as_mut(), &mut known, update) {
                    return node.place.set_fatal(why);
                }
                continue;
            }
            Ok(Response::Removed(why) | Response::Refused(why)) => {
                if let Some(suppressed) = node.throttle.admit(&why) {
                    tracing::warn!(suppressed, "{target}: {why}");
                }
            }
            Ok(other) => tracing::debug!("unexpected response from {target}: {other:?}"),
            Err(e) => tracing::debug!("{e}"),
        }
        turn = turn.wrapping_add(1);
        known.leader = 0;
        publish(&node, &known);
        sleep(RETRY).await;
    }
}

/// Returns whether the update comes from the group that this member follows, or from one that replaces it.
fn may_follow(node: &Node, known: &WatchBytes, update: &WatchBytes) -> bool {
    let ours = known.foundation;
    let theirs = update.foundation;
    !ours.is_known() || theirs == ours || theirs.supersedes(ours) || node.inbox.is_vacant()
}

fn apply_update(
    node: &Node,
    machine: &mut dyn Machine,
    known: &mut WatchBytes,
    update: WatchBytes,
) -> Result<(), String> {
    let later = update.foundation != known.foundation || update.applied > known.applied;
    if later && let Some(state) = &update.state {
        machine.restore(state).map_err(|halt| halt.why)?;
        known.applied = update.applied;
        known.foundation = update.foundation;
    } else if update.foundation != known.foundation {
        // The voter sent no state because the index is the same in both groups: ask for it.
        known.applied = 0;
    }
    node.place.expelled.set(None);
    known.term = update.term;
    known.leader = update.leader;
    known.voters = update.voters;
    known.learners = update.learners;
    publish(node, known);
    Ok(())
}

fn publish(node: &Node, known: &WatchBytes) {
    let peer = |(id, name, addr): &(u64, String, String)| Peer {
        id: *id,
        name: name.clone(),
        addr: addr.clone(),
    };
    let voters: Vec<Peer> = known.voters.iter().map(peer).collect();
    let new = Status {
        id: node.place.identity().id,
        joined: known.foundation.is_known(),
        leader: voters.iter().find(|voter| voter.id == known.leader).cloned(),
        voters,
        learners: known.learners.iter().map(peer).collect(),
        term: known.term,
        last_log: known.applied,
        applied: known.applied,
        fatal: node.place.fatal.get().cloned(),
        expelled: node.place.expelled.get(),
        waiting: None,
        ..Status::default()
    };
    node.status
        .send_if_modified(|old| std::mem::replace(old, new.clone()) != new);
}

/// Answers a `Watch` request on a voter: when a later entry is applied or the leader changes, otherwise after
/// [`LONG_POLL`].
pub(crate) async fn answer(node: &Arc<Node>, applied: u64, leader: u64) -> Response {
    let Some(raft) = node.raft.get() else {
        return Response::Refused("this node has not joined a Raft group yet".to_owned());
    };
    let leads = |status: &Status| status.leader.as_ref().map_or(0, |peer| peer.id);
    let mut updates = node.status.subscribe();
    // A timeout is the normal case: nothing changed.
    let _ = timeout(
        LONG_POLL,
        updates.when(|s| s.applied > applied || leads(s) != leader),
    )
    .await;
    let status = updates.latest();
    let found = raft
        .with_state_machine(|machine| {
            let found = machine.state();
            Box::pin(async move { found })
        })
        .await;
    let (at, state) = match found {
        Ok(found) => found,
        Err(e) => return Response::Refused(e.to_string()),
    };
    let three = |peer: &Peer| (peer.id, peer.name.clone(), peer.addr.clone());
    Response::Watch(WatchBytes {
        foundation: node.place.identity().foundation,
        term: status.term,
        applied: at,
        leader: leads(&status),
        voters: status.voters.iter().map(three).collect(),
        learners: status.learners.iter().map(three).collect(),
        state: (at != applied).then_some(state),
    })
}
