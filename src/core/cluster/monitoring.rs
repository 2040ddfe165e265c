//! What a member reports for the health model. Elections use it to prefer a sound member, but their safety does not depend on it.

use super::backup::RepositoryStatus;
use super::capability::{PeerErrors, RehearsalTimes, ScrubStatus};
use super::condition::{Condition, Topic};
use super::ids::{Epoch, MemberName, Revision};
use core::net::IpAddr;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The part of a report that serves the health model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Monitoring {
    /// The problems that the daemon has met in its own work.
    pub conditions: Vec<Condition>,
    /// `None` if there are no recent ones.
    pub measurements: Option<Arc<Measurements>>,
    /// The configured virtual IP, and whether it is on this machine.
    pub vip: Option<(IpAddr, bool)>,
    /// [`ProxyStatus::reaches_primary`](super::ProxyStatus::reaches_primary), if the node has a proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_reaches_primary: Option<bool>,
    /// The instances of `notify.pgbouncer`, if there are any.
    pub pgbouncer: Option<PgbouncerStatus>,
    /// The first backup repository that is configured and not detached.
    pub repository: Option<Arc<RepositoryStatus>>,
    /// The other one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_repository: Option<Arc<RepositoryStatus>>,
    /// The round-trip time to each other voter that responds, milliseconds, by Raft id.
    pub round_trips_ms: BTreeMap<u64, u64>,
    /// The longest one that the node's Raft timings sustain, milliseconds.
    pub round_trip_limit_ms: Option<u64>,
    /// The last epoch in which it began to accept clients, and for how many milliseconds it had seen no primary accept them before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_pause: Option<(Epoch, u64)>,
    /// What it offers to clients besides PostgreSQL's port and the proxy's for writers; `None` for a witness.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<ClientAccess>,
    /// The epoch whose primary `matriarch drill` is about to kill, or has just killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<Epoch>,
    /// Set if its machine has restarted without stopping the daemon.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reset: Option<MachineReset>,
}

/// See [`Monitoring::reset`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineReset {
    /// When the daemon started afterward, milliseconds since 1970.
    pub at_ms: u64,
    /// Whether a watchdog's driver says that it has reset the machine.
    pub by_watchdog: bool,
    /// The last epoch in which the member had been primary.
    pub epoch: Epoch,
    /// The newest timeline that it had reached.
    pub timeline: Option<super::Timeline>,
}

impl MachineReset {
    /// What has happened to the machine.
    pub fn describe(&self) -> &'static str {
        if self.by_watchdog {
            "was reset by its watchdog"
        } else {
            "has restarted without a shutdown"
        }
    }

    /// The change of primary that has replaced `member` unexpectedly, if it had not rejoined before this reset.
    pub fn change<'a>(&self, member: &MemberName, state: &'a super::State) -> Option<&'a super::Event> {
        let event = state
            .events
            .iter()
            .find(|it| it.epoch > self.epoch && it.change.is_some())?;
        let mut followed = state
            .timelines
            .iter()
            .filter(|it| Some(it.timeline) <= self.timeline);
        let has_rejoined = followed.any(|it| it.epoch >= event.epoch);
        let change = event.change.as_ref()?;
        (change.from == *member && !change.is_planned && !has_rejoined).then_some(event)
    }
}

/// See [`Monitoring::access`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientAccess {
    /// The proxy's port for readers.
    pub read_only_port: Option<u16>,
    /// The port of the generated PgBouncer.
    pub pooled_port: Option<u16>,
    /// The strongest `sslmode` that works; `None` while that is unknown, as during a clone.
    pub tls: Option<ClientTls>,
}

/// A client's `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientTls {
    /// TLS is off.
    Prefer,
    /// The CA is not known.
    Require,
    /// The certificate may lack the address.
    VerifyCa,
    /// The certificate has the address.
    VerifyFull,
}

