//! Loss and recovery of the majority, and failures of the Raft leader.

use crate::members::matriarch;
use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster};
use serde_json::Value;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_are_lost_and_the_primary_stops_accepting_writes_in_time() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    let lost = cluster.others(primary);
    let since = matriarch_base::clock::boot_ns();
    for node in &lost {
        cluster.nodes[*node].kill_all();
    }
    let dead = matriarch_base::clock::boot_ns();
    cluster
        .until("the end of PostgreSQL without a quorum", 20, async || {
            cluster.nodes[primary].postgres.processes().is_empty()
        })
        .await;
    // A lease granted at the last moment of a majority ends one ttl later, and nothing may be acknowledged after it.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let last = clients.pinned[primary]
        .last_ack()
        .expect("the primary accepted writes before");
    assert!(last > since, "writes had stopped before the fault");
    let after_s = Duration::from_nanos(last.saturating_sub(dead)).as_secs_f64();
    assert!(
        after_s <= cluster.options.ttl,
        "a row was acknowledged {after_s:.2} s after the majority was gone"
    );
    assert_no_leader_is_reported(&cluster, primary, &lost).await;
    for node in &lost {
        cluster.nodes[*node].start();
    }
    clients.await_writes(&cluster).await;
    cluster.await_converged(RETURN_S).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// The last of three nodes reports in every interface which nodes must be started.
async fn assert_no_leader_is_reported(cluster: &TestCluster, last: usize, lost: &[usize]) {
    let name = |node: usize| cluster.nodes[node].name.clone();
    let sentence = format!(
        "only 1 of 3 voters can be reached from {}, so no node can accept writes",
        name(last)
    );
    let file = cluster.nodes[last].file().display().to_string();
    let shown = async |command: &str| matriarch(&["-c", &file, command]).await.1;
    cluster
        .until("the list shows the missing nodes", 20, async || {
            let list = shown("list").await;
            list.contains(&format!(
                "{sentence}. Hint: start 1 of {}, {}",
                name(lost[0]),
                name(lost[1])
            )) && !list.contains("| Leader")
                && list.matches("| unreachable").count() == 2
        })
        .await;
    // This node cannot know whether the others have paused the cluster.
    let resumed = shown("resume").await;
    assert!(resumed.contains("state of the cluster is unknown"), "{resumed}");
    let explained = shown("explain").await;
    assert!(explained.contains(&format!("none: {sentence}")), "{explained}");
    let page = cluster.find("the page's data", 20, async || {
        page_data(&cluster.nodes[last]).await
    });
    let page = page.await;
    for place in ["/explain/trouble", "/cluster/trouble"] {
        let reported = page.pointer(place).and_then(Value::as_str).unwrap_or_default();
        assert!(reported.starts_with(&sentence), "{place}: {page}");
    }
    let status = cluster.patroni_field(last, "/matriarch/trouble").await;
    assert!(status.starts_with(&sentence), "{status}");
}

/// The first event that the web page receives.
async fn page_data(node: &Node) -> Option<Value> {
    let stream = TcpStream::connect(node.rest_addr()).await.ok()?;
    let mut stream = BufReader::new(stream);
    stream
        .write_all(b"GET /ui/events HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .ok()?;
    let mut line = String::new();
    while !line.starts_with("data: ") {
        line.clear();
        let read = tokio::time::timeout(Duration::from_secs(5), stream.read_line(&mut line)).await;
        if read.ok()?.ok()? == 0 {
            return None;
        }
    }
    serde_json::from_str(line.strip_prefix("data: ")?).ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_three_are_killed_and_return_with_every_row() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    // The primary last: the others would elect one of themselves in the time that it takes to kill the next.
    for node in cluster.others(primary).into_iter().chain([primary]) {
        cluster.nodes[node].kill_all();
    }
    // The former primary last: the others must wait for it, since only it has every row.
    for node in cluster.others(primary) {
        cluster.nodes[node].start();
    }
    // Several times the lease, which would delay a failover by itself.
    tokio::time::sleep(Duration::from_secs(15)).await;
    cluster.nodes[primary].start();
    clients.await_writes(&cluster).await;
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        primary,
        "the primary changed in a restart of the whole cluster"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_the_raft_leader_on_a_replica_does_not_affect_the_primary() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let (primary, leader) = cluster.await_separate_raft_leader(30).await;
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    cluster.nodes[leader].kill_daemon();
    let killed = matriarch_base::clock::boot_ns();
    cluster
        .until("another Raft leader", FAILOVER_S, async || {
            cluster.nodes[primary]
                .rest
                .explain("/raft/leader")
                .await
                .is_some_and(|name| name != cluster.nodes[leader].name)
        })
        .await;
    // After all leases from the dead leader have expired, the primary still accepts writes on the same connection.
    let lease = Duration::from_secs_f64(cluster.options.ttl);
    let over = killed + u64::try_from(lease.as_nanos()).unwrap();
    cluster
        .until("a lease later", 20, async || {
            matriarch_base::clock::boot_ns() > over
        })
        .await;
    clients.await_writes(&cluster).await;
    assert_eq!(clients.writer.connections(), 1, "the writing client noticed");
    assert_eq!(cluster.nodes[primary].postgres.postmaster_pid(), postmaster);
    cluster.nodes[leader].start();
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_and_the_raft_leader_die_together_and_another_takes_over() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    // The primary is not the Raft leader, so two faults are needed: the primary's node and the leader's daemon.
    let leader = cluster.find("a Raft leader", 20, async || cluster.raft_leader().await);
    let leader = leader.await;
    cluster.nodes[primary].kill_all();
    if leader != primary {
        cluster.nodes[leader].kill_daemon();
        cluster.nodes[leader].start();
    }
    clients.await_writes(&cluster).await;
    cluster.await_primary(FAILOVER_S, |i| i != primary).await;
    clients.verify(&cluster).await.0.assert_consistent();
}
