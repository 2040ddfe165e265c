//! Clusters whose members are at distant sites, with default timings. Needs root.

use matriarch_base::clock::boot_ns;
use matriarch_chaos::chaos::fault::{Fault, InjectedFault};
use matriarch_chaos::chaos::inject_site::{WRITE, isolate, next_commit};
use matriarch_chaos::chaos::network::{Direction, PacketLoss, Port};
use matriarch_chaos::chaos::testbed::{Testbed, Tool, in_testbed, seconds};
use matriarch_chaos::writer::{self, Writer};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, oracle};
use matriarch_core::cluster::Code;
use matriarch_core::health::Health;
use std::time::Duration;

const TWO_AND_WITNESS: &[&str] = &["a", "a", "b", "b", "w"];
const THREE: &[&str] = &["a", "b", "c"];

fn at_sites(sites: &'static [&'static str], round_trip_ms: u64, work: impl AsyncFnOnce(&mut Testbed) + Send) {
    let options = Options {
        synchronous_mode: Some("quorum"),
        sections: "proxy: {}\n".to_owned(),
        ..Options::default()
    };
    in_testbed(
        options.at_sites(sites, round_trip_ms),
        "sites",
        Some(Tool::Nft),
        async |testbed| {
            // A witness cannot run a proxy.
            testbed.cluster.edit_files(|text| {
                if text.contains("\npostgresql:") {
                    text.to_owned()
                } else {
                    text.replace("proxy: {}\n", "")
                }
            });
            testbed.start().await.unwrap();
            work(testbed).await;
        },
    );
}

async fn await_status(
    cluster: &TestCluster,
    node: usize,
    what: &str,
    holds: impl Fn(&Health) -> bool,
) -> Health {
    let probe = async || {
        serde_json::from_value(cluster.nodes[node].rest.get_json("/status").await?)
            .ok()
            .filter(&holds)
    };
    cluster.find(what, STARTUP_S, probe).await
}

fn has(health: &Health, code: Code) -> bool {
    health.conditions.iter().any(|condition| condition.code == code)
}

/// Waits until the loss of any site would be survived, and the Raft leader is not at the primary's. Returns the primary.
async fn await_redundancy(cluster: &TestCluster) -> usize {
    let sites = cluster.options.sites;
    cluster.await_converged(STARTUP_S).await;
    let is_redundant = |health: &Health| {
        health
            .sites
            .iter()
            .all(|site| site.loss_is_survived == Some(true) && !site.may_lose_commits)
            && health
                .members
                .iter()
                .filter(|member| member.round_trip_ms.is_none())
                .count()
                == 1
            && !has(health, Code::SynchronousStandbyMissing)
    };
    await_status(cluster, 0, "every site may be lost", is_redundant).await;
    let probe = async || {
        let primary = cluster.primary().await?;
        let leader = cluster.raft_leader().await?;
        (sites[leader] != sites[primary] && cluster.options.witness.is_none_or(|witness| witness == leader))
            .then_some(primary)
    };
    cluster
        .find("the Raft leader is well placed", STARTUP_S, probe)
        .await
}

fn cut_off(testbed: &mut Testbed, nodes: &[usize]) -> InjectedFault {
    InjectedFault::new(
        Fault::IsolateSite,
        nodes.to_vec(),
        String::new(),
        vec![isolate(testbed, nodes).unwrap()],
    )
}

fn site_of(testbed: &Testbed, node: usize) -> Vec<usize> {
    let sites = testbed.cluster.options.sites;
    (0..sites.len())
        .filter(|other| sites[*other] == sites[node])
        .collect()
}

async fn configure(cluster: &TestCluster, change: &str) -> (u16, String) {
    cluster.nodes[4].rest.request("PATCH", "/config", change).await
}

/// Opening a connection then takes just less than the deadline of the first request.
#[test]
fn a_cluster_forms_at_110_ms() {
    at_sites(THREE, 110, async |_| {});
}

