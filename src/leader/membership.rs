//! Changes Raft's membership after a member was removed. [`matriarch_core::leader::membership`] describes the steps.

use matriarch_core::cluster::State;
pub(super) use matriarch_core::leader::membership::{Votes, add, refusal, remove};
use matriarch_raft::{Group, Peer, Status};
use matriarch_watch::{Awaited, Latest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often the leader looks for retired Raft members, in addition to every change of the state.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Delay before the next attempt.
const TRY_AGAIN: Duration = Duration::from_millis(200);

/// The votes as the leader sees them, for the removal of `member`.
pub(super) fn votes_without(group: &Group, state: &State, member: &str) -> Votes {
    let status = group.status().latest();
    let id = state
        .member(&member.into())
        .map_or(0, |member| member.info.raft_id);
    let leader = match successor(&status) {
        Some(successor) if id == status.id => successor,
        _ => status.id,
    };
    let caught_up = |id: u64| (id, id == status.id || status.peers_level.contains(&(id, true)));
    let before: BTreeMap<u64, bool> = status.voters.iter().map(|peer| caught_up(peer.id)).collect();
    // Only a learner that has caught up becomes a voter.
    let after = group
        .voters_after_removal(leader, id)
        .into_iter()
        .map(|id| (id, before.get(&id) != Some(&false)))
        .collect();
    Votes { before, after }
}

/// The voter to which a leader that is being removed transfers the leadership.
fn successor(status: &Status) -> Option<u64> {
    status
        .peers_level
        .iter()
        .find(|(_, caught_up)| *caught_up)
        .map(|(id, _)| *id)
}

/// Removes forgotten members from the Raft group. Runs until the state's sender is gone; does nothing while another
/// node leads.
pub async fn see_off(group: Group, mut states: watch::Receiver<Arc<State>>) {
    loop {
        tokio::select! {
            // The Raft group has ended: the state no longer changes.
            changed = states.changed() => if changed.is_err() {
                return;
            },
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
        let state = states.latest_and_update();
        let lead = || group.status().latest().lead.is_some();
        let is_gone = |peer: &Peer| state.is_retired(peer.id);
        while let Some(gone) = group.members().into_iter().find(|peer| lead() && is_gone(peer)) {
            remove_voter(&group, &gone).await;
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }
}

async fn remove_voter(group: &Group, gone: &Peer) {
    let status = group.status().latest();
    let id = gone.id;
    let leads = gone.id == status.id;
    let name = format!("the node at {}", gone.addr);
    let done = if leads {
        match successor(&status) {
            Some(successor) => group.hand_over(successor).await,
            None => return,
        }
    } else {
        group.remove(id).await
    };
    match done {
        Ok(()) if leads => tracing::info!("transferred Raft leadership in order to leave the group"),
        Ok(()) => tracing::info!("removed {name} from the Raft group"),
        Err(why) => tracing::warn!("could not remove {name} from the Raft group yet: {why}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::peers_test::{self, PATIENCE};
    use super::*;
    use std::pin::Pin;
    use tokio::time::timeout;

    /// The state's sender is dropped with the Raft group, so a task that waits for the next state must end.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_member_removal_task_exits_when_the_group_closes() {
        let (node, _) = peers_test::group(1, || Arc::new(NoPeers)).await.remove(0);
        let mut seeing_off = tokio::spawn(see_off(node.group.clone(), node.states.clone()));
        let early = timeout(2 * LOOK_EVERY, &mut seeing_off).await;
        assert!(early.is_err(), "it ended although the group lives");
        timeout(PATIENCE, node.group.close()).await.expect("it closes");
        let end = timeout(PATIENCE, seeing_off).await;
        end.expect("it goes on without a group").unwrap();
    }

    /// Never called: a single node receives no messages.
    struct NoPeers;

    impl matriarch_raft::Inbox for NoPeers {
        fn handle(&self, _: Peer, _: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>> {
            Box::pin(std::future::ready(Vec::new()))
        }
    }
}
