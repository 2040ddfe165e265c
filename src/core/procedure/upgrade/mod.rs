//! A major upgrade: its phases, and every transition between them. `docs/design.md`, section 9, explains why they are safe.
//!
//! ```text
//!   start --> prepare <--> ready --(cutover, rollback)--> cutover --> exchange --> prepare, with the versions swapped
//!                |           |                               '-- abandoned --> prepare
//!                '-----------'--(finish, cancel)--> cleanup --> succeeded if clients use the new version, else canceled
//!
//!   start in place --> cutover --> exchange --> analyze --> cleanup --> succeeded
//!                         '-- abandoned -------------------> cleanup --> failed
//! ```
//!
//! | phase | ends when | after a failover |
//! |---|---|---|
//! | prepare | every member's target instance follows; before the cutover, a permanent error on the primary fails the upgrade | the target is built again on the new primary |
//! | ready | an operator continues; back to prepare if a target instance stops replicating | back to prepare |
//! | cutover | the stopped primary reports that its target has all commits | abandoned: it belongs to one epoch |
//! | exchange | a primary of the other version accepts writes | the new primary has that version, too |
//! | analyze | the primary has collected statistics, or has failed to permanently | the new primary does that |
//! | cleanup | every member has removed its target, and the primary allows schema changes | the new primary does that |
//!
//! What each node does in these phases is decided in [`duty`].

pub mod differences;
pub mod duty;
pub mod responses;

use super::overlap::{Activity, admit};
use super::{Evidence, Limit, Phase, Proposal, Step, Waiting, data_members, refuse_in_pause, standbys, take};
use crate::cluster::ProcedureOutcome::{Canceled, Failed, Succeeded, Unverified};
use crate::cluster::UpgradePhase::{Analyze, CleanUp, Cutover, Exchange, Prepare, Ready};
use crate::cluster::{
    Act, Failure, MAJORS, MemberName, Procedure, Quorum, Refusal, Report, Settings, State, SyncMode,
    Timeline, Upgrade, UpgradePhase, UpgradeRequest, Work, refusal,
};
use crate::decide::view::{View, streams};
use std::collections::BTreeMap;

/// The distance between the first timelines of two versions.
const TIMELINES: u32 = 1_000;
/// How long the cleanup waits for a member that is unreachable or reports a permanent error, seconds.
const CLEANUP_WAIT_S: u64 = 20;

pub(super) fn phase(upgrade: &Upgrade) -> Phase {
    let is_old = !upgrade.is_cut_over();
    let (name, can_undo, limit) = match upgrade.phase {
        Prepare => ("prepare", is_old, Limit::Progress),
        Ready => ("ready", is_old, Limit::Operator),
        Cutover(_) => ("cutover", is_old, Limit::Progress),
        Exchange => ("exchange", false, Limit::Deadline(600)),
        Analyze => ("analyze", false, Limit::Progress),
        CleanUp(_) => ("cleanup", false, Limit::Deadline(600)),
    };
    Phase {
        name,
        can_undo,
        limit,
    }
}

pub(super) fn describe(upgrade: &Upgrade) -> String {
    let serving = upgrade.serving;
    let target = upgrade.target;
    let action = if upgrade.is_cut_over() {
        "rollback"
    } else {
        "cutover"
    };
    match upgrade.phase {
        Prepare => format!("clients use PostgreSQL {serving}; preparing the {action} to {target}"),
        Ready => format!("clients use PostgreSQL {serving}; ready for the {action} to {target}"),
        Cutover(_) if upgrade.is_in_place() => format!("upgrading PostgreSQL {serving} to {target} in place"),
        Cutover(_) => format!("{action} from PostgreSQL {serving} to {target}"),
        Exchange => format!("starting PostgreSQL {serving}"),
        Analyze => format!("clients use PostgreSQL {serving}; collecting statistics"),
        CleanUp(_) => format!("clients use PostgreSQL {serving}; cleaning up"),
    }
}

