//! "Healthy" means that the next restart, failover and rejoin would work: on the files of `init`, with daemons that run as PostgreSQL's user.

use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::damage::{self, Dice, TABLE};
use matriarch_chaos::{Node, STARTUP_S, TestCluster, generated, plain};
use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::task::LocalSet;

/// A library of PostgreSQL's that each node preloads from a copy of its own.
const LIBRARY: &str = "auto_explain.so";
const ROWS: &str = "1000";

/// Starts a cluster with a table, and returns it with its primary. `None` without root, which the change of user needs.
async fn start() -> Option<(TestCluster, usize)> {
    let programs = plain::bin_dir_of(plain::major()).unwrap_or_else(plain::bin_dir);
    let library = programs.with_file_name("lib").join(LIBRARY);
    if !nix::unistd::geteuid().is_root() || !library.exists() {
        matriarch_chaos::skipped!("root and {LIBRARY} are needed");
        return None;
    }
    let preload = |file: &mut Value| {
        let dir = Path::new(file["postgresql"]["pgpass"].as_str().unwrap());
        let copy = dir.with_file_name(LIBRARY);
        fs::copy(&library, &copy).unwrap();
        file["postgresql"]["parameters"]["shared_preload_libraries"] = json!(copy);
        // A failover that a busy machine causes would be taken for an effect of the damage.
        file["bootstrap"]["dcs"]["ttl"] = json!(6);
        let parameters = &mut file["bootstrap"]["dcs"]["postgresql"]["parameters"];
        parameters["max_prepared_transactions"] = json!(2);
        parameters["wal_level"] = json!("logical");
    };
    let mut cluster = generated::cluster(3, "", preload).await;
    // The commands must not depend on files that may be damaged.
    let own = operators_file(&cluster);
    let first = &cluster.nodes[0];
    fs::create_dir(own.parent().unwrap()).unwrap();
    for entry in first
        .dir
        .read_dir()
        .unwrap()
        .flatten()
        .filter(|it| it.path().is_file())
    {
        fs::copy(entry.path(), own.with_file_name(entry.file_name())).unwrap();
    }
    let [from, to] = [&first.dir, own.parent().unwrap()].map(|dir| dir.display().to_string());
    fs::write(
        &own,
        fs::read_to_string(first.file()).unwrap().replace(&from, &to),
    )
    .unwrap();
    cluster.nodes.iter_mut().for_each(Node::run_as_postgres);
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let table =
        format!("CREATE TABLE {TABLE} AS SELECT n, repeat('x', 100) FROM generate_series(1, {ROWS}) AS n");
    cluster.sql(&table).await;
    cluster.sql(&format!("VACUUM FREEZE {TABLE}")).await;
    // State that a start must restore: an origin, a multixact and a prepared transaction.
    cluster
        .sql("CREATE TABLE locked AS SELECT pg_replication_origin_create('origin')")
        .await;
    cluster
        .sql("SELECT pg_replication_origin_advance('origin', '0/1')")
        .await;
    let prepared = "BEGIN; SELECT 1 FROM locked FOR SHARE; SAVEPOINT s; SELECT 1 FROM locked FOR UPDATE; PREPARE TRANSACTION 'open'";
    cluster.sql(prepared).await;
    cluster.sql("CHECKPOINT").await;
    for standby in cluster.others(primary) {
        cluster.await_streaming(standby, RETURN_S).await;
    }
    await_rehearsal(&cluster, "", 0, "").await;
    Some((cluster, primary))
}

fn operators_file(cluster: &TestCluster) -> PathBuf {
    cluster.dir().join("operator/operator.yml")
}

async fn command(cluster: &TestCluster, line: &str) -> (i32, String) {
    let file = operators_file(cluster).display().to_string();
    matriarch(&Vec::from_iter(
        ["-c", &file].into_iter().chain(line.split_whitespace()),
    ))
    .await
}

/// Waits until `matriarch rehearse` exits with `exit` and prints `words`; returns its output.
async fn await_rehearsal(cluster: &TestCluster, options: &str, exit: i32, words: &str) -> String {
    let rehearse = async || {
        let (code, text) = command(cluster, &format!("rehearse {options}")).await;
        if code == exit && text.contains(words) {
            return Some(text);
        }
        println!("{text}");
        tokio::time::sleep(Duration::from_secs(1)).await;
        None
    };
    let what = format!("rehearse exits with {exit} and prints {words}");
    cluster.find(&what, RETURN_S, rehearse).await
}

/// When the member's copy of the data was made.
fn cloned_at(node: &Node) -> SystemTime {
    node.data_dir()
        .join("PG_VERSION")
        .metadata()
        .unwrap()
        .modified()
        .unwrap()
}

