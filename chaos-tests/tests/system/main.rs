//! Single components on real PostgreSQL, clusters in networks of their own, and the programs that users run beside Matriarch.
//!
//! Some of these tests change their process, such as its CPU affinity. `make test-full` runs each in a process of its own.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "test code: an expectation that fails ends the test with its message"
)]

mod chaos;
mod cpu_saturation;
mod demo;
mod differential;
mod documentation;
mod drivers;
mod encryption;
mod gray;
mod guard;
mod inversion;
mod postgres;
mod postgres_ops;
mod proxy;
mod sites;
mod stack;
mod ui;
mod vip;
mod vip_clients;
