//! The document of `GET /site`.

use crate::cluster::{ClusterInfo, Code, Facts, Report};
use crate::procedure::overlap::{Activity, admit};
use serde::{Deserialize, Serialize};

/// This cluster and those that it knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SiteStatus {
    /// This cluster.
    pub cluster: ClusterInfo,
    /// The token that it has issued.
    pub token: Option<String>,
    /// The other clusters.
    pub others: Vec<OtherCluster>,
    /// In a standby cluster that streams on the timeline of a primary: the bytes of WAL that it has not received.
    pub lag: Option<u64>,
    /// Why it is not ready for a site switch.
    #[serde(deserialize_with = "Option::deserialize")]
    pub obstacle: Option<String>,
    /// Its WAL archive has a gap, or may have one. The next primary cluster would not know.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub archive_incomplete: bool,
}

/// Another cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OtherCluster {
    /// What it has last published.
    #[serde(flatten)]
    pub info: ClusterInfo,
    /// Whether it answered the last poll.
    pub is_reachable: bool,
}

impl SiteStatus {
    /// The status as this node knows it.
    pub fn of(facts: &Facts) -> Self {
        let state = &facts.state;
        let mut recent = facts
            .members
            .iter()
            .filter(|aged| aged.age_ms < Facts::patience_ms(&facts.settings));
        let leader = recent
            .find(|aged| Some(aged.report.member()) == state.primacy.holder())
            .map(|aged| &aged.report);
        let survey = leader.and_then(|leader| leader.survey(state.epoch));
        let other = |info: &ClusterInfo| OtherCluster {
            info: info.clone(),
            is_reachable: survey.is_some_and(|survey| survey.answers().any(|answer| answer.id == info.id)),
        };
        let lag = leader.and_then(|leader| {
            let follows = leader.postgres.as_ref()?.is_streaming()
                && Some(leader.upstream()?.end.timeline) == state.timeline();
            if follows { leader.upstream_lag() } else { None }
        });
        let conflict = admit(state, Activity::SiteSwitch, None)
            .err()
            .map(|refusal| refusal.message);
        let delayed = facts
            .settings
            .standby_cluster
            .as_ref()
            .filter(|section| section.recovery.contains_key("recovery_min_apply_delay"));
        let conflict = conflict.or(delayed.map(|_| {
            "its replay is delayed. Hint: remove standby_cluster.recovery_min_apply_delay first".to_owned()
        }));
        // The other cluster does not learn what remains to be archived. Waiting does not close a gap that is already reported.
        let has_gap = |leader: &Report| {
            leader
                .monitoring
                .conditions
                .iter()
                .any(|found| found.code == Code::ArchiveIncomplete)
        };
        let archive = match leader {
            Some(leader) if !has_gap(leader) && !state.primacy.is_standby() => leader.archive,
            _ => None,
        };
        let pending = archive.filter(|archive| archive.complete.map(|end| end.timeline) < state.timeline());
        let conflict = conflict.or(pending.map(|_| {
            "its WAL archive has not been completed since the last promotion. Hint: try again later, and see `matriarch status`"
                .to_owned()
        }));
        Self {
            cluster: state.cluster_info(&facts.scope),
            token: state.handover.token.map(|token| token.to_string()),
            others: state.remote_clusters.values().map(other).collect(),
            lag,
            archive_incomplete: pending.is_some() || leader.is_some_and(has_gap),
            obstacle: conflict.or_else(|| {
                state
                    .pause
                    .is_on()
                    .then(|| "it is paused. Hint: run `matriarch resume` there".to_owned())
            }),
        }
    }
}
