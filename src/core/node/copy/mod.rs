//! The state machine of this node's copy of the data (`docs/design.md`, section 7).
//!
//! It has two dimensions. What the directory holds is read from it, and is forgotten whenever it may have changed:
//!
//! ```text
//!   unknown --inspection--> unavailable | absent | present --(`Unusable`)--> given up
//!      ^                                    |         |                         |
//!      '---------- being replaced <--clone--+--rewind-+----------clone----------'
//! ```
//!
//! How the copy relates to the cluster's history cannot be read from it, and lasts until it is replaced:
//!
//! ```text
//!   unverified ----it streams----> following
//!   catching up ---it streams----'               any --it has WAL that the primary lacks--> diverged
//! ```
//!
//! "Being replaced" is `LedgerRecord::doing`, because it must outlast the daemon. Only [`Directory::give_up`] leads to a clone of data
//! that the agreed history would accept, and [`Unusable`] lists the reasons.
//!
//! | file | decides |
//! |---|---|
//! | `directory` | what the directory holds, and when it is read again |
//! | `replay`, `standstill` | how far the running standby is, and for how long it has made no progress |
//! | `escalation` | what is done about that: the archive, a restart, a clone |
//! | `divergence`, `last_seen` | whether the copy has WAL that the primary lacks, or has lost WAL that it had |
//! | `replacement` | how it is rewound or cloned, and an operator's request for that |
//! | `rebuild` | the same for the leader of a standby cluster |
//! | `restore` | when a restore moves it |

mod directory;
mod divergence;
mod escalation;
mod last_seen;
mod rebuild;
mod replacement;
mod replay;
mod restore;
mod standstill;

pub(super) use directory::{DataFacts, Directory, Unusable};
pub use last_seen::LastSeen;
pub(super) use standstill::Standstill;

use super::action::Action;
use super::ledger::{DataOperation, LedgerRecord};
use super::observation::Observation;
use super::operation::{FirstConfig, Kind, Operation, Stop};
use super::outputs::Outputs;
use super::retries::Retries;
use super::self_tests::SelfTester;
use super::server::ProblemUpdate;
use super::situation::Situation;
use crate::cluster::{DataMove, Epoch, Failure, Fork, Incarnation, Moment, Timeline};
use crate::postgres::{DataDir, WalOnDisk};
use divergence::WalWatch;
use last_seen::Recorder;
use replacement::Replacement;
use replay::Replay;

/// This node's copy of the data.
#[derive(Debug)]
pub(super) struct DataCopy {
    directory: Directory,
    relation: Relation,
    replay: Replay,
    standstill: Standstill,
    wal: WalWatch,
    recorder: Recorder,
    replacement: Replacement,
    /// The pauses between the attempts to read it.
    retries: Retries,
    /// The move of a restore that this node has completed, while that is still required.
    completed_move: Option<DataMove>,
    /// The random number of this run of the daemon.
    run: u64,
}

/// How a copy relates to the cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    /// This daemon has not seen it stream.
    Unverified,
    /// It has never streamed, and begins with WAL that only the archive may have: it was restored from the repository, or rewound after a
    /// restore of the cluster.
    CatchingUp {
        /// The epoch in which it was restored from the repository. Such data lies on the cluster's history.
        restored_in: Option<Epoch>,
        /// How often a standby was started on it.
        starts: u32,
    },
    /// It has streamed from the primary, or the bootstrap has compared it with the data that was chosen.
    Following,
    /// It has WAL that the primary lacks on the same timeline, and is kept for an operator.
    Diverged,
}

/// Whether the end of the WAL that this node has reported in a fencing promise still holds.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportedEnd {
    Holds,
    Void,
}

