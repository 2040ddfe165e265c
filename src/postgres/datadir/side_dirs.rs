//! The places of all data directories that a node keeps besides its own, and their inventory. Everything here blocks.
//!
//! Such a *side directory* is on the file system of the data directory, so that it enters or leaves service by renames alone. It is
//! beside the data directory, or inside it if that cannot be renamed. Its *parts* are its tablespaces and its WAL directory, each in a
//! subdirectory of the location that the node's own data uses. [`DataDirs::place`] has all names; `docs/reference/files.md` lists them.
//!
//! A move in one direction needs no journal: `PG_VERSION` leaves first and arrives last, so the directories show what remains to be done.
//! Only an `Exchange` has one, because both of its sides look complete at every point.
//!
//! Base backups and pg_rewind do not copy names that begin with `pgsql_tmp`. However, pg_rewind removes them in its target, like every
//! other file that the source lacks: see [`DataDirs::require_nothing_kept_within`].

use super::external_dirs::{ExternalDir, SPACES, external_dirs, mapping, repoint_link};
use crate::files::Owner;
use crate::{Postgres, PostgresError, Tablespace, files, slot_name};
use matriarch_core::cluster::{CopyId, CopyKind};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The prefix of the names that backups omit.
const HIDDEN: &str = "pgsql_tmp.";
/// The subdirectory for the side directories of upgrades and restores, if the data directory cannot be renamed.
const NESTED: &str = "pgsql_tmp.matriarch";
const VERSION: &str = "PG_VERSION";

/// What a side directory holds, which also determines how long it is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A new data directory, until it is complete.
    Staging,
    /// The node's data while pg_rewind changes it.
    Rewinding,
    /// The result of the last bootstrap that has failed.
    Failed,
    /// Old data, until its replacement is complete.
    Moved(u32),
    /// The same during its removal, so that an interrupted removal can be continued.
    Removing(u32),
    /// Old data that may have the only copy of some commits. Only an operator removes it.
    Kept(u32),
    /// The target instance of an upgrade.
    Target,
    /// The copy from which pg_upgrade creates that.
    Upgrading,
    /// The target instance of a rehearsal.
    RehearsalTarget,
    /// The copy from which pg_upgrade creates that.
    RehearsalSource,
    /// The data that an upgrade has taken out of service, for one day.
    Retired,
    /// A copy of a restore, until that procedure ends. Its data directory is the subdirectory `data`.
    Restore(CopyId),
}

impl Purpose {
    /// The end of its name.
    fn suffix(self) -> String {
        match self {
            Self::Staging => ".matriarch-new".to_owned(),
            Self::Rewinding => ".rewinding".to_owned(),
            Self::Failed => ".failed".to_owned(),
            Self::Moved(number) => format!(".moved-{number}"),
            Self::Removing(number) => format!(".removed-{number}"),
            Self::Kept(number) => format!(".kept-{number}"),
            Self::Target => ".second".to_owned(),
            Self::Upgrading => ".upgrading".to_owned(),
            Self::RehearsalTarget => ".rehearsal-new".to_owned(),
            Self::RehearsalSource => ".rehearsal-old".to_owned(),
            Self::Retired => ".retired".to_owned(),
            Self::Restore(id) => format!(".{id}"),
        }
    }

    /// The purpose that has the suffix of this name, unless it is that of a restore.
    pub(super) fn of(name: &str) -> Option<Self> {
        let number = name.rsplit('-').next()?.parse().unwrap_or(0);
        let all = [
            Self::Staging,
            Self::Rewinding,
            Self::Failed,
            Self::Moved(number),
            Self::Removing(number),
            Self::Kept(number),
            Self::Target,
            Self::Upgrading,
            Self::RehearsalTarget,
            Self::RehearsalSource,
            Self::Retired,
        ];
        all.into_iter().find(|purpose| name.ends_with(&purpose.suffix()))
    }

    /// Whether it belongs to an upgrade or a restore, and so exists for long while the node's own server runs.
    fn is_of_procedure(self) -> bool {
        match self {
            Self::Staging
            | Self::Rewinding
            | Self::Failed
            | Self::Moved(_)
            | Self::Removing(_)
            | Self::Kept(_) => false,
            Self::Target
            | Self::Upgrading
            | Self::RehearsalTarget
            | Self::RehearsalSource
            | Self::Retired
            | Self::Restore(_) => true,
        }
    }

