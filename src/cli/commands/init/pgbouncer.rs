//! PgBouncer's files, which are those in `configs` and the same on all nodes.

use super::instance::Instance;
use super::{NewCluster, PROXY_PORTS, write};
use crate::cli::{CliError, refused};
use ipnet::IpNet;
use matriarch_core::config::Pgbouncer;
use std::path::Path;

/// The key that is true in the node file of a node with these files.
pub(super) const KEY: &str = "notify.pgbouncer.auth_query";
/// The clients' network in the shipped access file.
const EXAMPLE_CLIENTS: &str = "10.0.0.0/24";
/// Turns the shipped drop-in into a whole unit.
const REST_OF_UNIT: &str = "ExecReload=/bin/kill -HUP $MAINPID\n\n[Install]\nWantedBy=multi-user.target\n";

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
pub(super) fn section(password: &str, port: u16, home: &str) -> String {
    let port_key = match port {
        Pgbouncer::PORT => String::new(),
        _ => format!("    port: {port}\n"),
    };
    format!(
        "
# PgBouncer on port {port} is monitored, and paused before a planned stop of the primary.
notify:
  pgbouncer:
    address: /var/run/postgresql
{port_key}    username: {}
    password: '{password}'   # also in pgbouncer-users.txt
    auth_query: true
    hba_file: {home}/pgbouncer-hba.conf   # derived from pg_hba
",
        Pgbouncer::AUTH_USER
    )
}

/// Writes the files into the directory of a node.
pub(super) fn write_files(
    place: &Path,
    clients: IpNet,
    password: &str,
    instance: &Instance,
    cluster: &NewCluster,
) -> Result<(), CliError> {
    let adapted = |text: &str| {
        let port = |key: &str, default: u16| {
            (
                format!("{key}{default}"),
                format!("{key}{}", cluster.port(default)),
            )
        };
        let changes = [
            (Instance::default().home(), instance.home()),
            (
                "reload pgbouncer".to_owned(),
                format!("reload {}", instance.pgbouncer_service()),
            ),
            (EXAMPLE_CLIENTS.to_owned(), clients.to_string()),
            port("listen_port = ", Pgbouncer::PORT),
            port("port=", PROXY_PORTS[0]),
        ];
        changes
            .iter()
            .fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    };
    let mut unit = adapted(include_str!("../../../../configs/pgbouncer-systemd.conf"));
    if instance.is_further() {
        let settings = unit
            .find("\n[Unit]")
            .and_then(|at| unit.get(at..))
            .unwrap_or_default();
        unit = format!("# {}\n{settings}{REST_OF_UNIT}", unit_file(instance));
    }
    [
        (
            "pgbouncer.ini",
            adapted(include_str!("../../../../configs/pgbouncer.ini")),
        ),
        ("pgbouncer-systemd.conf", unit),
        (
            "pgbouncer-hba.conf",
            adapted(include_str!("../../../../configs/pgbouncer-hba.conf")),
        ),
        (
            "pgbouncer-users.txt",
            format!("\"{}\" \"{password}\"\n", Pgbouncer::AUTH_USER),
        ),
    ]
    .into_iter()
    .try_for_each(|(name, text)| write(&place.join(name), &text))
}

/// The first cluster uses the service of PgBouncer's package.
fn unit_file(instance: &Instance) -> String {
    let suffix = if instance.is_further() {
        ""
    } else {
        ".d/matriarch.conf"
    };
    format!(
        "/etc/systemd/system/{}.service{suffix}",
        instance.pgbouncer_service()
    )
}

/// The commands that start PgBouncer with these files. Its package may have started it with others.
pub(super) fn start_commands(instance: &Instance) -> String {
    let (home, service) = (instance.home(), instance.pgbouncer_service());
    format!(
        "install -D -m 644 {home}/pgbouncer-systemd.conf {} &&\n      \
         systemctl daemon-reload && systemctl enable {service} && systemctl restart {service}",
        unit_file(instance)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_cluster_shares_no_file_port_or_service_with_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = NewCluster {
            port_offset: Some(20),
            ..NewCluster::default()
        };
        let instance = Instance::new("shop", true).unwrap();
        write_files(
            dir.path(),
            "10.1.0.0/16".parse().unwrap(),
            "secret",
            &instance,
            &cluster,
        )
        .unwrap();
        let mut all = start_commands(&instance) + &section("secret", 6_452, &instance.home());
        for file in dir.path().read_dir().unwrap() {
            all += &std::fs::read_to_string(file.unwrap().path()).unwrap();
        }
        for shared in [
            "/etc/matriarch/",
            "6432",
            "5000",
            "pgbouncer.service",
            "reload pgbouncer`",
        ] {
            assert!(!all.contains(shared), "{shared}");
        }
        for own in [
            "port: 6452",
            "listen_port = 6452",
            "port=5020",
            "pgbouncer /etc/matriarch-shop/",
            "[Install]",
        ] {
            assert!(all.contains(own), "{own}");
        }
    }
}
