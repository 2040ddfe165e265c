//! Checks that this node listens where the others will look for it, that it reaches them, and that it admits them.

use super::check::Findings;
use crate::cli::block_on;
use crate::daemon::raft_settings;
use crate::node::ledger::Ledger;
use crate::rest_client::socket_names;
use futures_util::future::join_all;
use matriarch_core::cluster::Settings;
use matriarch_core::cluster::name_conflict;
use matriarch_core::config::{self, Config};
use matriarch_postgres::{MEMBERS, Postgres};
use matriarch_raft::{PartnerError, check_partner, listen_addresses};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// After this time without a response, a port counts as filtered.
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);

/// A port of this node.
struct Service {
    key: &'static str,
    /// The addresses on which it listens.
    listens: Vec<IpAddr>,
    port: u16,
    /// The key and the host under which the other nodes know it.
    advertised: Option<(&'static str, String)>,
}

fn resolve(host: &str) -> Vec<IpAddr> {
    match host {
        "*" => vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()],
        _ => Vec::from_iter(
            (host, 0)
                .to_socket_addrs()
                .into_iter()
                .flatten()
                .map(|found| found.ip()),
        ),
    }
}

fn host_of(address: &str) -> Option<String> {
    Some(config::address(address, None).ok()?.0)
}

/// A service on one address, which also accepts IPv4 if it is the wildcard of IPv6.
fn service(key: &'static str, listen: &str, advertised: Option<(&'static str, String)>) -> Option<Service> {
    let (host, port) = config::address(listen, None).ok()?;
    Some(Service {
        key,
        listens: resolve(if host == "::" { "*" } else { &host }),
        port,
        advertised,
    })
}

fn services(config: &Config) -> Vec<Service> {
    let raft = &config.raft;
    let key = if raft.bind_addr.is_some() {
        "raft.bind_addr"
    } else {
        "raft.self_addr"
    };
    let own = host_of(&raft.self_addr).map(|host| ("raft.self_addr", host));
    let mut peers = service(key, raft.bind_addr.as_ref().unwrap_or(&raft.self_addr), own);
    if let Some(peers) = &mut peers
        && let Ok(Ok(found)) =
            block_on(async { Ok(listen_addresses(&raft_settings(config, false, false)).await) })
    {
        peers.listens.extend(found.iter().map(|address| address.ip()));
    }
    let rest = host_of(&config.restapi.connect_address).map(|host| ("restapi.connect_address", host));
    let rest = service("restapi.listen", &config.restapi.listen, rest);
    let server = config.postgresql.as_ref().map(|section| Service {
        key: "postgresql.listen",
        listens: section
            .listen
            .addresses
            .split(',')
            .map(str::trim)
            .flat_map(resolve)
            .collect(),
        port: section.listen.port,
        advertised: Some(("postgresql.connect_address", section.connect.host.clone())),
    });
    let proxy = config.proxy.iter().flat_map(super::check_proxy::listeners);
    let proxy = proxy.map(|(key, listen)| {
        let is_wildcard = host_of(&listen)?
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let advertised = if is_wildcard { config.proxy_address() } else { None };
        service(
            key,
            &listen,
            advertised.map(|address| ("restapi.connect_address", address.host)),
        )
    });
    [peers, rest, server].into_iter().chain(proxy).flatten().collect()
}

/// Why other machines cannot connect to a service at the `advertised` addresses. Those that are not `local` may be forwarded here.
fn unheard(
    listens: &[IpAddr],
    advertised: &[IpAddr],
    local: impl Fn(IpAddr) -> bool,
) -> Option<&'static str> {
    let hears = |ip: &IpAddr| {
        let is_wildcard = |listen: &IpAddr| listen.is_unspecified() && listen.is_ipv4() == ip.is_ipv4();
        listens.iter().any(|listen| listen == ip || is_wildcard(listen))
    };
    // The other machines resolve this machine's name in another way if it has a loopback address here.
    let mut external = advertised.iter().filter(|ip| !ip.is_loopback()).peekable();
    let misses_external = external.peek().is_some() && external.all(|ip| local(*ip) && !hears(ip));
    let is_other_family = |ip: &IpAddr| local(*ip) && listens.iter().all(|it| it.is_ipv4() != ip.is_ipv4());
    let has_other_family = !advertised.is_empty() && advertised.iter().all(is_other_family);
    if listens.iter().all(IpAddr::is_loopback) {
        Some("has only loopback addresses here")
    } else if misses_external || has_other_family {
        Some("does not include that address")
    } else {
        None
    }
}

