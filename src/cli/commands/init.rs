//! `matriarch init`: node files, certificates and secrets for the machines of a new cluster.
//!
//! ```text
//!   cluster1/ca.key              the cluster's certificate authority: stays in this directory
//!   cluster1/node1/  -> /etc/matriarch on node1: node.yml, node.crt, node.key, ca.crt
//! ```
//!
//! Run again in the same directory, it issues new certificates from the same authority, and adds nodes with the same
//! secrets.

use crate::cli::secrets::secret;
use crate::cli::{CliError, CommandStatus, Console, refused};
use crate::config::{self, Config, Login, PEER_PORT, POSTGRES_PORT, REST_PORT, host_port};
use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SECRET_BYTES: usize = 24;
/// Validity of a node's certificate. `check`, `list` and the metrics warn a month before it expires.
const YEARS: u64 = 5;
const YEAR_S: u64 = 366 * 86_400;
/// Directory of the files on each node.
const HOME: &str = "/etc/matriarch";

/// Generate configuration files, certificates and passwords for a new cluster or an additional node.
#[derive(Args, Debug)]
pub struct Init {
    /// Node addresses, optionally with names, such as node1=10.0.0.11
    #[arg(required = true, value_name = "[NAME=]HOST")]
    nodes: Vec<String>,
    /// Name of the cluster
    #[arg(long, default_value = "cluster1")]
    scope: String,
    /// Output directory (default: the cluster name)
    #[arg(short, long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    output: Option<PathBuf>,
    /// Network from which clients may connect to PostgreSQL, in pg_hba.conf syntax
    #[arg(long, value_name = "NETWORK", default_value = "samenet")]
    clients: String,
    /// PostgreSQL's data directory on the nodes
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory of the PostgreSQL binaries (default: PATH, or the newest installation)
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

/// Name and host of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    name: String,
    host: String,
}

impl Member {
    /// The `pg_hba.conf` rules that admit this node.
    fn hba_rules(&self) -> String {
        let from = self.network();
        format!(
            "    - hostssl all all {from} scram-sha-256\n    - hostssl replication replicator {from} scram-sha-256\n"
        )
    }

    /// The host as an address in `pg_hba.conf`: a single machine.
    fn network(&self) -> String {
        match self.host.parse::<IpAddr>() {
            Ok(IpAddr::V4(_)) => format!("{}/32", self.host),
            Ok(IpAddr::V6(_)) => format!("{}/128", self.host),
            Err(_) => self.host.clone(),
        }
    }
}

/// The secrets that all nodes of a cluster share.
struct Secrets {
    peers: String,
    api: String,
    superuser: String,
    replication: String,
    rewind: String,
}

impl Secrets {
    /// Placeholders for the published examples.
    #[cfg(test)]
    fn example() -> Self {
        let one = |what: &str| format!("change-me-{what}");
        Self {
            peers: one("peers"),
            api: one("operator"),
            superuser: one("superuser"),
            replication: one("replicator"),
            rewind: one("rewind"),
        }
    }

    fn new() -> Self {
        Self {
            peers: secret(SECRET_BYTES),
            api: secret(SECRET_BYTES),
            superuser: secret(SECRET_BYTES),
            replication: secret(SECRET_BYTES),
            rewind: secret(SECRET_BYTES),
        }
    }

    /// Reads the secrets from an existing node file; `None` if one is missing.
    fn of(config: &Config) -> Option<Self> {
        let auth = &config.postgresql.as_ref()?.auth;
        let password = |login: &Login| Some(login.password.as_ref()?.reveal().to_owned());
        Some(Self {
            peers: config.raft.passwords.first()?.reveal().to_owned(),
            api: config
                .restapi
                .authentication
                .as_ref()?
                .password
                .reveal()
                .to_owned(),
            superuser: password(&auth.superuser)?,
            replication: password(&auth.replication)?,
            rewind: password(&auth.rewind)?,
        })
    }
}

