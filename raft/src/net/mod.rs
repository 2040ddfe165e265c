//! The peer port: one listener, frames of limited length, mutual authentication, separate connections per peer and
//! lane.
//!
//! ```text
//! TCP (NODELAY) -> TLS 1.3 -> hello -> welcome -> proof -> verdict -> request, response, request, ...
//! ```
//!
//! A connection processes one request at a time; concurrent requests use several connections (`pool`). A call that is
//! dropped closes its connection, so a response is never assigned to the wrong request. Connections are opened by a
//! separate task: a heartbeat whose deadline is shorter than a handshake can use the connection later.

pub(crate) mod address;
pub(crate) mod auth;
pub(crate) mod listen;
pub(crate) mod pool;
pub(crate) mod raft;
pub(crate) mod round_trip;
pub(crate) mod socket;
pub mod throttle;
pub(crate) mod tls;
