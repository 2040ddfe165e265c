//! Checks of switchover and failover requests: Patroni's, in its order, with its status codes and messages.
//!
//! The checks report at once what cannot work. Safety does not depend on them (see `decide/switchover.rs`). Three
//! messages are not Patroni's: a failover that could lose acknowledged commits requires `accept_data_loss`, a
//! switchover never loses a logical replication slot, and only one switchover can be under way.

use super::orders::Decision;
use crate::cluster::schedule::schedule;
use crate::cluster::{
    Act, MemberName, Moment, OrderResponse, OrderStatus, Revision, Switchover, SwitchoverOrder,
    SwitchoverUnderWay, SyncMode, When,
};
use crate::decide::candidate;
use crate::decide::switchover::{choose_candidate, data_loss_risk};
use crate::decide::view::View;

/// Longest usual time between the making of a report and its arrival, ms. The age of its probe does not include it.
const REPORT_DELAY_MS: u64 = 300;

/// Checks a request that arrived at `received`, and decides what to propose.
pub(super) fn ask(view: &View<'_>, order: &SwitchoverOrder, received: Moment) -> Decision {
    match check(view, order).and_then(|asked| check_evidence(view, asked, received)) {
        Err(Rejection {
            done,
            is_temporary: true,
        }) => Decision::NotYet(done),
        Err(Rejection { done, .. }) => Decision::Answer(done),
        Ok(asked) => {
            let done = match &asked.at {
                Some(_) => OrderResponse::text(
                    OrderStatus::Accepted,
                    format!("{} scheduled", title(asked.word())),
                ),
                // The node that received the request waits for the outcome.
                None => OrderResponse::text(OrderStatus::Accepted, String::new()),
            };
            let (word, reason) = (asked.word(), describe(&asked));
            Decision::Propose(Box::new(Act::Ask(asked)), word, reason, done)
        }
    }
}

/// Where a logical slot could be lost, the candidate's report counts only if its server was probed after the request arrived.
fn check_evidence(view: &View<'_>, asked: Switchover, received: Moment) -> Result<Switchover, Rejection> {
    let has_slots = view
        .holding()
        .is_some_and(|heard| !heard.report.logical_slots.is_empty());
    let after = received.plus(view.settings.report_interval_ms + REPORT_DELAY_MS);
    let is_current = |to| view.fresh(to).is_some_and(|heard| heard.sampled_at() > after);
    match &asked.under_way {
        Some(SwitchoverUnderWay { to, .. }) if has_slots && !asked.failover && !is_current(to) => {
            let text = format!(
                "switchover is not possible: {to} has not reported the current state of its logical replication slots. Hint: try again"
            );
            Err(not_possible(text, true))
        }
        _ => Ok(asked),
    }
}

/// A refused request.
struct Rejection {
    done: OrderResponse,
    /// It may succeed in a moment.
    is_temporary: bool,
}

impl From<OrderResponse> for Rejection {
    fn from(done: OrderResponse) -> Self {
        Self {
            done,
            is_temporary: false,
        }
    }
}

fn not_possible(text: String, is_temporary: bool) -> Rejection {
    let done = OrderResponse::text(OrderStatus::NotPossible, text);
    Rejection { done, is_temporary }
}

/// Cancels the scheduled switchover.
pub(super) fn cancel(view: &View<'_>) -> Decision {
    let scheduled = view.state.handover.as_ref();
    match scheduled.filter(|asked| asked.under_way.is_none()) {
        None => Decision::Answer(OrderResponse::text(
            OrderStatus::NotFound,
            "no switchover is scheduled",
        )),
        Some(asked) => Decision::Propose(
            Box::new(Act::CallOff { asked: asked.asked }),
            "switchover",
            "an operator deleted the scheduled switchover".to_owned(),
            OrderResponse::text(OrderStatus::Done, "scheduled switchover deleted"),
        ),
    }
}

fn describe(asked: &Switchover) -> String {
    let name =
        |name: &Option<MemberName>, none: &str| name.as_ref().map_or(none.to_owned(), ToString::to_string);
    let (from, to) = (
        name(&asked.from, "whoever is primary"),
        name(&asked.to, "the best"),
    );
    let at = asked
        .at
        .as_ref()
        .map_or(String::new(), |at| format!(", scheduled for {}", at.iso));
    let loss = if asked.accept_loss {
        "; acknowledged rows may be lost"
    } else {
        ""
    };
    format!(
        "an operator asked for a {} from {from} to {to}{at}{loss}",
        asked.word()
    )
}

pub(super) fn title(word: &str) -> String {
    let mut letters = word.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(letters).collect()
}

/// Checks a request without proposing anything, and returns what would be recorded.
///
/// # Errors
/// Patroni's status code and message if the request is refused.
pub fn check_request(view: &View<'_>, order: &SwitchoverOrder) -> Result<Switchover, OrderResponse> {
    check(view, order).map_err(|rejection| rejection.done)
}

