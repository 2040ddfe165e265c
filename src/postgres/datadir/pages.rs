//! Finds the damage that a base backup overlooks. It skips the checksum of a page whose header says that it is new or has just been
//! changed, and it cannot miss a file.

use crate::{Postgres, PostgresError, Session, files};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How many bytes are read at once; a multiple of every block size.
const CHUNK: usize = 1 << 20;
/// The directories of relations, each with the depth at which their files are.
const RELATION_DIRS: [(&str, u32); 3] = [("global", 0), ("base", 1), ("pg_tblspc", 3)];
/// The block size, and a WAL position that no page can exceed.
const LIMITS: &str = "SELECT json_build_array(current_setting('block_size')::int, CASE WHEN pg_is_in_recovery() \
    THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) ELSE pg_current_wal_insert_lsn() END - '0/0')";
/// The oldest transaction whose status a query may need.
const OLDEST_XID: &str =
    "SELECT datfrozenxid FROM pg_database WHERE datconnlimit <> -2 ORDER BY age(datfrozenxid) DESC LIMIT 1";

impl Postgres {
    /// The files with a page that no server can have written, or else the missing files of relations. `rate` is in bytes per second.
    pub(super) async fn overlooked_damage(
        &self,
        session: &Session,
        rate: u64,
    ) -> Result<BTreeSet<String>, PostgresError> {
        let what = "read its WAL position";
        let (block, before): (usize, u64) = session.measure(what, LIMITS).await?;
        let mut recent = Vec::new();
        for name in self.blocking(relation_files).await? {
            let newest = newest_lsn(self.data_dir().join(&name), block, rate).await?;
            if newest > before {
                recent.push((name, newest));
            }
        }
        let (_, after): (usize, u64) = session.measure(what, LIMITS).await?;
        recent.retain(|(_, newest)| *newest > after);
        if recent.is_empty() {
            return session.missing_relation_files().await;
        }
        Ok(recent
            .iter()
            .map(|(name, _)| name.display().to_string())
            .collect())
    }

    /// Looks for a file of `pg_xact` that is missing or too short: a standby would read zeros instead, and hide committed rows. Returns the
    /// oldest transaction from which on the files are required, and such a file.
    ///
    /// `known` is the last result. Files before it, or before the oldest that exists at the first check, may never have existed, as after
    /// pg_resetwal.
    pub async fn check_commit_log(
        &self,
        session: &Session,
        known: Option<u32>,
    ) -> Result<(u32, Option<String>), PostgresError> {
        let first = self.find_lost_commit_log(session, known).await?;
        if first.1.is_none() {
            return Ok(first);
        }
        // A vacuum may have removed the oldest file after the query.
        self.find_lost_commit_log(session, known).await
    }

    async fn find_lost_commit_log(
        &self,
        session: &Session,
        known: Option<u32>,
    ) -> Result<(u32, Option<String>), PostgresError> {
        let sql = format!(
            "SELECT json_build_array(current_setting('block_size')::int, ({OLDEST_XID})::text::int8)"
        );
        let (block, needed): (u32, u32) = session.measure("read its oldest transaction", &sql).await?;
        let next = self.control().await?.next_xid;
        let find = move |postgres: &Self| {
            let is_short = |file: &CommitLogFile| match postgres.data_dir().join(&file.name).metadata() {
                Ok(meta) => meta.len() < file.bytes,
                Err(why) => why.kind() == ErrorKind::NotFound,
            };
            let present = || commit_log_files(needed, next, block).find(|file| !is_short(file));
            let from = known.or_else(|| Some(present()?.first_xid));
            let oldest = from.filter(|xid| precedes(needed, *xid)).unwrap_or(needed);
            let lost = commit_log_files(oldest, next, block).find(is_short);
            Ok::<_, PostgresError>((oldest, lost.map(|file| file.name)))
        };
        self.blocking(find).await
    }
}

struct CommitLogFile {
    /// Relative to the data directory.
    name: String,
    first_xid: u32,
    /// Its least size.
    bytes: u64,
}

/// Transaction IDs wrap around.
fn precedes(one: u32, other: u32) -> bool {
    one.wrapping_sub(other).cast_signed() < 0
}

