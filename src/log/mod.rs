//! The log: records are queued for one thread, which formats and writes them as configured in `log:`.
//!
//! ```text
//! tracing -> filter (levels) -> layer -> Record -> bounded queue -> writer thread -> style -> standard error
//!                                                                                          -> patroni.log, .1, .2
//! ```
//!
//! Invariants: logging never waits for a disk or a terminal, because a delayed lease costs more than a lost line. Records that do
//! not fit into the queue are counted, and their number is logged. The last records before an exit are written:
//! [`Logging::flush`] waits for them, with a deadline.
//!
//! The file in `log.dir` is called `patroni.log`, because log collectors set up for Patroni look for that name.

mod file;
pub mod journal;
mod layer;
mod style;
mod writer;

pub use file::LOG_NAME;

use layer::Layer;
use matriarch_core::config::Log;
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Registry, filter::Targets, reload};

/// How long to wait for the writer thread.
const FLUSH: Duration = Duration::from_secs(2);

/// Loggers are named as if all of `src/` were one crate: each of [`CRATES`] at the beginning of a module path stands for this.
const MAIN_CRATE: &str = "matriarch::";
const CRATES: [&str; 3] = ["matriarch_core::", "matriarch_base::", "matriarch_"];

/// The log file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("log.dir: could not write to {path}: {source}", path = path.display())]
pub struct LogError {
    /// The file.
    pub path: PathBuf,
    /// The system's reason.
    pub source: std::io::Error,
}

/// A handle to the running log.
#[derive(Clone)]
pub struct Logging {
    queue: SyncSender<writer::Command>,
    filter: reload::Handle<Targets, Registry>,
}

impl Logging {
    /// Starts the log and installs it for the whole process.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn start(log: &Log) -> Result<Self, LogError> {
        let (queue, commands) = sync_channel(log.queue.max(1));
        let dropped = writer::start(log, commands)?;
        let (filter, handle) = reload::Layer::new(targets(log));
        let layer = Layer {
            queue: queue.clone(),
            dropped,
        };
        let subscriber = Registry::default().with(filter).with(layer);
        // Only tests install a second subscriber in one process; the first one stays.
        let _ = tracing::subscriber::set_global_default(subscriber);
        Ok(Self {
            queue,
            filter: handle,
        })
    }

    /// Applies new settings and opens the file again.
    ///
    /// # Errors
    /// The file cannot be written; the old settings stay in force.
    pub fn reload(&self, log: &Log) -> Result<(), LogError> {
        let (done, answered) = sync_channel(1);
        let reload = writer::Command::Reload(Box::new(log.clone()), done);
        if self.queue.try_send(reload).is_ok() {
            // Without an answer in time, the writer thread has ended or hangs, and there is no error to report.
            answered.recv_timeout(FLUSH).unwrap_or(Ok(()))?;
        }
        let _ = self.filter.reload(targets(log));
        Ok(())
    }

    /// Waits until all earlier records are written: for at most 2 s if the queue is full, then for at most 2 s more.
    pub fn flush(&self) {
        let (done, written) = sync_channel(1);
        let mut command = writer::Command::Flush(done);
        // If the queue is full, waits until it accepts the command.
        for _ in 0..FLUSH.as_millis() / 10 {
            match self.queue.try_send(command) {
                Ok(()) => {
                    let _ = written.recv_timeout(FLUSH);
                    return;
                }
                Err(TrySendError::Full(back)) => command = back,
                Err(TrySendError::Disconnected(_)) => return,
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Logs a warning unless it repeats the previous one.
#[derive(Default)]
pub(crate) struct WarnOnce(String);

impl WarnOnce {
    pub(crate) fn warn(&mut self, warning: String) {
        if warning != self.0 {
            tracing::warn!("{warning}");
            self.0 = warning;
        }
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The level of each module. An invalid directive is ignored.
fn targets(log: &Log) -> Targets {
    let all = std::env::var("MATRIARCH_LOG").unwrap_or_else(|_| directives(log));
    let valid: Vec<_> = all
        .split(',')
        .filter(|one| one.parse::<Targets>().is_ok())
        .collect();
    valid.join(",").parse().unwrap_or_default()
}

/// Our own modules log at the configured level. openraft logs much at INFO that only its developers need, and without a leader it
/// repeats that a hundred times a second.
fn directives(log: &Log) -> String {
    let level = level(&log.level);
    let raft = if level == "debug" {
        "openraft=info"
    } else {
        matriarch_raft::LOG_FILTER
    };
    let mut all = format!("{level},{raft},sled=warn,tokio_postgres=warn,hyper=warn,rustls=warn");
    for (name, wanted) in &log.loggers {
        let target = name.replace('.', "::");
        for prefix in CRATES.into_iter().chain([MAIN_CRATE]) {
            all.push_str(&format!(
                ",{}={}",
                target.replacen(MAIN_CRATE, prefix, 1),
                self::level(wanted)
            ));
        }
    }
    all
}

/// The name of a module's logger, such as `matriarch.postgres.sql`.
fn logger_name(target: &str) -> String {
    let inner = CRATES.iter().find_map(|prefix| target.strip_prefix(prefix));
    match inner.filter(|inner| !inner.starts_with("raft") && !inner.starts_with("storage")) {
        Some(inner) => format!("{MAIN_CRATE}{inner}").replace("::", "."),
        None => target.replace("::", "."),
    }
}

/// Translates a level's name from Patroni's to the filter's.
fn level(name: &str) -> &'static str {
    match name.to_ascii_uppercase().as_str() {
        "DEBUG" | "NOTSET" => "debug",
        "WARNING" | "WARN" => "warn",
        "ERROR" | "CRITICAL" | "FATAL" => "error",
        _ => "info",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logger_names_do_not_depend_on_crates() {
        for (target, name) in [
            ("matriarch::api", "matriarch.api"),
            ("matriarch_postgres::sql", "matriarch.postgres.sql"),
            ("matriarch_core::leader", "matriarch.leader"),
            ("matriarch_raft::net", "matriarch_raft.net"),
        ] {
            assert_eq!(logger_name(target), name);
            let log = Log {
                loggers: [(name.to_owned(), "DEBUG".to_owned())].into(),
                ..Log::default()
            };
            assert!(
                targets(&log).would_enable(target, &tracing::Level::DEBUG),
                "{name}"
            );
            assert!(
                !targets(&log).would_enable("matriarch::vip", &tracing::Level::DEBUG),
                "{name}"
            );
        }
    }
}
