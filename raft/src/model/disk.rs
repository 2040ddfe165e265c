//! A simulated disk: written data is visible at once, only synced data is certain to survive a crash.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use matriarch_storage::{Done, Entry, Log, Meta, Snapshot, StorageError};
use tokio::time::Instant;

use crate::model::rng::SeededRng;
use crate::model::world::{Mutation, World};
use crate::wire::envelope::open;
use crate::wire::stored::{EntryBytes, LogIdBytes, PayloadBytes, VoteBytes};

/// The content of the disk at one moment.
#[derive(Clone, Default)]
pub(crate) struct Image {
    log: BTreeMap<u64, Vec<u8>>,
    metadata: HashMap<Meta, Vec<u8>>,
    snapshot: Option<Snapshot>,
}

/// A write.
enum Write {
    Append(Vec<Entry>),
    Truncate(u64),
    Purge(u64, Vec<u8>),
    Put(Meta, Vec<u8>),
    Snapshot(Snapshot),
}

impl Image {
    fn apply(&mut self, write: &Write) {
        match write {
            Write::Append(entries) => self.log.extend(entries.iter().cloned()),
            Write::Truncate(from) => drop(self.log.split_off(from)),
            Write::Purge(to, pointer) => {
                self.metadata.insert(Meta::Purged, pointer.clone());
                self.log = self.log.split_off(&(to + 1));
            }
            Write::Put(key, value) => drop(self.metadata.insert(*key, value.clone())),
            Write::Snapshot(snapshot) => self.snapshot = Some(snapshot.clone()),
        }
    }

    fn id_at(&self, index: u64) -> Option<LogIdBytes> {
        let bytes = self.log.get(&index)?;
        Some(open::<EntryBytes>(bytes).unwrap().id)
    }

    /// Returns all commands in the log and the snapshot.
    fn commands(&self) -> Vec<u64> {
        let data = self.snapshot.iter().flat_map(|(_, data)| commands(data));
        let logged = self
            .log
            .values()
            .filter_map(|bytes| match open::<EntryBytes>(bytes).unwrap().payload {
                PayloadBytes::Command(command) => commands(&command).next(),
                _ => None,
            });
        data.chain(logged).collect()
    }
}

/// Decodes a sequence of little-endian numbers.
pub(crate) fn commands(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes)
}

/// The disk of a site; it survives the node's crashes.
#[derive(Default)]
pub(crate) struct Disk(Mutex<State>);

#[derive(Default)]
struct State {
    /// The synced content.
    durable: Image,
    /// Writes that are not synced, oldest first.
    pending: VecDeque<Write>,
    /// Number of all writes, including the pending ones.
    written: u64,
    current: Image,
    /// Callbacks, each with the number of the write it waits for.
    waiting: VecDeque<(u64, Done)>,
    /// Number of crashes. Only a handle that was opened after the last one may read and write.
    life: u64,
    /// No appended entry is synced before this time.
    stalled_until: Option<Instant>,
}

impl State {
    fn write(&mut self, write: Write) -> u64 {
        self.current.apply(&write);
        self.pending.push_back(write);
        self.written += 1;
        self.written
    }

    /// Syncs all writes up to this number. Returns the callbacks to call, in order.
    fn sync(&mut self, upto: u64) -> Vec<Done> {
        while self.written - (self.pending.len() as u64) < upto {
            let write = self.pending.pop_front().unwrap();
            self.durable.apply(&write);
        }
        let synced = self.waiting.partition_point(|(write, _)| *write <= upto);
        self.waiting.drain(..synced).map(|(_, done)| done).collect()
    }
}

impl Disk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Crashes the node. A random prefix of the unsynced writes survives.
    pub(crate) fn crash(&self, rng: &mut SeededRng) {
        let mut state = self.state();
        let kept = rng.within(0, state.pending.len() as u64);
        let upto = state.written - (state.pending.len() as u64) + kept;
        state.sync(upto);
        state.pending.clear();
        state.current = state.durable.clone();
        state.life += 1;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting
            .into_iter()
            .for_each(|(_, done)| done(Err(StorageError::Closed)));
    }

    /// Delays the sync of the entries that are appended during this time until its end.
    pub(crate) fn stall(&self, duration: Duration) {
        self.state().stalled_until = Some(Instant::now() + duration);
    }

    /// Replaces the disk by an empty one.
    pub(crate) fn wipe(&self) {
        let mut state = self.state();
        state.durable = Default::default();
        state.current = Default::default();
        state.pending.clear();
    }

    pub(crate) fn open(self: &Arc<Self>, world: Arc<World>, site: usize) -> Handle {
        let life = self.state().life;
        Handle {
            disk: self.clone(),
            world,
            site,
            life,
        }
    }
}

/// The disk as seen by the node between two crashes.
pub(crate) struct Handle {
    disk: Arc<Disk>,
    world: Arc<World>,
    site: usize,
    life: u64,
}

