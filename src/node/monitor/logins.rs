//! Opens the connections that this member would need to each one that could become primary: its standby's, pg_rewind's and its proxy's.

use super::{Input, PAUSE_MS, RETRY_MS, THOROUGH_MS};
use crate::node::PostgresOps;
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Endpoint, Facts, Failure, MemberName, Moment, PeerErrors};
use matriarch_postgres::PeerFailure;
use matriarch_proxy::{LoginFailure, check_login};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The results of one round.
#[derive(Clone, Default)]
pub(super) struct Connections {
    pub(super) began_at: Moment,
    /// The errors of the replication logins.
    pub(super) streams: BTreeMap<MemberName, String>,
    pub(super) others: PeerErrors,
}

impl Connections {
    fn failed(&self) -> impl Iterator<Item = &MemberName> {
        self.streams
            .keys()
            .chain(self.others.rewind.keys())
            .chain(self.others.proxy.keys())
    }

    /// Tests the connections to one peer. For all but the stream, a server that is busy or silent shows nothing.
    async fn test(&mut self, ops: &PostgresOps, input: &Input, (name, endpoint): &(MemberName, Endpoint)) {
        if let Err(failure) = Box::pin(ops.postgres.rehearse_stream(endpoint)).await {
            if matches!(failure, PeerFailure::Unanswered(_)) {
                self.others.unanswered.insert(name.clone());
            }
            let (PeerFailure::Unanswered(why) | PeerFailure::Busy(why) | PeerFailure::Refused(why)) = failure;
            self.streams.insert(name.clone(), why);
            return;
        }
        if ops.effective(&input.settings).use_pg_rewind
            && let Err(PeerFailure::Refused(why)) = Box::pin(ops.postgres.rehearse_rewind(endpoint)).await
        {
            self.others.rewind.insert(name.clone(), why);
        }
        if let Some((proxy, section)) = input.config.proxy.as_ref().zip(input.config.postgresql.as_ref())
            && let role = crate::proxy_control::proxy_role(proxy, section)
            && let Err(LoginFailure::Refused(why)) = Box::pin(check_login(&role, endpoint)).await
        {
            self.others.proxy.insert(name.clone(), why);
        }
    }
}

#[derive(Default)]
pub(super) struct PeerLogins {
    /// The generation of the local configuration, and the peers, at the last confirmed test.
    tested: Option<(String, Vec<(MemberName, Endpoint)>)>,
    interval_ms: u64,
    failures: LoginFailures,
    confirmed: Option<Connections>,
}

impl Check for PeerLogins {
    type Input = Input;
    /// `None` until a result is confirmed.
    type Value = Option<Connections>;
    const SUBJECT: &str = "the connections to the other servers";
    const DEADLINE_MS: u64 = 60_000;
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
        let situation = Some((input.generation.clone(), input.peers.clone()));
        let last = self.confirmed.as_ref().map(|it| it.began_at);
        if let Some((ops, _)) = &input.server
            && (situation != self.tested || input.is_due(last, self.interval_ms))
        {
            let mut found = Connections {
                began_at: clock::now(),
                ..Connections::default()
            };
            for peer in &input.peers {
                found.test(ops, input, peer).await;
            }
            let evidence_ms = Facts::evidence_ms(&input.settings);
            let is_confirmed = self.failures.confirm(found.failed(), found.began_at, evidence_ms);
            let pause_ms = if found.failed().next().is_none() {
                THOROUGH_MS
            } else {
                RETRY_MS
            };
            self.interval_ms = clock::now().since(found.began_at) + pause_ms;
            if is_confirmed {
                self.tested = situation;
                self.confirmed = Some(found);
            } else {
                self.tested = None;
            }
        }
        Ok(self.confirmed.clone())
    }
}

/// For each peer, the time since which logins have failed.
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
