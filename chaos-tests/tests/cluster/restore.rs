//! The section `backup:` with pgBackRest: scheduled backups, restore tests and side copies, across a failover.

use crate::health::{await_condition, await_healthy};
use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::{Options, TestCluster};
use matriarch_core::cluster::Code;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};

pub const PASSPHRASE: &str = "repository-passphrase";

/// Runs a command with the file of this node, checks its exit code, and returns its output.
pub async fn run(cluster: &TestCluster, node: usize, exit: i32, words: &[&str]) -> String {
    let file = cluster.nodes[node].file().display().to_string();
    let (code, text) = matriarch(&[&["-c", &file], words].concat()).await;
    assert_eq!(code, exit, "{words:?}: {text}");
    text
}

/// Runs a statement on the side copy, with the options that `restore` has printed.
pub async fn query_copy(output: &str, sql: &str) -> String {
    let options = output
        .lines()
        .find_map(|line| line.split_once(": psql "))
        .unwrap()
        .1;
    let mut psql = tokio::process::Command::new(matriarch_chaos::plain::bin_dir().join("psql"));
    let output = psql
        .args(options.split(' '))
        .args(["-XAtc", sql])
        .env("PGOPTIONS", "-c lock_timeout=60s")
        .output()
        .await
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat())
        .unwrap()
        .trim()
        .to_owned()
}

pub async fn await_idle(cluster: &TestCluster, node: usize) {
    let is_idle = async || {
        !run(cluster, node, 0, &["procedure", "list"])
            .await
            .contains("running")
    };
    cluster.until("no procedure runs", RETURN_S, is_idle).await;
}

