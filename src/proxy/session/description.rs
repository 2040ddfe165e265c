//! A digest of the types of a prepared statement's parameters and columns, as the server describes them.
//!
//! Clients encode and decode values by these types and cache them. After `ALTER TABLE ... TYPE`, the same statement may have
//! other types on the next server, which would silently change values. Not every client asks for the types, so the proxy does: it
//! inserts a Describe after each Parse of a named statement and removes the answer from what the client receives.

use sha2::{Digest, Sha256};

/// A digest that is equal if the types are.
pub(super) type Description = [u8; 32];

/// Computes a [`Description`] from ParameterDescription, then RowDescription or NoData.
#[derive(Clone, Debug, Default)]
pub(super) struct DescriptionHasher(Sha256);

impl DescriptionHasher {
    /// Begins a message of this kind.
    pub(super) fn begin(&mut self, kind: u8) {
        self.0.update([kind]);
    }

    /// Adds part of the message's body.
    pub(super) fn take(&mut self, part: &[u8]) {
        self.0.update(part);
    }

    pub(super) fn finish(self) -> Description {
        self.0.finalize().into()
    }
}

/// Encodes the Describe message for the statement with this name.
pub(super) fn describe(name: &[u8]) -> Vec<u8> {
    super::encode(b'D', &[b"S", name, b"\0"])
}
