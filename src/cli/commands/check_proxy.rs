//! Checks of the built-in proxy: its ports, its certificate, its own login, the rules for its clients, and the limit of open files.

use super::check::Findings;
use crate::certificates::Certificates;
use crate::cli::block_on;
use crate::proxy_control::proxy_role;
use matriarch_core::cluster::Endpoint;
use matriarch_core::config::{self, Config, Proxy};
use matriarch_postgres::{ClientRules, Postgres};
use matriarch_proxy::{LoginFailure, check_login};
use nix::sys::resource::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, TcpListener, ToSocketAddrs};

/// File descriptors per client: one for its connection, one for the server's.
const EACH: u64 = 2;
/// File descriptors for listeners, reactors, the link to the daemon and requests to other proxies.
const BESIDES: u64 = 64;

/// The proxy's listen addresses with their keys.
pub(crate) fn listeners(proxy: &Proxy) -> [(&'static str, String); 2] {
    [("proxy.rw", proxy.rw.clone()), ("proxy.ro", proxy.ro.clone())]
}

/// The value, or a warning that this part was not checked.
fn or_warn<T>(findings: &mut Findings, what: &str, read: Result<T, impl Display>) -> Option<T> {
    let hint = "run `matriarch check` again, as the daemon's user";
    read.map_err(|why| {
        findings
            .warnings
            .push(format!("proxy: could not check {what}: {why}. Hint: {hint}"))
    })
    .ok()
}

/// Checks that the proxy can terminate TLS if the server offers it.
pub(super) fn certificate(findings: &mut Findings, config: &Config, postgres: &Postgres) -> Option<()> {
    let proxy = config.proxy.as_ref()?;
    let files = or_warn(findings, "the certificate", postgres.conf().certificates())?;
    let mut known = Certificates::read(config, files);
    known.has_server = postgres.data().has_control_file();
    let shown = known.shown_or_configured(config, &config.bootstrap.settings, false);
    // A file in the data directory arrives with the clone.
    let shown = shown.filter(|(file, _)| known.has_server || file.exists());
    let why = matriarch_proxy::check_certificate(&crate::proxy_control::certificate(proxy, shown)?)?;
    findings.errors.push(format!(
        "{}: proxy: could not load the certificate: {why}. \
         Hint: set proxy.certfile and proxy.keyfile, and proxy.keyfile_password for an encrypted key",
        config.path.display()
    ));
    Some(())
}

pub(super) fn is_in_use(address: impl ToSocketAddrs) -> bool {
    TcpListener::bind(address).is_err_and(|why| why.kind() == std::io::ErrorKind::AddrInUse)
}

/// If this node's daemon is running, tries the proxy's own login at every server.
pub(super) fn login(findings: &mut Findings, config: &Config, env: &BTreeMap<String, String>) -> Option<()> {
    let section = config.proxy.as_ref()?;
    if !is_in_use(&config.restapi.listen) {
        return None;
    }
    let role = proxy_role(section, config.postgresql.as_ref()?);
    let attempts = block_on(Box::pin(async {
        let members = super::check_cluster::cluster(config, env).await?.members();
        let attempts = members
            .into_iter()
            .filter(|member| !member.host.is_empty())
            .map(async |member| {
                let server = Endpoint {
                    host: member.host,
                    port: member.port,
                };
                (member.name, check_login(&role, &server).await)
            });
        Ok(futures_util::future::join_all(attempts).await)
    }));
    let key = if section.authentication.is_some() {
        "proxy.authentication"
    } else {
        "postgresql.authentication.superuser"
    };
    let file = config.path.display();
    let user = &role.username;
    for (name, outcome) in or_warn(findings, "its own login", attempts)? {
        match outcome {
            Ok(()) => {}
            Err(LoginFailure::Network | LoginFailure::NoDatabase) => findings.warnings.push(format!(
                "proxy: could not check its own login on {name}: the server did not accept a connection"
            )),
            Err(LoginFailure::Refused(why)) => findings.errors.push(format!(
                "{file}: {key}: the proxy refuses the clients of {name}, because it cannot read the roles there as \"{user}\": {why}. \
                 Hint: check the password and the TLS settings. The role must be a superuser with a SCRAM password; admit it with \
                 \"hostssl all {user} {{members}} scram-sha-256\" (\"host\" without TLS) at the top of postgresql.pg_hba, and run \
                 `matriarch reload`"
            )),
        }
    }
    Some(())
}

/// Reports rules that admit no client of the proxy.
pub(super) fn clients(findings: &mut Findings, config: &Config, postgres: &Postgres) -> Option<()> {
    let proxy = config.proxy.as_ref()?;
    let section = config.postgresql.as_ref()?;
    let (place, text) = match (
        &section.pg_hba,
        or_warn(findings, "the rules for its clients", postgres.conf().hba())?,
        &config.bootstrap.settings.postgresql.pg_hba,
    ) {
        (Some(lines), ..) | (None, None, Some(lines)) => ("postgresql.pg_hba", lines.join("\n")),
        (None, Some(text), _) => (
            "pg_hba.conf (or postgresql.pg_hba of the dynamic configuration)",
            text,
        ),
        (None, None, None) => ("bootstrap.pg_hba", config.bootstrap.pg_hba.join("\n")),
    };
    let file = config.path.display();
    let login = (config::Pgbouncer::AUTH_USER, config::Pgbouncer::AUTH_DATABASE);
    if config.notify.generated_pgbouncer().is_some()
        && !config::AccessRule::admit(&proxy.access, [127, 0, 0, 1].into(), true, login)
    {
        let hint = "begin the list with \"hostssl all all 127.0.0.1/32 allow\"";
        findings.errors.push(format!(
            "{file}: proxy.access: rejects this node's PgBouncer. Hint: {hint}"
        ));
    }
    let members = member_hosts(config, &section.connect.host);
    let own = (section.connect.host.as_str(), 0).to_socket_addrs().ok();
    let own = own.and_then(|mut all| Some(all.next()?.ip()));
    let found = lockout(place, &text, &members, own);
    findings
        .warnings
        .extend(found.map(|why| format!("{file}: {why}")));
    Some(())
}

/// Why the proxy of the member at `own` would refuse its clients under the rules in `text`, which come from `place`.
fn lockout(place: &str, text: &str, members: &[String], own: Option<IpAddr>) -> Option<String> {
    let rules = ClientRules::parse(text);
    if let Some(rule) = own.and_then(|own| rules.trusting(own, members)) {
        return Some(format!(
            "the proxy refuses clients that need a password, because \"{rule}\" in {place} lets the proxy connect without one. \
             Hint: use the clients' method in that rule"
        ));
    }
    rules.admit_only(members).then(|| {
        format!(
            "the proxy applies {place} to the addresses of its clients, and it admits only the members. \
             Hint: unless all clients run on the members, add a line for their network on every member, such as \"{}\", \
             and run `matriarch reload`",
            rules.suggest("samenet")
        )
    })
}

/// The names and addresses of the members, as far as the node file shows them.
fn member_hosts(config: &Config, own: &str) -> Vec<String> {
    let peers = config.raft.partner_addrs.iter().chain([&config.raft.self_addr]);
    let mut hosts: Vec<_> = peers
        .filter_map(|peer| Some(config::address(peer, None).ok()?.0))
        .collect();
    hosts.extend([own, "localhost", "::1"].map(str::to_owned));
    let resolved = hosts
        .iter()
        .flat_map(|host| (host.as_str(), 0).to_socket_addrs().into_iter().flatten());
    let addresses: Vec<_> = resolved.map(|address| address.ip().to_string()).collect();
    [hosts, addresses].concat()
}

/// Checks the hard limit of open files of this process, which a daemon started from this shell inherits.
pub(super) fn limit(proxy: &Proxy) -> Option<String> {
    // The proxy itself raises the soft limit to the hard one.
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    short(proxy.max_connections, hard)
}

fn short(most: usize, hard: u64) -> Option<String> {
    let needed = u64::try_from(most)
        .unwrap_or(u64::MAX)
        .saturating_mul(EACH)
        .saturating_add(BESIDES);
    (hard < needed).then(|| {
        let room = hard.saturating_sub(BESIDES) / EACH;
        format!(
            "proxy.max_connections: {most} clients need {needed} file descriptors, but the current hard limit is {hard} \
             (`ulimit -Hn`), enough for {room} clients. Hint: for a systemd service, set LimitNOFILE in its unit"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_that_lock_all_clients_out_are_found() {
        let found = |rules| {
            lockout(
                "pg_hba.conf",
                rules,
                &["10.0.0.1".to_owned()],
                "10.0.0.1".parse().ok(),
            )
        };
        let closed = found("host all all {members} md5\nhost all all all reject").unwrap();
        assert!(closed.contains("\"host all all samenet md5\""), "{closed}");
        let trusted = found("host all all {members} trust\nhost all all all md5").unwrap();
        assert!(trusted.contains("connect without one"), "{trusted}");
        assert_eq!(
            found("host all all {members} md5\nhost all all 10.1.0.0/16 md5"),
            None
        );
    }

    #[test]
    fn the_open_file_limit_must_cover_twice_the_clients_plus_a_reserve() {
        assert_eq!(short(10_000, 20_064), None);
        let warning = short(10_000, 4_096).unwrap();
        assert!(
            warning.contains("20064") && warning.contains("4096") && warning.contains("enough for 2016"),
            "{warning}"
        );
    }
}
