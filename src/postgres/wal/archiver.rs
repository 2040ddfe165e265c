//! Access to the server's archiver and to the WAL archive, for [`ArchiveKeeper`](matriarch_core::decide::archive::Keeper).
//!
//! Files are archived only by PostgreSQL's archiver, through its status files, so every `archive_command` and
//! `archive_library` works as it does for the server's own WAL. The archive is read only through `restore_command`.

use super::restore_gate::ungated;
use crate::RestoreGate;
use crate::server::title::Kind;
use crate::sql::connections::OpenConnection;
use crate::sql::routes::connect_to_member;
use crate::sql::session::{STATEMENT_TIMEOUT, refused, with_timeout};
use crate::{Postgres, PostgresError, Session, files};
use matriarch_base::clock;
use matriarch_core::cluster::{Endpoint, Lsn, Timeline, WalFile};
use matriarch_core::decide::archive::{Lookup, Server, Store};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The physical replication slot that retains the WAL which may not be archived yet.
const SLOT: &str = matriarch_core::cluster::ARCHIVE_SLOT;
/// While this is a directory in archive_status, the archiver is on hold: it sorts before every other entry and belongs to no
/// file, so the archiver tries to remove it as an orphan, fails, and tries again later.
pub(crate) const HOLD: &str = "00000000.history.ready";
/// Where files are fetched to, relative to the data directory; backups leave it out.
const SCRATCH: &str = "pg_stat_tmp/matriarch_fetch";
/// Where a file from another member is validated, relative to pg_wal.
const STAGING: &str = "matriarch_copy";
/// Timeouts of `restore_command` for a history file and for a segment; the latter also of a copy from another member.
const FETCH_TIMEOUT: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
/// Turns off the prefetching of pgBackRest and WAL-G for a lookup. It would fetch segments that are not needed, and pgBackRest's
/// competes for a lock with its asynchronous `archive-push`.
const NO_PREFETCH: [(&str, &str); 2] = [
    ("PGBACKREST_ARCHIVE_ASYNC", "n"),
    ("WALG_DOWNLOAD_CONCURRENCY", "1"),
];
/// Label of the base backups from which members are cloned. They are not kept, so they do not make up for a gap.
pub(crate) const CLONE_LABEL: &str = "matriarch clone";
/// Before a promotion: how long replay from the archive may stall, and how long it may last in all, ms.
const DRAIN_MS: (u64, u64) = (10_000, 300_000);
const DRAIN_POLL: Duration = Duration::from_millis(20);

const STATE: &str = "
SELECT pg_catalog.current_setting('archive_mode') <> 'off' AS is_on,
       pg_catalog.current_setting('archive_command') = '/bin/true'
         AND coalesce(pg_catalog.current_setting('archive_library', true), '') = '' AS discards,
  pg_catalog.current_setting('restore_command') AS restore_command,
  pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_segment_size')) AS segment,
  pg_catalog.pg_size_bytes(pg_catalog.current_setting('max_wal_size')) AS max_wal,
  pg_catalog.pg_size_bytes(pg_catalog.current_setting('max_slot_wal_keep_size')) AS max_slot,
  (SELECT restart_lsn::text FROM pg_catalog.pg_replication_slots
    WHERE slot_name = $1::text::name AND wal_status IS DISTINCT FROM 'lost') AS slot,
  archived_count, failed_count, last_failed_wal
FROM pg_catalog.pg_stat_archiver";

/// The archiver of a running server.
pub struct Archiver {
    postgres: Postgres,
    session: Session,
    connection: Option<OpenConnection>,
    /// The operator's `restore_command`; empty if there is none.
    restore_command: String,
    /// The state at the start of this round.
    server: Server,
    /// The standbys from which segments can be copied, each with the end of its replayed WAL.
    peers: Vec<(Endpoint, Lsn)>,
    /// `restore_command` has timed out in this round, and is not called again in it.
    hangs: bool,
    /// `archive_mode` was not off in the last round.
    pub is_on: bool,
    /// If `archive_command` writes to several repositories, a `restore_command` for each alone.
    pub repositories: Vec<String>,
}

