//! Tests whether the daemon could be started again, by running `matriarch trial-start` with its node file, user and environment.

use super::{Input, PAUSE_MS, RETRY_MS, THOROUGH_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Moment, transient};
use matriarch_core::config::{self, Config};
use nix::unistd::{AccessFlags, access};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

/// The interval of reading the whole Raft store if none of its files has changed, ms.
const STORE_MS: u64 = 3_600_000;
/// The time limit of a trial, which may copy that store.
const DEADLINE: Duration = Duration::from_secs(90);
/// The exit code of a trial that shows nothing.
pub const TRIAL_UNKNOWN: u8 = 3;

/// What a trial has found.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Obstacles {
    /// Why the daemon would not start.
    pub(super) error: Option<String>,
    /// See [`Measurements::is_file_changed`](matriarch_core::cluster::Measurements::is_file_changed).
    pub(super) is_file_changed: bool,
    /// See [`Measurements::pending_keys`](matriarch_core::cluster::Measurements::pending_keys).
    pub(super) pending_keys: Vec<String>,
}

impl Obstacles {
    fn any(&self) -> bool {
        *self != Self::default()
    }
}

pub(super) struct DaemonStart {
    /// When the last conclusive trial began, and its result. The start of this daemon counts as the first.
    found: (Moment, Obstacles),
    /// Whether the last trial has failed, and not the one before it. An editor may have been saving the file.
    is_unconfirmed: bool,
    /// When the store was last read, and the state of its files before that.
    store: Option<(Moment, String)>,
}

impl DaemonStart {
    pub(super) fn new() -> Self {
        Self {
            found: (clock::now(), Obstacles::default()),
            is_unconfirmed: false,
            store: None,
        }
    }
}

impl Check for DaemonStart {
    type Input = Input;
    type Value = (Moment, Obstacles);
    const SUBJECT: &str = "a start of the daemon";
    const DEADLINE_MS: u64 = 120_000;

    fn compare(before: &Input, now: &Input) -> Change {
        if before.requests == now.requests {
            Change::Irrelevant
        } else {
            Change::Urgent
        }
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let (last, known) = &self.found;
        let interval_ms = if known.any() { RETRY_MS } else { THOROUGH_MS };
        let is_due = input.is_due(Some(*last), interval_ms) || self.is_unconfirmed;
        // A trial would compete with the work that follows a promotion.
        if !is_due || (input.is_changing_primary && !input.is_due(Some(*last), 3 * THOROUGH_MS)) {
            return Ok(self.found.clone());
        }
        let begun = clock::now();
        let dir = input.config.raft.data_dir.clone();
        let files = tokio::task::spawn_blocking(move || matriarch_raft::store_fingerprint(&dir));
        let files = files.await.map_err(Failure::transient)?;
        let is_store_known =
            matches!(&self.store, Some((at, before)) if *before == files && begun.since(*at) < STORE_MS);
        let error = trial(input, !is_store_known).await?;
        if error.is_none() && !is_store_known {
            self.store = Some((begun, files));
        }
        let config = input.config.clone();
        let changes = tokio::task::spawn_blocking(move || file_changes(&config));
        let found = Obstacles {
            error,
            ..changes.await.map_err(Failure::transient)?
        };
        self.is_unconfirmed = found.any() && !self.found.1.any() && !self.is_unconfirmed;
        if !self.is_unconfirmed {
            self.found = (begun, found);
        }
        Ok(self.found.clone())
    }
}

/// Blocking. The trial reports an invalid file.
fn file_changes(running: &Config) -> Obstacles {
    let Ok(loaded) = config::load(&running.path, &std::env::vars().collect()) else {
        return Obstacles::default();
    };
    let mut file = loaded.config;
    // `run --witness` ignores the section.
    if running.postgresql.is_none() {
        file.postgresql = None;
    }
    let reloaded = config::reread(running, file.clone()).config;
    let pending = config::reread(&reloaded, file).needs_restart;
    Obstacles {
        error: None,
        is_file_changed: reloaded.postgresql != running.postgresql,
        pending_keys: pending.into_iter().map(str::to_owned).collect(),
    }
}

/// Why the daemon would not start. The trial is a process of its own, because the storage engine can abort on a damaged store.
async fn trial(input: &Input, reads_store: bool) -> Result<Option<String>, Failure> {
    let installed = matriarch_base::helper::installed_binary().map_err(Failure::transient)?;
    if let Err(why) = access(installed, AccessFlags::X_OK) {
        return Ok(Some(format!(
            "cannot execute {}: {}",
            installed.display(),
            why.desc()
        )));
    }
    // Another release may be installed, which a rolling restart checks before it runs it.
    let mut command = std::process::Command::new("/proc/self/exe");
    command
        .arg0("matriarch")
        .arg("trial-start")
        .args(reads_store.then_some("--store"))
        .args(input.config.postgresql.is_none().then_some("--witness"))
        .arg("--")
        .arg(&input.config.path)
        .stdin(Stdio::null());
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(DEADLINE, command.kill_on_drop(true).output()).await;
    let unknown = |why: &dyn std::fmt::Display| transient!("could not test a start of its daemon: {why}");
    let output = output
        .map_err(|why| unknown(&why))?
        .map_err(|why| unknown(&why))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let text = Vec::from_iter(text.lines().take(3)).join("; ");
    match output.status.code() {
        Some(0) => Ok(None),
        Some(1) => Ok(Some(text)),
        Some(_) => Err(unknown(&text)),
        None => Err(unknown(&output.status)),
    }
}
