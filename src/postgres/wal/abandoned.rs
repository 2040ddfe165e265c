//! Erases the beginning of a record that a promotion has abandoned (`docs/design.md`, section 7).
//!
//! A standby asks for WAL from the segment in which its valid pages end. If these are part of an incomplete record at the fork, it asks the
//! new timeline for a segment that does not exist yet, and is refused.

use super::end::segment_name;
use crate::{PostgresError, Wal, files};
use matriarch_core::cluster::{Lsn, WalEnd};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

/// More than the header of a page and that of a record.
const HEADERS: u64 = 64;

impl Wal {
    /// Makes the WAL of a stopped server end at `fork`, the end of its last complete record, if an incomplete one continues from there to
    /// the end of the segment.
    pub async fn erase_abandoned_record(&self, fork: WalEnd) -> Result<(), PostgresError> {
        let segment = self.postgres.control().await?.segment;
        let at = fork.lsn.0;
        let boundary = (at + 1).next_multiple_of(segment);
        if self.is_damaged(fork, Lsn(boundary)).await? || self.end(Some(fork.lsn)).await? != Some(fork) {
            return Ok(());
        }
        tracing::info!(
            "erasing the incomplete WAL record at {}, where timeline {} was left",
            fork.lsn,
            fork.timeline
        );
        let path = self.dir().join(segment_name(fork.timeline, at, segment));
        files::run_blocking(move || {
            let _as_owner = files::as_owner();
            let zeros = vec![0; HEADERS.min(boundary - at) as usize];
            let erase = || {
                let file = OpenOptions::new().write(true).open(&path)?;
                file.write_all_at(&zeros, at % segment)?;
                file.sync_data()
            };
            erase().map_err(PostgresError::file("erase an incomplete WAL record", &path))
        })
        .await
    }
}
