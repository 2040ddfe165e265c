//! The installed `matriarch` binary, which a package update replaces while processes still run the old one.

use crate::clock;
use crate::proc::{Process, TICKS_PER_SECOND};
use matriarch_core::cluster::Moment;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The path by which this process was started. The first call must precede any update, after which the kernel knows the path only
/// as that of a deleted file.
pub fn installed_binary() -> io::Result<&'static Path> {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = PATH.get() {
        return Ok(path);
    }
    let running = std::env::current_exe()?;
    // An update may change a symbolic link instead of the file.
    let named = std::env::args_os().next().map(PathBuf::from);
    let named =
        named.filter(|path| path.is_absolute() && path.canonicalize().is_ok_and(|file| file == running));
    Ok(PATH.get_or_init(|| named.unwrap_or(running)))
}

/// Whether a process runs another file than the installed binary; blocking. False if it has exited.
pub fn is_outdated(pid: i32) -> io::Result<bool> {
    match Process::of(pid).exe() {
        Ok(running) => Ok(!installed_binary()?
            .canonicalize()
            .is_ok_and(|installed| installed == running)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        // The kernel does not show the binary of a process that has file capabilities.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => predates(pid, installed_binary()?),
        Err(error) => Err(error),
    }
}

/// Whether a file, or the link to it, has changed since a process started.
fn predates(pid: i32, file: &Path) -> io::Result<bool> {
    let started = Moment((Process::of(pid).stat()?.start_ticks + 2) * 1_000 / TICKS_PER_SECOND);
    let (age_ms, wall_ms) = (clock::now().since(started), clock::wall_ms());
    Ok([file.metadata()?, file.symlink_metadata()?].iter().any(|meta| {
        let changed_ms = (meta.ctime() * 1_000 + meta.ctime_nsec() / 1_000_000).unsigned_abs();
        (wall_ms.saturating_sub(age_ms)..=wall_ms).contains(&changed_ms)
    }))
}
