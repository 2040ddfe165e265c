//! This cluster's half of a switch between two sites: its demotion to a standby cluster, or its promotion.
//!
//! ```text
//!   demote  --> verify-standby --> succeeded, with a token
//!   promote --> verify-primary --> succeeded
//! ```
//!
//! The entry that starts the procedure also adds or removes `standby_cluster`. The nodes' duties and the reaction to a failover follow
//! from that section, by `decide::duty` and the rule `standby-cluster`, so the change completes even after the procedure has ended.
//! No phase can be undone: only the opposite switch reverses it.
//!
//! Two sites must never both have a primary. So a demotion yields a token that says where its WAL ends, and a promotion requires it.
//! Where the other site is lost, an operator's confirmation takes its place and is recorded.

use super::overlap::{Activity, admit};
use super::{Evidence, Limit, Phase, Proposal, Step, Waiting, list, standbys, start};
use crate::cluster::{
    Act, PostgresState, ProcedureOutcome, Refusal, Report, SiteSwitch, SiteToken, State, WalEnd, Work,
    refusal,
};
use crate::decide::view::{View, last_lsn, restores, streams};

/// Time for a server to stop and start again, or to replay its WAL and be promoted, seconds.
const CHANGE_S: u64 = 600;
/// How long the last phase waits for standbys, seconds. One that needs longer is named in the outcome.
const STANDBYS_S: u64 = 15;

pub(super) fn phase(switch: &SiteSwitch) -> Phase {
    let name = match switch {
        SiteSwitch::Demote => "demote",
        SiteSwitch::VerifyStandby(_) => "verify-standby",
        SiteSwitch::Promote => "promote",
        SiteSwitch::VerifyPrimary => "verify-primary",
    };
    Phase {
        name,
        can_undo: false,
        limit: Limit::Deadline(CHANGE_S),
    }
}

pub(super) fn describe(switch: &SiteSwitch) -> &'static str {
    match switch {
        SiteSwitch::Demote => "stopping the primary",
        SiteSwitch::VerifyStandby(_) => "starting the standby leader",
        SiteSwitch::Promote => "promoting the standby leader",
        SiteSwitch::VerifyPrimary => "verifying that the primary accepts writes",
    }
}

/// Starts a demotion together with the change of configuration that adds `standby_cluster`.
///
/// # Errors
/// Another procedure is in the way.
pub fn demote(state: &State, configure: Act, wall_ms: u64) -> Result<Proposal, Refusal> {
    admit(state, Activity::SiteSwitch, None)?;
    Ok(start(
        Work::SiteSwitch(SiteSwitch::Demote),
        Some(configure),
        state,
        wall_ms,
    ))
}

/// Starts a promotion. `config` is the dynamic configuration without `standby_cluster`. Without a token, an operator has confirmed
/// that the other cluster has no primary.
///
/// # Errors
/// This is not a standby cluster, the token is not for it, or it has not received the other cluster's WAL.
pub fn promote(view: &View<'_>, token: Option<SiteToken>, config: String) -> Result<Proposal, Refusal> {
    let state = view.state;
    admit(state, Activity::SiteSwitch, None)?;
    let holder = state.primacy.holder().filter(|_| state.primacy.is_standby());
    let holder = holder.ok_or_else(|| refusal!("this cluster is not a standby cluster"))?;
    let end = token.map(|token| token.end);
    if token.is_some_and(|token| state.system_id != Some(token.system_id)) {
        return Err(refusal!(
            "the token belongs to another database cluster (its system identifier differs)"
        ));
    }
    if let Some(WalEnd { timeline, .. }) = end.filter(|end| Some(end.timeline) < state.timeline()) {
        return Err(refusal!(
            "the token is for timeline {timeline}, but this cluster has followed a later one. Hint: use the token of the latest demotion"
        ));
    }
    if let Some(WalEnd { timeline, lsn }) = end.filter(|end| !view.has_received(*end)) {
        let has = view
            .primary_position()
            .map_or("no WAL".to_owned(), |lsn| lsn.to_string());
        return Err(refusal!(
            NotYet,
            "the other cluster wrote up to {lsn} on timeline {timeline}, but {holder} has received {has}. Hint: wait until \
             {holder} has caught up"
        ));
    }
    let mut proposal = start(
        Work::SiteSwitch(SiteSwitch::Promote),
        Some(Act::PromoteCluster { config, end }),
        state,
        view.wall_ms,
    );
    proposal.reason += &match end {
        Some(end) => format!("; the primary of the other cluster stopped at {}", end.lsn),
        None => "; an operator confirmed that the other cluster has no primary".to_owned(),
    };
    Ok(proposal)
}

