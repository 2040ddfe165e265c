//! Keeps the WAL archive complete across role changes (docs/design.md, "The WAL archive").
//!
//! A standby marks the segments that it receives as archived, so PostgreSQL never archives what a former primary left behind.
//! The primary therefore reports the position up to which the archive is complete, every member retains the WAL from there on,
//! and a new primary queues the files in between for PostgreSQL's own archiver:
//!
//! ```text
//!  promotion (archiver on hold) -> is this timeline's number free? -- no --> switchover to a fresh timeline
//!                                     | yes
//!       for each inherited file: in the archive? -- no --> on any member? -- no --> a gap is reported
//!                                                             | yes: queued
//!       all archived -> the complete position moves to this timeline, and follows the archiver's queue
//! ```
//!
//! [`ArchiveKeeper`] reaches files and commands only through a [`Store`], so the simulator runs the same code. Every step can be
//! repeated or cancelled, and no failover waits for one.

use super::rules::{Verdict, healthy_epoch};
use super::switchover::{self, choose_candidate};
use super::view::View;
use crate::backoff::Backoff;
use crate::cluster::{
    ArchiveReport, Epoch, KnownRule, Lsn, Member, MemberName, Moment, Origin, Timeline, WalEnd, WalFile,
};
use std::collections::{BTreeMap, BTreeSet};

/// Interval between two searches for higher timelines, ms; after `restore_command` has timed out, the longer one.
const SURVEY_MS: (u64, u64) = (10_000, 60_000);
/// Maximum number of timelines that one search looks up.
const SURVEY_TIMELINES: u32 = 256;
/// Pause before a file that could not be archived is tried again.
const RETRY: Backoff = Backoff::new(2_000, 60_000);
/// Attempts after which such a file is reported. Before that, the member that has it may still be reconnecting.
const REPORTED_AFTER: u32 = 3;
/// Pause before a switchover for a timeline collision is repeated after it was cancelled, ms.
const COLLISION_RETRY_MS: u64 = 60_000;

/// The result of fetching a file with `restore_command` and comparing it with the local one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The archive has it with the same contents, or there is no local file to compare.
    Found,
    /// The archive has only its beginning: `archive_command` is running, or was interrupted.
    Truncated,
    /// The archive has other contents under its name.
    Different,
    /// The command failed or is not set. Exit codes do not tell a missing file from an unreachable archive.
    NotFound,
    /// The command timed out.
    TimedOut,
}

/// The archive and the local server's archiver.
pub trait Store {
    /// A failure to access local files.
    type Error;

    /// Fetches a file from the archive and compares it.
    fn look_up(&mut self, file: &WalFile) -> impl Future<Output = Result<Lookup, Self::Error>> + Send;

    /// Queues a file for the archiver, after copying it from another member if necessary. `false`: no member has it intact.
    fn enqueue(&mut self, file: &WalFile) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Takes a file out of the archiver's queue.
    fn dequeue(&mut self, file: &WalFile) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Puts the archiver on hold, as a promotion does, or releases it.
    fn hold(&mut self, on: bool) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// The state of the local server's WAL and archiver.
#[derive(Clone, Debug, Default)]
pub struct Server {
    /// The timeline that it writes or follows.
    pub timeline: Timeline,
    /// The ancestors of that timeline, oldest first, each with the position where it ended.
    pub ancestors: Vec<(Timeline, Lsn)>,
    /// `wal_segment_size`, bytes.
    pub segment: u64,
    /// End of the flushed WAL of a primary, or of the replayed WAL of a standby. Read before `queue`.
    pub position: Lsn,
    /// Start of the oldest segment in pg_wal.
    pub oldest: Lsn,
    /// `restore_command` is set.
    pub restores: bool,
    /// The archiver is on hold.
    pub is_held: bool,
    /// The files that wait for the archiver.
    pub queue: BTreeSet<WalFile>,
    /// Complete files of this timeline that are marked neither ready nor done, as after a power failure.
    pub unmarked: Vec<WalFile>,
    /// How many files the archiver has archived.
    pub archived: u64,
    /// The file on which the archiver failed last, and how often it has failed in all.
    pub failure: Option<(WalFile, u64)>,
    /// A base backup was taken on this timeline.
    pub has_backup: bool,
}

impl Server {
    /// The start of the segment that contains `at`.
    pub fn floor(&self, at: Lsn) -> Lsn {
        Lsn(at.0 - at.0 % self.segment.max(1))
    }

