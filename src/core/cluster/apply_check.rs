//! The invariants of the replicated state, checked after every change.

use super::state::State;
use super::{Refusal, refusal};

/// Checks what must hold between two consecutive states.
pub(super) fn check(old: &State, new: &State) -> Result<(), Refusal> {
    let moved = new.primacy != old.primacy;
    let same_holder = new.primacy.held() == old.primacy.held() && old.primacy.held().is_some();
    if new.epoch < old.epoch || (new.reserved < old.reserved && new.system_id == old.system_id) {
        return Err(refusal!("the epoch and the reserved timeline must not decrease"));
    }
    if moved && !same_holder && new.epoch == old.epoch {
        return Err(refusal!("a change of primary requires a new epoch"));
    }
    // The target instances of an upgrade have data of their own, with its own history.
    let leader = old
        .upgrade_in_cutover()
        .and_then(|upgrade| upgrade.primary.as_ref());
    let is_upgrade =
        new.epoch > old.epoch && leader.is_some_and(|second| new.system_id == Some(second.system_id));
    let is_rebuild = new.epoch > old.epoch && old.primacy.is_standby() && new.primacy.is_standby();
    if old.system_id.is_some() && new.system_id != old.system_id && !is_upgrade && !is_rebuild {
        return Err(refusal!("the system identifier must not change"));
    }
    if old.first.is_some() && new.first != old.first && !is_upgrade && !old.primacy.is_standby() {
        return Err(refusal!("the first timeline must not change"));
    }
    if new.handover.token.is_some()
        && (!new.primacy.is_standby() || new.handover.role == super::ClusterRole::Primary)
    {
        return Err(refusal!(
            "a cluster that has issued a token must not have a primary"
        ));
    }
    if new.wait_ttl_ms < new.ttl_ms {
        return Err(refusal!(
            "the wait for lease expiry must not be shorter than the current ttl"
        ));
    }
    // A quorum is dropped only when a newer one is proved to have all its commits, or with synchronous replication
    // itself.
    let is_restore = new.epoch > old.epoch && new.last_restore().is_some_and(|last| last.epoch == new.epoch);
    if !is_upgrade
        && !is_restore
        && !new.sync.quorums.is_empty()
        && old.sync.serial != new.sync.serial
        && old
            .sync
            .quorums
            .iter()
            .any(|quorum| !new.sync.quorums.contains(quorum))
    {
        return Err(refusal!(
            "a synchronous set must not be dropped before the newest one is confirmed"
        ));
    }
    if new
        .timelines
        .windows(2)
        .any(|pair| matches!(pair, [a, b] if a.timeline >= b.timeline))
    {
        return Err(refusal!("the timeline history must be in ascending order"));
    }
    Ok(())
}
