//! The errors of the store, named by what the caller does next.

use std::path::{Path, PathBuf};

/// An error of the store. Each message names the file or directory.
///
/// Opening returns `Corrupt`, `NewerFormat`, `OtherCluster` and `Locked`: nothing was changed on disk and the operator
/// has to act. `Io` after opening is fatal: the content of the disk is unknown and the process must exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// Stored data is damaged or missing.
    #[error("{} is corrupt: {what}; it was not modified. Hint: restore it, or empty the Raft directory so that this node \
        joins again", path.display())]
    Corrupt {
        /// The file or directory.
        path: PathBuf,
        /// A description of the damage.
        what: String,
    },
    /// The data was written by a later release.
    #[error("{} has format version {found}, but this release supports only versions up to {known}. Hint: run the release \
        that wrote it", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The format version in the file.
        found: u16,
        /// The newest format version this release can read.
        known: u16,
    },
    /// The store belongs to another cluster.
    #[error("{} belongs to cluster \"{found}\", not to \"{expected}\". Hint: correct `scope` or `raft.data_dir`", path.display())]
    OtherCluster {
        /// The identity file.
        path: PathBuf,
        /// The cluster name in the file.
        found: String,
        /// The configured cluster name.
        expected: String,
    },
    /// Another process, or another handle of this one, has the store open.
    #[error("{} is in use by another process. Hint: stop the daemon that uses it; each node needs its own `raft.data_dir`", path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// An operating system call failed; after opening this is fatal.
    #[error("{}: {what}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The failed operation and the system's message.
        what: String,
    },
    /// A metadata value exceeds the size limit.
    #[error("a value of {size} bytes for {key} exceeds the metadata size limit of {limit} bytes")]
    TooLarge {
        /// The key of the value.
        key: &'static str,
        /// The size of the value in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The store has been closed.
    #[error("the Raft store is closed")]
    Closed,
}

impl StorageError {
    pub(crate) fn io(path: &Path, what: &str, error: &std::io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            what: format!("could not {what}: {error}"),
        }
    }

    pub(crate) fn corrupt(path: &Path, what: impl Into<String>) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            what: what.into(),
        }
    }

    /// Converts an error of sled on the files at `path`: I/O errors to `Io`, all others to `Corrupt`.
    pub(crate) fn sled(path: &Path, what: &str, error: &sled::Error) -> Self {
        match error {
            sled::Error::Io(error) => Self::io(path, what, error),
            other => Self::corrupt(path, format!("could not {what}: {other}")),
        }
    }
}
