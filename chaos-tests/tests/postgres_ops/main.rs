//! Operations on real PostgreSQL: each test takes the part of the node loop, with one to three servers of its own.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test code: an expectation that fails ends the test with its message"
)]

mod connecting;
mod copies;
mod files;
mod incomplete_segments;
mod session_moves;
mod site;
mod streams;
mod tls;
mod unreadable;
mod wal_end;
