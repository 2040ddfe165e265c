//! A rolling restart: the standbys one after the other, then a switchover, then the former primary.
//!
//! ```text
//!   wait --+--> restart ----> wait --> ... --> verify --> succeeded
//!          '--> switchover -> wait
//! ```
//!
//! A member has been restarted when its server has another start time and streams again. So a restart is neither lost nor repeated when
//! a daemon or the Raft leader is replaced. The first member that does not come back, a failover or a pause ends the procedure, and the
//! other members are left alone.
//!
//! A member whose Matriarch binary was replaced restarts its daemon instead, which stops and starts PostgreSQL, the guard and the proxy.
//! It cannot vote meanwhile, so the other members must keep the majority.

use super::overlap::{Activity, admit};
use super::restart_request::Request;
use super::{Evidence, Limit, Phase, Proposal, Step, Waiting, data_members, list, refuse_in_pause, standbys};
use crate::cluster::{
    Act, Code, MemberName, ProcedureOutcome, Refusal, Report, RestartPhase, Revision, RollingRestart, State,
    Switchover, SwitchoverUnderWay, Work, refusal,
};
use crate::decide::capabilities::Capabilities;
use crate::decide::drain::should_acknowledge;
use crate::decide::slots::is_promotable;
use crate::decide::switchover::{choose_candidate, knows_slots, preparation};
use crate::decide::view::{View, is_healthy};
use crate::text::Message;

/// Time for a member to stop, start and stream again, seconds: it may have much WAL to replay.
const RETURN_S: u64 = 600;

pub(super) fn phase(restart: &RollingRestart) -> Phase {
    let (name, seconds) = match restart.phase {
        RestartPhase::Wait => ("wait", Some(RETURN_S)),
        // It has limits of its own.
        RestartPhase::Switchover(_) => ("switchover", None),
        RestartPhase::Restart { .. } => (
            "restart",
            Some(RETURN_S.saturating_add(restart.timeout_s.unwrap_or(0))),
        ),
        RestartPhase::Verify => ("verify", Some(RETURN_S)),
    };
    Phase {
        name,
        can_undo: false,
        limit: seconds.map_or(Limit::Progress, Limit::Deadline),
    }
}

pub(super) fn describe(restart: &RollingRestart) -> String {
    match &restart.phase {
        RestartPhase::Wait if restart.remaining.is_empty() => "checking for pending restarts".to_owned(),
        RestartPhase::Wait => format!("members left to restart: {}", list(&restart.remaining)),
        RestartPhase::Switchover(to) => format!("switching over from {} to {to}", restart.primary),
        RestartPhase::Restart {
            member,
            replace_binary: true,
            ..
        } => format!("restarting {member} with the new Matriarch binary"),
        RestartPhase::Restart { member, .. } => format!("restarting {member}"),
        RestartPhase::Verify => "verifying the restarted members".to_owned(),
    }
}