/// Checks this node's own ports, and those of its partners.
pub(super) fn network(findings: &mut Findings, config: &Config) {
    let socket = socket_names(config.name.as_str()).map(|names| config.raft.data_dir.join(names.socket()));
    let is_running = socket.and_then(UnixStream::connect).is_ok();
    let mut partners = config
        .raft
        .partner_addrs
        .iter()
        .filter_map(|partner| host_of(partner));
    let has_remote_partner = partners.any(|host| !resolve(&host).iter().any(IpAddr::is_loopback));
    let is_local = |ip: IpAddr| TcpListener::bind((ip, 0)).is_ok();
    for Service {
        key,
        listens,
        port,
        advertised,
    } in services(config)
    {
        let is_virtual = |ip: &IpAddr| config.vip.as_ref().is_some_and(|vip| vip.address == *ip);
        if !listens.iter().any(|ip| is_local(*ip) || is_virtual(ip)) {
            findings.errors.push(format!(
                "{key}: is not an address of this machine. Hint: check that the node file belongs to this machine, and that its host \
                 name resolves to a local address"
            ));
            continue;
        }
        let is_taken =
            |ip: &IpAddr| TcpListener::bind((*ip, port)).is_err_and(|why| why.kind() == ErrorKind::AddrInUse);
        // The owner of PostgreSQL's port is checked with its data directory. The proxy outlives the daemon.
        if !is_running && key != "postgresql.listen" && listens.iter().any(is_taken) {
            findings.notes.push(format!(
                "{key}: port {port} is in use; this is expected only if this node or Patroni is already running"
            ));
        }
        if !has_remote_partner {
            continue;
        }
        let Some((name, host)) = advertised else {
            continue;
        };
        let addresses = resolve(&host);
        if let Some(why) = unheard(&listens, &addresses, is_local) {
            // A node can run without some of its ports, and its update must not be blocked.
            let list = if is_running && key != "postgresql.listen" {
                &mut findings.warnings
            } else {
                &mut findings.errors
            };
            let all = if key.starts_with("raft") {
                "raft.bind_addr: '[::]"
            } else {
                &format!("{key}: '*")
            };
            list.push(format!(
                "{name}: the other nodes cannot connect to {host}, because {key} {why}. Hint: set {all}:{port}'"
            ));
        } else if !addresses.iter().copied().any(is_local) {
            findings.warnings.push(format!(
                "{name}: {host} is not an address of this machine, so the other nodes reach this one only if it is forwarded here"
            ));
        }
    }
    let attempts = config
        .raft
        .partner_addrs
        .iter()
        .map(|partner| contact(config, partner));
    let outcomes = block_on(async { Ok(join_all(attempts).await) }).unwrap_or_default();
    let is_rejected = |(_, outcome): &(_, Result<_, _>)| matches!(outcome, Err(PartnerError::Handshake(_)));
    // The fault of a single partner must not block the update of a running node.
    let is_own_fault = !is_running || (outcomes.len() > 1 && outcomes.iter().all(is_rejected));
    if has_remote_partner {
        findings.warnings.extend(other_port(config));
    }
    let names = outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok());
    if let Some(why) = name_conflict(
        config.name.as_str(),
        names.map(|(name, _)| name.as_str()),
        &config.bootstrap.settings,
    ) {
        let is_member =
            is_running || Ledger::open(&config.raft.data_dir).is_ok_and(|(_, ledger)| !ledger.is_newcomer());
        if is_member {
            findings.warnings.push(format!(
                "name: {why}. Hint: remove this member, and add it under a different name"
            ));
        } else {
            findings
                .errors
                .push(format!("name: {why}. Hint: choose a different name"));
        }
    }
    for (partner, outcome) in outcomes {
        let key = "raft.partner_addrs";
        match outcome {
            Ok((_, filtered)) => findings.warnings.extend(filtered.iter().map(|port| {
                format!("{key}: {partner} responds, but port {port} of that machine does not. Hint: open it in the firewall")
            })),
            Err(why @ PartnerError::NotRunning) => findings.notes.push(format!("{key}: {partner} {why}")),
            Err(why @ PartnerError::Unreachable(_)) => findings.warnings.push(format!(
                "{key}: {partner} {why}. Hint: if that machine is running, check its name, the routes and the firewalls"
            )),
            Err(why @ PartnerError::Handshake(_)) => {
                let list = if is_own_fault { &mut findings.errors } else { &mut findings.warnings };
                list.push(format!("{key}: {partner} {why}"));
            }
        }
    }
}

fn other_port(config: &Config) -> Option<String> {
    let section = config.postgresql.as_ref()?;
    (section.connect.port != section.listen.port).then(|| {
        format!(
            "postgresql.connect_address: has port {}, but PostgreSQL listens on {}, so replication works only if that port is forwarded",
            section.connect.port, section.listen.port
        )
    })
}

