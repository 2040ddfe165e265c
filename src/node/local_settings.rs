//! The settings of this node's PostgreSQL: those of the node file, and shared ones where the node file has none.

use matriarch_core::cluster::{CopyCommand, Settings, Shared};
use matriarch_core::config::{self, Config, Effective, PostgresConfig};
use matriarch_postgres as postgres;
use std::sync::Arc;

/// The node file, and the shared settings that apply where it has none.
#[derive(Clone)]
pub(super) struct LocalSettings {
    /// The node file.
    pub(super) config: Arc<Config>,
    /// Its section `postgresql`.
    pub(super) section: Arc<PostgresConfig>,
    /// The shared settings.
    pub(super) shared: Shared,
}

impl LocalSettings {
    /// The same shared settings under a node file that was read again.
    pub(super) fn reread(&self, config: Arc<Config>) -> Self {
        let section = config.postgresql.clone();
        Self {
            section: section.map_or_else(|| self.section.clone(), Arc::new),
            shared: self.shared.clone(),
            config,
        }
    }

    /// What PostgreSQL's binaries and files need of them.
    pub(super) fn setup(&self) -> postgres::Setup {
        setup(&self.config, &self.section, &self.shared)
    }

    /// The ways to copy the data, in their order, or those that `named` names; pg_basebackup needs no command.
    pub(super) fn replica_methods(&self, named: &[String]) -> Vec<(String, Option<CopyCommand>)> {
        let mut own = self.section.own.replica_methods.clone();
        if !named.is_empty() {
            own.order = named.to_vec();
        }
        let merged = own.merged(&self.shared.replica_methods);
        merged
            .into_iter()
            .map(|(name, command)| (name.to_owned(), command))
            .collect()
    }

    /// Whether `create_replica_methods` is set.
    pub(super) fn has_replica_methods(&self) -> bool {
        !self.section.own.replica_methods.order.is_empty() || !self.shared.replica_methods.order.is_empty()
    }

    /// Merges the settings that apply on this node, for this major version of PostgreSQL.
    pub(super) fn effective(&self, settings: &Settings, major: u32) -> Effective {
        config::effective(&self.section, &self.config.scope, settings, major)
    }
}

/// The node's own options, or the shared ones if it has none.
fn options(own: &[String], shared: &[String]) -> Vec<String> {
    if own.is_empty() { shared } else { own }.to_vec()
}

fn login(login: &config::Login) -> postgres::Login {
    let mut options = login.options.clone();
    if let Some(mode) = &login.sslmode {
        options.insert("sslmode".to_owned(), mode.clone());
    }
    postgres::Login {
        username: login.username.clone(),
        password: login.password.as_ref().map(|secret| secret.reveal().to_owned()),
        key_password: login
            .sslpassword
            .as_ref()
            .map(|secret| secret.reveal().to_owned()),
        options,
    }
}

/// Default socket directory of a server without configuration: that of Debian and Red Hat, else PostgreSQL's.
fn default_socket_dir() -> std::path::PathBuf {
    let usual = std::path::Path::new("/var/run/postgresql");
    let place = if usual.is_dir() {
        usual
    } else {
        std::path::Path::new("/tmp")
    };
    place.to_owned()
}

/// What PostgreSQL's binaries and files need of a node file and the shared settings.
pub(super) fn setup(config: &Config, section: &PostgresConfig, shared: &Shared) -> postgres::Setup {
    // Without a password, only the socket identifies the daemon.
    let needs_socket = section.use_unix_socket || section.auth.superuser.password.is_none();
    let socket = section
        .parameters
        .get("unix_socket_directories")
        .or(shared.socket_directories.as_ref())
        .and_then(|dirs| dirs.split(',').map(str::trim).find(|dir| dir.starts_with('/')))
        .map(Into::into)
        .or_else(|| needs_socket.then(default_socket_dir));
    postgres::Setup {
        data_dir: section.data_dir.clone(),
        config_dir: section.config_dir.clone(),
        custom_conf: section.custom_conf.clone(),
        bin_dir: section.bin_dir.clone(),
        bin_names: section.bin_name.clone(),
        listen_addresses: section.listen.addresses.clone(),
        port: section.listen.port,
        unix_socket_dir: socket,
        database: section.database.clone(),
        pgpass: section.pgpass.clone(),
        superuser: login(&section.auth.superuser),
        replication: login(&section.auth.replication),
        rewind: login(&section.auth.rewind),
        proxy: config.proxy.as_ref().map(|proxy| {
            let role = crate::proxy_control::proxy_role(proxy, section);
            postgres::Login {
                username: role.username,
                password: role.password,
                key_password: None,
                options: role
                    .sslmode
                    .map(|mode| ("sslmode".to_owned(), mode))
                    .into_iter()
                    .collect(),
            }
        }),
        pgbouncer: config
            .notify
            .generated_pgbouncer()
            .map(|pgbouncer| postgres::Login {
                username: pgbouncer.username.clone(),
                password: pgbouncer
                    .password
                    .as_ref()
                    .map(|secret| secret.reveal().to_owned()),
                key_password: None,
                options: Default::default(),
            }),
        name: config.name.as_str().to_owned(),
        scope: config.scope.clone(),
        basebackup_options: options(&section.own.basebackup, &shared.basebackup),
        rewind_options: options(&section.own.rewind, &shared.rewind),
    }
}
