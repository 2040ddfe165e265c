//! This node's part in the restore of the whole cluster. What is due is decided by `procedure::backup::duty`.

use super::Core;
use super::data::DataDirStatus;
use super::next::Step;
use super::observation::Observation;
use super::operation::{Before, Kind, Operation};
use crate::cluster::{DataMove, Epoch};
use crate::decide::duty::{Data, Duty};
use crate::node::ledger::DataOperation;
use crate::procedure::backup::duty::data_move;

/// How often a standby is started with data that must first replay the archive.
const MOST_STARTS: u32 = 3;

/// What this daemon remembers of restores.
#[derive(Debug, Default)]
pub(super) struct RestoreStatus {
    /// The move that it has completed, while that is still required.
    moved: Option<DataMove>,
    /// The epoch in which the data was restored from the repository, until it streams. Such data lies on the cluster's history.
    pub(super) catches_up_in: Option<Epoch>,
    /// Whether the data was rewound after a restore, and has not streamed since. It begins with WAL that only the archive has.
    pub(super) is_rewound: bool,
    /// How often the server was started since its data was last replaced.
    pub(super) starts: u32,
}

impl RestoreStatus {
    /// Whether data that has never streamed keeps failing on its way through the archive. PostgreSQL cannot replay a restore's change of
    /// timeline in hot standby if a transaction was prepared just before. The next method of cloning does not need that WAL.
    pub(super) fn cannot_catch_up(&self) -> bool {
        (self.catches_up_in.is_some() || self.is_rewound) && self.starts >= MOST_STARTS
    }
}

impl Core {
    /// Until a copy is installed, nothing that was read from the data directory may be reported or used: it is about other data.
    pub(super) fn watch_restore(&mut self, seen: &Observation) {
        let required = data_move(&seen.state, &seen.config.name);
        self.restore.moved.take_if(|moved| Some(*moved) != required);
        if !self.caught_up
            || self.restore.moved.is_some()
            || !matches!(required, Some(DataMove::Install { .. }))
        {
            return;
        }
        match self.server.running >= seen.state.last_restore().map(|restored| restored.epoch) {
            true => self.restore.moved = required,
            false => (self.data, self.replication.promise) = (DataDirStatus::default(), None),
        }
    }

    /// The duty while a restore moves this node's data.
    pub(super) fn restore_duty(&self, seen: &Observation) -> Option<Duty> {
        let (required, is_moved) = (
            data_move(&seen.state, &seen.config.name)?,
            self.restore.moved.is_some(),
        );
        match required {
            DataMove::Install { .. } if is_moved => None,
            DataMove::Lend(_) if is_moved => Some(Duty::Wait(
                "its data directory is being restored in place".to_owned(),
            )),
            // As with `reinit`, a standby gives up its data only while the primary is reachable; and not in a pause.
            DataMove::Lend(_)
                if self.ledger.doing.is_none()
                    && (self.server.running.is_some()
                        || seen.state.pause.is_on()
                        || seen.primary_endpoint(false).is_none()) =>
            {
                None
            }
            _ => Some(Duty::MoveData(required)),
        }
    }

    /// A standby that replays the archive shows its timeline late, and may begin on one from before the agreed history.
    pub(super) fn trust_restored(&self, seen: &Observation, agreed: &Duty) -> Option<Duty> {
        let is_trusted = self.restore.catches_up_in == Some(seen.state.epoch)
            && matches!(self.data.data, Data::Present { .. });
        match agreed {
            Duty::Rewind(primary, _) | Duty::Clone(primary, _) if is_trusted => Some(Duty::Follow(primary.clone())),
_ => None,
        }
    }

    /// Serves until a checkpoint is written and the archive is up to date, then stops.
    pub(super) fn stop_for_restore(&self, seen: &Observation, epoch: Epoch) -> Vec<Step> {
        if !self.may_stop(epoch) {
            return self.serve_and_prepare(seen, epoch, Before::Restore(epoch));
        }
        self.retries
            .may(Kind::Stop, seen.now)
            .then_some(Step::Begin(Operation::StopForRestore(epoch)))
            .into_iter()
            .collect()
    }

    pub(super) fn begin_move(&mut self, step: DataMove, seen: &Observation) {
        self.callbacks.expect_stop(false);
        self.replication.configured = None;
        match step {
            DataMove::Install { timeline, .. } => self.actions.info(format!(
                "restore cutover: replacing the data with the copy on timeline {timeline}"
            )),
            DataMove::Lend(_) if self.ledger.doing.is_none() => {
                self.actions
                    .warn("the standby's data directory is used for a restore in place");
                self.replace_data(DataOperation::Clone, self.new_copy(seen));
            }
            DataMove::Lend(_) => {}
        }
    }

    pub(super) fn on_moved(&mut self, step: DataMove) {
        self.restore = RestoreStatus {
            moved: Some(step),
            ..RestoreStatus::default()
        };
        (self.standby.last_location, self.wal.diverged) = (None, false);
        self.server.trouble = match step {
            DataMove::Lend(_) => Some("its data directory is being restored in place".to_owned()),
            DataMove::Install { .. } => {
                self.record(|facts| (facts.doing, facts.reached) = (None, None));
                None
            }
        };
    }
}
