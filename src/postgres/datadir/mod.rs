//! The one owner of data directories: it places, fills, syncs, moves, lists and removes the node's own and every other.
//!
//! | file | what |
//! |---|---|
//! | [`side_dirs`] | where every other data directory is, what it is for, and which ones exist |
//! | [`contents`], [`control`] | what the node's own holds |
//! | [`new_data`], [`initdb`], [`base_backup`], [`delta`], [`copy_command`], [`recovery`], [`rewind`] | fill or rewrite it, and sync the result |
//! | [`access`], [`scrub`], [`pages`], [`other_copies`], [`status_logs`] | whether it is usable and intact |
//! | [`node_files`] | the files in it that neither a clone nor a rewind may replace |
//! | [`own_logs`] | the server's log files in it, across a rewind |
//! | [`external_dirs`] | its tablespaces and WAL directory |
//! | [`old_data`], [`restore_dir`] | move it aside for a clone or a restore, and move a restored copy into its place |
//! | [`exchange`] | exchange it with that of another major version |
//!
//! A move has an empty destination, so the directories themselves show how far it has come, and it is simply repeated. An exchange has
//! none, and needs a journal. That is in the Raft directory, which can be lost; so it is used only where a move cannot be.

pub(super) mod access;
pub(super) mod base_backup;
pub(super) mod contents;
pub(super) mod control;
pub(super) mod copy_command;
mod delta;
pub(super) mod exchange;
pub(super) mod external_dirs;
pub(super) mod initdb;
pub(super) mod new_data;
pub(super) mod node_files;
pub(super) mod old_data;
mod other_copies;
mod own_logs;
mod pages;
pub(super) mod recovery;
pub(super) mod restore_dir;
pub(super) mod rewind;
pub(super) mod scrub;
pub(super) mod side_dirs;
mod status_logs;