impl Monitoring {
    /// The backup repositories that are configured and not detached.
    pub fn repositories(&self) -> impl Iterator<Item = &Arc<RepositoryStatus>> {
        self.repository.iter().chain(&self.other_repository)
    }

    /// See [`Measurements::collations`].
    pub fn collations(&self) -> Option<&Collations> {
        self.measurements.as_ref()?.collations.as_ref()
    }

    /// See [`Measurements::installation`].
    pub fn installation(&self) -> Option<&Installation> {
        self.measurements.as_ref()?.installation.as_ref()
    }

    /// See [`Installation::start_error`].
    pub fn start_error(&self) -> Option<&String> {
        self.installation()?.start_error.as_ref()
    }

    /// See [`ServerMeasurements::delays_replay`]; false without a measurement.
    pub fn delays_replay(&self) -> bool {
        let server = self.measurements.as_ref().and_then(|all| all.server.as_ref());
        server.is_some_and(|it| it.delays_replay)
    }

    /// See [`ServerMeasurements::archiving`].
    pub fn archiving(&self) -> Option<Archiving> {
        self.measurements.as_ref()?.server.as_ref()?.archiving
    }

    /// Whether its copy of the data is known to be damaged.
    pub fn has_damaged_data(&self) -> bool {
        let scrub = self.measurements.as_ref().and_then(|all| all.scrub.as_ref());
        scrub.is_some_and(|it| it.damage.is_some())
    }

    /// See [`Measurements::vip_failure`].
    pub fn vip_failure(&self) -> Option<&VipFailure> {
        self.measurements.as_ref()?.vip_failure.as_ref()
    }

    /// Whether a process of the node does not run the installed binary. `None` if that is unknown, as it is just after PostgreSQL has
    /// started.
    pub fn is_outdated(&self) -> Option<bool> {
        let all = self.measurements.as_ref()?;
        // The processes and the volumes are examined together, and an error leaves both lists empty.
        let has_failed = all.error.is_some() && all.volumes.is_empty();
        (!has_failed).then_some(!all.outdated.is_empty())
    }
}

/// The state of the PgBouncer instances that a node notifies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PgbouncerStatus {
    /// The last pause request for which `PAUSE` has completed or failed on all of them.
    pub answered: Option<Revision>,
    /// Whether all of them work; `None` if that is not known yet.
    pub is_up: Option<bool>,
}

/// What a primary does about the replay backlog of its standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowState {
    /// It delays the sessions that write the most WAL.
    Delaying,
    /// That has not helped.
    Ineffective,
}

impl FlowState {
    /// For people.
    pub fn text(self) -> &'static str {
        match self {
            Self::Delaying => "flow control is delaying the heaviest writers",
            Self::Ineffective => {
                "flow control is suspended, because delaying commits has not reduced the backlog"
            }
        }
    }
}