/// Decides on a request of an operator or a node.
///
/// # Errors
/// The phase or the state of the cluster does not allow it.
pub fn request(view: &View<'_>, request: &UpgradeRequest) -> Result<Proposal, Refusal> {
    let state = view.state;
    if let UpgradeRequest::Start {
        to,
        port,
        in_place,
        consents,
    } = request
    {
        return start(view, *to, *port, *in_place, consents.clone());
    }
    let (procedure, upgrade) = running(state).ok_or_else(|| refusal!("no upgrade is in progress"))?;
    // A late message must not change the targets that a cutover relies on. In place, they are made during the cutover.
    let takes_targets = if upgrade.is_in_place() {
        state.upgrade_in_cutover().is_some()
    } else {
        matches!(upgrade.phase, Prepare | Ready | Exchange)
    };
    let mut next = upgrade.clone();
    let step = match request {
        UpgradeRequest::Cutover {
            rollback,
            accepted_tables,
        } => {
            next.accepted_tables.clone_from(accepted_tables);
            cutover(procedure, &next, *rollback, view)?
        }
        UpgradeRequest::Finish => finish(upgrade, view)?,
        UpgradeRequest::PrimaryReady(target, generation)
            if takes_targets
                && *generation == upgrade.generation
                && state.primacy.holder() == Some(&target.member) =>
        {
            if next.primary.replace(target.clone()).as_ref() != Some(target) {
                next.standbys.clear();
            }
            Step::Continue(Work::Upgrade(next), None)
        }
        UpgradeRequest::StandbyReady { member, copy, of }
            if takes_targets
                && upgrade
                    .primary
                    .as_ref()
                    .is_some_and(|primary| primary.copy == *of) =>
        {
            next.standbys.insert(member.clone(), *copy);
            Step::Continue(Work::Upgrade(next), None)
        }
        UpgradeRequest::Complete { epoch, standbys }
            if state.upgrade_in_cutover().is_some() && *epoch == state.epoch =>
        {
            complete(upgrade, *standbys, view)?
        }
        UpgradeRequest::Abandon(epoch, why) if upgrade.phase == Cutover(*epoch) => abandon(upgrade, why),
        _ => {
            return Err(refusal!(
                "the upgrade is already in phase {}",
                phase(upgrade).name
            ));
        }
    };
    Ok(take(step, procedure, state))
}

/// The upgrade that has not ended, in any phase.
pub fn running(state: &State) -> Option<(&Procedure, &Upgrade)> {
    state.running().find_map(|procedure| match &procedure.work {
        Work::Upgrade(upgrade) => Some((procedure, upgrade)),
        _ => None,
    })
}

fn start(
    view: &View<'_>,
    to: u32,
    port: Option<u16>,
    in_place: bool,
    consents: Option<Vec<String>>,
) -> Result<Proposal, Refusal> {
    let state = view.state;
    admit(
        state,
        if in_place {
            Activity::Cutover
        } else {
            Activity::Upgrade
        },
        None,
    )?;
    refuse_in_pause(state)?;
    check_cluster(view.settings)?;
    let primary = view
        .holding()
        .map(|received| &received.report)
        .filter(|report| report.serves);
    let Some((primary, postgres)) =
        primary.and_then(|report| Some((&report.info, report.postgres.as_ref()?)))
    else {
        return Err(refusal!(NotYet, "the cluster has no primary that accepts writes"));
    };
    let serving = postgres.server_version / 10_000;
    check_versions(serving, to)?;
    let port = port.unwrap_or(
        primary
            .postgres
            .as_ref()
            .map_or(5432, |at| at.port)
            .saturating_add(1),
    );
    let mut servers = state
        .members
        .values()
        .filter_map(|member| member.info.postgres.as_ref());
    if !in_place && (port == 0 || servers.any(|server| server.port == port)) {
        return Err(refusal!(
            "the target instances (the new version's PostgreSQL servers) cannot use port {port}. Hint: \
             choose a free one with --port"
        ));
    }
    let needed = if in_place {
        standbys_needed(state, view.settings)
    } else {
        0
    };
    if needed > 0 && primary.raft_addr.is_empty() {
        return Err(refusal!(
            "cannot upgrade in place: the primary has no raft.self_addr, from which the standbys would \
             fetch the new catalogs"
        ));
    }
    let is_streaming = |name: &&MemberName| {
        view.fresh(name)
            .is_some_and(|received| streams(&received.report, state.epoch))
    };
    let streaming = standbys(state).filter(is_streaming).count();
    if streaming < needed as usize {
        return Err(refusal!(
            "an upgrade in place requires {needed} streaming standbys, but there are {streaming}"
        ));
    }
    let upgrade = Upgrade {
        phase: if in_place { Cutover(state.epoch) } else { Prepare },
        generation: state.revision.next(),
        serving,
        target: to,
        port: (!in_place).then_some(port),
        primary: None,
        standbys: BTreeMap::new(),
        error: None,
        reserved: Timeline(0),
        consents,
        accepted_tables: Vec::new(),
    };
    Ok(super::start(Work::Upgrade(upgrade), None, state, view.wall_ms))
}

