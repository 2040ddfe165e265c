//! The settings with which PostgreSQL is started: defaults, cluster-wide and local settings merged, controlled ones fixed.

use super::gucs::{self, CONTROLLED, Controlled};
use super::postgresql::PostgresConfig;
use crate::cluster::{Settings, SyncMode};
use std::collections::BTreeMap;

/// The first major version whose standbys synchronize logical replication slots by themselves.
pub const SYNCHRONIZES_SLOTS: u32 = 17;

/// The parameter that delays replay.
pub const APPLY_DELAY: &str = "recovery_min_apply_delay";

/// The merged PostgreSQL settings of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effective {
    /// All parameters for the configuration file, controlled ones included.
    pub parameters: BTreeMap<String, String>,
    /// Controlled parameters in the order of the server's command line.
    pub command_line: Vec<(String, String)>,
    /// Lines of pg_hba.conf; `None` leaves the file unchanged.
    pub pg_hba: Option<Vec<String>>,
    /// Lines of pg_ident.conf; `None` leaves the file unchanged.
    pub pg_ident: Option<Vec<String>>,
    /// Recovery parameters.
    pub recovery: BTreeMap<String, String>,
    /// Rejoin with pg_rewind where possible.
    pub use_pg_rewind: bool,
    /// After a failed rewind: `Some(false)` keeps the data and the node does not rejoin, otherwise it is reinitialized.
    pub remove_on_rewind_failure: Option<bool>,
    /// If the timeline has diverged: `Some(true)` reinitializes without trying to rewind, `Some(false)` never reinitializes;
    /// `None` rewinds if possible, else reinitializes.
    pub remove_on_diverged_timelines: Option<bool>,
    /// Timeout of a start or stop, seconds.
    pub pg_ctl_timeout_s: u64,
    /// Parameters left out because this server version does not know them.
    pub dropped: Vec<String>,
    /// Parameters that the server refuses, with their previous values. ALTER SYSTEM cannot override these.
    pub refused: BTreeMap<String, Option<String>>,
}

/// Whether `recovery_min_apply_delay` is above zero in the first of these sets of parameters that has it; `None` if none has.
pub fn delays_replay<'a>(sets: impl IntoIterator<Item = &'a BTreeMap<String, String>>) -> Option<bool> {
    let delay = sets.into_iter().find_map(|set| set.get(APPLY_DELAY))?;
    Some(delay.contains(|digit| matches!(digit, '1'..='9')))
}

impl Effective {
    /// Whether these settings delay the replay of a standby.
    pub fn delays_replay(&self) -> bool {
        delays_replay([&self.recovery, &self.parameters]) == Some(true)
    }

    /// Leaves out parameters that the server refuses: each keeps the value with which the server last ran, or the server's
    /// default.
    pub fn leave_out(&mut self, refused: &BTreeMap<String, Option<String>>) {
        let keep = |name: &str, value: &mut String| match refused.get(name) {
            None => true,
            Some(None) => false,
            Some(Some(before)) => {
                value.clone_from(before);
                true
            }
        };
        self.parameters.retain(|name, value| keep(name, value));
        self.recovery.retain(|name, value| keep(name, value));
        self.command_line.retain_mut(|(name, value)| keep(name, value));
        for (name, before) in refused {
            if let Some(before) = before
                && !self.recovery.contains_key(name)
            {
                self.parameters.insert(name.clone(), before.clone());
            }
        }
        self.refused.clone_from(refused);
    }

    /// Turns PostgreSQL's own synchronization of logical slots off, or on unless the operator has chosen. It needs `wal_level: logical`.
    pub fn synchronize_slots(&mut self, on: bool) {
        let name = "sync_replication_slots".to_owned();
        if !on {
            self.parameters.insert(name, "off".to_owned());
        } else if self
            .parameters
            .get("wal_level")
            .is_some_and(|level| level == "logical")
        {
            self.parameters.entry(name).or_insert_with(|| "on".to_owned());
            self.keep_catalog_rows();
        }
    }

    /// Makes the primary retain the catalog rows that this standby's copies of logical slots need.
    pub fn keep_catalog_rows(&mut self) {
        keep_catalog_rows(&mut self.parameters);
    }

    /// Makes a standby retry less often while there is no primary, unless the operator chose an interval.
    pub fn search_seldom(&mut self) {
        if let Some(interval) = self
            .parameters
            .get_mut(RETRY_INTERVAL.0)
            .filter(|it| *it == RETRY_INTERVAL.1)
        {
            IDLE_RETRY_INTERVAL.clone_into(interval);
        }
    }

