//! What a repository is trusted for: damage in it, its space, a second one, and new clusters from a plain copy of it.

use crate::health::{await_condition, await_healthy, await_status};
use crate::restore::{await_idle, entries, query_copy, run};
use crate::restore_cluster::start;
use crate::{FAILOVER_S, RETURN_S, SWITCH_SEGMENT};
use jiff::Timestamp;
use matriarch_chaos::cluster::{chown_to_postgres, postgres_ids};
use matriarch_chaos::disk::{self, Disk};
use matriarch_chaos::node::Node;
use matriarch_chaos::plain::{self, has_pgbackrest};
use matriarch_chaos::{Options, STARTUP_S, TestCluster};
use matriarch_core::cluster::Code;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const COUNT: &str = "SELECT count(*) FROM t";

/// Copies the repository without the times of its files, and returns the setting that names the copy.
pub fn copy_repository(cluster: &TestCluster) -> String {
    let copy = cluster.dir().join("copy");
    let script = "cp -r repository copy && chown -R --reference=repository copy";
    let mut shell = std::process::Command::new("sh");
    assert!(
        shell
            .args(["-c", script])
            .current_dir(cluster.dir())
            .status()
            .unwrap()
            .success()
    );
    format!("  repository: {}\n", copy.display())
}

/// Completes the current segment, waits until this repository has it, and returns its file there.
async fn archive(cluster: &TestCluster, repository: &Path) -> PathBuf {
    let name = cluster.sql(SWITCH_SEGMENT).await;
    let archive = entries(&repository.join("archive/main"), |name| name.ends_with("-1")).remove(0);
    let dir = archive.join(&name[..16]);
    let find = async || {
        dir.exists()
            .then(|| entries(&dir, |file| file.starts_with(&name) && file.ends_with(".zst")).pop())?
    };
    cluster.find("the segment is archived", 2 * RETURN_S, find).await
}

/// A cluster of one node that is created from a repository. `keys` are those of its section `bootstrap`.
fn from_backup(location: &str, keys: &str) -> TestCluster {
    let mut single = TestCluster::new(1, Options::long_lease());
    single.use_repository(Some(location));
    single.edit_files(|text| text.replace("bootstrap:\n", &format!("bootstrap:\n{keys}")));
    single.nodes[0].start();
    single
}

/// Waits until the only node refuses to create its cluster for this reason.
async fn await_refusal(single: &TestCluster, why: &str) {
    let is_refused = async || single.nodes[0].try_command("list").await.1.contains(why);
    single.until(why, STARTUP_S, is_refused).await;
    assert!(single.nodes[0].postgres.sql("SELECT 1").await.is_err());
}

