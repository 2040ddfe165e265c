//! Messages between the daemon and its proxy: options, routes and lease one way, counters and events the other.
//!
//! A daemon may be upgraded while its proxy keeps running, so after a release a field may only be added with a default; any other
//! change needs a new [`PROTOCOL`].

use matriarch_base::helper::Names;
use matriarch_core::cluster::{Endpoint, Epoch, Moment, ProxyStatus};
use matriarch_core::config::{AccessRule, MoveSessions};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

/// The proxy's options, from the section `proxy:` of the node file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyOptions {
    /// The address for writers, `host:port`.
    pub rw: String,
    /// The address for readers, `host:port`.
    pub ro: String,
    /// How long a new connection waits for a server, in milliseconds.
    pub hold_ms: u64,
    /// How long a client may take to send its request, in milliseconds.
    pub handshake_ms: u64,
    /// The maximum number of client connections.
    pub most: usize,
    /// The maximum number of connections per client address; zero means no limit.
    pub most_of_one: usize,
    /// Whether the PROXY protocol is in use.
    pub proxy_protocol: bool,
    /// The addresses and networks of load balancers, whose connections begin with the PROXY protocol.
    pub balancers: Vec<String>,
    /// The maximum number of log-ins in progress; zero means no limit.
    pub logins: usize,
    /// Whether superusers may connect from other machines.
    pub allow_superusers: bool,
    /// Whether replication connections may come from other machines.
    pub allow_replication: bool,
    /// Whether readers go to the primary if no replica is suitable.
    pub ro_on_primary: bool,
    /// The role that the proxy itself uses to query servers.
    #[serde(rename = "asker")]
    pub own_role: Option<ProxyRole>,
    /// The password file for users whose own log-in does not prove enough to log them in at the next primary.
    pub auth_file: Option<PathBuf>,
    /// The certificate shown to clients; without one, TLS is declined.
    pub certificate: Option<Certificate>,
    /// libpq's `sslmode` towards servers; by default, connections are encrypted if the client's is.
    pub sslmode: Option<String>,
    /// The CA certificates that verify the servers.
    pub sslrootcert: Option<PathBuf>,
    /// Without `sslmode`: whether certificates are verified as by `verify-ca`, not `verify-full`.
    pub ignores_server_name: bool,
    /// When idle sessions are moved to the next primary.
    pub move_sessions: MoveSessions,
    /// Which clients may connect; all if empty.
    #[serde(default)]
    pub access: Vec<AccessRule>,
    /// What the members report about their servers.
    #[serde(default)]
    pub servers: Vec<ServerInfo>,
    /// An address that is about to leave this machine. Its sessions are ended between two transactions.
    #[serde(default)]
    pub leaving: Option<std::net::IpAddr>,
    /// The virtual IP, whichever node has it.
    #[serde(default)]
    pub virtual_ip: Option<std::net::IpAddr>,
    /// Whether this node's PgBouncer does not work.
    #[serde(default)]
    pub is_pooler_down: bool,
}

/// What the proxy needs to evaluate a server's pg_hba.conf, and cannot ask that server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInfo {
    /// The server.
    pub endpoint: Endpoint,
    /// The addresses of its machine in CIDR notation, for `samehost` and `samenet`.
    pub networks: Vec<String>,
}

/// A certificate and its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate chain (PEM).
    pub certfile: PathBuf,
    /// The private key (PEM).
    pub keyfile: PathBuf,
    /// The password of the private key.
    pub password: Option<String>,
    /// The user as which root reads the files, if a superuser of the database can have named them.
    #[serde(default)]
    pub owner: Option<u32>,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate")
            .field("certfile", &self.certfile)
            .finish_non_exhaustive()
    }
}

/// The superuser that the proxy itself uses.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyRole {
    /// The role's name.
    pub username: String,
    /// The password, if one is needed.
    pub password: Option<String>,
    /// The cluster's superuser. It is never read, but a proxy of version 0.10.0 requires the field.
    #[serde(default)]
    pub superuser: String,
    /// A database that the role may connect to.
    pub database: String,
    /// libpq's `sslmode`.
    pub sslmode: Option<String>,
    /// The CA certificates that verify the servers.
    pub sslrootcert: Option<PathBuf>,
}

