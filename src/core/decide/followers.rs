//! Fitness for promotion: a standby loses it when it does not stream from a healthy primary, and regains it once it
//! has caught up.

use super::rules::{Verdict, healthy_epoch, propose};
use super::view::{View, follows};
use crate::cluster::{Act, Epoch, Fitness, MemberName};

/// A standby that has not followed a healthy primary for this long loses its fitness.
pub const UNFIT_AFTER_MS: u64 = 10_000;

/// One condition for losing and regaining fitness, so that the two rules never undo each other.
fn is_follower(view: &View<'_>, name: &MemberName, epoch: Epoch) -> bool {
    let limit = view.settings.maximum_lag_on_failover;
    view.fresh(name)
        .is_some_and(|received| follows(&received.report, epoch, view.primary_position(), limit))
}

pub(super) fn became_unfit(view: &View<'_>) -> Option<Verdict> {
    let epoch = healthy_epoch(view)?;
    let (holder, _) = view.state.primacy.held()?;
    let settled = view.lead_since.max(view.held_since).plus(UNFIT_AFTER_MS);
    if view.now < settled {
        return None;
    }
    let member = view.state.members.values().find(|member| {
        member.info.name != *holder
            && !member.is_witness()
            && member.fitness == Fitness::Fit
            && !is_follower(view, &member.info.name, epoch)
            && view
                .reports
                .get(&member.info.name)
                .is_none_or(|received| view.now.since(received.followed_at) >= UNFIT_AFTER_MS)
    })?;
    let why =
        format!("it has been lagging or not replicating from the primary (epoch {epoch}) for at least 10 s");
    let name = member.info.name.clone();
    propose(
        Act::SetFitness {
            member: name.clone(),
            fitness: Fitness::Unfit(why),
        },
        format!("{name} is lagging or not replicating"),
    )
}

pub(super) fn became_fit(view: &View<'_>) -> Option<Verdict> {
    let epoch = healthy_epoch(view)?;
    let (holder, _) = view.state.primacy.held()?;
    // In failsafe mode the primary asks the members that it knows: no other one may ever be promoted.
    let known = view.fresh(holder).map(|received| received.report.revision);
    if view.settings.failsafe_mode && known < Some(view.state.revision) {
        return None;
    }
    let member = view.state.members.values().find(|member| {
        let name = &member.info.name;
        member.fitness != Fitness::Fit && (name == holder || is_follower(view, name, epoch))
    })?;
    let name = member.info.name.clone();
    propose(
        Act::SetFitness {
            member: name.clone(),
            fitness: Fitness::Fit,
        },
        format!("{name} has caught up"),
    )
}
