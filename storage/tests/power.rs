//! Power failure tests: an ext4 file system on a loop device is shut down while a child process writes; unsynced data
//! is lost.
//!
//! Requires root, loop devices and e2fsprogs; otherwise the test reports why it is skipped. The mounts are in a mount
//! namespace of the test's thread, so they always end with it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod common;

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use common::{Checker, Rng};
use nix::sched::{CloneFlags, unshare};

/// Power failures with `fdatasync`; none may lose data.
const CUTS: u64 = 25;

/// Power failures without `fdatasync`; at least one must lose data.
const CUTS_UNPROTECTED: u64 = 10;

/// `FS_IOC_SHUTDOWN`, and its flag for not writing the journal.
const SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
static NO_LOG_FLUSH: u32 = 2;

#[test]
fn child() {
    common::child();
}

#[test]
fn acknowledged_writes_survive_a_power_cut() {
    let Some(mut disk) = Disk::prepare() else { return };
    let mut rng = Rng(1);
    let mut checker = Checker::default();
    for cut in 0..CUTS {
        disk.cut_while_writing(true, 1 + rng.below(400) as usize, &mut checker);
        checker
            .verify(&disk.store())
            .unwrap_or_else(|what| panic!("cut {cut}: {what}"));
    }
    println!(
        "{CUTS} power cuts, {} acknowledgements checked, nothing lost",
        checker.lines
    );
}

#[test]
fn without_fdatasync_the_same_test_fails() {
    let Some(mut disk) = Disk::prepare() else { return };
    let mut rng = Rng(2);
    for cut in 0..CUTS_UNPROTECTED {
        let mut checker = Checker::default();
        disk.cut_while_writing(false, 50 + rng.below(400) as usize, &mut checker);
        if let Err(what) = checker.verify(&disk.store()) {
            println!("lost at cut {cut}: {what}");
            return;
        }
        std::fs::remove_dir_all(disk.store()).unwrap();
    }
    panic!("nothing was lost in {CUTS_UNPROTECTED} cuts without fdatasync: this test proves nothing");
}

/// A file system with a simulated power switch.
struct Disk {
    dir: tempfile::TempDir,
}

impl Disk {
    fn prepare() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        File::create(&image).unwrap().set_len(64 << 20).unwrap();
        std::fs::create_dir(dir.path().join("mnt")).unwrap();
        let skipped = if !run("mkfs.ext4", &[Path::new("-q"), &image]) {
            "mkfs.ext4"
        } else if unshare(CloneFlags::CLONE_NEWNS).is_err() {
            "unshare (needs root)"
        } else if !run("mount", &[Path::new("--make-rprivate"), Path::new("/")]) {
            "mount --make-rprivate"
        } else {
            let disk = Self { dir };
            if disk.mount() {
                return Some(disk);
            }
            "mount -o loop"
        };
        // The test harness would capture and drop the output of `eprintln!`.
        let line = format!("SKIPPED storage power: {skipped} failed\n");
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
        None
    }

    fn mount(&self) -> bool {
        run(
            "mount",
            &[
                Path::new("-o"),
                Path::new("loop"),
                &self.dir.path().join("image"),
                &self.mounted(),
            ],
        )
    }

    fn mounted(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    fn store(&self) -> PathBuf {
        self.mounted().join("raft")
    }

    /// Lets a child write until it has reported `enough` acknowledgements, then cuts the power and restores it.
    fn cut_while_writing(&mut self, fdatasync: bool, enough: usize, checker: &mut Checker) {
        let (mut child, mut lines) = common::spawn(&self.store(), fdatasync);
        let lines_before = checker.lines;
        while checker.lines - lines_before < enough {
            checker.record(&lines.next().expect("the child lives until the power goes"));
        }
        let root = File::open(self.mounted()).unwrap();
        // SAFETY: the descriptor is open for the whole call and the argument is a valid pointer to the u32 it reads.
        let answer = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN, &raw const NO_LOG_FLUSH) };
        assert_eq!(answer, 0, "{}", std::io::Error::last_os_error());
        // Proof of the power failure: the child's writes fail. What it reports until then counts.
        let failure = lines
            .by_ref()
            .inspect(|line| checker.record(line))
            .find(|line| line.starts_with("failed"));
        let _ = child.kill();
        child.wait().unwrap();
        let failure = failure.expect("the child must notice that its disk is gone");
        assert!(failure.contains("Input/output error"), "{failure}");
        drop(root);
        assert!(
            run("umount", &[&self.mounted()]),
            "nothing holds the file system any more"
        );
        assert!(self.mount(), "the file system comes back");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run("umount", &[Path::new("-l"), &self.mounted()]);
    }
}

fn run(program: &str, arguments: &[&Path]) -> bool {
    let status = Command::new(program)
        .args(arguments)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}
