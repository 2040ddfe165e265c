//! A restore from the backup repository: its phases, and every transition between them. `docs/design.md`, "Backups and restores", explains
//! why they are safe.
//!
//! ```text
//!   test       archive --> prepare --> cleanup
//!   side copy  archive --> prepare --> ready --(finish)--> cleanup
//!   cluster    archive --> prepare --> ready --(cutover)--> seal --> cutover --> exchange --> serving --(finish)--> cleanup
//!   rollback   serving --> archive --> prepare --> ready --(cutover)--> seal --> cutover --> exchange --> cleanup
//! ```
//!
//! A copy that goes into production must be on a timeline above every other one. After a promotion it is not, and is made again. A
//! test and a side copy are not affected by a failover. What each node does is decided in [`super::backup::duty`]. In the phase
//! `exchange`, that is `Duty::MoveData`; `Duty::Exchange` belongs to upgrades.

pub mod find;
pub mod moment;

use super::backup::{choose_repo, place, primary, require_repository};
use super::overlap::{Activity, admit, conflict};
use super::{Evidence, Limit, Phase, Proposal, Step, Waiting, data_members, refuse_in_pause, standbys, take};
use crate::cluster::ProcedureOutcome::{Canceled, Failed, Succeeded, Unverified};
use crate::cluster::RestorePhase::{Archive, CleanUp, Cutover, Exchange, Prepare, Ready, Seal, Serving};
use crate::cluster::{
    Act, Backup, BackupRequest, Failure, KnownRule, MemberName, Procedure, Promotion, Quorum, ReadBack,
    RecoveryTarget, Refusal, Replaced, Restore, RestoreAttempt, RestoreMode, RestorePhase, RestorePlan,
    RestoredCopy, State, SyncMode, TestedBackup, Timeline, WalEnd, Work, refusal, transient,
};
use crate::decide::rules::next_timeline;
use crate::decide::slots::is_promotable;
use crate::decide::view::{View, streams};

/// How long a phase waits for the archive, or for a member that is unreachable, seconds.
const TIMEOUT_S: u64 = 60;

pub(super) fn kind(restore: &Restore) -> &'static str {
    if restore.plan.mode == RestoreMode::Test {
        "restore-test"
    } else {
        KnownRule::Restore.name()
    }
}

pub(super) fn phase(restore: &Restore) -> Phase {
    let (name, limit) = match restore.phase {
        // It includes the search for the target.
        Archive if restore.plan.mode == RestoreMode::InPlace => {
            ("archive", Limit::Deadline(find::FIND_TIMEOUT.as_secs()))
        }
        Archive => ("archive", Limit::Deadline(TIMEOUT_S)),
        Prepare => ("prepare", Limit::Progress),
        Ready => ("ready", Limit::Operator),
        Seal => ("seal", Limit::Progress),
        Cutover(_) => ("cutover", Limit::Deadline(600)),
        Exchange => ("exchange", Limit::Progress),
        Serving => ("serving", Limit::Operator),
        CleanUp(_) => ("cleanup", Limit::Deadline(600)),
    };
    Phase {
        name,
        can_undo: restore.replaced.is_none(),
        limit,
    }
}

