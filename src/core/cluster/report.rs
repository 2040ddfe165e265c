//! A node's report on itself and its PostgreSQL, and the other messages between daemons; never replicated.

use super::archive::ArchiveReport;
use super::ids::{Epoch, MemberName, Moment, Revision};
use super::known_rule::KnownRule;
use super::member::{Endpoint, MemberInfo};
use super::monitoring::Monitoring;
use super::procedure::MemberProgress;
use super::remote::RemoteReport;
use super::request::{ClusterRequest, ForwardedRequest, RequestResult};
use super::self_test::SelfTests;
use super::wal::{Lsn, Timeline, WalEnd};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Parameters that must not be lower on a standby than on its primary, with their names in the output of pg_controldata.
pub const STANDBY_MINIMUMS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

/// State of the local PostgreSQL, in Patroni's words; the order is the number in `patroni_postgres_state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PostgresState {
    /// `initializing new cluster`
    Initdb,
    /// `initdb failed`
    InitdbFailed,
    /// `running custom bootstrap script`
    CustomBootstrap,
    /// `custom bootstrap failed`
    CustomBootstrapFailed,
    /// `creating replica`
    CreatingReplica,
    /// `running`
    Running,
    /// `starting`
    Starting,
    /// `starting after custom bootstrap`
    BootstrapStarting,
    /// `start failed`
    StartFailed,
    /// `restarting`
    Restarting,
    /// `restart failed`
    RestartFailed,
    /// `stopping`
    Stopping,
    /// `stopped`
    #[default]
    Stopped,
    /// `stop failed`
    StopFailed,
    /// `crashed`
    Crashed,
    /// `unknown`: running, but not answering
    Unknown,
}

impl PostgresState {
    /// Patroni's word for it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Initdb => "initializing new cluster",
            Self::InitdbFailed => "initdb failed",
            Self::CustomBootstrap => "running custom bootstrap script",
            Self::CustomBootstrapFailed => "custom bootstrap failed",
            Self::CreatingReplica => "creating replica",
            Self::Running => "running",
            Self::Starting => "starting",
            Self::BootstrapStarting => "starting after custom bootstrap",
            Self::StartFailed => "start failed",
            Self::Restarting => "restarting",
            Self::RestartFailed => "restart failed",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::StopFailed => "stop failed",
            Self::Crashed => "crashed",
            Self::Unknown => "unknown",
        }
    }
}

/// Role of the local PostgreSQL according to SQL, or the last known one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// No data yet.
    #[default]
    Uninitialized,
    /// Not in recovery.
    Primary,
    /// In recovery.
    Replica,
    /// A former primary that was stopped because it may no longer be primary.
    Demoted,
    /// The leader of a standby cluster; reports call it a replica.
    StandbyLeader,
}

impl Role {
    /// Patroni's word for it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Uninitialized => "uninitialized",
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::Demoted => "demoted",
            Self::StandbyLeader => "standby_leader",
        }
    }
}

/// How a timeline began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The timeline.
    pub timeline: Timeline,
    /// The timeline it forked from.
    pub parent: Timeline,
    /// WAL position of the fork.
    pub switch: Lsn,
}

/// A standby that streams from the local PostgreSQL (`pg_stat_replication`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// The standby's `application_name`.
    pub name: String,
    /// It has caught up (`state` is `streaming`).
    pub streaming: bool,
    /// WAL position that it has flushed.
    pub flushed: Option<Lsn>,
    /// `async`, `sync`, `quorum`, `potential`.
    pub sync_state: String,
}

/// A copy's promise: it will never again stream from, or write in, an epoch below `epoch`, and its log ends here. It
/// is on disk before it is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The epoch that was promised.
    pub epoch: Epoch,
    /// End of the last whole record on disk.
    pub end: WalEnd,
    /// Where the timeline of `end` forked.
    pub fork: Option<Fork>,
    /// If the WAL is damaged at `end`: how far it had been flushed, and may have been acknowledged.
    pub damaged_until: Option<Lsn>,
}

impl Promise {
    /// The promise of a copy whose WAL is intact and ends at `end`.
    pub fn new(epoch: Epoch, end: WalEnd) -> Self {
        Self {
            epoch,
            end,
            fork: None,
            damaged_until: None,
        }
    }
}

/// The primary's proof that its newest quorum has every acknowledged commit; see `sync.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncProof {
    /// The primary's epoch.
    pub epoch: Epoch,
    /// The number of the change of the synchronous set.
    pub serial: u64,
}

