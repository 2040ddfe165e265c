//! The client of `demo` and `drill`: commits one row after another, as an application would, and measures interruptions.

use super::error::{CliError, refused};
use super::sql::describe;
use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_base::tls::client::{Verification, client_config};
use matriarch_core::cluster::Moment;
use matriarch_watch::{Awaited, Latest};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

/// Timeout of one connection attempt.
const CONNECT_DEADLINE: Duration = Duration::from_secs(3);
/// Timeout of one commit; after it the connection is closed.
const COMMIT_DEADLINE: Duration = Duration::from_secs(3);
/// Timeout of finding the primary and reading all rows.
const READ_DEADLINE: Duration = Duration::from_secs(60);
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
    pub(super) rows: u64,
    /// Time of the newest acknowledgement and the port of the server that sent it.
    pub(super) last: Option<(Moment, u16)>,
    /// Number of interruptions that have ended.
    pub(super) interruptions: u64,
    /// The length of the last one, ms, and the port of the server that committed afterward.
    pub(super) last_interruption: Option<(u64, u16)>,
    /// Why the last connection attempt failed, if no row has been committed since.
    pub(super) error: Option<String>,
    /// The longest gap between two commits since [`TestWriter::take_longest_gap_ms`].
    longest_gap_ms: u64,
    /// The rows are numbered from 0 in the order of their attempts. These have failed, or their outcome is unknown.
    unconfirmed: BTreeSet<u64>,
    /// Whether the client has lost its connection and committed no row since.
    is_interrupted: bool,
}

/// Where the client connects.
#[derive(Clone)]
struct Hosts {
    all: Vec<(String, Config)>,
    tls: MakeRustlsConnect,
    stats: watch::Sender<WriteStats>,
}

/// The running client; it stops when this value is dropped.
pub(super) struct TestWriter {
    hosts: Hosts,
    _task: OwnedTask,
}

impl TestWriter {
    /// Writes to the table `demo` on whichever of these named hosts accepts writes.
    pub(super) fn start(
        mut all: Vec<(String, Config)>,
        verification: Verification,
        ca: Option<&Path>,
    ) -> Result<Self, CliError> {
        for (_, config) in &mut all {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        let tls = client_config(verification, ca, None).map_err(|why| refused!("{why}"))?;
        let hosts = Hosts {
            all,
            tls: MakeRustlsConnect::new(tls),
            stats: watch::Sender::default(),
        };
        Ok(Self {
            _task: tokio::spawn(hosts.clone().write_for_ever()).into(),
            hosts,
        })
    }

    pub(super) fn stats(&self) -> WriteStats {
        self.hosts.stats.latest()
    }

    /// Whether a commit that began after `rows` had been acknowledged is acknowledged within a moment.
    pub(super) async fn commits_after(&self, rows: u64) -> bool {
        let mut stats = self.hosts.stats.subscribe();
        matches!(
            timeout(COMMIT_DEADLINE, stats.when(|stats| stats.rows > rows + 1)).await,
            Ok(Ok(_))
        )
    }

    /// The longest time without a commit since the last call, ms.
    pub(super) fn take_longest_gap_ms(&self) -> u64 {
        let mut longest = 0;
        self.hosts.stats.send_modify(|stats| {
            longest = std::mem::take(&mut stats.longest_gap_ms).max(stats.since_last_ms());
        });
        longest
    }

    /// Stops writing, and returns the number of acknowledged rows, and how many of them the primary does not have.
    pub(super) async fn verify(self) -> Result<(u64, u64), CliError> {
        let Self { hosts, _task: task } = self;
        drop(task);
        let stats = hosts.stats.latest();
        let read = async {
            Some(
                hosts
                    .find_writable()
                    .await?
                    .simple_query("SELECT n FROM demo")
                    .await,
            )
        };
        let messages = match timeout(READ_DEADLINE, read).await {
            Ok(Some(read)) => {
                read.map_err(|why| refused!("could not read the rows back: {}", describe(&why)))?
            }
            _ => return Err(refused!("could not read the rows back: no primary responded")),
        };
        let present: BTreeSet<u64> = messages.iter().filter_map(number).collect();
        let missing = (0..stats.next()).filter(|n| !stats.unconfirmed.contains(n) && !present.contains(n));
        Ok((stats.rows, missing.count() as u64))
    }
}

impl Hosts {
    async fn write_for_ever(self) {
        loop {
            if let Some(client) = self.find_writable().await {
                self.write_to(&client).await;
            }
            self.stats.send_modify(|stats| stats.is_interrupted = true);
            sleep(PACE).await;
        }
    }

    /// Connects to the first host that accepts writes. All are tried at once, so that a hanging one delays nothing.
    async fn find_writable(&self) -> Option<Client> {
        let mut attempts = JoinSet::new();
        for (name, config) in self.all.clone() {
            let (tls, stats) = (self.tls.clone(), self.stats.clone());
            attempts.spawn(async move {
                loop {
                    let why = match timeout(CONNECT_DEADLINE, config.connect(tls.clone())).await {
                        Ok(Ok((client, connection))) => {
                            // The task ends when the client is dropped.
                            tokio::spawn(connection);
                            return client;
                        }
                        Ok(Err(why)) => describe(&why),
                        Err(_) => "no response".to_owned(),
                    };
                    stats.send_modify(|stats| stats.error = Some(format!("{name}: {why}")));
                    sleep(RETRY).await;
                }
            });
        }
        attempts.join_next().await?.ok()
    }

    /// Commits rows until a commit fails.
    async fn write_to(&self, client: &Client) {
        const TABLE: &str =
            "CREATE TABLE IF NOT EXISTS demo (n bigint PRIMARY KEY, at timestamptz DEFAULT now());";
        let mut prefix = TABLE;
        loop {
            let n = self.stats.latest().next();
            let sql = format!(
                "{}INSERT INTO demo VALUES ({n}) RETURNING current_setting('port')",
                std::mem::take(&mut prefix)
            );
            let Ok(Ok(messages)) = timeout(COMMIT_DEADLINE, client.simple_query(&sql)).await else {
                return self.stats.send_modify(|stats| stats.unconfirmed.extend([n]));
            };
            let port = messages.iter().find_map(number).unwrap_or(0);
            self.stats.send_modify(|stats| stats.acknowledge(port));
            sleep(PACE).await;
        }
    }
}

fn number<T: std::str::FromStr>(message: &SimpleQueryMessage) -> Option<T> {
    match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok()??.parse().ok(),
        _ => None,
    }
}

impl WriteStats {
    /// The number of the next row.
    fn next(&self) -> u64 {
        self.rows + self.unconfirmed.len() as u64
    }

    fn acknowledge(&mut self, port: u16) {
        let gap = self.since_last_ms();
        if (std::mem::take(&mut self.is_interrupted) || gap >= INTERRUPTION_MS) && self.last.is_some() {
            self.interruptions += 1;
            self.last_interruption = Some((gap, port));
        }
        self.longest_gap_ms = self.longest_gap_ms.max(gap);
        self.rows += 1;
        self.error = None;
        self.last = Some((clock::now(), port));
    }

    /// Time since the newest acknowledgement, ms.
    pub(super) fn since_last_ms(&self) -> u64 {
        self.last.as_ref().map_or(0, |(at, _)| clock::now().since(*at))
    }
}
