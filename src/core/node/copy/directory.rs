//! What the data directory holds, as it was last read.

use super::escalation::Stranded;
use crate::cluster::{Failure, Fork, Lineage, Lsn, Moment, Timeline, WalEnd};
use crate::decide::duty::Data;
use crate::node::ledger::{DataOperation, LedgerRecord};
use crate::node::observation::Observation;
use crate::node::operation::FirstConfig;
use crate::postgres::{DataDir, WalOnDisk};

/// The data directory. It is replaced as a whole when it must be inspected again.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    contents: Contents,
    facts: DataFacts,
    /// Whether it has less WAL than it had flushed, until that is handled.
    shortfall: Option<LostWal>,
}

#[derive(Debug, Default)]
enum Contents {
    /// It is to be inspected.
    #[default]
    Unknown,
    /// The last inspection has left it unknown.
    Unavailable {
        why: String,
        /// What it was last seen to hold that does not belong to this node and must not be touched.
        foreign: Option<String>,
    },
    Absent,
    Present {
        system_id: u64,
        /// Whether [`DataFacts::end`] may decide how it rejoins. It does not while a standby streams.
        is_end_current: bool,
    },
    /// A clone may replace it.
    GivenUp(Unusable),
}

/// Why a copy is given up.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("{0}")]
    Incomplete(String),
    #[error("{} was interrupted", match .0 {
        DataOperation::Bootstrap => "bootstrap",
        DataOperation::Clone => "cloning",
        DataOperation::Rewind => "pg_rewind",
    })]
    Interrupted(DataOperation),
    #[error("an operator requested reinitialization")]
    Requested,
    #[error("its matriarch.json is damaged, so the origin of its timeline {0} is unknown")]
    UnknownLineage(Timeline),
    #[error("its timeline {0} is from another bootstrap or recovery of this cluster")]
    OtherLineage(Timeline),
    #[error("{0}")]
    LostWal(LostWal),
    #[error("{0}")]
    Stranded(Stranded),
    #[error("PostgreSQL has repeatedly exited while it replayed the WAL archive")]
    CannotCatchUp,
    /// It needs a rewind for this reason, which is not permitted or has no source.
    #[error("{0}")]
    CannotRewind(String),
    #[error("pg_rewind reported that no rewind is required, but {0}")]
    RewoundInVain(String),
    #[error("pg_rewind failed: {0}")]
    RewindFailed(Failure),
}

/// WAL that a copy once had.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "it has lost WAL: the WAL ends at {} on timeline {}, but previously reached {} on timeline {}",
    end.lsn, end.timeline, reached.lsn, reached.timeline
)]
pub(crate) struct LostWal {
    pub(super) end: WalEnd,
    pub(super) reached: WalEnd,
}

/// What was read from the directory or from its server. Data that is given up keeps these, for the report.
#[derive(Debug, Default)]
pub(crate) struct DataFacts {
    /// The timeline of the control file, or later of the running server.
    pub(crate) timeline: Option<Timeline>,
    /// Where that timeline began.
    pub(crate) fork: Option<Fork>,
    /// End of the stopped server's WAL; read again after every stop.
    pub(crate) end: Option<WalEnd>,
    /// When that was read.
    pub(crate) end_at: Moment,
    /// The end that was last read from disk, and how much a running standby had received then.
    pub(crate) last_read: Option<(WalEnd, Option<Lsn>)>,
    /// Whether whole records were received after the end that was last read.
    pub(crate) is_damaged: bool,
    /// Position at which the recovery of the stopped server would start.
    pub(crate) redo: Option<Lsn>,
    /// Whether it was a standby when it last ran, or will be one at its next start.
    pub(crate) is_standby: bool,
    /// Whether its server accepts no connections although it is a consistent standby, or did not when it stopped.
    pub(crate) is_unopened: bool,
    /// The timeline that its marker names.
    pub(crate) lineage: Option<Lineage>,
    /// Dynamic configuration for a cluster that is bootstrapped from this existing data.
    pub(crate) founding: Option<FirstConfig>,
}

/// The message for a directory that cannot be used for this reason.
pub(super) fn unavailable(why: &str) -> String {
    format!("the data directory is unavailable: {why}")
}

impl Directory {
    pub(crate) fn facts(&self) -> &DataFacts {
        &self.facts
    }

    /// The part from which a duty is decided.
    pub(crate) fn data(&self) -> Data {
        match &self.contents {
            Contents::Unknown | Contents::Unavailable { .. } => Data::Unknown,
            Contents::Absent => Data::Absent,
            Contents::Present { system_id, .. } => Data::Present {
                system_id: *system_id,
                end: self.current_end(),
            },
            Contents::GivenUp(why) => Data::Broken(why.to_string()),
        }
    }

    /// The system identifier of usable data.
    pub(crate) fn system_id(&self) -> Option<u64> {
        match self.contents {
            Contents::Present { system_id, .. } => Some(system_id),
            _ => None,
        }
    }

    /// The end of the WAL of usable data, unless its standby has streamed since.
    pub(super) fn current_end(&self) -> Option<WalEnd> {
        match self.contents {
            Contents::Present {
                is_end_current: true, ..
            } => self.facts.end,
            _ => None,
        }
    }

    /// Whether the data is usable, and the end of its WAL is unknown.
    pub(super) fn lacks_end(&self) -> bool {
        self.system_id().is_some() && self.current_end().is_none()
    }

