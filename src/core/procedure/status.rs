//! The status of procedures as the REST API returns it and the command line displays it.

use super::{Limit, describe, kind, phase};
use crate::cluster::{
    Facts, MemberName, MemberProgress, Moment, Procedure, ProcedureOutcome, RestoreMode, Revision,
    SiteSwitch, Switchover, Timeline, UpgradePhase, Work,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The document of `GET /procedures`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Procedures {
    /// The revision that the answering node has applied. A document older than a request does not reflect that request.
    pub revision: Revision,
    /// The running and the most recent procedures, and a pending switchover, by ascending id.
    pub procedures: Vec<ProcedureStatus>,
}

/// Whether a procedure is running, or how it has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// It continues by itself.
    #[default]
    Running,
    /// It waits for an operator, or for its scheduled time.
    Waiting,
    /// See [`ProcedureOutcome::Succeeded`].
    Succeeded,
    /// See [`ProcedureOutcome::Failed`].
    Failed,
    /// See [`ProcedureOutcome::Canceled`].
    Canceled,
    /// See [`ProcedureOutcome::Unverified`].
    Unverified,
}

/// One procedure.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ProcedureStatus {
    /// Its id.
    pub id: Revision,
    /// `rolling-restart`, `site-switch`, `upgrade`, `backup`, `restore-test`, `restore`, `switchover` or `failover`.
    pub kind: String,
    /// Whether it is running.
    pub state: RunState,
    /// Its current or last phase.
    pub phase: String,
    /// Whether a cancellation now returns the cluster to its former state.
    pub can_undo: bool,
    /// After how many seconds the phase expires.
    pub deadline_s: Option<u64>,
    /// When it was started, milliseconds since 1970.
    pub started_ms: Option<u64>,
    /// What it is doing, or its outcome.
    pub description: String,
    /// What the Raft leader is waiting for.
    pub waits_for: Option<String>,
    /// While it runs, the part of each member with data; `None` for an unreachable one.
    pub members: BTreeMap<MemberName, Option<MemberProgress>>,
    /// After a demotion: the token for the promotion of the other cluster.
    pub token: Option<String>,
    /// The details of an upgrade.
    pub upgrade: Option<UpgradeStatus>,
    /// The details of a restore.
    pub restore: Option<RestoreStatus>,
}

/// The details of a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreStatus {
    /// What its copy is for.
    pub mode: RestoreMode,
    /// The timeline of the copy, by which a request for the cutover names it.
    pub timeline: Option<Timeline>,
    /// Whether the cutover has happened.
    pub is_cut_over: bool,
    /// Whether the copy is that of a rollback.
    pub is_rollback: bool,
    /// Why the last cutover or rollback was abandoned, or the copy was made again.
    pub error: Option<String>,
}

/// The details of an upgrade.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The major version that clients use.
    pub serving: u32,
    /// The major version of the target instances.
    pub target: u32,
    /// Their port; `None` in place.
    pub port: Option<u16>,
    /// Whether a cutover or rollback is in progress.
    pub in_cutover: bool,
    /// Why the last cutover or rollback was abandoned, or could not be verified.
    pub error: Option<String>,
}

impl Procedures {
    /// The HTTP header with the revision from which on a request shows in this document.
    pub const REVISION_HEADER: &str = "matriarch-revision";

    /// The procedures as this node knows them.
    pub fn of(facts: &Facts, now: Moment) -> Self {
        let state = &facts.state;
        // The switchover of a rolling restart is a phase of that procedure.
        let is_restarting = state
            .running()
            .any(|procedure| matches!(procedure.work, Work::RollingRestart(_)));
        let pending = state
            .switchover
            .iter()
            .filter(|requested| requested.failover || !is_restarting);
        let recorded = state
            .procedures
            .iter()
            .map(|procedure| status(procedure, facts, now));
        let mut procedures: Vec<_> = recorded.chain(pending.map(|it| switchover(it, facts))).collect();
        procedures.sort_by_key(|status| status.id);
        Self {
            revision: state.revision,
            procedures,
        }
    }
}

impl ProcedureStatus {
    /// Why the last cutover or rollback of a running procedure did not complete.
    pub fn setback(&self) -> Option<&String> {
        if self.has_ended() {
            return None;
        }
        let of_upgrade = self.upgrade.as_ref().and_then(|upgrade| upgrade.error.as_ref());
        of_upgrade.or(self.restore.as_ref().and_then(|restore| restore.error.as_ref()))
    }

