//! Where a new data directory is made until it is complete.

use super::side_dirs::{Purpose, SideDir};
use crate::run::Program;
use crate::{Postgres, PostgresError, files};
use std::path::{Path, PathBuf};

/// Makes a new data directory: an empty database cluster, or a copy of another server's.
pub struct NewData {
    pub(crate) postgres: Postgres,
}

impl NewData {
    /// The directory in which a copy is made.
    pub(crate) fn staging(&self) -> SideDir {
        self.postgres.data_dirs().place(Purpose::Staging)
    }

    /// Removes an unfinished copy on a blocking thread; this may take a while.
    pub(super) async fn remove_staged(&self, staged: &Path) -> Result<(), PostgresError> {
        let external_dirs = self.postgres.external_dirs();
        let staged = staged.to_owned();
        files::run_blocking(move || external_dirs.remove_copy(&staged)).await
    }

    /// Flushes every file of the data directory `root`, with its tablespaces and WAL, to disk.
    ///
    /// Whatever fills or rewrites a data directory ends with this. Nothing depends on a program's own sync: an operator's command may
    /// have none, an option can turn it off, and pg_rewind omits it if it has only run a crash recovery, which it does without fsync.
    pub(crate) async fn sync(&self, root: &Path) -> Result<(), PostgresError> {
        let program = Program::long("initdb").arg("-D").arg(root).arg("--sync-only");
        self.postgres.binaries().run(program).await?;
        let root = root.to_owned();
        files::run_blocking(move || {
            // Until its first start, a backup in tar format has this file instead of the links to its tablespaces.
            let map = files::read(&root.join("tablespace_map"))?.unwrap_or_default();
            for dir in mapped_tablespaces(&map) {
                if files::try_exists(&dir)? {
                    files::sync_file_system(&dir)?;
                }
            }
            let parts = super::external_dirs::external_dirs(&root)?
                .into_iter()
                .map(|part| part.place);
            // A directory whose parent is not writable was not created by that program.
            let mut created = parts.chain([root]).filter(|dir| !files::cannot_be_renamed(dir));
            created.try_for_each(|dir| files::sync_parent(&dir))
        })
        .await
    }
}

/// The locations in a `tablespace_map`. Each line has an OID and a path, in which a backslash escapes the next character.
fn mapped_tablespaces(map: &str) -> Vec<PathBuf> {
    let mut locations = Vec::new();
    let mut line = String::new();
    let mut chars = map.chars().chain(['\n']);
    while let Some(next) = chars.next() {
        match next {
            '\\' => line.extend(chars.next()),
            '\n' | '\r' => locations.extend(
                std::mem::take(&mut line)
                    .split_once(' ')
                    .map(|(_, path)| PathBuf::from(path)),
            ),
            _ => line.push(next),
        }
    }
    locations
}
