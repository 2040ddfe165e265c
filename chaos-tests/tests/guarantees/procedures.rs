//! The procedures, and the guarantees about them.

use crate::{WAIT_S, audit, await_redundancy, compare_copies, dump, start};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Clients, Node, STARTUP_S, TestCluster, Writer, generated, oracle, plain, writer};
use serde_json::json;
use tokio_postgres::{Config, NoTls};

/// The proxy's port for writers.
const PROXY_PORT: u16 = 5_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_and_the_stop_of_a_primary_move_the_sessions_of_the_proxy() {
    let mut cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    let old = await_redundancy(&cluster).await;
    let new = &cluster.nodes[cluster.others(old)[0]];
    let config: Config = format!(
        "host={} port={PROXY_PORT} user=postgres password={PASSWORD}",
        new.ip
    )
    .parse()
    .unwrap();
    let (session, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    session.batch_execute("SET app.tenant = 7").await.unwrap();
    new.command(&format!("switchover --force --candidate {}", new.name))
        .await;
    let row = session
        .query_one(
            "SELECT current_setting('app.tenant') || ' ' || host(inet_server_addr())",
            &[],
        )
        .await;
    assert_eq!(row.unwrap().get::<_, &str>(0), format!("7 {}", new.ip));
    // The former primary's value names the new one.
    let slots = "SELECT current_setting('pg_failover_slots.standby_slot_names', true)";
    let slots: Option<String> = session.query_one(slots, &[]).await.unwrap().get(0);
    let slots = slots.unwrap_or_default();
    assert!(
        !slots.contains(&new.name),
        "the session has kept a setting of the server: {slots}"
    );

    // Without TLS, the server admits only the proxy's address.
    let stranger = tokio::net::TcpSocket::new_v4().unwrap();
    stranger.bind(([127, 0, 0, 9], 0).into()).unwrap();
    let stream = stranger.connect((new.ip, PROXY_PORT).into()).await.unwrap();
    let refusal = config
        .connect_raw(stream, NoTls)
        .await
        .err()
        .expect("the proxy applies pg_hba.conf");
    assert!(writer::describe(&refusal).starts_with("28000"), "{refusal:?}");

    let stopped = await_redundancy(&cluster).await;
    let through = format!(
        "host={} port={PROXY_PORT} user=postgres password={PASSWORD}",
        cluster.nodes[old].ip
    );
    let (session, connection) = tokio_postgres::connect(&through, NoTls).await.unwrap();
    tokio::spawn(connection);
    session.batch_execute("SET app.tenant = 8").await.unwrap();
    cluster.nodes[stopped].terminate();
    cluster.nodes[stopped].await_exit().await;
    let row = session
        .query_one("SELECT current_setting('app.tenant')", &[])
        .await;
    assert_eq!(row.unwrap().get::<_, &str>(0), "8");
    cluster.nodes[stopped].start();
    audit(&cluster, clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_and_a_reinitialization_lose_nothing() {
    let cluster = start(3, "").await;
    let clients = Clients::start(&cluster).await;
    await_redundancy(&cluster).await;
    cluster.nodes[0]
        .command("edit-config --force -p max_connections=210")
        .await;
    cluster.nodes[0].command("restart --rolling --force").await;
    for node in &cluster.nodes {
        assert_eq!(node.postgres.sql("SHOW max_connections").await.unwrap(), "210");
    }
    let standby = &cluster.nodes[cluster.others(await_redundancy(&cluster).await)[0]];
    let marker = standby.data_dir().join("marker");
    std::fs::write(&marker, "").unwrap();
    standby
        .command(&format!("reinit main {} --force --wait", standby.name))
        .await;
    assert!(!marker.exists(), "the data directory was not replaced");
    audit(&cluster, clients).await;
}

/// P9.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbackrest_alone_restores_a_backup_across_a_failover() {
    if !plain::has_pgbackrest() {
        return;
    }
    let mut cluster = start(3, "--backup {repository}").await;
    cluster.take_backup().await;
    let clients = Clients::start(&cluster).await;
    let old = await_redundancy(&cluster).await;
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
    let new = &cluster.nodes[cluster.await_primary(WAIT_S, |_| true).await];
    let last = cluster
        .sql("SELECT pg_walfile_name(pg_create_restore_point('last')); SELECT pg_switch_wal()")
        .await;
    let is_archived = async || {
        new.data_dir()
            .join(format!("pg_wal/archive_status/{last}.done"))
            .exists()
            || !new.data_dir().join("pg_wal").join(&last).exists()
    };
    cluster
        .until("the last segment is archived", WAIT_S, is_archived)
        .await;

    let restored = cluster.dir().join("restored");
    plain::restore(new, &restored, &[]);
    assert!(
        dump(restored.to_str().unwrap(), 5432) == dump(&new.ip.to_string(), POSTGRES_PORT),
        "the restored database differs"
    );
}

/// P10 and P12.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_and_its_rollback_reach_every_member() {
    const ROWS: &str = "SELECT string_agg(n::text, ',' ORDER BY n) FROM t";
    if !plain::has_pgbackrest() {
        return;
    }
    let cluster = start(3, "--backup {repository}").await;
    let node = &cluster.nodes[0];
    cluster.await_first_backup().await;
    cluster
        .sql("CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (1)")
        .await;
    cluster.sql("SELECT pg_create_restore_point('before')").await;
    cluster.sql("INSERT INTO t VALUES (2)").await;
    node.command("restore --to before --no-cutover --force").await;
    let (code, output) = node.try_command("restore --to latest --force").await;
    assert!(
        code != 0 && output.contains("restore"),
        "a second restore: {output}"
    );
    for (step, notice, rows) in [
        ("cutover --suspend-strict", "will be suspended", "1"),
        ("rollback", "WRITES WILL WAIT", "1,2"),
    ] {
        let output = node.command(&format!("restore {step} --force")).await;
        assert!(output.contains(notice), "{output}");
        assert_eq!(cluster.sql(ROWS).await, rows, "after the {step}");
        compare_copies(&cluster).await;
        let is_strict = async || !cluster.get_latest(0, "/config").await.contains("suspended");
        cluster
            .assert_eventually("strict mode is in effect", WAIT_S, is_strict)
            .await;
    }
}

/// P15. The messages imitate lines of pg_waldump.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_in_the_wal_mislead_neither_a_failover_nor_a_restore() {
    let emit = |manager: &str, at: &str, description: &str| {
        format!(
            "SET ROLE app; SELECT pg_logical_emit_message(false, E'x\\nrmgr: {manager} len (rec/tot): 24/ 24, tx: 0, lsn: ' || {at} || \
             ', prev 0/0, desc: {description}', '')"
        )
    };
    if !plain::has_pgbackrest() {
        return;
    }
    let mut cluster = start(3, "--backup {repository}").await;
    cluster.await_first_backup().await;
    cluster
        .sql("CREATE ROLE app; CREATE TABLE t AS SELECT generate_series(1, 2) AS n")
        .await;
    let commit = "COMMIT 2099-01-01 00:00:00.000000 UTC";
    cluster
        .sql(&emit("Transaction", "pg_current_wal_insert_lsn() + 8", commit))
        .await;
    cluster.sql("INSERT INTO t SELECT generate_series(3, 102)").await;
    let time = cluster.sql("SELECT now()::text").await;
    cluster.sql("DELETE FROM t").await;

    let old = await_redundancy(&cluster).await;
    let end = cluster.sql(&emit("Heap", "'0/1000028'", "x")).await;
    for standby in cluster.others(old) {
        let sql = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
        let has_it = async || cluster.nodes[standby].postgres.sql(&sql).await.as_deref() == Ok("t");
        cluster.until("the message is received", WAIT_S, has_it).await;
    }
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(WAIT_S, |node| node != old).await;
    cluster.nodes[old].start();
    await_redundancy(&cluster).await;

    let time = time.replace(' ', "T");
    cluster.nodes[new]
        .command(&format!("restore --to {time} --force"))
        .await;
    assert_eq!(cluster.sql("SELECT count(*) FROM t").await, "102");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_major_upgrade_and_its_rollback_lose_nothing() {
    let Some(new) = plain::newer_major() else {
        return;
    };
    let mut cluster = generated::cluster(3, "", |file| {
        file["bootstrap"]["dcs"]["postgresql"]["parameters"]["wal_level"] = json!("logical");
    })
    .await;
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(STARTUP_S).await;
    writer::prepare(&cluster).await;
    await_redundancy(&cluster).await;
    let node = &cluster.nodes[0];
    node.command(&format!("upgrade start --to {new} --force")).await;
    let clients = Clients::start(&cluster).await;
    for (step, major) in [("cutover", new), ("rollback", plain::major())] {
        let is_ready = async || {
            // Each call starts a process.
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
            node.command("upgrade status").await.contains("\nReady")
        };
        cluster
            .until("the target instances follow", STARTUP_S, is_ready)
            .await;
        node.command(&format!("upgrade {step} --force")).await;
        clients.await_writes(&cluster).await;
        assert_eq!(
            cluster
                .sql("SELECT current_setting('server_version_num')::int / 10000")
                .await,
            major.to_string()
        );
    }
    clients
        .verify_across_versions(&cluster)
        .await
        .assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_switch_loses_nothing() {
    let mut first = generated::cluster(1, "", |_| {}).await;
    let upstream = json!({"host": first.nodes[0].ip.to_string(), "port": POSTGRES_PORT});
    let mut second = generated::cluster(1, "", |file| {
        file["bootstrap"]["dcs"]["standby_cluster"] = upstream.clone()
    })
    .await;
    admit(&first, &second);
    admit(&second, &first);
    first.nodes[0].start();
    first.await_converged(STARTUP_S).await;
    writer::prepare(&first).await;
    second.nodes[0].start();
    for site in [&first, &second] {
        let knows_other = async || {
            site.nodes[0]
                .try_command("site list")
                .await
                .1
                .contains("(reachable)")
        };
        site.until("the other site is known", STARTUP_S, knows_other)
            .await;
    }
    let writer = Writer::start(&first);
    writer.await_writes(&first, 30, WAIT_S).await;
    first.nodes[0]
        .command(&format!(
            "site switch --force --to {}",
            second.nodes[0].file().display()
        ))
        .await;
    assert_eq!(second.sql("SELECT pg_is_in_recovery()").await, "f");
    assert_ne!(
        first.nodes[0]
            .postgres
            .sql("SELECT pg_is_in_recovery()")
            .await
            .as_deref(),
        Ok("f")
    );
    oracle::verify(&second, 0, &writer.stop().await)
        .await
        .assert_nothing_lost();
}

/// Lets a site follow another, as docs/how-to/standby-cluster.md describes.
fn admit(site: &TestCluster, other: &TestCluster) {
    let authorities = [site, other].map(|cluster| std::fs::read(generated::ca_file(cluster)).unwrap());
    std::fs::write(site.nodes[0].dir.join("ca.crt"), authorities.concat()).unwrap();
    site.edit_files(|text| {
        let mut file: serde_json::Value = serde_json::from_str(text).unwrap();
        file["postgresql"]["upstream_hosts"] = json!([other.nodes[0].ip.to_string()]);
        file.to_string()
    });
}
