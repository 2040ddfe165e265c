//! Finds the damage that a base backup overlooks. It skips the checksum of a page whose header says that it is new or has just been
//! changed, and it cannot miss a page or a file.

use super::other_copies::{Comparison, Differences};
use super::status_logs::PAGES_PER_FILE;
use crate::{Postgres, PostgresError, Session, files};
use matriarch_core::cluster::Endpoint;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How many runs of empty pages are kept for one file.
const MAX_GAPS: usize = 1_000;
/// How many bytes are read at once; a multiple of every block size.
const CHUNK: usize = 1 << 20;
/// The directories of relations, each with the depth at which their files are.
const RELATION_DIRS: [(&str, u32); 3] = [("global", 0), ("base", 1), ("pg_tblspc", 3)];
/// The sizes of a page and of a full file, and a WAL position that no page can exceed.
const LIMITS: &str = "SELECT json_build_array(current_setting('block_size')::int, pg_size_bytes(current_setting('segment_size')), \
    CASE WHEN pg_is_in_recovery() \
    THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) ELSE pg_current_wal_insert_lsn() END - '0/0')";
/// The oldest transaction whose status a query may need.
const OLDEST_XID: &str =
    "SELECT datfrozenxid FROM pg_database WHERE datconnlimit <> -2 ORDER BY age(datfrozenxid) DESC LIMIT 1";

/// A part of a relation's file without data: pages of zeros, or what follows its end. A sound file has such parts too.
pub(super) struct Gap {
    /// Relative to the data directory.
    pub(super) file: String,
    pub(super) bytes: Range<u64>,
}

/// What was read in one file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Pages {
    /// The highest [`page_lsn`].
    newest: u64,
    empty: Vec<Range<u64>>,
    length: u64,
}

impl Pages {
    fn add(&mut self, page: &[u8]) {
        let bytes = self.length..self.length + page.len() as u64;
        self.length = bytes.end;
        if page.iter().any(|byte| *byte != 0) {
            self.newest = self.newest.max(page_lsn(page));
        } else if let Some(last) = self.empty.last_mut().filter(|last| last.end == bytes.start) {
            last.end = bytes.end;
        } else if self.empty.len() < MAX_GAPS {
            self.empty.push(bytes);
        }
    }

    /// A relation continues in another file when one has `full` bytes.
    fn gaps(self, file: &str, full: u64, all: &BTreeSet<String>) -> impl Iterator<Item = Gap> {
        let (relation, segment) = split_segment(file);
        let next = format!("{relation}.{}", segment.unwrap_or(0) + 1);
        let end = if self.length < full {
            Some((file.to_owned(), self.length..full))
        } else {
            (!all.contains(&next)).then_some((next, 0..full))
        };
        let empty = self.empty.into_iter().map(|bytes| (file.to_owned(), bytes));
        empty.chain(end).map(|(file, bytes)| Gap { file, bytes })
    }
}

