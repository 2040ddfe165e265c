//! Raft groups of real nodes on the loopback interface.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test code: an expectation that fails ends the test with its message"
)]

mod access_control;
mod cluster;
mod common;
mod identity;
mod isolation;
mod measure;
mod members;
