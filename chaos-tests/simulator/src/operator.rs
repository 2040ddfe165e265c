//! Operators' requests (switchovers, failovers, pauses, changes of the ttl), and the checks of their results.

use super::events::Event;
use super::faults::{Fault, FaultTarget};
use super::leader;
use super::node::place;
use super::postgres::Proc;
use super::world::World;
use matriarch_core::cluster::{
    Act, Command, NodeRequest, Refusal, State, SwitchoverRequest, UpgradeRequest, Vote,
};
use matriarch_core::decide::view::View;
use matriarch_core::leader::reports::Agreed;
use matriarch_core::procedure::overlap::{Activity, admit};
use matriarch_core::procedure::{self, Proposal};
use std::rc::Rc;
use std::sync::Arc;

/// No scheduled operation starts later than this after its time: one and a half `loop_wait`, and a proposal.
const LATE_MS: u64 = 21_000;
/// By then every leader that can promote a member has received a changed tag.
const TAG_KNOWN_US: u64 = 11_500_000;
/// Interval at which an operator retries.
const RETRY_MS: u64 = 200;

/// The time of a run, which begins in 1970, as an operator types it.
fn iso(ms: u64) -> String {
    let minutes = ms / 60_000;
    let seconds = ms / 1_000 % 60;
    let hours = minutes / 60;
    let minutes = minutes % 60;
    format!(
        "1970-01-01T{hours:02}:{minutes:02}:{seconds:02}.{:03}+00:00",
        ms % 1_000
    )
}

/// Proposes the decided change; it is rejected if another change is committed first.
pub fn propose(world: &mut World, act: impl FnOnce(&mut World, usize, &Arc<State>) -> Option<Act>) {
    let leader = FaultTarget::Leader.node(world);
    let node = &world.nodes[leader];
    if node.daemon.is_none() {
        return;
    }
    let Some(term) = node.raft.lead(world.now, true) else {
        return;
    };
    let state = node.state.clone();
    let Some(act) = act(world, leader, &state) else {
        return;
    };
    let rule = match &act {
        Act::Bootstrap { .. } => "bootstrap",
        _ if state.system_id.is_none() => return,
        Act::RequestSwitchover(switchover) => switchover.word(),
        Act::RemoveMember { .. } => "member-remove",
        Act::Readmit { .. } => "member-add",
        Act::Procedure { record, .. } => procedure::kind(&record.work),
        _ => "configure",
    };
    let command = Command {
        expected: Some(state.revision),
        vote: Vote {
            term,
            node: leader as u64 + 1,
        },
        rule: rule.to_owned(),
        reason: String::new(),
        write_pauses: Vec::new(),
        had_weak_commits: false,
        is_drill: false,
        at_ms: 0,
        act,
    };
    if let Some((_, _, out)) = world.nodes[leader].raft.propose(Rc::new(command), world.now) {
        world.send_raft(leader, out);
        leader::after_raft(world, leader);
    }
}

/// Requests a switchover, at once or after this many milliseconds.
pub fn switchover(world: &mut World, to: Option<FaultTarget>, in_ms: Option<u64>) {
    let candidate = to.map(|who| world.nodes[who.node(world)].name.0.clone());
    let holder = world.agreed().primacy.last().map(|(holder, _)| holder.0.clone());
    ask(
        world,
        SwitchoverRequest {
            failover: false,
            leader: holder,
            candidate,
            scheduled_at: in_ms.map(|in_ms| iso(world.now / 1_000 + in_ms)),
            accept_data_loss: false,
        },
    );
}

/// Accepts data loss only while the primary's machine is down, and names a candidate whose machine runs.
pub fn accept_loss(world: &mut World, to: FaultTarget) {
    let lost = FaultTarget::Primary.node(world);
    let first = to.node(world);
    let count = world.nodes.len();
    let mut others = (first..first + count).map(|n| n % count);
    let fit = |n: &usize| *n != lost && world.nodes[*n].up && !world.nodes[*n].witness;
    if !world.nodes[lost].up
        && let Some(to) = others.find(fit)
    {
        failover(world, FaultTarget::Node(to), true);
    }
}

