//! Restarts of PostgreSQL by an operator cause no failover, keep the synchronous standbys, and block no later request.

use crate::{Clients, RETURN_S, matriarch};
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

const RESTARTED: (u16, &str) = (200, "restarted successfully");

async fn restart(node: &Node) {
    let (status, text) = node.rest.request("POST", "/restart", "{}").await;
    assert_eq!((status, text.as_str()), RESTARTED, "{}", node.log_tail(40));
}

/// The states that a node reports for its PostgreSQL while `work` runs.
async fn states_during<T>(node: &Node, work: impl Future<Output = T>) -> (T, BTreeSet<String>) {
    let mut seen = BTreeSet::new();
    let mut work = pin!(work);
    loop {
        let probe = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            node.rest.patroni("/state").await
        };
        tokio::select! {
            done = &mut work => return (done, seen),
            state = probe => seen.extend(state),
        }
    }
}

async fn await_pause(cluster: &TestCluster, value: &str) {
    let body = format!(r#"{{"pause": {value}}}"#);
    let (status, text) = cluster.nodes[0].rest.request("PATCH", "/config", &body).await;
    assert_eq!(status, 200, "{text}");
    cluster
        .until("every node knows of the pause", 20, async || {
            for node in &cluster.nodes {
                if node.rest.patroni("/pause").await.is_some() != (value == "true") {
                    return false;
                }
            }
            true
        })
        .await;
}

/// With archiving, a shutdown switches the WAL segment: every standby seems 16 MB behind until it streams again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_immediately_after_a_restart_finds_its_candidate() {
    let options = Options {
        parameters: vec!["archive_mode: 'on'", "archive_command: 'true'"],
        ..Options::long_lease()
    };
    let cluster = TestCluster::start(3, options).await;
    let mut primary = cluster.await_primary(20, |_| true).await;
    for _ in 0..3 {
        let to = cluster.others(primary)[0];
        restart(&cluster.nodes[primary]).await;
        let name = |node: usize| &cluster.nodes[node].name;
        let body = format!(
            r#"{{"leader": "{}", "candidate": "{}"}}"#,
            name(primary),
            name(to)
        );
        let request = cluster.nodes[primary].rest.request("POST", "/switchover", &body);
        let (answer, during) = states_during(&cluster.nodes[primary], request).await;
        let expected = format!("Successfully switched over to \"{}\"", name(to));
        assert_eq!(answer, (200, expected), "{}", cluster.diagnostics().await);
        let follows = cluster.await_streaming(primary, RETURN_S);
        let ((), after) = states_during(&cluster.nodes[primary], follows).await;
        let states: BTreeSet<String> = &during | &after;
        assert!(
            !states.contains("crashed") && states.contains("running"),
            "{states:?}"
        );
        primary = to;
    }
}

async fn names(cluster: &TestCluster, node: usize) -> String {
    let show = "SHOW synchronous_standby_names";
    cluster
        .find(show, 20, async || {
            cluster.nodes[node].postgres.sql(show).await.ok()
        })
        .await
}

