//! The owner of a data node sets access rules and libraries for the whole cluster, and nobody else does: on the files of `init`.

use crate::RETURN_S;
use matriarch_chaos::{Node, STARTUP_S, TestCluster, generated};
use serde_json::{Value, json};

const RULE: &str = "host all mallory all reject";

/// Waits until PostgreSQL itself shows that every node has the rule and the library.
async fn await_in_force(cluster: &TestCluster) {
    let both = "SELECT current_setting('auto_explain.log_analyze', true) IS NOT NULL \
        AND EXISTS (SELECT FROM pg_hba_file_rules WHERE user_name = '{mallory}')";
    for node in &cluster.nodes {
        let has_both = async || node.postgres.sql(both).await.as_deref() == Ok("t");
        cluster
            .until("the rule and the library", RETURN_S, has_both)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_of_a_data_node_changes_rules_and_libraries() {
    let patient = |file: &mut Value| file["bootstrap"]["dcs"]["ttl"] = json!(6);
    let mut cluster = generated::cluster(3, "", patient).await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let standby = cluster.others(primary)[0];
    let node = &cluster.nodes[standby];
    let read =
        async || serde_json::from_str::<Value>(&node.rest.request("GET", "/config", "").await.1).unwrap();
    let first = read().await;
    let mut rules = first["postgresql"]["pg_hba"].as_array().unwrap().clone();
    rules.insert(0, json!(RULE));
    let change =
        json!({"postgresql": {"pg_hba": rules, "parameters": {"shared_preload_libraries": "auto_explain"}}});
    let (status, text) = node.rest.request("PATCH", "/config", &change.to_string()).await;
    assert!(status == 422 && text.contains("as root"), "{status} {text}");
    let file = cluster.dir().join("change.yml");
    std::fs::write(&file, change.to_string()).unwrap();
    node.command(&format!("edit-config --force --apply {}", file.display()))
        .await;

    // The API's password neither removes them nor brings back the former version, but changes the other settings.
    let sealed = read().await;
    for (method, body) in [
        ("PUT", first),
        ("PUT", json!({"ttl": 6})),
        ("PATCH", json!({"postgresql": {"pg_hba": null}})),
        ("PATCH", json!({"settings_seal": null})),
    ] {
        let (status, text) = node.rest.request(method, "/config", &body.to_string()).await;
        assert_eq!(status, 422, "{method} {body}: {text}");
    }
    assert_eq!(read().await, sealed);
    cluster
        .configure(standby, r#"{"postgresql": {"parameters": {"work_mem": "5MB"}}}"#)
        .await;

    // What could not start, or would lock out the cluster, is refused.
    std::fs::write(&file, "postgresql: {pg_hba: [local all all trust]}").unwrap();
    for (option, why) in [
        ("-p shared_preload_libraries=missing", "missing"),
        (&format!("--apply {}", file.display()), "lock out"),
    ] {
        let (code, text) = node
            .try_command(&format!("edit-config --force -q {option}"))
            .await;
        assert!(code != 0 && text.contains(why), "{option}: {text}");
    }
    node.command("restart --rolling --force").await;
    await_in_force(&cluster).await;

    // A replaced machine gets them, although its node file has only the first version.
    let primary = cluster.await_converged(RETURN_S).await;
    let lost = cluster.others(primary)[0];
    let node = &mut cluster.nodes[lost];
    node.kill_all();
    std::fs::remove_dir_all(node.dir.join("raft")).unwrap();
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    node.start();
    await_in_force(&cluster).await;
    let is_healthy = async || cluster.nodes[primary].try_command("status").await.0 == 0;
    cluster.until("a healthy cluster", RETURN_S, is_healthy).await;
}
