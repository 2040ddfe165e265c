//! The section `raft:`, the only one that must be added to a file from Patroni.

use super::keys::PEER_PORT;
use super::reader::Reader;
use super::secret::Secret;
use super::units;
use super::value::Node;
use crate::section::section;
use std::path::PathBuf;

section! {
    /// `raft:`.
    #[derive(Clone, Debug, PartialEq)]
    pub struct RaftConfig in "raft";
    fn read_fields(reader, key, name: &str);

    ["self_addr", Address, Required("10.0.0.11:2222"), "Address at which the other nodes reach this node's peer port. If not set, \
        the node is a non-voting member and does not listen for peer connections."].fixed()
    self_addr: String = own_address(reader);

    ["bind_addr", Address, Optional("0.0.0.0:2222"), "Address on which the peer port listens. Default: self_addr."].fixed()
    bind_addr: Option<String> = reader.address(key, None).map(|(host, port)| units::join(&host, port));

    ["partner_addrs", List, Optional("[10.0.0.12:2222, 10.0.0.13:2222]"), "Peer addresses of the other nodes. \
        The list may include this node's own address. Without raft.password, a certificate for one of these hosts admits a peer; \
        for that purpose, a reload applies a change."].fixed()
    /// The other voters, without this node.
    partner_addrs: Vec<String> = partners(reader, key, &self_addr);

    ["data_dir", Path, Optional("/var/lib/matriarch/node1"), "Directory of the Raft log; must be outside PostgreSQL's directories. \
        Default: /var/lib/matriarch/<name>."].fixed()
    data_dir: PathBuf = data_dir(reader, name);

    ["password", Secrets, Optional("a-long-secret"), "Secret shared by all nodes. Required unless certfile, keyfile and cafile are set or \
        all addresses are loopback addresses. During rotation, set it to a list of the old and the new secret; both are accepted."]
    passwords: Vec<Secret> = reader.secrets(key);

    ["certfile", Pem(Certificate), Optional("/etc/matriarch/node1.crt"), "This node's certificate (PEM) for mutual TLS. \
        The name in the certificate must be the node's name."].fixed()
    certfile: Option<PathBuf> = reader.path(key);

    ["keyfile", Pem(PrivateKey), Optional("/etc/matriarch/node1.key"), "Private key (PEM) of the certificate."].fixed()
    keyfile: Option<PathBuf> = reader.path(key);

    ["cafile", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "Certificate (PEM) of the CA that signed the node \
        certificates."].fixed()
    cafile: Option<PathBuf> = reader.path(key);

    ["crlfile", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Certificate revocation list of the CA (PEM); \
        a peer with a revoked certificate is rejected."].fixed()
    crlfile: Option<PathBuf> = reader.path(key);

    ["heartbeat_interval", Duration, Default("50ms"), "Interval between heartbeats of the Raft leader; \
        must be less than a third of election_min."].fixed()
    heartbeat_interval_ms: u64 = reader.duration_ms(key);

    ["election_min", Duration, Default("200ms"), "Minimum election timeout. A Raft election starts after election_max without a \
        heartbeat, plus a random timeout between election_min and election_max."].fixed()
    election_min_ms: u64 = reader.duration_ms(key);

    ["election_max", Duration, Default("400ms"), "Maximum election timeout. ttl must be greater than 3 * election_max + \
        report_interval + 500 ms."].fixed()
    election_max_ms: u64 = reader.duration_ms(key);

    { other("raft.min_timeout|max_timeout|connection_timeout|append_entries_period|connection_retry_time|leader_fallback_timeout", Any,
        IgnoredGroup("Raft timing is configured with heartbeat_interval, election_min and election_max")) };
}

impl RaftConfig {
    /// Whether the timings are the defaults.
    pub fn has_default_timing(&self) -> bool {
        let timing = |raft: &Self| {
            [
                raft.heartbeat_interval_ms,
                raft.election_min_ms,
                raft.election_max_ms,
            ]
        };
        timing(self) == timing(&read(&mut Reader::of_defaults(), ""))
    }
}

pub(crate) fn read(reader: &mut Reader, name: &str) -> RaftConfig {
    if !reader.has("raft") {
        let message = missing_section(reader.root(), name);
        reader.problem("raft", message);
    }
    let raft = RaftConfig::read_fields(reader, name);
    let files = [
        ("certfile", &raft.certfile),
        ("keyfile", &raft.keyfile),
        ("cafile", &raft.cafile),
    ];
    if files.iter().any(|(_, file)| file.is_some()) {
        for (key, _) in files.iter().filter(|(_, file)| file.is_none()) {
            let message = "is missing; mutual TLS requires certfile, keyfile and cafile";
            reader.problem(&format!("raft.{key}"), message);
        }
    }
    raft
}

/// `raft.data_dir` of the node `name`.
pub(super) fn data_dir(reader: &mut Reader, name: &str) -> PathBuf {
    let written = reader.path("raft.data_dir");
    written.unwrap_or_else(|| PathBuf::from(format!("/var/lib/matriarch/{name}")))
}

fn own_address(reader: &mut Reader) -> String {
    if !reader.has("raft") {
        return String::new();
    }
    if !reader.has("raft.self_addr") && reader.words("raft.partner_addrs").is_empty() {
        let host = guess_host(reader.root()).unwrap_or_else(|| "10.0.0.11".to_owned());
        let message = format!(
            "is missing; it is the address at which the other nodes reach this node. \
             Hint: add `self_addr: {}`, or set only partner_addrs to run a non-voting member",
            units::join(&host, PEER_PORT)
        );
        reader.problem("raft.self_addr", message);
        return String::new();
    }
    // As in Patroni, a node without `self_addr` is a non-voting member.
    if !reader.has("raft.self_addr") {
        if reader.has("raft.bind_addr") {
            let message = "requires self_addr; without it, this node does not listen for peer connections";
            reader.problem("raft.bind_addr", message);
        }
        return String::new();
    }
    let address = reader.address("raft.self_addr", None);
    let address = address.and_then(|address| reader.reachable("raft.self_addr", address));
    address.map_or_else(String::new, |(host, port)| units::join(&host, port))
}

/// The partners without duplicates and without this node, which may be listed too.
fn partners(reader: &mut Reader, key: &str, self_addr: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for text in reader.words(key) {
        if let Some(address) = reader.valid(key, units::address(&text, None))
            && let Some((host, port)) = reader.reachable(key, address)
        {
            let address = units::join(&host, port);
            if address != self_addr && !found.contains(&address) {
                found.push(address);
            }
        }
    }
    found
}

/// The message about a missing section, with an example filled in from the rest of the file.
fn missing_section(root: &Node, name: &str) -> String {
    let mut partners = store_peers(root).join(", ");
    if partners.is_empty() {
        partners = format!("<second node>:{PEER_PORT}, <third node>:{PEER_PORT}");
    }
    let own = units::join(
        guess_host(root).as_deref().unwrap_or("<this node's address>"),
        PEER_PORT,
    );
    let name = if name.is_empty() { "<name>" } else { name };
    format!(
        "this section is missing; built-in Raft requires the addresses of all nodes. Hint: add:
    raft:
      self_addr: {own}
      partner_addrs: [{partners}]
      data_dir: /var/lib/matriarch/{name}
      password: <one long secret, the same on every node>"
    )
}

/// This node's host, as far as other sections name it.
pub(super) fn guess_host(root: &Node) -> Option<String> {
    [
        "postgresql.connect_address",
        "restapi.connect_address",
        "postgresql.listen",
        "restapi.listen",
    ]
    .into_iter()
    .filter_map(|path| units::address(root.at(path)?.text()?, Some(1)).ok())
    .map(|(host, _)| host)
    .find(|host| !units::is_wildcard(host))
}

/// Peer addresses for the other hosts of the file's external store, if it ran on the nodes themselves.
pub(super) fn store_peers(root: &Node) -> Vec<String> {
    let own = guess_host(root);
    for section in ["etcd3", "etcd", "zookeeper"] {
        let Some(hosts) = root.at(&format!("{section}.hosts")) else {
            continue;
        };
        let mut found: Vec<String> = hosts
            .words()
            .map(|text| text.trim_start_matches("http://").trim_start_matches("https://"))
            .filter_map(|text| units::address(text, Some(1)).ok())
            .map(|(host, _)| host)
            .collect();
        let all = found.len();
        found.retain(|host| Some(host) != own.as_ref());
        if found.len() < all {
            return found.iter().map(|host| units::join(host, PEER_PORT)).collect();
        }
    }
    Vec::new()
}

/// `host:port`; empty if the host is unknown because of another problem.
pub(crate) fn join_or_empty(host: &str, port: u16) -> String {
    if host.is_empty() {
        String::new()
    } else {
        units::join(host, port)
    }
}