/// Starts a rolling restart of those `members` for which the conditions of `request` hold; no names mean all members with data.
///
/// # Errors
/// A member is unknown or unhealthy, none meets the conditions, or no standby could take over from the primary.
pub fn start(view: &View<'_>, members: &[String], request: &Request) -> Result<Proposal, Refusal> {
    let state = view.state;
    admit(state, Activity::RollingRestart, None)?;
    refuse_in_pause(state)?;
    if request.when.is_some() {
        return Err(refusal!(Invalid, "a rolling restart cannot be scheduled"));
    }
    if let Some(name) = members
        .iter()
        .find(|name| !data_members(state).any(|member| member.0 == **name))
    {
        return Err(refusal!(
            NotFound,
            "{name} is not a member of the cluster, or is a witness"
        ));
    }
    let primary = view
        .holding()
        .ok_or_else(|| refusal!(NotYet, "the cluster has no primary"))?
        .report
        .member();
    let mut remaining = Vec::new();
    let mut not_pending = Vec::new();
    for name in standbys(state)
        .chain([primary])
        .filter(|name| members.is_empty() || members.contains(&name.0))
    {
        let report = view
            .fresh(name)
            .map(|received| &received.report)
            .filter(|report| is_healthy(view, report));
        let Some(postgres) = report.and_then(|report| report.postgres.as_ref()) else {
            return Err(refusal!(
                NotYet,
                "{name} is unreachable or not streaming. Hint: repair or remove it first"
            ));
        };
        let group = if request.fits(postgres) {
            &mut remaining
        } else {
            &mut not_pending
        };
        group.extend(request.selects(postgres).then(|| name.clone()));
    }
    if remaining.is_empty() && not_pending.is_empty() {
        return Err(refusal!("no member meets the restart conditions"));
    }
    check_spare(view)?;
    check_votes(view, &remaining)?;
    check_installations(view, &remaining)?;
    check_limits(view, primary)?;
    let others = || standbys(state).filter_map(|name| state.member(name));
    if remaining.contains(primary) && others().next().is_some() && !others().any(is_promotable) {
        return Err(refusal!(
            "no standby may take over from {primary}. Hint: restart the primary without --rolling, or, \
             to update Matriarch, run `systemctl restart matriarch` on {primary}; both interrupt writes"
        ));
    }
    let restart = RollingRestart {
        phase: RestartPhase::Wait,
        primary: primary.clone(),
        remaining,
        not_pending,
        restarted: Vec::new(),
        timeout_s: request.timeout_s,
    };
    Ok(super::start(
        Work::RollingRestart(restart),
        None,
        state,
        view.wall_ms,
    ))
}

pub(super) fn advance(restart: &RollingRestart, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let state = evidence.view.state;
    if let Some(why) = interruption(restart, state) {
        return Ok(expire(restart, &why));
    }
    let mut next = restart.clone();
    next.remaining.retain(|name| !state.is_removed(name));
    let is_pending =
        |name: &&MemberName| pending_parameter(evidence, name).is_ok_and(|found| found.is_some());
    let is_between_members = matches!(restart.phase, RestartPhase::Wait | RestartPhase::Verify);
    if let Some(late) = restart.not_pending.iter().find(is_pending)
        && is_between_members
    {
        next.not_pending.retain(|name| name != late);
        next.remaining.push(late.clone());
        next.remaining.sort_by_key(|name| *name == restart.primary);
        return Ok(enter(next, RestartPhase::Wait, None));
    }
    match &restart.phase {
        RestartPhase::Wait => return begin_next(next, evidence),
        RestartPhase::Verify => return verify(restart, evidence),
        RestartPhase::Switchover(_) if state.switchover.is_some() => {
            let step = preparation(evidence.view).map_or("the switchover is in progress", |it| &it.step);
            return Err(Waiting(step.to_owned()));
        }
        RestartPhase::Switchover(to) if state.primacy.holder() == Some(to) => next.primary = to.clone(),
        RestartPhase::Switchover(to) => {
            let why = state
                .why_switchover_canceled()
                .map(|why| Message::decode(why).text);
            let why = why.map_or_else(String::new, |why| format!(": {why}"));
            return Ok(expire(
                restart,
                &format!("the switchover to {to} did not complete{why}"),
            ));
        }
        RestartPhase::Restart { member, .. } if state.is_removed(member) => {}
        RestartPhase::Restart { member, started, .. } => {
            if let Some(error) = evidence
                .progress(member)
                .and_then(|progress| progress.error.as_ref())
            {
                return Ok(expire(restart, &format!("could not restart {member}: {error}")));
            }
            let is_restarting = evidence
                .progress(member)
                .is_some_and(|progress| !progress.is_done);
            if start_time(healthy(evidence, member)?).is_none_or(|now| now == started) || is_restarting {
                return Err(Waiting(format!("{member} has not completed its restart")));
            }
            next.remaining.retain(|name| name != member);
            next.restarted.push(member.clone());
        }
    }
    Ok(if next.remaining.is_empty() {
        enter(next, RestartPhase::Verify, None)
    } else {
        enter(next, RestartPhase::Wait, None)
    })
}

