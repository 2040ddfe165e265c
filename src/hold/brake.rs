//! Delays a session that writes WAL faster than the daemon allows (`docs/design.md`, "Flow control").
//!
//! The delay follows the commit and the release of its locks, and precedes the response. So it blocks no other session, and a pooler cannot pass
//! it on to another client.

use crate::feedback::own_file;
use crate::{DEFERRED_IN, GetCurrentStatementStartTimestamp, Pointer, QueryCancelPending, major_version};
use core::ffi::{c_char, c_int, c_long};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, Ordering::Relaxed};

/// The daemon's file, beside this library.
const FILE: &[u8] = b"matriarch_hold.brake\0";
/// It is ignored unless it was written this recently, ms.
const VALID_MS: u64 = 5_000;
/// A transaction with this much WAL is large, bytes.
const LARGE: i64 = 256 << 10;
/// Smaller ones are added up to this, so that few commits read the file.
const BATCH: i64 = 64 << 10;
/// So much idle time counts toward the rate, ms.
const BURST_MS: i64 = 1_000;
/// A delay looks for a reason to end at this interval, ms.
const STEP_MS: i64 = 20;
const POSTGRES_EPOCH_MS: i64 = 946_684_800_000;

const WL_TIMEOUT: c_int = 1 << 3;
const WL_EXIT_ON_PM_DEATH: c_int = 1 << 5;
const PG_WAIT_EXTENSION: u32 = 0x0700_0000;

unsafe extern "C" {
    fn open(path: *const c_char, flags: c_int, ...) -> c_int;
    fn read(file: c_int, buffer: Pointer, length: usize) -> isize;
    fn close(file: c_int) -> c_int;

    fn GetCurrentTimestamp() -> i64;
    fn GetCurrentTransactionStartTimestamp() -> i64;
    fn RegisterResourceReleaseCallback(
        callback: unsafe extern "C" fn(c_int, bool, bool, Pointer),
        argument: Pointer,
    );
    fn WaitLatch(latch: Pointer, events: c_int, timeout_ms: c_long, wait_event: u32) -> c_int;
    fn pgstat_report_xact_timestamp(time: i64);

    static MyLatch: Pointer;
    static ProcDiePending: AtomicI32;
    static ProcSignalBarrierPending: AtomicI32;
    /// `WalUsage`: two counters, which are of type `long` in version 13, and the bytes.
    static mut pgWalUsage: [i64; 3];
}

/// The contents of the file.
#[derive(Default)]
#[repr(C)]
struct Brake {
    written_ms: i64,
    /// Bytes per second, for large and for small transactions.
    large: i64,
    small: i64,
    longest_ms: i64,
}

/// It has the size of `MAXPGPATH`, and room for the name.
static mut PATH: [u8; 1_100] = [0; 1_100];
/// `RESOURCE_RELEASE_AFTER_LOCKS`.
static AFTER_LOCKS: AtomicI32 = AtomicI32::new(0);
static mut WAL_BYTES: *const i64 = null_mut();
/// The session's WAL at the end of its last transaction, and the part of it that is not accounted for yet.
static SEEN: AtomicI64 = AtomicI64::new(0);
static PENDING: AtomicI64 = AtomicI64::new(0);
/// The time up to which the session has used its rate, ms.
static USED_UNTIL: AtomicI64 = AtomicI64::new(0);
static HAS_COMMITTED: AtomicBool = AtomicBool::new(false);

pub(crate) unsafe fn install() {
    unsafe {
        let own = own_file().to_bytes();
        let dir = own.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
        let path = &raw mut PATH;
        // The last byte stays zero.
        let places = (*path).iter_mut().take(1_099);
        places
            .zip(own.iter().take(dir).chain(FILE))
            .for_each(|(to, byte)| *to = *byte);
        let counters = if major_version() == 13 {
            size_of::<c_long>()
        } else {
            8
        };
        WAL_BYTES = (&raw const pgWalUsage).cast::<i64>().byte_add(2 * counters);
        AFTER_LOCKS.store(if major_version() < 17 { 2 } else { 3 }, Relaxed);
        RegisterResourceReleaseCallback(on_release, null_mut());
    }
}

