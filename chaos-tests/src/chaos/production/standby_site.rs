//! The second site: a standby cluster of three nodes that follows the first site's primary.

use super::Error;
use super::node_files::STANDBY_SCOPE;
use super::operator::Terminal;
use super::server::{Server, await_primary};
use crate::chaos::network::Network;
use crate::chaos::testbed::NODES;
use crate::cluster::TestCluster;
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// The warning of a standby leader that has replayed WAL which the upstream primary lacks.
const DIVERGED: &str = "this standby cluster has diverged";

/// The standby cluster.
pub struct StandbySite {
    /// Its nodes.
    pub cluster: TestCluster,
    /// Its servers, in the order of the nodes.
    pub members: Vec<Server>,
    /// Nodes that must not be started: all before the first site is ready, later those that a fault keeps down.
    pub held: [bool; NODES],
    /// How often it was rebuilt because it had diverged.
    pub rebuilds: u32,
    /// A message for each daemon that exited by itself.
    pub exits: Vec<String>,
    /// The command line on each of its nodes.
    pub terminals: Vec<Terminal>,
}

impl StandbySite {
    /// A site that is not started yet.
    pub fn new(cluster: TestCluster, network: &Network) -> Self {
        Self {
            members: Server::members("second-site member", &cluster),
            terminals: Terminal::on_each_node(&cluster, network, NODES),
            held: [true; NODES],
            rebuilds: 0,
            exits: Vec::new(),
            cluster,
        }
    }

    /// Starts every node.
    pub fn start(&mut self) {
        self.held = [false; NODES];
        self.supervise();
    }

    /// Starts the daemons that do not run, as a service manager would.
    pub fn supervise(&mut self) {
        for (node, is_held) in self.cluster.nodes.iter_mut().zip(self.held) {
            if let Some(status) = node.exit() {
                self.exits
                    .push(format!("{} ({status}): {}", node.name, node.log_tail(3)));
            }
            if !node.has_daemon() && !is_held {
                node.start();
            }
        }
    }

    /// Index of the standby leader, according to the first node that knows one.
    pub async fn leader(&self) -> Option<usize> {
        for node in &self.cluster.nodes {
            let document = node.rest.get_json("/cluster").await.unwrap_or_default();
            let mut members = document["members"].as_array().into_iter().flatten();
            if let Some(leader) = members.find(|member| member["role"] == "standby_leader") {
                let mut nodes = self.cluster.nodes.iter();
                return nodes.position(|node| leader["name"] == node.name.as_str());
            }
        }
        None
    }

    /// Waits until every member streams and has replayed the first site's current WAL.
    ///
    /// The first site does not wait for this one, so a failover there can leave this one on an abandoned timeline. If the standby
    /// leader asks for consent, the site is rebuilt with one `matriarch reinit`. No other failure is repaired.
    pub async fn await_following(&mut self, upstream: &[Server], timeout: Duration) -> Result<(), Error> {
        let primary = &upstream[await_primary(upstream).await?];
        let position = primary.query("postgres", "SELECT pg_current_wal_lsn()").await?;
        let follows = format!(
            "pg_last_wal_replay_lsn() >= '{}' AND EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')",
            position.concat()
        );
        let mut started = boot_ns();
        let mut is_rebuilt = false;
        loop {
            self.supervise();
            let mut behind = Vec::new();
            for member in &self.members {
                if !matches!(member.holds("postgres", &follows).await, Ok(true)) {
                    behind.push(member.name.clone());
                }
            }
            if behind.is_empty() {
                return Ok(());
            }
            if !is_rebuilt && let Some(leader) = self.leader().await {
                let node = &self.cluster.nodes[leader];
                let status = node.rest.get("/cluster").await;
                if status.is_some_and(|(_, text)| text.contains(DIVERGED)) {
                    let command = format!("reinit {STANDBY_SCOPE} {} --force", node.name);
                    self.terminals[leader].run(&command).await?;
                    self.rebuilds += 1;
                    started = boot_ns();
                    is_rebuilt = true;
                }
            }
            if Duration::from_nanos(boot_ns() - started) > timeout {
                return Err(Error::Timeout {
                    what: format!("{} to follow the first site", behind.join(", ")),
                    timeout,
                    last: None,
                });
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}