impl Init {
    pub(crate) fn execute(self, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
        let dir = self.output.clone().unwrap_or_else(|| PathBuf::from(&self.scope));
        let known = known(&dir, &self.scope)?;
        let secrets = match known.iter().find_map(|(_, config)| Secrets::of(config)) {
            Some(secrets) => secrets,
            None if known.is_empty() => Secrets::new(),
            None => {
                return Err(refused!(
                    "cannot reuse the cluster's passwords: no configuration file in {} contains all of them",
                    dir.display()
                ));
            }
        };
        let mut all: Vec<Member> = known.into_iter().map(|(member, _)| member).collect();
        let wanted = members(&self.nodes, &all)?;
        make_dir(&dir)?;
        let issuer = authority(&dir, &self.scope)?;
        let old = all.clone();
        let new: Vec<Member> = wanted.iter().filter(|one| !old.contains(one)).cloned().collect();
        all.extend(new.iter().cloned());
        for member in &wanted {
            let place = dir.join(&member.name);
            make_dir(&place)?;
            issue_certificate(&place, member, &issuer)?;
            write(&place.join("ca.crt"), &read(&dir.join("ca.crt"))?)?;
            let file = place.join("node.yml");
            if file.exists() {
                console.note(&format!(
                    "note: {} already exists and was not changed",
                    file.display()
                ));
            } else {
                write(&file, &self.node_file(member, &all, &secrets))?;
            }
        }
        console.say(&format!(
            "{} contains a directory for each node. Copy the files and start the nodes:\n",
            dir.display()
        ))?;
        for member in &wanted {
            let host = &member.host;
            let place = dir.join(&member.name).display().to_string();
            // The node file on the node may have been changed since.
            let files = match old.contains(member) {
                true => format!("{place}/node.crt {place}/node.key {place}/ca.crt"),
                false => format!("{place}/*"),
            };
            let target = match host.contains(':') {
                true => format!("[{host}]"),
                false => host.clone(),
            };
            console.say(&format!(
                "  ssh root@{host} mkdir -p {HOME} && scp {files} root@{target}:{HOME}/ &&\n    ssh root@{host} 'chown -R postgres: \
                 {HOME} && systemctl enable --now matriarch && systemctl reload matriarch'"
            ))?;
        }
        if !old.is_empty() && !new.is_empty() {
            let names: Vec<&str> = old.iter().map(|one| one.name.as_str()).collect();
            let hba_rules: String = new.iter().map(Member::hba_rules).collect();
            console.say(&format!(
                "\nFirst allow the new nodes to connect to {}: add these lines to postgresql.pg_hba in {HOME}/node.yml, \
                 before its last entry, then run `systemctl reload matriarch`:\n\n{}",
                names.join(", "),
                hba_rules.trim_end()
            ))?;
        }
        console.say(&format!(
            "\nKeep {}/ca.key secret: anyone who has it can issue member certificates.",
            dir.display()
        ))?;
        Ok(CommandStatus::Success)
    }

    fn node_file(&self, me: &Member, all: &[Member], secrets: &Secrets) -> String {
        let Self { scope, clients, .. } = self;
        let name = &me.name;
        let Secrets {
            peers,
            api,
            superuser,
            replication,
            rewind,
        } = secrets;
        let others = all.iter().filter(|other| other.name != *name);
        let partners: Vec<String> = others
            .map(|other| format!("'{}'", host_port(&other.host, PEER_PORT)))
            .collect();
        let nodes: String = all.iter().map(Member::hba_rules).collect();
        let data_dir = self.data_dir.clone();
        let data_dir = data_dir.unwrap_or_else(|| Path::new("/var/lib/postgresql").join(scope));
        let bin_dir = self.bin_dir.as_ref();
        let bin_dir = bin_dir.map_or_else(String::new, |dir| format!("  bin_dir: '{}'\n", dir.display()));
        format!(
            "\
# Node {name} of cluster {scope}, generated by `matriarch init`. The nodes' files differ only in names and addresses.
# See reference.yaml for all keys. Run `systemctl reload matriarch` after a change.

scope: '{scope}'
name: '{name}'

# Raft consensus between the nodes, authenticated by certificates from the cluster's CA and a shared secret.
raft:
  self_addr: '{peer}'
  partner_addrs: [{partners}]
  data_dir: '/var/lib/matriarch/{name}'
  password: '{peers}'
  certfile: {HOME}/node.crt
  keyfile: {HOME}/node.key
  cafile: {HOME}/ca.crt

# REST API (HTTPS). Health checks need no password; changes do. On a node, the command line reads it from this file.
restapi:
  listen: '0.0.0.0:8008'
  connect_address: '{rest}'
  certfile: {HOME}/node.crt
  keyfile: {HOME}/node.key
  cafile: {HOME}/ca.crt
  authentication:
    username: operator
    password: '{api}'

# Initial dynamic configuration; after the bootstrap, change it with `matriarch edit-config`.
bootstrap:
  dcs:
    ttl: 2                      # duration of the primary's lease in seconds; determines the failover time
    synchronous_mode: quorum    # commits wait for one standby, so a failover loses no acknowledged commit
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        max_connections: 200
  initdb:
    - encoding: UTF8
    - data-checksums

postgresql:
  listen: '0.0.0.0:5432'
  connect_address: '{server}'
  data_dir: '{data_dir}'
{bin_dir}  pgpass: '/var/lib/matriarch/pgpass-{name}'
  use_unix_socket: true
  dynamic_commands: false       # settings that run commands or control access cannot be set through the API
  authentication:
    superuser:
      username: postgres
      password: '{superuser}'
      sslmode: verify-full
      sslrootcert: {HOME}/ca.crt
    replication:
      username: replicator
      password: '{replication}'
      sslmode: verify-full
      sslrootcert: {HOME}/ca.crt
    rewind:
      username: rewind
      password: '{rewind}'
      sslmode: verify-full
      sslrootcert: {HOME}/ca.crt
  parameters:
    unix_socket_directories: /var/run/postgresql
    password_encryption: scram-sha-256
    ssl: 'on'
    ssl_cert_file: {HOME}/node.crt
    ssl_key_file: {HOME}/node.key
  pg_hba:
    - local all all peer
{nodes}    - hostssl all all {clients} scram-sha-256
",
            peer = host_port(&me.host, PEER_PORT),
            rest = host_port(&me.host, REST_PORT),
            server = host_port(&me.host, POSTGRES_PORT),
            partners = partners.join(", "),
            data_dir = data_dir.display(),
        )
    }
}

