//! The data directory: what it holds, and how it is created, copied, rewound and moved aside.

pub(super) mod base_backup;
pub(super) mod contents;
pub(super) mod control;
pub(super) mod copy_command;
pub(super) mod external_dirs;
pub(super) mod initdb;
pub(super) mod new_data;
pub(super) mod old_data;
pub(super) mod recovery;
pub(super) mod rewind;
