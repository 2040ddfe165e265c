//! Detects whether a server in recovery makes progress. It accepts no connections yet, but its processes show whether they
//! work.

use super::processes::children;
use super::title::Kind;
use matriarch_base::proc::Process;

/// A snapshot of the work done by the recovery processes; only a difference between two snapshots is meaningful.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress(Vec<String>);

impl Progress {
    /// Takes a snapshot of the recovery under this postmaster; blocking, some microseconds.
    pub fn of(postmaster: i32) -> Self {
        let mut all = children(postmaster);
        all.retain(|_, title| is_recovery_process(title));
        let done = |(pid, title)| {
            let process = Process::of(pid);
            let ticks = process.stat().ok().map(|stat| stat.cpu_ticks);
            format!("{pid} {title} {ticks:?} {:?}", process.io_counters())
        };
        Self(all.into_iter().map(done).collect())
    }

    /// The [work](crate::stall::work_done) that the recovery under this postmaster has done.
    pub fn work_done(postmaster: i32) -> u64 {
        let recovering = children(postmaster)
            .into_iter()
            .filter(|(_, title)| is_recovery_process(title));
        recovering.map(|(pid, _)| crate::stall::work_done(pid)).sum()
    }
}

/// Whether this is the startup process, which replays WAL, or the checkpointer.
fn is_recovery_process(title: &str) -> bool {
    matches!(Kind::of(title), Some(Kind::Startup | Kind::Checkpointer))
}