/// State of the local PostgreSQL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostgresReport {
    /// Process state.
    pub state: PostgresState,
    /// Role.
    pub role: Role,
    /// `server_version_num`; zero while unknown.
    pub server_version: u32,
    /// `pg_postmaster_start_time()` as `2026-11-21 02:41:13.370277+00:00`.
    pub postmaster_start_time: Option<String>,
    /// Database system identifier of the data directory.
    pub system_id: Option<u64>,
    /// The timeline being written or followed.
    pub timeline: Option<Timeline>,
    /// Primary: current WAL position.
    pub location: Option<Lsn>,
    /// Standby: end of the WAL received and flushed.
    pub received: Option<Lsn>,
    /// Standby: end of the WAL replayed.
    pub replayed: Option<Lsn>,
    /// Standby: commit time of the last replayed transaction, as text.
    pub replayed_timestamp: Option<String>,
    /// Standby: replay is paused.
    pub replay_paused: bool,
    /// Standby: replay waits for a query.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_replay_blocked: bool,
    /// Standby: how fast it replays WAL while it has any to replay, bytes per second; `None` until that has been measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_rate: Option<u64>,
    /// Standby: `streaming`, or `in archive recovery`.
    pub replication_state: Option<String>,
    /// Primary: a checkpoint has completed on this timeline, so pg_rewind recognises it.
    pub checkpointed: bool,
    /// Where the local timeline forked; `None` on the first timeline.
    pub fork: Option<Fork>,
    /// Standby: the epoch whose primary it has streamed from since its last start.
    pub streamed_in: Option<Epoch>,
    /// Settings that require a restart: name, old value, new value.
    pub pending_restart: Vec<(String, String, String)>,
    /// It has not been probed since it loaded the current configuration, so `pending_restart` may be incomplete.
    pub is_reloading: bool,
    /// Primary: its standbys.
    pub senders: Vec<Sender>,
    /// Beginning of the oldest WAL that it still has.
    pub oldest: Option<Lsn>,
    /// OID and location of each tablespace outside the data directory; a base backup needs them.
    pub tablespaces: Vec<(u32, String)>,
    /// Age of these values when they were reported, milliseconds; grows while the server does not answer.
    #[serde(rename = "said_ms")]
    pub probe_age_ms: u64,
    /// Stopped: where crash recovery would begin; 0/0 while a slow read has not found that out.
    pub redo: Option<Lsn>,
    /// End of the last whole record on disk, if it was read and nothing was received or written since.
    pub wal_end: Option<WalEnd>,
    /// The end of its WAL is being read.
    pub reading_wal: bool,
    /// The primary's postmaster has crashed, and its processes are many or slow to exit.
    pub has_many_orphans: bool,
    /// It is stopped, and the daemon did not see it run as primary up to that stop: its disk may have been exchanged.
    pub found_stopped: bool,
    /// It has WAL that the primary lacks on the same timeline.
    pub diverged: bool,
    /// It has replayed new WAL since it was recorded as reconnected.
    pub continues_replay: bool,
    /// The newest timeline that this copy reached as an agreed primary or as a standby of one.
    pub reached: Option<Timeline>,
    /// It refuses new connections from the daemon, which keeps using its existing ones.
    pub locked_out: bool,
    /// Standby: it cannot follow the primary, and is cloned when no other standby is.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stranded: bool,
    /// Standby: for `standby_isolation_timeout`, it has had neither a stream nor a majority, or none of the primary's new WAL.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    /// Standby: it accepts no connections, or was stopped for that reason, but its data is consistent. `received` is read from its disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unopened: bool,
}

impl PostgresReport {
    /// The parameter under which `pending_restart` lists replaced binaries.
    pub const BINARIES: &str = "server_version";

    /// A limit that is lowered at the next restart, and that a standby must have at least as high as its primary.
    pub fn lowered_limit(&self) -> Option<&str> {
        let is_lowered = |(name, old, new): &&(String, String, String)| {
            STANDBY_MINIMUMS.iter().any(|(parameter, _)| parameter == name)
                && matches!((old.parse::<u64>(), new.parse::<u64>()), (Ok(old), Ok(new)) if new < old)
        };
        self.pending_restart
            .iter()
            .find(is_lowered)
            .map(|(name, ..)| name.as_str())
    }

    /// Whether it is a standby that can acknowledge commits and be promoted, as far as its server is concerned.
    pub fn is_standby(&self) -> bool {
        self.is_unopened || (self.role == Role::Replica && self.state == PostgresState::Running)
    }

