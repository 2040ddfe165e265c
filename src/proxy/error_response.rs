//! The proxy's own error messages: ErrorResponse of PostgreSQL's protocol, version 3.

use super::admission::Origin;
use super::session::{fatal_error, first_message};
use super::startup::Startup;

/// Why a client is refused or disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// No primary became available while the client could wait.
    NoPrimary,
    /// No server for readers became available while the client could wait.
    NoReplica,
    /// This proxy has reached its maximum number of clients.
    TooMany,
    /// Too many other clients are logging in.
    TooManyLogins,
    /// The client's address has reached its maximum number of connections.
    TooManyFromAddress,
    /// An unsupported protocol version.
    UnsupportedVersion,
    /// A StartupMessage without its terminator.
    InvalidLayout,
    /// A superuser from another machine.
    Superuser,
    /// A replication connection from another machine.
    Replication,
    /// Data arrived between the SSLRequest and its answer, most likely from an attacker.
    EarlyData,
    /// The server is no longer the primary.
    Deposed,
    /// The server of a reader has become the primary.
    Promoted,
    /// The proxy is shutting down.
    Stopping,
    /// Its login slot was given to another client.
    Evicted,
    /// See [`Startup::parse`].
    InvalidStartup,
    /// `proxy.access` rejects it.
    Access,
    /// A rule of pg_hba.conf rejects it.
    Rejected,
    /// No rule of pg_hba.conf matches.
    NoEntry,
    /// It has reached a rule that the proxy cannot enforce.
    RuleUnusable,
    /// The role or the rules could not be read.
    RulesUnknown,
}

impl Refusal {
    /// The SQLSTATE, which drivers evaluate.
    pub(crate) fn code(self) -> &'static str {
        match self {
            Self::NoPrimary | Self::NoReplica | Self::RulesUnknown => "57P03",
            Self::TooMany | Self::TooManyFromAddress | Self::TooManyLogins | Self::Evicted => "53300",
            Self::UnsupportedVersion => "0A000",
            Self::InvalidLayout | Self::EarlyData => "08P01",
            Self::Superuser
            | Self::Replication
            | Self::InvalidStartup
            | Self::Access
            | Self::Rejected
            | Self::NoEntry
            | Self::RuleUnusable => "28000",
            Self::Deposed | Self::Promoted | Self::Stopping => "57P01",
        }
    }

    fn message(self) -> &'static str {
        match self {
            Self::NoPrimary => "no primary is currently accepting connections",
            Self::NoReplica => "no server is currently available for read-only connections",
            Self::TooMany => "sorry, too many clients already at this proxy",
            Self::TooManyFromAddress => "sorry, too many clients already from this address",
            Self::TooManyLogins => "sorry, too many logins in progress at this proxy",
            Self::UnsupportedVersion => "unsupported frontend protocol",
            Self::InvalidLayout => "invalid startup packet layout: expected terminator as last byte",
            Self::Superuser => "the proxy accepts superuser connections only from the local host",
            Self::Replication => "the proxy accepts replication connections only from the local host",
            Self::Evicted => {
                "canceling authentication because the client is slow to respond and other clients are waiting"
            }
            Self::InvalidStartup => "invalid user, database or replication option in startup packet",
            Self::Access => "proxy.access rejects connection",
            Self::Rejected => "pg_hba.conf rejects connection",
            Self::NoEntry => "no pg_hba.conf entry",
            Self::RuleUnusable => "the proxy cannot enforce the pg_hba.conf entry",
            Self::RulesUnknown => "the proxy could not read the server's roles and pg_hba.conf",
            Self::EarlyData => "received unencrypted data after SSL request",
            Self::Deposed => "terminating connection because its server is no longer the primary",
            Self::Promoted => "terminating read-only connection because its server is becoming the primary",
            Self::Stopping => "terminating connection because the proxy is shutting down",
        }
    }

    fn hint(self) -> Option<&'static str> {
        match self {
            Self::NoPrimary | Self::NoReplica => Some("Retry the connection; a failover may be in progress."),
            Self::Deposed | Self::Promoted | Self::Stopping => {
                Some("Reconnect, and retry any transaction that was in progress.")
            }
            Self::TooMany => Some("The limit is proxy.max_connections."),
            Self::TooManyLogins | Self::Evicted => Some(
                "Retry the connection. Check for bursts of connections, clients that stall during authentication, \
                 and a slow authentication service.",
            ),
            Self::TooManyFromAddress => Some("The limit is proxy.max_connections_per_client."),
            Self::UnsupportedVersion => Some("Use protocol version 3."),
            Self::Superuser => {
                Some("Connect directly to the PostgreSQL port, or set proxy.allow_superusers.")
            }
            Self::Replication => {
                Some("Connect directly to the PostgreSQL port, or set proxy.allow_replication.")
            }
            Self::InvalidStartup => Some("The proxy requires names that are valid UTF-8."),
            Self::RuleUnusable | Self::RulesUnknown => {
                Some("Connect directly to the PostgreSQL port. \"matriarch status\" shows the cause.")
            }
            Self::Access | Self::Rejected | Self::NoEntry | Self::InvalidLayout | Self::EarlyData => None,
        }
    }

    /// Encodes the ErrorResponse.
    pub(crate) fn to_message(self) -> Vec<u8> {
        fatal_error(self.code(), self.message(), None, self.hint())
    }

    /// The message for this login, worded like PostgreSQL's if a rule has decided; and the ErrorResponse with it.
    pub(crate) fn for_login(
        self,
        origin: Origin,
        Startup { user, database, .. }: &Startup,
    ) -> (String, Vec<u8>) {
        let mut message = self.message().to_owned();
        if matches!(
            self,
            Self::Access | Self::Rejected | Self::NoEntry | Self::RuleUnusable
        ) {
            let host = origin.address;
            let encryption = if origin.is_encrypted { "SSL" } else { "no" };
            message += &format!(
                " for host \"{host}\", user \"{user}\", database \"{database}\", {encryption} encryption"
            );
        }
        let error = fatal_error(self.code(), &message, None, self.hint());
        (message, error)
    }
}

