//! Prepared transactions cannot fill the shared lock table, on the primary or on its successor.

use crate::FAILOVER_S;
use crate::encodings::tenant;
use crate::health::await_healthy;
use matriarch_chaos::{Node, STARTUP_S, TestCluster, generated};
use serde_json::json;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

const SHARE: u32 = 64;
const PREPARED: u32 = 40;
/// With the 200 connections of `init`, the limit is about 6,000 locks.
const LARGE: u32 = 3_000;

async fn start() -> (TestCluster, usize) {
    let mut cluster = generated::cluster(3, "", |file| {
        let rules = generated::rules(file);
        rules.push(json!("host all tenant 127.0.0.0/8 scram-sha-256"));
        let parameters = &mut file["bootstrap"]["dcs"]["postgresql"]["parameters"];
        parameters["max_prepared_transactions"] = json!(PREPARED);
        parameters["max_locks_per_transaction"] = json!(SHARE);
    })
    .await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    cluster.sql("CREATE ROLE tenant LOGIN PASSWORD 'tenant'").await;
    (cluster, primary)
}

/// Prepares a transaction with this many locks of its own. Returns whether there was room.
async fn prepare(session: &Client, id: u32, locks: u32) -> bool {
    let sql = format!(
        "BEGIN; SELECT count(pg_advisory_xact_lock({id}, key)) FROM generate_series(1, {locks}) key; PREPARE TRANSACTION '{id}'"
    );
    let Err(why) = session.batch_execute(&sql).await else {
        return true;
    };
    assert_eq!(why.code(), Some(&SqlState::OUT_OF_MEMORY), "{why:?}");
    session.batch_execute("ROLLBACK").await.unwrap();
    false
}

/// Prepares ever smaller transactions, two at a time, until not even one lock is accepted.
async fn fill(node: &Node) {
    let (one, other) = (
        tenant(node, "postgres", &[]).await,
        tenant(node, "postgres", &[]).await,
    );
    let (mut id, mut locks) = (1000, 1 << 14);
    while locks > 0 {
        if tokio::join!(prepare(&one, id, locks), prepare(&other, id + 1, locks)) == (false, false) {
            locks /= 2;
        }
        id += 2;
    }
}

async fn survives(cluster: &mut TestCluster, primary: usize) {
    let names = "SELECT string_agg(gid, ' ' ORDER BY gid) FROM pg_prepared_xacts";
    let prepared = cluster.sql(names).await;
    let many = "SELECT count(pg_advisory_xact_lock(key)) FROM generate_series(1, 300) key";
    tenant(&cluster.nodes[primary], "postgres", &[many]).await;
    await_healthy(cluster, primary).await;

    // Only the next primary has to take all locks again.
    cluster.nodes[primary].kill_all();
    let next = cluster.await_primary(FAILOVER_S, |node| node != primary).await;
    assert_eq!(cluster.sql(names).await, prepared);
    let session = tenant(&cluster.nodes[next], "postgres", &[many]).await;
    for name in prepared.split(' ') {
        session
            .batch_execute(&format!("COMMIT PREPARED '{name}'"))
            .await
            .unwrap();
    }
    assert!(prepare(&session, 1, LARGE).await, "the room has not returned");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prepared_transactions_get_their_share_and_leave_room_for_logins() {
    let (mut cluster, primary) = start().await;
    let session = tenant(&cluster.nodes[primary], "postgres", &[]).await;
    for id in 0..PREPARED {
        assert!(
            prepare(&session, id, SHARE).await,
            "transaction {id} has only its share"
        );
    }
    for id in 0..PREPARED {
        session
            .batch_execute(&format!("ROLLBACK PREPARED '{id}'"))
            .await
            .unwrap();
    }

    // A standby holds these locks too.
    cluster.sql("GRANT CREATE ON SCHEMA public TO tenant").await;
    let views = "BEGIN; DO $$ BEGIN FOR n IN 1..1500 LOOP EXECUTE format('CREATE VIEW v%s AS SELECT', n); END LOOP; END $$;
        PREPARE TRANSACTION 'views'";
    session.batch_execute(views).await.unwrap();
    fill(&cluster.nodes[primary]).await;
    survives(&mut cluster, primary).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prepared_transactions_leave_room_in_a_table_that_has_lost_its_spare_memory() {
    let (mut cluster, primary) = start().await;
    let node = &cluster.nodes[primary];
    // Many locks on few objects take the memory from which the table of objects would grow.
    let shared = "BEGIN; SELECT count(pg_advisory_xact_lock_shared(key)) FROM generate_series(1, 4000) key";
    let mut sessions = Vec::new();
    loop {
        let session = tenant(node, "postgres", &[]).await;
        if session.batch_execute(shared).await.is_err() {
            break;
        }
        sessions.push(session);
    }
    for session in sessions {
        // The daemon may have terminated it.
        let _ = session.batch_execute("ROLLBACK").await;
    }
    fill(node).await;
    survives(&mut cluster, primary).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn predicate_locks_count_as_they_were_prepared() {
    let (mut cluster, primary) = start().await;
    cluster.sql("GRANT CREATE ON SCHEMA public TO tenant").await;
    let session = tenant(&cluster.nodes[primary], "postgres", &[]).await;
    // A lock on each of 30 rows, which are on different pages.
    let rows = "(SELECT array_agg(format('(%s,1)', page)::tid) FROM generate_series(0, 29) page)";
    let (mut create, mut read) = (String::new(), String::new());
    for n in 0..100 {
        create += &format!(
            "CREATE TABLE t{n} WITH (fillfactor = 10) AS SELECT ''::char(500) FROM generate_series(1, 30);"
        );
        read += &format!("SELECT FROM t{n} WHERE ctid = ANY({rows}::tid[]);");
    }
    session.batch_execute(&create).await.unwrap();
    let tables = Vec::from_iter((0..100).map(|n| format!("t{n}"))).join(",");
    let mut accepted = 0;
    for id in 0..14 {
        // The rollback releases the locks on the tables, but not the predicate locks.
        let sql = format!(
            "BEGIN ISOLATION LEVEL SERIALIZABLE; SET LOCAL enable_seqscan = off; SAVEPOINT s; {read} ROLLBACK TO s; \
             PREPARE TRANSACTION 's{id}'"
        );
        match session.batch_execute(&sql).await {
            Ok(()) => accepted += 1,
            Err(why) => assert_eq!(why.code(), Some(&SqlState::OUT_OF_MEMORY), "{why:?}"),
        }
        // This merges them in memory, but not in the state of the prepared transactions.
        session
            .batch_execute(&format!("VACUUM FULL {tables}"))
            .await
            .unwrap();
    }
    assert!(accepted >= 4, "{accepted}");
    survives(&mut cluster, primary).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_on_pg_settings_has_no_effect() {
    let (mut cluster, primary) = start().await;
    for database in ["postgres", "template1"] {
        let lock = format!("BEGIN; LOCK pg_settings; PREPARE TRANSACTION '{database}'");
        tenant(&cluster.nodes[primary], database, &[&lock]).await;
    }
    let next = cluster.others(primary)[0];
    cluster.switch_over(primary, next).await;
    assert_eq!(cluster.await_converged(STARTUP_S).await, next);
    await_healthy(&cluster, next).await;
    cluster.nodes[next].kill_all();
    let last = cluster.await_primary(FAILOVER_S, |node| node != next).await;
    tenant(&cluster.nodes[last], "postgres", &["COMMIT PREPARED 'postgres'"]).await;
}
