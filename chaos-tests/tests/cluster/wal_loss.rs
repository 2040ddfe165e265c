//! A copy loses WAL, by a restored snapshot or by damage: the better copy wins, and is never overwritten without consent.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, processes};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

async fn sql(cluster: &TestCluster, node: usize, statement: &str) -> String {
    cluster.nodes[node].postgres.sql(statement).await.unwrap()
}

async fn insert(cluster: &TestCluster, node: usize, rows: u32) {
    let statement = format!("INSERT INTO kept SELECT generate_series(1, {rows})");
    sql(cluster, node, &statement).await;
}

async fn rows(cluster: &TestCluster, node: usize) -> String {
    sql(cluster, node, "SELECT count(*) FROM kept").await
}

/// A cluster with 1,000 rows on every member, and its primary.
async fn filled(options: Options) -> (TestCluster, usize) {
    let cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(RETURN_S).await;
    sql(&cluster, primary, "CREATE TABLE kept (n int)").await;
    insert(&cluster, primary, 1_000).await;
    await_rows(&cluster, "1000").await;
    (cluster, primary)
}

/// Waits until the cluster has converged, and checks the rows of every member. Returns the primary.
async fn await_rows(cluster: &TestCluster, expected: &str) -> usize {
    let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
    assert_eq!(
        rows(cluster, primary).await,
        expected,
        "{}",
        cluster.diagnostics().await
    );
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    for node in cluster.others(primary) {
        let has_all = async || {
            let found = cluster.nodes[node]
                .postgres
                .sql("SELECT count(*) FROM kept")
                .await;
            found.as_deref() == Ok(expected)
        };
        cluster
            .assert_eventually("a standby has all rows", RETURN_S, has_all)
            .await;
    }
    primary
}

/// Copies a node's data and Raft directories into `to`, while its PostgreSQL is frozen.
fn snapshot(node: &Node, to: &Path) {
    std::fs::create_dir(to).unwrap();
    let frozen = node.postgres.freeze();
    let mut copy = std::process::Command::new("cp");
    let copied = copy
        .arg("-a")
        .arg(node.data_dir())
        .arg(node.dir.join("raft"))
        .arg(to)
        .status();
    frozen.into_iter().for_each(processes::thaw);
    assert!(copied.unwrap().success());
}

/// Replaces these directories by their copies in a snapshot, and removes the snapshot.
fn restore(from: &Path, dirs: impl IntoIterator<Item = PathBuf>) {
    for dir in dirs {
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::rename(from.join(dir.file_name().unwrap()), &dir).unwrap();
    }
    std::fs::remove_dir_all(from).unwrap();
}

/// Commits rows twice. Returns the WAL file and the offset at which the first commit ends.
async fn insert_marked(cluster: &TestCluster, node: usize, before: u32, after: u32) -> (String, u64) {
    insert(cluster, node, before).await;
    let place = "SELECT file_name || ' ' || file_offset FROM pg_walfile_name_offset(pg_current_wal_lsn())";
    let place = sql(cluster, node, place).await;
    insert(cluster, node, after).await;
    let (file, offset) = place.split_once(' ').unwrap();
    (file.to_owned(), offset.parse::<u64>().unwrap())
}

/// Overwrites the checksum of the record at this place, or a part of the page header before it.
pub(crate) fn damage(node: &Node, (file, offset): &(String, u64)) {
    let path = node.data_dir().join("pg_wal").join(file);
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    let at = if offset.is_multiple_of(8_192) {
        *offset
    } else {
        offset + 20
    };
    file.write_all_at(&[0xA5; 4], at).unwrap();
}

async fn await_received(cluster: &TestCluster, primary: usize, standby: usize) {
    let end = sql(cluster, primary, "SELECT pg_current_wal_flush_lsn()").await;
    let question = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
    let has_all = async || sql(cluster, standby, &question).await == "t";
    cluster
        .until("the standby has received all WAL", RETURN_S, has_all)
        .await;
}

