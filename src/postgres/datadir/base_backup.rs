//! Copies the data of a running server with pg_basebackup.

use super::contents::set_standby_signal;
use super::external_dirs::CopyLayout;
use super::side_dirs::own_entries;
use crate::run::Program;
use crate::sql::conninfo::Remote;
use crate::{NewData, PostgresError, Tablespace, UpgradeData, files};
use matriarch_base::sql::Rights;
use matriarch_core::cluster::Endpoint;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// The longest wait for a checkpoint that an operator wants spread: the maximum of `checkpoint_timeout`.
pub(super) const SPREAD_CHECKPOINT: Duration = Duration::from_secs(24 * 3600);

impl NewData {
    /// Copies into `<data_dir>.matriarch-new` and renames it when complete. Where the data directory cannot be renamed, the
    /// copy is made inside it and its files are moved. `spaces` are the source's tablespaces.
    pub async fn base_backup(
        &self,
        from: &Endpoint,
        spaces: &[Tablespace],
        progress: watch::Sender<Option<String>>,
    ) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        // A server of another cluster does not report its tablespaces. pg_basebackup ignores the mapping of one that it does not have.
        let spaces = match self.postgres.old_data().newest()? {
            Some(old) if spaces.is_empty() => self
                .postgres
                .external_dirs()
                .source_of(&old, &setup.basebackup_options)?,
            _ => spaces.to_vec(),
        };
        let (target, layout) = self.stage(&spaces).await?;
        let is_spread = layout
            .options
            .iter()
            .any(|option| option == "--checkpoint=spread");
        let checkpoint = if is_spread {
            SPREAD_CHECKPOINT
        } else {
            Duration::ZERO
        };
        // The server collects a manifest in a temporary file, and only a superuser could lift `temp_file_limit`.
        let wants_manifest = layout
            .options
            .iter()
            .any(|option| option.starts_with("--manifest-"));
        let manifest = (!wants_manifest).then_some("--no-manifest");
        let program = || {
            let program = Program::long("pg_basebackup")
                .waiting_up_to(checkpoint)
                // The upstream cluster of a standby cluster may have another version.
                .env("PGOPTIONS", Rights::Ordinary.options(None))
                .arg("-D")
                .arg(&target);
            setup
                .with_connection(program, "-d", Remote::Replication, from)
                .args([
                    "-X",
                    "stream",
                    "-c",
                    "fast",
                    "--progress",
                    "--no-password",
                    "--no-sync",
                ])
                .arg(format!("--label={}", crate::wal::archiver::CLONE_LABEL))
                .args(manifest)
                .args(layout.options.clone())
        };
        let show = |line: &str| {
            if let Some(percent) = percent(line) {
                progress.send_replace(Some(percent));
            }
        };
        let binaries = self.postgres.binaries();
        let mut finished = binaries.watch(program(), |_| (), show).await?;
        // After a major upgrade this node may still have the binaries of the former version.
        if let Some(major) = incompatible(&finished.last_lines) {
            let dir = UpgradeData::of(&self.postgres).bin_dir_of(major)?;
            let binaries = crate::run::Binaries {
                dir,
                ..binaries.clone()
            };
            finished = binaries.watch(program(), |_| (), show).await?;
        }
        progress.send_replace(None);
        if !finished.success {
            self.unstage(&target, &layout).await?;
            return Err(Program::failed("pg_basebackup", finished.last_lines));
        }
        self.sync(&target).await?;
        self.complete()
    }

    /// Creates the empty directory for a copy with these tablespaces, and chooses its external directories.
    pub(crate) async fn stage(&self, spaces: &[Tablespace]) -> Result<(PathBuf, CopyLayout), PostgresError> {
        let setup = self.postgres.setup();
        let owner = self.postgres.owner();
        let dir = &setup.real_data_dir();
        let target = self.staging().path().to_owned();
        setup.write_pgpass(owner)?;
        if !own_entries(dir)?.is_empty() {
            return Err(PostgresError::Misconfigured(format!(
                "{} is not empty. Hint: move it aside first",
                dir.display()
            )));
        }
        self.remove_staged(&target).await?;
        let layout = self.postgres.external_dirs().plan(
            &setup.basebackup_options,
            spaces,
            &self.postgres.old_data().all()?,
        )?;
        self.unstage(&target, &layout).await?;
        files::make_private_dir(&target, owner)?;
        Ok((target, layout))
    }

    /// Removes an unfinished copy.
    pub(crate) async fn unstage(&self, target: &Path, layout: &CopyLayout) -> Result<(), PostgresError> {
        for fresh in &layout.fresh {
            files::remove_tree_async(&fresh.place).await?;
        }
        self.remove_staged(target).await
    }

    /// Makes the copy, which is complete and on disk, the data directory.
    pub(crate) fn complete(&self) -> Result<(), PostgresError> {
        let staged = self.staging();
        // The source may have had no signal file at that moment; a copy must only ever start as a standby.
        set_standby_signal(staged.path(), true, self.postgres.owner())?;
        self.postgres.external_dirs().install(staged.path())?;
        staged.become_data_dir()
    }
}

/// The major version of a server that this pg_basebackup cannot copy.
fn incompatible(message: &str) -> Option<u32> {
    let (_, version) = message.split_once("incompatible server version ")?;
    let digits = version.split(|letter: char| !letter.is_ascii_digit()).next()?;
    digits.parse().ok()
}

/// Parses the percentage from `12345/67890 kB (18%), 0/1 tablespace`.
fn percent(line: &str) -> Option<String> {
    let (_, rest) = line.split_once(" kB (")?;
    let (number, _) = rest.split_once("%)")?;
    number
        .trim()
        .parse::<u32>()
        .ok()
        .map(|number| format!("{number}%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_required_version_is_parsed_from_the_pg_basebackup_error() {
        let message = "pg_basebackup: error: incompatible server version 18.1 (Debian 18.1-1)";
        assert_eq!(incompatible(message), Some(18));
        assert_eq!(incompatible("pg_basebackup: error: connection refused"), None);
    }

    #[test]
    fn percentages() {
        assert_eq!(
            percent("12345/67890 kB (18%), 0/1 tablespace"),
            Some("18%".to_owned())
        );
        assert_eq!(
            percent("    0/22831 kB (  0%), 0/1 tablespace"),
            Some("0%".to_owned())
        );
        assert_eq!(percent("waiting for checkpoint"), None);
    }
}
