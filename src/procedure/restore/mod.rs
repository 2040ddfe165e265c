//! A restore from the backup repository: its phases, and every transition between them. `docs/design.md`, "Backups and restores", says
//! why they are safe.
//!
//! ```text
//!   test       archive --> prepare --> cleanup
//!   side copy  archive --> prepare --> ready --(finish)--> cleanup
//!   cluster    archive --> prepare --> ready --(cutover)--> seal --> cutover --> exchange --> serving --(finish)--> cleanup
//!   rollback   serving --> archive --> prepare --> seal --> cutover --> exchange --> cleanup
//! ```
//!
//! A copy that goes into production is on the primary's node, on a timeline above every other one. After a failover it is neither, and
//! is made again. A test and a side copy are not affected by a failover. What each node does is decided in [`duty`].

pub mod duty;
pub mod find;

use super::backup::{primary, require_repository};
use super::overlap::{Activity, admit, conflict};
use super::{Evidence, Limit, Phase, Proposal, Step, Waiting, data_members, refuse_in_pause, standbys, take};
use crate::cluster::ProcedureOutcome::{Canceled, Failed, Succeeded, Unverified};
use crate::cluster::RestorePhase::{Archive, CleanUp, Cutover, Exchange, Prepare, Ready, Seal, Serving};
use crate::cluster::{
    Act, Backup, BackupRequest, Failure, MemberName, Procedure, Promotion, Quorum, RESTORE_RULE, RecoveryTarget, Refusal, Restore,
    RestoreAttempt, RestoreMode, RestorePhase, RestoredCopy, Revision, State, SyncMode, TestedBackup, Timeline, Work, permanent, refusal, transient,
};
use crate::decide::rules::next_timeline;
use crate::decide::view::{View, streams};

/// How long a phase waits for the archive, or for a member that is unreachable, seconds.
const PATIENCE_S: u64 = 60;

pub(super) fn phase(restore: &Restore) -> Phase {
    let (name, limit) = match restore.phase {
        Archive => ("archive", Limit::Deadline(PATIENCE_S)),
        Prepare => ("prepare", Limit::Progress),
        Ready => ("ready", Limit::Operator),
        Seal => ("seal", Limit::Deadline(600)),
        Cutover(_) => ("cutover", Limit::Progress),
        Exchange => ("exchange", Limit::Progress),
        Serving => ("serving", Limit::Operator),
        CleanUp(_) => ("cleanup", Limit::Deadline(600)),
    };
    Phase { name, can_undo: restore.replaced.is_none() && !matches!(restore.phase, CleanUp(_)), limit }
}

pub(super) fn describe(restore: &Restore) -> String {
    let (member, target) = (&restore.member, &restore.target);
    let what = match restore.mode {
        _ if restore.is_rollback => "the state before the restore".to_owned(),
        RestoreMode::Test => "a test copy".to_owned(),
        _ => format!("the state at {target}"),
    };
    match restore.phase {
        Archive => "archiving the current WAL".to_owned(),
        Prepare => format!("restoring {what} on {member}"),
        Ready if restore.mode == RestoreMode::InPlace => format!("ready to restore {what} in place on {member}"),
        Ready => format!("a copy with {what} is running on {member}"),
        Seal => format!("preparing the cutover to {what}"),
        Cutover(_) => format!("stopping the primary for the cutover to {what}"),
        Exchange => format!("starting the primary with {what}"),
        Serving => "clients use the restored data; a rollback is possible".to_owned(),
        CleanUp(_) => "removing the copies".to_owned(),
    }
}

/// The restore that an operator has started.
pub fn running(state: &State) -> Option<(&Procedure, &Restore)> {
    state.restores().find(|(_, restore)| restore.mode != RestoreMode::Test)
}

