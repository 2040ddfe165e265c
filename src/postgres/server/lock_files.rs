//! Handles lock files that would keep PostgreSQL from starting although no server runs in the data directory: those of a dead
//! postmaster that has not been reaped, empty ones after a power failure, those that a base backup copied from its source, and
//! those whose process id has been reused.

use crate::{PostgresError, Postmaster, files};
use matriarch_base::proc::Process;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The process that adopts the orphans of a killed node reaps them within this time, or never.
const REAPED_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The socket directories of PostgreSQL's own builds and of distribution packages.
const DEFAULT_SOCKET_DIRS: &str = "/tmp,/var/run/postgresql";

/// Whether a name in a data directory is that of a lock file or a socket.
pub(crate) fn is_runtime_file(name: &str) -> bool {
    name == "postmaster.pid" || name.starts_with(".s.PGSQL.")
}

/// The process that a lock file names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    /// The file contains no process id.
    Invalid,
    /// It has exited. PostgreSQL replaces such a file by itself, after its own checks.
    Dead,
    /// It works in another directory.
    Unrelated,
    /// It works in the data directory, or that is unknown.
    Server,
}

impl Postmaster {
    /// Removes stale lock files; blocking. Call it only while no process runs in the data directory. `socket_dirs` is the value
    /// of `unix_socket_directories`, if known. Outside the data directory, a lock file of another server is left alone.
    pub fn remove_stale_locks(&self, socket_dirs: Option<&str>) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        let data_dir = self.postgres.data_dir();
        let has_data = self.postgres.data().has_control_file();
        let names = files::names(data_dir)?.unwrap_or_default();
        for name in names.iter().filter(|name| is_runtime_file(name)) {
            let path = data_dir.join(name);
            if !has_data {
                // initdb and pg_basebackup need an empty directory.
                files::remove_file(&path)?;
            } else if name == "postmaster.pid" || name.ends_with(".lock") {
                self.remove_if_stale(&path, true)?;
            }
        }
        let dirs = socket_dirs.unwrap_or(DEFAULT_SOCKET_DIRS).split(',');
        let dirs = dirs.map(|dir| PathBuf::from(dir.trim().trim_matches('"')));
        dirs.chain(setup.unix_socket_dir.clone())
            .map(|dir| data_dir.join(dir).join(format!(".s.PGSQL.{}.lock", setup.port)))
            .try_for_each(|path| self.remove_if_stale(&path, false))
    }

    fn remove_if_stale(&self, path: &Path, is_in_data_dir: bool) -> Result<(), PostgresError> {
        let Some(text) = files::read(path)? else {
            return Ok(());
        };
        // The second line is the data directory of the server that wrote the file.
        let names_us = |dir: &str| files::is_same_path(Path::new(dir), self.postgres.data_dir());
        let is_ours = is_in_data_dir || text.lines().nth(1).is_some_and(names_us);
        let holder = self.holder(&text);
        if holder == Holder::Invalid || (holder == Holder::Unrelated && is_ours) {
            files::remove_file(path)?;
            tracing::warn!("removed the stale lock file {}", path.display());
        }
        Ok(())
    }

    fn holder(&self, lock: &str) -> Holder {
        // A single-user server writes a negative number.
        let pid = lock
            .lines()
            .next()
            .and_then(|line| line.trim().parse::<i32>().ok());
        let Some(pid) = pid.map(i32::saturating_abs).filter(|pid| *pid > 0) else {
            return Holder::Invalid;
        };
        let id = |path: &Path| std::fs::metadata(path).map(|meta| (meta.dev(), meta.ino()));
        match (id(&Process::of(pid).cwd_link()), id(self.postgres.data_dir())) {
            (Err(why), _) if why.kind() == ErrorKind::NotFound => Holder::Dead,
            (Ok(theirs), Ok(ours)) if theirs != ours => Holder::Unrelated,
            _ => Holder::Server,
        }
    }

    /// Waits until the process in postmaster.pid is reaped, if it is a zombie. When daemon, guard and postmaster are killed
    /// together, the daemon may restart before the process that adopted the postmaster has reaped it.
    pub async fn await_reaped(&self) {
        let Some(pid) = self.zombie() else { return };
        tracing::info!("waiting until the dead postmaster {pid} is reaped");
        let reaped = async {
            while self.zombie().is_some() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(REAPED_WITHIN, reaped).await.is_err() {
            // This happens in a container whose first process reaps no orphans. The postmaster is dead and the guard has
            // killed what it left behind, so its lock files are obsolete.
            tracing::warn!("no process has reaped the dead postmaster {pid}; removing its lock files");
            self.remove_lock_files(pid);
        }
    }

    /// Removes postmaster.pid and the lock file of the socket that it names, if they contain `pid`.
    fn remove_lock_files(&self, pid: i32) {
        let own = self.postgres.data_dir().join("postmaster.pid");
        let text = files::read(&own).ok().flatten().unwrap_or_default();
        // The fourth line is the port, the fifth the directory of the first socket.
        let mut place = text.lines().skip(3);
        let socket = place
            .next()
            .zip(place.next())
            .map(|(port, dir)| Path::new(dir.trim()).join(format!(".s.PGSQL.{}.lock", port.trim())));
        for file in [Some(own), socket].into_iter().flatten() {
            let text = files::read(&file).ok().flatten().unwrap_or_default();
            let names_it = text
                .lines()
                .next()
                .is_some_and(|line| line.trim() == pid.to_string());
            if let (true, Err(why)) = (names_it, files::remove_file(&file)) {
                tracing::warn!("{}: {why}", file.display());
            }
        }
    }

    /// The process in postmaster.pid, if it is a zombie or is about to become one.
    fn zombie(&self) -> Option<i32> {
        let text = files::read(&self.postgres.data_dir().join("postmaster.pid")).ok()??;
        let pid = text.lines().next()?.trim().parse().ok()?;
        let is_zombie = Process::of(pid).stat().ok()?.state == 'Z';
        (is_zombie || self.holder(&text) == Holder::Dead).then_some(pid)
    }
}
