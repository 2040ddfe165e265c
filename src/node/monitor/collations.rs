//! Reads how the collations of every database sort.

use super::{Input, PAUSE_MS, RETRY_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Collations, Failure, Moment};
use std::sync::Arc;

/// The shortest interval of reading them while the list of databases is unchanged, and the interval per database, ms.
const INTERVAL_MS: u64 = 60_000;
const PER_DATABASE_MS: u64 = 3_000;

#[derive(Default)]
pub(super) struct CollationOrders {
    databases: Vec<String>,
    due: Moment,
    found: Option<Collations>,
}

impl Check for CollationOrders {
    type Input = Input;
    /// `None` until the databases have been read.
    type Value = Option<Collations>;
    const SUBJECT: &str = "the collations";
    const DEADLINE_MS: u64 = 900_000;
    const DELAY_MS: u64 = PAUSE_MS;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        // `Resources` reports a server that does not answer.
        if let Some((ops, probe)) = &input.server
            && let Ok(databases) = ops.session.database_names().await
            && (databases != self.databases || clock::now() >= self.due)
        {
            let mut found = Collations::default();
            for database in &databases {
                if let Err(why) = ops
                    .session
                    .add_collations(database, probe.server_version / 10_000, &mut found)
                    .await
                {
                    found.error.get_or_insert(format!(
                        "could not check the collations of database {database}: {why}"
                    ));
                }
            }
            let least_ms = if found.error.is_some() {
                RETRY_MS
            } else {
                INTERVAL_MS
            };
            self.due = clock::now().plus(least_ms.max(PER_DATABASE_MS * databases.len() as u64));
            self.databases = databases;
            self.found = Some(found);
        }
        Ok(self.found.clone())
    }
}
