//! What a repository contains, and which states of the database can be recovered from it.

use crate::cluster::{Failure, Lsn, RecoveryTarget, Timeline, WalFile, permanent, transient, utc};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// One backup. Times are milliseconds since 1970, rounded outward to seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// Its label in pgBackRest.
    pub label: String,
    /// `full`, `diff` or `incr`.
    pub kind: String,
    /// When it began.
    pub start_ms: u64,
    /// When it ended.
    pub stop_ms: u64,
    /// The timeline on which it was taken.
    pub timeline: Timeline,
    /// The WAL that its recovery must replay.
    pub wal: Range<Lsn>,
    /// The size of the restored files, bytes.
    pub size: u64,
    /// What it has added to the repository, bytes.
    pub stored: u64,
    /// Whether it contains pages with invalid checksums.
    pub has_errors: bool,
    /// Whether its files in the repository are known to differ from their checksums.
    #[serde(default)]
    pub is_damaged: bool,
    /// Whether the archive lacks WAL that its recovery must replay; set only for `matriarch backup list`.
    #[serde(default)]
    pub lacks_wal: bool,
    /// The OIDs of the tablespaces, if Matriarch took it.
    pub tablespaces: Option<BTreeSet<u32>>,
}

impl BackupInfo {
    /// Checks that pgBackRest has found no damage in the files that it copied.
    ///
    /// # Errors
    /// It has.
    pub fn check(&self) -> Result<(), Failure> {
        let label = &self.label;
        if self.has_errors {
            Err(permanent!(
                "backup {label} contains pages with invalid checksums, so the primary's data is \
                 damaged. Hint: `pgbackrest info --set={label}` lists the files"
            ))
        } else {
            Ok(())
        }
    }

    /// Whether it depends on no other backup.
    pub fn is_full(&self) -> bool {
        self.kind == "full"
    }
}

/// The backups and the WAL of one database cluster, seen along one timeline.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// All backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// Whether the stanza also has backups from before the cutover or rollback of a major upgrade.
    pub is_upgraded: bool,
    /// The size of a WAL segment, bytes.
    pub segment: u64,
    /// The timelines that have a history file.
    pub histories: BTreeSet<Timeline>,
    /// The timeline along which it is seen.
    pub timeline: Timeline,
    /// Its ancestors, oldest first, each with the position where it ended.
    pub ancestors: Vec<(Timeline, Lsn)>,
    /// The runs of consecutive segments. Their number grows with the timelines and the gaps, not with the WAL.
    pub runs: Vec<(Timeline, Range<u64>)>,
    /// The segments that the repository lists, but that are damaged. They are in no run.
    pub damaged: BTreeSet<String>,
}

impl Catalog {
    /// Adds a file of the archive, by its name in the repository. Segments must be added in ascending order.
    pub fn add_file(&mut self, name: &str) {
        // A segment's name is followed by its checksum.
        match WalFile::parse(name.split('-').next().unwrap_or_default(), self.segment) {
            Some(WalFile::History(timeline)) => drop(self.histories.insert(timeline)),
            Some(WalFile::Segment(timeline, Lsn(at))) => match self.runs.last_mut() {
                Some((of, run)) if *of == timeline && (run.start..=run.end).contains(&at) => {
                    run.end = run.end.max(at + self.segment)
                }
                _ => self.runs.push((timeline, at..at + self.segment)),
            },
            _ => {}
        }
    }

    /// The start of the segment that contains `at`.
    pub fn floor(&self, at: Lsn) -> Lsn {
        Lsn(at.0 - at.0 % self.segment.max(1))
    }

    /// The timeline from whose file recovery reads the segment at this position, and where the next timeline's files begin.
    fn owner(&self, at: Lsn) -> (Timeline, Lsn) {
        let mut ends = self
            .ancestors
            .iter()
            .map(|(timeline, end)| (*timeline, self.floor(*end)));
        ends.find(|(_, end)| at < *end)
            .unwrap_or((self.timeline, Lsn(u64::MAX)))
    }

    /// The name of the segment from which recovery reads this position.
    pub fn segment_name(&self, at: Lsn) -> String {
        WalFile::Segment(self.owner(at).0, self.floor(at)).name(self.segment)
    }

