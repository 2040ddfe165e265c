//! Tests a start with the state that the server keeps outside its relations: slots, origins, prepared transactions, the history of its
//! timeline, and the status of its newest transactions. A start fails if one of them is damaged, or needs more than the settings allow.
//!
//! ```text
//!  a copy of those files -> pg_resetwal -> postgres --single: the whole startup -> "no global/pg_filenode.map"
//! ```
//!
//! pg_resetwal makes the copy look cleanly stopped, so it needs no WAL. Single-user mode starts no other process, and opens no socket.

use super::start_check::{ALLOW_LOCAL, DEADLINE, StartCheck, Trial};
use crate::run::Program;
use crate::{InstanceKind, PostgresError, files};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The directories with the status of transactions. They can be large, so a file is copied only if it is the last, or the server misses it.
const STATUS_DIRS: [&str; 3] = ["pg_xact", "pg_multixact/offsets", "pg_multixact/members"];
/// The first file that a server opens after its startup.
const AFTER_STARTUP: &str = "global/pg_filenode.map";
/// The test has no such directory, and ends if it needs one: after an old prepared transaction, the server would write gigabytes there.
const LEFT_OUT: &str = "pg_subtrans";
/// A WAL position after every change of timeline, as the end of a segment's name.
const LATE_SEGMENT: &str = "F000000000000000";
/// The most bytes that are copied.
const MAX_BYTES: usize = 64 << 20;

/// A copy of the state, so that several tests see the same.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerState {
    /// By their paths in the data directory.
    files: BTreeMap<PathBuf, Vec<u8>>,
    bytes: usize,
    slots: Vec<PathBuf>,
    /// The newest timeline, as the beginning of a segment's name.
    timeline: Option<String>,
}

/// How a test has ended.
#[derive(Debug, PartialEq, Eq)]
enum Ending {
    Started,
    /// With the reason, and the file of [`STATUS_DIRS`] that it names.
    Failed(String, Option<String>),
    Unknown,
}

impl ServerState {
    /// Reads it from a data directory whose server may be running; blocking. `None` for a base backup, whose files agree only after recovery.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>, PostgresError> {
        if files::exists(&dir.join("backup_label")) {
            return Ok(None);
        }
        let names = |name: &str| files::names(&dir.join(name)).map(Option::unwrap_or_default);
        let is_number = |name: &String| name.bytes().all(|byte| byte.is_ascii_hexdigit());
        let mut state = Self::default();
        // First, so that the other files are no older than its checkpoint.
        state.add(dir, "global/pg_control")?;
        state.add(dir, "pg_logical/replorigin_checkpoint")?;
        for name in names("pg_twophase")?.into_iter().filter(is_number) {
            state.add(dir, format!("pg_twophase/{name}"))?;
        }
        for slot in names("pg_replslot")? {
            let slot = Path::new("pg_replslot").join(slot);
            // It may have been dropped since the listing.
            let is_slot = || dir.join(&slot).is_dir();
            if is_slot() && (state.add(dir, slot.join("state"))? || is_slot()) {
                state.slots.push(slot);
            }
        }
        for status in STATUS_DIRS {
            if let Some(last) = names(status)?.into_iter().rfind(is_number) {
                state.add(dir, format!("{status}/{last}"))?;
            }
        }
        let wal = names("pg_wal")?.into_iter();
        let mut timelines = wal.filter_map(|name| Some(name.strip_suffix(".history")?.to_owned()));
        state.timeline = timelines.rfind(|name| name.len() == 8 && is_number(name));
        if let Some(timeline) = &state.timeline {
            state.add(dir, format!("pg_wal/{timeline}.history"))?;
        }
        Ok(Some(state))
    }

    /// Copies a file; returns whether it exists and is new here.
    fn add(&mut self, dir: &Path, name: impl Into<PathBuf>) -> Result<bool, PostgresError> {
        let name = name.into();
        let path = dir.join(&name);
        if self.bytes > MAX_BYTES {
            let why = io::Error::from(ErrorKind::QuotaExceeded);
            return Err(PostgresError::file("copy the file for a trial start", &path)(why));
        }
        let bytes = files::read_bytes(&path)?;
        self.bytes += bytes.as_ref().map_or(0, Vec::len);
        Ok(bytes.is_some_and(|bytes| self.files.insert(name, bytes).is_none()))
    }

    /// Adds it to the directory of a trial start; blocking.
    fn write(&self, dir: &Path) -> Result<(), PostgresError> {
        let _as_owner = files::as_owner();
        let write = || {
            std::fs::remove_dir(dir.join(LEFT_OUT))?;
            let wal = ["pg_wal/archive_status", "pg_wal/summaries"];
            let logical = ["pg_logical/mappings", "pg_logical/snapshots"];
            let dirs = wal.into_iter().chain(logical).map(Path::new);
            for name in dirs.chain(self.slots.iter().map(PathBuf::as_path)) {
                std::fs::create_dir_all(dir.join(name))?;
            }
            let mut all = self.files.iter();
            all.try_for_each(|(name, bytes)| std::fs::write(dir.join(name), bytes))
        };
        write().map_err(PostgresError::file("prepare a trial start in", dir))
    }
}

