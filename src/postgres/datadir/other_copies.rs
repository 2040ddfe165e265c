//! Finds the damage that no checksum reveals, by reading the same places in the other members' copies: a page that is zeros or cut off,
//! and a wrong status of a transaction.
//!
//! Copies differ in what each has replayed and written. So a page counts only if it is older than the local checkpoint, a status only if it
//! is older than the checkpoints of all, and a difference only after the other server has replayed what this one had.

use super::pages::{Gap, page_lsn, throttle};
use super::status_logs::{Counters, StatusLog};
use crate::{Postgres, PostgresError, Session, files};
use base64::prelude::{BASE64_STANDARD, Engine};
use matriarch_core::cluster::Endpoint;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The first version with 64-bit offsets of multixacts.
const WIDE_OFFSETS_SINCE: u32 = 19;
/// How long another server may take to replay what this one has.
const CATCH_UP: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(500);
/// How many gaps, and how many files of a [`StatusLog`], one statement reads.
const GAPS_AT_ONCE: usize = 500;
const FILES_AT_ONCE: usize = 16;
/// The highest WAL position of a page that has not been logged yet; the build of a GiST index uses it.
const UNLOGGED_LSN: u64 = 1;
/// How many pages of a gap are read.
const PAGES_PER_GAP: u64 = 128;

/// A checkpoint at a shutdown does not record the oldest prepared transaction.
const PROGRESS: &str = "SELECT json_build_object('redo', redo_lsn - '0/0', 'counters', json_build_object(
    'xid', CASE WHEN oldest_active_xid <> '0' THEN oldest_active_xid::text::int8
        WHEN current_setting('max_prepared_transactions') = '0' THEN split_part(next_xid, ':', 2)::int8 END,
    'multixact', next_multixact_id::text::int8, 'member', next_multi_offset::text::int8),
    'applied', CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0')
  FROM pg_control_checkpoint()";

/// How far a server is.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct Progress {
    /// Every change before this WAL position is in its files.
    redo: u64,
    counters: Counters,
    /// It has made every change before this WAL position.
    applied: u64,
}

impl Session {
    pub(super) async fn progress(&self) -> Result<Progress, PostgresError> {
        self.measure("read its last checkpoint", PROGRESS).await
    }
}

/// What was found in the local copy.
pub(super) struct Comparison<'a> {
    pub(super) postgres: &'a Postgres,
    /// From before the files were read.
    pub(super) before: Progress,
    pub(super) gaps: &'a [Gap],
    pub(super) block: u64,
    /// Bytes per second.
    pub(super) rate: u64,
}

/// Files, relative to the data directory.
#[derive(Default)]
pub(super) struct Differences {
    /// Each lacks a page that another copy has. It may be a leftover that belongs to no relation.
    pub(super) relations: BTreeSet<String>,
    pub(super) statuses: BTreeSet<String>,
}

