//! A small process between the daemon and PostgreSQL that enforces the lease.
//!
//! The daemon may be upgraded, hang, be stopped or killed. So PostgreSQL is the child of another process, the guard, which
//! knows the deadline at which no process of a primary may be left.
//!
//! ```text
//!   daemon                                   guard (one thread, no runtime, session of its own)
//!   ------                                   --------------------------------------------------
//!   Guard (handle) --- lease page, memfd --> GuardLoop: heartbeat, reap, enforce, serve, wait
//!     |   arm = one store, no system call      |- Lease             the accepted deadline, the fence
//!   Link (task) <-- guard.sock, JSON lines --> |- DaemonConnection  one daemon at a time
//!     reconnects, respawns                     |- ProcessGroup      postmaster + everything in its data directory
//!                                              |    |- launch       fork, exec
//!                                              |    '- sweep        find and kill
//!                                              |- Watchdog          the device, fed while the lease is valid
//!                                              '- FenceNotifier     notifies the peers when the daemon cannot
//! ```
//!
//! **The fence.** From deadline - 300 ms the guard sends SIGQUIT, from deadline - 150 ms SIGKILL, to the postmaster, to the
//! guard's children (it is the subreaper of all orphans) and to every process named or executed as `postgres` whose working
//! directory is the data directory, so also to a PostgreSQL that another program started. The fence is complete when all are
//! reaped or gone, checked twice; only then is the epoch `fenced`. A fence that has begun is never undone: later extensions
//! are ignored, and [`Guard::arm`] returns `Fenced` for that epoch and all older ones for ever. The code path of the fence
//! allocates nothing, opens no file outside `/proc`, writes nothing that could block, and does not serve the daemon
//! meanwhile.
//!
//! **Invariants**
//! - A deadline is enforced for the epoch it was written for, or not at all: it shares one atomic word with its epoch, so a
//!   writer killed between two stores gives no deadline to another epoch. It never shrinks within an epoch, and an older
//!   epoch changes nothing.
//! - Each connection gets its own lease page. What a displaced daemon writes has no effect.
//! - A postmaster is started only when every process of its data directory is gone and no fence is in progress. A lock on
//!   the data directory itself prevents two guards from managing it.
//! - However the postmaster ends, everything it left behind is killed and reaped; the exit is reported at once, `clean` when
//!   that is done. PostgreSQL's logging collector has 100 ms to write the last messages.
//! - The postmaster dies with its guard (SIGQUIT by parent-death signal). A daemon that connects to a new guard then
//!   requests `kill_all`, which proves that nothing is left.
//! - An adopted postmaster (started by another program before this node) is treated like a child with one exception: until its
//!   first restart under the guard, it survives its deadline if guard and daemon are killed together.
//!
//! **Notification.** The leader must learn of a fence. If the daemon does not acknowledge it within 30 ms, or no daemon is
//! connected, the guard starts a messenger program that notifies the peers (`messenger`). It is a sibling, not a child, of the
//! guard. What it needs is in the orders that the daemon renews while it runs.
//!
//! **The watchdog** is fed on every tick while the lease is valid, never when its timeout would outlast the lease, and
//! disarmed only when no process is left (`watchdog`). It is not fed during a fence.
//!
//! **Disarming** is for a standby and for a stopped PostgreSQL. The guard cannot tell a primary from a standby and complies,
//! unless the fence has begun.
//!
//! **Release.** A daemon that is stopped while the cluster is paused leaves PostgreSQL running, perhaps for another program
//! to take over. Its guard then kills nothing any more, neither when its socket is removed nor after the postmaster's end,
//! and exits with that postmaster. A daemon that connects before that resumes control. The parent-death signal remains:
//! killing the guard still ends the postmaster that it started.
//!
//! **Exit.** The guard exits on request when nothing runs; ten seconds after the last of daemon, postmaster and deadline is
//! gone; or when its socket was removed while no daemon is connected (the Raft directory was wiped): no daemon can find it
//! again, and it stops PostgreSQL first.
//!
//! **Upgrades.** A running guard outlives its program file. The greeting has a fixed format and contains the protocol
//! version; a daemon reports and refuses a version it does not know.
//!
//! **Caveats.** The guard uses privileges where it has them (locked memory, real-time priority, out-of-memory score) and
//! silently does without them elsewhere. Only the watchdog covers a guard and daemon that are stopped together, or a machine
//! that hangs. A process that hangs in the kernel cannot be killed; the guard keeps trying and the epoch is not `fenced`.
//! Two daemons on one Raft directory would displace each other in turns; the lock of the Raft store prevents that.
#![deny(clippy::large_futures)]

mod connection;
mod guard_loop;
mod handle;
mod launch;
mod lease;
mod link;
mod messenger;
mod page;
pub mod process;
mod process_group;
mod state;
mod sweep;
mod watchdog;
mod wire;

pub use handle::{Guard, GuardOptions};
pub use launch::hidden_variables;
pub use nix::sys::signal::Signal;
pub use process_group::signal_all;
pub use state::{
    Exit, GuardError, GuardState, Messenger, StartSpec, WatchdogDriver, WatchdogFault, WatchdogOrder,
    WatchdogState,
};
