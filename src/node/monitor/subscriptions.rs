//! In a synchronous mode, makes the primary's subscriptions wait for its standbys.

use super::{Input, RETRY_MS};
use crate::node::periodic::{Change, Check};
use matriarch_core::cluster::{Failure, SyncMode};
use std::sync::Arc;

const INTERVAL_MS: u64 = 1_000;
const MAX_REPORTED: usize = 5;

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
