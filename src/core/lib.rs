//! Every decision that Matriarch makes, as pure functions and state machines.
//!
//! This crate depends on no runtime and no system call wrapper, and `make lint` rejects the standard library's clocks, files,
//! sockets, processes and threads. Only the loader of the node file in [`config`] reads files. The daemon and the simulator drive the same
//! code.
//!
//! `cargo test -p matriarch-core` runs the recorded scenarios. The main crate's `lib.rs` has the map of all modules.
#![forbid(unsafe_code)]

// The main crate includes `fixtures.rs` too.
#[cfg(test)]
extern crate self as matriarch_core;

pub mod backoff;
pub mod cluster;
pub mod config;
pub mod connect;
pub mod decide;
#[cfg(test)]
#[allow(dead_code, reason = "the main crate uses the rest")]
mod fixtures;
pub mod guard;
pub mod hba;
pub mod health;
pub mod leader;
pub mod node;
pub mod postgres;
pub mod procedure;
mod section;
pub mod text;
