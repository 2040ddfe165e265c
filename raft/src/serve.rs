//! Processes the requests of an authenticated peer.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest};
use openraft::type_config::TypeConfigExt;
use tokio::time::{Instant, timeout};

use crate::fork;
use crate::join;
use crate::machine::Peer;
use crate::net::pool::Exclusion;
use crate::node::Node;
use crate::portless;
use crate::propose;
use crate::store::log::LogStore;
use crate::types::{Entry, Raft, Snapshot, SnapshotMeta, TypeConfig, Vote, metrics};
use crate::wire::message::{
    AppendAnswer, AppendBytes, BallotBytes, FormationState, Lane, PieceBytes, Request, Response,
};
use crate::wire::stored::{EntryBytes, SnapshotHead, VoteBytes};

/// Time limit for processing a peer's message; the peer's own deadline is usually shorter.
const WORK: Duration = Duration::from_secs(30);
/// Size limit of a received snapshot in bytes.
const SNAPSHOT_LIMIT: u64 = 1 << 30;
/// How long the response to a heartbeat waits for the disk.
const HEARTBEAT_DISK_WAIT: Duration = Duration::from_millis(10);

/// The state of a connection: the peer, and the snapshot it is sending.
pub(crate) struct Session {
    pub(crate) peer: Peer,
    lane: Lane,
    incoming: Option<Incoming>,
}

/// A partly received snapshot.
struct Incoming {
    head: SnapshotHead,
    total: u64,
    bytes: Vec<u8>,
}

impl Session {
    pub(crate) fn new(peer: Peer, lane: Lane) -> Session {
        Session {
            peer,
            lane,
            incoming: None,
        }
    }

    /// Processes a request and returns the response.
    pub(crate) async fn serve(&mut self, node: &Arc<Node>, request: Request) -> Response {
        if node.place.sequence.is_reverted() {
            return Response::Refused("the peer's Raft store was restored from an older copy".to_owned());
        }
        if node.place.fatal.get().is_some() && matches!(request, Request::Append(_) | Request::Piece(_)) {
            return Response::Refused("this node no longer participates in the Raft group".to_owned());
        }
        if let Request::Sequence(numbers) = request {
            node.compare_numbers(self.peer.id, &self.peer.addr, numbers);
            return Response::Sequence;
        }
        // Answered for removed members too: they learn that there is a group, ask to join it, and receive the reason
        // for the refusal.
        if let Request::Standing { .. } = request {
            return formation_state(node);
        }
        if let Err(why) = node.inbox.admits(&self.peer) {
            let Peer { name, addr, .. } = &self.peer;
            if let Some(suppressed) = node.throttle.admit(&format!("not admitted {addr}")) {
                tracing::warn!(suppressed, "refused a request from {name} at {addr}: {why}");
            }
            return Response::Removed(why);
        }
        match request {
            Request::Watch { applied, leader } => portless::answer(node, applied, leader).await,
            Request::Message(message) => {
                match timeout(WORK, node.inbox.handle(self.peer.clone(), message)).await {
                    Ok(answer) => Response::Message(answer),
                    Err(_) => Response::Refused(format!("the request was not handled within {WORK:?}")),
                }
            }
            Request::Join { addr, incarnation } => {
                if addr != self.peer.addr {
                    return Response::Refused(format!(
                        "{} requested to join under a different address, {addr}",
                        self.peer.addr
                    ));
                }
                Response::Join(join::admit(node, &addr, incarnation).await)
            }
            Request::Propose(command) => Response::Propose(propose::as_leader(node, command).await),
            raft_request => match node.raft.get() {
                None => Response::Refused("this node has not joined a Raft group yet".to_owned()),
                Some(raft) => self
                    .raft_request(node, raft, raft_request)
                    .await
                    .unwrap_or_else(Response::Refused),
            },
        }
    }

