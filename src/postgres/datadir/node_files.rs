//! Preserves the files in the data directory that belong to this machine, while a rewind or a clone replaces that directory's contents
//! with those of another server. Everything here blocks.
//!
//! Those are certificates, keys and keytabs, and symbolic links. They are recognized by their contents, because the settings of a damaged
//! server cannot be read, and because files that a connection string or the node file names need the same. Any other unknown file may be
//! the data of an extension, and must come from the source.

use super::external_dirs::WAL;
use super::side_dirs::own_entries;
use crate::{Postgres, PostgresError, files};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The file in the Raft directory that has them meanwhile, so that they also survive a restart of the daemon.
const STORE: &str = "node-files.json";
/// The size of the largest file that is examined, bytes.
const LARGEST: u64 = 1 << 20;
/// How many levels of subdirectories are searched.
const DEPTH: usize = 3;
/// A directory with more entries holds data or logs, and is not searched.
const MAX_ENTRIES: usize = 200;

/// A preserved entry.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Entry {
    File(Vec<u8>),
    Link(PathBuf),
}

/// Entries by their paths in the data directory.
type Entries = BTreeMap<PathBuf, Entry>;

/// The files of this machine in the data directory.
#[derive(Clone)]
pub struct NodeFiles {
    postgres: Postgres,
    store: PathBuf,
}

impl NodeFiles {
    /// Those of this server, which are stored in `raft_dir` while its data is replaced.
    pub fn new(postgres: Postgres, raft_dir: &Path) -> Self {
        Self {
            postgres,
            store: raft_dir.join(STORE),
        }
    }

    /// Stores them. Those of an attempt that was interrupted stay: the data directory may have the other server's by now.
    pub fn save(&self) -> Result<(), PostgresError> {
        if files::try_exists(&self.store)? {
            return Ok(());
        }
        let mut root = self.postgres.setup().real_data_dir();
        if own_entries(&root)?.is_empty() {
            root = self.postgres.old_data().newest()?.unwrap_or(root);
        }
        let mut found = Entries::new();
        for name in own_entries(&root)?.into_iter().filter(|name| name != WAL) {
            let is_data = ["base", "global"].contains(&name.as_str()) || name.starts_with("pg_");
            let depth = if is_data || name == "log" { 0 } else { DEPTH };
            collect(&root, Path::new(&name), depth, &mut found);
        }
        if found.is_empty() {
            return Ok(());
        }
        matriarch_base::durable::replace_json(&self.store, &found)
            .map_err(PostgresError::file("write the file", &self.store))
    }

    /// Puts them back, and removes the store. Does nothing while the data directory has no database cluster. An entry that cannot be
    /// restored is logged and skipped: another clone would not help.
    pub fn restore(&self) -> Result<(), PostgresError> {
        let root = self.postgres.setup().real_data_dir();
        if !files::try_exists(&self.store)? || !files::try_exists(&root.join("PG_VERSION"))? {
            return Ok(());
        }
        let bytes = fs::read(&self.store).map_err(PostgresError::file("read the file", &self.store))?;
        let entries: Entries = serde_json::from_slice(&bytes).unwrap_or_else(|why| {
            let store = self.store.display();
            tracing::error!(
                "{store} is damaged: {why}. Hint: install this node's certificates in the data \
                 directory again"
            );
            Entries::new()
        });
        for (name, entry) in entries {
            let shown = name.display();
            match self.put_back(&root.join(&name), entry) {
                Ok(false) => {}
                Ok(true) => tracing::info!("restored this node's own {shown} in the data directory"),
                Err(why) => tracing::error!(
                    "could not restore this node's own {shown}: {why}. Hint: install it again"
                ),
            }
        }
        self.forget()
    }

    /// Returns whether it has changed anything. A directory of the source stays.
    fn put_back(&self, path: &Path, entry: Entry) -> Result<bool, PostgresError> {
        let is_dir = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
        if is_dir || read_entry(path).is_ok_and(|found| found.as_ref() == Some(&entry)) {
            return Ok(false);
        }
        if let Some(parent) = path.parent().filter(|parent| !parent.is_dir()) {
            files::make_private_dir(parent, self.postgres.owner())?;
        }
        match entry {
            Entry::File(bytes) => files::replace(path, bytes, self.postgres.owner())?,
            Entry::Link(target) => {
                files::remove_file(path)?;
                files::link(&target, path)?;
                files::sync_parent(path)?;
            }
        }
        Ok(true)
    }

    /// Removes the store. A server that starts uses the files that are there, so older ones must never replace them.
    pub fn forget(&self) -> Result<(), PostgresError> {
        matriarch_base::durable::remove(&self.store)
            .map_err(PostgresError::file("remove the file", &self.store))
    }
}

/// Adds the entry `name` of the data directory, or those below it. One that cannot be read is of no use to the server either.
fn collect(root: &Path, name: &Path, depth: usize, found: &mut Entries) {
    let path = root.join(name);
    if path.is_dir() && !path.is_symlink() {
        let names = files::names(&path).ok().flatten().unwrap_or_default();
        if depth > 0 && names.len() <= MAX_ENTRIES {
            names
                .iter()
                .for_each(|entry| collect(root, &name.join(entry), depth - 1, found));
        }
        return;
    }
    match read_entry(&path) {
        Ok(entry) => found.extend(entry.map(|entry| (name.to_owned(), entry))),
        Err(why) => tracing::warn!("could not read {}, so it is not preserved: {why}", path.display()),
    }
}

/// Reads a link, or a file with credentials; `None` for anything else.
fn read_entry(path: &Path) -> io::Result<Option<Entry>> {
    let _as_owner = files::as_owner();
    let meta = fs::symlink_metadata(path)?;
    if meta.is_symlink() {
        return Ok(Some(Entry::Link(fs::read_link(path)?)));
    }
    if !meta.is_file() || meta.len() > LARGEST {
        return Ok(None);
    }
    let bytes = fs::read(path)?;
    let is_pem = bytes
        .split(|byte| *byte == b'\n')
        .any(|line| line.starts_with(b"-----BEGIN "));
    let is_keytab = path.extension().is_some_and(|extension| extension == "keytab");
    Ok((is_pem || is_keytab).then_some(Entry::File(bytes)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<super::Entries>("node_files");
    }
}
