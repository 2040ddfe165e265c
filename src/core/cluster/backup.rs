//! The records of backups and restores. The rules that change them are in `procedure::backup` and `procedure::restore`.

use super::history::Promotion;
use super::ids::{Epoch, Incarnation, MemberName, Revision};
use super::procedure::{Procedure, ProcedureOutcome, Work};
use super::report::Fork;
use super::{Failure, permanent};
use jiff::civil::{Date, DateTime, Time};
use jiff::{Timestamp, ZonedDateTime};

use super::state::State;
use super::wal::{Lsn, Timeline, WalEnd};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

/// One of the two repositories that a cluster can have, by its name in pgBackRest's options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Repo {
    /// `backup.repository`.
    #[default]
    #[serde(rename = "repo1")]
    First,
    /// The options `repo2-*` in `backup.options`.
    #[serde(rename = "repo2")]
    Second,
}

impl Repo {
    /// Both, in the order in which they are preferred.
    pub const ALL: [Self; 2] = [Self::First, Self::Second];

    /// Its number in pgBackRest's option `--repo`.
    pub fn number(self) -> u8 {
        self as u8 + 1
    }

    /// The one with this number.
    pub fn numbered(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|repo| repo.number() == number)
    }
}

impl fmt::Display for Repo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "repo{}", self.number())
    }
}

/// What has been read back from a repository and compared with its checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadBack {
    /// The runs of consecutive WAL segments that were read, by their positions.
    pub runs: Vec<(Timeline, Range<u64>)>,
    /// The label of the newest full backup at the time when all files were last read.
    pub full: Option<String>,
    /// The names of the damaged segments, and the labels of the damaged backups.
    pub damaged: BTreeSet<String>,
}

impl ReadBack {
    /// The most names that are kept. The newest damage decides how far back the cluster can be recovered.
    const MOST: usize = 200;

    /// Adds damaged segments or backups.
    pub fn add_damage(&mut self, names: impl IntoIterator<Item = String>) {
        self.damaged.extend(names);
        while self.damaged.len() > Self::MOST {
            self.damaged.pop_first();
        }
    }
}

/// What the cluster remembers of its backups in one repository. Everything else is read from there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupRecord {
    /// Which repository it is about.
    pub repo: Repo,
    /// What has been read back.
    pub read_back: ReadBack,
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
    /// Its label, once it is complete. Old backups then expire. It is empty if only the expiry was requested.
    pub label: Option<String>,
    /// Its repository.
    #[serde(default)]
    pub repo: Repo,
}

/// What a restored copy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreMode {
    /// It is checked and removed.
    Test,
    /// It runs read-only beside the member's own server until an operator removes it.
    SideCopy,
    /// It replaces the cluster's data.
    Cluster,
    /// The same, but it is made of a standby's own data directory, so that it needs no additional space.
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
    /// At the time of the request. The primary replaces it by a position.
    Latest,
    /// At the end of a timeline that has ended, but not before the segment that contains this position.
    End(Lsn),
}

impl RecoveryTarget {
    /// Parses `latest`, an LSN, a time, or the name of a restore point. With `now`, a time without an offset is in its time zone, and
    /// one without a date is on its day.
    ///
    /// # Errors
    /// It looks like a time, but does not denote exactly one.
    pub fn parse(text: &str, now: Option<&ZonedDateTime>) -> Result<Self, Failure> {
        let invalid = |why: &str| {
            permanent!("the target \"{text}\" {why}. Hint: use a value such as '2026-03-01 10:41:30+01'")
        };
        if let Ok(lsn) = text.parse() {
            return Ok(Self::Lsn(lsn));
        }
        if !(text.starts_with(|c: char| c.is_ascii_digit()) && text.contains(':')) {
            return match text {
                "latest" => Ok(Self::Latest),
                _ if text.parse::<Date>().is_ok() => Err(invalid("has no time of day")),
                _ => Self::named(text),
            };
        }
        if let Ok(time) = text.replace(" UTC", "Z").parse::<Timestamp>() {
            return Ok(Self::Time(time.as_microsecond()));
        }
        let now = now.ok_or_else(|| invalid("is not a time with a UTC offset"))?;
        let today = || {
            Time::strptime("%H:%M", text)
                .or_else(|_| Time::strptime("%H:%M:%S%.f", text))
                .map(|time| now.date().to_datetime(time))
        };
        let local = text
            .parse::<DateTime>()
            .or_else(|_| today())
            .map_err(|_| invalid("is not a valid time"))?;
        let time = now.time_zone().to_ambiguous_timestamp(local).unambiguous();
        Ok(Self::Time(
            time.map_err(|_| invalid("is ambiguous or does not exist, because the local clock was changed"))?
                .as_microsecond(),
        ))
    }

