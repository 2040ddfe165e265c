//! Tells damaged WAL from WAL that ends inside a record.
//!
//! Both look alike to PostgreSQL: recovery ends at the first record that it cannot read, and a promotion then succeeds without
//! the rest. But a standby knows how much it has flushed. Up to that position, undamaged WAL consists of valid records and the
//! beginning of at most one more.

use super::segments::{Ended, Segments};
use crate::{PostgresError, Wal};
use matriarch_core::cluster::{Lsn, Timeline, WalEnd};
use matriarch_wal::Reader;
use std::ops::ControlFlow;
use std::path::PathBuf;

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
        self.verify_replayable(None, end.lsn, Lsn(0)).await
    }

    /// Whether whole records were flushed between `end`, the end of the last valid record, and `received`.
    pub async fn is_damaged(&self, end: WalEnd, received: Lsn) -> Result<bool, PostgresError> {
        if received <= end.lsn {
            return Ok(false);
        }
        let control = self.postgres.control().await?;
        let segments = Segments {
            dir: &self.dir(),
            timeline: end.timeline,
        };
        let mut reader = Reader::at_record(end.lsn.0, control.segment).of_system(control.system_id);
        // Flushed WAL that cannot be read is damaged too.
        let ended = segments.validate(&mut reader, received.0).await;
        Ok(!matches!(ended, Ok(Ended::AtLimit)))
    }

    /// Whether every page of a complete segment is valid, and every record that lies wholly in it.
    /// The segment begins at `start`, and its file is in `dir`.
    pub(super) async fn is_intact(
        &self,
        dir: PathBuf,
        timeline: Timeline,
        start: Lsn,
    ) -> Result<bool, PostgresError> {
        let control = self.postgres.control().await?;
        let mut reader = Reader::after(start.0, control.segment).of_system(control.system_id);
        let segments = Segments { dir: &dir, timeline };
        let ended = segments
            .read_whole(&mut reader, |_| ControlFlow::Continue(()))
            .await?;
        Ok(ended == Ended::AtLimit)
    }
}
