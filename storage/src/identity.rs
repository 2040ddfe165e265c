//! The identity file, which holds the name of the cluster that owns the store.

use std::path::Path;

use crate::{StorageError, envelope, files};

const NAME: &[u8] = b"identity";

/// Checks that the store in `dir` belongs to `cluster`. Returns false if there is no store yet.
pub(crate) fn check(dir: &Path, cluster: &str) -> Result<bool, StorageError> {
    let path = dir.join("identity");
    let Some(sealed) = files::read(&path)? else {
        return Ok(false);
    };
    let payload = envelope::open(NAME, &sealed, &path, "the identity record")?;
    let found = String::from_utf8_lossy(payload);
    if found != cluster {
        return Err(StorageError::OtherCluster {
            path,
            found: found.into_owned(),
            expected: cluster.to_owned(),
        });
    }
    Ok(true)
}

/// Writes the identity file of a new store.
pub(crate) fn write(dir: &Path, cluster: &str) -> Result<(), StorageError> {
    files::replace(
        &dir.join("identity"),
        &[&envelope::seal(NAME, cluster.as_bytes())],
    )
}
