//! Clients that commit one numbered row after another and remember when each was sent and acknowledged.

use crate::cluster::TestCluster;
use crate::node::Node;
use matriarch_base::clock::boot_ns;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, Config, NoTls, Statement};

/// A server that does not complete a login within this time is skipped. If none does, the limit grows up to sixteenfold, because SCRAM
/// alone may take longer on a busy machine.
const CONNECT_DEADLINE: Duration = Duration::from_millis(300);
/// The statement timeout, after which the outcome is unknown.
const STATEMENT_DEADLINE: Duration = Duration::from_secs(3);
/// Pause before the next attempt after a failed one.
const RETRY: Duration = Duration::from_millis(10);
/// Pause of a pinned client between two rows. It only probes whether its node accepts writes.
const PINNED_PACE: Duration = Duration::from_millis(20);

/// Creates the table. The clients number the rows; no constraint prevents duplicates.
const TABLE: &str = "CREATE TABLE IF NOT EXISTS writer_rows (writer int NOT NULL, seq bigint NOT NULL)";
/// SQL for the timeline of a server that accepts writes. Each major version counts its own: with the setting `writer.versions` the
/// version is added this many times.
macro_rules! timeline {
    () => {
        "('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int \
         + coalesce(current_setting('writer.versions', true)::int, 0) * (current_setting('server_version_num')::int / 10000)"
    };
}
pub(crate) use timeline;

/// Inserts a row and returns the timeline, which must have only one writer.
const INSERT: &str = concat!(
    "INSERT INTO writer_rows VALUES ($1, $2) RETURNING ",
    timeline!(),
    ", pg_postmaster_start_time()"
);

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Committed, on this timeline.
    Acked {
        /// The timeline the server was writing.
        timeline: i32,
    },
    /// Certainly not committed: the server is read-only.
    Refused,
    /// Sent, without a definite response.
    Unknown,
}

/// One attempt to commit one row. Times are nanoseconds of the boot-time clock.
#[derive(Clone, Debug)]
pub struct Write {
    /// The client.
    pub writer: i32,
    /// Number of the row, unique for the client.
    pub seq: i64,
    /// Index of the node it was sent to.
    pub node: usize,
    /// The start time of the server that acknowledged it, if known.
    pub server: Option<SystemTime>,
    /// When it was sent.
    pub sent: u64,
    /// When it returned or timed out.
    pub ended: u64,
    /// Its outcome.
    pub outcome: Outcome,
}

impl Write {
    /// Whether the commit was acknowledged.
    pub fn is_acked(&self) -> bool {
        matches!(self.outcome, Outcome::Acked { .. })
    }
}

/// Creates the table on the primary.
pub async fn prepare(cluster: &TestCluster) {
    cluster
        .until("the table of the rows", 30, async || {
            match cluster.primary().await {
                Some(primary) => prepare_on(&cluster.nodes[primary]).await.is_ok(),
                None => false,
            }
        })
        .await;
}

/// Creates the table on this node.
pub async fn prepare_on(node: &Node) -> Result<(), String> {
    node.postgres.sql(TABLE).await.map(drop)
}

/// A client that finds the primary as libpq does with multiple hosts and `target_session_attrs=read-write`.
pub struct Writer {
    running: Running,
}

impl Writer {
    /// Starts writing, at full speed, wherever writes are accepted.
    pub fn start(cluster: &TestCluster) -> Self {
        Self {
            running: Running::start(0, hosts(cluster, |_| true), false, Duration::ZERO),
        }
    }

    /// Starts writing through a proxy or load balancer.
    pub fn start_through(config: Config) -> Self {
        Self {
            running: Running::start(0, vec![(0, config)], false, Duration::ZERO),
        }
    }

    /// Starts writing with a pause after each acknowledged row.
    pub fn start_paced(cluster: &TestCluster, pace: Duration) -> Self {
        Self {
            running: Running::start(0, hosts(cluster, |_| true), false, pace),
        }
    }

    /// The number of connections so far; one means that it was never disconnected.
    pub fn connections(&self) -> usize {
        self.running.shared.connections.load(Ordering::SeqCst)
    }

    /// How many rows sent after this moment have been acknowledged.
    pub fn acked_since(&self, since: u64) -> usize {
        self.running.with(|writes| {
            writes
                .iter()
                .rev()
                .take_while(|w| w.ended > since)
                .filter(|w| w.is_acked() && w.sent > since)
                .count()
        })
    }

    /// Waits until `rows` rows that are sent from now on are acknowledged.
    pub async fn await_writes(&self, cluster: &TestCluster, rows: usize, deadline_s: u64) {
        let since = boot_ns();
        let what = format!("{rows} more acknowledged rows");
        cluster
            .until(&what, deadline_s, async || self.acked_since(since) >= rows)
            .await;
    }

    /// Stops the client, and returns its writes.
    pub async fn stop(self) -> Vec<Write> {
        self.running.stop().await
    }
}

/// A client that keeps trying to write to one node, regardless of its role.
pub struct PinnedWriter {
    running: Running,
}

impl PinnedWriter {
    /// One for every node that holds data.
    pub fn start_all(cluster: &TestCluster) -> Vec<Self> {
        (0..cluster.nodes.len())
            .filter(|node| cluster.options.witness != Some(*node))
            .map(|node| {
                let writer = 1 + i32::try_from(node).unwrap();
                Self {
                    running: Running::start(writer, hosts(cluster, |i| i == node), true, PINNED_PACE),
                }
            })
            .collect()
    }

    /// The time of its last acknowledgement.
    pub fn last_ack(&self) -> Option<u64> {
        self.running
            .with(|writes| writes.iter().rev().find(|w| w.is_acked()).map(|w| w.ended))
    }