impl Comparison<'_> {
    /// # Errors
    /// None of the other servers responds, or one stops responding.
    pub(super) async fn with(
        &self,
        session: &Session,
        others: &[Endpoint],
    ) -> Result<Differences, PostgresError> {
        let (mut copies, mut error) = (Vec::new(), None);
        for other in others {
            match self.progress_of(other).await {
                Ok(progress) => copies.push((other, progress)),
                Err(why) => error = Some(why),
            }
        }
        if copies.is_empty() {
            return error.map_or_else(|| Ok(Differences::default()), Err);
        }
        let found = self.differences(&copies).await?;
        if found.relations.is_empty() && found.statuses.is_empty() {
            return Ok(found);
        }
        // This server may have removed what the others have yet to remove.
        let applied = session.progress().await?.applied;
        let mut current = Vec::new();
        for (other, _) in copies {
            if let Ok(progress) = tokio::time::timeout(CATCH_UP, self.catch_up(other, applied)).await {
                current.push((other, progress?));
            }
        }
        self.differences(&current).await
    }

    async fn progress_of(&self, other: &Endpoint) -> Result<Progress, PostgresError> {
        self.postgres.read_remote(other, PROGRESS).await
    }

    async fn catch_up(&self, other: &Endpoint, applied: u64) -> Result<Progress, PostgresError> {
        loop {
            let progress = self.progress_of(other).await?;
            if progress.applied >= applied {
                return Ok(progress);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn differences(&self, copies: &[(&Endpoint, Progress)]) -> Result<Differences, PostgresError> {
        let mut found = Differences::default();
        for (other, _) in copies {
            for gaps in self.gaps.chunks(GAPS_AT_ONCE) {
                found.relations.extend(self.filled_gaps(other, gaps).await?);
            }
        }
        for log in StatusLog::all(self.postgres.version().major >= WIDE_OFFSETS_SINCE) {
            found.statuses.extend(self.wrong_statuses(log, copies).await?);
        }
        Ok(found)
    }

    /// The files in whose gaps the other copy has a page that should be here too.
    async fn filled_gaps(&self, other: &Endpoint, gaps: &[Gap]) -> Result<Vec<String>, PostgresError> {
        let block = self.block;
        let row = |gap: &Gap| {
            let end = gap.bytes.end.min(gap.bytes.start + PAGES_PER_GAP * block);
            format!(
                "({}, {}::int8, {end}::int8)",
                escape_literal(&gap.file),
                gap.bytes.start
            )
        };
        let sql = format!(
            "SELECT coalesce(json_agg(json_build_array(file, encode(pg_read_binary_file(file, page, 8, true), 'base64'))), '[]') \
             FROM (VALUES {}) AS gaps (file, start, stop), \
             generate_series(start, least(stop, coalesce((pg_stat_file(file, true)).size, 0)) - 1, {block}) AS page",
            Vec::from_iter(gaps.iter().map(row)).join(", ")
        );
        let pages: Vec<(String, Option<String>)> = self.postgres.read_remote(other, &sql).await?;
        let is_old =
            |head: Option<&str>| (UNLOGGED_LSN + 1..=self.before.redo).contains(&page_lsn(&decoded(head)));
        let old = pages.into_iter().filter(|(_, head)| is_old(head.as_deref()));
        Ok(old.map(|(file, _)| file).collect())
    }

    async fn wrong_statuses(
        &self,
        log: StatusLog,
        copies: &[(&Endpoint, Progress)],
    ) -> Result<Vec<String>, PostgresError> {
        let settled = |name: &str| {
            let all = copies.iter().map(|(_, it)| it).chain([&self.before]);
            all.map(|it| log.settled_bytes(name, it.counters, self.block))
                .min()
        };
        let list = format!(
            "SELECT coalesce(json_agg(name), '[]') FROM pg_ls_dir('{}', true, false) AS name",
            log.dir
        );
        // A file that no other copy has cannot be contradicted.
        let mut names = BTreeSet::new();
        for (other, _) in copies {
            names.extend(self.postgres.read_remote::<Vec<String>>(other, &list).await?);
        }
        let files = names.iter().filter_map(|name| {
            let bytes = settled(name).filter(|bytes| *bytes > 0)?;
            Some((format!("{}/{name}", log.dir), bytes))
        });
        let mut wrong = Vec::new();
        for batch in Vec::from_iter(files).chunks(FILES_AT_ONCE) {
            let mut theirs = Vec::new();
            for (other, _) in copies {
                theirs.push(self.beginnings(other, batch).await?);
            }
            for (file, bytes) in batch {
                let theirs = Vec::from_iter(
                    theirs
                        .iter()
                        .map(|all| decoded(all.get(file).and_then(Option::as_deref))),
                );
                let path = self.postgres.data_dir().join(file);
                let is_wrong =
                    move || Ok(log.is_outvoted(&files::read_bytes(&path)?.unwrap_or_default(), &theirs));
                if files::run_blocking(is_wrong).await? {
                    wrong.push(file.clone());
                }
                throttle(*bytes, self.rate).await;
            }
        }
        Ok(wrong)
    }

    /// The first bytes of each file in Base64; `None` if it does not exist.
    async fn beginnings(
        &self,
        other: &Endpoint,
        files: &[(String, u64)],
    ) -> Result<BTreeMap<String, Option<String>>, PostgresError> {
        let row = |(file, bytes): &(String, u64)| format!("({}, {bytes})", escape_literal(file));
        let sql = format!(
            "SELECT json_object_agg(file, translate(encode(pg_read_binary_file(file, 0, bytes, true), 'base64'), chr(10), '')) \
             FROM (VALUES {}) AS files (file, bytes)",
            Vec::from_iter(files.iter().map(row)).join(", ")
        );
        self.postgres.read_remote(other, &sql).await
    }
}

fn decoded(base64: Option<&str>) -> Vec<u8> {
    BASE64_STANDARD
        .decode(base64.unwrap_or_default())
        .unwrap_or_default()
}
