//! Helper processes, which outlive the daemon that started them and are found again by the next daemon, and the sockets in the
//! Raft data directory.

mod binary;
mod channel;
mod environment;
mod socket;
mod start;

pub(crate) use binary::{installed_binary, is_outdated};
pub(crate) use channel::{Channel, LINE_LIMIT};
pub(crate) use environment::may_inherit;
pub(crate) use socket::{ControlSocket, Names, is_ours};
pub(crate) use start::{SpawnError, connect, connect_unchecked, run_detached, spawn};
