//! What the client of a session relies on: its log-in, its settings and its prepared statements.

use super::backend::BackendState;
use super::commits::Control;
use super::description::Description;
use super::marks::Fixed;
use super::parameters::Parameters;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Client encodings in which part of a character can look like a letter or a backslash.
const UNSAFE_ENCODINGS: [&[u8]; 7] = [
    b"SJIS",
    b"SHIFT_JIS_2004",
    b"BIG5",
    b"GBK",
    b"GB18030",
    b"UHC",
    b"JOHAB",
];

/// A named prepared statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Statement {
    /// The body of its Parse message.
    pub(super) parse: Arc<[u8]>,
    /// The digest of the types that the server gave it.
    pub(super) description: Description,
    /// Its effect on a transaction block.
    pub(super) control: Control,
}

impl Statement {
    pub(super) fn name(&self) -> &[u8] {
        let mut fields = self.parse.split(|byte| *byte == 0);
        fields.next().unwrap_or_default()
    }
}

/// What the client of an idle session relies on, and what every server has to have at which it continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionState {
    /// The client's original StartupMessage.
    pub(super) startup: Box<[u8]>,
    /// The settings that the server has reported to the client.
    pub(super) parameters: Parameters,
    /// The SQL that restores the settings of its own, once the server has listed them.
    pub(super) settings: Vec<Vec<u8>>,
    /// The values that RESET would restore at that server, as a JSON object.
    pub(super) defaults: Option<Box<[u8]>>,
    /// The named prepared statements.
    pub(super) statements: Vec<Statement>,
    /// The custom parameters that may be defined.
    pub(super) custom: BTreeSet<Box<[u8]>>,
}

impl SessionState {
    /// What a client relies on by what its connection has.
    ///
    /// # Errors
    /// Its requests cannot be read reliably, or are no SQL.
    pub(super) fn of(startup: &[u8], server: &BackendState) -> Result<Self, Fixed> {
        if !is_readable(&server.parameters) {
            return Err(Fixed::Unreadable);
        }
        if option(startup, b"replication").is_some() || option(startup, b"user").is_none() {
            return Err(Fixed::Lost);
        }
        Ok(Self {
            startup: startup.into(),
            parameters: server.parameters.clone(),
            settings: Vec::new(),
            defaults: None,
            statements: server.statements().cloned().collect(),
            custom: server.custom.clone(),
        })
    }

    /// See [`needs_read_committed`].
    pub(super) fn needs_read_committed(&self) -> bool {
        needs_read_committed(&self.parameters)
    }

    /// The client's original StartupMessage.
    pub fn startup(&self) -> &[u8] {
        &self.startup
    }

    /// The role that the session logs in as.
    pub fn user(&self) -> Option<&str> {
        std::str::from_utf8(option(&self.startup, b"user")?).ok()
    }
}

/// Whether SQL can be split into tokens reliably with these settings.
pub(super) fn is_readable(parameters: &Parameters) -> bool {
    let encoding = parameters.get(b"client_encoding").unwrap_or_default();
    !UNSAFE_ENCODINGS
        .iter()
        .any(|known| known.eq_ignore_ascii_case(encoding))
        && parameters.get(b"standard_conforming_strings") == Some(b"on")
}

/// Whether the proxy's own statements must not run at the session's default isolation level, which is not reported. At SERIALIZABLE they
/// fail on a standby, and a read-only DEFERRABLE transaction waits for other sessions. PostgreSQL 13 reports neither condition.
pub(super) fn needs_read_committed(parameters: &Parameters) -> bool {
    [&b"default_transaction_read_only"[..], b"in_hot_standby"]
        .iter()
        .any(|name| parameters.get(name) != Some(b"off"))
}

/// The names and values in a StartupMessage: length, version, then pairs of strings up to an empty name.
pub fn options(startup: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut fields = startup.get(8..).unwrap_or_default().split(|byte| *byte == 0);
    std::iter::from_fn(move || fields.next().filter(|name| !name.is_empty()).zip(fields.next()))
}

/// The value of an option in a StartupMessage. As in PostgreSQL, the last of several values counts.
pub fn option<'a>(startup: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    options(startup)
        .filter(|(known, _)| *known == name)
        .last()
        .map(|(_, value)| value)
}
