//! Crash-safe storage for a Raft log: entries, metadata and snapshots, durable before they are acknowledged.
//!
//! This crate knows neither Raft nor what runs above it. It defines the trait [`Log`] and implements it once, in
//! [`Store`], on sled. Another engine can replace it if it passes the same tests.
//!
//! ```text
//!  append / put / truncate          dir/
//!     | insert inline                 lock        one process at a time
//!     v                               identity    cluster name and format version
//!  sled's buffers  <---- readers      synced      number of completed syncs
//!     | bounded queue                 log/db      sled: trees `log` and `meta`
//!     v                               snapshots/  NUMBER.snapshot, the newest and one older
//!  flush thread: count, flush, fdatasync, count, acknowledge in order
//! ```
//!
//! Invariants. A test breaks each of them on purpose or kills a process to check it:
//!
//! 1. An acknowledged write is on the device. sled's `flush` only hands bytes to the kernel, so the flush thread then
//!    calls `fdatasync` on the same file. One sync serves all waiting requests.
//! 2. Acknowledgements come in the order of the appends, and none follows a failed one: the first failed sync closes
//!    the store, because the content of the disk is unknown after it.
//! 3. After a crash the disk holds a prefix of what was written. Truncation deletes from the end and purging from the
//!    beginning, so a prefix never has a hole. The purged pointer is durable before the first deletion.
//! 4. All data is in sled's one synced file. Values are split into pieces (`entries`), because sled moves large pages
//!    to files that it does not sync.
//! 5. Every value carries a magic number, a version and a checksum over its key and bytes. A store that is damaged, in
//!    use, of a newer format or of another cluster is refused with an error and not changed. sled repairs by dropping
//!    data, so a copy is opened and read first (`engine`); the count of syncs (`progress`) distinguishes a truncated
//!    file from a complete one.
//!
//! Caveats:
//!
//! - Opening reads the whole log and needs disk space for a second copy; keep the log short by purging.
//! - A full disk is fatal, unless the directory has a [`Reserve`] and that is not used up.
//! - Callbacks run on the flush thread: they must be quick and must not call the store.
//! - A failing disk is reported within about 2 s (`sled_wakeup`). A hanging disk is reported after 60 s, and only to callers
//!   of a durable operation; hanging appends are never acknowledged.
//! - Two handles of one process may overlap for a moment while sled closes the first. The file `lock` excludes other
//!   processes.

mod engine;
mod entries;
mod envelope;
mod error;
mod files;
mod flusher;
mod identity;
mod log;
mod metadata;
mod progress;
mod reserve;
mod sled_wakeup;
mod snapshots;
mod store;
mod verify;

pub use error::StorageError;
pub use log::{Done, Entry, Log, Meta};
pub use reserve::Reserve;
pub use snapshots::{Snapshot, Snapshots};
pub use store::{Options, Store};
pub use verify::{fingerprint, verify};
