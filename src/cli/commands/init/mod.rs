//! `matriarch init`: node files, certificates and secrets for the machines of a new cluster.
//!
//! ```text
//!   cluster1/ca.key              the cluster's certificate authority: stays in this directory
//!   cluster1/certificate-names   names in every node's certificate besides its own, one per line
//!   cluster1/node1/  -> /etc/matriarch on node1: node.yml, node.crt, node.key, ca.crt, and with --pgbouncer its files
//! ```
//!
//! Run again in the same directory, it issues new certificates from the same authority, adds nodes, or changes an address. The node
//! files in this directory are then out of date, so only their names and addresses are used.

mod certificates;
mod deployment;
mod instance;
mod layout;
mod pgbouncer;
mod replication;

use crate::cli::secrets::secret;
use crate::cli::{CliError, CommandStatus, Console, refused};
use certificates::{authority, issue_certificate};
use clap::Args;
use deployment::Deployment;
use instance::Instance;
use ipnet::IpNet;
use matriarch_core::cluster::{Failure, RecoveryTarget};
use matriarch_core::cluster::{Settings, name_conflict};
use matriarch_core::config::{NodeTemplate, PEER_PORT, POSTGRES_PORT, Pgbouncer, REST_PORT, host_port};
use matriarch_postgres::MEMBERS;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const SECRET_BYTES: usize = 24;
/// The file with the names that every certificate contains.
const SHARED_NAMES: &str = "certificate-names";
/// The home directory of the user `postgres` on Debian and Ubuntu, and on Red Hat and SUSE.
const DEBIAN_HOME: &str = "/var/lib/postgresql";
const RED_HAT_HOME: &str = "/var/lib/pgsql";
/// The default ports of the proxy.
const PROXY_PORTS: [u16; 2] = [5_000, 5_001];
const DEFAULT_CLIENTS: &str = "samenet";

/// Generate configuration files, certificates and passwords for a new cluster or an additional node.
///
/// --from, --move and --renew change an existing cluster. They need the directory that the first run created, so repeat its --scope and
/// --output.
#[derive(Args, Debug)]
pub struct Init {
    /// Node addresses, optionally with names, such as node1=10.0.0.11
    #[arg(required_unless_present = "renew", value_name = "[NAME=]HOST")]
    nodes: Vec<String>,
    /// Name of the cluster
    #[arg(long, default_value = "cluster1")]
    scope: String,
    /// Output directory (default: the cluster name)
    #[arg(short, long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    output: Option<PathBuf>,
    /// Additional host name or address for the certificates, such as a DNS name that clients use; can be repeated
    #[arg(long, value_name = "HOST")]
    cert_name: Vec<String>,
    /// To add a node: the current node file of a member, or - for standard input
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Change the address of an existing node
    #[arg(long = "move", conflicts_with = "from")]
    is_move: bool,
    /// Issue new certificates for the specified nodes, or for all
    #[arg(long, conflicts_with_all = ["from", "is_move"])]
    renew: bool,
    #[command(flatten)]
    new: NewCluster,
    #[command(flatten)]
    layout: layout::Layout,
}