/// The address from which this machine connects to a host. No packet is sent.
fn source_for(host: &str) -> Option<IpAddr> {
    resolve(host).into_iter().find_map(|ip| {
        let any: IpAddr = if ip.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((ip, config::PEER_PORT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// Authenticates to a partner, and returns its name, and which of the ports that this node uses at its own peer address are filtered there.
async fn contact<'a>(
    config: &Config,
    partner: &'a str,
) -> (&'a str, Result<(String, Vec<u16>), PartnerError>) {
    let name = match check_partner(&raft_settings(config, false, false), partner).await {
        Ok(name) => name,
        Err(why) => return (partner, Err(why)),
    };
    let server = config
        .postgresql
        .as_ref()
        .map(|section| (section.connect.host.clone(), section.connect.port));
    let ports = server
        .into_iter()
        .chain(config::address(&config.restapi.connect_address, None).ok());
    let ports = ports.filter(|(host, _)| host_of(&config.raft.self_addr).as_ref() == Some(host));
    let host = host_of(partner).unwrap_or_default();
    let attempts = ports.map(async |(_, port)| {
        let connected =
            tokio::time::timeout(CONNECT_DEADLINE, matriarch_resolver::connect(&host, port)).await;
        let responds = connected.is_ok_and(|tcp| {
            tcp.err()
                .is_none_or(|why| why.kind() == ErrorKind::ConnectionRefused)
        });
        (!responds).then_some(port)
    });
    (
        partner,
        Ok((name, join_all(attempts).await.into_iter().flatten().collect())),
    )
}

/// Checks that `pg_hba.conf` admits the partners as standbys, if replication uses the network of the peer port.
pub(super) fn standbys(
    findings: &mut Findings,
    config: &Config,
    settings: &Settings,
    postgres: &Postgres,
) -> Option<()> {
    let section = config.postgresql.as_ref()?;
    if host_of(&config.raft.self_addr)? != section.connect.host {
        return None;
    }
    let hosts = Vec::from_iter(
        config
            .raft
            .partner_addrs
            .iter()
            .filter_map(|partner| host_of(partner)),
    );
    let effective = config::effective(section, &config.scope, settings, postgres.version().major);
    let rules = match (effective.pg_hba, postgres.conf().hba().ok()?) {
        (Some(lines), _) => lines.join("\n"),
        (None, Some(text)) => text,
        // The file of initdb admits this machine.
        (None, None) => config.bootstrap.pg_hba.join("\n") + "\nhost replication all 127.0.0.1/8 trust",
    };
    let ssl = effective
        .parameters
        .get("ssl")
        .and_then(|value| config::boolean(value));
    let rejected =
        postgres
            .conf()
            .rejected_standbys(&rules.replace(MEMBERS, "all"), &hosts, ssl != Some(false));
    // The partners are assumed to have the same rules, in which this node is known only by its advertised address.
    let own = resolve(&section.connect.host);
    let sources = hosts.iter().filter_map(|host| source_for(host));
    let strange =
        sources.filter(|ip| !ip.is_loopback() && !own.contains(ip) && !own.iter().any(IpAddr::is_loopback));
    let strange = Vec::from_iter(BTreeSet::from_iter(strange.map(|ip| ip.to_string())));
    if rules.contains(MEMBERS) {
        let others = rules
            .lines()
            .filter(|rule| !rule.contains(MEMBERS))
            .collect::<Vec<_>>()
            .join("\n");
        let list = if postgres.data().has_control_file() {
            &mut findings.warnings
        } else {
            &mut findings.errors
        };
        list.extend(postgres.conf().rejected_standbys(&others, &strange, ssl != Some(false)).into_iter().map(|(source, rule)| {
            format!(
                "postgresql.pg_hba: this node connects to another from {source}, which {MEMBERS} does not include. Hint: add the rule \
                 \"{rule}\" on all nodes, and one for the other roles"
            )
        }));
    }
    // One of them may be a witness, and an existing server may be reached from other addresses.
    let is_certain = rejected.len() == hosts.len()
        && !postgres.data().has_control_file()
        && (section.pg_hba.is_some() || config.seal_keys().is_some());
    let list = if is_certain {
        &mut findings.errors
    } else {
        &mut findings.warnings
    };
    list.extend(rejected.into_iter().map(|(host, rule)| {
        format!("postgresql.pg_hba: does not admit replication from {host}. Hint: unless that is a witness, add the rule \"{rule}\"")
    }));
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_must_be_listened_on() {
        let parse = |text: &str| Vec::from_iter(text.split(' ').map(|ip| ip.parse::<IpAddr>().unwrap()));
        let local = parse("10.0.0.1 10.1.0.1 fd00::1 127.0.1.1");
        for (listens, advertised, is_heard) in [
            ("0.0.0.0", "10.0.0.1", true),
            ("0.0.0.0", "fd00::1", false),
            ("0.0.0.0", "fd00::1 10.0.0.1", true),
            (":: 0.0.0.0", "fd00::1", true),
            ("10.1.0.1", "10.0.0.1", false),
            ("10.1.0.1", "192.0.2.1", true),
            ("0.0.0.0", "127.0.1.1", true),
            ("127.0.1.1", "127.0.1.1", false),
            ("::", "127.0.1.1", false),
            ("127.0.0.1", "10.0.0.1", false),
        ] {
            let why = unheard(&parse(listens), &parse(advertised), |ip| local.contains(&ip));
            assert_eq!(why.is_none(), is_heard, "{listens}, {advertised}");
        }
    }
}
