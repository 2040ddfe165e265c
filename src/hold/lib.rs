//! The commit hold: a library in PostgreSQL's sessions, with which a cancel request cannot end the wait for a synchronous standby.
//!
//! Every cancel on a primary is a SIGINT: a cancel request, `pg_cancel_backend`, `statement_timeout` and `lock_timeout`.
//!
//! ```text
//!   statement | commit record, wait for a standby | cleanup, response | more work in the same request
//!   cancels   | SIGINT is blocked                 | is deferred       | the deferred cancel takes effect
//! ```
//!
//! A deferred cancel ends with its request, so it never turns a commit into an error, but it still stops a procedure that commits in a
//! loop. No other signal is touched.
//!
//! One build serves every supported version, without PostgreSQL's headers. It reads only the first members of the server's structures, and
//! uses only functions and variables that are the same in all of them, except where it tests the version. It answers PostgreSQL's ABI check
//! with the server's own values, so the daemon loads it only into versions that were tested. It needs no particular C library.
//!
//! Safety: a backend has one thread. PostgreSQL raises errors with `longjmp`, so no function here may own a value with a destructor.
#![cfg(not(test))]
#![no_std]

mod brake;
mod feedback;
mod login;
mod prepared_locks;
mod reset;
mod session_state;

use core::ffi::{CStr, c_char, c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, Ordering::SeqCst};

type Pointer = *mut c_void;
/// The last two arguments mean nothing without `SA_SIGINFO`, and are only passed on.
type SignalHandler = unsafe extern "C" fn(c_int, Pointer, Pointer);
type ExecutorStart = unsafe extern "C" fn(Pointer, c_int);
type Utility13 = unsafe extern "C" fn(Pointer, Pointer, c_int, Pointer, Pointer, Pointer, Pointer);
type Utility = unsafe extern "C" fn(Pointer, Pointer, bool, c_int, Pointer, Pointer, Pointer, Pointer);

const SIGINT: c_int = 2;
const XACT_EVENT_COMMIT: c_int = 0;
const XACT_EVENT_ABORT: c_int = 2;
const XACT_EVENT_PREPARE: c_int = 4;
const XACT_EVENT_PRE_COMMIT: c_int = 5;
const XACT_EVENT_PRE_PREPARE: c_int = 7;
const PROCESS_UTILITY_TOPLEVEL: c_int = 0;
/// The first protocol version with ParameterStatus. PostgreSQL 13 also speaks version 2.
const PROTOCOL_3: u32 = 3 << 16;
/// The body of the ParameterStatus by which the proxy recognizes a covered session.
const ANNOUNCEMENT: &[u8] = b"matriarch.commit_hold\0on\0";

/// `struct sigaction`, with room to spare.
#[repr(C)]
struct SignalAction {
    handler: Option<SignalHandler>,
    rest: [usize; 40],
}

/// `Pg_magic_struct`. Version 15 added `abi_extra`, and version 18 the name and version of the module, which may be null.
#[repr(C)]
struct Magic {
    length: c_int,
    limits: [c_int; 5],
    abi_extra: [u8; 32],
    module: [usize; 2],
}

unsafe extern "C" {
    fn raise(signal: c_int) -> c_int;
    fn sigaction(signal: c_int, new: *const SignalAction, old: *mut SignalAction) -> c_int;
    fn sighold(signal: c_int) -> c_int;
    fn sigrelse(signal: c_int) -> c_int;
    fn atoi(text: *const c_char) -> c_int;

    fn CreateCommandTag(statement: Pointer) -> c_int;
    fn GetCommandTagName(tag: c_int) -> *const c_char;
    fn GetConfigOption(name: *const c_char, missing_ok: bool, restrict_privileged: bool) -> *const c_char;
    fn GetCurrentStatementStartTimestamp() -> i64;
    /// It has no argument before version 15.
    fn GetFlushRecPtr(timeline: Pointer) -> u64;
    fn GetTopTransactionIdIfAny() -> u32;
    fn IsTransactionState() -> bool;
    fn ProcessInterrupts();
    fn RegisterXactCallback(callback: unsafe extern "C" fn(c_int, Pointer), argument: Pointer);
    fn pq_beginmessage(buffer: *mut [usize; 8], kind: u8);
    fn pq_sendbytes(buffer: *mut [usize; 8], bytes: *const u8, length: c_int);
    fn pq_endmessage(buffer: *mut [usize; 8]);
    fn proc_exit(code: c_int) -> !;
    fn standard_ExecutorStart(query: Pointer, flags: c_int);
    fn standard_ProcessUtility();

    static FrontendProtocol: u32;
    static MyProcPort: Pointer;
    static QueryCancelPending: AtomicI32;
    static mut ExecutorStart_hook: Option<ExecutorStart>;
    /// A table of functions, of which the second flushes the output.
    static mut PqCommMethods: *const *const ();
    static mut ProcessUtility_hook: *const ();
}

