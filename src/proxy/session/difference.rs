//! What a connection lacks of a session, and the messages that restore it there.

use super::backend::BackendState;
use super::description::describe;
use super::frame::push_message;
use super::login::{At, LoginError};
use super::reader::Setting;
use super::state::{SessionState, Statement, needs_read_committed};

/// The reported settings that a session can change. The others describe the server.
const SETTABLE: [&[u8]; 9] = [
    b"client_encoding",
    b"application_name",
    b"DateStyle",
    b"IntervalStyle",
    b"TimeZone",
    b"default_transaction_read_only",
    b"scram_iterations",
    b"search_path",
    b"standard_conforming_strings",
];

/// Sets the isolation level of the current transaction. Unlike SET TRANSACTION, it does not warn outside of a transaction block.
pub(super) const READ_COMMITTED: &[u8] = b"SET transaction_isolation = 'read committed'";

/// Fails on a standby, and has no lasting effect on a primary. It replaces `in_hot_standby`, which PostgreSQL 13 does not report.
pub(super) const REQUIRE_PRIMARY: &[u8] = b"SET transaction_read_only = off\0";

/// What a connection lacks of a session.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Difference<'a> {
    /// The reported settings that have another value there, with the value that the client knows.
    pub(super) reported: Vec<(&'a [u8], &'a [u8])>,
    settings: Vec<&'a Setting>,
    /// Settings that the client's former server reported, and this one, of an older version, does not.
    unreported: Vec<Setting>,
    /// The named statements that are not prepared there.
    pub(super) statements: Vec<&'a Statement>,
    /// See [`needs_read_committed`].
    needs_read_committed: bool,
}

impl SessionState {
    /// What a connection lacks of this session. What it has in excess is not looked for: a connection that another
    /// session has left needs a DISCARD ALL first.
    ///
    /// # Errors
    /// Its server differs in something that no session can change.
    pub(super) fn missing_at(&self, server: &BackendState, at: At) -> Result<Difference<'_>, LoginError> {
        let mut reported = Vec::new();
        let there: Vec<Setting> = server.settings().collect();
        let unreported = self
            .unreported_by(server)
            .filter(|setting| !there.contains(setting));
        let unreported = unreported.collect();
        let differs = self.parameters != server.parameters;
        for (name, wanted) in self.parameters.iter().take_while(|_| differs) {
            let Some(found) = server.parameters.get(name) else {
                continue;
            };
            match name {
                _ if found == wanted => {}
                b"in_hot_standby" if at != At::Primary => {}
                b"in_hot_standby" if found == b"on" => return Err(LoginError::Standby),
                // The client is told.
                b"server_version" => {}
                _ if self.follows_server(name) => {}
                _ if SETTABLE.contains(&name) => reported.push((name, wanted)),
                _ => return Err(LoginError::differs(name)),
            }
        }
        // The texts that follow are in this encoding.
        reported.sort_by_key(|(name, _)| *name != b"client_encoding");
        let settings = self.settings.iter().filter(|setting| !there.contains(setting));
        let statements = self.statements.iter().filter(|one| !server.has(one));
        Ok(Difference {
            reported,
            settings: settings.collect(),
            unreported,
            statements: statements.collect(),
            needs_read_committed: self.needs_read_committed() || needs_read_committed(&server.parameters),
        })
    }
}

impl SessionState {
    /// Whether a pooled session takes this reported setting from its next connection, as it would from a reload.
    fn follows_server(&self, name: &[u8]) -> bool {
        self.own.as_ref().is_some_and(|own| match name {
            b"is_superuser" => true,
            b"client_encoding" | b"application_name" | b"standard_conforming_strings" => false,
            _ => SETTABLE.contains(&name) && !own.contains(&*name.to_ascii_lowercase()),
        })
    }

    /// What sets the settings that this server does not report, because its version is older.
    pub(super) fn unreported_by(&self, server: &BackendState) -> impl Iterator<Item = Setting> {
        let settable = |name: &[u8]| SETTABLE.contains(&name) && name != b"scram_iterations";
        let differs = self.parameters != server.parameters;
        let missing = self.parameters.iter().take_while(move |_| differs);
        let missing =
            missing.filter(move |(name, _)| settable(name) && server.parameters.get(name).is_none());
        missing.map(|(name, value)| (name.into(), set_config(name, value).into()))
    }
}

impl Difference<'_> {
    /// Appends the messages that restore everything; returns how many ReadyForQuery messages will answer them.
    pub(super) fn push(&self, out: &mut Vec<u8>) -> usize {
        let isolation = match self.needs_read_committed {
            true => [READ_COMMITTED, b"; "].concat(),
            false => Vec::new(),
        };
        for (name, value) in &self.reported {
            push_message(out, b'Q', &[&isolation, &set_config(name, value), &[0]]);
        }
        for (_, text) in self.settings.iter().copied().chain(&self.unreported) {
            push_message(out, b'Q', &[&isolation, text, &[0]]);
        }
        if self.needs_read_committed && !self.statements.is_empty() {
            // Parsing takes a snapshot. Everything up to the Sync is one transaction.
            push_message(out, b'P', &[&[0], READ_COMMITTED, &[0; 3]]);
            push_message(out, b'B', &[&[0; 8]]);
            push_message(out, b'E', &[&[0; 5]]);
            push_message(out, b'C', &[b"S\0"]);
        }
        for statement in &self.statements {
            push_message(out, b'P', &[&statement.parse]);
            out.extend(describe(statement.name()));
        }
        let parses = usize::from(!self.statements.is_empty());
        if parses > 0 {
            push_message(out, b'S', &[]);
        }
        self.reported.len() + self.settings.len() + self.unreported.len() + parses
    }
}

/// The SQL that gives a setting this value.
pub(super) fn set_config(name: &[u8], value: &[u8]) -> Vec<u8> {
    let (name, value) = (literal(name), literal(value));
    let call = [
        b"SELECT pg_catalog.set_config(",
        &*name,
        b", ",
        &value,
        b", false)",
    ];
    call.concat()
}

/// The same unless it has that value already: the user may not be allowed to set it.
pub(super) fn set_if_different(name: &[u8], value: &[u8]) -> Vec<u8> {
    let (call, name, value) = (set_config(name, value), literal(name), literal(value));
    [
        &call,
        &b" WHERE pg_catalog.texteq(pg_catalog.current_setting("[..],
        &name,
        b", true), ",
        &value,
        b") IS NOT TRUE",
    ]
    .concat()
}

/// Quotes a text as an SQL literal.
pub(super) fn literal(text: &[u8]) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(text.len() + 4);
    quoted.extend_from_slice(b"E'");
    for byte in text {
        if matches!(byte, b'\'' | b'\\') {
            quoted.push(*byte);
        }
        quoted.push(*byte);
    }
    quoted.push(b'\'');
    quoted
}
