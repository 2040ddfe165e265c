//! File operations on behalf of the owner of the data directory: atomic, durable writes and safe access as root.

use super::error::PostgresError;
use super::run::Program;
use matriarch_base::{proc, sys};
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The kernel's limit for a chain of symbolic links.
const MAX_LINKS: usize = 40;

/// The user that PostgreSQL runs as, if the daemon runs as root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// Appends `suffix` to the last component of `path`.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(suffix);
    PathBuf::from(text)
}

/// Changes the owner of `path` to the user that PostgreSQL runs as, if that is another user and does not own it already.
pub(super) fn chown(path: &Path, owner: Option<Owner>) -> Result<(), PostgresError> {
    let Some(owner) = owner else { return Ok(()) };
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.uid() == owner.uid) {
        return Ok(());
    }
    let failed = PostgresError::file("change its owner to the owner of the data directory", path);
    if !only_root_can_change(path) {
        let why = io::Error::other(
            "it is owned by another user and is in a directory that users other than root can modify",
        );
        return Err(failed(why));
    }
    std::os::unix::fs::lchown(path, Some(owner.uid), Some(owner.gid)).map_err(failed)
}

/// Flushes a directory, which makes its entries durable.
pub(super) fn sync_dir(path: &Path) -> Result<(), PostgresError> {
    access(path, || File::open(path))
        .and_then(|dir| dir.sync_all())
        .map_err(PostgresError::file("fsync the directory", path))
}

/// Flushes the parent directory of `path`, which makes its entry durable.
pub(super) fn sync_parent(path: &Path) -> Result<(), PostgresError> {
    path.parent().map_or(Ok(()), sync_dir)
}

/// Flushes the whole file system of this directory to disk.
pub(super) fn sync_file_system(dir: &Path) -> Result<(), PostgresError> {
    let synced = access(dir, || fs::File::open(dir)).and_then(|dir| Ok(nix::unistd::syncfs(dir)?));
    synced.map_err(PostgresError::file("sync the file system", dir))
}

/// The user as which a daemon that runs as root accesses the server's files. There is one server for each daemon.
static OWNER: Mutex<Option<Arc<sys::FileUser>>> = Mutex::new(None);

/// Sets the user as which files are accessed from now on.
pub(super) fn set_owner(owner: Option<Owner>) {
    let user = owner.map(|owner| Arc::new(sys::FileUser::new(owner.uid, Some(owner.gid))));
    *OWNER.lock().unwrap_or_else(PoisonError::into_inner) = user;
}

/// Makes file system calls of this thread run as the owner until the returned value is dropped; `None` if the daemon runs as
/// that user.
///
/// A superuser of the database can create links and files in the server's directories, so root must read and write nothing
/// there that the owner could not. A running server also reads new files at once: a file that belongs to root, even for a
/// moment, terminates a standby that looks for new timelines and fails a base backup.
pub fn as_owner() -> Option<sys::FileUserHeld> {
    let user = OWNER.lock().unwrap_or_else(PoisonError::into_inner).clone();
    user.map(|user| user.hold())
}

/// Runs `work` as the owner. If the owner lacks permission, root repeats it, but only where the owner cannot have placed a
/// link on the path: the data directory or the password file may be in a directory that belongs to root.
fn access<T>(path: &Path, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let held = as_owner();
    let is_root = held.is_some();
    let done = work();
    drop(held);
    match done {
        Err(why) if is_root && why.kind() == ErrorKind::PermissionDenied && only_root_can_change(path) => {
            work()
        }
        done => done,
    }
}

