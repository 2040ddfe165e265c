//! The Raft leader's work: receives reports, evaluates the rules, proposes their verdicts and grants leases.
//!
//! Every node keeps the newest report of each member in a [`reports::MemberReports`], because every report goes to
//! every voter: a new leader is informed already. Only the leader grants leases and evaluates the rules.
//!
//! ```text
//!  report --> MemberReports::hear --> confirm leadership with a quorum --> MemberReports::grant --> response with lease
//!                   \--> MemberReports::evaluate --> withhold leases of the old epoch --> propose
//! ```
//!
//! Invariant: once a verdict moves primacy, this leader grants no further lease for the old epoch. Verdicts and
//! grants are made under one lock, so neither can happen between the other's check and its effect. Each command
//! carries the Raft vote (term and leader) under which it was decided, so a verdict of an earlier leadership is
//! refused when it is applied.

mod configure;
mod driver;
mod forwarded;
mod membership;
pub mod node_requests;
pub mod peer_service;
#[cfg(test)]
mod peers_test;
mod requests;
mod switchover_outcome;

pub use configure::{CONFIG_CHANGED, SEAL_HINT};
pub use driver::{run, watch_lead, watch_state};
pub use forwarded::ForwardedRequests;
pub use matriarch_core::leader::reports;
use matriarch_core::leader::switchover;
pub use membership::see_off;
pub use node_requests::NodeRequests;
pub use peer_service::PeerService;
pub use reports::MemberReports;
pub use requests::ClusterRequests;
pub(crate) use switchover::title;
