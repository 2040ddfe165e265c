//! Reads the section `proxy:`: the built-in proxy, with a port for writers and one for readers.

use super::access::AccessRule;
use super::allowlist::Allowed;
use super::model::{Config, MoveSessions, Proxy};
use super::node_file::credentials;
use super::problem::Problem;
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
    let certfile = reader.path("proxy.certfile");
    let keyfile = reader.path("proxy.keyfile");
    if keyfile.is_some() && certfile.is_none() {
        reader.problem("proxy.keyfile", "requires proxy.certfile, which is not set");
    }
    let sslmode = reader.choice("proxy.sslmode");
    let sslrootcert = reader.path("proxy.sslrootcert");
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
        certfile,
        keyfile,
        keyfile_password: reader.secret("proxy.keyfile_password"),
        sslmode: sslmode.map(str::to_owned),
        sslrootcert,
        move_sessions: move_sessions(reader),
    })
}

/// The features of version 0.9.0 that the section relies on and that were removed. Ignoring them would change who is admitted, or
/// exhaust the server's connections.
pub(crate) fn removed_features(reader: &mut Reader, holds_data: bool) -> Vec<Problem> {
    const POOLING: &str =
        "run PgBouncer in front of the proxy, as `matriarch init --pgbouncer` sets it up (docs/pooling.md)";
    let is = |key, value| is_written(reader, key, value);
    let features = [
        (is("proxy.pool_mode", "transaction"), "proxy.pool_mode", format!("transaction pooling was removed. Hint: remove the key, and {POOLING}")),
        (is("proxy.tls", "passthrough"), "proxy.tls",
            "passthrough was removed. Hint: remove the key, so that the proxy terminates TLS; clients with certificates can use \
             the virtual IP, HAProxy or a multi-host connection string".to_owned()),
        (!holds_data, "proxy",
            "a witness cannot run the proxy: it cannot check logins, and TLS passthrough was removed. Hint: remove the section, \
             and use the proxies of the other members".to_owned()),
        (reader.has("postgresql.proxy_address"), "postgresql.proxy_address",
            format!("the built-in proxy no longer routes to a pooler. Hint: remove the proxy section, or remove this key and {POOLING}")),
    ];
    let used = features
        .into_iter()
        .filter(|(is_used, ..)| *is_used && reader.root().has_key("proxy"));
    let errors: Vec<_> = used
        .map(|(_, key, message)| reader.problem_for(key, message))
        .collect();
    reader
        .warnings
        .retain(|warning| errors.iter().all(|error| error.key != warning.key));
    errors
}

fn is_written(reader: &Reader, key: &str, value: &str) -> bool {
    let text = reader.root().at(key).and_then(|node| node.text());
    text.is_some_and(|text| text.trim().eq_ignore_ascii_case(value))
}

fn move_sessions(reader: &mut Reader) -> MoveSessions {
    const KEY: &str = "proxy.move_sessions";
    if is_written(reader, KEY, "always") {
        reader.warn(KEY, "`always` now means `switchover`: sessions are no longer moved after a failover. Hint: remove the key");
    } else if reader.choice(KEY) == Some("never") {
        return MoveSessions::Never;
    }
    MoveSessions::Switchover
}

/// Load balancers must be listed, because any peer that sends the PROXY protocol can claim any client address.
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
