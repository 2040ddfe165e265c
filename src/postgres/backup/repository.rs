//! Runs pgBackRest on the repository. The daemon never opens a file there itself, so storage that hangs blocks only a child process.

use crate::cluster::{Failure, Lsn, Timeline, permanent, transient};
use crate::config::BackupConfig;
use crate::postgres::run::{Program, Programs};
use crate::postgres::sql::session::parse_lsn;
use crate::postgres::{Postgres, PostgresError, Session, files};
use crate::procedure::backup::catalog::{BackupInfo, Catalog};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::time::Duration;

const PROGRAM: &str = "pgbackrest";
/// Deadline of a command that reads or writes little.
const SHORT: Duration = Duration::from_secs(50);
/// Deadline of a command whose duration depends on the data.
pub(super) const LONG: Duration = Duration::from_secs(7 * 86_400);
/// The oldest pgBackRest for each major version of PostgreSQL, by its release notes; 2.41 introduced annotations.
const MINIMUM_VERSIONS: [(u32, [u32; 3]); 4] = [
    (18, [2, 55, 0]),
    (17, [2, 53, 1]),
    (16, [2, 46, 0]),
    (0, [2, 41, 0]),
];
/// Marks the backups that Matriarch has taken. Its value lists the tablespaces.
const ANNOTATION: &str = "matriarch";
/// Parts of pgBackRest's errors that say nothing about the contents of the repository.
const OUTAGES: [&str; 12] = [
    "HostConnectError",
    "ServiceError",
    "[103]",
    "[039]",
    "[049]",
    "[050]",
    "[101]",
    "imeout",
    "timed out",
    "No space left",
    "Permission denied",
    "signal",
];

/// The backup repository of the local PostgreSQL.
#[derive(Clone)]
pub struct Repository {
    pub(super) postgres: Postgres,
    pub(super) config: BackupConfig,
}

/// What `pgbackrest info` knows about the cluster's stanza.
pub struct Stanza {
    /// The system identifier of the database cluster that archives to it.
    pub system_id: u64,
    /// The name of that cluster's WAL archive.
    archive: String,
    /// All backups, oldest first, each with whether it is of that database cluster.
    pub backups: Vec<(BackupInfo, bool)>,
}

impl Repository {
    /// A handle; it changes nothing.
    pub fn new(postgres: &Postgres, config: &BackupConfig) -> Self {
        Self {
            postgres: postgres.clone(),
            config: config.clone(),
        }
    }

    /// Its settings.
    pub fn config(&self) -> &BackupConfig {
        &self.config
    }

    /// Writes pgbackrest.conf, with which pgBackRest alone can restore the cluster.
    pub async fn configure(&self) -> Result<(), PostgresError> {
        let (config, setup) = (self.config.clone(), self.postgres.setup());
        let mut options = config.options.clone();
        for (option, name) in [("lock-path", "lock"), ("spool-path", "spool")] {
            options
                .entry(option.to_owned())
                .or_insert_with(|| config.dir.join(name).display().to_string());
        }
        options.extend(
            config
                .secrets
                .iter()
                .map(|(option, secret)| ((*option).to_owned(), secret.reveal().to_owned())),
        );
        let mut text =
            "# Written by Matriarch, which overwrites it; change the node file instead.\n[global]\n"
                .to_owned();
        for (option, value) in options {
            let _ = writeln!(text, "{option}={value}");
        }
        let (path, user) = (setup.data_dir.display(), &setup.superuser.username);
        let _ = writeln!(
            text,
            "\n[{}]\npg1-path={path}\npg1-port={}\npg1-user={user}\npg1-database={}",
            config.stanza, setup.port, setup.database
        );
        let write = move |postgres: &Postgres| {
            if files::read(&config.file())?.as_ref() == Some(&text) {
                return Ok(());
            }
            files::make_private_dir(&config.dir, postgres.owner())?;
            files::replace(&config.file(), &text, postgres.owner())
        };
        self.postgres.blocking(write).await
    }

    /// A command with the generated configuration. Whatever has a long deadline runs at a low priority.
    pub(super) fn command(&self, name: &str, deadline: Duration) -> Program {
        let program = Program::new(PROGRAM, deadline)
            .args(self.config.arguments())
            .arg(name);
        if deadline == LONG {
            program.in_background()
        } else {
            program
        }
    }