    /// The start of this timeline's first segment, which also holds the last records of its parent.
    pub fn first_segment(&self) -> Lsn {
        self.floor(self.ancestors.last().map_or(Lsn(0), |(_, end)| *end))
    }

    /// The file from which recovery reads the segment that starts at `at`.
    fn segment_at(&self, at: Lsn) -> WalFile {
        let owner = self.ancestors.iter().find(|(_, end)| at < self.floor(*end));
        WalFile::Segment(owner.map_or(self.timeline, |(timeline, _)| *timeline), at)
    }

    /// What a complete position means for this history: a former primary may have archived WAL beyond the fork. `None` if it is
    /// on a timeline outside of this history.
    fn resolve(&self, complete: WalEnd) -> Option<WalEnd> {
        if complete.timeline == self.timeline {
            return Some(complete);
        }
        let (_, end) = self.ancestors.iter().find(|(of, _)| *of == complete.timeline)?;
        let lsn = complete.lsn.min(self.floor(*end));
        Some(WalEnd { lsn, ..complete })
    }

    /// Where the check begins if nothing is known to be archived: one segment before the oldest local one, so that a gap
    /// before it is noticed. What was archived `before_demotion` of this cluster is not checked again: it may have expired.
    fn without_knowledge(&self, before_demotion: Option<WalEnd>) -> WalEnd {
        let before = if self.restores { self.segment } else { 0 };
        let oldest = self.oldest.min(self.first_segment());
        let lsn = Lsn(oldest.0.saturating_sub(before).max(self.segment));
        if self.restores
            && let Some(known) = before_demotion.and_then(|known| self.resolve(known))
        {
            return WalEnd {
                lsn: known.lsn.max(lsn),
                ..known
            };
        }
        let timeline = self.segment_at(lsn).timeline();
        let parent = self.ancestors.last().map_or(timeline, |(parent, _)| *parent);
        // A cluster that was demoted soon after its promotion may not have archived the numbers that it skipped.
        let numbers = || self.ancestors.iter().map(|(timeline, _)| *timeline);
        let skips = |(before, after): &(Timeline, Timeline)| {
            after.0.saturating_sub(before.0) > super::rules::FOREIGN_TIMELINES
        };
        let latest = match numbers().zip(numbers().skip(1)).find(skips) {
            Some((before_switch, _)) if self.restores => before_switch,
            _ => parent,
        };
        WalEnd {
            timeline: timeline.min(latest),
            lsn,
        }
    }

    /// The files of earlier timelines that a restore needs after `from`: history files, then segments, newest first. Skipped
    /// numbers need a history file too, because recovery finds the latest timeline by counting up to the first missing one.
    fn inherited(&self, from: WalEnd) -> impl Iterator<Item = WalFile> + Send {
        let histories = (from.timeline.next().0..self.timeline.0).rev();
        let size = self.segment.max(1);
        let numbers = (from.lsn.0 / size..self.first_segment().0 / size).rev();
        let segments = numbers.map(move |number| self.segment_at(Lsn(number * size)));
        histories
            .map(|number| WalFile::History(Timeline(number)))
            .chain(segments)
    }
}

/// Why a file cannot be archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    /// No reachable member has it.
    Missing,
    /// The archive has other contents under its name.
    Conflict,
    /// It is a history file, and `restore_command` cannot tell whether it would overwrite one.
    Unverified,
}

/// The archiving progress of an inherited file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// It is in the archive, or a later backup has made it unnecessary.
    Settled,
    /// It waits for the archiver, which has refused it this many times before.
    Queued(u32),
    /// The archiver has rejected it `times` times, last when it had archived `archived` other files.
    Refused { times: u32, archived: u64 },
    /// It is tried again at `retry_at`.
    Blocked {
        by: Obstacle,
        attempts: u32,
        retry_at: Moment,
    },
}

