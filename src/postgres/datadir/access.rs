//! Whether PostgreSQL's user can still use the files of the data directory. A running server notices that only for the files that it opens,
//! and a trial start has a directory of its own.

use crate::conf::start_check::DIRS;
use crate::{PgData, PostgresError, files};
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use std::io::{self, ErrorKind};
use std::path::Path;

/// The directories that a server needs besides those of a trial start.
const MORE_DIRS: [&str; 3] = ["pg_wal", "pg_logical/mappings", "pg_logical/snapshots"];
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
        let _as_owner = files::as_owner();
        let mut found = AccessErrors::default();
        let missing = DIRS
            .iter()
            .chain(&MORE_DIRS)
            .find(|name| !dir.join(name).is_dir());
        found.start = missing.map(|name| format!("the directory {} is missing", dir.join(name).display()));
        let mut budget = MAX_ENTRIES.1;
        for name in names {
            let path = dir.join(&name);
            let is = |names: &[&str]| names.iter().any(|it| name == *it);
            let (error, slot) = if is(&FATAL) {
                (Some(format!("{} exists", path.display())), &mut found.start)
            } else if is(&DIRS) || is(&MORE_DIRS) || is(&WRITTEN) {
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
        faccessat(
            AT_FDCWD,
            path,
            AccessFlags::R_OK | more | search,
            AtFlags::AT_EACCESS,
        )?;
        if meta.is_file() {
            return Ok(None);
        }
        for entry in path.read_dir()?.take(MAX_ENTRIES.0.min(*budget)) {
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
