//! The server's main process: how it is started, and whether it runs.

use crate::files::is_same_path;
use crate::{Postgres, PostgresError, StartSpec, files};
use matriarch_base::proc::Process;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The fields of postmaster.pid that are needed here. The file lists process id, data directory, start time, port, socket
/// directory, listen address, ...
struct PidFile {
    pid: i32,
    data_dir: PathBuf,
    port: u16,
}

impl PidFile {
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines().map(str::trim);
        let pid = lines.next()?.parse().ok().filter(|pid| *pid > 0)?;
        let data_dir = lines.next()?.into();
        let port = lines.nth(1)?.parse().ok()?;
        Some(Self { pid, data_dir, port })
    }
}

/// The postmaster of the data directory. The guard starts, signals and watches it.
#[derive(Clone)]
pub struct Postmaster {
    pub(crate) postgres: Postgres,
}

impl Postmaster {
    /// The command with which the guard starts the server as a standby; a primary also needs its `epoch`.
    pub fn start_spec(&self, command_line: &[(String, String)]) -> StartSpec {
        let dir = self.postgres.data_dir().display();
        let mut args = vec![
            "-D".to_owned(),
            dir.to_string(),
            format!("--config-file={}", self.postgres.setup().main_conf().display()),
        ];
        if self.postgres.setup().has_separate_config_dir() {
            // The operator's file may set another `data_directory`.
            args.push(format!("--data-directory={dir}"));
        }
        args.extend(
            command_line
                .iter()
                .map(|(name, value)| format!("--{name}={value}")),
        );
        StartSpec {
            program: self.postgres.binaries().path("postgres"),
            args,
            env: Vec::new(),
            data_dir: self.postgres.data_dir().to_owned(),
            user: self.postgres.owner().map(|owner| (owner.uid, owner.gid)),
            epoch: None,
        }
    }

    /// The process id of the postmaster that runs in the data directory, if it can be adopted without a restart.
    ///
    /// # Errors
    /// Why it cannot be adopted, with a hint.
    pub fn adoptable(&self) -> Result<i32, PostgresError> {
        let dir = self.postgres.data_dir();
        let refused = |why: String| {
            PostgresError::Misconfigured(format!(
                "postgresql.data_dir: a PostgreSQL server not started by Matriarch is running in {}, {why}",
                dir.display()
            ))
        };
        let text = files::read(&dir.join("postmaster.pid"))?.unwrap_or_default();
        let Some(found) = PidFile::parse(&text) else {
            return Err(refused(
                "and its postmaster.pid is invalid. Hint: stop it first".to_owned(),
            ));
        };
        if !is_same_path(&found.data_dir, dir) {
            let other = found.data_dir.display();
            return Err(refused(format!(
                "but its data directory is {other}. Hint: stop it first, or specify that directory"
            )));
        }
        let theirs = found.port;
        let ours = self.postgres.setup().port;
        if theirs != ours {
            return Err(refused(format!(
                "but it listens on port {theirs} and postgresql.listen specifies port {ours}. Hint: \
                 correct postgresql.listen, or stop the server first"
            )));
        }
        self.postgres.conf().check_place()?;
        Ok(found.pid)
    }

    /// The process in postmaster.pid, if it exists and has the data directory as its working directory.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn running(&self) -> Result<Option<i32>, PostgresError> {
        let pid = files::read(&self.postgres.data_dir().join("postmaster.pid"))?;
        let Some(pid) = pid.and_then(|text| text.lines().next()?.trim().parse::<i32>().ok()) else {
            return Ok(None);
        };
        let place = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
        let cwd = place(&Process::of(pid).cwd_link());
        Ok((cwd.is_some() && cwd == place(self.postgres.data_dir())).then_some(pid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_file_names_the_process_and_the_port() {
        let text = "4711\n/var/lib/postgresql/15/main\n1780000000\n5433\n/var/run/postgresql\nlocalhost\n  1 2\nready   \n";
        let found = PidFile::parse(text).unwrap();
        assert_eq!((found.pid, found.port), (4711, 5433));
        assert_eq!(found.data_dir, Path::new("/var/lib/postgresql/15/main"));
        // A single-user server writes a negative number.
        assert!(PidFile::parse(&text.replace("4711", "-4711")).is_none());
        assert!(PidFile::parse("").is_none());
    }
}
