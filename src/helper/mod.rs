//! Helper processes, which outlive the daemon that started them and are found again by the next daemon, and the sockets in the
//! Raft data directory.

mod environment;
mod socket;
mod start;

pub(crate) use environment::may_inherit;
pub(crate) use socket::{ControlSocket, Names, is_ours};
pub(crate) use start::{ANOTHER_LIVES, Side, connect, connect_unchecked, detach, spawn};
