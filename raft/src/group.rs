//! `Group`: the public handle of a Raft member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use openraft::{LinearizerOption, ReadPolicy};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::errors::{AskError, NotLeading, ProposeError, StartError};
use crate::machine::{Inbox, Machine, Peer};
use crate::net::pool::CallError;
use crate::node::Node;
use crate::settings::Settings;
use crate::status::Status;
use crate::types::{Raft, metrics};
use crate::wire::message::{Lane, Request, Response};
use crate::{form, join, observe, propose, rebootstrap, start, takeover};
use matriarch_watch::Latest;

/// Time limit for a leadership transfer. A caught-up voter needs two round trips and one sync.
const HAND_OVER: Duration = Duration::from_secs(2);
/// Time limit for `close` to wait until all tasks have released the store.
const RELEASE: Duration = Duration::from_secs(1);

/// A running member of the group. Clones share the member; `close` stops it.
#[derive(Clone)]
pub struct Group {
    pub(crate) node: Arc<Node>,
}

fn not_leading(why: impl ToString) -> NotLeading {
    NotLeading { why: why.to_string() }
}

impl Group {
    /// Opens the store, binds the peer port and returns. Forming or joining a group continues in the background.
    pub async fn start(
        settings: Settings,
        machine: Box<dyn Machine>,
        inbox: Arc<dyn Inbox>,
    ) -> Result<Group, StartError> {
        Ok(Group {
            node: start::start(settings, machine, inbox).await?,
        })
    }