pub(super) fn advance(upgrade: &Upgrade, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let state = evidence.view.state;
    let on_primary = || Ok::<_, Waiting>(evidence.progress(evidence.primary()?.member()));
    let is_behind = |name: &&MemberName| {
        evidence.view.fresh(name).is_none()
            || evidence.progress(name).is_some_and(|progress| !progress.is_done)
    };
    let behind = data_members(state)
        .find(is_behind)
        .map(|name| format!("{name} has not reported that its target instance is replicating"));
    match (&upgrade.phase, why_not_ready(upgrade, state).or(behind)) {
        (Prepare, Some(why)) => match on_primary()?.and_then(|progress| progress.error.as_ref()) {
            Some(Failure::Permanent(error)) if !upgrade.is_cut_over() => {
                all_exchanged(upgrade, evidence.view)?;
                Ok(fail(upgrade, error))
            }
            _ => Err(Waiting(why)),
        },
        (Prepare, None) => {
            data_members(state).try_for_each(|name| evidence.report(name).map(drop))?;
            evidence.primary().map(|_| enter(upgrade, Ready))
        }
        (Ready, Some(_)) => Ok(enter(upgrade, Prepare)),
        (Ready, None) => Err(Waiting(String::new())),
        (Cutover(epoch), _) if *epoch != state.epoch => Ok(abandon(
            upgrade,
            "the primary failed or was replaced during the cutover",
        )),
        (Cutover(_), _) => Err(Waiting(String::new())),
        // A server that runs in an epoch has the agreed system identifier, and so the agreed version.
        (Exchange, _) => evidence
            .primary()
            .map(|_| enter(upgrade, after_exchange(upgrade))),
        (Analyze, _) if on_primary()?.is_some_and(|progress| progress.is_done) => {
            Ok(finish(upgrade, evidence.view)?)
        }
        (Analyze, _) => match on_primary()?.and_then(|progress| progress.error.as_ref()) {
            Some(Failure::Permanent(error)) => {
                all_exchanged(upgrade, evidence.view)?;
                let text = format!(
                    "the cluster runs PostgreSQL {}, but its statistics are incomplete: {error}. Hint: run \
                     `vacuumdb --all --analyze-only`, and take a full backup",
                    upgrade.serving
                );
                Ok(enter(upgrade, CleanUp(Unverified(text))))
            }
            _ => Err(Waiting(String::new())),
        },
        (CleanUp(outcome), _) => {
            let is_done = |name| evidence.progress(name).is_some_and(|progress| progress.is_done);
            let pending: Vec<_> = data_members(state)
                .filter(|name| !is_done(name))
                .map(|name| (name, obstacle(evidence, name)))
                .collect();
            if pending.is_empty() {
                return Ok(Step::End(outcome.clone()));
            }
            if evidence.elapsed_s() < CLEANUP_WAIT_S || pending.iter().any(|(_, obstacle)| obstacle.is_none())
            {
                return Err(Waiting(format!(
                    "cleanup is pending on {}",
                    super::list(pending.iter().map(|(name, _)| *name))
                )));
            }
            let obstacles: Vec<String> = pending.into_iter().filter_map(|(_, obstacle)| obstacle).collect();
            Ok(expire(upgrade, &obstacles.join("; ")))
        }
    }
}

