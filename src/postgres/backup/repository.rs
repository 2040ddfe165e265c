//! Runs pgBackRest on the repository. The daemon never opens a file there itself, so storage that hangs blocks only a child process.

use super::annotations::{self, BadAnnotation, SavedSettings};
use crate::datadir::external_dirs::ExternalDir;
use crate::run::{Binaries, Program};
use crate::sql::session::{is_wraparound_stop, parse_lsn, refused};
use crate::wal::archiver::HOLD;
use crate::wal::timelines::{history_line, history_path};
use crate::{Postgres, PostgresError, Session, Tablespace, files};
use matriarch_base::sql::Rights;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{Failure, Lsn, RecoveryTarget, Repo, Timeline, WalFile, permanent, transient};
use matriarch_core::config::{BackupConfig, FormerParameters};
use matriarch_core::procedure::backup::catalog::{BackupInfo, Catalog};
use matriarch_core::procedure::backup::outage::classify;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROGRAM: &str = "pgbackrest";
/// Deadline of a command that reads or writes little.
pub(super) const SHORT: Duration = Duration::from_secs(50);
/// In place of a deadline, marks a command whose duration depends on the data. It runs for as long as it makes progress.
pub(super) const LONG: Duration = Duration::MAX;
/// How long a file is in the queue before the archiver counts as stuck.
const STUCK: Duration = Duration::from_secs(2);
/// The oldest pgBackRest for each major version of PostgreSQL, by its release notes; 2.41 introduced annotations.
const MINIMUM_VERSIONS: [(u32, [u32; 3]); 5] = [
    (19, [2, 59, 2]),
    (18, [2, 55, 0]),
    (17, [2, 53, 1]),
    (16, [2, 46, 0]),
    (0, [2, 41, 0]),
];
/// Held by the commands that take pgBackRest's backup lock, which fail instead of waiting for it.
static WRITING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// One backup repository of the local PostgreSQL.
#[derive(Clone)]
pub struct Repository {
    pub(super) postgres: Postgres,
    pub(super) config: BackupConfig,
    /// Which one it is.
    pub(super) repo: Repo,
    /// The repositories that PostgreSQL archives to.
    attached: Vec<Repo>,
    /// The segments and backups that are known to be damaged.
    pub(super) damaged: BTreeSet<String>,
    /// Whether long commands run at a low priority.
    pub(super) is_background: bool,
}

/// What `pgbackrest info` knows about the cluster's stanza.
pub struct Stanza {
    /// The system identifier of the database cluster that archives to it.
    pub system_id: u64,
    /// Whether another one has taken its place, in the cutover or rollback of a major upgrade; see [`Repository::stanza_for`].
    pub(super) is_superseded: bool,
    /// The name of that cluster's WAL archive.
    pub(super) archive: String,
    /// The size of its WAL segments, as far as the names in its backups show, bytes.
    segment: u64,
    /// The settings that were saved with its backups.
    pub saved: SavedSettings,
    /// The unreadable lists of tablespaces. Such a backup counts as having none, so that a cluster with some takes another.
    bad_marks: Vec<BadAnnotation>,
    /// All backups, oldest first, each with whether it is of that database cluster.
    pub backups: Vec<(BackupInfo, bool)>,
}

impl Stanza {
    /// The annotations that are needed and cannot be parsed.
    pub fn bad_annotations(&self) -> Vec<BadAnnotation> {
        let saved = [
            self.saved.configuration.as_ref().err(),
            self.saved.parameters.as_ref().err(),
        ];
        saved
            .into_iter()
            .flatten()
            .chain(&self.bad_marks)
            .cloned()
            .collect()
    }
}

impl Repository {
    /// A handle of the first repository that is not `detached`; it changes nothing.
    pub fn new(postgres: &Postgres, config: &BackupConfig, detached: Option<Repo>) -> Self {
        let attached = config.attached(detached);
        Self {
            postgres: postgres.clone(),
            config: config.clone(),
            repo: attached.first().copied().unwrap_or_default(),
            attached,
            damaged: BTreeSet::new(),
            is_background: true,
        }
    }

    /// The same for data that the cluster is waiting for, which must not starve on a busy machine.
    pub fn urgent(self) -> Self {
        Self {
            is_background: false,
            ..self
        }
    }

    /// Its settings.
    pub fn config(&self) -> &BackupConfig {
        &self.config
    }

