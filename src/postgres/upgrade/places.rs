//! Where the data of another version lies beside a member's own, and the exchange of the two. Everything here blocks.
//!
//! ```text
//!   <data_dir>.second                                         beside the data directory
//!   <data_dir>/pgsql_tmp.matriarch/data.second                instead, if the data directory is a mount point
//!   <tablespace or WAL directory>/pgsql_tmp.<scope>.second    its other parts
//! ```
//!
//! Every part is on the file system where it will be used, so an exchange only renames. Backups do not copy names that begin with
//! `pgsql_tmp`; pg_rewind removes them.

use crate::backup::COPIES_INSIDE;
use crate::datadir::external_dirs::{
    ExternalDir, WAL, external_dirs, make_links_absolute, mapping, repoint_link,
};
use crate::datadir::old_data::is_ours;
use crate::{Postgres, PostgresError, Tablespace, files, slot_name};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const HIDDEN: &str = "pgsql_tmp.";

/// The directories with one suffix beside a member's data; they need not exist.
#[derive(Clone, Debug)]
pub struct Beside {
    /// The member's data directory.
    main: PathBuf,
    suffix: &'static str,
    /// The name of its subdirectory in tablespace and WAL directories.
    part_name: String,
}

impl Beside {
    /// Those beside this data directory of the cluster `scope`.
    pub fn new(data_dir: &Path, scope: &str, suffix: &'static str) -> Self {
        Self {
            main: std::fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.components().collect()),
            suffix,
            part_name: format!("{HIDDEN}{}{suffix}", slot_name(scope)),
        }
    }

    /// Its data directory.
    pub fn dir(&self) -> PathBuf {
        match files::cannot_be_renamed(&self.main) {
            true => self.main.join(COPIES_INSIDE).join(format!("data{}", self.suffix)),
            false => files::with_suffix(&self.main, self.suffix),
        }
    }

    /// Its counterparts of the member's tablespaces and WAL directory.
    fn parts(&self) -> Result<Vec<ExternalDir>, PostgresError> {
        let part = |own: ExternalDir| ExternalDir::new(own.link, own.place.join(&self.part_name));
        Ok(external_dirs(&self.main)?.into_iter().map(part).collect())
    }

    /// The same for new data. Without the member's own data, its tablespaces and WAL directory are unknown, not absent.
    fn new_parts(&self) -> Result<Vec<ExternalDir>, PostgresError> {
        let (parts, version) = (self.parts()?, self.main.join("PG_VERSION"));
        std::fs::metadata(&version).map_err(PostgresError::file(
            "read the layout of the data directory",
            &version,
        ))?;
        Ok(parts)
    }

    /// Whether it lies outside of every directory from which pg_rewind removes files.
    pub fn is_apart(&self) -> bool {
        !self.dir().starts_with(&self.main) && self.parts().is_ok_and(|parts| parts.is_empty())
    }

    /// The option of initdb and pg_basebackup for its WAL directory, and those of pg_basebackup for a source with these tablespaces.
    pub fn options(&self, source: &[Tablespace]) -> Result<Vec<String>, PostgresError> {
        let option = |part: &ExternalDir| match part.oid() {
            None => Some(format!("--waldir={}", part.place.display())),
            Some(oid) => Some(mapping(
                &source.iter().find(|(known, _)| *known == oid)?.1,
                &part.place.to_string_lossy(),
            )),
        };
        Ok(self.new_parts()?.iter().filter_map(option).collect())
    }

    /// Where another member with these tablespaces keeps the same parts.
    pub fn on_member(&self, spaces: &[Tablespace]) -> Vec<Tablespace> {
        spaces
            .iter()
            .map(|(oid, place)| {
                (
                    *oid,
                    format!("{}/{}", place.trim_end_matches('/'), self.part_name),
                )
            })
            .collect()
    }

    /// Creates its data directory with nothing but the links to its parts.
    pub(super) fn create(&self, postgres: &Postgres) -> Result<(), PostgresError> {
        let (dir, owner) = (self.dir(), postgres.owner());
        files::make_private_dir(&dir, owner)?;
        files::make_private_dir(&dir.join("pg_tblspc"), owner)?;
        for part in self.new_parts()? {
            files::make_private_dir(&part.place, owner)?;
            files::link(&part.place, &dir.join(&part.link))?;
        }
        Ok(())
    }

    /// Moves the parts of `data` here from those of another suffix. It can be repeated.
    pub fn take_parts(&self, data: &Postgres) -> Result<(), PostgresError> {
        for part in external_dirs(data.data_dir())?
            .iter()
            .filter(|part| is_part(&part.place))
        {
            let to = part.place.with_file_name(&self.part_name);
            if to != part.place {
                files::make_private_dir(&to, data.owner())?;
                data.external_dirs().move_part(part, &part.place, &to)?;
                repoint_link(data.data_dir(), part, &to)?;
            }
        }
        Ok(())
    }

    /// Removes its parts, also those that only its own links lead to.
    pub fn remove_parts(&self) -> Result<(), PostgresError> {
        let linked = external_dirs(&self.dir())?
            .into_iter()
            .filter(|part| part.place.ends_with(&self.part_name));
        linked
            .chain(self.parts()?)
            .try_for_each(|part| files::remove_tree(&part.place))
    }
}

