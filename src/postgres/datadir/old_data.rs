//! Moves the data directory aside instead of removing it, and removes what was moved aside. Everything here blocks.

use super::contents::MARKER;
use super::external_dirs::{SPACES, make_links_absolute};
use super::side_dirs::{DataDirs, Purpose, SideDir, own_entries};
use crate::{Postgres, PostgresError, files};
use std::path::PathBuf;

/// The data directories that were moved aside: `<data_dir>.moved-<n>`.
pub struct OldData {
    pub(crate) postgres: Postgres,
}

impl OldData {
    /// Moves the data directory aside, or what an interrupted rewind left of it. Returns the newest directory of old data,
    /// which may be from an earlier attempt.
    pub fn move_aside(&self) -> Result<Option<PathBuf>, PostgresError> {
        let dir = self.postgres.setup().real_data_dir();
        let dirs = self.dirs();
        let rewinding = dirs.place(Purpose::Rewinding);
        let external_dirs = self.postgres.external_dirs();
        let next_to = |old: &_| {
            make_links_absolute(old)?;
            let last = self
                .last_number(Purpose::Moved)?
                .max(self.last_number(Purpose::Removing)?)
                .max(external_dirs.last_number(old)?);
            Ok::<_, PostgresError>(dirs.place(Purpose::Moved(last + 1)))
        };
        // The directory of an interrupted rewind may hold the only copy of some data, unless a data directory exists.
        if !own_entries(&dir)?.is_empty() {
            files::remove_tree(rewinding.path())?;
            next_to(dir.as_path())?.take_data_dir(self.postgres.owner())?;
        } else if files::exists(rewinding.path()) {
            files::rename(rewinding.path(), next_to(rewinding.path())?.path())?;
        }
        // Also completes an interrupted attempt. The newest directory comes first: it owns the external directories.
        for (_, moved) in self.numbered(Purpose::Moved)?.into_iter().rev() {
            external_dirs.move_aside(moved.path(), moved.purpose())?;
        }
        self.newest()
    }

    /// Removes all directories that were moved aside; call it when a complete copy is on disk.
    pub fn discard_all(&self) -> Result<(), PostgresError> {
        // Its error is repeated below.
        let _ = self.finish_removals();
        for (number, moved) in self.numbered(Purpose::Moved)? {
            crate::server::shared_memory::free(moved.path());
            files::rename(moved.path(), self.dirs().place(Purpose::Removing(number)).path())?;
        }
        self.finish_removals()
    }

    /// Renames all directories that were moved aside, so that no later copy removes them. Returns their new paths.
    pub fn keep_all(&self) -> Result<Vec<PathBuf>, PostgresError> {
        let keep = |aside: PathBuf| {
            let kept = self
                .dirs()
                .place(Purpose::Kept(self.last_number(Purpose::Kept)? + 1));
            files::rename(&aside, kept.path()).map(|()| kept.path().to_owned())
        };
        self.all()?.into_iter().map(keep).collect()
    }

    /// Frees the disk space of old data before a copy exists. Keeps the links to its external directories and the marker
    /// that names its cluster.
    pub fn remove_contents(&self) -> Result<(), PostgresError> {
        for (_, moved) in self.numbered(Purpose::Moved)? {
            moved.remove_parts()?;
            for name in files::names(moved.path())?.unwrap_or_default() {
                let path = moved.path().join(&name);
                if !(path.is_symlink() || name == MARKER || name == SPACES) {
                    files::remove(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Continues interrupted removals. One that fails does not prevent the others.
    pub fn finish_removals(&self) -> Result<(), PostgresError> {
        let mut result = Ok(());
        for (_, doomed) in self.numbered(Purpose::Removing)? {
            result = result.and(doomed.remove().and_then(|()| files::sync_parent(doomed.path())));
        }
        result
    }

    /// Moves a database cluster whose creation failed to `<data_dir>.failed`, replacing an older one there.
    pub fn remove_own_failed_bootstrap(&self) -> Result<(), PostgresError> {
        let dir = self.postgres.setup().real_data_dir();
        if files::names(&dir)?.is_none_or(|names| names.is_empty()) {
            return Ok(());
        }
        let failed = self.dirs().place(Purpose::Failed);
        failed.remove()?;
        self.postgres.external_dirs().move_aside(&dir, Purpose::Failed)?;
        failed.take_data_dir(self.postgres.owner())
    }

    /// All directories that were moved aside, oldest first.
    pub(crate) fn all(&self) -> Result<Vec<PathBuf>, PostgresError> {
        let moved = self.numbered(Purpose::Moved)?.into_iter();
        Ok(moved.map(|(_, dir)| dir.path().to_owned()).collect())
    }

    /// The newest of them.
    pub(super) fn newest(&self) -> Result<Option<PathBuf>, PostgresError> {
        Ok(self.all()?.pop())
    }

    fn dirs(&self) -> DataDirs {
        self.postgres.data_dirs()
    }

    /// The directories of a purpose that has a number, in ascending order.
    fn numbered(&self, purpose: fn(u32) -> Purpose) -> Result<Vec<(u32, SideDir)>, PostgresError> {
        let with_number = |dir: SideDir| match dir.purpose() {
            Purpose::Moved(number) | Purpose::Removing(number) | Purpose::Kept(number) => {
                (dir.purpose() == purpose(number)).then_some((number, dir))
            }
            _ => None,
        };
        let mut found: Vec<_> = self
            .dirs()
            .list(None)?
            .into_iter()
            .filter_map(with_number)
            .collect();
        found.sort_by_key(|(number, _)| *number);
        Ok(found)
    }

    fn last_number(&self, purpose: fn(u32) -> Purpose) -> Result<u32, PostgresError> {
        Ok(self.numbered(purpose)?.last().map_or(0, |(number, _)| *number))
    }
}
