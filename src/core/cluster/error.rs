//! The two general error types. Each tells its caller what to do next, so that no decision depends on a message.

use super::request::{RequestResult, ResultCode};
use crate::text::one_line;
use serde::{Deserialize, Serialize};

/// Why an operation failed. It is displayed as one line, because it may quote the names of objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// The same attempt may succeed later.
    #[error("{}", one_line(.0))]
    Transient(String),
    /// It fails again until an operator changes something.
    #[error("{}", one_line(.0))]
    Permanent(String),
}

impl Failure {
    /// A transient failure with the message of `cause`.
    pub fn transient(cause: impl ToString) -> Self {
        Self::Transient(cause.to_string())
    }

    /// A permanent failure with the message of `cause`.
    pub fn permanent(cause: impl ToString) -> Self {
        Self::Permanent(cause.to_string())
    }

    /// Whether a retry is useless until an operator acts.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::Permanent(_))
    }
}

/// Why a request or a command was not accepted. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// What its sender does next.
    pub status: ResultCode,
    /// The reason, for people.
    pub message: String,
}

impl From<Refusal> for RequestResult {
    fn from(refusal: Refusal) -> Self {
        Self::text(refusal.status, refusal.message)
    }
}

/// Formats a [`Failure::Transient`].
#[macro_export]
macro_rules! transient {
    ($($message:tt)+) => { $crate::cluster::Failure::Transient(format!($($message)+)) };
}

/// Formats a [`Failure::Permanent`].
#[macro_export]
macro_rules! permanent {
    ($($message:tt)+) => { $crate::cluster::Failure::Permanent(format!($($message)+)) };
}

/// Formats a [`Refusal`]. Its status is `NotPossible` unless the first argument names another [`ResultCode`].
#[macro_export]
macro_rules! refusal {
    ($status:ident, $($message:tt)+) => {
        $crate::cluster::Refusal { status: $crate::cluster::ResultCode::$status, message: format!($($message)+) }
    };
    ($($message:tt)+) => { $crate::cluster::refusal!(NotPossible, $($message)+) };
}
