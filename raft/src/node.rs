//! The state shared by all tasks of a running member.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use matriarch_storage::Log;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::exclusion::{self, LastExclusion};
use crate::hosts::Hosts;
use crate::machine::{Inbox, Peer};
use crate::net::auth::Credentials;
use crate::net::pool::{Exclusion, Pools};
use crate::net::throttle::Throttle;
use crate::rebootstrap::Search;
use crate::sequence::Sequence;
use crate::settings::Settings;
use crate::status::{Conflict, Status};
use crate::types::{GroupIdentity, Identity, Member, Raft, StoredMembership, metrics};
use crate::wire::message::{Acceptance, GroupState, Hello, Lane, Numbers};
use crate::wire::stored::FormationBytes;
use matriarch_watch::Latest;

/// A node's place in its group: who it is there, what its peers are called, and why it takes no part, if so. Shared with its
/// connections, which learn of all three.
#[derive(Default)]
pub(crate) struct Place {
    pub(crate) identity: Arc<RwLock<Identity>>,
    /// Member names by id, from authenticated handshakes.
    names: Mutex<HashMap<u64, String>>,
    /// The reason why this node stopped permanently, where openraft does not know it.
    pub(crate) fatal: OnceLock<String>,
    /// The group's message that this node is excluded.
    pub(crate) expelled: LastExclusion,
    /// Whether the node has stopped, and continues if it is started again.
    pub(crate) restarts: AtomicBool,
    pub(crate) sequence: Arc<Sequence>,
    conflict: Mutex<Option<Conflict>>,
    /// Notified when something shown in `Status` changes outside openraft.
    pub(crate) changed: Notify,
}

impl Place {
    pub(crate) fn new(foundation: GroupIdentity, sequence: Arc<Sequence>) -> Place {
        let identity = Identity {
            foundation,
            ..Identity::default()
        };
        Place {
            identity: Arc::new(RwLock::new(identity)),
            sequence,
            ..Place::default()
        }
    }

    /// Returns this node's identity; the id is 0 until it is known.
    pub(crate) fn identity(&self) -> Identity {
        *self.identity.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets this node's identity.
    pub(crate) fn set_identity(&self, identity: Identity) {
        *self.identity.write().unwrap_or_else(PoisonError::into_inner) = identity;
        self.changed.notify_one();
    }

    /// Stops this node permanently for a reason that openraft does not know.
    pub(crate) fn set_fatal(&self, why: String) {
        tracing::error!("{why}");
        let _ = self.fatal.set(why);
        self.changed.notify_one();
    }

    /// Records that the group excludes this node.
    pub(crate) fn exclude(&self, settings: &Settings, exclusion: &Exclusion) {
        exclusion::exclude(settings, self, exclusion);
        self.changed.notify_one();
    }

    /// Returns the problem that needs an operator, if there is one.
    pub(crate) fn conflict(&self) -> Option<Conflict> {
        lock(&self.conflict).clone()
    }

    /// Sets or clears that problem.
    pub(crate) fn set_conflict(&self, conflict: Option<Conflict>) {
        if std::mem::replace(&mut *lock(&self.conflict), conflict.clone()) != conflict {
            self.changed.notify_one();
        }
    }

    /// Records the name of an authenticated peer and triggers an update of `Status` if it is new.
    pub(crate) fn introduce(&self, peer: Peer) {
        if peer.id == 0 {
            return;
        }
        let mut names = lock(&self.names);
        if names.get(&peer.id) != Some(&peer.name) {
            names.insert(peer.id, peer.name);
            self.changed.notify_one();
        }
    }
}

/// A running member; `Group` is the public handle to it.
pub(crate) struct Node {
    pub(crate) settings: Settings,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) throttle: Throttle,
    pub(crate) inbox: Arc<dyn Inbox>,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) place: Arc<Place>,
    /// Addresses of all founders of the configured group, sorted.
    pub(crate) founders: Vec<String>,
    /// The incarnation with which this store would join a group.
    pub(crate) claim: u64,
    /// This node's proposal for the identity of a new group. It is generated at every start, so that no copy of a store
    /// proposes the same.
    pub(crate) origin: u64,
    pub(crate) raft: OnceLock<Raft>,
    /// Index of the last entry that was in the log when openraft started.
    pub(crate) loaded: OnceLock<u64>,
    pub(crate) formation: OnceLock<FormationBytes>,
    /// The store shows that this node belongs to a group, even if openraft has not started yet.
    pub(crate) in_group: AtomicBool,
    /// Time of the last accepted message from a leader.
    last_leader_contact: Mutex<Option<Instant>>,
    /// Notified when openraft's state, vote or membership may have changed. Its own channels also report every heartbeat.
    pub(crate) raft_changed: Notify,
    /// This node leads without a quorum and sends no heartbeats at present (`timers`).
    pub(crate) heartbeats_paused: AtomicBool,
    /// The search for a group: what the operator sees of it, and the operator's decision.
    pub(crate) search: Search,
    pub(crate) hosts: Arc<Hosts>,
    pub(crate) store: Mutex<Option<Arc<dyn Log>>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

