//! The clients' operations and their outcomes.

use crate::writer::Write;
use std::sync::{Arc, Mutex};

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationOutcome {
    /// It was acknowledged.
    Ok,
    /// It certainly changed nothing.
    Failed,
    /// It was sent, but there was no definite response.
    Unknown,
}

/// What all operations have in common. Times are nanoseconds of the boot-time clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The client.
    pub client: u32,
    /// Node it was sent to.
    pub node: usize,
    /// When it started.
    pub begin: u64,
    /// When it returned or timed out.
    pub end: u64,
    /// Its outcome.
    pub outcome: OperationOutcome,
    /// The server's timeline, or zero if unknown.
    pub timeline: i32,
    /// The server's WAL position, in bytes.
    pub lsn: i64,
}

/// A step of a transaction on lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// This value was appended to this list. No value is ever appended twice.
    Append(i64, i64),
    /// This list was read and held these values.
    Read(i64, Vec<i64>),
}

/// A serializable transaction on lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListTxn {
    /// Its client, timing and outcome.
    pub call: Call,
    /// The steps that it completed.
    pub steps: Vec<Step>,
}

/// An operation on a register. Every successful change raises its version by one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterOp {
    /// Its client, timing and outcome.
    pub call: Call,
    /// Which register.
    pub key: i64,
    /// The value that a compare-and-set put there; `None` is a read.
    pub wrote: Option<i64>,
    /// Value and version that the server showed; `None` when the comparison failed or no answer came.
    pub observed: Option<(i64, i64)>,
}

/// A transfer between two accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Its client, timing and outcome.
    pub call: Call,
    /// Its number in the ledger.
    pub id: i64,
}

/// The total balance, as one statement saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Total {
    /// Its client, timing and outcome.
    pub call: Call,
    /// The sum.
    pub sum: i64,
    /// Whether it was read on a standby.
    pub on_standby: bool,
}

/// Lists that were read on a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyRead {
    /// Its client, timing and outcome.
    pub call: Call,
    /// Lists with their values.
    pub lists: Vec<(i64, Vec<i64>)>,
}

/// All operations of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Transactions on lists.
    pub lists: Vec<ListTxn>,
    /// Operations on registers.
    pub registers: Vec<RegisterOp>,
    /// Transfers.
    pub transfers: Vec<Transfer>,
    /// Sums.
    pub totals: Vec<Total>,
    /// Lists read on standbys.
    pub standby_reads: Vec<StandbyRead>,
    /// Numbered rows.
    pub rows: Vec<Write>,
}

impl History {
    /// Every commit that was acknowledged, with the timeline it was made on.
    pub fn acknowledged(&self) -> Vec<Call> {
        let lists = self.lists.iter().filter(|txn| txn.writes()).map(|txn| &txn.call);
        let registers = self
            .registers
            .iter()
            .filter(|op| op.wrote.is_some() && op.observed.is_some())
            .map(|op| &op.call);
        let transfers = self.transfers.iter().map(|transfer| &transfer.call);
        lists
            .chain(registers)
            .chain(transfers)
            .filter(|call| call.outcome == OperationOutcome::Ok)
            .cloned()
            .chain(self.rows.iter().filter_map(row_call))
            .collect()
    }
}

fn row_call(row: &Write) -> Option<Call> {
    let crate::writer::Outcome::Acked { timeline } = row.outcome else {
        return None;
    };
    Some(Call {
        client: 1000 + u32::try_from(row.writer).unwrap(),
        node: row.node,
        begin: row.sent,
        end: row.ended,
        outcome: OperationOutcome::Ok,
        timeline,
        lsn: 0,
    })
}

impl ListTxn {
    /// Whether it appended anything.
    pub fn writes(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Append(..)))
    }
}

/// The history that running clients append to.
pub type Shared = Arc<Mutex<History>>;
