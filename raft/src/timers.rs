//! Sends the leader's heartbeats, and starts the elections of the other nodes.
//!
//! openraft's own timers are disabled. It uses its heartbeat interval and its shortest election timeout also as the deadlines of the
//! responses, so short intervals would exclude every distant member. Its settings are therefore only deadlines (`form::config`).

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::AsyncRuntimeOf;
use openraft::{Config, ServerState};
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
    loop {
        let server = leadership.borrow_watched().clone();
        if server.state == ServerState::Leader {
            if raft.trigger().heartbeat().await.is_err() {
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
        } else if Instant::now() >= due || is_alone && !has_campaigned {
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
