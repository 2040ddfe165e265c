//! Carries out operators' requests to this node: a restart of PostgreSQL, at once or scheduled, and a new copy of the data.

use super::Core;
use super::action::Action;
use super::data::DataDirStatus;
use super::failsafe;
use super::observation::Observation;
use super::operation::{Operation, Slot};
use super::requests::Again;
use crate::cluster::{Epoch, EpochClaim, Failure, MemberProgress, NodeOrder, OrderResponse, OrderStatus};
use crate::decide::duty::{Data, Process};
use crate::procedure::restart_request::Request;
use crate::procedure::rolling_restart;

/// Starts what is requested, or answers at once why not.
pub(super) fn obey(core: &mut Core, order: &NodeOrder, ticket: u64, seen: &Observation) {
    let done = match order {
        NodeOrder::Restart { request } => match ask_restart(core, request, ticket, seen) {
            Some(done) => done,
            None => return,
        },
        NodeOrder::CancelRestart => core.requests.cancel(),
        NodeOrder::Reinitialize { force, from_leader } => reinitialize(core, *force, *from_leader, seen),
        NodeOrder::KeepPrimary {
            primary,
            epoch,
            ttl_ms,
            position,
        } => failsafe::promise(core, primary, (*epoch, *position), *ttl_ms, seen),
        // These concern the node file and the configuration only.
        NodeOrder::Vet { .. }
        | NodeOrder::Reload
        | NodeOrder::CheckUpgrade { .. }
        | NodeOrder::ReadDifference { .. }
        | NodeOrder::CompareVersions => {
            OrderResponse::text(OrderStatus::Failed, "not a request to the node's core")
        }
    };
    core.actions.push(Action::Answer {
        ticket,
        done,
        runs: false,
    });
}

/// Restarts PostgreSQL at once, which is answered later, or schedules it, or answers why not.
fn ask_restart(core: &mut Core, request: &str, ticket: u64, seen: &Observation) -> Option<OrderResponse> {
    let request = match Request::read(request, seen.wall_ms) {
        Ok(request) => request,
        Err(refusal) => return Some(refusal.into()),
    };
    if request.when.is_some() {
        let shown = request.shown.clone();
        let started = started(seen).cloned();
        let done = core.requests.schedule(request, started, seen.settings.paused);
        if done.status == OrderStatus::Accepted {
            core.actions
                .info(format!("a restart of PostgreSQL is scheduled: {shown}"));
        }
        return Some(done);
    }
    if let Some(why) = why_no_restart(core, &request, seen) {
        return Some(OrderResponse::text(OrderStatus::Unavailable, why));
    }
    begin_restart(core, request.timeout_s, Some(ticket), seen);
    None
}

/// When the running server was started.
fn started(seen: &Observation) -> Option<&String> {
    seen.probe().map(|probe| &probe.start_time)
}

fn why_no_restart(core: &Core, request: &Request, seen: &Observation) -> Option<String> {
    let postgres = core.told.report.postgres.as_ref();
    if !postgres.is_some_and(|postgres| request.fits(postgres)) {
        return Some("restart conditions are not satisfied".to_owned());
    }
    if let Some(action) = busy(core) {
        return Some(format!("{action} already in progress"));
    }
    match core.process(seen) {
        Process::Up(Some(_)) => None,
        Process::Down if rests_in_pause(core, seen) => None,
        _ => Some("postgres is still starting".to_owned()),
    }
}

/// Whether PostgreSQL is down and stays so, which happens only during a pause.
fn rests_in_pause(core: &Core, seen: &Observation) -> bool {
    seen.state.pause.is_on() && (!seen.is_holder() || epoch_over(core, seen).is_some())
}

/// The epoch that is agreed for this node and has ended here.
fn epoch_over(core: &Core, seen: &Observation) -> Option<Epoch> {
    let (_, epoch) = seen.state.primacy.held()?;
    (seen.is_holder() && core.server.has_ended(epoch)).then_some(epoch)
}

/// The running operation that must not be disturbed.
fn busy(core: &Core) -> Option<&'static str> {
    if core.requests.again.is_some() {
        return Some("restart");
    }
    match core.under_way.main()? {
        Operation::Clone { .. } if core.requests.fresh_copy => Some("reinitialize"),
        Operation::Clone { .. } | Operation::Bootstrap { .. } | Operation::Adopt { .. } => Some("bootstrap"),
        Operation::Rewind { .. } => Some("pg_rewind"),
        Operation::Promote { .. } => Some("promote"),
        Operation::Restart { .. } => Some("restart"),
        _ => None,
    }
}

fn begin_restart(core: &mut Core, timeout_s: Option<u64>, ticket: Option<u64>, seen: &Observation) {
    core.actions.info("an operator asks for a restart of PostgreSQL");
    core.server.prepared = None;
    core.callbacks.expect_stop(true);
    // A primary that a pause has left down starts in its next epoch, as after any other stop.
    let down = core.process(seen) == Process::Down;
    let start_s = timeout_s.unwrap_or(seen.settings.primary_start_timeout_s);
    let mut again = Again::new(ticket, timeout_s, start_s, seen.now);
    again.ending = epoch_over(core, seen).filter(|_| down);
    again.only_start = down && again.ending.is_none();
    if again.only_start {
        core.finish_in_pause();
    }
    core.requests.again = Some(again);
}