/// Why it is useless to wait for a member's cleanup.
fn obstacle(evidence: &Evidence<'_>, name: &MemberName) -> Option<String> {
    match evidence
        .progress(name)
        .and_then(|progress| progress.error.as_ref())
    {
        Some(Failure::Permanent(error)) => Some(format!("{name}: {error}")),
        _ => evidence
            .view
            .fresh(name)
            .is_none()
            .then(|| format!("{name} is unreachable")),
    }
}

/// Neither phase with a deadline can be undone, and the nodes continue their part after it.
pub(super) fn expire(upgrade: &Upgrade, why: &str) -> Step {
    let pending = |text| {
        format!("{text}\nNot all members have confirmed the upgrade cleanup; they keep retrying it: {why}")
    };
    match &upgrade.phase {
        CleanUp(Failed(text)) => Step::End(Failed(pending(text))),
        CleanUp(Succeeded(text) | Canceled(text) | Unverified(text)) => Step::End(Unverified(pending(text))),
        _ => enter(
            &Upgrade {
                error: Some(why.to_owned()),
                ..upgrade.clone()
            },
            after_exchange(upgrade),
        ),
    }
}

/// During a cutover or rollback with target instances, only that step is canceled.
pub(super) fn cancel(upgrade: &Upgrade, view: &View<'_>) -> Result<Step, Refusal> {
    match upgrade.phase {
        Cutover(_) if !upgrade.is_in_place() => Ok(abandon(upgrade, "canceled by an operator")),
        CleanUp(_) => Ok(expire(upgrade, "canceled by an operator")),
        _ if phase(upgrade).can_undo => finish(upgrade, view),
        _ => Err(refusal!(
            "the upgrade cannot be canceled after a cutover to PostgreSQL {}. Hint: `matriarch upgrade \
             finish` keeps the new version; `matriarch upgrade rollback` returns to the old one, except \
             after an in-place upgrade",
            upgrade.serving
        )),
    }
}

fn cutover(
    procedure: &Procedure,
    upgrade: &Upgrade,
    rollback: bool,
    view: &View<'_>,
) -> Result<Step, Refusal> {
    let state = view.state;
    if upgrade.is_in_place() {
        return Err(refusal!(
            "an upgrade in place has no separate cutover, and no rollback"
        ));
    }
    if !matches!(upgrade.phase, Prepare | Ready) {
        return Err(refusal!(
            Conflict,
            "the upgrade is in phase {}: {}",
            phase(upgrade).name,
            describe(upgrade)
        ));
    }
    if rollback != upgrade.is_cut_over() {
        return Err(refusal!("clients already use PostgreSQL {}", upgrade.serving));
    }
    admit(state, Activity::Cutover, Some(procedure.id))?;
    refuse_in_pause(state)?;
    if let Some(why) = why_not_ready(upgrade, state) {
        return Err(refusal!(
            "{why}. Hint: `matriarch upgrade status` shows the progress; if a member is permanently \
             lost, run `matriarch member remove`"
        ));
    }
    // A recorded target may be being rebuilt. An unreachable member does not prevent a rollback.
    let replicates = |report: &Report| {
        report
            .procedures
            .get(&procedure.id)
            .is_some_and(|progress| progress.is_done)
    };
    if let Some(name) = data_members(state).find(|name| {
        view.fresh(name)
            .is_some_and(|received| !replicates(&received.report))
    }) {
        return Err(refusal!(
            NotYet,
            "the target instance of {name} is not replicating. Hint: see `matriarch upgrade status`"
        ));
    }
    let mut next = Upgrade {
        error: None,
        ..upgrade.clone()
    };
    next.standbys
        .retain(|name, _| standbys(state).any(|standby| standby == name));
    Ok(enter(&next, Cutover(state.epoch)))
}

