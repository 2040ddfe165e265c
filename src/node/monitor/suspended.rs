//! Finds suspended processes of the server, and resumes its background processes.

use super::{Input, PAUSE_MS};
use crate::node::operations::blocking;
use crate::node::periodic::Check;
use matriarch_base::clock;
use matriarch_core::cluster::{FAILED_MS, Failure, Moment};
use matriarch_postgres::SuspendedProcess;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many processes a report names.
const REPORTED: usize = 5;
/// The shortest suspension of a process that is not essential, ms. PostgreSQL's timeouts of replication are as long.
const NONESSENTIAL_MS: u64 = 60_000;

/// When each process was first found suspended.
#[derive(Default)]
pub(super) struct SuspendedProcesses(BTreeMap<SuspendedProcess, Moment>);

impl Check for SuspendedProcesses {
    type Input = Input;
    type Value = Vec<String>;
    const SUBJECT: &str = "the server's processes";
    const DEADLINE_MS: u64 = 30_000;

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let found = match input.supervised {
            Some(postmaster) => blocking(move || Ok(SuspendedProcess::below(postmaster))).await?,
            None => Vec::new(),
        };
        let now = clock::now();
        let before = std::mem::take(&mut self.0);
        let limit_ms = input.settings.primary_hang_timeout_ms;
        let mut reported = Vec::new();
        for process in found {
            let since = before.get(&process).copied().unwrap_or(now);
            let suspended_ms = now.since(since);
            let is_due = (1..=suspended_ms).contains(&limit_ms)
                && (process.is_essential() || suspended_ms >= NONESSENTIAL_MS);
            if is_due && !input.is_paused && process.resume() {
                tracing::warn!(
                    "sent SIGCONT to PostgreSQL's {process}, which was suspended for {} s",
                    suspended_ms / 1_000
                );
            }
            if suspended_ms >= FAILED_MS && reported.len() < REPORTED {
                reported.push(process.to_string());
            }
            self.0.insert(process, since);
        }
        Ok(reported)
    }
}
