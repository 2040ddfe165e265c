//! Removes what keeps a standby from being promoted, from fulfilling a promise, or from following a new primary.
//!
//! Nothing is concluded from this: the caller still waits until it sees the outcome, so a timeout never replaces a promise.

use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use matriarch_postgres::{PostgresError, SuspendedProcess};
use matriarch_watch::Latest;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

/// Interval of checks while nothing is blocked; an operation that takes less never pays for one.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of checks after something was ended: the next conflict may be just behind it.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// Time after SIGTERM at which a WAL receiver is killed, ms. That takes the standby down, which then recovers from its last
/// restart point; so a slow fsync is awaited.
const KILL_AFTER_MS: u64 = 3_000;
/// Longest duration of [`unblock`], ms.
const UNBLOCK_MS: u64 = 5_000;

/// Ends the blockers of one standby.
pub(super) struct Unblocker<'a> {
    ops: &'a PostgresOps,
    /// Whether sessions that conflict with recovery are terminated.
    readers: bool,
    /// The WAL receiver that was asked to exit, and when.
    receiver: Option<(i32, Moment)>,
}

impl<'a> Unblocker<'a> {
    /// Ends a WAL receiver that should have exited; with `readers` also the sessions that replay waits for.
    pub(super) fn new(ops: &'a PostgresOps, readers: bool) -> Self {
        Self {
            ops,
            readers,
            receiver: None,
        }
    }

    /// Runs `work`, which has a deadline of its own, and ends blockers meanwhile.
    pub(super) fn during<T>(self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        // Both futures are large; unboxed, the copies that an unoptimized build makes overflow the stack.
        Box::pin(self.race(Box::pin(work)))
    }

    async fn race<T>(mut self, work: impl Future<Output = T>) -> T {
        let rounds = async {
            let mut interval = IDLE_INTERVAL;
            loop {
                tokio::time::sleep(interval).await;
                // A server that does not answer is for `work` to report.
                let found = matches!(self.round().await, Ok(true));
                interval = if found { BUSY_INTERVAL } else { IDLE_INTERVAL };
            }
        };
        tokio::select! {
            result = work => result,
            never = rounds => never,
        }
    }

    /// Ends the present blockers; returns whether there were any.
    async fn round(&mut self) -> Result<bool, PostgresError> {
        let mut readers = Vec::new();
        if self.readers {
            self.continue_startup_process();
            readers = self.ops.session.end_conflicting_readers().await?;
        }
        for pid in &readers {
            tracing::warn!(
                "terminated process {pid}: it conflicts with recovery, and the cluster is waiting for \
                 this standby"
            );
        }
        let receiver = self.ops.session.unwanted_receiver().await?;
        if let Some(pid) = receiver {
            self.end_receiver(pid);
        }
        Ok(receiver.is_some() || !readers.is_empty())
    }

    fn continue_startup_process(&self) {
        let postmaster = self.ops.guard.watch().latest().postmaster;
        for process in postmaster.into_iter().flat_map(SuspendedProcess::below) {
            if process.is_startup() && process.resume() {
                tracing::warn!(
                    "sent SIGCONT to PostgreSQL's {process}, because the cluster is waiting for this standby"
                );
            }
        }
    }

    fn end_receiver(&mut self, pid: i32) {
        let now = clock::now();
        let signals: &[Signal] = match self.receiver.filter(|(known, _)| *known == pid) {
            Some((_, since)) if now.since(since) < KILL_AFTER_MS => return,
            Some(_) => {
                tracing::error!(
                    "WAL receiver {pid} has not exited {KILL_AFTER_MS} ms after SIGTERM; killing it, \
                     which restarts the standby"
                );
                &[Signal::SIGKILL]
            }
            None => {
                tracing::info!(
                    "streaming must stop, but WAL receiver {pid} is still running; terminating it"
                );
                // A stopped process handles no signal until it is continued.
                &[Signal::SIGTERM, Signal::SIGCONT]
            }
        };
        self.receiver = Some((pid, now));
        for signal in signals {
            // It may have exited in the meantime.
            let _ = kill(Pid::from_raw(pid), *signal);
        }
    }
}

/// Ends blockers until none is found.
pub(super) async fn unblock(ops: &PostgresOps, readers: bool) -> Result<(), PostgresError> {
    let mut unblocker = Unblocker::new(ops, readers);
    let deadline = clock::now().plus(UNBLOCK_MS);
    while unblocker.round().await? && clock::now() < deadline {
        tokio::time::sleep(BUSY_INTERVAL).await;
    }
    Ok(())
}
