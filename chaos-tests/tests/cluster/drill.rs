//! `matriarch drill`, and the record of each change of primary.

use crate::health::await_healthy;
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, generated, skipped};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

const LEFT: &str = "SELECT count(*) FROM (SELECT rolname FROM pg_roles UNION ALL SELECT datname FROM pg_database) AS names (name) \
    WHERE name ~ 'drill'";

async fn changes(cluster: &TestCluster, node: usize) -> Vec<Value> {
    let explained: Value = serde_json::from_str(&cluster.get_latest(node, "/explain").await).unwrap();
    explained["changes"].as_array().cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_uses_the_proxy_if_pgbouncer_admits_only_the_applications() {
    if generated::pgbouncer_binary().is_none() {
        return skipped!("{}", generated::NO_PGBOUNCER);
    }
    let edit = |file: &mut Value| {
        file["bootstrap"]["dcs"]["ttl"] = json!(6);
        // Its rules are maintained by hand.
        file["notify"]["pgbouncer"]
            .as_object_mut()
            .unwrap()
            .remove("hba_file");
        // On the loopback interface, a member's connections do not come from its own address.
        let rules = generated::rules(file);
        rules.push(json!("hostssl all all 127.0.0.1/32 scram-sha-256"));
    };
    let mut cluster = generated::cluster(3, "--pgbouncer --clients 10.1.0.0/16", edit).await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    await_healthy(&cluster, primary).await;
    let node = &cluster.nodes[primary];
    let output = node.command("drill --force").await;
    let path = output
        .lines()
        .find_map(|line| line.strip_prefix("Client path: "))
        .unwrap();
    let string = node.command("dsn --driver libpq").await;
    let expected = format!("@{}/DATABASE?sslmode=verify-full", path.replace(' ', ""));
    assert!(
        path.ends_with(":5000") && string.contains(&expected),
        "{output}{string}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_through_pgbouncer_restores_the_roles_and_leaves_a_record_of_each_change() {
    if generated::pgbouncer_binary().is_none() {
        return skipped!("{}", generated::NO_PGBOUNCER);
    }
    let patient = |file: &mut Value| file["bootstrap"]["dcs"]["ttl"] = json!(6);
    let mut cluster = generated::cluster(3, "--pgbouncer --clients 127.0.0.1/32", patient).await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let other = cluster.others(primary)[0];
    await_healthy(&cluster, other).await;
    let (code, output) = cluster.nodes[other].try_command("drill --crash --force").await;
    assert!(
        code == 1 && output.contains("on the primary's machine"),
        "{output}"
    );

    let output = cluster.nodes[primary]
        .command("drill --crash --force --json")
        .await;
    let document = output.lines().find(|line| line.starts_with('{')).unwrap();
    let result: Value = serde_json::from_str(document).unwrap();
    assert!(
        result["acknowledged_rows"].as_u64() > Some(0) && result["missing_rows"] == 0,
        "{output}"
    );
    assert!(
        result["client_path"][0].as_str().unwrap().ends_with(":6432"),
        "{output}"
    );
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(cluster.sql(LEFT).await, "0");

    let steps = result["steps"].as_array().unwrap();
    let records = changes(&cluster, other).await;
    assert_eq!(records.len(), steps.len(), "{records:#?}");
    for (step, record) in steps.iter().zip(&records) {
        let is_crash = step["action"] == "crash";
        assert!(
            record["from"] == step["from"] && record["to"] == step["to"],
            "{record}"
        );
        assert!(
            record["is_planned"] == !is_crash && record["may_lose_commits"] == false,
            "{record}"
        );
        assert!(record["pause_ms"].is_u64(), "{record}");
        assert_eq!(
            record["cause"]
                .as_str()
                .unwrap()
                .contains("was killed by signal 9"),
            is_crash,
            "{record}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_risks_nothing_and_cleans_up_when_it_is_interrupted() {
    let mut options = Options::long_lease();
    options.shared_parameters.push("wal_level: logical");
    let mut cluster = TestCluster::start(3, options).await;
    let (primary, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    let is_refused = async |cluster: &TestCluster, node: usize, line: &str, why: &str| {
        let (code, output) = cluster.nodes[node].try_command(line).await;
        assert!(code == 1 && output.contains(why), "{output}");
    };
    await_healthy(&cluster, primary).await;
    is_refused(
        &cluster,
        primary,
        "drill --crash --force",
        "a crash can lose commits",
    )
    .await;
    is_refused(
        &cluster,
        primary,
        "drill --force --connect 127.0.0.1:9",
        "could not commit a row",
    )
    .await;
    assert!(changes(&cluster, primary).await.is_empty());

    for signal in [Signal::SIGKILL, Signal::SIGINT] {
        let old = cluster.await_converged(RETURN_S).await;
        await_healthy(&cluster, old).await;
        let count = changes(&cluster, old).await.len();
        let mut drill = tokio::process::Command::new(matriarch_binary());
        drill
            .arg("-c")
            .arg(cluster.nodes[old].file())
            .args(["drill", "--force"]);
        let mut drill = drill.kill_on_drop(true).spawn().unwrap();
        let has_switched = async || changes(&cluster, old).await.len() > count;
        cluster
            .until("the first switchover", RETURN_S, has_switched)
            .await;
        kill(Pid::from_raw(drill.id().unwrap().cast_signed()), signal).unwrap();
        assert!(!drill.wait().await.unwrap().success());
        cluster.await_converged(RETURN_S).await;
        assert_eq!(
            cluster.sql(LEFT).await,
            if signal == Signal::SIGKILL { "2" } else { "0" }
        );
    }

    let old = cluster.await_converged(RETURN_S).await;
    await_healthy(&cluster, old).await;
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    is_refused(&cluster, new, "drill --force", "the cluster is not healthy").await;
    let is_logged = async || {
        cluster.nodes[new]
            .log()
            .contains("acknowledged commits may have been lost")
    };
    cluster.until("the record in the log", RETURN_S, is_logged).await;
    assert!(
        cluster.nodes[new]
            .command("history")
            .await
            .contains("may have been lost")
    );
}
