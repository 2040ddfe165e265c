//! Makes the primary's subscriptions wait for its standbys in a synchronous mode, and finds those that have stalled.

use super::{Input, PAUSE_MS, RETRY_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Moment, SyncMode};
use std::collections::BTreeMap;
use std::sync::Arc;

const INTERVAL_MS: u64 = 1_000;
const MAX_REPORTED: usize = 5;
/// How long a worker may be missing, ms. PostgreSQL starts one within 5 s, and it counts 5 s later.
const PATIENCE_MS: u64 = 20_000;

#[derive(Default)]
pub(super) struct Subscriptions {
    /// Those that could not be altered at the last attempt.
    failed: Vec<String>,
}

impl Check for Subscriptions {
    type Input = Input;
    /// A few of those that could not be altered.
    type Value = Vec<String>;
    const SUBJECT: &str = "the subscriptions";
    const DEADLINE_MS: u64 = 120_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn pause_ms(&self) -> u64 {
        if self.failed.is_empty() {
            INTERVAL_MS
        } else {
            RETRY_MS
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let Some((ops, probe)) = &input.server else {
            return Ok(Vec::new());
        };
        let is_synchronous = input.settings.synchronous_mode != SyncMode::Off;
        let may_write = !probe.in_recovery && !input.is_paused && !input.is_changing_primary;
        if !is_synchronous || !may_write {
            return Ok(Vec::new());
        }
        let mut failed = Vec::new();
        for subscription in ops.session.asynchronous_subscriptions().await? {
            match ops.session.make_synchronous(&subscription).await {
                Ok(()) => tracing::info!(
                    "set synchronous_commit of {subscription} to on, so that its rows are visible only when a standby has them. \
                     Hint: to accept that a failover loses rows, set it to local"
                ),
                Err(why) => {
                    let place = format!("{subscription} (off)");
                    if !self.failed.contains(&place) {
                        tracing::warn!("could not set synchronous_commit of {subscription} to on: {why}");
                    }
                    failed.push(place);
                }
            }
        }
        failed.sort();
        self.failed = failed;
        Ok(self.failed.iter().take(MAX_REPORTED).cloned().collect())
    }
}

/// The subscriptions and tables without a worker, and when each will count as stalled.
#[derive(Default)]
pub(super) struct StalledSubscriptions(BTreeMap<String, Moment>);

impl Check for StalledSubscriptions {
    type Input = Input;
    type Value = Vec<String>;
    const SUBJECT: &str = "the workers of the subscriptions";
    const DEADLINE_MS: u64 = 60_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn reset(&mut self) {
        self.0.clear();
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let idle = match &input.server {
            Some((ops, probe)) if !probe.in_recovery => ops.session.idle_subscriptions().await?,
            _ => Vec::new(),
        };
        let now = clock::now();
        self.0.retain(|name, _| idle.contains(name));
        for name in idle {
            self.0.entry(name).or_insert(now.plus(PATIENCE_MS));
        }
        let stalled = self.0.iter().filter(|(_, due)| now >= **due);
        Ok(stalled.map(|(name, _)| name.clone()).take(MAX_REPORTED).collect())
    }
}
