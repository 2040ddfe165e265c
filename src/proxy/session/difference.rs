//! The messages that restore a session on a new connection.

use super::backend::BackendState;
use super::description::describe;
use super::frame::push_message;
use super::login::{At, LoginError};
use super::marks::Fixed;
use super::state::{SessionState, needs_read_committed};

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

/// The name and the value of a setting.
type Setting<'a> = (&'a [u8], &'a [u8]);

impl SessionState {
    /// The reported settings that have another value at this connection, with the value that the client knows.
    ///
    /// # Errors
    /// Its server differs in something that no session can change.
    pub(super) fn differing_at(&self, server: &BackendState, at: At) -> Result<Vec<Setting<'_>>, LoginError> {
        let mut reported = Vec::new();
        for (name, wanted) in self.parameters.iter() {
            let Some(found) = server.parameters.get(name).filter(|found| *found != wanted) else {
                continue;
            };
            match name {
                b"in_hot_standby" if at == At::Standby => {}
                b"in_hot_standby" if found == b"on" => return Err(LoginError::Standby),
                // The client is notified.
                b"server_version" => {}
                _ if SETTABLE.contains(&name) => reported.push((name, wanted)),
                _ => return Err(LoginError::differs(name)),
            }
        }
        // The texts that follow are in this encoding.
        reported.sort_by_key(|(name, _)| *name != b"client_encoding");
        Ok(reported)
    }

    /// Appends the messages that restore the session; returns how many ReadyForQuery messages will answer them. A row of two columns
    /// in the answer names a parameter whose default differs.
    ///
    /// # Errors
    /// As [`Self::differing_at`]; or the session's state was not read from its old server.
    pub(super) fn restore(
        &self,
        server: &BackendState,
        at: At,
        out: &mut Vec<u8>,
    ) -> Result<usize, LoginError> {
        let defaults = self
            .defaults
            .as_deref()
            .ok_or(LoginError::Fixed(Fixed::NotExamined))?;
        let reported = self.differing_at(server, at)?;
        let mut queries: Vec<_> = reported
            .iter()
            .map(|(name, value)| set_config(name, value))
            .collect();
        queries.push(
            [
                &b"SELECT name, reset_val FROM pg_catalog.json_each_text("[..],
                &literal(defaults),
                b")\n",
                include_bytes!("defaults.sql"),
            ]
            .concat(),
        );
        queries.extend_from_slice(&self.settings);
        let needs_read_committed = self.needs_read_committed() || needs_read_committed(&server.parameters);
        let isolation = if needs_read_committed { READ_COMMITTED } else { b"" };
        for query in &queries {
            push_message(out, b'Q', &[isolation, b"; ", query, &[0]]);
        }
        if self.statements.is_empty() {
            return Ok(queries.len());
        }
        if needs_read_committed {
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
        push_message(out, b'S', &[]);
        Ok(queries.len() + 1)
    }
}

/// The SQL that gives a setting this value.
pub(super) fn set_config(name: &[u8], value: &[u8]) -> Vec<u8> {
    let name = literal(name);
    let value = literal(value);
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
    let call = set_config(name, value);
    let name = literal(name);
    let value = literal(value);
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
