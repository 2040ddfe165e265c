//! Restores of the whole cluster, their rollbacks, and new clusters from a repository.

use crate::health::{await_condition, await_healthy};
use crate::restore::{PASSPHRASE, await_idle, entries, query_copy, run};
use crate::restore_repository::copy_repository;
use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::Addresses;
use matriarch_chaos::node::Node;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::s3::{self, S3Server};
use matriarch_chaos::writer::{self, Write};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, Writer, plain, processes};
use matriarch_core::cluster::Code;
use std::collections::BTreeSet;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

pub async fn start(cluster: &mut TestCluster) -> usize {
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    await_healthy(cluster, primary).await;
    await_idle(cluster, primary).await;
    primary
}

/// Checks that every member gives this answer, and that amcheck finds nothing wrong on any.
async fn expect_everywhere(cluster: &TestCluster, query: &str, answer: &str) {
    let primary = cluster.await_converged(RETURN_S).await;
    for (n, node) in cluster.nodes.iter().enumerate() {
        if n != primary {
            cluster.await_streaming(n, RETURN_S).await;
        }
        assert_eq!(
            node.postgres.sql(query).await.as_deref(),
            Ok(answer),
            "{} after {query}",
            node.name
        );
        node.postgres
            .sql("SELECT bt_index_check('t_pkey', true)")
            .await
            .unwrap();
    }
}

