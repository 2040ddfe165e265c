//! Checks of switchover and failover requests: Patroni's, in its order, with its status codes and messages.
//!
//! The checks report at once what cannot work. Safety does not depend on them (see `decide/switchover.rs`). Three
//! messages are not Patroni's: a failover that could lose acknowledged commits requires `accept_data_loss`, a
//! switchover never loses a logical replication slot, and only one switchover can be under way.

use super::Decision;
use crate::cluster::schedule::schedule;
use crate::cluster::{
    Act, FAILED_MS, MemberName, Moment, Refusal, RequestResult, ResultCode, Revision, State, Switchover,
    SwitchoverRequest, SwitchoverUnderWay, SyncMode, Test, refusal,
};
use crate::decide::switchover::{choose_candidate, data_loss_risk, knows_slots, preparation};
use crate::decide::view::View;
use crate::decide::{candidate, sites};
use crate::procedure::overlap::{Activity, admit};

/// Checks a request that arrived at `received`, and decides what to propose.
pub fn ask(view: &View<'_>, request: &SwitchoverRequest, received: Moment) -> Result<Decision, Refusal> {
    let switchover = check_request(view, request)?;
    if let Some(SwitchoverUnderWay { to, .. }) = &switchover.under_way
        && !switchover.failover
        && !knows_slots(view, to, received)
    {
        return Err(refusal!(
            NotYet,
            "switchover is not possible: {to} has not reported the current state of its logical replication slots. Hint: try again"
        ));
    }
    // Unless it is scheduled, the node that received the request waits for the outcome and answers with that.
    let text = switchover
        .at
        .as_ref()
        .map(|_| format!("{} scheduled", title(switchover.word())));
    let done = RequestResult::text(ResultCode::Accepted, text.unwrap_or_default());
    let word = switchover.word();
    let reason = describe(&switchover);
    Ok(Decision::Propose(
        Box::new(Act::RequestSwitchover(switchover)),
        word,
        reason,
        done,
    ))
}

fn not_possible(message: String, is_temporary: bool) -> Refusal {
    let status = if is_temporary {
        ResultCode::NotYet
    } else {
        ResultCode::NotPossible
    };
    Refusal { status, message }
}

/// Cancels the scheduled switchover.
pub fn cancel(state: &State) -> Result<Decision, Refusal> {
    let scheduled = state
        .switchover
        .as_ref()
        .filter(|switchover| switchover.under_way.is_none());
    let switchover = scheduled
        .ok_or_else(|| refusal!(NotFound, "no switchover is scheduled"))?
        .asked;
    let reason = "an operator deleted the scheduled switchover".to_owned();
    Ok(Decision::done(
        Act::CancelSwitchover { asked: switchover },
        "switchover",
        reason,
        "scheduled switchover deleted",
    ))
}

/// Cancels the switchover that is scheduled, or for which the primary is still preparing. A primary that begins to stop at the same moment
/// has ended its epoch like any other, so nothing is lost.
pub fn cancel_pending(view: &View<'_>) -> Result<Decision, Refusal> {
    let Some(begun) = view.state.switchover.as_ref().filter(|it| it.under_way.is_some()) else {
        return cancel(view.state);
    };
    // In a pause, nothing would replace such a primary.
    if begun.failover
        || view.state.pause.is_on()
        || !view.holding().is_some_and(|primary| primary.report.serves)
    {
        return Err(refusal!(
            "the {} has begun and cannot be canceled. Hint: if it makes no progress, check the primary's disk and PostgreSQL log",
            begun.word()
        ));
    }
    let reason = "an operator canceled the switchover".to_owned();
    Ok(Decision::done(
        Act::CancelSwitchover { asked: begun.asked },
        "switchover",
        reason,
        "switchover canceled",
    ))
}

fn describe(switchover: &Switchover) -> String {
    let name =
        |name: &Option<MemberName>, none: &str| name.as_ref().map_or(none.to_owned(), ToString::to_string);
    let from = name(&switchover.from, "the current primary");
    let to = name(&switchover.to, "the best candidate");
    let at = switchover
        .at
        .as_ref()
        .map_or(String::new(), |at| format!(", scheduled for {}", at.iso));
    let loss = if switchover.accept_loss {
        "; acknowledged commits may be lost"
    } else {
        ""
    };
    format!(
        "an operator requested a {} from {from} to {to}{at}{loss}",
        switchover.word()
    )
}

/// The word with a capital letter.
pub fn title(word: &str) -> String {
    let mut letters = word.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(letters).collect()
}

