//! Shows the proxy what PostgreSQL does not list about a session, in two read-only parameters.
//!
//! The proxy learns from the objects of a database what they can leave in a session. That misses an object which was dropped or replaced
//! after the session had used it.

use crate::{Pointer, deliver_deferred, major_version};
use core::ffi::{CStr, c_char, c_int};
use core::ptr::{null, null_mut};
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};

const PGC_INTERNAL: c_int = 0;
const GUC_NO_SHOW_ALL: c_int = 4;
const OAT_FUNCTION_EXECUTE: c_int = 4;
const SETSEED: u32 = 1_599;
const FIRST_USER_OID: u32 = 16_384;
/// The number of functions that are remembered. Further ones are recorded as [`UNKNOWN`].
const MAX_FUNCTIONS: usize = 1_024;
/// No function has this OID, so a session that has used it is not moved.
const UNKNOWN: u32 = 0;

type Assign = unsafe extern "C" fn(f64, *const c_int);
type Show = unsafe extern "C" fn() -> *const c_char;
type NeedsHook = unsafe extern "C" fn(u32) -> bool;
type FunctionHook = unsafe extern "C" fn(c_int, *const Function, Pointer);
type AccessHook = unsafe extern "C" fn(c_int, u32, u32, c_int, Pointer);

/// The beginning of `FmgrInfo`.
#[repr(C)]
struct Function {
    address: Pointer,
    oid: u32,
}

unsafe extern "C" {
    fn dlsym(library: Pointer, name: *const c_char) -> Option<unsafe extern "C" fn() -> c_int>;

    fn DefineCustomStringVariable(
        name: *const c_char,
        description: *const c_char,
        details: *const c_char,
        value: *mut *mut c_char,
        default: *const c_char,
        context: c_int,
        flags: c_int,
        check: Pointer,
        assign: Pointer,
        show: Show,
    );
    fn assign_random_seed(seed: f64, is_requested: *const c_int);
    fn GetConfigOptionFlags(name: *const c_char, missing_ok: bool) -> c_int;
    /// Each parameter begins with its name. The count is set from version 16 on.
    fn get_guc_variables(count: *mut c_int) -> *const *const *const c_char;
    /// A `StringInfo` begins with its text.
    fn makeStringInfo() -> *mut *const c_char;
    fn appendStringInfo(text: *mut *const c_char, format: *const c_char, ...);

    static TransactionXmin: u32;
    static mut needs_fmgr_hook: Option<NeedsHook>;
    static mut fmgr_hook: Option<FunctionHook>;
    static mut object_access_hook: Option<AccessHook>;
}

/// The user-defined functions that this session has looked up, each with the oldest transaction that was running at the first time.
static FUNCTIONS: [[AtomicU32; 2]; MAX_FUNCTIONS] =
    [const { [const { AtomicU32::new(0) }; 2] }; MAX_FUNCTIONS];
static COUNT: AtomicUsize = AtomicUsize::new(0);
static IS_SEEDED: AtomicBool = AtomicBool::new(false);
static mut UNUSED_VALUES: [*mut c_char; 2] = [null_mut(); 2];
static mut NEXT_NEEDS_HOOK: Option<NeedsHook> = None;
static mut NEXT_FUNCTION_HOOK: Option<FunctionHook> = None;
static mut NEXT_ACCESS_HOOK: Option<AccessHook> = None;

pub(crate) unsafe fn install() {
    unsafe {
        define(
            c"matriarch.custom_parameters",
            &raw mut UNUSED_VALUES[0],
            show_parameters,
        );
        define(
            c"matriarch.used_functions",
            &raw mut UNUSED_VALUES[1],
            show_functions,
        );
        NEXT_NEEDS_HOOK = needs_fmgr_hook;
        needs_fmgr_hook = Some(on_lookup);
        NEXT_FUNCTION_HOOK = fmgr_hook;
        fmgr_hook = Some(on_call);
        NEXT_ACCESS_HOOK = object_access_hook;
        object_access_hook = Some(on_access);
        watch_seed();
    }
}

/// PostgreSQL's description of every parameter, which begins with its name.
unsafe fn parameters() -> impl Iterator<Item = *const *const c_char> {
    unsafe {
        let mut count = dlsym(null_mut(), c"GetNumConfigOptions".as_ptr()).map_or(0, |count| count());
        let all = get_guc_variables(&mut count);
        (0..count).map(move |at| *all.offset(at as isize))
    }
}

