//! The section `proxy:`: the built-in proxy, with a port for writers and one for readers.

use super::access::AccessRule;
use super::allowlist::Allowed;
use super::model::{Config, Credentials};
use super::node_file::credentials;
use super::reader::Reader;
use super::secret::Secret;
use super::units;
use crate::cluster::Endpoint;
use crate::section::section;
use ipnet::IpNet;
use std::path::PathBuf;

section! {
    /// `proxy:`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Proxy in "proxy";
    fn read_fields(reader, key);

    // Part of `rw` and `ro`.
    ["listen", Text, Default("0.0.0.0"), "Address on which the built-in proxy listens; `*` stands for all IPv4 and IPv6 addresses. \
        The proxy is disabled without this section; `proxy: {}` enables it with all defaults."];

    ["rw", Text, Default("5000"), "Port, or host:port, for connections to the primary."]
    /// Listening address for writers, `host:port`.
    rw: String = listen_address(reader, key);

    ["ro", Text, Default("5001"), "Port, or host:port, for read-only connections, which are routed to the replica with the fewest \
        connections."]
    /// Listening address for readers, `host:port`.
    ro: String = listen_address(reader, key);

    ["hold_timeout", Seconds, Default("10s"), "Maximum time a new connection waits for a primary, or for a server to read from, \
        before it is rejected."]
    hold_timeout_ms: u64 = reader.duration_ms(key);

    ["handshake_timeout", Seconds, Default("10s"), "Maximum time for a client to send its startup message."]
    handshake_timeout_ms: u64 = reader.duration_ms(key).max(1);

    ["max_lag", Bytes, Optional("16MB"), "Replicas that lag by more than this receive no new read-only connections. Default: no limit."]
    max_lag: Option<u64> = reader.has(key).then(|| reader.bytes(key));

    ["ro_on_primary", Flag, Default("true"), "Whether read-only connections are routed to the primary when no replica is eligible."]
    ro_on_primary: bool = reader.flag(key);

    ["max_connections", Number(1, 1_000_000), Default("10000"), "Maximum number of concurrent client connections to this node's proxy."]
    max_connections: usize = reader.number(key).unwrap_or_default();

    ["max_connections_per_client", Number(0, 1_000_000), Default("0"), "Maximum number of concurrent connections from one client address; \
        0 means no limit."]
    max_connections_per_client: usize = reader.number(key).unwrap_or_default();

    ["auth_file", Path, Optional("/etc/matriarch/userlist.txt"), "File with one `\"user\" \"password\"` pair per line, \
        in the format of PgBouncer's auth_file. Used to authenticate as the session's user when an idle session is moved to the new \
        primary. Users who authenticate with SCRAM, md5 or a cleartext password need no entry."]
    auth_file: Option<PathBuf> = reader.path(key);

    ["certfile", Pem(Certificate), Optional("/etc/matriarch/proxy.crt"), "Certificate (PEM) that the proxy presents to clients. Default: \
        `ssl_cert_file` of this node's PostgreSQL, if `ssl` is on."]
    certfile: Option<PathBuf> = reader.path(key);

    ["keyfile", Pem(PrivateKey), Optional("/etc/matriarch/proxy.key"), "Private key (PEM) of the certificate. Default: read from certfile."]
    keyfile: Option<PathBuf> = reader.path(key);

    ["keyfile_password", Secret, Optional("key-secret"), "Password of the private key."]
    keyfile_password: Option<Secret> = reader.secret(key);

    ["sslmode", Choice(&["disable", "require", "verify-ca", "verify-full"]), Optional("verify-full"), "libpq's sslmode for connections to \
        servers. Default: the server connection of a TLS client must be encrypted, and is verified if a CA is known (see sslrootcert); \
        that of any other client is not encrypted, so `hostssl` in pg_hba.conf keeps its meaning."]
    sslmode: Option<String> = reader.choice(key).map(str::to_owned);

    ["sslrootcert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificate (PEM) for verifying servers; \
        required for verify-ca and verify-full. Default, if sslmode is not set either: the sslrootcert under postgresql.authentication."]
    sslrootcert: Option<PathBuf> = reader.path(key);

    ["move_sessions", Choice(&["switchover", "never"]), Default("switchover"), "When idle sessions are moved to the new primary. \
        `switchover`: in a switchover or an upgrade cutover, if their state can be read from the former primary. `never`: \
        they are terminated with SQLSTATE 57P01, as after a failover."]
    move_sessions: MoveSessions = move_sessions(reader, key);

    ["access", List, Optional("[\"host all app 10.0.0.0/24 allow\"]"), "An additional restriction of clients: \
        lines like those of pg_hba.conf, with unquoted names or `all`, a CIDR address, and the method `allow` or `reject`. \
        The first matching line decides; a client that matches none is rejected. Default: all clients that pg_hba.conf admits."]
    access: Vec<AccessRule> = access_rules(reader, key);

    ["proxy_protocol", List, Optional("[10.0.0.5]"), "Addresses or networks of load balancers whose connections start with a PROXY \
        protocol version 2 header, which carries the client's address."]
    proxy_protocol: Vec<IpNet> = balancers(reader, key);

    ["allow_superusers", Flag, Default("false"), "Whether superusers may connect through the proxy from other hosts. \
        pg_hba.conf must also admit them."]
    allow_superusers: bool = reader.flag(key);

    ["allow_replication", Flag, Default("false"), "Whether replication connections are allowed through the proxy from other hosts."]
    allow_replication: bool = reader.flag(key);

    ["authentication.username", Text, Optional("proxy"), "Superuser that the proxy uses for its own queries. \
        Every server must admit it from the members. Default: postgresql.authentication.superuser."];
    ["authentication.password", Secret, Optional("a-secret"), "Password of this role."];
    /// The login with which the proxy queries servers; `None`: the superuser's.
    authentication: Option<Credentials> = credentials(reader, "proxy.authentication");
}

