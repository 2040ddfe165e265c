//! A cluster of three, ours or Patroni's: both answer the same REST paths, and both are processes of a directory.

use super::patroni::{Patroni, Programs, Timings};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::{POSTGRES_PORT, REST_PORT};
use matriarch_chaos::chaos::Error;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::third_party::{self, Running, program};
use matriarch_chaos::{Node, Options, TestCluster, Writer, processes, rest, writer};
use nix::sys::signal::Signal;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::{Config, NoTls};

/// The balancer's port for the primary.
const BALANCER_PORT: u16 = 5000;
const POLL: Duration = Duration::from_millis(50);
/// Table of the rows, as the writing client expects it.
const ROWS: &str = "SELECT writer, seq, count(*)::int FROM writer_rows GROUP BY 1, 2";

/// The product under test.
enum Kind {
    Ours(Box<TestCluster>),
    Patroni(Patroni),
}

/// A cluster and its load balancer.
pub(super) struct System {
    // Before the cluster: fields are dropped in this order.
    balancer: Option<Running>,
    kind: Kind,
    is_quorum: bool,
}

/// Waits for a condition, which the error names.
pub(super) async fn until(
    what: &str,
    deadline_s: u64,
    condition: impl AsyncFn() -> bool,
) -> Result<(), Error> {
    let started = boot_ns();
    while !condition().await {
        if boot_ns() - started > deadline_s * 1_000_000_000 {
            return Err(format!("waited {deadline_s} s without success for {what}").into());
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

impl System {
    /// Three of our nodes, behind HAProxy with the file in configs/ or not.
    pub(super) async fn ours(mode: &str, balanced: bool) -> Result<Self, Error> {
        let synchronous_mode = ["on", "quorum"].into_iter().find(|known| *known == mode);
        let mut cluster = TestCluster::new(
            3,
            Options {
                synchronous_mode,
                ..Options::default()
            },
        );
        let balancer = if balanced {
            let haproxy = program("haproxy").ok_or("HAProxy is needed")?;
            for node in &cluster.nodes {
                let socket = third_party::haproxy_socket(cluster.dir());
                let section = format!("notify:\n  haproxy:\n    socket: {}\n", socket.display());
                let text = std::fs::read_to_string(node.file()).map_err(|error| error.to_string())?;
                std::fs::write(node.file(), text + &section).map_err(|error| error.to_string())?;
            }
            let text = include_str!("../../../../../configs/haproxy.cfg");
            let nodes = third_party::addresses(&cluster);
            Some(third_party::start_haproxy(&haproxy, cluster.dir(), &nodes, text))
        } else {
            None
        };
        cluster.nodes.iter_mut().for_each(Node::start);
        let system = Self {
            balancer,
            kind: Kind::Ours(Box::new(cluster)),
            is_quorum: mode == "quorum",
        };
        system.prepare().await
    }

    /// Three of Patroni's.
    pub(super) async fn patroni(programs: &Programs, timings: &Timings, mode: &str) -> Result<Self, Error> {
        let mut patroni = Patroni::new(programs, timings, mode, None)?;
        for node in 0..patroni.nodes.len() {
            patroni.start(node)?;
        }
        let haproxy = program("haproxy").ok_or("HAProxy is needed")?;
        let text = timings.haproxy();
        let balancer = third_party::start_haproxy(&haproxy, patroni.dir(), &patroni.nodes, &text);
        let system = Self {
            balancer: Some(balancer),
            kind: Kind::Patroni(patroni),
            is_quorum: mode == "quorum",
        };
        system.prepare().await
    }

    /// A cluster of Patroni in quorum mode without a balancer.
    pub(super) fn direct(mut patroni: Patroni) -> Result<Self, Error> {
        (0..patroni.nodes.len()).try_for_each(|node| patroni.start(node))?;
        Ok(Self {
            balancer: None,
            kind: Kind::Patroni(patroni),
            is_quorum: true,
        })
    }

    /// Waits for a converged cluster in which a standby leads Raft; returns the primary and that standby.
    pub(super) async fn await_roles(&self) -> Result<(usize, usize), Error> {
        let primary = self.await_converged(super::DEADLINE_S).await?;
        Ok(match &self.kind {
            Kind::Ours(cluster) => cluster.await_separate_raft_leader(super::DEADLINE_S).await,
            Kind::Patroni(patroni) => (primary, patroni.etcd_leader(primary).await?),
        })
    }

    async fn prepare(self) -> Result<Self, Error> {
        let primary = self.await_converged(super::DEADLINE_S).await?;
        let table = "CREATE TABLE IF NOT EXISTS writer_rows (writer int NOT NULL, seq bigint NOT NULL)";
        self.run(primary, table).await?;
        Ok(self)
    }

    fn nodes(&self) -> Vec<Ipv4Addr> {
        match &self.kind {
            Kind::Ours(cluster) => third_party::addresses(cluster),
            Kind::Patroni(patroni) => patroni.nodes.clone(),
        }
    }

    fn config(at: Ipv4Addr, port: u16) -> Config {
        let mut config = Config::new();
        config
            .host(at.to_string())
            .port(port)
            .user("postgres")
            .password(PASSWORD)
            .dbname("postgres")
            .connect_timeout(Duration::from_secs(2));
        config
    }

    /// A client that connects as an application would.
    pub(super) fn client(&self) -> Writer {
        match &self.kind {
            Kind::Ours(cluster) if self.balancer.is_none() => Writer::start(cluster),
            _ => Writer::start_through(Self::config(
                third_party::frontend_ip(self.nodes()[0]),
                BALANCER_PORT,
            )),
        }
    }

    /// The one node that reports being primary.
    pub(super) async fn primary(&self) -> Option<usize> {
        let mut found = None;
        for (i, ip) in self.nodes().into_iter().enumerate() {
            if matches!(rest::get(ip, REST_PORT, "/primary").await, Some((200, _))) {
                if found.is_some() {
                    return None;
                }
                found = Some(i);
            }
        }
        found
    }

    /// Waits until there is a primary, two standbys stream, and clients are routed to the primary.
    pub(super) async fn await_converged(&self, deadline_s: u64) -> Result<usize, Error> {
        until("one primary and two that stream", deadline_s, async || {
            self.is_converged().await
        })
        .await?;
        if self.balancer.is_some() {
            let balancer = Self::config(third_party::frontend_ip(self.nodes()[0]), BALANCER_PORT);
            let leads = async || query(&balancer, "SELECT 1").await.is_ok();
            until("a way through HAProxy", deadline_s, leads).await?;
        }
        self.primary()
            .await
            .ok_or_else(|| "the primary did not last".into())
    }

    async fn is_converged(&self) -> bool {
        let Some(primary) = self.primary().await else {
            return false;
        };
        let Some((200, text)) = rest::get(self.nodes()[primary], REST_PORT, "/cluster").await else {
            return false;
        };
        let cluster: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let members = cluster["members"].as_array().cloned().unwrap_or_default();
        // Patroni adds a standby to the quorum some cycles after it starts to stream, and promotes none before that.
        let ready = members.iter().filter(|member| {
            member["state"] == "streaming" && (!self.is_quorum || member["role"] == "quorum_standby")
        });
        members.len() == 3 && ready.count() == 2
    }

    pub(super) async fn run(&self, node: usize, statement: &str) -> Result<(), Error> {
        let config = Self::config(self.nodes()[node], POSTGRES_PORT);
        query(&config, statement).await.map(drop)
    }

    /// Removes the rows of the last trial.
    pub(super) async fn clear(&self, primary: usize) -> Result<(), Error> {
        self.run(primary, "TRUNCATE writer_rows").await
    }

    /// What the primary has now.
    pub(super) async fn rows(&self) -> Result<HashMap<(i32, i64), u32>, Error> {
        let primary = self.primary().await.ok_or("no primary to ask for the rows")?;
        let config = Self::config(self.nodes()[primary], POSTGRES_PORT);
        let (client, connection) = config.connect(NoTls).await.map_err(|error| error.to_string())?;
        let driver = tokio::spawn(connection);
        let rows = client
            .query(ROWS, &[])
            .await
            .map_err(|error| writer::describe(&error))?;
        driver.abort();
        let counted = |row: &tokio_postgres::Row| {
            (
                (row.get(0), row.get(1)),
                u32::try_from(row.get::<_, i32>(2)).unwrap_or_default(),
            )
        };
        Ok(rows.iter().map(counted).collect())
    }

    /// Requests a switchover, and waits for the response.
    pub(super) async fn switch_over(&self, from: usize, to: usize) -> Result<(), Error> {
        let body = format!(
            r#"{{"leader": "node{}", "candidate": "node{}"}}"#,
            from + 1,
            to + 1
        );
        match rest::send(self.nodes()[from], REST_PORT, "POST", "/switchover", &body).await {
            Ok((200, _)) => Ok(()),
            other => Err(format!("the switchover was refused: {other:?}").into()),
        }
    }

    fn dir(&self, node: usize) -> PathBuf {
        match &self.kind {
            Kind::Ours(cluster) => cluster.nodes[node].dir.clone(),
            Kind::Patroni(patroni) => patroni.node_dir(node),
        }
    }

    /// SIGKILL to the postmaster alone.
    pub(super) fn kill_postmaster(&self, node: usize) -> Result<(), Error> {
        let file = self.dir(node).join("data/postmaster.pid");
        let text = std::fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))?;
        let pid = text.lines().next().and_then(|line| line.trim().parse().ok());
        processes::send(pid.ok_or("no process id in postmaster.pid")?, Signal::SIGKILL);
        Ok(())
    }

    /// SIGKILL to every process of the node.
    pub(super) fn kill(&mut self, node: usize) {
        match &mut self.kind {
            Kind::Ours(cluster) => cluster.nodes[node].kill_all(),
            Kind::Patroni(patroni) => patroni.kill(node),
        }
    }

    /// SIGTERM to the agent.
    pub(super) fn stop(&mut self, node: usize) {
        match &mut self.kind {
            Kind::Ours(cluster) => cluster.nodes[node].terminate(),
            Kind::Patroni(patroni) => patroni.stop(node),
        }
    }

    /// Starts a node that was killed.
    pub(super) fn start(&mut self, node: usize) -> Result<(), Error> {
        match &mut self.kind {
            Kind::Ours(cluster) => {
                cluster.nodes[node].start();
                Ok(())
            }
            Kind::Patroni(patroni) => patroni.start(node),
        }
    }
}

async fn query(config: &Config, statement: &str) -> Result<(), Error> {
    let work = async {
        let (client, connection) = config.connect(NoTls).await.map_err(|error| error.to_string())?;
        let driver = tokio::spawn(connection);
        let done = client.batch_execute(statement).await;
        driver.abort();
        done.map_err(|error| writer::describe(&error).into())
    };
    let done = tokio::time::timeout(Duration::from_secs(5), work).await;
    done.unwrap_or_else(|_| Err(format!("{statement}: no answer").into()))
}
