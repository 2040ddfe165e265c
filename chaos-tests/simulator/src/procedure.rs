//! The generic test of procedures. A [`Case`] runs one [`Script`] of an operator, and disturbs it when its n-th phase begins.
//!
//! Phases are counted as they are agreed, not listed, so a new phase is tested without a change here. A new procedure needs a script,
//! and a check of its outcome in [`is_true`].

use super::events::Event;
use super::faults::{Fault, FaultTarget};
use super::operator;
use super::random::SeededRng;
use super::site::SETTING;
use super::world::World;
use matriarch_core::cluster::{
    Act, Procedure, ProcedureOutcome, RestartPhase, RestoreMode, RestorePhase, Revision, SiteSwitch, State,
    UpgradePhase, UpgradeRequest, Work,
};
use matriarch_core::procedure::restart_request::Request;
use matriarch_core::procedure::{self, rolling_restart, site_switch};
use std::collections::BTreeMap;

/// What an operator does. Each request is repeated until it is admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Script {
    /// Restarts all members.
    RollingRestart,
    /// Demotes the cluster, and promotes it again.
    SiteSwitch,
    /// Starts an upgrade, cuts over or rolls back so many times, and finishes it.
    Upgrade(u64),
    /// Upgrades in place.
    InPlace,
    /// Restores the cluster to the middle of its WAL; then rolls that back, or finishes.
    Restore(RestoreMode, bool),
}

/// What happens when a phase begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// This node loses power.
    Crash(usize),
    /// Its daemon is killed.
    KillDaemon(usize),
    /// It is cut off.
    Isolate(usize),
    /// The procedure is canceled.
    Cancel,
    /// The cluster is paused for a while.
    Pause,
    /// This node's PostgreSQL is restarted by an operator.
    Restart(usize),
    /// A switchover is requested, at once or in so many milliseconds.
    Switchover(Option<u64>),
    /// The next job of a restore fails.
    FailJob,
    /// Another operator begins.
    Run(Script),
}

/// One run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    /// What the operator does.
    pub script: Script,
    /// The index of a phase, and what happens then.
    pub at: Option<(usize, Disturbance)>,
}

impl Script {
    /// One script for each path through a procedure.
    pub const ALL: [Self; 7] = [
        Self::RollingRestart,
        Self::SiteSwitch,
        Self::Upgrade(1),
        Self::Upgrade(2),
        Self::InPlace,
        Self::Restore(RestoreMode::Cluster, true),
        Self::Restore(RestoreMode::InPlace, false),
    ];
}

impl Disturbance {
    /// Every failure of every node, and every other request.
    pub fn all() -> Vec<Self> {
        let failures = (0..3).flat_map(|n| {
            [
                Self::Crash(n),
                Self::KillDaemon(n),
                Self::Isolate(n),
                Self::Restart(n),
            ]
        });
        let requests = [
            Self::Cancel,
            Self::Pause,
            Self::FailJob,
            Self::Switchover(None),
            Self::Switchover(Some(3_000)),
        ];
        let scripts = Script::ALL
            .into_iter()
            .filter(|script| !matches!(script, Script::Upgrade(2) | Script::Restore(_, true)));
        failures.chain(requests).chain(scripts.map(Self::Run)).collect()
    }
}

impl Case {
    pub(super) fn random(rng: &mut SeededRng) -> Self {
        let script = Script::ALL[rng.below(Script::ALL.len())];
        let all = Disturbance::all();
        Self {
            script,
            at: Some((rng.below(10), all[rng.below(all.len())])),
        }
    }
}

/// The simulation's record of procedures.
#[derive(Default)]
pub struct Watch {
    trap: Option<(usize, Disturbance)>,
    /// The phases and outcomes in the order in which they were agreed.
    pub phases: Vec<String>,
    /// Scripts that have not ended.
    scripts: usize,
    /// How often another major version has taken over.
    pub cutovers: u64,
    /// Each node's postmaster at the start of a procedure.
    postmasters: BTreeMap<Revision, Vec<u64>>,
}

/// Begins a case.
pub fn begin(world: &mut World, case: Case) {
    world.procedures.trap = case.at;
    run(world, case.script);
}

fn run(world: &mut World, script: Script) {
    world.procedures.scripts += 1;
    // Every other node also has a new binary.
    for node in world.nodes.iter_mut().step_by(2) {
        node.is_outdated |= script == Script::RollingRestart;
    }
    world.after(1, Event::Operate(script, world.agreed().revision));
}

