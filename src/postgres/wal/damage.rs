//! Tells damaged WAL from WAL that ends inside a record.
//!
//! Both look alike to PostgreSQL: recovery ends at the first record that it cannot read, and a promotion then succeeds without
//! the rest. But a standby knows how much it has flushed. If the first unreadable record lies wholly before that position, it is
//! damaged.

use super::end::{Record, header_size, segment_name, waldump};
use crate::run::Program;
use crate::{Control, PostgresError, Wal, files};
use matriarch_core::cluster::{Lsn, Timeline, WalEnd};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Offset of `xlp_rem_len` in a page header: how many bytes of the record that began on an earlier page are left.
const REMAINING_LENGTH: u64 = 16;

/// Why a server does not have the WAL that it should have.
#[derive(Debug, thiserror::Error)]
pub enum MissingWal {
    /// It could not be examined.
    #[error("could not read its WAL: {0}")]
    Unknown(#[from] PostgresError),
    /// No record was found.
    #[error("could not read any record of its WAL")]
    Unreadable,
    /// The valid records end too early.
    #[error("its WAL is damaged or incomplete: valid records end at {end}, but must reach {required}")]
    Short {
        /// End of the last valid record.
        end: Lsn,
        /// The position that it must reach.
        required: Lsn,
    },
}

impl Wal {
    /// Verifies that replay, which has reached `replayed`, can continue to `min` and through every whole record before `received`.
    pub async fn verify_replayable(
        &self,
        replayed: Option<Lsn>,
        min: Lsn,
        received: Lsn,
    ) -> Result<(), MissingWal> {
        let end = self.end(replayed).await?.ok_or(MissingWal::Unreadable)?;
        let required = if self.is_damaged(end, received).await? {
            received
        } else {
            min
        };
        if end.lsn < required {
            return Err(MissingWal::Short {
                end: end.lsn,
                required,
            });
        }
        Ok(())
    }

    /// Verifies that the crash recovery of a stopped primary will reach `end`, which may have been read from a later position than
    /// its checkpoint. This must be known before the start: a server that ends its recovery early writes other records there, and
    /// its standbys overwrite theirs with them.
    pub async fn verify_recoverable(&self, end: WalEnd) -> Result<(), MissingWal> {
        if let Ok(control) = self.postgres.control().await
            && control.timeline == end.timeline
            && control.redo < end.lsn
        {
            let program = waldump(
                &self.dir(),
                end.timeline,
                control.redo.0..end.lsn.0,
                control.segment,
                true,
            );
            if self
                .postgres
                .binaries()
                .watch(program, |_| (), |_| ())
                .await?
                .success
            {
                return Ok(());
            }
        }
        self.verify_replayable(None, end.lsn, Lsn(0)).await
    }

    /// Whether whole records were flushed between `end`, the end of the last valid record, and `received`.
    pub async fn is_damaged(&self, end: WalEnd, received: Lsn) -> Result<bool, PostgresError> {
        if received <= end.lsn {
            return Ok(false);
        }
        let wal = self.clone();
        let read = move || {
            let control = wal.postgres.data().control()?;
            let word = |at| read_word(&wal.dir(), end.timeline, at, &control);
            // Flushed WAL that cannot be read is damaged too.
            Ok(!is_incomplete(&control, end.lsn, received, word).unwrap_or(false))
        };
        files::run_blocking(read).await
    }

