//! Remembers the volumes on which this node's data was seen, to tell an unmounted volume from an empty data directory.
//!
//! Without this, a node whose volume failed to mount would report that it has no data and clone into the file system below.

use super::ledger::write_durably;
use super::postgres_ops::PostgresOps;
use matriarch_postgres as postgres;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

const FILE: &str = "volumes.json";
const MOUNTS: &str = "/proc/self/mountinfo";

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
    let path = PathBuf::from(MOUNTS);
    match fs::read(&path) {
        Ok(text) => Ok(mount_points(&text)),
        Err(source) => Err(VolumeError::Io { path, source }),
    }
}

/// Parses the fifth field of each line of mountinfo, in which white space and backslashes are escaped as `\ooo`.
fn mount_points(mountinfo: &[u8]) -> BTreeSet<PathBuf> {
    let unescape = |field: &[u8]| {
        let mut parts = field.split(|byte| *byte == b'\\');
        let mut path = parts.next()?.to_vec();
        for part in parts {
            let (octal, rest) = part.split_at_checked(3)?;
            path.push(u8::from_str_radix(str::from_utf8(octal).ok()?, 8).ok()?);
            path.extend(rest);
        }
        Some(PathBuf::from(OsString::from_vec(path)))
    };
    let lines = mountinfo.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| unescape(line.split(|byte| *byte == b' ').nth(4)?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        let text = b"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n36 22 8:17 / /srv/pg\\040data rw shared:1 - xfs /dev/sdb1 rw\n";
        assert_eq!(
            mount_points(text),
            ["/", "/srv/pg data"].map(PathBuf::from).into()
        );
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Record>("volumes");
    }
}
