//! Replaces a leader without its help.
//!
//! Such an election skips the pre-vote, so one that is lost still deposes the leader, and no leader follows until the election timeout.
//! A voter therefore first asks the others where their logs end. A follower of a leader with a lossy link is often behind.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use crate::node::Node;
use crate::types::{LogId, Raft, Vote, metrics};
use crate::wire::message::{BallotBytes, Lane, Request, Response};

/// Time limit for a voter's answer on a local network.
const ANSWER: Duration = Duration::from_millis(250);

/// Begins an election if this voter would win it. Returns whether it has. See [`Group::take_over`](crate::Group::take_over).
pub(crate) async fn begin(node: &Node, raft: &Raft, leader: u64, preferred: u64) -> bool {
    let known = metrics(raft);
    if known.current_leader != Some(leader) || known.id == leader {
        return false;
    }
    let membership = known.membership_config.membership();
    let own_end = || raft.data_metrics().borrow_watched().last_log;
    let before = own_end();
    // A pre-vote changes nothing, and its answer has the voter's vote and the end of its log.
    let request = Request::PreVote(BallotBytes {
        vote: (&Vote::new(known.current_term + 1, known.id)).into(),
        last: None,
        transfer: false,
    });
    let deadline = ANSWER + node.pools.round_trips().allowance();
    let ask = async |id: u64| {
        let pool = node
            .pools
            .pool(&membership.get_node(&id)?.addr, id, Lane::Message);
        match pool.call(&request, deadline).await.ok()? {
            Response::Vote { vote, last, .. } => {
                (Vote::from(vote) == known.vote).then(|| (id, last.map(LogId::from)))
            }
            _ => None,
        }
    };
    let others = membership
        .voter_ids()
        .filter(|id| ![leader, known.id].contains(id));
    let mut answers: FuturesUnordered<_> = others.map(ask).collect();
    let (mut votes, mut is_needed) = (1, preferred == known.id);
    while !is_needed || 2 * votes <= membership.voter_ids().count() {
        let Some(answer) = answers.next().await else {
            return false;
        };
        if let Some((id, end)) = answer {
            votes += usize::from(end <= own_end());
            is_needed |= id == preferred && end < before;
        }
    }
    let request = TransferLeaderRequest::new(known.vote, known.id, None);
    matches!(raft.handle_transfer_leader(request).await, Ok(Ok(())))
}
