//! Arguments that several commands have in common.

pub(super) mod members;
pub(super) mod program_name;
pub(super) mod role;
pub(super) mod schedule;
pub(super) mod target;
pub(super) mod watch;