pub(super) fn describe(restore: &Restore) -> String {
    let member = &restore.member;
    let mode = restore.plan.mode;
    let mut what = if restore.is_rollback {
        "the state before the restore".to_owned()
    } else {
        restore.plan.target.to_string()
    };
    if let Some(attempt) = restore.attempt
        && !restore.is_rollback
        && mode != RestoreMode::Test
    {
        what += &format!(" on timeline {}", attempt.source);
    }
    match (&restore.phase, &restore.copy, &restore.replaced) {
        (Archive, ..) => "archiving the current WAL".to_owned(),
        (Ready, Some(copy), _) => {
            let last = copy
                .last_commit
                .as_deref()
                .unwrap_or("unknown (recovery has replayed none)");
            let (last, next) = match mode {
                RestoreMode::SideCopy => (
                    format!("\nLast commit: {last}"),
                    "Remove it: matriarch restore finish",
                ),
                _ if restore.is_rollback => (
                    String::new(),
                    "Complete the rollback: matriarch restore rollback\nKeep the restored data instead: matriarch restore finish",
                ),
                _ => (
                    format!("\nLast commit: {last}"),
                    "Replace the cluster's data with it: matriarch restore cutover\nRemove it instead: matriarch restore finish",
                ),
            };
            format!(
                "a read-only copy on {member} was recovered up to {what}{last}\nConnect on {member}, as root or as PostgreSQL's user: \
                 psql {}\n{next}",
                copy.connection
            )
        }
        (Prepare | Ready, ..) => format!("restoring a copy on {member}, up to {what}"),
        (Seal, ..) => format!("shutting down the copy on {member} for the cutover"),
        (Cutover(_), ..) => "archiving the last WAL and stopping the primary".to_owned(),
        (Exchange, ..) => format!("starting {member} as the primary with the copy's data"),
        (Serving, _, replaced) => format!(
            "clients use the restored data; the standbys rejoin by themselves\nThe former data remains in the repository as timeline {}.\n\
             Keep the restored data: matriarch restore finish\nReturn to the former data: matriarch restore rollback",
            replaced
                .as_ref()
                .map(|replaced| replaced.end.timeline)
                .unwrap_or_default()
        ),
        (CleanUp(_), ..) => "removing the copy".to_owned(),
    }
}

