//! Maintenance mode: no automatic action until the resume, whatever happens to PostgreSQL and the daemons.

use crate::{Clients, FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Options, TestCluster, plain, processes};
use std::time::Duration;

async fn pause(cluster: &TestCluster, node: usize, value: &str) {
    let body = format!(r#"{{"pause": {value}}}"#);
    let (status, text) = cluster.nodes[node].rest.request("PATCH", "/config", &body).await;
    assert_eq!(status, 200, "{text}");
}

async fn await_flag(cluster: &TestCluster, wanted: bool) {
    cluster
        .until("every node's flag", 20, async || {
            for node in &cluster.nodes {
                if (node.rest.patroni("/pause").await.as_deref() == Some("true")) != wanted {
                    return false;
                }
            }
            true
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_postmaster_that_is_killed_in_a_pause_stays_down_until_the_resume() {
    let cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let standby = cluster.others(old)[0];
    pause(&cluster, standby, "true").await;
    await_flag(&cluster, true).await;
    cluster.nodes[old].postgres.kill_postmaster();
    cluster.nodes[standby].postgres.kill_postmaster();
    // Longer than a lease, and than any restart would have taken.
    tokio::time::sleep(Duration::from_secs(5)).await;
    for node in [old, standby] {
        assert_eq!(
            cluster.nodes[node].postgres.postmaster_pid(),
            None,
            "it was started in a pause"
        );
    }
    assert_eq!(
        cluster.primary().await,
        None,
        "another one was promoted in a pause"
    );
    pause(&cluster, standby, "null").await;
    await_flag(&cluster, false).await;
    cluster.await_primary(FAILOVER_S, |_| true).await;
    cluster.await_converged(RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_survive_daemon_restarts_while_paused() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    pause(&cluster, primary, "true").await;
    await_flag(&cluster, true).await;
    let before: Vec<Option<i32>> = cluster
        .nodes
        .iter()
        .map(|node| node.postgres.postmaster_pid())
        .collect();
    for node in &cluster.nodes {
        node.terminate();
    }
    for node in &mut cluster.nodes {
        node.await_exit().await;
    }
    // Without a daemon, quorum or lease, the primary keeps running, because nothing fences it.
    let since = matriarch_base::clock::boot_ns();
    cluster
        .until("rows long after every lease", 20, async || {
            let last = clients.pinned[primary].last_ack();
            last.is_some_and(|last| last > since + 3_000_000_000)
        })
        .await;
    for node in &mut cluster.nodes {
        node.start();
    }
    await_flag(&cluster, true).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    pause(&cluster, primary, "null").await;
    await_flag(&cluster, false).await;
    cluster
        .until("the deadline", 20, async || {
            cluster.nodes[primary].log().contains("is enforced again")
        })
        .await;
    let after: Vec<Option<i32>> = cluster
        .nodes
        .iter()
        .map(|node| node.postgres.postmaster_pid())
        .collect();
    assert_eq!(before, after, "PostgreSQL was restarted");
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// Migrating back to Patroni: the daemons are stopped permanently, and their files are removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guard_releases_postgresql_when_the_daemon_exits_while_paused() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(RETURN_S).await;
    pause(&cluster, primary, "true").await;
    await_flag(&cluster, true).await;
    let before: Vec<Option<i32>> = cluster
        .nodes
        .iter()
        .map(|node| node.postgres.postmaster_pid())
        .collect();
    for node in &mut cluster.nodes {
        node.terminate();
        node.await_exit().await;
        std::fs::remove_dir_all(node.dir.join("raft")).unwrap();
    }
    // Longer than a guard takes to notice.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let after: Vec<Option<i32>> = cluster
        .nodes
        .iter()
        .map(|node| node.postgres.postmaster_pid())
        .collect();
    assert_eq!(before, after, "PostgreSQL was stopped");
    let given = &cluster.nodes[primary];
    let guard = given.guard_pid();
    plain::stop(&given.data_dir());
    let place = format!("-c listen_addresses={} -c port={POSTGRES_PORT}", given.ip);
    plain::start(&given.data_dir(), &place);
    cluster
        .until("the guard has gone with its postmaster", 20, async || {
            given.guard_pid().is_none()
        })
        .await;
    assert!(guard.is_some() && given.postgres.postmaster_pid().is_some());
    given.postgres.sql("SELECT 1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_while_paused_requires_a_named_candidate() {
    let cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let to = cluster.others(old)[1];
    pause(&cluster, old, "true").await;
    await_flag(&cluster, true).await;
    let name = |node: usize| cluster.nodes[node].name.clone();
    let body = format!(r#"{{"leader": "{}"}}"#, name(old));
    let answer = cluster.nodes[old]
        .rest
        .request("POST", "/switchover", &body)
        .await;
    let text = "Switchover is possible only to a specific candidate in a paused state";
    assert_eq!(answer, (400, text.to_owned()));
    let body = format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, name(old), name(to));
    let answer = cluster.nodes[old]
        .rest
        .request("POST", "/switchover", &body)
        .await;
    assert_eq!(
        answer,
        (200, format!("Successfully switched over to \"{}\"", name(to)))
    );
    assert_eq!(cluster.await_converged(RETURN_S).await, to);
    pause(&cluster, old, "null").await;
    await_flag(&cluster, false).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, to);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_and_reinitialize_while_paused_leave_the_standby_running() {
    let cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(RETURN_S).await;
    let standby = cluster.others(primary)[0];
    pause(&cluster, primary, "true").await;
    await_flag(&cluster, true).await;
    cluster.nodes[standby].postgres.kill_postmaster();
    cluster
        .until("the standby reports that it is down", 20, async || {
            cluster.nodes[standby].rest.patroni("/state").await.as_deref() == Some("stopped")
        })
        .await;
    let (status, text) = cluster.nodes[standby]
        .rest
        .request("POST", "/restart", "{}")
        .await;
    assert_eq!((status, text.as_str()), (200, "restarted successfully"));
    cluster.await_streaming(standby, RETURN_S).await;
    let mark = cluster.nodes[standby].log().len();
    let (status, text) = cluster.nodes[standby]
        .rest
        .request("POST", "/reinitialize", "{}")
        .await;
    assert_eq!((status, text.as_str()), (200, "reinitialize started"));
    cluster
        .until("the new copy begins", 20, async || {
            cluster.nodes[standby]
                .log_since(mark)
                .contains("copying the data")
        })
        .await;
    cluster.await_streaming(standby, RETURN_S).await;
    await_flag(&cluster, true).await;
}

/// No timeout proves that a primary without a deadline has stopped writing; an operator must confirm it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_from_a_lost_primary_while_paused_requires_operator_confirmation() {
    let mut cluster = TestCluster::start_default().await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let to = cluster.others(old)[0];
    pause(&cluster, to, "true").await;
    await_flag(&cluster, true).await;
    cluster.nodes[old].kill_all();
    let line = format!(
        "{} is unavailable; automatic failover is disabled",
        cluster.nodes[old].name
    );
    cluster
        .until(&line, 20, async || {
            cluster
                .others(old)
                .iter()
                .any(|i| cluster.nodes[*i].log().contains(&line))
        })
        .await;
    let name = cluster.nodes[to].name.clone();
    let body = format!(r#"{{"candidate": "{name}"}}"#);
    let (status, text) = cluster.nodes[to].rest.request("POST", "/failover", &body).await;
    assert_eq!(status, 412, "{text}");
    assert!(
        text.contains("it may still accept writes") && text.contains("accept_data_loss"),
        "{text}"
    );
    let body = format!(r#"{{"candidate": "{name}", "accept_data_loss": true}}"#);
    let answer = cluster.nodes[to].rest.request("POST", "/failover", &body).await;
    assert_eq!(answer, (200, format!("Successfully failed over to \"{name}\"")));
    assert_eq!(cluster.await_primary(20, |i| i != old).await, to);
    cluster.nodes[old].start();
    pause(&cluster, to, "null").await;
    await_flag(&cluster, false).await;
    let primary = cluster.await_converged(RETURN_S).await;
    assert_eq!(
        primary,
        to,
        "the primary changed: {}",
        cluster.diagnostics().await
    );
}

/// Nothing would stop the former primary, so a synchronous mode does not replace it either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_does_not_end_without_the_primary_and_stop_ends_what_its_daemon_has_left() {
    let options = Options {
        sections: "proxy:\n  listen: '{ip}'\n".to_owned(),
        ..Options::synchronous("quorum")
    };
    let mut cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let to = cluster.others(old)[0];
    let clients = Clients::start(&cluster).await;
    let file = cluster.nodes[old].file().display().to_string();
    pause(&cluster, to, "true").await;
    await_flag(&cluster, true).await;
    cluster.nodes[old].terminate();
    cluster.nodes[old].await_exit().await;
    let (code, printed) = cluster.nodes[to].try_command("resume").await;
    let named = format!("until primary {} has confirmed", cluster.nodes[old].name);
    assert!(code != 0 && printed.contains(&named), "{printed}");
    assert_eq!(cluster.primary().await, None, "there are two primaries");

    let running = cluster.nodes[to].file().display().to_string();
    let (code, printed) = matriarch(&["stop", &running]).await;
    assert!(code != 0 && printed.contains("is running"), "{printed}");
    let (code, printed) = matriarch(&["stop", &file, "--keep-postgres"]).await;
    assert!(code == 0 && printed.contains("Stopped the proxy"), "{printed}");
    cluster.nodes[old].postgres.sql("SELECT 1").await.unwrap();
    let (code, printed) = matriarch(&["stop", &file]).await;
    assert_eq!(code, 0, "{printed}");
    let is_gone = async || processes::of(&cluster.nodes[old].dir).is_empty();
    cluster.assert_eventually("no process is left", 20, is_gone).await;

    let name = &cluster.nodes[to].name;
    cluster.nodes[to]
        .command(&format!("failover --candidate {name} --force"))
        .await;
    clients.await_writes(&cluster).await;
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}
