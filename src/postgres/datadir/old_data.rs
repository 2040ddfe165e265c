//! Moves data directories aside instead of removing them, and removes those that were moved aside.

use super::contents::MARKER;
use super::external_dirs::{SPACES, make_links_absolute};
use crate::files::Owner;
use crate::{Postgres, PostgresError, files};
use std::path::{Path, PathBuf};

const MOVED: &str = ".moved-";
/// Suffix of a directory whose removal has begun, so that an interrupted removal can be continued.
const REMOVED: &str = ".removed-";
/// Suffix of a directory that only an operator removes.
const KEPT: &str = ".kept-";
const FAILED: &str = ".failed";

/// Whether a name in a data directory is no part of the database cluster: one of Matriarch's own, or `lost+found`.
pub(crate) fn is_ours(name: &str) -> bool {
    let numbered = [MOVED, REMOVED, KEPT].into_iter().any(|mark| {
        name.rsplit_once(mark)
            .is_some_and(|(_, number)| number.parse::<u32>().is_ok())
    });
    numbered
        || name.ends_with(".matriarch-new")
        || name.ends_with(FAILED)
        || name == "lost+found"
        || name == crate::backup::COPIES_INSIDE
}

/// The data directories that were moved aside: `<data_dir>.moved-<n>`.
pub struct OldData {
    pub(crate) postgres: Postgres,
}

impl OldData {
    /// Moves the data directory aside, or what an interrupted rewind left of it. Returns the newest directory of old data,
    /// which may be from an earlier attempt.
    pub fn move_aside(&self) -> Result<Option<PathBuf>, PostgresError> {
        let dir = &self.postgres.setup().real_data_dir();
        let rewinding = files::with_suffix(dir, ".rewinding");
        let filled = files::names(dir)?.is_some_and(|names| names.iter().any(|name| !is_ours(name)));
        // The directory of an interrupted rewind may hold the only copy of some data, unless a data directory exists.
        let old = if filled {
            files::remove_tree(&rewinding)?;
            Some(dir)
        } else {
            Some(&rewinding).filter(|dir| files::exists(dir))
        };
        let external_dirs = self.postgres.external_dirs();
        if let Some(old) = old {
            make_links_absolute(old)?;
            let last = self.numbers(MOVED)?.last().copied().unwrap_or_default();
            let aside = self.path(MOVED, last.max(external_dirs.last_number(old)?) + 1);
            if files::cannot_be_renamed(old) {
                move_contents(old, &aside, self.postgres.owner())?;
            } else {
                files::rename(old, &aside)?;
            }
        }
        // Also completes an interrupted attempt. The newest directory comes first: it owns the external directories.
        for number in self.numbers(MOVED)?.into_iter().rev() {
            external_dirs.move_aside(&self.path(MOVED, number), &format!("{MOVED}{number}"))?;
        }
        self.newest()
    }

    /// Removes a directory that was moved aside.
    pub fn discard(&self, path: &Path) -> Result<(), PostgresError> {
        let mut numbers = self.numbers(MOVED)?.into_iter();
        let Some(number) = numbers.rfind(|number| self.path(MOVED, *number) == path) else {
            return Err(PostgresError::Misconfigured(format!(
                "cannot remove {}: it is not an old data directory moved aside from {}",
                path.display(),
                self.postgres.data_dir().display()
            )));
        };
        crate::server::shared_memory::free(path);
        let doomed = self.path(REMOVED, number);
        self.postgres.external_dirs().remove_data(&doomed)?;
        files::rename(path, &doomed)?;
        self.finish_removals()
    }

    /// Removes all directories that were moved aside; call it when a complete copy exists.
    pub fn discard_all(&self) -> Result<(), PostgresError> {
        let numbers = self.numbers(MOVED)?.into_iter();
        numbers
            .map(|number| self.path(MOVED, number))
            .try_for_each(|path| self.discard(&path))
    }

    /// Renames all directories that were moved aside, so that no later copy removes them. Returns their new paths.
    pub fn keep_all(&self) -> Result<Vec<PathBuf>, PostgresError> {
        let keep = |aside: PathBuf| {
            let kept = self.path(KEPT, self.numbers(KEPT)?.last().map_or(1, |last| last + 1));
            files::rename(&aside, &kept).map(|()| kept)
        };
        self.all()?.into_iter().map(keep).collect()
    }

