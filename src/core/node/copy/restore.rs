//! This node's part in the restore of the whole cluster. What is due is decided by `procedure::backup::duty`.

use super::{DataCopy, Relation, ReportedEnd};
use crate::cluster::DataMove;
use crate::decide::duty::Duty;
use crate::node::observation::Observation;
use crate::node::outputs::Outputs;
use crate::node::server::ProblemUpdate;
use crate::node::situation::Situation;
use crate::procedure::backup::duty::data_move;

const LENT: &str = "its data directory is being restored in place";

impl DataCopy {
    /// Until a copy is installed, nothing that was read from the data directory may be reported or used: it is about other data.
    pub(crate) fn observe_restore(&mut self, situation: &Situation<'_>) -> ReportedEnd {
        let state = &situation.observed.state;
        let required = data_move(state, &situation.observed.config.name);
        self.completed_move.take_if(|moved| Some(*moved) != required);
        let must_install =
            self.completed_move.is_none() && matches!(required, Some(DataMove::Install { .. }));
        if !situation.is_caught_up || !must_install {
            return ReportedEnd::Holds;
        }
        if situation.epoch >= state.last_restore().map(|restored| restored.epoch) {
            self.completed_move = required;
            return ReportedEnd::Holds;
        }
        self.forget_directory();
        ReportedEnd::Void
    }

    /// The duty while a restore moves this node's data.
    pub(crate) fn restore_duty(&self, situation: &Situation<'_>) -> Option<Duty> {
        let observed = situation.observed;
        let required = data_move(&observed.state, &observed.config.name)?;
        let is_moved = self.completed_move.is_some();
        // As with `reinit`, a standby gives up its data only while the primary is reachable.
        let may_lend = situation.epoch.is_none()
            && situation.policy.may_intervene
            && observed.primary_endpoint(false).is_some();
        match required {
            DataMove::Install { .. } if is_moved => None,
            DataMove::Lend(_) if is_moved => Some(Duty::Wait(LENT.to_owned())),
            DataMove::Lend(_) if situation.ledger.doing.is_none() && !may_lend => None,
            _ => Some(Duty::MoveData(required)),
        }
    }

    /// A standby that replays the archive shows its timeline late, and may begin on one from before the agreed history.
    pub(crate) fn trust_restored(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let Relation::CatchingUp { restored_in, .. } = self.relation else {
            return None;
        };
        let is_trusted = restored_in == Some(observed.state.epoch) && self.system_id().is_some();
        match agreed {
            Duty::Rewind(primary, _) | Duty::Clone(primary, _) if is_trusted => {
                Some(Duty::Follow(primary.clone()))
            }
            _ => None,
        }
    }

    /// Records that a move is complete.
    pub(crate) fn moved(&mut self, step: DataMove, out: &mut Outputs) -> ProblemUpdate {
        self.completed_move = Some(step);
        self.relation = Relation::Unverified;
        self.replacement.old_data_is_gone();
        self.wal.forget_location();
        match step {
            DataMove::Lend(_) => ProblemUpdate::Set(LENT.to_owned()),
            DataMove::Install { .. } => {
                self.end_replacement(out);
                ProblemUpdate::Cleared
            }
        }
    }
}