    /// The start of the first missing segment from this position on.
    pub fn reach(&self, from: Lsn) -> Lsn {
        let mut at = self.floor(from);
        loop {
            let (owner, until) = self.owner(at);
            match self
                .runs
                .iter()
                .find(|(of, run)| *of == owner && run.contains(&at.0))
            {
                Some((_, run)) => at = Lsn(run.end).min(until),
                None => return at,
            }
        }
    }

    /// The end of the last segment of the timeline itself.
    pub fn end(&self) -> Lsn {
        let own = self.runs.iter().filter(|(of, _)| *of == self.timeline);
        Lsn(own.map(|(_, run)| run.end).max().unwrap_or(0))
    }

    /// The earlier timelines that have WAL outside of this history, newest first.
    pub fn abandoned(&self) -> Vec<Timeline> {
        let is_outside = |(of, run): &&(Timeline, Range<u64>)| {
            let ancestor = self.ancestors.iter().find(|(ancestor, _)| ancestor == of);
            *of < self.timeline && run.end > ancestor.map_or(0, |(_, end)| end.0)
        };
        let found: BTreeSet<Timeline> = self.runs.iter().filter(is_outside).map(|(of, _)| *of).collect();
        found.into_iter().rev().collect()
    }

    /// The timeline of this history on which the record at this position was written.
    pub fn timeline_at(&self, at: Lsn) -> Timeline {
        let ancestor = self.ancestors.iter().find(|(_, end)| at < *end);
        ancestor.map_or(self.timeline, |(timeline, _)| *timeline)
    }

    /// The position up to which this history is the same as another one.
    pub fn shared_with(&self, other: &Self) -> Lsn {
        let ends = self.ancestors.iter().chain(&other.ancestors).map(|(_, end)| *end);
        let forks = ends.filter(|end| self.timeline_at(*end) != other.timeline_at(*end));
        forks.min().unwrap_or_default()
    }

    /// The parts of this history that the archive has without a gap, in ascending order.
    pub fn stretches(&self) -> Vec<Range<Lsn>> {
        let forks = self.ancestors.iter().map(|(_, end)| self.floor(*end));
        let starts: BTreeSet<Lsn> = self
            .runs
            .iter()
            .map(|(_, run)| Lsn(run.start))
            .chain(forks)
            .collect();
        let mut found: Vec<Range<Lsn>> = Vec::new();
        for start in starts {
            if found.last().is_none_or(|last| last.end < start) && self.reach(start) > start {
                found.push(start..self.reach(start));
            }
        }
        found
    }

    /// Says that a segment cannot be used, and why.
    pub fn lacks(&self, segment: &str) -> String {
        let why = if self.damaged.contains(segment) {
            "damaged in"
        } else {
            "missing from"
        };
        format!("WAL segment {segment} is {why} the archive")
    }

    /// The [`end`](Self::end), but at least the position that this target is known to have.
    pub fn end_for(&self, target: &RecoveryTarget) -> Lsn {
        match target {
            RecoveryTarget::End(at) => self.end().max(self.floor(*at)),
            _ => self.end(),
        }
    }

    /// The intact backups that were taken in this history, oldest first.
    fn in_history(&self) -> impl DoubleEndedIterator<Item = &BackupInfo> {
        self.backups.iter().filter(|backup| {
            let is_ancestor = |(of, end): &(Timeline, Lsn)| *of == backup.timeline && backup.wal.end <= *end;
            (backup.timeline == self.timeline || self.ancestors.iter().any(is_ancestor)) && !backup.is_damaged
        })
    }

    /// The backups from which recovery can follow the timeline, oldest first.
    pub fn usable(&self) -> impl DoubleEndedIterator<Item = &BackupInfo> {
        self.in_history()
            .filter(|backup| self.reach(backup.wal.start) >= backup.wal.end)
    }

    /// Whether this is an intact backup of this history that cannot be recovered.
    pub fn lacks_wal_of(&self, backup: &BackupInfo) -> bool {
        self.in_history().any(|own| own.label == backup.label)
            && self.reach(backup.wal.start) < backup.wal.end
    }

