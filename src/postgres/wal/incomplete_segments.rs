//! Finds and removes incomplete WAL segments of a new timeline, which prevent a standby from being promoted or started.
//!
//! A standby that follows its primary to a new timeline requests WAL from the start of the segment in which the timeline
//! forked off. Until it has received that segment again up to the fork, it has two files for it: the parent's, which it has
//! replayed, and the new one, which starts with the same bytes and is zero after them. If the primary fails at that moment,
//! PostgreSQL uses the new file: a promotion ends with `PANIC: invalid magic number 0000 in log segment`, and so does every
//! later start. (`XLogFileReadAnyTLI` in xlogrecovery.c tries the newest timeline first.)
//!
//! Such a file holds no data of its own: every byte is zero or equal to the parent's. This is verified byte by byte before
//! the file is removed, and it is removed only while no WAL receiver writes it.

use super::end::{segment_name, segment_of};
use crate::{PostgresError, Wal, files};
use matriarch_core::cluster::{Lsn, Timeline};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// How many bytes before the fork are checked first. A record has a header of 24 bytes, so the last 32 bytes are never all
/// zero.
const TAIL: u64 = 32;
/// Bytes read at a time.
const CHUNK: usize = 1 << 18;

impl Wal {
    /// The segments that hold only a part of their parent's data; blocking. While a WAL receiver runs, it may be filling one
    /// of them.
    pub fn incomplete_segments(&self) -> Result<Vec<PathBuf>, PostgresError> {
        let names = files::names(&self.dir())?.unwrap_or_default();
        let mut histories = BTreeMap::new();
        let mut half = Vec::new();
        for name in &names {
            let path = self.dir().join(name);
            // Every segment has the same length. A file that has been removed meanwhile has length 0 and is skipped.
            let size = path.metadata().map_or(0, |meta| meta.len());
            if !size.is_power_of_two() {
                continue;
            }
            let Some((timeline, start)) = segment_of(name, size) else {
                continue;
            };
            let ancestors: &Vec<_> = match histories.entry(timeline) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.ancestors(timeline)?),
            };
            if let Some((parent, fork)) = self.parent_of(&names, &half, ancestors, start, size)
                && is_incomplete(&path, &parent, fork).unwrap_or_else(|why| skip_unreadable(&path, &why))
            {
                half.push(path);
            }
        }
        Ok(half)
    }

    /// Removes the incomplete segments. Call it only while no WAL receiver runs.
    pub fn remove_incomplete_segments(&self) -> Result<(), PostgresError> {
        let half = self.incomplete_segments()?;
        for path in &half {
            tracing::warn!(
                "removing incomplete WAL segment {}: it contains only part of the same segment of the \
                 parent timeline",
                path.display()
            );
            files::remove_file(path)?;
        }
        if half.is_empty() {
            return Ok(());
        }
        files::sync_dir(&self.dir())
    }

    /// For a segment in which a timeline forked off: the file of the nearest ancestor, and the number of bytes that both
    /// have in common.
    fn parent_of(
        &self,
        names: &[String],
        half: &[PathBuf],
        ancestors: &[(Timeline, Lsn)],
        start: u64,
        size: u64,
    ) -> Option<(PathBuf, u64)> {
        let mut common = u64::MAX;
        for (ancestor, switch) in ancestors.iter().rev() {
            let inside = switch.0.checked_sub(start).filter(|inside| *inside > 0)?;
            common = common.min(inside);
            if common >= size {
                return None;
            }
            let name = segment_name(*ancestor, start, size);
            let path = self.dir().join(&name);
            if names.contains(&name) && !half.contains(&path) {
                return Some((path, common));
            }
        }
        None
    }
}

/// A file that cannot be compared is kept and does not prevent a promotion or a start: a running server renames and removes
/// old segments at any time, and PostgreSQL reports other faults itself.
fn skip_unreadable(path: &Path, why: &io::Error) -> bool {
    tracing::debug!("{}: {why}", path.display());
    false
}

/// Whether `child` starts like `parent` but is zero from some point before the fork to its end, where `parent` is not.
fn is_incomplete(child: &Path, parent: &Path, fork: u64) -> io::Result<bool> {
    let (mut child, mut parent) = {
        let _as_owner = crate::files::as_owner();
        (File::open(child)?, File::open(parent)?)
    };
    let mut last = vec![0; usize::try_from(TAIL.min(fork)).map_err(io::Error::other)?];
    child.seek(SeekFrom::Start(fork.saturating_sub(TAIL)))?;
    child.read_exact(&mut last)?;
    if last.iter().any(|byte| *byte != 0) {
        return Ok(false);
    }
    child.rewind()?;
    let mut at = 0;
    let mut differs = false;
    let mut ours = vec![0; CHUNK];
    let mut theirs = vec![0; CHUNK];
    loop {
        let length = child.read(&mut ours)?;
        let (Some(ours), Some(theirs)) = (ours.get(..length), theirs.get_mut(..length)) else {
            return Ok(false);
        };
        if ours.is_empty() {
            return Ok(differs);
        }
        parent.read_exact(theirs)?;
        for (ours, theirs) in ours.iter().zip(theirs) {
            // All bytes after the first difference, and all after the fork, must be zero.
            differs = differs || (ours != theirs && at < fork);
            if *ours != 0 && (differs || at >= fork) {
                return Ok(false);
            }
            at += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORK: usize = 600_000;

    fn segment(filled: &[(std::ops::Range<usize>, u8)]) -> Vec<u8> {
        let mut bytes = vec![0; 1 << 20];
        for (range, byte) in filled {
            bytes[range.clone()].fill(*byte);
        }
        bytes
    }

    #[test]
    fn only_a_segment_with_no_wal_of_its_own_timeline_is_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let parent = segment(&[(0..FORK + 40_000, 7)]);
        for (what, child, expected) in [
            ("begun", segment(&[(0..262_144, 7)]), true),
            ("empty", segment(&[]), true),
            ("whole up to the fork", segment(&[(0..FORK, 7)]), false),
            (
                "whole and longer",
                segment(&[(0..FORK, 7), (FORK..700_000, 9)]),
                false,
            ),
            ("other bytes", segment(&[(0..1_000, 7), (1_000..2_000, 8)]), false),
            (
                "something behind a hole",
                segment(&[(0..1_000, 7), (500_000..500_001, 7)]),
                false,
            ),
            (
                "something behind the fork",
                segment(&[(0..1_000, 7), (FORK..FORK + 1, 9)]),
                false,
            ),
        ] {
            let paths = ["child", "parent"].map(|name| dir.path().join(name));
            std::fs::write(&paths[0], child).unwrap();
            std::fs::write(&paths[1], &parent).unwrap();
            assert_eq!(
                is_incomplete(&paths[0], &paths[1], FORK as u64).unwrap(),
                expected,
                "{what}"
            );
        }
        let paths = ["child", "parent"].map(|name| dir.path().join(name));
        std::fs::write(&paths[0], segment(&[(0..1_000, 7)])).unwrap();
        std::fs::write(&paths[1], segment(&[(0..1_000, 7)])).unwrap();
        assert!(
            !is_incomplete(&paths[0], &paths[1], FORK as u64).unwrap(),
            "the parent has no more"
        );
        let gone = dir.path().join("gone");
        let error = is_incomplete(&paths[0], &gone, FORK as u64).unwrap_err();
        assert!(!skip_unreadable(&gone, &error), "what cannot be compared stays");
    }
}