    /// Whether every record that lies wholly in a complete segment is valid. The segment begins at `start`, and its file is in `dir`.
    pub(super) async fn is_intact(
        &self,
        dir: PathBuf,
        timeline: Timeline,
        start: Lsn,
    ) -> Result<bool, PostgresError> {
        let control = self.postgres.control().await?;
        let range = start.0..start.0 + control.segment;
        let program = waldump(&dir, timeline, range, control.segment, true);
        let finished = self.postgres.binaries().watch(program, |_| (), |_| ()).await?;
        if finished.success {
            return Ok(true);
        }
        if finished.was_interrupted() {
            return Err(Program::failed("pg_waldump", finished.last_lines));
        }
        // pg_waldump also fails if there is no such record.
        self.postgres
            .blocking(move |_| {
                let word = |at| read_word(&dir, timeline, at, &control);
                Ok(has_no_whole_record(&control, start, word).unwrap_or(false))
            })
            .await
    }
}

/// The 32-bit number at a position of the WAL in `dir`; blocking.
fn read_word(dir: &Path, timeline: Timeline, at: u64, control: &Control) -> io::Result<u64> {
    let path = dir.join(segment_name(timeline, at, control.segment));
    let mut bytes = [0; 4];
    let _as_owner = files::as_owner();
    File::open(path)?.read_exact_at(&mut bytes, at % control.segment.max(1))?;
    Ok(u64::from(u32::from_ne_bytes(bytes)))
}

/// Whether the segment at `start` holds only parts of records that begin or end outside of it.
fn has_no_whole_record(
    control: &Control,
    start: Lsn,
    word: impl Fn(u64) -> io::Result<u64>,
) -> io::Result<bool> {
    let end = Lsn(start.0 + control.segment);
    let rest = Record {
        at: Lsn(start.0 + header_size(start.0, control)),
        length: word(start.0 + REMAINING_LENGTH)?,
        switches: false,
    };
    let first = rest.end(control);
    Ok(first >= end || is_incomplete(control, first, end, word)?)
}

/// Whether the record after `end` continues beyond `received`; `word` reads the 32-bit number at a position.
fn is_incomplete(
    control: &Control,
    end: Lsn,
    received: Lsn,
    word: impl Fn(u64) -> io::Result<u64>,
) -> io::Result<bool> {
    let at = end.0 + header_size(end.0, control);
    if at >= received.0 {
        return Ok(true);
    }
    let length = word(at)?;
    let record = Record {
        at: Lsn(at),
        length,
        switches: false,
    };
    if record.end(control) <= received {
        return Ok(false);
    }
    // The length itself may be damaged. The next page header repeats it.
    let next_page = (at + 1).next_multiple_of(control.page.max(1));
    if next_page + header_size(next_page, control) > received.0 {
        return Ok(true);
    }
    Ok(word(next_page + REMAINING_LENGTH)? + (next_page - at) == length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::end::tests::control;

    #[test]
    fn a_segment_may_hold_no_whole_record() {
        const START: u64 = 0x0200_0000;
        for (what, rest, (length, remaining), expected) in [
            ("the middle of one record", 20 << 20, (0, 0), true),
            (
                "the end of one and the beginning of another",
                24,
                (20 << 20, (20 << 20) - 8128),
                true,
            ),
            ("a small record", 24, (100, 0), false),
            ("zeros", 0, (0, 0), false),
        ] {
            let word = |at| match at - START {
                REMAINING_LENGTH => Ok(rest),
                8208 => Ok(remaining),
                _ => Ok(length),
            };
            assert_eq!(
                has_no_whole_record(&control(), Lsn(START), word).unwrap(),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn only_a_record_that_continues_beyond_the_flushed_wal_is_incomplete() {
        const PAGE: u64 = 0x0200_2000;
        for (what, end, received, (length, remaining), expected) in [
            ("flushed up to the page", PAGE - 64, PAGE, (100, 0), true),
            (
                "flushed two pages of it",
                PAGE - 64,
                PAGE + 8192,
                (20_000, 19_936),
                true,
            ),
            ("begins a page", PAGE - 8192, PAGE, (9_000, 0), true),
            ("whole", PAGE - 64, PAGE + 64, (100, 36), false),
            ("zeroed", PAGE - 64, PAGE, (0, 0), false),
            ("damaged length", PAGE - 64, PAGE + 8192, (1 << 30, 36), false),
        ] {
            let word = |at| {
                Ok(if at == PAGE + REMAINING_LENGTH {
                    remaining
                } else {
                    length
                })
            };
            let found = is_incomplete(&control(), Lsn(end), Lsn(received), word).unwrap();
            assert_eq!(found, expected, "{what}");
        }
    }
}