/// Kills the primary while it has WAL that no standby has, so that it must be rewound. Returns its successor.
async fn fail_over(cluster: &mut TestCluster, old: usize) -> usize {
    cluster.nodes[old].postgres.freeze_senders();
    let tail = "SET synchronous_commit = local; CREATE TABLE lost AS SELECT 1";
    cluster.nodes[old].postgres.sql(tail).await.unwrap();
    cluster.nodes[old].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != old).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_the_others_could_not_follow_is_not_promoted() {
    let Some((mut cluster, old)) = start().await else {
        return;
    };
    // The name breaks a tie, so the first standby would be elected.
    let [odd, sound] = cluster.others(old)[..] else {
        unreachable!()
    };
    let server = &cluster.nodes[odd].postgres;
    for parameter in ["ssl_cert_file", "ssl_key_file"] {
        let other = cluster.nodes[sound]
            .postgres
            .sql(&format!("SHOW {parameter}"))
            .await
            .unwrap();
        server
            .sql(&format!("ALTER SYSTEM SET {parameter} = '{other}'"))
            .await
            .unwrap();
    }
    server.sql("SELECT pg_reload_conf()").await.unwrap();
    await_rehearsal(
        &cluster,
        "",
        2,
        &format!("[cannot-replicate] {}:", cluster.nodes[odd].name),
    )
    .await;
    let names = format!("commits wait for 1 of: {}\n", cluster.nodes[sound].name);
    let is_avoided =
        async || command(&cluster, "status").await.1.contains(&names) && cluster.is_converged().await;
    cluster.until("the new quorum", RETURN_S, is_avoided).await;
    cluster.nodes[old].kill_all();
    assert_eq!(cluster.await_primary(FAILOVER_S, |node| node != old).await, sound);
    cluster.sql("CREATE TABLE written ()").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_daemon_owns_is_repaired_and_other_obstacles_of_a_start_are_named() {
    let Some((mut cluster, primary)) = start().await else {
        return;
    };
    let odd = cluster.others(primary)[0];
    let node = &cluster.nodes[odd];
    let text = fs::read_to_string(node.file()).unwrap();
    let mut misplaced: Value = serde_json::from_str(&text).unwrap();
    misplaced["postgresql"]["listen"] = json!("postgres:hunter2");
    fs::write(node.file(), misplaced.to_string()).unwrap();
    let condition = format!("[cannot-start] {}: its daemon", node.name);
    let printed = await_rehearsal(&cluster, "", 2, &condition).await;
    assert!(
        printed.contains("postgresql.listen") && !printed.contains("hunter2"),
        "{printed}"
    );
    let (code, printed) = command(&cluster, "restart --rolling --force").await;
    assert!(
        code != 0 && printed.contains("could not be started again"),
        "{printed}"
    );

    let mut file: Value = serde_json::from_str(&text).unwrap();
    file["postgresql"]["parameters"]["shared_preload_libraries"] = json!("");
    fs::write(node.file(), file.to_string()).unwrap();
    let restart = async || {
        node.command(&format!("reload {} --force", node.name)).await;
        let restarts = async || {
            node.try_command(&format!("restart {} --force", node.name))
                .await
                .0
                == 0
        };
        cluster.until("a restart", RETURN_S, restarts).await;
    };
    restart().await;
    await_rehearsal(&cluster, "", 1, "it has not loaded the library auto_explain").await;
    fs::write(node.file(), text).unwrap();
    node.postgres
        .sql("ALTER SYSTEM SET hba_file = '/missing'")
        .await
        .unwrap();
    await_rehearsal(&cluster, "", 1, "hba_file").await;
    restart().await;
    cluster.await_converged(RETURN_S).await;
    restart().await;

    cluster
        .sql("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC")
        .await;
    for node in &cluster.nodes {
        fs::remove_file(node.dir.join("pgpass")).unwrap();
    }
    await_rehearsal(&cluster, "", 0, "").await;
    let before = cloned_at(&cluster.nodes[primary]);
    fail_over(&mut cluster, primary).await;
    cluster.nodes[primary].start();
    cluster.await_converged(RETURN_S).await;
    assert!(cluster.nodes[primary].log().contains("rewind"));
    assert_eq!(cloned_at(&cluster.nodes[primary]), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_page_is_found_and_its_copy_is_kept_until_the_operator_replaces_it() {
    if plain::major() < 15 {
        matriarch_chaos::skipped!("PostgreSQL 15 or newer is needed");
        return;
    }
    let Some((mut cluster, old)) = start().await else {
        return;
    };
    let [odd, sound] = cluster.others(old)[..] else {
        unreachable!()
    };
    let name = cluster.nodes[odd].name.clone();
    let condition = format!(
        "[data-damaged] {name}: its data is damaged: pages are invalid, missing or unreadable in base/"
    );
    damage::flip_bit(&cluster.nodes[odd], 5_000).await;
    let (code, text) = command(&cluster, "rehearse --scrub").await;
    assert!(code == 1 && text.contains(&condition), "{text}");
    assert_eq!(text.matches("scrubbed").count(), 2, "{text}");

    // The finding outlasts a reboot.
    let before = cloned_at(&cluster.nodes[odd]);
    cluster.nodes[sound].command("pause --wait").await;
    cluster.nodes[odd].kill_all();
    cluster.nodes[odd].start();
    // In a pause its server stays down, so that no scrub is possible.
    let is_reported = async || command(&cluster, "status").await.1.contains(&condition);
    cluster.until("the damage", RETURN_S, is_reported).await;
    let (_, text) = command(&cluster, &format!("rehearse --scrub {name}")).await;
    assert!(
        text.contains("UNKNOWN: not every") && text.contains(&condition),
        "{text}"
    );
    cluster.nodes[sound].command("resume --wait").await;
    await_rehearsal(&cluster, "", 1, &condition).await;
    let names = format!("commits wait for 1 of: {}\n", cluster.nodes[sound].name);
    let is_avoided =
        async || command(&cluster, "status").await.1.contains(&names) && cluster.is_converged().await;
    cluster.until("the new quorum", RETURN_S, is_avoided).await;
    assert_eq!(fail_over(&mut cluster, old).await, sound);
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    assert_eq!(cloned_at(&cluster.nodes[odd]), before);
    cluster.nodes[odd]
        .command(&format!("reinit main {name} --force --wait"))
        .await;
    await_rehearsal(&cluster, "", 0, "").await;

    // A query that meets such a page starts a scrub.
    damage::flip_bit(&cluster.nodes[odd], 9_000).await;
    cluster.nodes[odd]
        .command(&format!("restart {name} --force"))
        .await;
    let read = cluster.nodes[odd]
        .postgres
        .sql(&format!("SELECT count(*) FROM {TABLE}"))
        .await;
    assert!(read.is_err(), "{read:?}");
    await_rehearsal(&cluster, "", 1, &condition).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_a_base_backup_overlooks_is_found() {
    if plain::major() < 15 {
        matriarch_chaos::skipped!("PostgreSQL 15 or newer is needed");
        return;
    }
    let Some((cluster, primary)) = start().await else {
        return;
    };
    let node = &cluster.nodes[cluster.others(primary)[0]];
    let scrub = format!("--scrub {}", node.name);
    // The server would overwrite the damage in the newest page of pg_xact.
    let fill_page = "DO $$ BEGIN FOR n IN 1..33000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$";
    cluster.sql(fill_page).await;
    cluster.sql("COMMIT PREPARED 'open'").await;
    // A failed build leaves pages that only the primary has. They are no damage.
    cluster
        .sql("CREATE TABLE boxes AS SELECT n, box(point(n, n)) FROM generate_series(1, 5000) AS n")
        .await;
    let build = "CREATE INDEX CONCURRENTLY ON boxes USING gist (box) WHERE 1 / (5000 - n) >= 0";
    let failed = cluster.nodes[primary].postgres.sql(build).await.unwrap_err();
    assert!(failed.contains("division by zero"), "{failed}");
    for _ in 0..8 {
        cluster
            .sql(
                "BEGIN; SELECT 1 FROM locked FOR SHARE; SAVEPOINT s; SELECT 1 FROM locked FOR UPDATE; COMMIT",
            )
            .await;
    }
    cluster.sql("CHECKPOINT").await;
    let redo = "SELECT redo_lsn FROM pg_control_checkpoint()";
    let latest = cluster.sql(redo).await;
    for standby in cluster.others(primary) {
        let has_restartpoint = async || {
            let postgres = &cluster.nodes[standby].postgres;
            postgres.sql("CHECKPOINT").await.unwrap();
            postgres.sql(redo).await.unwrap() == latest
        };
        cluster.until("a restartpoint", RETURN_S, has_restartpoint).await;
    }
    let name = format!("SELECT pg_relation_filepath('{TABLE}')");
    let name = node.postgres.sql(&name).await.unwrap();
    let table = node.data_dir().join(&name);
    // Each has a file, an offset, and the bytes to write there; without any, the file ends there.
    let (transactions, multixacts) = ("pg_xact/0000", "pg_multixact/offsets/0000");
    let in_template = "base/1/2609";
    let rounds: [&[(&str, u64, &[u8])]; 4] = [
        &[(&name, 8_192, &[0; 512])],
        &[(&name, 8_192, &[0x55; 512])],
        &[
            (&name, 8_192, &[0; 8_192]),
            (in_template, 0, &[0; 8_192]),
            (transactions, 512, &[0; 512]),
        ],
        &[
            (&name, 3 * 8_192, &[]),
            (transactions, 100, &[0x56]),
            (multixacts, 8, &[9]),
        ],
    ];
    for damages in rounds {
        let mut repairs = Vec::new();
        for (name, at, bytes) in damages {
            let path = node.data_dir().join(name);
            let mut intact = fs::read(&path).unwrap().split_off(*at as usize);
            let file = fs::File::options().write(true).open(path).unwrap();
            if bytes.is_empty() {
                file.set_len(*at).unwrap();
            } else {
                intact.truncate(bytes.len());
                file.write_all_at(bytes, *at).unwrap();
            }
            repairs.push(move || file.write_all_at(&intact, *at).unwrap());
        }
        // The sound members compare their copies with this one too.
        let (code, text) = command(&cluster, "rehearse --scrub").await;
        assert!(
            code != 0 && damages.iter().all(|(name, ..)| text.contains(name)),
            "{text}"
        );
        assert_eq!(text.matches("[data-damaged]").count(), 1, "{text}");
        repairs.iter().for_each(|repair| repair());
    }
    let renamed = table.with_extension("bak");
    fs::hard_link(&table, &renamed).unwrap();
    await_rehearsal(&cluster, &scrub, 1, "no member could be cloned").await;
    fs::remove_file(&renamed).unwrap();
    await_rehearsal(&cluster, &scrub, 0, "").await;
    fs::remove_file(&table).unwrap();
    await_rehearsal(&cluster, &scrub, 1, &name).await;
    fs::remove_file(node.data_dir().join("pg_xact/0000")).unwrap();
    await_rehearsal(&cluster, "", 2, "pg_xact/0000 was missing").await;
    assert_eq!(node.rest.get("/replica").await.unwrap().0, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_that_only_a_start_or_a_rewind_uses_are_examined() {
    let Some((mut cluster, old)) = start().await else {
        return;
    };
    // Root's files neither turn a rewind into a clone, nor keep old copies.
    for node in &cluster.nodes {
        fs::write(node.data_dir().join("notes"), "root's").unwrap();
        fs::set_permissions(node.data_dir().join("notes"), Permissions::from_mode(0o644)).unwrap();
    }
    let before = cloned_at(&cluster.nodes[old]);
    let new = fail_over(&mut cluster, old).await;
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    assert_eq!(cloned_at(&cluster.nodes[old]), before);
    let node = &cluster.nodes[old];
    fs::create_dir_all(node.data_dir().join("roots/dir")).unwrap();
    await_rehearsal(&cluster, "", 1, "roots: Permission denied").await;
    for _ in 0..2 {
        node.command(&format!("reinit main {} --force --wait", node.name))
            .await;
    }
    let is_freed = async || {
        let dirs = node.dir.read_dir().unwrap().flatten();
        dirs.filter(|dir| dir.path().join("base").exists()).count() == 1
    };
    cluster
        .until("the old copies are removed", RETURN_S, is_freed)
        .await;

    let history = cluster.nodes[new].data_dir().join("pg_wal/00000002.history");
    let hidden = cluster.dir().join("history");
    fs::rename(&history, &hidden).unwrap();
    await_rehearsal(&cluster, "", 1, "00000002.history is missing").await;
    fs::rename(&hidden, &history).unwrap();
    let intact = fs::read(&history).unwrap();
    fs::write(&history, "junk").unwrap();
    await_rehearsal(&cluster, "", 2, "syntax error in history file").await;
    fs::write(&history, intact).unwrap();

    let mut file: Value = serde_json::from_slice(&fs::read(node.file()).unwrap()).unwrap();
    file["postgresql"]["parameters"]["logging_collector"] = json!("on");
    file["postgresql"]["parameters"]["log_directory"] = json!(node.dir.join("data.removed-1/roots/log"));
    fs::write(node.file(), file.to_string()).unwrap();
    await_rehearsal(&cluster, "", 1, "of its node file has changed").await;
    node.command(&format!("reload {} --force", node.name)).await;
    await_rehearsal(&cluster, "", 2, "log_directory: PostgreSQL's user cannot").await;

    let slot = "SELECT pg_create_physical_replication_slot('spare')";
    cluster.sql(slot).await;
    fs::write(
        cluster.nodes[new].data_dir().join("pg_replslot/spare/state"),
        [1; 200],
    )
    .unwrap();
    await_rehearsal(&cluster, "", 2, "pg_replslot/spare/state").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_do_not_suffice_for_the_data_cause_no_outage() {
    let Some((mut cluster, primary)) = start().await else {
        return;
    };
    let edit = async |setting: &str| command(&cluster, &format!("edit-config --force --pg {setting}")).await;
    let (code, text) = edit("max_prepared_transactions=0").await;
    assert!(code != 0 && text.contains("prepared transactions"), "{text}");
    cluster.sql("COMMIT PREPARED 'open'").await;
    // The slot is created while the change awaits a restart.
    assert_eq!(edit("wal_level=replica").await.0, 0);
    await_rehearsal(&cluster, "", 1, "wal_level").await;
    cluster
        .sql("SELECT pg_create_logical_replication_slot('reader', 'pgoutput')")
        .await;
    await_rehearsal(&cluster, "", 1, "so a restart reverts them: wal_level").await;
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_converged(STARTUP_S).await;
    let slots = cluster.nodes[primary].postgres.sql("SHOW wal_level").await;
    assert_eq!(slots.unwrap(), "logical");

    let node = &cluster.nodes[cluster.others(primary)[0]];
    fs::remove_file(node.data_dir().join("pg_multixact/offsets/0000")).unwrap();
    await_rehearsal(&cluster, "", 2, "pg_multixact/offsets/0000").await;
}

/// Reboots each member, fails over, rejoins, and makes each member primary. Panics on an outage, a lost service or a clone.
async fn undergo_changes(cluster: &mut TestCluster) {
    let copies = Vec::from_iter(cluster.nodes.iter().map(cloned_at));
    for node in 0..cluster.nodes.len() {
        cluster.nodes[node].terminate();
        cluster.nodes[node].await_exit().await;
        matriarch_chaos::processes::kill_all_of(&cluster.nodes[node].dir);
        cluster.nodes[node].start();
        cluster.await_converged(RETURN_S).await;
    }
    let old = cluster.await_converged(RETURN_S).await;
    for standby in cluster.others(old) {
        cluster.await_streaming(standby, RETURN_S).await;
    }
    let first = fail_over(cluster, old).await;
    cluster.nodes[old].start();
    let mut primary = first;
    for next in cluster.others(first).into_iter().chain([first]) {
        cluster.await_converged(RETURN_S).await;
        let read =
            format!("SELECT count(*) FROM {TABLE} WHERE current_setting('auto_explain.log_analyze') <> ''");
        assert_eq!(cluster.sql(&read).await, ROWS);
        cluster.sql(&format!("UPDATE {TABLE} SET n = n")).await;
        if next != first {
            cluster.switch_over(primary, next).await;
            primary = next;
        }
    }
    assert_eq!(
        Vec::from_iter(cluster.nodes.iter().map(cloned_at)),
        copies,
        "a member was cloned"
    );
}

/// One trial, which panics if the verdict was wrong.
async fn trial(seed: u64) {
    let Some((mut cluster, primary)) = start().await else {
        return;
    };
    // So that there is a history of timelines.
    let (old, primary) = (primary, cluster.others(primary)[0]);
    cluster.switch_over(old, primary).await;
    cluster.await_converged(RETURN_S).await;
    let damage = damage::inflict(&cluster, primary, &mut Dice(seed)).await;
    println!("seed {seed}: {}", damage.description);
    let (mut code, mut text) = command(&cluster, "rehearse --scrub").await;
    if code != 0 {
        // The daemon may repair it.
        tokio::time::sleep(Duration::from_secs(5)).await;
        (code, text) = command(&cluster, "rehearse").await;
    }
    let conditions = Vec::from_iter(text.lines().filter(|line| line.contains("] ")));
    println!("seed {seed}: exit {code}: {}", conditions.first().unwrap_or(&""));
    if code == 0 {
        undergo_changes(&mut cluster).await;
    } else if damage.may_be_harmless {
        let changes = tokio::task::spawn_local(async move { undergo_changes(&mut cluster).await });
        assert!(
            changes.await.is_err(),
            "seed {seed}: a warning about a sound cluster:\n{text}"
        );
    }
}

/// `make test-damage` runs this with other seeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_verdict_on_random_damage_is_right() {
    let seeds = std::env::var("DAMAGE_SEEDS").unwrap_or_else(|_| "1 2".to_owned());
    for seed in seeds.split(' ') {
        LocalSet::new().run_until(trial(seed.parse().unwrap())).await;
    }
}
