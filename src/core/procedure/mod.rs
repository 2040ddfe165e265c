//! Cluster-wide procedures: each is one replicated state machine in one folder (`docs/design.md`, section 8).
//!
//! ```text
//!   request --> overlap::admit, start --> Act::Procedure --> Raft log --> State::procedures --> duty --> core::node
//!                                              ^                               |                            |
//!                                              '------- plan: advance <--------+------ Report::procedures <-'
//! ```
//!
//! Every folder has these pure functions. Requests reach `start` from the daemon's `leader::requests`; this file dispatches the others.
//!
//! | function | decides |
//! |---|---|
//! | `phase` | the name of the current phase, whether it can be undone, and what limits it |
//! | `start` | whether a request is admitted, and the first phase |
//! | `advance` | the next phase or the outcome, from reports that are newer than the phase; also the reaction to a failover |
//! | `expire` | what happens when the deadline of a phase has passed |
//! | `cancel` | what an operator's cancellation does |
//!
//! What one node has to do is decided by `rolling_restart::duty`, `upgrade::duty` and, for backups and restores, `backup::duty`.
//!
//! The Raft leader advances a procedure only when no rule of `decide::rules` proposes anything, so a failover never waits for one. A
//! new leader continues from the record; no state of a procedure lives in the command line.

pub mod backup;
pub mod overlap;
pub mod restart_request;
pub mod restore;
pub mod rolling_restart;
pub mod site_switch;
pub mod status;
#[cfg(test)]
mod tests;
pub mod upgrade;

use crate::cluster::{
    Act, MemberName, MemberProgress, Moment, Procedure, ProcedureOutcome, Refusal, Report, Revision, State,
    Work, refusal,
};
use crate::decide::view::View;
use std::collections::BTreeMap;

/// The properties of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Phase {
    /// Its name in the REST API and the command line.
    pub name: &'static str,
    /// Whether a cancellation in this phase returns the cluster to its state before the procedure.
    pub can_undo: bool,
    /// What ends it if its condition is not met.
    pub limit: Limit,
}

/// What limits a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// It expires after this many seconds.
    Deadline(u64),
    /// Its duration depends on the data. A member whose work stalls reports an error, on which `advance` decides as on any other.
    Progress,
    /// It lasts until an operator's next request.
    Operator,
}

/// A change of a procedure for the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The procedure.
    pub id: Revision,
    /// The kind of the procedure, which is the rule's name in the log and the history.
    pub rule: &'static str,
    /// The change.
    pub act: Act,
    /// The new state of the procedure, for display.
    pub reason: String,
}

/// What a procedure does next.
#[allow(clippy::large_enum_variant, reason = "one short-lived value per pass")]
enum Step {
    /// It continues in this state; the other change takes effect at the same time.
    Continue(Work, Option<Act>),
    End(ProcedureOutcome),
}

/// What a phase is waiting for.
struct Waiting(String);

impl From<Refusal> for Waiting {
    fn from(refusal: Refusal) -> Self {
        Self(refusal.message)
    }
}

/// The evidence on which a procedure advances.
struct Evidence<'a> {
    view: &'a View<'a>,
    procedure: &'a Procedure,
    /// When this node learned of the current phase.
    began: Moment,
}

impl Evidence<'_> {
    /// A member's report, if the member is reachable, knows the current phase, and has probed its server since that began.
    fn report(&self, name: &MemberName) -> Result<&Report, Waiting> {
        let received = self
            .view
            .fresh(name)
            .ok_or_else(|| Waiting(format!("{name} is unreachable")))?;
        if received.report.revision >= self.procedure.since && received.sampled_at() >= self.began {
            Ok(&received.report)
        } else {
            Err(Waiting(format!("{name} has not reported its current state")))
        }
    }

    fn progress(&self, name: &MemberName) -> Option<&MemberProgress> {
        self.report(name).ok()?.procedures.get(&self.procedure.id)
    }

    /// The report of a primary that accepts writes.
    fn primary(&self) -> Result<&Report, Waiting> {
        let (holder, epoch) = self
            .view
            .state
            .primacy
            .held()
            .ok_or_else(|| Waiting("a failover is in progress".to_owned()))?;
        let report = self.report(holder)?;
        if report.gate() == Some(epoch) {
            Ok(report)
        } else {
            Err(Waiting(format!("primary {holder} does not accept writes")))
        }
    }

    fn elapsed_s(&self) -> u64 {
        self.view.now.since(self.began) / 1_000
    }
}

/// The name of the kind of procedure.
pub fn kind(work: &Work) -> &'static str {
    match work {
        Work::RollingRestart(_) => "rolling-restart",
        Work::SiteSwitch(_) => "site-switch",
        Work::Upgrade(_) => "upgrade",
        Work::Backup(_) => "backup",
        Work::Restore(restore) => restore::kind(restore),
    }
}

/// The current phase.
pub fn phase(work: &Work) -> Phase {
    match work {
        Work::RollingRestart(restart) => rolling_restart::phase(restart),
        Work::SiteSwitch(switch) => site_switch::phase(switch),
        Work::Upgrade(upgrade) => upgrade::phase(upgrade),
        Work::Backup(backup) => backup::phase(backup),
        Work::Restore(restore) => restore::phase(restore),
    }
}

