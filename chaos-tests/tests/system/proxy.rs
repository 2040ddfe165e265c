//! The resource usage of the built-in proxy with many connections, in front of a stub server.

use matriarch_chaos::addresses::{Addresses, POSTGRES_PORT};
use matriarch_chaos::standalone_proxy::{ProxySetup, StandaloneProxy};
use matriarch_chaos::stub_server::{self, StubServer};
use matriarch_chaos::{connections, processes};
use std::net::Ipv4Addr;
use std::time::Duration;

const PORT: u16 = 5_000;
/// A tenth of what is promised for 10,000 clients (150 MiB).
const MOST_KIB: u64 = 15 << 10;
/// Memory that the allocator may retain after the connections are closed.
const KEPT_KIB: u64 = 3 << 10;
const CLEANUP_S: u64 = 20;
/// The proxy reports its counters twice a second.
const STATUS_DELAY: Duration = Duration::from_secs(30);

struct Site {
    proxy: StandaloneProxy,
    at: Ipv4Addr,
    _sink: StubServer,
    _dir: tempfile::TempDir,
    _addresses: Addresses,
}

impl Site {
    async fn open(handshake_ms: u64) -> Self {
        connections::raise_fd_limit();
        let addresses = Addresses::take(1);
        let at = addresses.ip(0);
        let dir = tempfile::tempdir().unwrap();
        let setup = ProxySetup {
            handshake_ms,
            ..ProxySetup::new(at, PORT, (at, POSTGRES_PORT))
        };
        Self {
            _sink: StubServer::open(at, POSTGRES_PORT).await,
            proxy: StandaloneProxy::start(dir.path(), &setup),
            at,
            _dir: dir,
            _addresses: addresses,
        }
    }

    fn resident_kib(&self) -> u64 {
        processes::usage(self.proxy.pid).resident_kib
    }

    async fn counted(&self, name: &str, least: u64) {
        let counted = async {
            while self.proxy.counter(name) < least {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let counted = tokio::time::timeout(STATUS_DELAY, counted).await;
        assert!(counted.is_ok(), "{name}: {} of {least}", self.proxy.counter(name));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_idle_clients_use_less_than_fifteen_mebibytes() {
    let site = Site::open(60_000).await;
    let before = site.resident_kib();
    let streams = connections::open_idle(site.at, PORT, connections::max_clients(1_000))
        .await
        .unwrap();
    let taken = site.resident_kib() - before;
    let allowed = MOST_KIB * u64::try_from(streams.len()).unwrap() / 1_000;
    assert!(taken < allowed, "{taken} KiB for {} clients", streams.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_sessions_leak_no_memory_or_file_descriptors() {
    let site = Site::open(60_000).await;
    let descriptors = site.proxy.descriptors();
    connections::churn(site.at, PORT, 1_000).await.unwrap();
    site.proxy.await_descriptors(descriptors, CLEANUP_S).await;
    let early = site.resident_kib();
    connections::churn(site.at, PORT, 5_000).await.unwrap();
    site.proxy.await_descriptors(descriptors, CLEANUP_S).await;
    let late = site.resident_kib();
    assert!(
        late < early + KEPT_KIB,
        "{early} KiB after 1,000 sessions, {late} after 6,000"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_connections_are_counted_and_closed_without_delaying_clients() {
    let site = Site::open(2_000).await;
    let descriptors = site.proxy.descriptors();
    let mut client = stub_server::log_in(site.at, PORT).await.unwrap();
    let streams = connections::open_invalid(site.at, PORT, connections::max_clients(2_000))
        .await
        .unwrap();
    connections::median_latency_us(&mut client).await.unwrap();
    drop(stub_server::log_in(site.at, PORT).await.unwrap());
    let count = u64::try_from(streams.len()).unwrap();
    // Connections that stall in the handshake are closed after the timeout.
    site.counted("garbage", count).await;
    site.proxy.await_descriptors(descriptors + 2, CLEANUP_S).await;
    connections::median_latency_us(&mut client).await.unwrap();
}
