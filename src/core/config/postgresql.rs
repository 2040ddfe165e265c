//! The section `postgresql:`.

use super::gucs;
use super::keys::{self, Kind, POSTGRES_PORT};
use super::methods::replica_methods;
use super::model::{Authentication, Listen, Login};
use super::options;
use super::reader::Reader;
use super::secret::Secret;
use super::settings::warn_of_reserved;
use super::units;
use super::value::Node;
use crate::cluster::{Endpoint, Shared};
use crate::section::section;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

section! {
    /// `postgresql:`.
    #[derive(Clone, Debug, PartialEq)]
    pub struct PostgresConfig in "postgresql";
    fn read_fields(reader, key, name: &str, own_host: &str, env: &BTreeMap<String, String>);

    { other("postgresql.name", Text, OldName("name")) };

    ["listen", Text, Required("0.0.0.0:5432"), "Addresses and port on which PostgreSQL listens: address[,address]:port."].fixed().variable()
    listen: Listen = listen(reader, key);

    ["proxy_address", Address, Optional("10.0.0.11:6432"), "Address of a connection pooler (PgBouncer) in front of this node's \
        PostgreSQL. Only reported, as proxy_url."].variable()
    pooler: Option<Endpoint> = pooler(reader, key);

    ["connect_address", Address, Optional("10.0.0.11:5432"), "Address at which other nodes and clients reach PostgreSQL. Default: \
        listen, or the host of raft.self_addr if listen is 0.0.0.0."].variable()
    connect: Endpoint = connect(reader, key, &listen, own_host);

    ["data_dir", Path, Required("/var/lib/postgresql/17/cluster1"), "PostgreSQL data directory. It is initialized if it is empty or \
        does not exist."].fixed().variable()
    data_dir: PathBuf = required_path(reader, key);

    ["config_dir", Path, Optional("/etc/postgresql/17/cluster1"), "Directory of PostgreSQL's configuration files. \
        Default: data_dir."].fixed().variable()
    config_dir: PathBuf = reader.path(key).unwrap_or_else(|| data_dir.clone());

    ["bin_dir", Path, Optional("/usr/lib/postgresql/17/bin"), "Directory of the PostgreSQL binaries. Default: \
        PATH, or else the newest installation found."].fixed().variable()
    bin_dir: Option<PathBuf> = reader.path(key);

    ["bin_name.pg_ctl|initdb|pg_controldata|pg_basebackup|postgres|pg_isready|pg_rewind|pg_waldump", Text, Optional("pg_ctl"),
        "Alternative file name of this binary."].fixed();
    /// Binaries with other file names: standard name -> local name.
    bin_name: BTreeMap<String, String> = reader.section("postgresql.bin_name", Reader::text);

    ["pgpass", Path, Optional("/var/lib/postgresql/pgpass-node1"), "Password file that Matriarch generates and overwrites. Default: \
        ~/pgpass-<name>; when running as root, in the parent directory of data_dir."].variable()
    pgpass: PathBuf = reader.path(key).unwrap_or_else(|| default_pgpass(name, &data_dir, env));

    ["database", Text, Default("postgres"), "Database that Matriarch connects to."]
    database: String = reader.text(key).unwrap_or_default();

    /// The PostgreSQL roles that Matriarch uses.
    auth: Authentication = authentication(reader);

    ["allow_unverified_servers", Flag, Default("false"), "Whether the replication and rewind roles may log in with a password on other \
        hosts although they neither verify the server's certificate nor require channel binding. Whoever answers at a member's address \
        can then obtain the passwords."].variable()
    allow_unverified_servers: bool = reader.flag(key);

    ["use_unix_socket", Flag, Default("false"), "Whether local connections use the Unix-domain socket instead of TCP. \
        They also do if the superuser has no password."]
    use_unix_socket: bool = reader.flag(key);

    { other("postgresql.use_unix_socket_repl", Any, Ignored("postgresql.use_unix_socket applies to all local connections")) };

    // Read above, as `auth`.
    ["authentication.superuser|replication|rewind.username", Text, Required("postgres"), "Role name. \
        superuser is used for administration, replication for streaming, and rewind for pg_rewind (default: the superuser). \
        The roles are created at bootstrap."];
    ["authentication.superuser|replication|rewind.password", Secret, Optional("a-secret"), "Password of the role. If not set, \
        the server must accept the role without one, for example by peer or certificate authentication."];
    ["authentication.superuser|replication|rewind.sslmode", Choice(SSLMODES), Optional("prefer"), "libpq's sslmode."];
    ["authentication.superuser|replication|rewind.sslkey", Pem(PrivateKey), Optional("/etc/matriarch/pg.key"),
        "Private key of the client certificate."];
    ["authentication.superuser|replication|rewind.sslpassword", Secret, Optional("key-secret"), "Password of the private key."];
    ["authentication.superuser|replication|rewind.sslcert", Pem(Certificate), Optional("/etc/matriarch/pg.crt"),
        "Client certificate of the role."];
    ["authentication.superuser|replication|rewind.sslrootcert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"),
        "CA certificates for verifying the server's certificate."];
    ["authentication.superuser|replication|rewind.sslcrl", Pem(Revocations), Optional("/etc/matriarch/ca.crl"),
        "Certificate revocation list."];
    ["authentication.superuser|replication|rewind.sslcrldir", Path, Optional("/etc/matriarch/crl"),
        "Directory of certificate revocation lists."];
    ["authentication.superuser|replication|rewind.sslnegotiation", Choice(&["postgres", "direct"]), Optional("postgres"),
        "libpq's sslnegotiation."];
    ["authentication.superuser|replication|rewind.gssencmode", Choice(&["disable", "prefer", "require"]), Optional("prefer"),
        "libpq's gssencmode."];
    ["authentication.superuser|replication|rewind.channel_binding", Choice(&["disable", "prefer", "require"]), Optional("prefer"),
        "libpq's channel_binding."];

    { other("postgresql.superuser.username", Text, OldName("postgresql.authentication.superuser")) };
    { other("postgresql.superuser.password", Secret, OldName("postgresql.authentication.superuser")) };
    { other("postgresql.replication.username", Text, OldName("postgresql.authentication.replication")) };
    { other("postgresql.replication.password", Secret, OldName("postgresql.authentication.replication")) };

    ["parameters", Table, Optional("{shared_buffers: 4GB}"), "Server parameters for this node. Parameters that must be the same on all \
        nodes (max_connections, ...) belong in bootstrap.dcs."]
    /// This node's own server parameters in PostgreSQL's syntax, without controlled ones.
    parameters: BTreeMap<String, String> = parameters(reader, key);

    ["pg_hba", List, Optional("[\"host all all 10.0.0.0/24 scram-sha-256\"]"), "Complete contents of pg_hba.conf, which Matriarch then \
        generates. The address {members} stands for the addresses of all members. Rules that would lock out the daemon or replication are \
        refused. If not set, the file is not modified."]
    pg_hba: Option<Vec<String>> = reader.lines(key);

    ["pg_ident", List, Optional("[\"map os-user db-user\"]"), "Complete contents of pg_ident.conf, which Matriarch then generates. \
        If not set, the file is not modified."]
    pg_ident: Option<Vec<String>> = reader.lines(key);

    ["recovery_conf", Table, Optional("{restore_command: cp /archive/%f %p}"), "Recovery parameters for a standby. \
        Recovery targets and connection settings are managed by Matriarch."]
    recovery_conf: BTreeMap<String, String> = recovery_conf(reader, key);

    // Part of `own`.
    ["basebackup", Options, Optional("[checkpoint: fast, max-rate: 100M]"), "Options for pg_basebackup."];
    ["rewind", Options, Optional("[debug]"), "Options for pg_rewind."];

    ["custom_conf", Path, Optional("/etc/postgresql/custom.conf"), "Configuration file to include instead of postgresql.base.conf."]
    custom_conf: Option<PathBuf> = reader.path(key);

    ["use_pg_rewind", Flag, Optional("true"), "Overrides bootstrap.dcs.postgresql.use_pg_rewind on this node."]
    use_pg_rewind: Option<bool> = reader.flag_if_given(key);

    ["remove_data_directory_on_rewind_failure", Flag, Optional("true"), "Overrides the key of the same name in bootstrap.dcs.postgresql \
        on this node."]
    remove_on_rewind_failure: Option<bool> = reader.flag_if_given(key);

    ["remove_data_directory_on_diverged_timelines", Flag, Optional("true"), "Overrides the key of the same name in \
        bootstrap.dcs.postgresql on this node."]
    remove_on_diverged_timelines: Option<bool> = reader.flag_if_given(key);

    ["pg_ctl_timeout", Number(1, 86_400), Optional("60"), "Overrides bootstrap.dcs.postgresql.pg_ctl_timeout on this node. Seconds."]
    pg_ctl_timeout_s: Option<u64> = reader.number(key);

    // Part of `own`.
    ["callbacks.on_start|on_stop|on_restart|on_reload|on_role_change", Command, Optional("/usr/local/bin/notify.sh"), "Callback command, \
        run with the action, the role and the scope as arguments. A new callback terminates one that is still running."];
    ["pre_promote", Command, Optional("/usr/local/bin/may-i.sh"), "Command to run before promotion. If its exit status is not 0, \
        another member is chosen."];

    ["dynamic_commands", Flag, Default("true"), "Whether the dynamic configuration may set anything on this node, including callbacks, \
        archive_command, shared_preload_libraries and pg_hba. false: it may set only parameters on a built-in allow list, \
        none of which names a file, a library or a command or affects authentication; all others belong in this file, unless settings_key is set."].fixed()
    dynamic_commands: bool = reader.flag(key);

    ["settings_key", Secrets, Optional("the-same-random-text-on-all-data-nodes"), "With dynamic_commands: false, a random secret of at least 20 \
        characters that all data nodes have, and no witness. Root and the daemon's user on those nodes can then set everything under postgresql \
        with `matriarch edit-config`. In a list of two, the first seals a change, and both are accepted."].fixed()
    settings_keys: Vec<Secret> = settings_keys(reader, key);

    ["upstream_hosts", List, Optional("[10.2.0.21, 10.2.0.22, 10.2.0.23]"), "With dynamic_commands: \
        false, the hosts that standby_cluster.host may name, besides those of bootstrap.dcs.standby_cluster.host in this file. \
        Names are compared, not resolved."]
    upstream_hosts: Vec<String> = reader.words(key);

    ["before_stop", Command, Optional("/usr/local/bin/drain.sh"), "Command to run before a clean shutdown, with a timeout of one minute. \
        Its exit status is ignored."];
    ["create_replica_methods", List, Default("basebackup"), "Methods for creating a replica, tried in this order. \
        Each method other than basebackup is defined in a section of the same name under postgresql. `command`: run with --scope, --role, \
        --datadir, --connstring and the section's other keys as options; `no_params: true`: pass no options; `keep_data: true`: \
        keep the existing data directory for the command; `no_leader: true`: the method works without a primary."];
    /// This node's commands and options, which override those of the dynamic configuration.
    own: Shared = shared(reader, "postgresql");

    { other("postgresql.create_replica_method", List, OldName("postgresql.create_replica_methods")) };
    { other("postgresql.use_slots", Any, Ignored("it is a cluster-wide setting. Hint: use bootstrap.dcs.postgresql.use_slots")) };
    { other("postgresql.krbsrvname", Text, Ignored(NOT_YET)) };

    /// The section `backup:`, which is read afterward.
    backup: Option<super::BackupConfig> = None;
}

