//! What is known about a connection to a server without asking it: its key, its transaction status and its prepared statements.

use super::description::Description;
use super::frame::split_string;
use super::key::BackendKey;
use super::marks::{Fixed, Marks};
use super::parameters::Parameters;
use super::reader::Reader;
use super::state::{SessionState, Statement};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum size of the prepared statements kept per session, in bytes.
pub(super) const STATEMENT_BYTES: usize = 256 << 10;
/// The maximum number of custom parameters per session.
const MAX_CUSTOM: usize = 512;

/// What a connection to a server has become by the requests that it has served.
#[derive(Debug, Default)]
pub struct BackendState {
    /// The key for cancel requests.
    pub(super) key: Option<BackendKey>,
    /// The transaction status of the last ReadyForQuery; `None` during the login.
    pub(super) status: Option<u8>,
    /// The settings that the server reports itself.
    pub(super) parameters: Parameters,
    /// State that the server does not list.
    pub(super) marks: Marks,
    /// The custom parameters that may be defined here.
    pub(super) custom: BTreeSet<Box<[u8]>>,
    /// Before a move, these are compared with the server's list, so an error in either direction is safe.
    statements: BTreeMap<Box<[u8]>, Statement>,
    statement_bytes: usize,
}

impl BackendState {
    /// All named statements.
    pub(super) fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.statements.values()
    }

    pub(super) fn statement(&self, name: &[u8]) -> Option<&Statement> {
        self.statements.get(name)
    }

    /// Records that a session was restored here.
    pub(super) fn restored(&mut self, session: &SessionState) {
        self.custom.clone_from(&session.custom);
        for statement in &session.statements {
            self.keep(statement.clone());
        }
    }

    pub(super) fn add_custom(&mut self, name: Box<[u8]>) {
        if self.custom.len() < MAX_CUSTOM {
            self.custom.insert(name);
        } else {
            self.marks.add(Fixed::Hidden);
        }
    }

    /// Whether everything that is kept in the client's encoding reads the same in every other.
    pub(super) fn is_ascii(&self) -> bool {
        let mut texts = self
            .statements()
            .flat_map(|one| one.parse.split(|byte| *byte == 0).take(2));
        texts.all(<[u8]>::is_ascii) && self.custom.iter().all(|name| name.is_ascii())
    }

    /// Processes the ParseComplete of a named statement, with the types that the server described. `parse` is empty if it was too
    /// long to be kept.
    pub(super) fn parsed(&mut self, parse: &[u8], description: Option<Description>) {
        let Some(((name, rest), description)) = split_string(parse).zip(description) else {
            return self.marks.add(Fixed::TooMuch);
        };
        let mut reader = Reader::default();
        reader.read(split_string(rest).unwrap_or_default().0);
        self.closed(name);
        self.keep(Statement {
            parse: parse.into(),
            description,
            control: reader.finish().control.unwrap_or_default(),
        });
    }

    fn keep(&mut self, statement: Statement) {
        if self.statement_bytes + statement.parse.len() > STATEMENT_BYTES {
            return self.marks.add(Fixed::TooMuch);
        }
        self.statement_bytes += statement.parse.len();
        self.statements.insert(statement.name().into(), statement);
    }

    /// Removes a statement that no longer exists.
    pub(super) fn closed(&mut self, name: &[u8]) {
        if let Some(statement) = self.statements.remove(name) {
            self.statement_bytes -= statement.parse.len();
        }
    }

    /// Processes the body of a CommandComplete.
    pub(super) fn completed(&mut self, tag: &[u8]) {
        match tag {
            b"DISCARD ALL\0" => self.marks.discard(),
            b"DEALLOCATE ALL\0" => {}
            _ => return,
        }
        self.statements = BTreeMap::new();
        self.statement_bytes = 0;
    }
}
