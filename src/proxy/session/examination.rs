//! Queries the old server of a session for its state, as far as PostgreSQL lists it.
//!
//! Settings are read with their values, whether the client's SQL, a function or a trigger changed them. State that cannot be
//! restored on another server prevents the move ([`Fixed`]). The query uses a named statement and portal, so that the client's
//! unnamed ones are kept.

use super::difference::{READ_COMMITTED, literal, set_config, set_if_different};
use super::frame::{Framer, Piece, ProtocolViolation, columns, push_message};
use super::marks::Fixed;
use super::notice::field;
use super::state::SessionState;
use std::collections::BTreeSet;

/// The name of the query's statement and portal.
const NAME: &[u8] = b"matriarch_examination";

/// The session's state, as the server listed it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Examined {
    pub(super) settings: Vec<Vec<u8>>,
    pub(super) defaults: Option<Box<[u8]>>,
    pub(super) statements: BTreeSet<Box<[u8]>>,
    /// Why the session cannot be moved.
    pub fixed: Option<Fixed>,
    /// Messages for the client that arrived during or after the answer.
    pub passed: Vec<u8>,
    /// The server has refused the query.
    pub is_refused: bool,
}

/// A query in progress.
#[derive(Debug, Default)]
pub struct Examination {
    framer: Framer,
    body: Vec<u8>,
    found: Examined,
}

impl Examination {
    /// Starts the query; the returned bytes have to be sent to the server.
    pub fn new(session: &SessionState) -> (Self, Vec<u8>) {
        let query = query(session);
        let mut out = Vec::new();
        let close = |out: &mut _| push_message(out, b'C', &[b"S", NAME, &[0]]);
        // An interrupted query may have left its statement.
        close(&mut out);
        let isolation = session.needs_read_committed().then_some(READ_COMMITTED);
        for text in isolation.into_iter().chain([&*query]) {
            push_message(&mut out, b'P', &[NAME, &[0], text, &[0, 0, 0]]);
            push_message(&mut out, b'B', &[NAME, &[0], NAME, &[0, 0, 0, 0, 0, 0, 0]]);
            push_message(&mut out, b'E', &[NAME, &[0, 0, 0, 0, 0]]);
            push_message(&mut out, b'C', &[b"P", NAME, &[0]]);
            close(&mut out);
        }
        push_message(&mut out, b'S', &[]);
        (Self::default(), out)
    }

    /// Processes bytes from the server, split anywhere.
    ///
    /// # Errors
    /// The bytes violate PostgreSQL's protocol, or the server has terminated the session.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Option<Examined>, ProtocolViolation> {
        let mut at = 0;
        while let Some(piece) = self.framer.next(bytes, &mut at)? {
            match piece {
                Piece::Head { .. } => self.body.clear(),
                Piece::Body(range) => self.body.extend_from_slice(bytes.get(range).unwrap_or_default()),
                Piece::End { kind } => {
                    let body = std::mem::take(&mut self.body);
                    match kind {
                        b'D' => self.row(&body).ok_or(ProtocolViolation)?,
                        b'S' | b'N' | b'A' => push_message(&mut self.found.passed, kind, &[&body]),
                        b'E' => {
                            self.found.is_refused = true;
                            if field(&body, b'V') != Some(b"ERROR") {
                                return Err(ProtocolViolation);
                            }
                        }
                        b'Z' => {
                            let mut found = std::mem::take(&mut self.found);
                            found
                                .passed
                                .extend_from_slice(bytes.get(at..).unwrap_or_default());
                            return Ok(Some(found));
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(None)
    }

    fn row(&mut self, body: &[u8]) -> Option<()> {
        let [kind, name, value] = columns(body).collect::<Vec<_>>().try_into().ok()?;
        self.found.fixed = Some(match kind {
            b"custom" if name == matriarch_base::sql::EXTENSION_SLOTS.as_bytes() => return Some(()),
            b"setting" | b"custom" => {
                let set = if kind == b"custom" {
                    set_if_different
                } else {
                    set_config
                };
                self.found.settings.push(set(name, value));
                return Some(());
            }
            b"defaults" => {
                self.found.defaults = Some(value.into());
                return Some(());
            }
            b"statement" => {
                self.found.statements.insert(name.into());
                return Some(());
            }
            b"prepared" => Fixed::Statements,
            b"role" => Fixed::Role,
            b"locks" => Fixed::Locks,
            b"temporary" => Fixed::Temporary,
            b"listens" => Fixed::Listens,
            b"cursor" => Fixed::Cursor,
            b"changed" => Fixed::Changed,
            b"many" => Fixed::TooMuch,
            _ => return None,
        });
        Some(())
    }
}

/// Builds the query. Custom parameters are read by name, because PostgreSQL does not list them. The names are in the client's
/// encoding, which need not be UTF-8.
fn query(session: &SessionState) -> Vec<u8> {
    let custom: Vec<_> = session.custom.iter().map(|name| literal(name)).collect();
    [
        matriarch_base::sql::AWAITED_QUERY.as_bytes(),
        b"SELECT 'custom', name, pg_catalog.current_setting(name, true) FROM pg_catalog.unnest(ARRAY[",
        &custom.join(&b", "[..]),
        b"]::pg_catalog.text[]) AS name WHERE pg_catalog.current_setting(name, true) IS NOT NULL \
         UNION ALL SELECT 'role', '', '' WHERE pg_catalog.namene(session_user, ",
        &literal(session.user().unwrap_or_default().as_bytes()),
        b")",
        include_bytes!("examination.sql"),
    ]
    .concat()
}

impl SessionState {
    /// Replaces the tracked state with what the server has listed.
    ///
    /// # Errors
    /// The session has state that cannot be restored.
    pub fn correct(&mut self, found: Examined) -> Result<(), Fixed> {
        if let Some(why) = found.fixed.or(found.is_refused.then_some(Fixed::NotExamined)) {
            return Err(why);
        }
        self.statements
            .retain(|one| found.statements.contains(one.name()));
        if self.statements.len() != found.statements.len() {
            return Err(Fixed::Statements);
        }
        self.settings = found.settings;
        self.defaults = found.defaults;
        Ok(())
    }
}
