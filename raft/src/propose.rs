//! Proposals: written here if this node leads, otherwise forwarded to the leader.

use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::{Instant, sleep, timeout_at};

use crate::errors::ProposeError;
use crate::net::pool::CallError;
use crate::node::Node;
use crate::types::{Command, Member, Raft};
use crate::wire::message::{Lane, ProposeAnswer, Request, Response};

/// Deadline of a proposal. If it was written and is not acknowledged by then, the result is `Unknown`.
pub(crate) const DEADLINE: Duration = Duration::from_secs(5);
/// Size limit of a command in bytes; several must fit into one append.
const COMMAND_LIMIT: usize = 4 << 20;
/// Pause between two attempts while there is no leader.
const RETRY: Duration = Duration::from_millis(20);

/// The result of one attempt.
enum Attempt {
    Applied(Vec<u8>),
    /// Not committed; another attempt is harmless.
    Again {
        leader: Option<(u64, Member)>,
        why: String,
    },
    Unknown(String),
    Stopped(String),
}

/// Implements `Group::propose`.
pub(crate) async fn propose(node: &Node, command: Vec<u8>) -> Result<Vec<u8>, ProposeError> {
    if command.len() > COMMAND_LIMIT {
        return Err(ProposeError::Refused(format!(
            "its size of {} bytes exceeds the limit of {COMMAND_LIMIT} bytes",
            command.len()
        )));
    }
    let until = Instant::now() + DEADLINE;
    loop {
        let attempt = match node.raft.get() {
            None => Attempt::Again {
                leader: None,
                why: "this node has not joined a Raft group yet".to_owned(),
            },
            Some(raft) => match write(raft, command.clone(), until).await {
                Attempt::Again {
                    leader: Some((id, member)),
                    ..
                } => forward(node, id, &member, command.clone(), until).await,
                other => other,
            },
        };
        match attempt {
            Attempt::Applied(answer) => return Ok(answer),
            Attempt::Unknown(why) => return Err(ProposeError::Unknown(why)),
            Attempt::Stopped(why) => return Err(ProposeError::Stopped(why)),
            Attempt::Again { why, .. } if Instant::now() + RETRY >= until => {
                return Err(ProposeError::Refused(why));
            }
            Attempt::Again { .. } => sleep(RETRY).await,
        }
    }
}

/// Processes a forwarded proposal. It is not forwarded again.
pub(crate) async fn as_leader(node: &Node, command: Vec<u8>) -> ProposeAnswer {
    let Some(raft) = node.raft.get() else {
        return ProposeAnswer::NotLeading;
    };
    match write(raft, command, Instant::now() + DEADLINE).await {
        Attempt::Applied(answer) => ProposeAnswer::Applied(answer),
        Attempt::Again { .. } => ProposeAnswer::NotLeading,
        Attempt::Unknown(why) | Attempt::Stopped(why) => ProposeAnswer::Unknown(why),
    }
}

async fn write(raft: &Raft, command: Vec<u8>, until: Instant) -> Attempt {
    match timeout_at(until, raft.client_write(Command(command))).await {
        Err(_) => Attempt::Unknown(format!("no acknowledgment from a quorum within {DEADLINE:?}")),
        Ok(Ok(response)) => Attempt::Applied(response.data.0),
        // A new leader names no leader until its first acknowledgement of a quorum; so does one that has lost its
        // quorum.
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
            // If this node is named, it would forward the command to itself.
            let leader = to
                .leader_id
                .zip(to.leader_node)
                .filter(|(id, _)| id != raft.node_id());
            Attempt::Again {
                leader,
                why: "there is no Raft leader with a quorum".to_owned(),
            }
        }
        Ok(Err(RaftError::APIError(e @ ClientWriteError::LogEntryDiscarded(_)))) => {
            Attempt::Unknown(e.to_string())
        }
        Ok(Err(RaftError::APIError(e))) => Attempt::Again {
            leader: None,
            why: e.to_string(),
        },
        Ok(Err(RaftError::Fatal(e))) => Attempt::Stopped(e.to_string()),
    }
}

async fn forward(node: &Node, id: u64, member: &Member, command: Vec<u8>, until: Instant) -> Attempt {
    let again = |why: String| Attempt::Again { leader: None, why };
    let pool = node.pools.pool(&member.addr, id, Lane::Message);
    let deadline = until.saturating_duration_since(Instant::now());
    match pool.call(&Request::Propose(command), deadline).await {
        Ok(Response::Propose(ProposeAnswer::Applied(answer))) => Attempt::Applied(answer),
        Ok(Response::Propose(ProposeAnswer::NotLeading)) => {
            again(format!("{} is not the Raft leader", member.addr))
        }
        Ok(Response::Propose(ProposeAnswer::Unknown(why))) => Attempt::Unknown(why),
        Ok(Response::Refused(why)) => again(why),
        Ok(other) => Attempt::Unknown(format!("unexpected response from {}: {other:?}", member.addr)),
        Err(CallError::NotSent(why)) => again(why),
        Err(CallError::Lost(why)) => Attempt::Unknown(why),
    }
}
