//! A data directory and its WAL.

use crate::cluster::{Fork, Lineage, Lsn, Timeline, WalEnd, WalFile};
use std::collections::BTreeMap;

/// The state of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDir {
    /// It does not exist.
    Absent,
    /// It is an empty directory.
    Empty,
    /// It holds an incomplete database cluster; the text says what is missing.
    Incomplete(String),
    /// It holds a database cluster.
    Present(Control),
    /// It holds something that Matriarch must not change; the text tells the operator what to do.
    NotOurs(String),
}

/// The contents of the control file, as pg_controldata prints them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Control {
    /// Database system identifier.
    pub system_id: u64,
    /// The timeline of the latest checkpoint.
    pub timeline: Timeline,
    /// The timeline of the minimum recovery point; zero if there is none. Crash recovery follows the higher of the two.
    pub recovery_timeline: Timeline,
    /// The minimum recovery point of a running standby, unless it has yet to reach the end of a base backup or a rewind.
    pub consistent_at: Option<Lsn>,
    /// The database cluster state: `in production`, `shut down`, ...
    pub state: String,
    /// The data is a standby's: it last ran as one, or a signal file makes its next start one. The signal file that Matriarch
    /// keeps beside a primary's data does not count.
    pub standby: bool,
    /// What the marker in the data directory records; `None` for data of version 0.9.0.
    pub lineage: Option<Lineage>,
    /// The location of the latest checkpoint record.
    pub checkpoint: Lsn,
    /// The redo location of that checkpoint.
    pub redo: Lsn,
    /// The next transaction ID at that checkpoint.
    pub next_xid: u32,
    /// The size of a WAL segment in bytes.
    pub segment: u64,
    /// `wal_log_hints` is on.
    pub wal_log_hints: bool,
    /// Data checksums are enabled.
    pub checksums: bool,
    /// The lowest values that a standby of this data may use, by parameter: those of its primary.
    pub at_least: BTreeMap<&'static str, u64>,
}

/// A tablespace: its OID and the directory that its link leads to.
pub type Tablespace = (u32, String);

/// The WAL of a stopped server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOnDisk {
    /// The end of the last complete record.
    pub end: WalEnd,
    /// The position where its recovery would begin.
    pub redo: Lsn,
    /// Whole records after `end` had been flushed.
    pub is_damaged: bool,
}

/// The cluster's history, which tells where the local WAL departs from it.
#[derive(Clone, Debug, Default)]
pub struct ClusterHistory {
    /// The cluster's first timeline.
    pub first: Option<Timeline>,
    /// The beginnings of its later timelines, oldest first.
    pub forks: Vec<Fork>,
    /// Where the local WAL may differ from the cluster's on the same timeline.
    pub diverged_at: Option<Lsn>,
}

impl ClusterHistory {
    /// Where a WAL leaves this history, if that is known. `own`: its timelines, oldest first, each with its end.
    pub fn departure(&self, own: &[(Timeline, Lsn)]) -> Option<Lsn> {
        let successors = own.iter().skip(1).map(|(timeline, _)| Some(*timeline));
        let mut steps = own.iter().zip(successors.chain([None]));
        let fork = steps.find_map(|((timeline, end), next)| {
            match self.forks.iter().rfind(|fork| fork.parent == *timeline) {
                Some(fork) if (Some(fork.timeline), fork.switch) == (next, *end) => None,
                Some(fork) => Some(fork.switch.min(*end)),
                None => (next > self.first).then_some(*end),
            }
        });
        fork.into_iter().chain(self.diverged_at).min()
    }
}

/// Selects queued segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// Only if the data has this system identifier.
    pub system_id: u64,
    /// Only up to this timeline: a later one was begun by a promotion outside of the cluster.
    pub timeline: Timeline,
    /// Only those that begin before this position.
    pub before: Lsn,
}

impl Remaining {
    /// Whether this file of that database system is selected.
    pub fn selects(self, system_id: u64, file: Option<&WalFile>) -> bool {
        system_id == self.system_id
            && matches!(file, Some(WalFile::Segment(timeline, start)) if *timeline <= self.timeline && *start < self.before)
    }
}

/// What the server may fetch from the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreGate {
    /// Nothing.
    Closed,
    /// Segments, and history files up to this timeline: it must not follow a timeline that another server has archived.
    UpTo(Timeline),
    /// Everything.
    Open,
}
