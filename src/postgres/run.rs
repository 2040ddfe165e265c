//! Runs PostgreSQL's binaries: as the right user, with a deadline, keeping the last lines of their standard error.

use super::files::Owner;
use super::{PostgresError, Setup, Version, binaries, sys};
use crate::server::processes::working_in;
use crate::stall;
use matriarch_base::clock;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;

/// How many lines of standard error an error message shows.
const LAST_LINES: usize = 6;
/// How many bytes of such a line are kept. A server quotes whole statements and rows.
const MAX_ERROR_LINE: u64 = 16 << 10;

/// A program to run, with its arguments.
pub(super) struct Program {
    name: &'static str,
    args: Vec<OsString>,
    env: Vec<(&'static str, OsString)>,
    locale: bool,
    is_background: bool,
    stdin: Option<File>,
    /// Its working directory.
    dir: PathBuf,
    deadline: Duration,
    /// Whether the deadline counts from its last progress instead of from its start.
    is_long: bool,
    /// The data directories of the servers whose work counts as its progress.
    servers: Vec<PathBuf>,
    /// While this is set, no progress is expected.
    may_idle: Arc<AtomicBool>,
}

impl Program {
    /// A PostgreSQL program with a deadline for its whole run.
    pub(super) fn new(name: &'static str, deadline: Duration) -> Self {
        Self {
            name,
            args: Vec::new(),
            env: Vec::new(),
            locale: false,
            is_background: false,
            stdin: None,
            dir: PathBuf::from("/"),
            deadline,
            is_long: false,
            servers: Vec::new(),
            may_idle: Arc::default(),
        }
    }

    /// A program whose duration depends on the data. It runs for as long as it makes progress; see [`stall`].
    pub(super) fn long(name: &'static str) -> Self {
        Self {
            is_long: true,
            ..Self::new(name, stall::LIMIT)
        }
    }

    /// Lets a long program be idle for this much longer.
    pub(super) fn waiting_up_to(mut self, wait: Duration) -> Self {
        self.deadline += wait;
        self
    }

    /// Counts the work of the server in this directory as its own.
    pub(super) fn working_through(mut self, data_dir: &Path) -> Self {
        self.servers.extend(data_dir.canonicalize());
        self
    }

    /// Lets a long program be idle while this flag is set.
    pub(super) fn idle_while(mut self, flag: Arc<AtomicBool>) -> Self {
        self.may_idle = flag;
        self
    }

