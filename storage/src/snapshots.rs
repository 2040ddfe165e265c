//! Snapshots of the state machine, one file each, written atomically.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use crate::{Reserve, StorageError, envelope, files};

/// Number of snapshots kept, including the newest. The older one is for manual recovery and never loaded automatically.
const KEPT: usize = 2;

const NAME: &[u8] = b"snapshot";

/// The description of a snapshot, and its data.
pub type Snapshot = (Vec<u8>, Vec<u8>);

/// The snapshots of a store; clones share them.
#[derive(Clone, Debug)]
pub struct Snapshots {
    dir: PathBuf,
    reserve: Reserve,
    saving: Arc<Mutex<()>>,
}

impl Snapshots {
    pub(crate) fn open(dir: &Path, reserve: Reserve) -> Result<Self, StorageError> {
        files::create_dir(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            reserve,
            saving: Arc::default(),
        })
    }

    /// Durably stores a snapshot and its description `meta` as the newest one.
    pub fn save(&self, meta: &[u8], data: &[u8]) -> Result<(), StorageError> {
        let _one_at_a_time = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let older = self.list()?;
        let number = older.last().map_or(1, |(number, _)| number.saturating_add(1));
        let length = u64::try_from(meta.len()).unwrap_or(u64::MAX).to_le_bytes();
        let sealed = envelope::seal(NAME, &[&length, meta, data].concat());
        self.reserve.make_room(sealed.len() as u64);
        files::replace(&self.dir.join(format!("{number:016}.snapshot")), &[&sealed])?;
        for (_, path) in older.iter().rev().skip(KEPT - 1) {
            fs::remove_file(path)
                .map_err(|error| StorageError::io(path, "remove the old snapshot", &error))?;
        }
        Ok(())
    }

    /// Returns the newest snapshot. If it is damaged, this is an error; the older one is not used instead.
    pub fn load(&self) -> Result<Option<Snapshot>, StorageError> {
        let _no_removal = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((_, path)) = self.list()?.pop() else {
            return Ok(None);
        };
        let Some(sealed) = files::read(&path)? else {
            return Ok(None);
        };
        let payload = envelope::open(NAME, &sealed, &path, "the snapshot")?;
        let parts = payload.split_first_chunk::<8>().and_then(|(length, rest)| {
            rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)
        });
        let (meta, data) = parts.ok_or_else(|| StorageError::corrupt(&path, "the snapshot is too short"))?;
        Ok(Some((meta.to_vec(), data.to_vec())))
    }

    /// Returns number and path of each snapshot, oldest first.
    fn list(&self) -> Result<Vec<(u64, PathBuf)>, StorageError> {
        let failed = |error| StorageError::io(&self.dir, "list the snapshots", &error);
        let mut found = Vec::new();
        for item in fs::read_dir(&self.dir).map_err(failed)? {
            let path = item.map_err(failed)?.path();
            let stem = path.file_stem().and_then(|stem| stem.to_str());
            let number = stem.and_then(|stem| stem.parse().ok());
            if let (Some(number), Some("snapshot")) = (number, path.extension().and_then(|e| e.to_str())) {
                found.push((number, path));
            }
        }
        found.sort();
        Ok(found)
    }
}
