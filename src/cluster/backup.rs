//! The records of backups and restores. The rules that change them are in `procedure::backup` and `procedure::restore`.

use super::error::Failure;
use super::ids::MemberName;
use super::procedure::{Procedure, ProcedureOutcome, Work};

use super::state::State;
use super::wal::{Lsn, Timeline};
use serde::{Deserialize, Serialize};
use std::fmt;

/// What the cluster remembers of its backups. Everything else is read from the repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupRecord {
    /// The repository and stanza of the last successful backup. They are not created again automatically.
    pub repository: Option<String>,
    /// The system identifier of the data in that backup.
    pub system_id: Option<u64>,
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
    /// It runs read-only beside the member's own server until an operator removes it.
    SideCopy,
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
    /// At the time of the request. The primary replaces it by a position.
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
            Self::Latest => f.write_str("the present"),
        }
    }
}

/// A time in milliseconds since 1970, for display.
pub fn utc(at_ms: u64) -> String {
    RecoveryTarget::Time((at_ms / 1_000).cast_signed().saturating_mul(1_000_000)).to_string()
}

/// A restore test or a side copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// What the copy is for.
    pub mode: RestoreMode,
    /// Its phase.
    pub phase: RestorePhase,
    /// Where recovery stops.
    pub target: RecoveryTarget,
    /// The member on whose node the copy is made.
    pub member: MemberName,
}

/// The phase of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePhase {
    /// The primary archives its current WAL.
    Archive,
    /// The copy is restored, and recovered along this timeline.
    Prepare(Timeline),
    /// The copy can be inspected.
    Ready(Timeline, RestoredCopy),
    /// The copy is removed; then the restore ends with this outcome.
    CleanUp(ProcedureOutcome),
}

/// A copy that has reached its recovery target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The label of its backup.
    pub backup: String,
    /// The time of the last commit that was replayed, in UTC.
    pub last_commit: Option<String>,
    /// How long restore and recovery took, milliseconds.
    pub duration_ms: u64,
    /// The options with which psql and pg_dump connect to it on its node.
    pub connection: String,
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
        /// Where recovery stops.
        target: RecoveryTarget,
        /// The member on whose node the copy is made; `None` chooses a standby.
        member: Option<MemberName>,
    },
    /// Removes the side copy.
    Finish,
}

impl BackupRequest {
    /// The request for a restore test.
    pub fn test(member: Option<MemberName>) -> Self {
        Self::Restore {
            mode: RestoreMode::Test,
            target: RecoveryTarget::Latest,
            member,
        }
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
}
