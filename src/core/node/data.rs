//! The state of the data directory, and the handling of data that an interrupted operation has left.

use super::operation::FirstConfig;
use crate::cluster::{Epoch, Fork, Lineage, Lsn, Moment, Timeline, WalEnd};
use crate::decide::duty::Data;
use crate::node::ledger::{DataOperation, LedgerRecord};
use crate::postgres::DataDir;

/// How often a standby is started with data that must first replay the archive.
const MAX_STARTS: u32 = 3;

/// What is known of one copy of the data, and cannot be read from it. It is replaced as a whole when a clone or a rewind begins,
/// and when a restore has moved the data.
#[derive(Debug, Default)]
pub(super) struct DataCopy {
    /// Whether it has WAL that the primary lacks.
    pub(super) is_diverged: bool,
    /// The epoch in which it was restored from the repository, until it streams. Such data lies on the cluster's history.
    pub(super) catches_up_in: Option<Epoch>,
    /// Whether it was rewound after a restore, and has not streamed since. It begins with WAL that only the archive has.
    pub(super) is_rewound_after_restore: bool,
    /// Whether it was offered for the bootstrap, which has then compared it with the data that was chosen.
    pub(super) was_offered: bool,
    /// Whether it was never compared with the cluster's data and may be the better copy, so that its clone must not remove it.
    pub(super) is_kept: bool,
    /// How often a standby was started on it.
    pub(super) starts: u32,
}

impl DataCopy {
    /// Whether it has never streamed, and must first replay the archive.
    pub(super) fn needs_archive(&self) -> bool {
        self.catches_up_in.is_some() || self.is_rewound_after_restore
    }

    /// Whether it keeps failing on its way through the archive. PostgreSQL cannot replay a restore's change of timeline in hot
    /// standby if a transaction was prepared just before. The next method of cloning does not need that WAL.
    pub(super) fn cannot_catch_up(&self) -> bool {
        self.needs_archive() && self.starts >= MAX_STARTS
    }

    /// Records that it streams from the primary.
    pub(super) fn streams(&mut self) {
        self.catches_up_in = None;
        self.is_rewound_after_restore = false;
    }
}

/// The data directory as last read. It is replaced as a whole when the directory must be inspected again.
#[derive(Debug, Default)]
pub(super) struct DataDirStatus {
    /// The part from which a duty is decided.
    pub(super) data: Data,
    /// The timeline of the control file, or later of the running server.
    pub(super) timeline: Option<Timeline>,
    /// Where that timeline began.
    pub(super) fork: Option<Fork>,
    /// When `end` was read.
    pub(super) end_at: Moment,
    /// End of the stopped server's WAL; read again after every stop.
    pub(super) end: Option<WalEnd>,
    /// The end that was last read from disk, and how much a running standby had received then.
    pub(super) last_read: Option<(WalEnd, Option<Lsn>)>,
    /// Whether whole records were received after the end that was last read.
    pub(super) is_damaged: bool,
    /// Where the WAL ends and how far it had been flushed, if whole records are missing and that has not been handled.
    pub(super) shortfall: Option<(WalEnd, WalEnd)>,
    /// Position at which the recovery of the stopped server would start.
    pub(super) redo: Option<Lsn>,
    /// Whether it was a standby when it last ran, or will be one at its next start.
    pub(super) standby: bool,
    /// Whether its server accepts no connections although it is a consistent standby, or did not when it stopped.
    pub(super) is_unopened: bool,
    /// The timeline that its marker names.
    pub(super) lineage: Option<Lineage>,
    /// Dynamic configuration for a cluster that is bootstrapped from this existing data.
    pub(super) founding: Option<FirstConfig>,
    /// What the directory holds that does not belong to this node and must not be touched.
    pub(super) foreign: Option<String>,
    /// Why the last inspection left the data unknown.
    pub(super) unavailable: Option<String>,
}

impl DataDirStatus {
    /// Applies an inspection, together with the unfinished operation in the ledger.
    pub(super) fn inspected(&mut self, found: DataDir, founding: Option<FirstConfig>, ledger: &LedgerRecord) {
        self.end = None;
        self.last_read = None;
        self.redo = None;
        self.foreign = None;
        self.is_unopened = false;
        self.founding = founding;
        let unfinished = match ledger.doing {
            Some(DataOperation::Bootstrap) => Some("bootstrap was interrupted"),
            Some(DataOperation::Clone) => Some("cloning was interrupted"),
            Some(DataOperation::Rewind) => Some("pg_rewind was interrupted"),
            None => None,
        };
        self.data = match found {
            DataDir::Absent | DataDir::Empty => Data::Absent,
            DataDir::Incomplete(why) => Data::Broken(why),
            DataDir::NotOurs(what) => {
                self.foreign = Some(what);
                Data::Unknown
            }
            DataDir::Present(control) => {
                self.timeline = Some(control.timeline);
                self.redo = Some(control.redo);
                self.standby = control.standby;
                self.lineage = control.lineage;
                match unfinished {
                    Some(why) => Data::Broken(why.to_owned()),
                    None => Data::Present {
                        system_id: control.system_id,
                        end: None,
                    },
                }
            }
        };
    }

    /// Records the end of the WAL, as read from disk or reported by a running standby.
    pub(super) fn set_end(&mut self, end: Option<WalEnd>, now: Moment) {
        self.end = end;
        self.redo = None;
        self.end_at = now;
        if let Some(end) = end {
            self.timeline = Some(end.timeline);
        }
        if let Data::Present { end: known, .. } = &mut self.data {
            *known = end;
        }
    }

    /// The system identifier of usable data.
    pub(super) fn system_id(&self) -> Option<u64> {
        match self.data {
            Data::Present { system_id, .. } => Some(system_id),
            _ => None,
        }
    }

    /// Whether creating a database here loses nothing: there is no data, or its creation was never completed.
    pub(super) fn is_empty(&self, ledger: &LedgerRecord) -> bool {
        match &self.data {
            Data::Absent => true,
            Data::Broken(_) => matches!(
                ledger.doing,
                Some(DataOperation::Bootstrap | DataOperation::Clone)
            ),
            Data::Unknown | Data::Present { .. } => false,
        }
    }
}
