//! Disk space that is set aside, so that the store can write when other programs have filled its file system.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::fstatvfs;

/// The name of the file that holds the space.
pub(crate) const FILE: &str = "reserve";
/// Size of a full reserve in bytes.
const SIZE: u64 = 16 << 20;
/// Free bytes that are provided beyond the data of a write, for partly used blocks and metadata.
const MARGIN: u64 = 256 << 10;
/// Free bytes above which the reserve is refilled.
const REFILL_ABOVE: u64 = 4 * SIZE;

/// A preallocated file in the directory of a store. It is shortened right before a write that would not fit, and only by what
/// that write needs, because the program that filled the disk may take whatever else is released.
///
/// This is best effort: another program can take the space between its release and the write, which then fails as it would
/// without a reserve.
#[derive(Debug, Clone)]
pub struct Reserve(PathBuf);

impl Reserve {
    /// The reserve in `dir`. It has no effect until it is [created](Self::create).
    pub fn of(dir: &Path) -> Self {
        Self(dir.join(FILE))
    }

    /// Creates the file unless it exists, and fills it if there is enough free space.
    ///
    /// # Errors
    /// The file cannot be created, or the file system cannot preallocate space.
    pub fn create(&self) -> io::Result<()> {
        File::options().create(true).append(true).open(&self.0)?;
        self.adjust(0)
    }

    /// Releases what a write of `bytes` lacks, or refills the reserve if there is enough free space again.
    pub fn make_room(&self, bytes: u64) {
        // The write that follows reports a failing disk.
        if let Err(error) = self.adjust(bytes) {
            tracing::debug!(%error, "could not adjust {}", self.0.display());
        }
    }

    fn adjust(&self, bytes: u64) -> io::Result<()> {
        let file = match File::options().write(true).open(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let (stat, size) = (fstatvfs(&file)?, file.metadata()?.len());
        let free = stat.blocks_available().saturating_mul(stat.fragment_size());
        let missing = bytes.saturating_add(MARGIN).saturating_sub(free);
        if missing > 0 && size > 0 {
            if size == SIZE {
                tracing::warn!(
                    "the disk is full; using the space reserved in {}",
                    self.0.display()
                );
            }
            file.set_len(size.saturating_sub(missing.next_multiple_of(stat.fragment_size().max(1))))?;
            // A journaling file system reuses blocks only after their release is committed.
            file.sync_all()?;
        } else if size < SIZE && free > REFILL_ABOVE.saturating_add(bytes) {
            posix_fallocate(&file, 0, SIZE.cast_signed())?;
        }
        Ok(())
    }
}
