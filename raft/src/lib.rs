//! Consensus between the members of a cluster: openraft, replicating opaque commands over one authenticated peer port.
//!
//! ```text
//!   Group ---- propose, confirm, hand_over ---> openraft ----> store/  (log, vote, snapshots: the storage crate)
//!     |                                          ^   |
//!     |  ask, Inbox (outside the log)            |   +-------> net/raft (heartbeats, appends, snapshots)
//!     |                                        serve           |
//!     +--- Status <--- observe <--- metrics      ^           pool: connections per peer and lane
//!                                                |             |
//!   form + seek: form or join a group          listen <== one port, auth + TLS ==> dial
//! ```
//!
//! Guarantees:
//!
//! - A proposal that returns `Ok` is committed, and applied on the leader. After `Unknown` the caller has to read the
//!   state before it decides again.
//! - `Status::lead` is `Some` only while this node leads with a quorum: it has applied its own first entry of this
//!   vote, and the last acknowledgement of a quorum is younger than `election_max`. openraft reports "leader" long
//!   after that, so its state is not used for this. `confirm` asks the quorum again and thereby detects a stale status.
//! - An id belongs to one store forever (`form`). A wiped node returns under a new id, and connections to its old id
//!   are refused. So does a node whose store was restored from an older copy (`sequence`).
//! - A group has a unique identity, its *foundation*. Members of different groups never exchange Raft messages, even
//!   if names, addresses and ids are equal (`group_conflict`).
//! - The formats on disk and on the wire are defined by this crate (`wire`), not by openraft.
//!
//! Caveats:
//!
//! - openraft is pinned to an exact version, because even its patch releases change behavior. A new one has to pass
//!   the tests here and the chaos suite first.
//! - Two leaders may share a term (openraft's default leader id); `Lead` contains term and node.
//! - A group of two voters that loses one store has no quorum to admit a replacement. Three voters do.
//! - openraft logs one line per missed heartbeat, and about 100 per second without a leader. Filter them with
//!   [`LOG_FILTER`]; this crate logs what an operator needs to know.

mod backoff;
mod discovery;
mod errors;
mod exclusion;
mod fork;
mod form;
mod group;
mod group_conflict;
mod hosts;
mod join;
mod machine;
mod message_sender;
#[cfg(test)]
mod model;
mod monitor;
mod net;
mod node;
mod observe;
mod placement;
mod portless;
mod propose;
mod rebootstrap;
mod recover;
mod sequence;
mod serve;
mod settings;
mod start;
mod status;
mod store;
mod takeover;
mod timers;
mod types;
mod wire;

pub use errors::{AskError, NotLeading, ProposeError, StartError};
pub use exclusion::is_rejoining;
pub use group::Group;
pub use machine::{Halt, Inbox, Machine, Peer};
pub use matriarch_storage::{
    Reserve, StorageError, fingerprint as store_fingerprint, verify as verify_store,
};
pub use message_sender::MessageSender;
pub use net::address::{PartnerError, check_partner, listen_addresses};
pub use net::listen::network;
pub use net::throttle::Throttle;
pub use net::tls::check_certificates;
pub use recover::{Recovered, recover};
pub use settings::{Settings, TlsFiles};
pub use status::{Conflict, Lead, Status};

/// Log filter directive that hides openraft's own lines below errors: they are of no use to an operator, and there are
/// hundreds of them while a peer is down.
pub const LOG_FILTER: &str = "openraft=error";
