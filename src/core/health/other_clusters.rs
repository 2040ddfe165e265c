//! Does a standby cluster follow its upstream, and would a primary cluster notice the promotion of a standby cluster?

use super::durability::LAG;
use super::{Evidence, running, server, size};
use crate::cluster::{ClusterRole, Code, Report};
use crate::text::shell_word;

/// A standby leader that gets no WAL or no answer from its upstream for this long does not follow, ms.
const STALLED_MS: u64 = 8_000;

/// The most fundamental problem of a running standby leader, unless it reports one itself.
pub(super) fn upstream_problem(evidence: &Evidence<'_>, leader: &Report) -> Option<(Code, String)> {
    let facts = evidence.facts;
    let state = &evidence.facts.state;
    let upstream = leader.upstream();
    if leader
        .monitoring
        .conditions
        .iter()
        .any(|own| own.code == Code::UpstreamNotFollowed)
    {
        return None;
    }
    let is_demoted = state.handover.role == ClusterRole::Demoted;
    if upstream.is_none_or(|upstream| !upstream.is_primary) && (is_demoted || state.handover.token.is_some())
    {
        let what = state.handover.token.map_or("was demoted".to_owned(), |token| {
            format!("has issued a token for {}", state.describe_cluster(token.to))
        });
        return Some((
            Code::SiteSwitchPending,
            format!("this cluster {what}, and has not found a new primary to follow"),
        ));
    }
    facts.settings.standby_cluster.as_ref()?.host.as_ref()?;
    let not_followed = |text| Some((Code::UpstreamNotFollowed, text));
    if !running(leader)?.is_streaming() {
        return not_followed(format!(
            "the standby leader is not streaming from the upstream cluster. Hint: check the upstream \
             cluster, and the PostgreSQL log of the standby leader; if the WAL or the slot that it needs \
             is gone, `matriarch reinit {} {}` rebuilds this cluster",
            shell_word(&facts.scope),
            shell_word(leader.member())
        ));
    }
    if let Some(server) = server(leader).filter(|server| server.upstream_stalled_ms >= STALLED_MS) {
        return not_followed(format!(
            "the upstream cluster has more WAL, but none was received for {} s",
            server.upstream_stalled_ms / 1_000
        ));
    }
    if let Some(upstream) = upstream.filter(|upstream| upstream.age_ms >= STALLED_MS) {
        return not_followed(format!(
            "no server of the upstream cluster has answered for {} s",
            upstream.age_ms / 1_000
        ));
    }
    match leader.upstream_lag() {
        None => Some((
            Code::UpstreamNotPrimary,
            "no primary of the upstream cluster answers, so the lag is unknown".to_owned(),
        )),
        Some(lag) => (lag > LAG).then(|| {
            (
                Code::ReplicationLag,
                format!("it is {} behind the upstream primary", size(lag)),
            )
        }),
    }
}

/// The standby clusters that the primary cannot poll.
pub(super) fn unreachable(evidence: &Evidence<'_>, primary: &Report) -> Vec<(Code, String)> {
    const EFFECT: &str = "so this cluster would not notice its promotion";
    let state = &evidence.facts.state;
    let Some(survey) = primary.survey(state.epoch) else {
        return Vec::new();
    };
    let known = survey.unreachable.iter().filter_map(|(id, why)| {
        Some(format!(
            "standby {} does not answer, {EFFECT}: {why}. Hint: if it has been promoted to replace this \
             cluster, run `matriarch demote-cluster --host HOSTS` here at once; otherwise check that \
             cluster, the network and its pg_hba.conf. Run `matriarch site forget {id}` only if it has \
             been removed permanently",
            state.remote_clusters.get(id)?
        ))
    });
    let new = survey
        .unidentified
        .iter()
        .map(|(server, why)| format!("the standby cluster at {server} does not answer, {EFFECT}: {why}"));
    known
        .chain(new)
        .map(|text| (Code::StandbyClusterUnreachable, text))
        .collect()
}
