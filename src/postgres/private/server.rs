//! Runs a private instance as a child process, and connects to it through a socket that only its owner can reach.

use super::InstanceKind;
use crate::run::Program;
use crate::server::log_line::LogLine;
use crate::server::shared_memory;
use crate::sql::connections::Connection;
use crate::sql::routes::{ConnectError, socket_path};
use crate::sql::session::with_timeout;
use crate::sql::startup::{Encoding, Startup};
use crate::{Postgres, PostgresError, files};
use matriarch_base::sql::{IGNORE_DATABASE_SETTINGS, Rights};
use nix::sys::signal::{SIGINT, kill};
use nix::unistd::Pid;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::Notify;

/// Without TCP, it only names the socket, which is in a directory of its own.
pub(crate) const PORT: u16 = 5432;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// A private instance; it need not be running.
#[derive(Clone)]
pub(crate) struct PrivateServer {
    /// Its binaries and its superuser.
    pub(crate) postgres: Postgres,
    pub(crate) kind: InstanceKind,
    pub(crate) data_dir: PathBuf,
    pub(crate) socket_dir: PathBuf,
    pub(crate) port: u16,
}

/// How a server ends after its work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Kill,
    /// The work counts only if the shutdown is clean.
    Shutdown,
}

/// A server has exited before its work was complete.
pub(crate) struct EarlyExit {
    /// It had accepted connections.
    pub(crate) was_ready: bool,
    /// The error that prevented its start, or else its last messages.
    pub(crate) why: String,
    /// The cause is unrelated to its data: it was killed, or a system call failed.
    pub(crate) was_interrupted: bool,
}

impl PrivateServer {
    /// Its command, to which a caller may add options. The server is killed if it stalls.
    pub(crate) fn program(&self) -> Program {
        Program::long("postgres")
            .arg("-D")
            .arg(&self.data_dir)
            .args(self.kind.options(self.postgres.version().major))
            .arg(format!("--data-directory={}", self.data_dir.display()))
            .arg(format!(
                "--unix-socket-directories=\"{}\"",
                self.socket_dir.display()
            ))
            .arg(format!("--port={}", self.port))
    }

    /// Starts the server, and awaits `work` once it accepts connections. `log` receives its messages. Dropping this kills the server.
    ///
    /// # Errors
    /// The program cannot be run, or has stalled.
    pub(crate) async fn run<T>(
        &self,
        program: Program,
        mut log: impl FnMut(&str) + Send,
        work: impl Future<Output = T>,
        ending: Ending,
    ) -> Result<Result<T, EarlyExit>, PostgresError> {
        let ready = Notify::new();
        let mut was_ready = false;
        let mut fatal = None;
        let read = |line: &str| {
            log(line);
            let Some(line) = LogLine::parse(line) else {
                return;
            };
            if (line.label, line.text) == ("LOG", "database system is ready to accept connections") {
                was_ready = true;
                ready.notify_one();
            }
            // A refused connection is logged as FATAL too.
            if line.is_fatal() && !was_ready && !line.text.starts_with("the database system is") {
                fatal.get_or_insert_with(|| line.text.to_owned());
            }
        };
        let mut completed = None;
        let client = async {
            ready.notified().await;
            let result = work.await;
            if ending == Ending::Kill {
                return Ok(result);
            }
            completed = Some(result);
            self.request_shutdown().await?;
            std::future::pending().await
        };
        let exit = tokio::select! {
            result = Box::pin(client) => return result.map(Ok),
            exit = self.postgres.binaries().watch(program, |_| (), read) => exit?,
        };
        if exit.success
            && let Some(completed) = completed
        {
            return Ok(Ok(completed));
        }
        shared_memory::free(&self.data_dir);
        Ok(Err(EarlyExit {
            was_ready,
            was_interrupted: exit.was_interrupted(),
            why: fatal.unwrap_or(exit.last_lines),
        }))
    }

    async fn request_shutdown(&self) -> Result<(), PostgresError> {
        let path = self.data_dir.join("postmaster.pid");
        let lock = files::run_blocking(move || files::read(&path)).await?;
        let pid = lock
            .and_then(|text| text.lines().next()?.parse().ok())
            .filter(|pid| *pid > 0);
        let pid = pid.ok_or_else(|| Program::failed("postgres", "it has no postmaster.pid"))?;
        kill(Pid::from_raw(pid), SIGINT).map_err(|why| Program::failed("postgres", why.to_string()))
    }

    /// Connects to the running server as the superuser.
    pub(crate) async fn connect(&self, database: impl AsRef<[u8]>) -> Result<Connection, PostgresError> {
        self.connect_in(database.as_ref(), Encoding::Bytes).await
    }

    /// Does the same with this encoding.
    pub(crate) async fn connect_in(
        &self,
        database: &[u8],
        encoding: Encoding,
    ) -> Result<Connection, PostgresError> {
        let options = Rights::Superuser.options(Some(self.postgres.version().major));
        let startup = Startup {
            user: &self.postgres.setup().superuser.username,
            password: None,
            database,
            encoding,
            // As a replica, the session fires no triggers.
            options: &format!("{options} -c session_replication_role=replica"),
        };
        let log_in = async {
            let stream = UnixStream::connect(socket_path(&self.socket_dir, self.port)).await?;
            let connection = startup.log_in(stream).await?;
            connection.batch_execute(IGNORE_DATABASE_SETTINGS).await?;
            Ok::<_, ConnectError>(connection)
        };
        let work = async {
            log_in
                .await
                .map_err(|failure| failure.refusal("connect to the temporary server"))
        };
        with_timeout("connecting to the temporary server", CONNECT_TIMEOUT, work).await
    }
}
