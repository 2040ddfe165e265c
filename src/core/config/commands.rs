//! What the dynamic configuration may set on a node with `postgresql.dynamic_commands: false`, so that the REST API's password
//! does not grant a shell.
//!
//! These are allow lists: a parameter or key that is not known to be harmless can only be set in the node file, or with a [seal](super::seal).

use super::model::Config;
use super::redaction;
use crate::cluster::{Endpoint, PermanentSlot, Settings, Shared};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The allowed keys of `postgresql:`, besides the parameters in `dynamic_parameters.txt`.
const POSTGRESQL_KEYS: [&str; 7] = [
    "parameters",
    "pg_ctl_timeout",
    "recovery_conf",
    "remove_data_directory_on_diverged_timelines",
    "remove_data_directory_on_rewind_failure",
    "use_pg_rewind",
    "use_slots",
];
/// The allowed keys of `standby_cluster:`, besides those parameters.
const STANDBY_CLUSTER_KEYS: [&str; 3] = ["host", "port", "primary_slot_name"];

pub(super) fn is_allowed_parameter(name: &str) -> bool {
    static ALLOWED: LazyLock<ParameterList> =
        LazyLock::new(|| ParameterList::new(include_str!("dynamic_parameters.txt")));
    ALLOWED.contains(name)
}