/// Values that a node measures periodically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Measurements {
    /// The version of Matriarch.
    pub version: String,
    /// Those of `daemon`, `guard` and `proxy` that do not run the installed binary.
    pub outdated: Vec<String>,
    /// The space in bytes of each file system that the node writes to, by one of its directories.
    pub volumes: BTreeMap<String, Usage>,
    /// The inodes of those that count them and have used more than half.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub inodes: BTreeMap<String, Usage>,
    /// `None` until a start of the running server has been tested.
    pub installation: Option<Installation>,
    /// `None` while the running server has not answered.
    pub server: Option<ServerMeasurements>,
    /// `None` until the databases of the running server have been read.
    pub collations: Option<Collations>,
    /// The members to which a replication connection fails, with the error; `None` until all were tried.
    pub replication_errors: Option<BTreeMap<MemberName, String>>,
    /// What else those attempts have shown.
    pub peer_errors: PeerErrors,
    /// Why its daemon would not start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub daemon_error: Option<String>,
    /// Whether a reload would change the section `postgresql`, with which the other rehearsals are made.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_file_changed: bool,
    /// The changed keys of its node file that only a restart of the daemon applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_keys: Vec<String>,
    /// When these results were obtained.
    pub rehearsed: RehearsalTimes,
    /// `None` without data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubStatus>,
    /// Its part in a rotation of the passwords.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotation: Option<super::RotationStatus>,
    /// The settings that must be the same on all members with data, because a failover would otherwise change them.
    pub shared_settings: BTreeMap<String, String>,
    /// Why a measurement has failed.
    pub error: Option<String>,
    /// The only question that the failed measurements leave open, if there is just one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_topic: Option<Topic>,
    /// Whether the cause is that the server's shared lock table is full.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lock_table_full: bool,
    /// In a standby cluster: the major versions of PostgreSQL whose binaries are installed.
    pub installed_majors: Option<Vec<u32>>,
    /// The addresses of its machine in CIDR notation, without link-local IPv6 ones; empty if they could not be read.
    pub networks: Option<Vec<String>>,
    /// Set if this node has repeatedly failed to reach the virtual IP, although it once could.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip_failure: Option<VipFailure>,
    /// Whether it has tried, and never could. It then shows nothing about the holder.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_never_reached_vip: bool,
    /// The data directories that it keeps besides its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<SetAside>,
    /// The suspended processes of its server, such as `checkpointer (PID 4711)`; a few at most.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub suspended: Vec<String>,
    /// `None` unless it is the primary, and its standbys have too much WAL to replay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flow_control: Option<FlowState>,
    /// Why new sessions of its server do not load the library of the commit hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_error: Option<String>,
    /// `None` on a standby, and until the sessions have been examined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncovered: Option<UncoveredSessions>,
    /// A few of the enabled subscriptions, or tables of them, that have been without a worker for some time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalled_subscriptions: Vec<String>,
}

/// The client sessions without the commit hold, in which a cancel request ends the wait for a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncoveredSessions {
    /// Their number.
    pub count: usize,
    /// The process IDs of a few.
    pub pids: Vec<i32>,
    /// A few of the places whose settings omit the library, such as `role app`.
    pub overrides: Vec<String>,
}

/// What a restart of the running server would lead to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Installation {
    /// The `server_version_num` of the installed binaries, if they are not those that the server runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<u32>,
    /// Why the server would not start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_error: Option<String>,
    /// What the node lacks for a promotion, apart from PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promotion_error: Option<String>,
    /// Why its data directory cannot be copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_error: Option<String>,
    /// The parameters whose new values would have to be reverted for a start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub invalid_parameters: Vec<String>,
}

/// Whether a server archives WAL when it is primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Archiving {
    /// It is configured to.
    On,
    /// It is configured to, but the shell does not find the program of its `archive_command`.
    ProgramMissing,
    /// It does not.
    Off,
    /// It does not, although the cluster did and no change of the node file or the dynamic configuration explains that.
    Ceased,
    /// A state of a newer version.
    #[serde(other)]
    Other,
}

/// A member's lasting failure to connect to the virtual IP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VipFailure {
    /// The other member that has or last had the address.
    pub holder: MemberName,
    /// The ports that do not respond.
    pub ports: BTreeSet<u16>,
    /// How long it has lasted, milliseconds.
    pub for_ms: u64,
    /// Whether a comparison with another member excludes this node's link and the network as the cause.
    pub is_holders_fault: bool,
}

/// A data directory that a node keeps besides its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SetAside {
    /// The directory, followed by those of its tablespaces and WAL, if they are elsewhere.
    pub paths: Vec<String>,
    /// Their size, as of up to a minute ago; `None` if it could not be determined.
    pub bytes: Option<u64>,
    /// What it holds, and when it is removed.
    pub description: String,
}

/// How much of a limited resource is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The amount in use.
    pub used: u64,
    /// The limit.
    pub limit: u64,
}