/// `proxy.move_sessions`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveSessions {
    /// In a switchover or an upgrade cutover, if the old server has reported the session's state.
    #[default]
    Switchover,
    /// Sessions end with their primary.
    Never,
}

impl super::PostgresConfig {
    /// The CA with which this node verifies the servers, and whether it checks their names.
    pub fn server_ca(&self) -> Option<(PathBuf, bool)> {
        let logins = [&self.auth.superuser, &self.auth.replication, &self.auth.rewind];
        let ca = logins.iter().find_map(|login| login.options.get("sslrootcert"))?;
        let checks_name = logins
            .iter()
            .any(|login| login.sslmode.as_deref() == Some("verify-full"));
        Some((ca.into(), checks_name))
    }
}

impl Config {
    /// The proxy's port for readers.
    pub fn read_only_port(&self) -> Option<u16> {
        Some(units::address(&self.proxy.as_ref()?.ro, None).ok()?.1)
    }

    /// The address at which other nodes reach this proxy's port for writers.
    pub fn proxy_address(&self) -> Option<Endpoint> {
        let (host, port) = units::address(&self.proxy.as_ref()?.rw, None).ok()?;
        let host = if units::is_wildcard(&host) {
            units::address(&self.restapi.connect_address, None).ok()?.0
        } else {
            host
        };
        Some(Endpoint { host, port })
    }
}

/// Without the section there is no proxy; an empty section uses all defaults.
pub(crate) fn read(reader: &mut Reader, holds_data: bool) -> Option<Proxy> {
    if !reader.root().has_key("proxy") {
        return None;
    }
    if !holds_data {
        let message = "has no effect: a witness cannot check logins, so it runs no proxy. \
             Hint: remove the section, and use the proxies of the other members";
        reader.warn("proxy", message);
        return None;
    }
    let proxy = Proxy::read_fields(reader);
    if proxy.rw == proxy.ro && !proxy.rw.is_empty() {
        let message = format!("{} is also used by proxy.rw. Hint: choose another port", proxy.ro);
        reader.problem("proxy.ro", message);
    }
    if proxy.keyfile.is_some() && proxy.certfile.is_none() {
        reader.problem("proxy.keyfile", "requires proxy.certfile, which is not set");
    }
    if proxy.sslrootcert.is_none()
        && let Some(mode) = proxy.sslmode.as_ref().filter(|mode| mode.starts_with("verify"))
    {
        reader.problem("proxy.sslmode", format!("{mode} requires proxy.sslrootcert"));
    }
    Some(proxy)
}

fn access_rules(reader: &mut Reader, key: &str) -> Vec<AccessRule> {
    let lines = reader.lines(key).unwrap_or_default();
    lines
        .iter()
        .filter_map(|line| reader.valid(key, AccessRule::parse(line)))
        .collect()
}

fn move_sessions(reader: &mut Reader, key: &str) -> MoveSessions {
    let written = reader.root().at(key).and_then(|node| node.text());
    if written.is_some_and(|text| text.trim().eq_ignore_ascii_case("always")) {
        reader.warn(key, "`always` now means `switchover`: sessions are no longer moved after a failover. Hint: remove the key");
    } else if reader.choice(key) == Some("never") {
        return MoveSessions::Never;
    }
    MoveSessions::Switchover
}

/// Load balancers must be listed, because any peer that sends the PROXY protocol can claim any client address.
fn balancers(reader: &mut Reader, key: &str) -> Vec<IpNet> {
    let words = reader.words(key);
    if let [word] = words.as_slice()
        && units::boolean(word) == Some(false)
    {
        return Vec::new();
    }
    let mut found = Vec::new();
    for word in words {
        match Allowed::parse(&word) {
            Ok(Allowed::Network(network)) => found.push(network),
            _ => {
                let message = format!(
                    "\"{word}\" is not an IP address or network. \
                     Hint: list the addresses of the load balancers, such as [10.0.0.5, 10.1.0.0/24]"
                );
                reader.problem(key, message);
            }
        }
    }
    found
}

/// Reads a listening address; a port alone is combined with `proxy.listen`.
fn listen_address(reader: &mut Reader, path: &str) -> String {
    let listen = reader.text("proxy.listen").unwrap_or_default();
    let listen = listen.trim().trim_matches(['[', ']']);
    let join = |host: &str, port| units::join(if host == "*" { "::" } else { host }, port);
    let text = reader.text(path).unwrap_or_default();
    let text = text.trim();
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return match text.parse::<u16>() {
            Ok(port) if port > 0 => join(listen, port),
            _ => {
                reader.problem(path, format!("\"{text}\" is not a port between 1 and 65535"));
                String::new()
            }
        };
    }
    let address = reader.address(path, None);
    address.map_or_else(String::new, |(host, port)| join(&host, port))
}
