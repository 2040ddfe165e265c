//! Directories of a database cluster outside its data directory, to which links lead: tablespaces, and pg_wal on another
//! disk.
//!
//! Such a directory may be a mount point, serve several major versions of PostgreSQL, or have a parent that is not writable.
//! So the directory stays in place, and its contents are moved into a subdirectory that carries this node's name:
//!
//! ```text
//!   /srv/fast/PG_15_202209061                            in use
//!   /srv/fast/main_node1.moved-1/PG_15_202209061         old data that is kept until its replacement is complete
//!   /srv/fast/main_node1.matriarch-new/PG_15_202209061   an unfinished copy
//! ```
//!
//! The links of a data directory always lead to its own data, also after it was moved aside. Every step can be interrupted
//! at any point and repeated.

use super::side_dirs::Purpose;
use crate::{Postgres, PostgresError, Tablespace, files};
use matriarch_base::proc::Process;
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(crate) const WAL: &str = "pg_wal";
pub(crate) const SPACES: &str = "pg_tblspc";

/// The tablespaces outside a data directory; blocking.
pub fn tablespaces(data_dir: &Path) -> Vec<Tablespace> {
    let found = external_dirs(data_dir).unwrap_or_default().into_iter();
    found
        .filter_map(|part| Some((part.oid()?, part.place.to_str()?.to_owned())))
        .collect()
}

/// A link in a data directory and its target.
pub(crate) struct ExternalDir {
    /// The link's path in the data directory: `pg_wal` or `pg_tblspc/16384`.
    pub(crate) link: String,
    pub(crate) place: PathBuf,
    is_relative: bool,
}

impl ExternalDir {
    pub(crate) fn new(link: String, place: PathBuf) -> Self {
        Self {
            link,
            place,
            is_relative: false,
        }
    }

    pub(crate) fn oid(&self) -> Option<u32> {
        self.link.strip_prefix(SPACES)?.strip_prefix('/')?.parse().ok()
    }
}

pub(crate) fn external_dirs(root: &Path) -> Result<Vec<ExternalDir>, PostgresError> {
    let spaces = files::names(&root.join(SPACES))?.unwrap_or_default();
    let links = spaces.iter().map(|name| format!("{SPACES}/{name}"));
    let mut found = Vec::new();
    for link in links.chain([WAL.to_owned()]) {
        let path = root.join(&link);
        let target = match fs::read_link(&path) {
            Ok(target) => target,
            // `InvalidInput`: it is not a link.
            Err(why) if matches!(why.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) => continue,
            Err(why) => return Err(PostgresError::file("read the link", &path)(why)),
        };
        let is_relative = target.is_relative();
        let mut place = path.parent().unwrap_or(root).join(target);
        if is_relative {
            place = fs::canonicalize(&place).unwrap_or(place);
        }
        found.push(ExternalDir {
            link,
            place,
            is_relative,
        });
    }
    Ok(found)
}

/// Whether PostgreSQL created this name in pg_wal. The names of segments, history files and backup labels begin with a
/// timeline; other files are left alone.
fn is_wal_entry(name: &str) -> bool {
    let timeline = name.get(..8);
    timeline.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
        || ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"].contains(&name)
        || name.starts_with("xlogtemp.")
}

/// Makes relative links absolute, so that they keep their targets when the data directory is moved.
pub(crate) fn make_links_absolute(root: &Path) -> Result<(), PostgresError> {
    let relative = external_dirs(root)?.into_iter().filter(|part| part.is_relative);
    relative
        .into_iter()
        .try_for_each(|part| repoint_link(root, &part, &part.place))
}

/// Points the link to `to` atomically.
pub(crate) fn repoint_link(root: &Path, part: &ExternalDir, to: &Path) -> Result<(), PostgresError> {
    let fresh = root.join("matriarch-link.tmp");
    files::remove_file(&fresh)?;
    files::link(to, &fresh)?;
    files::rename(&fresh, &root.join(&part.link))
}

