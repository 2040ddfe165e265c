//! Clients with default TCP settings are back when the cluster is, on the files of `matriarch init --vip`.

use crate::vip::has;
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::applications::{self, Applications};
use matriarch_chaos::chaos::disk::run;
use matriarch_chaos::chaos::network::NETWORK;
use matriarch_chaos::chaos::testbed::{Testbed, Tool, in_testbed, seconds};
use matriarch_chaos::{Node, Options, generated, processes};
use serde_json::json;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Error};
use tokio_postgres_rustls::MakeRustlsConnect;

const V4: &str = "10.77.0.200";
const V6: &str = "fd77::200";
const PROXY_PORT: u16 = 5_000;
const READ_ONLY_PORT: u16 = 5_001;
/// Far more than a failover takes, and far less than any timeout of TCP.
const WAIT_S: u64 = 60;

/// The application's way to the cluster.
#[derive(Clone)]
struct Application {
    address: &'static str,
    tls: MakeRustlsConnect,
}

fn login() -> Config {
    let mut config = Config::new();
    config
        .user("app")
        .password("app")
        .dbname("postgres")
        .keepalives(false);
    config
}

impl Application {
    async fn connect(&self, port: u16) -> Result<Client, Error> {
        let (client, connection) = login()
            .host(self.address)
            .port(port)
            .connect(self.tls.clone())
            .await?;
        tokio::spawn(connection);
        Ok(client)
    }