const SSLMODES: &[&str] = &[
    "disable",
    "allow",
    "prefer",
    "require",
    "verify-ca",
    "verify-full",
];
const SOCKETS: &str = "unix_socket_directories";
const NOT_OF_BASEBACKUP: [&str; 11] = [
    "pgdata",
    "format",
    "wal-method",
    "xlog-method",
    "gzip",
    "version",
    "dbname",
    "host",
    "port",
    "username",
    "password",
];
const NOT_OF_REWIND: [&str; 10] = [
    "target-pgdata",
    "source-pgdata",
    "source-server",
    "write-recovery-conf",
    "dry-run",
    "restore-target-wal",
    "config-file",
    "no-ensure-shutdown",
    "version",
    "help",
];

pub(crate) fn read(
    reader: &mut Reader,
    name: &str,
    own_host: &str,
    env: &BTreeMap<String, String>,
) -> PostgresConfig {
    PostgresConfig::read_fields(reader, name, own_host, env)
}

/// Anyone can read a seal, and try keys against it.
fn settings_keys(reader: &mut Reader, key: &str) -> Vec<Secret> {
    const MIN_LENGTH: usize = 20;
    let keys = reader.secrets(key);
    if keys.iter().any(|it| it.reveal().len() < MIN_LENGTH) {
        let message = format!(
            "is shorter than {MIN_LENGTH} characters. Hint: use the output of `openssl rand -hex 24`"
        );
        reader.problem(key, message);
    }
    keys
}