    /// What it holds and when it is removed, for an operator.
    pub fn description(self) -> &'static str {
        match self {
            Self::Staging => "a new copy that is not complete yet",
            Self::Rewinding => "the data, while it is rewound",
            Self::Failed => "the result of a failed bootstrap, kept until you remove it",
            Self::Moved(_) => "old data, kept until the new copy is complete",
            Self::Removing(_) => "old data that is being removed",
            Self::Kept(_) => {
                "old data that may have commits that the cluster lacks, kept until you remove it"
            }
            Self::Target => "the other major version, kept until the upgrade ends",
            Self::Upgrading | Self::RehearsalTarget | Self::RehearsalSource => {
                "a temporary copy for pg_upgrade"
            }
            Self::Retired => "the data of the major version that is no longer used, kept for one day",
            Self::Restore(CopyId(_, CopyKind::Restored)) => "a restored copy, kept until the restore ends",
            Self::Restore(_) => "the data that a restore has replaced, kept until the restore ends",
        }
    }
}

/// Whether an entry of a data directory is no part of the database cluster: a side directory, or `lost+found`.
pub(crate) fn is_side_entry(name: &str) -> bool {
    Purpose::of(name).is_some_and(|purpose| !purpose.is_of_procedure())
        || [NESTED, "lost+found"].contains(&name)
}

/// The entries of a data directory without those for which [`is_side_entry`] holds; none if it does not exist.
pub(super) fn own_entries(dir: &Path) -> Result<Vec<String>, PostgresError> {
    let mut names = files::names(dir)?.unwrap_or_default();
    names.retain(|name| !is_side_entry(name));
    Ok(names)
}

/// The side directories of one node.
#[derive(Clone, Debug)]
pub struct DataDirs {
    /// Its data directory, or the target of that link.
    main: PathBuf,
    scope: String,
    name: String,
}

impl DataDirs {
    /// Those of the member `name` of the cluster `scope`.
    pub fn new(data_dir: &Path, scope: &str, name: &str) -> Self {
        Self {
            main: files::resolve_link(data_dir),
            scope: scope.to_owned(),
            name: name.to_owned(),
        }
    }

    /// The side directory for this purpose; it need not exist.
    pub fn place(&self, purpose: Purpose) -> SideDir {
        let path = if files::cannot_be_renamed(&self.main) {
            self.inside(purpose)
        } else {
            self.beside(purpose)
        };
        self.at(path, purpose)
    }

    /// The side directory of a restored copy that never goes into service: in `parent`, or else beside the data directory.
    pub(super) fn place_for_reading(&self, id: CopyId, parent: Option<&Path>) -> SideDir {
        let purpose = Purpose::Restore(id);
        let path = parent.map_or_else(|| self.beside(purpose), |parent| parent.join(self.copy_name(id)));
        self.at(path, purpose)
    }

    fn at(&self, path: PathBuf, purpose: Purpose) -> SideDir {
        SideDir {
            dirs: self.clone(),
            purpose,
            path,
        }
    }

    fn beside(&self, purpose: Purpose) -> PathBuf {
        match purpose {
            Purpose::Restore(id) => self.main.with_file_name(self.copy_name(id)),
            _ => files::with_suffix(&self.main, &purpose.suffix()),
        }
    }

    fn inside(&self, purpose: Purpose) -> PathBuf {
        let suffix = purpose.suffix();
        let own_name = self.main.file_name().unwrap_or_default();
        match purpose {
            // A directory that cannot be renamed is rewound in place.
            Purpose::Rewinding => self.beside(purpose),
            Purpose::Staging | Purpose::Failed => self.main.join(format!("data{suffix}")),
            Purpose::Moved(_) | Purpose::Removing(_) => {
                files::with_suffix(&self.main.join(own_name), &suffix)
            }
            Purpose::Kept(_) => self.main.join(format!("pgsql_tmp{suffix}")),
            Purpose::Restore(_) => self.main.join(NESTED).join(self.part_name(purpose)),
            _ => self.main.join(NESTED).join(format!("data{suffix}")),
        }
    }

    /// The name of the parts that are created for this purpose.
    pub(super) fn part_name(&self, purpose: Purpose) -> String {
        match purpose {
            Purpose::Restore(id) => format!("{HIDDEN}{}", self.copy_name(id)),
            _ if purpose.is_of_procedure() => {
                format!("{HIDDEN}{}{}", slot_name(&self.scope), purpose.suffix())
            }
            _ => format!("{}{}", self.tag(), purpose.suffix()),
        }
    }

    /// The beginning of the names of the parts of clones and of old data.
    fn tag(&self) -> String {
        slot_name(&format!("{}_{}", self.scope, self.name))
    }

