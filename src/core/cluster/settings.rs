//! The dynamic configuration, parsed and checked: `GET /config` with defaults filled in and units converted.

use super::member::Endpoint;
use std::collections::BTreeMap;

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

/// Cluster-wide settings (Patroni's `bootstrap.dcs` and our own). The defaults come from the table of keys in `config`.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Lease length, milliseconds (`ttl`, in seconds, fractions allowed).
    pub ttl_ms: u64,
    /// The longest lease while members run late, milliseconds (`maximum_ttl`).
    pub maximum_ttl_ms: u64,
    /// Patroni's loop period, seconds; used only for messages, `--wait` and liveness.
    pub loop_wait_s: u64,
    /// Patroni's retry limit, seconds; used only for messages.
    pub retry_timeout_s: u64,
    /// Interval between reports of a node, milliseconds.
    pub report_interval_ms: u64,
    /// A standby further behind than this many bytes is not promoted.
    pub maximum_lag_on_failover: u64,
    /// How long a primary may take to return before another is promoted, seconds.
    pub primary_start_timeout_s: u64,
    /// Longest clean stop in synchronous mode, seconds; zero is unlimited.
    pub primary_stop_timeout_s: u64,
    /// How long a primary may fail a self-test before it is replaced, milliseconds; zero is unlimited.
    pub primary_hang_timeout_ms: u64,
    /// The least time between two such replacements, milliseconds.
    pub primary_hang_cooldown_ms: u64,
    /// `synchronous_mode`.
    pub synchronous_mode: SyncMode,
    /// Without any standby commits wait for ever, instead of being acknowledged by the primary alone.
    pub synchronous_mode_strict: bool,
    /// `synchronous_cross_site`.
    pub synchronous_cross_site: CrossSite,
    /// The site whose members win ties in an election; `None`: that of the last primary.
    pub preferred_site: Option<String>,
    /// How long a standby at that site must have streamed before the primary returns there, milliseconds; zero is never.
    pub failback_after_ms: u64,
    /// Number of standbys that must have a commit.
    pub synchronous_node_count: u32,
    /// A standby further behind than this many bytes is not a synchronous one; `None` is unlimited.
    pub maximum_lag_on_syncnode: Option<u64>,
    /// How long commits may wait for a synchronous standby that is gone, milliseconds.
    pub synchronous_standby_timeout_ms: u64,
    /// In a synchronous mode, how long a primary may be silent before it is fenced, milliseconds; zero waits for the
    /// end of its lease.
    pub fence_after_ms: u64,
    /// A new primary accepts clients only after the last primary's lease has expired, so that no client reads stale
    /// data there.
    pub stale_reads_wait: bool,
    /// How long the slot of an absent member is kept after `ttl`, milliseconds.
    pub member_slots_ttl_ms: u64,
    /// Replication slots that every primary has (`slots`).
    pub slots: BTreeMap<String, PermanentSlot>,
    /// Slots that are never dropped (`ignore_slots`).
    pub ignored_slots: Vec<SlotPattern>,
    /// While no voter answers, the members may keep the primary.
    pub failsafe_mode: bool,
    /// The repository and stanza to which this cluster must not write, because it was created from them.
    pub backup_suspended: Option<String>,
    /// `pause`: maintenance mode.
    pub paused: bool,
    /// The cluster that this one follows as a whole.
    pub standby_cluster: Option<StandbyCluster>,
    /// The cluster-wide part of the `postgresql` section.
    pub postgresql: PostgresSettings,
}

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

/// The cluster-wide part of the `postgresql` section.
#[derive(Clone, Debug, PartialEq)]
pub struct PostgresSettings {
    /// Uses pg_rewind where possible.
    pub use_pg_rewind: bool,
    /// Keeps a physical replication slot for each member.
    pub use_slots: bool,
    /// `remove_data_directory_on_rewind_failure`; `None` moves the directory aside and clones.
    pub remove_on_rewind_failure: Option<bool>,
    /// `remove_data_directory_on_diverged_timelines`; `None` moves the directory aside and clones.
    pub remove_on_diverged_timelines: Option<bool>,
    /// Server parameters, as PostgreSQL reads them.
    pub parameters: BTreeMap<String, String>,
    /// Recovery parameters of standbys (`restore_command` and similar).
    pub recovery_conf: BTreeMap<String, String>,
    /// Lines of a generated pg_hba.conf; `None` leaves the file unchanged.
    pub pg_hba: Option<Vec<String>>,
    /// Lines of a generated pg_ident.conf; `None` leaves the file unchanged.
    pub pg_ident: Option<Vec<String>>,
    /// Longest start or stop, seconds.
    pub pg_ctl_timeout_s: u64,
    /// Defaults for nodes whose own file does not set them.
    pub shared: Shared,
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
