//! Standbys whose collations sort differently from the primary's. Their copies of the primary's indexes are unusable, so only an
//! operator promotes them. `docs/design.md`, section 10, has the rule.

use super::rules::{Verdict, healthy_epoch, propose};
use super::view::View;
use crate::cluster::{Act, Collations, MemberName};

/// The rule: records a difference, or its end. A missing measurement changes nothing.
pub(super) fn compare(view: &View<'_>) -> Option<Verdict> {
    healthy_epoch(view)?;
    let holder = view.state.primacy.holder()?;
    let primary = measured(view, holder)?;
    view.state.members.keys().find_map(|name| {
        let own = measured(view, name)?;
        let differs = |key: &String| Some(own.orders.get(key)? != primary.orders.get(key)?);
        let (collation, reason) = match view.state.collation_mismatches.get(name) {
            None => {
                let key = primary.orders.keys().find(|key| differs(key) == Some(true))?;
                (
                    Some(key.clone()),
                    format!("collation {key} sorts differently on {name} than on {holder}"),
                )
            }
            Some(key) => {
                let is_unused = primary.error.is_none()
                    && primary.unusable.is_empty()
                    && !primary.orders.contains_key(key);
                if !is_unused && differs(key) != Some(false) {
                    return None;
                }
                // Another one may still differ.
                let other = primary.orders.keys().find(|key| differs(key) == Some(true));
                (
                    other.cloned(),
                    format!("collation {key} no longer differs on {name}"),
                )
            }
        };
        propose(
            Act::SetCollationMismatch {
                member: name.clone(),
                collation,
            },
            reason,
        )
    })
}

fn measured<'a>(view: &'a View<'_>, name: &MemberName) -> Option<&'a Collations> {
    view.fresh(name)?.report.monitoring.collations()
}
