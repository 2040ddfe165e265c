//! The table of all keys of a node file: type, default, meaning, and whether each is supported.
//!
//! The check for unknown keys, the defaults, old names, the environment variables, the keys that need a restart, the lists of secrets and of PEM files, and
//! `configs/reference.yaml` are all derived from it. In a path, `a|b` stands for either name.
//!
//! The rows of the keys directly below `bootstrap.dcs` are declared with their readers in `settings_table.rs`.

use super::model::PemContent;
use super::settings_table;
use std::sync::LazyLock;

/// Default port of the REST API.
pub const REST_PORT: u16 = 8008;
/// Default port of PostgreSQL.
pub const POSTGRES_PORT: u16 = 5432;
/// Customary port for Raft peers.
pub const PEER_PORT: u16 = 2222;

/// The type of a key's value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    /// Any text.
    Text,
    /// A command line; it may hold a secret.
    Command,
    /// A text that is never shown.
    Secret,
    /// One secret, or a list of the old and the new one while it is being changed.
    Secrets,
    /// A boolean.
    Flag,
    /// A whole number within bounds.
    Number(i64, i64),
    /// A size; a bare number counts bytes.
    Bytes,
    /// A duration; a bare number counts seconds.
    Seconds,
    /// A duration with its unit.
    Duration,
    /// Host and port.
    Address,
    /// A file or directory.
    Path,
    /// A PEM file; it is watched for renewal, and a certificate in it for expiry.
    Pem(PemContent),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A list of texts, or one text separated by lines or commas.
    List,
    /// Command options: a list of words and `name: value` pairs, or a mapping.
    Options,
    /// A mapping of names to single values.
    Table,
    /// The format of a log line, or a list of its fields.
    Line,
    /// Any value.
    Any,
}

impl Kind {
    /// Whether values must not be shown.
    pub(crate) fn is_secret(self) -> bool {
        matches!(self, Secret | Secrets)
    }
}

