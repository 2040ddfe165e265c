//! A restore from the backup repository into a copy beside a member's own data (`docs/design.md`, "Backups and restores").
//!
//! ```text
//!   test       archive --> prepare --> cleanup
//!   side copy  archive --> prepare --> ready --(finish)--> cleanup
//! ```
//!
//! The first phase belongs to the member that is primary; a failover does not affect the others. What each node does is decided in
//! [`super::backup::duty`].

use super::backup::{primary, require_repository};
use super::overlap::conflict;
use super::{Evidence, Limit, Phase, Proposal, Step, Waiting, data_members, standbys, take};
use crate::cluster::ProcedureOutcome::{Canceled, Failed, Succeeded, Unverified};
use crate::cluster::RestorePhase::{Archive, CleanUp, Prepare, Ready};
use crate::cluster::{
    Act, Backup, Failure, MemberName, RecoveryTarget, Refusal, Restore, RestoreMode, RestorePhase,
    RestoredCopy, State, TestedBackup, Work, refusal, transient,
};
use crate::decide::view::{View, streams};

/// How long a phase waits for the archive, or for a member that is unreachable, seconds.
const PATIENCE_S: u64 = 60;

pub(super) fn kind(restore: &Restore) -> &'static str {
    match restore.mode {
        RestoreMode::Test => "restore-test",
        RestoreMode::SideCopy => "restore",
    }
}

pub(super) fn phase(restore: &Restore) -> Phase {
    let (name, limit) = match restore.phase {
        Archive => ("archive", Limit::Deadline(PATIENCE_S)),
        Prepare(_) => ("prepare", Limit::Progress),
        Ready(..) => ("ready", Limit::Operator),
        CleanUp(_) => ("cleanup", Limit::Deadline(600)),
    };
    Phase {
        name,
        can_undo: true,
        limit,
    }
}

pub(super) fn describe(restore: &Restore) -> String {
    let (member, target) = (&restore.member, &restore.target);
    match &restore.phase {
        Archive => "archiving the current WAL".to_owned(),
        Prepare(_) => format!("restoring a copy on {member}, up to {target}"),
        Ready(_, copy) => format!(
            "a side copy on {member} was recovered up to {target}\nLast commit: {}\nConnect on {member}, as root or as PostgreSQL's user: psql {}\nRemove it: matriarch restore finish",
            copy.last_commit
                .as_deref()
                .unwrap_or("unknown (recovery has replayed none)"),
            copy.connection
        ),
        CleanUp(_) => "removing the copy".to_owned(),
    }
}

pub(super) fn start(
    view: &View<'_>,
    mode: RestoreMode,
    target: &RecoveryTarget,
    named: Option<&MemberName>,
) -> Result<Proposal, Refusal> {
    let (state, primary) = (view.state, primary(view)?);
    if let Some((other, _)) = state.restores().find(|(_, other)| other.mode == mode) {
        return Err(conflict(other));
    }
    if state
        .running()
        .any(|other| matches!(other.work, Work::Backup(Backup { label: Some(_), .. })))
    {
        return Err(refusal!(NotYet, "old backups are being expired. Hint: try again"));
    }
    if matches!(target, RecoveryTarget::Time(us) if *us / 1_000 > view.wall_ms.cast_signed()) {
        return Err(refusal!(Unsuitable, "{target} is in the future"));
    }
    let is_suitable = |name: &&MemberName| {
        view.fresh(name).is_some_and(|heard| {
            streams(&heard.report, state.epoch) && require_repository(&heard.report).is_ok()
        })
    };
    let member = match named {
        Some(name) => name,
        None if data_members(state).count() == 1 => primary.member(),
        None => {
            // A second copy goes to another node, if there is one.
            let is_busy = |name: &&MemberName| state.restores().any(|(_, other)| other.member == **name);
            let standby = standbys(state).filter(is_suitable).min_by_key(is_busy);
            standby.ok_or_else(|| {
                refusal!(
                    NotYet,
                    "no standby with a repository is streaming. Hint: choose a member with --member"
                )
            })?
        }
    };
    let report = view
        .fresh(member)
        .map(|heard| &heard.report)
        .filter(|report| report.postgres.is_some());
    require_repository(report.ok_or_else(|| refusal!("{member} is not a reachable member with data"))?)?;
    let restore = Restore {
        mode,
        phase: Archive,
        target: target.clone(),
        member: member.clone(),
    };
    Ok(super::start(Work::Restore(restore), None, state, view.wall_ms))
}

/// Removes the side copy.
pub(super) fn finish(state: &State) -> Result<Proposal, Refusal> {
    let found = state
        .restores()
        .find(|(_, restore)| restore.mode == RestoreMode::SideCopy);
    let (procedure, restore) = found.ok_or_else(|| refusal!("there is no side copy"))?;
    Ok(take(
        enter(
            restore,
            CleanUp(Succeeded("the side copy was removed".to_owned())),
        ),
        procedure,
        state,
    ))
}