impl StartCheck {
    /// Why a server with this state and these parameters would not start.
    pub(super) async fn try_state(
        &self,
        state: &mut ServerState,
        parameters: &BTreeMap<String, String>,
    ) -> Result<Option<String>, PostgresError> {
        loop {
            let (why, missed) = match self.start_alone(state, parameters).await? {
                Some((why, Some(missed))) => (why, missed),
                other => return Ok(other.map(|(why, _)| why)),
            };
            let (mut more, dir) = (std::mem::take(state), self.postgres.data_dir().to_owned());
            let is_added;
            (is_added, *state) = files::run_blocking(move || Ok((more.add(&dir, missed)?, more))).await?;
            if !is_added {
                return Ok(Some(why));
            }
        }
    }

    /// One test; returns the contents of [`Ending::Failed`].
    async fn start_alone(
        &self,
        state: &ServerState,
        parameters: &BTreeMap<String, String>,
    ) -> Result<Option<(String, Option<String>)>, PostgresError> {
        let trial = Trial {
            parameters: parameters.clone(),
            hba: Some(vec![ALLOW_LOCAL.to_owned()]),
            ident: Some(Vec::new()),
            ..Trial::default()
        };
        let (place, tried) = self.make_place(&trial).await?;
        let untested =
            |why: String| PostgresError::file("test a start in", &place.dir)(io::Error::other(why));
        let (copy, dir) = (state.clone(), place.dir.clone());
        files::run_blocking(move || copy.write(&dir)).await?;
        let timeline = state.timeline.as_deref().unwrap_or("00000001");
        let reset = Program::new("pg_resetwal", DEADLINE)
            .args(["--force", "--wal-segsize=1"])
            .arg(format!("--next-wal-file={timeline}{LATE_SEGMENT}"))
            .arg(&place.dir);
        let binaries = self.postgres.binaries();
        binaries
            .run(reset)
            .await
            .map_err(|why| untested(why.to_string()))?;
        let program = Program::new("postgres", DEADLINE).arg("--single");
        let program = self.with_options(program, InstanceKind::StateCheck, &place, &tried, false);
        let program = program.args(["--fsync=off", "--wal_consistency_checking=", "template1"]);
        let mut stderr = Vec::new();
        let keep = |line: &str| stderr.push(line.to_owned());
        let outcome = binaries.watch(program, |_| (), keep).await?;
        match ending(&stderr) {
            Ending::Started => Ok(None),
            Ending::Failed(why, missed) => Ok(Some((why, missed))),
            Ending::Unknown => Err(untested(outcome.last_lines)),
        }
    }
}

/// Determines the result from the server's messages.
fn ending(stderr: &[String]) -> Ending {
    let fatal = |line: &String| {
        Some(
            line.strip_prefix("FATAL:  ")
                .or(line.strip_prefix("PANIC:  "))?
                .to_owned(),
        )
    };
    let mut lines = stderr.iter();
    let Some(mut why) = lines.find_map(fatal) else {
        return Ending::Unknown;
    };
    if let Some(detail) = lines.next().and_then(|line| line.strip_prefix("DETAIL:  ")) {
        why = format!("{why}: {}", detail.trim_end_matches('.'));
    }
    let mut quoted = why.split('"').skip(1).step_by(2);
    let ends_here = |name: &str| name == AFTER_STARTUP || name.starts_with(&format!("{LEFT_OUT}/"));
    if quoted.clone().any(ends_here) {
        return Ending::Started;
    }
    if why.contains("No space left on device") {
        return Ending::Unknown;
    }
    let is_status = |name: &&str| {
        name.rsplit_once('/')
            .is_some_and(|(dir, _)| STATUS_DIRS.contains(&dir))
    };
    let missed = quoted.find(is_status).map(str::to_owned);
    // The server quotes the line of a history file, whatever it contains.
    Ending::Failed(why.replace(char::is_control, " "), missed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_fatal_message_decides() {
        let ending = |text: &str| ending(&Vec::from_iter(text.lines().map(str::to_owned)));
        let status = "FATAL:  could not access status of transaction 9\nDETAIL:  Could not open file";
        for started in [
            "LOG:  x\nFATAL:  could not open file \"global/pg_filenode.map\": gone\nFATAL:  later",
            &format!("{status} \"pg_subtrans/0001\": gone."),
        ] {
            assert_eq!(ending(started), Ending::Started, "{started}");
        }
        let why = "could not access status of transaction 9: Could not open file \"pg_xact/0001\": gone";
        assert_eq!(
            ending(&format!("{status} \"pg_xact/0001\": gone.")),
            Ending::Failed(why.to_owned(), Some("pg_xact/0001".to_owned()))
        );
        let why = "checksum mismatch for \"pg_replslot/pg_subtrans/state\"";
        assert_eq!(
            ending(&format!("PANIC:  {why}")),
            Ending::Failed(why.to_owned(), None)
        );
        for unknown in ["", "PANIC:  could not write: No space left on device"] {
            assert_eq!(ending(unknown), Ending::Unknown);
        }
    }
}
