//! Ends a session that a pooler could not reset. PgBouncer ignores the result of its reset query, and passes the session to the next
//! client.

use crate::{PqCommMethods, major_version, refuse, session_state};
use core::ffi::{CStr, c_char, c_int};
use core::ptr::null;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

type PutMessage = unsafe extern "C" fn(u8, *const c_char, usize) -> c_int;

/// The `server_reset_query` of `configs/pgbouncer.ini`.
const QUERY: &CStr = c"DISCARD ALL /* matriarch: or disconnect */";
const REFUSAL: &[u8] =
    b"SFATAL\0VFATAL\0C55000\0Mterminating connection because the session could not be reset\0\0";
/// The position of `putmessage` in `PQcommMethods`.
const PUT_MESSAGE: usize = 4;

unsafe extern "C" {
    static debug_query_string: *const c_char;
}

/// `PQcommMethods`, with our function for messages.
static mut METHODS: [*const (); 8] = [null(); 8];
static mut NEXT_PUT_MESSAGE: *const () = null();
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

pub(crate) unsafe fn install() {
    unsafe {
        let ours = (&raw mut METHODS).cast::<*const ()>();
        ours.copy_from(PqCommMethods, if major_version() < 14 { 8 } else { 6 });
        NEXT_PUT_MESSAGE = ours
            .add(PUT_MESSAGE)
            .replace(on_message as PutMessage as *const ());
        PqCommMethods = ours;
    }
}

unsafe fn is_resetting() -> bool {
    unsafe { !debug_query_string.is_null() && CStr::from_ptr(debug_query_string) == QUERY }
}

/// Sees every ErrorResponse, whatever its cause. The session ends in place of the next ReadyForQuery, when its transaction has ended.
unsafe extern "C" fn on_message(kind: u8, body: *const c_char, length: usize) -> c_int {
    unsafe {
        match kind {
            b'E' | b'C' if is_resetting() && (kind == b'E' || session_state::survives_discard()) => {
                HAS_FAILED.store(true, Relaxed);
            }
            b'Z' if HAS_FAILED.load(Relaxed) => refuse(REFUSAL),
            _ => {}
        }
        core::mem::transmute::<*const (), PutMessage>(NEXT_PUT_MESSAGE)(kind, body, length)
    }
}
