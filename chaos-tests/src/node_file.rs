//! The node files of a cluster, in the YAML an operator writes.

use crate::addresses::{PEER_PORT, POSTGRES_PORT, REST_PORT};
use crate::plain;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::Path;

/// Password of every role in a cluster: connections use it, so that password authentication is what is tested.
pub const PASSWORD: &str = "cluster-secret";

const LOOPBACK: &str = "127.0.0.0/8";

/// What a test may choose about its cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Length of a lease in seconds.
    pub ttl: f64,
    /// Index of the node that votes and holds no data.
    pub witness: Option<usize>,
    /// The site of each node; empty for none.
    pub sites: &'static [&'static str],
    /// The round-trip time between sites, milliseconds; in a testbed.
    pub round_trip_ms: u64,
    /// In the production profile: Matriarch takes the backups, instead of the operator's own pgBackRest configuration.
    pub takes_backups: bool,
    /// In the production profile: which node has the virtual IP.
    pub vip_role: matriarch_core::config::VipRole,
    /// Only the witness votes: the others have no `self_addr`.
    pub only_witness_votes: bool,
    /// `synchronous_mode`; `None` is written as `off`. Strict mode is off unless `dcs` sets it.
    pub synchronous_mode: Option<&'static str>,
    /// Puts each node's data on a separate disk of this many MiB; needs root.
    pub disk_mib: Option<u64>,
    /// More lines of `bootstrap.dcs`, such as `primary_hang_timeout: 2`.
    pub dcs: Vec<String>,
    /// More lines of `raft:`, indented; `{dir}` is the node's directory.
    pub raft: String,
    /// More sections; `{dir}` is the node's directory, `{ip}` its address.
    pub sections: String,
    /// More lines of `postgresql:`, indented; `{ip}` is the node's address, `{dir}` its directory.
    pub postgresql: String,
    /// Where clients and partners come from, as pg_hba.conf writes it.
    pub network: &'static str,
    /// A client address that needs no password: with many connections, SCRAM would be most of the load.
    pub trusted: Option<&'static str>,
    /// `max_connections` of every server.
    pub max_connections: u32,
    /// More server parameters, a line each; `{dir}` is the node's directory.
    pub parameters: Vec<&'static str>,
    /// The same for cluster-wide parameters.
    pub shared_parameters: Vec<&'static str>,
    /// `use_slots`.
    pub use_slots: bool,
    /// A prefix for the daemon's command line, such as `setpriv`; in a testbed.
    pub prefix: Vec<&'static str>,
    /// PostgreSQL listens on every address of its node, not on the node's own alone.
    pub listen_on_all: bool,
    /// Daemons are started as systemd starts them, each as the first process of a session: the kernel shares out CPUs by session.
    pub services: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ttl: 2.0,
            witness: None,
            sites: &[],
            round_trip_ms: 0,
            takes_backups: false,
            vip_role: matriarch_core::config::VipRole::Primary,
            only_witness_votes: false,
            synchronous_mode: None,
            disk_mib: None,
            dcs: Vec::new(),
            raft: String::new(),
            sections: String::new(),
            postgresql: String::new(),
            network: LOOPBACK,
            trusted: None,
            max_connections: 50,
            parameters: Vec::new(),
            shared_parameters: Vec::new(),
            use_slots: true,
            prefix: Vec::new(),
            listen_on_all: false,
            services: false,
        }
    }
}

impl Options {
    /// A lease that does not expire on a busy machine, for tests that must have no spurious failover.
    pub fn long_lease() -> Self {
        Self {
            ttl: 6.0,
            ..Self::default()
        }
    }

    /// The same with synchronous replication. It tolerates a primary that is unresponsive for a second.
    pub fn synchronous(mode: &'static str) -> Self {
        Self {
            synchronous_mode: Some(mode),
            dcs: vec!["fence_after: 2500ms".to_owned()],
            ..Self::long_lease()
        }
    }

    /// The same with servers that retain only one or two WAL segments, unless a slot needs more.
    pub fn low_wal_retention() -> Self {
        Self {
            parameters: vec!["max_wal_size: 32MB", "min_wal_size: 32MB"],
            shared_parameters: vec!["wal_keep_size: 16MB"],
            ..Self::long_lease()
        }
    }

    /// Uses binaries that are installed side by side with other major versions.
    #[must_use]
    pub fn upgradable(mut self) -> Self {
        let programs = plain::bin_dir_of(plain::major()).unwrap_or_else(plain::bin_dir);
        let _ = writeln!(self.postgresql, "  bin_dir: {}", programs.display());
        self
    }

    /// The same with a node at each of these sites. A last one at `w` is a witness.
    #[must_use]
    pub fn at_sites(mut self, sites: &'static [&'static str], round_trip_ms: u64) -> Self {
        self.dcs.extend(
            self.synchronous_mode
                .map(|_| "synchronous_cross_site: remote_only".to_owned()),
        );
        Self {
            sites,
            round_trip_ms,
            witness: sites.iter().position(|site| *site == "w"),
            ..self
        }
    }

    /// The same with one more line of `bootstrap.dcs`.
    #[must_use]
    pub fn with(mut self, line: &str) -> Self {
        self.dcs.push(line.to_owned());
        self
    }
}

