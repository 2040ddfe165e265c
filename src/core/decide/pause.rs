//! Maintenance mode (`pause`): no automatic action, and how it ends.
//!
//! Safety rests on `View::failover_at`, which is never reached while the primary may have no deadline (`cluster/pause.rs`). The
//! rule `paused` also prevents safe automatic actions, because an operator works on the servers. Operators' requests precede it
//! in the table, and an epoch whose fence is committed is always completed.

use super::fence;
use super::rules::{Verdict, propose, wait};
use super::view::View;
use crate::cluster::{Act, Pause};

/// The primary has a deadline again, its epoch is over, or there is no database cluster yet.
pub(super) fn resumed(view: &View<'_>) -> Option<Verdict> {
    let Pause::Ending { since } = view.state.pause else {
        return None;
    };
    let rearmed =
        |received: &super::view::ReceivedReport| received.report.rearmed.is_some_and(|at| at >= since);
    let over = view.ended().is_some() || view.state.system_id.is_none();
    let (why, proved) = match view.holding() {
        Some(received) => (
            format!(
                "{} confirmed the end of the pause, and will stop if its lease expires",
                received.report.member()
            ),
            rearmed(received),
        ),
        None => ("the primary has stopped".to_owned(), over),
    };
    if !proved {
        return None;
    }
    propose(Act::Resumed { since }, why)
}

/// A primary without a deadline keeps serving whether or not it reaches the leader. One that does not would never learn the
/// agreed state, such as the synchronous set.
pub(super) fn resuming(view: &View<'_>) -> Option<Verdict> {
    let ending = matches!(view.state.pause, Pause::Ending { .. });
    if !ending || fence::unavailable_holder(view).is_some() {
        return None;
    }
    let received = view.holding()?;
    wait(format!(
        "waiting for primary {} to confirm the end of the pause",
        received.report.member()
    ))
}

/// Takes no action while the primary does not serve, unless an operator's switchover is under way.
pub(super) fn paused(view: &View<'_>) -> Option<Verdict> {
    let is_requested = view
        .state
        .switchover
        .as_ref()
        .is_some_and(|switchover| switchover.under_way.is_some());
    if !view.state.pause.is_on() || is_requested {
        return None;
    }
    let (holder, _) = view.state.primacy.held()?;
    let is_healthy =
        view.ended().is_none() && view.holding().is_some() && fence::unavailable_holder(view).is_none();
    if is_healthy {
        return None;
    }
    wait(format!(
        "primary {holder} is unavailable; automatic failover is disabled because the cluster is paused"
    ))
}
