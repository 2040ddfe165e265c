//! PgBouncer's files, which are those in `configs` and the same on all nodes.

use super::{HOME, write};
use crate::cli::{CliError, refused};
use ipnet::IpNet;
use matriarch_core::config::Pgbouncer;
use std::path::Path;

/// The key that is true in the node file of a node with these files.
pub(super) const KEY: &str = "notify.pgbouncer.auth_query";
/// The clients' network in the shipped access file.
const EXAMPLE_CLIENTS: &str = "10.0.0.0/24";

/// The network of `--clients`.
pub(super) fn clients(option: Option<&str>) -> Result<IpNet, CliError> {
    match option.and_then(|text| text.parse::<IpNet>().ok()) {
        // In PgBouncer, an address with host bits matches no client.
        Some(network) => Ok(network.trunc()),
        None => Err(refused!(
            "--pgbouncer requires --clients in CIDR notation, because PgBouncer checks the addresses of its clients itself. \
             Hint: specify their network, such as --clients 10.1.0.0/16"
        )),
    }
}

/// The section of the node file.
pub(super) fn section(password: &str) -> String {
    format!(
        "
# PgBouncer on port 6432 is monitored, and paused before a planned stop of the primary.
notify:
  pgbouncer:
    address: /var/run/postgresql
    username: {}
    password: '{password}'   # also in pgbouncer-users.txt
    auth_query: true
",
        Pgbouncer::AUTH_USER
    )
}

/// Writes the files into the directory of a node.
pub(super) fn write_files(place: &Path, clients: IpNet, password: &str) -> Result<(), CliError> {
    let hba =
        include_str!("../../../../configs/pgbouncer-hba.conf").replace(EXAMPLE_CLIENTS, &clients.to_string());
    let users = format!("\"{}\" \"{password}\"\n", Pgbouncer::AUTH_USER);
    [
        ("pgbouncer.ini", include_str!("../../../../configs/pgbouncer.ini")),
        (
            "pgbouncer-systemd.conf",
            include_str!("../../../../configs/pgbouncer-systemd.conf"),
        ),
        ("pgbouncer-hba.conf", &hba),
        ("pgbouncer-users.txt", &users),
    ]
    .into_iter()
    .try_for_each(|(name, text)| write(&place.join(name), text))
}

/// The commands that start PgBouncer with these files. Its package may have started it with others.
pub(super) fn start_commands() -> String {
    format!(
        "install -D -m 644 {HOME}/pgbouncer-systemd.conf /etc/systemd/system/pgbouncer.service.d/matriarch.conf &&\n      \
         systemctl daemon-reload && systemctl enable pgbouncer && systemctl restart pgbouncer"
    )
}