    async fn raft_request(&mut self, node: &Node, raft: &Raft, request: Request) -> Result<Response, String> {
        match request {
            Request::Append(append) => {
                self.check_sender(&append.vote)?;
                let at = Instant::now();
                let previous = append.previous_checksum;
                let request = append_request(append)?;
                if previous.is_some() || !request.entries.is_empty() {
                    self.check_history(node, raft, &request, previous)?;
                }
                let answer = if self.lane == Lane::Heartbeat && request.entries.is_empty() {
                    heartbeat(raft, request).await
                } else {
                    raft.append_entries(request).await
                };
                let answer = answer.map_err(|e| e.to_string())?;
                if !matches!(answer, Err(AppendError::HigherVote(_))) {
                    node.record_leader_contact(at);
                }
                Ok(Response::Append(append_answer(answer)))
            }
            Request::Vote(ballot) => {
                self.check_sender(&ballot.vote)?;
                let answer = raft
                    .vote(vote_request(raft, ballot).await?)
                    .await
                    .map_err(|e| e.to_string())?;
                Ok(vote_answer(answer))
            }
            // openraft grants a pre-vote only if the candidate's log is not older than ours and we have had no message from
            // a leader within the election timeout.
            Request::PreVote(ballot) => {
                self.check_sender(&ballot.vote)?;
                let answer = raft
                    .pre_vote(vote_request(raft, ballot).await?)
                    .await
                    .map_err(|e| e.to_string())?;
                Ok(vote_answer(answer))
            }
            Request::Transfer { from, to, last } => {
                self.check_sender(&from)?;
                let request = TransferLeaderRequest::new(from.into(), to, last.map(Into::into));
                let answer = raft
                    .handle_transfer_leader(request)
                    .await
                    .map_err(|e| e.to_string())?;
                Ok(Response::Transfer {
                    accepted: answer.is_ok(),
                })
            }
            Request::Piece(piece) => self.piece(raft, piece).await,
            other => Err(format!("unexpected Raft request: {other:?}")),
        }
    }

    /// Stops this node if the leader's log contradicts what was committed here.
    fn check_history(
        &self,
        node: &Node,
        raft: &Raft,
        request: &AppendEntriesRequest<TypeConfig>,
        previous: Option<u32>,
    ) -> Result<(), String> {
        let known = metrics(raft);
        let applied = if request.vote >= known.vote {
            known.last_applied
        } else {
            None
        };
        let found = node
            .store()
            .and_then(|store| fork::find(&LogStore::new(store), request, previous, applied));
        let Some(index) = found.map_err(|e| e.to_string())? else {
            return Ok(());
        };
        let at = self.peer.addr.clone();
        node.place
            .exclude(&node.settings, &Exclusion::Forked { at, index });
        Err(format!("the Raft logs differ at entry {index}"))
    }

    /// Checks that the peer sends its own vote and not another node's.
    fn check_sender(&self, vote: &VoteBytes) -> Result<(), String> {
        if vote.node == self.peer.id {
            Ok(())
        } else {
            Err(format!(
                "invalid Raft message: node {} sent it on behalf of node {}",
                self.peer.id, vote.node
            ))
        }
    }

    async fn piece(&mut self, raft: &Raft, piece: PieceBytes) -> Result<Response, String> {
        self.check_sender(&piece.vote)?;
        if piece.total > SNAPSHOT_LIMIT {
            return Err(format!(
                "a Raft snapshot of {} bytes exceeds the size limit",
                piece.total
            ));
        }
        if piece.offset == 0 {
            self.incoming = Some(Incoming {
                head: piece.head.clone(),
                total: piece.total,
                bytes: Vec::new(),
            });
        }
        let incoming = self
            .incoming
            .as_mut()
            .ok_or("the first chunk of the Raft snapshot is missing")?;
        let fits = incoming.head == piece.head
            && incoming.total == piece.total
            && incoming.bytes.len() as u64 == piece.offset
            && piece.offset + piece.bytes.len() as u64 <= piece.total;
        if !fits {
            self.incoming = None;
            return Err("the Raft snapshot chunks are inconsistent".to_owned());
        }
        incoming.bytes.extend_from_slice(&piece.bytes);
        if (incoming.bytes.len() as u64) < incoming.total {
            // The unchanged vote tells the sender to continue.
            return Ok(Response::Piece { vote: piece.vote });
        }
        let Some(whole) = self.incoming.take() else {
            return Err("the incoming Raft snapshot was discarded".to_owned());
        };
        let meta = SnapshotMeta::try_from(whole.head).map_err(|e| e.to_string())?;
        let snapshot = Snapshot {
            meta,
            snapshot: whole.bytes,
        };
        let vote = Vote::from(piece.vote);
        let answer = raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|e| e.to_string())?;
        Ok(Response::Piece {
            vote: (&answer.vote).into(),
        })
    }
}

