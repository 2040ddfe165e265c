//! The flush thread, which makes writes durable: it takes all queued requests, syncs once and acknowledges them in
//! order.

use std::fs::File;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use crate::log::Done;
use crate::progress::Progress;
use crate::sled_wakeup::WakeupThread;
use crate::{Reserve, StorageError, engine};

/// Capacity of the request queue. Further callers block, so a slow disk slows down its writers.
const QUEUE: usize = 1024;

/// The handle of the flush thread.
pub(crate) struct Flusher {
    queue: Option<SyncSender<Request>>,
    thread: Option<JoinHandle<()>>,
    failed: Arc<OnceLock<StorageError>>,
}

/// A caller's request for the next sync. `refused` is the error of a write that failed before the sync.
struct Request {
    done: Done,
    refused: Option<StorageError>,
}

/// What the flush thread needs for a sync.
pub(crate) struct Disk {
    /// The database; its buffers are flushed to the file first.
    pub(crate) db: sled::Db,
    /// Our own handle on sled's file for `fdatasync`, which sled does not call.
    pub(crate) file: File,
    /// The path of the file, for error messages.
    pub(crate) path: PathBuf,
    /// Counts the syncs, in the database and in the file `synced`.
    pub(crate) progress: Progress,
    /// Wakes sled when a sync does not finish.
    pub(crate) nudge: WakeupThread,
    /// Provides space on a full disk.
    pub(crate) reserve: Reserve,
    /// Whether to call `fdatasync`; false only in the test that shows the need for it.
    pub(crate) fdatasync: bool,
}

impl Flusher {
    pub(crate) fn start(disk: Disk) -> Result<Self, StorageError> {
        let failed = Arc::new(OnceLock::new());
        let (queue, requests) = sync_channel(QUEUE);
        let path = disk.path.clone();
        let thread = std::thread::Builder::new()
            .name("storage-flush".to_owned())
            .spawn({
                let failed = Arc::clone(&failed);
                move || run(disk, &requests, &failed)
            })
            .map_err(|error| StorageError::io(&path, "start the flush thread", &error))?;
        Ok(Self {
            queue: Some(queue),
            thread: Some(thread),
            failed,
        })
    }

    /// Requests a sync of everything written before this call; the flush thread then calls `done`. With `refused`,
    /// `done` receives that error instead, still in order. Any such error but `TooLarge` closes the store.
    pub(crate) fn request(&self, done: Done, refused: Option<StorageError>) {
        if let Some(error) = &refused {
            fail(&self.failed, error);
        }
        let request = Request { done, refused };
        let returned = match &self.queue {
            Some(queue) => queue.send(request).err().map(|returned| returned.0),
            None => Some(request),
        };
        if let Some(Request { done, .. }) = returned {
            done(Err(self.error().unwrap_or(StorageError::Closed)));
        }
    }

    /// Closes the store because of `error`.
    pub(crate) fn fail(&self, error: &StorageError) {
        fail(&self.failed, error);
    }

    /// Returns the error that closed the store, if any.
    pub(crate) fn error(&self) -> Option<StorageError> {
        self.failed.get().cloned()
    }
}

impl Drop for Flusher {
    /// Closes the queue and waits until the thread has answered all requests.
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            let is_self = thread.thread().id() == std::thread::current().id();
            // After a failure the disk may block the thread forever.
            if !is_self && self.failed.get().is_none() && thread.join().is_err() {
                tracing::error!("the storage flush thread panicked");
            }
        }
    }
}

fn run(mut disk: Disk, requests: &Receiver<Request>, failed: &OnceLock<StorageError>) {
    while let Ok(first) = requests.recv() {
        let batch: Vec<Request> = std::iter::once(first)
            .chain(requests.try_iter().take(QUEUE))
            .collect();
        let outcome = match failed.get() {
            Some(error) => Err(error.clone()),
            None => disk.sync_watched(),
        };
        if let Err(error) = &outcome {
            fail(failed, error);
        }
        for Request { done, refused } in batch {
            done(refused.map_or_else(|| outcome.clone(), Err));
        }
    }
    // Syncs what `put_lazy` wrote since the last sync.
    if failed.get().is_none()
        && let Err(error) = disk.sync_watched()
    {
        fail(failed, &error);
    }
    if failed.get().is_some() {
        engine::abandon(&disk.db);
    }
}

/// Closes the store, except after `TooLarge`. After a failed write or sync the content of the disk is unknown, and a
/// retry would only hide that.
fn fail(failed: &OnceLock<StorageError>, error: &StorageError) {
    let fatal = !matches!(error, StorageError::TooLarge { .. });
    if fatal && failed.set(error.clone()).is_ok() {
        tracing::error!(%error, "the Raft store is no longer writable");
    }
}

impl Disk {
    fn sync_watched(&mut self) -> Result<(), StorageError> {
        self.nudge.step();
        let outcome = self.sync();
        self.nudge.step();
        outcome
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.reserve.make_room_in(&self.file);
        self.progress.begin()?;
        self.db
            .flush()
            .map_err(|error| StorageError::sled(&self.path, "write", &error))?;
        if self.fdatasync {
            self.file
                .sync_data()
                .map_err(|error| StorageError::io(&self.path, "sync", &error))?;
        }
        self.progress.finish()
    }
}
