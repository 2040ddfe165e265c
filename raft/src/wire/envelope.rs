//! The envelope of every value that is stored or sent: type, version and checksum.
//!
//! ```text
//! 'M' 'R' | kind u8 | version u8 | bincode payload ... | crc32c of all preceding bytes, little-endian
//! ```
//!
//! bincode stores neither field names nor an end mark, so a value could be decoded as a wrong type. Kind, version,
//! checksum and the check for trailing bytes turn that into an error. Enum variants are only appended. A new field needs a
//! new version of the struct; the former struct stays, and [`Sealed::from_earlier`] converts it.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cmp::Ordering;

/// Size limit of a value in bytes, regardless of its length prefix.
pub(crate) const VALUE_LIMIT: usize = 80 << 20;
const MAGIC: [u8; 2] = *b"MR";
const HEAD: usize = 4;
const TAIL: usize = 4;

/// A type that is stored or sent in an envelope of its own.
pub(crate) trait Sealed: Serialize + DeserializeOwned {
    /// The number of the type; unique.
    const KIND: u8;
    /// The version that this program writes.
    const VERSION: u8 = 1;

    /// Reads the payload of a lower version: [`decode`] it as the struct of that version, and convert that. `golden.rs` fails unless this
    /// accepts every version that was recorded.
    fn from_earlier(version: u8, _payload: &[u8]) -> Result<Self, EnvelopeError> {
        Err(EnvelopeError::Damaged(format!(
            "no release has written its version, {version}"
        )))
    }
}

/// The error of decoding an envelope.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EnvelopeError {
    #[error("a Raft record or message is corrupt: {0}")]
    Damaged(String),
    #[error("a Raft record or message has type {found}, expected {expected}")]
    Kind { found: u8, expected: u8 },
    #[error(
        "format version {found} was written by a newer release and is not supported (this release reads versions up to {known})"
    )]
    Version { found: u8, known: u8 },
}

impl From<EnvelopeError> for std::io::Error {
    fn from(e: EnvelopeError) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, e)
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<VALUE_LIMIT>()
}

/// Encodes a value with its envelope.
pub(crate) fn seal<T: Sealed>(value: &T) -> Result<Vec<u8>, EnvelopeError> {
    let mut bytes = vec![MAGIC[0], MAGIC[1], T::KIND, T::VERSION];
    bincode::serde::encode_into_std_write(value, &mut bytes, config())
        .map_err(|e| EnvelopeError::Damaged(format!("could not encode it: {e}")))?;
    bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    Ok(bytes)
}

/// Checks an envelope and decodes its value.
pub(crate) fn open<T: Sealed>(bytes: &[u8]) -> Result<T, EnvelopeError> {
    let damaged = |why: &str| EnvelopeError::Damaged(why.to_owned());
    let end = bytes.len().checked_sub(TAIL).filter(|end| *end >= HEAD);
    let (body, crc) = end
        .and_then(|end| bytes.split_at_checked(end))
        .ok_or_else(|| damaged("it is too short"))?;
    if crc != crc32c::crc32c(body).to_le_bytes() {
        return Err(damaged("its checksum does not match"));
    }
    let Some(([m, r, kind, version], payload)) = body.split_first_chunk::<HEAD>() else {
        return Err(damaged("it is too short"));
    };
    if [*m, *r] != MAGIC {
        return Err(damaged("invalid magic number"));
    }
    if *kind != T::KIND {
        return Err(EnvelopeError::Kind {
            found: *kind,
            expected: T::KIND,
        });
    }
    match version.cmp(&T::VERSION) {
        Ordering::Less => T::from_earlier(*version, payload),
        Ordering::Equal => decode(payload),
        Ordering::Greater => Err(EnvelopeError::Version {
            found: *version,
            known: T::VERSION,
        }),
    }
}

/// Decodes a whole payload.
pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, EnvelopeError> {
    let (value, used) = bincode::serde::decode_from_slice(payload, config())
        .map_err(|e| EnvelopeError::Damaged(format!("could not decode it: {e}")))?;
    if used != payload.len() {
        return Err(EnvelopeError::Damaged("it has trailing bytes".to_owned()));
    }
    Ok(value)
}
