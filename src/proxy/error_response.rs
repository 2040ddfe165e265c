//! The proxy's own error messages: ErrorResponse of PostgreSQL's protocol, version 3.

use super::session::{fatal_error, first_message};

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
    /// The proxy is shutting down.
    Stopping,
    /// No pooled connection became free in time.
    PoolTimeout,
    /// A pipeline was canceled while it waited for a pooled connection.
    CanceledWaiting,
    /// The server of a pooled reader gets no new connections.
    ReplicaGone,
}

impl Refusal {
    /// The SQLSTATE, which drivers evaluate.
    fn code(self) -> &'static str {
        match self {
            Self::NoPrimary | Self::NoReplica => "57P03",
            Self::TooMany | Self::TooManyFromAddress | Self::TooManyLogins | Self::PoolTimeout => "53300",
            Self::CanceledWaiting => "57014",
            Self::UnsupportedVersion => "0A000",
            Self::InvalidLayout | Self::EarlyData => "08P01",
            Self::Superuser | Self::Replication => "28000",
            Self::Deposed | Self::Stopping | Self::ReplicaGone => "57P01",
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
            Self::PoolTimeout => {
                "terminating connection because no server connection became available in time"
            }
            Self::CanceledWaiting => {
                "terminating connection due to a cancel request while waiting for a server connection"
            }
            Self::ReplicaGone => {
                "terminating connection because its server is no longer available for read-only connections"
            }
            Self::EarlyData => "received unencrypted data after SSL request",
            Self::Deposed => "terminating connection because its server is no longer the primary",
            Self::Stopping => "terminating connection because the proxy is shutting down",
        }
    }

    fn hint(self) -> Option<&'static str> {
        match self {
            Self::NoPrimary | Self::NoReplica => Some("Retry the connection; a failover may be in progress."),
            Self::Deposed | Self::Stopping => {
                Some("Reconnect, and retry any transaction that was in progress.")
            }
            Self::TooMany => Some("The limit is proxy.max_connections."),
            Self::TooManyLogins => Some(
                "Retry the connection. Check for bursts of connections, clients that stall during authentication, and a slow authentication service.",
            ),
            Self::TooManyFromAddress => Some("The limit is proxy.max_connections_per_client."),
            Self::UnsupportedVersion => Some("Use protocol version 3."),
            Self::Superuser => Some(
                "pg_hba.conf sees only the proxy's address. Connect directly to the PostgreSQL port, or set proxy.allow_superusers.",
            ),
            Self::Replication => Some(
                "pg_hba.conf sees only the proxy's address. Connect directly to the PostgreSQL port, or set proxy.allow_replication.",
            ),
            Self::PoolTimeout => Some(
                "The query was not executed. Check for long transactions and pinned sessions, or increase proxy.default_pool_size and proxy.max_server_connections. The timeout is proxy.query_wait_timeout.",
            ),
            Self::ReplicaGone | Self::CanceledWaiting => {
                Some("The query was not executed. Reconnect to the database.")
            }
            Self::InvalidLayout | Self::EarlyData => None,
        }
    }

    /// Encodes the ErrorResponse.
    pub(crate) fn to_message(self) -> Vec<u8> {
        fatal_error(self.code(), self.message(), None, self.hint())
    }
}

/// The error for a client that `proxy.access` rejects, worded like that for pg_hba.conf.
pub(crate) fn access_denied(
    from: std::net::IpAddr,
    (user, database): (&str, &str),
    is_encrypted: bool,
) -> Vec<u8> {
    let encryption = if is_encrypted { "SSL" } else { "no" };
    let message = format!(
        "proxy.access rejects connection for host \"{from}\", user \"{user}\", database \"{database}\", {encryption} encryption"
    );
    fatal_error("28000", &message, None, None)
}

/// The complete messages in these bytes, and the rest.
fn messages(mut bytes: &[u8]) -> (Vec<(u8, &[u8])>, &[u8]) {
    let mut found = Vec::new();
    while let Some((kind, body)) = first_message(bytes) {
        found.push((kind, body));
        bytes = bytes.get(5 + body.len()..).unwrap_or_default();
    }
    (found, bytes)
}

/// Whether these bytes end at a message boundary.
pub(crate) fn is_whole(bytes: &[u8]) -> bool {
    let (found, rest) = messages(bytes);
    !found.is_empty() && rest.is_empty()
}

/// Whether the server's last authentication message requests an answer.
pub(crate) fn asks(bytes: &[u8]) -> bool {
    const OK: [u8; 4] = [0, 0, 0, 0];
    const SASL_ENDS: [u8; 4] = [0, 0, 0, 12];
    let (found, _) = messages(bytes);
    let last = found.into_iter().rfind(|(kind, _)| *kind == b'R');
    last.is_some_and(|(_, body)| !body.starts_with(&OK) && !body.starts_with(&SASL_ENDS))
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
    fn an_authentication_request_is_distinguished_from_other_messages() {
        let (md5, ok) = (b"R\0\0\0\x0c\0\0\0\x05salt", b"R\0\0\0\x08\0\0\0\0");
        assert!(asks(md5) && !asks(ok) && !asks(b"") && !asks(&md5[..9]));
        assert!(!asks(&[&md5[..], ok].concat()));
        assert!(is_whole(b"p\0\0\0\x06a\0") && !is_whole(b"p\0\0\0\x06a") && !is_whole(b"p"));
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
