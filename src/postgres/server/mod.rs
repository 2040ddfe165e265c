//! The server's processes: how they are started and observed, and what is in their way.

pub(super) mod lock_files;
pub(super) mod log_line;
pub(super) mod port_owner;
pub(super) mod postmaster;
pub(super) mod processes;
pub(super) mod progress;
pub(super) mod replay_blockers;
pub(super) mod run_dirs;
pub(super) mod shared_memory;
pub(super) mod start_log;
pub(super) mod status;
pub(super) mod suspended;
pub(super) mod title;
pub(super) mod wal_senders;