/// Answers a completed restart, and starts one that is due: by a schedule, or in a rolling restart.
pub(super) fn look(core: &mut Core, seen: &Observation) {
    let timeline = seen.probe().and_then(|probe| probe.timeline);
    let is_agreed = !core.requests.fresh_copy && timeline.is_some() && timeline == seen.state.timeline();
    let is_rebuilt = is_agreed
        && seen
            .remote
            .as_ref()
            .is_none_or(|remote| Some(remote.end.timeline) == timeline);
    if core.caught_up && (seen.elsewhere().is_none() || is_rebuilt) {
        core.requests.rebuilds = false;
        core.record(|facts| facts.rebuilds = false);
    }
    if let Some(again) = &core.requests.again {
        let (server, ending) = (&core.server, again.ending);
        let served = server.is_primary() && core.is_serving() && core.gate_is_open(seen);
        let back = ending.is_some_and(|ending| server.promoted_in > Some(ending));
        let lost = ending.is_some() && !seen.is_holder();
        let failed = ending.is_some_and(|ending| server.has_ended(ending.next()));
        let dropped = again.begun && !matches!(core.under_way.main(), Some(Operation::RestartStandby { .. }));
        let started = again.only_start && matches!(core.process(seen), Process::Up(Some(_)));
        if started || back && served {
            restarted(core, None);
        } else if lost || failed || dropped || seen.now >= again.until {
            let why = core.server.trouble.clone();
            restarted(core, Some(why.unwrap_or_default()));
        }
    }
    let owed =
        started(seen).and_then(|started| rolling_restart::duty(&seen.state, &seen.config.name, started));
    if let Some((id, timeout_s)) = owed
        && core.caught_up
        && core.requests.rolling.as_ref().is_none_or(|(last, _)| *last != id)
        && why_no_restart(core, &Request::default(), seen).is_none()
    {
        core.requests.rolling = Some((id, MemberProgress::default()));
        begin_restart(core, timeout_s, None, seen);
    }
    let window_ms = seen.settings.loop_wait_s.saturating_mul(1_500);
    let Some((request, why_not)) = core.requests.due(seen.wall_ms, started(seen), window_ms) else {
        return;
    };
    let paused = seen.settings.paused.then_some("the cluster is paused");
    let why_not = why_not.or(paused).map(str::to_owned);
    match why_not.or_else(|| why_no_restart(core, &request, seen)) {
        Some(why) => core
            .actions
            .warn(format!("the scheduled restart is forgotten: {why}")),
        None => begin_restart(core, request.timeout_s, None, seen),
    }
}

/// Answers the restart in progress, which has failed if there is an `error`. Success is reported only when every node can know that the server runs, because the
/// client will list the members next.
pub(super) fn restarted(core: &mut Core, error: Option<String>) {
    let Some(again) = core.requests.again.take() else {
        return;
    };
    let runs = error.is_none();
    let done = match error {
        None => OrderResponse::text(OrderStatus::Done, "restarted successfully"),
        Some(why) if why.is_empty() => OrderResponse::text(OrderStatus::RestartFailed, "restart failed"),
        Some(why) => OrderResponse::text(OrderStatus::RestartFailed, format!("restart failed: {why}")),
    };
    if let Some((_, progress)) = core
        .requests
        .rolling
        .as_mut()
        .filter(|(_, progress)| !progress.is_done)
    {
        (progress.is_done, progress.error) = (true, (!runs).then(|| Failure::permanent(&done.text)));
    }
    core.actions.info(done.text.clone());
    if let Some(ticket) = again.ticket {
        core.actions.push(Action::Answer { ticket, done, runs });
    }
}

/// Replaces the data of a replica by a new copy.
fn reinitialize(core: &mut Core, force: bool, from_leader: bool, seen: &Observation) -> OrderResponse {
    let why = if !has_source(seen) {
        Some("Cluster has no leader, can not reinitialize".to_owned())
    } else if seen.is_holder() && seen.elsewhere().is_none() {
        Some("I am the leader, can not reinitialize".to_owned())
    } else if !seen.has_postgres() {
        Some("a witness holds no data".to_owned())
    } else if core.data.foreign.is_some() {
        core.data.foreign.clone()
    } else {
        let action = busy(core).filter(|_| !force);
        action.map(|action| format!("{action} already in progress"))
    };
    if let Some(why) = why {
        return OrderResponse::text(OrderStatus::Unavailable, why);
    }
    core.actions.info("an operator asks for a new copy of the data");
    if core.under_way.main().is_some_and(Operation::may_abort) {
        core.abort(Slot::Main);
    }
    restarted(core, Some("a new copy of the data was asked for".to_owned()));
    core.retries.forget_clones();
    core.requests.fresh_copy = true;
    core.requests.rebuilds = seen.elsewhere().is_some();
    core.requests.from_leader = from_leader;
    condemn(core);
    OrderResponse::text(OrderStatus::Done, "reinitialize started")
}

/// Whether a primary is known to run. The agreed one may have been dead for long: in a pause, or while no election is provable.
fn has_source(seen: &Observation) -> bool {
    seen.is_holder()
        || seen.holder_report().is_some_and(|(holder, age_ms, held)| {
            let has_ended =
                matches!(holder.report.epoch_claim, EpochClaim::Ended { epoch, .. } if epoch == held);
            age_ms < seen.state.ttl_ms && !has_ended
        })
}

/// Gives the data up for the copy that an operator has asked for.
pub(super) fn condemn(core: &mut Core) {
    if core.requests.fresh_copy {
        core.data.data = Data::Broken("an operator asked for a new copy".to_owned());
    }
}

/// Keeps data that was given up for a new copy, but is whole yet, if there is no primary any more to copy from: it may be the
/// best that is left.
pub(super) fn spare(core: &mut Core, seen: &Observation) {
    let is_whole = core.ledger.doing.is_none() && core.under_way.is_idle();
    if core.requests.fresh_copy && is_whole && !has_source(seen) {
        core.requests.fresh_copy = false;
        core.data = DataDirStatus::default();
        core.actions
            .warn("reinitialization canceled: no primary is reachable, and this data may be needed. Hint: repeat it when one is running");
    }
}