    /// The restore point of this name.
    ///
    /// # Errors
    /// PostgreSQL does not allow the name.
    pub fn named(name: &str) -> Result<Self, Failure> {
        if (1..64).contains(&name.len()) && !name.contains(char::is_control) {
            Ok(Self::Name(name.to_owned()))
        } else {
            Err(permanent!(
                "the name of a restore point has 1 to 63 bytes, and no control characters"
            ))
        }
    }
}

impl fmt::Display for RecoveryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Time(us) => {
                let time = Timestamp::from_microsecond(*us).unwrap_or_default();
                write!(f, "{}", time.strftime("%Y-%m-%d %H:%M:%S%.f UTC"))
            }
            Self::Lsn(lsn) => write!(f, "LSN {lsn}"),
            Self::Name(name) => write!(f, "restore point \"{name}\""),
            Self::Latest => f.write_str("the present"),
            Self::End(_) => f.write_str("the end of its WAL"),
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
    /// What is restored, and what for. In a rollback, its target is the end of the replaced WAL.
    pub plan: RestorePlan,
    /// Its phase.
    pub phase: RestorePhase,
    /// The member on whose node the copy is made.
    pub member: MemberName,
    /// The current attempt to make the copy.
    pub attempt: Option<RestoreAttempt>,
    /// The copy, once it is complete.
    pub copy: Option<RestoredCopy>,
    /// What the cutover has replaced.
    pub replaced: Option<Replaced>,
    /// Whether the copy is that of a rollback.
    pub is_rollback: bool,
    /// Why the last cutover or rollback was abandoned, or the copy was made again.
    pub error: Option<String>,
}

/// What is restored, and what for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePlan {
    /// What the copy is for.
    pub mode: RestoreMode,
    /// Where recovery stops.
    pub target: RecoveryTarget,
    /// The timeline to recover along; `None` for the one that was in production at the target.
    pub timeline: Option<Timeline>,
    /// A TCP port on which the copy accepts the superuser from its own machine.
    pub port: Option<u16>,
    /// The repository; in a request, `None` for the first one that is usable.
    pub repo: Option<Repo>,
}

/// One attempt to make a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreAttempt {
    /// The timeline along which the copy is recovered.
    pub source: Timeline,
    /// The timeline that is reserved for a copy that goes into production.
    pub reserved: Option<Timeline>,
}

/// The data that clients used before the cutover of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// The position of its shutdown checkpoint. The archive has every segment before it.
    pub end: WalEnd,
    /// The member that keeps its own former data directory.
    pub member: MemberName,
    /// That member's incarnation. Under another one it was rewound or cloned, which may have removed files of that directory.
    pub incarnation: Option<Incarnation>,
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
    /// The copy gets the cluster's current passwords, and is shut down.
    Seal,
    /// The primary of this epoch stops.
    Cutover(Epoch),
    /// The copy takes the place of its member's data, and starts as the primary.
    Exchange,
    /// Clients use the restored data, and a rollback is possible.
    Serving,
    /// The copies are removed; then the restore ends with this outcome.
    CleanUp(ProcedureOutcome),
}

/// A copy that has reached its recovery target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The label of its backup; empty if it was made of a data directory that was kept.
    pub backup: String,
    /// Where its recovery ended.
    pub fork: Fork,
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
        /// The repository; `None` for the first one that is usable.
        repo: Option<Repo>,
        /// Takes none, and only expires old ones.
        #[serde(default)]
        only_expires: bool,
    },
    /// Starts a restore, with the copy on this member's node or on one that is chosen automatically.
    Restore(RestorePlan, Option<MemberName>),
    /// Puts the copy on this timeline into production.
    Cutover(Timeline),
    /// Prepares the return to the state before the cutover.
    Rollback,
    /// Ends the restore with this id, or the only one, and removes its copies.
    Finish(Option<Revision>),
    /// From the primary: it has stopped in this epoch with this checkpoint, and all WAL before it is archived.
    Complete(Epoch, WalEnd),
    /// From the primary: the cutover in this epoch has failed, for this reason.
    Abandon(Epoch, String),
}