/// Where pg_basebackup or initdb creates the external directories of a new data directory until it is complete.
pub(crate) struct CopyLayout {
    /// The program's options: the operator's, with the directories replaced by staging directories.
    pub(crate) options: Vec<String>,
    /// The staging directories that the program creates.
    pub(crate) fresh: Vec<ExternalDir>,
}

/// This node's use of such directories.
pub(crate) struct ExternalDirs {
    pub(crate) postgres: Postgres,
    /// The major version whose files in a tablespace are meant.
    pub(crate) major: u32,
}

impl ExternalDirs {
    /// The same for the data in `root`, which after an upgrade can have another version than this node's binaries.
    fn of(&self, root: &Path) -> Result<Self, PostgresError> {
        let major = files::read(&root.join("PG_VERSION"))?.and_then(|text| text.trim().parse().ok());
        Ok(Self {
            postgres: self.postgres.clone(),
            major: major.unwrap_or(self.major),
        })
    }

    /// The tablespaces of the source from which data that is now moved aside was copied. `options` are those of pg_basebackup.
    pub(super) fn source_of(&self, old: &Path, options: &[String]) -> Result<Vec<Tablespace>, PostgresError> {
        let source = |part: ExternalDir| {
            let own = Some(self.base_dir(&part.place)).filter(|own| *own != part.place)?;
            let mut mappings = options
                .iter()
                .filter_map(|option| option.strip_prefix("--tablespace-mapping="))
                .map(unescaped);
            let mapped = mappings.find(|(_, to)| own == Path::new(to));
            Some((
                part.oid()?,
                mapped.map_or_else(|| own.display().to_string(), |(from, _)| from),
            ))
        };
        Ok(external_dirs(old)?.into_iter().filter_map(source).collect())
    }

    /// Moves the contents of the external directories of `root` into the subdirectories for this purpose and updates its links.
    /// A directory that another server on this machine also uses stays: that server replayed a `CREATE TABLESPACE` for the
    /// same path.
    pub(super) fn move_aside(&self, root: &Path, purpose: Purpose) -> Result<(), PostgresError> {
        for part in external_dirs(root)? {
            let base_dir = self.base_dir(&part.place);
            let own = self.of(root)?;
            let moved = self.node_dir(&base_dir, purpose);
            let new = self.node_dir(&base_dir, Purpose::Staging);
            // Only directories in use, or about to be used, are moved.
            if (part.place != base_dir && part.place != new) || own.other_server_using(&base_dir).is_some() {
                continue;
            }
            files::make_private_dir(&moved, self.postgres.owner())?;
            own.move_part(&part, &part.place, &moved)?;
            repoint_link(root, &part, &moved)?;
        }
        Ok(())
    }

    /// The highest number among the `.moved-<n>` subdirectories of this node in the external directories of `root`.
    pub(super) fn last_number(&self, root: &Path) -> Result<u32, PostgresError> {
        let mut last = 0;
        for part in external_dirs(root)? {
            let base_dir = self.base_dir(&part.place);
            let names = files::names(&base_dir)?.unwrap_or_default();
            let numbers = names.iter().filter_map(|name| match Purpose::of(name)? {
                purpose @ Purpose::Moved(number)
                    if base_dir.join(name) == self.node_dir(&base_dir, purpose) =>
                {
                    Some(number)
                }
                _ => None,
            });
            last = numbers.fold(last, u32::max);
        }
        Ok(last)
    }

    /// Moves the external directories of a new data directory from their staging directories to their final places.
    pub(crate) fn install(&self, root: &Path) -> Result<(), PostgresError> {
        for part in external_dirs(root)? {
            let base_dir = self.base_dir(&part.place);
            if part.place == self.node_dir(&base_dir, Purpose::Staging) {
                // Only now is the version known for which the directory must be free.
                let own = self.of(root)?;
                own.staging_dir(&ExternalDir::new(part.link.clone(), base_dir.clone()))?;
                // The link is updated first: the cleanup after an interruption follows it.
                repoint_link(root, &part, &base_dir)?;
                own.move_part(&part, &part.place, &base_dir)?;
                files::remove_tree(&part.place)?;
            }
        }
        Ok(())
    }

