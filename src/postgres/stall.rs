//! The limit of all work whose duration depends on the data: it fails when it stalls, never for its duration.
//!
//! Progress is the I/O and the CPU time of the processes that do the work, so it needs no cooperation from them.

use crate::sql::connections::Connection;
use crate::sql::session::{STATEMENT_TIMEOUT, with_timeout};
use crate::{PostgresError, files};
use matriarch_base::clock;
use matriarch_base::proc::{Process, TICKS_PER_SECOND};
use matriarch_core::cluster::Moment;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long work may make no progress. Its legitimate waits, as for a checkpoint, are shorter.
pub const LIMIT: Duration = Duration::from_secs(15 * 60);
/// How often within the limit it is measured.
const SAMPLES: u32 = 30;
/// The least work that counts as progress: one MiB, or one second of CPU time. Keepalive messages and polling take less.
const PROGRESS: u64 = 1 << 20;

/// The last progress of some work.
#[derive(Debug, Default)]
pub struct Tracker(Option<(u64, Moment)>);

impl Tracker {
    /// Records a sum of [`work_done`], and returns the time since the last progress.
    pub fn observe(&mut self, work: u64, now: Moment) -> Duration {
        self.0.take_if(|(before, _)| before.abs_diff(work) >= PROGRESS);
        let (_, since) = self.0.get_or_insert((work, now));
        Duration::from_millis(now.since(*since))
    }
}

/// The progress of work that begins again from its last position after each error, as logical replication does.
#[derive(Debug, Default)]
pub struct RestartingTracker {
    position: u64,
    /// The last and the highest amount of work at that position, and how often the amount has fallen.
    last: u64,
    highest: u64,
    restarts: u32,
    tracker: Tracker,
}

impl RestartingTracker {
    /// After so many restarts at one position, repeated work is no longer progress.
    const RESTARTS: u32 = 3;

    /// Like [`Tracker::observe`]; a new `position` is progress too.
    pub fn observe(&mut self, position: u64, work: u64, now: Moment) -> Duration {
        if position != self.position {
            *self = Self {
                position,
                ..Self::default()
            };
        }
        self.restarts = self.restarts.saturating_add(u32::from(work < self.last));
        self.last = work;
        self.highest = self.highest.max(work);
        self.tracker.observe(
            if self.restarts < Self::RESTARTS {
                work
            } else {
                self.highest
            },
            now,
        )
    }
}

/// A counter of the work that a process and its descendants have done; only a change is meaningful.
pub fn work_done(pid: i32) -> u64 {
    let process = Process::of(pid);
    let ticks = process
        .stat()
        .map_or(0, |stat| stat.cpu_ticks + stat.children_cpu_ticks);
    let own = own_work(&process, ticks);
    own + process
        .children()
        .iter()
        .map(|child| work_done(child.id()))
        .sum::<u64>()
}

/// The same for one thread. The times of children belong to the whole daemon.
fn thread_work(thread: &Process) -> u64 {
    own_work(thread, thread.stat().map_or(0, |stat| stat.cpu_ticks))
}

fn own_work(process: &Process, cpu_ticks: u64) -> u64 {
    let io = process.io_counters();
    let bytes: u64 = ["rchar", "wchar"]
        .into_iter()
        .filter_map(|name| io.get(name))
        .sum();
    bytes + cpu_ticks * PROGRESS / TICKS_PER_SECOND
}

/// Returns when `measure` has shown no progress for `limit`. It returns `None` while no work is expected.
pub(crate) async fn detected(limit: Duration, measure: impl Fn() -> Option<u64>) {
    let mut tracker = Tracker::default();
    loop {
        tokio::time::sleep(limit / SAMPLES).await;
        match measure() {
            Some(work) if tracker.observe(work, clock::now()) >= limit => return,
            Some(_) => {}
            None => tracker = Tracker::default(),
        }
    }
}

/// Awaits `work` for as long as `measure` shows progress.
pub async fn watch<T, E: From<PostgresError>>(
    what: &'static str,
    measure: impl Fn() -> u64,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::select! {
        result = work => result,
        () = detected(LIMIT, move || Some(measure())) => Err(PostgresError::Stalled { what }.into()),
    }
}

/// Awaits statements on these connections to local servers, for as long as their backends make progress.
pub(crate) async fn watch_backends<T>(
    what: &'static str,
    connections: &[&Connection],
    work: impl Future<Output = Result<T, PostgresError>>,
) -> Result<T, PostgresError> {
    let mut pids: Vec<i32> = Vec::new();
    for connection in connections {
        let pid = connection.value(what, "SELECT pg_catalog.pg_backend_pid()", &[]);
        pids.push(with_timeout("identifying a backend", 4 * STATEMENT_TIMEOUT, pid).await?);
    }
    watch(what, || pids.iter().copied().map(work_done).sum(), Box::pin(work)).await
}

/// Runs file operations on another thread, and awaits them for as long as that makes progress. They cannot be canceled.
pub async fn watch_blocking<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, PostgresError> + Send + 'static,
) -> Result<T, PostgresError> {
    let thread = Arc::new(OnceLock::new());
    let watched = thread.clone();
    let running = files::run_blocking(move || {
        thread.get_or_init(Process::current_thread);
        work()
    });
    watch(what, || watched.get().map_or(0, thread_work), running).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_keeps_starting_over_has_stalled() {
        let stalls = |sample: fn(u64) -> (u64, u64)| {
            let mut tracker = RestartingTracker::default();
            (0..120).any(|minute| {
                let (position, work) = sample(minute);
                tracker.observe(position, work * PROGRESS, Moment(minute * 60_000)) >= LIMIT
            })
        };
        assert!(stalls(|minute| (0, minute % 4)));
        assert!(
            !stalls(|minute| (minute / 4, minute % 4)),
            "its position advances"
        );
        assert!(
            !stalls(|minute| (0, minute % 70)),
            "a large transaction is repeated once"
        );
    }

    #[test]
    fn slow_work_adds_up_to_progress_but_polling_does_not() {
        let stalls_at = |bytes_per_minute: u64| {
            let mut tracker = Tracker::default();
            (0..10_000)
                .find(|minute| tracker.observe(minute * bytes_per_minute, Moment(minute * 60_000)) >= LIMIT)
        };
        assert_eq!(stalls_at(100_000), None);
        assert_eq!(stalls_at(10_000), Some(15));
    }
}