/// Decides on a request of an operator or a node.
///
/// # Errors
/// The phase or the state of the cluster does not allow it.
pub fn request(view: &View<'_>, order: &BackupRequest) -> Result<Proposal, Refusal> {
    let state = view.state;
    let (procedure, restore) = match order {
        BackupRequest::Backup { is_full } => return super::backup::start(view, *is_full),
        BackupRequest::Restore { mode, target, timeline, member, port } => {
            return start(view, *mode, (target, *timeline), member.as_ref(), *port);
        }
        _ => running(state).ok_or_else(|| refusal!("no restore is in progress"))?,
    };
    let step = match (order, &restore.phase) {
        (BackupRequest::Cutover(attempt), Ready) => cutover(procedure, restore, *attempt, view)?,
        (BackupRequest::Rollback, Serving) => {
            let member = may_stop_primary(procedure, restore, view)?;
            let (target, requested_timeline) = (RecoveryTarget::Latest, restore.replaced.map(|(_, timeline)| timeline));
            enter(&Restore { member, target, requested_timeline, is_rollback: true, error: None, ..restore.clone() }, Archive)
        }
        (BackupRequest::Finish, Serving) => enter(restore, CleanUp(Succeeded("the restore is complete, and the former data was removed".to_owned()))),
        (BackupRequest::Finish, Ready) if restore.mode == RestoreMode::SideCopy => enter(restore, CleanUp(Succeeded("the side copy was removed".to_owned()))),
        (BackupRequest::Finish, _) if phase(restore).can_undo => cancel(restore)?,
        (BackupRequest::Complete(epoch, copy), Cutover(of)) if epoch == of && *of == state.epoch => complete(restore, copy, view)?,
        (BackupRequest::Abandon(epoch, why), Cutover(of)) if epoch == of => abandon(restore, why),
        _ => return Err(refusal!(Conflict, "the restore is in phase {}: {}", phase(restore).name, describe(restore))),
    };
    Ok(take(step, procedure, state))
}

fn start(
    view: &View<'_>,
    mode: RestoreMode,
    (target, requested_timeline): (&RecoveryTarget, Option<Timeline>),
    named: Option<&MemberName>,
    port: Option<u16>,
) -> Result<Proposal, Refusal> {
    let (state, primary) = (view.state, primary(view)?);
    let is_test = mode == RestoreMode::Test;
    if let Some((other, _)) = state.restores().find(|(_, other)| (other.mode == RestoreMode::Test) == is_test) {
        return Err(conflict(other));
    }
    if state.running().any(|other| matches!(other.work, Work::Backup(Backup { label: Some(_), .. }))) {
        return Err(refusal!(NotYet, "old backups are being expired. Hint: try again"));
    }
    if matches!(target, RecoveryTarget::Time(us) if *us / 1_000 > view.wall_ms.cast_signed()) {
        return Err(refusal!(Unsuitable, "{target} is in the future"));
    }
    let member = match named {
        _ if mode.replaces_data() => {
            admit(state, Activity::Restore, None)?;
            refuse_in_pause(state)?;
            require_standby(mode, view)?;
            primary.member()
        }
        Some(name) => name,
        None if data_members(state).count() == 1 => primary.member(),
        None => streaming(view).next().ok_or_else(|| refusal!(NotYet, "no standby is streaming. Hint: choose a member with --member"))?,
    };
    let report = view.fresh(member).map(|heard| &heard.report).filter(|report| report.postgres.is_some());
    let report = report.ok_or_else(|| refusal!("{member} is not a reachable member with data"))?;
    require_repository(report)?;
    let own_port = report.info.postgres.as_ref().map_or(0, |at| at.port);
    let port = port.unwrap_or(own_port.saturating_add(2));
    if port == 0 || port == own_port {
        return Err(refusal!(Unsuitable, "the copy cannot use port {port}. Hint: choose a free one with --port"));
    }
    let restore = Restore {
        mode,
        phase: Archive,
        target: target.clone(),
        requested_timeline,
        port: matches!(mode, RestoreMode::SideCopy | RestoreMode::Cluster).then_some(port),
        member: member.clone(),
        attempt: None,
        copy: None,
        replaced: None,
        is_rollback: false,
        error: None,
    };
    Ok(super::start(Work::Restore(restore), None, state, view.wall_ms))
}

fn streaming<'a>(view: &'a View<'_>) -> impl Iterator<Item = &'a MemberName> {
    standbys(view.state).filter(|name| view.fresh(name).is_some_and(|heard| streams(&heard.report, view.state.epoch)))
}

