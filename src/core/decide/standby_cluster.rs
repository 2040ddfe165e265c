//! Standby clusters (`standby_cluster`): one member, the standby leader, follows the primary of another cluster, and the others
//! follow it. No client writes here, so a change of leader loses nothing, provided that it has the WAL from before a demotion.
//!
//! ```text
//!  section added:    the primary stops cleanly -> it leads in the next epoch (`Origin::Standby`), as a standby
//!  its source goes to another timeline -> that enters the agreed history
//!  the standby leader is reinitialized -> it keeps the lead; the history becomes that of its new copy; diverged members are cloned
//!  its new copy has another system identifier -> that is agreed, in a new epoch; all other members are cloned
//!  section removed:  the standby leader is promoted, to a timeline above all that were agreed
//! ```

use super::candidate;
use super::rules::{PROMOTION_WAIT_MS, Verdict, promote, propose, wait};
use super::slots::is_promotable;
use super::view::{View, last_lsn};
use super::wal_check;
use crate::cluster::{
    Act, ClusterInfo, ClusterRole, Fitness, MemberName, Origin, PostgresState, Promotion, Rebuild, Role,
    State,
};

/// The rule that makes the cluster start or stop following another one.
pub(super) fn standby(view: &View<'_>) -> Option<Verdict> {
    let (holder, _) = view.state.primacy.held()?;
    let (origin, _) = view.state.primacy.origin()?;
    match (view.settings.standby_cluster.is_some(), origin == Origin::Standby) {
        (false, false) => None,
        (true, false) => begin(view, holder, origin),
        (true, true) if view.state.handover.role == ClusterRole::Primary => lead(
            view,
            holder,
            "this cluster was demoted again before a member was promoted".to_owned(),
        ),
        (true, true) => go_on(view),
        (false, true) if view.state.system_id.is_none() => None,
        (false, true) => end(view, holder),
    }
}

/// The rule `demote-cluster`. No procedure and no pause delays it, because two clusters would accept writes.
pub(super) fn demote(view: &View<'_>) -> Option<Verdict> {
    let state = view.state;
    let mut required = state
        .members
        .keys()
        .filter_map(|name| view.fresh(name)?.report.demotion());
    let demotion = required
        .find(|demotion| (demotion.of.0, &demotion.of.1) == (state.handover.generation, &state.config))?;
    let act = Act::Configure {
        config: demotion.config.clone(),
        ttl_ms: state.ttl_ms,
        paused: state.pause.is_on(),
    };
    propose(
        act,
        format!("demoting this cluster to a standby cluster: {}", demotion.reason),
    )
}

/// The rule `remote-cluster`.
pub(super) fn record(view: &View<'_>) -> Option<Verdict> {
    let state = view.state;
    let known = &view.state.remote_clusters;
    let survey = view.fresh(state.primacy.holder()?)?.report.survey(state.epoch)?;
    if let Some(gone) = survey.replaced.iter().find_map(|id| known.get(id)) {
        return propose(
            Act::ForgetCluster(gone.id),
            format!("the servers of {gone} now belong to another cluster"),
        );
    }
    let is_news = |info: &&ClusterInfo| match known.get(&info.id) {
        Some(before) => info.version() >= before.version() && before != *info,
        None => {
            survey.connected.contains(info)
                && info.id != state.handover.id
                && known.len() < State::REMOTE_CLUSTERS
        }
    };
    let info = survey.answers().find(is_news)?;
    let role = if info.role == ClusterRole::Primary {
        "the primary cluster"
    } else {
        "a standby cluster"
    };
    propose(
        Act::RecordCluster(info.clone()),
        format!("{info} is {role}, at {}", info.address()?.host),
    )
}

/// Makes this member the standby leader.
pub(super) fn lead(view: &View<'_>, member: &MemberName, reason: String) -> Option<Verdict> {
    let is_demotion = view.state.system_id.is_some() && !view.state.primacy.is_standby();
    let stopped = view
        .ended()
        .filter(|(received, ..)| received.report.member() == member)
        .and_then(|(_, end, _)| end);
    let on_disk = view
        .fresh(member)
        .and_then(|received| received.report.postgres.as_ref()?.wal_end);
    let act = Act::LeadStandbyCluster {
        member: member.clone(),
        epoch: view.state.epoch.next(),
        end: if is_demotion {
            stopped.or(on_disk).or_else(|| wal_check::min_wal(view, member))
        } else {
            None
        },
    };
    propose(act, reason)
}