/// What one node file is made of.
pub(crate) struct NodeFileInputs<'a> {
    pub(crate) scope: &'a str,
    pub(crate) name: &'a str,
    pub(crate) ip: Ipv4Addr,
    pub(crate) partners: &'a [Ipv4Addr],
    pub(crate) dir: &'a Path,
    pub(crate) data_dir: &'a Path,
    pub(crate) is_witness: bool,
    pub(crate) options: &'a Options,
}

impl NodeFileInputs<'_> {
    /// The file's text.
    pub(crate) fn text(&self) -> String {
        let mut text = self.head();
        if !self.is_witness {
            text.push_str(&self.bootstrap());
            text.push_str(&self.postgresql());
        }
        text
    }

    fn head(&self) -> String {
        let Self { scope, name, ip, .. } = self;
        let partners: Vec<String> = self
            .partners
            .iter()
            .map(|ip| format!("'{ip}:{PEER_PORT}'"))
            .collect();
        // Requests come from this machine, unless the clients are on another one.
        let allowlist = match self.options.network {
            LOOPBACK => String::new(),
            network => format!("  allowlist: ['{network}']\n"),
        };
        let votes = self.is_witness || !self.options.only_witness_votes;
        let voter = if votes {
            format!("  self_addr: {ip}:{PEER_PORT}\n")
        } else {
            String::new()
        };
        format!(
            "scope: {scope}\n\
             name: {name}\n\
             restapi:\n  listen: {ip}:{REST_PORT}\n  connect_address: {ip}:{REST_PORT}\n{allowlist}\
             raft:\n{voter}  partner_addrs: [{}]\n  data_dir: {}\n  password: {PASSWORD}\n{}{}",
            partners.join(", "),
            self.dir.join("raft").display(),
            self.options
                .raft
                .replace("{dir}", &self.dir.display().to_string()),
            self.options
                .sections
                .replace("{dir}", &self.dir.display().to_string())
                .replace("{ip}", &ip.to_string()),
        )
    }

    fn bootstrap(&self) -> String {
        let network = self.options.network;
        let trusted = self.options.trusted.map_or_else(String::new, |address| {
            format!("  - host all all {address} trust\n")
        });
        // Quoted: YAML reads a bare `on` as a boolean.
        let mut mode = format!(
            "    synchronous_mode: '{}'\n",
            self.options.synchronous_mode.unwrap_or("off")
        );
        if !self
            .options
            .dcs
            .iter()
            .any(|line| line.starts_with("synchronous_mode_strict:"))
        {
            mode += "    synchronous_mode_strict: false\n";
        }
        for line in &self.options.dcs {
            let _ = writeln!(mode, "    {line}");
        }
        let mut shared = format!("        max_connections: {}\n", self.options.max_connections);
        for line in &self.options.shared_parameters {
            let _ = writeln!(shared, "        {line}");
        }
        format!(
            "bootstrap:\n  dcs:\n    ttl: {}\n{mode}    postgresql:\n      use_pg_rewind: true\n      use_slots: {}\n      \
             parameters:\n{shared}  \
             initdb:\n  - encoding: UTF8\n  - locale: C\n  - data-checksums\n  \
             pg_hba:\n  - local all all trust\n{trusted}  - host all all {network} scram-sha-256\n  \
             - host replication all {network} scram-sha-256\n",
            self.options.ttl, self.options.use_slots
        )
    }

    fn postgresql(&self) -> String {
        let Self {
            ip, dir, data_dir, ..
        } = self;
        let dir = dir.display();
        let data_dir = data_dir.display();
        let listen = if self.options.listen_on_all {
            "0.0.0.0".to_owned()
        } else {
            ip.to_string()
        };
        let mut text = format!(
            "postgresql:\n  listen: {listen}:{POSTGRES_PORT}\n  connect_address: {ip}:{POSTGRES_PORT}\n{}  \
             data_dir: {data_dir}\n  pgpass: {dir}/pgpass\n  authentication:\n",
            self.options
                .postgresql
                .replace("{ip}", &ip.to_string())
                .replace("{dir}", &dir.to_string())
        );
        if self.options.network != LOOPBACK {
            // These servers have no TLS.
            text = text.replacen('\n', "\n  allow_unverified_servers: true\n", 1);
        }
        for (role, user) in [
            ("superuser", "postgres"),
            ("replication", "replicator"),
            ("rewind", "rewinder"),
        ] {
            let _ = write!(
                text,
                "    {role}:\n      username: {user}\n      password: {PASSWORD}\n"
            );
        }
        let _ = write!(
            text,
            "  parameters:\n    unix_socket_directories: '{dir}/socket'\n    shared_buffers: 16MB\n    \
             password_encryption: scram-sha-256\n"
        );
        for line in &self.options.parameters {
            let _ = writeln!(text, "    {}", line.replace("{dir}", &dir.to_string()));
        }
        text
    }
}