impl fmt::Debug for ProxyRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Asker")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// The servers that clients are routed to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    /// The current epoch. Sessions with the primary of an older epoch are closed.
    pub epoch: Epoch,
    /// The primary of that epoch, while its gate is open.
    pub rw: Option<Endpoint>,
    /// The replicas that are suitable for readers.
    pub ro: Vec<Endpoint>,
    /// All servers. No other is accepted from another proxy.
    pub all: Vec<Endpoint>,
    /// The addresses for writers of the other nodes' proxies.
    pub peers: Vec<String>,
    /// The next primary, which already accepts log-ins as a standby. With `rw`, a switchover is being prepared.
    pub next: Option<Endpoint>,
    /// The system identifier of the cluster: another server may answer at the primary's address.
    pub system_id: Option<u64>,
    /// The primary is about to stop cleanly without a `next`: with its daemon, or for another major version at the same address.
    #[serde(default, rename = "is_cutover")]
    pub is_stopping: bool,
    /// The last epoch that may lack acknowledged commits. No session of an earlier one is moved: its client has seen other data.
    #[serde(default, rename = "restored")]
    pub last_loss: Epoch,
    /// This node has no contact with a Raft leader and knows no valid lease, so writers should try another proxy instead of waiting.
    #[serde(default)]
    pub is_isolated: bool,
}

impl Routes {
    /// Whether this server is the primary, or is being promoted.
    pub(crate) fn is_primary(&self, server: &Endpoint) -> bool {
        self.rw.as_ref().or(self.next.as_ref()) == Some(server)
    }

    /// Whether sessions are about to leave this primary in a planned change.
    pub(crate) fn is_leaving(&self, primary: &Endpoint) -> bool {
        self.is_stopping || self.next.as_ref().is_some_and(|next| next != primary)
    }
}

/// Until when the primary of an epoch is guaranteed to be the only one, by this machine's boot-time clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The epoch.
    pub epoch: Epoch,
    /// The end of the lease.
    pub until: Moment,
}

/// A message from the daemon to the proxy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Replaces the options.
    Options(Box<ProxyOptions>),
    /// Replaces the routes.
    Routes(Routes),
    /// Replaces the lease.
    Lease(Lease),
    /// Accept no more clients, let sessions finish within this many milliseconds, and exit.
    Stop(u64),
}

/// A message from the proxy to the daemon.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The first message on every connection.
    Greeting {
        /// The protocol version of the proxy.
        protocol: u32,
        /// The process id of the proxy.
        pid: i32,
    },
    /// The current counters.
    Status(Box<ProxyStatus>),
    /// A message for the operator.
    Note(String),
    /// Both ports are open.
    Listening,
}

/// The protocol version of this program.
pub const PROTOCOL: u32 = 1;
/// The names of the proxy's socket and lock file in the Raft data directory.
pub const NAMES: Names = Names {
    socket: Cow::Borrowed(c"proxy.sock"),
    lock: "proxy.lock",
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_message_format_is_stable() {
        let lease = Request::Lease(Lease {
            epoch: Epoch(3),
            until: Moment(9),
        });
        let line = serde_json::to_string(&lease).unwrap();
        assert_eq!(line, r#"{"lease":{"epoch":3,"until":9}}"#);
        let routes =
            r#"{"routes":{"epoch":2,"rw":{"host":"a","port":1},"ro":[],"all":[],"peers":[],"later":0}}"#;
        let Request::Routes(routes) = serde_json::from_str(routes).unwrap() else {
            panic!()
        };
        assert_eq!((routes.epoch, routes.rw.unwrap().port), (Epoch(2), 1));
        let tally: Event = serde_json::from_str(r#"{"status":{"rw":1}}"#).unwrap();
        assert_eq!(
            tally,
            Event::Status(Box::new(ProxyStatus {
                rw: 1,
                ..ProxyStatus::default()
            }))
        );
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Request>("proxy_request");
        matriarch_testing::assert_frozen::<Event>("proxy_event");
    }
}