/// The archiving state of a primary on its timeline.
#[derive(Debug, Default)]
struct Backlog {
    timeline: Timeline,
    files: BTreeMap<WalFile, Status>,
    /// The archiver's number of failures when the last one was handled.
    failures: u64,
    /// The archive holds files of another server under this timeline's number.
    collides: bool,
    /// One of them is a segment: a restore would follow it, and never reach this cluster's later timelines.
    conflicts: bool,
    /// A file of this timeline whose truncated copy in the archive blocks the archiver.
    truncated: Option<WalFile>,
}

/// One member's part in keeping the archive complete.
#[derive(Debug, Default)]
pub struct ArchiveKeeper {
    known: ArchiveReport,
    backlog: Backlog,
    /// The highest timeline above the server's own that the last search found.
    foreign: Option<Timeline>,
    survey_at: Moment,
}

impl ArchiveKeeper {
    /// Continues with what an earlier run of the daemon has reported.
    pub fn new(known: ArchiveReport) -> Self {
        Self {
            known,
            ..Self::default()
        }
    }

    /// What this member reports.
    pub fn report(&self) -> ArchiveReport {
        ArchiveReport {
            collision: self.backlog.collides.then_some(self.backlog.timeline),
            ..self.known
        }
    }

    /// Processes the members' reports about the database cluster `system_id`.
    pub fn receive(&mut self, system_id: u64, reports: impl Iterator<Item = ArchiveReport>) {
        if self.known.system_id != system_id {
            *self = Self::default();
            self.known.system_id = system_id;
        }
        for report in reports.filter(|report| report.system_id == system_id) {
            self.known.complete = self.known.complete.max(report.complete);
            self.known.before_demotion = self.known.before_demotion.max(report.before_demotion);
            self.known.highest = self.known.highest.max(report.highest);
            self.known.conflict = self.known.conflict.max(report.conflict);
            self.known.backed_up = self.known.backed_up.max(report.backed_up);
            self.known.backed_up_after = self.known.backed_up_after.max(report.backed_up_after);
        }
    }

    /// Records that the server is a standby. A standby cluster does not learn what the other cluster has archived.
    pub fn follow(&mut self, in_standby_cluster: bool) {
        self.backlog = Backlog::default();
        self.foreign = None;
        if in_standby_cluster {
            self.known.before_demotion = self.known.before_demotion.max(self.known.complete.take());
        }
    }

    /// The position from which this member retains WAL: what may not be archived yet, but at most `limit` bytes.
    pub fn retain_from(&self, server: &Server, limit: u64) -> Lsn {
        let complete = self.known.complete.and_then(|complete| server.resolve(complete));
        let bound = Lsn(server.position.0.saturating_sub(limit));
        server.floor(complete.map_or(bound, |complete| complete.lsn.max(bound)))
    }