    /// Whether it is a standby that receives WAL from another server now.
    pub fn is_streaming(&self) -> bool {
        self.replication_state.as_deref() == Some("streaming")
    }

    fn differs(&self, next: &Self) -> bool {
        self.state != next.state
            || self.role != next.role
            || self.timeline != next.timeline
            || self.fork != next.fork
            || (self.wal_end, self.reading_wal, self.diverged)
                != (next.wal_end, next.reading_wal, next.diverged)
            || self.has_many_orphans != next.has_many_orphans
            || self.is_unopened != next.is_unopened
            || self.checkpointed != next.checkpointed
            || self.streamed_in != next.streamed_in
            || self.replication_state != next.replication_state
    }
}

/// Result of connecting to a primary's node while its daemon is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reachability {
    /// PostgreSQL accepts the connection.
    Answers,
    /// Connections time out, or only one of the two ports refuses them.
    Silent,
    /// PostgreSQL's and the daemon's ports both refuse connections: the machine runs, but neither process does.
    Refuses,
}

/// A node's claim about an epoch that it holds or held.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EpochClaim {
    /// It claims no epoch.
    #[default]
    None,
    /// It holds the epoch and asks for a lease.
    Holding {
        /// The epoch.
        epoch: Epoch,
    },
    /// Final: no PostgreSQL process of this epoch is left, and none will be started in it.
    Ended {
        /// The epoch.
        epoch: Epoch,
        /// End of the last whole record on disk, if it could be read.
        end: Option<WalEnd>,
        /// Why it ended, for people.
        why: String,
    },
}

/// Progress of a standby leader that is being reinitialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rebuild {
    /// The new copy is being made, or has not reached the timeline of the other cluster's primary.
    Copying,
    /// The new copy runs on the timeline of the other cluster's primary.
    Following,
}

/// What a member of an empty cluster offers for the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapOffer {
    /// `bootstrap.dcs` of its configuration file as JSON text, without defaults.
    pub config: String,
    /// Its `ttl`, milliseconds.
    pub ttl_ms: u64,
    /// System identifier of an existing data directory.
    pub existing: Option<u64>,
    /// It has no data and would restore a backup.
    pub restores: bool,
    /// Where the log of that data ends.
    pub end: Option<WalEnd>,
    /// The data is a standby's, so its primary must be present first.
    pub standby: bool,
    /// It can promote such data instead, if an operator gives up the primary.
    #[serde(default)]
    pub can_promote: bool,
    /// How far a running standby has received WAL, which may be inside a record. `end` is how far it has replayed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received: Option<Lsn>,
    /// The cluster is created or adopted, so `config` gets the defaults for replication. A cluster that is bootstrapped again from its
    /// own data keeps its configuration.
    #[serde(default)]
    pub takes_defaults: bool,
}

impl BootstrapOffer {
    /// Where the WAL would end after a promotion, at the most.
    pub fn furthest(&self) -> Option<WalEnd> {
        self.end.map(|end| WalEnd {
            lsn: end.lsn.max(self.received.unwrap_or_default()),
            ..end
        })
    }
}

/// The state of the preparation of a planned stop.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreparationReport {
    /// The id of the switchover, if it is for one.
    pub switchover: Option<Revision>,
    /// What it waits for, or why it has failed; for people.
    pub step: String,
    /// The standbys do not catch up, so the switchover is to be canceled.
    pub has_failed: bool,
    /// The standbys that must now terminate the queries that block their replay.
    pub ends_queries_on: BTreeSet<MemberName>,
}

