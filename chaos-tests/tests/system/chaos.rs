//! Network partitions under load, and a short chaos run. Without root, each test is reported as skipped.

use matriarch_base::clock::boot_ns;
use matriarch_chaos::chaos::fault::{Fault, InjectedFault};
use matriarch_chaos::chaos::history::{Call, History};
use matriarch_chaos::chaos::load::Load;
use matriarch_chaos::chaos::network::{Direction, Port};
use matriarch_chaos::chaos::production::Production;
use matriarch_chaos::chaos::production::application::Application;
use matriarch_chaos::chaos::production::audit::{self, Acknowledged, Part};
use matriarch_chaos::chaos::production::operator::Action;
use matriarch_chaos::chaos::production::server::Server;
use matriarch_chaos::chaos::run::{self, Plan};
use matriarch_chaos::chaos::testbed::{Profile, Testbed, Tool, in_testbed, in_testbed_with, seconds};
use matriarch_chaos::chaos::verdict::{Mode, UndoneFault};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::writer::{self, Writer};
use matriarch_chaos::{Options, oracle, retried};
use std::time::Duration;

/// Far more than a failover by lease expiry may take (ttl + 0.3 s).
const FAILOVER_S: u64 = 60;
/// All nodes must recover within this time.
const HEALTH_S: u64 = 120;
/// Less than PostgreSQL takes to notice that a stream is dead.
const SHED_S: u64 = 45;
const TTL_MS: u64 = 2_000;
/// A busy machine may be unresponsive for long enough to cause a failover.
const ATTEMPTS: usize = 3;
/// Rows that show that writes succeed.
const MIN_WRITES: usize = 50;

fn plan() -> Plan {
    Plan {
        seed: 0,
        length: Duration::ZERO,
        mode: Mode::Async,
        kinds: Vec::new(),
        actions: Vec::new(),
        ttl_ms: TTL_MS,
        verbose: true,
        upgrade: None,
        is_soak: false,
    }
}

