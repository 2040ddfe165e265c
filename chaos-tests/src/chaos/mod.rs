//! Chaos testing: random faults on a real cluster in an isolated network, clients that record their history, and a checker.
//!
//! ```text
//!   seed -> schedule -+            +-> history --+
//!                     v            |             v
//!   run: testbed <- fault     load (clients)  verdict <- final_state
//!         /  |   \                               |
//!   network disk freezer           watch ----> report
//! ```
//!
//! - `testbed`: three nodes around a switch, each with a disk and a control group; this program runs in the clients' namespace.
//! - `fault`: names; `inject_*` inject one and return its evidence; an `UndoStep` undoes it.
//! - `load*`: the clients. Their operations are in `history`, with times of the boot-time clock.
//! - `tenant`: an unprivileged role that does odd things meanwhile.
//! - `production`: TLS, proxy, virtual IP, archive, subscriber, second site, operator; and the audit of every copy.
//! - `verdict`, `losses`, `serial`, `registers`: the oracle, pure functions of the history, the final state and the faults.
//!
//! Invariants: all random choices derive from the seed; a fault without effect is never counted; an operation without a response has an
//! unknown outcome, and either result is accepted.
//!
//! Caveats: one kernel, so one boot-time clock for all nodes; a seed repeats the schedule, not the cluster's state at
//! that moment. Entering a testbed moves the calling thread into other namespaces for good.
pub mod availability;
pub mod delayed_link;
pub mod disk;
mod error;
pub mod fault;
pub mod final_state;
pub mod freezer;
pub mod history;
mod inject_data;
mod inject_disk;
mod inject_fsync;
pub mod inject_gray;
mod inject_latent;
pub mod inject_membership;
mod inject_network;
mod inject_process;
pub mod inject_site;
mod inject_timing;
pub mod load;
mod load_bank;
mod load_cancel;
mod load_lists;
mod load_register;
mod load_standby;
mod losses;
pub mod netns;
pub mod network;
pub mod preload;
pub mod production;
pub mod registers;
pub mod report;
pub mod rng;
pub mod run;
pub mod schedule;
pub mod serial;
pub mod session;
pub mod soak;
mod tenant;
pub mod testbed;
pub mod upgrade;
pub mod verdict;
pub mod watch;

pub use error::Error;
