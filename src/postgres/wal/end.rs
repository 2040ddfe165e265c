//! Finds the end of a stopped server's WAL: the end of its last complete record, read with pg_waldump.
//!
//! The position follows the convention of `pg_current_wal_flush_lsn`: an end at a page boundary lies before the next page's
//! header, so that the position of a standby that received everything does not compare as lower.

use crate::Control;
use crate::WalOnDisk;
use crate::run::Program;
use crate::{DataDir, Postgres, PostgresError, files};
use matriarch_core::cluster::{Lsn, Timeline, WalEnd, WalFile};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Long enough to read all WAL since the last checkpoint.
const DEADLINE: Duration = Duration::from_secs(120);
/// Reading starts this many bytes before the hint, and further back if no complete record begins there.
const BEFORE_HINT: [u64; 3] = [256 << 10, 2 << 20, 32 << 20];
/// Sizes in bytes of the header of a segment's first page and of every other page.
const HEADERS: (u64, u64) = (40, 24);

/// A record as pg_waldump prints it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(crate) at: Lsn,
    pub(crate) length: u64,
    pub(super) switches: bool,
}

impl Record {
    /// Parses `rmgr: XLOG  len (rec/tot): 114/ 114, tx: 0, lsn: 0/02000060, prev 0/02000028, desc: ...`.
    fn parse(line: &str) -> Option<Self> {
        let (head, description) = line.split_once(", desc: ")?;
        let length = head
            .split_once("len (rec/tot):")?
            .1
            .split_once('/')?
            .1
            .split_once(',')?
            .0
            .trim()
            .parse()
            .ok()?;
        let at = head.split_once(", lsn: ")?.1.split_once(',')?.0.parse().ok()?;
        let switches = head.starts_with("rmgr: XLOG ") && description.starts_with("SWITCH");
        Some(Self { at, length, switches })
    }

    /// The end of the record: its length excludes the page headers inside it, and a switch record fills its segment.
    pub(crate) fn end(self, control: &Control) -> Lsn {
        let page = control.page.max(1);
        let segment = control.segment.max(1);
        let mut end = self.at.0;
        let mut left = self.length;
        loop {
            let room = page - end % page;
            if left <= room {
                end += left;
                break;
            }
            left -= room;
            end += room;
            end += header_size(end, control);
        }
        end = end.next_multiple_of(8);
        Lsn(if self.switches {
            end.next_multiple_of(segment)
        } else {
            end
        })
    }
}

/// The server's WAL: its segments, and the timelines that they belong to.
#[derive(Clone)]
pub struct Wal {
    pub(crate) postgres: Postgres,
}

impl Wal {
    /// Its directory.
    pub fn dir(&self) -> PathBuf {
        self.postgres.data_dir().join("pg_wal")
    }

    /// The end of the last complete record; `hint` is a position known to be near it. `None` if there is no WAL to read.
    pub async fn end(&self, hint: Option<Lsn>) -> Result<Option<WalEnd>, PostgresError> {
        Ok(self.left_log(hint).await?.map(|left| left.end))
    }

    /// The end of the last complete record, with the position where recovery would begin.
    pub async fn left_log(&self, hint: Option<Lsn>) -> Result<Option<WalOnDisk>, PostgresError> {
        let DataDir::Present(control) = self.postgres.inspect().await? else {
            return Ok(None);
        };
        let segments = self.segments(control.segment)?;
        let mut known: BTreeSet<Timeline> = segments.iter().map(|(timeline, _)| *timeline).collect();
        if let Some(unreached) = self.unreached_timeline(&control)? {
            known.remove(&unreached);
        }
        for timeline in known.into_iter().rev() {
            let ancestors = self.ancestors(timeline)?;
            let continues = timeline == control.timeline
                || ancestors.iter().any(|(parent, _)| *parent == control.timeline);
            if !continues {
                continue;
            }
            let own: BTreeSet<u64> = segments
                .iter()
                .filter(|(of, _)| *of == timeline)
                .map(|(_, at)| *at)
                .collect();
            let Some(end) = self.end_on(timeline, &own, &control, hint).await? else {
                continue;
            };
            // A standby that has just started to receive a new timeline, from the start of its first segment, may have less
            // of it than of its parent.
            if ancestors.last().is_none_or(|(_, switch)| end >= *switch) || timeline == control.timeline {
                return Ok(Some(WalOnDisk {
                    end: WalEnd { timeline, lsn: end },
                    redo: control.redo,
                    is_damaged: false,
                }));
            }
        }
        Ok(self.unplayed_backup(&control))
    }

