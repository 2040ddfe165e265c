//! Finds the end of a stopped server's WAL: the end of its last complete record.

use super::segments::Segments;
use crate::{Control, DataDir, Postgres, PostgresError, WalOnDisk, files};
use matriarch_core::cluster::{Lsn, Timeline, WalEnd, WalFile};
use matriarch_wal::{Reader, Record};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;

/// Reading starts this many bytes before the hint, and further back if no complete record begins there.
const BEFORE_HINT: [u64; 3] = [256 << 10, 2 << 20, 32 << 20];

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
        let dir = &self.dir();
        for from in near.into_iter().chain([control.redo.0]) {
            let Some(start) = first_present(own, from, control.segment) else {
                continue;
            };
            let reader = if start == control.redo.0 {
                Reader::at_record(start, control.segment)
            } else {
                Reader::after(start, control.segment)
            };
            let mut reader = reader.of_system(control.system_id);
            Segments { dir, timeline }.validate(&mut reader, u64::MAX).await?;
            if let Some(end) = reader.end() {
                return Ok(Some(Lsn(end)));
            }
        }
        Ok(None)
    }

    /// The first commit from a position on in the WAL of a server that was shut down: its transaction ID and its position.
    ///
    /// # Errors
    /// There is none, but the records do not lead to the shutdown checkpoint.
    pub async fn first_commit_after(&self, from: Lsn) -> Result<Option<(u32, Lsn)>, PostgresError> {
        let control = self.postgres.control().await?;
        let mut found = None;
        let find = |record: &Record<'_>| match record.transaction_end() {
            Some(end) if end.is_commit => {
                found = Some((end.xid, Lsn(record.start)));
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        };
        let segments = Segments {
            dir: &self.dir(),
            timeline: control.timeline,
        };
        let mut reader = Reader::after(from.0, control.segment);
        segments.read(&mut reader, u64::MAX, find).await?;
        if found.is_none() && reader.end() <= Some(control.checkpoint.0) {
            let why = format!(
                "no valid records lead from {from} to the checkpoint at {}",
                control.checkpoint
            );
            return Err(PostgresError::file("read the WAL", segments.dir)(
                std::io::Error::other(why),
            ));
        }
        Ok(found)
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

/// `from` if its segment is among these, or else the start of the first later one.
pub(super) fn first_present(own: &BTreeSet<u64>, from: u64, segment: u64) -> Option<u64> {
    let first = own.range(from - from % segment.max(1)..).next()?;
    Some(from.max(*first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_and_positions_convert_in_both_directions() {
        let timeline = Timeline(19);
        let at = 0x12_0300_0028;
        let name = segment_name(timeline, at, 16 << 20);
        assert_eq!(name, "000000130000001200000003");
        assert_eq!(segment_of(&name, 16 << 20), Some((timeline, 0x12_0300_0000)));
    }

    #[test]
    fn reading_begins_in_the_first_segment_that_exists() {
        let own = BTreeSet::from([16, 32, 48, 80]);
        assert_eq!(first_present(&own, 20, 16), Some(20));
        assert_eq!(first_present(&own, 5, 16), Some(16));
        assert_eq!(first_present(&own, 96, 16), None);
        assert_eq!(
            segment_of("000000030000000100000002", 16 << 20),
            Some((Timeline(3), (1 << 32) + (2 << 24)))
        );
        assert_eq!(segment_of("00000003.history", 16 << 20), None);
    }
}
