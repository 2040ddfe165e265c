//! Forming or joining a group, then starting openraft.
//!
//! # Ids
//!
//! An id is a hash of (cluster, address, incarnation). Founders have incarnation 0, so every node can compute the ids
//! of all founders, including absent ones, from its configuration file. (Member names would not do: the file does not
//! contain those of the partners.) A node that joins later has a random incarnation, its *claim*, generated when its store
//! was created. Of two ids with the same address the one admitted later, with the greater generation, is valid.
//!
//! # The identity of a group
//!
//! Founders' ids repeat in every group that is formed at the same addresses, so a group also has a random
//! *foundation*, which every handshake compares. Each empty node proposes one. A founder takes that of a partner that
//! has formed already, otherwise the proposal of the lowest address that is present. Founders that see different
//! partners may choose differently; each store has only one foundation, so at most one of them gains a majority, and
//! the others leave their vacant group for that one (`group_conflict`).
//!
//! # What an empty node does
//!
//! ```text
//! ask all partners for their formation state, repeatedly
//!   a partner is Member ------> it saw this very store when it formed: take the founder's id (see below)
//!                               otherwise: ask the leader for admission, store it durably, start under the new id
//!   none is, all that answer are Empty or Formed with our founders, and with this node they are a majority:
//!                               if all answer, or after waiting 3 s for the rest:
//!                               store Formation durably, start under the founder's id, initialize the founding set
//!   else                        wait
//! ```
//!
//! # Why this is safe
//!
//! - *One group.* Every founder initializes the same set with the same ids, and openraft's first entry is a function of
//!   that set. Any number of founders may do so, in any order: a majority of the set elects one leader. Nodes with a
//!   different list of founders refuse to form a group and log why.
//! - *No double votes.* A node takes the founder's id only after `Formation` is durable in its store, and a store with
//!   `Formation` keeps that id forever. A wiped node has no `Formation`. Either it finds a Member and joins under a new
//!   id, or it finds a Formed partner that remembers another claim for its address, and waits until that partner is a
//!   Member. A partner becomes Member with the first election it sees: before that, no vote or acknowledgement of the
//!   wiped node can have counted in a decision in which this partner took part.
//! - *A slow founder* finds that the others have already elected a leader. The Formation of a Member lists the claims
//!   it saw. If ours is among them, this very store existed then and has not formed since (otherwise it had a
//!   `Formation`), so the founder's id was never used with a store that is now lost.
//! - *One id per address.* Every Raft connection names the id it wants. A leader that still knows the wiped node's old
//!   id is refused, and cannot mistake the empty log for the one it replicated to.
//!
//! # Remaining risk
//!
//! A group is formed by a mere majority; one of these founders loses its store before the absent founder first starts,
//! while the other one is down. Then no node that remembers the group can be asked. `Settings::may_form` = false closes
//! this gap where something other than the store remembers the group (the marker in the data directory): such a node
//! answers `Joiner`, never forms a group, and prevents the nodes it answers from forming one. Blank machines in place of
//! a majority do form a second group. It has another foundation, so the two never mix (`group_conflict`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use matriarch_storage::Meta;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::backoff::Backoff;
use crate::discovery::{EmptyNode, Outcome};
use crate::group_conflict::{self, Answers, Finding};
use crate::machine::Machine;
use crate::net::pool::Exclusion;
use crate::net::raft::Network;
use crate::node::Node;
use crate::rebootstrap;
use crate::store::log::LogStore;
use crate::store::machine::{StateMachine, blocking};
use crate::types::{GroupIdentity, Identity, Member, Raft, node_id};
use crate::wire::envelope::{Sealed, seal};
use crate::wire::message::{FormationState, JoinAnswer, Lane, Request, Response};
use crate::wire::stored::{FormationBytes, NodeBytes};

/// How long a majority of the founders waits for the rest before it forms the group.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Shortest and longest pause between two rounds of requests; the pause doubles.
const ROUND: Backoff = Backoff {
    min: Duration::from_millis(100),
    max: Duration::from_millis(500),
};
/// Duration after which a search is shown to the operator. When all machines start at once, the group forms sooner.
const SHOW_AFTER: Duration = Duration::from_secs(5);
/// Deadline of a request for a partner's formation state.
const ASK: Duration = Duration::from_millis(500);
/// Deadline of a request for admission, which waits for a quorum.
const ADMISSION: Duration = Duration::from_secs(4);
/// Log entries between two snapshots. A start applies up to this many again, and on the primary it must end before the lease does.
const SNAPSHOT_EVERY: u64 = if cfg!(test) { 60 } else { 100 };
/// Entries before a snapshot that stay in the log. A follower that is behind by fewer has its log compared with the leader's.
const KEPT: u64 = if cfg!(test) { 12 } else { 1_000 };