    /// A restored backup that has not run yet may bring no WAL: that is in the archive. It reaches its last checkpoint at least.
    fn unplayed_backup(&self, control: &Control) -> Option<WalOnDisk> {
        let is_unplayed = files::exists(&self.postgres.data_dir().join("backup_label"));
        is_unplayed.then_some(WalOnDisk {
            end: WalEnd {
                timeline: control.timeline,
                lsn: control.checkpoint,
            },
            redo: control.redo,
            is_damaged: false,
        })
    }

    /// The end of the last complete record on one timeline, reading from near the hint, or else from the checkpoint.
    async fn end_on(
        &self,
        timeline: Timeline,
        own: &BTreeSet<u64>,
        control: &Control,
        hint: Option<Lsn>,
    ) -> Result<Option<Lsn>, PostgresError> {
        let near = hint
            .into_iter()
            .flat_map(|hint| BEFORE_HINT.map(|bytes| hint.0.saturating_sub(bytes)))
            .filter(|near| *near > control.redo.0)
            .collect::<Vec<_>>();
        for from in near.into_iter().chain([control.redo.0]) {
            let Some((start, stop)) = contiguous_range(own, from, control.segment) else {
                continue;
            };
            let mut last = None;
            let keep = |line: &str| last = Record::parse(line).or(last);
            self.dump(timeline, start..stop, control.segment, keep).await?;
            if let Some(record) = last {
                return Ok(Some(record.end(control)));
            }
        }
        Ok(None)
    }

    /// Passes pg_waldump's line for each valid record in a range to `each`; `segment` is the size of a segment in bytes.
    pub(super) async fn dump(
        &self,
        timeline: Timeline,
        range: Range<u64>,
        segment: u64,
        each: impl FnMut(&str) + Send,
    ) -> Result<(), PostgresError> {
        let program = waldump(&self.dir(), timeline, range, segment, false);
        // pg_waldump ends with an error or at the end of the last file; the records before that count.
        let finished = self.postgres.binaries().watch(program, each, |_| ()).await?;
        if finished.was_interrupted() {
            return Err(Program::failed("pg_waldump", finished.last_lines));
        }
        Ok(())
    }

    /// The timeline and start of every segment file, including recycled ones.
    pub(crate) fn segments(&self, segment: u64) -> Result<Vec<(Timeline, u64)>, PostgresError> {
        let names = files::names(&self.dir())?.unwrap_or_default();
        Ok(names
            .iter()
            .filter_map(|name| segment_of(name, segment))
            .collect())
    }
}

/// pg_waldump for a range of the segments in `dir`; `quiet`: it only validates the records, which is several times faster.
pub(crate) fn waldump(
    dir: &Path,
    timeline: Timeline,
    range: Range<u64>,
    segment: u64,
    quiet: bool,
) -> Program {
    let files = [range.start, range.end.saturating_sub(1)].map(|at| segment_name(timeline, at, segment));
    Program::new("pg_waldump", DEADLINE)
        .args(quiet.then(|| "--quiet".to_owned()))
        .arg("-p")
        .arg(dir)
        .args([
            format!("-t{}", timeline.0),
            format!("-s{}", Lsn(range.start)),
            format!("-e{}", Lsn(range.end)),
        ])
        // Without file names, pg_waldump takes the segment size from any segment it finds, and fails if that one was
        // preallocated and is still empty.
        .args(files)
}