#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Options for a new cluster")]
struct NewCluster {
    /// Enable the built-in proxy, which is the default: port 5000 connects to the primary, and port 5001 to the replicas
    #[arg(long)]
    proxy: bool,
    /// Omit the built-in proxy; clients then connect to PostgreSQL directly
    #[arg(long, conflicts_with_all = ["proxy", "pgbouncer"])]
    no_proxy: bool,
    /// Set up PgBouncer on port 6432 of every node, for transaction pooling; requires --clients as a CIDR
    #[arg(long)]
    pgbouncer: bool,
    /// Virtual IP that is assigned to a working proxy (with --no-proxy: to the primary), such as 10.0.0.100/24; also added to
    /// the certificates
    #[arg(long, value_name = "ADDRESS/PREFIX", value_parser = parse_vip)]
    vip: Option<IpNet>,
    /// Network from which clients may connect to PostgreSQL, in pg_hba.conf syntax (default: samenet, the nodes' own)
    #[arg(long, value_name = "NETWORK", value_parser = parse_clients)]
    clients: Option<String>,
    /// For a further cluster on the same machines: add this multiple of 10 to every port, and name its directories and services after --scope
    #[arg(long, value_name = "NUMBER", value_parser = instance::parse_offset)]
    port_offset: Option<u16>,
    /// PostgreSQL's data directory on the nodes (default: /var/lib/postgresql/SCOPE, or /var/lib/pgsql/SCOPE if this machine has
    /// only that directory)
    #[arg(long, value_name = "DIR", value_parser = parse_directory)]
    data_dir: Option<PathBuf>,
    /// Directory of the PostgreSQL binaries (default: PATH, or the newest installation)
    #[arg(long, value_name = "DIR", value_parser = parse_directory)]
    bin_dir: Option<PathBuf>,
    /// Backup repository: a directory that all nodes share, or s3://BUCKET/PATH
    #[arg(long, value_name = "REPOSITORY", value_parser = parse_repository, group = "repository")]
    backup: Option<String>,
    /// Create the cluster from the backups in this repository; --scope must be the name of the lost cluster
    #[arg(long, value_name = "REPOSITORY", value_parser = parse_repository, group = "repository")]
    from_backup: Option<String>,
    /// Recovery target for --from-backup: a time, an LSN or the name of a restore point (default: the end of the archive)
    #[arg(long, value_name = "TARGET", value_parser = parse_target, requires = "from_backup")]
    to: Option<String>,
    /// Timeline for --from-backup; required if the target is ambiguous
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), requires = "from_backup")]
    timeline: Option<u32>,
    /// With --from-backup: use the generated pg_hba even if the lost cluster had other access rules
    #[arg(long, requires = "from_backup")]
    replace_rules: bool,
    /// File with the passphrase of the repository, or - for standard input
    #[arg(long, value_name = "FILE", requires = "repository")]
    passphrase_file: Option<PathBuf>,
    /// Whether commits wait while there is no standby (synchronous_mode_strict); the default with three data nodes, and required with two
    #[arg(long, value_name = "yes|no", conflicts_with = "from_backup")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    strict: Option<bool>,
    /// With --from-backup: accept commits that only the primary has, until the first standby has been cloned
    #[arg(long, requires = "from_backup")]
    suspend_strict: bool,
}

impl NewCluster {
    fn port(&self, default: u16) -> u16 {
        default + self.port_offset.unwrap_or(0)
    }
}

/// Name and host of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    name: String,
    host: String,
}

/// `host:`, as it precedes a port or a path.
fn address_prefix(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]:")
    } else {
        format!("{host}:")
    }
}

/// The secrets that all nodes of a cluster share.
struct Secrets {
    peers: String,
    api: String,
    superuser: String,
    replication: String,
    rewind: String,
    settings: String,
    pgbouncer: String,
    passphrase: Option<String>,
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
            settings: one("key-of-the-settings"),
            pgbouncer: one("pgbouncer"),
            passphrase: None,
        }
    }

    fn new() -> Self {
        Self {
            peers: secret(SECRET_BYTES),
            api: secret(SECRET_BYTES),
            superuser: secret(SECRET_BYTES),
            replication: secret(SECRET_BYTES),
            rewind: secret(SECRET_BYTES),
            settings: secret(SECRET_BYTES),
            pgbouncer: secret(SECRET_BYTES),
            passphrase: None,
        }
    }
}

