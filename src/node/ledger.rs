//! The ledger: the few facts that must survive a restart, in a small file outside the data directory that is replaced
//! atomically.

use matriarch_core::cluster::{FIRST_LEVEL, LEVEL};
pub use matriarch_core::node::ledger::{DataOperation, LedgerRecord};
use serde::Serialize;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "node.json";

/// The file that `demote-cluster --offline` writes.
const DEMOTION: &str = "demotion.json";

/// The ledger cannot be read or written; the node cannot continue safely.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The content is invalid.
    #[error(
        "{path} is damaged: {why}. Hint: stop this node, remove its Raft directory, and start it to \
         rejoin the cluster"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// A newer release has used the directory in a way that excludes a downgrade.
    #[error(
        "cannot downgrade to Matriarch {}: {path} has format {found}, and this version supports only \
         formats up to {LEVEL}. Nothing was changed. Hint: install the newer version again",
        env!("CARGO_PKG_VERSION")
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u64,
    },
    /// The thread that writes it was lost.
    #[error("could not write the node state file node.json: {0}")]
    Lost(String),
}

/// The ledger's file.
#[derive(Clone, Debug)]
pub struct Ledger {
    dir: PathBuf,
}

impl Ledger {
    /// Fails if the Raft directory has a newer format. Other problems are left to [`Self::open`].
    pub fn refuse_downgrade(dir: &Path) -> Result<(), LedgerError> {
        let path = dir.join(FILE);
        let facts: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
        match facts.get("version").and_then(serde_json::Value::as_u64) {
            Some(found) if found > LEVEL.into() => Err(LedgerError::Newer { path, found }),
            _ => Ok(()),
        }
    }

    /// Reads the file of this or any earlier release, and keeps its version; without one the facts are new.
    pub fn open(dir: &Path) -> Result<(Self, LedgerRecord), LedgerError> {
        Self::refuse_downgrade(dir)?;
        let path = dir.join(FILE);
        let ledger = Self { dir: dir.to_owned() };
        match fs::read(&path) {
            Ok(bytes) => {
                let facts: LedgerRecord =
                    serde_json::from_slice(&bytes).map_err(|why| LedgerError::Damaged {
                        path: path.clone(),
                        why: why.to_string(),
                    })?;
                Ok((ledger, facts))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let facts = LedgerRecord {
                    version: FIRST_LEVEL.into(),
                    is_new: true,
                    ..LedgerRecord::default()
                };
                Ok((ledger, facts))
            }
            Err(source) => Err(LedgerError::Io { path, source }),
        }
    }

    /// Leaves a demotion for the next start of the daemon, which alone writes the ledger. `change` adds `standby_cluster`.
    pub fn request_demotion(&self, facts: &LedgerRecord, change: &str) -> Result<(), LedgerError> {
        let path = self.dir.join(DEMOTION);
        let write = || {
            let owner = fs::metadata(&self.dir)?;
            // Root must not follow a link that the owner of the directory has made.
            let _ = fs::remove_file(&path);
            let file = File::create_new(&path)?;
            serde_json::to_writer(&file, &(facts.generation, change))?;
            std::os::unix::fs::fchown(&file, Some(std::os::unix::fs::MetadataExt::uid(&owner)), None)?;
            file.sync_all()?;
            File::open(&self.dir)?.sync_all()
        };
        write().map_err(|source| LedgerError::Io { path, source })
    }

    /// Moves a requested demotion into the facts.
    pub fn take_demotion(&self, facts: &mut LedgerRecord) -> Result<(), LedgerError> {
        let path = self.dir.join(DEMOTION);
        let failed = |source| LedgerError::Io {
            path: path.clone(),
            source,
        };
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read.map_err(failed)?,
        };
        (facts.generation, facts.demotion) =
            serde_json::from_slice(&bytes).map_err(|why| failed(why.into()))?;
        self.write(facts)?;
        fs::remove_file(&path).map_err(failed)
    }

    /// Replaces the facts; they are on disk when this returns.
    pub fn write(&self, facts: &LedgerRecord) -> Result<(), LedgerError> {
        let path = self.dir.join(FILE);
        write_durably(&self.dir, &path, facts).map_err(|source| LedgerError::Io { path, source })
    }
}

/// Replaces a small file in the Raft directory `dir` atomically and durably, also if its disk is full.
pub(in crate::node) fn write_durably(dir: &Path, path: &Path, facts: &impl Serialize) -> io::Result<()> {
    matriarch_raft::Reserve::of(dir).make_room(0);
    matriarch_base::durable::replace_json(path, facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ledger_survives_reopening_and_a_corrupt_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (ledger, mut facts) = Ledger::open(dir.path()).unwrap();
        assert!(facts.is_new && facts.is_newcomer());
        facts.doing = Some(DataOperation::Clone);
        ledger.write(&facts).unwrap();
        assert_eq!(Ledger::open(dir.path()).unwrap().1, facts, "also that it is new");
        fs::write(dir.path().join(FILE), b"{").unwrap();
        let why = Ledger::open(dir.path()).err().unwrap().to_string();
        assert!(why.contains("node.json is damaged"), "{why}");
    }

    #[test]
    fn only_a_higher_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let open = |version: u16| {
            fs::write(
                dir.path().join(FILE),
                format!(r#"{{"version":{version},"used":7}}"#),
            )
            .unwrap();
            Ledger::open(dir.path()).map(|(_, facts)| (facts.version, facts.used.0))
        };
        for version in [LEVEL - 1, LEVEL] {
            assert_eq!(open(version).unwrap(), (version.into(), 7));
        }
        std::assert_matches!(open(LEVEL + 1), Err(LedgerError::Newer { .. }));
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<LedgerRecord>("ledger");
    }
}