/// The size in bytes of the page header that begins at a position; zero inside a page.
pub(super) fn header_size(at: u64, control: &Control) -> u64 {
    match (
        at.is_multiple_of(control.segment),
        at.is_multiple_of(control.page),
    ) {
        (true, _) => HEADERS.0,
        (_, true) => HEADERS.1,
        _ => 0,
    }
}

/// The name of the segment file that contains a position.
pub(crate) fn segment_name(timeline: Timeline, at: u64, segment: u64) -> String {
    WalFile::Segment(timeline, Lsn(at)).name(segment)
}

/// Parses the timeline and the start position from the name of a segment file.
pub(crate) fn segment_of(name: &str, segment: u64) -> Option<(Timeline, u64)> {
    match WalFile::parse(name, segment)? {
        WalFile::Segment(timeline, start) => Some((timeline, start.0)),
        _ => None,
    }
}

/// The range that can be read from segments without a gap: it starts at `from`, or at the timeline's first segment after it.
pub(super) fn contiguous_range(own: &BTreeSet<u64>, from: u64, segment: u64) -> Option<(u64, u64)> {
    let first = from - from % segment.max(1);
    let (start, mut next) = if own.contains(&first) {
        (from, first)
    } else {
        own.range(first..).next().map(|at| (*at, *at))?
    };
    while own.contains(&next) {
        next += segment;
    }
    Some((start, next))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn segment_names_and_positions_convert_in_both_directions() {
        let timeline = Timeline(19);
        let at = 0x12_0300_0028;
        let name = segment_name(timeline, at, 16 << 20);
        assert_eq!(name, "000000130000001200000003");
        assert_eq!(segment_of(&name, 16 << 20), Some((timeline, 0x12_0300_0000)));
    }

    pub fn control() -> Control {
        Control {
            lineage: None,
            standby: false,
            system_id: 1,
            timeline: Timeline(1),
            recovery_timeline: Timeline(0),
            state: String::new(),
            checkpoint: Lsn(0),
            redo: Lsn(0),
            segment: 16 << 20,
            page: 8192,
            wal_log_hints: true,
            at_least: Default::default(),
            checksums: true,
        }
    }

    #[test]
    fn records() {
        let line = "rmgr: XLOG        len (rec/tot):    114/   114, tx:          0, lsn: 0/02000060, prev \
             0/02000028, desc: CHECKPOINT_ONLINE redo 0/2000028";
        let record = Record::parse(line).unwrap();
        assert_eq!(
            record,
            Record {
                at: Lsn(0x0200_0060),
                length: 114,
                switches: false
            }
        );
        assert_eq!(record.end(&control()).to_string(), "0/20000D8");
        let over = Record {
            at: Lsn(0x0200_1FF0),
            length: 32,
            switches: false,
        };
        assert_eq!(over.end(&control()), Lsn(0x0200_2000 + 24 + 16));
        let exact = Record {
            at: Lsn(0x0200_1FE0),
            length: 32,
            switches: false,
        };
        assert_eq!(exact.end(&control()), Lsn(0x0200_2000));
        let switch = Record {
            at: Lsn(0x0200_1000),
            length: 24,
            switches: true,
        };
        assert_eq!(switch.end(&control()), Lsn(0x0300_0000));
    }

    #[test]
    fn runs_of_segments() {
        let own = BTreeSet::from([16, 32, 48, 80]);
        assert_eq!(contiguous_range(&own, 20, 16), Some((20, 64)));
        assert_eq!(contiguous_range(&own, 5, 16), Some((16, 64)));
        assert_eq!(contiguous_range(&own, 96, 16), None);
        assert_eq!(
            segment_of("000000030000000100000002", 16 << 20),
            Some((Timeline(3), (1 << 32) + (2 << 24)))
        );
        assert_eq!(segment_of("00000003.history", 16 << 20), None);
    }
}