    pub(crate) fn needs_inspection(&self) -> bool {
        matches!(self.contents, Contents::Unknown | Contents::Unavailable { .. })
    }

    pub(crate) fn is_absent(&self) -> bool {
        matches!(self.contents, Contents::Absent)
    }

    pub(crate) fn is_given_up(&self) -> bool {
        matches!(self.contents, Contents::GivenUp(_))
    }

    /// What it holds that must not be touched.
    pub(crate) fn foreign(&self) -> Option<&str> {
        match &self.contents {
            Contents::Unavailable { foreign, .. } => foreign.as_deref(),
            _ => None,
        }
    }

    /// Why the last inspection has left the data unknown.
    pub(super) fn why_unavailable(&self) -> Option<String> {
        match &self.contents {
            Contents::Unavailable { why, .. } => Some(unavailable(why)),
            _ => None,
        }
    }

    /// Why there is no usable data, if that is known.
    pub(crate) fn why_unusable(&self) -> Option<String> {
        match &self.contents {
            Contents::Absent => Some("its data directory is missing or empty".to_owned()),
            Contents::GivenUp(why) => Some(format!("its data directory is unusable: {why}")),
            _ => self.why_unavailable(),
        }
    }

    /// Whether creating a database here loses nothing: there is no data, or its creation was never completed.
    pub(crate) fn is_empty(&self, ledger: &LedgerRecord) -> bool {
        let was_being_created = matches!(
            ledger.doing,
            Some(DataOperation::Bootstrap | DataOperation::Clone)
        );
        self.is_absent() || (self.is_given_up() && was_being_created)
    }

    /// Applies an inspection, together with the unfinished operation in the ledger.
    pub(super) fn inspected(
        &mut self,
        found: DataDir,
        founding: Option<FirstConfig>,
        unfinished: Option<DataOperation>,
    ) {
        let facts = &mut self.facts;
        facts.end = None;
        facts.last_read = None;
        facts.redo = None;
        facts.is_unopened = false;
        facts.founding = founding;
        self.contents = match found {
            DataDir::Absent | DataDir::Empty => Contents::Absent,
            DataDir::Incomplete(why) => Contents::GivenUp(Unusable::Incomplete(why)),
            DataDir::NotOurs(what) => Contents::Unavailable {
                why: what.clone(),
                foreign: Some(what),
            },
            DataDir::Present(control) => {
                facts.timeline = Some(control.timeline);
                facts.redo = Some(control.redo);
                facts.is_standby = control.standby;
                facts.lineage = control.lineage;
                match unfinished {
                    Some(operation) => Contents::GivenUp(Unusable::Interrupted(operation)),
                    None => Contents::Present {
                        system_id: control.system_id,
                        is_end_current: false,
                    },
                }
            }
        };
    }

    /// A failure does not disprove that the contents are foreign, nor undo a request to give them up.
    pub(super) fn inspection_failed(&mut self, why: &str) {
        if self.needs_inspection() {
            self.contents = Contents::Unavailable {
                why: why.to_owned(),
                foreign: self.foreign().map(str::to_owned),
            };
        }
    }

    /// Has it inspected again, and keeps the facts meanwhile.
    pub(super) fn doubt(&mut self) {
        self.contents = Contents::Unknown;
    }

    pub(super) fn give_up(&mut self, why: Unusable) {
        self.contents = Contents::GivenUp(why);
    }

    /// Records the end of the WAL, as read from disk or reported by a running standby.
    pub(super) fn set_end(&mut self, end: Option<WalEnd>, now: Moment) {
        self.facts.end = end;
        self.facts.redo = None;
        self.facts.end_at = now;
        if let Some(end) = end {
            self.facts.timeline = Some(end.timeline);
        }
        self.set_end_current(true);
    }

    pub(super) fn set_end_current(&mut self, is_current: bool) {
        if let Contents::Present { is_end_current, .. } = &mut self.contents {
            *is_end_current = is_current;
        }
    }

    /// Applies what was read from disk. `left` was checked for whole records before `flushed`.
    pub(super) fn end_read(
        &mut self,
        left: Option<WalOnDisk>,
        fork: Option<Fork>,
        flushed: Option<WalEnd>,
        observed: &Observation,
    ) {
        let runs = observed.guard.postmaster.is_some();
        let probe = observed.guard.postmaster.and(observed.probe());
        self.set_end(left.map(|left| left.end), observed.now);
        self.facts.last_read = left.map(|left| (left.end, probe.and_then(|probe| probe.received)));
        self.facts.is_damaged = left.is_some_and(|left| left.is_damaged);
        self.facts.redo = left.map(|left| left.redo);
        self.facts.fork = fork;
        if let Some(WalOnDisk { end, is_damaged, .. }) = left
            && let Some(reached) = flushed
            && is_damaged
            && !runs
            && reached.timeline >= end.timeline
            && reached.lsn > end.lsn
        {
            self.shortfall = Some(LostWal { end, reached });
        }
    }

    pub(super) fn take_shortfall(&mut self) -> Option<LostWal> {
        self.shortfall.take()
    }

    pub(super) fn set_fork(&mut self, fork: Option<Fork>) {
        self.facts.fork = fork;
    }

    /// Records what the running server shows of its role.
    pub(super) fn observe_server(&mut self, observed: &Observation) {
        if observed.guard.postmaster.is_none() {
            return;
        }
        self.facts.is_unopened = observed.unopened().is_some();
        if let Some(probe) = observed.wal_probe() {
            self.facts.is_standby = probe.in_recovery;
        }
    }
}
