//! Where a new data directory is made until it is complete.

use crate::{Postgres, PostgresError, files};
use std::path::{Path, PathBuf};

/// The directory of an unfinished copy inside a data directory that cannot be renamed.
const COPY_INSIDE: &str = "data.matriarch-new";

/// Makes a new data directory: an empty database cluster, or a copy of another server's.
pub struct NewData {
    pub(crate) postgres: Postgres,
}

impl NewData {
    /// Moves a complete copy from inside the data directory to its final place. `PG_VERSION` goes last: a server refuses the
    /// directory until then.
    pub(crate) fn install(&self, staged: &Path) -> Result<(), PostgresError> {
        let mut names = files::names(staged)?.unwrap_or_default();
        names.sort_by_key(|name| name == "PG_VERSION");
        let dir = &self.postgres.setup().real_data_dir();
        // PostgreSQL refuses a data directory that others may read, and a new mount point is readable.
        files::copy_mode(staged, dir)?;
        files::move_all(&names, staged, dir)?;
        files::remove_tree(staged)
    }

    /// The directory in which a copy is made: beside the data directory, or inside it if that cannot be renamed.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        let dir = self.postgres.setup().real_data_dir();
        if files::cannot_be_renamed(&dir) {
            dir.join(COPY_INSIDE)
        } else {
            files::with_suffix(&dir, ".matriarch-new")
        }
    }

    /// Removes an unfinished copy on a blocking thread; this may take a while.
    pub(super) async fn remove_staged(&self, staged: &Path) -> Result<(), PostgresError> {
        let (external_dirs, staged) = (self.postgres.external_dirs(), staged.to_owned());
        files::run_blocking(move || external_dirs.remove_copy(&staged)).await
    }
}