    /// Searches the archive for timelines above the server's, if that is due. The next promotion takes a higher number.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn survey<S: Store>(
        &mut self,
        store: &mut S,
        server: &Server,
        now: Moment,
    ) -> Result<(), S::Error> {
        if now < self.survey_at || !server.restores {
            return Ok(());
        }
        let mut highest = server.timeline;
        let mut pause_ms = SURVEY_MS.0;
        for _ in 0..SURVEY_TIMELINES {
            match store.look_up(&WalFile::History(highest.next())).await? {
                Lookup::NotFound => break,
                Lookup::TimedOut => {
                    pause_ms = SURVEY_MS.1;
                    break;
                }
                _ => highest = highest.next(),
            }
        }
        self.foreign = Some(highest).filter(|highest| *highest > server.timeline);
        self.known.highest = self.known.highest.max(self.foreign.unwrap_or_default());
        self.survey_at = now.plus(pause_ms);
        Ok(())
    }

    /// One round on the primary. `promoted`: its timeline began with a promotion in this cluster.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn complete<S: Store>(
        &mut self,
        store: &mut S,
        mut server: Server,
        promoted: bool,
        now: Moment,
    ) -> Result<(), S::Error> {
        if self.backlog.timeline != server.timeline {
            self.backlog = Backlog::default();
            self.backlog.timeline = server.timeline;
        }
        let collided = self.backlog.collides;
        if server.is_held {
            self.backlog.check_number(store, &mut server).await?;
        }
        self.backlog.unblock(store, &mut server, now).await?;
        if self.backlog.conflicts {
            self.known.conflict = server.timeline;
        } else if server.has_backup && self.has_conflict() {
            self.known.backed_up = server.timeline;
        }
        if self.backlog.collides {
            if !collided {
                self.survey_at = now;
            }
            // A command that has failed on the other server's file may overwrite it at its next attempt.
            return if server.is_held {
                Ok(())
            } else {
                store.hold(true).await
            };
        }
        let known = self.known.complete.and_then(|complete| server.resolve(complete));
        let from = known.or_else(|| promoted.then(|| server.without_knowledge(self.known.before_demotion)));
        for file in std::mem::take(&mut server.unmarked) {
            let is_required = |from: WalEnd| match file {
                WalFile::Segment(_, at) => at >= from.lsn,
                _ => from.timeline < server.timeline,
            };
            if from.is_some_and(is_required) && store.enqueue(&file).await? {
                server.queue.insert(file);
            }
        }
        // Without its history file, what this timeline has inherited is unknown.
        let mut is_whole = !(promoted && server.ancestors.is_empty());
        if let Some(from) = from.filter(|from| from.timeline < server.timeline) {
            is_whole &= self.backlog.catch_up(store, &server, from, now).await?;
        }
        if is_whole && !server.queue.contains(&WalFile::History(server.timeline)) {
            let waiting = server.queue.iter().find_map(|file| match file {
                WalFile::Segment(timeline, at) if *timeline == server.timeline => Some(*at),
                _ => None,
            });
            let lsn = waiting.unwrap_or(server.floor(server.position));
            let timeline = server.timeline;
            self.known.complete = self.known.complete.max(Some(WalEnd { timeline, lsn }));
            self.backlog.files.clear();
        }
        Ok(())
    }

    /// The problems that a primary reports. `limit`: how many bytes of WAL the members retain.
    pub fn warnings(&self, server: &Server, limit: u64) -> Vec<String> {
        let mut all = self.backlog.warnings(server);
        if let Some(foreign) = self.foreign
            && !self.backlog.collides
        {
            all.push(format!(
                "the WAL archive holds timeline {foreign} of another server, and a restore to the latest timeline would follow it \
                 instead of timeline {}. Hint: run `matriarch switchover`, and set archive_mode=off on servers restored from backups",
                server.timeline
            ));
        }
        let complete = self.known.complete.and_then(|complete| server.resolve(complete));
        if self.has_conflict() {
            all.push(format!(
                "the WAL archive has a gap: its WAL on timeline {} differs from this cluster's. If a primary was started from \
                 older data, that WAL may contain lost commits. Hint: to recover them, restore an earlier backup elsewhere with that \
                 target timeline. Take a base backup of the primary once it is on a later timeline",
                self.known.conflict
            ));
        }
        // A gap holds the complete position back, however well the archiver works.
        let is_behind = complete.is_some_and(|complete| complete.lsn.behind(server.position) > limit);
        if is_behind && self.backlog.reported().next().is_none() {
            all.push(
                "the WAL archive is further behind than the standbys retain WAL; a failover now would leave a gap in it. Hint: \
                 check archive_command"
                    .to_owned(),
            );
        }
        all
    }

    /// The primary's warning until a base backup was taken after the cutover or rollback of a major upgrade that began this epoch.
    pub fn lacks_backup(&mut self, server: &Server, version_changed: Epoch) -> Option<String> {
        if server.has_backup {
            self.known.backed_up_after = version_changed;
        }
        (self.known.backed_up_after < version_changed).then(|| {
        "no backup leads to the present: a restore from one taken before the last cutover or rollback of a major upgrade ends at the \
         cutover, without an error. Hint: take a full base backup of the primary (pgBackRest: run stanza-upgrade first)".to_owned()
    })
    }

    /// Whether a restore from an earlier backup is known to stop before the present timeline.
    pub fn has_gap(&self) -> bool {
        self.backlog.reported().next().is_some() || self.has_conflict()
    }

    /// Whether no base backup was taken since the archive was found to hold other WAL under this cluster's names.
    fn has_conflict(&self) -> bool {
        self.known.conflict > Timeline(0) && self.known.backed_up <= self.known.conflict
    }
}

