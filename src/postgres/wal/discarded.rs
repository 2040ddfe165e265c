//! Keeps a copy of the WAL that a rewind or a reinitialization discards, bounded by size and age.
//!
//! Each copy is a directory `<timeline>-<end of WAL>` in `<data_dir>.discarded-wal`. Where nothing can be created beside the data
//! directory, they are in `discarded-wal` in the daemon's own directory: pg_rewind would remove them from the data directory.

use super::end::{first_present, segment_name};
use super::segments::Segments;
use crate::{ClusterHistory, DataDir, Postgres, PostgresError, files};
use matriarch_base::clock;
use matriarch_core::cluster::{Lsn, Timeline, WalEnd};
use matriarch_wal::{Reader, Record};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const NAME: &str = "discarded-wal";
/// Size limit of all copies together, bytes.
const MAX_BYTES: u64 = 1 << 30;
/// They also take at most this part of the space that would be free without them.
const FREE_SPACE_DIVISOR: u64 = 4;
/// Age at which a copy is removed, seconds.
const MAX_AGE_S: u64 = 7 * 24 * 3600;

/// What was kept.
#[derive(Debug)]
pub struct KeptWal {
    /// The directory.
    pub dir: PathBuf,
    /// The first position that the cluster lacks; `None` if the WAL is not known to differ, and is kept from its last checkpoint on.
    pub departure: Option<Lsn>,
    /// The end of the WAL.
    pub end: WalEnd,
    /// Commit records from the departure or the checkpoint on.
    pub commits: u64,
    /// The number of segments that were kept, and of those that are discarded.
    pub segments: (usize, usize),
    /// The WAL since the departure that is no longer in pg_wal, bytes.
    pub missing: u64,
}

/// The copies of one server.
#[derive(Clone)]
pub struct DiscardedWal {
    postgres: Postgres,
    daemon_dir: PathBuf,
}

/// A directory of copies.
struct Store {
    dir: PathBuf,
    /// Whether it belongs to the owner of the data directory, and is accessed as that user.
    is_owners: bool,
}

impl DiscardedWal {
    /// `daemon_dir`: a directory that only the daemon writes to.
    pub fn new(postgres: Postgres, daemon_dir: PathBuf) -> Self {
        Self { postgres, daemon_dir }
    }

    /// Copies the WAL of the stopped server that is not part of `history`; `None` if there is none.
    pub async fn keep(&self, history: &ClusterHistory) -> Result<Option<KeptWal>, PostgresError> {
        let wal = self.postgres.wal();
        let DataDir::Present(control) = self.postgres.inspect().await? else {
            return Ok(None);
        };
        // Its own WAL was kept before the rewind. What it has now is the primary's.
        let label = files::read(&self.postgres.data_dir().join("backup_label"))?;
        if label.is_some_and(|label| label.contains("BACKUP METHOD: pg_rewind")) {
            return Ok(None);
        }
        let Some(end) = wal.end(None).await? else {
            return Ok(None);
        };
        let mut own = wal.ancestors(end.timeline)?;
        own.push((end.timeline, end.lsn));
        let departure = history.departure(&own);
        let present = wal.segments(control.segment)?;
        let size = control.segment;
        let mut from = departure.unwrap_or(control.redo).0;
        let mut names = Vec::new();
        let mut commits = 0;
        for (timeline, until) in own {
            if until.0 <= from {
                continue;
            }
            let is_discarded =
                |(of, at): &&(Timeline, u64)| *of == timeline && at + size > from && *at < until.0;
            let starts: BTreeSet<u64> = present.iter().filter(is_discarded).map(|(_, at)| *at).collect();
            if let Some(start) = first_present(&starts, from, size) {
                let count = |record: &Record<'_>| {
                    commits += u64::from(record.transaction_end().is_some_and(|end| end.is_commit));
                    ControlFlow::Continue(())
                };
                let segments = Segments {
                    dir: &wal.dir(),
                    timeline,
                };
                segments
                    .read(&mut Reader::after(start, size), until.0, count)
                    .await?;
            }
            names.extend(starts.iter().map(|at| segment_name(timeline, *at, size)));
            from = until.0;
        }
        if names.is_empty() {
            return Ok(None);
        }
        let this = self.clone();
        let discarded = names.len();
        let (dir, kept) =
            files::run_blocking(move || this.copy(end, &names, size, departure.is_some())).await?;
        Ok(Some(KeptWal {
            dir,
            departure,
            end,
            commits,
            segments: (kept, discarded),
            missing: departure.map_or(0, |from| {
                from.behind(end.lsn).saturating_sub(discarded as u64 * size)
            }),
        }))
    }

    /// Removes the copies that are too old; blocking.
    pub fn expire(&self) {
        let now_s = clock::wall_ms() / 1_000;
        for store in self.stores() {
            let _as_owner = store.is_owners.then(files::as_owner);
            let is_old = |copy: &Saved| now_s.saturating_sub(copy.made_s) > MAX_AGE_S;
            store
                .copies()
                .into_iter()
                .filter(is_old)
                .for_each(|copy| copy.remove("expired"));
        }
    }

    /// Copies as many of these segments as may be kept, oldest first, and the history files. Returns the directory and the number
    /// of segments.
    fn copy(
        &self,
        end: WalEnd,
        names: &[String],
        size: u64,
        has_diverged: bool,
    ) -> Result<(PathBuf, usize), PostgresError> {
        let [beside, fallback] = self.stores();
        let is_fixed = files::cannot_be_renamed(&self.postgres.setup().real_data_dir());
        let store = if is_fixed { fallback } else { beside };
        if store.is_owners {
            files::make_private_dir(&store.dir, self.postgres.owner())?;
        }
        let dir = store
            .dir
            .join(format!("{:08X}-{:016X}", end.timeline.0, end.lsn.0));
        let failed = |why| PostgresError::file("keep the discarded WAL", &dir)(why);
        let kept = store
            .prepare(&dir, names.len(), size, has_diverged)
            .map_err(failed)?;
        let source = self.postgres.wal().dir();
        let mut histories = files::names(&source)?.unwrap_or_default();
        histories.retain(|name| name.ends_with(".history"));
        for name in names.iter().take(kept).chain(&histories) {
            store
                .copy_file(&source.join(name), &dir.join(name))
                .map_err(failed)?;
        }
        let _as_owner = store.is_owners.then(files::as_owner);
        for made in [&dir, &store.dir] {
            File::open(made)
                .and_then(|made| made.sync_all())
                .map_err(failed)?;
        }
        Ok((dir, kept))
    }

    fn stores(&self) -> [Store; 2] {
        let beside = files::with_suffix(&self.postgres.setup().real_data_dir(), &format!(".{NAME}"));
        [(beside, true), (self.daemon_dir.join(NAME), false)].map(|(dir, is_owners)| Store { dir, is_owners })
    }
}

