//! Connects to the node of a primary whose daemon is silent, from where its standbys connect from: to its PostgreSQL, and if
//! that refuses the connection, to its daemon. What follows from the result is `core/node/primary.rs`.

use matriarch_core::cluster::Reachability;
use matriarch_core::node::Primary;
use matriarch_raft::Group;
use std::io::ErrorKind;
use std::time::Duration;

/// Timeout of a connection attempt on a local network.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(150);

/// What the primary's node answers.
pub(super) async fn reach(primary: &Primary, group: &Group) -> Reachability {
    let server = &primary.postgres;
    let timeout = CONNECT_TIMEOUT + group.longest_round_trip();
    match tokio::time::timeout(timeout, matriarch_resolver::connect(&server.host, server.port)).await {
        Ok(Ok(_)) => Reachability::Answers,
        Ok(Err(why)) if why.kind() == ErrorKind::ConnectionRefused => {
            if group.is_refused_by(primary.id, timeout).await {
                Reachability::Refuses
            } else {
                Reachability::Silent
            }
        }
        _ => Reachability::Silent,
    }
}
