//! Effects of a pause (maintenance mode) on this node's lease.
//!
//! ```text
//!  pause agreed, and this node is the primary of the epoch -> its deadline is removed (`Action::SuspendDeadline`)
//!  resume agreed -> the guard drops the endless deadline -> the next grant sets a new one -> reported (`rearmed`)
//! ```
//!
//! The deadline is removed only for a pause that is in force *now*: a daemon that has just started replays the Raft log, in
//! which a pause may be long over, and must not act on it before it has caught up with the leader. A pause whose end this
//! node has not applied cannot have ended: resuming is complete only with this node's own report (`cluster/pause.rs`).

use super::action::Action;
use super::situation::Situation;
use crate::cluster::{Pause, Revision};
use crate::decide::lease;

/// Removes the primary's deadline during a pause, or restores it.
pub(super) fn deadline_change(situation: &Situation<'_>) -> Option<Action> {
    let observed = situation.observed;
    let (_, epoch) = observed.state.primacy.held()?;
    let is_own =
        observed.is_holder() && situation.verified_epoch == Some(epoch) && observed.lease.epoch == epoch;
    if !situation.is_caught_up || !is_own {
        return None;
    }
    match observed.state.pause {
        Pause::On => Some(Action::SuspendDeadline(epoch)),
        Pause::Off | Pause::Ending { .. } => {
            lease::is_endless(observed.lease.until, observed.now).then_some(Action::ResumeDeadline(epoch))
        }
    }
}

/// Reports, while a pause ends, that this node has a deadline again or no primary.
pub(super) fn rearmed(situation: &Situation<'_>) -> Option<Revision> {
    let observed = situation.observed;
    let Pause::Ending { since } = observed.state.pause else {
        return None;
    };
    let has_deadline = observed.guard.armed.is_some() && observed.lease.is_bound;
    (situation.is_caught_up && (situation.epoch.is_none() || has_deadline)).then_some(since)
}
