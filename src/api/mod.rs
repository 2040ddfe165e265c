//! The REST API. It is compatible with Patroni's: load balancers, probes, dashboards and scripts written for Patroni work
//! unchanged.
//!
//! ```text
//! socket -> listener (limits, TLS) -> serve (access) -> requests (body) -> leader::ClusterRequests, leader::NodeRequests
//!                                                    -> route (one table) -> health     200 or 503
//!                                                                         -> documents  JSON, formatted as Patroni does
//!                                                                         -> metrics    Prometheus text
//!                                                                         -> explain    not in Patroni
//!                                     Facts (watch) ----------------------^
//!                                       `-> stream: the web page (ui) and its server-sent events
//! ```
//!
//! Invariants: the answer to a safe method is a pure function of the request, one [`Facts`] and the time. It never queries
//! PostgreSQL or another node, so a probe is answered in microseconds even if they hang. Only `serve` reads the clock, and only
//! it waits before an answer: for the newest revision (`Cache-Control: no-cache`), and for this node's role just after the start.
//!
//! Deliberately stricter than Patroni: `/primary` and its aliases require the lease *and* an open gate, because a load balancer
//! must not be sent to a server that refuses connections. `/leader` requires only the lease.
//!
//! Routing follows Patroni, which no path router can express: the first segment of the path selects the endpoint. Any other path
//! is a health probe for GET, HEAD and OPTIONS (an unknown GET path returns the status document with 503, as does HEAD of
//! `/cluster`) and 501 for every other method. A connection is closed after one answer and lasts at most 15 minutes, except for
//! the page's event stream and a request that is being executed.
//!
//! A method that changes something and has a row in the table is authorized (`access`, `origin`, `auth_rate_limit`) before its body is
//! read, and is logged whatever its outcome. Certificates, credentials and the listening address can change while the API is
//! running ([`ApiControl`]). Root and the daemon's user need no authorization at the unix socket (`local`).
//!
//! [`Facts`]: matriarch_core::cluster::Facts

mod access;
mod auth_rate_limit;
pub(crate) mod bodies;
mod connection_limit;
mod documents;
mod explain;
mod explain_sync;
#[cfg(test)]
#[path = "../core/fixtures.rs"]
pub(crate) mod fixtures;
mod health;
mod listener;
mod local;
mod members;
mod metrics;
mod metrics_matriarch;
mod metrics_proxy;
mod origin;
mod query;
mod requests;
mod resolve;
pub(crate) mod responses;
mod route;
mod serve;
mod stream;
mod tls;
mod ui;
mod view;
mod wire;

pub use access::Access;
pub(crate) use documents::object;
pub use documents::{CONTRACT, cluster_document, health_document, history_document};
pub use explain::explain_document;
pub(crate) use explain::notable;
pub use metrics::{Refused, metrics_text};
pub use query::Query;
pub use requests::Operator;
pub use route::{ApiRequest, Identity, answer};
pub use serve::{ApiControl, ApiError, ApiHandle, ApiOptions, serve};
pub(crate) use tls::check as check_tls;
pub use tls::{TlsError, TlsOptions, VerifyClient};
pub use wire::{BodyKind, Reply, dumps};

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod metrics_tests;
#[cfg(test)]
mod socket_tests;
#[cfg(test)]
mod stream_tests;
#[cfg(test)]
mod sync_tests;
#[cfg(test)]
mod tls_tests;