pub(super) fn start(
    view: &View<'_>,
    plan: &RestorePlan,
    named: Option<&MemberName>,
) -> Result<Proposal, Refusal> {
    let state = view.state;
    let target = &plan.target;
    let repo = choose_repo(view, plan.repo)?;
    if let Some((other, _)) = state.restores().find(|(_, other)| other.plan.mode == plan.mode) {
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
    if let Some(timeline) = plan
        .timeline
        .filter(|timeline| Some(*timeline) > state.timeline())
    {
        return Err(refusal!(
            Unsuitable,
            "this cluster has not reached timeline {timeline}. Hint: see `matriarch history`"
        ));
    }
    if plan.mode.replaces_data() {
        admit(state, Activity::Restore, None)?;
        refuse_in_pause(state)?;
    }
    let mut plan = plan.clone();
    plan.repo = Some(repo);
    if *target == RecoveryTarget::Latest && plan.timeline.is_some() && plan.timeline != state.timeline() {
        plan.target = RecoveryTarget::End(crate::cluster::Lsn(0));
    }
    let restore = Restore {
        member: choose_member(view, plan.mode, named)?,
        plan,
        phase: Archive,
        attempt: None,
        copy: None,
        replaced: None,
        is_rollback: false,
        error: None,
    };
    Ok(super::start(Work::Restore(restore), None, state, view.wall_ms))
}

/// The member on whose node the copy is made.
fn choose_member(
    view: &View<'_>,
    mode: RestoreMode,
    named: Option<&MemberName>,
) -> Result<MemberName, Refusal> {
    let state = view.state;
    let primary = primary(view)?.member();
    let is_suitable = |name: &&MemberName| is_following(view, name) && check_member(view, mode, name).is_ok();
    // A second copy goes to another node, if there is one.
    let is_busy = |name: &&MemberName| state.restores().any(|(_, other)| other.member == **name);
    let member = match named {
        Some(name) => name,
        None if mode == RestoreMode::Cluster || data_members(state).count() == 1 => primary,
        None => standbys(state)
            .filter(is_suitable)
            .min_by_key(is_busy)
            .ok_or_else(|| {
                refusal!(
                    NotYet,
                    "no suitable standby with a repository is streaming. Hint: see `matriarch list`; \
                     for a side copy or a restore test, --member can name the primary"
                )
            })?,
    };
    check_member(view, mode, member)?;
    if mode.replaces_data() && !is_following(view, member) {
        return Err(refusal!(
            NotYet,
            "{member} is not streaming from the primary. Hint: see `matriarch list`"
        ));
    }
    if mode == RestoreMode::InPlace {
        if member == primary {
            return Err(refusal!(
                "a restore in place overwrites a standby, and {member} is the primary"
            ));
        }
        let others = standbys(state)
            .filter(|name| *name != member && is_following(view, name))
            .count();
        let settings = view.settings;
        if settings.synchronous_mode != SyncMode::Off && settings.synchronous_mode_strict && others == 0 {
            return Err(refusal!(
                "without {member}, synchronous_mode_strict would block all commits. Hint: add a \
                 standby, or turn the setting off"
            ));
        }
    }
    Ok(member.clone())
}

fn check_member(view: &View<'_>, mode: RestoreMode, name: &MemberName) -> Result<(), Refusal> {
    let report = view
        .fresh(name)
        .map(|received| &received.report)
        .filter(|report| report.postgres.is_some());
    let report = report.ok_or_else(|| refusal!("{name} is not a reachable member with data"))?;
    require_repository(report)?;
    let state = view.state;
    let is_primary = view.state.primacy.holder() == Some(name);
    match &report.unpromotable {
        _ if !mode.replaces_data() || is_primary => Ok(()),
        Some(why) => Err(refusal!("{name} cannot become the primary: {why}")),
        None if state.is_removed(name) || !state.member(name).is_some_and(is_promotable) => Err(refusal!(
            "{name} cannot become the primary, because of its tags or because it is being removed"
        )),
        None => Ok(()),
    }
}

/// Whether a member is the primary or streams from it, so that its data is not about to be rewound.
fn is_following(view: &View<'_>, name: &MemberName) -> bool {
    view.fresh(name)
        .is_some_and(|received| received.report.serves || streams(&received.report, view.state.epoch))
}

/// Decides on a request that continues a restore.
pub(super) fn request(view: &View<'_>, request: &BackupRequest) -> Result<Proposal, Refusal> {
    let state = view.state;
    let mut found = state.restores().filter(|(procedure, restore)| match request {
        BackupRequest::Finish(id) => {
            restore.plan.mode != RestoreMode::Test && id.is_none_or(|id| id == procedure.id)
        }
        _ => restore.plan.mode.replaces_data(),
    });
    let (procedure, restore) = found
        .next()
        .ok_or_else(|| refusal!("no such restore is in progress. Hint: see `matriarch restore status`"))?;
    if found.next().is_some() {
        return Err(refusal!(
            Conflict,
            "both a side copy and a restore of the cluster are in progress. Hint: find the procedure ID \
             with `matriarch restore status`, and run `matriarch restore finish ID`"
        ));
    }
    let step = match (request, &restore.phase) {
        (BackupRequest::Cutover(timeline), Ready) => cutover(procedure, restore, *timeline, view)?,
        (BackupRequest::Rollback, Serving) => rollback(restore, view)?,
        (BackupRequest::Finish(_), Archive | Prepare | Ready | Serving) => finish(restore, view)?,
        (BackupRequest::Complete(epoch, end), Cutover(of)) if epoch == of && *of == state.epoch => {
            complete(restore, *end, view)?
        }
        (BackupRequest::Abandon(epoch, why), Cutover(of)) if epoch == of => abandon(restore, why),
        _ => {
            return Err(refusal!(
                Conflict,
                "the restore is in phase {}: {}",
                phase(restore).name,
                describe(restore)
            ));
        }
    };
    Ok(take(step, procedure, state))
}

/// `timeline` names the copy that the operator has seen.
fn cutover(
    procedure: &Procedure,
    restore: &Restore,
    timeline: Timeline,
    view: &View<'_>,
) -> Result<Step, Refusal> {
    admit(view.state, Activity::Cutover, Some(procedure.id))?;
    refuse_in_pause(view.state)?;
    primary(view)?;
    check_member(view, restore.plan.mode, &restore.member)?;
    if is_overtaken(restore, view.state) || timeline != view.state.reserved {
        return Err(refusal!(
            Conflict,
            "the copy is being replaced, because the primary has changed. Hint: see `matriarch restore \
             status`"
        ));
    }
    Ok(enter(
        &Restore {
            error: None,
            ..restore.clone()
        },
        Seal,
    ))
}

/// A rollback is a restore to the end of the replaced WAL. The member that has kept its data needs no backup for it.
fn rollback(restore: &Restore, view: &View<'_>) -> Result<Step, Refusal> {
    refuse_in_pause(view.state)?;
    let replaced = restore
        .replaced
        .as_ref()
        .ok_or_else(|| refusal!("nothing was replaced"))?;
    let mode = restore.plan.mode;
    let keeper =
        Some(&replaced.member).filter(|name| mode == RestoreMode::Cluster && is_following(view, name));
    let next = Restore {
        plan: RestorePlan {
            timeline: Some(replaced.end.timeline),
            repo: Some(choose_repo(view, None)?),
            ..RestorePlan::new(mode, RecoveryTarget::End(replaced.end.lsn))
        },
        member: choose_member(view, mode, keeper)?,
        attempt: None,
        copy: None,
        is_rollback: true,
        error: None,
        ..restore.clone()
    };
    Ok(enter(&next, Archive))
}

fn finish(restore: &Restore, view: &View<'_>) -> Result<Step, Refusal> {
    let state = view.state;
    let outcome = match (restore.plan.mode, &restore.replaced) {
        (RestoreMode::SideCopy, _) => Succeeded("the side copy was removed".to_owned()),
        (_, None) => return cancel(restore),
        (_, Some(replaced)) => {
            if !state.primacy.is_standby() {
                primary(view)?;
            }
            let mut reachable = standbys(state)
                .filter(|name| view.fresh(name).is_some())
                .peekable();
            if reachable.peek().is_some() && !reachable.any(|name| is_following(view, name)) {
                return Err(refusal!(
                    NotYet,
                    "no standby has the restored data yet. Hint: see `matriarch list`"
                ));
            }
            Succeeded(format!(
                "the restore is complete; the former data remains in the repository as timeline {}, \
                 until its backups expire",
                replaced.end.timeline
            ))
        }
    };
    Ok(enter(restore, CleanUp(outcome)))
}

/// Whether a higher timeline than the copy's was reserved.
fn is_overtaken(restore: &Restore, state: &State) -> bool {
    restore
        .attempt
        .and_then(|attempt| attempt.reserved)
        .is_some_and(|reserved| reserved != state.reserved)
}

/// The timeline that leads through the target: for a time, the last one before the next restore.
pub(super) fn source_timeline(plan: &RestorePlan, state: &State) -> Timeline {
    let is_later_restore = |promotion: &Promotion| {
        promotion.is_restore()
            && matches!(plan.target, RecoveryTarget::Time(us) if us / 1_000 < promotion.at_ms.cast_signed())
    };
    let before = state
        .timelines
        .iter()
        .take_while(|promotion| !is_later_restore(promotion));
    plan.timeline
        .or(before.last().map(|promotion| promotion.timeline))
        .or(state.first)
        .unwrap_or_default()
}

pub(super) fn advance(restore: &Restore, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let view = evidence.view;
    let state = evidence.view.state;
    let member = &restore.member;
    let progress = evidence.progress(member).cloned().unwrap_or_default();
    match (&restore.phase, progress.error, progress.copy) {
        (Archive, ..) => archived(restore, evidence),
        (Prepare | Ready | Seal, ..) if is_overtaken(restore, state) => {
            evidence.primary()?;
            let error = Some(
                "the copy was made again, because the primary has changed; manual changes to it are lost"
                    .to_owned(),
            );
            Ok(enter(
                &Restore {
                    error,
                    copy: None,
                    ..restore.clone()
                },
                Archive,
            ))
        }
        (Prepare | Seal, ..) if is_lost(member, view) => {
            Ok(expire(restore, &format!("{member} is unreachable"), view))
        }
        (Prepare, Some(why), _) => Ok(fail(restore, &why, progress.read_back, state)),
        (Prepare, None, Some(copy)) if restore.plan.mode == RestoreMode::Test => {
            Ok(passed(restore, copy, progress.read_back, view))
        }
        (Prepare, None, copy @ Some(_)) => {
            let is_changed = progress.read_back.is_some();
            let record = Act::RecordBackups(record(restore, progress.read_back, state));
            let next = Restore {
                copy,
                ..restore.clone()
            };
            Ok(Step::Continue(
                in_phase(&next, Ready),
                is_changed.then_some(record),
            ))
        }
        (Seal, Some(why), _) => Ok(abandon(restore, &why.to_string())),
        (Seal, ..) if progress.is_done => match evidence.primary() {
            Err(Waiting(why)) if evidence.elapsed_s() >= TIMEOUT_S => Ok(abandon(restore, &why)),
            primary => primary.map(|_| enter(restore, Cutover(state.epoch))),
        },
        (Cutover(epoch), ..) if *epoch != state.epoch => Ok(abandon(
            restore,
            "the primary failed or was replaced during the cutover",
        )),
        (Cutover(_), ..) => Err(Waiting("the primary has not stopped".to_owned())),
        (Exchange, ..) => match evidence.primary() {
            Err(Waiting(why)) if view.settings.synchronous_mode_strict => Err(Waiting(format!(
                "{why}; synchronous_mode_strict waits for a standby. Hint: if none can rejoin, turn it \
                 off with `matriarch edit-config`"
            ))),
            primary => primary.map(|_| exchanged(restore, state)),
        },
        (Serving, ..) => Err(Waiting(String::new())),
        (CleanUp(outcome), ..) => {
            for name in [member]
                .into_iter()
                .chain(restore.replaced.as_ref().map(|replaced| &replaced.member))
            {
                match evidence
                    .progress(name)
                    .map(|progress| (progress.is_done, &progress.error))
                {
                    Some((true, _)) => {}
                    Some((_, Some(why))) => return Ok(expire(restore, &format!("{name}: {why}"), view)),
                    _ if is_lost(name, view) => {
                        return Ok(expire(restore, &format!("{name} is unreachable"), view));
                    }
                    _ => return Err(Waiting(format!("cleanup is pending on {name}"))),
                }
            }
            Ok(Step::End(outcome.clone()))
        }
        _ => evidence.report(member).and(Err(Waiting(String::new()))),
    }
}

fn is_lost(name: &MemberName, view: &View<'_>) -> bool {
    let last = view
        .reports
        .get(name)
        .map_or(view.lead_since, |received| received.at.max(view.lead_since));
    view.now.since(last) >= TIMEOUT_S * 1_000
}

/// Recovery along the current timeline always has a target, because only then does PostgreSQL fail when WAL cannot be read.
fn archived(restore: &Restore, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let view = evidence.view;
    let member = &restore.member;
    let primary = evidence.primary()?.member();
    let progress = evidence.progress(primary);
    if let Some(why) = progress.and_then(|progress| progress.error.as_ref()) {
        return Ok(expire(restore, &why.to_string(), view));
    }
    let point = progress.and_then(|progress| progress.position);
    let point = point.ok_or_else(|| Waiting("the current WAL has not been archived".to_owned()))?;
    match restore.plan.mode {
        RestoreMode::InPlace if member == primary => {
            return Ok(fail(
                restore,
                &transient!("{member} has become the primary"),
                None,
                view.state,
            ));
        }
        // pg_rewind would remove the files of a copy inside the member's directories.
        RestoreMode::Cluster if !is_following(view, member) => {
            return Err(Waiting(format!("{member} is not streaming from the primary")));
        }
        _ => {}
    }
    let mut next = restore.clone();
    if next.plan.target == RecoveryTarget::Latest {
        next.plan.target = RecoveryTarget::Lsn(point);
    }
    Ok(prepare(next, view))
}

/// Begins an attempt to make the copy.
fn prepare(mut restore: Restore, view: &View<'_>) -> Step {
    let reserved = restore.plan.mode.replaces_data().then(|| next_timeline(view));
    restore.attempt = Some(RestoreAttempt {
        source: source_timeline(&restore.plan, view.state),
        reserved,
    });
    Step::Continue(in_phase(&restore, Prepare), reserved.map(Act::ReserveTimeline))
}

/// The point of no return. No standby has the restored data, so its member is the whole quorum.
fn complete(restore: &Restore, end: WalEnd, view: &View<'_>) -> Result<Step, Refusal> {
    let state = view.state;
    let settings = view.settings;
    let member = &restore.member;
    if let Some(switchover) = &state.switchover {
        return Err(refusal!(
            "a {} was requested during the cutover",
            switchover.word()
        ));
    }
    check_member(view, restore.plan.mode, member)?;
    let fork = restore
        .copy
        .as_ref()
        .ok_or_else(|| refusal!("there is no copy"))?
        .fork;
    let incarnation = state.member(member).and_then(|member| member.info.incarnation);
    let alone = Quorum {
        count: settings.synchronous_mode_strict.into(),
        ..Quorum::only(member.clone(), incarnation)
    };
    let act = Act::Restore {
        promotion: Promotion {
            timeline: fork.timeline,
            parent: fork.parent,
            switch: fork.switch,
            member: member.clone(),
            incarnation,
            epoch: state.epoch.next(),
            rule: KnownRule::Restore.name().to_owned(),
            at_ms: view.wall_ms,
        },
        quorum: (settings.synchronous_mode != SyncMode::Off).then_some(alone),
    };
    let mut next = restore.clone();
    next.replaced
        .get_or_insert(Replaced {
            end,
            member: member.clone(),
            incarnation,
        })
        .end = end;
    Ok(Step::Continue(in_phase(&next, Exchange), Some(act)))
}

fn exchanged(restore: &Restore, state: &State) -> Step {
    let replaced = restore
        .replaced
        .as_ref()
        .map(|replaced| replaced.end.timeline)
        .or(state.first)
        .unwrap_or_default();
    let rolled_back = format!(
        "the restore was rolled back; the commits since its cutover remain in the repository as \
         timeline {replaced}"
    );
    enter(
        restore,
        if restore.is_rollback {
            CleanUp(Canceled(rolled_back))
        } else {
            Serving
        },
    )
}

/// Ends a cutover before the point of no return.
fn abandon(restore: &Restore, why: &str) -> Step {
    enter(
        &Restore {
            error: Some(why.to_owned()),
            ..restore.clone()
        },
        Ready,
    )
}

/// The record of the restore's repository, with what the restore has read back. Only a test looks for repairs.
fn record(restore: &Restore, found: Option<ReadBack>, state: &State) -> crate::cluster::BackupRecord {
    let mut record = state.backups_in(restore.plan.repo.unwrap_or_default());
    match found {
        Some(found) if restore.plan.mode == RestoreMode::Test => record.read_back = found,
        Some(found) => record.read_back.add_damage(found.damaged),
        None => {}
    }
    record
}

fn passed(restore: &Restore, copy: RestoredCopy, found: Option<ReadBack>, view: &View<'_>) -> Step {
    let RestoredCopy {
        backup: label,
        duration_ms,
        ..
    } = copy;
    let mut record = record(restore, found, view.state);
    let mut text = format!(
        "backup {label}{} was restored on {} in {} s, and passed the checks",
        place(record.repo),
        restore.member,
        duration_ms.div_ceil(1_000)
    );
    if !record.read_back.damaged.is_empty() {
        text += "\nOther files in the repository are damaged. Hint: see `matriarch status`";
    }
    record.tested = Some(TestedBackup {
        label,
        at_ms: view.wall_ms,
        duration_ms,
    });
    record.test_failure = None;
    Step::Continue(
        in_phase(restore, CleanUp(Succeeded(text))),
        Some(Act::RecordBackups(record)),
    )
}

fn fail(restore: &Restore, why: &Failure, found: Option<ReadBack>, state: &State) -> Step {
    let is_test = restore.plan.mode == RestoreMode::Test;
    let is_changed = is_test || found.is_some();
    let mut record = record(restore, found, state);
    // A test that could not run does not clear one that has failed.
    if is_test && (why.is_permanent() || !record.test_failure.as_ref().is_some_and(Failure::is_permanent)) {
        record.test_failure = Some(why.clone());
    }
    let act = is_changed.then_some(Act::RecordBackups(record));
    let text = match restore.plan.mode {
        _ if restore.is_rollback => return Step::Continue(stay_restored(restore, &why.to_string()), act),
        RestoreMode::SideCopy => format!("no side copy was made: {why}"),
        RestoreMode::Test if why.is_permanent() => format!("the restore test failed: {why}"),
        RestoreMode::Test => format!("the backup was not tested: {why}"),
        _ => format!(
            "the cluster keeps its data, because no copy was made: {why}{}",
            in_place_note(restore)
        ),
    };
    Step::Continue(in_phase(restore, CleanUp(Failed(text))), act)
}

/// What an operator must know when a restore in place ends before its cutover.
fn in_place_note(restore: &Restore) -> String {
    if restore.plan.mode == RestoreMode::InPlace && restore.attempt.is_some() {
        format!(
            "\nIf {} was overwritten, it is cloned again, and cannot take over until then.",
            restore.member
        )
    } else {
        String::new()
    }
}

/// Gives up a rollback.
fn stay_restored(restore: &Restore, why: &str) -> Work {
    in_phase(
        &Restore {
            is_rollback: false,
            attempt: None,
            copy: None,
            error: Some(why.to_owned()),
            ..restore.clone()
        },
        Serving,
    )
}

pub(super) fn expire(restore: &Restore, why: &str, view: &View<'_>) -> Step {
    match &restore.phase {
        // An earlier target does not need the newest WAL.
        Archive
            if restore.plan.mode == RestoreMode::SideCopy
                && restore.plan.target != RecoveryTarget::Latest =>
        {
            prepare(restore.clone(), view)
        }
        Seal | Cutover(_) => abandon(restore, why),
        CleanUp(Failed(text)) => Step::End(Failed(text.clone())),
        CleanUp(Succeeded(text) | Canceled(text) | Unverified(text)) => {
            Step::End(Unverified(match restore.replaced {
                Some(_) => format!("{text}\nThe removal of a copy was not confirmed, and is retried: {why}"),
                None => format!(
                    "the removal of the copy was not confirmed, and is retried while its member has a \
                     backup section: {why}"
                ),
            }))
        }
        _ => fail(restore, &transient!("{why}"), None, view.state),
    }
}

pub(super) fn cancel(restore: &Restore) -> Result<Step, Refusal> {
    Ok(match &restore.phase {
        Exchange | Serving => {
            return Err(refusal!(
                "the restore cannot be canceled after its cutover. Hint: `matriarch restore finish` \
                 keeps the restored data; `matriarch restore rollback` returns to the former data"
            ));
        }
        CleanUp(outcome) => enter(restore, CleanUp(outcome.clone())),
        _ if restore.is_rollback => Step::Continue(stay_restored(restore, "canceled by an operator"), None),
        _ => enter(
            restore,
            CleanUp(Canceled(format!(
                "the restore was canceled, and its copy was removed; the cluster keeps its data{}",
                in_place_note(restore)
            ))),
        ),
    })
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