    /// Removes an unfinished copy. This node has no other data to which the links of the copy could lead.
    pub(super) fn remove_copy(&self, root: &Path) -> Result<(), PostgresError> {
        for part in external_dirs(root)? {
            let own = self.of(root)?;
            if self.base_dir(&part.place) != part.place {
                files::remove_tree(&part.place)?;
            } else if own.other_server_using(&part.place).is_none() {
                for name in own.contents(&part, &part.place)? {
                    files::remove(&part.place.join(name))?;
                }
                files::remove_tree(&self.node_dir(&part.place, Purpose::Staging))?;
            }
        }
        files::remove_tree(root)
    }

    /// Chooses the external directories of a copy: the operator's choice, else the previous ones of this node, else those of
    /// the source.
    pub(super) fn plan(
        &self,
        given: &[String],
        spaces: &[Tablespace],
        old: &[PathBuf],
    ) -> Result<CopyLayout, PostgresError> {
        let mut layout = CopyLayout {
            options: Vec::new(),
            fresh: Vec::new(),
        };
        let mut mapped = BTreeMap::new();
        let mut previous = BTreeMap::new();
        for root in old {
            previous.extend(
                external_dirs(root)?
                    .into_iter()
                    .map(|part| (part.link, self.base_dir(&part.place))),
            );
        }
        let mut wal = previous.remove(WAL);
        for option in given {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            match (name, unescaped(value)) {
                ("--waldir" | "--xlogdir", (place, _)) => wal = Some(place.into()),
                ("--tablespace-mapping", (from, to)) => {
                    mapped.insert(from, to);
                }
                _ => layout.options.push(option.clone()),
            }
        }
        if let Some(place) = wal {
            let new = self.staging_dir(&ExternalDir::new(WAL.to_owned(), place))?;
            layout.options.push(format!("--waldir={}", new.display()));
            layout.fresh.push(ExternalDir::new(WAL.to_owned(), new));
        }
        for (oid, from) in spaces {
            let link = format!("{SPACES}/{oid}");
            let place = mapped.remove(from).map(PathBuf::from);
            let place = place
                .or_else(|| previous.remove(&link))
                .unwrap_or_else(|| from.into());
            let new = self.staging_dir(&ExternalDir::new(link.clone(), place))?;
            layout.options.push(mapping(from, &new.to_string_lossy()));
            layout.fresh.push(ExternalDir::new(link, new));
        }
        // The source may have created a tablespace in the meantime.
        layout
            .options
            .extend(mapped.iter().map(|(from, to)| mapping(from, to)));
        Ok(layout)
    }

    /// The staging directory for an external directory, if that directory is free for this node.
    fn staging_dir(&self, part: &ExternalDir) -> Result<PathBuf, PostgresError> {
        let place = &part.place;
        let shown = place.display();
        let (what, option) = match part.oid() {
            Some(_) => (
                format!("tablespace directory {shown}"),
                format!("postgresql.basebackup: [tablespace-mapping: '{shown}=/another/place']"),
            ),
            None => (
                format!("WAL directory {shown}"),
                "postgresql.basebackup: [waldir: /another/place]".to_owned(),
            ),
        };
        let refused = |why: String| Err(PostgresError::Misconfigured(format!("{what} {why}")));
        let setup = self.postgres.setup();
        if place.starts_with(&setup.data_dir) || place.starts_with(setup.real_data_dir()) {
            return refused(format!(
                "cannot be cloned to a location inside the data directory. Hint: set {option}"
            ));
        }
        if let Some(other) = self.other_server_using(place) {
            return refused(format!(
                "is in use by the PostgreSQL server in {} on this machine. Hint: set {option}",
                other.display()
            ));
        }
        if let Some(name) = self.contents(part, place)?.first() {
            return refused(format!(
                "contains {name}, which no data directory of this node references. Hint: remove it if \
                 it is no longer needed"
            ));
        }
        Ok(self.node_dir(place, Purpose::Staging))
    }