pub(super) fn advance(restore: &Restore, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let (view, member) = (evidence.view, &restore.member);
    let last_heard = view
        .heard
        .get(member)
        .map_or(view.lead_since, |heard| heard.at.max(view.lead_since));
    let is_lost = view.now.since(last_heard) >= PATIENCE_S * 1_000;
    let progress = evidence.progress(member).cloned().unwrap_or_default();
    match (&restore.phase, progress.error, progress.copy) {
        (Archive, ..) => archived(restore, evidence),
        (Prepare(_) | CleanUp(_), ..) if is_lost => {
            Ok(expire(restore, &format!("{member} is unreachable"), view.state))
        }
        (Prepare(_), Some(why), _) => Ok(fail(restore, &why, view.state)),
        (Prepare(_), None, Some(copy)) if restore.mode == RestoreMode::Test => {
            Ok(passed(restore, copy, view))
        }
        (Prepare(timeline), None, Some(copy)) => Ok(enter(restore, Ready(*timeline, copy))),
        (CleanUp(outcome), ..) if progress.is_done => Ok(Step::End(outcome.clone())),
        (CleanUp(_), Some(why), _) => Ok(expire(restore, &why.to_string(), view.state)),
        _ => evidence.report(member).and(Err(Waiting(String::new()))),
    }
}

/// Recovery always has a target, because only then does PostgreSQL fail when WAL cannot be read.
fn archived(restore: &Restore, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let (state, progress) = (
        evidence.view.state,
        evidence.progress(evidence.primary()?.member()),
    );
    if let Some(why) = progress.and_then(|progress| progress.error.as_ref()) {
        return Ok(expire(restore, &why.to_string(), state));
    }
    let point = progress.and_then(|progress| progress.position);
    let point = point.ok_or_else(|| Waiting("the current WAL has not been archived".to_owned()))?;
    let target = match &restore.target {
        RecoveryTarget::Latest => RecoveryTarget::Lsn(point),
        other => other.clone(),
    };
    Ok(prepare(
        &Restore {
            target,
            ..restore.clone()
        },
        state,
    ))
}

fn prepare(restore: &Restore, state: &State) -> Step {
    enter(restore, Prepare(state.timeline().unwrap_or_default()))
}

fn passed(restore: &Restore, copy: RestoredCopy, view: &View<'_>) -> Step {
    let RestoredCopy {
        backup: label,
        duration_ms,
        ..
    } = copy;
    let text = format!(
        "backup {label} was restored on {} in {} s, and passed the checks",
        restore.member,
        duration_ms.div_ceil(1_000)
    );
    let mut record = view.state.backups.clone();
    (record.tested, record.test_failure) = (
        Some(TestedBackup {
            label,
            at_ms: view.wall_ms,
            duration_ms,
        }),
        None,
    );
    Step::Continue(
        in_phase(restore, CleanUp(Succeeded(text))),
        Some(Act::RecordBackups(record)),
    )
}

fn fail(restore: &Restore, why: &Failure, state: &State) -> Step {
    let text = match restore.mode {
        RestoreMode::SideCopy => {
            return enter(restore, CleanUp(Failed(format!("no side copy was made: {why}"))));
        }
        RestoreMode::Test if why.is_permanent() => format!("the restore test failed: {why}"),
        RestoreMode::Test => format!("the backup was not tested: {why}"),
    };
    let mut record = state.backups.clone();
    // A test that could not run does not clear one that has failed.
    if why.is_permanent() || !record.test_failure.as_ref().is_some_and(Failure::is_permanent) {
        record.test_failure = Some(why.clone());
    }
    Step::Continue(
        in_phase(restore, CleanUp(Failed(text))),
        Some(Act::RecordBackups(record)),
    )
}

pub(super) fn expire(restore: &Restore, why: &str, state: &State) -> Step {
    match &restore.phase {
        // An earlier target does not need the newest WAL.
        Archive if restore.target != RecoveryTarget::Latest => prepare(restore, state),
        CleanUp(Failed(text)) => Step::End(Failed(text.clone())),
        CleanUp(Succeeded(_) | Canceled(_) | Unverified(_)) => Step::End(Unverified(format!(
            "{} has not confirmed the removal of its copy, and retries it while it has a backup section: {why}",
            restore.member
        ))),
        _ => fail(restore, &transient!("{why}"), state),
    }
}

pub(super) fn cancel(restore: &Restore) -> Step {
    enter(
        restore,
        match &restore.phase {
            CleanUp(outcome) => CleanUp(outcome.clone()),
            _ => CleanUp(Canceled(
                "the restore was canceled, and its copy was removed".to_owned(),
            )),
        },
    )
}

fn in_phase(restore: &Restore, phase: RestorePhase) -> Work {
    Work::Restore(Restore {
        phase,
        ..restore.clone()
    })
}

fn enter(restore: &Restore, phase: RestorePhase) -> Step {
    Step::Continue(in_phase(restore, phase), None)
}