    /// The location that contains `place`, if that is a part of a clone or of old data of this node.
    pub(super) fn location_of<'a>(&self, place: &'a Path) -> Option<&'a Path> {
        let name = place.file_name()?.to_string_lossy();
        if name.starts_with(&format!("{}.", self.tag())) {
            place.parent()
        } else {
            None
        }
    }

    /// Several members may keep their copies in one directory.
    fn copy_prefix(&self) -> String {
        format!("matriarch-copy.{}.{}.", self.scope, self.name).replace('/', "_")
    }

    fn copy_name(&self, id: CopyId) -> String {
        format!("{}{id}", self.copy_prefix())
    }

    /// The side directories that exist. `copy_dir` is `backup.copy_dir`.
    ///
    /// # Errors
    /// A directory in which one may be cannot be listed.
    pub fn list(&self, copy_dir: Option<&Path>) -> Result<Vec<SideDir>, PostgresError> {
        let nested = self.main.join(NESTED);
        let is_fixed = files::cannot_be_renamed(&self.main);
        let parents = [self.main.parent(), Some(&self.main), Some(&nested), copy_dir];
        let mut found = Vec::new();
        for parent in parents.into_iter().flatten().collect::<BTreeSet<_>>() {
            let names = match files::names(parent) {
                // Nothing is created in a parent that is not writable.
                Err(_) if is_fixed && Some(parent) == self.main.parent() => continue,
                // An operator's directory that is unavailable must not block the removal of the other copies.
                Err(_) if Some(parent) == copy_dir && Some(parent) != self.main.parent() => continue,
                Err(PostgresError::File { source, .. }) if source.kind() == ErrorKind::NotADirectory => {
                    continue;
                }
                names => names?.unwrap_or_default(),
            };
            for name in names {
                let copy = name.trim_start_matches(HIDDEN).strip_prefix(&self.copy_prefix());
                let purpose = copy.and_then(CopyId::parse).map(Purpose::Restore);
                let (Some(purpose), path) = (purpose.or_else(|| Purpose::of(&name)), parent.join(&name))
                else {
                    continue;
                };
                let is_ours = match purpose {
                    Purpose::Restore(_) => true,
                    // It must be found also after the permissions of the parent have changed.
                    Purpose::Kept(_) => path == self.beside(purpose) || path == self.inside(purpose),
                    _ if is_fixed => path == self.inside(purpose),
                    _ => path == self.beside(purpose),
                };
                found.extend(is_ours.then(|| self.at(path, purpose)));
            }
        }
        Ok(found)
    }

    /// Must precede a program that removes the files that it does not know from the data directory, its tablespaces and its WAL
    /// directory, as pg_rewind and `pgbackrest restore --delta` do.
    ///
    /// # Errors
    /// The program could remove a directory that only an operator may remove, or that cannot be determined.
    pub fn require_nothing_kept_within(&self) -> Result<(), PostgresError> {
        for dir in self.list(None)? {
            if matches!(dir.purpose, Purpose::Kept(_)) && !dir.is_apart()? {
                return Err(PostgresError::Misconfigured(format!(
                    "not started, because it could delete files of {}, which may have the only copy of \
                     some commits. Hint: when you no longer need that directory, remove it",
                    dir.path.display()
                )));
            }
        }
        Ok(())
    }
}

/// One side directory; it need not exist.
#[derive(Clone, Debug)]
pub struct SideDir {
    dirs: DataDirs,
    purpose: Purpose,
    path: PathBuf,
}

impl SideDir {
    /// What it holds.
    pub fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The data directory in it.
    pub(crate) fn data(&self) -> PathBuf {
        match self.purpose {
            Purpose::Restore(_) => self.path.join("data"),
            _ => self.path.clone(),
        }
    }

    /// The name of its parts.
    pub(super) fn part_name(&self) -> String {
        self.dirs.part_name(self.purpose)
    }

    fn is_inside(&self) -> bool {
        self.path.starts_with(&self.dirs.main)
    }

    /// Its parts that exist.
    pub fn parts(&self) -> Result<Vec<PathBuf>, PostgresError> {
        let linked = external_dirs(&self.data())?.into_iter();
        let places: BTreeSet<PathBuf> = if self.purpose.is_of_procedure() {
            // Its links are created last, and lead elsewhere in the middle of a move.
            let known = linked.chain(external_dirs(&self.dirs.main)?);
            known
                .map(|part| location(&part.place).join(self.part_name()))
                .collect()
        } else {
            // They keep their names when the directory gets another purpose, so a name does not tell to which one they belong.
            let places = linked.map(|part| part.place);
            places
                .filter(|place| self.dirs.location_of(place).is_some())
                .collect()
        };
        Ok(places.into_iter().filter(|place| files::exists(place)).collect())
    }

