//! Logical replication from and into a cluster misses nothing in a failover. Only PostgreSQL 17 and later synchronize slots by themselves.

use crate::health::await_status;
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Options, STARTUP_S, TestCluster};

/// How many primaries are lost; `FAILOVERS=20` for more.
fn failovers() -> usize {
    let value = std::env::var("FAILOVERS").ok();
    value.map_or(3, |count| count.parse().expect("FAILOVERS is a number"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_misses_nothing_when_primaries_are_lost() {
    let mut options = Options {
        synchronous_mode: Some("quorum"),
        ..Options::default()
    };
    options.shared_parameters.push("wal_level: logical");
    let mut cluster = TestCluster::start(3, options).await;
    let mut primary = cluster.await_converged(STARTUP_S).await;
    let version = "SELECT current_setting('server_version_num')::int >= 170000";
    if cluster.nodes[primary].postgres.sql(version).await.as_deref() != Ok("t") {
        matriarch_chaos::skipped!("PostgreSQL 17 or newer is needed");
        return;
    }
    let slots = r#"{"slots": {"cdc": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}}}"#;
    let (status, why) = cluster.nodes[primary]
        .rest
        .request("PATCH", "/config", slots)
        .await;
    assert_eq!(status, 200, "{why}");
    // What a former primary has kept of it is not the copy that counts.
    let has_slot = "SELECT count(*) FROM pg_replication_slots \
                    WHERE slot_name = 'cdc' AND NOT temporary AND (synced OR NOT pg_is_in_recovery())";
    let everywhere = async |cluster: &TestCluster| {
        cluster
            .until("every node has the slot", STARTUP_S, async || {
                for node in &cluster.nodes {
                    if node.postgres.sql(has_slot).await.as_deref() != Ok("1") {
                        return false;
                    }
                }
                true
            })
            .await;
    };
    let sql = async |cluster: &TestCluster, node: usize, text: &str| {
        cluster.nodes[node].postgres.sql(text).await.unwrap()
    };
    sql(&cluster, primary, "CREATE TABLE rows (id int PRIMARY KEY)").await;
    sql(&cluster, primary, "CREATE PUBLICATION all_rows FOR TABLE rows").await;

    let mut options = Options::long_lease();
    options.parameters.push("wal_retrieve_retry_interval: 200ms");
    let subscriber = TestCluster::start(1, options).await;
    sql(&subscriber, 0, "CREATE TABLE rows (id int PRIMARY KEY)").await;
    let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.ip.to_string()).collect();
    let port = cluster.nodes[0].postgres.client_config().get_ports()[0];
    let subscribe = format!(
        "CREATE SUBSCRIPTION far CONNECTION 'host={} port={port} user=postgres password={PASSWORD} dbname=postgres \
         target_session_attrs=read-write' PUBLICATION all_rows WITH (create_slot = false, slot_name = cdc, copy_data = false)",
        hosts.join(",")
    );
    sql(&subscriber, 0, &subscribe).await;

    let (mut rows, count) = (0, "SELECT count(*) FROM rows");
    for _ in 0..failovers() {
        everywhere(&cluster).await;
        // A copy counts once its standby has compared it with the slot of the present primary.
        let is_compared = async || {
            !cluster
                .get_latest(primary, "/cluster")
                .await
                .contains("slot-missing")
        };
        cluster
            .until("no standby reports that it lacks the slot", RETURN_S, is_compared)
            .await;
        sql(&cluster, primary, &format!("INSERT INTO rows VALUES ({rows})")).await;
        cluster.nodes[primary].kill_all();
        let lost = primary;
        primary = cluster.await_primary(FAILOVER_S, |node| node != lost).await;
        sql(
            &cluster,
            primary,
            &format!("INSERT INTO rows VALUES ({})", rows + 1),
        )
        .await;
        rows += 2;
        cluster.nodes[lost].start();
        let what = format!("the subscriber has all {rows} rows");
        subscriber
            .assert_eventually(&what, RETURN_S, async || {
                subscriber.nodes[0].postgres.sql(count).await == Ok(rows.to_string())
            })
            .await;
        cluster.await_converged(STARTUP_S).await;
        everywhere(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_subscribes_misses_nothing_when_its_primary_is_lost() {
    let mut logical = Options::long_lease();
    logical.shared_parameters.push("wal_level: logical");
    let mut options = Options::synchronous("quorum").with("synchronous_standby_timeout: 60");
    options.parameters.push("wal_retrieve_retry_interval: 200ms");
    let (publisher, mut cluster) =
        tokio::join!(TestCluster::start(1, logical), TestCluster::start(3, options));
    let old = cluster.await_converged(STARTUP_S).await;
    publisher
        .sql("CREATE TABLE rows (id int PRIMARY KEY); CREATE PUBLICATION all_rows FOR TABLE rows")
        .await;
    cluster.sql("CREATE TABLE rows (id int PRIMARY KEY)").await;
    let port = publisher.nodes[0].postgres.client_config().get_ports()[0];
    let source = format!(
        "CONNECTION 'host={} port={port} user=postgres password={PASSWORD} dbname=postgres' PUBLICATION all_rows",
        publisher.nodes[0].ip
    );
    for (name, options) in [
        ("fast", "connect = false, synchronous_commit = local"),
        ("matriarch_upgrade", "connect = false"),
        ("\"Odd name\"", "copy_data = false, slot_name = odd"),
    ] {
        cluster
            .sql(&format!("CREATE SUBSCRIPTION {name} {source} WITH ({options})"))
            .await;
    }
    let is_logged = async || {
        cluster.nodes[old]
            .log()
            .contains("subscription Odd name in database postgres to on")
    };
    cluster.until("the change is logged", RETURN_S, is_logged).await;
    let values = "SELECT array_agg(subsynccommit ORDER BY oid) FROM pg_subscription";
    assert_eq!(cluster.sql(values).await, "{local,off,on}");

    // A worker that has started without the library is replaced as soon as a new one would load it.
    let worker =
        "SELECT pid FROM pg_stat_subscription WHERE subname = 'Odd name' AND received_lsn IS NOT NULL";
    let next_worker = async |former: &str| {
        let find = async || Some(cluster.sql(worker).await).filter(|pid| !pid.is_empty() && pid != former);
        cluster.find("a new worker", RETURN_S, find).await
    };
    let covered = next_worker("").await;
    cluster
        .sql("ALTER SYSTEM SET dynamic_library_path = '$libdir'")
        .await;
    cluster.sql("SELECT pg_reload_conf()").await;
    await_status(&cluster, old, 1, "excludes the library for subscriptions").await;
    cluster
        .sql(&format!("SELECT pg_terminate_backend({covered})"))
        .await;
    let uncovered = next_worker(&covered).await;
    cluster.sql("ALTER SYSTEM RESET dynamic_library_path").await;
    cluster.sql("SELECT pg_reload_conf()").await;
    next_worker(&uncovered).await;

    // The daemon never alters a subscription of this name, so only the library keeps it from confirming its rows.
    publisher
        .sql("CREATE TABLE more (id int); CREATE PUBLICATION more_rows FOR TABLE more")
        .await;
    cluster.sql("CREATE TABLE more (id int)").await;
    cluster
        .sql("ALTER SUBSCRIPTION matriarch_upgrade SET (slot_name = NONE)")
        .await;
    cluster.sql("DROP SUBSCRIPTION matriarch_upgrade").await;
    let source = source.replace("all_rows", "more_rows");
    cluster
        .sql(&format!(
            "CREATE SUBSCRIPTION matriarch_upgrade {source} WITH (copy_data = false)"
        ))
        .await;
    publisher.sql("INSERT INTO more VALUES (0)").await;
    let has_more = async |count: &str| cluster.sql("SELECT count(*) FROM more").await == count;
    cluster
        .until("the first row arrives", RETURN_S, async || has_more("1").await)
        .await;
    cluster.sql("CREATE TABLE acknowledged ()").await;

    let standbys = cluster.others(old);
    let freeze = |node: &usize| cluster.nodes[*node].postgres.freeze_receiver();
    let frozen: Vec<i32> = standbys.iter().map(freeze).collect();
    publisher.sql("INSERT INTO more VALUES (1)").await;
    let is_held = "SELECT wait_event FROM pg_stat_activity JOIN pg_stat_subscription USING (pid) WHERE subname = 'matriarch_upgrade'";
    cluster
        .until("the confirmation waits", RETURN_S, async || {
            cluster.sql(is_held).await == "SyncRep"
        })
        .await;
    for id in 0..10 {
        publisher.sql(&format!("INSERT INTO rows VALUES ({id})")).await;
    }
    let worker = "FROM pg_stat_activity JOIN pg_stat_subscription USING (pid) WHERE wait_event = 'SyncRep' AND subname = 'Odd name'";
    let waits = async || cluster.sql(&format!("SELECT count(*) {worker}")).await == "1";
    cluster
        .until("the subscription waits for a standby", RETURN_S, waits)
        .await;

    // Each signal ends the wait of a commit. Neither that worker nor its successor may confirm the row.
    for signal in ["pg_cancel_backend"; 10]
        .into_iter()
        .chain(["pg_terminate_backend"])
    {
        let pid = cluster.sql(&format!("SELECT pid {worker}")).await;
        cluster.sql(&format!("SELECT {signal}({pid})")).await;
        let is_gone = format!(
            "SELECT count(*) {worker} AND ({} OR pid <> {pid})",
            signal == "pg_cancel_backend"
        );
        let waits = async || cluster.sql(&is_gone).await == "1";
        cluster.until("a worker waits again", RETURN_S, waits).await;
    }
    cluster.nodes[old].kill_all();
    for (node, pid) in standbys.into_iter().zip(frozen) {
        cluster.nodes[node].postgres.discard_receiver(pid);
    }
    cluster.await_primary(FAILOVER_S, |node| node != old).await;
    let has_all = async || {
        cluster
            .sql("SELECT (SELECT count(*) FROM rows) + count(*) FROM more")
            .await
            == "12"
    };
    cluster
        .assert_eventually("all rows arrive", RETURN_S, has_all)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_or_table_whose_worker_keeps_failing_is_reported() {
    let mut options = Options::long_lease();
    options.shared_parameters.push("wal_level: logical");
    options.parameters.push("wal_retrieve_retry_interval: 200ms");
    let cluster = TestCluster::start(1, options).await;
    cluster.await_converged(STARTUP_S).await;
    if cluster.sql("SHOW server_version_num").await.starts_with("13") {
        matriarch_chaos::skipped!("PostgreSQL 14 or newer is needed");
        return;
    }
    let mut config = cluster.nodes[0].postgres.client_config();
    let source = format!(
        "CONNECTION 'host={} port={} user=postgres password={PASSWORD} dbname=source' PUBLICATION everything",
        cluster.nodes[0].ip,
        config.get_ports()[0]
    );
    let connect = async |config: &tokio_postgres::Config| {
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    };
    cluster.sql("CREATE DATABASE source").await;
    let subscriber = connect(&config).await;
    let publisher = connect(config.dbname("source")).await;
    for sql in [
        "CREATE TABLE rows (id int); CREATE PUBLICATION everything FOR TABLE rows",
        "SELECT pg_create_logical_replication_slot('sound', 'pgoutput')",
        "SELECT pg_create_logical_replication_slot('late', 'pgoutput')",
    ] {
        publisher.batch_execute(sql).await.unwrap();
    }
    cluster.sql("CREATE TABLE rows (id int)").await;
    let subscribe = async |name: &str, options: &str| {
        let sql = format!("CREATE SUBSCRIPTION {name} {source} WITH (create_slot = false, {options})");
        cluster.sql(&sql).await;
    };
    subscribe("sound", "copy_data = true").await;
    let is_copied = async || cluster.sql("SELECT srsubstate FROM pg_subscription_rel").await == "r";
    cluster.until("the table is copied", RETURN_S, is_copied).await;
    subscribe("slotless", "copy_data = false").await;
    subscribe("disabled", "enabled = false").await;

    // What a crash leaves between the drop of the table's slot and the commit: a finished copy and its origin.
    subscribe("late", "enabled = false").await;
    let interrupt = "SET allow_system_table_mods = on; \
        UPDATE pg_subscription_rel SET srsubstate = 'f' FROM pg_subscription s WHERE s.oid = srsubid AND subname = 'late'; \
        INSERT INTO pg_replication_origin SELECT 100, format('pg_%s_%s', srsubid, srrelid) FROM pg_subscription_rel WHERE srsubstate = 'f'";
    subscriber.batch_execute(interrupt).await.unwrap();
    cluster.sql("ALTER SUBSCRIPTION late ENABLE").await;

    let table = cluster.sql("SELECT 'rows'::regclass::oid").await;
    let both = format!(
        "no changes arrive for subscription slotless in database postgres, \
         the table with OID {table} of subscription late in database postgres\n"
    );
    await_status(&cluster, 0, 1, &both).await;
    for name in ["slotless", "late"] {
        cluster.sql(&format!("ALTER SUBSCRIPTION {name} DISABLE")).await;
    }
    let has_ended = async || {
        !cluster
            .get_latest(0, "/status")
            .await
            .contains("subscription-stalled")
    };
    cluster
        .assert_eventually("the condition ends", RETURN_S, has_ended)
        .await;
}
