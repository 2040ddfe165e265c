//! Finds the reason why a server does not start, in its own log messages.
//!
//! The server writes them to its standard error, which is the daemon's: a journal or a pipe that cannot be read back. So
//! after a failed start, the next attempt writes to a file, whose lines are forwarded to the daemon's standard error. A file
//! does not block its writer and outlives its reader; what was forwarded is punched out of it, so it uses no space however
//! long the server runs. A shell opens the file and then executes the server, which keeps the process id.
//!
//! With PostgreSQL's logging collector, the last messages may be in its files instead, in any of its three formats.

use super::log_line::{self, LogLine};
use crate::{Postmaster, SkippedChange, StartSpec, files};
use matriarch_base::clock;
use matriarch_base::proc::Process;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::unistd::{Gid, Uid, Whence, chown, lseek};
use std::collections::{BTreeSet, VecDeque};
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const SHELL: &str = "/bin/sh";
/// If the file cannot be written, the server starts without it.
const SCRIPT: &str = r#"if true 2>>"$0"; then exec "$@" 2>>"$0"; fi; exec "$@""#;
/// How many of the last lines are searched for the reason.
const LAST_LINES: usize = 40;
/// How many bytes at the end of the collector's file are read.
const TAIL: u64 = 64 * 1024;
/// Parts of messages that every start prints, or that clients get who connect too early.
const IRRELEVANT: [&str; 9] = [
    "starting PostgreSQL",
    "listening on",
    "database system",
    "log output",
    "aborting startup",
    "startup process",
    "redo ",
    "shutting down",
    "terminating ",
];

/// The file to which a server writes its standard error.
#[derive(Debug)]
pub struct StartLog {
    path: PathBuf,
    file: File,
    last: VecDeque<String>,
    /// The beginning of a line that is not complete yet.
    partial_line: Vec<u8>,
    /// The changes that the replication of an upgrade has skipped.
    pub skipped: BTreeSet<SkippedChange>,
}

impl Postmaster {
    /// The reason why the last start failed, from `log` and from the files of PostgreSQL's logging collector; blocking.
    pub fn why_not_started(&self, log: &StartLog) -> Option<String> {
        reason(log.last.iter().map(String::as_str)).or_else(|| {
            let text = self.collector_tail().ok()?;
            let begins = text.rfind("starting PostgreSQL").unwrap_or_default();
            reason(text.get(begins..)?.lines())
        })
    }

