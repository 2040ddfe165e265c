//! Makes a replication connection load the commit hold before its first SQL statement. From version 15 on, PostgreSQL ignores
//! `session_preload_libraries` there, although such a connection can commit.
//!
//! This is a library of its own, which the postmaster gets through `LD_PRELOAD`. Unlike with `shared_preload_libraries`, the server starts
//! without it, and no setting changes. The shell that starts the server loads it too, so it looks PostgreSQL's symbols up at run time.
//!
//! Safety: a backend has one thread. PostgreSQL raises errors with `longjmp`, so no function here may own a value with a destructor.
#![cfg(not(test))]
#![no_std]

use core::ffi::{CStr, c_char, c_int, c_long, c_uint, c_void};
use core::mem::transmute;
use core::ptr::{null, null_mut};
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

type Pointer = *mut c_void;
type GetConfigOption = unsafe extern "C" fn(*const c_char, bool, bool) -> *const c_char;
type LoadFile = unsafe extern "C" fn(*const c_char, bool);
type Format = unsafe extern "C" fn(*const c_char, ...) -> *const c_char;

const VARIABLE: &CStr = c"LD_PRELOAD";
const HOLD: &CStr = c"matriarch_hold.so";
const MFD_CLOEXEC: c_uint = 1;
const PROT_NONE: c_int = 0;
const MAP_PRIVATE: c_int = 2;

unsafe extern "C" {
    /// `Dl_info` begins with the name of the file.
    fn dladdr(address: *const (), information: *mut [*const c_char; 4]) -> c_int;
    fn dlsym(library: Pointer, name: *const c_char) -> Pointer;
    fn getenv(name: *const c_char) -> *const c_char;
    fn memfd_create(name: *const c_char, flags: c_uint) -> c_int;
    fn mmap(at: Pointer, length: usize, access: c_int, flags: c_int, file: c_int, offset: c_long) -> Pointer;
    fn setenv(name: *const c_char, value: *const c_char, replaces: c_int) -> c_int;
    fn unsetenv(name: *const c_char) -> c_int;
    fn strchr(text: *const c_char, wanted: c_int) -> *const c_char;
    fn strrchr(text: *const c_char, wanted: c_int) -> *const c_char;
    fn strstr(text: *const c_char, wanted: *const c_char) -> *const c_char;
}

#[used]
#[unsafe(link_section = ".init_array")]
static ON_LOAD: unsafe extern "C" fn() = install;
static IS_DONE: AtomicBool = AtomicBool::new(false);

unsafe fn symbol(name: &CStr) -> Pointer {
    unsafe { dlsym(null_mut(), name.as_ptr()) }
}

/// Runs before `main`, so there is no earlier hook to call.
unsafe extern "C" fn install() {
    unsafe {
        let hook = symbol(c"post_parse_analyze_hook").cast::<unsafe extern "C" fn()>();
        let list = getenv(VARIABLE.as_ptr());
        if hook.is_null() || list.is_null() {
            return;
        }
        *hook = on_statement;
        // The programs that the server runs get only the operator's libraries, which follow this one.
        let rest = strchr(list, b':'.into());
        if rest.is_null() {
            unsetenv(VARIABLE.as_ptr());
        } else {
            setenv(VARIABLE.as_ptr(), rest.add(1), 1);
        }
    }
}

/// Its arguments differ between versions, and are not needed.
unsafe extern "C" fn on_statement() {
    if IS_DONE.load(Relaxed) {
        return;
    }
    unsafe {
        if *symbol(c"am_walsender").cast::<bool>() {
            if is_hold_configured() {
                // If this fails, so does the statement, and the next one tries again.
                load_hold();
            } else {
                // The daemon finds this name among the mapped files of the process.
                let mark = memfd_create(c"matriarch_uncovered".as_ptr(), MFD_CLOEXEC);
                mmap(null_mut(), 1, PROT_NONE, MAP_PRIVATE, mark, 0);
            }
        }
    }
    IS_DONE.store(true, Relaxed);
}

/// Whether an ordinary session with the same settings would have loaded it.
unsafe fn is_hold_configured() -> bool {
    unsafe {
        let get = transmute::<Pointer, GetConfigOption>(symbol(c"GetConfigOption"));
        let libraries = get(c"session_preload_libraries".as_ptr(), false, false);
        !libraries.is_null() && !strstr(libraries, HOLD.as_ptr()).is_null()
    }
}

/// It is in the directory of this library, which was named by an absolute path.
unsafe fn load_hold() {
    unsafe {
        let mut information = [null(); 4];
        if dladdr(on_statement as *const (), &mut information) == 0 {
            return;
        }
        let [own, ..] = information;
        let dir_length = strrchr(own, b'/'.into()).offset_from(own) as c_int;
        let format = transmute::<Pointer, Format>(symbol(c"psprintf"));
        let path = format(c"%.*s/%s".as_ptr(), dir_length, own, HOLD.as_ptr());
        transmute::<Pointer, LoadFile>(symbol(c"load_file"))(path, false);
    }
}

/// Nothing here can panic, but the language requires a handler.
#[panic_handler]
fn on_panic(_: &core::panic::PanicInfo<'_>) -> ! {
    unsafe extern "C" {
        safe fn abort() -> !;
    }
    abort()
}