static mut MAGIC: Magic = Magic {
    length: 0,
    limits: [0; 5],
    abi_extra: *b"PostgreSQL\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
    module: [0; 2],
};
static mut NEXT_SIGNAL_HANDLER: Option<SignalHandler> = None;
static mut NEXT_EXECUTOR_START: ExecutorStart = standard_ExecutorStart;
static mut NEXT_UTILITY: *const () = standard_ProcessUtility as *const ();

static IS_BLOCKED: AtomicBool = AtomicBool::new(false);
/// The last request that has begun a commit, and the one with a deferred cancel. A request is identified by its start time.
static COMMITTED_IN: AtomicI64 = AtomicI64::new(0);
static DEFERRED_IN: AtomicI64 = AtomicI64::new(0);

unsafe fn setting(name: &CStr) -> c_int {
    unsafe { atoi(GetConfigOption(name.as_ptr(), false, false)) }
}

unsafe fn major_version() -> c_int {
    unsafe { setting(c"server_version_num") / 10_000 }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn Pg_magic_func() -> *const Magic {
    unsafe {
        let major = major_version();
        MAGIC.length = match major {
            ..15 => core::mem::offset_of!(Magic, abi_extra),
            15..18 => core::mem::offset_of!(Magic, module),
            18.. => size_of::<Magic>(),
        } as c_int;
        MAGIC.limits = [
            major * 100,
            setting(c"max_function_args"),
            setting(c"max_index_keys"),
            setting(c"max_identifier_length") + 1,
            c_int::from(cfg!(target_pointer_width = "64") || major >= 19),
        ];
    }
    &raw const MAGIC
}

#[unsafe(no_mangle)]
unsafe extern "C" fn _PG_init() {
    unsafe {
        if feedback::is_stand_in() {
            return feedback::install();
        }
        // A parallel worker loads the libraries of its leader, and commits nothing.
        if MyProcPort.is_null() {
            return;
        }
        login::await_standby();
        session_state::install();
        reset::install();
        brake::install();
        RegisterXactCallback(on_transaction_event, null_mut());
        NEXT_EXECUTOR_START = ExecutorStart_hook.unwrap_or(standard_ExecutorStart);
        ExecutorStart_hook = Some(on_executor_start);
        if !ProcessUtility_hook.is_null() {
            NEXT_UTILITY = ProcessUtility_hook;
        }
        ProcessUtility_hook = match major_version() {
            13 => on_utility_13 as Utility13 as *const (),
            _ => on_utility as Utility as *const (),
        };

        let mut action = SignalAction {
            handler: None,
            rest: [0; 40],
        };
        sigaction(SIGINT, null_mut(), &mut action);
        NEXT_SIGNAL_HANDLER = action.handler.replace(on_cancel);
        sigaction(SIGINT, &action, null_mut());

        send(b'S', ANNOUNCEMENT);
    }
}

/// Queues a message for the client.
unsafe fn send(kind: u8, body: &[u8]) {
    unsafe {
        if FrontendProtocol >= PROTOCOL_3 {
            let mut buffer = [0; 8];
            pq_beginmessage(&mut buffer, kind);
            pq_sendbytes(&mut buffer, body.as_ptr(), body.len() as c_int);
            pq_endmessage(&mut buffer);
        }
    }
}

/// Ends the session with an ErrorResponse.
unsafe fn refuse(body: &[u8]) -> ! {
    unsafe {
        send(b'E', body);
        core::mem::transmute::<*const (), unsafe extern "C" fn() -> c_int>(*PqCommMethods.add(1))();
        proc_exit(1)
    }
}

/// Both functions that this signal handler calls only read a variable.
unsafe extern "C" fn on_cancel(signal: c_int, information: Pointer, context: Pointer) {
    unsafe {
        let request = GetCurrentStatementStartTimestamp();
        if COMMITTED_IN.load(SeqCst) == request && !IsTransactionState() {
            DEFERRED_IN.store(request, SeqCst);
        } else if let Some(next) = NEXT_SIGNAL_HANDLER {
            next(signal, information, context);
        }
    }
}

/// Blocks cancels until the transaction has ended. One that has arrived but was not noticed would end the wait too.
unsafe fn hold() {
    unsafe {
        sighold(SIGINT);
        IS_BLOCKED.store(true, SeqCst);
        let request = GetCurrentStatementStartTimestamp();
        COMMITTED_IN.store(request, SeqCst);
        if QueryCancelPending.swap(0, SeqCst) != 0 {
            DEFERRED_IN.store(request, SeqCst);
        }
    }
}

/// Delivers the deferred cancel of this request, if it has one; returns whether it did.
unsafe fn deliver_deferred() -> bool {
    let deferred = DEFERRED_IN.load(SeqCst);
    if deferred == 0 {
        return false;
    }
    DEFERRED_IN.store(0, SeqCst);
    unsafe { deferred == GetCurrentStatementStartTimestamp() && raise(SIGINT) == 0 }
}

unsafe extern "C" fn on_transaction_event(event: c_int, _: Pointer) {
    unsafe {
        match event {
            XACT_EVENT_COMMIT => brake::note_commit(),
            XACT_EVENT_ABORT => brake::note_abort(),
            _ => {}
        }
        match event {
            // A transaction that has written nothing does not wait.
            XACT_EVENT_PRE_COMMIT if GetTopTransactionIdIfAny() == 0 => {}
            XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE => {
                if event == XACT_EVENT_PRE_PREPARE {
                    prepared_locks::check();
                }
                // Commands such as VACUUM FULL commit repeatedly without starting a statement.
                if deliver_deferred() {
                    ProcessInterrupts();
                }
                hold();
            }
            XACT_EVENT_COMMIT | XACT_EVENT_PREPARE | XACT_EVENT_ABORT if IS_BLOCKED.load(SeqCst) => {
                IS_BLOCKED.store(false, SeqCst);
                sigrelse(SIGINT);
            }
            _ => {}
        }
    }
}

unsafe extern "C" fn on_executor_start(query: Pointer, flags: c_int) {
    unsafe {
        deliver_deferred();
        NEXT_EXECUTOR_START(query, flags);
    }
}

/// The end of a prepared transaction causes no event before its wait. The hold ends with the transaction that runs the statement.
unsafe fn before_utility(statement: Pointer, context: c_int) {
    unsafe {
        deliver_deferred();
        if context == PROCESS_UTILITY_TOPLEVEL {
            let tag = CStr::from_ptr(GetCommandTagName(CreateCommandTag(statement)));
            if tag == c"COMMIT PREPARED" || tag == c"ROLLBACK PREPARED" {
                hold();
            }
        }
    }
}

unsafe extern "C" fn on_utility_13(
    statement: Pointer,
    text: Pointer,
    context: c_int,
    values: Pointer,
    tables: Pointer,
    receiver: Pointer,
    result: Pointer,
) {
    unsafe {
        before_utility(statement, context);
        let next = core::mem::transmute::<*const (), Utility13>(NEXT_UTILITY);
        next(statement, text, context, values, tables, receiver, result);
    }
}

unsafe extern "C" fn on_utility(
    statement: Pointer,
    text: Pointer,
    is_shared: bool,
    context: c_int,
    values: Pointer,
    tables: Pointer,
    receiver: Pointer,
    result: Pointer,
) {
    unsafe {
        before_utility(statement, context);
        let next = core::mem::transmute::<*const (), Utility>(NEXT_UTILITY);
        next(
            statement, text, is_shared, context, values, tables, receiver, result,
        );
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
