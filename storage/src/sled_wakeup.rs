//! Wakes sled when it hangs after a failed write.
//!
//! On one code path sled 0.34 does not wake the threads that wait for a failed write, so they wait forever. Any later
//! insert notices the failure and wakes them. This thread therefore inserts a value while a sync takes too long.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use crate::StorageError;

/// Check interval. A sync that is still running at two consecutive checks takes too long.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The handle of the watching thread, notified when a sync begins and ends. Dropping it ends the thread.
pub(crate) struct WakeupThread {
    /// Counts begins and ends of syncs: odd while one is running.
    phase: Arc<AtomicU64>,
    _alive: SyncSender<()>,
}

impl WakeupThread {
    pub(crate) fn start(meta: sled::Tree, path: &Path) -> Result<Self, StorageError> {
        let phase = Arc::new(AtomicU64::new(0));
        let (alive, ended) = sync_channel::<()>(0);
        let watched = Arc::clone(&phase);
        let watch = move || {
            let mut before = 0;
            while ended.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                let now = watched.load(Ordering::Relaxed);
                if now % 2 == 1 && now == before {
                    // An error of this insert wakes the flush thread, which reports it.
                    drop(meta.insert("nudge", &[]));
                }
                before = now;
            }
        };
        std::thread::Builder::new()
            .name("storage-nudge".to_owned())
            .spawn(watch)
            .map_err(|error| StorageError::io(path, "start the storage wakeup thread", &error))?;
        Ok(Self { phase, _alive: alive })
    }

    /// Marks the begin or the end of a sync.
    pub(crate) fn step(&self) {
        self.phase.fetch_add(1, Ordering::Relaxed);
    }
}
