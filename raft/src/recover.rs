//! Recovery after the loss of a majority: turns one surviving node into a group of its own. The store must be
//! closed. A running member that knows its majority to be lost offers it: it creates a file, closes the store when the
//! recovery locks that file, and starts again when the lock is released.
//!
//! The survivor keeps its whole log, including entries that may not have been committed; entries that only the other
//! nodes had are lost. The result is a snapshot with this node as the only member, in a later term and with a later
//! *foundation*. Both sides of a handshake send their foundation and refuse each other if these differ. So the old
//! members cannot count this node's vote or give it theirs if they return; those that connect to it learn that their
//! group was given up, and stop (`exclusion`). Two old members that reach each other but not this node can still elect
//! a leader. The operator therefore has to make sure that the old members are down, and stay down until their Raft
//! directories are removed.
//!
//! The order of the writes makes a crash harmless: first the foundation, from which on no other node counts, then the
//! snapshot, the end of the log and the vote. Running the recovery again completes it.

use matriarch_storage::{Log, Meta, Options, StorageError, Store};
use nix::fcntl::{Flock, FlockArg};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::errors::StartError;
use crate::machine::Machine;
use crate::settings::Settings;
use crate::start::load;
use crate::status::Lead;
use crate::store::log::LogStore;
use crate::store::machine::{load_snapshot, save_snapshot};
use crate::types::{
    GroupIdentity, LogId, Member, Membership, SnapshotMeta, StoredMembership, node_id, random,
};
use crate::wire::envelope::seal;
use crate::wire::stored::{EntryBytes, FormationBytes, LogIdBytes, NodeBytes, PayloadBytes, VoteBytes};

/// The file by which a running member offers its store.
const OFFER: &str = "majority-lost";
/// Pause between two attempts to get a lock.
const POLL: Duration = Duration::from_millis(200);
/// Attempts of a recovery to open an offered store: one minute, in which the member stops.
const RELEASE_POLLS: u32 = 300;
/// Attempts of a starting member to find the recovery finished: ten minutes, in which an operator confirms it.
const RECOVERY_POLLS: u32 = 3_000;

/// The result of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// This node's Raft id, which does not change.
    pub id: u64,
    /// Addresses of the members that were given up.
    pub given_up: Vec<String>,
    /// Index of the last log entry.
    pub last_log: u64,
}

/// Rewrites the store of `settings`. First the whole log is applied to `machine`. Then `edit` receives the expected
/// result and the machine's state, and returns the initial state of the new group, or an error: then nothing is
/// changed.
pub fn recover(
    settings: &Settings,
    mut machine: Box<dyn Machine>,
    edit: impl FnOnce(&Recovered, Vec<u8>) -> Result<Vec<u8>, String>,
) -> Result<Recovered, StartError> {
    let unusable = |why: String| StartError::Store {
        dir: settings.data_dir.clone(),
        why,
    };
    let failed = |e: std::io::Error| unusable(e.to_string());
    if settings.self_addr.is_empty() {
        return Err(unusable(
            "a node without raft.self_addr is not a voter and has no Raft state to recover from".to_owned(),
        ));
    }
    if crate::exclusion::is_rejoining(&settings.data_dir).map_err(failed)? {
        return Err(unusable(
            "it is known to be out of date. Hint: run the recovery on another node".to_owned(),
        ));
    }
    if !settings.data_dir.join("identity").exists() {
        return Err(unusable(
            "it does not exist, so this node is not a member of any Raft group".to_owned(),
        ));
    }
    // Declared first, so that the store is closed before the lock is released.
    let taken = take_offer(&settings.data_dir).map_err(failed)?;
    let store = open_released(settings, taken.is_some()).map_err(|e| unusable(e.to_string()))?;
    let record = load::<NodeBytes>(store.as_ref(), Meta::Node).map_err(failed)?;
    let formation = load::<FormationBytes>(store.as_ref(), Meta::Formation).map_err(failed)?;
    let mut record = record
        .filter(|record| record.admitted || formation.is_some())
        .ok_or_else(|| unusable("this node has never been a member of a Raft group".to_owned()))?;
    if record.addr != settings.self_addr {
        let why = format!(
            "it belongs to {}, but raft.self_addr is {}. Hint: restore the previous address",
            record.addr, settings.self_addr
        );
        return Err(unusable(why));
    }
    let incarnation = if formation.is_some() {
        0
    } else {
        record.incarnation
    };
    let id = node_id(&settings.cluster, &record.addr, incarnation);
    let (last, membership) = replay(store.as_ref(), machine.as_mut()).map_err(failed)?;
    let vote = LogStore::new(store.clone()).stored_vote().map_err(failed)?;
    let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.term) + 1;
    let last = LogIdBytes {
        term,
        node: id,
        index: last.index + 1,
    };
    let foundation = GroupIdentity {
        recoveries: record.foundation.recoveries.saturating_add(1),
        salt: u32::from_le_bytes(random().map_err(failed)?),
        ..record.foundation
    };
    let member = Member {
        addr: record.addr.clone(),
        incarnation,
        generation: if formation.is_some() { 0 } else { record.generation },
    };
    let alone = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]));
    let alone = alone.map_err(|e| unusable(e.to_string()))?;
    let at = LogId::from(last.clone());
    let meta = SnapshotMeta {
        last_log_id: Some(at),
        last_membership: StoredMembership::new(Some(at), alone),
    };
    let recovered = Recovered {
        id,
        given_up: others(&membership, id),
        last_log: last.index,
    };
    let state = edit(&recovered, machine.snapshot()).map_err(StartError::Declined)?;
    record.foundation = foundation;
    let put = |key: Meta, bytes: Vec<u8>| store.put(key, bytes).map_err(|e| unusable(e.to_string()));
    put(Meta::Node, seal(&record).map_err(|e| unusable(e.to_string()))?)?;
    save_snapshot(store.as_ref(), &meta, &state).map_err(failed)?;
    let pointer = seal(&last).map_err(|e| unusable(e.to_string()))?;
    store
        .purge_to(last.index, pointer.clone())
        .map_err(|e| unusable(e.to_string()))?;
    put(Meta::Committed, pointer)?;
    let vote = VoteBytes {
        term,
        node: id,
        committed: false,
    };
    put(Meta::Vote, seal(&vote).map_err(|e| unusable(e.to_string()))?)?;
    if let Err(e) = std::fs::remove_file(settings.data_dir.join(crate::exclusion::FORKED))
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(failed(e));
    }
    Ok(recovered)
}

