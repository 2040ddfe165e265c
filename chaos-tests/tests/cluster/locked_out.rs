//! The daemons cannot log in any more: the superuser's password and the node files differ.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, processes};
use nix::sys::signal::Signal;

/// What a healthy daemon holds: the connections of its probes and of short statements, and two spares.
const CONNECTIONS: &str = "SELECT count(*) >= 4 FROM pg_stat_activity WHERE application_name = 'matriarch' AND backend_start < now() - \
    interval '1 s'";

/// From now on every login of its daemon is refused.
pub(crate) async fn lock_out(cluster: &TestCluster, node: &Node) {
    cluster
        .until("a daemon's connections", RETURN_S, async || {
            node.postgres.sql(CONNECTIONS).await.as_deref() == Ok("t")
        })
        .await;
    let known = "username: postgres\n      password: ";
    let text = std::fs::read_to_string(node.file()).unwrap();
    assert!(text.contains(known), "{text}");
    std::fs::write(node.file(), text.replace(known, &format!("{known}not-"))).unwrap();
    processes::send(node.daemon_pid(), Signal::SIGHUP);
    cluster
        .until("an alarm", RETURN_S, async || {
            let metrics = node.rest.get("/metrics").await.unwrap_or_default().1;
            let refused =
                |line: &str| line.starts_with("matriarch_postgres_login_refused{") && line.ends_with(" 1");
            metrics.lines().any(refused)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_works_while_postgresql_refuses_new_logins() {
    let mut cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    for node in &cluster.nodes {
        lock_out(&cluster, node).await;
    }
    let explained = cluster.nodes[old]
        .rest
        .get("/explain")
        .await
        .unwrap_or_default()
        .1;
    assert!(explained.contains("could not log in to the local"), "{explained}");
    cluster.nodes[old].kill_all();
    cluster.await_primary(FAILOVER_S, |i| i != old).await;
    clients.await_writes(&cluster).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}
