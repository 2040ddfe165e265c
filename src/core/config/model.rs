//! The checked configuration of a node: immutable, with all defaults filled in.

use super::log::Log;
use super::notify::Notify;
use super::postgresql::PostgresConfig;
use super::proxy::Proxy;
use super::raft::RaftConfig;
use super::restapi::{Ctl, RestApi};
use super::secret::Secret;
use super::watchdog::Watchdog;
use crate::cluster::{CopyCommand, MemberName, Settings, Tags};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

/// A node's configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The file or directory it was read from.
    pub path: PathBuf,
    /// The node's unique name.
    pub name: MemberName,
    /// The cluster's name, also PostgreSQL's `cluster_name`.
    pub scope: String,
    /// The node's failure domain.
    pub site: Option<String>,
    /// The REST API.
    pub restapi: RestApi,
    /// The Raft group.
    pub raft: RaftConfig,
    /// The PostgreSQL of this node; `None` for a witness.
    pub postgresql: Option<PostgresConfig>,
    /// How a new cluster is created.
    pub bootstrap: Bootstrap,
    /// This member's tags.
    pub tags: Tags,
    /// The kernel watchdog.
    pub watchdog: Watchdog,
    /// The virtual IP address, if there is one.
    pub vip: Option<Vip>,
    /// Load balancers and poolers that are notified of a change of primary.
    pub notify: Notify,
    /// The built-in proxy, if there is one.
    pub proxy: Option<Proxy>,
    /// Logging.
    pub log: Log,
    /// How the command line and other nodes call the REST API.
    pub ctl: Ctl,
    /// The PEM files that these sections name.
    pub pem_files: Vec<PemFile>,
}

/// A PEM file and the key that names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PemFile {
    /// The key, such as `raft.certfile`.
    pub key: String,
    /// Its value.
    pub path: PathBuf,
    /// What the file must contain.
    pub content: PemContent,
}

/// The content of a PEM file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PemContent {
    /// A certificate chain, or CA certificates.
    Certificate,
    /// A private key.
    PrivateKey,
    /// A certificate revocation list.
    Revocations,
}

/// User name and password of HTTP basic authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// User name.
    pub username: String,
    /// Password.
    pub password: Secret,
    /// A second valid password, while it is being changed.
    pub other: Option<Secret>,
}

impl Credentials {
    /// All valid passwords.
    pub fn passwords(&self) -> impl Iterator<Item = &Secret> {
        [&self.password].into_iter().chain(&self.other)
    }
}

/// Where PostgreSQL listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// The value of `listen_addresses`.
    pub addresses: String,
    /// The port.
    pub port: u16,
}

/// How one of our roles logs in to PostgreSQL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Login {
    /// The role.
    pub username: String,
    /// Its password; absent if the server trusts us or accepts our certificate.
    pub password: Option<Secret>,
    /// `sslmode` of its connections.
    pub sslmode: Option<String>,
    /// Password of `sslkey`.
    pub sslpassword: Option<Secret>,
    /// Other connection parameters (`sslcert`, `gssencmode` and the like) with libpq's names.
    pub options: BTreeMap<String, String>,
}

/// The PostgreSQL roles that Matriarch uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authentication {
    /// Administers the local server.
    pub superuser: Login,
    /// Streams WAL and makes base backups.
    pub replication: Login,
    /// Runs pg_rewind; the superuser if none is configured.
    pub rewind: Login,
}

/// `bootstrap:`.
#[derive(Clone, Debug, PartialEq)]
pub struct Bootstrap {
    /// The initial dynamic configuration, JSON text.
    pub dcs: String,
    /// The same, parsed.
    pub settings: Settings,
    /// Options of initdb, each as `--x=y`.
    pub initdb: Vec<String>,
    /// Creates the cluster from a backup instead of by initdb.
    pub restore: Option<Restore>,
    /// Creates the cluster from its backup repository, up to this target.
    pub from_backup: Option<crate::cluster::RecoveryTarget>,
    /// The timeline along which it recovers, if the operator has chosen one.
    pub from_backup_timeline: Option<crate::cluster::Timeline>,
    /// Whether the new cluster may have other access rules than the one that was backed up.
    pub from_backup_replace_rules: bool,
    /// Lines of the initial pg_hba.conf.
    pub pg_hba: Vec<String>,
    /// Command run once in a new database cluster.
    pub post_bootstrap: Option<String>,
    /// Whether this node may create the cluster: the section is present.
    pub allow: bool,
}

impl Bootstrap {
    /// Whether a new cluster is created from a backup.
    pub fn restores(&self) -> bool {
        self.restore.is_some() || self.from_backup.is_some()
    }
}

/// `bootstrap.method` and its section: how a new cluster is created from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// Its name.
    pub name: String,
    /// The command that fills the data directory.
    pub command: CopyCommand,
    /// Parameters for the recovery, such as `recovery_target_time`.
    pub recovery_conf: BTreeMap<String, String>,
    /// Whether the command itself writes them.
    pub keeps_recovery_conf: bool,
}

/// `vip:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vip {
    /// The address.
    pub address: IpAddr,
    /// Length of the network prefix.
    pub prefix: u8,
    /// The interface that gets the address; `None` chooses the one whose network contains it.
    pub interface: Option<String>,
    /// Which node has the address.
    pub role: VipRole,
}

/// `vip.role`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VipRole {
    /// The primary.
    #[default]
    Primary,
    /// One node whose built-in proxy is alive.
    Proxy,
}