impl Init {
    pub(crate) fn execute(mut self, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
        let dir = self.output.clone().unwrap_or_else(|| PathBuf::from(&self.scope));
        let known = known(&dir, &self.scope)?;
        if !known.is_empty() && self.new != NewCluster::default() {
            return Err(refused!(
                "{} belongs to an existing cluster, but --no-proxy, --pgbouncer, --vip, --clients, --data-dir, --bin-dir, --strict, \
                 --port-offset and the backup options apply only to a new one. Hint: a node that is added with --from inherits them; to change \
                 them, edit the node files on the nodes; `--renew --cert-name ADDRESS` adds a virtual IP to the certificates",
                dir.display()
            ));
        }
        if (self.is_move || self.renew || self.from.is_some()) && !dir.join("ca.key").exists() {
            return Err(refused!(
                "{}/ca.key does not exist. Hint: specify the directory that `matriarch init` created with --output",
                dir.display()
            ));
        }
        if !Path::new(DEBIAN_HOME).exists() && Path::new(RED_HAT_HOME).exists() {
            let data_dir = Path::new(RED_HAT_HOME).join(&self.scope);
            self.new.data_dir.get_or_insert(data_dir);
        }
        if self.is_move {
            self.relocate(&dir, &known, console)?;
            return Ok(CommandStatus::Success);
        }
        let wanted = if self.nodes.is_empty() {
            known.clone()
        } else {
            members(&self.nodes, &known)?
        };
        let instance = Instance::new(&self.scope, self.new.port_offset.is_some())?;
        let template = self.template(console)?;
        let pooled = self
            .new
            .pgbouncer
            .then(|| pgbouncer::clients(self.new.clients.as_deref()))
            .transpose()?;
        self.layout.check(
            &wanted,
            template.as_ref().is_some_and(|template| template.has("site")),
        )?;
        if known.is_empty() && !self.renew && wanted.iter().all(|node| self.layout.is_witness(node)) {
            return Err(refused!(
                "all nodes are witnesses. Hint: at least one must run PostgreSQL"
            ));
        }
        if known.is_empty() && template.is_none() && !self.renew {
            for warning in self.layout.warnings(&wanted) {
                console.note(&warning);
            }
            replication::choose(&mut self.new, self.layout.data_nodes(&wanted), console)?;
        }
        let mut secrets = Secrets::new();
        if let Some(file) = &self.new.passphrase_file {
            let passphrase = secrets.passphrase.insert(console.read(file)?.trim().to_owned());
            if passphrase.is_empty() || passphrase.contains(char::is_control) {
                return Err(refused!(
                    "{}: the passphrase must be one line that is not empty",
                    file.display()
                ));
            }
        }
        let node_file = |member: &Member| match &template {
            _ if known.contains(member) && self.renew => Ok(None),
            _ if known.contains(member) => Err(refused!(
                "files for node {} already exist. Hint: use --renew to issue a new certificate; to generate all its files again, \
                 remove {} and use --from. If no node was started with these files, remove {} and run the command again",
                member.name,
                dir.join(&member.name).display(),
                dir.display()
            )),
            _ if self.renew => Err(refused!(
                "{} has no files for a node at {}",
                dir.display(),
                member.host
            )),
            Some(template) if template.name == member.name || template.host == member.host => Err(refused!(
                "{} has the same name or address as the node in the --from file",
                member.name
            )),
            Some(template) => {
                match name_conflict(&member.name, [template.name.as_str()], &Settings::default()) {
                    Some(why) => Err(refused!("{why}. Hint: choose a different name")),
                    None => Ok(Some(template.derive(&member.name, &member.host)?)),
                }
            }
            None if known.is_empty() => Ok(Some(self.node_file(member, &wanted, &secrets, &instance))),
            None => Err(refused!(
                "a new node needs the cluster's current settings and passwords. Hint: copy node.yml from a member, and \
                 specify that file with --from"
            )),
        };
        let texts = wanted.iter().map(node_file).collect::<Result<Vec<_>, _>>()?;
        self.issue_certificates(&dir, &wanted, template.as_ref())?;
        console.say(&format!(
            "{} contains a directory for each node. Copy the files and {} the nodes:\n",
            dir.display(),
            if self.renew { "reload" } else { "start" }
        ))?;
        for (member, text) in wanted.iter().zip(texts) {
            let place = dir.join(&member.name);
            // The node file of an existing node may have been edited there.
            let Some(text) = text else {
                let files = Deployment::read(&dir, member)?;
                console.say(&files.renew(&format!("systemctl reload {}", files.instance.service()))?)?;
                continue;
            };
            write(&place.join("node.yml"), &self.layout.apply(member, &text))?;
            if let Some(clients) = pooled
                && !self.layout.is_witness(member)
            {
                pgbouncer::write_files(&place, clients, &secrets.pgbouncer, &instance, &self.new)?;
            }
            console.say(&Deployment::read(&dir, member)?.install(template.as_ref()))?;
        }
        if self.new.pgbouncer {
            console.say(&format!(
                "\nInstall PgBouncer 1.22 or later on the nodes first. Clients connect to its port {}.",
                self.new.port(Pgbouncer::PORT)
            ))?;
        }
        if self.new.from_backup.is_some() {
            console.say("\n\
                The nodes restore the repository when they start. They do not write to it, and run no background workers, before \
                `matriarch backup resume`.")?;
        }
        console.say(&format!(
            "\nKeep {}/ca.key secret: anyone who has it can issue member certificates.",
            dir.display()
        ))?;
        Ok(CommandStatus::Success)
    }