/// The next request of a script that began at revision `since`.
pub fn operate(world: &mut World, script: Script, since: Revision) {
    let state = world.agreed().clone();
    let is_own = |procedure: &&Procedure| {
        procedure.id > since
            && match &procedure.work {
                Work::RollingRestart(_) => script == Script::RollingRestart,
                Work::SiteSwitch(_) => script == Script::SiteSwitch,
                Work::Upgrade(_) => matches!(script, Script::Upgrade(_) | Script::InPlace),
                Work::Restore(restore) => {
                    matches!(script, Script::Restore(mode, _) if mode == restore.plan.mode)
                }
                Work::Backup(_) => false,
            }
    };
    let own = state.procedures.iter().rfind(is_own);
    let to = world.nodes[FaultTarget::Primary.node(world)].pg.system.1 + 1;
    match (script, own) {
        (Script::SiteSwitch, _) if state.config.contains(SETTING) => {
            operator::request(world, |view| {
                site_switch::promote(
                    view,
                    site_switch::Permit::Lost(matriarch_core::cluster::Moment(0)),
                    view.state.config.replace(SETTING, ""),
                )
            });
        }
        (_, Some(procedure)) if procedure.outcome.is_some() => return world.procedures.scripts -= 1,
        (Script::Upgrade(cutovers), Some(_)) => match state
            .upgrade()
            .filter(|upgrade| upgrade.phase == UpgradePhase::Ready || has_no_rollback(world))
        {
            Some(upgrade) if world.procedures.cutovers < cutovers && !has_no_rollback(world) => {
                operator::upgrade(
                    world,
                    &UpgradeRequest::Cutover {
                        accepted_tables: Vec::new(),
                        rollback: upgrade.is_cut_over(),
                    },
                )
            }
            Some(_) => operator::upgrade(world, &UpgradeRequest::Finish),
            None => {}
        },
        (Script::Restore(mode, rolls_back), _) => {
            let restore = state
                .restores()
                .find(|(procedure, _)| own.is_some_and(|own| own.id == procedure.id));
            super::restore::operate(world, restore.map(|(_, restore)| restore), mode, rolls_back);
        }
        (_, Some(_)) => {}
        (Script::RollingRestart, None) => operator::request(world, |view| {
            rolling_restart::start(view, &[], &Request::default())
        }),
        (Script::SiteSwitch, None) => operator::request(world, |view| {
            let config = view.state.config.clone() + SETTING;
            let ttl_ms = view.state.ttl_ms;
            site_switch::demote(
                view.state,
                Act::Configure {
                    config,
                    ttl_ms,
                    paused: view.state.pause.is_on(),
                },
                0,
            )
        }),
        (_, None) => operator::upgrade(
            world,
            &UpgradeRequest::Start {
                consents: None,
                to,
                port: None,
                in_place: script == Script::InPlace,
            },
        ),
    }
    world.soon(100, 400, Event::Operate(script, since));
}

fn has_no_rollback(world: &World) -> bool {
    world
        .agreed()
        .upgrade()
        .is_some_and(|upgrade| upgrade.is_cut_over() && !upgrade.is_in_place())
        && world.nodes[FaultTarget::Primary.node(world)].target.is_none()
}

/// P5: every procedure has ended or waits for an operator, and no target instance is left without an upgrade.
pub fn has_recovered(world: &World) -> bool {
    let state = world.agreed();
    let waits = |procedure: &Procedure| match &procedure.work {
        Work::Upgrade(upgrade) => upgrade.phase == UpgradePhase::Ready || has_no_rollback(world),
        _ => false,
    };
    let is_clean = state.upgrade().is_some() || world.nodes.iter().all(|node| node.target.is_none());
    world.procedures.scripts == 0 && state.running().all(waits) && is_clean
}

