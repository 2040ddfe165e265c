//! The table of all keys of a node file: type, default, meaning, and whether each is supported.
//!
//! The check for unknown keys, the defaults, old names, the environment variables, the keys that need a restart, the lists of secrets and of PEM files, and
//! `configs/reference.yaml` are all derived from it. In a path, `a|b` stands for either name.

use super::model::PemContent;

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

const fn used(path: &'static str, kind: Kind, presence: Presence, doc: &'static str) -> Key {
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
    Address, Any, Bytes, Choice, Duration, Flag, Line, List, Number, Options, Path, Pem, Seconds, Secret,
    Secrets, Table, Text,
};
use PemContent::{Certificate, PrivateKey, Revocations};
use Presence::{Default, Optional, Required};
use Support::{Ignored, IgnoredGroup, OldName, Store};

const NODE_ONLY: &str = "it is read from the node's own postgresql section only";
const NOT_YET: &str = "it is not built yet";
const OWN_SERVER: &str = "it tunes Patroni's own server";
const SSLMODES: &[&str] = &[
    "disable",
    "allow",
    "prefer",
    "require",
    "verify-ca",
    "verify-full",
];

/// The table, in the order of `configs/reference.yaml`.
#[rustfmt::skip] // a row is a line
pub(crate) const KEYS: &[Key] = &[
    used("scope", Text, Required("cluster1"), "The cluster's name, the same on every node; also PostgreSQL's cluster_name.").fixed().variable(),
    used("name", Text, Required("node1"), "This node's name, unique in the cluster; also its application_name as a standby.").fixed().variable(),
    used("namespace", Text, Default("/service"), "Kept for Patroni's sake: nothing is stored under it.").variable(),
    other("thread_pool_size", Any, Ignored(OWN_SERVER)),
    other("thread_stack_size", Any, Ignored(OWN_SERVER)),
    other("etcd|etcd3|consul|zookeeper|exhibitor|kubernetes|citus", Any, Store),
    // ---- proxy
    used("proxy.listen", Text, Default("0.0.0.0"), "The address that the built-in proxy listens on. Without this section there is no proxy; `proxy: {}` is one with all defaults."),
    used("proxy.rw", Text, Default("5000"), "The port, or host:port, that leads to the primary."),
    used("proxy.ro", Text, Default("5001"), "The port, or host:port, that leads to the replica with the fewest connections."),
    used("proxy.hold_timeout", Seconds, Default("10s"), "How long a new connection waits while there is no primary, or nothing to read from, before it is refused."),
    used("proxy.handshake_timeout", Seconds, Default("10s"), "How long a client may take to say what it wants."),
    used("proxy.max_lag", Bytes, Optional("16MB"), "Replicas that are further behind get no new readers. Default: no limit."),
    used("proxy.ro_on_primary", Flag, Default("true"), "Whether readers are led to the primary where no replica is fit."),
    used("proxy.max_connections", Number(1, 1_000_000), Default("10000"), "Clients of this node's proxy at a time."),
    used("proxy.max_connections_per_client", Number(0, 1_000_000), Default("0"), "The same for one client address; 0 is no limit."),
    used("proxy.auth_file", Path, Optional("/etc/matriarch/userlist.txt"), "Users and their passwords, `\"user\" \"password\"` in each line as in pgBouncer's file of that name. Sessions that rest are taken to the new primary, logged in as the user that they are; whoever logs in by SCRAM, md5 or a password needs no line here."),
    used("proxy.tls", Choice(&["terminate", "passthrough"]), Default("terminate"), "Where clients' encryption ends. `terminate`: at the proxy, with its certificate, so that encrypted sessions are moved to the new primary too. `passthrough`: at the server; the proxy reads nothing and moves nothing. Users who log in with client certificates need that."),
    used("proxy.certfile", Pem(Certificate), Optional("/etc/matriarch/proxy.crt"), "The certificate (PEM) that clients of the proxy are shown. Default: the one of this node's PostgreSQL (`ssl_cert_file`), where `ssl` is on."),
    used("proxy.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/proxy.key"), "Its private key (PEM). Default: it is in the same file."),
    used("proxy.keyfile_password", Secret, Optional("key-secret"), "The password of that key."),
    used("proxy.sslmode", Choice(&["disable", "require", "verify-ca", "verify-full"]), Optional("verify-full"), "libpq's sslmode for connections to servers. Default: the server connection of a TLS client must be encrypted, and is verified if a CA is known (see sslrootcert); that of any other client is not encrypted, so `hostssl` in pg_hba.conf keeps its meaning."),
    used("proxy.sslrootcert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "The CA of the servers' certificates (PEM); verify-ca and verify-full need it. Default, if sslmode is not set either: the sslrootcert under postgresql.authentication."),
    used("proxy.move_sessions", Choice(&["always", "switchover", "never"]), Default("always"), "When idle sessions are moved to the next primary. `always`: also after a failover, when the old server cannot be asked for their state. `switchover`: only if the old server has reported their state. `never`: they end with SQLSTATE 57P01."),
    used("proxy.proxy_protocol", List, Optional("[10.0.0.5]"), "Balancers in front, by address or network: their connections begin with the PROXY protocol, version 2, which says whose they are."),
    used("proxy.allow_superusers", Flag, Default("false"), "Whether superusers may come from other machines than the proxy's own: pg_hba.conf sees the proxy's address in place of theirs."),
    used("proxy.allow_replication", Flag, Default("false"), "The same for replication connections."),
    used("proxy.authentication.username", Text, Optional("proxy"), "As whom the proxy asks servers. Default: the superuser. A role with pg_monitor can ask what standbys have; it cannot read how users log in: then clients that encrypt and log in by SCRAM need `tls: passthrough`, and only sessions of users in auth_file are moved."),
    used("proxy.authentication.password", Secret, Optional("a-secret"), "Its password."),
    // ---- vip
    used("vip.address", Text, Required("10.0.0.100/24"), "The virtual address, with the length of its network's prefix. Without this section there is none.").fixed(),
    used("vip.interface", Text, Required("eth0"), "The network interface that carries it.").fixed(),
    used("vip.role", Choice(&["primary", "proxy"]), Default("primary"), "Which node holds the virtual IP: the primary, while it accepts writes; or one node with a running built-in proxy, regardless of its role. The same on every node.").fixed(),
    // ---- notify
    used("notify.haproxy.socket", List, Required("/run/haproxy/admin.sock"), "HAProxy's runtime socket (`stats socket ... level admin`), a path or host:port, or a list of them: servers are marked up and down there as the primary changes. Without this section HAProxy finds out by its checks.").fixed(),
    used("notify.haproxy.backend", Text, Default("primary"), "The backend or listen section whose servers carry the members' names.").fixed(),
    used("notify.pgbouncer.address", List, Required("127.0.0.1:6432"), "Where pgBouncer listens, or the directory of its unix socket, or a list of them: it is paused during a switchover and resumed after it. Without this section pgBouncer is not notified.").fixed(),
    used("notify.pgbouncer.username", Text, Default("pgbouncer"), "One of its admin_users.").fixed(),
    used("notify.pgbouncer.password", Secret, Optional("console-secret"), "The password of that user.").fixed(),
    used("notify.pgbouncer.databases", List, Optional("[app]"), "The databases that are paused. Default: all.").fixed(),
    used("notify.pgbouncer.hosts_file", Path, Optional("/etc/pgbouncer/primary.ini"), "A file for `%include` in pgbouncer.ini: written with the primary's host for these databases, and reloaded. Absent, pgBouncer's hosts are left alone.").fixed(),
    // ---- raft
    used("raft.self_addr", Address, Required("10.0.0.11:2222"), "This node's peer address, as its partners reach it. Without it the node takes part without a vote, and listens for no peers.").fixed(),
    used("raft.bind_addr", Address, Optional("0.0.0.0:2222"), "Where the peer port listens when that is not self_addr.").fixed(),
    used("raft.partner_addrs", List, Optional("[10.0.0.12:2222, 10.0.0.13:2222]"), "The peer addresses of the other nodes; the node's own may be among them.").fixed(),
    used("raft.data_dir", Path, Optional("/var/lib/matriarch/node1"), "Where the Raft log lives, outside of PostgreSQL's directories. Default: /var/lib/matriarch/<name>.").fixed(),
    used("raft.password", Secrets, Optional("a-long-secret"), "The secret shared by all nodes. Needed, or the three certificate files, unless every address is loopback. While it is changed, a list of the old one and the new one: both are valid."),
    used("raft.certfile", Pem(Certificate), Optional("/etc/matriarch/node1.crt"), "This node's certificate (PEM) for mutual TLS; the name in it is the node's name.").fixed(),
    used("raft.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/node1.key"), "Its private key (PEM).").fixed(),
    used("raft.cafile", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "The authority that signed every node's certificate (PEM).").fixed(),
    used("raft.crlfile", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Certificate revocation list of the CA (PEM); a peer with a revoked certificate is rejected.").fixed(),
    used("raft.heartbeat_interval", Duration, Default("50ms"), "How often the Raft leader beats; less than a third of election_min.").fixed(),
    used("raft.election_min", Duration, Default("200ms"), "Shortest silence after which another leader is elected.").fixed(),
    used("raft.election_max", Duration, Default("400ms"), "Longest such silence; three of them, report_interval and 500 ms must fit into ttl.").fixed(),
    other("raft.min_timeout|max_timeout|connection_timeout|append_entries_period|connection_retry_time|leader_fallback_timeout", Any, IgnoredGroup("our Raft timings are heartbeat_interval, election_min and election_max")),
    // ---- restapi
    used("restapi.listen", Address, Optional("0.0.0.0:8008"), "Where the REST API listens. Default: the host of raft.self_addr, port 8008."),
    used("restapi.connect_address", Address, Optional("10.0.0.11:8008"), "Where others reach it. Default: listen, or the host of raft.self_addr when listen is 0.0.0.0."),
    used("restapi.authentication.username", Text, Optional("operator"), "User name asked of verbs that change something."),
    used("restapi.authentication.password", Secrets, Optional("api-secret"), "Its password. While it is changed, a list of the old one and the new one: both are valid."),
    used("restapi.certfile", Pem(Certificate), Optional("/etc/matriarch/api.crt"), "Certificate (PEM); with it the API speaks TLS."),
    used("restapi.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/api.key"), "Its private key (PEM); absent, it is looked for in certfile."),
    used("restapi.keyfile_password", Secret, Optional("key-secret"), "Password of the private key."),
    used("restapi.cafile", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "Authorities that may have signed a client's certificate."),
    used("restapi.crlfile", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Client certificates that these authorities have revoked (PEM); whoever shows one is refused."),
    used("restapi.verify_client", Choice(&["none", "optional", "required"]), Default("none"), "Whose certificates are asked for: nobody's, those of unsafe verbs, everybody's."),
    used("restapi.http_extra_headers", Table, Optional("{X-Frame-Options: SAMEORIGIN}"), "Headers added to every answer."),
    used("restapi.https_extra_headers", Table, Optional("{Strict-Transport-Security: max-age=31536000}"), "Headers added to every answer over TLS."),
    used("restapi.server_tokens", Choice(&["original", "minimal", "productonly"]), Default("original"), "What the Server header tells."),
    used("restapi.allowlist", List, Optional("[10.0.0.0/24]"), "Hosts, addresses and networks that may use unsafe verbs; absent, all may."),
    used("restapi.allowlist_include_members", Flag, Default("false"), "Whether the members' own addresses are on that list."),
    used("restapi.ciphers", Text, Optional("ECDHE-RSA-AES256-GCM-SHA384:TLS_AES_256_GCM_SHA384"), "The only cipher suites that are spoken, as OpenSSL writes a list. One without names of TLS 1.3 limits TLS 1.2 alone."),
    other("restapi.request_queue_size", Any, Ignored(OWN_SERVER)),
    other("restapi.thread_pool_size", Any, Ignored(OWN_SERVER)),
    // ---- ctl
    used("ctl.authentication.username", Text, Optional("operator"), "User name that the command line sends. Default: the one of restapi."),
    used("ctl.authentication.password", Secrets, Optional("api-secret"), "Its password, or the two that are valid."),
    used("ctl.insecure", Flag, Default("false"), "Accept any certificate of the REST API."),
    used("ctl.cacert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "Authorities that may have signed the REST API's certificate."),
    used("ctl.certfile", Pem(Certificate), Optional("/etc/matriarch/api.crt"), "The command line's own certificate."),
    used("ctl.keyfile", Pem(PrivateKey), Optional("/etc/matriarch/api.key"), "Its key."),
    used("ctl.keyfile_password", Secret, Optional("key-secret"), "The key's password."),
    // ---- postgresql
    other("postgresql.name", Text, OldName("name")),
    used("postgresql.listen", Text, Required("0.0.0.0:5432"), "Where PostgreSQL listens: address[,address]:port.").fixed().variable(),
    used("postgresql.proxy_address", Address, Optional("10.0.0.11:6432"), "Where clients reach a connection pooler (pgBouncer) beside this node's PostgreSQL: the built-in proxy leads sessions there. Shown as proxy_url.").variable(),
    used("postgresql.connect_address", Address, Optional("10.0.0.11:5432"), "Where others reach it. Default: listen, or the host of raft.self_addr when listen is 0.0.0.0.").variable(),
    used("postgresql.data_dir", Path, Required("/var/lib/postgresql/17/cluster1"), "The data directory; empty or absent, it is made.").fixed().variable(),
    used("postgresql.config_dir", Path, Optional("/etc/postgresql/17/cluster1"), "Where the configuration files are. Default: data_dir.").fixed().variable(),
    used("postgresql.bin_dir", Path, Optional("/usr/lib/postgresql/17/bin"), "Where PostgreSQL's programs are. Default: PATH, else the newest installation found.").fixed().variable(),
    used("postgresql.bin_name.pg_ctl|initdb|pg_controldata|pg_basebackup|postgres|pg_isready|pg_rewind|pg_waldump", Text, Optional("pg_ctl"), "A program of another name.").fixed(),
    used("postgresql.pgpass", Path, Optional("/var/lib/postgresql/pgpass-node1"), "Our own password file, rewritten by us. Default: ~/pgpass-<name>; as root beside data_dir.").variable(),
    used("postgresql.database", Text, Default("postgres"), "The database that we connect to."),
    used("postgresql.use_unix_socket", Flag, Default("false"), "Administer through the unix socket instead of TCP."),
    other("postgresql.use_unix_socket_repl", Any, Ignored("postgresql.use_unix_socket applies to all local connections")),
    used("postgresql.authentication.superuser|replication|rewind.username", Text, Required("postgres"), "superuser administers, replication streams, rewind runs pg_rewind (default: superuser). They are made in a new cluster."),
    used("postgresql.authentication.superuser|replication|rewind.password", Secret, Optional("a-secret"), "Its password; absent, the server must trust it or know its certificate."),
    used("postgresql.authentication.superuser|replication|rewind.sslmode", Choice(SSLMODES), Optional("prefer"), "libpq's sslmode."),
    used("postgresql.authentication.superuser|replication|rewind.sslkey", Pem(PrivateKey), Optional("/etc/matriarch/pg.key"), "Key of its certificate."),
    used("postgresql.authentication.superuser|replication|rewind.sslpassword", Secret, Optional("key-secret"), "Password of that key."),
    used("postgresql.authentication.superuser|replication|rewind.sslcert", Pem(Certificate), Optional("/etc/matriarch/pg.crt"), "Its certificate."),
    used("postgresql.authentication.superuser|replication|rewind.sslrootcert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "Authorities of the server's certificate."),
    used("postgresql.authentication.superuser|replication|rewind.sslcrl", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Revoked certificates."),
    used("postgresql.authentication.superuser|replication|rewind.sslcrldir", Path, Optional("/etc/matriarch/crl"), "Directory of revoked certificates."),
    used("postgresql.authentication.superuser|replication|rewind.sslnegotiation", Choice(&["postgres", "direct"]), Optional("postgres"), "libpq's sslnegotiation."),
    used("postgresql.authentication.superuser|replication|rewind.gssencmode", Choice(&["disable", "prefer", "require"]), Optional("prefer"), "libpq's gssencmode."),
    used("postgresql.authentication.superuser|replication|rewind.channel_binding", Choice(&["disable", "prefer", "require"]), Optional("prefer"), "libpq's channel_binding."),
    other("postgresql.superuser.username", Text, OldName("postgresql.authentication.superuser")),
    other("postgresql.superuser.password", Secret, OldName("postgresql.authentication.superuser")),
    other("postgresql.replication.username", Text, OldName("postgresql.authentication.replication")),
    other("postgresql.replication.password", Secret, OldName("postgresql.authentication.replication")),
    used("postgresql.parameters", Table, Optional("{shared_buffers: 4GB}"), "Server parameters of this node; those that must agree everywhere (max_connections, ...) belong to bootstrap.dcs."),
    used("postgresql.pg_hba", List, Optional("[\"host all all 10.0.0.0/24 scram-sha-256\"]"), "All lines of pg_hba.conf, generated by us; absent, the file is left alone."),
    used("postgresql.pg_ident", List, Optional("[\"map os-user db-user\"]"), "All lines of pg_ident.conf, likewise."),
    used("postgresql.recovery_conf", Table, Optional("{restore_command: cp /archive/%f %p}"), "Recovery parameters of a standby; targets and connections are ours."),
    used("postgresql.basebackup", Options, Optional("[checkpoint: fast, max-rate: 100M]"), "Options of pg_basebackup."),
    used("postgresql.rewind", Options, Optional("[debug]"), "Options of pg_rewind."),
    used("postgresql.custom_conf", Path, Optional("/etc/postgresql/custom.conf"), "Included instead of postgresql.base.conf."),
    used("postgresql.use_pg_rewind", Flag, Optional("true"), "This node's word on bootstrap.dcs.postgresql.use_pg_rewind."),
    used("postgresql.remove_data_directory_on_rewind_failure", Flag, Optional("true"), "This node's word on the key of that name in bootstrap.dcs.postgresql."),
    used("postgresql.remove_data_directory_on_diverged_timelines", Flag, Optional("true"), "This node's word on the key of that name in bootstrap.dcs.postgresql."),
    used("postgresql.pg_ctl_timeout", Number(1, 86_400), Optional("60"), "This node's word on bootstrap.dcs.postgresql.pg_ctl_timeout (seconds)."),
    used("postgresql.callbacks.on_start|on_stop|on_restart|on_reload|on_role_change", Text, Optional("/usr/local/bin/notify.sh"), "Commands, run with the action, the role and the scope behind them; a newer one ends an older one."),
    used("postgresql.pre_promote", Text, Optional("/usr/local/bin/may-i.sh"), "Command before a promotion; unless it ends with 0, another member is chosen."),
    used("postgresql.dynamic_commands", Flag, Default("true"), "Whether the dynamic configuration may set anything on this node, including callbacks, archive_command, shared_preload_libraries and pg_hba. false: it may set only parameters on a built-in allow list, none of which names a file, a library or a command or affects authentication; all others belong in this file."),
    used("postgresql.before_stop", Text, Optional("/usr/local/bin/drain.sh"), "Command before a clean stop, for at most a minute; how it ends changes nothing."),
    used("postgresql.create_replica_methods", List, Default("basebackup"), "Ways to copy the data to a replica, tried in this order. Each but basebackup is a section beside this key: `command`, to which --scope, --role, --datadir, --connstring and the section's other keys are added; `no_params: true`: nothing is added; `keep_data: true`: the old data stays for it; `no_leader: true`: it works without a primary."),
    other("postgresql.create_replica_method", List, OldName("postgresql.create_replica_methods")),
    other("postgresql.use_slots", Any, Ignored("it is one setting of the whole cluster, bootstrap.dcs.postgresql.use_slots")),
    other("postgresql.krbsrvname", Text, Ignored(NOT_YET)),
    // ---- bootstrap
    used("bootstrap.initdb", Options, Optional("[encoding: UTF8, data-checksums]"), "Options of initdb. The section bootstrap is what allows this node to make a new cluster."),
    used("bootstrap.pg_hba", List, Optional("[host all all 10.0.0.0/24 scram-sha-256]"), "Lines of the new cluster's pg_hba.conf."),
    other("bootstrap.users", Any, Ignored("Patroni 4 makes no users either; make roles in bootstrap.post_bootstrap")),
    used("bootstrap.method", Text, Default("initdb"), "How the new cluster gets its data: by initdb, or from a backup by the section of this name beside this key: `command`, to which --scope, --datadir and the section's other keys are added; `no_params: true`: nothing is added; `recovery_conf`: up to where the log is replayed, and `restore_command`; `keep_existing_recovery_conf: true`: the command writes that itself. docs/backup.md shows a recovery to a point in time."),
    used("bootstrap.post_bootstrap", Text, Optional("/usr/local/bin/roles.sh"), "Command run once in a new cluster, with a connection string behind it; unless it ends with 0, the new cluster is given up."),
    other("bootstrap.post_init", Text, OldName("bootstrap.post_bootstrap")),
    // ---- bootstrap.dcs
    used("bootstrap.dcs.ttl", Seconds, Default("2"), "The lease: how long a lost node keeps others from taking over. Seconds, fractions allowed, up to 300."),
    used("bootstrap.dcs.report_interval", Duration, Default("200ms"), "How often every node reports to the others."),
    used("bootstrap.dcs.loop_wait", Seconds, Default("10"), "Patroni's loop period; only texts and liveness use it. Seconds."),
    used("bootstrap.dcs.retry_timeout", Seconds, Default("10"), "Patroni's retry budget; only texts use it. Seconds."),
    used("bootstrap.dcs.maximum_lag_on_failover", Bytes, Default("1048576"), "A standby further behind than this is not promoted. Bytes."),
    used("bootstrap.dcs.pause", Flag, Optional("false"), "Maintenance mode; `matriarch pause` and `resume` set it, a cluster cannot begin paused."),
    used("bootstrap.dcs.check_timeline", Flag, Default("false"), "Kept for Patroni's sake: a candidate on an older timeline is refused in any case."),
    used("bootstrap.dcs.primary_start_timeout", Seconds, Default("300"), "How long a failed primary may take to come back before another is promoted. Seconds; 0: at once."),
    used("bootstrap.dcs.primary_stop_timeout", Seconds, Default("0"), "In a synchronous mode, how long a clean stop of the primary may take before it is killed. Seconds; 0: no such bound."),
    used("bootstrap.dcs.primary_hang_timeout", Seconds, Default("10"), "How long a primary may leave queries unanswered before it is replaced. Seconds; 0: for ever."),
    used("bootstrap.dcs.maximum_ttl", Seconds, Default("20"), "Members whose processors are saturated run late; leases are then made longer than ttl, up to this, and shorter again when that is over. Seconds; not more than ttl: never."),
    used("bootstrap.dcs.member_slots_ttl", Seconds, Default("30min"), "How long the replication slot of a member that is gone is kept, on the primary and on every standby that may be promoted; it begins ttl after the member was last heard of. Seconds; 0: not at all."),
    used("bootstrap.dcs.slots", Any, Optional("{archive: {type: physical}, cdc: {type: logical, database: app, plugin: pgoutput}}"), "Replication slots that every primary has, and that survive a failover: standbys keep them in step. A logical one needs wal_level: logical. A slot that is taken out of the list is dropped."),
    other("bootstrap.dcs.permanent_slots|permanent_replication_slots", Any, OldName("bootstrap.dcs.slots")),
    used("bootstrap.dcs.ignore_slots", Any, Optional("[{name: archive, type: physical}]"), "Replication slots that are never dropped. Matriarch drops the slots of members that are gone, permanent ones that nobody names any more, and logical ones that a standby has kept from its time as primary."),
    used("bootstrap.dcs.failsafe_mode", Flag, Default("false"), "While no voter answers, the primary goes on as long as every member that holds data promises not to take over. It matters where voters hold no data (witnesses); otherwise a majority that answers keeps the primary anyway."),
    used("bootstrap.dcs.synchronous_mode", Choice(&["off", "on", "quorum"]), Default("off"), "Whether commits wait for standbys. off: no, and a failover may lose the last of them; on: for each of a chosen few; quorum: for some of all."),
    used("bootstrap.dcs.synchronous_mode_strict", Flag, Default("false"), "Without a standby that counts, commits wait for ever instead of being acknowledged by the primary alone."),
    used("bootstrap.dcs.synchronous_node_count", Number(1, 100), Default("1"), "How many standbys must have flushed a commit before it is acknowledged; fewer when there are fewer."),
    used("bootstrap.dcs.maximum_lag_on_syncnode", Bytes, Default("-1"), "A standby further behind than this is replaced as a synchronous one; with synchronous_commit: remote_apply among the parameters beside it, behind in its replay. Bytes; -1: no limit."),
    used("bootstrap.dcs.synchronous_standby_timeout", Seconds, Default("1"), "How long a synchronous standby that is gone may hold commits. Seconds."),
    used("bootstrap.dcs.fence_after", Duration, Default("500ms"), "In a synchronous mode, how long a primary may be silent before its standbys are cut from it and one of them takes over; at least two report_interval. 0: wait for the end of the lease."),
    used("bootstrap.dcs.stale_reads", Choice(&["allow", "wait"]), Default("allow"), "Whether the last primary, already without standbys, may answer reads while its successor serves; wait: not before its lease is over."),
    other("bootstrap.dcs.sync_standby_timeout", Seconds, OldName("bootstrap.dcs.synchronous_standby_timeout")),
    other("bootstrap.dcs.master_start_timeout", Seconds, OldName("bootstrap.dcs.primary_start_timeout")),
    other("bootstrap.dcs.master_stop_timeout", Seconds, OldName("bootstrap.dcs.primary_stop_timeout")),
    used("bootstrap.dcs.postgresql.use_pg_rewind", Flag, Default("false"), "Rejoin a former primary by pg_rewind where it can be, instead of a new base backup."),
    used("bootstrap.dcs.postgresql.use_slots", Flag, Default("true"), "Keep a replication slot for each member, on the primary and on every standby that may be promoted."),
    used("bootstrap.dcs.postgresql.remove_data_directory_on_rewind_failure", Flag, Optional("true"), "After a failed rewind: false stays out; otherwise the directory is moved aside and removed once a new copy is complete."),
    used("bootstrap.dcs.postgresql.remove_data_directory_on_diverged_timelines", Flag, Optional("true"), "The same for a diverged timeline, without trying to rewind."),
    used("bootstrap.dcs.postgresql.pg_ctl_timeout", Number(1, 86_400), Default("60"), "Bound of a start or stop. Seconds."),
    used("bootstrap.dcs.postgresql.parameters", Table, Optional("{max_connections: 200}"), "Server parameters of every node."),
    used("bootstrap.dcs.postgresql.recovery_conf", Table, Optional("{restore_command: cp /archive/%f %p}"), "Recovery parameters of every standby."),
    used("bootstrap.dcs.postgresql.pg_hba", List, Optional("[\"host all all 10.0.0.0/24 scram-sha-256\"]"), "All lines of every node's pg_hba.conf; absent, the file is left alone."),
    used("bootstrap.dcs.postgresql.pg_ident", List, Optional("[\"map os-user db-user\"]"), "All lines of every node's pg_ident.conf, likewise."),
    used("bootstrap.dcs.postgresql.callbacks.on_start|on_stop|on_restart|on_reload|on_role_change", Text, Optional("/usr/local/bin/notify.sh"), "Commands of every node whose own section has no callbacks."),
    used("bootstrap.dcs.postgresql.pre_promote", Text, Optional("/usr/local/bin/may-i.sh"), "The same for this command."),
    used("bootstrap.dcs.postgresql.before_stop", Text, Optional("/usr/local/bin/drain.sh"), "The same for this one."),
    used("bootstrap.dcs.postgresql.basebackup", Options, Optional("[checkpoint: fast]"), "Options of pg_basebackup on every node whose own section has none."),
    used("bootstrap.dcs.postgresql.rewind", Options, Optional("[debug]"), "Options of pg_rewind, likewise."),
    other("bootstrap.dcs.postgresql.connect_address|proxy_address|listen|config_dir|data_dir|pgpass|authentication|bin_dir|bin_name|database|custom_conf|use_unix_socket|use_unix_socket_repl|krbsrvname", Any, Ignored(NODE_ONLY)),
    used("bootstrap.dcs.postgresql.create_replica_methods", List, Optional("[pgbackrest, basebackup]"), "The same for every node whose own section has no such list. A section of either place may describe a method."),
    other("bootstrap.dcs.postgresql.create_replica_method", List, OldName("bootstrap.dcs.postgresql.create_replica_methods")),
    used("bootstrap.dcs.standby_cluster.host", Text, Optional("10.1.0.11"), "The whole cluster follows the primary there, read-only; several hosts are joined by commas. Remove the section to promote it; add it to a running cluster to have it follow."),
    used("bootstrap.dcs.standby_cluster.port", Text, Optional("5432"), "The port there."),
    used("bootstrap.dcs.standby_cluster.primary_slot_name", Text, Optional("site_b"), "The replication slot there; without it none is used."),
    used("bootstrap.dcs.standby_cluster.restore_command", Text, Optional("cp /archive/%f %p"), "Gets the other cluster's log from its archive, beside the stream or without one."),
    used("bootstrap.dcs.standby_cluster.archive_cleanup_command", Text, Optional("pg_archivecleanup /archive %r"), "PostgreSQL's parameter of that name, on the member that follows the other cluster."),
    used("bootstrap.dcs.standby_cluster.recovery_min_apply_delay", Text, Optional("1h"), "Likewise: how long it waits before it replays what it has."),
    used("bootstrap.dcs.standby_cluster.create_replica_methods", List, Optional("[pgbackrest, basebackup]"), "How that member gets its first copy."),
    other("bootstrap.dcs.max_timelines_history|primary_race_backoff", Any, Ignored(NOT_YET)),
    // ---- tags
    used("tags.nofailover", Flag, Default("false"), "Never promote this member."),
    used("tags.failover_priority", Number(i64::MIN, i64::MAX), Optional("1"), "At equal positions the higher number is promoted; 0 is nofailover. Default 1."),
    used("tags.noloadbalance", Flag, Default("false"), "/replica answers 503, so that load balancers leave it alone."),
    used("tags.clonefrom", Flag, Default("false"), "Preferred source of base backups."),
    used("tags.nosync", Flag, Default("false"), "Never a synchronous standby."),
    used("tags.sync_priority", Number(i64::MIN, i64::MAX), Optional("1"), "The higher number is preferred as synchronous standby; 0 is nosync. Default 1."),
    used("tags.replicatefrom", Text, Optional("node2"), "Stream from this member instead of the primary while it streams itself."),
    used("tags.nostream", Flag, Default("false"), "Never stream: this member follows by restore_command alone, and is never promoted."),
    // ---- watchdog
    used("watchdog.mode", Choice(&["off", "automatic", "required"]), Default("automatic"), "off; automatic: used if it can be; required: without it this node is never primary. Without this section: off."),
    used("watchdog.device", Path, Default("/dev/watchdog"), "The device."),
    used("watchdog.safety_margin", Number(-1, 300), Default("5"), "Seconds that the watchdog's timeout is shorter than ttl; -1, and where nothing is left: half of ttl."),
    used("watchdog.driver", Choice(&["default", "testing"]), Default("default"), "default: the kernel's interface; testing: Patroni's words on a pipe."),
    // ---- log
    used("log.level", Choice(&["DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "NOTSET", "WARN", "FATAL"]), Default("INFO"), "The least important level that is written."),
    used("log.loggers", Table, Optional("{matriarch.api: WARNING}"), "Levels of single modules of ours."),
    used("log.type", Choice(&["plain", "json"]), Default("plain"), "Plain lines or JSON."),
    used("log.format", Line, Optional("'%(asctime)s %(levelname)s: %(message)s'"), "How a line looks, in the words of Python's logging. Default: this. For JSON a list of fields, [asctime, {levelname: level}, message]."),
    used("log.dateformat", Text, Optional("'%Y-%m-%d %H:%M:%S'"), "How a time looks, in the words of strftime. Default: like 2026-11-21 11:06:05,123."),
    used("log.static_fields", Table, Optional("{app: cluster1}"), "Keys and values that every JSON line has."),
    used("log.max_queue_size", Number(1, 1_000_000), Default("1000"), "Lines that may wait to be written; more are counted and left out."),
    used("log.dir", Path, Optional("/var/log/matriarch"), "Directory of the file patroni.log; absent, standard error."),
    used("log.file_num", Number(0, 10_000), Default("4"), "How many old files are kept."),
    used("log.file_size", Bytes, Default("25000000"), "Size at which a new file begins. Bytes."),
    used("log.mode", Text, Optional("0640"), "Mode of the files, octal. Default: the umask's."),
    other("log.traceback_level", Any, Ignored("our errors say their reason in words and carry no traceback")),
    other("log.deduplicate_heartbeat_logs", Any, Ignored("there are no heartbeat lines")),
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
    for key in KEYS {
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