/// How the server retains WAL for the archive.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The position of the slot, if it exists and is valid.
    pub from: Option<Lsn>,
    /// The most WAL to retain, bytes.
    pub limit: u64,
}

impl Archiver {
    /// Connects when it is first used.
    pub fn new(postgres: Postgres, session: Session) -> Self {
        Self {
            postgres,
            session,
            connection: None,
            restore_command: String::new(),
            server: Server::default(),
            peers: Vec::new(),
            hangs: false,
            is_on: true,
            repositories: Vec::new(),
        }
    }

    /// Begins a round: reads the state of a server that has just shown this timeline and position. `None` if `archive_mode` is off, or
    /// `archive_command` is `/bin/true`.
    ///
    /// # Errors
    /// The server does not answer, or its files cannot be read.
    pub async fn observe(
        &mut self,
        (timeline, position): (Timeline, Lsn),
        peers: Vec<(Endpoint, Lsn)>,
    ) -> Result<Option<(Server, Retention)>, PostgresError> {
        let what = "read the archiver status";
        let query = async {
            let live = match self.connection.take().filter(|live| !live.client.is_closed()) {
                Some(live) => live,
                None => self.session.connections.connect().await?,
            };
            let row = live
                .client
                .query_one(STATE, &[&SLOT])
                .await
                .map_err(refused(what))?;
            self.connection = Some(live);
            Ok(row)
        };
        let row = with_timeout("reading the archiver status", STATEMENT_TIMEOUT, query).await?;
        let text = |name: &str| row.try_get::<_, Option<String>>(name).map_err(refused(what));
        let number = |name: &str| {
            let number = row.try_get::<_, i64>(name).map_err(refused(what));
            number.map(|number| u64::try_from(number).ok())
        };
        let from = text("slot")?.and_then(|lsn| lsn.parse().ok());
        self.is_on = row.try_get("is_on").map_err(refused(what))?;
        if !self.is_on || row.try_get("discards").map_err(refused(what))? {
            if !self.is_on {
                self.connection = None;
            }
            if from.is_some() {
                self.session.slots().drop_permanent(&[SLOT.to_owned()]).await?;
            }
            return Ok(None);
        }
        self.restore_command = ungated(&text("restore_command")?.unwrap_or_default()).to_owned();
        self.peers = peers;
        self.hangs = false;
        let segment = number("segment")?.unwrap_or_default();
        let failed = text("last_failed_wal")?.and_then(|name| WalFile::parse(&name, segment));
        let server = Server {
            timeline,
            position,
            segment,
            restores: !self.restore_command.is_empty(),
            archived: number("archived_count")?.unwrap_or_default(),
            failure: failed.zip(number("failed_count")?),
            ..Server::default()
        };
        let read = move |postgres: &Postgres| Ok((postgres.read_queue(server)?, postgres.free_wal_bytes()?));
        let (server, free) = self.postgres.blocking(read).await?;
        // PostgreSQL invalidates a slot at max_slot_wal_keep_size, which would release everything at once.
        let by_slots = number("max_slot")?.map(|bytes| bytes / 4 * 3);
        let configured = by_slots.unwrap_or(4 * number("max_wal")?.unwrap_or_default());
        let retained = from.map_or(0, |from: Lsn| from.behind(position));
        let limit = configured.min(free.saturating_add(retained) / 2);
        self.server.clone_from(&server);
        Ok(Some((server, Retention { from, limit })))
    }

    /// Makes the server retain its WAL from `wanted` on, or from the oldest position that it still can.
    ///
    /// # Errors
    /// The server does not answer, or `max_replication_slots` is reached.
    pub async fn retain(&self, retention: Retention, wanted: Lsn) -> Result<(), PostgresError> {
        let slots = self.session.slots();
        match retention.from {
            None => slots.ensure_named(&[SLOT.to_owned()], false).await,
            Some(from) if from < wanted.min(self.server.position) => {
                slots.advance_named(&[(SLOT.to_owned(), wanted)]).await
            }
            Some(_) => Ok(()),
        }
    }

