//! Tells damaged WAL from WAL that ends inside a record.
//!
//! Both look alike to PostgreSQL: recovery ends at the first record that it cannot read, and a promotion then succeeds without
//! the rest. But a standby knows how much it has flushed. If the first unreadable record lies wholly before that position, it is
//! damaged.

use super::wal_end::{Record, header_size, segment_name};
use super::{Control, PostgresError, Wal, files};
use crate::cluster::{Lsn, WalEnd};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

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
        let data = self.postgres.data();
        if let Ok(Ok(control)) = tokio::task::spawn_blocking(move || data.control()).await
            && control.timeline == end.timeline
            && control.redo < end.lsn
        {
            let program = self.waldump(end.timeline, control.redo.0..end.lsn.0, control.segment, true);
            if self
                .postgres
                .programs()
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
            let word = |at: u64| {
                let path = wal.dir().join(segment_name(end.timeline, at, control.segment));
                let (mut bytes, _as_owner) = ([0; 4], files::as_owner());
                File::open(path)?.read_exact_at(&mut bytes, at % control.segment.max(1))?;
                Ok(u64::from(u32::from_ne_bytes(bytes)))
            };
            // Flushed WAL that cannot be read is damaged too.
            Ok(!is_incomplete(&control, end.lsn, received, word).unwrap_or(false))
        };
        let failed = |why| PostgresError::file("read the WAL", &self.dir())(io::Error::other(why));
        tokio::task::spawn_blocking(read).await.map_err(failed)?
    }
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
    use super::super::wal_end::tests::control;
    use super::*;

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
