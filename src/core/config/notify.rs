//! The section `notify:`: the HAProxy and PgBouncer instances that are notified of a change of primary.

use super::keys::{self, Presence};
use super::reader::Reader;
use super::secret::Secret;
use super::units;
use crate::section::section;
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

section! {
    /// `notify.haproxy:`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Haproxy in "notify.haproxy";
    fn read_fields(reader, key);

    ["socket", List, Required("/run/haproxy/admin.sock"), "HAProxy's runtime socket (`stats socket ... level admin`): \
        a path or host:port, or a list of them. Servers are marked up or down through it when the primary changes. Without this section, \
        HAProxy relies on its health checks."].fixed()
    sockets: Vec<SocketAddress> = socket_addresses(reader, key, None);

    ["backend", Text, Default("primary"), "Backend or listen section whose servers are named after the members."].fixed()
    backend: String = reader.text(key).unwrap_or_default();
}

section! {
    /// `notify.pgbouncer:`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Pgbouncer in "notify.pgbouncer";
    fn read_fields(reader, key, databases: Vec<String>);

    ["address", List, Required("127.0.0.1:6432"), "Address or Unix-domain socket directory of PgBouncer, or a list of them. \
        PgBouncer is paused during a switchover, a restart of the primary and a cutover, and is monitored. Without this section, \
        PgBouncer is not notified."].fixed()
    addresses: Vec<SocketAddress> = socket_addresses(reader, key, Some(Pgbouncer::PORT));

    ["port", Number(1, 65_535), Default("6432"), "PgBouncer's listen_port, which is part of the name of its Unix-domain socket."].fixed()
    port: u16 = reader.number(key).unwrap_or(Pgbouncer::PORT);

    ["username", Text, Default("pgbouncer"), "A user listed in PgBouncer's admin_users."].fixed()
    username: String = reader.text(key).unwrap_or_default();

    ["password", Secret, Optional("console-secret"), "Password of this user."]
    password: Option<Secret> = reader.secret(key);

    ["auth_query", Flag, Default("false"), "Whether PgBouncer runs on this node as set up by `matriarch init --pgbouncer`. \
        The role pgbouncer_auth and the function of its auth_query are then created in a new or restored cluster, \
        and are tested through PgBouncer."].fixed()
    auth_query: bool = reader.flag(key);

    ["databases", List, Optional("[app]"), "Databases to pause. Default: all."].fixed()
    databases: Vec<String> = databases;

    ["hosts_file", Path, Optional("/etc/pgbouncer/primary.ini"), "File for `%include` in pgbouncer.ini. Matriarch writes the primary's \
        host for these databases to it and reloads PgBouncer. If not set, PgBouncer's hosts are not changed."].fixed()
    hosts_file: Option<PathBuf> = reader.path(key);

    ["hba_file", Path, Optional("/etc/matriarch/pgbouncer-hba.conf"), "With auth_query, PgBouncer's auth_hba_file. Matriarch overwrites it with \
        rules that are derived from this node's pg_hba.conf, and reloads PgBouncer. If not set, you maintain that file."].fixed()
    hba_file: Option<PathBuf> = reader.path(key);
}

impl Pgbouncer {
    /// Its default port.
    pub const PORT: u16 = 6432;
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

pub(super) fn read(reader: &mut Reader) -> Notify {
    Notify {
        haproxy: haproxy(reader),
        pgbouncer: pgbouncer(reader),
    }
}

fn haproxy(reader: &mut Reader) -> Option<Haproxy> {
    if !reader.has("notify.haproxy") {
        return None;
    }
    let haproxy = Haproxy::read_fields(reader);
    let backend = &haproxy.backend;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    if backend.is_empty() || !backend.chars().all(is_plain) {
        let message = format!("\"{backend}\" is not a valid name for an HAProxy backend or listen section");
        reader.problem("notify.haproxy.backend", message);
    }
    Some(haproxy)
}

fn pgbouncer(reader: &mut Reader) -> Option<Pgbouncer> {
    if !reader.has("notify.pgbouncer") {
        return None;
    }
    let databases = reader.words("notify.pgbouncer.databases");
    if let Some(name) = databases.iter().find(|name| name.contains(['"', ';', '=', '\n'])) {
        let message = format!("\"{name}\" is not a valid PgBouncer database name");
        reader.problem("notify.pgbouncer.databases", message);
    }
    let pgbouncer = Pgbouncer::read_fields(reader, databases);
    if !pgbouncer.auth_query && pgbouncer.hba_file.is_some() {
        reader.warn(
            "notify.pgbouncer.hba_file",
            "has no effect without notify.pgbouncer.auth_query",
        );
    }
    if pgbouncer.auth_query {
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
    Some(pgbouncer)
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