/// Whether only root can have changed the path to `path`: root owns every directory and link on it, and other users cannot
/// write there, or only in a directory with the sticky bit.
pub fn only_root_can_change(path: &Path) -> bool {
    const OTHERS_WRITE: u32 = 0o022;
    const STICKY: u32 = 0o1000;
    let is_roots = |dir: &Path| {
        fs::symlink_metadata(dir).is_ok_and(|meta| {
            let open = meta.mode() & OTHERS_WRITE != 0 && meta.mode() & STICKY == 0;
            meta.uid() == 0 && (meta.is_symlink() || !open)
        })
    };
    let is_safe = |path: &Path| {
        let mut above = path.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty());
        above.all(|dir| !exists(dir) || is_roots(dir))
    };
    // The same must hold for the path that the links lead to.
    let there = path.ancestors().skip(1).find(|dir| exists(dir));
    let leads = there.and_then(|dir| dir.canonicalize().ok());
    path.is_absolute() && is_safe(path) && leads.is_some_and(|dir| is_safe(&dir.join("file")))
}

/// Creates a file that must not exist yet, with mode 0600. It belongs to the owner from its creation where the directory's
/// permissions allow it.
pub(super) fn create(path: &Path, text: impl AsRef<[u8]>, owner: Option<Owner>) -> Result<(), PostgresError> {
    create_without_sync(path, text.as_ref(), owner)?
        .sync_all()
        .map_err(PostgresError::file("write the file", path))
}

fn create_without_sync(path: &Path, text: &[u8], owner: Option<Owner>) -> Result<File, PostgresError> {
    let open = || {
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
    };
    let mut file = access(path, open).map_err(PostgresError::file("create the file", path))?;
    file.write_all(text)
        .map_err(PostgresError::file("write the file", path))?;
    chown(path, owner).map(|()| file)
}

/// Replaces a file atomically and durably.
pub(super) fn replace(
    path: &Path,
    text: impl AsRef<[u8]>,
    owner: Option<Owner>,
) -> Result<(), PostgresError> {
    let fresh = with_suffix(path, ".matriarch-tmp");
    remove_file(&fresh)?;
    create(&fresh, text, owner)?;
    rename(&fresh, path)
}

/// Replaces a file atomically; after a power failure it may be incomplete.
pub(super) fn replace_without_sync(
    path: &Path,
    bytes: &[u8],
    owner: Option<Owner>,
) -> Result<(), PostgresError> {
    let fresh = with_suffix(path, ".matriarch-tmp");
    remove_file(&fresh)?;
    create_without_sync(&fresh, bytes, owner)?;
    access(&fresh, || fs::rename(&fresh, path)).map_err(PostgresError::file("rename it", &fresh))
}

/// Replaces a file if its text differs; returns whether it did.
pub(super) fn replace_changed(
    path: &Path,
    text: impl AsRef<[u8]>,
    owner: Option<Owner>,
) -> Result<bool, PostgresError> {
    if read_bytes(path)?.as_deref() == Some(text.as_ref()) {
        return Ok(false);
    }
    replace(path, text, owner).map(|()| true)
}

/// Reads a file as text, to parse or display it; `None` if it does not exist. Bytes that are not UTF-8 are replaced, so whatever is
/// written back must come from [`read_bytes`].
pub(super) fn read(path: &Path) -> Result<Option<String>, PostgresError> {
    Ok(read_bytes(path)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Reads a file; `None` if it does not exist.
pub(super) fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, PostgresError> {
    match access(path, || fs::read(path)) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(None),
        Err(why) => Err(PostgresError::file("read the file", path)(why)),
    }
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> Result<(), PostgresError> {
    match access(path, || fs::remove_file(path)) {
        Err(why) if why.kind() != ErrorKind::NotFound => {
            Err(PostgresError::file("remove the file", path)(why))
        }
        _ => Ok(()),
    }
}

/// Removes a directory and its contents if it exists; symbolic links in it are not followed. An entry that cannot be removed does not
/// keep the others.
pub(super) fn remove_tree(path: &Path) -> Result<(), PostgresError> {
    match access(path, || fs::remove_dir_all(path)) {
        Err(why) if why.kind() != ErrorKind::NotFound => {
            let _as_owner = as_owner();
            let entries = (!path.is_symlink()).then(|| path.read_dir());
            for entry in entries.into_iter().flatten().flatten().flatten() {
                let _ = fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()));
            }
            Err(PostgresError::file("remove the directory", path)(why))
        }
        _ => Ok(()),
    }
}