fn required_path(reader: &mut Reader, key: &str) -> PathBuf {
    reader.required(key);
    reader.path(key).unwrap_or_default()
}

/// Reads the settings of this section that `bootstrap.dcs.postgresql` may contain too; `at` is its path.
pub(crate) fn shared(reader: &mut Reader, at: &str) -> Shared {
    let sockets = reader.root().at(&format!("{at}.parameters.{SOCKETS}"));
    Shared {
        socket_directories: sockets.and_then(Node::parameter),
        detached_repo: at
            .strip_suffix(".postgresql")
            .and_then(|dynamic| reader.number(&format!("{dynamic}.backup_detached")))
            .and_then(crate::cluster::Repo::numbered),
        callbacks: reader.section(&format!("{at}.callbacks"), command),
        pre_promote: command(reader, &format!("{at}.pre_promote")),
        before_stop: command(reader, &format!("{at}.before_stop")),
        basebackup: basebackup(reader, at),
        rewind: options::read(reader, &format!("{at}.rewind"), &NOT_OF_REWIND),
        replica_methods: replica_methods(reader, at),
    }
}

fn basebackup(reader: &mut Reader, at: &str) -> Vec<String> {
    let path = format!("{at}.basebackup");
    let options = options::read(reader, &path, &NOT_OF_BASEBACKUP);
    let compress = options
        .iter()
        .find(|option| option.split('=').next() == Some("--compress"));
    if compress.is_some_and(|option| !option.starts_with("--compress=server-")) {
        reader.problem(
            &path,
            "only server-side compression is supported. Hint: use `compress: server-zstd`",
        );
    }
    options
}