fn is_part(place: &Path) -> bool {
    place
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(HIDDEN))
}

/// Two paths that change places, each with its inode before that; one may not exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Swap([(PathBuf, Option<u64>); 2]);

impl Swap {
    fn new(one: PathBuf, other: PathBuf) -> Result<Self, PostgresError> {
        let (first, second) = (inode(&one)?, inode(&other)?);
        Ok(Self([(one, first), (other, second)]))
    }

    /// Carries it out, unless that has happened.
    fn run(&self) -> Result<(), PostgresError> {
        let [(one, first), (other, second)] = &self.0;
        let rename = |from: &Path, to: &Path, flags| {
            renameat2(AT_FDCWD, from, AT_FDCWD, to, flags).map_err(io::Error::from)
        };
        let found = (inode(one)?, inode(other)?);
        let _as_owner = (!files::only_root_can_change(one)).then(files::as_owner);
        match found {
            _ if found == (*second, *first) => Ok(()),
            _ if found != (*first, *second) => Err(io::Error::other(
                "it was replaced, or its file system is not mounted",
            )),
            (_, None) => rename(one, other, RenameFlags::RENAME_NOREPLACE),
            (None, _) => rename(other, one, RenameFlags::RENAME_NOREPLACE),
            _ => rename(one, other, RenameFlags::RENAME_EXCHANGE),
        }
        .map_err(PostgresError::file(
            "exchange it with that of the other major version",
            one,
        ))
    }
}

fn inode(path: &Path) -> Result<Option<u64>, PostgresError> {
    match std::fs::symlink_metadata(path) {
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(None),
        found => found
            .map(|meta| Some(meta.ino()))
            .map_err(PostgresError::file("read its status", path)),
    }
}

/// The renames that exchange the data of two stopped servers. Each stage is on disk before the next begins.
#[derive(Debug, Serialize, Deserialize)]
pub struct Exchange(Vec<Vec<Swap>>);

impl Exchange {
    /// Plans it. The member's links lead to the same places afterwards.
    pub(super) fn plan(main: &Postgres, other: &Postgres) -> Result<Self, PostgresError> {
        let (own, next) = (main.setup().real_data_dir(), other.data_dir());
        let pairs = |one: &Path, another: &Path, names: [Vec<String>; 2]| {
            let names: BTreeSet<String> = names.concat().into_iter().filter(|name| !is_ours(name)).collect();
            names
                .iter()
                .map(|name| Swap::new(one.join(name), another.join(name)))
                .collect::<Result<Vec<_>, _>>()
        };
        make_links_absolute(&own)?;
        let (parts, mut outside) = (external_dirs(next)?, Vec::new());
        for base in external_dirs(&own)? {
            if let Some(part) = parts
                .iter()
                .find(|part| part.link == base.link && part.place.parent() == Some(&base.place))
            {
                let names = [
                    main.external_dirs().contents(&base, &base.place)?,
                    other.external_dirs().contents(part, &part.place)?,
                ];
                outside.extend(pairs(&base.place, &part.place, names)?);
                outside.push(Swap::new(own.join(&base.link), next.join(&part.link))?);
            }
        }
        let mut inside = match next.starts_with(&own) {
            true => pairs(
                &own,
                next,
                [
                    files::names(&own)?.unwrap_or_default(),
                    files::names(next)?.unwrap_or_default(),
                ],
            )?,
            false => vec![Swap::new(own.clone(), next.to_owned())?],
        };
        // The first stage has exchanged these two links by then.
        for Swap([(path, first), (_, second)]) in &mut inside {
            if *path == own.join(WAL) && outside.iter().any(|Swap([(link, _), _])| link == path) {
                std::mem::swap(first, second);
            }
        }
        Ok(Self(
            [outside, inside]
                .into_iter()
                .filter(|stage| !stage.is_empty())
                .collect(),
        ))
    }