/// Why no further member may be restarted: a failover shows that something is wrong, and a pause asks that nothing moves.
fn interruption(restart: &RollingRestart, state: &State) -> Option<String> {
    let (primary, _) = state.primacy.last()?;
    match &restart.phase {
        RestartPhase::Verify => None,
        RestartPhase::Switchover(to) if to == primary => None,
        _ if *primary != restart.primary => Some(format!("the primary changed to {primary} unexpectedly")),
        RestartPhase::Switchover(_) => None,
        _ => state.pause.is_on().then(|| "the cluster was paused".to_owned()),
    }
}

/// Restarts the next member, or moves the primary away from it, once all members concerned are healthy.
fn begin_next(restart: RollingRestart, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    let view = evidence.view;
    let state = evidence.view.state;
    if let Err(why) =
        check_installations(view, &restart.remaining).and_then(|()| check_limits(view, &restart.primary))
    {
        return Ok(expire(&restart, &why.message));
    }
    all_healthy(&restart, evidence)?;
    check_spare(view)?;
    check_votes(view, &restart.remaining)?;
    let Some(member) = restart.remaining.first().cloned() else {
        return Ok(enter(restart, RestartPhase::Verify, None));
    };
    if state.switchover.is_some() || !state.sync.is_settled() {
        return Err(Waiting(
            "the primary or its synchronous standbys are being changed".to_owned(),
        ));
    }
    if member != restart.primary || standbys(state).next().is_none() {
        let started = start_time(evidence.report(&member)?).cloned().unwrap_or_default();
        let replace_binary = is_outdated(view, &member)?;
        return Ok(enter(
            restart,
            RestartPhase::Restart {
                member,
                started,
                replace_binary,
            },
            None,
        ));
    }
    let to = choose_candidate(view, None).map_err(|not_ready| Waiting(not_ready.why))?;
    if !knows_slots(view, &to, evidence.began) {
        return Err(Waiting(format!(
            "{to} has not reported its logical replication slots"
        )));
    }
    let switchover = Switchover {
        from: Some(member),
        // Named, because the promotion of any other member ends the rolling restart.
        to: Some(to.clone()),
        under_way: Some(SwitchoverUnderWay {
            epoch: state.epoch,
            to: to.clone(),
        }),
        ..Switchover::default()
    };
    Ok(enter(
        restart,
        RestartPhase::Switchover(to),
        Some(Act::RequestSwitchover(switchover)),
    ))
}

/// Checks that a restart does not stop the only standby that is left working.
fn check_spare(view: &View<'_>) -> Result<(), Refusal> {
    if let Some(name) = view.settings.drained.keys().next() {
        return Err(refusal!(
            NotYet,
            "{name} is drained. Hint: run `matriarch undrain` first"
        ));
    }
    let works = |name: &&MemberName| {
        view.fresh(name)
            .is_some_and(|received| is_healthy(view, &received.report))
    };
    match standbys(view.state).partition::<Vec<_>, _>(works) {
        (working, broken) if working.len() < 2 && !broken.is_empty() => Err(refusal!(
            NotYet,
            "no standby would be left during the rolling restart, because these members are unreachable \
             or not streaming: {}. Hint: repair or remove them first",
            list(broken)
        )),
        _ => Ok(()),
    }
}

/// Checks that none of these members is known to be unable to start. A standby tests that again before it stops.
fn check_installations(view: &View<'_>, members: &[MemberName]) -> Result<(), Refusal> {
    let capabilities = Capabilities::of(view);
    let failed = members
        .iter()
        .find_map(|name| Some((name, capabilities.why_not_restarted(&view.fresh(name)?.report)?)));
    failed.map_or(Ok(()), |(name, why)| {
        Err(refusal!("{name} is not restarted, because {why}"))
    })
}