/// `address[,address]:port`.
fn listen(reader: &mut Reader, key: &str) -> Listen {
    let text = reader.required(key);
    let nowhere = Listen {
        addresses: String::new(),
        port: POSTGRES_PORT,
    };
    if text.is_empty() {
        return nowhere;
    }
    let (first, last) = text
        .rsplit_once(',')
        .map_or((None, text.as_str()), |(first, last)| (Some(first), last));
    let address = units::address(last.trim(), Some(POSTGRES_PORT));
    let Some((host, port)) = reader.valid(key, address) else {
        return nowhere;
    };
    let others = first.into_iter().flat_map(|first| first.split(','));
    let mut addresses: Vec<&str> = others
        .map(|address| address.trim().trim_matches(['[', ']']))
        .collect();
    addresses.push(&host);
    Listen {
        addresses: addresses.join(","),
        port,
    }
}

fn connect(reader: &mut Reader, key: &str, listen: &Listen, own_host: &str) -> Endpoint {
    let given = reader.address(key, Some(POSTGRES_PORT));
    let (host, port) = given.unwrap_or_else(|| {
        let first = listen
            .addresses
            .split(',')
            .find(|host| !host.is_empty() && !units::is_wildcard(host));
        (first.unwrap_or(own_host).to_owned(), listen.port)
    });
    reader.reachable(key, (host.clone(), port));
    Endpoint { host, port }
}

