//! Asks another server for its role, position, timeline history and files.
//!
//! psql makes the replication connection, so that it is authenticated and encrypted exactly like the WAL stream.

use crate::run::Program;
use crate::sql::conninfo::Remote;
use crate::wal::timelines::history_line;
use crate::{Postgres, PostgresError};
use matriarch_base::sql::Rights;
use matriarch_core::cluster::{ClusterInfo, Endpoint, RewindSource, Timeline, WalEnd};
use matriarch_core::decide::remote::RemoteServer;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Deadline of one connection with its commands.
const DEADLINE: Duration = Duration::from_secs(5);
/// The same for one that reads files.
const READ_DEADLINE: Duration = Duration::from_secs(120);

/// Why a rehearsed connection to another server has failed.
#[derive(Debug, PartialEq, Eq)]
pub enum PeerFailure {
    /// There was no response. The network may be the cause.
    Unanswered(String),
    /// The server has no free connection.
    Busy(String),
    /// The server or this node has refused the connection or a statement.
    Refused(String),
}

impl From<PostgresError> for PeerFailure {
    /// libpq's own messages are in English.
    fn from(error: PostgresError) -> Self {
        const UNANSWERED: [&str; 6] = [
            "timeout expired",
            "timed out",
            "No route to host",
            "Network is unreachable",
            "Connection reset",
            "closed the connection unexpectedly",
        ];
        const BUSY: [&str; 3] = [
            "too many clients",
            "connection slots are reserved",
            "out of shared memory",
        ];
        let text = error
            .to_string()
            .replace("psql failed: ", "")
            .replace("psql: error: ", "");
        if UNANSWERED.iter().any(|part| text.contains(part)) {
            Self::Unanswered(text)
        } else if BUSY.iter().any(|part| text.contains(part)) {
            Self::Busy(text)
        } else {
            Self::Refused(text)
        }
    }
}

impl Postgres {
    /// The state of the server at `endpoint`. `known`: an earlier answer, whose history is reused on the same timeline.
    ///
    /// # Errors
    ///
    /// The server cannot be reached, refuses the replication user, or does not answer within five seconds.
    pub async fn identify_remote(
        &self,
        endpoint: Endpoint,
        known: Option<&RemoteServer>,
    ) -> Result<RemoteServer, PostgresError> {
        let asked_at = matriarch_base::clock::now();
        // A server without the parameter would log an error at every poll.
        let is_foreign = known.is_some_and(|known| known.is_reachable && known.cluster.is_none());
        let show = format!("SHOW {}", ClusterInfo::PARAMETER);
        let optional = ["\\set ON_ERROR_STOP off", &show, "\\set ON_ERROR_STOP on"];
        // The parameter is read after the timeline for which it vouches. psql exits with the status of the last command.
        let mut commands = vec!["IDENTIFY_SYSTEM", "SHOW transaction_read_only"];
        if !is_foreign {
            commands.extend(optional);
        }
        commands.push("SHOW server_version_num");
        let lines = self.replication_commands(&endpoint, &commands).await?;
        let (system_id, end, is_primary, major) = identified(&lines).ok_or_else(|| unexpected(&lines))?;
        let history = match known
            .filter(|known| (known.system_id, known.end.timeline) == (system_id, end.timeline))
        {
            Some(known) => known.history.clone(),
            None if end.timeline == Timeline(1) => Vec::new(),
            None => {
                let command = format!("TIMELINE_HISTORY {}", end.timeline);
                let lines = self.replication_commands(&endpoint, &[&command]).await?;
                // The first line begins with the name of the file.
                let entry =
                    |line: &String| history_line(line.split_once(".history|").map_or(line, |(_, rest)| rest));
                lines.iter().filter_map(entry).collect()
            }
        };
        Ok(RemoteServer {
            endpoint,
            system_id,
            major,
            is_reachable: true,
            is_primary,
            end,
            history,
            cluster: lines.get(2).and_then(|line| serde_json::from_str(line).ok()),
            rewind: RewindSource::Unusable,
            asked_at,
        })
    }

    /// What the server at `endpoint` publishes about its cluster.
    ///
    /// # Errors
    ///
    /// As [`Self::identify_remote`], or Matriarch does not manage the server.
    pub async fn remote_cluster(&self, endpoint: &Endpoint) -> Result<ClusterInfo, PostgresError> {
        let lines = self
            .replication_commands(endpoint, &[&format!("SHOW {}", ClusterInfo::PARAMETER)])
            .await?;
        serde_json::from_str(&lines.concat()).map_err(|_| unexpected(&lines))
    }

    /// Whether the password file is as it was written.
    ///
    /// # Errors
    ///
    /// A password cannot be written to such a file.
    pub async fn has_intact_pgpass(&self) -> Result<bool, PostgresError> {
        self.blocking(|postgres: &Self| postgres.setup().has_intact_pgpass())
            .await
    }

    /// Writes the password file if it is not, as in a temporary directory after a reboot. Returns whether it did.
    ///
    /// # Errors
    ///
    /// The file cannot be written.
    pub async fn repair_pgpass(&self) -> Result<bool, PostgresError> {
        if self.has_intact_pgpass().await? {
            return Ok(false);
        }
        self.blocking(|postgres: &Self| postgres.setup().write_pgpass(postgres.owner()))
            .await?;
        Ok(true)
    }

