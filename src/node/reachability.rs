//! Connects to the node of a primary whose daemon is silent, from where its standbys connect from: to its PostgreSQL, and if
//! that refuses the connection, to its daemon. What follows from the result is `core/primary.rs`.

use matriarch_core::cluster::Reachability;
use matriarch_core::node::Primary;
use matriarch_raft::Group;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::net::TcpStream;

/// Timeout of a connection attempt on a local network.
const PATIENCE: Duration = Duration::from_millis(150);

/// What the primary's node answers.
pub(super) async fn reach(primary: &Primary, group: &Group) -> Reachability {
    let address = primary.postgres.to_string();
    let patience = PATIENCE + group.longest_round_trip();
    match tokio::time::timeout(patience, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Reachability::Answers,
        Ok(Err(why)) if why.kind() == ErrorKind::ConnectionRefused => {
            match group.is_refused_by(primary.id, patience).await {
                true => Reachability::Refuses,
                false => Reachability::Silent,
            }
        }
        _ => Reachability::Silent,
    }
}