/// A restore in place destroys the primary's data before it is known to succeed.
fn require_standby(mode: RestoreMode, view: &View<'_>) -> Result<(), Refusal> {
    match mode == RestoreMode::InPlace && crate::decide::candidate::candidates(view).is_empty() {
        true => Err(refusal!(NotYet, "a restore in place requires a standby that can take over if it fails. Hint: see `matriarch explain`")),
        false => Ok(()),
    }
}

/// The primary, if it may be stopped for this restore now.
fn may_stop_primary(procedure: &Procedure, restore: &Restore, view: &View<'_>) -> Result<MemberName, Refusal> {
    admit(view.state, Activity::Cutover, Some(procedure.id))?;
    refuse_in_pause(view.state)?;
    require_standby(restore.mode, view)?;
    Ok(primary(view)?.member().clone())
}

/// `attempt` is the copy that the operator has seen.
fn cutover(procedure: &Procedure, restore: &Restore, attempt: Revision, view: &View<'_>) -> Result<Step, Refusal> {
    if !restore.mode.replaces_data() {
        return Err(refusal!("a side copy cannot go into production. Hint: run `matriarch restore finish`, then restore without --side-copy"));
    }
    may_stop_primary(procedure, restore, view)?;
    if is_overtaken(restore, view.state) || restore.attempt.map(|own| own.id) != Some(attempt) {
        return Err(refusal!("the copy was replaced after a failover. Hint: see `matriarch restore status`"));
    }
    Ok(enter(&Restore { error: None, ..restore.clone() }, Seal))
}

/// Whether a copy can no longer go into production: another member is primary, or a higher timeline was reserved.
fn is_overtaken(restore: &Restore, state: &State) -> bool {
    let is_primary = state.primacy.last().is_some_and(|(holder, _)| *holder == restore.member);
    restore.mode.replaces_data() && !(is_primary && restore.attempt.and_then(|attempt| attempt.reserved) == Some(state.reserved))
}

/// The timeline that leads through the target: for a time, the last one before the next restore.
fn source_timeline(restore: &Restore, state: &State) -> Option<Timeline> {
    let is_later_restore = |promotion: &&Promotion| {
        promotion.rule == RESTORE_RULE && matches!(restore.target, RecoveryTarget::Time(us) if us / 1_000 < promotion.at_ms.cast_signed())
    };
    let before = state.timelines.iter().take_while(|promotion| !is_later_restore(promotion));
    restore.requested_timeline.or(before.last().map(|promotion| promotion.timeline)).or(state.first)
}

/// Begins an attempt to make the copy.
fn prepare(restore: &Restore, view: &View<'_>) -> Step {
    let state = view.state;
    let reserved = restore.mode.replaces_data().then(|| next_timeline(view));
    let source = source_timeline(restore, state).unwrap_or_default();
    let next = Restore {
        phase: Prepare,
        member: reserved.and(state.primacy.holder()).unwrap_or(&restore.member).clone(),
        attempt: Some(RestoreAttempt { id: state.revision.next(), source, reserved }),
        copy: None,
        ..restore.clone()
    };
    Step::Continue(Work::Restore(next), reserved.map(Act::ReserveTimeline))
}

