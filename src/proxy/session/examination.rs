//! Queries the old server of a session for its state, as far as PostgreSQL lists it.
//!
//! Settings are read with their values, whether the client's SQL, a function or a trigger changed them. State that cannot be
//! restored on another server prevents the move ([`Fixed`]). The query uses a named statement and portal, so that the client's
//! unnamed ones are kept.

use super::difference::{READ_COMMITTED, literal, set_config, set_if_different};
use super::frame::{Framer, Piece, ProtocolViolation, push_message};
use super::marks::Fixed;
use super::notice::field;
use super::reader::Setting;
use super::state::SessionState;
use std::collections::BTreeSet;

/// The name of the query's statement and portal.
const NAME: &[u8] = b"matriarch_examination";

/// What the server is asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// The role, and the settings whose names are known. This reads no view, and takes a fraction of the time.
    Named,
    /// Everything that it lists.
    #[default]
    All,
    /// The same for a session that cannot be moved otherwise. A switchover waits longer for it.
    Required,
}

/// The session's state, as the server listed it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Examined {
    pub(super) scope: Scope,
    /// One of the settings is reserved for superusers, and the user is none.
    pub(super) is_privileged: bool,
    pub(super) settings: Vec<Setting>,
    /// What restores the role that was set with SET ROLE.
    pub(super) role: Option<Setting>,
    pub(super) statements: BTreeSet<Box<[u8]>>,
    /// Why the session cannot be moved.
    pub fixed: Option<Fixed>,
    /// Messages for the client that arrived during or after the answer.
    pub passed: Vec<u8>,
    /// The server has refused the query or is shutting down.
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
    pub fn new(session: &SessionState, scope: Scope) -> (Self, Vec<u8>) {
        let names = session.changed.iter().map(|name| &**name);
        let (asked, listed): (BTreeSet<_>, _) = names
            .filter(|name| name.contains(&b'.') || *name != b"role" && !name.starts_with(b"transaction_"))
            .partition(|name| name.contains(&b'.') || scope == Scope::Named);
        let [asked, listed] = [asked, listed].map(|names| {
            names
                .into_iter()
                .map(literal)
                .collect::<Vec<_>>()
                .join(&b", "[..])
        });
        let user = literal(session.user().unwrap_or_default().as_bytes());
        let query = query(&asked, &listed, &user, scope);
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
        let found = Examined {
            scope,
            ..Examined::default()
        };
        (
            Self {
                found,
                ..Self::default()
            },
            out,
        )
    }

    /// Processes bytes from the server, split anywhere.
    ///
    /// # Errors
    /// The bytes violate PostgreSQL's protocol.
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
                                return Ok(Some(std::mem::take(&mut self.found)));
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
        let mut rest = body.get(2..)?;
        let mut column = || {
            let (length, behind) = rest.split_first_chunk::<4>()?;
            let (value, behind) = behind.split_at_checked(u32::from_be_bytes(*length).try_into().ok()?)?;
            rest = behind;
            Some(value)
        };
        let (kind, name, value) = (column()?, column()?, column()?);
        self.found.fixed = Some(match kind {
            b"role" => {
                self.found.role = (value != b"none").then(|| (kind.into(), set_config(kind, value).into()));
                return Some(());
            }
            b"setting" | b"privileged" | b"named" => {
                self.found.is_privileged |= kind == b"privileged";
                let call = if kind == b"named" {
                    set_if_different(name, value)
                } else {
                    set_config(name, value)
                };
                let name = name.to_ascii_lowercase();
                self.found.settings.push((name.into(), call.into()));
                return Some(());
            }
            b"statement" => {
                self.found.statements.insert(name.into());
                return Some(());
            }
            b"prepared" => Fixed::Statements,
            b"user" => Fixed::Role,
            b"locks" => Fixed::Locks,
            b"temporary" => Fixed::Temporary,
            b"listens" => Fixed::Listens,
            b"cursor" => Fixed::Cursor,
            _ => return None,
        });
        Some(())
    }
}

/// Builds the query. The settings in `asked` are read by name, because PostgreSQL does not list custom ones. Those in `listed` must be
/// visible to the current role. The names are in the client's encoding, which need not be UTF-8.
fn query(asked: &[u8], listed: &[u8], user: &[u8], scope: Scope) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = vec![
        b"SELECT 'named', name, pg_catalog.current_setting(name, true) FROM pg_catalog.unnest(ARRAY[",
        asked,
        b"]::pg_catalog.text[]) AS name WHERE pg_catalog.current_setting(name, true) IS NOT NULL \
         UNION ALL SELECT CASE WHEN pg_catalog.nameeq(session_user, ",
        user,
        b") THEN 'role' ELSE 'user' END, '', pg_catalog.current_setting('role')",
    ];
    if scope == Scope::Required {
        parts.insert(0, crate::postgres::AWAITED_QUERY.as_bytes());
    }
    if scope != Scope::Named {
        parts.push(include_bytes!("examination.sql"));
    }
    if !listed.is_empty() {
        parts.extend([
            b"UNION ALL SELECT 'user', '', '' WHERE CASE WHEN pg_catalog.textne(pg_catalog.current_setting('role'), 'none') THEN \
              NOT pg_catalog.arraycontains(ARRAY(SELECT pg_catalog.lower(name) FROM pg_catalog.pg_settings), ARRAY[",
            listed,
            b"]) END",
        ]);
    }
    parts.concat()
}

impl SessionState {
    /// Replaces the tracked state with what the server has listed.
    ///
    /// # Errors
    /// The session has state that cannot be restored.
    pub fn correct(&mut self, found: Examined) -> Result<(), Fixed> {
        if let Some(why) = found.fixed.or(found.role.map(|_| Fixed::Role)) {
            return Err(why);
        }
        self.statements
            .retain(|one| found.statements.contains(one.name()));
        if self.statements.len() != found.statements.len() {
            return Err(Fixed::Statements);
        }
        self.settings = found.settings;
        self.is_examined = true;
        Ok(())
    }
}
