//! Decides when a test may start.

use std::time::{Duration, Instant};

/// The period over which the use of the CPUs is measured.
const PERIOD: Duration = Duration::from_millis(1_500);
/// The idle share from which another test is started, in percent.
const SPARE_PERCENT: u64 = 35;
/// The demand for the CPUs that timed tests bear together, in percent. It exceeds 100, because their startup can wait.
const MOST_PERCENT: u64 = 130;

/// Tests by a part of their names; the first match decides.
const GROUPS: &[(&str, Group)] = &[
    ("system/cpu_saturation::", Group::Alone),
    ("system/chaos::", Group::Heavy),
    ("system/sites::", Group::Heavy),
    ("system/vip", Group::Heavy),
    ("system/demo::", Group::Heavy),
    ("system/documentation::", Group::Heavy),
    ("system/differential::", Group::Heavy),
    ("system/drivers::", Group::Heavy),
    ("system/proxy::", Group::Heavy),
    ("system/ui::", Group::Heavy),
    ("pgbouncer::of_2000", Group::Heavy),
    // Three members scrub at once.
    ("rehearsals::a_damaged_page", Group::Heavy),
    ("rehearsals::damage_that", Group::Heavy),
    ("rehearsals::the_verdict_on_random", Group::Heavy),
    ("system/gray::", Group::Long),
    ("guarantees/", Group::Timed),
    ("cluster/upgrade", Group::Long),
    ("cluster/restore", Group::Long),
    ("cluster/standby_cluster", Group::Long),
    ("cluster/", Group::Cluster),
];

/// The variants of procedures and of setups, which take two fifths of the time. A run that is late may omit them.
const SLOW: &[&str] = &[
    "cluster/drill::",
    "cluster/encodings::",
    "cluster/pgbouncer::of_2000",
    "cluster/restore",
    "cluster/standby_cluster",
    "cluster/upgrade",
    "system/demo::",
    "system/differential::",
    "system/documentation::",
    "system/drivers::",
    "system/gray::",
    "system/sites::",
    "system/stack::",
    "system/ui::",
];

pub(crate) fn is_slow(id: &str) -> bool {
    SLOW.iter().any(|part| id.starts_with(part))
}

/// How a test shares the machine. Earlier groups start first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Group {
    /// It saturates a CPU on purpose, so nothing runs beside it.
    Alone,
    /// It has many clients or tight timings, and counts as two tests. Only one of these runs at a time.
    Heavy,
    /// It has the timings of production on an unoptimized daemon, and needs a CPU of its own. Time that is unused now may be needed later.
    Timed,
    /// It would run alone at the end if it started late.
    Long,
    Cluster,
    Other,
}

impl Group {
    pub(crate) fn of(id: &str) -> Self {
        GROUPS
            .iter()
            .find(|(part, _)| id.contains(part))
            .map_or(Self::Other, |(_, group)| *group)
    }

    /// One test runs for each CPU, and up to twice as many while they leave time unused. Beside a timed test, at most `timed` run.
    pub(crate) fn may_start(self, running: &[Self], cpus: usize, timed: usize, has_spare_time: bool) -> bool {
        let has_heavy = running.contains(&Self::Heavy);
        let load = running.len() + usize::from(has_heavy);
        match self {
            _ if running.is_empty() => true,
            _ if self == Self::Alone || running.contains(&Self::Alone) => false,
            Self::Heavy if has_heavy => false,
            _ if self == Self::Timed || running.contains(&Self::Timed) => load < timed,
            _ => load < cpus || (has_spare_time && load < 2 * cpus),
        }
    }
}

/// The use of the machine's CPUs in the current period.
pub(crate) struct CpuUse {
    since: Instant,
    /// Clock ticks at that time, from `/proc/stat`. Work at a low priority, such as the simulator's, counts as idle time.
    idle: u64,
    total: u64,
}

impl Default for CpuUse {
    fn default() -> Self {
        let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let ticks: Vec<u64> = text
            .split_whitespace()
            .skip(1)
            .take(8)
            .filter_map(|word| word.parse().ok())
            .collect();
        Self {
            since: Instant::now(),
            idle: [1, 3].iter().filter_map(|field| ticks.get(*field)).sum(),
            total: ticks.iter().sum(),
        }
    }
}

impl CpuUse {
    /// Whether a period has just ended in which the CPUs were idle for long enough.
    pub(crate) fn has_spare_time(&mut self) -> bool {
        if self.since.elapsed() < PERIOD {
            return false;
        }
        std::mem::take(self).idle_percent() > SPARE_PERCENT
    }

    /// How many tests fit on the CPUs, if one has run alone during this period. On a slow machine, a test needs more than one CPU.
    pub(crate) fn capacity(&self, cpus: usize) -> usize {
        let busy_percent = 100_u64.saturating_sub(self.idle_percent()).max(1);
        usize::try_from(MOST_PERCENT / busy_percent).map_or(cpus, |tests| tests.clamp(1, cpus))
    }

    fn idle_percent(&self) -> u64 {
        let now = Self::default();
        100 * now.idle.saturating_sub(self.idle) / now.total.saturating_sub(self.total).max(1)
    }
}
