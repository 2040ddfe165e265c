//! The metadata stored beside the log (see [`Meta`]).

use std::path::{Path, PathBuf};

use crate::log::Meta;
use crate::{StorageError, envelope};

/// Size limit of one value in bytes: if all values are that large, their page still stays in sled's one synced file.
const MAX_VALUE_BYTES: usize = 8192;

/// The metadata in its sled tree.
#[derive(Clone)]
pub(crate) struct Metadata {
    tree: sled::Tree,
    path: PathBuf,
}

impl Metadata {
    pub(crate) fn new(tree: sled::Tree, path: &Path) -> Self {
        Self {
            tree,
            path: path.to_owned(),
        }
    }

    /// Stores a value. For [`Meta::Purged`] the first retained index stays as purging set it.
    pub(crate) fn put(&self, key: Meta, value: &[u8]) -> Result<(), StorageError> {
        match key {
            Meta::Purged => self.put_purged(self.floor()?, value),
            _ => self.store(key, value),
        }
    }

    /// Stores the purged pointer and the first retained index as one value, so that neither is on disk without the
    /// other. An index below the stored one changes nothing, because its entries are gone.
    pub(crate) fn put_purged(&self, floor: u64, pointer: &[u8]) -> Result<(), StorageError> {
        if floor < self.floor()? {
            return Ok(());
        }
        self.store(Meta::Purged, &[&floor.to_le_bytes(), pointer].concat())
    }

    pub(crate) fn get(&self, key: Meta) -> Result<Option<Vec<u8>>, StorageError> {
        match key {
            Meta::Purged => Ok(self.purged()?.map(|(_, pointer)| pointer)),
            _ => self.load(key),
        }
    }

    /// Returns the first index that has not been purged; 0 if nothing was purged.
    pub(crate) fn floor(&self) -> Result<u64, StorageError> {
        Ok(self.purged()?.map_or(0, |(floor, _)| floor))
    }

    /// Checks that every value can be read.
    pub(crate) fn check(&self) -> Result<(), StorageError> {
        Meta::ALL.into_iter().try_for_each(|key| self.get(key).map(drop))
    }

    fn purged(&self) -> Result<Option<(u64, Vec<u8>)>, StorageError> {
        let Some(bytes) = self.load(Meta::Purged)? else {
            return Ok(None);
        };
        let Some((floor, pointer)) = bytes.split_first_chunk::<8>() else {
            return Err(StorageError::corrupt(
                &self.path,
                "the purge position record is too short",
            ));
        };
        Ok(Some((u64::from_le_bytes(*floor), pointer.to_vec())))
    }

    fn store(&self, key: Meta, value: &[u8]) -> Result<(), StorageError> {
        let name = key.name();
        if value.len() > MAX_VALUE_BYTES {
            return Err(StorageError::TooLarge {
                key: name,
                size: value.len(),
                limit: MAX_VALUE_BYTES,
            });
        }
        let stored = self.tree.insert(name, envelope::seal(name.as_bytes(), value));
        stored
            .map(drop)
            .map_err(|error| StorageError::sled(&self.path, "write metadata", &error))
    }

    fn load(&self, key: Meta) -> Result<Option<Vec<u8>>, StorageError> {
        let name = key.name();
        let stored = self
            .tree
            .get(name)
            .map_err(|error| StorageError::sled(&self.path, "read metadata", &error))?;
        let open = |sealed: sled::IVec| {
            envelope::open(name.as_bytes(), &sealed, &self.path, name).map(<[u8]>::to_vec)
        };
        stored.map(open).transpose()
    }
}