    /// A command that connects to the local server.
    async fn connected(&self, name: &str, deadline: Duration) -> Result<Program, Failure> {
        // The fifth line of this file is the directory of the first socket.
        let lock = self
            .postgres
            .blocking(|postgres| files::read(&postgres.data_dir().join("postmaster.pid")))
            .await?;
        let socket = lock
            .as_deref()
            .and_then(|text| text.lines().nth(4))
            .filter(|dir| dir.starts_with('/'));
        let socket = socket.ok_or_else(|| {
            transient!(
                "pgBackRest requires a running server with a Unix socket. Hint: check unix_socket_directories"
            )
        })?;
        let password = self
            .postgres
            .setup()
            .superuser
            .password
            .clone()
            .unwrap_or_default();
        let program = self
            .command(name, deadline)
            .arg(format!("--pg1-socket-path={socket}"));
        Ok(program
            .env("PGPASSWORD", password)
            .env("PGOPTIONS", "-c statement_timeout=0"))
    }

    /// Runs a command and passes on each line of its output.
    pub(super) async fn run(&self, program: Program, output: impl FnMut(&str) + Send) -> Result<(), Failure> {
        let names = [(PROGRAM.to_owned(), self.config.binary.display().to_string())].into();
        let programs = Programs {
            names,
            ..self.postgres.programs().clone()
        };
        let mut first = None;
        let errors = |line: &str| read_error(&mut first, line);
        let outcome = programs.watch(program, output, errors).await?;
        if outcome.success {
            return Ok(());
        }
        let is_interrupted = outcome.was_interrupted();
        let failure = self.failure("pgBackRest failed", &first.unwrap_or(outcome.last_lines));
        Err(if is_interrupted {
            Failure::transient(failure)
        } else {
            failure
        })
    }

    /// An error message of pgBackRest; it is permanent unless it describes an outage.
    pub(super) fn failure(&self, what: &str, message: &str) -> Failure {
        let why = self.printable(message);
        match OUTAGES.iter().any(|outage| why.contains(outage)) {
            true => transient!("{what}: {why}"),
            false => permanent!("{what}: {why}"),
        }
    }

    async fn output(&self, program: Program) -> Result<String, Failure> {
        let mut text = String::new();
        self.run(program, |line| text.push_str(line)).await.map(|()| text)
    }

    /// A message of pgBackRest without secrets or the bytes of damaged files.
    fn printable(&self, message: &str) -> String {
        let masked = self
            .config
            .secrets
            .values()
            .fold(message.to_owned(), |text, secret| {
                text.replace(secret.reveal(), crate::config::STARS)
            });
        let words = masked.replace(char::is_control, " ");
        words
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .chars()
            .take(600)
            .collect()
    }

    /// Checks that pgBackRest supports this PostgreSQL.
    pub async fn check_version(&self) -> Result<(), Failure> {
        let text = self.output(Program::new(PROGRAM, SHORT).arg("version")).await?;
        let found = text
            .split(|c: char| !c.is_ascii_digit())
            .filter_map(|number| number.parse::<u32>().ok())
            .chain([0]);
        let major = self.postgres.version().major;
        match MINIMUM_VERSIONS.into_iter().find(|(since, _)| major >= *since) {
            Some((_, least @ [a, b, c])) if found.lt(least) => Err(permanent!(
                "{text} does not support PostgreSQL {major}. Hint: install version {a}.{b}.{c} or later"
            )),
            _ => Ok(()),
        }
    }

    /// Reads the stanza; `None` if the repository could be read and does not have it.
    pub async fn stanza(&self) -> Result<Option<Stanza>, Failure> {
        let text = self
            .output(self.command("info", SHORT).arg("--output=json"))
            .await?;
        // The message of an error quotes the unreadable file.
        let all: Value = serde_json::from_str(&text.replace(char::is_control, " ")).unwrap_or_default();
        let info = all.get(0).unwrap_or(&Value::Null);
        let (name, message) = (self.config.identity(), self::text(info, "/repo/0/status/message"));
        match number(info, "/status/code") {
            // The stanza has no directory, or no data.
            Some(1 | 3) => Ok(None),
            Some(0 | 2) => parse_stanza(info)
                .map(Some)
                .ok_or_else(|| permanent!("could not parse the output of `pgbackrest info` for {name}")),
            _ if ["CryptoError", "FormatError", "Salted__"]
                .iter()
                .any(|error| text.contains(error)) =>
            {
                Err(permanent!(
                    "could not decrypt or parse the files of {name}. Hint: set backup.passphrase as it was when the stanza was created; if it is, the stanza's info files may be damaged"
                ))
            }
            _ => Err(transient!(
                "could not read {name}: {}",
                self.printable(
                    message
                        .lines()
                        .next()
                        .unwrap_or("unexpected output of `pgbackrest info`")
                )
            )),
        }
    }

