//! Log entries in a sled tree, split into pieces so small that sled keeps them in its one synced file.
//!
//! sled moves a page larger than 128 KiB to a separate file, which it never syncs. A leaf holds at most about 17
//! values, so values of at most 4 KiB keep every page in the main file.
//!
//! ```text
//!  key: index (8 bytes, big-endian)               value: head  = number of further pieces (u32) + first bytes
//!  key: index ++ piece number (4, big-endian)     value: the following bytes
//! ```
//! The head is written last and deleted first, and sled recovers a prefix of its history, so no interruption leaves a
//! head without its pieces. Pieces without a head are left over from an interruption: readers skip them, and purging
//! removes them.

use std::path::{Path, PathBuf};

use sled::IVec;

use crate::log::Entry;
use crate::{StorageError, envelope};

/// Maximum number of an entry's bytes in one sled value.
const PIECE_BYTES: usize = 4096;

#[derive(Clone)]
pub(crate) struct Entries {
    tree: sled::Tree,
    path: PathBuf,
}

impl Entries {
    pub(crate) fn new(tree: sled::Tree, path: &Path) -> Self {
        Self {
            tree,
            path: path.to_owned(),
        }
    }

    /// Writes one entry, its head last.
    pub(crate) fn insert(&self, index: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let (first, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES));
        let mut pieces = 0_u32;
        for (number, piece) in (1_u32..).zip(rest.chunks(PIECE_BYTES)) {
            self.put(&piece_key(index, number), piece)?;
            pieces = number;
        }
        let head = [&pieces.to_le_bytes(), first].concat();
        self.put(&index.to_be_bytes(), &head)
    }

    /// See [`crate::Log::read`].
    pub(crate) fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let mut found: Vec<Entry> = Vec::new();
        let mut total = 0_usize;
        if from >= to {
            return Ok(found);
        }
        for item in self.tree.range(from.to_be_bytes()..to.to_be_bytes()) {
            let (key, value) = item.map_err(|error| self.failed("read the Raft log", &error))?;
            let Some(index) = head_index(&key) else { continue };
            if found
                .last()
                .is_some_and(|(last, _)| last.checked_add(1) != Some(index))
            {
                break;
            }
            let bytes = self.assemble(index, &value)?;
            total = total.saturating_add(bytes.len());
            if total > max_bytes && !found.is_empty() {
                break;
            }
            found.push((index, bytes));
        }
        Ok(found)
    }

    /// Returns the last entry.
    pub(crate) fn last(&self) -> Result<Option<Entry>, StorageError> {
        for item in self.tree.iter().rev() {
            let (key, value) = item.map_err(|error| self.failed("read the end of the Raft log", &error))?;
            if let Some(index) = head_index(&key) {
                return Ok(Some((index, self.assemble(index, &value)?)));
            }
        }
        Ok(None)
    }

    /// Removes `index` and all later entries, last one first, so that an interruption leaves no hole.
    pub(crate) fn remove_from(&self, index: u64) -> Result<(), StorageError> {
        let keys = || self.tree.range(index.to_be_bytes()..).keys().rev();
        let is_head = |key: &sled::Result<IVec>| !matches!(key, Ok(key) if head_index(key).is_none());
        self.remove(keys().filter(is_head))?;
        self.remove(keys())
    }

    /// Removes all entries before `index`, first one first.
    pub(crate) fn remove_below(&self, index: u64) -> Result<(), StorageError> {
        self.remove(self.tree.range(..index.to_be_bytes()).keys())
    }

    /// Reads all entries and checks that every value is intact, that no index is missing, and that the log starts at
    /// `floor` if entries were purged.
    pub(crate) fn check(&self, floor: u64) -> Result<(), StorageError> {
        let mut expected = (floor > 0).then_some(floor);
        for item in self.tree.range(floor.to_be_bytes()..) {
            let (key, value) = item.map_err(|error| self.failed("read the Raft log", &error))?;
            let Some(index) = head_index(&key) else { continue };
            if expected.is_some_and(|expected| expected != index) {
                let expected = expected.unwrap_or_default();
                return Err(StorageError::corrupt(
                    &self.path,
                    format!("found Raft log entry {index} where entry {expected} was expected"),
                ));
            }
            self.assemble(index, &value)?;
            expected = index.checked_add(1);
        }
        Ok(())
    }

    fn remove(&self, keys: impl Iterator<Item = sled::Result<IVec>>) -> Result<(), StorageError> {
        for key in keys {
            let removed = key.and_then(|key| self.tree.remove(key));
            removed.map_err(|error| self.failed("truncate the Raft log", &error))?;
        }
        Ok(())
    }

    fn put(&self, key: &[u8], payload: &[u8]) -> Result<(), StorageError> {
        let stored = self.tree.insert(key, envelope::seal(key, payload));
        stored
            .map(drop)
            .map_err(|error| self.failed("append to the Raft log", &error))
    }

    fn assemble(&self, index: u64, head: &[u8]) -> Result<Vec<u8>, StorageError> {
        let what = format!("Raft log entry {index}");
        let payload = envelope::open(&index.to_be_bytes(), head, &self.path, &what)?;
        let Some((pieces, first)) = payload.split_first_chunk::<4>() else {
            return Err(StorageError::corrupt(&self.path, format!("{what} is too short")));
        };
        let mut bytes = first.to_vec();
        for number in 1..=u32::from_le_bytes(*pieces) {
            let key = piece_key(index, number);
            let piece = self
                .tree
                .get(key)
                .map_err(|error| self.failed("read the Raft log", &error))?;
            let Some(piece) = piece else {
                return Err(StorageError::corrupt(
                    &self.path,
                    format!("chunk {number} of {what} is missing"),
                ));
            };
            bytes.extend_from_slice(envelope::open(&key, &piece, &self.path, &what)?);
        }
        Ok(bytes)
    }

    fn failed(&self, what: &str, error: &sled::Error) -> StorageError {
        StorageError::sled(&self.path, what, error)
    }
}

fn piece_key(index: u64, number: u32) -> [u8; 12] {
    let mut key = [0; 12];
    let (head, tail) = key.split_at_mut(8);
    head.copy_from_slice(&index.to_be_bytes());
    tail.copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the index if `key` is the key of a head.
fn head_index(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;

    /// A crash keeps any prefix of the changes.
    #[test]
    fn no_crash_leaves_an_entry_without_its_continuation_pieces() {
        let tree = sled::Config::new().temporary(true).open().unwrap();
        let tree = tree.open_tree("log").unwrap();
        let entries = Entries::new(tree.clone(), Path::new("log"));
        let mut changes = tree.watch_prefix([]);
        for index in 1..=4 {
            entries.insert(index, &vec![7; 3 * PIECE_BYTES]).unwrap();
        }
        entries.remove_from(3).unwrap();
        entries.remove_below(2).unwrap();
        let mut there = BTreeMap::new();
        while let Ok(change) = changes.next_timeout(Duration::from_millis(100)) {
            match change {
                sled::Event::Insert { key, value } => drop(there.insert(key, value)),
                sled::Event::Remove { key } => drop(there.remove(&key)),
            }
            let heads = there.keys().filter_map(|key| head_index(key));
            for index in heads {
                for number in 1..=2 {
                    let key = IVec::from(&piece_key(index, number));
                    assert!(there.contains_key(&key), "entry {index} lacks its piece {number}");
                }
            }
        }
        assert_eq!(there.len(), 3, "entry 2 is left");
    }
}