    /// Reads the file of `--from`, and notes what the operator must review in the result.
    fn template(&self, console: &mut Console<'_>) -> Result<Option<NodeTemplate>, CliError> {
        let Some(file) = &self.from else { return Ok(None) };
        let template = NodeTemplate::parse(file, &console.read(file)?)?;
        check_scope(file, &template, &self.scope)?;
        if template.has("tags") {
            console.note(&format!(
                "note: the tags of {} were copied; review them in the new node file",
                template.name
            ));
        }
        let mut places = ["postgresql.pg_hba", "bootstrap.dcs.postgresql.pg_hba"].into_iter();
        let rules = places
            .find(|key| template.has(key))
            .map(|key| template.values(key));
        if !rules
            .unwrap_or_default()
            .iter()
            .any(|rule| rule.contains(MEMBERS))
        {
            console.note(&format!("note: postgresql.pg_hba does not use {MEMBERS}; make sure that it admits the new node on every member"));
        }
        Ok(Some(template))
    }

    /// Issues the certificate for a node's new address, and prints the commands that change it in all node files.
    fn relocate(&self, dir: &Path, known: &[Member], console: &mut Console<'_>) -> Result<(), CliError> {
        let name = match &self.nodes[..] {
            [word] => word.split_once('=').map(|(name, _)| name),
            _ => None,
        };
        let name = name
            .ok_or_else(|| refused!("--move changes one node at a time. Hint: specify NAME=NEW_ADDRESS"))?;
        let (old, others): (Vec<Member>, Vec<Member>) =
            known.iter().cloned().partition(|member| member.name == name);
        let ([old], [new]) = (&old[..], &members(&self.nodes, &others)?[..]) else {
            return Err(refused!("{} has no files for a node named {name}", dir.display()));
        };
        if old.host == new.host {
            return Err(refused!(
                "{name} already has the address {}. Hint: use --renew to issue a new certificate",
                new.host
            ));
        }
        self.issue_certificates(dir, std::slice::from_ref(new), None)?;
        let place = dir.join(name);
        let from = address_prefix(&old.host);
        let to = address_prefix(&new.host);
        let file = place.join("node.yml");
        write(
            &file,
            &read(&file)?.replace(&format!("'{from}"), &format!("'{to}")),
        )?;
        let pattern = from.replace('.', r"\.").replace('[', r"\[");
        let files = Deployment::read(dir, new)?;
        let (home, service) = (files.instance.home(), files.instance.service());
        let edit = format!(r"sed -i -E 's/([^[:alnum:].-]){pattern}/\1{to}/g' {home}/node.yml");
        console.say(&format!(
            "When {name} has the address {}, run these commands:\n",
            new.host
        ))?;
        let mut commands = files.renew(&format!("{edit} && systemctl restart {service}"))?;
        commands.extend(
            others
                .iter()
                .map(|other| format!(" &&\n    ssh root@{} \"{edit}\"", other.host)),
        );
        console.say(&commands)
    }

