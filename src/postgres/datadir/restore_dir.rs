//! The side directory of a restored copy, and the moves between it and the member's own data. Everything here blocks.
//!
//! Only PostgreSQL's data moves: configuration files, certificates and logs stay where they are.

use super::external_dirs::{ExternalDir, SPACES, WAL, external_dirs, make_links_absolute, repoint_link};
use super::side_dirs::{Purpose, SideDir, location};
use crate::server::processes::kill_orphans;
use crate::{Postgres, PostgresError, Tablespace, files, free_memory_below};
use matriarch_core::cluster::{CopyId, Timeline};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The file that records that the member's former data has been moved here completely, and has not run since.
const KEPT: &str = "kept";
/// The file that describes a copy whose recovery is complete.
pub(crate) const COMPLETE: &str = "complete.json";
const VERSION: &str = "PG_VERSION";
/// The data in a data directory, besides the directories whose names begin with `pg_`.
const DATA: [&str; 7] = [
    VERSION,
    "base",
    "global",
    "backup_label",
    "backup_label.old",
    "tablespace_map",
    "tablespace_map.old",
];

/// The directory of one copy; it need not exist.
#[derive(Clone)]
pub struct CopyDir {
    pub(crate) postgres: Postgres,
    side: SideDir,
}

impl CopyDir {
    /// The place of a copy that can replace the member's data.
    pub fn for_production(postgres: &Postgres, id: CopyId) -> Self {
        Self {
            postgres: postgres.clone(),
            side: postgres.data_dirs().place(Purpose::Restore(id)),
        }
    }

    /// The place of another copy, in `parent` or beside the data directory.
    pub fn within(postgres: &Postgres, parent: Option<&Path>, id: CopyId) -> Self {
        Self {
            postgres: postgres.clone(),
            side: postgres.data_dirs().place_for_reading(id, parent),
        }
    }

    /// The copies on disk; `parent` is `backup.copy_dir`.
    pub fn all(postgres: &Postgres, parent: Option<&Path>) -> Result<Vec<(CopyId, Self)>, PostgresError> {
        let copy = |side: SideDir| match side.purpose() {
            Purpose::Restore(id) => Some((
                id,
                Self {
                    postgres: postgres.clone(),
                    side,
                },
            )),
            _ => None,
        };
        Ok(postgres
            .data_dirs()
            .list(parent)?
            .into_iter()
            .filter_map(copy)
            .collect())
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        self.side.path()
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.side.data()
    }

    /// Its directory, and its external ones.
    pub fn parts(&self) -> Result<Vec<PathBuf>, PostgresError> {
        Ok([vec![self.path().to_owned()], self.side.parts()?].concat())
    }

    /// Whether it has the files of a database cluster, complete or not.
    pub fn has_data(&self) -> Result<bool, PostgresError> {
        files::try_exists(&self.data().join(VERSION))
    }

    /// Whether the member's data was moved here, and has not run since.
    pub fn is_kept(&self) -> Result<bool, PostgresError> {
        files::try_exists(&self.path().join(KEPT))
    }

    /// Whether it lies outside of every directory from which pg_rewind removes files.
    pub fn is_apart(&self) -> Result<bool, PostgresError> {
        self.side.is_apart()
    }

    /// Whether the member's data was moved here, and the member has had none since.
    pub fn is_lent(&self) -> Result<bool, PostgresError> {
        Ok(files::try_exists(&self.path().join("lent"))?
            && !files::try_exists(&self.postgres.data_dir().join(VERSION))?)
    }

    /// Prepares it for a change: nothing runs in it, and it is not marked as complete.
    pub(crate) fn open(&self) -> Result<(), PostgresError> {
        [COMPLETE, KEPT]
            .into_iter()
            .try_for_each(|name| files::remove_file(&self.path().join(name)))?;
        if files::try_exists(&self.data())? {
            files::sync_dir(self.path())?;
            self.end_server()?;
            files::make_private_dir(&self.data().join(SPACES), self.postgres.owner())?;
        }
        Ok(())
    }