fn check(view: &View<'_>, order: &SwitchoverOrder) -> Result<Switchover, Rejection> {
    let refused = |text: String| Err(Rejection::from(OrderResponse::text(OrderStatus::Invalid, text)));
    let candidate = order.candidate.as_deref();
    if order.failover && candidate.is_none() {
        return refused("Failover could be performed only to a specific candidate".to_owned());
    }
    // A failover from a named leader is a switchover.
    let failover = order.failover && order.leader.is_none();
    let action = if failover { "failover" } else { "switchover" };
    if !failover && order.leader.is_none() {
        return refused("Switchover could be performed only from a specific leader".to_owned());
    }
    let at = match &order.scheduled_at {
        Some(_) if failover => return refused("Failover can't be scheduled".to_owned()),
        Some(_) if view.state.pause.is_on() => {
            return refused("Can't schedule switchover in the paused state".to_owned());
        }
        Some(text) => Some(schedule(text, action, view.wall_ms)?),
        None => None,
    };
    if view.state.pause.is_on() && candidate.is_none() {
        let text = "Switchover is possible only to a specific candidate in a paused state";
        return refused(text.to_owned());
    }
    if !failover && order.leader.as_deref() == candidate {
        return refused("Switchover target and source are the same".to_owned());
    }
    if let Some(present) = view
        .state
        .handover
        .as_ref()
        .filter(|asked| asked.under_way.is_some())
        && !(failover && view.holding().is_none())
    {
        let text = format!("a {} is under way already", present.word());
        return Err(OrderResponse::text(OrderStatus::Conflict, text).into());
    }
    let to = candidate.map(MemberName::from);
    let under_way = match at {
        Some(_) => None,
        None => Some(begin_now(view, order, failover, action)?),
    };
    check_names(view, order, &to, &at)?;
    Ok(Switchover {
        failover,
        from: order.leader.as_deref().map(MemberName::from),
        to,
        at,
        accept_loss: failover && order.accept_data_loss,
        under_way,
        asked: Revision(0),
    })
}

/// A scheduled switchover is not checked for whether it is possible now, but its names must be members.
fn check_names(
    view: &View<'_>,
    order: &SwitchoverOrder,
    to: &Option<MemberName>,
    at: &Option<When>,
) -> Result<(), OrderResponse> {
    let is_member = |name: &MemberName| view.state.member(name).is_some();
    if at.is_some() && !to.iter().all(is_member) {
        return Err(OrderResponse::text(
            OrderStatus::NotPossible,
            "candidate does not exists",
        ));
    }
    if at.is_some()
        && !order
            .leader
            .as_deref()
            .map(MemberName::from)
            .iter()
            .all(is_member)
    {
        return Err(OrderResponse::text(
            OrderStatus::NotPossible,
            "leader name does not match",
        ));
    }
    Ok(())
}

/// Checks whether it can begin at once, and chooses the candidate.
fn begin_now(
    view: &View<'_>,
    order: &SwitchoverOrder,
    failover: bool,
    action: &str,
) -> Result<SwitchoverUnderWay, Rejection> {
    let none_good = |is_temporary| {
        let text = format!("{action} is not possible: no good candidates have been found");
        not_possible(text, is_temporary)
    };
    let never = |text: String| Err(not_possible(text, false));
    let (holder, epoch) = view.state.primacy.last().ok_or_else(|| none_good(false))?;
    if !failover {
        let leads = order.leader.as_deref() == Some(holder.as_str());
        if !leads || view.holding().is_none() {
            // A primary that is being restarted is back in a moment.
            return Err(not_possible("leader name does not match".to_owned(), leads));
        }
    }
    let synchronous = view.settings.synchronous_mode == SyncMode::On;
    let counts = |name: &MemberName| {
        let copy = view.state.member(name).and_then(|member| member.info.incarnation);
        view.state.sync.acknowledges(name, copy)
    };
    let to = order.candidate.as_deref().map(MemberName::from);
    match &to {
        Some(to) => {
            if !failover && synchronous && !counts(to) {
                return never("candidate name does not match with sync_standby".to_owned());
            }
            if view.state.member(to).is_none() {
                return never("candidate does not exists".to_owned());
            }
        }
        None => {
            let mut others = view
                .state
                .members
                .iter()
                .filter(|(name, member)| *name != holder && !member.is_witness());
            if synchronous && !others.clone().any(|(name, _)| counts(name)) {
                return never(format!("{action} is not possible: can not find sync_standby"));
            }
            if others.next().is_none() {
                return never(format!(
                    "{action} is not possible: cluster does not have members except leader"
                ));
            }
        }
    }
    let to = match to.as_ref().filter(|_| failover) {
        None => choose_candidate(view, to.as_ref()).map_err(|not_ready| {
            if not_ready.lacks_slots {
                let text = format!(
                    "{action} is not possible: {}. Hint: try again when the slot's consumer has advanced; \
                     `matriarch failover` proceeds, but loses the slot. See \"A standby lacks a logical slot\" in the runbook",
                    not_ready.why
                );
                return not_possible(text, not_ready.is_temporary);
            }
            tracing::info!("{action}: {}", not_ready.why);
            none_good(not_ready.is_temporary)
        })?,
        Some(to) => check_failover(view, order, to).map_err(|why| match why {
            Obstacle::Unfit(why) => {
                tracing::info!("{action} to {to}: {why}");
                none_good(candidate::is_nearly_ready(view, to))
            }
            Obstacle::Loss(why) => not_possible(
                format!(
                    "failover is not possible without the risk to lose what was acknowledged: {why}; \
                     if that may be lost, repeat the request with \"accept_data_loss\": true"
                ),
                view.holding().is_some() && candidate::is_nearly_ready(view, to),
            ),
        })?,
    };
    Ok(SwitchoverUnderWay { epoch, to })
}

/// Why a member that an operator named cannot take over.
enum Obstacle {
    Unfit(String),
    Loss(String),
}

fn check_failover(view: &View<'_>, order: &SwitchoverOrder, to: &MemberName) -> Result<MemberName, Obstacle> {
    candidate::named(view, to).map_err(Obstacle::Unfit)?;
    match data_loss_risk(view, to).filter(|_| !order.accept_data_loss) {
        None => Ok(to.clone()),
        Some(why) => Err(Obstacle::Loss(why)),
    }
}

#[cfg(test)]
#[path = "switchover_test.rs"]
mod tests;
