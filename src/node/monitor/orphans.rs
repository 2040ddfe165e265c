//! Terminates the sessions that came through the proxy of a member whose machine is lost or hangs.
//!
//! They would keep their locks and connection slots until TCP's timeouts, while their clients are back through another proxy. Shorter
//! timeouts on the server would also end the sessions of clients that read slowly.

use super::{Input, PAUSE_MS};
use crate::node::periodic::{Change, Check};
use futures_util::future::join_all;
use matriarch_core::cluster::{Endpoint, Failure, MemberName};
use matriarch_core::node::Observation;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// A machine is lost if none of its ports responds to so many attempts, of this length each. They end when its virtual IP can move.
const ATTEMPTS: u64 = 3;
const ATTEMPT_MS: u64 = 330;
/// A proxy hangs if it does not respond for this long on a connection that its kernel has accepted.
const HUNG: Duration = Duration::from_secs(3);

/// A member with a proxy that has not reported for nearly `ttl`. Its proxy may run without the daemon.
#[derive(PartialEq)]
pub(super) struct Silent {
    name: MemberName,
    /// Those of its daemon, its PostgreSQL and its proxy.
    ports: Vec<Endpoint>,
}

enum Fault {
    Unreachable,
    /// The machine may have applications that work, and a server cannot tell their sessions from those of the proxy.
    HungProxy,
}

impl Silent {
    pub(super) fn all(observed: &Observation) -> Vec<Self> {
        let limit_ms = observed
            .state
            .ttl_ms
            .saturating_sub(ATTEMPTS * ATTEMPT_MS)
            .max(3 * observed.settings.report_interval_ms);
        let since_ms = observed.now.since(observed.answer.at);
        let silent = observed
            .answer
            .digest
            .iter()
            .filter(|aged| aged.age_ms + since_ms >= limit_ms);
        let others = silent
            .map(|aged| &aged.report)
            .filter(|report| *report.member() != observed.config.name);
        let of = |report: &matriarch_core::cluster::Report| {
            let (host, port) = matriarch_core::config::address(&report.info.raft_addr, None).ok()?;
            Some(Self {
                name: report.member().clone(),
                ports: vec![
                    Endpoint { host, port },
                    report.info.postgres.clone()?,
                    report.proxy.clone()?,
                ],
            })
        };
        others.filter_map(of).collect()
    }

    async fn fault(&self) -> Option<Fault> {
        if self.is_unreachable().await {
            return Some(Fault::Unreachable);
        }
        self.has_hung_proxy().await.then_some(Fault::HungProxy)
    }

    async fn has_hung_proxy(&self) -> bool {
        let Some(proxy) = self.ports.last() else {
            return false;
        };
        let connecting = matriarch_resolver::connect(&proxy.host, proxy.port);
        let Ok(Ok(mut stream)) = tokio::time::timeout(HUNG, connecting).await else {
            return false;
        };
        tokio::time::timeout(HUNG, matriarch_postgres::request_tls(&mut stream))
            .await
            .is_err()
    }

    async fn is_unreachable(&self) -> bool {
        let limit = Duration::from_millis(ATTEMPT_MS);
        // An error of this machine, such as a failed lookup or a lack of descriptors, is no evidence.
        let may_respond = async |at: &Endpoint| {
            let connecting = matriarch_resolver::connect(&at.host, at.port);
            match tokio::time::timeout(limit, connecting).await {
                Ok(Ok(_)) => true,
                Ok(Err(why)) => !matches!(
                    why.kind(),
                    ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
                ),
                Err(_) => false,
            }
        };
        for _ in 0..ATTEMPTS {
            let (responses, ()) = tokio::join!(
                join_all(self.ports.iter().map(may_respond)),
                tokio::time::sleep(limit)
            );
            if responses.contains(&true) {
                return false;
            }
        }
        true
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let of = |at: &Endpoint| {
            at.host
                .parse()
                .map_or_else(|_| matriarch_resolver::known(&at.host), |ip| vec![ip])
        };
        self.ports.iter().flat_map(of).collect()
    }
}

pub(super) struct Orphans;

impl Check for Orphans {
    type Input = Input;
    type Value = ();
    const SUBJECT: &str = "the sessions of lost members";
    const DEADLINE_MS: u64 = 30_000;

    fn compare(before: &Input, now: &Input) -> Change {
        // A member that reports again cancels the attempt.
        Change::of_subject(&before.silent, &now.silent)
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<(), Failure> {
        let (Some((ops, _)), Some(section)) = (&input.server, &input.config.postgresql) else {
            return Ok(());
        };
        let faults = join_all(input.silent.iter().map(Silent::fault)).await;
        for (member, fault) in input.silent.iter().zip(faults) {
            let stuck_for = match fault {
                None => continue,
                Some(Fault::Unreachable) => None,
                Some(Fault::HungProxy) => Some(HUNG),
            };
            let count = ops
                .session
                .end_sessions_from(&member.addresses(), &section.auth.rewind.username, stuck_for)
                .await?;
            if count > 0 {
                tracing::warn!(
                    "terminated {count} sessions from {}, whose daemon and proxy do not respond",
                    member.name
                );
            }
        }
        Ok(())
    }
}