/// What is known of it.
impl DataCopy {
    pub(super) fn new(run: u64, ledger: &LedgerRecord) -> Self {
        Self {
            directory: Directory::default(),
            relation: Relation::Unverified,
            replay: Replay::default(),
            standstill: Standstill::default(),
            wal: WalWatch::new(ledger.system_id),
            recorder: Recorder::default(),
            replacement: Replacement::new(ledger),
            retries: Retries::default(),
            completed_move: None,
            run,
        }
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// What was read from the directory or from its server.
    pub(super) fn facts(&self) -> &DataFacts {
        self.directory.facts()
    }

    pub(super) fn standstill(&self) -> &Standstill {
        &self.standstill
    }

    /// The system identifier of usable data.
    pub(super) fn system_id(&self) -> Option<u64> {
        self.directory.system_id()
    }

    /// The newest timeline on which the running postmaster was seen.
    pub(super) fn running_timeline(&self, observed: &Observation) -> Option<Timeline> {
        self.replay.timeline(observed)
    }

    /// The newest timeline that the running postmaster or the directory has shown.
    pub(super) fn newest_timeline(&self, observed: &Observation) -> Option<Timeline> {
        self.replay
            .timeline(observed)
            .max(self.directory.facts().timeline)
    }

    /// The epoch whose primary the running postmaster has streamed from.
    pub(super) fn streamed_in(&self, observed: &Observation) -> Option<Epoch> {
        self.replay.streamed_in(observed)
    }

    /// A new identity for a copy of the data: no two are the same, because a daemon generates a new `run` and makes at most one
    /// copy in a millisecond.
    pub(super) fn new_incarnation(&self, now: Moment) -> Incarnation {
        // SplitMix64's output function, which maps different numbers to different ones.
        let mut x = self.run.wrapping_add(now.0);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Incarnation(x ^ (x >> 31))
    }

    /// Reads missing information. `may_be_exchanged`: the data of an upgrade may replace it, so the end of its WAL does not matter.
    pub(super) fn next_read(&self, situation: &Situation<'_>, may_be_exchanged: bool) -> Option<Operation> {
        let observed = situation.observed;
        if self.directory.needs_inspection() && self.retries.may(Kind::Inspect, observed.now) {
            let founding = observed.state.system_id.is_none();
            return Some(Operation::Inspect { founding });
        }
        if !self.retries.may(Kind::ReadEnd, observed.now) {
            return None;
        }
        if !situation.is_down() {
            return self.read_received_wal(situation);
        }
        (self.directory.lacks_end() && !may_be_exchanged).then(|| Operation::ReadEnd {
            near: self.wal.last_location(),
            received: self.known_flush(&situation.ledger).map(|flushed| flushed.lsn),
            timeline: self.directory.facts().timeline,
        })
    }

    /// Consecutive failures to inspect the data or to read the end of its WAL.
    pub(super) fn failed_reads(&self) -> u32 {
        self.retries.failed_reads()
    }
}

/// What happens to it.
impl DataCopy {
    /// Forgets what belongs to an earlier postmaster; before anything else in a step.
    pub(super) fn identify_postmaster(&mut self, observed: &Observation) {
        self.replay.identify(observed);
    }

    /// Records the progress of the running server, and escalates if there is none.
    pub(super) fn observe_replay(
        &mut self,
        situation: &Situation<'_>,
        tests: &SelfTester,
        out: &mut Outputs,
    ) {
        let observed = situation.observed;
        self.check_lineage(situation);
        self.standstill.update(observed, tests);
        if !self.is_diverged() {
            self.replay
                .update(observed, &self.standstill, &mut self.directory);
            self.wal.note_location(observed);
        }
        self.escalate(situation, out);
        if self.streamed_in(observed) == Some(observed.state.epoch) {
            self.verified();
            self.replacement.streams();
        }
    }

    /// Records that it lies on the cluster's history, or was offered for the bootstrap.
    pub(super) fn verified(&mut self) {
        if self.relation != Relation::Diverged {
            self.relation = Relation::Following;
        }
    }

    /// Makes [`Self::streamed_in`] wait for a new probe that shows a stream.
    pub(super) fn forget_stream(&mut self) {
        self.replay.forget_stream();
    }

    /// Has the directory inspected again, because it may have changed.
    pub(super) fn forget_directory(&mut self) {
        self.directory = Directory::default();
    }

    /// Records that its server has stopped or is about to, so that the end of the WAL is read again.
    pub(super) fn forget_end(&mut self, now: Moment) {
        self.directory.set_end(None, now);
    }

    /// Records that an operation begins.
    pub(super) fn begun(&mut self, operation: &Operation, now: Moment, out: &mut Outputs) -> ReportedEnd {
        self.standstill.begun(operation, now);
        match operation {
            Operation::StartStandby(..) => {
                if let Relation::CatchingUp { starts, .. } = &mut self.relation {
                    *starts = starts.saturating_add(1);
                }
            }
            Operation::Stop(Stop::Standby { .. }) => self.forget_end(now),
            // What an unfinished operation has left behind is determined from the ledger, not from earlier inspections.
            Operation::Fence(_) if out.ledger().doing.is_some() => self.forget_directory(),
            Operation::Clone { copy, .. } => return self.begin_replacement(DataOperation::Clone, *copy, out),
            Operation::Rewind { copy, .. } => {
                self.replacement.rewinding(self.directory.facts().end);
                return self.begin_replacement(DataOperation::Rewind, *copy, out);
            }
            Operation::MoveData(DataMove::Lend(_)) if out.ledger().doing.is_none() => {
                return self.begin_replacement(DataOperation::Clone, self.new_incarnation(now), out);
            }
            _ => {}
        }
        ReportedEnd::Holds
    }