    /// Completes the primary's current segment, so that it is archived.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn switch_segment(&self) -> Result<(), PostgresError> {
        let what = "switch to a new WAL segment";
        let sql = "SELECT pg_catalog.pg_switch_wal()";
        self.session.connections.rows(what, sql, &[]).await.map(drop)
    }

    /// Prepares a standby that has a `restore_command` for its promotion: closes the restore gate, and puts the archiver on hold
    /// until the new timeline's number is checked. Only a standby that is replaying WAL from the archive finishes that first.
    ///
    /// # Errors
    /// The server does not answer, or a file cannot be written.
    pub async fn prepare_promotion(&self) -> Result<(), PostgresError> {
        if self.postgres.blocking(Postgres::is_gate_open).await? == Some(true) {
            self.drain().await?;
        }
        self.hold_for_promotion().await
    }

    /// The same without replaying the archive first.
    pub async fn hold_for_promotion(&self) -> Result<(), PostgresError> {
        let prepare = |postgres: &Postgres| {
            if postgres.is_gate_open()?.is_none() {
                return Ok(());
            }
            postgres.set_gate(RestoreGate::Closed)?;
            postgres.hold_archiver(true)
        };
        self.postgres.blocking(prepare).await
    }

    /// Waits until the standby streams, or has replayed what the archive has, or the archive stalls.
    async fn drain(&self) -> Result<(), PostgresError> {
        let begun = clock::now();
        let mut replayed = None;
        let mut since = begun;
        let mut idle = 0;
        loop {
            let probe = self.session.probe().await?;
            let now = clock::now();
            if probe.replayed != replayed {
                replayed = probe.replayed;
                since = now;
                idle = 0;
            }
            let calls = self
                .postgres
                .blocking(|postgres| Ok(postgres.restore_calls()))
                .await?;
            idle = if calls.is_empty() { idle + 1 } else { 0 };
            if probe.is_streaming() || idle > 2 {
                return Ok(());
            }
            if now.since(since) > DRAIN_MS.0 || now.since(begun) > DRAIN_MS.1 {
                tracing::warn!(
                    "restore_command is too slow; promoting without the WAL that the archive may still have"
                );
                return Ok(());
            }
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }

    /// Whether the file in `dir` may be archived. A restore would take a damaged record for the end of the WAL, and succeed.
    async fn is_intact(&self, file: &WalFile, dir: PathBuf) -> Result<bool, PostgresError> {
        match file {
            WalFile::Segment(timeline, start) => self.postgres.wal().is_intact(dir, *timeline, *start).await,
            _ => Ok(true),
        }
    }

    /// Puts another member's file into pg_wal if it is intact; returns whether it is.
    async fn install(&self, file: &WalFile, name: &str, bytes: Vec<u8>) -> Result<bool, PostgresError> {
        // Beside the target, which may be on another file system than the data directory.
        let staging = self.postgres.wal().dir().join(STAGING);
        let fresh = staging.join(name);
        let target = self.postgres.wal().dir().join(name);
        let dir = staging.clone();
        let path = fresh.clone();
        let write = move |postgres: &Postgres| {
            files::remove_tree(&dir)?;
            files::make_dir_as_owner(&dir, 0o700)?;
            files::create(&path, bytes, postgres.owner())
        };
        self.postgres.blocking(write).await?;
        let is_intact = self.is_intact(file, staging.clone()).await?;
        let conclude = move |_: &Postgres| {
            if is_intact {
                files::rename(&fresh, &target)?;
            }
            files::remove_tree(&staging)
        };
        self.postgres.blocking(conclude).await?;
        Ok(is_intact)
    }

    /// Copies a file from the first standby that has it intact; returns whether one did.
    async fn copy_from_peer(&self, file: &WalFile, name: &str) -> Result<bool, PostgresError> {
        const READ: &str = "SELECT pg_catalog.pg_read_binary_file($1::text, 0, $2::bigint, true)";
        let path = format!("pg_wal/{name}");
        let size = self.server.segment;
        let end = match file {
            WalFile::Segment(_, at) => Lsn(at.0 + size),
            _ => Lsn(0),
        };
        for (peer, replayed) in &self.peers {
            if *replayed < end {
                continue;
            }
            let read = async {
                let live = connect_to_member(self.postgres.setup(), peer).await?;
                live.value::<Option<Vec<u8>>>("read a WAL file", READ, &[&path, &size.cast_signed()])
                    .await
            };
            match with_timeout("copying a WAL file", FETCH_TIMEOUT.1, read).await {
                Ok(Some(bytes)) if is_whole(file, &bytes, size) => {
                    if self.install(file, name, bytes).await? {
                        tracing::info!("copied {name} from {peer} for the WAL archive");
                        return Ok(true);
                    }
                    tracing::warn!("the WAL segment {name} of {peer} is damaged");
                }
                Ok(_) => {}
                Err(why) => tracing::warn!("could not copy {name} from {peer} for the WAL archive: {why}"),
            }
        }
        Ok(false)
    }

    /// Looks a file up in each repository. It is found only if all have it.
    async fn look_up_in_all(&mut self, file: &WalFile) -> Result<Lookup, PostgresError> {
        for command in self.repositories.clone() {
            match self.fetch(&command, file).await? {
                Lookup::Found => {}
                other => return Ok(other),
            }
        }
        Ok(Lookup::Found)
    }

    async fn fetch(&mut self, command: &str, file: &WalFile) -> Result<Lookup, PostgresError> {
        if self.hangs {
            return Ok(Lookup::TimedOut);
        }
        if command.is_empty() {
            return Ok(Lookup::NotFound);
        }
        let size = self.server.segment;
        let name = file.name(size);
        let scratch = self.postgres.data_dir().join(SCRATCH);
        let empty = |postgres: &Postgres| {
            let scratch = postgres.data_dir().join(SCRATCH);
            files::remove_tree(&scratch)?;
            files::make_dir_as_owner(&scratch, 0o700)
        };
        self.postgres.blocking(empty).await?;
        let path = format!("{SCRATCH}/RECOVERYXLOG");
        let call = self.postgres.run_restore_command(command, file, size, &path);
        let failure = call.await.err();
        self.hangs = matches!(failure, Some(Lookup::TimedOut));
        let conclude = move |postgres: &Postgres| {
            let fetched = scratch.join("RECOVERYXLOG");
            let found = failure.map_or_else(|| compare(&fetched, &postgres.wal().dir().join(name)), Ok);
            files::remove_tree(&scratch)?;
            found.map_err(PostgresError::file("compare the file", &fetched))
        };
        self.postgres.blocking(conclude).await
    }
}

