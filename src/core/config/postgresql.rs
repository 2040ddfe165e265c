//! Reads the section `postgresql:`.

use super::gucs;
use super::keys::{self, Kind, POSTGRES_PORT};
use super::methods::replica_methods;
use super::model::{Authentication, Listen, Login, PostgresConfig};
use super::options;
use super::reader::Reader;
use super::secret::Secret;
use super::settings::warn_of_reserved;
use super::units;
use super::value::Node;
use crate::cluster::{Endpoint, Shared};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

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
    let listen = listen(reader);
    let connect = connect(reader, &listen, own_host);
    reader.required("postgresql.data_dir");
    let data_dir = reader.path("postgresql.data_dir").unwrap_or_default();
    PostgresConfig {
        backup: None,
        listen,
        connect,
        pooler: pooler(reader),
        config_dir: reader
            .path("postgresql.config_dir")
            .unwrap_or_else(|| data_dir.clone()),
        bin_dir: reader.path("postgresql.bin_dir"),
        bin_name: reader.section("postgresql.bin_name", Reader::text),
        pgpass: reader
            .path("postgresql.pgpass")
            .unwrap_or_else(|| default_pgpass(name, &data_dir, env)),
        database: reader.text("postgresql.database").unwrap_or_default(),
        auth: authentication(reader),
        use_unix_socket: reader.flag("postgresql.use_unix_socket"),
        parameters: parameters(reader),
        pg_hba: reader.lines("postgresql.pg_hba"),
        pg_ident: reader.lines("postgresql.pg_ident"),
        recovery_conf: recovery_conf(reader),
        own: shared(reader, "postgresql"),
        pg_ctl_timeout_s: reader.number("postgresql.pg_ctl_timeout"),
        custom_conf: reader.path("postgresql.custom_conf"),
        dynamic_commands: reader.flag("postgresql.dynamic_commands"),
        upstream_hosts: reader.words("postgresql.upstream_hosts"),
        use_pg_rewind: reader.flag_if_given("postgresql.use_pg_rewind"),
        remove_on_rewind_failure: reader.flag_if_given("postgresql.remove_data_directory_on_rewind_failure"),
        remove_on_diverged_timelines: reader
            .flag_if_given("postgresql.remove_data_directory_on_diverged_timelines"),
        data_dir,
    }
}

/// Reads the settings of this section that `bootstrap.dcs.postgresql` may contain too; `at` is its path.
pub(crate) fn shared(reader: &mut Reader, at: &str) -> Shared {
    let sockets = reader.root().at(&format!("{at}.parameters.{SOCKETS}"));
    Shared {
        socket_directories: sockets.and_then(Node::parameter),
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
fn listen(reader: &mut Reader) -> Listen {
    let text = reader.required("postgresql.listen");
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
    let Some((host, port)) = reader.valid("postgresql.listen", address) else {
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

fn connect(reader: &mut Reader, listen: &Listen, own_host: &str) -> Endpoint {
    let given = reader.address("postgresql.connect_address", Some(POSTGRES_PORT));
    let (host, port) = given.unwrap_or_else(|| {
        let first = listen
            .addresses
            .split(',')
            .find(|host| !host.is_empty() && !units::is_wildcard(host));
        (first.unwrap_or(own_host).to_owned(), listen.port)
    });
    reader.reachable("postgresql.connect_address", (host.clone(), port));
    Endpoint { host, port }
}

/// The pooler must be reachable from other nodes, as the server itself.
fn pooler(reader: &mut Reader) -> Option<Endpoint> {
    let address = reader.address("postgresql.proxy_address", None)?;
    let (host, port) = reader.reachable("postgresql.proxy_address", address)?;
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
fn parameters(reader: &mut Reader) -> BTreeMap<String, String> {
    let mut given = reader.parameters("postgresql.parameters");
    warn_of_reserved(reader, "postgresql.parameters", &given);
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
        reader.warn("postgresql.parameters", message);
    }
    given.retain(|name, _| gucs::controlled(name).is_none() && gucs::reserved(name).is_none());
    given
}

fn recovery_conf(reader: &mut Reader) -> BTreeMap<String, String> {
    let given = reader.parameters("postgresql.recovery_conf");
    warn_of_reserved(reader, "postgresql.recovery_conf", &given);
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