/// Injects a fault under load, lets `meanwhile` run, undoes it, and asks the oracle.
async fn with_fault(
    fault: Fault,
    testbed: &mut Testbed,
    meanwhile: impl AsyncFnOnce(&Load, &InjectedFault),
) -> (UndoneFault, History) {
    testbed.start().await.unwrap();
    let load = Load::start(&testbed.cluster).await.unwrap();
    assert!(
        load.await_commits(20, FAILOVER_S).await,
        "no writes succeed before the fault"
    );
    // This is setup, not a retry: nothing is injected while a busy node does not report in time that it is the primary.
    let end = boot_ns() + FAILOVER_S * 1_000_000_000;
    let injected = loop {
        match fault.inject(testbed, 0).await {
            Ok(injected) => break injected,
            Err(why) => assert!(boot_ns() < end, "{} hits nothing: {why}", fault.name()),
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    };
    eprintln!("{}: {}", fault.name(), injected.evidence);
    meanwhile(&load, &injected).await;
    let until = boot_ns();
    assert_eq!(injected.heal(testbed).await, Vec::<String>::new());
    let healed = UndoneFault {
        injected,
        until,
        over: boot_ns(),
    };
    let took = testbed.await_health(HEALTH_S).await.expect("all nodes recover");
    eprintln!("healthy {took:.1} s after the end of {}", fault.name());
    assert!(
        load.await_commits(20, FAILOVER_S).await,
        "no writes succeed after the fault"
    );
    let history = load.stop().await;
    let verdict = run::check_final_state(testbed, &history, std::slice::from_ref(&healed), &plan())
        .await
        .unwrap();
    assert_eq!(verdict.violations, Vec::<String>::new());
    (healed, history)
}

/// What was acknowledged while the fault lasted, by the node it hit and by the others.
fn commits_during(healed: &UndoneFault, history: &History) -> (Vec<Call>, Vec<Call>) {
    let is_during = |call: &Call| call.end > healed.injected.since && call.end < healed.until;
    history
        .acknowledged()
        .into_iter()
        .filter(is_during)
        .partition(|call| healed.injected.nodes.contains(&call.node))
}

/// Asserts that the node that was hit accepted nothing a lease later and nothing beside another.
fn assert_no_overlap(healed: &UndoneFault, history: &History) {
    let (on_target, elsewhere) = commits_during(healed, history);
    let first = elsewhere
        .iter()
        .map(|call| call.end)
        .min()
        .expect("another took over");
    eprintln!(
        "{} acknowledged there, {} elsewhere, the first {:.2} s after the cut",
        on_target.len(),
        elsewhere.len(),
        seconds(first - healed.injected.since)
    );
    let late: Vec<&Call> = on_target.iter().filter(|call| call.begin > first).collect();
    assert!(
        late.is_empty(),
        "acknowledged beside the new primary: {:?}",
        late.first()
    );
}

#[test]
fn a_partitioned_primary_stops_accepting_writes_before_another_starts() {
    in_testbed(
        Options::default(),
        "cut-primary",
        Some(Tool::Nft),
        async |testbed| {
            let (healed, history) = with_fault(Fault::CutPrimary, testbed, async |load, injected| {
                await_elsewhere(load, injected).await;
            })
            .await;
            assert_no_overlap(&healed, &history);
        },
    );
}

#[test]
fn the_former_primary_has_stopped_before_the_next_accepts_writes() {
    const FIREWALL: &str = "table inet cut { chain cut { type filter hook input priority 0; ip saddr { PEERS } meta l4proto tcp \
        reject with tcp reset; }; }";
    let options = Options {
        synchronous_mode: Some("quorum"),
        ..Options::default()
    };
    in_testbed(options, "stale-reads", Some(Tool::Nft), async |testbed| {
        testbed.start().await.unwrap();
        for is_rejected in [false, true] {
            let cluster = &testbed.cluster;
            cluster.await_converged(HEALTH_S).await;
            let (primary, _) = cluster.await_separate_raft_leader(HEALTH_S).await;
            let standbys = cluster.others(primary);
            let former = &cluster.nodes[primary];
            if is_rejected {
                let peers = Vec::from_iter(standbys.iter().map(|node| cluster.nodes[*node].ip.to_string()));
                let rules = FIREWALL.replace("PEERS", &peers.join(", "));
                testbed
                    .network
                    .node(primary)
                    .feed("nft", &["-f", "-"], &rules)
                    .unwrap();
                // The standbys acknowledge this, which resets their streams.
                former.postgres.sql("CHECKPOINT").await.unwrap();
            } else {
                let links = |standby: &usize| Direction::both(Port::Node(primary), Port::Node(*standby));
                let directions: Vec<_> = standbys.iter().flat_map(links).collect();
                testbed.network.cut("primary", &directions).unwrap();
            }
            let is_promoted = async |standby: usize| {
                let server = &cluster.nodes[standbys[standby]].postgres;
                server.sql("SELECT pg_is_in_recovery()::text").await.as_deref() == Ok("false")
            };
            cluster
                .until("another primary", FAILOVER_S, async || {
                    is_promoted(0).await || is_promoted(1).await
                })
                .await;
            let in_recovery = former.postgres.sql("SELECT pg_is_in_recovery()::text").await;
            assert_ne!(in_recovery.as_deref(), Ok("false"), "rejected: {is_rejected}");
            assert!(!former.rest.is_primary().await);
            if !is_rejected {
                testbed.network.heal("primary").unwrap();
            }
        }
    });
}

#[test]
fn an_isolated_standby_takes_no_readers() {
    let options = Options::long_lease().with("standby_isolation_timeout: 6");
    in_testbed(options, "isolated-standby", Some(Tool::Nft), async |testbed| {
        testbed.start().await.unwrap();
        let (primary, leader) = testbed.cluster.await_separate_raft_leader(HEALTH_S).await;
        let cluster = &testbed.cluster;
        let standby = 3 - primary - leader;
        let await_status = async |path: &str, expected: u16| {
            let has_it = async || {
                cluster.nodes[standby]
                    .rest
                    .get(path)
                    .await
                    .is_some_and(|(status, _)| status == expected)
            };
            cluster
                .until(&format!("{path} returns {expected}"), SHED_S, has_it)
                .await;
        };
        await_status("/replica?lag=1GB", 200).await;
        let links = [primary, leader].map(|other| Direction::both(Port::Node(standby), Port::Node(other)));
        testbed.network.cut("standby", links.as_flattened()).unwrap();
        await_status("/replica?lag=1GB", 503).await;
        await_status("/replica", 503).await;
        await_status("/read-only", 503).await;
        testbed.network.heal("standby").unwrap();
        await_status("/replica?lag=1GB", 200).await;
    });
}

/// Otherwise the lease would expire and cause a needless failover: the third node reaches both others.
#[test]
fn raft_leadership_moves_to_a_voter_that_can_reach_the_primary() {
    // Leadership must move after 1.75 s, before a fence that only the third node's probes of the port prevent.
    let options = Options {
        ttl: 4.0,
        ..Options::synchronous("quorum")
    };
    in_testbed(options, "cut-from-leader", Some(Tool::Nft), async |testbed| {
        testbed.start().await.unwrap();
        writer::prepare(&testbed.cluster).await;
        let client = Writer::start(&testbed.cluster);
        client
            .await_writes(&testbed.cluster, MIN_WRITES, FAILOVER_S)
            .await;
        let mut stayed = false;
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                retried!("Raft leadership was not transferred before the client lost its connection");
            }
            stayed = cut_from_leader(testbed, &format!("cut{attempt}"), &client).await;
            if stayed {
                break;
            }
        }
        // The writes of all attempts are checked.
        let writes = client.stop().await;
        let primary = testbed.cluster.await_converged(HEALTH_S).await;
        let verdict = oracle::verify(&testbed.cluster, primary, &writes).await;
        verdict.assert_nothing_lost();
        assert!(stayed, "the primary changed in every attempt");
    });
}