impl Postgres {
    /// The files with a page that no server can have written, and those that lack what the catalog or the servers at `others` have.
    /// `rate` is in bytes per second.
    pub(super) async fn overlooked_damage(
        &self,
        session: &Session,
        others: &[Endpoint],
        rate: u64,
    ) -> Result<BTreeSet<String>, PostgresError> {
        let limits = || session.measure::<(usize, u64, u64)>("read its WAL position", LIMITS);
        let checkpoint = session.progress().await?;
        let databases = session.database_versions().await?;
        let (block, full, before) = limits().await?;
        let (mut recent, mut gaps) = (Vec::new(), Vec::new());
        let all = self.blocking(relation_files).await?;
        for name in &all {
            let pages = read_pages(self.data_dir().join(name), block, rate).await?;
            if pages.newest > before {
                recent.push((name, pages.newest));
            }
            gaps.extend(pages.gaps(name, full, &all));
        }
        let (_, _, after) = limits().await?;
        recent.retain(|(_, newest)| *newest > after);
        let comparison = Comparison {
            postgres: self,
            before: checkpoint,
            gaps: &gaps,
            block: block as u64,
            rate,
        };
        let (found, error) = match Box::pin(comparison.with(session, others)).await {
            Ok(found) => (found, None),
            Err(why) => (Differences::default(), Some(why)),
        };
        let mut damaged = found.statuses;
        damaged.extend(recent.into_iter().map(|(name, _)| name.clone()));
        let incomplete = BTreeSet::from_iter(found.relations.iter().map(|file| split_segment(file).0));
        let listed = Box::pin(session.damaged_relation_files(&databases, &incomplete)).await;
        let error = listed.map(|files| damaged.extend(files)).err().or(error);
        match error {
            Some(why) if damaged.is_empty() => Err(why),
            _ => Ok(damaged),
        }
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
    let last = if next > FIRST_XID { next - 1 } else { u32::MAX };
    let per_page = 4 * block;
    let per_file = PAGES_PER_FILE * per_page;
    let span = last.wrapping_sub(oldest - oldest % per_file);
    let count = if precedes(last, oldest) {
        0
    } else {
        span / per_file + 1
    };
    (0..count).map(move |index| {
        let number = oldest.wrapping_add(index * per_file) / per_file;
        let pages = if index + 1 < count {
            PAGES_PER_FILE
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
fn relation_files(postgres: &Postgres) -> Result<BTreeSet<String>, PostgresError> {
    let own_version = format!("PG_{}_", postgres.version().major);
    let mut found = BTreeSet::new();
    let mut dirs = Vec::from(RELATION_DIRS.map(|(dir, depth)| (PathBuf::from(dir), depth)));
    while let Some((dir, depth)) = dirs.pop() {
        let names = BTreeSet::from_iter(files::names(&postgres.data_dir().join(&dir))?.unwrap_or_default());
        for name in &names {
            let (number, _) = split_segment(name);
            if depth == 0 && number.parse::<u32>().is_ok() && !names.contains(&format!("{number}_init")) {
                found.insert(dir.join(name).display().to_string());
            } else if depth > 0 && (name.parse::<u32>().is_ok() || name.starts_with(&own_version)) {
                dirs.push((dir.join(name), depth - 1));
            }
        }
    }
    Ok(found)
}

/// The name of a relation's first file, and the number of a further one.
fn split_segment(name: &str) -> (&str, Option<u64>) {
    let numbered = name.rsplit_once('.');
    let numbered = numbered.and_then(|(first, number)| Some((first, number.parse::<u32>().ok()?)));
    numbered.map_or((name, None), |(first, number)| (first, Some(number.into())))
}

/// A file that has just been removed has no pages.
async fn read_pages(path: PathBuf, block: usize, rate: u64) -> Result<Pages, PostgresError> {
    let mut pages = Pages::default();
    loop {
        let (path, offset) = (path.clone(), pages.length);
        let read = move || match read_chunk(&path, offset) {
            Ok(chunk) => {
                chunk.chunks_exact(block).for_each(|page| pages.add(page));
                Ok(pages)
            }
            Err(why) if why.kind() == ErrorKind::NotFound => Ok(pages),
            Err(why) => Err(PostgresError::file("read the file", &path)(why)),
        };
        pages = files::run_blocking(read).await?;
        let bytes = pages.length - offset;
        throttle(bytes, rate).await;
        if bytes < CHUNK as u64 {
            return Ok(pages);
        }
    }
}

fn read_chunk(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let _as_owner = files::as_owner();
    let mut chunk = vec![0; CHUNK];
    let bytes = File::open(path)?.read_at(&mut chunk, offset)?;
    chunk.truncate(bytes);
    Ok(chunk)
}

/// Waits for as long as reading these bytes takes at `rate` bytes per second.
pub(super) async fn throttle(bytes: u64, rate: u64) {
    // The timer cannot wait for less than a millisecond.
    if let pause_ms @ 1.. = bytes * 1_000 / rate.max(1) {
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// The WAL position of a page's last change. It is the highest possible if the page claims to be new, and is not empty.
pub(super) fn page_lsn(page: &[u8]) -> u64 {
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
    fn the_gaps_of_a_file_are_its_empty_pages_and_its_end() {
        let gaps = |file: &str, filled: &[u8]| {
            let mut pages = Pages::default();
            filled.iter().for_each(|byte| pages.add(&[*byte; 16]));
            let all = BTreeSet::from(["1/7.1".to_owned()]);
            let gaps = pages.gaps(file, 80, &all);
            Vec::from_iter(gaps.map(|gap| format!("{} {:?}", gap.file, gap.bytes))).join(", ")
        };
        assert_eq!(gaps("1/7", &[]), "1/7 0..80");
        assert_eq!(gaps("1/7", &[1, 0, 0, 1]), "1/7 16..48, 1/7 64..80");
        assert_eq!(gaps("1/7", &[0, 1, 1, 1, 0]), "1/7 0..16, 1/7 64..80");
        assert_eq!(gaps("1/7.1", &[1; 5]), "1/7.2 0..80");
    }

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
