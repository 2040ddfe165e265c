//! Exchanges routes and leases between proxies: a proxy whose daemon is silent asks the other nodes' proxies.
//!
//! Without this, sessions through a node whose daemon hangs would stall after one ttl, because the proxy would not know whether
//! the primary's lease is still valid. The request goes to the other proxy's port for writers, whose address is known anyway, and
//! the answer is not secret (`GET /cluster` shows the same). The proxy accepts only servers that its own daemon has named, and
//! counts the lease from before it sent the request.

use super::messages::{Lease, ProxyOptions, Routes};
use super::proxy_protocol;
use super::state::ProxyState;
use super::stream::Stream;
use matriarch_base::clock;
use matriarch_base::helper::Channel;
use matriarch_core::cluster::{Endpoint, Moment};
use matriarch_watch::Latest;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

/// The request code, in place of a protocol version. PostgreSQL's own request codes have 1234 in the upper half.
pub(crate) const REQUEST: u32 = 0x4d54_0001;
/// The daemon renews the lease several times within this time; otherwise it counts as silent.
const SILENT_MS: u64 = 600;
/// How often the other proxies are then asked.
const INTERVAL: Duration = Duration::from_millis(200);
/// A proxy that does not answer within this time is considered unreachable.
const DEADLINE: Duration = Duration::from_millis(500);

/// A proxy's routes and lease.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct PeerStatus {
    routes: Routes,
    /// The remaining time of that epoch's lease, in milliseconds.
    left_ms: u64,
    /// Whether the proxy's own daemon is responding.
    fresh: bool,
}

/// Answers another proxy's request.
pub(crate) async fn answer(proxy: &ProxyState, stream: &mut Stream) {
    let routes = Routes::clone(&proxy.routes.latest());
    let lease = proxy.lease();
    let left_ms = if lease.epoch == routes.epoch {
        lease.until.since(clock::now())
    } else {
        0
    };
    let status = PeerStatus {
        routes,
        left_ms,
        fresh: proxy.daemon_silent_ms() < SILENT_MS,
    };
    let _ = Channel::new(stream).send(&status, DEADLINE).await;
}

/// Asks the other proxies whenever the daemon is silent, and drives [`ProxyState::tick`]. Never returns.
pub(crate) async fn run(proxy: Arc<ProxyState>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        proxy.tick();
        let known = proxy.routes.latest();
        if proxy.daemon_silent_ms() < SILENT_MS || known.peers.is_empty() {
            continue;
        }
        let asked_at = clock::now();
        let options = proxy.options.latest();
        let mut asked = tokio::task::JoinSet::new();
        for peer in known.peers.clone() {
            let options = options.clone();
            asked.spawn(async move { tokio::time::timeout(DEADLINE, ask(&peer, &options)).await });
        }
        let mut statuses = Vec::new();
        while let Some(status) = asked.join_next().await {
            if let Ok(Ok(Ok(status))) = status {
                statuses.push(status);
            }
        }
        // If the daemon has responded meanwhile, its data is better.
        if proxy.daemon_silent_ms() >= SILENT_MS
            && let Some((routes, lease)) = merge(&known, statuses, asked_at)
        {
            proxy.merge_from_peers(routes, lease);
        }
    }
}

async fn ask(peer: &str, options: &ProxyOptions) -> io::Result<PeerStatus> {
    let mut stream = matriarch_resolver::connect_to(peer).await?;
    let mut request = Vec::new();
    if options.proxy_protocol {
        request.extend_from_slice(&proxy_protocol::LOCAL);
    }
    request.extend_from_slice(&8_u32.to_be_bytes());
    request.extend_from_slice(&REQUEST.to_be_bytes());
    stream.write_all(&request).await?;
    Channel::new(stream).receive().await
}

/// Combines the answers: the newest epoch, preferably from a proxy that is not cut off and whose daemon responds, and
/// the longest lease of that epoch.
fn merge(known: &Routes, statuses: Vec<PeerStatus>, asked_at: Moment) -> Option<(Routes, Lease)> {
    let newest = statuses
        .iter()
        .filter(|status| status.routes.epoch >= known.epoch)
        .max_by_key(|status| (status.routes.epoch, !status.routes.is_isolated, status.fresh))?;
    let epoch = newest.routes.epoch;
    let same = statuses.iter().filter(|status| status.routes.epoch == epoch);
    let left_ms = same.map(|status| status.left_ms).max().unwrap_or_default();
    let is_known = |server: &Endpoint| known.all.contains(server);
    let mut routes = known.clone();
    if epoch > known.epoch || newest.fresh {
        routes.rw = newest.routes.rw.clone().filter(is_known);
        routes.is_isolated = newest.routes.is_isolated;
        routes.next = newest.routes.next.clone().filter(is_known);
        routes.is_stopping = newest.routes.is_stopping;
        routes.last_loss = routes.last_loss.max(newest.routes.last_loss);
        routes.ro = newest
            .routes
            .ro
            .iter()
            .filter(|server| is_known(server))
            .cloned()
            .collect();
    }
    routes.epoch = epoch;
    let until = asked_at.plus(left_ms);
    Some((routes, Lease { epoch, until }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::cluster::Epoch;

    fn at(port: u16) -> Endpoint {
        Endpoint {
            host: "h".to_owned(),
            port,
        }
    }

    fn routes(epoch: u64, rw: Option<u16>) -> Routes {
        Routes {
            epoch: Epoch(epoch),
            rw: rw.map(at),
            all: vec![at(1), at(2)],
            peers: vec!["p:1".to_owned()],
            ..Routes::default()
        }
    }

    fn status(epoch: u64, rw: u16, left_ms: u64, fresh: bool) -> PeerStatus {
        PeerStatus {
            routes: routes(epoch, Some(rw)),
            left_ms,
            fresh,
        }
    }

    #[test]
    fn the_newest_epoch_and_its_longest_lease_are_used() {
        let known = routes(2, Some(1));
        let statuses = vec![
            status(2, 1, 9_000, true),
            status(3, 2, 100, false),
            status(3, 2, 800, true),
        ];
        let (found, lease) = merge(&known, statuses, Moment(1_000)).unwrap();
        assert_eq!((found.epoch, found.rw), (Epoch(3), Some(at(2))));
        assert_eq!((lease.epoch, lease.until), (Epoch(3), Moment(1_800)));
        assert_eq!(found.peers, known.peers);
    }

    #[test]
    fn older_statuses_and_unknown_servers_do_not_change_the_routes() {
        let known = routes(2, Some(1));
        assert_eq!(merge(&known, vec![status(1, 2, 500, true)], Moment(0)), None);
        assert_eq!(merge(&known, Vec::new(), Moment(0)), None);
        let (found, _) = merge(&known, vec![status(3, 9, 500, true)], Moment(0)).unwrap();
        assert_eq!(found.rw, None);
        // A proxy without a daemon knows no better whose gate is open.
        let (found, lease) = merge(&known, vec![status(2, 2, 500, false)], Moment(0)).unwrap();
        assert_eq!((found.rw, lease.until), (Some(at(1)), Moment(500)));
    }

    #[test]
    fn one_proxy_that_is_cut_off_does_not_close_the_route_to_the_primary() {
        let mut isolated = status(2, 1, 0, true);
        isolated.routes = Routes {
            is_isolated: true,
            ..routes(2, None)
        };
        let known = routes(2, Some(1));
        let (found, _) = merge(&known, vec![status(2, 1, 500, false), isolated], Moment(0)).unwrap();
        assert_eq!(found, known);
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<PeerStatus>("proxy_peer_status");
    }
}
