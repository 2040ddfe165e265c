//! Typical shell scripts, which parse the output of patronictl and the status line of health checks.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::TestCluster;
use matriarch_chaos::node::matriarch_binary;
use std::os::unix::fs::symlink;
use std::process::Command;

/// A cron job: alerts unless there are one leader and two streaming replicas, then prints the leader's address.
const ALERT: &str = r#"
status=$(patronictl -c "$FILE" list -f json) || exit 3
leaders=$(echo $status | grep -o '"Role": "Leader"' | wc -l)
[ "$leaders" -eq 1 ] || echo "ALERT leaders: $leaders"
replicas=$(patronictl -c "$FILE" list | grep Replica | grep -c streaming)
[ "$replicas" -eq 2 ] || echo "ALERT replicas: $replicas"
patronictl -c "$FILE" list | grep Leader | awk '{print $2, $4, $6}'
"#;

/// Lists the members that are down.
const GONE: &str = r#"patronictl -c "$FILE" list | grep unreachable | awk '{print $2}'"#;

/// The same question asked with a JSON tool.
const WITH_JQ: &str = r#"
patronictl -c "$FILE" list -f json | jq -r '.[] | select(.Role == "Leader") | "\(.Member) \(.Host) \(.TL | type)"'
patronictl -c "$FILE" list -f json | jq -r '[.[] | select(.Role != "Leader") | .["Replay Lag"]] | "\(length) \(max)"'
"#;

/// A load balancer's check by hand: no Host header, HTTP/1.0, the status line decides.
const PROBE: &str = r#"
for node in $NODES; do
  exec 3<>/dev/tcp/${node%:*}/${node#*:} || { echo down; continue; }
  printf 'OPTIONS %s HTTP/1.0\r\n\r\n' "$CHECK" >&3
  head -n 1 <&3 | cut -d ' ' -f 2
  exec 3<&-
done 2>/dev/null
"#;

/// What a script prints; the node file it reads is that of `guide`.
async fn bash(cluster: &TestCluster, guide: usize, script: &str, check: &str) -> String {
    let bin = cluster.dir().join("bin");
    std::fs::create_dir_all(&bin).unwrap();
    let link = bin.join("patronictl");
    if !link.exists() {
        symlink(matriarch_binary(), &link).unwrap();
    }
    let nodes: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| format!("{}:{}", node.rest_addr().0, node.rest_addr().1))
        .collect();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new("bash");
    command
        .args(["-c", script])
        .env("PATH", format!("{}:{path}", bin.display()))
        .env("FILE", cluster.nodes[guide].file())
        .env("NODES", nodes.join(" "))
        .env("CHECK", check);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap())
        .await
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// The row of the leader, as the scripts cut it out of the table.
fn row(cluster: &TestCluster, leader: usize) -> String {
    let node = &cluster.nodes[leader];
    format!("{} {} Leader\n", node.name, host(cluster, leader))
}

/// Every member has its own address, and a port that is not 5432.
fn host(cluster: &TestCluster, node: usize) -> String {
    let port = cluster.nodes[node].postgres.client_config().get_ports()[0];
    format!("{}:{port}", cluster.nodes[node].ip)
}

fn codes(cluster: &TestCluster, of_one: usize, one: &str, others: &str) -> String {
    let each = (0..cluster.nodes.len()).map(|i| if i == of_one { one } else { others });
    each.map(|code| format!("{code}\n")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_monitoring_scripts_see_a_healthy_cluster_a_failover_and_a_rejoin() {
    let mut cluster = TestCluster::start_default().await;
    let old = cluster.await_converged(RETURN_S).await;
    let guide = cluster.others(old)[0];
    cluster
        .until("the alert script is content", RETURN_S, async || {
            bash(&cluster, guide, ALERT, "").await == row(&cluster, old)
        })
        .await;
    for (check, of_leader, of_others) in [
        ("/primary", "200", "503"),
        ("/master", "200", "503"),
        ("/replica", "503", "200"),
        ("/replica?lag=1MB", "503", "200"),
        ("/health", "200", "200"),
        ("/patroni", "503", "503"),
    ] {
        let expected = codes(&cluster, old, of_leader, of_others);
        // After a WAL switch, a fresh clone may lag by 16 MB.
        cluster
            .until(check, RETURN_S, async || {
                bash(&cluster, guide, PROBE, check).await == expected
            })
            .await;
    }
    if bash(&cluster, guide, "command -v jq", "").await.is_empty() {
        matriarch_chaos::skipped!("jq is not installed");
    } else {
        let expected = format!(
            "{} {} number\n2 0\n",
            cluster.nodes[old].name,
            host(&cluster, old)
        );
        cluster
            .until("no member lags behind for jq", RETURN_S, async || {
                bash(&cluster, guide, WITH_JQ, "").await == expected
            })
            .await;
    }
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    cluster
        .until(
            "the alert script complains and names the new leader",
            FAILOVER_S,
            async || {
                bash(&cluster, guide, ALERT, "").await == format!("ALERT replicas: 1\n{}", row(&cluster, new))
            },
        )
        .await;
    cluster
        .until("the lost node stays in the list", FAILOVER_S, async || {
            bash(&cluster, guide, GONE, "").await == format!("{}\n", cluster.nodes[old].name)
        })
        .await;
    let probes = bash(&cluster, guide, PROBE, "/primary").await;
    let expected = codes(&cluster, new, "200", "503")
        .lines()
        .enumerate()
        .fold(String::new(), |text, (i, code)| {
            text + if i == old { "down" } else { code } + "\n"
        });
    assert_eq!(probes, expected);
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    cluster
        .until("the alert script is content again", RETURN_S, async || {
            bash(&cluster, guide, ALERT, "").await == row(&cluster, new)
        })
        .await;
}