/// What the procedure is doing, or how it has ended.
pub fn describe(procedure: &Procedure) -> String {
    use ProcedureOutcome::{Canceled, Failed, Succeeded, Unverified};
    match (&procedure.outcome, &procedure.work) {
        (Some(Succeeded(text) | Failed(text) | Canceled(text) | Unverified(text)), _) => text.clone(),
        (None, Work::RollingRestart(restart)) => rolling_restart::describe(restart),
        (None, Work::SiteSwitch(switch)) => site_switch::describe(switch).to_owned(),
        (None, Work::Upgrade(upgrade)) => upgrade::describe(upgrade),
        (None, Work::Backup(backup)) => backup::describe(backup),
        (None, Work::Restore(restore)) => restore::describe(restore),
    }
}

/// Advances the running procedures. `began` records when this node learned of each phase, by its first revision. Returns one change,
/// if any is due, and what the other phases are waiting for.
pub fn plan(
    view: &View<'_>,
    began: &BTreeMap<Revision, Moment>,
) -> (Option<Proposal>, BTreeMap<Revision, String>) {
    let mut proposal = None;
    let mut waits = BTreeMap::new();
    for procedure in view.state.running() {
        let began = began.get(&procedure.since).copied().unwrap_or(view.now);
        match advance(&Evidence {
            view,
            procedure,
            began,
        }) {
            Ok(step) => proposal = proposal.or_else(|| Some(take(step, procedure, view.state))),
            Err(Waiting(why)) => drop(waits.insert(procedure.since, why)),
        }
    }
    (proposal, waits)
}

fn advance(evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let work = &evidence.procedure.work;
    let step = match work {
        Work::RollingRestart(restart) => rolling_restart::advance(restart, evidence),
        Work::SiteSwitch(switch) => site_switch::advance(switch, evidence),
        Work::Upgrade(upgrade) => upgrade::advance(upgrade, evidence),
        Work::Backup(backup) => backup::advance(backup, evidence),
        Work::Restore(restore) => restore::advance(restore, evidence),
    };
    match (step, phase(work).limit) {
        (Err(Waiting(why)), Limit::Deadline(seconds)) if evidence.elapsed_s() >= seconds => {
            let why = format!("timed out after {seconds} s: {why}");
            Ok(match work {
                Work::RollingRestart(restart) => rolling_restart::expire(restart, &why),
                Work::SiteSwitch(_) => site_switch::expire(&why),
                Work::Upgrade(upgrade) => upgrade::expire(upgrade, &why),
                Work::Backup(backup) => backup::expire(backup, &why),
                Work::Restore(restore) => restore::expire(restore, &why, evidence.view),
            })
        }
        (step, _) => step,
    }
}

/// Cancels a procedure for an operator.
///
/// # Errors
/// There is no such procedure, it has ended, or its phase does not allow it.
pub fn cancel(view: &View<'_>, id: Revision) -> Result<Proposal, Refusal> {
    let procedure = view.state.procedures.iter().find(|procedure| procedure.id == id);
    let procedure = procedure.ok_or_else(|| refusal!(NotFound, "procedure {id} does not exist"))?;
    let step = match &procedure.work {
        _ if procedure.outcome.is_some() => Err(refusal!(
            "procedure {id} has already ended: {}",
            describe(procedure)
        )),
        Work::RollingRestart(restart) => Ok(rolling_restart::cancel(restart)),
        Work::SiteSwitch(_) => Ok(site_switch::cancel()),
        Work::Upgrade(upgrade) => upgrade::cancel(upgrade, view),
        Work::Backup(backup) => Ok(backup::expire(backup, "canceled by an operator")),
        Work::Restore(restore) => restore::cancel(restore),
    };
    Ok(take(step?, procedure, view.state))
}

/// Records a new procedure.
fn start(work: Work, with: Option<Act>, state: &State, wall_ms: u64) -> Proposal {
    let procedure = Procedure {
        id: state.revision.next(),
        since: state.revision.next(),
        started_ms: wall_ms,
        work: work.clone(),
        outcome: None,
    };
    take(Step::Continue(work, with), &procedure, state)
}

/// Records a step.
fn take(step: Step, procedure: &Procedure, state: &State) -> Proposal {
    let mut record = Box::new(procedure.clone());
    let mut with = None;
    match step {
        Step::Continue(work, act) => {
            record.work = work;
            with = act.map(Box::new);
        }
        Step::End(outcome) => record.outcome = Some(outcome),
    }
    if phase(&record.work).name != phase(&procedure.work).name {
        record.since = state.revision.next();
    }
    Proposal {
        id: record.id,
        rule: kind(&record.work),
        reason: format!("procedure {}: {}", record.id, describe(&record)),
        act: Act::Procedure { record, with },
    }
}

/// The members that hold data and are not being removed.
fn data_members(state: &State) -> impl Iterator<Item = &MemberName> {
    let members = state.members.iter();
    members.filter_map(|(name, member)| (!member.is_witness() && !state.is_removed(name)).then_some(name))
}

/// The members that hold data, without the current or last primary.
fn standbys(state: &State) -> impl Iterator<Item = &MemberName> {
    let primary = state.primacy.last().map(|(holder, _)| holder);
    data_members(state).filter(move |name| Some(*name) != primary)
}

fn refuse_in_pause(state: &State) -> Result<(), Refusal> {
    if state.pause.is_on() {
        Err(refusal!(
            "the cluster is paused. Hint: run `matriarch resume` first"
        ))
    } else {
        Ok(())
    }
}

fn list<'a>(names: impl IntoIterator<Item = &'a MemberName>) -> String {
    names
        .into_iter()
        .map(MemberName::as_str)
        .collect::<Vec<_>>()
        .join(", ")
}
