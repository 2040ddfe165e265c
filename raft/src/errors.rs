//! The crate's errors, named by what the caller does next.

use std::path::PathBuf;

/// This node could not start. The message tells the operator what to repair.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is invalid.
    #[error("invalid Raft configuration: {0}")]
    Settings(String),
    /// The peer port cannot be bound.
    #[error("could not listen for peers on {addr}: {why}")]
    Listen {
        /// The configured address.
        addr: String,
        /// The system's error message.
        why: String,
    },
    /// The store cannot be opened, or holds data that this version cannot read.
    #[error("cannot use the Raft store in {dir}: {why}")]
    Store {
        /// The Raft directory.
        dir: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A recovery was declined; nothing was changed.
    #[error("{0}")]
    Declined(String),
    /// A certificate, key or CA file cannot be used.
    #[error("cannot use Raft TLS file {file}: {why}")]
    Certificate {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
    },
}

/// The error of a proposal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was not committed; it can be proposed again.
    #[error("could not submit the change to the Raft group: {0}")]
    Refused(String),
    /// The command may have been committed: read the state before deciding again.
    #[error("the command may or may not have been committed: {0}")]
    Unknown(String),
    /// This node no longer takes part in the group.
    #[error("this node no longer participates in the Raft group: {0}")]
    Stopped(String),
}

/// This node does not lead, or has no quorum.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node is not the Raft leader: {why}")]
pub struct NotLeading {
    /// The reason.
    pub why: String,
}

/// The error of a message outside the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The id is not a known member.
    #[error("unknown peer id {0}")]
    NoSuchPeer(u64),
    /// The peer did not receive the message.
    #[error("peer {addr} is unreachable: {why}")]
    NotSent {
        /// Its address.
        addr: String,
        /// The reason.
        why: String,
    },
    /// The peer may have received the message; its answer was lost.
    #[error("peer {addr} is unreachable: {why}")]
    Unreachable {
        /// Its address.
        addr: String,
        /// The reason.
        why: String,
    },
    /// The peer did not answer in time.
    #[error("peer {addr} did not answer within {deadline_ms} ms")]
    Deadline {
        /// Its address.
        addr: String,
        /// The deadline in milliseconds.
        deadline_ms: u64,
    },
}