    /// Stops these clients, and returns their writes.
    pub async fn stop_all(all: Vec<Self>) -> Vec<Write> {
        let mut writes = Vec::new();
        for pinned in all {
            writes.append(&mut pinned.running.stop().await);
        }
        writes
    }
}

fn hosts(cluster: &TestCluster, wanted: impl Fn(usize) -> bool) -> Vec<(usize, Config)> {
    (0..cluster.nodes.len())
        .filter(|i| wanted(*i) && cluster.options.witness != Some(*i))
        .map(|i| (i, cluster.nodes[i].postgres.client_config()))
        .collect()
}

/// What a client's task and its owner share.
struct Shared {
    stop: AtomicBool,
    connections: AtomicUsize,
    writes: Mutex<Vec<Write>>,
}

struct Running {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

impl Running {
    fn start(writer: i32, hosts: Vec<(usize, Config)>, is_pinned: bool, pace: Duration) -> Self {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            connections: AtomicUsize::new(0),
            writes: Mutex::new(Vec::new()),
        });
        let task = tokio::spawn(write_loop(writer, hosts, is_pinned, pace, Arc::clone(&shared)));
        Self { shared, task }
    }

    fn with<T>(&self, read: impl FnOnce(&Vec<Write>) -> T) -> T {
        read(&self.shared.writes.lock().unwrap())
    }

    async fn stop(self) -> Vec<Write> {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.task.await.expect("the client's task ends");
        std::mem::take(&mut self.shared.writes.lock().unwrap())
    }
}

/// The main loop of a client. A pinned one stays connected to a server that refuses writes.
async fn write_loop(
    writer: i32,
    hosts: Vec<(usize, Config)>,
    is_pinned: bool,
    pace: Duration,
    shared: Arc<Shared>,
) {
    let mut seq = 0;
    let mut timeout = CONNECT_DEADLINE;
    while !shared.stop.load(Ordering::SeqCst) {
        let Some(session) = Session::open(&hosts, is_pinned, timeout).await else {
            timeout = (timeout * 2).min(16 * CONNECT_DEADLINE);
            tokio::time::sleep(RETRY).await;
            continue;
        };
        timeout = CONNECT_DEADLINE;
        shared.connections.fetch_add(1, Ordering::SeqCst);
        while !shared.stop.load(Ordering::SeqCst) {
            seq += 1;
            let write = session.write(writer, seq).await;
            let outcome = write.outcome;
            shared.writes.lock().unwrap().push(write);
            match outcome {
                Outcome::Acked { .. } if pace.is_zero() => {}
                Outcome::Acked { .. } => tokio::time::sleep(pace).await,
                Outcome::Refused if is_pinned => tokio::time::sleep(pace).await,
                Outcome::Refused | Outcome::Unknown => break,
            }
        }
        drop(session);
        tokio::time::sleep(RETRY).await;
    }
}

/// A connection with its prepared statement.
struct Session {
    client: Client,
    driver: JoinHandle<Result<(), tokio_postgres::Error>>,
    insert: Statement,
    node: usize,
}

impl Session {
    /// Tries each host in turn, as libpq does; a pinned client takes its host as it is.
    async fn open(hosts: &[(usize, Config)], is_pinned: bool, timeout: Duration) -> Option<Self> {
        for (node, config) in hosts {
            let attempt = Self::connect(*node, config, is_pinned);
            if let Ok(Some(session)) = tokio::time::timeout(timeout, attempt).await {
                return Some(session);
            }
        }
        None
    }

    async fn connect(node: usize, config: &Config, is_pinned: bool) -> Option<Self> {
        let (client, connection) = config.connect(NoTls).await.ok()?;
        let driver = Driver(Some(tokio::spawn(connection)));
        if is_pinned {
            // A standby would log every refusal.
            client.batch_execute("SET log_min_messages = fatal").await.ok()?;
        } else {
            let row = client.query_one("SELECT pg_is_in_recovery()", &[]).await.ok()?;
            if row.get::<_, bool>(0) {
                return None;
            }
        }
        let insert = client.prepare(INSERT).await.ok()?;
        Some(Self {
            client,
            driver: driver.keep(),
            insert,
            node,
        })
    }

    async fn write(&self, writer: i32, seq: i64) -> Write {
        let sent = boot_ns();
        let answer = tokio::time::timeout(
            STATEMENT_DEADLINE,
            self.client.query_one(&self.insert, &[&writer, &seq]),
        )
        .await;
        let ended = boot_ns();
        let outcome = match &answer {
            Ok(Ok(row)) => Outcome::Acked { timeline: row.get(0) },
            Ok(Err(error)) if is_refusal(error) => Outcome::Refused,
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        Write {
            writer,
            seq,
            node: self.node,
            server: answer.ok().and_then(Result::ok).map(|row| row.get(1)),
            sent,
            ended,
            outcome,
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// A connection's task, which is aborted if the connection attempt is canceled.
struct Driver(Option<JoinHandle<Result<(), tokio_postgres::Error>>>);

impl Driver {
    fn keep(mut self) -> JoinHandle<Result<(), tokio_postgres::Error>> {
        self.0.take().expect("a driver is kept once")
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// `read_only_sql_transaction`: the server is a standby and has done nothing.
fn is_refusal(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&tokio_postgres::error::SqlState::READ_ONLY_SQL_TRANSACTION)
}

/// Formats an error, with the server's SQLSTATE and message if it has them.
pub fn describe(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(db) => format!("{}: {}", db.code().code(), db.message()),
        None => error.to_string(),
    }
}