    /// Adds an argument.
    pub(super) fn arg(mut self, arg: impl Into<OsString>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Adds arguments.
    pub(super) fn args(mut self, args: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets an environment variable.
    pub(super) fn env(mut self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.env.push((name, value.into()));
        self
    }

    /// Sets its standard input; the default is empty.
    pub(super) fn stdin(mut self, file: File) -> Self {
        self.stdin = Some(file);
        self
    }

    /// Sets its working directory; the default is the root directory.
    pub(super) fn within(mut self, dir: &Path) -> Self {
        self.dir = dir.to_owned();
        self
    }

    /// Keeps the daemon's locale, which becomes that of a new database cluster.
    pub(super) fn keep_locale(mut self) -> Self {
        self.locale = true;
        self
    }

    /// Gives it the lowest priority for the CPU, the disk and memory.
    pub(super) fn in_background(mut self) -> Self {
        self.is_background = true;
        self
    }

    /// Returns when the process `pid`, which runs it, has exceeded its deadline.
    async fn expired(&self, pid: Option<u32>) {
        let pid = match pid {
            Some(pid) if self.is_long => pid.cast_signed(),
            _ => return tokio::time::sleep(self.deadline).await,
        };
        let measure = || {
            let servers = self.servers.iter().flat_map(|dir| working_in(dir));
            let is_due = !self.may_idle.load(Ordering::Relaxed);
            is_due.then(|| servers.chain([pid]).map(stall::work_done).sum())
        };
        stall::detected(self.deadline, measure).await;
    }

    /// The error of a program that has exceeded its deadline.
    fn late(&self) -> PostgresError {
        let seconds = self.deadline.as_secs();
        if self.is_long {
            return Self::failed(self.name, format!("no progress for {seconds} s"));
        }
        PostgresError::Late {
            what: self.name.to_owned(),
            seconds,
        }
    }

    /// The error of a failed program.
    pub(super) fn failed(name: &'static str, why: impl Into<String>) -> PostgresError {
        PostgresError::Program {
            program: name,
            why: why.into(),
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The result of a program that has exited.
pub(super) struct Outcome {
    pub(super) success: bool,
    /// The last lines of its standard error, or its exit status; both if a signal ended it.
    pub(super) last_lines: String,
    /// Whether a signal ended it.
    killed: bool,
}

impl Outcome {
    /// Whether it failed for a reason unrelated to its input: it was killed, or a system call failed. A server has the same
    /// exit status for that and for damaged data, so its message is the only evidence.
    pub(super) fn was_interrupted(&self) -> bool {
        const SYSTEM_ERRORS: [&str; 7] = [
            "Input/output error",
            "I/O error",
            "Permission denied",
            "Too many open files",
            "Stale file handle",
            "out of memory",
            "error while loading shared libraries",
        ];
        self.killed || (!self.success && SYSTEM_ERRORS.iter().any(|error| self.last_lines.contains(error)))
    }
}

/// PostgreSQL's binaries, and the user that they run as.
#[derive(Clone)]
pub(super) struct Binaries {
    /// Their directory.
    pub(super) dir: PathBuf,
    /// File names of binaries that are not called as PostgreSQL calls them.
    pub(super) names: BTreeMap<String, String>,
    /// Their version.
    pub(super) version: Version,
    /// The owner of the data directory, as whom they run; `None` if that is the daemon's own user.
    pub(super) owner: Option<Owner>,
}

impl Binaries {
    /// Finds the binaries and checks their version and the owner of the data directory.
    pub(super) fn find(setup: &Setup) -> Result<Self, PostgresError> {
        let configured = binaries::locate(setup.bin_dir.as_deref(), &setup.bin_names)?;
        let owner = binaries::owner(&setup.data_dir)?;
        // Before the first file of the data directory is read.
        super::files::set_owner(owner);
        let (dir, version) = binaries::fitting(configured, &setup.data_dir, &setup.bin_names);
        Ok(Self {
            dir,
            names: setup.bin_names.clone(),
            version,
            owner,
        })
    }

    /// The same binaries under the file names of other settings.
    pub(super) fn renewed(&self, setup: &Setup) -> Self {
        let names = setup.bin_names.clone();
        let (dir, version) =
            binaries::fitting((self.dir.clone(), self.version.clone()), &setup.data_dir, &names);
        Self {
            dir,
            names,
            version,
            owner: self.owner,
        }
    }

    /// The path of a program.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        binaries::program_path(&self.dir, &self.names, name)
    }

    /// The command that runs a program as the owner, with pipes for its output.
    fn command(&self, program: &mut Program) -> std::process::Command {
        use std::os::unix::process::CommandExt;
        // Most variables are dropped: the daemon's `PG*` variables must not redirect a program.
        let kept = |name: &str| {
            matches!(name, "PATH" | "TMPDIR" | "TZ")
                || (program.locale && (name.starts_with("LC_") || name == "LANG"))
        };
        let mut command = std::process::Command::new(self.path(program.name));
        command
            .args(&program.args)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(kept)))
            .envs((!program.locale).then_some(("LC_ALL", "C")))
            .envs(program.env.clone())
            .current_dir(&program.dir)
            .stdin(program.stdin.take().map_or_else(Stdio::null, Stdio::from))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if let Some(owner) = self.owner {
            command.uid(owner.uid).gid(owner.gid);
        }
        command
    }

    /// Runs a program that prints little, and returns its output; blocking.
    pub(super) fn output(&self, mut program: Program) -> Result<String, PostgresError> {
        let path = self.path(program.name);
        let mut command = self.command(&mut program);
        let mut child = command
            .spawn()
            .map_err(PostgresError::file("run the program", &path))?;
        let deadline = clock::now().plus(millis(program.deadline));
        // The output fits into the pipe, so the program ends without a reader.
        while child
            .try_wait()
            .map_err(PostgresError::file("wait for the program", &path))?
            .is_none()
        {
            if clock::now() > deadline {
                let _ = child.kill();
                let _ = child.wait();
                return Err(program.late());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let output = child
            .wait_with_output()
            .map_err(PostgresError::file("read the output of the program", &path))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let why = String::from_utf8_lossy(&output.stderr);
        Err(Program::failed(program.name, why.trim()))
    }

    /// Runs a program and passes each line of its output and standard error to the callbacks. A non-zero exit status is not
    /// an error here.
    pub(super) async fn watch(
        &self,
        mut program: Program,
        output: impl FnMut(&str) + Send,
        mut errors: impl FnMut(&str) + Send,
    ) -> Result<Outcome, PostgresError> {
        let path = self.path(program.name);
        let mut command = Command::from(self.command(&mut program));
        if program.is_background {
            sys::lower_priority(&mut command);
        }
        let (mut child, _group) =
            sys::ChildGroup::spawn(&mut command).map_err(PostgresError::file("run the program", &path))?;
        let out = child.stdout.take();
        let err = child.stderr.take();
        let mut last = VecDeque::with_capacity(LAST_LINES);
        let keep = |line: &str| {
            errors(line);
            if last.len() == LAST_LINES {
                last.pop_front();
            }
            last.push_back(line.trim().to_owned());
        };
        let pid = child.id();
        let work = async {
            tokio::join!(lines(out, u64::MAX, output), lines(err, MAX_ERROR_LINE, keep));
            child.wait().await
        };
        let status = tokio::select! {
            status = work => Some(status),
            () = program.expired(pid) => None,
        };
        match status {
            Some(Ok(status)) => {
                let killed = status.code().is_none();
                let last_lines = match reason(last.into()) {
                    Some(reason) if killed => format!("{status}, after this output: {reason}"),
                    Some(reason) => reason,
                    None => status.to_string(),
                };
                Ok(Outcome {
                    success: status.success(),
                    last_lines,
                    killed,
                })
            }
            Some(Err(why)) => Err(PostgresError::file("wait for the program", &path)(why)),
            None => {
                // A process that waits for a disk exits only when that responds.
                let _ = tokio::time::timeout(Duration::from_secs(5), child.kill()).await;
                Err(program.late())
            }
        }
    }

    /// Runs a program; a non-zero exit status is an error.
    pub(super) async fn run(&self, program: Program) -> Result<(), PostgresError> {
        let name = program.name;
        let finished = self.watch(program, |_| (), |_| ()).await?;
        if finished.success {
            Ok(())
        } else {
            Err(Program::failed(name, finished.last_lines))
        }
    }
}

/// The reason why a program failed, from its last lines. A program that runs a server also prints the server's log, which
/// would hide the reason.
fn reason(mut output: Vec<String>) -> Option<String> {
    let is_log = |line: &String| line.contains(" LOG:  ");
    if !output.iter().all(is_log) {
        output.retain(|line| !is_log(line));
    }
    (!output.is_empty()).then(|| output.join("; "))
}

/// Passes the first `limit` bytes of each line to `each`.
async fn lines(stream: Option<impl AsyncRead + Unpin>, limit: u64, mut each: impl FnMut(&str)) {
    let Some(stream) = stream else { return };
    let mut reader = BufReader::new(stream);
    let mut part = Vec::new();
    let mut begins_line = true;
    // A read error ends the output; the lines before it are kept.
    while let Ok(1..) = (&mut reader).take(limit).read_until(b'\n', &mut part).await {
        if begins_line {
            each(String::from_utf8_lossy(&part).trim_end());
        }
        begins_line = part.ends_with(b"\n");
        part.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Binaries whose `postgres` is this shell script.
    fn script(dir: &Path, text: &str) -> Binaries {
        let path = dir.join("postgres");
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        Binaries {
            dir: dir.to_owned(),
            names: BTreeMap::new(),
            version: Version {
                major: 15,
                num: 150_000,
                text: "15.0".to_owned(),
            },
            owner: None,
        }
    }

    #[tokio::test]
    async fn a_long_program_is_ended_for_a_stall_but_not_for_its_duration() {
        let dir = tempfile::tempdir().unwrap();
        let work = "(for i in $(seq 30); do head -c 2000000 /dev/zero >/dev/null; sleep 0.1; done); echo \
             worked; sleep 600";
        let program = Program {
            deadline: Duration::from_secs(2),
            ..Program::long("postgres")
        };
        let binaries = script(dir.path(), work);
        let mut output = String::new();
        let ended = binaries
            .watch(program, |line| output.push_str(line), |_| ())
            .await;
        let why = ended.map(drop).unwrap_err().to_string();
        assert_eq!(output, "worked");
        assert_eq!(why, "postgres failed: no progress for 2 s");
    }

    #[tokio::test]
    async fn a_server_that_waits_for_an_operator_has_not_stalled() {
        let dir = tempfile::tempdir().unwrap();
        let program = Program {
            deadline: Duration::from_millis(50),
            ..Program::long("postgres")
        };
        let waiting = program.idle_while(Arc::new(AtomicBool::new(true)));
        script(dir.path(), "sleep 1").run(waiting).await.unwrap();
    }

    #[tokio::test]
    async fn the_error_of_a_killed_program_names_the_signal() {
        let dir = tempfile::tempdir().unwrap();
        let binaries = script(dir.path(), "echo a warning >&2; kill -9 $$");
        let why = binaries.run(Program::long("postgres")).await.unwrap_err();
        assert_eq!(
            why.to_string(),
            "postgres failed: signal: 9 (SIGKILL), after this output: a warning"
        );
    }

    #[tokio::test]
    async fn the_rest_of_a_long_line_is_no_line_of_its_own() {
        let mut found = Vec::new();
        lines(Some(&b"abcdefghij\nabc\nx"[..]), 4, |line| {
            found.push(line.to_owned())
        })
        .await;
        assert_eq!(found, ["abcd", "abc", "x"]);
    }

    #[test]
    fn a_program_that_exceeds_its_timeout_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let binaries = script(dir.path(), "[ \"$1\" = -C ] && echo off && exit\nexec sleep 600");
        let asked = Program::new("postgres", Duration::from_secs(60)).arg("-C");
        assert_eq!(binaries.output(asked).unwrap(), "off\n");
        let late = binaries.output(Program::new("postgres", Duration::from_millis(50)));
        std::assert_matches!(late, Err(PostgresError::Late { .. }));
    }

    #[test]
    fn log_level_lines_are_used_as_the_reason_only_if_there_is_no_error() {
        let log = "2026-11-21 14:00:00.000 UTC [1] LOG:  redo starts at 0/3000028";
        let fatal = "2026-11-21 14:00:00.001 UTC [1] FATAL:  could not open file";
        let error = "pg_rewind: error: postgres single-user mode in target cluster failed";
        let of = |lines: &[&str]| reason(lines.iter().map(|line| (*line).to_owned()).collect());
        assert_eq!(of(&[log, fatal, log, error]), Some(format!("{fatal}; {error}")));
        assert_eq!(of(&[log]), Some(log.to_owned()));
        assert_eq!(of(&[]), None);
    }
}