    /// A handle of this repository, in which these segments and backups are known to be damaged.
    pub fn select(&self, repo: Repo, damaged: BTreeSet<String>) -> Self {
        Self {
            repo,
            damaged,
            ..self.clone()
        }
    }

    /// The repositories that PostgreSQL archives to.
    pub fn attached(&self) -> &[Repo] {
        &self.attached
    }

    /// If PostgreSQL archives to two repositories, a `restore_command` for each alone.
    pub fn restore_commands(&self) -> Vec<String> {
        if self.attached.len() < 2 {
            return Vec::new();
        }
        self.attached
            .iter()
            .map(|repo| self.config.restore_command(Some(*repo), None))
            .collect()
    }

    /// The repository and the stanza, for display and comparison.
    pub fn identity(&self) -> String {
        self.config.identity(self.repo)
    }

    /// Writes pgbackrest.conf, with which pgBackRest alone can restore the cluster. Each of two repositories also gets a file of its
    /// own, so that no command of the daemon reads, creates or waits for the other one.
    pub async fn configure(&self) -> Result<(), PostgresError> {
        let config = self.config.clone();
        let setup = self.postgres.setup();
        let text = |repos: &[Repo]| {
            format!(
                "# Written by Matriarch, which overwrites it; change the node file instead.\n{}\n[{}]\n\
                 pg1-path={}\npg1-port={}\npg1-user={}\npg1-database={}\n",
                config.global_sections(repos),
                config.stanza,
                setup.data_dir.display(),
                setup.port,
                setup.superuser.username,
                setup.database
            )
        };
        let mut all: BTreeMap<_, _> = config
            .repos()
            .map(|repo| (config.file(Some(repo)), text(&[repo])))
            .collect();
        all.insert(config.file(None), text(&self.attached));
        static ONE_WRITER: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let write = move |postgres: &Postgres| {
            let _alone = ONE_WRITER.lock();
            for (path, text) in all {
                if files::read(&path)?.as_ref() != Some(&text) {
                    files::make_private_dir(&config.dir, postgres.owner())?;
                    files::replace(&path, &text, postgres.owner())?;
                }
            }
            Ok(())
        };
        self.postgres.blocking(write).await
    }

    /// A command with the generated configuration. A long one runs at a low priority, unless it is urgent.
    pub(super) fn command(&self, name: &str, deadline: Duration) -> Program {
        let program = match deadline {
            LONG if self.is_background => Program::long(PROGRAM).in_background(),
            LONG => Program::long(PROGRAM),
            _ => Program::new(PROGRAM, deadline),
        };
        let option = match name {
            "archive-push" => Some("--no-archive-async".to_owned()),
            "stanza-create" | "stanza-upgrade" => None,
            _ => Some(format!("--repo={}", self.repo.number())),
        };
        program
            .args(self.config.arguments(Some(self.repo)))
            .args(option)
            .arg(name)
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
                "pgBackRest requires a running server with a Unix socket. Hint: check \
                 unix_socket_directories"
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
        Ok(program.env("PGPASSWORD", password).env(
            "PGOPTIONS",
            Rights::Superuser.options(Some(self.postgres.version().major)),
        ))
    }

    /// Runs a command and passes on each line of its output.
    pub(super) async fn run(&self, program: Program, output: impl FnMut(&str) + Send) -> Result<(), Failure> {
        let binary = self.config.binary.display().to_string();
        let names = [(PROGRAM, binary.as_str()), ("env", "/usr/bin/env")];
        let names = names
            .map(|(name, path)| (name.to_owned(), path.to_owned()))
            .into();
        let binaries = Binaries {
            names,
            ..self.postgres.binaries().clone()
        };
        let mut first = None;
        let errors = |line: &str| read_error(&mut first, line);
        let outcome = binaries.watch(program, output, errors).await?;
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
        let mut why = self.printable(message);
        if why.contains("is not later than latest backup label") {
            why += ". Hint: check the clocks of all nodes, then wait until the latest label's date (UTC) or set another backup.stanza; \
                see Clocks in docs/reference/backups.md";
        }
        if why.contains("No space left") && !what.contains("WAL") {
            why += ". Hint: if the repository is full, see docs/runbook.md#repository-space-low";
        }
        classify(format!("{what}: {why}"))
    }

