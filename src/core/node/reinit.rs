//! The reinitialization of this node: an operator's request for a new copy of the data, or the rewind of a standby leader.
//!
//! The request is in memory only for as long as the old data is intact, so that it can be canceled. The part that must outlast the
//! daemon goes to the ledger together with the first change of the data. How a standby cluster is rebuilt is in `rebuild.rs`.

use super::Core;
use super::data::DataDirStatus;
use super::ledger::LedgerRecord;
use super::observation::Observation;
use super::operation::{Operation, Slot};
use super::rebuild::why_no_rebuild;
use crate::cluster::{ClusterRole, EpochClaim, RequestResult, ResultCode};
use crate::decide::duty::Data;

/// The request for a new copy of the data.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReinitRequest {
    /// Whether to replace the data although it is intact.
    pub(super) is_pending: bool,
    /// Whether to copy from the primary, even if a standby is preferred.
    pub(super) from_leader: bool,
    /// Whether this standby leader was reinitialized, and its cluster has not yet agreed on the timeline of the new copy.
    pub(super) rebuilds: bool,
    /// Whether its data may have acknowledged commits that the upstream cluster lacks, and is kept.
    pub(super) keeps_old: bool,
    /// The upstream's system identifier at the time of the request, if it differs from the agreed one.
    pub(super) upstream_id: Option<u64>,
}

impl ReinitRequest {
    /// The rebuild that is in the ledger. Without one, a system identifier there only marks the data as a copy that is not agreed.
    pub(super) fn recorded(ledger: &LedgerRecord) -> Self {
        Self {
            rebuilds: ledger.rebuilds,
            keeps_old: ledger.keeps_old,
            upstream_id: ledger.upstream_id.filter(|_| ledger.rebuilds),
            ..Self::default()
        }
    }

    /// Puts the rebuild into the ledger.
    pub(super) fn record(self, ledger: &mut LedgerRecord) {
        ledger.rebuilds = self.rebuilds;
        ledger.keeps_old = self.keeps_old;
        ledger.upstream_id = self.upstream_id;
    }
}

impl Core {
    /// Replaces the data of a replica by a new copy.
    pub(super) fn reinitialize(
        &mut self,
        force: bool,
        from_leader: bool,
        observed: &Observation,
    ) -> RequestResult {
        let why = if let Some(why) = why_no_rebuild(observed) {
            Some(why)
        } else if !has_source(observed) {
            Some("Cluster has no leader, can not reinitialize".to_owned())
        } else if observed.is_holder() && !observed.is_standby_leader() {
            Some("I am the leader, can not reinitialize".to_owned())
        } else if !observed.has_postgres() {
            Some("a witness holds no data".to_owned())
        } else if let Some(foreign) = self.data.foreign.clone() {
            Some(foreign)
        } else {
            let action = self.blocking_operation().filter(|_| !force);
            action.map(|action| format!("{action} already in progress"))
        };
        if let Some(why) = why {
            return RequestResult::text(ResultCode::Unavailable, why);
        }
        self.actions.info("reinitialization requested by an operator");
        if self.operations.main().is_some_and(Operation::may_abort) {
            self.abort(Slot::Main);
        }
        self.end_restart(Some("reinitialization was requested".to_owned()));
        self.retries.forget_clones();
        let has_own_wal =
            observed.is_standby_leader() && observed.state.handover.role == ClusterRole::Demoted;
        let needs_consent = matches!(self.upstream_divergence(observed), Some((_, false)));
        self.reinit = ReinitRequest {
            is_pending: true,
            from_leader,
            rebuilds: observed.is_standby_leader(),
            keeps_old: self.reinit.keeps_old || has_own_wal || needs_consent,
            upstream_id: observed.foreign_upstream().map(|server| server.system_id),
        };
        self.mark_for_reinit();
        RequestResult::text(ResultCode::Done, "reinitialize started")
    }

    /// Gives the data up for the copy that an operator has asked for.
    pub(super) fn mark_for_reinit(&mut self) {
        if self.reinit.is_pending {
            self.data.data = Data::Broken("an operator requested reinitialization".to_owned());
        }
    }

    /// Keeps data that was given up for a new copy, but is whole yet, if there is no primary any more to copy from: it may be the
    /// best that is left.
    pub(super) fn cancel_sourceless_reinit(&mut self, observed: &Observation) {
        let is_whole = self.ledger.doing.is_none() && self.operations.is_idle();
        if self.reinit.is_pending && is_whole && !has_source(observed) {
            self.reinit = ReinitRequest {
                keeps_old: self.reinit.keeps_old,
                ..ReinitRequest::recorded(&self.ledger)
            };
            self.data = DataDirStatus::default();
            self.actions.warn(
                "reinitialization canceled: no primary is reachable, and this data may be needed. Hint: \
                 repeat it when one is running",
            );
        }
    }
}

/// Whether a primary is known to run. The agreed one may have been dead for long: in a pause, or while no election is provable.
fn has_source(observed: &Observation) -> bool {
    if observed.is_holder() {
        return !observed.is_upstream_unreachable();
    }
    observed.holder_report().is_some_and(|(holder, age_ms, held)| {
        let has_ended = matches!(holder.report.epoch_claim, EpochClaim::Ended { epoch, .. } if epoch == held);
        age_ms < observed.state.ttl_ms && !has_ended
    })
}