    /// Raises the command line's values to at least these, whatever the file says; returns the ones that were raised.
    pub fn raise(&mut self, at_least: &BTreeMap<&'static str, u64>) -> Vec<(String, u64)> {
        let mut raised = Vec::new();
        for (name, value) in &mut self.command_line {
            let Some(bound) = at_least.get(name.as_str()) else {
                continue;
            };
            if value.parse::<u64>().is_ok_and(|number| number < *bound) {
                *value = bound.to_string();
                raised.push((name.clone(), *bound));
            }
        }
        raised
    }
}

/// A standby that lost its primary must not wait for PostgreSQL's default of 5 s before it retries.
const RETRY_INTERVAL: (&str, &str) = ("wal_retrieve_retry_interval", "100ms");
/// Without a primary, more frequent retries would only fill the logs of both sides; a reload wakes the standby once there is one.
const IDLE_RETRY_INTERVAL: &str = "5s";

/// Merges the settings; later ones win: defaults, dynamic, local, controlled.
pub fn effective(config: &PostgresConfig, scope: &str, settings: &Settings, server_major: u32) -> Effective {
    let dynamic = &settings.postgresql;
    let mut parameters = BTreeMap::from([(RETRY_INTERVAL.0.to_owned(), RETRY_INTERVAL.1.to_owned())]);
    parameters.extend(operator_parameters(&dynamic.parameters));
    parameters.extend(operator_parameters(&config.parameters));
    let mut dropped = Vec::new();
    parameters.retain(|name, _| {
        let unknown = gucs::is_unknown_to(name, server_major);
        if unknown {
            dropped.push(name.clone());
        }
        !unknown
    });
    if settings.synchronous_mode != SyncMode::Off {
        parameters.remove("synchronous_standby_names");
    }
    if settings.has_logical_slots() {
        keep_catalog_rows(&mut parameters);
    }
    // Only the daemon may restart PostgreSQL: commits that were not replicated before a crash must not become visible.
    parameters.insert("restart_after_crash".to_owned(), "off".to_owned());
    let mut command_line = Vec::new();
    for row in CONTROLLED.iter().filter(|row| row.name != "wal_keep_segments") {
        let value = if settings.isolated && row.name == "max_worker_processes" {
            "0".to_owned()
        } else {
            controlled_value(row, config, scope, &dynamic.parameters, server_major)
        };
        if row.on_command_line {
            command_line.push((row.name.to_owned(), value.clone()));
        }
        parameters.insert(row.name.to_owned(), value);
    }
    let mut recovery: BTreeMap<String, String> = operator_parameters(&dynamic.recovery_conf).collect();
    recovery.extend(operator_parameters(&config.recovery_conf));
    if let Some(backup) = &config.backup {
        backup.configure(&mut parameters, &mut recovery);
    }
    if settings.is_detached() || config.backup.as_ref().is_some_and(|it| it.is_suspended(settings)) {
        super::backup::suspend_archiving(&mut parameters, server_major);
    }
    // If the operator names a file, it is not managed here.
    let managed = |file: &str, lines| {
        if parameters.contains_key(file) {
            None
        } else {
            lines
        }
    };
    Effective {
        pg_hba: managed("hba_file", lines(&config.pg_hba, &dynamic.pg_hba)),
        pg_ident: managed("ident_file", lines(&config.pg_ident, &dynamic.pg_ident)),
        parameters,
        command_line,
        recovery,
        use_pg_rewind: config.use_pg_rewind.unwrap_or(dynamic.use_pg_rewind),
        remove_on_rewind_failure: config
            .remove_on_rewind_failure
            .or(dynamic.remove_on_rewind_failure),
        remove_on_diverged_timelines: config
            .remove_on_diverged_timelines
            .or(dynamic.remove_on_diverged_timelines),
        pg_ctl_timeout_s: config.pg_ctl_timeout_s.unwrap_or(dynamic.pg_ctl_timeout_s),
        dropped,
        refused: BTreeMap::new(),
    }
}