/// Checks that the primary does not wait for a restart to lower a limit: no standby could use that value before it.
fn check_limits(view: &View<'_>, primary: &MemberName) -> Result<(), Refusal> {
    let lowered = view
        .holding()
        .and_then(|received| received.report.postgres.as_ref()?.lowered_limit());
    match lowered {
        Some(limit) if standbys(view.state).next().is_some() => Err(refusal!(
            "{limit} must be lowered on the primary before the standbys. Hint: first run `matriarch \
             restart {primary}`"
        )),
        _ => Ok(()),
    }
}

fn is_outdated(view: &View<'_>, name: &MemberName) -> Result<bool, Waiting> {
    view.fresh(name)
        .and_then(|received| received.report.monitoring.is_outdated())
        .ok_or_else(|| Waiting(format!("{name} has not reported which Matriarch binary it runs")))
}

/// Checks that a majority remains while the daemon of one of these members is replaced. A member whose binary is not known yet is
/// checked at its turn.
fn check_votes(view: &View<'_>, members: &[MemberName]) -> Result<(), Refusal> {
    let Some(outdated) = members
        .iter()
        .find(|name| matches!(is_outdated(view, name), Ok(true)))
    else {
        return Ok(());
    };
    let peers = view
        .state
        .members
        .values()
        .filter(|member| !member.info.raft_addr.is_empty());
    let peers: Vec<_> = peers.map(|member| &member.info.name).collect();
    let why = format!("the daemon of {outdated} must be restarted to use the new Matriarch binary");
    match peers.iter().find(|name| view.fresh(name).is_none()) {
        Some(absent) => Err(refusal!(
            NotYet,
            "{why}, which is not safe while {absent} is unreachable. Hint: start it first"
        )),
        None if peers.len() == 2 => Err(refusal!(
            "{why}, which interrupts writes in a cluster of two voters. Hint: add a witness, or run \
             `systemctl restart matriarch` on each node"
        )),
        None => Ok(()),
    }
}

fn verify(restart: &RollingRestart, evidence: &Evidence<'_>) -> Result<Step, Waiting> {
    all_healthy(restart, evidence)?;
    // A member may have noticed the update only after its turn. It gets one more.
    for name in &restart.restarted {
        if evidence.view.state.is_removed(name) || !is_outdated(evidence.view, name)? {
            continue;
        }
        if restart.restarted.iter().filter(|other| *other == name).count() > 1 {
            return Ok(expire(
                restart,
                &format!("{name} still runs the old Matriarch binary"),
            ));
        }
        let again = RollingRestart {
            remaining: vec![name.clone()],
            ..restart.clone()
        };
        return Ok(enter(again, RestartPhase::Wait, None));
    }
    let members = restart.restarted.iter().chain(&restart.not_pending);
    for name in members.filter(|name| !evidence.view.state.is_removed(name)) {
        if let Some(parameter) = pending_parameter(evidence, name)? {
            return Ok(Step::End(ProcedureOutcome::Failed(format!(
                "restarted {}, but {parameter} still requires a restart of {name}. Hint: if you lowered \
                 max_connections or a similar limit, restart the primary first, without --rolling",
                list(&restart.restarted)
            ))));
        }
    }
    Ok(Step::End(ProcedureOutcome::Succeeded(summary(restart))))
}

/// A parameter that requires a restart of this member.
fn pending_parameter<'a>(
    evidence: &'a Evidence<'_>,
    name: &MemberName,
) -> Result<Option<&'a String>, Waiting> {
    let postgres = evidence.report(name)?.postgres.as_ref();
    match postgres.filter(|postgres| !postgres.is_reloading) {
        Some(postgres) => Ok(postgres.pending_restart.first().map(|(parameter, ..)| parameter)),
        None => Err(Waiting(format!("{name} has not reloaded its configuration"))),
    }
}

/// Ends the procedure before all members were restarted.
pub(super) fn expire(restart: &RollingRestart, why: &str) -> Step {
    Step::End(ProcedureOutcome::Failed(format!(
        "{why}; {}. Hint: check `matriarch list`; `matriarch restart --rolling CLUSTER MEMBER...` \
         restarts the remaining members",
        summary(restart)
    )))
}

