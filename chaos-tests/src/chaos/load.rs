//! The client workload, which runs from the cluster's start until the last fault is undone.

use crate::chaos::Error;
use crate::chaos::history::{History, Shared};
use crate::chaos::session::{Destination, Session};
use crate::chaos::{load_bank, load_cancel, load_lists, load_register, load_standby};
use crate::cluster::TestCluster;
use crate::rest::RestApi;
use crate::writer::{self, PinnedWriter, Writer};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Pause before the next attempt to connect.
const RETRY: Duration = Duration::from_millis(50);
/// Pause of the numbered writer after each row: the machine has other work.
const PACE: Duration = Duration::from_millis(4);

/// What the clients of one load share.
#[derive(Clone)]
pub struct ClientGroup {
    /// What they did.
    pub history: Shared,
    /// The source of unique numbers.
    pub numbers: Arc<AtomicI64>,
    stop: Arc<AtomicBool>,
    apis: Arc<[RestApi]>,
}

impl ClientGroup {
    /// Whether the clients should continue.
    pub fn is_running(&self) -> bool {
        !self.stop.load(Ordering::SeqCst)
    }

    /// Returns a unique number.
    pub fn number(&self) -> i64 {
        self.numbers.fetch_add(1, Ordering::SeqCst)
    }
}

/// The running clients.
pub struct Load {
    group: ClientGroup,
    tasks: Vec<JoinHandle<()>>,
    writer: Writer,
    pinned: Vec<PinnedWriter>,
}

impl Load {
    /// Creates the tables, and starts all clients.
    pub async fn start(cluster: &TestCluster) -> Result<Self, Error> {
        writer::prepare(cluster).await;
        let primary = cluster.await_primary(20, |_| true).await;
        for table in [load_lists::TABLE, load_register::TABLE, load_bank::TABLE] {
            for statement in table.split(';') {
                cluster.nodes[primary].postgres.sql(statement).await?;
            }
        }
        let group = ClientGroup {
            history: Shared::default(),
            numbers: Arc::new(AtomicI64::new(1)),
            stop: Arc::new(AtomicBool::new(false)),
            apis: cluster.nodes.iter().map(|node| node.rest.clone()).collect(),
        };
        let mut tasks = Vec::new();
        let mut client = 0;
        let mut next = || {
            client += 1;
            client
        };
        let destinations = [Destination::Primary, Destination::Primary].into_iter();
        for destination in destinations.chain((0..cluster.data_nodes().len()).map(Destination::Node)) {
            let numbers = [next(), next()];
            tasks.push(tokio::spawn(load_lists::client(
                group.clone(),
                numbers[0],
                destination,
            )));
            tasks.push(tokio::spawn(load_register::client(
                group.clone(),
                numbers[1],
                destination,
            )));
        }
        for destination in [Destination::Primary, Destination::Primary] {
            tasks.push(tokio::spawn(load_bank::client(
                group.clone(),
                next(),
                destination,
            )));
        }
        for node in 0..cluster.data_nodes().len() {
            tasks.push(tokio::spawn(load_standby::client(group.clone(), next(), node)));
        }
        tasks.push(tokio::spawn(load_cancel::client(group.clone(), next())));
        Ok(Self {
            group,
            tasks,
            writer: Writer::start_paced(cluster, PACE),
            pinned: PinnedWriter::start_all(cluster),
        })
    }

    /// Waits until this many transactions sent from now on are acknowledged; false when the deadline came first.
    pub async fn await_commits(&self, commits: usize, deadline_s: u64) -> bool {
        let since = matriarch_base::clock::boot_ns();
        while self.writer.acked_since(since) + self.acknowledged_since(since) < commits {
            if matriarch_base::clock::boot_ns() - since > deadline_s * 1_000_000_000 {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        true
    }

    fn acknowledged_since(&self, since: u64) -> usize {
        let history = self.group.history.lock().unwrap();
        let acknowledged = history.acknowledged();
        acknowledged.iter().filter(|call| call.begin > since).count()
    }

    /// Whether a write sent after this moment was acknowledged by a node that is not one of these.
    pub fn has_committed_elsewhere(&self, nodes: &[usize], since: u64) -> bool {
        let history = self.group.history.lock().unwrap();
        history
            .acknowledged()
            .iter()
            .any(|call| call.begin > since && !nodes.contains(&call.node))
    }

    /// Stops all clients, and returns their history.
    pub async fn stop(self) -> History {
        self.group.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.expect("a client's task ends");
        }
        let mut rows = self.writer.stop().await;
        rows.append(&mut PinnedWriter::stop_all(self.pinned).await);
        let mut history = std::mem::take(&mut *self.group.history.lock().unwrap());
        history.rows.append(&mut rows);
        history
    }
}

/// The main loop of a client: connect, work until an error, and reconnect.
pub async fn reconnect_loop<Fut>(
    group: &ClientGroup,
    destination: Destination,
    mut work: impl FnMut(Session) -> Fut,
) where
    Fut: Future<Output = ()>,
{
    while group.is_running() {
        match Session::open(destination, &group.apis).await {
            Some(session) => work(session).await,
            None => tokio::time::sleep(RETRY).await,
        }
        tokio::time::sleep(RETRY).await;
    }
}
