//! A server that assigns no more transaction IDs is reported, and stays open to readers and to `VACUUM`.

use crate::health::{await_condition, await_healthy};
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, STARTUP_S, TestCluster, generated, plain};
use matriarch_core::cluster::Code;
use serde_json::json;

async fn assert_stopped(cluster: &TestCluster, primary: usize) {
    let refusal = cluster.nodes[primary].postgres.sql("SELECT txid_current()").await;
    assert!(
        refusal.as_ref().is_err_and(|why| why.contains("wraparound")),
        "{refusal:?}"
    );
    let status = await_condition(cluster, primary, 2, Code::ReadOnly).await;
    assert!(
        status.contains("VACUUM") && !status.contains("accepts writes"),
        "{status}"
    );
    assert_eq!(cluster.sql("SELECT count(*) FROM readable").await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wraparound_stop_is_reported_and_survives_a_restart_and_a_failover() {
    let mut cluster = generated::cluster(3, "", |file| {
        file["bootstrap"]["dcs"]["fence_after"] = json!("2500ms");
        file["bootstrap"]["dcs"]["postgresql"]["parameters"]["max_prepared_transactions"] = json!(5);
    })
    .await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;

    // A table is made to look just too old, and a prepared transaction keeps autovacuum from it.
    let reserve = if plain::major() < 14 { 1_000_000 } else { 3_000_000 };
    let old = format!("(txid_current() + 2147483649 + {reserve})::text::xid");
    for statement in [
        "CREATE TABLE readable AS SELECT 1; CREATE TABLE neglected ()",
        "BEGIN; LOCK neglected; PREPARE TRANSACTION 'forgotten'",
        &format!(
            "UPDATE pg_class SET relfrozenxid = {old} WHERE relname = 'neglected'; \
             UPDATE pg_database SET datfrozenxid = {old} WHERE datname = 'postgres'"
        ),
    ] {
        cluster.sql(statement).await;
    }
    // The server computes its limit when the age of a database falls.
    let mut template = cluster.nodes[primary].postgres.client_config();
    let (client, connection) = template
        .dbname("template1")
        .connect(tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    client.batch_execute("VACUUM FREEZE").await.unwrap();
    assert_stopped(&cluster, primary).await;
    assert_eq!(cluster.patroni_field(primary, "/timeline").await, "1");

    let name = &cluster.nodes[primary].name;
    cluster.nodes[primary]
        .command(&format!("restart main {name} --force"))
        .await;
    let primary = cluster.await_converged(FAILOVER_S).await;
    assert_stopped(&cluster, primary).await;

    for standby in cluster.others(primary) {
        cluster.await_streaming(standby, RETURN_S).await;
    }
    cluster.nodes[primary].kill_all();
    let next = cluster.await_primary(FAILOVER_S, |node| node != primary).await;
    assert_stopped(&cluster, next).await;
    cluster.nodes[primary].start();
    assert_eq!(cluster.await_converged(RETURN_S).await, next);

    cluster.sql("ROLLBACK PREPARED 'forgotten'").await;
    cluster.sql("VACUUM").await;
    await_healthy(&cluster, next).await;
    cluster.sql("INSERT INTO readable VALUES (2)").await;
}
