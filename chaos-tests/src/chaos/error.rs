//! Failures of the steps of a chaos run or a benchmark.

use std::time::Duration;

/// Why a step failed. A run cannot continue after one during setup; in the audit it becomes a finding, and a fault
/// that could not be injected is not counted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A precondition does not hold, or a step did not have its effect.
    #[error("{0}")]
    Failed(String),
    /// A file or a process could not be created, read or written.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// A program exited with a failure.
    #[error("{program} failed: {output}")]
    Program {
        /// The program, with the arguments that identify the step.
        program: String,
        /// The end of its output.
        output: String,
    },
    /// A connection or a statement failed.
    #[error("{server}, database {database}: {}", crate::writer::describe(.source))]
    Sql {
        /// The server's name.
        server: String,
        /// The database.
        database: String,
        /// The driver's error.
        source: tokio_postgres::Error,
    },
    /// A condition did not become true in time.
    #[error("timed out after {} s waiting for {what}{}", .timeout.as_secs(), detail(.last.as_deref()))]
    Timeout {
        /// The condition.
        what: String,
        /// How long it was awaited.
        timeout: Duration,
        /// Why the last attempt to evaluate it failed, if it did.
        last: Option<Box<Error>>,
    },
}

fn detail(last: Option<&Error>) -> String {
    last.map_or_else(String::new, |last| format!(": {last}"))
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self::Failed(message)
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Self {
        Self::Failed(message.to_owned())
    }
}
