//! What the client of a session relies on: its log-in, its settings and its prepared statements.

use super::backend::BackendState;
use super::description::Description;
use super::marks::Fixed;
use super::parameters::Parameters;
use super::reader::Setting;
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
    /// The settings that are not reported.
    pub(super) settings: Vec<Setting>,
    /// The named prepared statements.
    pub(super) statements: Vec<Statement>,
    /// The names of all changed settings, including those whose value is not known.
    pub(super) changed: Vec<Box<[u8]>>,
    /// Whether the server has listed the session's state.
    pub(super) is_examined: bool,
    /// In a pooled session: the reported settings that it has set itself. The others follow the server's configuration.
    pub(super) own: Option<BTreeSet<Box<[u8]>>>,
}

impl SessionState {
    /// What a client relies on by what its connection has.
    ///
    /// # Errors
    /// Its requests cannot be read reliably, or are no SQL.
    pub(super) fn of(startup: &[u8], server: &BackendState) -> Result<Self, Fixed> {
        let encoding = server.parameters.get(b"client_encoding").unwrap_or_default();
        let strange = UNSAFE_ENCODINGS
            .iter()
            .any(|known| known.eq_ignore_ascii_case(encoding));
        if strange || server.parameters.get(b"standard_conforming_strings") != Some(b"on") {
            return Err(Fixed::Unreadable);
        }
        if option(startup, b"replication").is_some() || option(startup, b"user").is_none() {
            return Err(Fixed::Lost);
        }
        Ok(Self {
            startup: startup.into(),
            parameters: server.parameters.clone(),
            settings: server.settings().collect(),
            // Those of a pooled session are prepared when they are used.
            statements: server
                .statements()
                .take_while(|_| server.pooling.is_none())
                .cloned()
                .collect(),
            own: server.pooling.as_ref().map(|pooling| pooling.own.clone()),
            changed: server.changed().map(Box::from).collect(),
            is_examined: false,
        })
    }

    /// Whether the session has used a custom parameter: one with a dot in its name.
    pub(super) fn has_custom_parameters(&self) -> bool {
        self.changed.iter().any(|name| name.contains(&b'.'))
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

/// Whether the proxy's own statements must not run at the session's default isolation level, which is not reported. At SERIALIZABLE they
/// fail on a standby, and a read-only DEFERRABLE transaction waits for other sessions. PostgreSQL 13 reports neither condition.
pub(super) fn needs_read_committed(parameters: &Parameters) -> bool {
    [&b"default_transaction_read_only"[..], b"in_hot_standby"]
        .iter()
        .any(|name| parameters.get(name) != Some(b"off"))
}

/// The value of an option in a StartupMessage: length, version, then pairs of strings. As in PostgreSQL, the last of several
/// values counts.
pub fn option<'a>(startup: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let mut fields = startup.get(8..)?.split(|byte| *byte == 0);
    let mut found = None;
    // An empty name ends the list.
    while let Some(known) = fields.next().filter(|known| !known.is_empty())
        && let Some(value) = fields.next()
    {
        if known == name {
            found = Some(value);
        }
    }
    found
}

/// What two StartupMessages must have in common for their sessions to share connections: RESET returns to these values.
pub fn shared_options(startup: &[u8]) -> Vec<u8> {
    let mut shared = startup.get(4..8).unwrap_or_default().to_vec();
    let mut fields = startup
        .get(8..)
        .unwrap_or_default()
        .split_inclusive(|byte| *byte == 0);
    while let Some((name, value)) = fields.next().zip(fields.next()) {
        if name != b"application_name\0" {
            shared.extend([name, value].concat());
        }
    }
    shared
}
