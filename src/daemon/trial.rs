//! Does what a start of the daemon does with its files, beside the running one and without changing any.

use super::{DaemonError, raft_settings};
use crate::certificates::Certificates;
use crate::node::PostgresOps;
use crate::node::ledger::Ledger;
use matriarch_core::config::Config;
use nix::unistd::{AccessFlags, access};
use std::path::{Path, PathBuf};

/// What a start opens in the Raft directory. The other files are replaced, or are not needed.
const OPENED: [&str; 10] = [
    "api.lock",
    "guard.lock",
    "guard.sock",
    "identity",
    "lock",
    "log",
    "proxy.lock",
    "sequence",
    "snapshots",
    "synced",
];

/// Why a trial start has failed.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    /// As a real start would report it.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// A certificate or key cannot be used.
    #[error("{0}")]
    Tls(String),
    /// A file that the daemon writes cannot be written.
    #[error("cannot read and write {}: {}", .0.display(), .1.desc())]
    Access(PathBuf, nix::errno::Errno),
    /// The Raft store would be refused.
    #[error(transparent)]
    Store(#[from] matriarch_raft::StorageError),
}

impl TrialError {
    /// Whether only the trial has failed, as for lack of temporary space.
    pub fn is_inconclusive(&self) -> bool {
        matches!(self, Self::Store(matriarch_raft::StorageError::Io { .. }))
    }
}

/// With `reads_store`, it also opens a copy of the Raft store.
///
/// # Errors
/// The first obstacle.
pub fn trial_start(config: &Config, reads_store: bool) -> Result<(), TrialError> {
    let dir = &config.raft.data_dir;
    writable(dir, 0)?;
    OPENED.iter().try_for_each(|name| writable(&dir.join(name), 2))?;
    if let Some(log) = config.log.dir.as_ref().map(|dir| dir.join(crate::log::LOG_NAME)) {
        log.ancestors()
            .find(|it| it.exists())
            .map_or(Ok(()), |it| writable(it, 0))?;
    }
    Ledger::open(dir).map_err(DaemonError::from)?;
    if let Some(section) = &config.postgresql {
        PostgresOps::check(config, section).map_err(DaemonError::from)?;
    }
    if let Some(why) = Certificates::read(config, Vec::new()).unusable.into_iter().next() {
        return Err(TrialError::Tls(why));
    }
    let settings = raft_settings(config, false, false);
    matriarch_raft::check_certificates(&settings).map_err(DaemonError::from)?;
    if let Some(tls) = &config.restapi.tls {
        crate::api::check_tls(tls).map_err(|why| TrialError::Tls(why.to_string()))?;
    }
    if reads_store {
        matriarch_raft::verify_store(dir, &settings.cluster)?;
    }
    Ok(())
}

/// Checks a file if it exists, or a directory with its contents down to this depth.
fn writable(path: &Path, depth: u32) -> Result<(), TrialError> {
    let is_dir = path.is_dir();
    let search = if is_dir {
        AccessFlags::X_OK
    } else {
        AccessFlags::empty()
    };
    match access(path, AccessFlags::R_OK | AccessFlags::W_OK | search) {
        Ok(()) | Err(nix::errno::Errno::ENOENT) => {}
        Err(why) => return Err(TrialError::Access(path.to_owned(), why)),
    }
    if !is_dir || depth == 0 {
        return Ok(());
    }
    // sled ignores other files in its directory, but a start copies them.
    let is_used = |name: &str| {
        ["blobs", "conf", "db"].contains(&name) || name.starts_with("snap.") || !path.ends_with("log")
    };
    for entry in path.read_dir().into_iter().flatten().flatten() {
        if is_used(&entry.file_name().to_string_lossy()) || access(&entry.path(), AccessFlags::R_OK).is_err()
        {
            writable(&entry.path(), depth - 1)?;
        }
    }
    Ok(())
}