    /// Ends what a killed server has left.
    pub(crate) fn end_server(&self) -> Result<(), PostgresError> {
        for _ in 0..500 {
            if !kill_orphans(&self.data()) {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        free_memory_below(self.path());
        // The process ID in this file may belong to another process by now.
        files::remove_file(&self.data().join("postmaster.pid"))
    }

    /// Removes the empty directory that the failed replay of CREATE TABLESPACE has made in a location that the member does not use.
    pub(crate) fn undo_tablespace(&self, place: &Path) -> Result<(), PostgresError> {
        let own = external_dirs(self.postgres.data_dir())?;
        if own.iter().any(|part| files::is_same_path(&part.place, place)) {
            return Ok(());
        }
        let part = ExternalDir::new(format!("{SPACES}/0"), place.to_owned());
        for name in self.postgres.external_dirs().contents(&part, place)? {
            let _as_owner = files::as_owner();
            // It fails unless the directory is empty.
            let _ = std::fs::remove_dir(place.join(name));
        }
        Ok(())
    }

    /// Removes it. Its postmaster must have been stopped.
    pub fn remove(&self) -> Result<(), PostgresError> {
        self.open()?;
        self.side.remove()
    }

    /// Chooses the external directories of a copy that goes into production; `spaces` are the tablespaces of its backup.
    pub(crate) fn layout(&self, spaces: &[Tablespace]) -> Result<Vec<ExternalDir>, PostgresError> {
        let mut known = external_dirs(self.postgres.data_dir())?;
        let wal = known
            .iter()
            .find(|part| part.link == WAL)
            .map(|part| (WAL.to_owned(), part.place.clone()));
        known.extend(external_dirs(&self.data())?);
        let own_place = |(oid, recorded): &Tablespace| {
            let place = known
                .iter()
                .find(|part| part.oid() == Some(*oid))
                .map(|part| location(&part.place));
            (
                format!("{SPACES}/{oid}"),
                place.unwrap_or(Path::new(recorded)).to_owned(),
            )
        };
        let part = |(link, base): (String, PathBuf)| {
            if base.is_dir() {
                Ok(ExternalDir::new(link, base.join(self.side.part_name())))
            } else {
                Err(PostgresError::Misconfigured(format!(
                    "the backup has a tablespace in {}, which does not exist on this node. Hint: create \
                 that directory, owned by PostgreSQL's user",
                    base.display()
                )))
            }
        };
        spaces.iter().map(own_place).chain(wal).map(part).collect()
    }

    /// Moves the stopped member's data here, as the basis of a restore in place.
    pub fn borrow(&self) -> Result<(), PostgresError> {
        if files::try_exists(&self.postgres.data_dir().join(VERSION))? {
            self.remove()?;
        }
        if !self.is_lent()? {
            self.keep()?;
            files::create(&self.path().join("lent"), "", self.postgres.owner())?;
        }
        files::sync_dir(self.path())
    }

    /// Moves the stopped member's data here.
    fn keep(&self) -> Result<(), PostgresError> {
        if self.is_kept()? {
            return Ok(());
        }
        let own = self.postgres.setup().real_data_dir();
        let owner = self.postgres.owner();
        make_links_absolute(&own)?;
        self.create()?;
        self.move_data(&own, &self.data(), Some(&self.side.part_name()))?;
        files::create(&self.path().join(KEPT), "", owner)?;
        files::sync_dir(self.path())
    }

    pub(crate) fn create(&self) -> Result<(), PostgresError> {
        [self.path(), &self.data()]
            .into_iter()
            .try_for_each(|dir| files::make_private_dir(dir, self.postgres.owner()))
    }

    /// Makes this stopped copy the member's data, and moves the member's former data to `keep`.
    ///
    /// # Errors
    /// A file cannot be moved, or the data directory is not on `timeline` afterwards. The call can be repeated.
    pub fn install(&self, keep: &Self, timeline: Timeline) -> Result<(), PostgresError> {
        let own = self.postgres.setup().real_data_dir();
        if self.has_data()? {
            keep.keep()?;
            files::make_private_dir(&self.data().join(SPACES), self.postgres.owner())?;
            for part in external_dirs(&own)? {
                files::remove_file(&own.join(part.link))?;
            }
            self.move_data(&self.data(), &own, None)?;
        }
        match self.postgres.data().control()?.timeline {
            found if found == timeline => Ok(()),
            found => Err(PostgresError::Misconfigured(format!(
                "the data directory is on timeline {found}, and the copy on timeline {timeline} is not \
                 in {}. Hint: mount its file system",
                self.path().display()
            ))),
        }
    }

    /// Moves a database cluster between the data directory and a copy. The links in `from` are not changed, so that an interrupted move
    /// finds its parts again, and a later clone knows the places. Only a complete side has `PG_VERSION`.
    fn move_data(&self, from: &Path, to: &Path, part_name: Option<&str>) -> Result<(), PostgresError> {
        let external = self.postgres.external_dirs();
        let owner = self.postgres.owner();
        let entries = |dir: &Path| {
            let names = files::names(dir)?.unwrap_or_default().into_iter();
            let is_linked_part =
                |name: &String| (name == WAL || dir.ends_with(SPACES)) && dir.join(name).is_symlink();
            Ok::<Vec<String>, PostgresError>(names.filter(|name| !is_linked_part(name)).collect())
        };
        let mut names = entries(from)?;
        names.retain(|name| {
            DATA.contains(&name.as_str())
                || (name.starts_with("pg_")
                    && ![SPACES, "pg_log"].contains(&name.as_str())
                    && from.join(name).is_dir())
        });
        let (version, names): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name == VERSION);
        if part_name.is_some() {
            files::move_all(&version, from, to)?;
        }
        if !to.join(SPACES).is_dir() {
            files::make_private_dir(&to.join(SPACES), owner)?;
        }
        for part in external_dirs(from)? {
            let base = location(&part.place);
            let place = part_name.map_or(base.to_owned(), |name| base.join(name));
            if part_name.is_some() {
                files::make_private_dir(&place, owner)?;
            }
            external.move_part(&part, &part.place, &place)?;
            // Recovery has emptied a tablespace that was dropped, but could not remove its link.
            if !external.contents(&part, &place)?.is_empty() {
                repoint_link(to, &part, &place)?;
            }
        }
        files::move_all(
            &entries(&from.join(SPACES))?,
            &from.join(SPACES),
            &to.join(SPACES),
        )?;
        files::move_all(&names, from, to)?;
        files::move_all(if part_name.is_none() { &version } else { &[] }, from, to)
    }
}
