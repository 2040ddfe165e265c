//! The events that a node's core handles, and the actions that it has its driver carry out.

use super::operation::{Operation, OperationResult, Slot};
use super::primary::Primary;
use super::readiness::{DiskCheck, DiskUse};
use super::self_tests::{Check, CheckResult};
use crate::cluster::{self, Epoch, NodeRequest, Reachability, Report, Role};
use crate::node::ledger::LedgerRecord;
use tracing::Level;

/// Something that happened. What can be looked at any time is in [`Observation`](super::Observation).
#[derive(Debug)]
pub enum Event {
    /// Time has passed, or the observation has changed.
    Observe,
    /// The Raft leader requests a report at once.
    ReportRequested,
    /// An operation has ended.
    Finished(Slot, OperationResult),
    /// The guard did not take the deadline of this epoch; what followed in the same step was not done.
    ArmFailed(Epoch),
    /// The disk was checked.
    DiskChecked(DiskCheck),
    /// An attempt of a self-test has ended.
    Checked(Check, CheckResult),
    /// The installed binary was checked.
    BinaryChecked(Result<(), cluster::Failure>),
    /// The node of a silent primary was connected to.
    Reached(Primary, Reachability),
    /// The dynamic configuration was saved beside the data.
    ConfigurationSaved,
    /// The node file was read again.
    Reread,
    /// An operator's request, and the number under which it is answered.
    Request(NodeRequest, u64),
    /// The daemon was asked to stop.
    Stop,
}

/// Something to do. Actions are carried out in order.
#[derive(Clone, Debug)]
pub enum Action {
    /// Write these facts to the ledger; nothing that follows happens before they are on disk.
    Record(LedgerRecord),
    /// Write this record in the background.
    RecordSeen(super::LastSeen),
    /// Have the guard enforce the lease of this epoch. If it refuses, nothing that follows is done.
    Arm(Epoch),
    /// Have the guard drop its deadline, because no process of a primary is left.
    Disarm,
    /// Remove the deadline of this epoch's lease, because the cluster is paused.
    SuspendDeadline(Epoch),
    /// Let the next grant set a deadline again, because the pause is over.
    ResumeDeadline(Epoch),
    /// Begin an operation; one that runs in its slot is aborted.
    Begin(Operation),
    /// Abort the operation in this slot.
    Abort(Slot),
    /// Publish the report.
    Publish {
        /// The report.
        report: Box<Report>,
        /// Whether it must be sent at once.
        urgent: bool,
        /// Whether it may be sent at all: it renews the lease, which nothing enforces while the guard hangs.
        renews: bool,
    },
    /// Find PostgreSQL's binaries again: the data is of another version.
    FindBinaries,
    /// Probe the local PostgreSQL now.
    Probe,
    /// Write a line to the log.
    Log(Level, String),
    /// Run the operator's callback for this action, with this role.
    Callback(&'static str, Role),
    /// Answer an operator's request.
    Answer {
        /// Its number.
        ticket: u64,
        /// The answer.
        done: cluster::RequestResult,
        /// Whether every node must be able to see first that PostgreSQL runs.
        runs: bool,
    },
    /// Check whether PostgreSQL can use its disk.
    CheckDisk(DiskUse),
    /// Make one attempt of a self-test.
    Check(Check),
    /// Check whether the installed binary could run this node.
    CheckBinary,
    /// Connect to the node of a primary that is silent.
    CheckReachability(Primary),
    /// Save the dynamic configuration beside the data, and the settings with which the server runs.
    SaveConfiguration(String),
    /// Record in the data directory that it has reached this timeline.
    MarkLineage(cluster::Lineage),
    /// Log which program uses PostgreSQL's port, if one does.
    LogPortOwner,
    /// Stop PostgreSQL without its guard, which hangs.
    Kill {
        /// The postmaster, unless the guard has seen it exit.
        pid: Option<i32>,
        /// Whether it has had time to stop its processes.
        hard: bool,
    },
    /// End the guard's supervision: PostgreSQL is left to its operators.
    Release,
    /// Stops the target instance of an upgrade and its guard, and waits for that.
    StopTarget,
    /// End the node loop.
    Exit(Result<(), Unfit>),
}

/// Why this node must not continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// It must not take part; the message has the reason and a hint.
    #[error("{0}")]
    Misplaced(String),
    /// Raft stopped on this node.
    #[error("Raft stopped on this node: {0}")]
    Raft(String),
}