impl Backlog {
    /// Releases the archiver unless another server has archived a timeline of this number.
    async fn check_number<S: Store>(&mut self, store: &mut S, server: &mut Server) -> Result<(), S::Error> {
        if self.collides {
            return Ok(());
        }
        let found = store.look_up(&WalFile::History(server.timeline)).await?;
        self.collides = matches!(found, Lookup::Different | Lookup::Truncated);
        if self.collides {
            return Ok(());
        }
        // Left from a time as primary, or copied by pg_rewind. What is needed is queued again after a lookup.
        let is_stale =
            |file: &&WalFile| file.timeline() != server.timeline && !matches!(file, WalFile::Other(..));
        let stale: Vec<WalFile> = server.queue.iter().filter(is_stale).cloned().collect();
        for file in stale {
            store.dequeue(&file).await?;
            server.queue.remove(&file);
        }
        store.hold(false).await
    }

    /// Handles the file on which the archiver has failed since the last round. Many commands refuse a file that the archive has
    /// already, and PostgreSQL then retries it indefinitely and archives nothing else.
    async fn unblock<S: Store>(
        &mut self,
        store: &mut S,
        server: &mut Server,
        now: Moment,
    ) -> Result<(), S::Error> {
        self.truncated.take_if(|file| !server.queue.contains(file));
        let Some((file, failures)) = server.failure.clone() else {
            return Ok(());
        };
        if failures == self.failures || !server.queue.contains(&file) {
            return Ok(());
        }
        let found = store.look_up(&file).await?;
        self.failures = failures;
        let status = match found {
            Lookup::Found => Status::Settled,
            _ if file.timeline() == server.timeline => {
                self.collides |= found == Lookup::Different && !matches!(file, WalFile::Other(..));
                self.conflicts |= found == Lookup::Different && matches!(file, WalFile::Segment(..));
                self.truncated = (found == Lookup::Truncated).then_some(file);
                return Ok(());
            }
            Lookup::Different | Lookup::Truncated => self.blocked(&file, Obstacle::Conflict, now),
            Lookup::NotFound if is_readable(store, server).await? => return Ok(()),
            // The complete position has not passed it if it is needed, so it is queued again.
            Lookup::NotFound | Lookup::TimedOut => Status::Refused {
                times: match self.files.get(&file) {
                    Some(Status::Queued(times)) => times + 1,
                    _ => 1,
                },
                archived: server.archived,
            },
        };
        // The status first: a queued file that has left the queue counts as archived.
        self.files.insert(file.clone(), status);
        store.dequeue(&file).await?;
        server.queue.remove(&file);
        Ok(())
    }

    /// Takes every inherited file one step further; returns whether all are settled.
    async fn catch_up<S: Store>(
        &mut self,
        store: &mut S,
        server: &Server,
        from: WalEnd,
        now: Moment,
    ) -> Result<bool, S::Error> {
        let mut is_whole = true;
        for file in server.inherited(from) {
            let status = self.advance(store, server, &file, now).await?;
            let is_segment = matches!(file, WalFile::Segment(..));
            let (is_lost, is_waived) = match status {
                Status::Blocked { by, attempts, .. } => (
                    is_segment && by == Obstacle::Missing,
                    server.has_backup && attempts >= REPORTED_AFTER,
                ),
                _ => (false, false),
            };
            is_whole &= status == Status::Settled || is_waived;
            self.files.insert(file, status);
            // Members remove their oldest segments first.
            if is_lost {
                break;
            }
        }
        Ok(is_whole)
    }

