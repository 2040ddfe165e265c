//! Ends the transactions that keep the last standbys from opening (`docs/design.md`, "What applications write").
//!
//! A standby that starts while a transaction on the primary has more than 64 subtransactions accepts no connections until that has ended. It
//! can then neither acknowledge commits nor be promoted. That is tolerated while another standby runs.

use super::{Input, PAUSE_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Lsn, MemberName, Moment, PostgresState, Report};
use std::sync::Arc;

/// Time in which such transactions may end by themselves, ms. A standby learns that within 15 s.
const GRACE_MS: u64 = 20_000;

/// Since when the standbys have been starting, and where the primary's WAL ended then.
#[derive(Default)]
pub(super) struct UnopenedStandbys(Option<(Moment, Lsn)>);

/// The other members whose servers are starting, unless one of them has a running server.
pub(super) fn unopened<'a>(others: impl Iterator<Item = &'a Report> + Clone) -> Vec<MemberName> {
    let in_state = |state| {
        let is_in_it = move |report: &&Report| report.postgres.as_ref().is_some_and(|it| it.state == state);
        others.clone().filter(is_in_it)
    };
    if in_state(PostgresState::Running).next().is_some() {
        return Vec::new();
    }
    in_state(PostgresState::Starting)
        .map(|report| report.member().clone())
        .collect()
}

impl Check for UnopenedStandbys {
    type Input = Input;
    type Value = ();

    const SUBJECT: &str = "the transactions that keep standbys from opening";
    const DEADLINE_MS: u64 = 10_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn reset(&mut self) {
        self.0 = None;
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<(), Failure> {
        let is_needed = !input.unopened.is_empty() && !input.is_paused;
        let primary = input
            .server
            .as_ref()
            .filter(|(_, probe)| is_needed && !probe.in_recovery);
        let Some((ops, Some(position))) = primary.map(|(ops, probe)| (ops, probe.location)) else {
            self.0 = None;
            return Ok(());
        };
        let now = clock::now();
        let (since, reached) = *self.0.get_or_insert((now, position));
        if now.since(since) < GRACE_MS {
            return Ok(());
        }
        self.0 = None;
        let major = ops.postgres.version().major;
        for pid in ops
            .session
            .end_overflowed(&input.unopened, reached, GRACE_MS, major)
            .await?
        {
            tracing::warn!(
                "terminated process {pid}: no standby accepts connections, which a long transaction with more than 64 subtransactions causes"
            );
        }
        Ok(())
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }
}