/// The pooler must be reachable from other nodes, as the server itself.
fn pooler(reader: &mut Reader, key: &str) -> Option<Endpoint> {
    let address = reader.address(key, None)?;
    let (host, port) = reader.reachable(key, address)?;
    Some(Endpoint { host, port })
}

/// In the home directory, as in Patroni; the name separates several nodes of one user. PostgreSQL's user cannot enter root's home
/// directory, so root's file is beside the data directory.
fn default_pgpass(name: &str, data_dir: &Path, env: &BTreeMap<String, String>) -> PathBuf {
    let file = format!("pgpass-{name}");
    match env.get("HOME").map(Path::new) {
        Some(home) if home.is_absolute() && home != Path::new("/root") && home != Path::new("/") => {
            home.join(file)
        }
        _ => data_dir.parent().unwrap_or(Path::new("/")).join(file),
    }
}

fn authentication(reader: &mut Reader) -> Authentication {
    let superuser = login(reader, "superuser", "postgres");
    Authentication {
        replication: login(reader, "replication", "replicator"),
        rewind: if reader.has("postgresql.authentication.rewind") {
            login(reader, "rewind", "rewind")
        } else {
            superuser.clone()
        },
        superuser,
    }
}

/// The login of a role; `example` is the user name suggested if it is missing.
fn login(reader: &mut Reader, role: &str, example: &str) -> Login {
    let new = format!("postgresql.authentication.{role}");
    let old = format!("postgresql.{role}");
    // The older spelling has no `authentication` around the roles.
    let at = if role != "rewind" && !reader.has(&new) && reader.has(&old) {
        old
    } else {
        new
    };
    let key = |name: &str| format!("{at}.{name}");
    let Some(username) = reader.text(&key("username")).filter(|text| !text.is_empty()) else {
        if reader
            .root()
            .at(&at)
            .is_none_or(|node| !node.entries().is_empty())
        {
            let message = format!("is missing. Hint: add `{role}: {{username: {example}, password: ...}}`");
            reader.problem(&key("username"), message);
        }
        return Login::default();
    };
    // The old section has no rows for libpq's options, so none is read there.
    let mut options = reader.section(&at, |reader, path| match keys::kind(path) {
        Kind::Choice(_) => reader.choice(path).map(str::to_owned),
        _ => reader.text(path),
    });
    options.remove("username");
    Login {
        username,
        password: options.remove("password").map(Secret::new),
        sslmode: options.remove("sslmode"),
        sslpassword: options.remove("sslpassword").map(Secret::new),
        options,
    }
}

/// The node's own parameters. Those that must agree on all nodes are taken from the dynamic configuration, as in Patroni.
fn parameters(reader: &mut Reader, key: &str) -> BTreeMap<String, String> {
    let mut given = reader.parameters(key);
    warn_of_reserved(reader, key, &given);
    let controlled: Vec<String> = given
        .keys()
        .filter(|name| gucs::controlled(name).is_some())
        .cloned()
        .collect();
    if !controlled.is_empty() {
        let message = format!(
            "cluster-wide parameters have no effect here: {}. Hint: move them to bootstrap.dcs.postgresql.parameters",
            controlled.join(", ")
        );
        reader.warn(key, message);
    }
    given.retain(|name, _| gucs::controlled(name).is_none() && gucs::reserved(name).is_none());
    given
}

fn recovery_conf(reader: &mut Reader, key: &str) -> BTreeMap<String, String> {
    let given = reader.parameters(key);
    warn_of_reserved(reader, key, &given);
    given
}

/// Reads a command line and checks its quotes.
pub(crate) fn command(reader: &mut Reader, path: &str) -> Option<String> {
    let line = reader.nonblank(path)?;
    if shlex::split(&line).is_none() {
        reader.problem(
            path,
            format!("\"{line}\" is not a valid command: it has an unterminated quote"),
        );
    }
    Some(line)
}
