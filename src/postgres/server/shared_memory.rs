//! Frees the shared memory of a postmaster that was killed. Otherwise only the next start in the same directory frees it:
//! the segments of a directory that is no longer used remain until the machine runs out of ids (4096 by default) or of space
//! in `/dev/shm`.
//!
//! postmaster.pid names the System V segment, which begins with PostgreSQL's `PGShmemHeader`. The header names the control
//! segment of dynamic shared memory, a file in `/dev/shm`, which lists the other segments.

use crate::files;
use matriarch_base::proc::Process;
use matriarch_base::sys;
use nix::fcntl::OFlag;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// How many levels below a directory are searched for data directories.
const DEPTH: usize = 4;
/// The length of `PGShmemHeader` up to and including the handle of the control segment, which is its last four bytes.
const HEADER_BYTES: usize = 28;
const CONTROL_MAGIC: u32 = 0x9a50_3d32;
/// The size of a `dsm_control_item` in bytes.
const ITEM_BYTES: usize = 40;

/// Opens the main shared memory of a running postmaster, so that it is freed only when the result is dropped; blocking. Otherwise the
/// server's last process frees it as it exits, which takes about 0.2 s per GB and delays the next primary.
///
/// `None` without `CAP_CHECKPOINT_RESTORE` (proc_pid_map_files(5)), and for huge pages, which are freed quickly and are needed for the
/// next start. The descriptor gives no access to the contents.
pub fn retain_memory(postmaster: i32) -> Option<OwnedFd> {
    let path = Process::of(postmaster).mapping_link(Path::new("/dev/zero (deleted)"))?;
    nix::fcntl::open(
        &path,
        OFlag::O_PATH | OFlag::O_CLOEXEC,
        nix::sys::stat::Mode::empty(),
    )
    .ok()
}

/// Frees the shared memory of the last postmaster of this data directory, unless it is in use.
pub(crate) fn free(data_dir: &Path) {
    let text = files::read(&data_dir.join("postmaster.pid"));
    if let Some((key, id)) = text.ok().flatten().as_deref().and_then(segment) {
        let header = sys::free_shared_memory::<HEADER_BYTES>(key, id);
        let control = header.and_then(|header| number(&header, HEADER_BYTES - 4));
        control.into_iter().for_each(free_dynamic);
    }
}

/// Removes the segments that this control segment lists, then the control segment.
fn free_dynamic(control: u32) {
    let path = |handle: u32| PathBuf::from(format!("/dev/shm/PostgreSQL.{handle}"));
    let Ok(list) = std::fs::read(path(control)) else {
        return;
    };
    for segment in segments(&list) {
        // A segment that does not exist needs no removal.
        let _ = std::fs::remove_file(path(segment));
    }
    let _ = std::fs::remove_file(path(control));
}

/// Parses the handles of the segments in use from a `dsm_control_header`: a magic number, the number of items, and the
/// items, each of which begins with its handle and its reference count.
fn segments(list: &[u8]) -> Vec<u32> {
    if number(list, 0) != Some(CONTROL_MAGIC) {
        return Vec::new();
    }
    let count = usize::try_from(number(list, 4).unwrap_or_default()).unwrap_or_default();
    let (items, _) = list.get(16..).unwrap_or_default().as_chunks::<ITEM_BYTES>();
    let used = items
        .iter()
        .take(count)
        .filter(|item| number(*item, 4).is_some_and(|users| users > 0));
    used.filter_map(|item| number(item, 0)).collect()
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    bytes
        .get(at..)?
        .first_chunk()
        .map(|number| u32::from_ne_bytes(*number))
}

/// Frees the shared memory of every data directory in or below `dir`.
pub fn free_below(dir: &Path) {
    free_recursively(dir, DEPTH);
}

fn free_recursively(dir: &Path, depth: usize) {
    free(dir);
    let Some(depth) = depth.checked_sub(1) else { return };
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            free_recursively(&entry.path(), depth);
        }
    }
}

/// The key and id of the System V segment, from the seventh line of postmaster.pid.
fn segment(text: &str) -> Option<(i32, i32)> {
    let mut words = text.lines().nth(6)?.split_whitespace();
    // The key is printed as an unsigned number.
    let key = words.next()?.parse::<u32>().ok()?.cast_signed();
    Some((key, words.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_segment_lists_the_segments_in_use() {
        let mut list = [CONTROL_MAGIC, 3, 9, 0].map(u32::to_ne_bytes).concat();
        for (handle, users) in [(7_u32, 2_u32), (8, 0), (9, 1), (10, 1)] {
            list.extend([handle.to_ne_bytes(), users.to_ne_bytes()].concat());
            list.extend([0; ITEM_BYTES - 8]);
        }
        assert_eq!(segments(&list), [7, 9]);
        assert_eq!(segments(&list[..60]), [7]);
        list[0] ^= 1;
        assert!(segments(&list).is_empty());
    }

    #[test]
    fn the_seventh_pid_file_line_gives_the_shared_memory_key_and_id() {
        let text = "4711\n/srv/pg\n1763700000\n5432\n/run/postgresql\n*\n  10087030     98304\nready   \n";
        assert_eq!(segment(text), Some((10_087_030, 98_304)));
        assert_eq!(segment("4711\n/srv/pg\n"), None);
        assert_eq!(segment("a\nb\nc\nd\ne\nf\n\n"), None);
    }
}