impl Store for Archiver {
    type Error = PostgresError;

    async fn look_up(&mut self, file: &WalFile) -> Result<Lookup, PostgresError> {
        // A timeline's number is taken if any repository has it.
        let is_number = matches!(file, WalFile::History(timeline) if *timeline >= self.server.timeline);
        if self.repositories.is_empty() || is_number {
            self.fetch(&self.restore_command.clone(), file).await
        } else {
            self.look_up_in_all(file).await
        }
    }

    async fn enqueue(&mut self, file: &WalFile) -> Result<bool, PostgresError> {
        let name = file.name(self.server.segment);
        let path = self.postgres.wal().dir().join(&name);
        let is_ours = |timeline: Timeline| {
            timeline == self.server.timeline || self.server.ancestors.iter().any(|(of, _)| *of == timeline)
        };
        let is_skipped = matches!(file, WalFile::History(timeline) if !is_ours(*timeline));
        let is_local = move |postgres: &Postgres| {
            if is_skipped && !files::exists(&path) {
                files::create(&path, "", postgres.owner())?;
            }
            files::try_exists(&path)
        };
        let is_local = self.postgres.blocking(is_local).await?;
        let is_usable = is_local && self.is_intact(file, self.postgres.wal().dir()).await?;
        if is_local && !is_usable {
            tracing::warn!(
                "the WAL segment {name} is damaged and is not archived; looking for another member's copy"
            );
        }
        if !is_usable && !self.copy_from_peer(file, &name).await? {
            return Ok(false);
        }
        tracing::info!("queueing {name} for the WAL archive");
        let mark = move |postgres: &Postgres| {
            postgres.set_status(&name, ".done", ".ready")?;
            // A checkpoint may have removed it just before.
            files::try_exists(&postgres.wal().dir().join(&name))
        };
        self.postgres.blocking(mark).await
    }

