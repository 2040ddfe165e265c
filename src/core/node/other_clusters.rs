//! Keeps this node from being primary after another cluster has taken over (`docs/design.md`, "Two clusters").

use super::observation::Observation;
use super::outputs::Outputs;
use super::situation::Situation;
use crate::cluster::{Demotion, Moment, RemoteReport, UpstreamReport};
use crate::config;
use crate::decide::duty::Duty;
use crate::decide::remote::follower;
use serde_json::json;

/// After this long without a primary, a standby cluster may have been promoted, ms. A shorter failover waits for no poll.
const OUTAGE_MS: u64 = 5_000;

/// What this node remembers for that.
#[derive(Debug, Default)]
pub(super) struct OtherClusters {
    /// When a primary of this cluster was last known to run.
    primary_seen_at: Option<Moment>,
}

impl OtherClusters {
    /// Notes that the cluster has a primary, and ends an offline demotion that is done or outdated.
    pub(super) fn observe(&mut self, situation: &Situation<'_>, out: &mut Outputs) {
        let Situation { observed, ledger, .. } = situation;
        if !situation.is_caught_up {
            return;
        }
        let is_standby = observed.state.primacy.is_standby();
        let generation = observed.state.handover.generation;
        if !is_standby && observed.primary_endpoint(false).is_some() {
            self.primary_seen_at = Some(observed.now);
        }
        let is_outdated = ledger.generation != generation;
        if is_outdated && !is_standby && ledger.demotion.is_some() {
            out.warn("ignoring demote-cluster --offline: this cluster was promoted while this node was down");
        }
        let is_demoted = is_standby && observed.settings.standby_cluster.is_some();
        if is_outdated || is_demoted {
            out.record(|ledger| {
                ledger.generation = generation;
                ledger.demotion = None;
            });
        }
    }

    /// After an outage, delays a new primary until the other clusters have been polled in its epoch.
    pub(super) fn await_poll(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let Duty::BecomePrimary { epoch, .. } = agreed else {
            return None;
        };
        let was_down = self
            .primary_seen_at
            .is_none_or(|at| observed.now.since(at) >= OUTAGE_MS);
        (was_down && !observed.state.remote_clusters.is_empty() && observed.survey.epoch != *epoch)
            .then(|| Duty::Wait("checking whether a standby cluster has been promoted".to_owned()))
    }
}

/// Keeps this node from being primary once its cluster must become a standby cluster.
pub(super) fn yield_to_successor(situation: &Situation<'_>, agreed: &Duty) -> Option<Duty> {
    let Situation { observed, ledger, .. } = situation;
    let must_yield = ledger.demotion.is_some() || observed.state.successor(&observed.survey.known).is_some();
    match agreed {
        // A pause or failsafe mode keeps a primary running although the demotion cannot be committed.
        Duty::Serve(epoch) if must_yield => Some(Duty::Demote(*epoch)),
        Duty::BecomePrimary { .. } if must_yield => Some(Duty::Wait(
            "this cluster is being demoted to a standby cluster".to_owned(),
        )),
        _ => None,
    }
}

/// The part of the report that concerns other clusters.
pub(super) fn report(situation: &Situation<'_>) -> Option<Box<RemoteReport>> {
    let observed = situation.observed;
    let primary = observed
        .probe()
        .filter(|probe| !probe.in_recovery)
        .zip(observed.config.postgresql.as_ref());
    let followers = primary.into_iter().flat_map(|(probe, section)| {
        probe
            .walsenders
            .iter()
            .filter_map(|sender| follower(sender, &section.auth.replication.username))
    });
    let report = RemoteReport {
        followers: followers.collect(),
        survey: observed.survey.clone(),
        upstream: observed.chosen_remote().map(|server| UpstreamReport {
            endpoint: server.endpoint.clone(),
            system_id: server.system_id,
            is_primary: server.is_primary,
            is_reachable: server.is_reachable,
            age_ms: observed.now.since(server.asked_at),
            end: server.end,
            rewind: server.rewind,
        }),
        demotion: demotion(situation),
    };
    (report != RemoteReport::default()).then(|| Box::new(report))
}

fn demotion(situation: &Situation<'_>) -> Option<Demotion> {
    let Situation { observed, ledger, .. } = situation;
    let state = &observed.state;
    if !situation.is_caught_up || observed.settings.standby_cluster.is_some() {
        return None;
    }
    let (change, reason) = match &ledger.demotion {
        Some(change) => (
            change.clone(),
            format!(
                "an operator ran demote-cluster --offline on {}",
                observed.config.name
            ),
        ),
        None => {
            let successor = state.successor(&observed.survey.known)?;
            let address = successor.address()?;
            let change = json!({"standby_cluster": {"host": address.host, "port": address.port}});
            (
                change.to_string(),
                format!("{successor} has been promoted in its place"),
            )
        }
    };
    // The parsed settings may be older than the state.
    if config::settings(&state.config).ok()?.standby_cluster.is_some() {
        return None;
    }
    Some(Demotion {
        of: (state.handover.generation, state.config.clone()),
        config: config::amended(&state.config, &change, false).ok()??,
        reason,
    })
}
