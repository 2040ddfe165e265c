//! The records of backups and restores. The rules that change them are in `procedure::backup` and `procedure::restore`.

use super::error::Failure;
use super::ids::{Epoch, MemberName, Revision};
use super::procedure::{Procedure, ProcedureOutcome, Work};
use super::report::Fork;
use super::state::State;
use super::wal::{Lsn, Timeline};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The name of the rule that puts a restored copy into production, in the log and the history.
pub const RESTORE_RULE: &str = "restore";

/// What the cluster remembers of its backups. Everything else is read from the repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupRecord {
    /// The repository and stanza of the last successful backup. They are not created again automatically.
    pub repository: Option<String>,
    /// The last restore test that succeeded.
    pub tested: Option<TestedBackup>,
    /// Why the last restore test did not succeed: permanent if the backup is faulty, transient if it could not be tested.
    pub test_failure: Option<Failure>,
}

/// A successful restore test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestedBackup {
    /// The label of the backup.
    pub label: String,
    /// When the test ended, milliseconds since 1970.
    pub at_ms: u64,
    /// How long restore and recovery took, milliseconds.
    pub duration_ms: u64,
}

/// A running backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Whether it must be a full backup.
    pub is_full: bool,
    /// Its label, once it is complete. Old backups then expire.
    pub label: Option<String>,
}

/// What a restored copy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreMode {
    /// It is checked and removed.
    Test,
    /// It runs read-only on another port until an operator removes it.
    SideCopy,
    /// It replaces the cluster's data.
    Cluster,
    /// The same, but it is made of the primary's own files while the primary is stopped.
    InPlace,
}

impl RestoreMode {
    /// Whether the copy goes into production.
    pub fn replaces_data(self) -> bool {
        matches!(self, Self::Cluster | Self::InPlace)
    }
}

/// Where recovery stops.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryTarget {
    /// After the last commit up to this time, microseconds since 1970.
    Time(i64),
    /// Before the first WAL record at or after this position.
    Lsn(Lsn),
    /// At the restore point of this name.
    Name(String),
    /// At the end of the archived WAL.
    Latest,
}

impl fmt::Display for RecoveryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Time(us) => {
                let time = jiff::Timestamp::from_microsecond(*us).unwrap_or_default();
                write!(f, "{}", time.strftime("%Y-%m-%d %H:%M:%S%.f UTC"))
            }
            Self::Lsn(lsn) => write!(f, "LSN {lsn}"),
            Self::Name(name) => write!(f, "restore point \"{name}\""),
            Self::Latest => f.write_str("the end of the archived WAL"),
        }
    }
}

/// A time in milliseconds since 1970, for display.
pub fn utc(at_ms: u64) -> String {
    RecoveryTarget::Time((at_ms / 1_000).cast_signed().saturating_mul(1_000_000)).to_string()
}

/// A restore test, a side copy, or a restore of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// What the copy is for.
    pub mode: RestoreMode,
    /// Its phase.
    pub phase: RestorePhase,
    /// Where recovery stops.
    pub target: RecoveryTarget,
    /// The timeline along which an operator has asked to recover.
    pub requested_timeline: Option<Timeline>,
    /// The TCP port of the copy; `None` if it accepts no clients.
    pub port: Option<u16>,
    /// The member on whose node the copy is made.
    pub member: MemberName,
    /// The current attempt to make it.
    pub attempt: Option<RestoreAttempt>,
    /// The copy, once it is complete.
    pub copy: Option<RestoredCopy>,
    /// After the cutover: the attempt that went into production, and the timeline that it replaced.
    pub replaced: Option<(Revision, Timeline)>,
    /// Whether the copy is that of a rollback.
    pub is_rollback: bool,
    /// Why the last cutover or rollback was abandoned, or the copy is being made again.
    pub error: Option<String>,
}

/// One attempt to make a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreAttempt {
    /// The revision that began it, which names its directories.
    pub id: Revision,
    /// The timeline along which the copy is recovered.
    pub source: Timeline,
    /// The timeline that is reserved for a copy that goes into production.
    pub reserved: Option<Timeline>,
}