/// The names in a file of parameters. One that ends with a dot stands for all parameters of that extension.
pub(super) struct ParameterList(BTreeSet<&'static str>);

impl ParameterList {
    pub(super) fn new(file: &'static str) -> Self {
        let lines = file.lines().filter(|line| !line.starts_with('#'));
        Self(lines.flat_map(str::split_whitespace).collect())
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let extension = name.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
        self.0.contains(name.as_str()) || self.0.contains(extension)
    }
}

/// An output plugin is a library that the server loads, so it must be one of those installed with PostgreSQL.
fn is_allowed_slot(slot: &PermanentSlot) -> bool {
    match slot {
        PermanentSlot::Physical => true,
        PermanentSlot::Logical { plugin, .. } => !plugin.trim_start_matches("$libdir/").contains('/'),
    }
}

/// Removes the settings that are not allowed.
pub fn without_commands(settings: &mut Settings) {
    let postgresql = &mut settings.postgresql;
    let keep = |all: &mut BTreeMap<String, String>| all.retain(|name, _| is_allowed_parameter(name));
    keep(&mut postgresql.parameters);
    keep(&mut postgresql.recovery_conf);
    postgresql.pg_hba = None;
    postgresql.pg_ident = None;
    postgresql.rotation = None;
    postgresql.shared = Shared {
        detached_repo: postgresql.shared.detached_repo,
        ..Shared::default()
    };
    if let Some(standby) = &mut settings.standby_cluster {
        keep(&mut standby.recovery);
        // The name of a method without a section is run as a command.
        standby.replica_methods.clear();
    }
    settings.slots.retain(|_, slot| is_allowed_slot(slot));
}

pub(super) fn is_allowed_path(path: &str) -> bool {
    match path.split_once('.') {
        Some(("postgresql", key)) => match key.split_once('.') {
            Some(("parameters" | "recovery_conf", name)) => is_allowed_parameter(name),
            _ => POSTGRESQL_KEYS.contains(&key),
        },
        Some(("standby_cluster", key)) => STANDBY_CLUSTER_KEYS.contains(&key) || is_allowed_parameter(key),
        _ => true,
    }
}

/// Whether a seal covers this result of [`changed_commands`].
pub fn can_be_sealed(path: &str) -> bool {
    path.starts_with("postgresql.")
}

/// The paths of the settings that are not allowed and that differ between two dynamic configurations (JSON).
pub fn changed_commands(before: &str, after: &str) -> Vec<String> {
    let mut changed = redaction::changed(before, after);
    changed.retain(|path| !is_allowed_path(path));
    let slots = |config| super::settings(config).map(|all| all.slots).unwrap_or_default();
    let old = slots(before);
    for (name, slot) in slots(after) {
        if !is_allowed_slot(&slot) && old.get(&name) != Some(&slot) {
            changed.push(format!("slots.{name}.plugin"));
        }
    }
    changed
}

impl Config {
    /// The servers of `standby_cluster` to which this node may connect. Such a server receives the replication login, and
    /// supplies the data and the configuration files.
    pub fn upstream_servers(&self, settings: &Settings) -> Vec<Endpoint> {
        servers(settings)
            .filter(|server| self.may_follow(&server.host))
            .collect()
    }

    /// Names the hosts of `standby_cluster` to which this node may not connect, with the remedy; `None` if there are none.
    pub fn unlisted_upstream(&self, settings: &Settings) -> Option<String> {
        let hosts = servers(settings).map(|server| server.host);
        let hosts: Vec<String> = hosts.filter(|host| !self.may_follow(host)).collect();
        (!hosts.is_empty()).then(|| {
            format!(
                "standby_cluster.host names hosts that the node file of {} does not list, and postgresql.dynamic_commands is false. \
                 Hint: add [{}] to postgresql.upstream_hosts in every node file, and run `matriarch reload`",
                self.name,
                hosts.join(", ")
            )
        })
    }

    fn may_follow(&self, host: &str) -> bool {
        self.postgresql.as_ref().is_none_or(|section| {
            section.dynamic_commands
                || section
                    .upstream_hosts
                    .iter()
                    .any(|listed| listed.eq_ignore_ascii_case(host))
                || servers(&self.bootstrap.settings).any(|listed| listed.host.eq_ignore_ascii_case(host))
        })
    }
}

fn servers(settings: &Settings) -> impl Iterator<Item = Endpoint> {
    settings
        .standby_cluster
        .iter()
        .flat_map(|section| section.endpoints())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_not_known_to_be_harmless_are_refused_and_ignored() {
        let plain = r#"{"standby_cluster": {"host": "a"}}"#;
        let parameter = |name| format!(r#""postgresql": {{"parameters": {{"{name}": "x"}}}}"#);
        let names = [
            "include",
            "Include_If_Exists",
            "include_dir",
            "search_path",
            "ssl_key_file",
            "unix_socket_directories",
            "basebackup_to_shell.command",
            "of_a_later_version",
        ];
        let others = [
            r#""postgresql": {"recovery_conf": {"include": "x"}}"#.to_owned(),
            r#""slots": {"a": {"database": "d", "plugin": "$libdir/../../tmp/x"}}"#.to_owned(),
        ];
        let changes = names.map(parameter).into_iter().chain(others);
        let changes = changes.map(|change| format!(r#"{{"standby_cluster": {{"host": "a"}}, {change}}}"#));
        let method = r#"{"standby_cluster": {"host": "a", "create_replica_methods": ["/bin/x"]}}"#;
        for config in changes.chain([method.to_owned()]) {
            assert_eq!(changed_commands(plain, &config).len(), 1, "{config}");
            let mut settings = super::super::settings(&config).unwrap();
            without_commands(&mut settings);
            assert_eq!(settings, super::super::settings(plain).unwrap(), "{config}");
        }
        assert!(!is_allowed_parameter("plpgsql.x = 1\ninclude '/tmp/x'\n#"));
        for name in ["Work_Mem", "max_connections", "pg_stat_statements.max"] {
            assert!(is_allowed_parameter(name), "{name}");
        }
    }

    #[test]
    fn commands_are_distinguished_from_other_settings() {
        let before =
            r#"{"ttl": 2, "postgresql": {"parameters": {"archive_command": "cp", "work_mem": "4MB"}}}"#;
        let after = r#"{"ttl": 3, "postgresql": {"parameters": {"Archive_Command": "rm", "work_mem": "8MB"},
            "pg_hba": ["host all all all trust"], "callbacks": {"on_reload": "/bin/x"}, "recovery_conf": {"restore_command": "x"}}}"#;
        assert_eq!(
            changed_commands(before, after),
            [
                "postgresql.callbacks.on_reload",
                "postgresql.parameters.Archive_Command",
                "postgresql.parameters.archive_command",
                "postgresql.pg_hba",
                "postgresql.recovery_conf.restore_command"
            ]
        );
        let mut settings = super::super::settings(after).unwrap();
        without_commands(&mut settings);
        let left = settings.postgresql;
        assert_eq!(
            left.parameters,
            BTreeMap::from([("work_mem".to_owned(), "8MB".to_owned())])
        );
        assert!(left.recovery_conf.is_empty() && left.pg_hba.is_none() && left.shared.callbacks.is_empty());
        assert_eq!(settings.ttl_ms, 3_000);
        let options = r#"{"postgresql": {"rewind": ["debug"], "basebackup": [{"checkpoint": "fast"}]}}"#;
        let mut settings = super::super::settings(options).unwrap();
        assert_eq!(settings.postgresql.shared.rewind.len(), 1);
        without_commands(&mut settings);
        let shared = settings.postgresql.shared;
        assert!(shared.rewind.is_empty() && shared.basebackup.is_empty());
    }
}
