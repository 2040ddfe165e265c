//! Decisions as pure functions, without clock or I/O.
//!
//! `rules::decide` decides for the cluster and runs only on the Raft leader. `duty::duty` decides for one node and may
//! only be stricter; `node::duty_rules` has its exceptions.
//! `rejoin::rejoin` decides how an existing data directory becomes a standby. All inputs are
//! arguments, so that the daemon, the tests and a simulator call the same code.

pub mod archive;
pub mod backoff;
pub mod bootstrap;
pub mod candidate;
pub mod capabilities;
mod collation;
mod differences;
pub mod drain;
pub mod duty;
pub mod fence;
pub mod flow_control;
mod followers;
pub mod fragment;
pub mod impaired;
pub mod lease;
pub mod lines;
mod pause;
pub mod redo;
pub mod rejoin;
pub mod remote;
pub mod rules;
pub mod scrub;
pub mod sites;
pub mod slots;
mod standby_cluster;
pub mod switchover;
pub mod sync;
pub mod sync_defaults;
pub mod tolerance;
mod upkeep;
pub mod view;
pub mod vip;
pub mod vip_clients;
pub mod vip_reachability;
mod wal_check;

#[cfg(test)]
pub(crate) mod golden;
#[cfg(test)]
pub(crate) mod random;
#[cfg(test)]
pub(crate) mod script;
#[cfg(test)]
mod script_sync;
#[cfg(test)]
pub(crate) mod script_words;
