//! A running server and its replication.

use crate::cluster::{Lsn, Timeline, WalSender};
use std::collections::BTreeMap;

/// The result of a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// The server is a standby.
    pub in_recovery: bool,
    /// The timeline that a primary writes or a standby receives.
    pub timeline: Option<Timeline>,
    /// Primary: the end of the flushed WAL.
    pub location: Option<Lsn>,
    /// Standby: the end of the WAL received and flushed since its start.
    pub received: Option<Lsn>,
    /// Standby: the end of the replayed WAL.
    pub replayed: Option<Lsn>,
    /// Standby: the commit time of the last replayed transaction.
    pub replayed_timestamp: Option<String>,
    /// Standby: replay is paused.
    pub replay_paused: bool,
    /// Standby: replay waits for a query that conflicts with it.
    pub replay_conflict: bool,
    /// Standby: how long its startup process has run or waited for a CPU, ms.
    pub replay_busy_ms: Option<u64>,
    /// Primary: a transaction ID that advances when a transaction that has written commits, but not when one is rolled back.
    pub committed: Option<i64>,
    /// Standby: replay waits for more WAL.
    pub awaits_wal: bool,
    /// Standby: the status of its WAL receiver, if one runs.
    pub wal_receiver: Option<String>,
    /// `restore_command` is set.
    pub restores: bool,
    /// Standby: the end of the primary's WAL as last reported by it.
    pub latest_end: Option<Lsn>,
    /// Standby: the host from which it streams.
    pub sender_host: Option<String>,
    /// The start time of the postmaster, as `2026-11-21 02:41:13.370277+00:00`.
    pub start_time: String,
    /// When the session last loaded the configuration, microseconds since 1970. That is never before the postmaster did.
    pub loaded_us: i64,
    /// `server_version_num`.
    pub server_version: u32,
    /// Database system identifier.
    pub system_id: Option<u64>,
    /// The logical replication slots, by name.
    pub logical_slots: BTreeMap<String, ProbedSlot>,
    /// The names of the physical slots that are neither temporary nor invalidated.
    pub physical_slots: Vec<String>,
    /// The WAL senders of the server.
    pub walsenders: Vec<WalSender>,
    /// Settings that wait for a restart: name, current value, value after the restart.
    pub pending_restart: Vec<(String, String, String)>,
    /// The settings on which durability and failover depend.
    pub in_force: InForce,
}

impl Probe {
    /// Whether the server is a standby that is streaming.
    pub fn is_streaming(&self) -> bool {
        self.in_recovery && self.wal_receiver.as_deref() == Some("streaming")
    }

    /// Standby: the names of the logical slots that PostgreSQL has synchronized.
    pub fn synced_slots(&self) -> impl Iterator<Item = &String> {
        let synced = self.logical_slots.iter().filter(|(_, slot)| slot.is_synced);
        synced.map(|(name, _)| name)
    }
}

/// The current values of the settings on which durability and failover depend.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct InForce {
    /// `synchronous_standby_names`.
    pub names: String,
    /// The server's `synchronous_commit`, for sessions that do not set their own.
    pub commits: String,
    /// `primary_conninfo`.
    pub conninfo: String,
    /// `restart_after_crash`.
    pub restarts: bool,
    /// `matriarch.cluster`.
    pub cluster: Option<String>,
    /// `matriarch.hold_logins`.
    pub holds_logins: bool,
    /// `fsync`.
    pub fsync: bool,
    /// `full_page_writes`.
    pub full_pages: bool,
}

impl std::fmt::Debug for InForce {
    /// Omits the connection string, which may hold a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InForce")
            .field("names", &self.names)
            .field("commits", &self.commits)
            .finish_non_exhaustive()
    }
}

/// A logical replication slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
pub struct ProbedSlot {
    /// Standby: PostgreSQL has copied it from the primary.
    pub is_synced: bool,
    /// It is neither temporary nor invalidated.
    pub is_durable: bool,
    /// Its database, plugin and `two_phase`, for comparison only.
    pub definition: String,
    /// Primary: up to where its consumer may have received changes.
    pub sent: Option<Lsn>,
    /// The text of its [`SlotNote`](super::SlotNote).
    pub note: Option<String>,
}

impl ProbedSlot {
    /// The identity in its note; 0 if it has none.
    pub fn identity(&self) -> u32 {
        let note = self.note.as_deref().and_then(super::SlotNote::parse);
        note.and_then(super::SlotNote::identity).unwrap_or(0)
    }
}

/// The status in the last line of `postmaster.pid`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStatus {
    /// The server is starting or in recovery and accepts no connections yet.
    Starting,
    /// The server accepts connections.
    Ready,
    /// The server is a standby with `hot_standby = off` and accepts no connections.
    Closed,
    /// The server is stopping: it accepts no new connections, and existing ones may continue.
    Stopping,
}

/// Interval between login attempts while the status is unknown, in milliseconds.
const UNKNOWN_RETRY_MS: u64 = 1_000;

/// Interval between login attempts while the server says that it accepts no connections, in milliseconds.
const CLOSED_RETRY_MS: u64 = 10_000;

impl ServerStatus {
    /// Whether to try a login `since_ms` milliseconds after the last attempt; each rejected one adds a line to the server's
    /// log.
    pub fn invites(status: Option<Self>, since_ms: u64) -> bool {
        match status {
            Some(Self::Ready) => true,
            None => since_ms >= UNKNOWN_RETRY_MS,
            Some(_) => since_ms >= CLOSED_RETRY_MS,
        }
    }
}

/// The change of synchronous standbys to prove.
#[derive(Clone, Debug)]
pub struct Proof {
    /// The value of `synchronous_standby_names` that was written.
    pub names: String,
    /// The names of the synchronous standbys.
    pub members: Vec<String>,
    /// How many of them must have all WAL.
    pub count: u32,
    /// The former synchronous standbys that no longer are; all former ones if the required number has grown.
    pub dropped: Vec<String>,
    /// The server ran without synchronous standbys before.
    pub first: bool,
}

/// The server from which a standby streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// Its host.
    pub host: String,
    /// The addresses of that host; without any, PostgreSQL looks the name up.
    pub addresses: Vec<std::net::IpAddr>,
    /// Its port.
    pub port: u16,
    /// The replication slot for this node on that server.
    pub slot: Option<String>,
    /// The `application_name` of the connection if it must differ from the member's name, so that the standby does not count
    /// as synchronous.
    pub alias: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::slot_name;

    #[test]
    fn connection_attempts_are_throttled_while_the_server_is_not_ready() {
        assert!(ServerStatus::invites(Some(ServerStatus::Ready), 0));
        for (status, ms) in [
            (None, UNKNOWN_RETRY_MS),
            (Some(ServerStatus::Starting), CLOSED_RETRY_MS),
        ] {
            assert!(!ServerStatus::invites(status, ms - 1) && ServerStatus::invites(status, ms));
        }
    }

    #[test]
    fn slot_names() {
        for (member, slot) in [
            ("node1", "node1"),
            ("PG-1.eu", "pg_1_eu"),
            ("a b", "au0032b"),
            ("ä", "u0228"),
        ] {
            assert_eq!(slot_name(member), slot);
        }
        assert_eq!(slot_name(&"x".repeat(80)).len(), 63);
    }
}
