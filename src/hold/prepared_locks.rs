//! Refuses a PREPARE TRANSACTION whose locks might not fit into a lock table, on this server or on a promoted standby.
//!
//! A full table fails every login, or the end of recovery. The daemon terminates a session that fills it, but only its transaction
//! manager may end a prepared transaction, and its locks return with every restart. A refusal is an ordinary outcome of the first phase.

use crate::{Pointer, major_version};
use core::ffi::{CStr, c_char, c_int, c_long};
use core::ptr::null;

const ACCESS_SHARE_LOCK: c_int = 1;
const XACT_SERIALIZABLE: c_int = 3;
/// `MAKE_SQLSTATE` of 53200, with which PostgreSQL reports a full table.
const OUT_OF_MEMORY: c_int = 5 | 3 << 6 | 2 << 12;
/// Every transaction first takes a *marker*: a lock on an object of this catalog, which does not exist. So of two that are prepared at the
/// same time, at least one counts the other. The object's number is that of the predicate locks which recovery will take again; the table
/// can have fewer by then.
const NO_CATALOG: u32 = 0;
const OWN_PREDICATE_LOCKS: &CStr = c"SELECT FROM pg_catalog.pg_lock_status() \
    WHERE mode OPERATOR(pg_catalog.=) 'SIReadLock' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()";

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
    fn GetTransactionSnapshot() -> Pointer;
    fn PopActiveSnapshot();
    fn PushActiveSnapshot(snapshot: Pointer);
    fn SPI_connect() -> c_int;
    fn SPI_execute(statement: *const c_char, is_read_only: bool, limit: c_long) -> c_int;
    fn SPI_finish() -> c_int;
    fn errstart(level: c_int, domain: *const c_char) -> bool;
    fn errcode(code: c_int) -> c_int;
    fn errmsg_internal(format: *const c_char, ...) -> c_int;
    fn errhint(format: *const c_char, ...) -> c_int;
    fn errfinish(file: *const c_char, line: c_int, function: *const c_char);

    static MaxBackends: c_int;
    static max_locks_per_xact: c_int;
    static max_predicate_locks_per_xact: c_int;
    static max_prepared_xacts: c_int;
    static mut FirstSnapshotSet: bool;
    static mut SPI_processed: u64;
    static mut XactIsoLevel: c_int;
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

/// The setting whose limit the transactions exceed that are prepared or about to be.
///
/// They may take three quarters of what PostgreSQL allocates at its start. For ordinary locks that is only half of the nominal size before
/// version 19, and earlier locks may have taken the memory for the rest. Each lock and each locked object has an entry there.
unsafe fn exceeded<WaitStart>(all: &Locks) -> Option<&'static CStr> {
    let limit =
        |share: c_int| unsafe { share as usize * (MaxBackends + max_prepared_xacts) as usize / 4 * 3 };
    let (limit, predicate_limit) =
        unsafe { (limit(max_locks_per_xact), limit(max_predicate_locks_per_xact)) };
    let all =
        unsafe { core::slice::from_raw_parts_mut(all.first.cast::<Lock<WaitStart>>(), all.count as usize) };
    let markers = partition(all, |lock| matches!(lock.object, [0, NO_CATALOG, ..]));
    let (markers, others) = all.split_at_mut(markers);
    if markers
        .iter()
        .map(
            |Lock {
                 object: [_, _, count, _],
                 ..
             }| *count as usize,
        )
        .sum::<usize>()
        > predicate_limit
    {
        return Some(c"max_pred_locks_per_transaction");
    }
    markers.sort_unstable_by_key(|marker| marker.pid);
    let has_marker = |pid: &c_int| markers.binary_search_by_key(pid, |marker| marker.pid).is_ok();
    let count = partition(others, |lock| lock.pid == 0 || has_marker(&lock.pid));
    if 2 * count <= limit {
        return None;
    }
    let (locks, _) = others.split_at_mut(count);
    locks.sort_unstable_by_key(|lock| lock.object);
    let objects = locks.chunk_by(|one, next| one.object == next.object).count();
    (count + objects > limit).then_some(c"max_locks_per_transaction")
}

unsafe fn own_predicate_locks() -> u32 {
    unsafe {
        if XactIsoLevel != XACT_SERIALIZABLE || !FirstSnapshotSet {
            return 0;
        }
        PushActiveSnapshot(GetTransactionSnapshot());
        SPI_connect();
        SPI_execute(OWN_PREDICATE_LOCKS.as_ptr(), true, 0);
        let count = SPI_processed as u32;
        SPI_finish();
        PopActiveSnapshot();
        count
    }
}

/// Returns if the current transaction may be prepared, and raises an error otherwise.
pub(crate) unsafe fn check() {
    unsafe {
        LockSharedObject(NO_CATALOG, own_predicate_locks(), 0, ACCESS_SHARE_LOCK);
        let all = &*GetLockStatusData();
        // The second value is that of `ERROR`.
        let (Some(setting), level) = (match major_version() {
            13 => (exceeded::<()>(all), 20),
            _ => (exceeded::<i64>(all), 21),
        }) else {
            return;
        };
        errstart(level, null());
        errcode(OUT_OF_MEMORY);
        errmsg_internal(c"prepared transactions would hold too much of a shared lock table".as_ptr());
        errhint(
            c"End other prepared transactions, take fewer locks, or raise %s.".as_ptr(),
            setting.as_ptr(),
        );
        errfinish(c"matriarch".as_ptr(), 0, null());
    }
}