pub(super) fn advance(switch: &SiteSwitch, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let state = evidence.view.state;
    let next = match switch {
        SiteSwitch::Demote if state.primacy.is_standby() => SiteSwitch::VerifyStandby(None),
        SiteSwitch::Demote => return Err(Waiting("the primary has not stopped".to_owned())),
        SiteSwitch::VerifyStandby(None) => {
            let token = standby_leader(evidence)
                .and_then(|leader| token(state, leader))
                .ok_or_else(|| Waiting("the standby leader is not running".to_owned()))?;
            SiteSwitch::VerifyStandby(Some(token.to_string()))
        }
        SiteSwitch::VerifyStandby(Some(_)) => return succeed(evidence, "this cluster is a standby cluster"),
        SiteSwitch::Promote if !state.primacy.is_standby() && state.is_confirmed() => {
            SiteSwitch::VerifyPrimary
        }
        SiteSwitch::Promote => return Err(Waiting("no member has been promoted".to_owned())),
        SiteSwitch::VerifyPrimary => {
            return succeed(
                evidence,
                &format!("primary {} accepts writes", evidence.primary()?.member()),
            );
        }
    };
    Ok(Step::Continue(Work::SiteSwitch(next), None))
}

/// Where the WAL ends: that of the running standby leader, and at least where the primary stopped. Nothing
/// is added to it before the other cluster is promoted.
pub(super) fn token(state: &State, leader: &Report) -> Option<SiteToken> {
    let postgres = leader
        .postgres
        .as_ref()
        .filter(|postgres| postgres.state == PostgresState::Running)?;
    let end = WalEnd {
        timeline: postgres.timeline?,
        lsn: last_lsn(postgres)?,
    };
    Some(SiteToken {
        system_id: state.system_id?,
        end: state.inherited_wal.unwrap_or(end).max(end),
    })
}

fn standby_leader<'a>(evidence: &'a Evidence<'_>) -> Option<&'a Report> {
    let (holder, epoch) = evidence.view.state.primacy.held()?;
    evidence
        .report(holder)
        .ok()
        .filter(|report| evidence.view.leads(report, epoch))
}

fn succeed(evidence: &Evidence<'_>, result: &str) -> Result<Step, Waiting> {
    let state = evidence.view.state;
    let follows = |name| {
        evidence
            .report(name)
            .is_ok_and(|report| streams(report, state.epoch) || restores(report))
    };
    let behind: Vec<_> = standbys(state).filter(|name| !follows(name)).collect();
    let is_starting = behind.iter().any(|name| evidence.view.fresh(name).is_some());
    let text = match list(behind) {
        names if names.is_empty() => result.to_owned(),
        names if is_starting && evidence.elapsed_s() < STANDBYS_S => {
            return Err(Waiting(format!("not streaming yet: {names}")));
        }
        names => format!("{result}; not streaming: {names}"),
    };
    Ok(Step::End(ProcedureOutcome::Succeeded(text)))
}

pub(super) fn expire(why: &str) -> Step {
    let text = format!(
        "{why}. The demotion or promotion was not undone, and continues in the background. Hint: `matriarch explain` shows what the cluster waits for"
    );
    Step::End(ProcedureOutcome::Unverified(text))
}

/// Only stops the verification, so that other requests are admitted.
pub(super) fn cancel() -> Step {
    expire("canceled by an operator")
}