    /// Whether pg_rewind can use this primary. Before version 16 it takes the timeline from the last checkpoint.
    ///
    /// # Errors
    ///
    /// The server refuses the rewind user, or does not answer.
    pub async fn rewind_source(&self, primary: &RemoteServer) -> Result<RewindSource, PostgresError> {
        let program = psql(&["SELECT timeline_id FROM pg_catalog.pg_control_checkpoint()"]);
        let program = self
            .setup()
            .with_connection(program, "-d", Remote::Rewind, &primary.endpoint);
        Ok(
            if self.lines_of(program).await?.concat().trim() == primary.end.timeline.to_string() {
                RewindSource::Ready
            } else {
                RewindSource::NotYet
            },
        )
    }

    /// Opens a replication connection to the server at `endpoint`, as this node's standby would.
    pub async fn rehearse_stream(&self, endpoint: &Endpoint) -> Result<(), PeerFailure> {
        let identified = self.replication_commands(endpoint, &["IDENTIFY_SYSTEM"]).await;
        identified.map(drop).map_err(PeerFailure::from)
    }

    /// Logs in to the server at `endpoint` as pg_rewind would, and calls the functions with which that reads files.
    pub async fn rehearse_rewind(&self, endpoint: &Endpoint) -> Result<(), PeerFailure> {
        const READ: &str = "SELECT FROM pg_catalog.pg_ls_dir('global', true, false) AS name, \
            pg_catalog.pg_stat_file('PG_VERSION', true) AS status, pg_catalog.pg_read_binary_file('PG_VERSION') AS whole, \
            pg_catalog.pg_read_binary_file('PG_VERSION', 0, 1, true) AS part LIMIT 1";
        let program = self
            .setup()
            .with_connection(psql(&[READ]), "-d", Remote::Rewind, endpoint);
        self.lines_of(program).await.map(drop).map_err(PeerFailure::from)
    }

    /// Runs a query for one JSON value on the server at `endpoint`, as the rewind role, which may read its files.
    pub(crate) async fn read_remote<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        sql: &str,
    ) -> Result<T, PostgresError> {
        let program =
            self.setup()
                .with_connection(psql_within(READ_DEADLINE, &[sql]), "-d", Remote::Rewind, endpoint);
        let value = async {
            serde_json::from_str(&self.lines_of(program).await?.concat())
                .map_err(|why| unexpected(&[why.to_string()]))
        };
        value
            .await
            .map_err(|why| Program::failed("the comparison with another copy", why.to_string()))
    }

    /// Creates a physical replication slot on the server at `endpoint`; returns `false` if it exists already.
    ///
    /// # Errors
    ///
    /// As [`Self::identify_remote`], or the server refuses the slot.
    pub async fn create_remote_slot(&self, endpoint: &Endpoint, name: &str) -> Result<bool, PostgresError> {
        /// The SQLSTATE of `duplicate_object`; the message may be in any language.
        const EXISTS: &str = " 42710: ";
        let create = format!(
            "CREATE_REPLICATION_SLOT \"{}\" PHYSICAL RESERVE_WAL",
            name.replace('"', "\"\"")
        );
        match self
            .replication_commands(endpoint, &["\\set VERBOSITY verbose", &create])
            .await
        {
            Err(why) if why.to_string().contains(EXISTS) => Ok(false),
            created => created.map(|_| true),
        }
    }

    /// The lines that these commands print.
    async fn replication_commands(
        &self,
        endpoint: &Endpoint,
        commands: &[&str],
    ) -> Result<Vec<String>, PostgresError> {
        self.lines_of(self.setup().with_replication_connection(psql(commands), endpoint))
            .await
    }

    async fn lines_of(&self, program: Program) -> Result<Vec<String>, PostgresError> {
        let mut lines = Vec::new();
        let outcome = self
            .binaries()
            .watch(program, |line| lines.push(line.to_owned()), |_| ())
            .await?;
        if outcome.success {
            Ok(lines)
        } else {
            Err(Program::failed("psql", outcome.last_lines))
        }
    }
}

fn psql(commands: &[&str]) -> Program {
    psql_within(DEADLINE, commands)
}

fn psql_within(deadline: Duration, commands: &[&str]) -> Program {
    let program = Program::new("psql", deadline)
        .args(["-XAtw", "-v", "ON_ERROR_STOP=1"])
        .env("PGOPTIONS", Rights::Ordinary.options(None));
    commands
        .iter()
        .fold(program, |program, command| program.arg("-c").arg(command))
}

fn unexpected(lines: &[String]) -> PostgresError {
    Program::failed("psql", format!("unexpected output: {}", lines.join(" ")))
}

/// Reads `system identifier|timeline|position|`, `off` or `on`, and the version number.
fn identified(lines: &[String]) -> Option<(u64, WalEnd, bool, u32)> {
    let [system, read_only, .., version] = lines else {
        return None;
    };
    let mut fields = system.split('|');
    let system_id = fields.next()?.parse().ok()?;
    let timeline = Timeline(fields.next()?.parse().ok()?);
    let lsn = fields.next()?.parse().ok()?;
    let major = version.trim().parse::<u32>().ok()? / 10_000;
    Some((
        system_id,
        WalEnd { timeline, lsn },
        read_only.trim() == "off",
        major,
    ))
}