    /// The end of the current file of the logging collector.
    fn collector_tail(&self) -> io::Result<String> {
        // A superuser of the database can name any file there.
        let _as_owner = files::as_owner();
        let named = std::fs::read_to_string(self.postgres.data_dir().join("current_logfiles"))?;
        let files = || named.lines().filter_map(|line| line.split_once(' '));
        let plain = files().find(|(format, _)| *format == "stderr");
        let Some((_, path)) = plain.or_else(|| files().next()) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let mut file = File::open(self.postgres.data_dir().join(path))?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL)))?;
        let mut bytes = Vec::new();
        file.take(TAIL).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl StartLog {
    /// Redirects the server's standard error to a file; returns `None` and the unchanged command if that is not possible.
    pub fn redirect(spec: StartSpec) -> (StartSpec, Option<Self>) {
        let name = format!("matriarch-postgres-{}-{}", std::process::id(), clock::boot_ns());
        let path = std::env::temp_dir().join(name);
        let made = Path::new(SHELL)
            .exists()
            .then(|| Self::make(path.clone(), spec.user));
        let Some(Ok(log)) = made else {
            return (spec, None);
        };
        let shell_args = ["-c", SCRIPT, &path.display().to_string()].map(str::to_owned);
        let program = spec.program.display().to_string();
        let spec = StartSpec {
            program: SHELL.into(),
            args: shell_args.into_iter().chain([program]).chain(spec.args).collect(),
            ..spec
        };
        (spec, Some(log))
    }

    fn make(path: PathBuf, user: Option<(u32, u32)>) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        if let Some((uid, gid)) = user {
            chown(&path, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        }
        Ok(Self::of(path, file))
    }

    fn of(path: PathBuf, file: File) -> Self {
        Self {
            path,
            file,
            last: VecDeque::new(),
            partial_line: Vec::new(),
            skipped: BTreeSet::new(),
        }
    }

    /// The file of a running server whose standard error an earlier run of the daemon redirected.
    pub fn found(postmaster: i32) -> Option<Self> {
        let handle = Process::of(postmaster).stderr_link();
        let path = std::fs::read_link(&handle).ok()?;
        let is_ours = path.file_name()?.to_str()?.starts_with("matriarch-postgres-");
        // The file may have no name any more.
        let open = || OpenOptions::new().read(true).write(true).open(handle);
        let file = is_ours.then(open)?.ok()?;
        let mut log = Self::of(path, file);
        // What was forwarded already is a hole.
        let end = log.file.metadata().ok()?.len();
        let data = lseek(&log.file, 0, Whence::SeekData).ok();
        let begins = data.and_then(|at| u64::try_from(at).ok()).unwrap_or(end);
        log.file.seek(SeekFrom::Start(begins)).ok()?;
        Some(log)
    }

    /// The last lines that were forwarded.
    pub fn last_lines(&self) -> Vec<String> {
        self.last.iter().cloned().collect()
    }

    /// Forwards new lines to the daemon's standard error; blocking.
    pub fn pass_on(&mut self) {
        let mut bytes = Vec::new();
        if self.file.read_to_end(&mut bytes).is_err() || bytes.is_empty() {
            return;
        }
        // A hole that ends within a block is followed by zeros.
        bytes.retain(|byte| *byte != 0);
        // The server keeps the file open. Without a name, the file disappears with its last reader and writer, even if all
        // are killed.
        let _ = std::fs::remove_file(&self.path);
        if let Ok(read) = self.file.stream_position().map(i64::try_from)
            && let Ok(read) = read
        {
            let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            // On a file system without holes, the file keeps growing.
            let _ = fallocate(&self.file, hole, 0, read);
        }
        self.partial_line.extend(bytes);
        let end = self.partial_line.iter().rposition(|byte| *byte == b'\n');
        let complete: Vec<u8> = self.partial_line.drain(..end.map_or(0, |end| end + 1)).collect();
        let mut forwarded = Vec::new();
        for bytes in log_line::messages(&complete) {
            let message = String::from_utf8_lossy(bytes);
            match SkippedChange::parse(&message.replace("\n\t", "\n")) {
                Some(skipped) => drop(self.skipped.insert(skipped)),
                None if SkippedChange::is_by_product(&message) => continue,
                None => {}
            }
            forwarded.extend_from_slice(bytes);
            self.last
                .extend(message.lines().take(LAST_LINES).map(str::to_owned));
            self.last.drain(..self.last.len().saturating_sub(LAST_LINES));
        }
        let _ = io::stderr().lock().write_all(&forwarded);
    }
}

