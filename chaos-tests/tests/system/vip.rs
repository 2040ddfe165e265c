//! The virtual IP on three nodes: it follows the primary, and is announced to the neighbors.

use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::chaos::network::CLIENT_INTERFACE;
use matriarch_chaos::chaos::testbed::{Testbed, in_testbed};
use matriarch_chaos::{Options, processes, retried};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

const ADDRESS: &str = "10.77.0.200";
/// Of the built-in proxy, for writers.
const PROXY_PORT: u16 = 5_000;
const ADDRESS_V6: &str = "fd77::200";
/// Ten times what a failover by lease expiry may take (ttl + 0.3 s, ttl being 6 s at most).
const FAILOVER_S: u64 = 63;
const RETURN_S: u64 = 90;
/// Attempts allowed on a busy machine, where a briefly unresponsive proxy correctly loses the address.
const ATTEMPTS: usize = 3;

fn options(address: &str) -> Options {
    Options {
        sections: format!("vip:\n  address: {address}\n  interface: eth0\n"),
        listen_on_all: true,
        ..Options::long_lease()
    }
}

/// The output of `ip` on a node's machine.
fn ip(testbed: &Testbed, node: usize, arguments: &str) -> String {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    testbed.network.node(node).run("ip", &arguments).unwrap()
}

/// The source address of a node's connections to `destination`.
fn source_for(testbed: &Testbed, node: usize, destination: &str) -> String {
    let route = ip(testbed, node, &format!("route get {destination}"));
    let mut words = route.split(' ').skip_while(|word| *word != "src");
    words.nth(1).unwrap().to_owned()
}

/// Whether a node's machine has the address.
pub fn has(testbed: &Testbed, node: usize, address: &str) -> bool {
    ip(testbed, node, "-o addr show").contains(&format!(" {address}/"))
}

fn hardware(testbed: &Testbed, node: usize) -> String {
    let listed = ip(testbed, node, "-o link show dev eth0");
    let (_, rest) = listed.split_once("link/ether ").expect("an Ethernet device");
    rest.split(' ').next().unwrap().to_owned()
}

/// Where the clients' machine believes the address to be.
fn neighbour(address: &str) -> String {
    let output = Command::new("ip")
        .args(["neigh", "show", address])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let hardware = text.split_once("lladdr ").map(|(_, rest)| rest);
    hardware
        .and_then(|rest| rest.split(' ').next())
        .unwrap_or_default()
        .to_owned()
}

/// A session at this port of the address.
async fn session(testbed: &Testbed, port: u16) -> Option<Client> {
    let direct = testbed.cluster.nodes[0].postgres.client_config();
    let mut through = tokio_postgres::Config::new();
    through
        .host(ADDRESS)
        .port(port)
        .user(direct.get_user()?)
        .password(direct.get_password()?)
        .dbname("postgres")
        .connect_timeout(Duration::from_secs(2));
    let (client, connection) = through.connect(NoTls).await.ok()?;
    tokio::spawn(connection);
    Some(client)
}

/// The node that a client finds at this port of the address, if it may write there.
async fn found(testbed: &Testbed, port: u16) -> Option<String> {
    let row = session(testbed, port)
        .await?
        .query_one(
            "SELECT pg_is_in_recovery(), current_setting('data_directory')",
            &[],
        )
        .await
        .ok()?;
    (!row.get::<_, bool>(0)).then(|| row.get(1))
}

/// Waits until exactly this node has the address and a client is served there.
async fn await_at(testbed: &Testbed, node: usize) {
    let data = testbed.cluster.nodes[node].data_dir().display().to_string();
    testbed
        .cluster
        .until("the address is at the primary alone", FAILOVER_S, async || {
            (0..3).all(|i| has(testbed, i, ADDRESS) == (i == node))
                && found(testbed, POSTGRES_PORT).await.as_deref() == Some(&data)
        })
        .await;
    let hardware = hardware(testbed, node);
    testbed
        .cluster
        .until(
            "the neighbours know where the address is",
            FAILOVER_S,
            async || neighbour(ADDRESS) == hardware,
        )
        .await;
}