/// During a pause, accepting data loss also confirms that the primary is down; simulated operators never confirm that falsely.
pub fn failover(world: &mut World, to: FaultTarget, accept_data_loss: bool) {
    let primary = &world.nodes[FaultTarget::Primary.node(world)];
    if accept_data_loss && world.agreed().pause.is_unbounded() && primary.pg.proc != Proc::Down {
        return;
    }
    let candidate = Some(world.nodes[to.node(world)].name.0.clone());
    ask(
        world,
        SwitchoverRequest {
            failover: true,
            leader: None,
            candidate,
            scheduled_at: None,
            accept_data_loss,
        },
    );
}

/// Sends a request to one node, as soon as its daemon runs.
pub fn request_of_node(world: &mut World, who: FaultTarget, request: NodeRequest) {
    let n = who.node(world);
    if let Some(run) = world.daemon(n).map(|daemon| daemon.run) {
        world.after(1_000, Event::Requested(n, run, request));
    }
}

pub fn unschedule(world: &mut World) {
    propose(world, |_, _, state| {
        let switchover = state.switchover.as_ref()?;
        switchover.under_way.is_none().then_some(Act::CancelSwitchover {
            asked: switchover.asked,
        })
    });
}

/// Evaluates a function on the leader's view.
pub fn evaluate<T>(world: &World, leader: usize, evaluate: impl FnOnce(&View<'_>) -> T) -> Option<T> {
    let node = &world.nodes[leader];
    let agreed = Agreed {
        state: &node.state,
        settings: &node.settings,
        partners: &world.partners(&node.state),
    };
    node.daemon
        .as_ref()?
        .member_reports
        .look(&agreed, world.moment(leader), world.now / 1_000, evaluate)
}

/// A step of a major upgrade reaches the leader.
pub fn upgrade(world: &mut World, step: &UpgradeRequest) {
    request(world, |view| procedure::upgrade::request(view, step));
}

/// A request that concerns a procedure reaches the leader.
pub fn request(world: &mut World, decide: impl FnOnce(&View<'_>) -> Result<Proposal, Refusal>) {
    propose(world, |world, leader, _| {
        let decided = evaluate(world, leader, decide)?;
        world.log(|| {
            format!(
                "{leader}: request: {:?}",
                decided.as_ref().map(|proposal| &proposal.reason)
            )
        });
        decided.ok().map(|proposal| proposal.act)
    });
}

fn ask(world: &mut World, wanted: SwitchoverRequest) {
    propose(world, |world, leader, _| {
        let decision = evaluate(world, leader, |view| {
            matriarch_core::leader::switchover::check_request(view, &wanted)
        })?;
        match decision {
            Ok(switchover) => {
                world.oracle.switchovers += 1;
                Some(Act::RequestSwitchover(switchover))
            }
            Err(refused) => {
                world.log(|| format!("{leader}: refuses {wanted:?}: {}", refused.message));
                None
            }
        }
    });
}

fn configure(world: &mut World, paused: bool, ttl_ms: Option<u64>) {
    propose(world, |_, _, state| {
        if paused && !state.pause.is_on() {
            admit(state, Activity::Pause, None).ok()?;
        }
        let ttl_ms = ttl_ms.unwrap_or(state.ttl_ms);
        Some(Act::Configure {
            paused,
            config: super::with_ttl(&state.config, ttl_ms),
            ttl_ms,
        })
    });
}

pub fn configure_ttl(world: &mut World, ttl_ms: u64) {
    let paused = world.agreed().pause.is_on();
    configure(world, paused, Some(ttl_ms));
}

pub fn pause(world: &mut World) {
    configure(world, true, None);
}

/// Requests the end of the pause until it is agreed, even if the outcome of the pause's own proposal is still unknown.
pub fn resume(world: &mut World) {
    let pauses = |act: &Act| matches!(act, Act::Configure { paused: true, .. });
    if !world.agreed().pause.is_on() && !is_under_way(world, pauses) {
        return;
    }
    configure(world, false, None);
    world.soon(RETRY_MS, RETRY_MS + 1, Event::Fault(Fault::Resume));
}

/// Some voter's log has this act, which that voter has not applied yet: it may still be agreed.
pub fn is_under_way(world: &World, act: impl Fn(&Act) -> bool) -> bool {
    world.nodes.iter().any(|node| {
        let mut open = node.raft.log.iter().skip(node.raft.applied);
        open.any(|entry| entry.command.as_ref().is_some_and(|command| act(&command.act)))
    })
}

/// P5: every operator's request has ended, and the cluster serves clients.
pub fn check_settled(world: &mut World) {
    if let Some(switchover) = &world.agreed().switchover {
        let what = format!(
            "P5: a {} asked for in calm is not over: {switchover:?}",
            switchover.word()
        );
        return world.break_promise(what);
    }
    if world.oracle.gate_answer_at + 1_000_000 < world.now {
        world.break_promise("P5: nobody serves after what was asked for in calm".to_owned());
    }
}

/// P7: during a pause, a server is started, stopped, rewound or cloned only at an operator's request.
pub fn check_not_paused(world: &mut World, n: usize, what: &str) {
    let node = &world.nodes[n];
    if node.state.pause.is_on() && node.excused.is_none() {
        world.break_promise(format!("P7: {n} {what} in a pause"));
    }
}

/// P7: during a pause, the primary changes only at an operator's request, or if the change had already begun.
pub fn check_unmoved(world: &mut World, n: usize, before: &State, command: &Command) {
    let moves = matches!(
        command.act,
        Act::Promote { .. } | Act::Restart { .. } | Act::Fence { .. } | Act::Elect { .. }
    );
    let is_requested = before
        .switchover
        .as_ref()
        .is_some_and(|switchover| switchover.under_way.is_some());
    let under_way = before.primacy.fencing().is_some()
        || ["restart-requested", "standby-cluster"].contains(&command.rule.as_str());
    if moves && before.pause.is_on() && !is_requested && !under_way {
        world.break_promise(format!("P7: {n} applied {:?} in a pause", command.act));
    }
}

/// Checks a command against the operators' requests when it is first applied.
pub fn check_requested(world: &mut World, n: usize, before: &State, command: &Command) {
    if world.agreed().revision != before.revision {
        return;
    }
    match &command.act {
        Act::BeginSwitchover { .. } => check_begun(world, n, before),
        Act::Promote { member, epoch, .. } | Act::Elect { member, epoch, .. } => {
            let lossy = before
                .switchover
                .as_ref()
                .is_some_and(|switchover| switchover.accept_loss);
            if lossy && command.rule == "manual-failover" {
                world.oracle.may_lose(*epoch);
            }
            let to = place(before, member);
            let tagged = world.oracle.tagged_since[to].is_some_and(|since| world.now > since + TAG_KNOWN_US);
            if tagged {
                world.break_promise(format!(
                    "P3: {n} makes {to} primary, which is never to be promoted"
                ));
            }
            if before.is_removed(member) {
                world.break_promise(format!("P3: {n} makes {to} primary, which is taken out"));
            }
        }
        _ => {}
    }
}

/// P5: a scheduled operation starts at its time. P7: it does not start during a pause.
fn check_begun(world: &mut World, n: usize, before: &State) {
    world.oracle.scheduled += 1;
    let at = before
        .switchover
        .as_ref()
        .and_then(|switchover| switchover.at.as_ref());
    let at_ms = at.map_or(0, |at| at.ms);
    let now_ms = world.now / 1_000;
    if now_ms < at_ms || now_ms > at_ms + LATE_MS {
        world.break_promise(format!(
            "P5: {n} begins at {now_ms} ms what is scheduled for {at_ms} ms"
        ));
    }
    if before.pause.is_on() {
        world.break_promise(format!("P7: {n} begins a scheduled switchover in a pause"));
    }
}
