//! Admits an [`Activity`] if nothing that excludes it is running.

use super::{describe, kind};
pub use crate::cluster::Activity;
use crate::cluster::{Procedure, Refusal, Revision, State, refusal};

/// Checks that an activity may begin. `own` is the id of the procedure that it belongs to, if that is running already.
///
/// # Errors
/// A conflict that names what is in the way.
pub fn admit(state: &State, new: Activity, own: Option<Revision>) -> Result<(), Refusal> {
    let conflicts = |other: &&Procedure| Some(other.id) != own && !new.may_overlap(Activity::of(&other.work));
    if let Some(other) = state.running().find(conflicts) {
        return Err(conflict(other));
    }
    if new.may_overlap(Activity::Switchover) {
        return Ok(());
    }
    match &state.switchover {
        None => Ok(()),
        Some(switchover) if switchover.under_way.is_some() => {
            Err(refusal!(Conflict, "a {} is in progress", switchover.word()))
        }
        Some(_) => Err(refusal!(
            Conflict,
            "a switchover is scheduled. Hint: cancel it with `matriarch flush CLUSTER switchover`"
        )),
    }
}

/// The refusal that names a running procedure.
pub(super) fn conflict(other: &Procedure) -> Refusal {
    let id = other.id;
    let kind = kind(&other.work);
    let what = describe(other);
    refusal!(
        Conflict,
        "procedure {id} ({kind}) is in progress: {what}. Hint: see `matriarch procedure watch {id}`"
    )
}
