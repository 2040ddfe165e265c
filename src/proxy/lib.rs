//! The client proxy: routes writers to the primary and readers to replicas, from a separate process on every node.
//!
//! ```text
//!   daemon                                          proxy (own process, own session)
//!   ------                                          ---------------------------------------------------------------
//!   Facts --> routing (pure)
//!             options, routes, lease
//!                  v
//!   ProxySupervisor <-- proxy.sock, JSON lines -->  ControlLoop      applies requests, reports counters
//!     starts it, reconnects to it                     |- Listeners   both ports, served by the first thread
//!                                                     '- ProxyState  shared by all sessions
//!
//!   clients --> one of several threads, each with its own reactor:
//!               Client --> ServerSearch --> Relay + session::SessionTracker
//!               request    which server     bytes   what they mean
//! ```
//!
//! The daemon's side is the module `proxy_control` of the main crate.
//!
//! **Separate process.** The proxy's load must not delay a lease renewal, and a daemon that hangs, crashes or is upgraded must
//! not disturb a session. The proxy runs at a slightly lower priority than the daemon (`nice`) and is the preferred victim of the
//! OOM killer. Each thread has its own reactor, so a session never moves between threads. A restarted daemon finds the proxy by
//! its socket, as it finds the guard.
//!
//! **Shutdown.** When the daemon stops in an orderly way (SIGTERM, `systemctl stop`), the proxy stops too: it accepts no more
//! clients, ends idle sessions with 57P01, and ends the others after two seconds. In a pause the daemon leaves PostgreSQL
//! running, and the proxy with it. When the daemon is killed, the proxy keeps running; this is also how the daemon is upgraded
//! without clients noticing. If the node file has no `proxy` section, a running proxy is stopped. If the Raft directory is wiped,
//! no daemon could find the proxy again, and it exits.
//!
//! **Routing.** Writers go to the primary of the agreed epoch while that primary reports an open gate. Every voter receives the
//! report at once and the daemon pushes it to the proxy; nothing is polled, and waiting clients are connected within
//! milliseconds. (A node without a vote learns it with the answer to its next report.) When the epoch changes, sessions of older
//! epochs are closed, with 57P01 if the stream is at a message boundary. Readers go to the running replica with the fewest
//! sessions of this proxy; they stay there when it falls behind.
//!
//! **Admission.** A server sees the proxy's address, so the proxy applies that server's pg_hba.conf to the client's (`admission`).
//!
//! **Stale reads.** The proxy checks the lease after the primary's answer has arrived: it forwards the answer only if the lease
//! of that epoch was still valid. The data was then current while no other server could accept writes, and it is no older than
//! the query, however late it reaches the client. While the proxy does not know the lease (its daemon is silent, the leader is
//! unreachable), it holds answers back; a proxy with a silent daemon asks the proxies of the other nodes. The primary's node
//! knows its own lease; the others learn the remaining time from the leader and count it from when they asked. Where a fence
//! replaces waiting for the lease (`stale_reads: allow`), a primary that is isolated together with its clients may answer them
//! until its lease ends.
//!
//! **Connecting.** Until the first answer of the server has been forwarded, a server that is gone, starting up or shutting down
//! is replaced by another one, for as long as the client may wait. New connections therefore do not fail during a switchover:
//! none is routed to a primary whose gate is shut, and log-ins in progress get a moment to finish.
//!
//! **Commits.** PostgreSQL answers a commit whose wait for standbys was cancelled with success and a warning.
//! `session::SessionTracker` detects this. The proxy holds the completion back until the standbys have received it
//! (`commit_proof`), or ends the session with 40003. It does not deliver a cancel request for such a wait in the first place.
//!
//! **Moving sessions.** In a planned change of primary, an idle session is moved to the next primary (`moving`) if everything the
//! client could notice is proven to be the same there:
//!
//! - the log-in: with what the client proved at its own log-in (`authentication`), or with `proxy.auth_file`;
//! - the defaults of the role (`superuser`) and of the server (`session/defaults.sql`);
//! - settings, prepared statements, locks, cursors and so on, which the old server lists (`session::Examination`);
//! - the types of prepared statements, by which clients encode values (`session/description.rs`);
//! - what functions, views and other objects of the database can have changed (`objects.sql`, `session::Effects`).
//!
//! In doubt a session ends with 57P01. If a request was in progress that may have been committed, it ends with 40003
//! (`session_end`).
//!
//! **TLS** ends at the proxy, with the certificate of this node's PostgreSQL unless the node file names another (`tls`).
//!
//! **No TCP_USER_TIMEOUT**: the kernel would also close connections whose peer merely does not read for that long (an open pager,
//! a COPY that waits for a lock). Keepalives detect a dead peer; for a dead server, the epoch changes.
//!
//! **Panics** abort the process in a release build, with every session in it, and the daemon starts another. The workspace lints
//! keep panics out of our own code, and the parsers of client input are tested with garbage.
#![deny(clippy::large_futures)]

mod auth_filter;
mod error_response;
pub mod process;

mod access_rules;
mod admission;
mod authentication;
mod cancel;
mod client;
mod commit_proof;
mod control;
pub mod departure;
mod error;
mod first_packet;
mod hba;
mod listener;
mod logins;
mod lost_address;
pub mod messages;
mod moving;
mod peers;
mod proxy_protocol;
mod relay;
mod server;
pub mod session;
mod session_end;
mod startup;
mod state;
mod stream;
mod superuser;
mod switchover;
mod tls;
mod users;

pub use error::ProxyError;
pub use superuser::{Failure as LoginFailure, check_login, read_effects};
pub use tls::check_certificate;