pub fn entries(dir: &Path, matches: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let all = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = all
        .filter(|path| matches(path.file_name().unwrap().to_str().unwrap()))
        .collect();
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_taken_tested_and_restored_across_a_failover() {
    if !matriarch_chaos::plain::has_pgbackrest() {
        return;
    }
    let mut options = Options::synchronous("quorum");
    options.shared_parameters = vec!["max_prepared_transactions: 2"];
    let mut cluster = TestCluster::new(3, options);
    let repository = cluster.dir().join("repository");
    let more = format!("  passphrase: {PASSPHRASE}\n  retention_full: 1\n  options: {{job-retry: 0}}\n");
    cluster.use_repository(Some(&format!("  repository: {}\n{more}", repository.display())));
    for node in &mut cluster.nodes {
        node.environment.push(("TZ", "<+14>-14".into()));
        node.start();
    }
    let first = cluster.await_converged(RETURN_S).await;
    // Health requires the first backup and its test.
    await_healthy(&cluster, first).await;
    assert!(run(&cluster, first, 0, &["status"]).await.contains("last passed"));
    // A label in local time would make pgBackRest refuse the backups of a node that is further west.
    let label = entries(&repository.join("backup/main"), |name| name.ends_with('F')).remove(0);
    let soon = matriarch_base::clock::timestamp(matriarch_base::clock::wall_ms() + 60_000);
    assert!(
        label < label.with_file_name(soon.strftime("%Y%m%d-%H%M%S").to_string()),
        "{label:?}"
    );

    let old = &cluster.nodes[first].postgres;
    // What the owner of a database may set does not prevent its test.
    for sql in [
        "CREATE ROLE app",
        "CREATE DATABASE app OWNER app ALLOW_CONNECTIONS false",
        "SET ROLE app; ALTER DATABASE app SET role = app",
    ] {
        old.sql(sql).await.unwrap();
    }
    await_idle(&cluster, first).await;
    run(&cluster, first, 0, &["backup", "verify"]).await;

    old.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 1000)")
        .await
        .unwrap();
    old.sql("SELECT pg_create_restore_point('loaded')").await.unwrap();
    old.sql("INSERT INTO t VALUES (1001)").await.unwrap();
    // The old primary gets WAL that no standby has, and is rewound.
    let receivers = cluster
        .others(first)
        .into_iter()
        .map(|node| (node, cluster.nodes[node].postgres.freeze_receiver()));
    let receivers: Vec<_> = receivers.collect();
    old.sql("SET synchronous_commit = local; INSERT INTO t VALUES (0)")
        .await
        .unwrap();
    cluster.nodes[first].kill_all();
    for (node, pid) in receivers {
        cluster.nodes[node].postgres.discard_receiver(pid);
    }
    let primary = cluster.await_primary(FAILOVER_S, |node| node != first).await;
    cluster.nodes[first].start();
    cluster.await_converged(RETURN_S).await;
    assert!(cluster.nodes[first].log().contains("rewind"));
    let new = &cluster.nodes[primary].postgres;
    new.sql("INSERT INTO t VALUES (1002)").await.unwrap();
    new.sql("BEGIN; TRUNCATE t; PREPARE TRANSACTION 'open'")
        .await
        .unwrap();
    let time = new.sql("SELECT now()::text").await.unwrap();
    // It removes the files before its commit.
    new.sql("DROP DATABASE app").await.unwrap();
    new.sql("COMMIT PREPARED 'open'").await.unwrap();

    for (target, rows) in [("loaded", "1000"), (&time, "1002")] {
        let output = run(&cluster, primary, 0, &["restore", "--to", target, "--side-copy"]).await;
        assert_eq!(query_copy(&output, "SELECT count(*) FROM t").await, rows);
        assert_eq!(
            query_copy(
                &output,
                "SELECT datconnlimit FROM pg_database WHERE datname = 'app'"
            )
            .await,
            "-1"
        );
        assert!(query_copy(&output, "DELETE FROM t").await.contains("read-only"));
        run(&cluster, primary, 0, &["restore", "finish"]).await;
    }
    let archive = entries(&repository.join("archive/main"), |name| name.ends_with("-1")).remove(0);
    assert_eq!(
        entries(&archive, |name| name.ends_with(".history")).len(),
        1,
        "a copy has archived its timeline"
    );
    let output = run(&cluster, primary, 0, &["restore", "--to", &time, "--side-copy"]).await;
    let copies = cluster
        .nodes
        .iter()
        .flat_map(|node| entries(&node.dir, |name| name.starts_with("matriarch-copy.")));
    let lock = std::fs::read_to_string(copies.last().unwrap().join("data/postmaster.pid")).unwrap();
    kill(
        Pid::from_raw(lock.lines().next().unwrap().parse().unwrap()),
        Signal::SIGKILL,
    )
    .unwrap();
    cluster
        .assert_eventually("the side copy runs again", RETURN_S, async || {
            query_copy(&output, "SELECT count(*) FROM t").await == "1002"
        })
        .await;
    // It is removed even if its node no longer has the section.
    let files: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| (node.file(), std::fs::read_to_string(node.file()).unwrap()))
        .collect();
    let standbys = cluster.others(primary);
    let reload = async |edit: fn(&str) -> String| {
        for node in &standbys {
            std::fs::write(&files[*node].0, edit(&files[*node].1)).unwrap();
            run(
                &cluster,
                *node,
                0,
                &["reload", &cluster.nodes[*node].name, "--force"],
            )
            .await;
        }
    };
    reload(|text| {
        text[..text.find("backup:").unwrap()].to_owned() + &text[text.find("bootstrap:").unwrap()..]
    })
    .await;
    run(&cluster, primary, 0, &["restore", "finish"]).await;
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| entries(&node.dir, |name| name.starts_with("matriarch-copy.")).is_empty())
    );
    reload(str::to_owned).await;
    await_healthy(&cluster, primary).await;
    for (target, error) in [
        ("2020-01-01 00:00Z", "before the end of the oldest"),
        ("2099-01-01 00:00Z", "in the future"),
        ("misspelled", "is not in the archived WAL"),
    ] {
        let output = run(&cluster, primary, 1, &["restore", "--to", target, "--side-copy"]).await;
        assert!(output.contains(error), "{output}");
    }

    new.sql("ALTER SYSTEM SET archive_command = 'exit 0'")
        .await
        .unwrap();
    new.sql("SELECT pg_reload_conf()").await.unwrap();
    await_condition(&cluster, primary, 2, Code::RepositoryUnusable).await;
    new.sql("ALTER SYSTEM RESET archive_command").await.unwrap();
    new.sql("SELECT pg_reload_conf()").await.unwrap();
    await_healthy(&cluster, primary).await;

    // The tested backup outlasts the retention, and damage to a newer one is found.
    run(&cluster, primary, 0, &["backup", "now", "--full"]).await;
    let fulls = || entries(&repository.join("backup/main"), |name| name.ends_with('F'));
    assert_eq!(fulls().len(), 2);
    let damage_newest = || {
        let bundle = fulls().pop().unwrap().join("bundle/1");
        let mut bytes = std::fs::read(&bundle).unwrap();
        bytes[50_000] ^= 1;
        std::fs::write(&bundle, bytes).unwrap();
    };
    let await_replacement = async |count: usize| {
        let is_listed = async || {
            run(&cluster, primary, 0, &["backup", "list"])
                .await
                .matches(" full ")
                .count()
                == count
        };
        cluster.until("a full backup follows", RETURN_S, is_listed).await;
    };
    damage_newest();
    // A restore uses an older backup, but no cutover gives up what a gap has made unrecoverable.
    let output = run(
        &cluster,
        primary,
        0,
        &["restore", "--to", "latest", "--no-cutover"],
    )
    .await;
    assert_eq!(query_copy(&output, "SELECT count(*) FROM t").await, "0");
    await_condition(&cluster, primary, 1, Code::BackupDamaged).await;
    await_replacement(3).await;
    let segment = entries(&archive.join("0000000200000000"), |name| name.ends_with(".zst"))
        .pop()
        .unwrap();
    let aside = cluster.dir().join("segment");
    std::fs::rename(&segment, &aside).unwrap();
    let output = run(&cluster, primary, 1, &["restore", "cutover", "--force"]).await;
    assert!(output.contains("is missing from the archive"), "{output}");
    std::fs::rename(aside, segment).unwrap();
    run(&cluster, primary, 0, &["restore", "finish"]).await;
    await_idle(&cluster, primary).await;
    damage_newest();
    let output = run(&cluster, primary, 1, &["backup", "verify"]).await;
    assert!(output.contains("the restore test failed"), "{output}");
    // The schedule repeats the test by itself. Then the damaged backups can expire.
    await_replacement(4).await;
    // The schedule starts nothing while `backup expire` runs, so that is not repeated before the test has passed.
    let has_passed = async || {
        let conditions = cluster.nodes[primary].rest.conditions().await;
        conditions.is_some_and(|all| all.iter().all(|it| it.code != Code::RestoreTestFailed))
    };
    cluster.until("a restore test passes", RETURN_S, has_passed).await;
    let has_expired =
        async || cluster.nodes[primary].try_command("backup expire").await.0 == 0 && fulls().len() == 1;
    cluster
        .until("only the new backup remains", RETURN_S, has_expired)
        .await;
    await_healthy(&cluster, primary).await;
    await_idle(&cluster, primary).await;

    // A backup that restores correctly, of an index that lacks order.
    let broken = "CREATE TABLE u AS SELECT generate_series(1, 1000) AS id; CREATE INDEX i ON u (id); \
        UPDATE pg_index SET indoption = '3' WHERE indexrelid = 'i'::regclass";
    new.sql(broken).await.unwrap();
    assert!(
        run(&cluster, primary, 1, &["backup", "verify"])
            .await
            .contains("database postgres is damaged")
    );
    await_condition(&cluster, primary, 2, Code::RestoreTestFailed).await;

    // A damaged page in an index that amcheck does not read.
    new.sql("DROP TABLE u; CREATE TABLE v AS SELECT 1 AS id; CREATE INDEX h ON v USING hash (id)")
        .await
        .unwrap();
    new.sql("CHECKPOINT").await.unwrap();
    let index = cluster.nodes[primary]
        .data_dir()
        .join(new.sql("SELECT pg_relation_filepath('h')").await.unwrap());
    let file = std::fs::File::options().write(true).open(index).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", 4_000).unwrap();
    let output = run(&cluster, primary, 1, &["backup", "now"]).await;
    assert!(output.contains("invalid checksums"), "{output}");
    await_idle(&cluster, primary).await;
    let output = run(&cluster, primary, 1, &["backup", "verify"]).await;
    assert!(
        output.contains("the restore test failed: backup") && output.contains("invalid checksums"),
        "{output}"
    );
    assert!(
        run(&cluster, primary, 0, &["backup", "list"])
            .await
            .contains("(damaged)")
    );

    // Storage that is no longer mounted is not replaced by an empty repository.
    std::fs::rename(&repository, cluster.dir().join("unmounted")).unwrap();
    std::fs::create_dir(&repository).unwrap();
    chown_to_postgres(&repository);
    // An automatic backup may be failing in the same way.
    let is_refused = async || {
        run(&cluster, primary, 1, &["backup", "now"])
            .await
            .contains("held backups, and is now empty")
    };
    cluster.until("a backup is refused", RETURN_S, is_refused).await;
    assert!(entries(&repository, |_| true).is_empty());
    for node in &cluster.nodes {
        assert!(!node.log().contains(PASSPHRASE));
    }
}