#[test]
fn the_defaults_work_at_150_ms_with_packet_loss() {
    at_sites(THREE, 150, async |testbed| {
        let primary = await_redundancy(&testbed.cluster).await;
        writer::prepare(&testbed.cluster).await;
        let links = (0..3).flat_map(|node| Direction::both(Port::Node(node), Port::Node((node + 1) % 3)));
        let lossy: Vec<_> = links
            .map(|direction| Direction {
                loss: PacketLoss::Percent(3),
                ..direction
            })
            .collect();
        testbed.network.cut("lossy", &lossy).unwrap();
        let writer = Writer::start(&testbed.cluster);
        let epoch = testbed.cluster.nodes[primary].rest.explain("/epoch").await;
        writer.await_writes(&testbed.cluster, 150, 2 * STARTUP_S).await;
        assert_eq!(testbed.cluster.nodes[primary].rest.explain("/epoch").await, epoch);
        let health = await_status(&testbed.cluster, primary, "it is healthy", |health| {
            health.conditions.is_empty()
        })
        .await;
        assert!(health.members[(primary + 1) % 3].round_trip_ms >= Some(150));

        let _cut = cut_off(testbed, &[primary]);
        println!(
            "writes resumed after {:.2} s",
            next_commit(testbed, &[primary]).await.unwrap()
        );
        let next = testbed
            .cluster
            .await_primary(STARTUP_S, |node| node != primary)
            .await;
        oracle::verify(&testbed.cluster, next, &writer.stop().await)
            .await
            .assert_nothing_lost();
    });
}

