//! openraft's network interface, implemented on the connection pools.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::timeout;

use crate::fork;
use crate::net::pool::{Pool, Pools};
use crate::sequence::Sequence;
use crate::store::log::LogStore;
use crate::types::{Member, Snapshot, TypeConfig, Vote};
use crate::wire::message::{AppendAnswer, AppendBytes, BallotBytes, Lane, PieceBytes, Request, Response};
use crate::wire::stored::{EntryBytes, SnapshotHead};

/// Size of a snapshot piece in bytes.
const PIECE: usize = 1 << 20;
/// Deadline for sending a piece and receiving its answer; the last one includes the installation.
const PIECE_DEADLINE: Duration = Duration::from_secs(10);

/// Creates clients. It opens no connection, because openraft awaits it in its core.
pub(crate) struct Network {
    pub(crate) pools: Arc<Pools>,
    pub(crate) log: LogStore,
    pub(crate) sequence: Arc<Sequence>,
    /// Deadline of an append, which waits for the follower's disk. openraft's own limit would
    /// turn every slow sync into a retry on a new connection.
    pub(crate) append: Duration,
    /// Interval between heartbeats: one that has no answer by then is sent again.
    pub(crate) heartbeat: Duration,
}

/// Sends Raft's requests to one peer.
pub(crate) struct Client {
    pools: Arc<Pools>,
    /// `None` for heartbeats, which read nothing.
    log: Option<LogStore>,
    sequence: Arc<Sequence>,
    target: u64,
    addr: String,
    rpc: Arc<Pool>,
    append: Duration,
    heartbeat: Duration,
}

