//! `matriarch run FILE`: the daemon.

use crate::cli::error::CliError;
use crate::daemon;
use crate::log::Logging;
use crate::node::PostgresOps;
use clap::Args;
use matriarch_core::config::{self, Config};
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Worker threads: one may wait for the disk while the other answers health checks.
const WORKERS: usize = 2;

/// Pause before the daemon restarts itself, in which its guard and proxy finish exiting.
const RESTART_PAUSE: Duration = Duration::from_millis(300);

/// Run this node's daemon until SIGTERM.
#[derive(Args, Debug)]
pub struct Run {
    /// Configuration file or directory; if omitted, only environment variables are used
    file: Option<PathBuf>,
    /// Run as a witness, ignoring the `postgresql` section
    #[arg(long, hide = true)]
    witness: bool,
}

impl Run {
    pub(crate) fn execute(self) -> Result<(), CliError> {
        let env: BTreeMap<String, String> = std::env::vars().collect();
        let path = self.file.unwrap_or_default();
        let mut loaded = config::load(&path, &env)?;
        if self.witness {
            loaded.config.postgresql = None;
        }
        if !loaded.exposures.is_empty() && !has_run(&loaded.config) {
            return Err(loaded.exposures.into());
        }
        let journal = Logging::start(&loaded.config.log).map_err(CliError::Journal)?;
        for exposure in &loaded.exposures {
            tracing::error!("{exposure}");
        }
        for warning in &loaded.warnings {
            tracing::warn!("{warning}");
        }
        for note in config::notes(&loaded.config) {
            tracing::info!("according to the node file, {note}");
        }
        // Abort on panic: a partly working daemon is worse than a dead one, whose guard ends PostgreSQL with the lease.
        let default_hook = std::panic::take_hook();
        let last = journal.clone();
        std::panic::set_hook(Box::new(move |panic| {
            tracing::error!("{panic}");
            default_hook(panic);
            last.flush();
            std::process::abort();
        }));
        let has_file = loaded.config.log.dir.is_some();
        let outcome = serve(loaded.config, &journal);
        if let (Err(why), true) = (&outcome, has_file) {
            tracing::error!("{why}");
        }
        journal.flush();
        outcome
    }
}

/// Whether a daemon has run this node before. It then starts with settings that only a later release refuses.
fn has_run(config: &Config) -> bool {
    let is_new = match std::fs::read_dir(&config.raft.data_dir) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")),
        Err(why) => why.kind() == std::io::ErrorKind::NotFound,
    };
    let has_data = |section| PostgresOps::check(config, section).is_ok_and(|it| it.data().has_marker());
    !is_new || config.postgresql.as_ref().is_some_and(has_data)
}

/// Raises this thread's priority as far as permitted. Child processes, PostgreSQL above all, start with the normal one.
fn raise_priority() {
    drop(matriarch_base::sys::hurry());
}

fn serve(config: Config, journal: &Logging) -> Result<(), CliError> {
    raise_priority();
    drop(matriarch_base::sys::favour_session());
    matriarch_base::sys::limit_fragmentation();
    let workers = Builder::new_multi_thread()
        .on_thread_start(raise_priority)
        .worker_threads(WORKERS)
        .enable_all()
        .build()
        .map_err(CliError::Runtime)?;
    let (speaker, _speaks) = urgent_runtime("speaker").map_err(CliError::Runtime)?;
    let (keeper, _keeps) = urgent_runtime("node").map_err(CliError::Runtime)?;
    let threads = daemon::Threads {
        speaker,
        keeper,
        real_time: matriarch_base::sys::permits_real_time(),
    };
    let daemon = daemon::run(config, journal.clone(), threads);
    // Spawned on a worker. Polled by this thread, it would cost two wake-ups per event: a worker's and this thread's.
    let outcome = workers.block_on(async { workers.spawn(daemon).await });
    workers.shutdown_background();
    let outcome = outcome.map_err(|broken| CliError::Runtime(broken.into()))?;
    if matches!(outcome, Err(daemon::DaemonError::Restart)) {
        tracing::info!("restarting the daemon");
        journal.flush();
        std::thread::sleep(RESTART_PAUSE);
        let error = restart();
        tracing::error!("could not restart the daemon: {error}");
    }
    outcome.map_err(CliError::from)
}

/// Replaces this process by a new daemon with the same arguments, so that no service manager is needed. Returns only if
/// that fails.
fn restart() -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let mut command = match matriarch_base::helper::installed_binary() {
        Ok(exe) => std::process::Command::new(exe),
        Err(error) => return error,
    };
    matriarch_base::sys::hand_down_capabilities(&mut command);
    command.arg0(name).args(arguments).exec()
}

/// Starts a thread with its own runtime and real-time priority. Heartbeats, decisions and leases run on it without
/// waiting for other work, and without waking another thread, which would be most of an idle node's CPU time. The thread
/// ends when the returned sender is dropped.
fn urgent_runtime(name: &str) -> std::io::Result<(Handle, oneshot::Sender<()>)> {
    let runtime = Builder::new_current_thread()
        // The runtime's blocking threads, on which votes are written.
        .on_thread_start(set_real_time_priority)
        .enable_io()
        .enable_time()
        .build()?;
    let handle = runtime.handle().clone();
    let (end, ended) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        set_real_time_priority();
        let _ = runtime.block_on(ended);
        runtime.shutdown_background();
    })?;
    Ok((handle, end))
}

/// Sets real-time priority for this thread; if that is not permitted, raises it as far as possible.
fn set_real_time_priority() {
    if matriarch_base::sys::real_time(daemon::PRIORITY).is_err() {
        raise_priority();
    }
}