    async fn advance<S: Store>(
        &self,
        store: &mut S,
        server: &Server,
        file: &WalFile,
        now: Moment,
    ) -> Result<Status, S::Error> {
        let is_queued = server.queue.contains(file);
        let refusals = match self.files.get(file).copied() {
            Some(Status::Settled) => return Ok(Status::Settled),
            Some(Status::Queued(times)) if is_queued => return Ok(Status::Queued(times)),
            Some(Status::Queued(_)) => return Ok(Status::Settled),
            Some(status @ Status::Refused { archived, .. }) if archived == server.archived => {
                return Ok(status);
            }
            // A command that accepts other files before and after it refuses this one has it already.
            Some(Status::Refused { times, .. }) if times > 1 => return Ok(Status::Settled),
            Some(Status::Refused { times, .. }) => times,
            Some(status @ Status::Blocked { retry_at, .. }) if now < retry_at => return Ok(status),
            None if is_queued => return Ok(Status::Queued(0)),
            Some(Status::Blocked { .. }) | None => 0,
        };
        let is_history = matches!(file, WalFile::History(_));
        let is_skipped = is_history && !server.ancestors.iter().any(|(of, _)| *of == file.timeline());
        // An empty history file with the highest number makes every restore fail.
        if is_history && server.queue.contains(&WalFile::History(server.timeline)) {
            return Ok(Status::Blocked {
                by: Obstacle::Unverified,
                attempts: 0,
                retry_at: now,
            });
        }
        let found = store.look_up(file).await?;
        Ok(match found {
            Lookup::Found => Status::Settled,
            Lookup::Different | Lookup::Truncated if is_skipped => Status::Settled,
            Lookup::Different => self.blocked(file, Obstacle::Conflict, now),
            Lookup::Truncated if is_history || self.files.contains_key(file) => {
                self.blocked(file, Obstacle::Conflict, now)
            }
            _ if is_history && server.restores && !is_readable(store, server).await? => {
                self.blocked(file, Obstacle::Unverified, now)
            }
            _ if store.enqueue(file).await? => Status::Queued(refusals),
            _ => self.blocked(file, Obstacle::Missing, now),
        })
    }

    fn blocked(&self, file: &WalFile, by: Obstacle, now: Moment) -> Status {
        let before = match self.files.get(file) {
            Some(Status::Blocked { attempts, .. }) => *attempts,
            _ => 0,
        };
        Status::Blocked {
            by,
            attempts: before.saturating_add(1),
            retry_at: now.plus(RETRY.pause_ms(before)),
        }
    }

    fn reported(&self) -> impl Iterator<Item = (&WalFile, Obstacle)> {
        self.files.iter().filter_map(|(file, status)| match status {
            Status::Blocked { by, attempts, .. } if *attempts >= REPORTED_AFTER => Some((file, *by)),
            _ => None,
        })
    }

    fn warnings(&self, server: &Server) -> Vec<String> {
        let gap = self.reported().last().map(|(file, obstacle)| {
            let name = file.name(server.segment);
            match obstacle {
                Obstacle::Missing => format!(
                    "the WAL archive has a gap: {name} is not there, and no reachable member has an intact copy. A restore from an \
                     earlier backup stops before it. Hint: take a base backup"
                ),
                Obstacle::Conflict => format!(
                    "the WAL archive has a gap: its {name} differs from this cluster's, and is not overwritten. A restore from \
                     an earlier backup may stop before it. Hint: take a base backup, or move that file out of the archive"
                ),
                Obstacle::Unverified => format!(
                    "the WAL archive may have a gap: {name} is not archived, because restore_command cannot tell whether it is \
                     there. Hint: check restore_command, or take a base backup"
                ),
            }
        });
        let collision = self.collides.then(|| {
            format!(
                "WAL archiving is suspended: the archive holds timeline {} of another server. A switchover to a new timeline \
                 follows automatically when a standby is ready. Hint: take a base backup after the switchover",
                self.timeline
            )
        });
        let truncated = self.truncated.as_ref().map(|file| {
            format!(
                "WAL archiving is blocked: the archive holds a truncated copy of {}. Hint: move that file out of the archive",
                file.name(server.segment)
            )
        });
        gap.into_iter().chain(collision).chain(truncated).collect()
    }
}

/// Whether `restore_command` can fetch a file that is known to be archived. Only then does its failure mean "absent".
async fn is_readable<S: Store>(store: &mut S, server: &Server) -> Result<bool, S::Error> {
    let control = WalFile::History(server.timeline);
    Ok(!server.queue.contains(&control) && store.look_up(&control).await? == Lookup::Found)
}

