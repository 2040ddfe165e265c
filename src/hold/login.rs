//! Delays the logins at a restarted primary until a standby has its WAL.
//!
//! Crash recovery makes the transactions visible that were waiting for a standby. A failover could still lose them.

use crate::{GetConfigOption, GetFlushRecPtr, Pointer, ProcessInterrupts, major_version, refuse};
use core::ffi::{CStr, c_int, c_long};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, Ordering::SeqCst};

const PGC_SIGHUP: c_int = 2;
/// A login waits for five seconds at most.
const STEP_US: c_long = 5_000;
const STEPS: u32 = 1_000;
/// The body of the ErrorResponse after that, with the SQLSTATE of a server that is starting up.
const REFUSAL: &[u8] = b"SFATAL\0VFATAL\0C57P03\0\
    Mthe primary has restarted, and no standby has all of its transactions yet\0\
    HStart a standby. To read rows that a failover could lose, connect with options='-c matriarch.early_login=on'.\0\0";

/// `SyncRepStandbyData`.
#[repr(C)]
struct Standby {
    pid: c_int,
    written: u64,
    flushed: u64,
    applied: u64,
    priority_and_index: [c_int; 2],
    is_me: bool,
}

unsafe extern "C" {
    fn ProcessConfigFile(context: c_int);
    fn RecoveryInProgress() -> bool;
    fn SyncRepGetCandidateStandbys(standbys: *mut *mut Standby) -> c_int;
    fn pfree(memory: Pointer);
    fn pg_usleep(microseconds: c_long);

    static ConfigReloadPending: AtomicI32;
    /// `synchronous_standby_names`, or null. The second member is the number of standbys for which a commit waits.
    static mut SyncRepConfig: *const [c_int; 2];
    static am_walsender: bool;
}

unsafe fn is_on(name: &CStr) -> bool {
    unsafe {
        let value = GetConfigOption(name.as_ptr(), true, false);
        !value.is_null() && CStr::from_ptr(value) == c"on"
    }
}

/// Whether a commit at this position would be acknowledged.
unsafe fn is_replicated(position: u64) -> bool {
    unsafe {
        let Some([_, needed]) = SyncRepConfig.as_ref() else {
            return true;
        };
        let mut standbys = null_mut();
        let count = SyncRepGetCandidateStandbys(&mut standbys);
        let have_it = (0..count).filter(|at| (*standbys.offset(*at as isize)).flushed >= position);
        let is_enough = have_it.count() >= *needed as usize;
        pfree(standbys.cast());
        is_enough
    }
}

/// Returns when this session may begin, or ends it. It needs no daemon for that, which only spares later logins the test.
pub(crate) unsafe fn await_standby() {
    unsafe {
        let mut position = None;
        for _ in 0..STEPS {
            if !is_on(c"matriarch.hold_logins")
                || is_on(c"matriarch.early_login")
                // Up to version 14 a standby's connection gets here too. Later, a WAL sender does only before it runs SQL.
                || (am_walsender && major_version() < 15)
                || RecoveryInProgress()
                || is_replicated(*position.get_or_insert_with(|| GetFlushRecPtr(null_mut())))
            {
                return;
            }
            pg_usleep(STEP_US);
            ProcessInterrupts();
            if ConfigReloadPending.swap(0, SeqCst) != 0 {
                ProcessConfigFile(PGC_SIGHUP);
            }
        }
        refuse(REFUSAL);
    }
}