    /// Whether it lies outside of the node's data directory, tablespaces and WAL directory.
    pub fn is_apart(&self) -> Result<bool, PostgresError> {
        // A link also counts if a rewind has removed its target.
        Ok(!self.is_inside() && self.parts()?.is_empty() && external_dirs(&self.data())?.is_empty())
    }

    /// Removes its parts.
    pub fn remove_parts(&self) -> Result<(), PostgresError> {
        self.parts()?.iter().try_for_each(|part| files::remove_tree(part))
    }

    /// Removes it with its parts, which go first: an interrupted removal finds them by its links. No server may run in it.
    pub(crate) fn remove(&self) -> Result<(), PostgresError> {
        crate::server::shared_memory::free(&self.data());
        self.remove_parts()?;
        files::remove_tree(&self.path)
    }

    /// Moves the node's data directory here. Entry by entry, `PG_VERSION` goes first, so that no server takes the rest for a database
    /// cluster.
    pub(super) fn take_data_dir(&self, owner: Option<Owner>) -> Result<(), PostgresError> {
        if !self.is_inside() {
            return files::rename(&self.dirs.main, &self.path);
        }
        files::make_private_dir(&self.path, owner)?;
        let mut names = own_entries(&self.dirs.main)?;
        names.sort_by_key(|name| name != VERSION);
        files::move_all(&names, &self.dirs.main, &self.path)
    }

    /// Makes it the node's data directory, which must be empty. Entry by entry, `PG_VERSION` goes last.
    pub(super) fn become_data_dir(&self) -> Result<(), PostgresError> {
        if !self.is_inside() {
            return files::rename(&self.path, &self.dirs.main);
        }
        // A base backup includes some of the side directories inside its source.
        let mut names = own_entries(&self.path)?;
        names.sort_by_key(|name| name == VERSION);
        // PostgreSQL refuses a data directory that others may read, and a new mount point is readable.
        files::copy_mode(&self.path, &self.dirs.main)?;
        files::move_all(&names, &self.path, &self.dirs.main)?;
        files::remove_tree(&self.path)
    }

    /// The parts of new data: one for each tablespace and the WAL directory of the node. Without the node's own data, those are unknown,
    /// not absent.
    fn new_parts(&self) -> Result<Vec<ExternalDir>, PostgresError> {
        let own = external_dirs(&self.dirs.main)?;
        let version = self.dirs.main.join(VERSION);
        std::fs::metadata(&version).map_err(PostgresError::file(
            "read the layout of the data directory",
            &version,
        ))?;
        let part = |own: ExternalDir| ExternalDir::new(own.link, own.place.join(self.part_name()));
        Ok(own.into_iter().map(part).collect())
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
        let part = |place: &str| format!("{}/{}", place.trim_end_matches('/'), self.part_name());
        spaces.iter().map(|(oid, place)| (*oid, part(place))).collect()
    }

    /// Creates it with nothing but the links to its parts.
    pub(crate) fn create(&self, owner: Option<Owner>) -> Result<(), PostgresError> {
        files::make_private_dir(&self.path, owner)?;
        files::make_private_dir(&self.path.join(SPACES), owner)?;
        for part in self.new_parts()? {
            files::make_private_dir(&part.place, owner)?;
            files::link(&part.place, &self.path.join(&part.link))?;
        }
        Ok(())
    }

    /// Moves the parts of `data` here from those of another purpose. It can be repeated.
    pub fn take_parts(&self, data: &Postgres) -> Result<(), PostgresError> {
        for part in external_dirs(data.data_dir())? {
            let to = part.place.with_file_name(self.part_name());
            if location(&part.place) != part.place && to != part.place {
                files::make_private_dir(&to, data.owner())?;
                data.external_dirs().move_part(&part, &part.place, &to)?;
                repoint_link(data.data_dir(), &part, &to)?;
            }
        }
        Ok(())
    }
}