async fn await_log(cluster: &TestCluster, node: usize, text: &str) {
    let is_logged = async || cluster.nodes[node].log().contains(text);
    cluster.until(text, RETURN_S, is_logged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_restored_from_an_old_disk_snapshot_is_not_elected() {
    let (mut cluster, primary) = filled(Options::synchronous("quorum")).await;
    let old = cluster.dir().join("snapshot");
    snapshot(&cluster.nodes[primary], &old);
    // The ledger in the snapshot does not know the epoch that this begins.
    let (status, text) = cluster.nodes[primary]
        .rest
        .request("POST", "/restart", "{}")
        .await;
    assert_eq!(status, 200, "{text}");
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    insert(&cluster, primary, 49_000).await;
    for node in cluster.others(primary).into_iter().chain([primary]) {
        cluster.nodes[node].kill_all();
    }
    let node = &cluster.nodes[primary];
    restore(&old, [node.data_dir(), node.dir.join("raft")]);
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_ne!(await_rows(&cluster, "50000").await, primary);
}

/// Has the primary lose three commits that only `ahead` has received, and write beyond them while `take_away` keeps that one
/// unreachable. No reachable member shows the loss.
async fn lose_unseen(
    cluster: &mut TestCluster,
    primary: usize,
    ahead: usize,
    take_away: impl FnOnce(&mut Node),
) {
    let behind = cluster
        .others(primary)
        .into_iter()
        .find(|node| *node != ahead)
        .unwrap();
    let old = cluster.dir().join("snapshot");
    cluster.nodes[behind].kill_all();
    snapshot(&cluster.nodes[primary], &old);
    for _ in 0..3 {
        insert(cluster, primary, 1_000).await;
    }
    cluster.await_streaming(ahead, RETURN_S).await;
    await_received(cluster, primary, ahead).await;
    take_away(&mut cluster.nodes[ahead]);
    cluster.nodes[primary].kill_all();
    // The node's own record does not show the loss either. With an old Raft store too, the two would have no majority.
    restore(&old, [cluster.nodes[primary].data_dir()]);
    let _ = std::fs::remove_file(cluster.nodes[primary].dir.join("raft/last-seen.json"));
    for node in [primary, behind] {
        cluster.nodes[node].start();
    }
    let serves = async || cluster.nodes[primary].rest.is_primary().await;
    cluster
        .until("the primary serves its old data", FAILOVER_S, serves)
        .await;
    insert(cluster, primary, 20_000).await;
}

/// Each of the two copies that have acknowledged a commit returns without it, while the other is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_data_directory_does_not_vouch_for_the_commits_that_it_has_lost() {
    let options = Options::synchronous("quorum").with("synchronous_standby_timeout: 60");
    let (mut cluster, _) = filled(options).await;
    for (is_primary_restored, expected) in [(false, "2000"), (true, "3000")] {
        let primary = cluster.await_converged(RETURN_S).await;
        let [ahead, behind] = cluster.others(primary)[..] else {
            unreachable!()
        };
        let counted = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
        let both_count = async || sql(&cluster, primary, counted).await == "2";
        cluster.until("both standbys count", RETURN_S, both_count).await;
        let [restored, intact] = if is_primary_restored {
            [primary, ahead]
        } else {
            [ahead, primary]
        };
        let old = cluster.dir().join("snapshot");
        cluster.nodes[behind].kill_all();
        snapshot(&cluster.nodes[restored], &old);
        insert(&cluster, primary, 1_000).await;
        let end = sql(&cluster, primary, "SELECT pg_current_wal_flush_lsn() - '0/0'").await;
        let file = cluster.nodes[restored].dir.join("raft/last-seen.json");
        let is_recorded = async || {
            let record: serde_json::Value =
                serde_json::from_slice(&std::fs::read(&file).unwrap_or_default()).unwrap_or_default();
            record["flushed"]["lsn"].as_u64() >= end.parse().ok()
        };
        cluster.holds_within(10, is_recorded).await;
        for node in [intact, restored] {
            cluster.nodes[node].kill_all();
        }
        restore(&old, [cluster.nodes[restored].data_dir()]);
        let mark = cluster.nodes[restored].log().len();
        for node in [restored, behind] {
            cluster.nodes[node].start();
        }
        let is_blocked = async || {
            let explained = cluster.nodes[behind]
                .rest
                .get("/explain")
                .await
                .unwrap_or_default()
                .1;
            cluster.nodes[restored]
                .log_since(mark)
                .contains("it has lost WAL")
                && explained.contains("failover is blocked")
        };
        let is_decided = async || is_blocked().await || cluster.primary().await.is_some();
        cluster.until("a decision", RETURN_S, is_decided).await;
        assert_eq!(cluster.primary().await, None, "an acknowledged commit is lost");
        cluster.nodes[intact].start();
        await_rows(&cluster, expected).await;
    }
}

/// What a returning standby does with its data, by its log after `mark`.
async fn await_decision(cluster: &TestCluster, node: usize, mark: usize) -> &'static str {
    let outcome = async || {
        let log = cluster.nodes[node].log_since(mark);
        ["has diverged", "started streaming", "copying the data"]
            .into_iter()
            .find(|text| log.contains(text))
    };
    cluster.find("a decision", RETURN_S, outcome).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_rejoins_with_more_wal_is_kept_until_an_operator_discards_it() {
    let (mut cluster, primary) = filled(Options::long_lease()).await;
    let ahead = cluster.others(primary)[0];
    lose_unseen(&mut cluster, primary, ahead, Node::kill_all).await;
    let mark = cluster.nodes[ahead].log().len();
    cluster.nodes[ahead].start();
    assert_eq!(await_decision(&cluster, ahead, mark).await, "has diverged");
    assert_eq!(cluster.nodes[ahead].postgres.postmaster_pid(), None);

    // The record belongs to the data, and survives the node's identity.
    cluster.nodes[ahead].kill_all();
    cluster.nodes[ahead].wipe_raft();
    let mark = cluster.nodes[ahead].log().len();
    cluster.nodes[ahead].start();
    assert_eq!(await_decision(&cluster, ahead, mark).await, "has diverged");
    assert_eq!(cluster.nodes[ahead].postgres.postmaster_pid(), None);
    let (status, text) = cluster.nodes[ahead]
        .rest
        .request("POST", "/reinitialize", "{}")
        .await;
    assert_eq!(status, 200, "{text}");
    await_rows(&cluster, "21000").await;
    assert_kept(&cluster.nodes[ahead], 3);

    // The same while its PostgreSQL keeps running, and reconnects before anything can be compared.
    lose_unseen(&mut cluster, primary, ahead, |node| {
        node.freeze_daemon();
        node.postgres.freeze();
    })
    .await;
    let mark = cluster.nodes[ahead].log().len();
    let frozen = processes::of(&cluster.nodes[ahead].dir);
    frozen.iter().for_each(|process| processes::thaw(process.pid));
    let is_set_aside = async || {
        let node = &cluster.nodes[ahead];
        node.log_since(mark).contains("has diverged")
            && node.postgres.sql("SHOW primary_conninfo").await.as_deref() == Ok("")
    };
    cluster
        .until("the diverged standby is disconnected", RETURN_S, is_set_aside)
        .await;
    assert_eq!(rows(&cluster, ahead).await, "24000");
    assert_eq!(cluster.nodes[ahead].rest.get("/replica").await.unwrap().0, 503);
}

/// Checks the log's line about discarded WAL, and that the directory which it names holds a segment.
pub(crate) fn assert_kept(node: &Node, at_least: u64) {
    let log = node.log();
    let (_, line) = log.rsplit_once("discarding WAL with ").expect("no WAL was kept");
    let line = line.lines().next().unwrap();
    let commits: u64 = line.split(' ').next().unwrap().parse().unwrap();
    // Autovacuum may have committed too.
    assert!((at_least..at_least + 10).contains(&commits), "{line}");
    let dir = PathBuf::from(line.rsplit_once(" are kept in ").unwrap().1.trim());
    let sizes = std::fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().metadata().unwrap().len());
    assert_eq!(sizes.max(), Some(16 << 20));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_with_damaged_wal_is_not_promoted_and_does_not_count_in_elections() {
    let (mut cluster, primary) = filled(Options::synchronous("quorum")).await;
    let damaged = cluster.others(primary)[0];
    sql(&cluster, damaged, "SELECT pg_wal_replay_pause()").await;
    let place = insert_marked(&cluster, primary, 5_000, 4_000).await;
    await_received(&cluster, primary, damaged).await;
    damage(&cluster.nodes[damaged], &place);
    // A switchover would wait for its replay.
    let body = format!(r#"{{"candidate": "{}"}}"#, cluster.nodes[damaged].name);
    cluster
        .until("the reports", RETURN_S, async || {
            cluster
                .get_latest(primary, "/cluster")
                .await
                .matches("\"receive_lag\": 0,")
                .count()
                == 2
        })
        .await;
    let (_, answer) = cluster.nodes[primary]
        .rest
        .request("POST", "/failover", &body)
        .await;
    let primary = await_rows(&cluster, "10000").await;
    assert!(!answer.contains("Successfully"), "{answer}");
    await_log(&cluster, damaged, "its WAL is damaged or incomplete").await;

    // Only the damaged standby has acknowledged the last commits, and the primary is lost.
    let damaged = cluster.others(primary)[0];
    let behind = cluster.others(primary)[1];
    let counted = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    let both_count = async || sql(&cluster, primary, counted).await == "2";
    cluster.until("both standbys count", RETURN_S, both_count).await;
    sql(&cluster, damaged, "SELECT pg_wal_replay_pause()").await;
    let receiver = cluster.nodes[behind].postgres.freeze_receiver();
    let place = insert_marked(&cluster, primary, 1_000, 1_000).await;
    damage(&cluster.nodes[damaged], &place);
    cluster.nodes[primary].kill_all();
    cluster.nodes[behind].postgres.discard_receiver(receiver);
    let has_reacted = async || {
        cluster.nodes[damaged].log().contains("standby is damaged") || cluster.primary().await.is_some()
    };
    cluster
        .until("the promise of the damaged standby", FAILOVER_S, has_reacted)
        .await;
    cluster.nodes[primary].start();
    cluster.await_primary(FAILOVER_S, |_| true).await;
    // Replay stalls at the damaged record, which a restart fetches again.
    let _ = cluster.nodes[damaged]
        .postgres
        .sql("SELECT pg_wal_replay_resume()")
        .await;
    await_rows(&cluster, "12000").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_is_cloned_if_the_primary_sends_the_same_damaged_record_again() {
    let (cluster, primary) = filled(Options::synchronous("quorum")).await;
    let standbys = cluster.others(primary);
    sql(&cluster, standbys[0], "SELECT pg_wal_replay_pause()").await;
    let place = insert_marked(&cluster, primary, 5_000, 4_000).await;
    for standby in &standbys {
        await_received(&cluster, primary, *standby).await;
    }
    for node in [primary, standbys[0]] {
        damage(&cluster.nodes[node], &place);
    }
    sql(&cluster, standbys[0], "SELECT pg_wal_replay_resume()").await;
    await_log(
        &cluster,
        standbys[0],
        "is still damaged after it was fetched again",
    )
    .await;
    assert_eq!(await_rows(&cluster, "10000").await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_whose_crash_recovery_would_end_early_is_not_started() {
    // With this ttl a crashed primary is started again in place.
    let (cluster, primary) = filled(Options {
        ttl: 20.0,
        ..Options::default()
    })
    .await;
    let place = insert_marked(&cluster, primary, 5_000, 24_000).await;
    await_rows(&cluster, "30000").await;
    damage(&cluster.nodes[primary], &place);
    let mark = cluster.nodes[primary].log().len();
    cluster.nodes[primary].postgres.kill_postmaster();
    let has_started = async || {
        let log = cluster.nodes[primary].log_since(mark);
        // The loss is noticed before the start if the end of the WAL is read from before the damage.
        ["its WAL is damaged", "it has lost WAL", "accepting writes"]
            .iter()
            .any(|text| log.contains(text))
    };
    cluster
        .until("the restart in place", FAILOVER_S, has_started)
        .await;
    assert_ne!(await_rows(&cluster, "30000").await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_without_wal_reports_it_and_is_cloned_only_from_a_running_primary() {
    let (mut cluster, primary) = filled(Options::synchronous("quorum")).await;
    let emptied = cluster.others(primary)[0];
    let intact = cluster.others(primary)[1];
    cluster.nodes[emptied].kill_all();
    for file in std::fs::read_dir(cluster.nodes[emptied].data_dir().join("pg_wal")).unwrap() {
        let _ = std::fs::remove_file(file.unwrap().path());
    }
    cluster.nodes[emptied].start();
    await_log(&cluster, emptied, "pg_wal holds no valid WAL record").await;

    // In a pause the dead primary remains the agreed one.
    cluster.configure(intact, r#"{"pause": true}"#).await;
    cluster.nodes[primary].kill_all();
    let is_refused = async || {
        let (_, text) = cluster.nodes[intact]
            .rest
            .request("POST", "/reinitialize", "{}")
            .await;
        text.contains("Cluster has no leader")
    };
    cluster.until("reinit is refused", RETURN_S, is_refused).await;
    cluster.nodes[primary].start();
    cluster.configure(intact, r#"{"pause": false}"#).await;
    cluster.await_primary(FAILOVER_S, |_| true).await;
    let knows_primary = async || {
        let state = cluster.nodes[emptied]
            .rest
            .get_json("/explain")
            .await
            .unwrap_or_default();
        let mut members = state["members"].as_array().into_iter().flatten();
        members.any(|member| {
            member["role"] == "primary" && member["state"] == "running" && member["present"] == true
        })
    };
    cluster
        .until("the standby knows the primary", RETURN_S, knows_primary)
        .await;
    cluster
        .retry_request(emptied, "POST", "/reinitialize", "{}")
        .await;
    await_rows(&cluster, "1000").await;
}