    /// Frees the disk space of old data before a copy exists. Keeps the links to its external directories and the marker
    /// that names its cluster.
    pub fn hollow(&self) -> Result<(), PostgresError> {
        for aside in self.all()? {
            self.postgres.external_dirs().remove(&aside)?;
            for name in files::names(&aside)?.unwrap_or_default() {
                let path = aside.join(&name);
                if !(path.is_symlink() || name == MARKER || name == SPACES) {
                    files::remove(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Continues interrupted removals.
    pub fn finish_removals(&self) -> Result<(), PostgresError> {
        for number in self.numbers(REMOVED)? {
            let path = self.path(REMOVED, number);
            self.postgres.external_dirs().remove_data(&path)?;
            files::sync_parent(&path)?;
        }
        Ok(())
    }

    /// Moves a database cluster whose creation failed to `<data_dir>.failed`, replacing an older one there.
    pub fn remove_own_failed_bootstrap(&self) -> Result<(), PostgresError> {
        let dir = self.postgres.setup().real_data_dir();
        if files::names(&dir)?.is_none_or(|names| names.is_empty()) {
            return Ok(());
        }
        let fixed = files::cannot_be_renamed(&dir);
        let failed = if fixed {
            dir.join(format!("data{FAILED}"))
        } else {
            files::with_suffix(&dir, FAILED)
        };
        crate::server::shared_memory::free(&failed);
        let external_dirs = self.postgres.external_dirs();
        external_dirs.remove_data(&failed)?;
        external_dirs.move_aside(&dir, FAILED)?;
        if fixed {
            move_contents(&dir, &failed, self.postgres.owner())
        } else {
            files::rename(&dir, &failed)
        }
    }

    /// The path of the directory with this suffix and number.
    fn path(&self, mark: &str, number: u32) -> PathBuf {
        let dir = self.postgres.setup().real_data_dir();
        if files::cannot_be_renamed(&dir) {
            let name = match mark {
                // Base backups of the new data omit names with this prefix.
                KEPT => "pgsql_tmp".into(),
                _ => dir.file_name().unwrap_or_default().to_string_lossy(),
            };
            dir.join(format!("{name}{mark}{number}"))
        } else {
            files::with_suffix(&dir, &format!("{mark}{number}"))
        }
    }

    /// The numbers of the directories with this suffix, in ascending order.
    fn numbers(&self, mark: &str) -> Result<Vec<u32>, PostgresError> {
        let any = self.path(mark, 0);
        let name = any.file_name().unwrap_or_default().to_string_lossy();
        let (Some(home), Some(prefix)) = (any.parent(), name.strip_suffix('0')) else {
            return Ok(Vec::new());
        };
        let names = files::names(home)?.unwrap_or_default();
        let mut numbers: Vec<u32> = names
            .iter()
            .filter_map(|name| name.strip_prefix(prefix)?.parse().ok())
            .collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// All directories that were moved aside, oldest first.
    pub(crate) fn all(&self) -> Result<Vec<PathBuf>, PostgresError> {
        let numbers = self.numbers(MOVED)?.into_iter();
        Ok(numbers.map(|number| self.path(MOVED, number)).collect())
    }

    /// The newest of them.
    pub(super) fn newest(&self) -> Result<Option<PathBuf>, PostgresError> {
        Ok(self.all()?.pop())
    }
}

/// Moves the contents of a directory that cannot be renamed; both are on one file system. `PG_VERSION` goes first, so
/// that no server takes the rest for a database cluster.
fn move_contents(dir: &Path, aside: &Path, owner: Option<Owner>) -> Result<(), PostgresError> {
    files::make_private_dir(aside, owner)?;
    let mut names = files::names(dir)?.unwrap_or_default();
    names.retain(|name| !is_ours(name));
    names.sort_by_key(|name| name != "PG_VERSION");
    files::move_all(&names, dir, aside)
}

#[cfg(test)]
mod tests {
    use super::is_ours;

    #[test]
    fn entries_that_are_not_part_of_a_database_cluster_are_recognized() {
        for name in [
            "data.moved-1",
            "data.removed-2",
            "pgsql_tmp.kept-1",
            "data.matriarch-new",
            "lost+found",
        ] {
            assert!(is_ours(name), "{name}");
        }
        for name in ["PG_VERSION", "base", "data.moved-x", "moved-1"] {
            assert!(!is_ours(name), "{name}");
        }
    }
}