    async fn log_in(&self, stream: TcpStream) -> Result<Client, Error> {
        let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut self.tls.clone(), self.address).unwrap();
        let (client, connection) = login().connect_raw(stream, tls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    async fn session(&self, testbed: &Testbed, port: u16) -> Client {
        let connect = async || {
            tokio::time::timeout(Duration::from_secs(5), self.connect(port))
                .await
                .ok()?
                .ok()
        };
        testbed.cluster.find("a session", WAIT_S, connect).await
    }

    async fn holder(&self, testbed: &Testbed, accept: impl Fn(usize) -> bool) -> usize {
        let found = async || (0..3).find(|node| accept(*node) && has(testbed, *node, self.address));
        testbed.cluster.find("a holder", WAIT_S, found).await
    }

    /// Clients that send nothing more: one awaits a result, and one a notification. Each task ends with its connection.
    async fn wait(&self, testbed: &Testbed, port: u16, clients: &mut JoinSet<()>) {
        let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        let count = async || {
            let mut count = 0;
            for node in &testbed.cluster.nodes {
                count += node.postgres.sql(sleeping).await.unwrap().parse::<u32>().unwrap();
            }
            count
        };
        let before = count().await;
        let client = self.session(testbed, port).await;
        clients.spawn(async move { drop(client.batch_execute("SELECT pg_sleep(3600)").await) });
        testbed
            .cluster
            .until("the query runs", WAIT_S, async || count().await > before)
            .await;
        let client = self.session(testbed, port).await;
        // A standby has no notifications.
        let statement = if port == READ_ONLY_PORT {
            "SELECT"
        } else {
            "LISTEN news"
        };
        client.batch_execute(statement).await.unwrap();
        clients.spawn(async move {
            while !client.is_closed() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
}

async fn start(testbed: &mut Testbed, address: &'static str, options: &str) -> Application {
    let prefix = if address == V4 { 24 } else { 64 };
    let options = format!("--vip {address}/{prefix} {options}");
    generated::in_network(&mut testbed.cluster, &options, |file| {
        file["bootstrap"]["dcs"]["ttl"] = json!(4);
    })
    .await;
    testbed.start().await.unwrap();
    testbed.cluster.sql("CREATE ROLE app LOGIN PASSWORD 'app'").await;
    // The clients' firewall admits only what belongs to a connection.
    let rules = "table inet firewall { chain input { type filter hook input priority 0; meta l4proto tcp ct state != established drop; }; }";
    run("nft", &[rules]).unwrap();
    let tls = generated::tls_config(&generated::ca_file(&testbed.cluster)).unwrap();
    let tls = MakeRustlsConnect::new((*tls).clone());
    Application { address, tls }
}

/// The number of clients that do not return.
async fn hanging(mut clients: JoinSet<()>) -> usize {
    let began = boot_ns();
    let ended = async { while clients.join_next().await.transpose().unwrap().is_some() {} };
    let _ = tokio::time::timeout(Duration::from_secs(WAIT_S), ended).await;
    eprintln!("waited {:.2} s for the clients", seconds(boot_ns() - began));
    clients.len()
}

/// The holder vanishes without a packet, while clients wait at these ports.
async fn lose_the_holder(testbed: &mut Testbed, application: &Application, ports: &[u16]) {
    let mut clients = JoinSet::new();
    for port in ports {
        application.wait(testbed, *port, &mut clients).await;
    }
    let holder = application.holder(testbed, |_| true).await;
    // No periodic list can have this connection yet.
    let at = SocketAddr::new(application.address.parse::<IpAddr>().unwrap(), ports[0]);
    let mut latest = TcpStream::connect(at).await.unwrap();
    latest.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).await.unwrap();
    assert_eq!(latest.read_u8().await.unwrap(), b'S');
    clients.spawn(async move { drop(latest.read_u8().await) });
    testbed.network.isolate("lost", holder).unwrap();
    testbed.cluster.nodes[holder].kill_all();

    assert_eq!(hanging(clients).await, 0);
    let session = application.session(testbed, ports[0]).await;
    // The rounds of segments go on meanwhile.
    session.batch_execute("SELECT pg_sleep(1.5)").await.unwrap();
}

/// The nodes drop every segment that is no SYN and belongs to no known connection.
fn harden_the_firewalls(testbed: &Testbed) {
    let rules = "table inet firewall { chain input { type filter hook input priority 0; ct state != established tcp flags != syn drop; }; }";
    for node in 0..3 {
        testbed.network.node(node).run("nft", &[rules]).unwrap();
    }
}

#[test]
fn clients_are_woken_after_a_power_failure_of_all_nodes_with_strict_firewalls() {
    in_testbed(
        Options::default(),
        "woken clients",
        Some(Tool::Nft),
        async |testbed| {
            let application = start(testbed, V4, "").await;
            let mut clients = JoinSet::new();
            application.wait(testbed, PROXY_PORT, &mut clients).await;
            let at = SocketAddr::new(V4.parse().unwrap(), PROXY_PORT);
            let mut latest = TcpStream::connect(at).await.unwrap();
            let port = latest.local_addr().unwrap().port().to_string();
            clients.spawn(async move { drop(latest.read_u8().await) });
            let is_saved = |node: &Node| {
                std::fs::read_to_string(node.dir.join("raft/vip-clients.json"))
                    .is_ok_and(|text| text.contains(&port))
            };
            let cluster = &testbed.cluster;
            cluster
                .until("all have saved the list", WAIT_S, async || {
                    cluster.nodes.iter().all(is_saved)
                })
                .await;

            // No FIN or RST leaves a machine that loses power, and it forgets its sockets.
            let silence = "table inet silence { chain output { type filter hook output priority 0; meta l4proto tcp drop; }; }";
            for node in 0..3 {
                testbed.network.node(node).run("nft", &[silence]).unwrap();
            }
            for node in 0..3 {
                testbed.cluster.nodes[node].kill_all();
                let machine = testbed.network.node(node);
                machine.run("ss", &["--kill", "--tcp", "--all"]).unwrap();
                machine.run("nft", &["delete table inet silence"]).unwrap();
            }
            assert!(
                clients.try_join_next().is_none(),
                "a client has noticed the failure"
            );
            harden_the_firewalls(testbed);
            testbed.cluster.nodes.iter_mut().for_each(Node::start);
            assert_eq!(hanging(clients).await, 0);
        },
    );
}

#[test]
fn the_clients_of_a_lost_proxy_and_its_pgbouncer_are_woken() {
    in_testbed(
        Options::default(),
        "woken clients",
        Some(Tool::Nft),
        async |testbed| {
            if generated::pgbouncer_binary().is_none() {
                return matriarch_chaos::skipped!("woken clients: {}", generated::NO_PGBOUNCER);
            }
            let application = start(testbed, V4, &format!("--pgbouncer --clients {NETWORK}")).await;
            lose_the_holder(
                testbed,
                &application,
                &[PROXY_PORT, READ_ONLY_PORT, generated::PGBOUNCER_PORT],
            )
            .await;
        },
    );
}

#[test]
fn the_clients_of_a_lost_primary_are_woken_over_ipv6_through_strict_firewalls() {
    in_testbed(
        Options::default(),
        "woken clients",
        Some(Tool::Nft),
        async |testbed| {
            run("ip", &["addr", "add", "fd77::100/64", "dev", "eth0", "nodad"]).unwrap();
            for node in 0..3 {
                let own = format!("fd77::1{node}/64");
                let arguments = ["addr", "add", &own, "dev", "eth0", "nodad"];
                testbed.network.node(node).run("ip", &arguments).unwrap();
            }
            harden_the_firewalls(testbed);
            let application = start(testbed, V6, "--no-proxy").await;
            lose_the_holder(testbed, &application, &[POSTGRES_PORT]).await;
        },
    );
}

/// Connects for each query until `is_over`; returns the errors.
async fn visit(application: &Application, is_over: &AtomicBool) -> Vec<String> {
    let (mut errors, mut longest) = (Vec::new(), 0);
    while !is_over.load(SeqCst) {
        let began = boot_ns();
        let visit = async {
            application
                .connect(PROXY_PORT)
                .await?
                .batch_execute("SELECT")
                .await
        };
        errors.extend(visit.await.err().map(|why| format!("{why:?}")));
        longest = longest.max(boot_ns() - began);
    }
    eprintln!("the longest visit took {:.2} s", seconds(longest));
    errors
}

/// Stops the holder while clients connect for each query. Returns their errors, and those of a session that is not told why it ends.
async fn stop_the_holder(testbed: &mut Testbed, application: &Application) -> Vec<String> {
    let session = application.session(testbed, PROXY_PORT).await;
    let holder = application.holder(testbed, |_| true).await;
    let is_over = AtomicBool::new(false);
    let visitor = || visit(application, &is_over);
    let worker = async {
        // The statement is complete before the session ends.
        let mut last = Ok(());
        while last.is_ok() {
            last = session.batch_execute("SELECT pg_sleep(0.05)").await;
        }
        let is_told = |why: &Error| why.is_closed() || why.code() == Some(&SqlState::ADMIN_SHUTDOWN);
        last.err()
            .filter(|why| !is_told(why))
            .map(|why| format!("{why:?}"))
    };
    // As on a busy machine, this client is slower than the time that open transactions get.
    let stream = TcpStream::connect((V4, PROXY_PORT)).await.unwrap();
    let slow = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let client = application.log_in(stream).await?;
        tokio::time::sleep(Duration::from_millis(150)).await;
        client.batch_execute("SELECT").await
    };
    let operator = async {
        testbed.cluster.nodes[holder].terminate();
        testbed.cluster.nodes[holder].await_exit().await;
        is_over.store(true, SeqCst);
    };
    let (one, other, worker, slow, ()) = tokio::join!(visitor(), visitor(), worker, slow, operator);
    let slow = slow.err().map(|why| format!("slow: {why:?}"));
    // Without a handover, the address would be nowhere for the rest of its lease.
    let holders = Vec::from_iter((0..3).filter(|node| has(testbed, *node, V4)));
    assert!(holders.len() == 1 && holders != [holder], "{holders:?}");
    let left = testbed
        .network
        .node(holder)
        .run("nft", &["list", "tables"])
        .unwrap();
    assert_eq!(left, "");
    testbed.cluster.nodes[holder].start();
    testbed.cluster.await_converged(WAIT_S).await;
    one.into_iter().chain(other).chain(worker).chain(slow).collect()
}

#[test]
fn a_holder_that_stops_hands_the_address_over_without_failing_a_connection() {
    in_testbed(
        Options::default(),
        "a handover",
        Some(Tool::Nft),
        async |testbed| {
            let application = start(testbed, V4, "").await;
            for is_primary in [false, true] {
                let holder = application.holder(testbed, |_| true).await;
                let primary = testbed.cluster.await_converged(WAIT_S).await;
                if (holder == primary) != is_primary {
                    let next = if is_primary {
                        holder
                    } else {
                        testbed.cluster.others(holder)[0]
                    };
                    testbed.cluster.switch_over(primary, next).await;
                    testbed.cluster.await_converged(WAIT_S).await;
                }
                let errors = stop_the_holder(testbed, &application).await;
                assert!(errors.is_empty(), "{errors:?}");
            }
        },
    );
}

#[test]
fn machines_are_drained_one_at_a_time_without_failing_a_connection_or_raising_a_condition() {
    in_testbed(Options::default(), "a drain", Some(Tool::Nft), async |testbed| {
        let application = start(testbed, V4, "").await;
        let holder = application.holder(testbed, |_| true).await;
        let primary = testbed.cluster.await_converged(WAIT_S).await;
        if primary != holder {
            testbed.cluster.switch_over(primary, holder).await;
        }
        testbed.await_health(WAIT_S).await.unwrap();
        let [other, third] = testbed.cluster.others(holder)[..] else {
            unreachable!()
        };
        let name = |node: usize| testbed.cluster.nodes[node].name.clone();
        let (first, second) = (name(holder), name(other));
        let is_over = AtomicBool::new(false);
        let operator = async {
            let printed = testbed.cluster.nodes[third]
                .command(&format!("drain {first}"))
                .await;
            is_over.store(true, SeqCst);
            printed
        };
        let (errors, printed) = tokio::join!(visit(&application, &is_over), operator);
        assert!(errors.is_empty(), "{errors:?}\n{printed}");
        let drained = &testbed.cluster.nodes[holder];
        assert!(!has(testbed, holder, V4), "{printed}");
        assert_eq!(drained.rest.get("/primary").await.unwrap().0, 503);
        assert_eq!(drained.rest.get("/replica").await.unwrap().0, 503);
        let (code, text) = testbed.cluster.nodes[third]
            .try_command(&format!("drain {second}"))
            .await;
        assert!(
            code == 1 && text.contains(&format!("because {first} is drained")),
            "{text}"
        );
        let (code, text) = testbed.cluster.nodes[third]
            .try_command("edit-config --force -s drained=null")
            .await;
        assert!(code == 1 && text.contains("cannot change drained"), "{text}");

        testbed.cluster.nodes[holder].kill_all();
        let is_quiet = async || {
            let (code, text) = testbed.cluster.nodes[third].try_command("status").await;
            code == 0 && text.contains("| drained  ") && text.contains("would be unavailable")
        };
        testbed
            .cluster
            .until("a status without conditions", WAIT_S, is_quiet)
            .await;
        testbed.cluster.nodes[holder].start();
        let node = &testbed.cluster.nodes[third];
        let (next, back) = (format!("drain {second} --wait"), format!("undrain {first}"));
        tokio::join!(node.command(&next), node.command(&back));
        // Commits and clients now need the member that has returned.
        testbed.cluster.nodes[other].kill_all();
        testbed.cluster.nodes[third]
            .command(&format!("drain {second}"))
            .await;
        testbed.cluster.sql("CREATE TABLE written ()").await;
        application.connect(PROXY_PORT).await.unwrap();
    });
}

#[test]
fn a_replaced_primary_whose_disk_hangs_lets_go_of_its_sessions() {
    in_testbed(
        Options::default(),
        "stuck sessions",
        Some(Tool::Disk),
        async |testbed| {
            start(testbed, V4, "").await;
            let primary = testbed.cluster.await_converged(WAIT_S).await;
            let mut sessions = Vec::new();
            for _ in 0..3 {
                let config = testbed.cluster.nodes[primary].postgres.client_config();
                let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
                tokio::spawn(connection);
                client
                    .batch_execute("CREATE TEMPORARY TABLE warm ()")
                    .await
                    .unwrap();
                sessions.push(client);
            }
            let disk = testbed.disk(primary).unwrap();
            disk.set_frozen(true).unwrap();
            let mut clients = JoinSet::new();
            for (n, session) in sessions.into_iter().enumerate() {
                clients.spawn(async move {
                    drop(
                        session
                            .batch_execute(&format!("CREATE TABLE t{n} ()"))
                            .await
                            .unwrap_err(),
                    )
                });
            }
            let hanging = hanging(clients).await;
            disk.set_frozen(false).unwrap();
            assert_eq!(hanging, 0);
            testbed.await_health(2 * WAIT_S).await.unwrap();
        },
    );
}

#[test]
fn real_drivers_return_with_the_printed_strings_after_the_loss_of_the_holder() {
    in_testbed(
        Options::default(),
        "connection strings",
        Some(Tool::Nft),
        async |testbed| {
            if !crate::drivers::has_applications().await {
                return;
            }
            let application = start(testbed, V4, "").await;
            testbed.cluster.sql("DROP ROLE app").await;
            testbed.cluster.sql(&applications::setup()).await;
            let node = &testbed.cluster.nodes[0];
            let verified = async || {
                let strings = applications::strings(node, "").await;
                strings
                    .iter()
                    .all(|text| text.contains("sslmode=verify-full") && text.contains(V4))
                    .then_some(strings)
            };
            let strings = testbed
                .cluster
                .find("strings with verified TLS", WAIT_S, verified)
                .await;
            let (status, authority) = node.rest.get("/ca.crt").await.unwrap();
            assert_eq!(status, 200);
            std::fs::write(testbed.cluster.dir().join("ca.crt"), authority).unwrap();

            let clients = Applications::start(testbed.cluster.dir(), &strings).unwrap();
            let limit = Duration::from_secs(WAIT_S);
            assert!(clients.all_commit(limit).await, "{:#?}", clients.experiences(0));
            let holder = application.holder(testbed, |_| true).await;
            testbed.network.isolate("lost", holder).unwrap();
            testbed.cluster.nodes[holder].kill_all();
            assert!(clients.all_commit(limit).await, "{:#?}", clients.experiences(0));
        },
    );
}

#[test]
fn the_sessions_of_a_lost_proxy_release_their_locks_and_those_of_a_silent_daemon_stay() {
    in_testbed(
        Options::default(),
        "orphaned sessions",
        Some(Tool::Nft),
        async |testbed| {
            let application = start(testbed, V4, "").await;
            let primary = testbed.cluster.await_converged(WAIT_S).await;
            let standby = testbed.cluster.others(primary)[0];
            let address = ["10.77.0.1", "10.77.0.2", "10.77.0.3"][standby];
            let session = Application {
                address,
                ..application
            }
            .session(testbed, PROXY_PORT)
            .await;
            session.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();

            testbed.cluster.nodes[standby].kill_daemon();
            // Longer than the lease.
            session.batch_execute("SELECT pg_sleep(6)").await.unwrap();

            testbed.network.isolate("lost", standby).unwrap();
            testbed.cluster.nodes[standby].kill_all();
            let is_free = async || testbed.cluster.sql("SELECT pg_try_advisory_xact_lock(1)").await == "t";
            testbed
                .cluster
                .until("the lock is released", WAIT_S, is_free)
                .await;
        },
    );
}

#[test]
fn the_transactions_of_a_holder_without_a_daemon_release_their_locks() {
    locks_are_released(&[PROXY_PORT, generated::PGBOUNCER_PORT], |node| {
        node.kill_daemon()
    });
}

#[test]
fn the_transactions_of_a_holder_whose_processes_hang_release_their_locks() {
    locks_are_released(&[PROXY_PORT, generated::PGBOUNCER_PORT], |node| {
        processes::freeze(node.proxy_pid().unwrap());
        node.freeze_daemon();
    });
}

#[test]
fn the_transactions_of_a_holder_whose_pgbouncer_hangs_release_their_locks() {
    locks_are_released(&[generated::PGBOUNCER_PORT], |node| {
        processes::freeze(node.pgbouncer_pid().unwrap())
    });
}

/// A standby has the address, and suffers this fault while clients have transactions open at these ports.
fn locks_are_released(ports: &'static [u16], fault: fn(&mut Node)) {
    in_testbed(
        Options::default(),
        "released locks",
        Some(Tool::Nft),
        async |testbed| {
            if generated::pgbouncer_binary().is_none() {
                return matriarch_chaos::skipped!("released locks: {}", generated::NO_PGBOUNCER);
            }
            let application = start(testbed, V4, &format!("--pgbouncer --clients {NETWORK}")).await;
            let holder = application.holder(testbed, |_| true).await;
            separate_primary_from(testbed, holder).await;
            let mut sessions = Vec::new();
            for &port in ports {
                let session = application.session(testbed, port).await;
                session
                    .batch_execute("BEGIN; SELECT pg_advisory_xact_lock_shared(1)")
                    .await
                    .unwrap();
                sessions.push(session);
            }
            // To the primary, this looks like a session of an application on the holder's machine.
            let address = ["10.77.0.1", "10.77.0.2", "10.77.0.3"][holder];
            let bystander = Application {
                address,
                ..application
            }
            .session(testbed, PROXY_PORT)
            .await;
            bystander
                .batch_execute("SET application_name = bystander")
                .await
                .unwrap();
            fault(&mut testbed.cluster.nodes[holder]);
            let is_free = async || testbed.cluster.sql("SELECT pg_try_advisory_xact_lock(1)").await == "t";
            testbed
                .cluster
                .until("the lock is released", WAIT_S, is_free)
                .await;
            let left = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'bystander'";
            assert_eq!(testbed.cluster.sql(left).await, "1");
        },
    );
}

/// Returns the primary.
async fn separate_primary_from(testbed: &Testbed, node: usize) -> usize {
    let cluster = &testbed.cluster;
    if cluster.await_converged(WAIT_S).await == node {
        cluster.switch_over(node, cluster.others(node)[0]).await;
    }
    cluster.await_converged(WAIT_S).await
}

#[test]
fn the_readers_of_a_lost_standby_are_disconnected() {
    in_testbed(
        Options::default(),
        "lost readers",
        Some(Tool::Nft),
        async |testbed| {
            let application = start(testbed, V4, "").await;
            let holder = application.holder(testbed, |_| true).await;
            let standby = 3 - holder - separate_primary_from(testbed, holder).await;
            let there = format!(
                "SELECT pg_sleep(3600) WHERE inet_server_addr() = '{}'",
                testbed.cluster.nodes[standby].ip
            );
            let sleeping = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
            let mut clients = JoinSet::new();
            let mut sessions = Vec::new();
            // The proxy chooses the standby with the fewest sessions.
            while testbed.cluster.nodes[standby]
                .postgres
                .sql(sleeping)
                .await
                .unwrap()
                != "t"
            {
                assert!(sessions.len() < 20, "no reader gets to that standby");
                let session = std::sync::Arc::new(application.session(testbed, READ_ONLY_PORT).await);
                sessions.push(session.clone());
                let there = there.clone();
                clients.spawn(async move { drop(session.batch_execute(&there).await) });
            }
            // By then the server has acknowledged the query, so the proxy has nothing to retransmit.
            let is_old = format!("{sleeping} AND now() - query_start > '1 s'");
            let server = &testbed.cluster.nodes[standby].postgres;
            let has_waited = async || server.sql(&is_old).await.unwrap() == "t";
            testbed
                .cluster
                .until("the query has run for a second", WAIT_S, has_waited)
                .await;
            testbed.network.isolate("lost", standby).unwrap();
            testbed.cluster.nodes[standby].kill_all();
            assert_eq!(hanging(clients).await, 0);
        },
    );
}