    pub(super) async fn output(&self, program: Program) -> Result<String, Failure> {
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
                text.replace(secret.reveal(), matriarch_core::config::STARS)
            });
        let cleaned = masked.replace(char::is_control, " ");
        cleaned
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .chars()
            .take(600)
            .collect()
    }

    /// Checks that pgBackRest supports this major version of PostgreSQL.
    pub async fn check_version(&self, major: u32) -> Result<(), Failure> {
        let text = self.output(Program::new(PROGRAM, SHORT).arg("version")).await?;
        supports(&text, major)
    }

    /// A directory with a recent copy of the control file and no data. `archive-get` reads that file, which the data directory
    /// lacks during a restore in place.
    pub(super) fn identity_dir(&self) -> PathBuf {
        self.config.dir.join("identity")
    }

    fn copy_control_file(&self) -> Result<(), PostgresError> {
        let from = self.postgres.data_dir().join("global/pg_control");
        let bytes = {
            let _as_owner = files::as_owner();
            std::fs::read(&from).map_err(PostgresError::file("read the file", &from))?
        };
        self.write_control_file(&bytes)
    }

    pub(super) fn write_control_file(&self, bytes: &[u8]) -> Result<(), PostgresError> {
        let dir = self.identity_dir().join("global");
        let fresh = files::Temporary(dir.join(matriarch_base::clock::boot_ns().to_string()));
        let _as_owner = files::as_owner();
        std::fs::create_dir_all(&dir)
            // Without this file, new versions of pgBackRest reject the control file of a backup that is not recovered yet.
            .and_then(|()| std::fs::write(dir.with_file_name("backup_label"), ""))
            .and_then(|()| std::fs::write(&fresh.0, bytes))
            .and_then(|()| std::fs::rename(&fresh.0, dir.join("pg_control")))
            .map_err(PostgresError::file("write the file", &fresh.0))
    }

    /// Reads the stanza; `None` if the repository could be read and does not have it.
    pub async fn stanza(&self) -> Result<Option<Stanza>, Failure> {
        self.stanza_for(None).await
    }

    /// With a target, reads it as of the last database cluster that has a backup before that target, which need not be the current one.
    pub(super) async fn stanza_for(
        &self,
        target: Option<&RecoveryTarget>,
    ) -> Result<Option<Stanza>, Failure> {
        let this = self.clone();
        if let Err(why) = files::run_blocking(move || this.copy_control_file()).await {
            tracing::debug!("{why}");
        }
        let Some(info) = self.info().await? else {
            return Ok(None);
        };
        // pgBackRest lists a backup whose files are gone. The directories are listed second, so only expiry can cause a difference.
        let mut present = BTreeSet::new();
        let list = self
            .command("repo-ls", SHORT)
            .arg(format!("backup/{}", self.config.stanza));
        self.run(list, |name| present.extend([name.to_owned()])).await?;
        let mut damaged = incomplete(&info, &present);
        if !damaged.is_empty() {
            let again = self.info().await?.unwrap_or_default();
            damaged = &damaged & &incomplete(&again, &present);
        }
        damaged.extend(self.damaged.iter().cloned());
        let stanza = parse_stanza(&info, &damaged, target);
        stanza.map(Some).ok_or_else(|| {
            permanent!(
                "could not parse the output of `pgbackrest info` for {}",
                self.identity()
            )
        })
    }

    /// The stanza's part of `pgbackrest info`.
    async fn info(&self) -> Result<Option<Value>, Failure> {
        let text = self
            .output(self.command("info", SHORT).arg("--output=json"))
            .await?;
        // The message of an error quotes the unreadable file.
        let all: Value = serde_json::from_str(&text.replace(char::is_control, " ")).unwrap_or_default();
        let info = all.get(0).unwrap_or(&Value::Null);
        let name = self.identity();
        let message = self::text(info, "/repo/0/status/message");
        match number(info, "/status/code") {
            // The stanza has no directory, or no data.
            Some(1 | 3) => Ok(None),
            Some(0 | 2) => Ok(Some(info.clone())),
            _ if ["CryptoError", "FormatError", "Salted__"]
                .iter()
                .any(|error| text.contains(error)) =>
            {
                Err(permanent!(
                    "could not decrypt or parse the files of {name}. Hint: set backup.passphrase as it \
                     was when the stanza was created; if it is, the stanza's info files may be damaged"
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
        let _writing = tokio::time::timeout(SHORT, WRITING.lock()).await;
        // Asynchronous archiving holds a lock that this command needs, until it has failed for lack of the stanza.
        const LOCKED: Backoff = Backoff::new(100, 2_000);
        let mut attempts = 0;
        loop {
            match self.run(self.connected(name, SHORT).await?, |_| ()).await {
                Err(why) if attempts < 8 && why.to_string().contains("[050]") => {
                    tokio::time::sleep(Duration::from_millis(LOCKED.pause_ms(attempts))).await;
                    attempts += 1;
                }
                done => return done,
            }
        }
    }

    /// Lists the WAL archive, as seen along this timeline.
    pub async fn catalog(&self, stanza: &Stanza, timeline: Timeline) -> Result<Catalog, Failure> {
        let mut catalog = self.list(stanza).await?;
        self.follow(stanza, &mut catalog, timeline)
            .await
            .map(|()| catalog)
    }

    /// Makes the catalog follow a timeline.
    pub(super) async fn follow(
        &self,
        stanza: &Stanza,
        catalog: &mut Catalog,
        timeline: Timeline,
    ) -> Result<(), Failure> {
        if self.read_history(stanza, catalog, timeline).await? {
            return Ok(());
        }
        Err(transient!(
            "neither this member nor the repository has the history of timeline {timeline}"
        ))
    }

    /// The same, with the ancestors in the local history file, or else in the archived one. Returns whether there is one.
    pub(super) async fn read_history(
        &self,
        stanza: &Stanza,
        catalog: &mut Catalog,
        timeline: Timeline,
    ) -> Result<bool, Failure> {
        catalog.timeline = timeline;
        let mut text = self.local_history(timeline).await?;
        if text.is_empty() && catalog.histories.contains(&timeline) {
            text = self.archived_history(stanza, timeline).await?;
        }
        catalog.ancestors = text.lines().filter_map(history_line).collect();
        // The file of a skipped number is empty. That of a version's first timeline has a comment, but no ancestors.
        Ok(!text.is_empty() || timeline <= Timeline(1))
    }

    pub(super) async fn local_history(&self, timeline: Timeline) -> Result<String, PostgresError> {
        let read = move |postgres: &Postgres| files::read(&history_path(&postgres.wal().dir(), timeline));
        Ok(self.postgres.blocking(read).await?.unwrap_or_default())
    }

    pub(super) async fn archived_history(
        &self,
        stanza: &Stanza,
        timeline: Timeline,
    ) -> Result<String, Failure> {
        let path = self.archive_path(stanza, &WalFile::History(timeline).name(0));
        let mut text = String::new();
        let read = |line: &str| text.extend([line, "\n"]);
        self.run(self.command("repo-get", SHORT).arg(path), read)
            .await
            .map(|()| text)
    }

    fn archive_path(&self, stanza: &Stanza, below: &str) -> String {
        format!("archive/{}/{}/{below}", self.config.stanza, stanza.archive)
            .trim_end_matches('/')
            .to_owned()
    }

    /// Lists the WAL archive, without choosing a timeline.
    pub(super) async fn list(&self, stanza: &Stanza) -> Result<Catalog, Failure> {
        let own = stanza.backups.iter().filter(|(_, is_own)| *is_own);
        let local = self
            .postgres
            .control()
            .await
            .ok()
            .filter(|control| control.system_id == stanza.system_id);
        let mut catalog = Catalog {
            backups: own.map(|(backup, _)| backup.clone()).collect(),
            segment: local.map_or(stanza.segment, |control| control.segment),
            is_upgraded: stanza.backups.iter().any(|(_, is_own)| !is_own),
            ..Catalog::default()
        };
        self.list_files(stanza, |name| match name.split_once('-') {
            Some((segment, _)) if self.damaged.contains(segment) => {
                catalog.damaged.insert(segment.to_owned());
            }
            _ => catalog.add_file(name),
        })
        .await?;
        Ok(catalog)
    }

    /// Passes the names of the files in the WAL archive to `each`, in ascending order. That of a segment is followed by its checksum.
    pub(super) async fn list_files(
        &self,
        stanza: &Stanza,
        mut each: impl FnMut(&str) + Send,
    ) -> Result<(), Failure> {
        let list = self
            .command("repo-ls", 10 * SHORT)
            .args(["--recurse", &self.archive_path(stanza, "")]);
        // A file that is being written has the name of a complete one, and a suffix.
        let name = |path: &str| {
            path.rsplit('/')
                .take(1)
                .filter(|name| !name.ends_with(".tmp"))
                .for_each(&mut each)
        };
        self.run(list, name).await
    }

    /// Takes a backup, and returns its label once the repository shows it.
    pub async fn backup(
        &self,
        catalog: &Catalog,
        is_full: bool,
        tablespaces: &BTreeSet<u32>,
    ) -> Result<String, Failure> {
        let _writing = WRITING.lock().await;
        // Timelines that began before archiving did have no history file in the archive, and recovery needs it. To find the latest
        // one it needs the skipped numbers too, but the highest number must never have an empty file.
        let wal = self.postgres.wal();
        let parent = catalog
            .ancestors
            .last()
            .map_or(catalog.timeline, |(parent, _)| *parent);
        let dir = wal.dir();
        let current = catalog.timeline;
        self.postgres
            .blocking(move |_| wal.skip_timelines(&wal.dir(), parent, current))
            .await?;
        let timelines = catalog
            .ancestors
            .iter()
            .map(|(timeline, _)| *timeline)
            .chain((parent.0..=current.0).map(Timeline));
        for timeline in timelines
            .rev()
            .filter(|timeline| !catalog.histories.contains(timeline))
        {
            let file = history_path(&dir, timeline);
            if files::exists(&file) {
                self.run(self.command("archive-push", SHORT).arg(file), |_| ())
                    .await?;
            }
        }
        let kind = if is_full || catalog.backups.last().is_none_or(|last| last.is_damaged) {
            "--type=full"
        } else {
            "--type=incr"
        };
        let mut backup = self.run_backup(kind, tablespaces, &catalog.backups).await?;
        // pgBackRest also reports a page of a file that was being extended. The next backup keeps the report unless that file has changed.
        if backup.has_errors {
            tracing::warn!(
                "backup {} may contain damaged pages; confirming that with another one",
                backup.label
            );
            backup = self.run_backup("--type=incr", tablespaces, &[backup]).await?;
        }
        backup.check().map(|()| backup.label)
    }

    /// Takes one backup, which must differ from the `known` ones.
    async fn run_backup(
        &self,
        kind: &str,
        tablespaces: &BTreeSet<u32>,
        known: &[BackupInfo],
    ) -> Result<BackupInfo, Failure> {
        let program = self
            .connected("backup", LONG)
            .await?
            // The label is the local time, and must sort after the labels that other nodes have written.
            .env("TZ", "UTC")
            .args([kind, &annotations::mark(tablespaces)]);
        self.while_supplied(self.run(program, |_| ())).await?;
        let newest = self.stanza().await?.and_then(|mut stanza| stanza.backups.pop());
        let new = newest.filter(|(backup, is_own)| *is_own && !known.contains(backup));
        let (backup, _) = new.ok_or_else(|| {
            transient!("pgBackRest has finished, but the repository does not list a new backup")
        })?;
        // pgBackRest does not read what it has written. A later backup or restore would fail on it.
        if let Err(why) = self.tablespaces(&backup.label).await {
            if why.is_permanent() {
                let mark = [format!("--set={}", backup.label), annotations::mark_unreadable()];
                self.run(self.command("annotate", SHORT).args(mark), |_| ())
                    .await?;
            }
            return Err(why);
        }
        Ok(backup)
    }

    /// Removes all but this many full backups, with the backups and the WAL that depend on them.
    pub async fn expire(&self, keep: usize) -> Result<(), Failure> {
        let _writing = WRITING.lock().await;
        self.run(
            self.command("expire", LONG)
                .arg(format!("--{}-retention-full-type=count", self.repo))
                .arg(format!("--{}-retention-full={keep}", self.repo)),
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
        // Recovery to a time stops at the first later commit, so there must be one. A server that can commit nothing is still backed up.
        match live
            .client
            .batch_execute("SELECT pg_catalog.txid_current()")
            .await
        {
            Err(why) if is_wraparound_stop(&why) => {}
            done => done.map_err(refused(WHAT))?,
        }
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
        // The caller has the deadline.
        const POLL: Backoff = Backoff::new(25, 1_000);
        let arrived = async {
            let mut pause_ms = 0;
            while !self.has_segment(stanza, &file).await? {
                pause_ms = POLL.next_ms(pause_ms);
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            Ok(parse_lsn(WHAT, &position)?)
        };
        self.while_supplied(arrived).await
    }

    /// Sends the primary's queue to this one of two repositories, if the archiver is stuck: it cannot pass a file that the other one
    /// refuses. The files stay in the queue. pgBackRest's lock for asynchronous archiving keeps the two from writing a file at once.
    pub async fn supply(&self) {
        if self.attached.len() < 2
            || self
                .config
                .options
                .get("archive-async")
                .is_none_or(|it| it != "y")
        {
            return;
        }
        let newest = |postgres: &Postgres| {
            let dir = postgres.wal().dir().join("archive_status");
            let mut queue = files::names(&dir)?.unwrap_or_default();
            queue.retain(|name| name.ends_with(".ready"));
            let has_waited = |name: &String| {
                let since = std::fs::metadata(dir.join(name)).and_then(|meta| meta.modified());
                since.is_ok_and(|since| since.elapsed().is_ok_and(|waited| waited > STUCK))
            };
            let is_stuck = queue.iter().any(has_waited) && !queue.iter().any(|name| name == HOLD);
            let name = if is_stuck { queue.iter().max() } else { None };
            Ok(name.map(|name| postgres.wal().dir().join(name.trim_end_matches(".ready"))))
        };
        let push = async {
            let Some(file) = self.postgres.blocking(newest).await? else {
                return Ok(());
            };
            let spool = format!("--spool-path={}/spool-{}", self.config.dir.display(), self.repo);
            let program = Program::new(PROGRAM, SHORT).args(self.config.arguments(Some(self.repo)));
            self.run(
                program
                    .args([&spool, "--archive-timeout=10", "archive-push"])
                    .arg(file),
                |_| (),
            )
            .await
        };
        if let Err(why) = push.await {
            tracing::debug!("could not send the queued WAL to {}: {why}", self.repo);
        }
    }

    /// Does work that waits for WAL to arrive in this repository.
    async fn while_supplied<T>(&self, work: impl Future<Output = T>) -> T {
        let supply = async {
            loop {
                tokio::time::sleep(STUCK).await;
                self.supply().await;
            }
        };
        tokio::select! {
            result = work => result,
            never = Box::pin(supply) => never,
        }
    }

    /// Whether the repository lists this WAL segment.
    pub async fn has_segment(&self, stanza: &Stanza, segment: &str) -> Result<bool, Failure> {
        let dir = self.archive_path(stanza, segment.get(..16).unwrap_or_default());
        let filter = format!("--filter=^{segment}-[0-9a-f]+(\\.[a-z0-9]+)?$");
        let list = self.command("repo-ls", SHORT).args([filter, dir]);
        Ok(!self.output(list).await?.is_empty())
    }

    /// Saves the dynamic configuration and the primary's other parameters with a backup, unless another command is writing. They are
    /// not passed on the command line.
    pub async fn save_configuration(
        &self,
        label: &str,
        text: &str,
        parameters: &FormerParameters,
    ) -> Result<(), Failure> {
        let _writing = WRITING.try_lock().map_err(Failure::transient)?;
        let both = annotations::settings(text, parameters).map_err(Failure::permanent)?;
        let program = self.command("annotate", SHORT).arg(format!("--set={label}"));
        self.run(program.env("PGBACKREST_ANNOTATION", both), |_| ()).await
    }

    /// The available and the total bytes of its file system; `None` for other storage. Without free inodes, nothing is available.
    pub async fn space(&self) -> Result<Option<(u64, u64)>, Failure> {
        let Some(dir) = self.config.directory(self.repo) else {
            return Ok(None);
        };
        let program =
            Program::new("env", SHORT).args(["stat", "--file-system", "--format=%S %a %b %d %c", dir]);
        let text = self.output(program).await?;
        let numbers: Vec<u64> = text.split(' ').filter_map(|number| number.parse().ok()).collect();
        let [block, free, total, free_inodes, inodes] = numbers[..] else {
            return Err(transient!("could not read the free space of {dir}: {text}"));
        };
        let free = if inodes > 0 && free_inodes < 100 { 0 } else { free };
        Ok(Some((free.saturating_mul(block), total.saturating_mul(block))))
    }

    /// The tablespaces of a backup, with their directories on the node that took it.
    ///
    /// # Errors
    /// Its manifest cannot be read.
    pub(super) async fn tablespaces(&self, label: &str) -> Result<Vec<Tablespace>, Failure> {
        // Old versions show the details of a backup only as text: `name (16384) => /srv/fast`.
        let mut spaces = Vec::new();
        let mut is_listed = false;
        // It prints an error as the status, on the following lines, and exits with 0.
        let mut error: Option<String> = None;
        let read = |line: &str| {
            match &mut error {
                Some(text) if text.len() < 1_000 => *text += line,
                None if line.trim().starts_with("status: error") => error = Some(String::new()),
                _ => {}
            }
            let space = line
                .split_once(") => ")
                .and_then(|(head, place)| Some((head.rsplit_once('(')?.1.parse().ok()?, place.to_owned())));
            if is_listed {
                spaces.extend(space);
            }
            is_listed |= line.trim() == "tablespaces:";
        };
        self.run(self.command("info", SHORT).arg(format!("--set={label}")), read)
            .await?;
        match error {
            Some(why) => Err(self.failure(
                &format!("could not read the manifest of backup {label}"),
                why.trim(),
            )),
            None => Ok(spaces),
        }
    }

    /// Restores the files of a backup into a data directory with these external directories. The caller replaces the recovery
    /// settings; with the default ones, new versions would refuse a backup that does not lead to the latest timeline.
    pub(super) async fn restore(
        &self,
        label: &str,
        data: &Path,
        layout: &[ExternalDir],
        options: Vec<String>,
    ) -> Result<(), Failure> {
        let scratch = files::Temporary::new();
        let mapped = layout.iter().filter_map(|part| {
            Some(format!(
                "--tablespace-map={}={}",
                part.oid()?,
                part.place.display()
            ))
        });
        let paths = [
            ("pg1-path", data),
            ("lock-path", &scratch.0),
            ("spool-path", &scratch.0),
        ]
        .map(|(option, path)| format!("--{option}={}", path.display()));
        let program = self
            .command("restore", LONG)
            .args([format!("--set={label}"), "--target-timeline=current".to_owned()]);
        if let Err(why) = self
            .run(program.args(paths).args(mapped).args(options), |_| ())
            .await
        {
            let text = format!("could not restore backup {label}: {why}");
            tracing::warn!("{text}");
            return Err(if why.is_permanent() {
                Failure::Permanent(text)
            } else {
                Failure::Transient(text)
            });
        }
        let Some(wal) = layout.iter().find(|part| part.oid().is_none()) else {
            return Ok(());
        };
        let link = data.join(&wal.link);
        let place = wal.place.clone();
        let relink = move |postgres: &Postgres| {
            files::remove(&link)?;
            files::remove_tree(&place)?;
            [place.clone(), place.join("archive_status")]
                .iter()
                .try_for_each(|dir| files::make_private_dir(dir, postgres.owner()))?;
            files::link(&place, &link)?;
            files::sync_parent(&link)
        };
        Ok(self.postgres.blocking(relink).await?)
    }

    /// The parameters of a recovery along this timeline. `data_dir` is that of a server other than the member's own.
    pub fn recovery(
        &self,
        target: &RecoveryTarget,
        timeline: Timeline,
        data_dir: Option<&Path>,
    ) -> BTreeMap<String, String> {
        // A time or a restore point has been replaced by its position.
        let stop = match target {
            RecoveryTarget::Lsn(lsn) => Some(("recovery_target_lsn", lsn.to_string())),
            _ => None,
        };
        let others = [
            ("recovery_target_inclusive", "false".to_owned()),
            ("recovery_target_timeline", timeline.to_string()),
            (
                "restore_command",
                self.config.restore_command(Some(self.repo), data_dir),
            ),
        ];
        stop.into_iter()
            .chain(others)
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

/// Checks the output of `pgbackrest version` against a major version of PostgreSQL.
fn supports(text: &str, major: u32) -> Result<(), Failure> {
    let found = text
        .split(|c: char| !c.is_ascii_digit())
        .filter_map(|number| number.parse::<u32>().ok())
        .chain([0]);
    match MINIMUM_VERSIONS.into_iter().find(|(since, _)| major >= *since) {
        Some((_, least @ [a, b, c])) if found.lt(least) => Err(permanent!(
            "{text} does not support PostgreSQL {major}. Hint: install version {a}.{b}.{c} or later"
        )),
        _ => Ok(()),
    }
}

/// Whether a pgBackRest on the search path supports the PostgreSQL that is used by default; blocking.
pub fn has_pgbackrest() -> bool {
    let output = std::process::Command::new(PROGRAM).arg("version").output();
    let postgres = crate::binaries::locate(None, &BTreeMap::new());
    output
        .ok()
        .zip(postgres.ok())
        .is_some_and(|(output, (_, version))| {
            supports(&String::from_utf8_lossy(&output.stdout), version.major).is_ok()
        })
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

fn items<'a>(value: &'a Value, key: &str) -> impl DoubleEndedIterator<Item = &'a Value> + use<'a> {
    value.get(key).and_then(Value::as_array).into_iter().flatten()
}

/// The labels of the backups whose own directory, or that of a backup that they depend on, is not `present`.
fn incomplete(info: &Value, present: &BTreeSet<String>) -> BTreeSet<String> {
    let is_incomplete = |backup: &&Value| {
        let mut needed = items(backup, "reference")
            .filter_map(Value::as_str)
            .chain([text(backup, "/label")]);
        needed.any(|label| !present.contains(label))
    };
    items(info, "backup")
        .filter(is_incomplete)
        .map(|backup| text(backup, "/label").to_owned())
        .collect()
}

fn parse_stanza(info: &Value, damaged: &BTreeSet<String>, target: Option<&RecoveryTarget>) -> Option<Stanza> {
    let newest = items(info, "db").max_by_key(|database| number(database, "/id"))?;
    let precedes = |backup: &&Value| match target {
        Some(RecoveryTarget::Time(us)) => {
            number(backup, "/timestamp/stop").is_some_and(|s| s.cast_signed() < us / 1_000_000)
        }
        _ => target.is_some(),
    };
    let wanted = items(info, "backup")
        .filter(precedes)
        .filter_map(|backup| number(backup, "/database/id"))
        .max();
    let current = items(info, "db")
        .find(|database| wanted.is_some() && number(database, "/id") == wanted)
        .unwrap_or(newest);
    let id = number(current, "/id")?;
    let backups = info.get("backup")?.as_array()?.iter();
    let backups = backups.map(|backup| {
        Some((
            parse_backup(backup, damaged)?,
            number(backup, "/database/id")? == id,
        ))
    });
    let own = || items(info, "backup").filter(|backup| number(backup, "/database/id") == Some(id));
    let fits = |size: &u64| {
        let is_in = |backup: &Value, at: Lsn| match WalFile::parse(text(backup, "/archive/start"), *size) {
            Some(WalFile::Segment(_, start)) => (start.0..start.0 + size).contains(&at.0),
            _ => false,
        };
        own().all(|backup| {
            text(backup, "/lsn/start")
                .parse()
                .ok()
                .is_none_or(|at| is_in(backup, at))
        })
    };
    Some(Stanza {
        segment: [24].into_iter().chain(20..=30).map(|bits| 1 << bits).find(fits)?,
        saved: SavedSettings::of(&Vec::from_iter(own())),
        bad_marks: own()
            .filter_map(|backup| annotations::tablespaces(backup)?.err())
            .collect(),
        system_id: number(current, "/system-id")?,
        is_superseded: current != newest,
        archive: format!("{}-{id}", text(current, "/version")),
        backups: backups.collect::<Option<_>>()?,
    })
}

/// A backup of a stopped server, or by an old pgBackRest, has no positions. It gets timeline 0, and is listed but not used.
fn parse_backup(backup: &Value, damaged: &BTreeSet<String>) -> Option<BackupInfo> {
    let wal = text(backup, "/lsn/start")
        .parse()
        .ok()
        .zip(text(backup, "/lsn/stop").parse().ok());
    let timeline = wal
        .and(text(backup, "/archive/start").get(..8))
        .and_then(|hex| u32::from_str_radix(hex, 16).ok());
    let (start, stop) = wal.unwrap_or_default();
    Some(BackupInfo {
        label: backup.get("label")?.as_str()?.to_owned(),
        kind: text(backup, "/type").to_owned(),
        start_ms: number(backup, "/timestamp/start")? * 1_000,
        stop_ms: (number(backup, "/timestamp/stop")? + 1) * 1_000,
        timeline: Timeline(timeline.unwrap_or(0)),
        wal: start..stop,
        size: number(backup, "/info/size")?,
        stored: number(backup, "/info/repository/delta").unwrap_or(0),
        is_damaged: damaged.contains(text(backup, "/label")) || annotations::is_unreadable(backup),
        lacks_wal: false,
        has_errors: backup.get("error") == Some(&Value::Bool(true)),
        tablespaces: annotations::tablespaces(backup).map(Result::unwrap_or_default),
    })
}

#[cfg(test)]
#[path = "releases_test.rs"]
mod releases_test;
