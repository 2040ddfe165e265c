//! The node's settings as far as PostgreSQL's binaries and files need them.

use super::files;
use crate::Upstream;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The configuration of a node's PostgreSQL.
#[derive(Clone)]
pub struct Setup {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory of its configuration files; usually the data directory.
    pub config_dir: PathBuf,
    /// A configuration file that is included instead of `postgresql.base.conf`.
    pub custom_conf: Option<PathBuf>,
    /// The directory of PostgreSQL's binaries; `None` searches for it.
    pub bin_dir: Option<PathBuf>,
    /// File names of binaries that are not called as PostgreSQL calls them.
    pub bin_names: BTreeMap<String, String>,
    /// The value of `listen_addresses`.
    pub listen_addresses: String,
    /// The port.
    pub port: u16,
    /// The directory of the Unix socket for Matriarch's own connections; `None` uses TCP.
    pub unix_socket_dir: Option<PathBuf>,
    /// The database that Matriarch connects to.
    pub database: String,
    /// The password file that Matriarch writes.
    pub pgpass: PathBuf,
    /// The superuser that administers the local server.
    pub superuser: Login,
    /// The role for streaming replication and base backups.
    pub replication: Login,
    /// The role that pg_rewind uses on its source server.
    pub rewind: Login,
    /// The role that runs PgBouncer's `auth_query`.
    pub pgbouncer: Option<Login>,
    /// The role for the proxy's own queries, if this node runs one.
    pub proxy: Option<Login>,
    /// The member's name.
    pub name: String,
    /// The cluster's name.
    pub scope: String,
    /// Options of pg_basebackup, each as `--x=y`.
    pub basebackup_options: Vec<String>,
    /// Options of pg_rewind, each as `--x=y`.
    pub rewind_options: Vec<String>,
}

impl Setup {
    /// The data directory itself where `data_dir` is a symbolic link: the link stays, its target is moved and copied.
    pub(super) fn real_data_dir(&self) -> PathBuf {
        files::resolve_link(&self.data_dir)
    }

    /// The configuration file that the server is started with.
    pub(super) fn main_conf(&self) -> PathBuf {
        self.config_dir.join("postgresql.conf")
    }

    /// Whether the configuration files are outside the data directory.
    pub(super) fn has_separate_config_dir(&self) -> bool {
        self.config_dir != self.data_dir
    }
}

/// A database role with its login data.
#[derive(Clone)]
pub struct Login {
    /// The role.
    pub username: String,
    /// Its password, if it needs one.
    pub password: Option<String>,
    /// The password of its certificate's key (`sslpassword`).
    pub key_password: Option<String>,
    /// Other connection parameters, named as in libpq.
    pub options: BTreeMap<String, String>,
}

/// The contents of PostgreSQL's configuration files.
#[derive(Clone, Debug, Default)]
pub struct ServerConf {
    /// Server parameters.
    pub parameters: BTreeMap<String, String>,
    /// Recovery parameters set by the operator.
    pub recovery: BTreeMap<String, String>,
    /// Lines of pg_hba.conf; `None` leaves the file alone.
    pub hba: Option<Vec<String>>,
    /// Lines of pg_ident.conf; `None` leaves the file alone.
    pub ident: Option<Vec<String>>,
    /// The server to stream from.
    pub upstream: Option<Upstream>,
    /// `synchronous_standby_names`; `None` leaves it to `parameters`.
    pub names: Option<String>,
    /// Parameters with which the server would not start, and their previous values, which replace those of ALTER SYSTEM.
    pub refused: BTreeMap<String, Option<String>>,
    /// The settings file of the commit hold.
    pub hold_settings: Option<PathBuf>,
}