    /// The subdirectory of this node in an external directory.
    fn node_dir(&self, base_dir: &Path, purpose: Purpose) -> PathBuf {
        base_dir.join(self.postgres.data_dirs().part_name(purpose))
    }

    /// The external directory itself, also if `place` is a subdirectory of this node in it.
    fn base_dir(&self, place: &Path) -> PathBuf {
        self.postgres
            .data_dirs()
            .location_of(place)
            .unwrap_or(place)
            .to_owned()
    }

    /// The names in `dir` that belong to this external directory.
    pub(crate) fn contents(&self, part: &ExternalDir, dir: &Path) -> Result<Vec<String>, PostgresError> {
        let version = format!("PG_{}_", self.major);
        let mut names = files::names(dir)?.unwrap_or_default();
        names.retain(|name| match part.oid() {
            Some(_) => name.starts_with(&version),
            None => is_wal_entry(name),
        });
        Ok(names)
    }

    pub(crate) fn move_part(&self, part: &ExternalDir, from: &Path, to: &Path) -> Result<(), PostgresError> {
        files::move_all(&self.contents(part, from)?, from, to)
    }

    /// The data directory of another running server of the same major version on this machine that uses the same external
    /// directory; blocking, some microseconds for each process.
    fn other_server_using(&self, place: &Path) -> Option<PathBuf> {
        let id = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
        let wanted = id(place)?;
        let own = id(&self.postgres.setup().real_data_dir());
        // Every process of a server is checked, since any of them may exit meanwhile.
        for process in Process::all() {
            let Ok(shown) = process.cwd() else { continue };
            let dir = process.cwd_link();
            if id(&dir) == own {
                continue;
            }
            let version = files::read(&dir.join("PG_VERSION")).ok().flatten();
            if version.is_none_or(|version| version.trim() != self.major.to_string()) {
                continue;
            }
            let as_seen_there = |part: &ExternalDir| {
                let path = part.place.strip_prefix("/").ok()?;
                id(&process.root_link().join(path))
            };
            let uses = |part: ExternalDir| as_seen_there(&part) == Some(wanted);
            if external_dirs(&dir).unwrap_or_default().into_iter().any(uses) {
                return Some(shown);
            }
        }
        None
    }
}

/// The option `--tablespace-mapping=old=new`; a `=` in a path is escaped with a backslash.
pub(crate) fn mapping(from: &str, to: &str) -> String {
    let escaped = |path: &str| path.replace('=', "\\=");
    format!("--tablespace-mapping={}={}", escaped(from), escaped(to))
}

/// Splits `old=new` and removes the escapes; the second path is empty if there is only one.
fn unescaped(value: &str) -> (String, String) {
    let mut from = String::new();
    let mut to = None::<String>;
    let mut rest = value.chars().peekable();
    while let Some(c) = rest.next() {
        let c = match c {
            '\\' if rest.peek() == Some(&'=') => rest.next().unwrap_or(c),
            '=' if to.is_none() => {
                to = Some(String::new());
                continue;
            }
            other => other,
        };
        to.as_mut().unwrap_or(&mut from).push(c);
    }
    (from, to.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_directory_entries_are_recognized() {
        for name in ["000000010000000000000001", "00000002.history", "archive_status"] {
            assert!(is_wal_entry(name), "{name}");
        }
        for name in ["lost+found", "backups", "herd_node1.moved-1"] {
            assert!(!is_wal_entry(name), "{name}");
        }
    }

    #[test]
    fn mappings() {
        let option = mapping("/a=b", "/c");
        assert_eq!(option, r"--tablespace-mapping=/a\=b=/c");
        let value = option.split_once('=').unwrap().1;
        assert_eq!(unescaped(value), ("/a=b".to_owned(), "/c".to_owned()));
        assert_eq!(unescaped("/wal"), ("/wal".to_owned(), String::new()));
    }
}