/// The keys of the dynamic configuration that have another value in the node file or in `altered`, the parameters of `ALTER SYSTEM`.
/// Each is followed by the place of that value.
pub fn overridden_settings(
    config: &PostgresConfig,
    settings: &Settings,
    altered: &BTreeMap<String, String>,
) -> impl Iterator<Item = String> + use<> {
    let dynamic = &settings.postgresql;
    let local: BTreeMap<_, _> = operator_parameters(&config.parameters).collect();
    let unverified = settings.unverified.iter();
    let mut found = Vec::from_iter(
        unverified
            .map(|key| format!("{key} (not in force, because settings_seal is invalid or outdated here; check postgresql.settings_key)")),
    );
    for (name, value) in operator_parameters(&dynamic.parameters) {
        // It only stands in for a real command.
        if name == "archive_command" && super::backup::discards(&value) {
            continue;
        }
        let own = altered
            .get(&name)
            .map(|own| (own, "ALTER SYSTEM"))
            .or(local.get(&name).map(|own| (own, "node file")));
        found.extend(
            own.filter(|(own, _)| **own != value)
                .map(|(_, place)| format!("{name} ({place})")),
        );
    }
    for (name, own, shared) in [
        ("pg_hba", &config.pg_hba, &dynamic.pg_hba),
        ("pg_ident", &config.pg_ident, &dynamic.pg_ident),
    ] {
        found.extend(
            (own.is_some() && shared.is_some() && own != shared).then(|| format!("{name} (node file)")),
        );
    }
    found.into_iter()
}

/// Makes the primary retain the catalog rows that a standby's copies of its logical replication slots need.
fn keep_catalog_rows(parameters: &mut BTreeMap<String, String>) {
    parameters.insert("hot_standby_feedback".to_owned(), "on".to_owned());
}

/// The parameters that the operator may choose, names in lower case.
fn operator_parameters(given: &BTreeMap<String, String>) -> impl Iterator<Item = (String, String)> {
    given
        .iter()
        .filter(|(name, _)| gucs::controlled(name).is_none() && gucs::reserved(name).is_none())
        .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()))
}

fn lines(local: &Option<Vec<String>>, dynamic: &Option<Vec<String>>) -> Option<Vec<String>> {
    local.as_ref().or(dynamic.as_ref()).cloned()
}

fn controlled_value(
    row: &Controlled,
    config: &PostgresConfig,
    scope: &str,
    dynamic: &BTreeMap<String, String>,
    server_major: u32,
) -> String {
    let valid = |name: &str| {
        dynamic
            .get(name)
            .and_then(|text| gucs::controlled(name)?.validate(text).ok())
    };
    match row.name {
        "listen_addresses" => config.listen.addresses.clone(),
        "port" => config.listen.port.to_string(),
        "cluster_name" => scope.to_owned(),
        "wal_keep_size" => valid("wal_keep_size")
            .or_else(|| {
                // A segment has 16 MB; the old parameter is a number of segments.
                let segments = valid("wal_keep_segments")?.parse::<u64>().ok()?;
                Some(format!("{}MB", segments.checked_mul(16)?))
            })
            .unwrap_or_else(|| row.default.to_owned()),
        // Version 19 needs twice the value for as many locks, and has doubled its default.
        "max_locks_per_transaction" if server_major >= 19 => {
            valid(row.name).unwrap_or_else(|| "128".to_owned())
        }
        name => valid(name).unwrap_or_else(|| row.default.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_parameters_are_omitted_and_standby_minimums_are_applied() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let mut effective = Effective {
            parameters: [
                pair("max_connections", "50"),
                pair("work_mem", "banana"),
                pair("huge_pages", "on"),
            ]
            .into(),
            command_line: vec![pair("max_connections", "50"), pair("max_wal_senders", "999999")],
            ..Effective::default()
        };
        let refused = [
            ("work_mem", None),
            ("max_wal_senders", None),
            ("huge_pages", Some("try".to_owned())),
        ];
        effective.leave_out(&refused.map(|(name, before)| (name.to_owned(), before)).into());
        let left = [pair("huge_pages", "try"), pair("max_connections", "50")];
        assert_eq!(effective.parameters, left.into());
        assert_eq!(effective.command_line, [pair("max_connections", "50")]);
        assert_eq!(effective.raise(&BTreeMap::from([("max_connections", 50)])), []);
        let primary = BTreeMap::from([("max_connections", 100), ("max_wal_senders", 10)]);
        assert_eq!(effective.raise(&primary), [("max_connections".to_owned(), 100)]);
        assert_eq!(effective.command_line, [pair("max_connections", "100")]);
        // The file keeps the configured value, which then shows as pending a restart.
        assert_eq!(effective.parameters["max_connections"], "50");
    }
}