#[test]
fn the_virtual_ip_follows_the_primary() {
    in_testbed(
        options(&format!("{ADDRESS}/24")),
        "the address is where the primary is",
        None,
        async |testbed| {
            testbed.start().await.unwrap();
            let first = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
            await_at(testbed, first).await;
            // The daemon hangs: the guard ends PostgreSQL, and its messenger takes the address away.
            testbed.cluster.nodes[first].freeze_daemon();
            let second = testbed
                .cluster
                .await_primary(FAILOVER_S, |node| node != first)
                .await;
            await_at(testbed, second).await;
            testbed.cluster.nodes[first].thaw_daemon();
            testbed.cluster.await_converged(RETURN_S).await;
            await_at(testbed, second).await;
            // The daemon is killed and comes back within its lease: the address and its sessions stay.
            let client = session(testbed, POSTGRES_PORT).await.unwrap();
            let started = "SELECT pg_postmaster_start_time()::text";
            let before = testbed.cluster.nodes[second].postgres.sql(started).await;
            testbed.cluster.nodes[second].kill_daemon();
            assert!(has(testbed, second, ADDRESS));
            testbed.cluster.nodes[second].start();
            testbed.cluster.await_converged(RETURN_S).await;
            let third = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
            await_at(testbed, third).await;
            if testbed.cluster.nodes[third].postgres.sql(started).await == before {
                client
                    .batch_execute("SELECT 1")
                    .await
                    .expect("the session has survived");
            }
            // Every process of the node is killed, so only the kernel can remove the address.
            testbed.cluster.nodes[third].kill_all();
            testbed
                .cluster
                .await_primary(FAILOVER_S, |node| node != third)
                .await;
            let last = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
            await_at(testbed, last).await;
            // A neighbor that has learned the address from the former holder is corrected.
            let wrong = format!(
                "neigh replace {ADDRESS} dev eth0 lladdr {} nud reachable",
                hardware(testbed, third)
            );
            assert!(
                Command::new("ip")
                    .args(wrong.split(' '))
                    .status()
                    .unwrap()
                    .success()
            );
            let is_corrected = async || neighbour(ADDRESS) == hardware(testbed, last);
            testbed
                .cluster
                .until("another announcement", FAILOVER_S, is_corrected)
                .await;
            // In a pause, the address stays without a daemon.
            testbed.cluster.nodes[third].start();
            assert_eq!(testbed.cluster.await_converged(RETURN_S).await, last);
            testbed.cluster.nodes[last]
                .rest
                .request("PATCH", "/config", r#"{"pause": true}"#)
                .await;
            let is_permanent = async || {
                let listed = testbed
                    .network
                    .node(last)
                    .run("ip", &["addr", "show", "to", ADDRESS]);
                listed.unwrap().contains("valid_lft forever")
            };
            testbed
                .cluster
                .until("an address without a lifetime", FAILOVER_S, is_permanent)
                .await;
            restart_the_network(testbed, last).await;
        },
    );
}

/// The virtual IP returns to the interface before the node's own address, which must not depend on it.
async fn restart_the_network(testbed: &Testbed, node: usize) {
    let source = source_for(testbed, node, "10.77.0.201");
    ip(testbed, node, "-4 addr flush dev eth0");
    let is_back = async || has(testbed, node, ADDRESS);
    testbed.cluster.until("the address", FAILOVER_S, is_back).await;
    ip(testbed, node, &format!("addr add {source}/24 dev eth0"));
    assert_eq!(source_for(testbed, node, "10.77.0.201"), source);
    await_at(testbed, node).await;
    ip(testbed, node, &format!("addr flush to {ADDRESS}"));
    assert!(has(testbed, node, &source));
}

/// The one node that has the address; two never have.
fn current_holder(testbed: &Testbed) -> Option<usize> {
    let all = || {
        (0..3)
            .filter(|node| has(testbed, *node, ADDRESS))
            .collect::<Vec<usize>>()
    };
    let mut held_by = all();
    if held_by.len() > 1 {
        // It may have moved between two checks.
        held_by = all();
    }
    assert!(held_by.len() < 2, "the address is at nodes {held_by:?}");
    held_by.pop()
}

/// Waits until one of these nodes has the address and a client is led to the primary there.
async fn await_holder(testbed: &Testbed, accept: impl Fn(usize) -> bool) -> usize {
    let what = "the address is at one node, whose proxy leads to the primary";
    let held = async || {
        let held_by = current_holder(testbed).filter(|node| accept(*node))?;
        found(testbed, PROXY_PORT).await.map(|_| held_by)
    };
    let node = testbed.cluster.find(what, FAILOVER_S, held).await;
    let hardware = hardware(testbed, node);
    let what = "the neighbours know where the address is";
    let is_announced = async || neighbour(ADDRESS) == hardware;
    testbed.cluster.until(what, FAILOVER_S, is_announced).await;
    node
}

#[test]
fn the_virtual_ip_leaves_a_proxy_without_a_carrier_and_the_primary_stays() {
    let mut options = options(&format!("{ADDRESS}/24"));
    options.sections = options.sections.replace("eth0", CLIENT_INTERFACE)
        + "  role: proxy\nproxy:\n  allow_superusers: true\n";
    in_testbed(options, "a lost carrier", None, async |testbed| {
        (0..3).for_each(|node| testbed.network.add_client_link(node).unwrap());
        testbed.start().await.unwrap();
        let served = async || found(testbed, PROXY_PORT).await;
        let primary = testbed.cluster.find("a session", FAILOVER_S, served).await;
        let holder = testbed
            .cluster
            .find("a holder", FAILOVER_S, async || current_holder(testbed))
            .await;
        testbed.network.set_client_link(holder, false).unwrap();
        assert_eq!(
            testbed
                .cluster
                .find("a session at another node", FAILOVER_S, served)
                .await,
            primary
        );
        assert!(!has(testbed, holder, ADDRESS));
    });
}

#[test]
fn the_virtual_ip_follows_a_running_proxy() {
    let mut options = options(&format!("{ADDRESS}/24"));
    options
        .sections
        .push_str("  role: proxy\nproxy:\n  allow_superusers: true\n");
    in_testbed(
        options,
        "the address is where a proxy lives",
        None,
        async |testbed| {
            testbed.start().await.unwrap();
            let mut comes_back = 0;
            let second = loop {
                let first = await_holder(testbed, |_| true).await;
                // Only the proxy hangs, and its daemon releases the address.
                let hung = testbed.cluster.nodes[first].proxy_pid().expect("its proxy runs");
                processes::freeze(hung);
                await_holder(testbed, |node| node != first).await;
                processes::thaw(hung);
                testbed.cluster.await_converged(RETURN_S).await;
                let now = await_holder(testbed, |_| true).await;
                if now != first {
                    break now;
                }
                comes_back += 1;
                assert!(comes_back < ATTEMPTS, "it has no reason to come back");
                retried!("the virtual IP returned to the node whose proxy was frozen");
            };
            // Every process of the node is killed, so the kernel removes the address.
            testbed.cluster.nodes[second].kill_all();
            let third = await_holder(testbed, |node| node != second).await;
            testbed.cluster.nodes[second].start();
            testbed.cluster.await_converged(RETURN_S).await;
            // The daemon hangs: its proxy keeps running, and the address expires with its lifetime.
            testbed.cluster.nodes[third].freeze_daemon();
            await_holder(testbed, |node| node != third).await;
            testbed.cluster.nodes[third].thaw_daemon();
            testbed.cluster.await_converged(RETURN_S).await;
            await_holder(testbed, |_| true).await;
        },
    );
}

/// Clients that wait for an answer at these ports of the address, and so send nothing. Each ends when its query does.
async fn waiting_clients(testbed: &Testbed, ports: &[u16]) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    for port in ports.iter().flat_map(|port| [*port; 4]) {
        let connect = async || session(testbed, port).await;
        let client = testbed.cluster.find("a session", FAILOVER_S, connect).await;
        clients.spawn(async move { drop(client.batch_execute("SELECT pg_sleep(3600)").await) });
    }
    let primary = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
    let running = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    let all = Ok(clients.len().to_string());
    let are_running = async || testbed.cluster.nodes[primary].postgres.sql(running).await == all;
    testbed
        .cluster
        .until("the queries run", FAILOVER_S, are_running)
        .await;
    clients
}

