//! Remembers the volumes on which this node's data was seen, to tell an unmounted volume from an empty data directory.
//!
//! Without this, a node whose volume failed to mount would report that it has no data and clone into the file system below.

use super::ledger::write_durably;
use super::postgres_ops::PostgresOps;
use matriarch_base::proc;
use matriarch_postgres as postgres;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

const FILE: &str = "volumes.json";

/// Why the place of the data must not be written to.
#[derive(Debug, thiserror::Error)]
pub(super) enum VolumeError {
    /// A volume that held data is missing.
    #[error(
        "volume {mount_point}, which held data of this node, is not mounted. Hint: mount it; if it is \
         permanently lost, remove {record}"
    )]
    NotMounted { mount_point: PathBuf, record: PathBuf },
    /// The record or the list of mounts cannot be read or written.
    #[error("could not check the volumes of the data directory: {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

/// The content of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// `postgresql.data_dir`; the record does not apply to another directory.
    data_dir: PathBuf,
    /// The mount points of that directory, its `pg_wal` and its tablespaces.
    mount_points: BTreeSet<PathBuf>,
}

/// The record in the Raft directory. All methods block.
pub(super) struct Volumes {
    raft_dir: PathBuf,
    data_dir: PathBuf,
}

impl Volumes {
    pub(super) fn of(ops: &PostgresOps) -> Self {
        Self {
            raft_dir: ops.settings.config.raft.data_dir.clone(),
            data_dir: ops.postgres.setup().data_dir.clone(),
        }
    }

    /// Records the volumes of an existing database cluster, unless a part of it is missing.
    pub(super) fn remember(&self) -> Result<(), VolumeError> {
        let spaces = postgres::tablespaces(&self.data_dir).into_iter();
        let places = [self.data_dir.clone(), self.data_dir.join("pg_wal")].into_iter();
        let mounted = mounted()?;
        let mut mount_points = BTreeSet::new();
        for place in places.chain(spaces.map(|(_, place)| place.into())) {
            let has_files = |place: &PathBuf| fs::read_dir(place).is_ok_and(|mut all| all.next().is_some());
            let Some(place) = place.canonicalize().ok().filter(has_files) else {
                return Ok(());
            };
            let below = place.ancestors().find(|dir| mounted.contains(*dir));
            mount_points.extend(below.map(Path::to_owned));
        }
        let record = Record {
            data_dir: self.data_dir.clone(),
            mount_points,
        };
        if matches!(self.read(), Ok(Some(known)) if known == record) {
            return Ok(());
        }
        let path = self.path();
        write_durably(&self.raft_dir, &path, &record).map_err(|source| VolumeError::Io { path, source })
    }

    /// Checks that every recorded volume is mounted.
    pub(super) fn require_mounted(&self) -> Result<(), VolumeError> {
        let Some(record) = self.read()?.filter(|record| record.data_dir == self.data_dir) else {
            return Ok(());
        };
        match record.mount_points.difference(&mounted()?).next() {
            None => Ok(()),
            Some(missing) => Err(VolumeError::NotMounted {
                mount_point: missing.clone(),
                record: self.path(),
            }),
        }
    }

    fn path(&self) -> PathBuf {
        self.raft_dir.join(FILE)
    }

    fn read(&self) -> Result<Option<Record>, VolumeError> {
        let path = self.path();
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(record) => Ok(Some(record)),
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(VolumeError::Io { path, source }),
        }
    }
}

/// The present mount points.
fn mounted() -> Result<BTreeSet<PathBuf>, VolumeError> {
    proc::mount_points().map_err(|source| VolumeError::Io {
        path: proc::MOUNTS.into(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Record>("volumes");
    }
}
