//! Sends the leader's heartbeats, and starts the elections of the other nodes.
//!
//! openraft's own timers are disabled. It uses its heartbeat interval and its shortest election timeout also as the deadlines of the
//! responses, so short intervals would exclude every distant member. Its settings are therefore only deadlines (`form::config`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::AsyncRuntimeOf;
use openraft::{Config, Instant as _, ServerState};
use tokio::time::{Instant, sleep, sleep_until};

use crate::node::Node;
use crate::types::TypeConfig;

/// Runs until the node is closed.
pub(crate) async fn run(node: Arc<Node>) {
    let settings = &node.settings;
    let heartbeat = Duration::from_millis(settings.heartbeat_ms);
    let raft = loop {
        match node.raft.get() {
            Some(raft) => break raft,
            None => sleep(heartbeat).await,
        }
    };
    let range = Config {
        election_timeout_min: settings.election_min_ms,
        election_timeout_max: settings.election_max_ms,
        ..Config::default()
    };
    let random_timeout =
        || Duration::from_millis(range.new_rand_election_timeout::<AsyncRuntimeOf<TypeConfig>>());
    let leadership = raft.server_metrics();
    let mut vote = None;
    let mut timeout = random_timeout();
    let mut round_ends = Instant::now();
    let mut has_campaigned = false;
    let mut elected = None;
    let lease = Duration::from_millis(settings.leader_lease_ms());
    loop {
        let server = leadership.borrow_watched().clone();
        if server.state == ServerState::Leader {
            elected.take_if(|(by, _)| *by != server.vote);
            let (_, elected_at) = elected.get_or_insert_with(|| (server.vote, Instant::now()));
            let acknowledged = raft.metrics().borrow_watched().last_quorum_acked;
            let age = acknowledged.map_or_else(|| elected_at.elapsed(), |at| at.elapsed());
            let paused = is_paused(age, lease) && !server.membership_config.voter_ids().eq([server.id]);
            node.heartbeats_paused.store(paused, Ordering::SeqCst);
            if !paused && raft.trigger().heartbeat().await.is_err() {
                return;
            }
            sleep(heartbeat).await;
            continue;
        }
        // An election has begun, on this node or another, and needs time for its votes and the first heartbeat.
        if vote.replace(server.vote) != Some(server.vote) {
            round_ends = Instant::now() + 2 * node.pools.round_trips().longest();
        }
        let lease_ends = node
            .last_leader_contact()
            .map(|at| at + Duration::from_millis(settings.election_max_ms));
        let due = lease_ends.map_or(round_ends, |end| end.max(round_ends)) + timeout;
        let is_alone = server.membership_config.voter_ids().eq([server.id]);
        // A single voter needs one election, however slow its disk is.
        if is_alone && has_campaigned && server.state == ServerState::Candidate {
            round_ends = Instant::now();
        } else if Instant::now() >= due || (is_alone && !has_campaigned) {
            // The pre-vote keeps a node that returns from a pause or partition from deposing a healthy leader.
            if raft.trigger().elect(true).await.is_err() {
                return;
            }
            vote = None;
            timeout = random_timeout();
            has_campaigned = is_alone;
            continue;
        }
        tokio::select! {
            biased;
            () = sleep_until(due) => {}
            () = node.raft_changed.notified() => {}
        }
    }
}

/// Returns whether a leader sends no heartbeats when the last acknowledgement of a quorum has this age.
///
/// A leader without a quorum could keep the followers that it still reaches from voting forever. So after its lease it alternately pauses
/// and sends, for two leases each. Replication continues: a follower that returns without the last entry cannot be elected instead.
fn is_paused(age: Duration, lease: Duration) -> bool {
    age.checked_sub(lease)
        .is_some_and(|overdue| (overdue.as_millis() / (2 * lease).as_millis()).is_multiple_of(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_alternately_pause_and_resume_after_the_lease() {
        let paused = [99, 100, 299, 300, 499, 500]
            .map(|ms| is_paused(Duration::from_millis(ms), Duration::from_millis(100)));
        assert_eq!(paused, [false, true, true, false, false, true]);
    }
}
