//! Lists the tests, and runs one in a directory of its own.

use crate::Finished;
use crate::outcome::Outcome;
use crate::schedule::Group;
use matriarch_chaos::processes;
use serde_json::Value;
use std::fs::{File, Permissions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A test that runs for longer is killed, and has failed.
const DEADLINE: Duration = Duration::from_secs(900);
/// The free space with which a directory is preferred to `/var/tmp`, in bytes.
const MIN_FREE_BYTES: u64 = 8 << 30;

#[derive(Clone)]
pub(crate) struct Test {
    /// `program/module::test`.
    pub(crate) id: String,
    pub(crate) group: Group,
    name: String,
    program: PathBuf,
    /// The directory of its package, in which cargo would run it.
    package: PathBuf,
}

/// The tests that are not ignored, in the programs that these messages of cargo name.
pub(crate) fn list(messages: &str) -> io::Result<Vec<Test>> {
    let mut tests = Vec::new();
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line)?;
        let texts =
            ["/executable", "/target/name", "/manifest_path"].map(|path| message.pointer(path)?.as_str());
        let ([Some(program), Some(target), Some(manifest)], Some(Value::Bool(true))) =
            (texts, message.pointer("/profile/test"))
        else {
            continue;
        };
        let ignored = names(program, "--ignored")?;
        for name in names(program, "--include-ignored")?
            .into_iter()
            .filter(|name| !ignored.contains(name))
        {
            let id = format!("{target}/{name}");
            tests.push(Test {
                group: Group::of(&id),
                id,
                name,
                program: program.into(),
                package: Path::new(manifest).with_file_name(""),
            });
        }
    }
    Ok(tests)
}

fn names(program: &str, option: &str) -> io::Result<Vec<String>> {
    let output = Command::new(program).args(["--list", option]).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("{program} --list: {}", output.status)));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .map(str::to_owned)
        .collect())
}

impl Test {
    /// Where its directory is created. Memory is faster, but the tests that use namespaces mount their own `/dev/shm`.
    fn parent_dir(&self) -> PathBuf {
        use nix::sys::statvfs::{FsFlags, statvfs};
        let is_suitable = |dir: &&str| {
            statvfs(*dir).is_ok_and(|found| {
                found.blocks_available() * found.fragment_size() >= MIN_FREE_BYTES
                    && !found.flags().contains(FsFlags::ST_NOEXEC)
            })
        };
        let memory = ["cluster/", "guarantees/"]
            .iter()
            .any(|program| self.id.starts_with(program))
            .then_some("/dev/shm");
        let best = memory
            .into_iter()
            .chain(["/tmp"])
            .find(is_suitable)
            .unwrap_or("/var/tmp");
        std::env::var_os("TMPDIR").map_or(best.into(), PathBuf::from)
    }
}

/// A running test. Dropping it stops its processes and removes its files.
pub(crate) struct Job {
    pub(crate) test: Test,
    child: Child,
    started: Instant,
    output: File,
    dir: tempfile::TempDir,
}

impl Job {
    pub(crate) fn start(test: Test) -> io::Result<Self> {
        // The path of a Unix socket is limited to 107 bytes.
        let dir = tempfile::Builder::new()
            .prefix("m")
            .rand_bytes(4)
            .tempdir_in(test.parent_dir())?;
        std::fs::set_permissions(dir.path(), Permissions::from_mode(0o1777))?;
        let output = tempfile::tempfile()?;
        // The kernel divides CPU time equally among sessions, so a test with many processes does not starve the others.
        let child = Command::new("setsid")
            .arg(&test.program)
            .args(["--exact", &test.name, "--nocapture"])
            .current_dir(&test.package)
            .env("TMPDIR", dir.path())
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output.try_clone()?)
            .spawn()?;
        Ok(Self {
            test,
            child,
            started: Instant::now(),
            output,
            dir,
        })
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.started.elapsed() > DEADLINE || !matches!(self.child.try_wait(), Ok(None))
    }

    pub(crate) fn finish(mut self) -> io::Result<Finished> {
        self.child.kill()?;
        let status = self.child.wait()?;
        let mut bytes = Vec::new();
        self.output.rewind()?;
        self.output.read_to_end(&mut bytes)?;
        let output = format!("{}{status}\n", String::from_utf8_lossy(&bytes));
        let outcome = Outcome::of(&self.test.id, status.code(), &output);
        self.dir
            .disable_cleanup(outcome.is_failure() && std::env::var_os("MATRIARCH_KEEP").is_some());
        Ok(Finished {
            test: self.test.clone(),
            outcome,
            time: self.started.elapsed(),
            output,
        })
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.child.kill();
        if self
            .dir
            .path()
            .read_dir()
            .is_ok_and(|mut entries| entries.next().is_some())
        {
            processes::kill_all_of(self.dir.path());
            matriarch_postgres::free_memory_below(self.dir.path());
        }
    }
}
