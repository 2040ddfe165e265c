//! Encoding of replicated types and messages: magic, kind, format version, checksum, JSON payload.
//!
//! Fields and variants are stored by name, so two versions of the program can read each other's values:
//!
//! - A reader ignores fields that it does not know. A new field needs `#[serde(default)]` (an `Option` has it implicitly), and its
//!   default must mean "unknown" or "as before", never "verified".
//! - The version in the envelope is the [level](super::level) of its content. A release reads all up to its own, with the same types. It
//!   refuses a higher one, of which it would ignore a part.
//! - Names never change. `testdata/envelope.txt` holds values that every later version must read.

use super::level::{FIRST_LEVEL, LEVEL, Leveled};
use serde::{Serialize, de::DeserializeOwned};

const MAGIC: [u8; 2] = *b"Mt";
/// Length of magic, kind, version and checksum.
const HEAD: usize = 2 + 1 + 1 + 4;
/// Largest accepted payload, bytes; none of our values comes near it.
const LIMIT: usize = 8 << 20;
/// The version of a payload of the first level; each further level adds one. No release wrote a lower one.
const FIRST_VERSION: u8 = 4;

/// Type of the payload. The numbers never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A command in the log.
    Command = 1,
    /// The result of applying a command.
    Outcome = 2,
    /// A snapshot of the state.
    State = 3,
    /// A message to a peer.
    Message = 4,
    /// A reply to a message.
    Reply = 5,
}

/// Why bytes were refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBytes {
    /// The header or the checksum is wrong.
    #[error("the data is damaged or was not written by Matriarch")]
    Damaged,
    /// Intact, but in a newer format or with a variant that this version lacks; carries the detail.
    #[error("the data was written by a newer version of Matriarch ({0}). Hint: upgrade this node")]
    Newer(String),
}

fn version_of(level: u16) -> u8 {
    u8::try_from(level + u16::from(FIRST_VERSION) - FIRST_LEVEL).unwrap_or(u8::MAX)
}

/// Encodes a value, with the lowest version that its content allows.
pub fn seal<T: Serialize + Leveled>(kind: Kind, value: &T) -> Vec<u8> {
    // Only a map whose keys are neither strings nor numbers cannot be encoded; `open` would refuse the empty payload.
    let payload = serde_json::to_vec(value).unwrap_or_default();
    debug_assert!(!payload.is_empty(), "a {kind:?} cannot be encoded as JSON");
    let mut bytes = Vec::with_capacity(HEAD + payload.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[kind as u8, version_of(value.level())]);
    bytes.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    bytes.extend_from_slice(&payload);
    bytes
}

/// Decodes a value.
pub fn open<T: DeserializeOwned>(kind: Kind, bytes: &[u8]) -> Result<T, BadBytes> {
    let (head, payload) = bytes.split_first_chunk::<HEAD>().ok_or(BadBytes::Damaged)?;
    let [m0, m1, found_kind, version, checksum @ ..] = *head;
    if [m0, m1] != MAGIC || found_kind != kind as u8 || version < FIRST_VERSION {
        return Err(BadBytes::Damaged);
    }
    if version > version_of(LEVEL) {
        return Err(BadBytes::Newer(format!("format {version}")));
    }
    if payload.len() > LIMIT || u32::from_be_bytes(checksum) != crc32c::crc32c(payload) {
        return Err(BadBytes::Damaged);
    }
    serde_json::from_slice(payload).map_err(|why| BadBytes::Newer(why.to_string()))
}

#[cfg(test)]
#[path = "envelope_test.rs"]
mod tests;