/// Parses `[NAME=]HOST` arguments. Without a name, the node keeps the one it has in this directory, or gets the next
/// number.
fn members(words: &[String], known: &[Member]) -> Result<Vec<Member>, CliError> {
    let mut found: Vec<Member> = Vec::new();
    for word in words {
        let refused = |why: String| Err(refused!("{word}: {why}"));
        let (name, host) = match word.split_once('=') {
            Some((name, host)) => (Some(name.to_owned()), host),
            None => (None, word.as_str()),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let all = || known.iter().chain(&found);
        let name = name.or_else(|| Some(all().find(|one| one.host == host)?.name.clone()));
        let name = name.unwrap_or_else(|| {
            let free = |number: &usize| all().all(|one| one.name != format!("node{number}"));
            format!("node{}", (1..).find(free).unwrap_or_default())
        });
        let plain = |text: &str, more: &[char]| {
            !text.is_empty()
                && text
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || more.contains(&c))
        };
        if !plain(&name, &['-', '_', '.']) || name.starts_with('.') {
            return refused(format!(
                "invalid node name \"{name}\". Hint: use letters, digits, - and _"
            ));
        }
        if !plain(&host, &['-', '.', ':']) || host.contains(':') && host.parse::<IpAddr>().is_err() {
            return refused(format!(
                "invalid host \"{host}\". Hint: specify an address without a port, such as node1=10.0.0.11"
            ));
        }
        let is_same = |other: &&Member| other.name == name || other.host == host;
        if found.iter().any(|other| is_same(&other)) {
            return refused("two nodes have the same name or address".to_owned());
        }
        if let Some(other) = known
            .iter()
            .find(is_same)
            .filter(|other| other.name != name || other.host != host)
        {
            return refused(format!(
                "files for node {} at {} already exist",
                other.name, other.host
            ));
        }
        found.push(Member { name, host });
    }
    Ok(found)
}

/// The nodes that have files in this directory.
fn known(dir: &Path, scope: &str) -> Result<Vec<(Member, Config)>, CliError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let file = entry.path().join("node.yml");
        if !file.is_file() {
            continue;
        }
        let loaded = config::load(&file, &BTreeMap::new())?;
        let config = loaded.config;
        if config.scope != scope {
            return Err(refused!(
                "{} belongs to cluster {}, not {scope}",
                file.display(),
                config.scope
            ));
        }
        let host = config
            .raft
            .self_addr
            .rsplit_once(':')
            .map_or("", |(host, _)| host);
        let member = Member {
            name: config.name.to_string(),
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
        };
        found.push((member, config));
    }
    found.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
    Ok(found)
}

/// The directory's certificate authority, created if missing.
fn authority(dir: &Path, scope: &str) -> Result<Issuer<'static, KeyPair>, CliError> {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Matriarch cluster {scope}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, 2 * YEARS);
    let (file, certificate) = (dir.join("ca.key"), dir.join("ca.crt"));
    if certificate.exists() && !file.exists() {
        return Err(refused!(
            "CA key {} is missing. Hint: restore it; it is needed to sign this cluster's certificates",
            file.display()
        ));
    }
    let key = if file.exists() {
        KeyPair::from_pem(&read(&file)?).map_err(|why| CliError::file(&file, why))?
    } else {
        let key = KeyPair::generate().map_err(|why| CliError::file(&file, why))?;
        write(&file, &key.serialize_pem())?;
        key
    };
    if !certificate.exists() {
        let signed = params
            .self_signed(&key)
            .map_err(|why| CliError::file(&certificate, why))?;
        write(&certificate, &signed.pem())?;
    }
    Ok(Issuer::new(params, key))
}

