//! Updates and downgrades of Matriarch itself, as docs/how-to/restart-and-update.md describes them, under load.

use crate::{Clients, FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Node, Options, PinnedWriter, TestCluster, Writer, oracle, processes, writer};
use matriarch_core::cluster::LEVEL;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// More Raft log entries than a leader keeps before its snapshot.
const KEPT_ENTRIES: usize = 1_400;
/// More than any build applies between two snapshots.
const MOST_ENTRIES: usize = 12_000;
/// The directories of the two backup repositories.
const REPOSITORIES: [&str; 2] = ["repository", "off-site"];

/// Three nodes with proxies, each with its own copy of the binary.
async fn cluster_of(binary: &Path, has_backups: bool) -> TestCluster {
    let options = Options {
        sections: "proxy: {listen: '{ip}', allow_superusers: true}\n".to_owned(),
        max_connections: 100,
        ..Options::synchronous("quorum")
    };
    let mut cluster = TestCluster::new(3, options);
    if has_backups {
        let [first, second] = REPOSITORIES.map(|name| cluster.dir().join(name));
        std::fs::create_dir(&second).unwrap();
        chown_to_postgres(&second);
        let (first, second) = (first.display(), second.display());
        cluster.use_repository(Some(&format!(
            "  repository: {first}\n  options: {{repo2-path: {second}}}\n"
        )));
    }
    for node in &mut cluster.nodes {
        node.install(binary);
        node.start();
    }
    cluster.await_converged(RETURN_S).await;
    cluster
}

async fn command(node: &Node, words: &str) -> (i32, String) {
    let file = node.file().display().to_string();
    matriarch(&[&["-c", &file], &Vec::from_iter(words.split(' '))[..]].concat()).await
}

/// The Matriarch processes of a node that run a replaced binary.
fn outdated(node: &Node) -> Vec<i32> {
    let is_replaced = |pid: &i32| {
        std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe.ends_with("matriarch (deleted)"))
    };
    let pids = processes::of(&node.dir).into_iter().map(|process| process.pid);
    pids.filter(is_replaced).collect()
}

async fn await_outdated(cluster: &TestCluster, node: usize) {
    let is_reported = async || {
        let conditions = cluster.nodes[node].rest.conditions().await.unwrap_or_default();
        conditions
            .iter()
            .any(|found| found.code == matriarch_core::cluster::Code::BinaryOutdated)
    };
    cluster.until("binary-outdated", RETURN_S, is_reported).await;
}

/// Completes the update of a node on which another binary was installed.
async fn restart_rolling(cluster: &TestCluster, node: usize, clients: &Clients) {
    cluster.await_converged(RETURN_S).await;
    await_outdated(cluster, node).await;
    let (code, text) = command(&cluster.nodes[node], "restart --rolling --force").await;
    assert_eq!(code, 0, "{text}\n{}", cluster.diagnostics().await);
    assert_eq!(outdated(&cluster.nodes[node]), [0; 0]);
    clients.await_writes(cluster).await;
}

/// Makes a node the primary, and kills it.
async fn fail_over_from(cluster: &mut TestCluster, node: usize, clients: &Clients) {
    switch_to(cluster, node, clients).await;
    cluster.nodes[node].kill_all();
    cluster.await_primary(FAILOVER_S, |primary| primary != node).await;
    clients.await_writes(cluster).await;
}

async fn switch_to(cluster: &TestCluster, node: usize, clients: &Clients) {
    let primary = cluster.await_converged(RETURN_S).await;
    if primary != node {
        cluster.switch_over(primary, node).await;
    }
    clients.await_writes(cluster).await;
    cluster.await_converged(RETURN_S).await;
}

/// The contents of the files below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let contents = |path: PathBuf| {
        if path.is_dir() {
            files(&path)
        } else {
            BTreeMap::from_iter(std::fs::read(&path).map(|bytes| (path, bytes)))
        }
    };
    paths.flat_map(contents).collect()
}