    /// Records that an operation has failed.
    pub(super) fn failed(&mut self, operation: &Operation, failure: &Failure, now: Moment) {
        match operation {
            Operation::ReadEnd { .. } => self.retries.read_failed(now),
            Operation::Clone { .. } => self.replacement.failed(Kind::Clone, failure, now),
            Operation::Rewind { .. } => {
                self.replacement.failed(Kind::Rewind, failure, now);
                self.directory.give_up(Unusable::RewindFailed(failure.clone()));
            }
            _ => {}
        }
    }

    /// Applies an inspection.
    pub(super) fn inspected(
        &mut self,
        found: DataDir,
        founding: Option<FirstConfig>,
        now: Moment,
        out: &mut Outputs,
    ) -> ProblemUpdate {
        if let DataDir::NotOurs(what) = &found {
            // No reinitialization replaces files that are not ours. Data of another version may need other binaries.
            self.replacement.withdraw_request();
            out.push(Action::FindBinaries);
            let problem = self.inspection_failed(what, now, out);
            self.directory.inspected(found, founding, out.ledger().doing);
            return problem;
        }
        let was_unavailable = self.directory.why_unavailable().is_some();
        self.directory.inspected(found, founding, out.ledger().doing);
        let exchanged_for = out.ledger().exchanging.map(|(system_id, _)| system_id);
        if exchanged_for.is_some() && exchanged_for == self.system_id() {
            out.record(LedgerRecord::complete_exchange);
        }
        if self.replacement.is_requested() {
            self.directory.give_up(Unusable::Requested);
        }
        // Data that was found after an adoption or with a new Raft directory counts as a fresh copy: what it acknowledged is
        // unknown, so it counts only once it has followed the primary.
        if self.system_id().is_some() && out.ledger().incarnation.is_none() {
            self.record_as_found(now, out);
        }
        if !was_unavailable {
            return ProblemUpdate::Unchanged;
        }
        self.retries.read_succeeded();
        ProblemUpdate::Cleared
    }

    /// The data stays unknown: nothing is started or replaced, the node keeps its vote, and the inspection is repeated.
    pub(super) fn inspection_failed(&mut self, why: &str, now: Moment, out: &mut Outputs) -> ProblemUpdate {
        let problem = directory::unavailable(why);
        if self.directory.why_unavailable().as_ref() != Some(&problem) {
            out.warn(&problem);
        }
        self.retries.inspection_failed(now);
        self.directory.inspection_failed(why);
        ProblemUpdate::Set(problem)
    }

    /// Gives it an incarnation of which no acknowledgement is expected.
    fn record_as_found(&self, now: Moment, out: &mut Outputs) {
        out.record(|ledger| {
            ledger.incarnation = Some(self.new_incarnation(now));
            ledger.found_data = true;
        });
    }

    /// Applies the end of the WAL, or that none was found.
    pub(super) fn end_read(
        &mut self,
        left: Option<WalOnDisk>,
        fork: Option<Fork>,
        observed: &Observation,
        out: &mut Outputs,
    ) -> ProblemUpdate {
        /// Failed attempts after which the problem is reported.
        const ATTEMPTS: u32 = 2;
        const NO_WAL: &str = "pg_wal holds no valid WAL record, so PostgreSQL is not started. Hint: restore pg_wal, or run \
                              `matriarch reinit CLUSTER MEMBER` while another member is primary";
        let failed_reads = self.retries.failed_reads();
        self.directory
            .end_read(left, fork, self.known_flush(out.ledger()), observed);
        if left.is_some() {
            self.retries.read_succeeded();
        } else {
            self.retries.read_failed(observed.now);
        }
        match left {
            Some(_) if failed_reads > ATTEMPTS => ProblemUpdate::Cleared,
            None if failed_reads >= ATTEMPTS => {
                if failed_reads == ATTEMPTS {
                    out.error(NO_WAL);
                }
                ProblemUpdate::Set(NO_WAL.to_owned())
            }
            _ => ProblemUpdate::Unchanged,
        }
    }

    /// Records that its server has become primary, on a timeline that began there.
    pub(super) fn promoted(&mut self, fork: Option<Fork>) {
        self.directory.set_fork(fork);
    }

    /// Records that it is the first copy of the cluster.
    pub(super) fn bootstrapped(&mut self, now: Moment, out: &mut Outputs) {
        self.directory.doubt();
        out.record(|ledger| {
            ledger.doing = None;
            ledger.is_adopted = false;
            ledger.incarnation.get_or_insert(self.new_incarnation(now));
        });
    }

    /// Records that its server could not become primary. Its WAL may be damaged: it is read again from the checkpoint, and compared with
    /// every standby's.
    pub(super) fn promotion_failed(&mut self) {
        self.directory.doubt();
        self.wal.forget_location();
        self.wal.forget_primary();
    }
}
