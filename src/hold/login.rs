//! Delays the logins at a restarted primary until a standby has its WAL.
//!
//! Crash recovery makes the transactions visible that were waiting for a standby. A failover could still lose them.

use crate::{GetConfigOption, ProcessInterrupts, send};
use core::ffi::{CStr, c_int, c_long};
use core::sync::atomic::{AtomicI32, Ordering::SeqCst};

const PGC_SIGHUP: c_int = 2;
/// A login waits for five seconds at most.
const STEP_US: c_long = 5_000;
const STEPS: u32 = 1_000;
/// The body of the ErrorResponse after that, with the SQLSTATE of a server that is starting up.
const REFUSAL: &[u8] = b"SFATAL\0VFATAL\0C57P03\0\
    Mthe primary has restarted, and no standby has all of its transactions yet\0\
    HStart a standby. To read rows that a failover could lose, connect with options='-c matriarch.early_login=on'.\0\0";

unsafe extern "C" {
    fn ProcessConfigFile(context: c_int);
    fn RecoveryInProgress() -> bool;
    fn pg_usleep(microseconds: c_long);
    fn proc_exit(code: c_int) -> !;

    static ConfigReloadPending: AtomicI32;
    /// `PQcommMethods`, a table of functions of which the second flushes the output.
    static PqCommMethods: *const [unsafe extern "C" fn() -> c_int; 2];
    static am_walsender: bool;
}

unsafe fn is_on(name: &CStr) -> bool {
    unsafe {
        let value = GetConfigOption(name.as_ptr(), true, false);
        !value.is_null() && CStr::from_ptr(value) == c"on"
    }
}

/// Returns when this session may begin, or ends it.
pub(crate) unsafe fn await_standby() {
    unsafe {
        for _ in 0..STEPS {
            if !is_on(c"matriarch.hold_logins")
                || is_on(c"matriarch.early_login")
                || am_walsender
                || RecoveryInProgress()
            {
                return;
            }
            pg_usleep(STEP_US);
            ProcessInterrupts();
            if ConfigReloadPending.swap(0, SeqCst) != 0 {
                ProcessConfigFile(PGC_SIGHUP);
            }
        }
        send(b'E', REFUSAL);
        let [_, flush] = *PqCommMethods;
        flush();
        proc_exit(1);
    }
}
