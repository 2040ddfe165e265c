//! The replication defaults: what a new or adopted cluster stores, and how an operator gets writes without a standby.

use crate::adoption::unmanaged_primary;
use crate::health::{await_condition, await_healthy, await_status};
use crate::{Clients, RETURN_S, matriarch};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, processes};
use matriarch_core::cluster::Code;
use std::time::Duration;

/// Node files that name neither key.
fn without_modes(count: usize, options: Options) -> TestCluster {
    let cluster = TestCluster::new(count, options);
    cluster.edit_files(|text| {
        let lines = text.split_inclusive('\n');
        lines.filter(|line| !line.contains("synchronous_mode")).collect()
    });
    cluster
}

/// Waits until the dynamic configuration has these values of `synchronous_mode`, strict mode and its suspension.
async fn await_modes(cluster: &TestCluster, node: usize, expected: &str) {
    let has_them = async || {
        let config = cluster.nodes[node]
            .rest
            .get_json("/config")
            .await
            .unwrap_or_default();
        let values =
            ["", "_strict", "_strict_suspended"].map(|end| config[format!("synchronous_mode{end}")].clone());
        serde_json::to_string(&values).unwrap() == expected
    };
    cluster.assert_eventually(expected, RETURN_S, has_them).await;
}

const STRICT: &str = r#"["quorum",true,null]"#;
const SUSPENDED: &str = r#"["quorum",true,true]"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adoption_waits_for_the_choice_and_then_serves_while_its_standbys_are_cloned() {
    let mut cluster = without_modes(3, Options::long_lease());
    unmanaged_primary(&cluster.nodes[0]).await;
    let file = cluster.nodes[0].file();
    let check = async || matriarch(&["check", file.to_str().unwrap()]).await.1;
    const MISSING: &str = "bootstrap.dcs.synchronous_mode: is not set";
    assert!(check().await.contains(MISSING));
    // No clone can begin.
    let server = &cluster.nodes[0].postgres;
    server.sql("ALTER ROLE replicator NOLOGIN").await.unwrap();
    let postmaster = server.postmaster_pid();
    cluster.nodes.iter_mut().for_each(Node::start);
    let node = &cluster.nodes[0];
    let asks = async || {
        let reason = node.rest.explain("/standing/reason").await;
        reason.is_some_and(|text| text.contains("synchronous_mode is not set"))
    };
    cluster.until("the adoption asks", STARTUP_S, asks).await;

    cluster.edit_files(|text| text.replace("  dcs:\n", "  dcs:\n    synchronous_mode: quorum\n"));
    assert!(!check().await.contains(MISSING));
    processes::send(node.daemon_pid(), nix::sys::signal::Signal::SIGHUP);
    assert_eq!(cluster.await_primary(STARTUP_S, |_| true).await, 0);
    await_modes(&cluster, 0, SUSPENDED).await;
    cluster.sql("ALTER ROLE replicator LOGIN").await;
    cluster.await_converged(STARTUP_S).await;
    await_modes(&cluster, 0, STRICT).await;
    assert_eq!(node.postgres.postmaster_pid(), postmaster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_is_strict_and_a_recovery_or_promotion_can_suspend_that() {
    let mut cluster = without_modes(3, Options::default());
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    await_modes(&cluster, primary, STRICT).await;

    // As in a cluster of an earlier release.
    let remove = r#"{"synchronous_mode": null, "synchronous_mode_strict": null}"#;
    cluster.configure(0, remove).await;
    let status = await_condition(&cluster, 0, 1, Code::SynchronousModeUnset).await;
    let hint = status.split_once("`matriarch edit-config ").unwrap().1;
    cluster.configure(0, r#"{"synchronous_mode": false}"#).await;
    let chosen = await_status(&cluster, 0, 0, "is healthy; asynchronous").await;
    assert!(chosen.contains("Durability  WARNING"), "{chosen}");
    let options = hint.split_once('`').unwrap().0;
    cluster.nodes[0]
        .command(&format!("edit-config --force {options}"))
        .await;
    await_status(&cluster, 0, 0, "Durability  OK").await;
    await_modes(&cluster, 0, STRICT).await;
    let primary = cluster.await_converged(RETURN_S).await;
    cluster.sql("CREATE TABLE t (id int)").await;

    let upstream = format!(
        "standby_cluster: {{host: '{}', port: {POSTGRES_PORT}}}",
        cluster.nodes[primary].ip
    );
    let options = Options::synchronous("quorum").with("synchronous_mode_strict: true");
    let mut second = TestCluster::new(1, options.with(&upstream));
    second.nodes[0].start();
    await_healthy(&second, 0).await;
    let output = second.nodes[0]
        .command("promote-cluster --detach --force --suspend-strict")
        .await;
    assert!(output.contains("will be suspended"), "{output}");
    second.sql("INSERT INTO t VALUES (1)").await;
    drop(second);

    cluster.nodes.iter_mut().for_each(Node::kill_all);
    let file = cluster.nodes[primary].file();
    let file = file.to_str().unwrap();
    let (_, preview) = matriarch(&["recover", file]).await;
    assert!(preview.contains("WRITES WILL WAIT"), "{preview}");
    let (code, output) = matriarch(&[
        "recover",
        file,
        "--accept-data-loss",
        "--force",
        "--suspend-strict",
    ])
    .await;
    assert_eq!(code, 0, "{output}");
    cluster.nodes[primary].start();
    cluster.sql("INSERT INTO t VALUES (2)").await;
    await_modes(&cluster, primary, SUSPENDED).await;
}

/// Time in which the primary's machine did not run is not held against its only standby.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_is_not_strict_keeps_its_standby_after_its_own_stall() {
    let options = Options {
        ttl: 20.0,
        witness: Some(2),
        dcs: Vec::new(),
        ..Options::synchronous("quorum")
    };
    let cluster = TestCluster::start(3, options).await;
    let clients = Clients::start(&cluster).await;
    let (primary, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    let logs = Vec::from_iter(cluster.nodes.iter().map(|node| node.log().len()));
    let all = processes::of(&cluster.nodes[primary].dir);
    let frozen = processes::freeze_all(all.iter().map(|process| process.pid));
    tokio::time::sleep(Duration::from_secs(9)).await;
    frozen.into_iter().for_each(processes::thaw);
    clients.await_writes(&cluster).await;
    await_healthy(&cluster, primary).await;
    for (node, from) in cluster.nodes.iter().zip(logs) {
        let log = node.log_since(from);
        assert!(!log.contains("commits without a synchronous standby"), "{log}");
    }
    clients.verify(&cluster).await.0.assert_nothing_lost();
}
