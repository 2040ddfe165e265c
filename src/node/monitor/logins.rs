//! Tests a replication connection to each member that this one may have to stream from.

use super::{Input, PAUSE_MS, RETRY_MS, SLOW_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Endpoint, Facts, Failure, MemberName, Moment};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct ReplicationLogins {
    /// The generation of the local configuration, and the peers, at the last confirmed test.
    tested: Option<(String, Vec<(MemberName, Endpoint)>)>,
    due: Moment,
    failures: LoginFailures,
    confirmed: Option<BTreeMap<MemberName, String>>,
}

impl Check for ReplicationLogins {
    type Input = Input;
    /// The errors by peer; `None` until a result is confirmed.
    type Value = Option<BTreeMap<MemberName, String>>;
    const SUBJECT: &str = "the replication logins";
    const DEADLINE_MS: u64 = 60_000;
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
        let situation = Some((input.generation.clone(), input.peers.clone()));
        let started = clock::now();
        if let Some((ops, _)) = &input.server
            && (situation != self.tested || started >= self.due)
        {
            let mut errors = BTreeMap::new();
            for (name, endpoint) in &input.peers {
                if let Err(why) = Box::pin(ops.postgres.check_replication_login(endpoint)).await {
                    errors.insert(
                        name.clone(),
                        why.to_string().replace("psql failed: psql: error: ", ""),
                    );
                }
            }
            let is_confirmed =
                self.failures
                    .confirm(errors.keys(), started, Facts::evidence_ms(&input.settings));
            self.due = clock::now().plus(if errors.is_empty() { SLOW_MS } else { RETRY_MS });
            if is_confirmed {
                self.tested = situation;
                self.confirmed = Some(errors);
            } else {
                self.tested = None;
            }
        }
        Ok(self.confirmed.clone())
    }
}

/// For each peer, the time since which replication logins have failed.
#[derive(Default)]
struct LoginFailures(BTreeMap<MemberName, Moment>);

impl LoginFailures {
    /// Records the failures of a test, and returns whether all have lasted for `evidence_ms`. A shorter one may be that of a peer that has
    /// died, and whose last report still shows that it runs.
    fn confirm<'a>(
        &mut self,
        failed: impl Iterator<Item = &'a MemberName>,
        now: Moment,
        evidence_ms: u64,
    ) -> bool {
        let since = |name: &MemberName| (name.clone(), self.0.get(name).copied().unwrap_or(now));
        self.0 = failed.map(since).collect();
        self.0.values().all(|since| now.since(*since) >= evidence_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_failure_is_confirmed_only_after_the_report_of_a_dead_peer_has_expired() {
        let mut failures = LoginFailures::default();
        let peer = [crate::api::fixtures::name(1)];
        let mut confirm = |failed: &[MemberName], ms| failures.confirm(failed.iter(), Moment(ms), 3_000);
        assert!(!confirm(&peer, 10_000));
        assert!(!confirm(&peer, 12_000));
        assert!(confirm(&peer, 14_000));
        assert!(confirm(&[], 20_000));
        assert!(!confirm(&peer, 50_000));
    }
}
