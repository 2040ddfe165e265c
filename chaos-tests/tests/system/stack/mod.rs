//! Existing load balancers, poolers and drivers keep working across failovers and switchovers.

mod haproxy;
mod jdbc;
mod keepalived;
mod libpq;
mod notify;
mod pgbouncer;

use matriarch_chaos::{TestCluster, third_party};
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// Ten times what a failover by lease expiry may take (ttl + 0.3 s, ttl being 6 s at most).
const FAILOVER_S: u64 = 63;
/// Thirty times what a restarted node needs to stream again (3 s), to allow for a busy disk.
const RETURN_S: u64 = 90;
/// A client that is not connected and answered within this time tries again.
const CONNECT: Duration = Duration::from_secs(2);

/// The address in front of a cluster on loopback.
fn frontend_ip(cluster: &TestCluster) -> Ipv4Addr {
    third_party::frontend_ip(cluster.nodes[0].ip)
}

/// How a client connects there, as superuser.
fn through(cluster: &TestCluster, at: Ipv4Addr, port: u16) -> Config {
    let direct = cluster.nodes[0].postgres.client_config();
    let mut config = Config::new();
    config
        .host(at.to_string())
        .port(port)
        .user(direct.get_user().unwrap())
        .password(direct.get_password().unwrap())
        .dbname("postgres")
        .connect_timeout(CONNECT);
    config
}

/// A session, with the node that it has come to and whether that is a standby. In one simple query: a pooler may give
/// each statement to another server.
async fn try_connect(cluster: &TestCluster, config: &Config) -> Option<(Client, usize, bool)> {
    let work = async {
        let (client, connection) = config.connect(NoTls).await.ok()?;
        tokio::spawn(connection);
        let (node, standby) = current_node(cluster, &client).await?;
        Some((client, node, standby))
    };
    tokio::time::timeout(CONNECT, work).await.ok()?
}

/// The same with retries, because a process may be briefly busy.
async fn connect_with_retry(cluster: &TestCluster, config: &Config) -> (Client, usize, bool) {
    cluster
        .find("a session", FAILOVER_S, async || {
            try_connect(cluster, config).await
        })
        .await
}

/// The node that answers a session now, and whether it is a standby.
async fn current_node(cluster: &TestCluster, client: &Client) -> Option<(usize, bool)> {
    let query = "SELECT current_setting('data_directory'), pg_is_in_recovery()";
    let answer = client.simple_query(query).await;
    let answer = answer
        .inspect_err(|why| eprintln!("the session has ended: {why:?}"))
        .ok()?;
    let row = answer.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })?;
    let node = named(cluster, row.get(0)?)?;
    Some((node, row.get(1)? == "t"))
}

/// The node with this data directory.
fn named(cluster: &TestCluster, data_dir: &str) -> Option<usize> {
    cluster
        .nodes
        .iter()
        .position(|node| node.data_dir().display().to_string() == data_dir)
}

/// Whether a new session arrives at this node.
async fn connects_to(cluster: &TestCluster, config: &Config, node: usize) -> bool {
    matches!(try_connect(cluster, config).await, Some((_, found, _)) if found == node)
}