impl Usage {
    /// The amount that is left.
    pub fn free(self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// The share in use, rounded down; 0 without a limit.
    pub fn percent(self) -> u64 {
        self.used.saturating_mul(100).checked_div(self.limit).unwrap_or(0)
    }
}

/// Values of a running PostgreSQL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerMeasurements {
    /// Client sessions; the limit excludes the reserved connections.
    pub connections: Usage,
    /// WAL senders.
    pub wal_senders: Usage,
    /// Replication slots.
    pub slots: Usage,
    /// The highest age of a transaction ID or multixact ID in any database.
    pub xid_age: u64,
    /// How long a commit has been seen waiting for standbys or for the disk, milliseconds.
    pub commit_wait_ms: u64,
    /// The age of the oldest transaction of a client, milliseconds.
    pub oldest_transaction_ms: u64,
    /// How long replay has been seen at the same position although more WAL was received, milliseconds.
    pub replay_stalled_ms: u64,
    /// How long a standby leader has received no WAL although the upstream server has more, milliseconds.
    pub upstream_stalled_ms: u64,
    /// `None` while `archive_mode` is off.
    pub archiver: Option<ArchiverStatus>,
    /// `None` if it is unknown.
    pub archiving: Option<Archiving>,
    /// `None` if they are unknown.
    pub parameters: Option<UnmanagedParameters>,
    /// The libraries of `shared_preload_libraries` that it runs with; `None` if they are unknown.
    pub preloaded: Option<BTreeSet<String>>,
    /// Slots whose WAL was removed.
    pub lost_slots: Vec<String>,
    /// The inactive slot that retains the most WAL, with the bytes.
    pub inactive_slot: Option<(String, u64)>,
    /// Where `synchronous_commit` is set to a value that does not wait for standbys, such as `role app (local)`; a few at most.
    pub weak_commits: Vec<String>,
    /// Those of `fsync` and `full_page_writes` that are off.
    pub unsafe_writes: Vec<String>,
    /// `default_transaction_read_only` is on for the whole server, all roles or all databases.
    pub is_read_only: bool,
    /// `recovery_min_apply_delay` is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub delays_replay: bool,
    /// A digest of the pg_hba.conf rules that apply to clients.
    pub hba_digest: String,
    /// The first invalid line of pg_hba.conf.
    pub hba_error: Option<String>,
    /// Describes the error because of which the server can neither reload its configuration nor start again.
    pub configuration_error: Option<String>,
    /// Keys of the dynamic configuration that have another value here, each with the place of that value; a few at most.
    pub overridden: Vec<String>,
}

/// The parameters of one member that are compared with those of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnmanagedParameters {
    /// Set by `ALTER SYSTEM`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub altered: BTreeMap<String, String>,
    /// Set in the files that `postgresql.conf` includes; `None` if the node file or the dynamic configuration overrides it.
    pub included: BTreeMap<String, Option<String>>,
    /// Those of the node file and the dynamic configuration that change what clients get; `None` if they are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub visible: Option<BTreeMap<String, String>>,
}

/// The state of the WAL archiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiverStatus {
    /// The number of files that wait to be archived.
    pub pending: u64,
    /// How long the same file has been seen at the head of that queue, milliseconds.
    pub stalled_ms: u64,
    /// The file of the last attempt, if that failed.
    pub failed: Option<String>,
    /// The last file that was archived since the statistics were reset.
    pub last: Option<String>,
}

/// What the databases need of the machine, mainly the collations on which their indexes depend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Collations {
    /// For each, a digest of the order in which it sorts a fixed list of strings.
    pub orders: BTreeMap<String, String>,
    /// Describes one whose library has another version than the catalog has recorded.
    pub changed_version: Option<String>,
    /// The databases that the server cannot open or sort in, with its error; a few at most.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unusable: BTreeMap<String, String>,
    /// Whether that has lasted so long that the other members would have noticed the same defect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lasting: bool,
    /// The shared libraries that functions name and that are not installed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_libraries: BTreeSet<String>,
    /// Why a database could not be read; the other fields are then incomplete.
    pub error: Option<String>,
}