impl Drop for StartLog {
    fn drop(&mut self) {
        // The server has exited, or a later run of the daemon finds the file through the server's open descriptor.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The last fatal error, with the message right before it.
fn reason<'a>(lines: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut before = None;
    let mut found = None;
    for (severity, message) in lines.filter_map(message) {
        if IRRELEVANT.iter().any(|part| message.contains(part)) {
            before = None;
            continue;
        }
        // PostgreSQL quotes a command that has failed, such as `recovery_end_command`.
        let message = match message.split_once("command \"") {
            Some((start, rest)) => format!("{start}command{}", rest.rsplit_once('"').unwrap_or_default().1),
            None => message,
        };
        if matches!(severity, "FATAL" | "PANIC") {
            found = Some(match before.take() {
                Some(before) => format!("{before}; {message}"),
                None => message,
            });
        } else {
            before = Some(message);
        }
    }
    found
}

/// Parses severity and message of a log line: plain text with any prefix, CSV or JSON.
fn message(line: &str) -> Option<(&'static str, String)> {
    const SEVERITIES: [&str; 5] = ["PANIC", "FATAL", "ERROR", "WARNING", "LOG"];
    if line.starts_with('{') {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        let text = line.get("error_severity")?.as_str()?;
        let severity = SEVERITIES.into_iter().find(|severity| *severity == text)?;
        return Some((severity, line.get("message")?.as_str()?.to_owned()));
    }
    if let Some(line) = LogLine::parse(line) {
        let severity = SEVERITIES.into_iter().find(|severity| *severity == line.label)?;
        return Some((severity, line.text.trim().to_owned()));
    }
    SEVERITIES.into_iter().find_map(|severity| {
        // In CSV, the message follows the SQLSTATE, in quotes that are doubled inside.
        let (_, rest) = line.split_once(&format!(",{severity},"))?;
        let (_, quoted) = rest.split_once(",\"")?;
        let text = quoted.replace("\"\"", "\u{1}");
        let text = text.split('"').next().unwrap_or_default();
        Some((severity, text.replace('\u{1}', "\"")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_daemon_forwards_only_the_new_lines() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = StartLog::make(dir.path().join("matriarch-postgres-1"), None).unwrap();
        let mut output = OpenOptions::new().append(true).open(&log.path).unwrap();
        let mut server = std::process::Command::new("sleep");
        let mut server = server
            .arg("60")
            .stderr(output.try_clone().unwrap())
            .spawn()
            .unwrap();
        writeln!(output, "old").unwrap();
        log.pass_on();
        writeln!(output, "new").unwrap();
        let found = StartLog::found(server.id().try_into().unwrap());
        server.kill().unwrap();
        server.wait().unwrap();
        let mut log = found.unwrap();
        log.pass_on();
        assert_eq!(log.last_lines(), ["new"]);
    }

    #[test]
    fn a_skipped_change_is_found_in_a_message_of_several_lines() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = StartLog::make(dir.path().join("log"), None).unwrap();
        let message = "1.000 [7] 00000 logical replication worker DEBUG:  logical replication did not find row to be \
                       updated in replication target relation \"a\n\tb\"\n";
        std::fs::write(&log.path, message).unwrap();
        log.pass_on();
        assert_eq!(Vec::from_iter(log.skipped.iter().map(|it| &it.table)), ["a\nb"]);
    }

    #[test]
    fn the_reason_is_the_last_error_with_what_led_to_it() {
        for (text, expected) in [
            (
                "2026-12-18 16:29:07.521 UTC [1] LOG:  starting PostgreSQL 15.18\n\
                 2026-12-18 16:29:07.521 UTC [1] LOG:  invalid connection type \"no\"\n\
                 2026-12-18 16:29:07.521 UTC [1] CONTEXT:  line 1 of configuration file\n\
                 2026-12-18 16:29:07.521 UTC [1] FATAL:  could not load /x/pg_hba.conf\n\
                 2026-12-18 16:29:07.522 UTC [1] LOG:  database system is shut down",
                Some("invalid connection type \"no\"; could not load /x/pg_hba.conf"),
            ),
            (
                "PANIC:  could not locate a valid checkpoint record\n\
                 LOG:  startup process (PID 7) was terminated by signal 6: Aborted\n\
                 LOG:  aborting startup due to startup process failure",
                Some("could not locate a valid checkpoint record"),
            ),
            (
                "2026-12-18 16:29:07 UTC,,,7,,x,1,,,0,FATAL,58P01,\"could not access file \"\"nosuch\"\": No such file\",,,",
                Some("could not access file \"nosuch\": No such file"),
            ),
            (
                r#"{"timestamp":"x","error_severity":"FATAL","message":"could not map memory"}"#,
                Some("could not map memory"),
            ),
            ("FATAL:  the database system is starting up", None),
            ("LOG:  starting PostgreSQL 15.18", None),
        ] {
            assert_eq!(reason(text.lines()).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_failed_command_is_not_quoted() {
        let found = reason(r#"FATAL:  recovery_end_command "x "hunter2"": command not found"#.lines());
        assert_eq!(found.unwrap(), "recovery_end_command: command not found");
    }
}
