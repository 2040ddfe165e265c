//! Names in any encoding, and databases that their owner locks or sets up against every session, have no effect on the cluster.

use crate::health::{await_healthy, await_measured};
use crate::promotion::session;
use crate::restore::{await_idle, query_copy};
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, generated, plain};
use matriarch_core::cluster::Code;
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, UNIX_EPOCH};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

/// A session of the unprivileged role `tenant` that has run these statements, each by itself.
pub async fn tenant(node: &Node, database: &str, statements: &[&str]) -> Client {
    let mut config = node.postgres.client_config();
    config.user("tenant").password("tenant").dbname(database);
    let (client, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    for statement in statements {
        client.batch_execute(statement).await.expect(statement);
    }
    client
}

/// The locks of a session outlast the statement that has failed for lack of room.
async fn fill_lock_table(node: &Node) -> Client {
    let hog = tenant(node, "postgres", &[]).await;
    let fill = "SELECT count(pg_advisory_lock(key)) FROM generate_series(2, 1000000) key";
    for _ in 0..2 {
        hog.batch_execute(fill).await.unwrap_err();
    }
    hog
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_tenant_names_sets_or_locks_has_no_effect() {
    let has_backups = plain::has_pgbackrest();
    let options = if has_backups { "--backup {repository}" } else { "" };
    let mut cluster = generated::cluster(3, options, |file| {
        let rules = generated::rules(file);
        rules.push(json!("host all tenant 127.0.0.0/8 scram-sha-256"));
        file["bootstrap"]["dcs"]["fence_after"] = json!("2500ms");
        file["bootstrap"]["dcs"]["postgresql"]["parameters"]["max_prepared_transactions"] = json!(5);
    })
    .await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let standby = cluster.others(primary)[0];
    let node = &cluster.nodes[primary];
    cluster
        .sql("CREATE ROLE tenant LOGIN CREATEDB CREATEROLE PASSWORD 'tenant'")
        .await;

    // Each later database makes the daemons check this one again.
    let trap =
        "CREATE FUNCTION public.current_database() RETURNS name LANGUAGE sql AS 'SELECT (1 / 0)::text::name'";
    let mut settings = vec![
        "search_path = public, pg_catalog",
        "statement_timeout = 1",
        "role = tenant",
        "work_mem = 64",
        "debug_print_plan = on",
        "geqo_threshold = 2",
        "cpu_tuple_cost = 1e308",
    ];
    for (since, setting) in [(14, "idle_session_timeout = 1"), (17, "transaction_timeout = 1")] {
        if plain::major() >= since {
            settings.push(setting);
        }
    }
    cluster.sql("CREATE DATABASE hostile OWNER tenant").await;
    let owner = tenant(node, "hostile", &[trap]).await;
    for setting in settings {
        owner
            .batch_execute(&format!("ALTER DATABASE hostile SET {setting}"))
            .await
            .unwrap();
    }

    tenant(node, "postgres", &["CREATE DATABASE locked"]).await;
    let holder = tenant(
        node,
        "postgres",
        &["BEGIN; ALTER DATABASE locked RENAME TO other"],
    )
    .await;
    // PostgreSQL 19 has no MULE_INTERNAL.
    let encodings = ["LATIN1", "SQL_ASCII", "EUC_JP", "MULE_INTERNAL"];
    let encodings = &encodings[..if plain::major() < 19 { 4 } else { 3 }];
    for encoding in encodings {
        let create =
            format!("CREATE DATABASE {encoding} TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'");
        tenant(node, "postgres", &[&create]).await;
    }
    let in_latin1 = [
        r#"CREATE DATABASE "bücher""#,
        r#"CREATE DATABASE "host=nowhere dbname='x\""#,
        r#"CREATE ROLE "müller""#,
        r#"CREATE COLLATION "größe" FROM "POSIX"; CREATE TABLE "bäume" (name text COLLATE "größe" PRIMARY KEY)"#,
        r#"ALTER DATABASE "bücher" SET search_path = 'müller'"#,
        // In UTF-8, this value ends within a character.
        r#"ALTER ROLE "müller" SET search_path = 'àààààààààààààààààààààà'"#,
        r#"BEGIN; LOCK "bäume"; SELECT pg_advisory_xact_lock(1); PREPARE TRANSACTION 'später'"#,
    ];
    tenant(node, "latin1", &in_latin1).await;

    tenant(node, "postgres", &["CREATE DATABASE closed"]).await;
    tenant(
        node,
        "closed",
        &["BEGIN; CREATE TABLE t (id int PRIMARY KEY); PREPARE TRANSACTION 'closed'"],
    )
    .await;
    tenant(
        node,
        "postgres",
        &["ALTER DATABASE closed ALLOW_CONNECTIONS false"],
    )
    .await;

    // On a standby, only the daemon connects to them.
    let visited = "SELECT bool_and(xact_commit > 0) AND bool_or(datname LIKE 'host=%') FROM pg_stat_database WHERE datid >= 16384 AND \
        datname <> 'closed'";
    let is_visited = async || cluster.nodes[standby].postgres.sql(visited).await.as_deref() == Ok("t");
    cluster
        .until("every database is checked", RETURN_S, is_visited)
        .await;
    await_measured(&cluster, standby).await;
    let waiting = cluster.sql(
        "SELECT count(*) FROM pg_locks WHERE NOT granted AND classid = 'pg_database'::regclass AND mode = 'RowExclusiveLock'",
    );
    assert!(
        waiting.await.parse::<u32>().unwrap() <= 1,
        "logins pile up behind the lock"
    );
    drop(holder);
    if has_backups {
        cluster.take_backup().await;
        cluster.await_first_backup().await;
        node.command("backup verify").await;
    }

    for member in &cluster.nodes {
        let hog = fill_lock_table(member).await;
        cluster
            .until("the session is terminated", RETURN_S, async || hog.is_closed())
            .await;
    }
    // A daemon that starts has no session in which to look for it.
    cluster.nodes[standby].kill_daemon();
    let hog = fill_lock_table(&cluster.nodes[standby]).await;
    cluster.nodes[standby].start();
    cluster
        .until("the session is terminated", RETURN_S, async || hog.is_closed())
        .await;
    await_healthy(&cluster, standby).await;

    let timeline = cluster.patroni_field(primary, "/timeline").await;
    assert_eq!(timeline, "1", "the tenant has caused a failover");
    cluster.nodes[primary].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != primary).await;
    cluster.sql("CREATE TABLE written ()").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_of_the_daemons_database_prevents_no_change_of_primary() {
    let mut cluster = generated::cluster(3, "", |file| {
        let rules = generated::rules(file);
        rules.push(json!("host all tenant 127.0.0.0/8 scram-sha-256"));
        let parameters = &mut file["bootstrap"]["dcs"]["postgresql"]["parameters"];
        parameters["max_standby_streaming_delay"] = json!(-1);
    })
    .await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let first = cluster.await_converged(STARTUP_S).await;
    cluster
        .sql("CREATE ROLE tenant LOGIN PASSWORD 'tenant'; ALTER DATABASE postgres OWNER TO tenant")
        .await;
    let read = ["BEGIN; SELECT FROM pg_proc, pg_class WHERE false"];

    // Every login would queue behind this statement.
    let reader = tenant(&cluster.nodes[first], "postgres", &read).await;
    let owner = tenant(&cluster.nodes[first], "postgres", &[]).await;
    let vacuum = tokio::time::timeout(
        Duration::from_secs(RETURN_S),
        owner.batch_execute("VACUUM FULL pg_class"),
    );
    assert_eq!(
        vacuum.await.unwrap().unwrap_err().code(),
        Some(&SqlState::QUERY_CANCELED)
    );
    drop(reader);

    // Replay waits for that lock on both standbys, and the database is closed.
    await_healthy(&cluster, first).await;
    let mut readers = Vec::new();
    for standby in cluster.others(first) {
        readers.push(tenant(&cluster.nodes[standby], "postgres", &read).await);
    }
    owner.batch_execute("VACUUM FULL pg_proc").await.unwrap();
    let close = ["ALTER DATABASE postgres ALLOW_CONNECTIONS false"];
    tenant(&cluster.nodes[first], "template1", &close).await;
    cluster.nodes[first].kill_all();
    let second = cluster.await_primary(FAILOVER_S, |node| node != first).await;
    cluster.nodes[first].start();
    await_healthy(&cluster, second).await;

    // The primary is lost while it has the lock, so the standbys hold it until one is promoted.
    let _holder = session(
        &cluster.nodes[second],
        "BEGIN; LOCK pg_class, pg_proc; SELECT pg_switch_wal()",
    )
    .await;
    for standby in cluster.others(second) {
        let observer = tenant(&cluster.nodes[standby], "template1", &[]).await;
        let locks =
            "SELECT FROM pg_locks WHERE relation = 'pg_proc'::regclass AND mode = 'AccessExclusiveLock'";
        let is_locked = async || !observer.query(locks, &[]).await.unwrap().is_empty();
        cluster
            .until("the standby has the lock", RETURN_S, is_locked)
            .await;
    }
    cluster.nodes[second].kill_all();
    let third = cluster.await_primary(FAILOVER_S, |node| node != second).await;
    cluster.sql("CREATE DATABASE app").await;

    // The owner can rename it whenever the daemon has no session there.
    cluster
        .sql("UPDATE pg_database SET datname = 'renamed' WHERE datname = 'postgres'")
        .await;
    let node = &cluster.nodes[third];
    node.kill_proxy();
    let is_reported = async || {
        let conditions = node.rest.conditions().await.unwrap_or_default();
        conditions
            .iter()
            .any(|it| it.code == Code::DatabaseUnusable && it.message.contains("does not exist"))
    };
    cluster
        .until("the missing database is reported", RETURN_S, is_reported)
        .await;
    let mut client = tokio_postgres::Config::new();
    client
        .host(node.rest_addr().0.to_string())
        .port(5000)
        .user("tenant")
        .password("tenant")
        .dbname("app");
    cluster
        .until("the proxy admits clients", RETURN_S, async || {
            client.connect(NoTls).await.is_ok()
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_of_the_daemons_database_does_not_change_a_restore() {
    if !plain::has_pgbackrest() {
        return;
    }
    let mut cluster = generated::cluster(3, "--backup {repository}", |_| {}).await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    cluster.await_first_backup().await;
    let mut config = cluster.nodes[primary].postgres.client_config();
    let (other, connection) = config.dbname("template1").connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    let close = "BEGIN; ALTER DATABASE postgres SET password_encryption = md5; ALTER DATABASE postgres ALLOW_CONNECTIONS false; COMMIT; \
        BEGIN; ALTER DATABASE postgres CONNECTION LIMIT 50; SELECT pg_create_restore_point('closed'); \
        ALTER DATABASE postgres ALLOW_CONNECTIONS true; COMMIT";
    other.batch_execute(close).await.unwrap();
    drop(other);
    await_idle(&cluster, primary).await;
    cluster.nodes[primary]
        .command("restore --to closed --force")
        .await;
    cluster.await_converged(RETURN_S).await;
    let md5 = cluster.sql("SELECT count(*) FROM pg_authid WHERE rolpassword LIKE 'md5%'");
    assert_eq!(md5.await, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_pgbackrest_cannot_read_is_no_success() {
    // PostgreSQL 19 refuses such a name.
    if !plain::has_pgbackrest() || plain::major() >= 19 {
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    // While the file `hold` exists, a backup waits after the daemon's own checks.
    let [repository, wrapper, hold] =
        ["repository", "pgbackrest", "hold"].map(|name| cluster.dir().join(name));
    let script = format!(
        "#!/bin/sh\ncase \" $* \" in *' backup '*) while [ -e {0} ]; do touch -c {0}; sleep 0.05; done; esac\nexec pgbackrest \"$@\"\n",
        hold.display()
    );
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755)).unwrap();
    let section = format!(
        "  repository: {}\n  binary: {}\n",
        repository.display(),
        wrapper.display()
    );
    cluster.use_repository(Some(&section));
    cluster.nodes[0].start();
    cluster.await_converged(STARTUP_S).await;
    await_healthy(&cluster, 0).await;
    await_idle(&cluster, 0).await;

    let node = &cluster.nodes[0];
    File::create(&hold).unwrap().set_modified(UNIX_EPOCH).unwrap();
    chown_to_postgres(&hold);
    let create = async {
        let is_held = async || hold.metadata().unwrap().modified().unwrap() > UNIX_EPOCH;
        cluster.until("the backup has begun", RETURN_S, is_held).await;
        cluster.sql("CREATE DATABASE \"a\nb\"").await;
        std::fs::remove_file(&hold).unwrap();
    };
    let ((code, output), ()) = tokio::join!(node.try_command("backup now"), create);
    assert!(
        code == 1 && output.contains("could not read the manifest"),
        "{output}"
    );
    await_idle(&cluster, 0).await;
    let (code, output) = node.try_command("backup now").await;
    assert!(code == 1 && output.contains(r#"database "a\nb""#), "{output}");

    // The earlier backup and the WAL have that database.
    let output = node.command("restore --to latest --side-copy").await;
    assert_eq!(query_copy(&output, "SELECT count(*) FROM pg_database").await, "4");
    node.command("restore finish").await;
    cluster.sql("ALTER DATABASE \"a\nb\" RENAME TO ab").await;
    cluster.take_backup().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_does_not_grow_with_the_texts_of_a_collation() {
    let cluster = TestCluster::start(1, Options::long_lease()).await;
    let icu = cluster.sql("SELECT count(*) FROM pg_collation WHERE collprovider = 'i'");
    // PostgreSQL 13 may have been built without ICU.
    if icu.await == "0" {
        return;
    }
    let create = "DO $$ BEGIN EXECUTE format('CREATE COLLATION long (provider = icu, locale = de, version = %L)', repeat('v', 300000)); \
        END $$; SET client_min_messages = error; CREATE TABLE t (name text COLLATE long PRIMARY KEY)";
    cluster.sql(create).await;
    // A new database makes the daemon check all of them.
    cluster.sql("CREATE DATABASE later").await;
    let changed = async || {
        let all = cluster.nodes[0].rest.conditions().await?;
        all.into_iter()
            .find(|it| it.code == Code::CollationVersionChanged)
    };
    let text = cluster
        .find("the version is reported", RETURN_S, changed)
        .await
        .to_string();
    assert!(text.contains("vvv") && text.len() < 1_000, "{} bytes", text.len());
}
