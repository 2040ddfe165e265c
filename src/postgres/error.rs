//! Errors of PostgreSQL operations, grouped by what the caller does next.

use matriarch_core::cluster::Failure;
use std::path::{Path, PathBuf};

/// An error of an operation on the local PostgreSQL.
#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The operator must change something first; a retry is useless.
    #[error("{0}")]
    Misconfigured(String),
    /// A file system operation failed; a retry may succeed.
    #[error("{}: could not {what}: {source}", path.display())]
    File {
        /// The operation.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// One of PostgreSQL's binaries failed.
    #[error("{program} failed: {why}")]
    Program {
        /// The name of the program.
        program: &'static str,
        /// The last lines of its standard error.
        why: String,
    },
    /// An operation exceeded its deadline.
    #[error("{what} timed out after {seconds} s")]
    Late {
        /// The operation.
        what: String,
        /// The deadline in seconds.
        seconds: u64,
    },
    /// Work without a deadline has made no progress for [`stall::LIMIT`](crate::stall::LIMIT).
    #[error("could not {what}: no progress for {} s", crate::stall::LIMIT.as_secs())]
    Stalled {
        /// The work, as a verb phrase.
        what: &'static str,
    },
    /// No connection to the local server is possible; it may be starting.
    #[error("could not connect to the local PostgreSQL server at {at}: {why}")]
    Unreachable {
        /// The address.
        at: String,
        /// The cause.
        why: String,
    },
    /// The local server rejects the login: an operator must change a password or a rule in pg_hba.conf.
    #[error("could not log in to the local PostgreSQL server at {at}: {why}")]
    LogIn {
        /// The address.
        at: String,
        /// The server's message.
        why: String,
    },
    /// The local server's lock table is full, so that it refuses logins and statements that read a shared catalog.
    #[error("could not {what}: out of shared memory for locks")]
    LockTableFull {
        /// What the statement was for.
        what: &'static str,
    },
    /// The local server rejected a statement.
    #[error("could not {what}: {why}")]
    Refused {
        /// What the statement was for.
        what: &'static str,
        /// The server's message.
        why: String,
        /// Whether the statement would fail again, by its SQLSTATE.
        is_permanent: bool,
    },
}

impl From<PostgresError> for Failure {
    fn from(error: PostgresError) -> Self {
        match error {
            PostgresError::Misconfigured(_)
            | PostgresError::Refused {
                is_permanent: true, ..
            } => Self::permanent(error),
            _ => Self::transient(error),
        }
    }
}

impl PostgresError {
    /// Names the database in which a statement was refused.
    pub(crate) fn in_database(mut self, database: &str) -> Self {
        if let Self::Refused { why, .. } = &mut self {
            *why = format!("database {database}: {why}");
        }
        self
    }

    /// Whether the cause is a full disk.
    pub fn lacks_room(&self) -> bool {
        match self {
            Self::File { source, .. } => source.kind() == std::io::ErrorKind::StorageFull,
            Self::Program { why, .. } => why.contains("No space left on device"),
            _ => false,
        }
    }

    /// Returns a closure for `map_err` on file operations.
    pub(super) fn file(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { what, path, source }
    }
}