/// Issues a new certificate for a node's name and host.
fn issue_certificate(
    place: &Path,
    member: &Member,
    issuer: &Issuer<'static, KeyPair>,
) -> Result<(), CliError> {
    let file = place.join("node.crt");
    let names = vec![
        member.name.clone(),
        member.host.clone(),
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
    ];
    let failed = |why: rcgen::Error| CliError::file(&file, why);
    let mut params = CertificateParams::new(names.clone()).map_err(failed)?;
    // libpq before version 15 compares the host only with names of the type dNSName, even if it is an IP address.
    for address in names.into_iter().filter(|name| name.parse::<IpAddr>().is_ok()) {
        let address = address.try_into().map_err(failed)?;
        params.subject_alt_names.push(rcgen::SanType::DnsName(address));
    }
    params
        .distinguished_name
        .push(DnType::CommonName, member.name.as_str());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    set_validity(&mut params, YEARS);
    let key = KeyPair::generate().map_err(failed)?;
    let signed = params.signed_by(&key, issuer).map_err(failed)?;
    write(&place.join("node.key"), &key.serialize_pem())?;
    write(&file, &signed.pem())
}

/// Sets the validity, beginning one day in the past because clocks may differ.
fn set_validity(params: &mut CertificateParams, years: u64) {
    let now = Duration::from_secs(crate::clock::wall_ms() / 1_000);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(Duration::from_secs(86_400));
    params.not_after = epoch + now + Duration::from_secs(years * YEAR_S);
}

fn make_dir(dir: &Path) -> Result<(), CliError> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(why) if why.kind() != ErrorKind::AlreadyExists => Err(CliError::file(dir, why)),
        _ => Ok(()),
    }
}

fn read(file: &Path) -> Result<String, CliError> {
    fs::read_to_string(file).map_err(|why| CliError::file(file, why))
}

/// Writes a file that only its owner can read, whole or not at all.
fn write(file: &Path, text: &str) -> Result<(), CliError> {
    let new = file.with_extension("new");
    let mut options = File::options();
    let opened = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new);
    let written = opened.and_then(|mut opened| {
        opened.write_all(text.as_bytes())?;
        opened.sync_all()?;
        fs::rename(&new, file)
    });
    written.map_err(|why| CliError::file(file, why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::recorded;

    /// `configs/three-nodes` equals the output, with placeholders for the secrets.
    #[test]
    fn the_shipped_node_files_match_the_generated_ones() {
        let nodes = ["10.0.0.11", "10.0.0.12", "10.0.0.13"].map(str::to_owned);
        let all = members(&nodes, &[]).unwrap();
        let init = Init {
            nodes: nodes.to_vec(),
            scope: "cluster1".to_owned(),
            output: None,
            clients: "samenet".to_owned(),
            data_dir: None,
            bin_dir: None,
        };
        for member in &all {
            let file = format!("../configs/three-nodes/{}.yml", member.name);
            recorded(&file, &init.node_file(member, &all, &Secrets::example()));
        }
    }

    /// Certificates of a new key would fail against the authority that the nodes know.
    #[test]
    fn an_existing_ca_without_its_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        authority(dir.path(), "demo").unwrap();
        authority(dir.path(), "demo").unwrap();
        fs::remove_file(dir.path().join("ca.key")).unwrap();
        let refused = authority(dir.path(), "demo").err();
        assert!(matches!(refused, Some(CliError::Refused(why)) if why.contains("ca.key is missing")));
    }

    #[test]
    fn nodes_get_explicit_or_sequential_names() {
        let known = [Member {
            name: "node1".to_owned(),
            host: "10.9.9.9".to_owned(),
        }];
        let added = members(&["10.9.9.9".to_owned(), "10.9.9.8".to_owned()], &known).unwrap();
        assert_eq!(
            added.iter().map(|one| one.name.as_str()).collect::<Vec<_>>(),
            ["node1", "node2"]
        );
        assert!(members(&["node1=10.9.9.7".to_owned()], &known).is_err());
        let members = |words: &str| members(&words.split(' ').map(str::to_owned).collect::<Vec<_>>(), &[]);
        let named = members("db-a=10.0.0.1 10.0.0.2 fd00::3").unwrap();
        let all: Vec<String> = named
            .iter()
            .map(|one| format!("{} {} {}", one.name, host_port(&one.host, 1), one.network()))
            .collect();
        assert_eq!(
            all,
            [
                "db-a 10.0.0.1:1 10.0.0.1/32",
                "node1 10.0.0.2:1 10.0.0.2/32",
                "node2 [fd00::3]:1 fd00::3/128"
            ]
        );
        for (words, why) in [
            ("a=10.0.0.1:2222", "without a port"),
            ("a=x' a=y", "invalid host"),
            ("../a=x", "invalid node name"),
            ("a=x a=y", "two nodes"),
        ] {
            assert!(
                members(words).is_err_and(|said| said.to_string().contains(why)),
                "{words}"
            );
        }
    }
}