    /// Creates the stanza, or with `is_upgrade` assigns it to the local server after a major upgrade.
    pub async fn create_stanza(&self, is_upgrade: bool) -> Result<(), Failure> {
        let name = if is_upgrade {
            "stanza-upgrade"
        } else {
            "stanza-create"
        };
        self.run(self.connected(name, SHORT).await?, |_| ()).await
    }

    /// Lists the WAL archive, as seen along this timeline.
    pub async fn catalog(&self, stanza: &Stanza, timeline: Timeline) -> Result<Catalog, Failure> {
        let ancestors = self
            .postgres
            .blocking(move |postgres| postgres.wal().ancestors(timeline))
            .await?;
        if ancestors.is_empty() && timeline > Timeline(1) {
            return Err(transient!(
                "this member does not have the history of timeline {timeline} yet"
            ));
        }
        let own = stanza.backups.iter().filter(|(_, is_own)| *is_own);
        let mut catalog = Catalog {
            backups: own.map(|(backup, _)| backup.clone()).collect(),
            segment: self.postgres.control().await?.segment,
            timeline,
            ancestors,
            ..Catalog::default()
        };
        let list = self.command("repo-ls", 10 * SHORT).args([
            "--recurse",
            &format!("archive/{}/{}", self.config.stanza, stanza.archive),
        ]);
        self.run(list, |path| {
            catalog.add_file(path.rsplit('/').next().unwrap_or_default())
        })
        .await?;
        Ok(catalog)
    }

    /// Takes a backup, and returns its label once the repository shows it.
    pub async fn backup(
        &self,
        catalog: &Catalog,
        is_full: bool,
        tablespaces: &BTreeSet<u32>,
    ) -> Result<String, Failure> {
        // Timelines that began before archiving did have no history file in the archive, and recovery needs it.
        let timelines = catalog
            .ancestors
            .iter()
            .map(|(timeline, _)| *timeline)
            .chain([catalog.timeline]);
        for timeline in timelines.filter(|timeline| !catalog.histories.contains(timeline)) {
            let file = self
                .postgres
                .data_dir()
                .join(format!("pg_wal/{:08X}.history", timeline.0));
            if files::exists(&file) {
                self.run(self.command("archive-push", SHORT).arg(file), |_| ())
                    .await?;
            }
        }
        let oids: String = tablespaces.iter().map(|oid| format!(",{oid}")).collect();
        let kind = if is_full || catalog.backups.is_empty() {
            "--type=full"
        } else {
            "--type=incr"
        };
        let program = self
            .connected("backup", LONG)
            .await?
            .args([kind, &format!("--annotation={ANNOTATION}=tablespaces{oids}")]);
        self.run(program, |_| ()).await?;
        let newest = self.stanza().await?.and_then(|mut stanza| stanza.backups.pop());
        let new = newest.filter(|(backup, is_own)| *is_own && !catalog.backups.contains(backup));
        let (backup, _) = new.ok_or_else(|| {
            transient!("pgBackRest has finished, but the repository does not list a new backup")
        })?;
        backup.check().map(|()| backup.label)
    }

    /// Removes all but this many full backups, with the backups and the WAL that depend on them.
    pub async fn expire(&self, keep: usize) -> Result<(), Failure> {
        self.run(
            self.command("expire", LONG)
                .arg(format!("--repo1-retention-full={keep}")),
            |_| (),
        )
        .await
    }