/// A node's report on itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The member's description of itself.
    pub info: MemberInfo,
    /// Random number that identifies this run of the daemon.
    pub run: u64,
    /// When it was sent, on the sender's clock; leases count from here.
    pub sent_at: Moment,
    /// The sender's wall clock at that time, milliseconds since 1970; only for the health model.
    #[serde(default)]
    pub sent_wall_ms: Option<u64>,
    /// The revision that it has applied.
    pub revision: Revision,
    /// Its claim about its epoch.
    #[serde(default)]
    pub epoch_claim: EpochClaim,
    /// It cannot begin the epoch that it holds, because no lease has reached it.
    #[serde(default)]
    pub awaits_lease: bool,
    /// Its PostgreSQL; `None` for a witness.
    pub postgres: Option<PostgresReport>,
    /// Why this node cannot be promoted now, as far as it knows.
    pub unpromotable: Option<String>,
    /// Its disk is full, and much of it is WAL that waits for `archive_command`.
    #[serde(default)]
    pub is_full_of_wal: bool,
    /// Operation in progress (`initdb`, `basebackup 42%`), for people.
    pub activity: Option<String>,
    /// Its offer for the bootstrap, only while the cluster has no data.
    pub offer: Option<BootstrapOffer>,
    /// Its data directory was read and contains nothing that could be lost.
    #[serde(default)]
    pub empty: bool,
    /// Its promise for the last fence.
    pub promise: Option<Promise>,
    /// Primary: the newest change of the synchronous set that is proved.
    pub synced: Option<SyncProof>,
    /// Result of connecting to the primary's node in this epoch, while its daemon is silent or the leader requests
    /// it.
    pub primary_node: Option<(Epoch, Reachability)>,
    /// Primary: why commits were acknowledged that the agreed standbys may not have. Reported until it is agreed that
    /// only this copy has all of them, and for as long as it continues.
    pub alone: Option<String>,
    /// Primary: the members under whose names another server streams. They must not be synchronous standbys.
    #[serde(default)]
    pub impostors: BTreeSet<MemberName>,
    /// While a pause ends: the revision of the resume, once this node has no primary without a deadline.
    pub rearmed: Option<Revision>,
    /// The epoch that ended only because an operator asked for a restart of PostgreSQL, or for the cutover of an upgrade.
    pub again: Option<Epoch>,
    /// The scheduled restart, as it was requested: JSON text.
    pub scheduled_restart: Option<String>,
    /// It accepts writing clients in the epoch that it holds, while its lease lasts.
    #[serde(default)]
    pub serves: bool,
    /// Primary: it is about to close its gate, and asks the members to pause PgBouncer. The revision identifies the request.
    pub pause_request: Option<Revision>,
    /// Always set, and never read: version 0.10.0 ignores `pause_request` without it.
    #[serde(default)]
    pub requests_pauses: bool,
    /// Primary: it still serves, and prepares a planned stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Box<PreparationReport>>,
    /// Its daemon has been asked to stop. A primary reports that only if a standby streams, and can take over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopping: bool,
    /// What it knows about the WAL archive; `None` while `archive_mode` is off.
    #[serde(default)]
    pub archive: Option<ArchiveReport>,
    /// Where its proxy accepts writing clients, as other nodes reach it.
    pub proxy: Option<Endpoint>,
    /// Whether it holds, or could hold, the proxies' virtual IP address.
    #[serde(default)]
    pub vip_status: VipStatus,
    /// Its conditions and measurements.
    #[serde(default)]
    pub monitoring: Monitoring,
    /// Standby: the slots of which it has no usable copy.
    #[serde(default)]
    pub lacking_slots: Vec<String>,
    /// Primary: the definition of each logical slot, for comparison with the standbys' copies.
    #[serde(default)]
    pub logical_slots: BTreeMap<String, String>,
    /// Primary: the identity of each of these, which changes when the slot is created again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slot_identities: BTreeMap<String, u32>,
    /// Primary: up to where the consumer of each of these may have received changes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slot_positions: BTreeMap<String, Lsn>,
    /// Primary: the physical slots that clients have created; `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub physical_slots: Option<Vec<String>>,
    /// Standby: it has the copy of a logical slot that its promotion keeps only if it has all WAL of the primary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_exposed_slots: bool,
    /// Standby: it restarts to copy logical slots as soon as commits do not need it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_slot_restart: bool,
    /// Primary: the logical slots that it is known not to have in a usable state. No standby can get them.
    #[serde(default)]
    pub unusable_slots: Vec<String>,
    /// Standby leader: an operator has had it reinitialized, which rebuilds the standby cluster.
    pub rebuild: Option<Rebuild>,
    /// What it knows about other clusters; `None` if nothing.
    #[serde(default)]
    pub remote: Option<Box<RemoteReport>>,
    /// Expected delay of its time-critical threads, milliseconds; leases are lengthened accordingly.
    #[serde(default)]
    pub late_ms: u64,
    /// Its part in each running procedure, by the procedure's id.
    #[serde(default)]
    pub procedures: BTreeMap<Revision, MemberProgress>,
    /// The results of its self-tests.
    #[serde(default = "SelfTests::untested", deserialize_with = "SelfTests::or_untested")]
    pub self_tests: SelfTests,
    /// Which of its last 32 reports each voter has answered late or not at all, as bits from the newest up, by Raft id; voters with none
    /// are omitted. A leader that could not confirm its leadership counts as late.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub late_responses: BTreeMap<u64, u32>,
    /// The rule by which its duty differs from what follows from the agreed state, for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duty_rule: Option<String>,
}

