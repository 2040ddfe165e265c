//! The daemon is stopped or dead, its guard has fenced, and the word of it reaches the leader all the same.

use crate::certificates::{Authority, RAFT_FILES};
use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{FORM_S, Options, TestCluster, retried};

/// The rule by which the newest primary was made.
async fn newest_rule(cluster: &TestCluster, node: usize) -> String {
    let explain = cluster.find("what was decided", 20, async || {
        cluster.nodes[node].rest.get_json("/explain").await
    });
    let explain = explain.await;
    let events = explain
        .pointer("/events")
        .and_then(|events| events.as_array())
        .cloned();
    let word = |event: &serde_json::Value| event.pointer("/rule")?.as_str().map(str::to_owned);
    let rules: Vec<String> = events.unwrap_or_default().iter().filter_map(word).collect();
    // What follows a promotion in the list only records that it came about.
    let decisive = rules.iter().rev().find(|rule| *rule != "promoted");
    decisive
        .cloned()
        .unwrap_or_else(|| panic!("no event in {explain}"))
}

/// The word has some 400 ms to be there before the lease is over, less than a busy machine may take. The writes of all
/// attempts are checked.
const ATTEMPTS: usize = 8;

/// Waits for another primary; whether the guard's word made it, and not the end of the lease.
async fn moved_by_the_word(cluster: &TestCluster, crowd: &Clients, old: usize) -> bool {
    crowd.await_flow(cluster).await;
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert!(
        cluster.nodes[old].postgres.processes().is_empty(),
        "PostgreSQL outlived its fence"
    );
    let rule = newest_rule(cluster, new).await;
    println!("another primary by the rule {rule}");
    ["promote-caught-up", "promote-best-standby"].contains(&rule.as_str())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fence_notification_allows_failover_before_lease_expiry_with_a_frozen_daemon() {
    let cluster = TestCluster::three().await;
    let crowd = Clients::gather(&cluster).await;
    let mut spoken = false;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            retried!("the failover waited for the lease");
        }
        let (old, _) = cluster.await_leader_elsewhere(20).await;
        cluster.nodes[old].freeze_daemon();
        spoken |= moved_by_the_word(&cluster, &crowd, old).await;
        // Awake, it still believes for a moment that it holds the epoch; nothing it says moves anything.
        cluster.nodes[old].thaw_daemon();
        cluster.await_streaming(old, RETURN_S).await;
        crowd.await_flow(&cluster).await;
        if spoken {
            break;
        }
    }
    assert!(
        spoken,
        "every failover waited for the lease\n{}",
        cluster.portrait().await
    );
    crowd.judge(&cluster).await.0.demand_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fence_notification_uses_the_raft_certificates_after_the_daemon_is_killed() {
    let mut cluster = TestCluster::new(
        3,
        Options {
            raft: RAFT_FILES.to_owned(),
            ..Options::default()
        },
    );
    Authority::new().certify(&cluster, 300);
    cluster.nodes.iter_mut().for_each(matriarch_chaos::Node::start);
    cluster.await_whole(FORM_S).await;
    let crowd = Clients::gather(&cluster).await;
    let mut spoken = false;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            retried!("the failover waited for the lease");
        }
        let (old, _) = cluster.await_leader_elsewhere(20).await;
        cluster.nodes[old].kill_daemon();
        spoken |= moved_by_the_word(&cluster, &crowd, old).await;
        cluster.nodes[old].start();
        cluster.await_streaming(old, RETURN_S).await;
        if spoken {
            break;
        }
    }
    assert!(
        spoken,
        "every failover waited for the lease\n{}",
        cluster.portrait().await
    );
    crowd.judge(&cluster).await.0.demand_sound();
}
