//! Keeps the server's newest log files across a rewind, because they show why it was replaced. Everything here blocks.
//!
//! pg_rewind treats a log directory like data: it removes or overwrites the files, and copies those of its source.

use crate::PostgresError;
use crate::files::{self, Owner};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The usual values of `log_directory`. The setting itself could name a directory with data.
const DIRS: [&str; 2] = ["log", "pg_log"];
/// How many bytes are kept. They are in memory meanwhile, because pg_rewind reaches every place in a data directory that is a mount point.
const KEPT_BYTES: u64 = 32 << 20;

/// The log files before a rewind.
pub(super) struct OwnLogs {
    data_dir: PathBuf,
    written_at: BTreeMap<PathBuf, SystemTime>,
    /// The ends of the newest ones.
    kept: Vec<(PathBuf, Vec<u8>)>,
}

impl OwnLogs {
    pub(super) fn read(data_dir: PathBuf) -> Result<Self, PostgresError> {
        let written_at = list(&data_dir)?;
        let mut newest_first = Vec::from_iter(&written_at);
        newest_first.sort_by_key(|(_, at)| Reverse(*at));
        let mut kept = Vec::new();
        let mut room = KEPT_BYTES;
        for (path, _) in newest_first {
            if room == 0 {
                break;
            }
            let bytes = read_end(path, room).map_err(PostgresError::file("read the file", path))?;
            room -= bytes.len() as u64;
            kept.push((path.clone(), bytes));
        }
        Ok(Self {
            data_dir,
            written_at,
            kept,
        })
    }

    /// Removes the files that have come from the source, and puts the kept ones back.
    pub(super) fn put_back(self, owner: Option<Owner>) -> Result<(), PostgresError> {
        for (path, at) in list(&self.data_dir)? {
            if self.written_at.get(&path) != Some(&at) {
                files::remove_file(&path)?;
            }
        }
        for (path, bytes) in self.kept.into_iter().rev() {
            let missing = Vec::from_iter(path.ancestors().skip(1).take_while(|dir| !files::exists(dir)));
            for dir in missing.into_iter().rev() {
                files::make_private_dir(dir, owner)?;
            }
            if !files::try_exists(&path)? {
                files::create(&path, bytes, owner)?;
            }
        }
        Ok(())
    }
}

/// The log files, and when each was last written. Links are not followed.
fn list(data_dir: &Path) -> Result<BTreeMap<PathBuf, SystemTime>, PostgresError> {
    let mut found = BTreeMap::new();
    let mut dirs = Vec::from(DIRS.map(|name| data_dir.join(name)));
    while let Some(dir) = dirs.pop() {
        if !fs::symlink_metadata(&dir).is_ok_and(|meta| meta.is_dir()) {
            continue;
        }
        for name in files::exact_names(&dir)?.unwrap_or_default() {
            let path = dir.join(name);
            if let Ok(meta) = fs::symlink_metadata(&path)
                && meta.is_file()
                && let Ok(at) = meta.modified()
            {
                found.insert(path, at);
            } else {
                dirs.push(path);
            }
        }
    }
    Ok(found)
}

fn read_end(path: &Path, most: u64) -> io::Result<Vec<u8>> {
    let _as_owner = files::as_owner();
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(most)))?;
    let mut bytes = Vec::new();
    file.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}