/// A restart or switchover that has begun completes by itself.
pub(super) fn cancel(restart: &RollingRestart) -> Step {
    Step::End(ProcedureOutcome::Canceled(summary(restart)))
}

/// A restart that a node must carry out.
#[derive(Clone, Copy, Debug)]
pub struct RestartDuty {
    /// The revision at which it was requested, which identifies it.
    pub since: Revision,
    /// The id of the procedure.
    pub id: Revision,
    /// The time allowed for the start, in seconds.
    pub timeout_s: Option<u64>,
    /// Whether the daemon is restarted from the installed binary.
    pub replace_binary: bool,
}

/// The restart that this node must carry out for its server that was started at `started`.
pub fn duty(state: &State, me: &MemberName, started: &str) -> Option<RestartDuty> {
    state.running().find_map(|procedure| {
        let Work::RollingRestart(restart) = &procedure.work else {
            return None;
        };
        let RestartPhase::Restart {
            member,
            started: old,
            replace_binary,
        } = &restart.phase
        else {
            return None;
        };
        let is_calm = state.primacy.held().is_some() && interruption(restart, state).is_none();
        (member == me && old == started && is_calm).then_some(RestartDuty {
            since: procedure.since,
            id: procedure.id,
            timeout_s: restart.timeout_s,
            replace_binary: *replace_binary,
        })
    })
}

fn enter(restart: RollingRestart, phase: RestartPhase, with: Option<Act>) -> Step {
    Step::Continue(Work::RollingRestart(RollingRestart { phase, ..restart }), with)
}

/// Which members were restarted, and which were not.
fn summary(restart: &RollingRestart) -> String {
    let current = match &restart.phase {
        RestartPhase::Restart { member, .. } => Some(member),
        _ => None,
    };
    let untouched = restart.remaining.iter().filter(|name| Some(*name) != current);
    let mut seen = std::collections::BTreeSet::new();
    let groups = [
        (
            "restarted",
            list(restart.restarted.iter().filter(|name| seen.insert(*name))),
        ),
        ("restart not confirmed", list(current)),
        ("not restarted", list(untouched)),
        ("no restart pending", list(&restart.not_pending)),
    ];
    let groups = groups.iter().filter(|(_, names)| !names.is_empty());
    groups
        .map(|(what, names)| format!("{what}: {names}"))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Checks the primary and every member of the procedure. In quorum mode they must also count again, or commits would wait while the
/// next standby is down.
fn all_healthy(restart: &RollingRestart, evidence: &Evidence<'_>) -> Result<(), Waiting> {
    let state = evidence.view.state;
    let members = restart
        .restarted
        .iter()
        .chain(&restart.remaining)
        .chain(state.primacy.holder());
    for name in members.filter(|name| !state.is_removed(name)) {
        let report = healthy(evidence, name)?;
        if should_acknowledge(evidence.view, report)
            && !state.sync.acknowledges(name, report.info.incarnation)
        {
            return Err(Waiting(format!("{name} is not a synchronous standby yet")));
        }
        // A proxy that was down before does not prevent the restart that may repair it.
        let conditions = &report.monitoring.conditions;
        if restart.restarted.contains(name) && conditions.iter().any(|it| it.code == Code::ProxyDown) {
            return Err(Waiting(format!("the proxy of {name} is not running")));
        }
    }
    Ok(())
}

fn healthy<'a>(evidence: &'a Evidence<'_>, name: &MemberName) -> Result<&'a Report, Waiting> {
    let report = Some(evidence.report(name)?).filter(|report| is_healthy(evidence.view, report));
    report.ok_or_else(|| Waiting(format!("{name} is not running or not streaming")))
}

fn start_time(report: &Report) -> Option<&String> {
    report.postgres.as_ref()?.postmaster_start_time.as_ref()
}