/// The target that `restore find` shows for an operation on a table.
async fn find(cluster: &TestCluster, operation: &str, table: &str) -> String {
    let output = run(cluster, 0, 0, &["restore", "find", "--min-rows", "100"]).await;
    let line = output
        .lines()
        .find(|line| line.contains(operation) && line.contains(table));
    line.unwrap_or_else(|| panic!("{operation} {table}: {output}"))
        .rsplit('|')
        .nth(1)
        .unwrap()
        .trim()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_cutover_keeps_the_primary_and_the_copy() {
    const ROWS: &str = "SELECT count(*) FROM t";
    let mut options = Options::synchronous("quorum");
    options.postgresql = "  before_stop: sh {dir}/before-stop\n".to_owned();
    let mut cluster = TestCluster::new(3, options);
    cluster.use_repository(None);
    let primary = start(&mut cluster).await;
    let node = &cluster.nodes[primary];
    cluster
        .sql("CREATE EXTENSION amcheck; CREATE TABLE t (id int PRIMARY KEY)")
        .await;
    cluster.sql("SELECT pg_create_restore_point('empty')").await;
    cluster.sql("INSERT INTO t VALUES (1)").await;
    node.command("restore --to empty --no-cutover --force").await;

    // The repository fails just when the primary stops.
    let archive = cluster.dir().join("repository/archive");
    let script = node.dir.join("before-stop");
    std::fs::write(&script, format!("mv {0} {0}.away", archive.display())).unwrap();
    run(&cluster, primary, 1, &["restore", "cutover", "--force"]).await;
    std::fs::write(&script, "").unwrap();
    std::fs::rename(archive.with_extension("away"), &archive).unwrap();
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    let output = run(&cluster, primary, 1, &["procedure", "watch"]).await;
    assert!(
        output.contains("did not complete") && !output.contains("made again"),
        "{output}"
    );
    expect_everywhere(&cluster, ROWS, "1").await;

    // It is canceled while the shutdown is slow.
    let writer = node
        .postgres
        .processes()
        .into_iter()
        .find(|process| process.title().contains("walwriter"))
        .unwrap();
    std::fs::write(&script, format!("kill -STOP {}", writer.pid)).unwrap();
    let listed: serde_json::Value =
        serde_json::from_str(&cluster.get_latest(primary, "/procedures").await).unwrap();
    let all = listed["procedures"].as_array().unwrap();
    let id = &all.iter().find(|it| it["kind"] == "restore").unwrap()["id"];
    let logged = node.log().len();
    tokio::join!(
        run(&cluster, primary, 1, &["restore", "cutover", "--force"]),
        async {
            let is_stopping = async || {
                node.log_since(logged)
                    .contains("stopping PostgreSQL for the cutover")
            };
            cluster.until("the shutdown", RETURN_S, is_stopping).await;
            node.rest
                .request("DELETE", &format!("/procedures/{id}"), "")
                .await;
        }
    );
    cluster
        .until("the end of the old server", RETURN_S, async || {
            !processes::is_alive(writer.pid)
        })
        .await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    expect_everywhere(&cluster, ROWS, "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_right_after_a_failover_waits_for_the_first_checkpoint() {
    if plain::major() >= 19 {
        matriarch_chaos::skipped!("from PostgreSQL 19 on, a promotion waits for a suspended checkpointer");
        return;
    }
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    cluster.use_repository(None);
    let old = start(&mut cluster).await;
    // The daemon would otherwise resume the checkpointer, which stands in for a long checkpoint.
    cluster.configure(old, r#"{"primary_hang_timeout": 0}"#).await;
    let standbys = cluster.others(old).into_iter();
    let checkpointers: Vec<_> = standbys
        .flat_map(|standby| cluster.nodes[standby].postgres.processes())
        .filter(|process| process.title().contains("checkpointer"))
        .map(|process| process.pid)
        .collect();
    checkpointers.iter().copied().for_each(processes::freeze);
    cluster.nodes[old].kill_all();
    let new = &cluster.nodes[cluster.await_primary(FAILOVER_S, |node| node != old).await];

    tokio::join!(cluster.take_backup(), async {
        let waiting = "SELECT count(*) > 1 FROM pg_stat_activity WHERE wait_event = 'CheckpointStart'";
        let both_wait = async || new.postgres.sql(waiting).await.is_ok_and(|answer| answer == "t");
        cluster
            .until(
                "the promotion and the backup wait for a checkpoint",
                RETURN_S,
                both_wait,
            )
            .await;
        checkpointers.into_iter().for_each(processes::thaw);
    });
    for node in &cluster.nodes {
        assert!(!node.log().contains("the backup failed"), "{}", node.log_tail(40));
    }
}

const COUNT: &str = "SELECT count(*) FROM t";
const ENABLE: &str = "ALTER SUBSCRIPTION feed ENABLE";
const IS_ENABLED: &str = "SELECT subenabled FROM pg_subscription";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about two minutes: make test-long"]
async fn a_cluster_on_several_volumes_is_restored_and_rolled_back() {
    if !matriarch_chaos::plain::has_pgbackrest() {
        return;
    }
    let addresses = Addresses::take(3);
    let options = Options::synchronous("quorum").with("synchronous_mode_strict: true");
    let is_spread = nix::unistd::Uid::effective().is_root();
    if !is_spread {
        matriarch_chaos::skipped!("mounts need root");
    }
    let mut cluster = if is_spread {
        crate::external_dirs::with_volumes(&addresses, options)
    } else {
        TestCluster::new(3, options)
    };
    cluster.use_repository(None);
    let first = start(&mut cluster).await;
    let space = if is_spread { "fast" } else { "pg_default" };
    if is_spread {
        cluster
            .sql(&format!(
                "CREATE TABLESPACE fast LOCATION '{}/fast'",
                cluster.dir().display()
            ))
            .await;
    }
    cluster
        .sql(&format!(
            "CREATE EXTENSION amcheck; CREATE TABLE t (id int PRIMARY KEY) TABLESPACE {space}; CREATE TABLE u AS SELECT 1 AS id"
        ))
        .await;
    cluster.sql("INSERT INTO t SELECT generate_series(1, 1000)").await;
    cluster
        .sql(
            "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION feed WITH (connect = false)",
        )
        .await;
    cluster.sql(ENABLE).await;
    cluster.take_backup().await;
    cluster.sql("INSERT INTO t VALUES (1001); ALTER ROLE replicator PASSWORD 'an-old-one' VALID UNTIL '2020-01-01'",
    )
    .await;
    cluster.sql("DELETE FROM t WHERE id > 500").await;
    cluster
        .sql(&format!(
            "ALTER ROLE replicator PASSWORD '{PASSWORD}' VALID UNTIL 'infinity'"
        ))
        .await;
    cluster.sql("DROP TABLE u").await;
    // The target is on an earlier timeline, and the copy is inside a mount point.
    cluster.switch_over(first, if first == 2 { 0 } else { 2 }).await;
    cluster.await_converged(RETURN_S).await;
    cluster.sql("TRUNCATE t").await;
    cluster.sql("INSERT INTO t VALUES (7)").await;
    run(&cluster, 0, 0, &["edit-config", "--force", "-p", "work_mem=7MB"]).await;
    find(&cluster, "DROP TABLE", " u in database postgres").await;
    find(&cluster, "TRUNCATE", "t in database postgres").await;
    let target = find(&cluster, "DELETE of 501 rows", "t in database postgres").await;
    await_idle(&cluster, 0).await;

    // Without an answer nothing is replaced. A change of the primary voids the copy.
    let output = run(&cluster, 0, 1, &["restore", "--to", &target, "--member", "node3"]).await;
    assert!(output.contains("EVERY commit"), "{output}");
    assert_eq!(
        (query_copy(&output, COUNT).await, cluster.sql(COUNT).await),
        ("1001".into(), "1".into())
    );
    let primary = cluster.await_converged(RETURN_S).await;
    cluster.switch_over(primary, 1 - primary % 2).await;
    cluster
        .until("the copy is made again", RETURN_S, async || {
            let status = run(&cluster, 0, 0, &["restore", "status"]).await;
            status.contains("phase ready") && status.contains("made again")
        })
        .await;
    run(&cluster, 0, 0, &["restore", "cutover", "--force"]).await;
    expect_everywhere(
        &cluster,
        "SELECT count(*) || current_setting('work_mem') FROM t, u",
        "10017MB",
    )
    .await;
    assert_eq!(cluster.primary().await, Some(2));
    assert_eq!(cluster.sql(IS_ENABLED).await, "f");
    for node in &cluster.nodes[..2] {
        assert!(
            node.log().contains("rewinding:") && !node.log().contains("rewind failed"),
            "{}",
            node.log()
        );
    }
    cluster.sql("INSERT INTO t VALUES (0)").await;
    cluster.take_backup().await;
    // The end of a backup is known to the second.
    cluster.sql("SELECT pg_sleep(1)").await;
    let restored_at = cluster.sql("SELECT now()::text FROM pg_sleep(1)").await;

    run(&cluster, 0, 0, &["restore", "rollback", "--force"]).await;
    expect_everywhere(&cluster, "SELECT sum(id) FROM t", "7").await;
    assert_eq!(cluster.sql(IS_ENABLED).await, "f");
    cluster.sql(ENABLE).await;

    let rolled_back_at = cluster.sql("SELECT now()::text").await;

    // The timeline that the rollback has given up can be restored.
    await_idle(&cluster, 0).await;
    run(
        &cluster,
        0,
        0,
        &["restore", "--to", &restored_at, "--in-place", "--force"],
    )
    .await;
    expect_everywhere(&cluster, COUNT, "1002").await;
    run(&cluster, 0, 0, &["restore", "finish", "--force"]).await;
    await_healthy(&cluster, 0).await;
    for dir in cluster.nodes.iter().flat_map(|node| {
        ["", "disk", "disk/pgsql_tmp.matriarch", "fast", "wal"].map(|name| node.dir.join(name))
    }) {
        assert!(
            !dir.exists() || entries(&dir, |name| name.contains("matriarch-copy.")).is_empty(),
            "{}",
            dir.display()
        );
    }

    let standby = cluster.others(cluster.await_converged(RETURN_S).await)[0];
    cluster.sql("ALTER SYSTEM SET temp_buffers = '11MB'").await;
    // An open file keeps its inode from being used for another.
    let mut table_files = Vec::new();
    for table in [
        "'pg_proc'",
        "(SELECT min(oid) FROM pg_class WHERE reltablespace NOT IN (0, 1664) AND relkind = 'r')",
    ] {
        let path = cluster
            .sql(&format!("SELECT pg_relation_filepath({table})"))
            .await;
        let path = cluster.nodes[standby].data_dir().join(path);
        table_files.push((std::fs::File::open(&path).unwrap(), path));
    }
    let before = cluster.nodes[standby].log().len();
    run(
        &cluster,
        standby,
        0,
        &[
            "reinit",
            &cluster.patroni_field(standby, "/patroni/scope").await,
            &cluster.nodes[standby].name,
            "--force",
        ],
    )
    .await;
    cluster
        .until("a clone", RETURN_S, async || {
            cluster.nodes[standby]
                .log_since(before)
                .contains("restored the data from the backup repository")
        })
        .await;
    expect_everywhere(&cluster, COUNT, "1002").await;
    for (file, path) in &table_files {
        assert!(is_same_file(file, path), "{} was not reused", path.display());
    }
    assert_eq!(
        cluster.nodes[standby]
            .postgres
            .sql("SHOW temp_buffers")
            .await
            .as_deref(),
        Ok("11MB")
    );
    assert_eq!(
        cluster.nodes[standby]
            .log_since(before)
            .matches("copying the data from")
            .count(),
        1
    );

    // pgBackRest and PostgreSQL alone reach the present.
    cluster.sql("INSERT INTO t VALUES (-1)").await;
    let segment = cluster.sql(crate::SWITCH_SEGMENT).await;
    cluster
        .until("the archiver", RETURN_S, async || {
            cluster
                .sql("SELECT last_archived_wal FROM pg_stat_archiver")
                .await
                >= segment
        })
        .await;
    assert_eq!(restore_plainly(&cluster), "1003");

    // A new cluster gets the data that was in production at its target, although a restore has given that up.
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    let mut single = TestCluster::new(1, Options::long_lease());
    single.use_repository(Some(&copy_repository(&cluster)));
    single.edit_files(|text| {
        text.replace(
            "bootstrap:\n",
            &format!("bootstrap:\n  from_backup: '{rolled_back_at}'\n"),
        )
    });
    single.nodes[0].start();
    let has_rows = async || single.nodes[0].postgres.sql("SELECT sum(id) FROM t").await.ok();
    assert_eq!(single.find("the restored server", STARTUP_S, has_rows).await, "7");
    assert_eq!(single.nodes[0].postgres.sql(IS_ENABLED).await.as_deref(), Ok("f"));

    // Its own history does not show which timeline was in production at an earlier time.
    single
        .until("the cluster is created", STARTUP_S, async || {
            single.get_latest(0, "/config").await.contains("backup_suspended")
        })
        .await;
    // The lost cluster was strict, which a single node suspends.
    single.await_primary(STARTUP_S, |_| true).await;
    run(&single, 0, 0, &["backup", "resume", "--force"]).await;
    let has_backup = async || {
        run(&single, 0, 0, &["procedure", "list"])
            .await
            .contains("restore-test")
    };
    single.until("a backup and its test", RETURN_S, has_backup).await;
    let output = run(&single, 0, 1, &["restore", "--to", &restored_at, "--side-copy"]).await;
    assert!(output.contains("select one with --timeline"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_worker_of_a_restore_survives_the_daemon() {
    if !matriarch_chaos::plain::has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    cluster.use_repository(None);
    cluster.nodes[0].start();
    let file = cluster.nodes[0].file().display().to_string();
    let is_tested = async || {
        matriarch(&["-c", &file, "procedure", "list"])
            .await
            .1
            .contains("restore-test")
    };
    cluster.until("a restore test", STARTUP_S, is_tested).await;
    await_idle(&cluster, 0).await;
    cluster
        .sql("CREATE TABLE t AS SELECT generate_series(1, 1000)")
        .await;
    cluster.sql("DROP TABLE t").await;
    // No target brings this one back.
    cluster
        .sql("CREATE TABLE brief AS SELECT 1; DROP TABLE brief")
        .await;
    let target = find(&cluster, "DROP TABLE", " t in").await;
    let found = run(&cluster, 0, 0, &["restore", "find"]).await;

    // The worker waits in this pipe as it would for slow storage.
    let backup = entries(&cluster.dir().join("repository/backup/main"), |name| {
        name.ends_with('F')
    })
    .remove(0);
    let (bundle, aside) = (backup.join("bundle/1"), cluster.dir().join("bundle"));
    std::fs::rename(&bundle, &aside).unwrap();
    nix::unistd::mkfifo(&bundle, nix::sys::stat::Mode::all()).unwrap();
    let restore = ["-c", &file, "restore", "--to", &target, "--no-cutover"];
    let mut writing = std::fs::File::options();
    writing.write(true).custom_flags(nix::libc::O_NONBLOCK);
    let _pipe = tokio::select! {
        ended = matriarch(&restore) => panic!("{ended:?}"),
        pipe = cluster.find("a reader", RETURN_S, async || writing.open(&bundle).ok()) => pipe,
    };
    let worker = processes::of(cluster.dir())
        .into_iter()
        .find(|process| process.title().ends_with("restore:local"));
    cluster.nodes[0].kill_daemon();
    processes::wait_dead(worker.unwrap().pid);

    std::fs::rename(&aside, &bundle).unwrap();
    cluster.nodes[0].start();
    let is_ready = async || {
        let (_, status) = cluster.nodes[0].try_command("restore status").await;
        status.contains("phase ready") && cluster.is_converged().await
    };
    cluster.until("the copy is ready", RETURN_S, is_ready).await;
    run(&cluster, 0, 0, &["restore", "cutover", "--force"]).await;
    assert_eq!(cluster.sql(COUNT).await, "1000");
    assert_eq!(found.matches("DROP").count(), 1, "{found}");

    // Nor does a failed copy leave anything in the location of a tablespace.
    let place = cluster.dir().join("space");
    std::fs::create_dir(&place).unwrap();
    matriarch_chaos::cluster::chown_to_postgres(&place);
    cluster
        .sql(&format!("CREATE TABLESPACE s LOCATION '{}'", place.display()))
        .await;
    cluster.sql("DROP TABLESPACE s").await;
    let output = run(&cluster, 0, 1, &["restore", "--to", "latest", "--side-copy"]).await;
    assert!(
        output.contains("a tablespace was created") && entries(&place, |_| true).is_empty(),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_rejoin_after_a_restore_to_a_prepared_transaction() {
    if !matriarch_chaos::plain::has_pgbackrest() {
        return;
    }
    let mut options = Options::long_lease();
    options.shared_parameters.push("max_prepared_transactions: 2");
    let mut cluster = TestCluster::new(3, options);
    cluster.use_repository(None);
    let primary = start(&mut cluster).await;
    // Without a schedule, no backup follows the restore.
    cluster.edit_files(|text| text.replace("  interval: 1000d", "  interval: 0"));
    for node in &cluster.nodes {
        node.rest.request("POST", "/reload", "").await;
    }

    // No standby is overwritten for a time behind a gap.
    let lost = cluster
        .sql(
            "SELECT pg_walfile_name(pg_switch_wal()) FROM txid_current(), pg_sleep(1), pg_create_restore_point('lost')",
        )
        .await;
    let behind = cluster.sql("SELECT now()::text").await;
    cluster.take_backup().await;
    let archive = cluster.dir().join(format!(
        "repository/archive/main/{}-1/{}",
        plain::major(),
        &lost[..16]
    ));
    std::fs::remove_file(entries(&archive, |name| name.starts_with(&lost)).remove(0)).unwrap();
    await_idle(&cluster, primary).await;
    let output = run(
        &cluster,
        0,
        1,
        &["restore", "--to", &behind, "--in-place", "--force"],
    )
    .await;
    assert!(
        output.contains(&lost) && !output.contains("was overwritten"),
        "{output}"
    );

    cluster
        .sql("CREATE EXTENSION amcheck; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
        .await;
    cluster
        .sql("BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'p'")
        .await;
    cluster.sql("SELECT pg_create_restore_point('prepared')").await;
    cluster.sql("COMMIT PREPARED 'p'").await;
    run(&cluster, 0, 0, &["restore", "--to", "prepared", "--force"]).await;
    expect_everywhere(&cluster, COUNT, "1").await;
    let standby = &cluster.nodes[cluster.others(primary)[0]];
    let scope = cluster.patroni_field(0, "/patroni/scope").await;
    let before = standby.log().len();
    run(&cluster, 0, 0, &["reinit", &scope, &standby.name, "--force"]).await;
    let has_joined = async || {
        standby
            .log_since(before)
            .split_once("copying the data")
            .is_some_and(|(_, rest)| rest.contains("started streaming"))
    };
    cluster.until("the new replica", RETURN_S, has_joined).await;
    expect_everywhere(&cluster, COUNT, "1").await;

    // In place, nothing is given up that the archive lists but cannot return.
    run(&cluster, 0, 0, &["restore", "finish", "--force"]).await;
    run(
        &cluster,
        0,
        0,
        &[
            "restore",
            "--to",
            "latest",
            "--in-place",
            "--no-cutover",
            "--force",
        ],
    )
    .await;
    let newest = entries(archive.parent().unwrap(), |name| {
        name.len() == 16 && !name.contains('.')
    })
    .pop()
    .unwrap();
    std::fs::write(entries(&newest, |name| name.ends_with(".zst")).remove(0), "").unwrap();
    let output = run(&cluster, 0, 1, &["restore", "cutover", "--force"]).await;
    assert!(output.contains("could not be recovered afterwards"), "{output}");
}

/// Restores the oldest backup that has the table to the latest timeline, and counts the rows.
fn restore_plainly(cluster: &TestCluster) -> String {
    let dir = cluster.dir().join("plain");
    let backups = cluster.dir().join("repository/backup/main");
    let label = entries(&backups, |name| name.ends_with('I')).remove(0);
    plain::restore(
        &cluster.nodes[0],
        &dir,
        &[&format!("--set={}", label.file_name().unwrap().display())],
    );
    let host = dir.display().to_string();
    let rows = plain::run("psql", &["-h", &host, "-U", "postgres", "-XAtc", COUNT]);
    plain::stop(&dir);
    rows.trim().to_owned()
}

fn is_same_file(file: &std::fs::File, path: &std::path::Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    file.metadata().unwrap().ino() == path.metadata().unwrap().ino()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_clone_is_resumed_and_its_damage_is_repaired() {
    if !matriarch_chaos::plain::has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    cluster.use_repository(None);
    let primary = start(&mut cluster).await;
    cluster
        .sql("CREATE EXTENSION amcheck; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 1000)")
        .await;
    run(&cluster, primary, 0, &["backup", "now", "--full"]).await;
    let standby = cluster.others(primary)[0];
    let [intact, damaged] = [
        cluster.sql("SELECT pg_relation_filepath('pg_proc')").await,
        cluster.sql("SELECT pg_relation_filepath('t')").await,
    ];
    let node = &mut cluster.nodes[standby];
    node.terminate();
    node.await_exit().await;
    let (data, before) = (node.data_dir(), node.log().len());
    let file = std::fs::File::open(data.join(&intact)).unwrap();
    let length = std::fs::read(data.join(&damaged)).unwrap().len();
    std::fs::write(data.join(&damaged), vec![0; length]).unwrap();
    std::fs::remove_file(data.join("global/pg_control")).unwrap();
    std::fs::remove_file(data.join("PG_VERSION")).unwrap();
    std::fs::rename(&data, data.with_added_extension("matriarch-new")).unwrap();
    node.start();
    cluster.await_streaming(standby, RETURN_S).await;
    expect_everywhere(&cluster, "SELECT count(*) FROM t", "1000").await;
    let log = cluster.nodes[standby].log_since(before);
    assert!(is_same_file(&file, &data.join(&intact)), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_cluster_is_created_again_from_an_encrypted_s3_repository() {
    if !matriarch_chaos::plain::has_pgbackrest() {
        return;
    }
    let Some(program) = s3::program() else {
        return matriarch_chaos::skipped!("SeaweedFS is not installed");
    };
    let mut lost = TestCluster::new(3, Options::synchronous("quorum"));
    let server = S3Server::start(&program, &lost).await;
    let location = format!("{}  passphrase: {PASSPHRASE}\n", server.settings);
    lost.use_repository(Some(&location));
    let first = start(&mut lost).await;
    lost.sql("CREATE EXTENSION amcheck; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 1000)").await;
    run(&lost, first, 0, &["edit-config", "--force", "-p", "work_mem=7MB"]).await;

    // No failover waits for the repository.
    server.hang(true);
    lost.nodes[first].kill_all();
    let primary = lost.await_primary(FAILOVER_S, |node| node != first).await;
    lost.sql("INSERT INTO t VALUES (0)").await;
    server.hang(false);
    lost.nodes[first].start();
    await_healthy(&lost, primary).await;
    run(&lost, primary, 0, &["restore", "--to", "latest", "--side-copy"]).await;
    lost.nodes.iter_mut().for_each(Node::kill_all);

    let mut cluster = TestCluster::new(3, Options::long_lease());
    cluster.use_repository(Some(&location));
    cluster.edit_files(|text| {
        text.replace("bootstrap:\n", "bootstrap:\n  from_backup: latest\n")
            .replace(PASSPHRASE, "a-wrong-one")
    });
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster
        .until("an error", RETURN_S, async || {
            cluster
                .nodes
                .iter()
                .all(|node| node.log().contains("could not decrypt"))
        })
        .await;
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    cluster.edit_files(|text| text.replace("a-wrong-one", PASSPHRASE));
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    expect_everywhere(
        &cluster,
        "SELECT count(*) || current_setting('work_mem') FROM t",
        "10017MB",
    )
    .await;
    assert!(cluster.get_latest(primary, "/config").await.contains("quorum"));
    for node in cluster.others(primary) {
        let log = cluster.nodes[node].log();
        assert!(
            log.contains("restored the data from the backup repository")
                && log.matches("copying the data from").count() == 1,
            "{log}"
        );
    }

    await_condition(&cluster, primary, 2, Code::BackupSuspended).await;
    run(&cluster, primary, 1, &["backup", "now"]).await;
    assert_eq!(cluster.sql("SHOW archive_command").await, "/bin/true");
    run(&cluster, primary, 1, &["backup", "resume"]).await;
    assert_eq!(
        cluster.nodes[primary]
            .rest
            .request("PUT", "/config", r#"{"ttl": 6}"#)
            .await
            .0,
        412
    );
    // The history files of both timelines were not archived.
    cluster.switch_over(primary, cluster.others(primary)[0]).await;
    let primary = cluster.await_converged(RETURN_S).await;
    run(&cluster, primary, 0, &["backup", "resume", "--force"]).await;
    let has_backup = async || {
        run(&cluster, primary, 0, &["procedure", "list"])
            .await
            .contains("restore-test")
    };
    cluster.until("a backup and its test", RETURN_S, has_backup).await;
    await_healthy(&cluster, primary).await;
    await_idle(&cluster, primary).await;
    cluster.sql("INSERT INTO t VALUES (-1)").await;
    let output = run(
        &cluster,
        primary,
        0,
        &["restore", "--to", "latest", "--side-copy"],
    )
    .await;
    assert_eq!(query_copy(&output, COUNT).await, "1002");
    for log in lost.nodes.iter().chain(&cluster.nodes).map(Node::log) {
        assert!(!log.contains(PASSPHRASE) && !log.contains(s3::SECRET_KEY));
    }
}

/// The phase of the restore of the cluster, as a node that answers shows it; empty if none is running.
async fn phase(cluster: &TestCluster) -> Option<String> {
    for node in &cluster.nodes {
        let Some((200, body)) = node.rest.get_latest("/procedures").await else {
            continue;
        };
        let all: serde_json::Value = serde_json::from_str(&body).unwrap();
        let mut running = all["procedures"].as_array()?.iter().filter(|one| {
            one["kind"] == "restore" && (one["state"] == "running" || one["state"] == "waiting")
        });
        return Some(
            running
                .next()
                .map_or("", |one| one["phase"].as_str().unwrap())
                .to_owned(),
        );
    }
    None
}

/// Part of `make test-long`. `RESTORE_MODE=--in-place` tests that mode.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about ten minutes"]
async fn every_node_is_killed_in_every_phase() {
    const PHASES: [&str; 8] = [
        "archive", "prepare", "ready", "seal", "cutover", "exchange", "serving", "cleanup",
    ];
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    cluster.use_repository(None);
    start(&mut cluster).await;
    cluster
        .sql("CREATE EXTENSION amcheck; CREATE TABLE t (id serial PRIMARY KEY)")
        .await;
    let file = cluster.dir().join("operator.yml");
    let mode = std::env::var("RESTORE_MODE").ok();
    // A command that names a file of a node would be killed with it.
    std::fs::copy(cluster.nodes[0].file(), &file).unwrap();
    let rounds = PHASES
        .into_iter()
        .flat_map(|phase| (0..3).map(move |role| (phase, role)));
    for (round, (wanted, role)) in rounds.enumerate() {
        cluster.sql("INSERT INTO t DEFAULT VALUES").await;
        let restored = cluster.sql(COUNT).await;
        let target = cluster.sql("SELECT pg_current_wal_insert_lsn()").await;
        cluster.sql("INSERT INTO t DEFAULT VALUES").await;
        let former = cluster.sql(COUNT).await;
        let rolls_back = round % 2 == 1;
        let victim = (cluster.await_converged(RETURN_S).await + role) % 3;
        // A killed node may abort the restore by design. The operator then repeats the request, which is not a retry of a failed check.
        let mut is_killed = false;
        let mut is_cut_over = false;
        let began = boot_ns();
        let mut command: Option<tokio::task::JoinHandle<(i32, String)>> = None;
        loop {
            assert!(
                boot_ns() - began < 5 * RETURN_S * 1_000_000_000,
                "{wanted}, role {role}: {}",
                cluster.diagnostics().await
            );
            let Some(now) = phase(&cluster).await else {
                continue;
            };
            is_cut_over |= matches!(now.as_str(), "exchange" | "serving");
            // In odd rounds the fault comes during the rollback.
            if now == wanted && !is_killed && (!rolls_back || is_cut_over) {
                cluster.nodes[victim].kill_all();
                cluster.nodes[victim].start();
                is_killed = true;
            }
            if command.as_ref().is_none_or(tokio::task::JoinHandle::is_finished) {
                let words: Vec<&str> = match now.as_str() {
                    "" if is_cut_over => break,
                    "" => ["--to", &target]
                        .into_iter()
                        .chain(mode.as_deref())
                        .chain(["--no-cutover"])
                        .collect(),
                    "ready" | "serving" if is_cut_over && rolls_back => vec!["rollback"],
                    "ready" => vec!["cutover"],
                    "serving" => vec!["finish"],
                    _ => vec!["status"],
                };
                let words: Vec<String> = ["-c", file.to_str().unwrap(), "restore"]
                    .into_iter()
                    .chain(words)
                    .chain(["--force"])
                    .map(str::to_owned)
                    .collect();
                command = Some(tokio::spawn(async move {
                    matriarch(&words.iter().map(String::as_str).collect::<Vec<_>>()).await
                }));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        eprintln!(
            "{wanted}, role {role}, rollback {rolls_back}: killed {is_killed}, {} s",
            (boot_ns() - began) / 1_000_000_000
        );
        assert!(is_killed || rolls_back, "{wanted} was not seen");
        expect_everywhere(&cluster, COUNT, if rolls_back { &former } else { &restored }).await;
    }
    await_healthy(&cluster, 0).await;
}

/// Part of `make test-long`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about five minutes"]
async fn random_moments_have_exactly_the_rows_committed_by_then() {
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    cluster.use_repository(None);
    start(&mut cluster).await;
    writer::prepare(&cluster).await;
    let client = Writer::start_paced(&cluster, Duration::from_millis(2));
    let now = || (boot_ns(), jiff::Timestamp::now());
    // Each period has its first and last moment, and the interval whose commits the restore before it has given up.
    let mut periods = Vec::new();
    let mut given_up = 0..0;
    let mut target = now();
    let mut replaced = 0;
    for step in 0..6 {
        client.await_writes(&cluster, 30, FAILOVER_S).await;
        let from = now();
        client.await_writes(&cluster, 300, FAILOVER_S).await;
        let primary = cluster.await_converged(RETURN_S).await;
        match step {
            1 => target = now(),
            3 => {
                periods.push((from, now().0, given_up.clone()));
                replaced = cluster.patroni_field(primary, "/timeline").await.parse().unwrap();
                await_idle(&cluster, 0).await;
                run(
                    &cluster,
                    0,
                    0,
                    &["restore", "--to", &target.1.to_string(), "--force"],
                )
                .await;
                given_up = target.0..u64::MAX;
                cluster.await_converged(RETURN_S).await;
                run(&cluster, 0, 0, &["restore", "finish", "--force"]).await;
                continue;
            }
            _ => {}
        }
        cluster.nodes[primary].kill_all();
        cluster.await_primary(FAILOVER_S, |node| node != primary).await;
        cluster.nodes[primary].start();
        cluster.await_converged(RETURN_S).await;
        periods.push((from, now().0, given_up.clone()));
    }
    client.await_writes(&cluster, 30, FAILOVER_S).await;
    let writes = client.stop().await;
    let cutover = writes
        .iter()
        .find(|write| matches!(write.outcome, writer::Outcome::Acked { timeline } if timeline > replaced))
        .unwrap()
        .sent;
    await_healthy(&cluster, 0).await;
    for trial in 0..20 {
        let ((from, time), until, given_up) = &periods[trial % periods.len()];
        let offset =
            u64::from(jiff::Timestamp::now().subsec_nanosecond().unsigned_abs()) * 7_919 % (until - from);
        let at = from + offset;
        let time = *time + Duration::from_nanos(offset);
        await_idle(&cluster, 0).await;
        let output = run(
            &cluster,
            0,
            0,
            &["restore", "--to", &time.to_string(), "--side-copy"],
        )
        .await;
        let rows = query_copy(&output, "SELECT seq FROM writer_rows").await;
        let rows: BTreeSet<i64> = rows.lines().map(|line| line.parse().unwrap()).collect();
        let end = |write: &Write| {
            if write.sent < cutover && given_up.end > 0 {
                given_up.start
            } else {
                at
            }
        };
        // The two clocks are read one after the other.
        const SLACK_NS: u64 = 200_000;
        let missing = writes.iter().find(|write| {
            write.is_acked() && write.ended + SLACK_NS < end(write) && !rows.contains(&write.seq)
        });
        let extra = writes
            .iter()
            .find(|write| write.sent > end(write) + SLACK_NS && rows.contains(&write.seq));
        assert!(
            missing.is_none() && extra.is_none(),
            "at {time}: missing {missing:?}, extra {extra:?}"
        );
        eprintln!("{time}: {} rows", rows.len());
        run(&cluster, 0, 0, &["restore", "finish"]).await;
    }
}
