//! The part of `apply` that records, begins and ends switchovers.
//!
//! A switchover never moves primacy. It makes the primary end its epoch and names the preferred successor. Its end
//! does not change what is agreed about primacy.

use super::command::{Act, Command};
use super::ids::{Epoch, MemberName, Revision};
use super::primacy::Primacy;
use super::state::State;
use super::switchover::{Switchover, SwitchoverUnderWay};
use super::{Refusal, refusal};

pub(super) fn ask(state: &mut State, asked: &Switchover) -> Result<(), Refusal> {
    if let Some(present) = state
        .switchover
        .as_ref()
        .filter(|present| !asked.failover && present.under_way.is_some())
    {
        return Err(refusal!("a {} is in progress", present.word()));
    }
    for name in asked.from.iter().chain(&asked.to) {
        if state.member(name).is_none() {
            return Err(refusal!("no member is named {name}"));
        }
    }
    if let Some(begun) = &asked.under_way {
        may_begin(state, begun.epoch, &begun.to)?;
    }
    let asked = Switchover {
        asked: state.revision.next(),
        ..asked.clone()
    };
    state.switchover = Some(asked);
    state.canceled_switchover = None;
    Ok(())
}

pub(super) fn begin(state: &mut State, epoch: Epoch, to: &MemberName) -> Result<(), Refusal> {
    may_begin(state, epoch, to)?;
    let asked = state
        .switchover
        .as_mut()
        .filter(|asked| asked.under_way.is_none());
    let asked = asked.ok_or_else(|| refusal!("no switchover is scheduled"))?;
    asked.under_way = Some(SwitchoverUnderWay {
        epoch,
        to: to.clone(),
    });
    Ok(())
}

fn may_begin(state: &State, epoch: Epoch, to: &MemberName) -> Result<(), Refusal> {
    let Some((holder, held)) = state.primacy.last() else {
        return Err(refusal!("there is no primary yet"));
    };
    if held != epoch {
        return Err(refusal!("the current epoch is {held}, not {epoch}"));
    }
    let target = state
        .member(to)
        .ok_or_else(|| refusal!("no member is named {to}"))?;
    if target.is_witness() {
        return Err(refusal!("{to} is a witness and holds no data"));
    }
    if holder == to && state.primacy.held().is_some() {
        return Err(refusal!("{to} is the primary"));
    }
    Ok(())
}

pub(super) fn call_off(state: &mut State, asked: Revision) -> Result<(), Refusal> {
    match &state.switchover {
        Some(present) if present.asked == asked => {
            state.switchover = None;
            Ok(())
        }
        _ => Err(refusal!("the switchover or failover has already ended")),
    }
}

/// Whether the switchover that ends the last holder's epoch is under way for this member.
pub(super) fn is_for(state: &State, member: &MemberName) -> bool {
    let last = state.primacy.last().map(|(_, epoch)| epoch);
    let begun = state.switchover.as_ref().and_then(|asked| asked.of(last?));
    begun.is_some_and(|begun| begun.to == *member)
}

/// Ends a switchover under way when the promotion that follows it is confirmed, when a second promotion is decided
/// before that, or when the primary starts again.
pub(super) fn follow_up(old: &State, new: &mut State, act: &Act) {
    let Some(begun) = new.switchover.as_ref().and_then(|asked| asked.under_way.clone()) else {
        return;
    };
    let was_its_epoch = old.primacy.last().is_some_and(|(_, epoch)| epoch == begun.epoch);
    let over = match act {
        Act::Restart { .. } | Act::LeadStandbyCluster { .. } | Act::AdoptUpstream { .. } => true,
        Act::Promoted(_) | Act::Promote { .. } | Act::Elect { .. } => !was_its_epoch,
        _ => false,
    };
    // Its candidate may have been removed.
    if over || !new.members.contains_key(&begun.to) || matches!(new.primacy, Primacy::Vacant) {
        new.switchover = None;
    }
}

/// Keeps the reason of a command that ends a switchover without a promotion, for the operator who waits for it.
pub(super) fn record_cancellation(old: &State, new: &mut State, command: &Command) {
    let cancels = matches!(command.act, Act::CancelSwitchover { .. } | Act::Restart { .. });
    if cancels
        && new.switchover.is_none()
        && let Some(ended) = &old.switchover
    {
        new.canceled_switchover = Some((ended.asked, command.reason.clone()));
    }
    let replaces =
        |old: &&Switchover| old.under_way.is_some() && matches!(command.act, Act::RequestSwitchover(_));
    if let Some(ended) = old.switchover.as_ref().filter(replaces) {
        new.canceled_switchover = Some((ended.asked, command.reason.clone()));
    }
}
