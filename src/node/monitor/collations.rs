//! Tests whether every database can be used, and reads how its collations sort.

use super::{Input, PAUSE_MS, RETRY_MS, THOROUGH_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Collations, Failure, Moment};
use matriarch_postgres::{OpenDatabase, PostgresError};
use std::sync::Arc;

/// The interval per database, if that is longer than the usual one, ms.
const PER_DATABASE_MS: u64 = 3_000;
/// How many unusable databases are reported.
const MAX_UNUSABLE: usize = 5;

#[derive(Default)]
pub(super) struct CollationOrders {
    databases: Vec<OpenDatabase>,
    interval_ms: u64,
    unusable_since: Option<Moment>,
    found: Option<(Moment, Collations)>,
}

impl Check for CollationOrders {
    type Input = Input;
    /// With the time at which the reading began; `None` until the databases have been read.
    type Value = Option<(Moment, Collations)>;
    const SUBJECT: &str = "the collations";
    const DEADLINE_MS: u64 = 900_000;
    const DELAY_MS: u64 = PAUSE_MS;

    fn compare(before: &Input, now: &Input) -> Change {
        Input::change_of_server(before, now)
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
            && let Ok(databases) = ops.session.open_databases().await
            && (databases != self.databases
                || input.is_due(self.found.as_ref().map(|(at, _)| *at), self.interval_ms))
        {
            let begun = clock::now();
            let mut found = Collations::default();
            for database in &databases {
                match ops
                    .session
                    .check_database(database, probe.server_version / 10_000, &mut found)
                    .await
                {
                    Ok(()) => {}
                    Err(PostgresError::Misconfigured(why)) => {
                        let has_room = found.unusable.len() < MAX_UNUSABLE;
                        found
                            .unusable
                            .extend(has_room.then(|| (database.to_string(), why)));
                    }
                    Err(why) => {
                        found
                            .error
                            .get_or_insert(format!("could not check database {database}: {why}"));
                    }
                }
            }
            let now = clock::now();
            let least_ms = PER_DATABASE_MS * databases.len() as u64;
            let is_sound =
                found.error.is_none() && found.unusable.is_empty() && found.missing_libraries.is_empty();
            self.interval_ms = now.since(begun) + least_ms.max(if is_sound { THOROUGH_MS } else { RETRY_MS });
            self.unusable_since = (!found.unusable.is_empty()).then(|| self.unusable_since.unwrap_or(now));
            found.is_lasting = self
                .unusable_since
                .is_some_and(|since| now.since(since) > least_ms.max(THOROUGH_MS) + RETRY_MS);
            self.databases = databases;
            self.found = Some((begun, found));
        }
        Ok(self.found.clone())
    }
}
