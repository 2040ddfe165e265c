//! Access to PostgreSQL and its programs without Matriarch.

use super::{Error, poll};
use crate::addresses::POSTGRES_PORT;
use crate::cluster::{TestCluster, postgres_ids};
use crate::plain;
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio_postgres::{NoTls, SimpleQueryMessage};

/// Limit for a statement or a wait for a primary.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Limit for a program, in seconds.
const PROGRAM_DEADLINE_S: &str = "300";

/// A server that trusts the superuser from the clients' namespace.
#[derive(Clone, Debug)]
pub struct Server {
    /// Its name in messages, such as "member node1".
    pub name: String,
    ip: Ipv4Addr,
    port: u16,
}

impl Server {
    /// The servers of a cluster, named "`kind` node1" and so on.
    pub fn members(kind: &str, cluster: &TestCluster) -> Vec<Self> {
        let server = |node: &crate::Node| Self {
            name: format!("{kind} {}", node.name),
            ip: node.ip,
            port: POSTGRES_PORT,
        };
        cluster.data_nodes().iter().map(server).collect()
    }

    /// A server on the clients' loopback interface.
    pub fn local(name: &str, port: u16) -> Self {
        Self {
            name: name.to_owned(),
            ip: Ipv4Addr::LOCALHOST,
            port,
        }
    }

    /// Starts a local server in `data_dir`, with more `name=value` settings. Its log is `data_dir.log`.
    pub fn start(&self, data_dir: &Path, settings: &[&str]) -> Result<(), Error> {
        let hba = data_dir.with_extension("hba");
        let log = data_dir.with_extension("log");
        std::fs::write(&hba, "host all postgres 127.0.0.1/32 trust\n")?;
        let mut options = format!(
            "-p {} -c listen_addresses={} -c unix_socket_directories= -c hba_file={} -c fsync=off -c shared_buffers=16MB",
            self.port,
            self.ip,
            hba.display()
        );
        options.extend(settings.iter().map(|setting| format!(" -c {setting}")));
        let [dir, file] = [data_dir, &log].map(|path| path.display().to_string());
        let arguments = [
            "start", "-w", "-t", "240", "-D", &dir, "-l", &file, "-o", &options,
        ];
        let started = run_as_postgres(pg_ctl(data_dir)?, &arguments);
        started.map(drop).map_err(|_| Error::Program {
            program: format!("starting {}", self.name),
            output: last_lines(&std::fs::read_to_string(&log).unwrap_or_default()),
        })
    }

    /// Runs statements as the superuser and returns the first column of every row.
    pub async fn query(&self, database: &str, sql: &str) -> Result<Vec<String>, Error> {
        let work = async {
            let mut config = tokio_postgres::Config::new();
            config
                .host(self.ip.to_string())
                .port(self.port)
                .user("postgres")
                .dbname(database)
                .connect_timeout(Duration::from_secs(3));
            let (client, connection) = config.connect(NoTls).await?;
            tokio::spawn(connection);
            client.simple_query(sql).await
        };
        let answer = tokio::time::timeout(WAIT_LIMIT, work).await;
        let answer = answer.map_err(|_| Error::Timeout {
            what: format!("an answer from {}", self.name),
            timeout: WAIT_LIMIT,
            last: None,
        })?;
        let messages = answer.map_err(|source| Error::Sql {
            server: self.name.clone(),
            database: database.to_owned(),
            source,
        })?;
        let first_column = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        Ok(messages.iter().filter_map(first_column).collect())
    }

    /// Whether a boolean SQL expression is true.
    pub async fn holds(&self, database: &str, condition: &str) -> Result<bool, Error> {
        Ok(self.query(database, &format!("SELECT {condition}")).await? == ["t"])
    }

    /// Waits until a boolean SQL expression is true; `what` names it in the error.
    pub async fn until(
        &self,
        what: &str,
        timeout: Duration,
        database: &str,
        condition: &str,
    ) -> Result<(), Error> {
        let what = format!("{what} on {}", self.name);
        poll(&what, timeout, async || {
            Ok(self.holds(database, condition).await?.then_some(()))
        })
        .await
    }
}

/// Waits until exactly one of the reachable servers is not in recovery, and returns its index.
pub async fn await_primary(servers: &[Server]) -> Result<usize, Error> {
    poll("exactly one primary", WAIT_LIMIT, async || {
        let mut primaries = Vec::new();
        for (index, server) in servers.iter().enumerate() {
            if matches!(
                server.holds("postgres", "NOT pg_is_in_recovery()").await,
                Ok(true)
            ) {
                primaries.push(index);
            }
        }
        match primaries[..] {
            [only] => Ok(Some(only)),
            _ => Ok(None),
        }
    })
    .await
}

/// The pg_ctl of a data directory's major version.
pub fn pg_ctl(data_dir: &Path) -> Result<PathBuf, Error> {
    let major = std::fs::read_to_string(data_dir.join("PG_VERSION"))?
        .trim()
        .parse()
        .ok();
    let other = major
        .filter(|major| *major != plain::major())
        .and_then(plain::bin_dir_of);
    Ok(other.unwrap_or_else(plain::bin_dir).join("pg_ctl"))
}

/// Runs a program as PostgreSQL's user and returns its standard output.
pub fn run_as_postgres(program: impl AsRef<OsStr>, arguments: &[&str]) -> Result<String, Error> {
    let mut command = Command::new("timeout");
    command
        .arg(PROGRAM_DEADLINE_S)
        .arg(&program)
        .args(arguments)
        .current_dir("/")
        // libpq fails if it may not look for certificates in the home directory.
        .env("HOME", "/nonexistent")
        .stdin(Stdio::null());
    if let Some((uid, gid)) = postgres_ids() {
        command.uid(uid.as_raw()).gid(gid.as_raw());
    }
    let output = command.output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Error::Program {
        program: format!("{} {}", program.as_ref().display(), arguments.join(" ")),
        output: last_lines(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat())),
    })
}

/// The last lines of a log, joined into one.
pub fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().map(str::trim).collect();
    lines[lines.len().saturating_sub(8)..].join(" | ")
}