/// The location of a tablespace or WAL directory, also if `place` is the part of an upgrade or a restore in it.
pub(super) fn location(place: &Path) -> &Path {
    let is_part = place
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(HIDDEN));
    match place.parent() {
        Some(parent) if is_part => parent,
        _ => place,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::cluster::Revision;
    use std::fs;

    const COPY: Purpose = Purpose::Restore(CopyId(Revision(7), CopyKind::Former));

    /// Other releases must find these directories.
    #[test]
    fn the_names_are_those_of_version_0_9() {
        let dirs = DataDirs::new(Path::new("/srv/pg"), "main", "node-1");
        let names = |purpose| {
            let beside = dirs.beside(purpose);
            let inside = dirs.inside(purpose);
            format!(
                "{} {} {}",
                beside.display(),
                inside.display(),
                dirs.part_name(purpose)
            )
        };
        for (purpose, expected) in [
            (
                Purpose::Staging,
                "/srv/pg.matriarch-new /srv/pg/data.matriarch-new main_node_1.matriarch-new",
            ),
            (
                Purpose::Failed,
                "/srv/pg.failed /srv/pg/data.failed main_node_1.failed",
            ),
            (
                Purpose::Moved(2),
                "/srv/pg.moved-2 /srv/pg/pg.moved-2 main_node_1.moved-2",
            ),
            (
                Purpose::Kept(1),
                "/srv/pg.kept-1 /srv/pg/pgsql_tmp.kept-1 main_node_1.kept-1",
            ),
            (
                Purpose::Target,
                "/srv/pg.second /srv/pg/pgsql_tmp.matriarch/data.second pgsql_tmp.main.second",
            ),
            (
                COPY,
                "/srv/matriarch-copy.main.node-1.7.former \
                 /srv/pg/pgsql_tmp.matriarch/pgsql_tmp.matriarch-copy.main.node-1.7.former \
                 pgsql_tmp.matriarch-copy.main.node-1.7.former",
            ),
        ] {
            assert_eq!(names(purpose), expected);
        }
    }

    #[test]
    fn the_inventory_has_the_directories_of_this_node_only() {
        let top = tempfile::tempdir().unwrap();
        let dirs = DataDirs::new(&top.path().join("pg"), "main", "a");
        let others = DataDirs::new(&top.path().join("other"), "main", "b");
        let purposes = [COPY, Purpose::Kept(1), Purpose::Moved(12), Purpose::Retired];
        for purpose in purposes {
            fs::create_dir(dirs.place(purpose).path()).unwrap();
            fs::create_dir(others.place(purpose).path()).unwrap();
        }
        // A base backup has brought this one along.
        fs::create_dir_all(dirs.inside(Purpose::Moved(1))).unwrap();
        let found: Vec<_> = dirs.list(None).unwrap().iter().map(SideDir::purpose).collect();
        assert_eq!(found, purposes);
    }

    #[test]
    fn kept_data_is_protected_wherever_a_program_could_reach_it() {
        let top = tempfile::tempdir().unwrap();
        let dirs = DataDirs::new(&top.path().join("pg"), "main", "a");
        let beside = dirs.beside(Purpose::Kept(1));
        let part = top.path().join("wal/main_a.moved-1");
        fs::create_dir(&beside).unwrap();
        dirs.require_nothing_kept_within().unwrap();

        fs::create_dir_all(&part).unwrap();
        std::os::unix::fs::symlink(&part, beside.join("pg_wal")).unwrap();
        dirs.require_nothing_kept_within().unwrap_err();

        fs::remove_dir(part).unwrap();
        assert!(!dirs.place(Purpose::Kept(1)).is_apart().unwrap());

        fs::remove_dir_all(beside).unwrap();
        fs::create_dir_all(dirs.inside(Purpose::Kept(2))).unwrap();
        let why = dirs.require_nothing_kept_within().unwrap_err().to_string();
        assert!(why.contains("pg/pgsql_tmp.kept-2"), "{why}");
    }

    #[test]
    fn a_slash_at_the_end_of_a_link_does_not_put_a_directory_inside() {
        let top = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("disk/", top.path().join("pg")).unwrap();
        let dirs = DataDirs::new(&top.path().join("pg"), "main", "a");
        assert_eq!(dirs.place(Purpose::Target).path(), top.path().join("disk.second"));
    }

    #[test]
    fn entries_that_are_not_part_of_a_database_cluster_are_recognized() {
        for name in [
            "data.moved-1",
            "data.removed-2",
            "pgsql_tmp.kept-1",
            "data.matriarch-new",
            "lost+found",
        ] {
            assert!(is_side_entry(name), "{name}");
        }
        for name in [
            "PG_VERSION",
            "base",
            "data.moved-x",
            "moved-1",
            "server.crt.retired",
        ] {
            assert!(!is_side_entry(name), "{name}");
        }
    }

    #[test]
    fn no_layout_is_derived_from_a_data_directory_that_is_being_cloned() {
        let dir = tempfile::tempdir().unwrap();
        let target = DataDirs::new(dir.path(), "main", "a").place(Purpose::Target);
        assert!(target.options(&[]).is_err());
    }
}