    /// Issues the certificates of these nodes, with the shared names of this and all earlier runs.
    fn issue_certificates(
        &self,
        dir: &Path,
        nodes: &[Member],
        template: Option<&NodeTemplate>,
    ) -> Result<(), CliError> {
        if let Some(name) = self
            .cert_name
            .iter()
            .find(|name| !is_host(name.strip_prefix("*.").unwrap_or(name)))
        {
            return Err(refused!(
                "--cert-name: \"{name}\" is not a host name or an IP address"
            ));
        }
        let file = dir.join(SHARED_NAMES);
        let earlier = if file.exists() {
            read(&file)?
        } else {
            String::new()
        };
        let copied = template
            .iter()
            .flat_map(|template| template.values("vip.address"))
            .filter_map(|vip| vip.parse().ok());
        let vips = copied
            .chain(self.new.vip)
            .map(|vip: IpNet| vip.addr().to_string());
        let names: BTreeSet<String> = earlier
            .split_whitespace()
            .map(str::to_owned)
            .chain(self.cert_name.clone())
            .chain(vips)
            .collect();
        if let Some(node) = nodes.iter().find(|node| names.contains(&node.host)) {
            return Err(refused!(
                "{} is the address of {}, and also the virtual IP or a name shared by all nodes. Hint: use separate addresses",
                node.host,
                node.name
            ));
        }
        make_dir(dir)?;
        let issuer = authority(dir, &self.scope)?;
        write(
            &file,
            &names.iter().flat_map(|name| [name, "\n"]).collect::<String>(),
        )?;
        for node in nodes {
            let place = dir.join(&node.name);
            make_dir(&place)?;
            issue_certificate(&place, node, &names, &issuer)?;
            write(&place.join("ca.crt"), &read(&dir.join("ca.crt"))?)?;
        }
        Ok(())
    }