impl Network {
    fn client(&self, target: u64, node: &Member, lane: Lane) -> Client {
        Client {
            pools: self.pools.clone(),
            log: (lane == Lane::Append).then(|| self.log.clone()),
            sequence: self.sequence.clone(),
            target,
            addr: node.addr.clone(),
            rpc: self.pools.pool(&node.addr, target, lane),
            append: self.append,
            heartbeat: self.heartbeat,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Member) -> Client {
        self.client(target, node, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Client {
        self.client(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Member) -> Client {
        self.client(target, node, Lane::Snapshot)
    }
}

type Failure = RPCError<TypeConfig>;

/// Converts an error to `Unreachable`: openraft retries after any other one without a pause.
fn unreachable(why: impl ToString) -> Failure {
    RPCError::Unreachable(Unreachable::from_string(why))
}

fn unexpected(response: Response) -> Failure {
    match response {
        Response::Refused(why) => unreachable(why),
        other => unreachable(format!("unexpected response from the peer: {other:?}")),
    }
}

fn ballot(rpc: &VoteRequest<TypeConfig>) -> BallotBytes {
    BallotBytes {
        vote: (&rpc.vote).into(),
        last: rpc.last_log_id.as_ref().map(Into::into),
        transfer: rpc.leadership_transfer_from.is_some(),
    }
}

impl Client {
    /// Sends a request. All Raft requests can be repeated, so it does not matter whether a failed one arrived.
    async fn request(&self, request: &Request, deadline: Duration) -> Result<Response, Failure> {
        self.rpc.call(request, deadline).await.map_err(unreachable)
    }

    async fn append_request(&self, request: &Request, option: &RPCOption) -> Result<Response, Failure> {
        let round_trips = self.pools.round_trips();
        let deadline = self.append + round_trips.allowance();
        if self.log.is_some() {
            return self.request(request, deadline).await;
        }
        // Those that fit into a round trip, as many that wait for a retransmission, and two for a slow disk.
        let most = 3 + 2 * round_trips.longest().div_duration_f32(self.heartbeat) as usize;
        let response = self
            .rpc
            .call_repeatedly(request, deadline, (self.heartbeat, most));
        // A later response would not count, and openraft sends no newer heartbeat while it waits. The copies have the longer
        // deadline, so that they keep their connections.
        timeout(option.hard_ttl(), response)
            .await
            .map_err(unreachable)?
            .map_err(unreachable)
    }

    async fn vote_request(
        &self,
        request: &Request,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        match self.request(request, option.hard_ttl()).await? {
            Response::Vote { vote, granted, last } => {
                Ok(VoteResponse::new(Vote::from(vote), last.map(Into::into), granted))
            }
            other => Err(unexpected(other)),
        }
    }

    async fn send_pieces(
        &self,
        vote: &Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, Failure> {
        let head = SnapshotHead::from(&snapshot.meta);
        let total = snapshot.snapshot.len() as u64;
        let mut offset = 0;
        let mut rest = snapshot.snapshot.as_slice();
        loop {
            let (piece, after) = rest.split_at(rest.len().min(PIECE));
            let request = Request::Piece(PieceBytes {
                vote: vote.into(),
                head: head.clone(),
                total,
                offset,
                bytes: piece.to_vec(),
            });
            let answered = match self.request(&request, PIECE_DEADLINE).await? {
                Response::Piece { vote } => Vote::from(vote),
                other => return Err(unexpected(other)),
            };
            offset += piece.len() as u64;
            rest = after;
            if rest.is_empty() || answered > *vote {
                return Ok(SnapshotResponse::new(answered));
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, Failure> {
        let before = match (&self.log, rpc.prev_log_id) {
            (Some(log), Some(id)) => log
                .entry(id.index)
                .map_err(unreachable)?
                .filter(|entry| entry.log_id == id),
            _ => None,
        };
        let request = Request::Append(AppendBytes {
            previous_checksum: before.as_ref().map(fork::checksum),
            vote: (&rpc.vote).into(),
            previous: rpc.prev_log_id.as_ref().map(Into::into),
            entries: rpc.entries.iter().map(EntryBytes::from).collect(),
            commit: rpc.leader_commit.as_ref().map(Into::into),
        });
        let previous = rpc.prev_log_id.as_ref().map(|id| id.index);
        // Read before sending: the follower had these entries when it processed the request.
        let acknowledged = self.sequence.acknowledged(self.target, &rpc.vote);
        match self.append_request(&request, &option).await? {
            Response::Append(AppendAnswer::Success) => {
                let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
                if let Some(last) = last {
                    self.sequence.acknowledge(self.target, &rpc.vote, last.index);
                }
                Ok(Ok(last))
            }
            // openraft cannot handle this, and would count the answer as the follower's support.
            Response::Append(AppendAnswer::Conflict) if previous.is_some() && previous <= acknowledged => {
                self.sequence.record_loss(self.target);
                Err(unreachable(
                    "the peer has lost Raft log entries that it had acknowledged",
                ))
            }
            Response::Append(AppendAnswer::Partial(id)) => Ok(Ok(id.map(Into::into))),
            Response::Append(AppendAnswer::Conflict) => match rpc.prev_log_id {
                // The response has no room for a hint, so openraft finds the last common entry by bisection.
                Some(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
                None => Err(unexpected(Response::Append(AppendAnswer::Conflict))),
            },
            Response::Append(AppendAnswer::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote.into()))),
            other => Err(unexpected(other)),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        self.vote_request(&Request::Vote(ballot(&rpc)), &option).await
    }

    /// Sends a real pre-vote. openraft's default grants it without asking, so a node that returns from a pause would
    /// depose a healthy leader.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        self.vote_request(&Request::PreVote(ballot(&rpc)), &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_pieces(&vote, snapshot) => sent.map_err(StreamingError::from),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Failure> {
        let request = Request::Transfer {
            from: req.from_leader().into(),
            to: *req.to_node_id(),
            last: req.last_log_id().map(Into::into),
        };
        let pool = self.pools.pool(&self.addr, self.target, Lane::Append);
        match pool
            .call(&request, option.hard_ttl())
            .await
            .map_err(unreachable)?
        {
            Response::Transfer { accepted: true } => Ok(Ok(())),
            Response::Transfer { accepted: false } => {
                Err(unreachable("the peer declined the leadership transfer"))
            }
            other => Err(unexpected(other)),
        }
    }
}