/// Cuts the leader from the primary, and heals that once another leads and the lease would be over; whether the client
/// noticed nothing.
async fn cut_from_leader(testbed: &mut Testbed, name: &str, client: &Writer) -> bool {
    let (primary, leader) = testbed.cluster.await_separate_raft_leader(HEALTH_S).await;
    let before = client.connections();
    let directions = Direction::both(Port::Node(primary), Port::Node(leader));
    testbed.network.cut(name, &directions).unwrap();
    let started = boot_ns();
    let cluster = &testbed.cluster;
    cluster
        .until("another leader or another primary", FAILOVER_S, async || {
            let leads = cluster.raft_leader().await;
            let serves = cluster.primary().await;
            leads.is_some_and(|node| node != leader) || serves.is_some_and(|node| node != primary)
        })
        .await;
    client.await_writes(cluster, MIN_WRITES, FAILOVER_S).await;
    let over = started + 8_000_000_000;
    cluster
        .until("twice the time of a lease", FAILOVER_S, async || boot_ns() > over)
        .await;
    client.await_writes(cluster, MIN_WRITES, FAILOVER_S).await;
    // The leader transfers the leadership, unless the third node has taken it first.
    let handed_over = cluster.raft_leader().await == Some(3 - primary - leader);
    let dropped = testbed.network.dropped_packets(name).unwrap();
    eprintln!(
        "handed over: {handed_over}, new connections: {}, packets dropped {dropped:?}",
        client.connections() - before
    );
    assert!(dropped.iter().all(|packets| *packets > 0), "{dropped:?}");
    testbed.network.heal(name).unwrap();
    handed_over && client.connections() == before
}

#[test]
fn failover_when_outgoing_traffic_of_the_primary_is_dropped() {
    in_testbed(
        Options::default(),
        "one-way-out",
        Some(Tool::Nft),
        async |testbed| {
            let (healed, history) = with_fault(Fault::OneWayOut, testbed, async |load, injected| {
                await_elsewhere(load, injected).await;
            })
            .await;
            assert_no_overlap(&healed, &history);
        },
    );
}

#[test]
fn failover_when_incoming_traffic_of_the_primary_is_dropped() {
    in_testbed(
        Options::default(),
        "one-way-in",
        Some(Tool::Nft),
        async |testbed| {
            let (healed, history) = with_fault(Fault::OneWayIn, testbed, async |load, injected| {
                await_elsewhere(load, injected).await;
            })
            .await;
            assert_no_overlap(&healed, &history);
        },
    );
}

