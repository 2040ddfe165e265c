//! Which tokens a cluster may issue, use and decline.

use crate::cluster::{ClusterId, ClusterRole, Refusal, SiteToken, State, WalEnd, refusal};
use crate::decide::view::{View, last_lsn};

pub(super) fn require_standby(state: &State) -> Result<(), Refusal> {
    match state.handover.role {
        ClusterRole::Primary => Err(refusal!("this cluster is not a standby cluster")),
        ClusterRole::Demoted | ClusterRole::Standby => Ok(()),
    }
}

/// The token of this cluster's demotion. Repeating the request returns the same one.
///
/// # Errors
/// The cluster has no right to pass on, has passed it to another cluster, or does not know where its WAL ends.
pub fn issue(view: &View<'_>, to: ClusterId) -> Result<SiteToken, Refusal> {
    let state = view.state;
    let own = view.state.handover;
    match (own.token, state.successor(&[])) {
        (Some(token), _) if token.to == to => return Ok(token),
        (Some(token), _) => {
            return Err(refusal!(
                "the token has already been issued for {}",
                state.describe_cluster(token.to)
            ));
        }
        _ if own.role != ClusterRole::Demoted => {
            return Err(refusal!(
                "only a cluster that was demoted, and has not followed another primary since, can issue \
                 a token"
            ));
        }
        (_, Some(other)) => return Err(refusal!("cannot issue a token: {other} has been promoted")),
        _ if to == own.id => {
            return Err(refusal!(
                "{to} is the ID of this cluster. Hint: `matriarch site list` at the other site shows \
                 the ID to use"
            ));
        }
        _ => {}
    }
    // Nothing is added to the standby leader's WAL before the other cluster is promoted.
    let found = || {
        let leader = view
            .holding()
            .filter(|received| view.leads(&received.report, state.epoch))?;
        let postgres = leader.report.postgres.as_ref()?;
        let end = WalEnd {
            timeline: postgres.timeline?,
            lsn: last_lsn(postgres)?,
        };
        Some((state.system_id?, state.inherited_wal.unwrap_or(end).max(end)))
    };
    let (system_id, end) = found().ok_or_else(|| refusal!(NotYet, "the standby leader is not running"))?;
    Ok(SiteToken {
        system_id,
        end,
        generation: state.next_generation(),
        from: own.id,
        to,
    })
}

/// Checks that this cluster may use or decline the token.
pub(super) fn check(state: &State, token: SiteToken) -> Result<(), Refusal> {
    let own = state.handover;
    if token.to != own.id {
        let hint = if token.from == own.id {
            "to cancel the site switch, run `matriarch site decline TOKEN` there, which prints a token for this cluster"
        } else {
            "use it at that cluster"
        };
        return Err(refusal!(
            "the token is for {}, not for this cluster (ID {}). Hint: {hint}",
            state.describe_cluster(token.to),
            own.id
        ));
    }
    if state.system_id != Some(token.system_id) {
        return Err(refusal!(
            "the token belongs to another database cluster (its system identifier differs)"
        ));
    }
    let mut others = state.remote_clusters.values();
    if token.generation <= own.generation
        || others.any(|other| {
            other.generation > token.generation || other.version() == (token.generation, ClusterRole::Primary)
        })
        || Some(token.end.timeline) < state.timeline()
    {
        return Err(refusal!(
            "the token is no longer valid: it was used or declined, or a cluster has been promoted \
             since. Hint: see `matriarch site list` at both sites"
        ));
    }
    Ok(())
}

/// The token that returns the right to have a primary to the sender of `token`. Repeating the request returns the same one.
///
/// # Errors
/// The token is not valid here.
pub fn decline(state: &State, token: SiteToken) -> Result<SiteToken, Refusal> {
    let back = SiteToken {
        generation: token.generation.saturating_add(1),
        from: token.to,
        to: token.from,
        ..token
    };
    require_standby(state)?;
    if state.handover.token != Some(back) {
        check(state, token)?;
    }
    Ok(back)
}