    /// Whether a segment is missing between this backup and the end of the archive.
    pub fn has_gap_after(&self, backup: &BackupInfo) -> bool {
        self.reach(backup.wal.start) < self.end()
    }

    /// The oldest backup from which the archive leads as far as from the newest.
    pub fn window(&self) -> Option<&BackupInfo> {
        let reach = self.reach(self.usable().next_back()?.wal.start);
        self.usable().find(|backup| self.reach(backup.wal.start) == reach)
    }

    /// The newest missing segment that separates a backup from the [`window`](Self::window). `first` is the timeline on which this cluster
    /// was created.
    ///
    /// Two kinds of gaps are intended: another tool's retention may keep backups without the WAL between them, and a cluster that was
    /// created from the repository archives nothing until it is confirmed. Damaged segments are reported as such.
    pub fn earlier_gap(&self, first: Option<Timeline>) -> Option<String> {
        let start = self.floor(self.window()?.wal.start);
        let own = self.in_history().filter(|backup| backup.tablespaces.is_some());
        own.rev().find_map(|backup| {
            let reach = self.reach(backup.wal.start);
            let precedes_cluster = Some(backup.timeline) < first && Some(self.owner(reach).0) >= first;
            Some(self.segment_name(reach))
                .filter(|name| reach < start && !precedes_cluster && !self.damaged.contains(name))
        })
    }

    /// The first missing file between the newest usable backup and `archived`, up to which the archive should be complete.
    pub fn gap(&self, archived: Lsn) -> Option<String> {
        let reach = self.reach(self.usable().next_back()?.wal.start);
        // PostgreSQL archives a history file before the segments of its timeline.
        let lacks_history = !self.ancestors.is_empty()
            && !self.histories.contains(&self.timeline)
            && self.runs.iter().any(|(of, _)| *of == self.timeline);
        (reach < self.floor(archived))
            .then(|| self.segment_name(reach))
            .or_else(|| lacks_history.then(|| WalFile::History(self.timeline).name(0)))
    }

    /// Whether a backup is dated before one that precedes it in the WAL. One of the two clocks was wrong, so it may contain commits from
    /// after its date.
    fn is_misdated(&self, backup: &BackupInfo) -> bool {
        self.usable()
            .any(|other| other.wal.end <= backup.wal.start && other.start_ms > backup.start_ms)
    }

    /// The backup from which to recover to a target. A restore point must be replaced by its position first.
    ///
    /// # Errors
    /// The target is certainly outside of what can be recovered.
    pub fn choose(&self, target: &RecoveryTarget) -> Result<&BackupInfo, Failure> {
        let timeline = self.timeline;
        let Some(oldest) = self.usable().next() else {
            return Err(permanent!(
                "the repository has no backup from which timeline {timeline} can be recovered. Hint: \
                 see `matriarch backup list`"
            ));
        };
        let ends_by = |backup: &BackupInfo, us: i64| backup.stop_ms.cast_signed().saturating_mul(1_000) <= us;
        let is_before = |backup: &&BackupInfo| match target {
            RecoveryTarget::Time(us) => ends_by(backup, *us) && !self.is_misdated(backup),
            RecoveryTarget::Lsn(lsn) => backup.wal.end <= *lsn,
            RecoveryTarget::Name(_) => false,
            RecoveryTarget::Latest | RecoveryTarget::End(_) => true,
        };
        let backup = self.usable().rfind(is_before).ok_or_else(|| {
            if let RecoveryTarget::Time(us) = target
                && let Some(misdated) = self.usable().rfind(|backup| ends_by(backup, *us))
            {
                return permanent!(
                    "no backup is known to precede {target}: backup {} is dated before its predecessor, \
                     so a clock was wrong. Hint: use an LSN as the target; see Clocks in docs/reference/backups.md",
                    misdated.label
                );
            }
            let more = if self.is_upgraded {
                "; for backups from before a major upgrade, see Backups in docs/reference/upgrades.md"
            } else {
                ""
            };
            permanent!(
                "{target} is before the end of the oldest usable backup. Hint: the earliest target is \
                 {} (LSN {}){more}",
                utc(oldest.stop_ms),
                oldest.wal.end
            )
        })?;
        let reach = self.reach(backup.wal.start);
        let end = self.end_for(target);
        match target {
            RecoveryTarget::Lsn(lsn) if *lsn >= reach && self.damaged.contains(&self.segment_name(reach)) => {
                Err(self.unreachable(target, backup))
            }
            RecoveryTarget::Lsn(lsn) if *lsn >= end.max(reach) => Err(permanent!(
                "{target} is after the end of the archived WAL of timeline {timeline}, which is at {}",
                end.max(reach)
            )),
            RecoveryTarget::Lsn(lsn) if *lsn < reach => Ok(backup),
            // Only the WAL shows where a time is.
            RecoveryTarget::Time(_) => Ok(backup),
            _ if reach < end => Err(self.unreachable(target, backup)),
            _ => Ok(backup),
        }
    }

