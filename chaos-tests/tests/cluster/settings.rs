//! Configuration changes reach PostgreSQL on every node; a required restart is reported, not forced.

use crate::{Clients, RETURN_S};
use matriarch_chaos::{Options, STARTUP_S, TestCluster};
use std::collections::BTreeMap;

/// A restart waits for checkpoint, stop and start.
const RESTART_S: u64 = 60;

async fn request(cluster: &TestCluster, node: usize, method: &str, path: &str, body: &str) -> (u16, String) {
    cluster.nodes[node].rest.request(method, path, body).await
}

async fn await_setting(cluster: &TestCluster, name: &str, value: &str) {
    let what = format!("{name} = {value} everywhere");
    cluster
        .until(&what, RETURN_S, async || {
            for node in &cluster.nodes {
                if node.postgres.sql(&format!("SHOW {name}")).await.as_deref() != Ok(value) {
                    return false;
                }
            }
            true
        })
        .await;
}

async fn await_pending(cluster: &TestCluster, waits: impl Fn(usize) -> bool) {
    cluster
        .until("pending_restart as expected", RETURN_S, async || {
            for (i, node) in cluster.nodes.iter().enumerate() {
                let new = node
                    .rest
                    .patroni("/pending_restart_reason/max_connections/new_value")
                    .await;
                if new.is_some() != waits(i) {
                    return false;
                }
            }
            true
        })
        .await;
}

async fn postmasters(cluster: &TestCluster) -> Vec<String> {
    let mut all = Vec::new();
    for node in 0..cluster.nodes.len() {
        all.push(cluster.patroni_field(node, "/postmaster_start_time").await);
    }
    all
}

/// Beside the data of every node, as Patroni keeps it.
async fn await_kept(cluster: &TestCluster, config: &str) {
    let config: serde_json::Value = serde_json::from_str(config).unwrap();
    cluster
        .until("the configuration beside the data", RETURN_S, async || {
            cluster.nodes.iter().all(|node| {
                let text = std::fs::read_to_string(node.data_dir().join("patroni.dynamic.json"));
                serde_json::from_str::<serde_json::Value>(&text.unwrap_or_default()).ok()
                    == Some(config.clone())
            })
        })
        .await;
}

