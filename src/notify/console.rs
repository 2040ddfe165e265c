//! PgBouncer's admin console. The connection is kept open, so that a command does not have to log in first.

use matriarch_base::task::OwnedTask;
use matriarch_core::config::{Pgbouncer, SocketAddress};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// Time limit for logging in and for commands that do not wait for clients.
const DEADLINE: Duration = Duration::from_secs(1);
/// How long a login may take whose result does not matter.
const NAMING: Duration = Duration::from_millis(100);
/// The name of the database that is the console.
pub(super) const CONSOLE_DATABASE: &str = "pgbouncer";

/// The totals of `SHOW POOLS`.
#[derive(Default)]
pub(super) struct Pools {
    pub(super) waiting_clients: u64,
    pub(super) longest_wait_s: u64,
    /// Server connections that are logging in.
    pub(super) server_logins: u64,
}

/// PgBouncer's message for a statement that it refused.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Refusal(String);

/// A connection to the console, or to another database of PgBouncer; dropping it closes it.
pub(super) struct Console {
    client: Client,
    _driver: OwnedTask,
}

impl Console {
    /// Takes the `kept` connection if it is open, or else logs in, however long that takes.
    pub(super) async fn reuse(
        kept: &mut Option<Self>,
        section: &Pgbouncer,
        address: &SocketAddress,
        database: &str,
    ) -> io::Result<Self> {
        if let Some(console) = kept.take().filter(Self::is_open) {
            return Ok(console);
        }
        let mut config = client_config(section, address, database);
        if let Some(password) = &section.password {
            config.password(password.reveal());
        }
        let connected = config.connect(NoTls).await;
        let (client, connection) = connected.map_err(|error| io::Error::other(error_message(&error)))?;
        let driver = tokio::spawn(async move {
            // The next command reports the error.
            let _ = connection.await;
        });
        Ok(Self {
            client,
            _driver: driver.into(),
        })
    }

    pub(super) fn is_open(&self) -> bool {
        !self.client.is_closed()
    }

    /// Executes all statements, however long they take. A refused statement is the inner error; the connection is still usable
    /// then.
    pub(super) async fn execute(&self, statements: &[String]) -> io::Result<Result<(), Refusal>> {
        let mut outcome = Ok(());
        for statement in statements {
            match self.client.batch_execute(statement).await {
                Ok(()) => {}
                Err(error) if error.as_db_error().is_some() => outcome = Err(Refusal(error_message(&error))),
                Err(error) => return Err(io::Error::other(error_message(&error))),
            }
        }
        Ok(outcome)
    }

    /// The host and port of each database, including those that a `*` entry has created.
    pub(super) async fn hosts(&self) -> io::Result<BTreeMap<String, String>> {
        let messages = self.client.simple_query("SHOW DATABASES").await;
        let messages = messages.map_err(|error| io::Error::other(error_message(&error)))?;
        let entry = |message: &SimpleQueryMessage| {
            let SimpleQueryMessage::Row(row) = message else {
                return None;
            };
            let [name, host, port] =
                ["name", "host", "port"].map(|column| row.try_get(column).ok().flatten());
            Some((name?.to_owned(), format!("{}:{}", host?, port?)))
        };
        Ok(messages.iter().filter_map(entry).collect())
    }

    pub(super) async fn pools(&self) -> io::Result<Pools> {
        let messages = self.client.simple_query("SHOW POOLS").await;
        let mut pools = Pools::default();
        for message in messages.map_err(|error| io::Error::other(error_message(&error)))? {
            let SimpleQueryMessage::Row(row) = message else {
                continue;
            };
            let number = |column: &str| {
                let value = row
                    .try_get(column)
                    .ok()
                    .flatten()
                    .and_then(|text| text.parse::<u64>().ok());
                value.ok_or_else(|| io::Error::other(format!("SHOW POOLS has no number in column {column}")))
            };
            pools.waiting_clients = pools.waiting_clients.saturating_add(number("cl_waiting")?);
            pools.server_logins = pools.server_logins.saturating_add(number("sv_login")?);
            pools.longest_wait_s = pools.longest_wait_s.max(number("maxwait")?);
        }
        Ok(pools)
    }
}

fn client_config(section: &Pgbouncer, address: &SocketAddress, database: &str) -> Config {
    let mut config = Config::new();
    match address {
        SocketAddress::Path(dir) => config.host_path(dir).port(section.port),
        SocketAddress::Tcp(host, port) => config.host(host).port(*port),
    };
    config.dbname(database).user(&section.username);
    config
}

/// The value of a setting of the running PgBouncer.
///
/// # Errors
/// Its console does not answer, or it has no such setting.
pub async fn pgbouncer_setting(
    section: &Pgbouncer,
    address: &SocketAddress,
    key: &str,
) -> io::Result<String> {
    let console = with_deadline(Console::reuse(&mut None, section, address, CONSOLE_DATABASE)).await?;
    let show = async {
        let messages = console.client.simple_query("SHOW CONFIG").await;
        messages.map_err(|error| io::Error::other(error_message(&error)))
    };
    let value = with_deadline(show)
        .await?
        .iter()
        .find_map(|message| match message {
            SimpleQueryMessage::Row(row) if row.try_get("key").ok()? == Some(key) => {
                Some(row.try_get("value").ok()??.to_owned())
            }
            _ => None,
        });
    value.ok_or_else(|| io::Error::other(format!("{key} is not set")))
}

/// Has PgBouncer create an entry for this database from its `*` entry, which it does before it asks for a password.
pub(super) async fn name_database(section: &Pgbouncer, address: &SocketAddress, database: &str) {
    let config = client_config(section, address, database);
    let _ = tokio::time::timeout(NAMING, config.connect(NoTls)).await;
}

/// Limits an exchange that does not wait for clients to [`DEADLINE`].
pub(super) async fn with_deadline<T>(exchange: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let outcome = tokio::time::timeout(DEADLINE, exchange).await;
    outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn error_message(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(refusal) => refusal.message().to_owned(),
        None => std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string),
    }
}