/// Checks a request without proposing anything, and returns what would be recorded.
///
/// # Errors
/// Patroni's status code and message if the request is refused.
pub fn check_request(view: &View<'_>, request: &SwitchoverRequest) -> Result<Switchover, Refusal> {
    let candidate = request.candidate.as_deref();
    if request.failover && candidate.is_none() {
        return Err(refusal!(
            Invalid,
            "Failover could be performed only to a specific candidate"
        ));
    }
    // A failover from a named leader is a switchover.
    let failover = request.failover && request.leader.is_none();
    let action = if failover { "failover" } else { "switchover" };
    if !failover && request.leader.is_none() {
        return Err(refusal!(
            Invalid,
            "Switchover could be performed only from a specific leader"
        ));
    }
    let at = match &request.scheduled_at {
        Some(_) if failover => return Err(refusal!(Invalid, "Failover can't be scheduled")),
        Some(_) if view.state.pause.is_on() => {
            return Err(refusal!(Invalid, "Can't schedule switchover in the paused state"));
        }
        Some(text) => Some(schedule(text, action, view.wall_ms)?),
        None => None,
    };
    if view.state.pause.is_on() && candidate.is_none() {
        return Err(refusal!(
            Invalid,
            "Switchover is possible only to a specific candidate in a paused state"
        ));
    }
    if !failover && request.leader.as_deref() == candidate {
        return Err(refusal!(Invalid, "Switchover target and source are the same"));
    }
    if let Some(present) = view
        .state
        .switchover
        .as_ref()
        .filter(|switchover| switchover.under_way.is_some())
        && !(failover && preparation(view).is_some())
        && !(failover
            && view
                .holding()
                .is_none_or(|received| received.report.failure(&Test::OF_A_PRIMARY, FAILED_MS).is_some()))
    {
        return Err(refusal!(Conflict, "a {} is already in progress", present.word()));
    }
    if !failover {
        admit(view.state, Activity::Switchover, None)?;
    }
    let to = candidate.map(MemberName::from);
    let under_way = match at {
        Some(_) => None,
        None => Some(begin_now(view, request, failover, action)?),
    };
    // A scheduled switchover is not checked for whether it is possible now, but its names must be members.
    let is_unknown = |name: &str| at.is_some() && view.state.member(&name.into()).is_none();
    if candidate.is_some_and(is_unknown) {
        return Err(refusal!("candidate does not exists"));
    }
    if request.leader.as_deref().is_some_and(is_unknown) {
        return Err(refusal!("leader name does not match"));
    }
    Ok(Switchover {
        failover,
        from: request.leader.as_deref().map(MemberName::from),
        to,
        at,
        accept_loss: failover && request.accept_data_loss,
        under_way,
        asked: Revision(0),
        impairment: None,
    })
}

/// Checks whether it can begin at once, and chooses the candidate.
fn begin_now(
    view: &View<'_>,
    request: &SwitchoverRequest,
    failover: bool,
    action: &str,
) -> Result<SwitchoverUnderWay, Refusal> {
    let none_good = |is_temporary| {
        let text = format!("{action} is not possible: no good candidates have been found");
        not_possible(text, is_temporary)
    };
    let (holder, epoch) = view.state.primacy.last().ok_or_else(|| none_good(false))?;
    if !failover {
        let leads = request.leader.as_deref() == Some(holder.as_str());
        if !leads || view.holding().is_none() {
            // A primary that is being restarted is back in a moment.
            return Err(not_possible("leader name does not match".to_owned(), leads));
        }
    }
    let synchronous = view.settings.synchronous_mode == SyncMode::On;
    let counts = |name: &MemberName| {
        let copy = view.state.member(name).and_then(|member| member.info.incarnation);
        view.state.sync.acknowledges(name, copy) || sites::is_local_standby(view.state, view.settings, name)
    };
    let to = request.candidate.as_deref().map(MemberName::from);
    match &to {
        Some(to) => {
            if !failover && synchronous && !counts(to) {
                return Err(refusal!("candidate name does not match with sync_standby"));
            }
            if view.state.member(to).is_none() {
                return Err(refusal!("candidate does not exists"));
            }
        }
        None => {
            let mut others = view
                .state
                .members
                .iter()
                .filter(|(name, member)| *name != holder && !member.is_witness());
            if synchronous && !others.clone().any(|(name, _)| counts(name)) {
                return Err(refusal!("{action} is not possible: can not find sync_standby"));
            }
            if others.next().is_none() {
                return Err(refusal!(
                    "{action} is not possible: cluster does not have members except leader"
                ));
            }
        }
    }
    if let Some(to) = to
        .as_ref()
        .filter(|to| !failover && candidate::is_doubtful(view, to))
    {
        return Err(refusal!(
            "{action} is not possible: clients might not reach {to}. Hint: see `matriarch status`; `matriarch failover` proceeds anyway"
        ));
    }
    let to = match &to {
        Some(to) if failover => {
            let is_nearly_ready = candidate::is_nearly_ready(view, to);
            if let Err(why) = candidate::named(view, to) {
                tracing::info!("{action} to {to}: {why}");
                return Err(none_good(is_nearly_ready));
            }
            if !request.accept_data_loss
                && let Some(why) = data_loss_risk(view, to)
            {
                let is_temporary = view.holding().is_some() && is_nearly_ready;
                return Err(Refusal {
                    status: if is_temporary { ResultCode::NotCaughtUp } else { ResultCode::DataLoss },
                    message: format!(
                        "failover could lose acknowledged commits: {why}. Hint: to accept the loss, repeat the request with \
                         \"accept_data_loss\": true"
                    ),
                });
            }
            to.clone()
        }
        _ => choose_candidate(view, to.as_ref()).map_err(|not_ready| {
            if not_ready.lacks_slots {
                let text = format!(
                    "{action} is not possible: {}. Hint: try again when the slot's consumer has advanced, or restart that standby; \
                     `matriarch failover` proceeds, but loses the slot. See \"A standby lacks a logical slot\" in the runbook",
                    not_ready.why
                );
                return not_possible(text, not_ready.is_temporary);
            }
            tracing::info!("{action}: {}", not_ready.why);
            none_good(not_ready.is_temporary)
        })?,
    };
    Ok(SwitchoverUnderWay { epoch, to })
}

#[cfg(test)]
#[path = "switchover_test.rs"]
mod tests;