/// Whether a key must be present.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Presence {
    /// If absent, it has this value.
    Default(&'static str),
    /// It must be present; an example.
    Required(&'static str),
    /// It may be absent and has no default, or the one in its description; an example.
    Optional(&'static str),
}

/// Whether and how a key is supported.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Support {
    /// It takes effect.
    Used,
    /// An old name of this key or section; it is read if the new one is absent.
    OldName(&'static str),
    /// Accepted with a warning that says why it has no effect.
    Ignored(&'static str),
    /// The same, with one warning for all names of the row.
    IgnoredGroup(&'static str),
    /// A section for an external store, which is not needed.
    Store,
    /// An error, which says why it would be harmful to ignore the key.
    Refused(&'static str),
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key {
    pub(crate) path: &'static str,
    pub(crate) kind: Kind,
    pub(crate) presence: Presence,
    pub(crate) doc: &'static str,
    pub(crate) support: Support,
    /// Whether a change takes effect only when the daemon is restarted.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "read for reference.yaml, and to test `reread`")
    )]
    pub(crate) needs_restart: bool,
    /// Whether Patroni has an environment variable for it, in a section where only some keys have one.
    pub(crate) has_variable: bool,
}

impl Key {
    const fn fixed(self) -> Self {
        Self {
            needs_restart: true,
            ..self
        }
    }

    const fn variable(self) -> Self {
        Self {
            has_variable: true,
            ..self
        }
    }
}

/// The row of a key that takes effect.
pub(super) const fn used(path: &'static str, kind: Kind, presence: Presence, doc: &'static str) -> Key {
    Key {
        path,
        kind,
        presence,
        doc,
        support: Support::Used,
        needs_restart: false,
        has_variable: false,
    }
}

const fn other(path: &'static str, kind: Kind, support: Support) -> Key {
    Key {
        support,
        ..used(path, kind, Optional(""), "")
    }
}

use Kind::{
    Address, Any, Bytes, Choice, Command, Duration, Flag, Line, List, Number, Options, Path, Pem, Seconds,
    Secret, Secrets, Table, Text,
};
use PemContent::{Certificate, PrivateKey, Revocations};
use Presence::{Default, Optional, Required};
use Support::{Ignored, IgnoredGroup, OldName, Refused, Store};

const NODE_ONLY: &str = "it is read only from the postgresql section of the node's configuration file";
const NOT_YET: &str = "it is not implemented";
const OWN_SERVER: &str = "it is specific to Patroni's implementation";
const SSLMODES: &[&str] = &[
    "disable",
    "allow",
    "prefer",
    "require",
    "verify-ca",
    "verify-full",
];

/// The table, in the order of `configs/reference.yaml`.
pub(crate) static KEYS: LazyLock<Vec<Key>> =
    LazyLock::new(|| [BEFORE_SETTINGS, settings_table::ROWS, AFTER_SETTINGS].concat());

/// The rows before those of `settings_table`.
#[rustfmt::skip] // one row per line
const BEFORE_SETTINGS: &[Key] = &[
    used("scope", Text, Required("cluster1"), "Name of the cluster, the same on every node. Also used as PostgreSQL's cluster_name.").fixed().variable(),
    used("name", Text, Required("node1"), "Name of this node, unique within the cluster. Also used as its application_name when it is a standby.").fixed().variable(),
    used("site", Text, Optional("dc1"), "Failure domain of this node, such as its data center. Set it on every node, including a witness, or on none; see docs/multi-site.md.").variable(),
    used("namespace", Text, Default("/service"), "Patroni's key prefix in the DCS. Accepted for compatibility, but not used for storage.").variable(),
    other("thread_pool_size", Any, Ignored(OWN_SERVER)),
    other("thread_stack_size", Any, Ignored(OWN_SERVER)),
    other("etcd|etcd3|consul|zookeeper|exhibitor|kubernetes", Any, Store),
    other("citus", Any, Refused("the coordinator would not be updated when a worker fails over. Hint: do not migrate a Citus cluster")),
    // ---- proxy
    used("proxy.listen", Text, Default("0.0.0.0"), "Address on which the built-in proxy listens. The proxy is disabled without this section; `proxy: {}` enables it with all defaults."),
    used("proxy.rw", Text, Default("5000"), "Port, or host:port, for connections to the primary."),
    used("proxy.ro", Text, Default("5001"), "Port, or host:port, for read-only connections, which are routed to the replica with the fewest connections."),
    used("proxy.hold_timeout", Seconds, Default("10s"), "Maximum time a new connection waits for a primary, or for a server to read from, before it is rejected."),
    used("proxy.handshake_timeout", Seconds, Default("10s"), "Maximum time for a client to send its startup message."),
    used("proxy.max_lag", Bytes, Optional("16MB"), "Replicas that lag by more than this receive no new read-only connections. Default: no limit."),
    used("proxy.ro_on_primary", Flag, Default("true"), "Whether read-only connections are routed to the primary when no replica is eligible."),
    used("proxy.max_connections", Number(1, 1_000_000), Default("10000"), "Maximum number of concurrent client connections to this node's proxy."),
    used("proxy.max_connections_per_client", Number(0, 1_000_000), Default("0"), "Maximum number of concurrent connections from one client address; 0 means no limit."),
    used("proxy.auth_file", Path, Optional("/etc/matriarch/userlist.txt"), "File with one `\"user\" \"password\"` pair per line, in the format of PgBouncer's auth_file. Used to authenticate as the session's user when an idle session is moved to the new primary. Users who authenticate with SCRAM, md5 or a cleartext password need no entry."),
    used("proxy.certfile", Pem(Certificate), Optional("/etc/matriarch/proxy.crt"), "Certificate (PEM) that the proxy presents to clients. Default: `ssl_cert_file` of this node's PostgreSQL, if `ssl` is on."),
    used("proxy.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/proxy.key"), "Private key (PEM) of the certificate. Default: read from certfile."),
    used("proxy.keyfile_password", Secret, Optional("key-secret"), "Password of the private key."),
    used("proxy.sslmode", Choice(&["disable", "require", "verify-ca", "verify-full"]), Optional("verify-full"), "libpq's sslmode for connections to servers. Default: the server connection of a TLS client must be encrypted, and is verified if a CA is known (see sslrootcert); that of any other client is not encrypted, so `hostssl` in pg_hba.conf keeps its meaning."),
    used("proxy.sslrootcert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificate (PEM) for verifying servers; required for verify-ca and verify-full. Default, if sslmode is not set either: the sslrootcert under postgresql.authentication."),
    used("proxy.move_sessions", Choice(&["switchover", "never"]), Default("switchover"), "When idle sessions are moved to the new primary. `switchover`: in a switchover or an upgrade cutover, if their state can be read from the former primary. `never`: they are terminated with SQLSTATE 57P01, as after a failover."),
    used("proxy.access", List, Optional("[\"host all app 10.0.0.0/24 allow\"]"), "An additional restriction of clients: lines like those of pg_hba.conf, with unquoted names or `all`, a CIDR address, and the method `allow` or `reject`. The first matching line decides; a client that matches none is rejected. Default: all clients that pg_hba.conf admits."),
    used("proxy.proxy_protocol", List, Optional("[10.0.0.5]"), "Addresses or networks of load balancers whose connections start with a PROXY protocol version 2 header, which carries the client's address."),
    used("proxy.allow_superusers", Flag, Default("false"), "Whether superusers may connect through the proxy from other hosts. pg_hba.conf must also admit them."),
    used("proxy.allow_replication", Flag, Default("false"), "Whether replication connections are allowed through the proxy from other hosts."),
    used("proxy.authentication.username", Text, Optional("proxy"), "Superuser that the proxy uses for its own queries. Every server must admit it from the members. Default: postgresql.authentication.superuser."),
    used("proxy.authentication.password", Secret, Optional("a-secret"), "Password of this role."),
    // ---- vip
    used("vip.address", Text, Required("10.0.0.100/24"), "Virtual IP address with its prefix length. No virtual IP is managed without this section.").fixed(),
    used("vip.interface", Text, Optional("eth0"), "Network interface to which the virtual IP is assigned. Default: the interface whose network contains the virtual IP.").fixed(),
    used("vip.role", Choice(&["primary", "proxy"]), Default("primary"), "Which node holds the virtual IP: the primary, while it accepts writes; or one node with a running built-in proxy, regardless of its role. Must be the same on every node.").fixed(),
    // ---- backup
    used("backup.repository", Text, Required("/mnt/backups"), "The pgBackRest repository: a directory that all nodes share, or s3://BUCKET/PATH. Without the section, no backups are taken."),
    used("backup.stanza", Text, Optional("main"), "Name of the cluster in the repository. Default: scope."),
    used("backup.passphrase", Secret, Optional("a-long-passphrase"), "Encrypts the repository. It cannot be changed later, and nothing can be restored without it."),
    used("backup.binary", Text, Default("pgbackrest"), "The pgBackRest program."),
    used("backup.start_time", Text, Default("02:00"), "Local time of day from which the intervals count. Weeks begin on Sunday."),
    used("backup.interval", Duration, Default("24h"), "Interval of incremental backups; 0s disables all automatic backups, including the first; WAL is still archived, and expires only after a manual backup."),
    used("backup.full_interval", Duration, Default("7d"), "Interval of full backups."),
    used("backup.test_interval", Duration, Default("24h"), "Interval of restore tests; 0s turns them off."),
    used("backup.retention_full", Number(1, 9_999), Optional("4"), "Number of full backups to keep. Default: 2, but nothing expires in a stanza with backups that Matriarch did not take."),
    used("backup.copy_dir", Path, Optional("/srv/restore"), "Directory for the copies of restore tests and side copies. Default: the parent of the data directory. A copy that goes into production is always on the file systems of the data."),
    used("backup.options", Table, Optional("{process-max: 4}"), "Further global options of pgBackRest."),
    used("backup.s3.access_key", Secret, Optional("AKIAEXAMPLE"), "Access key. Default: the role of the instance."),
    used("backup.s3.secret_key", Secret, Optional("a-secret-key"), "Secret of the access key."),
    used("backup.s3.region", Text, Default("us-east-1"), "Region of the bucket."),
    used("backup.s3.endpoint", Text, Optional("s3.example.com:9000"), "Host and port of the HTTPS service. Default: Amazon S3."),
    used("backup.s3.cafile", Path, Optional("/etc/ssl/s3-ca.pem"), "Certificate authority of that service. Default: those of the system."),
    // ---- notify
    used("notify.haproxy.socket", List, Required("/run/haproxy/admin.sock"), "HAProxy's runtime socket (`stats socket ... level admin`): a path or host:port, or a list of them. Servers are marked up or down through it when the primary changes. Without this section, HAProxy relies on its health checks.").fixed(),
    used("notify.haproxy.backend", Text, Default("primary"), "Backend or listen section whose servers are named after the members.").fixed(),
    used("notify.pgbouncer.address", List, Required("127.0.0.1:6432"), "Address or Unix-domain socket directory of PgBouncer, or a list of them. PgBouncer is paused during a switchover, a restart of the primary and a cutover, and is monitored. Without this section, PgBouncer is not notified.").fixed(),
    used("notify.pgbouncer.username", Text, Default("pgbouncer"), "A user listed in PgBouncer's admin_users.").fixed(),
    used("notify.pgbouncer.password", Secret, Optional("console-secret"), "Password of this user.").fixed(),
    used("notify.pgbouncer.auth_query", Flag, Default("false"), "Whether PgBouncer runs on this node as set up by `matriarch init --pgbouncer`. The role pgbouncer_auth and the function of its auth_query are then created in a new or restored cluster, and are tested through PgBouncer.").fixed(),
    used("notify.pgbouncer.databases", List, Optional("[app]"), "Databases to pause. Default: all.").fixed(),
    used("notify.pgbouncer.hosts_file", Path, Optional("/etc/pgbouncer/primary.ini"), "File for `%include` in pgbouncer.ini. Matriarch writes the primary's host for these databases to it and reloads PgBouncer. If not set, PgBouncer's hosts are not changed.").fixed(),
    // ---- raft
    used("raft.self_addr", Address, Required("10.0.0.11:2222"), "Address at which the other nodes reach this node's peer port. If not set, the node is a non-voting member and does not listen for peer connections.").fixed(),
    used("raft.bind_addr", Address, Optional("0.0.0.0:2222"), "Address on which the peer port listens. Default: self_addr.").fixed(),
    used("raft.partner_addrs", List, Optional("[10.0.0.12:2222, 10.0.0.13:2222]"), "Peer addresses of the other nodes. The list may include this node's own address. Without raft.password, a certificate for one of these hosts admits a peer; for that purpose, a reload applies a change.").fixed(),
    used("raft.data_dir", Path, Optional("/var/lib/matriarch/node1"), "Directory of the Raft log; must be outside PostgreSQL's directories. Default: /var/lib/matriarch/<name>.").fixed(),
    used("raft.password", Secrets, Optional("a-long-secret"), "Secret shared by all nodes. Required unless certfile, keyfile and cafile are set or all addresses are loopback addresses. During rotation, set it to a list of the old and the new secret; both are accepted."),
    used("raft.certfile", Pem(Certificate), Optional("/etc/matriarch/node1.crt"), "This node's certificate (PEM) for mutual TLS. The name in the certificate must be the node's name.").fixed(),
    used("raft.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/node1.key"), "Private key (PEM) of the certificate.").fixed(),
    used("raft.cafile", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "Certificate (PEM) of the CA that signed the node certificates.").fixed(),
    used("raft.crlfile", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Certificate revocation list of the CA (PEM); a peer with a revoked certificate is rejected.").fixed(),
    used("raft.heartbeat_interval", Duration, Default("50ms"), "Interval between heartbeats of the Raft leader; must be less than a third of election_min.").fixed(),
    used("raft.election_min", Duration, Default("200ms"), "Minimum election timeout. A Raft election starts after election_max without a heartbeat, plus a random timeout between election_min and election_max.").fixed(),
    used("raft.election_max", Duration, Default("400ms"), "Maximum election timeout. ttl must be greater than 3 * election_max + report_interval + 500 ms.").fixed(),
    other("raft.min_timeout|max_timeout|connection_timeout|append_entries_period|connection_retry_time|leader_fallback_timeout", Any, IgnoredGroup("Raft timing is configured with heartbeat_interval, election_min and election_max")),
    // ---- restapi
    used("restapi.listen", Address, Optional("0.0.0.0:8008"), "Address on which the REST API listens. Default: the host of raft.self_addr, port 8008."),
    used("restapi.connect_address", Address, Optional("10.0.0.11:8008"), "Address at which other nodes and clients reach the REST API. Default: listen, or the host of raft.self_addr if listen is 0.0.0.0."),
    used("restapi.authentication.username", Text, Optional("operator"), "User name required for unsafe methods (POST, PUT, PATCH, DELETE)."),
    used("restapi.authentication.password", Secrets, Optional("api-secret"), "Password of this user. During rotation, set it to a list of the old and the new password; both are accepted."),
    used("restapi.certfile", Pem(Certificate), Optional("/etc/matriarch/api.crt"), "Server certificate (PEM). Setting it enables TLS for the REST API."),
    used("restapi.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/api.key"), "Private key (PEM) of the certificate. Default: read from certfile."),
    used("restapi.keyfile_password", Secret, Optional("key-secret"), "Password of the private key."),
    used("restapi.cafile", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificates (PEM) for verifying client certificates."),
    used("restapi.crlfile", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Certificate revocation list (PEM); a client with a revoked certificate is rejected."),
    used("restapi.verify_client", Choice(&["none", "optional", "required"]), Default("none"), "When a client certificate is required. none: never; optional: for unsafe methods; required: for all requests."),
    used("restapi.http_extra_headers", Table, Optional("{X-Frame-Options: SAMEORIGIN}"), "Headers added to every response."),
    used("restapi.https_extra_headers", Table, Optional("{Strict-Transport-Security: max-age=31536000}"), "Headers added to every response sent over TLS."),
    used("restapi.server_tokens", Choice(&["original", "minimal", "productonly"]), Default("original"), "Amount of detail in the Server header; productonly omits the version."),
    used("restapi.allowlist", List, Optional("[10.0.0.0/24]"), "Hosts, addresses and networks that may use unsafe methods. If not set, no allow list is applied."),
    used("restapi.allowlist_include_members", Flag, Default("false"), "Whether the addresses of the cluster members are added to the allow list."),
    used("restapi.ciphers", Text, Optional("ECDHE-RSA-AES256-GCM-SHA384:TLS_AES_256_GCM_SHA384"), "Allowed cipher suites, in OpenSSL's cipher list format. A list without TLS 1.3 suites restricts only TLS 1.2."),
    other("restapi.request_queue_size", Any, Ignored(OWN_SERVER)),
    other("restapi.thread_pool_size", Any, Ignored(OWN_SERVER)),
    // ---- ctl
    used("ctl.authentication.username", Text, Optional("operator"), "User name that the command-line client sends. Default: restapi.authentication.username."),
    used("ctl.authentication.password", Secrets, Optional("api-secret"), "Password of this user, or a list of the old and the new password during rotation."),
    used("ctl.insecure", Flag, Default("false"), "Whether to skip verification of the REST API's certificate."),
    used("ctl.cacert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificates (PEM) for verifying the REST API's certificate."),
    used("ctl.certfile", Pem(Certificate), Optional("/etc/matriarch/api.crt"), "Client certificate (PEM) of the command-line client."),
    used("ctl.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/api.key"), "Private key (PEM) of the certificate."),
    used("ctl.keyfile_password", Secret, Optional("key-secret"), "Password of the private key."),
    // ---- postgresql
    other("postgresql.name", Text, OldName("name")),
    used("postgresql.listen", Text, Required("0.0.0.0:5432"), "Addresses and port on which PostgreSQL listens: address[,address]:port.").fixed().variable(),
    used("postgresql.proxy_address", Address, Optional("10.0.0.11:6432"), "Address of a connection pooler (PgBouncer) in front of this node's PostgreSQL. Only reported, as proxy_url. Cannot be combined with the built-in proxy.").variable(),
    used("postgresql.connect_address", Address, Optional("10.0.0.11:5432"), "Address at which other nodes and clients reach PostgreSQL. Default: listen, or the host of raft.self_addr if listen is 0.0.0.0.").variable(),
    used("postgresql.data_dir", Path, Required("/var/lib/postgresql/17/cluster1"), "PostgreSQL data directory. It is initialized if it is empty or does not exist.").fixed().variable(),
    used("postgresql.config_dir", Path, Optional("/etc/postgresql/17/cluster1"), "Directory of PostgreSQL's configuration files. Default: data_dir.").fixed().variable(),
    used("postgresql.bin_dir", Path, Optional("/usr/lib/postgresql/17/bin"), "Directory of the PostgreSQL binaries. Default: PATH, or else the newest installation found.").fixed().variable(),
    used("postgresql.bin_name.pg_ctl|initdb|pg_controldata|pg_basebackup|postgres|pg_isready|pg_rewind|pg_waldump", Text, Optional("pg_ctl"), "Alternative file name of this binary.").fixed(),
    used("postgresql.pgpass", Path, Optional("/var/lib/postgresql/pgpass-node1"), "Password file that Matriarch generates and overwrites. Default: ~/pgpass-<name>; when running as root, in the parent directory of data_dir.").variable(),
    used("postgresql.database", Text, Default("postgres"), "Database that Matriarch connects to."),
    used("postgresql.use_unix_socket", Flag, Default("false"), "Whether local connections use the Unix-domain socket instead of TCP."),
    other("postgresql.use_unix_socket_repl", Any, Ignored("postgresql.use_unix_socket applies to all local connections")),
    used("postgresql.authentication.superuser|replication|rewind.username", Text, Required("postgres"), "Role name. superuser is used for administration, replication for streaming, and rewind for pg_rewind (default: the superuser). The roles are created at bootstrap."),
    used("postgresql.authentication.superuser|replication|rewind.password", Secret, Optional("a-secret"), "Password of the role. If not set, the server must accept the role without one, for example by trust or certificate authentication."),
    used("postgresql.authentication.superuser|replication|rewind.sslmode", Choice(SSLMODES), Optional("prefer"), "libpq's sslmode."),
    used("postgresql.authentication.superuser|replication|rewind.sslkey", Pem(PrivateKey), Optional("/etc/matriarch/pg.key"), "Private key of the client certificate."),
    used("postgresql.authentication.superuser|replication|rewind.sslpassword", Secret, Optional("key-secret"), "Password of the private key."),
    used("postgresql.authentication.superuser|replication|rewind.sslcert", Pem(Certificate), Optional("/etc/matriarch/pg.crt"), "Client certificate of the role."),
    used("postgresql.authentication.superuser|replication|rewind.sslrootcert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificates for verifying the server's certificate."),
    used("postgresql.authentication.superuser|replication|rewind.sslcrl", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Certificate revocation list."),
    used("postgresql.authentication.superuser|replication|rewind.sslcrldir", Path, Optional("/etc/matriarch/crl"), "Directory of certificate revocation lists."),
    used("postgresql.authentication.superuser|replication|rewind.sslnegotiation", Choice(&["postgres", "direct"]), Optional("postgres"), "libpq's sslnegotiation."),
    used("postgresql.authentication.superuser|replication|rewind.gssencmode", Choice(&["disable", "prefer", "require"]), Optional("prefer"), "libpq's gssencmode."),
    used("postgresql.authentication.superuser|replication|rewind.channel_binding", Choice(&["disable", "prefer", "require"]), Optional("prefer"), "libpq's channel_binding."),
    other("postgresql.superuser.username", Text, OldName("postgresql.authentication.superuser")),
    other("postgresql.superuser.password", Secret, OldName("postgresql.authentication.superuser")),
    other("postgresql.replication.username", Text, OldName("postgresql.authentication.replication")),
    other("postgresql.replication.password", Secret, OldName("postgresql.authentication.replication")),
    used("postgresql.parameters", Table, Optional("{shared_buffers: 4GB}"), "Server parameters for this node. Parameters that must be the same on all nodes (max_connections, ...) belong in bootstrap.dcs."),
    used("postgresql.pg_hba", List, Optional("[\"host all all 10.0.0.0/24 scram-sha-256\"]"), "Complete contents of pg_hba.conf, which Matriarch then generates. The address {members} stands for the addresses of all members. Rules that would lock out the daemon or replication are refused. If not set, the file is not modified."),
    used("postgresql.pg_ident", List, Optional("[\"map os-user db-user\"]"), "Complete contents of pg_ident.conf, which Matriarch then generates. If not set, the file is not modified."),
    used("postgresql.recovery_conf", Table, Optional("{restore_command: cp /archive/%f %p}"), "Recovery parameters for a standby. Recovery targets and connection settings are managed by Matriarch."),
    used("postgresql.basebackup", Options, Optional("[checkpoint: fast, max-rate: 100M]"), "Options for pg_basebackup."),
    used("postgresql.rewind", Options, Optional("[debug]"), "Options for pg_rewind."),
    used("postgresql.custom_conf", Path, Optional("/etc/postgresql/custom.conf"), "Configuration file to include instead of postgresql.base.conf."),
    used("postgresql.use_pg_rewind", Flag, Optional("true"), "Overrides bootstrap.dcs.postgresql.use_pg_rewind on this node."),
    used("postgresql.remove_data_directory_on_rewind_failure", Flag, Optional("true"), "Overrides the key of the same name in bootstrap.dcs.postgresql on this node."),
    used("postgresql.remove_data_directory_on_diverged_timelines", Flag, Optional("true"), "Overrides the key of the same name in bootstrap.dcs.postgresql on this node."),
    used("postgresql.pg_ctl_timeout", Number(1, 86_400), Optional("60"), "Overrides bootstrap.dcs.postgresql.pg_ctl_timeout on this node. Seconds."),
    used("postgresql.callbacks.on_start|on_stop|on_restart|on_reload|on_role_change", Command, Optional("/usr/local/bin/notify.sh"), "Callback command, run with the action, the role and the scope as arguments. A new callback terminates one that is still running."),
    used("postgresql.pre_promote", Command, Optional("/usr/local/bin/may-i.sh"), "Command to run before promotion. If its exit status is not 0, another member is chosen."),
    used("postgresql.dynamic_commands", Flag, Default("true"), "Whether the dynamic configuration may set anything on this node, including callbacks, archive_command, shared_preload_libraries and pg_hba. false: it may set only parameters on a built-in allow list, none of which names a file, a library or a command or affects authentication; all others belong in this file.").fixed(),
    used("postgresql.upstream_hosts", List, Optional("[10.2.0.21, 10.2.0.22, 10.2.0.23]"), "With dynamic_commands: false, the hosts that standby_cluster.host may name, besides those of bootstrap.dcs.standby_cluster.host in this file. Names are compared, not resolved."),
    used("postgresql.before_stop", Command, Optional("/usr/local/bin/drain.sh"), "Command to run before a clean shutdown, with a timeout of one minute. Its exit status is ignored."),
    used("postgresql.create_replica_methods", List, Default("basebackup"), "Methods for creating a replica, tried in this order. Each method other than basebackup is defined in a section of the same name under postgresql. `command`: run with --scope, --role, --datadir, --connstring and the section's other keys as options; `no_params: true`: pass no options; `keep_data: true`: keep the existing data directory for the command; `no_leader: true`: the method works without a primary."),
    other("postgresql.create_replica_method", List, OldName("postgresql.create_replica_methods")),
    other("postgresql.use_slots", Any, Ignored("it is a cluster-wide setting. Hint: use bootstrap.dcs.postgresql.use_slots")),
    other("postgresql.krbsrvname", Text, Ignored(NOT_YET)),
    // ---- bootstrap
    used("bootstrap.initdb", Options, Optional("[encoding: UTF8, data-checksums]"), "Options for initdb. Only a node that has a bootstrap section may bootstrap a new cluster."),
    used("bootstrap.pg_hba", List, Optional("[host all all 10.0.0.0/24 scram-sha-256]"), "Lines for the new cluster's pg_hba.conf."),
    other("bootstrap.users", Any, Ignored("Patroni 4 does not create users either. Hint: create roles in bootstrap.post_bootstrap")),
    used("bootstrap.from_backup", Text, Optional("latest"), "Creates the cluster from backup.repository, with its last dynamic configuration. The value is the recovery target: latest, a time with a UTC offset, an LSN, or the name of a restore point."),
    used("bootstrap.method", Text, Default("initdb"), "How the new cluster is initialized: with initdb, or from a backup with a method defined in a section of the same name under bootstrap. `command`: run with --scope, --datadir and the section's other keys as options; `no_params: true`: pass no options; `recovery_conf`: the recovery target and `restore_command`; `keep_existing_recovery_conf: true`: keep the recovery settings written by the command. See docs/backup.md for point-in-time recovery."),
    used("bootstrap.post_bootstrap", Command, Optional("/usr/local/bin/roles.sh"), "Command to run once after bootstrap, with a connection string as its argument. If its exit status is not 0, the bootstrap is aborted."),
    other("bootstrap.post_init", Command, OldName("bootstrap.post_bootstrap")),
];

/// The rows after those of `settings_table`.
#[rustfmt::skip] // one row per line
const AFTER_SETTINGS: &[Key] = &[
    // ---- bootstrap.dcs: old names and sections
    other("bootstrap.dcs.permanent_slots|permanent_replication_slots", Any, OldName("bootstrap.dcs.slots")),
    other("bootstrap.dcs.sync_standby_timeout", Seconds, OldName("bootstrap.dcs.synchronous_standby_timeout")),
    other("bootstrap.dcs.master_start_timeout", Seconds, OldName("bootstrap.dcs.primary_start_timeout")),
    other("bootstrap.dcs.master_stop_timeout", Seconds, OldName("bootstrap.dcs.primary_stop_timeout")),
    used("bootstrap.dcs.postgresql.use_pg_rewind", Flag, Default("false"), "Whether a former primary rejoins with pg_rewind, where possible, instead of a new base backup."),
    used("bootstrap.dcs.postgresql.use_slots", Flag, Default("true"), "Whether to keep a replication slot for each member on the primary and on every promotable standby."),
    used("bootstrap.dcs.postgresql.remove_data_directory_on_rewind_failure", Flag, Optional("true"), "Action after pg_rewind fails. false: the member does not rejoin. Otherwise it is reinitialized: the data directory is moved aside and removed once the new copy is complete."),
    used("bootstrap.dcs.postgresql.remove_data_directory_on_diverged_timelines", Flag, Optional("true"), "Action for a diverged timeline. true: reinitialize the member without trying pg_rewind; false: never reinitialize it automatically. If not set, it is reinitialized when it cannot be rewound."),
    used("bootstrap.dcs.postgresql.pg_ctl_timeout", Number(1, 86_400), Default("60"), "Timeout for starting or stopping PostgreSQL. Seconds."),
    used("bootstrap.dcs.postgresql.parameters", Table, Optional("{max_connections: 200}"), "Server parameters for all nodes."),
    used("bootstrap.dcs.postgresql.recovery_conf", Table, Optional("{restore_command: cp /archive/%f %p}"), "Recovery parameters for all standbys."),
    used("bootstrap.dcs.postgresql.pg_hba", List, Optional("[\"host all all 10.0.0.0/24 scram-sha-256\"]"), "Complete contents of pg_hba.conf on all nodes. If not set, the file is not modified."),
    used("bootstrap.dcs.postgresql.pg_ident", List, Optional("[\"map os-user db-user\"]"), "Complete contents of pg_ident.conf on all nodes. If not set, the file is not modified."),
    used("bootstrap.dcs.postgresql.callbacks.on_start|on_stop|on_restart|on_reload|on_role_change", Command, Optional("/usr/local/bin/notify.sh"), "Callback command for nodes that do not set postgresql.callbacks."),
    used("bootstrap.dcs.postgresql.pre_promote", Command, Optional("/usr/local/bin/may-i.sh"), "Default for nodes that do not set postgresql.pre_promote."),
    used("bootstrap.dcs.postgresql.before_stop", Command, Optional("/usr/local/bin/drain.sh"), "Default for nodes that do not set postgresql.before_stop."),
    used("bootstrap.dcs.postgresql.basebackup", Options, Optional("[checkpoint: fast]"), "Options for pg_basebackup on nodes that do not set postgresql.basebackup."),
    used("bootstrap.dcs.postgresql.rewind", Options, Optional("[debug]"), "Options for pg_rewind on nodes that do not set postgresql.rewind."),
    other("proxy.tls", Any, Ignored("the proxy always terminates TLS. Hint: remove the key")),
    other("proxy.pool_mode|pool_size|default_pool_size|max_server_connections|max_pinned_connections|query_wait_timeout|pin_on_unknown_code|debug_always_release", Any, Ignored("the proxy no longer pools connections; PgBouncer does. Hint: remove the key")),
    other("bootstrap.dcs.postgresql.connect_address|proxy_address|listen|config_dir|data_dir|pgpass|authentication|bin_dir|bin_name|database|custom_conf|use_unix_socket|use_unix_socket_repl|krbsrvname", Any, Ignored(NODE_ONLY)),
    used("bootstrap.dcs.postgresql.create_replica_methods", List, Optional("[pgbackrest, basebackup]"), "Default for nodes that do not set postgresql.create_replica_methods. A method may be defined in either section."),
    other("bootstrap.dcs.postgresql.create_replica_method", List, OldName("bootstrap.dcs.postgresql.create_replica_methods")),
    used("bootstrap.dcs.standby_cluster.host", Text, Optional("10.1.0.11"), "Host of the remote primary from which this cluster replicates as a read-only standby cluster; separate multiple hosts with commas. To change the role of a running cluster, see docs/standby-cluster.md."),
    used("bootstrap.dcs.standby_cluster.port", Text, Optional("5432"), "Port of the remote primary."),
    used("bootstrap.dcs.standby_cluster.primary_slot_name", Text, Optional("site_b"), "Replication slot on the remote primary. If not set, no slot is used."),
    used("bootstrap.dcs.standby_cluster.restore_command", Command, Optional("cp /archive/%f %p"), "Command that restores WAL from the remote cluster's archive, in addition to or instead of streaming."),
    used("bootstrap.dcs.standby_cluster.archive_cleanup_command", Command, Optional("pg_archivecleanup /archive %r"), "PostgreSQL's archive_cleanup_command on the standby leader."),
    used("bootstrap.dcs.standby_cluster.recovery_min_apply_delay", Text, Optional("1h"), "PostgreSQL's recovery_min_apply_delay on the standby leader."),
    used("bootstrap.dcs.standby_cluster.create_replica_methods", List, Optional("[pgbackrest, basebackup]"), "Methods for creating the standby leader's initial copy of the data."),
    other("bootstrap.dcs.max_timelines_history|primary_race_backoff", Any, Ignored(NOT_YET)),
    // ---- tags
    used("tags.nofailover", Flag, Default("false"), "Never promote this member."),
    used("tags.failover_priority", Number(i64::MIN, i64::MAX), Optional("1"), "Among candidates at the same WAL position, the one with the higher priority is promoted; 0 is equivalent to nofailover. Default: 1."),
    used("tags.noloadbalance", Flag, Default("false"), "Return 503 from /replica, so that load balancers exclude this member."),
    used("tags.clonefrom", Flag, Default("false"), "Prefer this member as the source of base backups."),
    used("tags.nosync", Flag, Default("false"), "Never use this member as a synchronous standby."),
    used("tags.sync_priority", Number(i64::MIN, i64::MAX), Optional("1"), "Members with a higher priority are preferred as synchronous standbys; 0 is equivalent to nosync. Default: 1."),
    used("tags.replicatefrom", Text, Optional("node2"), "Stream from the named member instead of the primary, as long as that member is itself streaming."),
    used("tags.nostream", Flag, Default("false"), "Do not use streaming replication. This member receives WAL only through restore_command and is never promoted."),
    // ---- watchdog
    used("watchdog.mode", Choice(&["off", "automatic", "required"]), Default("automatic"), "off: do not use a watchdog; automatic: use it if available; required: this node cannot become primary without it. The watchdog is off without this section."),
    used("watchdog.device", Path, Default("/dev/watchdog"), "Path of the watchdog device."),
    used("watchdog.safety_margin", Number(-1, 300), Default("5"), "Number of seconds by which the watchdog timeout is shorter than ttl. With -1, or if less than one second would remain, the timeout is half of ttl."),
    used("watchdog.driver", Choice(&["default", "testing"]), Default("default"), "default: the Linux watchdog interface; testing: the text protocol of Patroni's test driver, written to a pipe."),
    // ---- log
    used("log.level", Choice(&["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "NOTSET", "WARN", "FATAL"]), Default("INFO"), "Minimum severity of logged messages."),
    used("log.loggers", Table, Optional("{matriarch.api: WARNING}"), "Log levels for individual Matriarch modules."),
    used("log.type", Choice(&["plain", "json"]), Default("plain"), "Log output format: plain text or JSON."),
    used("log.format", Line, Optional("'%(asctime)s %(levelname)s: %(message)s'"), "Format of a log line, in the syntax of Python's logging module. Default: the value shown here. For JSON, a list of fields such as [asctime, {levelname: level}, message]."),
    used("log.dateformat", Text, Optional("'%Y-%m-%d %H:%M:%S'"), "Timestamp format, in strftime syntax. Default: as in 2026-11-21 11:06:05,123."),
    used("log.static_fields", Table, Optional("{app: cluster1}"), "Fields added to every JSON log line."),
    used("log.max_queue_size", Number(1, 1_000_000), Default("1000"), "Maximum number of log lines waiting to be written. Further lines are counted and dropped."),
    used("log.dir", Path, Optional("/var/log/matriarch"), "Directory of the log file, patroni.log. If not set, messages go to standard error."),
    used("log.file_num", Number(0, 10_000), Default("4"), "Number of rotated log files to keep."),
    used("log.file_size", Bytes, Default("25000000"), "Size at which the log file is rotated. Bytes."),
    used("log.mode", Text, Optional("0640"), "Permissions of the log files, in octal. Default: determined by the umask."),
    other("log.traceback_level", Any, Ignored("Matriarch does not log tracebacks")),
    other("log.deduplicate_heartbeat_logs", Any, Ignored("Matriarch does not log heartbeat messages")),
];

/// Compares a path with a row's path.
fn matches(pattern: &'static str, path: &[&str]) -> Match {
    let mut segments = pattern.split('.');
    for name in path {
        match segments.next() {
            Some(segment) if segment.split('|').any(|word| word == *name) => {}
            _ => return Match::No,
        }
    }
    segments.next().map_or(Match::Whole, Match::Inside)
}

/// The result of comparing a path with a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Match {
    /// They differ.
    No,
    /// The row is below the path; contains the next segment.
    Inside(&'static str),
    /// They are equal.
    Whole,
}

/// The row for a path.
pub(crate) fn find(path: &str) -> Option<&'static Key> {
    let names: Vec<&str> = path.split('.').collect();
    KEYS.iter().find(|key| matches(key.path, &names) == Match::Whole)
}

/// The type of the key at a path.
pub(crate) fn kind(path: &str) -> Kind {
    find(path).map_or(Any, |key| key.kind)
}

/// The old names of the key at a path.
pub(crate) fn old_names(path: &str) -> impl Iterator<Item = String> {
    let rows = KEYS
        .iter()
        .filter(move |key| matches!(key.support, OldName(new) if new == path));
    rows.flat_map(|key| spelled_out(key.path))
}

/// Every path of the table with its row.
pub(crate) fn all() -> impl Iterator<Item = (String, &'static Key)> {
    KEYS.iter()
        .flat_map(|key| spelled_out(key.path).into_iter().map(move |path| (path, key)))
}

/// The path of `name` in the section at `path`, which is empty for the root.
pub(crate) fn join(path: &str, name: &str) -> String {
    match path {
        "" => name.to_owned(),
        _ => format!("{path}.{name}"),
    }
}

/// The names in the section at a path; none if it is not a section.
pub(crate) fn children(path: &str) -> Vec<&'static str> {
    let path: Vec<&str> = path.split_terminator('.').collect();
    let mut names: Vec<&'static str> = Vec::new();
    for key in KEYS.iter() {
        if let Match::Inside(segment) = matches(key.path, &path) {
            names.extend(segment.split('|'));
        }
    }
    names.dedup();
    names
}

/// All paths of a row, with its alternatives expanded.
pub(crate) fn spelled_out(pattern: &'static str) -> Vec<String> {
    pattern.split('.').fold(vec![String::new()], |paths, segment| {
        let longer = |path| segment.split('|').map(move |name| join(path, name));
        paths.iter().map(String::as_str).flat_map(longer).collect()
    })
}