async fn goes_on_counting(mode: &'static str) {
    // A standby that needs a moment on a busy machine to connect again is not given up for that.
    let options = Options {
        dcs: vec![
            "fence_after: 5s".to_owned(),
            "synchronous_standby_timeout: 60".to_owned(),
        ],
        ..Options::synchronous(mode)
    };
    let cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let wanted = if mode == "quorum" { 2 } else { 1 };
    let settled = async || {
        let names = names(&cluster, primary).await;
        cluster
            .others(primary)
            .iter()
            .filter(|i| names.contains(&format!("\"{}\"", cluster.nodes[**i].name)))
            .count()
            == wanted
    };
    cluster.until("the synchronous set", RETURN_S, settled).await;
    let before = names(&cluster, primary).await;
    let timeline = cluster.patroni_field(primary, "/timeline").await;
    let clients = Clients::start(&cluster).await;
    let started = cluster.nodes[primary].log().len();
    restart(&cluster.nodes[primary]).await;
    clients.await_writes(&cluster).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(
        names(&cluster, primary).await,
        before,
        "{}",
        cluster.nodes[primary].log_since(started)
    );
    assert_eq!(cluster.patroni_field(primary, "/timeline").await, timeline);
    for standby in cluster.others(primary) {
        restart(&cluster.nodes[standby]).await;
        clients.await_writes(&cluster).await;
        cluster.await_streaming(standby, RETURN_S).await;
        cluster
            .until("the synchronous set again", RETURN_S, settled)
            .await;
    }
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(cluster.patroni_field(primary, "/timeline").await, timeline);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_causes_no_failover_with_one_synchronous_standby() {
    goes_on_counting("on").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_causes_no_failover_in_quorum_mode() {
    goes_on_counting("quorum").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_while_paused_works_on_a_running_and_on_a_killed_primary() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let timeline = cluster.patroni_field(primary, "/timeline").await;
    await_pause(&cluster, "true").await;
    restart(&cluster.nodes[primary]).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    cluster.nodes[primary].postgres.kill_postmaster();
    cluster
        .until("the primary reports that it is down", 20, async || {
            cluster.nodes[primary].rest.patroni("/state").await.as_deref() == Some("stopped")
        })
        .await;
    restart(&cluster.nodes[primary]).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(cluster.patroni_field(primary, "/timeline").await, timeline);
    await_pause(&cluster, "null").await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
}

/// `clonefrom` is a preference, which an operator's request overrides.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reinitialize_clones_from_the_primary_when_requested() {
    let mut cluster = TestCluster::new(
        3,
        Options {
            sections: "tags:\n  clonefrom: true\n".to_owned(),
            ..Options::default()
        },
    );
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let standby = &cluster.nodes[cluster.others(primary)[0]];
    let third = &cluster.nodes[cluster.others(primary)[1]];
    for (body, source) in [
        ("{}", third),
        (r#"{"from_leader": true}"#, &cluster.nodes[primary]),
    ] {
        let before = standby.log().len();
        let (status, text) = standby.rest.request("POST", "/reinitialize", body).await;
        assert_eq!((status, text.as_str()), (200, "reinitialize started"));
        let line = format!("copying the data from {}:", source.ip);
        cluster
            .until(&line, 20, async || standby.log_since(before).contains(&line))
            .await;
        cluster
            .await_streaming(cluster.others(primary)[0], STARTUP_S)
            .await;
    }
}

/// Every server is restarted, with one switchover, although the command was interrupted and a daemon was killed.
#[tokio::test]
async fn a_rolling_restart_is_one_switchover() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let mut before = Vec::new();
    for node in 0..3 {
        before.push(cluster.patroni_field(node, "/postmaster_start_time").await);
    }
    let file = cluster.nodes[primary].file().display().to_string();
    let words = ["-c", &file, "restart", "--rolling", "--force"];
    let command = std::process::Command::new(matriarch_chaos::node::matriarch_binary())
        .args(words)
        .stdout(std::process::Stdio::null())
        .spawn();
    let mut command = command.unwrap();
    let has_begun = async || {
        cluster
            .nodes
            .iter()
            .any(|node| node.log().contains("restart of PostgreSQL requested"))
    };
    cluster
        .until("the first member restarts", RETURN_S, has_begun)
        .await;
    command.kill().unwrap();
    command.wait().unwrap();
    let is_known = async || {
        cluster
            .get_latest(primary, "/procedures")
            .await
            .contains("rolling-restart")
    };
    cluster
        .until("the primary knows the procedure", RETURN_S, is_known)
        .await;
    let switchover = format!(r#"{{"leader": "{}"}}"#, cluster.nodes[primary].name);
    for (path, body) in [
        ("/switchover", switchover.as_str()),
        ("/rolling-restart", "{}"),
        ("/restart", "{}"),
    ] {
        let (status, text) = cluster.nodes[primary].rest.request("POST", path, body).await;
        assert!(
            status == 409 && text.contains("(rolling-restart) is in progress"),
            "{path}: {status} {text}"
        );
    }
    let last = cluster.others(primary)[1];
    cluster.nodes[last].kill_daemon();
    cluster.nodes[last].start();
    let (code, text) = matriarch(&["-c", &file, "procedure", "watch"]).await;
    assert!(code == 0 && text.contains("Success: restarted: "), "{text}");
    let next = cluster.await_converged(RETURN_S).await;
    assert_ne!(next, primary);
    assert_eq!(cluster.patroni_field(next, "/timeline").await, "2");
    for (node, before) in before.iter().enumerate() {
        assert_ne!(
            cluster.patroni_field(node, "/postmaster_start_time").await,
            *before
        );
    }
}
