//! Replication slots that are broken, invalidated or lost.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, plain};

const LOGICAL: &str = r#"{"type": "logical", "database": "postgres", "plugin": "test_decoding"}"#;
/// Counts the slots whose creation has begun and is not recorded yet.
const INTENTS: &str = "SELECT count(*) FROM pg_replication_origin WHERE roname LIKE 'matriarch_slot_%.%'";

async fn start_cluster(nodes: usize) -> (TestCluster, usize) {
    let mut options = Options::low_wal_retention().with("loop_wait: 2");
    options.shared_parameters.push("wal_level: logical");
    let cluster = TestCluster::start(nodes, options).await;
    let primary = cluster.await_converged(STARTUP_S).await;
    (cluster, primary)
}

async fn set_slots(cluster: &TestCluster, node: usize, slots: &str) {
    let change = format!(r#"{{"slots": {{{slots}}}}}"#);
    cluster.configure(node, &change).await;
}

/// Waits until a node has exactly these slots, besides those of the members.
async fn await_slots(cluster: &TestCluster, node: usize, names: &str) {
    let list = "SELECT coalesce(string_agg(slot_name, ' ' ORDER BY slot_name), '') FROM pg_replication_slots \
                WHERE slot_name NOT LIKE 'node%' AND NOT temporary AND (slot_type = 'physical' OR confirmed_flush_lsn IS NOT NULL)";
    let has_them = async || cluster.nodes[node].postgres.sql(list).await.as_deref() == Ok(names);
    cluster
        .until(&format!("the slots are {names}"), RETURN_S, has_them)
        .await;
}

/// Consumes the slot `cdc`. PostgreSQL 17 and later do not copy a slot that is behind the latest transaction and does not advance.
const ADVANCE: &str = "CHECKPOINT; SELECT pg_replication_slot_advance('cdc', pg_current_wal_lsn())";

/// Consumes the slot `cdc` until both standbys have a usable copy.
pub(super) async fn await_copies(cluster: &TestCluster, primary: usize) {
    let has_copies = async || {
        let _ = cluster.nodes[primary].postgres.sql(ADVANCE).await;
        let copy = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc' AND NOT temporary";
        for standby in cluster.others(primary) {
            if cluster.nodes[standby].postgres.sql(copy).await.as_deref() != Ok("1") {
                return false;
            }
        }
        let document = cluster.get_latest(primary, "/cluster").await;
        document.matches("\"streaming\"").count() == 2 && !document.contains("slot-missing")
    };
    cluster
        .until("the copies are usable", STARTUP_S, has_copies)
        .await;
}

async fn await_warning(cluster: &TestCluster, node: usize, words: &str, is_shown: bool) {
    let is_expected = async || cluster.get_latest(node, "/cluster").await.contains(words) == is_shown;
    cluster.until(words, RETURN_S, is_expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_slot_does_not_block_the_others() {
    let (cluster, primary) = start_cluster(1).await;
    let broken = LOGICAL.replace("postgres", "nowhere");
    set_slots(
        &cluster,
        primary,
        &format!(r#""broken": {broken}, "cdc": {LOGICAL}"#),
    )
    .await;
    await_slots(&cluster, primary, "cdc").await;
    await_warning(&cluster, primary, "replication slot broken", true).await;
    let created = cluster.nodes[primary]
        .postgres
        .sql("CREATE DATABASE nowhere")
        .await;
    created.unwrap();
    await_slots(&cluster, primary, "broken cdc").await;
    await_warning(&cluster, primary, "replication slot broken", false).await;

    // The primary of another timeline has begun to create a slot, which may have had a consumer.
    set_slots(
        &cluster,
        primary,
        &format!(r#""gone": {}"#, LOGICAL.replace("postgres", "absent")),
    )
    .await;
    await_warning(&cluster, primary, "replication slot gone", true).await;
    assert_eq!(cluster.sql(INTENTS).await, "0");
    cluster
        .sql("SELECT pg_replication_origin_create('matriarch_slot_gone.00000000')")
        .await;
    await_warning(&cluster, primary, "gone is lost", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_slot_of_an_idle_cluster_is_copied_before_its_consumer_starts() {
    let (cluster, primary) = start_cluster(2).await;
    set_slots(&cluster, primary, &format!(r#""cdc": {LOGICAL}"#)).await;
    await_slots(&cluster, 1 - primary, "cdc").await;

    // A row that is written as soon as a slot exists is not skipped. The lock delays the slot's record until then.
    let sql = async |text: &str| cluster.nodes[primary].postgres.sql(text).await.unwrap();
    sql("CREATE TABLE changes (id int)").await;
    let insert = "DO $$ BEGIN \
        WHILE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'early' AND confirmed_flush_lsn IS NOT NULL) \
        LOOP PERFORM pg_sleep(0.001); END LOOP; INSERT INTO changes VALUES (1); END $$; COMMIT";
    let slots = format!(r#""early": {LOGICAL}, "later": {LOGICAL}"#);
    let open = crate::promotion::session(&cluster.nodes[primary], "BEGIN; SELECT txid_current()").await;
    set_slots(&cluster, primary, &slots).await;
    let has_begun =
        async || sql("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'early'").await == "1";
    cluster.until("the creation has begun", RETURN_S, has_begun).await;
    assert_eq!(sql(INTENTS).await, "1");
    let lock = "BEGIN; LOCK pg_replication_origin IN SHARE MODE";
    let writer = crate::promotion::session(&cluster.nodes[primary], lock).await;
    open.batch_execute("COMMIT").await.unwrap();
    writer.batch_execute(insert).await.unwrap();
    await_slots(&cluster, primary, "cdc early later").await;
    let is_recorded = async || sql(INTENTS).await == "0";
    cluster
        .until("records replace the intents", RETURN_S, is_recorded)
        .await;
    let read =
        "SELECT count(*) FROM pg_logical_slot_peek_changes('early', NULL, NULL) WHERE data LIKE '%INSERT%'";
    assert_eq!(sql(read).await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalidated_logical_slot_is_recreated_only_with_consent() {
    let (cluster, old) = start_cluster(2).await;
    let new = 1 - old;
    let sql = async |node: usize, text: &str| cluster.nodes[node].postgres.sql(text).await;
    set_slots(&cluster, old, &format!(r#""cdc": {LOGICAL}"#)).await;
    await_slots(&cluster, old, "cdc").await;
    for statement in [
        "CREATE TABLE changes (id int)",
        "ALTER SYSTEM SET max_slot_wal_keep_size = '48MB'",
        "SELECT pg_reload_conf()",
    ] {
        sql(old, statement).await.unwrap();
    }
    let status = "SELECT wal_status FROM pg_replication_slots WHERE slot_name = 'cdc'";
    for segments in 0.. {
        if sql(old, status).await.as_deref() == Ok("lost") {
            break;
        }
        assert!(segments < 40, "the slot was not invalidated");
        sql(old, "INSERT INTO changes VALUES (1); SELECT pg_switch_wal()")
            .await
            .unwrap();
        let end = sql(old, "SELECT pg_current_wal_lsn()").await.unwrap();
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        let has_it = async || sql(new, &replayed).await.as_deref() == Ok("t");
        cluster
            .assert_eventually("the standby has the rows", RETURN_S, has_it)
            .await;
        sql(old, "CHECKPOINT").await.unwrap();
    }
    // The standby's copy would retain WAL for ever.
    let valid = "SELECT count(*) FROM pg_replication_slots AS slot \
                 WHERE slot_name = 'cdc' AND to_jsonb(slot) ->> 'invalidation_reason' IS NULL";
    let is_released = async || sql(new, valid).await.as_deref() == Ok("0");
    cluster
        .until("the copy is dropped or invalidated", RETURN_S, is_released)
        .await;
    await_warning(&cluster, old, "cdc is invalidated", true).await;

    cluster.switch_over(old, new).await;
    // A later slot shows that the new primary has maintained its slots.
    set_slots(&cluster, new, &format!(r#""later": {LOGICAL}"#)).await;
    let changes = async |slot: &str| {
        sql(
            new,
            &format!("SELECT count(*) FROM pg_logical_slot_peek_changes('{slot}', NULL, NULL)"),
        )
        .await
    };
    let exists = async || changes("later").await.is_ok();
    cluster.until("the later slot exists", RETURN_S, exists).await;
    let read = changes("cdc").await;
    assert!(
        read.is_err(),
        "the consumer skipped rows without an error: {read:?}"
    );
    await_warning(&cluster, new, "is not recreated", true).await;

    set_slots(&cluster, new, r#""cdc": null"#).await;
    await_warning(&cluster, new, "is not recreated", false).await;
    set_slots(&cluster, new, &format!(r#""cdc": {LOGICAL}"#)).await;
    await_slots(&cluster, new, "cdc later").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_standby_is_restarted_for_a_slot_whose_creation_waits_for_a_transaction() {
    let (cluster, primary) = start_cluster(2).await;
    let standby = 1 - primary;
    let open = crate::promotion::session(&cluster.nodes[primary], "BEGIN; SELECT txid_current()").await;
    set_slots(&cluster, primary, &format!(r#""cdc": {LOGICAL}"#)).await;
    let started = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'";
    let has_begun = async || cluster.nodes[primary].postgres.sql(started).await.as_deref() == Ok("1");
    cluster.until("the creation has begun", RETURN_S, has_begun).await;
    // Each physical slot shows that the standby has maintained its slots once more.
    for (name, all) in [("one", "one"), ("two", "one two")] {
        set_slots(&cluster, primary, &format!(r#""{name}": {{"type": "physical"}}"#)).await;
        await_slots(&cluster, standby, all).await;
    }
    assert!(!cluster.nodes[standby].log().contains("restarting the standby"));
    open.batch_execute("COMMIT").await.unwrap();
    await_slots(&cluster, primary, "cdc one two").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_waits_until_the_candidate_has_the_logical_slot() {
    let (cluster, old) = start_cluster(3).await;
    let new = cluster.others(old)[0];
    // A slot that the primary cannot create prevents nothing.
    let broken = LOGICAL.replace("postgres", "nowhere");
    set_slots(&cluster, old, &format!(r#""broken": {broken}, "cdc": {LOGICAL}"#)).await;
    await_slots(&cluster, old, "cdc").await;
    let sql = async |node: usize, text: &str| cluster.nodes[node].postgres.sql(text).await.unwrap();
    sql(
        old,
        "CREATE TABLE changes (id int); INSERT INTO changes VALUES (1)",
    )
    .await;
    sql(old, "SELECT pg_switch_wal(); CHECKPOINT").await;
    let name = |node: usize| &cluster.nodes[node].name;
    cluster.await_converged(STARTUP_S).await;
    // The standby may begin a restart for the slot at any time, and refuses requests meanwhile.
    cluster.retry_request(new, "POST", "/reinitialize", "{}").await;
    let is_cloned = async || cluster.nodes[new].log().matches("copying the data").count() > 1;
    cluster.until("the standby is cloned", RETURN_S, is_cloned).await;
    cluster.await_converged(STARTUP_S).await;

    // The slot's position is before the clone's first WAL, and its consumer does not advance.
    let body = format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, name(old), name(new));
    let is_refused = async || {
        let (status, text) = cluster.nodes[old]
            .rest
            .request("POST", "/switchover", &body)
            .await;
        assert_eq!(status, 412, "{text}");
        text.contains("no usable copy of the replication slot cdc")
    };
    cluster
        .until("the switchover is refused", RETURN_S, is_refused)
        .await;

    let take = "SELECT count(*) FROM pg_logical_slot_get_changes('cdc', NULL, NULL) WHERE data LIKE '%:2'";
    let has_copy = async || {
        sql(old, "INSERT INTO changes VALUES (1); CHECKPOINT").await;
        sql(old, take).await;
        // A standby that is restarting for the slot reports nothing about it.
        let document = cluster.get_latest(old, "/cluster").await;
        document.matches("\"streaming\"").count() == 2 && !document.contains("slot-missing")
    };
    cluster.until("the copy is usable", STARTUP_S, has_copy).await;
    sql(old, "INSERT INTO changes VALUES (2)").await;
    // It stays usable through a restart, although the consumer is idle.
    cluster.retry_request(new, "POST", "/restart", "").await;
    cluster.switch_over(old, new).await;
    assert_eq!(sql(new, take).await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_detects_a_slot_just_dropped_on_the_candidate() {
    let (cluster, old) = start_cluster(3).await;
    let new = cluster.others(old)[0];
    set_slots(&cluster, old, &format!(r#""cdc": {LOGICAL}"#)).await;
    await_copies(&cluster, old).await;
    let drop = "SELECT pg_drop_replication_slot('cdc')";
    // PostgreSQL 17 and later refuse to drop the copies that they make.
    let _ = cluster.nodes[new].postgres.sql(drop).await;
    let name = |node: usize| &cluster.nodes[node].name;
    let body = format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, name(old), name(new));
    let (status, text) = cluster.nodes[old]
        .rest
        .request("POST", "/switchover", &body)
        .await;
    assert!([200, 412].contains(&status), "{status}: {text}");
    let primary = cluster.await_primary(RETURN_S, |_| true).await;
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'";
    assert_eq!(
        cluster.nodes[primary].postgres.sql(slots).await.as_deref(),
        Ok("1")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_replaces_its_copy_of_a_slot_that_was_created_again() {
    let (mut cluster, primary) = start_cluster(3).await;
    let standby = cluster.others(primary)[0];
    set_slots(&cluster, primary, &format!(r#""cdc": {LOGICAL}"#)).await;
    await_copies(&cluster, primary).await;
    cluster.nodes[standby].kill_all();
    set_slots(&cluster, primary, r#""cdc": null"#).await;
    await_slots(&cluster, primary, "").await;
    let other = LOGICAL.replace("test_decoding", "pgoutput");
    set_slots(&cluster, primary, &format!(r#""cdc": {other}"#)).await;
    await_slots(&cluster, primary, "cdc").await;
    cluster.nodes[standby].start();
    let plugin = "SELECT plugin FROM pg_replication_slots WHERE slot_name = 'cdc'";
    let is_replaced = async || {
        let _ = cluster.nodes[primary].postgres.sql(ADVANCE).await;
        cluster.nodes[standby].postgres.sql(plugin).await.as_deref() == Ok("pgoutput")
    };
    cluster.until("the copy is replaced", RETURN_S, is_replaced).await;
}

/// The position is before the last fork, where a copy may be ahead of its original.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_was_put_back_skips_no_rows_after_a_switchover() {
    let (cluster, first) = start_cluster(3).await;
    let second = cluster.others(first)[0];
    cluster.sql("CREATE TABLE t (id int)").await;
    for name in ["cdc", "saved"] {
        let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'test_decoding')");
        cluster.sql(&create).await;
    }
    await_copies(&cluster, first).await;
    cluster.sql("INSERT INTO t VALUES (1)").await;
    cluster.sql(ADVANCE).await;
    let position = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'cdc'";
    let consumed = Ok(cluster.sql(position).await);
    for node in &cluster.nodes {
        let has_followed = async || node.postgres.sql(position).await == consumed;
        cluster
            .until("the copy has advanced", RETURN_S, has_followed)
            .await;
    }
    await_copies(&cluster, first).await;
    cluster.switch_over(first, second).await;
    cluster.await_converged(STARTUP_S).await;
    let put_back =
        "SELECT pg_drop_replication_slot('cdc'); SELECT pg_copy_logical_replication_slot('saved', 'cdc')";
    cluster.sql(put_back).await;
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[second].name, cluster.nodes[first].name
    );
    let is_done = async || {
        cluster.nodes[second]
            .rest
            .request("POST", "/switchover", &body)
            .await
            .0
            == 200
    };
    cluster
        .until("the switchover is accepted", STARTUP_S, is_done)
        .await;
    assert_eq!(unread(&cluster, first, "cdc").await.as_deref(), Ok("1"));
}

/// The number of unread rows in a slot, or PostgreSQL's error.
async fn unread(cluster: &TestCluster, node: usize, slot: &str) -> Result<String, String> {
    let count = format!(
        "SELECT count(*) FROM pg_logical_slot_peek_changes('{slot}', NULL, NULL) WHERE data LIKE '%INSERT%'"
    );
    cluster.nodes[node].postgres.sql(&count).await
}

/// Waits until both standbys are synchronous, have these slots, and report none as missing. Commits must be possible throughout.
async fn await_following(cluster: &TestCluster, primary: usize, slots: &str) {
    let is_following = async || {
        let senders = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
        let senders = cluster.nodes[primary].postgres.sql(senders).await.unwrap();
        assert_ne!(senders, "0", "both standbys are down");
        let document = cluster.get_latest(primary, "/cluster").await;
        senders == "2" && document.matches("\"streaming\"").count() == 2 && !document.contains("slot-missing")
    };
    let has_slots = async |node: usize| {
        let list = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots \
                    WHERE slot_name !~ '^(node|own)' AND NOT temporary";
        cluster.nodes[node].postgres.sql(list).await.as_deref() == Ok(slots)
    };
    let everywhere =
        async || is_following().await && has_slots(0).await && has_slots(1).await && has_slots(2).await;
    cluster
        .until(&format!("every node has {slots}"), STARTUP_S, everywhere)
        .await;
}

/// No slot is listed. `plain` has no `failover`; `waits` has it where PostgreSQL does, and is otherwise created while the cluster is idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slots_of_clients_follow_the_primary_and_are_lost_rather_than_skip_rows() {
    let mut options = Options::synchronous("quorum")
        .with("loop_wait: 2")
        .with("ignore_slots: [{name: own_ignored}]");
    options.shared_parameters.push("wal_level: logical");
    let mut cluster = TestCluster::start(3, options).await;
    let first = cluster.await_converged(STARTUP_S).await;
    let is_held = plain::major() >= 17;
    let create = |name: &str, more: &str| {
        format!("SELECT pg_create_logical_replication_slot('{name}', 'test_decoding'{more})")
    };
    let standby = cluster.others(first)[0];
    let own = "SELECT pg_create_physical_replication_slot('own_standby', true)";
    cluster.nodes[standby].postgres.sql(own).await.unwrap();
    cluster.sql("CREATE TABLE changes (id int)").await;
    cluster.sql(&create("plain", "")).await;
    if is_held {
        cluster.sql(&create("waits", ", failover => true")).await;
    }
    cluster
        .sql(
            "SELECT pg_create_physical_replication_slot(name, name <> 'unused') FROM unnest('{barman,unused,own_ignored}'::name[]) AS \
             name; INSERT INTO changes SELECT generate_series(1, 1000)",
        )
        .await;
    cluster.nodes[first].command("restart --rolling --force").await;
    let second = cluster.await_converged(STARTUP_S).await;
    assert_ne!(second, first);
    assert_eq!(unread(&cluster, second, "plain").await.as_deref(), Ok("1000"));
    let physical = "SELECT string_agg(slot_name || ' ' || (restart_lsn IS NOT NULL), ', ' ORDER BY slot_name) \
                    FROM pg_replication_slots WHERE slot_name IN ('barman', 'unused', 'own_ignored')";
    assert_eq!(cluster.sql(physical).await, "barman true, unused false");

    cluster
        .sql("SELECT pg_drop_replication_slot('barman'), pg_drop_replication_slot('unused')")
        .await;
    if is_held {
        assert_eq!(unread(&cluster, second, "waits").await.as_deref(), Ok("1000"));
    } else {
        cluster.sql(&create("waits", "")).await;
    }
    let consume = |slot: &str| {
        format!(
            "SELECT count(*) FROM pg_logical_slot_get_changes('{slot}', NULL, NULL) WHERE data LIKE '%INSERT%'"
        )
    };
    for slot in ["plain", "waits", "plain", "waits"] {
        cluster.sql("CHECKPOINT").await;
        cluster.sql(&consume(slot)).await;
    }
    await_following(&cluster, second, "plain waits").await;
    for (node, slot) in [(standby, "own_standby"), (first, "own_ignored")] {
        let count = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}'");
        // The standby's own slot became a slot of the primary if that standby was promoted.
        assert_eq!(
            cluster.nodes[node].postgres.sql(&count).await.as_deref(),
            Ok("1"),
            "{slot}"
        );
    }

    // After a crash of the postmaster, the end of its WAL is known.
    cluster.sql("INSERT INTO changes VALUES (-1)").await;
    let postmaster = cluster.nodes[second].postgres.postmaster_pid();
    cluster.nodes[second].postgres.kill_postmaster();
    let is_replaced = async || {
        cluster.nodes[second].postgres.postmaster_pid() != postmaster && cluster.is_converged().await
    };
    cluster
        .until("the cluster has recovered", STARTUP_S, is_replaced)
        .await;
    let third = cluster.await_converged(STARTUP_S).await;
    let has_row = |slot: &str, id: i32| {
        format!(
            "SELECT count(*) FROM pg_logical_slot_get_changes('{slot}', NULL, NULL) WHERE data LIKE '%:{id}'"
        )
    };
    for slot in ["plain", "waits"] {
        assert_eq!(cluster.sql(&has_row(slot, -1)).await, "1", "{slot}");
    }
    await_following(&cluster, third, "plain waits").await;

    // The consumer of `plain` runs ahead of both standbys, and the primary's machine is lost.
    let standbys = cluster.others(third);
    let receivers: Vec<i32> = standbys
        .iter()
        .map(|node| cluster.nodes[*node].postgres.freeze_receiver())
        .collect();
    let alone = "SET synchronous_commit = local; INSERT INTO changes SELECT generate_series(1, 2000)";
    cluster.nodes[third].postgres.sql(alone).await.unwrap();
    assert_eq!(
        cluster.nodes[third]
            .postgres
            .sql(&consume("plain"))
            .await
            .as_deref(),
        Ok("2000")
    );
    cluster.nodes[third].kill_all();
    for (node, receiver) in standbys.iter().zip(receivers) {
        cluster.nodes[*node].postgres.discard_receiver(receiver);
    }
    let fourth = cluster.await_primary(FAILOVER_S, |node| node != third).await;
    assert!(
        unread(&cluster, fourth, "plain")
            .await
            .unwrap_err()
            .contains("does not exist")
    );
    assert!(
        cluster.nodes[fourth]
            .log()
            .contains("slot plain is lost, because its consumer")
    );
    cluster.sql("INSERT INTO changes VALUES (-2)").await;
    let kept = cluster.nodes[fourth].postgres.sql(&has_row("waits", -2)).await;
    assert_eq!(kept.ok().as_deref(), is_held.then_some("1"));
    cluster.nodes[third].start();
    for node in 0..3 {
        let count = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'plain'";
        let is_gone = async || cluster.nodes[node].postgres.sql(count).await.as_deref() == Ok("0");
        cluster
            .until("no copy of the lost slot is left", STARTUP_S, is_gone)
            .await;
    }
    if !is_held {
        return;
    }

    // An operator's own list holds nothing back, and PostgreSQL's copy of the slot is given up too.
    cluster.await_converged(STARTUP_S).await;
    cluster
        .configure(
            fourth,
            r#"{"postgresql": {"parameters": {"synchronized_standby_slots": ""}}}"#,
        )
        .await;
    for node in cluster.others(fourth) {
        let note = cluster.nodes[node]
            .data_dir()
            .join("pg_replslot/waits/matriarch.note");
        let is_noted = async || {
            cluster.sql("CHECKPOINT").await;
            cluster.sql(&consume("waits")).await;
            std::fs::read_to_string(&note).is_ok_and(|text| text.contains(" free "))
        };
        cluster
            .until("the standby has seen the list", STARTUP_S, is_noted)
            .await;
    }
    await_following(&cluster, fourth, "waits").await;
    cluster.nodes[fourth].kill_all();
    let fifth = cluster.await_primary(FAILOVER_S, |node| node != fourth).await;
    assert!(
        unread(&cluster, fifth, "waits")
            .await
            .unwrap_err()
            .contains("does not exist")
    );
}