/// Waits until rows were acknowledged by a node that the fault did not hit.
async fn await_elsewhere(load: &Load, injected: &InjectedFault) {
    let end = boot_ns() + FAILOVER_S * 1_000_000_000;
    while !load.has_committed_elsewhere(&injected.nodes, injected.since) {
        assert!(boot_ns() < end, "no node took over");
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    assert!(load.await_commits(100, FAILOVER_S).await, "writes stopped again");
}

#[test]
fn no_node_accepts_writes_after_the_lease_expires_in_a_full_partition() {
    in_testbed(
        Options::default(),
        "cut-majority",
        Some(Tool::Nft),
        async |testbed| {
            let (healed, history) = with_fault(Fault::CutMajority, testbed, async |_, injected| {
                // The time without a majority is what is tested.
                let end = injected.since + (TTL_MS + 4_000) * 1_000_000;
                while boot_ns() < end {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            })
            .await;
            let deadline = healed.injected.since + (TTL_MS + 300) * 1_000_000;
            let (on_target, _) = commits_during(&healed, &history);
            let late: Vec<&Call> = on_target.iter().filter(|call| call.begin > deadline).collect();
            assert!(
                late.is_empty(),
                "acknowledged without a majority: {:?}",
                late.first()
            );
        },
    );
}

#[test]
fn a_short_production_run_passes_the_audit_and_each_part_of_the_audit_can_fail() {
    let options = Options {
        vip_role: matriarch_core::config::VipRole::Proxy,
        synchronous_mode: Mode::Quorum.setting(),
        ..Options::default()
    };
    let profile = Profile::Production {
        has_standby_site: true,
    };
    in_testbed_with(profile, options, "production", None, async |testbed| {
        let plan = Plan {
            seed: 11,
            length: Duration::from_secs(20),
            mode: Mode::Quorum,
            kinds: vec![Fault::KillPrimary, Fault::CutPrimary, Fault::PowerOne],
            actions: vec![Action::Switchover, Action::EditConfig],
            ..plan()
        };
        let outcome = run::run(testbed, &plan, || false).await.unwrap();
        eprintln!("{}\n{:?}", outcome.summary(), outcome.verdict);
        assert_eq!(outcome.verdict.violations, Vec::<String>::new());
        assert!(!outcome.faults.is_empty(), "no fault hit: {:?}", outcome.missed);

        let production = testbed.production.as_ref().unwrap();
        a_blocked_client_is_reported(production).await;
        damage_to_each_copy_is_reported(testbed, production).await;
    });
}

async fn sql(server: &Server, database: &str, statement: &str) -> String {
    server.query(database, statement).await.unwrap().concat()
}

/// A trigger keeps every statement in one database from returning.
async fn a_blocked_client_is_reported(production: &Production) {
    let primary = &production.members[production.primary().await.unwrap()];
    let block = "CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3600); END'; \
                 CREATE TRIGGER block BEFORE INSERT ON writer_rows EXECUTE FUNCTION block()";
    sql(primary, "billing", block).await;
    let application = Application::start(production);
    // Two of the application's clients use this database.
    let are_blocked = "count(DISTINCT split_part(query, ',', 1)) = 2 FROM pg_stat_activity \
                       WHERE datname = 'billing' AND wait_event = 'PgSleep'";
    primary
        .until(
            "blocked clients",
            Duration::from_secs(FAILOVER_S),
            "postgres",
            are_blocked,
        )
        .await
        .unwrap();
    let hanging = application.stop(Duration::ZERO).await.hanging;
    let expected = "the proxy at the virtual IP with keepalives still waits";
    assert!(
        hanging.iter().any(|message| message.contains(expected)),
        "{hanging:?}"
    );
}

/// One row is kept from a member, a second-site member, the subscriber and the archive; and an index loses its entry.
async fn damage_to_each_copy_is_reported(testbed: &Testbed, production: &Production) {
    let timeout = Duration::from_secs(FAILOVER_S);
    let index = production.primary().await.unwrap();
    let primary = &production.members[index];
    let standby = &production.members[testbed.cluster.others(index)[0]];
    let remote = &production.standby_site.as_ref().unwrap().members[0];
    for server in [standby, remote] {
        sql(server, "postgres", "SELECT pg_wal_replay_pause()").await;
    }
    let subscriber = &production.subscriber.server;
    sql(subscriber, "orders", "ALTER SUBSCRIPTION cdc DISABLE").await;
    let has_stopped = "NOT EXISTS (SELECT FROM pg_stat_subscription WHERE pid IS NOT NULL)";
    subscriber
        .until("the worker's exit", timeout, "orders", has_stopped)
        .await
        .unwrap();
    let corrupt = "CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1'; \
                   CREATE TABLE t AS SELECT 1 AS n; CREATE INDEX corrupt ON t (f(n)); \
                   CREATE OR REPLACE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT -$1'";
    sql(primary, "billing", corrupt).await;

    let insert =
        "INSERT INTO writer_rows VALUES (-2, 1) RETURNING pg_walfile_name(pg_current_wal_insert_lsn())";
    let segment = sql(primary, "orders", insert).await;
    sql(primary, "postgres", "SELECT pg_switch_wal()").await;
    let is_archived = format!("last_archived_wal >= '{segment}' FROM pg_stat_archiver");
    primary
        .until("the segment's archiving", timeout, "postgres", &is_archived)
        .await
        .unwrap();
    let mut files = production.archive.files().unwrap().into_iter();
    let file = files.find(|file| file.to_string_lossy().contains(&segment));
    std::fs::remove_file(file.expect("the segment is in the archive")).unwrap();

    let mut expected = Acknowledged::default();
    expected.add_row("orders", -2, 1);
    let findings = audit::run(production, expected, Duration::ZERO).await.unwrap();
    for (part, server, problem) in [
        (
            Part::Members,
            standby.name.as_str(),
            "2 of 2 acknowledged rows are missing",
        ),
        (
            Part::StandbySite,
            remote.name.as_str(),
            "2 of 2 acknowledged rows are missing",
        ),
        (
            Part::Subscriber,
            "the subscriber",
            "2 of 2 acknowledged rows are missing",
        ),
        (
            Part::Restore,
            "the restore",
            "2 of 2 acknowledged rows are missing",
        ),
        (Part::Amcheck, primary.name.as_str(), "lacks matching index tuple"),
    ] {
        let mut of_part = findings.iter().filter(|finding| finding.part == part);
        let is_found =
            of_part.any(|finding| finding.message.contains(server) && finding.message.contains(problem));
        assert!(is_found, "{part:?} did not report \"{problem}\": {findings:#?}");
    }
}

#[test]
fn a_request_at_a_proxy_that_cannot_reach_the_primary_gets_an_error() {
    let options = Options {
        sections: "proxy: {listen: '{ip}', allow_superusers: true}\n".to_owned(),
        ..Options::synchronous("quorum")
    };
    in_testbed(options, "cut-proxy", Some(Tool::Nft), async |testbed| {
        testbed.start().await.unwrap();
        for is_isolated in [true, false] {
            let cluster = &testbed.cluster;
            cluster.await_converged(HEALTH_S).await;
            let (primary, leader) = cluster.await_separate_raft_leader(HEALTH_S).await;
            let node = 3 - primary - leader;
            let target = format!(
                "host={} port=5000 user=postgres password={PASSWORD}",
                cluster.nodes[node].ip
            );
            let (client, connection) = tokio_postgres::connect(&target, tokio_postgres::NoTls)
                .await
                .unwrap();
            tokio::spawn(connection);
            client.batch_execute("BEGIN").await.unwrap();
            let peers = [primary].into_iter().chain(is_isolated.then_some(leader));
            let directions: Vec<_> = peers
                .flat_map(|peer| Direction::both(Port::Node(node), Port::Node(peer)))
                .collect();
            testbed.network.cut("proxy", &directions).unwrap();
            let started = boot_ns();
            let answer = tokio::time::timeout(Duration::from_secs(130), client.batch_execute("COMMIT")).await;
            let error = answer.expect("an answer").unwrap_err();
            eprintln!(
                "isolated: {is_isolated}; an error after {:.1} s",
                seconds(boot_ns() - started)
            );
            assert_eq!(error.code().map(|code| code.code()), Some("40003"), "{error:?}");
            testbed.network.heal("proxy").unwrap();
        }
    });
}

/// The storage engine panics if a sync fails while it is closed.
#[test]
fn a_daemon_whose_syncs_fail_exits_with_an_error_and_does_not_abort() {
    in_testbed(
        Options::default(),
        "failed syncs",
        Some(Tool::Preload),
        async |testbed| {
            testbed.start().await.unwrap();
            for node in 0..3 {
                let injected = Fault::SyncDaemon.inject(testbed, 3 * node as u64).await.unwrap();
                let status = testbed.cluster.nodes[node].await_exit().await;
                assert_eq!(status.code(), Some(1), "{status}");
                injected.heal(testbed).await;
                testbed.await_health(HEALTH_S).await.unwrap();
            }
        },
    );
}
