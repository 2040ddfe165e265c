//! The traits that the user of this crate implements: the replicated state machine, and the receiver of messages
//! outside the log.

use crate::status::Lead;
use std::future::Future;
use std::pin::Pin;

/// The replicated state machine. It must be deterministic: the same commands in the same order produce the same bytes.
pub trait Machine: Send + 'static {
    /// Applies a committed command and returns the answer for its proposer. `lead` is the leadership under which the
    /// entry was written (the leader in its log id); the machine refuses commands that were decided under another one.
    fn apply(&mut self, lead: Lead, command: &[u8]) -> Result<Vec<u8>, Halt>;
    /// Returns the complete state.
    fn snapshot(&self) -> Vec<u8>;
    /// Replaces the complete state.
    fn restore(&mut self, bytes: &[u8]) -> Result<(), Halt>;
}

/// The state machine cannot continue, for example because of an unknown command. The node stops taking part in the
/// group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Halt {
    /// The reason, for the log and `Status::fatal`.
    pub why: String,
}

/// Receives the messages that peers send outside the log.
pub trait Inbox: Send + Sync + 'static {
    /// Checks whether a peer may take part in the group; called for every request except the one for this node's
    /// formation state. The error explains why not and what to do.
    fn admits(&self, _peer: &Peer) -> Result<(), String> {
        Ok(())
    }
    /// Returns whether a member of this name was agreed on or may join; `None` while no members are known. Called for
    /// peers that authenticate with a certificate alone.
    fn knows(&self, _name: &str) -> Option<bool> {
        None
    }
    /// Returns whether the group manages nothing yet that could be lost. The members of a vacant group leave it when
    /// they find another group at their partners' addresses.
    fn is_vacant(&self) -> bool {
        false
    }
    /// Returns the site of the member with this Raft id, if it has one. Votes are spread over the sites.
    fn site(&self, _id: u64) -> Option<String> {
        None
    }

    /// Answers a message of an authenticated peer.
    fn handle(&self, from: Peer, message: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>>;
}

/// A member of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Raft id. A wiped node returns with a new one.
    pub id: u64,
    /// Member name from its handshake; empty before the first one.
    pub name: String,
    /// `host:port`.
    pub addr: String,
}
