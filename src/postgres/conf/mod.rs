//! PostgreSQL's configuration files: reading, validating and writing them.

pub(super) mod hba;
pub(super) mod placement;
mod pooler_rules;
pub(super) mod read;
pub(super) mod start_check;
mod state_check;
pub(super) mod syntax;
pub(super) mod validate;
pub(super) mod write;