/// One directory of kept WAL.
struct Saved {
    dir: PathBuf,
    /// When it was last changed, seconds since 1970.
    made_s: u64,
}

impl Saved {
    fn bytes(&self) -> u64 {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }

    fn remove(&self, why: &str) {
        match fs::remove_dir_all(&self.dir) {
            Ok(()) => tracing::info!("removed the discarded WAL in {}: {why}", self.dir.display()),
            Err(error) => tracing::debug!("could not remove {}: {error}", self.dir.display()),
        }
    }
}

impl Store {
    /// The copies, oldest first.
    fn copies(&self) -> Vec<Saved> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let saved = |entry: fs::DirEntry| {
            let made_s = u64::try_from(entry.metadata().ok()?.mtime()).ok()?;
            Some(Saved {
                dir: entry.path(),
                made_s,
            })
        };
        let mut copies: Vec<Saved> = entries.filter_map(saved).collect();
        copies.sort_by_key(|copy| copy.made_s);
        copies
    }

    /// Creates `dir`, and makes room for `wanted` segments of `size` bytes by removing the oldest copies. Returns how many fit.
    /// WAL that is not known to have diverged only uses the remaining room, because the cluster probably has it too.
    fn prepare(&self, dir: &Path, wanted: usize, size: u64, has_diverged: bool) -> io::Result<usize> {
        let _as_owner = self.is_owners.then(files::as_owner);
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let stat = nix::sys::statvfs::statvfs(dir)?;
        let mut copies = self.copies();
        let free = stat.blocks_available().saturating_mul(stat.fragment_size());
        let without = free.saturating_add(copies.iter().map(Saved::bytes).sum());
        let limit = MAX_BYTES.min(without / FREE_SPACE_DIVISOR);
        // An earlier attempt on the same WAL is overwritten.
        copies.retain(|copy| copy.dir != dir);
        let mut used: u64 = copies.iter().map(Saved::bytes).sum();
        let room = if has_diverged {
            limit
        } else {
            limit.saturating_sub(used)
        };
        let fit = (room / size.max(1)).min(wanted as u64);
        for copy in &copies {
            if fit > 0 && used + fit * size > limit {
                used = used.saturating_sub(copy.bytes());
                copy.remove("the space is needed to save more recently discarded WAL");
            }
        }
        usize::try_from(fit).map_err(io::Error::other)
    }

    fn copy_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        let as_owner = files::as_owner();
        let mut source = File::open(from)?;
        if !self.is_owners {
            drop(as_owner);
        }
        let mut target = File::create(to)?;
        io::copy(&mut source, &mut target)?;
        target.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::cluster::Fork;

    #[test]
    fn the_divergence_point_is_the_first_position_outside_the_history() {
        let mut history = ClusterHistory {
            first: Some(Timeline(2)),
            forks: vec![Fork {
                timeline: Timeline(4),
                parent: Timeline(2),
                switch: Lsn(500),
            }],
            diverged_at: None,
        };
        let departure = |history: &ClusterHistory, own: &[(u32, u64)]| {
            let own: Vec<_> = own.iter().map(|(of, end)| (Timeline(*of), Lsn(*end))).collect();
            history.departure(&own).map(|lsn| lsn.0)
        };
        assert_eq!(departure(&history, &[(1, 100), (2, 600)]), Some(500));
        assert_eq!(departure(&history, &[(1, 100), (2, 400)]), Some(400), "nothing");
        assert_eq!(departure(&history, &[(1, 100), (2, 300), (3, 900)]), Some(300));
        assert_eq!(
            departure(&history, &[(1, 100), (2, 500), (4, 700), (5, 900)]),
            Some(700)
        );
        let follower = [(1, 100), (2, 500), (4, 700)];
        assert_eq!(departure(&history, &follower), None);
        history.diverged_at = Some(Lsn(650));
        assert_eq!(departure(&history, &follower), Some(650));
    }

    #[test]
    fn the_oldest_saved_wal_is_removed_to_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store {
            dir: dir.path().to_owned(),
            is_owners: false,
        };
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        assert_eq!(store.prepare(&old, 1, 1_024, true).unwrap(), 1);
        File::create(old.join("segment")).unwrap().set_len(2_048).unwrap();
        assert_eq!(store.prepare(&new, 1, 1_024, true).unwrap(), 1);
        assert!(store.prepare(&new, usize::MAX, 1_024, false).unwrap() > 0);
        assert!(old.exists());
        let fit = store.prepare(&new, usize::MAX, 1_024, true).unwrap();
        assert!(fit as u64 * 1_024 <= MAX_BYTES && !old.exists());
    }
}
