//! libpq with all hosts in one URL finds the server that it was asked for, before and after a failover.

use crate::stack::{FAILOVER_S, RETURN_S, named};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Options, TestCluster, plain};
use std::process::Command;

/// The node that `psql` connects to with these parameters in its URL.
fn connected_node(cluster: &TestCluster, words: &str) -> Option<usize> {
    let hosts: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| format!("{}:{POSTGRES_PORT}", node.ip))
        .collect();
    let url = format!(
        "postgresql://postgres:{PASSWORD}@{}/postgres?connect_timeout=2&{words}",
        hosts.join(",")
    );
    let output = Command::new(plain::bin_dir().join("psql"))
        .args(["-AtXc", "SHOW data_directory", &url])
        .output()
        .expect("psql starts");
    named(cluster, String::from_utf8_lossy(&output.stdout).trim())
}

async fn await_primary_and_standby(cluster: &TestCluster, primary: usize) {
    for words in ["read-write", "primary"] {
        let words = format!("target_session_attrs={words}");
        cluster
            .until(&words, FAILOVER_S, async || {
                connected_node(cluster, &words) == Some(primary)
            })
            .await;
    }
    for words in ["standby", "read-only", "prefer-standby"] {
        let words = format!("target_session_attrs={words}");
        cluster
            .until(&words, FAILOVER_S, async || {
                connected_node(cluster, &words).is_some_and(|node| node != primary)
            })
            .await;
    }
}

/// From 16 on, libpq can choose among the hosts at random.
fn knows_load_balance_hosts() -> bool {
    let version = plain::run("psql", &["--version"]);
    let major = version
        .split(|c: char| !c.is_ascii_digit())
        .find(|word| !word.is_empty());
    major
        .and_then(|word| word.parse::<u32>().ok())
        .is_some_and(|major| major >= 16)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libpq_with_all_hosts_connects_according_to_target_session_attrs() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let old = cluster.await_converged(RETURN_S).await;
    await_primary_and_standby(&cluster, old).await;
    if knows_load_balance_hosts() {
        let words = "target_session_attrs=standby&load_balance_hosts=random";
        for standby in cluster.others(old) {
            cluster
                .until("each standby is chosen at some time", RETURN_S, async || {
                    connected_node(&cluster, words) == Some(standby)
                })
                .await;
        }
    } else {
        matriarch_chaos::skipped!("load_balance_hosts needs libpq 16 or newer");
    }
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    await_primary_and_standby(&cluster, new).await;
    // Only the primary is left: a standby is preferred, not required.
    let last = cluster.others(new).into_iter().find(|node| *node != old).unwrap();
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    for node in [old, last] {
        cluster.nodes[node].postgres.freeze();
    }
    cluster
        .until("the primary, where no standby answers", FAILOVER_S, async || {
            connected_node(&cluster, "target_session_attrs=prefer-standby") == Some(new)
        })
        .await;
    assert_eq!(connected_node(&cluster, "target_session_attrs=standby"), None);
}
