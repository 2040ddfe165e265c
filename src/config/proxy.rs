//! Reads the section `proxy:`: the built-in proxy, with a port for writers and one for readers.

use super::access::AccessRule;
use super::allowlist::Allowed;
use super::model::{Config, MoveSessions, Pooling, Proxy};
use super::node_file::credentials;
use super::reader::Reader;
use super::units;
use crate::cluster::Endpoint;
use ipnet::IpNet;

impl Config {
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
pub(crate) fn read(reader: &mut Reader) -> Option<Proxy> {
    reader.root().has_key("proxy").then_some(())?;
    let listen = reader.text("proxy.listen").unwrap_or_default();
    let rw = listen_address(reader, "proxy.rw", &listen);
    let ro = listen_address(reader, "proxy.ro", &listen);
    if rw == ro && !rw.is_empty() {
        let message = format!("{ro} is also used by proxy.rw. Hint: choose another port");
        reader.problem("proxy.ro", message);
    }
    let (certfile, keyfile) = (reader.path("proxy.certfile"), reader.path("proxy.keyfile"));
    if keyfile.is_some() && certfile.is_none() {
        reader.problem("proxy.keyfile", "requires proxy.certfile, which is not set");
    }
    let (sslmode, sslrootcert) = (reader.choice("proxy.sslmode"), reader.path("proxy.sslrootcert"));
    if sslrootcert.is_none()
        && let Some(mode) = sslmode.filter(|mode| mode.starts_with("verify"))
    {
        reader.problem("proxy.sslmode", format!("{mode} requires proxy.sslrootcert"));
    }
    let lines = reader.lines("proxy.access").unwrap_or_default();
    Some(Proxy {
        access: lines
            .iter()
            .filter_map(|line| reader.valid("proxy.access", AccessRule::parse(line)))
            .collect(),
        pooling: pooling(reader),
        rw,
        ro,
        hold_timeout_ms: reader.duration_ms("proxy.hold_timeout"),
        handshake_timeout_ms: reader.duration_ms("proxy.handshake_timeout").max(1),
        max_lag: reader.has("proxy.max_lag").then(|| reader.bytes("proxy.max_lag")),
        ro_on_primary: reader.flag("proxy.ro_on_primary"),
        max_connections: reader.number("proxy.max_connections").unwrap_or_default(),
        max_connections_per_client: reader
            .number("proxy.max_connections_per_client")
            .unwrap_or_default(),
        proxy_protocol: balancers(reader),
        allow_superusers: reader.flag("proxy.allow_superusers"),
        allow_replication: reader.flag("proxy.allow_replication"),
        authentication: credentials(reader, "proxy.authentication"),
        auth_file: reader.path("proxy.auth_file"),
        tls_passthrough: reader.choice("proxy.tls") == Some("passthrough"),
        certfile,
        keyfile,
        keyfile_password: reader.secret("proxy.keyfile_password"),
        sslmode: sslmode.map(str::to_owned),
        sslrootcert,
        move_sessions: match reader.choice("proxy.move_sessions") {
            Some("switchover") => MoveSessions::Switchover,
            Some("never") => MoveSessions::Never,
            _ => MoveSessions::Always,
        },
    })
}

fn pooling(reader: &mut Reader) -> Option<Pooling> {
    let pooling = Pooling {
        default_pool_size: reader.number("proxy.default_pool_size").unwrap_or(1),
        max_server_connections: reader.number("proxy.max_server_connections"),
        max_pinned_connections: reader.number("proxy.max_pinned_connections"),
        query_wait_timeout_ms: reader.duration_ms("proxy.query_wait_timeout"),
        pin_on_unknown_code: reader.flag("proxy.pin_on_unknown_code"),
        debug_always_release: reader.flag("proxy.debug_always_release"),
    };
    (reader.choice("proxy.pool_mode") == Some("transaction")).then_some(())?;
    if pooling.query_wait_timeout_ms == 0 {
        reader.problem(
            "proxy.query_wait_timeout",
            "must be greater than zero. Hint: for long waits, use a value such as 1h",
        );
    }
    if pooling
        .max_server_connections
        .is_some_and(|all| pooling.max_pinned_connections >= Some(all))
    {
        reader.problem(
            "proxy.max_pinned_connections",
            "must be less than proxy.max_server_connections",
        );
    }
    let obstacles = [
        (
            reader.text("proxy.tls").as_deref() == Some("passthrough"),
            "with proxy.tls: passthrough",
        ),
        (
            reader.has("postgresql.proxy_address"),
            "in front of another pooler (postgresql.proxy_address)",
        ),
        (!reader.has("postgresql.data_dir"), "on a node without PostgreSQL"),
    ];
    if let Some((_, when)) = obstacles.iter().find(|(applies, _)| *applies) {
        reader.problem(
            "proxy.pool_mode",
            format!("transaction pooling is not possible {when}. Hint: use `session`"),
        );
    }
    Some(pooling)
}

/// Load balancers must be listed, because whoever sends the PROXY protocol can claim any client address.
fn balancers(reader: &mut Reader) -> Vec<IpNet> {
    const KEY: &str = "proxy.proxy_protocol";
    let words = reader.words(KEY);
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
                reader.problem(KEY, message);
            }
        }
    }
    found
}

/// Reads a listening address; a port alone is combined with `proxy.listen`.
fn listen_address(reader: &mut Reader, path: &str, listen: &str) -> String {
    let text = reader.text(path).unwrap_or_default();
    let text = text.trim();
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return match text.parse::<u16>() {
            Ok(port) if port > 0 => units::join(listen.trim(), port),
            _ => {
                reader.problem(path, format!("\"{text}\" is not a port between 1 and 65535"));
                String::new()
            }
        };
    }
    let address = reader.address(path, None);
    address.map_or_else(String::new, |(host, port)| units::join(&host, port))
}