/// The arguments of [`Node::new`].
pub(crate) struct Parts {
    pub(crate) settings: Settings,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) inbox: Arc<dyn Inbox>,
    pub(crate) place: Arc<Place>,
    pub(crate) founders: Vec<String>,
    pub(crate) claim: u64,
    pub(crate) origin: u64,
    pub(crate) store: Arc<dyn Log>,
    pub(crate) hosts: Arc<Hosts>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Node {
    pub(crate) fn new(parts: Parts) -> Node {
        Node {
            settings: parts.settings,
            credentials: parts.credentials,
            pools: parts.pools,
            throttle: Throttle::default(),
            inbox: parts.inbox,
            status: watch::channel(Status::default()).0,
            place: parts.place,
            founders: parts.founders,
            claim: parts.claim,
            origin: parts.origin,
            raft: OnceLock::new(),
            loaded: OnceLock::new(),
            formation: OnceLock::new(),
            in_group: AtomicBool::new(false),
            last_leader_contact: Mutex::default(),
            raft_changed: Notify::new(),
            heartbeats_paused: AtomicBool::new(false),
            search: Search::default(),
            hosts: parts.hosts,
            store: Mutex::new(Some(parts.store)),
            tasks: Mutex::default(),
        }
    }

    /// Adds a host that another member named as a member's.
    pub(crate) fn add_host(&self, addr: &str) {
        self.hosts.add_leader(addr, Instant::now());
    }

    /// Spawns a background task that `close` aborts.
    pub(crate) fn spawn<F>(&self, future: F) -> JoinHandle<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = tokio::spawn(future);
        lock(&self.tasks).push(task.abort_handle());
        task
    }

    /// Aborts all background tasks.
    pub(crate) fn abort_tasks(&self) {
        for task in lock(&self.tasks).drain(..) {
            task.abort();
        }
    }

    /// Returns the store; an error after `close`.
    pub(crate) fn store(&self) -> std::io::Result<Arc<dyn Log>> {
        lock(&self.store)
            .clone()
            .ok_or_else(|| std::io::Error::other("the Raft store is closed"))
    }

    /// Records an accepted message of a leader. `at` is a time before openraft processed the message.
    pub(crate) fn record_leader_contact(&self, at: Instant) {
        *lock(&self.last_leader_contact) = Some(at);
    }

    /// Time of the last accepted message from a leader.
    pub(crate) fn last_leader_contact(&self) -> Option<Instant> {
        *lock(&self.last_leader_contact)
    }

    /// Returns the newest known committed membership.
    pub(crate) fn membership(&self) -> Option<Arc<StoredMembership>> {
        self.raft
            .get()
            .map(|raft| metrics(raft).committed_membership_config)
    }

    /// Converts a member of the membership to a `Peer`.
    pub(crate) fn peer(&self, id: u64, member: &Member) -> Peer {
        let name = if id == self.place.identity().id {
            self.settings.name.clone()
        } else {
            lock(&self.place.names).get(&id).cloned().unwrap_or_default()
        };
        Peer {
            id,
            name,
            addr: member.addr.clone(),
        }
    }

    /// Returns this member's view of its group.
    pub(crate) fn group_state(&self) -> GroupState {
        let status = self.status.latest();
        let timeout = Duration::from_millis(self.settings.election_max_ms);
        // The stored commit index may be stale, so a restarted node may not have applied all that it knew.
        let has_applied = self.loaded.get().is_none_or(|last| status.applied >= *last);
        GroupState {
            foundation: self.place.identity().foundation,
            active: status.lead.is_some()
                || self
                    .last_leader_contact()
                    .is_some_and(|at| at.elapsed() < timeout),
            vacant: self.settings.may_form && has_applied && self.inbox.is_vacant(),
            conflict: self.place.conflict(),
        }
    }

    /// Records the sequence numbers that a member of this group has sent, and excludes this node if they show that its
    /// store was reverted.
    pub(crate) fn compare_numbers(&self, id: u64, addr: &str, numbers: Numbers) {
        self.place.sequence.record(id, numbers.own);
        if self.place.sequence.check(numbers.yours) {
            let at = addr.to_owned();
            self.place.exclude(&self.settings, &Exclusion::Reverted { at });
        }
    }

    /// Decides whether an authenticated caller may use this connection.
    pub(crate) fn accept(&self, hello: &Hello) -> Acceptance {
        if hello.lane == Lane::Survey {
            return Acceptance::Yes;
        }
        let me = self.place.identity();
        let are_members = hello.foundation.is_known() && me.foundation.is_known();
        if are_members && hello.foundation != me.foundation {
            if hello.foundation.supersedes(me.foundation) {
                let at = hello.addr.clone();
                self.place.exclude(&self.settings, &Exclusion::GivenUp { at });
            }
            return Acceptance::Foreign;
        }
        if hello.to != 0 && hello.to != me.id {
            // A founder is called by its id before it knows that the group was formed.
            return if me.id == 0 {
                Acceptance::NotReady
            } else {
                Acceptance::OtherId
            };
        }
        let mut remembered = 0;
        if are_members && hello.id != 0 {
            self.compare_numbers(hello.id, &hello.addr, hello.numbers);
            remembered = self.place.sequence.numbers_for(hello.id).yours;
        }
        if !matches!(hello.lane, Lane::Message | Lane::Report)
            && (hello.to == 0 || hello.id == 0 || self.raft.get().is_none())
        {
            return Acceptance::NotReady;
        }
        match self.membership() {
            Some(membership) if is_replaced(&membership, hello) => Acceptance::Replaced,
            _ if remembered > hello.numbers.own => Acceptance::Behind(remembered),
            _ => Acceptance::Yes,
        }
    }
}

/// Returns whether the caller's id was replaced: the membership has a newer id with its address. A membership that
/// merely lacks the caller proves nothing, because it may be outdated.
fn is_replaced(membership: &StoredMembership, hello: &Hello) -> bool {
    let newer =
        |id: &u64, m: &Member| m.addr == hello.addr && *id != hello.id && m.generation > hello.generation;
    hello.id != 0
        && membership.get_node(&hello.id).is_none()
        && membership.nodes().any(|(id, m)| newer(id, m))
}