/// The point of no return. The new quorum has every standby that may have been counted, even one that was removed since: an election
/// needs its promise.
fn complete(upgrade: &Upgrade, confirmed: u32, view: &View<'_>) -> Result<Step, Refusal> {
    let state = view.state;
    let primary = upgrade
        .primary
        .as_ref()
        .ok_or_else(|| refusal!("the primary has no target instance"))?;
    if let Some(switchover) = &state.switchover {
        return Err(refusal!(
            "a {} was requested during the cutover",
            switchover.word()
        ));
    }
    let members = upgrade.standbys.clone();
    let count = standbys_needed(state, view.settings);
    let confirmed = members.len().min(confirmed as usize);
    if confirmed < count as usize {
        return Err(refusal!(
            "not enough standbys of PostgreSQL {} have caught up: {confirmed} of {count} required",
            upgrade.target
        ));
    }
    let quorum = Quorum {
        primary: primary.member.clone(),
        copy: Some(primary.copy),
        members,
        count,
    };
    if view.settings.always_crosses_sites() && !crate::decide::sites::crosses(state, &quorum) {
        return Err(refusal!(
            "no standby of PostgreSQL {} at another site is known to have caught up",
            upgrade.target
        ));
    }
    let change = Act::ChangeVersion {
        epoch: state.epoch.next(),
        quorum: (view.settings.synchronous_mode != SyncMode::Off).then_some(quorum),
    };
    let swapped = Upgrade {
        phase: Exchange,
        generation: state.revision.next(),
        serving: upgrade.target,
        target: upgrade.serving,
        port: upgrade.port,
        primary: None,
        standbys: BTreeMap::new(),
        error: None,
        reserved: state.reserved,
        consents: upgrade.consents.clone(),
        accepted_tables: Vec::new(),
    };
    Ok(Step::Continue(Work::Upgrade(swapped), Some(change)))
}

/// Ends a cutover before the point of no return. In place, the targets are valid only while the primary stays stopped.
fn abandon(upgrade: &Upgrade, why: &str) -> Step {
    if upgrade.is_in_place() {
        fail(upgrade, why)
    } else {
        enter(
            &Upgrade {
                error: Some(why.to_owned()),
                ..upgrade.clone()
            },
            Prepare,
        )
    }
}

fn fail(upgrade: &Upgrade, why: &str) -> Step {
    enter(
        upgrade,
        CleanUp(Failed(format!(
            "the cluster stays on PostgreSQL {}: {why}",
            upgrade.serving
        ))),
    )
}

/// Begins the cleanup.
fn finish(upgrade: &Upgrade, view: &View<'_>) -> Result<Step, Refusal> {
    let serving = upgrade.serving;
    let is_cutover = matches!(upgrade.phase, Cutover(_));
    if matches!(upgrade.phase, Exchange | CleanUp(_)) || (is_cutover && !upgrade.is_in_place()) {
        return Err(refusal!(
            Conflict,
            "the upgrade is in phase {}: {}",
            phase(upgrade).name,
            describe(upgrade)
        ));
    }
    if !is_cutover {
        all_exchanged(upgrade, view)?;
    }
    let outcome = if upgrade.is_cut_over() {
        Succeeded(format!(
            "the cluster runs PostgreSQL {serving}. Hint: make sure that a full backup has completed \
             since the cutover"
        ))
    } else {
        Canceled(format!("the cluster stays on PostgreSQL {serving}"))
    };
    Ok(enter(upgrade, CleanUp(outcome)))
}

/// From the cleanup on no node exchanges its directories, so none may have the current data only in its target instance.
fn all_exchanged(upgrade: &Upgrade, view: &View<'_>) -> Result<(), Refusal> {
    let state = view.state;
    let has_data = |received: &crate::decide::view::ReceivedReport| {
        received.report.serves || (state.primacy.is_standby() && view.leads(&received.report, state.epoch))
    };
    if !state.superseded.is_empty() && !view.holding().is_some_and(has_data) {
        return Err(refusal!(NotYet, "the cluster has no primary that accepts writes"));
    }
    let system_id = |name| view.fresh(name)?.report.postgres.as_ref()?.system_id;
    match standbys(state).find(|name| system_id(name).is_some_and(|found| state.is_superseded(found))) {
        Some(late) => Err(refusal!(
            NotYet,
            "{late} still uses its data directory of PostgreSQL {}. Hint: wait until the member has \
             replaced that directory, or check the member's log",
            upgrade.target
        )),
        None => Ok(()),
    }
}

