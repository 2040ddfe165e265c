//! Keeps this node from being primary after another cluster has taken over (`docs/design.md`, "Two clusters").

use super::Core;
use super::observation::Observation;
use crate::cluster::{Demotion, RemoteReport, UpstreamReport};
use crate::config;
use crate::decide::duty::Duty;
use crate::decide::remote::follower;
use serde_json::json;

/// After this long without a primary, a standby cluster may have been promoted, ms. A shorter failover waits for no poll.
const OUTAGE_MS: u64 = 5_000;

impl Core {
    /// Notes that the cluster has a primary, and ends an offline demotion that is done or outdated.
    pub(super) fn watch_other_clusters(&mut self, observed: &Observation) {
        if !self.caught_up {
            return;
        }
        let is_standby = observed.state.primacy.is_standby();
        let generation = observed.state.handover.generation;
        if !is_standby && observed.primary_endpoint(false).is_some() {
            self.primary_seen_at = Some(observed.now);
        }
        let is_outdated = self.ledger.generation != generation;
        if is_outdated && !is_standby && self.ledger.demotion.is_some() {
            self.actions.warn(
                "ignoring demote-cluster --offline: this cluster was promoted while this node was down",
            );
        }
        if is_outdated
            || self.ledger.demotion.is_some() && is_standby && observed.settings.standby_cluster.is_some()
        {
            self.record(|ledger| {
                ledger.generation = generation;
                ledger.demotion = None;
            });
        }
    }

    /// Keeps this node from being primary once its cluster must become a standby cluster.
    pub(super) fn yield_to_other_cluster(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let must_yield =
            self.ledger.demotion.is_some() || observed.state.successor(&observed.survey.known).is_some();
        match agreed {
            // A pause or failsafe mode keeps a primary running although the demotion cannot be committed.
            Duty::Serve(epoch) if must_yield => Some(Duty::Demote(*epoch)),
            Duty::BecomePrimary { .. } if must_yield => Some(Duty::Wait(
                "this cluster is being demoted to a standby cluster".to_owned(),
            )),
            _ => None,
        }
    }

    /// After an outage, delays a new primary until the other clusters have been polled in its epoch.
    pub(super) fn await_poll_of_other_clusters(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let Duty::BecomePrimary { epoch, .. } = agreed else {
            return None;
        };
        let was_down = self
            .primary_seen_at
            .is_none_or(|at| observed.now.since(at) >= OUTAGE_MS);
        (was_down && !observed.state.remote_clusters.is_empty() && observed.survey.epoch != *epoch)
            .then(|| Duty::Wait("checking whether a standby cluster has been promoted".to_owned()))
    }

    /// The part of the report that concerns other clusters.
    pub(super) fn remote_report(&self, observed: &Observation) -> Option<Box<RemoteReport>> {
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
            demotion: self.demotion(observed),
        };
        (report != RemoteReport::default()).then(|| Box::new(report))
    }

    fn demotion(&self, observed: &Observation) -> Option<Demotion> {
        let state = &observed.state;
        if !self.caught_up || observed.settings.standby_cluster.is_some() {
            return None;
        }
        let (change, reason) = match &self.ledger.demotion {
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
}
