//! A digest of the types of a prepared statement's parameters and columns, as the server describes them.
//!
//! Clients encode and decode values by these types and cache them. After `ALTER TABLE ... TYPE`, the same statement may have
//! other types on the next server, which would silently change values. Not every client asks for the types, so the proxy does: it
//! inserts a Describe after each Parse of a named statement and removes the answer from what the client receives.

use sha2::{Digest, Sha256};

/// The types of a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Description {
    /// The body of ParameterDescription.
    parameters: Box<[u8]>,
    /// A digest of the names and types of the columns.
    columns: [u8; 32],
}

/// Computes a [`Description`] from ParameterDescription, then RowDescription or NoData.
#[derive(Clone, Debug, Default)]
pub(super) struct DescriptionHasher {
    parameters: Vec<u8>,
    body: Vec<u8>,
}

impl DescriptionHasher {
    /// Begins a message of this kind.
    pub(super) fn begin(&mut self, kind: u8) {
        if kind != b't' {
            self.parameters = std::mem::take(&mut self.body);
        }
    }

    /// Adds part of the message's body.
    pub(super) fn take(&mut self, part: &[u8]) {
        self.body.extend_from_slice(part);
    }

    /// Leaves out the table and column number from which each column comes, as PostgreSQL does when it plans a statement again.
    pub(super) fn finish(self) -> Description {
        let mut digest = Sha256::new();
        let mut rest = self.body.get(2..).unwrap_or_default();
        while let Some((name, after)) = super::frame::split_string(rest)
            && let Some(([_, _, _, _, _, _, kind @ ..], after)) = after.split_first_chunk::<18>()
        {
            digest = digest.chain_update(name).chain_update([0]).chain_update(kind);
            rest = after;
        }
        Description {
            parameters: self.parameters.into(),
            columns: digest.finalize().into(),
        }
    }
}

/// Encodes the Describe message for the statement with this name.
pub(super) fn describe(name: &[u8]) -> Vec<u8> {
    super::encode(b'D', &[b"S", name, b"\0"])
}
