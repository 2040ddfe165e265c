//! Puts configuration files where the server reads them, and keeps backups of them beside the data.
//!
//! initdb writes these files into the data directory, and a base backup copies only that directory, without the links in it.
//! If `config_dir` is elsewhere, the files are copied there. Backups are kept in the data directory under Patroni's names
//! (`pg_hba.conf.backup`); a new copy restores missing files from them, and with the operator's file, what that includes from `config_dir`.

use super::syntax;
use crate::{ConfFiles, PostgresError, files};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

/// The files that are backed up. The first is never restored from its backup: Matriarch regenerates it.
const FILES: [&str; 4] = [
    "postgresql.conf",
    "postgresql.base.conf",
    "pg_hba.conf",
    "pg_ident.conf",
];

const BASE: &str = FILES[1];
/// The backup of what [`BASE`] includes from a separate `config_dir`, as the JSON of [`Included`].
const INCLUDED: &str = "postgresql.includes.backup";

/// The contents of each file by the [`key`] of its path in `config_dir`; `None` for a directory.
type Included = BTreeMap<String, Option<Contents>>;

/// A JSON string can hold only UTF-8.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Contents {
    Text(String),
    Bytes(Vec<u8>),
}

impl Contents {
    fn new(bytes: Vec<u8>) -> Self {
        String::from_utf8(bytes).map_or_else(|invalid| Self::Bytes(invalid.into_bytes()), Self::Text)
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// A relative path as a JSON key. If it is not UTF-8, the key is a slash and one character for each byte.
fn key(path: &Path) -> String {
    match path.to_str() {
        Some(text) => text.to_owned(),
        None => b"/"
            .iter()
            .chain(path.as_os_str().as_bytes())
            .map(|byte| char::from(*byte))
            .collect(),
    }
}

fn path_of(key: &str) -> PathBuf {
    match key.strip_prefix('/') {
        Some(bytes) => OsString::from_vec(bytes.chars().flat_map(u8::try_from).collect()).into(),
        None => key.into(),
    }
}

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
        if setup.has_separate_config_dir() && !files::exists(&config.join(BASE)) {
            self.restore_included()?;
        }
        for name in FILES {
            let place = config.join(name);
            let made = data.join(name);
            let kept = data.join(format!("{name}.backup"));
            if !files::exists(&place) {
                // postgresql.conf is regenerated; its backup must not be taken for the operator's file.
                let lost = match files::read_bytes(&made)? {
                    Some(text) => Some(text),
                    None if name != "postgresql.conf" => files::read_bytes(&kept)?,
                    None => None,
                };
                if let Some(text) = lost {
                    files::replace(&place, &text, owner)?;
                }
            }
        }
        Ok(())
    }

    fn restore_included(&self) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        let backup = setup.data_dir.join(INCLUDED);
        let Some(json) = files::read_bytes(&backup)? else {
            return Ok(());
        };
        let all: Included = serde_json::from_slice(&json).map_err(|why| {
            PostgresError::Misconfigured(format!(
                "could not parse {}: {why}. Hint: copy the included configuration files from another member, and remove this file",
                backup.display()
            ))
        })?;
        for (key, text) in &all {
            let path = path_of(key);
            if !stays_inside(&path) {
                continue;
            }
            let place = setup.config_dir.join(path);
            let dir = match place.parent() {
                Some(parent) if text.is_some() => parent,
                _ => &place,
            };
            if !files::exists(dir) {
                files::make_private_dir(dir, self.postgres.owner())?;
            }
            if let Some(text) = text.as_ref()
                && !files::exists(&place)
            {
                files::replace(&place, text.bytes(), self.postgres.owner())?;
            }
        }
        Ok(())
    }

    fn back_up_included(&self) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        // PostgreSQL reports a file that it cannot read. The last backup is kept meanwhile.
        let Ok(paths) = syntax::includes(&setup.config_dir.join(BASE)) else {
            return Ok(());
        };
        let entry = |path: &PathBuf| {
            let inner = normalized(path);
            let inner = inner.strip_prefix(&setup.config_dir).ok()?;
            let text = if path.is_dir() {
                None
            } else {
                Some(Contents::new(files::read_bytes(path).ok()??))
            };
            Some((key(inner), text))
        };
        let all: Included = paths.iter().filter_map(entry).collect();
        let text = serde_json::to_string(&all).unwrap_or_default();
        files::replace_changed(&setup.data_dir.join(INCLUDED), &text, self.postgres.owner()).map(drop)
    }

    /// Backs up the configuration files in the data directory.
    pub(super) fn back_up(&self) -> Result<(), PostgresError> {
        if self.postgres.setup().has_separate_config_dir() {
            self.back_up_included()?;
        }
        for name in FILES {
            if let Some(text) = files::read_bytes(&self.postgres.setup().config_dir.join(name))? {
                let kept = self.postgres.data_dir().join(format!("{name}.backup"));
                if name != "postgresql.conf" {
                    files::replace_changed(&kept, &text, self.postgres.owner())?;
                } else if files::read_bytes(&kept)?.as_ref() != Some(&text) {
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
        let Some(text) = files::read_bytes(&config.join(HBA))? else {
            return Ok(());
        };
        files::replace_changed(&config.join(LAST_VALID_HBA), &text, self.postgres.owner()).map(drop)
    }

    /// The path of that copy, if there is one.
    pub fn last_valid_hba(&self) -> Option<PathBuf> {
        Some(self.postgres.setup().config_dir.join(LAST_VALID_HBA)).filter(|path| path.exists())
    }
}

/// Whether a relative path cannot lead out of its directory, except through a symbolic link.
fn stays_inside(path: &Path) -> bool {
    path.components().all(|part| matches!(part, Component::Normal(_)))
}

/// Resolves `..` without regard to symbolic links.
fn normalized(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            other => plain.push(other),
        }
    }
    plain
}