impl Handle {
    fn alive(&self) -> Result<MutexGuard<'_, State>, StorageError> {
        let state = self.disk.state();
        if state.life == self.life {
            Ok(state)
        } else {
            Err(StorageError::Closed)
        }
    }

    fn durably(&self, write: Write) -> Result<(), StorageError> {
        let mut state = self.alive()?;
        let number = state.write(write);
        let callbacks = state.sync(number);
        drop(state);
        callbacks.into_iter().for_each(|done| done(Ok(())));
        Ok(())
    }

    /// Reports entries to the checker before they are written.
    fn report(&self, state: &State, entries: &[Entry]) {
        let own = self.world.id_of(self.site);
        let vote = state.current.metadata.get(&Meta::Vote);
        let vote = vote.map(|bytes| open::<VoteBytes>(bytes).unwrap());
        let mut checker = self.world.checker();
        let mut before = None;
        for (index, bytes) in entries {
            let entry: EntryBytes = open(bytes).unwrap();
            let previous = before
                .take()
                .or_else(|| state.current.id_at(index.wrapping_sub(1)));
            let by_itself = vote
                .as_ref()
                .is_some_and(|v| (v.term, v.node) == (entry.id.term, entry.id.node) && v.node == own);
            if by_itself && entry.payload == PayloadBytes::Blank {
                checker.begins_leading(&entry.id, state.current.commands());
            }
            before = Some(entry.id.clone());
            checker.appended(self.site, entry, previous);
        }
    }
}

impl Log for Handle {
    fn append(&self, entries: Vec<Entry>, done: Done) {
        let mut state = match self.alive() {
            Ok(state) => state,
            Err(e) => return done(Err(e)),
        };
        self.report(&state, &entries);
        let number = state.write(Write::Append(entries));
        if self.world.mutation == Mutation::AnswersBeforeSync {
            drop(state);
            return done(Ok(()));
        }
        state.waiting.push_back((number, done));
        let stalled = state
            .stalled_until
            .map_or(Duration::ZERO, |end| end - Instant::now());
        drop(state);
        let pause = Duration::from_millis(self.world.rng().within(0, 4));
        let disk = self.disk.clone();
        let life = self.life;
        tokio::spawn(async move {
            tokio::time::sleep(stalled + pause).await;
            let mut state = disk.state();
            if state.life == life {
                let callbacks = state.sync(number);
                drop(state);
                callbacks.into_iter().for_each(|done| done(Ok(())));
            }
        });
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let state = self.alive()?;
        let mut room = max_bytes;
        let fits = |(_, bytes): &(&u64, &Vec<u8>)| {
            let fits = room == max_bytes || bytes.len() <= room;
            room = room.saturating_sub(bytes.len());
            fits
        };
        let range = state.current.log.range(from..to.max(from)).take_while(fits);
        Ok(range.map(|(index, bytes)| (*index, bytes.clone())).collect())
    }

    fn last(&self) -> Result<Option<Entry>, StorageError> {
        let state = self.alive()?;
        Ok(state.current.log.last_key_value().map(|(i, b)| (*i, b.clone())))
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.durably(Write::Truncate(index))
    }

    fn purge_to(&self, index: u64, pointer: Vec<u8>) -> Result<(), StorageError> {
        self.durably(Write::Purge(index, pointer))
    }

    fn put(&self, key: Meta, value: Vec<u8>) -> Result<(), StorageError> {
        if key == Meta::Vote {
            drop(self.alive()?);
            let vote: VoteBytes = open(&value).unwrap();
            self.world.checker().voted(self.site, &vote);
            if vote.node != self.world.id_of(self.site) {
                self.world.voted(self.site);
            }
            if self.world.mutation == Mutation::VoteNotSynced {
                return self.put_lazy(key, value);
            }
        }
        self.durably(Write::Put(key, value))
    }

    fn put_lazy(&self, key: Meta, value: Vec<u8>) -> Result<(), StorageError> {
        self.alive()?.write(Write::Put(key, value));
        Ok(())
    }

    fn get(&self, key: Meta) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.alive()?.current.metadata.get(&key).cloned())
    }

    fn save_snapshot(&self, meta: &[u8], data: &[u8]) -> Result<(), StorageError> {
        self.durably(Write::Snapshot((meta.to_vec(), data.to_vec())))
    }

    fn load_snapshot(&self) -> Result<Option<Snapshot>, StorageError> {
        Ok(self.alive()?.current.snapshot.clone())
    }

    fn sync(&self) -> Result<(), StorageError> {
        let mut state = self.alive()?;
        let upto = state.written;
        let callbacks = state.sync(upto);
        drop(state);
        callbacks.into_iter().for_each(|done| done(Ok(())));
        Ok(())
    }
}
