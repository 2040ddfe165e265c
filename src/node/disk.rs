//! Checks whether PostgreSQL could write to a directory: free space, mount options and, if no server runs there, a real
//! write.

use matriarch_core::cluster::{Failure, Usage, transient};
use matriarch_core::node::{DiskCheck, DiskUse};
use matriarch_postgres::{self as postgres, Tablespace};
use nix::sys::statvfs::{FsFlags, Statvfs, statvfs};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const MIB: u64 = 1 << 20;
/// Free space that a running server needs, bytes. It continues in existing WAL segments, but with less it cannot store a
/// row.
const RUNNING_NEEDS: u64 = 2 * MIB;
/// Free space that a start needs, bytes: it replays WAL, writes a checkpoint and creates WAL segments of 16 MB each.
const START_NEEDS: u64 = 24 * MIB;
/// Free space with which a full disk counts as usable again, bytes; with less it would be full again within a minute.
const RETURN_NEEDS: u64 = 48 * MIB;
/// One free inode is required for this much of that space, bytes.
const BYTES_PER_INODE: u64 = 64 << 10;
/// WAL that waits for the archiver counts as the cause of a full disk from this size on, or from a tenth of the disk, bytes.
const BACKLOG: u64 = 1_024 * MIB;

/// Checks each directory, or its nearest existing parent; returns the first error.
fn check_dirs(dirs: &[PathBuf], need: DiskUse) -> Result<(), Failure> {
    dirs.iter().try_for_each(|dir| {
        check_dir(nearest(dir), need).map_err(|why| transient!("the file system of {} {why}", dir.display()))
    })
}

/// Checks whether PostgreSQL can use this data directory, its pg_wal and its tablespaces. Blocks while a disk does not answer.
pub fn check(data_dir: &Path, need: DiskUse) -> DiskCheck {
    let wal = data_dir.join("pg_wal");
    let tablespaces = postgres::tablespaces(data_dir);
    let checked = check_dirs(&[data_dir.to_owned(), wal.clone()], need);
    let fault = checked.and_then(|()| has_tablespaces(&tablespaces)).err();
    let backlog = fault.as_ref().and_then(|_| filling_backlog(&wal));
    DiskCheck {
        fault: fault.map(|why| match backlog {
            Some(bytes) => format!("{why}, with {} MB of WAL that is not archived", bytes / MIB),
            None => why.to_string(),
        }),
        is_full_of_wal: backlog.is_some(),
        tablespaces,
    }
}

/// Bytes of WAL that wait for the archiver, if they are the reason why the disk of `wal` is full.
fn filling_backlog(wal: &Path) -> Option<u64> {
    let stat = statvfs(wal).ok()?;
    let size = stat.blocks().saturating_mul(stat.fragment_size());
    if size == 0 || free_in(wal)? >= RETURN_NEEDS {
        return None;
    }
    let marks = std::fs::read_dir(wal.join("archive_status")).ok()?.flatten();
    let queued = marks.filter_map(|mark| {
        wal.join(mark.file_name().to_str()?.strip_suffix(".ready")?)
            .metadata()
            .ok()
    });
    let bytes = queued.map(|file| file.len()).sum();
    (bytes >= BACKLOG.min(size / 10)).then_some(bytes)
}

/// Checks that every tablespace exists. PostgreSQL starts without one whose disk is not mounted, and its rows are
/// missing. Free space and write access are not checked: old partitions are often kept on full disks.
fn has_tablespaces(found: &[Tablespace]) -> Result<(), Failure> {
    let is_version = |entry: io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|entry| entry.file_name().to_string_lossy().starts_with("PG_"))
    };
    found.iter().try_for_each(|(_, location)| {
        let missing = match std::fs::read_dir(location) {
            Ok(mut entries) => !entries.any(is_version),
            Err(why) => why.kind() == io::ErrorKind::NotFound,
        };
        if missing {
            return Err(transient!(
                "tablespace {location} is missing. Hint: mount its volume, or reinitialize this member \
                 with `matriarch reinit MEMBER`"
            ));
        }
        Ok(())
    })
}

/// The space of each file system that holds one of these directories, by the first of them, and the inodes of those that have used more
/// than half. Blocks while a disk does not answer.
pub fn usage(dirs: &[PathBuf]) -> Result<[BTreeMap<String, Usage>; 2], Failure> {
    let mut visited = Vec::new();
    let [mut all, mut inodes] = [BTreeMap::new(), BTreeMap::new()];
    for dir in dirs {
        let stat = statvfs(nearest(dir))
            .map_err(|why| transient!("could not read the free space of {}: {why}", dir.display()))?;
        let identity = (stat.filesystem_id(), stat.blocks());
        if !visited.contains(&identity) {
            visited.push(identity);
            // As in `df`, the blocks that are reserved for root count as neither used nor available.
            let used = stat
                .blocks()
                .saturating_sub(stat.blocks_free())
                .saturating_mul(stat.fragment_size());
            let limit = used.saturating_add(stat.blocks_available().saturating_mul(stat.fragment_size()));
            all.insert(dir.display().to_string(), Usage { used, limit });
            inodes.extend(
                inode_usage(&stat)
                    .filter(|it| it.percent() > 50)
                    .map(|it| (dir.display().to_string(), it)),
            );
        }
    }
    Ok([all, inodes])
}

