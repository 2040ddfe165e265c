//! Two clusters with one database: tokens, a failover upstream, and the return of a lost site. All cases share the same two clusters.

use crate::health::{await_condition, await_status};
use crate::standby_cluster::standby_leader;
use crate::wal_gone::inode;
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, processes};
use matriarch_core::cluster::Code;
use std::path::Path;

/// Runs a command, and requires this exit status.
pub async fn run(node: &Node, words: &str, status: i32) -> String {
    let file = node.file().display().to_string();
    let words: Vec<&str> = ["-c", &file].into_iter().chain(words.split(' ')).collect();
    let (found, text) = crate::matriarch(&words).await;
    assert_eq!(found, status, "{words:?}: {text}");
    text
}

async fn is_refused(cluster: &TestCluster, words: &str, why: &str) {
    let text = run(&cluster.nodes[0], words, 1).await;
    assert!(text.contains(why), "{words}: {text}");
}

/// The token that the cluster has issued.
pub async fn token(cluster: &TestCluster) -> String {
    let issued = async || {
        Some(
            cluster.nodes[0].rest.get_json("/site").await?["token"]
                .as_str()?
                .to_owned(),
        )
    };
    cluster.find("a token", RETURN_S, issued).await
}

fn hosts(cluster: &TestCluster) -> String {
    let all: Vec<String> = cluster.nodes.iter().map(|node| node.ip.to_string()).collect();
    all.join(",")
}

fn demote_to(cluster: &TestCluster) -> String {
    format!(
        "demote-cluster --host {} --port {POSTGRES_PORT} --force",
        hosts(cluster)
    )
}

async fn sql(cluster: &TestCluster, statement: &str) {
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    cluster.nodes[primary].postgres.sql(statement).await.unwrap();
}

/// Waits until every member has exactly these rows.
async fn has(cluster: &TestCluster, rows: &str) {
    for node in &cluster.nodes {
        let found = async || {
            node.postgres
                .sql("SELECT string_agg(id::text, ' ' ORDER BY id) FROM rows")
                .await
                .as_deref()
                == Ok(rows)
        };
        cluster
            .until(&format!("rows {rows} on {}", node.name), STARTUP_S, found)
            .await;
    }
}