pub(super) fn advance(restore: &Restore, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let (view, state, member) = (evidence.view, evidence.view.state, &restore.member);
    let waiting = || Err(Waiting(String::new()));
    match &restore.phase {
        Archive => match evidence.progress(evidence.primary()?.member()).filter(|progress| progress.is_done) {
            None => Err(Waiting("the current WAL has not been archived".to_owned())),
            Some(progress) => {
                let point = progress.position.filter(|_| restore.mode == RestoreMode::Test);
                let target = point.map_or(restore.target.clone(), RecoveryTarget::Lsn);
                Ok(prepare(&Restore { target, ..restore.clone() }, view))
            }
        },
        Prepare | Ready | Seal if is_overtaken(restore, state) => {
            let error = Some("the primary has changed, so the copy is made again".to_owned());
            evidence.primary().map(|_| enter(&Restore { error, attempt: None, copy: None, ..restore.clone() }, Archive))
        }
        Prepare | Ready | Seal => on_copy(restore, evidence),
        Cutover(epoch) if *epoch != state.epoch => Ok(abandon(restore, "the primary failed or was replaced during the cutover")),
        Cutover(_) | Serving => waiting(),
        Exchange => {
            let rolled_back = format!("the restore was rolled back; the commits since its cutover remain in the repository, on timeline {}", before_last_restore(state));
            let next = if restore.is_rollback { CleanUp(Canceled(rolled_back)) } else { Serving };
            evidence.primary().map(|_| enter(restore, next))
        }
        CleanUp(outcome) => {
            let is_pending = |name: &&MemberName| {
                // A copy is removed by its node whenever that returns; only those with the largest ones are waited for.
                (*name == member || view.fresh(name).is_some()) && !evidence.progress(name).is_some_and(|progress| progress.is_done)
            };
            match data_members(state).find(is_pending) {
                None => Ok(Step::End(outcome.clone())),
                Some(name) if view.fresh(name).is_none() && is_lost(name, evidence) => Ok(expire(restore, &format!("{name} is unreachable"), view)),
                Some(name) => Err(Waiting(format!("cleanup is pending on {name}"))),
            }
        }
    }
}

/// The timeline that the last restore has replaced.
fn before_last_restore(state: &State) -> Timeline {
    let mut earlier = state.timelines.iter().rev().skip_while(|promotion| promotion.rule != RESTORE_RULE).skip(1);
    earlier.next().map(|promotion| promotion.timeline).or(state.first).unwrap_or_default()
}

fn is_lost(name: &MemberName, evidence: &Evidence<'_>) -> bool {
    let view = evidence.view;
    let last = view.heard.get(name).map_or(view.lead_since, |heard| heard.at.max(view.lead_since));
    view.now.since(last) >= PATIENCE_S * 1_000
}

/// The phases that depend on the member with the copy.
fn on_copy(restore: &Restore, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let (view, member) = (evidence.view, &restore.member);
    if restore.phase == Prepare && is_lost(member, evidence) {
        return Ok(fail(restore, &transient!("{member} is unreachable"), view.state));
    }
    evidence.report(member)?;
    let progress = evidence.progress(member).cloned().unwrap_or_default();
    match (&restore.phase, progress.error, progress.copy) {
        (Seal, Some(why), _) => Ok(abandon(restore, &why.to_string())),
        (Seal, None, _) if progress.is_done => evidence.primary().map(|_| enter(restore, Cutover(view.state.epoch))),
        (Prepare, Some(why), _) | (Ready, Some(why @ Failure::Permanent(_)), _) => Ok(fail(restore, &why, view.state)),
        (Prepare, None, Some(copy)) if restore.mode == RestoreMode::Test => {
            let (label, duration_ms) = (copy.backup.unwrap_or_default(), copy.duration_ms);
            let text = format!("backup {label} was restored on {member} in {} s, and passed the checks", duration_ms.div_ceil(1_000));
            let mut record = view.state.backups.clone();
            (record.tested, record.test_failure) = (Some(TestedBackup { label, at_ms: view.wall_ms, duration_ms }), None);
            Ok(Step::Continue(Work::Restore(Restore { phase: CleanUp(Succeeded(text)), ..restore.clone() }), Some(Act::RecordBackups(record))))
        }
        (Prepare, None, copy @ Some(_)) => Ok(enter(&Restore { copy, ..restore.clone() }, if restore.is_rollback { Seal } else { Ready })),
        _ => Err(Waiting(String::new())),
    }
}