impl Report {
    /// The first report, which contains only the member's description.
    pub fn first(info: MemberInfo) -> Self {
        Self {
            info,
            self_tests: SelfTests::untested(),
            ..Self::default()
        }
    }

    /// Whether `next` must be sent at once. Positions, ages and texts for people wait for the next regular report.
    pub fn differs(&self, next: &Self) -> bool {
        let words = |report: &Self| {
            (
                report.promise,
                report.synced,
                report.primary_node,
                report.alone.is_some(),
                report.rearmed,
                report.again,
                (report.serves, report.is_stopping),
                report.rebuild,
                report.pause_request,
                report.monitoring.pgbouncer,
                report
                    .preparation
                    .as_ref()
                    .map(|it| (it.has_failed, it.ends_queries_on.len())),
            )
        };
        self.info != next.info
            || self.epoch_claim != next.epoch_claim
            || words(self) != words(next)
            || (&self.unpromotable, self.is_full_of_wal) != (&next.unpromotable, next.is_full_of_wal)
            || self.lacking_slots != next.lacking_slots
            || self.logical_slots != next.logical_slots
            || self.slot_identities != next.slot_identities
            || self.physical_slots != next.physical_slots
            || self.awaits_slot_restart != next.awaits_slot_restart
            || self.impostors != next.impostors
            || self.offer != next.offer
            || self.demotion() != next.demotion()
            || self.empty != next.empty
            || self.scheduled_restart != next.scheduled_restart
            || match (&self.postgres, &next.postgres) {
                (Some(old), Some(new)) => old.differs(new),
                (old, new) => old.is_some() != new.is_some(),
            }
    }

    /// The epoch in which it accepts writing clients.
    pub fn gate(&self) -> Option<Epoch> {
        match self.epoch_claim {
            EpochClaim::Holding { epoch } if self.serves => Some(epoch),
            _ => None,
        }
    }

    /// Primary: its preparation of this switchover.
    pub fn preparation_of(&self, switchover: Revision) -> Option<&PreparationReport> {
        self.preparation
            .as_deref()
            .filter(|it| it.switchover == Some(switchover))
    }

    /// The round-trip time to its most distant voter, milliseconds; zero on a local network, and until it is measured.
    pub fn round_trip_ms(&self) -> u64 {
        self.monitoring
            .round_trips_ms
            .values()
            .copied()
            .max()
            .unwrap_or(0)
    }

    /// The demotion of the cluster that it requires.
    pub fn demotion(&self) -> Option<&super::Demotion> {
        self.remote.as_ref()?.demotion.as_ref()
    }

    /// Standby leader: the server that it follows.
    pub fn upstream(&self) -> Option<&super::UpstreamReport> {
        self.remote.as_ref()?.upstream.as_ref()
    }

    /// Its last poll of other clusters, if that began in this epoch.
    pub fn survey(&self, epoch: Epoch) -> Option<&super::Survey> {
        Some(&*self.remote.as_ref()?.survey).filter(|survey| survey.epoch == epoch)
    }

    /// Standby leader: the bytes of the upstream primary's WAL that it has not received; `None` without a recent answer from a primary.
    pub fn upstream_lag(&self) -> Option<u64> {
        let upstream = self
            .upstream()
            .filter(|upstream| upstream.is_primary && upstream.is_reachable)?;
        let postgres = self
            .postgres
            .as_ref()
            .filter(|postgres| postgres.system_id == Some(upstream.system_id))?;
        Some(postgres.received.max(postgres.replayed)?.behind(upstream.end.lsn))
    }

    /// The member that reports.
    pub fn member(&self) -> &MemberName {
        &self.info.name
    }
}

/// A node's relation to the proxies' virtual IP address (`vip.role: proxy`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VipStatus {
    /// It does not have the address and cannot: none is configured, or its proxy does not run.
    #[default]
    No,
    /// It could have the address.
    #[serde(rename = "Able")]
    Eligible,
    /// It has the address, or may still have it.
    #[serde(rename = "Bears")]
    Holding,
}

/// A report with its age.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgedReport {
    /// The report.
    pub report: Report,
    /// Milliseconds since the answering node received it.
    pub age_ms: u64,
}

