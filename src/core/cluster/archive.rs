//! The files of the WAL archive, and what a member reports about the archive.

use super::wal::{Lsn, Timeline, WalEnd};
use serde::{Deserialize, Serialize};

/// What a member knows about the WAL archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveReport {
    /// System identifier of the database cluster to which the other fields refer.
    pub system_id: u64,
    /// The archive has every history file up to this timeline, and every segment of its history before this position.
    pub complete: Option<WalEnd>,
    /// The highest timeline whose history file was found in the archive; zero if none was.
    pub highest: Timeline,
    /// The primary's timeline, if the archive holds files of another server under the same number.
    pub collision: Option<Timeline>,
    /// The highest timeline of this cluster of which the archive holds a segment with other WAL; zero if there is none.
    pub conflict: Timeline,
    /// The highest timeline on which a base backup was seen after such a conflict; zero if none was.
    pub backed_up: Timeline,
    /// The last [change of the version](super::State::version_changed) after which a base backup was seen.
    pub backed_up_after: super::Epoch,
    /// The value of `complete` when this cluster was last demoted to a standby cluster.
    pub before_demotion: Option<WalEnd>,
}

/// A file that PostgreSQL archives. The order is the archiver's: history files first, then the oldest segment.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalFile {
    /// The history file of a timeline.
    History(Timeline),
    /// The segment of a timeline that starts at this position.
    Segment(Timeline, Lsn),
    /// A `.partial` or `.backup` file, with its whole name. Recovery never asks for one.
    Other(Timeline, String),
}

impl WalFile {
    /// Parses a file name; `segment` is `wal_segment_size` in bytes. `None` for any other file.
    pub fn parse(name: &str, segment: u64) -> Option<Self> {
        let part = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
        let timeline = Timeline(part(0)?);
        if name.get(8..) == Some(".history") {
            return Some(Self::History(timeline));
        }
        let start = Lsn((u64::from(part(8)?) << 32).checked_add(u64::from(part(16)?) * segment)?);
        if name.len() == 24 {
            return Some(Self::Segment(timeline, start));
        }
        let is_other = name.ends_with(".partial") || name.ends_with(".backup");
        is_other.then(|| Self::Other(timeline, name.to_owned()))
    }

    /// The file name; `segment` is `wal_segment_size` in bytes.
    pub fn name(&self, segment: u64) -> String {
        match self {
            Self::History(timeline) => format!("{:08X}.history", timeline.0),
            Self::Segment(timeline, Lsn(at)) => {
                let low = (at & 0xffff_ffff) / segment.max(1);
                format!("{:08X}{:08X}{low:08X}", timeline.0, at >> 32)
            }
            Self::Other(_, name) => name.clone(),
        }
    }

    /// The timeline in the file name.
    pub fn timeline(&self) -> Timeline {
        let (Self::History(timeline) | Self::Segment(timeline, _) | Self::Other(timeline, _)) = self;
        *timeline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_and_written() {
        for name in [
            "0000001A.history",
            "0000000300000002000000FF",
            "0000000300000002000000FF.partial",
            "0000000300000002000000FF.00000028.backup",
        ] {
            assert_eq!(WalFile::parse(name, 16 << 20).unwrap().name(16 << 20), name);
        }
        for name in ["archive_status", "RECOVERYXLOG", "0000000300000002000000FF.tmp"] {
            assert_eq!(WalFile::parse(name, 16 << 20), None);
        }
    }
}
