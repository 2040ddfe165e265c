//! Helper processes, which outlive the daemon that started them and are found again by the next daemon, and the sockets in the
//! Raft data directory.

mod binary;
mod channel;
mod environment;
mod socket;
mod start;

pub use binary::{installed_binary, is_outdated};
pub use channel::{Channel, LINE_LIMIT};
pub use environment::may_inherit;
pub use socket::{ControlSocket, Names, is_ours};
pub use start::{SpawnError, connect, connect_unchecked, run_detached, spawn};