impl BackupRequest {
    /// The request for a backup.
    pub fn backup(is_full: bool, repo: Option<Repo>) -> Self {
        Self::Backup {
            is_full,
            repo,
            only_expires: false,
        }
    }

    /// The request for a restore test.
    pub fn test(member: Option<MemberName>, repo: Option<Repo>) -> Self {
        let plan = RestorePlan::new(RestoreMode::Test, RecoveryTarget::Latest);
        Self::Restore(RestorePlan { repo, ..plan }, member)
    }
}

impl RestorePlan {
    /// A plan without options.
    pub fn new(mode: RestoreMode, target: RecoveryTarget) -> Self {
        Self {
            mode,
            target,
            timeline: None,
            port: None,
            repo: None,
        }
    }
}

/// What a member has read from the repository. Times are milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryStatus {
    /// The repository and the stanza.
    pub repository: String,
    /// Which of the two it is.
    pub repo: Repo,
    /// The damaged segments and backups that it still has.
    pub damaged: Vec<String>,
    /// The space of its file system; `None` for other storage.
    pub space: Option<RepositorySpace>,
    /// Until `matriarch backup resume`: what a cluster that was created from it has recovered.
    pub origin: Option<Recovered>,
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
    /// A missing WAL segment because of which older backups do not lead to the present.
    pub earlier_gap: Option<String>,
    /// `backup.interval`, milliseconds; 0 if there is no schedule.
    pub interval_ms: u64,
    /// `backup.test_interval`, milliseconds; 0 if there is no schedule.
    pub test_interval_ms: u64,
}

/// The space of the file system that holds a repository, bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySpace {
    /// What is available.
    pub free: u64,
    /// What the next full backup takes, with a reserve for WAL.
    pub needed: u64,
}

/// What a cluster that was created from a repository has recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovered {
    /// The time of the last commit that was replayed, in UTC.
    pub last_commit: Option<String>,
    /// The timeline along which it was recovered.
    pub timeline: Timeline,
    /// Where its recovery ended.
    pub position: Lsn,
    /// The parameters of the former primary that were not restored; `None` if the repository has not recorded its parameters.
    pub missing: Option<Vec<String>>,
}

/// Whether a backup or a restore test is dated more than its interval after the present, so that its age is unknown. An interval of 0 means
/// that there is no schedule. All values are milliseconds.
pub fn is_in_future(at_ms: u64, now_ms: u64, interval_ms: u64) -> bool {
    interval_ms > 0 && at_ms.saturating_sub(now_ms) > interval_ms
}

impl State {
    /// The record of this repository.
    pub fn backups_in(&self, repo: Repo) -> BackupRecord {
        let record = match repo {
            Repo::First => &self.backups,
            Repo::Second => &self.second_backups,
        };
        BackupRecord {
            repo,
            ..record.clone()
        }
    }

    /// The running restores of every mode.
    pub fn restores(&self) -> impl Iterator<Item = (&Procedure, &Restore)> {
        self.running().filter_map(|procedure| match &procedure.work {
            Work::Restore(restore) => Some((procedure, restore)),
            _ => None,
        })
    }

    /// Whether the cutover of a restore ends the current epoch.
    pub fn is_stopping_for_restore(&self) -> bool {
        self.restores()
            .any(|(_, restore)| restore.phase == RestorePhase::Cutover(self.epoch))
    }

    /// Whether the cutover of an upgrade or a restore ends the current epoch.
    pub fn is_cutting_over(&self) -> bool {
        self.upgrade_in_cutover().is_some() || self.is_stopping_for_restore()
    }

    /// The timeline that the last restore or rollback of the whole cluster began.
    pub fn last_restore(&self) -> Option<&Promotion> {
        self.timelines.iter().rfind(|promotion| promotion.is_restore())
    }

    /// Whether this timeline was the cluster's before its last restore.
    pub fn predates_restore(&self, timeline: Timeline) -> bool {
        let is_agreed = self.first == Some(timeline)
            || self
                .timelines
                .iter()
                .any(|promotion| promotion.timeline == timeline);
        is_agreed
            && self
                .last_restore()
                .is_some_and(|restored| timeline < restored.timeline)
    }
}