/// Creates or removes the offer. Returns whether a recovery is waiting for the store; blocking.
pub(crate) fn offer(dir: &Path, is_offered: bool) -> io::Result<bool> {
    let path = dir.join(OFFER);
    let file = File::options().append(true).create(is_offered).open(&path);
    let file = match file {
        Err(e) if e.kind() == ErrorKind::NotFound && !is_offered => return Ok(false),
        file => file?,
    };
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(_) if is_offered => Ok(false),
        Ok(_lock) => std::fs::remove_file(path).map(|()| false),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(true),
        Err((_, e)) => Err(e.into()),
    }
}

/// Waits until no recovery works on the store in `dir`, and removes the offer.
pub(crate) async fn await_end(dir: &Path) -> Result<(), StartError> {
    let unusable = |why: String| StartError::Store {
        dir: dir.to_owned(),
        why,
    };
    for _ in 0..RECOVERY_POLLS {
        if !offer(dir, false).map_err(|e| unusable(e.to_string()))? {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
    Err(unusable("`matriarch recover` is still running".to_owned()))
}

/// Locks the offer, if there is one.
fn take_offer(dir: &Path) -> io::Result<Option<Flock<File>>> {
    let file = match File::options().append(true).open(dir.join(OFFER)) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut attempt = Flock::lock(file, FlockArg::LockExclusiveNonblock);
    // The member holds the lock for a moment whenever it checks it.
    if let Err((file, _)) = attempt {
        std::thread::sleep(POLL);
        attempt = Flock::lock(file, FlockArg::LockExclusiveNonblock);
    }
    attempt.map(Some).map_err(|(_, e)| e.into())
}

/// Opens the store; if it was offered, waits until the member has closed it.
fn open_released(settings: &Settings, was_offered: bool) -> Result<Arc<dyn Log>, StorageError> {
    let mut polls = if was_offered { RELEASE_POLLS } else { 0 };
    loop {
        match Store::open(&settings.data_dir, &settings.cluster, Options::default()) {
            Ok(store) => return Ok(Arc::new(store)),
            Err(StorageError::Locked { .. }) if polls > 0 => polls -= 1,
            Err(e) => return Err(e),
        }
        std::thread::sleep(POLL);
    }
}

fn others(membership: &Membership, id: u64) -> Vec<String> {
    let others = membership.nodes().filter(|(other, _)| **other != id);
    others.map(|(_, member)| member.addr.clone()).collect()
}

/// Applies the stored snapshot and log to `machine`. Returns the last log id and the newest membership.
fn replay(store: &dyn Log, machine: &mut dyn Machine) -> std::io::Result<(LogIdBytes, Membership)> {
    let halted = |halt: crate::machine::Halt| std::io::Error::other(halt.why);
    let mut last = LogIdBytes {
        term: 0,
        node: 0,
        index: 0,
    };
    let mut membership = Membership::default();
    let mut from = 0;
    if let Some(snapshot) = load_snapshot(store)? {
        machine.restore(&snapshot.snapshot).map_err(halted)?;
        membership = snapshot.meta.last_membership.membership().clone();
        if let Some(at) = &snapshot.meta.last_log_id {
            last = at.into();
            from = at.index + 1;
        }
    }
    for (_, bytes) in store
        .read(from, u64::MAX, usize::MAX)
        .map_err(std::io::Error::other)?
    {
        let entry: EntryBytes = crate::wire::envelope::open(&bytes)?;
        let lead = Lead {
            term: entry.id.term,
            node: entry.id.node,
        };
        match entry.payload {
            PayloadBytes::Blank => {}
            PayloadBytes::Command(command) => {
                machine.apply(lead, &command).map_err(halted)?;
            }
            PayloadBytes::Membership(found) => membership = found.try_into()?,
        }
        last = entry.id;
    }
    Ok((last, membership))
}
