//! Begins a restore with the table files that this node already has. pgBackRest compares each by checksum, so they may be in any state.

use super::external_dirs::{CopyLayout, WAL, external_dirs};
use crate::{NewData, PostgresError, Tablespace, files};
use std::path::{Path, PathBuf};

/// The tables that are not in a tablespace.
const BASE: &str = "base";

impl NewData {
    /// Like [`Self::stage`], but keeps an interrupted copy. With `reuses_old`, it also takes the table files of the old data, which is useless
    /// afterward. Also returns whether the directory has any.
    pub(crate) async fn stage_for_delta(
        &self,
        spaces: &[Tablespace],
        reuses_old: bool,
    ) -> Result<(PathBuf, CopyLayout, bool), PostgresError> {
        let (target, layout) = match self.interrupted(spaces)? {
            Some(layout) => (self.staging().path().to_owned(), layout),
            None => self.stage(spaces).await?,
        };
        if reuses_old && let Some(old) = self.postgres.old_data().newest()? {
            self.take_tables(&old, &target, &layout)?;
        }
        let is_delta = files::try_exists(&target.join(BASE))?;
        if is_delta {
            // Without this file, pgBackRest refuses a directory that is not empty.
            files::replace(&target.join("PG_VERSION"), "", self.postgres.owner())?;
            files::remove(&target.join(WAL))?;
        }
        Ok((target, layout, is_delta))
    }

    /// The layout of an interrupted copy, if the next one has the same.
    fn interrupted(&self, spaces: &[Tablespace]) -> Result<Option<CopyLayout>, PostgresError> {
        let staging = self.staging();
        if !files::try_exists(&staging.path().join(BASE))? {
            return Ok(None);
        }
        let (options, old) = (
            &self.postgres.setup().basebackup_options,
            self.postgres.old_data().all()?,
        );
        // It fails if the copy had begun to move into its final directories.
        let Ok(layout) = self.postgres.external_dirs().plan(options, spaces, &old) else {
            return Ok(None);
        };
        let mut parts = external_dirs(staging.path())?.into_iter();
        let is_same = parts.all(|part| {
            layout
                .fresh
                .iter()
                .any(|it| (&it.link, &it.place) == (&part.link, &part.place))
        });
        Ok(is_same.then_some(layout))
    }

    /// Can be repeated after an interruption.
    fn take_tables(&self, old: &Path, target: &Path, layout: &CopyLayout) -> Result<(), PostgresError> {
        let (from, to) = (old.join(BASE), target.join(BASE));
        if !files::try_exists(&to)? {
            if !from.is_dir() || from.is_symlink() || files::cannot_be_renamed(&from) {
                return Ok(());
            }
            tracing::info!("reusing the table files of the old data in {}", old.display());
            files::rename(&from, &to)?;
        }
        let external = self.postgres.external_dirs();
        for part in external_dirs(old)?.iter().filter(|part| part.oid().is_some()) {
            // Only this node's own directories lie side by side.
            let mut beside = layout
                .fresh
                .iter()
                .filter(|new| new.place.parent() == part.place.parent());
            if let Some(new) = beside.find(|new| new.link == part.link)
                && external.contents(part, &new.place)?.is_empty()
            {
                files::make_private_dir(&new.place, self.postgres.owner())?;
                external.move_part(part, &part.place, &new.place)?;
            }
        }
        Ok(())
    }
}
