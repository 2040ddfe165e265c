//! Whether PostgreSQL's user can still use the files of the data directory. A running server notices that only for the files that it opens,
//! and a trial start has a directory of its own.

use super::control;
use crate::conf::start_check::DIRS;
use crate::{PgData, PostgresError, files};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// What a server needs besides the directories of a trial start.
const NEEDED: [&str; 6] = [
    "PG_VERSION",
    "global/pg_control",
    "global/pg_filenode.map",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_wal",
];
/// The files at the top that a start reads.
const READ: [&str; 4] = [
    "PG_VERSION",
    "pg_hba.conf",
    "postgresql.auto.conf",
    "postgresql.conf",
];
/// The files at the top that a start writes.
const WRITTEN: [&str; 2] = ["postmaster.opts", "postmaster.pid"];
/// The files at the top with which a start fails.
const FATAL: [&str; 2] = ["recovery.conf", "backup_label"];
/// How many entries are examined in one directory, and in all. A scrub reads the rest.
const MAX_ENTRIES: (usize, usize) = (1_000, 5_000);

/// The first file of each kind that is not as it must be.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AccessErrors {
    /// The server would not start, or not run.
    pub start: Option<String>,
    /// pg_basebackup and pg_rewind would fail.
    pub copy: Option<String>,
}

impl PgData {
    /// Examines the data directory of a running server, with the rights of its owner; blocking.
    ///
    /// # Errors
    /// The directory itself cannot be read.
    pub fn access_errors(&self) -> Result<AccessErrors, PostgresError> {
        let dir = self.postgres.data_dir();
        let names = files::exact_names(dir)?.unwrap_or_default();
        // The trial start reports a damaged control file.
        let control = control::read(self.postgres.binaries(), dir);
        let timeline = control.map_or(1, |control| control.timeline.0);
        let _as_owner = files::as_owner();
        let mut found = AccessErrors::default();
        let mut needed = DIRS.iter().chain(&NEEDED);
        found.start = needed.find_map(|name| missing(&dir.join(name)));
        if timeline > 1 {
            found.copy = missing(&dir.join(format!("pg_wal/{timeline:08X}.history")));
        }
        let mut budget = MAX_ENTRIES.1;
        for name in names {
            let path = dir.join(&name);
            let is = |names: &[&str]| names.iter().any(|it| name == *it);
            let (error, slot) = if is(&FATAL) {
                (Some(format!("{} exists", path.display())), &mut found.start)
            } else if is(&DIRS) || name == "pg_wal" || is(&WRITTEN) {
                (examine(&path, AccessFlags::W_OK, &mut budget), &mut found.start)
            } else if is(&READ) {
                (
                    examine(&path, AccessFlags::empty(), &mut budget),
                    &mut found.start,
                )
            } else {
                (examine(&path, AccessFlags::empty(), &mut budget), &mut found.copy)
            };
            *slot = slot.take().or(error);
        }
        Ok(found)
    }
}

fn missing(path: &Path) -> Option<String> {
    matches!(path.try_exists(), Ok(false)).then(|| format!("{} is missing", path.display()))
}

/// Replaces the files that PostgreSQL's user can only read with copies that it can write: pg_rewind would fail when it overwrites them.
pub(super) fn make_writable(dir: &Path) -> Result<(), PostgresError> {
    for name in files::exact_names(dir)?.unwrap_or_default() {
        let path = dir.join(name);
        let replace = |mode: u32| {
            let copy = files::with_suffix(&path, ".matriarch-tmp");
            fs::copy(&path, &copy)?;
            fs::set_permissions(&copy, Permissions::from_mode(mode & 0o100 | 0o600))?;
            File::open(&copy)?.sync_all()?;
            fs::rename(&copy, &path)
        };
        let meta = path
            .symlink_metadata()
            .map_err(PostgresError::file("examine the file", &path))?;
        let is_own = DIRS.iter().chain(&NEEDED).any(|name| path.ends_with(name));
        if meta.is_dir() && !is_own {
            make_writable(&path)?;
        } else if meta.is_file() && may(&path, AccessFlags::W_OK) == Err(Errno::EACCES) {
            replace(meta.mode()).map_err(PostgresError::file("replace the read-only file", &path))?;
        }
    }
    Ok(())
}

/// Tests the access of the user as whom this thread opens files.
pub(crate) fn may(path: &Path, access: AccessFlags) -> nix::Result<()> {
    faccessat(AT_FDCWD, path, access, AtFlags::AT_EACCESS)
}

/// The first file at or below `path` that cannot be read, or lacks the further access. One that has just been removed is none.
fn examine(path: &Path, more: AccessFlags, budget: &mut usize) -> Option<String> {
    let mut examine = || -> io::Result<Option<String>> {
        let meta = path.symlink_metadata()?;
        // The tools skip other links, and a volume of its own has a `lost+found`.
        let is_linked_wal = meta.is_symlink() && path.ends_with("pg_wal");
        if !(meta.is_file() || meta.is_dir() || is_linked_wal) || path.ends_with("pg_wal/lost+found") {
            return Ok(None);
        }
        let search = if meta.is_file() {
            AccessFlags::empty()
        } else {
            AccessFlags::X_OK
        };
        may(path, AccessFlags::R_OK | more | search)?;
        if meta.is_file() {
            return Ok(None);
        }
        for entry in path.read_dir()?.take(MAX_ENTRIES.0.min(*budget)) {
            // pg_rewind replaces or removes the entries, and pg_basebackup must create them in a directory of the same mode.
            may(path, AccessFlags::W_OK)?;
            *budget = budget.saturating_sub(1);
            if let Some(error) = examine(&entry?.path(), more, budget) {
                return Ok(Some(error));
            }
        }
        Ok(None)
    };
    match examine() {
        Ok(found) => found,
        Err(why) if why.kind() == ErrorKind::NotFound => None,
        Err(why) => Some(format!("PostgreSQL's user cannot use {}: {why}", path.display())),
    }
}
