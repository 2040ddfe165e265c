//! The node loop, which runs on every node: probe -> report -> lease -> duty -> operation.
//!
//! ```text
//!   guard, SQL probe, agreed state --+                      +--> report (watch) --> reporter: one task per voter
//!   leader's answer, operators ------+--> driver <--> core -+--> facts (watch)  --> REST API, command line, proxy
//!   results of operations -----------+                      +--> operations: initdb, start, promote, copy, rewind, stop
//! ```
//!
//! [`matriarch_core::node`] holds every decision and nothing else: no clock, no file, no task. The [`driver`] collects an observation, has
//! the core take a step, and carries out its actions in order. [`operations`] do the work on PostgreSQL; at most one runs at a
//! time, apart from two that only serve a running primary and one on an auxiliary instance.
//!
//! The loop is level-triggered: every step recomputes the duty from what is true now, and events only make it run sooner.
//! Facts that must survive a restart (the highest epoch used, the identity of this copy of the data, an unfinished operation
//! on it) are written to the [`ledger`] *before* the operation.

mod archive;
mod auxiliary;
mod backup;
mod callbacks;
mod disk;
mod driver;
mod facts;
pub mod failsafe;
pub mod fence_notice;
mod gap;
pub mod group_conflict;
pub mod guard_settings;
pub mod held_lease;
mod last_seen;
pub mod lateness;
pub mod ledger;
mod local_settings;
pub mod machine;
mod monitor;
mod operations;
mod periodic;
mod postgres_ops;
mod probe;
mod protected;
mod reachability;
mod remote;
pub mod reporter;
mod requests;
mod scripts;
mod self_tests;
mod settings_filter;
mod start_error;
pub mod stuck_sessions;
mod volumes;

pub use driver::{Driver, LoopExit, NodeError, NodeParts};
pub use matriarch_core::node::info;
pub use monitor::TRIAL_UNKNOWN;
pub(crate) use operations::upgrade::resume_exchange;
pub use postgres_ops::PostgresOps;
pub use protected::ProtectedSettings;

/// A random number that identifies a run of the daemon.
pub fn random_run() -> u64 {
    getrandom::u64().unwrap_or_else(|_| matriarch_base::clock::boot_ns())
}