/// Replaces the function that applies `SET seed`. Its place in the description differs between versions, so it is found by its value.
unsafe fn watch_seed() {
    /// No description is longer, and that of `seed` is followed by others.
    const WORDS: usize = 40;
    unsafe {
        let Some(seed) = parameters().find(|name| CStr::from_ptr(**name) == c"seed") else {
            return;
        };
        let mut words = (0..WORDS).map(|at| seed.cast::<*const ()>().cast_mut().add(at));
        if let Some(hook) = words.find(|word| **word == assign_random_seed as Assign as *const ()) {
            *hook = on_seed as Assign as *const ();
        }
    }
}

unsafe extern "C" fn on_seed(seed: f64, is_requested: *const c_int) {
    unsafe {
        if *is_requested != 0 {
            note_seed();
        }
        assign_random_seed(seed, is_requested);
    }
}

unsafe fn note_seed() {
    IS_SEEDED.store(true, Relaxed);
    unsafe { remember(UNKNOWN) }
}

unsafe fn define(name: &'static CStr, value: *mut *mut c_char, show: Show) {
    let (description, none) = (c"Used by the proxy of Matriarch.".as_ptr(), null_mut());
    let (name, default) = (name.as_ptr(), c"".as_ptr());
    unsafe {
        DefineCustomStringVariable(
            name,
            description,
            null(),
            value,
            default,
            PGC_INTERNAL,
            GUC_NO_SHOW_ALL,
            none,
            none,
            show,
        );
    }
}

fn used() -> impl Iterator<Item = (u32, u32)> {
    let all = FUNCTIONS.iter().take(COUNT.load(Relaxed));
    all.map(|[oid, xmin]| (oid.load(Relaxed), xmin.load(Relaxed)))
}

unsafe fn remember(oid: u32) {
    if (1..FIRST_USER_OID).contains(&oid) || used().any(|(known, _)| known == oid) {
        return;
    }
    let Some([free, xmin]) = FUNCTIONS.get(COUNT.load(Relaxed)) else {
        return FUNCTIONS[0][0].store(UNKNOWN, Relaxed);
    };
    free.store(oid, Relaxed);
    xmin.store(unsafe { TransactionXmin }, Relaxed);
    COUNT.fetch_add(1, Relaxed);
}

/// PostgreSQL calls this before it runs or inlines a function, unless that is `SECURITY DEFINER` or has a `SET` clause.
unsafe extern "C" fn on_lookup(oid: u32) -> bool {
    unsafe {
        remember(oid);
        NEXT_NEEDS_HOOK.is_some_and(|next| next(oid))
    }
}

/// PostgreSQL calls this around those others.
unsafe extern "C" fn on_call(event: c_int, function: *const Function, argument: Pointer) {
    unsafe {
        remember((*function).oid);
        if let Some(next) = NEXT_FUNCTION_HOOK {
            next(event, function, argument);
        }
    }
}

/// PostgreSQL calls this for built-in functions too. The seed of `random()` cannot be read.
unsafe extern "C" fn on_access(access: c_int, catalog: u32, oid: u32, part: c_int, argument: Pointer) {
    unsafe {
        if access == OAT_FUNCTION_EXECUTE {
            // PL/pgSQL evaluates a simple expression without starting the executor.
            deliver_deferred();
            if oid == SETSEED {
                note_seed();
            }
        }
        if let Some(next) = NEXT_ACCESS_HOOK {
            next(access, catalog, oid, part, argument);
        }
    }
}

/// Whether the session may have state that `DISCARD ALL` keeps: the seed of `random()`, connections of dblink, or the global variables of a
/// procedural language. A library that is merely preloaded has none until a user-defined function runs.
pub(crate) unsafe fn survives_discard() -> bool {
    const STATEFUL: [&CStr; 4] = [
        c"dblink_connect",
        c"plperl_call_handler",
        c"plpython3_call_handler",
        c"pltcl_call_handler",
    ];
    let is_loaded = |symbol: &&CStr| unsafe { dlsym(null_mut(), symbol.as_ptr()) }.is_some();
    IS_SEEDED.load(Relaxed) || (COUNT.load(Relaxed) > 0 && STATEFUL.iter().any(is_loaded))
}

/// A line `OID XID` for each function.
unsafe extern "C" fn show_functions() -> *const c_char {
    unsafe {
        let text = makeStringInfo();
        for (oid, xmin) in used() {
            appendStringInfo(text, c"%u %u\n".as_ptr(), oid, xmin);
        }
        *text
    }
}

/// A line with the name of each parameter that no library has defined.
unsafe extern "C" fn show_parameters() -> *const c_char {
    unsafe {
        let is_placeholder = if major_version() < 16 { 0x80 } else { 0x200 };
        let text = makeStringInfo();
        for name in parameters().map(|description| *description) {
            if GetConfigOptionFlags(name, true) & is_placeholder != 0 {
                appendStringInfo(text, c"%s\n".as_ptr(), name);
            }
        }
        *text
    }
}