fn begin(view: &View<'_>, holder: &MemberName, origin: Origin) -> Option<Verdict> {
    let postgres = view
        .fresh(holder)
        .and_then(|received| received.report.postgres.as_ref());
    if postgres.is_some_and(|postgres| postgres.reading_wal)
        && view.ended().is_none_or(|(_, end, _)| end.is_none())
    {
        return wait(format!("{holder} is reading the end of its WAL"));
    }
    if let Some((_, end, _)) = view.ended() {
        let at = end.map_or("an unknown position".to_owned(), |end| end.lsn.to_string());
        return lead(
            view,
            holder,
            format!("primary {holder} stopped at {at}; this cluster is now a standby cluster"),
        );
    }
    let postgres = view.holding()?.report.postgres.as_ref()?;
    if view.state.system_id.is_none() && origin == Origin::Bootstrap && postgres.role == Role::Primary {
        return wait(format!(
            "{holder} is running a primary, but standby_cluster is set. Hint: stop its PostgreSQL, or remove standby_cluster"
        ));
    }
    // It was to become primary, and has not begun.
    let waits = match postgres.state {
        PostgresState::Running => postgres.role == Role::Replica,
        PostgresState::Stopping => false,
        _ => postgres.role != Role::Primary,
    };
    let reason = format!("{holder} replicates from the primary of another cluster");
    waits.then(|| lead(view, holder, reason)).flatten()
}

fn go_on(view: &View<'_>) -> Option<Verdict> {
    let received = view.holding()?;
    let (holder, epoch) = view.state.primacy.held()?;
    let begun = view
        .state
        .switchover
        .as_ref()
        .and_then(|switchover| switchover.of(epoch));
    if let Some(begun) = begun {
        let target = candidate::named(view, &begun.to).ok()?;
        return lead(
            view,
            &target.name,
            format!("from {holder} to {}, as requested", begun.to),
        );
    }
    let is_begun = view.now.since(view.held_since.max(view.lead_since)) >= PROMOTION_WAIT_MS;
    // The other members may have diverged as well, and would become the source of the new copy.
    let rebuild = received.report.rebuild;
    if is_begun
        && rebuild.is_none()
        && !view.leads(&received.report, epoch)
        && !view.state.pause.is_on()
        && let Some(next) = candidate::candidates(view).first()
    {
        return lead(
            view,
            &next.name,
            format!(
                "PostgreSQL is not running on {holder}, and {} can take over",
                next.name
            ),
        );
    }
    let postgres = received.report.postgres.as_ref()?;
    if let Some(system_id) = view.other_system_id(postgres) {
        // The other members keep their data until the new copy has proved that it runs.
        if rebuild.is_none() || !view.leads(&received.report, epoch) {
            return None;
        }
        let act = Act::AdoptUpstream {
            epoch: epoch.next(),
            system_id,
            timeline: postgres.timeline?,
        };
        return propose(
            act,
            format!("{holder} was reinitialized from an upstream cluster with system identifier {system_id}"),
        );
    }
    if let Some(timeline) = postgres.timeline
        && rebuild == Some(Rebuild::Following)
        && Some(timeline) < view.state.timeline()
    {
        let reason = format!("{holder} was reinitialized from a primary on timeline {timeline}");
        return propose(Act::Rebuilt { timeline }, reason);
    }
    let fork = postgres
        .fork
        .filter(|fork| Some(fork.timeline) == postgres.timeline)?;
    if !view.state.timeline().is_some_and(|known| known < fork.timeline) {
        return None;
    }
    let followed = Promotion {
        timeline: fork.timeline,
        parent: fork.parent,
        switch: fork.switch,
        member: holder.clone(),
        incarnation: received.report.info.incarnation,
        epoch,
        rule: "standby-cluster".to_owned(),
        at_ms: view.wall_ms,
    };
    propose(
        Act::Followed(followed),
        format!(
            "the upstream cluster switched to timeline {} at {}",
            fork.timeline, fork.switch
        ),
    )
}

/// The standby leader is promoted; another one if its PostgreSQL does not run, or if it must not be primary. If it is silent, the
/// rules for a silent primary choose.
fn end(view: &View<'_>, holder: &MemberName) -> Option<Verdict> {
    let received = view.holding()?;
    let own = received.report.postgres.as_ref().and_then(|postgres| {
        let member = view.state.member(holder)?;
        let may =
            is_promotable(member) && member.fitness == Fitness::Fit && received.report.unpromotable.is_none();
        let candidate = candidate::Candidate {
            name: holder.clone(),
            last_lsn: last_lsn(postgres)?,
            has_streamed: true,
        };
        (postgres.is_standby() && may).then_some(candidate)
    });
    let Some(next) = own.or_else(|| candidate::candidates(view).into_iter().next()) else {
        return wait(format!(
            "standby_cluster was removed; {holder} will be promoted once its PostgreSQL is running"
        ));
    };
    let reason = format!(
        "standby_cluster was removed; {} has WAL up to {}",
        next.name, next.last_lsn
    );
    promote(view, &next, reason)
}