/// The files that a checkpoint has written for the transactions from `oldest` to before `next`.
fn commit_log_files(oldest: u32, next: u32, block: u32) -> impl Iterator<Item = CommitLogFile> {
    const FIRST_XID: u32 = 3;
    const PAGES: u32 = 32;
    let last = if next > FIRST_XID { next - 1 } else { u32::MAX };
    let per_page = 4 * block;
    let per_file = PAGES * per_page;
    let span = last.wrapping_sub(oldest - oldest % per_file);
    let count = if precedes(last, oldest) {
        0
    } else {
        span / per_file + 1
    };
    (0..count).map(move |index| {
        let number = oldest.wrapping_add(index * per_file) / per_file;
        let pages = if index + 1 < count {
            PAGES
        } else {
            last % per_file / per_page + 1
        };
        CommitLogFile {
            name: format!("pg_xact/{number:04X}"),
            first_xid: number * per_file,
            bytes: u64::from(pages * block),
        }
    })
}

/// The main forks of the logged relations, relative to the data directory; blocking.
fn relation_files(postgres: &Postgres) -> Result<Vec<PathBuf>, PostgresError> {
    let own_version = format!("PG_{}_", postgres.version().major);
    let mut found = Vec::new();
    let mut dirs = Vec::from(RELATION_DIRS.map(|(dir, depth)| (PathBuf::from(dir), depth)));
    while let Some((dir, depth)) = dirs.pop() {
        let names = BTreeSet::from_iter(files::names(&postgres.data_dir().join(&dir))?.unwrap_or_default());
        for name in &names {
            let (number, segment) = name.split_once('.').unwrap_or((name, "0"));
            let is_numbered = number.parse::<u32>().is_ok() && segment.parse::<u32>().is_ok();
            if depth == 0 && is_numbered && !names.contains(&format!("{number}_init")) {
                found.push(dir.join(name));
            } else if depth > 0 && (name.parse::<u32>().is_ok() || name.starts_with(&own_version)) {
                dirs.push((dir.join(name), depth - 1));
            }
        }
    }
    Ok(found)
}

/// The highest [`page_lsn`] of a file. One that has just been removed has none.
async fn newest_lsn(path: PathBuf, block: usize, rate: u64) -> Result<u64, PostgresError> {
    let (mut newest, mut offset) = (0, 0);
    loop {
        let path = path.clone();
        let read = move || match read_chunk(&path, offset, block) {
            Err(why) if why.kind() == ErrorKind::NotFound => Ok((0, 0)),
            read => read.map_err(PostgresError::file("read the file", &path)),
        };
        let (bytes, lsn) = files::run_blocking(read).await?;
        newest = newest.max(lsn);
        offset += bytes as u64;
        // The timer cannot wait for less than a millisecond.
        if let pause_ms @ 1.. = bytes as u64 * 1_000 / rate.max(1) {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        if bytes < CHUNK {
            return Ok(newest);
        }
    }
}

/// How many bytes were read, and the highest [`page_lsn`] in them.
fn read_chunk(path: &Path, offset: u64, block: usize) -> io::Result<(usize, u64)> {
    let _as_owner = files::as_owner();
    let mut chunk = vec![0; CHUNK];
    let bytes = File::open(path)?.read_at(&mut chunk, offset)?;
    chunk.truncate(bytes);
    Ok((bytes, chunk.chunks_exact(block).map(page_lsn).max().unwrap_or(0)))
}

/// The WAL position of a page's last change. It is the highest possible if the page claims to be new, and is not empty.
fn page_lsn(page: &[u8]) -> u64 {
    match *page {
        [_, _, _, _, _, _, _, _, _, _, _, _, _, _, 0, 0, ..] if page.iter().any(|byte| *byte != 0) => {
            u64::MAX
        }
        [a, b, c, d, e, f, g, h, ..] => {
            u64::from(u32::from_ne_bytes([a, b, c, d])) << 32 | u64::from(u32::from_ne_bytes([e, f, g, h]))
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_log_is_needed_from_the_oldest_transaction_to_the_checkpoint() {
        const FILE: u32 = 1 << 20;
        for (oldest, next, expected) in [
            (700, 730, "0000:1"),
            (700, 700, ""),
            (900, 700, ""),
            (FILE - 1, FILE, "0000:32"),
            (FILE - 1, 2 * FILE + 32_769, "0000:32 0001:32 0002:2"),
            (u32::MAX - 5, 3, "0FFF:32"),
            (u32::MAX - 5, 4, "0FFF:32 0000:1"),
        ] {
            let files = commit_log_files(oldest, next, 8_192);
            let files = files.map(|it| format!("{}:{}", it.name.replace("pg_xact/", ""), it.bytes / 8_192));
            assert_eq!(Vec::from_iter(files).join(" "), expected, "{oldest} to {next}");
        }
    }
}