/// The SQLSTATE of the ErrorResponse that begins here; `None` if it is another message or incomplete.
pub(crate) fn sqlstate(bytes: &[u8]) -> Option<&[u8]> {
    let (_, fields) = first_message(bytes).filter(|(kind, _)| *kind == b'E')?;
    let code = fields
        .split(|byte| *byte == 0)
        .find_map(|field| field.strip_prefix(b"C"));
    code.filter(|code| code.len() == 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_response_is_encoded_and_parsed() {
        let spoken = fatal_error("57P03", "no", None, Some("wait"));
        assert_eq!(spoken, b"E\0\0\0\x24SFATAL\0VFATAL\0C57P03\0Mno\0Hwait\0\0");
        assert_eq!(sqlstate(&spoken), Some(&b"57P03"[..]));
        assert_eq!(sqlstate(spoken.get(..20).unwrap()), None);
        assert_eq!(sqlstate(b"R\0\0\0\x08\0\0\0\0"), None);
    }

    #[test]
    fn every_refusal_has_its_code_and_no_zero_byte() {
        for refusal in [
            Refusal::NoPrimary,
            Refusal::NoReplica,
            Refusal::TooMany,
            Refusal::TooManyFromAddress,
            Refusal::TooManyLogins,
            Refusal::UnsupportedVersion,
            Refusal::InvalidLayout,
            Refusal::Superuser,
            Refusal::Replication,
            Refusal::EarlyData,
            Refusal::Deposed,
            Refusal::Stopping,
        ] {
            let spoken = refusal.to_message();
            assert_eq!(sqlstate(&spoken), Some(refusal.code().as_bytes()), "{refusal:?}");
        }
    }
}