/// Removes a file, or a directory with its contents.
pub(super) fn remove(path: &Path) -> Result<(), PostgresError> {
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir()) {
        remove_tree(path)
    } else {
        remove_file(path)
    }
}

/// Runs [`remove_tree`] on a blocking thread: a large directory takes a while.
pub(super) async fn remove_tree_async(path: &Path) -> Result<(), PostgresError> {
    let path = path.to_owned();
    run_blocking(move || remove_tree(&path)).await
}

/// Runs work on a thread that may block.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PostgresError> + Send + 'static,
) -> Result<T, PostgresError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|why| Program::failed("a background task", why.to_string()))?
}

/// A path in the directory for temporary files; its file or directory is removed when this is dropped.
pub(super) struct Temporary(pub(super) PathBuf);

impl Temporary {
    /// A path that is not in use.
    pub(super) fn new() -> Self {
        let name = format!(
            "matriarch-{}-{}",
            std::process::id(),
            matriarch_base::clock::boot_ns()
        );
        Self(std::env::temp_dir().join(name))
    }

    /// A new file that only the owner can read.
    pub(super) fn file(text: &str, owner: Option<Owner>) -> Result<Self, PostgresError> {
        let file = Self::new();
        create(&file.0, text, owner).map(|()| file)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = remove(&self.0);
    }
}

/// Creates a symbolic link at `path` that belongs to the owner.
pub(super) fn link(to: &Path, path: &Path) -> Result<(), PostgresError> {
    access(path, || std::os::unix::fs::symlink(to, path))
        .map_err(PostgresError::file("create the symbolic link", path))
}

/// Renames a file or directory and flushes the target's parent directory.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), PostgresError> {
    access(from, || fs::rename(from, to)).map_err(PostgresError::file("rename it", from))?;
    sync_parent(to)
}

/// Moves these names from one directory to another on the same file system; durable when all are moved.
pub(super) fn move_all(names: &[String], from: &Path, to: &Path) -> Result<(), PostgresError> {
    if names.is_empty() {
        return Ok(());
    }
    for name in names {
        let old = from.join(name);
        access(&old, || fs::rename(&old, to.join(name))).map_err(PostgresError::file("rename it", &old))?;
    }
    sync_dir(to)?;
    sync_dir(from)
}

/// Copies the mode of one directory to another.
pub(super) fn copy_mode(from: &Path, to: &Path) -> Result<(), PostgresError> {
    fs::metadata(from)
        .and_then(|meta| access(to, || fs::set_permissions(to, meta.permissions())))
        .map_err(PostgresError::file("set the permissions of the directory", to))
}

/// Resolves a path that may be a symbolic link, even a dangling one.
pub(super) fn resolve_link(path: &Path) -> PathBuf {
    // With a trailing slash, a link would not be recognised.
    let mut place: PathBuf = path.components().collect();
    for _ in 0..MAX_LINKS {
        let Ok(target) = fs::read_link(&place) else { break };
        let target: PathBuf = target.components().collect();
        place = place
            .parent()
            .map_or_else(|| target.clone(), |dir| dir.join(&target));
    }
    place
}

/// Creates a directory of mode 0700 and its missing parents.
pub(super) fn make_private_dir(path: &Path, owner: Option<Owner>) -> Result<(), PostgresError> {
    make_dir(path, 0o700, owner)
}

/// Creates a directory with this mode and its missing parents.
pub(super) fn make_dir(path: &Path, mode: u32, owner: Option<Owner>) -> Result<(), PostgresError> {
    access(path, || fs::create_dir_all(path)).map_err(PostgresError::file("create the directory", path))?;
    chown(path, owner)?;
    access(path, || {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    })
    .map_err(PostgresError::file("set the permissions of the directory", path))?;
    sync_parent(path)
}