    /// Whether it has an outcome.
    pub fn has_ended(&self) -> bool {
        !matches!(self.state, RunState::Running | RunState::Waiting)
    }
}

fn status(procedure: &Procedure, facts: &Facts, now: Moment) -> ProcedureStatus {
    let phase = phase(&procedure.work);
    let runs = procedure.outcome.is_none();
    let progress = |name: &MemberName| {
        let aged = facts.members.iter().find(|aged| aged.report.member() == name)?;
        let is_reachable = aged.age_ms + now.since(facts.members_at) < Facts::patience_ms(&facts.settings);
        is_reachable.then(|| {
            aged.report
                .procedures
                .get(&procedure.id)
                .cloned()
                .unwrap_or_default()
        })
    };
    let waits_for = facts
        .leader_status
        .as_ref()
        .and_then(|leader| leader.procedures.get(&procedure.since));
    ProcedureStatus {
        id: procedure.id,
        kind: kind(&procedure.work).to_owned(),
        state: match procedure.outcome {
            None if phase.limit == Limit::Operator => RunState::Waiting,
            None => RunState::Running,
            Some(ProcedureOutcome::Succeeded(_)) => RunState::Succeeded,
            Some(ProcedureOutcome::Failed(_)) => RunState::Failed,
            Some(ProcedureOutcome::Canceled(_)) => RunState::Canceled,
            Some(ProcedureOutcome::Unverified(_)) => RunState::Unverified,
        },
        phase: phase.name.to_owned(),
        can_undo: runs && phase.can_undo,
        deadline_s: match phase.limit {
            Limit::Deadline(seconds) if runs => Some(seconds),
            _ => None,
        },
        started_ms: Some(procedure.started_ms),
        description: describe(procedure),
        waits_for: waits_for.filter(|why| runs && !why.is_empty()).cloned(),
        members: if runs {
            super::data_members(&facts.state)
                .map(|name| (name.clone(), progress(name)))
                .collect()
        } else {
            BTreeMap::new()
        },
        token: token(procedure, facts),
        restore: match &procedure.work {
            Work::Restore(restore) => Some(RestoreStatus {
                mode: restore.plan.mode,
                timeline: restore.attempt.and_then(|attempt| attempt.reserved),
                is_cut_over: restore.replaced.is_some(),
                is_rollback: restore.is_rollback,
                error: restore.error.clone(),
            }),
            _ => None,
        },
        upgrade: match &procedure.work {
            Work::Upgrade(upgrade) => Some(UpgradeStatus {
                serving: upgrade.serving,
                target: upgrade.target,
                port: upgrade.port,
                in_cutover: matches!(upgrade.phase, UpgradePhase::Cutover(_) | UpgradePhase::Exchange),
                error: upgrade.error.clone(),
            }),
            _ => None,
        },
    }
}

/// The token of a demotion. It is shown until one of the two clusters is known to be promoted.
fn token(procedure: &Procedure, facts: &Facts) -> Option<String> {
    let state = &facts.state;
    let is_later = |other: &Procedure| matches!(other.work, Work::SiteSwitch(_)) && other.id > procedure.id;
    let is_demotion = matches!(
        procedure.work,
        Work::SiteSwitch(SiteSwitch::Demote | SiteSwitch::VerifyStandby)
    );
    if !is_demotion || state.procedures.iter().any(is_later) {
        return None;
    }
    state.handover.token.map(|token| token.to_string())
}

/// A switchover is listed while it is pending; its outcome is in the history.
fn switchover(switchover: &Switchover, facts: &Facts) -> ProcedureStatus {
    let mut reports = facts.members.iter();
    let preparation = reports.find_map(|aged| aged.report.preparation_of(switchover.asked));
    let (state, phase, description) = match (&switchover.under_way, &switchover.at) {
        (Some(begun), _) => (
            RunState::Running,
            switchover.word(),
            format!("moving the primary to {}", begun.to),
        ),
        (None, at) => (
            RunState::Waiting,
            "scheduled",
            format!("scheduled for {}", at.as_ref().map_or("now", |at| &at.iso)),
        ),
    };
    ProcedureStatus {
        id: switchover.asked,
        kind: switchover.word().to_owned(),
        state,
        phase: phase.to_owned(),
        can_undo: switchover.under_way.is_none() || preparation.is_some(),
        waits_for: preparation.map(|it| it.step.clone()),
        description,
        ..ProcedureStatus::default()
    }
}
