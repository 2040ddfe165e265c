//! Requests that one node carries out on behalf of another: sent through the peer port and polled until they are done.
//!
//! ```text
//!  API of node1 -> pass_on -> PeerMessage::Errand -> receive (node2) -> NodeRequests
//!                        \---- the same ticket, repeated <-- PeerReply::UnderWay, then Done
//! ```
//!
//! A member carries out each ticket at most once. It refuses an unknown ticket that it may have received before: then
//! it was restarted meanwhile, and the outcome is unknown.

use super::NodeRequests;
use super::requests::ClusterRequests;
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{
    ForwardedRequest, MemberName, NodeRequest, PeerMessage, PeerReply, RequestResult, ResultCode, refusal,
};
use matriarch_raft::AskError;
use matriarch_watch::{Awaited, Latest};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// A request that takes longer is answered with `UnderWay`.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Deadline of one message and its answer.
const MESSAGE: Duration = Duration::from_secs(8);
/// The sender gives up after this much silence.
const SILENCE_MS: u64 = 20_000;
/// Interval between attempts to reach the member.
const RETRY_EVERY: Duration = Duration::from_millis(200);
/// How long an outcome is kept for further requests.
const OUTCOME_KEPT: Duration = Duration::from_secs(120);

/// Outcome of each request, by ticket.
type Outcomes = Arc<Mutex<HashMap<u64, watch::Receiver<Option<RequestResult>>>>>;

/// Requests that this node received from others.
pub struct ForwardedRequests {
    node: NodeRequests,
    open: Outcomes,
}

impl ForwardedRequests {
    /// Creates an empty list; `node` carries the requests out.
    pub fn new(node: NodeRequests) -> Self {
        Self {
            node,
            open: Outcomes::default(),
        }
    }

    /// Starts the request unless it was started before, and returns its outcome or `UnderWay`.
    pub(super) async fn receive(&self, forwarded: ForwardedRequest) -> PeerReply {
        let Some(mut done) = self.begun(forwarded) else {
            let why = "the daemon was restarted; the outcome of the request is unknown";
            return PeerReply::Done(RequestResult::text(ResultCode::Unknown, why));
        };
        match tokio::time::timeout(ANSWER_WITHIN, done.when(Option::is_some)).await {
            Ok(Ok(Some(done))) => PeerReply::Done(done),
            _ => PeerReply::InProgress,
        }
    }

    fn begun(&self, forwarded: ForwardedRequest) -> Option<watch::Receiver<Option<RequestResult>>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = open.get(&forwarded.ticket) {
            return Some(known.clone());
        }
        if !forwarded.begins {
            return None;
        }
        let (sender, done) = watch::channel(None);
        open.insert(forwarded.ticket, done.clone());
        let node = self.node.clone();
        let all = self.open.clone();
        tokio::spawn(async move {
            // Pieces of files would fill the memory, and can be asked for again.
            let is_kept = !matches!(forwarded.order, NodeRequest::ReadDifference { .. });
            sender.send_replace(Some(node.ask(forwarded.order).await));
            if is_kept {
                tokio::time::sleep(OUTCOME_KEPT).await;
            }
            all.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(&forwarded.ticket);
        });
        Some(done)
    }
}

impl ClusterRequests {
    /// Forwards a request to another member and returns its outcome.
    pub async fn pass_on(&self, member: &str, request: NodeRequest) -> RequestResult {
        let state = self.state.latest();
        let Some(found) = state.member(&MemberName::from(member)) else {
            return refusal!(NotFound, "no member is named {member}").into();
        };
        if let Err(refusal) = state.require_level(&request) {
            return refusal.into();
        }
        if found.info.raft_addr.is_empty() {
            let url = &found.info.api_url;
            let why = format!(
                "cannot forward the request: {member} has no raft.self_addr. Hint: send the request directly to {url}"
            );
            return RequestResult::text(ResultCode::WrongNode, why);
        }
        let Ok(ticket) = getrandom::u64() else {
            return refusal!(Unavailable, "could not generate a random request ID").into();
        };
        let id = found.info.raft_id;
        let mut begins = true;
        let mut last_contact = clock::now();
        loop {
            let forwarded = ForwardedRequest {
                ticket,
                begins,
                order: request.clone(),
            };
            let message = envelope::seal(Kind::Message, &PeerMessage::Forwarded(Box::new(forwarded)));
            let why = match self.group.ask(id, message, MESSAGE).await {
                Ok(bytes) => match envelope::open::<PeerReply>(Kind::Reply, &bytes) {
                    Ok(PeerReply::Done(done)) => return done,
                    Ok(PeerReply::InProgress) => {
                        begins = false;
                        last_contact = clock::now();
                        continue;
                    }
                    _ if begins => {
                        return refusal!(
                            Unavailable,
                            "{member} is still starting; the request was not executed"
                        )
                        .into();
                    }
                    _ => {
                        let why = format!("{member} was restarted; the outcome of the request is unknown");
                        return RequestResult::text(ResultCode::Unknown, why);
                    }
                },
                Err(why) => {
                    begins &= matches!(why, AskError::NotSent { .. });
                    why
                }
            };
            if clock::now().since(last_contact) > SILENCE_MS {
                let (status, known) = if begins {
                    (ResultCode::Unavailable, "the request was not executed")
                } else {
                    (ResultCode::Unknown, "the outcome of the request is unknown")
                };
                return RequestResult::text(status, format!("{member} is unreachable, and {known}: {why}"));
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }
}