    fn node_file(&self, me: &Member, all: &[Member], secrets: &Secrets, instance: &Instance) -> String {
        let scope = &self.scope;
        let (home, state_dir, service) = (instance.home(), instance.state_dir(), instance.service());
        let [peer_port, rest_port, server_port] =
            [PEER_PORT, REST_PORT, POSTGRES_PORT].map(|port| self.new.port(port));
        let clients = self.new.clients.as_deref().unwrap_or(DEFAULT_CLIENTS);
        let name = &me.name;
        let Secrets {
            peers,
            api,
            superuser,
            replication,
            rewind,
            settings,
            pgbouncer,
            passphrase,
        } = secrets;
        let quoted = |text: &str| format!("'{}'", text.replace('\'', "''"));
        let repository = self.new.backup.as_ref().or(self.new.from_backup.as_ref());
        let backup = repository.map_or_else(String::new, |repository| {
            let passphrase = passphrase.as_ref().map_or_else(String::new, |text| format!("  passphrase: {}\n", quoted(text)));
            let s3 = if repository.starts_with('/') {
                ""
            } else {
                "  # Without s3.access_key and s3.secret_key, the instance's role is used; \
                 see also s3.region and s3.endpoint.\n"
            };
            format!(
                "\n# Backups and the WAL archive, with pgBackRest.\nbackup:\n  repository: {}\n{passphrase}{s3}",
                quoted(repository)
            )
        });
        let from_backup = self.new.from_backup.as_ref().map_or_else(String::new, |_| {
            format!(
                "  from_backup: {}   # the dynamic configuration in the repository replaces dcs\n{}{}",
                quoted(self.new.to.as_deref().unwrap_or("latest")),
                self.new
                    .timeline
                    .map(|it| format!("  from_backup_timeline: {it}\n"))
                    .unwrap_or_default(),
                if self.new.replace_rules {
                    "  from_backup_replace_rules: true\n"
                } else {
                    ""
                }
            )
        });
        let others = all.iter().filter(|other| other.name != *name);
        let partners: Vec<String> = others
            .map(|other| format!("'{}'", host_port(&other.host, peer_port)))
            .collect();
        // A name can have addresses of both families.
        let is_ipv4 = all.iter().all(|node| node.host.parse::<Ipv4Addr>().is_ok())
            && self.new.vip.is_none_or(|vip| vip.addr().is_ipv4());
        let listen = if is_ipv4 { "0.0.0.0" } else { "*" };
        let proxy = if !self.new.no_proxy {
            let [rw, ro] = PROXY_PORTS.map(|port| self.new.port(port));
            let mut keys = String::from(if is_ipv4 { "" } else { "\n  listen: '*'" });
            if instance.is_further() {
                keys += &format!("\n  rw: {rw}\n  ro: {ro}");
            }
            let keys = if keys.is_empty() { " {}" } else { &keys };
            format!(
                "\n# Built-in proxy: port {rw} connects to the primary, and port {ro} to the replicas.\nproxy:{keys}\n"
            )
        } else {
            String::new()
        };
        let vip = self.new.vip.map_or_else(String::new, |vip| {
            let (holder, role) = if self.new.pgbouncer {
                ("a node whose proxy and PgBouncer work", "  role: proxy\n")
            } else if self.new.no_proxy {
                ("the primary", "")
            } else {
                ("a node whose proxy works", "  role: proxy\n")
            };
            format!("\n# Virtual IP, assigned to {holder}.\nvip:\n  address: '{vip}'\n{role}")
        });
        let notify = if self.new.pgbouncer {
            pgbouncer::section(pgbouncer, self.new.port(Pgbouncer::PORT), &home)
        } else {
            String::new()
        };
        let modes = replication::lines(
            &self.new,
            self.layout.data_nodes(all),
            self.layout.data_sites(all),
        );
        let data_dir = self.new.data_dir.clone();
        let data_dir = data_dir.unwrap_or_else(|| Path::new(DEBIAN_HOME).join(scope));
        let bin_dir = self.new.bin_dir.as_ref();
        let bin_dir = bin_dir.map_or_else(String::new, |dir| format!("  bin_dir: '{}'\n", dir.display()));
        format!(
            "\
# Node {name} of cluster {scope}, generated by `matriarch init`. The nodes' files differ only in names and addresses.
# See reference.yaml for all keys. Run `systemctl reload {service}` after a change.

scope: '{scope}'
name: '{name}'

# Raft consensus between the nodes, authenticated by certificates from the cluster's CA and a shared secret.
raft:
  self_addr: '{peer}'
  partner_addrs: [{partners}]
  data_dir: '{state_dir}/{name}'
  password: '{peers}'
  certfile: {home}/node.crt
  keyfile: {home}/node.key
  cafile: {home}/ca.crt

# REST API (HTTPS). Health checks need no password; changes do. On a node, the command line reads it from this file.
restapi:
  listen: '{listen}:{rest_port}'
  connect_address: '{rest}'
  certfile: {home}/node.crt
  keyfile: {home}/node.key
  cafile: {home}/ca.crt
  authentication:
    username: operator
    password: '{api}'

# Initial dynamic configuration; after the bootstrap, change it with `matriarch edit-config`.
bootstrap:
{from_backup}  dcs:
    ttl: 2                      # duration of the primary's lease in seconds; determines the failover time
{modes}    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        max_connections: 200
        archive_command: /bin/true   # nothing is archived until backups are set up
      pg_hba:                   # {MEMBERS} stands for the addresses of all current members
        - local all all peer
        - hostssl all all {MEMBERS} scram-sha-256
        - hostssl replication replicator {MEMBERS} scram-sha-256
        - hostssl all all {clients} scram-sha-256
  initdb:
    - encoding: UTF8
    - data-checksums

postgresql:
  listen: '{listen}:{server_port}'
  connect_address: '{server}'
  data_dir: '{data_dir}'
{bin_dir}  pgpass: '{state_dir}/pgpass-{name}'
  use_unix_socket: true
  dynamic_commands: false       # settings that run commands or control access cannot be set with the API's password
  settings_key: '{settings}'   # with this, root and postgres on a node can set them
  authentication:
    superuser:
      username: postgres
      password: '{superuser}'
      sslmode: verify-full
      sslrootcert: {home}/ca.crt
    replication:
      username: replicator
      password: '{replication}'
      sslmode: verify-full
      sslrootcert: {home}/ca.crt
    rewind:
      username: rewind
      password: '{rewind}'
      sslmode: verify-full
      sslrootcert: {home}/ca.crt
  parameters:
    archive_mode: 'on'          # backups can then be switched on without a restart
    unix_socket_directories: /var/run/postgresql
    password_encryption: scram-sha-256
    ssl: 'on'
    ssl_cert_file: {home}/node.crt
    ssl_key_file: {home}/node.key
{backup}{proxy}{notify}{vip}",
            peer = host_port(&me.host, peer_port),
            rest = host_port(&me.host, rest_port),
            server = host_port(&me.host, server_port),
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
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let host = host
            .parse()
            .map_or_else(|_| host.to_owned(), |ip: IpAddr| ip.to_string());
        let all = || known.iter().chain(&found);
        let (name, host) = match all().find(|one| name.is_none() && one.name == host) {
            Some(one) => (Some(one.name.clone()), one.host.clone()),
            None => (name, host),
        };
        let name = name.or_else(|| Some(all().find(|one| one.host == host)?.name.clone()));
        let name = name.unwrap_or_else(|| {
            let free = |number: &usize| all().all(|one| one.name != format!("node{number}"));
            format!("node{}", (1..).find(free).unwrap_or_default())
        });
        if !is_plain(&name, &['-', '_', '.']) || name.starts_with('.') {
            return refused(format!(
                "invalid node name \"{name}\". Hint: use letters, digits, - and _"
            ));
        }
        if !is_host(&host) {
            return refused(format!(
                "invalid host \"{host}\". Hint: specify an address without a port, such as node1=10.0.0.11"
            ));
        }
        let is_same = |other: &&Member| other.name.eq_ignore_ascii_case(&name) || other.host == host;
        if found.iter().any(|other| is_same(&other)) {
            return refused("two nodes have the same name or address".to_owned());
        }
        if let Some(other) = known
            .iter()
            .find(is_same)
            .filter(|other| other.name != name || other.host != host)
        {
            return refused(format!(
                "files for node {} at {} already exist. Hint: use --move to change its address, or remove its directory if it is no \
                 longer a member",
                other.name, other.host
            ));
        }
        let names = known.iter().chain(&found).map(|other| other.name.as_str());
        let is_new = known.iter().all(|other| other.name != name);
        if is_new && let Some(why) = name_conflict(&name, names, &Settings::default()) {
            return refused(format!("{why}. Hint: choose a different name"));
        }
        let is_ipv6 = |host: &str| host.parse::<IpAddr>().ok().map(|ip| ip.is_ipv6());
        let mut others = known
            .iter()
            .chain(&found)
            .filter_map(|other| is_ipv6(&other.host));
        if is_ipv6(&host).is_some_and(|own| others.any(|other| other != own)) {
            return refused(
                "the nodes would connect to each other from addresses that pg_hba.conf does not admit. Hint: use either IPv4 or \
                 IPv6 for all"
                    .to_owned(),
            );
        }
        found.push(Member { name, host });
    }
    Ok(found)
}

fn is_plain(text: &str, more: &[char]) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || more.contains(&c))
}