fn enter(upgrade: &Upgrade, phase: UpgradePhase) -> Step {
    Step::Continue(
        Work::Upgrade(Upgrade {
            phase,
            ..upgrade.clone()
        }),
        None,
    )
}

fn after_exchange(upgrade: &Upgrade) -> UpgradePhase {
    if upgrade.is_in_place() { Analyze } else { Prepare }
}

/// The timeline on which the new version begins. Its WAL files have other names than those of every version that has served, also of one
/// that was rolled back, and recovery, which counts timelines up to the first missing one, never gets from one version to another.
pub fn first_timeline(state: &State) -> Timeline {
    let earlier = u32::try_from(state.superseded.len()).unwrap_or(0);
    // The old version keeps room for at least half of these promotions.
    Timeline(((state.reserved.0 + TIMELINES / 2) / TIMELINES + 1 + earlier) * TIMELINES)
}

/// Why the target instances cannot take over now.
pub fn why_not_ready(upgrade: &Upgrade, state: &State) -> Option<String> {
    let primary = upgrade.primary.as_ref().map(|primary| &primary.member);
    if primary.is_none() || primary != state.primacy.holder() {
        return Some("the target instance of the primary is not ready".to_owned());
    }
    let late = standbys(state).find(|name| !upgrade.standbys.contains_key(name))?;
    Some(format!("the target instance of {late} is not ready"))
}

/// How many standbys the other version needs before it may serve.
pub fn standbys_needed(state: &State, settings: &Settings) -> u32 {
    let wanted = match settings.synchronous_mode {
        SyncMode::Off => 1,
        SyncMode::On | SyncMode::Quorum => settings.synchronous_node_count.max(1),
    };
    // All of them form its first quorum, which must require more than those at the primary's site.
    let is_local = |name: &&MemberName| {
        settings.crosses_sites()
            && state
                .primacy
                .holder()
                .is_none_or(|primary| !state.are_apart(primary, name))
    };
    let wanted = (wanted as usize).max(standbys(state).filter(is_local).count() + 1);
    u32::try_from(wanted.min(standbys(state).count())).unwrap_or(u32::MAX)
}

/// Checks that this kind of cluster can be upgraded.
///
/// # Errors
/// It is a standby cluster.
pub fn check_cluster(settings: &Settings) -> Result<(), Refusal> {
    match settings.standby_cluster {
        Some(_) => Err(refusal!(
            "a standby cluster cannot be upgraded. Hint: upgrade the upstream cluster, then rebuild \
             this standby cluster (docs/reference/upgrades.md)"
        )),
        None => Ok(()),
    }
}

/// Checks that a cluster of one major version can be upgraded to the other.
///
/// # Errors
/// `to` is not newer, or not supported.
pub fn check_versions(from: u32, to: u32) -> Result<(), Refusal> {
    if to > *MAJORS.end() {
        return Err(refusal!(
            "PostgreSQL {to} is not supported; this version of Matriarch accepts versions up to {}",
            MAJORS.end()
        ));
    }
    if to <= from {
        return Err(refusal!(
            "cannot upgrade from PostgreSQL {from} to {to}: the target must be a newer major version"
        ));
    }
    Ok(())
}

/// Checks a change of the dynamic configuration against a running upgrade.
///
/// # Errors
/// It changes `wal_level`: a server with logical slots does not start with a lower one.
pub fn check_settings(state: &State, old: &Settings, new: &Settings) -> Result<(), Refusal> {
    let [old, new] = [old, new].map(|settings| settings.postgresql.parameters.get("wal_level"));
    match running(state).filter(|(_, upgrade)| !upgrade.is_in_place()) {
        Some((procedure, _)) if old != new && new.is_none_or(|level| level != "logical") => Err(refusal!(
            Conflict,
            "wal_level must remain logical while procedure {} (upgrade) is in progress",
            procedure.id
        )),
        _ => Ok(()),
    }
}