impl AgedReport {
    /// The member's wall clock at the moment to which the age refers, milliseconds since 1970.
    pub fn wall_ms(&self) -> Option<u64> {
        Some(self.report.sent_wall_ms?.saturating_add(self.age_ms))
    }
}

/// Permission to accept writes in one epoch until `sent_at + ttl` on the requesting node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// The epoch.
    pub epoch: Epoch,
    /// Length in milliseconds, counted from the report's `sent_at`.
    pub ttl_ms: u64,
}

/// The leader's newest verdict, for `matriarch explain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderStatus {
    /// Name of the rule that decided.
    pub rule: String,
    /// Its reason.
    pub reason: String,
    /// Each member and why it may not be promoted; `None` if it may.
    pub candidates: Vec<(MemberName, Option<String>)>,
    /// What each running procedure waits for, by the revision at which its phase began.
    #[serde(default)]
    pub procedures: BTreeMap<Revision, String>,
}

impl LeaderStatus {
    /// The rule that decided, if decisions depend on it.
    pub fn known_rule(&self) -> Option<KnownRule> {
        KnownRule::named(&self.rule)
    }

    /// The status while this node has found no Raft group, for this reason.
    pub fn without_group(why: &str) -> Self {
        Self {
            rule: KnownRule::NoGroup.name().to_owned(),
            reason: format!(
                "{why}. Hint: start the missing nodes; if the old Raft group is permanently lost, `matriarch bootstrap` creates \
                 a new one from the most advanced data"
            ),
            ..Self::default()
        }
    }
}

/// The leader's answer to a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportResponse {
    /// The `sent_at` of the report.
    pub sent_at: Moment,
    /// The revision that the leader has applied.
    pub revision: Revision,
    /// A lease, for the primary only.
    pub grant: Option<LeaseGrant>,
    /// Peer address of another live node with the same name.
    pub duplicate_of: Option<String>,
    /// The leader's newest verdict.
    #[serde(rename = "standing")]
    pub leader_status: LeaderStatus,
    /// The newest report of each member, as the leader has it.
    pub digest: Vec<AgedReport>,
    /// For this many milliseconds from `sent_at`, only the primary of this epoch can write.
    pub writer_lease: Option<(Epoch, u64)>,
    /// For this many milliseconds from `sent_at`, only the receiver may hold the proxies' virtual IP address.
    pub vip_ms: Option<u64>,
}

/// Messages between daemons outside the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A report; answered by `PeerReply::Answer` from the Raft leader, else by `PeerReply::NotLeader`.
    Report(Box<Report>),
    /// The leader requests a new report at once; answered by `PeerReply::Received`.
    #[serde(rename = "Poke")]
    RequestReport,
    /// An operator's request, from the node that received it. The Raft leader answers with `PeerReply::Done`; other
    /// nodes do nothing and answer `PeerReply::NotLeader`.
    Request(Box<ClusterRequest>),
    /// The leader receives no reports from this member and asks for the age of its newest report; answered by
    /// `PeerReply::ReportAge`.
    #[serde(rename = "HeardOf")]
    ReportAge(MemberName),
    /// A request for the receiving node, forwarded by another. Answered by `PeerReply::Done`, or by
    /// `PeerReply::InProgress`, after which it is sent again.
    #[serde(rename = "Errand")]
    Forwarded(Box<ForwardedRequest>),
    /// The sender has the virtual IP, and these connections to it; answered by `PeerReply::Received`.
    VipClients(ClientList),
}

/// Connections to the virtual IP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientList {
    /// The virtual IP.
    pub address: std::net::IpAddr,
    /// Whether they replace those that the sender has listed before, instead of adding to them.
    pub is_whole: bool,
    /// The address of a client's host, the port that it has connected to, and its own ports.
    pub clients: Vec<(std::net::IpAddr, u16, Vec<u16>)>,
}

/// The reply to a [`PeerMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerReply {
    /// The leader's answer to a report.
    Answer(ReportResponse),
    /// This node does not lead. A report was stored all the same.
    NotLeader,
    /// The request for a report, or the list of clients, was received.
    #[serde(rename = "Heard")]
    Received,
    /// The result of a request.
    Done(RequestResult),
    /// Age of the member's newest report, milliseconds; `None` without one.
    #[serde(rename = "HeardOf")]
    ReportAge(Option<u64>),
    /// The forwarded request is still in progress.
    #[serde(rename = "UnderWay")]
    InProgress,
}