fn is_host(text: &str) -> bool {
    match text.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified() && !ip.is_multicast(),
        Err(_) => is_plain(text, &['-', '.']) && text.contains(|c: char| c.is_ascii_alphabetic()),
    }
}

fn parse_vip(text: &str) -> Result<IpNet, Failure> {
    let vip: IpNet = text
        .parse()
        .map_err(|_| Failure::permanent("expected an address with a prefix length, such as 10.0.0.100/24"))?;
    let is_reserved =
        vip.prefix_len() + 1 < vip.max_prefix_len() && [vip.network(), vip.broadcast()].contains(&vip.addr());
    if is_reserved {
        Err(Failure::permanent(
            "expected the address of a host, not of a network or its broadcast",
        ))
    } else {
        Ok(vip)
    }
}

fn parse_clients(text: &str) -> Result<String, Failure> {
    let is_name = is_host(text) && text.parse::<IpAddr>().is_err();
    if is_name || text.parse::<IpNet>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err(Failure::permanent(
            "expected a network such as 10.1.0.0/16, a host name, samenet or all",
        ))
    }
}

fn parse_repository(text: &str) -> Result<String, Failure> {
    if (text.starts_with('/') || text.starts_with("s3://")) && !text.contains(char::is_control) {
        Ok(text.to_owned())
    } else {
        Err(Failure::permanent(
            "expected an absolute path or s3://BUCKET/PATH",
        ))
    }
}

