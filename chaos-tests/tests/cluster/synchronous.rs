//! Synchronous replication: no acknowledged commit is lost, and a failover does not wait for lease expiry.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, TestCluster, oracle, processes};

/// The lease outlasts the test, so a failover that waits for its expiry times out.
fn options(mode: &'static str) -> Options {
    Options {
        ttl: 60.0,
        ..Options::synchronous(mode)
    }
}

async fn cluster(mode: &'static str) -> TestCluster {
    TestCluster::start(3, options(mode)).await
}

/// Waits until the primary's names are those of a settled set of `members` standbys.
async fn await_names(cluster: &TestCluster, primary: usize, wanted: &str) {
    let what = format!("synchronous_standby_names is {wanted}");
    cluster
        .until(&what, RETURN_S, async || {
            cluster.nodes[primary]
                .postgres
                .sql("SHOW synchronous_standby_names")
                .await
                .as_deref()
                == Ok(wanted)
        })
        .await;
}

fn names(cluster: &TestCluster, mode: &str, standbys: &[usize]) -> String {
    let mut names: Vec<String> = standbys
        .iter()
        .map(|i| format!("\"{}\"", cluster.nodes[*i].name))
        .collect();
    names.sort();
    match mode {
        "quorum" => format!("ANY 1 ({})", names.join(",")),
        _ => names.join(","),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_failover_from_a_killed_node_waits_for_neither_lease_nor_fence_after() {
    let tolerant = Options {
        dcs: vec!["fence_after: 30s".to_owned()],
        ..options("quorum")
    };
    let mut cluster = TestCluster::start(3, tolerant).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    await_names(&cluster, old, &names(&cluster, "quorum", &cluster.others(old))).await;
    let clients = Clients::start(&cluster).await;
    let killed = matriarch_base::clock::boot_ns();
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    let gap_s = oracle::gap_s(&writes, killed);
    eprintln!("gap {gap_s:.2} s of a silence of 30 s");
    verdict.assert_nothing_lost();
    assert!(
        gap_s < 25.0,
        "the gap of {gap_s:.2} s is more than ten times what it may be"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_does_not_wait_for_a_long_crash_recovery_of_unacknowledged_commits() {
    let options = Options {
        parameters: vec!["max_wal_size: 8GB", "checkpoint_timeout: 1h"],
        ..options("quorum").with("synchronous_standby_timeout: 60")
    };
    let cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    await_names(&cluster, old, &names(&cluster, "quorum", &cluster.others(old))).await;
    let redo = "CREATE TABLE much AS SELECT n, repeat('x', 1000) FROM generate_series(1, 100000) AS n";
    cluster.nodes[old].postgres.sql(redo).await.unwrap();
    for node in cluster.others(old) {
        cluster.await_streaming(node, RETURN_S).await;
    }
    let clients = Clients::start(&cluster).await;
    // From here on only the primary has its new WAL, so no commit is acknowledged.
    cluster.nodes[old].postgres.freeze_senders();
    let tail = "SET synchronous_commit = local; CREATE TABLE tail (n int)";
    cluster.nodes[old].postgres.sql(tail).await.unwrap();
    let killed = matriarch_base::clock::boot_ns();
    cluster.nodes[old].postgres.kill_postmaster();
    clients.await_writes(&cluster).await;
    let new = cluster.await_primary(FAILOVER_S, |_| true).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    eprintln!("gap {:.2} s", oracle::gap_s(&writes, killed));
    verdict.assert_nothing_lost();
    assert_ne!(new, old, "its redo was awaited");
    let kept = "SELECT to_regclass('tail') IS NULL";
    assert_eq!(
        cluster.nodes[new].postgres.sql(kept).await.as_deref(),
        Ok("t"),
        "a standby had the tail"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_promotes_the_only_synchronous_standby() {
    // No other standby is chosen between the check and the fault.
    let mut cluster = TestCluster::start(3, options("on").with("synchronous_standby_timeout: 30")).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let each: Vec<String> = cluster
        .others(old)
        .iter()
        .map(|i| names(&cluster, "on", &[*i]))
        .collect();
    let chosen = cluster.find("one synchronous standby", RETURN_S, async || {
        let shown = cluster.nodes[old]
            .postgres
            .sql("SHOW synchronous_standby_names")
            .await;
        // Until the set is settled, an election must also respect the one before it.
        let settled = cluster.nodes[old].rest.explain("/sync/settled").await;
        shown
            .ok()
            .filter(|shown| each.contains(shown) && settled.as_deref() == Some("true"))
    });
    let chosen = chosen.await;
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert_eq!(
        names(&cluster, "on", &[new]),
        chosen,
        "the promoted node is not the one with all WAL"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_standbys_leave_the_synchronous_set_and_are_added_again_when_they_rejoin() {
    let mut cluster = cluster("quorum").await;
    let primary = cluster.await_converged(RETURN_S).await;
    let both = cluster.others(primary);
    await_names(&cluster, primary, &names(&cluster, "quorum", &both)).await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[both[0]].kill_all();
    await_names(&cluster, primary, &names(&cluster, "quorum", &both[1..])).await;
    clients.await_writes(&cluster).await;
    cluster.nodes[both[0]].start();
    await_names(&cluster, primary, &names(&cluster, "quorum", &both)).await;
    clients.await_writes(&cluster).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// Synchronous replication is disabled without the daemon. Until it is restored, acknowledged commits are on one disk only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alter_system_overrides_of_synchronous_replication_are_reverted_without_loss() {
    let mut cluster = cluster("quorum").await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let both = names(&cluster, "quorum", &cluster.others(old));
    await_names(&cluster, old, &both).await;
    let clients = Clients::start(&cluster).await;
    let changes = ["synchronous_standby_names = ''", "synchronous_commit = 'local'"];
    for (change, is_daemon_down) in changes
        .into_iter()
        .flat_map(|change| [(change, false), (change, true)])
    {
        let counts = async |cluster: &TestCluster| {
            let node = &cluster.nodes[old];
            let counts = node.rest.explain("/sync/quorums/0/count").await.as_deref() == Some("1");
            counts && node.rest.explain("/sync/settled").await.as_deref() == Some("true")
        };
        cluster
            .until("standbys that count", RETURN_S, async || counts(&cluster).await)
            .await;
        let logs: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
        let node = &mut cluster.nodes[old];
        if is_daemon_down {
            node.kill_daemon();
        }
        node.postgres
            .sql(&format!("ALTER SYSTEM SET {change}"))
            .await
            .unwrap();
        node.postgres.sql("SELECT pg_reload_conf()").await.unwrap();
        if is_daemon_down {
            node.start();
        }
        let node = &cluster.nodes[old];
        cluster
            .until("standbys that count again", RETURN_S, async || {
                was_alone_and_proved_more(&cluster, &logs) && counts(&cluster).await
            })
            .await;
        let (name, _) = change.split_once(' ').unwrap();
        assert!(
            node.log_since(logs[old])
                .contains(&format!("{name} was changed to"))
        );
        await_names(&cluster, old, &both).await;
        assert_eq!(node.postgres.sql("SHOW synchronous_commit").await.unwrap(), "on");
    }
    // A change that is reverted before the daemon returns.
    let logs: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
    cluster.nodes[old].kill_daemon();
    for change in [
        "SET synchronous_standby_names = ''",
        "RESET synchronous_standby_names",
    ] {
        let server = &cluster.nodes[old].postgres;
        server.sql(&format!("ALTER SYSTEM {change}")).await.unwrap();
        server.sql("SELECT pg_reload_conf()").await.unwrap();
    }
    await_names(&cluster, old, &both).await;
    cluster.nodes[old].start();
    let counts_again = async || {
        let rest = &cluster.nodes[old].rest;
        was_alone_and_proved_more(&cluster, &logs)
            && rest.explain("/sync/quorums/0/count").await.as_deref() == Some("1")
    };
    cluster
        .assert_eventually("the reload is noticed", RETURN_S, counts_again)
        .await;
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// Whether the leaders have logged both messages, in this order, after these log offsets. The primary has been notified by then.
fn was_alone_and_proved_more(cluster: &TestCluster, logs: &[usize]) -> bool {
    let alone = "rule=unreplicated-commits";
    let proved = "rule=sync-settled";
    let log = cluster
        .nodes
        .iter()
        .zip(logs)
        .map(|(node, from)| node.log_since(*from));
    let log = log.collect::<String>();
    let mut lines: Vec<&str> = log
        .lines()
        .filter(|line| line.contains(alone) || line.contains(proved))
        .collect();
    lines.sort_unstable();
    let mut after = lines.into_iter().skip_while(|line| !line.contains(alone));
    after.any(|line| line.contains(proved))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn daemon_downtime_within_the_lease_does_not_affect_clients_in_quorum_mode() {
    let mut cluster = cluster("quorum").await;
    let (primary, _) = cluster.await_separate_raft_leader(20).await;
    await_names(
        &cluster,
        primary,
        &names(&cluster, "quorum", &cluster.others(primary)),
    )
    .await;
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    let other = cluster.others(primary)[0];
    // The daemon would otherwise resume the checkpointer, which stands in for a long checkpoint.
    cluster.configure(primary, r#"{"primary_hang_timeout": 0}"#).await;
    let checkpointer = cluster.nodes[primary].postgres.checkpointer_pid();
    processes::freeze(checkpointer);
    cluster.nodes[primary].kill_daemon();
    // Evidence of the fault: the others have found the primary's daemon unreachable for longer than a failover would take.
    cluster
        .until("the leader notices the silence", 20, async || {
            let explained = cluster.nodes[other].rest.get("/explain").await;
            explained.is_some_and(|(_, text)| text.contains("is unreachable"))
        })
        .await;
    clients.writer.await_writes(&cluster, 100, 20).await;
    cluster.nodes[primary].start();
    cluster
        .until("the daemon back", 20, async || {
            cluster.nodes[primary].rest.is_primary().await
        })
        .await;
    clients.await_writes(&cluster).await;
    // Nor does a change of the synchronous set wait for the checkpoint.
    let remaining = cluster.others(primary)[1];
    cluster.nodes[other].kill_all();
    await_names(&cluster, primary, &names(&cluster, "quorum", &[remaining])).await;
    processes::thaw(checkpointer);
    cluster.nodes[other].start();
    assert_eq!(
        cluster.nodes[primary].postgres.postmaster_pid(),
        postmaster,
        "PostgreSQL was restarted"
    );
    assert_eq!(clients.writer.connections(), 1, "the client noticed");
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_balancers_find_the_synchronous_standbys_by_patronis_probes() {
    for (mode, count) in [("on", 1), ("quorum", 2)] {
        let cluster = cluster(mode).await;
        let primary = cluster.await_primary(20, |_| true).await;
        let (probe, flag) = match mode {
            "on" => ("/sync", "/sync_standby"),
            _ => ("/quorum", "/quorum_standby"),
        };
        let found = async |path: &str| {
            let mut found = 0;
            for node in &cluster.nodes {
                found += usize::from(matches!(node.rest.get(path).await, Some((200, _))));
            }
            found
        };
        cluster
            .until("the standbys that acknowledge", RETURN_S, async || {
                found(probe).await == count && found("/async").await == 2 - count
            })
            .await;
        let readers = format!("/read-only{}", probe.replace('/', "-"));
        cluster
            .until("the same and the primary for readers", RETURN_S, async || {
                found(&readers).await == count + 1
            })
            .await;
        cluster
            .until("the reports are consistent", RETURN_S, async || {
                let mut log = 0;
                for node in cluster.others(primary) {
                    let counts = cluster.nodes[node].rest.patroni(flag).await.as_deref() == Some("true");
                    let probed = matches!(cluster.nodes[node].rest.get(probe).await, Some((200, _)));
                    if counts != probed {
                        return false;
                    }
                    log += usize::from(counts);
                }
                log == count
            })
            .await;
        assert_eq!(cluster.nodes[primary].rest.patroni(flag).await, None);
    }
}

/// Commits wait only once the checkpointer has read the names. A frozen one stands in for a long restartpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_is_not_promoted_before_its_checkpointer_knows_of_the_synchronous_mode() {
    let mut cluster = TestCluster::start(3, Options::long_lease().with("primary_hang_timeout: 0")).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let standbys = cluster.others(old);
    let frozen: Vec<i32> = standbys
        .iter()
        .map(|i| cluster.nodes[*i].postgres.checkpointer_pid())
        .collect();
    frozen.iter().copied().for_each(processes::freeze);
    cluster.configure(old, r#"{"synchronous_mode": "quorum"}"#).await;
    await_names(&cluster, old, &names(&cluster, "quorum", &standbys)).await;
    let is_settled =
        async || cluster.nodes[old].rest.explain("/sync/settled").await.as_deref() == Some("true");
    cluster.until("a settled quorum", RETURN_S, is_settled).await;
    cluster.nodes[old].kill_all();
    let has_logged = |text| standbys.iter().any(|i| cluster.nodes[*i].log().contains(text));
    let has_reacted = async || has_logged("writing a restartpoint") || has_logged("promoted self");
    cluster.until("the promotion", FAILOVER_S, has_reacted).await;
    assert!(
        !has_logged("promoted self"),
        "its commits would wait for no standby"
    );
    frozen.into_iter().for_each(processes::thaw);
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
}