    async fn dequeue(&mut self, file: &WalFile) -> Result<(), PostgresError> {
        if *file == WalFile::History(self.server.timeline)
            && self.look_up_in_all(file).await? == Lookup::NotFound
        {
            return Ok(());
        }
        let name = file.name(self.server.segment);
        let mark = move |postgres: &Postgres| postgres.set_status(&name, ".ready", ".done");
        self.postgres.blocking(mark).await
    }

    async fn hold(&mut self, on: bool) -> Result<(), PostgresError> {
        self.postgres
            .blocking(move |postgres| postgres.hold_archiver(on))
            .await
    }
}

impl Postgres {
    /// Has the operator's `command` write a file to `path`, which is relative to the data directory. The error is
    /// [`Lookup::NotFound`] or [`Lookup::TimedOut`].
    pub(super) async fn run_restore_command(
        &self,
        command: &str,
        file: &WalFile,
        segment: u64,
        path: &str,
    ) -> Result<(), Lookup> {
        // `%r` names the oldest possible segment, so that the command cleans up nothing.
        let name = file.name(segment);
        let oldest = "0".repeat(24);
        let line = expand(command, &[("%p", path), ("%f", &name), ("%r", &oldest)]);
        let script = r#"cd "$1" && eval "$2" >/dev/null 2>&1"#;
        let args = ["-c", script, "restore", &self.data_dir().to_string_lossy(), &line].map(str::to_owned);
        let timeout = match file {
            WalFile::History(_) => FETCH_TIMEOUT.0,
            _ => FETCH_TIMEOUT.1,
        };
        let env = NO_PREFETCH.map(|(name, value)| (name, value.into()));
        match tokio::time::timeout(timeout, self.run_command("sh", &args, &env, 2 * timeout)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Lookup::NotFound),
            Err(_) => Err(Lookup::TimedOut),
        }
    }

    fn status_dir(&self) -> PathBuf {
        self.wal().dir().join("archive_status")
    }

    fn hold_archiver(&self, on: bool) -> Result<(), PostgresError> {
        let hold = self.status_dir().join(HOLD);
        if on {
            return files::make_dir_as_owner(&hold, 0o700);
        }
        if files::try_exists(&hold)? {
            files::remove_tree(&hold)?;
            self.wake_archiver();
        }
        Ok(())
    }

    pub(super) fn set_status(&self, name: &str, old: &str, new: &str) -> Result<(), PostgresError> {
        let [old, new] = [old, new].map(|suffix| self.status_dir().join(format!("{name}{suffix}")));
        if files::exists(&old) {
            files::rename(&old, &new)?;
        } else if !files::exists(&new) {
            files::create(&new, "", self.owner())?;
        }
        self.wake_archiver();
        Ok(())
    }

    /// Otherwise the archiver checks its queue only once a minute.
    fn wake_archiver(&self) {
        for pid in self.server_processes(Kind::Archiver).into_keys() {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(pid), Signal::SIGUSR1);
        }
    }

    /// The free space on the volume of the WAL; blocking.
    pub fn free_wal_bytes(&self) -> Result<u64, PostgresError> {
        let dir = self.wal().dir();
        let stat = nix::sys::statvfs::statvfs(&dir);
        let stat =
            stat.map_err(|why| PostgresError::file("determine the free disk space", &dir)(why.into()))?;
        Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
    }

    /// Adds the state of the files in pg_wal; blocking.
    fn read_queue(&self, mut server: Server) -> Result<Server, PostgresError> {
        let wal = self.wal().dir();
        let status = self.status_dir();
        let list = |dir: &Path| {
            let gone = || PostgresError::file("list the directory", dir)(io::ErrorKind::NotFound.into());
            files::names(dir)?.ok_or_else(gone)
        };
        let marks: BTreeSet<String> = list(&status)?.into_iter().collect();
        let ready = marks
            .iter()
            .filter(|name| *name != HOLD)
            .filter_map(|name| name.strip_suffix(".ready"));
        server.queue = ready
            .filter_map(|name| WalFile::parse(name, server.segment))
            .collect();
        server.is_held = marks.contains(HOLD);
        server.ancestors = self.wal().ancestors(server.timeline)?;
        server.oldest = server.floor(server.position);
        for name in list(&wal)? {
            let Some(file) = WalFile::parse(&name, server.segment) else {
                continue;
            };
            let is_own = file.timeline() == server.timeline;
            let is_complete = match file {
                WalFile::Segment(_, at) => {
                    server.oldest = server.oldest.min(at);
                    at < server.floor(server.position)
                }
                WalFile::History(_) => true,
                WalFile::Other(..) => {
                    if is_own && name.ends_with(".backup") {
                        let label = files::read(&wal.join(&name))?;
                        server.has_backup |= label.is_some_and(|text| !text.contains(CLONE_LABEL));
                    }
                    false
                }
            };
            // In the order in which the archiver and a checkpoint rename and remove them.
            let names = [".ready", ".done"].map(|suffix| format!("{name}{suffix}"));
            let is_marked = || {
                names
                    .iter()
                    .any(|mark| marks.contains(mark) || files::exists(&status.join(mark)))
            };
            if is_own && is_complete && !is_marked() && files::exists(&wal.join(&name)) {
                server.unmarked.push(file);
            }
        }
        Ok(server)
    }
}

