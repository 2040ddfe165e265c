//! A problem in the configuration: where it is, and how to correct it.

use crate::text::one_line;
use std::fmt;

/// An error or a warning about a file, a variable or the dynamic configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Problem {
    /// The file, the environment variable or "dynamic configuration".
    pub source_name: String,
    /// The line in that file, if known.
    pub line: Option<usize>,
    /// The key's path, such as `postgresql.listen`; empty if the whole source is concerned.
    pub key: String,
    /// What is wrong and how to correct it, in a sentence.
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source_name)?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", one_line(&self.key))?;
        }
        write!(f, ": {}", self.message)
    }
}

/// Why a value, or a file that it names, cannot be used. The same input always fails, so callers report it and do not retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

impl Invalid {
    /// Wraps a message or the error of a library.
    pub fn new(message: impl fmt::Display) -> Self {
        Self(message.to_string())
    }
}

impl From<Invalid> for String {
    fn from(invalid: Invalid) -> Self {
        invalid.0
    }
}