#[test]
fn two_data_sites_and_a_witness_survive_the_loss_of_a_site() {
    at_sites(TWO_AND_WITNESS, 30, async |testbed| {
        let first = await_redundancy(&testbed.cluster).await;
        let neighbor = first ^ 1;
        let remote = first ^ 2;
        writer::prepare(&testbed.cluster).await;
        readers_stay_at_their_site(&testbed.cluster, first, neighbor).await;

        let cut = cut_off(testbed, &[first]);
        assert_eq!(
            testbed
                .cluster
                .await_primary(STARTUP_S, |node| node != first)
                .await,
            neighbor
        );
        cut.heal(testbed).await;
        await_redundancy(&testbed.cluster).await;

        let writer = Writer::start(&testbed.cluster);
        writer.await_writes(&testbed.cluster, 20, STARTUP_S).await;
        assert_eq!(
            configure(&testbed.cluster, r#"{"preferred_site": "w"}"#).await.0,
            422
        );
        let failback = format!(
            r#"{{"preferred_site": "{}", "failback_after": 3}}"#,
            TWO_AND_WITNESS[first]
        );
        assert_eq!(configure(&testbed.cluster, &failback).await.0, 200);
        let lost = cut_off(testbed, &[first, neighbor]);
        // Both of its nodes diverge, and the standby keeps running.
        let local = format!("SET synchronous_commit = local; {WRITE}");
        let (_, resumed) = tokio::join!(
            testbed.cluster.nodes[neighbor].postgres.sql(&local),
            next_commit(testbed, &lost.nodes)
        );
        println!("writes resumed after {:.2} s", resumed.unwrap());
        await_status(
            &testbed.cluster,
            remote,
            "the weakened policy is shown",
            |health| has(health, Code::CommitsAtOneSite),
        )
        .await;
        lost.heal(testbed).await;
        testbed
            .cluster
            .await_primary(STARTUP_S, |node| [first, neighbor].contains(&node))
            .await;
        let primary = await_redundancy(&testbed.cluster).await;
        oracle::verify(&testbed.cluster, primary, &writer.stop().await)
            .await
            .assert_nothing_lost();

        strict_mode_waits_for_the_other_site(testbed, remote).await;
        let cluster = &testbed.cluster;
        let body = |node: usize| format!(r#"{{"name": "node{}"}}"#, node + 1);
        assert_eq!(
            cluster.nodes[4]
                .rest
                .request("DELETE", "/members", &body(remote))
                .await
                .0,
            200
        );
        await_status(cluster, 4, "each site has one vote", |health| {
            health.sites.iter().all(|site| site.voters == 1)
        })
        .await;
        assert!(
            cluster.nodes[4]
                .rest
                .request("DELETE", "/members", &body(remote ^ 1))
                .await
                .1
                .contains("synchronous_cross_site")
        );
    });
}

async fn readers_stay_at_their_site(cluster: &TestCluster, proxy: usize, replica: usize) {
    let mut sessions = Vec::new();
    cluster.nodes[proxy]
        .postgres
        .sql("CREATE ROLE reader LOGIN PASSWORD 'reader'")
        .await
        .unwrap();
    cluster.await_streaming(replica, STARTUP_S).await;
    for _ in 0..4 {
        let address = format!(
            "host={} port=5001 user=reader password=reader dbname=postgres",
            cluster.nodes[proxy].ip
        );
        let (client, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls)
            .await
            .unwrap();
        tokio::spawn(connection);
        let server: std::net::IpAddr = client
            .query_one("SELECT inet_server_addr()", &[])
            .await
            .unwrap()
            .get(0);
        assert_eq!(server, cluster.nodes[replica].ip);
        sessions.push(client);
    }
}

async fn strict_mode_waits_for_the_other_site(testbed: &mut Testbed, remote: usize) {
    assert_eq!(
        configure(&testbed.cluster, r#"{"synchronous_mode_strict": true}"#)
            .await
            .0,
        200
    );
    let is_predicted = |health: &Health| {
        health
            .sites
            .iter()
            .map(|site| site.loss_is_survived)
            .eq([false, false, true].map(Some))
    };
    await_status(&testbed.cluster, 4, "only the witness may be lost", is_predicted).await;
    let cut = cut_off(testbed, &site_of(testbed, remote));
    let mut commit = std::pin::pin!(next_commit(testbed, &[]));
    await_status(&testbed.cluster, 4, "commits are blocked", |health| {
        has(health, Code::CommitsBlocked)
    })
    .await;
    assert!(
        tokio::time::timeout(Duration::from_secs(2), &mut commit)
            .await
            .is_err()
    );
    cut.heal(testbed).await;
    commit.await.unwrap();
    testbed.cluster.await_converged(STARTUP_S).await;
}

/// The floor of a commit's latency is the round trip.
#[test]
#[ignore = "a measurement: make bench-sites"]
fn commit_latency_and_failover_time() {
    println!("| sites | round trip | commit | primary lost | its site lost | other data site lost |");
    for (sites, ms) in [
        (TWO_AND_WITNESS, 2),
        (TWO_AND_WITNESS, 30),
        (TWO_AND_WITNESS, 100),
        (THREE, 30),
        (THREE, 150),
    ] {
        at_sites(sites, ms, async |testbed| {
            let config = testbed.cluster.nodes[await_redundancy(&testbed.cluster).await]
                .postgres
                .client_config();
            let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
            tokio::spawn(connection);
            let began = boot_ns();
            for _ in 0..20 {
                client.batch_execute(WRITE).await.unwrap();
            }
            let mut row = format!(
                "| {} | {ms} ms | {:.0} ms |",
                sites.join(" "),
                seconds(boot_ns() - began) * 50.0
            );
            for case in 0..3 {
                let primary = await_redundancy(&testbed.cluster).await;
                let other = sites.iter().position(|site| *site != sites[primary]).unwrap();
                let lost = &[vec![primary], site_of(testbed, primary), site_of(testbed, other)][case];
                let cut = cut_off(testbed, lost);
                row += &format!(" {:.2} s |", next_commit(testbed, lost).await.unwrap());
                cut.heal(testbed).await;
            }
            println!("{row}");
        });
    }
}
