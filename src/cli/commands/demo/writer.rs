//! The demo's client: commits one row after another, as an application would, and measures interruptions.

use super::setup::{DemoNode, Workspace};
use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::Moment;
use matriarch_watch::Latest;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, Config, NoTls};

/// Timeout of one connection attempt.
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);
/// Timeout of one commit; after it the connection is closed.
const COMMIT_DEADLINE: Duration = Duration::from_secs(3);
/// Pause between rows.
const PACE: Duration = Duration::from_millis(10);
/// Pause between two connection attempts at one node.
const RETRY: Duration = Duration::from_millis(25);
/// Shortest gap between commits that counts as an interruption, ms. Disk and scheduling explain shorter ones, unless the
/// connection was lost.
const INTERRUPTION_MS: u64 = 250;

/// Statistics of the commits so far.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteStats {
    /// Acknowledged rows.
    pub(crate) rows: u64,
    /// Time of the newest acknowledgement and the node that sent it.
    pub(crate) last: Option<(Moment, String)>,
    /// Number of interruptions that have ended.
    pub(super) interruptions: u64,
    pub(super) last_interruption: Option<(u64, String)>,
    /// Whether the client has lost its connection and committed no row since.
    is_interrupted: bool,
}

/// The running client; it stops when this value is dropped.
pub(super) struct TestWriter {
    stats: watch::Receiver<WriteStats>,
    _task: OwnedTask,
}

impl TestWriter {
    pub(crate) fn start(workspace: &Workspace) -> Self {
        let hosts = workspace
            .nodes
            .iter()
            .map(|node| (node.name.clone(), config(node)))
            .collect();
        let (sender, stats) = watch::channel(WriteStats::default());
        Self {
            stats,
            _task: tokio::spawn(write_for_ever(hosts, sender)).into(),
        }
    }

    pub(super) fn stats(&self) -> WriteStats {
        self.stats.latest()
    }
}

fn config(node: &DemoNode) -> Config {
    let mut config = Config::new();
    config
        .host(node.address.to_string())
        .port(node.postgres)
        .user("postgres")
        .password(&node.secret)
        .dbname("postgres");
    config.application_name("matriarch demo");
    config
}

async fn write_for_ever(hosts: Vec<(String, Config)>, stats: watch::Sender<WriteStats>) {
    loop {
        if let Some((name, client)) = find_writable(&hosts).await {
            write_to(&name, &client, &stats).await;
        }
        stats.send_modify(|stats| stats.is_interrupted = true);
    }
}

/// Connects to the first node that accepts writes. All are tried at once, so that a hanging node delays nothing.
async fn find_writable(hosts: &[(String, Config)]) -> Option<(String, Client)> {
    let mut attempts = JoinSet::new();
    for (name, config) in hosts.iter().cloned() {
        attempts.spawn(async move {
            loop {
                if let Ok(Some(client)) = timeout(CONNECT_DEADLINE, connect(&config)).await {
                    return (name, client);
                }
                sleep(RETRY).await;
            }
        });
    }
    attempts.join_next().await?.ok()
}

/// Connects to a node if it accepts writes. The connection's task ends when the client is dropped.
async fn connect(config: &Config) -> Option<Client> {
    let (client, connection) = config.connect(NoTls).await.ok()?;
    tokio::spawn(connection);
    let row = client.query_one("SELECT pg_is_in_recovery()", &[]).await.ok()?;
    let is_standby: bool = row.try_get(0).ok()?;
    (!is_standby).then_some(client)
}

/// Commits rows until a commit fails.
async fn write_to(name: &str, client: &Client, stats: &watch::Sender<WriteStats>) {
    let table = "CREATE TABLE IF NOT EXISTS demo (n bigserial PRIMARY KEY, at timestamptz DEFAULT now())";
    if client.batch_execute(table).await.is_err() {
        return;
    }
    loop {
        let commit = client.batch_execute("INSERT INTO demo DEFAULT VALUES");
        match timeout(COMMIT_DEADLINE, commit).await {
            Ok(Ok(())) => stats.send_modify(|stats| stats.acknowledge(name)),
            Ok(Err(_)) | Err(_) => return,
        }
        sleep(PACE).await;
    }
}

impl WriteStats {
    fn acknowledge(&mut self, node: &str) {
        let now = clock::now();
        if let Some((before, _)) = &self.last {
            let gap = now.since(*before);
            if std::mem::take(&mut self.is_interrupted) || gap >= INTERRUPTION_MS {
                self.interruptions += 1;
                self.last_interruption = Some((gap, node.to_owned()));
            }
        }
        self.rows += 1;
        self.last = Some((now, node.to_owned()));
    }

    /// Time since the newest acknowledgement, ms.
    pub(super) fn since_last_ms(&self) -> u64 {
        self.last.as_ref().map_or(0, |(at, _)| clock::now().since(*at))
    }
}
