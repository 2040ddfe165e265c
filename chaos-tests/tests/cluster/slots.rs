//! Replication slots of members that are down are kept for the configured time, on every node that may become primary.

use crate::RETURN_S;
use crate::wal_gone::inode;
use matriarch_chaos::{Options, STARTUP_S, TestCluster, retried};

/// Ten times the delay between a slot's expiry and its removal.
const GONE_S: u64 = 30;

/// Nodes that have a slot for this member.
async fn count_slots(cluster: &TestCluster, of: &str, among: &[usize]) -> usize {
    let count = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{of}'");
    let mut count_slots = 0;
    for &node in among {
        count_slots += usize::from(cluster.nodes[node].postgres.sql(&count).await.as_deref() == Ok("1"));
    }
    count_slots
}

async fn configured(cluster: &TestCluster, node: usize, change: &str) -> (u16, String) {
    cluster.nodes[node].rest.request("PATCH", "/config", change).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_of_a_member_that_stays_down_are_dropped_and_recreated_when_it_rejoins() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let absent = cluster.others(primary)[0];
    let name = cluster.nodes[absent].name.clone();
    let rest = cluster.others(absent);
    cluster
        .until("both others keep its slot", RETURN_S, async || {
            count_slots(&cluster, &name, &rest).await == 2
        })
        .await;
    let (status, why) = configured(&cluster, primary, r#"{"member_slots_ttl": "soon"}"#).await;
    assert_eq!(status, 422, "{why}");
    assert!(why.contains("member_slots_ttl"), "{why}");
    let (status, why) = configured(&cluster, primary, r#"{"member_slots_ttl": 600}"#).await;
    assert_eq!(status, 200, "{why}");

    cluster.nodes[absent].kill_all();
    cluster
        .until("it is shown as down", RETURN_S, async || {
            let senders = "SELECT count(*) FROM pg_stat_replication";
            cluster.nodes[primary].postgres.sql(senders).await.as_deref() == Ok("1")
        })
        .await;
    assert_eq!(
        count_slots(&cluster, &name, &rest).await,
        2,
        "ten minutes are not over"
    );
    // The one that is down may have led Raft.
    cluster.configure(primary, r#"{"member_slots_ttl": 1}"#).await;
    cluster
        .until("no node keeps its slot", GONE_S, async || {
            count_slots(&cluster, &name, &rest).await == 0
        })
        .await;

    cluster.nodes[absent].start();
    cluster.await_streaming(absent, STARTUP_S).await;
    cluster
        .until("both others keep its slot again", GONE_S, async || {
            count_slots(&cluster, &name, &rest).await == 2
        })
        .await;
}

/// The primary has changed while it was down, and the new one has what it lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wal_for_a_member_that_is_down_is_retained_across_a_switchover() {
    let mut cluster = TestCluster::start(3, Options::low_wal_retention()).await;
    let old = cluster.await_converged(STARTUP_S).await;
    let absent = cluster.others(old)[0];
    let new = cluster.others(old)[1];
    let name = cluster.nodes[absent].name.clone();
    cluster
        .until("the standby keeps a slot, too", RETURN_S, async || {
            count_slots(&cluster, &name, &[new]).await == 1
        })
        .await;
    cluster.nodes[absent].kill_all();
    let before = inode(&cluster.nodes[absent]);
    cluster.fill_wal(old, 8).await;
    let sql = async |node: usize, text: &str| cluster.nodes[node].postgres.sql(text).await.unwrap();
    let end = sql(old, "SELECT pg_current_wal_lsn()").await;
    let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'::pg_lsn");
    cluster
        .until("the standby has it all", RETURN_S, async || {
            cluster.nodes[new].postgres.sql(&has_replayed).await.as_deref() == Ok("t")
        })
        .await;
    for node in [old, old, new, new] {
        sql(node, "CHECKPOINT").await;
    }
    cluster.switch_over(old, new).await;
    cluster.nodes[absent].start();
    cluster.await_streaming(absent, STARTUP_S).await;
    assert_eq!(
        inode(&cluster.nodes[absent]),
        before,
        "it was copied: {}",
        cluster.nodes[absent].log()
    );
    let rows = cluster.nodes[absent]
        .postgres
        .sql("SELECT count(*) FROM filler")
        .await;
    assert_eq!(rows.as_deref(), Ok("8"));
    cluster.until("the slots move on with their members", GONE_S, async || {
        let kept = format!(
            "SELECT count(*) FROM pg_replication_slots WHERE restart_lsn < '{end}'::pg_lsn AND slot_name <> '{}'",
            cluster.nodes[old].name
        );
        let mut behind = Vec::new();
        for node in &cluster.nodes {
            behind.push(node.postgres.sql(&kept).await);
        }
        behind.iter().all(|count| count.as_deref() == Ok("0"))
    })
    .await;
}

/// The positions of the slots of this name on all nodes.
async fn slot_positions(cluster: &TestCluster, name: &str, place: &str) -> Vec<String> {
    let query =
        format!("SELECT coalesce({place}::text, '') FROM pg_replication_slots WHERE slot_name = '{name}'");
    let mut found = Vec::new();
    for node in &cluster.nodes {
        found.extend(
            node.postgres
                .sql(&query)
                .await
                .ok()
                .filter(|place| !place.is_empty()),
        );
    }
    found
}

/// Subscribers and WAL receivers that are not members find their slots on every new primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_slots_survive_a_switchover_and_are_dropped_when_unconfigured() {
    let mut options = Options::long_lease().with("loop_wait: 2");
    options.shared_parameters.push("wal_level: logical");
    let cluster = TestCluster::start(3, options).await;
    let old = cluster.await_converged(STARTUP_S).await;
    let sql = async |node: usize, text: &str| cluster.nodes[node].postgres.sql(text).await.unwrap();
    let change = r#"{"slots": {"archive": 0, "cdc": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}}}"#;
    let (status, why) = configured(&cluster, old, change).await;
    assert_eq!(status, 200, "{why}");
    crate::slot_faults::await_copies(&cluster, old).await;
    cluster
        .until("every node has both", STARTUP_S, async || {
            slot_positions(&cluster, "archive", "restart_lsn").await.len() == 3
                && slot_positions(&cluster, "cdc", "confirmed_flush_lsn").await.len() == 3
        })
        .await;

    sql(old, "CREATE TABLE changes (id int)").await;
    sql(old, "INSERT INTO changes VALUES (1)").await;
    let take =
        "SELECT count(*) FROM pg_logical_slot_get_changes('cdc', NULL, NULL) WHERE data LIKE '%INSERT%'";
    assert_eq!(sql(old, take).await, "1");
    sql(
        old,
        "SELECT pg_replication_slot_advance('archive', pg_current_wal_lsn())",
    )
    .await;
    cluster
        .until("the standbys' slots have moved on", STARTUP_S, async || {
            let in_step = |mut slot_positions: Vec<String>| {
                slot_positions.dedup();
                slot_positions.len() == 1
            };
            in_step(slot_positions(&cluster, "archive", "restart_lsn").await)
                && in_step(slot_positions(&cluster, "cdc", "confirmed_flush_lsn").await)
        })
        .await;
    // The copies are usable once the primary keeps the catalog rows that they need.
    sql(old, "INSERT INTO changes VALUES (2)").await;
    let new = cluster.others(old)[0];
    let complete = |text: &str| !text.contains("is lost, because");
    cluster.switch_over(old, new).await;
    cluster.await_converged(STARTUP_S).await;
    assert!(
        complete(&cluster.nodes[new].log()),
        "{}",
        cluster.nodes[new].log()
    );
    sql(new, "INSERT INTO changes VALUES (3)").await;
    assert_eq!(
        sql(new, take).await,
        "2",
        "the row before the switchover and the one after it"
    );

    cluster.configure(new, r#"{"slots": null}"#).await;
    cluster
        .until("no node keeps them", STARTUP_S, async || {
            let left = slot_positions(&cluster, "archive", "restart_lsn").await;
            left.is_empty() && slot_positions(&cluster, "cdc", "restart_lsn").await.is_empty()
        })
        .await;
}

/// Whether node3 streams from this node.
async fn is_upstream(cluster: &TestCluster, node: usize) -> bool {
    let count =
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'node3' AND state = 'streaming'";
    cluster.nodes[node].postgres.sql(count).await.as_deref() == Ok("1")
}

/// A replica streams from another one as long as that can feed it, and then from the primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cascading_standby_keeps_streaming_when_its_upstream_fails() {
    let mut cluster = TestCluster::new(3, Options::long_lease().with("loop_wait: 2"));
    let file = cluster.nodes[2].file();
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{text}tags:\n  replicatefrom: node2\n")).unwrap();
    cluster.nodes.iter_mut().for_each(matriarch_chaos::Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    if primary != 0 {
        cluster.switch_over(primary, 0).await;
        cluster.await_converged(STARTUP_S).await;
    }
    cluster
        .until("node3 streams from node2", STARTUP_S, async || {
            is_upstream(&cluster, 1).await && !is_upstream(&cluster, 0).await
        })
        .await;
    // The primary's slot for it retains no WAL that it has received.
    let kept = "SELECT pg_current_wal_lsn() - restart_lsn < 1000000 FROM pg_replication_slots WHERE slot_name = 'node3'";
    cluster.fill_wal(0, 3).await;
    cluster
        .until("its slot on the primary moves on", STARTUP_S, async || {
            cluster.nodes[0].postgres.sql(kept).await.as_deref() == Ok("t")
        })
        .await;
    cluster.nodes[1].kill_all();
    cluster
        .until("node3 streams from the primary", RETURN_S, async || {
            is_upstream(&cluster, 0).await
        })
        .await;
    cluster.nodes[1].start();
    cluster
        .until("node3 streams from node2 again", STARTUP_S, async || {
            is_upstream(&cluster, 1).await
        })
        .await;
    cluster.await_streaming(2, STARTUP_S).await;
}

/// From version 17 on PostgreSQL synchronizes logical slots itself, but not to a standby behind another one, and not a slot that was
/// created without `failover`, as Patroni does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logical_slots_reach_cascading_standbys_however_they_were_created() {
    let mut options = Options::long_lease().with("loop_wait: 2");
    options.shared_parameters.push("wal_level: logical");
    let mut cluster = TestCluster::start(3, options).await;
    let first = cluster.await_converged(STARTUP_S).await;
    let second = cluster.others(first)[0];
    let third = cluster.others(first)[1];
    let sql = async |node: usize, text: &str| cluster.nodes[node].postgres.sql(text).await.unwrap();
    sql(first, "CREATE TABLE changes (id int)").await;
    sql(
        first,
        "SELECT pg_create_logical_replication_slot('theirs', 'test_decoding')",
    )
    .await;
    let slot = r#"{"type": "logical", "database": "postgres", "plugin": "test_decoding"}"#;
    let (status, why) = configured(
        &cluster,
        first,
        &format!(r#"{{"slots": {{"ours": {slot}, "theirs": {slot}}}}}"#),
    )
    .await;
    assert_eq!(status, 200, "{why}");
    let take = async |node: usize, name: &str| {
        let rows = format!(
            "SELECT count(*) FROM pg_logical_slot_get_changes('{name}', NULL, NULL) WHERE data LIKE '%:2'"
        );
        cluster.nodes[node].postgres.sql(&rows).await
    };
    // Rows are written and read until every copy has moved, and is complete.
    let await_copies = async |primary: usize| {
        let started = sql(primary, "SELECT pg_current_wal_lsn()").await;
        let moved = format!("nullif(confirmed_flush_lsn > '{started}' AND NOT temporary, false)");
        cluster
            .until("the copies of both slots follow", 2 * STARTUP_S, async || {
                sql(primary, "INSERT INTO changes VALUES (1)").await;
                let mut copies = 0;
                for name in ["ours", "theirs"] {
                    let _ = take(primary, name).await;
                    copies += slot_positions(&cluster, name, &moved).await.len();
                }
                copies == 6
                    && cluster.nodes[primary]
                        .rest
                        .get("/cluster")
                        .await
                        .is_some_and(|(_, text)| !text.contains("slot-missing"))
            })
            .await;
        cluster.await_converged(STARTUP_S).await;
    };
    let tag = async |node: usize, tags: &str| {
        let file = cluster.nodes[node].file();
        let rest = &cluster.nodes[node].rest;
        std::fs::write(
            &file,
            format!("{}tags: {{{tags}}}\n", std::fs::read_to_string(&file).unwrap()),
        )
        .unwrap();
        assert_eq!(rest.request("POST", "/reload", "").await.0, 202);
    };
    await_copies(first).await;
    cluster.switch_over(first, second).await;
    tag(third, &format!("replicatefrom: {}", cluster.nodes[first].name)).await;
    cluster
        .until("one standby streams from the other", STARTUP_S, async || {
            cluster.nodes[first]
                .postgres
                .sql("SELECT state FROM pg_stat_replication")
                .await
                .as_deref()
                == Ok("streaming")
        })
        .await;
    await_copies(second).await;
    sql(second, "INSERT INTO changes VALUES (2)").await;
    cluster.switch_over(second, third).await;
    for name in ["ours", "theirs"] {
        assert_eq!(
            take(third, name).await.as_deref(),
            Ok("1"),
            "the row that {name} had not read"
        );
    }
    await_copies(third).await;
    tag(
        first,
        &format!("nofailover: true, replicatefrom: {}", cluster.nodes[second].name),
    )
    .await;
    cluster
        .until(
            "a standby that is never promoted keeps no log for them",
            STARTUP_S,
            async || {
                let left = "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'";
                cluster.nodes[first].postgres.sql(left).await.as_deref() == Ok("0")
            },
        )
        .await;

    // The primary does not survive the power failure, so nothing shows how far the consumers had come.
    sql(third, "INSERT INTO changes VALUES (3)").await;
    let has_it = async || {
        cluster.nodes[second]
            .postgres
            .sql("SELECT max(id) FROM changes")
            .await
            .as_deref()
            == Ok("3")
    };
    cluster
        .assert_eventually("the standby has the row", RETURN_S, has_it)
        .await;
    cluster.nodes.iter_mut().for_each(matriarch_chaos::Node::kill_all);
    for node in [first, second] {
        cluster.nodes[node].start();
    }
    let request = format!(r#"{{"candidate": "{}"}}"#, cluster.nodes[second].name);
    let name = &cluster.nodes[second].name;
    let rest = &cluster.nodes[second].rest;
    let is_ready = async || {
        let state = rest.get_json("/explain").await.unwrap_or_default();
        let mut members = state["members"].as_array().into_iter().flatten();
        members.any(|member| member["name"] == name.as_str() && member["may_promote"] == true)
            || rest.is_primary().await
    };
    cluster.until("the candidate is ready", STARTUP_S, is_ready).await;
    // The request competes with an automatic failover.
    let is_promoted = async || {
        if rest.is_primary().await {
            return true;
        }
        let (status, text) = rest.request("POST", "/failover", &request).await;
        let is_promoted = status == 200 || rest.is_primary().await;
        if !is_promoted {
            retried!("POST /failover: {status} {text}");
        }
        is_promoted
    };
    cluster.until("the failover", STARTUP_S, is_promoted).await;
    cluster.await_primary(STARTUP_S, |node| node == second).await;
    for name in ["ours", "theirs"] {
        let read = format!("SELECT count(*) FROM pg_logical_slot_get_changes('{name}', NULL, NULL)");
        let error = cluster.nodes[second].postgres.sql(&read).await.unwrap_err();
        assert!(error.contains("does not exist"), "{error}");
        // The notes have outlasted the power failure, or the reason would be another one.
        let reason = format!("slot {name} is lost, because its consumer");
        assert!(cluster.nodes[second].log().contains(&reason), "{name}");
    }
}