/// The contents of the store at the start.
pub(crate) struct StoredState {
    pub(crate) record: NodeBytes,
    pub(crate) formation: Option<FormationBytes>,
}

impl StoredState {
    /// Returns whether the node belongs to a group.
    pub(crate) fn in_group(&self) -> bool {
        self.record.admitted || self.formation.is_some()
    }
}

/// Determines this node's identity, then starts openraft. Runs in the background.
pub(crate) async fn enter(node: Arc<Node>, machine: Box<dyn Machine>, known: StoredState) {
    if known.record.addr != node.settings.self_addr {
        return relocate(&node, &known.record).await;
    }
    if known.in_group() && !may_start(&node).await {
        return;
    }
    let entered = match known {
        StoredState {
            formation: Some(formation),
            record,
        } => found(&node, machine, formation, &record).await,
        StoredState { record, .. } if record.admitted => {
            start_raft(&node, machine, identity(&node, &record)).await
        }
        StoredState { record, .. } => seek(&node, machine, record).await,
    };
    if let Err(e) = entered {
        node.place
            .set_fatal(format!("this node cannot participate in the Raft group: {e}"));
    }
}

/// Waits until a member whose address has changed can give up its id, which contains the address, and then has it restarted.
///
/// That is safe only if the other voters are a working majority: otherwise the old vote and log may still be needed. An admission
/// proves it, because it is committed. The admitted id is never started, and the next admission at this address replaces it.
async fn relocate(node: &Arc<Node>, record: &NodeBytes) {
    let old = &record.addr;
    let new = &node.settings.self_addr;
    let waiting = format!(
        "raft.self_addr was changed from {old} to {new}; waiting for a majority of the other voters to accept that. Hint: start \
         them, or restore the previous address; only one member can be moved at a time"
    );
    let begun = Instant::now();
    while node.place.fatal.get().is_none() {
        let leader = ask_partners(node)
            .await
            .into_values()
            .find_map(|state| match state {
                FormationState::Member { leader, group, .. } if group.foundation == record.foundation => {
                    leader
                }
                _ => None,
            });
        if let Some(leader) = leader.filter(|leader| leader != old)
            && ask_admission(node, leader, record.incarnation).await.is_some()
        {
            return node
                .place
                .exclude(&node.settings, &Exclusion::Moved { from: old.clone() });
        }
        if begun.elapsed() > SHOW_AFTER {
            rebootstrap::publish(node, Some(waiting.clone()));
            if let Some(suppressed) = node.throttle.admit("relocate") {
                tracing::warn!(suppressed, "{waiting}");
            }
        }
        sleep(ROUND.max).await;
    }
}

/// Waits while another group is in service at the partners' addresses. Returns false if this node's group was given up.
async fn may_start(node: &Arc<Node>) -> bool {
    let mut found_at: Option<Instant> = None;
    while node.place.fatal.get().is_none() {
        let answers = ask_partners(node).await;
        match group_conflict::detect_at_start(&node.settings.self_addr, &node.group_state(), &answers) {
            Some(Finding::Excluded(exclusion)) => node.place.exclude(&node.settings, &exclusion),
            Some(Finding::Conflict(conflict)) => {
                found_at = Some(Instant::now());
                node.place.set_conflict(Some(conflict));
            }
            // The other group may only be electing a leader.
            None if found_at.is_some_and(|at| at.elapsed() < GRACE_PERIOD) => {}
            None => {
                node.place.set_conflict(None);
                return node.place.fatal.get().is_none();
            }
        }
        sleep(ROUND.max).await;
    }
    false
}

fn identity(node: &Node, record: &NodeBytes) -> Identity {
    let id = node_id(&node.settings.cluster, &record.addr, record.incarnation);
    Identity {
        id,
        incarnation: record.incarnation,
        generation: record.generation,
        foundation: record.foundation,
        ..Identity::default()
    }
}

