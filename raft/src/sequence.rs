//! Detects a store that was restored from an older copy, such as a snapshot of its machine.
//!
//! Such a store has forgotten votes and acknowledgements, so its id must not count again. Only other nodes can know
//! this. There are two kinds of evidence:
//!
//! - Each member increments a *sequence number* once a second, makes it durable, and only then sends it to the other
//!   members, which store the highest one they have received (`monitor`). Every handshake compares the numbers before
//!   any request is served.
//! - A leader remembers what each follower has acknowledged to it. A follower that lacks such an entry is recorded
//!   with the highest possible number. This covers copies that are less than a second old.
//!
//! A node always checks itself: it is reverted if a peer remembers a higher number than the node has *now*. An intact
//! store never has a lower number than it has sent, so delayed or reordered messages cause no false alarm.
//!
//! The numbers have a file of their own, one sector that is overwritten in place like PostgreSQL's control file. That
//! needs no free disk space, and a failed write only keeps the number from advancing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::types::Vote;
use crate::wire::envelope::{open, seal};
use crate::wire::message::Numbers;
use crate::wire::stored::SequenceBytes;

/// The file's name in the Raft directory.
const FILE: &str = "sequence";
/// The file's size in bytes: two for the length of the value, the value, and padding.
const SECTOR: usize = 512;
/// Maximum number of peers whose numbers fit into the file.
const MAX_PEERS: usize = 24;

/// This store's sequence number, and what it knows of its peers' stores.
#[derive(Default)]
pub(crate) struct Sequence {
    /// `None` in a process that has no store.
    file: Option<File>,
    numbers: Mutex<SequenceBytes>,
    /// By follower: the highest index that it acknowledged to this node, and the vote of that leadership.
    acknowledged: Mutex<BTreeMap<u64, (Vote, u64)>>,
    reverted: AtomicBool,
    /// Notified when a follower is found to have lost entries; it has to be informed at once.
    pub(crate) found_loss: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sequence {
    /// Opens the file in `dir`. It is emptied unless the store belongs to a group. A missing or damaged file counts as
    /// number 0, so the node is treated as reverted if a peer remembers more.
    pub(crate) fn open(dir: &Path, in_group: bool) -> io::Result<Sequence> {
        let mut file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(!in_group)
            .open(dir.join(FILE))?;
        // A process that crashed may have written a number without syncing it.
        file.sync_all()?;
        File::open(dir)?.sync_all()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let value = bytes
            .split_first_chunk::<2>()
            .and_then(|(length, rest)| rest.get(..usize::from(u16::from_le_bytes(*length))));
        let numbers = value.and_then(|value| open(value).ok());
        Ok(Sequence {
            file: Some(file),
            numbers: Mutex::new(numbers.unwrap_or_default()),
            ..Sequence::default()
        })
    }

    /// Returns the numbers to send to a peer.
    pub(crate) fn numbers_for(&self, peer: u64) -> Numbers {
        let numbers = lock(&self.numbers);
        Numbers {
            own: numbers.own,
            yours: numbers.peers.get(&peer).copied().unwrap_or(0),
        }
    }

    /// Records a number that a peer has sent.
    pub(crate) fn record(&self, peer: u64, number: u64) {
        let mut numbers = lock(&self.numbers);
        let known = numbers.peers.entry(peer).or_default();
        *known = number.max(*known);
    }

    /// Compares this store's number with the one that a peer remembers. Returns whether the store was reverted.
    pub(crate) fn check(&self, remembered: u64) -> bool {
        if remembered > lock(&self.numbers).own {
            self.reverted.store(true, Ordering::SeqCst);
        }
        self.is_reverted()
    }

    /// Returns whether this store is known to be reverted. The node then sends and answers nothing.
    pub(crate) fn is_reverted(&self) -> bool {
        self.reverted.load(Ordering::SeqCst)
    }

    /// Increments the number and stores it with the peers' numbers; blocking. `members` are kept if not all peers fit.
    pub(crate) fn advance(&self, members: &BTreeSet<u64>) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let next = {
            let mut numbers = lock(&self.numbers);
            if numbers.peers.len() > MAX_PEERS {
                numbers.peers.retain(|id, _| members.contains(id));
            }
            let peers = numbers.peers.iter().take(MAX_PEERS);
            SequenceBytes {
                own: numbers.own + 1,
                peers: peers.map(|(id, number)| (*id, *number)).collect(),
            }
        };
        let value = seal(&next)?;
        let length = u16::try_from(value.len()).map_err(io::Error::other)?;
        let mut bytes = [length.to_le_bytes().as_slice(), &value].concat();
        bytes.resize(SECTOR, 0);
        file.write_all_at(&bytes, 0)?;
        file.sync_data()?;
        lock(&self.numbers).own = next.own;
        Ok(())
    }

    /// Returns the highest index that a follower has acknowledged to this node under `vote`.
    pub(crate) fn acknowledged(&self, follower: u64, vote: &Vote) -> Option<u64> {
        let all = lock(&self.acknowledged);
        let (under, index) = all.get(&follower)?;
        (under == vote).then_some(*index)
    }

    /// Records a follower's acknowledgement of all entries up to `index`.
    pub(crate) fn acknowledge(&self, follower: u64, vote: &Vote, index: u64) {
        let mut all = lock(&self.acknowledged);
        all.retain(|_, (under, _)| under == vote);
        let (_, known) = all.entry(follower).or_insert((*vote, index));
        *known = index.max(*known);
    }

    /// Records that a follower lacks an entry that it has acknowledged.
    pub(crate) fn record_loss(&self, follower: u64) {
        if lock(&self.numbers).peers.insert(follower, u64::MAX) != Some(u64::MAX) {
            self.found_loss.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_survive_a_restart_and_only_a_higher_one_means_reverted() {
        let dir = tempfile::tempdir().unwrap();
        let sequence = Sequence::open(dir.path(), false).unwrap();
        let members: BTreeSet<u64> = (0..MAX_PEERS as u64).map(|i| u64::MAX - i).collect();
        for id in members.iter().chain(&[1, 2]) {
            sequence.record(*id, u64::MAX - 1);
            sequence.record(*id, 3);
        }
        sequence.advance(&members).unwrap();
        sequence.advance(&members).unwrap();
        let sequence = Sequence::open(dir.path(), true).unwrap();
        let numbers = sequence.numbers_for(u64::MAX);
        assert_eq!((numbers.own, numbers.yours), (2, u64::MAX - 1));
        assert!(!sequence.check(1) && !sequence.check(2));
        assert!(sequence.check(3) && sequence.check(0));
        let emptied = Sequence::open(dir.path(), false).unwrap();
        assert_eq!(emptied.numbers_for(u64::MAX), Numbers::default());
    }
}
