//! Machines and servers that have a member's name but not its history: blank replacements, restored snapshots, and clones.

use crate::members::matriarch;
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, plain};
use std::path::{Path, PathBuf};

fn copy(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .status();
    assert!(copied.unwrap().success());
}

/// The directories that make up the disk of a node.
fn disk(node: &Node) -> [PathBuf; 2] {
    [node.dir.join("raft"), node.data_dir()]
}

fn erase(node: &Node) {
    disk(node)
        .iter()
        .for_each(|dir| std::fs::remove_dir_all(dir).unwrap());
}

async fn sql(cluster: &TestCluster, node: usize, statement: &str) -> String {
    cluster.nodes[node].postgres.sql(statement).await.unwrap()
}

/// Waits until exactly these standbys are synchronous.
async fn await_synchronous(cluster: &TestCluster, primary: usize, standbys: &[usize]) {
    let names: Vec<String> = standbys
        .iter()
        .map(|i| format!("\"{}\"", cluster.nodes[*i].name))
        .collect();
    let wanted = format!("ANY 1 ({})", names.join(","));
    cluster
        .until(
            &format!("the synchronous standbys are {wanted}"),
            RETURN_S,
            async || {
                let node = &cluster.nodes[primary];
                let metrics = node.rest.get("/metrics").await.unwrap_or_default().1;
                let is_settled =
                    |line: &str| line.starts_with("matriarch_sync_settled") && line.ends_with(" 1");
                node.postgres.sql("SHOW synchronous_standby_names").await.as_ref() == Ok(&wanted)
                    && metrics.lines().any(is_settled)
            },
        )
        .await;
}