    /// Carries it out. More than one rename is first written to `journal`, from which [`resume`](Self::resume) completes it.
    pub(super) fn run(mut self, journal: &Path) -> Result<(), PostgresError> {
        while !self.0.is_empty() {
            if self.0.iter().flatten().count() > 1 || journal.exists() {
                let text = serde_json::to_vec(&self).map_err(io::Error::from);
                text.and_then(|text| write_durably(journal, &text))
                    .map_err(PostgresError::file("write the file", journal))?;
            }
            let stage = self.0.remove(0);
            stage.iter().try_for_each(Swap::run)?;
            let dirs: BTreeSet<&Path> = stage
                .iter()
                .flat_map(|swap| &swap.0)
                .filter_map(|(path, _)| path.parent())
                .collect();
            dirs.into_iter().try_for_each(files::sync_dir)?;
        }
        match std::fs::remove_file(journal) {
            Err(why) if why.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed
                .and_then(|()| sync_parent(journal))
                .map_err(PostgresError::file("remove the file", journal)),
        }
    }

    /// Completes an interrupted exchange, if there is one. Until then the data directory may be a mixture of two versions.
    ///
    /// # Errors
    /// The journal cannot be read, or a rename fails.
    pub fn resume(journal: &Path) -> Result<(), PostgresError> {
        match std::fs::read(journal).and_then(|bytes| Ok(serde_json::from_slice::<Self>(&bytes)?)) {
            Err(why) if why.kind() == ErrorKind::NotFound => Ok(()),
            found => found
                .map_err(PostgresError::file("read the file", journal))?
                .run(journal),
        }
    }
}

/// The journal belongs to the daemon, not to the owner of the data.
fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let fresh = path.with_extension("new");
    std::fs::write(&fresh, bytes)?;
    std::fs::File::open(&fresh)?.sync_all()?;
    std::fs::rename(fresh, path)?;
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    std::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_layout_is_derived_from_a_data_directory_that_is_being_cloned() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Beside::new(dir.path(), "main", ".second").options(&[]).is_err());
    }

    #[test]
    fn an_exchange_is_completed_from_wherever_it_was_interrupted() {
        for done in 0..=3 {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            for name in ["a.both", "b.both", "a.left", "b.right"] {
                std::fs::write(path(name), name).unwrap();
            }
            let swaps = ["both", "left", "right"]
                .map(|name| Swap::new(path(&format!("a.{name}")), path(&format!("b.{name}"))).unwrap());
            std::fs::write(
                path("journal"),
                serde_json::to_vec(&Exchange(vec![swaps.to_vec()])).unwrap(),
            )
            .unwrap();
            swaps.iter().take(done).for_each(|swap| swap.run().unwrap());
            Exchange::resume(&path("journal")).unwrap();
            let names = files::names(dir.path()).unwrap().unwrap();
            let found: Vec<String> = names
                .iter()
                .map(|name| format!("{name}={}", std::fs::read_to_string(path(name)).unwrap()))
                .collect();
            assert_eq!(
                found,
                [
                    "a.both=b.both",
                    "a.right=b.right",
                    "b.both=a.both",
                    "b.left=a.left"
                ]
            );
        }
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Exchange>("upgrade_exchange");
    }
}
