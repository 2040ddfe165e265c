//! The dynamic configuration, parsed and checked: `GET /config` with defaults filled in and units converted.

use super::ids::MemberName;
use super::member::Endpoint;
use super::settings_table::settings_table;
use crate::section::section_struct;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key of the dynamic configuration that authenticates its protected entries.
pub const SEAL: &str = "settings_seal";

/// An entry of `drained`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// When it began, milliseconds since 1970.
    pub since_ms: u64,
    /// The run of the daemon that has drained its member in order to stop. The next run ends the drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_restart_of: Option<String>,
}

impl Drain {
    /// A run as text, because not every reader of JSON keeps all 64 bits of a number.
    pub fn run_name(run: u64) -> String {
        format!("run-{run:x}")
    }
}

/// Whether commits wait for standbys (`synchronous_mode`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncMode {
    /// They do not.
    #[default]
    Off,
    /// They wait for every one of a few selected standbys.
    On,
    /// They wait for some of all eligible standbys.
    Quorum,
}

/// Whether commits wait for a standby at another site (`synchronous_cross_site`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CrossSite {
    /// Sites are ignored.
    #[default]
    Any,
    /// They do while there is such a standby.
    PreferRemote,
    /// The same; but without one, `synchronous_mode_strict` blocks commits.
    RemoteOnly,
}

// `Settings` and `PostgresSettings`.
settings_table!(section_struct);

/// `standby_cluster`: where the standby leader gets its WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyCluster {
    /// The other primary, or several hosts joined by commas of which one is; `None`: the archive alone.
    pub host: Option<String>,
    /// Its port.
    pub port: u16,
    /// The replication slot there.
    pub slot: Option<String>,
    /// Recovery parameters of the standby leader.
    pub recovery: BTreeMap<String, String>,
    /// Replica methods for the standby leader's copy; empty: the usual ones.
    pub replica_methods: Vec<String>,
    /// `synchronous_mode` is configured, and takes effect with the promotion of this cluster.
    pub synchronous: bool,
}

impl StandbyCluster {
    /// The address of each configured server.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let hosts = self.host.iter().flat_map(|hosts| hosts.split(','));
        let endpoint = |host: &str| Endpoint {
            host: host.trim().to_owned(),
            port: self.port,
        };
        hosts.map(endpoint).collect()
    }
}

/// A replication slot that every primary has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PermanentSlot {
    /// For a receiver of the WAL that is no member.
    Physical,
    /// For logical replication.
    Logical {
        /// The database that is decoded.
        database: String,
        /// The output plugin.
        plugin: String,
    },
}

/// An entry of `ignore_slots`: it fits a slot that agrees with all that is given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotPattern {
    /// The slot's name.
    pub name: Option<String>,
    /// Whether it is a logical one.
    pub is_logical: Option<bool>,
    /// The database of a logical slot.
    pub database: Option<String>,
    /// Its output plugin.
    pub plugin: Option<String>,
}

impl SlotPattern {
    /// Whether it fits a slot; `logical` holds database and plugin of a logical one.
    pub fn fits(&self, name: &str, logical: Option<(&str, &str)>) -> bool {
        let agrees = |wanted: &Option<String>, found: Option<&str>| {
            wanted.as_deref().is_none_or(|wanted| found == Some(wanted))
        };
        agrees(&self.name, Some(name))
            && self
                .is_logical
                .is_none_or(|is_logical| is_logical == logical.is_some())
            && agrees(&self.database, logical.map(|(database, _)| database))
            && agrees(&self.plugin, logical.map(|(_, plugin)| plugin))
    }
}

/// Commands and options that a node's own file may override.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shared {
    /// Commands by event name.
    pub callbacks: BTreeMap<String, String>,
    /// Command before a promotion.
    pub pre_promote: Option<String>,
    /// Command before a clean stop.
    pub before_stop: Option<String>,
    /// Options of pg_basebackup, each as `--x=y`.
    pub basebackup: Vec<String>,
    /// Options of pg_rewind, each as `--x=y`.
    pub rewind: Vec<String>,
    /// How copies of the data are made.
    pub replica_methods: ReplicaMethods,
    /// `unix_socket_directories` among the parameters: where the daemon connects to the server.
    pub socket_directories: Option<String>,
    /// `backup_detached`: the repository that is not used.
    pub detached_repo: Option<super::Repo>,
}

