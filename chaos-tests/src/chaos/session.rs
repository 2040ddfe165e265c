//! A client's connection, to the current primary or to a fixed node.

use crate::chaos::history::{Call, OperationOutcome};
use crate::chaos::network;
use crate::rest::RestApi;
use matriarch_base::clock::boot_ns;
use std::future::Future;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, Error, NoTls, Row, Statement};

/// A server that does not complete a login within this time is skipped.
const CONNECT_DEADLINE: Duration = Duration::from_millis(1_000);
/// The statement timeout.
const STATEMENT_DEADLINE: Duration = Duration::from_secs(3);

/// Timeline and position of a server that accepts writes; an error on one that does not.
pub const STAMP: &str = concat!(
    crate::writer::timeline!(),
    ", (pg_current_wal_lsn() - '0/0')::bigint"
);

/// Where a client connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// To the node at which `GET /primary` succeeds.
    Primary,
    /// To this node, regardless of its role.
    Node(usize),
}

/// A connection.
pub struct Session {
    /// The connection itself.
    pub client: Client,
    /// The node that it is connected to.
    pub node: usize,
    task: JoinHandle<()>,
}

/// How an operation failed.
pub enum Failure {
    /// The server returned an error.
    Server(Error),
    /// No answer in time.
    Timeout,
}

impl Failure {
    /// The outcome of a commit that failed in this way.
    pub fn of_commit(&self) -> OperationOutcome {
        let Self::Server(error) = self else {
            return OperationOutcome::Unknown;
        };
        match error.code() {
            Some(code) if is_certain(code) => OperationOutcome::Failed,
            _ => OperationOutcome::Unknown,
        }
    }
}

/// Errors after which a transaction has certainly changed nothing.
fn is_certain(code: &SqlState) -> bool {
    let text = code.code();
    let is_rolled_back = text.starts_with("40") && text != "40003";
    is_rolled_back
        || ["23", "53", "42", "25", "0A"]
            .iter()
            .any(|class| text.starts_with(class))
        || text == "57014"
}

impl Session {
    /// Connects; returns `None` on failure.
    pub async fn open(destination: Destination, apis: &[RestApi]) -> Option<Self> {
        match destination {
            Destination::Node(node) => Self::connect(node).await,
            Destination::Primary => {
                for (node, api) in apis.iter().enumerate() {
                    if api.is_primary().await {
                        return Self::connect(node).await;
                    }
                }
                None
            }
        }
    }

    async fn connect(node: usize) -> Option<Self> {
        let config = config(network::ip(node));
        let (client, connection) = tokio::time::timeout(CONNECT_DEADLINE, config.connect(NoTls))
            .await
            .ok()?
            .ok()?;
        let task = tokio::spawn(async move { drop(connection.await) });
        Some(Self { client, node, task })
    }

    /// A prepared statement.
    pub async fn prepare(&self, text: &str) -> Result<Statement, Failure> {
        within(self.client.prepare(text)).await
    }

    /// The rows of a query, or of what a string of statements without parameters did.
    pub async fn rows(
        &self,
        statement: &Statement,
        parameters: &[&(dyn tokio_postgres::types::ToSql + Sync)],
    ) -> Result<Vec<Row>, Failure> {
        within(self.client.query(statement, parameters)).await
    }

    /// Statements without parameters and rows.
    pub async fn run(&self, text: &str) -> Result<(), Failure> {
        within(self.client.batch_execute(text)).await
    }

    /// An operation that begins now.
    pub fn call(&self, client: u32) -> Call {
        Call {
            client,
            node: self.node,
            begin: boot_ns(),
            end: u64::MAX,
            outcome: OperationOutcome::Failed,
            timeline: 0,
            lsn: 0,
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn within<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
    match tokio::time::timeout(STATEMENT_DEADLINE, work).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(Failure::Server(error)),
        Err(_) => Err(Failure::Timeout),
    }
}

fn config(ip: Ipv4Addr) -> Config {
    let mut config = Config::new();
    config
        .host(ip.to_string())
        .port(crate::addresses::POSTGRES_PORT)
        .user("postgres")
        .password(crate::node_file::PASSWORD)
        .dbname("postgres")
        .application_name("judge");
    config
}
