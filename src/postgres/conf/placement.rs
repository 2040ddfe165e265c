//! Puts configuration files where the server reads them, and keeps backups of them beside the data.
//!
//! initdb writes these files into the data directory, and a base backup copies only that directory, without the links in it.
//! If `config_dir` is elsewhere, the files are copied there. Backups are kept in the data directory under Patroni's names
//! (`pg_hba.conf.backup`); a new copy restores missing files from them.

use crate::{ConfFiles, PostgresError, files};
use std::path::PathBuf;

/// The files that are backed up. The first is never restored from its backup: Matriarch regenerates it.
const FILES: [&str; 4] = [
    "postgresql.conf",
    "postgresql.base.conf",
    "pg_hba.conf",
    "pg_ident.conf",
];

const HBA: &str = "pg_hba.conf";
/// The last pg_hba.conf with which a server started.
const LAST_VALID_HBA: &str = "pg_hba.conf.good";

impl ConfFiles {
    /// Restores missing configuration files from the data directory or its backups.
    pub(crate) fn restore(&self) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        let owner = self.postgres.owner();
        let data = &setup.data_dir;
        let config = &setup.config_dir;
        if setup.has_separate_config_dir() && !files::exists(config) {
            files::make_private_dir(config, owner)?;
        }
        for name in FILES {
            let place = config.join(name);
            let made = data.join(name);
            let kept = data.join(format!("{name}.backup"));
            if !files::exists(&place) {
                // postgresql.conf is regenerated; its backup must not be taken for the operator's file.
                let lost = match files::read(&made)? {
                    Some(text) => Some(text),
                    None if name != "postgresql.conf" => files::read(&kept)?,
                    None => None,
                };
                if let Some(text) = lost {
                    files::replace(&place, &text, owner)?;
                }
            }
        }
        Ok(())
    }

    /// Backs up the configuration files in the data directory.
    pub(super) fn back_up(&self) -> Result<(), PostgresError> {
        for name in FILES {
            if let Some(text) = files::read(&self.postgres.setup().config_dir.join(name))? {
                let kept = self.postgres.data_dir().join(format!("{name}.backup"));
                if name != "postgresql.conf" {
                    files::replace_changed(&kept, &text, self.postgres.owner())?;
                } else if files::read(&kept)?.as_ref() != Some(&text) {
                    // It changes in every failover, and is never restored.
                    files::replace_without_sync(&kept, &text, self.postgres.owner())?;
                }
            }
        }
        Ok(())
    }

    /// Saves a copy of the pg_hba.conf with which the server has just started. Call it only if the file is the operator's own.
    pub fn save_valid_hba(&self) -> Result<(), PostgresError> {
        let config = &self.postgres.setup().config_dir;
        let Some(text) = files::read(&config.join(HBA))? else {
            return Ok(());
        };
        files::replace_changed(&config.join(LAST_VALID_HBA), &text, self.postgres.owner()).map(drop)
    }

    /// The path of that copy, if there is one.
    pub fn last_valid_hba(&self) -> Option<PathBuf> {
        Some(self.postgres.setup().config_dir.join(LAST_VALID_HBA)).filter(|path| path.exists())
    }
}
