//! The number of completed syncs, kept in the database and in a file beside it, to detect a truncated database.
//!
//! sled takes a damaged end of its file for the end of its history. Before each sync the count is written to the
//! database, after it to the file `synced`. That file is not synced, so it may lag behind but is never ahead. A
//! database with a lower count than the file has lost durable data.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::{StorageError, envelope, files};

const NAME: &[u8] = b"synced";

/// Counts the syncs of an open store.
pub(crate) struct Progress {
    meta: sled::Tree,
    file: File,
    path: PathBuf,
    count: u64,
}

impl Progress {
    /// The path of the file `synced`.
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join("synced")
    }

    /// Continues the count of a database that passed [`Progress::check`].
    pub(crate) fn open(dir: &Path, meta: sled::Tree) -> Result<Self, StorageError> {
        let path = Self::path(dir);
        if files::read(&path)?.is_none() {
            files::replace(&path, &[&envelope::seal(NAME, &0_u64.to_le_bytes())])?;
        }
        let file = File::options()
            .write(true)
            .open(&path)
            .map_err(|error| StorageError::io(&path, "open the file", &error))?;
        let count = count_in_database(&meta, &path)?;
        Ok(Self {
            meta,
            file,
            path,
            count,
        })
    }

    /// Checks that the database contains every completed sync.
    pub(crate) fn check(dir: &Path, meta: &sled::Tree, database: &Path) -> Result<(), StorageError> {
        let in_database = count_in_database(meta, database)?;
        match count_in_file(dir)? {
            None if in_database == 0 => Ok(()),
            None => Err(StorageError::corrupt(&Self::path(dir), "the file is missing")),
            Some(in_file) if in_file <= in_database => Ok(()),
            Some(in_file) => Err(StorageError::corrupt(
                database,
                format!(
                    "flushed writes were lost (it ends at flush {in_database}, but flush {in_file} had completed)"
                ),
            )),
        }
    }

    /// Increments the count in the database; called right before each sync.
    pub(crate) fn begin(&mut self) -> Result<(), StorageError> {
        self.count = self.count.saturating_add(1);
        let sealed = envelope::seal(NAME, &self.count.to_le_bytes());
        let stored = self.meta.insert(NAME, sealed);
        stored
            .map(drop)
            .map_err(|error| StorageError::sled(&self.path, "update the sync counter", &error))
    }

    /// Writes the count to the file; called after a successful sync.
    pub(crate) fn finish(&mut self) -> Result<(), StorageError> {
        let sealed = envelope::seal(NAME, &self.count.to_le_bytes());
        self.file
            .write_all_at(&sealed, 0)
            .map_err(|error| StorageError::io(&self.path, "write the file", &error))
    }
}

/// Returns the count in the file `synced`; `None` if the file does not exist.
pub(crate) fn count_in_file(dir: &Path) -> Result<Option<u64>, StorageError> {
    let path = Progress::path(dir);
    files::read(&path)?.map(|bytes| parse(&bytes, &path)).transpose()
}

fn count_in_database(meta: &sled::Tree, path: &Path) -> Result<u64, StorageError> {
    let stored = meta
        .get(NAME)
        .map_err(|error| StorageError::sled(path, "read the sync counter", &error))?;
    stored.map_or(Ok(0), |bytes| parse(&bytes, path))
}

fn parse(bytes: &[u8], path: &Path) -> Result<u64, StorageError> {
    let payload = envelope::open(NAME, bytes, path, "the sync counter")?;
    let count = payload.try_into().map(u64::from_le_bytes);
    count.map_err(|_| StorageError::corrupt(path, "the sync counter has an invalid length"))
}
