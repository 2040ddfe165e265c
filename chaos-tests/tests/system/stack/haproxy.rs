//! HAProxy in front of three nodes, with the file in configs/ and with a typical existing configuration.

use crate::stack::{FAILOVER_S, RETURN_S, connects_to, frontend_ip, through, try_connect};
use matriarch_chaos::TestCluster;
use matriarch_chaos::third_party::{self, Running, program};
use std::path::Path;

/// A failover as seen through checks every three seconds of which three must fail, twice over.
const SLOW_CHECKS_S: u64 = FAILOVER_S + 20;

/// The configuration that guides have long recommended.
const LEGACY_CONFIG: &str = "
listen habit-primary
    bind *:5100
    option httpchk OPTIONS /master
    http-check expect status 200
    default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions
    server node1 10.0.0.11:5432 maxconn 100 check port 8008
    server node2 10.0.0.12:5432 maxconn 100 check port 8008
    server node3 10.0.0.13:5432 maxconn 100 check port 8008

listen habit-get
    bind *:5101
    option httpchk GET /primary
    default-server inter 1s fall 2 rise 1 on-marked-down shutdown-sessions
    server node1 10.0.0.11:5432 check port 8008
    server node2 10.0.0.12:5432 check port 8008
    server node3 10.0.0.13:5432 check port 8008

listen habit-replicas
    bind *:5102
    option httpchk
    http-check connect
    http-check send meth GET uri /replica ver HTTP/1.1 hdr Host patroni
    http-check expect status 200
    default-server inter 1s fall 2 rise 1
    server node1 10.0.0.11:5432 check port 8008
    server node2 10.0.0.12:5432 check port 8008
    server node3 10.0.0.13:5432 check port 8008
";

/// A HAProxy in front of a cluster, with both files; its runtime socket is in the cluster's directory.
pub(crate) fn start(program: &Path, cluster: &TestCluster) -> Running {
    let text = format!(
        "{}\n{LEGACY_CONFIG}",
        include_str!("../../../../configs/haproxy.cfg")
    );
    third_party::start_haproxy(program, cluster.dir(), &third_party::addresses(cluster), &text)
}

/// Waits until port 5000 leads only to this node. Before its first checks, HAProxy sends sessions to every server in turn.
pub(crate) async fn await_checks(cluster: &TestCluster, primary: usize) {
    let config = through(cluster, frontend_ip(cluster), 5000);
    let is_checked = async || {
        for _ in &cluster.nodes {
            if !connects_to(cluster, &config, primary).await {
                return false;
            }
        }
        true
    };
    cluster
        .until("HAProxy's first checks", SLOW_CHECKS_S, is_checked)
        .await;
}

async fn leads_to(cluster: &TestCluster, port: u16, standby: bool) -> bool {
    let config = through(cluster, frontend_ip(cluster), port);
    matches!(try_connect(cluster, &config).await, Some((_, _, found)) if found == standby)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_follows_a_failover_with_the_shipped_and_common_patroni_configurations() {
    let Some(program) = program("haproxy") else {
        return;
    };
    let mut cluster = TestCluster::start_default().await;
    let old = cluster.await_converged(RETURN_S).await;
    let _balancer = start(&program, &cluster);
    for (port, standby) in [
        (5000, false),
        (5100, false),
        (5101, false),
        (5001, true),
        (5102, true),
    ] {
        let what = format!("port {port} leads to the right server");
        cluster
            .until(&what, SLOW_CHECKS_S, async || {
                leads_to(&cluster, port, standby).await
            })
            .await;
    }
    // Until its first check every server counts as up for HAProxy, and gets sessions.
    let config = through(&cluster, frontend_ip(&cluster), 5000);
    let session = cluster
        .find("a session of the primary", SLOW_CHECKS_S, async || {
            let (session, node, _) = try_connect(&cluster, &config).await?;
            (node == old).then_some(session)
        })
        .await;
    cluster.nodes[old].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != old).await;
    for port in [5000, 5101, 5100] {
        let what = format!("port {port} leads to the new primary");
        cluster
            .until(&what, SLOW_CHECKS_S, async || {
                leads_to(&cluster, port, false).await
            })
            .await;
    }
    assert!(
        session.query_one("SELECT 1", &[]).await.is_err(),
        "a session of the deposed primary lives on"
    );
    cluster.nodes[old].start();
    cluster.await_converged(RETURN_S).await;
    cluster
        .until("port 5001 leads to a standby", SLOW_CHECKS_S, async || {
            leads_to(&cluster, 5001, true).await
        })
        .await;
}
