//! Errors of the proxy's setup and supervision. All are reported to the operator.

use super::messages::PROTOCOL;
use matriarch_base::helper::SpawnError;
use std::io;
use std::path::{Path, PathBuf};

/// Why the proxy cannot be run as configured.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// A port cannot be opened; a retry may succeed.
    #[error("the proxy could not listen on {0}: {1}")]
    Listen(String, #[source] io::Error),
    /// A file cannot be used; a retry is useless until it changes.
    #[error("{}: {why}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The same for the CA of the servers.
    #[error("the proxy could not load the server CA file (sslrootcert): {0}")]
    ServerCa(String),
    /// The proxy process did not start.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
    /// The daemon has no connection to the proxy process; a retry may succeed.
    #[error("the daemon's connection to the proxy process failed: {0}")]
    Connection(#[from] io::Error),
    /// A retry is useless until the running proxy process has ended.
    #[error(
        "the running proxy process does not use control protocol version {PROTOCOL}. Hint: terminate it; a new one is \
         started automatically"
    )]
    Protocol,
}

impl ProxyError {
    /// Returns a closure for `map_err` on the use of a file.
    pub(crate) fn file<E: ToString>(path: &Path) -> impl FnOnce(E) -> Self {
        let path = path.to_owned();
        move |why| Self::File {
            path,
            why: why.to_string(),
        }
    }
}
