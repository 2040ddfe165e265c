//! The checked configuration of a node: immutable, with all defaults filled in.

use super::allowlist::Allowed;
use super::log_format::{LogField, LogFormat};
use super::notify::Notify;
use super::secret::Secret;
use crate::cluster::{CopyCommand, Endpoint, MemberName, Settings, Shared, Tags};
use ipnet::IpNet;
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
    /// The removed features that `proxy:` relies on. With any, the node runs without its proxy.
    pub proxy_errors: Vec<super::Problem>,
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

/// Which clients of the REST API must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VerifyClient {
    /// None.
    #[default]
    None,
    /// Callers of unsafe methods.
    Optional,
    /// All clients.
    Required,
}

/// The TLS keys of `restapi:`.
#[derive(Clone, Debug, PartialEq)]
pub struct TlsOptions {
    /// Certificate chain (PEM).
    pub certfile: PathBuf,
    /// Private key (PEM); if absent, it is in `certfile`.
    pub keyfile: Option<PathBuf>,
    /// Password of the private key.
    pub keyfile_password: Option<Secret>,
    /// CA certificates that sign client certificates.
    pub cafile: Option<PathBuf>,
    /// Certificate revocation list of those CAs (PEM).
    pub crlfile: Option<PathBuf>,
    /// Which clients must present a certificate.
    pub verify_client: VerifyClient,
    /// IANA numbers of the enabled cipher suites in order of preference; `None` enables all.
    pub ciphers: Option<Vec<u16>>,
}

/// `restapi:`.
#[derive(Clone, Debug, PartialEq)]
pub struct RestApi {
    /// Listening address, `host:port`.
    pub listen: String,
    /// The address that other nodes use, `host:port`.
    pub connect_address: String,
    /// Credentials required for unsafe methods.
    pub authentication: Option<Credentials>,
    /// TLS, if `certfile` is set.
    pub tls: Option<TlsOptions>,
    /// Headers added to every response.
    pub http_extra_headers: BTreeMap<String, String>,
    /// Headers added to every response over TLS.
    pub https_extra_headers: BTreeMap<String, String>,
    /// Content of the `Server` header: `original`, `minimal` or `productonly`.
    pub server_tokens: String,
    /// Hosts, addresses and networks that may use unsafe methods; if empty, all may.
    pub allowlist: Vec<Allowed>,
    /// Whether the members' own addresses are allowed too.
    pub allowlist_include_members: bool,
}

impl RestApi {
    /// The credentials that unsafe methods require. A password from the example configuration is public and counts as none.
    pub fn required_login(&self) -> Option<&Credentials> {
        self.authentication
            .as_ref()
            .filter(|login| !login.passwords().any(Secret::is_example))
    }

    /// Whether unsafe methods require a client certificate.
    pub fn requires_certificate(&self) -> bool {
        self.tls
            .as_ref()
            .is_some_and(|tls| tls.verify_client != VerifyClient::None)
    }

    /// Whether nothing restricts the callers of unsafe methods. Only those on this machine are then allowed.
    pub fn is_open(&self) -> bool {
        self.allowlist.is_empty()
            && !self.allowlist_include_members
            && !self.requires_certificate()
            && self.required_login().is_none()
    }
}

/// `raft:`.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftConfig {
    /// This node's peer address as the other nodes reach it, `host:port`.
    pub self_addr: String,
    /// Listening address of the peer port, if it differs from `self_addr`.
    pub bind_addr: Option<String>,
    /// The other voters, without this node.
    pub partner_addrs: Vec<String>,
    /// The directory of the Raft log.
    pub data_dir: PathBuf,
    /// The secret shared by all peers; two while it is being changed.
    pub passwords: Vec<Secret>,
    /// This node's certificate (PEM) for mutual TLS.
    pub certfile: Option<PathBuf>,
    /// Its private key (PEM).
    pub keyfile: Option<PathBuf>,
    /// The CA certificate that signs all peers' certificates (PEM).
    pub cafile: Option<PathBuf>,
    /// Certificate revocation list of that CA (PEM).
    pub crlfile: Option<PathBuf>,
    /// Interval of the Raft leader's heartbeats.
    pub heartbeat_interval_ms: u64,
    /// Minimum election timeout.
    pub election_min_ms: u64,
    /// Maximum election timeout.
    pub election_max_ms: u64,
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