/// Asks the partners until this node is a founder or admitted to a group.
async fn seek(node: &Arc<Node>, machine: Box<dyn Machine>, mut record: NodeBytes) -> std::io::Result<()> {
    let seeker = EmptyNode {
        addr: node.settings.self_addr.clone(),
        founders: node.founders.clone(),
        claim: node.claim,
        origin: node.origin,
        may_form: node.settings.may_form,
    };
    let mut failures = 0_u32;
    let mut majority_since: Option<Instant> = None;
    let begun = Instant::now();
    loop {
        let answers = ask_partners(node).await;
        if node.search.is_bootstrap_requested() && group_conflict::groups(&answers).next().is_none() {
            // This node is the only founder; the others join it.
            let formation = FormationBytes {
                founders: vec![node.settings.self_addr.clone()],
                seen: Vec::new(),
            };
            return form(node, machine, record, formation, GroupIdentity::new(node.origin)).await;
        }
        let conflict = group_conflict::groups(&answers).find_map(|(_, group)| group.conflict.clone());
        node.place.set_conflict(conflict);
        let may_wait = majority_since.is_none_or(|since| since.elapsed() < GRACE_PERIOD);
        let outcome = seeker.decide(&answers, may_wait);
        majority_since = match &outcome {
            Outcome::AwaitFounders => majority_since.or_else(|| Some(Instant::now())),
            _ => None,
        };
        if begun.elapsed() > SHOW_AFTER && matches!(outcome, Outcome::Wait | Outcome::Object(_)) {
            rebootstrap::publish_waiting(node, Some(&answers));
        }
        match outcome {
            Outcome::Form(formation, foundation) => {
                return form(node, machine, record, formation, foundation).await;
            }
            Outcome::Join { leader } => {
                if let Some((generation, foundation)) = ask_admission(node, leader, record.incarnation).await
                {
                    node.place.expelled.set(None);
                    node.place.set_conflict(None);
                    rebootstrap::publish_waiting(node, None);
                    record.generation = generation;
                    record.admitted = true;
                    record.foundation = foundation;
                    node.in_group.store(true, Ordering::SeqCst);
                    put(node, Meta::Node, &record).await?;
                    return start_raft(node, machine, identity(node, &record)).await;
                }
            }
            Outcome::AwaitFounders | Outcome::Wait => {}
            Outcome::Object(why) => {
                if let Some(suppressed) = node.throttle.admit(&why) {
                    tracing::warn!(suppressed, "cannot form a Raft group: {why}");
                }
            }
        }
        failures = failures.saturating_add(1);
        sleep(ROUND.delay(failures)).await;
    }
}

/// Stores the foundation and then the formation, and starts openraft as a founder.
async fn form(
    node: &Arc<Node>,
    machine: Box<dyn Machine>,
    mut record: NodeBytes,
    formation: FormationBytes,
    foundation: GroupIdentity,
) -> std::io::Result<()> {
    rebootstrap::publish_waiting(node, None);
    node.place.set_conflict(None);
    node.in_group.store(true, Ordering::SeqCst);
    record.foundation = foundation;
    put(node, Meta::Node, &record).await?;
    put(node, Meta::Formation, &formation).await?;
    tracing::info!(
        "creating a Raft group of {} (group ID {foundation})",
        formation.founders.join(", ")
    );
    found(node, machine, formation, &record).await
}

/// With certificates and no password, a node that was just admitted may not know the leader as a member yet. Until it
/// knows the members, it learns the leader's host from its partners.
pub(crate) async fn learn_leaders(node: Arc<Node>) {
    if node.settings.tls.is_none() || !node.settings.passwords.is_empty() {
        return;
    }
    while node.inbox.knows(&node.settings.name).is_none() {
        for state in ask_partners(&node).await.into_values() {
            if let FormationState::Member {
                leader: Some(leader), ..
            } = state
            {
                node.add_host(&leader);
            }
        }
        sleep(ROUND.max).await;
    }
}

/// Asks the partners in the settings for their formation state.
pub(crate) async fn ask_partners(node: &Arc<Node>) -> Answers {
    let partners = node
        .founders
        .iter()
        .filter(|addr| **addr != node.settings.self_addr);
    let partners = partners.cloned().collect();
    ask(node, partners).await
}

/// Asks the nodes at these addresses for their formation state, whichever group they belong to.
pub(crate) async fn ask(node: &Arc<Node>, addrs: BTreeSet<String>) -> Answers {
    let mut asked = JoinSet::new();
    for addr in addrs {
        let pool = node.pools.pool(&addr, 0, Lane::Survey);
        let request = Request::Standing {
            founders: node.founders.clone(),
            claim: node.claim,
        };
        asked.spawn(async move { (addr, pool.call(&request, ASK).await) });
    }
    let mut answers = BTreeMap::new();
    while let Some(answer) = asked.join_next().await {
        if let Ok((addr, Ok(Response::Standing(state)))) = answer {
            answers.insert(addr, state);
        }
    }
    answers
}