/// Scripts send back whole configurations; node-local parameters in them have no effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_local_parameters_in_the_dynamic_configuration_are_accepted_and_ignored() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let port = cluster.nodes[primary].postgres.sql("SHOW port").await.unwrap();
    let change = r#"{"postgresql":{"parameters":{"port":1,"listen_addresses":"nowhere","cluster_name":"x","hot_standby":"off",
        "work_mem":"5MB"}}}"#;
    let (status, text) = request(&cluster, primary, "PATCH", "/config", change).await;
    assert_eq!(status, 200, "{text}");
    await_setting(&cluster, "work_mem", "5MB").await;
    await_setting(&cluster, "hot_standby", "on").await;
    await_setting(&cluster, "port", &port).await;
    await_pending(&cluster, |_| false).await;
    let line = "postgresql.parameters.port has no effect: it is derived from the node's configuration file";
    cluster
        .until(line, 20, async || cluster.nodes[primary].log().contains(line))
        .await;
    let again = cluster.others(primary)[0];
    let answer = request(&cluster, again, "POST", "/restart", "{}").await;
    assert_eq!(answer, (200, "restarted successfully".to_owned()));
    cluster.await_converged(RESTART_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_reach_every_node_and_restarts_are_left_to_the_operator() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let replica = cluster.others(primary)[0];
    let before = postmasters(&cluster).await;

    let change = r#"{"postgresql":{"parameters":{"work_mem":"5MB"}}}"#;
    let (status, body) = request(&cluster, replica, "PATCH", "/config", change).await;
    assert_eq!(status, 200, "{body}");
    assert!(body.contains(r#""work_mem": "5MB""#), "{body}");
    await_setting(&cluster, "work_mem", "5MB").await;
    assert_eq!(
        request(&cluster, replica, "PATCH", "/config", change).await,
        (200, body.clone())
    );
    await_kept(&cluster, &body).await;

    for (wrong, why) in [
        (r#"{"postgresql":{"parameters":{"work_mem":"banana"}}}"#, "banana"),
        (r#"{"postgresql":{"parameters":{"wrok_mem":"5MB"}}}"#, "wrok_mem"),
        (
            r#"{"postgresql":{"parameters":{"max_connections":3}}}"#,
            "at least 25",
        ),
        (r#"{"ttl":0.6}"#, "ttl"),
    ] {
        let (status, text) = request(&cluster, primary, "PATCH", "/config", wrong).await;
        assert_eq!(status, 422, "{wrong}: {text}");
        assert!(text.contains(why), "{wrong}: {text}");
    }
    assert_eq!(
        cluster.get_latest(primary, "/config").await,
        body,
        "nothing changed"
    );

    let clients = Clients::start(&cluster).await;
    let change = r#"{"postgresql":{"parameters":{"max_connections":70}}}"#;
    assert_eq!(
        request(&cluster, primary, "PATCH", "/config", change).await.0,
        200
    );
    await_pending(&cluster, |_| true).await;
    assert_eq!(
        postmasters(&cluster).await,
        before,
        "no server was restarted without a request"
    );

    assert_eq!(
        request(&cluster, replica, "POST", "/restart", r#"{"role":"primary"}"#).await,
        (503, "restart conditions are not satisfied".to_owned())
    );
    for node in cluster.others(primary).into_iter().chain([primary]) {
        let done = request(&cluster, node, "POST", "/restart", r#"{"restart_pending":true}"#).await;
        assert_eq!(
            done,
            (200, "restarted successfully".to_owned()),
            "{}",
            cluster.diagnostics().await
        );
    }
    await_pending(&cluster, |_| false).await;
    await_setting(&cluster, "max_connections", "70").await;
    assert_eq!(
        cluster.await_converged(RESTART_S).await,
        primary,
        "the primary did not change"
    );
    clients.await_writes(&cluster).await;
    let (verdict, _) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_file_is_reloaded_and_a_replica_is_reinitialized() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let replica = cluster.others(primary)[0];
    let node = &cluster.nodes[replica];
    let text = std::fs::read_to_string(node.file()).unwrap();
    let edited = text.replace(
        "    shared_buffers: 16MB\n",
        "    shared_buffers: 16MB\n    work_mem: 6MB\n",
    );
    std::fs::write(node.file(), format!("{edited}tags: {{noloadbalance: true}}\n")).unwrap();
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(node.daemon_pid()),
        nix::sys::signal::Signal::SIGHUP,
    )
    .unwrap();
    cluster
        .until("the node's own work_mem and its tag", RETURN_S, async || {
            node.postgres.sql("SHOW work_mem").await.as_deref() == Ok("6MB")
                && node.rest.patroni("/tags/noloadbalance").await.as_deref() == Some("true")
        })
        .await;
    std::fs::write(node.file(), "scope: [\n").unwrap();
    let (status, text) = request(&cluster, replica, "POST", "/reload", "").await;
    assert!(
        status == 202
            && text.starts_with("could not reload the configuration: ")
            && text.contains("is not valid YAML"),
        "{status} {text}"
    );
    assert_eq!(node.postgres.sql("SHOW work_mem").await.as_deref(), Ok("6MB"));

    let schedule = r#"{"schedule":"2099-01-01T00:00+00","postgres_version":"99.1"}"#;
    assert_eq!(
        request(&cluster, replica, "POST", "/restart", schedule).await.0,
        202
    );
    assert_eq!(
        request(&cluster, replica, "POST", "/restart", schedule).await.0,
        409
    );
    cluster
        .until("the scheduled restart is shown", RETURN_S, async || {
            node.rest.patroni("/scheduled_restart/schedule").await.as_deref()
                == Some("2099-01-01T00:00:00+00:00")
        })
        .await;
    assert_eq!(request(&cluster, replica, "DELETE", "/restart", "").await.0, 200);
    assert_eq!(request(&cluster, replica, "DELETE", "/restart", "").await.0, 404);

    assert_eq!(
        request(&cluster, primary, "POST", "/reinitialize", "").await,
        (503, "I am the leader, can not reinitialize".to_owned())
    );
    let before = Some(cluster.patroni_field(replica, "/postmaster_start_time").await);
    assert_eq!(
        request(&cluster, replica, "POST", "/reinitialize", "").await,
        (200, "reinitialize started".to_owned())
    );
    cluster
        .until("another postmaster that streams", STARTUP_S, async || {
            let now = node.rest.patroni("/postmaster_start_time").await;
            now.is_some() && now != before && node.rest.is_streaming().await
        })
        .await;
    assert!(node.log().contains("an operator requested reinitialization"));
}

/// Repeated concurrent changes through different nodes: a 200 means that the change was applied, and a 409 that it was not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_configuration_changes_are_each_applied_or_refused() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    cluster.await_primary(20, |_| true).await;
    let mut expected = BTreeMap::new();
    let mut unknown = Vec::new();
    for round in 0..10 {
        let change = |node: usize| format!(r#"{{"app": {{"round{round}-node{node}": 1}}}}"#);
        let bodies = [change(0), change(1), change(2)];
        let (a, b, c) = tokio::join!(
            request(&cluster, 0, "PATCH", "/config", &bodies[0]),
            request(&cluster, 1, "PATCH", "/config", &bodies[1]),
            request(&cluster, 2, "PATCH", "/config", &bodies[2]),
        );
        for (node, (status, text)) in [a, b, c].into_iter().enumerate() {
            match status {
                200 => {
                    expected.insert(format!("round{round}-node{node}"), 1);
                }
                409 => {}
                // Another leader was elected meanwhile, so the outcome is unknown.
                500.. => unknown.push(format!("round{round}-node{node}")),
                other => panic!("{other}: {text}"),
            }
        }
    }
    assert!(
        expected.len() + unknown.len() >= 10,
        "one change succeeds in every round: {expected:?} {unknown:?}"
    );
    assert!(expected.len() >= 5, "hardly anything was changed: {unknown:?}");
    let newest = cluster.get_latest(0, "/config").await;
    await_kept(&cluster, &newest).await;
    let mut config: serde_json::Value = serde_json::from_str(&newest).unwrap();
    for change in unknown {
        config["app"].as_object_mut().unwrap().remove(&change);
    }
    assert_eq!(config["app"], serde_json::json!(expected));
}

/// An uncached read never returns a node's stale view.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_change_through_one_node_is_visible_through_the_others() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    cluster.await_primary(20, |_| true).await;
    for round in 0..30 {
        let change = format!(r#"{{"app": {{"round": {round}}}}}"#);
        cluster.configure(round % 3, &change).await;
        for node in 0..cluster.nodes.len() {
            let shown = cluster.find("what is the latest", 20, async || {
                let started = matriarch_base::clock::boot_ns();
                let text = cluster.get_latest(node, "/config").await;
                let config: serde_json::Value = serde_json::from_str(&text).unwrap();
                // A node that has no leader for this long returns its local state.
                let gave_up = matriarch_base::clock::boot_ns() - started >= 1_000_000_000;
                let shown = &config["app"]["round"];
                (*shown == round || !gave_up).then(|| shown.clone())
            });
            assert_eq!(shown.await, round, "{}", cluster.nodes[node].name);
        }
    }
}
