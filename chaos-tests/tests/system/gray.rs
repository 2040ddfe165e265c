//! Partial failures under load, on the files of `matriarch init` with a virtual IP. `inject_gray.rs` has the expected effects of each.

use matriarch_chaos::Options;
use matriarch_chaos::chaos::fault::Fault;
use matriarch_chaos::chaos::network::{Direction, Port};
use matriarch_chaos::chaos::testbed::{Profile, Tool, in_testbed, in_testbed_with};
use matriarch_chaos::oracle;
use matriarch_chaos::writer::{self, Writer};
use matriarch_core::cluster::{Code, Severity};
use std::time::Duration;

const HEALTH_S: u64 = 120;

/// Injects the faults one after the other, and checks that no acknowledged row is lost. `FAULTS=a,b` selects others.
fn survives(tool: Tool, faults: &[Fault]) {
    let named = std::env::var("FAULTS").map(|names| {
        names
            .split(',')
            .map(|name| Fault::from_name(name).unwrap())
            .collect()
    });
    let faults: Vec<Fault> = named.unwrap_or_else(|_| faults.to_vec());
    let profile = Profile::Production {
        has_standby_site: false,
    };
    let options = Options {
        synchronous_mode: Some("quorum"),
        ..Options::default()
    };
    in_testbed_with(
        profile,
        options,
        "partial failures",
        Some(tool),
        async |testbed| {
            testbed.start_with_stanza().await.unwrap();
            writer::prepare(&testbed.cluster).await;
            let writer = Writer::start_paced(&testbed.cluster, Duration::from_millis(50));
            for (pick, fault) in (0..).zip(&faults) {
                let injected = fault.inject(testbed, pick).await.unwrap();
                eprintln!("{}: {}", fault.name(), injected.evidence);
                testbed.await_health(HEALTH_S).await.unwrap();
            }
            let writes = writer.stop().await;
            let primary = testbed.cluster.await_primary(HEALTH_S, |_| true).await;
            oracle::verify(&testbed.cluster, primary, &writes)
                .await
                .assert_nothing_lost();
            assert_eq!(testbed.violations, Vec::<String>::new());
            assert_eq!(testbed.daemon_exits, []);
        },
    );
}

#[test]
fn a_primary_whose_disk_hangs_is_replaced_but_not_for_a_brief_or_common_stall() {
    survives(
        Tool::Disk,
        &[
            Fault::BriefDiskHang,
            Fault::AllDisksHang,
            Fault::BusyDisk,
            Fault::HungDisk,
        ],
    );
}

#[test]
fn a_primary_that_starts_no_sessions_is_replaced() {
    let shared_memory = (matriarch_chaos::plain::major() >= 15).then_some(Fault::NoSharedMemory);
    survives(
        Tool::Production,
        &Vec::from_iter([Fault::HungPostmaster].into_iter().chain(shared_memory)),
    );
}

#[test]
fn a_primary_without_its_client_link_or_its_standbys_is_replaced() {
    survives(
        Tool::Nft,
        &[
            Fault::BriefClientLink,
            Fault::AllClientLinks,
            Fault::SilentClientLink,
            Fault::ClientLink,
            Fault::BlockedPort,
            Fault::WrongMtu,
        ],
    );
}

#[test]
fn an_impaired_standby_loses_its_roles_and_does_not_affect_the_primary() {
    survives(
        Tool::Disk,
        &[Fault::HungProxy, Fault::LossyLeader, Fault::HungStandbyDisk],
    );
}