/// Asks the presumed leader, and the leader it names, for admission. Returns generation and foundation.
async fn ask_admission(node: &Node, mut leader: String, incarnation: u64) -> Option<(u64, GroupIdentity)> {
    for _ in 0..3 {
        node.add_host(&leader);
        let pool = node.pools.pool(&leader, 0, Lane::Message);
        let request = Request::Join {
            addr: node.settings.self_addr.clone(),
            incarnation,
        };
        let why = match pool.call(&request, ADMISSION).await {
            Ok(Response::Join(JoinAnswer::Admitted {
                generation,
                foundation,
            })) => {
                return Some((generation, foundation));
            }
            Ok(Response::Join(JoinAnswer::Elsewhere { leader: Some(other) })) => {
                leader = other;
                continue;
            }
            Ok(Response::Join(JoinAnswer::Elsewhere { leader: None })) => {
                "there is no Raft leader".to_owned()
            }
            Ok(Response::Join(JoinAnswer::Later { why }) | Response::Removed(why)) => why,
            Ok(other) => format!("{other:?}"),
            Err(e) => e.to_string(),
        };
        if let Some(suppressed) = node.throttle.admit("join") {
            tracing::warn!(
                suppressed,
                "not yet admitted to the Raft group by {leader}: {why}"
            );
        }
        return None;
    }
    None
}

async fn put<T: Sealed>(node: &Node, key: Meta, value: &T) -> std::io::Result<()> {
    let store = node.store()?;
    let bytes = seal(value)?;
    blocking(move || store.put(key, bytes).map_err(std::io::Error::other)).await
}

/// Starts openraft as a founder; `formation` is already durable.
async fn found(
    node: &Arc<Node>,
    machine: Box<dyn Machine>,
    formation: FormationBytes,
    record: &NodeBytes,
) -> std::io::Result<()> {
    let cluster = &node.settings.cluster;
    let member = |addr: &String| {
        let member = Member {
            addr: addr.clone(),
            incarnation: 0,
            generation: 0,
        };
        (node_id(cluster, addr, 0), member)
    };
    let members: BTreeMap<u64, Member> = formation.founders.iter().map(member).collect();
    let id = node_id(cluster, &node.settings.self_addr, 0);
    let _ = node.formation.set(formation);
    start_raft(
        node,
        machine,
        Identity {
            id,
            incarnation: 0,
            generation: 0,
            foundation: record.foundation,
            ..Identity::default()
        },
    )
    .await?;
    let Some(raft) = node.raft.get() else {
        return Ok(());
    };
    match raft.initialize(members).await {
        // NotAllowed: the store already contains the group, as in every later start.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(e) => Err(std::io::Error::other(e)),
    }
}

/// Starts openraft under an id that is already durable.
async fn start_raft(node: &Arc<Node>, machine: Box<dyn Machine>, identity: Identity) -> std::io::Result<()> {
    let store = node.store()?;
    let settings = &node.settings;
    let config = config(settings.leader_lease_ms());
    let config = Arc::new(config.validate().map_err(std::io::Error::other)?);
    node.place.set_identity(identity);
    let last = store.last().map_err(std::io::Error::other)?;
    let _ = node.loaded.set(last.map_or(0, |(index, _)| index));
    let network = Network {
        heartbeat: Duration::from_millis(node.settings.heartbeat_ms),
        pools: node.pools.clone(),
        log: LogStore::new(store.clone()),
        sequence: node.place.sequence.clone(),
        append: Duration::from_millis(settings.election_max_ms * 2).max(Duration::from_secs(1)),
    };
    let state = {
        let store = store.clone();
        blocking(move || StateMachine::load(machine, store)).await?
    };
    let log = LogStore::for_node(store, identity.id);
    let raft = Raft::new(identity.id, config, network, log, state).await;
    let _ = node.raft.set(raft.map_err(std::io::Error::other)?);
    node.place.changed.notify_one();
    Ok(())
}

pub(crate) fn config(lease_ms: u64) -> Config {
    Config {
        // Without its timers (see `timers`), these are the deadline of a heartbeat, the deadline of a vote, and the leader's lease.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: lease_ms - 2,
        election_timeout_min: lease_ms - 1,
        election_timeout_max: lease_ms,
        enable_pre_vote: Some(true),
        // A restarted leader has to be elected again.
        enable_leader_restore: Some(false),
        // The default of 200 ms restarts the transfer of large snapshots again and again.
        install_snapshot_timeout: 10_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        max_in_snapshot_log_to_keep: KEPT,
        purge_batch_size: 256,
        // Greater than the snapshot interval; otherwise every short delay of a follower would cost a snapshot.
        replication_lag_threshold: KEPT * 10,
        backoff: Some("50ms 100ms ... 500ms".to_owned()),
        // `timers` pauses the heartbeats of a leader without a quorum. This setting would pause its replication too.
        quorum_loss_probe_interval: None,
        ..Config::default()
    }
}
