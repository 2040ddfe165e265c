//! The table of all keys of a node file: type, default, meaning, and whether each is supported.
//!
//! The check for unknown keys, the defaults, old names, the environment variables, the keys that need a restart, the lists of secrets and
//! of PEM files, and `configs/reference.yaml` are all derived from it. In a path, `a|b` stands for either name.
//!
//! Most sections declare their rows together with their fields (see `section.rs`); the remaining rows are here.

use self::row::*;
use super::log::Log;
use super::model::PemContent;
use super::notify::{Haproxy, Pgbouncer};
use super::postgresql::PostgresConfig;
use super::proxy::Proxy;
use super::raft::RaftConfig;
use super::restapi::{Ctl, RestApi};
use super::watchdog::Watchdog;
use crate::cluster::{PostgresSettings, Settings};
use std::collections::BTreeMap;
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
    /// Accepted with a warning that explains why it has no effect.
    Ignored(&'static str),
    /// The same, with one warning for all names of the row.
    IgnoredGroup(&'static str),
    /// A section for an external store, which is not needed.
    Store,
    /// An error, which explains why it would be harmful to ignore the key.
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
    pub(super) const fn fixed(self) -> Self {
        Self {
            needs_restart: true,
            ..self
        }
    }

    pub(super) const fn variable(self) -> Self {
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

pub(super) const fn other(path: &'static str, kind: Kind, support: Support) -> Key {
    Key {
        support,
        ..used(path, kind, Optional(""), "")
    }
}

/// The names that rows use.
pub(super) mod row {
    pub(in crate::config) use super::{
        Kind::*, NOT_YET, OWN_SERVER, PemContent::*, Presence::*, Support::*, other, used,
    };
}

const NODE_ONLY: &str = "it is read only from the postgresql section of the node's configuration file";
pub(super) const NOT_YET: &str = "it is not implemented";
pub(super) const OWN_SERVER: &str = "it is specific to Patroni's implementation";

/// The table, in the order of `configs/reference.yaml`.
pub(crate) static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| SECTIONS.concat());

#[rustfmt::skip] // one row per line
const SECTIONS: &[&[Key]] = &[
    &[
        used("scope", Text, Required("cluster1"), "Name of the cluster, the same on every node. \
            Also used as PostgreSQL's cluster_name.").fixed().variable(),
        used("name", Text, Required("node1"), "Name of this node, unique within the cluster. Also used as its application_name when it \
            is a standby.").fixed().variable(),
        used("site", Text, Optional("dc1"), "Failure domain of this node, such as its data center. Set it on every node, \
            including a witness, or on none; see docs/how-to/multi-site.md.").variable(),
        used("namespace", Text, Default("/service"), "Patroni's key prefix in the DCS. Accepted for compatibility, \
            but not used for storage.").variable(),
        other("thread_pool_size", Any, Ignored(OWN_SERVER)),
        other("thread_stack_size", Any, Ignored(OWN_SERVER)),
        other("etcd|etcd3|consul|zookeeper|exhibitor|kubernetes", Any, Store),
        other("citus", Any, Refused("the coordinator would not be updated when a worker fails over. Hint: do not migrate a Citus cluster")),
    ],
    Proxy::ROWS,
    &[
        used("vip.address", Text, Required("10.0.0.100/24"), "Virtual IP address with its prefix length. No virtual IP is managed without \
            this section.").fixed(),
        used("vip.interface", Text, Optional("eth0"), "Network interface to which the virtual IP is assigned. Default: \
            the interface whose network contains the virtual IP.").fixed(),
        used("vip.role", Choice(&["primary", "proxy"]), Default("primary"), "Which node holds the virtual IP: the primary, \
            while it accepts writes; or one node with a running built-in proxy, regardless of its role. \
            Must be the same on every node.").fixed(),
    ],
    &[
        used("backup.repository", Text, Required("/mnt/backups"), "The pgBackRest repository: a directory that all nodes share, \
            or s3://BUCKET/PATH. Without the section, no backups are taken."),
        used("backup.stanza", Text, Optional("main"), "Name of the cluster in the repository. Default: scope."),
        used("backup.passphrase", Secret, Optional("a-long-passphrase"), "Encrypts the repository. It cannot be changed later, \
            and nothing can be restored without it."),
        used("backup.binary", Text, Default("pgbackrest"), "The pgBackRest program."),
        used("backup.start_time", Text, Default("02:00"), "Local time of day from which the intervals count. Weeks begin on Sunday."),
        used("backup.interval", Duration, Default("24h"), "Interval of incremental backups; 0s disables all automatic backups, \
            including the first; WAL is still archived, and expires only after a manual backup."),
        used("backup.full_interval", Duration, Default("7d"), "Interval of full backups."),
        used("backup.test_interval", Duration, Default("24h"), "Interval of restore tests; 0s turns them off."),
        used("backup.retention_full", Number(1, 9_999), Optional("4"), "Number of full backups to keep. Default: \
            2, but nothing expires in a stanza with backups that Matriarch did not take."),
        used("backup.copy_dir", Path, Optional("/srv/restore"), "Directory for the copies of restore tests and side copies. Default: \
            the parent of the data directory. A copy that goes into production is always on the file systems of the data."),
        used("backup.options", Table, Optional("{process-max: 4}"), "Further global options of pgBackRest, such as archive-async, \
            repo1-type, repo1-retention-full-type, or the options repo2-* of a second repository."),
        used("backup.s3.access_key", Secret, Optional("AKIAEXAMPLE"), "Access key. Default: the role of the instance."),
        used("backup.s3.secret_key", Secret, Optional("a-secret-key"), "Secret of the access key."),
        used("backup.s3.region", Text, Default("us-east-1"), "Region of the bucket."),
        used("backup.s3.endpoint", Text, Optional("s3.example.com:9000"), "Host and port of the HTTPS service. Default: Amazon S3."),
        used("backup.s3.cafile", Path, Optional("/etc/ssl/s3-ca.pem"), "Certificate authority of that service. Default: \
            those of the system."),
    ],
    Haproxy::ROWS,
    Pgbouncer::ROWS,
    RaftConfig::ROWS,
    RestApi::ROWS,
    Ctl::ROWS,
    PostgresConfig::ROWS,
    &[
        used("bootstrap.initdb", Options, Optional("[encoding: UTF8, data-checksums]"), "Options for initdb. \
            Only a node that has a bootstrap section may bootstrap a new cluster."),
        used("bootstrap.pg_hba", List, Optional("[host all all 10.0.0.0/24 scram-sha-256]"), "Lines for the new cluster's pg_hba.conf."),
        other("bootstrap.users", Any, Ignored("Patroni 4 does not create users either. Hint: create roles in bootstrap.post_bootstrap")),
        used("bootstrap.from_backup", Text, Optional("latest"), "Creates the cluster from backup.repository, with its last dynamic \
            configuration. The value is the recovery target: latest, a time with a UTC offset, an LSN, or the name of a restore point."),
        used("bootstrap.from_backup_timeline", Number(1, 4_294_967_295), Optional("3"), "The timeline along which bootstrap.from_backup \
            recovers. It is required if the target is ambiguous, or if latest is known to end early; the error lists the choices."),
        used("bootstrap.from_backup_replace_rules", Flag, Default("false"), "Whether bootstrap.from_backup may create a cluster whose \
            pg_hba, pg_ident or proxy.access differs from that of the former cluster."),
        used("bootstrap.method", Text, Default("initdb"), "How the new cluster is initialized: with initdb, or from a backup with a \
            method defined in a section of the same name under bootstrap. `command`: run with --scope, --datadir and the section's other \
            keys as options; `no_params: true`: pass no options; `recovery_conf`: the recovery target and `restore_command`; \
            `keep_existing_recovery_conf: true`: keep the recovery settings written by the command. \
            See docs/how-to/use-other-backup-tools.md for point-in-time recovery."),
        used("bootstrap.post_bootstrap", Command, Optional("/usr/local/bin/roles.sh"), "Command to run once after bootstrap, \
            with a connection string as its argument. If its exit status is not 0, the bootstrap is aborted."),
        other("bootstrap.post_init", Command, OldName("bootstrap.post_bootstrap")),
    ],
    Settings::ROWS,
    &[
        other("bootstrap.dcs.permanent_slots|permanent_replication_slots", Any, OldName("bootstrap.dcs.slots")),
        other("bootstrap.dcs.sync_standby_timeout", Seconds, OldName("bootstrap.dcs.synchronous_standby_timeout")),
        other("bootstrap.dcs.master_start_timeout", Seconds, OldName("bootstrap.dcs.primary_start_timeout")),
        other("bootstrap.dcs.master_stop_timeout", Seconds, OldName("bootstrap.dcs.primary_stop_timeout")),
    ],
    PostgresSettings::ROWS,
    &[
        other("proxy.tls", Any, Ignored("the proxy always terminates TLS. Hint: remove the key")),
        other("proxy.pool_mode|pool_size|default_pool_size|max_server_connections|max_pinned_connections|query_wait_timeout|\
            pin_on_unknown_code|debug_always_release", Any,
            Ignored("the proxy no longer pools connections; PgBouncer does. Hint: remove the key")),
        other("bootstrap.dcs.postgresql.connect_address|proxy_address|listen|config_dir|data_dir|pgpass|authentication|bin_dir|bin_name|\
            database|custom_conf|use_unix_socket|use_unix_socket_repl|krbsrvname", Any, Ignored(NODE_ONLY)),
        used("bootstrap.dcs.backup_detached", Number(1, 2), Optional("2"), "The number of one of two backup repositories that is not \
            used, because it is unavailable. It receives no WAL meanwhile."),
        used("bootstrap.dcs.postgresql.create_replica_methods", List, Optional("[pgbackrest, basebackup]"), "Default for nodes that do \
            not set postgresql.create_replica_methods. A method may be defined in either section."),
        other("bootstrap.dcs.postgresql.create_replica_method", List, OldName("bootstrap.dcs.postgresql.create_replica_methods")),
        used("bootstrap.dcs.standby_cluster.host", Text, Optional("10.1.0.11"), "Host of the remote primary from which this cluster \
            replicates as a read-only standby cluster; separate multiple hosts with commas. To change the role of a running cluster, \
            see docs/how-to/switch-sites.md."),
        used("bootstrap.dcs.standby_cluster.port", Text, Optional("5432"), "Port of the remote primary."),
        used("bootstrap.dcs.standby_cluster.primary_slot_name", Text, Optional("site_b"), "Replication slot on the remote primary. \
            If not set, no slot is used."),
        used("bootstrap.dcs.standby_cluster.restore_command", Command, Optional("cp /archive/%f %p"), "Command that restores WAL from the \
            remote cluster's archive, in addition to or instead of streaming."),
        used("bootstrap.dcs.standby_cluster.archive_cleanup_command", Command, Optional("pg_archivecleanup /archive %r"), "PostgreSQL's \
            archive_cleanup_command on the standby leader."),
        used("bootstrap.dcs.standby_cluster.recovery_min_apply_delay", Text, Optional("1h"), "PostgreSQL's recovery_min_apply_delay on \
            the standby leader."),
        used("bootstrap.dcs.standby_cluster.create_replica_methods", List, Optional("[pgbackrest, basebackup]"), "Methods for creating \
            the standby leader's initial copy of the data."),
        other("bootstrap.dcs.max_timelines_history|primary_race_backoff", Any, Ignored(NOT_YET)),
    ],
    &[
        used("tags.nofailover", Flag, Default("false"), "Never promote this member."),
        used("tags.failover_priority", Number(i64::MIN, i64::MAX), Optional("1"), "Among candidates at the same WAL position, \
            the one with the higher priority is promoted; 0 is equivalent to nofailover. Default: 1."),
        used("tags.noloadbalance", Flag, Default("false"), "Return 503 from /replica, so that load balancers exclude this member."),
        used("tags.clonefrom", Flag, Default("false"), "Prefer this member as the source of base backups."),
        used("tags.nosync", Flag, Default("false"), "Never use this member as a synchronous standby."),
        used("tags.sync_priority", Number(i64::MIN, i64::MAX), Optional("1"), "Members with a higher priority are preferred as \
            synchronous standbys; 0 is equivalent to nosync. Default: 1."),
        used("tags.replicatefrom", Text, Optional("node2"), "Stream from the named member instead of the primary, as long as that member \
            is itself streaming."),
        used("tags.nostream", Flag, Default("false"), "Do not use streaming replication. This member receives WAL only through \
            restore_command and is never promoted."),
    ],
    Watchdog::ROWS,
    Log::ROWS,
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
    BY_PATH.get(path).copied()
}

/// The first row for each path. Every value of a configuration is looked up, several times.
static BY_PATH: LazyLock<BTreeMap<String, &'static Key>> = LazyLock::new(|| {
    let mut rows = BTreeMap::new();
    for (path, key) in all() {
        rows.entry(path).or_insert(key);
    }
    rows
});

/// The paths that begin with this text, with their rows.
pub(crate) fn starting_with(start: &str) -> impl Iterator<Item = (&'static str, &'static Key)> {
    let later = BY_PATH
        .range(start.to_owned()..)
        .map(|(path, key)| (path.as_str(), *key));
    later.take_while(move |(path, _)| path.starts_with(start))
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