#[test]
fn an_unreachable_virtual_ip_is_still_reported_after_the_standbys_have_restarted() {
    let profile = Profile::Production {
        has_standby_site: false,
    };
    let options = Options::synchronous("quorum");
    in_testbed_with(
        profile,
        options,
        "a silent link",
        Some(Tool::Production),
        async |testbed| {
            testbed.start_with_stanza().await.unwrap();
            let cluster = &mut testbed.cluster;
            let primary = cluster.await_primary(HEALTH_S, |_| true).await;
            let is_measured = async || {
                let all = cluster.nodes[primary].rest.conditions().await;
                all.is_some_and(|all| all.iter().all(|it| it.code != Code::NotMeasured))
            };
            cluster
                .until("the first measurements", HEALTH_S, is_measured)
                .await;
            (0..3).for_each(|node| testbed.network.set_client_traffic(node, false).unwrap());
            for standby in cluster.others(primary) {
                cluster.nodes[standby].terminate();
                cluster.nodes[standby].await_exit().await;
                cluster.nodes[standby].start();
                cluster.await_streaming(standby, HEALTH_S).await;
            }
            let both_report = async || {
                let all = cluster.nodes[primary].rest.conditions().await.unwrap_or_default();
                all.iter()
                    .any(|it| it.code == Code::ClientLinkDown && it.severity == Severity::Critical)
            };
            cluster
                .until("both standbys report the virtual IP", HEALTH_S, both_report)
                .await;
        },
    );
}

#[test]
fn a_blocked_raft_port_is_reported_and_ends_the_failure_tolerance() {
    in_testbed(
        Options::long_lease(),
        "a one-way link",
        Some(Tool::Nft),
        async |testbed| {
            testbed.start().await.unwrap();
            let cluster = &testbed.cluster;
            let (primary, leader) = cluster.await_separate_raft_leader(HEALTH_S).await;
            let third = 3 - primary - leader;
            let responses = [primary, leader].map(|to| Direction {
                source_port: Some(cluster.nodes[third].peer_addr().1),
                ..Direction::one(Port::Node(third), Port::Node(to))
            });
            testbed.network.cut("blocked", &responses).unwrap();
            let is_reported = async || {
                let all = cluster.nodes[primary].rest.conditions().await.unwrap_or_default();
                [Code::RaftLinkDown, Code::NoFailureTolerance]
                    .iter()
                    .all(|code| all.iter().any(|it| it.code == *code))
            };
            cluster
                .until("the report of the link", HEALTH_S, is_reported)
                .await;
        },
    );
}

/// The standby gives up its connection long before the primary would, and needs the slot of that connection.
#[test]
fn a_wal_sender_with_a_dead_connection_releases_its_slot() {
    in_testbed(
        Options::long_lease(),
        "a dead WAL sender",
        Some(Tool::Nft),
        async |testbed| {
            testbed.start().await.unwrap();
            let cluster = &testbed.cluster;
            let (primary, leader) = cluster.await_separate_raft_leader(HEALTH_S).await;
            cluster.sql("ALTER SYSTEM SET wal_sender_timeout = 0").await;
            cluster.sql("SELECT pg_reload_conf()").await;
            let directions = Direction::both(Port::Node(primary), Port::Node(3 - primary - leader));
            testbed.network.cut("dead", &directions).unwrap();
            let active = "SELECT count(*) FROM pg_replication_slots WHERE active";
            cluster
                .until("a free slot", HEALTH_S, async || cluster.sql(active).await == "1")
                .await;
        },
    );
}

#[test]
fn with_a_long_ttl_a_primary_that_is_silent_for_two_seconds_stays() {
    let options = Options {
        ttl: 30.0,
        synchronous_mode: Some("quorum"),
        ..Options::default()
    };
    in_testbed(options, "a long ttl", Some(Tool::Nft), async |testbed| {
        testbed.start().await.unwrap();
        let cluster = &testbed.cluster;
        let (primary, _) = cluster.await_separate_raft_leader(HEALTH_S).await;
        let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
        let others = cluster.others(primary).into_iter();
        let directions = others.flat_map(|other| Direction::both(Port::Node(primary), Port::Node(other)));
        testbed.network.cut("stall", &Vec::from_iter(directions)).unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        testbed.network.heal("stall").unwrap();
        assert_eq!(cluster.await_converged(HEALTH_S).await, primary);
        assert_eq!(cluster.nodes[primary].postgres.postmaster_pid(), postmaster);
    });
}
