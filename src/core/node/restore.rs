//! This node's part in the restore of the whole cluster. What is due is decided by `procedure::backup::duty`.

use super::Core;
use super::data::{DataCopy, DataDirStatus};
use super::observation::Observation;
use crate::cluster::DataMove;
use crate::decide::duty::{Data, Duty};
use crate::node::ledger::DataOperation;
use crate::procedure::backup::duty::data_move;

impl Core {
    /// Until a copy is installed, nothing that was read from the data directory may be reported or used: it is about other data.
    pub(super) fn watch_restore(&mut self, observed: &Observation) {
        let required = data_move(&observed.state, &observed.config.name);
        self.completed_move.take_if(|moved| Some(*moved) != required);
        if !self.caught_up
            || self.completed_move.is_some()
            || !matches!(required, Some(DataMove::Install { .. }))
        {
            return;
        }
        if self.role.epoch() >= observed.state.last_restore().map(|restored| restored.epoch) {
            self.completed_move = required;
        } else {
            self.data = DataDirStatus::default();
            self.replication.void_promise();
        }
    }

    /// The duty while a restore moves this node's data.
    pub(super) fn restore_duty(&self, observed: &Observation) -> Option<Duty> {
        let required = data_move(&observed.state, &observed.config.name)?;
        let is_moved = self.completed_move.is_some();
        match required {
            DataMove::Install { .. } if is_moved => None,
            DataMove::Lend(_) if is_moved => Some(Duty::Wait(
                "its data directory is being restored in place".to_owned(),
            )),
            // As with `reinit`, a standby gives up its data only while the primary is reachable; and not in a pause.
            DataMove::Lend(_)
                if self.ledger.doing.is_none()
                    && (self.role.epoch().is_some()
                        || observed.state.pause.is_on()
                        || observed.primary_endpoint(false).is_none()) =>
            {
                None
            }
            _ => Some(Duty::MoveData(required)),
        }
    }

    /// A standby that replays the archive shows its timeline late, and may begin on one from before the agreed history.
    pub(super) fn trust_restored(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let is_trusted = self.copy.catches_up_in == Some(observed.state.epoch)
            && matches!(self.data.data, Data::Present { .. });
        match agreed {
            Duty::Rewind(primary, _) | Duty::Clone(primary, _) if is_trusted => {
                Some(Duty::Follow(primary.clone()))
            }
            _ => None,
        }
    }

    pub(super) fn begin_move(&mut self, step: DataMove, observed: &Observation) {
        self.callbacks.expect_stop(false);
        self.replication.forget_written();
        match step {
            DataMove::Install { timeline, .. } => self.actions.info(format!(
                "restore cutover: replacing the data with the copy on timeline {timeline}"
            )),
            DataMove::Lend(_) if self.ledger.doing.is_none() => {
                self.actions
                    .warn("the standby's data directory is used for a restore in place");
                self.replace_data(DataOperation::Clone, self.new_copy(observed));
            }
            DataMove::Lend(_) => {}
        }
    }

    pub(super) fn on_moved(&mut self, step: DataMove) {
        self.completed_move = Some(step);
        self.copy = DataCopy::default();
        self.wal.last_location = None;
        match step {
            DataMove::Lend(_) => self
                .server
                .set_problem("its data directory is being restored in place"),
            DataMove::Install { .. } => {
                self.record(|ledger| {
                    ledger.doing = None;
                    ledger.reached = None;
                });
                self.server.clear_problem();
            }
        }
    }
}