/// Waits until `list` on a node prints `text`, and returns its output.
async fn await_listed(cluster: &TestCluster, node: usize, text: &str) -> String {
    let file = cluster.nodes[node].file().display().to_string();
    cluster
        .find(&format!("`list` prints {text:?}"), STARTUP_S, async || {
            let (_, printed) = matriarch(&["-c", &file, "list"]).await;
            printed.contains(text).then_some(printed)
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_empty_nodes_join_the_survivor_after_the_suggested_command_is_run() {
    let mut cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
    await_synchronous(&cluster, primary, &cluster.others(primary)).await;
    sql(
        &cluster,
        primary,
        "CREATE TABLE t AS SELECT generate_series(1, 1000)",
    )
    .await;
    let survivor = cluster.others(primary)[0];
    cluster.await_streaming(survivor, RETURN_S).await;
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    let blank = cluster.others(survivor);
    for node in &blank {
        erase(&cluster.nodes[*node]);
        cluster.nodes[*node].start();
    }
    await_listed(&cluster, blank[0], "bootstrap --without").await;

    cluster.nodes[survivor].start();
    await_listed(&cluster, blank[0], "has lost its majority").await;
    let printed = await_listed(&cluster, survivor, "`matriarch recover ").await;
    let command = printed
        .split('`')
        .find_map(|part| part.strip_prefix("matriarch recover "));
    let mut words = vec!["recover", "--force"];
    words.extend(command.unwrap().split(' '));
    let (done, output) = matriarch(&words).await;
    assert!(done, "{output}");
    assert_eq!(cluster.await_converged(STARTUP_S).await, survivor);
    for node in 0..3 {
        assert_eq!(sql(&cluster, node, "SELECT count(*) FROM t").await, "1000");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_whose_promotion_was_never_confirmed_is_recovered() {
    let options = Options {
        postgresql:
            "  pre_promote: sh -c 'touch {dir}/elected; until [ -e {dir}/proceed ]; do sleep 0.05; done'\n"
                .to_owned(),
        ..Options::synchronous("quorum")
    };
    let mut cluster = TestCluster::start(3, options).await;
    let (primary, leader) = cluster.await_separate_raft_leader(FAILOVER_S).await;
    let survivor = 3 - primary - leader;
    await_synchronous(&cluster, primary, &cluster.others(primary)).await;
    sql(
        &cluster,
        primary,
        "CREATE TABLE t AS SELECT generate_series(1, 1000)",
    )
    .await;
    let node = &cluster.nodes[survivor];
    let elected = cluster.nodes[survivor].dir.join("elected");
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[primary].name, node.name
    );
    tokio::select! {
        answer = node.rest.request("POST", "/switchover", &body) => panic!("{answer:?}"),
        () = cluster.until("the election", FAILOVER_S, async || elected.exists()) => {}
    }
    for node in [leader, primary] {
        cluster.nodes[node].freeze_daemon();
    }
    std::fs::write(node.dir.join("proceed"), "").unwrap();
    let is_promoted = async || {
        node.log()
            .contains("database system is ready to accept connections")
    };
    cluster.until("the promotion", FAILOVER_S, is_promoted).await;
    cluster.nodes.iter_mut().for_each(Node::kill_all);

    recover_and_rejoin(&mut cluster, survivor).await;
}

/// Recovers a stopped cluster from `survivor`, and checks that all nodes then have its 1,000 rows. Returns the command's output.
async fn recover_and_rejoin(cluster: &mut TestCluster, survivor: usize) -> String {
    let file = cluster.nodes[survivor].file().display().to_string();
    let (done, output) = matriarch(&["recover", &file, "--force", "--accept-data-loss"]).await;
    assert!(done, "{output}");
    cluster.nodes[survivor].start();
    cluster.await_primary(FAILOVER_S, |node| node == survivor).await;
    for node in cluster.others(survivor) {
        cluster.nodes[node].wipe_raft();
        cluster.nodes[node].start();
    }
    assert_eq!(cluster.await_converged(STARTUP_S).await, survivor);
    for node in 0..3 {
        assert_eq!(sql(cluster, node, "SELECT count(*) FROM t").await, "1000");
    }
    output
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_missed_a_failover_begins_an_unused_timeline() {
    let mut cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let survivor = cluster.await_primary(FAILOVER_S, |_| true).await;
    sql(
        &cluster,
        survivor,
        "CREATE TABLE t AS SELECT generate_series(1, 1000)",
    )
    .await;
    let wal_file = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)";
    for knows_of_failover in [false, true] {
        await_synchronous(&cluster, survivor, &cluster.others(survivor)).await;
        cluster.nodes[survivor].kill_all();
        let lost = cluster.await_primary(FAILOVER_S, |node| node != survivor).await;
        sql(&cluster, lost, "INSERT INTO t VALUES (0)").await;
        let abandoned = sql(&cluster, lost, wal_file).await;
        let data = cluster.nodes[survivor].data_dir();
        if knows_of_failover {
            copy(&data, &data.with_extension("snapshot"));
            cluster.nodes[survivor].start();
            cluster.await_streaming(survivor, RETURN_S).await;
            cluster.nodes[survivor].kill_all();
            std::fs::remove_dir_all(&data).unwrap();
            std::fs::rename(data.with_extension("snapshot"), &data).unwrap();
        }
        for node in cluster.others(survivor) {
            cluster.nodes[node].kill_all();
        }
        let output = recover_and_rejoin(&mut cluster, survivor).await;
        assert_eq!(
            output.contains("lacks all commits"),
            knows_of_failover,
            "{output}"
        );
        assert!(sql(&cluster, survivor, wal_file).await > abandoned);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_restored_from_a_snapshot_gets_a_new_identity_and_failover_works() {
    let mut cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let (primary, leader) = cluster.await_separate_raft_leader(FAILOVER_S).await;
    let reverted = 3 - primary - leader;
    await_synchronous(&cluster, primary, &cluster.others(primary)).await;
    let identity = async |node: &Node| {
        let ledger = std::fs::read(node.dir.join("raft/node.json")).unwrap();
        let ledger: serde_json::Value = serde_json::from_slice(&ledger).unwrap();
        (node.rest.explain("/raft/id").await, ledger["incarnation"].clone())
    };
    let before = identity(&cluster.nodes[reverted]).await;
    cluster.nodes[reverted].kill_all();
    let dirs = disk(&cluster.nodes[reverted]);
    dirs.iter()
        .for_each(|dir| copy(dir, &dir.with_extension("snapshot")));
    cluster.nodes[reverted].start();
    cluster.await_streaming(reverted, RETURN_S).await;
    for megabytes in 5..8 {
        let patch = format!(r#"{{"postgresql": {{"parameters": {{"work_mem": "{megabytes}MB"}}}}}}"#);
        assert_eq!(
            cluster.nodes[primary]
                .rest
                .request("PATCH", "/config", &patch)
                .await
                .0,
            200
        );
    }
    sql(
        &cluster,
        primary,
        "CREATE TABLE t AS SELECT generate_series(1, 1000)",
    )
    .await;
    assert!(cluster.get_latest(reverted, "/config").await.contains("7MB"));

    cluster.nodes[reverted].kill_all();
    erase(&cluster.nodes[reverted]);
    dirs.iter()
        .for_each(|dir| copy(&dir.with_extension("snapshot"), dir));
    cluster.nodes[reverted].start();
    cluster
        .until(
            "it votes under a new id, with a new incarnation",
            RETURN_S,
            async || {
                let node = &cluster.nodes[reverted];
                let (id, incarnation) = identity(node).await;
                let voters = cluster.nodes[primary].rest.voters().await.unwrap_or_default();
                id.is_some()
                    && id != before.0
                    && voters.get(&node.name) == id.as_ref()
                    && incarnation != before.1
            },
        )
        .await;
    cluster.await_streaming(reverted, RETURN_S).await;
    await_synchronous(&cluster, primary, &cluster.others(primary)).await;
    cluster.nodes[primary].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |i| i != primary).await;
    assert_eq!(sql(&cluster, new, "SELECT count(*) FROM t").await, "1000");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_that_streams_under_a_members_name_is_reported_and_no_commit_is_lost() {
    // Stalled standbys stay synchronous, so only the detection of the clone protects the commit.
    let options = Options::synchronous("quorum").with("synchronous_standby_timeout: 120s");
    let mut cluster = TestCluster::start(3, options).await;
    let (primary, other) = cluster.await_separate_raft_leader(FAILOVER_S).await;
    let cloned = 3 - primary - other;
    await_synchronous(&cluster, primary, &cluster.others(primary)).await;
    cluster.nodes[cloned].kill_all();
    let clone = cluster.dir().join("clone");
    copy(&cluster.nodes[cloned].data_dir(), &clone);
    cluster.nodes[cloned].start();
    cluster.await_streaming(cloned, RETURN_S).await;
    std::fs::remove_file(clone.join("postmaster.pid")).unwrap();
    let options = format!(
        "-c listen_addresses= -c primary_slot_name= -c unix_socket_directories={}",
        clone.display()
    );
    plain::start(&clone, &options);
    let warning = format!("under the name of {}", cluster.nodes[cloned].name);
    await_listed(&cluster, primary, &warning).await;
    await_synchronous(&cluster, primary, &[other]).await;

    // The member lacks this commit; the clone has it, and must not have acknowledged it in the member's place.
    cluster.await_streaming(cloned, RETURN_S).await;
    let receiver = cluster.nodes[cloned].postgres.freeze_receiver();
    sql(
        &cluster,
        primary,
        "CREATE TABLE t AS SELECT generate_series(1, 1000)",
    )
    .await;
    cluster.nodes[primary].kill_all();
    cluster.nodes[cloned].postgres.discard_receiver(receiver);
    assert_eq!(cluster.await_primary(FAILOVER_S, |i| i != primary).await, other);
    assert_eq!(sql(&cluster, other, "SELECT count(*) FROM t").await, "1000");
    plain::stop(&clone);
}