    /// Returns a receiver of the group's state as this node sees it.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.node.status.subscribe()
    }

    /// Proposes a command and returns the answer of `Machine::apply` on the leader. The command is forwarded if another
    /// node leads, and retried for up to 5 s while there is no leader.
    pub async fn propose(&self, command: Vec<u8>) -> Result<Vec<u8>, ProposeError> {
        propose::propose(&self.node, command).await
    }

    /// Confirms this node's leadership (Raft's ReadIndex): a quorum acknowledged it after the call began, and
    /// everything committed before is applied here.
    pub async fn confirm(&self) -> Result<(), NotLeading> {
        if self.node.heartbeats_paused.load(Ordering::SeqCst) {
            return self.confirm_by_heartbeat().await;
        }
        self.confirm_by(ReadPolicy::ReadIndex).await
    }

    /// Like [`Group::confirm`], but waits for the next regular heartbeat and so costs no additional message.
    pub async fn confirm_by_heartbeat(&self) -> Result<(), NotLeading> {
        self.confirm_by(LinearizerOption::new(Some(Duration::ZERO), false))
            .await
    }

    async fn confirm_by(&self, how: impl Into<LinearizerOption>) -> Result<(), NotLeading> {
        let raft = self.leading()?;
        let deadline = Duration::from_millis(self.node.settings.leader_lease_ms());
        match timeout(deadline, raft.ensure_linearizable(how)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(not_leading(e)),
            Err(_) => Err(not_leading(format!(
                "no acknowledgment from a quorum within {deadline:?}"
            ))),
        }
    }

    /// Returns the round-trip time to each other voter that has recently responded, in milliseconds.
    pub fn round_trips_ms(&self) -> BTreeMap<u64, u64> {
        let known = self.node.pools.round_trips().known();
        let voters = self.node.status.latest().voters;
        voters
            .iter()
            .filter_map(|voter| Some((voter.id, known.get(&voter.id)?.as_millis() as u64)))
            .collect()
    }

    /// Returns the longest round trip between voters that this node's timings sustain, in milliseconds.
    pub fn round_trip_limit_ms(&self) -> u64 {
        self.node.settings.round_trip_limit_ms()
    }

    /// Returns the interval of this node's heartbeats as leader, in milliseconds.
    pub fn heartbeat_ms(&self) -> u64 {
        self.node.settings.heartbeat_ms
    }

    /// Returns how long it may take to replace a lost leader if the first two votes are split, in milliseconds.
    pub fn election_limit_ms(&self) -> u64 {
        4 * self.node.settings.election_max_ms
    }

    /// Returns the estimated round trip to the most distant member; zero until one was measured.
    pub fn longest_round_trip(&self) -> Duration {
        self.node.pools.round_trips().longest()
    }

    /// Returns a receiver of the members whose peer port refused the last connection: no process listens there.
    pub fn refusing(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.node.pools.refusing()
    }

    /// Returns whether a member's process is gone: its peer port refuses connections, and its kernel has closed one on which nothing is
    /// ever sent. A firewall can refuse connections, but has no occasion to reset that one. False if this is not known before the deadline.
    pub async fn is_refused_by(&self, id: u64, deadline: Duration) -> bool {
        let Some(addr) = self.addr_of(id) else {
            return false;
        };
        let pool = self.node.pools.pool(&addr, id, Lane::Message);
        let is_refused = timeout(deadline, pool.is_refused()).await.unwrap_or(false);
        is_refused && !self.node.pools.pool(&addr, id, Lane::Survey).is_open()
    }

    /// Sends a message outside the log to the peer's `Inbox` and returns the answer. `deadline` is for a local network, and
    /// is extended for the measured distance.
    pub async fn ask(&self, id: u64, message: Vec<u8>, deadline: Duration) -> Result<Vec<u8>, AskError> {
        self.send(id, message, deadline, Lane::Message).await
    }

    /// Like [`Group::ask`], for regular reports: they have connections of their own and wait for no other message.
    pub async fn report(&self, id: u64, message: Vec<u8>, deadline: Duration) -> Result<Vec<u8>, AskError> {
        self.send(id, message, deadline, Lane::Report).await
    }

    async fn send(
        &self,
        id: u64,
        message: Vec<u8>,
        deadline: Duration,
        lane: Lane,
    ) -> Result<Vec<u8>, AskError> {
        let deadline = deadline + self.node.pools.round_trips().allowance();
        let addr = self.addr_of(id).ok_or(AskError::NoSuchPeer(id))?;
        let pool = self.node.pools.pool(&addr, id, lane);
        let unreachable = |why: String| AskError::Unreachable {
            addr: addr.clone(),
            why,
        };
        // The timeout below fires first and closes the connection by dropping the call.
        let request = Request::Message(message);
        match timeout(deadline, pool.call(&request, deadline + deadline / 16)).await {
            Ok(Ok(Response::Message(answer))) => Ok(answer),
            Ok(Ok(Response::Refused(why) | Response::Removed(why))) => Err(unreachable(why)),
            Ok(Ok(other)) => Err(unreachable(format!("unexpected response: {other:?}"))),
            Ok(Err(CallError::NotSent(why))) => Err(AskError::NotSent {
                addr: addr.clone(),
                why,
            }),
            Ok(Err(CallError::Lost(why))) => Err(unreachable(why)),
            Err(_) => Err(AskError::Deadline {
                addr: addr.clone(),
                deadline_ms: deadline.as_millis() as u64,
            }),
        }
    }

    /// Transfers the leadership to a caught-up voter. Returns when this node no longer leads.
    pub async fn hand_over(&self, to: u64) -> Result<(), NotLeading> {
        let raft = self.leading()?;
        let Some(term) = self.node.status.latest().lead else {
            return Err(not_leading(
                "its leadership has not been confirmed by a quorum recently",
            ));
        };
        let caught_up = self.node.status.latest().peers_level.contains(&(to, true));
        if !caught_up {
            return Err(not_leading(format!("node {to} is not a caught-up voter")));
        }
        raft.trigger().transfer_leader(to).await.map_err(not_leading)?;
        let gone = |status: &Status| status.lead != Some(term);
        if observe::wait(&self.node, HAND_OVER, gone).await {
            Ok(())
        } else {
            Err(not_leading(format!(
                "node {to} did not take over within {HAND_OVER:?}"
            )))
        }
    }

    /// Begins an election as if `leader` had transferred the leadership to this voter, so the others vote at once. Nothing is needed from
    /// `leader`. Returns whether this node has become the leader.
    ///
    /// Nothing happens if `leader` no longer leads, or if a majority of the other voters would not vote for this one. If `preferred` is
    /// another voter, this one acts only if that one's log is behind its own.
    pub async fn take_over(&self, leader: u64, preferred: u64) -> bool {
        let Ok(raft) = self.leading() else { return false };
        timeout(HAND_OVER, takeover::begin(&self.node, raft, leader, preferred)).await == Ok(true)
            && observe::wait(&self.node, HAND_OVER, |status| status.lead.is_some()).await
    }

    /// Reloads the certificates and sets the passwords for new connections. Open connections stay, unless a password
    /// or a CA was removed, the first password was added, or the list of revoked certificates changed: then all
    /// are re-established. Returns the serial number of this member's certificate if it changed.
    ///
    /// Without a password, certificates for the hosts of `partners` are admitted, and removing one also closes the connections.
    ///
    /// # Errors
    /// A file cannot be used; the old credentials stay in force.
    pub fn reload_credentials(
        &self,
        passwords: Vec<String>,
        partners: Vec<String>,
    ) -> Result<Option<String>, StartError> {
        let settings = Settings {
            passwords,
            partners,
            ..self.node.settings.clone()
        };
        self.node.hosts.configure(&settings);
        self.node.credentials.reload(&settings)
    }

    /// Removes a voter or learner from the group. Its id is never used again.
    pub async fn remove(&self, id: u64) -> Result<(), NotLeading> {
        join::remove(&self.node, self.leading()?, id)
            .await
            .map_err(not_leading)
    }

    /// Returns the voters that would result from [`Group::remove`] on the leader `by`. Meaningful only on the current leader.
    pub fn voters_after_removal(&self, by: u64, id: u64) -> std::collections::BTreeSet<u64> {
        self.node
            .raft
            .get()
            .map(|raft| join::voters_after_removal(&self.node, raft, by, id))
            .unwrap_or_default()
    }

    /// Returns this node's Raft id; 0 until an empty node has received one.
    pub fn id(&self) -> u64 {
        self.node.place.identity().id
    }

    /// Returns all known members, voters and learners, including this node.
    pub fn members(&self) -> Vec<Peer> {
        let Some(raft) = self.node.raft.get() else {
            return Vec::new();
        };
        let membership = metrics(raft).membership_config;
        membership
            .nodes()
            .map(|(id, member)| self.node.peer(*id, member))
            .collect()
    }

    /// Founds a new group after all stores of the old one were lost; the other nodes join it. `without` lists the
    /// partners, by address or host, that the operator declares permanently lost. Returns false if this
    /// is not needed, because a group exists or is about to form by itself.
    ///
    /// # Errors
    /// A partner may still have a store of the old group.
    pub async fn found_anew(&self, without: &[String]) -> Result<bool, String> {
        if self.node.raft.get().is_some() || self.node.settings.self_addr.is_empty() {
            return Ok(false);
        }
        let answers = form::ask_partners(&self.node).await;
        rebootstrap::found(&self.node, &answers, without)
    }

    /// Returns the peer addresses of all members in the settings and in the group's membership, including this node's.
    pub fn named(&self) -> Vec<String> {
        let members = self.members().into_iter().map(|peer| peer.addr);
        let named = self.node.founders.iter().cloned().chain(members);
        named.filter(|addr| !addr.is_empty()).collect()
    }

    /// Returns whether this member has stopped (`Status::fatal`) only to be closed and started again: it then joins
    /// under a new id, or continues after a recovery.
    pub fn wants_restart(&self) -> bool {
        self.node.place.restarts.load(Ordering::SeqCst)
    }

    /// Stops the member and closes its port and store.
    pub async fn close(&self) {
        self.node.abort_tasks();
        if let Some(raft) = self.node.raft.get()
            && let Err(e) = raft.shutdown().await
        {
            tracing::warn!("could not shut down Raft cleanly: {e}");
        }
        self.node.status.send_modify(|status| status.lead = None);
        let store = self
            .node
            .store
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // Reading or sending a snapshot may hold the store a little longer.
        let Some(store) = store else { return };
        let until = tokio::time::Instant::now() + RELEASE;
        while Arc::strong_count(&store) > 1 && tokio::time::Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn leading(&self) -> Result<&Raft, NotLeading> {
        self.node
            .raft
            .get()
            .ok_or_else(|| not_leading("this node has not joined a Raft group yet"))
    }

    fn addr_of(&self, id: u64) -> Option<String> {
        let Some(raft) = self.node.raft.get() else {
            // A member without a peer port knows the members only from its status.
            let status = self.node.status.latest();
            let mut peers = status.voters.iter().chain(&status.learners);
            return peers.find(|peer| peer.id == id).map(|peer| peer.addr.clone());
        };
        let membership = metrics(raft).membership_config;
        membership.get_node(&id).map(|member| member.addr.clone())
    }
}