/// The phase of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePhase {
    /// The primary archives its current WAL.
    Archive,
    /// The copy is restored and recovered.
    Prepare,
    /// The copy can be inspected.
    Ready,
    /// The copy is stopped, and gets the current configuration files.
    Seal,
    /// The primary of this epoch stops.
    Cutover(Epoch),
    /// The copy takes the place of the primary's data directory.
    Exchange,
    /// Clients use the restored data, and the former data is kept for a rollback.
    Serving,
    /// The copies are removed; then the restore ends with this outcome.
    CleanUp(ProcedureOutcome),
}

/// A copy that has reached its recovery target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The label of its backup; `None` for the data directory that was kept for a rollback.
    pub backup: Option<String>,
    /// Where its recovery ended; `None` in place, until the cutover.
    pub fork: Option<Fork>,
    /// The time of the last commit that was replayed.
    pub last_commit: Option<String>,
    /// How long restore and recovery took, milliseconds.
    pub duration_ms: u64,
    /// The directory of its Unix socket.
    pub socket_dir: String,
}

/// A request that concerns backups or restores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// Takes a backup.
    Backup {
        /// Whether it must be a full one.
        is_full: bool,
    },
    /// Starts a restore.
    Restore {
        /// What the copy is for.
        mode: RestoreMode,
        /// Where recovery stops; ignored in a test.
        target: RecoveryTarget,
        /// The timeline to recover along; `None` for the one that was in production at the target.
        timeline: Option<Timeline>,
        /// The member for a test or a side copy; `None` chooses a standby.
        member: Option<MemberName>,
        /// The TCP port of the copy; `None` for the primary's port plus 2.
        port: Option<u16>,
    },
    /// Puts the copy of this attempt into production.
    Cutover(Revision),
    /// Returns to the state before the cutover.
    Rollback,
    /// Removes the side copy, the unused copy, or the data that was kept for a rollback.
    Finish,
    /// From the primary: it has stopped in this epoch, and all of its WAL is archived.
    Complete(Epoch, RestoredCopy),
    /// From the primary: the cutover in this epoch has failed, for this reason.
    Abandon(Epoch, String),
}

impl BackupRequest {
    /// The request for a restore test.
    pub fn test(member: Option<MemberName>) -> Self {
        Self::Restore { mode: RestoreMode::Test, target: RecoveryTarget::Latest, timeline: None, member, port: None }
    }
}

/// What a member has read from the repository. Times are milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryStatus {
    /// The repository and the stanza.
    pub repository: String,
    /// When it was read; `None` before the first result.
    pub read_ms: Option<u64>,
    /// Why it cannot be used.
    pub error: Option<String>,
    /// The label and the end of the newest backup from which the current timeline can be recovered.
    pub last: Option<(String, u64)>,
    /// The earliest time from which the archive leads to the present without a gap.
    pub recoverable_from_ms: Option<u64>,
    /// The first WAL segment after the newest backup that should be in the archive and is not.
    pub gap: Option<String>,
    /// `backup.interval`, milliseconds; 0 if there is no schedule.
    pub interval_ms: u64,
    /// `backup.test_interval`, milliseconds; 0 if there is no schedule.
    pub test_interval_ms: u64,
}

impl State {
    /// The running restores of every mode.
    pub fn restores(&self) -> impl Iterator<Item = (&Procedure, &Restore)> {
        self.running().filter_map(|procedure| match &procedure.work {
            Work::Restore(restore) => Some((procedure, restore)),
            _ => None,
        })
    }

    /// The restore whose cutover ends the current epoch.
    pub fn restore_cutover(&self) -> Option<&Restore> {
        let mut all = self.restores().map(|(_, restore)| restore);
        all.find(|restore| restore.phase == RestorePhase::Cutover(self.epoch))
    }

    /// The timeline and the epoch that the last restore of the whole cluster began.
    pub fn last_restore(&self) -> Option<(Timeline, Epoch)> {
        let last = self.timelines.iter().rfind(|promotion| promotion.rule == RESTORE_RULE)?;
        Some((last.timeline, last.epoch))
    }

    /// Whether this timeline was the cluster's before its last restore.
    pub fn predates_restore(&self, timeline: Timeline) -> bool {
        let is_agreed = self.first == Some(timeline) || self.timelines.iter().any(|promotion| promotion.timeline == timeline);
        is_agreed && self.last_restore().is_some_and(|(restored, _)| timeline < restored)
    }
}
