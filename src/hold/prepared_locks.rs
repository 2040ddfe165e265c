//! Refuses a PREPARE TRANSACTION whose locks would leave the shared lock table without room for sessions.
//!
//! A full table fails every login. The daemon terminates a session that fills it, but nobody except its transaction manager may end a
//! prepared transaction, and its locks return with every restart and on every promoted standby. A refusal is an ordinary outcome of the
//! first phase.

use crate::{Pointer, major_version};
use core::ffi::{c_char, c_int};
use core::ptr::null;

const ACCESS_SHARE_LOCK: c_int = 1;
/// `MAKE_SQLSTATE` of 53200, with which PostgreSQL reports a full table.
const OUT_OF_MEMORY: c_int = 5 | 3 << 6 | 2 << 12;
/// No catalog has this OID, so the locks on its objects conflict with nothing.
const NO_CATALOG: u32 = 0;
/// Every transaction locks this object before it counts. Of two that are prepared at the same time, at least one counts the other.
const MARKER: u32 = 0;

/// `LockInstanceData`. Version 14 added `waitStart`.
#[repr(C)]
struct Lock<WaitStart> {
    /// `LOCKTAG`: three numbers, and then a smaller one, the type and the method.
    object: [u32; 4],
    modes_and_transaction: [u32; 4],
    wait_start: WaitStart,
    /// Zero for a prepared transaction.
    pid: c_int,
    leader: c_int,
    /// The lock enters the table only after the check.
    is_fast_path: bool,
}

/// `LockData`.
#[repr(C)]
struct Locks {
    count: c_int,
    first: Pointer,
}

unsafe extern "C" {
    fn GetLockStatusData() -> *const Locks;
    fn LockSharedObject(catalog: u32, object: u32, part: u16, mode: c_int);
    fn UnlockSharedObject(catalog: u32, object: u32, part: u16, mode: c_int);
    fn errstart(level: c_int, domain: *const c_char) -> bool;
    fn errcode(code: c_int) -> c_int;
    fn errmsg_internal(format: *const c_char, ...) -> c_int;
    fn errhint(format: *const c_char, ...) -> c_int;
    fn errfinish(file: *const c_char, line: c_int, function: *const c_char);

    static MaxBackends: c_int;
    static max_locks_per_xact: c_int;
    static max_prepared_xacts: c_int;
}

/// What the transactions take that are prepared or about to be.
struct Usage {
    /// One for each lock, and one for each locked object.
    entries: usize,
    fast_path_locks: usize,
}

/// Moves the wanted items to the front, and returns their number.
fn partition<T>(items: &mut [T], is_wanted: impl Fn(&T) -> bool) -> usize {
    let mut count = 0;
    for at in 0..items.len() {
        if items.get(at).is_some_and(&is_wanted) {
            items.swap(count, at);
            count += 1;
        }
    }
    count
}

unsafe fn usage<WaitStart>(all: &Locks) -> Usage {
    let all =
        unsafe { core::slice::from_raw_parts_mut(all.first.cast::<Lock<WaitStart>>(), all.count as usize) };
    let markers = partition(all, |lock| matches!(lock.object, [0, NO_CATALOG, MARKER, _]));
    let (markers, others) = all.split_at_mut(markers);
    markers.sort_unstable_by_key(|marker| marker.pid);
    let count = partition(others, |lock| {
        lock.pid == 0
            || markers
                .binary_search_by_key(&lock.pid, |marker| marker.pid)
                .is_ok()
    });
    let (locks, _) = others.split_at_mut(count);
    locks.sort_unstable_by_key(|lock| lock.object);
    Usage {
        entries: count + locks.chunk_by(|one, next| one.object == next.object).count(),
        fast_path_locks: locks.iter().filter(|lock| lock.is_fast_path).count(),
    }
}

/// Returns if the current transaction may be prepared, and raises an error otherwise.
pub(crate) unsafe fn check() {
    unsafe {
        let share = max_locks_per_xact as usize;
        let of_sessions = share * MaxBackends as usize;
        // Every PostgreSQL server with these settings has room for that. So has a standby that holds the exclusive locks twice while
        // it is promoted.
        let limit = 2 * (share * max_prepared_xacts as usize + of_sessions / 4 * 3);
        let major = major_version();
        LockSharedObject(NO_CATALOG, MARKER, 0, ACCESS_SHARE_LOCK);
        let all = &*GetLockStatusData();
        let usage = if major == 13 {
            usage::<()>(all)
        } else {
            usage::<i64>(all)
        };
        if usage.entries > limit {
            // `ERROR`.
            errstart(if major == 13 { 20 } else { 21 }, null());
            errcode(OUT_OF_MEMORY);
            errmsg_internal(c"prepared transactions would hold too much of the shared lock table".as_ptr());
            errhint(
                c"End other prepared transactions, take fewer locks, or raise max_locks_per_transaction."
                    .as_ptr(),
            );
            errfinish(c"matriarch".as_ptr(), 0, null());
        }
        // Before version 19, half of the table is allocated on demand, from memory that earlier locks may have taken for good.
        if usage.entries > limit / 4 {
            let room = 1..=(of_sessions / 8 + usage.fast_path_locks) as u32;
            for object in room.clone() {
                LockSharedObject(NO_CATALOG, object, 0, ACCESS_SHARE_LOCK);
            }
            for object in room {
                UnlockSharedObject(NO_CATALOG, object, 0, ACCESS_SHARE_LOCK);
            }
        }
    }
}
