//! Checks of the built-in proxy: its ports, its certificate, the rules for its clients, and the limit of open files.

use super::check::Findings;
use crate::certificates::Certificates;
use crate::config::{self, Config, Proxy};
use crate::postgres::{ClientRules, Postgres, PostgresError};
use ipnet::IpNet;
use nix::sys::resource::{Resource, getrlimit};
use std::net::ToSocketAddrs;

/// File descriptors per client: one for its connection, one for the server's.
const EACH: u64 = 2;
/// File descriptors for listeners, reactors, the link to the daemon and requests to other proxies.
const BESIDES: u64 = 64;

/// The rule that confirms that only the members are to be admitted.
const REJECT_OTHERS: &str = "host all all all reject";

/// The proxy's listen addresses with their keys.
pub(crate) fn listeners(proxy: &Proxy) -> [(&'static str, String); 2] {
    [("proxy.rw", proxy.rw.clone()), ("proxy.ro", proxy.ro.clone())]
}

/// The value, or a warning that this part was not checked.
fn or_warn<T>(findings: &mut Findings, what: &str, read: Result<T, PostgresError>) -> Option<T> {
    let hint = "run `matriarch check` as the daemon's user";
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
    let shown = known.shown_or_configured(config, &config.bootstrap.settings);
    // A file in the data directory arrives with the clone.
    let shown = shown.filter(|(file, _)| known.has_server || file.exists());
    let why = crate::proxy::check_certificate(proxy, shown)?;
    findings.errors.push(format!(
        "{}: proxy: could not load the certificate: {why}; the fallback to TLS passthrough was removed. \
         Hint: set proxy.certfile and proxy.keyfile, and proxy.keyfile_password for an encrypted key",
        config.path.display()
    ));
    Some(())
}

/// Reports rules that admit no client of the proxy. That is an error if the proxy is in use, because one of version 0.9.0 admits these
/// clients: a rolling update then ends before it locks them out.
pub(super) fn clients(findings: &mut Findings, config: &Config, postgres: &Postgres) -> Option<()> {
    let (proxy, section) = (config.proxy.as_ref()?, config.postgresql.as_ref()?);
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
    let (rules, members) = (
        ClientRules::parse(&text),
        member_hosts(config, &section.connect.host),
    );
    let listening: Vec<_> = [&proxy.rw, &proxy.ro]
        .into_iter()
        .flat_map(|address| address.to_socket_addrs().into_iter().flatten())
        .collect();
    let is_bound =
        |at| std::net::TcpListener::bind(at).is_err_and(|why| why.kind() == std::io::ErrorKind::AddrInUse);
    let is_serving = listening.iter().any(|at| !at.ip().is_loopback() && is_bound(*at));
    let mut report = |is_error: bool, text: String| {
        if is_error {
            findings.errors.push(text)
        } else {
            findings.warnings.push(text)
        }
    };
    let login = (config::Pgbouncer::AUTH_USER, config::Pgbouncer::AUTH_DATABASE);
    if config.notify.generated_pgbouncer().is_some()
        && !config::AccessRule::admit(&proxy.access, [127, 0, 0, 1].into(), true, login)
    {
        let hint = "begin the list with \"hostssl all all 127.0.0.1/32 allow\"";
        report(
            true,
            format!(
                "{}: proxy.access: rejects this node's PgBouncer. Hint: {hint}",
                config.path.display()
            ),
        );
    }
    let own = (section.connect.host.as_str(), 0)
        .to_socket_addrs()
        .ok()
        .and_then(|mut all| all.next());
    if let Some(rule) = own.and_then(|own| rules.trusting(own.ip(), &members)) {
        report(
            is_serving,
            format!(
                "{}: the proxy refuses clients that need a password, because \"{rule}\" in {place} requires none of the proxy. \
             Hint: use the clients' method in that rule",
                config.path.display()
            ),
        );
    }
    let is_closed = rules.admit_only(&members);
    let refused = listening
        .into_iter()
        .flat_map(|at| crate::vip::peers(at).unwrap_or_default())
        .find(|peer| {
            let is_balancer = proxy.proxy_protocol.iter().any(|network| network.contains(peer));
            !members.contains(&peer.to_string())
                && (is_closed || !is_balancer && !rules.may_admit(*peer, &members))
        });
    let problem = match (is_closed, refused) {
        (true, None) => "admits only the members".to_owned(),
        (true, Some(client)) => format!("admits only the members, not {client}, which is connected now"),
        (false, Some(client)) => format!("does not admit {client}, which is connected now"),
        (false, None) => return None,
    };
    let line = rules.suggest(&refused.map_or("samenet".to_owned(), |client| IpNet::from(client).to_string()));
    let is_intended = text
        .lines()
        .any(|line| line.split_whitespace().eq(REJECT_OTHERS.split(' ')));
    report(
        refused.is_some() || is_serving && !is_intended,
        format!(
            "{}: the proxy applies {place} to the addresses of its clients, and it {problem}. \
         Hint: on every member, add a line for the clients' network, such as \"{line}\", and run `matriarch reload`; \
         if all clients run on the members, end the rules with \"{REJECT_OTHERS}\"",
            config.path.display()
        ),
    );
    Some(())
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
    use super::short;

    #[test]
    fn the_open_file_limit_must_cover_twice_the_clients_plus_a_reserve() {
        assert_eq!(short(10_000, 20_064), None);
        let told = short(10_000, 4_096).unwrap();
        assert!(
            told.contains("20064") && told.contains("4096") && told.contains("enough for 2016"),
            "{told}"
        );
    }
}