/// Checks a change of the state when it is first applied, and triggers the pending disturbance.
pub fn check_agreed(world: &mut World, before: &State, state: &State) {
    world.procedures.cutovers += u64::from(before.system_id != state.system_id);
    super::restore::check_agreed(world, before, state);
    if let Some(what) = overlap(state) {
        world.break_promise(format!("P10: {what} run at the same time"));
    }
    let known = |procedure: &&Procedure| {
        before
            .procedures
            .iter()
            .any(|old| (old.since, &old.outcome) == (procedure.since, &procedure.outcome))
    };
    let Some(changed) = state.procedures.iter().find(|procedure| !known(procedure)) else {
        return;
    };
    let postmasters = world.nodes.iter().map(|node| node.pg.pm).collect();
    world
        .procedures
        .postmasters
        .entry(changed.id)
        .or_insert(postmasters);
    if let Some(outcome) = &changed.outcome {
        if !is_true(world, state, changed, outcome) {
            world.break_promise(format!(
                "P10: procedure {} has not ended as it says: {outcome:?}",
                changed.id
            ));
        }
        let word = format!("{outcome:?}")
            .split('(')
            .next()
            .unwrap_or_default()
            .to_owned();
        return world.procedures.phases.push(word);
    }
    let index = world.procedures.phases.len();
    world
        .procedures
        .phases
        .push(procedure::phase(&changed.work).name.to_owned());
    let Some((_, disturbance)) = world.procedures.trap.take_if(|(at, _)| *at <= index) else {
        return;
    };
    let ms = [60, 700, 4_000][world.rng.below(3)];
    let fault = match disturbance {
        Disturbance::Crash(n) => Fault::CrashNode(FaultTarget::Node(n), ms),
        Disturbance::KillDaemon(n) => Fault::CrashDaemon(FaultTarget::Node(n), ms),
        Disturbance::Isolate(n) => Fault::Isolate(FaultTarget::Node(n), ms),
        Disturbance::Cancel => Fault::Cancel(changed.id),
        Disturbance::Pause => Fault::Pause(ms),
        Disturbance::Restart(n) => Fault::Restart(FaultTarget::Node(n)),
        Disturbance::Switchover(None) => Fault::Switchover(None),
        Disturbance::Switchover(Some(in_ms)) => Fault::Schedule(None, in_ms),
        Disturbance::FailJob => return world.repository.fails_next_job = true,
        Disturbance::Run(script) => return run(world, script),
    };
    world.soon(0, 30, Event::Fault(fault));
}

/// What must not overlap, stated without the product's table: at most one thing stops or moves the primary.
fn overlap(state: &State) -> Option<String> {
    let mut moving = Vec::new();
    let mut has_switchover = state
        .switchover
        .as_ref()
        .is_some_and(|switchover| !switchover.failover);
    for procedure in state.running() {
        match &procedure.work {
            Work::Upgrade(upgrade)
                if !matches!(upgrade.phase, UpgradePhase::Cutover(_) | UpgradePhase::Exchange) =>
            {
                continue;
            }
            Work::Restore(restore)
                if !matches!(
                    restore.phase,
                    RestorePhase::Seal | RestorePhase::Cutover(_) | RestorePhase::Exchange
                ) =>
            {
                continue;
            }
            Work::RollingRestart(restart) => {
                has_switchover &= !matches!(restart.phase, RestartPhase::Switchover(_))
            }
            _ => {}
        }
        moving.push(procedure::kind(&procedure.work));
    }
    if state.pause.is_on() && (moving.contains(&"upgrade") || moving.contains(&"restore")) {
        moving.push("pause");
    }
    moving.extend(has_switchover.then_some("switchover"));
    if state.upgrade().is_some() && state.config.contains(SETTING) {
        moving.extend(["upgrade", "standby cluster"]);
    }
    (moving.len() > 1).then(|| moving.join(" and "))
}

/// Whether a recorded outcome matches what has happened.
fn is_true(world: &World, state: &State, procedure: &Procedure, outcome: &ProcedureOutcome) -> bool {
    let has_succeeded = matches!(outcome, ProcedureOutcome::Succeeded(_));
    let mut members = world.nodes.iter().enumerate().filter(|(_, node)| {
        !node.witness && state.member(&node.name).is_some() && !state.is_removed(&node.name)
    });
    match &procedure.work {
        _ if matches!(outcome, ProcedureOutcome::Unverified(_)) => true,
        Work::Backup(_) => true,
        Work::Restore(restore) => {
            let cutovers = state.timelines.iter().filter(|promotion| {
                promotion.rule == "restore"
                    && state
                        .events
                        .iter()
                        .any(|event| event.epoch == promotion.epoch && event.revision > procedure.id.0)
            });
            has_succeeded == (cutovers.count() == 1)
                && (has_succeeded || restore.is_rollback == restore.replaced.is_some())
        }
        Work::RollingRestart(_) => {
            !has_succeeded
                || members.all(|(n, node)| node.pg.pm != world.procedures.postmasters[&procedure.id][n])
        }
        Work::SiteSwitch(switch) => {
            has_succeeded && state.primacy.is_standby() == matches!(switch, SiteSwitch::VerifyStandby)
        }
        Work::Upgrade(upgrade) => {
            let mut current = world
                .nodes
                .iter()
                .filter(|node| Some(node.pg.system.0) == state.system_id);
            let is_clean = matches!(outcome, ProcedureOutcome::Failed(_))
                || members.all(|(_, node)| node.target.is_none());
            has_succeeded == upgrade.is_cut_over()
                && current.any(|node| node.pg.system.1 == upgrade.serving)
                && is_clean
        }
    }
}
