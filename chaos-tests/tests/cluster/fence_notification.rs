//! A guard's fence notification reaches the leader even if its daemon is stopped or dead.

use crate::certificates::{Authority, RAFT_FILES};
use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, retried};

/// The rule that elected the latest primary.
async fn newest_rule(cluster: &TestCluster, node: usize) -> String {
    let explain = cluster.find("what was decided", 20, async || {
        cluster.nodes[node].rest.get_json("/explain").await
    });
    let explain = explain.await;
    let events = explain
        .pointer("/events")
        .and_then(|events| events.as_array())
        .cloned();
    let rule_of = |event: &serde_json::Value| event.pointer("/rule")?.as_str().map(str::to_owned);
    let rules: Vec<String> = events.unwrap_or_default().iter().filter_map(rule_of).collect();
    // What follows a promotion in the list only records that it came about.
    let decisive = rules.iter().rev().find(|rule| *rule != "promoted");
    decisive
        .cloned()
        .unwrap_or_else(|| panic!("no event in {explain}"))
}

/// The notification has about 400 ms to arrive before the lease expires, less than a busy machine may need. The writes of all attempts
/// are checked.
const ATTEMPTS: usize = 8;

/// Waits for another primary. Returns whether the guard's notification caused the failover, rather than lease expiry.
async fn failed_over_by_notification(cluster: &TestCluster, clients: &Clients, old: usize) -> bool {
    clients.await_writes(cluster).await;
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
    let cluster = TestCluster::start_default().await;
    let clients = Clients::start(&cluster).await;
    let mut was_notified = false;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            retried!("the failover waited for the lease");
        }
        let (old, _) = cluster.await_separate_raft_leader(20).await;
        cluster.nodes[old].freeze_daemon();
        was_notified |= failed_over_by_notification(&cluster, &clients, old).await;
        // After resuming, it briefly believes that it holds the epoch; its reports must have no effect.
        cluster.nodes[old].thaw_daemon();
        cluster.await_streaming(old, RETURN_S).await;
        clients.await_writes(&cluster).await;
        if was_notified {
            break;
        }
    }
    assert!(
        was_notified,
        "every failover waited for the lease\n{}",
        cluster.diagnostics().await
    );
    clients.verify(&cluster).await.0.assert_consistent();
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
    cluster.await_converged(STARTUP_S).await;
    let clients = Clients::start(&cluster).await;
    let mut was_notified = false;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            retried!("the failover waited for the lease");
        }
        let (old, _) = cluster.await_separate_raft_leader(20).await;
        cluster.nodes[old].kill_daemon();
        was_notified |= failed_over_by_notification(&cluster, &clients, old).await;
        cluster.nodes[old].start();
        cluster.await_streaming(old, RETURN_S).await;
        if was_notified {
            break;
        }
    }
    assert!(
        was_notified,
        "every failover waited for the lease\n{}",
        cluster.diagnostics().await
    );
    clients.verify(&cluster).await.0.assert_consistent();
}
