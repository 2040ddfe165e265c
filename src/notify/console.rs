//! pgBouncer's admin console. The connection is kept open, so that a command does not have to log in first.

use crate::config::{Pgbouncer, SocketAddress};
use std::io;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_postgres::{Client, Config, NoTls};

/// Time limit for logging in and for commands that do not wait for clients.
const DEADLINE: Duration = Duration::from_secs(1);

/// pgBouncer's message for a statement that it refused.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Refusal(String);

/// A connection to the console; dropping it closes it.
pub(super) struct Console {
    client: Client,
    driver: JoinHandle<()>,
}

impl Drop for Console {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Console {
    /// Connects and logs in.
    pub(super) async fn open(section: &Pgbouncer, address: &SocketAddress) -> io::Result<Self> {
        let mut config = Config::new();
        match address {
            SocketAddress::Path(dir) => config.host_path(dir).port(section.port),
            SocketAddress::Tcp(host, port) => config.host(host).port(*port),
        };
        config.dbname("pgbouncer").user(&section.username);
        if let Some(password) = &section.password {
            config.password(password.reveal());
        }
        let connected = tokio::time::timeout(DEADLINE, config.connect(NoTls)).await;
        let connected = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        let (client, connection) = connected.map_err(|error| io::Error::other(error_message(&error)))?;
        let driver = tokio::spawn(async move {
            // The next command reports the error.
            let _ = connection.await;
        });
        Ok(Self { client, driver })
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

    /// [`Self::execute`] for statements that pgBouncer executes at once, with a time limit.
    pub(super) async fn execute_now(&self, statements: &[String]) -> io::Result<Result<(), Refusal>> {
        let outcome = tokio::time::timeout(DEADLINE, self.execute(statements)).await;
        outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

fn error_message(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(refusal) => refusal.message().to_owned(),
        None => error.to_string(),
    }
}
