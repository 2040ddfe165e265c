//! The test harness: clusters of real daemons and real PostgreSQL, verified fault injection, and an oracle.
//!
//! ```text
//!   tests/cluster/*        bin/bench
//!        \________________/
//!                |
//!            TestCluster ----------- until(what, deadline, condition)
//!           /    |    \
//!        Node   Node   Node       start, kill, freeze, wipe; every fault is verified
//!          |      |      |
//!        daemon, guard, PostgreSQL           Writer (goes where writes are accepted)
//!                                            PinnedWriter (stays with one node whatever happens)
//!                                                 \        /
//!                                                  oracle: lost, repeated, holes, overlaps, gap
//! ```
//!
//! Rules of this crate:
//!
//! - A cluster has its own temporary directory and its own `127.a.b.x` addresses, so runs may overlap. Dropping it, also in
//!   a panic, ends every process that works in that directory or names it in its arguments, and removes it.
//! - A fault returns only when `/proc` shows that it happened.
//! - A write that failed after it was sent is *unknown*: the oracle accepts either result. An acknowledged one must exist
//!   exactly once. All times are this machine's boot-time clock, so the clients' times can be compared.
//! - Nothing here looks into the daemon: it is driven through its command line, its REST port, its log and signals.
//!
//! Caveats: killing every process of a node is a crash, not a power cut (the kernel still closes the sockets). Power
//! cuts, and networks that can be cut, are in `chaos`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "this crate is test code: an expectation that fails ends the test with its message"
)]

pub mod addresses;
pub mod applications;
pub mod certificate;
pub mod chaos;
pub mod clients;
pub mod cluster;
pub mod connections;
pub mod cpu_load;
pub mod damage;
pub mod disk;
pub mod freezer;
pub mod generated;
pub mod node;
pub mod node_file;
pub mod oracle;
pub mod plain;
pub mod postgres;
pub mod processes;
pub mod rest;
pub mod s3;
pub mod standalone_proxy;
pub mod stub_server;
mod sys;
pub mod third_party;
pub mod watchdog_device;
pub mod writer;

pub use clients::Clients;
pub use cluster::{STARTUP_S, TestCluster};
pub use disk::Disk;
pub use node::Node;
pub use node_file::Options;
pub use oracle::Verdict;
pub use writer::{PinnedWriter, Writer};

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs the main function of a test program, and fails if any task has panicked meanwhile. A client or checker that died unnoticed
/// would otherwise leave a result that looks complete.
pub fn fail_on_panic(main: impl FnOnce() -> ExitCode) -> ExitCode {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.store(true, Ordering::SeqCst);
        report(panic);
    }));
    let code = main();
    if HAS_PANICKED.load(Ordering::SeqCst) {
        eprintln!("the result is invalid, because a task panicked");
        return ExitCode::FAILURE;
    }
    code
}

/// Reports why the running test, or a part of it, cannot run on this machine. `make test` lists these lines at its end.
#[macro_export]
macro_rules! skipped {
    ($($why:tt)*) => {{
        let thread = std::thread::current();
        let line = format!("SKIPPED {}: {}\n", thread.name().unwrap_or("a test"), format_args!($($why)*));
        // The test harness would capture and drop the output of `eprintln!`.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

/// Reports that the running test repeats an attempt that has failed. The runner lists the test as flaky if it passes. A violated
/// guarantee or a crash must fail the test instead.
#[macro_export]
macro_rules! retried {
    ($($why:tt)*) => {{
        let line = format!("RETRIED {}\n", format_args!($($why)*));
        // The test harness would capture and drop the output of `eprintln!`.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}