async fn leader(cluster: &TestCluster) -> &Node {
    &cluster.nodes[cluster
        .find("a standby leader", STARTUP_S, async || {
            standby_leader(cluster).await
        })
        .await]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_two_clusters_accepts_writes_and_none_discards_acknowledged_commits() {
    let options = || Options::synchronous("quorum").with("synchronous_mode_strict: true");
    let mut a = TestCluster::start(3, options()).await;
    sql(&a, "CREATE TABLE rows AS SELECT 1 AS id").await;
    let section = format!(
        "standby_cluster: {{host: '{}', port: {POSTGRES_PORT}}}",
        hosts(&a)
    );
    let mut b = TestCluster::new(2, options().with(&section));
    b.nodes.iter_mut().for_each(Node::start);
    has(&b, "1").await;
    is_refused(
        &b,
        "promote-cluster --without-token --force",
        "still has a primary",
    )
    .await;
    let switch = format!(
        "site switch --to {} --force --primary-slot-name missing",
        b.nodes[0].file().display()
    );
    is_refused(&a, &switch, "would not create replication slot").await;
    Box::pin(the_published_state_cannot_be_overridden(&a)).await;
    Box::pin(a_token_is_valid_once(&a, &b)).await;
    Box::pin(unacknowledged_wal_is_rewound(&mut a, &b)).await;
    Box::pin(a_lost_site_stays_closed(&mut a, &mut b)).await;
    Box::pin(a_stopped_site_is_demoted(&mut b, &mut a)).await;
}

async fn the_published_state_cannot_be_overridden(cluster: &TestCluster) {
    let server = &cluster.nodes[0].postgres;
    server
        .sql("ALTER SYSTEM SET matriarch.cluster = 'other'")
        .await
        .unwrap();
    server.sql("SELECT pg_reload_conf()").await.unwrap();
    let left = "SELECT count(*) FROM pg_file_settings WHERE 'other' IN (setting, current_setting('matriarch.cluster'))";
    cluster
        .until("the parameter to be restored", RETURN_S, async || {
            server.sql(left).await.as_deref() == Ok("0")
        })
        .await;
}

async fn a_token_is_valid_once(a: &TestCluster, b: &TestCluster) {
    run(&a.nodes[0], &demote_to(b), 0).await;
    let issued = token(a).await;
    await_condition(a, 0, 2, Code::SiteSwitchPending).await;
    let promote = |token: &str| format!("promote-cluster --token {token} --force");
    is_refused(a, &promote(&issued), "not for this cluster").await;
    run(&b.nodes[0], &format!("site decline {issued}"), 0).await;
    is_refused(b, &promote(&issued), "no longer valid").await;
    run(&a.nodes[0], &promote(&token(b).await), 0).await;

    let copies = || a.nodes.iter().chain(&b.nodes).map(inode).collect::<Vec<_>>();
    let before = copies();
    for (from, to) in [(a, b), (b, a)] {
        sql(from, "UPDATE rows SET id = -id").await;
        run(
            &from.nodes[0],
            &format!("site switch --to {} --force", to.nodes[0].file().display()),
            0,
        )
        .await;
        to.await_converged(STARTUP_S).await;
        leader(from).await;
    }
    has(b, "1").await;
    assert_eq!(copies(), before, "a member was cloned");
}

/// Only the standby cluster receives a commit, which is therefore not acknowledged; then the primary fails.
async fn unacknowledged_wal_is_rewound(a: &mut TestCluster, b: &TestCluster) {
    let primary = a.await_converged(STARTUP_S).await;
    let server = &a.nodes[primary].postgres;
    let senders = server.sql(
        "SELECT string_agg(pid::text, ' ') FROM pg_stat_replication WHERE state <> 'startup' AND application_name NOT LIKE '%(far)'",
    );
    senders
        .await
        .unwrap()
        .split(' ')
        .for_each(|pid| processes::freeze(pid.parse().unwrap()));
    tokio::select! {
        answer = server.sql("INSERT INTO rows VALUES (99)") => panic!("the commit did not wait: {answer:?}"),
        () = has(b, "1 99") => {}
    }
    a.nodes[primary].kill_all();
    a.await_primary(FAILOVER_S, |node| node != primary).await;
    a.nodes[primary].start();
    sql(a, "INSERT INTO rows VALUES (2)").await;
    has(b, "1 2").await;
    for node in &b.nodes {
        let log = node.log();
        assert!(
            log.contains("rewinding: ") && log.contains("discarding WAL with 1 commits"),
            "{log}"
        );
        assert_eq!(log.matches("copying the data from").count(), 1, "{log}");
    }
}

/// Starts a cluster, and requires that it becomes a standby cluster without ever running a primary.
async fn starts_as_standby(cluster: &mut TestCluster) {
    let marks: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
    cluster.nodes.iter_mut().for_each(Node::start);
    leader(cluster).await;
    for (node, mark) in cluster.nodes.iter().zip(marks) {
        let log = node.log_since(mark);
        assert!(!log.contains("ready to accept connections"), "{log}");
    }
}

async fn a_lost_site_stays_closed(a: &mut TestCluster, b: &mut TestCluster) {
    a.await_converged(STARTUP_S).await;
    b.nodes.iter_mut().for_each(Node::kill_all);
    sql(a, "INSERT INTO rows VALUES (3)").await;
    await_condition(a, 0, 1, Code::StandbyClusterUnreachable).await;
    a.nodes.iter().for_each(Node::freeze_daemon);
    a.nodes.iter_mut().for_each(Node::kill_all);
    starts_as_standby(b).await;
    run(&b.nodes[0], "promote-cluster --without-token --force", 0).await;
    sql(b, "INSERT INTO rows VALUES (4)").await;

    starts_as_standby(a).await;
    await_status(a, 0, 2, "this cluster acknowledged before its demotion").await;
    // It starts although it has fetched the history of a timeline that it cannot follow.
    let diverged = leader(a).await;
    let has_history = async || {
        diverged
            .log()
            .contains("forked off current database system timeline")
    };
    a.until("the history file", RETURN_S, has_history).await;
    run(diverged, &format!("restart {} --force", diverged.name), 0).await;
    has(a, "1 2 3").await;
    await_status(a, 0, 2, "has diverged").await;
    let diverged = leader(a).await;
    run(diverged, &format!("reinit {} --force", diverged.name), 0).await;
    has(a, "1 2 4").await;
    assert!(Path::new(&format!("{}.kept-1", diverged.data_dir().display())).exists());
}

/// The lost cluster returns while it cannot reach the promoted one.
async fn a_stopped_site_is_demoted(lost: &mut TestCluster, other: &mut TestCluster) {
    let demote = format!("{} --offline", demote_to(other));
    is_refused(lost, &demote, "is running").await;
    lost.nodes
        .iter_mut()
        .chain(&mut other.nodes)
        .for_each(Node::kill_all);
    for node in &lost.nodes {
        run(node, &demote, 0).await;
    }
    starts_as_standby(lost).await;
    // The request does not outlive the demotion.
    run(&lost.nodes[0], "promote-cluster --without-token --force", 0).await;
    sql(lost, "INSERT INTO rows VALUES (5)").await;
}