/// `None` if the file system does not count its inodes, like Btrfs.
fn inode_usage(stat: &Statvfs) -> Option<Usage> {
    let limit = stat.files();
    (limit > 0).then(|| Usage {
        used: limit.saturating_sub(stat.files_available()),
        limit,
    })
}

fn nearest(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(dir)
}

fn check_dir(dir: &Path, need: DiskUse) -> Result<(), Failure> {
    let stat = statvfs(dir).map_err(|why| transient!("could not be examined: {}", io::Error::from(why)))?;
    // Space for the data's owner; root could also use the reserved blocks.
    let left = match stat.blocks() {
        // The file system does not count its blocks.
        0 => u64::MAX,
        _ => stat.blocks_available().saturating_mul(stat.fragment_size()),
    };
    check_space(left, stat.flags().contains(FsFlags::ST_RDONLY), need)?;
    if let Some(inodes) = inode_usage(&stat).filter(|it| it.free() < required_bytes(need) / BYTES_PER_INODE) {
        return Err(transient!("is full ({} inodes left)", inodes.free()));
    }
    if need == DiskUse::KeepRunning {
        return Ok(());
    }
    write(dir).map_err(|why| match why.kind() {
        io::ErrorKind::StorageFull => full(left),
        io::ErrorKind::ReadOnlyFilesystem => Failure::permanent(READ_ONLY),
        _ => transient!("is not writable: {why}"),
    })
}

const READ_ONLY: &str = "is read-only";

fn full(left: u64) -> Failure {
    transient!("is full ({} MB left)", left / MIB)
}

fn required_bytes(need: DiskUse) -> u64 {
    match need {
        DiskUse::KeepRunning => RUNNING_NEEDS,
        DiskUse::Start => START_NEEDS,
        DiskUse::Rejoin => RETURN_NEEDS,
    }
}

fn check_space(left: u64, read_only: bool, need: DiskUse) -> Result<(), Failure> {
    match (read_only, left < required_bytes(need)) {
        (true, _) => Err(Failure::permanent(READ_ONLY)),
        (_, true) => Err(full(left)),
        _ => Ok(()),
    }
}

/// Writes one page to an unnamed file, so that an interrupted check leaves nothing behind.
pub(super) fn write(dir: &Path) -> io::Result<()> {
    let write_page = |flags: i32, path: &Path| {
        let mut file = OpenOptions::new()
            .write(true)
            .custom_flags(flags)
            .mode(0o600)
            .open(path)?;
        file.write_all(&[0_u8; 8_192])?;
        file.sync_all()
    };
    match write_page(libc::O_TMPFILE, dir) {
        // NFS has no unnamed files. Backups and pg_rewind skip a file with this prefix.
        Err(why) if matches!(why.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EISDIR)) => {
            let path = dir.join("pgsql_tmp.matriarch");
            let _as_owner = postgres::as_owner();
            let written = write_page(libc::O_CREAT | libc::O_NOFOLLOW | libc::O_NONBLOCK, &path);
            // Another check may have removed it.
            let _ = std::fs::remove_file(&path);
            written
        }
        written => written,
    }
}

/// Bytes that a directory tree takes; `None` if it cannot be read.
pub(super) fn size_of(dir: &Path) -> Option<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut size = 0;
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(dir).ok()?.flatten() {
            // A file may go meanwhile.
            let Ok(meta) = entry.metadata() else { continue };
            size += meta.blocks() * 512;
            if meta.is_dir() {
                left.push(entry.path());
            }
        }
    }
    Some(size)
}

/// Bytes that a user may still write where this directory is.
pub(super) fn free_in(dir: &Path) -> Option<u64> {
    let stat = statvfs(dir).ok()?;
    Some(stat.blocks_available() as u64 * stat.fragment_size())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_free_space_is_usable_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().to_owned(), dir.path().join("not/yet/there")];
        for need in [DiskUse::KeepRunning, DiskUse::Start, DiskUse::Rejoin] {
            assert_eq!(check_dirs(&dirs, need), Ok(()));
        }
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn an_unmounted_tablespace_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let found = [(1, dir.path().display().to_string())];
        let why = has_tablespaces(&found).unwrap_err().to_string();
        assert!(why.contains("is missing. Hint: mount its volume"), "{why}");
        std::fs::create_dir(dir.path().join("PG_15_202209061")).unwrap();
        assert_eq!(has_tablespaces(&found), Ok(()));
    }

    #[test]
    fn a_write_failure_is_reported_with_its_cause() {
        let why = write(Path::new("/nowhere")).unwrap_err();
        assert_eq!(why.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn required_free_space_depends_on_the_operation() {
        let error = |mib, need| {
            check_space(mib * MIB, false, need)
                .err()
                .map(|why| why.to_string())
        };
        assert_eq!(error(3, DiskUse::KeepRunning), None);
        assert_eq!(
            error(1, DiskUse::KeepRunning).as_deref(),
            Some("is full (1 MB left)")
        );
        assert_eq!(error(23, DiskUse::Start).as_deref(), Some("is full (23 MB left)"));
        assert_eq!(error(30, DiskUse::Start), None);
        assert_eq!(
            error(30, DiskUse::Rejoin).as_deref(),
            Some("is full (30 MB left)")
        );
        assert_eq!(
            check_space(1 << 40, true, DiskUse::KeepRunning),
            Err(Failure::permanent(READ_ONLY))
        );
    }
}
