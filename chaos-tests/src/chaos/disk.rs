//! A node's own disk: an ext4 in a file, which can be filled up and whose power can be cut.

use crate::chaos::Error;
use crate::sys;
use nix::sys::statvfs::statvfs;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Size of a disk. The file is sparse.
const SIZE: u64 = 3 << 30;
/// Attempts to unmount a disk whose last process has just died.
const UMOUNT_ATTEMPTS: u32 = 200;

/// A mounted disk. Dropping it unmounts it.
pub struct Disk {
    image: PathBuf,
    mounted: PathBuf,
}

impl Disk {
    /// Makes a disk and mounts it on this empty directory.
    pub fn new(mounted: &Path) -> Result<Self, Error> {
        let image = mounted.with_extension("img");
        let file = File::create(&image)?;
        file.set_len(SIZE)?;
        let name = image.display().to_string();
        // No blocks are kept for root: a full disk must be full for PostgreSQL and for the daemon alike.
        run("mkfs.ext4", &["-q", "-m", "0", &name])?;
        let disk = Self {
            image,
            mounted: mounted.to_owned(),
        };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), Error> {
        let image = self.image.display().to_string();
        let mounted = self.mounted.display().to_string();
        run("mount", &["-o", "loop", &image, &mounted])?;
        crate::disk::remove_limit(&self.mounted);
        Ok(())
    }

    fn umount(&self) -> Result<(), Error> {
        let mut last = Error::from("umount was not attempted");
        for _ in 0..UMOUNT_ATTEMPTS {
            match run("umount", &[&self.mounted.display().to_string()]) {
                Ok(()) => return Ok(()),
                Err(error) => last = error,
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        Err(last)
    }

    /// Simulates a power failure, and verifies that a write fails.
    pub fn cut_power(&self) -> Result<(), Error> {
        let root = File::open(&self.mounted)?;
        sys::cut_power(&root).map_err(|error| format!("FS_IOC_SHUTDOWN: {error}"))?;
        match File::create(self.mounted.join("after-the-end")) {
            Ok(_) => Err("a file could be made after the power was cut".into()),
            Err(_) => Ok(()),
        }
    }

    /// Restores power. No process may be using the disk.
    pub fn restore_power(&self) -> Result<(), Error> {
        self.umount()?;
        self.mount()
    }

    /// Blocks every write, or ends that.
    pub fn set_frozen(&self, is_frozen: bool) -> Result<(), Error> {
        run(
            "fsfreeze",
            &[
                if is_frozen { "--freeze" } else { "--unfreeze" },
                &self.mounted.display().to_string(),
            ],
        )
    }

    /// Limits the writes of the processes in `group` to this many a second, or removes the limit.
    pub fn limit_iops(&self, group: &super::freezer::Freezer, iops: Option<u32>) -> Result<(), Error> {
        let device = crate::disk::device_number(&self.mounted)?;
        let (file, line) = match crate::disk::shared_limits() {
            Some(file) => (file, format!("{device} {}", iops.unwrap_or(0))),
            None => (
                group.members().with_file_name("io.max"),
                format!(
                    "{device} wiops={}",
                    iops.map_or("max".to_owned(), |iops| iops.to_string())
                ),
            ),
        };
        std::fs::write(&file, line).map_err(|why| format!("{}: {why}", file.display()).into())
    }

    /// Fills the disk, and verifies that a write fails.
    pub fn fill(&self) -> Result<(), Error> {
        let path = self.ballast();
        for _ in 0..20 {
            let stat = statvfs(&self.mounted).map_err(std::io::Error::from)?;
            let free = stat.blocks_available() * stat.fragment_size();
            let already = path.metadata().map_or(0, |meta| meta.len());
            if free < 64 * 1024 {
                break;
            }
            // Metadata takes some; whatever is left is taken in the next round.
            let take = already + (free - free / 64).max(32 * 1024);
            let _ = run(
                "fallocate",
                &["-l", &take.to_string(), &path.display().to_string()],
            );
        }
        let mut rest = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.mounted.join("ballast-rest"))?;
        for _ in 0..64 {
            if rest
                .write_all(&[1_u8; 64 * 1024])
                .and_then(|()| rest.sync_data())
                .is_err()
            {
                return Ok(());
            }
        }
        Err("the disk is not full".into())
    }

    /// Frees the space that `fill` took.
    pub fn empty(&self) {
        let _ = std::fs::remove_file(self.ballast());
        let _ = std::fs::remove_file(self.mounted.join("ballast-rest"));
    }

    /// Whether it is full on purpose.
    pub fn is_filled(&self) -> bool {
        self.ballast().exists()
    }

    fn ballast(&self) -> PathBuf {
        self.mounted.join("ballast")
    }

    /// Flushes all pending writes.
    pub fn sync(&self) -> Result<(), Error> {
        run("sync", &["-f", &self.mounted.display().to_string()])
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.umount().is_err() {
            let _ = run("umount", &["-l", &self.mounted.display().to_string()]);
        }
        let _ = std::fs::remove_file(&self.image);
    }
}

/// Runs a command to completion.
pub fn run(program: &str, arguments: &[&str]) -> Result<(), Error> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program} {arguments:?}: {}", stderr.trim()).into())
}
