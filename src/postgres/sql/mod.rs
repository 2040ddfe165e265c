//! Connections to servers, and the statements that are run on them.

pub(super) mod connections;
pub(super) mod conninfo;
pub(super) mod coverage;
pub(super) mod databases;
pub(super) mod drain;
pub(super) mod drill;
pub(super) mod identity;
mod lock_table;
mod login_test;
pub(super) mod measure;
mod own_database;
mod planned_stop;
pub(super) mod probe;
pub(super) mod proof;
pub(super) mod remote;
pub(super) mod roles;
pub(super) mod routes;
pub(super) mod session;
pub(super) mod spare_connections;
pub(super) mod startup;
mod subscriptions;
pub(super) mod values;

/// Whether a row of `pg_stat_activity` is a session of the daemon or a proxy. Any role can take their names. It reads no shared catalog,
/// which would fail while the lock table is full.
pub(crate) const IS_OURS: &str = "(application_name LIKE 'matriarch%' \
    AND usesysid = (SELECT own.usesysid FROM pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid()) own))";