    /// Checks that nothing in the repository is later than the end of this timeline. `is_superseded`: it has a database cluster that has
    /// replaced this one.
    ///
    /// # Errors
    /// A recovery to that end would lack commits that are known to have existed.
    pub fn require_latest(&self, is_superseded: bool) -> Result<(), Failure> {
        let is_later = |backup: &&BackupInfo| (backup.timeline, backup.wal.end) > (self.timeline, self.end());
        let why = match self.backups.iter().rfind(is_later) {
            _ if is_superseded => {
                "no backup was completed after the cutover or rollback of a major upgrade".to_owned()
            }
            Some(backup) => format!("the archive lacks the WAL of the later backup {}", backup.label),
            None => return Ok(()),
        };
        Err(permanent!(
            "recovery would end at LSN {}, before the latest commits: {why}. Hint: use another copy of the repository; \
             to give up those commits, set bootstrap.from_backup_timeline: {timeline} in the node files (`init --timeline {timeline}`), \
             and restart the daemons",
            self.end(),
            timeline = self.timeline
        ))
    }

    /// The backup to try after the restore of this one has failed, which is then forgotten.
    ///
    /// # Errors
    /// `why`, if that is an outage or no other backup leads to the target.
    pub fn instead_of(
        &mut self,
        failed: &BackupInfo,
        target: &RecoveryTarget,
        why: Failure,
    ) -> Result<BackupInfo, Failure> {
        self.backups.retain(|backup| backup != failed);
        match self.choose(target) {
            Ok(next) if why.is_permanent() => Ok(next.clone()),
            _ => Err(why),
        }
    }

    /// Checks that the archive leads from a backup to this position of the primary.
    ///
    /// # Errors
    /// It does not.
    pub fn require_present(&self, position: Lsn) -> Result<(), Failure> {
        let why = match self.gap(position) {
            Some(missing) => self.lacks(&missing),
            None if self.usable().next().is_none() => "there is no usable backup".to_owned(),
            None => return Ok(()),
        };
        Err(transient!(
            "{why}, so the current data could not be recovered afterwards. Hint: run `matriarch backup now`"
        ))
    }

    /// Why recovery from this backup ends before its target.
    pub fn unreachable(&self, target: &RecoveryTarget, backup: &BackupInfo) -> Failure {
        let reach = self.reach(backup.wal.start);
        if reach < self.end_for(target) || self.damaged.contains(&self.segment_name(reach)) {
            permanent!(
                "could not reach {target}: {}. Hint: choose a target before LSN {reach}, or after the end of a later backup; \
                 if there is a second repository, try it with --repo",
                self.lacks(&self.segment_name(reach))
            )
        } else if *target == RecoveryTarget::Latest {
            let last = Lsn(reach.0.saturating_sub(self.segment));
            permanent!(
                "recovery ended before the end of the archive: WAL segment {} or an earlier one is \
                     damaged. Hint: run `pgbackrest verify`, and choose a time or an LSN before that \
                     segment ({last})",
                self.segment_name(last)
            )
        } else {
            permanent!(
                "recovery ended before {target}: the target is not in the WAL that could be read from \
                 the archive. Hint: check the target, and see `matriarch status`"
            )
        }
    }
}