/// The point of no return. No standby has the restored data, so the primary is the whole quorum.
fn complete(restore: &Restore, copy: &RestoredCopy, view: &View<'_>) -> Result<Step, Refusal> {
    let (state, settings) = (view.state, view.settings);
    if let Some(asked) = &state.switchover {
        return Err(refusal!("a {} was requested during the cutover", asked.word()));
    }
    let fork = copy.fork.filter(|fork| fork.timeline == state.reserved && !is_overtaken(restore, state));
    let fork = fork.ok_or_else(|| refusal!("the copy is not on the reserved timeline {}", state.reserved))?;
    let incarnation = state.member(&restore.member).and_then(|member| member.info.incarnation);
    let alone = Quorum { count: settings.synchronous_mode_strict.into(), ..Quorum::only(restore.member.clone(), incarnation) };
    let act = Act::Restore {
        promotion: Promotion {
            timeline: fork.timeline,
            parent: fork.parent,
            switch: fork.switch,
            member: restore.member.clone(),
            incarnation,
            epoch: state.epoch.next(),
            rule: RESTORE_RULE.to_owned(),
            at_ms: view.wall_ms,
        },
        quorum: (settings.synchronous_mode != SyncMode::Off).then_some(alone),
    };
    let replaced = restore.attempt.map(|attempt| attempt.id).zip(state.timeline());
    let next = Restore { phase: Exchange, copy: Some(copy.clone()), replaced, error: None, ..restore.clone() };
    Ok(Step::Continue(Work::Restore(next), Some(act)))
}

/// Ends a cutover before the point of no return.
fn abandon(restore: &Restore, why: &str) -> Step {
    match restore.is_rollback || restore.mode == RestoreMode::InPlace {
        true => give_up(restore, &Failure::permanent(why)),
        false => enter(&Restore { error: Some(why.to_owned()), ..restore.clone() }, Ready),
    }
}

/// Ends an attempt, and records that of a test.
fn fail(restore: &Restore, why: &Failure, state: &State) -> Step {
    match give_up(restore, why) {
        Step::Continue(work, _) if restore.mode == RestoreMode::Test => {
            let mut record = state.backups.clone();
            // A test that could not run does not clear one that has failed.
            if why.is_permanent() || !record.test_failure.as_ref().is_some_and(Failure::is_permanent) {
                record.test_failure = Some(why.clone());
            }
            Step::Continue(work, Some(Act::RecordBackups(record)))
        }
        step => step,
    }
}

fn give_up(restore: &Restore, why: &Failure) -> Step {
    let text = match restore.mode {
        _ if restore.is_rollback => {
            return enter(&Restore { is_rollback: false, attempt: None, error: Some(why.to_string()), ..restore.clone() }, Serving);
        }
        RestoreMode::Test if why.is_permanent() => format!("the restore test failed: {why}"),
        RestoreMode::Test => format!("the backup was not tested: {why}"),
        _ => format!("nothing was restored: {why}"),
    };
    enter(restore, CleanUp(Failed(text)))
}

pub(super) fn expire(restore: &Restore, why: &str, view: &View<'_>) -> Step {
    match &restore.phase {
        // An earlier target does not need the newest WAL.
        Archive if restore.mode == RestoreMode::SideCopy && restore.target != RecoveryTarget::Latest => prepare(restore, view),
        CleanUp(Failed(text)) => Step::End(Failed(text.clone())),
        CleanUp(Succeeded(text) | Canceled(text) | Unverified(text)) => {
            Step::End(Unverified(format!("{text}\nNot all members have confirmed the removal of their copies; they keep retrying it: {why}")))
        }
        Seal => abandon(restore, why),
        _ => fail(restore, &transient!("{why}. Hint: see `matriarch status`"), view.state),
    }
}

pub(super) fn cancel(restore: &Restore) -> Result<Step, Refusal> {
    match &restore.phase {
        Exchange | Serving => Err(refusal!(
            "the restore cannot be canceled after its cutover. Hint: `matriarch restore finish` keeps the restored data; `matriarch restore rollback` returns to the former data"
        )),
        CleanUp(outcome) => Ok(Step::End(match outcome {
            Failed(_) => outcome.clone(),
            Succeeded(text) | Canceled(text) | Unverified(text) => Unverified(text.clone()),
        })),
        _ if restore.is_rollback => Ok(give_up(restore, &permanent!("canceled by an operator"))),
        _ => Ok(enter(restore, CleanUp(Canceled("the restore was canceled; the cluster keeps its data".to_owned())))),
    }
}

fn enter(restore: &Restore, phase: RestorePhase) -> Step {
    Step::Continue(Work::Restore(Restore { phase, ..restore.clone() }), None)
}