/// Creates a directory with this mode and its missing parents as the owner; root does not help where the owner lacks
/// permission.
pub(super) fn make_dir_as_owner(path: &Path, mode: u32) -> Result<(), PostgresError> {
    let _as_owner = as_owner();
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode)))
        .map_err(PostgresError::file("create the directory", path))
}

/// Whether the path exists, even as a dangling link.
///
/// # Errors
/// It cannot be determined, as after an I/O error or without permission.
pub(super) fn try_exists(path: &Path) -> Result<bool, PostgresError> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        Err(why) => Err(PostgresError::file("determine whether it exists", path)(why)),
    }
}

/// Whether the path exists or may exist: only a path that is known to be absent gives `false`. Use [`try_exists`] where a wrong
/// `true` does harm.
pub(super) fn exists(path: &Path) -> bool {
    try_exists(path).unwrap_or(true)
}

/// Whether two paths lead to the same file or directory.
pub(super) fn is_same_path(one: &Path, other: &Path) -> bool {
    one == other || matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// Whether a directory cannot be renamed: it is a mount point, or its parent is not writable.
pub(super) fn cannot_be_renamed(path: &Path) -> bool {
    let Some(parent) = path.parent() else { return true };
    let own = mount_of(path);
    let above = mount_of(parent);
    let held = as_owner();
    let modes = AccessFlags::W_OK | AccessFlags::X_OK;
    let writable = faccessat(AT_FDCWD, parent, modes, AtFlags::AT_EACCESS).is_ok();
    drop(held);
    let writable = writable || (nix::unistd::geteuid().is_root() && only_root_can_change(path));
    path.exists() && (own != above || !writable)
}

/// The mount id of a directory. The device number does not suffice: a file system can be bind-mounted beside itself.
fn mount_of(path: &Path) -> Option<u64> {
    let dir = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(path)
        .ok()?;
    proc::mount_id(dir.as_fd())
}

/// The sorted names in a directory; `None` if it does not exist.
pub(super) fn names(path: &Path) -> Result<Option<Vec<String>>, PostgresError> {
    let text = |name: &OsString| name.to_string_lossy().into_owned();
    Ok(exact_names(path)?.map(|names| names.iter().map(text).collect()))
}

/// The same for a directory of the operator's files, whose names need not be UTF-8.
pub(super) fn exact_names(path: &Path) -> Result<Option<Vec<OsString>>, PostgresError> {
    let entries = match access(path, || fs::read_dir(path)) {
        Ok(entries) => entries,
        Err(why) if why.kind() == ErrorKind::NotFound => return Ok(None),
        Err(why) => return Err(PostgresError::file("list the directory", path)(why)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(PostgresError::file("list the directory", path))?;
        names.push(entry.file_name());
    }
    names.sort();
    Ok(Some(names))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn root_is_used_only_for_paths_that_other_users_cannot_change() {
        if !nix::unistd::geteuid().is_root() {
            // The test harness would capture and drop the output of `eprintln!`.
            let line = "SKIPPED postgres::files::tests: needs root\n";
            io::stderr().write_all(line.as_bytes()).unwrap();
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own");
        let theirs = dir.path().join("theirs");
        for path in [&own, &theirs] {
            fs::create_dir(path).unwrap();
        }
        std::os::unix::fs::chown(&theirs, Some(65_534), None).unwrap();
        symlink(&own, dir.path().join("link")).unwrap();
        symlink(&theirs, dir.path().join("away")).unwrap();
        symlink(&own, dir.path().join("planted")).unwrap();
        std::os::unix::fs::lchown(dir.path().join("planted"), Some(65_534), None).unwrap();
        for (path, is) in [
            ("own/x", true),
            ("own/new/x", true),
            ("link/x", true),
            ("theirs/x", false),
            ("away/x", false),
            ("planted/x", false),
        ] {
            assert_eq!(only_root_can_change(&dir.path().join(path)), is, "{path}");
        }
    }
}