/// Whether these bytes are the file, and not a recycled segment that waits under its name.
pub(super) fn is_whole(file: &WalFile, bytes: &[u8], segment: u64) -> bool {
    match file {
        // `xlp_pageaddr` of the first page.
        WalFile::Segment(_, at) => {
            bytes.len() as u64 == segment && bytes.get(8..16) == Some(&at.0.to_ne_bytes()[..])
        }
        _ => !bytes.is_empty(),
    }
}

/// Compares a fetched file with the local one; blocking.
fn compare(fetched: &Path, local: &Path) -> io::Result<Lookup> {
    let open = |path: &Path| {
        let _as_owner = files::as_owner();
        match std::fs::File::open(path) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
            file => file.map(Some),
        }
    };
    let (mut theirs, mut ours) = match (open(fetched)?, open(local)?) {
        (None, _) => return Ok(Lookup::NotFound),
        (Some(_), None) => return Ok(Lookup::Found),
        (Some(theirs), Some(ours)) => (theirs, ours),
    };
    let chunk = |file: &mut std::fs::File| {
        let mut bytes = Vec::new();
        file.take(1 << 20).read_to_end(&mut bytes).map(|_| bytes)
    };
    loop {
        let theirs = chunk(&mut theirs)?;
        let ours = chunk(&mut ours)?;
        match (theirs == ours, ours.starts_with(&theirs)) {
            (true, _) if ours.is_empty() => return Ok(Lookup::Found),
            (true, _) => {}
            (false, true) => return Ok(Lookup::Truncated),
            (false, false) => return Ok(Lookup::Different),
        }
    }
}

/// Replaces the placeholders and `%%` in an `archive_command` or a `restore_command`.
pub(super) fn expand(command: &str, placeholders: &[(&str, &str)]) -> String {
    let replace = |part: String, (name, value): &(&str, &str)| part.replace(name, value);
    let expand = |part: &str| placeholders.iter().fold(part.to_owned(), replace);
    command.split("%%").map(expand).collect::<Vec<_>>().join("%")
}
