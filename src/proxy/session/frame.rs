//! Splits one direction of a session into messages: kind, length and body.

use std::ops::Range;

/// The length of a message header (kind and length), in bytes.
const HEAD: usize = 5;
/// The maximum length of a message, in bytes (PostgreSQL's `MaxAllocSize`).
const LONGEST: u32 = 0x3fff_ffff;

/// The bytes violate PostgreSQL's protocol. The rest of the stream cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid protocol message")]
pub struct ProtocolViolation;

/// The next part of a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// The header of a message, with the length of its body in bytes.
    Head { kind: u8, length: usize },
    /// Part of the body: this range of the bytes.
    Body(Range<usize>),
    /// The end of a message.
    End { kind: u8 },
}

/// Parses a stream that may be split anywhere.
#[derive(Debug, Default)]
pub(super) struct Framer {
    head: [u8; HEAD],
    have: u8,
    /// Bytes of the body that have not arrived yet.
    left: u32,
}

impl Framer {
    /// Whether the bytes so far end with a complete message.
    pub(super) fn at_boundary(&self) -> bool {
        self.have == 0
    }

    /// The kind of the current message.
    pub(super) fn kind(&self) -> Option<u8> {
        let [kind, ..] = self.head;
        (!self.at_boundary()).then_some(kind)
    }

    /// Whether the current message has arrived completely.
    pub(super) fn is_complete(&self) -> bool {
        usize::from(self.have) == HEAD && self.left == 0
    }

    /// Returns the next piece of `bytes` from `at` on and advances `at`; `None` if more bytes are needed.
    pub(super) fn next(&mut self, bytes: &[u8], at: &mut usize) -> Result<Option<Piece>, ProtocolViolation> {
        while usize::from(self.have) < HEAD {
            let Some(byte) = bytes.get(*at) else {
                return Ok(None);
            };
            if let Some(place) = self.head.get_mut(usize::from(self.have)) {
                *place = *byte;
            }
            *at += 1;
            self.have += 1;
            if usize::from(self.have) == HEAD {
                return self.begin().map(Some);
            }
        }
        let [kind, ..] = self.head;
        if self.left == 0 {
            self.have = 0;
            return Ok(Some(Piece::End { kind }));
        }
        let here = bytes.len().saturating_sub(*at);
        if here == 0 {
            return Ok(None);
        }
        let here = u32::try_from(here).unwrap_or(u32::MAX).min(self.left);
        let from = *at;
        self.left -= here;
        *at += usize::try_from(here).unwrap_or(0);
        Ok(Some(Piece::Body(from..*at)))
    }

    fn begin(&mut self) -> Result<Piece, ProtocolViolation> {
        let [kind, length @ ..] = self.head;
        let body = u32::from_be_bytes(length)
            .checked_sub(4)
            .ok_or(ProtocolViolation)?;
        if body > LONGEST {
            return Err(ProtocolViolation);
        }
        self.left = body;
        Ok(Piece::Head {
            kind,
            length: usize::try_from(body).map_err(|_| ProtocolViolation)?,
        })
    }
}

/// Encodes a message whose body consists of these parts.
pub fn encode(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut message = Vec::new();
    push_message(&mut message, kind, parts);
    message
}

/// Appends an encoded message.
pub(super) fn push_message(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    out.push(kind);
    out.extend_from_slice(&u32::try_from(length + 4).unwrap_or(u32::MAX).to_be_bytes());
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// The kind and the body of the first message in these bytes, if it is complete.
pub fn first_message(bytes: &[u8]) -> Option<(u8, &[u8])> {
    let ([kind, length @ ..], rest) = bytes.split_first_chunk::<HEAD>()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    Some((*kind, rest.get(..length.checked_sub(4)?)?))
}

/// The zero-terminated string at the beginning, and what follows it.
pub(super) fn split_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = memchr::memchr(0, bytes)?;
    Some((bytes.get(..end)?, bytes.get(end + 1..)?))
}

/// The values in the body of a DataRow, up to the first NULL.
pub(super) fn columns(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = body.get(2..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let value;
        (value, rest) = after.split_at_checked(u32::from_be_bytes(*length).try_into().ok()?)?;
        Some(value)
    })
}