/// A time is written with its offset, so that it means the same on every node.
fn parse_target(text: &str) -> Result<String, Failure> {
    Ok(
        match RecoveryTarget::parse(text, Some(&jiff::ZonedDateTime::now()))? {
            time @ RecoveryTarget::Time(_) => time.to_string(),
            _ => text.to_owned(),
        },
    )
}

fn parse_directory(text: &str) -> Result<PathBuf, Failure> {
    if text.starts_with('/') && !text.contains(['\'', '\n']) {
        Ok(text.into())
    } else {
        Err(Failure::permanent("expected an absolute path without quotes"))
    }
}

/// The nodes that have files in this directory.
fn known(dir: &Path, scope: &str) -> Result<Vec<Member>, CliError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let file = entry.path().join("node.yml");
        if file.is_file() {
            let node = NodeTemplate::parse(&file, &read(&file)?)?;
            check_scope(&file, &node, scope)?;
            found.push(Member {
                name: node.name,
                host: node.host,
            });
        }
    }
    found.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(found)
}

fn check_scope(file: &Path, node: &NodeTemplate, scope: &str) -> Result<(), CliError> {
    if node.scope == scope {
        Ok(())
    } else {
        Err(refused!(
            "{} belongs to cluster {}, not {scope}. Hint: specify the cluster with --scope",
            file.display(),
            node.scope
        ))
    }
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
    matriarch_base::durable::replace(file, text.as_bytes()).map_err(|why| CliError::file(file, why))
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
            layout: Default::default(),
            nodes: nodes.to_vec(),
            scope: "cluster1".to_owned(),
            output: None,
            cert_name: Vec::new(),
            from: None,
            is_move: false,
            renew: false,
            new: NewCluster::default(),
        };
        for member in &all {
            let file = format!("configs/three-nodes/{}.yml", member.name);
            recorded(
                &file,
                &init.node_file(member, &all, &Secrets::example(), &Instance::default()),
            );
        }
    }

    #[test]
    fn options_that_would_yield_an_unusable_node_file_are_refused() {
        for vip in ["10.0.0.100", "10.0.0.0/24", "10.0.0.255/24"] {
            assert!(parse_vip(vip).is_err(), "{vip}");
        }
        for clients in ["10.0.0.1", "all trust #", ""] {
            assert!(parse_clients(clients).is_err(), "{clients}");
        }
        for dir in ["data", "/a'b"] {
            assert!(parse_directory(dir).is_err(), "{dir}");
        }
        assert!(
            parse_vip("10.0.0.100/24").is_ok()
                && parse_clients("10.1.0.0/16").is_ok()
                && parse_directory("/a b").is_ok()
        );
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
        let named = members("db-a=fd00::1 db2 fd00::3").unwrap();
        let all: Vec<String> = named
            .iter()
            .map(|one| format!("{} {}", one.name, host_port(&one.host, 1)))
            .collect();
        assert_eq!(all, ["db-a [fd00::1]:1", "node1 db2:1", "node2 [fd00::3]:1"]);
        for (words, why) in [
            ("a=10.0.0.1:2222", "without a port"),
            ("a=x' a=y", "invalid host"),
            ("../a=x", "invalid node name"),
            ("a=x a=y", "two nodes"),
            ("db-1=x db.1=y", "db_1, which is that of db-1"),
            ("matriarch-archive=x", "is reserved"),
            ("10.0.0.1 fd00::2", "either IPv4 or IPv6"),
        ] {
            assert!(
                members(words).is_err_and(|error| error.to_string().contains(why)),
                "{words}"
            );
        }
    }
}