/// A prepared transaction keeps its locks, so its WAL counts toward the session's next commit.
pub(crate) fn note_commit() {
    HAS_COMMITTED.store(true, Relaxed);
}

/// An error is reported without a delay.
pub(crate) unsafe fn note_abort() {
    SEEN.store(unsafe { *WAL_BYTES }, Relaxed);
}

unsafe fn now_ms() -> i64 {
    unsafe { GetCurrentTimestamp() / 1_000 + POSTGRES_EPOCH_MS }
}

/// The rate in bytes per millisecond, and the longest delay; `None` without a brake.
unsafe fn limits(is_large: bool) -> Option<(i64, i64)> {
    let mut brake = Brake::default();
    unsafe {
        let file = open((&raw const PATH).cast(), 0);
        if file < 0 {
            return None;
        }
        let length = read(file, (&raw mut brake).cast(), size_of::<Brake>());
        close(file);
        let rate = if is_large { brake.large } else { brake.small } / 1_000;
        let is_valid =
            length == size_of::<Brake>().cast_signed() && now_ms().abs_diff(brake.written_ms) < VALID_MS;
        (is_valid && rate > 0).then_some((rate, brake.longest_ms))
    }
}

/// Interrupts are held here, and take effect after the transaction. Other processes wait for a barrier, as in `DROP DATABASE`.
unsafe fn is_interrupted() -> bool {
    unsafe {
        let flags = [&QueryCancelPending, &ProcDiePending, &ProcSignalBarrierPending];
        flags.iter().any(|flag| flag.load(Relaxed) != 0)
            || DEFERRED_IN.load(Relaxed) == GetCurrentStatementStartTimestamp()
    }
}

unsafe extern "C" fn on_release(phase: c_int, _: bool, is_top_level: bool, _: Pointer) {
    if phase != AFTER_LOCKS.load(Relaxed) || !is_top_level || !HAS_COMMITTED.swap(false, Relaxed) {
        return;
    }
    unsafe {
        let written = *WAL_BYTES - SEEN.swap(*WAL_BYTES, Relaxed);
        if PENDING.fetch_add(written, Relaxed) + written >= BATCH {
            delay(PENDING.swap(0, Relaxed), written >= LARGE);
        }
    }
}

/// Waits until the session has had the time for these bytes. A change of the rate applies to the rest of them.
unsafe fn delay(bytes: i64, is_large: bool) {
    unsafe {
        let Some((rate, _)) = limits(is_large) else { return };
        let begun = GetCurrentTransactionStartTimestamp() / 1_000 + POSTGRES_EPOCH_MS;
        let now = now_ms();
        let since = USED_UNTIL.load(Relaxed).max(begun - BURST_MS).min(now);
        let mut rest = bytes.saturating_sub(rate.saturating_mul(now - since));
        if rest <= 0 {
            return USED_UNTIL.store(since + bytes / rate, Relaxed);
        }
        // A planned stop would otherwise terminate the session for a long transaction.
        pgstat_report_xact_timestamp(0);
        let mut waited_ms = 0;
        while let Some((rate, longest_ms)) = limits(is_large)
            && rest >= rate
            && waited_ms < longest_ms
            && !is_interrupted()
        {
            let ms = STEP_MS.min(rest / rate);
            WaitLatch(
                MyLatch,
                WL_TIMEOUT | WL_EXIT_ON_PM_DEATH,
                ms as c_long,
                PG_WAIT_EXTENSION,
            );
            rest -= ms * rate;
            waited_ms += ms;
        }
        USED_UNTIL.store(now_ms(), Relaxed);
    }
}
