//! Stores [`LastSeen`] in the Raft directory, without delaying the node loop.

use super::ledger::write_durably;
use matriarch_core::node::LastSeen;
use matriarch_watch::Awaited;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tokio::sync::watch;

/// Reads the record; blocking. Without one, nothing is known of the server.
pub(super) fn read(dir: &Path) -> LastSeen {
    let path = dir.join(LastSeen::FILE);
    let read = || Ok::<_, io::Error>(serde_json::from_slice(&std::fs::read(&path)?)?);
    read().unwrap_or_else(|why| {
        if why.kind() != ErrorKind::NotFound {
            tracing::warn!(
                "could not read {}: {why}; an outdated data directory may not be detected",
                path.display()
            );
        }
        LastSeen::default()
    })
}

/// Writes the newest record whenever it changes, until its sender is dropped.
pub(super) async fn write(dir: PathBuf, mut records: watch::Receiver<LastSeen>) {
    while records.changed().await.is_ok() {
        let (dir, record) = (dir.clone(), records.latest_and_update());
        let written =
            tokio::task::spawn_blocking(move || write_durably(&dir, &dir.join(LastSeen::FILE), &record));
        // The self-test of the Raft disk reports the cause.
        if let Ok(Err(why)) = written.await {
            tracing::debug!("could not write {}: {why}", LastSeen::FILE);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<super::LastSeen>("last-seen");
    }
}
