//! Reads the server's messages, replaces the secret in the client's key, and removes answers to the proxy.

use super::description::{Description, DescriptionHasher};
use super::frame::{Framer, Piece, ProtocolViolation};
use super::key::replace_secret;
use std::borrow::Cow;

/// The maximum length of a server message that is read, in bytes. PostgreSQL's own warnings are shorter in every language.
const LONGEST: usize = 16 << 10;
/// The length of the secret that replaces the server's, in bytes; the rest of a longer one is forwarded unchanged.
pub const SECRET: usize = 32;

/// A complete message of the server.
pub(super) enum Message<'a> {
    /// The kind and the body, which is empty unless this kind is read.
    ForClient(u8, Cow<'a, [u8]>),
    /// The answer to the proxy: the body of a Parse message, and the digest of the types that its statement got.
    Description(Box<[u8]>, Description),
}

/// How far the bytes of one read have been processed.
#[derive(Debug, Default)]
pub(super) struct Progress {
    at: usize,
    /// The number of bytes removed so far.
    removed: usize,
}

impl Progress {
    /// The number of bytes that are left of those processed.
    pub(super) fn kept(&self) -> usize {
        self.at - self.removed
    }
}

/// Splits the server's bytes into messages.
#[derive(Debug)]
pub(super) struct AnswerReader {
    framer: Framer,
    /// What the client gets in place of the server's secret.
    pub(super) secret: [u8; SECRET],
    /// Whether the body of the current message is read.
    wanted: bool,
    /// The part of that body that has already arrived.
    body: Vec<u8>,
    /// The statement whose types the server is about to describe, at the proxy's request.
    described: Option<Box<(Box<[u8]>, DescriptionHasher)>>,
    /// Whether the current message answers the proxy.
    is_for_proxy: bool,
}

impl AnswerReader {
    pub(super) fn new(secret: [u8; SECRET]) -> Self {
        Self {
            framer: Framer::default(),
            secret,
            wanted: false,
            body: Vec::new(),
            described: None,
            is_for_proxy: false,
        }
    }

    /// Whether the bytes so far end with a complete message.
    pub(super) fn at_boundary(&self) -> bool {
        self.framer.at_boundary()
    }

    /// The kind of the message that begins here, if one does.
    pub(super) fn upcoming(&self, bytes: &[u8], progress: &Progress) -> Option<u8> {
        if !self.at_boundary() {
            return None;
        }
        bytes.get(progress.at).copied()
    }

    /// Expects the description of the statement with this Parse message.
    pub(super) fn expect_description(&mut self, parse: Box<[u8]>) {
        self.described = Some(Box::new((parse, DescriptionHasher::default())));
    }

    /// Whether a description is expected.
    pub(super) fn expects_description(&self) -> bool {
        self.described.is_some()
    }

    /// Expects no description any more; returns the Parse message of its statement.
    pub(super) fn give_up_description(&mut self) -> Option<Box<[u8]>> {
        self.described.take().map(|described| described.0)
    }

    /// Processes the bytes up to the end of a message; `None` if more are needed.
    pub(super) fn next<'a>(
        &mut self,
        bytes: &'a mut [u8],
        progress: &mut Progress,
    ) -> Result<Option<Message<'a>>, ProtocolViolation> {
        if let Some(kind) = self.upcoming(bytes, progress) {
            self.is_for_proxy = self.described.is_some() && matches!(kind, b't' | b'T' | b'n');
        }
        let mut whole = None;
        loop {
            let from = progress.at;
            let piece = self.framer.next(bytes, &mut progress.at)?;
            match &piece {
                Some(Piece::Head { kind, length }) => {
                    self.wanted = !self.is_for_proxy && is_read(*kind)? && *length <= LONGEST;
                    if self.is_for_proxy
                        && let Some(described) = &mut self.described
                    {
                        described.1.begin(*kind);
                    }
                }
                Some(Piece::Body(range)) => {
                    let is_whole = bytes.get_mut(range.clone()).is_some_and(|part| self.take(part));
                    if is_whole {
                        whole = Some(range.start - progress.removed..range.end - progress.removed);
                    }
                }
                Some(Piece::End { kind }) => {
                    let body = whole.and_then(|range| bytes.get(range));
                    return Ok(Some(self.end(*kind, body)));
                }
                None => {}
            }
            if self.is_for_proxy {
                progress.removed += progress.at - from;
            } else if progress.removed > 0 {
                bytes.copy_within(from..progress.at, from - progress.removed);
            }
            if piece.is_none() {
                return Ok(None);
            }
        }
    }

    /// Processes part of a body. Returns whether it is a whole one, which is read where it is.
    fn take(&mut self, part: &mut [u8]) -> bool {
        if self.is_for_proxy
            && let Some(described) = &mut self.described
        {
            described.1.take(part);
        } else if self.wanted && self.framer.kind() == Some(b'K') {
            let from = self.body.len();
            self.body.extend_from_slice(part);
            replace_secret(part, from, &self.secret);
        } else if self.wanted && self.body.is_empty() && self.framer.is_complete() {
            return true;
        } else if self.wanted {
            self.body.extend_from_slice(part);
        }
        false
    }

    /// Ends a message. Columns, or their absence, end the description of a statement.
    fn end<'a>(&mut self, kind: u8, whole: Option<&'a [u8]>) -> Message<'a> {
        if self.is_for_proxy
            && kind != b't'
            && let Some(described) = self.described.take()
        {
            let (parse, types) = *described;
            return Message::Description(parse, types.finish());
        }
        let body = whole.map_or_else(|| Cow::Owned(std::mem::take(&mut self.body)), Cow::Borrowed);
        Message::ForClient(kind, body)
    }
}

/// Whether the bodies of messages of this kind are read.
fn is_read(kind: u8) -> Result<bool, ProtocolViolation> {
    match kind {
        b'Z' | b'K' | b'S' | b'N' | b'C' => Ok(true),
        b'A' | b'D' | b'E' | b'G' | b'H' | b'I' | b'R' | b'T' | b'V' | b'W' | b'c' | b'd' | b'n' | b's'
        | b't' | b'v' | b'1' | b'2' | b'3' => Ok(false),
        _ => Err(ProtocolViolation),
    }
}
