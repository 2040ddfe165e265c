//! Disk space that is set aside, so that the store can write when other programs have filled its file system.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate, posix_fallocate};
use nix::sys::statvfs::fstatvfs;

/// The name of the file that holds the space.
pub(crate) const FILE: &str = "reserve";
/// Size of a full reserve in bytes.
const SIZE: u64 = 16 << 20;
/// Its size is a multiple of this many bytes.
const STEP: u64 = 64 << 10;
/// Free bytes that are provided beyond the data of a write, for partly used blocks and metadata.
const MARGIN: u64 = 256 << 10;
/// Free bytes below which space is allocated ahead for the log.
const LOW: u64 = 64 << 20;
/// Bytes allocated beyond the end of the log: two of sled's segments.
const AHEAD: u64 = 1 << 20;
/// The number of empty files in the directory `reserve.inodes`, and the free inodes that are provided for a write.
const INODES: u64 = 24;
const INODE_MARGIN: u64 = 4;

/// A preallocated file in the directory of a store. It is shortened right before a write that would not fit, and only by what
/// that write needs, because the program that filled the disk may take whatever else is released. It grows again as soon as
/// space is free. Some empty files do the same for inodes.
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

    /// Creates the file unless it exists, and fills it as far as there is free space.
    ///
    /// # Errors
    /// The file cannot be created, or the file system cannot preallocate space.
    pub fn create(&self) -> io::Result<()> {
        File::options().create(true).append(true).open(&self.0)?;
        self.adjust(0)
    }

    /// Releases what a write of `bytes` lacks, or refills the reserve with what that write leaves free.
    pub fn make_room(&self, bytes: u64) {
        // The write that follows reports a failing disk.
        if let Err(error) = self.adjust(bytes) {
            tracing::debug!(%error, "could not resize the disk space reserve file {}", self.0.display());
        }
    }

    /// Prepares a write to the log's file. On a nearly full disk its next blocks are allocated ahead, where no other program can
    /// take them: a WAL receiver that retries, for example, takes all free space several times a second.
    pub(crate) fn make_room_in(&self, log: &File) {
        let allocate = || -> io::Result<()> {
            let meta = log.metadata()?;
            let end = meta.len().saturating_add(AHEAD);
            if free_bytes(log)? >= LOW {
                return self.adjust(0);
            }
            self.adjust(end.saturating_sub(meta.blocks().saturating_mul(512)))?;
            Ok(fallocate(
                log,
                FallocateFlags::FALLOC_FL_KEEP_SIZE,
                0,
                end.cast_signed(),
            )?)
        };
        if let Err(error) = allocate() {
            tracing::debug!(%error, "could not allocate space for the Raft log");
        }
    }

    fn adjust(&self, bytes: u64) -> io::Result<()> {
        let file = match File::options().write(true).open(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let size = file.metadata()?.len();
        let spare = free_bytes(&file)?
            .saturating_add(size)
            .saturating_sub(bytes.saturating_add(MARGIN));
        let target = (spare - spare % STEP).min(SIZE);
        if target < size {
            if size == SIZE {
                tracing::warn!(
                    "the disk is full; using the space reserved in {}",
                    self.0.display()
                );
            }
            file.set_len(target)?;
            // A journaling file system reuses blocks only after their release is committed.
            file.sync_all()?;
        } else if target > size {
            posix_fallocate(&file, 0, target.cast_signed())?;
        }
        self.adjust_inodes(&file)
    }

    fn adjust_inodes(&self, file: &File) -> io::Result<()> {
        let stat = fstatvfs(file)?;
        let (dir, free) = (self.0.with_extension("inodes"), stat.files_available());
        let files = (0..INODES).map(|number| dir.join(number.to_string()));
        if stat.files() > 0 && free < INODE_MARGIN {
            let kept = files.filter(|path| path.exists());
            (free..INODE_MARGIN)
                .zip(kept)
                .try_for_each(|(_, path)| std::fs::remove_file(path))?;
        } else if free > 4 * INODES && !dir.join("0").exists() {
            std::fs::create_dir_all(&dir)?;
            files.rev().try_for_each(|path| File::create(path).map(drop))?;
        }
        Ok(())
    }
}

/// Bytes that an unprivileged user can still write to the file system of `file`.
fn free_bytes(file: &File) -> io::Result<u64> {
    let stat = fstatvfs(file)?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}
