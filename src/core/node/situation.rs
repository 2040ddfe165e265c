//! What a part may know of the other parts, and what the node is permitted to do in its present mode.

use super::ledger::LedgerRecord;
use super::observation::Observation;
use crate::cluster::{Epoch, SyncMode, WalStatus};
use crate::decide::duty::Process;
use std::sync::Arc;

/// A snapshot of the node. `Core` takes a new one for each part that it calls, so it includes the effects of the earlier calls.
#[derive(Debug)]
pub(super) struct Situation<'a> {
    pub(super) observed: &'a Observation,
    pub(super) ledger: Arc<LedgerRecord>,
    pub(super) policy: Policy,
    pub(super) process: Process,
    /// Whether this node has applied everything that the leader had applied when it first answered. Until then, the agreed state may be
    /// of any age.
    pub(super) is_caught_up: bool,
    /// Whether no operation runs in the main slot.
    pub(super) is_idle: bool,
    /// The epoch of the postmaster that is, or is becoming, a primary.
    pub(super) epoch: Option<Epoch>,
    /// The same, once it was verified to be primary.
    pub(super) verified_epoch: Option<Epoch>,
    /// Whether the last duty that was decided is to follow a primary.
    pub(super) is_following: bool,
    /// Whether this node must connect to the primary, and its last attempt has not succeeded.
    pub(super) lacks_link: bool,
    /// Whether no self-test has a problem.
    pub(super) passes_self_tests: bool,
}

impl Situation<'_> {
    pub(super) fn is_down(&self) -> bool {
        self.process == Process::Down
    }

    /// What the Raft leader has recorded about the WAL of this node's copy.
    pub(super) fn wal_status(&self) -> Option<WalStatus> {
        let state = &self.observed.state;
        let name = &self.observed.config.name;
        if let Some(own) = state.wal_status(name, self.ledger.incarnation) {
            return Some(own);
        }
        // The new incarnation of data that was found may not be registered yet.
        let inherited = state.wal_checks.get(name)?;
        (self.ledger.found_data && inherited.protects_data()).then_some(inherited.status)
    }
}

/// What a pause and an adoption permit. Rules read this instead of testing for either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    /// Whether the running server is an adopted one: it already ran when this node joined its first cluster, which has not changed it yet.
    /// That ends in the first step in which its duty is to follow, or when it gets an epoch.
    pub(super) is_adopted: bool,
    /// Whether this node may change, stop or give up its running server without being asked to. False in a pause, and for an adopted
    /// server.
    pub(super) may_intervene: bool,
    /// Whether it may start a stopped server, and rewind or replace its data.
    pub(super) may_change_data: bool,
}

/// What it means for a member whether its cluster is a standby cluster. Rules read this instead of testing for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SitePolicy {
    /// Whether users' slots are kept and copied. No consumer uses those of a standby cluster, and nothing would ever advance them.
    pub(super) keeps_slots: bool,
    /// Whether the holder is a primary, which writes the WAL, reports the oldest that it has, and is always a source for a rewind.
    /// A standby leader only passes on that of another cluster.
    pub(super) has_primary: bool,
    /// Whether members may restore this cluster's backups. A standby that replays older WAL must start with as many workers as the former
    /// primary had.
    pub(super) uses_backups: bool,
    /// Whether a standby lists a synchronous standby before the first quorum is agreed, so that its commits wait once it is promoted.
    pub(super) waits_from_promotion: bool,
}

impl Observation {
    pub(super) fn site_policy(&self) -> SitePolicy {
        let settings = &self.settings;
        let is_standby = self.state.primacy.is_standby();
        SitePolicy {
            keeps_slots: !is_standby,
            has_primary: !is_standby,
            uses_backups: !is_standby && !settings.isolated,
            waits_from_promotion: match &settings.standby_cluster {
                Some(standby) => standby.synchronous && is_standby,
                None => {
                    settings.synchronous_mode != SyncMode::Off
                        && (settings.synchronous_mode_strict || is_standby)
                }
            },
        }
    }
}

impl Policy {
    /// `has_epoch`: the postmaster is, or is becoming, a primary. `has_request`: an operator's request is not complete yet.
    pub(super) fn new(
        observed: &Observation,
        ledger: &LedgerRecord,
        process: Process,
        has_epoch: bool,
        has_request: bool,
    ) -> Self {
        let runs = matches!(process, Process::Up(_));
        let is_paused = observed.state.pause.is_on();
        let is_adopted = ledger.is_adopted && runs && !has_epoch;
        // A copy or a rewind that has begun is useless if incomplete. A server that runs is not stopped for that.
        let is_half_done = ledger.doing.is_some() && !runs;
        Self {
            is_adopted,
            may_intervene: !is_paused && !is_adopted,
            may_change_data: !is_paused || has_request || is_half_done,
        }
    }
}