/// Processes a heartbeat without waiting for entries that are still being synced.
///
/// openraft's response can be queued behind a command that waits for the disk, so a stalled disk would end the leadership and with it the
/// primary's lease. The response means only that this node has accepted the vote since the request arrived and has the previous entry.
/// Both must be durable already.
async fn heartbeat(
    raft: &Raft,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
    let vote = request.vote;
    let previous = request.prev_log_id;
    let arrived = TypeConfig::now();
    let mut response = pin!(raft.append_entries(request));
    if let Ok(response) = timeout(HEARTBEAT_DISK_WAIT, &mut response).await {
        return response;
    }
    let flushed = raft.watch_log_progress().get();
    if flushed.is_some_and(|flushed| flushed.vote == vote && flushed.last_log_id >= previous)
        && raft
            .with_raft_state(move |state| {
                *state.vote_ref() == vote && state.vote_last_modified() >= Some(arrived)
            })
            .await?
    {
        return Ok(Ok(previous));
    }
    response.await
}

fn append_request(append: AppendBytes) -> Result<AppendEntriesRequest<TypeConfig>, String> {
    let entries: Result<Vec<Entry>, _> = append.entries.into_iter().map(EntryBytes::into_entry).collect();
    Ok(AppendEntriesRequest {
        vote: append.vote.into(),
        prev_log_id: append.previous.map(Into::into),
        entries: entries.map_err(|e| e.to_string())?,
        leader_commit: append.commit.map(Into::into),
    })
}

fn append_answer(answer: AppendResult<TypeConfig>) -> AppendAnswer {
    match answer {
        // openraft accepts all entries of a request or none.
        Ok(_) => AppendAnswer::Success,
        Err(AppendError::Conflict { .. }) => AppendAnswer::Conflict,
        Err(AppendError::HigherVote(vote)) => AppendAnswer::HigherVote((&vote).into()),
    }
}

/// Converts a vote request. openraft ignores the leader's lease only for a transfer from that leader, but the message does not name one.
/// So a transfer counts as authorized by the current leader. No lease of a primary relies on when an election can occur.
async fn vote_request(raft: &Raft, ballot: BallotBytes) -> Result<VoteRequest<TypeConfig>, String> {
    let mut request = VoteRequest::new(ballot.vote.into(), ballot.last.map(Into::into));
    if ballot.transfer {
        let current = raft.with_raft_state(|state| *state.vote_ref()).await;
        request.leadership_transfer_from = Some(current.map_err(|e| e.to_string())?);
    }
    Ok(request)
}

fn vote_answer(answer: openraft::raft::VoteResponse<TypeConfig>) -> Response {
    Response::Vote {
        vote: (&answer.vote).into(),
        granted: answer.vote_granted,
        last: answer.last_log_id.as_ref().map(Into::into),
    }
}

/// Returns this node's formation state, for a partner that is looking for its group.
fn formation_state(node: &Node) -> Response {
    let Some(raft) = node.raft.get() else {
        return match (node.in_group.load(Ordering::SeqCst), node.settings.may_form) {
            // It does not start while another group is in service.
            (true, _) if node.place.conflict().is_some() => Response::Standing(FormationState::Member {
                leader: None,
                founders: Vec::new(),
                seen: Vec::new(),
                group: node.group_state(),
            }),
            // Whether it saw an election is not known until openraft has started.
            (true, _) => Response::Refused("this node is starting".to_owned()),
            (false, true) => {
                let founders = node.founders.clone();
                Response::Standing(FormationState::Empty {
                    founders,
                    claim: node.claim,
                    origin: node.origin,
                })
            }
            (false, false) => Response::Standing(FormationState::Joiner),
        };
    };
    let formation = node.formation.get();
    let (founders, seen) = formation
        .map(|f| (f.founders.clone(), f.seen.clone()))
        .unwrap_or_default();
    // Also read from the store: openraft's first metrics are published before it loads the vote.
    let stored = node.store().and_then(|store| LogStore::new(store).stored_vote());
    let Ok(stored) = stored else {
        return Response::Refused("could not read this node's Raft store".to_owned());
    };
    let metrics = metrics(raft);
    // After an election, a vote or entry of this node may already have counted in a decision.
    let saw_election = metrics.current_term > 0 || stored.is_some_and(|vote| vote.leader_id.term > 0);
    if formation.is_some() && !saw_election {
        let foundation = node.place.identity().foundation;
        return Response::Standing(FormationState::Formed {
            founders,
            seen,
            foundation,
        });
    }
    let leader = metrics
        .current_leader
        .and_then(|id| metrics.membership_config.get_node(&id));
    let leader = leader.map(|m| m.addr.clone());
    Response::Standing(FormationState::Member {
        leader,
        founders,
        seen,
        group: node.group_state(),
    })
}