    /// Writes a restore point and a commit, and waits until the repository has them. Returns the position before both.
    pub async fn archive_now(&self, session: &Session, stanza: &Stanza, name: &str) -> Result<Lsn, Failure> {
        const WHAT: &str = "archive the current WAL";
        let live = session.connections.connect().await?;
        let position: String = live
            .client
            .value(WHAT, "SELECT pg_catalog.pg_current_wal_insert_lsn()::text", &[])
            .await?;
        live.client
            .value::<String>(
                WHAT,
                "SELECT pg_catalog.pg_create_restore_point($1)::text",
                &[&name],
            )
            .await?;
        // Recovery to a time stops at the first later commit, so there must be one.
        live.client.run(WHAT, "SELECT pg_catalog.txid_current()").await?;
        let end: String = live
            .client
            .value(WHAT, "SELECT pg_catalog.pg_switch_wal()::text", &[])
            .await?;
        // The major versions assign a position on a boundary to different segments.
        let last = Lsn(parse_lsn(WHAT, &end)?.0.saturating_sub(1)).to_string();
        let file: String = live
            .client
            .value(
                WHAT,
                "SELECT pg_catalog.pg_walfile_name($1::text::pg_lsn)",
                &[&last],
            )
            .await?;
        drop(live);
        let dir = format!(
            "archive/{}/{}/{}",
            self.config.stanza,
            stanza.archive,
            file.get(..16).unwrap_or_default()
        );
        // The phase of the procedure has the deadline.
        let mut pause = Duration::from_millis(100);
        while self
            .output(
                self.command("repo-ls", SHORT)
                    .args([&format!("--filter=^{file}-[0-9a-f]+(\\.[a-z0-9]+)?$"), &dir]),
            )
            .await?
            .is_empty()
        {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(2));
        }
        Ok(parse_lsn(WHAT, &position)?)
    }
}

/// Collects the first error in pgBackRest's output, with its indented lines. The cause of a failed connection is only a warning.
pub(super) fn read_error(error: &mut Option<String>, line: &str) {
    match error {
        Some(text) if line.starts_with(' ') && text.len() < 1_000 && !line.contains("HINT:") => *text += line,
        Some(_) => {}
        None => {
            *error = line
                .find("[DbConnectError]")
                .or_else(|| Some(line.find("ERROR: [")? + 7))
                .and_then(|at| line.get(at..))
                .map(str::to_owned)
        }
    }
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn number(value: &Value, pointer: &str) -> Option<u64> {
    value.pointer(pointer)?.as_u64()
}

fn parse_stanza(info: &Value) -> Option<Stanza> {
    let current = info
        .get("db")?
        .as_array()?
        .iter()
        .max_by_key(|database| number(database, "/id"))?;
    let id = number(current, "/id")?;
    let backups = info.get("backup")?.as_array()?.iter();
    let backups = backups.map(|backup| Some((parse_backup(backup)?, number(backup, "/database/id")? == id)));
    Some(Stanza {
        system_id: number(current, "/system-id")?,
        archive: format!("{}-{id}", text(current, "/version")),
        backups: backups.collect::<Option<_>>()?,
    })
}

/// A backup of a stopped server, or by an old pgBackRest, has no positions. It gets timeline 0, and is listed but not used.
fn parse_backup(backup: &Value) -> Option<BackupInfo> {
    let wal = text(backup, "/lsn/start")
        .parse()
        .ok()
        .zip(text(backup, "/lsn/stop").parse().ok());
    let timeline = wal
        .and(text(backup, "/archive/start").get(..8))
        .and_then(|hex| u32::from_str_radix(hex, 16).ok());
    let (start, stop) = wal.unwrap_or_default();
    let annotation = backup
        .get("annotation")
        .and_then(|all| all.get(ANNOTATION)?.as_str());
    Some(BackupInfo {
        label: backup.get("label")?.as_str()?.to_owned(),
        kind: text(backup, "/type").to_owned(),
        start_ms: number(backup, "/timestamp/start")? * 1_000,
        stop_ms: (number(backup, "/timestamp/stop")? + 1) * 1_000,
        timeline: Timeline(timeline.unwrap_or(0)),
        wal: start..stop,
        size: number(backup, "/info/size")?,
        stored: number(backup, "/info/repository/delta").unwrap_or(0),
        has_errors: backup.get("error") == Some(&Value::Bool(true)),
        tablespaces: annotation.map(|oids| oids.split(',').filter_map(|oid| oid.parse().ok()).collect()),
    })
}
