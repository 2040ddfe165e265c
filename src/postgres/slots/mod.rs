//! Replication slots: those of the members, and the permanent ones.

pub(super) mod members;
pub(super) mod permanent;
