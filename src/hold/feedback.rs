//! Keeps a subscription from confirming a transaction to its publisher before a standby has it.
//!
//! A worker confirms whatever this server has committed. That includes a commit whose wait for a standby was canceled, and one of a
//! predecessor that was terminated or has crashed. Workers load no session library, but they find `libpqwalreceiver` through
//! `dynamic_library_path`. A copy of this library with that name loads the real one, and delays what a worker sends.

use crate::{
    GetFlushRecPtr, Pointer, ProcessInterrupts, QueryCancelPending, SIGINT, major_version, sighold, sigrelse,
};
use core::ffi::{CStr, c_char, c_int};
use core::ptr::{null, null_mut};
use core::sync::atomic::{AtomicU32, Ordering::SeqCst};

type Send = unsafe extern "C" fn(Pointer, *const c_char, c_int);

const COMMIT_OFF: c_int = 0;
const COMMIT_ON: c_int = 3;

unsafe extern "C" {
    /// `Dl_info` begins with the name of the file.
    fn dladdr(address: *const (), information: *mut [*const c_char; 4]) -> c_int;

    fn IsLogicalWorker() -> bool;
    fn SyncRepWaitForLSN(position: u64, is_commit: bool);
    fn assign_synchronous_commit(level: c_int, unused: Pointer);
    fn load_file(name: *const c_char, is_restricted: bool);

    static InterruptHoldoffCount: AtomicU32;
    static mut WalReceiverFunctions: *const *const ();
    static mut synchronous_commit: c_int;
}

/// `WalReceiverFunctionsType`, with our function for sending.
static mut FUNCTIONS: [*const (); 17] = [null(); 17];
static mut NEXT_SEND: *const () = null();

/// The path by which this library was loaded; empty if that is unknown.
pub(crate) unsafe fn own_file() -> &'static CStr {
    let mut information = [null(); 4];
    unsafe {
        match dladdr(on_send as Send as *const (), &mut information) {
            0 => c"",
            _ => CStr::from_ptr(information[0]),
        }
    }
}

/// Whether this library was loaded in the place of `libpqwalreceiver`.
pub(crate) unsafe fn is_stand_in() -> bool {
    unsafe { own_file().to_bytes().ends_with(b"/libpqwalreceiver.so") }
}

/// Loads the real library. Any process but a subscription's worker then uses that alone.
pub(crate) unsafe fn install() {
    unsafe {
        load_file(c"$libdir/libpqwalreceiver".as_ptr(), false);
        if !IsLogicalWorker() {
            return;
        }
        let (count, send) = if major_version() < 17 { (15, 10) } else { (17, 11) };
        let ours = (&raw mut FUNCTIONS).cast::<*const ()>();
        ours.copy_from(WalReceiverFunctions, count);
        NEXT_SEND = ours.add(send).replace(on_send as Send as *const ());
        WalReceiverFunctions = ours;
    }
}

unsafe fn set_level(level: c_int) {
    unsafe {
        synchronous_commit = level;
        assign_synchronous_commit(level, null_mut());
    }
}

/// Waits as a commit does, but also with the default `synchronous_commit = off`. Only a termination ends the wait, and the worker with it.
unsafe extern "C" fn on_send(connection: Pointer, message: *const c_char, length: c_int) {
    unsafe {
        sighold(SIGINT);
        let canceled = QueryCancelPending.swap(0, SeqCst);
        InterruptHoldoffCount.fetch_add(1, SeqCst);
        let level = synchronous_commit;
        set_level(if level == COMMIT_OFF { COMMIT_ON } else { level });
        SyncRepWaitForLSN(GetFlushRecPtr(null_mut()), false);
        set_level(level);
        InterruptHoldoffCount.fetch_sub(1, SeqCst);
        QueryCancelPending.store(canceled, SeqCst);
        sigrelse(SIGINT);
        ProcessInterrupts();
        core::mem::transmute::<*const (), Send>(NEXT_SEND)(connection, message, length);
    }
}