/// The highest timeline that any member has found in the archive.
pub(super) fn highest_timeline(view: &View<'_>) -> Timeline {
    let reports = view
        .reports
        .values()
        .filter_map(|received| received.report.archive);
    let ours = reports.filter(|report| Some(report.system_id) == view.state.system_id);
    ours.map(|report| report.highest).max().unwrap_or_default()
}

/// The rule: a primary whose timeline number another server has used in the archive switches over, which starts a new timeline.
pub(super) fn collision(view: &View<'_>) -> Option<Verdict> {
    let state = view.state;
    let report = &view.holding()?.report;
    let timeline = report
        .archive?
        .collision
        .filter(|of| Some(*of) == state.timeline())?;
    healthy_epoch(view)?;
    let (origin, _) = state.primacy.origin()?;
    let was_cancelled = origin == Origin::Restart
        && state
            .events
            .last()
            .is_some_and(|event| KnownRule::named(&event.rule) == Some(KnownRule::Switchover));
    let canceled_at = was_cancelled.then_some(view.held_since);
    let canceled_at = canceled_at.or(state.canceled_switchover.as_ref().map(|_| view.switchover_since));
    let is_due = canceled_at.is_none_or(|at| view.now.since(at) >= COLLISION_RETRY_MS);
    if !is_due || !report.serves || state.switchover.is_some() || state.pause.is_on() {
        return None;
    }
    let to = choose_candidate(view, None).ok()?;
    let reason =
        format!("the WAL archive holds timeline {timeline} of another server; switching over to {to}");
    switchover::request(view, to, None, reason)
}

/// Why only an operator may have this member promoted: the primary's disk is full of WAL that is not archived, the next
/// primary's would fill up in the same way, and no third member is known to have room.
pub(super) fn last_free_disk(view: &View<'_>, name: &MemberName) -> Option<String> {
    let (holder, _) = view.state.primacy.last()?;
    // Its last report stays true if it has been silent since.
    if !view.reports.get(holder)?.report.is_full_of_wal {
        return None;
    }
    let has_room = |member: &Member| {
        let other = &member.info.name;
        let is_fit = view
            .fresh(other)
            .is_some_and(|received| received.report.unpromotable.is_none());
        other != name && other != holder && !member.is_witness() && is_fit
    };
    let is_exempt = name == holder || switchover::preferred(view) == Some(name);
    (!is_exempt && !view.state.members.values().any(has_room)).then(|| {
        format!(
            "the disk of {holder} is full of unarchived WAL, and no other standby is known to have free space. Hint: repair the \
             archive, then add space on {holder} or run `matriarch failover --candidate {}`",
 crate::text::shell_word(name)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of the history files and of the segments that are checked after three site switches.
    fn checked(oldest: u64, before_demotion: Option<(u32, u64)>) -> (Vec<u32>, Vec<u64>) {
        let server = Server {
            timeline: Timeline(53),
            ancestors: [(1, 2), (2, 4), (19, 6), (36, 9)]
                .map(|(timeline, end)| (Timeline(timeline), Lsn(end)))
                .into(),
            segment: 1,
            oldest: Lsn(oldest),
            restores: true,
            ..Server::default()
        };
        let known = before_demotion.map(|(timeline, lsn)| WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
        });
        let mut histories = Vec::new();
        let mut segments = Vec::new();
        for file in server.inherited(server.without_knowledge(known)) {
            match file {
                WalFile::Segment(_, at) => segments.insert(0, at.0),
                _ => histories.insert(0, file.timeline().0),
            }
        }
        (histories, segments)
    }

    #[test]
    fn a_promoted_cluster_checks_all_history_files_since_the_first_site_switch() {
        assert_eq!(checked(8, None), ((3..53).collect(), vec![7, 8]));
    }

    #[test]
    fn a_cluster_that_is_promoted_again_checks_only_what_followed_its_demotion() {
        assert_eq!(checked(2, Some((19, 5))), ((20..53).collect(), vec![5, 6, 7, 8]));
        assert_eq!(checked(8, Some((19, 5))), ((20..53).collect(), vec![7, 8]));
    }
}