/// Starts a stopped node after the others have removed the log entries that it lacks, so that it has to install their snapshot.
async fn return_by_snapshot(cluster: &mut TestCluster, node: usize) {
    let others = cluster.others(node);
    let snapshots =
        |cluster: &TestCluster, node: usize| files(&cluster.nodes[node].dir.join("raft/snapshots"));
    let mut before = Vec::new();
    let mut marker = String::new();
    for entry in 0.. {
        assert!(entry < MOST_ENTRIES, "no snapshot was made");
        if entry == KEPT_ENTRIES {
            before.extend(others.iter().map(|other| snapshots(cluster, *other)));
        }
        if entry > KEPT_ENTRIES
            && others
                .iter()
                .zip(&before)
                .all(|(other, old)| snapshots(cluster, *other) != *old)
        {
            break;
        }
        marker = format!("{}", 1_000_000 + matriarch_base::clock::wall_ms() % 100_000_000);
        let change = format!(r#"{{"maximum_lag_on_failover": {marker}}}"#);
        cluster.nodes[others[0]]
            .rest
            .request("PATCH", "/config", &change)
            .await;
    }
    let own = snapshots(cluster, node);
    cluster.nodes[node].start();
    let has_caught_up = async || {
        let config = cluster.nodes[node].rest.get("/config").await;
        config.is_some_and(|(_, config)| config.contains(&marker))
    };
    cluster
        .until("the node has the last change", RETURN_S, has_caught_up)
        .await;
    assert_ne!(snapshots(cluster, node), own);
}

/// Takes and expires backups through a node. A release that ignored a field of these requests would use the first repository, or take a
/// backup instead of expiring.
async fn use_second_repository(cluster: &TestCluster, node: usize) {
    let backups = || {
        REPOSITORIES.map(|name| {
            let entries = std::fs::read_dir(cluster.dir().join(name).join("backup/main")).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            names.filter(|name| name.ends_with(['F', 'I'])).count()
        })
    };
    for (line, added) in [("backup now --repo 2", 1), ("backup expire --repo 2", 0)] {
        cluster.await_first_backup().await;
        let [first, second] = backups();
        cluster.nodes[node].command(line).await;
        assert_eq!(backups(), [first, second + added], "{line}");
    }
}

/// Replaces the binary node by node. While the versions are mixed, each fails over to the other and sends it a snapshot.
async fn roll(cluster: &mut TestCluster, binary: &Path, clients: &Clients) {
    eprintln!("node1: the daemon is replaced, and keeps the previous guard and proxy");
    cluster.nodes[0].install(binary);
    switch_to(cluster, 1, clients).await;
    cluster.nodes[0].kill_daemon();
    cluster.nodes[0].start();
    switch_to(cluster, 0, clients).await;
    assert_eq!(outdated(&cluster.nodes[0]).len(), 2);
    restart_rolling(cluster, 0, clients).await;

    eprintln!("node1 fails, and returns with a snapshot of the previous version");
    fail_over_from(cluster, 0, clients).await;
    return_by_snapshot(cluster, 0).await;
    cluster.nodes[1].install(binary);
    restart_rolling(cluster, 1, clients).await;

    eprintln!("node3 fails, and returns with a snapshot of the next version");
    fail_over_from(cluster, 2, clients).await;
    return_by_snapshot(cluster, 2).await;
    cluster.await_converged(RETURN_S).await;
    for node in [0, 2] {
        use_second_repository(cluster, node).await;
    }
    cluster.nodes[2].install(binary);
    restart_rolling(cluster, 2, clients).await;
}

/// Clients of every server, and one that writes through the proxies.
async fn load(cluster: &TestCluster) -> Clients {
    writer::prepare(cluster).await;
    let mut config = tokio_postgres::Config::new();
    config.user("postgres").password(PASSWORD).port(5_000);
    for node in &cluster.nodes {
        config.host(node.ip.to_string());
    }
    let clients = Clients {
        writer: Writer::start_through(config),
        pinned: PinnedWriter::start_all(cluster),
    };
    clients.await_writes(cluster).await;
    clients
}

/// Checks that no commit was lost, and returns their number. The client of the proxies does not know its node, and is checked
/// separately.
async fn verify(cluster: &TestCluster, clients: Clients) -> usize {
    let mut commits = 0;
    for writes in [
        clients.writer.stop().await,
        PinnedWriter::stop_all(clients.pinned).await,
    ] {
        let verdict = oracle::verify(
            cluster,
            cluster.await_primary(FAILOVER_S, |_| true).await,
            &writes,
        )
        .await;
        verdict.assert_nothing_lost();
        commits += verdict.acked;
    }
    commits
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs another build: make test-compat FROM=REF"]
async fn a_loaded_cluster_is_updated_and_downgraded_node_by_node() {
    let previous =
        PathBuf::from(std::env::var_os("PREVIOUS_BIN").expect("PREVIOUS_BIN names the other build"));
    let mut cluster = cluster_of(&previous, true).await;
    let clients = load(&cluster).await;
    for binary in [matriarch_binary(), previous] {
        eprintln!("installing {}", binary.display());
        roll(&mut cluster, &binary, &clients).await;
    }
    let commits = verify(&cluster, clients).await;
    let (code, text) = command(&cluster.nodes[0], "backup verify").await;
    assert_eq!(code, 0, "{text}");
    for node in &cluster.nodes {
        let log = node.log();
        let signs = [
            "newer version",
            "newer release",
            "could not decode",
            "missing field",
            "unknown variant",
        ];
        let unread = log
            .lines()
            .find(|line| signs.iter().any(|sign| line.contains(sign)));
        assert_eq!(unread, None, "{}", node.name);
    }
    eprintln!("{commits} commits were acknowledged, and none was lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_downgrade_is_refused_before_anything_is_changed_and_an_update_replaces_every_process() {
    let mut cluster = cluster_of(&matriarch_binary(), false).await;
    let clients = load(&cluster).await;
    let standby = cluster.others(cluster.await_converged(RETURN_S).await)[0];
    cluster.nodes[standby].install(&matriarch_binary());
    await_outdated(&cluster, standby).await;

    // As if the running daemon were of a later release.
    let raft = cluster.nodes[standby].dir.join("raft");
    let running = outdated(&cluster.nodes[standby]);
    let set_format = |format: u16| {
        let mut ledger: serde_json::Value =
            serde_json::from_slice(&std::fs::read(raft.join("node.json")).unwrap()).unwrap();
        ledger["version"] = format.into();
        std::fs::write(raft.join("node.json"), ledger.to_string()).unwrap();
    };
    set_format(LEVEL + 1);
    let name = &cluster.nodes[standby].name;
    let (code, text) = command(&cluster.nodes[standby], "restart --rolling --force").await;
    assert!(
        code == 1 && text.contains("cannot downgrade") && text.contains(name),
        "{text}"
    );
    assert_eq!(
        (outdated(&cluster.nodes[standby]), 3),
        (running.clone(), running.len())
    );
    set_format(LEVEL);
    let is_proxy = |process: &processes::Process| process.args.get(1).is_some_and(|arg| arg == "proxy");
    let proxy = processes::of(&cluster.nodes[standby].dir)
        .into_iter()
        .find(is_proxy);
    processes::freeze(proxy.unwrap().pid);
    restart_rolling(&cluster, standby, &clients).await;

    cluster.await_converged(RETURN_S).await;
    cluster.nodes[standby].kill_all();
    set_format(LEVEL + 1);
    let before = files(&cluster.nodes[standby].dir);
    let file = cluster.nodes[standby].file();
    let (code, text) = matriarch(&["run", file.to_str().unwrap()]).await;
    assert!(code == 1 && text.contains("cannot downgrade"), "{text}");
    assert!(before == files(&cluster.nodes[standby].dir));
    std::fs::write(raft.join("node.json"), "{").unwrap();
    let (code, text) = matriarch(&["check", file.to_str().unwrap()]).await;
    assert!(code == 1 && text.contains("node.json is damaged"), "{text}");
    clients.await_writes(&cluster).await;
    verify(&cluster, clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_is_replaced_while_the_binary_is_missing() {
    let cluster = cluster_of(&matriarch_binary(), false).await;
    let primary = &cluster.nodes[cluster.await_converged(RETURN_S).await];
    let guard = primary.guard_pid();
    std::fs::remove_file(primary.binary()).unwrap();
    primary.kill_guard();
    let is_replaced = async || primary.guard_pid().is_some_and(|new| Some(new) != guard);
    cluster.until("a new guard", RETURN_S, is_replaced).await;
    cluster.await_converged(RETURN_S).await;
}