/// Connects to the proxy and sends nothing until its connection is closed, at the latest by `handshake_timeout`. It connects again
/// at once, also between the reset and the removal of the address.
async fn reconnecting_client(stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::SeqCst) {
        match tokio::net::TcpStream::connect((ADDRESS, PROXY_PORT)).await {
            Ok(mut stream) => drop(stream.read_u8().await),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn assert_none_hangs(mut clients: JoinSet<()>, action: &str) {
    let ended = async { while clients.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(Duration::from_secs(30), ended).await;
    assert!(
        clients.is_empty(),
        "{} clients hang after {action}",
        clients.len()
    );
}

#[test]
fn no_client_hangs_when_the_virtual_ip_leaves_the_primary() {
    let mut options = options(&format!("{ADDRESS}/24"));
    options
        .sections
        .push_str("proxy:\n  allow_superusers: true\n  handshake_timeout: 3s\n");
    in_testbed(options, "no client of the primary hangs", None, async |testbed| {
        testbed.start().await.unwrap();
        let first = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
        let second = testbed.cluster.others(first)[0];
        let ports = [POSTGRES_PORT, PROXY_PORT];
        let mut clients = waiting_clients(testbed, &ports).await;
        // The proxy would move this session, so nothing but a reset closes its connection.
        let idle = session(testbed, PROXY_PORT).await.unwrap();
        clients.spawn(async move {
            while !idle.is_closed() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..4 {
            clients.spawn(reconnecting_client(stop.clone()));
        }
        testbed.cluster.switch_over(first, second).await;
        await_at(testbed, second).await;
        stop.store(true, Ordering::SeqCst);
        assert_none_hangs(clients, "a switchover").await;
        testbed.cluster.await_converged(RETURN_S).await;

        let clients = waiting_clients(testbed, &ports).await;
        let (status, text) = testbed.cluster.nodes[second]
            .rest
            .request("POST", "/restart", "{}")
            .await;
        assert_eq!(status, 200, "{text}");
        assert_none_hangs(clients, "a restart").await;
        let second = testbed.cluster.await_converged(RETURN_S).await;

        let clients = waiting_clients(testbed, &ports).await;
        testbed.cluster.nodes[second].terminate();
        assert_none_hangs(clients, "a stop of the daemon").await;
        let third = testbed
            .cluster
            .await_primary(FAILOVER_S, |node| node != second)
            .await;
        await_at(testbed, third).await;
    });
}

#[test]
fn no_client_hangs_when_the_virtual_ip_leaves_a_proxy() {
    let mut options = options(&format!("{ADDRESS}/24"));
    options
        .sections
        .push_str("  role: proxy\nproxy:\n  allow_superusers: true\n");
    in_testbed(options, "no client of the proxy hangs", None, async |testbed| {
        testbed.start().await.unwrap();
        let holder = await_holder(testbed, |_| true).await;
        // On the primary's node the queries would end with PostgreSQL, before the address is removed.
        if testbed.cluster.await_primary(FAILOVER_S, |_| true).await == holder {
            testbed
                .cluster
                .switch_over(holder, testbed.cluster.others(holder)[0])
                .await;
            testbed.cluster.await_converged(RETURN_S).await;
        }
        let clients = waiting_clients(testbed, &[PROXY_PORT]).await;
        testbed.cluster.nodes[holder].terminate();
        assert_none_hangs(clients, "a stop of the daemon").await;
        // During the handover, two nodes have the address.
        testbed.cluster.nodes[holder].await_exit().await;
        await_holder(testbed, |node| node != holder).await;
    });
}

/// An idle client that has cached the address learns of its move from the announcement alone.
async fn assert_move_is_announced(testbed: &mut Testbed, address: &str) {
    testbed.start().await.unwrap();
    let first = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
    let knows = async |testbed: &Testbed, node: usize, asks: bool| {
        let hardware = hardware(testbed, node);
        let known = async || {
            if asks {
                // Even a refused connection creates the neighbor entry that the announcement updates.
                let to = SocketAddr::new(address.parse().unwrap(), POSTGRES_PORT);
                let _ = TcpStream::connect_timeout(&to, Duration::from_secs(1));
            }
            has(testbed, node, address) && neighbour(address) == hardware
        };
        let what = "the client knows the primary's machine";
        testbed.cluster.until(what, FAILOVER_S, known).await;
    };
    knows(testbed, first, true).await;
    testbed.cluster.nodes[first].kill_all();
    // Until its lifetime ends, the former holder would answer for the address.
    testbed
        .network
        .node(first)
        .run("ip", &["link", "set", "eth0", "down"])
        .unwrap();
    let second = testbed
        .cluster
        .await_primary(FAILOVER_S, |node| node != first)
        .await;
    knows(testbed, second, false).await;
}

#[test]
fn an_ipv6_address_is_advertised() {
    let options = options(&format!("{ADDRESS_V6}/64"));
    in_testbed(options, "an IPv6 address is advertised", None, async |testbed| {
        let added = Command::new("ip")
            .args(["addr", "add", "fd77::100/64", "dev", "eth0", "nodad"])
            .status();
        assert!(added.unwrap().success());
        let own = |node: usize| format!("fd77::1{node}");
        for node in 0..3 {
            ip(
                testbed,
                node,
                &format!("addr add {}/64 dev eth0 nodad", own(node)),
            );
        }
        assert_move_is_announced(testbed, ADDRESS_V6).await;
        let primary = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
        assert_eq!(source_for(testbed, primary, "fd77::201"), own(primary));
    });
}

/// The daemon runs as the user postgres and may do nothing but change addresses.
#[test]
fn cap_net_admin_is_sufficient_for_the_virtual_ip() {
    let options = Options {
        prefix: vec![
            "setpriv",
            "--reuid=postgres",
            "--regid=postgres",
            "--init-groups",
            "--bounding-set=-all,+net_admin",
            "--inh-caps=-all,+net_admin",
            "--ambient-caps=-all,+net_admin",
        ],
        ..options(&format!("{ADDRESS}/24"))
    };
    in_testbed(options, "CAP_NET_ADMIN is enough", None, async |testbed| {
        assert_move_is_announced(testbed, ADDRESS).await;
        let pid = testbed
            .cluster
            .nodes
            .iter()
            .find(|node| node.has_daemon())
            .unwrap()
            .daemon_pid();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let net_admin = 1_u64 << 12;
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
        let effective = u64::from_str_radix(effective.unwrap().trim(), 16).unwrap();
        assert_eq!(effective, net_admin, "{status}");
    });
}