fn restart_with(single: &mut TestCluster, old: &str, new: &str) {
    single.nodes[0].kill_all();
    single.edit_files(|text| text.replace(old, new));
    single.nodes[0].start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_does_not_admit_whom_the_lost_one_rejected() {
    const REJECT: &str = "host all ann all reject";
    const BY_HAND: &str = "host all carl all reject\n";
    const ADMIT: &str = "  pg_hba:\n  - local all all trust\n  - host all,replication all 127.0.0.0/8 md5\n";
    if !has_pgbackrest() {
        return;
    }
    let options = |key: &str| Options {
        postgresql: format!(
            "{ADMIT}  dynamic_commands: false\n  settings_key: {}\n",
            key.repeat(48)
        ),
        ..Options::long_lease()
    };
    let restricted = format!("  pg_hba:\n  - {REJECT}\n");
    let mut lost = TestCluster::new(1, options("a"));
    lost.use_repository(None);
    lost.edit_files(|text| text.replace("\n  pg_hba:\n", &format!("\n{restricted}")));
    let use_pgbouncer = |cluster: &TestCluster, rules: &str| {
        const SECTION: &str = "notify:\n  pgbouncer: {address: /nonexistent, username: pgbouncer_auth, password: \
            s3cret, auth_query: true}\n";
        cluster.edit_files(|text| format!("{}{SECTION}", text.replace(SECTION, "")));
        std::fs::write(
            cluster.nodes[0].file().with_file_name("pgbouncer-hba.conf"),
            rules,
        )
        .unwrap();
    };
    use_pgbouncer(&lost, "# Clients.\nhost all bob all reject\n");
    // No PgBouncer runs, so the cluster is never healthy.
    lost.nodes[0].start();
    lost.await_converged(STARTUP_S).await;
    lost.nodes[0]
        .command("edit-config --force -p app.kept=always")
        .await;
    // Applying it rewrites pg_hba.conf.
    let is_set = async || lost.nodes[0].postgres.sql("SHOW app.kept").await.is_ok();
    lost.until("the parameter", RETURN_S, is_set).await;
    crate::adoption::append(&lost.nodes[0], "pg_hba.conf", BY_HAND);
    lost.await_first_backup().await;
    let info = lost.dir().join("repository/backup/main/backup.info");
    let is_saved =
        async || std::fs::read_to_string(&info).is_ok_and(|text| text.contains("matriarch-parameters"));
    lost.until("the settings are saved", RETURN_S, is_saved).await;
    lost.nodes[0].kill_all();

    let mut single = TestCluster::new(1, options("b"));
    single.use_repository(Some(&copy_repository(&lost)));
    single.edit_files(|text| text.replace("bootstrap:\n", "bootstrap:\n  from_backup: latest\n"));
    use_pgbouncer(&single, "host all all all md5\n");
    single.nodes[0].start();
    await_refusal(&single, "other rules in pgbouncer-hba.conf and postgresql.pg_hba").await;
    let shown = std::fs::read_to_string(single.nodes[0].dir.join("raft/former-rules.yml")).unwrap();
    assert!(
        [REJECT, "bob", "carl"].iter().all(|part| shown.contains(part)),
        "{shown}"
    );
    use_pgbouncer(&single, "host  all  bob  all  reject\r\n");
    let all = format!("{}  - {BY_HAND}", ADMIT.replace("  pg_hba:\n", &restricted));
    restart_with(&mut single, ADMIT, &all);
    single.await_converged(STARTUP_S).await;
    let rejected = "SELECT array_agg(user_name[1]) FROM pg_hba_file_rules WHERE auth_method = 'reject'";
    assert_eq!(single.sql(rejected).await, "{ann,carl}");
    // Although the key was lost with the cluster.
    assert_eq!(single.sql("SHOW app.kept").await, "always");
}

async fn side_copy(cluster: &TestCluster, node: usize, options: &[&str]) -> String {
    await_idle(cluster, node).await;
    let output = run(cluster, node, 0, &[&["restore", "--side-copy"], options].concat()).await;
    let rows = query_copy(&output, COUNT).await;
    run(cluster, node, 0, &["restore", "finish"]).await;
    rows
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_or_missing_wal_shortens_the_window_whether_a_test_or_a_restore_finds_it() {
    if !has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    cluster.use_repository(None);
    start(&mut cluster).await;
    let repository = cluster.dir().join("repository");
    let damage = async || {
        cluster
            .sql("INSERT INTO t SELECT generate_series(1, 10000)")
            .await;
        let time = cluster.sql("SELECT now()::text").await;
        let path = archive(&cluster, &repository).await;
        let intact = std::fs::read(&path).unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(b"XXXX", intact.len() as u64 / 2).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap()[..24].to_owned();
        (time, name, move || std::fs::write(path, intact).unwrap())
    };
    let window = async || {
        let health: serde_json::Value =
            serde_json::from_str(&cluster.nodes[0].try_command("status --json").await.1).unwrap();
        health["backups"]["recoverable_from_ms"].as_u64()
    };
    cluster.sql("CREATE TABLE t (id int)").await;
    let whole = window().await.unwrap();

    // The test's own recovery does not need this segment.
    let (time, name, repair) = damage().await;
    run(&cluster, 0, 0, &["backup", "now"]).await;
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    let status = await_condition(&cluster, 0, 1, Code::BackupDamaged).await;
    assert!(status.contains(&name) && window().await > Some(whole), "{status}");
    let output = run(&cluster, 0, 1, &["restore", "--to", &time, "--side-copy"]).await;
    assert!(output.contains(&format!("{name} is damaged")), "{output}");
    repair();
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    await_healthy(&cluster, 0).await;
    assert_eq!(window().await, Some(whole));

    // A segment is removed from between two backups.
    let path = archive(&cluster, &repository).await;
    run(&cluster, 0, 0, &["backup", "now"]).await;
    let aside = cluster.dir().join("segment");
    std::fs::rename(&path, &aside).unwrap();
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    let status = await_condition(&cluster, 0, 1, Code::RecoveryWindowShortened).await;
    assert!(window().await > Some(whole), "{status}");
    std::fs::rename(&aside, &path).unwrap();
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    await_healthy(&cluster, 0).await;
    assert_eq!(window().await, Some(whole));

    // A restore finds this one. It is not mistaken for the end of the archive, and a backup follows by itself.
    let (time, name, _) = damage().await;
    let output = run(&cluster, 0, 1, &["restore", "--to", &time, "--side-copy"]).await;
    assert!(output.contains(&format!("{name} is damaged")), "{output}");
    await_condition(&cluster, 0, 1, Code::BackupDamaged).await;
    cluster
        .until("a new window", RETURN_S, async || window().await > Some(whole))
        .await;
    assert_eq!(side_copy(&cluster, 0, &["--to", "latest"]).await, "20000");

    // The WAL of the backups themselves is removed.
    let list = async || run(&cluster, 0, 0, &["backup", "list"]).await;
    assert!(!list().await.contains("WAL missing"));
    std::fs::rename(path.parent().unwrap(), &aside).unwrap();
    assert!(list().await.contains("WAL missing"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_whose_directory_is_gone_does_not_count() {
    if !has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    cluster.use_repository(None);
    start(&mut cluster).await;
    let oldest = entries(&cluster.dir().join("repository/backup/main"), |name| {
        name.ends_with('F')
    })
    .remove(0);
    for command in ["backup now", "backup now --full", "backup verify"] {
        cluster.nodes[0].command(command).await;
    }
    std::fs::remove_dir_all(oldest).unwrap();
    cluster.nodes[0].command("backup verify").await;
    let status = await_condition(&cluster, 0, 1, Code::BackupDamaged).await;
    assert!(status.contains("and 1 other"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_recovered_from_a_stanza_that_was_upgraded_after_its_last_backup() {
    if !has_pgbackrest() {
        return;
    }
    let mut lost = TestCluster::new(1, Options::long_lease());
    lost.use_repository(None);
    start(&mut lost).await;
    lost.sql("CREATE TABLE t AS SELECT 1 AS id").await;
    archive(&lost, &lost.dir().join("repository")).await;
    lost.nodes[0].kill_all();
    let location = copy_repository(&lost);
    chown_to_postgres(lost.dir());
    let script = "\"$0/initdb\" --no-sync new && pgbackrest --no-config --stanza=main --repo1-path=$PWD/copy --pg1-path=$PWD/new \
        --lock-path=$PWD/lock --log-level-file=off --no-online stanza-upgrade";
    let mut shell = tokio::process::Command::new("sh");
    shell
        .args(["-c", script])
        .arg(plain::bin_dir())
        .current_dir(lost.dir());
    if let Some((uid, gid)) = postgres_ids() {
        shell.uid(uid.as_raw()).gid(gid.as_raw());
    }
    let output = shell.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");

    let mut single = from_backup(&location, "  from_backup: latest\n");
    await_refusal(&single, "no backup was completed after the cutover").await;
    restart_with(
        &mut single,
        "bootstrap:\n",
        "bootstrap:\n  from_backup_timeline: 1\n",
    );
    single.await_converged(STARTUP_S).await;
    assert_eq!(single.sql(COUNT).await, "1");
    assert!(single.nodes[0].log().contains("precedes the cutover or rollback"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_is_found_among_many_and_never_guessed() {
    if !has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    cluster.use_repository(None);
    start(&mut cluster).await;
    cluster.sql("CREATE TABLE t (id int); CREATE TABLE busy (id int); CREATE TABLE orders (id int) PARTITION BY LIST (id); \
        CREATE TABLE first PARTITION OF orders DEFAULT").await;
    for _ in 0..2 {
        cluster.sql("INSERT INTO t VALUES (1)").await;
        cluster.sql("SELECT pg_create_restore_point('release')").await;
    }
    cluster.sql("DROP TABLE orders").await;
    let after = cluster.sql("SELECT now()::text").await;
    cluster
        .sql("DO $$ BEGIN FOR n IN 1..200 LOOP TRUNCATE busy; COMMIT; END LOOP; END $$")
        .await;
    let output = run(&cluster, 0, 0, &["restore", "find"]).await;
    assert!(!output.contains("DROP") && output.contains("--name"), "{output}");
    for filter in [
        ["--name", "ORDERS"],
        ["--name", "public.first"],
        ["--until", &after],
    ] {
        let output = run(&cluster, 0, 0, &["restore", "find", filter[0], filter[1]]).await;
        assert!(
            output.contains("DROP TABLE | first") && !output.contains("busy"),
            "{output}"
        );
    }

    let output = run(&cluster, 0, 1, &["restore", "--to", "release", "--side-copy"]).await;
    let choices = output
        .lines()
        .rfind(|line| line.contains("is ambiguous"))
        .unwrap()
        .split("LSN ")
        .skip(1);
    let choices: Vec<_> = choices.filter_map(|rest| rest.split_once(" (")).collect();
    assert_eq!(choices.len(), 2, "{output}");
    for ((position, _), rows) in choices.into_iter().zip(["1", "2"]) {
        assert_eq!(side_copy(&cluster, 0, &["--to", position]).await, rows);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_repository_is_reported_early_and_expiry_frees_it() {
    if !has_pgbackrest() {
        return;
    }
    if let Some(why) = disk::unavailable() {
        return matriarch_chaos::skipped!("{why}");
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    let dir = cluster.dir().join("small");
    let disk = Disk::create(cluster.dir().join("small.img"), dir.clone(), 128);
    chown_to_postgres(&dir);
    let options = "  options: {repo1-retention-full-type: time, repo1-retention-full: 7}\n";
    cluster.use_repository(Some(&format!("  repository: {}\n", dir.display())));
    start(&mut cluster).await;
    cluster
        .sql("CREATE TABLE t AS SELECT md5(n::text) FROM generate_series(1, 1000000) n")
        .await;
    run(&cluster, 0, 0, &["backup", "now", "--full"]).await;
    run(&cluster, 0, 0, &["backup", "now", "--full"]).await;
    cluster.sql("DROP TABLE t").await;
    let reload = async |from: &str, to: &str| {
        cluster.edit_files(|text| text.replace(from, to));
        cluster.nodes[0].command("reload --force").await;
    };
    reload("  stanza: main\n", &format!("  stanza: main\n{options}")).await;
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    let status = await_condition(&cluster, 0, 1, Code::RepositorySpaceLow).await;
    assert!(status.contains("backup expire"), "{status}");

    disk.fill();
    // The restore test has just switched, and an empty segment is not archived.
    cluster.sql("CREATE TABLE u ()").await;
    cluster.sql(SWITCH_SEGMENT).await;
    assert!(
        cluster.nodes[0]
            .command("backup expire")
            .await
            .contains("nothing has expired")
    );
    await_status(&cluster, 0, 2, "is full; see repository-space-low").await;
    reload(options, "  retention_full: 1\n").await;
    let output = cluster.nodes[0].command("backup expire").await;
    assert!(output.contains("2 of 3 backups have expired"), "{output}");
    archive(&cluster, &dir).await;
    disk.free();
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    await_healthy(&cluster, 0).await;
    cluster.nodes[0].kill_all();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_repositories_survive_a_failover_and_the_outage_of_either() {
    const SECRET: &str = "off-site-passphrase";
    if !has_pgbackrest() {
        return;
    }
    let mut options = Options::synchronous("quorum");
    // As in the files of `init`.
    options.postgresql = "  dynamic_commands: false\n".to_owned();
    let mut cluster = TestCluster::new(3, options);
    let [first, second] = ["repository", "off-site"].map(|name| cluster.dir().join(name));
    std::fs::create_dir(&second).unwrap();
    chown_to_postgres(&second);
    let options = format!(
        "repo2-path: {}, repo2-cipher-type: aes-256-cbc, repo2-cipher-pass: {SECRET}",
        second.display()
    );
    cluster.use_repository(Some(&format!(
        "  repository: {}\n  options: {{{options}}}\n",
        first.display()
    )));
    let old = start(&mut cluster).await;
    let status = run(&cluster, old, 0, &["status"]).await;
    assert_eq!(status.matches("last passed").count(), 2, "{status}");
    cluster.sql("CREATE TABLE t AS SELECT 1 AS id").await;
    let time = cluster.sql("SELECT now()::text").await;
    cluster.sql("INSERT INTO t VALUES (2)").await;
    archive(&cluster, &second).await;

    // WAL waits for the first one, also across a failover, and restores use the second.
    let away = first.with_extension("away");
    std::fs::rename(&first, &away).unwrap();
    cluster.sql("INSERT INTO t VALUES (3)").await;
    cluster.fill_wal(old, 4).await;
    run(&cluster, old, 0, &["backup", "now", "--repo", "2"]).await;
    cluster.nodes[old].kill_all();
    let primary = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    await_status(&cluster, primary, 2, "backup_detached=1").await;
    assert_eq!(side_copy(&cluster, primary, &["--to", &time]).await, "1");
    std::fs::rename(&away, &first).unwrap();
    archive(&cluster, &first).await;
    assert_eq!(
        side_copy(&cluster, primary, &["--to", "latest", "--repo", "1"]).await,
        "3"
    );
    let listed = run(&cluster, primary, 0, &["backup", "list", "--repo", "1"]).await;
    assert_eq!(
        listed.matches(" UTC").count(),
        1,
        "a gap has caused a backup: {listed}"
    );

    // Without the first one, the cluster itself is restored.
    std::fs::rename(&first, &away).unwrap();
    run(
        &cluster,
        primary,
        0,
        &["edit-config", "--force", "-s", "backup_detached=1"],
    )
    .await;
    await_condition(&cluster, primary, 1, Code::RepositoryDetached).await;
    await_idle(&cluster, primary).await;
    run(&cluster, primary, 0, &["restore", "--to", &time, "--force"]).await;
    cluster.await_converged(RETURN_S).await;
    run(&cluster, primary, 0, &["restore", "finish", "--force"]).await;
    assert_eq!(cluster.sql(COUNT).await, "1");
    assert!(!first.exists());

    std::fs::rename(&away, &first).unwrap();
    run(
        &cluster,
        primary,
        0,
        &["edit-config", "--force", "-s", "backup_detached=null"],
    )
    .await;
    await_condition(&cluster, primary, 1, Code::RecoveryWindowShortened).await;
    assert_eq!(
        side_copy(&cluster, primary, &["--to", "latest", "--repo", "1"]).await,
        "1"
    );
    assert!(cluster.nodes.iter().all(|node| !node.log().contains(SECRET)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_has_the_former_settings_but_no_workers_until_it_is_confirmed() {
    const WORKERS: &str =
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'logical replication launcher'";
    if !has_pgbackrest() {
        return;
    }
    let mut options = Options::long_lease();
    options.parameters = vec![
        "shared_preload_libraries: pg_stat_statements",
        "huge_pages: 'off'",
    ];
    let mut lost = TestCluster::new(1, options);
    lost.use_repository(None);
    start(&mut lost).await;
    let marker = lost.dir().join("called");
    let callback = format!(
        r#"{{"postgresql": {{"callbacks": {{"on_start": "touch {}"}}}}}}"#,
        marker.display()
    );
    chown_to_postgres(lost.dir());
    lost.configure(0, &callback).await;
    lost.nodes[0].command("backup verify").await;
    let day = lost
        .sql("CREATE TABLE t (); SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD')")
        .await;
    archive(&lost, &lost.dir().join("repository")).await;
    lost.nodes[0].kill_all();

    let single = from_backup(&copy_repository(&lost), "  from_backup: latest\n");
    let status = await_status(&single, 0, 2, "were not restored: huge_pages").await;
    assert!(status.contains(&format!("last commit: {day}")), "{status}");
    assert_eq!(
        single.sql("SHOW shared_preload_libraries").await,
        "pg_stat_statements"
    );
    assert_eq!(single.sql(WORKERS).await, "0");
    assert!(!marker.exists() && single.get_latest(0, "/config").await.contains("on_start"));
    run(&single, 0, 0, &["backup", "resume", "--force"]).await;
    assert_eq!(single.sql(WORKERS).await, "1");
    await_healthy(&single, 0).await;
}

/// A change of the table, with the times between which it was made, and the rows afterward.
struct Event {
    began: Timestamp,
    ended: Timestamp,
    rows: Vec<u64>,
}

/// Part of `make test-long`. `SEED` repeats the sequence of operations and moments.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about five minutes"]
async fn a_plain_copy_of_the_repository_recovers_every_moment_of_a_random_history() {
    let seed =
        std::env::var("SEED").map_or_else(|_| matriarch_base::clock::wall_ms(), |it| it.parse().unwrap());
    println!("SEED={seed}");
    let mut state = seed;
    let mut random = |below: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(state >> 33).unwrap() % below
    };
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    cluster.use_repository(None);
    start(&mut cluster).await;
    cluster.sql("CREATE TABLE t (id int)").await;
    let mut events: Vec<Event> = Vec::new();
    let mut rows = Vec::new();
    let mut operations = Vec::new();
    let mut steps = vec![
        "failover", "failover", "restore", "restore", "rollback", "rollback",
    ];
    let mut plan = Vec::new();
    while !steps.is_empty() {
        match steps.swap_remove(random(steps.len())) {
            "rollback" => plan.extend(["begin", "rollback"]),
            step => plan.push(step),
        }
    }
    let mut before_restore = Vec::new();
    for step in plan.into_iter().chain(["end"]) {
        for _ in 0..5 + random(10) {
            let began = Timestamp::now();
            rows.push(events.len() as u64);
            cluster
                .sql(&format!("INSERT INTO t VALUES ({})", events.len()))
                .await;
            if random(5) == 0 {
                cluster.sql(SWITCH_SEGMENT).await;
            }
            events.push(Event {
                began,
                ended: Timestamp::now(),
                rows: rows.clone(),
            });
        }
        let primary = cluster.await_converged(RETURN_S).await;
        await_idle(&cluster, primary).await;
        let began = Timestamp::now();
        match step {
            "end" => break,
            "failover" => {
                cluster.nodes[primary].kill_all();
                cluster.await_primary(FAILOVER_S, |node| node != primary).await;
                cluster.nodes[primary].start();
            }
            "rollback" => {
                run(&cluster, primary, 0, &["restore", "rollback", "--force"]).await;
                rows.clone_from(&before_restore);
            }
            _ => {
                let target = &events[random(events.len() - 1)];
                run(
                    &cluster,
                    primary,
                    0,
                    &["restore", "--to", &target.ended.to_string(), "--force"],
                )
                .await;
                before_restore = std::mem::replace(&mut rows, target.rows.clone());
            }
        }
        cluster.await_converged(RETURN_S).await;
        if step == "restore" {
            run(&cluster, primary, 0, &["restore", "finish", "--force"]).await;
        }
        println!("{began}: {step}");
        operations.push(events.len());
        events.push(Event {
            began,
            ended: Timestamp::now(),
            rows: rows.clone(),
        });
    }
    archive(&cluster, &cluster.dir().join("repository")).await;
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    let location = copy_repository(&cluster);
    std::fs::remove_dir_all(cluster.dir().join("repository")).unwrap();

    // The rows, or else the timelines that a refusal offers.
    let recover = async |keys: String| {
        let single = from_backup(&location, &keys);
        let node = &single.nodes[0];
        let result = async || match node.log().lines().find(|line| line.contains("is ambiguous")) {
            Some(line) => Some(Err(line
                .split("timeline ")
                .filter_map(|rest| rest.split_once(" (")?.0.parse::<u32>().ok())
                .collect::<Vec<_>>())),
            None => node
                .postgres
                .sql("SELECT coalesce(array_agg(id ORDER BY id), '{}') FROM t")
                .await
                .ok()
                .map(Ok),
        };
        single.find(&keys, STARTUP_S, result).await
    };
    let text = |event: &Event| {
        format!(
            "{{{}}}",
            Vec::from_iter(event.rows.iter().map(u64::to_string)).join(",")
        )
    };
    for trial in 0..20 {
        // Every other moment is during a failover, a restore or a rollback.
        let at = if trial % 2 == 0 {
            operations[random(operations.len())]
        } else {
            1 + random(events.len() - 2)
        };
        let [before, event] = [&events[at - 1], &events[at]];
        let span = usize::try_from(event.ended.as_microsecond() - before.ended.as_microsecond()).unwrap();
        let time = before.ended + jiff::SignedDuration::from_micros(i64::try_from(random(span)).unwrap());
        let held = [
            text(before),
            text(if time < event.began { before } else { event }),
        ];
        let target = format!("  from_backup: '{time}'\n");
        match recover(target.clone()).await {
            Ok(found) => assert!(
                held.contains(&found),
                "at {time}: {found}, but the cluster held {held:?}"
            ),
            Err(choices) => {
                assert!(
                    choices.len() == 2 && operations.contains(&at),
                    "at {time}: {choices:?}"
                );
                for timeline in &choices {
                    let found = recover(format!("{target}  from_backup_timeline: {timeline}\n"))
                        .await
                        .unwrap();
                    assert!(
                        [text(before), text(event)].contains(&found),
                        "at {time} on {timeline}: {found}, not {held:?}"
                    );
                }
                println!("{time} is ambiguous: {choices:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_cannot_be_read_for_a_while_is_not_called_damaged() {
    if !has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    cluster.use_repository(None);
    start(&mut cluster).await;
    let allow = |pattern: &str, mode: &str| {
        let mut find = std::process::Command::new("find");
        find.arg(cluster.dir().join("repository/backup"));
        let found = find.args([
            "-type", "f", "-path", pattern, "-print", "-exec", "chmod", mode, "{}", "+",
        ]);
        assert!(!found.output().unwrap().stdout.is_empty(), "{pattern}");
    };
    for pattern in ["*F/backup.manifest*", "*F/bundle/*"] {
        // Only a new full backup has all files verified.
        run(&cluster, 0, 0, &["backup", "now", "--full"]).await;
        allow(pattern, "0");
        let (code, output) = cluster.nodes[0].try_command("backup verify").await;
        assert!(code != 0 && output.contains("Permission denied"), "{output}");
        allow(pattern, "640");
        let listed = run(&cluster, 0, 0, &["backup", "list"]).await;
        assert!(!listed.contains("damaged"), "{listed}");
    }
}
