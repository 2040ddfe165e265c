//! Tests whether a store that another process has open could be opened again.

use std::fmt::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use crate::progress::Progress;
use crate::store::Options;
use crate::{Reserve, Snapshots, StorageError, engine, files, identity};

/// How often a store that is being written is read again.
const ATTEMPTS: usize = 5;

/// Reads all of the store of `cluster` in `dir`, and changes nothing there. It needs temporary space for a copy.
///
/// # Errors
/// `Io` shows nothing about the store. Any other error is one with which [`Store::open`](crate::Store::open) would refuse it, or data
/// would be missing.
pub fn verify(dir: &Path, cluster: &str) -> Result<(), StorageError> {
    for _ in 0..ATTEMPTS {
        let before = fingerprint(dir);
        let result = verify_once(dir, cluster);
        // A copy that was made during a write may lack that write.
        if result.is_ok() || fingerprint(dir) == before {
            return result;
        }
    }
    let busy = std::io::Error::other("it is being written");
    Err(StorageError::io(dir, "verify the Raft store", &busy))
}

fn verify_once(dir: &Path, cluster: &str) -> Result<(), StorageError> {
    if !identity::check(dir, cluster)? {
        return Err(StorageError::corrupt(
            &dir.join("identity"),
            "the file is missing",
        ));
    }
    let scratch = std::env::temp_dir().join(format!("matriarch-store-{}", std::process::id()));
    files::remove_dir(&scratch)?;
    let created = std::fs::DirBuilder::new().mode(0o700).create(&scratch);
    created.map_err(|error| StorageError::io(&scratch, "create the directory", &error))?;
    let opened = engine::trial_open(dir, &dir.join("log"), Some(&scratch), &Options::default());
    files::remove_dir(&scratch)?;
    opened?;
    let snapshots = dir.join("snapshots");
    if !snapshots.is_dir() {
        return Err(StorageError::corrupt(&snapshots, "the directory is missing"));
    }
    Snapshots::open(&snapshots, Reserve::of(dir))?.load().map(drop)
}

/// A text that changes when a file of the store in `dir` does.
pub fn fingerprint(dir: &Path) -> String {
    let within = |name| {
        dir.join(name)
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let own = [dir.join("identity"), Progress::path(dir), dir.join("snapshots")];
    let mut text = String::new();
    for path in own.into_iter().chain(within("log")).chain(within("snapshots")) {
        let changed = path
            .metadata()
            .map(|meta| (meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec()));
        let _ = writeln!(text, "{} {:?}", path.display(), changed.ok());
    }
    text
}