/// `create_replica_methods`, and the sections that describe the methods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMethods {
    /// Names of the methods, in the order in which they are tried.
    pub order: Vec<String>,
    /// The commands by name; pg_basebackup has none.
    pub commands: BTreeMap<String, CopyCommand>,
}

impl ReplicaMethods {
    /// The methods of a node in their order, each with its command: its own list, else `shared`; a section of either place may
    /// describe a method. Without any list, pg_basebackup is the only one.
    pub fn merged<'a>(&'a self, shared: &'a Self) -> Vec<(&'a str, Option<CopyCommand>)> {
        const BASEBACKUP: &str = "basebackup";
        let order = [self, shared].into_iter().find(|one| !one.order.is_empty());
        let Some(order) = order.map(|one| &one.order) else {
            return vec![(BASEBACKUP, None)];
        };
        let described = |name: &String| {
            self.commands
                .get(name)
                .or_else(|| shared.commands.get(name))
                .cloned()
        };
        let command = |name: &String| {
            described(name).unwrap_or_else(|| CopyCommand {
                line: name.clone(),
                ..CopyCommand::default()
            })
        };
        let method = |name: &'a String| (name.as_str(), (name != BASEBACKUP).then(|| command(name)));
        order.iter().map(method).collect()
    }
}

/// An operator's command that copies or restores the data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyCommand {
    /// The command line.
    pub line: String,
    /// Options from the other keys of its section, each as `--x=y`.
    pub options: Vec<String>,
    /// Nothing is added to the command line.
    pub no_params: bool,
    /// The existing data stays for it; other commands find no data directory.
    pub keep_data: bool,
    /// It works without a running primary.
    pub no_leader: bool,
}

impl Settings {
    /// Whether a standby of which nothing has been verified for this many milliseconds takes no readers.
    pub fn is_isolated_after(&self, ms: u64) -> bool {
        self.standby_isolation_timeout_ms > 0 && ms >= self.standby_isolation_timeout_ms
    }

    /// The value of `backup_suspended` after `promote-cluster --detach`. Which archives are shared is unknown, so it stands for all.
    pub const DETACHED: &str = "the upstream cluster's archive";

    /// Whether the cluster must not write to any WAL archive or repository.
    pub fn is_detached(&self) -> bool {
        self.backup_suspended.as_deref() == Some(Self::DETACHED)
    }

    /// Whether the cluster must not write to this repository.
    pub fn suspends(&self, repository: &str) -> bool {
        self.is_detached() || self.backup_suspended.as_deref() == Some(repository)
    }

    /// Whether commits should wait for a standby at another site.
    pub fn crosses_sites(&self) -> bool {
        self.synchronous_mode != SyncMode::Off && self.synchronous_cross_site != CrossSite::Any
    }

    /// Whether no commit is acknowledged without one.
    pub fn always_crosses_sites(&self) -> bool {
        self.crosses_sites()
            && self.synchronous_mode_strict
            && self.synchronous_cross_site == CrossSite::RemoteOnly
    }

    /// How long a clean stop of a primary may take before it is killed, seconds (`primary_stop_timeout`). `None` in
    /// asynchronous mode, where killing it could lose acknowledged commits.
    pub fn primary_stop_bound_s(&self) -> Option<u64> {
        let counts = self.synchronous_mode != SyncMode::Off && self.primary_stop_timeout_s > 0;
        counts.then_some(self.primary_stop_timeout_s)
    }

    /// Whether any permanent slot is a logical one.
    pub fn has_logical_slots(&self) -> bool {
        let is_logical = |slot: &PermanentSlot| *slot != PermanentSlot::Physical;
        self.slots.values().any(is_logical)
    }

    /// Whether `ignore_slots` protects the physical slot of this name.
    pub fn ignores_slot(&self, slot: &str) -> bool {
        self.ignored_slots.iter().any(|pattern| pattern.fits(slot, None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_stop_timeout_applies_only_in_synchronous_modes() {
        let mut settings = Settings {
            primary_stop_timeout_s: 7,
            ..Settings::default()
        };
        assert_eq!(settings.primary_stop_bound_s(), None);
        settings.synchronous_mode = SyncMode::Quorum;
        assert_eq!(settings.primary_stop_bound_s(), Some(7));
        settings.primary_stop_timeout_s = 0;
        assert_eq!(settings.primary_stop_bound_s(), None);
    }
}