/// `postgresql:`.
#[derive(Clone, Debug, PartialEq)]
pub struct PostgresConfig {
    /// The section `backup:`.
    pub backup: Option<super::BackupConfig>,
    /// Where the server listens.
    pub listen: Listen,
    /// The address that other nodes and clients use.
    pub connect: Endpoint,
    /// The address of a connection pooler beside the server.
    pub pooler: Option<Endpoint>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory of the configuration files.
    pub config_dir: PathBuf,
    /// The directory of the binaries; `None`: searched for.
    pub bin_dir: Option<PathBuf>,
    /// Binaries with other file names: standard name -> local name.
    pub bin_name: BTreeMap<String, String>,
    /// The password file written by Matriarch.
    pub pgpass: PathBuf,
    /// The database that Matriarch connects to.
    pub database: String,
    /// The PostgreSQL roles that Matriarch uses.
    pub auth: Authentication,
    /// Whether the superuser connects through the Unix socket.
    pub use_unix_socket: bool,
    /// This node's own server parameters in PostgreSQL's syntax, without controlled ones.
    pub parameters: BTreeMap<String, String>,
    /// Lines of pg_hba.conf; `None` leaves the file unchanged.
    pub pg_hba: Option<Vec<String>>,
    /// Lines of pg_ident.conf; `None` leaves the file unchanged.
    pub pg_ident: Option<Vec<String>>,
    /// Recovery parameters of this node.
    pub recovery_conf: BTreeMap<String, String>,
    /// This node's commands and options, which override those of the dynamic configuration.
    pub own: Shared,
    /// This node's timeout of a start or stop, seconds.
    pub pg_ctl_timeout_s: Option<u64>,
    /// A file included instead of `postgresql.base.conf`.
    pub custom_conf: Option<PathBuf>,
    /// Whether commands in the dynamic configuration are used too.
    pub dynamic_commands: bool,
    /// Hosts of other clusters that this node may follow without `dynamic_commands`.
    pub upstream_hosts: Vec<String>,
    /// This node's setting for pg_rewind.
    pub use_pg_rewind: Option<bool>,
    /// This node's setting for a failed rewind.
    pub remove_on_rewind_failure: Option<bool>,
    /// This node's setting for diverged timelines.
    pub remove_on_diverged_timelines: Option<bool>,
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

/// `watchdog.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogMode {
    /// Not used.
    Off,
    /// Used if there is one.
    Automatic,
    /// Required: a node without one is never promoted.
    Required,
}

/// `watchdog:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watchdog {
    /// When it is used.
    pub mode: WatchdogMode,
    /// The device.
    pub device: PathBuf,
    /// Seconds between the watchdog's timeout and the `ttl`; `-1` means half of the `ttl`.
    pub safety_margin_s: i64,
    /// Patroni's `driver: testing`: text on a pipe instead of the kernel's interface.
    pub testing: bool,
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

/// `proxy:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    /// Listening address for writers, `host:port`.
    pub rw: String,
    /// Listening address for readers, `host:port`.
    pub ro: String,
    /// How long a new connection waits for a server, milliseconds.
    pub hold_timeout_ms: u64,
    /// Timeout for receiving a client's startup packet, milliseconds.
    pub handshake_timeout_ms: u64,
    /// Maximum lag of a replica for new readers, bytes; `None`: unlimited.
    pub max_lag: Option<u64>,
    /// Whether readers are sent to the primary if no replica is suitable.
    pub ro_on_primary: bool,
    /// Maximum number of client connections.
    pub max_connections: usize,
    /// Maximum number of connections per client address; 0 means unlimited.
    pub max_connections_per_client: usize,
    /// Load balancers whose connections begin with the PROXY protocol.
    pub proxy_protocol: Vec<IpNet>,
    /// Whether superusers may connect from other machines.
    pub allow_superusers: bool,
    /// Whether replication connections may come from other machines.
    pub allow_replication: bool,
    /// The login with which the proxy queries servers; `None`: the superuser's.
    pub authentication: Option<Credentials>,
    /// Passwords of users whose own login does not suffice to log them in at the next primary.
    pub auth_file: Option<PathBuf>,
    /// The certificate presented to clients; `None`: the local server's.
    pub certfile: Option<PathBuf>,
    /// Its private key; `None`: in the same file.
    pub keyfile: Option<PathBuf>,
    /// The key's password.
    pub keyfile_password: Option<Secret>,
    /// `sslmode` of connections to servers; `None`: encrypted if the client's connection is.
    pub sslmode: Option<String>,
    /// CA certificates that sign the servers' certificates.
    pub sslrootcert: Option<PathBuf>,
    /// When idle sessions are moved to the next primary.
    pub move_sessions: MoveSessions,
    /// Which clients may connect; all if empty.
    pub access: Vec<super::AccessRule>,
}

/// `proxy.move_sessions`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveSessions {
    /// In a switchover or an upgrade cutover, if the old server has reported the session's state.
    #[default]
    #[serde(alias = "always")]
    Switchover,
    /// Sessions end with their primary.
    Never,
}

/// `log:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// Least important level that is written: `DEBUG`, `INFO`, `WARNING`, `ERROR` or `CRITICAL`.
    pub level: String,
    /// Levels of individual modules.
    pub loggers: BTreeMap<String, String>,
    /// JSON lines instead of plain ones.
    pub json: bool,
    /// Format of a plain line.
    pub format: LogFormat,
    /// Keys and fields of a JSON line; `None`: the fields of `format` under their own names.
    pub keys: Option<Vec<(String, LogField)>>,
    /// Time format in strftime's syntax.
    pub dateformat: Option<String>,
    /// Keys and values added to every JSON line.
    pub static_fields: Vec<(String, serde_json::Value)>,
    /// Maximum number of lines waiting to be written.
    pub queue: usize,
    /// Directory of log files; `None`: standard error.
    pub dir: Option<PathBuf>,
    /// Number of old files to keep.
    pub file_num: u64,
    /// Size at which the file is rotated, bytes.
    pub file_size: u64,
    /// Mode of the files, such as `0o640`.
    pub mode: Option<u32>,
}

/// `ctl:`; absent keys are taken from `restapi:`.
#[derive(Clone, Debug, PartialEq)]
pub struct Ctl {
    /// Credentials sent with unsafe methods.
    pub authentication: Option<Credentials>,
    /// Accept any certificate.
    pub insecure: bool,
    /// CA certificates that sign the REST API's certificate.
    pub cacert: Option<PathBuf>,
    /// The client certificate.
    pub certfile: Option<PathBuf>,
    /// Its private key.
    pub keyfile: Option<PathBuf>,
    /// The key's password.
    pub keyfile_password: Option<Secret>,
}
