//! Errors of commands, and colours of the output.

use super::output::console::local_time;
use crate::daemon::DaemonError;
use crate::log::LogError;
use crate::log::journal;
use matriarch_core::config::Problem;
use std::io::{self, IsTerminal, Write};
use std::path::Path;

/// Why a command did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The reader of the output has closed it.
    #[error("standard output was closed")]
    OutputClosed,
    /// The output cannot be written.
    #[error("could not write output: {0}")]
    Output(io::Error),
    /// No node of the cluster answered.
    #[error("could not reach any node: {}", .0.join("; "))]
    Unreachable(Vec<String>),
    /// The configuration file cannot be used.
    #[error("{}", .0.join("\n  "))]
    Config(Vec<String>),
    /// A node's response has an unexpected format.
    #[error("unexpected response from {url}: expected {what}")]
    Answer {
        /// REST address of the node.
        url: String,
        /// The expected document.
        what: &'static str,
    },
    /// The daemon did not start, or ended by itself.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// The change may have happened, or may still happen.
    #[error("{0}")]
    Unknown(String),
    /// The arguments contradict each other.
    #[error("{0}")]
    Usage(String),
    /// The command cannot be carried out, or the cluster or the user refused; the text says why.
    #[error("{0}")]
    Refused(String),
    /// The user's input cannot be read.
    #[error("could not read input: {0}")]
    Input(io::Error),
    /// The input ended before a prompt was answered.
    #[error("Aborted!")]
    Aborted,
    /// The log cannot be written.
    #[error(transparent)]
    Journal(#[from] LogError),
    /// The async runtime cannot start.
    #[error("could not start: {0}")]
    Runtime(io::Error),
}

/// Formats a [`CliError::Refused`].
macro_rules! refused {
    ($($message:tt)+) => { $crate::cli::CliError::Refused(format!($($message)+)) };
}

pub(super) use refused;

impl CliError {
    /// The error of a file that cannot be read or written.
    pub(super) fn file(path: &Path, why: impl ToString) -> Self {
        refused!("{}: {}", path.display(), why.to_string())
    }
}

impl From<Vec<Problem>> for CliError {
    fn from(problems: Vec<Problem>) -> Self {
        Self::Config(problems.iter().map(Problem::to_string).collect())
    }
}

/// Prints an error on standard error; what ends a daemon, with the level that monitoring of Patroni's log looks for.
pub(super) fn print_error(notes: &mut dyn Write, error: &CliError) {
    let line = match error {
        CliError::Aborted => format!("{error}\n"),
        CliError::Daemon(error) => format!("{} CRITICAL: {error}\n", local_time(0)),
        CliError::Unknown(why) => format!("Outcome unknown: {why}\n"),
        error => format!("Error: {error}\n"),
    };
    let line = matriarch_core::text::lines(&line);
    let line = if journal::is_stderr() {
        journal::prefixed(tracing::Level::ERROR, &line)
    } else {
        line
    };
    let _ = notes.write_all(line.as_bytes());
}

/// Colours for a terminal; none otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    coloured: bool,
}

impl Style {
    pub(super) const PLAIN: Self = Self { coloured: false };

    /// Colours if standard output is a terminal and `NO_COLOR` is not set.
    pub(super) fn of_stdout() -> Self {
        Self {
            coloured: io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none(),
        }
    }

    pub(super) fn bold(self, text: &str) -> String {
        self.wrapped("1", text)
    }

    /// An added line of a diff.
    pub(super) fn added(self, text: &str) -> String {
        self.wrapped("32", text)
    }

    /// A removed line of a diff.
    pub(super) fn removed(self, text: &str) -> String {
        self.wrapped("31", text)
    }

    /// The position line of a diff (`@@`).
    pub(super) fn hunk(self, text: &str) -> String {
        self.wrapped("36", text)
    }

    /// A value that needs attention.
    pub(super) fn warning(self, text: &str) -> String {
        self.wrapped("33", text)
    }

    fn wrapped(self, code: &str, text: &str) -> String {
        if self.coloured {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}
