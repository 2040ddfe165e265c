//! The installed `matriarch` binary, which a package update replaces while processes still run the old one.

use std::io::{self, ErrorKind};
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

/// Whether a process runs another file than the installed binary; blocking. False if it has exited, or if the kernel does not show
/// its binary, as is the case with file capabilities.
pub fn is_outdated(pid: i32) -> io::Result<bool> {
    match std::fs::read_link(format!("/proc/{pid}/exe")) {
        Ok(running) => Ok(!installed_binary()?
            .canonicalize()
            .is_ok_and(|installed| installed == running)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(false),
        Err(error) => Err(error),
    }
}
