//! The section `notify:`: the HAProxy and PgBouncer instances that are notified of a change of primary.

use super::keys::{self, Presence};
use super::reader::Reader;
use super::secret::Secret;
use super::units;
use std::fmt;
use std::path::PathBuf;

/// The address of a control socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SocketAddress {
    /// A Unix socket, or its directory.
    Path(PathBuf),
    /// Host and port.
    Tcp(String, u16),
}

impl fmt::Display for SocketAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Tcp(host, port) => f.write_str(&units::join(host, *port)),
        }
    }
}

/// `notify:`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notify {
    /// HAProxy, if configured.
    pub haproxy: Option<Haproxy>,
    /// PgBouncer, if configured.
    pub pgbouncer: Option<Pgbouncer>,
}

/// `notify.haproxy:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Haproxy {
    /// Runtime sockets.
    pub sockets: Vec<SocketAddress>,
    /// The backend whose servers are named like the members.
    pub backend: String,
}

/// `notify.pgbouncer:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pgbouncer {
    /// The addresses of the instances; a path is the directory of the Unix socket.
    pub addresses: Vec<SocketAddress>,
    /// The port in the Unix socket's name.
    pub port: u16,
    /// One of PgBouncer's `admin_users`.
    pub username: String,
    /// Its password.
    pub password: Option<Secret>,
    /// Whether that user is also the role that runs the `auth_query` of `configs/pgbouncer.ini`.
    pub auth_query: bool,
    /// The databases to pause; if empty, all.
    pub databases: Vec<String>,
    /// A file, included by pgbouncer.ini, that names the primary.
    pub hosts_file: Option<PathBuf>,
}

impl Pgbouncer {
    /// `auth_user` in `configs/pgbouncer.ini`.
    pub const AUTH_USER: &str = "pgbouncer_auth";
    /// `auth_dbname` in that file.
    pub const AUTH_DATABASE: &str = "postgres";
}

impl Notify {
    /// The PgBouncer on this node that `matriarch init --pgbouncer` has set up.
    pub fn generated_pgbouncer(&self) -> Option<&Pgbouncer> {
        self.pgbouncer.as_ref().filter(|section| section.auth_query)
    }
}

/// PgBouncer's default port.
const PGBOUNCER_PORT: u16 = 6432;

pub(super) fn read(reader: &mut Reader) -> Notify {
    Notify {
        haproxy: haproxy(reader),
        pgbouncer: pgbouncer(reader),
    }
}

fn haproxy(reader: &mut Reader) -> Option<Haproxy> {
    reader.has("notify.haproxy").then_some(())?;
    let sockets = socket_addresses(reader, "notify.haproxy.socket", None);
    let backend = reader.text("notify.haproxy.backend").unwrap_or_default();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    if backend.is_empty() || !backend.chars().all(is_plain) {
        let message = format!("\"{backend}\" is not a valid name for an HAProxy backend or listen section");
        reader.problem("notify.haproxy.backend", message);
    }
    Some(Haproxy { sockets, backend })
}

fn pgbouncer(reader: &mut Reader) -> Option<Pgbouncer> {
    reader.has("notify.pgbouncer").then_some(())?;
    let databases = reader.words("notify.pgbouncer.databases");
    if let Some(name) = databases.iter().find(|name| name.contains(['"', ';', '=', '\n'])) {
        let message = format!("\"{name}\" is not a valid PgBouncer database name");
        reader.problem("notify.pgbouncer.databases", message);
    }
    let auth_query = reader.flag("notify.pgbouncer.auth_query");
    if auth_query {
        for (key, value) in [
            ("notify.pgbouncer.username", Pgbouncer::AUTH_USER),
            ("postgresql.database", Pgbouncer::AUTH_DATABASE),
        ] {
            if reader.text(key).as_deref() != Some(value) {
                reader.problem(
                    "notify.pgbouncer.auth_query",
                    format!("requires {key} to be {value}"),
                );
            }
        }
        if !reader.has("notify.pgbouncer.password") {
            let message =
                "requires notify.pgbouncer.password. Hint: use the password in PgBouncer's auth_file";
            reader.problem("notify.pgbouncer.auth_query", message);
        }
    }
    Some(Pgbouncer {
        auth_query,
        addresses: socket_addresses(reader, "notify.pgbouncer.address", Some(PGBOUNCER_PORT)),
        port: PGBOUNCER_PORT,
        username: reader.text("notify.pgbouncer.username").unwrap_or_default(),
        password: reader.secret("notify.pgbouncer.password"),
        databases,
        hosts_file: reader.path("notify.pgbouncer.hosts_file"),
    })
}

/// Reads a list of addresses with at least one entry.
fn socket_addresses(reader: &mut Reader, key: &str, default_port: Option<u16>) -> Vec<SocketAddress> {
    let words = reader.words(key);
    if words.is_empty()
        && let Some(Presence::Required(example)) = keys::find(key).map(|key| key.presence)
    {
        let name = key.rsplit('.').next().unwrap_or(key);
        reader.problem(
            key,
            format!("is missing. Hint: add `{name}: {example}`, or remove the section"),
        );
    }
    let mut found = Vec::new();
    for word in words {
        if word.starts_with('/') {
            found.push(SocketAddress::Path(word.into()));
        } else if let Some((host, port)) = reader.valid(key, units::address(&word, default_port)) {
            found.push(SocketAddress::Tcp(host, port));
        }
    }
    found
}
