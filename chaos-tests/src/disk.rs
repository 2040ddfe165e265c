//! A small disk of its own for a node's data: an ext4 image on a loop device, which can be filled and made read-only.

use crate::cluster::chown_to_postgres;
use std::path::{Path, PathBuf};
use std::process::Command;

const BALLAST: &str = "ballast";

/// Why such disks cannot be created on this machine, if so.
pub fn unavailable() -> Option<String> {
    if !nix::unistd::Uid::effective().is_root() {
        return Some("small disks need root".to_owned());
    }
    let tools = ["mkfs.ext4", "mount", "umount", "fallocate", "fsfreeze"];
    let missing = tools
        .into_iter()
        .find(|tool| Command::new(tool).arg("--version").output().is_err());
    let loops = Path::new("/dev/loop-control").exists();
    match (missing, loops) {
        (Some(tool), _) => Some(format!("{tool} is not installed")),
        (None, false) => Some("there is no /dev/loop-control".to_owned()),
        _ => None,
    }
}

/// A mounted disk. Dropping it unmounts and deletes it.
#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    image: PathBuf,
}

/// See [`Disk::stall`].
pub struct Stall<'a>(&'a Disk);

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze", &text(&self.0.at)]);
    }
}

/// The number of the device that is mounted there, as `major:minor`.
pub(crate) fn device_number(mounted: &Path) -> std::io::Result<String> {
    use nix::sys::stat::{major, minor};
    let device = std::os::unix::fs::MetadataExt::dev(&mounted.metadata()?);
    Ok(format!("{}:{}", major(device), minor(device)))
}

/// With control groups of version 1: the file that limits the writes to each device, for all processes of this program's group.
pub(crate) fn shared_limits() -> Option<PathBuf> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let (_, own) = groups.lines().find_map(|line| line.split_once(":blkio:"))?;
    Some(format!("/sys/fs/cgroup/blkio{own}/blkio.throttle.write_iops_device").into())
}

/// A loop device keeps the limit that a test has set before it was killed.
pub(crate) fn remove_limit(mounted: &Path) {
    if let Some((file, device)) = shared_limits().zip(device_number(mounted).ok()) {
        let _ = std::fs::write(file, format!("{device} 0"));
    }
}

impl Disk {
    /// Creates and mounts a disk of `mib` MiB.
    pub fn create(image: PathBuf, at: PathBuf, mib: u64) -> Self {
        std::fs::create_dir_all(&at).expect("the mount point is made");
        let file = std::fs::File::create(&image).expect("the image is made");
        file.set_len(mib << 20).expect("the image has its size");
        run("mkfs.ext4", &["-q", "-m", "0", &text(&image)]);
        let disk = Self { at, image };
        disk.mount();
        chown_to_postgres(&disk.at);
        disk
    }

    /// Allocates all free space, and asserts that the disk is full.
    pub fn fill(&self) {
        let ballast = text(&self.at.join(BALLAST));
        // What is freed meanwhile is taken too; the last piece is as small as a block.
        for size in [16 << 20, 1 << 20, 64 << 10, 4 << 10_u64] {
            loop {
                let length = std::fs::metadata(&ballast).map_or(0, |file| file.len());
                let from = length.to_string();
                let size = size.to_string();
                let taken = Command::new("fallocate")
                    .args(["-o", &from, "-l", &size, &ballast])
                    .output();
                if !taken.expect("fallocate runs").status.success() {
                    // A part of it may have been taken.
                    break;
                }
            }
        }
        assert!(
            self.available_bytes() < 1 << 20,
            "{} bytes are left of a full disk",
            self.available_bytes()
        );
    }

    /// Frees the space that `fill` took.
    pub fn free(&self) {
        std::fs::remove_file(self.at.join(BALLAST)).expect("the ballast is removed");
    }

    /// Makes it read-only as it is, or writable again. The kernel refuses the first while files are open for writing.
    pub fn set_read_only(&self, read_only: bool) {
        let options = if read_only { "remount,ro" } else { "remount,rw" };
        run("mount", &["-o", options, &text(&self.at)]);
    }

    /// Blocks every write until the result is dropped.
    pub fn stall(&self) -> Stall<'_> {
        run("fsfreeze", &["--freeze", &text(&self.at)]);
        Stall(self)
    }

    /// Makes every further write fail with EIO.
    pub fn fail(&self) {
        let root = std::fs::File::open(&self.at).expect("the disk is mounted");
        crate::sys::cut_power(&root).expect("the file system is shut down");
    }

    /// Mounts what had reached the disk before [`fail`](Self::fail); no process may use it. That is a copy of the image, because the
    /// mount namespace of another test may still hold the failed file system.
    pub fn restore_power(&self) {
        self.unmount();
        let copy = self.image.with_extension("copy");
        run("cp", &["--sparse=always", &text(&self.image), &text(&copy)]);
        std::fs::rename(copy, &self.image).expect("the image is replaced");
        self.mount();
    }

    /// Unmounts it; no process may use it.
    pub fn unmount(&self) {
        assert!(self.try_unmount(), "{} cannot be unmounted", text(&self.at));
    }

    /// Mounts it again.
    pub fn mount(&self) {
        run("mount", &["-o", "loop", &text(&self.image), &text(&self.at)]);
        remove_limit(&self.at);
    }

    fn try_unmount(&self) -> bool {
        // Its processes have been killed, but the kernel may need a moment to let go of their files.
        (0..100).any(|attempt| {
            if attempt > 0 {
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            let unmounted = Command::new("umount").arg(&self.at).output();
            unmounted.is_ok_and(|output| output.status.success())
        })
    }

    /// Bytes left for PostgreSQL.
    pub fn available_bytes(&self) -> u64 {
        let stat = nix::sys::statvfs::statvfs(&self.at).expect("the disk is mounted");
        stat.blocks_available() * stat.fragment_size()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let gone = self.try_unmount();
        assert!(
            gone || std::thread::panicking(),
            "{} cannot be unmounted",
            text(&self.at)
        );
        let _ = std::fs::remove_file(&self.image);
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .expect("the tool runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {stderr}");
}

/// Makes every process that opens this file for writing wait, until the result is dropped.
pub fn stall_file(path: &Path) -> std::io::Result<std::fs::File> {
    let file = std::fs::File::open(path)?;
    crate::sys::delay_writers(&file)?;
    Ok(file)
}

/// Creates a directory, and empty files in it until its file system has no free inode.
pub fn use_up_inodes(dir: &std::path::Path) {
    std::fs::create_dir(dir).unwrap();
    // The limit protects a file system that is not one of the tests' small ones.
    let is_refused = |number: u32| std::fs::File::create(dir.join(number.to_string())).is_err();
    assert!(
        (0..500_000).any(is_refused),
        "{} has too many inodes",
        dir.display()
    );
}
